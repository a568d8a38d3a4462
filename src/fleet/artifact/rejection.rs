//! Errors for signed messages that a gateway rejects, each with its cause and remedy. `[pure]`

use std::fmt;

use super::digest::Sha256Digest;
use super::envelope::PayloadKind;
use super::keys::KeyId;
use super::role::Role;
use crate::assignment_number::{AssignmentNumber, NEW_EPOCH};
use tidegate_common::event::time::Timestamp;
use tidegate_common::observe::diagnosis::Diagnosis;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Rejection {
    TooLarge {
        bytes: usize,
        bytes_max: usize,
    },
    #[strum(serialize = "no-message")]
    InvalidMessage {
        why: String,
    },
    Malformed {
        what: PayloadKind,
        why: String,
    },
    WrongType {
        wanted: PayloadKind,
        found: String,
    },
    Unsigned {
        what: PayloadKind,
    },
    UnknownKey {
        what: PayloadKind,
        keys: Vec<String>,
    },
    WrongRole {
        what: PayloadKind,
        key: KeyId,
        is: Role,
    },
    RevokedKey {
        what: PayloadKind,
        key: KeyId,
    },
    BadSignature {
        what: PayloadKind,
        key: KeyId,
    },
    ForeignGateway {
        what: PayloadKind,
        for_gateway: String,
        this_gateway: String,
    },
    Replayed {
        number: AssignmentNumber,
    },
    Older {
        number: AssignmentNumber,
        accepted: AssignmentNumber,
    },
    NumberReused {
        number: AssignmentNumber,
    },
    #[strum(serialize = "epoch-over")]
    EpochClosed {
        number: AssignmentNumber,
        epoch: u64,
    },
    EpochUnknown {
        what: PayloadKind,
        number: AssignmentNumber,
        epoch: u64,
    },
    Expired {
        what: PayloadKind,
        expires_at: Timestamp,
        now: Timestamp,
    },
    DocumentMissing {
        version: u64,
    },
    DigestMismatch {
        assigned: Sha256Digest,
        found: Sha256Digest,
    },
    VersionMismatch {
        assigned: u64,
        found: u64,
    },
    /// The document is not valid TOML, or its `[document]` table is invalid.
    #[strum(serialize = "document-unreadable")]
    Document {
        why: String,
    },
    BundleOlder {
        version: u64,
        accepted: u64,
    },
    BundleNeedsSpare {
        version: u64,
        change: &'static str,
    },
    DeviceListOlder {
        version: AssignmentNumber,
        accepted: AssignmentNumber,
    },
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.diagnosis())
    }
}

impl Rejection {
    /// The [codes](Self::code) of an assignment that is rejected only for its number.
    pub const NUMBER_CODES: [&str; 2] = ["older", "number-reused"];

