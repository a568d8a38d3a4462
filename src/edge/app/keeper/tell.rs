//! Sends the gateway's reports to the cloud: decisions (repeated until acknowledged), rejections, lost events and
//! presence.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Keeper;
use super::gateway::Gateway;
use crate::downlink::keeper::key::report_key;
use crate::downlink::keeper::{status, trusted_now};
use crate::downlink::link::{Link, NotSent};
use crate::downlink::trial::Input;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::report::{Lost, NodeReport, What};

/// Capacity of the report queue. Overflow is harmless for decisions and presence reports, which are repeated anyway.
const QUEUE_MAX: usize = 32;

/// Maximum number of rejection reports kept while the link is down. They are held only in memory, because a rejection
/// changes no state.
const REFUSED_MAX: usize = 16;

/// Maximum interval between two presence reports.
const PRESENT_EVERY: Duration = Duration::from_secs(60);

/// Interval for repeating an unchanged report of lost events, in case the cloud has started over with empty state.
const LOST_EVERY: Duration = Duration::from_secs(3600);

/// The kind of a report, which determines how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The outcome of a trial, with its sequence number. Repeated until acknowledged.
    Decided(u64),
    /// The outcome of a model assignment, with its sequence number. Repeated until acknowledged.
    Model(u64),
    Refused,
    Lost,
    /// A report of momentary state, such as presence. Never retried.
    Passing,
}

/// A report together with the result of sending it.
pub struct Sent {
    report: NodeReport,
    kind: Kind,
    result: Result<(), NotSent>,
}

/// Sends reports in order on a background task.
pub struct Teller {
    queue: mpsc::Sender<(NodeReport, Kind)>,
    refused: VecDeque<NodeReport>,
    /// Time of the next presence report. `None` while the link is down.
    present_at: Option<Instant>,
    /// Time and contents of the last report of lost events.
    lost: Option<(Instant, Vec<Lost>)>,
}

impl Teller {
    /// Spawns the task that sends reports through `link`, and returns a receiver for the results.
    pub fn start(tasks: &Tasks, link: Link) -> (Self, mpsc::Receiver<Sent>) {
        let (queue, mut reports) = mpsc::channel::<(NodeReport, Kind)>(QUEUE_MAX);
        let (sent, told) = mpsc::channel(1);
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("reports", async move {
            while let Some((report, kind)) = reports.recv().await {
                let Some(result) = stopping.run_until_cancelled(send(&link, &report, kind)).await else { return };
                if sent.send(Sent { report, kind, result }).await.is_err() {
                    return;
                }
            }
        });
        (Self { queue, refused: VecDeque::new(), present_at: None, lost: None }, told)
    }

    /// Queues a report for sending. Returns `false` if the queue is full.
    pub fn tell(&mut self, report: NodeReport, kind: Kind) -> bool {
        let sent = self.queue.try_send((report, kind));
        let there_was = sent.is_ok();
        if let Err(e) = sent {
            let (report, kind) = e.into_inner();
            self.not_sent(report, kind);
        }
        there_was
    }

    fn not_sent(&mut self, report: NodeReport, kind: Kind) {
        if kind == Kind::Lost {
            self.lost = None;
        }
        if kind != Kind::Refused {
            return;
        }
        if self.refused.len() >= REFUSED_MAX {
            self.refused.pop_front();
        }
        self.refused.push_back(report);
    }

    /// Returns the time of the next presence report, or `None` while the link is down.
    pub fn next_presence(&self) -> Option<Instant> {
        self.present_at
    }

    /// Makes the next presence report due immediately, if the link is up.
    pub fn present_soon(&mut self) {
        if self.present_at.is_some() {
            self.present_at = Some(Instant::now());
        }
    }

    /// Resends unsent rejections and makes a presence report due. Called when the link connects.
    pub fn up(&mut self) {
        self.present_at = Some(Instant::now());
        self.lost = None;
        self.repeat_refused();
    }

    fn repeat_refused(&mut self) {
        for report in std::mem::take(&mut self.refused) {
            self.tell(report, Kind::Refused);
        }
    }

    pub fn down(&mut self) {
        self.present_at = None;
    }
}

/// Sends one report. Without a signing key, only transient reports are sent, so that the cloud can show that the key is
/// missing.
///
/// The cloud drops unsigned reports, and a receipt for one would stop the retries of a report that it never processed.
async fn send(link: &Link, report: &NodeReport, kind: Kind) -> Result<(), NotSent> {
    if kind != Kind::Passing && !link.signs() {
        return Err(NotSent::Unsigned);
    }
    link.report(report).await
}

