//! Checks the rules that no single reading can trigger: those about gateways, silent devices, gaps in the audit, and
//! the cloud's own storage.
//!
//! A check returns [`Findings`]. The engine resolves each alert of the rule that they lack, unless they mark its
//! gateway as unknown. A check that returns `None` changes no alert.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::engine::Findings;
use super::message::to_whole_second;
use crate::fleet::Control;
use crate::fleet::views::problems::GatewayCondition;
use crate::history::{History, LastSeenFilter};
use crate::store::lane_monitor::{LaneMonitor, blocking_problem};
use crate::store::retention::{self, Forecast};
use tidegate_api::alerts::Key;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::CloudConfig;
use tidegate_config::cloud::{FilesSink, Sink};
use tidegate_config::history::{AlertRule, When};

/// A device that has been silent for this long counts as removed.
const REMOVED_MS: i64 = 30 * 86_400_000;
const SILENT_DEVICES_MAX: u32 = 20_000;
/// If history is further behind than this, a device may only seem to be silent.
const BEHIND_MS_MAX: i64 = 10_000;
const FORECAST_INTERVAL: Duration = Duration::from_secs(60);
const SUMMARY_BYTES_MAX: usize = 500;
/// Stands in for a sink's name in the alert about history itself.
const HISTORY_AS_SINK: &str = "_history";
/// Does the same in the alert about a jump of the clock, which holds back the deletion in all sinks.
const CLOCK_AS_SINK: &str = "_clock";

/// The condition of each gateway, by its name.
type Gateways = BTreeMap<String, GatewayCondition>;

#[derive(Clone)]
pub struct Conditions {
    control: Control,
    monitors: Arc<[LaneMonitor]>,
    disks: DiskForecasts,
}

impl Conditions {
    pub fn new(config: &CloudConfig, control: Control, monitors: Arc<[LaneMonitor]>) -> Self {
        Self { control, monitors, disks: DiskForecasts::new(config) }
    }

