//! Sends the gateway's reports to the cloud: decisions (repeated until acknowledged), rejections, and heartbeats with
//! the progress of the lanes.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::gateway::Reconfigurable;
use super::heartbeat::{CHECK_INTERVAL, Heartbeats, SteadyFields, Summary};
use crate::upgrade;
use tidegate_commands::FleetConfigsChange;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_downlink::agent::metrics::ConfigMetrics;
use tidegate_downlink::agent::status::RejectionStatus;
use tidegate_downlink::link::{Link, ReportError};
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::alerts::AlertStatus;
use tidegate_fleet::device_configs::SetStatus;
use tidegate_fleet::health::Health;
use tidegate_fleet::parts::Stamps;
use tidegate_fleet::report::{GatewayReport, LaneProgress, ModelStatus, ReportBody, RunningConfig};

/// Capacity of the queue of reports to the cloud. Overflow is harmless for configuration results and heartbeats, which
/// are repeated anyway.
const QUEUE_MAX: usize = 32;

/// Maximum number of rejection reports kept while the link is down. They are held only in memory, because a rejection
/// changes no state.
const REJECTIONS_MAX: usize = 16;

/// Interval for repeating the whole progress of the lanes, in case a sink has started over with empty state.
const WHOLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(3600);

/// Time after a connect in which changes are looked for more often, because lanes and bridges are connecting too.
const SETTLING_TIME: Duration = Duration::from_secs(20);

/// Delay of the first report on a fetched configuration. It doubles with each, so many devices cost few heartbeats.
const FETCH_DELAY_MIN: Duration = Duration::from_millis(500);

/// Time limit for telling the cloud that the gateway is shutting down.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// A callback that returns the gateway's problems and figures.
pub type HealthFn = Box<dyn Fn() -> Health + Send + Sync>;

/// The kind of a report, which determines how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportKind {
    /// Whether a pushed configuration was kept or reverted, with the report's sequence number. Resent until
    /// acknowledged.
    Decision(u64),
    /// The result of downloading, activating, reverting or turning off a model, with the report's sequence number.
    /// Resent until acknowledged.
    Model(u64),
    Rejection,
    /// A report of current state, such as a heartbeat. Never retried.
    Transient,
}

/// The fields that every report has. [`GatewayReport`] describes them.
pub struct ReportHeader {
    pub gateway: String,
    pub incarnation: String,
    pub process: String,
    pub at_ms: Option<u64>,
    pub committed: RunningConfig,
    pub trial: Option<RunningConfig>,
    pub accepted: AssignmentNumber,
}

impl ReportHeader {
    pub fn with(&self, body: ReportBody) -> GatewayReport {
        GatewayReport {
            gateway: self.gateway.clone(),
            incarnation: self.incarnation.clone(),
            process: self.process.clone(),
            at_ms: self.at_ms,
            software: upgrade::running_build().version.to_string(),
            committed: self.committed,
            trial: self.trial,
            accepted: Some(self.accepted),
            progress: Vec::new(),
            what: body,
        }
    }
}

/// The part of a heartbeat that only the config agent knows.
pub struct HeartbeatFacts {
    pub uptime: Duration,
    pub models: Vec<ModelStatus>,
    /// The version of the trust bundle.
    pub bundle: Option<String>,
    pub alerts: AlertStatus,
    pub parts: Stamps,
    pub device_configs: Option<SetStatus>,
    pub trial_waits: bool,
}

pub struct SentReport {
    pub report: GatewayReport,
    pub kind: ReportKind,
    pub result: Result<(), ReportError>,
}

/// Sends reports in order on a background task.
pub struct Reporter {
    link: Link,
    /// See [`GatewayReport::process`].
    process: String,
    queue: mpsc::Sender<(GatewayReport, ReportKind)>,
    unsent_rejections: VecDeque<GatewayReport>,
    /// The last rejection, with the assignment that had been accepted at that time.
    last_rejection: Option<(RejectionStatus, AssignmentNumber)>,
    /// Time of the next check whether a heartbeat is due. `None` while disconnected.
    presence_due: Option<Instant>,
    connected_at: Instant,
    heartbeats: Heartbeats,
    known_progress: Option<KnownProgress>,
    steady_fields: SteadyFields,
    /// See [`FETCH_DELAY_MIN`].
    fetch_delay: Duration,
    health: HealthFn,
    metrics: ConfigMetrics,
}

/// The progress of the lanes as the cloud knows it.
struct KnownProgress {
    lanes: Vec<LaneProgress>,
    /// When it was last sent as a whole.
    whole_at: Instant,
}

