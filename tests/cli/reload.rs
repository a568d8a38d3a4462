//! Tests configuration reloads with the real binary and a real broker. Changes apply on SIGHUP where possible,
//! connections stay open, and no event is lost.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::broker::provision;
use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::{Client, Options};
use crate::support::process::Tidegate;
use crate::support::web;

const SOON: Duration = Duration::from_secs(60);

/// Marks the place in the local configuration from which on the tests replace it.
const MARK: &str = "# replaced below\n";

fn start(rest: &str) -> Gateway {
    Gateway::builder().name("hot").mqtt("").sections(&format!("{MARK}{rest}")).start()
}

impl Gateway {
    /// Replaces what follows [`MARK`], sends SIGHUP and waits for `line` in the log.
    fn reload_with(&mut self, rest: &str, line: &str) {
        let text = std::fs::read_to_string(self.config()).unwrap();
        std::fs::write(self.config(), format!("{}{MARK}{rest}", text.split_once(MARK).unwrap().0)).unwrap();
        self.reload(line);
    }

    fn post_typed(&self, device: &str, ty: &str, n: u32) -> serde_json::Value {
        let url = format!("{}/v1/devices/{device}/events?type={ty}", self.process.url());
        let mut answer =
            web::post(&url).header("content-type", "application/json").send(format!("{{\"n\":{n}}}")).unwrap();
        answer.body_mut().read_json().unwrap()
    }

    fn lane_named(&self, name: &str) -> serde_json::Value {
        let status = self.process.get("/v1/status").unwrap();
        let lanes = status["lanes"].as_array().unwrap();
        lanes.iter().find(|lane| lane["name"] == name).unwrap_or(&serde_json::Value::Null).clone()
    }
}

/// `[[lane]]` and `[uplink]`.
fn config(lanes: &str, url: &str, tenant: &str) -> String {
    format!("{lanes}[uplink]\npulsar = [\"{url}\"]\ntenant = \"{tenant}\"\nretry_max = \"1s\"\n")
}

const ONE: &str = "[[lane]]\nname = \"telemetry\"\n";
const TWO: &str =
    "[[lane]]\nname = \"alarms\"\ntypes = [\"*.alarm\"]\nmqtt = [\"+/alarm\"]\n[[lane]]\nname = \"telemetry\"\n";
