//! Tests the warning that a rule cannot judge. Times are minutes.

use std::ops::Range;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::tests::Gateway;
use super::*;

const HOUR: i64 = 60;
const DAY: i64 = 24 * HOUR;
const MONTH: i64 = 31 * DAY;
const MINUTE_MS: i64 = 60_000;
const NONE: [&str; 0] = [];

fn too_warm() -> Value {
    json!({"name": "too-warm", "series": "t", "above": -15})
}

fn warning_since(minute: i64) -> [String; 1] {
    [format!("freezer Firing {minute}-: t has no value, so the rule cannot judge it")]
}

fn send(gateway: &mut Gateway, minutes: Range<i64>, data: &Value) {
    for minute in minutes.step_by(10) {
        gateway.post(minute, data);
    }
}

/// Returns a gateway whose logger has sent every ten minutes, last at minute 100.
fn logging(rules: &Value, tables: &Value) -> Gateway {
    let mut gateway = Gateway::default();
    gateway.set(rules, tables);
    send(&mut gateway, 0..101, &json!({"t": -20, "rssi": -70}));
    gateway
}

fn logger() -> Gateway {
    logging(&json!([too_warm()]), &json!([{"no_value": [-127]}]))
}

#[test]
fn dead_logger_and_lost_or_renamed_field_are_missed_after_35_minutes() {
    for data in [None, Some(json!({"rssi": -70})), Some(json!({"temperature": -20}))] {
        let mut gateway = logger();
        if let Some(data) = &data {
            send(&mut gateway, 110..131, data);
        }
        gateway.restart();
        assert_eq!(gateway.warnings_at(134), NONE);
        assert_eq!(gateway.evaluator.review_ms(), Some(135 * MINUTE_MS));
        assert_eq!(gateway.warnings_at(135), warning_since(100));
        gateway.restart();
        gateway.post(200, &json!({"t": -19}));
        assert_eq!(gateway.warnings_at(200), ["freezer Resolved 100-200: t is -19"]);
        assert_eq!(gateway.at(200), NONE);
    }
}

