//! Tests device commands and configurations over HTTP with the real binary. Anything answered with 201 survives kill
//! -9, and a result reaches Pulsar before its command finishes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::broker::Broker;
use crate::support::process::{Tidegate, run};
use crate::support::{binary, web};
use crate::support::{pulsar_client, setup, wait_for_count};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(30);

/// An edge without a broker.
fn edge(dir: &Path, more: &str) -> Tidegate {
    let data = dir.join("data");
    let config =
        format!("[gateway]\nid = \"press-7\"\ndata_dir = {data:?}\n\n[[lane]]\nname = \"telemetry\"\n\n{more}");
    let mut edge = Tidegate::start(binary(), "edge", dir, &config);
    edge.wait_ready(SOON);
    edge
}

struct Reply {
    status: u16,
    headers: ureq::http::HeaderMap,
    body: String,
}

impl Reply {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {} {:?}", self.status, self.body))
    }

    fn problem(&self, status: u16, slug: &str) -> String {
        assert_eq!(self.status, status, "{}", self.body);
        let document = self.json();
        assert_eq!(document["type"], format!("urn:tidegate:problem:{slug}"));
        document["detail"].as_str().unwrap().to_owned()
    }
}

fn call(edge: &Tidegate, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    let agent: ureq::Agent = web::config().http_status_as_error(false).timeout_global(Some(SOON)).build().into();
    let mut request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", edge.url()));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    // All other routes are for devices and need no token.
    if method != "GET" && !path.ends_with("/result") {
        request = request.header("authorization", edge.bearer());
    }
    let mut answer = if matches!(method, "POST" | "PUT") {
        agent.run(request.body(body.to_owned()).unwrap())
    } else {
        agent.run(request.body(()).unwrap())
    }
    .unwrap();
    let (status, headers) = (answer.status().as_u16(), answer.headers().clone());
    Reply { status, headers, body: answer.body_mut().read_to_string().unwrap() }
}

fn get(edge: &Tidegate, path: &str) -> Reply {
    call(edge, "GET", path, &[], "")
}

fn send(edge: &Tidegate, device: &str, command: &Value) -> Reply {
    let json = [("content-type", "application/json")];
    call(edge, "POST", &format!("/v1/devices/{device}/commands"), &json, &command.to_string())
}

