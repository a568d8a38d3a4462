//! Serves `/v1/audit`: the delivery counters of one sink, per stream and in total, and the actions that accept a gap
//! or close a stream.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use warp::http::StatusCode;
use warp::reply::Response;

use super::response::{Problem, Query, json_with_summary};
use super::{ApiContext, lane_exists};
use crate::audit::{AuditAction, OTHERS, RunSummary, Summary, gateway_of};
use crate::store::lane_monitor::{GatewayPattern, LaneMonitor};
use tidegate_common::event::Timestamp;

/// Maximum number of streams listed in one response. The totals always cover all streams.
const STREAMS_MAX: usize = 10_000;

/// Maximum wait for the sink to store an accepted gap or a closed stream.
const ACTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Response body of `/v1/audit`. The invariant is: acknowledged = delivered + reported lost + waiting + accepted +
/// missing.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Audit"))]
pub struct AuditResponse {
    sink: String,
    totals: Totals,
    streams: Vec<StreamView>,
    /// Number of streams omitted because of the response limit.
    streams_left_out: usize,
    /// The events that failed the check of their sender since this process started. No counter above includes them.
    forged: Vec<ForgedEvents>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ForgedEvents {
    /// The gateway that the events name. Empty if they name none, or if there are too many names to list.
    gateway: String,
    lane: String,
    #[cfg_attr(test, schemars(extend("enum" = ["untagged", "wrong-tag", "revoked", "not-joined"])))]
    reason: &'static str,
    /// The likely cause and the remedy.
    advice: &'static str,
    events: u64,
}

#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AuditTotals"))]
struct Totals {
    streams: usize,
    /// Number of streams that an operator has closed. No other counter includes them.
    closed_streams: usize,
    #[serde(flatten)]
    counters: Counters,
    /// Number of stored events without a gateway sequence number. `None` when filtering by gateway, because they belong
    /// to no gateway.
    without_stream: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Counters {
    acknowledged: u64,
    delivered: u64,
    reported_lost: u64,
    waiting: u64,
    accepted: u64,
    missing: u64,
    unknown_ends: u64,
    duplicates_removed: u64,
    order_violations: u64,
    unchecked: u64,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "StreamAudit"))]
struct StreamView {
    gateway: String,
    lane: String,
    first: u64,
    last: u64,
    #[serde(flatten)]
    counters: Counters,
    /// Lost events, broken down by reason.
    lost: BTreeMap<Box<str>, u64>,
    runs: Vec<RunSummary>,
    /// `None` until an event has arrived.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    first_at: Option<String>,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    last_at: Option<String>,
}

/// Request body of `/v1/audit/accept` and `/v1/audit/close`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AuditActionRequest"))]
#[serde(deny_unknown_fields)]
pub struct ActionRequest {
    /// A gateway's name, or a prefix of names followed by `*`.
    gateway: String,
    lane: Option<String>,
    sink: Option<String>,
    reason: String,
}

/// Builds the audit for the sink, lane and gateway that `query` selects.
pub fn handle(shared: &ApiContext, query: &Query) -> Result<AuditResponse, Problem> {
    let gateways = query.get("gateway").map(|gateway| GatewayPattern(gateway.to_owned()));
    let limit = query.get("limit").map(|_| query.limit()).transpose()?;
    let (sink, monitors) = select(shared, query.get("sink"), query.get("lane"))?;
    let (mut totals, mut all, mut forged) = (Totals::default(), Vec::new(), Vec::new());
    for monitor in monitors {
        for ((gateway, reason), events) in monitor.forged() {
            if gateways.as_ref().is_none_or(|gateways| gateways.matches(&gateway)) {
                let lane = monitor.lane().to_string();
                forged.push(ForgedEvents { gateway, lane, reason: reason.code(), advice: reason.advice(), events });
            }
        }
        let (mut found, without_stream) =
            monitor.audit(|name| gateways.as_ref().is_none_or(|n| n.matches(gateway_of(name))));
        if gateways.is_none() {
            *totals.without_stream.get_or_insert(0) += without_stream;
        } else if found.is_empty() {
            // The gateway may be among those that the audit has no capacity for.
            found = monitor.audit(|name| name == OTHERS).0;
        }
        for (name, summary) in found {
            totals.closed_streams += usize::from(summary.closed);
            if !summary.closed {
                totals.streams += 1;
                totals.counters.add(&summary);
                all.push((name, monitor.lane(), summary));
            }
        }
    }
    if limit.is_some() {
        // The sort is stable, so streams with equal counts stay ordered by name.
        all.sort_by_key(|(.., summary)| Reverse((summary.unchecked > 0, summary.missing, summary.waiting)));
    }
    let left_out = all.len().saturating_sub(limit.unwrap_or(STREAMS_MAX));
    all.truncate(limit.unwrap_or(STREAMS_MAX));
    let streams = all.into_iter().map(|(name, lane, summary)| StreamView::of(&name, lane, summary)).collect();
    Ok(AuditResponse { sink: sink.to_owned(), totals, streams, streams_left_out: left_out, forged })
}

