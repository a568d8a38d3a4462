//! Tests how an operator gets raw events, and how the audit counts them.

use std::ops::Range;

use serde_json::{Value, json};

use super::{event, is_summary, send, table, wait_stored};
use crate::alerts::center::Center;
use crate::support::gateway::Gateway;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

fn past_hour_ms() -> i64 {
    (Clock::system().unix_ms() / HOUR_MS - 3) * HOUR_MS
}

/// Returns one reading per minute, whose value is its minute.
fn readings(start_ms: i64, minutes: Range<i64>) -> Vec<Value> {
    minutes.map(|minute| event("pump-1", start_ms + minute * MINUTE_MS, &json!({ "t": minute }))).collect()
}

fn fetch_line(gateway: &str, start_ms: i64, minutes: Range<i64>) -> String {
    let [from, to] = [minutes.start, minutes.end].map(|minute| Timestamp::from_unix_ms(start_ms + minute * MINUTE_MS));
    format!("gateways fetch {gateway} --from {from} --to {to}")
}

/// Waits until `count` readings are stored, and returns their values in order.
fn wait_readings(center: &mut Center, count: usize) -> Vec<i64> {
    let values = |events: &[Value]| events.iter().filter_map(|event| event["data"]["t"].as_i64()).collect::<Vec<_>>();
    let mut stored = values(&wait_stored(center, |events| values(events).len() >= count));
    stored.sort_unstable();
    stored
}

/// Restarts the gateway, because its next heartbeat would take a minute. Returns the totals once they are `wanted`.
fn wait_audit(center: &mut Center, gateway: &mut Gateway, wanted: impl Fn(&Value) -> bool) -> Value {
    let path = format!("/v1/gateways/{}", gateway.name);
    let restarts = |view: &Value| view["health"]["restarts"].as_u64();
    let before = restarts(&center.server.wait_until(&path, |view| restarts(view).is_some()));
    gateway.stop();
    gateway.start_again();
    // The stopped process may have reported the same totals, and a fetch would then find the gateway offline.
    center.server.wait_until(&path, |view| restarts(view) > before && view["present"] == true);
    center.server.wait_until("/v1/audit", |audit| wanted(&audit["totals"]))["totals"].take()
}

fn counts(totals: &Value) -> [u64; 5] {
    ["acknowledged", "delivered", "kept", "expired", "missing"].map(|key| totals[key].as_u64().unwrap())
}

#[test]
fn overlapping_and_offline_fetches_store_each_event_once() {
    let mut center = Center::start();
    let mut gateway = center.add_gateway("site", "", &table("15min"));
    let start_ms = past_hour_ms();
    let line = |minutes| fetch_line("site", start_ms, minutes);
    send(&gateway, &readings(start_ms, 0..60));
    let totals = wait_audit(&mut center, &mut gateway, |totals| totals["kept"] == 60 && totals["delivered"] == 4);
    assert_eq!(counts(&totals), [64, 4, 60, 0, 0]);
    assert!(center.run("audit", 0).contains("KEPT"));
    assert!(center.run("gateways show site", 0).contains("its oldest raw event arrived at"));

    assert!(center.run(&line(0..30), 64).contains("about 30 raw events"));
    assert!(center.run(&(line(0..30) + " --yes"), 0).contains("has delivered"));
    assert!(center.run(&line(0..15), 0).contains("were fetched already"));
    center.run(&(line(15..45) + " --yes"), 0);
    assert_eq!(wait_readings(&mut center, 45), Vec::from_iter(0..45));

    gateway.stop();
    center.server.wait_until("/v1/gateways/site", |view| view["present"] == false);
    let queued = center.run(&(line(0..60) + " --yes"), 0);
    assert!(queued.contains("estimate from its last report"), "{queued}");
    let until = Timestamp::parse(queued.rsplit_once("waits until ").unwrap().1.trim()).unwrap();
    assert!(until.unix_ms() > start_ms + 89 * 24 * HOUR_MS, "{queued}");
    gateway.start_again();
    assert_eq!(wait_readings(&mut center, 60), Vec::from_iter(0..60));
    let is_settled = |totals: &Value| totals["kept"] == 0 && totals["delivered"].as_u64() >= Some(64);
    assert_eq!(counts(&wait_audit(&mut center, &mut gateway, is_settled)), [64, 64, 0, 0, 0]);
}