/// Polls for commands and returns their IDs.
fn poll(edge: &Tidegate, device: &str, query: &str) -> Vec<String> {
    let reply = get(edge, &format!("/v1/devices/{device}/commands?{query}"));
    assert_eq!(reply.status, 200, "{}", reply.body);
    let found = reply.json();
    found["commands"].as_array().unwrap().iter().map(|c| c["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn device_commands_and_their_results_survive_gateway_kills() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start();
    setup::provision(binary(), dir.path(), &broker, 1);
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &setup::edge_toml(dir.path(), &broker));
    edge.wait_ready(SOON);
    for n in 0..20 {
        let sent = send(&edge, "press-7", &json!({ "id": format!("c{n}"), "name": "set", "data": { "n": n } }));
        assert_eq!(sent.status, 201, "{}", sent.body);
        assert_eq!(sent.headers["location"], format!("/v1/devices/press%2D7/commands/c{n}"));
        if n % 5 == 4 {
            edge.kill9();
            edge.restart();
            edge.wait_ready(SOON);
        }
    }
    // The device connects later and answers.
    let waiting = poll(&edge, "press-7", "wait=30s");
    assert_eq!(waiting, (0..20).map(|n| format!("c{n}")).collect::<Vec<_>>(), "all of them, in order");
    for id in &waiting {
        let answer = call(
            &edge,
            "POST",
            &format!("/v1/devices/press-7/commands/{id}/result"),
            &[],
            r#"{"status":"done","detail":{"ms":12.50}}"#,
        );
        assert_eq!((answer.status, answer.json()["state"].as_str()), (200, Some("done")));
    }
    edge.kill9();
    edge.restart();
    edge.wait_ready(SOON);
    assert_eq!(poll(&edge, "press-7", "wait=0s"), [""; 0], "what was answered with 200 is over");
    assert_eq!(get(&edge, "/v1/devices/press-7/commands/c3").json()["state"], "done");
    let again = call(&edge, "POST", "/v1/devices/press-7/commands/c3/result", &[], "");
    assert_eq!(again.status, 200, "the answer may be repeated");
    edge.wait_drained(SOON);
    let client = pulsar_client::client(&broker.service_url()).await;
    let topic = "persistent://tidegate/telemetry/telemetry";
    let events = pulsar_client::receive(&client, topic, "tidegate-cloud", 20, Duration::from_secs(2)).await;
    assert_eq!(events.len(), 20, "one result each: {events:?}");
    for (key, data) in events {
        assert_eq!((key.as_str(), data.as_str()), ("press-7", r#"{"status":"done","detail":{"ms":12.50}}"#));
    }
}

/// Behind a local proxy, every client appears to come from 127.0.0.1.
#[test]
fn local_client_without_token_may_send_events_but_no_commands() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let plain = |method: &str, path: &str| {
        let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
        let request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", edge.url()));
        let request = request.header("content-type", "application/json").body("{\"name\":\"reboot\"}").unwrap();
        let mut answer = agent.run(request).unwrap();
        (answer.status().as_u16(), answer.body_mut().read_to_string().unwrap())
    };
    assert_eq!(plain("POST", "/v1/devices/d/events").0, 202);
    for (method, path) in [("POST", "commands"), ("DELETE", "commands/a"), ("PUT", "config"), ("DELETE", "config")] {
        let (status, answer) = plain(method, &format!("/v1/devices/d/{path}"));
        assert!(status == 403 && answer.contains("local.token"), "{method} {path}: {status} {answer}");
    }
    assert_eq!(send(&edge, "d", &json!({ "id": "a", "name": "reboot" })).status, 201);
    assert_eq!(call(&edge, "POST", "/v1/devices/d/commands/a/result", &[], "").status, 200);
}

#[test]
fn command_api_rejects_conflicting_oversized_and_malformed_commands() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "[commands]\nmax_waiting = 3\nmax_bytes = \"64KiB\"\n");
    let command = json!({ "id": "a", "name": "open", "data": 1 });
    assert_eq!(send(&edge, "d", &command).status, 201);
    assert_eq!(send(&edge, "d", &command).status, 200);
    let detail = send(&edge, "d", &json!({ "id": "a", "name": "open", "data": 2 })).problem(409, "id-conflict");
    assert!(detail.contains("\"a\""), "{detail}");
    send(&edge, "d", &json!({ "name": "n", "data": "x".repeat(65 << 10) })).problem(413, "command-too-large");
    send(&edge, "d", &json!({ "name": "n", "data": "x".repeat(150 << 10) })).problem(413, "body-too-large");
    send(&edge, "d", &json!({ "nam": "n" })).problem(400, "malformed-body");
    send(&edge, "a%2Fb", &json!({ "name": "n" })).problem(400, "bad-request");
    let form = call(&edge, "POST", "/v1/devices/d/commands", &[("content-type", "text/plain")], "{}");
    form.problem(415, "unsupported-media-type");
    for _ in 0..2 {
        assert_eq!(send(&edge, "d", &json!({ "name": "n" })).status, 201);
    }
    let full = send(&edge, "d", &json!({ "name": "n" }));
    assert!(full.problem(429, "too-many-commands").contains("commands.max_waiting"));
    assert!(full.headers.contains_key("retry-after"));
    let large = json!({ "name": "n", "data": "x".repeat(19 << 10) });
    for device in ["e", "f", "g"] {
        assert_eq!(send(&edge, device, &large).status, 201);
    }
    assert!(send(&edge, "h", &large).problem(507, "commands-full").contains("commands.max_bytes"));
    get(&edge, "/v1/devices/d/commands/none").problem(404, "not-found");
    call(&edge, "PUT", "/v1/devices/d/commands", &[], "").problem(405, "method-not-allowed");
    get(&edge, "/v1/devices/d/commands?wait=soon").problem(400, "bad-request");
    call(&edge, "POST", "/v1/devices/d/commands/a/result", &[], "{\"status\":\"maybe\"}")
        .problem(400, "malformed-body");
    let failed = call(&edge, "POST", "/v1/devices/d/commands/a/result", &[], "{\"status\":\"failed\"}");
    assert_eq!(failed.status, 200);
    call(&edge, "POST", "/v1/devices/d/commands/a/result", &[], "").problem(409, "command-over");
    call(&edge, "DELETE", "/v1/devices/d/commands/a", &[], "").problem(409, "command-over");
    assert_eq!(send(&edge, "d", &command).json()["state"], "failed", "what became of it is told to who repeats it");
    let status = edge.get("/v1/status").unwrap();
    assert_eq!(status["commands"]["waiting"], 5);
}

