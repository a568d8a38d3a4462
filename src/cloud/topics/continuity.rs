//! Finds the records that a topic of the fleet's state has lost, and reports them to the process's list of damage.
//!
//! Positions show only a hole within a ledger, and a copy of the topic has new ones. So each record also says how many
//! precede it. That number may be too low, because other processes write too, but it is never too high.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use pulsar::message::proto::MessageMetadata;

use super::{Entry, TopicEvent, Writer};
use tidegate_api::damage;
use tidegate_common::event::Timestamp;

/// Message property with the number of records that the writer knew to be in the topic.
pub const RECORDS_BEFORE: &str = "tg_before";

const REMEDY: &str = "find the change with \"tidegate operators log\", make it again, and run \"tidegate backup repair \
                      --accept-loss\"";

/// The count of a topic's records from its start, including the lost ones.
#[derive(Debug, Default)]
pub struct Continuity {
    records: u64,
}

/// An observer of the events of one reader.
pub struct LossWatch {
    topic: String,
    continuity: Continuity,
    /// The count with which the writer numbers its records.
    writer_records: Arc<AtomicU64>,
    /// The publish time of the last record, in Unix milliseconds.
    last_ms: Option<u64>,
}

impl Continuity {
    /// Counts the next record, and returns how many are missing before it.
    pub fn lost_before(&mut self, metadata: &MessageMetadata) -> u64 {
        let property = metadata.properties.iter().find(|property| property.key == RECORDS_BEFORE);
        self.count(property.map(|property| property.value.as_str()))
    }

    fn count(&mut self, before: Option<&str>) -> u64 {
        let before: u64 = before.and_then(|text| text.parse().ok()).unwrap_or(0);
        let lost = before.saturating_sub(self.records);
        self.records = self.records.max(before).saturating_add(1);
        lost
    }
}

impl LossWatch {
    /// Watches a topic whose records have no numbers, because its reader may start anywhere.
    pub fn new(topic: String) -> Self {
        Self { topic, continuity: Continuity::default(), writer_records: Arc::default(), last_ms: None }
    }

    pub(super) fn numbering(writer: &Writer) -> Self {
        writer.records.store(0, SeqCst);
        Self { writer_records: writer.records.clone(), ..Self::new(writer.topic.clone()) }
    }

    /// Must get each event before it is applied.
    pub fn observe(&mut self, event: &TopicEvent) {
        match event {
            TopicEvent::Message(entry) => {
                if self.continuity.count(entry.property(RECORDS_BEFORE)) > 0 {
                    self.report();
                }
                self.last_ms = Some(entry.published_ms);
            }
            TopicEvent::Skipped => self.report(),
            TopicEvent::CaughtUp => {}
            TopicEvent::Rewound => {
                self.continuity = Continuity::default();
                self.last_ms = None;
                self.writer_records.store(0, SeqCst);
            }
            // The broker may come back with an earlier state.
            TopicEvent::Problem(_) => return self.writer_records.store(0, SeqCst),
        }
        self.writer_records.fetch_max(self.continuity.records, SeqCst);
    }

    /// The words are the same however the hole was found, so that an accepted loss stays accepted.
    fn report(&self) {
        let place = self.last_ms.map_or("at its start".to_owned(), |ms| format!("after {}", time(ms)));
        let text = "the broker has lost at least one record of the fleet's state here";
        damage::report(format!("{} {place}", self.topic), text, REMEDY);
    }
}

pub(super) fn report_unusable(topic: &str, entry: &Entry, reason: &str) {
    let text = format!("this record of the fleet's state cannot be applied: {reason}");
    damage::report(format!("{topic} at {}", time(entry.published_ms)), text, REMEDY);
}

fn time(unix_ms: u64) -> Timestamp {
    Timestamp::from_unix_ms(i64::try_from(unix_ms).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EntryId;
    use tidegate_common::formats::Sample;

    #[test]
    fn property_matches_its_sample() {
        Sample::named("records-before.txt").check_bytes(format!("{RECORDS_BEFORE}\n"));
    }

    #[test]
    fn hole_is_found_once_and_other_writers_cause_none() {
        let mut continuity = Continuity::default();
        let numbers = [None, Some("1"), Some("1"), None, Some("4"), Some("7"), Some("8")];
        assert_eq!(numbers.map(|before| continuity.count(before)), [0, 0, 0, 0, 0, 2, 0]);
    }

    #[test]
    fn lost_ledger_is_listed_but_a_restored_topic_is_not() {
        let record = |before: u64| {
            TopicEvent::Message(Entry {
                position: EntryId { ledger: before, entry: 0 },
                key: None,
                properties: vec![(RECORDS_BEFORE.to_owned(), before.to_string())],
                published_ms: before,
                sequence_id: 0,
                payload: None,
            })
        };
        let mut watch = LossWatch::new("watched".to_owned());
        for event in [record(0), record(1), record(2), TopicEvent::Rewound, record(0)] {
            watch.observe(&event);
        }
        assert_eq!(watch.writer_records.load(SeqCst), 1);
        assert!(damage::list().iter().all(|damage| !damage.file.starts_with("watched")));
        watch.observe(&record(2));
        assert!(damage::is_damaged(format!("watched after {}", time(0))));
    }
}
