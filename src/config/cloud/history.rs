//! Defines the keys of `cloud.toml` for history and alerts, and the rules between them.
//!
//! History is derived from the event files of a sink. If no configured sink keeps all events in local files, a files
//! sink is added for that purpose. It is called the *copy*.

use std::path::PathBuf;
use std::time::Duration;

use super::{CloudConfig, FilesSink, Sink};
use crate::shared::rules::{check_readable, check_unique_names};
use crate::syntax::names::LANE_NAME;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::secret::Secret;
use crate::syntax::table::{key, section};
use crate::syntax::units::{DAY, GIB, MIB, TIB, format_duration};
use crate::syntax::urls::WebhookUrl;
use crate::syntax::value_types::{FilePath, Flag, Float, OneOf, Optional, Size, Text, Time, TokenFile};

const MINUTE: Duration = Duration::from_secs(60);

/// Name of the sink that is the copy.
pub const COPY: &str = "history";
/// Time for which the copy keeps events.
const COPY_KEPT_FOR: Duration = Duration::from_secs(7 * 86_400);

section! {
    /// `[history]`: the last values and the charts of devices, derived from the stored events. See
    /// docs/reference/history.md.
    "history" => History {
        /// Whether this process keeps history and sends alerts.
        enabled: bool = true, key(Flag);
        /// Directory for the history and the state of alerts. Several cloud processes need one that they share.
        dir: Option<PathBuf> = None, key(Optional(FilePath))
            .default_note("`history` in `cloud.data_dir`")
            .example("\"/srv/history\"");
        /// How long the hourly values are kept. Quarter hours are kept for 31 days, and minutes for two.
        keep_for: Duration = 1830 * DAY, key(Time(DAY, 7300 * DAY));
        /// Maximum size of the history. At this size, or at a quarter of the free disk space, the gateways with the
        /// most series lose their oldest values.
        max_bytes: u64 = 2 * GIB, key(Size(MIB, TIB));
    }
}

/// The condition that an `[[alert]]` watches. [`AlertRule::describe`] puts each one into words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Value,
    Silent,
    Alarm,
    Offline,
    Unhealthy,
    Gap,
    DiskFull,
    NotStoring,
}

const CONDITIONS: OneOf<When> = OneOf(&[
    ("value", When::Value),
    ("silent", When::Silent),
    ("alarm", When::Alarm),
    ("offline", When::Offline),
    ("unhealthy", When::Unhealthy),
    ("gap", When::Gap),
    ("disk-full", When::DiskFull),
    ("not-storing", When::NotStoring),
]);

/// A rule that applies unless an `[[alert]]` has its name.
struct DefaultRule {
    name: &'static str,
    when: When,
    severity: &'static str,
}

const DEFAULT_RULES: [DefaultRule; 5] = [
    DefaultRule { name: "gateway-offline", when: When::Offline, severity: "critical" },
    DefaultRule { name: "gateway-unhealthy", when: When::Unhealthy, severity: "warning" },
    DefaultRule { name: "audit-gap", when: When::Gap, severity: "critical" },
    DefaultRule { name: "disk-full", when: When::DiskFull, severity: "warning" },
    DefaultRule { name: "not-storing", when: When::NotStoring, severity: "critical" },
];

section! {
    /// `[[alert]]`: a rule that raises alerts. The rules gateway-offline, gateway-unhealthy, audit-gap, disk-full and
    /// not-storing exist by default, and a table with their name replaces them. See docs/reference/alerts.md.
    "alert" => AlertRule {
        /// Unique name of the rule.
        name: String = String::new(), key(LANE_NAME).required().example("\"high-pressure\"");
        /// What the rule watches: a series' value, a silent device, a model's alarm, an offline or unhealthy gateway,
        /// a gap in the audit, the cloud's disk, or its sinks.
        when: Option<When> = None, key(Optional(CONDITIONS))
            .default_note("that of the default rule with this name, otherwise \"value\"").example("\"value\"");
        /// The gateways to watch. `*` matches any characters, here and in `device` and `series`.
        gateway: String = "*".into(), key(Text(256));
        /// The devices to watch.
        device: String = "*".into(), key(Text(256));
        /// The series to watch, as the console names them.
        series: Option<String> = None, key(Optional(Text(256))).example("\"pressure\"");
        /// The alert fires for a value above this.
        above: Option<f64> = None, key(Optional(Float)).example("3.0");
        /// The alert fires for a value below this.
        below: Option<f64> = None, key(Optional(Float)).example("0.5");
        /// The alert fires for this state, such as "true" or "OFF".
        equals: Option<String> = None, key(Optional(Text(64))).example("\"jammed\"");
        /// How long the condition must hold. An "alarm" fires at once, and resolves after this time without a further
        /// alarm.
        r#for: Option<Duration> = None, key(Optional(Time(Duration::ZERO, 30 * DAY)))
            .default_note("\"0s\" for a value, \"1h\" for a silent device, otherwise \"5min\"").example("\"2min\"");
        /// The label `severity` of its alerts.
        severity: &'static str = "warning",
            key(OneOf(&[("info", "info"), ("warning", "warning"), ("critical", "critical")]));
        /// Whether the rule applies. `false` also turns a default rule off.
        enabled: bool = true, key(Flag);
    }
}

