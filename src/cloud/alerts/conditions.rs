//! Finds the conditions that no single event shows: of gateways, silent devices, the audit and the cloud's storage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::engine::Key;
use crate::fleet::Control;
use crate::fleet::views::gateway::GatewayCondition;
use crate::history::History;
use crate::store::lane_monitor::{LaneMonitor, blocking_problem};
use crate::store::retention::{self, Forecast};
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::cloud::FilesSink;
use tidegate_config::history::{AlertRule, When};

/// A device that has been silent for this long counts as removed.
const REMOVED_MS: i64 = 30 * 86_400_000;
const SILENT_DEVICES_MAX: u32 = 20_000;
/// How far history may be behind while silence is judged, in milliseconds.
const BEHIND_MS_MAX: i64 = 10_000;
const FORECAST_INTERVAL: Duration = Duration::from_secs(60);
const SUMMARY_BYTES_MAX: usize = 500;

pub struct Conditions {
    pub control: Control,
    pub monitors: Arc<[LaneMonitor]>,
    pub files: Vec<FilesSink>,
    /// The disks that are filling up, and when that was found.
    pub disks: Option<(Instant, Vec<(String, String)>)>,
}

/// The alerts that a rule should have now, with their summaries.
#[derive(Default)]
pub struct Found {
    pub active: BTreeMap<Key, String>,
    /// The gateways about which nothing can be said.
    pub unknown: Vec<String>,
}

impl Found {
    fn add(&mut self, rule: &AlertRule, [gateway, device, series]: [&str; 3], summary: &str) {
        if matches(&rule.gateway, gateway) {
            let key =
                Key { rule: rule.name.clone(), gateway: gateway.into(), device: device.into(), series: series.into() };
            self.active.insert(key, shorten(&escape(summary), SUMMARY_BYTES_MAX).into_owned());
        }
    }
}

/// Formats a time to the second.
fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms - ms.rem_euclid(1000))
}

