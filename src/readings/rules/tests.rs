//! Tests the evaluator with events and times, as a gateway gives them.

use std::assert_matches;
use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::series::{EventView, Extensions, SeriesTables};
use tidegate_common::event::Timestamp;

const START_MS: i64 = 1_800_000_000_000;
const MINUTE_MS: i64 = 60_000;
/// The type and the source of a scored event, and those of its alarm.
pub(super) const SCORED: (&str, &str) = ("reading", "/devices/pump");
pub(super) const ALARM: (&str, &str) = ("tidegate.inference.alarm", "/gateways/store-7/models/anomaly");

/// An evaluator whose gateway's clock is right. Times are minutes after the start.
#[derive(Default)]
pub(super) struct Gateway {
    pub evaluator: Evaluator,
    events: u64,
}

fn rule_set(rules: &Value, tables: &Value) -> RuleSet {
    let rules: Vec<Rule> = serde_json::from_str(&rules.to_string()).unwrap();
    assert_eq!(rules.iter().try_for_each(Rule::check), Ok(()));
    let tables: SeriesTables = serde_json::from_str(&tables.to_string()).unwrap();
    let labels = Labels::from([("place".into(), "Berlin".into()), ("owner".into(), "anna".into())]);
    let device_labels = BTreeMap::from([("van".to_owned(), Labels::from([("place".into(), "road".into())]))]);
    let gateway =
        GatewayFacts { name: "store-7", groups: &["north".into()], labels: &labels, device_labels: &device_labels };
    RuleSet::for_gateway(&rules, &tables, gateway)
}

fn warm(keys: &Value) -> Value {
    let mut rule = json!({"name": "warm", "series": "t", "above": -15});
    rule.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    json!([rule])
}

impl Gateway {
    pub fn with(rules: &Value) -> Self {
        let mut gateway = Self::default();
        gateway.set(rules, &json!([]));
        gateway
    }

    pub fn set(&mut self, rules: &Value, tables: &Value) {
        self.events += 1;
        self.evaluator.set_rules(rule_set(rules, tables), self.events, START_MS + self.evaluator.now_ms());
    }

    pub fn post(&mut self, minute: i64, data: &Value) {
        self.post_as(minute, "freezer", "/devices/freezer", None, data);
    }

    pub fn post_as(&mut self, minute: i64, device: &str, source: &str, own_minute: Option<i64>, data: &Value) {
        self.events += 1;
        let event = EventView {
            ty: "reading",
            source,
            device,
            time: Timestamp::from_unix_ms(START_MS + own_minute.unwrap_or(minute) * MINUTE_MS),
            content_type: "application/json",
            extensions: &Extensions::default(),
            data: Some(&data.to_string()),
        };
        let elapsed_ms = minute * MINUTE_MS;
        let has_sender_time = own_minute.is_some();
        self.evaluator.observe(
            &event,
            Arrival { event: self.events, elapsed_ms, unix_ms: START_MS + elapsed_ms, has_sender_time },
        );
    }

    pub fn post_typed(&mut self, minute: i64, ty: &str, end: &str, data: Option<&str>) {
        self.events += 1;
        let elapsed_ms = minute * MINUTE_MS;
        let unix_ms = START_MS + elapsed_ms;
        let event = EventView {
            ty,
            source: "",
            device: "freezer",
            time: Timestamp::from_unix_ms(unix_ms),
            content_type: "",
            extensions: &Extensions::from_iter([("tgend", end)]),
            data,
        };
        self.evaluator.observe(&event, Arrival { event: self.events, elapsed_ms, unix_ms, has_sender_time: false });
    }

    pub fn states_at(&mut self, minute: i64) -> Vec<EpisodeState> {
        self.evaluator.advance(minute * MINUTE_MS);
        self.evaluator.take_transitions().into_iter().map(|episode| episode.state).collect()
    }

    fn post_from_model(&mut self, minute: i64, own_minute: i64, kind: (&str, &str)) {
        self.post_scored(minute, own_minute, kind, &json!({}));
    }

