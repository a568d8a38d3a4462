//! Counts the series in history's catalog that alert rules select. No gateway is asked.

use std::time::{Duration, Instant};

use tidegate_api::rules::Watched;
use tidegate_config::labels;
use tidegate_control::state::alert_rules::RuleTargets;
use tidegate_control::state::membership::record::Profile;
use tidegate_history::{History, HistoryError};
use tidegate_readings::rules::Rule;

/// Time after which counting stops.
const TIME_MAX: Duration = Duration::from_secs(3);

/// Returns one count for each of `rules`. Blocks on disk I/O.
pub fn count(history: &History, targets: &RuleTargets, rules: &[Rule]) -> Result<Vec<Watched>, HistoryError> {
    let started = Instant::now();
    let no_profile = Profile::default();
    let mut counts = vec![Watched::default(); rules.len()];
    let mut last_id = i64::MIN;
    loop {
        let devices = history.devices_after(last_id)?;
        let Some(last) = devices.last() else { return Ok(counts) };
        last_id = last.id;
        for device in devices {
            if started.elapsed() >= TIME_MAX {
                return Ok(counts.into_iter().map(|watched| Watched { is_partial: true, ..watched }).collect());
            }
            let target = targets.gateways.get(&device.gateway);
            let profile = target.map_or(&no_profile, |target| &target.profile);
            let labels = labels::of_device(&targets.descriptions.labels, &device.gateway, &device.name);
            let selects = |rule: &Rule| {
                rule.selects_gateway(&device.gateway, &profile.groups)
                    && rule.selects_device(&device.name, &[labels, &profile.labels])
            };
            if !rules.iter().any(selects) {
                continue;
            }
            let mut names = history.series_names(device.id)?;
            // The series without a name stands for the whole device.
            names.retain(|name| !name.is_empty());
            names.push(String::new());
            for (rule, watched) in rules.iter().zip(&mut counts).filter(|(rule, _)| selects(rule)) {
                let found = names.iter().filter(|name| rule.selects_series(name)).count() as u64;
                if target.is_some() {
                    watched.count += found;
                } else {
                    watched.unreachable += found;
                }
            }
        }
    }
}
