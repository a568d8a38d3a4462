//! Scale factors, codes for "no value", and the rarer types.

use serde_json::{Value, json};

use super::{data, mark, wait_for_reads};
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;

#[tokio::test]
#[ignore = "needs pysunspec2"]
async fn sunspec_values_are_those_that_pysunspec2_computes() {
    let device = ModbusDevice::with_quirk("tcp", "sunspec");
    let expected: Value = serde_json::from_str(&device.next_line()).unwrap();
    let points = expected["points"].as_str().unwrap();
    let units = expected["units"].as_array().unwrap();
    let table =
        |unit| device.table(&format!("{unit}"), &format!("unit = {unit}\ntimeout = \"60s\"\nvalues = [{points}]"));
    let mut gateway = Gateway::builder().sections(&(1..=units.len()).map(table).collect::<String>()).start();
    (1..=units.len()).for_each(|unit| wait_for_reads(&mut gateway, &unit.to_string(), 1));
    assert!(!gateway.status()["problems"].to_string().contains("modbus"));
    let numbers = |values: &Value| -> Vec<(String, Option<f64>)> {
        values.as_object().unwrap().iter().map(|(name, value)| (name.clone(), value.as_f64())).collect()
    };
    let events = gateway.stop_and_read_events().await;
    for event in &events {
        let unit: usize = event.subject.as_ref().unwrap().parse().unwrap();
        assert_eq!(numbers(&data(event).into()), numbers(&units[unit - 1]), "unit {unit}");
        assert_eq!(mark(event), "");
    }
    assert!(events.len() >= units.len());
    assert_eq!((&units[0]["Hz"], &units[1]["W"]), (&json!(60.01), &Value::Null));
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn moving_scale_factor_is_read_together_with_its_value() {
    let device = ModbusDevice::with_quirk("tcp", "moving-factor");
    // The neighbors would pull the value and its factor into different reads.
    let keys = r#"interval = "20ms"
        timeout = "60s"
        max_registers = 107
        values = [{ name = "before", address = 9 }, { name = "watts", address = 10, scale_register = 116 }, { name = "after", address = 117 }]"#;
    let mut gateway = Gateway::builder().sections(&device.table("inverter", keys)).start();
    wait_for_reads(&mut gateway, "inverter", 10);
    for event in gateway.stop_and_read_events().await {
        assert_eq!(Value::from(data(&event)), json!({"before": 9, "watts": 2500, "after": 117}));
    }
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn bcd_sign_and_magnitude_and_bytes_are_read_and_units_are_sent_once() {
    let device = ModbusDevice::with_quirk("tcp", "none");
    let many: String =
        (0..100).map(|n| format!("{{ name = \"energy {n}\", address = {n}, unit = \"kWh\" }},")).collect();
    let keys = format!(
        r#"interval = "20ms"
        timeout = "60s"
        values = [{many}
          {{ name = "bcd", address = 0x1234, type = "bcd16" }}, {{ name = "signed", address = 0x8064, type = "sm16" }},
          {{ name = "high", address = 0xfe01, type = "i8", byte = "high" }},
          {{ name = "low", address = 0xfe01, type = "u8", byte = "low" }},
          {{ name = "night", address = 0x8000, type = "i16", no_value = [-32768] }},
        ]"#
    );
    let mut gateway = Gateway::builder().sections(&device.table("meter", &keys)).start();
    wait_for_reads(&mut gateway, "meter", 5);
    let events = gateway.stop_and_read_events().await;
    let values = data(&events[0]);
    let found = ["bcd", "signed", "high", "low", "night"].map(|name| values[name].clone());
    assert_eq!(json!(found), json!([1234, -100, -2, 1, null]));
    // One attribute cannot hold all of the units.
    let attributes = events.iter().flat_map(|event| &event.extensions);
    let counts: Vec<_> = attributes.map(|(_, units)| units.matches("kWh").count()).collect();
    assert_eq!((counts.len(), counts.iter().sum::<usize>()), (2, 100));
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn modbus_code_for_no_value_matches_the_bits_or_the_number() {
    let device = ModbusDevice::with_quirk("tcp", "none");
    // Every register holds its address. The register before 0xFFFF is the factor -2.
    let cases = [
        (r#"address = 0xFFFF, type = "sm16", scale_register = 0xFFFE"#, json!(null)),
        (r#"address = 0xFFFF, type = "bcd16", scale_register = 0xFFFE"#, json!(null)),
        (r#"address = 0xFFFF, type = "u8", byte = "low", scale_register = 0xFFFE"#, json!(null)),
        (r#"address = 0xA70F, type = "sm16", no_value = [-9999], scale = 0.1"#, json!(null)),
        (r#"address = 0xA70F, type = "sm16", no_value = [0xA70F]"#, json!(null)),
        (r#"address = 0xD8F1, type = "sm16", no_value = [-9999]"#, json!(-22_769)),
        (r#"address = 0xFFFF, type = "sm16", no_value = [-1]"#, json!(null)),
        (r#"address = 0x8000, type = "sm16", no_value = [-32768]"#, json!(null)),
        (r#"address = 0x9999, type = "bcd16", no_value = [9999]"#, json!(null)),
        (r#"address = 0x9999, type = "bcd16", no_value = [0x9999]"#, json!(null)),
        (r#"address = 0x9998, type = "bcd16", no_value = [9999]"#, json!(9998)),
    ];
    let values: String =
        cases.iter().enumerate().map(|(index, (keys, _))| format!("{{ name = \"{index}\", {keys} }},")).collect();
    let table = device.table("meter", &format!("interval = \"20ms\"\ntimeout = \"60s\"\nvalues = [{values}]"));
    let mut gateway = Gateway::builder().sections(&table).start();
    wait_for_reads(&mut gateway, "meter", 3);
    let events = gateway.stop_and_read_events().await;
    for (index, (keys, expected)) in cases.iter().enumerate() {
        assert_eq!(data(&events[0])[&index.to_string()], *expected, "{keys}");
    }
    // A device without units says so once, and nothing else is marked.
    let attributes: Vec<_> = events.iter().flat_map(|event| event.extensions.clone()).collect();
    assert_eq!(attributes, [("tgunits".to_owned(), "{}".to_owned())]);
}
