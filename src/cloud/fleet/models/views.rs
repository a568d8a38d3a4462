//! Builds the API's JSON responses for models.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use super::Models;
use super::catalog::Version;
use super::publish::PublishResult;
use tidegate_common::event::Timestamp;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, ModelName};

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ModelVersion"))]
pub struct VersionView {
    name: ModelName,
    version: u64,
    format: Format,
    size: u64,
    blake3: Hash,
    /// SHA-256 of the model's manifest. It identifies this version when the model is assigned to gateways.
    sha256: Sha256Digest,
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<u64>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    self_test_rows: Option<usize>,
    signer: String,
    /// Whether the signing key is revoked, so that gateways reject this version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    revoked: bool,
    by: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    pack: PackView,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Pack"))]
struct PackView {
    messages: u32,
    bytes: u64,
    chunks: u32,
}

impl Models {
    /// Returns a page with the newest version of each model after `after`, and the cursor for the next page.
    pub(crate) fn list(&self, after: Option<&str>, limit: usize) -> Value {
        let shared = self.lock();
        let mut found = shared.catalog.models(after);
        let item = |(version, versions)| {
            let mut item = serde_json::to_value(self.view(version)).unwrap_or_default();
            item["versions"] = json!(versions);
            item
        };
        let items: Vec<Value> = found.by_ref().take(limit).map(item).collect();
        let next = found.next().and_then(|_| items.last()).map(|last| last["name"].clone());
        json!({ "items": items, "next": next })
    }

    /// Returns a model's versions and publishing progress, or `None` if the model is unknown.
    pub(crate) fn details(&self, name: &ModelName) -> Option<Value> {
        let shared = self.lock();
        let publishing = shared.publishing.get(name);
        let publishing = publishing.map(|p| json!({ "version": p.version, "messages": p.written, "of": p.total }));
        let versions = shared.catalog.versions(name);
        if versions.is_none() && publishing.is_none() {
            return None;
        }
        let versions: Vec<VersionView> = versions.into_iter().flatten().map(|version| self.view(version)).collect();
        let highest = shared.catalog.highest(name);
        Some(json!({ "name": name, "highest": highest, "publishing": publishing, "versions": versions }))
    }

    pub(crate) fn publish_response(&self, stored: &PublishResult) -> Value {
        serde_json::to_value(self.view(&stored.version)).unwrap_or_default()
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
