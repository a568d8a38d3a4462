//! The devices, their series and their events: `/v1/devices`, `/v1/series` and `/v1/events`. [pure]

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Response of `GET /v1/devices`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DevicePage {
    /// Number of devices that match.
    pub total: i64,
    /// Maximum number of devices in a page.
    pub page: i64,
    pub items: Vec<DeviceView>,
    /// Gateways whose new devices or series were left out within the last day, because of `history.max_bytes`.
    pub crowded: Vec<String>,
    #[serde(flatten)]
    pub progress: Progress,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Device"))]
pub struct DeviceView {
    pub device: String,
    /// Empty for events of other producers.
    pub gateway: String,
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival, if that time cannot be right.
    pub clock_offset_ms: Option<i64>,
    /// Number of its series that match.
    pub total: i64,
    pub series: Vec<SeriesView>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Series"))]
pub struct SeriesView {
    pub name: String,
    pub unit: Option<String>,
    /// The latest value: its time, its text as it was sent, and its number. A boolean is 1 or 0.
    pub at_ms: i64,
    pub text: String,
    pub number: Option<f64>,
    /// Width of a step, in milliseconds.
    pub step_ms: i64,
    /// The start, minimum, mean, maximum and count of each step that has numbers.
    pub points: Vec<(i64, f64, f64, f64, i64)>,
    /// The time and the text of each change of state. A step has only its last state.
    pub states: Vec<(i64, Box<str>)>,
}

/// Response of `GET /v1/series`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Chart {
    #[serde(flatten)]
    pub device: DeviceView,
    /// Maximum number of series in a page.
    pub page: i64,
    /// The range that is shown, in Unix milliseconds. Its end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
    #[serde(flatten)]
    pub progress: Progress,
}

/// Response of `GET /v1/events`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EventPage {
    /// Newest first, as in the stored files. Events of more than 16 KiB are left out.
    pub items: Vec<Box<RawValue>>,
}

/// How far the history has read the stored events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "HistoryProgress"))]
pub struct Progress {
    /// Compressed size of the stored events that history has yet to read, in bytes.
    pub behind_bytes: u64,
    /// History has all events that were stored before this time, in Unix milliseconds.
    pub complete_ms: Option<i64>,
    pub problem: Option<String>,
    /// The files of history and alerts that could not be read. History has started without them.
    pub quarantined: Vec<String>,
}
