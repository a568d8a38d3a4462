//! Warns of the series that a rule cannot judge, because they have no value. `[pure]`
//!
//! A *warning* is an [`Episode`] with `is_unjudged`. It has limits of its own, so that no warning takes an alert's room.
//!
//! A reading only notes when to look again. All warnings begin in a [`review`] of the whole gateway, which is due about
//! twice an hour while all is well.

use std::collections::BTreeMap;

use super::episode::{CloseReason, Episode, EpisodeState};
use super::evaluator::{Device, WHOLE_DEVICE};
use super::limits::{Limit, WARNINGS};
use super::observation::Observation;
use super::rule::{Rule, When};
use super::rule_set::RuleSet;
use super::sample::{Moment, Sample, Verdict};
use super::step::observe_value;
use super::watched_series::{Scope, Totals, WatchedSeries, definition, episode_id, gate_of};
use crate::pace::{OVERDUE_AFTER_MS_MAX, OVERDUE_AFTER_MS_MIN, ValueKind};
use crate::series::{Definition, SCORE_PREFIX, SeriesKey};
use tidegate_common::event::Timestamp;

/// A series must lack a value for this long, and for the rule's `for`. Many probes miss a single reading.
pub(super) const WAIT_MS_MIN: i64 = 5 * 60_000;
/// A reading belongs to an upload if its own time has moved on by twice as much as its arrival, and this much more.
const UPLOAD_MARGIN_MS: i64 = 1000;

/// A rule that warns if a series has no value. Each variant has the rule's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// The rule judges the series, or the alarms of the model whose scores it has.
    Judged(usize),
    /// The rule's precondition is about the series.
    Deciding(usize),
}

/// A time in which a series has no value, unless a reading comes first.
#[derive(Clone, Copy, Debug)]
pub(super) struct Absence {
    /// The reading that has ended the value, or else the last one.
    pub cause: Moment,
    /// The elapsed time from which there is no value.
    pub from_ms: i64,
}

impl Need {
    pub fn rule(self, rules: &RuleSet) -> &Rule {
        let (Self::Judged(index) | Self::Deciding(index)) = self;
        &rules.rules[index]
    }
}

/// Learns from a live reading, and ends the warnings that it answers. `previous` is the reading before it.
pub(super) fn note_arrival(
    series: &mut WatchedSeries,
    previous: Option<&Sample>,
    sample: &Sample,
    has_value: bool,
    scope: &mut Scope<'_>,
) {
    if scope.series == WHOLE_DEVICE {
        if series.is_watched() && scope.now_ms - series.heard.elapsed_ms >= WAIT_MS_MIN {
            // A rule about the device's silence may have stood in for warnings.
            scope.totals.review_by(scope.now_ms + WAIT_MS_MIN);
        }
        return;
    }
    series.is_asleep = false;
    if !has_value {
        series.lost.get_or_insert(sample.at);
    } else if series.lost.take().is_some() || previous.is_some_and(|previous| is_upload(previous, sample)) {
        series.pace.skip_to(scope.now_ms);
    } else {
        let is_repeat = previous.is_some_and(|previous| previous.text == sample.text);
        series.pace.record(scope.now_ms, ValueKind::of(sample.number, is_repeat));
    }
    if series.needs.is_empty() {
        return;
    }
    scope.totals.review_by(scope.now_ms + WAIT_MS_MIN + if has_value { OVERDUE_AFTER_MS_MIN } else { 0 });
    if series.warnings.is_empty() {
        return;
    }
    let definition = definition(&series.tables, scope);
    for need in &series.needs {
        let rule = need.rule(scope.rules);
        if (has_value || is_judged_anyway(*need, rule, sample, &definition))
            && let Some(warning) = series.warnings.remove(&rule.name)
        {
            scope.totals.warnings.push(resolved(warning, sample, &definition));
        }
    }
}

/// Returns when the value ends if `device` sends nothing more. A value without a pace does not end that way.
pub(super) fn expiry(series: &WatchedSeries, device: &Device) -> Option<Absence> {
    let from_ms = match series.silent_after_ms() {
        Some(after_ms) => device.heard_ms().unwrap_or(series.heard.elapsed_ms) + after_ms,
        None => series.overdue_ms()?,
    };
    series.last.is_some().then_some(Absence { cause: series.heard, from_ms })
}

