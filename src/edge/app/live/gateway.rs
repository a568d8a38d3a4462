//! Implements the config agent's interface for the running edge, including probes that wait for real Pulsar receipts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use super::{Live, check};
use crate::app::keeper::doors::{Doors, Visits};
use crate::app::keeper::gateway::{Gateway, PROBE_TYPE, Probe};
use crate::ingest::router::Router;
use crate::uplink::{Acknowledged, Allowed};
use tidegate_common::event::Event;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::random;
use tidegate_config::{Changes, EdgeConfig};
use tidegate_fleet::report;
use tidegate_storage::outbox::{Outbox, Writer};

/// Interval at which a probe polls the receipt counters.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Number of polls between reports of why a lane has no receipt yet. A healthy broker responds within this time.
const TELL_EVERY: u32 = 20;

/// Maximum number of lost-event ranges in a report, across all lanes (about 30 KB). Beyond that, adjacent ranges are
/// merged.
const LOSSES_MAX: usize = 256;

/// A lane's count of confirmed events at the start of a trial.
pub struct Mark {
    lane: String,
    acknowledged: Acknowledged,
    from: u64,
}

impl Gateway for Live {
    type Marks = Vec<Mark>;

    fn check(config: &EdgeConfig) -> Result<(), String> {
        check(config)
    }

    fn wanted(&self) -> &EdgeConfig {
        Live::wanted(self)
    }

    fn incarnation(&self) -> &str {
        self.outbox.incarnation()
    }

    fn waiting(&self) -> Vec<report::Lane> {
        let lanes = self.outbox.status().into_iter();
        lanes
            .map(|lane| report::Lane { name: lane.lane, events: lane.backlog_events, bytes: lane.backlog_bytes })
            .collect()
    }

    fn lost(&self) -> Vec<report::Lost> {
        let lanes: Vec<String> =
            self.outbox.status().into_iter().filter(|lane| !lane.lost.is_empty()).map(|lane| lane.lane).collect();
        let each = LOSSES_MAX / lanes.len().max(1);
        let of = |lane: String| {
            let losses = self.outbox.losses(&lane, each).into_iter();
            losses.map(move |loss| report::Lost {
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

    fn has_twin(&self) -> bool {
        self.uplink.links().snapshot().values().any(|link| link.duplicate_identity.is_some())
    }

    async fn apply(&mut self, new: EdgeConfig, allowed: Allowed) -> Result<Changes, String> {
        Live::apply(self, new, allowed).await.map_err(|e| e.to_string())
    }

    async fn try_out(&mut self, new: EdgeConfig) -> Result<Changes, String> {
        Live::try_out(self, new).await.map_err(|e| e.to_string())
    }

    async fn deliver(&mut self, allowed: Allowed) -> Result<(), String> {
        Live::deliver(self, allowed).await.map_err(|e| e.to_string())
    }

    async fn allow(&mut self, allowed: Allowed) -> Result<(), String> {
        Live::allow(self, allowed).await.map_err(|e| e.to_string())
    }

    async fn keep(&mut self) -> Result<(), String> {
        Live::keep(self).await.map_err(|e| e.to_string())
    }

    fn marks(&self, committed: Option<&EdgeConfig>) -> Self::Marks {
        let lanes = &Live::wanted(self).lanes;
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
            Mark { from: acknowledged.events(), lane, acknowledged }
        };
        names.into_iter().map(mark).collect()
    }

    fn doors(&self) -> Doors {
        let (outbox, gate, probes) = (self.outbox.clone(), self.gate.clone(), self.probes.clone());
        Doors::new(move || {
            let stored: u64 = outbox.status().iter().map(|lane| lane.last).sum();
            let accepted = stored.saturating_sub(probes.load(Ordering::Relaxed));
            Visits { accepted, refused: gate.refusals() }
        })
    }

    fn probe(&self, from: &Self::Marks, probe: Probe) -> impl Future<Output = ()> + Send + 'static {
        let lane = |mark: &Mark| {
            let writer = self.outbox.writer(&mark.lane)?;
            // Each lane's probe event gets its own ID.
            let event = Some(Event { id: random::uuid_v7(), ..probe.event.clone() });
            Some(Lane { writer, acknowledged: mark.acknowledged.clone(), from: mark.from, event })
        };
        let lanes: Vec<Lane> = from.iter().filter_map(lane).collect();
        let asked = Asked {
            lanes,
            probes: self.probes.clone(),
            outbox: self.outbox.clone(),
            links: self.uplink.links().clone(),
        };
        asked.until_acknowledged(probe)
    }
}

/// A running probe, with the lanes that still need a receipt.
struct Asked {
    lanes: Vec<Lane>,
    probes: Arc<AtomicU64>,
    outbox: Outbox,
    links: Links,
}

/// A lane whose count of confirmed events must rise above `from`.
struct Lane {
    writer: Writer,
    acknowledged: Acknowledged,
    from: u64,
    event: Option<Event>,
}

impl Asked {
    /// Acknowledges the probe once every lane has a receipt. Until then, reports why a receipt is missing.
    async fn until_acknowledged(mut self, probe: Probe) {
        let mut told = None;
        for look in 1_u32.. {
            self.lanes.retain(|lane| lane.acknowledged.events() <= lane.from);
            if self.lanes.is_empty() {
                return probe.acknowledged().await;
            }
            let refused = self.append().await.err();
            let reason = refused.or_else(|| (look % TELL_EVERY == 0).then(|| self.trouble()).flatten());
            if let Some(detail) = reason.filter(|reason| told.as_ref() != Some(reason)) {
                told = Some(detail.clone());
                probe.not_yet(detail).await;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Appends one probe event to each connected lane that has no backlog.
    ///
    /// A backlog serves as proof too. If the broker turns out to have the whole backlog already, no receipt arrives,
    /// and the probe event is appended after all. The lane must be connected first: in a lane without a Pulsar topic,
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
    fn trouble(&self) -> Option<String> {
        let name = self.lanes.first()?.writer.lane();
        let links = self.links.snapshot();
        let error =
            links.get(name).filter(|link| link.state != LinkState::Up).and_then(|link| link.last_error.as_deref());
        Some(format!("lane {name}: {}", error.unwrap_or("no receipt yet")))
    }
}
