//! Restores from a backup that lacks the last changes.

use std::time::Duration;

use serde_json::json;

use super::backups::objects;
use super::{BackedUpSite, QUICK_RETURN};
use crate::cloud::history::{eventually, now_ms};
use crate::fleet::center::device_configs::fetch;
use crate::support::files::event_files;
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::running_time::RunningTime;
use tidegate_common::event::Timestamp;

const NEW_EPOCH: &str = "tidegate keys rotate controller";
const OF_FLEET: &str = "[http]\nmax_batch = 7\n";
const OF_GATEWAY: &str = "[log]\nlevel = \"debug\"\n";

#[test]
fn restarted_gateway_sends_the_events_that_an_old_backup_lacks() {
    let mut plant = BackedUpSite::start(1);
    plant.post(0, 50);
    plant.wait_complete();
    plant.lose_server_with(|plant| {
        for _ in 0..2 {
            plant.post(0, 106);
            plant.wait_complete();
            plant.site.gateways[0].stop();
            plant.site.gateways[0].start_again();
        }
        plant.post(0, 5);
        plant.wait_complete();
    });
    plant.wait_complete();
    // The audit also needs a heartbeat, and the control link may reconnect later than the lane.
    plant.site.wait_returned("gw-0");
    plant.site.ok("audit");

    // The restored server makes a backup of its own.
    plant.site.wait_backup();
    plant.site.gateways[0].stop();
    plant.restore();
    plant.wait_complete();
}

#[test]
#[ignore = "needs mosquitto"]
fn restored_mqtt_sink_continues_at_its_checkpoint() {
    let broker = Mosquitto::start();
    let mut plant = BackedUpSite::start(1);
    let file = plant.site.server.path("cloud.toml");
    let sinks = format!("\n[[sink]]\nkind = \"mqtt\"\nurl = {:?}\n", broker.url());
    plant.site.server.stop();
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &sinks).unwrap();
    plant.site.server.restart();
    plant.post(0, 10);
    plant.site.server.wait_until("/v1/audit?sink=mqtt", |audit| audit["totals"]["delivered"] == 10);
    plant.site.wait_backup();
    plant.restore();
    plant.post(0, 1);
    plant.site.server.wait_until("/v1/audit?sink=mqtt", |audit| audit["totals"]["delivered"] == 11);
    assert_eq!(broker.received_topics().iter().filter(|topic| topic.contains("/sensor/")).count(), 11);
}

#[test]
fn backup_that_is_three_days_old_loses_no_event() {
    let mut time = RunningTime::build();
    let mut plant = BackedUpSite::start(1);
    plant.site.server.env.extend(time.env());
    plant.site.gateways[0].env.extend(time.env());
    plant.post(0, 10);
    plant.wait_complete();
    plant.lose_server_with(|plant| {
        for _day in 0..3 {
            plant.post(0, 40);
            plant.wait_complete();
            plant.site.gateways[0].stop();
            plant.site.server.stop();
            time.skip(Duration::from_secs(86_400));
            plant.site.server.restart();
            plant.site.gateways[0].start_again();
        }
    });
    plant.wait_complete();
    assert_eq!(plant.acknowledged.len(), 130);
    plant.site.wait_returned("gw-0");
    plant.site.ok("audit");
}

#[test]
fn audit_names_the_machine_whose_later_events_a_restore_has_lost() {
    let mut plant = BackedUpSite::start(2);
    plant.post(0, 5);
    plant.wait_complete();
    plant.lose_server_with(|plant| {
        plant.post(0, 310);
        plant.wait_complete();
        plant.site.gateways[0].stop();
        let token = plant.site.ok("gateways replace gw-0");
        let builder = Gateway::builder().name("gw-0").hardware("second-board").join(token.trim());
        plant.site.gateways[0] = builder.sections(QUICK_RETURN).start();
        plant.site.gateways[0].wait_joined();
    });
    let site = &mut plant.site;
    site.wait_returned("gw-1");
    site.wait_gateway("gw-0", |gateway| gateway["claimed_by"].is_string());
    site.ok("gateways approve gw-0");
    // The replacement knows nothing of those events.
    site.gateways[0].kill_and_restart();
    site.wait_returned("gw-0");
    let said = site.fails("audit", 1, "has not reported since the server was restored");
    assert!(said.contains("gw-0, after") && !said.contains("gw-1, after"), "{said}");

    site.ok("audit gw-0 --accept --reason replaced");
    site.gateways[1].stop();
    site.server.stop();
    site.server.restart();
    // The server still knows that gw-1 has returned since the restore.
    site.fails("audit", 2, "gw-1, last report");
}

