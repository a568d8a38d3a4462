//! Polls pymodbus and libmodbus over TCP and a pseudo-terminal.

mod quirks;
mod sleep;
mod values;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use tidegate_common::event::Event;

use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;
use crate::support::process::run;
use crate::support::site::operator_request;

/// Four reads of the same size, so that a reply to one would pass for that to another.
const ALIKE: &str = r#"
interval = "20ms"
timeout = "300ms"
values = [{ name = "10", address = 10 }, { name = "20", address = 20 }, { name = "30", address = 30 }, { name = "999", address = 999 }]
"#;

fn data(event: &Event) -> Map<String, Value> {
    serde_json::from_slice(&event.data).unwrap()
}

/// Returns the values that were read. A poll that lacks one must give a reason.
fn read_values(event: &Event) -> Map<String, Value> {
    let mut values = data(event);
    values.retain(|_, value| !value.is_null() || mark(event).is_empty());
    values
}

fn mark(event: &Event) -> &str {
    event.extensions.iter().find(|(name, _)| name == "decodeerror").map_or("", |(_, reason)| reason)
}

fn wait_for_reads(gateway: &mut Gateway, device: &str, reads: u64) {
    gateway.wait_status("Modbus polls", |status| status["modbus"][device]["reads"].as_u64() >= Some(reads));
}

fn read_command(url: &str, words: &str) -> (i32, String) {
    let words: Vec<_> =
        ["devices", "modbus", "read", url, "--reply-timeout", "20s"].into_iter().chain(words.split(' ')).collect();
    let (code, out, err) = run(binary(), &words);
    (code, out + &err)
}

fn poll_with_spoiled_replies(library: &str, transport: &str) -> (ModbusDevice, Gateway) {
    let faults = ["late:0.45", "late:0.75,0.7,0.02,0.9,0.5", "late:2", "cut", "twice", "damaged", "closed"];
    let device = ModbusDevice::start(library, transport, &faults[..if transport == "rtu" { 6 } else { 7 }]);
    let gateway = Gateway::builder().sections(&device.table("press", ALIKE)).start();
    (device, gateway)
}