    pub fn post_scored(&mut self, minute: i64, own_minute: i64, (ty, source): (&str, &str), data: &Value) {
        self.events += 1;
        let event = EventView {
            ty,
            source,
            device: "pump",
            time: Timestamp::from_unix_ms(START_MS + own_minute * MINUTE_MS),
            content_type: "application/json",
            extensions: &Extensions::from_iter([("tgmodel", "anomaly@1"), ("tgscore", "0.53481853")]),
            data: Some(&data.to_string()),
        };
        let elapsed_ms = minute * MINUTE_MS;
        let arrival = Arrival { event: self.events, elapsed_ms, unix_ms: START_MS + elapsed_ms, has_sender_time: true };
        self.evaluator.observe(&event, arrival);
    }

    /// Lets the time pass, and returns each transition since the last call as a line.
    pub fn at(&mut self, minute: i64) -> Vec<String> {
        self.evaluator.advance(minute * MINUTE_MS);
        self.evaluator.take_transitions().iter().map(line_of).collect()
    }

    /// Does the same for the transitions of warnings.
    pub fn warnings_at(&mut self, minute: i64) -> Vec<String> {
        self.evaluator.advance(minute * MINUTE_MS);
        self.evaluator.take_warnings().iter().map(line_of).collect()
    }

    /// Saves and restores the evaluator, which drops the transitions that nobody has taken.
    pub fn restart(&mut self) {
        self.evaluator = serde_json::from_str(&serde_json::to_string(&self.evaluator).unwrap()).unwrap();
    }
}

fn line_of(episode: &Episode) -> String {
    let minute = |time: Timestamp| (time.unix_ms() - START_MS) / MINUTE_MS;
    let until = episode.until.map(|until| minute(until).to_string()).unwrap_or_default();
    format!("{} {:?} {}-{until}: {}", episode.device, episode.state, minute(episode.since), episode.describe(None))
}

#[test]
fn unknown_ends_no_episode_unless_a_rule_asks_for_it() {
    let rule = |state| json!([{"name": "gas", "series": "gas", "equals": state}]);
    let mut gateway = Gateway::with(&rule("heavy"));
    gateway.post(0, &json!({"gas": "heavy"}));
    gateway.post(1, &json!({"gas": "unknown"}));
    assert_eq!(gateway.states_at(2), [EpisodeState::Firing]);

    let mut gateway = Gateway::with(&rule("unknown"));
    gateway.post(0, &json!({"gas": "unknown"}));
    gateway.post(1, &json!({"gas": "none"}));
    assert_eq!(gateway.states_at(2), [EpisodeState::Firing, EpisodeState::Resolved]);
}

#[test]
fn hub_that_repeats_a_state_ends_no_silence() {
    for series in [json!(null), json!("t")] {
        let mut gateway =
            Gateway::with(&json!([{"name": "quiet", "when": "silent", "series": series, "for_ms": 600_000}]));
        gateway.post_as(0, "freezer", "", Some(0), &json!({"t": 1}));
        gateway.post_as(20, "freezer", "", Some(0), &json!({"t": 1}));
        gateway.post_typed(21, "availability", "", Some("\"offline\""));
        gateway.post_as(22, "freezer", "", Some(0), &json!({"t": 1}));
        assert_eq!(gateway.states_at(23), [EpisodeState::Firing]);
        gateway.post_as(24, "freezer", "", Some(24), &json!({"t": 1}));
        assert_eq!(gateway.states_at(25), [EpisodeState::Resolved]);
    }
}

#[test]
fn attributes_of_an_unavailable_entity_end_no_silence() {
    let mut gateway = Gateway::with(&json!([{"name": "quiet", "when": "silent", "for_ms": 600_000}]));
    gateway.post_typed(0, "homeassistant.state", "", Some("4"));
    gateway.post_typed(20, "homeassistant.state", "", Some("\"unavailable\""));
    gateway.post_typed(20, "homeassistant.last_changed", "", Some("\"2027-01-15T08:20:00+00:00\""));
    gateway.post_typed(20, "homeassistant.unit_of_measurement", "", Some("\"K\""));
    assert_eq!(gateway.states_at(21), [EpisodeState::Firing]);
    gateway.post_typed(22, "homeassistant.state", "", Some("4"));
    assert_eq!(gateway.states_at(23), [EpisodeState::Resolved]);
}

