//! What a gateway says about its *raw events*: those that stay on its disk, because summaries stand for them. `[pure]`

use serde::{Deserialize, Serialize};

/// The fate of all raw events since the outbox was created. Each is counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RawStatus {
    /// Events that are only on the gateway's disk.
    pub kept: u64,
    /// Events that have yielded their space before anybody fetched them.
    pub expired: u64,
    /// Events that were put into a lane on request. The lane counts them from then on.
    pub fetched: u64,
    /// Events that were damaged on disk before they were summed up.
    pub lost: u64,
    /// The disk space in use, in bytes.
    pub bytes: u64,
    /// When the oldest event on the disk arrived, in Unix milliseconds.
    pub since_ms: Option<i64>,
}

/// The raw events that a gateway has for a range of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RawRange {
    /// Exact for whole hours, and otherwise an estimate. It includes events that were fetched before.
    pub events: u64,
    /// The size of those events before compression, in bytes.
    pub bytes: u64,
    /// When the oldest raw event on the disk arrived, in Unix milliseconds.
    pub since_ms: Option<i64>,
    pub state: FetchState,
    /// An upper bound for the events of all fetches that the broker has not confirmed yet.
    pub unsent: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum FetchState {
    /// Nobody has asked for some of the events, and no fetch is in flight.
    #[default]
    Kept,
    /// A fetch is in flight, perhaps of another range.
    Sending,
    /// The broker has confirmed all of them.
    Delivered,
}
