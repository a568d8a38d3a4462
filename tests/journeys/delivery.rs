//! Each acknowledged event is stored once and in order, and the audit names those that are not.

use std::fs;
use std::process::Command;

use serde_json::json;
use tidegate_support::gateway::{Gateway, post_event};
use tidegate_support::running_time::RunningTime;
use tidegate_support::scratch_dir;
use tidegate_support::server::{SecuredPulsar, Server};

use crate::plant::{Plant, post_picture, wait};

#[test]
fn events_survive_an_outage_and_kills_once_and_in_order() {
    let mut plant = Plant::start();
    plant.post_numbers(0..20);
    plant.server.kill9();
    plant.post_numbers(20..40);
    plant.gateway.kill_and_restart();
    plant.post_numbers(40..60);
    plant.server.restart();
    plant.assert_stored(0..60);

    plant.post_numbers(60..80);
    plant.gateway.kill9();
    plant.server.kill9();
    plant.server.restart();
    plant.gateway.start_again();
    plant.post_numbers(80..100);
    plant.assert_stored(0..100);
    plant.wait_output("audit", "press-7 telemetry 100 100 0 0 0 0");
    // The control link may reconnect later than the lane.
    plant.wait_success("audit");
}

#[test]
fn lone_events_are_packed_in_an_outage_and_survive_a_kill() {
    // An outbox of this size closes a segment after 2 MiB at the latest.
    let mut plant = Plant::with("[outbox]\nmax_bytes = '16MiB'");
    plant.server.kill9();
    let note = "running ".repeat(440);
    for number in 0..600 {
        plant.post("sensor-1", json!({ "n": number, "note": note }));
    }
    let lane = || plant.gateway.status()["lanes"][0].clone();
    wait(lane, |lane| lane["disk_bytes"].as_u64().unwrap() < lane["backlog_bytes"].as_u64().unwrap());

    plant.gateway.kill_and_restart();
    plant.server.restart();
    plant.assert_stored(0..600);
    assert!(plant.events("sensor-1").iter().all(|event| event["data"]["note"] == note));
    plant.wait_output("audit", "press-7 telemetry 600 600 0 0 0 0");
}

#[test]
#[ignore = "needs Pulsar"]
fn events_arrive_through_apache_pulsar() {
    let pulsar = SecuredPulsar::start();
    let mut plant = Plant::on(Server::on_pulsar(&pulsar, "tidegate", &[]), "");
    plant.post_numbers(0..20);
    plant.gateway.kill_and_restart();
    plant.post_numbers(20..40);
    plant.assert_stored(0..40);
}

#[test]
fn event_is_acknowledged_only_after_its_sync() {
    // The usual temporary directory may forbid programs.
    let dir = tempfile::tempdir_in(scratch_dir()).unwrap();
    let [library, broken] = ["library.so", "broken"].map(|name| &*dir.path().join(name).display().to_string().leak());
    let built = Command::new("cc").args(["-shared", "-fPIC", "tests/journeys/failing_sync.c", "-o", library]).status();
    assert!(built.expect("a C compiler").success());
    let mut gateway = Gateway::builder().start();
    gateway.env.extend([("LD_PRELOAD", library), ("BROKEN_DISK_FILE", broken)]);
    gateway.kill_and_restart();

    let post = || post_event(&gateway.url(), "sensor-1", None, "21.5");
    assert_eq!(post(), Some(202));
    fs::write(broken, "").unwrap();
    assert_eq!(post(), Some(503));
    fs::remove_file(broken).unwrap();
    wait(post, |status| *status == Some(202));
}

#[test]
fn full_outbox_refuses_events_and_keeps_the_acknowledged_ones() {
    let mut gateway = Gateway::builder().sections("[outbox]\nmax_bytes = '16MiB'").start();
    let megabyte = vec![7_u8; 1 << 20];
    let acknowledged = (0..16).take_while(|id| post_picture(&gateway, *id, &megabyte)).count();
    assert!((4..16).contains(&acknowledged), "{acknowledged}");
    gateway.kill_and_restart();
    assert_eq!(gateway.backlog(), Some(acknowledged as u64));
}

#[test]
fn damage_on_the_disk_costs_only_the_event_that_it_hits() {
    let mut plant = Plant::start();
    plant.server.stop();
    plant.post_numbers(0..20);
    plant.gateway.stop();
    let file = plant.gateway.data_dir().join("outbox/telemetry/00000000000000000001/db");
    let mut bytes = fs::read(&file).unwrap();
    let victim = br#"{"n":7}"#;
    let at = bytes.windows(victim.len()).position(|window| window == victim).unwrap();
    bytes[at + 5] = b'6';
    fs::write(&file, bytes).unwrap();

    plant.server.restart();
    plant.gateway.start_again();
    assert_eq!(plant.wait_number(19), Vec::from_iter((0..7).chain(8..20)));
    plant.wait_output("audit", "press-7 telemetry 20 19 1 damaged 0 0 0");
}

#[test]
fn audit_lists_the_events_of_a_lost_disk_as_missing() {
    let mut plant = Plant::with("[uplink]\nquiet_hours = ['00:00-12:00', '12:00-00:00']");
    plant.post_numbers(0..3);
    // A gateway reports when it stops. Its next regular report would take a minute.
    plant.gateway.stop();
    plant.wait_output("audit", "press-7 telemetry 3 0 0 3 0 0");

    plant.gateway = Gateway::builder().join(&plant.ok("gateways replace press-7")).start();
    plant.post_numbers(3..4);
    plant.wait_output("audit", "press-7 telemetry 4 1 0 0 0 3");
    plant.fails("audit", "missing");
    plant.ok("audit press-7 --accept --reason broken-card");
    plant.wait_output("audit", "press-7 telemetry 4 1 0 0 3 0");
    plant.wait_success("audit");
}

#[test]
fn wrong_clock_is_reported_and_its_times_are_corrected() {
    let mut server_time = RunningTime::build();
    let mut gateway_time = RunningTime::build();
    let mut plant = Plant::start();
    plant.gateway.stop();
    plant.server.stop();
    server_time.synchronize();
    gateway_time.set_clock(1000);
    plant.server.env.extend(server_time.env());
    plant.gateway.env.extend(gateway_time.env());

    plant.gateway.start_again();
    plant.post("sensor-1", json!({ "temperature": 21.5 }));
    plant.server.restart();
    plant.wait_output("export --from 10min", "press-7,sensor-1,temperature,21.5,,,corrected");
    plant.wait_output("gateways show press-7", "behind");
}

#[test]
fn replay_is_copied_to_a_new_topic_without_preparation() {
    let plant = Plant::start();
    plant.post_numbers(0..3);
    plant.assert_stored(0..3);
    plant.ok("broker replay read --lane telemetry --device sensor-1 --into tidegate/replays/again");
    let counted = plant.ok("broker replay read --topic tidegate/replays/again --count");
    assert!(counted.contains("3 of 3 events"), "{counted}");
}
