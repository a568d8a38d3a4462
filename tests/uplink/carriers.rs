//! Gateways with the default settings join and deliver through mobile carriers, with the kernel's TCP.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tidegate_control::state::rollout::ACTIVE_MAX;
use tidegate_fleet::release::processor;

use crate::support::binary;
use crate::support::carrier::{Carrier, SERVER_NAME};
use crate::support::models::noise;
use crate::support::namespace::is_in_namespace;
use crate::support::process::{Tidegate, release_script, run, run_with_env};
use crate::support::random::Random;
use crate::support::receiver::Receiver;
use crate::support::server::Server;

/// Time limit for one step. A step can need 30 round trips of 8 s, and each loss costs several more.
const PATIENCE: Duration = Duration::from_secs(900);

const GATEWAY_URL: &str = "http://127.0.0.1:8800";

/// One lock for each rollout that the server runs at a time. Sites share them, because there are more sites.
static ROLLOUT_SLOTS: [Mutex<()>; ACTIVE_MAX] = [const { Mutex::new(()) }; ACTIVE_MAX];

/// A gateway behind a carrier.
struct Site<'s> {
    name: String,
    rollout_slot: &'static Mutex<()>,
    server: &'s Server,
    gateway: Tidegate,
    curl: PathBuf,
    carrier: Carrier,
    started: Instant,
    dir: TempDir,
}

impl<'s> Site<'s> {
    /// Runs `tidegate join` through a carrier with these `settings`, and starts the gateway.
    fn join(server: &'s Server, number: u64, settings: &str) -> Self {
        let name = format!("site-{number}");
        println!("{name} has a carrier with {settings}");
        let started = Instant::now();
        let dir = tempfile::tempdir().unwrap();
        let carrier = Carrier::start(number, settings);
        let program = carrier.wrap(binary(), dir.path());
        let curl = carrier.wrap(Path::new("curl"), dir.path());
        let config = dir.path().join("edge.toml");
        fs::write(&config, format!("[gateway]\nid = {name:?}\ndata_dir = {:?}\n", dir.path().join("data"))).unwrap();
        let (code, out, err) = run(&program, &["join", &server.join_token(&[]), "--config", config.to_str().unwrap()]);
        assert_eq!(code, 0, "{name} cannot join:\n{out}{err}");
        let gateway = Tidegate::start_with_file(&program, "edge", config, ([127, 0, 0, 1], 8800).into());
        let rollout_slot = &ROLLOUT_SLOTS[number as usize % ACTIVE_MAX];
        let site = Self { name, rollout_slot, server, gateway, curl, carrier, started, dir };
        site.wait("is online", || site.view()["present"] == true);
        site
    }

    /// Returns what the server knows about the gateway.
    fn view(&self) -> Value {
        self.server.get(&format!("/v1/gateways/{}", self.name)).unwrap_or_default()
    }

    /// Returns the gateway's answer to `path`, or `None` if that is an error.
    fn request(&self, path: &str, options: &[&str]) -> Option<Value> {
        let mut curl = Command::new(&self.curl);
        curl.args(["--silent", "--fail", "--noproxy", "*"]).args(options).arg(format!("{GATEWAY_URL}{path}"));
        serde_json::from_slice(&curl.output().unwrap().stdout).ok()
    }

    fn post(&self, path: &str, content_type: &str, body: &Value) {
        let file = self.dir.path().join("body.json");
        fs::write(&file, body.to_string()).unwrap();
        let options =
            ["-H", &format!("content-type: {content_type}"), "--data-binary", &format!("@{}", file.display())];
        assert!(self.request(path, &options).is_some(), "{} refuses events\n{}", self.name, self.gateway.log_tail());
    }

