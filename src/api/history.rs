//! The devices, their series and their events: `/v1/devices`, `/v1/series` and `/v1/events`. [pure]

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use tidegate_config::labels::Labels;

/// Response of `GET /v1/devices`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DevicePage {
    /// Number of devices that match.
    pub total: i64,
    /// Maximum number of devices in a page.
    pub page: i64,
    pub items: Vec<DeviceView>,
    /// Gateways whose new devices or series were left out within the last day, because of history's size limit.
    pub crowded: Vec<String>,
    /// Up to ten devices whose last event had a time far from its arrival, the most recent first.
    pub wrong_clocks: Vec<SkewedDevice>,
    #[serde(flatten)]
    pub progress: Progress,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct SkewedDevice {
    pub device: String,
    pub gateway: String,
    /// The event's time minus its arrival. It is also negative while a device sends old events.
    pub clock_offset_ms: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Device"))]
pub struct DeviceView {
    pub device: String,
    /// Empty for events of other producers.
    pub gateway: String,
    /// The labels that operators have given it. The label `name` is the name that people see.
    pub labels: Labels,
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival, if they are more than a minute apart.
    pub clock_offset_ms: Option<i64>,
    /// Names a part of a recent event that gave no readings, and the limit that it exceeds.
    pub omission: Option<String>,
    /// Number of its series that match.
    pub total: i64,
    pub series: Vec<SeriesView>,
}

/// A series in a range of time. Its `[[series]]` tables are applied.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Series"))]
pub struct SeriesView {
    pub name: String,
    pub label: Option<String>,
    pub unit: Option<String>,
    pub is_counter: bool,
    /// The time of the first reading, whatever the range.
    pub first_ms: i64,
    /// The last reading, whatever the range: its time, its text as it was sent, and its number. A boolean is 1 or 0.
    pub at_ms: i64,
    pub text: String,
    pub number: Option<f64>,
    /// False if the last reading says that there is no value.
    pub has_value: bool,
    /// The time without a reading of the device after which a value no longer holds, in milliseconds.
    pub silent_after_ms: i64,
    /// The number of readings in the range, of any kind.
    pub readings: i64,
    /// Width of a step, in milliseconds. The first and the last step end with the range, and a local day can differ.
    pub step_ms: i64,
    /// The start, minimum, mean, maximum and count of each step that has numbers. The mean is weighted by time. The
    /// count is 0 where an earlier number only holds.
    pub points: Vec<(i64, f64, f64, f64, i64)>,
    /// For a counter, the start and the increase of each of those steps.
    pub increases: Vec<(i64, f64)>,
    /// The time and the text of changes of state. A step has the first of each state, and its last. Null ends a state.
    pub states: Vec<(i64, Option<Box<str>>)>,
    /// The starts of the steps that are not exact, because their events are too many to read or no longer stored.
    pub approximate: Vec<i64>,
    /// The starts of the steps with readings whose time is uncertain.
    pub uncertain: Vec<i64>,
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
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EventPage {
    /// Newest first, as in the stored files: at most 20 events and 2 MiB.
    pub items: Vec<Box<RawValue>>,
    /// The events among them that alone exceed that size. An export has them.
    pub too_large: Vec<LargeEvent>,
    /// Whether the search has reached its limit, so that events may be missing.
    pub is_cut_short: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct LargeEvent {
    /// The event's time, in Unix milliseconds.
    pub at_ms: i64,
    pub bytes: usize,
}

/// How far the history has read the stored events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "HistoryProgress"))]
pub struct Progress {
    /// Compressed size of the stored events that history has yet to read, in bytes.
    pub behind_bytes: u64,
    /// History has all events that were stored before this time, in Unix milliseconds.
    pub complete_ms: Option<i64>,
    /// When the oldest stored file was begun, in Unix milliseconds. Only its events and later ones can be read again.
    pub stored_from_ms: Option<i64>,
    pub problem: Option<String>,
    /// Describes a jump of the server's clock by which history does not delete values yet.
    pub clock_jump: Option<String>,
    /// The files of history and alerts that could not be read. History has started without them.
    pub quarantined: Vec<String>,
    /// Says what the size limit has cut from the history of the gateways that were asked for, with the remedy.
    pub cuts: Vec<String>,
}
