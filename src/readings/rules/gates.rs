//! Passes the standing of each precondition to the series that its rule watches. `[pure]`
//!
//! The readings of one moment take effect together. So `{"running": false, "pressure": 0}` is no bad value, and the 0 is
//! none either when `{"running": true, "pressure": 3}` follows.

use std::collections::BTreeMap;

use super::evaluator::Evaluator;
use super::precondition::{Precondition, Standing, Standings};
use super::rule::Rule;
use super::sample::{Moment, Sample};
use super::watched_series::WatchedSeries;
use crate::pace::OVERDUE_AFTER_MS_MAX;
use crate::series::{Definition, SeriesKey};

/// The latest readings so far of an event's series that decide a precondition, whether they are live or late.
pub(super) type Stated<'e> = BTreeMap<&'e str, Sample>;

/// The place of a reading among those of its moment: what decides comes before what depends on it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Deciding,
    DecidingAndGated,
    Other,
}

pub(super) fn rank(evaluator: &Evaluator, device: &str, series: &str) -> Rank {
    let rules = evaluator.rules();
    let (is_deciding, is_gated) = match evaluator.series(device, series) {
        Some(known) => (known.is_deciding, known.is_gated),
        None => (
            rules.decides_precondition(device, series),
            rules.rules_of(device, series).into_iter().any(|index| rules.rules[index].precondition.is_some()),
        ),
    };
    match (is_deciding, is_gated) {
        (true, false) => Rank::Deciding,
        (true, true) => Rank::DecidingAndGated,
        (false, _) => Rank::Other,
    }
}

/// Brings the gates of a series up to date before its reading `at`. Returns the standings for a late reading.
pub(super) fn prepare_gates(
    evaluator: &mut Evaluator,
    device: &str,
    series: &str,
    at: &Moment,
    stated: &Stated<'_>,
) -> Standings {
    let Some(known) = evaluator.series(device, series).filter(|known| known.is_gated) else { return Standings::new() };
    let now = standings(evaluator, known, |precondition| standing_now(evaluator, precondition, device));
    let then = standings(evaluator, known, |precondition| standing_then(evaluator, precondition, device, at, stated));
    evaluator.with_series(device, series, |known, scope| {
        known.move_gates(&now, at, scope);
        None
    });
    then
}

/// Applies the preconditions to the last values, after `changed` has had a reading `at`, or has ended.
///
/// Without a device, it looks at all preconditions.
pub(super) fn follow_preconditions(evaluator: &mut Evaluator, changed: Option<&str>, at: &Moment) {
    let is_named = |rule: &Rule| rule.precondition.as_ref().is_some_and(|it| it.device.as_deref() == changed);
    let devices = match changed {
        Some(name) if !evaluator.rules().rules.iter().any(is_named) => {
            evaluator.devices.range(name.to_owned()..=name.to_owned())
        }
        _ => evaluator.devices.range::<String, _>(..),
    };
    let mut gated = Vec::new();
    for (device, known) in devices {
        for (name, series) in known.series.iter().filter(|(_, series)| series.is_gated) {
            let now = standings(evaluator, series, |precondition| standing_now(evaluator, precondition, device));
            gated.push((device.clone(), name.clone(), now));
        }
    }
    for (device, series, standings) in gated {
        // The clocks of two devices need not agree.
        let at = if changed == Some(&device) { *at } else { Moment { is_own_time: false, ..*at } };
        evaluator.with_series(&device, &series, |known, scope| {
            known.move_gates(&standings, &at, scope);
            known.judge_last_value(scope)
        });
    }
}

fn standings(evaluator: &Evaluator, series: &WatchedSeries, judge: impl Fn(&Precondition) -> Standing) -> Standings {
    let rules = series.rules.iter().map(|index| &evaluator.rules().rules[*index]);
    rules.filter_map(|rule| Some((rule.name.clone(), judge(rule.precondition.as_ref()?)))).collect()
}

/// An overdue value proves nothing, so the rule pauses and warns. Without a pace, a value lives as long as its device.
fn standing_now(evaluator: &Evaluator, precondition: &Precondition, watched: &str) -> Standing {
    let device_name = precondition.device_for(watched);
    let Some(device) = evaluator.devices.get(device_name) else { return Standing::Unknown };
    let Some(series) = device.series.get(&precondition.series) else { return Standing::Unknown };
    let Some(last) = &series.last else { return Standing::Unknown };
    let standing = precondition.judge(last, &definition_of(series, device_name, precondition));
    let silence_ms = evaluator.now_ms() - device.heard_ms().unwrap_or(series.heard.elapsed_ms);
    match series.overdue_ms() {
        Some(overdue_ms) if standing != Standing::Unknown && evaluator.now_ms() > overdue_ms => Standing::Fails,
        None if silence_ms > series.silent_after_ms().unwrap_or(OVERDUE_AFTER_MS_MAX) => Standing::Unknown,
        _ => standing,
    }
}

/// Only the same event, or a live value that is older, can tell the standing at the time of a late reading.
fn standing_then(
    evaluator: &Evaluator,
    precondition: &Precondition,
    watched: &str,
    at: &Moment,
    stated: &Stated<'_>,
) -> Standing {
    let device = precondition.device_for(watched);
    let Some(series) = evaluator.series(device, &precondition.series) else { return Standing::Unknown };
    match stated.get(precondition.series.as_str()).filter(|_| device == watched) {
        Some(sample) => precondition.judge(sample, &definition_of(series, device, precondition)),
        None if series.last.as_ref().is_some_and(|last| last.at.shown_ms <= at.shown_ms) => {
            standing_now(evaluator, precondition, watched)
        }
        None => Standing::Unknown,
    }
}

fn definition_of<'s>(series: &'s WatchedSeries, device: &str, precondition: &Precondition) -> Definition<'s> {
    series.tables.definition(SeriesKey { gateway: "", device, series: &precondition.series })
}
