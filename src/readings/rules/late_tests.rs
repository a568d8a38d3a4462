//! Tests the evaluator with a device's own buffer, and with wrong clocks. Times are seconds after the start.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::series::{EventView, Extensions};
use tidegate_common::event::Timestamp;

const START_MS: i64 = 1_800_000_000_000;
const DAY: i64 = 86_400;

/// The start, the end and the worst value of an episode.
type Outline = (i64, i64, f64);

#[derive(Default)]
struct Freezer {
    evaluator: Evaluator,
    events: u64,
    extensions: Extensions<'static>,
}

impl Freezer {
    fn new(for_minutes: i64) -> Self {
        Self::with(
            &json!({"name": "warm", "series": "t", "above": -15, "hysteresis": 1, "for_ms": for_minutes * 60_000}),
        )
    }

    fn with(rule: &Value) -> Self {
        let mut freezer = Self::default();
        let mut rules = RuleSet::default();
        rules.rules = vec![serde_json::from_str(&rule.to_string()).unwrap()];
        freezer.evaluator.set_rules(rules, 1, START_MS);
        freezer
    }

    fn post(&mut self, arrival: i64, stated: i64, t: i32) {
        self.send(arrival, stated, "reading", &json!({"t": t}));
    }

    fn send(&mut self, arrival: i64, stated: i64, ty: &str, data: &Value) {
        self.events += 1;
        let event = EventView {
            ty,
            source: "/",
            device: "freezer",
            time: Timestamp::from_unix_ms(START_MS + stated * 1000),
            content_type: "application/json",
            extensions: &self.extensions,
            data: Some(&data.to_string()),
        };
        let elapsed_ms = arrival * 1000;
        let arrival = Arrival { event: self.events, elapsed_ms, unix_ms: START_MS + elapsed_ms, has_sender_time: true };
        self.evaluator.observe(&event, arrival);
    }

    fn restart(&mut self) {
        self.evaluator = serde_json::from_str(&serde_json::to_string(&self.evaluator).unwrap()).unwrap();
    }

    fn is_firing(&self) -> bool {
        self.evaluator.open_episodes().count() > 0
    }

    fn ended_by(&mut self, second: i64) -> Vec<Outline> {
        self.evaluator.advance(second * 1000);
        let second = |time: Timestamp| (time.unix_ms() - START_MS) / 1000;
        let outline =
            |episode: Episode| Some((second(episode.since), second(episode.until?), episode.worst?.as_f64()?));
        self.evaluator.take_transitions().into_iter().filter_map(outline).collect()
    }
}

#[test]
fn old_values_end_no_alert_and_begin_none() {
    for (live, old, ended) in [(-5, -20, vec![]), (-20, -5, vec![(-7200, -7199, -5.0)])] {
        let mut freezer = Freezer::new(0);
        freezer.post(0, 0, live);
        freezer.post(1, -7200, old);
        freezer.post(2, -7199, old);
        assert_eq!(freezer.ended_by(32), ended);
        assert_eq!(freezer.ended_by(DAY), []);
        assert_eq!(freezer.is_firing(), live == -5);
        assert_eq!(freezer.evaluator.wake_ms(), None);
    }
}

#[test]
fn historical_metric_is_late_even_if_it_is_the_newest() {
    let mut freezer = Freezer::new(0);
    for (second, t) in [(0, -5), (60, -20), (120, -20), (180, -20)] {
        let metric = json!({"name": "t", "value": t, "is_historical": second > 0});
        let data = json!({"message": "NDATA", "metrics": [metric]});
        freezer.send(second, second, "sparkplug.NDATA", &data);
        assert!(freezer.is_firing(), "{second}");
    }
}

#[test]
fn held_message_counts_for_the_present_only_if_it_is_the_newest() {
    let mut freezer = Freezer::new(0);
    freezer.extensions = Extensions::from_iter([("tgheld", "true")]);
    freezer.post(3600, 300, -5);
    for second in [60, 120, 180, 240] {
        freezer.post(3600, second, -20);
        assert!(freezer.is_firing(), "{second}");
    }
}

#[test]
fn old_value_does_not_revive_a_dead_probe() {
    let mut freezer = Freezer::with(&json!({"name": "probe", "when": "silent", "series": "t"}));
    freezer.post(0, 0, -20);
    freezer.post(DAY, -60, -20);
    assert!(freezer.is_firing());
}

