//! Tests the series of events that a mapping has named after fields of their data.

use serde_json::json;

use super::{Omission, readings, readings_and_omission};

fn attributes(series: Option<&str>, used_fields: &[&str]) -> String {
    let extensions = json!({"mqtttopic": "d", "tgseries": series, "tgusedfields": json!(used_fields).to_string()});
    format!(r#""extensions":{extensions},"#)
}

fn named(ty: &str, series: Option<&str>, used_fields: &[&str], data: &str) -> String {
    readings(ty, &attributes(series, used_fields), data).join(", ")
}

#[test]
fn series_of_a_mapping_names_the_value_and_starts_other_names() {
    for (data, expected) in [
        (r#"{"name":"t","value":20}"#, "t=20"),
        (r#"{"name":"t","value":20,"unit":"°C","quality":"good"}"#, "t.quality=good, t=20 °C"),
        (r#"{"name":"t","min":1,"max":2}"#, "t.max=2, t.min=1"),
        ("20", "t=20"),
        ("[1,2]", "t[0]=1, t[1]=2"),
    ] {
        assert_eq!(named("mqtt.message", Some("t"), &["/name"], data), expected);
    }
    let long = attributes(Some(&"n".repeat(251)), &[]);
    assert_eq!(readings_and_omission("reading", &long, "1"), (vec![], Some(Omission::LongName)));
}

#[test]
fn fields_that_a_mapping_has_used_give_no_readings() {
    let used = ["/meta/a~1b", "/ids/0", "/ts", "/absent/0", "/t/deeper"];
    let data = r#"{"meta":{"a/b":7,"rssi":-60},"ids":[7,8],"ts":1767225600,"t":7}"#;
    assert_eq!(named("reading", None, &used, data), "ids[1]=8, meta.rssi=-60, t=7");
    assert_eq!(named("reading", None, &["/id", "/ts"], r#"{"id":1,"ts":1767225600000,"values":{"t":1}}"#), "t=1");
    let line = r#"{"measurement":"air","tags":{"id":"7","room":"a"},"fields":{"t":1}}"#;
    assert_eq!(named("reading", None, &["/measurement", "/tags/id"], line), "air.t{room=a}=1");
}

#[test]
fn neuron_tags_are_the_same_series_in_both_formats() {
    let values = r#"{"group":"g","timestamp":1,"values":{"t":180},"errors":{"p":2014},"metas":{}}"#;
    let tags = r#"{"group":"g","timestamp":1,"tags":[{"name":"t","value":180},{"name":"p","error":2014}]}"#;
    for data in [values, tags] {
        assert_eq!(named("neuron.upload", Some("g"), &["/group"], data), "g.t=180, g.p=null");
    }
}

#[test]
fn teltonika_registers_in_a_text_are_numbers() {
    for (registers, expected) in [
        (r#""[21]""#, "t=21"),
        (r#""21.500000""#, "t=21.500000"),
        (r#""[21,-3]""#, "t[0]=21, t[1]=-3"),
        (r#""21,-3""#, "t[0]=21, t[1]=-3"),
        ("[21]", "t=21"),
        (r#""pump on""#, "t=pump on"),
    ] {
        let record = format!(r#"{{"server_id":1,"addr":2,"size":4,"data":{registers},"raw_data":null,"name":"t"}}"#);
        for data in [format!(r#"{{"Modbus":{record}}}"#), record] {
            assert_eq!(named("teltonika.modbus", Some("t"), &[], &data), expected);
        }
    }
    assert_eq!(named("teltonika.modbus", None, &[], r#"{"GPS":{"speed":3}}"#), "GPS.speed=3");
}
