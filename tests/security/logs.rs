//! Tests that no client can forge or flood the log, control an operator's terminal, or put a credential into either.

use std::assert_matches;
use std::fs;
use std::process::Command;

use serde_json::Value;
use tidegate_common::sys::text::is_unprintable;

use crate::security::identity::harness::{
    SOON, bearer, binary, closed_gateway, device, publish, start_gateway, text, tidegate, token,
};
use crate::security::identity::harness::{with_password, with_token};
use crate::security::identity::http::{gateway_with_jwt, jwt};
use crate::support::gateway::Gateway;
use crate::support::mqtt::Options;
use crate::support::ports::free_port;
use crate::support::process::Tidegate;
use crate::support::web;

/// A line break, a terminal code in both of its forms, a line separator and a change of direction.
const FORGERY: &str = "\nFORGED\u{1b}[1m\u{9b}1m\u{2028}\u{202e}";

/// The line that the gateway logs for a will that it cannot store.
const UNSTORED_WILL: &str = "cannot store an MQTT will message";

#[track_caller]
fn assert_printable(text: &str) {
    let bad: Vec<&str> =
        text.split('\n').filter(|line| line.starts_with("FORGED") || line.contains(is_unprintable)).collect();
    assert!(bad.is_empty(), "{bad:?}");
}

fn open_site(format: &str) -> Gateway {
    start_gateway("mode = \"open\"", "# none\n", &format!("[log]\nformat = \"{format}\"\n"))
}

