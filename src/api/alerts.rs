//! Alerts, silences and receivers: `/v1/alerts`. [pure]

use serde::{Deserialize, Serialize};

use tidegate_common::event::pattern::matches;

/// Response of `GET /v1/alerts`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Alerts"))]
pub struct AlertsView {
    /// Number of alerts that fire and are not silenced.
    pub firing: usize,
    /// The first 500 alerts that fire or are pending.
    pub items: Vec<OpenAlert>,
    /// The last notifications, newest first.
    pub recent: Vec<Alert>,
    pub silences: Vec<Silence>,
    pub rules: Vec<RuleView>,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Alert {
    #[serde(flatten)]
    pub key: Key,
    pub severity: String,
    pub summary: String,
    pub state: State,
    /// When the condition began, and when it was last seen or ended, in Unix milliseconds.
    pub since_ms: i64,
    pub last_ms: i64,
    /// Whether the receivers know that it fires.
    pub is_notified: bool,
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
    /// Names the device, as in "pump-3 on press-7".
    pub fn subject(&self) -> String {
        if self.gateway.is_empty() { self.device.clone() } else { format!("{} on {}", self.device, self.gateway) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AlertState"))]
#[serde(rename_all = "lowercase")]
pub enum State {
    Pending,
    Firing,
    Resolved,
}

impl State {
    /// Returns its name in the API.
    pub fn text(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Firing => "firing",
            Self::Resolved => "resolved",
        }
    }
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

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AlertRule"))]
pub struct RuleView {
    pub name: String,
    /// The condition in words.
    pub condition: String,
    pub severity: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Receiver"))]
pub struct ReceiverView {
    pub name: String,
    /// Number of notifications that it has not accepted yet.
    pub waiting: usize,
    /// The last error of a receiver that is failing.
    pub error: Option<String>,
}
