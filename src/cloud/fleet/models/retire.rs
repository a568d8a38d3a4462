//! Deletes the packs of versions that have left the catalog, unless a gateway or a later version still needs them.
//!
//! The programs of releases stay, because a gateway that returns after a year finds its patch among them.

use std::collections::BTreeSet;
use std::error::Error;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::Models;
use super::catalog::VERSIONS_MAX;
use crate::fleet::LOG;
use crate::fleet::state::rollout::Rollouts;
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::pack::HEADS_MAX;
use tidegate_pulsar::admin::Admin;
use tidegate_pulsar::names;

/// Looks for unused packs after each publication, until `stop` is canceled.
pub async fn run(models: Models, stop: CancellationToken) {
    while stop.run_until_cancelled(models.0.published.notified()).await.is_some() {
        let full =
            |(newest, count): (&super::Version, usize)| (count >= VERSIONS_MAX).then(|| newest.manifest.name.clone());
        let names: Vec<ModelName> = models.lock().catalog.models(None).filter_map(full).collect();
        for name in names {
            if let Some(Err(error)) = stop.run_until_cancelled(Box::pin(retire(&models, &name))).await {
                tracing::warn!(%name, %error, "cannot delete the packs of old versions; retrying after the next one");
            }
        }
    }
}

async fn retire(models: &Models, name: &ModelName) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (control, tenant) = (models.control(), &models.0.tenant);
    control.require_read(LOG, "the rollout log")?;
    let mut versions: BTreeSet<u64> =
        models.lock().catalog.versions(name).into_iter().flatten().map(|known| known.manifest.version).collect();
    let oldest = versions.first().copied().unwrap_or(0);
    versions.extend(control.with(|state| assigned(&state.rollouts, name)));
    let mut needed = BTreeSet::new();
    for version in versions {
        let index = models.read_index(name, version, HEADS_MAX).await?;
        needed.extend(index.ok_or(format!("version {version} has no header"))?.packs().iter().map(|pack| pack.version));
        needed.insert(version);
    }
    let (admin, list) = (Admin::of(&control.0.pulsar)?, format!("persistent/{tenant}/{}", names::MODELS));
    let (tenant, name) = (tenant.clone(), name.clone());
    let delete = move || {
        for topic in admin.get::<Vec<String>>(&list)?.unwrap_or_default() {
            let version = topic.rsplit('-').next().and_then(|number| number.parse().ok());
            let version = version.filter(|version| names::pack_topic(&tenant, name.as_str(), *version) == topic);
            if let Some(version) = version.filter(|version| *version < oldest && !needed.contains(version)) {
                admin.delete(&format!("{}?force=true", topic.replacen("://", "/", 1)))?;
                tracing::info!(%name, version, "deleted the pack of a version that has left the catalog");
            }
        }
        Ok(())
    };
    spawn_blocking(delete).await?
}

/// Returns the versions that gateways have, fall back to, or get when they join.
pub(super) fn assigned(rollouts: &Rollouts, name: &ModelName) -> BTreeSet<u64> {
    let standing = rollouts.ids().filter_map(|id| rollouts.created(id)?.model).filter(|model| model.name == *name);
    standing.map(|model| model.version).chain(rollouts.model_versions(name)).collect()
}
