//! Streams stored events, selected by their own time, as CSV, Parquet or NDJSON. Memory does not grow with their number.

use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::table::{Csv, Parquet, Row, Table};
use crate::history::{Part, query, series};
use crate::keeper::Keeper;
use crate::store::sinks::postgres::{self, RowSelection};
use crate::store::stored::{self, StoredEvent};
use crate::stream::{Filter, FilterInput};
use tidegate_api::exports::Progress;
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::{random, tasks};
use tidegate_config::cloud::{FilesSink, PostgresSink, Sink};
use tidegate_config::history::COPY;

mod table;

pub const RUNNING_MAX: usize = 4;
/// Number of exports whose progress can be asked for.
const LISTED_MAX: usize = 32;
/// Time for which a client may read nothing.
const STALL_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Csv,
    Parquet,
    Ndjson,
}

pub struct Plan {
    pub filter: Filter,
    /// A pattern for the names of the series.
    pub series: Option<String>,
    pub from: Timestamp,
    /// Exclusive.
    pub to: Timestamp,
    pub format: Format,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Exports {
    keeper: Keeper,
    stopping: CancellationToken,
    jobs: Arc<Mutex<VecDeque<Arc<Mutex<Progress>>>>>,
}

#[derive(Clone)]
enum Source {
    Files(FilesSink),
    Postgres(PostgresSink),
}

pub type Body = mpsc::Receiver<io::Result<Bytes>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Exports {
    pub fn new(keeper: Keeper, stopping: CancellationToken) -> Self {
        Self { keeper, stopping, jobs: Arc::default() }
    }

    pub fn progress(&self, id: &str) -> Option<Progress> {
        lock(&self.jobs).iter().map(|job| lock(job).clone()).find(|job| job.id == id)
    }

    /// Returns the export's ID and its bytes, which end with an error if it fails. Fails with a reason to try later.
    pub fn start(&self, plan: Plan) -> Result<(String, Body), String> {
        let (source, id) = (self.source()?, random::hex16());
        let is_copy = matches!(&source, Source::Files(files) if files.name == COPY);
        let note =
            is_copy.then(|| "this cloud can read only the last days again; query its sink for older events".to_owned());
        let progress = Arc::new(Mutex::new(Progress { id: id.clone(), note, ..Progress::default() }));
        let mut jobs = lock(&self.jobs);
        if jobs.iter().filter(|job| !lock(job).is_finished).count() >= RUNNING_MAX {
            return Err(format!("{RUNNING_MAX} exports are running; try again when one has finished"));
        }
        let (sender, body) = mpsc::channel(4);
        let job = Job { plan, exports: self.clone(), progress: progress.clone(), runtime: Handle::current(), sender };
        tasks::background_thread("export", move || job.run(&source))
            .map_err(|e| format!("cannot start a thread: {e}"))?;
        if let Some(oldest) = jobs.iter().position(|job| lock(job).is_finished).filter(|_| jobs.len() >= LISTED_MAX) {
            jobs.remove(oldest);
        }
        jobs.push_back(progress);
        Ok((id, body))
    }

    fn source(&self) -> Result<Source, String> {
        let config = self.keeper.config();
        let table =
            config.sinks.iter().find_map(|sink| if let Sink::Postgres(table) = sink { Some(table) } else { None });
        match (config.local_files(), table) {
            (Some(files), _) if files.name != COPY => Ok(Source::Files(files.clone())),
            (_, Some(table)) => Ok(Source::Postgres(table.clone())),
            (Some(copy), _) if self.keeper.history().is_some() => Ok(Source::Files(copy.clone())),
            _ => Err("this process cannot read the stored events; ask the one that keeps the history".to_owned()),
        }
    }
}

struct Job {
    plan: Plan,
    exports: Exports,
    progress: Arc<Mutex<Progress>>,
    runtime: Handle,
    sender: mpsc::Sender<io::Result<Bytes>>,
}

impl Job {
    fn run(&self, source: &Source) {
        let result = self.write(source, &mut BufWriter::with_capacity(64 << 10, self));
        lock(&self.progress).error = result.as_ref().err().map(ToString::to_string);
        lock(&self.progress).is_finished = true;
        // This breaks the connection, so that the client does not take the file for complete.
        let _ = result.map_err(|error| self.send(Err(error)));
    }

