//! A change of the configuration does what it says: "completed" means that it is in effect.

use serde_json::json;
use tidegate_support::binary;
use tidegate_support::gateway::post_event;
use tidegate_support::mqtt::Options;
use tidegate_support::process::run;

use crate::plant::{Plant, wait, words};

const TO_GATEWAY: &str = "--gateway press-7 --wait";
const TO_GROUP: &str = "--group plant-7 --waves 100% --soak 0s --wait";

fn alert(name: &str, above: i32) -> String {
    format!("[[alert]]\nname = '{name}'\nseries = 'temp'\nabove = {above}\ntopic = 'cmnd/{name}/POWER'\n")
}

/// Pushes a document that must be committed, and returns all that the command printed.
fn push(plant: &Plant, document: &str, options: &str) -> String {
    let (code, output) = plant.run(&format!("config push {} {options}", plant.file("layer.toml", document)));
    assert_eq!(code, 0, "{output}");
    output
}

#[tokio::test]
async fn alerts_of_all_layers_and_the_local_file_add_up() {
    let plant = Plant::with(&alert("horn", 0));
    push(&plant, &alert("lamp", 0), TO_GATEWAY);
    push(&plant, &alert("siren", 0), TO_GROUP);
    plant.wait_output("config show --gateway press-7", "alert siren.name group:plant-7 layer");
    let mut switches = Vec::new();
    for name in ["siren", "lamp", "horn"] {
        let mut switch = plant.gateway.client(Options::new(name)).await;
        switch.subscribe(&format!("cmnd/{name}/POWER"), 0).await;
        assert_eq!(switch.next().await.payload(), b"OFF");
        switches.push(switch);
    }
    plant.post("freezer-2", json!({ "temp": 9 }));
    for switch in &mut switches {
        while switch.next().await.payload() != b"ON" {}
    }
}

#[test]
fn push_says_which_tables_it_replaces_and_removes() {
    let plant = Plant::with(&(alert("horn", 0) + &alert("bell", 0)));
    push(&plant, &(alert("siren", 0) + &alert("lamp", 0)), TO_GROUP);
    let output = push(&plant, &(alert("siren", 5) + &alert("horn", 5)), TO_GATEWAY);
    assert!(output.contains("replaces alert.siren of the group:plant-7 layer on press-7"), "{output}");
    assert!(output.contains("replaces alert.horn of the local file on press-7"), "{output}");
    let output = push(&plant, &(alert("siren", 1) + &alert("lamp", 0)), TO_GROUP);
    assert!(output.contains("the gateway layer overrides alert.siren on press-7"), "{output}");

    plant.fails(&format!("config set document.remove=alert.lmap {TO_GATEWAY} --yes"), "no table alert.lmap");
    plant.fails(&format!("config set document.remove=alert.bell {TO_GATEWAY}"), "--yes");
    plant.ok(&format!("config set document.remove=['alert.bell','alert.lamp'] {TO_GATEWAY} --yes"));
    let shown = plant.wait_output("config show --gateway press-7", "alert horn.name gateway layer, version 4");
    assert!(shown.contains("alert siren") && !shown.contains("bell") && !shown.contains("lamp"), "{shown}");
    let said =
        plant.fails("config set log.level=warn --group plnat-7", "there is no group plnat-7; did you mean plant-7?");
    assert!(!said.contains("stored as version"), "{said}");
}

#[test]
fn key_that_cannot_take_effect_is_refused() {
    let mut plant = Plant::start();
    plant.gateway.stop();
    plant.gateway.env.push(("TIDEGATE_OUTBOX_MAX_BYTES", "10GiB"));
    plant.gateway.start_again();
    // The same value is in effect, whoever sets it.
    plant.ok(&format!("config set outbox.max_bytes=10GiB {TO_GATEWAY}"));
    let output = plant.fails(&format!("config set outbox.max_bytes=50MiB {TO_GATEWAY}"), "TIDEGATE_OUTBOX_MAX_BYTES");
    assert!(output.contains("remove the variable"), "{output}");
}

#[test]
fn variable_that_overrides_a_committed_key_is_a_problem() {
    let mut plant = Plant::start();
    plant.ok(&format!("config set http.max_batch=5 {TO_GATEWAY}"));
    plant.gateway.stop();
    plant.gateway.env.push(("TIDEGATE_HTTP_MAX_BATCH", "7"));
    plant.gateway.start_again();
    plant.wait_output("gateways show press-7", "http.max_batch has no effect, because TIDEGATE_HTTP_MAX_BATCH");

    plant.ok(&format!("config set http.max_batch=7 {TO_GATEWAY}"));
    wait(|| plant.ok("gateways show press-7"), |shown| !shown.contains("has no effect"));
}

