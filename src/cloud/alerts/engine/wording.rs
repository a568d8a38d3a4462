//! Words an alert for people at the moment when it is shown or sent: with today's names, and the newest value. `[pure]`
//!
//! A record keeps the summary with which it began or ended. That starts with "DEVICE on ID: ", with the gateway's
//! ID, or with neither if the alert is about the cloud.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::record::{Cause, Record};
use super::values::{ReportedValue, ago};
use super::{Gateways, Now};
use crate::audience::Audience;
use tidegate_api::alerts::{Alert, Key};
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::labels::{self, DeviceLabels};
use tidegate_control::state::reports::ReportedAlerts;
use tidegate_history::course::Course;
use tidegate_readings::rules::{When, quantity};
use tidegate_readings::series::{SeriesKey, SeriesTables};

/// The label with a device's name.
const NAME_LABEL: &str = "name";
/// A first notification within this time needs no remark on the age of its value.
const FRESH_MS: i64 = 60_000;
const REPORTED_BYTES_MAX: usize = 700;

/// The course of each alert's series, by the alert's key and start.
pub type Courses = BTreeMap<(Key, i64), Course>;

/// The facts that only the wording needs. They are not saved.
#[derive(Debug, Default)]
pub struct Wording {
    pub audience: Audience,
    pub courses: Courses,
    pub(super) tables: Arc<SeriesTables>,
    pub(super) device_labels: Arc<DeviceLabels>,
    /// By ID. A gateway that was locked out stays, so that the end of its alerts has its name.
    gateway_names: BTreeMap<String, String>,
    /// The last status of each gateway that has open episodes.
    reports: BTreeMap<String, ReportedAlerts>,
}

impl Wording {
    pub fn follow_gateways(&mut self, gateways: &Gateways) {
        let taken: BTreeSet<&str> =
            gateways.iter().map(|(id, gateway)| gateway.name.as_ref().unwrap_or(id).as_str()).collect();
        self.gateway_names.retain(|_, name| !taken.contains(name.as_str()));
        self.reports.clear();
        for (id, gateway) in gateways {
            self.follow_name(id, gateway.name.as_deref());
            if let Some(report) = gateway.alerts.as_ref().filter(|report| !report.status.open.is_empty()) {
                self.reports.insert(id.clone(), report.clone());
            }
        }
    }

    pub(super) fn follow_name(&mut self, id: &str, name: Option<&str>) {
        match name {
            Some(name) => self.gateway_names.insert(id.to_owned(), name.to_owned()),
            None => self.gateway_names.remove(id),
        };
    }

    /// Describes an episode as the gateway's last status has it. A gateway sends one at least daily.
    fn describe_reported(&self, gateway: &str, id: u64, now_ms: i64) -> Option<String> {
        let ReportedAlerts { status, received_ms } = self.reports.get(gateway)?;
        let episode = status.open.iter().find(|episode| u64::from_str_radix(&episode.id, 16) == Ok(id))?;
        let age = ago(i64::try_from(*received_ms).ok()?, now_ms);
        let mut text = format!("{} (as the gateway reported {age})", episode.summary);
        if let Some(worst) = episode.worst.as_ref().and_then(serde_json::Number::as_f64) {
            text += &format!("; the worst so far is {}", quantity(worst, episode.unit.as_deref()));
        }
        Some(shorten(&escape(&text), REPORTED_BYTES_MAX).into_owned())
    }

    /// Returns the alert of `record` as people get it. `is_news` is set for a first notification.
    pub(super) fn worded(&self, record: &Record, is_news: bool, now: Now) -> Alert {
        let mut alert = record.alert.clone();
        if let Some(summary) = self.with_newest_value(record, is_news, now) {
            alert.summary = summary;
        }
        self.named(alert)
    }

    /// Puts the names that people have given to the gateway, the device and the series into the summary.
    pub fn named(&self, mut alert: Alert) -> Alert {
        let Key { gateway, device, series, .. } = &alert.key;
        let gateway_name = self.gateway_names.get(gateway).unwrap_or(gateway);
        if let Some(finding) = finding_of(&alert) {
            let device_name = labels::of_device(&self.device_labels, gateway, device).get(NAME_LABEL).unwrap_or(device);
            let finding = match self.tables.definition(SeriesKey { gateway, device, series }).label {
                Some(label) if !series.is_empty() => relabel(finding, series, &escape(label)),
                _ => finding.to_owned(),
            };
            alert.summary = format!("{} on {gateway_name}: {finding}", escape(device_name));
        } else if let Some(rest) = alert.summary.strip_prefix(gateway.as_str()) {
            alert.summary = format!("{gateway_name}{rest}");
        }
        alert
    }

    /// Returns `None` if the summary can stay as it is.
    fn with_newest_value(&self, record: &Record, is_news: bool, now: Now) -> Option<String> {
        let Cause::Episode(source) = &record.cause else { return None };
        let Alert { key, since_ms, .. } = &record.alert;
        let finding = finding_of(&record.alert).filter(|_| record.is_firing())?;
        let reported = ReportedValue::parse(finding, &key.series)?;
        let fired_for_ms = now.elapsed_ms - record.changed_ms;
        let course = self.courses.get(&(key.clone(), *since_ms)).filter(|course| {
            let is_newer = course.newest.at_ms >= now.unix_ms - fired_for_ms;
            if reported.is_part_of(course) {
                // A death leaves the time of the last reading, which can be the one that fired.
                is_newer || reported.is_confirmed_by(course) || (!course.newest.has_value && !is_news)
            } else {
                is_newer && !source.is_local
            }
        });
        if is_news && fired_for_ms < FRESH_MS && course.is_none_or(|course| reported.is_all_of(course)) {
            return None;
        }
        let newer = match course {
            Some(course) => Some(format!("{} {}", key.series, reported.updated(course, now.unix_ms))),
            None => self.describe_reported(&key.gateway, source.id, now.unix_ms),
        };
        let finding = newer.unwrap_or_else(|| format!("{finding} (when it fired; no newer value is known)"));
        Some(format!("{} on {}: {finding}", key.device, key.gateway))
    }
}

/// Returns the summary for a record whose condition was seen to end. A gateway words the end of an episode itself.
pub fn resolution(Record { alert, cause, .. }: &Record) -> String {
    let summary = &alert.summary;
    let gateway = &alert.key.gateway;
    if let Some(name) = alert.key.failing_destination() {
        return format!("the receiver {name} works again");
    }
    match (cause, summary.split_once(": ").filter(|_| !alert.key.gateway.is_empty())) {
        (Cause::Episode(_), _) => summary.clone(),
        (Cause::Condition(When::Offline), _) => format!("{gateway} is online again"),
        (Cause::Condition(When::Gap), _) => format!("{gateway}: its audit has no open gap any more"),
        (_, Some((subject, problem))) => format!("{subject}: this problem is over: \"{problem}\""),
        (_, None) => format!("this problem is over: \"{summary}\""),
    }
}

/// Returns the summary without "DEVICE on ID: ", if the alert is about a device.
fn finding_of(Alert { key, summary, .. }: &Alert) -> Option<&str> {
    summary.strip_prefix(&format!("{} on {}: ", key.device, key.gateway))
}

/// Replaces the name of the series where it first begins a clause.
fn relabel(finding: &str, series: &str, label: &str) -> String {
    for (at, _) in finding.match_indices(series) {
        let before = &finding[..at];
        let after = &finding[at + series.len()..];
        if (at == 0 || before.trim_end().ends_with([',', ':', ';'])) && after.starts_with(' ') {
            return format!("{before}{label}{after}");
        }
    }
    finding.to_owned()
}
