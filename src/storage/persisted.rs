//! Keeps state in memory and writes every change to a journal before it is acknowledged.
//!
//! A change takes effect in memory immediately, and its records are appended to the journal under the same lock. A
//! response that depends on the state waits until all earlier records are durable. If the journal fails, the state is
//! rewritten from memory.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::journal::running_timeline::{Millis, RunningTimeline};
use crate::journal::timeline::TimeSample;
use crate::journal::{AppendError, Journal, JournalError, Position, Settings};

/// The journal's disk limit, as a multiple of the maximum size of the in-memory state.
///
/// A full copy of the state must fit comfortably into a third of the limit.
pub const DISK_FACTOR: u64 = 6;

const SEGMENT_BYTES_MIN: u64 = 64 << 10;
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// Bytes that a compaction writes per step. Kept small because each step holds the state's lock.
const COMPACTION_STEP_BYTES: usize = 256 << 10;

/// Maximum time to wait for the disk when closing the journal.
const CLOSE_MAX: Duration = Duration::from_secs(10);

/// State that can be restored from the records of its changes.
pub trait JournaledState {
    type JournalRecord;
    /// A resume point, so that compaction can copy the state to the journal in several steps.
    type Cursor;

    fn encode(record: &Self::JournalRecord) -> Vec<u8>;

    /// Wraps a clock reading in a journal record, so that expiry timers can continue after a restart.
    fn time_record(reading: TimeSample) -> Self::JournalRecord;

    /// Returns the approximate size of all live records, in bytes.
    fn live_bytes(&self) -> u64;

    /// Returns about `bytes_max` bytes of the state as journal records, starting after `from`.
    ///
    /// Also returns the cursor for the next call, or `None` at the end.
    fn live_records(
        &self,
        from: Option<&Self::Cursor>,
        bytes_max: usize,
    ) -> (Vec<Self::JournalRecord>, Option<Self::Cursor>);
}

/// In-memory state together with the journal that makes it durable.
#[derive(Debug)]
pub struct PersistentState<S> {
    state: Mutex<S>,
    journal: Journal,
    timeline: RunningTimeline,
    changed: Notify,
}

/// The return value of a state change, with the journal records that it appended.
#[must_use]
pub struct ChangeOutcome<T, R> {
    pub result: T,
    pub records: Vec<R>,
    /// The journal position that must be synced before the caller replies.
    ///
    /// The sync covers the change and all earlier changes that it may depend on.
    pub position: Result<Position, AppendError>,
}

