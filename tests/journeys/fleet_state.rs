//! Damage on the server's disk costs neither the alarms nor a revocation.

use std::fs;

use serde_json::json;

use crate::plant::Plant;

const PLACE: &str = "cold-room-3";
const REVOCATION: &str = r#""kind":"revoke""#;

/// Flips one bit in each record with `text`, in a folder of the broker.
fn flip_bit(plant: &Plant, folder: &str, text: &str) {
    let mut flipped = 0;
    for file in fs::read_dir(plant.server.path("data/broker").join(folder)).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "no file in {folder} has {text}");
}

/// Sets a label, a receiver and a rule, and revokes a gateway. After damage to the first and the last in `folders`,
/// the freezer must still notify, and the gateway must still be revoked.
fn survive_damage_in(folders: &[&str]) -> Plant {
    let mut plant = Plant::start();
    plant.add_gateway("").stop();
    plant.post("freezer", json!({ "temperature": -20 }));
    plant.wait_chart("freezer", "temperature", "-20");
    plant.ok(&format!("devices set freezer --gateway press-7 --label place={PLACE}"));
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set thawing --series temperature --above 0");
    plant.ok("gateways revoke press-8");

    plant.server.stop();
    for folder in folders {
        flip_bit(&plant, folder, &format!(r#""place":"{PLACE}""#));
        flip_bit(&plant, folder, REVOCATION);
    }
    plant.server.restart();

    let rules = plant.wait_output("alerts rules", "unhealthy");
    assert!(rules.contains("thawing"), "{rules}");
    let stolen = plant.server.wait_until("/v1/gateways/press-8", |view| view["standing"].is_string());
    assert_eq!(stolen["standing"], "revoked");
    plant.post("freezer", json!({ "temperature": 5 }));
    phone.wait_line("temperature is 5, above 0");
    plant
}

#[test]
fn flipped_bit_in_the_fleets_state_costs_nothing() {
    let mut plant = survive_damage_in(&["segments"]);
    plant.server.wait_until("/v1/descriptions", |descriptions| descriptions.to_string().contains(PLACE));
    plant.wait_output("doctor", "came from the other copy");
}

#[test]
fn record_lost_in_both_copies_is_named_and_costs_no_other() {
    let mut plant = survive_damage_in(&["segments", "segments-copy"]);
    plant.fails("backup repair", "rollouts/descriptions at its start");
    plant.fails("doctor", "--accept-loss");

    plant.ok("backup repair --accept-loss");
    plant.server.stop();
    plant.server.restart();
    plant.wait_output("alerts rules", "thawing");
    plant.ok("backup repair");
}

#[test]
fn hole_in_the_operator_log_is_shown() {
    let mut plant = Plant::start();
    for rule in ["first", "second", "third"] {
        plant.ok(&format!("alerts set {rule} --series temperature --above 0"));
    }
    let log = plant.server.wait_until("/v1/operator-log", |log| log.to_string().contains("third"));
    let second = log["items"].as_array().unwrap().iter().find(|entry| entry.to_string().contains("second")).unwrap();
    plant.server.stop();
    for folder in ["segments", "segments-copy"] {
        flip_bit(&plant, folder, &format!(r#""what":{}"#, second["what"]));
    }
    plant.server.restart();

    let shown = plant.wait_output("operators log", "third");
    assert!(shown.contains("has lost entries of this log"), "{shown}");
    plant.wait_output("doctor", "the operator log after");
}
