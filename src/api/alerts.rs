//! Alerts, silences and receivers: `/v1/alerts`. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tidegate_common::event::pattern::matches;
use tidegate_config::fleet_rules::UNHEALTHY_RULE;
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_fleet::problem::ProblemCode;
use tidegate_readings::rules::{Episode, Observation, Severity};

/// Response of `GET /v1/alerts`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Alerts"))]
pub struct AlertsView {
    /// Number of alerts that fire and are not silenced.
    pub firing: usize,
    /// The first 500 alerts that fire or are pending.
    pub items: Vec<OpenAlert>,
    /// Number of further ones.
    pub omitted: usize,
    /// The last starts and ends of alerts, newest first.
    pub recent: Vec<Alert>,
    pub silences: Vec<Silence>,
    pub receivers: Vec<ReceiverView>,
}

/// An alert that fires or is pending.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OpenAlert {
    #[serde(flatten)]
    pub alert: Alert,
    pub is_silenced: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Alert {
    #[serde(flatten)]
    pub key: Key,
    pub severity: Severity,
    pub facts: Facts,
    /// One line for people, with today's names and the newest value. Its words may change with any release.
    pub summary: String,
    /// The summary without the names of device and gateway.
    pub finding: String,
    /// The name that people have given to the device, or else its ID.
    pub device_name: String,
    pub state: State,
    /// The reason, for people, if the server has stopped watching it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unwatched_because: Option<String>,
    /// Whether a change of its rule or tables has ended it. The rule still watches the series.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rule_changed: bool,
    /// When the condition began, in Unix milliseconds.
    pub since_ms: i64,
    /// When it ended, in Unix milliseconds.
    pub until_ms: Option<i64>,
    /// Number of times that it has fired. More than one means that it flaps.
    pub episodes: u32,
    /// Set while its gateway is offline: the time up to which the state is known, in Unix milliseconds.
    pub stale_since_ms: Option<i64>,
    /// The operator who has stopped its repeats.
    pub acknowledged_by: Option<String>,
    /// The groups of its gateway when it began.
    pub groups: Vec<String>,
    /// The labels of its gateway and its device when it began.
    pub labels: BTreeMap<String, String>,
}

/// The facts from which an alert is worded. The server's file of alerts has them in this form too.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AlertFacts"))]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Facts {
    /// The last start or end that the gateway has sent.
    Episode { episode: Box<Episode> },
    /// The gateway's last report is `for_ms` old.
    Offline { for_ms: i64 },
    /// The gateway has not reported since the server was restored.
    Unheard,
    /// The gateway has joined `for_ms` ago.
    NeverReported { for_ms: i64 },
    /// The audit lacks this many of the gateway's events.
    Gap { missing: u64 },
    /// The alert's `series` has the problem's code and subject. `text` is for people.
    Problem { text: String },
    /// Something that has no end to report, such as a test.
    Note { text: String },
}

impl Alert {
    /// The label that tells the alert of a late episode from a live one with the same key, also at a receiver.
    pub const LATE_LABEL: &str = "tidegate_late";
    /// The label that tells a rule's warning from its alert.
    pub const UNJUDGED_LABEL: &str = "tidegate_unjudged";

    /// Returns whether it was found in readings that arrived late, and so says nothing about the present.
    pub fn is_late(&self) -> bool {
        self.labels.contains_key(Self::LATE_LABEL)
    }

    /// Returns whether it only warns that its rule cannot judge.
    pub fn is_unjudged(&self) -> bool {
        self.labels.contains_key(Self::UNJUDGED_LABEL)
    }

    /// Returns an alert that has no labels, and is not worded yet.
    pub fn firing(key: Key, severity: Severity, facts: Facts, since_ms: i64) -> Self {
        Self {
            key,
            severity,
            facts,
            summary: String::new(),
            finding: String::new(),
            device_name: String::new(),
            state: State::Firing,
            unwatched_because: None,
            is_rule_changed: false,
            since_ms,
            until_ms: None,
            episodes: 1,
            stale_since_ms: None,
            acknowledged_by: None,
            groups: Vec::new(),
            labels: BTreeMap::new(),
        }
    }

    /// Returns an alert that only serves to ask who would get it.
    pub fn for_routing(key: Key, severity: Severity) -> Self {
        Self::firing(key, severity, Facts::Note { text: String::new() }, 0)
    }

    pub fn is_routed_to(&self, receiver: &Receiver) -> bool {
        let has_label = |(name, pattern): (&String, &String)| {
            if name == "group" {
                return self.groups.iter().any(|group| matches(pattern, group));
            }
            self.label(name).is_some_and(|value| matches(pattern, value))
        };
        let is_for_all = self.key.rule == UNHEALTHY_RULE && self.key.failing_destination().is_some();
        receiver.format != NotifyFormat::Heartbeat
            && self.severity >= receiver.severity
            && (is_for_all || receiver.labels.iter().all(has_label))
    }