#[test]
fn gateway_that_recovers_from_a_damaged_record_keeps_its_document() {
    let mut plant = Plant::start();
    plant.ok(&format!("config set http.max_batch=5 {TO_GROUP}"));
    let path = "/v1/gateways/press-7";
    let before = plant.server.wait_until(path, |gateway| gateway["decided"]["outcome"] == "committed");
    plant.gateway.stop();
    std::fs::write(plant.gateway.data_dir().join("downlink/trial"), "damaged").unwrap();
    plant.gateway.start_again();
    plant.gateway.wait_status("to report its recovery", |status| {
        status["downlink"]["last"]["outcome"] == "committed" && status["downlink"]["reports_waiting"] == 0
    });
    plant.server.wait_until(path, |gateway| {
        gateway["decided"] != before["decided"] && gateway["decided"]["outcome"] == "committed"
    });

    plant.ok(&format!("config set log.level=warn {TO_GATEWAY}"));
    plant.wait_output("config show --gateway press-7", "http.max_batch group:plant-7 layer");
}

#[test]
fn gateway_that_ignores_documents_says_so() {
    let mut plant = Plant::start();
    plant.gateway.stop();
    plant.gateway.restart_with(&["--ignore-pushed"]);
    plant.ok("config set log.level=warn --gateway press-7 --id quiet");
    plant.wait_output("rollout show quiet", "restart it without that option");
}

#[test]
fn working_devices_are_locked_out_only_on_purpose() {
    let mut plant = Plant::start();
    let token = plant.ok("devices add pump-3 --group plant-7 --wait");
    let url = plant.gateway.url();
    // The pump has got its token. Six freezers have none, and are silent from now on.
    plant.post("pump-3", json!(1));
    assert_eq!(post_event(&url, "pump-3", Some(&token), "2"), Some(202));
    for number in 1..=6 {
        plant.post(&format!("freezer-{number}"), json!(-18));
    }
    plant.gateway.stop();
    plant.gateway.start_again();

    let required = format!("config set identity.mode=required {TO_GATEWAY}");
    let output =
        plant.fails(&required, "no credential: freezer-1, freezer-2, freezer-3, freezer-4, freezer-5, freezer-6");
    assert!(!output.contains("pump-3") && output.contains("document.lock_out"), "{output}");
    plant.post("freezer-1", json!(-18));
    run_beside(&plant, &format!("{required} document.lock_out=freezer-*"), || {
        // A request in flight may be denied at the switch.
        post_event(&url, "pump-3", Some(&token), "3");
    });
    assert_eq!(post_event(&url, "pump-3", Some(&token), "4"), Some(202));

    // The pump is idle, and only clients that are denied keep trying.
    run_beside(&plant, &format!("config set uplink.batch_events=7 {TO_GATEWAY}"), || {
        assert_eq!(post_event(&url, "freezer-1", None, "-18"), Some(401));
    });
}

/// Runs a command that must succeed, and repeats `send` meanwhile.
fn run_beside(plant: &Plant, line: &str, send: impl Fn()) {
    let server = &plant.server;
    std::thread::scope(|scope| {
        let command = scope.spawn(|| server.succeed(&words(line)));
        while !command.is_finished() {
            send();
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    });
}

#[test]
fn change_prints_each_warning_once_and_no_hash_or_single_wave() {
    let plant = Plant::start();
    let without_tls = "[mqtt]\nlisten = '0.0.0.0:1883'\n[identity]\nmode = 'required'\n";
    let plain = plant.file("plain.toml", without_tls);
    let signed = plant.file("layer.signed", format!("{without_tls}[document]\nversion = 9\ngateways = ['c']\n"));
    let key = plant.server.path("offline-keys/artifact.key");
    let sign = format!("config sign {signed} --sign {} --out {signed}", key.display());
    assert_eq!(run(binary(), &words(&sign)).0, 0);
    // These gateways never join, so no port is opened.
    for (gateway, change) in [
        ("a", "set mqtt.listen=0.0.0.0:1883 identity.mode=required".to_owned()),
        ("b", format!("push {plain}")),
        ("c", format!("push {signed}")),
    ] {
        plant.ok(&format!("gateways set {gateway} --reserve"));
        let (code, said) = plant.run(&format!("config {change} --gateway {gateway}"));
        let warnings = said.lines().filter(|line| line.starts_with("warning: ") && line.contains("mqtt.listen"));
        assert_eq!((code, warnings.count()), (0, 1), "{said}");
        assert!(!said.contains("sha256") && !said.contains("wave"), "{said}");
    }
    for targets in [TO_GATEWAY, "--all --soak 0s --wait"] {
        let (_, said) = plant.run(&format!("config set log.level=warn {targets}"));
        assert!(said.contains("completed") && !said.contains("wave"), "{said}");
    }
}
