//! Tests when alerts fire, end and are sent.

use proptest::prelude::*;

use super::episodes::{CLOSE_AFTER_MS, GROUP_WAIT_MS, OPEN_AFTER_MS};
use super::record::FLAP_WINDOW_MS;
use super::table::{PER_DEVICE_MAX, PER_GATEWAY_MAX};
use super::*;
use crate::conditions::{self, ProblemList, Situation, offline_gateways};
use tidegate_common::event::Timestamp;
use tidegate_config::receivers::NotifyFormat;
use tidegate_control::state::reports::ReportedAlerts;
use tidegate_fleet::alerts::AlertStatus;
use tidegate_fleet::problem::{self, Problem, ProblemCode};
use tidegate_readings::rules::{Episode, EpisodeState, Observation, ObservedValue, When};

use State::{Firing, Resolved, Unwatched};

mod unjudged;

const START_MS: i64 = 1_800_000_000_000;
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// An engine with the default rules, the rule `warm`, the receiver `r`, and the gateways `g` and `h`.
struct Rig {
    engine: Engine,
    descriptions: Descriptions,
    gateways: Gateways,
    server: ProblemList,
    now: Now,
    last_seq: u64,
}

fn observation_of(value: &str) -> Observation {
    Observation::Value(ObservedValue { value: value.to_owned(), ..ObservedValue::default() })
}

impl Rig {
    fn new() -> Self {
        let mut descriptions = Descriptions::default();
        descriptions.rules = vec![Rule { name: "warm".into(), ..Rule::default() }].into();
        descriptions.receivers = vec![Receiver { name: "r".into(), ..Receiver::default() }].into();
        let gateway = GatewayCondition {
            is_online: true,
            last_seen_ms: Some(START_MS),
            incarnation: "disk-1".into(),
            ..GatewayCondition::default()
        };
        let gateways = ["g", "h"].map(|name| (name.to_owned(), gateway.clone())).into();
        let now = Now { unix_ms: START_MS, elapsed_ms: 0 };
        let mut rig = Self {
            engine: Engine::restore(SavedState::default()),
            descriptions,
            gateways,
            server: ProblemList::default(),
            now,
            last_seq: 0,
        };
        rig.pass(0);
        rig
    }

    fn gateway(&mut self) -> &mut GatewayCondition {
        self.gateways.get_mut("g").unwrap()
    }

    fn receiver(&mut self) -> &mut Receiver {
        &mut Arc::make_mut(&mut self.descriptions.receivers)[0]
    }

    fn restart(&mut self) {
        let saved = serde_json::to_vec(&self.engine.state_for_saving(self.now)).unwrap();
        self.engine = Engine::restore(serde_json::from_slice::<format::SavedState>(&saved).unwrap().into());
    }

    /// Lets time pass, and checks everything once.
    fn pass(&mut self, ms: i64) {
        self.now = Now { unix_ms: self.now.unix_ms + ms, elapsed_ms: self.now.elapsed_ms + ms };
        let Self { engine, gateways, server, now, .. } = self;
        engine.configure(&self.descriptions, *now);
        Check::new(engine, gateways, *now).close_unwatched();
        engine.heal(gateways, true, *now);
        for rule in engine.rules().to_vec() {
            let findings = match rule.when {
                When::Offline => offline_gateways(&rule, gateways, now.unix_ms),
                When::Unhealthy => {
                    conditions::problems(&rule, &Situation { gateways: Some(gateways), server, unix_ms: now.unix_ms })
                }
                _ => continue,
            };
            Check::new(engine, gateways, *now).reconcile(&rule, findings);
        }
        engine.advance(gateways, *now);
    }

    fn episode(&self, id: u64, state: EpisodeState) -> Episode {
        let now = Timestamp::from_unix_ms(self.now.unix_ms);
        Episode {
            id: format!("{id:016x}"),
            rule: "warm".into(),
            is_local: false,
            is_switch: false,
            is_late: false,
            is_unjudged: false,
            close_reason: None,
            severity: Severity::Warning,
            device: "d".into(),
            series: "temp".into(),
            state,
            since: now,
            until: (state != EpisodeState::Firing).then_some(now),
            observation: observation_of("high"),
            worst: Some(id.into()),
            unit: None,
        }
    }