/// An address where nothing listens.
const NOWHERE: &str = "pulsar://127.0.0.1:9";
const RELOADED: &str = "configuration reloaded";
const WRONG: &str = "the configuration file is invalid; keeping the previous configuration";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn reload_changes_lanes_mappings_and_uplink_without_dropping_connections() {
    let broker = Broker::shared();
    let tenant = "reload";
    let mut cloud = provision::config_for(&broker, tenant);
    cloud.lanes.push(tidegate_cloud_config::Lane { name: "alarms".into(), ..cloud.lanes[0].clone() });
    provision::provision(&cloud, false).unwrap();
    let url = broker.service_url();
    let topic = |lane: &str| format!("persistent://{tenant}/telemetry/{lane}");

    let mut edge = start(&config(ONE, NOWHERE, tenant));
    let mut client = Client::connect(edge.mqtt, Options::new("stays")).await;
    client.publish_and_wait("d/alarm", "{}").await;
    assert_eq!(edge.post_typed("d", "fire.alarm", 1)["lane"], "telemetry");
    assert_eq!(edge.lane_named("telemetry")["backlog_events"], 2);

    // The backlog goes to the new broker.
    edge.reload_with(&config(ONE, &url, tenant), RELOADED);
    edge.process.wait_drained(SOON);

    // A new lane immediately gets matching events, also from existing connections.
    edge.reload_with(&config(TWO, &url, tenant), RELOADED);
    client.publish_and_wait("d/alarm", "{}").await;
    assert_eq!(edge.post_typed("d", "fire.alarm", 2)["lane"], "alarms");
    assert_eq!(edge.post_typed("d", "reading", 3)["lane"], "telemetry");
    edge.process.wait_drained(SOON);

    // An invalid file changes nothing, and the error is logged.
    edge.reload_with(&config(TWO, &url, tenant).replace("retry_max", "retry_mux"), WRONG);
    assert!(edge.process.log().contains("retry_mux"), "{}", edge.process.log_tail());
    assert_eq!(edge.post_typed("d", "fire.alarm", 4)["lane"], "alarms");

    // Keys that need a restart are logged; the rest takes effect.
    let local = config(TWO, &url, tenant)
        + "[[mapping]]\ntopic = \"local/#\"\nupstream = false\n[outbox]\ndedup_window = \"30s\"\n";
    edge.reload_with(&local, "outbox.dedup_window");
    client.publish_and_wait("local/alarm", "{}").await;
    edge.process.wait_drained(SOON);

    // A removed lane keeps its backlog, also after kill -9.
    edge.reload_with(&config(TWO, NOWHERE, tenant), RELOADED);
    assert_eq!(edge.post_typed("d", "fire.alarm", 5)["lane"], "alarms");
    edge.reload_with(&config(ONE, NOWHERE, tenant), RELOADED);
    assert_eq!(edge.post_typed("d", "fire.alarm", 6)["lane"], "telemetry");
    assert_eq!(edge.lane_named("alarms")["backlog_events"], 1);
    edge.process.kill9();
    edge.process.restart();
    edge.process.wait_ready(SOON);
    assert_eq!(edge.lane_named("alarms")["backlog_events"], 1);
    edge.reload_with(&config(ONE, &url, tenant), RELOADED);
    edge.process.wait_drained(SOON);
    edge.process.terminate(SOON);

    for (lane, events) in [("telemetry", 4), ("alarms", 4)] {
        let counted = count(&url, &topic(lane));
        assert_eq!((counted.messages, counted.distinct, counted.missing), (events, events, 0), "{lane}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mosquitto"]
async fn reload_changes_log_level_and_adds_and_removes_bridge() {
    let mosquitto = Mosquitto::start();
    let mut edge = start("[log]\nlevel = \"warn\"\n");
    assert!(!edge.process.log().contains("edge started"));
    let bridge = |topic: &str| {
        let url = format!("mqtt://127.0.0.1:{}", mosquitto.port());
        format!("[log]\nlevel = \"info\"\n[[bridge]]\nname = \"plc\"\nurl = \"{url}\"\ntopics = [\"{topic}\"]\n")
    };
    edge.reload_with(&bridge("a/#"), RELOADED);
    let connected = |process: &Tidegate| process.get("/v1/status").unwrap()["bridges"]["plc"]["connected"] == true;
    // A bridge is connected before it has subscribed. It records a topic once the broker has granted it.
    let record = edge.path("data/bridges/plc");
    let subscribed = |topic: &str| std::fs::read_to_string(&record).is_ok_and(|text| text.contains(topic));
    edge.process.wait_for("a bridge", SOON, |process| connected(process) && subscribed("a/#"));
    mosquitto.publish(&["-q", "1", "-t", "a/x", "-m", "1"]);
    edge.process.wait_for("an event", SOON, |process| process.backlog() == Some(1));
    edge.reload_with(&bridge("b/#"), RELOADED);
    edge.process.wait_for("the other bridge", SOON, |process| connected(process) && subscribed("b/#"));
    mosquitto.publish(&["-q", "1", "-t", "b/x", "-m", "2"]);
    edge.process.wait_for("an event", SOON, |process| process.backlog() == Some(2));
    edge.reload_with("[log]\nlevel = \"info\"\n", RELOADED);
    let status = edge.process.get("/v1/status").unwrap();
    assert!(status["bridges"].get("plc").is_none(), "{status}");
}

/// Without `identity.mode`, the gateway admits everyone, so no other machine may keep a way in.
#[test]
#[ignore = "needs a network interface"]
fn reload_that_omits_identity_mode_shuts_out_other_machines() {
    // This sends nothing. It only asks for an address of this machine that is not loopback.
    let probe = UdpSocket::bind("0.0.0.0:0").unwrap();
    probe.connect("203.0.113.1:9").unwrap();
    let host = probe.local_addr().unwrap().ip();
    let mut edge = start("");
    let mqtt = SocketAddr::new(host, edge.mqtt.port());
    let http = SocketAddr::new(host, edge.url().rsplit(':').next().unwrap().parse().unwrap());
    edge.edit_config("127.0.0.1", "0.0.0.0");
    edge.edit_config("[http]\n", "[http]\nheader_timeout = \"1h\"\n");
    edge.reload_with("[identity]\nmode = \"required\"\n", RELOADED);
    let post = |mut stream: &TcpStream| {
        let request = "POST /v1/devices/d/events HTTP/1.1\r\nhost: gateway\r\ncontent-length: 2\r\n\r\n{}";
        let mut status = [0; 12];
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut status)).ok()?;
        Some(String::from_utf8_lossy(&status).into_owned())
    };
    let [early_mqtt, early_http] = [mqtt, http].map(|address| TcpStream::connect(address).unwrap());
    assert_eq!(post(&TcpStream::connect(http).unwrap()).unwrap(), "HTTP/1.1 401");

    // An empty file is a mistake, and changes nothing.
    let text = std::fs::read_to_string(edge.config()).unwrap();
    std::fs::write(edge.config(), "").unwrap();
    edge.reload(WRONG);
    assert_eq!(post(&TcpStream::connect(http).unwrap()).unwrap(), "HTTP/1.1 401");

    std::fs::write(edge.config(), text.replace("0.0.0.0", "127.0.0.1")).unwrap();
    edge.reload_with("", RELOADED);
    assert!(TcpStream::connect(http).is_err() && TcpStream::connect(mqtt).is_err());
    assert_eq!(post(&early_http), None);
    let _ = (&early_mqtt).write_all(&Options::new("early").bytes());
    assert!((&early_mqtt).read_exact(&mut [0]).is_err(), "the client has got a CONNACK");
    edge.post_typed("d", "reading", 1);
}
