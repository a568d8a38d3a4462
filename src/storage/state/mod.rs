//! A key-value store for programs on the gateway. Values live in memory, and are on disk before a write is
//! acknowledged.
//!
//! ```text
//! write ─► core [pure]: condition, limits ─► journal (fdatasync) ─► response
//! read  ─► core ─► wait until the values are on disk ─► response
//! ```
//! A program therefore never sees an ETag that a power cut could undo (see [`persisted`]).

pub mod core;
mod maintenance;
pub mod record;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::journal::running_timeline::RunningTimeline;
use crate::journal::timeline::TimelineState;
use crate::journal::{AppendError, Journal, JournalError, JournalMetrics, OpenError as JournalOpenError};
use crate::persisted::{self, PersistentState};
use bytes::Bytes;
use core::{Limits, StateTable, WriteError};
use record::{RecordError, StateRecord};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;

pub use core::{Action, Condition, Counts, Key, Write};

#[cfg(test)]
mod tests;

/// Maximum length of a program, store or key name, in bytes.
pub const NAME_BYTES_MAX: usize = 1024;

/// Name of the journal's directory within the data directory.
const DIR: &str = "state";

/// Maximum time that a write waits for journal capacity. A compaction takes less on a good SD card.
const CAPACITY_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Refused(#[from] WriteError),
    #[error("{0}; the write may still have been applied, so read the key before writing again")]
    Unwritten(#[from] AppendError),
    #[error("{0}; the write may still have been applied, so read the key before writing again")]
    NotDurable(#[from] JournalError),
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot open the state store: {0}")]
    Journal(#[from] JournalOpenError),
    #[error(
        "cannot read the state store in {dir}: {reason}; run the newer Tidegate that wrote it, or move the directory \
         away"
    )]
    Version { dir: PathBuf, reason: RecordError },
}

/// A value with its ETag and expiry time, as returned to programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    pub bytes: Bytes,
    /// The value's ETag, which changes with every write.
    pub revision: u64,
    /// When the value expires, according to the current wall clock.
    pub expires: Option<Timestamp>,
}

/// A handle to the key-value store of all programs on this gateway. Cheap to clone.
#[derive(Clone)]
pub struct StateStore(Arc<Inner>);

struct Inner {
    keys: PersistentState<StateTable>,
    stores: Vec<String>,
}

impl StateStore {
    /// Opens or creates the store under `config.gateway.data_dir`. Performs blocking I/O.
    pub fn open(config: &EdgeConfig, clock: &Clock, journal: JournalMetrics) -> Result<Self, OpenError> {
        let state = &config.state;
        let limits = Limits {
            keys_max: (state.max_bytes / core::KEY_BYTES) as usize,
            value_bytes_max: state.max_value(),
            bytes_max: state.max_bytes,
        };
        let settings = persisted::settings(config.outbox.durability == Durability::Disk, state.max_bytes);
        let dir = config.gateway.data_dir.join(DIR);
        let mut core = StateTable::new(limits).with_anonymous(&config.gateway.id);
        let mut time = TimelineState::default();
        let mut newer = None;
        let journal = Journal::open(&dir, settings, journal, |bytes| match StateRecord::decode(bytes) {
            Ok(StateRecord::Time(reading)) => time.add_sample(reading),
            Ok(record) => core.restore(record),
            Err(reason @ RecordError::Version(_)) => newer = Some(reason),
            // The checksum was valid, so the writer had a bug. Skip the record rather than lose the whole store.
            Err(reason) => tracing::error!(%reason, "skipping a malformed record in the state store's journal"),
        })?;
        if let Some(reason) = newer {
            return Err(OpenError::Version { dir, reason });
        }
        let line = RunningTimeline::resume(&time, clock);
        let keys = PersistentState::new(core, journal, line);
        let inner = Inner { keys, stores: state.stores.clone() };
        while maintenance::sweep(&inner).is_zero() {}
        Ok(Self(Arc::new(inner)))
    }

    /// Spawns the task that removes expired keys and compacts the journal until `tasks` stops.
    pub fn start(&self, tasks: &Tasks) {
        let state = self.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn("state", async move {
            maintenance::run(&state.0, &stopping).await;
            Ok::<(), std::convert::Infallible>(())
        });
    }

    /// Applies `writes` atomically and in order, and returns once they are on disk. Dropping the future does not undo
    /// them.
    pub async fn write(&self, writes: Vec<Write>) -> Result<(), StateError> {
        let keys = &self.0.keys;
        if !keys.journal().has_capacity() {
            let _ = tokio::time::timeout(CAPACITY_WAIT_MAX, keys.journal().wait_for_capacity()).await;
        }
        let changed = keys.change(|core, now| match core.write(now, writes) {
            Ok(record) => (Ok(()), record.into_iter().collect()),
            Err(refused) => (Err(refused), Vec::new()),
        });
        changed.result?;
        Ok(keys.journal().durable(changed.position?).await?)
    }

    /// Returns the values of `keys` from a single consistent snapshot.
    pub async fn read(&self, keys: &[Key]) -> Result<Vec<Option<StoredValue>>, StateError> {
        let held = |value: &core::Value| StoredValue {
            bytes: value.bytes.clone(),
            revision: value.revision,
            expires: value.expires.map(|at| self.0.keys.timeline().to_timestamp(at)),
        };
        self.0.keys.read_durable(|core, now| keys.iter().map(|key| core.get(now, key).map(held)).collect()).await
    }

    /// Returns the configured store names (`state.stores`).
    pub fn stores(&self) -> &[String] {
        &self.0.stores
    }

    /// Returns the reason why the store's journal is currently failing, if it is.
    pub fn failure(&self) -> Option<Arc<str>> {
        self.0.keys.journal().failure()
    }

    pub fn counts(&self) -> Counts {
        self.0.keys.lock().counts()
    }

    /// Writes all pending changes to disk and closes the journal.
    pub async fn close(&self) {
        self.0.keys.close("programs").await;
    }
}