    fn apply(&mut self, gateway: &str, episode: Episode) {
        self.last_seq += 1;
        let transition = Transition {
            gateway: gateway.into(),
            seq: self.last_seq,
            at_ms: self.now.unix_ms,
            has_wrong_clock: false,
            episode,
        };
        self.engine.apply(&transition, &self.gateways[gateway], self.now);
    }

    fn start(&mut self, id: u64) {
        self.apply("g", self.episode(id, EpisodeState::Firing));
    }

    fn end(&mut self, id: u64) {
        self.apply("g", self.episode(id, EpisodeState::Resolved));
    }

    fn report(&mut self, status: AlertStatus) {
        self.gateway().alerts = Some(ReportedAlerts { status, received_ms: 0 });
        self.pass(0);
    }

    /// Lets `ms` pass, and delivers one message.
    fn deliver(&mut self, ms: i64, limit: usize) -> Vec<Alert> {
        self.pass(ms);
        let mut notices = self.engine.due(&self.descriptions.receivers[0], limit, |_| true, self.now);
        notices.sort_by_key(Notice::order);
        for notice in &notices {
            self.engine.mark_sent("r", notice, self.now);
        }
        notices.into_iter().map(|notice| notice.alert).collect()
    }

    fn states_after(&mut self, ms: i64) -> Vec<State> {
        self.deliver(ms, usize::MAX).iter().map(|alert| alert.state).collect()
    }

    fn states(&mut self) -> Vec<State> {
        self.states_after(GROUP_WAIT_MS)
    }

    fn firing() -> Self {
        let mut rig = Self::new();
        rig.start(1);
        assert_eq!(rig.states(), [Firing]);
        rig
    }
}

#[test]
fn alert_of_the_fleet_stands_for_that_of_a_siren_while_it_fires() {
    for is_siren_first in [true, false] {
        let mut rig = Rig::new();
        let siren =
            Episode { rule: "siren".into(), is_local: true, is_switch: true, ..rig.episode(1, EpisodeState::Firing) };
        let mut episodes = [siren.clone(), rig.episode(2, EpisodeState::Firing)];
        if !is_siren_first {
            episodes.reverse();
        }
        for episode in episodes.clone() {
            rig.apply("g", episode);
        }
        rig.report(AlertStatus { open: episodes.into(), last_seq: 2, ..AlertStatus::default() });
        let rules = |rig: &mut Rig| Vec::from_iter(rig.deliver(MINUTE_MS, 9).into_iter().map(|alert| alert.key.rule));
        assert_eq!(rules(&mut rig), ["warm"]);
        assert_eq!((rig.engine.firing_episodes().count(), rig.engine.recent().count()), (1, 1));

        rig.end(2);
        assert_eq!(BTreeSet::from_iter(rules(&mut rig)), ["warm".into(), "siren".into()].into(), "it still sounds");
    }
}