    fn send(&self, piece: io::Result<Bytes>) -> io::Result<()> {
        let sent = self.runtime.block_on(async {
            self.exports.stopping.run_until_cancelled(self.sender.send_timeout(piece, STALL_MAX)).await
        });
        sent.and_then(Result::ok)
            .ok_or_else(|| io::Error::other("the client has stopped reading, or the cloud is stopping"))
    }

    fn write(&self, source: &Source, out: &mut (dyn Write + Send)) -> io::Result<()> {
        let range = self.plan.from..self.plan.to;
        let mut table: Box<dyn Table> = match self.plan.format {
            Format::Csv => Box::new(Csv::new(out)?),
            Format::Parquet => Box::new(Parquet::new(out)?),
            Format::Ndjson => {
                self.events(
                    source,
                    |_, time, line| if range.contains(&time) { out.write_all(line).map(|()| 1) } else { Ok(0) },
                )?;
                return out.flush();
            }
        };
        self.events(source, |event, time, _| {
            let mut rows = Ok(0);
            series::readings(event, time, &mut |reading| {
                let is_wanted = self.plan.series.as_ref().is_none_or(|pattern| matches(pattern, reading.series));
                if let (Ok(before), true) = (&rows, is_wanted && range.contains(&reading.time)) {
                    rows = table.add(Row::new(event.gateway(), event.device(), &reading)).map(|()| before + 1);
                }
            });
            rows
        })?;
        table.finish()
    }

    /// Passes the events that match the filter to `take`, which returns the number of rows that it has written.
    fn events(
        &self,
        source: &Source,
        mut take: impl FnMut(&StoredEvent<'_>, Timestamp, &[u8]) -> io::Result<u64>,
    ) -> io::Result<()> {
        let Plan { filter, from, to, .. } = &self.plan;
        let finder = query::finder(filter.device.as_deref().unwrap_or_default());
        let mut take_line = |line: &[u8]| {
            if self.sender.is_closed() || self.exports.stopping.is_cancelled() {
                return Err(io::Error::other("the export was interrupted"));
            }
            let Some((event, time)) = finder.find(line).and_then(|_| StoredEvent::parse(line)) else { return Ok(()) };
            let (gateway, device, ty) = (Some(event.gateway()), Some(event.device()), Some(event.ty()));
            if filter.matches(FilterInput { lane: event.lane(), gateway, device, ty, line }) {
                let rows = take(&event, time, line)?;
                lock(&self.progress).rows += rows;
            }
            Ok(())
        };
        let files = match source {
            Source::Files(files) => files,
            Source::Postgres(table) => {
                let selection = RowSelection { from: *from, to: *to, device: filter.device.as_deref() };
                return postgres::scan(table, selection, (&self.runtime, &self.exports.stopping), take_line);
            }
        };
        let indexed =
            self.exports.keeper.history().and_then(|history| history.parts(from.unix_ms(), to.unix_ms() + 1).ok());
        let whole = || {
            stored::all_files(&files.dir)
                .map(|all| all.into_iter().map(|file| Part { start: 0, end: file.bytes, file }).collect())
        };
        let parts: Vec<Part> = indexed.map_or_else(whole, Ok)?;
        lock(&self.progress).total_bytes = parts.iter().map(|part| part.end - part.start).sum();
        for part in parts {
            part.read(&mut take_line).map_err(|e| io::Error::other(format!("{}: {e}", part.file.key())))?;
            lock(&self.progress).read_bytes += part.end - part.start;
        }
        Ok(())
    }
}

impl Write for &Job {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(Bytes::copy_from_slice(bytes))).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
