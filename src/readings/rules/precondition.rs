//! The `while` of a rule: one limit on another series of the same gateway, such as "the pump runs". `[pure]`
//!
//! A rule judges values only while its precondition does not fail. The bad time of a pending condition adds up across
//! the pauses, and an episode stays open through them.
//!
//! When the precondition begins to hold, the series' value may be that of the standstill. So the rule waits for the next
//! reading. The held value counts only if none comes, as from a sensor that sends only changes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::rule::{Rule, RuleError};
use super::sample::{Moment, Sample, Verdict};
use crate::series::{Definition, Value, exact_number};

/// It has exactly one of `above`, `below` and `equals`. Its names are no patterns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Precondition {
    /// Without it, the series belongs to the device that the rule watches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    pub series: String,
    /// It holds for a value above this, after scaling.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "exact_number")]
    pub above: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "exact_number")]
    pub below: Option<f64>,
    /// A state such as `true`, or a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub equals: Option<String>,
}

/// What is known of a precondition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Holds,
    /// It was seen to fail, or its value is overdue.
    Fails,
    /// Its series has no value that it can compare. That counts as holding, so that a dead contact hides no fault.
    Unknown,
}

/// The precondition of one rule, as one watched series has last seen it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gate {
    pub standing: Standing,
    /// When it has stopped failing, if that was after the series' last reading. Bad time counts from then.
    pub resumed: Option<Moment>,
    /// Whether the rule waits for the first reading since `resumed`.
    pub is_waiting: bool,
    /// The time for which the gate has been open since the series' last value, up to the elapsed time `counted_ms`.
    pub open_ms: i64,
    pub counted_ms: i64,
}

/// The standings of the rules that have a precondition, by the rule's name.
pub(super) type Standings = BTreeMap<String, Standing>;

/// The error for a text that is no precondition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write a series, one of = > <, and a value, such as running=true or 'current>2'")]
pub struct ParsePreconditionError;

impl Precondition {
    /// Returns the device whose series decides, if the rule watches `watched`.
    pub fn device_for<'d>(&'d self, watched: &'d str) -> &'d str {
        self.device.as_deref().unwrap_or(watched)
    }

    /// Returns a rule that fires while it holds.
    pub fn as_rule(&self) -> Rule {
        let Self { series, above, below, equals, .. } = self.clone();
        Rule { series: Some(series), above, below, equals, ..Rule::default() }
    }

    /// Returns whether it holds whenever `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        let is_wider = self.above.zip(other.above).is_some_and(|(wide, narrow)| wide <= narrow)
            || self.below.zip(other.below).is_some_and(|(wide, narrow)| wide >= narrow);
        self == other || (is_wider && self.device == other.device && self.series == other.series)
    }

    /// Returns its series, as in "running" or "running of pump-1".
    pub fn describe_series(&self) -> String {
        match &self.device {
            Some(device) => format!("{} of {device}", self.series),
            None => self.series.clone(),
        }
    }

    /// Returns whether it holds for a value with this `text`, if both are spellings of on and off.
    pub fn compare_switch(&self, text: &str) -> Option<bool> {
        Some(switch_position(self.equals.as_deref()?)? == switch_position(text)?)
    }

    pub(super) fn check(&self) -> Result<(), RuleError> {
        let limits = [self.above.is_some(), self.below.is_some(), self.equals.is_some()];
        if self.series.is_empty() || limits.into_iter().filter(|is_set| *is_set).count() != 1 {
            Err(RuleError::IncompletePrecondition)
        } else if self.device.iter().chain([&self.series]).any(|name| name.contains('*')) {
            Err(RuleError::PatternInPrecondition)
        } else if self.above.or(self.below).is_some_and(|limit| !limit.is_finite()) {
            Err(RuleError::NotFinite { key: "while" })
        } else {
            Ok(())
        }
    }

    pub(super) fn judge(&self, sample: &Sample, definition: &Definition<'_>) -> Standing {
        // A table can make a 0 a marker, or scale it.
        if sample.value(definition) != Value::Missing
            && !definition.converts()
            && let Some(is_equal) = self.compare_switch(&sample.text)
        {
            return if is_equal { Standing::Holds } else { Standing::Fails };
        }
        let limit = self.as_rule();
        match sample.judge(&limit, definition) {
            Verdict::Violated if sample.missed_unit(&limit).is_some() => Standing::Unknown,
            Verdict::Violated => Standing::Holds,
            // `ERROR` or 2 in place of `true` does not say that the pump stands still.
            _ if self.equals.as_deref().is_some_and(|wanted| !is_comparable(wanted, sample)) => Standing::Unknown,
            Verdict::Marginal | Verdict::Normal => Standing::Fails,
            Verdict::Unknown => Standing::Unknown,
        }
    }
}

