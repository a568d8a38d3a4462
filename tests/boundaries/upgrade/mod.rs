//! Starts this version on the files of a fleet of version 0.1.0, which are in this directory. Devices must keep
//! delivering without any change, and each line that the changelog names must restore what the upgrade took away.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use tidegate_fleet::artifact::Sha256Digest;

use super::{has_network, network};
use crate::security::identity::harness::{BINARY, SOON, bearer, text, tidegate, with_token};
use crate::support::broker::Broker;
use crate::support::cloud::stored_in;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::{Client, Options};
use crate::support::ports::free_ports;
use crate::support::process::{Tidegate, run};

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PROXIED: &str = "x-forwarded-for: 203.0.113.9\r\n";

/// A gateway or cloud server.
struct Machine {
    process: Tidegate,
    http: u16,
    mqtt: SocketAddr,
    /// Stands for `/etc/tidegate`. Its subdirectory `data` stands for `/var/lib/tidegate`.
    dir: PathBuf,
}

impl Machine {
    /// Starts the process with `config`, in which only addresses and directories are replaced.
    fn start(mode: &'static str, dir: PathBuf, config: &str) -> Self {
        let [http, mqtt] = free_ports();
        let config = config
            .replace(":8800\"", &format!(":{http}\""))
            .replace(":8900\"", &format!(":{http}\""))
            .replace(":1883\"", &format!(":{mqtt}\""))
            .replace("/var/lib/tidegate-cloud", text(&dir.join("data")))
            .replace("/var/lib/tidegate", text(&dir.join("data")))
            .replace("/etc/tidegate", text(&dir));
        let file = dir.join(format!("{mode}.toml"));
        fs::write(&file, config).unwrap();
        tidegate(&["check", text(&file)]);
        if mode == "cloud" {
            tidegate(&["provision", "--config", text(&file)]);
        }
        let mut process = Tidegate::start_with_file(Path::new(BINARY), mode, file, SocketAddr::new(LOCAL, http));
        process.wait_ready(SOON);
        Self { process, http, mqtt: SocketAddr::new(network(), mqtt), dir }
    }

    /// Sends a request to `ip` under a DNS name, and returns the status.
    fn ask(&self, ip: IpAddr, request: &str, headers: &str, body: &str) -> u16 {
        let mut stream = TcpStream::connect((ip, self.http)).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let (port, length) = (self.http, body.len());
        let head = format!("host: server.plant.example:{port}\r\ncontent-type: application/json\r\n{headers}");
        let request = format!("{request} HTTP/1.1\r\n{head}content-length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        let status = BufReader::new(stream).lines().next().unwrap().unwrap();
        status.split(' ').nth(1).unwrap().parse().unwrap()
    }

    fn warnings(&self) -> String {
        let (code, _, warnings) = run(Path::new(BINARY), &["check", self.process.config()]);
        assert_eq!(code, 0, "{warnings}");
        warnings
    }

    /// Adds `line` below each `header` in the configuration, and restarts. The changelog must name the line's key.
    fn add(&mut self, header: &str, line: &str) {
        let changelog = include_str!("../../../CHANGELOG.md");
        let (key, value) = line.split_once(" = ").unwrap();
        let named = if value.starts_with('[') { key } else { line };
        assert!(changelog.contains(named), "the changelog does not name {named}");
        let config = fs::read_to_string(self.process.config()).unwrap();
        fs::write(self.process.config(), config.replace(&format!("{header}\n"), &format!("{header}\n{line}\n")))
            .unwrap();
        assert_eq!(self.process.terminate(SOON), Some(0));
        self.process.restart();
        self.process.wait_ready(SOON);
    }
}

struct Fleet {
    cloud: Machine,
    /// Requires credentials, and runs a pushed document with a bridge to `old_broker`.
    gateway: Machine,
    open: Machine,
    old_broker: Mosquitto,
    _broker: Arc<Broker>,
    _dir: tempfile::TempDir,
}

impl Fleet {
    fn start(tenant: &str) -> Self {
        let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
        let [cloud, gateway, open] = ["cloud", "gateway", "open"].map(|name| dir.path().join(name));
        for dir in [&cloud, &gateway, &open] {
            fs::create_dir_all(dir.join("data")).unwrap();
        }
        let at_broker = |config: &str| {
            config
                .replace("pulsar://pulsar.example:6650", &broker.service_url())
                .replace("http://pulsar.example:8080\"", &format!("{}\"\nclusters = [\"shared\"]", broker.admin_url()))
                .replace("tenant = \"tidegate\"", &format!("tenant = \"{tenant}\""))
        };
        let old_broker = Mosquitto::prepared(|dir| {
            let mut add = Command::new("mosquitto_passwd");
            assert!(
                add.args(["-b", "-c"]).arg(dir.join("users")).args(["tidegate", "pass"]).status().unwrap().success()
            );
            "allow_anonymous false\npassword_file {dir}/users\n".to_owned()
        });
        fs::write(gateway.join("bridge-password"), "pass\n").unwrap();
        fs::write(gateway.join("devices.toml"), include_str!("devices.toml")).unwrap();
        let document = include_str!("document.toml").replace("mqtt://192.168.1.5:1883", &old_broker.url());
        commit_document(&gateway.join("data/downlink"), &document.replace("/etc/tidegate", text(&gateway)));
        Self {
            cloud: Machine::start("cloud", cloud, &at_broker(include_str!("cloud.toml"))),
            gateway: Machine::start("edge", gateway, &at_broker(include_str!("edge.toml"))),
            open: Machine::start("edge", open, &at_broker(include_str!("open.toml"))),
            old_broker,
            _broker: broker,
            _dir: dir,
        }
    }