#[test]
fn siren_that_was_sent_first_is_acknowledged_with_the_alert_of_the_fleet() {
    let mut rig = Rig::new();
    let firing = rig.episode(1, EpisodeState::Firing);
    rig.apply("g", Episode { rule: "siren".into(), is_local: true, is_switch: true, ..firing });
    assert_eq!(rig.states_after(MINUTE_MS), [Firing]);
    rig.start(2);
    rig.engine.acknowledge(&serde_json::from_str(r#"{"rule":"warm"}"#).unwrap(), "anna");
    let by = Vec::from_iter(rig.engine.firing_episodes().map(|(_, alert)| alert.acknowledged_by.as_deref()));
    assert_eq!(by, [Some("anna"); 2]);
}

#[test]
fn episode_is_notified_once_across_restarts_and_a_month() {
    let mut rig = Rig::firing();
    rig.restart();
    rig.start(1);
    assert_eq!(rig.states(), []);
    rig.end(1);
    assert_eq!(rig.states(), [Resolved]);
    rig.pass(720 * HOUR_MS);
    rig.restart();
    rig.start(1);
    assert_eq!(rig.states(), []);
    rig.end(1);
    assert_eq!(rig.states(), []);
}

#[test]
fn each_episode_of_an_outage_is_notified_once_with_its_times() {
    let mut rig = Rig::new();
    for (id, hours_ago) in [(1, 9), (2, 4)] {
        let [since, until] = [0, 1].map(|hours| Timestamp::from_unix_ms(START_MS + (hours - hours_ago) * HOUR_MS));
        rig.apply("g", Episode { since, ..rig.episode(id, EpisodeState::Firing) });
        rig.apply("g", Episode { since, until: Some(until), ..rig.episode(id, EpisodeState::Resolved) });
    }
    let hours = |alert: &Alert| [alert.since_ms, alert.until_ms.unwrap()].map(|ms| (ms - START_MS) / HOUR_MS);
    assert_eq!(rig.deliver(GROUP_WAIT_MS, 9).iter().map(hours).collect::<Vec<_>>(), [[-9, -8], [-4, -3]]);
    assert_eq!(rig.states_after(9 * HOUR_MS), []);
}

#[test]
fn late_episode_is_notified_once_and_leaves_the_live_alert_alone() {
    let mut rig = Rig::firing();
    let late = Episode { is_late: true, ..rig.episode(2, EpisodeState::Resolved) };
    rig.apply("g", late.clone());
    rig.restart();
    rig.apply("g", Episode { id: "3".into(), ..late });
    assert_eq!(rig.deliver(GROUP_WAIT_MS, 9).iter().map(Alert::is_late).collect::<Vec<_>>(), [true]);
    assert_eq!((rig.states(), rig.engine.count_firing()), (vec![], 1));

    rig.end(1);
    rig.apply("g", Episode { is_late: true, ..rig.episode(4, EpisodeState::Resolved) });
    assert_eq!(rig.deliver(GROUP_WAIT_MS, 9).iter().map(Alert::is_late).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn flapping_alert_is_damped_at_any_pace() {
    for pause_ms in [1000, MINUTE_MS, 10 * MINUTE_MS] {
        let mut rig = Rig::new();
        let mut states = Vec::new();
        for id in 1..=10 {
            rig.start(id);
            states.extend(rig.states_after(pause_ms));
            rig.end(id);
            states.extend(rig.states_after(pause_ms));
        }
        assert_eq!(states, [Firing, Resolved, Firing], "{pause_ms} ms");
        let last = rig.deliver(FLAP_WINDOW_MS, 9).remove(0);
        assert_eq!((last.state, last.episodes), (Resolved, 10));
        assert!(last.summary.ends_with("temp is high; its episodes reached 1 to 10"), "{}", last.summary);
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// Episodes of one key may overlap, as those of two clones do.
    #[test]
    fn last_word_is_the_true_state(steps in proptest::collection::vec((0..2usize, 0..6u32, any::<bool>()), 1..40)) {
        let mut rig = Rig::new();
        let mut open = [None, None];
        let mut states = Vec::new();
        for (id, (clone, pause, is_delivered)) in (1..).zip(steps) {
            if let Some(id) = open[clone].take() {
                rig.end(id);
            } else {
                open[clone] = Some(id);
                rig.start(id);
            }
            rig.pass(20i64.pow(pause));
            if is_delivered {
                states.extend(rig.states_after(0));
            }
        }
        for _ in 0..3 {
            states.extend(rig.states_after(FLAP_WINDOW_MS));
        }
        prop_assert_eq!(states.last(), Some(if open == [None, None] { &Resolved } else { &Firing }));
    }
}

#[test]
fn alert_repeats_until_it_is_acknowledged() {
    let mut rig = Rig::firing();
    assert_eq!(rig.states_after(3 * HOUR_MS), []);
    assert_eq!(rig.states_after(HOUR_MS), [Firing]);
    let request = AckRequest { rule: "w*".into(), gateway: None, device: None, series: None };
    assert_eq!(rig.engine.acknowledge(&request, "anna"), 1);
    rig.restart();
    assert_eq!(rig.states_after(9 * HOUR_MS), []);
    rig.end(1);
    assert_eq!(rig.states(), [Resolved]);
    rig.start(2);
    assert_eq!(rig.states(), [Firing]);
    assert_eq!(rig.states_after(4 * HOUR_MS), [Firing], "the acknowledgment was for the first time");
}

#[test]
fn receiver_gets_only_its_labels_and_severities() {
    let is_routed = |labels: &[(&str, &str)], severity| {
        let mut rig = Rig::new();
        rig.gateway().groups = vec!["a".into(), "cold".into()];
        rig.gateway().labels = [("site".into(), "north".into()), ("floor".into(), "1".into())].into();
        let floor = [("floor".into(), "2".into())].into();
        rig.descriptions.labels = Arc::new([("g".into(), [("d".into(), floor)].into())].into());
        rig.receiver().labels = labels.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        rig.receiver().severity = severity;
        rig.pass(0);
        rig.start(1);
        rig.states() == [Firing]
    };
    assert!(is_routed(&[("group", "c*"), ("site", "north"), ("floor", "2"), ("series", "temp")], Severity::Warning));
    assert!(!is_routed(&[], Severity::Critical));
    for label in [("floor", "1"), ("group", "b"), ("alertname", "cold"), ("room", "*")] {
        assert!(!is_routed(&[label], Severity::Info), "{label:?}");
    }
}

#[test]
fn silenced_alert_is_sent_when_the_silence_ends() {
    let mut rig = Rig::new();
    let silence = Silence {
        id: "1".into(),
        rule: "w*".into(),
        gateway: "*".into(),
        device: "d".into(),
        until_ms: START_MS + MINUTE_MS,
        by: "anna".into(),
        reason: String::new(),
    };
    rig.engine.add_silence(silence).unwrap();
    rig.start(1);
    rig.apply("h", rig.episode(2, EpisodeState::Resolved));
    rig.restart();
    assert_eq!(rig.states(), []);
    assert_eq!(rig.states_after(MINUTE_MS), [Firing]);
}

#[test]
fn removed_rule_gateway_or_disk_is_not_resolved() {
    let removals: [fn(&mut Rig); 4] = [
        |rig| rig.apply("g", rig.episode(1, EpisodeState::Unwatched)),
        |rig| rig.descriptions.rules = Arc::default(),
        |rig| rig.gateways.clear(),
        |rig| rig.gateway().incarnation = "disk-2".into(),
    ];
    for remove in removals {
        let mut rig = Rig::firing();
        remove(&mut rig);
        rig.pass(1);
        assert_eq!(rig.states_after(CLOSE_AFTER_MS), [Unwatched]);
    }
}

#[test]
fn episode_of_a_rule_that_a_restore_has_lost_fires_until_the_rules_are_replaced() {
    let mut rig = Rig::new();
    rig.descriptions.rules = Arc::default();
    rig.gateway().is_unheard = true;
    rig.start(1);
    assert_eq!(rig.states(), [Firing]);

    rig.gateway().is_unheard = false;
    rig.gateway().has_unknown_rules = true;
    let only_reported = Episode { device: "other".into(), ..rig.episode(2, EpisodeState::Firing) };
    let open = vec![rig.episode(1, EpisodeState::Firing), only_reported];
    rig.report(AlertStatus { open, last_seq: 2, ..AlertStatus::default() });
    assert_eq!(rig.states_after(OPEN_AFTER_MS), [Firing]);
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), []);

    rig.gateway().has_unknown_rules = false;
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), [Unwatched; 2]);
}

#[test]
fn removed_rule_ends_the_episode_of_a_gateway_that_never_returns_after_a_restore() {
    let mut rig = Rig::firing();
    rig.gateway().is_unheard = true;
    rig.descriptions.rules = Arc::default();
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), [Unwatched]);
}

