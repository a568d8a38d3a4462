//! Tests which episodes and conditions reach a receiver.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cloud::history::{HOUR_MS, MINUTE_MS, eventually, now_ms};
use crate::support::broker::{Broker, Options};
use crate::support::gateway::Gateway;
use crate::support::keys::key;
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use tidegate_cloud_config::time_zone::local_time;

pub const WARM: &str = "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = -15\n";

/// Starts a cloud with these receivers, and the gateway `press-7`, which has the local `rules`.
pub fn start_site(broker: impl Into<Arc<Broker>>, tenant: &str, rules: &str, receivers: &[Value]) -> Site {
    let options = CloudOptions { sink: "commit_after = \"50ms\"", ..CloudOptions::default() };
    let mut site = Site::with_cloud(broker, tenant, options);
    site.add_gateway("press-7", "20s", rules);
    site.configure_alerts(&[], receivers);
    site
}

pub fn post_temp(gateway: &Gateway, device: &str, temp: f64) {
    gateway.post_readings([(device, now_ms(), json!({ "temp": temp }).to_string())]);
}

/// Returns a default rule that fires at once.
pub fn impatient(name: &str, when: &str) -> Value {
    json!({ "name": name, "when": when, "for_ms": 0 })
}

#[test]
fn thaw_and_flood_during_an_outage_are_notified_once_afterward() {
    let receiver = Receiver::start();
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    let rules = format!("{WARM}[[alert]]\nname = \"flood\"\nseries = \"water\"\nequals = \"wet\"\n");
    let mut site = start_site(broker, "alerts-outage", &rules, &[receiver.entry("text")]);
    let start_ms = now_ms() / 1000 * 1000;
    let water = |device, minutes_ago: i64, state: &str| {
        (device, start_ms - minutes_ago * MINUTE_MS, json!({ "water": state }).to_string())
    };
    site.gateways[0].post_readings([water("attic", 25, "wet")]);
    receiver.wait_line("WARNING flood: attic on press-7");

    site.broker.proxy().close();
    let thaw = [(240, -18), (200, -9), (120, -3), (50, -17)];
    let thaw = thaw.map(|(ago, temp)| ("freezer", start_ms - ago * MINUTE_MS, json!({ "temp": temp }).to_string()));
    site.gateways[0].post_readings(thaw);
    site.gateways[0].post_readings([water("attic", 20, "dry"), water("cellar", 20, "wet")]);
    site.broker.proxy().open();

    receiver.wait_line("WARNING flood: cellar on press-7");
    receiver.wait_line("RESOLVED flood: attic on press-7");
    let line = receiver.wait_line("freezer");
    let [from, to] = [200, 50].map(|ago| local_time(start_ms - ago * MINUTE_MS, &jiff::tz::TimeZone::system()));
    assert!(line.starts_with("RESOLVED warm (was warning)"), "{line}");
    let times = format!("(from {from} to {to})");
    assert!(line.contains(&format!("the worst value was -3 {times}")), "{line}");

    site.wait(0, "/v1/alerts", |alerts| alerts["receivers"][0]["waiting"] == 0);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site.clouds[0].restart();
    site.gateways[0].kill_and_restart();
    post_temp(&site.gateways[0], "last", 0.0);
    receiver.wait_line("last on press-7");
    assert_eq!(receiver.lines(" on press-7").len(), 5, "{:#?}", receiver.lines(""));
}

#[test]
fn slow_clock_and_dead_probe_are_notified() {
    let receiver = Receiver::start();
    let rules = format!("{WARM}[[alert]]\nname = \"probe\"\nwhen = \"silent\"\nseries = \"temp\"\nfor = \"1s\"\n");
    let site = start_site(Broker::shared(), "alerts-slow", &rules, &[receiver.entry("text")]);
    let post = |temp: Value| {
        site.gateways[0].post_readings([(
            "freezer",
            now_ms() - HOUR_MS,
            json!({ "temp": temp, "door": 0 }).to_string(),
        )]);
    };
    post(json!(-5));
    receiver.wait_line("WARNING warm: freezer on press-7: temp is -5, above -15");
    eventually("the dead probe", || {
        post(Value::Null);
        !receiver.lines("WARNING probe: freezer on press-7: temp has had no value").is_empty()
    });
    assert_eq!(receiver.lines("RESOLVED warm"), [""; 0]);
}

