//! Measures how much HTTP throughput remains when every response waits for the disk.
//!
//! Runs three servers in turn, each in a process of its own, under the same load: 64 connections that each
//! post a JSON body of about 330 bytes and wait for the answer. Prints rates, CPU per request and ratios.
//!
//! - `ceiling`: hyper, reads the body, answers.
//! - `warp`: the same through warp's filters: what warp alone costs.
//! - `tidegate`: ours, with the outbox in a temporary directory (`TIDEGATE_BENCH_DIR` puts it on another disk).
//!
//! `cargo bench --bench http_ingest -- [seconds per run] [rounds] [connections]`

#![allow(clippy::unwrap_used)] // benchmarks fail by panicking
#![allow(clippy::disallowed_methods)] // the ceiling spawns as the simplest server does

#[path = "compare/load.rs"]
#[allow(dead_code)]
mod load;

use std::convert::Infallible;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use load::Load;
use tempfile::TempDir;
use tokio::net::TcpListener;
use warp::{Filter, Reply};

use tidegate_commands::Commands;
use tidegate_common::listen::BoundListener;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Protocol;
use tidegate_ingest::Router;
use tidegate_ingest::http::{HttpContext, HttpServer};
use tidegate_ingest::mqtt::event_forwarder::EventForwarder;
use tidegate_ingest::port::Port;
use tidegate_storage::journal::JournalMetricsFamily;
use tidegate_storage::outbox::Outbox;
use tidegate_storage::state::StateStore;

const SERVERS: [&str; 3] = ["ceiling", "warp", "tidegate"];

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    if let [serve, name, dir] = &args[..]
        && serve == "serve"
    {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        return runtime.block_on(serve_for_ever(name, dir.into()));
    }
    let number = |i: usize, default: u64| args.get(i).map_or(default, |a| a.parse().expect("a number"));
    let (seconds, rounds, connections) = (number(0, 5), number(1, 3), number(2, 64));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut rates = [const { Vec::new() }; SERVERS.len()];
    let mut cpu = [const { Vec::new() }; SERVERS.len()];
    for round in 1..=rounds {
        for ((name, rates), cpu) in SERVERS.iter().zip(&mut rates).zip(&mut cpu) {
            let server = Server::start(name);
            let load = |seconds| Load { connections, time: Duration::from_secs(seconds), rate: None, bytes: 0 };
            runtime.block_on(load::run(server.address, load(1)));
            let cpu_before = server.cpu_us();
            let mut done = runtime.block_on(load::run(server.address, load(seconds)));
            assert_eq!(done.broken, 0, "{name} closed connections");
            let (requests, slowest) = (done.events(), done.percentile(100));
            let cpu_us = (server.cpu_us() - cpu_before) as f64 / requests as f64;
            let rate = requests as f64 / seconds as f64;
            println!("round {round}: {name:8} {rate:9.0}/s  {cpu_us:6.1} us CPU each, slowest {slowest:?}");
            rates.push(rate);
            cpu.push(cpu_us);
        }
    }
    report(rates, cpu);
}

/// Maximum ratio between a server's fastest and slowest run for a valid measurement.
const SPREAD_MAX: f64 = 1.2;

fn report(mut rates: [Vec<f64>; SERVERS.len()], mut cpu: [Vec<f64>; SERVERS.len()]) {
    let paired: Vec<f64> = rates[0].iter().zip(&rates[2]).map(|(ceiling, ours)| 100.0 * ours / ceiling).collect();
    let spread = |v: &[f64]| v.iter().copied().fold(0.0, f64::max) / v.iter().copied().fold(f64::INFINITY, f64::min);
    let unsteady = rates.iter().any(|v| spread(v) > SPREAD_MAX);
    let median = |values: &mut Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    let [ceiling, warp, ours] = rates.each_mut().map(median);
    let [ceiling_cpu, warp_cpu, ours_cpu] = cpu.each_mut().map(median);
    println!("\nmedians: ceiling {ceiling:.0}/s, warp {warp:.0}/s, tidegate {ours:.0}/s");
    println!("CPU each: ceiling {ceiling_cpu:.1} us, warp {warp_cpu:.1} us, tidegate {ours_cpu:.1} us");
    println!("tidegate / ceiling by rate, round by round: {paired:.0?} %  (target: 50 %)");
    println!("tidegate / ceiling by server CPU: {:.0} %", 100.0 * ceiling_cpu / ours_cpu);
    // A load generator or a busy machine can hold back the ceiling more than ours: that ratio flatters.
    if unsteady || ours > ceiling {
        println!(
            "NOT A MEASUREMENT: rates differ too much between rounds, or the ceiling is below ours; use an idle machine"
        );
        std::process::exit(1);
    }
}

