//! What a gateway reports about its alert rules and its episodes. `[pure]`

use serde::{Deserialize, Serialize};

use tidegate_readings::rules::{Episode, RuleSet};

/// Maximum size of the open episodes in one heartbeat, as JSON. It fits about 50.
const EPISODES_BYTES_MAX: usize = 12 * 1024;

/// Names the fleet's rules that a gateway has. The cloud chooses it, and the gateway only repeats it. The default
/// stands for a gateway that has never had any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RulesVersion {
    /// The version of the fleet's rules, tables and labels from which the gateway's were made.
    pub version: u64,
    /// When the fleet's were last changed, in Unix milliseconds. A restored cloud uses versions a second time.
    pub changed_ms: i64,
    /// The [`digest`] of the gateway's rules.
    pub digest: u32,
}

/// The part of a heartbeat that lets the cloud's view of a gateway's alerts heal.
///
/// A heartbeat has it after a connect, after a change, and otherwise once a day. Any other heartbeat leaves it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AlertStatus {
    #[serde(skip_serializing_if = "is_default")]
    pub rules: RulesVersion,
    /// The episodes that fire, the most urgent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open: Vec<Episode>,
    /// The number of further episodes that fire.
    #[serde(skip_serializing_if = "is_default")]
    pub omitted: usize,
    /// The last sequence number of the lane `episodes`. The events up to it are older than this status.
    #[serde(skip_serializing_if = "is_default")]
    pub last_seq: u64,
    /// The number of transitions that this status reflects, and that the broker has not confirmed yet.
    #[serde(skip_serializing_if = "is_default")]
    pub undelivered: u64,
}

impl AlertStatus {
    /// Leaves out the episodes that do not fit into a heartbeat.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let mut bytes = 0;
        let fitting = self.open.iter().take_while(|episode| {
            bytes += json_bytes(episode);
            bytes <= EPISODES_BYTES_MAX
        });
        let kept = fitting.count();
        self.omitted = self.omitted.saturating_add(self.open.len() - kept);
        self.open.truncate(kept);
        self
    }

    /// Estimates the size in memory or as JSON, in bytes.
    pub fn bytes(&self) -> usize {
        self.open.iter().map(json_bytes).sum()
    }
}

/// Returns four bytes of a hash of `rules`, or 0 if there are none.
pub fn digest(rules: &RuleSet) -> u32 {
    if *rules == RuleSet::default() {
        return 0;
    }
    // Serializing strings and numbers cannot fail.
    let [a, b, c, d, ..] = *blake3::hash(&serde_json::to_vec(rules).unwrap_or_default()).as_bytes();
    u32::from_be_bytes([a, b, c, d]).max(1)
}

fn json_bytes(episode: &Episode) -> usize {
    serde_json::to_vec(episode).map_or(0, |json| json.len())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
