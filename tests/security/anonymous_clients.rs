//! Tests what the cloud and the health routes tell a client without a credential, and which JSON counts as a request.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tidegate_fleet::artifact::Sha256Digest;

use crate::support::ports::{address_in_network, free_port};
use crate::support::process::{Tidegate, pause_since, run};
use crate::support::{binary, web};

const PATIENCE: Duration = Duration::from_secs(60);
const PROXIED: &str = "x-forwarded-for: 203.0.113.9\r\n";

/// A process on all addresses of this machine, whose broker is unreachable.
struct Server {
    process: Tidegate,
    port: u16,
    dir: TempDir,
}

impl Server {
    /// Starts a cloud with these lines after the keys of `[http]`. `{dir}/operators.toml` lists the token `wall`.
    fn cloud(more: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let viewer = format!("wall = {{ role = \"viewer\", token = \"{}\" }}\n", Sha256Digest::of(b"wall"));
        fs::write(dir.path().join("operators.toml"), viewer).unwrap();
        let closed = free_port();
        let config = format!(
            "{more}\n[pulsar]\nservice = \"pulsar://127.0.0.1:{closed}\"\nadmin = \"http://127.0.0.1:{closed}\"\n\
             [[sink]]\nkind = \"files\"\ndir = \"{{dir}}/events\"\n"
        );
        Self::start("cloud", dir, &config)
    }

    fn edge() -> Self {
        let config = "[gateway]\nid = \"a\"\ndata_dir = \"{dir}/data\"\n[identity]\nmode = \"open\"\n";
        Self::start("edge", tempfile::tempdir().unwrap(), config)
    }

    fn start(mode: &'static str, dir: TempDir, config: &str) -> Self {
        let config = config.replace("{dir}", dir.path().to_str().unwrap());
        let mut process = Tidegate::start(binary(), mode, dir.path(), &config);
        let port = process.url().rsplit(':').next().unwrap().parse().unwrap();
        process.wait_for("to answer", PATIENCE, |process| process.get("/healthz").is_some());
        process.kill9();
        let text = fs::read_to_string(process.config()).unwrap();
        fs::write(process.config(), text.replace("listen = \"127.0.0.1:", "listen = \"0.0.0.0:")).unwrap();
        process.restart();
        process.wait_for("to answer", PATIENCE, |process| process.get("/healthz").is_some());
        Self { process, port, dir }
    }

    /// Returns the status and the body. The body is empty for a stream.
    fn ask(&self, ip: IpAddr, request: &str, headers: &str, body: &str) -> (u16, String) {
        let (method, path) = request.split_once(' ').unwrap();
        let headers = format!("content-type: application/json\r\n{headers}");
        let (head, mut body) = web::send(SocketAddr::new(ip, self.port), method, path, &headers, body).into_parts();
        let text = if body.content_length().is_some() { body.read_to_string().unwrap() } else { String::new() };
        (head.status.as_u16(), text)
    }

    fn local(&self, request: &str, headers: &str, body: &str) -> (u16, String) {
        self.ask(Ipv4Addr::LOCALHOST.into(), request, headers, body)
    }

    /// Sends a GET from this machine's network address. A machine without one plays a proxy instead.
    fn remote(&self, path: &str, headers: &str) -> (u16, String) {
        match address_in_network() {
            Some(ip) => self.ask(ip, &format!("GET {path}"), headers, ""),
            None => self.local(&format!("GET {path}"), &format!("{PROXIED}{headers}"), ""),
        }
    }

    fn local_token(&self) -> String {
        bearer(&self.process.token())
    }

    fn path(&self) -> &str {
        self.dir.path().to_str().unwrap()
    }

