//! A sample holds no credential, and no sender can make a proposal harm another.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use super::{Device, REQUIRED, Site, login};
use crate::support::gateway::post_event;
use crate::support::web;

#[test]
fn sample_holds_no_credential_and_no_local_payload() {
    let site = Site::with_mqtt(&format!("{REQUIRED}[[mapping]]\ntopic = \"devices/+/private\"\nupstream = false\n"));
    let token = site.add_device("pump");
    let pump = Device::connect(site.mqtt(), login("pump", &token)).unwrap();
    pump.retain("devices/pump/private", "hidden-1");
    let address = site.mqtt();
    let url = site.gateways[0].url();
    let said = site.listen("--json", || {
        pump.publish("devices/pump/private", "hidden-2");
        pump.publish("devices/pump/wifi/password", "hidden-3");
        pump.publish("devices/pump/settings", r#"{"ssid":"plant","psk":"hidden-4"}"#);
        pump.publish(&format!("other/{token}"), &token);
        pump.publish("homeassistant/lock/pump/config", r#"{"stat_t":"pump/lock","code":"hidden-5"}"#);
        Device::connect(address, login("hidden-6", "hidden-7"));
        post_event(&url, "pump", Some("hidden-8"), r#"{"t":"hidden-9"}"#);
        let _ = web::post(format!("{url}/api/v1/hidden-10/telemetry?key=hidden-11")).send("hidden-12");
    });
    assert!(!said.contains("hidden-") && !said.contains(&token), "{said}");
    let sample = &serde_json::from_str::<Value>(&said).unwrap()["sample"];
    assert_eq!(sample["messages"].as_array().unwrap().len(), 4, "{said}");
    assert!(said.contains("/api/v1/…/telemetry") && said.contains("pump/lock"), "{said}");
}

#[test]
fn flood_and_hostile_announcement_change_nothing_and_hide_nobody() {
    let site = Site::with_mqtt(REQUIRED);
    let pump = Device::connect(site.mqtt(), login("pump", &site.add_device("pump"))).unwrap();
    let thief = Device::connect(site.mqtt(), login("thief", &site.add_device("thief"))).unwrap();
    let announcement =
        json!({"stat_t": "devices/pump/bar", "unit_of_meas": "psi", "dev": {"ids": "x", "name": "pump"}});
    thief.retain("homeassistant/sensor/pump/bar/config", &announcement.to_string());
    let settings = site.ok("config show --gateway gw-0");

    let texts = ["stored as pump: bar", "no room for", "which belongs to pump", "thief does not get devices/pump/bar"];
    let floods = AtomicUsize::new(0);
    let said = site.listen_for("--yes --for 8s", &texts, || {
        let listenings = site.gateways[0].log().matches("request=\"devices listen\"").count();
        if listenings == 0 {
            return;
        }
        // One flood for each listening. An endless one would starve the unoptimized programs of a busy machine.
        if floods.swap(listenings, Ordering::Relaxed) < listenings {
            for number in 0..500 {
                thief.publish(&format!("devices/thief/{number}"), &"1".repeat(2000));
            }
        }
        thief.publish("devices/pump/bar", "9");
        pump.publish("devices/pump/bar", "2.4");
    });
    assert!(!site.ok("devices series list").contains("psi"));
    assert!(!said.contains("PROPOSED DEVICE"), "{said}");
    assert_eq!(site.ok("config show --gateway gw-0"), settings);
}
