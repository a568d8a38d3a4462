//! Formats notifications, and posts them to a receiver.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::engine::{Alert, Key, State};
use crate::store::sinks::http;
use tidegate_common::event::Timestamp;
use tidegate_common::net::proxy::ProxyRule;
use tidegate_common::sys::files;
use tidegate_common::sys::hex::to_hex;
use tidegate_config::history::{NotifyFormat, Receiver};

const TIMEOUT: Duration = Duration::from_secs(8);
/// Alertmanager resolves an alert that is not posted again before its end, so firing ones are repeated.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const VALID_MS: i64 = 15 * 60_000;

#[derive(Debug)]
pub struct PostError {
    pub text: String,
    /// Whether the receiver would reject the same request again.
    pub is_final: bool,
}

/// Returns the number of alerts in one request. ntfy takes 4,096 bytes of text.
pub fn batch_size(receiver: &Receiver) -> usize {
    if matches!(receiver.format, NotifyFormat::Text | NotifyFormat::Chat) { 6 } else { 200 }
}

/// Blocks until the receiver has answered. The error never has the URL's path, which may be a secret.
pub fn post(receiver: &Receiver, alerts: &[Alert], now_ms: i64) -> Result<(), PostError> {
    let failed = |text: String| PostError { text: text.replace(receiver.url.reveal(), "its URL"), is_final: false };
    let agent =
        http::agent(receiver.ca_file.as_deref(), TIMEOUT).map_err(|e| failed(format!("{e}; check its ca_file")))?;
    let proxy = ProxyRule::of_process().for_ureq(receiver.url.reveal()).map_err(|e| failed(e.to_string()))?;
    let (content_type, body) = body(receiver, alerts, now_ms);
    let mut request =
        agent.post(receiver.url.reveal()).config().proxy(proxy).build().header("content-type", content_type);
    if let Some(file) = &receiver.token_file {
        request = request.header(
            "authorization",
            files::authorization(file).map_err(|e| failed(format!("cannot read its token_file: {e}")))?,
        );
    }
    match request.send(body).map_err(|e| failed(format!("cannot reach it: {e}")))?.status().as_u16() {
        200..300 => Ok(()),
        status => Err(PostError {
            text: format!("it answered with HTTP {status}; check its url, format and token_file"),
            is_final: status == 413,
        }),
    }
}

fn body(receiver: &Receiver, alerts: &[Alert], now_ms: i64) -> (&'static str, String) {
    let text = || alerts.iter().map(line).collect::<Vec<_>>().join("\n");
    let json = match receiver.format {
        NotifyFormat::Text => return ("text/plain; charset=utf-8", text()),
        // Slack reads <…> as a link or a mention, and devices choose their names.
        NotifyFormat::Chat => json!({"text": text().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")}),
        NotifyFormat::Alertmanager => alerts.iter().map(|alert| postable(alert, &time(now_ms + VALID_MS))).collect(),
        NotifyFormat::Webhook => webhook(&receiver.name, alerts),
    };
    ("application/json", json.to_string())
}

fn line(alert: &Alert) -> String {
    let (state, at_ms) = match alert.state {
        State::Resolved => ("RESOLVED".to_owned(), alert.last_ms),
        _ => (alert.severity.to_uppercase(), alert.since_ms),
    };
    format!("{state} {}: {} (at {})", alert.key.rule, alert.summary, time(at_ms - at_ms.rem_euclid(1000)))
}

fn time(ms: i64) -> String {
    Timestamp::from_unix_ms(ms).to_string()
}

fn labels(Alert { key: Key { rule, gateway, device, series }, severity, .. }: &Alert) -> Map<String, Value> {
    let all =
        [("alertname", rule), ("severity", severity), ("gateway", gateway), ("device", device), ("series", series)];
    all.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| (name.to_owned(), json!(value)))
        .collect()
}

/// Returns an alert of Alertmanager's API v2.
fn postable(alert: &Alert, end_if_firing: &str) -> Value {
    let end = if alert.state == State::Resolved { &time(alert.last_ms) } else { end_if_firing };
    json!({"labels": labels(alert), "annotations": {"summary": alert.summary}, "startsAt": time(alert.since_ms), "endsAt": end})
}

/// Returns version 4 of the message that Alertmanager posts to a webhook (its `<webhook_config>`).
fn webhook(receiver: &str, alerts: &[Alert]) -> Value {
    let status = |is_firing| if is_firing { "firing" } else { "resolved" };
    let one = |alert: &Alert| {
        let mut own = postable(alert, "0001-01-01T00:00:00Z");
        own["fingerprint"] = to_hex(&blake3::hash(own["labels"].to_string().as_bytes()).as_bytes()[..8]).into();
        (own["status"], own["generatorURL"]) = (status(alert.state != State::Resolved).into(), "".into());
        own
    };
    let all: Vec<Value> = alerts.iter().map(one).collect();
    let common = |part: &str| {
        let mut first = all.first().and_then(|alert| alert[part].as_object().cloned()).unwrap_or_default();
        first.retain(|name, value| all.iter().all(|alert| alert[part][name] == *value));
        first
    };
    json!({
        "version": "4", "receiver": receiver, "status": status(all.iter().any(|alert| alert["status"] == "firing")),
        "groupKey": "{}:{}", "groupLabels": {}, "commonLabels": common("labels"), "commonAnnotations": common("annotations"),
        "externalURL": "", "truncatedAlerts": 0, "alerts": all,
    })
}