    /// Posts an event for each number at once. Their noise keeps them from being compressed into one packet.
    fn post_numbers(&self, numbers: Range<u64>) {
        let event = |number: u64| {
            let data = json!({ "n": number, "noise": blake3::hash(&number.to_be_bytes()).to_hex()[..32] });
            let id = number.to_string();
            json!({ "specversion": "1.0", "id": id, "source": "/pump", "subject": "pump", "type": "reading", "data": data })
        };
        self.post("/v1/events", "application/cloudevents-batch+json", &numbers.map(event).collect());
    }

    /// Waits until the numbers below `count` are stored, and asserts that they are stored once and in order.
    fn assert_stored(&self, count: u64) {
        let stored = || -> Vec<u64> {
            let lines = self.ok("export --format ndjson --device pump --gateway NAME");
            lines
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).unwrap()["data"]["n"].as_u64())
                .collect()
        };
        let has_backlog = |lane: &Value| lane["backlog_events"] != 0;
        self.wait("has delivered", || {
            let status = self.request("/v1/status", &[]).unwrap();
            !status["lanes"].as_array().unwrap().iter().any(has_backlog) && stored().contains(&(count - 1))
        });
        assert_eq!(stored(), Vec::from_iter(0..count), "{}", self.name);
    }

    /// Runs a command on the server, in which `NAME` stands for the gateway. Returns its standard output.
    fn ok(&self, line: &str) -> String {
        let line = line.replace("NAME", &self.name);
        let (code, out, err) = self.server.cli(&Vec::from_iter(line.split(' ')));
        assert_eq!(code, 0, "tidegate {line}:\n{out}{err}\n{}", self.gateway.log_tail());
        out
    }

    /// Runs a command that starts a rollout, and holds the site's slot until that has completed.
    fn roll_out(&self, line: &str) {
        let _slot = self.rollout_slot.lock();
        self.ok(&format!("{line} --gateway NAME --wait"));
    }

    fn restart(&mut self) {
        self.gateway.kill9();
        self.gateway.restart();
        self.wait("has restarted", || self.request("/readyz", &[]).is_some());
    }

    fn wait(&self, what: &str, is_done: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_done() {
            assert!(begun.elapsed() < PATIENCE, "timeout before {} {what}\n{}", self.name, self.gateway.log_tail());
            std::thread::sleep((begun.elapsed() / 10).clamp(Duration::from_millis(300), Duration::from_secs(5)));
        }
        self.log(what);
    }

    fn log(&self, what: &str) {
        println!("{:4} s: {} {what}", self.started.elapsed().as_secs(), self.name);
    }

    /// Stops the link for longer than a connection survives on an ordinary one, and posts these numbers meanwhile.
    fn post_during_outage(&mut self, numbers: Range<u64>, loss_percent_afterward: u64) {
        self.carrier.set("loss_percent=100");
        self.post_numbers(numbers);
        std::thread::sleep(Duration::from_secs(15));
        self.carrier.set(&format!("loss_percent={loss_percent_afterward}"));
    }
}

/// The faults of one carrier.
struct Faults {
    mtu: u64,
    round_trip_ms: u64,
    kbit: u64,
    loss_percent: u64,
    nat_s: u64,
    /// 4, 6, or 0 for both versions.
    ip: u64,
    has_dns_outage: bool,
}

impl Faults {
    fn draw(random: &mut Random) -> Self {
        Self {
            mtu: 1280 + random.below(221),
            round_trip_ms: random.below(8001),
            kbit: 20 << random.below(6),
            loss_percent: random.below(6),
            // The server probes an idle connection each minute.
            nat_s: 90 + random.below(210),
            ip: [0, 4, 6][random.below(3) as usize],
            has_dns_outage: random.below(2) == 1,
        }
    }

    fn settings(&self, seed: u64) -> String {
        let Self { mtu, round_trip_ms, kbit, loss_percent, nat_s, ip, .. } = self;
        format!(
            "mtu={mtu} round_trip_ms={round_trip_ms} kbit={kbit} loss_percent={loss_percent} nat_s={nat_s} ip={ip} seed={seed}"
        )
    }
}

