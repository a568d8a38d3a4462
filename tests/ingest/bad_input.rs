//! Tests that bad input gets a clear error or a bounded wait, while a well-behaved device loses nothing.
//!
//! Runs the binary without a broker, so events are counted in the outbox.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::binary;
use crate::support::http_devices::{HttpDevices, Plan, simulated};
use crate::support::process::{Tidegate, run};
use crate::support::wait_for_count;

struct Answer {
    status: u16,
    content_type: String,
    body: String,
}

impl Answer {
    /// The `detail` of a problem document (RFC 9457); panics when the answer is not one.
    fn problem(&self, status: u16) -> String {
        assert_eq!(self.status, status, "{}", self.body);
        assert_eq!(self.content_type, "application/problem+json", "{}", self.body);
        let problem: serde_json::Value = serde_json::from_str(&self.body).unwrap();
        assert_eq!(problem["status"], status);
        problem["detail"].as_str().unwrap_or_else(|| panic!("no detail: {}", self.body)).to_owned()
    }
}

fn edge(dir: &Path, extra: &str) -> Tidegate {
    let config = format!("[gateway]\nid = \"bad-input\"\ndata_dir = {:?}\n\n{extra}", dir.join("data"));
    let mut edge = Tidegate::start(binary(), "edge", dir, &config);
    edge.wait_ready(Duration::from_secs(30));
    edge
}

/// Posts like a well-behaved client: retries while the gateway has no memory for the body.
fn post(edge: &Tidegate, content_type: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let answer = post_once(edge, content_type, headers, body);
        if !answer.body.contains("problem:memory-full") || Instant::now() > end {
            return answer;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn post_once(edge: &Tidegate, content_type: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
    let agent: ureq::Agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(Duration::from_secs(60)))
        .build()
        .into();
    let mut request = agent.post(format!("{}/v1/events", edge.url())).header("content-type", content_type);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut response = request.send(body).expect("an answer");
    Answer {
        status: response.status().as_u16(),
        content_type: response.headers().get("content-type").map_or("", |v| v.to_str().unwrap()).to_owned(),
        body: response.body_mut().read_to_string().unwrap(),
    }
}

/// Returns one gzip member with `mib` MiB of zero digits. Compresses only one MiB and repeats its blocks.
fn gzip_of_zeros(mib: u32) -> Vec<u8> {
    const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
    const EMPTY_LAST_BLOCK: [u8; 2] = [3, 0];
    let zeros = vec![b'0'; 1 << 20];
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(&zeros).unwrap();
    // Ends the blocks at a whole byte without ending the stream.
    encoder.flush().unwrap();
    let (mut of_one, mut of_all) = (crc32fast::Hasher::new(), crc32fast::Hasher::new());
    of_one.update(&zeros);
    let mut member = HEADER.to_vec();
    for _ in 0..mib {
        member.extend_from_slice(encoder.get_ref());
        of_all.combine(&of_one);
    }
    member.extend(EMPTY_LAST_BLOCK);
    member.extend(of_all.finalize().to_le_bytes());
    member.extend((mib << 20).to_le_bytes());
    member
}

#[test]
fn gateway_rejects_bad_http_requests_while_storing_other_devices_events() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let fleet = HttpDevices::start(Plan {
        url: edge.url(),
        devices: 2,
        events_per_device: u64::MAX,
        rate: 200,
        data: std::sync::Arc::new(simulated),
        prefix: "good".into(),
    });

    let ce = "application/cloudevents+json";
    post(&edge, ce, &[], b"{\"specversion\":\"1.0\",").problem(400);
    post(&edge, "application/json", &[], b"{\"a\":").problem(400);
    let line_two = post(&edge, "application/x-ndjson", &[], b"{\"a\":1}\n{\"a\":\n").problem(400);
    assert!(line_two.contains("line 2"), "{line_two}");
    let second =
        br#"[{"specversion":"1.0","id":"1","source":"s","type":"t"},{"specversion":"1.0","id":"2","source":"s"}]"#;
    let index_one = post(&edge, "application/cloudevents-batch+json", &[], second).problem(400);
    assert!(index_one.contains('1') && index_one.contains("type"), "{index_one}");
    post(&edge, "application/x-made-up", &[], b"hello").problem(415);
    post(&edge, "application/json", &[("content-encoding", "br")], b"hello").problem(415);

    let large = vec![b' '; 100 << 20];
    post(&edge, "application/json", &[], &large).problem(413);
    let bomb = gzip_of_zeros(512);
    post(&edge, "application/json", &[("content-encoding", "gzip")], &bomb).problem(413);
    let over = format!("\"{}\"", "x".repeat(5 << 20));
    let limit = post(&edge, "application/json", &[], over.as_bytes()).problem(413);
    assert!(limit.contains("4194304") || limit.contains("MiB"), "the limit is named: {limit}");
    let deep = "[".repeat(100_000);
    post(&edge, "application/json", &[], deep.as_bytes()).problem(400);

    wait_for_count("acknowledged events", 0, || fleet.acknowledged());
    let ledger = fleet.stop();
    let acknowledged: u64 = ledger.values().map(|d| d.acknowledged.len() as u64).sum();
    assert!(acknowledged > 0);
    assert_eq!(edge.backlog(), Some(acknowledged), "what was refused is not stored, what was accepted is");
    assert!(edge.resident_bytes() < 200 << 20, "memory stays bounded: {} KiB", edge.resident_bytes() >> 10);
}

