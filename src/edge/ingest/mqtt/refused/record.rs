//! The records in the journal of refused messages. `[pure]`
//!
//! A record is JSON. One with a message is encrypted if the outbox is, and starts with [`SEALED`]. The totals stay
//! readable, so that a lost key shows how many messages it has cost.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use tidegate_fleet::artifact::json::base64;
use tidegate_storage::outbox::{Codec, UnsealError};

const SEALED: u8 = b'S';

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Record {
    Held {
        number: u64,
        message: Arc<HeldMessage>,
    },
    /// Removes the messages with these numbers, and replaces the totals.
    Changed {
        removed: Vec<u64>,
        totals: Totals,
    },
    /// Has no effect, because no held message expires.
    Time,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldMessage {
    /// The ID of its event, unless the payload has one.
    pub id: String,
    /// The name of the sender's identity, or empty if it is anonymous.
    pub device: String,
    pub client: String,
    pub user_hash: String,
    pub topic: String,
    #[serde(with = "base64")]
    pub payload: Vec<u8>,
    /// False for QoS 0.
    pub is_acknowledged: bool,
    pub arrival: Arrival,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    pub unix_ms: i64,
    /// Set if the gateway did not know the true time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_boot: Option<SinceBoot>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinceBoot {
    pub boot_id: String,
    pub running_ms: i64,
}

/// Numbers of acknowledged messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub held: u64,
    /// By the code of their [`DropReason`](super::DropReason).
    pub dropped: BTreeMap<String, u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Unseal(#[from] UnsealError),
    /// The parser's text is left out, because it may quote a payload.
    #[error("the record is malformed, or a later release has written it")]
    Malformed,
}

impl Record {
    pub fn encode(&self, codec: &Codec) -> Vec<u8> {
        let json = serde_json::to_vec(self).unwrap_or_default(); // cannot fail for strings and numbers
        match self {
            Self::Held { .. } => [&[SEALED], codec.seal_file(&json).as_slice()].concat(),
            Self::Changed { .. } | Self::Time => json,
        }
    }

    pub fn decode(bytes: &[u8], codec: &Codec) -> Result<Self, RecordError> {
        let parsed = match bytes.strip_prefix(&[SEALED]) {
            Some(sealed) => serde_json::from_slice(&codec.open_file(sealed)?),
            None => serde_json::from_slice(bytes),
        };
        parsed.map_err(|_| RecordError::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn records_of_refused_messages_keep_their_format() {
        let codec = Codec::default();
        for record in Sample::named("refused-records.json").check_json::<Record>(Unknown::FieldsIgnored) {
            assert_eq!(Record::decode(&record.encode(&codec), &codec).unwrap(), record);
        }
    }
}
