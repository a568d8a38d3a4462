//! Decides whether a lane is delivering, and since when it is not. `[pure]`
//!
//! On some links each connection opens, and then carries no batch. The link's state keeps changing there, so only a
//! receipt ends the problem.

use std::time::{Duration, Instant};

use tidegate_common::observe::status::{LinkState, LinkStatus};
use tidegate_fleet::problem::{Problem, ProblemCode};

/// Time for which a lane may wait for a receipt, if nothing fails meanwhile.
const STALL_MAX: Duration = Duration::from_secs(120);

/// Follows the receipts of one lane through samples of its state.
#[derive(Debug, Default)]
pub struct DeliveryWatch {
    counts: EventCounts,
    last_error_ms: Option<i64>,
    wait: Option<Wait>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct EventCounts {
    /// The confirmed sequence number, which also moves past lost events.
    pub confirmed: u64,
    pub lost: u64,
    pub backlog: u64,
}

/// A time without a receipt, in which the lane always lacked a connection or had events to send.
#[derive(Debug)]
struct Wait {
    since: Instant,
    /// The last step that has failed in this time.
    failure: Option<String>,
}

impl DeliveryWatch {
    pub fn observe(&mut self, counts: EventCounts, link: &LinkStatus, now: Instant) {
        let newly_lost = counts.lost.saturating_sub(self.counts.lost);
        let has_receipt = counts.confirmed.saturating_sub(self.counts.confirmed) > newly_lost;
        let has_new_error = link.last_error.is_some() && link.last_error_ms != self.last_error_ms;
        self.counts = counts;
        self.last_error_ms = link.last_error_ms;

        let is_disconnected =
            link.state == LinkState::Down || (link.state == LinkState::Connecting && link.last_error.is_some());
        let is_due = link.state != LinkState::Off && link.paused_by.is_none() && counts.backlog > link.lingering;
        if has_receipt {
            self.wait = None;
        }
        if !is_disconnected && !is_due {
            self.wait = None;
            return;
        }
        let wait = self.wait.get_or_insert(Wait { since: now, failure: None });
        if is_disconnected || (has_new_error && !has_receipt) {
            wait.failure = Some(link.last_error.clone().unwrap_or_else(|| "the lane has no connection".to_owned()));
        }
    }

    /// Returns the problem as of the last sample.
    pub fn problem(&self, lane: &str, now: Instant) -> Option<Problem> {
        let wait = self.wait.as_ref()?;
        let waited = now.saturating_duration_since(wait.since);
        let step = match &wait.failure {
            Some(failure) => failure.as_str(),
            None if waited > STALL_MAX => {
                "no receipt arrives; the link is too slow or loses packets, or the broker is stuck"
            }
            None => return None,
        };
        let summary = format!("Lane {lane} is not delivering");
        let problem =
            Problem::error(ProblemCode::UplinkDown, summary, format!("events are kept on disk: {step}")).about(lane);
        Some(Problem { lasted_s: Some(waited.as_secs()), ..problem })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAITING: EventCounts = EventCounts { confirmed: 0, lost: 0, backlog: 5 };

    fn link(state: LinkState, error: Option<(&str, i64)>) -> LinkStatus {
        let last_error = error.map(|(text, _)| text.to_owned());
        LinkStatus { state, last_error, last_error_ms: error.map(|(_, ms)| ms), ..LinkStatus::default() }
    }

    /// Returns a function that takes a sample at a second, and returns the problem's age and detail.
    fn sampler() -> impl FnMut(u64, EventCounts, &LinkStatus) -> Option<(u64, String)> {
        let mut watch = DeliveryWatch::default();
        let start = Instant::now();
        move |second, counts, link| {
            let now = start + Duration::from_secs(second);
            watch.observe(counts, link, now);
            watch.problem("a", now).map(|problem| (problem.lasted_s.unwrap(), problem.detail))
        }
    }

    #[test]
    fn only_a_receipt_ends_the_problem_of_a_lane_with_events() {
        let mut sample = sampler();
        let problem = |age, step| Some((age, format!("events are kept on disk: {step}")));
        assert_eq!(sample(0, WAITING, &link(LinkState::Up, None)), None);
        // The lane has failed and connected again between two samples.
        assert_eq!(sample(15, WAITING, &link(LinkState::Up, Some(("silent", 1)))), problem(15, "silent"));
        assert_eq!(sample(30, WAITING, &link(LinkState::Down, Some(("refused", 2)))), problem(30, "refused"));
        assert_eq!(sample(95, WAITING, &link(LinkState::Up, None)), problem(95, "refused"));
        let evicted = EventCounts { confirmed: 3, lost: 3, ..WAITING };
        assert_eq!(sample(400, evicted, &link(LinkState::Up, None)), problem(400, "refused"));
        assert_eq!(sample(405, EventCounts { confirmed: 4, ..evicted }, &link(LinkState::Up, None)), None);
    }

    #[test]
    fn lane_without_errors_has_the_problem_after_two_minutes() {
        let mut sample = sampler();
        let up = link(LinkState::Up, None);
        assert_eq!(sample(0, EventCounts::default(), &up), None);
        assert_eq!(sample(1000, WAITING, &up), None);
        assert_eq!(sample(1120, WAITING, &up), None);
        assert_eq!(sample(1121, WAITING, &up).unwrap().0, 121);
    }

    #[test]
    fn no_receipt_is_due_for_an_idle_paused_or_lingering_lane() {
        for (counts, status) in [
            (EventCounts::default(), link(LinkState::Up, Some(("refused", 1)))),
            (WAITING, link(LinkState::Off, None)),
            (WAITING, LinkStatus { paused_by: Some("quiet_hours".to_owned()), ..link(LinkState::Paused, None) }),
            (WAITING, LinkStatus { lingering: 5, ..link(LinkState::Up, None) }),
        ] {
            let mut sample = sampler();
            assert!(sample(0, counts, &link(LinkState::Down, Some(("refused", 1)))).is_some());
            assert_eq!(sample(1000, counts, &status), None, "{status:?}");
        }
    }
}
