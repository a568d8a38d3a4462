//! Tests the way of a rule from an operator's command to the gateways.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::center::{Center, RULES, send, status_of, wait_firing};
use crate::cloud::history::start_site;

const LOCAL_RULE: &str = "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = 0\n";

#[test]
fn rule_set_by_command_fires_at_once_and_after_a_restart_without_a_link() {
    let mut center = Center::start();
    let mut store = center.add_gateway("store", "", "");
    let mut away = center.add_gateway("away", "", "");
    send(&store, "freezer", &json!({ "temp": -5 }));
    center.server.wait_until("/v1/devices", |page| page["total"] == 1);

    let said = center.run("alerts set warm --series temp --above -15", 0);
    assert!(said.contains("of other producers raise no alerts") && said.contains("there is no receiver"));
    assert!(!said.contains("matches no series"));
    wait_firing(&mut store, &["warm freezer"]);
    center.wait_lacking("warm", &[]);

    away.stop();
    assert!(center.run("alerts set flood --series wet --equals true", 0).contains("matches no series"));
    center.wait_lacking("flood", &["away"]);
    let list = center.server.wait_until(RULES, |list| status_of(list, "warm")["watched"]["count"] == 1);
    assert_eq!(status_of(&list, "warm")["lacking"]["count"], 0);
    let listed = center.run("alerts rules", 0);
    assert!(
        listed.lines().any(|line| line.starts_with("flood ") && line.contains(" 0 series ") && line.ends_with(" away"))
    );
    away.start_again();
    center.wait_lacking("flood", &[]);

    center.server.stop();
    store.kill_and_restart();
    send(&store, "cellar", &json!({ "wet": true }));
    wait_firing(&mut store, &["flood cellar", "warm freezer"]);
}

#[test]
fn rules_follow_groups_labels_and_tables_and_leave_local_rules_alone() {
    let mut center = Center::start();
    let mut store = center.add_gateway("store", "--group stores", LOCAL_RULE);
    let mut depot = center.add_gateway("depot", "", "");
    for gateway in [&store, &depot] {
        send(gateway, "freezer", &json!({ "temp": 5 }));
        send(gateway, "oven", &json!({ "temp": -3 }));
    }
    center.run("alerts set cold --series temp --below -2 --group stores", 0);
    center.run("alerts set warm --series temp --above 4 --label kind=freezer", 0);
    center.run("devices set freezer --gateway depot --label kind=freezer", 0);
    wait_firing(&mut store, &["cold oven", "warm freezer"]);
    wait_firing(&mut depot, &["warm freezer"]);

    center.run("gateways set depot --group stores", 0);
    wait_firing(&mut depot, &["cold oven", "warm freezer"]);

    // This table would end the local rule's episode too, if it applied to it.
    center.run("devices series set temp --device freezer --scale -1", 0);
    wait_firing(&mut depot, &["cold freezer", "cold oven"]);
    center.run("alerts remove warm --yes", 0);
    center.run("alerts remove cold --yes", 0);
    wait_firing(&mut depot, &[]);
    wait_firing(&mut store, &["warm freezer"]);
    assert!(center.run("alerts remove warm", 64).contains("local rule"));

    let action = json!({ "set": { "part": "rules", "stamp": {} } });
    let path = "/v1/gateways/store/requests";
    assert_eq!(center.request(&center.server.token(), "POST", path, &json!({ "action": action })).0, 422);
}

#[test]
fn rule_warns_of_series_that_no_joined_gateway_has() {
    let site = start_site("rules-unjoined", "");
    let stranger = site.new_gateway("stranger").start();
    for gateway in [&site.gateways[0], &stranger] {
        send(gateway, "freezer", &json!({ "temp": -5 }));
    }
    site.wait(0, "/v1/devices", |page| page["total"] == 2);
    let (_, _, warnings) = site.cli(0, &["alerts", "set", "warm", "--series", "temp", "--above", "-15"]);
    assert!(warnings.contains("1 came from other producers or from gateways that have not joined"));
    assert_eq!(status_of(&site.get(0, RULES), "warm")["watched"]["count"], 1);
}

#[test]
fn removed_device_of_an_open_gateway_is_no_longer_watched() {
    let mut center = Center::start();
    let mut store = center.add_gateway("store", "--group stores", "");
    center.run("alerts set warm --series temp --above -15", 0);
    for device in ["freezer", "cellar/freezer", "kept"] {
        send(&store, device, &json!({ "temp": -5 }));
    }
    wait_firing(&mut store, &["warm cellar/freezer", "warm freezer", "warm kept"]);

    center.run("devices remove cellar/freezer --gateway store --yes", 0);
    center.run("devices remove freezer --group stores --yes", 0);
    wait_firing(&mut store, &["warm kept"]);
    assert!(center.wait_ended(2).iter().all(|episode| episode["state"] == "unwatched"));
}

#[test]
fn restored_server_holds_its_older_rules_back_until_a_new_epoch() {
    let copy =
        |from: &Path, to: &Path| assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
    let mut center = Center::start();
    let mut store = center.add_gateway("store", "", "");
    send(&store, "freezer", &json!({ "temp": -5, "door": "open" }));
    center.run("alerts set warm --series temp --above -15", 0);
    center.wait_lacking("warm", &[]);
    let rules = center.exported_alerts();
    let data = center.server.path("data");
    let backup = center.server.path("backup");
    center.server.stop();
    copy(&data, &backup);
    center.server.restart();
    center.run("alerts set door --series door --equals open", 0);
    wait_firing(&mut store, &["door freezer", "warm freezer"]);

    center.server.stop();
    fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    center.server.restart();
    let is_blocked = |gateway: &Value| gateway["problems"].to_string().contains("rules-blocked");
    center.server.wait_until("/v1/gateways/store", is_blocked);
    // This change has the number of the lost one. The answer to a later request shows that no rules went before it.
    center.run("devices set freezer --gateway store --label place=Bonn", 0);
    // The request has the position in its topic that the lost rules had.
    center.run("gateways logs store", 0);
    assert!(center.run("alerts rules", 0).contains("store: this server does not know the rules there"));
    wait_firing(&mut store, &["door freezer", "warm freezer"]);
    let door_alert = |alerts: &Value| {
        alerts["items"].as_array().into_iter().flatten().find(|alert| alert["rule"] == "door").cloned()
    };
    center.server.wait_until("/v1/alerts", |alerts| door_alert(alerts).is_some());
    // The check that marks the alert as old knowledge is the one that would end it.
    store.stop();
    let is_stale = |alert: Value| alert["stale_since_ms"].is_number();
    center.server.wait_until("/v1/alerts", |alerts| door_alert(alerts).is_some_and(is_stale));
    store.start_again();

    assert!(center.apply("alerts.toml", &rules, "", 2).contains("do not run the directory yet: store"));
    assert!(center.run("config show --gateway store --part rules", 0).contains("name = \"door\""));
    center.run("keys rotate controller --yes", 0);
    wait_firing(&mut store, &["warm freezer"]);
    center.server.wait_until("/v1/alerts", |alerts| alerts["items"].is_array() && door_alert(alerts).is_none());
    center.server.wait_until("/v1/gateways/store", |gateway| gateway["present"] == true && !is_blocked(gateway));
}