#[test]
fn replaced_device_is_no_longer_watched() {
    let mut gateway = Gateway::with(&warm(&json!({})));
    gateway.post(0, &json!({"t": 5}));
    gateway.post_typed(1, "mapping.replaced", "replaced", None);
    gateway.set(&warm(&json!({"name": "later"})), &json!([]));
    assert_eq!(gateway.states_at(2), [EpisodeState::Firing, EpisodeState::Unwatched]);
}

#[test]
fn alarms_with_normal_scores_between_them_are_one_episode() {
    let rules = json!([{"name": "odd", "when": "alarm"}]);
    let mut gateway = Gateway::with(&rules);
    for minute in 0..50 {
        gateway.post_from_model(minute, minute, SCORED);
        if [0, 1, 12, 20].contains(&minute) {
            gateway.post_from_model(minute, minute, ALARM);
        }
    }
    gateway.set(&rules, &json!([]));
    assert_eq!(gateway.at(49), ["pump Firing 0-: model anomaly raised an alarm with the score 0.5348"]);
    let end = gateway.at(50).remove(0);
    assert!(end.starts_with("pump Resolved 0-20: the model has raised no alarm for 30min"), "{end}");
    assert!(end.ends_with("the worst value was 0.5348"), "{end}");
}

#[test]
fn alarm_ends_only_after_a_live_score_without_an_alarm() {
    for order in [[SCORED, ALARM], [ALARM, SCORED]] {
        let mut gateway = Gateway::with(&json!([{"name": "odd", "when": "alarm"}]));
        for minute in [0, 60, 120] {
            for kind in order {
                gateway.post_from_model(minute, minute, kind);
            }
        }
        gateway.post_from_model(200, 90, SCORED);
        gateway.post_as(201, "pump", "/devices/pump", None, &json!({"unscored": 1}));
        assert_eq!(gateway.at(600), ["pump Firing 0-: model anomaly raised an alarm with the score 0.5348"]);
        gateway.post_from_model(600, 600, SCORED);
        assert!(gateway.at(601)[0].starts_with("pump Resolved 0-120"));
    }
}

#[test]
fn number_in_another_unit_ends_no_episode() {
    let mut gateway = Gateway::with(&warm(&json!({"above": 40})));
    gateway.post(1, &json!({"t": {"value": 50, "unit": "°F"}}));
    gateway.post(2, &json!({"t": {"value": 60, "unit": "°C"}}));
    gateway.post(3, &json!({"t": 10}));
    assert_eq!(gateway.at(3), ["freezer Firing 1-: t is 50 °F, above 40"]);
    gateway.post(4, &json!({"t": {"value": 35, "unit": "°F"}}));
    assert_eq!(gateway.at(4), ["freezer Resolved 1-4: t is 35 °F; the worst value was 50 °F"]);
}

#[test]
fn change_of_unit_fires_until_limits_or_tables_change() {
    for (above, tables) in [(4, json!([])), (40, json!([{"unit": "°C"}]))] {
        let mut gateway = Gateway::with(&warm(&json!({"above": 40})));
        gateway.post(1, &json!({"t": {"value": 35, "unit": "°F"}}));
        gateway.post(2, &json!({"t": {"value": 2, "unit": "°C"}}));
        assert!(gateway.at(2)[0].starts_with("freezer Firing 2-: t has changed its unit from °F to °C;"));

        gateway.evaluator = serde_json::from_str(&serde_json::to_string(&gateway.evaluator).unwrap()).unwrap();
        gateway.set(&warm(&json!({"above": 40})), &json!([{"series": "other", "unit": "V"}]));
        gateway.post(3, &json!({"t": {"value": 2, "unit": "°C"}}));
        assert_eq!(gateway.at(3), [""; 0]);

        gateway.set(&warm(&json!({"above": above})), &tables);
        assert!(gateway.at(3)[0].starts_with("freezer Unwatched"));
        gateway.post(4, &json!({"t": {"value": 3, "unit": "°C"}}));
        assert_eq!(gateway.at(4), [""; 0]);
    }
}

#[test]
fn value_that_holds_fires_without_another_reading() {
    let mut gateway = Gateway::with(&warm(&json!({"for_ms": 10 * MINUTE_MS})));
    gateway.post(1, &json!({"t": -5}));
    assert_eq!(gateway.evaluator.wake_ms(), Some(11 * MINUTE_MS));
    assert_eq!(gateway.at(10), [""; 0]);
    assert_eq!(gateway.at(11), ["freezer Firing 1-: t is -5, above -15"]);
    gateway.post(20, &json!({"t": -2}));
    gateway.post(21, &json!({"t": -9}));
    gateway.post(30, &json!({"t": -15}));
    assert_eq!(gateway.at(30), ["freezer Resolved 1-30: t is -15; the worst value was -2"]);
    assert_eq!(gateway.evaluator.wake_ms(), None);
}

