//! Deletes stored events beyond the operator's limits, and predicts when the disk is full.
//!
//! The audit is part of a sink's checkpoint, so deleted events do not become missing.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::lane_monitor::LaneMonitor;
use super::sinks::postgres::{self, ExpiryError};
use super::stored::{self, StoredFile};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::cloud::{FilesSink, Sink};

/// The component under which a lane's status shows that old events cannot be deleted. No sink can have this name.
pub const PART: &str = "old events";

/// A limit is enforced in steps of this share, because only completed files are deleted.
const STEPS: u32 = 8;
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Maximum pause after a start or a failure. It is short, so that a single failure raises no alert.
const SHORT_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Interval between checks of a size limit, per MiB of it.
const INTERVAL_PER_MIB: Duration = Duration::from_millis(2);
/// The growth of the files is measured over the last week, but at least over an hour.
const GROWTH_WINDOW_MS_MIN: i64 = 3_600_000;
const GROWTH_WINDOW_MS_MAX: i64 = 7 * 86_400_000;
/// A disk that is full sooner than this is worth a warning.
const WARNING_TIME: Duration = Duration::from_secs(14 * 86_400);
const FREE_BYTES_MIN: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
enum RetentionError {
    #[error(
        "cannot delete the files beyond keep_for or max_bytes in {}: {source}; check the disk and the permissions",
        dir.display()
    )]
    Files { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    Postgres(#[from] ExpiryError),
}

/// Returns `config` with files that are completed often enough for its limits.
pub fn with_small_files(config: &FilesSink) -> FilesSink {
    FilesSink {
        rotate_bytes: config.rotate_bytes.min(config.max_bytes.map_or(u64::MAX, |max| max / u64::from(STEPS))),
        rotate_after: config.rotate_after.min(config.keep_for.map_or(Duration::MAX, |time| time / STEPS)),
        ..config.clone()
    }
}

/// Starts the task that enforces the limits of `sink`. Several processes may do that at once.
///
/// A failure is a problem of each of the sink's lanes in `monitors`.
pub fn start(tasks: &Tasks, sink: &Sink, monitors: &[LaneMonitor], clock: &Clock) {
    let monitors = monitors.iter().filter(|monitor| monitor.sink() == sink.name()).cloned().collect();
    tasks.spawn_contained("retention", run(sink.clone(), monitors, clock.clone(), tasks.stopping().clone()));
}

async fn run(sink: Sink, monitors: Vec<LaneMonitor>, clock: Clock, stopping: CancellationToken) {
    let (keep_for, max_bytes) = match &sink {
        Sink::Files(files) => (files.keep_for, files.max_bytes),
        Sink::Postgres(table) => (table.keep_for, None),
        Sink::ClickHouse(_) => (None, None),
    };
    let for_size = max_bytes.map(|max| INTERVAL_PER_MIB.saturating_mul(u32::try_from(max >> 20).unwrap_or(u32::MAX)));
    let Some(interval) = keep_for.map(|time| time / STEPS).into_iter().chain(for_size).min() else { return };
    let interval = interval.clamp(Duration::from_secs(1), INTERVAL_MAX);
    monitors.iter().for_each(|monitor| monitor.set_retention_pending(true));
    let mut pause = interval.min(SHORT_INTERVAL_MAX);
    while stopping.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let task_sink = sink.clone();
        let now_ms = clock.unix_ms();
        let task_stopping = stopping.clone();
        let runtime = Handle::current();
        let deleting = tokio::task::spawn_blocking(move || delete(&task_sink, now_ms, &runtime, &task_stopping));
        // The panic hook has logged a panic.
        let Ok(deleted) = deleting.await else { continue };
        if stopping.is_cancelled() {
            return;
        }
        for monitor in &monitors {
            match &deleted {
                Ok(()) => monitor.clear_problem(PART),
                Err(error) => monitor.set_problem(PART, error.to_string()),
            }
            monitor.set_retention_pending(false);
        }
        pause = if deleted.is_ok() { interval } else { interval.min(SHORT_INTERVAL_MAX) };
    }
}

fn delete(sink: &Sink, now_ms: i64, runtime: &Handle, stopping: &CancellationToken) -> Result<(), RetentionError> {
    match sink {
        Sink::Files(files) => {
            delete_files(files, now_ms).map_err(|source| RetentionError::Files { dir: files.dir.clone(), source })
        }
        Sink::Postgres(table) => Ok(postgres::expire(table, runtime, stopping)?),
        Sink::ClickHouse(_) => Ok(()),
    }
}

