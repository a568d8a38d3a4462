//! Tests the times that events get from a gateway whose clock is wrong, from the request to chart and export.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::site::PATIENCE;
use crate::support::web;
use tidegate_common::event::Timestamp;

const HOUR: Duration = Duration::from_secs(3600);
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const ERROR_MS_MAX: i64 = 2000;

const EVENTS_PER_HOUR: usize = 50;
/// A day's events take about a minute at this rate.
const SLOW_LANE: &str = "max_rate = \"8kbit/s\"";

/// A server and its gateway, each with a clock of its own.
struct Fleet {
    server: Server,
    gateway: Gateway,
    server_time: RunningTime,
    gateway_time: RunningTime,
    /// The true times between which each event was posted. An event's data is its index.
    posted_ms: Vec<RangeInclusive<i64>>,
}

impl Fleet {
    /// Returns a stopped server and a stopped gateway, whose clocks are right and not synchronized.
    fn join(lane_keys: &str) -> Self {
        let mut server = Server::init();
        let sections = format!("[uplink]\nretry_max = \"200ms\"\n[[lane]]\nname = \"telemetry\"\n{lane_keys}\n");
        let mut gateway = Gateway::builder().name("press-7").sections(&sections).join(&server.join_token(&[])).start();
        gateway.stop();
        server.stop();
        let server_time = RunningTime::build();
        let gateway_time = RunningTime::build();
        server.env.extend(server_time.env());
        gateway.env.extend(gateway_time.env());
        Self { server, gateway, server_time, gateway_time, posted_ms: Vec::new() }
    }

    fn boot_gateway_at(&mut self, unix_ms: i64) {
        self.gateway.kill9();
        self.gateway_time.reboot();
        self.gateway_time.set_clock(unix_ms);
        self.gateway.start_again();
    }

    fn skip_hour(&mut self) {
        self.gateway_time.skip(HOUR);
        self.server_time.skip(HOUR);
    }

    /// Posts `count` events without a time.
    fn post(&mut self, count: usize) {
        let first = self.posted_ms.len();
        let lines: String = (first..first + count).map(|n| format!("{}\n", json!({"n": n}))).collect();
        let before_ms = self.gateway_time.true_ms();
        let request = web::post(format!("{}/v1/devices/meter/events", self.gateway.url()));
        assert_eq!(request.content_type("application/x-ndjson").send(lines).unwrap().status(), 202);
        self.posted_ms.resize(first + count, before_ms..=self.gateway_time.true_ms());
    }

    fn post_for_hours(&mut self, hours: usize, per_hour: usize) {
        for _ in 0..hours {
            self.post(per_hour);
            self.skip_hour();
        }
    }

    /// Waits until the server has stored every event, and returns them. Asserts that each is there once.
    fn stored(&mut self) -> Vec<Value> {
        self.server.wait_delivered(self.posted_ms.len() as u64);
        let lines: Vec<Value> = stored_in(&self.server.events("telemetry")).into_iter().map(|(_, line)| line).collect();
        let numbers: Vec<Value> = lines.iter().map(|line| line["data"]["n"].clone()).collect();
        assert_eq!(numbers, (0..self.posted_ms.len()).map(Value::from).collect::<Vec<_>>());
        lines
    }

    fn assert_corrected(&self, lines: &[Value]) {
        for line in lines {
            let posted_ms = &self.posted_ms[line["data"]["n"].as_u64().unwrap() as usize];
            let allowed_ms = posted_ms.start() - ERROR_MS_MAX..=posted_ms.end() + ERROR_MS_MAX;
            assert!(allowed_ms.contains(&unix_ms(&line["time"])), "{line} was posted in {posted_ms:?}");
            assert_eq!(line["extensions"]["tgclock"], "corrected", "{line}");
        }
    }
}

fn unix_ms(time: &Value) -> i64 {
    Timestamp::parse(time.as_str().unwrap_or_else(|| panic!("{time} is no time"))).unwrap().unix_ms()
}

#[test]
fn day_in_1970_is_corrected_by_the_server_despite_a_kill() {
    let mut fleet = Fleet::join(SLOW_LANE);
    let start_ms = fleet.gateway_time.true_ms();
    fleet.boot_gateway_at(0);
    fleet.post_for_hours(24, EVENTS_PER_HOUR);
    fleet.server_time.synchronize();
    fleet.server.restart();
    let posted = fleet.posted_ms.len() as u64;
    fleet.gateway.wait_for("to send", PATIENCE, |gateway| gateway.backlog().is_some_and(|backlog| backlog < posted));
    assert_ne!(fleet.gateway.backlog(), Some(0));
    fleet.gateway.kill9();
    fleet.gateway.edit_config(SLOW_LANE, "");
    fleet.gateway.start_again();
    let lines = fleet.stored();
    fleet.assert_corrected(&lines);
    assert!(lines.iter().all(|line| unix_ms(&line["extensions"]["tgoriginaltime"]) < 2 * DAY_MS));

    // Chart and export have the same readings, spread over the day.
    let [from, to] = [start_ms - HOUR_MS, start_ms + 25 * HOUR_MS].map(|ms| Timestamp::from_unix_ms(ms).to_string());
    let path = format!("/v1/series?gateway=press-7&device=meter&from={from}&to={to}");
    let chart = fleet.server.wait_until(&path, |chart| chart["series"][0]["readings"] == lines.len());
    let export = fleet.server.succeed(&["export", "--device", "meter", "--from", &from, "--to", &to]);
    let exported_ms: Vec<i64> = export.lines().skip(1).map(|row| unix_ms(&json!(row.split(',').next()))).collect();
    assert_eq!(exported_ms.len(), lines.len());
    assert!(export.lines().skip(1).all(|row| row.ends_with(",corrected,")), "{export}");
    let step_ms = chart["series"][0]["step_ms"].as_i64().unwrap();
    let points = chart["series"][0]["points"].as_array().unwrap();
    for point in points {
        let step = point[0].as_i64().unwrap()..point[0].as_i64().unwrap() + step_ms;
        assert_eq!(point[4], exported_ms.iter().filter(|ms| step.contains(ms)).count(), "{point}");
    }
    assert_eq!(points.iter().filter(|point| point[4] != 0).count(), 24);
}

