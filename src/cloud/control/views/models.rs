//! Builds the API's JSON responses for models.

use std::sync::Arc;

use crate::models::catalog::Version;
use crate::models::{CatalogTopic, Models};
use crate::topics::{ControlTopics, Replica, Trust};
use tidegate_api::Page;
use tidegate_api::models::{ModelSummary, ModelView, PackView, PublishProgress, VersionView};
use tidegate_common::event::Timestamp;
use tidegate_fleet::manifest::ModelName;

/// The service that answers questions about models.
pub struct ModelViews {
    pub(super) replica: Arc<Replica>,
    trust: Arc<Trust>,
    pub(super) catalog: Arc<CatalogTopic>,
}

impl ModelViews {
    pub fn new(topics: &ControlTopics, models: &Models) -> Self {
        Self { replica: topics.replica.clone(), trust: topics.trust.clone(), catalog: models.catalog.clone() }
    }

    /// Returns a page with the newest version of each model after `after`, and the cursor for the next page.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Page<ModelSummary> {
        let shared = self.catalog.lock();
        let mut found = shared.catalog.models(after);
        let summary = |(newest, versions)| ModelSummary { newest: self.version(newest), versions };
        let items: Vec<ModelSummary> = found.by_ref().take(limit).map(summary).collect();
        let has_more = found.next().is_some();
        let next = if has_more { items.last().map(|last| last.newest.name.to_string()) } else { None };
        Page { items, next }
    }

    /// Returns a model's versions and publishing progress, or `None` if the model is unknown.
    pub fn details(&self, name: &ModelName) -> Option<ModelView> {
        let shared = self.catalog.lock();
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
        let versions: Vec<VersionView> = versions.into_iter().flatten().map(|version| self.version(version)).collect();
        let highest = shared.catalog.highest(name);
        Some(ModelView { name: name.clone(), highest, publishing, versions })
    }

    pub fn version(&self, version: &Version) -> VersionView {
        let Version { manifest, self_test_rows, digest, signer, by, at_ms, pack } = version;
        let revoked = version.is_revoked(&self.trust.keys());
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
