//! Deletes stored events beyond the operator's limits.
//!
//! The audit is part of a sink's checkpoint, so deleted events do not become missing.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::lane_monitor::LaneMonitor;
use super::sinks::postgres::{self, ExpiryError};
use super::stored::{self, StoredFile, inventory, listing};
use tidegate_cloud_config::{FilesSink, Sink};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::retention_clock::{DataAges, RetentionClock};
use tidegate_common::sys::tasks::Tasks;

/// The component under which a lane's status shows that old events cannot be deleted. No sink can have this name.
pub const PART: &str = "old events";
/// The component under which it shows that a jump of the clock holds deletion back.
pub const CLOCK_PART: &str = "system clock";

/// Interval at which the clock is watched. A wrong time that lasts less long is noticed only by the writes during it.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// A limit is enforced in steps of this share, because only completed files are deleted.
pub(super) const STEPS: u32 = 8;
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Maximum pause after a start or a failure. It is short, so that a single failure raises no alert.
const SHORT_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Interval between checks of a size limit, per MiB of it.
const INTERVAL_PER_MIB: Duration = Duration::from_millis(2);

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

/// Starts the task that keeps `clock` up to date, and shows its jumps as a problem of `monitor`. Blocks on disk I/O.
pub fn watch_clock(tasks: &Tasks, clock: Arc<RetentionClock>, monitor: Option<LaneMonitor>) {
    let show_jump = move || match (clock.jump(), &monitor) {
        (Some(jump), Some(monitor)) => monitor.set_problem(CLOCK_PART, jump.to_string()),
        (None, Some(monitor)) => monitor.clear_problem(CLOCK_PART),
        (_, None) => {}
    };
    // After a restart, an alert must not be resolved before the first look.
    show_jump();
    let stopping = tasks.stopping().clone();
    tasks.spawn_contained("retention clock", async move {
        while stopping.run_until_cancelled(tokio::time::sleep(CLOCK_INTERVAL)).await.is_some() {
            // The panic hook logs a panic.
            let _ = spawn_blocking(show_jump.clone()).await;
        }
    });
}

/// Starts the task that enforces the limits of `sink`. Several processes may do that at once.
///
/// A failure is a problem of each of the sink's lanes in `monitors`.
pub fn start(tasks: &Tasks, sink: &Sink, monitors: &[LaneMonitor], clock: &Arc<RetentionClock>) {
    let monitors = monitors.iter().filter(|monitor| monitor.sink() == sink.name()).cloned().collect();
    tasks.spawn_contained("retention", run(sink.clone(), monitors, clock.clone(), tasks.stopping().clone()));
}

async fn run(sink: Sink, monitors: Vec<LaneMonitor>, clock: Arc<RetentionClock>, stopping: CancellationToken) {
    let (keep_for, max_bytes) = match &sink {
        Sink::Files(files) => (files.keep_for, files.max_bytes),
        Sink::Postgres(table) => (table.keep_for, None),
        Sink::ClickHouse(_) | Sink::Mqtt(_) => (None, None),
    };
    let for_size = max_bytes.map(|max| INTERVAL_PER_MIB.saturating_mul(u32::try_from(max >> 20).unwrap_or(u32::MAX)));
    let Some(interval) = keep_for.map(|time| time / STEPS).into_iter().chain(for_size).min() else { return };
    let interval = interval.clamp(Duration::from_secs(1), INTERVAL_MAX);
    monitors.iter().for_each(|monitor| monitor.set_retention_pending(true));
    let mut pause = interval.min(SHORT_INTERVAL_MAX);
    while stopping.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let task_sink = sink.clone();
        let task_clock = clock.clone();
        let task_stopping = stopping.clone();
        let runtime = Handle::current();
        let deleting = spawn_blocking(move || delete(&task_sink, &task_clock, &runtime, &task_stopping));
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

fn delete(
    sink: &Sink,
    clock: &RetentionClock,
    runtime: &Handle,
    stopping: &CancellationToken,
) -> Result<(), RetentionError> {
    match sink {
        Sink::Files(files) => {
            delete_files(files, clock).map_err(|source| RetentionError::Files { dir: files.dir.clone(), source })
        }
        Sink::Postgres(table) => Ok(postgres::expire(table, &clock.ages(), runtime, stopping)?),
        Sink::ClickHouse(_) | Sink::Mqtt(_) => Ok(()),
    }
}

fn delete_files(config: &FilesSink, clock: &RetentionClock) -> io::Result<()> {
    let mut all = stored::all_files(&config.dir)?;
    // This comes after the listing, so that no new file lies in its future.
    let ages = clock.ages();
    restamp_future_files(&mut all, &ages);
    // A missing file is no longer missed once it would have been deleted.
    for dir in listing::lanes(&config.dir)? {
        let missing = inventory::damaged(&dir)?.into_iter().filter(|file| file.is_missing);
        all.extend(missing.map(|missing| StoredFile { bytes: 0, ..missing.file }));
    }
    let all = stored::sort_by_time(all, |file| ages.written_ms(file.written_ms));
    let mut bytes: u64 = all.iter().map(|file| file.bytes).sum();
    for file in all.iter().filter(|file| !file.is_open()) {
        let is_old = config.keep_for.is_some_and(|time| ages.age(file.written_ms) > time);
        if !is_old && config.max_bytes.is_none_or(|max| bytes <= max) {
            continue;
        }
        inventory::remove(file)?;
        bytes -= file.bytes;
        tracing::debug!(sink = config.name, file = %file.path().display(), "deleted a file beyond the sink's limits");
    }
    Ok(())
}

/// Lets the files from a clock that was ahead start to age.
fn restamp_future_files(all: &mut [StoredFile], ages: &DataAges) {
    for file in all.iter_mut().filter(|file| !file.is_open() && ages.is_in_future(file.written_ms)) {
        file.written_ms = ages.latest_ms;
        if let Err(error) = ages.restamp(&file.path()) {
            tracing::warn!(file = %file.path().display(), %error, "cannot correct the time of a file, so it is kept for longer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_limit_deletes_by_file_number_whatever_the_clock_said() {
        let dir = tempfile::tempdir().unwrap();
        let lane = dir.path().join("lane");
        std::fs::create_dir(&lane).unwrap();
        let (clock, _) = tidegate_common::sys::clock::Clock::set_to(1_800_000_000_000);
        let mut names = Vec::new();
        for (number, unix_s) in (1..).zip([1_700_000_000_u32, 2_000_000_000, 1_700_000_001, 5]) {
            let name = crate::sinks::files::file_name(1000 * i64::from(unix_s), number);
            let file = std::fs::File::create(lane.join(&name)).unwrap();
            file.set_len(100).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(unix_s.into())).unwrap();
            names.push(name);
        }
        let listed = || Vec::from_iter(stored::all_files(dir.path()).unwrap().into_iter().map(|file| file.name));
        assert_eq!(listed(), names);
        for file in &stored::all_files(dir.path()).unwrap()[..2] {
            stored::manifest::mark(file, "a test").unwrap();
        }
        std::fs::remove_file(lane.join(&names[0])).unwrap();

        let config = FilesSink { dir: dir.path().to_owned(), max_bytes: Some(200), ..FilesSink::default() };
        delete_files(&config, &RetentionClock::open(dir.path(), clock)).unwrap();
        assert_eq!(listed(), names[2..]);
        assert_eq!(inventory::damaged(&lane).unwrap(), [], "nobody misses a file beyond the limit");
    }
}