impl Conditions {
    /// Returns what each rule finds, unless that cannot be known now. Blocks on disk I/O.
    pub fn check<'r>(&mut self, rules: &'r [AlertRule], history: &History, now_ms: i64) -> Vec<(&'r AlertRule, Found)> {
        let gateways = self.control.conditions();
        let of_rule = |rule: &'r AlertRule| {
            let mut found = Found::default();
            match rule.condition() {
                When::Value | When::Alarm => return None,
                When::Offline | When::Unhealthy => {
                    gateways.as_ref()?.iter().for_each(|condition| gateway(rule, condition, &mut found))
                }
                When::Silent => self.silent_devices(rule, (history, gateways.as_ref()?), now_ms, &mut found)?,
                When::Gap => self.gaps(rule, &mut found)?,
                When::DiskFull => {
                    self.disks(now_ms).iter().for_each(|(sink, what)| found.add(rule, ["", "", sink], what));
                    self.failed_retention(rule, &mut found);
                }
                When::NotStoring => self.stopped_storage(rule, history, &mut found),
            }
            Some((rule, found))
        };
        rules.iter().filter_map(of_rule).collect()
    }

    /// A device is silent only if its gateway has shown later that it delivers.
    fn silent_devices(
        &self,
        rule: &AlertRule,
        (history, gateways): (&History, &BTreeMap<String, GatewayCondition>),
        now_ms: i64,
        found: &mut Found,
    ) -> Option<()> {
        let is_current = history.progress().complete_ms.is_some_and(|ms| now_ms - ms < BEHIND_MS_MAX);
        (is_current && self.monitors.iter().all(|monitor| monitor.status().ready)).then_some(())?;
        let time_ms = i64::try_from(rule.duration().as_millis()).ok()?;
        let range = (now_ms - time_ms - REMOVED_MS, now_ms - time_ms);
        let mut delivering_ms = BTreeMap::new();
        for (gateway, device, seen_ms) in
            history.last_seen_in(range, (&rule.gateway, &rule.device), SILENT_DEVICES_MAX).ok()?
        {
            let shown_ms = *delivering_ms.entry(gateway.clone()).or_insert_with(|| match gateways.get(&gateway) {
                None => Some(now_ms),
                Some(name) if name.is_delivering => history.last_seen_of(&gateway).ok()?.max(name.last_seen_ms),
                Some(_) => None,
            });
            if shown_ms.is_some_and(|ms| ms - seen_ms > time_ms) {
                let subject = Key { gateway: gateway.clone(), device: device.clone(), ..Key::default() }.subject();
                found.add(rule, [&gateway, &device, ""], &format!("{subject} has sent nothing since {}", at(seen_ms)));
            }
        }
        found.unknown = delivering_ms.into_iter().filter(|(_, ms)| ms.is_none()).map(|(gateway, _)| gateway).collect();
        Some(())
    }

    fn gaps(&self, rule: &AlertRule, found: &mut Found) -> Option<()> {
        let (sink, mut missing) = (self.monitors.first()?.sink(), BTreeMap::<String, u64>::new());
        for monitor in self.monitors.iter().filter(|monitor| monitor.sink() == sink) {
            monitor.unavailable_reason().is_none().then_some(())?;
            for (gateway, events) in monitor.missing_by_gateway() {
                let sum = missing.entry(gateway).or_default();
                *sum = sum.saturating_add(events);
            }
        }
        for (gateway, events) in missing {
            found.add(
                rule,
                [&gateway, "", ""],
                &format!("{gateway}: {events} of its events are missing; run \"tidegate audit {gateway}\""),
            );
        }
        Some(())
    }

    fn disks(&mut self, now_ms: i64) -> &[(String, String)] {
        self.disks.take_if(|(at, _)| at.elapsed() > FORECAST_INTERVAL);
        let urgent = |sink: &FilesSink| {
            let forecast = Forecast::of(sink, now_ms).ok().filter(Forecast::is_urgent)?;
            let remedy = "add space, or set the sink's keep_for or max_bytes";
            Some((sink.name.clone(), format!("the disk of the sink {} {}; {remedy}", sink.name, forecast.describe())))
        };
        &self.disks.get_or_insert_with(|| (Instant::now(), self.files.iter().filter_map(urgent).collect())).1
    }

    fn failed_retention(&self, rule: &AlertRule, found: &mut Found) {
        for status in self.monitors.iter().map(LaneMonitor::status) {
            if let Some(problem) = status.problems.get(retention::PART) {
                found.add(rule, ["", "", &status.sink], &format!("the sink {} {}", status.sink, problem.text));
            }
        }
        // A restart does not end the alert, which names no gateway.
        if self.monitors.iter().any(LaneMonitor::is_retention_pending) {
            found.unknown.push(String::new());
        }
    }

    fn stopped_storage(&self, rule: &AlertRule, history: &History, found: &mut Found) {
        for status in self.monitors.iter().map(LaneMonitor::status).filter(|status| !status.ready) {
            let why = blocking_problem(&status).map_or("it is connecting", |problem| &problem.text);
            found.add(rule, ["", "", &status.sink], &format!("the sink {} is not storing events: {why}", status.sink));
        }
        if let Some(why) = history.progress().problem {
            found.add(rule, ["", "", "_history"], &format!("history and the alerts for devices have stopped: {why}"));
        }
    }
}

fn gateway(rule: &AlertRule, (name, gateway): (&String, &GatewayCondition), found: &mut Found) {
    let problems: Vec<&str> = gateway.problems.iter().map(|problem| problem.summary.as_str()).collect();
    match (rule.condition(), gateway.last_seen_ms) {
        (When::Offline, Some(last_seen_ms)) if !gateway.is_online => {
            found.add(
                rule,
                [name, "", ""],
                &format!("{name} is offline; its last report is from {}", at(last_seen_ms)),
            );
        }
        (When::Unhealthy, _) if !problems.is_empty() => {
            found.add(rule, [name, "", ""], &format!("{name}: {}", problems.join("; ")))
        }
        (When::Unhealthy, _) if !gateway.is_online => found.unknown.push(name.clone()),
        _ => {}
    }
}
