//! Moves the condition of one rule on one series through its stages. `[pure]`

use std::collections::BTreeMap;

use serde_json::Number;

use super::episode::{Episode, EpisodeState};
use super::limits::Limit;
use super::observation::{Observation, ObservedValue, quantity};
use super::precondition::{Gate, Precondition, Standing};
use super::rule::{Rule, When};
use super::sample::{Moment, Sample, Verdict, excess};
use super::watched_series::{Condition, Scope, Stage, episode_id};
use crate::series::{Definition, SeriesKey, Value};

/// The work of one rule on one series.
pub(super) struct Step<'s, 'c> {
    pub rule: &'s Rule,
    pub definition: Definition<'s>,
    pub gate: Gate,
    pub conditions: &'s mut BTreeMap<String, Condition>,
    pub scope: &'s mut Scope<'c>,
}

impl Step<'_, '_> {
    /// Adds the time from the `previous` reading `until` a moment to a pending condition. Time without a value, or behind
    /// a gate that is closed or waits, neither counts nor resets it.
    pub fn count_held_time(&mut self, previous: Option<&Sample>, until: &Moment) {
        if !self.gate.is_judging() {
            return;
        }
        let Some(Condition { stage: Stage::Pending { held_ms }, .. }) = self.conditions.get_mut(&self.rule.name) else {
            return;
        };
        if let Some(previous) = previous.filter(|bad| bad.judge(self.rule, &self.definition) == Verdict::Violated) {
            *held_ms += until.since_ms(self.gate.counted_from(previous));
        }
        if *held_ms >= self.rule.duration_ms() {
            self.fire();
        }
    }

    pub fn judge_value(&mut self, sample: &Sample) {
        let is_open = self.conditions.get(&self.rule.name).map(Condition::is_open);
        match (sample.judge(self.rule, &self.definition), is_open) {
            _ if !self.gate.is_judging() => {}
            (Verdict::Violated, _) => self.raise(sample),
            (Verdict::Unknown, _) | (_, None) => {}
            (Verdict::Marginal | Verdict::Normal, Some(false)) => {
                self.conditions.remove(&self.rule.name);
                self.scope.release();
            }
            (Verdict::Marginal, Some(true)) => {
                let observation =
                    Observation::Value(ObservedValue { is_marginal: true, ..observe_value(sample, &self.definition) });
                if let Some(condition) = self.conditions.get_mut(&self.rule.name) {
                    condition.episode.observation = observation;
                    condition.witness = Some(sample.clone());
                }
            }
            (Verdict::Normal, Some(true)) => {
                let at = *self.gate.counted_from(sample);
                self.end(&at, Observation::Value(observe_value(sample, &self.definition)));
            }
        }
    }

    /// Judges a value that has held through the whole wait of the gate, which is at least the rule's `for`.
    pub fn judge_held_value(&mut self, held: &Sample) {
        self.judge_value(held);
        let is_pending = self.conditions.get(&self.rule.name).is_some_and(|condition| !condition.is_open());
        if is_pending && held.judge(self.rule, &self.definition) == Verdict::Violated {
            self.fire();
        }
    }

    /// Records a bad value or an alarm.
    pub fn raise(&mut self, sample: &Sample) {
        let observation = self.observe_violation(sample);
        let cause = *self.gate.counted_from(sample);
        if !self.conditions.contains_key(&self.rule.name) && !self.begin(&cause, observation.clone()) {
            return;
        }
        let unit = unit_of(sample, &self.definition).map(str::to_owned);
        let number = sample.value(&self.definition).number();
        let rule = self.rule;
        let Some(condition) = self.conditions.get_mut(&rule.name) else { return };
        let episode = &mut condition.episode;
        episode.observation = observation;
        if sample.missed_unit(rule).is_none() {
            if episode.unit.is_some() && episode.unit != unit {
                episode.worst = None;
            }
            episode.unit = unit;
            if let Some(number) = number.filter(|number| is_worse(rule, *number, episode.worst.as_ref())) {
                episode.worst = Number::from_f64(if rule.when == When::Alarm { round_score(number) } else { number });
            }
        }
        condition.witness = (rule.when == When::Value).then(|| sample.clone());
        match condition.stage {
            Stage::Pending { held_ms } if rule.when == When::Alarm || held_ms >= rule.duration_ms() => self.fire(),
            Stage::Ending { .. } => condition.stage = Stage::Firing,
            Stage::Pending { .. } | Stage::Firing => {}
        }
    }

    pub fn end_silence(&mut self, sample: &Sample) {
        if self.conditions.contains_key(&self.rule.name) {
            let observation = if self.scope.series.is_empty() {
                Observation::SignOfLife
            } else {
                Observation::Value(observe_value(sample, &self.definition))
            };
            self.end(&sample.at, observation);
        }
    }

    /// Acts on a deadline that has passed.
    pub fn expire(&mut self, heard: &Moment) {
        let for_ms = self.rule.duration_ms();
        match self.conditions.get(&self.rule.name).map(|condition| condition.stage.clone()) {
            Some(Stage::Pending { .. }) => self.fire(),
            Some(Stage::Firing) => self.end(heard, Observation::NoAlarm { for_ms }),
            Some(Stage::Ending { until_ms, observation }) => self.finish_if_allowed(until_ms, observation),
            None => {
                if self.begin(heard, Observation::Silence { for_ms }) {
                    self.fire();
                }
            }
        }
    }