    async fn connect(&self, device: &str, client: &str) -> Client {
        Client::connect(self.gateway.mqtt, with_token(Options::v311(client), device)).await
    }

    /// Sends one event on each of the two mappings.
    async fn publish_mapped(&self) {
        let mut sensor = self.connect("sensor-1", "line-3").await;
        sensor.publish_and_wait("plants/north/sensor-1/telemetry", "{}").await;
        sensor.publish_and_wait("site/alarms", "{}").await;
    }

    /// Sends an event through the bridge. It is retained, so it arrives even if the bridge has not subscribed yet.
    fn publish_bridged(&self) {
        self.old_broker.publish(&["-u", "tidegate", "-P", "pass", "-t", "bridged", "-m", "{}", "-q", "1", "-r"]);
    }

    /// Waits until the cloud has stored `count` events, and returns their subjects.
    fn subjects(&mut self, count: usize) -> Vec<String> {
        let is_stored = |cloud: &Tidegate| cloud.get("/v1/audit").is_some_and(|a| a["totals"]["delivered"] == count);
        self.cloud.process.wait_for(&format!("to store {count} events"), SOON, is_stored);
        let lines = stored_in(&self.cloud.dir.join("data/events/telemetry"));
        lines.iter().map(|(_, line)| line["subject"].as_str().unwrap_or_else(|| panic!("{line}")).to_owned()).collect()
    }
}

/// Writes the files that version 0.1.0 leaves in `dir` after it has committed `document` as assignment 1.
fn commit_document(dir: &Path, document: &str) {
    let (digest, one) = (Sha256Digest::of(document.as_bytes()), 1_u64.to_le_bytes());
    let crc = crc32fast::hash(&[&one[..], &digest.bytes(), document.as_bytes()].concat());
    let header = format!("tidegate-slot 1 number=1 length={} crc={crc:08x} digest={digest}\n", document.len());
    // Format 1: number 1 is committed in slot A and settled. There is no candidate, and no report.
    let record = [&b"TGTR\x01"[..], &one, &[1], &digest.bytes(), &one, &[0], &one, &[0; 10]].concat();
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("slot-a"), header + document).unwrap();
    fs::write(dir.join("trial"), [&record[..], &crc32fast::hash(&record).to_le_bytes()].concat()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_with_the_files_of_version_0_1_keeps_delivering() {
    if !has_network() {
        return;
    }
    let mut fleet = Fleet::start("upgrade-unchanged");
    let Fleet { gateway, open, .. } = &fleet;

    // These devices use a DNS name. The first has no credential, and the second also is behind a proxy on the gateway.
    for (ip, device, headers) in [(network(), "by-name", ""), (LOCAL, "by-proxy", PROXIED)] {
        assert_eq!(open.ask(ip, &format!("POST /v1/devices/{device}/events"), headers, "{}"), 202);
        assert_eq!(open.ask(ip, &format!("GET /v1/devices/{device}/commands?wait=0s"), headers, ""), 200);
    }
    assert_eq!(open.ask(LOCAL, "POST /v1/devices/local/events", "", "{}"), 202);
    assert_eq!(open.ask(network(), "GET /metrics", "", ""), 200);
    assert_eq!(gateway.ask(network(), "POST /v1/devices/sensor-1-spindle/events", &bearer("sensor-1"), "{}"), 202);

    let mut worker = fleet.connect("worker", "w").await;
    worker.subscribe("$share/workers/site/jobs", 1).await;
    fleet.connect("sensor-1", "s").await.publish_and_wait("site/jobs", "job").await;
    assert_eq!(worker.next().await.payload(), b"job");

    fleet.publish_mapped().await;
    fleet.publish_bridged();
    let expected =
        ["by-name", "by-proxy", "local", "sensor-1-spindle", "sensor-1", "north.sensor-1", "line-3", "bridged"];
    let subjects = fleet.subjects(expected.len());
    for subject in expected {
        // A mapped subject may have got the sender's name in front.
        assert!(
            subjects.iter().any(|s| s.strip_prefix("sensor-1/").unwrap_or(s) == subject),
            "{subject}: {subjects:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_in_the_changelog_restore_what_the_upgrade_takes_away() {
    if !has_network() {
        return;
    }
    let mut fleet = Fleet::start("upgrade-restored");

    let reads =
        |cloud: &Machine| ["GET /metrics", "GET /v1/stream"].map(|request| cloud.ask(network(), request, "", ""));
    assert_eq!(reads(&fleet.cloud), [401; 2]);
    assert!(fleet.cloud.warnings().contains("anonymous_view = true"));
    fleet.cloud.add("[http]", "anonymous_view = true");
    assert_eq!(reads(&fleet.cloud), [200; 2]);

    // A program on the gateway, and a device whose HTTP library looks like a browser.
    let polls = |open: &Machine| {
        let clients = [(LOCAL, ""), (network(), "accept-language: en\r\n")];
        clients.map(|(ip, headers)| open.ask(ip, "GET /v1/devices/d/commands?wait=0s", headers, ""))
    };
    assert_eq!(polls(&fleet.open), [403; 2]);
    assert!(fleet.open.process.log().contains("server.plant.example"));
    fleet.open.add("[http]", "allowed_hosts = [\"server.plant.example\"]");
    assert_eq!(polls(&fleet.open), [200; 2]);

    fleet.publish_mapped().await;
    let mut subjects = fleet.subjects(2);
    subjects.sort();
    assert_eq!(subjects, ["sensor-1/line-3", "sensor-1/north.sensor-1"]);
    assert!(fleet.gateway.warnings().contains("verify_subject = false"));
    fleet.gateway.add("[[mapping]]", "verify_subject = false");

    // `check` prints the lines for the pushed document.
    let warnings = fleet.gateway.warnings();
    let lines: Vec<_> = warnings.split("add ").filter_map(|rest| Some(rest.split_once(" to [downlink]")?.0)).collect();
    assert!(!lines.is_empty(), "{warnings}");
    for line in lines {
        fleet.gateway.add("[downlink]", line);
    }
    let warnings = fleet.gateway.warnings();
    assert!(!warnings.contains("[downlink]") && !warnings.contains("verify_subject"), "{warnings}");

    fleet.publish_mapped().await;
    fleet.publish_bridged();
    let mut subjects = fleet.subjects(5);
    subjects.sort();
    assert_eq!(subjects, ["bridged", "line-3", "north.sensor-1", "sensor-1/line-3", "sensor-1/north.sensor-1"]);
}