impl Reporter {
    /// Spawns the task that sends reports through `link`, and returns a receiver for the results.
    pub fn start(
        tasks: &Tasks,
        link: Link,
        health: HealthFn,
        metrics: ConfigMetrics,
    ) -> (Self, mpsc::Receiver<SentReport>) {
        let (queue, mut reports) = mpsc::channel(QUEUE_MAX);
        let (result_sender, results) = mpsc::channel(1);
        let reporter = Self {
            link: link.clone(),
            process: random::hex16(),
            queue,
            unsent_rejections: VecDeque::new(),
            last_rejection: None,
            presence_due: None,
            connected_at: Instant::now(),
            heartbeats: Heartbeats::default(),
            known_progress: None,
            steady_fields: SteadyFields::default(),
            fetch_delay: FETCH_DELAY_MIN,
            health,
            metrics,
        };
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("reports", async move {
            while let Some((report, kind)) = reports.recv().await {
                let Some(result) = stopping.run_until_cancelled(send(&link, &report, kind)).await else { return };
                if result_sender.send(SentReport { report, kind, result }).await.is_err() {
                    return;
                }
            }
        });
        (reporter, results)
    }

    pub fn process(&self) -> &str {
        &self.process
    }

    /// Queues a report for sending. Returns `false` if the queue is full.
    pub fn send(&mut self, report: GatewayReport, kind: ReportKind) -> bool {
        if kind == ReportKind::Rejection {
            self.expect_rollout();
        }
        let Err(error) = self.queue.try_send((report, kind)) else { return true };
        let (report, kind) = error.into_inner();
        self.handle_unsent(report, kind);
        false
    }

    /// Makes up for a report that the cloud did not get, as far as its sender does not.
    pub fn handle_unsent(&mut self, report: GatewayReport, kind: ReportKind) {
        if !report.progress.is_empty() {
            self.known_progress = None;
        }
        if let ReportBody::Present { health, .. } = &report.what {
            self.steady_fields.note_unsent(health.as_deref());
            self.heartbeats.request();
        }
        if kind == ReportKind::Rejection {
            if self.unsent_rejections.len() >= REJECTIONS_MAX {
                self.unsent_rejections.pop_front();
            }
            self.unsent_rejections.push_back(report);
        }
    }

    /// Logs, counts and reports that a message from the cloud was rejected.
    pub fn send_rejection(&mut self, header: &ReportHeader, reason: &'static str, detail: &str) {
        tracing::warn!(reason, detail, "rejected a control message from the server");
        self.metrics.count_rejection(reason);
        let at = Instant::now().into_std();
        let status = RejectionStatus { reason: reason.to_owned(), detail: detail.to_owned(), at };
        self.last_rejection = Some((status, header.accepted));
        let body = ReportBody::Refused { reason: reason.to_owned(), detail: detail.to_owned() };
        self.send(header.with(body), ReportKind::Rejection);
    }

    /// Returns the last rejection, unless the assignment `accepted` has come after it.
    pub fn last_rejection(&self, accepted: AssignmentNumber) -> Option<RejectionStatus> {
        let (status, accepted_before) = self.last_rejection.as_ref()?;
        (*accepted_before == accepted).then(|| status.clone())
    }

    pub fn resend_rejections(&mut self) {
        for report in std::mem::take(&mut self.unsent_rejections) {
            self.send(report, ReportKind::Rejection);
        }
    }

    /// Sends the rejections that have waited for the link, and schedules a heartbeat for now.
    pub fn link_up(&mut self) {
        self.connected_at = Instant::now();
        self.presence_due = Some(self.connected_at);
        self.heartbeats.request();
        self.known_progress = None;
        self.steady_fields.request();
        self.resend_rejections();
    }

    pub fn link_down(&mut self) {
        self.presence_due = None;
    }

    /// Returns when to check next whether a heartbeat is due, or `None` while disconnected.
    pub fn next_presence(&self) -> Option<Instant> {
        self.presence_due
    }

    /// Schedules a heartbeat for now, or for when the link is up.
    pub fn request_presence(&mut self) {
        self.heartbeats.request();
        if self.presence_due.is_some() {
            self.presence_due = Some(Instant::now());
        }
    }

    /// Like [`Self::request_presence`], for a heartbeat that has the stamps and the status of the alerts.
    pub fn request_full_heartbeat(&mut self) {
        self.steady_fields.request();
        self.request_presence();
    }

    /// Schedules a heartbeat for new configurations of devices, or an earlier check for a fetched one.
    pub fn follow_device_configs(&mut self, change: FleetConfigsChange) {
        match change {
            FleetConfigsChange::Set => {
                self.fetch_delay = FETCH_DELAY_MIN;
                self.request_presence();
            }
            FleetConfigsChange::Fetched => {
                let soon = Instant::now() + self.fetch_delay;
                if self.presence_due.is_some_and(|due| soon < due) {
                    self.presence_due = Some(soon);
                    self.fetch_delay = (self.fetch_delay * 2).min(CHECK_INTERVAL);
                }
            }
        }
    }

    /// Schedules the next check whether a heartbeat is due. `interval` replaces [`CHECK_INTERVAL`].
    pub fn schedule_presence(&mut self, interval: Option<Duration>) {
        let mut interval = interval.unwrap_or(CHECK_INTERVAL);
        if self.connected_at.elapsed() < SETTLING_TIME {
            interval = interval.min(SETTLING_TIME / 4);
        }
        // Without jitter, gateways that started together would keep reporting at the same time.
        let jitter = (random::bits() % 1024) as f64 / 1024.0;
        self.presence_due = Some(Instant::now() + interval.mul_f64(0.75 + 0.25 * jitter));
    }

