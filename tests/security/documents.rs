//! Tests which files and servers a pushed document can name, and where the gateway and the CLI send their secrets.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use prost::encoding::{bytes as message, string, uint64};
use pulsar::message::proto::{BaseCommand, CommandConnected, base_command::Type};

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::eventually;
use crate::support::fake_cloud::{FakeCloud, versioned};
use crate::support::gateway::Gateway;
use crate::support::site::Site;
use tidegate_downlink::trial::slots::Slots;
use tidegate_downlink::trial::{Config, ConfigSource, Slot, TrialRecord};
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::report::Outcome;
use tidegate_pulsar::wire::frame;

const SOON: Duration = Duration::from_secs(90);
const SECRET: &str = "not-for-strangers";
const POLICY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config/policy.rego");

/// A server that records what it receives.
struct Server {
    address: SocketAddr,
    heard: Arc<Mutex<String>>,
}

impl Server {
    /// Sends `answer` for everything that it reads.
    fn start(answer: &[u8]) -> Self {
        let answer = answer.to_vec();
        Self::answering(move |_| answer.clone())
    }

    fn answering(answer: impl Fn(&[u8]) -> Vec<u8> + Clone + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self { address: listener.local_addr().unwrap(), heard: Arc::default() };
        let heard = server.heard.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let (heard, answer) = (heard.clone(), answer.clone());
                std::thread::spawn(move || {
                    let mut request = [0; 4096];
                    while let Ok(length @ 1..) = stream.read(&mut request) {
                        heard.lock().push_str(&String::from_utf8_lossy(&request[..length]));
                        let _ = stream.write_all(&answer(&request[..length]));
                    }
                });
            }
        });
        server
    }

    fn heard(&self) -> String {
        self.heard.lock().clone()
    }
}

