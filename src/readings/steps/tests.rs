//! Tests steps against values that were worked out by hand. `tests/cloud/history/random_series.rs` has random ones.

use proptest::prelude::*;

use super::*;
use crate::series::Definition;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

/// Returns a sample at a minute. `text` is a number, `null`, or a state.
fn sample((minute, text): (i64, &str)) -> Sample {
    let number = text.parse().ok();
    let state = (number.is_none() && text != "null").then(|| text.into());
    Sample { at_ms: minute * MINUTE, number, state, has_uncertain_time: false }
}

/// Returns the first `hours` of a series, whose device also sends other readings at `other_minutes`.
fn hourly(readings: &[(i64, &str)], other_minutes: &[i64], hours: i64, definition: Definition<'_>) -> Steps {
    let samples: Vec<Sample> = readings.iter().copied().map(sample).collect();
    let minutes = readings.iter().map(|(minute, _)| minute).chain(other_minutes);
    let activity = minutes.map(|minute| TimeSpan::at(minute * MINUTE)).collect();
    let summaries = summarize(&samples, |at_ms| at_ms.div_euclid(HOUR));
    let bounds = Bounds::every(0..hours * HOUR, HOUR);
    let deadlines = Deadlines::without_pace(&activity, &definition);
    sum_up(summaries.iter().map(|(_, summary)| summary), &bounds, &definition, &deadlines, i64::MAX)
}

fn each(steps: &Steps, field: impl Fn(StepNumbers) -> f64) -> Vec<Option<f64>> {
    steps.steps.iter().map(|step| step.numbers.map(&field)).collect()
}

fn changes(steps: &Steps) -> Vec<(i64, &str)> {
    steps.changes.iter().map(|change| (change.at_ms / MINUTE, change.state.as_deref().unwrap_or("-"))).collect()
}

#[test]
fn mean_is_weighted_by_time() {
    let steps = hourly(&[(-5, "0"), (10, "2000"), (13, "2200"), (16, "0")], &[], 2, Definition::default());
    assert_eq!(each(&steps, |step| step.mean), [Some(210.0), Some(0.0)]);
    assert_eq!(each(&steps, |step| step.count as f64), [Some(3.0), Some(0.0)]);
}

#[test]
fn extremes_are_readings_of_their_step_and_an_older_value_is_marked() {
    let readings = [(-600, "21"), (70, "-19"), (80, "-20"), (125, "-18"), (150, "-21"), (220, "-21")];
    let steps = hourly(&readings, &[], 4, Definition::default());
    assert_eq!(each(&steps, |step| step.min), [21.0, -20.0, -21.0, -21.0].map(Some));
    assert_eq!(each(&steps, |step| step.max), [21.0, -19.0, -18.0, -21.0].map(Some));
    assert_eq!(each(&steps, |step| step.mean)[1], Some(-13.0));
    assert_eq!(each(&steps, |step| step.is_carried.into()), [1.0, 1.0, 0.0, 1.0].map(Some));
}

#[test]
fn value_ends_when_the_device_has_none() {
    let steps = hourly(&[(0, "10"), (15, "null"), (45, "20"), (60, "null")], &[], 3, Definition::default());
    assert_eq!(each(&steps, |step| step.mean), [Some(15.0), None, None]);
}

#[test]
fn value_ends_when_the_whole_device_is_silent() {
    let definition = Definition { silent_after_ms: HOUR, ..Definition::default() };
    let steps = hourly(&[(0, "7")], &[60, 240], 5, definition);
    assert_eq!(each(&steps, |step| step.max), [Some(7.0), Some(7.0), None, None, None]);
    assert_eq!(changes(&hourly(&[(-10, "open")], &[45], 5, definition)), [(0, "open"), (105, "-")]);
}

#[test]
fn device_is_silent_once_its_series_with_a_pace_are_overdue() {
    assert_eq!(device_silent_ms(0, &[]), 25 * HOUR);
    assert_eq!(device_silent_ms(0, &[HOUR, 3 * HOUR]), 3 * HOUR);
    assert_eq!(device_silent_ms(0, &[-HOUR]), 25 * HOUR, "a lost field does not speak for its device");
    assert_eq!(device_silent_ms(0, &[72 * HOUR]), 72 * HOUR);
    assert_eq!(device_silent_ms(0, &[HOUR, 72 * HOUR]), 25 * HOUR);
}

