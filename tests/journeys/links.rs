//! Gateways deliver through a factory's proxy, and save bytes on metered links.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tidegate_support::gateway::{Gateway, zone_far_from_midnight};
use tidegate_support::models::noise;
use tidegate_support::ports::free_port;
use tidegate_support::proxy::Proxy;
use tidegate_support::running_time::RunningTime;
use tidegate_support::server::Server;

use crate::plant::{Plant, post_picture, wait};

const PRESS: &str = "/v1/gateways/press-7";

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
    let (code, said) = plant.run("audit");
    assert_eq!(code, 2, "{said}");
    // A stop ends the minute of waiting.
    plant.gateway.stop();
    plant.assert_stored(0..3);
}

/// Waits for a heartbeat of the gateway's running process, and returns the interval that it announces.
fn heartbeat_interval_s(plant: &mut Plant, restarts: u64) -> Option<u64> {
    let view = plant.server.wait_until(PRESS, |view| view["health"]["restarts"] == restarts);
    view["heartbeat_interval_s"].as_u64()
}

#[test]
fn metered_token_outlasts_a_replacement_and_gives_way_to_a_push() {
    let mut plant = Plant::metered(Server::init());
    assert!(plant.ok("gateways token list").contains("metered"));
    plant.gateway.wait_joined();
    plant.post_numbers(0..3);
    plant.gateway.wait_status("to hold the events", |status| status["lanes"][0]["link"]["lingering"] == 3);

    // The tutorial's alert still arrives.
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set too-warm --series temperature --above 30");
    plant.post("oven", json!({ "temperature": 35 }));
    phone.wait_line("temperature is 35");

    plant.ok("gateways set press-7 --label site=bonn");
    plant.gateway.stop();
    plant.gateway.start_again();
    assert_eq!(heartbeat_interval_s(&mut plant, 1), Some(1800));
    plant.assert_stored(0..3);

    plant.gateway.stop();
    plant.gateway = Gateway::builder().join(&plant.ok("gateways replace press-7")).start();
    assert_eq!(heartbeat_interval_s(&mut plant, 0), Some(1800));

    plant.push("[uplink]\nprofile = 'default'");
    plant.server.wait_until(PRESS, |view| view["heartbeat_interval_s"] == 300);
}

#[test]
fn gateway_stays_metered_on_a_server_from_before_its_token() {
    let mut server = Server::init();
    server.stop();
    let snapshots = tempfile::tempdir().unwrap();
    let snapshot = snapshots.path().join("server");
    assert!(Command::new("cp").arg("-a").arg(server.dir()).arg(&snapshot).status().unwrap().success());
    server.restart();
    let mut plant = Plant::metered(server);

    plant.gateway.stop();
    plant.server.stop();
    fs::remove_dir_all(plant.server.dir()).unwrap();
    assert!(Command::new("cp").arg("-a").arg(&snapshot).arg(plant.server.dir()).status().unwrap().success());
    plant.server.restart();
    plant.gateway.start_again();
    assert_eq!(heartbeat_interval_s(&mut plant, 1), Some(1800));

    // A replacement can have the profile only from the server.
    plant.gateway.stop();
    plant.gateway = Gateway::builder().join(&plant.ok("gateways replace press-7")).start();
    assert_eq!(heartbeat_interval_s(&mut plant, 0), Some(1800));
}

#[test]
fn center_shows_bytes_per_month_across_restarts_and_wrong_clocks() {
    let mut time = RunningTime::build();
    let mut plant = Plant::start();
    let list = plant.ok("gateways list --health");
    assert!(list.contains("LINK PER MONTH") && list.contains("too early"), "{list}");

    plant.gateway.stop();
    plant.gateway.env.extend(time.env());
    plant.gateway.start_again();
    plant.server.wait_until(PRESS, |view| view["health"]["restarts"] == 1);
    assert!(post_picture(&plant.gateway, 1, &noise(1, 100_000)));
    plant.server.wait_delivered(1);
    time.set_clock(1000);
    time.skip(Duration::from_secs(2 * 3600));
    // The request wakes the gateway.
    plant.gateway.wait_status("to have run for hours", |status| status["uptime_seconds"].as_u64() >= Some(7200));
    plant.wait_output("gateways show press-7", "kB in 2 h)");

    plant.gateway.stop();
    plant.server.stop();
    time.synchronize();
    plant.server.restart();
    plant.gateway.start_again();
    let view = plant.server.wait_until(PRESS, |view| view["health"]["restarts"] == 2);
    // The picture alone makes 36 MB a month. It is sent twice if the skip has overtaken its receipt.
    let megabytes = view["link_usage"]["bytes_per_month"].as_u64().unwrap() / 1_000_000;
    assert!((36..150).contains(&megabytes), "{view}");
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
