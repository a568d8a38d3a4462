//! Cuts the power of a whole gateway, which runs in a virtual machine and has joined a real server outside.
//!
//! Devices and an operator work through all cuts. After each one, the gateway must start and serve all of them again,
//! and must still have its model, sessions and retained messages. At the end of a history, the server must have exactly
//! the events, results, episodes and summaries that follow from what the gateway has acknowledged.
//!
//! `TIDEGATE_TEST_GATEWAY_PROGRAM` names another program for the gateway: an optimized one is much faster under
//! emulation.
//!
//! Unlike a real cut, this one closes the server's connections, so the gateway need not wait for their timeout.

mod clients;
mod devices;
mod operator;
mod oracle;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use self::devices::Devices;
use self::operator::Operator;
use self::oracle::{Fault, Promise};
use crate::alerts::crashes::oracle::RULES;
use crate::summaries::crashes::oracle::SERIES_TABLES;
use crate::support::ports::free_ports;
use crate::support::random::Random;
use crate::support::{binary, size, web};
use tidegate_storage::testing::VirtualMachine;

const GATEWAY: &str = "site";
const HTTP_PORT: u16 = 8800;
const MQTT_PORT: u16 = 1883;
const WINDOW_S: i64 = 2;
/// Each history has a new disk and a new server, which keeps the oracle's work small.
const HISTORY_CUTS_MAX: u64 = 25;
/// The time after the last event in which the server must have everything.
const PATIENCE: Duration = Duration::from_secs(120);

const CONFIG: &str = r#"
[gateway]
id = "site"
data_dir = "/data/tidegate"
join_token_file = "/token"
[http]
listen = "0.0.0.0:8800"
[mqtt]
listen = "0.0.0.0:1883"
max_queued = 65535
[identity]
mode = "open"
[outbox]
max_bytes = "64MiB"
[uplink]
retry_max = "1s"
[commands]
topic = "valves/{device}/commands"
[[mapping]]
topic = "panel/#"
upstream = false
"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Link {
    Up,
    /// The disk then has the only copy of each event.
    Down,
}

/// The machine with the gateway.
struct Site {
    machine: VirtualMachine,
    http: SocketAddr,
    mqtt: SocketAddr,
    /// Leads to the HTTP port before the devices are let in. Their attempts would slow down the emulated start.
    status_port: u16,
    startup: Duration,
}

impl Site {
    fn build(token: &str, seed: u64) -> Self {
        let program = std::env::var_os("TIDEGATE_TEST_GATEWAY_PROGRAM").map_or_else(|| binary().into(), PathBuf::from);
        let summary = crate::summaries::table(&format!("{WINDOW_S}s"));
        let config = format!("{CONFIG}{RULES}{SERIES_TABLES}{summary}");
        let machine = VirtualMachine::build(&program, &[("edge.toml", &config), ("token", token)], seed);
        let [http, mqtt, status_port] = free_ports();
        let [http, mqtt] = [http, mqtt].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        Self { machine, http, mqtt, status_port, startup: Duration::from_secs(5) }
    }

    /// Returns the description of the model on the disk, as soon as the gateway's program starts.
    fn power_on(&mut self, link: Link) -> String {
        let unplug = if link == Link::Down { "ifconfig eth1 down" } else { "" };
        let show_model = operator::SHOW_MODEL;
        self.machine.power_on(&format!("{unplug}\n{show_model}\n/program edge --config /edge.toml"));
        self.machine.wait_until("the disk", |machine| !machine.output().is_empty());
        self.machine.output().lines().next().unwrap().to_owned()
    }

    fn wait_ready(&mut self) {
        let begun = Instant::now();
        self.machine.forward(self.status_port, HTTP_PORT);
        let port = self.status_port;
        self.machine.wait_until("the gateway to be ready", |_| get(port, "/readyz").is_some());
        self.startup = begun.elapsed();
        self.machine.forward(self.http.port(), HTTP_PORT);
        self.machine.forward(self.mqtt.port(), MQTT_PORT);
    }

    fn wait_status(&mut self, what: &str, is_done: impl Fn(&Value) -> bool) {
        let port = self.status_port;
        self.machine.wait_until(what, |_| {
            sleep(Duration::from_millis(250));
            get(port, "/v1/status").is_some_and(|text| is_done(&serde_json::from_str(&text).unwrap()))
        });
    }

    fn cut(&mut self) {
        assert!(!self.machine.has_stopped(), "the gateway has stopped by itself\n{}", self.machine.logs());
        self.machine.power_off();
        assert!(!self.machine.output().contains("panicked"), "{}", self.machine.output());
    }

    /// Cuts the power while the gateway joins, or recovers from the previous cut.
    fn cut_during_startup(&mut self, random: &mut Random) {
        sleep(self.startup.mul_f64(random.below(1000) as f64 / 800.0));
        self.cut();
    }
}

fn get(port: u16, path: &str) -> Option<String> {
    let request = web::get(format!("http://127.0.0.1:{port}{path}")).config().proxy(None);
    let response = request.timeout_global(Some(Duration::from_secs(20))).build().call();
    response.ok()?.body_mut().read_to_string().ok()
}

struct History {
    site: Site,
    operator: Operator,
    devices: Devices,
    random: Random,
    faults: Vec<Fault>,
}