fn delete_files(config: &FilesSink, now_ms: i64) -> io::Result<()> {
    let mut all = stored::all_files(&config.dir)?;
    all.sort_by_key(|file| file.written_ms);
    let mut bytes: u64 = all.iter().map(|file| file.bytes).sum();
    for file in all.iter().filter(|file| !file.is_open) {
        let is_old =
            config.keep_for.is_some_and(|time| i128::from(now_ms - file.written_ms) > time.as_millis() as i128);
        if !is_old && config.max_bytes.is_none_or(|max| bytes <= max) {
            break;
        }
        files::remove_if_exists(&file.dir.join(&file.name))?;
        bytes -= file.bytes;
        tracing::debug!(sink = config.name, file = file.key(), "deleted a file beyond the sink's limits");
    }
    Ok(())
}

/// How a files sink fills its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forecast {
    pub free_bytes: u64,
    pub bytes_per_day: u64,
    /// `None` if nothing grows, or a limit is reached first.
    pub full_in: Option<Duration>,
}

impl Forecast {
    /// Blocks on disk I/O.
    pub fn of(config: &FilesSink, now_ms: i64) -> io::Result<Self> {
        Ok(Self::new(config, &stored::all_files(&config.dir)?, files::free_bytes(&config.dir)?, now_ms))
    }

    fn new(config: &FilesSink, all: &[StoredFile], free_bytes: u64, now_ms: i64) -> Self {
        let recent = || all.iter().filter(|file| now_ms - file.written_ms < GROWTH_WINDOW_MS_MAX);
        let since_ms = recent().map(|file| file.begun_ms().unwrap_or(file.written_ms)).min().unwrap_or(now_ms);
        let per_ms =
            recent().map(|file| file.bytes).sum::<u64>() as f64 / (now_ms - since_ms).max(GROWTH_WINDOW_MS_MIN) as f64;
        let limits =
            [config.max_bytes.map(|max| max as f64), config.keep_for.map(|time| time.as_millis() as f64 * per_ms)];
        let to_come = limits.into_iter().flatten().fold(f64::INFINITY, f64::min)
            - all.iter().map(|file| file.bytes).sum::<u64>() as f64;
        let full_in = Duration::try_from_secs_f64(free_bytes as f64 / per_ms / 1000.0).ok();
        Self {
            free_bytes,
            bytes_per_day: (per_ms * 86_400_000.0) as u64,
            full_in: full_in.filter(|_| to_come > free_bytes as f64),
        }
    }

    pub fn is_urgent(&self) -> bool {
        self.free_bytes < FREE_BYTES_MIN || self.full_in.is_some_and(|time| time < WARNING_TIME)
    }

    /// Describes the forecast, as in "is full in 12 days, at 80 MB a day with 960 MB free".
    pub fn describe(&self) -> String {
        let free = self.free_bytes / 1_000_000;
        let growth = self.bytes_per_day as f64 / 1e6;
        match self.full_in.map(|time| time.as_secs() / 3600) {
            _ if self.free_bytes < FREE_BYTES_MIN => format!("is full, with {free} MB free"),
            Some(hours @ ..48) => format!("is full in {hours} hours, at {growth:.1} MB a day with {free} MB free"),
            Some(hours @ ..87_600) => {
                format!("is full in {} days, at {growth:.1} MB a day with {free} MB free", hours / 24)
            }
            _ => format!("will not fill up, at {growth:.1} MB a day with {free} MB free"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::event::Timestamp;

    #[test]
    fn disk_is_full_when_the_growth_says_unless_a_limit_comes_first() {
        let now_ms = Timestamp::parse("2026-12-03T00:00:00Z").unwrap().unix_ms();
        let name = "2026-12-01T00-00-00Z-000001.ndjson.zst".to_owned();
        let all = [StoredFile { name, dir: "a".into(), bytes: 200_000_000, written_ms: now_ms, is_open: true }];
        let forecast = |config| Forecast::new(&config, &all, 1_010_000_000, now_ms);
        let unlimited = forecast(FilesSink::default());
        assert_eq!(unlimited.describe(), "is full in 10 days, at 100.0 MB a day with 1010 MB free");
        assert!(unlimited.is_urgent());
        for (days, max_bytes, is_urgent) in [(12, None, false), (13, None, true), (13, Some(1 << 30), false)] {
            let keep_for = Some(Duration::from_secs(days * 86_400));
            assert_eq!(forecast(FilesSink { keep_for, max_bytes, ..FilesSink::default() }).is_urgent(), is_urgent);
        }
    }
}
