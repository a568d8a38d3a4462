//! Serves `/v1/audit`: the delivery counters of one sink, per stream and in total.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::response::{Problem, Query};
use super::{ApiContext, lane_exists};
use crate::audit::Summary;
use crate::lane_monitor::LaneMonitor;
use tidegate_common::event::Timestamp;
use tidegate_pulsar::names::Stream;

/// Maximum number of streams listed in one response. The totals always cover all streams.
const STREAMS_MAX: usize = 10_000;

/// Response body of `/v1/audit`. The invariant is: acknowledged = delivered + reported lost + missing.
#[derive(Debug, Serialize)]
pub struct AuditResponse {
    sink: String,
    totals: Totals,
    streams: Vec<StreamView>,
    /// Number of streams omitted because of the response limit.
    streams_left_out: usize,
}

#[derive(Debug, Default, Serialize)]
struct Totals {
    streams: usize,
    /// Number of events that gateways are known to have accepted.
    acknowledged: u64,
    delivered: u64,
    /// Number of events that gateways reported as evicted or lost.
    reported_lost: u64,
    /// Number of events that did not arrive and that no loss report explains.
    missing: u64,
    duplicates_removed: u64,
    order_violations: u64,
    /// Number of events stored without a duplicate check, because an audit limit was reached.
    unchecked: u64,
    /// Number of stored events without a gateway sequence number. `None` when filtering by node, because they belong to
    /// no node.
    without_stream: Option<u64>,
}

#[derive(Debug, Serialize)]
struct StreamView {
    node: String,
    incarnation: String,
    lane: String,
    first: u64,
    last: u64,
    acknowledged: u64,
    delivered: u64,
    reported_lost: u64,
    /// Lost events, broken down by reason.
    lost: BTreeMap<Box<str>, u64>,
    missing: u64,
    /// The lowest gaps, as inclusive ranges of sequence numbers. Long lists are truncated.
    missing_ranges: Vec<(u64, u64)>,
    duplicates_removed: u64,
    order_violations: u64,
    unchecked: u64,
    first_at: String,
    last_at: String,
}

/// Builds the audit for the sink, lane and node that `query` selects.
pub fn handle(shared: &ApiContext, query: &Query) -> Result<AuditResponse, Problem> {
    let (node, lane) = (query.get("node"), query.get("lane"));
    let limit = query.get("limit").map(|_| query.limit()).transpose()?;
    lane_exists(shared, lane)?;
    let sink = select_sink(shared, query.get("sink"))?;
    let (mut totals, mut all) = (Totals::default(), Vec::new());
    let is_selected = |board: &&LaneMonitor| board.sink() == sink && lane.is_none_or(|lane| lane == &**board.lane());
    let monitors = shared.monitors.iter().filter(is_selected);
    for monitor in monitors {
        if let Some(reason) = monitor.unavailable_reason() {
            let text = format!("the audit of lane {} in sink {sink} is not available yet: {reason}", monitor.lane());
            return Err(Problem::unavailable(text));
        }
        let of_node = |name: &str| node.is_none_or(|node| name.split('.').next() == Some(node));
        let (found, without_stream) = monitor.audit(of_node);
        if node.is_none() {
            *totals.without_stream.get_or_insert(0) += without_stream;
        }
        for (name, summary) in found {
            totals.add(&summary);
            all.push((name, summary));
        }
    }
    if limit.is_some() {
        // The sort is stable, so streams with equal counts stay ordered by name.
        all.sort_by_key(|(_, summary)| Reverse(summary.missing));
    }
    let left_out = all.len().saturating_sub(limit.unwrap_or(STREAMS_MAX));
    all.truncate(limit.unwrap_or(STREAMS_MAX));
    let streams = all.into_iter().filter_map(|(name, summary)| StreamView::of(&name, summary)).collect();
    Ok(AuditResponse { sink: sink.to_owned(), totals, streams, streams_left_out: left_out })
}

/// Returns the requested sink, or the first configured sink by default.
fn select_sink<'a>(shared: &'a ApiContext, requested: Option<&str>) -> Result<&'a str, Problem> {
    let mut sinks: Vec<&str> = shared.monitors.iter().map(LaneMonitor::sink).collect();
    sinks.dedup();
    let found = sinks.iter().find(|sink| requested.is_none_or(|asked| asked == **sink));
    let none = || {
        let text = format!("unknown sink {:?}; the sinks are {}", requested.unwrap_or_default(), sinks.join(", "));
        Problem::not_found(text)
    };
    found.copied().ok_or_else(none)
}

impl Totals {
    fn add(&mut self, stream: &Summary) {
        self.streams += 1;
        self.acknowledged = self.acknowledged.saturating_add(stream.acknowledged);
        self.delivered += stream.delivered;
        self.reported_lost = self.reported_lost.saturating_add(stream.lost);
        self.missing = self.missing.saturating_add(stream.missing);
        self.duplicates_removed += stream.duplicates_removed;
        self.order_violations += stream.order_violations;
        self.unchecked += stream.unchecked;
    }
}

impl StreamView {
    fn of(name: &str, summary: Summary) -> Option<Self> {
        let Stream { node, incarnation, lane } = Stream::parse(name)?;
        let at = |ms| Timestamp::from_unix_ms(ms).to_string();
        Some(Self {
            node,
            incarnation,
            lane,
            first: summary.first,
            last: summary.last,
            acknowledged: summary.acknowledged,
            delivered: summary.delivered,
            reported_lost: summary.lost,
            lost: summary.lost_reasons.into_iter().collect(),
            missing: summary.missing,
            first_at: at(summary.first_ms),
            last_at: at(summary.last_ms),
            missing_ranges: summary.missing_ranges,
            duplicates_removed: summary.duplicates_removed,
            order_violations: summary.order_violations,
            unchecked: summary.unchecked,
        })
    }
}