#[test]
fn device_with_a_wrong_clock_raises_and_ends_its_alerts() {
    // The clock jumps by an offset after the first reading, and then runs or stands still.
    for offset in [0, -3600, -400 * DAY, 400 * DAY, -START_MS / 1000] {
        for (rate, interval) in [(0, 30), (1, 5), (1, 600), (1, DAY)] {
            let mut freezer = Freezer::new(0);
            freezer.post(0, 0, -20);
            for (n, t) in (1..).zip([-5, -5, -5, -20, -5]) {
                freezer.post(n * interval, offset + rate * n * interval, t);
                freezer.restart();
                assert!(n < 3 || freezer.is_firing() == (t == -5), "{offset} {rate} {interval} {n}");
            }
            freezer.post(6 * interval, 6 * interval, -20);
            assert!(!freezer.is_firing(), "{offset} {rate} {interval}");
        }
    }
}

#[test]
fn stuck_time_counts_as_the_arrival() {
    let mut freezer = Freezer::new(0);
    for (second, t) in [(0, -20), (60, -5), (120, -20)] {
        freezer.post(second, -DAY, t);
    }
    assert_eq!(freezer.ended_by(120), [(60, 120, -5.0)]);
}

#[test]
fn flapping_buffer_is_summed_up_and_delays_no_live_end() {
    let mut freezer = Freezer::new(0);
    freezer.post(0, 0, -5);
    for n in 0..3000 {
        freezer.post(0, n - DAY, if n % 2 == 0 { n.try_into().unwrap() } else { -20 });
    }
    freezer.post(1, 1, -20);
    assert!(!freezer.is_firing());
    let ended = freezer.ended_by(120);
    assert_eq!((ended.len(), ended.last()), (902, Some(&(-DAY, 2998 - DAY, 2998.0))));
}

/// Returns the day before the start, with a reading every five minutes. It begins and ends cold.
fn day() -> impl Strategy<Value = Vec<(i64, i32)>> {
    prop::collection::vec(-19..-10, 285).prop_map(|values| {
        let values = [-20].into_iter().chain(values).chain([-20]);
        (-DAY..).step_by(300).zip(values).collect()
    })
}

/// Uploads `buffer` between live readings and restarts, and returns the episodes that have ended.
fn upload(buffer: &[(i64, i32)], for_minutes: i64, live: i32, pause: i64) -> Vec<Outline> {
    let mut freezer = Freezer::new(for_minutes);
    let mut ended = Vec::new();
    for (n, (stated, t)) in (0..).zip(buffer) {
        if n % 20 == 0 {
            freezer.restart();
            freezer.post(n * pause, n * pause, live);
        }
        freezer.post(n * pause, *stated, *t);
        ended.extend(freezer.ended_by(n * pause));
    }
    ended.extend(freezer.ended_by(DAY));
    assert_eq!(freezer.is_firing(), live > -15);
    ended
}

proptest! {
    #![proptest_config(tidegate_common::cases!(64))]

    #[test]
    fn buffer_that_comes_oldest_first_gives_the_exact_episodes(
        day in day(), for_minutes in 0..20_i64, live in -20..-10, pause in 0..45_i64,
    ) {
        let mut on_time = Freezer::new(for_minutes);
        for (stated, t) in &day {
            on_time.post(stated + DAY, *stated, *t);
        }
        prop_assert_eq!(upload(&day, for_minutes, live, pause), on_time.ended_by(DAY));
    }

    #[test]
    fn buffer_in_any_order_gives_the_span_and_the_worst_value(
        mut day in day().prop_shuffle(), is_reversed: bool, for_minutes in 0..20_i64, live in -20..-10,
    ) {
        if is_reversed {
            day.sort_by_key(|(stated, _)| -stated);
        }
        let (times, values): (Vec<i64>, Vec<i32>) = day.iter().copied().filter(|(_, t)| *t > -15).unzip();
        let worst = f64::from(*values.iter().max().unwrap());
        let span = (*times.iter().min().unwrap(), *times.iter().max().unwrap(), worst);
        prop_assert_eq!(upload(&day, for_minutes, live, 1).pop(), Some(span));
    }
}
