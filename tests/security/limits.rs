//! Tests that a client that is refused for a limit shows up in the log, the metrics and `tidegate doctor`.

use std::path::Path;

use serde_json::Value;
use tidegate_fleet::artifact::Sha256Digest;
use tokio::net::TcpStream;

use crate::security::identity::harness::{
    Http, SOON, bearer, binary, closed_gateway, device, eventually, publish, start_gateway, with_password, with_token,
};
use crate::support::mqtt::{Client, Options};
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, run};

const WALL: &str = "authorization: Bearer wall\r\n";
const STALE: &str = "authorization: Bearer stale\r\n";

fn lines_about(process: &Tidegate, limit: &str) -> Vec<String> {
    let is_about = |line: &&str| line.contains("because a limit is reached") && line.contains(&format!("\"{limit}\""));
    process.log().lines().filter(is_about).map(String::from).collect()
}

/// Returns the warnings of `tidegate doctor` about limits.
fn doctor(process: &Tidegate) -> Vec<Value> {
    let (_, out, err) = run(binary(), &["doctor", "--json", "--config", process.config()]);
    let report: Value = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out}{err}"));
    let is_warning = |finding: &&Value| finding["check"] == "limits" && finding["level"] == "warning";
    report["findings"].as_array().unwrap().iter().filter(is_warning).cloned().collect()
}

fn counted(process: &Tidegate, limit: &str) -> f64 {
    process.metric(&format!("tidegate_limit_refused_total{{limit=\"{limit}\"}}"))
}

/// Asserts that the log and the doctor name each limit with its client, and tell which key to change.
fn assert_told(process: &Tidegate, refused: &[(&str, &str)]) {
    for (limit, client) in refused {
        let is_logged = lines_about(process, limit).iter().any(|line| line.contains(client));
        assert!(is_logged, "{client} is not logged for {limit}: {}", process.log_tail());
    }
    let found = doctor(process);
    for (limit, client) in refused {
        let has = |finding: &Value, field: &str, text: &str| finding[field].as_str().unwrap().contains(text);
        let finding = found.iter().find(|finding| has(finding, "what", &format!("({limit})")));
        let finding = finding.unwrap_or_else(|| panic!("the doctor does not name {limit}: {found:#?}"));
        assert!(has(finding, "why", client) && (has(finding, "do", limit) || !limit.contains('.')), "{finding}");
    }
    assert_eq!(found.len(), refused.len(), "{found:#?}");
}

/// Like [`assert_told`], and also asserts that each limit is counted.
fn assert_reported(process: &mut Tidegate, refused: &[(&str, &str)]) {
    for (limit, _) in refused {
        assert!(process.metrics().contains("tidegate_limit_refused_total"), "there is no metric");
        // A connection can end before its refusal is reported.
        process.wait_for(&format!("to log {limit}"), SOON, |process| !lines_about(process, limit).is_empty());
        assert!(counted(process, limit) >= 1.0, "{limit}");
    }
    assert_told(process, refused);
}

fn address(process: &Tidegate) -> String {
    process.url().replace("http://", "")
}

/// Sends a GET on a new connection and returns the status and the body.
async fn get(process: &Tidegate, path: &str, headers: &str) -> (u16, String) {
    let mut http = Http::over(TcpStream::connect(address(process)).await.unwrap());
    let answer = http.call(&format!("GET {path}"), headers, "").await;
    (answer.status, answer.body)
}

/// Starts a cloud without a broker. `wall` is the token of its only operator.
fn cloud(dir: &Path, http: &str) -> Tidegate {
    let (operators, hash) = (dir.join("operators.toml"), Sha256Digest::of(b"wall"));
    std::fs::write(&operators, format!("wall = {{ role = \"viewer\", token = \"{hash}\" }}\n")).unwrap();
    let (port, events) = (free_port(), dir.join("events"));
    let config = format!(
        "{http}\nanonymous_view = false\n[pulsar]\nservice = \"pulsar://127.0.0.1:{port}\"\nadmin = \"http://127.0.0.1:{port}\"\n\
         [control]\noperators_file = {operators:?}\n[[sink]]\nkind = \"files\"\ndir = {events:?}\n"
    );
    let mut process = Tidegate::start(binary(), "cloud", dir, &config);
    process.wait_for("to listen", SOON, |process| process.get("/healthz").is_some());
    process
}

