//! A device uploads the readings that it has stored.

use serde_json::{Value, json};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_support::mqtt::Options;
use tidegate_support::web;

use crate::plant::Plant;

const WARM: &str = "[[alert]]\nname = 'warm'\nseries = 'temp'\nabove = -15\ntopic = 'siren'";
const HOUR_MS: i64 = 3_600_000;

/// Posts one batch of the freezer, with a reading every ten minutes from `start_ms` on.
fn upload(plant: &Plant, start_ms: i64, temps: &[i32]) {
    let times_ms = (start_ms..).step_by(600_000);
    let event = |(temp, time_ms): (&i32, i64)| {
        json!({
            "specversion": "1.0", "id": format!("{time_ms}{temp}"), "source": "/freezer", "type": "reading",
            "subject": "freezer", "time": Timestamp::from_unix_ms(time_ms), "data": { "temp": temp },
        })
    };
    let batch: Value = temps.iter().zip(times_ms).map(event).collect();
    let request = web::post(format!("{}/v1/events", plant.gateway.url()));
    request.content_type("application/cloudevents-batch+json").send(batch.to_string()).unwrap();
}

/// Waits until `count` readings of the freezer are stored beside its one episode.
fn wait_readings(plant: &Plant, count: usize) -> Vec<Value> {
    let mut events = plant.wait_events("freezer", count + 1);
    events.retain(|event| event["type"] != "tidegate.episode");
    events
}

#[tokio::test]
async fn old_cold_readings_leave_the_siren_on() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.push(&format!("{WARM}\n[[alert]]\nname = 'wet'\nseries = 'leak'\nabove = 0"));
    plant.post("freezer", json!({ "temp": -5 }));
    let old_ms = Clock::system().unix_ms() - 2 * HOUR_MS;
    upload(&plant, old_ms, &[-20]);
    upload(&plant, old_ms, &[-21]);

    // Events are judged in order, so this alert shows that the batches were.
    plant.post("floor", json!({ "leak": 1 }));
    phone.wait_line("WARNING wet");
    assert_eq!(phone.lines("RESOLVED"), [""; 0]);
    let mut siren = plant.gateway.client(Options::new("siren")).await;
    siren.subscribe("siren", 0).await;
    assert_eq!(siren.next().await.payload(), b"ON");
}

#[tokio::test]
async fn field_time_dates_a_reading_on_every_transport() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.push(&format!("{WARM}\n[[alert]]\nname = 'wet'\nseries = 'leak'\nabove = 0"));
    plant.post("freezer", json!({ "temp": 5 }));
    let old_ms = Clock::system().unix_ms() - 8 * HOUR_MS;
    let times = [0, 1, 2].map(|hours| Timestamp::from_unix_ms(old_ms + hours * HOUR_MS).to_string());
    let [as_json, as_line, over_mqtt] = times.clone().map(|time| json!({ "time": time, "temp": -20 }));
    plant.post("freezer", as_json);
    let request = web::post(format!("{}/v1/devices/freezer/events", plant.gateway.url()));
    request.content_type("application/x-ndjson").send(as_line.to_string()).unwrap();
    let mut logger = plant.gateway.client(Options::v311("freezer")).await;
    logger.publish_and_wait("devices/freezer", over_mqtt.to_string()).await;

    // Events are judged in order, so this alert shows that the old ones were.
    plant.post("floor", json!({ "leak": 1 }));
    phone.wait_line("WARNING wet");
    assert_eq!(phone.lines("RESOLVED"), [""; 0]);
    let stored: Vec<Value> = wait_readings(&plant, 4).iter().map(|event| event["time"].clone()).collect();
    assert!(times.iter().all(|time| stored.contains(&json!(time))), "{stored:?}");
}

#[tokio::test]
async fn old_reading_ends_no_alert_however_its_time_is_spelled() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.push(&format!("{WARM}\n[[alert]]\nname = 'wet'\nseries = 'leak'\nabove = 0"));
    let now_ms = Clock::system().unix_ms();
    let local = |unix_ms: i64| Timestamp::from_unix_ms(unix_ms + 9 * HOUR_MS).to_string().replace('Z', "");
    plant.post("freezer", json!({ "Time": local(now_ms), "temp": 5 }));
    let mut logger = plant.gateway.client(Options::v311("freezer")).await;
    for (hours, key) in [(8, "ts"), (6, "timestamp"), (4, "Time")] {
        let reading = |unix_ms: i64| {
            let time = if key == "Time" { json!(local(unix_ms)) } else { json!(unix_ms / 1000) };
            json!({ key: time, "temp": -20 })
        };
        plant.post("freezer", reading(now_ms - hours * HOUR_MS));
        logger.publish_and_wait("devices/freezer", reading(now_ms - (hours - 1) * HOUR_MS).to_string()).await;
    }

    // Events are judged in order, so this alert shows that the old ones were.
    plant.post("floor", json!({ "leak": 1 }));
    phone.wait_line("WARNING wet");
    assert_eq!(phone.lines("RESOLVED"), [""; 0]);
    let age_ms = |event: &Value| now_ms - Timestamp::parse(event["time"].as_str().unwrap()).unwrap().unix_ms();
    let hours = |event: &Value| (age_ms(event) + HOUR_MS / 2) / HOUR_MS;
    let mut ages: Vec<i64> = wait_readings(&plant, 7).iter().map(hours).collect();
    ages.sort_unstable();
    assert_eq!(ages, [0, 3, 4, 5, 6, 7, 8]);
}

#[tokio::test]
async fn episodes_of_a_buffer_reach_the_person_beside_the_live_alert() {
    let plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.push(WARM);
    plant.post("freezer", json!({ "temp": -5 }));
    upload(&plant, Clock::system().unix_ms() - 2 * HOUR_MS, &[-20, -9, -7, -20, -3, -20]);
    for worst in ["temp is -7", "temp is -3"] {
        let line = phone.wait_line(worst);
        assert!(line.contains("EARLIER warm"), "{line}");
    }
    assert_eq!(phone.lines("RESOLVED"), [""; 0]);
    plant.wait_output("alerts", "temp is -5");

    let mut panel = plant.gateway.client(Options::new("panel")).await;
    panel.subscribe("$SYS/tidegate/alerts/local/#", 0).await;
    assert!(String::from_utf8_lossy(panel.next().await.payload()).contains("firing"));
}

#[test]
fn dry_run_leaves_out_the_episodes_of_former_years() {
    let plant = Plant::start();
    upload(&plant, Clock::system().unix_ms() - 3 * 365 * 24 * HOUR_MS, &[-5, -20, -5, -20]);
    plant.wait_output("alerts set warm --series temp --above -15 --dry-run", "arrived this week but are older: 2");
}
