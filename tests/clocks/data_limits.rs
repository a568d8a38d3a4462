//! Tests that the data limits hold on a board that boots with the date of its image.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::broker::provision::{config_for, provision};
use crate::support::broker::Broker;
use crate::support::gateway::{Gateway, zone_far_from_midnight};
use crate::support::models::noise;
use crate::support::running_time::RunningTime;
use crate::support::site::PATIENCE;
use crate::support::web;

const DAY: Duration = Duration::from_secs(86_400);

/// Stores events that compress to about 1.5 MB.
fn fill(gateway: &Gateway) {
    for batch in 0..15 {
        let event = |n: u64| {
            let data = STANDARD.encode(noise(batch * 100 + n + 1, 1000));
            json!({ "specversion": "1.0", "id": format!("{batch}.{n}"), "source": "/a", "type": "b", "data": data })
        };
        let request = web::post(format!("{}/v1/events", gateway.url()));
        let request = request.header("content-type", "application/cloudevents-batch+json");
        request.send((0..100).map(event).collect::<Value>().to_string()).unwrap();
    }
}

fn is_paused(status: &Value) -> bool {
    status["lanes"][0]["link"]["state"] == "held"
}

#[test]
fn boots_with_a_stale_date_do_not_restart_the_monthly_limit() {
    let broker = Broker::embedded();
    provision(&config_for(&broker, "limited"), false).unwrap();
    let builder = Gateway::builder().uplink(&broker.service_url(), "limited");
    let mut gateway = builder.sections("#limit").start();
    gateway.stop();
    gateway.edit_config("#limit", "max_per_month = \"1MiB\"");
    let mut time = RunningTime::build();
    gateway.env.extend(time.env());
    gateway.env.push(("TZ", zone_far_from_midnight()));
    let image_ms = time.true_ms();
    time.skip(100 * DAY);
    time.synchronize();
    gateway.start_again();
    fill(&gateway);
    gateway.wait_status("to pause", is_paused);

    for _ in 0..3 {
        gateway.stop();
        time.reboot();
        time.set_clock(image_ms);
        gateway.start_again();
        gateway.wait_status("to pause", is_paused);
        let used = gateway.status()["traffic"]["wire_bytes_month"].as_u64();
        time.synchronize();
        let status = gateway.status();
        assert!(status["traffic"]["wire_bytes_month"].as_u64() >= used, "{used:?} before, and now {status:#}");
        assert_eq!(status["traffic"]["wire_bytes"], 0);
    }

    let backlog = gateway.backlog().unwrap();
    time.skip(31 * DAY);
    gateway.wait_for("to deliver in the next month", PATIENCE, |process| {
        process.backlog().is_some_and(|left| left < backlog)
    });
}
