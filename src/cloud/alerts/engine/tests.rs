//! Tests when alerts fire, resolve and are sent.

use std::time::Duration;

use super::*;
use crate::store::stored::StoredEvent;
use tidegate_common::event::Timestamp;

const START_MS: i64 = 1_800_000_000_000;

/// An engine with one rule and the receiver `r`. All times are in seconds since the start.
struct Rig {
    engine: Engine,
    rules: [AlertRule; 1],
    /// The time of the last value that history has.
    stored: Option<i64>,
}

fn ms(seconds: i64) -> i64 {
    START_MS + seconds * 1000
}

fn above_3_for(seconds: u64) -> AlertRule {
    let (series, r#for) = (Some("bar".into()), Some(Duration::from_secs(seconds)));
    AlertRule { name: "high".into(), series, above: Some(3.0), r#for, ..AlertRule::default() }
}

impl Rig {
    fn new(rule: AlertRule) -> Self {
        let mut rig = Self { engine: Engine::default(), rules: [rule], stored: None };
        rig.restart(0);
        rig
    }

    fn restart(&mut self, now: i64) {
        self.engine = serde_json::from_slice(&serde_json::to_vec(&self.engine).unwrap()).unwrap();
        self.engine.restore(&self.rules, ["r"].into_iter(), ms(now));
    }

    /// Observes one event for each time and rest of a stored line.
    fn observe_lines(&mut self, now: i64, device: &str, events: impl Iterator<Item = (i64, String)>) {
        let mut batch = Batch::default();
        for (at, rest) in events {
            let line = format!(
                r#"{{"gateway":"g","subject":"{device}","time":"{}",{rest}}}"#,
                Timestamp::from_unix_ms(ms(at))
            );
            let (event, time) = StoredEvent::parse(line.as_bytes()).unwrap();
            batch.add(&event, time, ms(now));
        }
        self.engine.observe(&self.rules, &batch, &|_| self.stored.map(ms), ms(now));
        self.engine.advance(&self.rules, ms(now), ms(now));
    }

    fn observe(&mut self, now: i64, readings: &[(i64, &str)]) {
        self.observe_lines(now, "d", readings.iter().map(|(at, bar)| (*at, format!(r#""data":{{"bar":{bar}}}"#))));
    }

    /// Delivers the waiting notifications, and returns their states.
    fn deliver(&mut self) -> Vec<State> {
        let (first, waiting) = self.engine.waiting("r");
        let states: Vec<State> = waiting.map(|alert| alert.state).collect();
        self.engine.set_delivered("r", first + states.len() as u64);
        states
    }
}

#[test]
fn value_fires_after_its_time_and_resolves() {
    let mut rig = Rig::new(above_3_for(60));
    rig.observe(100, &[(0, "4"), (59, "3"), (70, "3.5"), (80, "null")]);
    assert_eq!(rig.deliver(), []);
    rig.observe(130, &[]);
    assert_eq!(rig.deliver(), [State::Firing], "a device need not repeat its value");
    assert_eq!(rig.engine.open().next().unwrap().summary, "d on g: bar is 3.5, above 3");
    rig.observe(140, &[(135, "5"), (20, "1")]);
    assert_eq!(rig.deliver(), [], "a late reading does not end it");
    rig.observe(150, &[(150, "1")]);
    assert_eq!(rig.deliver(), [State::Resolved]);
}

#[test]
fn reading_that_a_later_one_has_overtaken_raises_no_alarm() {
    let mut rig = Rig::new(above_3_for(0));
    rig.observe(600, &[(600, "1"), (0, "9")]);
    rig.stored = Some(600);
    rig.observe(601, &[(599, "9")]);
    assert_eq!(rig.deliver(), []);
    rig.observe(602, &[(601, "9"), (602, "2")]);
    let summaries: Vec<&str> = rig.engine.recent().map(|alert| &*alert.summary).collect();
    assert_eq!(summaries, ["d on g: bar is 2", "d on g: bar is 9, above 3"]);
}

#[test]
fn old_backlog_raises_no_alarm() {
    let mut rig = Rig::new(above_3_for(0));
    rig.observe(36_000, &[(0, "9"), (30_000, "9")]);
    assert_eq!((rig.deliver(), rig.engine.open().count()), (vec![], 0));
}

#[test]
fn restart_neither_loses_nor_repeats_a_notification() {
    let (mut rig, readings) = (Rig::new(above_3_for(0)), [(0, "4"), (1, "1"), (2, "4")]);
    rig.observe(3, &readings);
    rig.restart(4);
    rig.observe(5, &readings);
    assert_eq!(rig.deliver(), [State::Firing, State::Resolved, State::Firing]);
    rig.rules[0].name = "renamed".into();
    rig.restart(6);
    assert_eq!(rig.deliver(), [State::Resolved], "its rule is gone");
}

#[test]
fn silenced_alert_is_sent_when_the_silence_ends() {
    let mut rig = Rig::new(above_3_for(0));
    let [id, rule, gateway, device, by, reason] = ["1", "h*", "*", "d", "anna", ""].map(String::from);
    assert!(rig.engine.silence(Silence { id, rule, gateway, device, until_ms: ms(100), by, reason }));
    rig.observe(0, &[(0, "4")]);
    rig.restart(50);
    rig.observe(100, &[]);
    assert_eq!(rig.deliver(), []);
    rig.observe(101, &[]);
    assert_eq!(rig.deliver(), [State::Firing]);
}

#[test]
fn alarm_of_a_model_ends_after_a_time_without_another() {
    let mut rig = Rig::new(AlertRule { name: "model".into(), when: Some(When::Alarm), ..AlertRule::default() });
    let alarm =
        r#""source":"/gateways/g/models/a","extensions":{"tgmodel":"a@3","tgscore":"0.9"},"data":{"score":0.9}"#;
    rig.observe_lines(200, "d", [0, 200].into_iter().map(|at| (at, alarm.to_owned())));
    rig.observe(499, &[]);
    assert_eq!(rig.deliver(), [State::Firing]);
    rig.observe(500, &[]);
    assert_eq!(rig.deliver(), [State::Resolved]);
}

#[test]
fn alert_stays_while_nothing_is_known_of_its_gateway() {
    let mut rig = Rig::new(AlertRule { name: "gateway-unhealthy".into(), ..AlertRule::default() });
    let key = Key { rule: "gateway-unhealthy".into(), gateway: "g".into(), ..Key::default() };
    let steps: [(_, _, _, &[State]); 5] = [
        (0, true, false, &[]),
        (299, true, false, &[]),
        (300, true, false, &[State::Firing]),
        (400, false, true, &[]),
        (500, false, false, &[State::Resolved]),
    ];
    for (now, is_active, is_unknown, expected) in steps {
        let active = is_active.then(|| (key.clone(), "disk full".into())).into_iter().collect();
        rig.engine.reconcile(&rig.rules[0], active, |_| is_unknown, ms(now));
        assert_eq!(rig.deliver(), expected, "at {now}");
    }
}

#[test]
fn alerts_of_one_rule_and_gateway_are_limited() {
    let mut rig = Rig::new(above_3_for(0));
    (0..300).for_each(|n| rig.observe_lines(0, &n.to_string(), [(0, r#""data":{"bar":4}"#.into())].into_iter()));
    assert_eq!(rig.deliver().len(), DEVICE_ALERTS_MAX.1);
}