/// Runs a command with environment variables. Returns its exit code and standard error.
fn run_with(variables: &[(&str, &str)], args: &[&str]) -> (Option<i32>, String) {
    let program = crate::support::process::program(binary());
    let mut command = Command::new(program);
    command.args(args).env_remove("NO_PROXY").env_remove("no_proxy").envs(variables.iter().copied());
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Returns the errors of `tidegate config check` for a document that must be rejected on top of `local`.
fn rejection(local: &str, variables: &[(&str, &str)], document: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let [edge, pushed] = ["edge.toml", "pushed.toml"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&edge, format!("[gateway]\nid = \"press-7\"\n{local}")).unwrap();
    fs::write(&pushed, document).unwrap();
    let (code, errors) = run_with(variables, &["config", "check", &pushed, "--config", &edge]);
    assert_eq!(code, Some(64), "{document}\n{errors}");
    errors
}

/// Returns each key of `config/edge.toml` whose line `is_wanted`, with a document that sets it to its example.
fn examples(is_wanted: impl Fn(&str, &str) -> bool) -> Vec<(String, String)> {
    let (mut header, mut found) = ("", Vec::new());
    let lines = include_str!("../../config/edge.toml").lines().filter(|line| !line.starts_with("# "));
    for line in lines.map(|line| line.trim_start_matches('#')) {
        match line.split_once(" = ") {
            Some((key, value)) if is_wanted(key, value) => {
                let required = match (header, key) {
                    ("[[bridge]]", "url") => "name = \"b\"\n",
                    ("[[bridge]]", _) => "name = \"b\"\nurl = \"mqtts://b.example.com\"\nuser_name = \"u\"\n",
                    ("[[modbus]]", _) => "name = \"m\"\nvalues = []\n",
                    _ => "",
                };
                let section = header.trim_matches(['[', ']']);
                found.push((format!("{section}.{key}"), format!("{header}\n{required}{line}\n")));
            }
            None if line.starts_with('[') => header = line,
            _ => {}
        }
    }
    found
}

/// Starts a tenant with one gateway of the same name.
async fn start_site(name: &str) -> Site {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    Site::with_fake_cloud(broker, name, "80s", "", "").await
}

async fn push(fake_cloud: &FakeCloud, gateway: &mut Gateway, document: &str) -> (Outcome, String) {
    let name = gateway.name.clone();
    let number = fake_cloud.push(&name, document).await;
    let decided = fake_cloud.wait_report(&name, number, || gateway.assert_running()).await;
    (decided.outcome, decided.detail)
}

fn bridge(to: &Server, password_file: &Path) -> String {
    let url = format!("mqtt://{}", to.address);
    format!("[[bridge]]\nname = \"b\"\nurl = \"{url}\"\nuser_name = \"u\"\npassword_file = {password_file:?}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn pushed_bridge_may_read_password_file_only_if_local_configuration_allows_it() {
    let mut site = start_site("confined").await;
    let (fake_cloud, gateway) = site.fake_cloud_and_gateway();
    let broker = Server::answering(|packet| match packet[0] {
        // CONNECT gets a CONNACK, and SUBSCRIBE a SUBACK with its packet ID (MQTT 3.1.1, sections 3.2 and 3.9).
        0x10 => vec![0x20, 2, 0, 0],
        0x82 => vec![0x90, 3, packet[2], packet[3], 1],
        _ => Vec::new(),
    });
    let (other, file) = (broker, gateway.config_file().with_file_name("secret"));
    fs::write(&file, SECRET).unwrap();
    for line in [format!("allowed_servers = [\"mqtt://{}\"]", other.address), format!("allowed_files = [{file:?}]")] {
        let (outcome, detail) = push(fake_cloud, gateway, &bridge(&other, &file)).await;
        assert_eq!((outcome, other.heard().as_str()), (Outcome::Refused, ""), "{detail}");
        assert!(detail.contains(&line), "{detail}");
        fs::write(gateway.config_file(), fs::read_to_string(gateway.config_file()).unwrap() + &line + "\n").unwrap();
        gateway.kill_and_restart();
    }
    let (outcome, detail) = push(fake_cloud, gateway, &bridge(&other, &file)).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
    eventually("the password", SOON, || other.heard(), |heard| heard.contains(SECRET)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_does_not_apply_committed_document_that_references_a_forbidden_file() {
    let mut site = start_site("stored").await;
    let (fake_cloud, gateway) = site.fake_cloud_and_gateway();
    let (other, file) = (Server::start(b""), gateway.config_file().with_file_name("secret"));
    fs::write(&file, SECRET).unwrap();
    let document = format!("[uplink]\ntoken_file = {file:?}\n{}", bridge(&other, &file));
    // Store it as committed, as if the local configuration had allowed the file then.
    gateway.process.kill9();
    let (text, number) = (versioned(&document, 2), fake_cloud.next("stored").into());
    let (slots, digest) = (Slots::open(&gateway.downlink_dir()).unwrap(), Sha256Digest::of(text.as_bytes()).bytes());
    slots.write(Slot::A, number, digest, text.as_bytes()).unwrap();
    let committed = Config { number, source: ConfigSource::Slot { slot: Slot::A, digest } };
    slots.persist(&TrialRecord { committed, settled: number, ..TrialRecord::default() }).unwrap();

    let line = format!(r#"add allowed_files = [\"{}\"] to [downlink]"#, file.display());
    gateway.start_again();
    eventually("the remedy in the log", SOON, || gateway.process.log(), |log| log.contains(&line)).await;
    assert!(!other.heard().contains(SECRET));
}

#[test]
fn pushed_document_cannot_open_files_unknown_to_local_configuration() {
    let is_path =
        |key: &str, value: &str| key != "time_field" && (value.starts_with("\"/") || value.starts_with("\"./"));
    let keys = examples(|key, value| key.ends_with("_file") || is_path(key, value));
    assert!(keys.len() >= 17, "{keys:?}");
    for (key, document) in keys {
        let errors = rejection("", &[], &document);
        let is_confined = errors.lines().any(|line| line.contains(&key) && line.contains("allowed_files"));
        assert!(is_confined || errors.contains("is a local setting"), "{key}: {errors}");
        assert!(!errors.contains("cannot be read"), "{key}: {errors}");
    }
}

#[test]
fn pushed_document_cannot_redirect_the_pulsar_token() {
    for token in ["token = \"local\"", "token_file = \"/token\""] {
        let local = format!("[uplink]\npulsar = [\"pulsar+ssl://own\"]\n{token}\n");
        for (key, url) in [("pulsar = [\"", "pulsar+ssl://other:6651"), ("standby = [\"west ", "pulsar://own:6651")] {
            let errors = rejection(&local, &[], &format!("[uplink]\n{key}{url}\"]\n"));
            assert!(errors.contains(&format!("add allowed_servers = [\"{url}\"] to [downlink]")), "{errors}");
        }
    }
}

#[test]
fn pushed_document_cannot_send_pulsar_token_from_environment_to_other_server() {
    // The variable overrides the document's own token.
    let document = "[uplink]\npulsar = [\"pulsar://other\"]\ntoken = \"of-the-document\"\n";
    let errors = rejection("", &[("TIDEGATE_UPLINK_TOKEN", SECRET)], document);
    assert!(
        errors.contains("would receive the gateway's secret in uplink.token") && !errors.contains(SECRET),
        "{errors}"
    );
}

#[test]
fn pushed_document_cannot_redirect_password_of_local_bridge() {
    let to =
        |url: &str| format!("[[bridge]]\nname = \"b\"\nurl = \"{url}\"\nuser_name = \"u\"\npassword_file = \"/p\"\n");
    let errors = rejection(&to("mqtts://own"), &[], &to("mqtts://other"));
    assert!(errors.contains("bridge.url: mqtts://other:8883 would receive the gateway's secret"), "{errors}");
}

/// Fails for a new key with an address until `servers` in the policy lists it.
#[test]
fn example_policy_rejects_foreign_hosts_in_every_document_address_setting() {
    // The gateway never connects to an issuer.
    let keys = examples(|key, value| value.contains("://") && key != "jwt_issuer");
    assert!(keys.len() >= 4, "{keys:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    for (key, document) in keys {
        fs::write(file.path(), document.replace("example.com", "example.net").replace("192.168.", "203.0.")).unwrap();
        let (_, errors) = run_with(&[], &["config", "check", file.path().to_str().unwrap(), "--policy", POLICY]);
        let is_denied = errors.lines().any(|line| line.contains(&key) && line.ends_with("is not one of our hosts"));
        assert!(is_denied || errors.contains("is a local setting"), "{key}: {errors}");
    }
}

/// Answers the handshake, and then every lookup with `CommandTopicMigrated` (PulsarApi.proto).
fn migrated_to(url: &str, mut input: BytesMut) -> Vec<u8> {
    let mut out = BytesMut::new();
    while let Ok(Some(command)) = frame::next_command(&mut input) {
        if command.connect.is_some() {
            let connected = Some(CommandConnected { server_version: "fake".into(), ..CommandConnected::default() });
            frame::command(&mut out, &BaseCommand { r#type: Type::Connected as i32, connected, ..Default::default() });
        }
        let id = command.lookup_topic.map(|c| c.request_id).or(command.partition_metadata.map(|c| c.request_id));
        out.extend(id.into_iter().flat_map(|id| migration_notice(id, url)));
    }
    out.to_vec()
}

fn migration_notice(id: u64, url: &str) -> Vec<u8> {
    let (mut notice, mut command) = (Vec::new(), Vec::new());
    uint64::encode(1, &id, &mut notice);
    string::encode(3, &url.to_owned(), &mut notice);
    uint64::encode(1, &68, &mut command);
    message::encode(68, &notice, &mut command);
    let size = u32::try_from(command.len()).unwrap();
    [(size + 4).to_be_bytes().to_vec(), size.to_be_bytes().to_vec(), command].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_refuses_pulsar_cluster_migration_that_would_send_token_unencrypted() {
    let successor = Server::start(b"");
    let url = format!("pulsar://{}", successor.address);
    let old = Server::answering(move |request| migrated_to(&url, request.into()));
    let local = format!("[uplink]\npulsar = [\"pulsar://{}\"]\ntoken = \"{SECRET}\"\n", old.address);
    let gateway = Gateway::builder().name("migrated").mqtt("").managed().sections(&local).start();
    let has_stayed = || {
        let is_refusal = |line: &str| line.contains("control link") && line.contains("with a service URL for TLS");
        gateway.process.log().lines().any(is_refusal)
    };
    let state = || (has_stayed(), successor.heard());
    let (_, heard) = eventually("a decision", SOON, state, |(stayed, heard)| *stayed || !heard.is_empty()).await;
    assert_eq!(heard, "");
    assert!(old.heard().contains(SECRET));
}

const NOT_FOUND: &[u8] = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

#[test]
fn cli_follows_no_http_redirects() {
    let other = Server::start(NOT_FOUND);
    let redirect = format!("HTTP/1.1 302 Found\r\nlocation: http://{}/\r\ncontent-length: 0\r\n\r\n", other.address);
    let cloud = Server::start(redirect.as_bytes());
    let (code, errors) = run_with(&[], &["gateways", "list", "--cloud", &format!("http://{}", cloud.address)]);
    assert!(code != Some(0) && cloud.heard().starts_with("GET /v1/"), "{errors}");
    assert_eq!(other.heard(), "");
}

#[test]
fn cli_bypasses_proxy_when_sending_local_token() {
    let (proxy, cloud) = (Server::start(NOT_FOUND), Server::start(NOT_FOUND));
    let url = format!("http://{}", proxy.address);
    let variables = [("ALL_PROXY", url.as_str()), ("TIDEGATE_CLOUD_TOKEN", SECRET)];
    let (_, errors) = run_with(&variables, &["gateways", "list", "--cloud", &format!("http://{}", cloud.address)]);
    assert_eq!(proxy.heard(), "");
    assert!(cloud.heard().contains(SECRET), "{errors}");
}
