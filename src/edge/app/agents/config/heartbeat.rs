//! Decides whether a heartbeat is worth its bytes: when something has changed, and otherwise rarely. `[pure]`

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tidegate_common::observe::status::{LinkState, LinkStatus};
use tidegate_config::edge::Uplink;
use tidegate_fleet::alerts::AlertStatus;
use tidegate_fleet::device_configs::SetStatus;
use tidegate_fleet::health::Health;
use tidegate_fleet::parts::Stamps;
use tidegate_fleet::raw::RawStatus;
use tidegate_fleet::refused::RefusedStatus;
use tidegate_fleet::report::{FetchProgress, LaneBacklog, LaneProgress, ModelStatus};

/// Maximum time between two checks for changes.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A backlog of fewer events is no news while the lane is connected, because that many may just be in flight.
const BACKLOG_EVENTS_MIN: u64 = 64;

/// After a rejection or a change of a model, the time between heartbeats is the time since then divided by this. The
/// gateway's silence then delays a rollout's decision by at most a tenth.
const WATCHED_DIVISOR: u32 = 10;

/// Time after which unchanged stamps and alerts are sent again, in case the cloud has lost them.
const REPEAT_INTERVAL: Duration = Duration::from_secs(86_400);

/// Time after which unchanged local rules are sent again. They are larger than the other fields.
const RULES_REPEAT_INTERVAL: Duration = Duration::from_secs(7 * 86_400);
/// The same after a connect, which may be to a restored server. A flapping link must not carry them each time.
const RULES_REQUEST_INTERVAL: Duration = Duration::from_secs(3600);

/// The parts of a heartbeat whose change is worth another one.
#[derive(Clone, Debug)]
pub struct Summary {
    condition: Condition,
    positions: Vec<LanePosition>,
    raw: Option<RawStatus>,
    refused: Option<RefusedStatus>,
    progress_interval: Duration,
}

/// The part of a [`Summary`] whose changes are reported at the next check.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    /// The cloud must learn of a longer interval before the shorter one ends.
    heartbeat_interval: Duration,
    is_signed: bool,
    backlogs: Vec<BacklogLevel>,
    lost_events: u64,
    holds_messages: bool,
    downloads: Vec<FetchProgress>,
    problems: Vec<String>,
    parts: Option<Stamps>,
    device_configs: Option<SetStatus>,
    trial_waits: bool,
    /// Set only while the lane for episodes lags behind, because the cloud otherwise knows them already.
    undelivered_alerts: Option<AlertOutline>,
}

