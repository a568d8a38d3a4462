//! Measures how much is written to the gateway's disk, because writes wear out flash storage.
//!
//! The count is that of the block device. Linux charges the file system's journal to no process, and the journal can
//! be most of what a gateway causes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::lane::OutboxLane;
use super::metrics::OutboxMetrics;
use super::{DIR, metadata};
use tidegate_common::sys::machine;
use tidegate_common::sys::state_file::StateFormat;

/// Name of the file with the last run's statistics, which is read while the gateway is stopped.
const FILE: &str = "wear";
const FORMAT: StateFormat = StateFormat::new("wear", 1, 1024);

/// Minimum interval between reads of the kernel's write counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between saves of the statistics, which are also saved when the gateway stops.
const SAVE_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// Bytes after which the disk's write counter wraps around. A 32-bit kernel counts 512-byte sectors in 32 bits (`struct
/// disk_stats`).
const COUNTED_BYTES_MAX: u64 = 512 << 32;

/// Minimum uptime in seconds before per-day rates are reported.
const SECONDS_MIN: u64 = 60;

/// Disk write statistics since the gateway started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Wear {
    /// Length of the measured period, in seconds.
    pub seconds: u64,
    /// Bytes of the events that were stored in this period.
    pub events_bytes: u64,
    /// Bytes that reached the outbox's block device, also from the file system's journal and from other programs. If
    /// the system does not report them, this is `own_written_bytes`.
    pub written_bytes: Option<u64>,
    /// Write amplification: `own_written_bytes` divided by `events_bytes`.
    pub amplification: Option<f64>,
    /// `written_bytes`, extrapolated to one day.
    pub written_bytes_per_day: Option<u64>,
    /// Bytes that the gateway wrote to its files, in whole pages, or `None` if the system does not report it.
    pub own_written_bytes: Option<u64>,
    /// `own_written_bytes`, extrapolated to one day.
    pub own_written_bytes_per_day: Option<u64>,
}

impl Wear {
    fn new(seconds: u64, events_bytes: u64, written_bytes: Option<u64>, own_written_bytes: Option<u64>) -> Self {
        let daily = |bytes: u64| {
            let bytes = u128::from(bytes) * 86_400 / u128::from(seconds.max(1));
            u64::try_from(bytes).ok().filter(|_| seconds >= SECONDS_MIN)
        };
        // Round to two decimal places.
        let ratio = |written: u64| (written as f64 / events_bytes as f64 * 100.0).round() / 100.0;
        Self {
            seconds,
            events_bytes,
            written_bytes,
            amplification: own_written_bytes.filter(|_| events_bytes > 0).map(ratio),
            written_bytes_per_day: written_bytes.and_then(daily),
            own_written_bytes,
            own_written_bytes_per_day: own_written_bytes.and_then(daily),
        }
    }

    /// Reads the statistics that the gateway's last run saved in `data_dir`.
    pub fn of_last_run(data_dir: &Path) -> Option<Self> {
        metadata::read(FORMAT, &data_dir.join(DIR).join(FILE))
    }
}

/// Measures the disk writes during one run of the gateway.
#[derive(Debug)]
pub struct WearTracker {
    dir: PathBuf,
    started: Instant,
    /// Bytes that the process had written at `started`.
    written_before: u64,
    disk: Option<Mutex<DiskWriteCounter>>,
}

/// Accumulates the bytes written to the disk from the kernel's wrapping counter.
#[derive(Debug)]
struct DiskWriteCounter {
    /// The kernel counter's last value, in bytes.
    last_value: u64,
    written: u64,
}

impl DiskWriteCounter {
    /// Adds the increase of the kernel's write counter since the last reading, and returns the total in bytes.
    fn count(&mut self, value: u64) -> u64 {
        let anew = (value + COUNTED_BYTES_MAX).checked_sub(self.last_value);
        // The counter is read often, so a jump of over half its range means another disk rather than a wraparound.
        let anew = anew.filter(|more| *more < COUNTED_BYTES_MAX / 2);
        self.written += value.checked_sub(self.last_value).or(anew).unwrap_or(0);
        self.last_value = value;
        self.written
    }
}

