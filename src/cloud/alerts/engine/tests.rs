//! Tests when alerts fire, resolve and are sent.

use std::time::Duration;

use super::*;
use crate::store::stored::StoredEvent;
use tidegate_common::event::Timestamp;
use tidegate_readings::series::SeriesTables;

const START_MS: i64 = 1_800_000_000_000;

/// An engine with one rule and the receiver `r`. All times are in seconds since the start.
struct Rig {
    engine: Engine,
    rules: [AlertRule; 1],
    /// The time of the last value that history has.
    stored: Option<i64>,
}

/// An event of the gateway `g`.
struct TestEvent {
    at: i64,
    /// The other fields of its stored line.
    fields: String,
}

fn ms(seconds: i64) -> i64 {
    START_MS + seconds * 1000
}

fn above_3_for(seconds: u64) -> AlertRule {
    AlertRule {
        name: "high".into(),
        series: Some("bar".into()),
        above: Some(3.0),
        r#for: Some(Duration::from_secs(seconds)),
        ..AlertRule::default()
    }
}

fn reading(at: i64, bar: &str) -> TestEvent {
    TestEvent { at, fields: format!(r#""data":{{"bar":{bar}}}"#) }
}

impl Rig {
    fn new(rule: AlertRule) -> Self {
        let rules = [rule];
        let engine = Engine::restore(Snapshot::default(), &rules, &["r"], ms(0));
        Self { engine, rules, stored: None }
    }

    fn restart(&mut self, now: i64) {
        let saved = serde_json::to_vec(&self.engine.snapshot()).unwrap();
        self.engine = Engine::restore(serde_json::from_slice(&saved).unwrap(), &self.rules, &["r"], ms(now));
    }

    fn observe_events(&mut self, now: i64, device: &str, events: impl IntoIterator<Item = TestEvent>) {
        let tables = SeriesTables::default();
        let mut batch = Batch::new(&tables, ms(now));
        for TestEvent { at, fields } in events {
            let time = Timestamp::from_unix_ms(ms(at));
            let line = format!(r#"{{"gateway":"g","subject":"{device}","time":"{time}",{fields}}}"#);
            let (event, time) = StoredEvent::parse(line.as_bytes()).unwrap();
            batch.add(&event, time);
        }
        self.engine.observe(&self.rules, &batch, &|_| self.stored.map(ms), ms(now));
        self.engine.advance(&self.rules, ms(now), ms(now));
    }

    /// Observes values of the series `bar` of the device `d`, each with its time.
    fn observe(&mut self, now: i64, values: &[(i64, &str)]) {
        self.observe_events(now, "d", values.iter().map(|(at, bar)| reading(*at, bar)));
    }

    /// Delivers the waiting notifications, and returns their states.
    fn deliver(&mut self) -> Vec<State> {
        let delivery = self.engine.queue().next_delivery("r", usize::MAX);
        self.engine.set_cursor("r", delivery.next_cursor);
        delivery.alerts.iter().map(|alert| alert.state).collect()
    }
}

#[test]
fn value_fires_after_its_time_and_resolves() {
    let mut rig = Rig::new(above_3_for(60));
    rig.observe(100, &[(0, "4"), (59, "3"), (70, "3.5"), (80, "null")]);
    assert_eq!(rig.deliver(), []);
    rig.observe(130, &[]);
    assert_eq!(rig.deliver(), [State::Firing], "a device need not repeat its value");
    assert_eq!(rig.engine.open_alerts().next().unwrap().summary, "d on g: bar is 3.5, above 3");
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
    let summaries: Vec<&str> = rig.engine.queue().recent().map(|alert| &*alert.summary).collect();
    assert_eq!(summaries, ["d on g: bar is 2", "d on g: bar is 9, above 3"]);
}

#[test]
fn old_backlog_raises_no_alarm() {
    let mut rig = Rig::new(above_3_for(0));
    rig.observe(36_000, &[(0, "9"), (30_000, "9")]);
    assert_eq!(rig.deliver(), []);
    assert_eq!(rig.engine.open_alerts().count(), 0);
}

#[test]
fn restart_neither_loses_nor_repeats_a_notification() {
    let mut rig = Rig::new(above_3_for(0));
    let readings = [(0, "4"), (1, "1"), (2, "4")];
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
    let silence = Silence {
        id: "1".into(),
        rule: "h*".into(),
        gateway: "*".into(),
        device: "d".into(),
        until_ms: ms(100),
        by: "anna".into(),
        reason: String::new(),
    };
    rig.engine.add_silence(silence).unwrap();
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
    rig.observe_events(200, "d", [0, 200].map(|at| TestEvent { at, fields: alarm.to_owned() }));
    rig.observe(499, &[]);
    assert_eq!(rig.deliver(), [State::Firing]);
    rig.observe(500, &[]);
    assert_eq!(rig.deliver(), [State::Resolved]);
}

#[test]
fn alert_stays_while_nothing_is_known_of_its_gateway() {
    let mut rig = Rig::new(AlertRule { name: "gateway-unhealthy".into(), ..AlertRule::default() });
    let key = Key { rule: "gateway-unhealthy".into(), gateway: "g".into(), ..Key::default() };
    let unhealthy = || Findings { active: [(key.clone(), "disk full".into())].into(), ..Findings::default() };
    let unknown = Findings { unknown_gateways: ["g".into()].into(), ..Findings::default() };
    let mut check = |now: i64, findings: Findings| {
        rig.engine.reconcile(&rig.rules[0], findings, ms(now));
        rig.deliver()
    };
    assert_eq!(check(0, unhealthy()), []);
    assert_eq!(check(299, unhealthy()), []);
    assert_eq!(check(300, unhealthy()), [State::Firing]);
    assert_eq!(check(400, unknown), []);
    assert_eq!(check(500, Findings::default()), [State::Resolved]);
}

#[test]
fn alerts_of_one_rule_and_gateway_are_limited() {
    let mut rig = Rig::new(above_3_for(0));
    for device in 0..300 {
        rig.observe_events(0, &device.to_string(), [reading(0, "4")]);
    }
    assert_eq!(rig.deliver().len(), ALERTS_PER_RULE_AND_GATEWAY_MAX);
}

#[test]
fn alerts_of_gateways_leave_room_for_other_producers() {
    let mut rig = Rig::new(above_3_for(0));
    let rule = above_3_for(0);
    let key = |gateway: &str, device: usize| Key {
        rule: rule.name.clone(),
        gateway: gateway.into(),
        device: device.to_string(),
        series: "bar".into(),
    };
    for device in 0..ALERTS_PER_RULE_AND_GATEWAY_MAX {
        rig.engine.raise(&rule, &key("g", device), String::new(), ms(0));
    }
    // An event that no gateway has sent has an empty gateway.
    rig.engine.raise(&rule, &key("", 0), String::new(), ms(0));
    assert_eq!(rig.deliver().len(), ALERTS_PER_RULE_AND_GATEWAY_MAX + 1);
}
