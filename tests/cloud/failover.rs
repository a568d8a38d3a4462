//! Tests two cloud processes with one database while processes, database and broker are killed. Each accepted event
//! must be in the database once.
//!
//! `TIDEGATE_TEST_PAIR_EVENTS=5000000 deploy/test.sh --all two_cloud_processes` is the long version.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, files_in};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::{Tidegate, run};
use crate::support::random::Random;
use crate::support::setup;
use serde_json::{Value, json};

const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");

const EVENTS_IN_CI: u64 = 200_000;

/// Events in one request.
const BATCH: u64 = 1000;

/// Maximum time for the standby to take over a lane after a kill. Allows for load from other tests.
const TAKEOVER_MAX: Duration = Duration::from_secs(20);

/// Returns whether the process is the standby, or `None` if it does not respond yet.
fn stands_by(cloud: &Cloud) -> Option<bool> {
    cloud.get("/v1/status")?["lanes"][0]["standby"].as_bool()
}

/// Two processes of the same configuration.
struct Pair([Cloud; 2]);

impl Pair {
    fn standby(&self) -> [Option<bool>; 2] {
        self.0.each_ref().map(stands_by)
    }

    /// Waits until one process is the standby and returns the index of the other.
    fn storing(&self) -> usize {
        let begun = Instant::now();
        loop {
            match self.standby() {
                [Some(false), Some(true)] => return 0,
                [Some(true), Some(false)] => return 1,
                other => assert!(begun.elapsed() < 3 * TAKEOVER_MAX, "{other:?}"),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills the active process, waits for the takeover and restarts it. Returns the takeover time.
    fn take_over(&mut self) -> Duration {
        let storing = self.storing();
        self.0[storing].kill9();
        let begun = Instant::now();
        while self.standby()[1 - storing] != Some(false) {
            assert!(begun.elapsed() < TAKEOVER_MAX, "nobody has taken over");
            std::thread::sleep(Duration::from_millis(50));
        }
        let took = begun.elapsed();
        self.0[storing].restart();
        took
    }

    /// Freezes the active process, as a VM migration does, until the database drops it. When it resumes, the standby
    /// has taken over and the broker is still sending to both.
    fn freeze(&self, database: &Postgres) {
        let storing = self.storing();
        self.0[storing].signal("STOP");
        std::thread::sleep(Duration::from_millis(700));
        database.sql("select pg_terminate_backend(pid) from pg_stat_activity where pid <> pg_backend_pid() and backend_type = 'client backend'");
        let begun = Instant::now();
        while stands_by(&self.0[1 - storing]) != Some(false) {
            assert!(begun.elapsed() < TAKEOVER_MAX, "nobody has taken over");
            std::thread::sleep(Duration::from_millis(50));
        }
        std::thread::sleep(Duration::from_millis(300));
        self.0[storing].signal("CONT");
    }
}

/// Posts events to the gateway, retrying until each is accepted.
fn post(url: &str, events: u64, next: &AtomicU64) {
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    loop {
        let from = next.fetch_add(BATCH, Ordering::Relaxed);
        if from >= events {
            return;
        }
        let event = |n: u64| {
            json!({
                "specversion": "1.0", "id": n.to_string(), "source": "/pair", "type": "reading",
                "subject": format!("device-{}", n % 97), "data": { "n": n },
            })
        };
        let body = Value::Array((from..events.min(from + BATCH)).map(event).collect()).to_string();
        let is_taken = || {
            let request = agent.post(format!("{url}/v1/events"));
            let answer = request.header("content-type", "application/cloudevents-batch+json").send(&body);
            answer.is_ok_and(|answer| answer.status() == 202)
        };
        while !is_taken() {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn two_cloud_processes_store_each_event_once_across_kills() {
    let events = crate::support::setting("TIDEGATE_TEST_PAIR_EVENTS", EVENTS_IN_CI);
    let mut random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut database) = (Broker::start(), Postgres::start());
    setup::provision(Path::new(BINARY), dir.path(), &broker, 4);
    let cloud =
        |name| Cloud::start_second(&broker, "tidegate", &["telemetry"], &dir.path().join(name), &database.sink());
    let mut pair = Pair([cloud("a"), cloud("b")]);
    let mut edge = Tidegate::start(Path::new(BINARY), "edge", dir.path(), &setup::edge_toml(dir.path(), &broker));
    edge.wait_ready(Duration::from_secs(60));
    pair.storing();

    let (next, url, begun) = (AtomicU64::new(0), edge.url(), Instant::now());
    let (mut kills, mut slowest) = (0, Duration::ZERO);
    std::thread::scope(|scope| {
        let posts = [(); 2].map(|()| scope.spawn(|| post(&url, events, &next)));
        // Every kind of fault once, then random faults while events remain.
        for fault in 0.. {
            match if fault < 5 { fault } else { random.below(12) } {
                1 => {
                    database.crash();
                    database.restart();
                }
                2 => {
                    broker.kill9();
                    broker.restart();
                }
                3 => pair.freeze(&database),
                _ => slowest = slowest.max(pair.take_over()),
            }
            kills += 1;
            let is_done = posts.iter().all(std::thread::ScopedJoinHandle::is_finished) && edge.backlog() == Some(0);
            if fault >= 4 && is_done {
                break;
            }
            std::thread::sleep(Duration::from_millis(random.below(2000)));
        }
    });
    let count = || database.sql("select count(*) from events").parse::<u64>().unwrap();
    let end = Instant::now() + Duration::from_secs(60 + events / 2000);
    while count() < events {
        if Instant::now() >= end {
            let said = pair.0.each_ref().map(|cloud| (cloud.get("/v1/status"), cloud.log()));
            panic!("{} of {events} rows\n{said:#?}", count());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    println!("{events} events, {kills} kills, {:?}; the slowest takeover took {slowest:?}", begun.elapsed());

    let whole = "select count(*), count(distinct (data->>'n')::bigint), min(seq), max(seq) from events";
    assert_eq!(database.sql(whole), format!("{events}|{events}|1|{events}"));
    assert_eq!(database.sql("select count(*) from events_rejected"), "0");
    // Both report the same audit: the standby reads the active process's checkpoint.
    for cloud in &mut pair.0 {
        let audit = cloud.wait_delivered(usize::try_from(events).unwrap());
        let totals = &audit["totals"];
        let found = ["acknowledged", "missing", "reported_lost", "order_violations"].map(|key| totals[key].as_u64());
        assert_eq!(found, [Some(events), Some(0), Some(0), Some(0)], "{audit:#}");
        assert_eq!(run(Path::new(BINARY), &["audit", "--cloud", &cloud.url()]).0, 0);
    }
}

/// Starts a process for `service` and `lane` whose file sink uses the shared directory.
fn sharing(dir: &Path, name: &str, service: &str, lane: &str) -> Cloud {
    let own = dir.join(name);
    std::fs::create_dir(&own).unwrap();
    let sink = files_in(&dir.join("events"));
    Cloud::start_at(&format!("service = {service:?}"), "sharing", &[lane], &own, &sink)
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_process_cut_off_from_pulsar_hands_its_lane_to_standby_process() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::shared();
    broker.create_namespace("sharing/telemetry");
    for lane in ["telemetry", "alarms"] {
        broker.create_partitioned_topic(&format!("sharing/telemetry/{lane}"), PARTITIONS);
        let mut gateway = LaneProducer::connect(&broker, "sharing", lane).await;
        for seq in 1..=100 {
            gateway.send(&format!("press-1.00ff00ff00ff00ff.{lane}"), seq).await;
        }
        gateway.flush().await;
    }
    let nowhere = format!("pulsar://127.0.0.1:{}", free_port());
    let mut cut_off = sharing(dir.path(), "cut-off", &nowhere, "telemetry");
    cut_off.wait_for("/v1/status", |status| !status["lanes"][0]["problems"]["topic"].is_null());
    let mut well = sharing(dir.path(), "well", &broker.service_url(), "telemetry");
    well.wait_for("/v1/status", |status| status["lanes"][0]["standby"] == true);
    // Another lane in the same directory does not have to wait.
    let mut other = sharing(dir.path(), "other", &broker.service_url(), "alarms");
    other.wait_delivered(100);
    let begun = Instant::now();
    well.wait_delivered(100);
    println!("taken over after {:?}", begun.elapsed());
    cut_off.wait_for("/v1/status", |status| status["lanes"][0]["standby"] == true);
}
