//! Compresses and encrypts events for storage on disk.
//!
//! ```text
//! compressed   one zstd frame
//! encrypted    key ID u32 · salt [24] · number u32 · ciphertext · tag [16]      (applied after compression)
//! ```
//! The cipher is ChaCha20-Poly1305, because a Raspberry Pi 4 has no AES instructions. A key is never used twice with
//! the same nonce, whatever happens to the process or its disk, because no counter carries over between commits. Each
//! commit derives its own key (HKDF) from the file's key and 24 random bytes, and numbers its blocks. The tag also
//! authenticates a block's type and position, so that blocks cannot be swapped.

use std::fmt;
use std::io;
use std::sync::{Arc, LazyLock};

use parking_lot::{Mutex, MutexGuard};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use zstd::bulk::{Compressor, Decompressor};

use super::OpenError;
use super::keys::{Key, KeyId, Keys};
use tidegate_common::sys::random;
use tidegate_config::edge;

/// Flag bit that marks a stored payload as compressed.
const COMPRESSED: u8 = 1;
/// Flag bit that marks a stored payload as encrypted.
const ENCRYPTED: u8 = 2;

/// Bytes that encryption adds to a payload: key ID, salt, block number and tag.
const ENCRYPTION_BYTES: usize = 4 + SALT_BYTES + 4 + TAG_BYTES;
const SALT_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// The fastest regular zstd level. Higher levels save only a few percent more, and a gateway has little CPU to spare.
const LEVEL: i32 = 1;

/// Compresses and encrypts events for storage, and decodes them when read. Each lane has its own codec, because a codec
/// handles one payload at a time.
#[derive(Default)]
pub struct Codec {
    keys: Option<Arc<Keys>>,
    compress: bool,
    /// Whether a block may hold more events than would fit without compression.
    has_large_blocks: bool,
    compressor: LazyLock<Mutex<Compressor<'static>>>,
    decompressor: LazyLock<Mutex<Decompressor<'static>>>,
}

impl Clone for Codec {
    /// Creates a codec with the same settings and its own zstd contexts.
    fn clone(&self) -> Self {
        Self { has_large_blocks: self.has_large_blocks, ..Self::of(self.keys.clone(), self.compress) }
    }
}

impl fmt::Debug for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Codec").field("keys", &self.keys).field("compress", &self.compress).finish()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    #[error(
        "the data is encrypted with the key {0}, which is missing from outbox.key_file; put that key back into the \
         file"
    )]
    Key(KeyId),
    /// The payload failed its integrity check: it was modified, or copied from another place in the outbox.
    #[error("the stored data is corrupt or was modified")]
    Changed,
}

impl From<UnsealError> for io::Error {
    fn from(why: UnsealError) -> Self {
        match why {
            UnsealError::Key(_) => Self::other(why),
            UnsealError::Changed => Self::new(io::ErrorKind::InvalidData, why),
        }
    }
}

impl Codec {
    /// Creates a codec from the outbox configuration and reads the key file, if there is one.
    pub fn new(config: &edge::Outbox) -> Result<Self, OpenError> {
        let keys = config.key_file.as_deref().map(Keys::read).transpose()?;
        Ok(Self::of(keys.map(Arc::new), config.compress))
    }

    fn of(keys: Option<Arc<Keys>>, compress: bool) -> Self {
        // Cannot fail, because LEVEL is a valid zstd level.
        let compressor = || Mutex::new(Compressor::new(LEVEL).unwrap_or_default());
        Self {
            keys,
            compress,
            has_large_blocks: compress,
            compressor: LazyLock::new(compressor),
            decompressor: LazyLock::default(),
        }
    }

    /// Returns a codec that always compresses, but puts no more events into a block than this one.
    pub(super) fn for_packing(&self) -> Self {
        Self { compress: true, ..self.clone() }
    }

    pub fn is_plain(&self) -> bool {
        self.keys.is_none() && !self.compress
    }

    pub fn encrypts(&self) -> bool {
        self.keys.is_some()
    }