/// Connects with a will and drops the connection. A control character in `topic` makes the will unfit for an event.
async fn leave_will(gateway: &Gateway, client: &str, topic: &str) {
    drop(gateway.client(Options::new(client).will(topic, "gone")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_cannot_forge_a_log_line_in_either_format() {
    for format in ["human", "json"] {
        let mut gateway = open_site(format);
        leave_will(&gateway, "a", &format!("devices/a/{FORGERY}")).await;
        gateway.process.wait_for("to log the will", SOON, |process| process.log().contains("FORGED"));
        let log = gateway.process.log();
        assert_printable(&log);
        if format == "json" {
            let line = log.lines().find(|line| line.contains(UNSTORED_WILL)).unwrap();
            let line: Value = serde_json::from_str(line).unwrap();
            assert_eq!(line["level"], "WARN");
            assert_eq!(line["topic"], format!("devices/a/{FORGERY}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_topic_is_truncated_in_the_log() {
    let mut gateway = open_site("human");
    leave_will(&gateway, "a", &format!("devices/a/\t{}", "x".repeat(20_000))).await;
    gateway.process.wait_for("to log the will", SOON, |process| process.log().contains(UNSTORED_WILL));
    let longest = gateway.process.log().lines().map(str::len).max().unwrap();
    assert!(longest < 5000, "{longest} bytes");
}

/// Returns the number of log lines with `words`, and the number of occurrences that they stand for.
fn lines_and_occurrences(process: &Tidegate, words: &str) -> (u64, u64) {
    let left_out = |line: &str| line.rsplit_once(" left_out=").map_or(0, |(_, count)| count.parse().unwrap_or(0));
    let log = process.log();
    let lines = log.lines().filter(|line| line.contains(words));
    lines.fold((0, 0), |(lines, all), line| (lines + 1, all + 1 + left_out(line)))
}

/// Asserts that the log accounts for all `times` occurrences in few lines. Waiting takes at most six turns of ten seconds.
fn assert_throttled(process: &mut Tidegate, words: &str, times: u64) {
    process.wait_for("to count them all", SOON, |process| lines_and_occurrences(process, words).1 == times);
    let (lines, _) = lines_and_occurrences(process, words);
    assert!(lines < times / 2, "{lines} lines for {times} occurrences");
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_client_cannot_cause_a_log_line_per_connection() {
    let mut gateway = open_site("human");
    for n in 0..200 {
        leave_will(&gateway, &format!("client-{n}"), &format!("devices/a/\t{n}")).await;
    }
    assert_throttled(&mut gateway.process, UNSTORED_WILL, 200);
}

#[test]
fn unauthenticated_client_cannot_cause_a_cloud_log_line_per_request() {
    let dir = tempfile::tempdir().unwrap();
    let (events, port) = (dir.path().join("events"), free_port());
    let config =
        format!("[pulsar]\nservice = \"pulsar://127.0.0.1:{port}\"\n[[sink]]\nkind = \"files\"\ndir = {events:?}\n");
    let mut cloud = Tidegate::start(binary(), "cloud", dir.path(), &config);
    let url = cloud.url();
    cloud.wait_for("to listen", SOON, |_| web::get(format!("{url}/healthz")).call().is_ok());
    for n in 0..200 {
        let answer = ureq::delete(format!("{url}/v1/gateways/press-{n}")).call();
        assert_matches!(answer, Err(ureq::Error::StatusCode(401 | 403 | 429)));
    }
    assert_throttled(&mut cloud, "denied an API request", 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_cannot_inject_terminal_escapes_into_audit_log() {
    let mut gateway = closed_gateway(&device("press-7", ""));
    let mut client = gateway.client(with_token(Options::new("a"), "press-7")).await;
    let topic = format!("other/{FORGERY}");
    assert_eq!(publish(&mut client, &topic, "{}").await, 0x87);
    gateway.was_refused("publish", "press-7", &topic);
    assert_printable(&fs::read_to_string(gateway.path("data/audit/refusals.ndjson")).unwrap());
}

/// Runs `tidegate outbox` on the data of a site.
fn outbox(gateway: &Gateway, words: &[&str]) -> String {
    tidegate(&[&["outbox"], words, &["--config", gateway.process.config()]].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn event_cannot_inject_terminal_escapes_into_outbox_inspection() {
    let mut gateway = closed_gateway(&device("press-7", "speaks_for = [\"*\"]"));
    let data = serde_json::json!({ "note": FORGERY });
    let answer = gateway.call("POST /v1/devices/a%E2%80%AEb/events", &bearer("press-7"), &data.to_string()).await;
    assert_eq!(answer.status, 202, "{answer:?}");
    let status = outbox(&gateway, &["status"]);
    gateway.process.kill9();
    let json = outbox(&gateway, &["peek", "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["data"], data);
    for out in [json, status, outbox(&gateway, &["peek"]), outbox(&gateway, &["status", "--json"])] {
        assert_printable(&out);
    }
    assert!(outbox(&gateway, &["export"]).contains(&data.to_string()), "a file gets the exact bytes");
    // script(1) gives the command a terminal.
    let command = format!("{:?} outbox export --config '{}'", binary(), gateway.process.config());
    let shown = Command::new("script").args(["-qec", &command, text(&gateway.path("typescript"))]).output().unwrap();
    let shown = String::from_utf8(shown.stdout).unwrap().replace("\r\n", "\n");
    assert!(shown.contains("FORGED"), "{shown}");
    assert_printable(&shown);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_in_denied_topic_is_not_logged() {
    let (mut gateway, key) = gateway_with_jwt();
    let signed = jwt(&key, "press-9", jiff::Timestamp::now().as_second() + 3600);
    let mut client = gateway.client(with_password(Options::new("c"), "press-9", &signed)).await;
    assert_eq!(publish(&mut client, &format!("other/{signed}"), "{}").await, 0x87);
    gateway.was_refused("publish", "press-9", "other/[token]");
    assert!(!gateway.process.log().contains("eyJ"), "{}", gateway.process.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn credential_in_client_id_reaches_no_log_event_or_session() {
    let (mut gateway, key) = gateway_with_jwt();
    let (signed, token) = (jwt(&key, "press-9", jiff::Timestamp::now().as_second() + 3600), token("press-7"));
    let logins = [
        (signed.clone(), "press-9", signed.as_str()),
        (format!("app:{signed}"), "press-9", signed.as_str()),
        (token.clone(), "press-7", token.as_str()),
        ("open sesame".to_owned(), "typed", "open sesame"),
    ];
    for (client_id, name, secret) in &logins {
        let options = with_password(Options::new(client_id).stays(), name, secret);
        let mut client = gateway.client(options.clone()).await;
        assert_eq!(publish(&mut client, &format!("devices/{name}/x"), "{}").await, 0);
        assert_eq!(publish(&mut client, "other/x", "{}").await, 0x87);
        client.disconnect().await;
        assert!(gateway.client(options).await.present, "the session of {name} is resumed");
    }
    gateway.process.kill9();
    let events = outbox(&gateway, &["export"]);
    let source = |line| serde_json::from_str::<Value>(line).unwrap()["source"].to_string();
    assert_eq!(events.lines().map(source).collect::<std::collections::BTreeSet<_>>().len(), logins.len());
    for secret in [signed.as_str(), token.as_str(), "sesame"] {
        assert!(
            !events.contains(secret) && !gateway.process.log().contains(secret),
            "{events}{}",
            gateway.process.log()
        );
        let found = Command::new("grep").args(["-rlF", secret]).arg(gateway.path("data")).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&found.stdout), "");
    }
}
