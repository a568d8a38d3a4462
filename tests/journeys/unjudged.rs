//! A rule watches the devices that it selects, or somebody is told that it cannot.

use std::time::Duration;

use serde_json::json;
use tidegate_support::mqtt::Options;
use tidegate_support::receiver::Receiver;
use tidegate_support::running_time::RunningTime;

use crate::plant::Plant;

#[test]
fn first_rule_finds_a_leak_and_a_dead_device_from_before_restarts() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.post("cellar", json!({ "leak": true }));
    for _ in 0..3 {
        plant.gateway.kill_and_restart();
        plant.post("freezer-2", json!({ "temp": -20 }));
    }
    plant.ok("alerts set water --series leak --equals true");
    phone.wait_line("leak is true");
    plant.ok("alerts set dead --when silent --for 1s");
    phone.wait_line("dead: cellar");
}

/// Returns a plant with one critical rule, its gateway's time, and a phone that takes only critical alerts.
fn watch_freezers() -> (Plant, RunningTime, Receiver) {
    let time = RunningTime::build();
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text --label alertname=too-warm --severity critical");
    plant.ok("alerts set too-warm --series t --above -15 --severity critical");
    plant.gateway.stop();
    plant.gateway.env.extend(time.env());
    plant.gateway.start_again();
    plant.gateway.wait_status("to have the rule", |status| status["alerts"]["rules"] == 1);
    (plant, time, phone)
}

/// Lets the server's wait for further warnings pass.
fn skip_gathering(plant: &mut Plant, warnings: usize) -> RunningTime {
    plant.server.wait_until("/v1/alerts", |alerts| alerts.to_string().contains("cannot judge"));
    let mut time = RunningTime::build();
    plant.server.stop();
    plant.server.process.env.extend(time.env());
    plant.server.restart();
    plant.server.wait_until("/v1/alerts", |alerts| {
        let items = alerts["items"].as_array().into_iter().flatten();
        items.filter(|alert| alert["rule"] == "too-warm").count() == warnings
    });
    time.skip(Duration::from_mins(4));
    time
}

#[test]
fn dead_logger_and_renamed_field_are_told_on_the_first_day() {
    let (mut plant, mut time, phone) = watch_freezers();
    for step in 0..14 {
        if step < 11 {
            plant.post("dead", json!({ "t": -20 }));
        }
        plant.post("renamed", if step < 11 { json!({ "t": -20 }) } else { json!({ "temperature": -5 }) });
        plant.post("healthy", json!({ "t": -20 }));
        time.skip(Duration::from_mins(if step < 13 { 10 } else { 6 }));
    }
    plant.gateway.wait_status("to miss two series", |status| status["alerts"]["firing"] == 2);
    let _server_time = skip_gathering(&mut plant, 2);
    for device in ["dead", "renamed"] {
        phone.wait_line(&format!("WARNING too-warm: {device} on press-7: t has no value, so the rule cannot judge it"));
    }
    assert_eq!(phone.bodies().len(), 1, "{:?}", phone.bodies());
    plant.wait_output("alerts rules", "3 series, 2 without a value");
    plant.wait_output("devices list", "warning: too-warm cannot judge");
    // By the server's clock, all readings came within seconds, so only the gateway knows their pace.
    assert_eq!(plant.ok("devices list").matches("t was -20").count(), 2);

    plant.ok("alerts set too-warm --device healthy --yes");
    plant.gateway.wait_status("to miss nothing", |status| status["alerts"]["firing"] == 0);
}

#[tokio::test]
async fn null_and_will_are_told_after_five_minutes_and_switch_no_siren() {
    let (mut plant, mut time, phone) = watch_freezers();
    plant.push("[[alert]]\nname = 'siren'\nseries = 't'\nabove = -15\ntopic = 'siren'");
    plant.post("probe", json!({ "t": -20 }));
    plant.post("probe", json!({ "t": null }));
    let mut logger = plant.gateway.client(Options::v311("logger").will("devices/logger/status", "gone")).await;
    logger.publish_and_wait("devices/logger", r#"{"t":-20}"#).await;
    drop(logger);
    plant.wait_chart("logger", "status", "gone");

    time.skip(Duration::from_mins(5));
    for device in ["probe", "logger"] {
        phone.wait_line(&format!("WARNING too-warm: {device} on press-7: t has no value"));
    }
    let mut siren = plant.gateway.client(Options::new("siren")).await;
    siren.subscribe("siren", 0).await;
    assert_eq!(siren.next().await.payload(), b"OFF");

    plant.post("probe", json!({ "t": -19 }));
    phone.wait_line("JUDGED AGAIN too-warm: probe on press-7: t is -19");
}