#[test]
fn stale_date_that_looks_right_is_corrected_by_the_server() {
    let mut fleet = Fleet::join("");
    let stale_ms = fleet.gateway_time.true_ms();
    for _ in 0..3 {
        fleet.skip_hour();
    }
    fleet.boot_gateway_at(stale_ms);
    fleet.post_for_hours(24, 1);
    fleet.server_time.synchronize();
    fleet.server.restart();
    let lines = fleet.stored();
    fleet.assert_corrected(&lines);
}

#[test]
fn time_service_corrects_this_boot_and_the_earlier_one_is_uncertain() {
    let mut fleet = Fleet::join("");
    let last_known_ms = fleet.gateway_time.true_ms();
    fleet.skip_hour();
    fleet.boot_gateway_at(0);
    fleet.post_for_hours(3, 1);
    fleet.boot_gateway_at(last_known_ms - 30 * DAY_MS);
    fleet.post_for_hours(12, 1);
    fleet.gateway.kill9();
    fleet.gateway_time.set_clock(last_known_ms + 400 * DAY_MS);
    fleet.gateway.start_again();
    fleet.post_for_hours(12, 1);
    fleet.gateway_time.synchronize();
    fleet.server.restart();
    fleet.stored();
    // The clock goes wrong while the gateway is connected.
    fleet.gateway_time.set_clock(0);
    fleet.post(1);

    let lines = fleet.stored();
    let (earlier_boot, this_boot) = lines.split_at(3);
    fleet.assert_corrected(this_boot);
    let first_ms = unix_ms(&earlier_boot[0]["time"]);
    assert!((first_ms - last_known_ms).abs() < HOUR_MS / 2, "{earlier_boot:?}");
    for (hours, line) in (0..).zip(earlier_boot) {
        assert_eq!(line["extensions"]["tgclock"], "uncertain", "{line}");
        assert_eq!((unix_ms(&line["time"]) - first_ms) / HOUR_MS, hours, "{line}");
    }
}

#[test]
fn times_are_uncertain_while_two_unsynchronized_clocks_disagree() {
    let mut fleet = Fleet::join("");
    fleet.server.restart();
    fleet.boot_gateway_at(fleet.gateway_time.true_ms() + 3 * DAY_MS);
    fleet.gateway.wait_status("to hear the server's time", |status| status["problems"].to_string().contains("either"));
    fleet.post(1);
    assert_eq!(fleet.stored()[0]["extensions"], json!({"tgclock": "uncertain"}));
}

#[test]
fn device_whose_clock_is_an_hour_slow_is_reported() {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    let now_ms = tidegate_common::sys::clock::Clock::system().unix_ms();
    let event = |device: &str, time: Option<Timestamp>| {
        json!({
            "specversion": "1.0", "id": "1", "source": "/test", "type": "reading", "subject": device, "time": time,
            "tgclock": "corrected", "tgreceived": "2001-01-01T00:00:00Z", "data": {"level": 1},
        })
    };
    let events = json!([event("slow", Some(Timestamp::from_unix_ms(now_ms - HOUR_MS))), event("right", None)]);
    let request = web::post(format!("{}/v1/events", gateway.url())).content_type("application/cloudevents-batch+json");
    assert_eq!(request.send(events.to_string()).unwrap().status(), 202);

    let devices = server.wait_until("/v1/devices", |page| page["total"] == 2);
    let wrong_clocks = devices["wrong_clocks"].as_array().expect("a list of wrong clocks");
    assert_eq!(wrong_clocks.iter().map(|clock| &clock["device"]).collect::<Vec<_>>(), ["slow"]);
    assert_eq!(wrong_clocks[0]["clock_offset_ms"].as_i64().unwrap() / HOUR_MS, -1);
    let (_, right) = stored_in(&server.events("telemetry")).remove(1);
    assert_eq!(right["extensions"], json!({"usertgclock": "corrected", "usertgreceived": "2001-01-01T00:00:00Z"}));
}

#[test]
fn episode_that_began_under_a_wrong_clock_ends_with_true_times() {
    let mut fleet = Fleet::join("[[alert]]\nname = 'low'\nseries = 'n'\nbelow = 1");
    fleet.boot_gateway_at(fleet.gateway_time.true_ms() + 400 * DAY_MS);
    fleet.post(1);
    fleet.gateway.wait_status("to raise the alert", |status| status["alerts"]["firing"] == 1);
    fleet.skip_hour();
    fleet.gateway_time.synchronize();
    fleet.post(1);
    fleet.gateway.wait_status("to end the alert", |status| status["alerts"]["ended"][0].is_object());

    let episode = fleet.gateway.status()["alerts"]["ended"][0].take();
    for (field, posted_ms) in ["since", "until"].into_iter().zip(&fleet.posted_ms) {
        let allowed_ms = posted_ms.start() - ERROR_MS_MAX..=posted_ms.end() + ERROR_MS_MAX;
        assert!(allowed_ms.contains(&unix_ms(&episode[field])), "{field} is not in {posted_ms:?}: {episode}");
    }
}
