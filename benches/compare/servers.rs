//! Runs the servers under test as separate processes on one broker, and a reader that counts delivered events.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::builds;
use tidegate_support::broker::Broker;
use tidegate_support::ports::free_port;
use tidegate_support::process::Tidegate;
use tidegate_support::resource_usage::Usage;
use tidegate_support::setup;

/// Startup timeout.
const READY_MAX: Duration = Duration::from_secs(30);
const DRAINED_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Answers after fdatasync.
    Tidegate,
    /// An earlier build of Tidegate.
    Before,
    /// Gin and the official Go client; answers before the broker has the event.
    AtOnce,
    /// Gin and the official Go client; answers after the broker's receipt.
    AfterReceipt,
}

impl Kind {
    pub fn all() -> Vec<Self> {
        let mut kinds = Self::builds();
        kinds.push(Self::AtOnce);
        if !std::env::args().any(|argument| argument == "--at-once") {
            kinds.push(Self::AfterReceipt);
        }
        kinds
    }

    /// Returns Tidegate, and its earlier build if there is one.
    pub fn builds() -> Vec<Self> {
        [Self::Tidegate].into_iter().chain(builds::before().map(|_| Self::Before)).collect()
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Tidegate => "Tidegate",
            Self::Before => "Tidegate before",
            Self::AtOnce => "Gin, at once",
            Self::AfterReceipt => "Gin, after receipt",
        }
    }

    pub fn program(self) -> PathBuf {
        match self {
            Self::Tidegate => builds::current(),
            Self::Before => builds::before().unwrap(),
            Self::AtOnce | Self::AfterReceipt => {
                std::env::var_os("TIDEGATE_BENCH_GIN").expect("benches/compare/run.sh sets TIDEGATE_BENCH_GIN").into()
            }
        }
    }

    fn topic(self) -> &'static str {
        match self {
            Self::Tidegate | Self::Before => "persistent://tidegate/telemetry/telemetry",
            _ => "persistent://tidegate/telemetry/gin",
        }
    }
}

/// Makes the topics: same namespace, same policies, one partition each.
pub fn provision(dir: &Path, broker: &Broker) {
    // The measured program may lack the server's commands.
    let full_program = Path::new(env!("CARGO_BIN_EXE_tidegate"));
    setup::provision_lanes(full_program, dir, broker, &["telemetry", "gin"], 1);
}

pub struct Server {
    pub kind: Kind,
    process: Process,
    pub address: SocketAddr,
}

enum Process {
    /// The directory holds the gateway's data, and is removed with the server.
    Tidegate(Box<Tidegate>, #[allow(dead_code)] tempfile::TempDir),
    Gin(Child),
}

impl Server {
    /// Starts it and waits until it can take events.
    pub fn start(kind: Kind, program: &Path, dir: &Path, broker: &Broker) -> Self {
        if matches!(kind, Kind::Tidegate | Kind::Before) {
            let data = tempfile::tempdir_in(dir).unwrap();
            // Leave space for events that arrive faster than the broker accepts them.
            let config = setup::edge_toml_in(data.path(), "bench", broker) + "\n[outbox]\nmax_bytes = \"8GiB\"\n";
            let mut edge = Tidegate::start(program, "edge", data.path(), &config);
            edge.wait_ready(READY_MAX);
            edge.wait_for("to reach the broker", READY_MAX, |e| {
                e.get("/v1/status").is_some_and(|s| s["lanes"][0]["link"]["state"] == "up")
            });
            let address = edge.url().trim_start_matches("http://").parse().unwrap();
            return Self { kind, process: Process::Tidegate(Box::new(edge), data), address };
        }
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let answer = if kind == Kind::AtOnce { "at-once" } else { "after-receipt" };
        let child =
            gin(program, kind, broker).args(["-answer", answer, "-serve", &address.to_string()]).spawn().unwrap();
        let server = Self { kind, process: Process::Gin(child), address };
        let begun = std::time::Instant::now();
        while std::net::TcpStream::connect(address).is_err() {
            assert!(begun.elapsed() < READY_MAX, "the Gin server does not listen");
            std::thread::sleep(Duration::from_millis(20));
        }
        server
    }

    fn pid(&self) -> u32 {
        match &self.process {
            Process::Tidegate(edge, _) => edge.pid().unwrap(),
            Process::Gin(child) => child.id(),
        }
    }

    pub fn usage(&self) -> Usage {
        Usage::of(self.pid())
    }

    /// Returns a field of `/proc/PID/status`, such as `VmRSS`, in millions of bytes.
    pub fn memory_mb(&self, field: &str) -> f64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() * 1024.0 / 1e6
    }

    /// Waits until the broker has all acknowledged events. The Go client's queue holds at most 1,000 messages.
    pub fn settle(&mut self) {
        match &mut self.process {
            Process::Tidegate(edge, _) => edge.wait_drained(DRAINED_MAX),
            Process::Gin(_) => std::thread::sleep(Duration::from_millis(200)),
        }
    }

    pub fn kill9(&mut self) {
        match &mut self.process {
            Process::Tidegate(edge, _) => edge.kill9(),
            Process::Gin(child) => {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }

    /// Restarts Tidegate after [`Server::kill9`] so that it delivers its backlog. The Gin server has nothing to
    /// recover.
    pub fn recover(&mut self) {
        if let Process::Tidegate(edge, _) = &mut self.process {
            edge.restart();
            edge.wait_ready(READY_MAX);
            edge.wait_drained(DRAINED_MAX);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill9();
    }
}

fn gin(program: &Path, kind: Kind, broker: &Broker) -> Command {
    let mut command = Command::new(program);
    command.args(["-pulsar", &broker.service_url(), "-topic", kind.topic()]);
    command
}

/// Pulsar's official Go client, reading what arrives since its subscription was made.
pub struct Reader {
    child: Child,
    file: PathBuf,
}

static SUBSCRIPTIONS: AtomicU64 = AtomicU64::new(0);

/// Returns an unused subscription name for [`Reader::start`].
pub fn new_subscription() -> String {
    format!("reader-{}", SUBSCRIPTIONS.fetch_add(1, Ordering::Relaxed))
}

/// Events that the reader received.
#[derive(Default)]
pub struct Deliveries {
    /// Delivery count by device and event number.
    pub events: HashMap<(String, u64), u32>,
    /// Mean latency from device to reader.
    pub mean: Duration,
}

impl Reader {
    /// Creates or resumes a subscription. Dropping the reader leaves the subscription where it was created.
    pub fn start(kind: Kind, dir: &Path, broker: &Broker, subscription: &str) -> Self {
        let file = dir.join(format!("{subscription}.tsv"));
        let mut command = gin(&Kind::AtOnce.program(), kind, broker);
        command.args(["-subscription", subscription, "-read"]).arg(&file);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "reading\n");
        Self { child, file }
    }

    /// Reads all events delivered so far and stops the reader.
    pub fn finish(mut self) -> Deliveries {
        drop(self.child.stdin.take());
        assert!(self.child.wait().unwrap().success(), "the reader failed");
        let mut arrived = Deliveries::default();
        let mut total_us = 0;
        let text = fs::read_to_string(&self.file).unwrap();
        for line in text.lines() {
            let [device, number, took_us] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
            *arrived.events.entry((device.to_owned(), number.parse().unwrap())).or_default() += 1;
            total_us += took_us.parse::<u64>().unwrap();
        }
        arrived.mean = Duration::from_micros(total_us / text.lines().count().max(1) as u64);
        arrived
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
