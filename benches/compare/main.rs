//! Compares HTTP ingest with the obvious alternative, a Gin server with Pulsar's official Go client, under the same
//! load and broker. `benches/compare/run.sh` builds and runs this benchmark, and adds the MQTT and drain benchmarks.
//!
//! Progress goes to standard error, the table to standard output. `--quick` shortens the runs, and part names such as
//! `rates latencies` select parts.

#![allow(clippy::unwrap_used)] // benchmarks fail by panicking
#![allow(clippy::disallowed_methods)] // devices have a clock of their own

mod load;
mod servers;
#[path = "../../tests/support"]
#[allow(dead_code)]
mod support {
    pub mod broker;
    pub mod load;
    pub mod ports;
    pub mod process;
    pub mod proxy;
    pub mod system;
}

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use load::{Load, LoadResult};
use servers::{Deliveries, Kind, Reader, Server};
use support::broker::Broker;

/// As in benches/http_ingest.rs.
const CONNECTIONS: u64 = 64;
const MANY_CONNECTIONS: u64 = 10_000;

struct Bench {
    dir: tempfile::TempDir,
    broker: Broker,
    runtime: tokio::runtime::Runtime,
    /// Duration of one load run.
    time: Duration,
    rounds: usize,
    kills: u64,
}

fn main() {
    let quick = std::env::args().any(|a| a == "--quick");
    let dir = std::env::var_os("TIDEGATE_BENCH_DIR").map_or_else(tempfile::tempdir, tempfile::tempdir_in).unwrap();
    let broker = Broker::pulsar();
    servers::provision(dir.path(), &broker);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (seconds, rounds, kills) = if quick { (2, 1, 1) } else { (6, 3, 5) };
    let bench = Bench { dir, broker, runtime, time: Duration::from_secs(seconds), rounds, kills };
    println!("| HTTP | Tidegate: after fdatasync | Gin: at once | Gin: after the receipt | ratios |");
    println!("|---|---|---|---|---|");
    let named: Vec<String> = std::env::args().skip(1).filter(|a| !a.starts_with("--")).collect();
    let mut failed = false;
    for (name, part) in PARTS {
        if named.is_empty() || named.iter().any(|n| n == name) {
            // A failed part prints its error, and the others still run.
            failed |= catch_unwind(AssertUnwindSafe(|| part(&bench))).is_err();
        }
    }
    drop(bench);
    std::process::exit(i32::from(failed));
}

