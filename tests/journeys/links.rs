//! Gateways deliver through a factory's proxy, and save bytes on metered links.

use serde_json::json;
use tidegate_support::gateway::zone_far_from_midnight;
use tidegate_support::models::noise;
use tidegate_support::ports::free_port;
use tidegate_support::proxy::Proxy;
use tidegate_support::server::Server;

use crate::plant::{Plant, post_picture, wait};

#[test]
fn gateway_delivers_through_an_http_proxy() {
    let proxy = Proxy::start_tunnels(free_port());
    let mut plant = Plant::with(&format!("[uplink]\nproxy = 'http://127.0.0.1:{}'", proxy.port()));
    // The variables of this machine may exempt its own addresses.
    plant.gateway.env.extend([("NO_PROXY", ""), ("no_proxy", "")]);
    proxy.close();
    plant.gateway.kill_and_restart();
    plant.post_numbers(0..3);
    plant.gateway.wait_status("to miss the proxy", |status| status["lanes"][0]["link"]["last_error"].is_string());
    assert_eq!(plant.gateway.backlog(), Some(3));
    proxy.open();
    plant.assert_stored(0..3);
}

#[test]
fn metered_profile_sends_events_together() {
    let mut plant = Plant::with("[uplink]\nprofile = 'metered'");
    plant.gateway.wait_joined();
    plant.post_numbers(0..3);
    plant.gateway.wait_status("to hold the events", |status| status["lanes"][0]["link"]["lingering"] == 3);
    // A stop ends the minute of waiting.
    plant.gateway.stop();
    plant.assert_stored(0..3);
}

#[test]
fn data_limit_holds_events_back_but_not_urgent_ones() {
    let server = Server::init_with(&[("lane", "[{ name = 'alarms' }, { name = 'telemetry' }]")]);
    let lanes = "[[lane]]\nname = 'alarms'\ntypes = ['*.alarm']\npriority = 1\n[[lane]]\nname = 'telemetry'";
    let mut plant = Plant::on(server, &format!("[uplink]\nmax_per_day = '1MiB'\n{lanes}"));
    plant.gateway.env.push(("TZ", zone_far_from_midnight()));
    plant.gateway.kill_and_restart();
    for seed in 1..=15 {
        assert!(post_picture(&plant.gateway, seed, &noise(seed, 100_000)));
    }
    plant.gateway.wait_status("to reach the limit", |status| status["lanes"][1]["link"]["state"] == "held");

    let url = format!("{}/v1/devices/oven/events?type=heat.alarm", plant.gateway.url());
    ureq::post(url).send_json(json!({ "heat": 400 })).unwrap();
    plant.wait_chart("oven", "heat", "400");
    assert!(plant.gateway.backlog() >= Some(4));
}

#[test]
fn summaries_replace_events_until_the_raw_ones_are_fetched() {
    let mut plant = Plant::with("[[summary]]\ndevice = 'sensor-*'\nevery = '1s'");
    plant.post_numbers(0..5);
    plant.wait_chart("sensor-1", "n", "4");
    let events = wait(|| plant.events("sensor-1"), |events| !events.is_empty());
    assert!(events.iter().all(|event| event["type"] == "tidegate.summary"), "{events:?}");

    plant.ok("gateways fetch press-7 --from 10min --yes");
    plant.assert_stored(0..5);
}