impl<G: Gateway> Keeper<G> {
    /// Builds a report with the gateway's current state and `what` as its body.
    pub(super) fn report(&self, what: What) -> NodeReport {
        let (committed, trial) = status::running(self.machine.record());
        let node = &self.own.alone().node;
        NodeReport {
            node: node.id.clone(),
            incarnation: self.live.incarnation().to_owned(),
            at_ms: trusted_now(&self.clock).and_then(|now| u64::try_from(now.unix_ms()).ok()),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            groups: node.groups.clone(),
            committed,
            trial,
            accepted: Some(self.inbox.accepted()),
            what,
        }
    }

    /// Sends a presence report and all overdue reports, then schedules the next one.
    pub(super) async fn present(&mut self) {
        self.assign_waiting_models().await;
        let (uptime_s, next_s) = (self.origin.elapsed().as_secs(), PRESENT_EVERY.as_secs());
        let report =
            self.report(What::Present { uptime_s, next_s, lanes: self.live.waiting(), models: self.models.status().0 });
        self.teller.tell(report, Kind::Passing);
        if self.live.has_twin() {
            self.teller.tell(self.report(What::Twin), Kind::Passing);
        }
        self.tell_lost();
        self.tell_models();
        self.teller.repeat_refused();
        self.have_key();
        // Add jitter, so that gateways that started together do not keep reporting at the same time.
        let share = (random::bits() % 1024) as f64 / 1024.0;
        let every = self.models.told_in().unwrap_or(PRESENT_EVERY);
        self.teller.present_at = Some(Instant::now() + every.mul_f64(0.75 + 0.25 * share));
    }

    /// Reports lost events if the list has changed or [`LOSS_REPORT_INTERVAL`] has passed.
    fn tell_lost(&mut self) {
        let losses = self.live.lost();
        let is_known = |(at, told): &(Instant, Vec<Lost>)| *told == losses && at.elapsed() < LOST_EVERY;
        if losses.is_empty() || self.teller.lost.as_ref().is_some_and(is_known) {
            return;
        }
        self.teller.lost = Some((Instant::now(), losses.clone()));
        let report = self.report(What::Lost { losses });
        self.teller.tell(report, Kind::Lost);
    }

    /// Tries again to load or create the report key if it is missing. The disk may have been full or unreadable at
    /// startup.
    fn have_key(&self) {
        if self.link.signs() {
            return;
        }
        let (link, data_dir) = (self.link.clone(), self.own.alone().node.data_dir.clone());
        self.tasks.spawn_contained("report key", async move {
            if let Ok(Some(key)) = tokio::task::spawn_blocking(move || report_key(&data_dir)).await {
                link.sign_with(key);
            }
        });
    }

    /// Handles the result of sending a report: marks it as acknowledged or arranges a retry.
    pub(super) async fn sent(&mut self, sent: Sent) {
        let Sent { report, kind, result } = sent;
        match (kind, result) {
            (Kind::Decided(seq), Ok(())) => self.feed(Input::ReportAcknowledged { seq }).await,
            (Kind::Model(seq), Ok(())) => self.models.acknowledged(seq),
            (_, Ok(())) => {}
            (kind, Err(reason)) => {
                tracing::debug!(%reason, ?kind, "cannot send a report to the cloud");
                if matches!(kind, Kind::Model(_)) {
                    self.models.tell_again();
                }
                self.teller.not_sent(report, kind);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::downlink::link::Meters;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_fleet::artefact::SecretKey;
    use tidegate_fleet::report::Running;

    #[tokio::test]
    async fn what_the_cloud_has_to_hear_waits_for_the_key() {
        let tasks = Tasks::new();
        let (link, _heard) = Link::start(&tasks, Clock::system(), Meters::new(&Metrics::default()));
        let report = NodeReport {
            node: "press-7".to_owned(),
            incarnation: "00ff".to_owned(),
            at_ms: None,
            software: String::new(),
            groups: Vec::new(),
            committed: Running { epoch: 0, number: 0, sha256: None },
            trial: None,
            accepted: None,
            what: What::Leaving,
        };
        // A report that passes the key check reaches the link, which has no Pulsar in this test.
        let (waits, goes): (Result<(), _>, Result<(), _>) = (Err(NotSent::Unsigned), Err(NotSent::Off));
        assert_eq!(send(&link, &report, Kind::Decided(1)).await, waits);
        assert_eq!(send(&link, &report, Kind::Passing).await, goes);
        link.sign_with(SecretKey::from_seed(&[1; 32]).unwrap());
        assert_eq!(send(&link, &report, Kind::Decided(1)).await, goes);
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
