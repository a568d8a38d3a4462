//! Converts `alerts.json`. In data format 1, each alert had a sentence in place of its facts. `[pure]`
//!
//! The sentences below are those that data format 1 has stored, so they never change. An alert keeps its rule's name,
//! because receivers know it by that. If the rule is gone, the next check ends the alert, and tells them.

use serde_json::{Value, json};
use tidegate_common::event::Timestamp;
use tidegate_migrations::{add, episode, for_each, take};

use crate::rules;

pub fn convert(state: &mut Value) {
    rules::convert(state);
    for_each(state, "tables/*/devices/*/*", &mut |record| {
        for_each(record, "cause/Condition", &mut |when| {
            if rules::is_former_kind(when) {
                *when = "unhealthy".into();
            }
        });
        let source = record["cause"]["Episode"].clone();
        for_each(record, "alert", &mut |alert| convert_alert(alert, &source));
    });
    for_each(state, "recent/*", &mut |alert| convert_alert(alert, &Value::Null));
}

/// `source` is the origin of the alert's episode, or null.
fn convert_alert(alert: &mut Value, source: &Value) {
    let Some(Value::String(sentence)) = take(alert, "summary") else { return };
    let mut text = sentence.as_str();
    if alert["state"] == "unwatched"
        && let Some((rest, reason)) = text.rsplit_once("; no longer watched, because ")
    {
        add(alert, "unwatched_because", reason);
        text = rest;
    }
    let facts = if alert["device"] != "" {
        episode_facts(text, alert, source)
    } else if alert["gateway"] != "" {
        gateway_facts(text, alert)
    } else {
        problem_facts(text, alert)
    };
    add(alert, "facts", facts);
}

/// `text` is such as "freezer on store-7: temp is -5 °C, above -15".
fn episode_facts(text: &str, alert: &Value, source: &Value) -> Value {
    let after_device = text.strip_prefix(alert["device"].as_str().unwrap_or_default()).unwrap_or(text);
    let text = after_device.split_once(": ").map_or(text, |(_gateway, rest)| rest);
    // The source has these values as numbers.
    let text = text.rsplit_once("; over all episodes, the worst values were ").map_or(text, |(rest, _)| rest);
    let time = |name: &str| alert[name].as_i64().map(|ms| Timestamp::from_unix_ms(ms).to_string());
    // An alert that the server has ended still has the start of its episode.
    let is_open = alert["unwatched_because"].is_string() || alert["state"] == "pending";
    let mut episode = json!({
        "id": format!("{:016x}", source["id"].as_u64().unwrap_or(0)),
        "rule": alert["rule"],
        "is_local": source["is_local"] == true,
        "is_late": alert["labels"]["tidegate_late"].is_string(),
        "severity": alert["severity"],
        "device": alert["device"],
        "series": alert["series"],
        "state": if is_open { Some("firing") } else { alert["state"].as_str() },
        "since": time("since_ms"),
        "until": time("until_ms").filter(|_| !is_open),
        "summary": text,
    });
    episode::convert(&mut episode);
    json!({ "kind": "episode", "episode": episode })
}

/// `text` starts with the gateway's name, which had neither a space nor a colon.
fn gateway_facts(text: &str, alert: &Value) -> Value {
    let after_name = text.find([' ', ':']).map_or(text, |end| &text[end..]);
    let end_ms = alert["until_ms"].as_i64().or(alert["since_ms"].as_i64()).unwrap_or(0);
    let age_ms = |time: &str| Timestamp::parse(time).map_or(0, |time| end_ms.saturating_sub(time.unix_ms()).max(0));
    if let Some(time) = after_name.strip_prefix(" is offline; its last report is from ") {
        return json!({ "kind": "offline", "for_ms": age_ms(time) });
    }
    if let Some((time, _)) = after_name.strip_prefix(" joined at ").and_then(|rest| rest.split_once(',')) {
        return json!({ "kind": "never-reported", "for_ms": age_ms(time) });
    }
    match after_name {
        " is online again" => json!({ "kind": "offline", "for_ms": 0 }),
        " has not reported since the server was restored" => json!({ "kind": "unheard" }),
        _ => problem_facts(after_name.strip_prefix(": ").unwrap_or(text), alert),
    }
}

/// The sentence of a resolved alert already says that it is over, and a note is shown as it is.
fn problem_facts(text: &str, alert: &Value) -> Value {
    json!({ "kind": if alert["state"] == "resolved" { "note" } else { "problem" }, "text": text })
}
