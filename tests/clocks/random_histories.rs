//! Moves the clocks of a device, a real gateway and a real server at random, and then sets them right.
//!
//! One *history* is some jumps, restarts and pauses, followed by the correction. Within five minutes of running time,
//! everything must work again without a restart. Nothing may have been deleted early, and no limit exceeded.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::tz::Offset;
use serde_json::{Value, json};

use crate::cloud::history::{HOUR_MS, time_range};
use crate::support::gateway::Gateway;
use crate::support::models::noise;
use crate::support::process::run_with_env;
use crate::support::random::Random;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::{binary, size, web};
use tidegate_common::event::Timestamp;

const DAY_MS: i64 = 24 * HOUR_MS;
const CLOCK_ERRORS_MS: [i64; 7] =
    [-400 * DAY_MS, -3 * DAY_MS, -HOUR_MS, HOUR_MS, 3 * DAY_MS, 400 * DAY_MS, 2200 * DAY_MS];
const RECOVERY_MAX: Duration = Duration::from_secs(300);
/// Long enough for every periodic deletion to run.
const PAUSE: Duration = Duration::from_secs(11 * 60);
/// Histories follow each other on one plant, so that each also meets what the earlier ones have left behind.
const HISTORIES_PER_PLANT: u64 = 10;
const PLANTS_AT_ONCE: usize = 4;

/// The camera's lane always has more pictures than its monthly limit lets through.
const PICTURES: u64 = 2500;
const PICTURE_BYTES: usize = 1000;
const PICTURES_PER_MONTH_MAX: u64 = (1 << 20) / PICTURE_BYTES as u64;
const LANES: &str = r#"
[[lane]]
name = "pictures"
types = ["picture"]
priority = 9
max_per_month = "1MiB"

[[lane]]
name = "telemetry"
"#;

/// A server with a gateway, and the ovens behind it.
struct Plant {
    server: Server,
    gateway: Gateway,
    server_time: RunningTime,
    gateway_time: RunningTime,
    /// The time of the oven that has a clock, minus the true time.
    device_error_ms: i64,
    /// The true time of the first reading.
    start_ms: i64,
    /// The number of readings that each oven has sent. It is also their last value.
    readings: u64,
    /// The events of the present history, for the report of a failure.
    steps: Vec<String>,
}

