//! Replays of the events that the broker still holds: `/v1/replays`. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Request body of `POST /v1/replays`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ReplayRequest {
    /// Lane to replay. Mutually exclusive with `topic`.
    pub lane: Option<String>,
    /// Topic to replay. Mutually exclusive with `lane`.
    pub topic: Option<String>,
    /// Restricts the replay to one partition.
    pub partition: Option<u32>,
    /// Start of the range: a timestamp, or an entry (`ledger:entry`, exclusive).
    pub from: Option<String>,
    /// End of the range: a timestamp, or an entry (`ledger:entry`, inclusive).
    pub to: Option<String>,
    /// Selects only events from the gateway with this name.
    pub gateway: Option<String>,
    pub device: Option<String>,
    #[serde(rename = "type")]
    pub ty: Option<String>,
    /// Selects only events whose data has the given value at each path.
    #[serde(rename = "where")]
    pub conditions: BTreeMap<String, String>,
    /// Destination of the events: `count` (the default), `download`, or a topic name.
    pub target: Option<String>,
    /// Maximum number of events to read per second.
    pub rate: Option<u32>,
}

/// A replay and its progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Replay"))]
pub struct ReplayView {
    pub id: String,
    pub state: ReplayState,
    pub topic: String,
    /// Index of the partition that is being read.
    pub partition: Option<u32>,
    /// Last entry (`ledger:entry`) up to which all events have reached the target. Pass it as `from` to continue in a
    /// new replay.
    pub at: Option<String>,
    pub target: String,
    /// Number of events read within the requested range.
    pub read: u64,
    /// Number of events that matched the filters.
    pub events: u64,
    /// Total payload size of the matching events, in bytes.
    pub bytes: u64,
    /// Number of entries that were skipped because they could not be decoded.
    pub unreadable: u64,
    /// Number of events of a lane that were skipped because they failed the check of their sender.
    pub forged: u64,
    pub problem: Option<String>,
    pub by: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub began: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub ended: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ReplayState {
    Running,
    Done,
    Stopped,
    Failed,
}

impl ReplayState {
    /// Returns the state's name in the API.
    pub fn text(self) -> &'static str {
        self.into()
    }
}
