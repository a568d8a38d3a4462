//! Builds the API's JSON responses for models.

use super::Models;
use super::catalog::Version;
use super::publish::PublishResult;
use tidegate_api::Page;
use tidegate_api::models::{ModelSummary, ModelView, PackView, PublishProgress, VersionView};
use tidegate_common::event::Timestamp;
use tidegate_fleet::manifest::ModelName;

impl Models {
    /// Returns a page with the newest version of each model after `after`, and the cursor for the next page.
    pub(crate) fn list(&self, after: Option<&str>, limit: usize) -> Page<ModelSummary> {
        let shared = self.lock();
        let mut found = shared.catalog.models(after);
        let summary = |(newest, versions)| ModelSummary { newest: self.view(newest), versions };
        let items: Vec<ModelSummary> = found.by_ref().take(limit).map(summary).collect();
        let next = found.next().and(items.last()).map(|last| last.newest.name.to_string());
        Page { items, next }
    }

    /// Returns a model's versions and publishing progress, or `None` if the model is unknown.
    pub(crate) fn details(&self, name: &ModelName) -> Option<ModelView> {
        let shared = self.lock();
        let publishing = shared.publishing.get(name);
        let publishing = publishing.map(|progress| PublishProgress {
            version: progress.version,
            messages: progress.written,
            of: progress.total,
        });
        let versions = shared.catalog.versions(name);
        if versions.is_none() && publishing.is_none() {
            return None;
        }
        let versions: Vec<VersionView> = versions.into_iter().flatten().map(|version| self.view(version)).collect();
        let highest = shared.catalog.highest(name);
        Some(ModelView { name: name.clone(), highest, publishing, versions })
    }

    pub(crate) fn publish_response(&self, stored: &PublishResult) -> VersionView {
        self.view(&stored.version)
    }

    fn view(&self, version: &Version) -> VersionView {
        let Version { manifest, self_test_rows, digest, signer, by, at_ms, pack } = version;
        let revoked = version.is_revoked(&self.0.control.trust());
        VersionView {
            name: manifest.name.clone(),
            version: manifest.version,
            format: manifest.format,
            size: manifest.size,
            blake3: manifest.blake3,
            sha256: *digest,
            parent: manifest.parent,
            metadata: manifest.metadata.clone(),
            self_test_rows: *self_test_rows,
            signer: signer.clone(),
            revoked,
            by: by.clone(),
            at: Timestamp::from_unix_ms(i64::try_from(*at_ms).unwrap_or(0)).to_string(),
            pack: PackView { messages: pack.heads + pack.pieces, bytes: pack.bytes, chunks: pack.chunks },
        }
    }
}
