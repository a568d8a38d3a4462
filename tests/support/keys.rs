//! The signing keys of all tests. Each is derived from a seed of one byte.

use std::path::Path;

use tidegate_config::edge::Downlink;
use tidegate_fleet::artifact::{Envelope, PayloadKind, SecretKey, TrustStore};

/// Seeds of the keys that gateways and clouds trust. All other seeds give unknown keys.
pub const ROOT: u8 = 1;
pub const ARTIFACT: u8 = 2;
pub const CONTROLLER: u8 = 3;

/// The signing key for each role.
pub struct Keys {
    pub root: SecretKey,
    pub artifact: SecretKey,
    pub controller: SecretKey,
}

impl Keys {
    /// Returns the keys that all test gateways trust.
    pub fn usual() -> Self {
        Self { root: key(ROOT), artifact: key(ARTIFACT), controller: key(CONTROLLER) }
    }

    pub fn trust_store(&self) -> TrustStore {
        let [root_keys, artifact_keys, controller_keys] = self.public().map(|key| vec![key]);
        TrustStore::new(&Downlink { root_keys, artifact_keys, controller_keys, ..Downlink::default() }).unwrap()
    }

    fn public(&self) -> [String; 3] {
        [&self.root, &self.artifact, &self.controller].map(|key| key.public().to_string())
    }
}

pub fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed(&[seed; 32]).unwrap()
}

/// Writes the key of `seed` as a PEM file.
pub fn write_key(file: &Path, seed: u8) {
    std::fs::write(file, SecretKey::pem_of_seed(&[seed; 32]).as_bytes()).unwrap();
}

/// Returns the document `text` in an envelope that is signed with the key of `seed`.
pub fn signed_document(text: &str, seed: u8) -> String {
    Envelope::new(PayloadKind::Config, text.as_bytes().to_vec()).signed_by(&key(seed)).encode()
}