#[test]
fn own_times_count_while_they_rise_and_otherwise_the_arrivals() {
    let mut gateway = Gateway::with(&warm(&json!({"for_ms": 10 * MINUTE_MS})));
    // The device uploads what it has stored.
    for (own_minute, t) in [(10, -5), (19, -20), (30, -5), (40, -20)] {
        gateway.post_as(100, "freezer", "/", Some(own_minute), &json!({"t": t}));
    }
    let episode =
        ["freezer Firing 30-: t is -5, above -15", "freezer Resolved 30-40: t is -20; the worst value was -5"];
    assert_eq!(gateway.at(100), episode);

    // Its clock stands still, and then goes back.
    for (minute, own_minute) in [(101, 50), (105, 50), (110, 0)] {
        gateway.post_as(minute, "freezer", "/", Some(own_minute), &json!({"t": -5}));
    }
    assert_eq!(gateway.at(110), [""; 0]);
    let late = "freezer Resolved 0-0: t is -5, above -15, in the worst of the readings that arrived late";
    assert_eq!(gateway.at(111), [late, "freezer Firing 50-: t is -5, above -15"]);
}

#[test]
fn older_readings_end_nothing_but_a_clock_that_was_set_back_does() {
    let mut gateway = Gateway::with(&warm(&json!({})));
    gateway.post(100, &json!({"t": -5}));
    for own_minute in 10..20 {
        gateway.post_as(101, "freezer", "/", Some(own_minute), &json!({"t": -20}));
    }
    gateway.post_as(110, "freezer", "/", Some(50), &json!({"t": -20}));
    gateway.post_as(111, "freezer", "/", Some(51), &json!({"t": -20}));
    assert_eq!(gateway.at(111), ["freezer Firing 100-: t is -5, above -15"]);
    gateway.post_as(112, "freezer", "/", Some(52), &json!({"t": -21}));
    assert_eq!(gateway.at(112), ["freezer Resolved 100-100: t is -21; the worst value was -5"]);
}

#[test]
fn word_is_no_value_of_a_series_that_has_numbers() {
    let mut gateway = Gateway::with(&json!([{"name": "probe", "when": "silent", "series": "*"}]));
    gateway.post(0, &json!({"t": -20, "door": "shut"}));
    for minute in 1..70 {
        gateway.post(minute, &json!({"t": "ERROR", "door": "shut"}));
    }
    assert_eq!(gateway.at(70), ["freezer Firing 0-: t has had no value for 1h"]);
}

#[test]
fn readings_of_one_event_count_in_the_order_of_their_times() {
    let mut gateway = Gateway::with(&warm(&json!({"for_ms": 10 * MINUTE_MS})));
    gateway.post(100, &json!([{"n": "t", "v": -20}, {"n": "t", "v": -5, "t": -600}, {"n": "t", "v": -20, "t": -900}]));
    let episode =
        ["freezer Firing 90-: t is -5, above -15", "freezer Resolved 90-100: t is -20; the worst value was -5"];
    assert_eq!(gateway.at(100), episode);
}

#[test]
fn hysteresis_keeps_a_value_at_its_limit_in_one_episode() {
    let mut gateway = Gateway::with(&json!([{"name": "high", "series": "t", "above": 0.3, "hysteresis": 0.1}]));
    for minute in 0..70 {
        gateway.post(minute, &json!({"t": if minute % 2 == 0 { 0.31 } else { 0.21 }}));
    }
    gateway.post(70, &json!({"t": 0.2}));
    let episode =
        ["freezer Firing 0-: t is 0.31, above 0.3", "freezer Resolved 0-70: t is 0.2; the worst value was 0.31"];
    assert_eq!(gateway.at(70), episode);
}

