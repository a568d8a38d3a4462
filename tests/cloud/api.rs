//! Tests that the cloud's HTTP API responds and reports the problem while its broker is unreachable.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::certificates::certificates;
use crate::support::ports::{address_in_network, free_port};
use crate::support::{eventually, web};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use tidegate_cloud as cloud;
use tidegate_cloud_config::{CloudConfig, FilesSink, Http, Sink};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::tls;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::{ClientCertificates, Tls};
use tidegate_fleet::artifact::Sha256Digest;

struct RunningCloud {
    tasks: Tasks,
    address: SocketAddr,
    config: CloudConfig,
    _dir: tempfile::TempDir,
}

fn running() -> RunningCloud {
    running_with(|_| {})
}

fn running_with(change: impl FnOnce(&mut CloudConfig)) -> RunningCloud {
    let dir = tempfile::tempdir().unwrap();
    let mut config = CloudConfig::default();
    config.pulsar.service = format!("pulsar://127.0.0.1:{}", free_port()); // nobody listens there
    config.http = Http { listen: ([127, 0, 0, 1], 0).into(), ..Http::default() };
    config.sinks = vec![Sink::Files(FilesSink { dir: dir.path().to_owned(), ..FilesSink::default() })];
    config.cloud.data_dir = dir.path().join("cloud-data");
    change(&mut config);
    let listener = cloud::api::bind(&config.http).unwrap();
    let (tasks, address) = (Tasks::new(), listener.local_addr());
    cloud::run::start(&tasks, &config, listener, Default::default(), Clock::system(), &Metrics::default()).unwrap();
    RunningCloud { tasks, address, config, _dir: dir }
}

impl RunningCloud {
    /// Returns the authorization header with the local token.
    fn token(&self) -> String {
        let token = std::fs::read_to_string(self.config.cloud.data_dir.join("local.token")).unwrap();
        format!("authorization: Bearer {}\r\n", token.trim())
    }
}

/// Sends a request and returns the status, content type and body.
fn ask(address: SocketAddr, method: &str, path: &str) -> (u16, String, String) {
    let (head, mut body) = web::send(address, method, path, "host: x", "").into_parts();
    let kind = head.headers["content-type"].to_str().unwrap().to_owned();
    (head.status.as_u16(), kind, body.read_to_string().unwrap())
}

/// Sends a GET with these headers and returns the status.
fn ask_with(address: SocketAddr, path: &str, headers: &str) -> u16 {
    status_of(address, "GET", path, headers)
}

fn status_of(address: SocketAddr, method: &str, path: &str, headers: &str) -> u16 {
    web::send(address, method, path, headers, "").status().as_u16()
}

/// Subscribes to the live stream, and returns its lines after the greeting.
fn subscribe(address: SocketAddr, headers: &str) -> impl Iterator<Item = String> {
    let response = web::send(address, "GET", "/v1/stream", headers, "");
    assert_eq!(response.status(), 200);
    let mut lines = BufReader::new(response.into_body().into_reader()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == ": listening"));
    lines
}

fn problem(address: SocketAddr, method: &str, path: &str) -> (u16, String) {
    let (status, kind, body) = ask(address, method, path);
    assert_eq!(kind, "application/problem+json", "{path}: {body}");
    let document: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(document["status"], status);
    (status, document["detail"].as_str().unwrap().to_owned())
}

/// Sends `request` and reads the response up to `end` or the end of the stream. It is for tests that need the
/// connection itself: its source address, its TLS session or an upgrade.
fn said(mut stream: impl Read + Write, request: &str, end: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let (mut said, mut some) = (String::new(), [0; 1024]);
    while !said.contains(end)
        && let Ok(read @ 1..) = stream.read(&mut some)
    {
        said += &String::from_utf8_lossy(&some[..read]);
    }
    said
}

/// Opens more idle connections than the server handles concurrently.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_block_cloud_api_only_for_seconds() {
    let running = running();
    let silent: Vec<_> = (0..560).map(|_| TcpStream::connect(running.address).unwrap()).collect();
    assert_eq!(ask(running.address, "GET", "/healthz").0, 200);
    drop(silent);
}