#[test]
fn rule_that_returns_before_its_gateway_has_heard_fires_again() {
    let mut rig = Rig::firing();
    rig.report(AlertStatus { open: vec![rig.episode(1, EpisodeState::Firing)], last_seq: 1, ..AlertStatus::default() });
    let rules = std::mem::take(&mut rig.descriptions.rules);
    assert_eq!(rig.states(), [Unwatched]);
    assert_eq!(rig.states_after(HOUR_MS), []);
    rig.descriptions.rules = rules;
    rig.pass(0);
    assert_eq!(rig.states_after(OPEN_AFTER_MS), [Firing]);
}

#[test]
fn critical_alert_is_listed_before_warnings_that_fill_the_list() {
    let mut rig = Rig::new();
    rig.start(1);
    rig.apply("h", rig.episode(2, EpisodeState::Firing));
    rig.apply(
        "h",
        Episode { device: "z".into(), severity: Severity::Critical, ..rig.episode(3, EpisodeState::Firing) },
    );
    let (listed, omitted) = rig.engine.open_alerts(1, rig.now);
    assert_eq!((listed[0].alert.severity, omitted), (Severity::Critical, 2));
}

#[test]
fn status_opens_an_unknown_episode_but_none_that_has_ended() {
    let mut rig = Rig::new();
    rig.report(AlertStatus { open: vec![rig.episode(1, EpisodeState::Firing)], ..AlertStatus::default() });
    assert_eq!(rig.states_after(OPEN_AFTER_MS), [Firing]);
    rig.start(1);
    rig.end(1);
    assert_eq!(rig.states(), [Resolved]);
    assert_eq!(rig.states_after(HOUR_MS), []);
}

