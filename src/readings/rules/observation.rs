//! The facts of an episode, and the one place that words them. Only the facts are saved and cross the link. `[pure]`

use serde::{Deserialize, Serialize};
use serde_json::Number;

use super::rule::describe_duration;
use crate::series::ALARM_PREFIX;
use tidegate_common::sys::text::{escape, truncate};

const VALUE_BYTES_MAX: usize = 257;
/// People get this many significant digits of a number, and at least one decimal.
const DIGITS_SHOWN: i32 = 4;
pub(super) const UNIT_BYTES_MAX: usize = 32;
/// Maximum number of series that an alarm names. A notification has room for no more.
pub const UNUSUAL_SERIES_MAX: usize = 3;

/// The last thing that a rule has seen of a series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Observation {
    Value(ObservedValue),
    /// The rule's limits were set for the unit `from`.
    UnitChanged {
        from: String,
        to: String,
    },
    /// The series, or the whole device, has had no value.
    Silence {
        for_ms: i64,
    },
    /// A silent device sends again.
    SignOfLife,
    /// A model has raised an alarm. The score has four significant digits.
    Alarm {
        score: String,
        /// Up to three series that have caused it, the worst first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        unusual: Vec<ObservedSeries>,
    },
    NoAlarm {
        for_ms: i64,
    },
    /// A kind of a later release.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ObservedValue {
    /// A number after scaling, such as `-5`, or a state, such as `true`. As a text, a number keeps all its digits.
    pub value: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// The rule's upper limit, if the value is above it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub above: Option<Number>,
    /// The rule's lower limit, if the value is below it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub below: Option<Number>,
    /// Whether the value is within the limits, but by less than the hysteresis.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_marginal: bool,
    /// The rule's `while` in words, such as "running is true", if it held for this bad value.
    #[serde(default, rename = "while", skip_serializing_if = "Option::is_none")]
    pub precondition: Option<String>,
    /// The series of the rule's `while`, if it had no value. The rule then applies regardless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_series: Option<String>,
}

/// A series with its last number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ObservedSeries {
    pub series: String,
    /// The number after scaling, with all its digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
}

impl Observation {
    /// Returns a line such as "temp is -5 °C, above -15". It calls `series` by its `label`, if there is one.
    pub fn describe(&self, series: &str, label: Option<&str>) -> String {
        let name = label.unwrap_or(series);
        let line = match self {
            Self::Value(observed) => format!("{name} is {}{}", observed.quantity(), observed.describe_limit()),
            Self::UnitChanged { from, to } => format!(
                "{name} has changed its unit from {from} to {to}; change it back, or set the rule's limits or the \
                 series' unit"
            ),
            Self::Silence { for_ms } if series.is_empty() => {
                format!("the device has sent nothing for {}", describe_duration(*for_ms))
            }
            Self::Silence { for_ms } => format!("{name} has had no value for {}", describe_duration(*for_ms)),
            Self::SignOfLife => "the device sends again".to_owned(),
            Self::Alarm { score, unusual } => {
                let model = series.trim_start_matches(ALARM_PREFIX);
                match describe_all(unusual) {
                    Some(list) => format!("model {model} finds {list} unusual, with the score {score}"),
                    None => format!("model {model} raised an alarm with the score {score}"),
                }
            }
            Self::NoAlarm { for_ms } => format!("the model has raised no alarm for {}", describe_duration(*for_ms)),
            Self::Unknown => "the details are on the gateway's page; upgrade the server to see them here".to_owned(),
        };
        escape(&line).into_owned()
    }

    /// Returns the series that an alarm names.
    pub fn unusual_series(&self) -> &[ObservedSeries] {
        match self {
            Self::Alarm { unusual, .. } => unusual,
            _ => &[],
        }
    }

