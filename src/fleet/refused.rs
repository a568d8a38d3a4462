//! What a gateway says about the MQTT messages that it has acknowledged, although it has refused them. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tidegate_common::sys::text::shorten;

/// The name under which the audit shows these messages. No `[[lane]]` can have it.
pub const REFUSED_LANE: &str = "_refused";

/// Maximum number of reasons for dropped messages in a heartbeat. It leaves room for those of later releases.
const REASONS_MAX: usize = 16;

/// Maximum length of a reason, an ID or a name in a heartbeat, in bytes.
const TEXT_BYTES_MAX: usize = 128;

/// The refused messages that have not become events. Those with QoS 0 were never acknowledged, and do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RefusedStatus {
    /// Messages that wait on the gateway's disk until they are allowed.
    pub held: u64,
    /// The event ID of the newest held message, or empty.
    pub newest_id: String,
    /// The sender of that message, or empty.
    pub newest_sender: String,
    /// Messages that are gone for good since the data directory was created, by reason.
    pub dropped: BTreeMap<String, u64>,
}

impl RefusedStatus {
    /// Applies the limits of a heartbeat, and replaces control characters.
    #[must_use]
    pub fn bounded(self) -> Self {
        let bound = |text: &str| shorten(text, TEXT_BYTES_MAX).replace(char::is_control, " ");
        let dropped = self.dropped.iter().take(REASONS_MAX).map(|(reason, count)| (bound(reason), *count)).collect();
        Self { held: self.held, newest_id: bound(&self.newest_id), newest_sender: bound(&self.newest_sender), dropped }
    }

    /// Estimates the size in memory or as JSON, in bytes.
    pub fn bytes(&self) -> usize {
        TEXT_BYTES_MAX * (2 + self.dropped.len())
    }

    pub fn dropped_total(&self) -> u64 {
        self.dropped.values().copied().fold(0, u64::saturating_add)
    }
}
