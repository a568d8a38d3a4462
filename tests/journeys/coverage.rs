//! A slip that keeps an alarm from reaching somebody does not pass without a word.

use serde_json::json;

use crate::plant::{Plant, words};

const SIREN: &str = "[[alert]]\nname = 'siren'\nseries = 'tmep'\nabove = -15\ntopic = 'cmnd/siren/POWER'\n";

/// Starts a plant whose history knows a freezer.
fn cold_store(local: &str) -> Plant {
    let mut plant = Plant::with(local);
    plant.post("freezer-2", json!({ "temp": -20, "door": "open" }));
    plant.wait_chart("freezer-2", "door", "open");
    plant
}

#[test]
fn each_slip_in_a_rule_receiver_or_silence_is_named() {
    let plant = cold_store(SIREN);
    let phone = plant.receiver("phone", "text");
    let (_, said) = plant.run("alerts set warm --series temp --above -15");
    assert!(said.contains("stored version") && !said.contains("warning:"), "{said}");

    let mistyped_receiver = format!("alerts receivers set cook --url {} --label group=plant7", phone.url);
    let unused = "the receiver cook gets no alert";
    let idle_siren = "the local rule siren of press-7 matches no series";
    let door = "cannot fire for door of freezer-2 at press-7 (which says \"open\")";
    let expectations = [
        (mistyped_receiver.as_str(), "did you mean \"plant-7\"?"),
        ("alerts test", unused),
        ("alerts", unused),
        ("alerts receivers", unused),
        ("alerts rules", idle_siren),
        ("alerts rules", "temp above -15 phone 1 series"),
        ("alerts set away --when offline --group colds", "the rule away matches no gateway"),
        ("alerts set ajar --series door --equals Open", door),
        ("alerts set wide --series door --above 0", door),
        ("alerts silence warm --device frezer-2", "did you mean \"freezer-2\"?"),
    ];
    let mut missed = Vec::new();
    for (command, text) in expectations {
        let (_, said) = plant.run(command);
        if !words(&said).join(" ").contains(text) {
            missed.push(format!("tidegate {command} does not say {text:?}:\n{said}"));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));

    plant.fails("alerts test", "phone: sent\n");
    assert!(!plant.run("alerts silence warm --device freezer-2").1.contains("warning"));
    let said = plant.wait_output("doctor", idle_siren);
    assert!(said.contains(unused) && said.contains(door), "{said}");
}

#[test]
fn alarm_rule_lists_its_receivers_before_the_first_alarm() {
    let plant = cold_store("");
    let _phone = plant.receiver("phone", "text");
    let _office = plant.receiver("office", "text --label alertname=gateway-offline");
    plant.ok("alerts set odd --when alarm");
    plant.wait_output("alerts rules", "at most phone 0 series");
}

#[test]
fn pushed_local_rule_is_covered_also_after_the_server_restarts() {
    let mut plant = cold_store("");
    let _phone = plant.receiver("phone", "text");
    let file = plant.file("siren.toml", SIREN);
    let (code, said) = plant.run(&format!("config push {file} --group plant-7 --waves 100% --soak 0s --wait"));
    assert!(code == 0 && said.contains("did you mean \"temp\"?"), "{said}");
    plant.push(&SIREN.replace("tmep", "temp"));
    let row = "temp above -15, local on press-7 phone 1 series";
    plant.wait_output("alerts rules", row);
    plant.ok("alerts silence siren");

    plant.server.kill9();
    plant.server.restart();
    let watch = json!({
        "rule": "siren", "is_local": true, "gateway": "press-7", "device": "freezer-2", "series": "temp",
        "receivers": ["phone"],
    });
    plant.server.wait_until("/v1/alerts/coverage?gateway=press-7", |coverage| {
        coverage["unknown"] == json!([]) && coverage["items"].as_array().is_some_and(|items| items.contains(&watch))
    });
}
