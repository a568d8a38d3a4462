//! Starts a gateway and a cloud, either with their defaults or by following the checklist "Production" word for word.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate_cloud_config::CloudConfig;
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::SecretKey;

use super::actor::{Actor, Answer};
use super::section;
use crate::security::identity::harness::{SOON, binary, text, tidegate};
use crate::support::broker::Broker;
use crate::support::joining::{Admission, join, join_section};
use crate::support::keys::Keys;
use crate::support::ports::free_ports;
use crate::support::process::Tidegate;
use crate::support::server::{self, HOST};
use crate::support::{setup, tokens};

pub const TENANT: &str = "table";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    Default,
    Production,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Gateway,
    Cloud,
}

/// A gateway or a cloud server.
pub struct Machine {
    /// The name in its certificate.
    pub name: &'static str,
    /// Stands for `/etc/tidegate`, and for the directory in which the checklist's commands run.
    pub dir: PathBuf,
    /// The ports of its HTTP listeners, and whether each has TLS.
    pub http: Vec<(u16, bool)>,
    pub mqtt: Vec<(u16, bool)>,
    process: Tidegate,
}

impl Machine {
    fn start(mode: &'static str, dir: PathBuf, http: Vec<(u16, bool)>, mqtt: Vec<(u16, bool)>) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], http[0].0));
        let process = Tidegate::start_with_file(binary(), mode, dir.join(format!("{mode}.toml")), address);
        let name = if mode == "edge" { "press-7.example" } else { HOST };
        Self { name, dir, http, mqtt, process }
    }

    pub fn ca_file(&self) -> PathBuf {
        self.dir.join(if self.name == HOST { "cloud/ca.pem" } else { "tls/ca.pem" })
    }

    /// Returns the token in `file`, if the file exists.
    pub fn token(&self, file: &str) -> Option<String> {
        Some(fs::read_to_string(self.dir.join(file)).ok()?.trim().to_owned())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}:\n{}", self.name, self.process.log_tail());
        }
    }
}

pub struct Installation {
    pub setup: Setup,
    pub gateway: Machine,
    pub cloud: Machine,
    pub pulsar: String,
    pub pulsar_ca: Option<PathBuf>,
    _dir: tempfile::TempDir,
}