/// Configures one viewer with this token and disables anonymous access.
fn with_viewer(config: &mut CloudConfig, file: &Path, token: &str) {
    let hash = Sha256Digest::of(token.as_bytes());
    std::fs::write(file, format!("wall = {{ role = \"viewer\", token = \"{hash}\" }}\n")).unwrap();
    config.control.operators_file = Some(file.to_owned());
    config.http.anonymous_view = Some(false);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_api_token_is_throttled_without_locking_out_valid_token() {
    let dir = tempfile::tempdir().unwrap();
    let running = running_with(|config| with_viewer(config, &dir.path().join("operators.toml"), "right"));
    let look = |token: &str| {
        let headers = format!("host: localhost\r\nauthorization: Bearer {token}\r\n");
        ask_with(running.address, "/v1/status", &headers)
    };
    // Ten failures are allowed; then the delay starts at one second and grows.
    let refused: Vec<u16> = (0..40).map(|_| look("stale")).take_while(|status| *status != 429).collect();
    assert!((10..40).contains(&refused.len()) && refused.iter().all(|status| *status == 401), "{refused:?}");
    // The delay may expire between the two requests.
    assert!((0..40).any(|_| (look("right"), look("stale")) == (200, 429)));
    assert_eq!(look("right"), 200);
}

/// Sends only requests that are rejected, because accepted ones would wait for Pulsar.
#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_rejects_requests_from_users_with_insufficient_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("operators.toml");
    let line =
        |role: &str| format!("{role} = {{ role = {role:?}, token = \"{}\" }}\n", Sha256Digest::of(role.as_bytes()));
    std::fs::write(&file, ["viewer", "operator", "admin"].map(line).concat()).unwrap();
    let running = running_with(|config| config.control.operators_file = Some(file));
    let document = format!("/v1/documents/{}", Sha256Digest::of(b"it may hold credentials"));
    for (method, path, statuses) in [
        ("GET", "/v1/status", vec![200, 200, 200, 200]),
        ("GET", &*document, vec![401, 403, 404, 404]),
        ("POST", "/v1/rollouts", vec![401, 403]),
        ("POST", "/v1/audit/accept", vec![401, 403, 403]),
        ("POST", "/v1/audit/close", vec![401, 403, 403]),
        ("POST", "/v1/repair", vec![401, 403, 403]),
        ("POST", "/v1/erasures", vec![401, 403, 403]),
        ("DELETE", "/v1/gateways/press-7", vec![401, 403, 403]),
        ("POST", "/v1/gateways/press-7/approve", vec![401, 403, 403]),
        ("POST", "/v1/gateways/press-7/revoke", vec![401, 403, 403]),
        ("POST", "/v1/gateways/press-7/replace", vec![401, 403, 403]),
        ("POST", "/v1/gateways/press-7/set", vec![401, 403]),
        ("GET", "/v1/join-tokens", vec![401, 403, 403]),
        ("POST", "/v1/device-configs", vec![401, 403]),
        ("GET", "/v1/device-configs/press-7/pump", vec![401, 403]),
        ("POST", "/v1/join-tokens", vec![401, 403, 403]),
        ("DELETE", "/v1/join-tokens/00", vec![401, 403, 403]),
    ] {
        for (role, status) in ["nobody", "viewer", "operator", "admin"].into_iter().zip(statuses) {
            let token = if role == "nobody" { String::new() } else { format!("authorization: Bearer {role}\r\n") };
            let found = status_of(running.address, method, path, &format!("host: localhost\r\n{token}"));
            assert_eq!(found, status, "{method} {path} by {role}");
        }
    }
}

