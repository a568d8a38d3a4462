//! Tests rules with a precondition, on a pump that stops. Times are minutes.

use serde_json::{Value, json};

use super::EpisodeState::{Firing, Resolved, Unwatched};
use super::tests::Gateway;
use super::*;

const WEEK_MINUTES: i64 = 7 * 24 * 60;

fn dry_run(minutes: i64, precondition: &Value) -> Value {
    json!([{"name": "dry", "series": "pressure", "below": 2, "for_ms": minutes * 60_000, "while": precondition}])
}

fn running() -> Value {
    json!({"series": "running", "equals": "true"})
}

fn station(minutes: i64) -> Gateway {
    Gateway::with(&dry_run(minutes, &running()))
}

fn pump(gateway: &mut Gateway, minute: i64, is_running: bool, pressure: f64) {
    gateway.post(minute, &json!({"pressure": pressure, "running": is_running}));
}

#[test]
fn week_of_a_pump_that_stops_every_ten_minutes_raises_nothing() {
    let mut at_once = station(0);
    let mut apart = Gateway::with(&dry_run(2, &json!({"device": "drive", "series": "current", "above": 1})));
    for minute in 0..WEEK_MINUTES {
        let is_running = minute % 10 < 6;
        pump(&mut at_once, minute, is_running, if is_running { 3.0 } else { 0.0 });
        // Here the pressure takes a minute to rise, and the two devices take turns in being first.
        let mut events = [
            ("sensor", json!({"pressure": if is_running && minute % 10 > 0 { 3 } else { 0 }})),
            ("drive", json!({"current": if is_running { 4 } else { 0 }})),
        ];
        events.rotate_left((minute / 10 % 2) as usize);
        for (device, data) in events {
            apart.post_as(minute, device, "", None, &data);
        }
    }
    assert_eq!((at_once.states_at(WEEK_MINUTES), apart.states_at(WEEK_MINUTES)), (vec![], vec![]));
}

#[test]
fn ten_dry_runs_with_good_runs_between_them_are_ten_episodes() {
    let mut gateway = station(2);
    for start in (0..10).map(|run| run * 20) {
        pump(&mut gateway, start, true, 0.3);
        pump(&mut gateway, start + 6, false, 0.0);
        assert_eq!(gateway.states_at(start + 9), [Firing], "a stop ends nothing");
        gateway.restart();
        pump(&mut gateway, start + 10, true, 3.0);
        pump(&mut gateway, start + 16, false, 0.0);
        assert_eq!(gateway.states_at(start + 19), [Resolved]);
    }
}

#[test]
fn bad_time_adds_up_across_stops_until_a_good_value_while_it_runs() {
    for (good_while_running, expected) in [(false, vec![Firing]), (true, vec![])] {
        let mut gateway = station(5);
        for start in [10, 20] {
            pump(&mut gateway, start, true, 0.0);
            gateway.restart();
            pump(&mut gateway, start + 2, false, 0.0);
        }
        pump(&mut gateway, 25, good_while_running, 3.0);
        pump(&mut gateway, 26, false, 0.0);
        pump(&mut gateway, 30, true, 0.0);
        assert_eq!(gateway.states_at(30), []);
        assert_eq!(gateway.states_at(31), expected);
    }
}

#[test]
fn zero_of_the_standstill_is_not_judged_before_the_next_reading() {
    for (pressure, expected) in [(3.0, vec![]), (0.5, vec![Some(0.5)])] {
        let mut gateway = station(1);
        gateway.post(0, &json!({"running": false}));
        for minute in (0..=60).step_by(5) {
            gateway.post(minute, &json!({"pressure": 0}));
        }
        gateway.post(61, &json!({"running": true}));
        gateway.restart();
        assert_eq!(gateway.states_at(64), []);
        gateway.post(65, &json!({"pressure": pressure}));
        assert_eq!(gateway.states_at(65), []);
        gateway.evaluator.advance(66 * 60_000);
        assert_eq!(Vec::from_iter(gateway.evaluator.open_episodes().map(Episode::worst_number)), expected);
    }
}

fn flow_switch() -> Gateway {
    Gateway::with(&json!([{"name": "dry", "series": "flow", "equals": "0", "for_ms": 300_000, "while": running()}]))
}

#[test]
fn switch_that_stays_at_zero_through_dry_starts_fires() {
    let mut gateway = flow_switch();
    gateway.post(0, &json!({"running": true, "flow": 1}));
    gateway.post(600, &json!({"running": false, "flow": 0}));
    for start in [700, 710] {
        gateway.post(start, &json!({"running": true}));
        gateway.restart();
        gateway.post(start + 2, &json!({"running": false}));
    }
    gateway.post(720, &json!({"running": true}));
    assert_eq!(gateway.states_at(720), []);
    assert_eq!(gateway.at(721), ["freezer Firing 720-: flow is 0 while running is true"]);
}

