//! Sends the gateway's reports to the cloud: decisions (repeated until acknowledged), rejections, and heartbeats with
//! the progress of the lanes.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use super::heartbeat::{CHECK_INTERVAL, Heartbeats, Summary};
use crate::upgrade;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_downlink::agent::{status, trusted_now};
use tidegate_downlink::link::{Link, ReportError};
use tidegate_downlink::trial::Input;
use tidegate_fleet::health::Health;
use tidegate_fleet::report::{GatewayReport, LaneProgress, ReportBody};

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

pub struct SentReport {
    report: GatewayReport,
    kind: ReportKind,
    result: Result<(), ReportError>,
}

/// Sends reports in order on a background task.
pub struct Reporter {
    /// See [`GatewayReport::process`].
    process: String,
    queue: mpsc::Sender<(GatewayReport, ReportKind)>,
    unsent_rejections: VecDeque<GatewayReport>,
    /// Time of the next check whether a heartbeat is due. `None` while disconnected.
    presence_due: Option<Instant>,
    connected_at: Instant,
    pub heartbeats: Heartbeats,
    /// When the whole progress of the lanes was last sent, and what the cloud knows of it now.
    progress: Option<(Instant, Vec<LaneProgress>)>,
}

impl Reporter {
    /// Spawns the task that sends reports through `link`, and returns a receiver for the results.
    pub fn start(tasks: &Tasks, link: Link) -> (Self, mpsc::Receiver<SentReport>) {
        let (queue, mut reports) = mpsc::channel::<(GatewayReport, ReportKind)>(QUEUE_MAX);
        let (sent, reported) = mpsc::channel(1);
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("reports", async move {
            while let Some((report, kind)) = reports.recv().await {
                let Some(result) = stopping.run_until_cancelled(send(&link, &report, kind)).await else { return };
                if sent.send(SentReport { report, kind, result }).await.is_err() {
                    return;
                }
            }
        });
        (
            Self {
                process: random::hex16(),
                queue,
                unsent_rejections: VecDeque::new(),
                presence_due: None,
                connected_at: Instant::now(),
                heartbeats: Heartbeats::default(),
                progress: None,
            },
            reported,
        )
    }

    /// Queues a report for sending. Returns `false` if the queue is full.
    pub fn send(&mut self, report: GatewayReport, kind: ReportKind) -> bool {
        if kind == ReportKind::Rejection {
            self.heartbeats.watch(Instant::now().into_std());
        }
        let sent = self.queue.try_send((report, kind));
        let queued = sent.is_ok();
        if let Err(e) = sent {
            let (report, kind) = e.into_inner();
            self.handle_unsent(report, kind);
        }
        queued
    }

    fn handle_unsent(&mut self, report: GatewayReport, kind: ReportKind) {
        if !report.progress.is_empty() {
            self.progress = None;
        }
        if matches!(report.what, ReportBody::Present { .. }) {
            self.heartbeats.request();
        }
        if kind != ReportKind::Rejection {
            return;
        }
        if self.unsent_rejections.len() >= REJECTIONS_MAX {
            self.unsent_rejections.pop_front();
        }
        self.unsent_rejections.push_back(report);
    }

    /// Returns when to check next whether a heartbeat is due, or `None` while disconnected.
    pub fn next_presence(&self) -> Option<Instant> {
        self.presence_due
    }

    /// Schedules an immediate heartbeat to the cloud, if connected.
    pub fn request_presence(&mut self) {
        self.heartbeats.request();
        if self.presence_due.is_some() {
            self.presence_due = Some(Instant::now());
        }
    }

    /// Handles a new connection to the cloud: sends the queued rejection reports and schedules an immediate heartbeat.
    pub fn link_up(&mut self) {
        self.connected_at = Instant::now();
        self.presence_due = Some(self.connected_at);
        self.heartbeats.request();
        self.progress = None;
        self.resend_rejections();
    }

    fn resend_rejections(&mut self) {
        for report in std::mem::take(&mut self.unsent_rejections) {
            self.send(report, ReportKind::Rejection);
        }
    }

    pub fn link_down(&mut self) {
        self.presence_due = None;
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

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) fn report(&self, what: ReportBody) -> GatewayReport {
        let (committed, trial) = status::running(self.machine.record());
        let gateway = &self.local.config().gateway;
        GatewayReport {
            gateway: gateway.id.clone(),
            incarnation: self.edge.incarnation().to_owned(),
            process: self.reporter.process.clone(),
            at_ms: trusted_now(&self.clock).and_then(|now| u64::try_from(now.unix_ms()).ok()),
            software: upgrade::running_version().to_string(),
            committed,
            trial,
            accepted: Some(self.inbox.accepted()),
            progress: Vec::new(),
            what,
        }
    }

