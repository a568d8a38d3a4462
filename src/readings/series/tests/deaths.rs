//! Tests which events declare a death, and which quality codes mean "no value".

use super::*;

/// Returns those of some series that the event ends.
fn ended(ty: &str, topic: &str, data: Option<&str>) -> String {
    let extensions = &Extensions::from_iter([("mqtttopic", topic)]);
    let time = Timestamp::from_unix_ms(SET_CLOCK_MS_MIN);
    let event = EventView { ty, source: "", device: "d", time, content_type: "", extensions, data };
    let Some(death) = Death::of(&event) else { return String::new() };
    Vec::from_iter(["t", "oven/t", "oven-2/t", "LWT"].into_iter().filter(|series| death.ends(series))).join(" ")
}

#[test]
fn death_ends_the_series_of_its_own_device() {
    let all = "t oven/t oven-2/t LWT";
    for (ty, data, expected) in [
        ("sparkplug.DDEATH", r#"{"device":"oven","metrics":[]}"#, "oven/t"),
        ("renamed", r#"{"message":"DDEATH","group":"g","device":"oven","metrics":[]}"#, "oven/t"),
        ("sparkplug.NDEATH", r#"{"metrics":[]}"#, all),
        ("sparkplug.NDEATH", r#"{"metrics":[],"is_outdated":true}"#, ""),
        ("tasmota.LWT", r#""Offline""#, "t oven/t oven-2/t"),
        ("tasmota.LWT", r#""Online""#, ""),
        ("zigbee2mqtt.availability", r#"{"state":"offline"}"#, all),
        ("zigbee2mqtt.availability", r#""offline""#, all),
        ("shelly.online", "false", all),
        ("shelly.online", "true", ""),
        ("homeassistant.state", r#""unavailable""#, all),
        ("reading", r#"{"printer":{"status":"offline"}}"#, ""),
        ("reading", r#"{"t":5,"status":"offline"}"#, ""),
        ("reading", r#"{"state":"disconnected"}"#, ""),
    ] {
        assert_eq!(ended(ty, "", Some(data)), expected, "{ty} {data}");
    }
    assert_eq!(ended("sparkplug.DDEATH", "spBv1.0/g/DDEATH/n/oven", None), "oven/t");
    assert_eq!(ended("hub.disconnect", "zigbee2mqtt/bridge/state", None), all);
    assert_eq!(ended("mqtt.message", "devices/d/status", Some(r#""offline""#)), all);
}

#[test]
fn shelly_that_sleeps_keeps_its_values() {
    for topic in ["shellies/shellyht-AB12CD/online", "shellyplusht-a8032ab12cd3/online", "shellyhtg3-ab12/online"] {
        assert_eq!(ended("shelly.online", topic, Some("false")), "", "{topic}");
    }
    assert_ne!(ended("shelly.online", "shellies/shellyplug-s-AB12CD/online", Some("false")), "");
}

#[test]
fn device_that_leaves_its_thingsboard_gateway_is_dead() {
    let ended_by = |ty| ended(ty, "", Some(r#"{"device":"Device A"}"#));
    assert_eq!(ended_by("thingsboard.disconnect"), "t oven/t oven-2/t LWT");
    assert_eq!(ended_by("thingsboard.connect"), "");
}

#[test]
fn birth_states_present_values_unless_they_are_historical() {
    let birth = r#"{"message":"NBIRTH","timestamp":1767225600000,"metrics":[
        {"name":"a","value":1,"timestamp":1700000000000},
        {"name":"b","value":2,"timestamp":1700000000000,"is_historical":true}]}"#;
    assert_eq!(readings("sparkplug.NBIRTH", "", birth), ["a=1", "b=2 at 1700000000000"]);
}

#[test]
fn sparkplug_metric_of_bad_quality_has_no_value() {
    let read = |code: i64| {
        let data = format!(r#"{{"metrics":[{{"name":"t","value":5,"properties":{{"Quality":{code}}}}}]}}"#);
        readings("sparkplug.NDATA", "", &data)
    };
    for code in [0, 24, 68, 500, 516, 0x8000_0204, -2_147_483_132, -1_073_741_056, 0x4000_0101] {
        assert_eq!(read(code), ["t=null"], "{code}");
    }
    for code in [2, 192, 203, 216, 0x4000_0104, 0x0096_0000] {
        assert_eq!(read(code), ["t=5"], "{code}");
    }
}

#[test]
fn opc_ua_value_of_bad_status_has_no_value() {
    for (status, value) in [
        (r#"{"Symbol":"BadCommunicationError","Code":2147811328}"#, "=null"),
        (r#""UncertainLastUsableValue""#, "=null"),
        ("2147811328", "=null"),
        (r#"{"Symbol":"UncertainEngineeringUnitsExceeded"}"#, "=5"),
        ("0", "=5"),
    ] {
        let item = format!(r#"{{"DisplayName":"Oven","Value":{{"Value":5,"StatusCode":{status}}}}}"#);
        for data in [format!("[{item}]"), item] {
            let found = readings("reading", "", &data);
            assert!(found.iter().any(|reading| reading.ends_with(value)), "{found:?}");
        }
    }
    for (quality, expected) in [("OK (0x0)", "opcua.t=5"), ("StatusBadSensorFailure (0x808C0000)", "opcua.t=null")] {
        let line = format!(r#"{{"measurement":"opcua","fields":{{"t":5,"Quality":"{quality}"}}}}"#);
        assert_eq!(readings("influx", "", &line)[1], expected);
    }
}
