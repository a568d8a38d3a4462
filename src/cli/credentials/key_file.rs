//! Reads and creates the files of signing keys.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use zeroize::Zeroizing;

#[cfg(feature = "cloud")]
use super::passphrase::{Passphrase, unlock};
use crate::terminal::error::CliError;
use crate::terminal::files::read;
use tidegate_common::sys::{files, random};
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::keys::SECRET_KEY_FILE_BYTES_MAX;
use tidegate_storage::service_user;

/// Reads a signing key, and asks for its passphrase if it has one.
pub fn secret_key(path: &Path) -> Result<SecretKey, CliError> {
    let pem = read(path, SECRET_KEY_FILE_BYTES_MAX)?;
    if is_encrypted_key(&pem) {
        return unlock(path, &pem);
    }
    SecretKey::from_pem(&pem).map_err(|e| CliError::usage(format!("{}: {e}", path.display())))
}

pub fn is_encrypted_key(pem: &[u8]) -> bool {
    pem.trim_ascii_start().starts_with(b"-----BEGIN ENCRYPTED PRIVATE KEY-----")
}

#[cfg(not(feature = "cloud"))]
fn unlock(path: &Path, _pem: &[u8]) -> Result<SecretKey, CliError> {
    Err(CliError::usage(format!(
        "{} is encrypted, and the program for gateways cannot open it; use the full program",
        path.display()
    )))
}

/// Creates a signing key in a new file, which belongs to the owner of its directory.
pub fn create_secret_key(path: &Path) -> Result<SecretKey, CliError> {
    let seed = Zeroizing::new(random::bytes());
    write_new(path, SecretKey::pem_of_seed(&seed).as_bytes())?;
    SecretKey::from_seed(&seed).map_err(CliError::internal)
}

/// Like [`create_secret_key`], but the file is of no use without `passphrase`.
#[cfg(feature = "cloud")]
pub fn create_encrypted_key(path: &Path, passphrase: &Passphrase) -> Result<SecretKey, CliError> {
    let seed = Zeroizing::new(random::bytes());
    let pem = passphrase.encrypt(&SecretKey::pem_of_seed(&seed)).map_err(CliError::internal)?;
    write_new(path, pem.as_bytes())?;
    SecretKey::from_seed(&seed).map_err(CliError::internal)
}

/// Writes a key to a file that must not exist yet.
pub fn write_new(path: &Path, pem: &[u8]) -> Result<(), CliError> {
    let name = path.display();
    let _link_owner = service_user::act_as_link_owner(path).map_err(|e| CliError::cannot_write(path, &e))?;
    let mut file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(|e| match e.kind() {
            std::io::ErrorKind::AlreadyExists => CliError::usage(format!(
                "{name} already exists, and keys are never overwritten; choose another file name"
            )),
            std::io::ErrorKind::NotFound => {
                CliError::usage(format!("the directory of {name} does not exist; create it first"))
            }
            _ => CliError::temporary(format!("cannot write {name}: {e}")),
        })?;
    // If root creates the key in the service's directory, the service must still be able to read it.
    let given = files::give_to_owner_of_dir(&file, path);
    given.and_then(|()| file.write_all(pem)).and_then(|()| file.sync_all()).map_err(|e| {
        // A partial file would block the next attempt.
        let _ = std::fs::remove_file(path);
        CliError::temporary(format!("cannot write {name}: {e}"))
    })
}