#[test]
fn everything_works_within_five_minutes_of_correcting_random_clocks() {
    let histories: u64 = size(1, 100);
    let seed = Random::from_environment().seed();
    let next_plant = AtomicU64::new(0);
    let run_plants = || {
        loop {
            let number = next_plant.fetch_add(1, Relaxed);
            let left = histories.saturating_sub(number * HISTORIES_PER_PLANT);
            if left == 0 {
                return;
            }
            let mut random = Random::seeded(seed.wrapping_add(number));
            let mut plant = Plant::start();
            for history in 0..left.min(HISTORIES_PER_PLANT) {
                let recovery = plant.run_history(&mut random);
                println!("plant {number}, history {history}: works after {recovery:.0?}: {}", plant.steps.join(", "));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..PLANTS_AT_ONCE {
            scope.spawn(run_plants);
        }
    });
}

impl Plant {
    fn start() -> Self {
        let mut server = Server::init_with(&[
            ("lane", r#"[{ name = "pictures" }, { name = "telemetry" }]"#),
            ("sink", r#"[{ kind = "files", commit_after = "50ms", rotate_after = "1min", keep_for = "365d" }]"#),
        ]);
        let mut gateway = Gateway::builder().name("press-7").sections(LANES).join(&server.join_token(&[])).start();
        gateway.stop();
        server.stop();
        let [mut server_time, mut gateway_time] = [RunningTime::build(), RunningTime::build()];
        server_time.synchronize();
        gateway_time.synchronize();
        server.env.extend(server_time.env());
        gateway.env.extend(gateway_time.env());
        gateway.env.push(("TZ", "UTC"));
        server.restart();
        gateway.start_again();

        let start_ms = server_time.true_ms();
        let mut plant = Self {
            server,
            gateway,
            server_time,
            gateway_time,
            device_error_ms: 0,
            start_ms,
            readings: 0,
            steps: Vec::new(),
        };
        plant.post_pictures();
        plant.gateway.wait_status("to use up the limit", |status| status["lanes"][0]["link"]["state"] == "held");
        // The usage is saved once a second, and over loopback a month's limit passes sooner than that.
        plant.gateway.stop();
        plant.gateway.start_again();
        plant.correct_and_recover();
        plant
    }

    /// Returns the running time from the correction until everything worked.
    fn run_history(&mut self, random: &mut Random) -> Duration {
        self.steps.clear();
        for _ in 0..3 + random.below(4) {
            self.take_step(random);
            self.post_readings();
            self.wait_until_idle();
            if random.below(2) == 0 {
                self.steps.push("pause".to_owned());
                self.skip(PAUSE);
                self.wait_until_idle();
            }
        }
        let recovery = self.correct_and_recover();
        self.assert_nothing_is_lost_or_exceeded();
        recovery
    }

    fn take_step(&mut self, random: &mut Random) {
        let true_ms = self.server_time.true_ms();
        let in_1970_ms = HOUR_MS - true_ms;
        let error_ms = CLOCK_ERRORS_MS.get(random.below(8) as usize).copied().unwrap_or(in_1970_ms);
        let step = match random.below(7) {
            0 => {
                self.device_error_ms = error_ms;
                "device"
            }
            1 | 2 => {
                self.gateway_time.set_clock(true_ms + error_ms);
                "gateway"
            }
            3 | 4 => {
                self.server_time.set_clock(true_ms + error_ms);
                "server"
            }
            5 => {
                self.gateway.kill9();
                self.gateway_time.reboot();
                self.gateway_time.set_clock(true_ms + error_ms);
                self.gateway.start_again();
                "gateway boots"
            }
            _ => {
                self.server.kill9();
                self.server_time.reboot();
                self.server_time.set_clock(true_ms + error_ms);
                let starts = self.server.log().matches("cloud started").count();
                self.server.process.restart();
                self.server.wait_for("to start", RECOVERY_MAX, |server| {
                    server.log().matches("cloud started").count() > starts
                });
                "server boots"
            }
        };
        self.steps.push(format!("{step} {:+} h", error_ms / HOUR_MS));
    }

    /// Sets all clocks right, and lets time pass until everything works. Returns that time.
    fn correct_and_recover(&mut self) -> Duration {
        self.device_error_ms = 0;
        self.gateway_time.synchronize();
        self.server_time.synchronize();
        let corrected = self.server_time.now();
        let posted_ms = self.post_readings();
        loop {
            let is_idle = self.wait_until_idle();
            let elapsed = self.server_time.now() - corrected;
            let Some(fault) = self.find_fault(posted_ms) else { return elapsed };
            assert!(elapsed < RECOVERY_MAX, "{fault}\n{}", self.describe());
            if is_idle {
                self.skip(Duration::from_secs(10).min(RECOVERY_MAX - elapsed));
            }
        }
    }

    /// Describes the first thing that does not work yet. The last readings were posted at `posted_ms`.
    fn find_fault(&self, posted_ms: i64) -> Option<String> {
        let get = |path: &str| self.server.get(path).unwrap_or_default();
        let view = get("/v1/gateways/press-7");
        let has_clock_problem = view["problems"].to_string().contains("clock");
        if view["present"] != true || has_clock_problem {
            return Some(format!("the gateway is shown as {view:#}"));
        }
        let devices = get("/v1/devices?name=oven");
        let is_current = |device: &Value| {
            let series = &device["series"][0];
            let is_near = |time: &Value| {
                time.as_i64().is_some_and(|ms| (posted_ms - 2000..self.server_time.true_ms() + 2000).contains(&ms))
            };
            series["number"] == self.readings as f64 && is_near(&series["at_ms"]) && is_near(&device["seen_ms"])
        };
        let is_clock_blamed = devices["wrong_clocks"] != json!([]) || !devices["clock_jump"].is_null();
        if !is_current(&devices["items"][0]) || !is_current(&devices["items"][1]) || is_clock_blamed {
            return Some(format!("reading {} is from {posted_ms}, but the ovens are {devices}", self.readings));
        }
        // The camera's used-up limit may make the gateway unhealthy.
        let alerts = get("/v1/alerts");
        let is_expected = |alert: &Value| {
            alert["rule"] == "unhealthy" && alert["gateway"] != "" && !alert.to_string().contains("clock")
        };
        if !alerts["items"].as_array().is_some_and(|alerts| alerts.iter().all(is_expected)) {
            return Some(format!("the alerts are {}", alerts["items"]));
        }
        let logs = ["gateways", "logs", "press-7", "--config", self.server.config()];
        let (code, out, err) = run_with_env(binary(), &self.server_time.env(), &logs);
        (code != 0).then(|| format!("a request to the gateway fails: {out}{err}"))
    }

    fn assert_nothing_is_lost_or_exceeded(&self) {
        let export = |device: &str| {
            let request = self.server.agent().get(format!("{}/v1/export?device={device}", self.server.url()));
            let mut response = request.header("authorization", self.server.bearer()).call().unwrap();
            response.body_mut().read_to_string().unwrap().lines().count() as u64 - 1
        };
        assert_eq!([export("oven-plain"), export("oven-timed")], [self.readings; 2], "{}", self.describe());

        // A month is drawn from history's hours alone.
        let start_ms = self.start_ms / HOUR_MS * HOUR_MS;
        let month = time_range(&(start_ms..start_ms + 30 * DAY_MS));
        let chart = self.server.get(&format!("/v1/series?device=oven-plain&{month}")).unwrap();
        assert_eq!(chart["series"][0]["points"][0][1], 1.0, "history has lost the first reading\n{}", self.describe());

        let month_of = |ms| Offset::UTC.to_datetime(jiff::Timestamp::from_millisecond(ms).unwrap()).month();
        let months = if month_of(self.start_ms) == month_of(self.server_time.true_ms()) { 1 } else { 2 };
        let waiting = self.gateway.backlog().unwrap();
        let stored = export("camera");
        assert!(stored <= months * PICTURES_PER_MONTH_MAX, "{stored} pictures have passed\n{}", self.describe());
        // In a new month, pictures may be on their way.
        assert!(months > 1 || stored + waiting >= PICTURES, "{stored} + {waiting} pictures\n{}", self.describe());
    }

    /// Posts a reading with the gateway's time, and one with the oven's. Returns the true time before.
    fn post_readings(&mut self) -> i64 {
        self.readings += 1;
        let true_ms = self.server_time.true_ms();
        let event = |device: &str| {
            let id = self.readings.to_string();
            json!({"specversion": "1.0", "id": id, "source": device, "type": "heat", "data": self.readings})
        };
        let mut timed = event("oven-timed");
        timed["time"] = json!(Timestamp::from_unix_ms(true_ms + self.device_error_ms));
        self.post(&json!([event("oven-plain"), timed]));
        true_ms
    }

    fn post_pictures(&self) {
        let picture = |number: u64| {
            let pixels = STANDARD.encode(noise(number + 1, PICTURE_BYTES));
            json!({"specversion": "1.0", "id": number.to_string(), "source": "camera", "type": "picture", "data": pixels})
        };
        for first in (0..PICTURES).step_by(100) {
            self.post(&(first..first + 100).map(picture).collect());
        }
    }

    fn post(&self, events: &Value) {
        let request = web::post(format!("{}/v1/events", self.gateway.url()));
        request.content_type("application/cloudevents-batch+json").send(events.to_string()).unwrap();
    }

    fn skip(&mut self, time: Duration) {
        self.gateway_time.skip(time);
        self.server_time.skip(time);
    }

    /// Waits a while for a moment in which neither process has work, and returns whether one came.
    ///
    /// Time is skipped only then, so that a busy machine does not use up the five minutes.
    fn wait_until_idle(&self) -> bool {
        let mut idle_samples = 0;
        for _ in 0..100 {
            std::thread::sleep(Duration::from_millis(15));
            let is_idle = [self.gateway.pid(), self.server.pid()].into_iter().flatten().all(is_sleeping);
            idle_samples = if is_idle { idle_samples + 1 } else { 0 };
            if idle_samples == 5 {
                return true;
            }
        }
        false
    }

    fn describe(&self) -> String {
        let steps = self.steps.join(", ");
        format!("after {steps}\ngateway:\n{}\nserver:\n{}", self.gateway.log_tail(), self.server.log_tail())
    }
}

fn is_sleeping(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    states.all(|state| state.contains(") S "))
}
