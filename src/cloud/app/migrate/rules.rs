//! Decides which topics are copied, under which producer name, and which copies a subscription acknowledges. `[pure]`

use std::collections::HashMap;

use pulsar::message::proto::MessageMetadata;

use tidegate_pulsar::names::Stream;
use tidegate_topics::EntryId;

/// Producer name of all copies that do not keep their own.
const PRODUCER: &str = "tidegate-migrate";

/// Maximum number of gateways' producers that keep their name, per partition.
///
/// A further gateway may send its unconfirmed events once more, and the cloud removes those duplicates.
const PRODUCERS_MAX: usize = 1000;

/// Returns whether the target can create `topic` on first use, as it can all of Tidegate's topics besides the lanes.
///
/// A partition needs its partitioned topic. Other characters need escapes, which brokers and their admin APIs apply
/// in different places.
pub fn is_plain(topic: &str) -> bool {
    let name = topic.rsplit('/').next().unwrap_or_default();
    let is_partition = name.rsplit_once("-partition-").is_some_and(|(_, index)| index.parse::<u32>().is_ok());
    !is_partition && !name.starts_with('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Assigns producer names and sequence IDs to the entries of one topic. Every run of a migration gets the same result,
/// so Pulsar's deduplication drops an entry that an interrupted run still had in flight.
///
/// A gateway's batches keep name and IDs. The target then reports the same last sequence ID as the source did, and the
/// gateway resumes as it does after a lost connection.
#[derive(Debug, Default)]
pub struct ProducerNames {
    /// Highest sequence ID of each gateway's producer.
    highest: HashMap<String, u64>,
}

impl ProducerNames {
    /// Changes `metadata` for the entry that becomes the target's `number`th, counted from 1.
    pub fn assign(&mut self, metadata: &mut MessageMetadata, number: u64) {
        // Schemas are not copied, and a client fails on a version that the broker does not know.
        metadata.schema_version = None;
        let name = &metadata.producer_name;
        let keeps_name = match self.highest.get(name) {
            // Deduplication would drop the whole batch if it overlapped an earlier one.
            Some(highest) => metadata.sequence_id > *highest,
            None => self.highest.len() < PRODUCERS_MAX && name.contains('@') && Stream::parse(name).is_some(),
        };
        if keeps_name {
            self.highest.insert(name.clone(), metadata.sequence_id.max(metadata.highest_sequence_id()));
        } else {
            PRODUCER.clone_into(&mut metadata.producer_name);
            metadata.sequence_id = number;
            metadata.highest_sequence_id = None;
        }
    }
}

/// Translates a subscription's position from the source to the target.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub name: String,
    /// The first unacknowledged position in the source.
    pub unacknowledged: EntryId,
    /// The last source entry that the subscription's sink has stored. A killed cloud may not have acknowledged it.
    stored: Option<EntryId>,
    /// The last copy to acknowledge in the target.
    pub acknowledge: Option<EntryId>,
}

impl Subscription {
    pub fn new(name: String, unacknowledged: EntryId, stored: Option<EntryId>) -> Self {
        Self { name, unacknowledged, stored, acknowledge: None }
    }

    /// Records that `copy` is the target's position of the source's entry `original`. Call it in the topic's order.
    pub fn observe(&mut self, original: EntryId, copy: EntryId, is_chunk: bool) {
        // The sink may have stored later entries while a chunked message was still incomplete.
        if is_chunk && original >= self.unacknowledged {
            self.stored = None;
        }
        if original < self.unacknowledged || Some(original) == self.stored {
            self.acknowledge = Some(copy);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_migration_keeps_gateway_producer_name_only_while_sequence_ids_increase() {
        let mut names = ProducerNames::default();
        let gateway = "press-7.00ff.telemetry@standalone";
        let mut assign = |name: &str, sequence_id, highest, number| {
            let producer_name = name.to_owned();
            let highest_sequence_id = Some(highest);
            let mut metadata =
                MessageMetadata { producer_name, sequence_id, highest_sequence_id, ..Default::default() };
            names.assign(&mut metadata, number);
            (metadata.producer_name, metadata.sequence_id, metadata.highest_sequence_id)
        };
        assert_eq!(assign(gateway, 5, 7, 1), (gateway.to_owned(), 5, Some(7)));
        assert_eq!(assign(gateway, 7, 10, 2), (PRODUCER.to_owned(), 2, None));
        assert_eq!(assign("cloud.00ff", 0, 0, 3), (PRODUCER.to_owned(), 3, None));
        assert_eq!(assign(gateway, 11, 11, 4), (gateway.to_owned(), 11, Some(11)));
    }

    #[test]
    fn topic_migration_acknowledges_copies_only_of_entries_already_consumed_or_stored() {
        let acknowledged = |unacknowledged, stored: Option<u64>, chunk: Option<u64>| {
            let original = |entry| EntryId { ledger: 7, entry };
            let mut subscription = Subscription::new(String::new(), original(unacknowledged), stored.map(original));
            for entry in 10..20 {
                subscription.observe(original(entry), EntryId { ledger: 3, entry: entry - 10 }, chunk == Some(entry));
            }
            subscription.acknowledge.map(|copy| copy.entry)
        };
        assert_eq!(acknowledged(10, Some(9), None), None);
        assert_eq!(acknowledged(13, None, None), Some(2));
        assert_eq!(acknowledged(13, Some(16), Some(11)), Some(6));
        assert_eq!(acknowledged(13, Some(16), Some(15)), Some(2), "a chunked message may be incomplete");
        assert_eq!(acknowledged(13, Some(900), None), Some(2), "the checkpoint is of another topic");
    }
}
