//! `tidegate standalone`, and `tidegate cloud` with the embedded broker. These tests never use a real Pulsar.

mod guides;
mod server;

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::files::read_events;
use crate::support::ports::free_ports;
use crate::support::process::pause_since;

const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");
const PATIENCE: Duration = Duration::from_secs(60);

/// The variables that move the four ports, in the order of [`Site::ports`].
const LISTEN: [&str; 4] =
    ["TIDEGATE_HTTP_LISTEN", "TIDEGATE_MQTT_LISTEN", "TIDEGATE_BROKER_LISTEN", "TIDEGATE_CLOUD_HTTP_LISTEN"];

fn temporary_dir() -> TempDir {
    tempfile::Builder::new().prefix("standalone-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn post(url: &str, body: Value) -> Value {
    ureq::post(url).send_json(body).unwrap().body_mut().read_json().unwrap()
}

fn get(url: &str) -> Value {
    ureq::get(url).call().unwrap().body_mut().read_json().unwrap()
}

/// A working directory in which a user runs `tidegate standalone` and other commands.
struct Site {
    dir: TempDir,
    /// The ports for HTTP, MQTT, the broker and the console.
    ports: [u16; 4],
    env: Vec<(&'static str, String)>,
    child: Option<Child>,
}

impl Site {
    fn new() -> Self {
        let ports = free_ports();
        let env = LISTEN.into_iter().zip(ports.map(|port| format!("127.0.0.1:{port}"))).collect();
        Self { dir: temporary_dir(), ports, env, child: None }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.args(line.split(' ')).envs(self.env.clone()).current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }

    /// Runs a command to its end, and returns its exit code and all that it printed.
    fn run(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn succeed(&self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, 0, "tidegate {line}:\n{output}");
        output
    }

    fn start(&mut self, line: &str) {
        let [out, err] = ["out", "err"].map(|name| File::create(self.path(name)).unwrap());
        self.child = Some(self.command(line).stdout(out).stderr(err).spawn().unwrap());
        self.wait("the last line", |site| site.read("out").contains("Stop:"));
    }

    fn wait(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !done(self) {
            let ended = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(ended.is_none() && begun.elapsed() < PATIENCE, "{what}: {ended:?}\n{}", self.read("err"));
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Sends a signal and returns the exit code.
    fn stop(&mut self, signal: &str) -> Option<i32> {
        let mut child = self.child.take()?;
        Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap();
        child.wait().unwrap().code()
    }

    fn post(&self, temperature: u32) -> Value {
        let url = format!("http://127.0.0.1:{}/v1/devices/sensor-1/events", self.ports[0]);
        post(&url, json!({ "temperature": temperature }))
    }

    /// Waits until the audit counts `events` as delivered.
    fn wait_audited(&mut self, events: u64) {
        let url = format!("http://127.0.0.1:{}/v1/audit", self.ports[3]);
        let audit = || ureq::get(&url).call().ok()?.body_mut().read_json::<Value>().ok();
        self.wait("the audit", |_| audit().is_some_and(|audit| audit["streams"][0]["delivered"] == events));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.stop("-KILL");
    }
}

#[test]
fn the_first_start_prints_five_lines_and_the_other_commands_need_no_options() {
    let mut site = Site::new();
    site.start("standalone");
    let [http, _, broker, console] = site.ports;
    site.post(21);
    site.wait_audited(1);
    assert_eq!(read_events(&site.path("tidegate-data/events")).unwrap().len(), 1);

    site.succeed("audit");
    site.wait("the gateway's report", |site| site.succeed("nodes").contains(" local "));
    assert!(site.succeed("outbox status").contains("running"));
    let id = site.succeed("command send sensor-1 reboot");
    assert!(site.succeed("command list sensor-1").contains(id.lines().next().unwrap()));
    assert!(site.succeed("provision").contains("nothing to do"));
    // Other findings depend on the machine.
    let (_, doctor) = site.run("doctor");
    assert!(doctor.contains("cloud: deduplication, retention, topics and subscriptions are set up"), "{doctor}");
    assert!(!doctor.contains("no uplink is configured"), "{doctor}");

    assert_eq!(site.stop("-INT"), Some(0));
    let lines = format!(
        "Post:  curl -H 'content-type: application/json' -d '{{\"temperature\":21.5}}' \
         http://127.0.0.1:{http}/v1/devices/sensor-1/events\n\
         Look:  http://127.0.0.1:{console}/#/devices\nData:  ./tidegate-data\n\
         Token: tidegate access token admin --config ./tidegate-data/cloud.toml  \
         # for your own clients of pulsar://127.0.0.1:{broker}\nStop:  Ctrl-C\n"
    );
    assert_eq!((site.read("out"), site.read("err")), (lines, String::new()));
    let mut created: Vec<_> = fs::read_dir(site.dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    created.sort();
    assert_eq!(created, ["err", "out", "tidegate-data"]);
}

#[test]
fn the_default_broker_serves_only_clients_with_the_printed_token() {
    let mut site = Site::new();
    site.start("standalone");
    let url = format!("http://127.0.0.1:{}/admin/v2/persistent/tidegate/telemetry/telemetry-dead", site.ports[2]);
    let is_denied = |response| matches!(response, Err(ureq::Error::StatusCode(401)));
    assert!(is_denied(ureq::delete(&url).call()));
    assert_eq!(fs::metadata(site.path("tidegate-data/broker.secret")).unwrap().mode() & 0o077, 0);

    let out = site.read("out");
    let command = out.split_once("Token: tidegate ").unwrap().1.split_once("  #").unwrap().0;
    let token = String::from_utf8(site.command(command).output().unwrap().stdout).unwrap();
    let stats = || ureq::get(format!("{url}/stats")).header("authorization", format!("Bearer {}", token.trim())).call();
    stats().unwrap();

    site.stop("-INT");
    fs::remove_file(site.path("tidegate-data/broker.secret")).unwrap();
    site.start("standalone");
    assert!(is_denied(stats()));
}

#[test]
#[ignore = "needs root"]
fn another_users_configuration_is_never_read() {
    let site = Site::new();
    fs::create_dir(site.path("tidegate-data")).unwrap();
    fs::write(site.path("tidegate-data/edge.toml"), "not TOML").unwrap();
    chown(site.path("tidegate-data/edge.toml"), Some(10_001), None).unwrap();
    let output = site.command("standalone").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(64) && error.contains("belongs to user"), "{error}");
}

#[test]
fn every_acknowledged_event_is_stored_once_after_kill_nine() {
    let mut site = Site::new();
    for round in 0..3 {
        site.start("standalone");
        for n in 0..20 {
            site.post(20 * round + n);
        }
        site.stop("-KILL");
    }
    site.start("standalone");
    site.wait_audited(60);
    site.succeed("audit");
    let stored: Vec<u32> = read_events(&site.path("tidegate-data/events")).unwrap().iter().map(|e| e.crc).collect();
    let posted = (0..60).map(|n| crc32fast::hash(json!({ "temperature": n }).to_string().as_bytes()));
    assert_eq!(stored, posted.collect::<Vec<_>>());
}

#[test]
fn keys_of_both_files_apply_and_a_variable_overrides_them() {
    let mut site = Site::new();
    let [http, _, broker, console] = site.ports;
    site.env = vec![("TIDEGATE_NODE_ID", "press-7".into()), ("TIDEGATE_PULSAR_TENANT", "plant".into())];
    let edge = format!(
        "[node]\nid = \"other\"\ndata_dir = \"gateway\"\n[http]\nlisten = \"127.0.0.1:{http}\"\n\
         [mqtt]\nlisten = \"off\"\n[[lane]]\nname = \"readings\"\n"
    );
    let cloud = format!(
        "[broker]\nlisten = \"127.0.0.1:{broker}\"\ndir = \"queue\"\nsecret_file = \"secret\"\n\
         [http]\nlisten = \"127.0.0.1:{console}\"\n[[sink]]\nkind = \"files\"\ndir = \"archive\"\n"
    );
    fs::write(site.path("secret"), [7; 32]).unwrap();
    fs::write(site.path("e.toml"), edge).unwrap();
    fs::write(site.path("c.toml"), &cloud).unwrap();
    let line = "standalone --edge-config e.toml --cloud-config c.toml";
    let (code, output) = site.run(line);
    assert!(code == 64 && output.contains("the lane \"readings\", but c.toml does not"), "{code}: {output}");

    fs::write(site.path("c.toml"), cloud + "[[lane]]\nname = \"readings\"\n").unwrap();
    site.start(line);
    assert!(site.read("out").contains("\nData:  gateway, archive, queue\n"), "{}", site.read("out"));
    assert_eq!(site.post(21)["lane"], "readings");
    site.wait_audited(1);
    assert_eq!(get(&format!("http://127.0.0.1:{console}/v1/audit"))["streams"][0]["node"], "press-7");
    assert_eq!(read_events(&site.path("archive/readings")).unwrap().len(), 1);
}

#[test]
fn a_busy_port_and_a_second_instance_are_explained() {
    let mut site = Site::new();
    let keys = [("edge", "http"), ("edge", "mqtt"), ("cloud", "broker"), ("cloud", "http")];
    for (port, (file, section)) in site.ports.into_iter().zip(keys) {
        let _other_program = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let (code, output) = site.run("standalone");
        assert_eq!((code, output.lines().count()), (75, 1), "{output}");
        for part in [format!("tidegate-data/{file}.toml"), format!(":{port}"), format!("change {section}.listen")] {
            assert!(output.contains(&part), "no {part:?} in {output}");
        }
    }
    site.start("standalone");
    let (code, output) = site.run("standalone");
    assert!(code == 75 && output.contains("is already running with the data in ./tidegate-data"), "{code}: {output}");
}

#[test]
fn a_moved_data_directory_keeps_everything_and_either_file_serves_every_command() {
    let mut site = Site::new();
    site.start("standalone");
    site.post(1);
    site.wait_audited(1);
    site.stop("-INT");
    fs::rename(site.path("tidegate-data"), site.path("moved")).unwrap();
    site.env.push(("TIDEGATE_NODE_DATA_DIR", site.path("moved").display().to_string()));
    site.start("standalone");
    site.env.pop();
    site.post(2);
    site.wait_audited(2);

    for file in ["moved/edge.toml", "moved/cloud.toml"] {
        assert!(site.succeed(&format!("outbox status --config {file}")).contains("running"));
        assert!(site.succeed(&format!("audit --config {file}")).contains("telemetry"));
        let (_, doctor) = site.run(&format!("doctor --config {file}"));
        assert!(doctor.contains("running for 0 h") && doctor.contains("subscriptions are set up"), "{doctor}");
        assert!(!doctor.contains("no uplink is configured"), "{doctor}");
    }
    let options = ["--edge-config moved/edge.toml", "--cloud-config moved/cloud.toml"];
    for (events, options) in (3..).zip([options[0], options[1], &options.join(" ")]) {
        site.stop("-INT");
        site.start(&format!("standalone {options}"));
        site.post(events);
        site.wait_audited(events.into());
    }
    assert_eq!(read_events(&site.path("moved/events")).unwrap().len(), 5);
    assert!(!site.path("tidegate-data").exists());

    fs::copy(site.path("moved/edge.toml"), site.path("lone.toml")).unwrap();
    let (code, output) = site.run("audit --config lone.toml");
    assert!(code == 64 && output.contains("this command needs cloud.toml"), "{code}: {output}");
}

#[test]
fn the_doctor_does_not_blame_the_disk_or_its_own_token_and_names_the_command_to_start() {
    let mut site = Site::new();
    fs::write(site.path("secret"), [7; 32]).unwrap();
    site.env.push(("TIDEGATE_BROKER_SECRET_FILE", "secret".into()));
    let other_program = TcpListener::bind(("127.0.0.1", site.ports[3])).unwrap();
    assert_eq!(site.run("standalone").0, 75);
    drop(other_program);
    let (_, doctor) = site.run("doctor");
    for wrong in ["cannot write and sync", "the token expires", "Pulsar is running", "is Pulsar running"] {
        assert!(!doctor.contains(wrong), "{doctor}");
    }
    for output in [doctor, site.run("audit").1, site.run("tail").1] {
        assert!(output.contains("`tidegate standalone`"), "{output}");
    }
}