#[test]
fn push_after_a_restore_removes_no_forgotten_layer() {
    let mut plant = BackedUpSite::start(2);
    plant.lose_server_with(|plant| {
        plant.site.ok(&plant.site.push_line(OF_GATEWAY, "--gateway gw-0"));
    });
    let site = &mut plant.site;
    site.wait_returned("gw-1");
    let running = site.wait_gateway("gw-0", |gateway| gateway["ahead"] == true)["committed"].take();
    assert!(site.ok("gateways list").contains(NEW_EPOCH));
    let refusal = site.fails(&site.push_line(OF_FLEET, "--all"), 64, "this change would remove them");
    assert!(refusal.contains("gw-0 runs") && refusal.contains(NEW_EPOCH), "{refusal}");
    assert_eq!(site.wait_returned("gw-0")["committed"], running);
    site.ok(&site.push_line(OF_FLEET, "--gateway gw-1"));

    // The remedy that the refusal names.
    assert!(site.ok("config show --gateway gw-0").contains("debug"));
    site.ok("keys rotate controller --yes");
    site.wait_gateway("gw-0", |gateway| gateway["needs_epoch"] == false);
    site.ok(&site.push_line(OF_GATEWAY, "--gateway gw-0"));
    site.ok(&site.push_line(OF_FLEET, "--all"));
    let shown = site.ok("config show --gateway gw-0");
    assert!(shown.contains("debug") && shown.contains("max_batch"), "{shown}");
}

#[test]
fn rollout_finishes_after_a_restore_from_its_middle() {
    let mut plant = BackedUpSite::start(3);
    let document = plant.site.file("document.toml", OF_FLEET);
    let site = &mut plant.site;
    site.ok(&format!("config push {document} --all --yes --id fleet --waves 1%,100% --soak 0s --require-approval"));
    site.server.wait_until("/v1/rollouts/fleet", |rollout| rollout["waits_for_approval"] == true);
    plant.lose_server_with(|plant| {
        plant.site.ok("rollout resume fleet --wave 2");
        plant.site.server.wait_until("/v1/rollouts/fleet", |rollout| rollout["stage"] == "completed");
    });
    let site = &mut plant.site;
    for gateway in ["gw-0", "gw-1", "gw-2"] {
        site.wait_returned(gateway);
    }
    site.ok("rollout resume fleet --wave 2");
    site.server.wait_until("/v1/rollouts/fleet", |rollout| rollout["stage"] == "completed");
    site.ok(&site.push_line("[http]\nmax_batch = 8\n", "--all"));
}

#[test]
fn restore_of_an_earlier_snapshot_can_be_undone() {
    let mut plant = BackedUpSite::start(0);
    plant.site.wait_backup();
    let before = Timestamp::from_unix_ms(now_ms()).to_string();
    // A round that has begun before that time may still copy a later change.
    plant.site.wait_backup();
    plant.site.ok("gateways token create --group later");
    plant.site.wait_backup();
    let backup = plant.backup().display().to_string();
    let status = plant.site.server.wait_until("/v1/status", |status| status["backup"]["repository"].is_string());
    let first = status["backup"]["repository"].as_str().unwrap();
    for (option, value, has_token) in [("--before", before.as_str(), false), ("--repository", first, true)] {
        assert!(plant.site.restore_from(&[&backup, option, value], &[]).contains(first));
        plant.site.wait_backup();
        assert_eq!(plant.site.ok("gateways token list").contains("later"), has_token);
    }
}