/// Closes the warnings that the new rules and tables do not give. The series must be bound to them.
pub(super) fn follow_new_needs(series: &mut WatchedSeries, old: &RuleSet, unix_ms: i64, scope: &mut Scope<'_>) {
    if series.warnings.is_empty() {
        return;
    }
    let definition = definition(&series.tables, scope);
    let is_lost = series.loss(scope.rules, &definition).is_some();
    let key = SeriesKey { gateway: "", device: scope.device, series: scope.series };
    let old_tables = old.tables_of(scope.device, scope.series);
    let old_silent_after_ms = old_tables.0.iter().rev().find_map(|table| table.silent_after_ms);
    let was_lost = series.lost.is_some() || series.loss(old, &old_tables.definition(key)).is_some();
    let has_cause = is_lost || (!was_lost && old_silent_after_ms == series.silent_after_ms());
    for (name, warning) in std::mem::take(&mut series.warnings) {
        let rule = series.needs.iter().map(|need| need.rule(scope.rules)).find(|rule| rule.name == name);
        let is_watched = series.rules.iter().any(|index| scope.rules.rules[*index].name == name);
        if has_cause && rule.is_some_and(|rule| rule.severity == warning.severity) {
            series.warnings.insert(name, warning);
        } else if rule.is_some() || is_watched {
            scope.totals.warnings.push(closed(warning, CloseReason::RuleChanged, unix_ms));
        } else {
            scope.totals.warnings.push(closed(warning, CloseReason::RuleRemoved, unix_ms));
        }
    }
}

/// Returns the time in which the rule of `need` cannot judge, or `None` if it would not warn of it.
fn absence(
    series: &WatchedSeries,
    need: Need,
    rules: &RuleSet,
    device: &Device,
    key: SeriesKey<'_>,
) -> Option<Absence> {
    let rule = need.rule(rules);
    let definition = series.tables.definition(key);
    let loss = series.loss(rules, &definition);
    if let Need::Deciding(index) = need {
        // A precondition that says null counts as holding, so the rule goes on judging.
        let is_named = rule.precondition.as_ref().is_some_and(|precondition| precondition.device.is_some());
        let is_used = is_named || device.series.values().any(|other| other.rules.contains(&index));
        let from_ms = series.overdue_ms().filter(|_| is_used && loss.is_none())?;
        return Some(Absence { cause: series.heard, from_ms });
    }
    let Some(cause) = loss else { return expiry(series, device) };
    if let Some(last) = &series.last {
        // A pattern also selects fields that are always null, or always words.
        let has_had_value = series.is_numeric || series.pace.last_ms().is_some();
        let is_named = rule.series.as_deref() == Some(key.series);
        if is_judged_anyway(need, rule, last, &definition) || !(has_had_value || is_named) {
            return None;
        }
    }
    if series.is_asleep {
        return Some(Absence { cause, from_ms: cause.elapsed_ms + OVERDUE_AFTER_MS_MAX });
    }
    let earlier = expiry(series, device).filter(|expiry| expiry.from_ms < cause.elapsed_ms);
    Some(earlier.unwrap_or(Absence { cause, from_ms: cause.elapsed_ms }))
}

/// Returns the elapsed time at which the warning of `absence` begins, or `None` while the machine stands still.
fn warning_ms(series: &WatchedSeries, need: Need, rule: &Rule, absence: Absence) -> Option<i64> {
    let wait_ms = rule.duration_ms().max(WAIT_MS_MIN);
    if rule.precondition.is_none() || matches!(need, Need::Deciding(_)) {
        return Some(absence.from_ms + wait_ms);
    }
    // A sensor may have power only while its machine runs.
    let run_ms = wait_ms + series.pace.expected_gap_ms().unwrap_or(0);
    Some(gate_of(&series.gates, rule).open_for_ms(run_ms)?.max(absence.from_ms + wait_ms))
}

/// Begins the warnings that are due at `now_ms`, and notes when the next one is.
pub(super) fn review(
    rules: &RuleSet,
    salt: u64,
    now_ms: i64,
    devices: &mut BTreeMap<String, Device>,
    totals: &mut Totals,
) {
    totals.review_ms = i64::MAX;
    let mut total: usize = devices.values().map(count_warnings).sum();
    for (name, device) in devices {
        end_former_models(device, totals);
        let mut of_device = count_warnings(device);
        for warning in due_warnings(rules, salt, now_ms, name, device, totals) {
            if !WARNINGS.has_room(total, of_device) {
                // The warnings that a device has already lead people to it.
                if of_device == 0 {
                    totals.limit = Some((Limit::Warnings, name.clone()));
                }
                totals.review_by(now_ms + WAIT_MS_MIN);
                break;
            }
            if let Some(series) = device.series.get_mut(&warning.series) {
                series.warnings.insert(warning.rule.clone(), warning.clone());
                totals.warnings.push(warning);
                total += 1;
                of_device += 1;
            }
        }
    }
}