    /// Returns the paths of all GET routes that the API's description has, except the public ones.
    fn private_paths(&self) -> Vec<String> {
        let description: Value = serde_json::from_str(&self.local("GET /openapi.json", "", "").1).unwrap();
        let paths = description["paths"].as_object().unwrap().iter();
        let paths = paths.filter(|(path, methods)| {
            !methods["get"].is_null() && !["/healthz", "/readyz", "/openapi.json", "/v1/join"].contains(&path.as_str())
        });
        let paths: Vec<_> = paths.map(|(path, _)| path.replace(['{', '}'], "")).collect();
        assert!(["/metrics", "/v1/stream", "/v1/audit"].iter().all(|path| paths.iter().any(|known| known == path)));
        paths
    }
}

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}\r\n")
}

const OPERATORS: &str = "[control]\noperators_file = \"{dir}/operators.toml\"";

#[test]
fn cloud_requires_token_from_remote_clients() {
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                   sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    for more in ["", OPERATORS] {
        let cloud = Server::cloud(more);
        for path in cloud.private_paths() {
            assert_eq!(cloud.remote(&path, "").0, 401, "{path}");
        }
        assert_eq!(cloud.remote("/v1/stream", upgrade).0, 401);
        let token = if more.is_empty() { cloud.local_token() } else { bearer("wall") };
        for path in ["/v1/status", "/v1/stream", "/metrics"] {
            assert_eq!(cloud.remote(path, &token).0, 200, "{path}");
            assert_eq!(cloud.local(&format!("GET {path}"), "", "").0, 200, "{path}");
        }
        assert_eq!((cloud.remote("/healthz", "").0, cloud.remote("/", "").0), (200, 200));
        assert!(cloud.process.log().contains("http.anonymous_view = true"), "{}", cloud.process.log());
    }
}

#[test]
fn cloud_returns_401_to_anonymous_requests_through_a_local_proxy() {
    let cloud = Server::cloud("");
    for path in cloud.private_paths() {
        assert_eq!(cloud.local(&format!("GET {path}"), PROXIED, "").0, 401, "{path}");
    }
}

/// A proxy need not add a header, so its requests look like these.
#[test]
fn cloud_requires_token_locally_when_anonymous_view_is_off() {
    let cloud = Server::cloud("anonymous_view = false");
    for path in cloud.private_paths() {
        assert_eq!(cloud.local(&format!("GET {path}"), "", "").0, 401, "{path}");
    }
    assert_eq!(cloud.local("GET /v1/status", &cloud.local_token(), "").0, 200);
}

#[test]
fn anonymous_cloud_viewer_can_read_events_but_not_configuration_documents() {
    let cloud = Server::cloud("anonymous_view = true");
    assert_eq!((cloud.remote("/v1/stream", "").0, cloud.remote("/metrics", "").0), (200, 200));
    let document = format!("GET /v1/documents/{}", Sha256Digest::of(b"it may hold credentials"));
    assert_eq!(cloud.local(&document, "", "").0, 401);
    assert_eq!(cloud.local(&document, &cloud.local_token(), "").0, 404);
}

#[test]
fn check_warns_about_network_reachable_cloud() {
    let dir = tempfile::tempdir().unwrap();
    let [certificate, key, _] = crate::support::certificates::certificates(dir.path(), &["localhost"]);
    let tls = format!("[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}");
    let warnings = ["http.anonymous_view = true on a closed network", "can read all events", "has no TLS"];
    for (listen, more, expected) in [
        ("127.0.0.1", String::new(), [false, false, false]),
        ("0.0.0.0", String::new(), [true, false, true]),
        ("[::]", tls.clone(), [true, false, false]),
        ("192.0.2.1", format!("anonymous_view = true\n{tls}"), [false, true, false]),
        ("0.0.0.0", "anonymous_view = false".to_owned(), [false, false, true]),
        ("0.0.0.0", format!("anonymous_view = false\n{tls}"), [false, false, false]),
    ] {
        let file = dir.path().join("cloud.toml");
        fs::write(&file, format!("[http]\nlisten = \"{listen}:8900\"\n{more}\n")).unwrap();
        let (code, _, err) = run(binary(), &["config", "check", "--role", "cloud", file.to_str().unwrap()]);
        assert_eq!((code, warnings.map(|words| err.contains(words))), (0, expected), "{listen} {more}: {err}");
    }
}