    /// Returns the IDs of all keys that can decrypt. The first one also encrypts.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.keys.iter().flat_map(|keys| keys.ids())
    }

    /// Returns the encoder that compresses and encrypts one commit, with a newly derived key if encryption is on.
    pub fn sealer(&self) -> Sealer<'_> {
        let key = self.keys.as_ref().map(|keys| CommitKey::new(keys.current(), random::bytes()));
        Sealer { codec: self, key, number: 0 }
    }

    /// Decrypts and decompresses a stored payload.
    ///
    /// `plain` is the expected size of the result, in bytes. `associated` must be the associated data used for
    /// encryption.
    pub fn open(&self, form: u8, plain: usize, associated: &[u8], stored: &[u8]) -> Result<Vec<u8>, UnsealError> {
        let opened = if form & ENCRYPTED == 0 { stored.to_vec() } else { self.decrypt(associated, stored)? };
        let opened = if form & COMPRESSED == 0 {
            opened
        } else {
            lock(&self.decompressor).decompress(&opened, plain).map_err(|_| UnsealError::Changed)?
        };
        if opened.len() == plain { Ok(opened) } else { Err(UnsealError::Changed) }
    }

    /// Encrypts the content of a file beside the outbox, if there is a key. It must be smaller than 4 GiB.
    pub fn seal_file(&self, content: &[u8]) -> Vec<u8> {
        let mut sealer = self.sealer();
        let mut file = vec![sealer.form(false)];
        file.extend(u32::try_from(content.len()).unwrap_or(u32::MAX).to_le_bytes());
        sealer.put(content, &mut file, 0);
        file
    }

    /// Returns the content that [`Self::seal_file`] was given.
    pub fn open_file(&self, file: &[u8]) -> Result<Vec<u8>, UnsealError> {
        let (header, stored) = file.split_first_chunk::<5>().ok_or(UnsealError::Changed)?;
        let [form, length @ ..] = *header;
        self.open(form, u32::from_le_bytes(length) as usize, header, stored)
    }

    fn decrypt(&self, associated: &[u8], stored: &[u8]) -> Result<Vec<u8>, UnsealError> {
        let (id, rest) = stored.split_first_chunk().ok_or(UnsealError::Changed)?;
        let (salt, rest) = rest.split_first_chunk().ok_or(UnsealError::Changed)?;
        let (number, rest) = rest.split_first_chunk().ok_or(UnsealError::Changed)?;
        let id = KeyId(u32::from_le_bytes(*id));
        let key = self.keys.as_ref().and_then(|keys| keys.find(id)).ok_or(UnsealError::Key(id))?;
        let mut opened = rest.to_vec();
        let commit_key = CommitKey::new(key, *salt);
        let nonce = nonce(u32::from_le_bytes(*number));
        let len = commit_key
            .key
            .open_in_place(nonce, Aad::from(associated), &mut opened)
            .map_err(|_| UnsealError::Changed)?
            .len();
        opened.truncate(len);
        Ok(opened)
    }
}

pub fn is_compressed(form: u8) -> bool {
    form & COMPRESSED != 0
}

/// Returns the ID of the key that `stored` is encrypted with, if any.
pub fn key_of(form: u8, stored: &[u8]) -> Option<KeyId> {
    let id = stored.first_chunk().filter(|_| form & ENCRYPTED != 0)?;
    Some(KeyId(u32::from_le_bytes(*id)))
}

/// An encryption key derived for a single commit.
struct CommitKey {
    id: KeyId,
    salt: [u8; SALT_BYTES],
    key: LessSafeKey,
}

impl CommitKey {
    fn new(key: &Key, salt: [u8; SALT_BYTES]) -> Self {
        let info = [b"commit".as_slice(), &salt];
        let derived = key.root.expand(&info, &CHACHA20_POLY1305).map(UnboundKey::from);
        Self { id: key.id, salt, key: LessSafeKey::new(derived.expect("HKDF can derive a 32-byte key")) }
    }
}

fn nonce(number: u32) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Compresses and encrypts the payloads of one commit.
pub struct Sealer<'a> {
    codec: &'a Codec,
    key: Option<CommitKey>,
    number: u32,
}

