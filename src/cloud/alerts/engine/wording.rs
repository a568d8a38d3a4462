//! Words an alert for people at the moment when it is shown or sent: with today's names, and the newest value. `[pure]`
//!
//! Architecture invariant: records keep only [`Facts`], and no code reads the sentences that are made here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::record::{Cause, EpisodeSource, Record};
use super::values::{ValueUpdate, ago, duration};
use super::{Gateways, Now};
use crate::audience::Audience;
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_common::sys::text::escape;
use tidegate_config::labels::{self, DeviceLabels};
use tidegate_control::state::reports::ReportedAlerts;
use tidegate_history::course::Course;
use tidegate_readings::rules::{Episode, Observation, extend_silence};
use tidegate_readings::series::{SeriesKey, SeriesTables};

/// The label with a device's name.
const NAME_LABEL: &str = "name";
/// A first notification within this time needs no remark on the age of its value.
const FRESH_MS: i64 = 60_000;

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

    /// Returns the alert of `record` as people get it. `is_news` is set for a first notification.
    pub(super) fn worded(&self, record: &Record, is_news: bool, now: Now) -> Alert {
        let mut finding = self.describe(&record.alert);
        if let (Cause::Episode(source), Facts::Episode { episode }) = (&record.cause, &record.alert.facts) {
            if record.is_firing() && matches!(episode.observation, Observation::Silence { .. }) {
                let known_ms = record.alert.stale_since_ms.unwrap_or(now.unix_ms);
                finding = self.describe_episode(&record.alert.key, episode, Some(known_ms));
            } else if record.is_firing() {
                finding = self.describe_newest(record, episode, is_news, now).unwrap_or(finding);
            } else if let Some(of_all_episodes) = describe_worst_values(source, episode) {
                finding = Episode { worst: None, ..(**episode).clone() }.describe(self.label(&record.alert.key));
                finding += &of_all_episodes;
            }
        }
        self.with_names(record.alert.clone(), finding)
    }

    /// Words an alert from its facts alone.
    pub fn named(&self, alert: Alert) -> Alert {
        let finding = self.describe(&alert);
        self.with_names(alert, finding)
    }

    fn with_names(&self, alert: Alert, finding: String) -> Alert {
        let Key { gateway, device, .. } = &alert.key;
        let gateway_name = escape(self.gateway_names.get(gateway).unwrap_or(gateway));
        let device_name = labels::of_device(&self.device_labels, gateway, device).get(NAME_LABEL).unwrap_or(device);
        let device_name = escape(device_name).into_owned();
        let summary = match alert.facts {
            Facts::Episode { .. } => format!("{device_name} on {gateway_name}: {finding}"),
            Facts::Offline { .. } | Facts::Unheard | Facts::NeverReported { .. } => format!("{gateway_name} {finding}"),
            _ if gateway.is_empty() => finding.clone(),
            _ => format!("{gateway_name}: {finding}"),
        };
        Alert { summary, finding, device_name, ..alert }
    }

    fn describe(&self, Alert { key, facts, state, until_ms, unwatched_because, .. }: &Alert) -> String {
        let is_resolved = *state == State::Resolved;
        let finding = match facts {
            Facts::Episode { episode } => {
                // If the server has ended the alert, nobody has watched the series up to that time.
                self.describe_episode(key, episode, until_ms.filter(|_| !episode.is_open()))
            }
            Facts::Offline { .. } | Facts::Unheard | Facts::NeverReported { .. } if is_resolved => {
                "is online again".to_owned()
            }
            Facts::Offline { for_ms } => format!("is offline; its last report is {} old", duration(*for_ms)),
            Facts::Unheard => "has not reported since the server was restored".to_owned(),
            Facts::NeverReported { for_ms } => format!("joined {} ago, and has never reported", duration(*for_ms)),
            Facts::Gap { .. } if is_resolved => "its audit has no open gap any more".to_owned(),
            Facts::Gap { missing } => {
                format!("{missing} of its events are missing; run \"tidegate audit {}\"", escape(&key.gateway))
            }
            Facts::Problem { text } if is_resolved => match key.failing_destination() {
                Some(name) => format!("the receiver {name} works again"),
                None => format!("this problem is over: \"{text}\""),
            },
            Facts::Problem { text } | Facts::Note { text } => text.clone(),
        };
        match unwatched_because {
            Some(reason) => format!("{finding}; no longer watched, because {reason}"),
            None => finding,
        }
    }

    /// `known_ms` is the time up to which the episode is known to have lasted.
    fn describe_episode(&self, key: &Key, episode: &Episode, known_ms: Option<i64>) -> String {
        let mut episode = episode.clone();
        if let Some(known_ms) = known_ms {
            extend_silence(&mut episode.observation, episode.since.unix_ms()..known_ms);
        }
        if let Observation::Alarm { unusual, .. } = &mut episode.observation {
            for observed in unusual {
                if let Some(label) = self.label(&Key { series: observed.series.clone(), ..key.clone() }) {
                    label.clone_into(&mut observed.series);
                }
            }
        }
        episode.describe(self.label(key))
    }

    /// Describes a firing episode by its newest value. Returns `None` if there is nothing to add to its start.
    fn describe_newest(&self, record: &Record, episode: &Episode, is_news: bool, now: Now) -> Option<String> {
        let Observation::Value(observed) = &episode.observation else { return None };
        let Alert { key, since_ms, .. } = &record.alert;
        let fired_for_ms = now.elapsed_ms - record.changed_ms;
        let update = self.courses.get(&(key.clone(), *since_ms)).map(|course| ValueUpdate { observed, course });
        let update = update.filter(|update| {
            let newest = &update.course.newest;
            let is_newer = newest.at_ms >= now.unix_ms - fired_for_ms;
            if update.is_in_history() {
                // A death leaves the time of the last reading, which can be the one that fired.
                is_newer || update.is_confirmed() || (!newest.has_value && !is_news)
            } else {
                is_newer && !episode.is_local
            }
        });
        if is_news && fired_for_ms < FRESH_MS && update.as_ref().is_none_or(ValueUpdate::adds_only_age) {
            return None;
        }
        let label = self.label(key);
        if let Some(update) = update {
            return Some(format!("{} {}", escape(label.unwrap_or(&key.series)), update.describe(now.unix_ms)));
        }
        let at_start = || format!("{} (when it fired; no newer value is known)", episode.describe(label));
        Some(self.describe_reported(key, &episode.id, now.unix_ms).unwrap_or_else(at_start))
    }

    /// Describes an episode as the gateway's last status has it. A gateway sends one at least daily.
    fn describe_reported(&self, key: &Key, id: &str, now_ms: i64) -> Option<String> {
        let ReportedAlerts { status, received_ms } = self.reports.get(&key.gateway)?;
        let episode = status.open.iter().find(|episode| episode.id == id)?.bounded();
        let age = ago(i64::try_from(*received_ms).ok()?, now_ms);
        let mut text = format!("{} (as the gateway reported {age})", episode.describe(self.label(key)));
        if let Some(worst) = episode.worst_number() {
            text += &format!("; the worst so far is {}", episode.worst_quantity(worst, episode.unit.as_deref()));
        }
        Some(text)
    }

    fn label(&self, Key { gateway, device, series, .. }: &Key) -> Option<&str> {
        self.tables.definition(SeriesKey { gateway, device, series }).label
    }
}

/// Returns a clause for an alert that has flapped, because its last episode knows only its own worst value.
fn describe_worst_values(source: &EpisodeSource, last: &Episode) -> Option<String> {
    let [low, high] = source.worst.filter(|[low, high]| low < high && !last.is_open())?;
    Some(format!(
        "; its episodes reached {} to {}",
        last.worst_quantity(low, None),
        last.worst_quantity(high, last.unit.as_deref())
    ))
}
