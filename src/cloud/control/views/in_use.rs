//! Lists what gateways use, or may get with a rollback or by joining. `tidegate keys rotate` keeps all of it valid.
//!
//! The catalog stores releases as two models: `release::NAME` has the releases, and `release::FILES` their programs.

use std::collections::BTreeSet;

use super::models::ModelViews;
use crate::models::catalog::Version;
use crate::models::{packs, retire};
use crate::state::{ControlState, target, time};
use crate::topics::{RequestError, Topic};
use tidegate_api::in_use::{DocumentInUse, InUse, ManifestInUse, Origin};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;

impl ModelViews {
    /// Answers `GET /v1/in-use`. The caller must have checked that the whole catalog is read.
    pub async fn in_use(&self) -> Result<InUse, RequestError> {
        for topic in [Topic::Log, Topic::Documents, Topic::Reports] {
            self.replica.require_read(topic)?;
        }
        let mut in_use = self.replica.with(documents_in_use);
        for Version { manifest, by, at_ms, pack, .. } in self.versions_in_use() {
            let header = packs::read_header(&self.replica, &manifest.name, manifest.version, pack.heads).await;
            // No gateway can fetch a version without a header.
            if let Some(header) = header.map_err(RequestError::unavailable)? {
                let envelope = String::from_utf8_lossy(&header.manifest).into_owned();
                in_use.manifests.push(ManifestInUse { envelope, origin: Origin { by, at: time(at_ms) } });
            }
        }
        Ok(in_use)
    }

    /// Returns the versions in use, the newest version of each model, and the programs of the releases among them.
    fn versions_in_use(&self) -> Vec<Version> {
        let names: Vec<ModelName> = self.catalog.lock().catalog.names().cloned().collect();
        let is_programs = |name: &&ModelName| name.as_str() == release::FILES;
        let mut found: Vec<Version> = Vec::new();
        for name in names.iter().filter(|name| !is_programs(name)) {
            let numbers = self.replica.with(|state| numbers_in_use(state, name));
            let state = self.catalog.lock();
            let mut versions = state.catalog.versions(name).into_iter().flatten();
            // The newest version comes first, and always counts.
            found.extend(versions.next().cloned());
            found.extend(versions.filter(|version| numbers.contains(&version.manifest.version)).cloned());
        }

        let release_of = |version: &Version| version.manifest.metadata.get(release::VERSION_KEY).cloned();
        let releases = found.iter().filter(|version| version.manifest.name.as_str() == release::NAME);
        let releases: BTreeSet<String> = releases.filter_map(release_of).collect();
        let state = self.catalog.lock();
        for program in names.iter().filter(is_programs).filter_map(|name| state.catalog.versions(name)).flatten() {
            if release_of(program).is_some_and(|release| releases.contains(&release)) {
                found.push(program.clone());
            }
        }
        found
    }
}

/// Returns the documents and device lists, without any manifest.
fn documents_in_use(state: &ControlState) -> InUse {
    let digests = state.documents_in_use();
    let used = state.documents.newest_first().filter(|document| digests.contains(&target(document.sha256)));
    let documents = used.map(|document| DocumentInUse {
        sha256: document.sha256,
        origin: Origin { by: document.by.clone(), at: time(document.at_ms) },
    });
    let device_lists = state.documents.device_lists().map(|(owner, _)| owner.to_string()).collect();
    InUse { documents: documents.collect(), device_lists, manifests: Vec::new() }
}

fn numbers_in_use(state: &ControlState, name: &ModelName) -> BTreeSet<u64> {
    let mut numbers = retire::assigned(&state.rollouts, name);
    // A gateway keeps a committed release whatever is assigned to it, so its report counts too.
    if name.as_str() == release::NAME {
        let running = state.fleet.after(None).flat_map(|(_, reported)| &reported.models);
        numbers.extend(running.filter(|model| model.name == *name).filter_map(|model| model.version));
    }
    numbers
}
