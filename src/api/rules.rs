//! The fleet's alert rules and receivers: `/v1/alerts/rules`, `/v1/alerts/receivers` and `/v1/alerts/dry-run`. `[pure]`
//!
//! Both are changed through [`crate::descriptions`].

use serde::{Deserialize, Serialize};

use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::{Episode, Rule};

/// Maximum number of gateways that one list names.
pub const NAMED_MAX: usize = 10;

/// Response of `GET /v1/alerts/rules`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FleetRules {
    /// The operators' rules, and then the default ones.
    pub items: Vec<RuleStatus>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RuleStatus {
    pub rule: Rule,
    /// The rule in words.
    pub condition: String,
    /// Null if the rule is disabled or not about readings, or if history cannot tell.
    pub watched: Option<Watched>,
    /// The number of joined gateways that should have the rule.
    pub gateways: usize,
    /// Those of them that have not confirmed it.
    pub lacking: GatewayNames,
}

/// The series in history that a rule selects. For the silence of whole devices, these are counted instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Watched {
    /// Those of joined gateways.
    pub count: u64,
    /// Those of other gateways and other producers. They raise no alerts.
    pub unreachable: u64,
    /// Whether the time did not suffice to count all.
    pub is_partial: bool,
}

/// A number of gateways, and the names of the first ten.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct GatewayNames {
    pub count: usize,
    pub names: Vec<String>,
}

/// Response of `GET /v1/alerts/receivers`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FleetReceivers {
    /// The version of the descriptions.
    pub version: u64,
    pub items: Vec<ReceiverSettings>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ReceiverSettings {
    /// The receiver without its secrets. Sent back as it is, it keeps them.
    pub receiver: Receiver,
    pub has_token: bool,
    pub has_ca: bool,
}

/// Request of `POST /v1/alerts/dry-run`, which changes nothing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DryRunRequest {
    pub rules: Vec<Rule>,
}

/// The episodes that rules would have had in the last week.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DryRun {
    /// The time that the result covers, in Unix milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// The number of events of the selected devices.
    pub events: u64,
    /// Whether a limit has ended the run early.
    pub is_cut_short: bool,
    /// One for each enabled rule about readings.
    pub items: Vec<RuleOutcome>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RuleOutcome {
    pub rule: String,
    pub episodes: u64,
    /// The number of devices that had an episode.
    pub devices: usize,
    /// The sum of the episodes' durations. One that still fires counts until the end of the run.
    pub total_ms: i64,
    /// The longest few episodes, the longest first.
    pub longest: Vec<PastEpisode>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct PastEpisode {
    pub gateway: String,
    pub duration_ms: i64,
    pub episode: Episode,
}

impl GatewayNames {
    pub fn add(&mut self, gateway: &str) {
        self.count += 1;
        if self.names.len() < NAMED_MAX {
            self.names.push(gateway.to_owned());
        }
    }
}

impl std::fmt::Display for GatewayNames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.names.join(", "))?;
        match self.count.saturating_sub(self.names.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