/// Returns `true` for 1, `true` and `on`, and `false` for 0, `false` and `off`, in any letter case.
fn switch_position(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 2]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    let number = text.parse::<f64>().ok();
    if number == Some(1.0) || is_any(["true", "on"]) {
        Some(true)
    } else if number == Some(0.0) || is_any(["false", "off"]) {
        Some(false)
    } else {
        None
    }
}

/// Returns whether `sample` is of the kind of `wanted`: a boolean, a number or a word. A boolean is also 1 or 0.
fn is_comparable(wanted: &str, sample: &Sample) -> bool {
    match wanted {
        "true" | "false" => matches!(sample.text.as_str(), "true" | "false"),
        _ => wanted.parse::<f64>().is_ok() == sample.number.is_some(),
    }
}

/// As in "running of pump-1 is true".
impl fmt::Display for Precondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let series = self.describe_series();
        match (self.above, self.below) {
            (Some(limit), _) => write!(f, "{series} is above {limit}"),
            (_, Some(limit)) => write!(f, "{series} is below {limit}"),
            _ => write!(f, "{series} is {}", self.equals.as_deref().unwrap_or_default()),
        }
    }
}

/// Reads `SERIES=STATE`, `SERIES>NUMBER` or `SERIES<NUMBER`. The last sign counts, because a series' name may have one.
impl FromStr for Precondition {
    type Err = ParsePreconditionError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let position = text.rfind(['=', '>', '<']).ok_or(ParsePreconditionError)?;
        let series = text[..position].trim().to_owned();
        let value = text[position + 1..].trim();
        if series.is_empty() || value.is_empty() || series.ends_with(['=', '>', '<', '!']) {
            return Err(ParsePreconditionError);
        }
        let number = || value.parse().map_err(|_| ParsePreconditionError);
        let named = Self { series, ..Self::default() };
        Ok(match text.as_bytes()[position] {
            b'>' => Self { above: Some(number()?), ..named },
            b'<' => Self { below: Some(number()?), ..named },
            _ => Self { equals: Some(value.to_owned()), ..named },
        })
    }
}

impl Gate {
    /// The gate of a rule without a precondition.
    pub const OPEN: Self = Self { standing: Standing::Holds, ..Self::CLOSED };
    /// The gate before the first look at the precondition.
    pub const CLOSED: Self =
        Self { standing: Standing::Fails, resumed: None, is_waiting: false, open_ms: 0, counted_ms: 0 };

    pub fn is_closed(&self) -> bool {
        self.standing == Standing::Fails
    }

    /// Returns whether the series' last value counts.
    pub fn is_judging(&self) -> bool {
        !self.is_closed() && !self.is_waiting
    }

    pub fn note_reading(&mut self, has_value: bool, now_ms: i64) {
        self.resumed = None;
        self.is_waiting = false;
        if has_value && !self.is_closed() {
            self.counted_ms = now_ms;
        }
        if has_value {
            self.open_ms = 0;
        }
    }

    /// Counts the time for which the gate has been open `until` a moment.
    pub fn add_open_time(&mut self, until: &Moment) {
        self.open_ms += self.resumed.map_or(until.elapsed_ms - self.counted_ms, |resumed| until.since_ms(&resumed));
        self.counted_ms = until.elapsed_ms;
    }

    /// Returns the elapsed time at which the gate has been open for `duration_ms` since the last value, unless it is
    /// closed. Short runs of a machine add up.
    pub fn open_for_ms(&self, duration_ms: i64) -> Option<i64> {
        (!self.is_closed()).then_some(self.counted_ms + duration_ms - self.open_ms)
    }

    /// Returns the moment from which the value of `last` counts.
    pub fn counted_from<'m>(&'m self, last: &'m Sample) -> &'m Moment {
        self.resumed.as_ref().unwrap_or(&last.at)
    }
}
