//! Loads `[[modbus]]` tables.

use crate::edge::modbus::{Parity, SerialSettings};
use crate::edge::{EdgeConfig, Modbus};
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::problem::ConfigErrors;
use crate::syntax::table::Section as _;

fn load(url: &str, keys: &str) -> Result<Modbus, ConfigErrors> {
    let text = format!("[[modbus]]\nname = \"a\"\nurl = {url:?}\n{keys}");
    let read = EdgeConfig::read(&Document::new("f", text), &Env::empty().on_host("edge"));
    read.map(|(mut config, _)| config.modbus.remove(0))
}

#[test]
fn modbus_values_are_shown_as_toml_that_reads_back() {
    let values = "[[modbus.values]]\nname = \"t\"\naddress = 0x10\ntype = \"f32\"\nscale = 10\n\
                  no_value = [-1, 0x8000]\nunit = \"°C\"";
    let device = load("tcp://[::1]", values).unwrap();
    assert_eq!(device.url.to_string(), "tcp://[::1]:502");
    let (_, shown) = device.values().into_iter().find(|(key, _)| *key == "values").unwrap();
    assert_eq!(load("tcp://[::1]:502", &format!("values = {}", shown.unwrap())), Ok(device));
}

#[test]
fn invalid_modbus_device_is_rejected_with_line_and_remedy() {
    let value = |keys: &str| format!("values = [\n{{ name = \"t\", address = 65535, {keys} }}]");
    let second = "values = []\n[[modbus]]\nname = \"b\"\nurl = \"rtu:///dev/x\"\nserial = \"1200 8N1\"\nvalues = []";
    for (url, keys, expected) in [
        ("plc:502", value("bit = 1"), "f:3:7: modbus.url: \"plc:502\" is not the address"),
        ("tcp://plc", value("type = \"float\""), "f:5:39: modbus.values: unknown variant `float`"),
        ("tcp://plc", value("scael = 1"), "unknown field `scael`"),
        ("tcp://plc", "values = [\n{ name = \"t\" }]".to_owned(), "f:5:1: modbus.values: missing field `address`"),
        ("tcp://plc", value("type = \"f32\""), "f:5:1: modbus.values: \"t\": it ends behind"),
        ("tcp://plc", value("type = \"string\""), "write its length"),
        ("tcp://plc", value("bit = 16"), "write a bit from 0"),
        ("tcp://plc", value("table = \"coil\", scale = 2"), "only numbers"),
        ("tcp://plc", value("type = \"u8\""), "write byte ="),
        ("tcp://plc", value("no_value = [0x10000]"), "does not fit its type"),
        ("tcp://plc", value("scale_register = 0"), "cannot reach its scale_register"),
        ("tcp://plc", value("scale_register = 65535"), "is its own address"),
        ("tcp://plc", value("scale_register = 65429") + "\nmax_registers = 100", "less than the 107 that \"t\" needs"),
        ("tcp://plc", value("unit = 3"), "write the unit identifier beside url"),
        ("rtu:///dev/x", value("bit = 1") + "\nunit = 0", "broadcast"),
        ("rtu:///dev/x", second.to_owned(), "the same value for serial"),
        ("rtu:///dev/x", value("bit = 1") + "\nserial = \"9600 7E1\"", "is not the setting of a serial port"),
    ] {
        let errors = load(url, &keys).unwrap_err().to_string();
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn serial_settings_are_read_in_their_usual_notation() {
    let device = load("rtu:///dev/x", "values = []\nserial = \"19200 8E2\"").unwrap();
    assert_eq!(device.serial, SerialSettings { baud: 19_200, parity: Parity::Even, stop_bits: 2 });
}