    pub(super) fn bound_texts(&mut self) {
        match self {
            Self::Value(ObservedValue { value, unit, precondition, unknown_series, .. }) => {
                for text in precondition.iter_mut().chain(unknown_series).chain([value]) {
                    bound(text, VALUE_BYTES_MAX);
                }
                if let Some(unit) = unit {
                    bound(unit, UNIT_BYTES_MAX);
                }
            }
            Self::UnitChanged { from, to } => {
                bound(from, UNIT_BYTES_MAX);
                bound(to, UNIT_BYTES_MAX);
            }
            Self::Alarm { score, unusual } => {
                bound(score, VALUE_BYTES_MAX);
                unusual.truncate(UNUSUAL_SERIES_MAX);
                for ObservedSeries { series, value, unit } in unusual {
                    bound(series, VALUE_BYTES_MAX);
                    value.iter_mut().chain(unit).for_each(|text| bound(text, UNIT_BYTES_MAX));
                }
            }
            Self::Silence { .. } | Self::SignOfLife | Self::NoAlarm { .. } | Self::Unknown => {}
        }
    }
}

impl ObservedValue {
    pub fn number(&self) -> Option<f64> {
        self.value.parse().ok().filter(|number: &f64| number.is_finite())
    }

    pub fn upper_limit(&self) -> Option<f64> {
        self.above.as_ref()?.as_f64()
    }

    pub fn lower_limit(&self) -> Option<f64> {
        self.below.as_ref()?.as_f64()
    }

    pub fn limits(&self) -> Vec<f64> {
        self.upper_limit().into_iter().chain(self.lower_limit()).collect()
    }

    /// Returns the value for people, with its unit.
    pub fn quantity(&self) -> String {
        // A state such as "007" is no number.
        match self.number().filter(|number| quantity(*number, None) == self.value) {
            Some(number) => rounded_quantity(number, self.unit.as_deref(), &self.limits()),
            None => with_unit(&self.value, self.unit.as_deref()),
        }
    }

    /// Formats the worst value of the same episode for people.
    ///
    /// The limit that it has crossed can be unknown, as after an episode's end. That limit lies between the two values,
    /// so the worst one is then rounded away from this one.
    pub fn worst_quantity(&self, worst: f64, unit: Option<&str>) -> String {
        let is_beyond_limit = self.upper_limit().is_some_and(|limit| worst > limit)
            || self.lower_limit().is_some_and(|limit| worst < limit);
        match self.number() {
            _ if is_beyond_limit => rounded_quantity(worst, unit, &self.limits()),
            Some(number) => quantity(round_away(worst, number), unit),
            None => quantity(worst, unit),
        }
    }

    /// Returns the clause that follows the value, such as ", above -15", or nothing.
    pub fn describe_limit(&self) -> String {
        let limit = match (self.upper_limit(), self.lower_limit()) {
            (Some(limit), _) => format!(", above {}", quantity(limit, None)),
            (_, Some(limit)) => format!(", below {}", quantity(limit, None)),
            _ if self.is_marginal => ", which is still within the hysteresis".to_owned(),
            _ => String::new(),
        };
        match (&self.precondition, &self.unknown_series) {
            (Some(precondition), _) => format!("{limit} while {precondition}"),
            (None, Some(series)) => format!("{limit}; {series} has no value, so the rule applies regardless"),
            (None, None) => limit,
        }
    }
}

/// Returns a list such as "flow (0 l/s) and current (13.1 A)", unless it is empty.
fn describe_all(observed: &[ObservedSeries]) -> Option<String> {
    let describe = |ObservedSeries { series, value, unit }: &ObservedSeries| match value
        .as_ref()
        .and_then(|value| value.parse().ok())
    {
        Some(number) => format!("{series} ({})", rounded_quantity(number, unit.as_deref(), &[])),
        None => format!("{series} (no value)"),
    };
    let mut parts: Vec<String> = observed.iter().map(describe).collect();
    let last = parts.pop()?;
    Some(if parts.is_empty() { last } else { format!("{} and {last}", parts.join(", ")) })
}

/// Formats a number for people, such as "2.101 bar". It gets the further digits that keep it on its side of each limit.
pub fn rounded_quantity(number: f64, unit: Option<&str>, limits: &[f64]) -> String {
    let keeps_sides =
        |rounded: &f64| limits.iter().all(|limit| rounded.partial_cmp(limit) == number.partial_cmp(limit));
    let first = decimals_shown(number);
    let rounded = (first..first + f64::DIGITS as usize).map(|decimals| round(number, decimals)).find(keeps_sides);
    quantity(rounded.unwrap_or(number), unit)
}