/// A server in a process of its own, so that its CPU time is its own.
struct Server {
    child: Child,
    address: SocketAddr,
    /// Owned by the parent, because the killed child cannot clean up.
    _dir: TempDir,
}

impl Server {
    fn start(name: &str) -> Self {
        let myself = std::env::current_exe().unwrap();
        let root = std::env::var_os("TIDEGATE_BENCH_DIR").map_or_else(std::env::temp_dir, Into::into);
        let dir = tempfile::tempdir_in(root).unwrap();
        let mut command = Command::new(myself);
        let mut child = command.args(["serve", name]).arg(dir.path()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self { child, address: line.trim().parse().unwrap(), _dir: dir }
    }

    /// User and system time so far.
    fn cpu_us(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        // Fields 14 and 15, counted after the name in brackets, in ticks of 10 ms.
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        (fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()) * 10_000
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Response body of the baseline servers, as long as Tidegate's.
const ANSWER: &str = "{\"accepted\":1,\"lane\":\"telemetry\",\"first\":100000,\"last\":100000}\n";

async fn serve_for_ever(name: &str, dir: PathBuf) {
    if name == "tidegate" {
        return tidegate(dir).await;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("{}", listener.local_addr().unwrap());
    let with_warp = name == "warp";
    let routes = warp::path!("v1" / "devices" / String / "events")
        .and(warp::post())
        .and(warp::header::headers_cloned())
        .and(warp::body::bytes())
        .map(|_, _, body: Bytes| {
            std::hint::black_box(body);
            warp::reply::with_status(ANSWER, warp::http::StatusCode::ACCEPTED).into_response()
        })
        .boxed();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new());
        let io = TokioIo::new(stream);
        if with_warp {
            let service = hyper_util::service::TowerToHyperService::new(warp::service(routes.clone()));
            tokio::spawn(async move { http.serve_connection(io, service).await });
        } else {
            tokio::spawn(async move { http.serve_connection(io, service_fn(only_read)).await });
        }
    }
}

async fn only_read(request: Request<hyper::body::Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    std::hint::black_box(request.into_body().collect().await.unwrap().to_bytes());
    let mut response = Response::new(Full::new(Bytes::from_static(ANSWER.as_bytes())));
    *response.status_mut() = hyper::StatusCode::ACCEPTED;
    let json = hyper::header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(hyper::header::CONTENT_TYPE, json);
    Ok(response)
}

async fn tidegate(dir: PathBuf) {
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir;
    config.http.listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let (clock, metrics) = (Clock::system(), Metrics::default());
    let outbox = Outbox::open(&config, &clock, &metrics).unwrap();
    let router = Router::new(&config.lanes, &outbox).unwrap();
    let journals = JournalMetricsFamily::new(&metrics);
    let commands =
        Commands::open(&config, &clock, &metrics, journals.of("commands"), Arc::new(router.clone())).unwrap();
    let state = StateStore::open(&config, &clock, journals.of("state")).unwrap();
    let socket = BoundListener::bind("HTTP", "http.listen", config.http.listen).unwrap();
    println!("{}", socket.local_addr());
    let upstream = EventForwarder::new(&config, &router, clock.clone());
    let tasks = Tasks::new();
    let context = HttpContext {
        gateway: config.gateway.id.clone(),
        router,
        commands,
        state,
        upstream,
        outbox,
        links: Links::default(),
        clock,
        metrics,
        http: tidegate_ingest::http_settings::Settings::new(&config.http),
        max_event: config.outbox.max_event,
        bridges: Default::default(),
        modbus: None,
        alerts: None,
        summaries: None,
        local: None,
        authenticator: tidegate_identity::Authenticator::open(),
        tls: None,
        ready: Arc::new(AtomicBool::new(true)),
        downlink: Default::default(),
        vitals: Default::default(),
    };
    HttpServer::start(&tasks, &config, context, 0).serve(Protocol::Http, socket, &Port::new(&tasks));
    tasks.stopping().cancelled().await;
}
