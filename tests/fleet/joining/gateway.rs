//! The gateway's side of joining: tokens in images, proxies, renewal, wrong clocks and damaged files.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::post;
use crate::support::bad_sector::BadSector;
use crate::support::files::read_events;
use crate::support::gateway::Gateway;
use crate::support::http_devices::{HttpDevices, Plan, simulated};
use crate::support::oracle::judge;
use crate::support::ports::free_port;
use crate::support::process::{Running, Tidegate, output_file};
use crate::support::server::Server;

/// Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(90);

/// Returns the names under which the audit has events.
fn audited_names(audit: &Value) -> Vec<&str> {
    audit["streams"].as_array().unwrap().iter().map(|stream| stream["gateway"].as_str().unwrap()).collect()
}

fn broker_token(gateway: &Gateway) -> String {
    fs::read_to_string(gateway.data_dir().join("broker.token")).unwrap().trim().to_owned()
}

/// Returns the variables with which libfaketime sets a process's wall clock to `time`.
fn fake_clock(time: &'static str) -> Vec<(&'static str, &'static str)> {
    let found = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output().unwrap();
    let library = String::from_utf8(found.stdout).unwrap().leak().trim();
    vec![("LD_PRELOAD", library), ("FAKETIME", time), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]
}

#[test]
fn gateway_with_a_token_in_its_image_buffers_then_joins_and_shows_no_secret() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    server.stop();
    let mut gateway = Gateway::builder().with_join_token(&token).sections("[log]\nlevel = \"debug\"").start();
    post(&gateway, 3);
    gateway.wait_status("to say why it waits", |status| status["membership"]["problem"].is_string());
    let name = gateway.status()["gateway"].as_str().unwrap().to_owned();
    let (_, doctor, _) = gateway.cli(&["doctor"]);
    assert!(doctor.contains("joining") && !doctor.contains("broker.token"), "{doctor}");
    gateway.kill_and_restart();
    assert!(gateway.data_dir().join("join-token").exists());
    server.restart();
    gateway.wait_joined();
    assert_eq!(audited_names(&server.wait_delivered(3)), [name]);
    assert!(!gateway.data_dir().join("join-token").exists());

    let read = |name: &str| {
        assert_eq!(fs::metadata(gateway.data_dir().join(name)).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
        fs::read_to_string(gateway.data_dir().join(name)).unwrap()
    };
    let (state, token_data) = (read("membership"), token.split(['.', '@']).nth(1).unwrap());
    assert!(!state.contains(token_data));
    let state: Value = serde_json::from_str(state.lines().nth(1).unwrap()).unwrap();
    let key = state["settings"]["key"].as_str().unwrap();
    let tag_secret = state["settings"]["tag_secrets"][&gateway.name].as_str().unwrap();
    let bundle = gateway.path("bundle.tar.gz");
    assert_eq!(gateway.cli(&["doctor", "support-bundle", "--out", bundle.to_str().unwrap()]).0, 0);
    let bundle = String::from_utf8(Command::new("tar").arg("-xzOf").arg(bundle).output().unwrap().stdout).unwrap();
    assert!(bundle.contains(&format!("joined as {}", gateway.name)), "{bundle}");
    let shown = [gateway.log(), server.log(), gateway.status().to_string(), gateway.metrics(), bundle].concat();
    for secret in [token_data, tag_secret, key.lines().nth(1).unwrap(), read("broker.token").trim()] {
        assert!(!shown.contains(secret), "{secret}");
    }
}

#[test]
fn running_gateway_joins_and_delivers_its_earlier_events_under_the_new_name() {
    let mut server = Server::init();
    let (token, other_token) = (server.join_token(&["--uses", "1"]), server.join_token(&[]));
    let gateway = Gateway::builder().name("before").start();
    post(&gateway, 2);
    let (code, out, err) = gateway.cli(&["join", &token, "--id", "press-7"]);
    assert!(code == 0 && out.contains("has taken over"), "{out}{err}");
    post(&gateway, 1);
    assert_eq!(audited_names(&server.wait_delivered(3)), ["press-7"]);
    assert_eq!(gateway.log().matches("edge started").count(), 2, "{}", gateway.log());
    assert_eq!(gateway.cli(&["join", &token]).0, 0, "repeating the command is harmless");

    let second = Gateway::builder().name("press-7").start();
    let files =
        |gateway: &Gateway| ["membership", "membership.copy"].map(|name| fs::read(gateway.data_dir().join(name)).ok());
    for (gateway, args, words) in [
        (&second, [&token, "--id=free"], "used"),
        (&second, [&other_token, "--id=press-7"], "taken"),
        (&gateway, [&other_token, "--id=free"], "has already joined"),
    ] {
        let (key, before) = (gateway.status()["membership"]["key"].clone(), files(gateway));
        let (code, _, err) = gateway.cli(&[&["join"], &args[..]].concat());
        assert!(code == 64 && err.contains(words), "{code}: {err}");
        assert_eq!((gateway.status()["membership"]["key"].clone(), files(gateway)), (key, before));
    }
}

