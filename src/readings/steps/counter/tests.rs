//! Tests the increases of counters against values that were worked out by hand.

use proptest::prelude::*;

use super::*;
use crate::series::Marker;
use crate::steps::{Activity, Bounds, Deadlines, sum_up};

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const NO_VALUE: f64 = f64::NAN;

fn sample(at_ms: i64, number: f64) -> Sample {
    Sample { at_ms, number: Some(number).filter(|number| !number.is_nan()), state: None, has_uncertain_time: false }
}

fn every(interval_ms: i64, counts: &[f64]) -> Vec<Sample> {
    (0..).zip(counts).map(|(index, count)| sample(index * interval_ms, *count)).collect()
}

/// Returns the increase of each step, and whether it is marked.
fn increases(summaries: &[(i64, Summary)], bounds: &Bounds, no_value: &[Marker]) -> Vec<(f64, bool)> {
    let definition = Definition { is_counter: true, no_value, ..Definition::default() };
    let summaries = summaries.iter().map(|(_, summary)| summary);
    let steps =
        sum_up(summaries, bounds, &definition, &Deadlines::without_pace(&Activity::default(), &definition), i64::MAX)
            .steps;
    steps.iter().map(|step| (step.increase.unwrap_or(0.0), step.is_approximate)).collect()
}

fn daily(samples: &[Sample], days: i64) -> Vec<(f64, bool)> {
    increases(&summarize_counter(samples, |at_ms| at_ms / HOUR_MS), &Bounds::every(0..days * DAY_MS, DAY_MS), &[])
}

#[track_caller]
fn assert_total(counts: &[f64], total: f64, is_marked: bool) {
    for minutes in [0, 1, 15, 20, 30, 60, 240] {
        assert_eq!(daily(&every(minutes * MINUTE_MS, counts), 1), [(total, is_marked)], "every {minutes} min");
    }
}

#[test]
fn rise_belongs_to_the_time_between_its_readings() {
    let samples = every(DAY_MS, &[100.0, 110.0, 130.0, 160.0]);
    assert_eq!(daily(&samples, 3), [(10.0, false), (20.0, false), (30.0, false)]);
}

#[test]
fn stray_is_left_out() {
    for stray in [3000.0, 0.0, 65535.0] {
        assert_total(&[5000.0, 5001.0, stray, 5001.0, 5002.0], 2.0, false);
    }
}

#[test]
fn stray_that_the_counter_could_have_reached_is_marked() {
    assert_total(&[10.0, 12.0, 10.0, 10.5], 0.5, true);
    assert_total(&[20.0, 23.0, 19.0, 23.5, 26.0], 6.0, true);
}

#[test]
fn fall_that_may_be_no_reset_adds_nothing_and_is_marked() {
    assert_total(&[5000.0, 5001.0, 1200.0, 1201.0], 2.0, true);
    assert_total(&[46.0, 47.0, 45.0, 45.5], 1.5, true);
    assert_total(&[2_147_483_630.0, 2_147_483_640.0, -2_147_483_646.0, -2_147_483_636.0], 20.0, true);
}

#[test]
fn reset_counts_from_zero() {
    assert_total(&[1.0, 4.0, 0.0, 3.8, 5.0], 8.0, false);
    assert_total(&[500.0, 503.0, 2.0, 5.0], 8.0, false);
}

#[test]
fn reset_behind_the_marker_zero_is_counted_and_marked() {
    let summaries = summarize_counter(&every(MINUTE_MS, &[1.0, 4.0, NO_VALUE, 3.75, 5.0]), |_| 0);
    assert_eq!(increases(&summaries, &Bounds::every(0..DAY_MS, DAY_MS), &[Marker::Number(0.0)]), [(8.0, true)]);
}

#[test]
fn stray_that_may_be_a_reset_is_marked() {
    assert_eq!(daily(&every(HOUR_MS, &[1.0, 4.0, 0.0, 4.5, 5.0]), 1), [(4.0, true)]);
}

#[test]
fn second_count_for_one_time_marks_both_days() {
    let counts = [(0, 1000.0), (1, 1200.0), (1, 1300.0), (2, 1600.0), (3, 1900.0)];
    let samples = counts.map(|(day, count)| sample(day * DAY_MS, count));
    assert_eq!(daily(&samples, 3), [(200.0, true), (400.0, true), (300.0, false)]);
}

#[test]
fn jump_is_marked() {
    for counts in [
        &[5000.0, 5001.0, 90_000.0, 90_001.0][..],
        &[5000.0, 5001.0, 0.0, 0.0, 5002.0, 5003.0],
        &[5000.0, 5000.0, 0.0, 0.0, 5000.0, 5000.0],
        &[5000.0, 5001.0, 5002.0, 65535.0],
    ] {
        assert!(daily(&every(HOUR_MS, counts), 1)[0].1, "{counts:?}");
    }
}

#[test]
fn gap_is_marked_only_if_steps_divide_a_large_rise() {
    let hours = (0..=5).chain(15..=36).chain(84..=96);
    let samples = Vec::from_iter(hours.map(|hour| sample(hour * HOUR_MS, 1000.0 + hour as f64)));
    assert_eq!(daily(&samples, 4), [(24.0, false), (24.0, true), (24.0, true), (24.0, true)]);

    let daylight = (6..=18).chain(30..=42).zip(1000..);
    let samples = Vec::from_iter(daylight.map(|(hour, count)| sample(hour * HOUR_MS, f64::from(count))));
    assert_eq!(daily(&samples, 2), [(12.5, false), (12.5, false)]);
}

#[test]
fn daily_reset_needs_no_single_readings() {
    for offset in 0..6 {
        let counts = Vec::from_iter((0..=432).map(|index| f64::from((index + offset) % 144 + 1)));
        let hours = summarize(&every(10 * MINUTE_MS, &counts), |at_ms| at_ms / HOUR_MS);
        assert_eq!(increases(&hours, &Bounds::every(0..3 * DAY_MS, DAY_MS), &[]), [(144.0, false); 3]);
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn increase_does_not_depend_on_the_grouping_or_is_marked(
        moves in prop::collection::vec((0..25_i64, 0..14, 0..40_u8), 1..40),
        no_value in prop::sample::select(vec![vec![], vec![Marker::Number(0.0)]]),
    ) {
        let mut samples = Vec::new();
        let mut at_ms = 0;
        let mut count = 20.0;
        for (minutes, kind, number) in moves {
            at_ms += minutes * MINUTE_MS;
            count = match kind {
                0 => f64::from(number),
                1 => 0.0,
                _ => count + f64::from(number % 4),
            };
            samples.push(sample(at_ms, match kind {
                2 => f64::from(number),
                3 => NO_VALUE,
                _ => count,
            }));
        }
        let hourly = |summaries: Vec<_>| increases(&summaries, &Bounds::every(0..at_ms + 1, HOUR_MS), &no_value);
        let exact = hourly(samples.iter().map(|sample| (0, Summary::of(sample))).collect());
        for length_ms in [15 * MINUTE_MS, HOUR_MS] {
            let grouped = hourly(summarize(&samples, |at_ms| at_ms / length_ms));
            let split = hourly(summarize_counter(&samples, |at_ms| at_ms / length_ms));
            for ((exact, grouped), split) in exact.iter().zip(grouped).zip(split) {
                prop_assert!(grouped.1 || (grouped.0 - exact.0).abs() < 1e-9, "{grouped:?} {exact:?}");
                prop_assert!(split.1 == exact.1 && (split.0 - exact.0).abs() < 1e-9, "{split:?} {exact:?}");
            }
        }
    }
}
