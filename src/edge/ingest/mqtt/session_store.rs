//! Persists the broker's records in a journal, together with the timeline on which they expire.

use std::path::Path;

use tidegate_common::sys::clock::Clock;
use tidegate_mqtt::broker::record::{BrokerRecord, Millis};
use tidegate_mqtt::record_codec;
use tidegate_storage::journal::running_timeline::RunningTimeline;
use tidegate_storage::journal::timeline::TimelineState;
use tidegate_storage::journal::{
    AppendError, Compaction, Journal, JournalMetrics, OpenError, Position, RECORD_BYTES_MAX, Settings,
};

/// Interval at which a timestamp is saved to an idle session journal, in milliseconds.
///
/// It is long in order to limit SD card wear.
pub const CLOCK_IDLE_MS: u64 = 600_000;

/// Persists the MQTT broker's state in a journal, and provides a clock that continues across restarts.
///
/// Call its methods under the broker's lock, so that records are written in the order of the changes.
#[derive(Debug)]
pub struct SessionStore {
    journal: Journal,
    timeline: RunningTimeline,
}

impl SessionStore {
    /// Opens or creates the journal in `dir`, with blocking I/O, and passes each record to `restore` in order.
    ///
    /// Fails if a record has another format version. Other records that cannot be decoded are logged and skipped.
    pub fn open(
        dir: &Path,
        settings: Settings,
        metrics: JournalMetrics,
        clock: &Clock,
        mut restore: impl FnMut(BrokerRecord),
    ) -> Result<Self, OpenError> {
        let mut state = TimelineState::default();
        let mut other_version = None;
        let journal = Journal::open(dir, settings, metrics, |bytes| {
            if let Some(reading) = record_codec::decode_clock(bytes) {
                state.add_sample(reading);
                return;
            }
            match record_codec::decode(bytes) {
                Ok(record) => {
                    if let BrokerRecord::Time(line_ms) = record {
                        state.at_least(line_ms);
                    }
                    restore(record);
                }
                Err(record_codec::DecodeError::Version(version)) => other_version = Some(version),
                Err(reason) => {
                    let dir = dir.display().to_string();
                    tracing::error!(dir, %reason, "cannot decode a record in the MQTT session journal; skipping it");
                }
            }
        })?;
        if let Some(version) = other_version {
            return Err(OpenError::Version { path: dir.to_owned(), version: version.into() });
        }
        Ok(Self { journal, timeline: RunningTimeline::resume(&state, clock) })
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the broker's current time, which is monotonic even across restarts.
    pub fn now(&self) -> Millis {
        self.timeline.now()
    }

    /// Returns how long the gateway was down before this start, according to the system clock.
    pub fn downtime_ms(&self) -> Millis {
        self.timeline.downtime_ms()
    }

    /// Appends `records` and returns the position of the last one, or the journal's current end if there are none.
    ///
    /// If a record is too large for the journal, the others are still appended and an error is returned.
    pub fn append(&self, records: &[BrokerRecord]) -> Result<Position, AppendError> {
        let mut bytes: Vec<_> = records.iter().map(record_codec::encode).collect();
        if !bytes.is_empty() {
            bytes.extend(self.timeline.sample_if_due().as_ref().map(record_codec::encode_clock));
        }
        let appended = self.journal.append(&bytes);
        if matches!(appended, Err(AppendError::Length { .. })) {
            bytes.retain(|record| record.len() <= RECORD_BYTES_MAX);
            self.journal.append(&bytes)?;
        }
        appended
    }

    /// Writes part of the broker's current state to the journal during compaction. An oversized record is logged and
    /// skipped, so that the remaining state is still saved.
    pub fn rewrite(&self, compaction: &Compaction, records: &[BrokerRecord]) -> Result<(), AppendError> {
        let mut bytes: Vec<_> = records.iter().map(record_codec::encode).collect();
        // The compaction deletes the older clock records.
        bytes.extend(self.timeline.sample_after(0).as_ref().map(record_codec::encode_clock));
        for record in &bytes {
            match compaction.append(&[record]) {
                Err(reason @ AppendError::Length { .. }) => {
                    tracing::error!(
                        %reason,
                        "a record is too large for the MQTT session journal and was skipped during compaction; part \
                         of a session or retained message will be lost on restart"
                    );
                }
                other => drop(other?),
            }
        }
        Ok(())
    }

    /// Writes the current time to the journal if it has not been written for [`CLOCK_IDLE_MS`]. Call this at least that
    /// often.
    pub fn save_clock(&self) -> Result<(), AppendError> {
        match self.timeline.sample_after(CLOCK_IDLE_MS) {
            Some(reading) => self.journal.append(&[record_codec::encode_clock(&reading)]).map(drop),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::atomic::Ordering;

    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_storage::journal::JournalMetricsFamily;

    fn open(dir: &Path, clock: &Clock) -> (SessionStore, Vec<BrokerRecord>) {
        let mut records = Vec::new();
        let meter = JournalMetricsFamily::new(&Metrics::default()).of("mqtt");
        let shelf = SessionStore::open(dir, Settings::default(), meter, clock, |r| records.push(r)).unwrap();
        (shelf, records)
    }

    #[tokio::test]
    async fn session_store_records_and_time_survive_restart_with_unset_clock() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(1_800_000_000_000);
        let record = BrokerRecord::SessionEnded { session: 7 };
        let (shelf, records) = open(dir.path(), &clock);
        assert!(records.is_empty());
        shelf.append(std::slice::from_ref(&record)).unwrap();
        let before = shelf.now();
        assert!((1_800_000_000_000..1_800_000_060_000).contains(&before));
        shelf.journal().close().await;

        hand.store(1_000, Ordering::Relaxed);
        let (shelf, records) = open(dir.path(), &clock);
        assert_eq!(records, [record]);
        assert!((1_800_000_000_000..1_800_000_060_000).contains(&shelf.now()), "{}", shelf.now());
    }

    #[tokio::test]
    async fn mqtt_session_store_refuses_to_open_with_unknown_format_version() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::system();
        let (store, _) = open(dir.path(), &clock);
        let mut record = record_codec::encode(&BrokerRecord::SessionEnded { session: 7 });
        record[0] = 3;
        store.journal().append(&[record]).unwrap();
        store.journal().close().await;
        let metrics = JournalMetricsFamily::new(&Metrics::default()).of("mqtt");
        let error = SessionStore::open(dir.path(), Settings::default(), metrics, &clock, drop).unwrap_err().to_string();
        assert!(error.contains("format version 3") && error.contains("move the directory away"), "{error}");
    }

    #[tokio::test]
    async fn session_record_of_an_unknown_kind_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::system();
        let (store, _) = open(dir.path(), &clock);
        let known = BrokerRecord::SessionEnded { session: 7 };
        let mut later = record_codec::encode(&known);
        later[1] = 99;
        store.journal().append(&[later, record_codec::encode(&known)]).unwrap();
        store.journal().close().await;
        assert_eq!(open(dir.path(), &clock).1, [known]);
    }