#[test]
fn cloud_readiness_endpoint_hides_failure_details_from_unauthenticated_clients() {
    let mut cloud = Server::cloud(OPERATORS);
    let has_address = |status: Value| status["lanes"].to_string().contains("pulsar://");
    cloud.process.wait_for("to fail", PATIENCE, |process| process.get("/v1/status").is_some_and(has_address));
    for (headers, is_told) in [(String::new(), false), (bearer("wrong"), false), (bearer("wall"), true)] {
        let (status, body) = cloud.remote("/readyz", &headers);
        assert_eq!((status, body.contains("127.0.0.1"), body.contains("telemetry")), (503, is_told, is_told), "{body}");
    }
}

#[test]
fn denied_request_reveals_no_path_or_operator_name() {
    let cloud = Server::cloud("");
    let (status, body) = cloud.remote("/v1/operator", "");
    assert!(status == 401 && !body.contains(cloud.path()), "{status} {body}");
    assert!(cloud.local("GET /v1/operator", "", "").1.contains(cloud.path()));

    let cloud = Server::cloud(OPERATORS);
    fs::write(cloud.dir.path().join("operators.toml"), "annabel = \"no hash\"\n").unwrap();
    let (status, body) = cloud.remote("/v1/operator", &bearer("guess"));
    assert!(status == 503 && !body.contains(cloud.path()) && !body.contains("annabel"), "{status} {body}");
    assert!(cloud.process.log().contains("annabel"), "{}", cloud.process.log());
}

#[test]
fn health_probes_reveal_no_details_of_failing_disk() {
    let edge = Server::edge();
    let lane = edge.dir.path().join("data/outbox/telemetry");
    fs::rename(&lane, edge.dir.path().join("moved")).unwrap();
    fs::write(&lane, "").unwrap();
    let (status, body) = edge.local("POST /v1/devices/a/events", "", "1");
    assert!(status == 503 && !body.contains(edge.path()), "{status} {body}");
    assert!(edge.process.get("/v1/status").unwrap()["lanes"][0]["refusing"].is_string());
    for path in ["/readyz", "/v1.0/healthz", "/v1.0/healthz/outbound"] {
        let (status, body) = edge.remote(path, "");
        assert!(status == 503 && !body.contains("os error") && !body.contains("telemetry"), "{status} {body}");
    }
}

