//! Tests the decoders for Sparkplug B and Influx line protocol against the real binary.

use std::assert_matches;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tidegate_common::event::Event;
use tidegate_common::sys::hex::to_hex;

use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::{Client, Options, PATIENCE, Reply, duplicate};
use crate::support::web;

const MAPPINGS: &str = "[[mapping]]\ntopic = \"spBv1.0/#\"\npayload = \"sparkplug-b\"\n\
                        [[mapping]]\ntopic = \"lines/#\"\npayload = \"influx\"\n";

/// Defines the alias 1 as the Int16 "Heat".
const BIRTH: &[u8] = b"\x12\x0a\x0a\x04Heat\x10\x01\x20\x02";

/// Has the timestamp 1700000000000, and the value -5 for the alias 1.
const DATA: &[u8] = b"\x08\x80\xd0\x95\xff\xbc\x31\x12\x08\x10\x01\x50\xfb\xff\xff\xff\x0f";

const LINES: &str = "cpu,host=web-1 idle=97.5 1700000000000000001\nmem,host=web-1 free=5i 1700000000000000002\n";

fn start(sections: &str) -> Gateway {
    Gateway::builder().mqtt("").sections(sections).start()
}

impl Gateway {
    fn wait_for_status(&mut self, pointer: &str, value: &Value) {
        self.wait_status(pointer, |status| status.pointer(pointer) == Some(value));
    }

    /// Posts `text/plain`, and returns the status and the body of the response.
    fn post_text(&self, path: &str, header: (&str, &str), body: impl AsRef<[u8]>) -> (u16, String) {
        let request = web::post(format!("{}{path}", self.process.url())).config().http_status_as_error(false).build();
        let request = request.header("content-type", "text/plain; charset=utf-8").header(header.0, header.1);
        let mut response = request.send(body.as_ref()).unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    }
}

const TELEGRAF: (&str, &str) = ("user-agent", "Telegraf");

fn data(event: &Event) -> Value {
    serde_json::from_slice(&event.data).unwrap()
}

fn extension<'e>(event: &'e Event, name: &str) -> Option<&'e str> {
    event.extensions.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn assert_are_lines(events: &[Event]) {
    let found: Vec<_> = events.iter().map(|event| (event.time.unix_ns(), data(event))).collect();
    let cpu = json!({"measurement": "cpu", "tags": {"host": "web-1"}, "fields": {"idle": 97.5}});
    let mem = json!({"measurement": "mem", "tags": {"host": "web-1"}, "fields": {"free": 5}});
    assert_eq!(found, [(1_700_000_000_000_000_001, cpu), (1_700_000_000_000_000_002, mem)]);
}

fn assert_is_heat(event: &Event) {
    assert_eq!(data(event)["metrics"], json!([{"name": "Heat", "alias": 1, "type": "Int16", "value": -5}]));
    assert_eq!((event.time.unix_ms(), extension(event, "decodeerror")), (1_700_000_000_000, None));
}

#[tokio::test]
async fn missed_sparkplug_birth_triggers_one_rebirth_request() {
    let mut gateway = start(MAPPINGS);
    let mut commands = Client::connect(gateway.mqtt, Options::v311("commands")).await;
    commands.subscribe("spBv1.0/g/NCMD/+", 0).await;
    let mut node = Client::connect(gateway.mqtt, Options::v311("node")).await;
    for topic in ["DDATA/n/oven", "DDATA/n/oven", "NDATA/other"] {
        node.publish_and_wait(&format!("spBv1.0/g/{topic}"), DATA).await;
    }
    for expected in ["spBv1.0/g/NCMD/n", "spBv1.0/g/NCMD/other"] {
        let Reply::Publish { topic, payload, .. } = commands.next().await else { panic!("no command") };
        assert!(topic == expected && String::from_utf8_lossy(&payload).contains("Node Control/Rebirth"), "{topic}");
    }
    node.publish_and_wait("spBv1.0/g/DBIRTH/n/oven", BIRTH).await;
    node.publish_and_wait("spBv1.0/g/DDATA/n/oven", DATA).await;
    let events = gateway.stop_and_read_events().await;
    assert_eq!(events.len(), 5);
    assert_eq!(data(&events[0])["metrics"], json!([{"alias": 1, "raw": 4_294_967_291_u32}]));
    assert!(extension(&events[0], "decodeerror").is_some());
    assert_is_heat(&events[4]);
}

