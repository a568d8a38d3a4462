//! The short hash by which a join token names a CA or a root key. `[pure]`

use std::fmt;

use serde::{Deserialize, Serialize};

use super::keys::PublicKey;
use crate::syntax_error::SyntaxError;
use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::hex::{parse_hex, to_hex};

const FINGERPRINT_BYTES: usize = 16;

/// The first 128 bits of a SHA-256 digest, serialized in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub(crate) [u8; FINGERPRINT_BYTES]);

impl Fingerprint {
    /// Stands for the CA of a cloud without TLS.
    pub const NO_CA: Self = Self([0; FINGERPRINT_BYTES]);

    pub fn of(bytes: &[u8]) -> Self {
        let digest = sha256(bytes);
        Self(std::array::from_fn(|index| digest[index]))
    }

    pub fn of_key(key: &PublicKey) -> Self {
        Self::of(key.to_string().as_bytes())
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = SyntaxError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        parse_hex(&text).map(Self).ok_or(SyntaxError::Fingerprint)
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> Self {
        to_hex(&fingerprint.0)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&to_hex(&self.0))
    }
}
