//! The password of a repository, which is derived one-way from the passphrase and the repository's name.
//!
//! The password is `NAME-HASH`, where the hash is the SHA-256 of `tidegate backup NAME PASSPHRASE`. An owner can
//! compute it without Tidegate. A fast hash is enough, because a passphrase has 128 random bits.

use std::path::Path;

use ring::digest::{SHA256, digest};
use rustic_core::repofile::MasterKey;
use zeroize::Zeroizing;

use super::{RepositoryError, Result};
use tidegate_common::sys::hex::{parse_hex, to_hex};
use tidegate_common::sys::{files, random};
use tidegate_store::stored::FileError;

/// The file in which `tidegate init` saves the password, relative to the directory of `cloud.toml`.
pub const PASSWORD_FILE: &str = "cloud/backup.password";

const FILE_BYTES_MAX: u64 = 1024;

#[derive(Clone, PartialEq, Eq)]
pub struct Password(Zeroizing<String>);

impl Password {
    /// Returns the password of a new repository. A restore prefers the repository with the highest `number`.
    pub fn generate(passphrase: &str, number: u64) -> Self {
        Self::derive(passphrase, &format!("{number:010}-{}", random::hex16()))
    }

    /// Returns the password of the repository `name`. Names that differ only after a dot share it.
    pub fn derive(passphrase: &str, name: &str) -> Self {
        let name = name.split('.').next().unwrap_or_default();
        let input = Zeroizing::new(format!("tidegate backup {name} {passphrase}"));
        Self(Zeroizing::new(format!("{name}-{}", to_hex(digest(&SHA256, input.as_bytes()).as_ref()))))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (name, hash) = text.rsplit_once('-')?;
        let is_valid = number_of(name).is_some() && parse_hex::<32>(hash).is_some();
        is_valid.then(|| Self(Zeroizing::new(text.to_owned())))
    }

    pub fn read(path: &Path) -> Result<Self> {
        let bytes = Zeroizing::new(files::read_prefix(path, FILE_BYTES_MAX).map_err(FileError::at(path))?);
        let password = str::from_utf8(&bytes).ok().and_then(Self::parse);
        password.ok_or_else(|| RepositoryError::PasswordFile { path: path.to_owned() })
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        let line = Zeroizing::new(format!("{}\n", self.as_str()));
        Ok(files::replace_private(path, line.as_bytes(), 0o600).map_err(FileError::at(path))?)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the repository that this password is for.
    pub fn repository(&self) -> &str {
        self.0.rsplit_once('-').unwrap_or_default().0
    }

    pub fn number(&self) -> u64 {
        number_of(self.repository()).unwrap_or_default()
    }

    pub fn is_from(&self, passphrase: &str) -> bool {
        *self == Self::derive(passphrase, self.repository())
    }

    /// Returns the key that encrypts the repository.
    ///
    /// restic finds the same key in the repository's key file. Tidegate never reads that file, which saves scrypt's
    /// 128 MiB at each opening.
    pub(super) fn master_key(&self) -> MasterKey {
        let derive = |context| Zeroizing::new(blake3::derive_key(context, self.0.as_bytes()));
        let authentication = derive("tidegate 2027-01-01 backup authentication");
        let mut key = MasterKey::new();
        key.encrypt = derive("tidegate 2027-01-01 backup encryption").to_vec();
        key.mac.k = authentication[..16].to_vec();
        key.mac.r = authentication[16..].to_vec();
        key
    }
}

/// Returns the number with which a repository's name starts, or `None` if `name` is no such name.
pub(super) fn number_of(name: &str) -> Option<u64> {
    let (number, rest) = name.split_once('-')?;
    let is_plain = rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    number.parse().ok().filter(|_| is_plain && number.len() >= 10)
}
