//! Simulates the demo's freezers. Past and present readings lie on one curve, and the first freezer is thawing.

use std::f64::consts::TAU;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::json;
use tidegate_support::gateway::post_event;
use tidegate_support::http_devices::device_name;

pub const PREFIX: &str = "freezer-";
pub const THAWING: usize = 0;

const GOODS: [&str; 10] =
    ["Fish", "Ice cream", "Vegetable", "Meat", "Bread", "Berry", "Pizza", "Cake", "Poultry", "Soup"];
const POST_INTERVAL: Duration = Duration::from_secs(5);
const PAST_STEP_SECONDS: u64 = 15 * 60;
const PAST_STEPS: u64 = 96;
/// How long the door of the thawing freezer has been open when the demo starts.
const DOOR_OPEN_HOURS: f64 = 1.5;

#[derive(Clone, Copy)]
pub struct Freezers {
    pub count: usize,
    started: Instant,
    started_unix_seconds: u64,
}

impl Freezers {
    pub fn new(count: usize) -> Self {
        #[allow(clippy::disallowed_methods)] // no test sets the demo's time
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { count, started: Instant::now(), started_unix_seconds: now.as_secs() }
    }

    /// Returns the present reading as JSON.
    pub fn reading(self, freezer: usize) -> String {
        let hours = self.started.elapsed().as_secs_f64() / 3600.0;
        json!({ "temperature": temperature(freezer, hours), "door": door(freezer, hours) }).to_string()
    }

    /// Returns the readings of the day before the start as CSV.
    pub fn past(self, freezer: usize) -> String {
        let mut csv = "time,temperature,door\n".to_owned();
        for step in (1..=PAST_STEPS).rev() {
            let seconds_ago = step * PAST_STEP_SECONDS;
            let time = self.started_unix_seconds - seconds_ago;
            let hours = -(seconds_ago as f64) / 3600.0;
            csv += &format!("{time},{},{}\n", temperature(freezer, hours), door(freezer, hours));
        }
        csv
    }

    /// Returns the time of the oldest reading in [`Self::past`].
    pub fn past_start_ms(self) -> u64 {
        (self.started_unix_seconds - PAST_STEPS * PAST_STEP_SECONDS) * 1000
    }

    /// Lets the freezers post in turns until the demo ends.
    pub fn keep_posting(self, url: String) -> Result<(), String> {
        let post = move || {
            for freezer in (0..self.count).cycle() {
                post_event(&url, &id(freezer), None, &self.reading(freezer));
                std::thread::sleep(POST_INTERVAL.div_f64(self.count as f64));
            }
        };
        std::thread::Builder::new().name("freezers".into()).spawn(post).map_err(|e| e.to_string())?;
        Ok(())
    }
}

pub fn id(freezer: usize) -> String {
    device_name(PREFIX, freezer)
}

pub fn name(freezer: usize) -> String {
    format!("{} freezer {}", GOODS[freezer % GOODS.len()], freezer / GOODS.len() + 1)
}

/// Returns for how long the door has been open, `hours` after the demo's start.
fn open_hours(freezer: usize, hours: f64) -> f64 {
    if freezer == THAWING { (hours + DOOR_OPEN_HOURS).max(0.0) } else { 0.0 }
}

fn door(freezer: usize, hours: f64) -> &'static str {
    if open_hours(freezer, hours) > 0.0 { "open" } else { "closed" }
}

/// Returns degrees Celsius: below -18 with a closed door, and up to 16 more with an open one.
fn temperature(freezer: usize, hours: f64) -> f64 {
    let set_point = -20.0 - 0.5 * (freezer % GOODS.len()) as f64;
    let cooling_cycle = 0.8 * (TAU * hours / 3.0 + freezer as f64).sin();
    let warming = 16.0 * (1.0 - (-open_hours(freezer, hours)).exp());
    ((set_point + cooling_cycle + warming) * 10.0).round() / 10.0
}