/// Starts a server that tells the returned phone about warm freezers.
fn server_with_phone() -> (Server, Receiver) {
    let server = Server::init_named(SERVER_NAME);
    let phone = Receiver::answering(|_| "200 OK");
    server.succeed(&["alerts", "receivers", "set", "phone", "--url", &phone.url, "--format", "text"]);
    server.succeed(&["alerts", "set", "too-warm", "--series", "temperature", "--above", "-15"]);
    (server, phone)
}

/// Takes a new gateway through all that it does over its link.
fn journey<'s>(server: &'s Server, phone: &Receiver, number: u64, faults: &Faults, seed: u64) -> Site<'s> {
    let mut site = Site::join(server, number, &faults.settings(seed));
    if faults.has_dns_outage {
        site.carrier.set("dns=0");
    }

    site.post_during_outage(0..300, faults.loss_percent);
    site.assert_stored(300);

    site.post("/v1/devices/freezer/events", "application/json", &json!({ "temperature": 5 }));
    let alert = format!("freezer on {}: temperature is 5", site.name);
    site.wait("has raised the alert", || !phone.lines(&alert).is_empty());

    // This setting needs a new connection, which must be made within the trial.
    site.roll_out("config set uplink.keep_alive=100s");
    assert!(!site.gateway.log().contains("was not adopted"), "{}", site.gateway.log_tail());
    site.log("has committed the push");

    let renewals = || site.gateway.log().matches("renewed the credentials").count();
    let before = renewals();
    site.gateway.signal("HUP");
    site.wait("has renewed", || renewals() > before);

    assert!(site.ok("gateways logs NAME").contains("renewed the credentials"));
    site.log("has sent its log");

    let model = noise(number, 20_000);
    let file = site.dir.path().join("model.bin");
    fs::write(&file, &model).unwrap();
    site.ok(&format!("model publish NAME {}", file.display()));
    site.roll_out("model rollout NAME 1 --soak 0s");
    let active = site.dir.path().join("data/models").join(&site.name).join("current/model");
    assert!(fs::read(active).unwrap() == model);
    site.log("has the model");
    site
}