/// The times at which the disk write statistics were last sampled and last saved to their file.
#[derive(Debug)]
pub struct WearSchedule {
    sampled: Instant,
    saved: Instant,
}

impl WearTracker {
    pub fn new(dir: PathBuf) -> Self {
        let disk =
            machine::disk_written_bytes(&dir).map(|last_value| Mutex::new(DiskWriteCounter { last_value, written: 0 }));
        Self { dir, started: Instant::now(), written_before: machine::process_written_bytes().unwrap_or(0), disk }
    }

    pub fn read(&self, lanes: &[Arc<OutboxLane>]) -> Wear {
        let events = lanes.iter().map(|lane| lane.committed_bytes.get()).sum();
        Wear::new(self.started.elapsed().as_secs(), events, self.written(), self.own_written())
    }

    fn written(&self) -> Option<u64> {
        self.disk_written().or_else(|| self.own_written())
    }

    fn own_written(&self) -> Option<u64> {
        Some(machine::process_written_bytes()?.saturating_sub(self.written_before))
    }

    fn disk_written(&self) -> Option<u64> {
        let mut disk = self.disk.as_ref()?.lock();
        Some(disk.count(machine::disk_written_bytes(&self.dir)?))
    }

    pub fn save(&self, lanes: &[Arc<OutboxLane>]) {
        // Not synced, because the statistics are not worth the extra wear.
        if let Err(e) = fs::write(self.dir.join(FILE), FORMAT.encode_json(&self.read(lanes))) {
            tracing::debug!(error = %e, "cannot save the disk wear statistics");
        }
    }

    pub fn schedule(&self) -> WearSchedule {
        WearSchedule { sampled: self.started, saved: self.started }
    }

    /// Updates the disk write metrics and saves the statistics, each when it is due.
    pub fn tick(&self, schedule: &mut WearSchedule, lanes: &[Arc<OutboxLane>], metrics: &OutboxMetrics) {
        if schedule.sampled.elapsed() < SAMPLE_INTERVAL {
            return;
        }
        schedule.sampled = Instant::now();
        for (metric, total) in
            [(&metrics.written_bytes, self.written()), (&metrics.own_written_bytes, self.own_written())]
        {
            metric.inc_by(total.unwrap_or(0).saturating_sub(metric.get()));
        }
        if schedule.saved.elapsed() >= SAVE_INTERVAL {
            schedule.saved = schedule.sampled;
            self.save(lanes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn daily_disk_wear_is_estimated_after_one_minute() {
        let wear = Wear::new(3600, 1_000, Some(10_000), Some(4_096));
        assert_eq!((wear.amplification, wear.written_bytes_per_day), (Some(4.1), Some(240_000)));
        assert_eq!(wear.own_written_bytes_per_day, Some(98_304));
        let wear = Wear::new(59, 0, Some(0), None);
        assert_eq!(
            (wear.amplification, wear.written_bytes_per_day, wear.own_written_bytes_per_day),
            (None, None, None)
        );
    }

    #[test]
    fn disk_write_counter_handles_32_bit_wraparound() {
        let mut disk = DiskWriteCounter { last_value: COUNTED_BYTES_MAX - 4096, written: 0 };
        assert_eq!([disk.count(COUNTED_BYTES_MAX - 512), disk.count(512), disk.count(1024)], [3584, 4608, 5120]);
        let mut disk = DiskWriteCounter { last_value: 1 << 30, written: 7 };
        assert_eq!([disk.count(0), disk.count(512)], [7, 519], "another disk's");
    }

    #[test]
    fn wear_file_keeps_its_format() {
        Sample::named("wear.json").check_state_file::<Wear>(FORMAT, Unknown::Ignored);
    }
}
