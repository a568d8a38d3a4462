//! Checks the rules that no gateway can: those about gateways, gaps in the audit, and the cloud's own storage.
//!
//! A check returns [`Findings`]. The engine resolves each alert of the rule that they lack, unless they mark its
//! gateway or sink as unknown. A check that returns `None` changes no alert.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::audience::Audience;
use super::destination::Outcome;
use super::engine::{Findings, Gateways};
use super::message::to_whole_second;
use tidegate_api::alerts::Key;
use tidegate_api::damage::{self, Damage};
use tidegate_api::status::Prediction;
use tidegate_backup::BackupMonitor;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_clusters::ClusterMonitor;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::EPISODES_LANE;
use tidegate_control::Control;
use tidegate_fleet::health::PROBLEMS_MAX;
use tidegate_history::History;
use tidegate_readings::rules::{Rule, When};
use tidegate_store::compaction;
use tidegate_store::forecast::{Forecast, broker};
use tidegate_store::lane_monitor::{LaneMonitor, blocking_problem};
use tidegate_store::retention;

const FORECAST_INTERVAL: Duration = Duration::from_secs(60);
const SUMMARY_BYTES_MAX: usize = 500;
/// Stand in for a sink's name in the alerts about history, the backup, the clusters, and the reading of episodes.
const CLUSTERS_AS_SINK: &str = "_clusters";
const BACKUP_AS_SINK: &str = "_backup";
const HISTORY_AS_SINK: &str = "_history";
const EPISODES_AS_SINK: &str = "_episodes";
/// Does the same in the alert about a jump of the clock, which holds back the deletion in all sinks.
const CLOCK_AS_SINK: &str = "_clock";
/// Does the same in the alerts about damage.
const DAMAGE_AS_SINK: &str = "_damage";

#[derive(Clone)]
pub struct Conditions {
    pub(super) control: Control,
    monitors: Arc<[LaneMonitor]>,
    /// The name of the sink from which the episodes are read.
    followed_sink: String,
    disks: DiskForecasts,
    backup: BackupMonitor,
    clusters: ClusterMonitor,
}

/// The state of the fleet and of this process at one check.
pub struct Situation<'s> {
    /// `None` while this process does not receive all reports.
    pub gateways: Option<&'s Gateways>,
    /// `None` if history is off.
    pub history: Option<&'s History>,
    pub intake: &'s IntakeState,
    /// The name of each destination, with its last outcome.
    pub outcomes: &'s [(String, Option<Outcome>)],
    pub now_ms: i64,
}

/// The result of the last attempt to read the stored episodes.
#[derive(Clone, Debug, Default)]
pub enum IntakeState {
    #[default]
    Starting,
    CaughtUp(Instant),
    Failing(String),
}

impl Conditions {
    pub fn new(
        config: &CloudConfig,
        control: Control,
        monitors: Arc<[LaneMonitor]>,
        backup: BackupMonitor,
        clusters: ClusterMonitor,
    ) -> Self {
        let followed_sink = config.local_files().map(|sink| sink.name.clone()).unwrap_or_default();
        Self { control, monitors, followed_sink, disks: DiskForecasts::new(config), backup, clusters }
    }

    pub(super) fn audience(&self) -> Audience {
        Audience::of(&self.disks.config, &self.control)
    }

    /// Returns whether new episodes reach the files from which they are read.
    pub(super) fn is_storing_episodes(&self) -> bool {
        let is_followed =
            |monitor: &&LaneMonitor| monitor.sink() == self.followed_sink && **monitor.lane() == *EPISODES_LANE;
        self.monitors.iter().find(is_followed).is_some_and(|monitor| monitor.status().ready)
    }

