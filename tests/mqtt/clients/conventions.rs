//! Tests what devices and brokers of real sites do: `$` topics, tokens as user names, and long-lived sessions.

use std::process::Command;

use tidegate_common::event::Event;

use super::harness::{ClientProcess, PATIENCE, TOKEN, closed_gateway, open_gateway, succeeds};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::{Mosquitto, publish};
use crate::support::python::python;

/// Runs a mosquitto client against the gateway, and returns its exit code and output.
fn run(gateway: &Gateway, program: &str, arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(program);
    command.args(["-h", "127.0.0.1", "-p", &gateway.mqtt.port().to_string()]).args(arguments);
    ClientProcess::start(&mut command, gateway.dir(), program).ends(PATIENCE)
}

fn topic(event: &Event) -> &str {
    event.extensions.iter().find(|(name, _)| name == "mqtttopic").map(|(_, topic)| topic.as_str()).unwrap()
}

/// Waits until the audit log contains `words`, and returns the log.
fn audit_log(gateway: &mut Gateway, words: &str) -> String {
    let path = gateway.path("data/audit/refusals.ndjson");
    let read = || std::fs::read_to_string(&path).unwrap_or_default();
    gateway.process.wait_for("to write the audit log", PATIENCE, |_| read().contains(words));
    read()
}

