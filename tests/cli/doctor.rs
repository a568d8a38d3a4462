//! `tidegate doctor` finds planted faults on a gateway without a broker, and does not disturb one that runs.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::{DoctorOutput, binary, examined};
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, run};

/// A gateway with these ports, its data in `dir/data`, and `more`.
fn config(dir: &Path, http: u16, more: &str) -> String {
    let data = dir.join("data");
    format!(
        "[gateway]\nid = \"press-7\"\ndata_dir = {data:?}\n[http]\nlisten = \"127.0.0.1:{http}\"\n[mqtt]\nlisten = \"off\"\n{more}"
    )
}

#[test]
fn doctor_passes_healthy_gateway_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let text = config(dir.path(), free_port(), "");
    let found = examined(dir.path(), "edge", &text);
    found.is_fine();
    found.has("gateway", "ok", "not running; its addresses are free");
    assert_disk_is_judged_by_its_speed(&found);
    found.has("broker", "warning", "no uplink is configured");
    found.has("outage", "ok", "room for about");
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["edge.toml"]);
    // The human-readable output has one line per finding, then a summary.
    let file = dir.path().join("edge.toml");
    let (code, out, _) = run(binary(), &["doctor", "--config", file.to_str().unwrap()]);
    assert_eq!(code, 0);
    assert!(
        out.lines().any(|line| line.starts_with("ok      gateway")) && out.contains("do: run tidegate join"),
        "{out}"
    );
}

#[test]
fn doctor_reports_closed_and_occupied_ports_with_remedies() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let uplink =
        format!("[uplink]\npulsar = [\"pulsar://127.0.0.1:{}\", \"pulsar://no.such.host.invalid\"]\n", free_port());
    let found = examined(dir.path(), "edge", &config(dir.path(), taken.local_addr().unwrap().port(), &uplink));
    assert_eq!(found.code, 1);
    found.has("ports", "error", "stop the program that uses this address");
    found.has("broker", "error", "Connection refused");
    found.has("broker", "error", "check that the broker is running there");
    found.has("broker", "error", "cannot find the address of no.such.host.invalid");
}

#[test]
fn doctor_finishes_in_bounded_time_on_unresponsive_network() {
    let dir = tempfile::tempdir().unwrap();
    // A server that accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let uplink = format!("[uplink]\npulsar = [\"pulsar+ssl://{}\"]\n", silent.local_addr().unwrap());
    let begun = Instant::now();
    let found = examined(dir.path(), "edge", &config(dir.path(), free_port(), &uplink));
    assert!(begun.elapsed() < Duration::from_secs(30), "{:?}", begun.elapsed());
    found.has("broker", "error", "the handshakes with TLS and the broker took longer than");
}

#[test]
#[allow(clippy::disallowed_methods)] // a server of the test's own
fn doctor_detects_clock_skew_against_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = format!("http://{}", server.local_addr().unwrap());
    // Ends with the test's process.
    std::thread::spawn(move || {
        for mut stream in server.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let answer = "HTTP/1.1 200 OK\r\ndate: Fri, 18 Dec 2020 12:00:00 GMT\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            let _ = stream.write_all(answer.as_bytes());
        }
    });
    let closed = free_port();
    let text = format!(
        "[pulsar]\nservice = \"pulsar://127.0.0.1:{closed}\"\nadmin = \"{admin}\"\n[http]\nlisten = \"127.0.0.1:{}\"\n\
         [[sink]]\nkind = \"files\"\ndir = {:?}\n",
        free_port(),
        dir.path()
    );
    let found = examined(dir.path(), "cloud", &text);
    assert_eq!(found.code, 1);
    found.has("clock", "error", &format!("s ahead of {admin}"));
    found.has("broker", "error", "check that the broker is running there");
    found.has("provisioned", "error", "check that this is the broker's admin API");
}

