//! Tests one control process and three workers, while they, the database and the broker are killed. Each accepted event
//! must be stored once, and charts, silences, exports and the backup must stay whole.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::history::{HOUR_MS, eventually, now_ms, time_range};
use crate::support::broker::Broker;
use crate::support::files::read_events;
use crate::support::joining::start_gateway;
use crate::support::lane_producer::PARTITIONS;
use crate::support::postgres::Postgres;
use crate::support::process::{Tidegate, run_with_env};
use crate::support::random::Random;
use crate::support::server::Server;
use crate::support::{binary, size, web};
use tidegate_common::event::Timestamp;
use tidegate_pulsar::murmur;

/// Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(120);

const WORKERS: u64 = 3;
/// There is one gateway for each partition.
const GATEWAYS: u64 = PARTITIONS as u64;

/// Each gateway gets this many requests per round, and the fault comes between the first and the last.
const REQUESTS: u64 = 10;
const REQUEST_PAUSE_MS: u64 = 100;

const STORED: &str = r#"tidegate_cloud_stored_total{lane="telemetry",sink="postgres"}"#;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillControl,
    KillWorker,
    KillDatabase,
    KillBroker,
    /// Any process is paused, as in a VM migration, and loses its partitions when the broker restarts.
    Pause,
    /// Any process is shut down.
    Stop,
}

struct Installation {
    gateways: Vec<Tidegate>,
    workers: Vec<Tidegate>,
    control: Server,
    database: Postgres,
    broker: Broker,
    dir: TempDir,
    /// Each gateway has accepted the events from 0 up to this number. Event `n` has the value `n`.
    posted: u64,
    /// The start of the hour in which all events lie, one millisecond apart.
    start_ms: i64,
    silences: usize,
}

#[test]
#[ignore = "needs PostgreSQL"]
fn control_process_and_three_workers_lose_nothing_through_kills() {
    let mut random = Random::from_environment();
    let mut site = Installation::start();
    site.post_during(|_| {});
    site.wait_stored();
    for worker in &site.workers {
        worker.wait_metric(STORED, site.posted as f64);
    }
    site.wait_backup();

    for fault in faults(&mut random) {
        println!("{fault:?} after {} events", GATEWAYS * site.posted);
        site.add_silence();
        site.post_during(|site| {
            std::thread::sleep(Duration::from_millis(random.below(REQUESTS * REQUEST_PAUSE_MS)));
            site.cause(fault, &mut random);
        });
    }
    site.assert_whole();
    eventually("an audit that passes", || site.control.cli(&["audit"]).0 == 0);

    site.restore_control();
    site.post_during(|_| {});
    site.assert_whole();
}

/// Returns every kind of fault. At the long size, 30 of them kill a cloud process.
fn faults(random: &mut Random) -> Vec<Fault> {
    let mut faults = [Fault::KillWorker, Fault::KillControl, Fault::KillWorker].repeat(size(1, 10));
    for other in [Fault::KillDatabase, Fault::KillBroker, Fault::Pause, Fault::Stop].repeat(size(1, 2)) {
        let index = random.below(faults.len() as u64) as usize;
        faults.insert(index, other);
    }
    faults
}

impl Installation {
    /// Returns once each process stores one partition.
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let is_long = size(false, true);
        let broker = if is_long { Broker::pulsar() } else { Broker::start() };
        let database = Postgres::start();
        let backup = dir.path().join("backup");
        fs::create_dir(&backup).unwrap();
        let backup = format!("{backup:?}");
        let sinks = database.sink().parse::<toml::Table>().unwrap()["sink"].to_string();
        let keys = [("sink", sinks.as_str()), ("backup.dir", backup.as_str()), ("backup.interval", "\"1s\"")];
        let mut control = Server::on_open_broker(&broker, &keys);
        let mut workers: Vec<_> =
            (0..WORKERS).map(|n| start_worker(&control, &dir.path().join(format!("worker-{n}")))).collect();

        let has_one_partition = |status: &Value| status["ready"] == true && status["lanes"][0]["elsewhere"] == WORKERS;
        for worker in &mut workers {
            worker.wait_ready(PATIENCE);
        }
        for worker in &mut workers {
            worker.wait_for("to store one partition", PATIENCE, |worker| {
                worker.get("/v1/status").is_some_and(|status| has_one_partition(&status))
            });
        }
        control.wait_until("/v1/status", |status| has_one_partition(status) && status["control"]["reading"] == false);

