//! Encrypts and decrypts signing keys with a passphrase. The format is encrypted PKCS#8, which OpenSSL reads too.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::sync::OnceLock;

use pkcs8::der::Decode as _;
use pkcs8::pkcs5::pbes2;
use pkcs8::{EncryptedPrivateKeyInfoRef, LineEnding, PrivateKeyInfoRef, SecretDocument};
use zeroize::Zeroizing;

use crate::terminal::error::CliError;
use tidegate_common::sys::hex::{parse_hex, to_hex};
use tidegate_common::sys::random;
use tidegate_config::PASSPHRASE_VARIABLE;
use tidegate_fleet::artifact::SecretKey;

/// OpenSSL's default. A slower derivation would add nothing, because nobody can guess 128 random bits.
const PBKDF2_ITERATIONS: u32 = 2048;

/// The first passphrase that has opened a key in this process.
static IN_USE: OnceLock<Zeroizing<String>> = OnceLock::new();

/// A passphrase of 128 random bits. Keys are never encrypted with one that a person has chosen.
pub struct Passphrase(Zeroizing<String>);

impl Passphrase {
    pub fn generate() -> Self {
        let groups: Vec<String> = random::bytes::<16>().chunks(2).map(to_hex).collect();
        Self(Zeroizing::new(groups.join("-")))
    }

    /// Returns the passphrase that has opened a key in this process, if it has the form of a generated one.
    pub fn in_use() -> Option<Self> {
        let is_generated = |text: &&Zeroizing<String>| parse_hex::<16>(&text.replace('-', "")).is_some();
        IN_USE.get().filter(is_generated).cloned().map(Self)
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns the encrypted form of the key in `pem`.
    pub fn encrypt(&self, pem: &str) -> pkcs8::Result<Zeroizing<String>> {
        let (_, plain) = SecretDocument::from_pem(pem)?;
        let salt = random::bytes::<16>();
        let scheme = pbes2::Parameters::generate_pbkdf2_sha256_aes256cbc(PBKDF2_ITERATIONS, &salt, random::bytes())?;
        let encrypted = PrivateKeyInfoRef::from_der(plain.as_bytes())?.encrypt_with_params(scheme, self.reveal())?;
        Ok(encrypted.to_pem("ENCRYPTED PRIVATE KEY", LineEnding::LF)?)
    }
}

/// Decrypts `pem`, the content of `path`, with the passphrase from the environment or else from the terminal.
pub fn unlock(path: &Path, pem: &[u8]) -> Result<SecretKey, CliError> {
    let passphrase = ask(path)?;
    let plain = decrypt(String::from_utf8_lossy(pem).trim(), passphrase.trim());
    let key = plain.ok().and_then(|plain| SecretKey::from_pem(plain.as_bytes()).ok()).ok_or_else(|| {
        CliError::usage(format!(
            "the passphrase does not open {}, or the file is damaged; use the one that was printed when the key was \
             made",
            path.display()
        ))
    })?;
    IN_USE.get_or_init(|| Zeroizing::new(passphrase.trim().to_owned()));
    Ok(key)
}

/// Returns the passphrase for `path`, from the environment or else from the terminal.
pub fn ask(path: &Path) -> Result<Zeroizing<String>, CliError> {
    if let Some(given) = std::env::var(PASSPHRASE_VARIABLE).ok().filter(|given| !given.is_empty()) {
        return Ok(Zeroizing::new(given));
    }
    let missing = || {
        CliError::usage(format!(
            "{} needs the passphrase that `tidegate init` printed; run this command in a terminal, or set \
             {PASSPHRASE_VARIABLE}",
            path.display()
        ))
    };
    if !io::stdin().is_terminal() {
        return Err(missing());
    }
    let typed = rpassword::prompt_password(format!("Passphrase for {}: ", path.display()));
    typed.map(Zeroizing::new).map_err(|_| missing())
}

fn decrypt(pem: &str, passphrase: &str) -> pkcs8::Result<Zeroizing<String>> {
    let (_, encrypted) = SecretDocument::from_pem(pem)?;
    let plain = EncryptedPrivateKeyInfoRef::from_der(encrypted.as_bytes())?.decrypt(passphrase)?;
    Ok(plain.to_pem("PRIVATE KEY", LineEnding::LF)?)
}