    #[tokio::test]
    async fn session_store_rejects_oversized_record_and_keeps_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::set_to(1_800_000_000_000).0;
        let (shelf, _) = open(dir.path(), &clock);
        let large = BrokerRecord::Unsubscribed { session: 1, filter: "x".repeat(RECORD_BYTES_MAX) };
        let records = [BrokerRecord::SessionEnded { session: 1 }, large, BrokerRecord::SessionEnded { session: 2 }];
        assert_matches!(shelf.append(&records), Err(AppendError::Length { .. }));
        shelf.journal().close().await;
        let (_, kept) = open(dir.path(), &clock);
        assert_eq!(kept, [records[0].clone(), records[2].clone()]);
    }

    #[tokio::test]
    async fn mqtt_session_store_time_does_not_go_backward_after_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(1_800_000_000_000);
        let (shelf, _) = open(dir.path(), &clock);
        let large = BrokerRecord::Unsubscribed { session: 1, filter: "x".repeat(100_000) };
        while !shelf.journal().progress().borrow().compaction_due {
            let position = shelf.append(std::slice::from_ref(&large)).unwrap();
            shelf.journal().written(position).await.unwrap();
        }
        let tidy = shelf.journal().compact(0).unwrap();
        shelf.rewrite(&tidy, &[BrokerRecord::SessionEnded { session: 9 }]).unwrap();
        let position = tidy.finish().unwrap();
        shelf.journal().durable(position).await.unwrap();
        shelf.journal().close().await;
        hand.store(5, Ordering::Relaxed);
        let (shelf, records) = open(dir.path(), &clock);
        assert_eq!(records, [BrokerRecord::SessionEnded { session: 9 }]);
        assert!(shelf.now() >= 1_800_000_000_000);
    }
}