#[test]
fn null_marker_word_and_will_are_missed_after_five_minutes_without_a_pace() {
    for (end, data) in [("", r#"{"t":null}"#), ("", r#"{"t":-127}"#), ("", r#"{"t":"ERROR"}"#), ("will", r#""gone""#)] {
        let mut gateway = Gateway::default();
        gateway.set(&json!([too_warm()]), &json!([{"no_value": [-127]}]));
        gateway.post(0, &json!({"t": -20}));
        gateway.post_typed(10, "reading", end, Some(data));
        gateway.post_typed(13, "reading", end, Some(data));
        assert_eq!(gateway.warnings_at(14), NONE);
        assert_eq!(gateway.warnings_at(15), warning_since(10), "{data}");
    }
}

#[test]
fn modbus_device_that_may_sleep_is_missed_after_25_hours() {
    let mut gateway = logger();
    let poll = |gateway: &mut Gateway, minute, data| {
        gateway.post_as(minute, "freezer", "/gateways/g/modbus/freezer", None, &data);
    };
    poll(&mut gateway, 110, json!({}));
    poll(&mut gateway, 120, json!({}));
    gateway.restart();
    assert_eq!(gateway.warnings_at(110 + 25 * HOUR + 4), NONE);
    assert_eq!(gateway.warnings_at(110 + 25 * HOUR + 5), warning_since(110));
}

#[test]
fn probe_that_is_broken_from_its_first_reading_raises_a_warning() {
    for broken in [json!(null), json!("ERROR")] {
        let mut gateway = Gateway::with(&json!([too_warm()]));
        gateway.post(10, &json!({ "t": broken }));
        assert_eq!(gateway.warnings_at(15), warning_since(10), "{broken}");
    }
}

#[test]
fn warning_waits_for_the_for_of_its_rule() {
    let mut gateway = logging(&json!([{"name": "slow", "series": "t", "above": 0, "for_ms": 3_600_000}]), &json!([]));
    gateway.post(110, &json!({"t": null}));
    assert_eq!(gateway.warnings_at(169), NONE);
    assert_eq!(gateway.warnings_at(170), warning_since(110));
}

#[test]
fn only_a_rule_that_names_a_series_misses_one_that_never_had_a_value() {
    for (series, warnings) in [("t", 1), ("*", 0)] {
        let mut gateway = Gateway::with(&json!([{"name": "high", "series": series, "above": 0}]));
        gateway.post(0, &json!({"t": null, "firmware": "v2"}));
        assert_eq!(gateway.warnings_at(DAY).len(), warnings);
    }
}

#[test]
fn rule_that_asks_for_the_word_unavailable_can_judge_it() {
    let mut gateway = logging(&json!([{"name": "gone", "series": "t", "equals": "unavailable"}]), &json!([]));
    gateway.post(110, &json!({"t": "unavailable"}));
    assert_eq!(gateway.warnings_at(DAY), NONE);
}

#[test]
fn silent_rule_replaces_the_warning_as_far_as_it_watches() {
    let mut gateway = logger();
    assert_eq!(gateway.warnings_at(135).len(), 1);
    gateway.set(&json!([too_warm(), {"name": "probe", "when": "silent", "series": "t"}]), &json!([]));
    let ends = gateway.warnings_at(DAY);
    assert!(ends.len() == 1 && ends[0].starts_with("freezer Unwatched 100-135: ended, because the rule"), "{ends:?}");

    let mut gateway = logging(&json!([too_warm(), {"name": "dead", "when": "silent"}]), &json!([]));
    assert_eq!(gateway.warnings_at(DAY), NONE);
    gateway.post(DAY, &json!({"rssi": -70}));
    assert_eq!(gateway.warnings_at(DAY + 5), warning_since(100), "the device is back without its probe");
}

#[test]
fn silent_after_turns_the_learned_pace_off() {
    let mut gateway = logging(&json!([too_warm()]), &json!([{"silent_after_ms": 4 * HOUR * MINUTE_MS}]));
    gateway.post(300, &json!({"rssi": -70}));
    assert_eq!(gateway.warnings_at(300 + 4 * HOUR + 4), NONE);
    assert_eq!(gateway.warnings_at(300 + 4 * HOUR + 5), warning_since(100));
}

#[test]
fn downtime_of_the_gateway_neither_counts_nor_teaches() {
    let mut gateway = logger();
    gateway.evaluator.skip_downtime(DAY * MINUTE_MS);
    gateway.post(DAY + 10, &json!({"t": -20}));
    assert_eq!(gateway.warnings_at(DAY + 44), NONE);
    assert_eq!(gateway.warnings_at(DAY + 45), warning_since(DAY + 10));
}

#[test]
fn warning_stays_until_its_rule_or_device_is_removed() {
    let mut gateway = logger();
    assert_eq!(gateway.warnings_at(135).len(), 1);
    gateway.set(&json!([{"name": "too-warm", "series": "t", "above": -10}]), &json!([]));
    assert_eq!(gateway.warnings_at(200 * DAY), NONE);
    let mut removed = Gateway::default();
    removed.evaluator = gateway.evaluator.clone();
    removed.evaluator.forget_device("freezer", 0);
    gateway.set(&json!([]), &json!([]));
    for (mut gateway, reason) in [(gateway, CloseReason::RuleRemoved), (removed, CloseReason::DeviceRemoved)] {
        assert_eq!(
            Vec::from_iter(gateway.evaluator.take_warnings().iter().map(|end| end.close_reason)),
            [Some(reason)]
        );
    }
}

#[test]
fn rule_that_names_a_device_warns_when_a_mapping_renames_it() {
    for (device, warnings) in [("freezer", warning_since(110).to_vec()), ("*", Vec::new())] {
        let mut gateway = logging(&json!([{"name": "warm", "device": device, "series": "t", "above": 0}]), &json!([]));
        gateway.post_typed(110, "mapping.replaced", "replaced", None);
        gateway.restart();
        assert_eq!(gateway.warnings_at(DAY), warnings);
    }
}

#[test]
fn warnings_take_no_room_from_alerts() {
    let mut gateway = Gateway::with(&json!([{"name": "any", "series": "*", "above": 5}]));
    for value in [json!(2), json!(null)] {
        let data: Value = (0..300).map(|n| (format!("s{n}"), value.clone())).collect();
        for n in 0..11 {
            gateway.post_as(0, &format!("rack-{n}"), "/", None, &data);
        }
    }
    assert_eq!(gateway.warnings_at(5).len(), 500);
    assert_eq!(gateway.evaluator.take_limit().map(|(limit, _)| limit), Some(Limit::Warnings));
    gateway.post_as(6, "rack-0", "/", None, &json!({"t": 9}));
    assert_eq!(gateway.at(6).len(), 1);
}

#[test]
fn steady_series_keeps_its_watch_through_an_upgrade() {
    let mut saved = serde_json::to_value(&logger().evaluator).unwrap();
    let series = saved["devices"]["freezer"]["series"]["t"].as_object_mut().unwrap();
    series.remove("pace").unwrap();
    let cadence = json!({
        "first_ms": 1, "last_ms": 6_000_001, "last_pause_ms": 600_000, "longest_pause_ms": 600_000, "events": 3,
        "steadiness": 9,
    });
    series.insert("cadence".to_owned(), cadence);
    let mut gateway = Gateway::default();
    gateway.evaluator = serde_json::from_str(&saved.to_string()).unwrap();
    assert_eq!(gateway.warnings_at(135), warning_since(100));
}

#[test]
fn door_leak_sensor_setpoint_and_uploading_logger_give_no_warning_in_a_month() {
    let mut gateway = Gateway::with(&json!([{"name": "any", "series": "*", "above": 100}]));
    gateway.post_as(0, "cellar", "/", None, &json!({"leak": false}));
    for minute in (0..MONTH).step_by(10) {
        let is_working_time = minute / DAY % 7 < 5 && (8 * HOUR..18 * HOUR).contains(&(minute % DAY));
        if is_working_time {
            gateway.post_as(minute, "door", "/", None, &json!({"open": minute % 20 == 0}));
        }
        if minute / DAY % 7 < 5 && minute % (12 * HOUR) == 6 * HOUR {
            let degrees = if minute % DAY == 6 * HOUR { 21 } else { 16 };
            gateway.post_as(minute, "heating", "/", None, &json!({"setpoint": degrees}));
        }
        if minute % (4 * DAY) == 0 {
            for degrees in 18..22 {
                gateway.post_as(minute, "thermostat", "/", None, &json!({"setpoint": degrees}));
            }
        }
        if minute % (6 * HOUR) == 0 {
            for own_minute in (minute - 350..=minute).step_by(10) {
                gateway.post_as(minute, "logger", "/", Some(own_minute), &json!({"t": -20}));
            }
        }
    }
    assert_eq!(gateway.warnings_at(MONTH), NONE);
    let last_upload = MONTH - 6 * HOUR;
    let missed = format!("logger Firing {last_upload}-: t has no value, so the rule cannot judge it");
    assert_eq!(gateway.warnings_at(last_upload + 18 * HOUR + 5), [missed]);
    assert_eq!(gateway.warnings_at(2 * MONTH), NONE);
}

/// The behavior of a device for some hours.
#[derive(Clone, Copy, Debug)]
enum Behavior {
    Periodic {
        minutes: i64,
    },
    /// It sends in the minutes that are a multiple of one of two numbers.
    Irregular {
        minutes: [i64; 2],
    },
    SleepsAtNight,
    LosesField,
    SendsNull,
    Dies,
    LeavesWill,
}

/// The part of a message that concerns the series `t`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Message {
    Value,
    OtherField,
    Null,
    Will,
}

