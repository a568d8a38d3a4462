//! Assignments: signed statements of which document and which models a gateway runs. `[pure]`

use serde::{Deserialize, Serialize};

use super::digest::Sha256Digest;
use super::envelope::{Envelope, PayloadKind, VerifiedPayload};
use super::model::{self, ModelAssignment};
use super::rejection::Rejection;
use crate::assignment_number::{AssignmentNumber, is_zero};
use tidegate_common::event::time::Timestamp;
use tidegate_config::layers::Labels;
use tidegate_config::overlay::VERSION_MAX;

/// Maximum size in bytes of the JSON that tells a gateway which configuration and models to run.
///
/// This is enough for the names, the layers, the labels and [`model::MODELS_MAX`] model entries of 200 bytes each.
pub const ASSIGNMENT_BYTES_MAX: usize = 32 * 1024;

/// Maximum length of a gateway name (`gateway.id`), in bytes.
pub const GATEWAY_BYTES_MAX: usize = 64;

/// Maximum length of the free-text fields `reason` and `by`, in bytes.
pub const TEXT_BYTES_MAX: usize = 512;

/// Maximum sequence number of a configuration sent to a gateway: the largest integer that every JSON parser represents
/// exactly (RFC 8259 §6).
///
/// At one assignment per second it lasts 285 million years.
pub const NUMBER_MAX: u64 = (1 << 53) - 1;

/// A reference to a configuration document, by digest and version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DocumentRef {
    /// Digest of the document's TOML text.
    pub sha256: Sha256Digest,
    /// The version declared in the document's `[document]` table.
    pub version: u64,
}

/// An instruction that tells one gateway which configuration and models to run. Unknown fields are rejected, because
/// ignoring them could skip a restriction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    pub gateway: String,
    /// The generation of the counter `number`. An operator increments it to restart the counter, for example after a
    /// signing key is stolen.
    ///
    /// It must equal the epoch in the gateway's trust bundle.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// Sequence number that lets the gateway reject replays. Starts at 1 and increases with every configuration or
    /// model change sent to the gateway.
    pub number: u64,
    pub issued_at: Timestamp,
    /// The expiry time. From this time on, the gateway rejects this configuration assignment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// The documents to run, in the order of their layers. Without any, only the local configuration applies.
    pub documents: Vec<DocumentRef>,
    /// The values for the variables of the documents.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The model versions that the gateway should run. Models that are not listed stay unchanged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelAssignment>,
    /// Human-readable reason for the change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Human-readable name of the person who requested the change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
}

#[derive(Debug, thiserror::Error)]
enum AssignmentError {
    #[error("its gateway name is invalid")]
    GatewayName,
    #[error("its number is {number}, expected 1 to {NUMBER_MAX}")]
    Number { number: u64 },
    #[error("its epoch is {epoch}, expected 0 to {NUMBER_MAX}")]
    Epoch { epoch: u64 },
    #[error("its document version is not between 1 and {VERSION_MAX}")]
    DocumentVersion,
    #[error("its {field:?} field exceeds {TEXT_BYTES_MAX} bytes or contains a control character")]
    Text { field: &'static str },
    #[error(transparent)]
    Models(#[from] model::ModelListError),
}

impl Assignment {
    pub fn to_envelope(&self) -> Envelope {
        // Serializing strings and numbers cannot fail.
        Envelope::new(PayloadKind::Assignment, serde_json::to_vec(self).unwrap_or_default())
    }

    /// Parses and validates an assignment from a payload whose signature has been verified.
    pub fn of(verified: &VerifiedPayload) -> Result<Self, Rejection> {
        verified.parse(PayloadKind::Assignment, ASSIGNMENT_BYTES_MAX, Self::validate)
    }

    /// Returns the sequence number that a gateway uses to tell whether this assignment is newer than the last one.
    pub fn assignment_number(&self) -> AssignmentNumber {
        AssignmentNumber::new(self.epoch, self.number)
    }

    /// Checks that the assignment is for `gateway` and has not expired. Pass `None` for `now` while the clock is not
    /// trusted.
    pub fn check_applies_to(&self, gateway: &str, now: Option<Timestamp>) -> Result<(), Rejection> {
        if self.gateway != gateway {
            let for_gateway = self.gateway.clone();
            let this_gateway = gateway.to_owned();
            return Err(Rejection::ForeignGateway { what: PayloadKind::Assignment, for_gateway, this_gateway });
        }
        Rejection::check_expiry(PayloadKind::Assignment, self.expires_at, now)
    }

    fn validate(&self) -> Result<(), AssignmentError> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if self.gateway.is_empty() || self.gateway.len() > GATEWAY_BYTES_MAX || !self.gateway.chars().all(is_plain) {
            return Err(AssignmentError::GatewayName);
        }
        if !(1..=NUMBER_MAX).contains(&self.number) {
            return Err(AssignmentError::Number { number: self.number });
        }
        if self.epoch > NUMBER_MAX {
            return Err(AssignmentError::Epoch { epoch: self.epoch });
        }
        if self.documents.iter().any(|document| !(1..=VERSION_MAX).contains(&document.version)) {
            return Err(AssignmentError::DocumentVersion);
        }
        model::check(&self.models)?;
        for (field, text) in [("reason", &self.reason), ("by", &self.by)] {
            if text.len() > TEXT_BYTES_MAX || text.chars().any(char::is_control) {
                return Err(AssignmentError::Text { field });
            }
        }
        Ok(())
    }
}

/// Returns the digest by which a gateway reports that it runs `documents` with `labels`, or `None` without documents.
///
/// One document without labels has its own digest.
pub fn configuration_digest(documents: &[Sha256Digest], labels: &Labels) -> Option<Sha256Digest> {
    match documents {
        [] => None,
        [only] if labels.is_empty() => Some(*only),
        // Serializing strings cannot fail.
        _ => Some(Sha256Digest::of(&serde_json::to_vec(&(documents, labels)).unwrap_or_default())),
    }
}
