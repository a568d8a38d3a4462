//! Predicts how long the disks, the broker's retention and history last at the current rate.
//!
//! [`files`], [`broker`] and [`history`] say how each user of a disk grows. [`disk`] lets those of one disk grow together.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use self::broker::{MeasureError, Partition};
use self::disk::{Disk, Outlook};
use self::history::HistoryGrowth;
use tidegate_api::status::{Prediction, PredictionSubject};
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::sys::files::free_bytes;

pub mod broker;
mod disk;
mod files;
pub mod history;
#[cfg(test)]
mod tests;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;
/// Growth is measured over the last week, but at least over an hour.
pub const GROWTH_WINDOW_MS_MIN: i64 = HOUR_MS;
const GROWTH_WINDOW_MS_MAX: i64 = 7 * DAY_MS;

/// Data that grows at a steady rate up to a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Growth {
    pub bytes: f64,
    pub bytes_per_ms: f64,
    pub bytes_max: f64,
}

/// The measurements from which predictions are made.
pub struct Forecast<'c> {
    config: &'c CloudConfig,
    /// By the ID of their device. A directory that does not exist, or cannot be read, is on none.
    disks: BTreeMap<u64, Disk>,
    partitions: Result<Vec<Partition>, MeasureError>,
    history: Option<HistoryGrowth>,
    sink_limits: Vec<Prediction>,
}

impl Growth {
    pub fn include(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.bytes_per_ms += other.bytes_per_ms;
        self.bytes_max += other.bytes_max;
    }

    fn bytes_after(&self, time_ms: f64) -> f64 {
        (self.bytes + self.bytes_per_ms * time_ms).min(self.bytes_max.max(self.bytes))
    }
}

impl<'c> Forecast<'c> {
    /// Measures the files and the disks. `partitions` are those of [`broker::measure`]. Blocks on disk I/O.
    pub fn of(
        config: &'c CloudConfig,
        partitions: Result<Vec<Partition>, MeasureError>,
        history: Option<HistoryGrowth>,
        now_ms: i64,
    ) -> Self {
        let mut disks = BTreeMap::new();
        let mut sink_limits = Vec::new();
        for sink in &config.sinks {
            if let Sink::Files(sink) = sink
                && let Ok(growth) = files::measure(sink, now_ms)
                && let Some(disk) = disk_of(&mut disks, &sink.dir)
            {
                disk.sinks.push((sink.name.clone(), growth));
                sink_limits.extend(files::predict_limit(sink, growth));
            }
        }
        if config.is_embedded
            && let Ok(partitions) = &partitions
            && let Some(disk) = disk_of(&mut disks, &config.broker.dir)
        {
            disk.broker = Some(broker::growth(config, partitions));
        }
        if let Some(dir) = config.history_dir()
            && let Some(disk) = disk_of(&mut disks, &dir)
        {
            disk.history.clone_from(&history);
            disk.history_bytes_max = config.history.max_bytes;
        }
        Self { config, disks, partitions, history, sink_limits }
    }

    /// Returns the prediction for the disk of the files sink `name`, or `None` if it could not be measured.
    pub fn for_disk_of(&self, name: &str) -> Option<Prediction> {
        let disk = self.disks.values().find(|disk| disk.sinks.iter().any(|(sink, _)| sink == name))?;
        Some(disk.predict())
    }

    pub fn has_urgent_disk(&self) -> bool {
        self.disks.values().any(|disk| disk.predict().remedy.is_some())
    }

    /// Returns the predictions about the files sinks and their disks.
    pub fn for_sinks(&self) -> Vec<Prediction> {
        let disks = self.disks.values().filter(|disk| !disk.sinks.is_empty());
        disks.map(Disk::predict).chain(self.sink_limits.iter().cloned()).collect()
    }

    pub fn predictions(&self) -> Vec<Prediction> {
        let mut predictions = self.for_sinks();
        predictions.push(match &self.partitions {
            Ok(partitions) => {
                let room_bytes = self.disks.values().find_map(|disk| Some(disk.broker?.bytes + disk.free_bytes));
                broker::predict(self.config, partitions, room_bytes)
            }
            Err(error) => {
                let diagnosis = error.diagnosis();
                let remedy = diagnosis.remedy.as_deref().unwrap_or("check pulsar.admin");
                unknown(PredictionSubject::Broker, "the broker keeps events", &diagnosis.cause, remedy)
            }
        });
        let outlook = self.disks.values().find(|disk| disk.history.is_some()).map(Disk::outlook);
        if let Some((history, Outlook { history_limit, .. })) = self.history.as_ref().zip(outlook) {
            predictions.push(history.predict(self.config.history.max_bytes, history_limit));
        } else if self.config.history.enabled {
            predictions.push(unknown(
                PredictionSubject::History,
                "history lasts",
                "it does not answer",
                "read the server's log",
            ));
        }
        predictions
    }
}

fn disk_of<'d>(disks: &'d mut BTreeMap<u64, Disk>, dir: &Path) -> Option<&'d mut Disk> {
    let device = fs::metadata(dir).ok()?.dev();
    let free_bytes = free_bytes(dir).ok()? as f64;
    Some(disks.entry(device).or_insert_with(|| Disk { free_bytes, ..Disk::default() }))
}

fn unknown(subject: PredictionSubject, question: &str, cause: &str, remedy: &str) -> Prediction {
    Prediction { subject, text: format!("it is unknown how long {question}: {cause}"), remedy: Some(remedy.to_owned()) }
}

/// Returns a time such as "36 hours", rounded down.
fn in_words(time_ms: i64) -> String {
    let (unit_ms, unit) = if time_ms >= 2 * DAY_MS {
        (DAY_MS, "days")
    } else if time_ms >= 2 * HOUR_MS {
        (HOUR_MS, "hours")
    } else if time_ms >= 2 * MINUTE_MS {
        (MINUTE_MS, "minutes")
    } else {
        return "a minute".to_owned();
    };
    format!("{} {unit}", time_ms / unit_ms)
}

fn megabytes_per_day(bytes_per_ms: f64) -> String {
    // The sum of no rates is -0.
    format!("{:.1} MB a day", bytes_per_ms.abs() * DAY_MS as f64 / 1e6)
}