/// A local reverse proxy may forward remote requests without any header that marks them.
#[tokio::test(flavor = "multi_thread")]
async fn local_cloud_api_changes_require_the_local_token() {
    let running = running();
    let from_here = |method: &str, path: &str, more: &str| {
        status_of(running.address, method, path, &format!("host: {}\r\n{more}", running.address))
    };
    let description: Value = serde_json::from_str(&ask(running.address, "GET", "/openapi.json").2).unwrap();
    let mut changes = 0;
    // A gateway signs its request to join, and a browser signs in with a link.
    let needs_token = |path: &str| !["/v1/join", "/v1/session"].contains(&path);
    for (path, operations) in description["paths"].as_object().unwrap().iter().filter(|(path, _)| needs_token(path)) {
        let path = path.replace("{action}", "pause").replace(['{', '}'], "");
        for method in operations.as_object().unwrap().keys().filter(|method| *method != "get") {
            let method = method.to_uppercase();
            for wrong in ["", "authorization: Bearer x\r\n"] {
                assert_eq!(from_here(&method, &path, wrong), 401, "{method} {path}");
            }
            changes += 1;
        }
    }
    assert!(changes > 10, "{description:#}");
    assert_eq!(from_here("GET", "/v1/status", ""), 200);
    // The token is accepted; the request itself is invalid.
    assert_eq!(from_here("POST", "/v1/rollouts", &running.token()), 415);
    assert_eq!(from_here("POST", "/v1/audit/close", &running.token()), 415);
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_with_tls_requires_https_and_accepts_operator_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let [certificate, key, authority] = certificates(dir.path(), &["localhost"]);
    let [carl, carls_key] = ["gateway.pem", "gateway.key"].map(|file| dir.path().join(file));
    let (file, hash) =
        (dir.path().join("operators.toml"), Sha256Digest::of(&CertificateDer::from_pem_file(&carl).unwrap()));
    std::fs::write(&file, format!("carl = {{ role = \"operator\", certificate = \"{hash}\" }}\n")).unwrap();
    let running = running_with(|config| {
        config.tls = Tls {
            certificate_file: Some(certificate.clone()),
            key_file: Some(key.clone()),
            client_ca_file: Some(authority.clone()),
            client_certificates: ClientCertificates::Optional,
            ..Tls::default()
        };
        config.control.operators_file = Some(file);
        config.http.anonymous_view = Some(false);
    });
    let connect = || {
        let stream = TcpStream::connect(running.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    };
    let ask = |shown: Option<(&Path, &Path)>, path: &str, headers: &str, end: &str| {
        let client = tls::client_as(Some(&authority), shown).unwrap();
        let client = ClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
        said(StreamOwned::new(client, connect()), &request, end)
    };
    let document = format!("/v1/documents/{}", Sha256Digest::of(b"for operators"));
    let of_carl = Some((&*carl, &*carls_key));
    for (shown, path, status) in [
        (of_carl, "/v1/status", "200"),
        (of_carl, &*document, "404"),
        (None, "/v1/status", "401"),
        // Issued by the same CA, but not to a listed operator.
        (Some((&*certificate, &*key)), "/v1/status", "401"),
    ] {
        let answer = ask(shown, path, "", "\r\n\r\n");
        assert_eq!(answer.split(' ').nth(1), Some(status), "{path}: {answer}");
    }
    let for_page = ask(of_carl, "/v1/status", "origin: https://other.example\r\n", "\r\n\r\n");
    assert!(for_page.starts_with("HTTP/1.1 403"), "a browser shows its certificate for any page: {for_page}");
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                   sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let heard = ask(of_carl, "/v1/stream", upgrade, "listening");
    assert!(heard.starts_with("HTTP/1.1 101") && heard.contains("{\"event\":\"listening\""), "{heard}");
    let plain = said(connect(), "GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n", "HTTP");
    assert!(!plain.contains("HTTP"), "{plain}");
}

#[tokio::test(flavor = "multi_thread")]
async fn live_stream_of_removed_viewer_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("operators.toml");
    let running = running_with(|config| with_viewer(config, &file, "wall"));
    let lines = subscribe(running.address, "host: localhost\r\nauthorization: Bearer wall");
    std::fs::write(&file, "").unwrap();
    assert!(lines.filter(|line| line == ": still here").take(3).count() < 3, "he still listens");
}

