//! `tidegate devices config`.

use std::assert_matches;
use std::fs;

use serde_json::Value;

use super::{Site, post};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::web;

impl Site {
    /// Waits until the devices of `gateway` have exactly these states, in the order of their names.
    pub(super) fn wait_config_states(&mut self, gateway: &str, states: &[&str]) {
        self.server.wait_until(&format!("/v1/device-configs?gateway={gateway}"), |page| {
            let devices = page["items"][0]["devices"].as_array().into_iter().flatten();
            devices.map(|device| device["state"].as_str().unwrap()).eq(states.iter().copied())
        });
    }
}

/// Fetches a configuration as its device does. Returns `None` if there is none.
pub(super) fn fetch(gateway: &Gateway, device: &str) -> Option<String> {
    let mut response = web::get(format!("{}/v1/devices/{device}/config", gateway.url())).call().ok()?;
    Some(response.body_mut().read_to_string().unwrap())
}

/// Subscribes to `filter`, and acknowledges the first `count` messages. Returns their payloads.
fn receive(gateway: &Gateway, filter: &str, count: usize) -> Vec<String> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let mut client = Client::connect(gateway.mqtt, Options::new("client")).await;
        client.subscribe(filter, 1).await;
        let mut payloads = Vec::new();
        while payloads.len() < count {
            let Reply::Publish { payload, id, .. } = client.next().await else { panic!("not a message") };
            client.answer(0x40, id).await;
            payloads.push(String::from_utf8(payload).unwrap());
        }
        client.ping().await;
        payloads
    })
}

#[test]
fn configuration_waits_for_gateway_and_device_and_returns_after_a_new_disk() {
    let mut site = Site::start(0, "");
    site.add(Gateway::builder().mqtt(""), "", "");
    site.gateways[0].stop();
    site.fails("devices config set a --gateway nobody --data 1", 64, "there is no gateway nobody");
    site.fails("devices config set a b c --gateway gw-0 --data 1 --wait --timeout 1s", 75, "3 waiting for a gateway");
    site.gateways[0].start_again();
    site.wait_config_states("gw-0", &["waits-for-device"; 3]);

    // Neither an operator nor a dashboard is the device.
    let gateway = &site.gateways[0];
    let url = format!("{}/v1/devices/c/config", gateway.url());
    web::get(&url).header("authorization", gateway.bearer()).call().unwrap();
    assert_eq!(receive(gateway, "devices/+/config", 3), ["1"; 3]);
    let overwritten = ureq::put(&url).header("authorization", gateway.bearer()).send("9");
    assert_matches!(overwritten, Err(ureq::Error::StatusCode(403)));
    assert_eq!(fetch(gateway, "a").as_deref(), Some("1"));
    assert_eq!(receive(gateway, "devices/b/config", 1), ["1"]);
    site.wait_config_states("gw-0", &["fetched", "fetched", "waits-for-device"]);
    assert!(site.ok("devices config set a b --gateway gw-0 --data 1 --wait").contains("2 devices: 2 fetched"));

    // The gateway remembers who has fetched, and the cloud still knows it while the gateway lacks a change.
    site.gateways[0].stop();
    site.ok("devices config set b --gateway gw-0 --data 2");
    site.ok("devices config unset c");
    site.wait_config_states("gw-0", &["fetched", "waits-for-gateway"]);
    site.gateways[0].start_again();
    site.wait_config_states("gw-0", &["fetched", "waits-for-device"]);
    assert_eq!(fetch(&site.gateways[0], "c"), None);
    assert!(site.ok("devices config list").ends_with("2 devices: 1 fetched, 1 waiting for the device\n"));
    assert_eq!(site.ok("devices config list b --data"), "2\n");
    site.fails("devices config list --data", 64, "several");

    site.gateways[0].stop();
    fs::remove_dir_all(site.gateways[0].data_dir().join("commands")).unwrap();
    site.gateways[0].start_again();
    site.wait_config_states("gw-0", &["waits-for-device"; 2]);
    assert_eq!(fetch(&site.gateways[0], "b").as_deref(), Some("2"));

    site.gateways[0].stop();
    let token = site.ok("gateways replace gw-0");
    let mut new = Gateway::builder().hardware("spare").join(&token).start();
    new.wait_joined();
    assert!(web::get(format!("{}/v1/devices/a/config?wait=60s", new.url())).call().is_ok());
    site.wait_config_states("gw-0", &["fetched", "waits-for-device"]);

    site.ok("gateways remove gw-0");
    assert!(site.ok("devices config list").starts_with("no such device"));
}

#[test]
fn one_command_configures_a_thousand_devices_or_those_that_match() {
    let mut site = Site::start(1, "");
    let names: Vec<String> = (0..1000).map(|n| format!("sensor-{n:03}")).collect();
    site.ok(&format!("devices config set {} --gateway gw-0 --data [1]", names.join(" ")));
    site.wait_config_states("gw-0", &["waits-for-device"; 1000]);
    let status = &site.wait_gateway("gw-0", Value::is_object)["health"]["device_configs"];
    assert!(status.to_string().len() < 300, "{status}");

    // History lists fewer devices on a page.
    for name in names[..60].iter().chain([&"pump".to_owned()]) {
        assert_eq!(post(&site.gateways[0].url(), name, None, "{\"t\":1}"), Some(202));
    }
    site.server.wait_until("/v1/devices", |page| page["total"] == 61);
    let said = site.ok("devices config set sensor-* --group plant --data [2]");
    assert!(said.contains("60 devices on 1 gateway"), "{said}");
    site.wait_config_states("gw-0", &["waits-for-device"; 1000]);
    let fetched = ["sensor-059", "sensor-999", "pump"].map(|device| fetch(&site.gateways[0], device));
    assert_eq!(fetched, [Some("[2]".to_owned()), Some("[1]".to_owned()), None]);
    site.fails("devices config set valve-* --data 1", 64, "has sent an event");
    let large = site.file("large.bin", vec![0; 65_537]);
    site.fails(&format!("devices config set pump --file {large}"), 64, "limit of 65536");
}
