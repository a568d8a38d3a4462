//! Devices with their series and events: `/v1/devices`, `/v1/series`, `/v1/comparison` and `/v1/events`. `[pure]`

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::alerts::OpenAlert;
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::labels::Labels;
use tidegate_config::units::parse_duration;
use tidegate_readings::rules::Severity;

/// Response of `GET /v1/devices`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DevicePage {
    /// Number of devices that match. Without `removed=true`, a removed one matches only its state or its whole name.
    pub total: i64,
    /// Maximum number of devices in a page.
    pub page: i64,
    /// Each has the last values of its first eight series. That of the first column has the hours of its last day.
    pub items: Vec<DeviceView>,
    /// Counts the devices that match the filters other than `state`.
    pub states: StateCounts,
    /// Up to four series that many devices of this page have.
    pub columns: Vec<String>,
    /// Values for the filter `group`.
    pub groups: Vec<String>,
    /// Values for the filter `label`: the labels of all gateways, and of this page's devices.
    pub labels: Vec<String>,
    /// Gateways whose new devices or series were left out within the last day, because of history's size limit.
    pub crowded: Vec<String>,
    /// Up to ten devices whose last event had a time far from its arrival, the most recent first.
    pub wrong_clocks: Vec<SkewedDevice>,
    /// Up to 50 devices that were added to a device list, and have sent nothing.
    #[serde(default)]
    pub awaited: Vec<AwaitedDevice>,
    #[serde(flatten)]
    pub progress: Progress,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AwaitedDevice {
    pub device: String,
    /// `gateway:ID` or `group:NAME`.
    pub list: String,
}

/// The worst that is known about a device. The most urgent state comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum DeviceState {
    Critical,
    Warning,
    Stale,
    Info,
    Ok,
    Removed,
}

impl DeviceState {
    /// `worst_alert` is the highest severity of the device's alerts that fire.
    pub fn of(worst_alert: Option<Severity>, is_stale: bool) -> Self {
        match worst_alert {
            Some(Severity::Critical) => Self::Critical,
            Some(Severity::Warning) => Self::Warning,
            _ if is_stale => Self::Stale,
            Some(Severity::Info) => Self::Info,
            None => Self::Ok,
        }
    }
}

/// The number of devices in each state.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct StateCounts {
    pub critical: i64,
    pub warning: i64,
    /// Includes the stale devices that have a worse state.
    pub stale: i64,
    pub info: i64,
    pub ok: i64,
    pub removed: i64,
}

impl StateCounts {
    pub fn add(&mut self, state: DeviceState, is_stale: bool) {
        self.stale += i64::from(is_stale);
        match state {
            DeviceState::Critical => self.critical += 1,
            DeviceState::Warning => self.warning += 1,
            DeviceState::Stale => {}
            DeviceState::Info => self.info += 1,
            DeviceState::Ok => self.ok += 1,
            DeviceState::Removed => self.removed += 1,
        }
    }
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
    pub state: DeviceState,
    /// Whether it is silent, it was declared dead, or its gateway is offline. False once it is removed.
    pub is_stale: bool,
    pub is_gateway_offline: bool,
    /// Its alerts that fire, the most severe first. A list of devices has up to three of each.
    pub alerts: Vec<OpenAlert>,
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The time of its newest reading, or `seen_ms` if that is earlier or there is none. Imported readings count only
    /// if it has no others.
    pub reading_ms: i64,
    /// The last event's time minus its arrival, if they are more than a minute apart.
    pub clock_offset_ms: Option<i64>,
    /// Names a part of a recent event that gave no readings, and the limit that it exceeds.
    pub omission: Option<String>,
    /// Number of its series that match.
    pub total: i64,
    /// Number of further series, which are hidden. The parameter `hidden=true` includes them.
    pub hidden: i64,
    pub series: Vec<SeriesView>,
}