#[test]
fn spare_with_a_newer_assignment_runs_the_document_of_the_gateway_that_it_replaces() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    let [_broken, mut spare] = [("press-7", 5), ("spare", 6)].map(|(name, max_batch)| {
        let (gateway, file) = (Gateway::builder().name(name).join(&token).start(), server.path("document.toml"));
        server.wait_until(&format!("/v1/gateways/{name}"), |gateway_name| gateway_name["present"] == true);
        fs::write(&file, format!("http.max_batch = {max_batch}")).unwrap();
        server.succeed(&["config", "push", file.to_str().unwrap(), "--gateway", name, "--soak", "0s", "--wait"]);
        gateway
    });
    server.succeed(&["gateways", "replace", "press-7", "--with", "spare"]);
    spare
        .wait_status("to run it", |status| status["gateway"] == "press-7" && status["limits"]["batch_events_max"] == 5);
}

/// Waiting for the device's next event would take over a minute, and `--timeout` would end the push.
#[test]
fn trial_of_a_new_log_level_does_not_wait_for_devices() {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    server.wait_until("/v1/gateways/press-7", |name| name["present"] == true);
    post(&gateway, 1);
    let file = server.path("document.toml");
    fs::write(&file, "log.level = \"debug\"").unwrap();
    server.succeed(&["config", "push", file.to_str().unwrap(), "--gateway", "press-7", "--wait", "--timeout", "45s"]);
}

#[test]
#[ignore = "needs tinyproxy"]
fn gateway_joins_and_delivers_through_a_proxy_that_allows_one_port() {
    let (mut server, port) = (Server::init(), free_port());
    let (config, log) = (server.path("proxy.conf"), server.path("proxy.log"));
    fs::write(&config, format!("Listen 127.0.0.1\nPort {port}\nConnectPort {}\n", server.port)).unwrap();
    let mut proxy = Command::new("tinyproxy");
    let _proxy = Running(proxy.args(["-d", "-c"]).arg(config).stdout(output_file(&log)).spawn().unwrap());
    server.wait_for("the proxy", PATIENCE, |_| TcpStream::connect(("127.0.0.1", port)).is_ok());
    let tunnels = || fs::read_to_string(&log).unwrap().matches("CONNECT localhost:").count();
    let builder = Gateway::builder().sections(&format!("[uplink]\nproxy = \"http://127.0.0.1:{port}\""));
    let gateway = builder.join(&server.join_token(&[])).start();
    post(&gateway, 1);
    server.wait_delivered(1);
    server.wait_for("tunnels for the command, the renewal and the events", PATIENCE, |_| tunnels() >= 3);
}

#[test]
fn tokens_expire_and_are_renewed_under_load_without_losing_or_repeating_an_event() {
    let mut server = Server::init_with(&[("join.token_lifetime", "\"3s\"")]);
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    let (url, data, prefix) = (gateway.url(), Arc::new(simulated), "d".to_owned());
    let devices = HttpDevices::start(Plan { url, devices: 2, events_per_device: u64::MAX, rate: 100, data, prefix });
    let renewals = |count| move |process: &Tidegate| process.log().matches("renewed the").count() >= count;
    gateway.wait_for("to outlive its first tokens", PATIENCE, renewals(5));
    // A stopped process misses its renewals, so its token expires on the open connection.
    gateway.signal("STOP");
    std::thread::sleep(Duration::from_secs(4));
    gateway.signal("CONT");
    gateway.wait_for("to renew again", PATIENCE, renewals(8));
    let ledger = devices.stop();
    let stored = gateway.stored();
    gateway.wait_drained(PATIENCE);
    gateway.stop();
    let audit = server.wait_until("/v1/audit", |audit| {
        ["acknowledged", "delivered", "missing"].map(|key| audit["totals"][key].as_u64())
            == [stored, stored, 0].map(Some)
    });
    assert_eq!(audited_names(&audit), ["press-7"]);
    server.stop();
    let verdict = judge(&ledger, read_events(&server.events("telemetry")).unwrap());
    assert!(verdict.is_clean(), "{verdict:?}");
}

