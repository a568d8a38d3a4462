//! Tests that a daily limit holds for the IP bytes that the kernel counts, and that an operator can raise it.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tidegate_fleet::report::Outcome;

use crate::broker::provision::{config_for, provision};
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::gateway::{Gateway, zone_far_from_midnight};
use crate::support::joining::{fake_token, join};
use crate::support::models::noise;
use crate::support::namespace::is_in_namespace;
use crate::support::site::{PATIENCE, Site};
use crate::support::web;

const LIMIT: u64 = 1 << 20;
const LIMIT_KEY: &str = "max_per_day = \"1MiB\"\n";
const USED_UP: &str = "is paused and events stay on disk: the daily limit of";

/// Returns the IP bytes that the loopback interface has carried.
fn carried() -> u64 {
    let table = std::fs::read_to_string("/proc/net/dev").unwrap();
    let counters = table.lines().find_map(|line| line.trim().strip_prefix("lo:")).unwrap();
    counters.split_whitespace().next().unwrap().parse().unwrap()
}

/// Stores events that compress to half as much again as the limit.
fn overfill(gateway: &Gateway) {
    for batch in 0..15 {
        let event = |n: u64| {
            let data = STANDARD.encode(noise(batch * 100 + n + 1, 1000));
            json!({ "specversion": "1.0", "id": format!("{batch}.{n}"), "source": "/a", "type": "b", "data": data })
        };
        let request = web::post(format!("{}/v1/events", gateway.url()));
        let request = request.header("content-type", "application/cloudevents-batch+json");
        request.send((0..100).map(event).collect::<Value>().to_string()).unwrap();
    }
}

/// Gives a gateway with a backlog the `uplink` and the limit, and compares the counts once it has logged all `lines`.
/// With a `join_token`, it also has a control link.
fn assert_limit_holds(uplink: &str, join_token: Option<&str>, lines: &[&str]) {
    let mut gateway = Gateway::builder().sections("#uplink").start();
    overfill(&gateway);
    gateway.stop();
    gateway.edit_config("#uplink", &format!("[uplink]\n{uplink}\n{LIMIT_KEY}"));
    if let Some(token) = join_token {
        join(gateway.config_file(), token);
    }
    gateway.env.push(("TZ", zone_far_from_midnight()));
    // From here on, the test causes no traffic of its own.
    let before = carried();
    gateway.restart();
    gateway.wait_for("to pause", PATIENCE, |process| lines.iter().all(|line| process.log().contains(line)));
    // Anything that ignores the pause shows in this time.
    std::thread::sleep(Duration::from_secs(2));
    let (carried, traffic) = (carried() - before, gateway.status()["traffic"].clone());
    let counted = traffic["wire_bytes_today"].as_u64().unwrap();
    println!("the kernel counted {carried} bytes, and the gateway {counted}");
    assert!((LIMIT * 93 / 100..=LIMIT).contains(&carried), "{carried}");
    assert!(counted.abs_diff(carried) < carried * 3 / 100, "{counted} of {carried}");
    assert!(gateway.metric("tidegate_uplink_wire_bytes_total") >= counted as f64);
}

#[test]
#[ignore = "needs root"]
fn daily_limit_holds_for_ip_bytes_of_a_backlog() {
    if is_in_namespace() {
        let broker = Broker::embedded();
        provision(&config_for(&broker, "limited"), false).unwrap();
        assert_limit_holds(&format!("pulsar = [{:?}]\ntenant = \"limited\"", broker.service_url()), None, &[USED_UP]);
    }
}

#[test]
#[ignore = "needs root"]
fn daily_limit_holds_for_ip_bytes_of_failed_attempts() {
    if is_in_namespace() {
        let [ours, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let tls = Some(certificates(ours.path(), &["localhost", "127.0.0.1"]));
        let broker = Broker::embedded_with(Options { tls, ..Options::default() });
        let [.., wrong_ca] = certificates(other.path(), &["localhost"]);
        let uplink = format!("pulsar = [{:?}]\nca_file = {wrong_ca:?}\nretry_max = \"10ms\"", broker.tls_url());
        assert_limit_holds(&uplink, Some(&fake_token()), &[USED_UP, "control link is paused"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_raises_a_used_up_limit_of_the_link_with_a_push() {
    assert_push_raises_limit("limit-raised", LIMIT_KEY, "[uplink]\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_raises_a_used_up_limit_of_a_lane_with_a_push() {
    let lane = "[[lane]]\nname = \"telemetry\"\n";
    assert_push_raises_limit("lane-limit-raised", &format!("{lane}{LIMIT_KEY}"), lane).await;
}

async fn assert_push_raises_limit(tenant: &str, local: &str, section: &str) {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    let mut site = Site::with_fake_cloud(broker, tenant, "60s", "", local).await;
    let gateway = &mut site.gateways[0];
    let is_held = |status: &Value| status["lanes"][0]["link"]["state"] == "held";
    gateway.stop();
    gateway.env.push(("TZ", zone_far_from_midnight()));
    gateway.start_again();
    overfill(gateway);
    gateway.wait_status("to use up its limit", is_held);
    gateway.stop();
    gateway.start_again();
    gateway.wait_status("to be reachable", |status| is_held(status) && status["downlink"]["link"]["state"] == "up");
    let (_, report, _) = gateway.cli(&["doctor"]);
    assert!(report.contains("is used up (max_per_day)"), "{report}");

    let number = site.push_document(&format!("{section}max_per_day = \"10MiB\"\n")).await;
    let (outcome, _, detail) = site.outcome(number).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
    site.gateways[0].wait_drained(PATIENCE);
}
