//! Runs the demo behind `scripts/demo.sh`. Devices post events to an edge while the broker and the edge are killed and
//! restarted. The demo then looks for every acknowledged event in the cloud's files, and leaves the system running.
//!
//! The exit code is 0 only if no event is missing, duplicated, altered or out of order.

mod broker;
mod readings;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::Broker;
use clap::Parser;
use tidegate_support::binary;
use tidegate_support::http_devices::{HttpDevices, Plan, simulated};
use tidegate_support::oracle::{Verdict, judge};
use tidegate_support::process::Tidegate;

/// Time limit for a cold start of the broker.
const BROKER_START_MAX: Duration = Duration::from_secs(120);
/// Time limit for the start of a Tidegate process, and for the first event.
const START_MAX: Duration = Duration::from_secs(30);
/// Time limit for all events to arrive after the broker has restarted.
const DRAIN_MAX: Duration = Duration::from_secs(180);

#[derive(Parser)]
#[command(name = "demo", about = "Run an edge, a cloud process, a broker and 50 devices, and inject two faults midway")]
struct Options {
    /// Use Apache Pulsar instead of the embedded broker
    #[arg(long)]
    pulsar: bool,
    /// Directory for the data and logs of this run
    #[arg(long, value_name = "DIR", default_value = ".work/demo")]
    dir: PathBuf,
    /// Total number of events
    #[arg(long, default_value_t = 20_000)]
    events: u64,
    /// Number of devices
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
    devices: u64,
    /// Events per second across all devices
    #[arg(long, default_value_t = 1000)]
    rate: u64,
    /// Replay real readings: CSV files with a header line
    #[arg(long, value_name = "FILE", num_args = 1..)]
    data: Vec<PathBuf>,
    /// Stop everything after the summary
    #[arg(long)]
    exit: bool,
}

struct System {
    broker: Broker,
    edge: Tidegate,
    cloud: Tidegate,
    events_dir: PathBuf,
}

/// Measurements that the summary table shows next to the verdict.
struct Timings {
    longest_silence: Duration,
    drained_after: Duration,
    longest_wait: Duration,
    repeated: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    match demonstrate(&options) {
        Ok(verdict) if verdict.is_clean() && verdict.delivered > 0 => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("demo: {e}");
            ExitCode::FAILURE
        }
    }
}

fn demonstrate(options: &Options) -> Result<Verdict, String> {
    let started = Instant::now();
    let readings = readings::load(&options.data)?;
    let mut system = start(options)?;
    let per_device = options.events.div_ceil(options.devices);
    let total = per_device * options.devices;
    let source = match &readings {
        Some(r) => format!("{} real readings from {} files", r.len(), options.data.len()),
        None => "simulated readings".to_owned(),
    };
    say(&format!("{} devices post {total} events ({source}), {} per second", options.devices, options.rate));
    let data: Arc<dyn Fn(usize, u64) -> Vec<u8> + Send + Sync> = match readings {
        Some(r) => Arc::new(move |d, n| r.row(d as u64 * per_device + n - 1)),
        None => Arc::new(simulated),
    };
    let plan = Plan {
        url: system.edge.url(),
        devices: usize::try_from(options.devices).map_err(|e| e.to_string())?,
        events_per_device: per_device,
        rate: options.rate,
        data,
        prefix: "kill-test-".into(),
    };
    let fleet = HttpDevices::start(plan.clone());
    let is_shown = |cloud: &Tidegate| cloud.get("/v1/devices").is_some_and(|page| page["total"].as_u64() > Some(0));
    system.cloud.wait_for("to show the first event", START_MAX, is_shown);
    say(&format!("the first event is in the console {:.2} s after the start", started.elapsed().as_secs_f64()));
    let watched = watch(&mut system, &fleet, total)?;
    let timings = Timings { longest_wait: fleet.longest_wait(), repeated: fleet.refused(), ..watched };
    let ledger = fleet.stop();
    let arrivals = tidegate_support::files::read_events(&system.events_dir)?;
    let verdict = judge(&ledger, arrivals);
    print_table(&verdict, &timings, &system);
    if verdict.is_clean() && !options.exit {
        // New names, because devices with the old ones would repeat their event IDs. The console lists these first.
        let _devices = HttpDevices::start(Plan {
            events_per_device: u64::MAX,
            rate: options.devices,
            prefix: "device-".into(),
            ..plan
        });
        keep(system);
    }
    Ok(verdict)
}

