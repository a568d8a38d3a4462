//! Reads `join.bundle_file`, again whenever it has changed.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tidegate_common::sys::file_watch::{FileWatcher, ReloadTrigger};
use tidegate_common::sys::files;
use tidegate_fleet::artifact::{Envelope, PayloadKind, TrustBundle, TrustStore};
use tidegate_fleet::join::{Fingerprint, JoinToken, MESSAGE_BYTES_MAX, SharedSecret, TokenKind};

pub struct BundleFile {
    path: PathBuf,
    state: Mutex<(FileWatcher, Arc<SignedBundle>)>,
}

pub struct SignedBundle {
    /// The DSSE envelope.
    pub text: String,
    pub version: u64,
    address: String,
    ca: Fingerprint,
    /// A root key that has signed it.
    root: Fingerprint,
}

impl BundleFile {
    pub fn open(path: &Path) -> Result<Self, String> {
        let watcher = FileWatcher::new([path.to_owned()]);
        Ok(Self { path: path.to_owned(), state: Mutex::new((watcher, Arc::new(read(path)?))) })
    }

    /// Returns the last valid content of the file.
    pub fn current(&self) -> Arc<SignedBundle> {
        let (watcher, bundle) = &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if watcher.is_due(ReloadTrigger::Interval) {
            let loaded = read(&self.path);
            let is_news = watcher.record_result(loaded.as_ref().err().map(String::as_str));
            match loaded {
                Ok(new) => {
                    tracing::info!(version = new.version, "loaded the trust bundle");
                    *bundle = Arc::new(new);
                }
                Err(reason) if is_news => tracing::error!(reason, "cannot use join.bundle_file; keeping the last one"),
                Err(_) => {}
            }
        }
        bundle.clone()
    }
}

impl SignedBundle {
    pub fn token(&self, secret: SharedSecret, node: Option<String>) -> JoinToken {
        JoinToken {
            kind: TokenKind::Gateway,
            address: self.address.clone(),
            ca: self.ca,
            root: self.root,
            secret,
            node,
        }
    }
}

fn read(path: &Path) -> Result<SignedBundle, String> {
    let bytes = files::read_prefix(path, MESSAGE_BYTES_MAX as u64).map_err(|e| e.to_string())?;
    let envelope = Envelope::decode(&bytes).map_err(|e| e.to_string())?;
    let claimed = TrustBundle::unverified(&envelope).map_err(|e| e.to_string())?;
    let signed = claimed.root_keys.iter().find_map(|root| {
        Some((root, TrustStore::of_root(root).verify(envelope.clone(), PayloadKind::TrustBundle).ok()?))
    });
    let (root, verified) = signed.ok_or("none of its root keys has signed it")?;
    // A valid bundle has an address.
    let bundle = TrustBundle::of(&verified).map_err(|e| e.to_string())?;
    let (address, ca, root) = (bundle.addresses[0].clone(), bundle.ca(), Fingerprint::of_key(root));
    Ok(SignedBundle { text: envelope.encode(), version: bundle.version, address, ca, root })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::artifact::{BrokerAccess, CaCertificate, SecretKey};

    fn signed(version: u64, signer: u8) -> Envelope {
        let key = |n| SecretKey::from_seed(&[n; 32]).unwrap();
        let keys = || vec![key(1).public().clone(), key(2).public().clone()];
        let (tenant, cluster) = ("tidegate".into(), "standalone".into());
        let bundle = TrustBundle {
            version,
            addresses: vec!["cloud.example:443".into()],
            cas: vec![CaCertificate(b"CA".to_vec())],
            former_cas: Vec::new(),
            broker: BrokerAccess { pulsar: vec!["pulsar://b".into()], tenant, cluster, standby: vec![], cas: vec![] },
            root_keys: keys(),
            artifact_keys: keys(),
            controller_keys: keys(),
            release_keys: Vec::new(),
        };
        bundle.to_envelope().signed_by(&key(signer))
    }

    #[test]
    fn bundle_file_follows_valid_changes_and_its_tokens_name_the_signer() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle.json");
        let write = |version, signer| files::replace(&path, signed(version, signer).encode().as_bytes()).unwrap();
        write(1, 1);
        let file = BundleFile::open(&path).unwrap();
        write(20, 2);
        assert_eq!(file.current().version, 20);
        file.current().token(SharedSecret::new([7; 32]), None).verify(&signed(20, 2)).unwrap();
        write(300_000, 9);
        assert_eq!(file.current().version, 20);
        assert!(BundleFile::open(&path).is_err());
    }
}
