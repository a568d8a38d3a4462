//! The message in a gateway's inbox topic, which carries its full desired state. `[pure]`

use serde::Deserialize;
use serde_json::value::RawValue;

use super::envelope::{Envelope, PayloadKind};
use super::json;
use super::rejection::Rejection;

/// Maximum size in bytes of a configuration message from the cloud. It is well below Pulsar's 5 MiB limit, and a small
/// gateway can hold several in memory.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// A message from the cloud with the full desired state of one gateway. Each message supersedes all earlier ones.
///
/// Each envelope is signed separately and the message itself is not, so omitting an envelope must never weaken a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxMessage {
    pub assignment: Envelope,
    /// The documents that the assignment names, in the same order.
    pub documents: Vec<Envelope>,
}

/// The JSON form of a configuration message from the cloud. Unknown fields from newer releases are safe to ignore,
/// because each part is signed separately.
#[derive(Deserialize)]
struct WireMessage<'m> {
    #[serde(borrow)]
    assignment: &'m RawValue,
    #[serde(borrow, default)]
    documents: Vec<&'m RawValue>,
}

impl InboxMessage {
    /// Parses a message from JSON without verifying its signatures.
    pub fn decode(bytes: &[u8]) -> Result<Self, Rejection> {
        let malformed = |e: json::JsonError| match e {
            json::JsonError::TooLarge { bytes, bytes_max } => Rejection::TooLarge { bytes, bytes_max },
            e => Rejection::InvalidMessage { why: e.to_string() },
        };
        let wire: WireMessage<'_> = json::read(bytes, MESSAGE_BYTES_MAX).map_err(malformed)?;
        let envelope = |what: PayloadKind, raw: &RawValue| {
            Envelope::decode(raw.get().as_bytes()).map_err(|e| Rejection::Malformed { what, why: e.to_string() })
        };
        Ok(Self {
            assignment: envelope(PayloadKind::Assignment, wire.assignment)?,
            documents: wire.documents.iter().map(|raw| envelope(PayloadKind::Config, raw)).collect::<Result<_, _>>()?,
        })
    }

    /// Serializes the message as a single line of JSON.
    pub fn encode(&self) -> String {
        let documents: Vec<String> = self.documents.iter().map(Envelope::encode).collect();
        format!("{{\"assignment\":{},\"documents\":[{}]}}", self.assignment.encode(), documents.join(","))
    }
}
