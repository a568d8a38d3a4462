//! Builds the model catalog from its topic. Every process that has read to the same position has the same
//! catalog. `[pure]`
//!
//! A version is appended only after its whole pack is stored, so every listed version can be fetched. Topic order
//! resolves conflicts: a version is ignored unless its number is higher than all earlier ones.
//!
//! A number above [`COUNTED_VERSION_MAX`] is an exception: it only has to be unused, and later versions may be lower.
//! Otherwise the thief of a key could publish the highest possible number, and so block all further versions.
//!
//! A reader ignores unknown fields. After an event that it cannot read, it neither publishes nor deletes, because that
//! event may have taken a version's number, or need an earlier pack.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::state::is_from_newer_version;
use tidegate_fleet::artifact::model::COUNTED_VERSION_MAX;
use tidegate_fleet::artifact::{Envelope, KeyId, Sha256Digest, TrustStore};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Manifest, ModelName};
use tidegate_fleet::release;

/// Maximum number of models in the catalog. A tenant typically has a handful, each using a few kilobytes of memory.
pub const MODELS_MAX: usize = 256;

/// Maximum number of versions kept per model. The oldest version is dropped to make room for a new one.
///
/// This is enough for daily releases over most of a year. A dropped version can no longer be assigned.
pub const VERSIONS_MAX: usize = 256;

/// A message in the catalog topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Time of the event on its author's clock, in Unix milliseconds.
    pub at_ms: u64,
    pub by: String,
    pub what: CatalogEventKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CatalogEventKind {
    /// A model version was published, and all messages that carry its file are stored in Pulsar.
    Published {
        /// The signed manifest envelope, as it was uploaded.
        manifest: String,
        /// ID of the key whose signature was verified.
        signer: String,
        pack: Pack,
    },
}

/// Describes how a model file is stored in Pulsar: the number of messages that it is split into, and their total size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// Number of leading messages that hold the header, which describes the layout of the model file.
    pub heads: u32,
    /// Number of messages after the header, each holding one piece of the model file.
    pub pieces: u32,
    /// Total size in bytes of the Pulsar messages that hold the model file.
    pub bytes: u64,
    /// Number of chunks in the model file. Chunks are the unit of deduplication between model versions.
    pub chunks: u32,
    /// Hash of the list of the model file's chunks. The list itself is stored in the header messages.
    pub index: Hash,
}

/// A published model version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The manifest without its self-test, which only gateways need.
    pub manifest: Manifest,
    /// Number of rows in the self-test, if the version has one.
    pub self_test_rows: Option<usize>,
    /// SHA-256 of the model's manifest. It identifies this version when the model is assigned to gateways.
    pub digest: Sha256Digest,
    /// ID of the key whose signature was verified at publication.
    pub signer: String,
    pub by: String,
    /// Publication time, in Unix milliseconds.
    pub at_ms: u64,
    pub pack: Pack,
}

impl Version {
    /// Returns whether gateways reject this version because of its key.
    pub fn is_revoked(&self, trust: &TrustStore) -> bool {
        KeyId::parse(&self.signer).is_ok_and(|id| trust.is_revoked(id)) && !trust.keeps(self.digest)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatalogRejection {
    #[error("the model catalog entry is corrupt")]
    Unreadable,
    #[error("the model catalog has an entry that a newer Tidegate has written; upgrade this process")]
    Newer,
    #[error(
        "version {version} of model {name} is not higher than the published version {highest}; sign it again with a \
         higher version"
    )]
    NotHigher { name: ModelName, version: u64, highest: u64 },
    #[error(
        "the catalog has reached its limit of {MODELS_MAX} models; publish the file as a version of an existing model"
    )]
    TooMany,
}

#[derive(Debug, Default)]
struct Model {
    /// New versions must be above this number. `highest + 1` is always unused.
    highest: u64,
    versions: VecDeque<Version>,
}

impl Model {
    fn has(&self, version: u64) -> bool {
        self.versions.iter().any(|known| known.manifest.version == version)
    }
}

#[derive(Debug, Default)]
pub struct Catalog {
    models: BTreeMap<ModelName, Model>,
    pub has_newer_entry: bool,
}

