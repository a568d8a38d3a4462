//! A key-value store for programs on the gateway. Values live in memory, and are on disk before a write is
//! acknowledged.
//!
//! ```text
//! write ─► core [pure]: condition, limits ─► journal (fdatasync) ─► response
//! read  ─► core ─► wait until the values are on disk ─► response
//! ```
//! A program therefore never sees an ETag that a power cut could undo (see [`persisted`](crate::persisted)).

pub mod core;
mod metrics;
pub mod record;
mod upkeep;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::journal::line::Line;
use crate::journal::time_line::Restored;
use crate::journal::{AppendError, Journal, JournalError, Meter, OpenError as JournalOpenError};
use crate::persisted::{self, Persisted};
use bytes::Bytes;
use core::{Core, Limits, Refused};
use record::{Record, RecordError};
use tidegate_common::event::Timestamp;
use tidegate_common::observe::metrics::Metrics;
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
const ROOM_WAIT_MAX: Duration = Duration::from_secs(5);

/// A failed read or write of the state store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("{0}; the write may still have been applied, so read the key before writing again")]
    Unwritten(#[from] AppendError),
    #[error("{0}; the write may still have been applied, so read the key before writing again")]
    NotDurable(#[from] JournalError),
}

/// The reason why the state store cannot be opened.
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
pub struct Held {
    pub bytes: Bytes,
    /// The value's ETag, which changes with every write.
    pub revision: u64,
    /// When the value expires, according to the current wall clock.
    pub expires: Option<Timestamp>,
}

/// A handle to the key-value store of all programs on this gateway. Cheap to clone.
#[derive(Clone)]
pub struct State(Arc<Inner>);

struct Inner {
    keys: Persisted<Core>,
    meters: metrics::Meters,
    stores: Vec<String>,
}

impl State {
    /// Opens or creates the store under `config.node.data_dir`. Performs blocking I/O.
    pub fn open(config: &EdgeConfig, clock: &Clock, metrics: &Metrics, journal: Meter) -> Result<Self, OpenError> {
        let state = &config.state;
        let limits = Limits { keys_max: state.max_keys, value_bytes_max: state.max_value, bytes_max: state.max_bytes };
        let settings = persisted::settings(config.outbox.durability == Durability::Disk, state.max_bytes);
        let dir = config.node.data_dir.join(DIR);
        let (mut core, mut time, mut newer) =
            (Core::new(limits).with_anonymous(&config.node.id), Restored::default(), None);
        let journal = Journal::open(&dir, settings, journal, |bytes| match Record::decode(bytes) {
            Ok(Record::Time(reading)) => time.reading(reading),
            Ok(record) => core.restore(record),
            Err(reason @ RecordError::Version(_)) => newer = Some(reason),
            // The checksum was valid, so the writer had a bug. Skip the record rather than lose the whole store.
            Err(reason) => tracing::error!(%reason, "skipping a malformed record in the state store's journal"),
        })?;
        if let Some(reason) = newer {
            return Err(OpenError::Version { dir, reason });
        }
        let line = Line::after(&time, clock);
        while core.sweep(line.now()) {}
        let meters = metrics::Meters::new(metrics);
        meters.show(core.counts());
        let keys = Persisted::new(core, journal, line);
        Ok(Self(Arc::new(Inner { keys, meters, stores: state.stores.clone() })))
    }

    /// Spawns the task that removes expired keys and compacts the journal until `tasks` stops.
    pub fn start(&self, tasks: &Tasks) {
        let (state, stopping) = (self.clone(), tasks.stopping().clone());
        tasks.spawn("state", async move {
            upkeep::run(&state.0, &stopping).await;
            Ok::<(), std::convert::Infallible>(())
        });
    }

    /// Applies `writes` atomically and in order, and returns once they are on disk. Dropping the future does not undo
    /// them.
    pub async fn write(&self, writes: Vec<Write>) -> Result<(), StateError> {
        let Inner { keys, meters, .. } = &*self.0;
        if !keys.journal().has_room() {
            let _ = tokio::time::timeout(ROOM_WAIT_MAX, keys.journal().room()).await;
        }
        let changed = keys.change(|core, now| {
            let written = core.write(now, writes);
            meters.show(core.counts());
            match written {
                Ok(record) => (Ok(()), record.into_iter().collect()),
                Err(refused) => (Err(refused), Vec::new()),
            }
        });
        changed.result?;
        Ok(keys.journal().durable(changed.position?).await?)
    }

    /// Returns the values of `keys` from a single consistent snapshot.
    pub async fn read(&self, keys: &[Key]) -> Result<Vec<Option<Held>>, StateError> {
        let held = |value: &core::Value| Held {
            bytes: value.bytes.clone(),
            revision: value.revision,
            expires: value.expires.map(|at| self.0.keys.line().show(at)),
        };
        self.0.keys.look(|core, now| keys.iter().map(|key| core.get(now, key).map(held)).collect()).await
    }

    /// Returns the configured store names (`state.stores`).
    pub fn stores(&self) -> &[String] {
        &self.0.stores
    }

    /// Returns the reason why the store's journal is currently failing, if it is.
    pub fn trouble(&self) -> Option<Arc<str>> {
        self.0.keys.journal().trouble()
    }

    pub fn counts(&self) -> Counts {
        self.0.keys.lock().counts()
    }

    /// Writes all pending changes to disk and closes the journal.
    pub async fn close(&self) {
        self.0.keys.close("programs").await;
    }
}
