//! Implements the config agent's interface for the running edge, including probes that wait for real Pulsar receipts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use super::{RunningEdge, check};
use crate::app::config_agent::device_access::{AccessCounts, DeviceAccess};
use crate::app::config_agent::gateway::{PROBE_TYPE, ProbeRequest, Reconfigurable};
use crate::ingest::router::Router;
use tidegate_uplink::{AckCounters, AddressAllowlist};
use tidegate_common::event::Event;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::random;
use tidegate_config::{Changes, EdgeConfig};
use tidegate_fleet::report;
use tidegate_storage::outbox::{Outbox, OutboxWriter};

/// Interval for polling Pulsar receipt counts while checking that a new configuration delivers events.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of polls between reports of why a lane has no receipt yet. A healthy broker responds within this time.
const POLLS_PER_REPORT: u32 = 20;

/// Maximum number of lost-event ranges in a report, across all lanes (about 30 KB). Beyond that, adjacent ranges are
/// merged.
const LOSSES_MAX: usize = 256;

/// A lane's count of events confirmed by Pulsar when the test of a new configuration began.
pub struct LaneReceiptMark {
    lane: String,
    acknowledged: AckCounters,
    from: u64,
}

impl Reconfigurable for RunningEdge {
    type ReceiptMarks = Vec<LaneReceiptMark>;

    fn check(config: &EdgeConfig) -> Result<(), String> {
        check(config)
    }

    fn desired_config(&self) -> &EdgeConfig {
        RunningEdge::desired_config(self)
    }

    fn incarnation(&self) -> &str {
        self.outbox.incarnation()
    }

    fn backlog(&self) -> Vec<report::LaneBacklog> {
        let lanes = self.outbox.status().into_iter();
        lanes
            .map(|lane| report::LaneBacklog { name: lane.lane, events: lane.backlog_events, bytes: lane.backlog_bytes })
            .collect()
    }

    fn lost(&self) -> Vec<report::LostEvents> {
        let lanes: Vec<String> =
            self.outbox.status().into_iter().filter(|lane| !lane.lost.is_empty()).map(|lane| lane.lane).collect();
        let each = LOSSES_MAX / lanes.len().max(1);
        let of = |lane: String| {
            let losses = self.outbox.losses(&lane, each).into_iter();
            losses.map(move |loss| report::LostEvents {
                lane: lane.clone(),
                first: loss.first,
                last: loss.last,
                events: loss.events,
                reason: loss.reason.code().to_owned(),
                at_ms: loss.at_ms,
            })
        };
        lanes.into_iter().flat_map(of).collect()
    }

    fn cluster_of(&self, config: &EdgeConfig) -> usize {
        self.uplink.cluster_of(&config.uplink)
    }

    fn cluster(&self) -> Option<watch::Receiver<usize>> {
        Some(self.uplink.cluster())
    }

    fn has_duplicate_identity(&self) -> bool {
        self.uplink.links().snapshot().values().any(|link| link.duplicate_identity.is_some())
    }

    async fn apply(&mut self, new: EdgeConfig, allowed: AddressAllowlist) -> Result<Changes, String> {
        RunningEdge::apply(self, new, allowed).await.map_err(|e| e.to_string())
    }

    async fn apply_provisionally(&mut self, new: EdgeConfig) -> Result<Changes, String> {
        RunningEdge::apply_provisionally(self, new).await.map_err(|e| e.to_string())
    }

    async fn switch_uplink(&mut self, allowed: AddressAllowlist) -> Result<(), String> {
        RunningEdge::switch_uplink(self, allowed).await.map_err(|e| e.to_string())
    }

    async fn set_allowlist(&mut self, allowed: AddressAllowlist) -> Result<(), String> {
        RunningEdge::set_allowlist(self, allowed).await.map_err(|e| e.to_string())
    }

    async fn commit(&mut self) -> Result<(), String> {
        RunningEdge::commit(self).await.map_err(|e| e.to_string())
    }

    fn receipt_marks(&self, committed: Option<&EdgeConfig>) -> Self::ReceiptMarks {
        let lanes = &RunningEdge::desired_config(self).lanes;
        // The lanes are open, because the configuration has been applied.
        let routed = Router::new(lanes, &self.outbox).map(|router| router.table());
        let mut names: Vec<String> = routed.iter().map(|table| table.lane_for(PROBE_TYPE).lane().to_owned()).collect();
        if let Some(committed) = committed {
            let is_new = |name: &String| committed.lanes.iter().all(|lane| lane.name != *name);
            names.extend(lanes.iter().map(|lane| lane.name.clone()).filter(is_new));
            names.dedup();
        }
        let mark = |lane: String| {
            let acknowledged = self.uplink.acknowledged(&lane);
            LaneReceiptMark { from: acknowledged.events(), lane, acknowledged }
        };
        names.into_iter().map(mark).collect()
    }

