//! Erasures of stored data: `/v1/erasures`. `[pure]`

use serde::{Deserialize, Serialize};

/// Request body of `POST /v1/erasures`. It must name a gateway, a device or both. Names are not patterns.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ErasureRequest {
    /// Without it, the device's data from every gateway and from other producers is erased.
    pub gateway: Option<String>,
    /// Without it, the data of all of the gateway's devices is erased.
    pub device: Option<String>,
    /// Without it, the range starts with the oldest event.
    pub from: Option<String>,
    /// Exclusive, and not in the future. Without it, the range ends now.
    pub to: Option<String>,
    pub reason: String,
}

/// An operator's order to erase the data of a gateway or a device. Its times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Erasure {
    pub id: String,
    pub gateway: Option<String>,
    pub device: Option<String>,
    pub from_ms: Option<i64>,
    /// Exclusive, and never after `at_ms`.
    pub to_ms: i64,
    pub reason: String,
    pub by: String,
    /// When it was ordered. Events that a gateway receives from then on are not erased, whatever their time.
    pub at_ms: i64,
}

/// Response of `GET /v1/erasures`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ErasureList {
    /// Newest first.
    pub items: Vec<ErasureView>,
    /// The places from which an erasure removes data, such as `sink files` and `history`.
    pub places: Vec<String>,
    /// Describes the copies that no erasure removes.
    pub out_of_reach: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ErasureView {
    #[serde(flatten)]
    pub erasure: Erasure,
    pub progress: Vec<ErasureProgress>,
}

/// How far one erasure has come in one place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ErasureProgress {
    pub place: String,
    /// False also while that is not known.
    pub is_done: bool,
    /// Number of events that the process has removed from a sink since its start.
    pub events: u64,
    /// The reason why it is not done. The cloud keeps trying.
    pub problem: Option<String>,
}
