//! What a gateway reports about its episodes. `[pure]`

use serde::{Deserialize, Serialize};

use tidegate_readings::rules::Episode;

/// Maximum size of the open episodes in one heartbeat, as JSON. It fits about 50.
const EPISODES_BYTES_MAX: usize = 12 * 1024;

/// The part of a heartbeat that lets the cloud's view of a gateway's alerts heal.
///
/// A heartbeat has it after a connect, after a change, and otherwise once a day. Any other heartbeat leaves it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AlertStatus {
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

fn json_bytes(episode: &Episode) -> usize {
    serde_json::to_vec(episode).map_or(0, |json| json.len())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