    pub fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_by("gateway")
    }

    /// Returns the diagnosis as the `verifier` gives it, which is "gateway" or "server".
    #[allow(clippy::too_many_lines)] // a table
    pub fn diagnosis_by(&self, verifier: &str) -> Diagnosis {
        match self {
            Self::TooLarge { bytes, bytes_max } => Diagnosis::new(
                format!("the configuration message is {bytes} bytes, but the limit is {bytes_max}"),
                "make the document smaller",
            ),
            Self::InvalidMessage { why } => Diagnosis::new(
                format!("the configuration message is invalid: {why}"),
                "push it with \"tidegate config push\" from a compatible version",
            ),
            Self::Malformed { what, why } => Diagnosis::new(
                format!("the {what} cannot be read: {why}"),
                "create it again with a tidegate version that is compatible with this gateway",
            ),
            Self::WrongType { wanted, found } => Diagnosis::new(
                format!("the {wanted} is signed with the wrong payload type {found:?}"),
                format!("sign it as {:?}", wanted.media_type()),
            ),
            Self::Unsigned { what } => Diagnosis::new(
                format!("the {what} is not signed"),
                format!("sign it with a key that this {verifier} trusts ({})", Role::of(*what).key()),
            ),
            Self::UnknownKey { what, keys } => Diagnosis::new(
                format!("the {what} is signed only by {}, which this {verifier} does not trust", key_list(keys)),
                format!("sign it with a key from {}, or add the key there", Role::of(*what).key()),
            ),
            Self::WrongRole { what, key, is } => Diagnosis::new(
                format!("the {what} is signed by {key}, which is {}", is.article()),
                format!("sign it with a key from {}", Role::of(*what).key()),
            ),
            Self::RevokedKey { what, key } => Diagnosis::new(
                format!("the {what} is signed by {key}, which is revoked"),
                "sign it again with another key",
            ),
            Self::BadSignature { what, key } => Diagnosis::new(
                format!("the signature by {key} does not match the {what}, which was modified after signing"),
                "get it again from its source",
            ),
            Self::ForeignGateway { what, for_gateway, this_gateway } => Diagnosis::new(
                format!("the {what} is for gateway {for_gateway:?}, but this gateway is {this_gateway:?}"),
                "check for two gateways with the same name",
            ),
            Self::Replayed { number } => {
                Diagnosis::new(format!("configuration assignment {number} was already accepted"), "no action is needed")
            }
            Self::Older { number, accepted } => Diagnosis::new(
                format!("assignment {number} is older than the accepted assignment {accepted}"),
                format!("after a restore, {NEW_EPOCH}"),
            ),
            Self::NumberReused { number } => Diagnosis::new(
                format!("assignment {number} differs from the accepted one with the same number"),
                format!("after a restore, {NEW_EPOCH}"),
            ),
            Self::EpochClosed { number, epoch } => Diagnosis::new(
                format!("assignment {number} is from an earlier epoch than the gateway's trust bundle (epoch {epoch})"),
                format!("if this lasts, {NEW_EPOCH}"),
            ),
            Self::EpochUnknown { what, number, epoch } => Diagnosis::new(
                format!("{what} {number} is from a later epoch than the trust bundle (epoch {epoch})"),
                "it is accepted once the newest bundle has arrived",
            ),
            Self::Expired { what, expires_at, now } => Diagnosis::new(
                format!("the {what} expired at {expires_at} (the time is now {now})"),
                "create and sign it again",
            ),
            Self::DocumentMissing { version } => Diagnosis::new(
                format!("the message assigns configuration version {version} but does not include that document"),
                "push it again",
            ),
            Self::DigestMismatch { assigned, found } => Diagnosis::new(
                format!("the configuration document's SHA-256 is {found}, but {assigned} was expected"),
                "push it again",
            ),
            Self::VersionMismatch { assigned, found } => Diagnosis::new(
                format!("the configuration document has version {found}, but the server assigned version {assigned}"),
                "assign it again with the correct version",
            ),
            Self::Document { why } => {
                Diagnosis::without_remedy(format!("the configuration document cannot be read:\n{why}"))
            }
            Self::BundleOlder { version, accepted } => Diagnosis::new(
                format!(
                    "trust bundle {version} does not follow the accepted bundle {accepted}, as after a restore of the \
                     server"
                ),
                "sign new ones with \"tidegate keys bundle\" and the spare root key until one is accepted",
            ),
            Self::BundleNeedsSpare { version, change } => Diagnosis::new(
                format!("trust bundle {version} {change}, which only the spare root key may do"),
                "sign it with that key",
            ),
            Self::DeviceListOlder { version, accepted } => Diagnosis::new(
                format!("device list {version} is not newer than the accepted list {accepted}"),
                format!("repeat the change, and if that fails, {NEW_EPOCH}"),
            ),
        }
    }

    /// Fails if `expires_at` has passed. Skips the check if `now` is `None` (clock not trusted).
    pub(super) fn check_expiry(
        what: PayloadKind,
        expires_at: Option<Timestamp>,
        now: Option<Timestamp>,
    ) -> Result<(), Self> {
        match (expires_at, now) {
            (Some(expires_at), Some(now)) if now >= expires_at => Err(Self::Expired { what, expires_at, now }),
            _ => Ok(()),
        }
    }

    /// Returns the machine-readable code used in reports and metrics.
    pub fn code(&self) -> &'static str {
        self.into()
    }

    /// Returns whether the cloud should be told about this rejection. A redelivered configuration is not reported,
    /// since it is read again after every restart.
    pub fn should_report(&self) -> bool {
        !matches!(self, Self::Replayed { .. })
    }
}

fn key_list(keys: &[String]) -> String {
    if keys.is_empty() { "a key without an id".to_owned() } else { keys.join(", ") }
}
