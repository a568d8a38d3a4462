//! Tests the sink that publishes events to a real mosquitto.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::history::{eventually, now_ms, start_site};
use crate::support::certificates::certificates;
use crate::support::mosquitto::Mosquitto;
use crate::support::ports::free_port;
use crate::support::site::Site;
use crate::support::size;

const EVENTS_PER_ROUND: u64 = 150;
const PASSWORD: &str = "s3cret";

fn wait_published(site: &Site, events: u64) {
    let audit = site.wait(0, "/v1/audit?sink=mqtt", |audit| audit["totals"]["delivered"] == events);
    assert_eq!(audit["totals"]["missing"], 0);
}

/// Returns whether a connection of the frozen `broker` holds more unread bytes than a ping has.
fn has_unread_messages(broker: &Mosquitto) -> bool {
    let port = format!(":{:04X}", broker.port());
    fs::read_to_string("/proc/net/tcp").unwrap().lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&port) && u64::from_str_radix(fields[4].split_once(':').unwrap().1, 16).unwrap() > 200
    })
}

#[test]
#[ignore = "needs mosquitto"]
fn mqtt_sink_keeps_every_event_and_their_order_through_kills() {
    let mut broker = Mosquitto::with("allow_anonymous true");
    let sink = format!("[[sink]]\nkind = \"mqtt\"\nurl = {:?}\ntopic = \"{{type}}/{{device}}\"\n", broker.url());
    let mut site = start_site("mqtt-sink-kills", &sink);
    let rounds: u64 = size(2, 20);
    // Each event has a device of its own, so that the broker's log tells which it has got.
    let devices: Vec<String> = (0..=rounds * EVENTS_PER_ROUND).map(|number| number.to_string()).collect();
    let post = |site: &Site, devices: &[String]| {
        site.gateways[0].post_readings(devices.iter().map(|device| (device.as_str(), now_ms(), "1".to_owned())));
    };
    post(&site, &devices[..1]);
    wait_published(&site, 1);

    for (round, devices) in (1..).zip(devices[1..].chunks(EVENTS_PER_ROUND as usize)) {
        broker.freeze(true);
        post(&site, devices);
        eventually("messages in flight", || has_unread_messages(&broker));
        if round % 2 == 0 {
            site.clouds[0].kill9();
            site.clouds[0].restart();
        }
        broker.kill9();
        broker.restart();
        wait_published(&site, 1 + round * EVENTS_PER_ROUND);
    }

    let mut seen = BTreeSet::new();
    let topics = broker.received_topics();
    let received = topics.iter().filter_map(|topic| topic.strip_prefix("reading/"));
    assert_eq!(received.clone().filter(|device| seen.insert(*device)).collect::<Vec<_>>(), devices);
    assert_eq!(received.filter(|device| *device == "0").count(), 1, "the sink has started over");
}

/// Starts a broker that wants a certificate and a password, and lets nobody publish. `plain_port` has no TLS.
fn start_strict_broker(plain_port: u16) -> Mosquitto {
    Mosquitto::prepared(|dir| {
        certificates(dir, &["localhost"]);
        let mut command = Command::new("mosquitto_passwd");
        assert!(
            command.args(["-c", "-b"]).arg(dir.join("users")).args(["tidegate", PASSWORD]).status().unwrap().success()
        );
        fs::write(dir.join("password"), PASSWORD).unwrap();
        fs::write(dir.join("acl"), "user tidegate\ntopic read plant/#\n").unwrap();
        format!(
            "certfile {{dir}}/cert.pem\nkeyfile {{dir}}/key.pem\ncafile {{dir}}/ca.pem\nrequire_certificate true\n\
             listener {plain_port} 127.0.0.1\npassword_file {{dir}}/users\nacl_file {{dir}}/acl\npersistence true\n\
             message_size_limit 2000\nmax_packet_size 5000"
        )
    })
}

