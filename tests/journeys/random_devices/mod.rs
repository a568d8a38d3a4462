//! Random devices send for days, while gateway and server restart. All outputs must agree with what was sent.
//!
//! Times are minutes since the start. Devices send at 10 and 40 past the hour, so their deadlines lie there too. The
//! test looks a quarter of an hour later, when no output is about to change.

mod devices;
mod outputs;

use std::fs;
use std::time::Duration;

use serde_json::json;
use tidegate_common::testing::{seeds, size};
use tidegate_readings::testing::MINUTES_PER_DAY;
use tidegate_support::random::Random;
use tidegate_support::running_time::RunningTime;

use self::devices::Device;
use crate::plant::Plant;

const MINUTE_MS: i64 = 60_000;
const FIRST_ROUND: i64 = 10;
const ROUND: i64 = 30;
const LOOK_DELAY: i64 = 15;
const MINUTES: i64 = 5 * MINUTES_PER_DAY / 2;
/// The last hours have no outage, so that all notifications can arrive.
const CALM_MINUTES: i64 = 4 * 60;

struct Site {
    plant: Plant,
    time: RunningTime,
    start_ms: i64,
    devices: Vec<Device>,
}

#[test]
#[ignore = "needs Python"]
fn every_output_agrees_with_what_random_devices_have_sent() {
    for seed in seeds(size(1, 1, 5)) {
        println!("seed {seed}");
        run(&mut Random::seeded(seed));
    }
}

fn run(random: &mut Random) {
    let mut site = Site::start(devices::draw(random));
    let phone = site.plant.receiver("phone", "text --label alertname=too-warm");
    let outage_start = random.below((MINUTES - 2 * CALM_MINUTES) as u64) as i64;
    let outage = outage_start..outage_start + CALM_MINUTES;
    let mut is_server_up = true;
    let mut now = 0;
    for minute in (FIRST_ROUND..MINUTES).step_by(ROUND as usize) {
        site.skip_to(minute);
        site.send(minute);
        if is_server_up {
            site.wait_until_delivered();
        }
        if is_server_up && outage.contains(&minute) {
            site.plant.server.kill9();
        } else if !is_server_up && !outage.contains(&minute) {
            site.plant.server.restart();
        }
        is_server_up = !outage.contains(&minute);
        if random.below(20) == 0 {
            println!("minute {minute}: the gateway is killed");
            site.plant.gateway.kill_and_restart();
        }

        now = minute + LOOK_DELAY;
        site.skip_to(now);
        outputs::wait_for_gateway(&site, now);
        if is_server_up {
            outputs::wait_for_states(&site, now);
        }
        if is_server_up && random.below(12) == 0 {
            outputs::wait_for_commands_and_steps(&site, now);
        }
    }
    outputs::wait_for_notifications(&site, &phone, now);
    outputs::check_record(&site, now);

    site.plant.server.stop();
    fs::remove_file(site.plant.server.path("data/history/history.db")).unwrap();
    site.plant.server.restart();
    outputs::wait_for_states(&site, now);
    // This file warns that expired events are missing, and none has expired.
    fs::remove_file(site.plant.server.path("data/history/history.db.quarantined-1")).unwrap();
    site.plant.server.wait_until("/v1/devices", |page| page["quarantined"] == json!([]));
    outputs::wait_for_commands_and_steps(&site, now);
}

impl Site {
    fn start(devices: Vec<Device>) -> Self {
        let mut time = RunningTime::build();
        time.synchronize();
        let mut plant = Plant::start();
        plant.ok("alerts set too-warm --series t --above -5");
        plant.ok("alerts set ajar --series door --above 1");
        plant.gateway.wait_status("to have the rules", |status| status["alerts"]["rules"] == 2);
        plant.gateway.stop();
        plant.server.stop();
        plant.server.env.extend(time.env());
        plant.gateway.env.extend(time.env());
        plant.server.restart();
        plant.gateway.start_again();
        let start_ms = (time.true_ms() / (60 * MINUTE_MS) + 1) * 60 * MINUTE_MS;
        Self { plant, time, start_ms, devices }
    }

    fn time_of(&self, minute: i64) -> jiff::Timestamp {
        jiff::Timestamp::from_millisecond(self.start_ms + minute * MINUTE_MS).unwrap()
    }

    fn skip_to(&mut self, minute: i64) {
        let ahead_ms = self.time_of(minute).as_millisecond() - self.time.true_ms();
        self.time.skip(Duration::from_millis(ahead_ms.try_into().unwrap()));
    }

    fn send(&mut self, minute: i64) {
        let time = self.time_of(minute);
        for device in &mut self.devices {
            let Some(readings) = device.read(minute) else { continue };
            let own_time = if device.has_clock { time } else { jiff::Timestamp::from_second(minute * 60).unwrap() };
            let event = json!({
                "specversion": "1.0", "id": minute.to_string(), "source": device.name, "subject": device.name,
                "type": "reading", "time": own_time.to_string(), "data": readings,
            });
            let request = tidegate_support::web::post(format!("{}/v1/events", self.plant.gateway.url()));
            request.header("content-type", "application/cloudevents+json").send(event.to_string()).unwrap();
        }
    }

    /// A skip would let a message that is on its way time out.
    fn wait_until_delivered(&mut self) {
        let sent: usize = self.devices.iter().map(|device| device.sent.len()).sum();
        self.plant.server.wait_until("/v1/audit", |audit| {
            let mut streams = audit["streams"].as_array().into_iter().flatten();
            streams.any(|stream| stream["lane"] == "telemetry" && stream["delivered"] == sent)
        });
    }
}
