//! Test setup with one broker, one cloud and many gateways, plus timing of each stage.

use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use tidegate_common::sys::limits::raise_open_files;
use tidegate_pulsar::names;

use crate::support::broker::{Broker, Options};
use crate::support::resource_usage::{self, Usage};
use crate::support::simulated_gateway::{FleetSettings, SimulatedGateway};
use crate::support::site::CloudOptions;
use crate::support::site::Site;

const TENANT: &str = "fleet";

/// Timeout for any step, generous enough for a shared machine.
const PATIENCE: Duration = Duration::from_secs(600);

/// Polling interval for the cloud's API.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Twice the gateways' connections, because both ends may be under the same limit.
const OPEN_FILES: u64 = 20_000;

pub struct SimulatedFleet {
    gateways: Vec<SimulatedGateway>,
    site: Site,
    _disks: TempDir,
}

/// Resource usage at the start of a stage.
pub struct Stage {
    name: &'static str,
    at: Instant,
    broker: Usage,
    cloud: Usage,
    gateways: Usage,
}

/// Timing of one push, measured from its request.
pub struct Push {
    id: &'static str,
    max_batch: usize,
    at: Instant,
    /// Time until the cloud answered the request.
    answered: Duration,
}

impl SimulatedFleet {
    pub fn start(fleet: usize, confirm: u64) -> Self {
        raise_open_files(OPEN_FILES).unwrap();
        // Each topic of a broker takes tens of kilobytes, and a gateway has two.
        let heap = if fleet > 200 { Some("2g") } else { None };
        let broker = Broker::start_with(Options { heap, ..Options::default() });
        let site = Site::with_cloud(broker, TENANT, CloudOptions::default());
        // Use memory, because a real fleet does not share one disk.
        let memory = Path::new("/dev/shm");
        let mut disks = tempfile::Builder::new();
        let disks = disks.prefix("tidegate-fleet-");
        let disks = if memory.is_dir() { disks.tempdir_in(memory) } else { disks.tempdir() }.unwrap();
        let downlink = format!("[downlink]\ntrial_timeout = \"{confirm}s\"\nhealth_command = [\"/bin/true\"]\n");
        let token = site.admission().token(&[]);
        let settings = FleetSettings::new(site.broker.service_url(), TENANT, downlink, disks.path());
        let gateways = (0..fleet).map(|n| SimulatedGateway::new(&format!("gw-{n:05}"), &settings, &token)).collect();
        println!("{fleet} gateways, their disks in {}", disks.path().display());
        Self { gateways, site, _disks: disks }
    }

    pub fn start_gateways(&mut self, which: Range<usize>) {
        tokio::task::block_in_place(|| self.gateways[which].iter_mut().for_each(SimulatedGateway::start));
    }

    pub async fn stop_gateways(&mut self, which: Range<usize>) {
        futures_util::future::join_all(self.gateways[which].iter_mut().map(SimulatedGateway::stop)).await;
    }

    pub fn begin(&self, name: &'static str) -> Stage {
        let [broker, cloud, gateways] = self.usage();
        Stage { name, at: Instant::now(), broker, cloud, gateways }
    }

    fn usage(&self) -> [Usage; 3] {
        [self.site.broker.pid(), self.site.clouds[0].pid().unwrap(), std::process::id()].map(Usage::of)
    }

    /// Prints the duration and resource usage of a stage.
    pub fn end(&self, stage: Stage) {
        let [broker, cloud, gateways] = self.usage();
        let Stage { name, at, broker: b, cloud: c, gateways: g } = stage;
        println!("{name}: {:.1} s, load {:.0}", at.elapsed().as_secs_f64(), resource_usage::average());
        for (who, now, before) in [("broker", broker, b), ("cloud", cloud, c), ("all gateways", gateways, g)] {
            println!(
                "    {who}: {:.1} s of processor, {} MB, {} connections",
                now.cpu_s - before.cpu_s,
                now.rss_mb,
                now.connections
            );
        }
    }

    /// Waits until `wanted` gateways have reported to the cloud.
    pub async fn wait_present(&mut self, wanted: usize) {
        self.wait("/v1/status", |status| status["control"]["gateways"] == json!(wanted)).await;
        let topics = self.site.broker.admin("GET", &format!("persistent/{TENANT}/control"), "");
        let topics: Vec<String> = serde_json::from_str(&topics).unwrap();
        println!("topics of the gateways: {}", topics.len());
    }

    /// Prints the size of the shared topics.
    pub fn print_topics(&self) {
        for topic in
            [names::Shard::FIRST.reports_topic(TENANT), names::rollouts_topic(TENANT), names::documents_topic(TENANT)]
        {
            let path = topic.replace("persistent://", "persistent/");
            let stats: Value =
                serde_json::from_str(&self.site.broker.admin("GET", &format!("{path}/stats"), "")).unwrap();
            println!("{topic}: {} messages, {} bytes", stats["msgInCounter"], stats["storageSize"]);
        }
    }

