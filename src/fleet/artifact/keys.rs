//! Ed25519 keys (RFC 8032), with their text formats and IDs. `[pure]`

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::hex;
use tidegate_config::key_text::{self, KEY_ID_BYTES, PUBLIC_KEY_BYTES};

/// Length of an Ed25519 signature in bytes (RFC 8032 §5.1.6).
pub const SIGNATURE_BYTES: usize = 64;

/// Length in bytes of the seed from which an Ed25519 key is derived (RFC 8032 §5.1.5).
pub const SEED_BYTES: usize = 32;

/// Maximum size of a secret key file in bytes. A typical file is 119 bytes long.
pub const SECRET_KEY_FILE_BYTES_MAX: usize = 4096;

/// The DER prefix of an Ed25519 seed in PKCS#8 version 1, without the public key (RFC 8410 §7). OpenSSL writes this
/// form, and all tools can read it.
const PKCS8_HEAD: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("{0}")]
    Public(tidegate_config::ValueError),
    #[error("{0}")]
    Id(tidegate_config::ValueError),
    #[error(
        "the file does not contain an Ed25519 secret key (PKCS#8, \"-----BEGIN PRIVATE KEY-----\"); create one with \
         \"tidegate keys signing\""
    )]
    Secret,
}

/// A key identifier: the first 8 bytes of the SHA-256 digest of the raw public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyId([u8; KEY_ID_BYTES]);

impl KeyId {
    /// Stands for a revoked key whose signature has no ID.
    pub(crate) const UNNAMED: Self = Self([0; KEY_ID_BYTES]);

    /// Parses a key ID from 16 hexadecimal digits.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        key_text::parse_key_id(text).map(Self).map_err(KeyError::Id)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::to_hex(&self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TryFrom<String> for KeyId {
    type Error = KeyError;

    fn try_from(text: String) -> Result<Self, KeyError> {
        Self::parse(&text)
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey {
    raw: [u8; PUBLIC_KEY_BYTES],
    id: KeyId,
}

impl PublicKey {
    /// Parses a public key of the form `tidegate-pub-ed25519:…`.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        key_text::parse_public_key(text).map(Self::of_raw).map_err(KeyError::Public)
    }

    fn of_raw(raw: [u8; PUBLIC_KEY_BYTES]) -> Self {
        let hash = sha256(&raw);
        let mut id = [0; KEY_ID_BYTES];
        id.iter_mut().zip(hash).for_each(|(to, from)| *to = from);
        Self { raw, id: KeyId(id) }
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns `true` if `signature` is a valid signature of `message` by this key.
    pub fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, self.raw).verify(message, signature).is_ok()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&key_text::format_public_key(&self.raw))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({})", self.id)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = KeyError;

    fn try_from(text: String) -> Result<Self, KeyError> {
        Self::parse(&text)
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        key.to_string()
    }
}

/// An Ed25519 secret key. The input it is built from is zeroized, but ring does not wipe its own copy, so keep the key
/// only as long as needed for signing.
pub struct SecretKey {
    pair: Ed25519KeyPair,
    public: PublicKey,
}

impl SecretKey {
    /// Derives a key from `seed`, which must be random.
    pub fn from_seed(seed: &[u8; SEED_BYTES]) -> Result<Self, KeyError> {
        Ed25519KeyPair::from_seed_unchecked(seed).map(Self::of_pair).map_err(|_| KeyError::Secret)
    }

    /// Parses a PEM file in PKCS#8 version 1 or 2 (RFC 8410 §7).
    pub fn from_pem(pem: &[u8]) -> Result<Self, KeyError> {
        if pem.len() > SECRET_KEY_FILE_BYTES_MAX {
            return Err(KeyError::Secret);
        }
        let mut der = PrivatePkcs8KeyDer::from_pem_slice(pem).map_err(|_| KeyError::Secret)?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der());
        der.zeroize();
        pair.map(Self::of_pair).map_err(|_| KeyError::Secret)
    }

    /// Returns the PKCS#8 PEM text of the key derived from `seed`.
    pub fn pem_of_seed(seed: &[u8; SEED_BYTES]) -> Zeroizing<String> {
        let mut der = Zeroizing::new([0_u8; PKCS8_HEAD.len() + SEED_BYTES]);
        der.iter_mut().zip(PKCS8_HEAD.iter().chain(seed)).for_each(|(to, from)| *to = *from);
        let encoded = Zeroizing::new(STANDARD.encode(*der));
        Zeroizing::new(format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", *encoded))
    }

    fn of_pair(pair: Ed25519KeyPair) -> Self {
        let mut raw = [0; PUBLIC_KEY_BYTES];
        raw.iter_mut().zip(pair.public_key().as_ref()).for_each(|(to, from)| *to = *from);
        Self { pair, public: PublicKey::of_raw(raw) }
    }

    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    pub fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let signature = self.pair.sign(message);
        let mut bytes = [0; SIGNATURE_BYTES];
        bytes.iter_mut().zip(signature.as_ref()).for_each(|(to, from)| *to = *from);
        bytes
    }
}

/// Prints only the key ID, never the secret.
impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({})", self.public.id)
    }
}
