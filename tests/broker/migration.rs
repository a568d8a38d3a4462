//! Tests `tidegate broker migrate` from the embedded broker to a real Pulsar, with real gateways and devices that keep
//! posting.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::broker::{Broker, Options};
use crate::support::cloud::stored_in;
use crate::support::files::read_events;
use crate::support::http_devices::{HttpDevices, Ledger, Plan, simulated};
use crate::support::joining::{join_section, start_gateway};
use crate::support::keys::{ARTIFACT, CONTROLLER};
use crate::support::models::noise;
use crate::support::oracle::judge;
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, run};
use crate::support::{binary, web};
use crate::support::{topic, wait_for_count};
use tidegate_fleet::artifact::SecretKey;
use tidegate_pulsar::names;

const PATIENCE: Duration = Duration::from_secs(120);
const TENANT: &str = "plant";
const SINKS: [&str; 2] = ["files", "late"];
const EMBEDDED: &str = "service = \"embedded\"";
/// Prefix of the names of the devices that post events.
const DEVICE: &str = "sensor-";

/// One test, because a Pulsar is slow to start. Each part has its own tenant.
#[test]
#[ignore = "needs Pulsar"]
fn server_and_standalone_migrate_to_pulsar_with_every_event_once() {
    let pulsar = Broker::pulsar_with(Options { proxied: true, ..Options::default() });
    server_moves(&pulsar);
    standalone_moves(&pulsar);
}

/// Any cluster serves as the target here, so this test needs no real Pulsar.
#[test]
#[ignore = "needs Python"]
fn migration_from_embedded_broker_lists_unread_topics_it_did_not_copy() {
    let (server, target) = (Server::new(), Broker::start());
    let mut cloud = server.cloud(EMBEDDED, &SINKS);
    let admin = |method: &str, path: &str, body: &str| {
        let url = format!("http://127.0.0.1:{}/admin/v2/persistent/{path}", server.broker_port);
        ureq::run(ureq::http::Request::builder().method(method).uri(url).body(body).unwrap()).unwrap();
    };
    admin("PUT", "plant/models/split/partitions", "1");
    admin("PUT", "plant/telemetry/old", "");
    let unread = ["plant/models/a b", "plant/models/split-partition-0", "plant/telemetry/old", "public/default/a?b#c"];
    for name in unread.iter().chain(&["public/default/read", "plant/models/mine"]) {
        topic::send(&server.embedded_url(), &format!("persistent://{name}"), "", &["one", "two"]);
    }
    admin("PUT", "public/default/read/subscription/app", "\"latest\"");
    admin("PUT", "plant/telemetry/old/subscription/app", "\"earliest\"");
    admin("PUT", "plant/models/mine/subscription/my%20app%2F1", "\"earliest\"");
    assert_eq!(cloud.terminate(PATIENCE), Some(0));

    // A repeated command names them again.
    for _ in 0..2 {
        let out = server.migrate(&target).unwrap();
        let named: Vec<_> = out.lines().filter_map(|line| line.strip_prefix("  persistent://")).collect();
        assert_eq!(named, unread.map(|name| format!("{name}: 2 unread")), "{out}");
    }
    assert_eq!(topic::read(&target.service_url(), "persistent://plant/models/mine", 0).len(), 2);
}