#[tokio::test]
async fn gap_in_sparkplug_sequence_is_marked_and_triggers_a_rebirth_request() {
    let mut gateway = start(MAPPINGS);
    let mut node = Client::connect(gateway.mqtt, Options::v311("node")).await;
    let mut commands = Client::connect(gateway.mqtt, Options::v311("commands")).await;
    commands.subscribe("spBv1.0/g/NCMD/n", 0).await;
    for (kind, payload, seq) in [("NBIRTH", BIRTH, 0), ("NDATA", DATA, 5)] {
        node.publish_and_wait(&format!("spBv1.0/g/{kind}/n"), &[payload, &[0x18, seq]].concat()[..]).await;
    }
    let Reply::Publish { payload, .. } = commands.next().await else { panic!("no command") };
    assert!(String::from_utf8_lossy(&payload).contains("Node Control/Rebirth"));
    let events = gateway.stop_and_read_events().await;
    assert_eq!(extension(&events[1], "decodeerror"), Some("messages are missing: seq is 5 instead of 1"));
    assert_eq!(data(&events[1])["metrics"][0]["value"], -5);
}

#[tokio::test]
async fn gateway_is_online_as_sparkplug_primary_host_until_the_key_is_removed() {
    let key = "sparkplug_host = \"scada\"";
    let mut gateway = Gateway::builder().mqtt(key).sections(MAPPINGS).start();
    let mut node = Client::connect(gateway.mqtt, Options::v311("node")).await;
    let mut old_node = Client::connect(gateway.mqtt, Options::v311("old-node")).await;
    node.subscribe("spBv1.0/STATE/scada", 0).await;
    old_node.subscribe("STATE/scada", 0).await;
    for (is_online, word) in [(true, "ONLINE"), (false, "OFFLINE")] {
        if !is_online {
            gateway.edit_config(key, "");
            gateway.signal("HUP");
        }
        let Reply::Publish { payload, .. } = node.next().await else { panic!("no state") };
        let state: Value = serde_json::from_slice(&payload).unwrap();
        assert!(state["online"] == is_online && state["timestamp"].as_u64() > Some(1_700_000_000_000), "{state}");
        assert_matches!(old_node.next().await, Reply::Publish { payload, .. } if payload == word.as_bytes());
    }
    assert_eq!(gateway.stop_and_read_events().await, []);
}

