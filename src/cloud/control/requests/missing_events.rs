//! Asks gateways for the events that a sink's audit misses. They keep delivered events for a week.
//!
//! An event also counts as missing while it waits in the broker, or while its gateway sends it again by itself. So a
//! gateway is asked only if its number of missing events has stayed the same for a while, and the sink has meanwhile
//! read all that the broker had.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::{Schedule, WINDOW};
use crate::topics::{ControlTopics, Replica};
use tidegate_audit::Summary;
use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::{RANGES_MAX, RunRange};
use tidegate_pulsar::names;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_topics::{EntryId, TopicError};

/// Interval between two looks at the audit.
const TICK: Duration = Duration::from_secs(2);

/// Time for which the number of missing events must stay the same before the first request.
const QUIET: Duration = Duration::from_secs(10);

/// Time after which the ends of the partitions are asked for again. An entry there may never be delivered.
const ENDS_VALID: Duration = Duration::from_secs(60);

/// Time without progress after which a worker's partition counts as read. Its checkpoint stops before entries that have
/// no events, such as probes.
const WORKER_RESTS_AFTER: Duration = Duration::from_secs(30);

/// The task for one lane in one sink.
pub struct MissingEvents {
    replica: Arc<Replica>,
    requests: Arc<GatewayRequests>,
    monitor: LaneMonitor,
    /// For each gateway's number of missing events. An offline gateway has none, so it is asked soon after it returns.
    schedules: BTreeMap<String, Schedule<u64>>,
    ends: Option<TopicEnds>,
}

/// The last entry of each partition, at one time.
struct TopicEnds {
    at: Instant,
    entries: Vec<PartitionEnd>,
}

struct PartitionEnd {
    index: u32,
    last: EntryId,
    /// How far the sink had come at that time.
    stored: Option<EntryId>,
}

impl TopicEnds {
    fn are_read(&self, monitor: &LaneMonitor) -> bool {
        self.entries.iter().all(|end| {
            let stored = monitor.stored(end.index);
            let is_resting = stored == end.stored && self.at.elapsed() >= WORKER_RESTS_AFTER;
            stored >= Some(end.last) || (is_resting && monitor.is_elsewhere(Some(end.index)))
        })
    }
}

impl MissingEvents {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>, monitor: LaneMonitor) -> Self {
        Self { replica: topics.replica.clone(), requests, monitor, schedules: BTreeMap::new(), ends: None }
    }

    /// Runs until `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        let work = async {
            loop {
                sleep(TICK).await;
                if let Err(error) = Box::pin(self.ask_due_gateways()).await {
                    tracing::debug!(lane = &**self.monitor.lane(), %error, "cannot find the end of a lane; retrying");
                }
            }
        };
        stop.run_until_cancelled(work).await;
    }

    async fn ask_due_gateways(&mut self) -> Result<(), TopicError> {
        let streams = self.streams_to_fill();
        let now = Instant::now();
        self.schedules.retain(|gateway, schedule| streams.get(gateway).is_some_and(|s| s.missing == schedule.cause));
        for (gateway, stream) in &streams {
            let first = Schedule::new(stream.missing, now + QUIET);
            self.schedules.entry(gateway.clone()).or_insert(first);
        }

        if let Some(TopicEnds { at, .. }) = self.ends.take_if(|ends| ends.are_read(&self.monitor)) {
            let mut due = Vec::new();
            for (gateway, schedule) in self.schedules.iter_mut().filter(|(_, schedule)| schedule.due <= at) {
                schedule.note_sent(now);
                due.push(gateway.clone());
            }
            let asking: Vec<_> = due.iter().map(|gateway| self.ask(gateway, &streams[gateway])).collect();
            futures_util::stream::iter(asking).buffer_unordered(WINDOW).count().await;
        }
        let has_ends = self.ends.as_ref().is_some_and(|ends| ends.at.elapsed() < ENDS_VALID);
        if !has_ends && self.schedules.values().any(|schedule| schedule.due <= now) {
            self.ends = Some(self.find_ends(now).await?);
        }
        Ok(())
    }

    /// Returns the streams with missing events whose gateway is online. Workers may store them.
    fn streams_to_fill(&self) -> BTreeMap<String, Summary> {
        let mut streams = self.monitor.missing_by_gateway();
        if streams.is_empty() {
            return streams;
        }
        let status = self.monitor.status();
        if !status.ready || status.standby {
            return BTreeMap::new();
        }
        let now_ms = self.replica.now_ms();
        self.replica.with(|state| {
            streams.retain(|gateway, _| {
                let reported = state.fleet.get(&gateway.as_str().into());
                reported.is_some_and(|reported| reported.is_online(now_ms, self.replica.present_ms))
            });
        });
        streams
    }

    async fn find_ends(&self, at: Instant) -> Result<TopicEnds, TopicError> {
        let topic = names::lane_topic(&self.replica.tenant, self.monitor.lane());
        let mut entries = Vec::new();
        for index in 0..self.monitor.status().partitions.unwrap_or(0) {
            let end = tidegate_topics::newest(&self.replica.cluster, &names::partition(&topic, index)).await?;
            entries.extend(end.map(|last| PartitionEnd { index, last, stored: self.monitor.stored(index) }));
        }
        Ok(TopicEnds { at, entries })
    }

    async fn ask(&self, gateway: &str, stream: &Summary) {
        let lane = &**self.monitor.lane();
        let action = Action::Resend { lane: lane.to_owned(), ranges: missing_ranges(stream) };
        match self.requests.send_request(gateway, action, None, "the server").await {
            Ok(_) => tracing::info!(gateway, lane, events = stream.missing, "asked a gateway for its missing events"),
            Err(error) => {
                tracing::warn!(gateway, %error, "cannot ask a gateway for its missing events; retrying later")
            }
        }
    }
}

/// Returns ranges that cover the missing events of the listed runs.
fn missing_ranges(stream: &Summary) -> Vec<RunRange> {
    let mut ranges = Vec::new();
    for run in &stream.runs {
        for (index, (first, last)) in run.missing_ranges.iter().enumerate() {
            // The audit lists only the first gaps, and the gateway may have lost exactly those.
            let last = if index + 1 == tidegate_audit::RANGES_MAX { run.last } else { *last };
            ranges.push(RunRange { run: run.run.to_string(), first: *first, last });
        }
    }
    ranges.truncate(RANGES_MAX);
    ranges
}