#[test]
#[ignore = "needs faketime"]
fn gateway_returns_after_a_year_with_an_expired_token_and_a_clock_in_1970() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    post(&gateway, 1);
    server.wait_delivered(1);
    gateway.stop();
    server.stop();
    let expired = broker_token(&gateway);
    gateway.env = fake_clock("@1970-01-02 00:00:00");
    gateway.start_again();
    post(&gateway, 2);
    // The renewal at the start has failed, so only the broker's refusal or a retry can bring the next one.
    gateway.wait_status("to miss its server", |status| status["membership"]["problem"].is_string());
    assert!(gateway.log().contains("1970-01-0"), "{}", gateway.log());
    server.env = fake_clock("+400d");
    server.restart();
    server.wait_delivered(3);
    assert_ne!(broker_token(&gateway), expired);
}

#[test]
fn gateway_delivers_with_its_key_after_all_but_one_of_its_files_are_damaged() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&["--uses", "1"])).start();
    gateway.wait_joined();
    let key = gateway.status()["membership"]["key"].clone();
    for (round, copy) in (1..).zip(["membership", "membership.copy"]) {
        gateway.kill9();
        for name in [copy, "broker.token", "broker-ca.pem"] {
            fs::write(gateway.data_dir().join(name), [0; 4096]).unwrap();
        }
        gateway.start_again();
        post(&gateway, 1);
        server.wait_delivered(round);
        assert_eq!(gateway.status()["membership"]["key"], key);
    }
    fs::remove_file(gateway.data_dir().join("broker-ca.pem")).unwrap();
    let (_, doctor, _) = gateway.cli(&["doctor"]);
    assert!(doctor.contains("broker-ca.pem is missing") && !doctor.contains("uplink.ca_file"), "{doctor}");
}

#[test]
fn gateway_delivers_with_a_bad_sector_in_its_credentials() {
    let sector = BadSector::build();
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    gateway.wait_joined();
    gateway.env = sector.env().to_vec();
    for (round, name) in (1..).zip(["membership", "broker.token", "broker-ca.pem"]) {
        gateway.kill9();
        sector.set(&gateway.data_dir().join(name), 0);
        gateway.start_again();
        post(&gateway, 1);
        server.wait_delivered(round);
    }
}

#[test]
fn gateway_on_its_own_delivers_beside_a_useless_token_and_joins_without_a_loss() {
    let mut server = Server::init_with(&[("join.required", "false")]);
    let (expired, valid, file) = (server.join_token(&["--expires", "1ms"]), server.join_token(&[]), server.path("own"));
    server.succeed(&["broker", "access", "grant", "press-7"]);
    fs::write(&file, server.succeed(&["broker", "access", "token", "press-7"])).unwrap();
    let builder =
        Gateway::builder().name("press-7").uplink(&format!("pulsar+ssl://localhost:{}", server.port), "tidegate");
    let mut gateway = builder.sections(&format!("token_file = {file:?}\nca_file = {:?}", server.ca_file())).start();
    post(&gateway, 1);
    server.wait_delivered(1);
    fs::write(gateway.data_dir().join("join-token"), expired).unwrap();
    gateway.kill_and_restart();
    gateway.wait_status("to be refused", |status| status["membership"]["state"] == "refused");
    post(&gateway, 1);
    server.wait_delivered(2);

    fs::write(gateway.data_dir().join("join-token"), valid).unwrap();
    gateway.signal("HUP");
    let mut posted = 2;
    while gateway.status()["membership"]["state"] != "joined" && posted < 10_000 {
        post(&gateway, 1);
        posted += 1;
    }
    gateway.wait_joined();
    assert_eq!(server.wait_delivered(posted)["forged"], serde_json::json!([]));
    // A replay checks the tags again, and the first events have none.
    let replayed =
        server.succeed(&["broker", "replay", "read", "--count", "--lane", "telemetry", "--gateway", "press-7"]);
    assert!(replayed.starts_with(&format!("{posted} of")), "{replayed}");
}