#[test]
fn doctor_detects_expired_certificate_and_mismatched_key() {
    let dir = tempfile::tempdir().unwrap();
    let [certificate, key, other] = ["cert.pem", "key.pem", "other.pem"].map(|name| dir.path().join(name));
    let pair = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["gw.example".to_owned()]).unwrap();
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2021, 1, 1));
    std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
    std::fs::write(&key, pair.serialize_pem()).unwrap();
    std::fs::write(&other, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    let tls = |key: &Path| format!("[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n");
    let found = examined(dir.path(), "edge", &config(dir.path(), free_port(), &tls(&key)));
    assert_eq!(found.code, 1);
    found.has("certificates", "error", "has expired");
    let found = examined(dir.path(), "edge", &config(dir.path(), free_port(), &tls(&other)));
    found.has("devices", "error", "does not match the certificate");
}

#[test]
fn doctor_detects_world_readable_secret_and_wrong_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o777)).unwrap();
    let token = dir.path().join("token");
    // {"exp":1}: expired in 1970.
    std::fs::write(&token, "e30.eyJleHAiOjF9.c2ln").unwrap();
    std::fs::set_permissions(&token, std::fs::Permissions::from_mode(0o644)).unwrap();
    let uplink = format!("[uplink]\npulsar = [\"pulsar://127.0.0.1:{}\"]\ntoken_file = {token:?}\n", free_port());
    let found = examined(dir.path(), "edge", &config(dir.path(), free_port(), &uplink));
    found.has("permissions", "warning", "sudo chmod o= ");
    found.has("permissions", "warning", "is readable by all users");
    found.has("token", "error", "the token expired");
    let found = examined(dir.path(), "edge", "[uplnk]\n[http]\nmax_batch = 0\n");
    assert_eq!(found.code, 1);
    found.has("configuration", "error", "did you mean [uplink]?");
    found.has("configuration", "error", "edge.toml:3:13: http.max_batch: 0 is out of range");
}

#[test]
#[ignore = "needs curl"]
fn doctor_queries_running_gateway_without_disturbing_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    // The smallest budget: it is full after some MiB.
    let gateway = format!("[gateway]\nid = \"press-7\"\ndata_dir = {data:?}\n[outbox]\nmax_bytes = \"16MiB\"\n");
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &gateway);
    edge.wait_ready(Duration::from_secs(30));
    let text = std::fs::read_to_string(dir.path().join("edge.toml")).unwrap();
    let found = examined(dir.path(), "same", &text);
    found.is_fine();
    found.has("gateway", "ok", &format!("process {}", edge.pid().unwrap()));
    let (body, url) = (dir.path().join("body"), format!("{}/v1/devices/a/events", edge.url()));
    std::fs::write(&body, format!("\"{}\"", "x".repeat(900_000))).unwrap();
    let post = |address: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--interface", address, "--data-binary"]);
        let out =
            curl.arg(format!("@{}", body.display())).args(["-H", "content-type: application/json", &url]).output();
        String::from_utf8(out.unwrap().stdout).unwrap()
    };
    // One address cannot fill the outbox alone.
    for address in ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"] {
        let refused = (0..100).map(|_| post(address)).find(|status| status != "202");
        assert_eq!(refused.as_deref(), Some("503"), "{address}");
    }
    let found = examined(dir.path(), "same", &text);
    found.has("events-refused", "error", "devices get 503 responses");
    assert_eq!((found.code, edge.exited()), (1, None));
    assert_eq!(edge.terminate(Duration::from_secs(30)), Some(0));
}