#[test]
fn missing_value_neither_ends_nor_counts() {
    let mut gateway = Gateway::with(&warm(&json!({"for_ms": 10 * MINUTE_MS})));
    gateway.post(0, &json!({"t": -5}));
    gateway.post(6, &json!({"t": null}));
    gateway.post(50, &json!({"t": -5}));
    assert_eq!(gateway.at(53), [""; 0]);
    assert_eq!(gateway.at(54), ["freezer Firing 0-: t is -5, above -15"]);
    gateway.post(60, &json!({"t": null}));
    gateway.post(61, &json!({"t": "ERROR"}));
    assert_eq!(gateway.at(200_000), [""; 0]);
    assert_eq!(gateway.evaluator.open_episodes().count(), 1);
}

#[test]
fn state_is_compared_as_text_or_as_a_number() {
    for (equals, bad, good) in
        [("true", json!(true), json!(false)), ("1", json!(1.0), json!(2)), ("wet", json!("wet"), json!("dry"))]
    {
        let mut gateway = Gateway::with(&json!([{"name": "flood", "series": "t", "equals": equals}]));
        gateway.post(0, &json!({"t": bad}));
        gateway.post(1, &json!({"t": good}));
        let states: Vec<_> = gateway.evaluator.take_transitions().iter().map(|episode| episode.state).collect();
        assert_eq!(states, [EpisodeState::Firing, EpisodeState::Resolved], "{equals}");
    }
}

#[test]
fn series_is_silent_while_its_device_sends_no_value() {
    let rules = json!([{"name": "probe", "when": "silent", "series": "t"}, {"name": "dead", "when": "silent"}]);
    let mut gateway = Gateway::default();
    gateway.set(&rules, &json!([{"no_value": [-127]}]));
    gateway.post(0, &json!({"t": -20}));
    gateway.post(30, &json!({"t": null}));
    gateway.post(59, &json!({"t": -127}));
    assert_eq!(gateway.at(60), ["freezer Firing 0-: t has had no value for 1h"]);
    assert_eq!(gateway.at(119), ["freezer Firing 59-: the device has sent nothing for 1h"]);
    gateway.post(120, &json!({"t": -20}));
    assert_eq!(
        gateway.at(120),
        ["freezer Resolved 59-120: the device sends again", "freezer Resolved 0-120: t is -20"]
    );
}

#[test]
fn death_pauses_a_pending_condition_and_ends_no_episode() {
    let mut gateway = Gateway::with(&warm(&json!({"for_ms": 10 * MINUTE_MS})));
    gateway.post(0, &json!({"t": 5}));
    gateway.post(4, &json!({"status": "offline"}));
    assert!(gateway.at(60).is_empty());
    gateway.post(60, &json!({"t": 5}));
    assert!(gateway.at(65).is_empty());
    assert_eq!(gateway.at(66), ["freezer Firing 0-: t is 5, above -15"]);
    gateway.post(70, &json!({"status": "offline"}));
    assert!(gateway.at(6000).is_empty());
}

#[test]
fn null_object_ends_only_its_older_fields() {
    for (own_minute, data, has_value) in [
        (14, json!({"probe": null}), false),
        (5, json!({"probe": null}), true),
        (14, json!({"prob": null}), true),
        (14, json!({"probe": null, "probe.t": 5}), true),
    ] {
        let mut gateway = Gateway::with(&warm(&json!({"series": "probe.t", "for_ms": 10 * MINUTE_MS})));
        gateway.post_as(10, "freezer", "/", Some(10), &json!({"probe": {"t": 5}}));
        gateway.post_as(14, "freezer", "/", Some(own_minute), &data);
        assert_eq!(gateway.at(30).len(), usize::from(has_value), "{data} at minute {own_minute}");
    }
}

#[test]
fn notice_of_a_death_is_no_sign_of_life() {
    let notices = [
        ("/gateways/store-7/modbus/meter", json!({})),
        ("/gateways/store-7/modbus/meter", json!({"kwh": null})),
        ("/", json!("Offline")),
        ("/", json!({"state": "offline"})),
        ("/", json!({"online": false})),
    ];
    let mut gateway = Gateway::with(&json!([{"name": "dead", "when": "silent"}]));
    for minute in 0..100 {
        let (source, data) = &notices[minute % notices.len()];
        gateway.post_as(i64::try_from(minute).unwrap(), "meter", source, None, data);
        gateway.post_as(i64::try_from(minute).unwrap(), "button", "/", None, &json!({}));
    }
    assert_eq!(gateway.at(100), ["meter Firing 0-: the device has sent nothing for 1h"]);
}

