//! Compares MQTT performance with other brokers on the same machine.
//!
//! `cargo bench --bench mqtt -- publish [seconds] [rounds]` uses 50 connections, each with 20 QoS 1 publishes of 256
//! bytes in flight. Tidegate acknowledges after fdatasync, mosquitto (with persistence) never syncs, and NATS is set to
//! always sync. Brokers that are not installed are skipped with a note.
//!
//! `cargo bench --bench mqtt -- connections [number]` measures the memory of idle connections, then the PUBACK latency
//! while each publishes once per second.

#![allow(clippy::unwrap_used)] // benchmarks fail by panicking

#[path = "../compare/builds.rs"]
mod builds;
mod client;
mod servers;

use std::time::{Duration, Instant};

use client::Client;
use servers::Server;

/// Matches the published benchmarks of the brokers that we compare with.
const CONNECTIONS: usize = 50;
const IN_FLIGHT: u16 = 20;
const PAYLOAD_BYTES: usize = 256;
/// Concurrent connection attempts; more would only wait in the kernel's queue.
const CONNECTING_MAX: usize = 64;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    let number = |i: usize, default: u64| args.get(i).map_or(default, |a| a.parse().expect("a number"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    match args.first().map(String::as_str) {
        None | Some("publish") => runtime.block_on(publish(number(1, 5), number(2, 3))),
        Some("connections") => runtime.block_on(connections(number(1, 10_000) as usize)),
        Some(other) => panic!("{other:?}: publish or connections"),
    }
}

async fn publish(seconds: u64, rounds: u64) {
    let mut results: Vec<(&str, Vec<[f64; 2]>)> = servers::ALL.iter().map(|name| (*name, Vec::new())).collect();
    for round in 1..=rounds {
        for (name, results) in &mut results {
            let Some(server) = Server::start(name).await else { continue };
            if *name == "nats-sub" {
                Client::leave_subscription(server.address, "devices/#").await;
            }
            flood(&server, Duration::from_secs(1)).await;
            let before = server.cpu_us();
            let (acknowledged, took) = flood(&server, Duration::from_secs(seconds)).await;
            let cpu_us = (server.cpu_us() - before) as f64 / acknowledged as f64;
            let rate = acknowledged as f64 / took.as_secs_f64();
            println!("round {round}: {name:10} {rate:9.0}/s  {cpu_us:6.1} us CPU each");
            results.push([rate, cpu_us]);
        }
    }
    let medians = |results: &[[f64; 2]]| {
        [0, 1].map(|column| {
            let mut values: Vec<_> = results.iter().map(|result| result[column]).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        })
    };
    let [rate, cpu_us] = medians(&results[0].1);
    for (name, results) in &results[1..] {
        if results.is_empty() {
            println!("| MQTT against {name}: left out, because there is no such program | | | |");
            continue;
        }
        let [their_rate, their_cpu_us] = medians(results);
        let (what, ratios) =
            (format!("MQTT, QoS 1, 256 B, against {name}"), [rate / their_rate, cpu_us / their_cpu_us]);
        println!("| {what}: messages/s | {rate:.0} | {their_rate:.0} | {:.2} |", ratios[0]);
        println!("| the same, CPU per message, µs | {cpu_us:.2} | {their_cpu_us:.2} | {:.2} |", ratios[1]);
    }
}

/// Publishes for `time` and returns the acknowledged count and the elapsed time.
async fn flood(server: &Server, time: Duration) -> (u64, Duration) {
    let mut clients = Vec::new();
    for i in 0..CONNECTIONS {
        clients.push(Client::connect(server.address, &format!("flood-{i}")).await);
    }
    let begun = Instant::now();
    let until = begun + time;
    let work = clients.into_iter().enumerate().map(|(i, mut client)| async move {
        client.flood(&format!("devices/dev-{i}/reading"), PAYLOAD_BYTES, IN_FLIGHT, until).await
    });
    let counts = futures_util::future::join_all(work).await;
    (counts.iter().sum(), begun.elapsed())
}

async fn connections(number: usize) {
    tidegate_common::sys::limits::raise_open_files(number as u64 + 1000).unwrap();
    let server = Server::start("tidegate").await.unwrap();
    let alone_kb = server.resident_kb();
    let address = server.address;
    let begun = Instant::now();
    let mut clients: Vec<Client> = Vec::with_capacity(number);
    while clients.len() < number {
        let next = clients.len()..number.min(clients.len() + CONNECTING_MAX);
        let some = next.map(|i| async move { Client::connect(address, &format!("idle-{i}")).await });
        clients.extend(futures_util::future::join_all(some).await);
    }
    println!("{number} connections in {:.1} s", begun.elapsed().as_secs_f64());
    tokio::time::sleep(Duration::from_secs(3)).await;
    let idle_kb = server.resident_kb();
    println!(
        "resident: {:.1} MB alone, {:.1} MB with {number} idle connections ({:.1} KB each)",
        alone_kb as f64 / 1e3,
        idle_kb as f64 / 1e3,
        (idle_kb - alone_kb) as f64 / number as f64
    );
    let begun = Instant::now() + Duration::from_millis(200);
    let seconds = 20;
    let work = clients.into_iter().enumerate().map(|(i, mut client)| async move {
        let phase = Duration::from_micros((i as u64 * 1_000_000) / number as u64);
        client.paced(&format!("devices/dev-{i}/reading"), PAYLOAD_BYTES, begun + phase, seconds).await
    });
    let latencies: Vec<(Duration, Duration)> =
        futures_util::future::join_all(work).await.into_iter().flatten().collect();
    assert_eq!(latencies.len(), number * seconds as usize, "a publish was not acknowledged");
    show("PUBACK after PUBLISH", latencies.iter().map(|l| l.0).collect());
    show("PUBACK after it was due", latencies.iter().map(|l| l.1).collect());
    println!("resident {:.1} MB", server.resident_kb() as f64 / 1e3);
}

fn show(what: &str, mut latencies: Vec<Duration>) {
    latencies.sort_unstable();
    let at = |q: f64| latencies[((latencies.len() - 1) as f64 * q) as usize];
    println!(
        "{what}: p50 {:?}, p99 {:?}, p99.9 {:?}, max {:?} of {}",
        at(0.5),
        at(0.99),
        at(0.999),
        at(1.0),
        latencies.len()
    );
}