#[test]
fn doctor_recognizes_cloud_waiting_for_pulsar_as_port_owner() {
    let dir = tempfile::tempdir().unwrap();
    let [events, data_dir] = ["events", "cloud-data"].map(|name| dir.path().join(name));
    let closed = free_port();
    let text = format!(
        "[pulsar]\nservice = \"pulsar://127.0.0.1:{closed}\"\nadmin = \"http://127.0.0.1:{closed}\"\n\
         [[sink]]\nkind = \"files\"\ndir = {events:?}\n[cloud]\ndata_dir = {data_dir:?}\n"
    );
    let mut cloud = Tidegate::start(binary(), "cloud", dir.path(), &text);
    cloud.wait_for("to list its problem", Duration::from_secs(30), |cloud| {
        cloud.get("/v1/status").is_some_and(|status| status["problems"].to_string().contains("not-storing"))
    });
    let found = examined(dir.path(), "same", &std::fs::read_to_string(dir.path().join("cloud.toml")).unwrap());
    found.has("process", "ok", "running at ");
    found.has("not-storing", "error", "the sink files is not storing events: lane ");
    assert!(found.findings.iter().all(|f| f["check"] != "ports"), "{:#?}", found.findings);
}

#[test]
fn edge_and_check_commands_read_config_path_from_environment() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("edge.toml");
    std::fs::write(&file, "[uplnk]\n").unwrap();
    for mode in ["edge", "config check"] {
        let ended = Command::new(binary()).args(mode.split(' ')).env("TIDEGATE_CONFIG", &file).output().unwrap();
        let err = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(64) && err.contains("did you mean [uplink]?"), "{mode}: {ended:?}");
    }
}

#[test]
fn cli_commands_read_the_service_environment_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (broker, data) = (format!("127.0.0.1:{}", free_port()), file("elsewhere"));
    std::fs::write(file("cloud.toml"), "[http]\nlisten = \"127.0.0.1:8900\"\n").unwrap();
    std::fs::write(file("cloud.env"), format!("TIDEGATE_PULSAR_ADMIN=http://{broker}\n")).unwrap();
    std::fs::write(file("edge.toml"), "[gateway]\nid = \"press-7\"\n").unwrap();
    std::fs::write(file("edge.env"), format!("TIDEGATE_GATEWAY_DATA_DIR={data}\n")).unwrap();
    for (words, config, known) in [
        (["broker", "provision", "--dry-run"].as_slice(), "cloud.toml", &broker),
        (&["broker", "access", "grant", "press-7", "--dry-run"], "cloud.toml", &broker),
        (&["outbox", "export"], "edge.toml", &data),
    ] {
        let config = file(config);
        let words: Vec<&str> = words.iter().copied().chain(["--config", config.as_str()]).collect();
        let (code, out, err) = run(binary(), &words);
        assert!(code != 0 && format!("{out}{err}").contains(known), "{words:?}: {out}{err}");
    }
    // An error in the environment file affects every command that uses this configuration.
    std::fs::write(file("edge.env"), "TIDEGATE_HTTP_LISTEN=nowhere\n").unwrap();
    std::fs::write(file("press.toml"), "[log]\nlevel = \"warn\"\n").unwrap();
    let (edge, press) = (file("edge.toml"), file("press.toml"));
    for words in [
        ["config", "check", press.as_str()].as_slice(),
        &["config", "check", press.as_str(), "--base", press.as_str()],
        &["config", "check"],
    ] {
        let (code, out, err) = run(binary(), &[words, &["--config", edge.as_str()]].concat());
        assert!(code == 64 && err.contains("TIDEGATE_HTTP_LISTEN"), "{words:?}: {out}{err}");
    }
}

/// Other tests and builds can make the disk slow, so the finding's level depends on the time that it names.
fn assert_disk_is_judged_by_its_speed(found: &DoctorOutput) {
    const WORDS: &str = "writing and syncing 4 KiB takes ";
    let ms = |finding: &serde_json::Value| {
        let (_, rest) = finding["what"].as_str()?.split_once(WORDS)?;
        rest.split(' ').next()?.parse::<f64>().ok()
    };
    let median_ms = found.findings.iter().find_map(ms).expect("a finding with the disk's speed");
    found.has("disk", if median_ms < 100.0 { "ok" } else { "warning" }, WORDS);
}