    /// Sends a heartbeat if one is due, and any overdue reports. Then schedules the next check.
    pub(super) async fn report_presence(&mut self) {
        self.assign_pending_models().await;
        let (uplink, links) = (&self.edge.desired_config().uplink, self.edge.links().snapshot());
        let (uptime_s, next_s) = (self.origin.elapsed().as_secs(), uplink.heartbeat_interval.as_secs());
        let (lanes, progress, models) = (self.edge.backlog(), self.edge.progress(), self.models.status().0);
        let summary = Summary::new(uplink, &links, (&lanes, &progress), &models, self.link.has_signing_key());
        let bundle = self.inbox.trust().bundle_version().map(str::to_owned);
        let health = Health { bundle, ..(self.health)() }.bounded();
        if self.reporter.heartbeats.check(summary.with_health(&health), Instant::now().into_std()) {
            let health = Some(Box::new(health));
            let report =
                self.with_progress(self.report(ReportBody::Present { uptime_s, next_s, lanes, models, health }));
            self.reporter.send(report, ReportKind::Transient);
        }
        if links.values().any(|link| link.duplicate_identity.is_some()) {
            self.reporter.send(self.report(ReportBody::DuplicateIdentity), ReportKind::Transient);
        }
        self.report_models();
        self.reporter.resend_rejections();
        // Add jitter, so that gateways that started together do not keep reporting at the same time.
        let share = (random::bits() % 1024) as f64 / 1024.0;
        let every = self.models.report_interval().unwrap_or(CHECK_INTERVAL);
        let every =
            if self.reporter.connected_at.elapsed() < SETTLING_TIME { every.min(SETTLING_TIME / 4) } else { every };
        self.reporter.presence_due = Some(Instant::now() + every.mul_f64(0.75 + 0.25 * share));
    }

    /// Adds the progress that the cloud does not know yet, so that an idle lane costs no bytes.
    pub(super) fn with_progress(&mut self, report: GatewayReport) -> GatewayReport {
        let (now, sent) = (self.edge.progress(), self.reporter.progress.take());
        let (at, known) =
            sent.filter(|(at, _)| at.elapsed() < WHOLE_PROGRESS_INTERVAL).unwrap_or((Instant::now(), Vec::new()));
        let news = |lane: &LaneProgress| match known.iter().find(|known| known.lane == lane.lane) {
            Some(known) => (known != lane).then(|| lane.clone().since(known)),
            None => Some(lane.clone()),
        };
        let progress = now.iter().filter_map(news).collect();
        // The cloud ignores unsigned reports.
        self.reporter.progress = self.link.has_signing_key().then_some((at, now));
        GatewayReport { progress, ..report }
    }

    /// Handles the result of sending a report: marks it as acknowledged or arranges a retry.
    pub(super) async fn handle_send_result(&mut self, sent: SentReport) {
        let SentReport { report, kind, result } = sent;
        match (kind, result) {
            (ReportKind::Decision(seq), Ok(())) => self.handle(Input::ReportAcknowledged { seq }).await,
            (ReportKind::Model(seq), Ok(())) => self.models.acknowledged(seq),
            (_, Ok(())) => {}
            (kind, Err(reason)) => {
                tracing::debug!(%reason, ?kind, "cannot send a report to the cloud");
                if matches!(kind, ReportKind::Model(_)) {
                    self.models.resend_all();
                }
                self.reporter.handle_unsent(report, kind);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_downlink::link::ControlLinkMetrics;
    use tidegate_fleet::artifact::SecretKey;
    use tidegate_fleet::report::RunningConfig;
    use tidegate_pulsar::wire::Multiplexer;

    #[tokio::test]
    async fn gateway_does_not_send_assignment_outcome_until_it_can_sign_it() {
        let tasks = Tasks::new();
        let (link, _heard) = Link::start(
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
        let (waits, goes): (Result<(), _>, Result<(), _>) = (Err(ReportError::Unsigned), Err(ReportError::Off));
        assert_eq!(send(&link, &report, ReportKind::Decision(1)).await, waits);
        assert_eq!(send(&link, &report, ReportKind::Transient).await, goes);
        link.sign_with(SecretKey::from_seed(&[1; 32]).unwrap());
        assert_eq!(send(&link, &report, ReportKind::Decision(1)).await, goes);
        assert!(tasks.stop(Duration::from_secs(20)).await);
    }
}
