//! Serves `/v1/audit`: the delivery counters of one sink, per stream and in total, and the actions that accept a gap
//! or close a stream.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use warp::http::StatusCode;
use warp::reply::Response;

use super::response::{ApiError, Query, json_with_summary};
use super::{ApiContext, is_unprovisioned, lane_exists};
use tidegate_api::audit::{ActionRequest, ActionResult, AuditResponse, Counters, ForgedEvents, StreamView, Totals};
use tidegate_api::damage;
use tidegate_audit::{AuditAction, OTHERS, Summary, gateway_of};
use tidegate_cloud_config::Sink;
use tidegate_common::event::Timestamp;
use tidegate_config::RAW_LANE;
use tidegate_control::joining::refused::GatewayRefusals;
use tidegate_control::{RequestError, Topic};
use tidegate_fleet::raw::RawStatus;
use tidegate_fleet::refused::REFUSED_LANE;
use tidegate_store::lane_monitor::{GatewayPattern, LaneMonitor, LaneStatus, blocking_problem};
use tidegate_store::stored::loss;

/// Maximum number of streams listed in one response. The totals always cover all streams.
const STREAMS_MAX: usize = 10_000;

/// Maximum wait for the sink to store an accepted gap or a closed stream.
const ACTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Builds the audit for the sink, lane and gateway that `query` selects.
pub fn handle(shared: &ApiContext, query: &Query) -> Result<AuditResponse, ApiError> {
    let gateways = query.get("gateway").map(|gateway| GatewayPattern(gateway.to_owned()));
    let is_selected = |name: &str| gateways.as_ref().is_none_or(|pattern| pattern.matches(name));
    let limit = query.get("limit").map(|_| query.limit()).transpose()?;
    let (sink, monitors) = select(shared, query.get("sink"), query.get("lane"))?;
    let mut totals = Totals::default();
    let mut all = Vec::new();
    let mut forged = Vec::new();
    let mut closed_gateways = HashSet::new();
    let problems = problems(shared, &monitors);
    let damaged = damaged_files(shared, sink, query.get("lane"));
    for monitor in monitors {
        for ((gateway, reason), events) in whole_lane(shared, monitor).forged() {
            if is_selected(&gateway) {
                let lane = monitor.lane().to_string();
                forged.push(ForgedEvents { gateway, lane, reason, advice: reason.advice().to_owned(), events });
            }
        }
        let (mut found, without_stream) = monitor.audit(|name| is_selected(gateway_of(name)));
        if gateways.is_none() {
            *totals.without_stream.get_or_insert(0) += without_stream;
        } else if found.is_empty() {
            // The gateway may be among those that the audit has no capacity for.
            found = monitor.audit(|name| name == OTHERS).0;
        }
        for (name, summary) in found {
            totals.closed_streams += usize::from(summary.closed);
            if summary.closed {
                closed_gateways.insert(gateway_of(&name).to_owned());
            } else {
                totals.streams += 1;
                add_counters(&mut totals.counters, &summary);
                all.push((name, monitor.lane(), summary));
            }
        }
    }
    for (name, ..) in &all {
        closed_gateways.remove(gateway_of(name));
    }
    let is_expected = |name: &str| is_selected(name) && !closed_gateways.contains(name);
    let (refused, raw) = match query.get("lane") {
        None => (refused_streams(shared, is_expected, &mut totals), raw_streams(shared, is_expected, &mut totals)),
        Some(_) => Default::default(),
    };
    if limit.is_some() {
        // The sort is stable, so streams with equal counts stay ordered by name.
        all.sort_by_key(|(.., summary)| Reverse((summary.unchecked > 0, summary.missing, summary.waiting)));
    }
    let left_out = totals.streams.saturating_sub(limit.unwrap_or(STREAMS_MAX));
    let views = all.into_iter().map(|(name, lane, summary)| stream_view(&name, lane, summary));
    let mut streams: Vec<_> = views.collect();
    // A limit must not hide the refused messages behind streams that lack nothing.
    let lacks_events = |stream: &StreamView| stream.counters.unchecked > 0 || stream.counters.missing > 0;
    let at = if limit.is_some() { streams.partition_point(lacks_events) } else { streams.len() };
    streams.splice(at..at, refused);
    let mut streams: Vec<_> = streams.into_iter().chain(raw).take(limit.unwrap_or(STREAMS_MAX)).collect();
    shared.control.views.date_backlogs(&mut streams);
    let offline = shared.control.views.offline(is_expected);
    let unheard = shared.control.unheard.list(is_selected);
    let sink = sink.to_owned();
    Ok(AuditResponse { sink, totals, streams, streams_left_out: left_out, forged, problems, unheard, damaged, offline })
}