#[test]
fn dead_gateway_stays_offline_until_it_is_removed() {
    let receiver = Receiver::start();
    let mut site = start_site(Broker::shared(), "alerts-dead", WARM, &[receiver.entry("text")]);
    let mut time = RunningTime::build();
    post_temp(&site.gateways[0], "freezer", -5.0);
    receiver.wait_line("WARNING warm");
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    site.gateways[0].stop();
    site.admission().register("mute", &key(77), &site.admission().token(&[]));
    site.configure_alerts(&[impatient("gateway-offline", "offline")], &[receiver.entry("text")]);
    receiver.wait_line("WARNING gateway-offline: press-7 is offline");
    assert!(receiver.wait_line("WARNING gateway-offline: mute").contains("has never reported"));
    assert!(site.cli(0, &["alerts"]).1.contains("firing, last known"));

    site.wait(0, "/v1/alerts", |alerts| alerts["receivers"][0]["waiting"] == 0);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site.clouds[0].env.extend(time.env());
    site.clouds[0].restart();
    site.wait_ready(0);
    site.wait(0, "/v1/alerts", |alerts| alerts["firing"] == 3);
    time.skip(Duration::from_secs(4 * 86_400));
    receiver.wait_line("STILL WARNING gateway-offline: press-7");
    assert!(receiver.wait_line("STILL WARNING warm").contains("because the gateway is offline"));

    // The jump may have ended the cloud's connections.
    eventually("the removal", || site.cli(0, &["gateways", "remove", "press-7", "--yes"]).0 == 0);
    receiver.wait_line("NO LONGER WATCHED gateway-offline: press-7");
    receiver.wait_line("NO LONGER WATCHED warm: freezer on press-7");
    assert_eq!(receiver.lines("RESOLVED gateway-offline"), [""; 0]);
}

#[test]
fn standing_problem_hides_no_later_one() {
    let receiver = Receiver::start();
    let bridge = |name: &str| format!("[[bridge]]\nname = {name:?}\nurl = \"mqtt://127.0.0.1:1\"\ntopics = [\"#\"]\n");
    let site = start_site(Broker::shared(), "alerts-problems", &(bridge("old") + "#later"), &[receiver.entry("text")]);
    site.configure_alerts(&[impatient("unhealthy", "unhealthy")], &[receiver.entry("text")]);
    receiver.wait_line("WARNING unhealthy: press-7: Bridge old is not connected");
    site.gateways[0].edit_config("#later", &bridge("new"));
    site.gateways[0].signal("HUP");
    assert!(receiver.wait_line("Bridge new is not connected").starts_with("WARNING unhealthy"));
    site.wait(0, "/v1/alerts", |alerts| alerts["items"].to_string().matches("\"bridge-down: ").count() == 2);
}

#[test]
fn flood_of_one_gateway_hides_no_alert_of_another() {
    let receiver = Receiver::start();
    let rules: String =
        (0..10).map(|n| format!("[[alert]]\nname = \"any-{n}\"\nseries = \"s*\"\nabove = 1\n")).collect();
    let rules = rules + WARM;
    let mut site = start_site(Broker::shared(), "alerts-flood", &rules, &[receiver.entry("text")]);
    site.add_gateway("quiet", "20s", &rules);
    for device in ["noisy-1", "noisy-2", "noisy-3"] {
        let data = |value: u8| (0..1000).map(|n| (format!("s{n}"), value)).collect::<Value>().to_string();
        site.gateways[0].post_readings([(device, now_ms() - 1, data(2)), (device, now_ms(), data(0))]);
    }
    receiver.wait_line("noisy");
    post_temp(&site.gateways[1], "freezer", -5.0);
    receiver.wait_line("WARNING warm: freezer on quiet");
    receiver.wait_line("more alerts are not listed");
    assert!(receiver.bodies().iter().all(|body| body.len() <= 4096), "ntfy takes no more");
}

#[test]
fn value_at_its_limit_gives_few_notifications_and_the_last_is_true() {
    let receiver = Receiver::start();
    let site = start_site(Broker::shared(), "alerts-flapping", WARM, &[receiver.entry("text")]);
    for change in 1..=21 {
        post_temp(&site.gateways[0], "freezer", if change % 2 == 1 { -14.9 } else { -15.1 });
        site.wait(0, "/v1/alerts", |alerts| {
            alerts["recent"].as_array().unwrap().iter().filter(|alert| alert["rule"] == "warm").count() == change
        });
    }
    site.wait(0, "/v1/alerts", |alerts| alerts["receivers"][0]["waiting"] == 0);
    let lines = receiver.lines("freezer");
    assert!(lines.len() <= 5 && lines.last().unwrap().starts_with("WARNING warm"), "{lines:#?}");
}

#[test]
fn episode_without_a_tag_raises_nothing_even_after_its_name_has_joined() {
    let receiver = Receiver::start();
    let mut site = start_site(Broker::shared(), "alerts-untagged", WARM, &[receiver.entry("text")]);
    let mut stranger = site.new_gateway("stranger").sections(WARM).start();
    post_temp(&stranger, "freezer", -5.0);
    site.wait(0, "/v1/audit?lane=episodes", |audit| audit["totals"]["delivered"] == 1);
    stranger.stop();
    site.admission().register("stranger", &key(77), &site.admission().token(&[]));
    post_temp(&site.gateways[0], "freezer", -5.0);
    receiver.wait_line("freezer on press-7");

    // Without its state, the cloud reads the last episodes again.
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    std::fs::remove_file(site.path("cloud-0/cloud-data/history/alerts.json")).unwrap();
    site.clouds[0].restart();
    receiver.wait_lines("freezer on press-7", 2);
    assert_eq!(receiver.lines("freezer on stranger"), [""; 0]);
}
