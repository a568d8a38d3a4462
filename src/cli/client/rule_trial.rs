//! `--dry-run`: shows how often rules would have fired in the last week.

use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::table::table;
use tidegate_api::gateways::Names;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{DryRun, DryRunRequest, PastEpisode, RuleOutcome};
use tidegate_common::event::Timestamp;
use tidegate_readings::rules::Rule;
use tidegate_readings::rules::WordedEpisode;

/// Prints the result, and returns the server's warnings.
pub fn run(cloud: &CloudClient, rules: Vec<Rule>) -> Result<Vec<String>, CliError> {
    let result: DryRun = cloud.post_once(Operation::DryRunRules, &DryRunRequest { rules })?;
    let DryRun { from_ms, to_ms, events, is_partial, items, warnings, .. } = result;
    print(&format!("nothing was changed; stored events from {} to {}: {events}\n\n", time(from_ms), time(to_ms)));
    let rows: Vec<_> = items.iter().map(|outcome| outcome_row(outcome, is_partial)).collect();
    print(&table(&["RULE", "EPISODES", "DEVICES", "TOTAL TIME"], &rows));
    let names = cloud.names()?;
    let longest: Vec<_> =
        items.iter().flat_map(|outcome| &outcome.longest).map(|past| episode_row(past, &names)).collect();
    if !longest.is_empty() {
        print(&format!("\n{}", table(&["LONGEST", "GATEWAY", "DEVICE", "SINCE", "LASTED", "SUMMARY"], &longest)));
    }
    Ok(warnings)
}

fn outcome_row(RuleOutcome { rule, episodes, devices, total_ms, .. }: &RuleOutcome, is_partial: bool) -> Vec<String> {
    if is_partial && *episodes == 0 {
        return vec![rule.clone(), "unknown".to_owned(), "-".to_owned(), "-".to_owned()];
    }
    let or_more = if is_partial { " or more" } else { "" };
    vec![rule.clone(), format!("{episodes}{or_more}"), devices.to_string(), duration(*total_ms)]
}

fn episode_row(PastEpisode { gateway, duration_ms, episode }: &PastEpisode, names: &Names) -> Vec<String> {
    let WordedEpisode { episode, summary } = episode;
    let lasted = duration(*duration_ms) + if episode.is_open() { " so far" } else { "" };
    let since = time(episode.since.unix_ms());
    vec![episode.rule.clone(), names.name_of(gateway), episode.device.clone(), since, lasted, summary.clone()]
}

fn time(unix_ms: i64) -> String {
    Timestamp::from_unix_ms(unix_ms / 1000 * 1000).to_string()
}

fn duration(ms: i64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}