/// DNS rebinding: a browser treats the attacker's page as same-origin and lets it read responses.
#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_denies_dns_rebinding_requests() {
    let running = running_with(|config| config.http.anonymous_view = Some(true));
    let look = |path: &str, host: &str| ask_with(running.address, path, &format!("host: {host}\r\n"));
    for path in ["/v1/status", "/v1/audit", "/v1/stream"] {
        assert_eq!(look(path, "evil.example:8900"), 403, "{path}");
    }
    // Local users, a tunnel, a local proxy that forwards its own name, and a sidecar using the pod's address.
    for host in [
        "localhost:8900",
        "127.0.0.1:9000",
        "[::1]:8900",
        "cloud.example",
        "10.1.2.3:8900",
        "tower:8900",
        "tower.local:8900",
    ] {
        assert_eq!(look("/v1/status", host), 200, "{host}");
    }
    for path in ["/healthz", "/metrics"] {
        assert_eq!(look(path, "cloud.example:8900"), 200, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_rate_limit_spares_other_clients_and_live_subscribers() {
    let running = running_with(|config| config.http.max_requests = 1);
    let ask = |from: u8, path: &str, end: &str| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, from], 0)).into()).unwrap();
        socket.connect(&running.address.into()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let stream = TcpStream::from(socket);
        (said(&stream, &format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n"), end), stream)
    };
    let look = |from| ask(from, "/v1/status", "\r\n\r\n").0;
    let waits = |answer: String| answer.starts_with("HTTP/1.1 429") && answer.contains("retry-after: ");
    assert!((0..40).any(|_| waits(look(1))));
    // Addresses are hashed into buckets, so two may collide.
    assert!((2..12).any(|from| look(from).starts_with("HTTP/1.1 200")));
    // Opens more subscribers than the connection limit for requests.
    let listen = |n| {
        let (heard, stream) = ask(1, "/v1/stream", "listening");
        assert!(heard.starts_with("HTTP/1.1 200"), "listener {n}: {heard:?}");
        stream
    };
    let listeners: Vec<TcpStream> = (0..520).map(listen).collect();
    assert!(ask(1, "/healthz", "\r\n\r\n").0.starts_with("HTTP/1.1 200"));
    drop(listeners);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network interface"]
async fn one_address_cannot_exhaust_cloud_api_connections() {
    let address = address_in_network().expect("this machine has no default route");
    let running = running_with(|config| config.http.listen = ([0, 0, 0, 0], 0).into());
    let port = running.address.port();
    let silent: Vec<_> = (0..560).map(|_| TcpStream::connect((address, port)).unwrap()).collect();
    let begun = Instant::now();
    assert_eq!(ask(([127, 0, 0, 1], port).into(), "GET", "/healthz").0, 200);
    // Idle connections time out after 10 s.
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    drop(silent);
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_without_broker_is_live_but_not_ready_with_reason() {
    let running = running();
    let address = running.address;
    assert_eq!(ask(address, "GET", "/healthz").0, 200);
    let ready = || problem(address, "GET", "/readyz");
    eventually("the reason", Duration::from_secs(20), ready, |(status, detail)| {
        assert_eq!(*status, 503);
        // Each lane finds out by itself.
        detail
            .split(" | ")
            .all(|lane| lane.contains("topic: ") && lane.contains("cannot connect to pulsar://127.0.0.1:"))
    })
    .await;
    let (status, _, body) = ask(address, "GET", "/v1/status");
    let document: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &document["ready"]), (200, &Value::Bool(false)));
    assert!(document["lanes"][0]["problems"]["topic"]["since_ms"].as_i64().unwrap() > 0, "{body}");

    let (_, _, body) = ask(address, "GET", "/v1/audit?gateway=press-7&lane=telemetry");
    let document: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(document["totals"]["delivered"], 0);
    assert_eq!(document["totals"]["acknowledged"], 0);

    let (_, kind, body) = ask(address, "GET", "/metrics");
    assert!(kind.starts_with("application/openmetrics-text"));
    for name in [
        "cloud_received",
        "cloud_stored",
        "cloud_duplicates",
        "cloud_acknowledged_entries",
        "cloud_raw_bytes",
        "cloud_consumer_restarts",
    ] {
        assert!(
            body.contains(&format!("tidegate_{name}_total{{lane=\"telemetry\",sink=\"files\"}} 0")),
            "{name}: {body}"
        );
    }
    for name in ["missing", "storing"] {
        let line = format!("tidegate_cloud_{name}{{lane=\"telemetry\",sink=\"files\"}} 0");
        assert!(body.contains(&line), "{line}: {body}");
    }

    assert!(running.tasks.stop(Duration::from_secs(10)).await, "nothing is in flight");
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_rejections_are_problem_documents_with_remedies() {
    let running = running();
    let expect = |method: &str, path: &str, status: u16, part: &str| {
        let (is, detail) = problem(running.address, method, path);
        assert_eq!(is, status, "{path}: {detail}");
        assert!(detail.contains(part), "{path}: {detail}");
    };
    expect("GET", "/v1/nothing", 404, "/v1/audit");
    expect("GET", "/v1/audit?lane=alarms", 404, "telemetry");
    expect("GET", "/v1/audit?nod=x", 400, "gateway");
    expect("GET", "/v1/audit?sink=lake", 404, "files");
    expect("GET", "/v1/stream?lane=alarms", 404, "telemetry");
    expect("GET", "/v1/stream?gateway=%ff", 400, "UTF-8");
    expect("GET", "/v1/stream?gateway=a&gateway=b", 400, "duplicate query parameter");
    expect("POST", "/v1/audit", 405, "GET");
    expect("DELETE", "/", 404, "/healthz");
    assert!(running.tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn live_stream_greets_immediately_and_closes_at_shutdown() {
    let running = running();
    let mut lines = subscribe(running.address, "host: x");
    assert!(running.tasks.stop(Duration::from_secs(10)).await);
    assert!(lines.all(|line| !line.starts_with("data")), "the connection ends");
}

/// nginx buffers a response unless a response header disables that.
#[tokio::test(flavor = "multi_thread")]
async fn live_stream_disables_proxy_buffering() {
    let running = running();
    let response = web::send(running.address, "GET", "/v1/stream", "host: x", "");
    assert_eq!(response.headers()["x-accel-buffering"], "no");
}

#[test]
fn cloud_reports_port_in_use_with_remedy() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let http = Http { listen: taken.local_addr().unwrap(), ..Http::default() };
    let error = cloud::api::bind(&http).unwrap_err().to_string();
    let remedy = "stop the program that uses this address (possibly another tidegate), or change http.listen";
    assert!(error.contains(&http.listen.to_string()) && error.contains(remedy), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_api_rejects_bad_requests_without_waiting_for_body() {
    let running = running();
    // None of them sends its body.
    let ask = |method: &str, path: &str, more: &str| {
        let mut stream = TcpStream::connect(running.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(25))).unwrap();
        let head = format!("host: localhost\r\ncontent-length: 8000000\r\nconnection: close\r\n{}", running.token());
        write!(stream, "{method} {path} HTTP/1.1\r\n{head}{more}\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text.split(' ').nth(1).unwrap().parse::<u16>().unwrap()
    };
    let json = "content-type: application/json\r\n";
    assert_eq!(ask("POST", "/v1/rollouts", ""), 415);
    assert_eq!(ask("POST", "/v1/documents", json), 413);
    assert_eq!(ask("POST", "/v1/rollouts/x/dance", json), 404);
    assert_eq!(ask("POST", "/v1/rollout-log", json), 405);
    assert_eq!(ask("GET", "/v1/rollouts", ""), 503, "the log cannot be read");
    assert_eq!(ask("DELETE", "/v1/gateways/press-7", ""), 503);
    assert_eq!(ask("GET", "/healthz", ""), 200);
}