impl History {
    /// Returns a history whose gateway has joined and serves its devices, after `joining_cuts` cuts.
    async fn start(seed: u64, joining_cuts: u64) -> Self {
        let mut random = Random::seeded(seed);
        let mut operator = Operator::start(seed);
        let mut site = Site::build(&operator.server.join_token(&[]), seed);
        for _ in 0..joining_cuts {
            site.power_on(Link::Up);
            site.cut_during_startup(&mut random);
        }
        site.power_on(Link::Up);
        site.wait_ready();
        site.machine.wait_until("the gateway to join", |_| operator.sees_gateway());
        operator.assign_model();
        let devices = Devices::start(site.http, site.mqtt, seed).await;
        let mut history = Self { site, operator, devices, random, faults: Vec::new() };
        history.wait_for_service(Link::Up, 1);
        history.wait_for_model();
        history
    }

    fn power_on(&mut self, link: Link) {
        let reported = self.operator.active_model();
        let on_disk = self.site.power_on(link);
        self.faults.extend(self.operator.check_model(&on_disk, reported));
    }

    fn restart(&mut self, link: Link) {
        self.power_on(link);
        self.site.wait_ready();
        self.wait_for_service(link, 1);
    }

    /// Waits until each device has got `steps` more answers. With a link, a command must arrive and events must leave.
    fn wait_for_service(&mut self, link: Link, steps: u64) {
        let Self { site, operator, devices, .. } = self;
        let stored = operator.stored_count();
        let command = operator.send_command();
        for (position, (name, before)) in devices.progress().into_iter().enumerate() {
            site.machine.wait_until(name, |_| devices.progress()[position].1 >= before + steps);
        }
        if link == Link::Up {
            site.machine.wait_until("a command", |_| devices.has_received(&command));
            site.machine.wait_until("the delivery of an event", |_| operator.stored_count() > stored);
        }
    }

    fn wait_for_model(&mut self) {
        self.site.machine.wait_until("the assigned model", |_| self.operator.is_model_active());
    }

    /// Lets the operator do a few things, and cuts the power while they are in flight.
    fn work_and_cut(&mut self) {
        for _ in 0..=self.random.below(4) {
            match self.random.below(4) {
                0 => self.operator.assign_model(),
                1 => self.operator.fetch_recent(),
                _ => drop(self.operator.send_command()),
            }
            // Short waits are more likely, because a command takes a small part of a model's time.
            sleep(Duration::from_millis(self.random.below(40).pow(2)));
        }
        self.site.cut();
    }

    /// Lets a running gateway finish its work, and returns all promises that it has broken.
    async fn finish(mut self) -> Vec<Fault> {
        self.wait_for_model();
        let commands = self.operator.commands.clone();
        self.site.machine.wait_until("all commands", |_| commands.iter().all(|id| self.devices.has_received(id)));
        let record = self.devices.stop().await;
        self.site.wait_status("the delivery of all events", |status| {
            status["lanes"].as_array().unwrap().iter().all(|lane| lane["backlog_events"] == 0)
        });
        // The last summaries come after the end of their window, and only then can their raw events be fetched.
        let begun = Instant::now();
        let faults = loop {
            self.operator.fetch_all();
            sleep(Duration::from_secs(3).max(begun.elapsed() / 4));
            let faults = oracle::judge(&record, &commands, &self.operator.server);
            if faults.is_empty() || begun.elapsed() > PATIENCE {
                break faults;
            }
        };
        println!("{record}, {} commands, {} models", commands.len(), self.operator.active_model());
        self.faults.extend(faults.into_iter().chain(record.faults));
        if !self.faults.is_empty() {
            println!("{}", self.site.machine.logs());
        }
        self.site.cut();
        let on_disk = self.site.power_on(Link::Down);
        self.faults.extend(self.operator.check_model(&on_disk, self.operator.active_model()));
        self.faults
    }
}

async fn cut_one_history(seed: u64, cuts: u64) -> Vec<Fault> {
    let joining_cuts = cuts / 10;
    let mut history = History::start(seed, joining_cuts).await;
    history.work_and_cut();
    for round in 1..cuts - joining_cuts {
        println!("history {seed}: cut {round}");
        if round % 5 == 2 {
            history.power_on(Link::Up);
            history.site.cut_during_startup(&mut history.random);
        } else {
            history.restart(if round % 5 == 1 { Link::Down } else { Link::Up });
            history.work_and_cut();
        }
    }
    history.restart(Link::Up);
    history.finish().await
}

/// Shows that the oracle finds what a disk loses that ignores flushes.
async fn cut_with_ignored_flushes(seed: u64) {
    use Promise::{Episodes, HttpEvents, Models, MqttEvents, RetainedMessages, Sessions, Summaries};

    let mut history = History::start(seed, 0).await;
    history.site.machine.ignore_flushes();
    history.operator.assign_model();
    history.wait_for_model();
    history.site.cut();
    history.restart(Link::Down);
    history.site.machine.ignore_flushes();
    history.wait_for_service(Link::Down, 10);
    history.site.cut();
    history.restart(Link::Up);

    let faults = history.finish().await;
    println!("with ignored flushes: {faults:#?}");
    let broken: BTreeSet<Promise> = faults.iter().map(|fault| fault.promise).collect();
    for promise in [HttpEvents, MqttEvents, Sessions, RetainedMessages, Models, Episodes, Summaries] {
        assert!(broken.contains(&promise), "the oracle has missed the loss of {promise:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU"]
async fn whole_gateway_keeps_its_promises_through_power_cuts() {
    let mut random = Random::from_environment();
    let mut cuts_left: u64 = size(2, 30);
    while cuts_left > 0 {
        let cuts = cuts_left.min(HISTORY_CUTS_MAX);
        let faults = cut_one_history(random.below(1 << 32), cuts).await;
        assert!(faults.is_empty(), "{faults:#?}");
        cuts_left -= cuts;
        println!("{cuts} cuts without a fault, {cuts_left} to go");
    }
    if size(false, true) {
        cut_with_ignored_flushes(random.below(1 << 32)).await;
    }
}