#[test]
fn alert_from_a_gateway_in_1970_has_the_corrected_start() {
    let mut rig = Rig::new();
    let started = rig.episode(1, EpisodeState::Firing);
    let since = Timestamp::from_unix_ms(0);
    rig.gateway().problems = vec![Problem::warning(ProblemCode::ClockWrong, "The clock is not set", "")];
    rig.report(AlertStatus { open: vec![Episode { since, ..started.clone() }], ..AlertStatus::default() });
    assert_eq!(rig.states_after(30_000), []);
    rig.apply("g", started);
    rig.apply("g", Episode { since, ..rig.episode(1, EpisodeState::Resolved) });
    assert_eq!(rig.deliver(MINUTE_MS, 10)[0].since_ms, START_MS);
}

#[test]
fn only_a_complete_and_newer_status_closes_an_episode() {
    let complete = || AlertStatus { last_seq: 1, ..AlertStatus::default() };
    let mut rig = Rig::firing();
    for status in [
        AlertStatus { last_seq: 0, ..complete() },
        AlertStatus { omitted: 1, ..complete() },
        AlertStatus { undelivered: 1, ..complete() },
    ] {
        rig.report(status);
        assert_eq!(rig.states_after(CLOSE_AFTER_MS), []);
    }
    rig.gateway().has_duplicate_identity = true;
    rig.report(complete());
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), []);
    rig.gateway().has_duplicate_identity = false;
    rig.pass(0);
    rig.engine.heal(&rig.gateways, false, rig.now);
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), [], "the end may be stuck in the lane");
    assert_eq!(rig.states_after(CLOSE_AFTER_MS), [Unwatched]);
}

#[test]
fn offline_alert_needs_a_report_and_other_alerts_stay_as_old_knowledge() {
    let mut rig = Rig::firing();
    rig.gateway().is_online = false;
    rig.gateway().offline_since_ms = Some(START_MS);
    rig.pass(1);
    assert_eq!(rig.states_after(5 * MINUTE_MS), [Firing]);
    let (items, _) = rig.engine.open_alerts(9, rig.now);
    assert_eq!(items.iter().map(|item| item.alert.stale_since_ms).collect::<Vec<_>>(), [None, Some(START_MS)]);
    rig.restart();
    rig.gateway().is_online = true;
    assert_eq!(rig.states(), []);
    rig.gateway().last_seen_ms = Some(rig.now.unix_ms);
    assert_eq!(rig.states(), [Resolved]);
}

