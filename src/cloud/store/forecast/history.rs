//! The rules of history's size limit, and what they will leave of it. History itself follows the same rules. `[pure]`
//!
//! A *halving* halves the time for which a gateway's values are kept, at every resolution.

use super::disk::HistoryLimit;
use super::{DAY_MS, Growth, in_words};
use tidegate_api::status::{Prediction, PredictionSubject};

/// One halving before this one, five years have become five hours. This one leaves only the last value of each series.
pub const HALVINGS_MAX: i64 = 14;
/// History may use this much even on a full disk.
const DISK_BYTES_MIN: u64 = 1 << 20;
/// Gateways that use at least this share of the largest one's bytes are cut with it. A fleet of equals is cut at once.
const LARGEST_RATIO: f64 = 0.9;
/// A cut that comes sooner than this is worth a warning.
const WARNING_MS: i64 = 365 * DAY_MS;

/// How history would grow without a size limit. The arrays have minutes, quarter hours and hours.
#[derive(Clone, Debug, Default)]
pub struct HistoryGrowth {
    /// The size of the database and its files.
    pub bytes: f64,
    /// The size of its devices and series, and what open periods take beyond their files.
    pub entry_bytes: f64,
    pub kept_ms: [i64; 3],
    pub levels: [Growth; 3],
    /// The size that the values of each gateway would reach.
    pub gateway_bytes_max: Vec<f64>,
}

/// Returns the size that history may have: `history.max_bytes`, and a quarter of the space that nothing else uses.
pub fn allowed_bytes(bytes_max: Option<u64>, peak_bytes: u64, free_bytes: u64) -> u64 {
    let quarter = (peak_bytes + free_bytes) / 4;
    // Others who fill the disk take nothing from history, which may be the only copy.
    quarter.max(peak_bytes).max(DISK_BYTES_MIN).min(bytes_max.unwrap_or(u64::MAX))
}

/// Returns whether a gateway with `bytes` is cut, if the largest one has `most_bytes`.
pub fn is_among_largest(bytes: f64, most_bytes: f64) -> bool {
    bytes >= most_bytes * LARGEST_RATIO
}

/// Returns what is left of `longest_ms`, or `None` if no values are kept.
pub fn kept_ms(longest_ms: i64, halvings: i64) -> Option<i64> {
    (halvings < HALVINGS_MAX).then(|| longest_ms >> halvings)
}

pub fn describe_kept(longest_ms: [i64; 3], halvings: i64) -> String {
    match longest_ms.map(|longest_ms| kept_ms(longest_ms, halvings).map(in_words)) {
        [Some(minutes), Some(quarter_hours), Some(hours)] => {
            format!("minutes for {minutes}, quarter hours for {quarter_hours} and hours for {hours}")
        }
        _ => "only the last values".to_owned(),
    }
}

/// Returns what would raise the limit beyond `allowed_bytes`.
pub fn remedy(bytes_max: Option<u64>, allowed_bytes: u64) -> &'static str {
    if bytes_max == Some(allowed_bytes) { "raise history.max_bytes" } else { "add space to its disk" }
}

impl HistoryGrowth {
    pub fn bytes_after(&self, time_ms: f64) -> f64 {
        self.entry_bytes + self.levels.iter().map(|level| level.bytes_after(time_ms)).sum::<f64>()
    }

    pub(super) fn predict(&self, bytes_max: Option<u64>, limit: Option<HistoryLimit>) -> Prediction {
        let subject = PredictionSubject::History;
        let halvings = limit.map(|limit| self.halvings_within(limit.bytes as f64)).unwrap_or_default();
        let most_halvings = halvings.iter().copied().max().unwrap_or(0);
        let kept = describe_kept(self.kept_ms, most_halvings);
        let Some(limit) = limit.filter(|_| most_halvings > 0) else {
            return Prediction { subject, text: format!("history has room to keep {kept}"), remedy: None };
        };
        let cut_gateways = halvings.iter().filter(|halvings| **halvings > 0).count();
        let text = format!(
            "history reaches its limit of {} MB in {}, and is then cut for {cut_gateways} of {} gateways, down to {kept}",
            limit.bytes / 1_000_000,
            in_words(limit.reached_in_ms),
            halvings.len()
        );
        let remedy = format!("{}, or shorten history.keep_for", remedy(bytes_max, limit.bytes));
        Prediction { subject, text, remedy: (limit.reached_in_ms < WARNING_MS).then_some(remedy) }
    }

    /// Returns the halvings of each gateway with which history stays within `limit_bytes`.
    fn halvings_within(&self, limit_bytes: f64) -> Vec<i64> {
        let mut sizes = self.gateway_bytes_max.clone();
        let mut halvings = vec![0; sizes.len()];
        while sizes.iter().sum::<f64>() > (limit_bytes - self.entry_bytes).max(0.0) {
            let most_bytes = sizes.iter().copied().fold(0.0, f64::max);
            for (bytes, halvings) in sizes.iter_mut().zip(&mut halvings) {
                if is_among_largest(*bytes, most_bytes) {
                    *halvings += 1;
                    *bytes = if *halvings < HALVINGS_MAX { *bytes / 2.0 } else { 0.0 };
                }
            }
        }
        halvings
    }
}