/// Accepts the gaps of streams or closes them, and answers once the sink has stored that.
pub async fn handle_action(shared: &ApiContext, action: AuditAction, body: &[u8]) -> Result<Response, Problem> {
    let ActionRequest { gateway, lane, sink, reason } =
        tidegate_common::json::from_slice(body).map_err(|e| Problem::bad_request(format!("invalid request: {e}")))?;
    if reason.trim().is_empty() {
        return Err(Problem::bad_request("the reason is empty; say why, for the operator log"));
    }
    let (sink, monitors) = select(shared, sink.as_deref(), lane.as_deref())?;
    if let Some(lane) = monitors.iter().find(|monitor| monitor.is_standby()).map(|monitor| monitor.lane()) {
        let text = format!("another process stores lane {lane} in sink {sink}; send this request to that process");
        return Err(Problem::unavailable(text));
    }
    let (mut streams, mut events) = (0, 0_u64);
    for monitor in monitors {
        let result =
            tokio::time::timeout(ACTION_TIMEOUT, monitor.request(action, GatewayPattern(gateway.clone()))).await;
        let Ok(Ok(result)) = result else {
            let text = format!("sink {sink} has not stored the change for lane {}; try again", monitor.lane());
            return Err(Problem::unavailable(text));
        };
        (streams, events) = (streams + result.0, events.saturating_add(result.1));
    }
    if streams == 0 {
        return Err(Problem::not_found(format!("no open stream of {gateway:?}; `tidegate audit` lists the streams")));
    }
    let lane = lane.map_or_else(|| "all lanes".to_owned(), |lane| format!("lane {lane}"));
    let about = format!("{events} events of {gateway}, {lane}, sink {sink}: {reason}");
    Ok(json_with_summary(StatusCode::OK, &serde_json::json!({"streams": streams, "events": events}), about))
}

/// Returns the requested sink and the monitors of its requested lanes. Fails until their audits are loaded.
fn select<'a>(
    shared: &'a ApiContext,
    sink: Option<&str>,
    lane: Option<&str>,
) -> Result<(&'a str, Vec<&'a LaneMonitor>), Problem> {
    lane_exists(shared, lane)?;
    let sink = select_sink(shared, sink)?;
    let is_selected = |monitor: &&LaneMonitor| monitor.sink() == sink && lane.is_none_or(|l| l == &**monitor.lane());
    let monitors: Vec<_> = shared.monitors.iter().filter(is_selected).collect();
    match monitors.iter().find_map(|monitor| Some((monitor.lane(), monitor.unavailable_reason()?))) {
        Some((lane, reason)) => {
            Err(Problem::unavailable(format!("the audit of lane {lane} in sink {sink} is not available yet: {reason}")))
        }
        None => Ok((sink, monitors)),
    }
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

impl Counters {
    fn add(&mut self, stream: &Summary) {
        let add = |total: &mut u64, events: u64| *total = total.saturating_add(events);
        add(&mut self.acknowledged, stream.acknowledged);
        add(&mut self.delivered, stream.delivered);
        add(&mut self.reported_lost, stream.lost);
        add(&mut self.waiting, stream.waiting);
        add(&mut self.accepted, stream.accepted);
        add(&mut self.missing, stream.missing);
        add(&mut self.unknown_ends, stream.unknown_ends as u64);
        add(&mut self.duplicates_removed, stream.duplicates_removed);
        add(&mut self.order_violations, stream.order_violations);
        add(&mut self.unchecked, stream.unchecked);
    }
}

impl StreamView {
    fn of(name: &str, topic_lane: &str, summary: Summary) -> Self {
        let (gateway, lane) = name.split_once('.').unwrap_or((name, topic_lane));
        let at = |ms| (summary.delivered > 0).then(|| Timestamp::from_unix_ms(ms).to_string());
        let mut counters = Counters::default();
        counters.add(&summary);
        Self {
            gateway: gateway.to_owned(),
            lane: lane.to_owned(),
            first: summary.first,
            last: summary.last,
            counters,
            first_at: at(summary.first_ms),
            last_at: at(summary.last_ms),
            lost: summary.lost_reasons.into_iter().collect(),
            runs: summary.runs,
        }
    }
}