/// The parts of an [`AlertStatus`] whose change is worth sending it again.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AlertOutline {
    open_ids: Vec<String>,
    omitted: usize,
    is_delivered: bool,
    local_checksum: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LanePosition {
    confirmed: u64,
    last: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct BacklogLevel {
    waits_for_link: bool,
    /// How often the backlog has doubled beyond [`BACKLOG_EVENTS_MIN`], or `None` below that.
    doublings: Option<u32>,
}

impl Summary {
    pub fn new(
        uplink: &Uplink,
        links: &BTreeMap<String, LinkStatus>,
        backlogs: &[LaneBacklog],
        progress: &[LaneProgress],
        models: &[ModelStatus],
        is_signed: bool,
    ) -> Self {
        let backlog = |lane: &LaneBacklog| {
            let is_up = links.get(&lane.name).is_some_and(|link| link.state == LinkState::Up);
            BacklogLevel {
                waits_for_link: lane.overdue_events() > 0 && !is_up,
                doublings: (lane.overdue_events() / BACKLOG_EVENTS_MIN).checked_ilog2(),
            }
        };
        let condition = Condition {
            heartbeat_interval: uplink.heartbeat_interval,
            is_signed,
            backlogs: backlogs.iter().map(backlog).collect(),
            lost_events: progress.iter().flat_map(|lane| &lane.losses).map(|loss| loss.events).sum(),
            holds_messages: false,
            problems: Vec::new(),
            parts: None,
            device_configs: None,
            trial_waits: false,
            undelivered_alerts: None,
            downloads: models.iter().filter_map(|model| model.fetching).collect(),
        };
        let position = |lane: &LaneProgress| LanePosition {
            confirmed: lane.confirmed,
            last: lane.runs.last().map_or(0, |run| run.last),
        };
        Self {
            condition,
            positions: progress.iter().map(position).collect(),
            raw: None,
            refused: None,
            progress_interval: uplink.progress_interval(),
        }
    }

    /// Adds which problems there are. Their details and the figures change all the time, and wait for a heartbeat.
    #[must_use]
    pub fn with_health(mut self, health: &Health) -> Self {
        self.condition.problems = health.problems.iter().map(|problem| problem.summary.clone()).collect();
        self.condition.parts.clone_from(&health.parts);
        self.condition.device_configs.clone_from(&health.device_configs);
        self.raw = health.raw;
        self.refused.clone_from(&health.refused);
        self.condition.holds_messages = health.refused.as_ref().is_some_and(|refused| refused.held > 0);
        self.condition.trial_waits = health.trial_waits;
        self.condition.undelivered_alerts = health.alerts.as_ref().map(AlertOutline::of).filter(|it| !it.is_delivered);
        self
    }
}

impl AlertOutline {
    fn of(status: &AlertStatus) -> Self {
        Self {
            open_ids: status.open.iter().map(|episode| episode.id.clone()).collect(),
            omitted: status.omitted,
            is_delivered: status.undelivered == 0,
            local_checksum: status.local_checksum,
        }
    }
}

/// Decides which heartbeats carry the stamps and the status of the alerts, so that these cost no bytes while steady.
#[derive(Default)]
pub struct SteadyFields {
    alerts: Option<(Instant, Option<AlertOutline>)>,
    parts: Option<(Instant, Option<Stamps>)>,
    local_rules: Option<SentRules>,
}

#[derive(Clone, Copy)]
struct SentRules {
    checksum: Option<u32>,
    at: Instant,
    repeat_after: Duration,
}

impl SteadyFields {
    /// Makes the next heartbeat carry them. Unchanged local rules follow within an hour.
    pub fn request(&mut self) {
        let local_rules = self.local_rules.map(|sent| SentRules { repeat_after: RULES_REQUEST_INTERVAL, ..sent });
        *self = Self { local_rules, ..Self::default() };
    }

    /// Notes that the cloud did not get a heartbeat with `health`.
    pub fn note_unsent(&mut self, health: Option<&Health>) {
        self.request();
        if health.and_then(|health| health.alerts.as_ref()).is_some_and(|status| status.local_rules.is_some()) {
            self.local_rules = None;
        }
    }

    /// Removes the fields that the cloud knows from a heartbeat. The others count as sent.
    pub fn omit_known(&mut self, health: &mut Health, now: Instant) {
        if let Some(status) = &mut health.alerts {
            let checksum = status.local_checksum;
            self.local_rules.take_if(|sent| sent.checksum != checksum || now >= sent.at + sent.repeat_after);
            if self.local_rules.is_some() {
                status.local_rules = None;
            } else if status.local_rules.is_some() {
                self.local_rules = Some(SentRules { checksum, at: now, repeat_after: RULES_REPEAT_INTERVAL });
                self.alerts = None;
            }
        }
        if !note_if_due(&mut self.alerts, health.alerts.as_ref().map(AlertOutline::of), now) {
            health.alerts = None;
        }
        if !note_if_due(&mut self.parts, health.parts.clone(), now) {
            health.parts = None;
        }
    }
}

/// Returns whether `value` must be sent, and then makes it the `last` one.
fn note_if_due<T: PartialEq>(last: &mut Option<(Instant, T)>, value: T, now: Instant) -> bool {
    let is_due = last.as_ref().is_none_or(|(at, sent)| *sent != value || now >= *at + REPEAT_INTERVAL);
    if is_due {
        *last = Some((now, value));
    }
    is_due
}

#[derive(Default)]
pub struct Heartbeats {
    /// The last heartbeat, unless the next check must send one in any case.
    last: Option<(Instant, Summary)>,
    watched_since: Option<Instant>,
}

impl Heartbeats {
    /// Makes the next check send a heartbeat.
    pub fn request(&mut self) {
        self.last = None;
    }

    /// Notes a rejection or a change of a model. The cloud judges them only when later reports arrive.
    pub fn watch(&mut self, now: Instant) {
        self.watched_since = Some(now);
    }

    /// Returns whether to send a heartbeat now. If so, it counts as sent.
    pub fn check(&mut self, summary: Summary, now: Instant) -> bool {
        let is_due = self.is_due(&summary, now);
        if is_due {
            self.last = Some((now, summary));
        }
        is_due
    }

    fn is_due(&self, summary: &Summary, now: Instant) -> bool {
        let Some((sent_at, sent)) = &self.last else { return true };
        let ends_before_next_check = |interval: Duration| *sent_at + interval < now + CHECK_INTERVAL;
        if summary.condition != sent.condition || ends_before_next_check(summary.condition.heartbeat_interval) {
            return true;
        }
        let has_progressed =
            summary.positions != sent.positions || summary.raw != sent.raw || summary.refused != sent.refused;
        if has_progressed && ends_before_next_check(summary.progress_interval) {
            return true;
        }
        self.watched_since.is_some_and(|since| ends_before_next_check((now - since) / WATCHED_DIVISOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::report::LostEvents;

    struct Gateway {
        uplink: Uplink,
        link: LinkState,
        confirmed: u64,
        backlog: u64,
        lost: u64,
        heartbeats: Heartbeats,
        now: Instant,
    }

    fn metered() -> Uplink {
        let rarely = Duration::from_secs(1800);
        Uplink { heartbeat_interval: rarely, profile: tidegate_config::edge::Profile::Metered, ..Uplink::default() }
    }

    /// Checks once a minute, after `change`. Returns the minutes with a heartbeat.
    fn heartbeats(uplink: Uplink, minutes: u64, change: impl Fn(u64, &mut Gateway)) -> Vec<u64> {
        let heartbeats = Heartbeats::default();
        let now = Instant::now();
        let mut gateway = Gateway { uplink, link: LinkState::Up, confirmed: 0, backlog: 0, lost: 0, heartbeats, now };
        let check = |minute: &u64| {
            gateway.now += CHECK_INTERVAL;
            change(*minute, &mut gateway);
            let links = [("a".to_owned(), LinkStatus { state: gateway.link, ..LinkStatus::default() })].into();
            let backlog = LaneBacklog { name: "a".into(), events: gateway.backlog, bytes: 0, lingering: 0 };
            let losses = vec![LostEvents { first: 1, last: 9, events: gateway.lost, reason: "full".into() }];
            let progress = LaneProgress { lane: "a".into(), confirmed: gateway.confirmed, runs: Vec::new(), losses };
            let summary = Summary::new(&gateway.uplink, &links, &[backlog], &[progress], &[], true);
            gateway.heartbeats.check(summary, gateway.now)
        };
        (0..=minutes).filter(check).collect()
    }

    #[test]
    fn steady_gateway_reports_only_at_its_intervals() {
        let busy = |minute: u64, gateway: &mut Gateway| {
            gateway.confirmed = minute;
            gateway.backlog = minute % 3;
        };
        assert_eq!(heartbeats(Uplink::default(), 12, |_, _| {}), [0, 5, 10]);
        assert_eq!(heartbeats(Uplink::default(), 3, busy), [0, 1, 2, 3]);
        assert_eq!(heartbeats(metered(), 70, busy), [0, 30, 60]);
    }

    #[test]
    fn steady_alerts_and_stamps_are_sent_once_a_day() {
        let mut schedule = SteadyFields::default();
        let start = Instant::now();
        let is_sent = |hour: &u64| {
            let status = AlertStatus { undelivered: u64::from(*hour == 3), last_seq: *hour, ..AlertStatus::default() };
            let mut health = Health { alerts: Some(status), parts: Some(Stamps::new()), ..Health::default() };
            schedule.omit_known(&mut health, start + Duration::from_secs(hour * 3600));
            assert_eq!(health.parts.is_some(), [0, 24, 48].contains(hour));
            health.alerts.is_some()
        };
        assert_eq!((0..60).filter(is_sent).collect::<Vec<_>>(), [0, 3, 4, 28, 52]);
    }

    #[test]
    fn local_rules_follow_a_change_at_once_and_connects_hourly() {
        let mut schedule = SteadyFields::default();
        let start = Instant::now();
        let is_sent = |minute: &u64| {
            if (20..50).contains(minute) {
                schedule.request();
            }
            let local_checksum = Some(u32::from(*minute >= 10));
            let status = AlertStatus { local_checksum, local_rules: Some(String::new()), ..AlertStatus::default() };
            let mut health = Health { alerts: Some(status), ..Health::default() };
            schedule.omit_known(&mut health, start + Duration::from_secs(minute * 60));
            health.alerts.is_some_and(|status| status.local_rules.is_some())
        };
        assert_eq!((0..8 * 1440).filter(is_sent).collect::<Vec<_>>(), [0, 10, 70, 70 + 7 * 1440]);
    }

    #[test]
    fn metered_gateway_reports_each_change_at_the_next_check() {
        let sent = heartbeats(metered(), 25, |minute, gateway| match minute {
            2 => gateway.lost = 5,
            4 => gateway.link = LinkState::Down,
            5 => gateway.backlog = 1,
            7 => gateway.backlog = 100,
            8 => gateway.backlog = 120,
            9 => gateway.backlog = 200,
            11 => gateway.link = LinkState::Up,
            13 => gateway.backlog = 0,
            15 => gateway.uplink.heartbeat_interval *= 2,
            17 => gateway.heartbeats.request(),
            _ => {}
        });
        assert_eq!(sent, [0, 2, 5, 7, 9, 11, 13, 15, 17]);
    }

    #[test]
    fn metered_gateway_delays_a_rollout_by_at_most_a_tenth_and_then_falls_quiet() {
        let sent = heartbeats(metered(), 600, |minute, gateway| {
            if minute == 0 {
                gateway.heartbeats.watch(gateway.now);
            }
        });
        assert!(sent.windows(2).all(|pair| pair[1] - pair[0] <= (pair[1] / 10).max(1)), "{sent:?}");
        assert_eq!(sent.iter().filter(|minute| **minute > 540).count(), 2, "{sent:?}");
    }
}
