//! The alert rules, the receivers and their coverage, under `/v1/alerts`. `[pure]`
//!
//! Rules and receivers are changed through [`crate::descriptions`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::{Rule, Severity, WordedEpisode};

/// Maximum number of gateways that one list names.
pub const NAMED_MAX: usize = 10;

/// The warning about a fleet that has rules, but nobody to tell.
pub const NO_RECEIVER: &str = "there is no receiver, so nobody is notified; an administrator can add one in the \
                               console under Rules, or with \"tidegate alerts receivers set\"";

/// Response of `GET /v1/alerts/rules`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FleetRules {
    /// The operators' rules, then the default ones, and then the first 1,000 local ones.
    pub items: Vec<RuleStatus>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RuleStatus {
    pub rule: Rule,
    /// The rule in words.
    pub condition: String,
    /// Whether it has the name of a default rule, which applies again if this one is removed.
    pub has_default: bool,
    /// Whether an operator has set it. Only such a rule can be removed.
    pub is_set: bool,
    /// Null if the rule is disabled, or if history cannot tell.
    pub watched: Option<Watched>,
    /// The number of joined gateways that should have the rule.
    pub gateways: usize,
    /// Those of them that have not confirmed it.
    pub lacking: GatewayNames,
    /// The gateways whose local rule this is. A rule of the fleet has none.
    pub local_on: GatewayNames,
    /// The receivers that would be told about something that it watches, or that may be told of a model's first alarm.
    pub receivers: Vec<String>,
}

/// Response of `GET /v1/alerts/coverage`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CoverageView {
    /// The first 10,000 watches.
    pub items: Vec<WatchView>,
    /// Number of further ones.
    pub omitted: usize,
    /// The flaws of the whole fleet.
    pub flaws: Vec<Flaw>,
    /// The reasons why watches and flaws may be missing.
    pub unknown: Vec<String>,
}

/// A series, device or gateway for which a rule can fire. The names that do not apply are empty.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct WatchView {
    pub rule: String,
    pub is_local: bool,
    pub gateway: String,
    pub device: String,
    pub series: String,
    /// The receivers that would be told, if no silence applies.
    pub receivers: Vec<String>,
}

/// Response of `GET /v1/alerts/watches`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DeviceWatches {
    /// The rules that watch the device, and then those that watch its gateway.
    pub items: Vec<DeviceWatch>,
    /// The series that no rule is known to watch.
    pub unwatched: Vec<String>,
    pub warnings: Vec<String>,
}

/// The watches of one rule that have the same receivers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DeviceWatch {
    pub rule: String,
    /// The rule in words, without the devices and gateways that it selects.
    pub condition: String,
    pub severity: Severity,
    pub is_local: bool,
    /// Whether the gateway has yet to confirm the rule.
    pub is_lacking: bool,
    pub is_silenced: bool,
    /// Whether the rule watches the gateway instead of the device.
    pub is_of_gateway: bool,
    /// Empty if the rule watches the whole device or the gateway.
    pub series: Vec<String>,
    pub receivers: Vec<String>,
}

/// Response of `POST /v1/alerts/preview`, which takes a change of the descriptions and does not make it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CoveragePreview {
    /// The reasons why the change needs `confirm=true`.
    pub losses: Vec<String>,
    /// The watches that begin, and the receivers that are told more or less.
    pub changes: Vec<String>,
    pub warnings: Vec<String>,
    /// The reasons why these lists may be incomplete.
    pub unknown: Vec<String>,
}

/// A reason why a rule cannot fire or tells nobody, or why a receiver gets nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Flaw {
    pub rule: Option<String>,
    pub receiver: Option<String>,
    pub text: String,
}

/// The series, whole devices or gateways for which a rule can fire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Watched {
    /// Those of joined gateways.
    pub count: u64,
    /// Those of other gateways and other producers. They raise no alerts.
    pub unreachable: u64,
    /// Those about which the rule warns at present, because they have no value.
    #[serde(default)]
    pub unjudged: u64,
    /// Whether there may be more.
    pub is_partial: bool,
}

/// The number of series that cannot be judged, by the rule's name and then by the gateway's ID.
pub type UnjudgedCounts = BTreeMap<String, BTreeMap<String, u64>>;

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
    /// Whether the run lacks readings, so that the rules might have fired more often. `warnings` says why.
    #[serde(default)]
    pub is_partial: bool,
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
    pub episode: WordedEpisode,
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