#[test]
fn command_api_keeps_connection_after_chunked_body() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let mut stream = TcpStream::connect(edge.url().trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    for id in ["a", "b"] {
        let body = json!({ "id": id, "name": "open" }).to_string();
        write!(
            stream,
            "POST /v1/devices/d/commands HTTP/1.1\r\nhost: x\r\nauthorization: {}\r\ncontent-type: application/json\r\n\
             transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            edge.bearer(),
            body.len()
        )
        .unwrap();
        let mut answer = [0; 1024];
        let read = stream.read(&mut answer).unwrap();
        let answer = String::from_utf8_lossy(&answer[..read]);
        assert!(answer.starts_with("HTTP/1.1 201") && !answer.contains("connection: close"), "{id}: {answer}");
    }
}

#[test]
fn command_api_responds_only_after_disk_sync() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let syncs = || -> u64 {
        let metrics = get(&edge, "/metrics").body;
        let line = "tidegate_journal_sync_seconds_count{journal=\"commands\"} ";
        metrics.lines().find_map(|l| l.strip_prefix(line)).unwrap().parse().unwrap()
    };
    let mut before = syncs();
    let mut each = |what: &str, reply: Reply, status: u16| {
        assert_eq!(reply.status, status, "{what}: {}", reply.body);
        let now = syncs();
        assert!(now > before, "{what} was answered without a sync");
        before = now;
    };
    each("add", send(&edge, "d", &json!({ "id": "a", "name": "n" })), 201);
    each("add", send(&edge, "d", &json!({ "id": "b", "name": "n" })), 201);
    each("result", call(&edge, "POST", "/v1/devices/d/commands/a/result", &[], ""), 200);
    each("cancel", call(&edge, "DELETE", "/v1/devices/d/commands/b", &[], ""), 200);
    each("configure", call(&edge, "PUT", "/v1/devices/d/config", &[], "x"), 201);
    each("unconfigure", call(&edge, "DELETE", "/v1/devices/d/config", &[], ""), 204);
}

#[test]
fn gateway_queues_result_events_for_expired_and_canceled_commands() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = edge(dir.path(), "");
    assert_eq!(send(&edge, "d", &json!({ "id": "short", "name": "n", "expires_in": "300ms" })).status, 201);
    assert_eq!(send(&edge, "d", &json!({ "id": "long", "name": "n" })).status, 201);
    let cancelled = call(&edge, "DELETE", "/v1/devices/d/commands/long", &[], "");
    assert_eq!((cancelled.status, cancelled.json()["state"].as_str()), (200, Some("cancelled")));
    let over = get(&edge, "/v1/devices/d/commands/short?wait=20s");
    assert_eq!(over.json()["state"], "expired");
    assert_eq!(poll(&edge, "d", "wait=0s"), [""; 0]);
    edge.wait_for("to report both", SOON, |e| e.backlog() == Some(2));
    // A late result still counts and is sent upstream.
    assert_eq!(call(&edge, "POST", "/v1/devices/d/commands/short/result", &[], "").status, 200);
    edge.wait_for("to report the late answer", SOON, |e| e.backlog() == Some(3));
    let metrics = get(&edge, "/metrics").body;
    for line in [
        "tidegate_commands_ended_total{status=\"expired\"} 1",
        "tidegate_commands_ended_total{status=\"cancelled\"} 1",
        "tidegate_commands_ended_total{status=\"done\"} 1",
        "tidegate_commands_waiting 0",
    ] {
        assert!(metrics.contains(line), "no {line} in {metrics}");
    }
}

/// A device that listens to the stream of its commands.
struct Stream(BufReader<TcpStream>);