async fn assert_no_wrong_value(device: ModbusDevice, mut gateway: Gateway) {
    device.wait_until_done();
    let events = gateway.stop_and_read_events().await;
    for event in &events {
        assert!(read_values(event).iter().all(|(address, value)| value.as_u64() == address.parse().ok()), "{event:?}");
        assert!(!mark(event).is_empty() && !mark(event).contains("os error"), "{event:?}");
    }
    let is_whole = |event: &Event| read_values(event).len() == 3 && mark(event).starts_with("999: exception 2");
    let recoveries = events.windows(2).filter(|pair| !is_whole(&pair[0]) && is_whole(&pair[1])).count();
    assert!(recoveries >= 4, "{:#?}", events.iter().map(mark).collect::<Vec<_>>());
    assert!(events.iter().any(|event| mark(event).contains("no complete reply within 300ms")));
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn pymodbus_gives_no_wrong_value_after_spoiled_replies() {
    for (device, gateway) in ["tcp", "rtu", "rtu+tcp"].map(|transport| poll_with_spoiled_replies("pymodbus", transport))
    {
        assert_no_wrong_value(device, gateway).await;
    }
}

#[tokio::test]
#[ignore = "needs libmodbus"]
async fn libmodbus_gives_no_wrong_value_after_spoiled_replies() {
    for (device, gateway) in ["tcp", "rtu"].map(|transport| poll_with_spoiled_replies("libmodbus", transport)) {
        assert_no_wrong_value(device, gateway).await;
    }
}

#[tokio::test]
#[ignore = "needs pymodbus and libmodbus"]
async fn modbus_values_of_every_table_are_read_by_wire_address() {
    for (library, transport) in [("pymodbus", "tcp"), ("pymodbus", "rtu"), ("libmodbus", "tcp"), ("libmodbus", "rtu")] {
        let device = ModbusDevice::start(library, transport, &[]);
        let (code, shown) = read_command(&device.url, "0 --count 302");
        let is_temperature = |row: &Vec<&str>| row.first() == Some(&"300") && row.get(4) == Some(&"21.7");
        let row = shown.lines().map(|line| line.split_whitespace().collect()).find(is_temperature);
        // It depends on the version of libmodbus.
        let order = row.unwrap_or_else(|| panic!("{code}: {shown}"))[1];
        let many: String = (0..200).map(|n| format!("{{ name = \"r{n}\", address = {n} }},")).collect();
        let values = format!(
            r#"timeout = "20s"
            values = [{many}
              {{ name = "float", address = 300, type = "f32", order = "{order}" }}, {{ name = "absent", address = 302 }},
              {{ name = "last", address = 299 }}, {{ name = "scaled", address = 217, scale = 0.1 }},
              {{ name = "wide", address = 1, table = "input", type = "u32", order = "cdab" }},
              {{ name = "bit8", address = 256, bit = 8 }}, {{ name = "bit0", address = 256, bit = 0 }},
              {{ name = "c9", address = 9, table = "coil" }}, {{ name = "c10", address = 10, table = "coil" }},
              {{ name = "d10", address = 10, table = "discrete" }}, {{ name = "text", address = 65, type = "string", length = 1, order = "badc" }},
            ]"#
        );
        let mut gateway = Gateway::builder().sections(&device.table("meter 1", &values)).start();
        wait_for_reads(&mut gateway, "meter 1", 2);
        gateway.wait_status("to name the absent value", |status| {
            status["problems"].to_string().contains("meter 1: absent: exception 2")
        });
        if transport == "rtu" {
            assert!(read_command(&device.url, "0").1.contains("it is in use"));
        }
        let mut expected = json!({
            "float": 21.7, "last": 299, "scaled": 21.7, "wide": (1002 << 16) + 1001, "bit8": true, "bit0": false,
            "c9": true, "c10": false, "d10": true, "text": "A", "absent": null
        });
        (0..200).for_each(|n| expected[format!("r{n}")] = n.into());
        for event in gateway.stop_and_read_events().await {
            assert_eq!((event.subject.as_deref(), &*event.ty), (Some("meter 1"), "modbus.reading"));
            assert_eq!(Value::from(data(&event)), expected, "{library} {transport}");
            assert_eq!(mark(&event), "absent: exception 2 (no such address; the first one is 0)");
        }
        let (code, shown) = read_command(&device.url, "400");
        assert!(code == 1 && shown.contains("holding 400 to 401 of unit 1: exception 2"), "{shown}");
    }
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn silent_modbus_device_with_its_own_connection_holds_up_no_other() {
    let device = ModbusDevice::start("pymodbus", "tcp", &[]);
    let value = "interval = \"20ms\"\ntimeout = \"60s\"\nvalues = [{ name = \"a\", address = 7 }]\n";
    let tables =
        device.table("silent", &format!("{value}unit = 2\nshare_connection = false")) + &device.table("alive", value);
    let mut gateway = Gateway::builder().sections(&tables).start();
    wait_for_reads(&mut gateway, "alive", 20);
    // All of them happened during the first request of the other device.
    assert_eq!(gateway.status()["modbus"]["silent"], json!({"answering": false, "reads": 0, "problem": null}));
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn units_on_one_serial_port_are_read_although_one_is_silent() {
    let device = ModbusDevice::start("pymodbus", "rtu", &[]);
    let keys = |unit| format!("{ALIKE}unit = {unit}\nserial = \"9600 8E1\"");
    let mut gateway =
        Gateway::builder().sections(&(device.table("silent", &keys(2)) + &device.table("alive", &keys(1)))).start();
    wait_for_reads(&mut gateway, "alive", 20);
    let events = gateway.stop_and_read_events().await;
    let silent: Vec<_> = events.iter().filter(|event| event.subject.as_deref() == Some("silent")).collect();
    assert!(
        silent.len() == 1 && data(silent[0]).is_empty() && mark(silent[0]).contains("no complete reply"),
        "{silent:?}"
    );
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn unchanged_modbus_values_are_stored_only_at_heartbeats_and_never_after_the_device_is_gone() {
    let device = ModbusDevice::start("pymodbus", "tcp", &[]);
    let keys = "interval = \"20ms\"\ntimeout = \"60s\"\non_change = true\nvalues = [{ name = \"a\", address = 7 }]\n";
    let tables = device.table("rare", keys) + &device.table("often", &format!("{keys}heartbeat = \"100ms\""));
    let mut gateway = Gateway::builder().sections(&tables).start();
    ["rare", "often"].into_iter().for_each(|name| wait_for_reads(&mut gateway, name, 30));
    drop(device);
    gateway.wait_status("the loss of the device", |status| status["modbus"]["rare"]["answering"] == false);
    let events = gateway.stop_and_read_events().await;
    let of = |name: &str| {
        Vec::from_iter(events.iter().filter(|e| e.subject.as_deref() == Some(name)).map(data).map(Value::from))
    };
    assert_eq!(of("rare"), [json!({"a": 7}), json!({})]);
    assert!(of("often").iter().take_while(|data| data["a"] == 7).count() >= 5);
}

#[tokio::test]
async fn command_for_a_modbus_device_is_refused_also_if_it_was_waiting() {
    let table = "[[modbus]]\nname = \"other\"\nurl = \"tcp://127.0.0.1:1\"\nvalues = []\n";
    let mut gateway = Gateway::builder().sections(table).start();
    let send = |gateway: &Gateway, device| gateway.cli(&["devices", "command", "send", device, "stop"]);
    let request = |gateway: &Gateway, method, path| {
        let url = format!("{}/v1/devices/press/{path}", gateway.url());
        operator_request(method, &url, &gateway.bearer(), "application/json", b"{}").0
    };
    assert_eq!([send(&gateway, "press").0, send(&gateway, "pump").0], [0, 0]);

    gateway.edit_config("\"other\"", "\"press\"");
    gateway.reload("configuration reloaded");
    let (code, _, said) = send(&gateway, "press");
    assert!(code != 0 && said.contains("never writes to a machine"), "{code}: {said}");
    assert_eq!([request(&gateway, "PUT", "config"), request(&gateway, "POST", "events")], [409, 202]);

    gateway.stop();
    gateway.edit_config("\"press\"", "\"pump\"");
    gateway.start_again();
    assert_eq!(send(&gateway, "press").0, 0);
    gateway.wait_status("the event and two results", |status| status["lanes"][0]["last_seq"].as_u64() >= Some(3));
    let events = gateway.stop_and_read_events().await;
    let is_rejection = |event: &&Event| event.ty == "tidegate.command.result" && data(event)["status"] == "rejected";
    let rejected: BTreeSet<_> =
        events.iter().filter(is_rejection).filter_map(|event| event.subject.as_deref()).collect();
    assert_eq!(rejected, BTreeSet::from(["press", "pump"]));
}