#[test]
fn slow_request_headers_and_bodies_time_out() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = Tidegate::start(
        binary(),
        "edge",
        dir.path(),
        &format!(
            "header_timeout = \"1s\"\nbody_timeout = \"1s\"\n\n[gateway]\ndata_dir = {:?}\n",
            dir.path().join("data")
        ),
    );
    edge.wait_ready(Duration::from_secs(30));
    let address = edge.url().trim_start_matches("http://").to_owned();

    let mut head = TcpStream::connect(&address).unwrap();
    head.write_all(b"POST /v1/events HTTP/1.1\r\nhost: x\r\n").unwrap();
    let mut body = TcpStream::connect(&address).unwrap();
    body.write_all(
        b"POST /v1/events HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n{",
    )
    .unwrap();
    for (mut stream, expected) in [(head, ""), (body, "408")] {
        stream.set_read_timeout(Some(Duration::from_secs(15))).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("closed by the server, not by our time-out");
        assert!(answer.contains(expected), "{answer}");
    }
    assert_eq!(edge.backlog(), Some(0));
}

#[test]
#[ignore = "needs many open files"]
fn ten_thousand_connections_do_not_lock_out_a_device() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let address = edge.url().trim_start_matches("http://").to_owned();
    assert!(tidegate_common::sys::limits::raise_open_files(10_500).unwrap() >= 10_500, "see `ulimit -Hn`");
    let idle: Vec<TcpStream> =
        (0..10_000).map(|i| TcpStream::connect(&address).unwrap_or_else(|e| panic!("{i}: {e}"))).collect();
    let answer = post(&edge, "application/json", &[], b"{\"still\":\"here\"}");
    assert_eq!(answer.status, 202, "{}", answer.body);
    drop(idle);
    assert_eq!(post(&edge, "application/json", &[], b"1").status, 202);
    assert_eq!(edge.backlog(), Some(2));
}

#[test]
fn enabling_mqtt_halves_http_connection_limit_derived_from_open_file_limit() {
    for (mqtt, connections_max) in [("off", 1488), ("127.0.0.1:0", 744)] {
        let dir = tempfile::tempdir().unwrap();
        let limited = dir.path().join("limited");
        // A shell writes the script. If this process did, a concurrent fork could keep it open and make it "busy".
        let script = format!("#!/bin/sh\nulimit -n 2000 && exec {:?} \"$@\"", binary());
        let write = ["-c", "echo \"$1\" >\"$0\" && chmod +x \"$0\"", limited.to_str().unwrap(), &script];
        assert!(Command::new("sh").args(write).status().unwrap().success());
        let config = format!("[gateway]\ndata_dir = {:?}\n[mqtt]\nlisten = {mqtt:?}\n", dir.path().join("data"));
        let mut edge = Tidegate::start(&limited, "edge", dir.path(), &config);
        edge.wait_ready(Duration::from_secs(30));
        let expected = format!("tls=false connections_max={connections_max}");
        edge.wait_for("to log its connection limit", Duration::from_secs(30), |edge| edge.log().contains(&expected));
    }
}

#[test]
fn gateway_start_reports_config_error_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("edge.toml");
    std::fs::write(&file, "[gateway]\nid = \"a.b\"\n\n[http]\nlisten = \"nonsense\"\nlissten = 1\n").unwrap();
    let path = file.to_string_lossy().into_owned();
    for args in [vec!["edge", "--config", &path], vec!["config", "check", "--config", &path]] {
        let (code, out, err) = run(binary(), &args);
        assert_eq!(code, 64, "{out}{err}");
        let said = format!("{out}{err}");
        for expected in
            [format!("{path}:2"), format!("{path}:5"), format!("{path}:6"), "lissten".into(), "listen".into()]
        {
            assert!(said.contains(&expected), "{expected} is not in:\n{said}");
        }
    }
}

/// `${CLOUD:-}` in a compose file produces an empty variable.
#[test]
fn empty_environment_variable_counts_as_unset() {
    let dir = tempfile::tempdir().unwrap();
    let edge = edge(dir.path(), "");
    let names =
        ["TIDEGATE_CLOUD", "TIDEGATE_CLOUD_TOKEN_FILE", "TIDEGATE_CONFIG", "TIDEGATE_EDGE", "TIDEGATE_GATEWAY_ID"];
    for words in [&["config", "check"][..], &["devices", "command", "send", "d", "reboot", "--config", edge.config()]] {
        let out = Command::new(binary()).args(words).envs(names.map(|name| (name, ""))).output().unwrap();
        assert!(out.status.success(), "{words:?}: {out:?}");
    }
}

#[test]
fn wrong_broker_address_shows_in_status_and_events_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = edge(dir.path(), "[uplink]\npulsar = [\"pulsar://127.0.0.1:1\"]\n");
    assert_eq!(post(&edge, "application/json", &[], b"{\"kept\":true}").status, 202);
    edge.wait_for("to say that the broker is not there", Duration::from_secs(20), |edge| {
        let status = edge.get("/v1/status").unwrap_or_default();
        let error = status["lanes"][0]["link"]["last_error"].as_str().unwrap_or_default().to_owned();
        error.contains("127.0.0.1:1")
    });
    assert_eq!(edge.backlog(), Some(1));
    assert_eq!(edge.terminate(Duration::from_secs(20)), Some(0));
}

/// The gateway must start even if a full disk prevents creating the directory, as after an upgrade in a long outage.
/// Otherwise it could never drain the disk. A file at the directory's path fails in the same way.
#[test]
fn gateway_starts_despite_unusable_pushed_configuration_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/downlink"), "in the way").unwrap();
    let edge = edge(dir.path(), "");
    assert_eq!(post(&edge, "application/json", &[], b"{}").status, 202);
    assert!(edge.log_tail().contains("running with the local configuration"), "{}", edge.log_tail());
}