impl Catalog {
    /// Applies the next message of the topic, and returns the version that it publishes.
    pub fn apply(&mut self, payload: &[u8]) -> Result<&Version, CatalogRejection> {
        let Event { at_ms, by, what } = match serde_json::from_slice(payload) {
            Ok(event) => event,
            Err(_) if is_from_newer_version(payload) => {
                self.has_newer_entry = true;
                return Err(CatalogRejection::Newer);
            }
            Err(_) => return Err(CatalogRejection::Unreadable),
        };
        let CatalogEventKind::Published { manifest: envelope, signer, pack } = what;
        let mut manifest = Manifest::unverified(envelope.as_bytes()).ok_or(CatalogRejection::Unreadable)?;
        // Only gateways need the inputs, and they read them from the pack.
        manifest.inputs = None;
        let self_test_rows = manifest.self_test.take().map(|test| test.inputs.len());
        let envelope = Envelope::decode(envelope.as_bytes()).map_err(|_| CatalogRejection::Unreadable)?;
        let digest = Sha256Digest::of(envelope.unverified_payload());
        self.check_next(&manifest.name, manifest.version)?;
        let model = self.models.entry(manifest.name.clone()).or_default();
        if manifest.version <= COUNTED_VERSION_MAX {
            model.highest = manifest.version;
        }
        if model.versions.len() >= VERSIONS_MAX {
            model.versions.pop_front();
        }
        model.versions.push_back(Version { manifest, self_test_rows, digest, signer, by, at_ms, pack });
        // Skip the numbers above `COUNTED_VERSION_MAX` that are taken.
        while model.has(model.highest + 1) {
            model.highest += 1;
        }
        model.versions.back().ok_or(CatalogRejection::Unreadable)
    }

    /// Checks that `version` may be published as the next version of model `name`.
    pub fn check_next(&self, name: &ModelName, version: u64) -> Result<(), CatalogRejection> {
        match self.models.get(name) {
            None if self.models.len() >= MODELS_MAX => Err(CatalogRejection::TooMany),
            Some(model) if version <= model.highest || model.has(version) => {
                Err(CatalogRejection::NotHigher { name: name.clone(), version, highest: model.highest.max(version) })
            }
            _ => Ok(()),
        }
    }

    /// Returns the number that the next version of a model should follow.
    pub fn highest(&self, name: &ModelName) -> u64 {
        self.models.get(name).map_or(0, |model| model.highest)
    }

    pub fn get(&self, name: &ModelName, version: u64) -> Option<&Version> {
        self.models.get(name)?.versions.iter().find(|known| known.manifest.version == version)
    }

    pub fn names(&self) -> impl Iterator<Item = &ModelName> {
        self.models.keys()
    }

    /// Returns a model's versions, newest first, or `None` if the model is unknown.
    pub fn versions(&self, name: &ModelName) -> Option<impl Iterator<Item = &Version>> {
        self.models.get(name).map(|model| model.versions.iter().rev())
    }

    /// Returns the numbers of a model's versions.
    pub fn numbers(&self, name: &ModelName) -> BTreeSet<u64> {
        self.versions(name).into_iter().flatten().map(|version| version.manifest.version).collect()
    }