    /// Returns each rule with its findings. A rule that cannot be checked now is left out. Blocks on disk I/O.
    pub(super) fn check<'r>(
        &mut self,
        rules: &'r [AlertRule],
        history: &History,
        now_ms: i64,
    ) -> Vec<(&'r AlertRule, Findings)> {
        let gateways = self.control.views.conditions();
        let mut results = Vec::new();
        for rule in rules {
            if let Some(findings) = self.check_rule(rule, gateways.as_ref(), history, now_ms) {
                results.push((rule, findings));
            }
        }
        results
    }

    /// `gateways` is `None` while this process does not receive all reports.
    fn check_rule(
        &mut self,
        rule: &AlertRule,
        gateways: Option<&Gateways>,
        history: &History,
        now_ms: i64,
    ) -> Option<Findings> {
        match rule.condition() {
            // The engine applies these to each reading.
            When::Value | When::Alarm => None,
            When::Offline => Some(offline_gateways(rule, gateways?)),
            When::Unhealthy => Some(unhealthy_gateways(rule, gateways?)),
            When::Silent => self.silent_devices(rule, gateways?, history, now_ms),
            When::Gap => self.audit_gaps(rule),
            When::DiskFull => Some(self.full_disks(rule, now_ms)),
            When::NotStoring => Some(self.stopped_storage(rule, history)),
        }
    }

    /// A device counts as silent only if its gateway has been delivering for the rule's time after its last event.
    fn silent_devices(
        &self,
        rule: &AlertRule,
        gateways: &Gateways,
        history: &History,
        now_ms: i64,
    ) -> Option<Findings> {
        let is_history_current = history.progress().complete_ms.is_some_and(|ms| now_ms - ms < BEHIND_MS_MAX);
        let is_storing = self.monitors.iter().all(|monitor| monitor.status().ready);
        if !is_history_current || !is_storing {
            return None;
        }
        let silence_ms = super::rule::duration_ms(rule);
        let filter = LastSeenFilter {
            gateway_pattern: &rule.gateway,
            device_pattern: &rule.device,
            seen_ms: now_ms - silence_ms - REMOVED_MS..=now_ms - silence_ms,
            limit: SILENT_DEVICES_MAX,
        };
        let mut findings = Findings::default();
        let mut delivering_by_gateway = BTreeMap::new();
        for device in history.devices_last_seen(&filter).ok()? {
            let delivering_ms = *delivering_by_gateway
                .entry(device.gateway.clone())
                .or_insert_with(|| last_delivering_ms(&device.gateway, gateways, history, now_ms));
            let Some(delivering_ms) = delivering_ms else {
                findings.unknown_gateways.insert(device.gateway);
                continue;
            };
            if delivering_ms - device.seen_ms > silence_ms {
                let key = Key { device: device.name, ..gateway_key(rule, &device.gateway) };
                let summary = format!("{} has sent nothing since {}", key.subject(), to_whole_second(device.seen_ms));
                add_finding(&mut findings, rule, key, &summary);
            }
        }
        Some(findings)
    }

    /// Every sink has its own audit of the same events, so only the first sink is checked.
    fn audit_gaps(&self, rule: &AlertRule) -> Option<Findings> {
        let first_sink = self.monitors.first()?.sink();
        let mut missing_by_gateway = BTreeMap::<String, u64>::new();
        for monitor in self.monitors.iter().filter(|monitor| monitor.sink() == first_sink) {
            if monitor.unavailable_reason().is_some() {
                return None;
            }
            for (gateway, missing_in_lane) in monitor.missing_by_gateway() {
                let missing = missing_by_gateway.entry(gateway).or_default();
                *missing = missing.saturating_add(missing_in_lane);
            }
        }
        let mut findings = Findings::default();
        for (gateway, missing) in missing_by_gateway {
            let summary = format!("{gateway}: {missing} of its events are missing; run \"tidegate audit {gateway}\"");
            add_finding(&mut findings, rule, gateway_key(rule, &gateway), &summary);
        }
        Some(findings)
    }

    /// Finds the sinks whose disk will soon be full, and those that cannot delete their old events.
    fn full_disks(&mut self, rule: &AlertRule, now_ms: i64) -> Findings {
        let mut findings = Findings::default();
        for (sink, forecast) in self.disks.urgent(now_ms) {
            let summary =
                format!("the disk of the sink {sink} {forecast}; add space, or set the sink's keep_for or max_bytes");
            add_finding(&mut findings, rule, sink_key(rule, sink), &summary);
        }
        for status in self.monitors.iter().map(LaneMonitor::status) {
            if let Some(problem) = status.problems.get(retention::PART) {
                let summary = format!("the sink {} {}", status.sink, problem.text);
                add_finding(&mut findings, rule, sink_key(rule, &status.sink), &summary);
            }
            if let Some(problem) = status.problems.get(retention::CLOCK_PART) {
                add_finding(&mut findings, rule, sink_key(rule, CLOCK_AS_SINK), &problem.text);
            }
        }
        // After a restart, an alert must stay until the sink has tried to delete again.
        if self.monitors.iter().any(LaneMonitor::is_retention_pending) {
            findings.mark_sinks_unknown();
        }
        findings
    }

    fn stopped_storage(&self, rule: &AlertRule, history: &History) -> Findings {
        let mut findings = Findings::default();
        for status in self.monitors.iter().map(LaneMonitor::status) {
            if !status.ready {
                let reason = blocking_problem(&status).map_or("it is connecting", |problem| &problem.text);
                let summary = format!("the sink {} is not storing events: {reason}", status.sink);
                add_finding(&mut findings, rule, sink_key(rule, &status.sink), &summary);
            }
        }
        if let Some(problem) = history.progress().problem {
            let summary = format!("history and the alerts for devices have stopped: {problem}");
            add_finding(&mut findings, rule, sink_key(rule, HISTORY_AS_SINK), &summary);
        }
        findings
    }
}