#[test]
fn switch_that_was_repaired_during_a_stop_ends_its_alert_in_the_next_run() {
    let mut gateway = flow_switch();
    gateway.post(0, &json!({"running": true, "flow": 0}));
    gateway.post(10, &json!({"running": false}));
    gateway.post(20, &json!({"flow": 1}));
    gateway.post(30, &json!({"running": true}));
    assert_eq!(gateway.states_at(34), [Firing]);
    assert_eq!(gateway.at(35), ["freezer Resolved 0-30: flow is 1"]);
}

#[test]
fn zero_false_and_off_are_one_state() {
    for wanted in ["true", "1", "ON"] {
        for (off, on) in [(json!(0), json!(1)), (json!("OFF"), json!("on")), (json!(false), json!(true))] {
            let mut gateway = Gateway::with(&dry_run(0, &json!({"series": "running", "equals": wanted})));
            gateway.post(0, &json!({"running": off, "pressure": 0}));
            assert_eq!(gateway.states_at(1), [], "{off} for {wanted}");
            gateway.post(1, &json!({"running": on, "pressure": 0}));
            assert_eq!(gateway.at(1), [format!("freezer Firing 1-: pressure is 0, below 2 while running is {wanted}")]);
        }
    }
}

#[test]
fn overdue_precondition_raises_a_warning_and_no_alert() {
    let mut renamed = station(0);
    for minute in 0..300 {
        let name = if minute < 100 { "running" } else { "run" };
        renamed.post(minute, &json!({name: false, "pressure": 0}));
    }
    assert_eq!(renamed.at(300), [""; 0]);
    assert_eq!(renamed.warnings_at(300), ["freezer Firing 99-: running has no value, so the rule cannot judge it"]);
}

#[test]
fn sensor_may_lack_a_value_only_while_its_pump_stands() {
    for (pressure, warnings) in [(json!(3), 0), (json!(null), 1)] {
        let mut gateway = station(0);
        for minute in 0..600 {
            let is_running = minute % 60 < 3;
            gateway.post(minute, &json!({"running": is_running, "pressure": is_running.then_some(&pressure)}));
        }
        assert_eq!(gateway.warnings_at(600).len(), warnings);
    }
}

#[test]
fn precondition_without_a_value_counts_as_holding_and_the_alert_says_so() {
    let said = "pressure is 0, below 2; running has no value, so the rule applies regardless";
    for failed in [json!(null), json!("ERROR"), json!(2)] {
        let mut polled = station(0);
        pump(&mut polled, 0, false, 0.0);
        polled.post(1, &json!({"running": failed}));
        assert_eq!(polled.at(2), [format!("freezer Firing 1-: {said}")]);
    }

    let mut silent = Gateway::default();
    let rules = dry_run(0, &json!({"device": "drive", "series": "running", "equals": "true"}));
    silent.set(&rules, &json!([{"device": "drive", "silent_after_ms": 3_600_000}]));
    silent.post_as(0, "drive", "", None, &json!({"running": false}));
    silent.post(60, &json!({"pressure": 0}));
    silent.post(61, &json!({"pressure": 0}));
    assert_eq!(silent.at(62), [format!("freezer Firing 61-: {}", said.replace("running", "running of drive"))]);
}

#[test]
fn new_precondition_closes_the_false_alert_of_the_plain_rule() {
    let mut gateway = Gateway::with(&dry_run(0, &Value::Null));
    pump(&mut gateway, 0, false, 0.0);
    gateway.set(&dry_run(0, &running()), &json!([]));
    assert_eq!(gateway.states_at(1), [Firing, Unwatched]);
}

#[test]
fn late_readings_have_the_precondition_of_their_time() {
    for (pressure, expected) in [(3, vec![]), (1, vec![Resolved])] {
        let mut gateway = station(2);
        gateway.post_as(100, "freezer", "", Some(100), &json!({"running": true, "pressure": 3}));
        for minute in 0..30 {
            let is_running = minute % 10 < 6;
            let pressure = if !is_running {
                0
            } else if minute < 10 {
                pressure
            } else {
                3
            };
            gateway.post_as(100, "freezer", "", Some(minute), &json!({"pressure": pressure, "running": is_running}));
        }
        assert_eq!(gateway.states_at(200), expected);
    }
}

#[test]
fn precondition_is_one_limit_on_one_series() {
    let parse = |text: &str| text.parse::<Precondition>().map(|precondition| precondition.to_string());
    assert_eq!(parse("running=true").as_deref(), Ok("running is true"));
    assert_eq!(parse("[{path=flow}] > -2.5").as_deref(), Ok("[{path=flow}] is above -2.5"));
    for text in ["running", "=1", "flow>=2", "state!=off", "flow<low", "flow="] {
        assert_eq!(parse(text), Err(ParsePreconditionError), "{text}");
    }
    for (precondition, error) in [
        (json!({"series": "flow"}), RuleError::IncompletePrecondition),
        (json!({"series": "flow", "above": 1, "below": 5}), RuleError::IncompletePrecondition),
        (json!({"device": "pump-*", "series": "flow", "above": 1}), RuleError::PatternInPrecondition),
    ] {
        let rule: Rule = serde_json::from_str(&dry_run(0, &precondition)[0].to_string()).unwrap();
        assert_eq!(rule.check(), Err(error));
    }
}
