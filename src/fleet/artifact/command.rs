//! The signed form of a device command, as sent from the cloud to a gateway. `[pure]`

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::assignment::TEXT_BYTES_MAX;
use super::envelope::{Envelope, PayloadKind, VerifiedPayload};
use super::json;
use super::rejection::Rejection;
use crate::names::{check_content_type, check_device, check_id, check_name};
use tidegate_common::event::time::Timestamp;

/// Maximum size of a device command's payload, in bytes.
///
/// After two rounds of base64 encoding it takes about half of the message size limit. A gateway may set a lower limit
/// (see `commands.max_bytes`).
pub const PAYLOAD_BYTES_MAX: usize = 256 * 1024;

/// Maximum size of a command's JSON, in bytes.
pub const COMMAND_BYTES_MAX: usize = PAYLOAD_BYTES_MAX.div_ceil(3) * 4 + 8 * 1024;

/// A command for one device. Unknown fields are rejected, because ignoring them could skip a restriction added by a
/// newer release.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The gateway that the device connects to.
    pub gateway: String,
    pub device: String,
    /// Unique per device. A command with a known ID is treated as a duplicate.
    pub id: String,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(with = "json::base64", default, skip_serializing_if = "Vec::is_empty")]
    pub payload: Vec<u8>,
    pub issued_at: Timestamp,
    /// The time at which the command is discarded if it is still pending.
    pub expires_at: Timestamp,
    /// Human-readable name of the person who sent the command.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
}

#[derive(Debug, thiserror::Error)]
enum CommandContentError {
    #[error(transparent)]
    Name(#[from] crate::names::NameError),
    #[error("its payload has {bytes} bytes, the limit is {PAYLOAD_BYTES_MAX}")]
    PayloadTooLarge { bytes: usize },
    #[error("its expires_at is not later than its issued_at")]
    NoLifetime,
    #[error("its \"by\" field exceeds {TEXT_BYTES_MAX} bytes or contains a control character")]
    Sender,
}

impl Command {
    pub fn to_envelope(&self) -> Envelope {
        // Serializing strings and numbers cannot fail.
        Envelope::new(PayloadKind::Command, serde_json::to_vec(self).unwrap_or_default())
    }

    /// Parses and validates a command from a payload signed by a controller key.
    pub fn of(verified: &VerifiedPayload) -> Result<Self, Rejection> {
        verified.parse(PayloadKind::Command, COMMAND_BYTES_MAX, Self::validate)
    }

    /// Checks that the command is for `gateway`, and returns the time left until it expires. Returns the full lifetime
    /// if `now` is `None` (clock not trusted).
    pub fn remaining_lifetime(&self, gateway: &str, now: Option<Timestamp>) -> Result<Duration, Rejection> {
        if self.gateway != gateway {
            let for_gateway = self.gateway.clone();
            let this_gateway = gateway.to_owned();
            return Err(Rejection::ForeignGateway { what: PayloadKind::Command, for_gateway, this_gateway });
        }
        Rejection::check_expiry(PayloadKind::Command, Some(self.expires_at), now)?;
        // A slow clock must not extend the command's lifetime.
        let from = now.unwrap_or(self.issued_at).max(self.issued_at);
        let left_ms = self.expires_at.unix_ms().saturating_sub(from.unix_ms());
        Ok(Duration::from_millis(u64::try_from(left_ms).unwrap_or(0)))
    }

    fn validate(&self) -> Result<(), CommandContentError> {
        check_device(&self.device)?;
        check_id(&self.id)?;
        check_name(&self.name)?;
        if let Some(content_type) = &self.content_type {
            check_content_type(content_type)?;
        }
        if self.payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CommandContentError::PayloadTooLarge { bytes: self.payload.len() });
        }
        if self.expires_at <= self.issued_at {
            return Err(CommandContentError::NoLifetime);
        }
        if self.by.len() > TEXT_BYTES_MAX || self.by.chars().any(char::is_control) {
            return Err(CommandContentError::Sender);
        }
        Ok(())
    }
}

/// Omits the payload, which may contain credentials.
impl std::fmt::Debug for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { device, id, name, payload, .. } = self;
        write!(f, "Command({name:?} {id:?} for {device:?}, {} bytes)", payload.len())
    }
}
