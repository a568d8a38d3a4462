//! Measures how fast the lanes grow in the broker, and says how long its limits let it keep stored events.

use serde::Deserialize;

use super::{GROWTH_WINDOW_MS_MAX, GROWTH_WINDOW_MS_MIN, Growth, MINUTE_MS, in_words, megabytes_per_day};
use tidegate_api::status::{Prediction, PredictionSubject};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::duration::signed_millis;
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_readings::series::SET_CLOCK_MS_MIN;

/// Maximum number of a lane's partitions that are measured, each with a request of its own.
const PARTITIONS_MAX: u32 = 256;

/// One partition of a lane. `pulsar.retention_bytes` applies to each.
#[derive(Clone, Debug)]
pub struct Partition {
    pub(super) lane: String,
    pub(super) bytes: f64,
    pub(super) bytes_per_ms: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    partitions: u32,
}

/// The part of a topic's `internalStats` that says when its bytes arrived.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct InternalStats {
    total_size: u64,
    last_ledger_created_timestamp: Option<String>,
    /// Oldest first.
    ledgers: Vec<Ledger>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Ledger {
    /// Pulsar gives the size only of a closed ledger.
    size: u64,
    /// When it was closed, in Unix milliseconds. It is 0 or missing while the ledger is open.
    timestamp: i64,
}

/// Asks the admin API about the partitions of all lanes. Blocks.
pub fn measure(config: &CloudConfig, now_ms: i64) -> Result<Vec<Partition>, MeasureError> {
    if !config.is_embedded && !config.pulsar.has_admin() {
        return Err(MeasureError::NoAdmin);
    }
    let admin = config.pulsar.admin_client()?;
    let mut partitions = Vec::new();
    for lane in config.all_lanes() {
        let path = names::lane_topic(&config.pulsar.tenant, &lane.name).replacen("://", "/", 1);
        let metadata: Metadata = admin.get(&format!("{path}/partitions"))?.unwrap_or_default();
        for index in 0..metadata.partitions.min(PARTITIONS_MAX) {
            let request = format!("{}/internalStats", names::partition(&path, index));
            let stats: InternalStats = admin.get(&request)?.unwrap_or_default();
            let bytes_per_ms = stats.bytes_per_ms(config.pulsar.retention_bytes, now_ms);
            partitions.push(Partition { lane: lane.name.to_string(), bytes: stats.total_size as f64, bytes_per_ms });
        }
    }
    Ok(partitions)
}

#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnosis())]
pub enum MeasureError {
    NoAdmin,
    Admin(#[from] AdminError),
}

impl MeasureError {
    pub fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::NoAdmin => Diagnosis::new("pulsar.admin is not set", "set it to the address of the admin API"),
            Self::Admin(error) => error.diagnosis(),
        }
    }
}

/// Returns how the embedded broker grows while its disk has room.
pub(super) fn growth(config: &CloudConfig, partitions: &[Partition]) -> Growth {
    let mut sum = Growth::default();
    for &Partition { bytes, bytes_per_ms, .. } in partitions {
        let for_time = bytes_per_ms * config.pulsar.retention.as_millis() as f64;
        sum.include(Growth { bytes, bytes_per_ms, bytes_max: for_time.min(config.pulsar.retention_bytes as f64) });
    }
    Growth { bytes_max: sum.bytes_max.min(config.broker.disk_max as f64), ..sum }
}

/// `room_bytes` is what the embedded broker can have of its disk.
pub(super) fn predict(config: &CloudConfig, partitions: &[Partition], room_bytes: Option<f64>) -> Prediction {
    let bytes_per_ms: f64 = partitions.iter().map(|partition| partition.bytes_per_ms).sum();
    // Each limit has the time after which it deletes events, and its remedy. Without growth, that time is infinite.
    let mut limits = Vec::new();
    for partition in partitions {
        let remedy = format!("raise pulsar.retention_bytes, which the lane {} reaches first", partition.lane);
        limits.push((config.pulsar.retention_bytes as f64 / partition.bytes_per_ms, remedy));
    }
    if let Some(room_bytes) = room_bytes.filter(|_| bytes_per_ms > 0.0) {
        limits.push((config.broker.disk_max as f64 / bytes_per_ms, "raise broker.disk_max".to_owned()));
        limits.push((room_bytes / bytes_per_ms, "add space to the broker's disk".to_owned()));
    }

    let wanted_ms = signed_millis(config.pulsar.retention);
    let first = limits.into_iter().min_by(|(one_ms, _), (other_ms, _)| one_ms.total_cmp(other_ms));
    let (kept, remedy) = match first.filter(|(kept_ms, _)| *kept_ms < wanted_ms as f64) {
        Some((kept_ms, remedy)) => (
            format!("{} instead of {}", in_words(kept_ms as i64), in_words(wanted_ms)),
            Some(format!("{remedy}, or shorten pulsar.retention")),
        ),
        None => (in_words(wanted_ms), None),
    };
    let text = format!("the broker keeps stored events for {kept}, at {}", megabytes_per_day(bytes_per_ms));
    Prediction { subject: PredictionSubject::Broker, text, remedy }
}

impl InternalStats {
    /// `bytes_max` is the partition's size limit.
    pub(super) fn bytes_per_ms(&self, bytes_max: u64, now_ms: i64) -> f64 {
        let is_plausible = |time_ms: &i64| (SET_CLOCK_MS_MIN..=now_ms + SKEW_MS_MAX).contains(time_ms);
        // The end of a ledger, and the bytes that arrived after it.
        let mut start = None;
        let mut later_bytes = self.total_size;
        for ledger in &self.ledgers {
            later_bytes = later_bytes.saturating_sub(ledger.size);
            let is_before_window = ledger.timestamp <= now_ms - GROWTH_WINDOW_MS_MAX;
            if is_plausible(&ledger.timestamp) && (start.is_none() || is_before_window) {
                start = Some((ledger.timestamp, later_bytes));
            }
        }
        let created = self.last_ledger_created_timestamp.as_deref().and_then(|time| Timestamp::parse(time).ok());
        let created_ms = created.map(Timestamp::unix_ms).filter(is_plausible);
        let Some((since_ms, bytes)) = start.or(created_ms.map(|created_ms| (created_ms, self.total_size))) else {
            return 0.0;
        };
        // A partition at its limit may hold less than the usual window.
        let window_ms_min = if self.total_size >= bytes_max { MINUTE_MS } else { GROWTH_WINDOW_MS_MIN };
        bytes as f64 / (now_ms - since_ms).max(window_ms_min) as f64
    }
}