        let token = control.join_token(&[]);
        let mut gateways = Vec::new();
        for id in gateway_ids() {
            let gateway_dir = dir.path().join(&id);
            let config = format!("[gateway]\nid = {id:?}\ndata_dir = {:?}\n", gateway_dir.join("data"));
            let mut gateway = start_gateway(&gateway_dir, &config, &token);
            gateway.wait_ready(PATIENCE);
            gateways.push(gateway);
        }
        let start_ms = (now_ms() / HOUR_MS - 2) * HOUR_MS;
        Self { gateways, workers, control, database, broker, dir, posted: 0, start_ms, silences: 0 }
    }

    /// Posts the next events to all gateways while `action` runs.
    fn post_during(&mut self, action: impl FnOnce(&mut Self)) {
        let batch: u64 = size(30, 200);
        let first = self.posted;
        let start_ms = self.start_ms;
        let urls: Vec<String> = self.gateways.iter().map(Tidegate::url).collect();
        std::thread::scope(|scope| {
            for url in &urls {
                scope.spawn(move || {
                    for request in 0..REQUESTS {
                        let from = first + request * batch;
                        post(url, start_ms, from..from + batch);
                        std::thread::sleep(Duration::from_millis(REQUEST_PAUSE_MS));
                    }
                });
            }
            action(self);
        });
        self.posted += REQUESTS * batch;
    }

    /// Returns once all processes store again, so that the next fault interrupts their work too.
    fn cause(&mut self, fault: Fault, random: &mut Random) {
        let away = Duration::from_millis(random.below(2500));
        let any = self.workers.get_mut(random.below(WORKERS + 1) as usize).unwrap_or(&mut self.control.process);
        match fault {
            Fault::KillControl => {
                self.control.kill9();
                let backup = self.dir.path().join("backup");
                let env = [("TIDEGATE_PASSPHRASE", self.control.passphrase())];
                let (_, out, err) = run_with_env(binary(), &env, &["backup", "verify", backup.to_str().unwrap()]);
                assert!(out.contains("The backup is intact"), "{out}{err}");
                self.control.restart();
            }
            Fault::KillWorker => {
                let worker = &mut self.workers[random.below(WORKERS) as usize];
                worker.kill9();
                std::thread::sleep(away);
                worker.restart();
            }
            Fault::KillDatabase => {
                self.database.crash();
                self.database.restart();
            }
            Fault::KillBroker => {
                self.broker.kill9();
                self.broker.restart();
            }
            Fault::Pause => {
                any.signal("STOP");
                self.broker.kill9();
                self.broker.restart();
                std::thread::sleep(Duration::from_secs(3) + away);
                any.signal("CONT");
            }
            Fault::Stop => {
                assert_eq!(any.terminate(PATIENCE), Some(0), "{}", any.log_tail());
                assert!(!any.log().contains("some tasks did not stop in time"), "{}", any.log_tail());
                std::thread::sleep(away);
                any.restart();
            }
        }
        self.control.wait_until("/readyz", |page| page["status"] == "ready");
        for worker in &mut self.workers {
            worker.wait_ready(PATIENCE);
        }
        for gateway in &mut self.gateways {
            gateway.wait_drained(3 * PATIENCE);
        }
    }

    fn add_silence(&mut self) {
        self.assert_silences();
        self.silences += 1;
        let device = format!("repaired-{}", self.silences);
        self.control.succeed(&["alerts", "silence", "*", "--device", &device, "--for", "1d"]);
    }

    fn assert_silences(&mut self) {
        let silences = Some(self.silences);
        self.control.wait_until("/v1/alerts", |alerts| alerts["silences"].as_array().map(Vec::len) == silences);
    }

    fn wait_stored(&mut self) {
        let events = GATEWAYS * self.posted;
        for sink in ["postgres", "history"] {
            let path = format!("/v1/audit?sink={sink}");
            let audit = self.control.wait_until(&path, |audit| audit["totals"]["delivered"] == events);
            let totals = ["acknowledged", "missing", "reported_lost", "order_violations"];
            assert_eq!(totals.map(|key| audit["totals"][key].as_u64()), [events, 0, 0, 0].map(Some), "{audit:#}");
        }
    }

    fn wait_backup(&mut self) {
        let asked_ms = now_ms();
        self.control.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(asked_ms));
    }

    fn assert_whole(&mut self) {
        self.wait_stored();
        let events = GATEWAYS * self.posted;
        let rows = "select count(*), count(distinct (gateway, data->>'n')), min(seq), max(seq) from events";
        assert_eq!(self.database.sql(rows), format!("{events}|{events}|1|{}", self.posted));
        assert_eq!(self.database.sql("select count(*) from events_rejected"), "0");
        self.assert_silences();
        for id in gateway_ids() {
            self.assert_chart(&id);
            self.assert_export(&id);
        }
    }

    fn assert_chart(&mut self, gateway: &str) {
        let posted = self.posted;
        let range = time_range(&(self.start_ms..self.start_ms + HOUR_MS));
        let path = format!("/v1/series?gateway={gateway}&device=meter&{range}");
        let chart = self.control.wait_until(&path, |chart| chart["series"][0]["number"] == (posted - 1) as f64);
        assert_eq!(chart["series"][0]["readings"], posted, "{chart}");
    }

    fn assert_export(&self, gateway: &str) {
        let lines = self.control.succeed(&["export", "--gateway", gateway, "--from", "1d", "--format", "ndjson"]);
        let value = |line: &str| serde_json::from_str::<Value>(line).unwrap()["data"]["n"].as_u64().unwrap();
        let mut values: Vec<u64> = lines.lines().map(value).collect();
        values.sort_unstable();
        assert!(values.iter().copied().eq(0..self.posted), "{gateway}: {} of {} events", values.len(), self.posted);
    }

    /// Replaces all files of the control process by its backup, while the workers keep running.
    fn restore_control(&mut self) {
        self.wait_backup();
        self.control.kill9();
        fs::remove_dir_all(self.control.dir()).unwrap();
        let backup = self.dir.path().join("backup");
        let line = ["restore", backup.to_str().unwrap(), "--dir", self.control.dir().to_str().unwrap()];
        let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", self.control.passphrase())], &line);
        assert_eq!(code, 0, "{out}{err}");
        // After its start, the process would fill any gap from the broker.
        let restored = read_events(&self.control.path("data/history/events/telemetry")).unwrap();
        assert_eq!(restored.len() as u64, GATEWAYS * self.posted);
        self.control.restart();
    }
}

