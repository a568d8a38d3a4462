//! Modbus devices that are set up and read from the center.

use super::Site;
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;
use crate::support::ports::free_port;

#[test]
#[ignore = "needs pymodbus"]
fn only_a_device_that_answered_before_fails_a_trial_by_its_silence() {
    let (mut site, device) = (Site::start(1, "trial_timeout = \"10s\""), ModbusDevice::with_quirk("tcp", "none"));
    let off = format!("127.0.0.1:{}", free_port());
    let document = |meter_url: &str, address: u16| {
        let values = format!("values = [{{ name = 'p', address = {address} }}]");
        format!(
            "[[modbus]]\nname = 'meter'\nurl = '{meter_url}'\n{values}\n\
             [[modbus]]\nname = 'inverter'\nurl = 'tcp://{off}'\n{values}\n\
             [[bridge]]\nname = 'site'\nurl = 'mqtt://{off}'\ntopics = ['{address}']\n"
        )
    };
    // The first push adds the tables of those that are off, and the second changes them.
    for address in [7, 8] {
        site.ok(&site.push_line(&document(&device.url, address), "--gateway gw-0"));
    }
    let moved = site.push_line(&document(&format!("tcp://{off}"), 8), "--gateway gw-0");
    site.fails(&moved, 1, "modbus meter: holding 8: cannot connect");

    site.gateways[0].stop();
    site.gateways[0] = Gateway::builder().hardware("spare").join(&site.ok("gateways replace gw-0")).start();
    site.gateways[0].wait_status("to poll with a committed document", |status| {
        status["downlink"]["committed"]["sha256"].is_string() && status["modbus"]["meter"]["answering"] == true
    });
    site.wait_gateway("gw-0", |gateway| {
        let problems = gateway["health"]["problems"].to_string();
        problems.contains("inverter: holding 8") && problems.contains("bridge-down")
    });
}

#[test]
#[ignore = "needs pymodbus"]
fn document_is_reverted_if_a_new_modbus_device_refuses_its_registers() {
    let (site, device) = (Site::start(1, "trial_timeout = \"20s\""), ModbusDevice::start("pymodbus", "tcp", &[]));
    let read = format!("devices modbus read {} 300 --gateway gw-0", device.url);
    site.fails(&read, 1, "no [[modbus]] has the name or url");
    let push = |address: u16| {
        site.push_line(
            &device.table("meter", &format!("values = [{{ name = \"t\", address = {address} }}]")),
            "--gateway gw-0",
        )
    };
    site.fails(&push(999), 1, "modbus meter: t: exception 2");
    assert!(site.gateways[0].status()["modbus"].is_null());
    site.ok(&push(7));
    assert!(site.ok(&read).contains("21.7"));
    assert!(site.ok("devices modbus read meter 3 --table input --json --gateway gw-0").contains("[1003,1004]"));

    let serial = "[[modbus]]\nname = \"modem\"\nurl = \"rtu:///dev/ttyUSB2\"\nvalues = []";
    site.fails(&site.push_line(serial, "--gateway gw-0"), 1, "allowed_files");
}

#[test]
#[ignore = "needs pymodbus"]
fn modbus_device_refuses_commands_and_has_its_unit_in_charts() {
    let (mut site, device) = (Site::start(1, "trial_timeout = \"10s\""), ModbusDevice::with_quirk("tcp", "none"));
    let send = |site: &Site, name: &str, id: &str| {
        site.gateways[0].cli(&["devices", "command", "send", name, "stop", "--id", id])
    };
    let waiting = |site: &Site| site.ok("devices command list meter --gateway gw-0");
    assert_eq!(send(&site, "meter", "early").0, 0);

    // A document that is reverted costs no command.
    let table = device.table("meter", "values = [{ name = \"p\", address = 7, unit = \"W\" }]");
    site.fails(&site.push_line(&format!("{table}[[lane]]\nname = 'telemtry'"), "--gateway gw-0"), 1, "lane telemtry");
    assert!(waiting(&site).contains("early"));

    site.ok(&site.push_line(&table, "--gateway gw-0"));
    let chart = site.server.wait_until("/v1/series?device=meter&name=p", |chart| chart["series"][0].is_object());
    assert_eq!(chart["series"][0]["unit"], "W", "{chart}");
    assert_eq!(waiting(&site), "");
    site.fails("devices command send meter stop --gateway gw-0 --wait 60s", 1, "never writes to a machine");
    site.fails("devices command send meter stop --gateway gw-0 --id early --wait 60s", 1, "never writes to a machine");
    assert_eq!(send(&site, "meter-writer", "other").0, 0);
}

#[test]
#[ignore = "needs pymodbus"]
fn removed_modbus_unit_leaves_the_chart() {
    let (mut site, device) = (Site::start(1, "trial_timeout = \"10s\""), ModbusDevice::with_quirk("tcp", "none"));
    let steps = [
        (r#"{ name = "p", address = 1, unit = "W" }, { name = "q", address = 9, unit = "V" }"#, "1", "p", Some("W")),
        (r#"{ name = "p", address = 2 }, { name = "q", address = 9, unit = "V" }"#, "2", "p", None),
        (r#"{ name = "q", address = 3 }"#, "3", "q", None),
    ];
    for (values, text, name, unit) in steps {
        site.ok(&site.push_line(&device.table("meter", &format!("values = [{values}]")), "--gateway gw-0"));
        let path = format!("/v1/series?device=meter&name={name}");
        let chart = site.server.wait_until(&path, |chart| chart["series"][0]["text"] == text);
        assert_eq!(chart["series"][0]["unit"].as_str(), unit, "{chart}");
    }
}

#[test]
#[ignore = "needs pymodbus"]
fn modbus_device_without_power_is_stale_and_has_no_values() {
    let mut site = Site::start(1, "trial_timeout = \"20s\"");
    let device = ModbusDevice::with_quirk("tcp", "none");
    let table = device.table("plc", "interval = \"1s\"\nvalues = [{ name = \"p\", address = 7 }]");
    site.ok(&site.push_line(&table, "--gateway gw-0"));
    site.server.wait_until("/v1/devices", |page| page["items"][0]["state"] == "ok");
    drop(device);
    site.server.wait_until("/v1/devices", |page| page["items"][0]["state"] == "stale");
    site.server.wait_until("/v1/series?device=plc&name=p", |chart| chart["series"][0]["text"] == "null");
}

#[test]
#[ignore = "needs pymodbus"]
fn failing_modbus_register_loses_its_old_value() {
    let mut site = Site::start(1, "trial_timeout = \"20s\"");
    let device = ModbusDevice::start("pymodbus", "tcp", &[]);
    // The device refuses the second address.
    for (address, text) in [(7, "7"), (999, "null")] {
        let values = format!(r#"values = [{{ name = "p", address = {address} }}, {{ name = "q", address = 9 }}]"#);
        site.ok(&site.push_line(&device.table("plc", &values), "--gateway gw-0"));
        site.server.wait_until("/v1/series?device=plc&name=p", |chart| chart["series"][0]["text"] == text);
        site.server.wait_until("/v1/series?device=plc&name=q", |chart| chart["series"][0]["text"] == "9");
    }
}
