//! Tests what a gateway without Pulsar accepts, and how `outbox peek`, `export` and `import` show it.

use serde_json::{Value, json};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options};
use crate::support::web;

const BATCH: &str = "application/cloudevents-batch+json";

fn start() -> Gateway {
    Gateway::builder().name("press-7").mqtt("").start()
}

impl Gateway {
    fn post_events(&self, content_type: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
        let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
        let request = agent.post(format!("{}/v1/events", self.url())).header("content-type", content_type);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let mut answer = request.send(body).unwrap();
        (answer.status().as_u16(), answer.body_mut().read_json().unwrap())
    }

    /// Stops the gateway and runs `tidegate outbox …`.
    fn outbox(&mut self, words: &[&str]) -> String {
        self.kill9();
        let (code, out, err) = self.cli(&[&["outbox"], words].concat());
        assert_eq!(code, 0, "{words:?}: {out}{err}");
        out
    }

    fn peek(&mut self, field: &str) -> Value {
        let lines = self.outbox(&["peek", "--json"]);
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()[field].clone()).collect()
    }

    fn import(&mut self, lines: &str) -> String {
        let file = self.path("events.ndjson");
        std::fs::write(&file, lines).unwrap();
        self.outbox(&["import", file.to_str().unwrap()])
    }
}

#[tokio::test]
async fn outbox_peek_shows_text_and_export_keeps_every_byte() {
    let mut gateway = start();
    let mut client = Client::connect(gateway.mqtt, Options::v311("plc")).await;
    for payload in [&b"ON"[..], "21 °C".as_bytes(), b"007", b"12e4", b"21.5", b"{\"t\":\n1}\0", b"\xff"] {
        client.publish_and_wait("plant/press", payload).await;
    }
    assert_eq!(gateway.peek("data"), json!(["ON", "21 °C", "007", "12e4", 21.5, {"t": 1}, null]));
    assert_eq!(gateway.peek("data_base64")[6], "/w==");
    let (exported, mut other) = (gateway.outbox(&["export"]), start());
    assert!(exported.contains(r#""data_base64":"eyJ0IjoKMX0A""#), "{exported}");
    other.import(&exported);
    assert_eq!(other.outbox(&["peek", "--json"]), gateway.outbox(&["peek", "--json"]));
}

#[tokio::test]
async fn flawed_value_in_json_is_accepted_in_every_format_and_keeps_its_bytes() {
    let (mut gateway, data) = (start(), r#"{"a":17.1,"b":nan}"#);
    let event = |id: &str| format!(r#"{{"specversion":"1.0","id":{id},"source":"s","type":"t","data":{data}}}"#);
    for (content_type, body, status) in [
        ("application/json", data.to_owned(), 202),
        ("application/x-ndjson", format!("{data}\n"), 202),
        ("text/plain", data.to_owned(), 202),
        ("application/cloudevents+json", event("\"1\""), 202),
        (BATCH, format!("[{}]", event("\"2\"")), 202),
        (BATCH, format!("[{}]", event("nan")), 400),
        (BATCH, format!("[{}]", event("\"\\ud800\"")), 400),
    ] {
        assert_eq!(gateway.post_events(content_type, &[], &body).0, status, "{body}");
    }
    Client::connect(gateway.mqtt, Options::v311("plc")).await.publish_and_wait("plant/press", data).await;
    assert_eq!(Vec::from_iter(gateway.stop_and_read_events().await.into_iter().map(|event| event.data)), [data; 6]);
    assert_eq!(gateway.peek("data"), json!(vec![json!({"a": 17.1, "b": null}); 6]));
    assert_eq!(gateway.peek("decodeerror"), json!(vec!["NaN or infinity became null"; 6]));
}

#[test]
fn text_plain_body_is_classified_as_json_or_text_by_content() {
    let mut gateway = start();
    for body in ["{\n \"t\": 1\n}\n", "{\"t\":2}\n{\"t\":3}\n", "open", "007", "{broken"] {
        assert_eq!(gateway.post_events("text/plain; charset=utf-8", &[], body).0, 202, "{body}");
    }
    assert_eq!(
        gateway.post_events("text/plain", &[("origin", "http://other.example")], "open").0,
        403,
        "from a web page"
    );
    assert_eq!(gateway.peek("data"), json!([{"t": 1}, {"t": 2}, {"t": 3}, "open", "007", "{broken"]));
}

#[test]
fn http_json_may_have_trailing_zero_byte_or_byte_order_mark() {
    let mut gateway = start();
    let event = r#"{"specversion":"1.0","id":"1","source":"s","type":"t","data":{"t":1}}"#;
    for (content_type, headers, body) in [
        ("application/json", &[][..], "{\"t\":1}\0"),
        ("application/json", &[], "\u{feff}{\"t\":1}"),
        ("application/json", &[("ce-type", "t")], "{\"t\":1}\0"),
        ("application/x-ndjson", &[], "{\"t\":1}\n\0"),
        ("application/cloudevents+json", &[], &format!("{event}\0")),
    ] {
        assert_eq!(gateway.post_events(content_type, headers, body).0, 202, "{body}");
    }
    assert_eq!(gateway.peek("data"), Value::from(vec![json!({"t": 1}); 5]));
}

#[test]
fn empty_cloudevents_batch_is_accepted() {
    assert_eq!(start().post_events(BATCH, &[], "[ ]"), (202, json!({"accepted": 0})));
}

#[test]
fn gateway_replaces_out_of_range_event_times_with_arrival_time() {
    let mut gateway = start();
    let times = ["0001-01-01T00:00:00Z", "2026-01-31T12:00:00Z", "0001-01-01T00:00:00", "9999-12-31T23:59:59Z"];
    let batch =
        json!(times.map(|time| json!({"specversion": "1.0", "id": time, "source": "s", "type": "t", "time": time})));
    let before = Clock::system().unix_ms();
    assert_eq!(gateway.post_events(BATCH, &[], &batch.to_string()).1["accepted"], 4);
    assert_eq!(gateway.post_events(BATCH, &[], &batch.to_string()).1["repeated"], 4);
    assert_eq!(gateway.peek("tgsenttime"), json!([times[0], null, times[2], times[3]]));
    let stored: Vec<Timestamp> = serde_json::from_value(gateway.peek("time")).unwrap();
    assert_eq!(stored[1].to_string(), times[1]);
    assert!(
        [0, 2, 3].iter().all(|i| (before..=Clock::system().unix_ms()).contains(&stored[*i].unix_ms())),
        "{stored:?}"
    );
}

#[test]
fn event_attribute_named_data_is_rejected() {
    let (status, problem) = start().post_events("application/json", &[("ce-type", "t"), ("ce-data", "x")], "{}");
    assert!(status == 400 && problem["detail"].as_str().unwrap().contains("\"data\""), "{problem}");
}