/// Starts a worker with a copy of the files of `control`, and without TLS.
fn start_worker(control: &Server, dir: &Path) -> Tidegate {
    fs::create_dir_all(dir.join("cloud")).unwrap();
    for file in ["bundle.json", "cloud/join.secret"] {
        fs::copy(control.path(file), dir.join(file)).unwrap();
    }
    let mut config: toml::Table = fs::read_to_string(control.config()).unwrap().parse().unwrap();
    config.retain(|section, _| matches!(section, "pulsar" | "join" | "lane" | "sink"));
    let config = format!("[cloud]\nrole = \"worker\"\ndata_dir = {:?}\n\n{config}", dir.join("data"));
    Tidegate::start(binary(), "cloud", dir, &config)
}

/// Returns an ID for each partition.
fn gateway_ids() -> impl Iterator<Item = String> {
    (0..PARTITIONS).map(|partition| {
        let mut ids = (0..100).map(|n| format!("gw-{n}"));
        ids.find(|id| murmur::java(id.as_bytes()) % PARTITIONS == partition).unwrap()
    })
}

/// Posts the events with these numbers to a gateway, and retries until they are accepted.
fn post(url: &str, start_ms: i64, numbers: Range<u64>) {
    let event = |n: u64| {
        json!({
            "specversion": "1.0", "id": n.to_string(), "source": "/plant", "type": "reading", "subject": "meter",
            "time": Timestamp::from_unix_ms(start_ms + n.cast_signed()).to_string(), "data": { "n": n },
        })
    };
    let body = Value::Array(numbers.map(event).collect()).to_string();
    eventually("the gateway to accept the events", || {
        let request = web::post(format!("{url}/v1/events"));
        let answer = request.header("content-type", "application/cloudevents-batch+json").send(&body);
        answer.is_ok_and(|answer| answer.status() == 202)
    });
}
