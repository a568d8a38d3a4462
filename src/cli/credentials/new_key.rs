//! A signing key that exists only in memory, until the operator has confirmed its use.

use std::io::{self, Write as _};
use std::path::Path;

use zeroize::Zeroizing;

use super::key_file::write_new;
use super::passphrase::Passphrase;
use super::server_files::ROOT_KEYS;
use crate::terminal::error::CliError;
use tidegate_common::sys::random;
use tidegate_config::PASSPHRASE_VARIABLE;
use tidegate_fleet::artifact::{PublicKey, SecretKey};

pub struct NewKey {
    pem: Zeroizing<String>,
    public: PublicKey,
}

impl NewKey {
    pub fn generate() -> Result<Self, CliError> {
        let pem = SecretKey::pem_of_seed(&Zeroizing::new(random::bytes()));
        let public = SecretKey::from_pem(pem.as_bytes()).map_err(CliError::internal)?.public().clone();
        Ok(Self { pem, public })
    }

    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    pub fn secret(&self) -> Result<SecretKey, CliError> {
        SecretKey::from_pem(self.pem.as_bytes()).map_err(CliError::internal)
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Saves the key with the passphrase that has opened another in this command, or else prints a new one.
    pub fn save_encrypted(&self, path: &Path) -> Result<(), CliError> {
        let passphrase = match Passphrase::in_use() {
            Some(passphrase) => passphrase,
            None => {
                let new = Passphrase::generate();
                print_secret(&format!(
                    "The new key has a new passphrase, and other keys keep theirs. Save it now, and not on this \
                     server.\nIt is never shown again:\n  {PASSPHRASE_VARIABLE}={}\n",
                    new.reveal()
                ))?;
                new
            }
        };
        write_new(path, passphrase.encrypt(&self.pem).map_err(CliError::internal)?.as_bytes())
    }

    pub fn print_as_spare_root(&self) -> Result<(), CliError> {
        print_secret(&format!(
            "The new spare root key is never shown again. Put these three lines into a safe, as the file {}:\n{}",
            ROOT_KEYS[1], *self.pem
        ))
    }
}

/// Fails if the text is lost, because no bundle may name a key that nobody can use.
fn print_secret(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(|e| CliError::temporary(format!("cannot print the new secret: {e}; nothing was signed")))
}