/// Describes the damaged and missing files of `sink`, or of one of its lanes.
fn damaged_files(shared: &ApiContext, sink: &str, lane: Option<&str>) -> Vec<String> {
    let Some(Sink::Files(files)) = shared.config.sinks.iter().find(|known| known.name() == sink) else {
        return Vec::new();
    };
    let dir = files.dir.join(lane.unwrap_or_default());
    let mut listed = damage::list();
    listed.retain(|damage| !damage.is_healed && Path::new(&damage.file).starts_with(&dir));
    loss::summarize(listed.iter().map(|damage| format!("{}: {}", damage.file, damage.text)))
}

/// Returns `monitor`. If workers share its lane, prefers a sink in which this process reads all of that lane.
fn whole_lane<'a>(shared: &'a ApiContext, monitor: &'a LaneMonitor) -> &'a LaneMonitor {
    let of_lane = shared.monitors.iter().filter(|other| other.lane() == monitor.lane());
    std::iter::once(monitor).chain(of_lane).find(|other| !other.is_elsewhere(None)).unwrap_or(monitor)
}

/// Returns a stream for each selected gateway with raw events that no lane counts, and adds them to `totals`.
fn raw_streams(shared: &ApiContext, is_selected: impl Fn(&str) -> bool, totals: &mut Totals) -> Vec<StreamView> {
    let reported: Vec<(String, RawStatus)> = shared.control.replica.with(|state| {
        let selected = state.fleet.after(None).filter(|(name, _)| is_selected(name.as_str()));
        selected.filter_map(|(name, it)| it.health.as_ref()?.raw.map(|raw| (name.to_string(), raw))).collect()
    });
    let mut streams = Vec::new();
    for (gateway, raw) in reported {
        let mut stream = StreamView { gateway, lane: RAW_LANE.to_owned(), ..StreamView::default() };
        add_raw_counters(&mut stream.counters, &raw);
        if stream.counters.acknowledged == 0 {
            continue;
        }
        if raw.lost > 0 {
            stream.lost.insert("damaged".into(), raw.lost);
        }
        totals.streams += 1;
        add_raw_counters(&mut totals.counters, &raw);
        streams.push(stream);
    }
    streams
}

/// Returns a stream for each selected gateway that holds or has dropped acknowledged messages, and adds them to `totals`.
///
/// A message that has become an event counts in its lane instead.
fn refused_streams(shared: &ApiContext, is_selected: impl Fn(&str) -> bool, totals: &mut Totals) -> Vec<StreamView> {
    let mut streams = Vec::new();
    for GatewayRefusals { gateway, status, is_accepted } in shared.control.refused.list(is_selected) {
        let mut stream = StreamView { gateway: gateway.to_string(), lane: REFUSED_LANE.into(), ..Default::default() };
        let add = |total: &mut u64, events: u64| *total = total.saturating_add(events);
        for counters in [&mut stream.counters, &mut totals.counters] {
            add(&mut counters.acknowledged, status.held.saturating_add(status.dropped_total()));
            add(&mut counters.reported_lost, status.dropped_total());
            add(if is_accepted { &mut counters.accepted } else { &mut counters.waiting }, status.held);
        }
        stream.lost = status.dropped.into_iter().map(|(reason, count)| (reason.into(), count)).collect();
        stream.newest_sender = Some(status.newest_sender).filter(|sender| !sender.is_empty());
        totals.streams += 1;
        streams.push(stream);
    }
    streams
}

/// Leaves out the fetched events, because the lane that delivers them counts them.
fn add_raw_counters(counters: &mut Counters, raw: &RawStatus) {
    let add = |total: &mut u64, events: u64| *total = total.saturating_add(events);
    add(&mut counters.acknowledged, raw.kept.saturating_add(raw.expired).saturating_add(raw.lost));
    add(&mut counters.kept, raw.kept);
    add(&mut counters.expired, raw.expired);
    add(&mut counters.reported_lost, raw.lost);
}

/// Returns the reasons why the audit of `monitors` is not current.
fn problems(shared: &ApiContext, monitors: &[&LaneMonitor]) -> Vec<String> {
    let lanes = monitors.iter().map(|monitor| monitor.status()).filter(|lane| !is_unprovisioned(lane));
    let of_lane =
        |lane: LaneStatus| Some(format!("lane {} is not being stored: {}", lane.lane, blocking_problem(&lane)?.text));
    let mut problems: Vec<String> = lanes.filter_map(of_lane).collect();
    if let Some(problem) = shared.control.replica.problem_of(Topic::Reports) {
        problems.push(format!("the gateways' reports cannot be read: {problem}"));
    } else if shared.control.senders.is_joinable() && shared.control.replica.is_starting() {
        problems.push("the server is starting, and still reads the gateways' reports".to_owned());
    }
    problems.extend(shared.clusters.delivery_problems().into_iter().map(|problem| problem.text));
    problems
}