#[test]
fn downtime_adds_to_a_value_but_not_to_a_silence() {
    let rules = json!([{"name": "dead", "when": "silent"}, warm(&json!({"for_ms": 60 * MINUTE_MS}))[0]]);
    let mut gateway = Gateway::with(&rules);
    gateway.post(0, &json!({"t": -5}));
    gateway.at(20);
    gateway.evaluator.skip_downtime(500 * MINUTE_MS);
    assert_eq!(gateway.at(539), ["freezer Firing 0-: t is -5, above -15"]);
    assert_eq!(gateway.at(540), ["freezer Firing 0-: the device has sent nothing for 1h"]);
}

#[test]
fn named_device_is_silent_even_if_it_never_sends() {
    let mut gateway = Gateway::with(&json!([
        {"name": "here", "when": "silent", "gateway": "store-7", "device": "door"},
        {"name": "anywhere", "when": "silent", "device": "oven"},
        {"name": "labeled", "when": "silent", "labels": {"place": "road"}},
    ]));
    let silent = ["door", "van"].map(|device| format!("{device} Firing 0-: the device has sent nothing for 1h"));
    assert_eq!(gateway.at(60), silent);
}

#[test]
fn changed_rule_applies_to_the_last_value_and_resolves_nothing() {
    let mut gateway = Gateway::default();
    gateway.post(0, &json!({"t": -5}));
    gateway.at(1);
    gateway.set(&warm(&json!({})), &json!([]));
    let first = gateway.evaluator.open_episodes().next().unwrap().id.clone();
    assert_eq!(gateway.at(2), ["freezer Firing 0-: t is -5, above -15"]);
    gateway.set(&warm(&json!({"above": -10})), &json!([]));
    assert_eq!(gateway.at(3), [""; 0]);

    gateway.set(&warm(&json!({})), &json!([{"no_value": [-5]}]));
    let reason = "ended, because the rule or its tables have changed; before, t is -5, above -10";
    assert_eq!(gateway.at(4), [format!("freezer Unwatched 0-3: {reason}")]);
    gateway.set(&warm(&json!({})), &json!([{"scale": 0.1, "unit": "°C"}]));
    assert_eq!(gateway.at(5), ["freezer Firing 0-: t is -0.5 °C, above -15"]);
    assert_ne!(gateway.evaluator.open_episodes().next().unwrap().id, first);

    gateway.evaluator.forget_device("freezer", START_MS + 6 * MINUTE_MS);
    let reason = "no longer watched, because the device was removed; before, t is -0.5 °C, above -15";
    assert_eq!(gateway.at(6), [format!("freezer Unwatched 0-6: {reason}")]);
}

#[test]
fn new_rule_finds_a_device_that_was_dead_from_the_start() {
    let mut gateway = Gateway::default();
    gateway.post_as(0, "meter", "/gateways/store-7/modbus/meter", None, &json!({"kwh": null}));
    gateway.set(&json!([{"name": "dead", "when": "silent"}]), &json!([]));
    assert_eq!(gateway.at(60), ["meter Firing 0-: the device has sent nothing for 1h"]);
}

#[test]
fn rules_select_by_gateway_group_and_label() {
    let watched = |keys: Value| {
        let rules = rule_set(&warm(&keys), &json!([]));
        ["freezer", "van"].into_iter().filter(|device| !rules.rules_of(device, "t").is_empty()).collect::<Vec<_>>()
    };
    assert_eq!(watched(json!({"gateway": "store-*", "group": "north"})), ["freezer", "van"]);
    assert_eq!(watched(json!({"labels": {"place": "Ber*"}})), ["freezer"]);
    assert_eq!(watched(json!({"labels": {"place": "road", "owner": "anna"}})), ["van"]);
    for keys in [json!({"gateway": "press-*"}), json!({"group": "south"}), json!({"labels": {"place": "Rome"}})] {
        assert_eq!(rule_set(&warm(&keys), &json!([{"scale": 2}])), RuleSet::default(), "{keys}");
    }
}

