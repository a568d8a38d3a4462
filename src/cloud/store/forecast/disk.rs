//! Lets the sinks, the embedded broker and history grow together on one disk. `[pure]`
//!
//! Only the sinks can fill a disk. History stops growing before that, and the broker deletes stored events early.

use super::history::{self, HistoryGrowth};
use super::{DAY_MS, Growth, MINUTE_MS, in_words, megabytes_per_day};
use tidegate_api::status::{Prediction, PredictionSubject};

/// A disk that is full sooner than this is worth a warning.
const WARNING_MS: i64 = 14 * DAY_MS;
const FREE_BYTES_MIN: f64 = (16 << 20) as f64;
/// The forecast ends after the longest time for which history can be kept.
const HORIZON_MS: f64 = (7300 * DAY_MS) as f64;
/// Each moment that the forecast looks at is this much later than the one before.
const STEP_FACTOR: f64 = 1.005;

#[derive(Debug, Default)]
pub struct Disk {
    pub free_bytes: f64,
    /// The files sinks, with their names.
    pub sinks: Vec<(String, Growth)>,
    pub broker: Option<Growth>,
    pub history: Option<HistoryGrowth>,
    /// `history.max_bytes`.
    pub history_bytes_max: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Outlook {
    /// `None` if nothing grows, or the limits are reached first.
    pub full_in_ms: Option<i64>,
    /// `None` if history always has room.
    pub history_limit: Option<HistoryLimit>,
}

#[derive(Clone, Copy, Debug)]
pub struct HistoryLimit {
    pub reached_in_ms: i64,
    pub bytes: u64,
}

impl Disk {
    pub fn outlook(&self) -> Outlook {
        let sinks_after = |time_ms| self.sinks.iter().map(|(_, sink)| sink.bytes_after(time_ms)).sum::<f64>();
        let broker = self.broker.unwrap_or_default();
        let mut history_bytes = self.history.as_ref().map_or(0.0, |history| history.bytes);
        let room_bytes = self.free_bytes + sinks_after(0.0) + broker.bytes + history_bytes;

        let mut outlook = Outlook::default();
        let mut time_ms = MINUTE_MS as f64;
        while time_ms < HORIZON_MS {
            let left_bytes = room_bytes - sinks_after(time_ms) - history_bytes;
            if let Some(history) = self.history.as_ref().filter(|_| outlook.history_limit.is_none()) {
                let free_bytes = (left_bytes - broker.bytes_after(time_ms)) as u64;
                let allowed_bytes = history::allowed_bytes(self.history_bytes_max, history_bytes as u64, free_bytes);
                let wanted_bytes = history.bytes_after(time_ms);
                if wanted_bytes > allowed_bytes as f64 {
                    outlook.history_limit = Some(HistoryLimit { reached_in_ms: time_ms as i64, bytes: allowed_bytes });
                }
                history_bytes = history_bytes.max(wanted_bytes.min(allowed_bytes as f64));
            }
            if left_bytes < 0.0 {
                outlook.full_in_ms = Some(time_ms as i64);
                break;
            }
            time_ms *= STEP_FACTOR;
        }
        outlook
    }

    /// Says when the disk is full, as in "is full in 12 days, at 80.0 MB a day with 960 MB free".
    pub fn predict(&self) -> Prediction {
        let names: Vec<&str> = self.sinks.iter().map(|(name, _)| name.as_str()).collect();
        let disk = format!("the disk of the sink {}", names.join(" and the sink "));
        let free = format!("{} MB free", self.free_bytes as u64 / 1_000_000);
        let rate = megabytes_per_day(self.sinks.iter().map(|(_, sink)| sink.bytes_per_ms).sum());
        let full_in_ms = self.outlook().full_in_ms;
        let is_full = self.free_bytes < FREE_BYTES_MIN;
        let text = match full_in_ms {
            _ if is_full => format!("{disk} is full, with {free}"),
            Some(time_ms) => format!("{disk} is full in {}, at {rate} with {free}", in_words(time_ms)),
            None => format!("{disk} will not fill up, at {rate} with {free}"),
        };
        let is_urgent = is_full || full_in_ms.is_some_and(|time_ms| time_ms < WARNING_MS);
        let remedy = is_urgent.then(|| "add space, or set the sink's keep_for or max_bytes".to_owned());
        Prediction { subject: PredictionSubject::Disk, text, remedy }
    }
}