/// Accepts the gaps of streams or closes them, and answers once the sink has stored that.
pub async fn handle_action(
    shared: &ApiContext,
    action: AuditAction,
    body: &[u8],
    by: &str,
) -> Result<Response, ApiError> {
    let ActionRequest { gateway, lane, sink, reason } =
        tidegate_common::json::from_slice(body).map_err(|e| ApiError::bad_request(format!("invalid request: {e}")))?;
    if reason.trim().is_empty() {
        return Err(ApiError::bad_request("the reason is empty; say why, for the operator log"));
    }
    let (sink, monitors) = select(shared, sink.as_deref(), lane.as_deref())?;
    if let Some(lane) = monitors.iter().find(|monitor| monitor.is_standby()).map(|monitor| monitor.lane()) {
        let text = format!("another process stores lane {lane} in sink {sink}; send this request to that process");
        return Err(ApiError::unavailable(text));
    }
    let mut streams = 0;
    let mut events = 0_u64;
    for monitor in monitors {
        let result =
            tokio::time::timeout(ACTION_TIMEOUT, monitor.request(action, GatewayPattern(gateway.clone()))).await;
        let Ok(Ok((changed_streams, changed_events))) = result else {
            let text = format!("sink {sink} has not stored the change for lane {}; try again", monitor.lane());
            return Err(ApiError::unavailable(text));
        };
        streams += changed_streams;
        events = events.saturating_add(changed_events);
    }
    let pattern = GatewayPattern(gateway.clone());
    let unheard = shared.control.unheard.accept(|name| pattern.matches(name), by).await.map_err(RequestError::from)?;
    if lane.is_none() {
        let accepted = shared.control.refused.accept(|name| pattern.matches(name), by).await;
        let (gateways, held) = accepted.map_err(RequestError::from)?;
        streams += gateways;
        events = events.saturating_add(held);
    }
    if streams == 0 && unheard == 0 {
        return Err(ApiError::not_found(format!("no open stream of {gateway:?}; `tidegate audit` lists the streams")));
    }
    let lane = lane.map_or_else(|| "all lanes".to_owned(), |lane| format!("lane {lane}"));
    let about = format!("{events} events of {gateway}, {lane}, sink {sink}: {reason}");
    Ok(json_with_summary(StatusCode::OK, &ActionResult { streams, events }, about))
}

/// Returns the requested sink and the monitors of its requested lanes. Fails until their audits are loaded.
fn select<'a>(
    shared: &'a ApiContext,
    sink: Option<&str>,
    lane: Option<&str>,
) -> Result<(&'a str, Vec<&'a LaneMonitor>), ApiError> {
    lane_exists(shared, lane)?;
    let sink = select_sink(shared, sink)?;
    let is_selected =
        |monitor: &&LaneMonitor| monitor.sink() == sink && lane.is_none_or(|lane| lane == &**monitor.lane());
    let monitors: Vec<_> = shared.monitors.iter().filter(is_selected).collect();
    match monitors.iter().find_map(|monitor| Some((monitor.lane(), monitor.unavailable_reason()?))) {
        Some((lane, reason)) => Err(ApiError::unavailable(format!(
            "the audit of lane {lane} in sink {sink} is not available yet: {reason}"
        ))),
        None => Ok((sink, monitors)),
    }
}

/// Returns the requested sink, or the first configured sink by default.
fn select_sink<'a>(shared: &'a ApiContext, requested: Option<&str>) -> Result<&'a str, ApiError> {
    let mut sinks: Vec<&str> = shared.monitors.iter().map(LaneMonitor::sink).collect();
    sinks.dedup();
    let found = sinks.iter().find(|sink| requested.is_none_or(|asked| asked == **sink));
    let none = || {
        let text = format!("unknown sink {:?}; the sinks are {}", requested.unwrap_or_default(), sinks.join(", "));
        ApiError::not_found(text)
    };
    found.copied().ok_or_else(none)
}

fn add_counters(counters: &mut Counters, stream: &Summary) {
    let add = |total: &mut u64, events: u64| *total = total.saturating_add(events);
    add(&mut counters.acknowledged, stream.acknowledged);
    add(&mut counters.delivered, stream.delivered);
    add(&mut counters.reported_lost, stream.lost);
    add(&mut counters.waiting, stream.waiting);
    add(&mut counters.accepted, stream.accepted);
    add(&mut counters.missing, stream.missing);
    add(&mut counters.unknown_ends, stream.unknown_ends as u64);
    add(&mut counters.duplicates_removed, stream.duplicates_removed);
    add(&mut counters.order_violations, stream.order_violations);
    add(&mut counters.unchecked, stream.unchecked);
}

fn stream_view(name: &str, topic_lane: &str, summary: Summary) -> StreamView {
    let (gateway, lane) = name.split_once('.').unwrap_or((name, topic_lane));
    let at = |ms| (summary.delivered > 0).then(|| Timestamp::from_unix_ms(ms).to_string());
    let mut counters = Counters::default();
    add_counters(&mut counters, &summary);
    StreamView {
        gateway: gateway.to_owned(),
        lane: lane.to_owned(),
        first: summary.first,
        last: summary.last,
        counters,
        backlog: None,
        first_at: at(summary.first_ms),
        last_at: at(summary.last_ms),
        lost: summary.lost_reasons.into_iter().collect(),
        runs: summary.runs,
        newest_sender: None,
    }
}
