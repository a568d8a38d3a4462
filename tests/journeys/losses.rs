//! A person is told about each loss that a gateway knows of, also after an outage and a restart.

use std::fs;

use serde_json::json;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_support::gateway::{Gateway, post_event};
use tidegate_support::mosquitto::Mosquitto;
use tidegate_support::mqtt::Options;

use crate::plant::{Plant, wait};

const IMPATIENT: &str = "alerts set unhealthy --for 1s";

#[test]
#[ignore = "needs mosquitto"]
fn messages_that_a_bridged_broker_drops_are_notified() {
    let broker = Mosquitto::with("allow_anonymous true\nmax_queued_messages 1000\n");
    let mut plant = Plant::with(&format!("[[bridge]]\nname = \"old\"\nurl = \"{}\"\n", broker.url()));
    let phone = plant.receiver("phone", "text");
    plant.ok(IMPATIENT);
    wait(|| plant.gateway.data_dir().join("bridges/old").exists(), |is_subscribed| *is_subscribed);
    plant.server.stop();
    plant.gateway.stop();
    let publish = |count| broker.publish(&["-t", "devices/a/t", "-m", "1", "-q", "1", "--repeat", count]);
    publish("3000");
    plant.gateway.start_again();
    wait(|| plant.gateway.stored(), |stored| *stored >= 1000);
    // Only the next message shows the gap.
    publish("1");
    wait(|| plant.gateway.stored(), |stored| *stored > 1000);
    plant.gateway.stop();
    plant.server.restart();
    plant.gateway.start_again();

    phone.wait_line("press-7: The broker of bridge old has dropped messages: 2000 did not fit");
    plant.wait_output("gateways list", "The broker of bridge old has dropped messages");
}

#[tokio::test]
async fn one_refused_request_is_no_problem() {
    let mut plant = Plant::start();
    assert_eq!(post_event(&plant.gateway.url(), "sensor-1", None, "{"), Some(400));
    let mut device = plant.gateway.client(Options::v311("sensor-2")).await;
    device.publish_and_wait("$SYS/reserved", "1").await;
    plant
        .gateway
        .wait_status("to report the MQTT message", |status| status["problems"].to_string().contains("MQTT messages"));
    assert!(!plant.gateway.status()["problems"].to_string().contains("HTTP requests"));
}

#[tokio::test]
async fn rejected_data_is_notified_after_an_outage_and_a_kill() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok(IMPATIENT);
    plant.server.stop();
    for _ in 0..5 {
        assert_eq!(post_event(&plant.gateway.url(), "sensor-1", None, "{"), Some(400));
    }
    let mut device = plant.gateway.client(Options::v311("sensor-2")).await;
    device.publish_and_wait("$SYS/reserved", "1").await;
    let file = plant.gateway.data_dir().join("losses");
    wait(|| fs::read_to_string(&file).unwrap_or_default(), |saved| saved.contains("mqtt") && saved.contains("http"));
    plant.gateway.kill9();
    plant.server.restart();
    plant.gateway.start_again();

    phone.wait_line("press-7: HTTP requests with events were not stored: the gateway rejected 5 ");
    phone.wait_line("press-7: MQTT messages were not stored: the gateway rejected 1 ");
}

#[tokio::test]
async fn refused_messages_are_held_until_they_are_allowed() {
    const CLOSED: &str = "[identity]\nmode = 'required'\nsubscribe = ['plant/#']\n";
    const ALLOWED: &str = "publish = ['plant/#']\n[[mapping]]\ntopic = 'plant/{device}'\ntype = 'power'\n";
    let mut plant = Plant::start();
    plant.push(CLOSED);
    let token = plant.ok("devices add plug --group plant-7 --wait");
    let login =
        |client| Options { user: Some("plug".into()), password: Some(token.clone().into()), ..Options::v311(client) };
    let mut display = plant.gateway.client(login("display").stays()).await;
    display.subscribe("plant/#", 1).await;
    let mut plug = plant.gateway.client(login("plug")).await;
    plug.publish_and_wait("$SYS/reserved", "1").await;
    plug.publish_and_wait("never/allowed", "1").await;
    for number in 0..20 {
        plug.publish_and_wait("plant/plug", json!({ "n": number }).to_string()).await;
    }
    plant.gateway.kill9();
    let killed_ms = Clock::system().unix_ms();
    plant.gateway.start_again();
    plant.wait_output("audit", "press-7 _refused 22 0 1 invalid 21 0 0");
    plant.fails("audit", "21 acknowledged messages were refused, and are held");

    plant.push(&format!("{CLOSED}{ALLOWED}"));
    let events = plant.wait_events("plug", 20);
    for (number, event) in events.iter().enumerate() {
        assert_eq!((&event["data"]["n"], &event["type"]), (&json!(number), &json!("power")), "{event}");
        assert!(event.to_string().contains(r#""tgheld":"true""#), "{event}");
        assert!(Timestamp::parse(event["time"].as_str().unwrap()).unwrap().unix_ms() <= killed_ms, "{event}");
    }
    // A start also brings the next report forward.
    plant.gateway.kill9();
    plant.gateway.start_again();
    let mut display = plant.gateway.client(login("display").stays()).await;
    plant.gateway.client(login("plug")).await.publish_and_wait("plant/plug", "live").await;
    assert_eq!(display.next().await.payload(), b"live");

    plant.wait_output("audit", "press-7 _refused 2 0 1 invalid 1 0 0");
    plant.ok("audit press-7 --accept --reason mistyped");
    plant.wait_success("audit");
    assert!(plant.ok("audit").contains("press-7 has acknowledged 1 MQTT message(s) that it has then dropped"));
    assert_eq!(plant.wait_events("plug", 21).len(), 21);
}

#[tokio::test]
async fn message_that_a_bridge_rejects_counts_in_the_audit() {
    let old_broker = Gateway::builder().mqtt("").start();
    let bridge = format!("[[bridge]]\nname = 'old'\nurl = 'mqtt://{}'\ntopics = ['plant/#']\n", old_broker.mqtt);
    let plant = Plant::with(&format!("{bridge}[[mapping]]\ntopic = 'plant/#'\npayload = 'cloudevents'\n"));
    wait(|| plant.gateway.data_dir().join("bridges/old").exists(), |is_subscribed| *is_subscribed);
    old_broker.client(Options::v311("oven")).await.publish_and_wait("plant/oven", "no event").await;
    plant.wait_output("audit", "press-7 _refused 1 0 1 bridged");
}
