//! Verifies uploaded models, splits them into chunks, and publishes them to gateways as packs. The catalog lists the
//! published versions.
//!
//! ```text
//!  updates ─┐
//!  upload ──┴ disk ─► verify ──► chunk ──► delta ◄── headers of earlier packs      every process
//!  (api)              signature            │                                           ▲
//!                     digest, format       ▼                                           │ reads
//!                                    models/pack-<name>-<version> ──► rollouts/models ─┘
//!                                    one process at a time            the catalog
//! ```
//! A process keeps no durable state. A version enters the catalog once its whole pack is stored, and the upload
//! succeeds once that entry is read back. Until then the sender must keep the file and retry. It may retry on any
//! process, and publishing resumes where the pack topic ends (`resume`). Afterward the pack topics hold the data,
//! until no version needs them (`retire`).

pub(crate) mod assignment;
mod catalog;
mod error;
mod format;
mod in_use;
mod metrics;
mod publish;
mod requests;
mod resume;
mod retire;
mod updates;
mod upload;
pub(crate) mod views;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, Semaphore};

pub(crate) use self::catalog::CatalogRejection;
use self::catalog::{Catalog, Version};
pub use self::error::PublishError;
use self::metrics::CatalogMetrics;
pub(crate) use self::upload::UploadError;
use crate::fleet::Control;
use crate::topics::{self, Cluster, Entry, OutgoingMessage, ReadBackWriter, TopicError, TopicEvent, Writer};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_config::cloud;
use tidegate_fleet::manifest::ModelName;
use tidegate_pulsar::names;

/// Concurrent model uploads. Each takes disk space for a whole model, and further ones are told to retry.
const UPLOADS_MAX: u32 = 4;

/// Number of locks that prevent concurrent publishing of the same model.
///
/// A hash of the model name selects the lock, so up to this many models can be published in parallel.
const PUBLISH_LOCKS: usize = 16;

/// Handle to the model catalog and publisher. Cheap to clone.
#[derive(Clone)]
pub struct Models(Arc<Inner>);

struct Inner {
    control: Control,
    config: cloud::Models,
    /// The directory for the unnamed files that hold models while they are verified.
    data_dir: std::path::PathBuf,
    tenant: String,
    cluster: Cluster,
    clock: Clock,
    metrics: CatalogMetrics,
    state: Mutex<CatalogState>,
    catalog: ReadBackWriter<Result<Version, CatalogRejection>>,
    upload_permits: Arc<Semaphore>,
    /// Notified when this process has published a version.
    published: Notify,
    publish_locks: [tokio::sync::Mutex<()>; PUBLISH_LOCKS],
}

#[derive(Default)]
struct CatalogState {
    catalog: Catalog,
    is_read: bool,
    problem: Option<String>,
    /// Publications in progress in this process, by model.
    publishing: BTreeMap<ModelName, PublishProgress>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PublishProgress {
    version: u64,
    written: u32,
    total: u32,
}

impl Models {
    /// Starts reading the catalog and consuming model updates, until `tasks` stops.
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        control: Control,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Result<Self, TopicError> {
        let (cluster, tenant) = (Cluster::of(&config.pulsar)?, config.pulsar.tenant.clone());
        let topic = names::catalog_topic(&tenant);
        let stop = tasks.stopping();
        let (catalog, work) = Writer::new(cluster.clone(), topic.clone(), clock.clone(), stop.clone());
        tasks.spawn_contained("model catalog writer", work);
        let this = Self(Arc::new(Inner {
            control,
            upload_permits: Arc::new(Semaphore::new(UPLOADS_MAX as usize)),
            config: config.models.clone(),
            data_dir: config.cloud.data_dir.clone(),
            tenant,
            cluster: cluster.clone(),
            clock: clock.clone(),
            metrics: CatalogMetrics::new(metrics),
            state: Mutex::default(),
            published: Notify::new(),
            catalog: ReadBackWriter::new(catalog),
            publish_locks: [const { tokio::sync::Mutex::const_new(()) }; PUBLISH_LOCKS],
        }));
        let topics = names::results_topic(&this.0.tenant);
        let (results, work) = Writer::new(cluster.clone(), topics, clock.clone(), stop.clone());
        tasks.spawn_contained("model update results", work);
        let updates = updates::run(this.clone(), config.pulsar.subscription.clone(), results, stop.clone());
        tasks.spawn_contained("model updates", updates);
        tasks.spawn_contained("model packs", retire::run(this.clone(), stop.clone()));
        let reader = this.clone();
        let on_event = move |heard| match heard {
            TopicEvent::Message(entry) => reader.handle_entry(&entry),
            TopicEvent::CaughtUp => {
                let mut shared = reader.lock();
                (shared.is_read, shared.problem) = (true, None);
            }
            TopicEvent::Rewound => *reader.lock() = CatalogState::default(),
            TopicEvent::Problem(why) => reader.set_problem(why),
        };
        tasks.spawn_contained("model catalog reader", topics::tail(cluster, topic, stop.clone(), on_event));
        Ok(this)
    }

    pub(crate) fn control(&self) -> &Control {
        &self.0.control
    }

    fn lock(&self) -> MutexGuard<'_, CatalogState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_problem(&self, why: String) {
        let mut shared = self.lock();
        // Log each distinct reason once, because the reader retries every few seconds.
        if shared.problem.as_ref() != Some(&why) {
            tracing::warn!(reason = why, "cannot read the model catalog; retrying");
            shared.problem = Some(why);
        }
    }

    fn handle_entry(&self, entry: &Entry) {
        let mut shared = self.lock();
        shared.problem = None;
        let taken = shared.catalog.apply(entry.payload.as_deref().unwrap_or_default()).cloned();
        if let Err(reason) = &taken {
            tracing::warn!(%reason, "skipping an invalid entry in the model catalog");
        }
        self.0.catalog.notify(entry, taken);
    }

    /// Returns whether the catalog is being read for the first time, without a problem.
    pub(crate) fn is_starting(&self) -> bool {
        let shared = self.lock();
        !shared.is_read && shared.problem.is_none()
    }

    /// Returns an error until the whole model catalog has been loaded from Pulsar, because answers based on a partial
    /// catalog could be wrong.
    pub(crate) fn require_read(&self) -> Result<(), PublishError> {
        let shared = self.lock();
        match &shared.problem {
            _ if shared.is_read => Ok(()),
            Some(why) => Err(PublishError::Catalog(format!("it cannot be read: {why}"))),
            None => Err(PublishError::Catalog("the cloud is still starting".to_owned())),
        }
    }

    async fn append(&self, event: &catalog::Event) -> Result<Version, PublishError> {
        // Serializing strings and numbers cannot fail.
        let payload = serde_json::to_vec(event).unwrap_or_default().into();
        let message = OutgoingMessage { key: "model".to_owned(), properties: Vec::new(), payload };
        Ok(self.0.catalog.write(message, PublishError::NotReadBack).await??)
    }
}
