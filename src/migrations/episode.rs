//! Gives an episode of data format 1, which has a sentence, the fields of data format 2. `[pure]`
//!
//! The sentences below are those that data format 1 has stored, so they never change.

use serde_json::{Number, Value, json};

use crate::{add, take};

/// The start of the sentence about an episode that was not seen to end, and its `close_reason`.
const CLOSE_REASONS: [(&str, &str); 3] = [
    ("ended, because the rule or its tables have changed; before, ", "rule-changed"),
    ("no longer watched, because the rule was removed, or no longer selects it; before, ", "rule-removed"),
    ("no longer watched, because the device was removed; before, ", "device-removed"),
];

const DURATION_UNITS_MS: [(&str, i64); 5] =
    [("ms", 1), ("s", 1000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// The facts in the sentence of an episode.
pub(crate) struct Finding<'s> {
    pub observation: Value,
    close_reason: Option<&'static str>,
    worst: Option<Quantity<'s>>,
}

/// A text such as "-18 °C".
struct Quantity<'s> {
    digits: &'s str,
    number: Number,
    unit: Option<&'s str>,
}

/// Leaves an episode as it is that has no sentence.
pub fn convert(episode: &mut Value) {
    let Some(Value::String(sentence)) = take(episode, "summary") else { return };
    let finding = Finding::parse(&sentence, episode["series"].as_str().unwrap_or_default());
    take(episode, "is_rule_changed");
    add(episode, "observation", finding.observation);
    if let Some(reason) = finding.close_reason {
        add(episode, "close_reason", reason);
    }
    if let Some(worst) = finding.worst {
        add(episode, "worst", worst.number);
        add(episode, "unit", worst.unit);
    }
}

impl<'s> Finding<'s> {
    pub(crate) fn parse(sentence: &'s str, series: &str) -> Self {
        let closed = CLOSE_REASONS.iter().find_map(|(start, reason)| Some((sentence.strip_prefix(start)?, *reason)));
        let text = closed.map_or(sentence, |(rest, _)| rest);
        let text = text.strip_suffix(", in the worst of the readings that arrived late").unwrap_or(text);
        let (text, worst) = match text.rsplit_once("; the worst value was ") {
            Some((text, worst)) => (text, Quantity::parse(worst)),
            None => (text, None),
        };
        Self { observation: observation(text, series), close_reason: closed.map(|(_, reason)| reason), worst }
    }
}

impl<'s> Quantity<'s> {
    fn parse(text: &'s str) -> Option<Self> {
        let (digits, unit) = match text.split_once(' ') {
            Some((digits, unit)) => (digits, Some(unit)),
            None => (text, None),
        };
        Some(Self { digits, number: number(digits)?, unit })
    }
}

/// A sentence that has no known form becomes the value, so that people still see it.
fn observation(text: &str, series: &str) -> Value {
    let of_series = text.strip_prefix(series).and_then(series_observation);
    // The sentence has escaped the unprintable characters of a name, so it may not start with `series`.
    let of_escaped_series = || text.match_indices(' ').find_map(|(at, _)| series_observation(&text[at..]));
    of_series.or_else(|| other_observation(text)).or_else(of_escaped_series).unwrap_or_else(|| value(text))
}

/// `text` is what follows the name of the series.
fn series_observation(text: &str) -> Option<Value> {
    if let Some(duration) = text.strip_prefix(" has had no value for ") {
        return Some(json!({ "kind": "silence", "for_ms": duration_ms(duration)? }));
    }
    if let Some(change) = text.strip_prefix(" has changed its unit from ") {
        let (units, _remedy) = change.rsplit_once("; change it back")?;
        let (from, to) = units.split_once(" to ")?;
        return Some(json!({ "kind": "unit-changed", "from": from, "to": to }));
    }
    text.strip_prefix(" is ").map(value)
}

fn other_observation(text: &str) -> Option<Value> {
    if text == "the device sends again" {
        return Some(json!({ "kind": "sign-of-life" }));
    }
    if let Some(duration) = text.strip_prefix("the device has sent nothing for ") {
        return Some(json!({ "kind": "silence", "for_ms": duration_ms(duration)? }));
    }
    if let Some(duration) = text.strip_prefix("the model has raised no alarm for ") {
        return Some(json!({ "kind": "no-alarm", "for_ms": duration_ms(duration)? }));
    }
    let (_model, score) = text.strip_prefix("model ")?.split_once(" raised an alarm with the score ")?;
    Some(json!({ "kind": "alarm", "score": score }))
}

