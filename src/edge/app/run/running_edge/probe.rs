//! Waits until Pulsar confirms an event on each lane under test, and appends one where none is waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::RunningEdge;
use crate::agents::config::gateway::ProbeRequest;
use tidegate_common::event::Event;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::event_ids;
use tidegate_storage::outbox::{AppendError, Outbox, OutboxWriter};
use tidegate_uplink::{AckCounters, Lingers, Uplink};

/// Interval for polling Pulsar receipt counts while checking that a new configuration delivers events.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of polls between reports of why a lane has no receipt yet. A healthy broker responds within this time.
const POLLS_PER_REPORT: u32 = 20;

/// A lane's count of events confirmed by Pulsar when a configuration took effect.
pub struct LaneReceiptMark {
    lane: String,
    acknowledged: AckCounters,
    from: u64,
}

impl LaneReceiptMark {
    pub(super) fn new(lane: String, uplink: &Uplink) -> Self {
        let acknowledged = uplink.acknowledged(&lane);
        Self { from: acknowledged.events(), lane, acknowledged }
    }
}

/// A running check that events reach Pulsar, with the lanes that still need a receipt.
pub(super) struct ProbeRun {
    lanes: Vec<ProbedLane>,
    probes: Arc<AtomicU64>,
    outbox: Outbox,
    links: Links,
    lingers: Lingers,
}

/// A lane being checked for delivery to Pulsar. It passes once its count of confirmed events exceeds `from`.
struct ProbedLane {
    writer: OutboxWriter,
    acknowledged: AckCounters,
    from: u64,
    event: Option<Event>,
}

impl ProbeRun {
    /// `event` is the pattern for the events that may be appended.
    pub fn new(edge: &RunningEdge, marks: &[LaneReceiptMark], event: &Event) -> Self {
        let mut lanes = Vec::new();
        for mark in marks {
            let Some(writer) = edge.outbox.writer(&mark.lane) else { continue };
            // Each lane's probe event gets its own ID.
            let event = Some(Event { id: event_ids::next(), ..event.clone() });
            lanes.push(ProbedLane { writer, acknowledged: mark.acknowledged.clone(), from: mark.from, event });
        }
        Self {
            lanes,
            probes: edge.probes.clone(),
            outbox: edge.outbox.clone(),
            links: edge.uplink.links().clone(),
            lingers: edge.uplink.lingers().clone(),
        }
    }

    /// Waits until Pulsar has confirmed an event on every lane, then reports success. Meanwhile, reports why a receipt
    /// is missing.
    pub async fn until_acknowledged(mut self, probe: ProbeRequest) {
        let mut reported = None;
        for poll in 1_u32.. {
            self.lanes.retain(|lane| lane.acknowledged.events() <= lane.from);
            if self.lanes.is_empty() {
                return probe.acknowledged().await;
            }
            self.lingers.flush();
            let reason = match self.append().await {
                Err(error) => Some(error.to_string()),
                Ok(()) if poll % POLLS_PER_REPORT == 0 => self.failure(),
                Ok(()) => None,
            };
            if reason != reported
                && let Some(detail) = reason
            {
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
    async fn append(&mut self) -> Result<(), AppendError> {
        let statuses = self.outbox.status();
        let links = self.links.snapshot();
        let is_up = |name: &str| links.get(name).is_some_and(|link| link.state == LinkState::Up);
        for lane in &mut self.lanes {
            let status = statuses.iter().find(|status| status.lane == lane.writer.lane());
            let backlog = status.map_or(0, |status| status.backlog_events);
            if backlog == 0
                && is_up(lane.writer.lane())
                && let Some(event) = lane.event.take()
            {
                // Count the probe before it is stored, so that it is never mistaken for a device's event.
                self.probes.fetch_add(1, Ordering::Relaxed);
                lane.writer.append(vec![event]).await?;
            }
        }
        Ok(())
    }

    /// Describes why the first remaining lane has no receipt yet.
    fn failure(&self) -> Option<String> {
        let name = self.lanes.first()?.writer.lane();
        let links = self.links.snapshot();
        let link = links.get(name).filter(|link| link.state != LinkState::Up);
        let error = link.and_then(|link| link.paused_by.as_deref().or(link.last_error.as_deref()));
        Some(format!("lane {name}: {}", error.unwrap_or("no receipt yet")))
    }
}