/// A named part of the comparison.
type Part = (&'static str, fn(&Bench));

const PARTS: [Part; 6] = [
    ("killed", Bench::killed),
    ("away", Bench::broker_away),
    ("rates", Bench::rates),
    ("sizes", Bench::sizes),
    ("latencies", Bench::latencies),
    ("connections", Bench::many_connections),
];

/// Prints one table row, with Tidegate first.
fn row(what: &str, cells: [f64; 3], decimals: usize) {
    let [ours, at_once, after_receipt] = cells;
    println!(
        "| {what} | {ours:.decimals$} | {at_once:.decimals$} | {after_receipt:.decimals$} | {:.2}, {:.2} |",
        ours / at_once,
        ours / after_receipt
    );
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Measurements of one load run.
struct RunStats {
    answered_per_s: f64,
    /// Event rate measured until the broker has the last event.
    delivered_per_s: f64,
    p50: Duration,
    p99: Duration,
    /// The server's CPU time over the same period.
    cpu_us: f64,
}

impl Bench {
    fn start(&self, kind: Kind) -> Server {
        Server::start(kind, self.dir.path(), &self.broker)
    }

    fn flood(&self, kind: Kind, bytes: usize) -> RunStats {
        let mut server = self.start(kind);
        let load = Load { connections: CONNECTIONS, time: self.time, rate: None, bytes };
        self.runtime.block_on(load::run(server.address, Load { time: Duration::from_secs(1), ..load }));
        server.settle();
        let (cpu_s, begun) = (server.usage().cpu_s, Instant::now());
        let mut done = self.runtime.block_on(load::run(server.address, load));
        let answered = begun.elapsed();
        server.settle();
        let (events, delivered) = (done.events() as f64, begun.elapsed());
        assert_eq!(done.broken, 0, "{} closed connections", kind.name());
        let measured = RunStats {
            answered_per_s: events / answered.as_secs_f64(),
            delivered_per_s: events / delivered.as_secs_f64(),
            p50: done.percentile(50),
            p99: done.percentile(99),
            cpu_us: (server.usage().cpu_s - cpu_s) * 1e6 / events,
        };
        eprintln!(
            "{:18} {:8.0} events/s answered, {:8.0} delivered, {:5.1} us CPU each",
            kind.name(),
            measured.answered_per_s,
            measured.delivered_per_s,
            measured.cpu_us
        );
        measured
    }

    /// Measures median throughput, alternating the servers so that background load affects all equally.
    fn rates(&self) {
        let mut runs = Kind::ALL.map(|_| Vec::new());
        for round in 1..=self.rounds {
            eprintln!("-- as many events as {CONNECTIONS} connections get answered, round {round} of {}", self.rounds);
            for (kind, runs) in Kind::ALL.into_iter().zip(&mut runs) {
                runs.push(self.flood(kind, 0));
            }
        }
        let of = |value: fn(&RunStats) -> f64| runs.each_ref().map(|runs| median(runs.iter().map(value).collect()));
        row("events/s answered, 64 connections", of(|m| m.answered_per_s), 0);
        row("events/s until the broker has the last", of(|m| m.delivered_per_s), 0);
        row("answer, p50, ms", of(|m| ms(m.p50)), 2);
        row("answer, p99, ms", of(|m| ms(m.p99)), 2);
        row("server CPU per event until the broker has it, µs", of(|m| m.cpu_us), 1);
    }

    fn sizes(&self) {
        for bytes in [1_000, 10_000] {
            eprintln!("-- events of {bytes} bytes");
            let mb = Kind::ALL.map(|kind| {
                let measured = self.flood(kind, bytes);
                [measured.answered_per_s, measured.delivered_per_s].map(|rate| rate * bytes as f64 / 1e6)
            });
            row(&format!("MB/s answered, events of {bytes} B"), mb.map(|m| m[0]), 1);
            row(&format!("MB/s until the broker has the last, {bytes} B"), mb.map(|m| m[1]), 1);
        }
    }

    fn latencies(&self) {
        eprintln!("-- latencies at 1,000 events/s");
        let load = Load { connections: CONNECTIONS, time: self.time, rate: Some(1000), bytes: 0 };
        let all = Kind::ALL.map(|kind| {
            let server = self.start(kind);
            self.runtime.block_on(load::run(server.address, Load { time: Duration::from_secs(1), ..load }));
            let reader = Reader::start(kind, self.dir.path(), &self.broker, &servers::new_subscription());
            let mut done = self.runtime.block_on(load::run(server.address, load));
            let arrived = reader.finish();
            let result = [done.mean(), done.percentile(99), arrived.mean].map(ms);
            eprintln!(
                "{:18} answer {:.2} ms, p99 {:.2}, at a reader {:.2} ms",
                kind.name(),
                result[0],
                result[1],
                result[2]
            );
            result
        });
        row("device → answer, mean at 1,000 events/s, ms", all.map(|a| a[0]), 2);
        row("device → answer, p99, ms", all.map(|a| a[1]), 2);
        row("device → broker → a reader there, mean, ms", all.map(|a| a[2]), 2);
    }

    fn many_connections(&self) {
        eprintln!("-- {MANY_CONNECTIONS} connections, each posts once a second");
        let load = Load { connections: MANY_CONNECTIONS, time: self.time, rate: Some(MANY_CONNECTIONS), bytes: 0 };
        let all = Kind::ALL.map(|kind| {
            let server = self.start(kind);
            let mut done = self.runtime.block_on(load::run(server.address, load));
            assert_eq!(done.broken, 0, "{} closed connections", kind.name());
            let result = [ms(done.mean()), ms(done.percentile(99)), server.usage().rss_mb as f64];
            eprintln!("{:18} answer {:.2} ms, p99 {:.2}; {} MB", kind.name(), result[0], result[1], result[2]);
            result
        });
        row("10,000 connections, each posts once a second: answer, mean, ms", all.map(|a| a[0]), 2);
        row("the same, p99, ms", all.map(|a| a[1]), 2);
        row("the same, MB resident", all.map(|a| a[2]), 0);
    }

    /// Counts acknowledged events that are lost by kill -9 under load.
    fn killed(&self) {
        eprintln!("-- kill -9 under load, {} times each", self.kills);
        let cells = Kind::ALL.map(|kind| {
            let all = (0..self.kills).map(|n| self.kill(kind, Duration::from_millis(700 + 130 * n)));
            all.fold(Fate::default(), Fate::plus)
        });
        fates(&format!("**lost of the events answered with 202: kill -9 under load, {}×**", self.kills), &cells);
    }

    /// Counts events lost by kill -9 while the broker is down. All three servers share one outage, because the broker
    /// starts slowly.
    fn broker_away(&self) {
        eprintln!("-- 2 s without a broker, then kill -9");
        let subscribed = Kind::ALL.map(|kind| {
            let subscription = servers::new_subscription();
            drop(Reader::start(kind, self.dir.path(), &self.broker, &subscription));
            (kind, self.start(kind), subscription)
        });
        self.broker.kill9();
        let killed = subscribed.map(|(kind, mut server, subscription)| {
            let done = self.flood_and_kill(&mut server, Duration::from_secs(2));
            (kind, server, subscription, done)
        });
        self.broker.restart();
        let cells = killed.map(|(kind, mut server, subscription, done)| {
            server.recover();
            Fate::of(kind, &done, &Reader::start(kind, self.dir.path(), &self.broker, &subscription).finish())
        });
        fates("**the same: kill -9 after 2 s without the broker**", &cells);
    }

    fn kill(&self, kind: Kind, after: Duration) -> Fate {
        let mut server = self.start(kind);
        let reader = Reader::start(kind, self.dir.path(), &self.broker, &servers::new_subscription());
        let done = self.flood_and_kill(&mut server, after);
        server.recover();
        Fate::of(kind, &done, &reader.finish())
    }

    fn flood_and_kill(&self, server: &mut Server, after: Duration) -> LoadResult {
        let load = Load { connections: CONNECTIONS, time: after + Duration::from_secs(30), rate: None, bytes: 0 };
        let address = server.address;
        self.runtime.block_on(async {
            let kill = async {
                tokio::time::sleep(after).await;
                server.kill9();
            };
            tokio::join!(load::run(address, load), kill).0
        })
    }
}

/// Delivery counts of acknowledged events.
#[derive(Clone, Copy, Default)]
struct Fate {
    answered: u64,
    lost: u64,
    double: u64,
}

impl Fate {
    fn of(kind: Kind, done: &LoadResult, arrived: &Deliveries) -> Self {
        let mut fate = Self { answered: done.events(), ..Self::default() };
        for (device, events) in &done.acknowledged {
            let numbers = load::NUMBERS_FROM..load::NUMBERS_FROM + events;
            fate.lost += numbers.filter(|n| !arrived.events.contains_key(&(device.clone(), *n))).count() as u64;
        }
        fate.double = arrived.events.values().filter(|times| **times > 1).count() as u64;
        eprintln!("{:18} {} answered, {} lost, {} double", kind.name(), fate.answered, fate.lost, fate.double);
        fate
    }

    fn plus(self, other: Self) -> Self {
        Self {
            answered: self.answered + other.answered,
            lost: self.lost + other.lost,
            double: self.double + other.double,
        }
    }
}

fn fates(what: &str, fates: &[Fate; 3]) {
    let cells = fates.map(|f| {
        let double = if f.double == 0 { String::new() } else { format!(", {} came twice", f.double) };
        format!("**{}** of {}{double}", f.lost, f.answered)
    });
    println!("| {what} | {} | |", cells.join(" | "));
}
