//! Reports clients that were refused for a [`Limit`]: in the log, the metrics, the status and `tidegate doctor`.
//!
//! The counts belong to the process, like the log, so that code anywhere can report without holding a handle.

use std::collections::VecDeque;
use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::limit::{Limit, LimitInfo, Side};
use super::log_throttle::LogThrottle;
use super::metrics::Metrics;
use crate::sys::blocking::spawn_blocking;
use crate::sys::tasks::Tasks;
use crate::sys::{files, text};

/// Name of the file with a copy of [`summaries`]. `tidegate doctor` reads it if it cannot get the status.
pub const FILE: &str = "refused.json";

/// Number of clients that are remembered per limit.
const CLIENTS_MAX: usize = 8;

/// Maximum length of a client's description, in bytes. Clients choose their own MQTT client IDs.
const CLIENT_BYTES_MAX: usize = 128;

/// Maximum delay before the first refusal for a limit is written to the file.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Interval for writing updated counts. It is long, so that a sustained flood does not wear out flash storage.
const REWRITE_EVERY: Duration = Duration::from_secs(60);

/// One tally per limit, in the order of [`Limit::ALL`].
static TALLIES: LazyLock<Vec<Mutex<Tally>>> = LazyLock::new(|| Limit::ALL.iter().map(|_| Mutex::default()).collect());

/// Wakes the tasks that maintain [`FILE`]. `tidegate standalone` has two.
static REPORTED: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// The refusals for one limit since the process started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RefusalSummary {
    pub limit: String,
    pub what: String,
    pub remedy: String,
    pub count: u64,
    pub last_seconds_ago: u64,
    /// The clients that were refused last, newest first.
    pub clients: Vec<String>,
}

#[derive(Default)]
struct Tally {
    count: u64,
    last: Option<Instant>,
    clients: VecDeque<String>,
    log: LogThrottle,
}

impl Tally {
    /// Returns whether to log this refusal.
    fn add(&mut self, client: &str, count: u64) -> bool {
        self.count = self.count.saturating_add(count);
        self.last = Some(Instant::now());
        let known = self.clients.iter().position(|known| known == client).and_then(|at| self.clients.remove(at));
        self.clients.truncate(CLIENTS_MAX - 1);
        self.clients.push_front(known.unwrap_or_else(|| client.to_owned()));
        self.log.should_log(client)
    }
}

fn tally(limit: Limit) -> MutexGuard<'static, Tally> {
    TALLIES[limit as usize].lock()
}

/// Reports that `client` was refused for `limit`. `client` is a name or an address, and never a secret.
#[cold]
pub fn report(limit: Limit, client: impl Display) {
    report_many(limit, &client.to_string(), 1);
}

/// Reports `count` refusals, like [`report`].
#[cold]
pub fn report_many(limit: Limit, client: &str, count: u64) {
    let client = text::truncate(client, CLIENT_BYTES_MAX);
    let should_log = tally(limit).add(client, count);
    REPORTED.send_replace(());
    if should_log {
        let LimitInfo { name, what, remedy, .. } = limit.info();
        tracing::warn!(limit = name, on = what, client, remedy, "refused a client because a limit is reached");
    }
}

/// Returns a summary for each limit that has refused a client.
pub fn summaries() -> Vec<RefusalSummary> {
    let summary = |limit: &Limit| {
        let tally = tally(*limit);
        let info = limit.info();
        let last = tally.last?;
        Some(RefusalSummary {
            limit: info.name.to_owned(),
            what: info.what.to_owned(),
            remedy: info.remedy.to_owned(),
            count: tally.count,
            last_seconds_ago: last.elapsed().as_secs(),
            clients: tally.clients.iter().cloned().collect(),
        })
    };
    Limit::ALL.iter().filter_map(summary).collect()
}

/// Exports the counts for the limits of `side`, and keeps [`FILE`] in `dir` current until `tasks` stops.
pub fn start(tasks: &Tasks, side: Side, dir: &Path, metrics: &Metrics) {
    metrics.register(|registry| registry.register_collector(Box::new(RefusalMetrics(side))));
    let stopping = tasks.stopping().clone();
    let work = maintain_file(dir.join(FILE));
    tasks.spawn_contained("refusals", async move {
        stopping.run_until_cancelled(work).await;
    });
}

async fn maintain_file(path: PathBuf) {
    // Delete the file of the previous run, whose limits may have changed. If that fails, `doctor` ignores old entries.
    let _ = files::remove_if_exists(&path);
    let mut written = (0, 0);
    let mut written_at = Instant::now();
    let mut reported = REPORTED.subscribe();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        reported.mark_unchanged();
        let all = summaries();
        let state = (all.len(), all.iter().fold(0_u64, |sum, summary| sum.wrapping_add(summary.count)));
        if state == written {
            let _ = reported.changed().await;
            continue;
        }
        if let Some(left) = REWRITE_EVERY.checked_sub(written_at.elapsed()).filter(|_| state.0 == written.0) {
            let _ = tokio::time::timeout(left, reported.changed()).await;
            continue;
        }
        written = state;
        written_at = Instant::now();
        let path = path.clone();
        if let Ok(Err(reason)) = spawn_blocking(move || write(&path, &all)).await {
            tracing::debug!(%reason, "cannot write {FILE}");
        }
    }
}

/// Replaces the file without a sync, because a restart deletes it anyway.
fn write(path: &Path, all: &[RefusalSummary]) -> io::Result<()> {
    let new = path.with_extension("new");
    path.parent().map_or(Ok(()), files::create_data_dir)?;
    fs::write(&new, serde_json::to_vec(all)?)?;
    fs::rename(new, path)
}

#[derive(Debug)]
struct RefusalMetrics(Side);

impl Collector for RefusalMetrics {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Connections, requests and messages that were refused, delayed or dropped, by limit";
        let mut family = to.encode_descriptor("limit_refused", help, None, MetricType::Counter)?;
        for limit in Limit::ALL.iter().filter(|limit| [self.0, Side::Both].contains(&limit.info().side)) {
            let count = tally(*limit).count;
            let labels = [("limit", limit.info().name)];
            ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_rejected_clients_is_fully_counted_but_logs_few_lines() {
        let mut tally = Tally::default();
        assert_eq!((0..1000).filter(|_| tally.add("press-7", 1)).count(), 1);
        assert!(tally.add("press-8", 2), "one client does not hide another");
        let lines = (0..1000).filter(|n| tally.add(&format!("client-{n}"), 1)).count();
        assert!(lines < 16, "{lines}");
        assert_eq!((tally.count, tally.clients.len(), tally.clients[0].as_str()), (2002, CLIENTS_MAX, "client-999"));
    }
}