impl Behavior {
    fn message(self, minute: i64, phase_start: i64) -> Option<Message> {
        let every = |minutes: i64, message| (minute % minutes == 0).then_some(message);
        match self {
            Self::Periodic { minutes } => every(minutes, Message::Value),
            Self::Irregular { minutes } => minutes.into_iter().find_map(|minutes| every(minutes, Message::Value)),
            Self::SleepsAtNight => every(10, Message::Value).filter(|_| minute % DAY < 14 * HOUR),
            Self::LosesField => every(10, Message::OtherField),
            Self::SendsNull => every(10, Message::Null),
            Self::Dies => None,
            Self::LeavesWill => (minute == phase_start).then_some(Message::Will),
        }
    }
}

fn behaviors() -> impl Strategy<Value = Behavior> {
    prop_oneof![
        3 => prop::sample::select(vec![2, 10, 60, 600]).prop_map(|minutes| Behavior::Periodic { minutes }),
        2 => [20..200_i64, 20..200_i64].prop_map(|minutes| Behavior::Irregular { minutes }),
        1 => Just(Behavior::SleepsAtNight),
        1 => Just(Behavior::LosesField),
        1 => Just(Behavior::SendsNull),
        1 => Just(Behavior::Dies),
        1 => Just(Behavior::LeavesWill),
    ]
}

