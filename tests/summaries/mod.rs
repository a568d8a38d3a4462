//! Tests summaries, from raw events on a gateway to charts, exports and the audit.

pub mod crashes;
mod exports;
mod fetch;
mod history;
mod tables;

use serde_json::{Value, json};

use crate::alerts::center::Center;
use crate::support::gateway::Gateway;
use crate::support::{files, web};
use tidegate_common::event::Timestamp;

/// Returns a `[[summary]]` table for the devices `pump-*`.
pub fn table(every: &str) -> String {
    format!("[[summary]]\ndevice = \"pump-*\"\nevery = \"{every}\"\n")
}

pub fn event(device: &str, time_ms: i64, data: &Value) -> Value {
    json!({
        "specversion": "1.0", "id": uuid::Uuid::new_v4().to_string(), "source": "/test", "type": "reading",
        "subject": device, "time": Timestamp::from_unix_ms(time_ms).to_string(), "data": data,
    })
}

/// Sends `events` in batches, which the gateway must accept.
pub fn send(gateway: &Gateway, events: &[Value]) {
    for batch in events.chunks(500) {
        let request = web::post(format!("{}/v1/events", gateway.url()));
        request.header("content-type", "application/cloudevents-batch+json").send(json!(batch).to_string()).unwrap();
    }
}

/// Waits until the events that the server has stored are `wanted`, and returns them.
pub fn wait_stored(center: &mut Center, wanted: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    let dir = center.server.events("telemetry");
    let stored = || files::read_values(&dir).unwrap_or_default();
    center.server.wait_until("/v1/audit", |_| wanted(&stored()));
    stored()
}

pub fn is_summary(event: &Value) -> bool {
    event["type"] == "tidegate.summary"
}