impl Sealer<'_> {
    pub fn is_plain(&self) -> bool {
        self.codec.is_plain()
    }

    pub fn added_bytes(&self) -> usize {
        if self.key.is_some() { ENCRYPTION_BYTES } else { 0 }
    }

    pub fn has_large_blocks(&self) -> bool {
        self.codec.has_large_blocks
    }

    /// Compresses `payload`. Returns `None` if compression is off or would not make it smaller.
    pub fn compress(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let small = self.codec.compress.then(|| lock(&self.codec.compressor).compress(payload).ok()).flatten()?;
        (small.len() < payload.len()).then_some(small)
    }

    /// Returns the flag byte that records whether a stored payload is compressed and whether it is encrypted.
    pub fn form(&self, compressed: bool) -> u8 {
        u8::from(compressed) * COMPRESSED + u8::from(self.key.is_some()) * ENCRYPTED
    }

    /// Appends `body` to `out`, encrypted if there is a key. The existing bytes of `out`, from the given offset on, are
    /// authenticated as associated data.
    pub fn put(&mut self, body: &[u8], out: &mut Vec<u8>, associated_from: usize) {
        let Some(commit_key) = &self.key else { return out.extend_from_slice(body) };
        let prefix_len = out.len();
        out.extend_from_slice(&commit_key.id.0.to_le_bytes());
        out.extend_from_slice(&commit_key.salt);
        out.extend_from_slice(&self.number.to_le_bytes());
        let start = out.len();
        out.extend_from_slice(body);
        let (before, text) = out.split_at_mut(start);
        let associated = Aad::from(&before[associated_from..prefix_len]);
        let tag = commit_key.key.seal_in_place_separate_tag(nonce(self.number), associated, text);
        out.extend_from_slice(
            tag.expect("an event has at most 4 MiB, far below the cipher's limit of 256 GB").as_ref(),
        );
        self.number = self.number.checked_add(1).expect("a commit has only a few thousand blocks");
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::super::keys::add_key;
    use super::*;

    /// Creates a codec for tests that optionally compresses, and encrypts if `key_file` is given.
    pub fn codec(compress: bool, key_file: Option<&Path>) -> Codec {
        let key_file = key_file.map(Path::to_owned);
        Codec::new(&edge::Outbox { compress, key_file, ..edge::Outbox::default() }).unwrap()
    }

    /// Returns a sealer whose output is the same in every run.
    pub fn sealer_with_fixed_salt(codec: &Codec) -> Sealer<'_> {
        let key = codec.keys.as_ref().map(|keys| CommitKey::new(keys.current(), [7; SALT_BYTES]));
        Sealer { codec, key, number: 0 }
    }

    #[test]
    fn outbox_decryption_fails_with_wrong_key_or_storage_position() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        add_key(&old).unwrap();
        add_key(&new).unwrap();
        let codec = codec(false, Some(&old));
        let mut sealer = codec.sealer();
        let mut seal = |text: &[u8]| {
            let mut out = b"??here".to_vec();
            sealer.put(text, &mut out, 2);
            out.split_off(6)
        };
        let first = seal(b"secret");
        let second = seal(b"secret");
        assert_eq!(first.len(), 6 + ENCRYPTION_BYTES);
        assert_ne!(
            first[ENCRYPTION_BYTES - TAG_BYTES..],
            second[ENCRYPTION_BYTES - TAG_BYTES..],
            "never the same nonce"
        );
        let open = |codec: &Codec, place: &[u8], stored: &[u8]| codec.open(ENCRYPTED, 6, place, stored);
        assert_eq!(open(&codec, b"here", &first).unwrap(), b"secret");
        assert_eq!(open(&codec, b"there", &first), Err(UnsealError::Changed));
        for at in 4..first.len() {
            let mut changed = first.clone();
            changed[at] ^= 1;
            assert_eq!(open(&codec, b"here", &changed), Err(UnsealError::Changed), "byte {at}");
            assert!(open(&codec, b"here", &first[..at]).is_err());
        }
        let id = key_of(ENCRYPTED, &first).unwrap();
        let other = self::codec(true, Some(&new));
        assert_eq!(open(&other, b"here", &first), Err(UnsealError::Key(id)));
        // After a key rotation, both keys can decrypt.
        add_key(&old).unwrap();
        let rotated = self::codec(true, Some(&old));
        assert_eq!(open(&rotated, b"here", &first).unwrap(), b"secret");
        assert_ne!(rotated.keys().next(), Some(id));
    }

    #[test]
    fn each_commit_is_encrypted_with_a_distinct_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        add_key(&key).unwrap();
        let ciphertext = |codec: &Codec| {
            let mut out = Vec::new();
            codec.sealer().put(b"secret", &mut out, 0);
            out.split_off(ENCRYPTION_BYTES - TAG_BYTES)
        };
        let codec = codec(false, Some(&key));
        // Two commits of one lane, one of another lane, and one after a restart.
        let first = [&codec, &codec, &codec.clone(), &self::codec(false, Some(&key))].map(ciphertext);
        assert_eq!(BTreeSet::from(first).len(), 4, "each commit's first block has the same nonce");
    }
}