    /// Returns `None` if the cloud cannot check `rule` now, or if gateways do that. Blocks on disk I/O.
    pub(super) fn check(&mut self, rule: &Rule, situation: &Situation<'_>) -> Option<Findings> {
        match rule.when {
            When::Value | When::Silent | When::Alarm => None,
            When::Offline => Some(offline_gateways(rule, situation.gateways?)),
            When::Unhealthy => Some(unhealthy_gateways(rule, situation.gateways?)),
            When::Gap => self.audit_gaps(rule, situation.gateways?),
            When::DiskFull => Some(self.full_disks(rule, situation)),
            When::NotStoring => Some(self.stopped_storage(rule, situation)),
            When::NotNotifying => Some(failing_destinations(rule, situation)),
        }
    }

    /// Every sink has its own audit of the same events, so only the first sink is checked.
    fn audit_gaps(&self, rule: &Rule, gateways: &Gateways) -> Option<Findings> {
        let first_sink = self.monitors.first()?.sink();
        let mut missing_by_gateway = BTreeMap::<String, u64>::new();
        for monitor in self.monitors.iter().filter(|monitor| monitor.sink() == first_sink) {
            if monitor.unavailable_reason().is_some() {
                return None;
            }
            for (gateway, stream) in monitor.missing_by_gateway() {
                let missing = missing_by_gateway.entry(gateway).or_default();
                *missing = missing.saturating_add(stream.missing);
            }
        }
        let mut findings = Findings::default();
        for (id, missing) in missing_by_gateway {
            let summary = format!("{id}: {missing} of its events are missing; run \"tidegate audit {id}\"");
            findings.add(rule, gateways.get(&id), gateway_key(rule, &id), one_line(&summary));
        }
        Some(findings)
    }

    /// Finds the sinks whose disk will soon be full, and those that cannot delete or compact their files.
    fn full_disks(&mut self, rule: &Rule, situation: &Situation<'_>) -> Findings {
        let mut findings = self.disks.check(rule, situation.history, situation.now_ms);
        // Everything is still stored, so healed damage is only a warning about the disk.
        add_damage(&mut findings, rule, |damage| damage.is_healed);
        for monitor in self.monitors.iter() {
            let status = monitor.status();
            if let Some(problem) = status.problems.get(retention::PART) {
                add_for_sink(&mut findings, rule, &status.sink, &format!("the sink {} {}", status.sink, problem.text));
            }
            if let Some(problem) = status.problems.get(compaction::PART) {
                add_for_sink(&mut findings, rule, &status.sink, &format!("the sink {}: {}", status.sink, problem.text));
            }
            if let Some(problem) = status.problems.get(retention::CLOCK_PART) {
                add_for_sink(&mut findings, rule, CLOCK_AS_SINK, &problem.text);
            }
            // After a restart, an alert must stay until the sink has tried to delete again.
            if monitor.is_retention_pending() {
                findings.unknown.extend([status.sink, CLOCK_AS_SINK.to_owned()]);
            }
        }
        findings
    }

    fn stopped_storage(&self, rule: &Rule, situation: &Situation<'_>) -> Findings {
        let mut findings = Findings::default();
        add_damage(&mut findings, rule, |damage| !damage.is_healed);
        if !damage::is_complete() {
            findings.unknown.insert(DAMAGE_AS_SINK.to_owned());
        }
        for status in self.monitors.iter().rev().map(LaneMonitor::status) {
            if !status.ready {
                let reason = blocking_problem(&status).map_or("it is connecting", |problem| &problem.text);
                let summary = format!("the sink {} is not storing events: {reason}", status.sink);
                add_for_sink(&mut findings, rule, &status.sink, &summary);
            }
        }
        if let Some(history) = situation.history.map(History::progress) {
            if let Some(problem) = &history.problem {
                add_for_sink(&mut findings, rule, HISTORY_AS_SINK, &format!("history has stopped: {problem}"));
            } else if history.complete_ms.is_none() {
                findings.unknown.insert(HISTORY_AS_SINK.to_owned());
            }
        }
        if let Some(problem) = self.backup.status().and_then(|status| status.problem) {
            add_for_sink(&mut findings, rule, BACKUP_AS_SINK, &format!("the backup has stopped: {problem}"));
        } else if self.backup.is_starting() {
            findings.unknown.insert(BACKUP_AS_SINK.to_owned());
        }
        if let Some(problem) = self.clusters.problems().first() {
            add_for_sink(&mut findings, rule, CLUSTERS_AS_SINK, &problem.text);
        } else if self.clusters.is_unsettled() {
            findings.unknown.insert(CLUSTERS_AS_SINK.to_owned());
        }
        match situation.intake {
            IntakeState::Starting => findings.unknown.extend([EPISODES_AS_SINK.to_owned()]),
            IntakeState::CaughtUp(_) => {}
            IntakeState::Failing(problem) => {
                let summary = format!("the alerts of devices are not notified: {problem}");
                add_for_sink(&mut findings, rule, EPISODES_AS_SINK, &summary);
            }
        }
        findings
    }
}

