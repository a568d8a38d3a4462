//! Keyrings, which add and revoke trusted keys remotely, on top of a gateway's local configuration. [pure]
//!
//! A keyring holds the full state rather than a change. Only the newest one counts, so a gateway can miss some safely.
//! A keyring cannot add root keys. A fleet should therefore configure a second root key from the start, and keep its
//! secret in a safe.
//!
//! The keyring's *epoch* takes precedence over assignment numbers. A gateway accepts only assignments of the current
//! epoch, and all of them are newer than those of earlier epochs. An attacker with a controller key can use up the
//! numbers with a single message numbered `NUMBER_MAX`. To recover, publish a keyring that revokes that key, adds
//! another and raises the epoch. Raising the epoch also helps when the cloud has lost its counter.

use serde::{Deserialize, Serialize};

use super::assignment::NUMBER_MAX;
use super::envelope::{Envelope, PayloadKind, VerifiedPayload};
use super::keys::{KeyId, PublicKey};
use super::rejection::Rejection;
use crate::assignment_number::is_zero;
use tidegate_common::event::time::Timestamp;
use tidegate_config::overlay::VERSION_MAX;

/// Maximum size of a keyring's JSON in bytes, with headroom above the maximum number of keys.
pub const KEYRING_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of keys per role in a keyring.
pub const KEYS_MAX: usize = 64;

/// Maximum number of revoked key IDs, enough for years of key rotation.
pub const REVOKED_MAX: usize = 1024;

/// A list of trusted and revoked keys, signed by a root key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keyring {
    /// Starts at 1 and increases with every keyring.
    pub version: u64,
    /// A counter that an operator raises to invalidate all configuration assignments signed so far, for example after a
    /// key is stolen. It never decreases.
    ///
    /// Omitted while it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    pub issued_at: Timestamp,
    /// Public keys that may sign configuration documents and models, in addition to those in the gateway's local
    /// configuration.
    // Unreleased builds signed the other spelling. Rejecting their keyrings would make revoked keys valid again.
    #[serde(default, alias = "artefact_keys")]
    pub artifact_keys: Vec<PublicKey>,
    /// Public keys trusted to sign device commands and configuration assignments. They add to the keys in the gateway's
    /// local configuration.
    #[serde(default)]
    pub controller_keys: Vec<PublicKey>,
    /// Public keys that may sign releases, in addition to those in the gateway's local configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub release_keys: Vec<PublicKey>,
    /// IDs of keys that are no longer trusted, even if the local configuration lists them.
    #[serde(default)]
    pub revoked: Vec<KeyId>,
}

impl Keyring {
    pub fn to_envelope(&self) -> Envelope {
        // Serializing strings and numbers cannot fail.
        Envelope::new(PayloadKind::Keyring, serde_json::to_vec(self).unwrap_or_default())
    }

    /// Parses and validates a keyring from a payload signed by a root key.
    pub fn of(verified: &VerifiedPayload) -> Result<Self, Rejection> {
        verified.parse(PayloadKind::Keyring, KEYRING_BYTES_MAX, |keyring: &Self| keyring.validate(verified.signer()))
    }

    fn validate(&self, signer: KeyId) -> Result<(), String> {
        if !(1..=VERSION_MAX).contains(&self.version) {
            return Err(format!("its version is {}, expected 1 to {VERSION_MAX}", self.version));
        }
        if self.epoch > NUMBER_MAX {
            return Err(format!("its epoch is {}, expected 0 to {NUMBER_MAX}", self.epoch));
        }
        for (what, found, max) in [
            ("artifact_keys", self.artifact_keys.len(), KEYS_MAX),
            ("controller_keys", self.controller_keys.len(), KEYS_MAX),
            ("release_keys", self.release_keys.len(), KEYS_MAX),
            ("revoked", self.revoked.len(), REVOKED_MAX),
        ] {
            if found > max {
                return Err(format!("its {what} list has {found} entries, the limit is {max}"));
            }
        }
        if self.revoked.contains(&signer) {
            // The keyring would invalidate itself. Only another root key can revoke this one.
            return Err(format!("it revokes the key that signed it, {signer}"));
        }
        Ok(())
    }
}
