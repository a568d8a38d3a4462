//! An episode as events, reports, local MQTT messages and the gateway's status show it. `[pure]`

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::Number;

use super::rule::Severity;
use tidegate_common::event::Timestamp;

/// The type of the events whose data is an [`Episode`].
pub const EVENT_TYPE: &str = "tidegate.episode";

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
    /// Whether it was found in readings that arrived late. It then never fired, and says nothing about the present.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_late: bool,
    pub severity: Severity,
    pub device: String,
    /// Empty if the whole device is silent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub series: String,
    pub state: EpisodeState,
    /// Whether a change of its rule or tables has ended it. The rule still watches the series.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rule_changed: bool,
    /// The time of the first bad reading, or of the last reading before a silence.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub since: Timestamp,
    /// Set once the episode has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub until: Option<Timestamp>,
    /// One line without the device, such as "temp is -5 °C, above -15".
    pub summary: String,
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
    pub fn is_open(&self) -> bool {
        self.state == EpisodeState::Firing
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
