//! Modbus devices that are set up and read from the center.

use super::Site;
use crate::support::modbus::ModbusDevice;

#[test]
#[ignore = "needs pymodbus"]
fn pushed_modbus_device_is_committed_only_after_a_read() {
    let (site, device) = (Site::start(1, "trial_timeout = \"20s\""), ModbusDevice::start("pymodbus", "tcp", &[]));
    let read = format!("modbus read {} 300 --node gw-0", device.url);
    site.fails(&read, 1, "no [[modbus]] has the name or url");
    let push = |address: u16| {
        site.push_line(
            &device.table("meter", &format!("values = [{{ name = \"t\", address = {address} }}]")),
            "--node gw-0",
        )
    };
    site.fails(&push(999), 1, "modbus meter: t: exception 2");
    assert!(site.gateways[0].status()["modbus"].is_null());
    site.ok(&push(7));
    assert!(site.ok(&read).contains("21.7"));
    assert!(site.ok("modbus read meter 3 --table input --json --node gw-0").contains("[1003,1004]"));

    let serial = "[[modbus]]\nname = \"modem\"\nurl = \"rtu:///dev/ttyUSB2\"\nvalues = []";
    site.fails(&site.push_line(serial, "--node gw-0"), 1, "allowed_files");
}
