//! Deletes the packs of versions that have left the catalog, unless a gateway or a later version still needs them.
//!
//! The programs of releases stay, because a gateway that returns after a year finds its patch among them.
//!
//! A *pack* is the topic with the chunks of one version. A later version may refer to chunks in earlier packs.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use super::catalog::VERSIONS_MAX;
use super::catalog_topic::CatalogTopic;
use super::packs;
use crate::state::rollout::Rollouts;
use crate::topics::{ControlTopics, Replica, RequestError, Topic};
use tidegate_cloud_config::Pulsar;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::pack::HEADS_MAX;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_topics::TopicError;

#[derive(Debug, thiserror::Error)]
enum RetireError {
    #[error(transparent)]
    Log(#[from] RequestError),
    #[error(transparent)]
    Pack(#[from] TopicError),
    #[error("version {0} has no header")]
    NoHeader(u64),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Canceled(#[from] JoinError),
}

/// The task that deletes unused packs.
pub struct PackRetirer {
    replica: Arc<Replica>,
    catalog: Arc<CatalogTopic>,
    pulsar: Pulsar,
}

impl PackRetirer {
    pub fn new(topics: &ControlTopics, catalog: Arc<CatalogTopic>, pulsar: Pulsar) -> Self {
        Self { replica: topics.replica.clone(), catalog, pulsar }
    }

    /// Looks for unused packs after each publication, until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.catalog.published.notified()).await.is_some() {
            for name in self.full_models() {
                if let Some(Err(error)) = stop.run_until_cancelled(Box::pin(self.retire(&name))).await {
                    tracing::warn!(%name, %error, "cannot delete the packs of old versions; retrying after the next \
                        one");
                }
            }
        }
    }

    /// Returns the models from which versions may have left the catalog.
    fn full_models(&self) -> Vec<ModelName> {
        let state = self.catalog.lock();
        if state.catalog.has_newer_entry {
            return Vec::new();
        }
        let full = state.catalog.models(None).filter(|(_, versions)| *versions >= VERSIONS_MAX);
        full.map(|(newest, _)| newest.manifest.name.clone()).collect()
    }

    async fn retire(&self, name: &ModelName) -> Result<(), RetireError> {
        self.replica.require_read(Topic::Log)?;
        let mut versions = self.catalog.lock().catalog.numbers(name);
        let oldest = versions.first().copied().unwrap_or(0);
        versions.extend(self.replica.with(|state| assigned(&state.rollouts, name)));
        let mut needed = BTreeSet::new();
        for version in versions {
            let header = packs::read_header(&self.replica, name, version, HEADS_MAX).await?;
            let header = header.ok_or(RetireError::NoHeader(version))?;
            needed.extend(header.index.packs().iter().map(|pack| pack.version));
            needed.insert(version);
        }
        let admin = self.pulsar.admin_client()?;
        let tenant = self.replica.tenant.clone();
        let name = name.clone();
        let is_unused = move |version| version < oldest && !needed.contains(&version);
        Ok(spawn_blocking(move || delete_packs(&admin, &tenant, &name, is_unused)).await??)
    }
}

/// Blocks on the admin API.
fn delete_packs(
    admin: &Admin,
    tenant: &str,
    name: &ModelName,
    is_unused: impl Fn(u64) -> bool,
) -> Result<(), AdminError> {
    let topics = admin.get::<Vec<String>>(&format!("persistent/{tenant}/{}", names::MODELS))?;
    for topic in topics.unwrap_or_default() {
        let Some(version) = topic.rsplit('-').next().and_then(|number| number.parse().ok()) else { continue };
        if topic == names::pack_topic(tenant, name.as_str(), version) && is_unused(version) {
            admin.delete(&format!("{}?force=true", topic.replacen("://", "/", 1)))?;
            tracing::info!(%name, version, "deleted the pack of a version that has left the catalog");
        }
    }
    Ok(())
}

/// Returns the versions that gateways have, fall back to, or get when they join.
pub fn assigned(rollouts: &Rollouts, name: &ModelName) -> BTreeSet<u64> {
    let standing = rollouts.ids().filter_map(|id| rollouts.created(id)?.model).filter(|model| model.name == *name);
    standing.map(|model| model.version).chain(rollouts.model_versions(name)).collect()
}
