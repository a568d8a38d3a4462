//! Tests `tidegate devices erase`.

mod databases;
mod files;

use std::ops::Range;

use serde_json::json;

use super::history::{HOUR_MS, MINUTE_MS, now_ms};
use crate::support::site::Site;
use tidegate_common::event::Timestamp;

/// Its name needs escaping in SQL and in JSON.
const METER: &str = r#"anna's \ "meter""#;

/// The readings of [`METER`] and of a pump: one every ten minutes for four hours, with the levels 0 to 23.
struct Readings {
    start_ms: i64,
}

impl Readings {
    const EVENTS: usize = 48;
    /// The levels in [`Self::middle_ms`].
    const MIDDLE: Range<i64> = 3..15;

    fn post(site: &Site) -> Self {
        let readings = Self { start_ms: (now_ms() / HOUR_MS - 6) * HOUR_MS };
        let reading = |device, level| (device, readings.at_ms(level), json!({ "level": level }).to_string());
        site.gateways[0].post_readings((0..24).flat_map(|level| [reading(METER, level), reading("pump", level)]));
        readings
    }

    fn at_ms(&self, level: i64) -> i64 {
        self.start_ms + level * 10 * MINUTE_MS
    }

    /// Returns a range that starts and ends within an hour.
    fn middle_ms(&self) -> Range<i64> {
        self.at_ms(Self::MIDDLE.start)..self.at_ms(Self::MIDDLE.end)
    }

    fn outside_the_middle() -> Vec<i64> {
        (0..24).filter(|level| !Self::MIDDLE.contains(level)).collect()
    }

    /// Erases the middle of the meter. Returns the exit code and standard error.
    fn erase_middle(&self, site: &Site, more: &[&str]) -> (i32, String) {
        let [from, to] =
            [self.middle_ms().start, self.middle_ms().end].map(|ms| Timestamp::from_unix_ms(ms).to_string());
        let command = ["devices", "erase", METER, "--from", &from, "--to", &to, "--reason", "request 41"];
        let (code, _, error) = site.cli(0, &[&command, more].concat());
        (code, error)
    }
}

fn wait_until_done(site: &Site) {
    site.wait(0, "/v1/erasures", |list| {
        let progress = list["items"][0]["progress"].as_array();
        progress.is_some_and(|places| places.iter().all(|place| place["is_done"] == true))
    });
}