pub(super) fn offline_gateways(rule: &Rule, gateways: &Gateways) -> Findings {
    let mut findings = Findings::default();
    for (id, gateway) in gateways.iter().filter(|(_, gateway)| !gateway.is_online) {
        let summary = match gateway.last_seen_ms {
            Some(seen_ms) => format!("{id} is offline; its last report is from {}", to_whole_second(seen_ms)),
            None if gateway.is_unheard => format!("{id} has not reported since the server was restored"),
            None => format!("{id} joined at {}, and has never reported", to_whole_second(gateway.joined_ms)),
        };
        findings.add(rule, Some(gateway), gateway_key(rule, id), summary);
    }
    findings
}

pub(super) fn unhealthy_gateways(rule: &Rule, gateways: &Gateways) -> Findings {
    let mut findings = Findings::default();
    for (id, gateway) in gateways {
        for problem in &gateway.problems {
            let key = Key { series: escape(&problem.id()).to_string(), ..gateway_key(rule, id) };
            let separator = if problem.detail.is_empty() { "" } else { ": " };
            let summary = format!("{id}: {}{separator}{}", problem.summary, problem.detail);
            findings.add(rule, Some(gateway), key, one_line(&summary));
        }
        // A full report may have left problems out.
        if !gateway.is_online || gateway.lacks_health || gateway.problems.len() >= PROBLEMS_MAX {
            findings.unknown.insert(id.clone());
        }
    }
    findings
}

/// Adds one alert for all listed files that are `wanted`. It fires at once.
fn add_damage(findings: &mut Findings, rule: &Rule, wanted: fn(&Damage) -> bool) {
    let files: Vec<Damage> = damage::list().into_iter().filter(wanted).collect();
    let Some(Damage { file, text, remedy, is_healed }) = files.first() else { return };
    let subject = if *is_healed { "healed damage" } else { "damage" };
    let others = match files.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more, which \"tidegate doctor\" lists"),
    };
    add_for_sink(findings, rule, DAMAGE_AS_SINK, &format!("{subject} in {file}{others}: {text}; {remedy}"));
    findings.immediate.extend(findings.active.keys().filter(|key| key.series == DAMAGE_AS_SINK).cloned());
}

/// A failing destination is sent its own alert too. That tries it until it works, even if nothing else is due.
fn failing_destinations(rule: &Rule, situation: &Situation<'_>) -> Findings {
    let mut findings = Findings::default();
    for (name, outcome) in situation.outcomes {
        match outcome {
            Some(Outcome::Accepted) => {}
            Some(Outcome::Failed(error)) => {
                add_for_sink(&mut findings, rule, name, &format!("the receiver {name} fails: {error}"));
            }
            Some(Outcome::Withheld(_)) | None => findings.unknown.extend([name.clone()]),
        }
    }
    findings
}

fn gateway_key(rule: &Rule, gateway: &str) -> Key {
    Key { rule: rule.name.clone(), gateway: gateway.to_owned(), ..Key::default() }
}