/// A series in a range of time. Its `[[series]]` tables are applied.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Series"))]
pub struct SeriesView {
    pub name: String,
    pub label: Option<String>,
    pub unit: Option<String>,
    /// When the device changed to another unit. A chart lists a series first in its present unit, where this is null.
    /// The same name follows for each earlier unit in the range, without a last value.
    pub unit_until_ms: Option<i64>,
    pub is_counter: bool,
    /// Whether a table hides it. It is then listed only on request, or while one of its alerts fires.
    pub is_hidden: bool,
    /// The time of the first reading, whatever the range.
    pub first_ms: i64,
    /// The last reading, whatever the range: its time, its text as it was sent, and its number. A boolean is 1 or 0.
    pub at_ms: i64,
    pub text: String,
    pub number: Option<f64>,
    /// False if the last reading says that there is no value.
    pub has_value: bool,
    /// Whether the last value is not known to hold now: it is overdue, its device is silent or removed, or its gateway
    /// is offline.
    #[serde(default)]
    pub is_stale: bool,
    /// The pause of the device after which a value ends, in milliseconds. Unless a table sets it, a pace replaces it.
    pub silent_after_ms: i64,
    /// The number of readings in the range, of any kind.
    pub readings: i64,
    /// Width of a step, in milliseconds. The first and the last step end with the range, and a local day can differ.
    /// With `step=1mo`, it is 31 days, and each step is a calendar month.
    pub step_ms: i64,
    /// The start, minimum, mean, maximum and count of each step that has numbers. The extremes are readings of the
    /// step, and the mean is weighted by time. The count is 0 where an earlier number only holds, which then fills all
    /// three.
    pub points: Vec<(i64, f64, f64, f64, i64)>,
    /// The starts of the steps that rest on the number from before them: it has most of their time, or pulls their mean
    /// beyond their extremes.
    #[serde(default)]
    pub carried: Vec<i64>,
    /// For a counter, the start and the increase of each of those steps, and of the steps in gaps between numbers.
    pub increases: Vec<(i64, f64)>,
    /// For a boolean, the start of each of those steps, and the time for which it was true, in milliseconds.
    pub true_ms: Vec<(i64, i64)>,
    /// The time and the text of changes of state. A step has the first of each state, and its last. Null ends a state.
    pub states: Vec<(i64, Option<Box<str>>)>,
    /// The starts of the steps that are not exact, because their events are too many to read or no longer stored,
    /// because they divide a summary, or because a counter's increase is a guess.
    pub approximate: Vec<i64>,
    /// The starts of the steps with readings whose time is uncertain.
    pub uncertain: Vec<i64>,
    /// The spans of the range that are drawn from summaries: their start, their end and the length of a window.
    pub summarized: Vec<(i64, i64, i64)>,
    /// The limits that the fleet's rules set today.
    pub limits: Vec<RuleLimit>,
    /// In a chart, the episodes of this series and of the whole device.
    pub episodes: Vec<EpisodeMark>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RuleLimit {
    pub rule: String,
    pub severity: Severity,
    pub above: Option<f64>,
    pub below: Option<f64>,
    /// The limit applies only while this holds, as in "running is true".
    pub condition: Option<String>,
}

/// An episode in a chart. Its times are Unix milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EpisodeMark {
    pub rule: String,
    pub severity: Severity,
    pub since_ms: i64,
    /// Null while it fires, and if its end is not known.
    pub until_ms: Option<i64>,
    pub is_firing: bool,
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
    /// False if the stored episodes are too many, or cannot be read.
    pub has_all_episodes: bool,
    #[serde(flatten)]
    pub progress: Progress,
}

/// Response of `GET /v1/comparison`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Comparison {
    /// The devices that have the series, each with only that one.
    pub items: Vec<DeviceView>,
    /// The range that is shown, in Unix milliseconds. Its end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
    /// False if the stored episodes are too many, or cannot be read.
    pub has_all_episodes: bool,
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
    /// Whether the search has reached its limit or met damage, so that events may be missing.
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
    /// The stored events that history lacks until their files are healed.
    pub missing: Vec<String>,
    /// Says what the size limit has cut from the history of the gateways that were asked for, with the remedy.
    pub cuts: Vec<String>,
}

/// The parameter `step` of `GET /v1/series`: a duration, or `1mo` for calendar months.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepLength {
    Millis(i64),
    Month,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a step; write one such as 15min, 1h, 1d, or 1mo for a month")]
pub struct StepLengthError(String);

impl FromStr for StepLength {
    type Err = StepLengthError;

    fn from_str(text: &str) -> Result<Self, StepLengthError> {
        if text == "1mo" {
            return Ok(Self::Month);
        }
        match parse_duration(text) {
            Ok(duration) => Ok(Self::Millis(signed_millis(duration))),
            Err(_) => Err(StepLengthError(text.to_owned())),
        }
    }
}

impl fmt::Display for StepLength {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Millis(length_ms) => write!(out, "{length_ms}ms"),
            Self::Month => out.write_str("1mo"),
        }
    }
}
