//! What the center says about gateways and about its own work, and the renaming of a gateway.

use serde_json::json;

use super::{Site, post};

#[test]
fn center_shows_what_the_gateway_says() {
    let mut site = Site::start(1, "[uplink]\nlinger = \"10min\"\n");
    site.ok(&site.push_line("[http]\nmax_batch = 5\n", "--all"));
    site.gateways[0].wait_drained(super::PATIENCE);
    for _ in 0..3 {
        assert_eq!(post(&site.gateways[0].url(), "pump", None, "{}"), Some(202));
    }
    site.gateways[0].wait_status("lingering events", |status| status["lanes"][0]["link"]["lingering"] == 3);
    // A new device list causes a heartbeat.
    site.ok("devices add pump --gateway gw-0 --wait");
    let view = site.server.get("/v1/gateways/gw-0").unwrap();
    let status = site.gateways[0].status();
    for (at_center, on_gateway) in [
        ("/lanes/0/events", "/lanes/0/backlog_events"),
        ("/lanes/0/bytes", "/lanes/0/backlog_bytes"),
        ("/lanes/0/lingering", "/lanes/0/link/lingering"),
        ("/software", "/version"),
        ("/incarnation", "/incarnation"),
        ("/committed/sha256", "/downlink/committed/sha256"),
        ("/committed/number", "/downlink/committed/number"),
        ("/health/bundle", "/downlink/bundle_version"),
    ] {
        assert_eq!(view.pointer(at_center), Some(status.pointer(on_gateway).unwrap()), "{at_center}");
    }
    assert!(view["health"]["alerts"].is_object() && view["heartbeat_at"].is_string(), "{view}");
    let health = site.ok("gateways list --health");
    let row: Vec<_> = health.lines().nth(1).unwrap().split_whitespace().collect();
    assert!(row[1] == "3" && !health.contains(" 0.0 MB"), "{health}");

    site.gateways[0].stop();
    site.gateways[0].process.restart_with(&["--ignore-pushed"]);
    site.wait_gateway("gw-0", |view| view["present"] == true && view["committed"]["number"] == 0);
    site.fails("gateways list", 0, "does not run its assigned configuration");
}

#[test]
fn renamed_gateway_keeps_its_document_and_its_devices() {
    let mut site = Site::start(1, "");
    site.ok(&site.push_line("[identity]\nmode = \"required\"\n", "--gateway gw-0"));
    let token = site.ok("devices add pump --gateway gw-0 --wait").trim().to_owned();
    site.ok("devices set pump --gateway gw-0 --label place=cellar");
    site.ok("devices config set pump --gateway gw-0 --data 7");
    site.fails("gateways set nobody --name store-7", 64, "there is no gateway nobody");

    site.ok("gateways set gw-0 --name store-7");
    site.fails("config set log.level=warn --gateway store-7 --wait", 0, "for store-7 (ID gw-0)");
    site.fails("devices add valve --gateway store-7 --wait", 0, "the list of store-7 (ID gw-0)");
    site.ok("devices set valve --gateway store-7 --label place=roof");
    let statuses = [Some(token.as_str()), None].map(|token| post(&site.gateways[0].url(), "pump", token, "{}"));
    assert_eq!(statuses, [Some(202), Some(401)]);
    site.wait_config_states("store-7", &["waits-for-device"]);
    let labels = site.server.get("/v1/descriptions").unwrap()["labels"].take();
    assert_eq!(labels, json!({ "gw-0": { "pump": { "place": "cellar" }, "valve": { "place": "roof" } } }));
}

#[test]
fn long_commands_say_what_they_are_doing() {
    let site = Site::start(1, "");
    let program = site.file("program", crate::support::models::noise(1, 300_000));
    let said = site.fails(&format!("release publish 9.0.1 x86_64={program}"), 0, "published 9.0.1");
    assert!(said.contains("  50%\n") && said.contains("uploading 0.30 MB"), "{said}");

    let document = site.file("document.toml", "[http]\nmax_batch = 5\n");
    let said = site.run(&format!("config push {document} --all --waves 100% --soak 1h --wait --timeout 1s")).1;
    assert!(said.contains("waiting for the result from 1 gateway; "), "{said}");
}
