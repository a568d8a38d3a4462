//! Tracks the model versions that this process has verified against their signed manifests.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::assembly_lock::Version;
use parking_lot::{Mutex, MutexGuard};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, Manifest, VerifyError};

/// The manifest of each verified version on disk. Clones share the map.
#[derive(Clone, Debug, Default)]
pub struct VerifiedVersions(Arc<Mutex<BTreeMap<Version, Arc<Manifest>>>>);

impl VerifiedVersions {
    pub fn has(&self, version: &Version) -> bool {
        self.lock().contains_key(version)
    }

    /// Checks that `bytes` match the hash recorded when this model version was verified, and that the model is in ONNX
    /// format. Returns its manifest.
    pub fn check(&self, version: &Version, bytes: &[u8]) -> Result<Manifest, VerifyError> {
        let manifest = self.lock().get(version).cloned().ok_or(VerifyError::NotVerified)?;
        match manifest.format {
            Format::Onnx if Hash::of(bytes) == manifest.blake3 => Ok(Manifest::clone(&manifest)),
            Format::Onnx => Err(VerifyError::Changed),
            Format::Opaque => Err(VerifyError::Format),
        }
    }

    pub(super) fn add(&self, manifest: &Manifest) {
        let version = (manifest.name.clone(), manifest.version);
        self.lock().insert(version, Arc::new(manifest.clone()));
    }

    pub(super) fn remove(&self, version: &Version) {
        self.lock().remove(version);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Version, Arc<Manifest>>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::manifest::ModelName;

    #[test]
    fn model_file_is_usable_only_if_it_matches_a_verified_manifest() {
        let manifest = |version, format| Manifest {
            name: ModelName::parse("m").unwrap(),
            version,
            format,
            size: 5,
            blake3: Hash::of(b"bytes"),
            parent: None,
            metadata: BTreeMap::new(),
            inputs: None,
            self_test: None,
        };
        let (proofs, of) = (VerifiedVersions::default(), |version| (ModelName::parse("m").unwrap(), version));
        assert_eq!(proofs.check(&of(1), b"bytes"), Err(VerifyError::NotVerified));
        proofs.add(&manifest(1, Format::Onnx));
        proofs.clone().add(&manifest(2, Format::Opaque));
        assert_eq!(proofs.check(&of(1), b"bytes"), Ok(manifest(1, Format::Onnx)));
        assert_eq!(proofs.check(&of(1), b"byteS"), Err(VerifyError::Changed));
        assert_eq!(proofs.check(&of(2), b"bytes"), Err(VerifyError::Format));
        proofs.remove(&of(1));
        assert!(!proofs.has(&of(1)) && proofs.has(&of(2)));
    }
}