/// An alert about a sink or a destination has its name in place of a series.
fn add_for_sink(findings: &mut Findings, rule: &Rule, sink: &str, summary: &str) {
    let key = Key { rule: rule.name.clone(), series: sink.to_owned(), ..Key::default() };
    findings.add(rule, None, key, one_line(summary));
}

fn one_line(summary: &str) -> String {
    shorten(&escape(summary), SUMMARY_BYTES_MAX).into_owned()
}

/// A cache of the forecasts for the disks of the files sinks. A forecast is slow, because it lists all stored files.
#[derive(Clone)]
struct DiskForecasts {
    config: Arc<CloudConfig>,
    /// The last forecast that has succeeded for each sink, with its remedy if it is urgent.
    forecasts: BTreeMap<String, Option<String>>,
    updated_at: Option<Instant>,
}

impl DiskForecasts {
    fn new(config: &CloudConfig) -> Self {
        Self { config: Arc::new(config.clone()), forecasts: BTreeMap::new(), updated_at: None }
    }

    fn check(&mut self, rule: &Rule, history: Option<&History>, now_ms: i64) -> Findings {
        let config = self.config.clone();
        let names = config.sinks.iter().filter(|sink| matches!(sink, Sink::Files(_))).map(Sink::name);
        let is_due = self.updated_at.is_none_or(|at| at.elapsed() > FORECAST_INTERVAL);
        if is_due || names.clone().any(|name| !self.forecasts.contains_key(name)) {
            self.updated_at = Some(Instant::now());
            let forecast = measure(&config, history, now_ms);
            for name in names.clone() {
                if let Some(Prediction { text, remedy, .. }) = forecast.for_disk_of(name) {
                    self.forecasts.insert(name.to_owned(), remedy.map(|remedy| format!("{text}; {remedy}")));
                }
            }
        }
        let mut findings = Findings::default();
        for name in names {
            match self.forecasts.get(name) {
                None => findings.unknown.extend([name.to_owned()]),
                Some(None) => {}
                Some(Some(summary)) => add_for_sink(&mut findings, rule, name, summary),
            }
        }
        findings
    }
}

/// Asks the embedded broker only if a disk seems to fill up soon. The broker can only delay that, by giving up its room.
fn measure<'c>(config: &'c CloudConfig, history: Option<&History>, now_ms: i64) -> Forecast<'c> {
    let growth = history.and_then(|history| history.growth().ok());
    let forecast = Forecast::of(config, Ok(Vec::new()), growth.clone(), now_ms);
    if config.is_embedded && forecast.has_urgent_disk() {
        return Forecast::of(config, broker::measure(config, now_ms), growth, now_ms);
    }
    forecast
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_cloud_config::FilesSink;

    /// Checks a sink whose forecast fails. `last` is the result of an earlier one.
    fn check_missing_disk(last: Option<&str>) -> Findings {
        let dir = tempfile::tempdir().unwrap();
        let sink = FilesSink { dir: dir.path().join("missing"), ..FilesSink::default() };
        let forecasts = last.map(|text| (sink.name.clone(), Some(text.to_owned()))).into_iter().collect();
        let config = Arc::new(CloudConfig { sinks: vec![Sink::Files(sink)], ..CloudConfig::default() });
        DiskForecasts { config, forecasts, updated_at: None }.check(&Rule::default(), None, 0)
    }

    #[test]
    fn failed_forecast_keeps_the_last_one() {
        let summaries: Vec<String> = check_missing_disk(Some("is full")).active.into_values().collect();
        assert!(summaries.len() == 1 && summaries[0].contains("is full"), "{summaries:?}");
    }

    #[test]
    fn failed_first_forecast_resolves_nothing() {
        assert_eq!(check_missing_disk(None).unknown, [FilesSink::default().name].into());
    }
}