    /// Adds a pending condition whose cause is the reading at `cause`. Returns `false` if there is no room.
    fn begin(&mut self, cause: &Moment, observation: Observation) -> bool {
        if !self.scope.reserve() {
            return false;
        }
        let Scope { salt, device, series, .. } = *self.scope;
        let identity = format!("{salt} {} {} {} {device:?} {series:?}", cause.event, cause.index, self.rule.name);
        let key = SeriesKey { gateway: "", device, series };
        let episode = Episode::begin(episode_id(&identity), self.rule, key, cause.shown_ms, observation);
        let condition =
            Condition { when: self.rule.when, stage: Stage::Pending { held_ms: 0 }, episode, witness: None };
        self.conditions.insert(self.rule.name.clone(), condition);
        true
    }

    fn fire(&mut self) {
        if let Some(condition) = self.conditions.get_mut(&self.rule.name) {
            condition.stage = Stage::Firing;
            self.scope.totals.transitions.push(condition.episode.clone());
        }
    }

    /// Records that the condition was seen to end. One that is ending already keeps its earlier time.
    fn end(&mut self, at: &Moment, observation: Observation) {
        let Some(Condition { stage: Stage::Firing, episode, .. }) = self.conditions.get(&self.rule.name) else {
            return;
        };
        let until_ms = at.end_ms(episode.since);
        self.finish_if_allowed(until_ms, observation);
    }

    fn finish_if_allowed(&mut self, until_ms: i64, observation: Observation) {
        let Some(mut condition) = self.conditions.remove(&self.rule.name) else { return };
        if self.scope.ledger.allowance.take(self.scope.now_ms) {
            self.scope.finish(Episode { observation, ..condition.episode }, EpisodeState::Resolved, until_ms);
        } else {
            self.scope.report(Limit::Flapping);
            condition.stage = Stage::Ending { until_ms, observation };
            self.conditions.insert(self.rule.name.clone(), condition);
        }
    }

    fn observe_violation(&self, sample: &Sample) -> Observation {
        if self.rule.when == When::Alarm {
            let score = sample.number.map_or_else(|| sample.text.clone(), |score| quantity(round_score(score), None));
            return Observation::Alarm { score, unusual: Vec::new() };
        }
        if let Some(former) = sample.missed_unit(self.rule) {
            return Observation::UnitChanged { from: former.to_owned(), to: sample.unit.clone().unwrap_or_default() };
        }
        let mut observed = observe_value(sample, &self.definition);
        if let Some(number) = sample.value(&self.definition).number() {
            observed.above = self.rule.above.filter(|limit| number > *limit).and_then(Number::from_f64);
            observed.below = self.rule.below.filter(|limit| number < *limit).and_then(Number::from_f64);
        }
        let holding = self.rule.precondition.as_ref().filter(|_| self.gate.standing == Standing::Holds);
        observed.precondition = holding.map(Precondition::to_string);
        let unknown = self.rule.precondition.as_ref().filter(|_| self.gate.standing == Standing::Unknown);
        observed.unknown_series = unknown.map(Precondition::describe_series);
        Observation::Value(observed)
    }
}

/// Returns the episode that the bad `sample` alone begins in `scope`.
pub(super) fn episode_of(
    sample: &Sample,
    rule: &Rule,
    definition: Definition<'_>,
    standing: Standing,
    scope: &mut Scope<'_>,
) -> Option<Episode> {
    let mut conditions = BTreeMap::new();
    let gate = Gate { standing, ..Gate::OPEN };
    Step { rule, definition, gate, conditions: &mut conditions, scope }.raise(sample);
    conditions.into_values().next().map(|condition| condition.episode)
}

pub(super) fn observe_value(sample: &Sample, definition: &Definition<'_>) -> ObservedValue {
    let is_boolean = matches!(sample.text.as_str(), "true" | "false");
    match sample.value(definition) {
        Value::Number(number) if !is_boolean => {
            let unit = unit_of(sample, definition).map(str::to_owned);
            ObservedValue { value: quantity(number, None), unit, ..ObservedValue::default() }
        }
        _ => ObservedValue { value: sample.text.clone(), ..ObservedValue::default() },
    }
}

fn unit_of<'u>(sample: &'u Sample, definition: &Definition<'u>) -> Option<&'u str> {
    definition.unit.or(sample.unit.as_deref()).filter(|unit| !unit.is_empty())
}

/// A number that only equals a state is never the worst.
fn is_worse(rule: &Rule, number: f64, worst: Option<&Number>) -> bool {
    let worst = worst.and_then(Number::as_f64);
    if rule.when == When::Alarm {
        return worst.is_none_or(|worst| number > worst);
    }
    excess(rule, number) > worst.map_or(0.0, |worst| excess(rule, worst))
}

/// Rounds to four significant digits, for people. The alarm's event keeps the exact score.
fn round_score(score: f64) -> f64 {
    format!("{score:.3e}").parse().unwrap_or(score)
}