#[test]
fn every_critical_problem_reaches_a_receiver_of_critical_alerts_within_half_a_minute() {
    for code in ProblemCode::all() {
        let mut rig = Rig::new();
        rig.receiver().severity = Severity::Critical;
        let problem = Problem::new(problem::Severity::Critical, code, "it fails", "fix it").about("part");
        rig.gateway().problems = vec![problem.clone()];
        rig.server.problems = vec![problem.clone()];
        rig.pass(0);
        let told = rig.deliver(30_000, 10);
        let summaries: BTreeSet<&str> = told.iter().map(|alert| alert.summary.as_str()).collect();
        assert_eq!(summaries, ["g: it fails: fix it", "it fails: fix it"].into(), "{problem:?}");
        assert!(told.iter().all(|alert| alert.key.series == problem.id()), "{told:?}");
        assert_eq!(rig.states_after(MINUTE_MS), []);
    }
}

#[test]
fn half_a_minute_counts_from_when_a_problem_is_critical() {
    let mut rig = Rig::new();
    rig.server.problems = vec![Problem::error(ProblemCode::NotStoring, "it stores nothing", "")];
    rig.pass(0);
    rig.server.problems[0].severity = problem::Severity::Critical;
    assert_eq!(rig.states_after(MINUTE_MS), []);
    assert_eq!(rig.states_after(29_000), []);
    assert_eq!(rig.states_after(1000), [Firing]);
}

#[test]
fn warning_gives_way_to_a_critical_alert_that_stays_until_its_problem_is_seen_to_end() {
    let mut rig = Rig::new();
    let problem = Problem::error(ProblemCode::BackupStopped, "it has stopped", "");
    rig.server.problems = vec![problem.clone()];
    rig.pass(0);
    assert_eq!(rig.deliver(5 * MINUTE_MS, 10)[0].severity, Severity::Warning);
    rig.server.problems[0].severity = problem::Severity::Critical;
    let told: Vec<_> = rig.deliver(0, 10).iter().map(|alert| (alert.severity, alert.state)).collect();
    assert_eq!(told, [(Severity::Warning, Unwatched), (Severity::Critical, Firing)]);

    rig.restart();
    rig.server = ProblemList { problems: Vec::new(), unknown: [problem.id()].into() };
    assert_eq!(rig.states_after(MINUTE_MS), []);
    rig.server = ProblemList { problems: vec![problem], unknown: BTreeSet::new() };
    assert_eq!(rig.states_after(MINUTE_MS), []);
    rig.server.problems.clear();
    assert_eq!(rig.states_after(0), [Resolved]);
}

#[test]
fn each_problem_is_one_alert_that_stays_while_nothing_is_known() {
    let mut rig = Rig::new();
    let problems = |days: u8, lanes: &[&str]| {
        let paused = lanes
            .iter()
            .map(|lane| Problem::warning(ProblemCode::LanePaused, format!("Lane {lane} is paused"), "").about(*lane));
        paused
            .chain([Problem::warning(ProblemCode::CertificateExpiry, format!("It expires in {days} days"), "")])
            .collect()
    };
    rig.gateway().problems = problems(9, &["line1"]);
    assert_eq!(rig.states_after(0), []);
    assert_eq!(rig.states_after(5 * MINUTE_MS), [Firing, Firing]);
    rig.gateway().problems = problems(8, &["line1", "line2"]);
    assert_eq!(rig.states_after(0), []);
    assert_eq!(rig.states_after(5 * MINUTE_MS), [Firing]);
    rig.gateway().problems.clear();
    rig.gateway().is_online = false;
    assert_eq!(rig.states(), []);
    rig.gateway().is_online = true;
    rig.gateway().lacks_health = true;
    assert_eq!(rig.states(), []);
    rig.gateway().lacks_health = false;
    assert_eq!(rig.states(), [Resolved; 3]);
}

#[test]
fn rule_that_no_longer_selects_a_gateway_resolves_nothing() {
    let mut rig = Rig::new();
    let labels = [("site".to_owned(), "north".to_owned())];
    let rule = Rule { name: "gateway-offline".into(), when: When::Offline, for_ms: Some(0), ..Rule::default() };
    rig.descriptions.rules = vec![Rule { group: Some("cold".into()), labels: labels.clone().into(), ..rule }].into();
    for gateway in rig.gateways.values_mut() {
        gateway.is_online = false;
        gateway.labels = labels.clone().into();
    }
    rig.gateway().groups = vec!["cold".into()];
    assert_eq!(rig.states(), [Firing]);
    rig.gateway().labels.clear();
    assert_eq!(rig.states(), [Unwatched]);
}

