//! Tests `--dry-run` against the episodes that a gateway has really had.

use serde_json::{Value, json};

use super::center::Center;
use crate::support::random::Random;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

const READINGS: i64 = 120;
const MINUTE_MS: i64 = 60_000;

#[test]
fn dry_run_finds_the_episodes_that_really_happened() {
    let mut center = Center::start();
    let store = center.add_gateway("store", "", "");
    let keys = "--series temp --above -15 --hysteresis 1 --for 30min";
    center.run("devices series set temp --scale 0.1", 0);
    center.run(&format!("alerts set real {keys}"), 0);
    center.wait_lacking("real", &[]);

    // Each device has a reading every 20 minutes. It begins with an episode, and ends cold.
    let start_ms = Clock::system().unix_ms() - (READINGS + 9) * 20 * MINUTE_MS;
    let mut random = Random::from_environment();
    for device in ["a", "b", "c"] {
        let reading = |index: i64| {
            let tenths = match index {
                ..3 => -100,
                READINGS => -200,
                _ => -170 + random.below(50) as i64,
            };
            (device, start_ms + index * 20 * MINUTE_MS, json!({ "temp": tenths }).to_string())
        };
        store.post_readings((0..=READINGS).map(reading));
    }
    // The end of this episode is the last, so it shows that all others are stored.
    let last = [(0, -100), (2, -100), (3, -200)];
    store.post_readings(
        last.map(|(n, temp)| ("last", start_ms + n * 20 * MINUTE_MS, json!({ "temp": temp }).to_string())),
    );
    let mut real = center.wait_ended(1);
    while real.last().unwrap()["device"] != "last" {
        real = center.wait_ended(real.len() + 1);
    }
    center.server.wait_until("/v1/devices", |page| page["total"] == 4);

    let rule = json!({ "name": "tried", "series": "temp", "above": -15, "hysteresis": 1, "for_ms": 30 * MINUTE_MS });
    let run = || {
        let (_, body) =
            center.request(&center.server.token(), "POST", "/v1/alerts/dry-run", &json!({ "rules": [rule] }));
        serde_json::from_str::<Value>(&body).unwrap()
    };
    let events = 3 * (READINGS as u64 + 1) + 3;
    crate::support::wait_for_count("stored events", events - 1, || run()["events"].as_u64().unwrap_or(0));
    let result = run();
    let time_ms = |time: &Value| Timestamp::parse(time.as_str().unwrap()).unwrap().unix_ms();
    let duration_ms = |episode: &Value| time_ms(&episode["until"]) - time_ms(&episode["since"]);
    let outcome = &result["items"][0];
    assert_eq!(outcome["episodes"], real.len(), "{result:#}");
    assert_eq!(outcome["devices"], 4);
    assert_eq!(outcome["total_ms"], real.iter().map(duration_ms).sum::<i64>());
    assert_eq!(outcome["longest"][0]["duration_ms"], real.iter().map(duration_ms).max().unwrap());

    let said = center.run(&format!("alerts set tried {keys} --dry-run"), 0);
    assert!(said.contains(&format!("\ntried  {} ", real.len())) && said.contains("less than a week"));
    assert_eq!(center.server.get("/v1/descriptions").unwrap()["version"], 2);
}
