//! Says how fast history grows, and what its size limit has cut.

use std::collections::BTreeMap;

use super::database::Database;
use super::database::retention::CROWDED_MS;
use super::database::shares::{ENTRY_BYTES, GatewayShare};
use super::level::Level;
use super::{History, HistoryError};
use tidegate_store::forecast::history::{self as limit, HistoryGrowth};
use tidegate_store::forecast::{GROWTH_WINDOW_MS_MIN, Growth};

/// Maximum number of gateways that a sentence names.
const NAMED_MAX: usize = 10;
/// The share of their size that blocks keep in a file, until a level has files that tell.
const USUAL_CLOSING_RATIO: f64 = 0.3;

pub fn cuts(history: &History, gateway: Option<&str>) -> Result<Vec<String>, HistoryError> {
    let now_ms = history.clock.unix_ms();
    history.with_database(|database| {
        let shares = match gateway {
            Some(name) => Vec::from_iter(database.shares().get(name)?.map(|share| (name.to_owned(), share))),
            None => database.shares().all()?,
        };
        let mut crowded = Vec::new();
        let mut by_halvings = BTreeMap::<i64, Vec<&str>>::new();
        for (name, share) in &shares {
            if share.refused_ms.is_some_and(|refused_ms| (now_ms - refused_ms).abs() < CROWDED_MS) {
                crowded.push(name.as_str());
            }
            if share.halvings > 0 {
                by_halvings.entry(share.halvings).or_default().push(name);
            }
        }

        let remedy = limit::remedy(history.settings.max_bytes, database.allowed_bytes());
        let mut cuts = Vec::new();
        for (halvings, names) in by_halvings.iter().rev() {
            let kept = limit::describe_kept(longest_kept_ms(database), *halvings);
            cuts.push(format!("History has reached its size limit, and for {} it keeps {kept}; {remedy}", list(names)));
        }
        if !crowded.is_empty() {
            cuts.push(format!("History leaves out new devices or series of {}; {remedy}", list(&crowded)));
        }
        Ok(cuts)
    })
}

pub fn growth(history: &History) -> Result<HistoryGrowth, HistoryError> {
    let now_ms = history.clock.unix_ms();
    history.with_database(|database| {
        let kept_ms = longest_kept_ms(database);
        let mut growth = HistoryGrowth { kept_ms, bytes: database.used_bytes()? as f64, ..HistoryGrowth::default() };
        let mut ratios = [USUAL_CLOSING_RATIO; 3];
        for (ratio, level) in ratios.iter_mut().zip(Level::ALL) {
            *ratio = database.shares().closing_ratio(level)?.unwrap_or(*ratio).min(1.0);
        }
        for (_, share) in database.shares().all()? {
            for (recent_bytes, ratio) in share.level_bytes.into_iter().zip(ratios) {
                growth.entry_bytes += recent_bytes as f64 * (1.0 - ratio);
            }
            growth.entry_bytes += (share.entries * ENTRY_BYTES) as f64;
            let levels = growth_by_level(&share, ratios, kept_ms, now_ms);
            growth.gateway_bytes_max.push(levels.iter().map(|level| level.bytes_max).sum::<f64>().round());
            for (sum, level) in growth.levels.iter_mut().zip(levels) {
                sum.include(level);
            }
        }
        Ok(growth)
    })
}

fn longest_kept_ms(database: &Database) -> [i64; 3] {
    Level::ALL.map(|level| database.longest_kept_ms(level))
}

/// Returns how each level of one gateway would grow in files, without a size limit.
fn growth_by_level(
    share: &GatewayShare,
    closing_ratios: [f64; 3],
    longest_kept_ms: [i64; 3],
    now_ms: i64,
) -> [Growth; 3] {
    let age_ms = now_ms.saturating_sub(share.first_ms.unwrap_or(now_ms)).max(GROWTH_WINDOW_MS_MIN);
    let mut levels = [Growth::default(); 3];
    for (index, level) in Level::ALL.into_iter().enumerate() {
        let bytes = share.level_bytes[index].max(0) as f64 * closing_ratios[index] + share.closed_bytes[index] as f64;
        let kept_ms = limit::kept_ms(longest_kept_ms[index], share.halvings).unwrap_or(0);
        let covered_ms = age_ms.min(kept_ms + level.expiry_step_ms(kept_ms) / 2);
        let mut bytes_per_ms = bytes / covered_ms as f64;
        // The finer level follows a change of the rate sooner. Each bucket of this one has at least one of its buckets.
        if let Some(finer) = index.checked_sub(1) {
            let buckets_max = (level.step_ms / Level::ALL[finer].step_ms) as f64;
            bytes_per_ms = bytes_per_ms.max(levels[finer].bytes_per_ms / buckets_max);
        }
        levels[index] = Growth { bytes, bytes_per_ms, bytes_max: bytes_per_ms * longest_kept_ms[index] as f64 };
    }
    levels
}

/// Returns the names of the first few gateways, and the number of the others.
fn list(gateways: &[&str]) -> String {
    let named = gateways.iter().take(NAMED_MAX).map(|name| if name.is_empty() { "other producers" } else { name });
    let named = named.collect::<Vec<_>>().join(", ");
    match gateways.len().saturating_sub(NAMED_MAX) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}