impl Installation {
    pub async fn by_default(broker: &Broker) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [http, mqtt, api] = free_ports();
        let (gateway, cloud) = install(dir.path(), broker, [http, mqtt, api]);
        tidegate(&["broker", "provision", "--config", text(&cloud.join("cloud.toml"))]);
        let cloud = Machine::start("cloud", cloud, vec![(api, false)], Vec::new());
        join(&gateway.join("edge.toml"), &Admission::of(&cloud.process).token(&[]));
        let gateway = Machine::start("edge", gateway, vec![(http, false)], vec![(mqtt, false)]);
        let installation =
            Self { setup: Setup::Default, gateway, cloud, pulsar: broker.service_url(), pulsar_ca: None, _dir: dir };
        installation.prepare().await;
        installation
    }

    /// Beside the gateway, `press-8` and the revoked `press-9` have joined. Their data directories have their names.
    pub async fn production(broker: &Broker, ca: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [http, mqtt, api, https, mqtts] = free_ports();
        let (gateway, cloud) = directories(dir.path());
        let checklist = section("Production");
        let (for_cloud, for_gateway) = checklist.split_once("### On each gateway").unwrap();

        fs::copy(ca, cloud.join("pulsar-ca.pem")).unwrap();
        fs::write(cloud.join("tenant.token"), tokens::token("admin", 3600)).unwrap();
        let token_command = dir.path().join("pulsar-token");
        tokens::write_command(&token_command, 3600);
        let place = format!("{HOST} --dir . --api-port {api} --admin {}", broker.admin_tls_url());
        let (for_setup, for_running) = for_cloud.split_once("Once the server runs").unwrap();
        let steps = for_setup
            .replace("cloud.example", &place)
            .replace("--tenant tidegate", &format!("--tenant {TENANT}"))
            .replace("/usr/local/bin/pulsar-token", text(&token_command));
        let config = cloud.join("cloud.toml");
        follow(&steps.replace("pulsar+ssl://pulsar.example:6651", &broker.tls_url()), &config);
        for namespace in ["telemetry", "control", "reports"] {
            broker.admin("POST", &format!("namespaces/{TENANT}/{namespace}/permissions/writer"), r#"["produce"]"#);
        }
        let mut cloud = Machine::start("cloud", cloud, vec![(api, true)], Vec::new());
        let (agent, ready) = (server::agent(&cloud.ca_file()), format!("https://{HOST}:{api}/readyz"));
        cloud.process.wait_for("to be ready", SOON, |_| agent.get(&ready).call().is_ok_and(|r| r.status() == 200));
        follow(for_running, &config);
        let token = tidegate(&["gateways", "token", "create", "--config", text(&config)]);
        fs::write(cloud.dir.join("join.token"), &token).unwrap();
        for name in ["press-8", "press-9"] {
            let file = dir.path().join(format!("{name}.toml"));
            fs::write(&file, format!("[gateway]\ndata_dir = {:?}\n", dir.path().join(name))).unwrap();
            tidegate(&["join", token.trim(), "--id", name, "--config", text(&file)]);
        }
        tidegate(&["gateways", "revoke", "press-9", "--config", text(&config)]);

        let edge = format!("[gateway]\ndata_dir = {:?}\n{}", gateway.join("data"), listeners(http, mqtt));
        fs::write(gateway.join("edge.toml"), edge).unwrap();
        let steps = for_gateway
            .replace("/etc/tidegate", text(&gateway))
            .replace(":8843\"", &format!(":{https}\""))
            .replace(":8883\"", &format!(":{mqtts}\""))
            .replace("TOKEN", token.trim());
        follow(&steps, &gateway.join("edge.toml"));
        let gateway =
            Machine::start("edge", gateway, vec![(http, false), (https, true)], vec![(mqtt, false), (mqtts, true)]);
        let (pulsar, pulsar_ca) = (broker.tls_url(), Some(ca.to_owned()));
        let installation = Self { setup: Setup::Production, gateway, cloud, pulsar, pulsar_ca, _dir: dir };
        installation.prepare().await;
        installation
    }

    pub fn artifact_key(&self) -> SecretKey {
        match self.setup {
            Setup::Default => Keys::usual().artifact,
            Setup::Production => {
                SecretKey::from_pem(&fs::read(self.cloud.dir.join("offline-keys/artifact.key")).unwrap()).unwrap()
            }
        }
    }

    pub fn machine(&self, side: Side) -> &Machine {
        if side == Side::Gateway { &self.gateway } else { &self.cloud }
    }

    /// Waits until gateway and cloud work together, then stores the data that the actors try to read.
    async fn prepare(&self) {
        let json = |body: &str| serde_json::from_str::<Value>(body).unwrap_or_default();
        self.wait(Side::Gateway, "/v1/status", |body| json(body)["downlink"]["link"]["state"] == "up").await;
        self.wait(Side::Cloud, "/readyz", |_| true).await;
        self.wait(Side::Cloud, "/v1/gateways/press-7", |body| json(body)["present"] == true).await;
        self.must("Operator", Side::Gateway, "PUT /v1/devices/sensor-1/config", "{}").await;
        self.must("Device", Side::Gateway, "POST /v1.0/state/store", r#"[{"key":"k","value":"private"}]"#).await;
        self.queue_command().await;
    }

    /// Sends a command to `sensor-1` and returns its ID.
    pub async fn queue_command(&self) -> String {
        let body = self.must("Operator", Side::Gateway, "POST /v1/devices/sensor-1/commands", r#"{"name":"n"}"#).await;
        serde_json::from_str::<Value>(&body).unwrap()["id"].as_str().unwrap().to_owned()
    }

    /// Sends a request that must succeed, and returns the body of the response.
    pub async fn must(&self, actor: &str, side: Side, request: &str, body: &str) -> String {
        let answers = Actor::named(actor, self).request(self, side, request, body).await;
        let found = answers.iter().find(|answer| answer.is_success());
        found.unwrap_or_else(|| panic!("{actor}: {request}: {answers:?}")).body.clone()
    }

    /// Reads `path` as the operator until its body satisfies `wanted`, and returns that body.
    pub async fn wait(&self, side: Side, path: &str, wanted: impl Fn(&str) -> bool) -> String {
        let begun = Instant::now();
        loop {
            let answers = Actor::named("Operator", self).request(self, side, &format!("GET {path}"), "").await;
            if let Some(Answer { body, .. }) = answers.iter().find(|a| a.is_success() && wanted(&a.body)) {
                return body.clone();
            }
            assert!(begun.elapsed() < SOON, "{path} still answers {answers:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Creates the directories of gateway and cloud.
fn directories(dir: &Path) -> (PathBuf, PathBuf) {
    let _ = tidegate_common::security::tls::crypto_provider().install_default();
    let [gateway, cloud] = ["gateway", "cloud"].map(|name| dir.join(name));
    for dir in [&gateway, &cloud] {
        fs::create_dir(dir).unwrap();
    }
    (gateway, cloud)
}

/// Returns the sections for a gateway's listeners, with their default IP addresses.
fn listeners(http: u16, mqtt: u16) -> String {
    let defaults = EdgeConfig::default();
    let http = SocketAddr::new(defaults.http.listen.ip(), http);
    let mqtt = SocketAddr::new(defaults.mqtt.listen.unwrap().ip(), mqtt);
    format!("[http]\nlisten = \"{http}\"\n[mqtt]\nlisten = \"{mqtt}\"\n")
}

/// Writes configurations that have only addresses and signing keys, and returns the directories of gateway and cloud.
fn install(dir: &Path, broker: &Broker, [http, mqtt, api]: [u16; 3]) -> (PathBuf, PathBuf) {
    let (gateway, cloud) = directories(dir);
    let edge = format!(
        "{}tenant = \"{TENANT}\"\n{}",
        setup::edge_toml_in(&gateway.join("data"), "press-7", broker),
        listeners(http, mqtt),
    );
    fs::write(gateway.join("edge.toml"), edge).unwrap();

    let controller = cloud.join("controller.key");
    fs::write(&controller, SecretKey::pem_of_seed(&[3; 32]).as_bytes()).unwrap();
    let config = format!(
        "{}[http]\nlisten = \"{}\"\n[[sink]]\nkind = \"files\"\ndir = {:?}\ncommit_after = \"20ms\"\n\
         [cloud]\ndata_dir = {:?}\n\
         [control]\ncontroller_key = {controller:?}\n",
        setup::cloud_toml(broker, &["telemetry"], 1)
            .replace("[pulsar]\n", &format!("[pulsar]\ntenant = \"{TENANT}\"\n")),
        SocketAddr::new(CloudConfig::default().http.listen.ip(), api),
        cloud.join("events"),
        cloud.join("data"),
    );
    fs::write(cloud.join("cloud.toml"), config + &join_section(&cloud, ([127, 0, 0, 1], api).into())).unwrap();
    (gateway, cloud)
}

/// Follows the code blocks in `steps`: sets the keys of each TOML block in `file`, and runs each shell block.
fn follow(steps: &str, file: &Path) {
    for block in steps.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("toml", keys) => {
                let mut config: toml::Table = fs::read_to_string(file).unwrap().parse().unwrap();
                for (name, keys) in keys.parse::<toml::Table>().unwrap() {
                    let section = config.entry(name).or_insert(toml::Table::new().into());
                    section.as_table_mut().unwrap().extend(keys.as_table().unwrap().clone());
                }
                fs::write(file, config.to_string()).unwrap();
            }
            ("sh", commands) => {
                let script = format!("sudo() {{ \"$@\"; }}\ntidegate() {{ {:?} \"$@\"; }}\n{commands}", binary());
                let done = Command::new("sh")
                    .args(["-ec", &script])
                    .env("TIDEGATE_CONFIG", file)
                    .current_dir(file.parent().unwrap())
                    .output()
                    .unwrap();
                let errors = String::from_utf8_lossy(&done.stderr);
                assert!(done.status.success(), "{commands}\n{}{errors}", String::from_utf8_lossy(&done.stdout));
            }
            (other, _) => panic!("cannot follow a block of {other:?}"),
        }
    }
}
