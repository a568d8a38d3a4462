//! The private key with which the gateway signs its reports and join requests. It is generated at the first start and
//! never leaves the machine.
//!
//! The file is outside the `downlink` directory, so that deleting that directory to return to the local configuration
//! keeps the gateway's identity.

use std::io;
use std::path::Path;

use ring::rand::{SecureRandom as _, SystemRandom};
use zeroize::Zeroizing;

use tidegate_common::sys::{files, quarantine};
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::keys::{SECRET_KEY_FILE_BYTES_MAX, SEED_BYTES};

/// Key file in the data directory, in PKCS#8 PEM format.
pub const FILE: &str = "gateway.key";

/// Permissions of the key file: readable only by its owner.
const MODE: u32 = 0o600;

/// Returns the key with which the gateway has joined. Otherwise loads the file, or generates a key if the file is missing
/// or corrupt. Blocks on disk I/O.
///
/// Returns `None` if no key is available now. The cloud ignores unsigned reports, so the caller should retry later.
pub fn gateway_key(config: &EdgeConfig) -> Option<SecretKey> {
    let joined = config.joined.as_ref().and_then(|joined| SecretKey::from_pem(joined.key.as_bytes()).ok());
    joined.or_else(|| load(&config.node.data_dir))
}

fn load(data_dir: &Path) -> Option<SecretKey> {
    let path = data_dir.join(FILE);
    let found = match read(&path) {
        Ok(found) => found,
        Err(error) => {
            // Do not generate a new key: the read may succeed later, and the cloud accepts a different key only after
            // an operator approves it.
            tracing::error!(file = %path.display(), %error, "cannot read the gateway key; will retry");
            return None;
        }
    };
    match found.map(|pem| SecretKey::from_pem(&pem)) {
        Some(Ok(key)) => return Some(key),
        Some(Err(error)) => quarantine::keep(&path, error),
        None => {}
    }
    match generate(&path) {
        Ok(key) => {
            tracing::info!(key = %key.public().id(), "generated the key with which this gateway signs its reports");
            Some(key)
        }
        Err(error) => {
            tracing::error!(file = %path.display(), %error, "cannot create the gateway key; the cloud ignores this gateway's reports until one exists");
            None
        }
    }
}

/// Reads the key file. Returns `None` if it does not exist.
fn read(path: &Path) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let mut pem = Zeroizing::new(Vec::new());
    match files::read_secret_into(path, SECRET_KEY_FILE_BYTES_MAX, &mut pem) {
        Ok(()) => Ok(Some(pem)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Generates a key and makes it durable before its first use, because the cloud pins the first key that it sees.
fn generate(path: &Path) -> io::Result<SecretKey> {
    let mut seed = Zeroizing::new([0_u8; SEED_BYTES]);
    SystemRandom::new()
        .fill(seed.as_mut())
        .map_err(|_| io::Error::other("the system random number generator failed"))?;
    let key = SecretKey::from_seed(&seed).map_err(io::Error::other)?;
    files::replace_private(path, SecretKey::pem_of_seed(&seed).as_bytes(), MODE)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn gateway_key_persists_and_is_regenerated_when_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        assert!(load(&gone).is_none());
        let key = load(dir.path()).unwrap();
        assert_eq!(load(dir.path()).unwrap().public(), key.public());
        let file = dir.path().join(FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, MODE);
        fs::write(&file, "x").unwrap();
        assert_ne!(load(dir.path()).unwrap().public(), key.public());
    }
    #[test]
    fn temporarily_unreadable_gateway_key_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let key = load(dir.path()).unwrap();
        let [file, kept] = [FILE, "kept"].map(|name| dir.path().join(name));
        fs::rename(&file, &kept).unwrap();
        // Address 0 is unmapped, so reading `/proc/self/mem` fails with EIO like a bad disk, even for root.
        std::os::unix::fs::symlink("/proc/self/mem", &file).unwrap();
        assert!(load(dir.path()).is_none());
        fs::rename(&kept, &file).unwrap();
        assert_eq!(load(dir.path()).unwrap().public(), key.public());
    }
}