fn decimals_shown(number: f64) -> usize {
    let exponent = if number.is_normal() { number.abs().log10().floor() as i32 } else { 0 };
    (DIGITS_SHOWN - 1 - exponent).max(1).unsigned_abs() as usize
}

fn round(number: f64, decimals: usize) -> f64 {
    format!("{number:.decimals$}").parse().unwrap_or(number)
}

/// Rounds `number` so that it comes no closer to `other`.
fn round_away(number: f64, other: f64) -> f64 {
    let decimals = decimals_shown(number);
    let nearest = round(number, decimals);
    let step = 0.1_f64.powi(decimals as i32);
    if number > other && nearest < number {
        round(nearest + step, decimals)
    } else if number < other && nearest > number {
        round(nearest - step, decimals)
    } else {
        nearest
    }
}

/// Formats a number with all its digits and its unit, such as "-18 °C".
pub fn quantity(number: f64, unit: Option<&str>) -> String {
    // The addition turns -0 into 0.
    let number = number + 0.0;
    // Without an exponent, 1e300 would take 300 digits.
    let is_ordinary = number == 0.0 || (1e-6..1e15).contains(&number.abs());
    let digits = if is_ordinary { number.to_string() } else { format!("{number:e}") };
    with_unit(&digits, unit)
}

fn with_unit(value: &str, unit: Option<&str>) -> String {
    match unit {
        Some(unit) => format!("{value} {}", escape(unit)),
        None => value.to_owned(),
    }
}

/// Makes `text` printable, and cuts it to `bytes_max`.
pub(super) fn bound(text: &mut String, bytes_max: usize) {
    let printable = truncate(&escape(truncate(text, bytes_max)), bytes_max).to_owned();
    *text = printable;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observation_of_a_later_release_is_read_as_unknown() {
        let read: Observation = serde_json::from_str(r#"{"kind": "drift", "per_day": 3}"#).unwrap();
        assert_eq!(read, Observation::Unknown);
    }

    #[test]
    fn number_for_people_is_short_and_keeps_its_whole_part() {
        for (number, text) in [
            (2.101_148_1, "2.101"),
            (-18.250_001, "-18.25"),
            (0.000_123_456, "0.0001235"),
            (1_234_567.891, "1234567.9"),
            (0.0, "0"),
            (1e300, "1e300"),
        ] {
            assert_eq!(rounded_quantity(number, None, &[]), text);
        }
        let state = ObservedValue { value: "007".to_owned(), ..ObservedValue::default() };
        assert_eq!(state.quantity(), "007");
    }

    #[test]
    fn rounded_value_never_looks_within_the_limit_that_it_crossed() {
        let low = ObservedValue { value: "1.9999712".to_owned(), below: Some(2.into()), ..ObservedValue::default() };
        assert_eq!(Observation::Value(low).describe("p", None), "p is 1.99997, below 2");
        for limit in [-15.0_f64, 0.0, 2.0, 2.101, 99.995, 1013.25] {
            for distance in
                (1..12).flat_map(|exponent| [1.0, -1.0, 4.9, -4.9].map(|size| size * 0.1_f64.powi(exponent)))
            {
                let number = limit + distance;
                let good = ObservedValue { value: (limit - distance.signum()).to_string(), ..ObservedValue::default() };
                for text in [rounded_quantity(number, None, &[limit]), good.worst_quantity(number, None)] {
                    let shown: f64 = text.parse().unwrap();
                    assert_eq!(shown.partial_cmp(&limit), number.partial_cmp(&limit), "{number} is shown as {text}");
                    assert!((shown - number).abs() <= number.abs() / 999.0, "{number} is shown as {text}");
                }
            }
        }
    }

    #[test]
    fn label_replaces_only_the_name_of_the_series() {
        let alarm = Observation::Alarm { score: "0.5".to_owned(), unusual: Vec::new() };
        assert_eq!(alarm.describe("model", Some("Type")), "model model raised an alarm with the score 0.5");
        assert_eq!(
            Observation::Silence { for_ms: 5_400_000 }.describe("t", Some("Air")),
            "Air has had no value for 90min"
        );
    }
}
