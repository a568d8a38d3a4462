//! A rule watches the devices that it selects, or somebody is told that it cannot.

use std::time::Duration;

use serde_json::json;
use tidegate_support::running_time::RunningTime;

use crate::plant::Plant;

#[test]
fn first_rule_finds_a_leak_and_a_dead_device_from_before_restarts() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.post("cellar", json!({ "leak": true }));
    for _ in 0..3 {
        plant.gateway.kill_and_restart();
        plant.post("freezer-2", json!({ "temp": -20 }));
    }
    plant.ok("alerts set water --series leak --equals true");
    phone.wait_line("leak is true");
    plant.ok("alerts set dead --when silent --for 1s");
    phone.wait_line("dead: cellar");
}

#[test]
fn renamed_field_raises_an_alert_until_a_rule_watches_it() {
    let mut time = RunningTime::build();
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set unhealthy --for 1s");
    plant.ok("alerts set warm --series temp --above -15");
    plant.gateway.wait_status("to have the rule", |status| status["alerts"]["rules"] == 1);
    plant.post("freezer-2", json!({ "temp": -20 }));

    plant.gateway.env.extend(time.env());
    for _ in 0..3 {
        plant.gateway.stop();
        time.skip(Duration::from_secs(25 * 60));
        plant.gateway.start_again();
        plant.post("freezer-2", json!({ "temperature": -5 }));
    }
    // A start sends a report at once.
    plant.gateway.kill_and_restart();
    phone.wait_line(
        "freezer-2 no longer sends temp: the rule warm has nothing to judge; the device now sends temperature",
    );

    plant.ok("alerts set warm --series temp*");
    phone.wait_line("temperature is -5");
    phone.wait_lines("freezer-2 no longer sends temp", 2);
    phone.wait_line("RESOLVED unhealthy");
}
