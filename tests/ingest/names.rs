//! Tests mappings that take names from fields of the payload: permissions, lanes, bridges and the Dapr API.

use std::net::SocketAddr;

use serde_json::json;
use tidegate_common::event::Event;

use crate::security::identity::harness::{device, start_gateway, token, with_token};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::{Client, Options};
use crate::support::outbox::events_in;
use crate::support::web;

const MAPPINGS: &str = r#"
[[mapping]]
topic = "open"
subject = "{/id}"
verify_subject = false

[[mapping]]
topic = "list"
payload = "json-array"
subject = "{/id}"
series = "{/name?}"

[[mapping]]
topic = "one"
subject = "{/id}"

[[mapping]]
topic = "$dapr/+/one"
subject = "{/id}"
series = "{/name}"
"#;

fn extension<'e>(event: &'e Event, name: &str) -> &'e str {
    event.extensions.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
}

fn names(events: &[Event]) -> Vec<(&str, &str)> {
    events.iter().map(|event| (event.key(), extension(event, "tgseries"))).collect()
}

#[tokio::test]
async fn subject_from_a_field_needs_the_same_permission_as_one_from_a_topic() {
    let devices = device("hub", "publish = [\"#\"]\nspeaks_for = [\"oven\"]");
    let mut gateway = start_gateway("mode = \"required\"", &devices, MAPPINGS);
    let mut client = gateway.client(with_token(Options::v311("hub"), "hub")).await;
    for (topic, payload) in [
        ("one", r#"{"id":"oven"}"#),
        ("one", r#"{"id":"press-7"}"#),
        ("open", r#"{"id":"press-7"}"#),
        ("list", r#"[{"id":"press-7","name":"t"},{"id":"a\u0000b"},{"id":"oven","name":"p"}]"#),
    ] {
        client.publish_and_wait(topic, payload).await;
    }
    for (id, status) in [("press-7", 403), ("oven", 204)] {
        let request = web::post(format!("{}/v1.0/publish/pubsub/one", gateway.url()));
        let request = request.config().http_status_as_error(false).build();
        let request = request.header("authorization", format!("Bearer {}", token("hub")));
        let body = json!({"id": id, "name": "q"}).to_string();
        assert_eq!(request.header("content-type", "application/json").send(body).unwrap().status(), status);
    }
    let events = gateway.stop_and_read_events().await;
    let expected = [
        ("oven", ""),
        ("hub/press-7", ""),
        ("press-7", ""),
        ("hub/press-7", "t"),
        ("hub", ""),
        ("oven", "p"),
        ("oven", "q"),
    ];
    assert_eq!(names(&events), expected);
    assert_eq!(events[4].data, r#"{"id":"a\u0000b"}"#);
    assert!(extension(&events[4], "decodeerror").contains("the field /id is not a printable text"));
    assert!(gateway.process.log().contains("cannot fully decode a payload"), "{}", gateway.process.log_tail());
}

#[tokio::test]
async fn type_from_a_field_chooses_the_lane() {
    let sections = "[[lane]]\nname = \"alarms\"\ntypes = [\"plant.alarm\"]\n[[lane]]\nname = \"telemetry\"\n\
                    [[mapping]]\ntopic = \"plant\"\ntype = \"plant.{/kind}\"\n";
    let mut gateway = Gateway::builder().mqtt("").sections(sections).start();
    let mut client = gateway.client(Options::v311("hub")).await;
    for payload in [r#"{"kind":"alarm"}"#, r#"{"kind":"level"}"#, "{}"] {
        client.publish_and_wait("plant", payload).await;
    }
    let types = |events: Vec<Event>| events.into_iter().map(|event| event.ty).collect::<Vec<_>>();
    assert_eq!(types(gateway.stop_and_read_events().await), ["plant.level", "mqtt.message"]);
    assert_eq!(types(events_in(&gateway.data_dir(), "alarms").await), ["plant.alarm"]);
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridged_messages_are_named_after_their_fields() {
    let broker = Mosquitto::start();
    let sections = format!("{MAPPINGS}[[bridge]]\nname = \"site\"\nurl = \"{}\"\n", broker.url());
    let mut gateway = Gateway::builder().mqtt("").sections(&sections).start();
    gateway.wait_first_subscription("site");
    let mut client = Client::connect(SocketAddr::from(([127, 0, 0, 1], broker.port())), Options::v311("hub")).await;
    client.publish_and_wait("one", r#"{"id":"oven"}"#).await;
    client.publish_and_wait("list", r#"[{"id":7,"name":"t"},{"id":"oven","name":"p"}]"#).await;
    gateway.wait_status("three events", |status| status["lanes"][0]["last_seq"] == 3);
    assert_eq!(names(&gateway.stop_and_read_events().await), [("oven", ""), ("7", "t"), ("oven", "p")]);
}
