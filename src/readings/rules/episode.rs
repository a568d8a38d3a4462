//! An episode as events, reports, local MQTT messages and the gateway's status show it. `[pure]`

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::Number;

use super::observation::{Observation, UNIT_BYTES_MAX, bound, quantity};
use super::rule::{Rule, Severity};
use crate::series::SeriesKey;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::text::escape;

/// The type of the events whose data is an [`Episode`].
pub const EVENT_TYPE: &str = "tidegate.episode";

const ID_BYTES_MAX: usize = 16;
const RULE_BYTES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 256;

/// The time from a condition's start to its end. Unknown fields from newer releases are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Episode {
    /// 16 hexadecimal digits, which are the same for the start and the end, and after a crash.
    pub id: String,
    pub rule: String,
    /// Whether the rule is in the gateway's configuration. Otherwise it is one of the fleet's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    /// Whether its rule switches something on site, such as a siren.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_switch: bool,
    /// Whether it was found in readings that arrived late. It then never fired, and says nothing about the present.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_late: bool,
    /// Whether it only warns that the rule cannot judge the series, which has no value. It switches nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unjudged: bool,
    pub severity: Severity,
    pub device: String,
    /// Empty if the whole device is silent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub series: String,
    pub state: EpisodeState,
    /// Set if the state is `unwatched`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub close_reason: Option<CloseReason>,
    /// The time of the first bad reading, or of the last reading before a silence.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub since: Timestamp,
    /// Set once the episode has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub until: Option<Timestamp>,
    /// For a late episode, this is its worst reading.
    pub observation: Observation,
    /// The number that was furthest beyond the limit so far, after scaling. For an alarm, it is the highest score.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worst: Option<Number>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EpisodeState {
    Firing,
    /// The condition was seen to end.
    Resolved,
    /// The rule was changed, or it or the device was removed. Nobody knows whether the condition has ended.
    Unwatched,
}

/// The reason for which an episode has ended, although its condition was not seen to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum CloseReason {
    /// The rule or its tables have changed. It still watches the series.
    RuleChanged,
    RuleRemoved,
    DeviceRemoved,
    /// A reason of a later release.
    #[serde(other)]
    Unknown,
}

/// An episode for a page or a panel.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct WordedEpisode {
    #[serde(flatten)]
    pub episode: Episode,
    /// One line for people, such as "temp is -5 °C, above -15". Its words may change with any release.
    pub summary: String,
}

/// The error of the gateway's clock, once the gateway has learned the true time.
#[derive(Clone, Debug)]
pub struct TimeCorrection {
    /// The times that the wrong clock has shown since the boot, in Unix milliseconds.
    pub shown_ms: RangeInclusive<i64>,
    pub shift_ms: i64,
}

impl TimeCorrection {
    pub fn apply_to(&self, episode: &mut Episode) {
        for time in [Some(&mut episode.since), episode.until.as_mut()].into_iter().flatten() {
            *time = Timestamp::from_unix_ms(self.corrected_ms(time.unix_ms()));
        }
    }

    pub(super) fn corrected_ms(&self, time_ms: i64) -> i64 {
        if self.shown_ms.contains(&time_ms) { time_ms.saturating_add(self.shift_ms) } else { time_ms }
    }
}

impl Episode {
    pub(super) fn begin(id: String, rule: &Rule, key: SeriesKey<'_>, since_ms: i64, observation: Observation) -> Self {
        Self {
            id,
            rule: rule.name.clone(),
            is_local: false,
            is_switch: false,
            is_late: false,
            is_unjudged: false,
            severity: rule.severity,
            device: key.device.to_owned(),
            series: key.series.to_owned(),
            state: EpisodeState::Firing,
            close_reason: None,
            since: Timestamp::from_unix_ms(since_ms),
            until: None,
            observation,
            worst: None,
            unit: None,
        }
    }

    pub fn is_open(&self) -> bool {
        self.state == EpisodeState::Firing
    }

    pub fn worst_number(&self) -> Option<f64> {
        self.worst.as_ref()?.as_f64()
    }

    /// Formats the worst value for people.
    pub fn worst_quantity(&self, worst: f64, unit: Option<&str>) -> String {
        match &self.observation {
            Observation::Value(observed) => observed.worst_quantity(worst, unit),
            _ => quantity(worst, unit),
        }
    }

    /// Returns one line without the device. It calls the series by its `label`, if there is one.
    pub fn describe(&self, label: Option<&str>) -> String {
        let observed = match self.observation {
            Observation::Silence { .. } if self.is_unjudged => {
                format!("{} has no value, so the rule cannot judge it", escape(label.unwrap_or(&self.series)))
            }
            _ => self.observation.describe(&self.series, label),
        };
        if self.is_late {
            return format!("{observed}, in the worst of the readings that arrived late");
        }
        if let Some(reason) = self.close_reason {
            return format!("{}; before, {observed}", reason.text());
        }
        match self.worst_number().filter(|_| !self.is_open()) {
            Some(worst) => {
                format!("{observed}; the worst value was {}", self.worst_quantity(worst, self.unit.as_deref()))
            }
            None => observed,
        }
    }

    /// Returns a copy whose texts are short and printable, whatever a gateway has sent.
    #[must_use]
    pub fn bounded(&self) -> Self {
        let mut episode = self.clone();
        bound(&mut episode.id, ID_BYTES_MAX);
        bound(&mut episode.rule, RULE_BYTES_MAX);
        bound(&mut episode.device, NAME_BYTES_MAX);
        bound(&mut episode.series, NAME_BYTES_MAX);
        if let Some(unit) = &mut episode.unit {
            bound(unit, UNIT_BYTES_MAX);
        }
        episode.observation.bound_texts();
        episode
    }

    /// Corrects the times that a wrong clock gave. The gateway has moved the time of this episode's event from
    /// `original` to `corrected`.
    ///
    /// A time that is nearer to `corrected` came from a device, or from a boot with a right clock, and stays.
    pub fn correct_times(&mut self, original: Timestamp, corrected: Timestamp) {
        let shift_ms = corrected.unix_ms() - original.unix_ms();
        for time in [Some(&mut self.since), self.until.as_mut()].into_iter().flatten() {
            if time.unix_ms().abs_diff(original.unix_ms()) < time.unix_ms().abs_diff(corrected.unix_ms()) {
                *time = Timestamp::from_unix_ms(time.unix_ms() + shift_ms);
            }
        }
    }
}

impl CloseReason {
    fn text(self) -> &'static str {
        match self {
            Self::RuleChanged => "ended, because the rule or its tables have changed",
            Self::RuleRemoved => "no longer watched, because the rule was removed, or no longer selects it",
            Self::DeviceRemoved => "no longer watched, because the device was removed",
            Self::Unknown => "no longer watched",
        }
    }
}

impl From<Episode> for WordedEpisode {
    fn from(episode: Episode) -> Self {
        Self { summary: episode.describe(None), episode }
    }
}