#[tokio::test]
async fn presets_and_mappings_use_the_time_of_the_sender() {
    let presets = ["thingsboard", "chirpstack", "tasmota", "shelly", "zigbee2mqtt"];
    let presets = presets.map(|name| format!("[[mapping]]\npreset = {name:?}\n")).concat();
    let mut gateway = start(&format!("[[mapping]]\ntopic = \"own\"\ntime_field = \"/at/0\"\n{presets}"));
    let mut client = Client::connect(gateway.mqtt, Options::v311("device")).await;
    let messages = [
        ("v1/devices/me/telemetry", r#"{"ts":1767268800000,"values":{"t":1}}"#),
        ("v2/t", r#"[{"ts":1767268800000,"values":{"t":nan}}]"#),
        ("v1/gateway/telemetry", r#"{"oven":[{"ts":1767268800000,"values":{"t":1}}]}"#),
        ("application/1/device/0a/event/up", r#"{"time":"2026-01-01T12:00:00+00:00"}"#),
        ("application/1/device/0a/event/up", r#"{"publishedAt":"2026-01-01T12:00:00Z"}"#),
        ("tele/plug/SENSOR", r#"{"Time":"2026-01-01T13:00:00+01:00"}"#),
        ("stat/plug/STATUS10", r#"{"StatusSNS":{"Time":"2026-01-01T13:00:00+01:00"}}"#),
        ("plug/events/rpc", r#"{"params":{"ts":1767268800.00}}"#),
        ("zigbee2mqtt/door", r#"{"last_seen":1767268800000}"#),
        ("own", r#"{"at":["1767268800"]}"#),
        ("tele/plug/SENSOR", r#"{"Time":"2026-01-01T13:00:00"}"#),
    ];
    for (topic, payload) in messages {
        client.publish_and_wait(topic, payload).await;
    }
    let mut events = gateway.stop_and_read_events().await;
    let local = events.pop().unwrap();
    assert!(
        local.time.unix_ms() > 1_767_272_400_000 && extension(&local, "tgsenttime") == Some("2026-01-01T13:00:00"),
        "{local:?}"
    );
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.time.to_string())), ["2026-01-01T12:00:00Z"; 10]);
}

#[tokio::test]
async fn influxdb_clients_can_probe_and_log_in_with_query_parameters() {
    let dir = tempfile::tempdir().unwrap();
    let (file, hash) = (dir.path().join("devices.toml"), to_hex(&tidegate_identity::secrets::token_hash(b"se cret")));
    std::fs::write(&file, format!("[[device]]\nname = \"radio\"\ntoken_sha256 = [{hash:?}]\n")).unwrap();
    let mut gateway = start(&format!("[identity]\nmode = \"required\"\ndevices_file = {file:?}\n"));
    let ping = ureq::head(format!("{}/ping", gateway.url())).call().unwrap();
    assert!(ping.status() == 204 && ping.headers().contains_key("x-influxdb-version"));
    assert_eq!(gateway.get("/health").unwrap()["status"], "pass");
    for (path, body, status) in [
        ("/query?u=radio&p=se+cret", "q=CREATE+DATABASE+%22rtl%22", 200),
        ("/query?u=radio&p=se+cret&q=SELECT+1", "", 400),
        ("/write?db=rtl&u=radio&p=wrong", "m v=0", 401),
        ("/write?db=rtl&p=se%20cret&u=radio&new=1", "m a=17.1,b=nan", 204),
    ] {
        assert_eq!(gateway.post_text(path, ("authorization", "Token (null)"), body).0, status, "{path}");
    }
    assert!(!gateway.log().contains("cret&"));
    let [event] = &gateway.stop_and_read_events().await[..] else { panic!("not one event") };
    assert_eq!((event.key(), &data(event)["fields"]), ("radio", &json!({"a": 17.1, "b": null})));
    assert!(extension(event, "decodeerror").is_some());
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_decodes_sparkplug_and_influx_and_keeps_aliases_across_kill() {
    let broker = Mosquitto::start();
    let mut gateway = start(&format!("{MAPPINGS}[[bridge]]\nname = \"site\"\nurl = \"{}\"\n", broker.url()));
    gateway.wait_first_subscription("site");
    let mut node = Client::connect(SocketAddr::from(([127, 0, 0, 1], broker.port())), Options::v311("node")).await;
    // The other broker does not send QoS 0 again after the kill.
    node.publish("spBv1.0/g/NBIRTH/n", BIRTH, 0).await;
    gateway.wait_for_status("/lanes/0/last_seq", &json!(1));
    let dir = gateway.data_dir().join("sparkplug");
    let files = || std::fs::read_dir(&dir).into_iter().flatten().flatten();
    let is_saved = || files().any(|file| file.path().extension().is_some_and(|end| end == "json"));
    gateway.process.wait_for("the saved birth", PATIENCE, |_| is_saved());
    gateway.kill_and_restart();
    node.publish_and_wait("spBv1.0/g/NDATA/n", DATA).await;
    node.publish_and_wait("lines/web-1", LINES).await;
    gateway.wait_for_status("/lanes/0/last_seq", &json!(4));
    let events = gateway.stop_and_read_events().await;
    assert_is_heat(&events[1]);
    assert_are_lines(&events[2..]);
}

#[tokio::test]
async fn influx_lines_of_repeated_qos_2_message_are_stored_once() {
    let mut gateway = start(MAPPINGS);
    for round in 0..3 {
        let mut client = Client::connect(gateway.mqtt, Options::new("a").stays()).await;
        let publish = client.publish_bytes("lines/web-1", LINES.as_bytes(), 2, 9);
        let publish = if round > 0 { duplicate(publish) } else { publish };
        client.write(&publish).await;
        assert_matches!(client.next().await, Reply::Pubrec { id: 9, reason: 0 | 0x10, .. });
        if round == 0 {
            gateway.kill_and_restart();
        }
    }
    assert_are_lines(&gateway.stop_and_read_events().await);
}

#[tokio::test]
async fn undecodable_mqtt_message_is_acknowledged_and_stored_unchanged() {
    let mut gateway = start(MAPPINGS);
    let mut client = Client::connect(gateway.mqtt, Options::new("a")).await;
    client.publish_and_wait("spBv1.0/g/NDATA/n", &DATA[..12]).await;
    client.publish_and_wait("lines/a", "21 °C").await;
    assert!(gateway.process.log().contains("cannot fully decode a payload"));
    let events = gateway.stop_and_read_events().await;
    assert_eq!(events.iter().map(|event| &event.data[..]).collect::<Vec<_>>(), [&DATA[..12], "21 °C".as_bytes()]);
    assert!(events.iter().all(|event| extension(event, "decodeerror").is_some()));
}

#[tokio::test]
async fn plain_text_body_becomes_influx_events_only_if_line_protocol() {
    let mut gateway = start("");
    let (status, body) = gateway.post_text("/v1/events", TELEGRAF, LINES);
    assert!(status == 202 && body.contains("\"accepted\":2"), "{status} {body}");
    assert_eq!(
        gateway
            .post_text(
                "/v1/devices/d/events",
                TELEGRAF,
                b"log,host=a s=\"21 \xb0C\" 1700000000000000003\nlog,host=a n=1 1700000000000000004"
            )
            .0,
        202
    );
    assert_eq!(gateway.post_text("/v1/events", TELEGRAF, "door open\nexit code=1\nbye").0, 202);
    let events = gateway.stop_and_read_events().await;
    assert_are_lines(&events[..2]);
    let subjects: Vec<_> = events.iter().map(|event| event.subject.as_deref()).collect();
    assert_eq!(subjects, [Some("web-1"), Some("web-1"), Some("d"), Some("d"), None]);
    assert_eq!(data(&events[2])["fields"]["s"], "21 \u{fffd}C");
    assert!(extension(&events[2], "decodeerror").unwrap().contains("UTF-8"));
    assert_eq!(events[4].data, "door open\nexit code=1\nbye");
}

#[tokio::test]
async fn influxdb_write_endpoints_accept_precision_and_bucket() {
    let mut gateway = start("");
    let token = ("authorization", "Token");
    assert_eq!(gateway.post_text("/write?db=plant&precision=s", TELEGRAF, "m v=1 1700000000").0, 204);
    assert_eq!(gateway.post_text("/api/v2/write?org=&bucket=plant&precision=ms", token, "m v=1 1700000000000").0, 204);
    assert_eq!(gateway.post_text("/write", ("origin", "https://other.example"), "m v=1").0, 403);
    for (path, body, words) in [("/write", "\nm v=", "line 2: expected"), ("/write?precision=d", "m v=1", "precision")]
    {
        let (status, text) = gateway.post_text(path, TELEGRAF, body);
        let error: Value = serde_json::from_str(&text).unwrap();
        assert!(status == 400 && error["error"].as_str().unwrap().contains(words), "{status} {text}");
    }
    let events = gateway.stop_and_read_events().await;
    let found: Vec<_> = events.iter().map(|event| (event.time.unix_ms(), extension(event, "influxbucket"))).collect();
    assert_eq!(found, [(1_700_000_000_000, Some("plant")); 2]);
}

/// Number of costly messages in a flood. Decoding them takes hundreds of times as long as [`assert_others_are_served`].
const FLOOD: u64 = 20;

/// Starts a gateway with one runtime thread, as on a machine with one core.
fn with_one_thread(sections: &str) -> Gateway {
    let mut gateway = start(sections);
    gateway.process.env.push(("TOKIO_WORKER_THREADS", "1"));
    gateway.kill_and_restart();
    gateway
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

/// Returns a Sparkplug payload of about 4 KB that inflates to half a million empty fields.
fn many_fields() -> Vec<u8> {
    let mut body = gzip(&b"\x18\x00".repeat(500_000));
    // The padding keeps the payload within the limit on growth.
    body.resize(4096, 0);
    [&b"\x22\x12SPBV1.0_COMPRESSED\x2a\x80\x20"[..], &body].concat()
}

/// Asserts that a client and `/healthz` get ten answers before the gateway has stored the whole flood.
async fn assert_others_are_served(gateway: &Gateway, mut other: Client) {
    for _ in 0..10 {
        other.publish_and_wait("lines/other", LINES).await;
        web::get(format!("{}/healthz", gateway.process.url())).call().unwrap();
    }
    let stored = || gateway.process.get("/v1/status").unwrap()["lanes"][0]["last_seq"].as_u64().unwrap();
    assert!(stored() < 20 + FLOOD, "the flood came first");
    crate::support::wait_for_count("stored events", 20 + FLOOD - 1, stored);
}

#[tokio::test]
async fn compressed_sparkplug_flood_blocks_no_other_client() {
    let (mut gateway, payload, mut flood) = (with_one_thread(MAPPINGS), many_fields(), Vec::new());
    let other = Client::connect(gateway.mqtt, Options::v311("other")).await;
    for n in 0..FLOOD {
        flood.push(Client::connect(gateway.mqtt, Options::v311(&format!("node-{n}"))).await);
    }
    for client in &mut flood {
        client.publish("spBv1.0/g/NDATA/n", &payload, 1).await;
    }
    assert_others_are_served(&gateway, other).await;
    assert!(gateway.stop_and_read_events().await.iter().all(|event| extension(event, "decodeerror").is_none()));
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridged_compressed_sparkplug_flood_blocks_no_client() {
    let (broker, payload) = (Mosquitto::start(), many_fields());
    let mut gateway = with_one_thread(&format!("{MAPPINGS}[[bridge]]\nname = \"site\"\nurl = \"{}\"\n", broker.url()));
    gateway.wait_first_subscription("site");
    let other = Client::connect(gateway.mqtt, Options::v311("other")).await;
    let mut node = Client::connect(SocketAddr::from(([127, 0, 0, 1], broker.port())), Options::v311("node")).await;
    for _ in 0..FLOOD {
        node.publish_and_wait("spBv1.0/g/NDATA/n", &payload).await;
    }
    assert_others_are_served(&gateway, other).await;
}

#[tokio::test]
async fn flood_of_small_gzip_bodies_blocks_no_other_client() {
    let (gateway, body) = (with_one_thread(MAPPINGS), gzip(("\n".repeat(900_000) + "m v=1").as_bytes()));
    assert!(body.len() < 1024);
    let other = Client::connect(gateway.mqtt, Options::v311("other")).await;
    let address = gateway.process.url().replace("http://", "");
    let head = format!(
        "POST /write HTTP/1.1\r\nhost: {address}\r\ncontent-encoding: gzip\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let mut flood: Vec<_> = (0..FLOOD).map(|_| TcpStream::connect(&address).unwrap()).collect();
    flood.iter_mut().for_each(|stream| stream.write_all(&[head.as_bytes(), &body].concat()).unwrap());
    assert_others_are_served(&gateway, other).await;
}
