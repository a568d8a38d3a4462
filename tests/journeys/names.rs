//! A gateway has a name that can change, and an ID that cannot.

use serde_json::json;

use crate::plant::{Plant, wait};

#[test]
fn renamed_gateway_keeps_its_rules_its_devices_and_its_events() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set warm --series temp --above 0 --gateway press-7");
    plant.post("freezer", json!({ "temp": -18 }));
    plant.wait_chart("freezer", "temp", "-18");

    plant.ok("gateways rename press-7 store-7");
    plant.server.wait_until("/v1/gateways/store-7", |view| view["present"] == true);
    plant.post("freezer", json!({ "temp": 9 }));
    plant.wait_chart("freezer", "temp", "9");
    assert_eq!(plant.server.get("/v1/devices").unwrap()["total"], 1, "the freezer is listed once");
    phone.wait_line("WARNING warm: freezer on store-7");
    plant.server.wait_until("/v1/devices?name=store", |page| page["items"][0]["state"] == "warning");
    plant.wait_output("gateways list", "store-7 (ID press-7) plant-7");
    plant.wait_output("audit store-7", "store-7 telemetry 2 2");

    // A rule that was typed with a name outlasts that name.
    plant.ok("alerts set hot --series temp --above 20 --gateway store-7");
    plant.ok("gateways rename store-7 bonn");
    plant.post("freezer", json!({ "temp": 25 }));
    phone.wait_line("WARNING hot: freezer on bonn");
    wait(|| plant.ok("alerts"), |open| open.contains("on bonn") && !open.contains("store-7"));
    plant.wait_output("alerts rules", "bonn");
    plant.ok("alerts set cold --series temp --below 0 --gateway bo*");
    plant.wait_output("alerts rules", "a pattern matches the IDs");
    plant.fails("devices erase --all --gateway bo* --reason sold --yes", "invalid gateway name");

    plant.wait_events("freezer", 3);
    let (code, output) = plant.run("devices erase --all --gateway bonn --reason sold --yes");
    assert!(code == 0 && output.contains("bonn (ID press-7)"), "{output}");
    assert!(plant.events("freezer").is_empty());
}

#[test]
fn mistyped_name_is_refused_and_leaves_no_gateway_behind() {
    let plant = Plant::start();
    for line in [
        "gateways set prses-7 --group north",
        "gateways revoke prses-7",
        "gateways replace prses-7",
        "gateways replace press-7 --with prses-7",
        "gateways remove prses-7",
        "gateways rename prses-7 store-7",
        "config set log.level=warn --gateway prses-7",
        "model assign anomaly --off --gateway prses-7",
        "alerts set warm --series temp --above 0 --gateway prses-7",
        "alerts silence gateway-offline --gateway prses-7 --for 1h",
        "devices add pump --gateway prses-7",
        "devices set pump --gateway prses-7 --label place=cellar",
        "devices series set temp --gateway prses-7 --unit K",
        "devices erase --all --gateway prses-7 --reason sold --yes",
        "export --format ndjson --gateway prses-7",
        "audit prses-7",
    ] {
        plant.fails(line, "there is no gateway prses-7; did you mean press-7?");
    }
    assert_eq!(plant.ok("gateways list --json").lines().count(), 1);

    plant.ok("gateways set press-8 --reserve");
    plant.ok("config set log.level=warn --gateway press-8");
    plant.fails("gateways rename press-7 press-8", "is the ID of another gateway");
}