    /// Pushes a document with this `http.max_batch` to all gateways.
    pub fn push(&self, id: &'static str, max_batch: usize, plan: &Value) -> Push {
        let text = format!("[http]\nmax_batch = {max_batch}\n[document]\nversion = {max_batch}\n");
        let at = Instant::now();
        let (status, answer) = tokio::task::block_in_place(|| {
            let document = self.site.store(0, &text);
            let request = json!({ "id": id, "document": document, "all": true, "plan": plan, "start": true });
            self.site.request(0, "POST", "/v1/rollouts", &request.to_string())
        });
        assert_eq!(status, 201, "{answer:#}");
        Push { id, max_batch, at, answered: at.elapsed() }
    }

    /// Restarts the timing of an earlier push.
    pub fn now(&self, id: &'static str, max_batch: usize) -> Push {
        Push { id, max_batch, at: Instant::now(), answered: Duration::ZERO }
    }

    async fn wait(&mut self, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let begun = Instant::now();
        loop {
            let answer = tokio::task::block_in_place(|| self.site.clouds[0].get(path)).unwrap_or_default();
            if wanted(&answer) {
                return answer;
            }
            assert_eq!(self.site.clouds[0].exited(), None, "the server ended\n{}", self.site.clouds[0].log_tail());
            let links =
                self.gateways.iter().filter(|g| g.runs()).take(3).map(SimulatedGateway::link).collect::<Vec<_>>();
            assert!(begun.elapsed() < PATIENCE, "{path}: {answer:#}\n{links:#?}\n{}", self.site.clouds[0].log_tail());
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Waits until the rollout satisfies `wanted` and returns it. Prints when the cloud counted 99 % and 100 % of `of`
    /// successes.
    pub async fn wait_rollout(&mut self, push: &Push, of: usize, wanted: impl Fn(&Value) -> bool) -> Value {
        let counted = Cell::new([None; 2]);
        let path = format!("/v1/rollouts/{}", push.id);
        let seen = self.wait(&path, |rollout| {
            let succeeded = rollout["succeeded"].as_u64().and_then(|n| usize::try_from(n).ok()).unwrap_or(0);
            let [most, all] = counted.get();
            let after = |enough: bool| enough.then(|| push.at.elapsed());
            counted.set([most.or(after(succeeded * 100 >= of * 99)), all.or(after(succeeded >= of))]);
            rollout.get("stage").is_some() && wanted(rollout)
        });
        let seen = seen.await;
        let [most, all] =
            counted.get().map(|d| d.map_or_else(|| "-".to_owned(), |d| format!("{:.2} s", d.as_secs_f64())));
        println!("push {:?}, as the server counts: 99 % after {most}, all after {all}", push.id);
        seen
    }

    /// Waits until all gateways run the document of this version, as the cloud sees it, and nothing is outstanding.
    pub async fn wait_settled(&mut self, version: usize) {
        let begun = Instant::now();
        for n in 0..self.gateways.len() {
            let path = format!("/v1/gateways/{}", self.gateways[n].name);
            let is_so = |gateway: &Value| {
                gateway["committed"]["version"] == json!(version) && gateway["assignment"]["outstanding"] != json!(true)
            };
            self.wait(&path, is_so).await;
        }
        println!("all run version {version} {:.1} s later", begun.elapsed().as_secs_f64());
        let first = &self.gateways[0];
        assert_eq!(first.record().candidate, None, "{}", first.name);
    }

    pub fn tried(&self, push: &Push) -> usize {
        self.gateways.iter().filter(|g| g.seen.tried(push.max_batch).is_some()).count()
    }

    pub fn kept(&self, push: &Push) -> usize {
        self.gateways.iter().filter(|g| g.seen.kept(push.max_batch).is_some()).count()
    }

    /// Prints how long after the request the gateways started their trial and committed.
    pub fn print_timing(&self, push: &Push) {
        println!("push {:?}: the request was answered after {:.2} s", push.id, push.answered.as_secs_f64());
        let of = |at: fn(&SimulatedGateway, usize) -> Option<Instant>| {
            let mut all: Vec<Duration> =
                self.gateways.iter().filter_map(|g| at(g, push.max_batch)?.checked_duration_since(push.at)).collect();
            all.sort_unstable();
            all
        };
        for (what, all) in [("on trial", of(|g, b| g.seen.tried(b))), ("committed", of(|g, b| g.seen.kept(b)))] {
            let after = |percent: usize| {
                let i = (all.len() * percent).div_ceil(100).saturating_sub(1);
                all.get(i).map_or_else(|| "-".to_owned(), |d| format!("{:.2} s", d.as_secs_f64()))
            };
            println!(
                "    {what}: {} gateways, the first after {}, half after {}, 99 % after {}, all after {}",
                all.len(),
                after(0),
                after(50),
                after(99),
                after(100)
            );
        }
    }
}

/// Returns a plan with waves of `shares` percent that waits for all gateways and tolerates 5 % failures.
pub fn plan(shares: &[u32]) -> Value {
    let wave = |share: &u32| json!({ "share_ppm": share * 10_000, "soak_ms": 0, "approval": false });
    json!({
        "waves": shares.iter().map(wave).collect::<Vec<_>>(),
        "failures_max": 100,
        "failures_share_max_ppm": 50_000,
        "successes_share_min_ppm": 1_000_000,
        "on_failure": "abort",
    })
}