fn start(options: &Options) -> Result<System, String> {
    let dir = &options.dir;
    if dir.exists() {
        std::fs::remove_dir_all(dir).map_err(|e| format!("cannot clear {}: {e}", dir.display()))?;
    }
    std::fs::create_dir_all(dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    let dir = dir.canonicalize().map_err(|e| e.to_string())?;
    say(if options.pulsar { "starting Apache Pulsar" } else { "starting the embedded broker" });
    let broker = if options.pulsar { Broker::pulsar(&dir, !options.exit)? } else { Broker::embedded(binary(), &dir) };
    let events_dir = dir.join("events");
    let (pulsar, admin) = (broker.service_url(), broker.admin_url());
    let cloud_toml = format!(
        "[pulsar]\nservice = \"{pulsar}\"\nadmin = \"{admin}\"\n\n[[lane]]\nname = \"telemetry\"\npartitions = 4\n\n[[sink]]\nkind = \"files\"\ndir = {events_dir:?}\n"
    );
    let edge_toml = format!(
        "[gateway]\nid = \"demo-edge\"\ndata_dir = {:?}\n\n[[lane]]\nname = \"telemetry\"\n",
        dir.join("edge-data")
    );
    let provision = dir.join("provision.toml");
    std::fs::write(&provision, &cloud_toml).map_err(|e| e.to_string())?;
    say("creating the tenant, namespaces, topics and subscription (tidegate broker provision)");
    let provision = provision.to_string_lossy().into_owned();
    succeed(binary(), &["broker", "provision", "--config", &provision])?;
    say("starting the cloud process, and letting the edge join");
    let mut cloud = start_cloud(binary(), &dir, &cloud_toml)?;
    cloud.wait_ready(START_MAX);
    let token = succeed(binary(), &["gateways", "token", "create", "--config", cloud.config()])?;
    let (edge_file, http) = Tidegate::write_config("edge", &dir, &edge_toml);
    succeed(binary(), &["join", token.trim(), "--config", &edge_file.to_string_lossy()])?;
    let mut edge = Tidegate::start_with_file(binary(), "edge", edge_file, http);
    edge.wait_ready(START_MAX);
    Ok(System { broker, edge, cloud, events_dir })
}

/// Creates the signing keys and the trust bundle, and starts a cloud that gateways on this machine can join.
fn start_cloud(program: &Path, dir: &Path, config: &str) -> Result<Tidegate, String> {
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let create_key = |role: &str| {
        let said = succeed(program, &["keys", "signing", &path(&format!("{role}.key"))])?;
        let public = said.split_whitespace().find(|word| word.starts_with("tidegate-pub-"));
        public.map(str::to_owned).ok_or_else(|| format!("tidegate keys signing printed no public key:\n{said}"))
    };
    let artifact = create_key("artifact")?;
    create_key("controller")?;
    let mut secret = [0; 32];
    File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut secret)).map_err(|e| e.to_string())?;
    std::fs::write(path("join.secret"), secret).map_err(|e| e.to_string())?;
    std::fs::write(path("bundle.json"), "").map_err(|e| e.to_string())?;
    let config = format!(
        "{config}\n[control]\ncontroller_key = \"$CONFIG_DIR/controller.key\"\n\n\
         [join]\nbundle_file = \"$CONFIG_DIR/bundle.json\"\nsecret_file = \"$CONFIG_DIR/join.secret\"\n"
    );
    let (file, http) = Tidegate::write_config("cloud", dir, &config);
    let address = http.to_string();
    succeed(
        program,
        &[
            "keys",
            "bundle",
            "--config",
            &path("cloud.toml"),
            "--artifact-key",
            &artifact,
            "--address",
            &address,
            "--yes",
        ],
    )?;
    Ok(Tidegate::start_with_file(program, "cloud", file, http))
}

/// Runs a command of `program`, and returns its standard output.
fn succeed(program: &Path, words: &[&str]) -> Result<String, String> {
    let (code, out, err) = tidegate_support::process::run(program, words);
    if code == 0 { Ok(out) } else { Err(format!("tidegate {} exited with code {code}:\n{out}{err}", words[0])) }
}

/// Shows progress, injects the faults, and waits until all events have arrived.
fn watch(system: &mut System, fleet: &HttpDevices, total: u64) -> Result<Timings, String> {
    let mut progress = Progress::new(total);
    let (mut broker_down, mut edge_killed, mut all_back) = (false, None, None);
    let (mut drained_after, mut asked_at) = (Duration::ZERO, Instant::now());
    let mut end = None;
    loop {
        let acknowledged = fleet.acknowledged();
        let delivered = delivered(&system.cloud);
        progress.show(acknowledged, delivered);
        if !broker_down && acknowledged >= total / 4 {
            broker_down = true;
            progress.note("killing the broker with -9; the edge keeps accepting events");
            system.broker.kill9()?;
        }
        if broker_down && edge_killed.is_none() && acknowledged >= total / 2 {
            progress.note("killing the edge with -9; the devices retry unacknowledged events");
            system.edge.kill9();
            edge_killed = Some(Instant::now());
        }
        if edge_killed.is_some_and(|at| at.elapsed() > Duration::from_secs(1)) && system.edge.pid().is_none() {
            progress.note("restarting the edge");
            system.edge.restart();
        }
        if edge_killed.is_some() && system.edge.pid().is_some() && all_back.is_none() && acknowledged >= total / 4 * 3 {
            progress.note("restarting the broker");
            let since = Instant::now();
            system.broker.restart()?;
            if since.elapsed() > BROKER_START_MAX {
                return Err("the broker took too long to start".into());
            }
            all_back = Some(Instant::now());
        }
        if let Some(back) = all_back {
            if drained_after.is_zero() && fleet.done() && system.edge.backlog() == Some(0) {
                drained_after = back.elapsed();
            }
            if !drained_after.is_zero() && delivered >= total {
                break;
            }
            if *end.get_or_insert(back + DRAIN_MAX) < Instant::now() {
                progress.note("timed out waiting for events; counting those that arrived");
                break;
            }
        }
        std::thread::sleep(Duration::from_millis(50).saturating_sub(asked_at.elapsed()));
        asked_at = Instant::now();
    }
    progress.finish();
    Ok(Timings { longest_silence: progress.longest_silence, drained_after, longest_wait: Duration::ZERO, repeated: 0 })
}