    fn device_access(&self) -> DeviceAccess {
        let (outbox, authenticator, probes) = (self.outbox.clone(), self.authenticator.clone(), self.probes.clone());
        DeviceAccess::new(move || {
            let stored: u64 = outbox.status().iter().map(|lane| lane.last).sum();
            let accepted = stored.saturating_sub(probes.load(Ordering::Relaxed));
            AccessCounts { accepted, rejected: authenticator.denials() }
        })
    }

    fn probe(&self, from: &Self::ReceiptMarks, probe: ProbeRequest) -> impl Future<Output = ()> + Send + 'static {
        let lane = |mark: &LaneReceiptMark| {
            let writer = self.outbox.writer(&mark.lane)?;
            // Each lane's probe event gets its own ID.
            let event = Some(Event { id: random::uuid_v7(), ..probe.event.clone() });
            Some(ProbedLane { writer, acknowledged: mark.acknowledged.clone(), from: mark.from, event })
        };
        let lanes: Vec<ProbedLane> = from.iter().filter_map(lane).collect();
        let run = ProbeRun {
            lanes,
            probes: self.probes.clone(),
            outbox: self.outbox.clone(),
            links: self.uplink.links().clone(),
        };
        run.until_acknowledged(probe)
    }
}

/// A running check that events reach Pulsar, with the lanes that still need a receipt.
struct ProbeRun {
    lanes: Vec<ProbedLane>,
    probes: Arc<AtomicU64>,
    outbox: Outbox,
    links: Links,
}

/// A lane being checked for delivery to Pulsar. It passes once its count of confirmed events exceeds `from`.
struct ProbedLane {
    writer: OutboxWriter,
    acknowledged: AckCounters,
    from: u64,
    event: Option<Event>,
}

impl ProbeRun {
    /// Waits until Pulsar has confirmed an event on every lane, then reports success. Meanwhile, reports why a receipt
    /// is missing.
    async fn until_acknowledged(mut self, probe: ProbeRequest) {
        let mut reported = None;
        for poll in 1_u32.. {
            self.lanes.retain(|lane| lane.acknowledged.events() <= lane.from);
            if self.lanes.is_empty() {
                return probe.acknowledged().await;
            }
            let refused = self.append().await.err();
            let reason = refused.or_else(|| (poll % POLLS_PER_REPORT == 0).then(|| self.failure()).flatten());
            if let Some(detail) = reason.filter(|reason| reported.as_ref() != Some(reason)) {
                reported = Some(detail.clone());
                probe.report_delay(detail).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Appends a test event to each connected lane that has no backlog, so that Pulsar has something to confirm.
    ///
    /// A backlog serves as proof too. If the broker turns out to have the whole backlog already, no receipt arrives,
    /// and the test event is appended after all. The lane must be connected first: in a lane without a Pulsar topic,
    /// the event would stay forever, even after the configuration is reverted.
    async fn append(&mut self) -> Result<(), String> {
        let (status, links) = (self.outbox.status(), self.links.snapshot());
        let is_up = |name: &str| links.get(name).is_some_and(|link| link.state == LinkState::Up);
        for lane in &mut self.lanes {
            let backlog = status.iter().find(|s| s.lane == lane.writer.lane()).map_or(0, |s| s.backlog_events);
            if backlog == 0
                && is_up(lane.writer.lane())
                && let Some(event) = lane.event.take()
            {
                // Count the probe before it is stored, so that it is never mistaken for a device's event.
                self.probes.fetch_add(1, Ordering::Relaxed);
                lane.writer.append(vec![event]).await.map_err(|e| e.to_string())?;
            }
        }
        Ok(())
    }

    /// Describes why the first remaining lane has no receipt yet.
    fn failure(&self) -> Option<String> {
        let name = self.lanes.first()?.writer.lane();
        let links = self.links.snapshot();
        let error =
            links.get(name).filter(|link| link.state != LinkState::Up).and_then(|link| link.last_error.as_deref());
        Some(format!("lane {name}: {}", error.unwrap_or("no receipt yet")))
    }
}