#[test]
fn devices_with_many_bad_series_leave_room_for_another() {
    let mut gateway = Gateway::with(&json!([{"name": "any", "series": "*", "above": 0}]));
    let bad: Value = (0..1000).map(|n| (format!("s{n}"), json!(1))).collect();
    for n in 0..30 {
        gateway.post_as(0, &format!("loud-{n}"), "/", None, &bad);
    }
    assert_matches!(gateway.evaluator.take_limit(), Some((Limit::Series, _)));
    assert_eq!(gateway.at(0).len(), 2000 + 20 * 2);
    gateway.post(1, &json!({"t": 5}));
    assert_eq!(gateway.at(1), ["freezer Firing 1-: t is 5, above 0"]);
}

#[test]
fn flapping_device_ends_its_last_episode_late_but_with_the_right_time() {
    let mut gateway = Gateway::with(&warm(&json!({})));
    for _ in 0..1500 {
        gateway.post(0, &json!({"t": -5}));
        gateway.post(0, &json!({"t": -20}));
    }
    assert_eq!(gateway.at(0).len(), 2001);
    assert_matches!(gateway.evaluator.take_limit(), Some((Limit::Flapping, _)));
    assert_eq!(gateway.at(1), ["freezer Resolved 0-0: t is -20; the worst value was -5"]);
}

#[test]
fn invalid_rule_names_its_key() {
    for (keys, key) in [
        (json!({"name": "Warm"}), "name"),
        (json!({"series": null}), "series"),
        (json!({"below": 0}), "above"),
        (json!({"below": -16, "hysteresis": 1}), "hysteresis"),
        (json!({"when": "silent"}), "above"),
        (json!({"when": "silent", "above": null, "for_ms": 0}), "for"),
        (json!({"when": "unhealthy", "above": null, "series": null, "device": "oven"}), "device"),
    ] {
        let rule: Rule = serde_json::from_str(&warm(&keys)[0].to_string()).unwrap();
        assert_eq!(rule.check().map_err(|error| error.key()), Err(key), "{keys}");
    }
}

#[test]
fn only_times_of_the_wrong_clock_are_corrected() {
    let mut gateway = Gateway::with(&warm(&json!({})));
    gateway.post(0, &json!({"t": -5}));
    let started = gateway.evaluator.take_transitions().remove(0);
    let mut ended = Episode { until: Some(Timestamp::from_unix_ms(50_000)), ..started.clone() };
    ended.correct_times(Timestamp::from_unix_ms(51_000), Timestamp::from_unix_ms(START_MS + 901_000));
    assert_eq!((ended.since, ended.until), (started.since, Some(Timestamp::from_unix_ms(START_MS + 900_000))));
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn saving_and_restoring_changes_no_transition(
        steps in prop::collection::vec((0..15_i64, prop::option::of(-19.0..-12.0_f64), any::<bool>()), 1..60),
    ) {
        let rules = json!([
            warm(&json!({"for_ms": 10 * MINUTE_MS, "hysteresis": 1}))[0],
            {"name": "probe", "when": "silent", "series": "t", "for_ms": 12 * MINUTE_MS},
        ]);
        let mut steady = Gateway::with(&rules);
        let mut restored = Gateway::with(&rules);
        let mut minute = 0;
        for (pause, t, is_restored) in steps {
            minute += pause;
            if is_restored {
                restored.evaluator = serde_json::from_str(&serde_json::to_string(&restored.evaluator).unwrap()).unwrap();
            }
            // Sensors send few digits, and serde_json 1.0 reads those back exactly.
            let data = json!({"t": t.map(|t| (t * 10.0).round() / 10.0)});
            steady.post(minute, &data);
            restored.post(minute, &data);
            prop_assert_eq!(restored.evaluator.take_transitions(), steady.evaluator.take_transitions());
        }
    }
}

#[test]
fn new_severity_keeps_an_alert_whose_probe_has_failed() {
    let mut gateway = Gateway::with(&warm(&json!({})));
    gateway.post(0, &json!({"t": 20}));
    gateway.post(1, &json!({"t": null}));
    let first = gateway.evaluator.take_transitions().remove(0);
    gateway.set(&warm(&json!({"severity": "critical"})), &json!([]));
    let [ended, next] = gateway.evaluator.take_transitions().try_into().unwrap();
    assert!(ended.id == first.id && !ended.is_open() && next.id != first.id);
    assert_eq!(next, Episode { id: next.id.clone(), severity: super::Severity::Critical, ..first });
}