fn server_moves(pulsar: &Broker) {
    let server = Server::new();
    let mut first_cloud = server.cloud(EMBEDDED, &SINKS);
    let mut gateway = server.gateway("press-7", &server.embedded_url());
    assert_eq!(first_cloud.terminate(PATIENCE), Some(0));
    let devices = devices(gateway.url());
    server.fill_the_embedded_broker(&mut gateway, &devices, pulsar);
    server.refuses_a_target_with_data(pulsar);

    server.interrupt_a_migration_within_a_model(pulsar);
    gateway.kill9();
    gateway.restart();
    let (code, _, err) = run(binary(), &["cloud", "--config", &server.path("cloud.toml")]);
    assert!(code == 64 && err.contains("tidegate broker migrate"), "the old broker must not start: {code} {err}");
    let out = server.migrate(pulsar).unwrap();
    let pack = out.lines().rfind(|line| line.contains("pack-press-1")).unwrap();
    assert!(pack.contains("by an earlier run") && !pack.contains(": 0 entries"), "{out}");
    assert!(out.contains("tidegate keys bundle") && out.contains("tidegate broker access grant"), "{out}");
    more_events(&devices);

    // The printed settings are used as they are.
    let mut cloud = server.cloud(&printed(&out, &["service", "admin", "clusters"]), &SINKS);
    gateway.kill9();
    let settings = fs::read_to_string(gateway.config()).unwrap();
    let old = format!("pulsar = [\"{}\"]", server.embedded_url());
    fs::write(gateway.config(), settings.replace(&old, &printed(&out, &["pulsar"]))).unwrap();
    gateway.restart();
    more_events(&devices);
    server.serves_what_was_pushed_before(&mut cloud, pulsar);

    let ledger = devices.stop();
    gateway.wait_drained(PATIENCE);
    for sink in SINKS {
        let dir = server.dir.path().join(sink);
        assert_exact(&cloud.url(), sink, &dir.join("telemetry"), &ledger);
        wait_json(&mut cloud, &format!("/v1/audit?sink={sink}"), |audit| audit["totals"]["without_stream"] == 3);
        let foreign: Vec<Value> =
            stored_in(&dir.join("foreign")).iter().map(|(_, line)| line["data"].clone()).collect();
        assert_eq!(foreign, [json!({ "n": 1 }), json!({ "n": 2 }), json!({ "n": 3 })], "{sink}");
    }
    // A repeated command must not touch the checkpoints, which now hold Pulsar's positions.
    cloud.kill9();
    server.write_cloud_toml(EMBEDDED, &SINKS);
    let again = server.migrate(pulsar).unwrap();
    assert!(again.contains("already complete") && !again.contains("entries"), "{again}");
}

struct Server {
    dir: TempDir,
    broker_port: u16,
    http: SocketAddr,
}

impl Server {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("migrate-").tempdir_in(crate::support::scratch_dir()).unwrap();
        for (name, seed) in [("anna.key", ARTIFACT), ("controller.key", CONTROLLER)] {
            fs::write(dir.path().join(name), SecretKey::pem_of_seed(&[seed; 32]).as_bytes()).unwrap();
        }
        Self { dir, broker_port: free_port(), http: SocketAddr::from(([127, 0, 0, 1], free_port())) }
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn embedded_url(&self) -> String {
        format!("pulsar://127.0.0.1:{}", self.broker_port)
    }

    fn write_cloud_toml(&self, pulsar: &str, sinks: &[&str]) -> PathBuf {
        let mut toml = format!(
            "[pulsar]\n{pulsar}\ntenant = \"{TENANT}\"\n[broker]\nlisten = \"127.0.0.1:{}\"\ndir = {:?}\n\
             [http]\nlisten = \"{}\"\n[cloud]\ndata_dir = {:?}\n[control]\ncontroller_key = {:?}\n\
             [[lane]]\nname = \"telemetry\"\npartitions = 2\n[[lane]]\nname = \"foreign\"\npartitions = 1\n",
            self.broker_port,
            self.path("broker"),
            self.http,
            self.path("cloud-data"),
            self.path("controller.key"),
        );
        for sink in sinks {
            let dir = self.path(sink);
            toml += &format!("[[sink]]\nkind = \"files\"\nname = \"{sink}\"\ndir = {dir:?}\ncommit_after = \"50ms\"\n");
        }
        fs::write(self.path("cloud.toml"), toml + &join_section(self.dir.path(), self.http)).unwrap();
        self.path("cloud.toml").into()
    }

    fn cloud(&self, pulsar: &str, sinks: &[&str]) -> Tidegate {
        let mut cloud = Tidegate::start_with_file(binary(), "cloud", self.write_cloud_toml(pulsar, sinks), self.http);
        wait_json(&mut cloud, "/v1/status", |status| status["control"]["reading"] == false);
        cloud
    }

    /// Starts a gateway that joins through the running cloud.
    fn gateway(&self, name: &str, url: &str) -> Tidegate {
        let dir = self.dir.path().join(name);
        let toml = format!(
            "[gateway]\nid = \"{name}\"\ndata_dir = {:?}\n[uplink]\npulsar = [\"{url}\"]\ntenant = \"{TENANT}\"\n",
            dir.join("data"),
        );
        // This token needs no approval for a name that already has groups.
        start_gateway(&dir, &toml, self.operate(&format!("gateways replace {name} --reserve")).trim())
    }

    /// Runs an operator's command, whose words are separated by spaces.
    fn operate(&self, words: &str) -> String {
        let config = self.path("cloud.toml");
        let (code, out, err) = run(binary(), &words.split(' ').chain(["--config", &config]).collect::<Vec<_>>());
        assert_eq!(code, 0, "{words}: {out}{err}");
        out
    }

