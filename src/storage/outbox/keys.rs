//! Reads and updates the file of outbox encryption keys, which the operator creates with `tidegate keys outbox`.
//!
//! Each line holds a key ID and 32 random bytes in base64. The first key encrypts, and all keys decrypt. A new key is
//! added at the top. An old one can be removed once no data uses it.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hkdf::{self, Prk};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::OpenError;
use crate::service_user;
use tidegate_common::sys::{files, random};

const KEY_BYTES: usize = 32;

/// Maximum size of a key file in bytes. A larger file was probably named by mistake.
const FILE_BYTES_MAX: u64 = 64 << 10;

const HEADER: &str = "# Keys of Tidegate's outbox (outbox.key_file): the first one writes, all of them read.\n";

/// The ID of an encryption key, stored next to the data that it encrypts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyId(pub u32);

impl std::fmt::Display for KeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// A root key from the key file. It is used only to derive per-commit keys.
#[derive(Debug)]
pub struct Key {
    pub id: KeyId,
    pub root: Prk,
}

impl Key {
    fn of(secret: &[u8]) -> Self {
        let root = hkdf::Salt::new(hkdf::HKDF_SHA256, b"tidegate outbox").extract(secret);
        let mut id = [0; 4];
        // Cannot fail: 4 bytes are far below HKDF's output limit.
        let named = root.expand(&[b"id"], Length(id.len())).and_then(|okm| okm.fill(&mut id));
        debug_assert!(named.is_ok());
        Self { id: KeyId(u32::from_be_bytes(id)), root }
    }
}

struct Length(usize);

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

/// The keys of a key file, in file order. Never empty.
#[derive(Debug)]
pub struct Keys(Vec<Key>);

/// The reason why a key file is invalid. It never quotes a line, which may contain a secret.
#[derive(Debug, thiserror::Error)]
enum KeyFileError {
    #[error("line {number} is not a valid key; create keys with `tidegate keys outbox`")]
    InvalidLine { number: usize },
    #[error("line {number} repeats the key {id}; remove that line")]
    Duplicate { number: usize, id: KeyId },
    #[error("the file contains no key; create one with `tidegate keys outbox`")]
    Empty,
}

impl Keys {
    pub fn read(path: &Path) -> Result<Self, OpenError> {
        let text = File::open(path).and_then(read).map_err(|e| {
            OpenError(format!(
                "outbox.key_file: {} cannot be read: {e}; restore the file, which is needed to decrypt existing \
                 events, or create a first key with: tidegate keys outbox {0}",
                path.display()
            ))
        })?;
        Self::parse(&text).map_err(|why| OpenError(format!("outbox.key_file: {} is invalid: {why}", path.display())))
    }

    fn parse(text: &str) -> Result<Self, KeyFileError> {
        let mut keys: Vec<Key> = Vec::new();
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let secret = line.split_whitespace().last().and_then(|word| STANDARD.decode(word).ok()).map(Zeroizing::new);
            let secret = secret.filter(|secret| secret.len() == KEY_BYTES);

            let secret = secret.ok_or(KeyFileError::InvalidLine { number })?;
            let key = Key::of(&secret);
            if keys.iter().any(|known| known.id == key.id) {
                return Err(KeyFileError::Duplicate { number, id: key.id });
            }
            keys.push(key);
        }
        if keys.is_empty() { Err(KeyFileError::Empty) } else { Ok(Self(keys)) }
    }

    /// Returns the key that encrypts new data.
    pub fn current(&self) -> &Key {
        &self.0[0]
    }

    pub fn find(&self, id: KeyId) -> Option<&Key> {
        self.0.iter().find(|key| key.id == id)
    }

    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(|key| key.id)
    }
}

/// Generates a key and adds it at the top of the file at `path`, creating the file if needed. Returns all keys in the
/// file.
pub fn add_key(path: &Path) -> Result<Keys, OpenError> {
    let _link_owner =
        service_user::act_as_link_owner(path).map_err(|e| OpenError(format!("{}: {e}", path.display())))?;
    let known = match service_user::open(path).and_then(read) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Zeroizing::new(String::new()),
        known => known.map_err(|e| OpenError(format!("cannot read the key file {}: {e}", path.display())))?,
    };
    if !known.is_empty() {
        // Never overwrite a file that is not a key file.
        Keys::parse(&known).map_err(|why| OpenError(format!("the key file {} is invalid: {why}", path.display())))?;
    }
    let secret = Zeroizing::new(random::bytes::<KEY_BYTES>());
    let mut text = Zeroizing::new(String::with_capacity(HEADER.len() + known.len() + 64));
    text.push_str(HEADER);
    let encoded = Zeroizing::new(STANDARD.encode(secret.as_slice()));
    let _ = writeln!(text, "{} {}", Key::of(secret.as_slice()).id, *encoded); // writing to a String cannot fail
    text.push_str(known.strip_prefix(HEADER).unwrap_or(&known));
    files::replace_private(path, text.as_bytes(), 0o600)
        .map_err(|e| OpenError(format!("cannot write the key file {}: {e}", path.display())))?;
    Keys::read(path)
}

fn read(mut file: File) -> io::Result<Zeroizing<String>> {
    if file.metadata()?.len() > FILE_BYTES_MAX {
        return Err(io::Error::other("the file is too large to be a key file"));
    }
    let mut text = Zeroizing::new(String::new());
    file.read_to_string(&mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn outbox_key_rotation_prepends_new_key_and_keeps_old_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("outbox.key");
        assert!(Keys::read(&path).unwrap_err().0.contains("tidegate keys outbox"));
        let first = add_key(&path).unwrap().current().id;
        let both: Vec<_> = add_key(&path).unwrap().ids().collect();
        assert_eq!((both.len(), both[1]), (2, first));
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!((text.lines().count(), text.contains(&first.to_string())), (3, true));
        assert_eq!(Keys::read(&path).unwrap().ids().collect::<Vec<_>>(), both);
        // A file with a duplicate key or an invalid line is rejected and left unchanged.
        for (more, why) in [(text.lines().nth(1).unwrap(), "repeats the key"), ("secret", "line 4 is not a valid key")]
        {
            let bad = format!("{text}{more}\n");
            fs::write(&path, &bad).unwrap();
            for error in [Keys::read(&path).unwrap_err(), add_key(&path).unwrap_err()] {
                assert!(error.0.contains(why) && !error.0.contains("secret"), "{error}");
            }
            assert_eq!(fs::read_to_string(&path).unwrap(), bad);
        }
    }
}