/// Returns the number of events that the cloud process has stored, excluding duplicates.
fn delivered(cloud: &Tidegate) -> u64 {
    cloud
        .get("/v1/audit")
        .and_then(|a| a["streams"].as_array().map(|s| s.iter().filter_map(|s| s["delivered"].as_u64()).sum()))
        .unwrap_or(0)
}

struct Progress {
    total: u64,
    started: Instant,
    shown: Option<Instant>,
    delivered: u64,
    grew: Option<Instant>,
    longest_silence: Duration,
}

impl Progress {
    fn new(total: u64) -> Self {
        let started = Instant::now();
        Self { total, started, shown: None, delivered: 0, grew: None, longest_silence: Duration::ZERO }
    }

    fn show(&mut self, acknowledged: u64, delivered: u64) {
        if delivered > self.delivered {
            if let Some(before) = self.grew {
                self.longest_silence = self.longest_silence.max(before.elapsed());
            }
            self.grew = Some(Instant::now());
            self.delivered = delivered;
        }
        if self.shown.is_none_or(|at| at.elapsed() >= Duration::from_secs(1)) {
            self.shown = Some(Instant::now());
            self.note(&format!(
                "acknowledged {acknowledged:>6}, stored in the cloud {:>6} of {}",
                self.delivered, self.total
            ));
        }
    }

    fn note(&self, what: &str) {
        println!("  {:>5.1} s  {what}", self.started.elapsed().as_secs_f64());
    }

    fn finish(&self) {
        self.note(&format!("stored in the cloud {} of {}", self.delivered, self.total));
    }
}

fn say(what: &str) {
    println!("demo: {what}");
}

fn print_table(v: &Verdict, t: &Timings, system: &System) {
    println!();
    println!("  acknowledged to devices   {:>10}", v.acknowledged);
    println!("  delivered                 {:>10}", v.delivered);
    println!("  missing                   {:>10}", v.missing);
    println!("  duplicates                {:>10}", v.duplicates);
    println!("  order violations          {:>10}", v.order_violations);
    println!("  altered                   {:>10}", v.altered);
    println!(
        "  longest silence           {:>8.1} s   (no event reached the cloud: broker down)",
        t.longest_silence.as_secs_f64()
    );
    println!("  longest wait of a device  {:>8.1} s   (for one response: edge killed)", t.longest_wait.as_secs_f64());
    println!("  retried by devices        {:>10}   (the edge was down)", t.repeated);
    println!("  time to drain             {:>8.1} s   (after the broker restarted)", t.drained_after.as_secs_f64());
    println!();
    for example in &v.examples {
        println!("  wrong: {example}");
    }
    println!("  events are in {} (docs/reference/sinks.md says how to read them)", system.events_dir.display());
}

fn keep(mut system: System) {
    println!();
    println!("Everything is left running, and each device-N posts once per second. Press Ctrl-C to stop.");
    println!("See the devices' charts at {}/#/devices", system.cloud.url());
    if let Ok(link) = succeed(binary(), &["operators", "link", "--config", system.cloud.config()]) {
        println!("To make changes there, sign in within ten minutes: {}", link.trim());
    }
    println!("Also try:");
    println!(
        "  curl -i -H 'content-type: application/json' -d '{{\"temperature\":21.5}}' {}/v1/devices/sensor-1/events",
        system.edge.url()
    );
    println!("  curl {}/v1/status", system.edge.url());
    println!("  curl {}/v1/audit", system.cloud.url());
    println!("  curl -N {}/v1/stream", system.cloud.url());
    if let Some(command) = system.broker.stop_command() {
        println!("Ctrl-C does not stop Pulsar. To stop it, run:\n  {command}");
    }
    while system.edge.exited().is_none() && system.cloud.exited().is_none() {
        std::thread::sleep(Duration::from_millis(500));
    }
}
