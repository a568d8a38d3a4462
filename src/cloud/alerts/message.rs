//! Formats notifications for each kind of receiver. [pure]

use serde_json::{Map, Value, json};

use tidegate_api::alerts::{Alert, State};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::hex::to_hex;
use tidegate_config::history::{NotifyFormat, Receiver};

/// ntfy takes at most 4,096 bytes of text.
const ALERTS_PER_TEXT_MAX: usize = 6;
const ALERTS_PER_JSON_MAX: usize = 200;
/// Alertmanager resolves a firing alert after this time, unless it is posted again.
const VALID_MS: i64 = 15 * 60_000;
/// The end that a firing alert has in Alertmanager's webhooks.
const NO_END: &str = "0001-01-01T00:00:00Z";
const FINGERPRINT_BYTES: usize = 8;

/// The body of a request to a receiver.
pub struct Message {
    pub content_type: &'static str,
    pub body: String,
}

impl Message {
    pub fn new(receiver: &Receiver, alerts: &[Alert], now_ms: i64) -> Self {
        match receiver.format {
            NotifyFormat::Text => Self { content_type: "text/plain; charset=utf-8", body: text(alerts) },
            NotifyFormat::Chat => Self::json(&json!({"text": escape_for_chat(&text(alerts))})),
            NotifyFormat::Alertmanager => {
                let valid_until = rfc3339(now_ms + VALID_MS);
                Self::json(&alerts.iter().map(|alert| alertmanager_alert(alert, &valid_until)).collect())
            }
            NotifyFormat::Webhook => Self::json(&webhook(&receiver.name, alerts)),
        }
    }

    fn json(body: &Value) -> Self {
        Self { content_type: "application/json", body: body.to_string() }
    }
}

pub fn alerts_per_message(format: NotifyFormat) -> usize {
    match format {
        NotifyFormat::Text | NotifyFormat::Chat => ALERTS_PER_TEXT_MAX,
        NotifyFormat::Alertmanager | NotifyFormat::Webhook => ALERTS_PER_JSON_MAX,
    }
}

/// Drops the milliseconds, for a time that people read.
pub fn to_whole_second(unix_ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(unix_ms - unix_ms.rem_euclid(1000))
}

fn rfc3339(unix_ms: i64) -> String {
    Timestamp::from_unix_ms(unix_ms).to_string()
}

fn text(alerts: &[Alert]) -> String {
    alerts.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn line(alert: &Alert) -> String {
    let Alert { key, summary, .. } = alert;
    if alert.state == State::Resolved {
        return format!("RESOLVED {}: {summary} (at {})", key.rule, to_whole_second(alert.last_ms));
    }
    let severity = alert.severity.to_uppercase();
    format!("{severity} {}: {summary} (at {})", key.rule, to_whole_second(alert.since_ms))
}

/// Slack reads `<…>` as a link or a mention, and devices choose their own names.
fn escape_for_chat(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Returns an alert in the format of Alertmanager's API v2.
fn alertmanager_alert(alert: &Alert, end_if_firing: &str) -> Value {
    let end = if alert.state == State::Resolved { rfc3339(alert.last_ms) } else { end_if_firing.to_owned() };
    json!({
        "labels": labels(alert),
        "annotations": annotations(alert),
        "startsAt": rfc3339(alert.since_ms),
        "endsAt": end,
    })
}

/// Returns version 4 of the message that Alertmanager posts to a webhook (its `<webhook_config>`).
fn webhook(receiver: &str, alerts: &[Alert]) -> Value {
    let is_any_firing = alerts.iter().any(|alert| alert.state != State::Resolved);
    json!({
        "version": "4",
        "receiver": receiver,
        "status": if is_any_firing { "firing" } else { "resolved" },
        "groupKey": "{}:{}",
        "groupLabels": {},
        "commonLabels": common_entries(alerts.iter().map(labels)),
        "commonAnnotations": common_entries(alerts.iter().map(annotations)),
        "externalURL": "",
        "truncatedAlerts": 0,
        "alerts": alerts.iter().map(webhook_alert).collect::<Vec<_>>(),
    })
}

fn webhook_alert(alert: &Alert) -> Value {
    let labels_hash = blake3::hash(Value::Object(labels(alert)).to_string().as_bytes());
    let mut object = alertmanager_alert(alert, NO_END);
    object["fingerprint"] = json!(to_hex(&labels_hash.as_bytes()[..FINGERPRINT_BYTES]));
    object["status"] = json!(if alert.state == State::Resolved { "resolved" } else { "firing" });
    object["generatorURL"] = json!("");
    object
}

/// Returns the labels that are not empty.
fn labels(alert: &Alert) -> Map<String, Value> {
    let mut labels = Map::new();
    for (name, value) in [
        ("alertname", &alert.key.rule),
        ("severity", &alert.severity),
        ("gateway", &alert.key.gateway),
        ("device", &alert.key.device),
        ("series", &alert.key.series),
    ] {
        if !value.is_empty() {
            labels.insert(name.to_owned(), json!(value));
        }
    }
    labels
}

fn annotations(alert: &Alert) -> Map<String, Value> {
    Map::from_iter([("summary".to_owned(), json!(alert.summary))])
}

/// Returns the entries that are the same in all `maps`.
fn common_entries(mut maps: impl Iterator<Item = Map<String, Value>>) -> Map<String, Value> {
    let mut common = maps.next().unwrap_or_default();
    for map in maps {
        common.retain(|name, value| map.get(name) == Some(&*value));
    }
    common
}
