//! Simulates gateways for `run.py` and `aged.py`, which pass [`Settings`] as JSON and then one command per line:
//!
//! - `join N` joins gateways until there are N.
//! - `start N` connects gateways until N run.
//! - `count` prints the events that were accepted and confirmed, and the gateways that are connected.
//! - `quiet` stops accepting events.
//! - `event N DEVICE TIME DATA` gives gateway N an event, and prints nothing. It needs an `events_per_minute` of 0.

#![allow(clippy::unwrap_used)] // benchmarks fail by panicking

mod gateway;
mod join;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use futures_util::{StreamExt as _, stream};
use serde::Deserialize;

use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::tls;
use tidegate_common::sys::limits::raise_open_files;
use tidegate_common::sys::tasks::{self, Tasks};
use tidegate_downlink::link::ControlLinkMetrics;
use tidegate_pulsar::wire::Multiplexer;

/// Number of gateways that join at the same time.
const JOINS: usize = 8;

#[derive(Deserialize)]
pub struct Settings {
    join_token: String,
    ca_file: PathBuf,
    api_port: u16,
    brokers: Vec<String>,
    tenant: String,
    lane: String,
    partitions: u32,
    events_per_minute: u64,
    /// Number of gateways that share their connections. Above 1, they use `shared_token` instead of their own.
    per_connection: usize,
    shared_token: String,
}

pub struct Fleet {
    settings: Settings,
    tasks: Tasks,
    metrics: ControlLinkMetrics,
    accepted: AtomicU64,
    confirmed: AtomicU64,
    is_quiet: AtomicBool,
}

#[tokio::main]
async fn main() {
    raise_open_files(1 << 20).unwrap();
    let fleet = Arc::new(Fleet {
        settings: serde_json::from_str(&std::env::args().nth(1).unwrap()).unwrap(),
        tasks: Tasks::new(),
        metrics: ControlLinkMetrics::new(&Metrics::default()),
        accepted: AtomicU64::new(0),
        confirmed: AtomicU64::new(0),
        is_quiet: AtomicBool::new(false),
    });
    let tls = tls::client(Some(&fleet.settings.ca_file)).unwrap();
    let mut joined = Vec::new();
    let mut links: Vec<Arc<gateway::Gateway>> = Vec::new();
    for line in std::io::stdin().lines().map(Result::unwrap) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["join", count] => {
                let join = |number| {
                    let (fleet, tls) = (fleet.clone(), tls.clone());
                    tasks::spawn_for_result(&tokio::runtime::Handle::current(), async move {
                        join::join(&fleet.settings, tls, number).await
                    })
                };
                let joins = stream::iter(joined.len()..count.parse().unwrap()).map(join).buffered(JOINS);
                joined.extend(joins.map(Result::unwrap).collect::<Vec<_>>().await);
            }
            ["start", count] => {
                // A real gateway learns the fleet's present size when it renews.
                let retry_min_ms = joined.last().unwrap().1.retry_min_ms;
                for group in joined[links.len()..count.parse().unwrap()].chunks(fleet.settings.per_connection) {
                    let multiplexer = Multiplexer::new(&fleet.tasks);
                    links.extend(group.iter().map(|member| gateway::start(&fleet, member, retry_min_ms, &multiplexer)));
                }
            }
            ["event", number, device, time, data] => {
                let event = gateway::Event { device: device.to_owned(), time: time.to_owned(), data: data.to_owned() };
                links[number.parse::<usize>().unwrap()].ingest(event).await;
                continue;
            }
            ["quiet"] => fleet.is_quiet.store(true, Relaxed),
            ["count"] => {}
            _ => panic!("unknown command {line}"),
        }
        let connected = links.iter().filter(|gateway| gateway.is_connected()).count();
        let error = links.iter().find_map(|gateway| gateway.error());
        let (accepted, confirmed) = (fleet.accepted.load(Relaxed), fleet.confirmed.load(Relaxed));
        let counts =
            serde_json::json!({ "accepted": accepted, "confirmed": confirmed, "connected": connected, "error": error });
        println!("{counts}");
    }
}
