//! Identifies an entry in a topic. `[pure]`

use pulsar::message::proto::MessageIdData;
use serde::{Deserialize, Serialize};

/// Position of an entry in its Pulsar topic. An entry holds one message or one batch and is acknowledged as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    pub ledger: u64,
    pub entry: u64,
}

impl EntryId {
    /// Returns how many entries at least lie between `previous` and this one. Each ledger counts from 0.
    pub fn skipped_since(self, previous: Self) -> u64 {
        if self.ledger == previous.ledger {
            self.entry.saturating_sub(previous.entry).saturating_sub(1)
        } else {
            self.entry
        }
    }
}

impl From<&MessageIdData> for EntryId {
    fn from(id: &MessageIdData) -> Self {
        Self { ledger: id.ledger_id, entry: id.entry_id }
    }
}