impl Stream {
    fn open(edge: &Tidegate, device: &str, last: Option<&str>) -> Self {
        let address = edge.url().replace("http://", "");
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let last = last.map(|id| format!("last-event-id: {id}\r\n")).unwrap_or_default();
        write!(stream, "GET /v1/devices/{device}/commands HTTP/1.1\r\nhost: x\r\n{last}\r\n").unwrap();
        let mut stream = Self(BufReader::with_capacity(1024, stream));
        assert_eq!(stream.line(), "HTTP/1.1 200 OK");
        while stream.line() != ": listening" {}
        stream
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).unwrap() > 0, "the stream ended");
        line.trim_end().to_owned()
    }

    /// Returns the event ID and JSON of the next command.
    fn next(&mut self) -> (String, Value) {
        let mut id = None;
        loop {
            let line = self.line();
            if let Some(event) = line.strip_prefix("id: ") {
                id = Some(event.to_owned());
            }
            if let Some(data) = line.strip_prefix("data: ") {
                return (id.unwrap(), serde_json::from_str(data).unwrap());
            }
        }
    }

    fn ends(mut self) -> bool {
        let mut rest = Vec::new();
        self.0.read_to_end(&mut rest).is_ok()
    }
}

#[test]
fn command_stream_resumes_after_last_id_and_outlives_header_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = edge(dir.path(), "");
    assert_eq!(send(&edge, "d", &json!({ "id": "a", "name": "n", "data": { "x": 1 } })).status, 201);
    let begun = Instant::now();
    let mut stream = Stream::open(&edge, "d", None);
    let (id, command) = stream.next();
    assert_eq!((id.as_str(), &command["data"]["x"], &command["name"]), ("a", &json!(1), &json!("n")));
    // http.header_timeout is 10 s, the heartbeat comes after 15 s.
    while stream.line() != ": still here" {}
    assert!(begun.elapsed() > Duration::from_secs(10));
    assert_eq!(send(&edge, "d", &json!({ "id": "b", "name": "n" })).status, 201);
    assert_eq!(stream.next().0, "b");
    drop(stream);
    // After a restart, the device gets both unanswered and new commands.
    edge.kill9();
    edge.restart();
    edge.wait_ready(SOON);
    assert_eq!(send(&edge, "d", &json!({ "id": "c", "name": "n" })).status, 201);
    let mut stream = Stream::open(&edge, "d", Some("a"));
    assert_eq!((stream.next().0, stream.next().0), ("b".to_owned(), "c".to_owned()));
    let mut stream = Stream::open(&edge, "d", Some("b"));
    assert_eq!(stream.next().0, "c");
    let mut stream = Stream::open(&edge, "d", Some("never-heard-of"));
    assert_eq!(stream.next().0, "a", "what is not known is not trusted");
    assert_eq!(poll(&edge, "d", "wait=0s&after=b"), ["c"]);
    // An open stream does not delay shutdown.
    let begun = Instant::now();
    assert_eq!(edge.terminate(SOON), Some(0));
    assert!(begun.elapsed() < Duration::from_secs(5), "took {:?}", begun.elapsed());
    assert!(stream.ends());
}

#[test]
fn command_long_poll_returns_on_new_command_or_timeout_or_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let capped = edge(&dir.path().join("capped"), "[commands]\nmax_wait = \"1s\"\n");
    let begun = Instant::now();
    assert_eq!(poll(&capped, "d", "wait=60s"), [""; 0]);
    let waited = begun.elapsed();
    assert!((Duration::from_secs(1)..SOON).contains(&waited), "commands.max_wait is 1 s: {waited:?}");
    drop(capped);
    // Here no poll runs out of time, so only the command or the gateway's stop can end it.
    let mut edge = edge(dir.path(), "[commands]\nmax_wait = \"600s\"\n");
    let open = |edge: &Tidegate| edge.metric("tidegate_http_listeners_open") as u64;
    std::thread::scope(|scope| {
        let polling = scope.spawn(|| poll(&edge, "d", "wait=600s"));
        wait_for_count("open polls", 0, || open(&edge));
        assert_eq!(send(&edge, "d", &json!({ "id": "a", "name": "n" })).status, 201);
        let sent = Instant::now();
        assert_eq!(polling.join().unwrap(), ["a"]);
        assert!(sent.elapsed() < SOON);
    });
    let accept = call(&edge, "GET", "/v1/devices/d/commands", &[("accept", "application/json")], "");
    assert_eq!(accept.json()["commands"][0]["id"], "a");
    let mut waiting = TcpStream::connect(edge.url().replace("http://", "")).unwrap();
    write!(waiting, "GET /v1/devices/e/commands?wait=600s HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    wait_for_count("open polls", 0, || open(&edge));
    assert_eq!(edge.terminate(SOON), Some(0));
    let mut answer = String::new();
    waiting.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("{\"commands\":[]}"), "{answer}");
}