#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    #[error(transparent)]
    Append(#[from] AppendError),
    #[error(transparent)]
    Journal(#[from] JournalError),
}

/// Returns the journal settings for a state of up to `bytes_max` bytes.
pub fn settings(durable: bool, bytes_max: u64) -> Settings {
    let segment_bytes_max = (bytes_max / 4).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
    let total_bytes_max = bytes_max.saturating_mul(DISK_FACTOR).max(segment_bytes_max * DISK_FACTOR);
    Settings { durable, segment_bytes_max, total_bytes_max, ..Settings::default() }
}

impl<S: JournaledState> PersistentState<S> {
    pub fn new(state: S, journal: Journal, timeline: RunningTimeline) -> Self {
        Self { state: Mutex::new(state), journal, timeline, changed: Notify::new() }
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the clock for expiry times, which is monotonic and continues across restarts.
    pub fn timeline(&self) -> &RunningTimeline {
        &self.timeline
    }

    pub fn lock(&self) -> MutexGuard<'_, S> {
        self.state.lock()
    }

    /// Changes the state and appends the records to the journal, without waiting for the disk.
    pub fn change<T>(
        &self,
        work: impl FnOnce(&mut S, Millis) -> (T, Vec<S::JournalRecord>),
    ) -> ChangeOutcome<T, S::JournalRecord> {
        let mut state = self.lock();
        let (result, records) = work(&mut state, self.timeline.now());
        let mut bytes: Vec<_> = records.iter().map(S::encode).collect();
        if !records.is_empty() {
            bytes.extend(self.timeline.sample_if_due().map(|sample| S::encode(&S::time_record(sample))));
        }
        let position = self.journal.append(&bytes);
        drop(state);
        if !records.is_empty() {
            self.changed.notify_one();
        }
        ChangeOutcome { result, records, position }
    }

    /// Runs `work` on the state, then waits until all earlier changes are on disk, so that the result never reflects
    /// data that a crash could undo.
    pub async fn read_durable<T, E>(&self, work: impl FnOnce(&S, Millis) -> T) -> Result<T, E>
    where
        E: From<AppendError> + From<JournalError>,
    {
        let (result, position) = {
            let state = self.lock();
            (work(&state, self.timeline.now()), self.journal.append::<Vec<u8>>(&[]))
        };
        self.journal.durable(position?).await?;
        Ok(result)
    }

    /// Waits for the next change and then sleeps for `pause`, because more changes often follow.
    pub async fn changed(&self, pause: Duration) {
        self.changed.notified().await;
        tokio::time::sleep(pause).await;
    }

    /// Rewrites all live records if the journal is due for compaction.
    pub async fn compact(&self) -> Result<(), CompactionError> {
        let alive = self.lock().live_bytes();
        let Some(compaction) = self.journal.compact(alive) else { return Ok(()) };

        let mut cursor = None;
        loop {
            {
                // Hold the lock until the records are appended, or they could follow a newer change and undo it.
                let state = self.lock();
                let (records, next) = state.live_records(cursor.as_ref(), COMPACTION_STEP_BYTES);
                let bytes: Vec<_> = records.iter().map(S::encode).collect();
                compaction.append(&bytes)?;
                cursor = next;
            }
            if cursor.is_none() {
                break;
            }
            compaction.wait_for_capacity().await;
            tokio::task::yield_now().await;
        }
        if let Some(sample) = self.timeline.sample_after(0) {
            compaction.append(&[S::encode(&S::time_record(sample))])?;
        }
        let done = compaction.finish()?;
        Ok(self.journal.durable(done).await?)
    }

    /// Closes the journal and waits up to [`CLOSE_MAX`] for it to reach the disk. `what` names the state in log
    /// messages.
    pub async fn close(&self, what: &str) {
        if tokio::time::timeout(CLOSE_MAX, self.journal.close()).await.is_err() {
            tracing::error!(
                "timed out after {CLOSE_MAX:?} while writing the state of {what} to disk; continuing to shut down"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::mpsc;

    use super::*;
    use crate::journal::JournalMetricsFamily;
    use crate::journal::timeline::TimelineState;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::blocking::spawn_blocking;
    use tidegate_common::sys::clock::Clock;

    const RECORD_BYTES: usize = 1_000;
    const TIME_RECORD: u8 = 0;

    /// A single value. When a compaction encodes it, it sends on `compacting` and pauses.
    #[derive(Clone)]
    struct Register {
        value: u8,
        compacting: Option<mpsc::Sender<()>>,
    }

    impl JournaledState for Register {
        type JournalRecord = Self;
        type Cursor = ();

        fn encode(record: &Self) -> Vec<u8> {
            if let Some(compacting) = &record.compacting {
                compacting.send(()).unwrap();
                std::thread::sleep(Duration::from_millis(300));
            }
            vec![record.value; RECORD_BYTES]
        }

        fn time_record(_: TimeSample) -> Self {
            Self { value: TIME_RECORD, compacting: None }
        }

        fn live_bytes(&self) -> u64 {
            RECORD_BYTES as u64
        }

        fn live_records(&self, _: Option<&()>, _: usize) -> (Vec<Self>, Option<()>) {
            (vec![self.clone()], None)
        }
    }

    fn open(dir: &Path, each: impl FnMut(&[u8])) -> Journal {
        let metrics = JournalMetricsFamily::new(&Metrics::default()).of("test");
        Journal::open(dir, settings(false, 256 << 10), metrics, each).unwrap()
    }

    fn set(state: &PersistentState<Register>, value: u8) -> Position {
        let outcome = state.change(|register, _| {
            register.value = value;
            ((), vec![Register { value, compacting: None }])
        });
        outcome.position.unwrap()
    }

    #[tokio::test]
    async fn state_change_during_compaction_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (compacting, has_begun) = mpsc::channel();
        let register = Register { value: 1, compacting: Some(compacting) };
        let timeline = RunningTimeline::resume(&TimelineState::default(), &Clock::system());
        let state = std::sync::Arc::new(PersistentState::new(register, open(dir.path(), |_| {}), timeline));
        while !state.journal().progress().borrow().compaction_due {
            state.journal().written(set(&state, 1)).await.unwrap();
        }
        let writer = state.clone();
        let changing = spawn_blocking(move || {
            has_begun.recv_timeout(Duration::from_secs(60)).unwrap();
            set(&writer, 2)
        });
        state.compact().await.unwrap();
        state.journal().durable(changing.await.unwrap()).await.unwrap();
        state.close("the register").await;

        let mut values = Vec::new();
        drop(open(dir.path(), |record| values.push(record[0])));
        values.retain(|value| *value != TIME_RECORD);
        assert_eq!(values, [1, 2]);
    }
}
