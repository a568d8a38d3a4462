//! Streams stored events as CSV, Parquet or NDJSON. Events are selected by their own time, and memory does not grow
//! with their number.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::job::{BodyWriter, Job};
use crate::stream::Filter;
use tidegate_api::exports::Progress;
use tidegate_api::operators::{Operator, Role};
use tidegate_cloud_config::history::COPY;
use tidegate_cloud_config::{CloudConfig, FilesSink, PostgresSink, Sink};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::{random, tasks};
use tidegate_history::History;
use tidegate_readings::series::SeriesTables;
use tidegate_store::erasure::Erasures;

mod job;
mod ledger;
mod table;

/// The earliest time that an event can have, in Unix milliseconds: the year 1900.
pub const EARLIEST_MS: i64 = -2_208_988_800_000;
/// The latest time that an event can have, in Unix milliseconds: the year 2262.
pub const LATEST_MS: i64 = 9_223_372_036_000;

const RUNNING_MAX: usize = 4;
/// Number of exports that all but the administrators can run together. A slow client keeps its place for long.
const SHARED_MAX: usize = RUNNING_MAX - 1;
/// Number of those that one operator can run. Anonymous clients count as one operator.
const PER_OPERATOR_MAX: usize = 2;
/// Number of exports whose progress is remembered, including finished ones.
const LISTED_MAX: usize = 32;
/// Number of chunks that may wait for the client. A full queue blocks the export.
const QUEUED_CHUNKS_MAX: usize = 4;
const ONLY_COPY_NOTE: &str = "this server can read only the last days again; query its sink for older events";
const EVENT_TIME_NOTE: &str = "readings whose event has a time outside the range are missing, as in a SenML pack that \
                               arrived later; name one device to get them from PostgreSQL too";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Csv,
    Parquet,
    Ndjson,
}

pub struct Plan {
    /// `None` for an anonymous client.
    pub by: Option<Operator>,
    pub filter: Filter,
    /// A pattern for the names of the devices. A single name is in `filter`, which narrows the search.
    pub devices: Option<Box<str>>,
    /// A pattern for the names of the series.
    pub series: Option<String>,
    pub from: Timestamp,
    /// Exclusive.
    pub to: Timestamp,
    pub format: Format,
    pub tables: Arc<SeriesTables>,
    /// Whether the client asks afterward what is missing. For any other, a loss breaks the response at its end.
    pub allows_losses: bool,
}

/// An export that has started.
pub struct Export {
    pub id: String,
    /// The bytes of the file. They end with an error if the export fails.
    pub body: mpsc::Receiver<io::Result<Bytes>>,
}

/// A reason why an export cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{0} exports are running; try again when one has finished")]
    TooMany(usize),
    #[error("{PER_OPERATOR_MAX} of your exports are running; try again when one has finished")]
    TooManyOfOperator,
    #[error("an export needs a sink with local files, PostgreSQL or history; query your sink instead")]
    NoSource,
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

/// The running and recently finished exports of this process. Cheap to clone.
#[derive(Clone)]
pub struct Exports {
    config: Arc<CloudConfig>,
    erasures: Erasures,
    history: Option<Arc<History>>,
    stopping: CancellationToken,
    /// Oldest first.
    listed: Arc<Mutex<VecDeque<ListedExport>>>,
}

struct ListedExport {
    /// The operator whose share this export takes. `None` for an administrator.
    share: Option<String>,
    progress: Arc<Mutex<Progress>>,
}

enum Source {
    Files(FilesSink),
    Postgres(PostgresSink),
}

impl Plan {
    fn share(&self) -> Option<String> {
        match &self.by {
            Some(operator) if operator.role == Role::Admin => None,
            Some(operator) => Some(operator.name.clone()),
            None => Some(String::new()),
        }
    }

    fn has_range(&self) -> bool {
        self.from.unix_ms() > EARLIEST_MS || self.to.unix_ms() < LATEST_MS
    }
}

impl Exports {
    pub fn new(
        config: Arc<CloudConfig>,
        erasures: Erasures,
        history: Option<Arc<History>>,
        stopping: CancellationToken,
    ) -> Self {
        Self { config, erasures, history, stopping, listed: Arc::default() }
    }

    pub fn progress(&self, id: &str) -> Option<Progress> {
        lock(&self.listed).iter().map(|export| lock(&export.progress).clone()).find(|progress| progress.id == id)
    }

    pub fn start(&self, plan: Plan) -> Result<Export, ExportError> {
        let source = self.choose_source()?;
        let mut listed = lock(&self.listed);
        let share = plan.share();
        check_room(&listed, share.as_deref())?;
        let id = random::hex16();
        let note = match &source {
            Source::Files(files) if files.name == COPY => Some(ONLY_COPY_NOTE.to_owned()),
            Source::Postgres(_) if plan.has_range() && plan.filter.device.is_none() => Some(EVENT_TIME_NOTE.to_owned()),
            Source::Files(_) | Source::Postgres(_) => None,
        };
        let progress = Arc::new(Mutex::new(Progress { id: id.clone(), note, ..Progress::default() }));

        let (chunks, body) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let writer = BodyWriter { chunks, runtime: Handle::current(), stopping: self.stopping.clone() };
        let job = Job {
            plan,
            source,
            erasures: self.erasures.clone(),
            history: self.history.clone(),
            progress: progress.clone(),
            body: writer,
        };
        tasks::background_thread("export", move || job.run()).map_err(ExportError::Thread)?;

        if listed.len() >= LISTED_MAX
            && let Some(oldest_finished) = listed.iter().position(|export| lock(&export.progress).is_finished)
        {
            listed.remove(oldest_finished);
        }
        listed.push_back(ListedExport { share, progress });
        Ok(Export { id, body })
    }

    /// Prefers the user's files sink, then PostgreSQL, and last the copy of recent events that history keeps.
    fn choose_source(&self) -> Result<Source, ExportError> {
        let config = &self.config;
        if let Some(files) = config.local_files()
            && files.name != COPY
        {
            return Ok(Source::Files(files.clone()));
        }
        for sink in &config.sinks {
            if let Sink::Postgres(postgres) = sink {
                return Ok(Source::Postgres(postgres.clone()));
            }
        }
        match config.local_files() {
            Some(copy) if self.history.is_some() => Ok(Source::Files(copy.clone())),
            _ => Err(ExportError::NoSource),
        }
    }
}

fn check_room(listed: &VecDeque<ListedExport>, share: Option<&str>) -> Result<(), ExportError> {
    let running: Vec<_> = listed.iter().filter(|export| !lock(&export.progress).is_finished).collect();
    let shares: Vec<&str> = running.iter().filter_map(|export| export.share.as_deref()).collect();
    if shares.iter().filter(|name| Some(**name) == share).count() >= PER_OPERATOR_MAX {
        return Err(ExportError::TooManyOfOperator);
    }
    if running.len() >= RUNNING_MAX || (share.is_some() && shares.len() >= SHARED_MAX) {
        return Err(ExportError::TooMany(running.len()));
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