#[test]
fn device_configuration_is_delivered_only_when_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = edge(dir.path(), "");
    let path = "/v1/devices/d/config";
    get(&edge, path).problem(404, "not-found");
    let put = |text: &str| call(&edge, "PUT", path, &[("content-type", "application/toml")], text);
    let first = put("rate = 1");
    assert_eq!((first.status, first.json()["version"].as_u64()), (201, Some(1)));
    let tag = first.headers["etag"].to_str().unwrap().to_owned();
    let got = get(&edge, path);
    assert_eq!((got.status, got.body.as_str()), (200, "rate = 1"));
    assert_eq!(
        (&got.headers["content-type"], &got.headers["etag"]),
        (&"application/toml".parse().unwrap(), &tag.parse().unwrap())
    );
    assert_eq!(put("rate = 1").headers["etag"], tag, "the same again changes nothing");
    let known = [("if-none-match", tag.as_str())];
    let begun = Instant::now();
    assert_eq!(call(&edge, "GET", &format!("{path}?wait=300ms"), &known, "").status, 304);
    assert!(begun.elapsed() >= Duration::from_millis(300));
    std::thread::scope(|scope| {
        let polling = scope.spawn(|| call(&edge, "GET", &format!("{path}?wait=20s"), &known, ""));
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(put("rate = 2").status, 200);
        let newer = polling.join().unwrap();
        assert_eq!((newer.status, newer.body.as_str()), (200, "rate = 2"));
    });
    put("").problem(400, "bad-request");
    edge.kill9();
    edge.restart();
    edge.wait_ready(SOON);
    assert_eq!(get(&edge, path).body, "rate = 2");
    assert_eq!(call(&edge, "DELETE", path, &[], "").status, 204);
    get(&edge, path).problem(404, "not-found");
}

#[test]
fn stale_etag_prevents_overwriting_device_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let path = "/v1/devices/d/config";
    let put = |header: &str, tag: &str, text: &str| call(&edge, "PUT", path, &[(header, tag)], text);
    put("if-match", "*", "rate = 0").problem(412, "precondition-failed");
    let first = put("if-none-match", "*", "rate = 1");
    assert_eq!(first.status, 201, "{}", first.body);
    put("if-none-match", "*", "rate = 2").problem(412, "precondition-failed");
    let seen = first.headers["etag"].to_str().unwrap();
    assert_eq!(put("if-match", seen, "rate = 3").status, 200);
    // A second writer uses the stale ETag.
    put("if-match", seen, "rate = 4").problem(412, "precondition-failed");
    call(&edge, "DELETE", path, &[("if-match", seen)], "").problem(412, "precondition-failed");
    assert_eq!(get(&edge, path).body, "rate = 3");
    assert_eq!(call(&edge, "DELETE", path, &[("if-match", "*")], "").status, 204);
    call(&edge, "DELETE", path, &[("if-match", "*")], "").problem(404, "not-found");
}

/// Memory limit per listening device, in bytes. The test prints the measured value.
const BYTES_PER_STREAM_MAX: u64 = 40 << 10;