/// Returns a subscriber whose session outlasts it.
fn subscriber(port: u16) -> Command {
    let mut command = Command::new("mosquitto_sub");
    command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-u", "tidegate", "-P", PASSWORD]);
    command.args(["-c", "-i", "scada", "-q", "1", "-t", "plant/+/+/reading", "-W", "120", "-F", "%t\\t%p"]);
    command
}

/// Returns the topic and the event of each queued message, without repeats, up to that of the device `last`.
fn receive(port: u16) -> Vec<(String, Value)> {
    let mut child = subscriber(port).stdout(Stdio::piped()).spawn().unwrap();
    let mut messages = Vec::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
        let (topic, payload) = line.split_once('\t').unwrap();
        let message = (topic.to_owned(), serde_json::from_str(payload).unwrap());
        if !messages.contains(&message) {
            messages.push(message);
        }
        if topic.contains("/last/") {
            break;
        }
    }
    child.kill().unwrap();
    child.wait().unwrap();
    messages
}

#[test]
#[ignore = "needs mosquitto"]
fn mqtt_sink_waits_for_permission_escapes_names_and_skips_oversized_events() {
    let plain_port = free_port();
    let mut broker = start_strict_broker(plain_port);
    eventually("the subscription", || subscriber(plain_port).arg("-E").status().unwrap().success());
    let [ca, certificate, key, password] =
        ["ca.pem", "gateway.pem", "gateway.key", "password"].map(|name| broker.dir().join(name));
    let url = format!("mqtts://localhost:{}", broker.port());
    let sink = format!(
        "[[sink]]\nkind = \"mqtt\"\nurl = {url:?}\ntopic = \"plant/{{gateway}}/{{device}}/{{type}}\"\nca_file = {ca:?}\n\
         certificate_file = {certificate:?}\nkey_file = {key:?}\nuser_name = \"tidegate\"\npassword_file = {password:?}\n"
    );
    let site = start_site("mqtt-sink-refusals", &sink);
    let text = |bytes| json!("x".repeat(bytes)).to_string();
    site.gateways[0].post_readings([
        ("Kühlraum 1", now_ms(), r#"{"t":-18.5}"#.to_owned()),
        ("above-the-message-limit", now_ms(), text(3000)),
        ("$SYS/+/#/{type}%", now_ms(), text(1)),
        ("above-the-packet-limit", now_ms(), text(6000)),
        ("-", now_ms(), text(1)),
        ("last", now_ms(), text(1)),
    ]);
    site.wait(0, "/v1/status", |status| status["lanes"].to_string().contains("NotAuthorized"));

    broker.stop();
    fs::write(broker.dir().join("acl"), "user tidegate\ntopic readwrite plant/#\n").unwrap();
    broker.restart();
    wait_published(&site, 6);
    let messages = receive(plain_port);
    let topics: Vec<&str> = messages.iter().map(|(topic, _)| topic.as_str()).collect();
    let devices = ["Kühlraum 1", "%24SYS%2F%2B%2F%23%2F%7Btype%7D%25", "%2D", "last"];
    assert_eq!(topics, devices.map(|device| format!("plant/press-7/{device}/reading")));
    site.wait(0, "/v1/audit?sink=files", |audit| audit["totals"]["delivered"] == 6);
    let (_, exported, _) = site.cli(0, &["export", "--device", "Kühlraum*", "--format", "ndjson"]);
    assert_eq!(messages[0].1, serde_json::from_str::<Value>(&exported).unwrap());
    site.clouds[0].wait_metric(r#"tidegate_cloud_refused_total{lane="telemetry",sink="mqtt"}"#, 2.0);

    assert_eq!(site.cli(0, &["devices", "erase", "last", "--reason", "sold", "--yes"]).0, 0);
    assert!(site.get(0, "/v1/erasures")["out_of_reach"].to_string().contains("the MQTT broker of sink mqtt"));
    assert!(site.cli(0, &["doctor"]).1.contains(&format!("{url} is reachable")));
    fs::write(password, "wrong").unwrap();
    assert!(site.cli(0, &["doctor"]).1.contains("cannot connect to the MQTT broker"));
}
