//! Builds the one-line gateway status that the service manager displays.

use std::collections::BTreeMap;

use tidegate_common::observe::status::{LinkState, LinkStatus, MembershipStatus};
use tidegate_storage::outbox::LaneStatus;

/// Formats the status line: whether events are accepted, the size of the backlog, the state of the uplink, and why
/// the gateway cannot join or renew its credentials.
pub fn edge_line(
    lanes: &[LaneStatus],
    links: &BTreeMap<String, LinkStatus>,
    membership: Option<MembershipStatus>,
) -> String {
    let problem = membership.and_then(|status| status.problem);
    let mut parts = vec![describe_ingest(lanes), describe_backlog(lanes)];
    if links.values().any(|link| link.state != LinkState::Off) {
        parts.push(describe_uplink(links));
    } else if problem.is_none() {
        parts.push("no uplink is configured".to_owned());
    }
    parts.extend(problem);
    parts.join("; ")
}

fn describe_ingest(lanes: &[LaneStatus]) -> String {
    for lane in lanes {
        if let Some(reason) = &lane.refusing {
            return format!("lane {} is rejecting events: {reason}", lane.lane);
        }
    }
    "accepting events".to_owned()
}

fn describe_backlog(lanes: &[LaneStatus]) -> String {
    let events: u64 = lanes.iter().map(|lane| lane.backlog_events).sum();
    let bytes: u64 = lanes.iter().map(|lane| lane.backlog_bytes).sum();
    match events {
        0 => "no backlog".to_owned(),
        1 => format!("1 event waiting ({} KiB)", bytes.div_ceil(1024)),
        _ => format!("{events} events waiting ({} KiB)", bytes.div_ceil(1024)),
    }
}

fn describe_uplink(links: &BTreeMap<String, LinkStatus>) -> String {
    let down = links.iter().find(|(_, link)| matches!(link.state, LinkState::Down | LinkState::Connecting));
    if let Some((lane, link)) = down {
        return match &link.last_error {
            Some(error) => format!("uplink of lane {lane} is down: {error}"),
            None => format!("lane {lane} is connecting"),
        };
    }
    for (lane, link) in links {
        if let Some(limit) = &link.paused_by {
            return format!("lane {lane} is paused: {limit}");
        }
    }
    "link up".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane(events: u64, refusing: Option<&str>) -> LaneStatus {
        let refusing = refusing.map(str::to_owned);
        LaneStatus {
            lane: "telemetry".into(),
            backlog_events: events,
            backlog_bytes: 100 * events,
            refusing,
            ..LaneStatus::default()
        }
    }

    fn link(state: LinkState, error: Option<&str>) -> BTreeMap<String, LinkStatus> {
        [("telemetry".to_owned(), LinkStatus { state, last_error: error.map(str::to_owned), ..LinkStatus::default() })]
            .into()
    }

    #[test]
    fn gateway_status_line_shows_backlog_and_its_cause() {
        let says = |lanes: &[LaneStatus], links, line: &str| assert_eq!(edge_line(lanes, &links, None), line);
        says(&[lane(0, None)], BTreeMap::new(), "accepting events; no backlog; no uplink is configured");
        says(&[lane(0, None)], link(LinkState::Up, Some("old")), "accepting events; no backlog; link up");
        says(
            &[lane(50, None)],
            link(LinkState::Down, Some("connection refused")),
            "accepting events; 50 events waiting (5 KiB); uplink of lane telemetry is down: connection refused",
        );
        says(
            &[lane(1000, Some("the disk is full"))],
            link(LinkState::Connecting, None),
            "lane telemetry is rejecting events: the disk is full; 1000 events waiting (98 KiB); \
             lane telemetry is connecting",
        );
    }
}
