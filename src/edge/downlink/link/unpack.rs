//! Unpacks entries of control topics within the limits of the control link. The cloud sends neither batches nor
//! compressed messages, but other tools may. `[pure]`

use bytes::Bytes;
use pulsar::message::proto::CommandMessage;

use super::MESSAGE_BYTES_MAX;
use tidegate_pulsar::wire::entry::Limits;
use tidegate_pulsar::wire::{Entry, EntryError};

/// Limits for unpacking one entry. The Java client puts up to 1000 messages in a batch.
const LIMITS: Limits = Limits { bytes: MESSAGE_BYTES_MAX, messages: 1000, metadata_bytes: MESSAGE_BYTES_MAX };

/// A Pulsar entry received by a consumer, unpacked into its messages.
#[derive(Debug)]
pub struct Incoming {
    /// Consumer ID and message ID.
    pub to: CommandMessage,
    /// Number of flow control permits that the broker deducted for this entry, or `None` if unknown.
    pub permits: Option<i32>,
    /// The messages, or the reason why they cannot be read.
    pub content: Result<Vec<Bytes>, EntryError>,
}

impl From<Entry> for Incoming {
    fn from(Entry { command: to, permits: counted, payload }: Entry) -> Self {
        // If the checksum is wrong, the number of messages may be wrong too.
        let permits = if payload == Err(EntryError::Checksum) { None } else { counted };
        let messages = payload.and_then(|payload| payload.messages(&LIMITS));
        let content = messages.map(|messages| messages.into_iter().map(|message| message.data).collect());
        Self { to, permits, content }
    }
}