    /// Returns each model's newest version and version count, in name order and starting after `after`. Releases
    /// are left out.
    pub fn models<'c>(&'c self, after: Option<&'c str>) -> impl Iterator<Item = (&'c Version, usize)> {
        let is_listed = move |name: &ModelName| {
            after.is_none_or(|after| name.as_str() > after) && !release::is_reserved(name.as_str())
        };
        let models = self.models.iter().filter(move |(name, _)| is_listed(name));
        models.filter_map(|(_, model)| Some((model.versions.back()?, model.versions.len())))
    }

    /// Returns the earlier versions that a new model version can be delta-encoded against: the `max` most recent ones,
    /// plus the parent named in its manifest.
    pub fn delta_bases(&self, manifest: &Manifest, max: usize) -> Vec<Version> {
        let Some(model) = self.models.get(&manifest.name) else { return Vec::new() };
        let below = || model.versions.iter().rev().filter(|known| known.manifest.version < manifest.version);
        let mut bases: Vec<Version> = below().take(max).cloned().collect();
        let parent = below().skip(max).find(|known| Some(known.manifest.version) == manifest.parent);
        bases.extend(parent.cloned());
        bases
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_fleet::manifest::Format;

    fn event(name: &str, version: u64, by: &str) -> Vec<u8> {
        let manifest = Manifest {
            name: ModelName::parse(name).unwrap(),
            version,
            format: Format::Opaque,
            size: 1,
            blake3: Hash::of(b"x"),
            parent: None,
            metadata: BTreeMap::new(),
            inputs: None,
            self_test: None,
        };
        let manifest = manifest.sign(&SecretKey::from_seed(&[1; 32]).unwrap()).unwrap().encode();
        let pack = Pack { heads: 1, pieces: 1, bytes: 10, chunks: 1, index: Hash::of(b"") };
        let what = CatalogEventKind::Published { manifest, signer: "k".into(), pack };
        serde_json::to_vec(&Event { at_ms: version, by: by.into(), what }).unwrap()
    }

    #[test]
    fn model_catalog_rejects_duplicate_and_lower_versions() {
        let mut catalog = Catalog::default();
        assert_eq!(catalog.apply(&event("a", 2, "anna")).unwrap().by, "anna");
        for again in [1, 2] {
            let rejected = catalog.apply(&event("a", again, "bert"));
            assert_eq!(
                rejected,
                Err(CatalogRejection::NotHigher { name: ModelName::parse("a").unwrap(), version: again, highest: 2 })
            );
        }
        assert_eq!(catalog.apply(b"{}"), Err(CatalogRejection::Unreadable));
        assert_eq!(catalog.apply(&event("b", 1, "bert")).unwrap().by, "bert");
        let name = ModelName::parse("a").unwrap();
        assert_eq!(catalog.get(&name, 2).map(|known| known.by.as_str()), Some("anna"));
        let names = |after| catalog.models(after).map(|(v, _)| v.manifest.name.to_string()).collect::<Vec<_>>();
        assert_eq!((names(None), names(Some("a"))), (vec!["a".to_owned(), "b".to_owned()], vec!["b".to_owned()]));
    }

    #[test]
    fn stolen_key_cannot_use_up_the_versions_of_a_model() {
        let mut catalog = Catalog::default();
        let name = ModelName::parse("a").unwrap();
        for stolen in [(1 << 53) - 1, COUNTED_VERSION_MAX + 1, COUNTED_VERSION_MAX] {
            catalog.apply(&event("a", stolen, "thief")).unwrap();
            assert!(catalog.apply(&event("a", stolen, "anna")).is_err());
            catalog.apply(&event("a", catalog.highest(&name) + 1, "anna")).unwrap();
        }
        assert_eq!(catalog.highest(&name), COUNTED_VERSION_MAX + 2);
    }

    #[test]
    fn model_catalog_is_bounded_and_rejects_forgotten_versions() {
        let mut catalog = Catalog::default();
        let name = ModelName::parse("a").unwrap();
        let many = VERSIONS_MAX as u64 + 5;
        for version in 1..=many {
            catalog.apply(&event("a", version, "anna")).unwrap();
        }
        assert_eq!(catalog.versions(&name).unwrap().count(), VERSIONS_MAX);
        assert!(catalog.get(&name, 5).is_none() && catalog.get(&name, 6).is_some());
        assert!(catalog.apply(&event("a", 5, "anna")).is_err());
        for n in 1..MODELS_MAX {
            catalog.apply(&event(&format!("m{n}"), 1, "anna")).unwrap();
        }
        assert_eq!(catalog.apply(&event("one-more", 1, "anna")), Err(CatalogRejection::TooMany));
    }

    #[test]
    fn model_delta_encoding_uses_newest_versions_and_parent_version_as_bases() {
        let mut catalog = Catalog::default();
        for version in 1..=9 {
            catalog.apply(&event("a", version, "anna")).unwrap();
        }
        let manifest = |parent| {
            let what = catalog.get(&ModelName::parse("a").unwrap(), 9).unwrap().manifest.clone();
            Manifest { version: 10, parent, ..what }
        };
        let bases =
            |parent| catalog.delta_bases(&manifest(parent), 3).iter().map(|v| v.manifest.version).collect::<Vec<_>>();
        assert_eq!(bases(None), [9, 8, 7]);
        assert_eq!(bases(Some(8)), [9, 8, 7]);
        assert_eq!(bases(Some(2)), [9, 8, 7, 2]);
    }

    #[test]
    fn event_matches_its_sample() {
        Sample::named("model-catalog.json").check_json::<Event>(Unknown::FieldsIgnored);
    }
}