    /// Leaves a document, a model, a pending command, and events that one sink or both have not stored.
    fn fill_the_embedded_broker(&self, gateway: &mut Tidegate, devices: &HttpDevices, pulsar: &Broker) {
        let mut cloud = self.cloud(EMBEDDED, &SINKS);
        wait_json(&mut cloud, "/v1/gateways/press-7", |name| name["present"] == true);
        let (document, model, anna) = (self.path("all.toml"), self.path("model"), self.path("anna.key"));
        fs::write(&document, "[http]\nmax_batch = 77\n").unwrap();
        fs::write(&model, noise(1, 4 << 20)).unwrap();
        self.operate(&format!("config push {document} --sign {anna} --version 7 --all --waves 100% --soak 0s --wait"));
        self.operate(&format!("model publish press {model} --format opaque --sign {anna}"));
        self.operate("gateways set press-8 --group new --reserve");
        self.operate("devices command send valve close --gateway press-8 --id before");
        self.send_without_a_gateway(1);
        wait_json(&mut cloud, "/v1/audit?sink=late", |audit| audit["totals"]["without_stream"] == 1);
        assert_eq!(cloud.terminate(PATIENCE), Some(0));

        let mut cloud = self.cloud(EMBEDDED, &SINKS[..1]);
        self.send_without_a_gateway(2);
        more_events(devices);
        wait_json(&mut cloud, "/v1/audit", |audit| audit["totals"]["without_stream"] == 2);
        cloud.kill9();

        let mut broker =
            Tidegate::start_with_file(binary(), "broker", self.write_cloud_toml(EMBEDDED, &SINKS), self.http);
        more_events(devices);
        more_events(devices);
        gateway.wait_for("to deliver half of these events", PATIENCE, |p| p.backlog().is_some_and(|left| left < 100));
        self.send_without_a_gateway(3);
        let refusal = self.migrate(pulsar).unwrap_err();
        assert!(refusal.contains("stop"), "{refusal}");
        broker.kill9();
    }

    /// Sends an event without a sequence number, so that only its position tells whether it is stored.
    fn send_without_a_gateway(&self, n: u32) {
        let partition = names::partition(&names::lane_topic(TENANT, "foreign"), 0);
        topic::send(&self.embedded_url(), &partition, "", &[&format!("{{\"n\":{n}}}")]);
    }

    fn migrate(&self, pulsar: &Broker) -> Result<String, String> {
        finish(&mut migrate(pulsar, &["--config", &self.path("cloud.toml")]))
    }

    fn refuses_a_target_with_data(&self, pulsar: &Broker) {
        pulsar.create_namespace(&format!("{TENANT}/control"));
        pulsar.admin("PUT", &format!("persistent/{TENANT}/control/inbox-stranger"), "");
        topic::send(&pulsar.service_url(), &names::Shard::FIRST.inbox_topic(TENANT, "stranger"), "", &["hello"]);
        let refusal = self.migrate(pulsar).unwrap_err();
        assert!(refusal.contains("other data in persistent://plant/control/inbox-stranger"), "{refusal}");
        assert!(!self.dir.path().join("broker/migrated").exists(), "the embedded broker can still be used");
        pulsar.admin("DELETE", &format!("persistent/{TENANT}/control/inbox-stranger?force=true"), "");
    }

    fn interrupt_a_migration_within_a_model(&self, pulsar: &Broker) {
        pulsar.proxy().slow(256 << 10);
        let command = KillGuard(migrate(pulsar, &["--config", &self.path("cloud.toml")]).spawn().unwrap());
        let url = format!("{}/admin/v2/persistent/{TENANT}/models/pack-press-1/stats", pulsar.admin_url());
        let stats = || web::get(&url).call().ok()?.body_mut().read_json::<Value>().ok();
        wait_for_count("messages of the model", 1, || stats().and_then(|s| s["msgInCounter"].as_u64()).unwrap_or(0));
        drop(command);
        pulsar.proxy().slow(0);
        pulsar.proxy().cut();
    }

    /// A gateway that has never seen the embedded broker gets the document, the model and the command.
    fn serves_what_was_pushed_before(&self, cloud: &mut Tidegate, pulsar: &Broker) {
        let mut new = self.gateway("press-8", &pulsar.service_url());
        for gateway in ["press-7", "press-8"] {
            wait_json(cloud, &format!("/v1/gateways/{gateway}"), |gateway| gateway["committed"]["version"] == 7);
        }
        wait_json(&mut new, "/v1/devices/valve/commands?wait=1s", |found| found["commands"][0]["id"] == "before");
        // The old gateway accepts this only if the assignment numbers continue.
        self.operate("model rollout press 1 --force --gateway press-7 --gateway press-8");
        let model = fs::read(self.path("model")).unwrap();
        for gateway in ["press-7", "press-8"] {
            let current = self.dir.path().join(gateway).join("data/models/press/current/model");
            cloud.wait_for("to deliver the model", PATIENCE, |_| fs::read(&current).is_ok_and(|file| file == model));
        }
        new.wait_drained(PATIENCE);
    }
}