impl AlertRule {
    /// Returns the value of `when`. It defaults to the condition of the default rule with this name, or else to
    /// [`When::Value`].
    pub fn condition(&self) -> When {
        let default = DEFAULT_RULES.iter().find(|default| default.name == self.name);
        self.when.unwrap_or(default.map_or(When::Value, |default| default.when))
    }

    /// Returns the value of `for`, or its default for the condition.
    pub fn duration(&self) -> Duration {
        self.r#for.unwrap_or(match self.condition() {
            When::Value => Duration::ZERO,
            When::Silent => 60 * MINUTE,
            _ => 5 * MINUTE,
        })
    }

    /// Describes the condition, as in "pressure above 3 for 2min on press-*".
    pub fn describe(&self) -> String {
        let mut limits = Vec::new();
        limits.extend(self.above.map(|limit| format!("above {limit}")));
        limits.extend(self.below.map(|limit| format!("below {limit}")));
        limits.extend(self.equals.as_ref().map(|state| format!("is {state}")));
        let mut text = match self.condition() {
            When::Value => format!("{} {}", self.series.as_deref().unwrap_or_default(), limits.join(" or ")),
            When::Silent => "a device is silent".to_owned(),
            When::Alarm => "a model raises an alarm".to_owned(),
            When::Offline => "a gateway is offline".to_owned(),
            When::Unhealthy => "a gateway reports a problem".to_owned(),
            When::Gap => "events are missing".to_owned(),
            When::DiskFull => "the disk will be full within two weeks, or old events cannot be deleted".to_owned(),
            When::NotStoring => "events are not being stored".to_owned(),
        };
        let shows_duration = !matches!(self.condition(), When::Alarm | When::DiskFull);
        if shows_duration && !self.duration().is_zero() {
            text += &format!(" for {}", format_duration(self.duration()));
        }
        for (key, pattern) in [("device", &self.device), ("gateway", &self.gateway)] {
            if pattern != "*" {
                text += &format!(", {key} {pattern}");
            }
        }
        text
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyFormat {
    Webhook,
    Alertmanager,
    Text,
    Chat,
}

section! {
    /// `[[notify]]`: a receiver of alerts. Each one gets all alerts, and `tidegate alerts test` sends a sample.
    "notify" => Receiver {
        /// Unique name of the receiver.
        name: String = String::new(), key(LANE_NAME).required().example("\"phone\"");
        /// URL to which alerts are posted. Its path counts as a secret.
        url: Secret = Secret::new(""), key(WebhookUrl).required().example("\"https://ntfy.example/plant-7\"");
        /// "webhook" is the JSON that Alertmanager posts to its webhooks. "alertmanager" is for an Alertmanager's
        /// /api/v2/alerts. "text" is one line per alert, for ntfy. "chat" is that text in JSON, for Slack or
        /// Mattermost.
        format: NotifyFormat = NotifyFormat::Webhook, key(OneOf(&[
            ("webhook", NotifyFormat::Webhook),
            ("alertmanager", NotifyFormat::Alertmanager),
            ("text", NotifyFormat::Text),
            ("chat", NotifyFormat::Chat),
        ]));
        /// File that contains a bearer token, or a complete `Authorization` value such as `Basic …`.
        token_file: Option<PathBuf> = None, key(Optional(TokenFile)).example("\"/etc/tidegate/ntfy-token\"");
        /// PEM file with the CA certificates used to verify the receiver. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}

impl CloudConfig {
    /// Returns the first sink that keeps all its events in local files. History reads that one.
    pub fn local_files(&self) -> Option<&FilesSink> {
        self.sinks.iter().find_map(|sink| match sink {
            Sink::Files(files) if files.bucket.is_none() => Some(files),
            _ => None,
        })
    }

    /// Returns the directory of history and alerts, if they are on.
    pub fn history_dir(&self) -> Option<PathBuf> {
        let files = self.local_files().filter(|_| self.history.enabled)?;
        // Earlier builds kept it among the events. It may be the only copy of old values, so it stays in use.
        let former = files.dir.join("_history");
        if self.history.dir.is_none() && former.is_dir() {
            return Some(former);
        }
        Some(self.configured_history_dir())
    }

    fn configured_history_dir(&self) -> PathBuf {
        self.history.dir.clone().unwrap_or_else(|| self.cloud.data_dir.join("history"))
    }

    /// Returns the rules that apply, with the default ones.
    pub fn alert_rules(&self) -> Vec<AlertRule> {
        let mut rules: Vec<AlertRule> = self.alerts.iter().filter(|rule| rule.enabled).cloned().collect();
        for DefaultRule { name, severity, .. } in DEFAULT_RULES {
            if !self.alerts.iter().any(|rule| rule.name == name) {
                // `when` stays unset, because `condition` finds it by the name.
                rules.push(AlertRule { name: name.to_owned(), severity, ..AlertRule::default() });
            }
        }
        rules
    }
}

/// Adds the sink [`COPY`] if history needs it.
pub(crate) fn add_copy(config: &mut CloudConfig, reader: &mut ConfigReader<'_>) {
    if !config.history.enabled || config.local_files().is_some() {
        return;
    }
    if let Some(index) = config.sinks.iter().position(|sink| sink.name() == COPY) {
        let text = "is the name of the copy that history keeps; choose another";
        reader.error(KeyPath::in_table::<FilesSink>(index, "name"), text);
        return;
    }
    config.sinks.push(Sink::Files(FilesSink {
        name: COPY.into(),
        dir: config.configured_history_dir().join("events"),
        keep_for: Some(COPY_KEPT_FOR),
        max_bytes: Some(config.history.max_bytes),
        ..FilesSink::default()
    }));
}

pub(crate) fn check(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    check_unique_names::<AlertRule>(config.alerts.iter().map(|rule| rule.name.as_str()), reader);
    check_unique_names::<Receiver>(config.receivers.iter().map(|receiver| receiver.name.as_str()), reader);
    for (index, receiver) in config.receivers.iter().enumerate() {
        check_readable(KeyPath::in_table::<Receiver>(index, "token_file"), receiver.token_file.as_deref(), reader);
        check_readable(KeyPath::in_table::<Receiver>(index, "ca_file"), receiver.ca_file.as_deref(), reader);
    }
    if !config.history.enabled && (!config.alerts.is_empty() || !config.receivers.is_empty()) {
        reader.warn(KeyPath::of::<History>("enabled"), "is false, so no alert is sent; remove the key");
    }
    if reader.has_error_in::<AlertRule>() {
        return;
    }
    for (index, rule) in config.alerts.iter().enumerate() {
        check_rule(rule, index, reader);
    }
}

/// Checks that a rule has the keys that its condition needs, and no others.
fn check_rule(rule: &AlertRule, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<AlertRule>(index, name);
    let has_limit = rule.above.is_some() || rule.below.is_some() || rule.equals.is_some();
    let is_about_devices = matches!(rule.condition(), When::Silent | When::Alarm);
    if rule.condition() == When::Value {
        if rule.series.is_none() {
            reader.error(key("series"), "is missing; name the series to watch, or set when");
        } else if !has_limit {
            reader.error(key("series"), "has no limit; set above, below or equals");
        } else if rule.above.zip(rule.below).is_some_and(|(above, below)| above < below) {
            reader.error(key("above"), "is less than below, so every value would fire; swap them");
        }
    } else if has_limit || rule.series.is_some() {
        reader.error(key("when"), "takes no series, above, below or equals; remove them");
    } else if is_about_devices && rule.duration().is_zero() {
        reader.error(key("for"), "is 0s; write a longer time");
    } else if !is_about_devices && rule.device != "*" {
        reader.error(key("device"), "does not apply to this condition; remove it");
    }
}