#[test]
fn audit_of_a_fleet_without_summaries_has_no_column_for_raw_events() {
    let mut center = Center::start();
    let mut gateway = center.add_gateway("plain", "", "");
    send(&gateway, &readings(past_hour_ms(), 0..1));
    wait_audit(&mut center, &mut gateway, |totals| totals["delivered"] == 1);
    let audit = center.run("audit", 0);
    assert!(audit.contains("DELIVERED") && !audit.contains("KEPT"), "{audit}");
}

#[test]
fn expired_events_are_neither_missing_nor_fetched() {
    let mut center = Center::start();
    let _plain = center.add_gateway("plain", "", "");
    let start_ms = past_hour_ms();
    assert!(center.run(&fetch_line("plain", start_ms, 0..60), 1).contains("never had a [[summary]] table"));

    let mut gateway = center.add_gateway("site", "", &format!("[outbox]\nmax_bytes = \"16MiB\"\n{}", table("1h")));
    send(&gateway, &readings(start_ms, 0..60));
    wait_stored(&mut center, |events| events.iter().any(is_summary));
    // Random padding fills the outbox in spite of compression.
    let padded = |_| {
        let mut padded = event("pump-2", start_ms + HOUR_MS, &json!(1));
        padded["padding"] = json!((0..28).map(|_| uuid::Uuid::new_v4().simple().to_string()).collect::<String>());
        padded
    };
    let mut sent = 60;
    while gateway.status()["summaries"]["raw"]["expired"] == 0 {
        assert!(sent < 100_000, "{:#}", gateway.status());
        send(&gateway, &(0..500).map(padded).collect::<Vec<_>>());
        sent += 500;
    }
    // The audit may still have a report from before the last batch.
    let raw_events = |counts: &Value| counts["kept"].as_u64().unwrap() + counts["expired"].as_u64().unwrap();
    let all_raw = raw_events(&gateway.status()["summaries"]["raw"]);
    let is_settled = |totals: &Value| {
        raw_events(totals) == all_raw && totals["expired"] != 0 && totals["waiting"] == 0 && totals["missing"] == 0
    };
    let [acknowledged, delivered, kept, expired, _] = counts(&wait_audit(&mut center, &mut gateway, is_settled));
    assert_eq!(acknowledged, delivered + kept + expired);
    // While the outbox is crowded, some events are delivered as they are.
    let is_accounted = |events: &[Value]| {
        events.iter().filter(|event| event["type"] == "reading").count() as u64 + kept + expired == sent
    };
    wait_stored(&mut center, is_accounted);
    assert!(center.run(&fetch_line("site", start_ms, 0..60), 1).contains("older ones have expired"));
}

#[test]
fn export_of_a_dead_gateway_saves_the_raw_events_without_a_summary() {
    let mut center = Center::start();
    let mut dead = center.add_gateway("dead", "", &table("1h"));
    // The window of the first event stays open, so the outbox cannot confirm the later ones.
    let open_ms = Clock::system().unix_ms() + 30_000;
    send(&dead, &[event("pump-1", open_ms, &json!({ "t": -1 }))]);
    send(&dead, &readings(past_hour_ms(), 0..3));
    wait_stored(&mut center, |events| events.iter().any(is_summary));
    dead.stop();
    let run = |gateway: &Gateway, args: &[&str]| {
        let (code, out, error) = gateway.cli(args);
        assert_eq!(code, 0, "{out}{error}");
        out
    };
    let status: Value = serde_json::from_str(&run(&dead, &["outbox", "status", "--json"])).unwrap();
    let raw = status["lanes"].as_array().unwrap().iter().find(|lane| lane["name"] == "_raw").unwrap();
    assert_eq!(json!([raw["last_seq"], raw["backlog_events"]]), json!([4, 0]));
    assert_eq!(run(&dead, &["outbox", "peek", "_raw", "--json"]).lines().count(), 4);
    assert!(!run(&dead, &["outbox", "peek"]).contains("_raw"));
    assert_eq!(run(&dead, &["outbox", "export", "_raw"]).matches("tgwindow").count(), 3);

    let file = center.file("dead.ndjson", &run(&dead, &["outbox", "export", "--type", "reading"]));
    let mut heir = center.add_gateway("heir", "", &table("1h"));
    heir.stop();
    assert!(run(&heir, &["outbox", "import", &file]).starts_with("1 events imported"));
    heir.start_again();
    assert_eq!(wait_readings(&mut center, 1), [-1]);
    let stored = wait_stored(&mut center, |_| true);
    assert!(stored.iter().all(|event| is_summary(event) || event["extensions"]["tgwindow"].is_null()), "{stored:?}");
}
