//! A random value that only the cloud and one of its clients know. `[pure]`

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::artifact::Sha256Digest;
use crate::syntax_error::SyntaxError;
use tidegate_common::sys::hex::{parse_hex, to_hex};

pub(super) const SECRET_BYTES: usize = 32;

/// The secret of a token, or the one with which a gateway tags its batches. Serialized in hexadecimal, and hidden in
/// `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SharedSecret(pub(super) [u8; SECRET_BYTES]);

impl SharedSecret {
    /// `bytes` must be random.
    pub fn new(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }

    /// Returns the secret in hexadecimal. Use it only to send or save the secret.
    pub fn reveal(&self) -> String {
        to_hex(&self.0)
    }

    /// Returns a secret that follows from this one and `label`, and reveals neither.
    #[must_use]
    pub fn derive(&self, label: &str) -> Self {
        Self(blake3::keyed_hash(&self.0, label.as_bytes()).into())
    }

    /// Returns the SHA-256 of [`Self::reveal`], which is all that the cloud stores of a token.
    pub fn digest(&self) -> Sha256Digest {
        Sha256Digest::of(self.reveal().as_bytes())
    }
}

impl TryFrom<String> for SharedSecret {
    type Error = SyntaxError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        parse_hex(&text).map(Self).ok_or(SyntaxError::Secret)
    }
}

impl From<SharedSecret> for String {
    fn from(secret: SharedSecret) -> Self {
        secret.reveal()
    }
}

impl fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}
