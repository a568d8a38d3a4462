//! Removes the covered events from one sink, and does so again after a failure or a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{ErasureSet, Erasures, place_of_sink};
use crate::compaction::erase::{FileEraseError, FileEraser};
use crate::sinks::LaneLock;
use crate::sinks::clickhouse::{self, ClickHouseError};
use crate::sinks::postgres::{self, PostgresError};
use tidegate_api::erasures::Erasure;
use tidegate_cloud_config::Sink;
use tidegate_common::sys::tasks::{self, Tasks};

/// Time between two checks that the sink still reflects all erasures. A writer that reopens the sink causes one too.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after a failure doubles from the first to the longest.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// Age from which a process trusts a database's record of an erasure. Until then, each process erases for itself,
/// because it may have committed covered events after another one had finished.
pub const TRUSTED_AFTER_S: u64 = 86_400;

/// A database from which events can be erased. All methods block.
pub trait Database {
    type Error: Into<EraseError>;

    /// Returns the IDs of the recorded erasures, each with whether its record is older than [`TRUSTED_AFTER_S`].
    fn recorded(&mut self) -> Result<BTreeMap<String, bool>, Self::Error>;

    /// Deletes the rows that `erasure` covers, passes their numbers to `count`, and then records the erasure.
    fn erase(&mut self, erasure: &Erasure, count: &mut dyn FnMut(u64)) -> Result<(), Self::Error>;
}

#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    #[error(transparent)]
    Files(#[from] FileEraseError),
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    #[error(transparent)]
    ClickHouse(#[from] ClickHouseError),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("the thread that erases events stopped unexpectedly; see the log for the cause")]
    Panicked,
}

#[derive(Clone)]
struct Eraser {
    sink: Sink,
    place: String,
    erasures: Erasures,
    /// `None` unless the sink has a directory.
    files: Option<Arc<Mutex<FileEraser>>>,
    runtime: Handle,
    stopping: CancellationToken,
}

/// Starts the task that erases from `sink`. It sleeps while the fleet has no erasures.
pub fn start(tasks: &Tasks, sink: &Sink, lanes: Vec<(&str, LaneLock)>, data_dir: &Path, erasures: &Erasures) {
    let stopping = tasks.stopping().clone();
    let files = match sink {
        Sink::Files(config) => {
            let clean_path = data_dir.join(format!("erased-files-{}", config.name));
            Some(Arc::new(Mutex::new(FileEraser::new(&config.dir, lanes, clean_path, stopping.clone()))))
        }
        _ => None,
    };
    let eraser = Eraser {
        sink: sink.clone(),
        place: place_of_sink(sink.name()),
        erasures: erasures.clone(),
        files,
        runtime: Handle::current(),
        stopping: stopping.clone(),
    };
    tasks.spawn_contained("eraser", async move {
        stopping.run_until_cancelled(eraser.run()).await;
    });
}

impl Eraser {
    /// No wait for a channel can fail, because `self.erasures` has the senders.
    async fn run(&self) {
        let mut changes = self.erasures.subscribe();
        let mut writers = self.erasures.0.writers.subscribe();
        let mut retry_pause = RETRY_PAUSE_MIN;
        let _ = changes.wait_for(|set| !set.all().is_empty()).await;
        loop {
            let set = changes.borrow_and_update().clone();
            let is_settled = |writers: &BTreeMap<(String, String), u64>| {
                writers.iter().all(|((sink, _), version)| sink != self.sink.name() || *version >= set.version)
            };
            let _ = writers.wait_for(is_settled).await;

            let result = self.erase_in_background(set).await;
            let pause = if result.is_ok() { CHECK_INTERVAL } else { retry_pause };
            retry_pause = if result.is_ok() { RETRY_PAUSE_MIN } else { RETRY_PAUSE_MAX.min(2 * retry_pause) };
            self.report(result);
            tokio::select! {
                () = sleep(pause) => {}
                _ = changes.changed() => {}
                _ = writers.changed() => {}
            }
        }
    }

    /// The work can take hours, and must not delay a shutdown. It is safe to end it at any point.
    async fn erase_in_background(&self, set: Arc<ErasureSet>) -> Result<(), EraseError> {
        let eraser = self.clone();
        let (sender, result) = oneshot::channel();
        tasks::background_thread("eraser", move || drop(sender.send(eraser.erase(&set))))
            .map_err(EraseError::Thread)?;
        result.await.unwrap_or(Err(EraseError::Panicked))
    }

    fn erase(&self, set: &ErasureSet) -> Result<(), EraseError> {
        match &self.sink {
            Sink::Files(_) => self.erase_from_files(set),
            Sink::Postgres(config) => {
                self.erase_from(postgres::Erasing::open(config, &self.runtime, &self.stopping)?, set)
            }
            Sink::ClickHouse(config) => self.erase_from(clickhouse::Erasing::open(config)?, set),
            Sink::Mqtt(_) => Ok(()),
        }
    }

    fn erase_from_files(&self, set: &ErasureSet) -> Result<(), EraseError> {
        let Some(files) = &self.files else { return Ok(()) };
        let mut files = files.lock();
        let pass = files.erase(set, &|erasure, events| self.count(erasure, events)).map_err(FileEraseError::from)?;
        let done = set.all().iter().map(|erasure| erasure.id.clone()).filter(|id| !pass.pending.contains(id));
        self.erasures.update_progress(&self.place, |progress| progress.done = done.collect());
        pass.error.map_or(Ok(()), |error| Err(error.into()))
    }

    fn erase_from(&self, mut database: impl Database, set: &ErasureSet) -> Result<(), EraseError> {
        let recorded = database.recorded().map_err(Into::into)?;
        let done_here = self.erasures.progress(&self.place).done;
        // This process may have stored events of an erasure that it has learned later.
        let known_at_start = self.erasures.0.known_at_start.borrow().unwrap_or(usize::MAX);
        let mut done = BTreeSet::new();
        for (index, Erasure { id, .. }) in set.all().iter().enumerate() {
            if recorded.get(id).is_some_and(|is_old| done_here.contains(id) || *is_old && index < known_at_start) {
                done.insert(id.clone());
            }
        }
        self.erasures.update_progress(&self.place, |progress| progress.done.clone_from(&done));

        for erasure in set.all().iter().filter(|erasure| !done.contains(&erasure.id)) {
            database.erase(erasure, &mut |events| self.count(erasure, events)).map_err(Into::into)?;
            self.erasures.update_progress(&self.place, |progress| {
                progress.done.insert(erasure.id.clone());
            });
        }
        Ok(())
    }

    fn count(&self, erasure: &Erasure, events: u64) {
        self.erasures.update_progress(&self.place, |progress| {
            *progress.events.entry(erasure.id.clone()).or_default() += events;
            progress.problem = None;
        });
    }

    fn report(&self, result: Result<(), EraseError>) {
        let is_usual = matches!(result, Err(EraseError::Files(FileEraseError::Log(_) | FileEraseError::NotLocked(_))));
        let problem = result.err().map(|error| error.to_string());
        self.erasures.update_progress(&self.place, |progress| {
            if let Some(error) = problem.as_ref().filter(|_| !is_usual && progress.problem != problem) {
                tracing::warn!(sink = self.sink.name(), error, "cannot carry out the erasures in a sink; retrying");
            }
            progress.problem = problem;
        });
    }
}
