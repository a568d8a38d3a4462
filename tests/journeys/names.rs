//! A gateway has a name that can change, and an ID that cannot.

use serde_json::json;

use crate::plant::{Plant, join, wait};

#[test]
fn renamed_gateway_keeps_its_rules_its_devices_and_its_events() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set warm --series temp --above 0 --gateway press-7");
    plant.post("freezer", json!({ "temp": -18 }));
    plant.wait_chart("freezer", "temp", "-18");

    plant.ok("gateways set press-7 --name store-7");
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
    plant.ok("gateways set store-7 --name bonn");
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
fn commands_take_and_show_a_name_with_spaces() {
    let mut plant = Plant::start();
    plant.ok("gateways set press-7 --name 'Pump station North'");
    plant.post("pump", json!({ "bar": 4 }));
    plant.wait_chart("pump", "bar", "4");
    for (line, text) in [
        ("gateways set NAME --label line=2", "changed Pump station North"),
        ("gateways show NAME", "Pump station North (ID press-7)"),
        ("gateways logs NAME", "edge started"),
        ("audit NAME", "Pump station North"),
        ("devices list --gateway NAME", "Pump station North"),
        ("devices add valve --certificate=valve.example --gateway NAME", "Pump station North (ID press-7)"),
        ("devices credentials --gateway NAME", "certificate valve.example"),
        ("devices config set pump --gateway NAME --data 7", "1 device"),
        ("devices config list --gateway NAME", "Pump station North"),
        ("config set log.level=info --gateway NAME", "Pump station North (ID press-7)"),
        ("export --gateway NAME", ",press-7,pump,bar,4"),
        ("broker replay read --count --lane telemetry --device pump --gateway NAME", "1 of "),
        ("gateways revoke NAME", "tidegate gateways replace press-7"),
    ] {
        let (code, output) = plant.run(&line.replace("NAME", "'Pump station North'"));
        assert!(code == 0 && output.contains(text), "tidegate {line}: exit code {code}\n{output}");
    }
    plant.fails("gateways show 'Pump station Nort'", "did you mean Pump station North?");
    plant.fails("gateways set 'Pump station South' --reserve", "invalid gateway ID");
    plant.fails("gateways set press-7 --name Pump*", "invalid gateway name");
    plant.fails("gateways set press-7 --label name=Harbor", "set it with --name");
}

#[test]
fn name_from_a_join_token_reaches_notifications_and_can_change() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.fails("gateways token create --name 'Pump station North' --uses 2", "a name is for one gateway");
    let token = plant.ok("gateways token create --name 'Pump station North'");
    let mut station = join(&mut plant.server, &token, "pi-3", "");
    plant.fails("gateways set press-7 --name 'pump station north'", "is taken by the gateway pi-3");
    plant.server.wait_until("/v1/sites", |sites| sites.to_string().contains("Pump station North"));

    plant.ok("alerts set gateway-offline --for 1s");
    station.kill9();
    phone.wait_line("CRITICAL gateway-offline: Pump station North is offline");
    plant.ok("gateways set 'Pump station North' --name 'Köln Süd'");
    plant.wait_output("alerts", "Köln Süd is offline");
    plant.ok("alerts ack gateway-offline --gateway 'Köln Süd'");
    station.start_again();
    phone.wait_line("RESOLVED gateway-offline: Köln Süd is online again");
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
        "gateways set prses-7 --name store-7",
        "config set log.level=warn --gateway prses-7",
        "model rollout anomaly off --force --gateway prses-7",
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
    plant.fails("gateways set press-7 --name press-8", "is the ID of another gateway");
}
