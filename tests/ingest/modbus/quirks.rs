//! Polls devices and converters that behave as some real ones do.

use serde_json::{Value, json};

use super::{binary, data, mark, read_command, read_values, wait_for_reads};
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;
use crate::support::process::run;
use crate::support::size;

/// One read of eight registers.
const LONG_READ: &str = r#"
interval = "50ms"
values = [{ name = "a", address = 0, type = "u64" }, { name = "b", address = 4, type = "u64" }]
"#;

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn reply_that_a_bridge_hands_to_the_next_connection_gives_no_wrong_value() {
    let bridge = ModbusDevice::with_quirk("tcp", "late-bridge");
    let keys = r#"interval = "20ms"
        timeout = "200ms"
        values = [{ name = "volts", address = 230 }, { name = "watts", address = 5000 }]"#;
    let mut gateway = Gateway::builder().sections(&bridge.table("meter", keys)).start();
    wait_for_reads(&mut gateway, "meter", 8);
    gateway.edit_config("200ms", "210ms");
    gateway.reload("configuration reloaded");
    wait_for_reads(&mut gateway, "meter", 4);
    gateway.kill_and_restart();
    wait_for_reads(&mut gateway, "meter", 4);
    let polls: Vec<_> = gateway.stop_and_read_events().await.iter().map(read_values).collect();
    let right = json!({"volts": 230, "watts": 5000});
    assert!(polls.iter().flatten().all(|(name, value)| right[name] == *value), "{polls:?}");
    assert!(polls.iter().any(|poll| !poll.contains_key("volts")), "no reply was late");
}

/// The second master's line has two units.
#[tokio::test]
#[ignore = "needs pymodbus"]
async fn surplus_rtu_reply_gives_no_wrong_value_and_is_named() {
    let quirks = ["repeats", "second-master", "glued"];
    let converters = quirks.map(|quirk| ModbusDevice::with_quirk("rtu+tcp", quirk));
    let keys = r#"interval = "50ms"
        values = [{ name = "volts", address = 230 }, { name = "watts", address = 5000 }]"#;
    let mut tables: String = quirks.iter().zip(&converters).map(|(name, device)| device.table(name, keys)).collect();
    tables += &converters[1].table("neighbor", &format!("{keys}\nunit = 2"));
    let mut gateway = Gateway::builder().sections(&tables).start();
    for polls in 1..=size(4, 100) {
        for name in quirks {
            wait_for_reads(&mut gateway, name, polls);
        }
    }
    let events = gateway.stop_and_read_events().await;
    let right = json!({"volts": 230, "watts": 5000});
    for event in &events {
        assert!(read_values(event).iter().all(|(name, value)| right[name] == *value), "{event:?}");
    }
    for names in [&["repeats"][..], &["second-master", "neighbor"], &["glued"]] {
        let mut of_units = events.iter().filter(|event| names.contains(&event.subject.as_deref().unwrap()));
        assert!(of_units.any(|event| mark(event).contains("replies outnumber its requests")), "{names:?}");
    }
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn dead_unit_behind_a_converter_does_not_starve_the_others() {
    let converter = ModbusDevice::with_quirk("tcp", "converter");
    let values = r#"values = [{ name = "a", address = 1 }, { name = "b", address = 9 }]"#;
    let tables = [4, 1, 2, 3].map(|unit| converter.table(&format!("u{unit}"), &format!("unit = {unit}\n{values}")));
    let mut gateway = Gateway::builder().sections(&tables.concat()).start();
    let count = |metric: &str, unit: u8, gateway: &Gateway| gateway.metric(&format!("{metric}{{device=\"u{unit}\"}}"));
    for polls in 1..=size(10, 100) {
        wait_for_reads(&mut gateway, "u3", polls);
    }
    let sum = |metric| (1..=3).map(|unit| count(metric, unit, &gateway)).sum::<f64>();
    let incomplete = sum("tidegate_modbus_incomplete_polls_total");
    let polls = sum("tidegate_modbus_polls_total");
    let dead_polls = count("tidegate_modbus_polls_total", 4, &gateway);
    println!("{incomplete} of {polls} polls were incomplete, and the dead unit had {dead_polls}");
    assert!(incomplete <= polls / 10.0);
    assert!(dead_polls <= polls / 3.0 / 3.0);
    assert_eq!(converter.next_line(), "dead");
}

#[test]
#[ignore = "needs pymodbus"]
fn connect_delay_waits_out_the_deaf_start_of_a_connection() {
    let inverters = ["tcp", "rtu+tcp"].map(|transport| ModbusDevice::with_quirk(transport, "deaf-start"));
    let keys = format!("{LONG_READ}connect_delay = \"3s\"");
    let tables = inverters[0].table("tcp", &keys) + &inverters[1].table("rtu", &keys);
    let mut gateway = Gateway::builder().sections(&tables).start();
    for (inverter, name) in inverters.iter().zip(["tcp", "rtu"]) {
        assert_eq!(inverter.next_line(), "answered");
        wait_for_reads(&mut gateway, name, 2);
    }
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn echo_and_swapped_transaction_id_cost_no_value() {
    let quirks = [("tcp", "swapped-id"), ("tcp", "echo"), ("rtu+tcp", "echo")];
    let devices = quirks.map(|(transport, quirk)| ModbusDevice::with_quirk(transport, quirk));
    let keys = r#"interval = "50ms"
        timeout = "20s"
        values = [{ name = "a", address = 7 }, { name = "b", address = 99 }]"#;
    let tables: String = devices.iter().map(|device| device.table(&device.url, keys)).collect();
    let mut gateway = Gateway::builder().sections(&tables).start();
    for device in &devices {
        wait_for_reads(&mut gateway, &device.url, 3);
        let (code, shown) = read_command(&device.url, "7 --json");
        assert!(code == 0 && shown.contains("[7,8]"), "{shown}");
    }
    for event in gateway.stop_and_read_events().await {
        assert_eq!(Value::from(data(&event)), json!({"a": 7, "b": 99}), "{event:?}");
    }
}

#[test]
#[ignore = "needs pymodbus"]
fn failed_modbus_read_names_its_cause_and_the_key_that_helps() {
    let cases = [
        ("tcp", "fixed-id", "a transaction ID that is not the request's"),
        ("tcp", "other-unit", "unit 7 has answered instead; set unit = 7"),
        ("rtu+tcp", "other-unit", "unit 7 has answered instead; set unit = 7"),
        ("tcp", "short-reads", "8 registers, although shorter ones are answered; lower max_registers"),
        ("rtu+tcp", "short-reads", "8 registers, although shorter ones are answered; lower max_registers"),
        ("tcp", "only-echo", "only an echo of the request came back; check url and unit"),
        ("rtu+tcp", "only-echo", "only an echo of the request came back; check url and unit"),
    ];
    for (transport, quirk, cause) in cases {
        let device = ModbusDevice::with_quirk(transport, quirk);
        let table = device.table("meter", &format!("{LONG_READ}timeout = \"300ms\""));
        let mut gateway = Gateway::builder().sections(&table).start();
        gateway.wait_status(cause, |status| {
            [&status["modbus"]["meter"]["problem"], &status["problems"]]
                .iter()
                .all(|text| text.to_string().contains(cause))
        });
        // On a busy machine, the short timeout can hide the cause.
        let words = ["devices", "modbus", "read", &device.url, "0", "--count", "8", "--reply-timeout"];
        let names_cause = |timeout| run(binary(), &[&words[..], &[timeout]].concat()).2.contains(cause);
        assert!(["300ms", "2s", "10s"].into_iter().any(names_cause), "{transport} {quirk}");
    }
}