    /// Sends heartbeats more often for a while, because a rollout may be waiting for them.
    pub fn expect_rollout(&mut self) {
        self.heartbeats.watch(Instant::now().into_std());
    }

    /// Sends a heartbeat if one is due. A duplicate identity is reported in any case.
    pub fn send_heartbeat_if_due(&mut self, header: &ReportHeader, edge: &impl Reconfigurable, facts: HeartbeatFacts) {
        let HeartbeatFacts { uptime, models, bundle, alerts, parts, device_configs, trial_waits } = facts;
        let uplink = &edge.desired_config().uplink;
        let links = edge.links().snapshot();
        let lanes = edge.backlog();
        let summary = Summary::new(uplink, &links, &lanes, &edge.progress(), &models, self.link.has_signing_key());
        let has_inference = upgrade::running_build().has_inference;
        let mut health = Health {
            bundle,
            alerts: Some(alerts),
            parts: Some(parts),
            device_configs,
            trial_waits,
            has_inference,
            ..(self.health)()
        }
        .bounded();
        let now = Instant::now().into_std();
        if self.heartbeats.check(summary.with_health(&health), now) {
            // The cloud ignores unsigned reports.
            if self.link.has_signing_key() {
                self.steady_fields.omit_known(&mut health, now);
            }
            let mut report = header.with(ReportBody::Present {
                uptime_s: uptime.as_secs(),
                next_s: uplink.heartbeat_interval.as_secs(),
                lanes,
                models,
                health: Some(Box::new(health)),
            });
            report.progress = self.take_new_progress(edge.progress());
            self.send(report, ReportKind::Transient);
        }
        if links.values().any(|link| link.duplicate_identity.is_some()) {
            self.send(header.with(ReportBody::DuplicateIdentity), ReportKind::Transient);
        }
    }

    /// Tries briefly to tell the cloud that the gateway is shutting down. The background task has stopped by then.
    pub async fn send_leaving(&mut self, header: &ReportHeader, progress: Vec<LaneProgress>) {
        let mut report = header.with(ReportBody::Leaving);
        report.progress = self.take_new_progress(progress);
        let _ = timeout(LEAVE_MAX, self.link.report(&report)).await;
    }

    /// Returns the part of `lanes` that the cloud does not know yet, so that an idle lane costs no bytes.
    fn take_new_progress(&mut self, lanes: Vec<LaneProgress>) -> Vec<LaneProgress> {
        let known = match self.known_progress.take() {
            Some(known) if known.whole_at.elapsed() < WHOLE_PROGRESS_INTERVAL => known,
            _ => KnownProgress { lanes: Vec::new(), whole_at: Instant::now() },
        };
        let mut news = Vec::new();
        for lane in &lanes {
            match known.lanes.iter().find(|known| known.lane == lane.lane) {
                Some(known) if known == lane => {}
                Some(known) => news.push(lane.clone().since(known)),
                None => news.push(lane.clone()),
            }
        }
        // The cloud ignores unsigned reports.
        if self.link.has_signing_key() {
            self.known_progress = Some(KnownProgress { lanes, whole_at: known.whole_at });
        }
        news
    }
}

/// Sends one report to the cloud. Without a signing key, only status reports such as heartbeats are sent.
///
/// They let the cloud show that the key is missing. The cloud drops unsigned reports, and a receipt for one would stop
/// the retries of a report that it never processed.
async fn send(link: &Link, report: &GatewayReport, kind: ReportKind) -> Result<(), ReportError> {
    if kind != ReportKind::Transient && !link.has_signing_key() {
        return Err(ReportError::Unsigned);
    }
    link.report(report).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_downlink::link::ControlLinkMetrics;
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_pulsar::wire::Multiplexer;

    #[tokio::test]
    async fn gateway_does_not_send_assignment_outcome_until_it_can_sign_it() {
        let tasks = Tasks::new();
        let (link, _events) = Link::start(
            &tasks,
            Multiplexer::new(&tasks),
            Clock::system(),
            ControlLinkMetrics::new(&Metrics::default()),
        );
        let report = GatewayReport {
            gateway: "press-7".to_owned(),
            incarnation: "00ff".to_owned(),
            process: String::new(),
            at_ms: None,
            software: String::new(),
            committed: RunningConfig { epoch: 0, number: 0, sha256: None },
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what: ReportBody::Leaving,
        };
        // A report that passes the key check reaches the link, which has no Pulsar in this test.
        assert_eq!(send(&link, &report, ReportKind::Decision(1)).await, Err(ReportError::Unsigned));
        assert_eq!(send(&link, &report, ReportKind::Transient).await, Err(ReportError::Off));
        link.sign_with(SecretKey::from_seed(&[1; 32]).unwrap());
        assert_eq!(send(&link, &report, ReportKind::Decision(1)).await, Err(ReportError::Off));
        assert!(tasks.stop(Duration::from_secs(20)).await);
    }
}