#[test]
#[ignore = "needs root and network namespaces"]
fn gateway_does_all_its_work_through_a_bad_carrier() {
    if is_in_namespace() {
        let (server, phone) = server_with_phone();
        let faults = Faults {
            mtu: 1280,
            round_trip_ms: 4000,
            kbit: 64,
            loss_percent: 1,
            nat_s: 90,
            ip: 6,
            has_dns_outage: true,
        };
        journey(&server, &phone, 1, &faults, 1);
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn gateways_do_all_their_work_through_ten_random_carriers() {
    if !is_in_namespace() {
        return;
    }
    let (server, phone) = server_with_phone();
    let mut random = Random::from_environment();
    let seed = random.seed();
    std::thread::scope(|scope| {
        for number in 1..=10 {
            let (server, phone) = (&server, &phone);
            let mut faults = Faults::draw(&mut random);
            let has_upgrade = number == 1;
            if has_upgrade {
                faults.kbit = faults.kbit.max(256);
            }
            scope.spawn(move || {
                let site = journey(server, phone, number, &faults, seed + number);
                if has_upgrade {
                    upgrade(&site);
                }
                std::thread::sleep(Duration::from_secs(faults.nat_s + 10));
                site.post_numbers(300..310);
                site.assert_stored(310);
            });
        }
    });
}

/// Installs a release that starts this build, and has 300 kB that cannot be compressed.
fn upgrade(site: &Site<'_>) {
    let file = site.dir.path().join("release");
    fs::write(&file, [release_script("9.0.1", "").into_bytes(), noise(1, 300_000)].concat()).unwrap();
    site.ok(&format!("release publish 9.0.1 {}={}", processor(), file.display()));
    site.roll_out("release rollout 9.0.1 --soak 0s");
    site.wait("has upgraded", || site.ok("gateways show NAME").contains("9.0.1"));
}

#[test]
#[ignore = "needs root and network namespaces"]
fn backlog_arrives_although_large_packets_vanish() {
    if is_in_namespace() {
        let server = Server::init_named(SERVER_NAME);
        let mut site = Site::join(&server, 1, "ip=4 round_trip_ms=50");
        site.carrier.set("mtu=1280");
        site.post_numbers(0..300);
        site.assert_stored(300);
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn operator_works_behind_a_slow_carrier_that_drops_large_packets() {
    if is_in_namespace() {
        let server = Server::init_named(SERVER_NAME);
        let dir = tempfile::tempdir().unwrap();
        let mut carrier = Carrier::start(1, "ip=4 mtu=1280 round_trip_ms=2500");
        let program = carrier.wrap(binary(), dir.path());
        let home = dir.path().join("home");
        let env = [("XDG_CONFIG_HOME", home.to_str().unwrap())];
        let (code, out, err) = run_with_env(&program, &env, &["operators", "login", &server.token()]);
        assert_eq!(code, 0, "{out}{err}");

        // Like a browser, curl leaves the size of packets to the kernel.
        carrier.set("round_trip_ms=50");
        let url = format!("{}/openapi.json", server.url().replace("127.0.0.1", SERVER_NAME));
        let ca_file = server.ca_file();
        let options = ["--fail", "--noproxy", "*", "--max-time", "120", "--cacert", ca_file.to_str().unwrap(), &url];
        let (code, page, err) = run(&carrier.wrap(Path::new("curl"), dir.path()), &options);
        assert!(code == 0 && page.len() > 10_000, "{err}");
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn gateway_connects_over_a_round_trip_of_eight_seconds() {
    if is_in_namespace() {
        let server = Server::init_named(SERVER_NAME);
        let mut site = Site::join(&server, 1, "ip=4");
        site.carrier.set("round_trip_ms=8000");
        site.restart();
        site.post_numbers(0..3);
        site.assert_stored(3);
        let (_, findings, _) = run(site.gateway.binary(), &["doctor", "--config", site.gateway.config()]);
        assert!(findings.contains(&format!("connected to pulsar+ssl://{SERVER_NAME}")), "{findings}");
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn gateway_with_only_ipv6_reaches_a_server_from_init() {
    if is_in_namespace() {
        let server = Server::init_named(SERVER_NAME);
        let site = Site::join(&server, 1, "ip=6");
        site.post_numbers(0..3);
        site.assert_stored(3);
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn server_without_ipv6_starts_and_takes_commands() {
    if is_in_namespace() {
        fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1").unwrap();
        let server = Server::init_named(SERVER_NAME);
        let site = Site::join(&server, 1, "ip=4");
        site.post_numbers(0..3);
        site.assert_stored(3);
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn last_good_address_serves_while_dns_is_silent() {
    if !is_in_namespace() {
        return;
    }
    let server = Server::init_named(SERVER_NAME);
    let mut site = Site::join(&server, 1, "ip=4");
    let saved = site.dir.path().join("data/last-addresses");
    site.wait("has saved the address", || saved.exists());
    site.carrier.set("dns=0");
    site.restart();
    site.post_numbers(0..3);
    site.assert_stored(3);
    let (_, findings, _) = run(site.gateway.binary(), &["doctor", "--config", site.gateway.config()]);
    let says = |level: &str, text: &str| findings.lines().any(|line| line.starts_with(level) && line.contains(text));
    assert!(says("warning", "connected to") && says("ok", "exists") && !says("ERROR", ""), "{findings}");

    // Without an address, the error names the cause.
    fs::remove_file(&saved).unwrap();
    site.restart();
    site.wait("blames DNS", || site.gateway.log().contains(&format!("cannot find the address of {SERVER_NAME}")));
}
