//! Interprets one alert rule: what it watches, how long it waits, and which readings violate it. [pure]

use tidegate_api::alerts::Key;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::text::escape;
use tidegate_config::history::{AlertRule, When};
use tidegate_readings::series::ALARM_PREFIX;
use tidegate_readings::steps::Sample;

/// The longest time for which the alert about a silent device is pending. The rule's own time has already passed by
/// then, but the device's events may be in flight from a gateway that has just returned.
const SILENT_PENDING_MS_MAX: i64 = 30_000;

/// The result of applying a rule to one sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Violated,
    Normal,
    /// The sample has no value that the rule can compare.
    Unknown,
}

/// Returns the value of the rule's key `for`.
pub fn duration_ms(rule: &AlertRule) -> i64 {
    rule.duration().as_millis().try_into().unwrap_or(i64::MAX)
}

/// Returns how long an alert of `rule` is pending before it fires.
pub fn pending_ms(rule: &AlertRule) -> i64 {
    match rule.condition() {
        When::Alarm => 0,
        When::Silent => duration_ms(rule).min(SILENT_PENDING_MS_MAX),
        _ => duration_ms(rule),
    }
}

pub fn watches_device(rule: &AlertRule, gateway: &str, device: &str) -> bool {
    // This runs for every rule and every device in a batch, and most patterns are `*`.
    let fits = |pattern: &str, name: &str| pattern == "*" || matches(pattern, name);
    fits(&rule.gateway, gateway) && fits(&rule.device, device)
}

pub fn watches_series(rule: &AlertRule, series: &str) -> bool {
    match rule.condition() {
        When::Value => rule.series.as_ref().is_some_and(|pattern| matches(pattern, series)),
        When::Alarm => series.starts_with(ALARM_PREFIX),
        _ => false,
    }
}

/// Returns whether `rule`, as it is configured now, could have raised the alert `key`.
pub fn could_raise(rule: &AlertRule, key: &Key) -> bool {
    rule.name == key.rule
        && watches_device(rule, &key.gateway, &key.device)
        && rule.series.as_ref().is_none_or(|pattern| matches(pattern, &key.series))
}

/// Applies a rule to a sample of a series that it watches. For alarms, each sample is the score of one alarm, and
/// therefore a violation.
pub fn judge(rule: &AlertRule, sample: &Sample) -> Verdict {
    let is_comparable = sample.number.is_some() || (sample.state.is_some() && rule.equals.is_some());
    if !is_comparable {
        return Verdict::Unknown;
    }
    let is_beyond_limit = sample.number.is_some_and(|number| crossed_limit(rule, number).is_some());
    let is_bad_state = rule.equals.as_deref().is_some_and(|text| is_equal(sample, text));
    if rule.condition() == When::Alarm || is_beyond_limit || is_bad_state { Verdict::Violated } else { Verdict::Normal }
}

/// Returns the summary of an alert, as in "pump-3 on press-7: pressure is 3.5 bar, above 3".
pub fn summarize(rule: &AlertRule, key: &Key, sample: &Sample, unit: Option<&str>) -> String {
    let series = &key.series;
    let number = sample.number.unwrap_or_default();
    let finding = if rule.condition() == When::Alarm {
        let model = series.trim_start_matches(ALARM_PREFIX);
        format!("model {model} raised an alarm with the score {number}")
    } else if let Some(state) = &sample.state {
        format!("{series} is {state}")
    } else {
        let quantity = match unit {
            None | Some("") => number.to_string(),
            Some(unit) => format!("{number} {unit}"),
        };
        match crossed_limit(rule, number) {
            Some(Limit::Upper(limit)) => format!("{series} is {quantity}, above {limit}"),
            Some(Limit::Lower(limit)) => format!("{series} is {quantity}, below {limit}"),
            None => format!("{series} is {quantity}"),
        }
    };
    escape(&format!("{}: {finding}", key.subject())).into_owned()
}

enum Limit {
    Upper(f64),
    Lower(f64),
}

fn crossed_limit(rule: &AlertRule, number: f64) -> Option<Limit> {
    match (rule.above, rule.below) {
        (Some(limit), _) if number > limit => Some(Limit::Upper(limit)),
        (_, Some(limit)) if number < limit => Some(Limit::Lower(limit)),
        _ => None,
    }
}

/// Returns whether the sample's state is `text`, or its number is the one that `text` spells.
fn is_equal(sample: &Sample, text: &str) -> bool {
    sample.state.as_deref() == Some(text) || sample.number.is_some_and(|number| text.parse::<f64>() == Ok(number))
}
