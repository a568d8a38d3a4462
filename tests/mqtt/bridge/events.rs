//! Tests how bridged messages become events: attributes, QoS levels and retained messages.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::harness::{PATIENCE, extension, start_bridge};
use crate::support::mosquitto::Mosquitto;

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridged_message_becomes_event_according_to_its_topic() {
    let broker = Mosquitto::start();
    let mapping = "[[mapping]]\ntopic = \"plants/{plant}/{device}/#\"\ntype = \"{topic}.{client}\"\n\
                   subject = \"{plant}.{device}\"\ncontent_type = \"text/plain\"\n\
                   [[mapping]]\ntopic = \"noise/#\"\nupstream = false\n";
    let mut gateway = start_bridge(&broker.url(), "", mapping);
    gateway.wait_connected();
    broker.publish(&["-t", "noise/x", "-m", "no", "-q", "1"]);
    broker.publish(&["-t", "devices/press/motor/alarm", "-m", "{\"v\":1}", "-q", "1"]);
    broker.publish(&["-t", "plants/7/press/speed", "-m", "12", "-q", "2"]);
    broker.publish(&["-t", "anything", "-n", "-q", "0"]);
    gateway.wait_stored(3);
    let events = gateway.stop_and_read_events().await;
    assert_eq!(events.len(), 3);
    let [alarm, speed, anything] = &events[..] else { panic!() };
    assert_eq!((alarm.ty.as_str(), alarm.subject.as_deref()), ("motor.alarm", Some("press")));
    assert_eq!((alarm.source.as_str(), &alarm.data[..]), ("/gateways/edge/mqtt/old", &b"{\"v\":1}"[..]));
    assert_eq!(extension(alarm, "mqtttopic"), Some("devices/press/motor/alarm"));
    assert_eq!((speed.ty.as_str(), speed.subject.as_deref()), ("plants.7.press.speed.old", Some("7.press")));
    assert_eq!(speed.datacontenttype.as_deref(), Some("text/plain"));
    assert_eq!((anything.ty.as_str(), anything.subject.as_deref()), ("mqtt.message", Some("anything")));
    assert!(anything.data.is_empty());
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_reads_mqtt_5_cloudevents_and_keeps_invalid_ones_as_data() {
    let broker = Mosquitto::start();
    let mut gateway = start_bridge(&broker.url(), "version = \"5.0\"", "");
    gateway.wait_connected();
    let property = |text: &'static str| text.split(' ').collect::<Vec<_>>();
    let publish = |more: &str, payload: &str| {
        let mut arguments = vec!["-V", "mqttv5", "-q", "1", "-t", "devices/a/t", "-m", payload];
        let owned = more.to_owned().leak();
        arguments.extend(property(owned));
        broker.publish(&arguments);
    };
    publish(
        "-D publish user-property specversion 1.0 -D publish user-property id 7 -D publish user-property site x",
        "1",
    );
    let structured = "-D publish content-type application/cloudevents+json";
    publish(structured, r#"{"specversion":"1.0","id":"8","source":"urn:s","type":"z","data":2}"#);
    publish(structured, "{");
    gateway.wait_stored(3);
    let events = gateway.stop_and_read_events().await;
    let [binary, structured, bad] = &events[..] else { panic!("{events:?}") };
    assert_eq!((binary.id.as_str(), binary.ty.as_str(), extension(binary, "site")), ("7", "t", Some("x")));
    assert_eq!((structured.id.as_str(), structured.ty.as_str(), &structured.data[..]), ("8", "z", &b"2"[..]));
    assert_eq!((bad.ty.as_str(), bad.datacontenttype.as_deref(), &bad.data[..]), ("t", None, &b"{"[..]));
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_3_bridge_stores_retained_message_once() {
    retained("3.1.1").await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_5_bridge_stores_retained_message_once() {
    retained("5.0").await;
}

/// Checks retained messages across restarts, cut connections and a broker that lost its sessions.
async fn retained(version: &str) {
    let mut broker = Mosquitto::start();
    broker.publish(&["-t", "devices/a/mode", "-m", "auto", "-q", "1", "-r"]);
    let mut gateway = start_bridge(&broker.url(), &format!("version = \"{version}\""), "");
    gateway.wait_stored(1);
    for _ in 0..3 {
        assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
        gateway.process.restart();
        gateway.wait_connected();
    }
    broker.stop();
    std::fs::remove_file(broker.dir().join("mosquitto.db")).unwrap();
    broker.restart();
    broker.publish(&["-t", "devices/a/mode", "-m", "auto", "-q", "1", "-r"]);
    let arrived = Instant::now();
    // The first two may both be "auto".
    while gateway.stored() < 3 && arrived.elapsed() < PATIENCE {
        broker.publish(&["-t", "devices/a/mode", "-m", "manual", "-q", "1"]);
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(gateway.bridge_counter("bridge_sessions_lost"), 1, "{}", gateway.process.log_tail());
    let events = gateway.stop_and_read_events().await;
    let times = events.iter().filter(|e| &e.data[..] == b"auto").count();
    // Once as a retained message, and again as a live one if the bridge reconnected before the publisher.
    println!("version {version}: the retained message is there {times} times");
    assert!((1..=2).contains(&times), "{times}");
    assert!(events.iter().any(|e| &e.data[..] == b"manual"));
}

#[test]
#[ignore = "needs mosquitto"]
fn bridge_forwards_remote_messages_to_local_mqtt_subscribers_when_configured() {
    let broker = Mosquitto::start();
    let port = crate::support::ports::free_port();
    let mut gateway = start_bridge(&broker.url(), "local = true", &format!("[mqtt]\nlisten = \"127.0.0.1:{port}\"\n"));
    gateway.wait_connected();
    let subscriber = Command::new("mosquitto_sub")
        .args(["-h", "127.0.0.1", "-p", &port.to_string(), "-t", "devices/#", "-q", "1", "-v", "-C", "1", "-W", "30"])
        .stdout(Stdio::piped())
        .spawn();
    let mut subscriber = subscriber.unwrap();
    while subscriber.try_wait().unwrap().is_none() {
        broker.publish(&["-t", "devices/a/t", "-m", "1", "-q", "1"]);
        std::thread::sleep(Duration::from_millis(100));
    }
    let out = subscriber.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&out.stdout), "devices/a/t 1\n", "{}", gateway.process.log_tail());
}
