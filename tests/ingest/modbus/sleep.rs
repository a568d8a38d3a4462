//! Tests devices with `may_sleep`.

use std::fs;
use std::time::Duration;

use super::{data, mark};
use crate::support::gateway::Gateway;
use crate::support::modbus::ModbusDevice;
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::running_time::RunningTime;

fn has_problem(gateway: &Gateway) -> bool {
    gateway.status()["problems"].to_string().contains("modbus-incomplete")
}

fn wait_until_answering(gateway: &mut Gateway, is_answering: bool) {
    gateway.wait_status("a poll", |status| {
        let device = &status["modbus"]["inverter"];
        device["answering"] == is_answering && device["problem"].is_null() == is_answering
    });
}

#[tokio::test]
#[ignore = "needs pymodbus"]
async fn sleeping_device_has_no_values_and_is_a_problem_only_after_25_hours() {
    let mut time = RunningTime::build();
    let device = ModbusDevice::with_quirk("tcp", "none");
    let power = Proxy::start(free_port(), device.url.rsplit(':').next().unwrap().parse().unwrap());
    let table = format!(
        "[[modbus]]\nname = 'inverter'\nurl = 'tcp://127.0.0.1:{}'\ninterval = '100ms'\nmay_sleep = true\n\
         values = [{{ name = 'power', address = 7 }}]\n",
        power.port()
    );
    let mut gateway = Gateway::builder().sections(&table).start();
    gateway.stop();
    gateway.process.env.extend(time.env());
    gateway.start_again();
    wait_until_answering(&mut gateway, true);

    power.close();
    wait_until_answering(&mut gateway, false);
    time.skip(Duration::from_hours(24));
    let saved = gateway.data_dir().join("silences");
    gateway.wait_status("to save the sleep", |_| fs::read_to_string(&saved).is_ok_and(|text| text.contains("86400")));
    assert!(!has_problem(&gateway));

    gateway.kill_and_restart();
    wait_until_answering(&mut gateway, false);
    assert!(!has_problem(&gateway));
    time.skip(Duration::from_hours(1));
    gateway.wait_status("to warn", |status| status["problems"].to_string().contains("slept for over 25 hours"));

    power.open();
    wait_until_answering(&mut gateway, true);
    assert!(!has_problem(&gateway));
    power.close();
    wait_until_answering(&mut gateway, false);
    assert!(!has_problem(&gateway), "the next night counts from its own start");

    let events = gateway.stop_and_read_events().await;
    let last = events.last().unwrap();
    assert!(data(last).is_empty() && mark(last).is_empty(), "{last:?}");
}