#[test]
fn restored_server_has_the_charts_of_expired_events() {
    let mut plant = BackedUpSite::start(1);
    let site = &mut plant.site;
    let chart = "/v1/series?device=meter&name=level";
    let has_value = |chart: &serde_json::Value| chart["series"][0]["text"] == "42";
    site.gateways[0].post_readings([("meter", now_ms(), json!({ "level": 42 }).to_string())]);
    site.server.wait_until(chart, has_value);
    site.gateways[0].stop();
    site.server.stop();
    // A busy machine may end the process before history has committed.
    let has_device = |file: &Vec<u8>| file.windows(5).any(|part| part == b"meter");
    while !objects(&site.server.path("data/history")).values().any(has_device) {
        site.server.restart();
        site.server.wait_until(chart, has_value);
        site.server.stop();
    }
    site.server.set("sink", "[{ kind = 'files', rotate_after = '1s', keep_for = '1s' }]");
    site.server.restart();
    let lane = site.server.events("telemetry");
    eventually("the end of the stored events", || event_files(&lane).is_ok_and(|files| files.is_empty()));
    site.wait_backup();

    let said = plant.restore();
    assert!(said.contains("History was copied") && !said.contains("made again"), "{said}");
    plant.site.server.wait_until(chart, has_value);
}

#[test]
fn finished_erasure_covers_a_fast_clock_and_survives_a_restore() {
    let mut plant = BackedUpSite::start(1);
    let reading = ("meter", now_ms() + 8000, json!({ "level": 1 }).to_string());
    plant.site.gateways[0].post_readings([reading]);
    plant.site.server.wait_until("/v1/devices", |page| page["total"] == 1);
    plant.site.fails("devices erase meter --reason moved --yes", 0, "the order in the backup: done");
    plant.restore();
    plant.site.server.wait_delivered(1);
    assert_eq!(plant.site.ok("export --device meter --from 1h --to 2100-01-01 --format ndjson"), "");
}

#[test]
fn restored_server_keeps_its_operators_and_undoes_no_device_configuration() {
    let mut plant = BackedUpSite::start(1);
    let token = plant.site.ok("operators add anna");
    plant.site.ok("devices config set a b --gateway gw-0 --data 1");
    plant.site.wait_config_states("gw-0", &["waits-for-device"; 2]);
    plant.lose_server_with(|plant| {
        plant.site.ok("devices config set a c --gateway gw-0 --data 2");
        plant.site.wait_config_states("gw-0", &["waits-for-device"; 3]);
        plant.site.gateways[0].stop();
    });
    let site = &mut plant.site;
    site.ok("devices config set b --gateway gw-0 --data 3");
    site.ok(&format!("gateways list --token-file {}", site.file("anna.token", token)));
    site.gateways[0].start_again();
    site.wait_gateway("gw-0", |gateway| gateway["ahead"] == true && gateway["parts"]["device-configs"] == "ahead");
    site.fails("devices config set a c --gateway gw-0 --data 2", 0, "does not reach gw-0");
    site.server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
    let (_, findings) = site.run("doctor");
    assert!(findings.contains("gateway gw-0 reports changes"), "{findings}");
    let shown = site.ok("config show --gateway gw-0 --part device-configs");
    assert!(shown.contains("a c (application/json):\n2") && shown.contains("b (application/json):\n1"), "{shown}");
    site.fails("config show --gateway gw-0 --part later", 1, "it has no part later");

    // Once the server has what the gateway has, changes arrive without a new epoch.
    let stamp_of = |gateway: &serde_json::Value| gateway["health"]["parts"]["device-configs"].clone();
    let lost = stamp_of(&site.wait_returned("gw-0"));
    site.ok("devices config set b --gateway gw-0 --data 1");
    site.wait_gateway("gw-0", |gateway| stamp_of(gateway) != lost);
    site.ok("devices config set b --gateway gw-0 --data 3");
    site.wait_config_states("gw-0", &["waits-for-device"; 3]);
    assert_eq!(["a", "b", "c"].map(|device| fetch(&site.gateways[0], device).unwrap()), ["2", "3", "2"]);
    assert_eq!(site.ok("devices config list c --data"), "2\n");
}
