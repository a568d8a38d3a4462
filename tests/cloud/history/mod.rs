//! Tests history, alerts, exports and retention of a running cloud.

mod alerts;
mod descriptions;
mod exports;
mod names;
mod retention;
mod senml;
mod step_exports;
mod unreadable_state;

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::gateway::Gateway;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

const HOUR_MS: i64 = 3_600_000;

/// Starts a cloud and the gateway `press-7`. `sink` has more keys of the files sink, and may go on with other sections.
fn start_site(tenant: &str, sink: &str) -> Site {
    let sink = &format!("commit_after = \"50ms\"\n{sink}");
    let mut site = Site::with_cloud(Broker::shared(), tenant, CloudOptions { sink, ..CloudOptions::default() });
    site.add_gateway("press-7", "20s", "");
    site
}

pub fn now_ms() -> i64 {
    Clock::system().unix_ms()
}

pub fn eventually(what: &str, mut is_done: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is_done() {
        assert!(begun.elapsed() < PATIENCE, "still waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Gateway {
    /// Posts an event for each device, time and JSON text, and returns once they are on the gateway's disk.
    pub fn post_readings<'d>(&self, readings: impl IntoIterator<Item = (&'d str, i64, String)>) {
        let event = |(device, at_ms, data): (&str, i64, String)| {
            let (time, id) = (Timestamp::from_unix_ms(at_ms), tidegate_common::sys::random::hex16());
            let head = format!(r#""specversion":"1.0","id":"{id}","source":"/test","type":"reading","time":"{time}""#);
            format!(r#"{{{head},"subject":{},"data":{data}}}"#, json!(device))
        };
        for batch in readings.into_iter().map(event).collect::<Vec<_>>().chunks(200) {
            let request = ureq::post(format!("{}/v1/events", self.url()));
            let request = request.header("content-type", "application/cloudevents-batch+json");
            assert_eq!(request.send(format!("[{}]", batch.join(","))).unwrap().status(), 202);
        }
    }
}

impl Site {
    /// Waits until history has read `events` stored events.
    fn wait_history(&self, events: usize) {
        self.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"] == events);
        let stored_ms = now_ms();
        self.wait(0, "/v1/devices", |page: &Value| page["complete_ms"].as_i64() > Some(stored_ms));
    }
}