#[test]
fn thousand_listening_devices_each_get_their_own_command() {
    const DEVICES: usize = 1000;
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    drop(Stream::open(&edge, "warm-up", None));
    let before = edge.own_bytes();
    let mut streams: Vec<_> = (0..DEVICES).map(|n| Stream::open(&edge, &format!("d{n}"), None)).collect();
    let with = edge.own_bytes();
    let each = with.saturating_sub(before) / DEVICES as u64;
    println!("{DEVICES} streams: {} KiB resident, {before} before, {each} bytes each", with / 1024);
    let cpu = cpu_ticks(&edge);
    std::thread::sleep(Duration::from_secs(3));
    let idle = cpu_ticks(&edge) - cpu;
    println!("idle for 3 s: {idle} ticks of CPU");
    let begun = Instant::now();
    for n in 0..DEVICES {
        assert_eq!(send(&edge, &format!("d{n}"), &json!({ "id": format!("c{n}"), "name": "n" })).status, 201);
    }
    for (n, stream) in streams.iter_mut().enumerate() {
        assert_eq!(stream.next().0, format!("c{n}"));
    }
    println!("{DEVICES} commands sent one after the other and received: {:?}", begun.elapsed());
    let metrics = get(&edge, "/metrics").body;
    let open = metrics.lines().find_map(|l| l.strip_prefix("tidegate_http_listeners_open ")).unwrap();
    // The first stream's disconnect is only noticed at its next heartbeat.
    assert!(["1000", "1001"].contains(&open), "{open}");
    assert!(each < BYTES_PER_STREAM_MAX, "{each} bytes for each stream");
    assert!(idle < 30, "{idle} ticks of CPU in 3 s without anything to do");
}

/// CPU time of a process, in ticks of 10 ms.
fn cpu_ticks(edge: &Tidegate) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", edge.pid().unwrap())).unwrap();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

#[test]
fn gateway_rejects_excess_command_long_polls_to_keep_http_connections_free() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let config = format!("[gateway]\ndata_dir = {data:?}\n\n[[lane]]\nname = \"telemetry\"\n");
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.kill9();
    let file = dir.path().join("edge.toml");
    let text = std::fs::read_to_string(&file).unwrap().replace("[http]\n", "[http]\nmax_connections = 8\n");
    std::fs::write(&file, text).unwrap();
    edge.restart();
    edge.wait_ready(SOON);
    let streams: Vec<_> = (0..6).map(|n| Stream::open(&edge, &format!("d{n}"), None)).collect();
    let refused = get(&edge, "/v1/devices/d9/commands?wait=5s");
    refused.problem(503, "too-many-listeners");
    assert_eq!(poll(&edge, "d9", "wait=0s"), [""; 0], "who does not wait needs no place");
    drop(streams);
}

#[test]
fn cli_sends_lists_and_cancels_commands() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let tidegate = |args: &[&str]| run(binary(), &[args, &["--config", edge.config()]].concat());
    let (code, id, err) =
        tidegate(&["devices", "command", "send", "d", "open", "--data", "{\"valve\":3}", "--expires", "1h"]);
    assert_eq!(code, 0, "{err}");
    let id = id.trim();
    let (code, out, _) = tidegate(&["devices", "command", "list", "d"]);
    assert!(code == 0 && out.contains(id) && out.contains("open"), "{out}");
    std::thread::scope(|scope| {
        let answering = scope.spawn(|| {
            let mut stream = Stream::open(&edge, "d", Some(id));
            let (id, command) = stream.next();
            assert_eq!(command["data"], json!({ "valve": 4 }));
            let path = format!("/v1/devices/d/commands/{id}/result");
            assert_eq!(call(&edge, "POST", &path, &[], r#"{"status":"failed","detail":"stuck"}"#).status, 200);
        });
        let (code, out, err) =
            tidegate(&["devices", "command", "send", "d", "open", "--data", "{\"valve\":4}", "--wait", "20s"]);
        assert_eq!(code, 1, "{out}{err}");
        assert!(out.contains("\"detail\":\"stuck\"") && out.contains("failed"), "{out}");
        answering.join().unwrap();
    });
    let (code, _, err) = tidegate(&["devices", "command", "send", "d", "open", "--wait", "100ms"]);
    assert!(code == 75 && err.contains("is still queued"), "{code} {err}");
    assert_eq!(tidegate(&["devices", "command", "cancel", "d", id]).0, 0);
    let (code, _, err) = tidegate(&["devices", "command", "cancel", "d", id]);
    assert!(code == 64 && err.contains("already finished"), "{code} {err}");
    let (code, _, err) = tidegate(&["devices", "command", "send", "d", "open", "--data", "{"]);
    assert!(code == 64 && err.contains("--data"), "{code} {err}");
    let (code, _, err) = run(binary(), &["devices", "command", "list", "d", "--url", "http://127.0.0.1:1"]);
    assert!(code == 75 && err.contains("--url"), "{code} {err}");
}