/// Computes from all messages so far in which minute the rule starts to warn, if nothing more comes.
fn expected_warning(sent: &[(i64, Message)], is_state: bool, wait: i64) -> Option<i64> {
    let about_t: Vec<(i64, Message)> = sent.iter().copied().filter(|(_, it)| *it != Message::OtherField).collect();
    let Some(last_value) = about_t.iter().rposition(|(_, message)| *message == Message::Value) else {
        // A will ends only a value that there is.
        return about_t.iter().find(|(_, message)| *message == Message::Null).map(|(minute, _)| minute + wait);
    };
    let ended = about_t.get(last_value + 1).map(|(minute, _)| *minute);
    let overdue = expected_deadline(&about_t).filter(|_| !is_state).map(|deadline| about_t[last_value].0 + deadline);
    ended.into_iter().chain(overdue).min().map(|minute| minute + wait)
}

/// Returns the age in minutes from which a measurement is overdue after these messages about it.
fn expected_deadline(about_t: &[(i64, Message)]) -> Option<i64> {
    let pairs = about_t.windows(2).filter(|pair| pair.iter().all(|(_, message)| *message == Message::Value));
    let gaps: Vec<(i64, i64)> = pairs.map(|pair| (pair[1].0 / DAY, pair[1].0 - pair[0].0)).collect();
    if gaps.len() < 10 {
        return None;
    }
    let (last_day, _) = gaps[gaps.len() - 1];
    let longest = gaps.iter().filter(|(day, _)| last_day - day < 7).map(|(_, gap)| *gap).max()?;
    let mut recent: Vec<i64> = gaps[gaps.len() - 5..].iter().map(|(_, gap)| *gap).collect();
    recent.sort_unstable();
    Some((3 * longest).clamp(30, (3 * recent[2]).max(25 * HOUR)))
}

proptest! {
    #![proptest_config(tidegate_common::cases!(64))]

    /// The device measures, or is a door that sends only changes. A phase may begin with a restart of the gateway.
    #[test]
    fn warning_fires_exactly_while_a_plain_computation_says_so(
        phases in prop::collection::vec((behaviors(), 1..60 * HOUR, any::<bool>()), 1..10),
        is_state in prop::bool::weighted(0.2),
        for_minutes in prop::sample::select(vec![0, 20]),
        clock_error in prop::option::of(-DAY..DAY),
    ) {
        let rule = json!({"name": "high", "series": "t", "above": 50, "for_ms": for_minutes * MINUTE_MS});
        let mut gateway = Gateway::with(&json!([rule]));
        let mut sent = Vec::new();
        let mut warning_minute = None;
        let mut is_open = false;
        let mut is_told = false;
        let mut start = 0;
        for (behavior, minutes, restarts) in phases {
            if restarts {
                gateway.restart();
            }
            for minute in start..start + minutes {
                if let Some(message) = behavior.message(minute, start) {
                    let own_minute = clock_error.map(|error| minute + error);
                    is_open ^= message == Message::Value;
                    let data = match message {
                        Message::Value if is_state => json!({"t": is_open}),
                        Message::Value => json!({"t": 2 + minute % 7}),
                        Message::Null => json!({"t": null}),
                        Message::OtherField | Message::Will => json!({"rssi": -70}),
                    };
                    if message == Message::Will {
                        gateway.post_typed(minute, "lwt", "will", Some(r#""gone""#));
                    } else {
                        gateway.post_as(minute, "freezer", "/", own_minute, &data);
                    }
                    sent.push((minute, message));
                    warning_minute = expected_warning(&sent, is_state, for_minutes.max(5));
                }
                // A gateway lets time pass only when the evaluator asks for it.
                if gateway.evaluator.review_ms().is_some_and(|review_ms| review_ms <= minute * MINUTE_MS) {
                    gateway.evaluator.advance(minute * MINUTE_MS);
                }
                for transition in gateway.evaluator.take_warnings() {
                    prop_assert_ne!(transition.is_open(), is_told);
                    is_told = transition.is_open();
                }
                prop_assert_eq!(is_told, warning_minute.is_some_and(|due| due <= minute), "in minute {}", minute);
            }
            start += minutes;
        }
    }
}
