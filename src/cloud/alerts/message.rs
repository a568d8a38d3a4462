//! Formats notifications for each kind of receiver, within its limits. `[pure]`

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};

use super::engine::Notice;
use tidegate_api::alerts::{Alert, Facts, State};
use tidegate_cloud_config::time_zone::local_time;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::hex::to_hex;
use tidegate_common::sys::text::shorten;
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_readings::rules::{Observation, Severity, quantity};

pub const NOTICES_MAX: usize = 200;
/// ntfy turns a text of over 4,096 bytes into an attachment, and Slack asks for at most 4,000 characters.
const TEXT_BYTES_MAX: usize = 4000;
const SUBJECT_BYTES_MAX: usize = 120;
/// Alertmanager resolves a firing alert after this time, unless it is posted again. It outlasts most outages.
const VALID_MS: i64 = 86_400_000;
/// Alertmanager tells nobody of an alert that has ended before its next `group_interval`, by default five minutes. An
/// alert that it has never seen firing is therefore posted as firing for this time.
const UNSEEN_VALID_MS: i64 = 6 * 60_000;
/// An alert that is no longer watched fires in Alertmanager for this time, with a label that says so.
const UNWATCHED_VALID_MS: i64 = 3_600_000;
/// The end that a firing alert has in Alertmanager's webhooks.
const NO_END: &str = "0001-01-01T00:00:00Z";
const FINGERPRINT_BYTES: usize = 8;
/// Stands in for a rule's name in the sample of `tidegate alerts test`.
pub const SAMPLE_RULE: &str = "test";