#[test]
#[ignore = "needs mosquitto"]
fn dollar_topics_are_stored_and_reach_explicit_subscribers() {
    let topics = ["$aws/things/a/shadow/update", "$iothub/twin/PATCH/properties/reported/?$rid=1", "plain"];
    for mappings in ["", "[[mapping]]\ntopic = \"#\""] {
        let mut gateway = open_gateway(mappings);
        for (topic, version) in topics.iter().zip(["mqttv311", "mqttv5", "mqttv311"]) {
            publish(gateway.mqtt.port(), &["-V", version, "-t", topic, "-m", "1", "-q", "1", "-r"], "");
        }
        gateway.wait_stored_exactly(3);
        // Retained messages arrive in the order of their topics, so `$` would come first.
        for (filter, first) in [("$aws/#", topics[0]), ("#", "plain")] {
            let (_, said) = run(&gateway, "mosquitto_sub", &["-t", filter, "-C", "1", "-F", "%t"]);
            assert_eq!(said.trim(), first);
        }
        assert_eq!(gateway.stop_with_events(3).iter().map(topic).collect::<Vec<_>>(), topics);
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn bridge_stores_dollar_prefixed_topics_but_logs_sys_topics_as_reserved() {
    let broker = Mosquitto::start();
    let topics = r#"["$aws/#", "$SYS/broker/version"]"#;
    let mut gateway = open_gateway(&format!("[[bridge]]\nname = \"old\"\nurl = {:?}\ntopics = {topics}", broker.url()));
    gateway.process.wait_for("to subscribe at mosquitto", PATIENCE, |_| broker.log().contains("Sending SUBACK"));
    broker.publish(&["-t", "$aws/rules/a", "-m", "1", "-q", "1"]);
    gateway.process.wait_for("to report $SYS", PATIENCE, |p| p.log().contains("reserved for the gateway"));
    assert_eq!(topic(&gateway.stop_with_events(1)[0]), "$aws/rules/a");
}

/// By default, mosquitto's bridge has a will below `$SYS`.
#[test]
#[ignore = "needs mosquitto"]
fn mosquitto_bridge_connects_with_default_settings() {
    for version in ["mqttv31", "mqttv311"] {
        let mut gateway = open_gateway("");
        let broker = Mosquitto::with(&format!(
            "allow_anonymous true\nconnection up\naddress 127.0.0.1:{}\nremote_clientid old\ntopic plant/# out 1\n\
             bridge_protocol_version {version}\n",
            gateway.mqtt.port()
        ));
        gateway.wait_stored_exactly(1);
        broker.publish(&["-t", "plant/7", "-m", "1", "-q", "1"]);
        gateway.wait_stored_exactly(2);
        // The third event is the will, which the stopping gateway publishes.
        let events = gateway.stop_with_events(2);
        assert_eq!([topic(&events[0]), topic(&events[1])], ["$SYS/broker/connection/old/state", "plant/7"]);
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn gateway_logs_and_counts_mqtt_3_messages_that_it_acknowledges_but_drops() {
    let deep = ["a"; 129].join("/");
    let dropped = [
        ("$SYS/x", "are reserved", "topic"),
        ("devices/other/x", "may not publish", "topic"),
        (&deep, "128 levels", "topic"),
        ("devices/sensor/commands/none/result", "can never be stored", "unfit"),
    ];
    for (topic, why, reason) in dropped {
        let mut gateway = closed_gateway();
        publish(
            gateway.mqtt.port(),
            &["-V", "mqttv311", "-u", "any", "-P", TOKEN, "-t", topic, "-m", "{}", "-q", "1"],
            "",
        );
        gateway.wait_metric(&format!("tidegate_mqtt_refused_total{{reason=\"{reason}\"}}"), 1.0);
        let fate = if why == "may not publish" { "held" } else { "lost" };
        gateway.wait_metric(&format!("tidegate_mqtt_messages_total{{qos=\"1\",fate=\"{fate}\"}}"), 1.0);
        let start = &topic[..topic.len().min(40)];
        let is_logged = |line: &str| line.contains(why) && line.contains(start);
        gateway.process.wait_for("to log the message", PATIENCE, |p| p.log().lines().any(is_logged));
        audit_log(&mut gateway, start);
        assert_eq!(gateway.status()["lanes"][0]["last_seq"], 0);
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn token_sent_as_mqtt_user_name_appears_in_no_log_or_event() {
    let mut gateway = closed_gateway();
    let message = ["-t", "devices/sensor/t", "-m", "1", "-q", "1"];
    let logins: [&[&str]; 4] = [&["-V", "mqttv31"], &["-V", "mqttv5"], &["-P", ""], &["-i", TOKEN]];
    for login in logins {
        publish(gateway.mqtt.port(), &[&message[..], &["-u", TOKEN], login].concat(), "");
    }
    publish(gateway.mqtt.port(), &["-u", TOKEN, "-i", TOKEN, "-t", "forbidden", "-m", "1", "-q", "1"], "");
    // The token has a typo, or comes with a password.
    let denied: [&[&str]; 2] = [&["-u", &TOKEN[..19]], &["-u", TOKEN, "-P", "x"]];
    for login in denied {
        assert_ne!(run(&gateway, "mosquitto_pub", &[&message[..], login].concat()).0, 0);
    }
    let audit = audit_log(&mut gateway, "bad-credential");
    let events = gateway.stop_with_events(4);
    assert_eq!(events[3].source, "/gateways/gate/mqtt/sensor");
    for text in [audit, gateway.process.log(), format!("{events:?}")] {
        assert!(!text.contains(&TOKEN[..6]), "{text}");
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn queued_messages_have_no_dup_flag_after_restart() {
    let mut gateway = open_gateway("");
    let session = ["-d", "-i", "reader", "-c", "-q", "1", "-t", "queue"];
    assert_eq!(run(&gateway, "mosquitto_sub", &[&session[..], &["-E"]].concat()).0, 0);
    publish(gateway.mqtt.port(), &["-t", "queue", "-q", "1", "-l"], "a\nb\nc\n");
    assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
    gateway.process.restart();
    gateway.process.wait_ready(PATIENCE);
    let (_, said) = run(&gateway, "mosquitto_sub", &[&session[..], &["-C", "3"]].concat());
    assert_eq!(said.matches("received PUBLISH (d0, q1").count(), 3, "{said}");
}

#[test]
#[ignore = "needs Python"]
fn mqtt_session_may_last_90_days_by_default() {
    const PAHO: &str = "
import sys, queue, paho.mqtt.client as mqtt
from paho.mqtt.properties import Properties, PacketTypes
asked, granted = Properties(PacketTypes.CONNECT), queue.Queue()
asked.SessionExpiryInterval = 0xFFFFFFFF
client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, 'plant', protocol=5)
client.on_connect = lambda *arguments: granted.put(arguments[-1].SessionExpiryInterval)
client.connect('127.0.0.1', int(sys.argv[1]), properties=asked)
client.loop_start()
days = granted.get() / 86400
assert days == 90, days";
    let gateway = open_gateway("");
    succeeds(Command::new(python()).args(["-c", PAHO, &gateway.mqtt.port().to_string()]), &gateway, "paho");
}