fn devices(url: String) -> HttpDevices {
    let (data, prefix) = (Arc::new(simulated), DEVICE.to_owned());
    HttpDevices::start(Plan { url, devices: 4, events_per_device: u64::MAX, rate: 100, data, prefix })
}

fn more_events(devices: &HttpDevices) {
    wait_for_count("events", devices.acknowledged() + 100, || devices.acknowledged());
}

fn wait_json(process: &mut Tidegate, path: &str, is_so: impl Fn(&Value) -> bool) {
    process.wait_for(&format!("to answer {path}"), PATIENCE, |p| p.get(path).is_some_and(|answer| is_so(&answer)));
}

fn migrate(pulsar: &Broker, source: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(["broker", "migrate", "--to", &pulsar.service_url(), "--admin", &pulsar.admin_url()]).args(source);
    command
}

/// Returns the output of a command that succeeds, and the error of one that fails.
fn finish(command: &mut Command) -> Result<String, String> {
    let done = command.output().unwrap();
    let [out, err] = [done.stdout, done.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    println!("$ {command:?}\n{out}{err}");
    if done.status.success() { Ok(out) } else { Err(err) }
}

/// Returns the lines of the command's output that set one of `keys`.
fn printed(out: &str, keys: &[&str]) -> String {
    let line = |key: &&str| out.lines().map(str::trim).find(|line| line.starts_with(&format!("{key} = "))).unwrap();
    keys.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Compares the files of a lane in a sink with the devices' own records, and checks the audit.
fn assert_exact(cloud: &str, sink: &str, dir: &Path, ledger: &Ledger) {
    let lines = || read_events(dir).unwrap_or_default();
    let verdict = || judge(ledger, lines().into_iter().filter(|event| event.id.starts_with(DEVICE)));
    wait_for_count("stored events", verdict().acknowledged - 1, || verdict().delivered);
    assert!(verdict().is_clean(), "{sink}: {:?}", verdict());
    let audit = || {
        let (_, out, _) = run(binary(), &["audit", "--json", "--sink", sink, "--cloud", cloud]);
        serde_json::from_str::<Value>(&out).unwrap_or_default()["totals"].take()
    };
    // A line is in the file before its commit is in the audit.
    wait_for_count("audits that agree with the files", 0, || u64::from(audit()["delivered"] == lines().len()));
    let totals = audit();
    assert!(totals["missing"] == 0 && totals["order_violations"] == 0, "{sink}: {totals}");
    assert_eq!(totals["acknowledged"], totals["delivered"], "{sink}");
    println!("{sink}: {totals}\n{:?}", verdict());
}

/// Follows docs/how-to/migrate.md: the standalone's gateway runs alone during the migration.
fn standalone_moves(pulsar: &Broker) {
    let dir = tempfile::Builder::new().prefix("migrate-").tempdir_in(crate::support::scratch_dir()).unwrap();
    let [http, console, broker] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let variables = [("HTTP", http.as_str()), ("CLOUD_HTTP", &console), ("BROKER", &broker), ("MQTT", "off")];
    let here = |mut command: Command| {
        command.current_dir(dir.path()).envs(variables.map(|(name, value)| (format!("TIDEGATE_{name}_LISTEN"), value)));
        command
    };
    let tidegate = |arguments: &[&str]| {
        let mut command = here(Command::new(binary()));
        command.args(arguments);
        command
    };
    let start = |arguments: &[&str]| KillGuard(tidegate(arguments).stdout(Stdio::null()).spawn().unwrap());

    let standalone = start(&["standalone"]);
    let devices = devices(format!("http://{http}"));
    more_events(&devices);
    drop(standalone);
    let gateway = start(&["edge", "--config", "tidegate-data/edge.toml"]);
    more_events(&devices);
    let out = finish(&mut here(migrate(pulsar, &[]))).unwrap();
    drop(gateway);

    let file = dir.path().join("tidegate-data/cloud.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(file, settings.replace(EMBEDDED, &printed(&out, &["service", "admin", "clusters"]))).unwrap();
    let _standalone = start(&["standalone"]);
    more_events(&devices);
    assert_exact(&format!("http://{console}"), "files", &dir.path().join("tidegate-data/events"), &devices.stop());
}

/// Kills the process with -9 when dropped.
struct KillGuard(Child);

impl Drop for KillGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
