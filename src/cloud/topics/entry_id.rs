//! Identifies an entry in a topic. `[pure]`

use pulsar::message::proto::MessageIdData;
use serde::{Deserialize, Serialize};

/// Position of an entry in its Pulsar topic. An entry holds one message or one batch and is acknowledged as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    pub ledger: u64,
    pub entry: u64,
}

impl From<&MessageIdData> for EntryId {
    fn from(id: &MessageIdData) -> Self {
        Self { ledger: id.ledger_id, entry: id.entry_id }
    }
}