fn offline_gateways(rule: &AlertRule, gateways: &Gateways) -> Findings {
    let mut findings = Findings::default();
    for (name, gateway) in gateways {
        // A gateway without a time is locked out, and is not expected to report.
        if !gateway.is_online
            && let Some(last_seen_ms) = gateway.last_seen_ms
        {
            let summary = format!("{name} is offline; its last report is from {}", to_whole_second(last_seen_ms));
            add_finding(&mut findings, rule, gateway_key(rule, name), &summary);
        }
    }
    findings
}

fn unhealthy_gateways(rule: &AlertRule, gateways: &Gateways) -> Findings {
    let mut findings = Findings::default();
    for (name, gateway) in gateways {
        if !gateway.problems.is_empty() {
            let problems: Vec<&str> = gateway.problems.iter().map(|problem| problem.summary.as_str()).collect();
            let summary = format!("{name}: {}", problems.join("; "));
            add_finding(&mut findings, rule, gateway_key(rule, name), &summary);
        } else if !gateway.is_online {
            findings.unknown_gateways.insert(name.clone());
        }
    }
    findings
}

/// Returns the last time at which `gateway` is known to have been delivering, or `None` if it is not delivering now.
fn last_delivering_ms(gateway: &str, gateways: &Gateways, history: &History, now_ms: i64) -> Option<i64> {
    let Some(condition) = gateways.get(gateway) else {
        // A producer that sends no reports is assumed to deliver.
        return Some(now_ms);
    };
    if !condition.is_delivering {
        return None;
    }
    let last_event_ms = history.gateway_seen_ms(gateway).ok()?;
    last_event_ms.max(condition.last_seen_ms)
}

fn gateway_key(rule: &AlertRule, gateway: &str) -> Key {
    Key { rule: rule.name.clone(), gateway: gateway.to_owned(), ..Key::default() }
}

/// An alert about a sink has the sink's name in place of a series.
fn sink_key(rule: &AlertRule, sink: &str) -> Key {
    Key { rule: rule.name.clone(), series: sink.to_owned(), ..Key::default() }
}

/// Adds an active alert, unless the rule does not watch its gateway.
fn add_finding(findings: &mut Findings, rule: &AlertRule, key: Key, summary: &str) {
    if matches(&rule.gateway, &key.gateway) {
        let summary = shorten(&escape(summary), SUMMARY_BYTES_MAX).into_owned();
        findings.active.insert(key, summary);
    }
}

/// A cache of the files sinks whose disks are filling up. A forecast is slow, because it lists all stored files.
#[derive(Clone)]
struct DiskForecasts {
    sinks: Vec<FilesSink>,
    /// The forecasts in words, by the sink's name.
    urgent: BTreeMap<String, String>,
    updated_at: Option<Instant>,
}

impl DiskForecasts {
    fn new(config: &CloudConfig) -> Self {
        let mut sinks = Vec::new();
        for sink in &config.sinks {
            if let Sink::Files(files) = sink {
                sinks.push(files.clone());
            }
        }
        Self { sinks, urgent: BTreeMap::new(), updated_at: None }
    }

    fn urgent(&mut self, now_ms: i64) -> &BTreeMap<String, String> {
        if self.updated_at.is_none_or(|at| at.elapsed() > FORECAST_INTERVAL) {
            self.update(now_ms);
        }
        &self.urgent
    }

    fn update(&mut self, now_ms: i64) {
        self.updated_at = Some(Instant::now());
        for sink in &self.sinks {
            // A failed forecast leaves the last one in place, so that it does not resolve an alert.
            let Ok(forecast) = Forecast::of(sink, now_ms) else { continue };
            if forecast.is_urgent() {
                self.urgent.insert(sink.name.clone(), forecast.describe());
            } else {
                self.urgent.remove(&sink.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_forecast_keeps_the_last_one() {
        let dir = tempfile::tempdir().unwrap();
        let sink = FilesSink { dir: dir.path().join("missing"), ..FilesSink::default() };
        let urgent = BTreeMap::from([(sink.name.clone(), "is full".to_owned())]);
        let mut disks = DiskForecasts { sinks: vec![sink], urgent: urgent.clone(), updated_at: None };

        assert_eq!(disks.urgent(0), &urgent);
    }
}
