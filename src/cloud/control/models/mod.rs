//! Verifies uploaded models, splits them into chunks, and publishes them to gateways as packs. The catalog lists the
//! published versions.
//!
//! ```text
//!  updates ─┐
//!  upload ──┴ disk ─► verify ──► chunk ──► delta ◄── headers of earlier packs      the cloud
//!  (api)              signature            │                                           ▲
//!                     digest, format       ▼                                           │ reads
//!                                    models/pack-<name>-<version> ──► rollouts/models ─┘
//!                                    one writer at a time             the catalog
//! ```
//! A process keeps no durable state. A version enters the catalog once its whole pack is stored, and the upload
//! succeeds once that entry is read back. Until then the sender must keep the file and retry. Publishing
//! then resumes where the pack topic ends (`resume`). Afterward the pack topics hold the data,
//! until no version needs them (`retire`).

mod assignment;
pub(super) mod catalog;
mod catalog_topic;
mod error;
mod format;
mod metrics;
pub(super) mod packs;
mod publish;
mod resume;
pub(super) mod retire;
mod updates;
mod upload;
mod upload_service;

use std::sync::Arc;

use self::assignment::ModelAssignments;
pub use self::catalog::CatalogRejection;
pub(super) use self::catalog_topic::CatalogTopic;
pub use self::error::PublishError;
use self::publish::Publisher;
use self::retire::PackRetirer;
pub use self::upload::UploadError;
use self::upload_service::ModelUploads;
use super::topics::ControlTopics;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{TopicEvent, Writer};

/// The running services for models. Cheap to clone.
#[derive(Clone)]
pub struct Models {
    pub catalog: Arc<CatalogTopic>,
    pub uploads: Arc<ModelUploads>,
    pub assignments: Arc<ModelAssignments>,
}

impl Models {
    /// Starts reading the catalog and consuming model updates, until `tasks` stops.
    pub(super) fn start(tasks: &Tasks, config: &CloudConfig, control: &ControlTopics, metrics: &Metrics) -> Self {
        let replica = &control.replica;
        let stop = tasks.stopping();
        let start_writer = |task, topic| {
            let (writer, work) = Writer::new(replica.cluster.clone(), topic, replica.clock.clone(), stop.clone());
            tasks.spawn_contained(task, work);
            writer
        };
        let catalog_topic = names::catalog_topic(&replica.tenant);
        let catalog = Arc::new(CatalogTopic::new(start_writer("model catalog writer", catalog_topic.clone())));
        let publisher = Arc::new(Publisher::new(control, catalog.clone(), config, metrics));
        let results = start_writer("model update results", names::results_topic(&replica.tenant));
        // In a standby, updates wait for the control plane.
        if config.control_plane.refusal.is_none() && !config.cloud.is_worker() {
            let updates = updates::run(publisher.clone(), config.pulsar.subscription.clone(), results, stop.clone());
            tasks.spawn_contained("model updates", updates);
            let retirer = PackRetirer::new(control, catalog.clone(), config.pulsar.clone());
            tasks.spawn_contained("model packs", retirer.run(stop.clone()));
        }
        let on_event = {
            let catalog = catalog.clone();
            let mut losses = catalog.writer.loss_watch();
            move |event: TopicEvent| {
                losses.observe(&event);
                catalog.handle(event);
            }
        };
        let reader = tidegate_topics::tail(replica.cluster.clone(), catalog_topic, stop.clone(), on_event);
        tasks.spawn_contained("model catalog reader", reader);
        Self {
            uploads: Arc::new(ModelUploads::new(publisher)),
            assignments: Arc::new(ModelAssignments::new(control, catalog.clone())),
            catalog,
        }
    }
}
