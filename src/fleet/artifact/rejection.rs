//! Errors for signed messages that a gateway rejects, each with its cause and remedy. `[pure]`

use super::digest::Sha256Digest;
use super::envelope::PayloadKind;
use super::keys::KeyId;
use super::role::Role;
use crate::assignment_number::{AssignmentNumber, NEW_EPOCH};
use tidegate_common::event::time::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the configuration message is {bytes} bytes, but the limit is {bytes_max}; make the document smaller")]
    TooLarge { bytes: usize, bytes_max: usize },
    #[error(
        "the configuration message is invalid: {why}; push it with \"tidegate config push\" from a compatible version"
    )]
    InvalidMessage { why: String },
    #[error(
        "the {what} cannot be read: {why}; create it again with a tidegate version that is compatible with this \
         gateway"
    )]
    Malformed { what: PayloadKind, why: String },
    #[error("the {wanted} is signed with the wrong payload type {found:?}; sign it as {:?}", wanted.media_type())]
    WrongType { wanted: PayloadKind, found: String },
    #[error("the {what} is not signed; sign it with a key that this gateway trusts ({})", Role::of(*what).key())]
    Unsigned { what: PayloadKind },
    #[error(
        "the {what} is signed only by {}, which this gateway does not trust; sign it with a key from {}, or add the \
         key there",
        key_list(keys), Role::of(*what).key()
    )]
    UnknownKey { what: PayloadKind, keys: Vec<String> },
    #[error("the {what} is signed by {key}, which is {}; sign it with a key from \
         {}", is.article(), Role::of(*what).key())]
    WrongRole { what: PayloadKind, key: KeyId, is: Role },
    #[error("the {what} is signed by {key}, which is revoked; sign it again with another key")]
    RevokedKey { what: PayloadKind, key: KeyId },
    #[error(
        "the signature by {key} does not match the {what}, which was modified after signing; get it again from its \
         source"
    )]
    BadSignature { what: PayloadKind, key: KeyId },
    #[error(
        "the {what} is for gateway {for_gateway:?}, but this gateway is {this_gateway:?}; check for two gateways with \
         the same name"
    )]
    ForeignGateway { what: PayloadKind, for_gateway: String, this_gateway: String },
    #[error("configuration assignment {number} was already accepted; no action is needed")]
    Replayed { number: AssignmentNumber },
    #[error("assignment {number} is older than the accepted assignment {accepted}; after a restore, {NEW_EPOCH}")]
    Older { number: AssignmentNumber, accepted: AssignmentNumber },
    #[error("assignment {number} differs from the accepted one with the same number; after a restore, {NEW_EPOCH}")]
    NumberReused { number: AssignmentNumber },
    #[error(
        "assignment {number} is from an earlier epoch than the gateway's trust bundle (epoch {epoch}); if this lasts, \
         {NEW_EPOCH}"
    )]
    EpochClosed { number: AssignmentNumber, epoch: u64 },
    #[error(
        "{what} {number} is from a later epoch than the trust bundle (epoch {epoch}); it is accepted once the newest \
         bundle has arrived"
    )]
    EpochUnknown { what: PayloadKind, number: AssignmentNumber, epoch: u64 },
    #[error("the {what} expired at {expires_at} (the time is now {now}); create and sign it again")]
    Expired { what: PayloadKind, expires_at: Timestamp, now: Timestamp },
    #[error("the message assigns configuration version {version} but does not include that document; push it again")]
    DocumentMissing { version: u64 },
    #[error("the configuration document's SHA-256 is {found}, but {assigned} was expected; push it again")]
    DigestMismatch { assigned: Sha256Digest, found: Sha256Digest },
    #[error(
        "the configuration document has version {found}, but the cloud assigned version {assigned}; assign it again \
         with the correct version"
    )]
    VersionMismatch { assigned: u64, found: u64 },
    /// The document is not valid TOML, or its `[document]` table is invalid.
    #[error("the configuration document cannot be read:\n{why}")]
    Document { why: String },
    #[error(
        "trust bundle {version} does not follow the accepted bundle {accepted}, as after a restore of the server; sign \
         new ones with \"tidegate keys bundle\" and the spare root key until one is accepted"
    )]
    BundleOlder { version: u64, accepted: u64 },
    #[error("trust bundle {version} {change}, which only the spare root key may do; sign it with that key")]
    BundleNeedsSpare { version: u64, change: &'static str },
    #[error(
        "device list {version} is not newer than the accepted list {accepted}; repeat the change, and if that fails, \
         {NEW_EPOCH}"
    )]
    DeviceListOlder { version: AssignmentNumber, accepted: AssignmentNumber },
}

impl Rejection {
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
        match self {
            Self::TooLarge { .. } => "too-large",
            Self::InvalidMessage { .. } => "no-message",
            Self::Malformed { .. } => "malformed",
            Self::WrongType { .. } => "wrong-type",
            Self::Unsigned { .. } => "unsigned",
            Self::UnknownKey { .. } => "unknown-key",
            Self::WrongRole { .. } => "wrong-role",
            Self::RevokedKey { .. } => "revoked-key",
            Self::BadSignature { .. } => "bad-signature",
            Self::ForeignGateway { .. } => "foreign-gateway",
            Self::Replayed { .. } => "replayed",
            Self::Older { .. } => "older",
            Self::NumberReused { .. } => "number-reused",
            Self::EpochClosed { .. } => "epoch-over",
            Self::EpochUnknown { .. } => "epoch-unknown",
            Self::Expired { .. } => "expired",
            Self::DocumentMissing { .. } => "document-missing",
            Self::DigestMismatch { .. } => "digest-mismatch",
            Self::VersionMismatch { .. } => "version-mismatch",
            Self::Document { .. } => "document-unreadable",
            Self::BundleOlder { .. } => "bundle-older",
            Self::BundleNeedsSpare { .. } => "bundle-needs-spare",
            Self::DeviceListOlder { .. } => "device-list-older",
        }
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
