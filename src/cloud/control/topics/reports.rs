//! Applies the gateways' reports, passes their progress to the audits, and keeps the files with their snapshots.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio_util::sync::CancellationToken;

use super::progress::{Topic, TopicProgress};
use super::replica::Replica;
use super::report_snapshot::UnsavedReports;
use crate::state::formats::report_snapshot::Snapshot;
use crate::state::reports::rejection::ReportRejection;
use crate::state::rollout::GatewayName;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::{Metrics, family};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_topics::Entry;

const DISCONNECTS_FILE: &str = "disconnected";
const DISCONNECTS_FORMAT: StateFormat = StateFormat::new("disconnected", 1, 16 << 20);

/// When each gateway has lost its connection to the embedded broker, in Unix milliseconds.
type Disconnects = BTreeMap<GatewayName, u64>;

/// Minimum interval between log lines about reports that were rejected for the same reason.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between checks whether a snapshot is due.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct ReportsTopic {
    replica: Arc<Replica>,
    lanes: Arc<[LaneMonitor]>,
    snapshot_dir: PathBuf,
    /// The content of the file at the start.
    saved_disconnects: Disconnects,
    metrics: ReportMetrics,
    /// When each code of a rejection was last logged.
    rejection_logged_at: Mutex<HashMap<&'static str, Instant>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

tidegate_common::metrics! {
    struct ReportMetrics {
        dropped: Family<ReasonLabel, Counter> = "cloud_reports_dropped",
            "Gateway reports that were rejected, by reason",
            family(ReportRejection::CODES.map(|reason| ReasonLabel { reason }));
    }
}

impl ReportsTopic {
    pub(super) fn new(
        replica: Arc<Replica>,
        config: &CloudConfig,
        lanes: Arc<[LaneMonitor]>,
        metrics: &Metrics,
    ) -> Self {
        let path = config.cloud.data_dir.join(DISCONNECTS_FILE);
        let saved_disconnects: Disconnects = DISCONNECTS_FORMAT.load(&path).unwrap_or_default();
        replica.lock().state.fleet.restore_disconnects(saved_disconnects.clone());
        Self {
            saved_disconnects,
            replica,
            lanes,
            snapshot_dir: config.cloud.data_dir.clone(),
            metrics: ReportMetrics::new(metrics),
            rejection_logged_at: Mutex::default(),
        }
    }

    /// Returns the number of partitions that are to be read now, and tracks their progress from now on.
    ///
    /// Reports are checked against the log and the keys, so those come first. The keys also say which partitions exist.
    pub(super) fn open_partitions(&self) -> usize {
        let mut shared = self.replica.lock();
        if !shared.progress.log.is_read || !shared.progress.keys.is_read {
            return 0;
        }
        let count = shared.state.members.last_shard().reports_partition() + 1;
        shared.progress.set_report_partitions(count);
        count
    }

    pub fn apply(&self, partition: usize, entry: &Entry) {
        let mut shared = self.replica.lock();
        shared.progress.reports[partition].problem = None;
        let TopicProgress { is_read, is_current, .. } = shared.progress.reports[partition];
        let last = entry.bookmark();
        let none_yet = UnsavedReports { count: 0, last, since: Instant::now() };
        let unsaved = shared.unsaved_reports.entry(partition).or_insert(none_yet);
        unsaved.count += 1;
        unsaved.last = last;
        let now_ms = self.replica.now_ms();
        // A report from the backlog has its sender's time, but no later one than now: the sender's clock may be ahead.
        let received_ms = if is_current { now_ms } else { entry.published_ms.min(now_ms) };
        shared.state.fleet.is_live = is_current;
        let applied = shared.state.apply_report(entry.key.as_deref(), entry.payload.as_deref(), received_ms);
        // Reports from before this process started were counted and logged when they arrived.
        if is_read && let Err(rejection) = applied {
            self.count_rejection(entry.key.as_deref(), &rejection);
        }
    }

    fn count_rejection(&self, gateway: Option<&str>, rejection: &ReportRejection) {
        let code = rejection.code();
        self.metrics.dropped.get_or_create(&ReasonLabel { reason: code }).inc();
        let mut logged_at = self.rejection_logged_at.lock();
        if logged_at.get(code).is_none_or(|at| at.elapsed() >= REJECTION_LOG_INTERVAL) {
            logged_at.insert(code, Instant::now());
            tracing::warn!(
                gateway,
                reason = %rejection,
                "rejected a gateway report; further rejections for the same reason are counted but not logged"
            );
        }
    }

    /// Passes the progress that gateways have reported to the audits.
    pub(super) fn forward_progress(&self) {
        let reported = std::mem::take(&mut self.replica.lock().state.progress);
        for (gateway, progress) in reported {
            for monitor in self.lanes.iter().filter(|monitor| **monitor.lane() == *progress.lane) {
                monitor.report(&gateway, progress.clone());
            }
        }
    }

    /// Returns the snapshot of a partition, if there is one that fits the state.
    pub(super) async fn load_snapshot(&self, partition: usize) -> Option<Snapshot> {
        let path = self.snapshot_path(partition);
        let snapshot = spawn_blocking(move || Snapshot::load(&path)).await.unwrap_or_default()?;
        self.replica.with(|state| snapshot.fits(state)).then_some(snapshot)
    }

    /// Removes the snapshot files of the first `partitions` partitions, as far as it can.
    pub(super) fn remove_snapshots(&self, partitions: usize) {
        for partition in 0..partitions {
            let _ = files::remove_if_exists(&self.snapshot_path(partition));
        }
    }

    /// Saves a snapshot whenever one is due, until `stop` is canceled.
    pub async fn save_snapshots(self: Arc<Self>, stop: CancellationToken) {
        let log = LogThrottle::default();
        let mut disconnects = self.saved_disconnects.clone();
        while stop.run_until_cancelled(tokio::time::sleep(SNAPSHOT_CHECK_INTERVAL)).await.is_some() {
            self.save_disconnects(&mut disconnects).await;
            let Some((partition, snapshot)) = Snapshot::take_if_due(&mut self.replica.lock()) else { continue };
            let path = self.snapshot_path(partition);
            let file = path.display().to_string();
            if let Ok(Err(error)) = spawn_blocking(move || snapshot.save(&path)).await
                && log.should_log("")
            {
                tracing::warn!(
                    %file,
                    %error,
                    "cannot save the reports, so the next start is slower; check cloud.data_dir"
                );
            }
        }
    }

    /// Saves which gateways are disconnected if that differs from `saved`, so that a restart revives none of them.
    async fn save_disconnects(&self, saved: &mut Disconnects) {
        let current = {
            let shared = self.replica.lock();
            if !shared.progress.of(Topic::Reports).is_read {
                return;
            }
            shared.state.fleet.disconnects()
        };
        if current == *saved {
            return;
        }
        saved.clone_from(&current);
        let dir = self.snapshot_dir.clone();
        let write = move || {
            files::create_dir_durable(&dir)?;
            DISCONNECTS_FORMAT.write(&dir.join(DISCONNECTS_FILE), &current)
        };
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::debug!(%error, "cannot save which gateways are disconnected");
        }
    }

    fn snapshot_path(&self, partition: usize) -> PathBuf {
        self.snapshot_dir.join(format!("reports-{partition}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn disconnects_match_their_sample() {
        Sample::named("disconnected.json").check_state_file::<Disconnects>(DISCONNECTS_FORMAT, Unknown::FieldsIgnored);
    }
}