    /// Returns the value of a label other than `group`. The built-in ones hide those of gateway and device.
    pub fn label(&self, name: &str) -> Option<&str> {
        let value: &str = match name {
            "alertname" => &self.key.rule,
            "severity" => self.severity.name(),
            "gateway" => &self.key.gateway,
            "device" => &self.key.device,
            "series" => &self.key.series,
            _ => self.labels.get(name)?,
        };
        Some(value).filter(|value| !value.is_empty())
    }
}

/// What an alert is about. Parts that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Key {
    pub rule: String,
    pub gateway: String,
    pub device: String,
    pub series: String,
}

impl Key {
    pub fn of_episode(gateway: &str, Episode { rule, device, series, .. }: &Episode) -> Self {
        Self { rule: rule.clone(), gateway: gateway.to_owned(), device: device.clone(), series: series.clone() }
    }

    /// Returns the name of the receiver or recipient, if the alert says that it fails.
    pub fn failing_destination(&self) -> Option<&str> {
        if self.gateway.is_empty() { ProblemCode::ReceiverFailing.subject_in(&self.series) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AlertState"))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum State {
    Pending,
    Firing,
    /// The condition was seen to end.
    Resolved,
    /// Nobody watches the condition any more, so it may still hold.
    Unwatched,
}

impl State {
    /// Returns its name in the API.
    pub fn text(self) -> &'static str {
        self.into()
    }
}

/// Response of `GET /v1/episodes`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EpisodeList {
    /// The episodes that reach into the range, oldest first.
    pub items: Vec<EpisodeView>,
    /// Describes the episodes that damage or a limit has left out.
    pub missing: Vec<String>,
    /// False if a part of the operator log is lost, too old, or not read yet.
    pub has_all_acknowledgments: bool,
}

/// A past or present episode of a device. Its times are Unix milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EpisodeView {
    pub id: String,
    #[serde(flatten)]
    pub key: Key,
    pub severity: Severity,
    /// The one with which it began. A silence has its whole length, as far as that is known.
    pub observation: Observation,
    /// The observation in words, such as "temp is -5 °C, above -15".
    pub summary: String,
    pub state: State,
    /// Whether it was found in readings that arrived late.
    pub is_late: bool,
    pub since_ms: i64,
    /// Null while it fires, and if its end is not known.
    pub until_ms: Option<i64>,
    /// The number that was furthest beyond the limit. It is known once the episode has ended.
    pub worst: Option<f64>,
    /// The first one.
    pub acknowledgment: Option<Acknowledgment>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Acknowledgment {
    pub by: String,
    /// Null if the operator log does not have it.
    pub at_ms: Option<i64>,
}

/// Keeps the alerts that match all three patterns from being sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Silence {
    pub id: String,
    pub rule: String,
    pub gateway: String,
    pub device: String,
    /// End of the silence, in Unix milliseconds.
    pub until_ms: i64,
    pub by: String,
    pub reason: String,
}

impl Silence {
    pub fn covers(&self, key: &Key) -> bool {
        matches(&self.rule, &key.rule) && matches(&self.gateway, &key.gateway) && matches(&self.device, &key.device)
    }
}

/// Request body of `POST /v1/alerts/silences`. In the three patterns, `*` matches any characters.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SilenceRequest {
    pub rule: String,
    pub gateway: Option<String>,
    pub device: Option<String>,
    /// A duration such as `2h`.
    #[serde(rename = "for")]
    pub duration: String,
    #[serde(default)]
    pub reason: String,
}

/// Response of `POST /v1/alerts/silences`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AddedSilence {
    #[serde(flatten)]
    pub silence: Silence,
    pub warnings: Vec<String>,
}

/// Request body of `POST /v1/alerts/ack`. In the patterns, `*` matches any characters, and so does a missing one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AckRequest {
    pub rule: String,
    pub gateway: Option<String>,
    pub device: Option<String>,
    pub series: Option<String>,
}

impl AckRequest {
    pub fn selects(&self, key: &Key) -> bool {
        let fits = |pattern: &Option<String>, name: &str| pattern.as_ref().is_none_or(|pattern| matches(pattern, name));
        matches(&self.rule, &key.rule)
            && fits(&self.gateway, &key.gateway)
            && fits(&self.device, &key.device)
            && fits(&self.series, &key.series)
    }
}

/// Response of `POST /v1/alerts/ack`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AckResult {
    /// Number of alerts that are no longer repeated.
    pub acknowledged: usize,
    /// The first 20 of them.
    pub items: Vec<Alert>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ReceiverState"))]
pub struct ReceiverView {
    pub name: String,
    /// Number of notifications that it has not accepted yet.
    pub waiting: usize,
    /// Number of notifications that it will never get.
    pub dropped: u64,
    /// The last error of a receiver that is failing.
    pub error: Option<String>,
}
