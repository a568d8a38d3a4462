//! Reads `join.bundle_file`, again whenever it has changed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tidegate_common::sys::file_watch::{FileWatcher, ReloadTrigger};
use tidegate_common::sys::files;
use tidegate_fleet::artifact::{BundleChain, Rejection, TrustBundle};
use tidegate_fleet::join::{Fingerprint, JoinToken, MESSAGE_BYTES_MAX, SharedSecret, TokenKind};

pub struct BundleFile {
    path: PathBuf,
    state: Mutex<(FileWatcher, Arc<SignedBundle>)>,
}

pub struct SignedBundle {
    pub chain: BundleChain,
    /// The newest bundle of the chain.
    pub bundle: TrustBundle,
    /// The root key that new tokens name.
    root: Fingerprint,
}

#[derive(Debug, thiserror::Error)]
pub enum BundleFileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Invalid(#[from] Rejection),
}

impl BundleFile {
    pub fn open(path: &Path) -> Result<Self, BundleFileError> {
        let watcher = FileWatcher::new([path.to_owned()]);
        Ok(Self { path: path.to_owned(), state: Mutex::new((watcher, Arc::new(read(path)?))) })
    }

    /// Returns the last valid content of the file.
    pub fn current(&self) -> Arc<SignedBundle> {
        let (watcher, bundle) = &mut *self.state.lock();
        if watcher.is_due(ReloadTrigger::Interval) {
            let loaded = read(&self.path);
            let problem = loaded.as_ref().err().map(ToString::to_string);
            let is_news = watcher.record_result(problem.as_deref());
            match loaded {
                Ok(new) => {
                    tracing::info!(version = new.bundle.full_version(), "loaded the trust bundle");
                    *bundle = Arc::new(new);
                }
                Err(_) if is_news => {
                    tracing::error!(reason = problem, "cannot use join.bundle_file; keeping the last one")
                }
                Err(_) => {}
            }
        }
        bundle.clone()
    }
}

impl SignedBundle {
    /// Returns the bearer token of a new operator. It is only the secret if the bundle has no CA.
    pub fn login_token(&self, api_port: u16, secret: SharedSecret) -> String {
        let token = JoinToken::for_operator(&self.bundle, self.root, api_port, secret.clone());
        token.map_or_else(|| secret.reveal(), |token| token.reveal())
    }

    pub fn token(&self, secret: SharedSecret, gateway: Option<String>) -> JoinToken {
        JoinToken {
            kind: TokenKind::Gateway,
            // A valid bundle has an address.
            address: self.bundle.addresses[0].clone(),
            ca: self.bundle.ca(),
            root: self.root,
            secret,
            gateway,
        }
    }
}

fn read(path: &Path) -> Result<SignedBundle, BundleFileError> {
    let bytes = files::read_prefix(path, MESSAGE_BYTES_MAX as u64)?;
    let chain = BundleChain::decode(&String::from_utf8_lossy(&bytes))?;
    let (bundle, root) = chain.newest()?;
    Ok(SignedBundle { chain, bundle, root: Fingerprint::of_key(&root) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::artifact::{Envelope, SecretKey};

    fn signed(version: u64, signer: u8) -> Envelope {
        let key = |n| SecretKey::from_seed(&[n; 32]).unwrap();
        let root_keys = vec![key(1).public().clone(), key(2).public().clone()];
        let bundle = TrustBundle { version, root_keys, ..TrustBundle::example() };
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
        assert_eq!(file.current().bundle.version, 20);
        file.current().token(SharedSecret::new([7; 32]), None).verify(&vec![signed(20, 2)].into()).unwrap();
        write(300_000, 9);
        assert_eq!(file.current().bundle.version, 20);
        assert!(BundleFile::open(&path).is_err());
    }
}
