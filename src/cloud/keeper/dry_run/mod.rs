//! Finds the episodes that alert rules would have had in the last week, from the stored events. It changes nothing.

use std::time::{Duration, Instant};

use self::lanes::MergedLanes;
use self::simulation::Simulation;
use crate::fleet::state::alert_rules::RuleTargets;
use crate::history::part::Part;
use crate::history::{History, HistoryError};
use tidegate_api::rules::DryRun;
use tidegate_common::event::Timestamp;
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::Rule;

mod lanes;
mod simulation;

/// Time after which a run ends early. Commands wait longer for an answer.
pub const TIME_MAX: Duration = Duration::from_secs(45);
const WEEK_MS: i64 = 7 * 86_400_000;
/// Maximum number of series and rules in all evaluators. They take about 100 MB.
const ENTRIES_MAX: usize = 200_000;

/// A limit that ends a run early.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Cutoff {
    #[error("the run has reached its limit of {} s", TIME_MAX.as_secs())]
    Time,
    #[error("the run has reached its limit of {ENTRIES_MAX} series and rules in memory")]
    Memory,
}

/// Blocks for up to [`TIME_MAX`].
pub fn run(history: &History, targets: &RuleTargets, rules: &[Rule], now_ms: i64) -> Result<DryRun, HistoryError> {
    let started = Instant::now();
    let week_ago_ms = now_ms - WEEK_MS;
    let mut parts = history.parts(i64::MIN, i64::MAX)?;
    parts.retain(|part| !part.file.dir.ends_with(EPISODES_LANE));
    let stored_from_ms = parts.iter().filter_map(|part| part.file.begun_ms()).min().unwrap_or(now_ms);
    // A device's slow clock gives a recent event an old time.
    let is_recent = |part: &Part| part.times.max_ms >= week_ago_ms || part.file.begun_ms() >= Some(week_ago_ms);
    parts.retain(is_recent);

    let mut simulation = Simulation::new(targets, rules, week_ago_ms..=now_ms);
    if !simulation.has_gateways() {
        parts.clear();
    }
    let mut lanes = MergedLanes::new(parts)?;
    let mut cutoff = None;
    while lanes.visit_next_frame(|line| simulation.observe(line))? {
        if started.elapsed() >= TIME_MAX {
            cutoff = Some(Cutoff::Time);
            break;
        }
        if simulation.entries() > ENTRIES_MAX {
            cutoff = Some(Cutoff::Memory);
            break;
        }
    }
    if cutoff.is_none() {
        simulation.advance_to_present();
    }

    let arrivals = simulation.arrivals();
    let from_ms = stored_from_ms.min(arrivals.min_ms).clamp(week_ago_ms, now_ms);
    let to_ms = if cutoff.is_some() { arrivals.max_ms.max(from_ms) } else { now_ms };
    let mut result = DryRun { from_ms, to_ms, is_cut_short: cutoff.is_some(), ..simulation.finish() };
    if from_ms > week_ago_ms {
        result.warnings.push(format!("the stored events cover less than a week: they begin at {}", time(from_ms)));
    }
    if let Some(cutoff) = cutoff {
        let end = time(to_ms);
        result.warnings.push(format!("{cutoff}, so it ends at {end}; try the rule with one gateway"));
    }
    Ok(result)
}

fn time(unix_ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(unix_ms / 1000 * 1000)
}