/// Returns the end of a warning whose series was not seen to have a value again.
pub(super) fn closed(warning: Episode, reason: CloseReason, unix_ms: i64) -> Episode {
    let until = Some(Timestamp::from_unix_ms(unix_ms));
    Episode { state: EpisodeState::Unwatched, until, close_reason: Some(reason), ..warning }
}

fn due_warnings(
    rules: &RuleSet,
    salt: u64,
    now_ms: i64,
    device_name: &str,
    device: &Device,
    totals: &mut Totals,
) -> Vec<Episode> {
    let mut due = Vec::new();
    for (name, series) in &device.series {
        for need in &series.needs {
            let rule = need.rule(rules);
            if series.warnings.contains_key(&rule.name) || newer_score(device, name).is_some() {
                continue;
            }
            let key = SeriesKey { gateway: "", device: device_name, series: name };
            let Some(absence) = absence(series, *need, rules, device, key) else { continue };
            let Some(warning_ms) = warning_ms(series, *need, rule, absence) else { continue };
            if warning_ms > now_ms {
                totals.review_by(warning_ms);
            } else if !is_reported_as_silent(device, absence) {
                let last = series.last.as_ref().map_or(&series.heard, |last| &last.at);
                let identity = format!("{salt} {} unjudged {} {device_name:?} {name:?}", last.event, rule.name);
                let observation = Observation::Silence { for_ms: warning_ms - absence.cause.elapsed_ms };
                let episode = Episode::begin(episode_id(&identity), rule, key, absence.cause.shown_ms, observation);
                due.push(Episode { is_unjudged: true, ..episode });
            }
        }
    }
    due
}

/// Returns whether a rule watches the whole device for silence, and the device has gone along with the value.
fn is_reported_as_silent(device: &Device, absence: Absence) -> bool {
    device.series.get(WHOLE_DEVICE).is_some_and(|whole| whole.is_watched() && whole.heard.elapsed_ms < absence.from_ms)
}

/// Returns whether `rule` has a verdict on a reading without a value, as with `equals = "unavailable"`.
fn is_judged_anyway(need: Need, rule: &Rule, sample: &Sample, definition: &Definition<'_>) -> bool {
    matches!(need, Need::Judged(_)) && rule.when == When::Value && sample.judge(rule, definition) != Verdict::Unknown
}

/// The readings of an upload count as one arrival, so that a logger gets the pace of its uploads.
fn is_upload(previous: &Sample, sample: &Sample) -> bool {
    sample.at.since_ms(&previous.at) > 2 * (sample.at.elapsed_ms - previous.at.elapsed_ms) + UPLOAD_MARGIN_MS
}

/// Returns the last score of the model that has taken the place of the one with the series `name`.
fn newer_score<'d>(device: &'d Device, name: &str) -> Option<&'d Sample> {
    if !name.starts_with(SCORE_PREFIX) {
        return None;
    }
    let heard_ms = device.series.get(name)?.heard.elapsed_ms;
    let scores = device.series.iter().filter(|(other, _)| other.starts_with(SCORE_PREFIX));
    scores.filter(|(_, other)| other.heard.elapsed_ms > heard_ms).find_map(|(_, other)| other.last.as_ref())
}

fn end_former_models(device: &mut Device, totals: &mut Totals) {
    let warned = device.series.iter().filter(|(_, series)| !series.warnings.is_empty());
    let former: Vec<(String, Sample)> =
        warned.filter_map(|(name, _)| Some((name.clone(), newer_score(device, name)?.clone()))).collect();
    for (name, score) in former {
        let Some(series) = device.series.get_mut(&name) else { continue };
        for warning in std::mem::take(&mut series.warnings).into_values() {
            totals.warnings.push(resolved(warning, &score, &Definition::default()));
        }
    }
}

fn resolved(warning: Episode, sample: &Sample, definition: &Definition<'_>) -> Episode {
    let until = Some(Timestamp::from_unix_ms(sample.at.end_ms(warning.since)));
    let observation = Observation::Value(observe_value(sample, definition));
    Episode { state: EpisodeState::Resolved, until, observation, ..warning }
}

fn count_warnings(device: &Device) -> usize {
    device.series.values().map(|series| series.warnings.len()).sum()
}