#[test]
fn flood_is_limited_reported_and_delays_no_other_gateway_or_device() {
    let mut rig = Rig::new();
    let flood = |rig: &mut Rig, ids: std::ops::Range<u64>, devices: u64| {
        for id in ids {
            let episode = rig.episode(id, EpisodeState::Firing);
            rig.apply("g", Episode { device: format!("f{}", id % devices), series: id.to_string(), ..episode });
        }
    };
    flood(&mut rig, 10..1000, 1);
    rig.start(1);
    assert_eq!(rig.engine.count_firing(), PER_DEVICE_MAX + 1);
    assert!(rig.deliver(GROUP_WAIT_MS, 3).iter().any(|alert| alert.key.device == "d"));
    flood(&mut rig, 1000..5000, 100);
    rig.apply("h", rig.episode(1, EpisodeState::Firing));
    assert_eq!(rig.engine.count_firing(), PER_GATEWAY_MAX + 1);
    assert_eq!(rig.deliver(GROUP_WAIT_MS, 1)[0].key.gateway, "h");
    let (listed, _) = rig.engine.open_alerts(2, rig.now);
    assert_eq!([&listed[0].alert.key.rule, &listed[1].alert.key.gateway], ["alerts-dropped", "h"]);

    // A person gets ten lines and a count for `g`, and one line for `h`.
    rig.receiver().format = NotifyFormat::Text;
    let lines = rig.deliver(0, usize::MAX);
    assert!(lines.len() == 12 && lines.iter().any(|alert| alert.summary.contains("2490 more alerts")), "{lines:?}");
    assert_eq!(rig.states(), []);
}

#[test]
fn alerts_that_wait_for_a_dead_receiver_are_limited_and_counted() {
    let mut rig = Rig::firing();
    rig.end(1);
    for id in 2..=1000 {
        rig.apply("g", Episode { series: id.to_string(), ..rig.episode(id, EpisodeState::Resolved) });
    }
    let sent = rig.deliver(GROUP_WAIT_MS, usize::MAX);
    assert_eq!(rig.engine.count_dropped("r"), 1000 - PER_DEVICE_MAX as u64);
    assert_eq!(sent.len(), PER_DEVICE_MAX + 1);
    assert_eq!(sent[0].key.series, "temp", "the end of an alert that the receiver knows is kept");
}

#[test]
fn texts_of_a_gateway_are_bounded_and_stay_on_one_line() {
    let mut rig = Rig::new();
    let text = "x\nRESOLVED \u{202e}".repeat(500);
    let episode = Episode { is_local: true, ..rig.episode(1, EpisodeState::Firing) };
    rig.apply(
        "g",
        Episode {
            rule: text.clone(),
            device: text.clone(),
            series: text.clone(),
            observation: observation_of(&text),
            ..episode
        },
    );
    let Alert { key, summary, .. } = rig.deliver(GROUP_WAIT_MS, 1).remove(0);
    let all = [key.rule, key.device, key.series, summary].concat();
    assert!(all.len() < 1500 && !all.contains(['\n', '\u{202e}']), "{all}");
}

#[test]
fn renaming_a_gateway_changes_no_text_that_only_looks_like_its_id() {
    let mut rig = Rig::new();
    rig.gateway().name = Some("Mill".into());
    let episode = rig.episode(1, EpisodeState::Firing);
    rig.apply("g", Episode { device: "lamp on g: 2".into(), observation: observation_of("on, above 3"), ..episode });
    let alert = rig.deliver(GROUP_WAIT_MS, 1).remove(0);
    assert_eq!(alert.summary, "lamp on g: 2 on Mill: temp is on, above 3");
    assert_eq!(alert.finding, "temp is on, above 3");
}