/// Waits until the copy for the doctor has all `limits`.
fn wait_for_file(process: &mut Tidegate, dir: &Path, limits: &[&str]) {
    let has_all = |_: &Tidegate| {
        let text = std::fs::read_to_string(dir.join("refused.json")).unwrap_or_default();
        limits.iter().all(|limit| text.contains(&format!("\"{limit}\"")))
    };
    process.wait_for("to write refused.json", SOON, has_all);
}

#[tokio::test(flavor = "multi_thread")]
async fn per_device_connection_limit_shows_in_log_metrics_and_doctor() {
    let mut gateway = closed_gateway(&device("fleet", ""));
    assert_eq!(doctor(&gateway.process), Vec::<Value>::new());
    let mut clients = Vec::new();
    for n in 0..16 {
        clients.push(gateway.client(with_token(Options::new(&format!("c{n}")), "fleet")).await);
    }
    for _ in 0..20 {
        assert_eq!(gateway.connack(with_token(Options::new("c16"), "fleet")).await, 0x97);
    }
    assert_eq!(gateway.post("fleet", &bearer("fleet")).await.status, 429);
    assert_reported(&mut gateway.process, &[("identity.max_connections", "fleet at 127.0.0.1")]);
    assert_eq!(counted(&gateway.process, "identity.max_connections"), 21.0);
    assert_eq!(lines_about(&gateway.process, "identity.max_connections").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_reports_each_exceeded_http_limit_with_the_client_address() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!(
        "max_body = \"4KiB\"\nmax_batch = 2\n[gateway]\nid = \"gate\"\ndata_dir = {:?}\n[state]\n\
         max_bytes = \"64KiB\"\n[commands]\nmax_waiting = 1\n[identity]\nmode = \"open\"\n",
        dir.path().join("data")
    );
    let mut process = Tidegate::start(binary(), "edge", dir.path(), &config);
    process.wait_ready(SOON);
    let (large, padding) = (format!("\"{}\"", "x".repeat(5000)), "x-padding: x\r\n".repeat(200));
    // Each key counts as more than 256 bytes, so the store holds these once but not twice.
    let entries = |prefix: &str| {
        let entries = (0..140).map(|n| serde_json::json!({ "key": format!("{prefix}{n}"), "value": 1 }));
        entries.collect::<serde_json::Value>().to_string()
    };
    for (head, headers, body, status) in [
        ("POST /v1/devices/a/events", "", large.as_str(), 413),
        ("POST /v1/devices/a/events", "content-type: application/x-ndjson\r\n", "{}\n{}\n{}\n", 413),
        ("POST /v1.0/state/store", "", entries("a").as_str(), 204),
        ("POST /v1.0/state/store", "", entries("b").as_str(), 507),
        ("POST /v1/devices/a/commands", "", r#"{"name":"stop"}"#, 201),
        ("POST /v1/devices/a/commands", "", r#"{"name":"stop"}"#, 429),
        ("GET /healthz", padding.as_str(), "", 431),
    ] {
        let answer = Http::over(TcpStream::connect(address(&process)).await.unwrap()).call(head, headers, body).await;
        assert_eq!(answer.status, status, "{head}: {answer:?}");
    }
    let limits = ["http.max_body", "http.max_batch", "state.max_bytes", "commands.max_waiting", "http-head"];
    assert_reported(&mut process, &limits.map(|limit| (limit, "127.0.0.1")));
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_reports_each_exceeded_mqtt_limit_with_the_affected_client() {
    let (dir, mqtt) = (tempfile::tempdir().unwrap(), std::net::SocketAddr::from(([127, 0, 0, 1], free_port())));
    let config = format!(
        "[gateway]\nid = \"gate\"\ndata_dir = {:?}\n[mqtt]\nlisten = \"{mqtt}\"\nmax_packet = \"4KiB\"\nmax_queued = 1\n\
         max_retained_bytes = 400\n",
        dir.path().join("data")
    );
    let mut process = Tidegate::start(binary(), "edge", dir.path(), &config);
    process.wait_ready(SOON);
    let connect = |options| Client::connect(mqtt, options);
    let mut sleeper = connect(Options::v311("sleeper").stays()).await;
    sleeper.subscribe("news/#", 1).await;
    sleeper.disconnect().await;
    // MQTT 3.1.1 acknowledges all of these, so the client learns nothing.
    let mut sender = connect(Options::v311("sender")).await;
    for topic in ["news/a", "news/b"] {
        let id = sender.retain(topic, "1").await;
        sender.puback(id).await;
    }
    sender.publish_and_wait("large", vec![b'x'; 5000]).await;
    sender.publish_and_wait(&"a/".repeat(200), "1").await;
    let refused = [
        ("mqtt.max_queued", "sleeper"),
        ("mqtt.max_retained_bytes", "sender"),
        ("mqtt.max_packet", "127.0.0.1"),
        ("mqtt-fields", "sender"),
    ];
    assert_reported(&mut process, &refused);
}

#[tokio::test(flavor = "multi_thread")]
async fn login_lockout_and_quota_throttling_are_reported() {
    let devices = device("slow", "max_events_per_second = 1") + &device("typo", "");
    let mut gateway = start_gateway("mode = \"required\"\nlockout_after = 1", &devices, "");
    let mut slow = gateway.client(with_token(Options::v311("slow"), "slow")).await;
    let both = [1, 2].map(|id| slow.publish_bytes("devices/slow/t", b"1", 1, id)).concat();
    slow.write(&both).await;
    slow.puback(1).await;
    let wrong = || with_password(Options::new("typo"), "typo", "wrong");
    eventually("a lockout", async || gateway.connack(wrong()).await == 0x9F).await;
    let refused = [("identity.max_events_per_second", "slow at"), ("identity.lockout_after", "typo at")];
    assert_reported(&mut gateway.process, &refused);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_influx_line_of_an_mqtt_message_counts_toward_the_quota() {
    let mapping = "[[mapping]]\ntopic = \"devices/+/influx\"\npayload = \"influx\"\n";
    let gateway = start_gateway("mode = \"required\"", &device("agent", "max_events_per_second = 2"), mapping);
    let mut agent = gateway.client(with_token(Options::new("agent"), "agent")).await;
    assert_eq!(publish(&mut agent, "devices/agent/influx", &"cpu load=1\n".repeat(500)).await, 0);
    assert_eq!(publish(&mut agent, "devices/agent/influx", "cpu load=1\n").await, 0x97);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_exhausted_http_connection_limit_although_it_cannot_connect() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let config =
        format!("max_connections = 16\nheader_timeout = \"5min\"\n[gateway]\nid = \"gate\"\ndata_dir = {data:?}\n");
    let mut process = Tidegate::start(binary(), "edge", dir.path(), &config);
    process.wait_ready(SOON);
    let _held: Vec<_> = (0..17).map(|_| std::net::TcpStream::connect(address(&process)).unwrap()).collect();
    wait_for_file(&mut process, &data, &["http.max_connections"]);
    assert_told(&process, &[("http.max_connections", "clients that wait")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_needs_no_token_to_report_exceeded_cloud_api_limits() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = cloud(dir.path(), "max_listeners = 1");
    let mut subscriber = Http::over(TcpStream::connect(address(&process)).await.unwrap());
    subscriber.send("GET /v1/stream", WALL, "").await;
    subscriber.until("listening").await;
    assert_eq!(get(&process, "/v1/stream", WALL).await.0, 503);
    eventually("a lockout", async || get(&process, "/v1/status", STALE).await.0 == 429).await;
    let (_, metrics) = get(&process, "/metrics", WALL).await;
    let limits = ["http.max_listeners", "api-wrong-tokens"];
    for limit in limits {
        assert!(metrics.contains(&format!("tidegate_limit_refused_total{{limit=\"{limit}\"}} 1\n")), "{limit}");
    }
    wait_for_file(&mut process, &dir.path().join("cloud-data"), &limits);
    assert_told(&process, &limits.map(|limit| (limit, "127.0.0.1")));
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_serves_valid_token_while_rate_limiting_client_with_invalid_token() {
    let dir = tempfile::tempdir().unwrap();
    let process = cloud(dir.path(), "max_requests = 3");
    for _ in 0..2 {
        eventually("the limit", async || get(&process, "/v1/status", STALE).await.1.contains("http.max_requests"))
            .await;
        assert_eq!(get(&process, "/v1/status", WALL).await.0, 200);
    }
    assert_eq!(lines_about(&process, "http.max_requests").len(), 1);
}