#[test]
fn burst_within_an_hour_gives_no_pace() {
    let overdue_after_ms = |gap_ms: i64| {
        let samples = Vec::from_iter((0..20).map(|turn| Sample { at_ms: turn * gap_ms, ..sample((0, "21.5")) }));
        let hours = Vec::from_iter(summarize(&samples, |_| 0).into_iter().map(|(_, hour)| hour));
        paces_at(&hours, &[HOUR])[0].overdue_after_ms()
    };
    assert_eq!([2000, MINUTE].map(overdue_after_ms), [None, Some(30 * MINUTE)]);
}

#[test]
fn counter_rises_while_it_has_no_value() {
    let readings = [(-10, "100"), (10, "110"), (30, "2"), (40, "null"), (150, "50"), (160, "52")];
    let steps = hourly(&readings, &[], 3, Definition { scale: 0.5, is_counter: true, ..Definition::default() });
    assert_eq!(Vec::from_iter(steps.steps.iter().map(|step| step.increase)), [Some(9.5), Some(12.0), Some(7.0)]);
    assert_eq!(steps.steps[1].numbers, None);
}

#[test]
fn negative_scale_swaps_the_extremes() {
    let steps = hourly(&[(0, "1"), (30, "3")], &[], 1, Definition { scale: -2.0, ..Definition::default() });
    let numbers = steps.steps[0].numbers.unwrap();
    assert_eq!([numbers.min, numbers.mean, numbers.max], [-6.0, -4.0, -2.0]);
}

#[test]
fn brief_state_is_kept_among_many_changes() {
    let mut readings: Vec<(i64, &str)> = (0..50).map(|minute| (minute, ["on", "off"][minute as usize % 2])).collect();
    readings[30].1 = "jammed";
    let steps = hourly(&readings, &[], 1, Definition::default());
    assert_eq!(changes(&steps), [(0, "on"), (1, "off"), (30, "jammed"), (49, "off")]);
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn steps_do_not_depend_on_the_length_of_the_summaries(
        texts in prop::collection::vec("[a-j]|[ab1]|null", 1..60),
    ) {
        let samples: Vec<Sample> = (0..).step_by(3).zip(texts.iter().map(String::as_str)).map(sample).collect();
        let [fine, medium, coarse] = [MINUTE, 15 * MINUTE, HOUR].map(|length_ms| {
            let summaries = summarize(&samples, |at_ms| at_ms / length_ms);
            let summaries = summaries.iter().map(|(_, summary)| summary);
            let deadlines = Deadlines::without_pace(&Activity::default(), &Definition::default());
            sum_up(summaries, &Bounds::every(0..3 * HOUR, HOUR), &Definition::default(), &deadlines, i64::MAX)
        });
        prop_assert_eq!(&fine, &medium);
        prop_assert_eq!(&fine, &coarse);
    }

    #[test]
    fn merge_is_exact_or_says_that_it_is_not(
        readings in prop::collection::vec((0..20_i64, prop::sample::select(vec!["1", "8", "-3", "null", "a", "b"])), 1..8),
    ) {
        let mut samples: Vec<Sample> = readings.into_iter().map(sample).collect();
        let mut merged = Summary::of(&samples[0]);
        for sample in &samples[1..] {
            merged.merge(&Summary::of(sample));
        }
        samples.sort_by_key(|sample| sample.at_ms);
        let (_, exact) = summarize(&samples, |_| 0).remove(0);

        let always_exact = |summary: &Summary| {
            let numbers = summary.numbers.map(|numbers| (numbers.count, numbers.min, numbers.max));
            let held = (summary.held_number(), summary.held_state().map(str::to_owned));
            (summary.first_ms, summary.last_ms, summary.samples, numbers, held)
        };
        prop_assert_eq!(always_exact(&merged), always_exact(&exact));
        if !merged.is_approximate {
            prop_assert_eq!(merged, exact);
        }
    }
}
