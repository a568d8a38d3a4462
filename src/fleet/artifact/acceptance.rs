//! Verifies an inbox message: its signatures, epoch, assignment number and expiry. `[pure]`

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::assignment::{Assignment, configuration_digest};
use super::digest::Sha256Digest;
use super::envelope::{Envelope, PayloadKind};
use super::keys::KeyId;
use super::message::InboxMessage;
use super::rejection::Rejection;
use super::trust::TrustStore;
use crate::assignment_number::{AssignmentNumber, is_zero};
use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::BoxError;
use tidegate_config::layers::{self, LayerDocument};
use tidegate_config::overlay::Header;

/// Replay protection: identifies the last configuration accepted from the cloud, so that older ones can be rejected.
///
/// Must be persisted before the gateway acts on a [`DesiredState`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastAccepted {
    /// The generation of the counter `number`. An operator increments it to restart the counter, for example after a
    /// signing key is stolen.
    ///
    /// Omitted when 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// Sequence number of the last configuration accepted from the cloud, or 0 if there was none.
    pub number: u64,
    /// Digest of the last configuration assignment accepted from the cloud. It distinguishes a redelivery from
    /// different content with the same sequence number.
    pub assignment: Option<Sha256Digest>,
}

impl LastAccepted {
    pub fn new(at: AssignmentNumber, assignment: Option<Sha256Digest>) -> Self {
        Self { epoch: at.epoch, number: at.n, assignment }
    }

    /// Returns the sequence number of the last configuration accepted from the cloud. A new configuration must have a
    /// higher number.
    pub fn assignment_number(&self) -> AssignmentNumber {
        AssignmentNumber::new(self.epoch, self.number)
    }
}

/// The gateway's name, trusted keys and other state needed to verify a configuration message from the cloud.
#[derive(Clone, Copy, Debug)]
pub struct VerifyContext<'s> {
    /// The `gateway.id` of this gateway.
    pub gateway: &'s str,
    pub trust: &'s TrustStore,
    pub accepted: LastAccepted,
    /// The current time, or `None` while the clock is not trusted, which disables expiry checks.
    pub now: Option<Timestamp>,
}

/// A configuration assigned by the cloud, with its signatures verified, that the gateway can now try out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredState {
    pub assignment: Assignment,
    /// The assigned documents, in the order of the assignment.
    pub documents: Vec<Document>,
    /// The replay protection state, which must be persisted before the configuration is applied.
    pub accepted: LastAccepted,
}

impl DesiredState {
    /// Returns the digest of the assigned configuration, or `None` for the local configuration.
    pub fn digest(&self) -> Option<Sha256Digest> {
        let digests: Vec<_> = self.documents.iter().map(|document| document.sha256).collect();
        configuration_digest(&digests, &self.assignment.labels)
    }

    /// Merges the documents into the one that the gateway runs. Fails if their signers do not allow that.
    pub fn merge(&self) -> Result<String, BoxError> {
        let parse = |document: &Document| LayerDocument::parse("document", &document.text);
        let parsed = self.documents.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        Ok(layers::merge(&parsed.iter().collect::<Vec<_>>(), &self.assignment.gateway, &self.assignment.labels)?)
    }
}

/// A configuration document whose signature has been verified.
#[derive(Clone, PartialEq, Eq)]
pub struct Document {
    /// The document's TOML source.
    pub text: String,
    /// The version declared in the `[document]` table.
    pub version: u64,
    pub sha256: Sha256Digest,
    pub signer: KeyId,
}

/// Omits the text, which may contain credentials.
impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Document(version {}, {} bytes, by {})", self.version, self.text.len(), self.signer)
    }
}

/// Decodes a configuration message from the cloud, and verifies that it is properly signed, meant for this gateway, and
/// neither expired nor replayed.
///
/// The caller must persist [`DesiredState::accepted`] before acting on the result. If the process stops before that,
/// the same message is accepted again.
pub fn verify_inbox_message(bytes: &[u8], context: &VerifyContext<'_>) -> Result<DesiredState, Rejection> {
    let InboxMessage { assignment, documents } = InboxMessage::decode(bytes)?;
    let VerifyContext { gateway, trust, accepted, now } = *context;
    let verified = trust.verify(assignment, PayloadKind::Assignment)?;
    let assignment = Assignment::of(&verified)?;
    let digest = Sha256Digest::of(verified.payload());
    assignment.check_applies_to(gateway, now)?;
    check_epoch(assignment.assignment_number(), trust.epoch())?;
    check_newer(assignment.assignment_number(), digest, accepted)?;
    let mut envelopes = documents.into_iter();
    let mut layers = Vec::new();
    for wanted in &assignment.documents {
        let envelope = envelopes.next().ok_or(Rejection::DocumentMissing { version: wanted.version })?;
        let found = Sha256Digest::of(envelope.unverified_payload());
        if found != wanted.sha256 {
            return Err(Rejection::DigestMismatch { assigned: wanted.sha256, found });
        }
        let document = verify_document(envelope, trust, now)?;
        if document.version != wanted.version {
            return Err(Rejection::VersionMismatch { assigned: wanted.version, found: document.version });
        }
        layers.push(document);
    }
    let accepted = LastAccepted::new(assignment.assignment_number(), Some(digest));
    Ok(DesiredState { assignment, documents: layers, accepted })
}

/// Checks that a configuration's sequence number belongs to the current epoch. Operators start a new epoch to
/// invalidate all older configurations.
///
/// The epoch is raised in the trust bundle, which takes a root key. A controller key alone cannot start a new epoch.
fn check_epoch(number: AssignmentNumber, epoch: u64) -> Result<(), Rejection> {
    match number.epoch.cmp(&epoch) {
        Ordering::Equal => Ok(()),
        Ordering::Less => Err(Rejection::EpochClosed { number, epoch }),
        Ordering::Greater => Err(Rejection::EpochUnknown { what: PayloadKind::Assignment, number, epoch }),
    }
}

/// Rejects an old or replayed configuration: its sequence number must be higher than the last accepted one.
///
/// The comparison includes the epoch, because the gateway may have joined again with an older trust bundle.
fn check_newer(number: AssignmentNumber, digest: Sha256Digest, accepted: LastAccepted) -> Result<(), Rejection> {
    match number.cmp(&accepted.assignment_number()) {
        Ordering::Greater => Ok(()),
        Ordering::Less => Err(Rejection::Older { number, accepted: accepted.assignment_number() }),
        Ordering::Equal if accepted.assignment == Some(digest) => Err(Rejection::Replayed { number }),
        Ordering::Equal => Err(Rejection::NumberReused { number }),
    }
}

/// Verifies a document's signature, version and expiry. Its settings are validated later by
/// [`tidegate_config::LocalConfig::with`].
pub fn verify_document(envelope: Envelope, trust: &TrustStore, now: Option<Timestamp>) -> Result<Document, Rejection> {
    let verified = trust.verify(envelope, PayloadKind::Config)?;
    let unreadable = |why: String| Rejection::Document { why };
    let text = std::str::from_utf8(verified.payload()).map_err(|_| unreadable("it is not UTF-8".to_owned()))?;
    let header = Header::of("document", text).map_err(|e| unreadable(e.to_string()))?;
    let version = header
        .version
        .ok_or_else(|| unreadable("it has no [document] version; sign it with \"tidegate config sign\"".to_owned()))?;
    Rejection::check_expiry(PayloadKind::Config, header.expires, now)?;
    Ok(Document {
        text: text.to_owned(),
        version,
        sha256: Sha256Digest::of(verified.payload()),
        signer: verified.signer(),
    })
}