#[test]
fn cloud_api_rejects_json_arrays_and_replay_requests_that_select_nothing() {
    let cloud = Server::cloud("");
    let requests = [
        ("/v1/replays", "[]", 400),
        ("/v1/replays", r#"["telemetry"]"#, 400),
        ("/v1/rollouts/r/abort", "[]", 400),
        ("/v1/rollouts", r#"{"id":"r","all":true,"plan":{"waves":[[1000000,0,false]]}}"#, 400),
        ("/v1/replays", "{}", 422),
        ("/v1/replays", r#"{"lane":null,"where":{},"rate":5}"#, 422),
        ("/v1/replays", r#"{"lane":"telemetry","from":""}"#, 422),
        ("/trigger/consume", "", 422),
    ];
    // Each answer waits for the operator log, whose broker is unreachable.
    std::thread::scope(|scope| {
        for (path, body, expected) in requests {
            let cloud = &cloud;
            scope.spawn(move || {
                let (status, answer) = cloud.local(&format!("POST {path}"), &cloud.local_token(), body);
                let is_for_array = answer.contains("expected a JSON object");
                assert_eq!((status, is_for_array), (expected, expected == 400), "{path} {body}: {answer}");
            });
        }
    });
    assert_eq!(cloud.process.get("/trigger/consume").unwrap()["items"], serde_json::json!([]));
}

#[test]
fn gateway_rejects_json_array_in_place_of_object() {
    let edge = Server::edge();
    assert!(edge.local("POST /v1/devices/a/commands", "", r#"{"name":"reboot","id":"c1"}"#).0 < 300);
    for (path, body) in [
        ("/v1/devices/a/commands", r#"["reboot",null,null,null,null,null]"#),
        ("/v1/devices/a/commands/c1/result", r#"["done",null]"#),
        ("/v1.0/state/s", r#"[["k",1,null,{},null]]"#),
        ("/v1.0/state/s", r#"[{"key":"k","value":1,"options":[]}]"#),
        ("/v1.0/state/s/bulk", "[]"),
        ("/v1.0/state/s/transaction", "[]"),
        ("/v1.0-alpha1/publish/bulk/p/t", r#"[["1",{},"application/json"]]"#),
    ] {
        let (status, answer) = edge.local(&format!("POST {path}"), "", body);
        assert!(status == 400 && answer.contains("expected a JSON object"), "{path} {body}: {status} {answer}");
    }
}

#[test]
fn support_bundle_includes_protected_cloud_status_but_not_its_token() {
    for more in ["", OPERATORS] {
        let cloud = Server::cloud(&format!("anonymous_view = false\n{more}"));
        // The problem is listed only after the lane's first attempt to connect.
        let token = if more.is_empty() { cloud.local_token() } else { bearer("wall") };
        let begun = Instant::now();
        while !cloud.local("GET /v1/status", &token, "").1.contains("lane telemetry: cannot connect") {
            assert!(begun.elapsed() < PATIENCE, "{}", cloud.process.log_tail());
            std::thread::sleep(pause_since(begun));
        }
        let (out, token_file) = (cloud.dir.path().join("bundle.tar.gz"), cloud.dir.path().join("wall.token"));
        fs::write(&token_file, "wall\n").unwrap();
        let program = crate::support::process::program(binary());
        let mut command = Command::new(program);
        command.args(["doctor", "support-bundle", "--config", cloud.process.config(), "--out"]).arg(&out);
        assert!(command.env("TIDEGATE_CLOUD_TOKEN_FILE", &token_file).output().unwrap().status.success());
        let text = String::from_utf8(Command::new("tar").arg("xzOf").arg(&out).output().unwrap().stdout).unwrap();
        for words in ["\"lanes\":[", "tidegate_cloud_stored_total", "is not storing events: lane telemetry"] {
            assert!(text.contains(words), "{words}: {text}");
        }
        assert!(!more.is_empty() || !text.contains(&cloud.process.token()));
    }
}

#[test]
fn doctor_reports_world_readable_clickhouse_password_file() {
    let dir = tempfile::tempdir().unwrap();
    let [file, password, data_dir] = ["cloud.toml", "password", "cloud-data"].map(|name| dir.path().join(name));
    fs::write(&password, "secret").unwrap();
    fs::set_permissions(&password, fs::Permissions::from_mode(0o644)).unwrap();
    let closed = format!("127.0.0.1:{}", free_port());
    let config = format!(
        "[http]\nlisten = \"127.0.0.1:{}\"\n[pulsar]\nservice = \"pulsar://{closed}\"\nadmin = \"http://{closed}\"\n\
         [cloud]\ndata_dir = {data_dir:?}\n[[sink]]\nkind = \"clickhouse\"\nurl = \"http://{closed}\"\n\
         password_file = {password:?}\n",
        free_port()
    );
    fs::write(&file, config).unwrap();
    for when in ["before the first start", "after it"] {
        let (_, out, _) = run(binary(), &["doctor", "--json", "--config", file.to_str().unwrap()]);
        assert!(out.contains("password is readable by all users"), "{when}: {out}");
        fs::create_dir_all(&data_dir).unwrap();
    }
}
