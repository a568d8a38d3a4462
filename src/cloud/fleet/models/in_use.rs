//! Finds the manifests of the models and releases in use.

use std::collections::BTreeSet;

use super::Models;
use super::catalog::Version;
use super::retire::assigned;
use crate::fleet::REPORTS;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::views::in_use::origin;
use tidegate_api::in_use::{InUse, ManifestInUse};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;

impl Models {
    /// Answers `GET /v1/in-use`.
    pub(crate) async fn in_use(&self) -> Result<InUse, RequestError> {
        let mut in_use = self.control().in_use()?;
        self.control().require_read(REPORTS, "the reports")?;
        for Version { manifest, by, at_ms, pack, .. } in self.versions_in_use() {
            let header = self.read_header(&manifest.name, manifest.version, pack.heads).await;
            // No gateway can fetch a version without a header.
            if let Some(header) = header.map_err(|e| RequestError::Unavailable(e.to_string()))? {
                let envelope = String::from_utf8_lossy(&header.manifest).into_owned();
                in_use.manifests.push(ManifestInUse { envelope, origin: origin(&by, at_ms) });
            }
        }
        Ok(in_use)
    }

    fn versions_in_use(&self) -> Vec<Version> {
        let names: Vec<ModelName> = self.lock().catalog.names().cloned().collect();
        let (files, others): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.as_str() == release::FILES);
        let mut found: Vec<Version> = Vec::new();
        for name in others {
            let numbers = self.numbers_in_use(name);
            let shared = self.lock();
            let versions = shared.catalog.versions(name).into_iter().flatten().enumerate();
            let used = versions.filter(|(age, known)| *age == 0 || numbers.contains(&known.manifest.version));
            found.extend(used.map(|(_, known)| known.clone()));
        }
        let release_of = |known: &Version| known.manifest.metadata.get(release::VERSION_KEY).cloned();
        let releases: BTreeSet<String> =
            found.iter().filter(|known| known.manifest.name.as_str() == release::NAME).filter_map(release_of).collect();
        let shared = self.lock();
        let programs = files.into_iter().filter_map(|name| shared.catalog.versions(name)).flatten();
        found.extend(programs.filter(|known| release_of(known).is_some_and(|own| releases.contains(&own))).cloned());
        found
    }

    /// A gateway keeps a committed release whatever is assigned to it, so its report counts too.
    fn numbers_in_use(&self, name: &ModelName) -> BTreeSet<u64> {
        self.control().with(|state| {
            let mut numbers = assigned(&state.rollouts, name);
            if name.as_str() == release::NAME {
                let reported = state.fleet.after(None).flat_map(|(_, seen)| &seen.models);
                numbers.extend(reported.filter(|model| model.name == *name).filter_map(|model| model.version));
            }
            numbers
        })
    }
}