/// `text` is a value with its remarks, such as "-5 °C, above -15".
fn value(mut text: &str) -> Value {
    let mut observation = json!({ "kind": "value" });
    if let Some(rest) = text.strip_suffix(", which is still within the hysteresis") {
        add(&mut observation, "is_marginal", true);
        text = rest;
    }
    for side in ["above", "below"] {
        if let Some((rest, limit)) = text.rsplit_once(&format!(", {side} "))
            && let Some(limit) = number(limit)
        {
            add(&mut observation, side, limit);
            text = rest;
        }
    }
    if let Some(Quantity { digits, unit: Some(unit), .. }) = Quantity::parse(text) {
        add(&mut observation, "unit", unit);
        text = digits;
    }
    add(&mut observation, "value", text);
    observation
}

fn number(digits: &str) -> Option<Number> {
    Number::from_f64(digits.parse().ok()?)
}

/// Parses a text such as "90min".
fn duration_ms(text: &str) -> Option<i64> {
    let (count, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let (_, unit_ms) = DURATION_UNITS_MS.iter().find(|(name, _)| *name == unit)?;
    count.parse::<i64>().ok()?.checked_mul(*unit_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(series: &str, sentence: &str) -> Value {
        let mut episode = json!({ "series": series, "summary": sentence });
        convert(&mut episode);
        episode
    }

    #[test]
    fn each_sentence_gives_its_observation() {
        let unit_change =
            "t has changed its unit from °C to °F; change it back, or set the rule's limits or the series' unit";
        for (series, sentence, observation) in [
            ("t", "t is -5 °C, above -15.5", json!({ "kind": "value", "value": "-5", "unit": "°C", "above": -15.5 })),
            ("t", "t is 1e300, below 2", json!({ "kind": "value", "value": "1e300", "below": 2.0 })),
            ("a is b", "a is b is open", json!({ "kind": "value", "value": "open" })),
            ("t", "t is stuck, above all", json!({ "kind": "value", "value": "stuck, above all" })),
            ("a\tb", "a\\tb is 7 m / s", json!({ "kind": "value", "value": "7", "unit": "m / s" })),
            (
                "t",
                "t is -15.2, which is still within the hysteresis",
                json!({ "kind": "value", "value": "-15.2", "is_marginal": true }),
            ),
            (
                "t",
                "t is 3, above 2, in the worst of the readings that arrived late",
                json!({ "kind": "value", "value": "3", "above": 2.0 }),
            ),
            ("t", unit_change, json!({ "kind": "unit-changed", "from": "°C", "to": "°F" })),
            ("t", "t has had no value for 90min", json!({ "kind": "silence", "for_ms": 5_400_000 })),
            ("", "the device has sent nothing for 1500ms", json!({ "kind": "silence", "for_ms": 1500 })),
            ("", "the device sends again", json!({ "kind": "sign-of-life" })),
            ("alarm.m", "model m raised an alarm with the score 0.5", json!({ "kind": "alarm", "score": "0.5" })),
            ("alarm.m", "the model has raised no alarm for 1d", json!({ "kind": "no-alarm", "for_ms": 86_400_000 })),
            ("t", "something else", json!({ "kind": "value", "value": "something else" })),
        ] {
            assert_eq!(converted(series, sentence), json!({ "series": series, "observation": observation }));
        }
    }

    #[test]
    fn ended_episode_keeps_its_reason_and_worst_value() {
        let resolved = converted("t", "t is -20 °C; the worst value was -4.5 °C");
        assert_eq!((&resolved["worst"], &resolved["unit"]), (&json!(-4.5), &json!("°C")));
        assert_eq!(resolved["observation"]["value"], "-20");
        for (start, reason) in CLOSE_REASONS {
            let closed = converted("t", &format!("{start}t is 3, above 2"));
            assert_eq!((&closed["close_reason"], &closed["observation"]["value"]), (&json!(reason), &json!("3")));
        }
    }

    #[test]
    fn value_of_another_shape_stays_as_it_is() {
        for before in [json!({ "observation": { "kind": "sign-of-life" } }), json!([1]), json!("summary"), Value::Null]
        {
            let mut after = before.clone();
            convert(&mut after);
            assert_eq!(after, before);
        }
    }
}