/// The content of a request or an e-mail.
pub struct Message {
    pub content_type: &'static str,
    /// Only an e-mail has one.
    pub subject: String,
    /// Further headers of a request.
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Message {
    pub fn new(receiver: &Receiver, notices: &[Notice], now_ms: i64) -> Self {
        let text = || notices.iter().map(|notice| line_for(receiver.format, notice)).collect::<Vec<_>>().join("\n");
        match receiver.format {
            NotifyFormat::Text => Self { headers: ntfy_headers(&receiver.url, notices), ..Self::text(text()) },
            NotifyFormat::Email => Self { subject: subject(notices), ..Self::text(text() + "\n") },
            NotifyFormat::Heartbeat => Self::text("Tidegate can raise and send alerts".to_owned()),
            NotifyFormat::Chat => Self::json(&json!({ "text": text() })),
            NotifyFormat::Alertmanager => {
                Self::json(&notices.iter().flat_map(|notice| alertmanager_alerts(notice, now_ms)).collect())
            }
            NotifyFormat::Webhook => Self::json(&webhook(&receiver.name, notices)),
        }
    }

    fn text(body: String) -> Self {
        Self { content_type: "text/plain; charset=utf-8", subject: String::new(), headers: Vec::new(), body }
    }

    fn json(body: &Value) -> Self {
        Self { content_type: "application/json", subject: String::new(), headers: Vec::new(), body: body.to_string() }
    }
}

/// Returns how many of the first `notices` fit into one message. One always does.
pub fn count_fitting(format: NotifyFormat, notices: &[Notice]) -> usize {
    if !matches!(format, NotifyFormat::Text | NotifyFormat::Chat) {
        return notices.len();
    }
    let mut bytes = 0;
    let fitting = notices.iter().take_while(|notice| {
        bytes += line_for(format, notice).len() + 1;
        bytes <= TEXT_BYTES_MAX + 1
    });
    fitting.count()
}

fn rfc3339(unix_ms: i64) -> String {
    Timestamp::from_unix_ms(unix_ms).to_string()
}

fn line_for(format: NotifyFormat, notice: &Notice) -> String {
    let line = format!("{}: {}", heading(notice), description(notice));
    let line = if format == NotifyFormat::Chat { escape_for_chat(&line) } else { line };
    let link = match notice.link() {
        link if link.is_empty() => link,
        link if format == NotifyFormat::Chat => format!(" <{}|Open>", escape_for_chat(&link)),
        link => format!(" {link}"),
    };
    format!("{}{link}", shorten(&line, TEXT_BYTES_MAX.saturating_sub(link.len())))
}

/// Returns the state and the rule, as in "CRITICAL freezer-warm".
fn heading(notice: &Notice) -> String {
    let Alert { key, severity, state, .. } = &notice.alert;
    match state {
        _ if notice.alert.is_late() => format!("EARLIER {} (was {})", key.rule, severity.name()),
        // "RESOLVED" would say that the value is good again.
        State::Resolved if notice.alert.is_unjudged() => format!("JUDGED AGAIN {}", key.rule),
        State::Resolved if !notice.is_known_to_fire => format!("RESOLVED {} (was {})", key.rule, severity.name()),
        State::Resolved => format!("RESOLVED {}", key.rule),
        State::Unwatched if notice.alert.is_rule_changed => format!("RULE CHANGED {}", key.rule),
        State::Unwatched => format!("NO LONGER WATCHED {}", key.rule),
        _ if notice.is_known_to_fire => format!("STILL {} {}", severity.name().to_uppercase(), key.rule),
        _ => format!("{} {}", severity.name().to_uppercase(), key.rule),
    }
}

/// Returns the summary with the times.
fn description(Notice { alert, audience, .. }: &Notice) -> String {
    let local = |unix_ms| local_time(unix_ms, &audience.zone);
    let since = local(alert.since_ms);
    let mut times = match alert.until_ms {
        Some(until_ms) => format!("from {since} to {}", local(until_ms)),
        None => format!("since {since}"),
    };
    if alert.episodes > 1 {
        times = format!("{} times {times}", alert.episodes);
    }
    if let Some(stale_since_ms) = alert.stale_since_ms {
        times += &format!("; last known at {}, because the gateway is offline", local(stale_since_ms));
    }
    format!("{} ({times})", alert.summary)
}

fn most_urgent(notices: &[Notice]) -> Option<&Notice> {
    notices.iter().rev().max_by_key(|notice| (notice.alert.state == State::Firing, notice.alert.severity))
}

/// Returns the title, the priority and the target of a tap. ntfy prefers a header to the query, so none is sent for
/// what the operator has put into `url`.
fn ntfy_headers(url: &str, notices: &[Notice]) -> Vec<(&'static str, String)> {
    let Some(first) = most_urgent(notices) else { return Vec::new() };
    let priority = notices.iter().map(ntfy_priority).max().unwrap_or_default();
    let headers: [(&'static str, &[&str], String); 3] = [
        ("x-title", &["title", "t"], encode_header(&subject(notices))),
        ("x-priority", &["priority", "prio", "p"], priority.to_string()),
        ("x-click", &["click"], first.link()),
    ];
    let is_in_url = |alias: &&str| url.contains(&format!("?{alias}=")) || url.contains(&format!("&{alias}="));
    let wanted = headers.into_iter().filter(|(_, aliases, value)| !value.is_empty() && !aliases.iter().any(is_in_url));
    wanted.map(|(name, _, value)| (name, value)).collect()
}

/// On a phone, 2 makes no sound, 3 is the usual, and 4 and 5 pop up and vibrate for longer.
fn ntfy_priority(notice: &Notice) -> u8 {
    match (notice.alert.state, notice.alert.severity) {
        (State::Firing, Severity::Critical) => 5,
        (State::Firing, Severity::Warning) => 4,
        (State::Resolved, _) if notice.is_known_to_fire => 2,
        _ => 3,
    }
}

/// Encodes all but plain ASCII as in RFC 2047, which ntfy reads since version 2.4.
fn encode_header(text: &str) -> String {
    if text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) && !text.contains("=?") {
        return text.to_owned();
    }
    let encoded = utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    format!("=?UTF-8?Q?{}?=", encoded.replace("%20", "_").replace('%', "="))
}

/// Names the most urgent alert, and counts the others.
fn subject(notices: &[Notice]) -> String {
    let Some(first) = most_urgent(notices) else { return String::new() };
    let line = format!("{}: {}", heading(first), first.alert.summary);
    let line = shorten(&line, SUBJECT_BYTES_MAX);
    if notices.len() == 1 { line.into_owned() } else { format!("{line} (and {} more)", notices.len() - 1) }
}

/// Devices choose their own names. Slack reads `<…>` as a link or a mention, and Mattermost does so with `@channel`.
fn escape_for_chat(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('@', "@\u{200b}")
}

/// Alertmanager can end an alert only as resolved. One that is no longer watched is therefore replaced by another,
/// which keeps its labels and so takes the same route.
fn alertmanager_alerts(notice: &Notice, now_ms: i64) -> Vec<Value> {
    let alert = alertmanager_alert(notice, now_ms);
    if notice.alert.state != State::Unwatched {
        return vec![alert];
    }
    let mut successor = alert.clone();
    successor["labels"]["no_longer_watched"] = json!("true");
    successor["startsAt"] = json!(rfc3339(now_ms));
    successor["endsAt"] = json!(rfc3339(now_ms + UNWATCHED_VALID_MS));
    if notice.is_known_to_fire { vec![successor, alert] } else { vec![successor] }
}

/// Returns an alert in the format of Alertmanager's API v2, which knows only firing and resolved.
///
/// Alertmanager rejects an end before the start, and an end in its future still fires. The annotations have the times
/// as the gateway gave them.
fn alertmanager_alert(notice: &Notice, now_ms: i64) -> Value {
    let alert = &notice.alert;
    let end_ms = match alert.until_ms {
        None if alert.key.rule != SAMPLE_RULE => now_ms + VALID_MS,
        Some(_) if notice.is_known_to_fire => now_ms,
        _ => now_ms + UNSEEN_VALID_MS,
    };
    json!({
        "labels": labels(alert),
        "annotations": annotations(notice),
        "startsAt": rfc3339(alert.since_ms.min(now_ms)),
        "endsAt": rfc3339(end_ms),
        "generatorURL": notice.link(),
    })
}

/// Returns version 4 of the message that Alertmanager posts to a webhook (its `<webhook_config>`), with the further
/// status `unwatched`.
fn webhook(receiver: &str, notices: &[Notice]) -> Value {
    let alerts = || notices.iter().map(|notice| &notice.alert);
    let is_present = |state: &State| alerts().any(|alert| alert.state == *state);
    let status = [State::Firing, State::Unwatched].into_iter().find(is_present).unwrap_or(State::Resolved);
    json!({
        "version": "4",
        "receiver": receiver,
        "status": status.text(),
        "groupKey": "{}:{}",
        "groupLabels": {},
        "commonLabels": common_entries(alerts().map(labels)),
        "commonAnnotations": common_entries(notices.iter().map(annotations)),
        "externalURL": "",
        "truncatedAlerts": 0,
        "alerts": notices.iter().map(webhook_alert).collect::<Vec<_>>(),
    })
}

fn webhook_alert(notice: &Notice) -> Value {
    let alert = &notice.alert;
    let labels_hash = blake3::hash(Value::Object(labels(alert)).to_string().as_bytes());
    json!({
        "status": alert.state.text(),
        "labels": labels(alert),
        "annotations": annotations(notice),
        "startsAt": rfc3339(alert.since_ms),
        "endsAt": alert.until_ms.map_or_else(|| NO_END.to_owned(), rfc3339),
        "generatorURL": notice.link(),
        "fingerprint": to_hex(&labels_hash.as_bytes()[..FINGERPRINT_BYTES]),
    })
}

/// Returns the labels that are not empty, with names that Prometheus allows.
fn labels(alert: &Alert) -> Map<String, Value> {
    let mut labels = Map::new();
    for (name, value) in &alert.labels {
        let prefix = if name.starts_with(|c: char| c.is_ascii_digit()) { "_" } else { "" };
        labels.insert(prefix.to_owned() + &name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"), json!(value));
    }
    for name in ["alertname", "severity", "gateway", "device", "series"] {
        labels.insert(name.to_owned(), json!(alert.label(name).unwrap_or_default()));
    }
    labels.insert("group".to_owned(), json!(alert.groups.join(",")));
    labels.retain(|_, value| value != "");
    labels
}

fn annotations(notice: &Notice) -> Map<String, Value> {
    let description = description(notice);
    let texts =
        [("summary", &*notice.alert.summary), ("description", &*description), ("state", notice.alert.state.text())];
    let mut annotations: Map<_, _> = texts.into_iter().map(|(name, text)| (name.to_owned(), json!(text))).collect();
    if let Facts::Episode { episode } = &notice.alert.facts
        && let Observation::Value(observed) = &episode.observation
    {
        // Alertmanager accepts only texts.
        let to_text = |number: Option<f64>| number.map(|number| quantity(number, None));
        for (name, text) in [
            ("value", Some(observed.value.clone())),
            ("unit", observed.unit.clone()),
            ("above", to_text(observed.upper_limit())),
            ("below", to_text(observed.lower_limit())),
            ("worst", to_text(episode.worst_number())),
        ] {
            annotations.extend(text.map(|text| (name.to_owned(), json!(text))));
        }
    }
    annotations
}

/// Returns the entries that are the same in all `maps`.
fn common_entries(mut maps: impl Iterator<Item = Map<String, Value>>) -> Map<String, Value> {
    let mut common = maps.next().unwrap_or_default();
    for map in maps {
        common.retain(|name, value| map.get(name) == Some(&*value));
    }
    common
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::alerts::Key;

    #[test]
    fn chat_message_stays_within_the_limit_and_mentions_nobody() {
        let receiver = Receiver { format: NotifyFormat::Chat, ..Receiver::default() };
        for repeats in [1, 20, 1000] {
            let text = "<!here> @channel ".repeat(repeats);
            let notice = Notice::sample(Alert::firing(Key::default(), Severity::Info, Facts::Note { text }, 0));
            let notices = vec![notice; NOTICES_MAX];
            let count = count_fitting(receiver.format, &notices);
            let body: Value = serde_json::from_str(&Message::new(&receiver, &notices[..count], 0).body).unwrap();
            let text = body["text"].as_str().unwrap();
            assert!((TEXT_BYTES_MAX / 2..=TEXT_BYTES_MAX).contains(&text.len()), "{} bytes", text.len());
            assert!(!text.contains('<') && !text.contains("@channel"), "{text}");
        }
    }
}
