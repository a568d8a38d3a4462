//! Finds the episodes that alert rules would have had in the last week, from the stored events. It changes nothing.

use std::ops::Range;
use std::time::{Duration, Instant};

use self::arrivals::Window;
use self::simulation::Simulation;
use tidegate_api::rules::DryRun;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_config::EPISODES_LANE;
use tidegate_control::state::alert_rules::RuleTargets;
use tidegate_history::{History, HistoryError};
use tidegate_readings::rules::Rule;
use tidegate_store::stored::loss::{self, Loss};
use tidegate_store::stored::scan::StoredEvents;
use tidegate_store::stored::{self, StoredFile};

mod arrivals;
mod simulation;

/// Time after which a run ends early. Commands wait longer for an answer.
const TIME_MAX: Duration = Duration::from_secs(45);
const DAY_MS: i64 = 86_400_000;
const WEEK_MS: i64 = 7 * DAY_MS;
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
    let week_ago_ms = now_ms - WEEK_MS;
    let mut files = stored::all_files(history.stored().dir())?;
    files.retain(|file| !file.dir.ends_with(EPISODES_LANE));
    let stored_from_ms = files.iter().filter_map(StoredFile::begun_ms).min().unwrap_or(now_ms);

    let mut simulation = Simulation::new(targets, rules, week_ago_ms..=now_ms);
    let mut losses = Vec::new();
    let cutoff = simulate(&mut simulation, history.stored(), week_ago_ms..now_ms + SKEW_MS_MAX + 1, &mut losses)?;
    if cutoff.is_none() {
        simulation.advance_to_present();
    }

    let arrivals = simulation.arrivals();
    let from_ms = stored_from_ms.min(arrivals.min_ms).clamp(week_ago_ms, now_ms);
    let to_ms = cutoff.map_or(now_ms, |(_, complete_ms)| complete_ms.clamp(from_ms, now_ms));
    let mut result = DryRun { from_ms, to_ms, is_cut_short: cutoff.is_some(), ..simulation.finish() };
    if from_ms > week_ago_ms {
        result.warnings.push(format!("the stored events cover less than a week: they begin at {}", time(from_ms)));
    }
    if let Some((cutoff, _)) = cutoff {
        let end = time(to_ms);
        result.warnings.push(format!("{cutoff}, so it ends at {end}; try the rule with one gateway"));
    }
    result.is_partial |= result.is_cut_short || !losses.is_empty();
    result.warnings.extend(loss::summarize(losses).iter().map(|loss| format!("the run may lack {loss}")));
    Ok(result)
}

/// Passes the events that arrived in `range_ms` to `simulation`. If a limit ends that early, returns it with the time
/// until which the events of all gateways were passed.
fn simulate(
    simulation: &mut Simulation<'_>,
    stored: &StoredEvents,
    range_ms: Range<i64>,
    losses: &mut Vec<Loss>,
) -> Result<Option<(Cutoff, i64)>, HistoryError> {
    let started = Instant::now();
    let gateways = simulation.gateways();
    if gateways.is_empty() {
        return Ok(None);
    }
    // The windows are the UTC days, like the folders.
    let days = range_ms.start.div_euclid(DAY_MS)..=range_ms.end.div_euclid(DAY_MS);
    let window = |day: i64| Window { gateways: &gateways, arrivals_ms: day * DAY_MS..(day + 1) * DAY_MS };
    let mut waiting: Vec<Window<'_>> = days.rev().map(window).collect();
    while let Some(window) = waiting.pop() {
        let complete_ms = waiting.iter().fold(window.arrivals_ms.start, |ms, other| ms.min(other.arrivals_ms.start));
        if started.elapsed() >= TIME_MAX {
            return Ok(Some((Cutoff::Time, complete_ms)));
        }
        let Some(lines) = window.read(stored, losses)? else {
            let Some([first, second]) = window.split() else { return Ok(Some((Cutoff::Memory, complete_ms))) };
            waiting.extend([second, first]);
            continue;
        };
        for line in lines {
            simulation.observe(&line);
            if simulation.entries() > ENTRIES_MAX {
                return Ok(Some((Cutoff::Memory, complete_ms)));
            }
        }
    }
    Ok(None)
}

fn time(unix_ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(unix_ms / 1000 * 1000)
}
