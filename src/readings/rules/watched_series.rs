//! The last reading of one series, and the conditions of the rules that watch it. `[pure]`
//!
//! ```text
//! (none) ─► pending ─► firing ─► ending ─► (none)
//!    ▲─────────┘          ▲────────┘
//! ```
//! A condition is *ending* while its device has no allowance to end another episode. To others, it still fires.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::episode::{CloseReason, Episode, EpisodeState, TimeCorrection};
use super::late::Upload;
use super::limits::{CONDITIONS, EndAllowance, Limit};
use super::observation::Observation;
use super::precondition::{Gate, Standing, Standings};
use super::rule::{Rule, Severity, When};
use super::rule_set::RuleSet;
use super::sample::{Moment, Sample, Verdict};
use super::step::Step;
use super::unjudged::{Need, WAIT_MS_MIN, closed, note_arrival};
use crate::pace::Pace;
use crate::series::{Definition, SeriesKey, SeriesTables, Value};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::hex::to_hex;

const ID_BYTES: usize = 8;
/// Time within which a scored event and its alarm both arrive. A gateway drops an alarm that has waited for a second.
const ALARM_DELAY_MS_MAX: i64 = 5_000;
/// The first few gaps of a series can be long by chance. They keep a rule waiting for at most this time.
const UNPACED_GAP_MS_MAX: i64 = 10 * 60_000;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct WatchedSeries {
    /// `None` for a series that is only expected.
    pub last: Option<Sample>,
    /// The last reading that had a value, or the start of the watch. Its elapsed time skips the gateway's downtime.
    pub heard: Moment,
    /// The first reading without a value since `heard`. Its elapsed time skips the downtime too.
    pub lost: Option<Moment>,
    /// Whether the value was lost because its device may sleep, and does.
    pub is_asleep: bool,
    /// The pace of the arrivals, in elapsed time.
    pub pace: Pace,
    /// Whether the series has had a number. A word such as `ERROR` is then no sign that its probe works.
    pub is_numeric: bool,
    /// The late readings, if there were any.
    pub upload: Option<Box<Upload>>,
    /// By the rule's name.
    pub conditions: BTreeMap<String, Condition>,
    /// The warnings that fire, by the rule's name.
    pub warnings: BTreeMap<String, Episode>,
    /// By the name of each rule that has a precondition.
    pub gates: BTreeMap<String, Gate>,
    /// Whether a rule that watches the series has a precondition.
    pub is_gated: bool,
    /// Whether the precondition of some rule is about the series.
    pub is_deciding: bool,
    /// The indexes of the rules that watch the series.
    pub rules: Vec<usize>,
    pub needs: Vec<Need>,
    pub tables: SeriesTables,
    /// The numbers that begin no condition, if one range describes them. Nearly all readings are among them.
    normal: Option<RangeInclusive<f64>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Condition {
    pub when: When,
    pub stage: Stage,
    /// The episode as it fires, or as it would.
    pub episode: Episode,
    /// The last reading that kept a condition about a value alive. For alarms, the first score after the last one.
    pub witness: Option<Sample>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Stage {
    /// The value was bad for `held_ms` before the series' last reading, or before its [`Gate`] last changed.
    Pending {
        held_ms: i64,
    },
    Firing,
    Ending {
        until_ms: i64,
        observation: Observation,
    },
}

/// The surroundings of a series during one step.
pub(super) struct Scope<'s> {
    pub rules: &'s RuleSet,
    pub salt: u64,
    pub device: &'s str,
    pub series: &'s str,
    pub now_ms: i64,
    pub ledger: &'s mut DeviceLedger,
    pub totals: &'s mut Totals,
}

/// What the series of one device share.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DeviceLedger {
    pub allowance: EndAllowance,
    pub conditions: usize,
}

/// What the series of all devices share.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Totals {
    pub conditions: usize,
    pub transitions: Vec<Episode>,
    /// The transitions of warnings.
    pub warnings: Vec<Episode>,
    /// No warning is due before this elapsed time.
    pub review_ms: i64,
    /// The last limit that was reached, with the device's name.
    pub limit: Option<(Limit, String)>,
}

impl WatchedSeries {
    pub fn new(watched_from: Moment) -> Self {
        Self {
            last: None,
            heard: watched_from,
            lost: None,
            is_asleep: false,
            pace: Pace::default(),
            is_numeric: false,
            upload: None,
            conditions: BTreeMap::new(),
            warnings: BTreeMap::new(),
            gates: BTreeMap::new(),
            is_gated: false,
            is_deciding: false,
            rules: Vec::new(),
            needs: Vec::new(),
            tables: SeriesTables::default(),
            normal: None,
        }
    }

    /// Looks up the rules and tables of the series.
    pub fn bind(&mut self, rules: &RuleSet, device: &str, series: &str) {
        self.rules = rules.rules_of(device, series);
        self.needs = rules.needs_of(device, series);
        self.tables = rules.tables_of(device, series);
        self.is_gated = self.rules.iter().any(|index| rules.rules[*index].precondition.is_some());
        self.is_deciding = rules.decides_precondition(device, series);
        self.normal = normal_range(self.rules.iter().map(|index| &rules.rules[*index]));
    }

    pub fn is_watched(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Returns whether a rule would report the series if it sent nothing more.
    pub fn is_watched_for_silence(&self, rules: &RuleSet) -> bool {
        self.rules.iter().any(|index| rules.rules[*index].when == When::Silent)
    }

    pub fn condition_count(&self) -> usize {
        self.conditions.len()
    }

    /// Returns whether a condition or a warning depends on the series being remembered.
    pub fn has_findings(&self) -> bool {
        !self.conditions.is_empty() || !self.warnings.is_empty()
    }

    pub fn open_episodes(&self) -> impl Iterator<Item = &Episode> {
        self.conditions.values().filter(|condition| condition.is_open()).map(|condition| &condition.episode)
    }

    /// Judges a live reading. Returns the next deadline, unless the reading cannot have brought one forward.
    pub fn observe(&mut self, mut sample: Sample, scope: &mut Scope<'_>) -> Option<i64> {
        let previous = self.last.take();
        let value = {
            let definition = definition(&self.tables, scope);
            if let Some(previous) = &previous {
                sample.follow_unit(previous, &definition);
            }
            sample.value(&definition)
        };
        self.is_numeric |= value.number().is_some();
        let has_value = self.is_value(value, scope.rules);
        note_arrival(self, previous.as_ref(), &sample, has_value, scope);
        let is_normal = value.number().zip(self.normal.as_ref()).is_some_and(|(n, normal)| normal.contains(&n));
        if is_normal && self.conditions.is_empty() && sample.former_unit.is_none() && !self.is_gated {
            self.heard = sample.at;
            self.last = Some(sample);
            return None;
        }
        let definition = definition(&self.tables, scope);
        for rule in self.rules.iter().map(|index| &scope.rules.rules[*index]) {
            let gate = gate_of(&self.gates, rule);
            let mut step = Step { rule, definition, gate, conditions: &mut self.conditions, scope };
            match rule.when {
                When::Value => {
                    step.count_held_time(previous.as_ref(), &sample.at);
                    step.gate.note_reading(has_value, step.scope.now_ms);
                    step.judge_value(&sample);
                }
                When::Silent if has_value => step.end_silence(&sample),
                When::Alarm if has_value => step.raise(&sample),
                _ => {}
            }
        }
        if has_value {
            self.heard = sample.at;
        }
        for gate in self.gates.values_mut() {
            gate.note_reading(has_value, scope.now_ms);
        }
        self.last = Some(sample);
        self.next_deadline_ms(scope)
    }

    /// Lets the preconditions have these `standings` from `at` on.
    pub fn move_gates(&mut self, standings: &Standings, at: &Moment, scope: &mut Scope<'_>) {
        let rules = scope.rules;
        for position in 0..self.rules.len() {
            let rule = &rules.rules[self.rules[position]];
            let Some(&standing) = standings.get(&rule.name) else { continue };
            let mut gate = gate_of(&self.gates, rule);
            if standing == Standing::Fails && !gate.is_closed() {
                gate.add_open_time(at);
                // In an upload, the device's own times can show that the wait was over before the stop.
                if gate.is_waiting && gate.open_ms >= self.wait_ms(rule) {
                    self.end_wait(rule, scope);
                }
                let definition = definition(&self.tables, scope);
                let mut step = Step {
                    rule,
                    definition,
                    gate: gate_of(&self.gates, rule),
                    conditions: &mut self.conditions,
                    scope,
                };
                step.count_held_time(self.last.as_ref(), at);
                gate = Gate { open_ms: gate.open_ms, ..Gate::CLOSED };
            } else if standing != Standing::Fails && gate.is_closed() {
                gate = Gate { resumed: Some(*at), is_waiting: true, counted_ms: at.elapsed_ms, ..gate };
                scope.totals.review_by(self.heard.elapsed_ms + WAIT_MS_MIN);
            }
            self.gates.insert(rule.name.clone(), Gate { standing, ..gate });
        }
    }

    /// Applies the rules about values to the last one. Returns the next deadline.
    pub fn judge_last_value(&mut self, scope: &mut Scope<'_>) -> Option<i64> {
        let definition = definition(&self.tables, scope);
        let last = self.last.as_ref()?;
        for rule in self.rules.iter().map(|index| &scope.rules.rules[*index]).filter(|rule| rule.when == When::Value) {
            let gate = gate_of(&self.gates, rule);
            Step { rule, definition, gate, conditions: &mut self.conditions, scope }.judge_value(last);
        }
        self.next_deadline_ms(scope)
    }

    /// Notes a live score of the model whose alarms this series has. Their episodes can end unless an alarm follows.
    ///
    /// Returns whether that gives one of them a deadline.
    pub fn note_score(&mut self, score: &Sample) -> bool {
        // An alarm in a lane of its own can be read before the event that has raised it.
        let is_after_alarm = score.at.stated_ms > self.heard.stated_ms
            || score.at.elapsed_ms > self.heard.elapsed_ms + ALARM_DELAY_MS_MAX;
        let mut has_new_deadline = false;
        for condition in self.conditions.values_mut().filter(|condition| condition.when == When::Alarm) {
            if is_after_alarm && condition.witness.is_none() {
                condition.witness = Some(score.clone());
                has_new_deadline = true;
            }
        }
        has_new_deadline
    }

    /// Makes the changes that are due by now.
    pub fn advance(&mut self, scope: &mut Scope<'_>) {
        self.advance_upload(scope);
        let rules = scope.rules;
        for position in 0..self.rules.len() {
            let rule = &rules.rules[self.rules[position]];
            if self.wait_end_ms(rule).is_some_and(|end_ms| end_ms <= scope.now_ms) {
                self.end_wait(rule, scope);
            }
            if self.deadline_ms(rule, scope).is_some_and(|deadline_ms| deadline_ms <= scope.now_ms) {
                let definition = definition(&self.tables, scope);
                let gate = gate_of(&self.gates, rule);
                Step { rule, definition, gate, conditions: &mut self.conditions, scope }.expire(&self.heard);
            }
        }
    }

    /// Returns the elapsed time at which [`Self::advance`] has work next.
    pub fn next_deadline_ms(&self, scope: &Scope<'_>) -> Option<i64> {
        let of_rules = self.rules.iter().filter_map(|index| self.deadline_ms(&scope.rules.rules[*index], scope));
        let of_gates = self.rules.iter().filter_map(|index| self.wait_end_ms(&scope.rules.rules[*index]));
        of_rules.chain(of_gates).chain(self.upload.as_deref().map(Upload::deadline_ms)).min()
    }

    /// Accepts a changed unit if the limits or tables of the series differ from the `old` ones. They are meant for it.
    pub fn accept_unit_if_changed(&mut self, old: &RuleSet, scope: &Scope<'_>) {
        let Some(last) = self.last.as_mut().filter(|last| last.former_unit.is_some()) else { return };
        let limits = |set: &RuleSet| {
            let rules = set.rules_of(scope.device, scope.series).into_iter().map(|index| &set.rules[index]);
            rules.flat_map(|rule| [rule.above, rule.below]).flatten().collect::<Vec<f64>>()
        };
        if limits(old) == limits(scope.rules) && old.tables_of(scope.device, scope.series) == self.tables {
            return;
        }
        last.former_unit = None;
        for witness in self.conditions.values_mut().filter_map(|condition| condition.witness.as_mut()) {
            witness.former_unit = None;
        }
    }

    /// Closes the conditions that the new rules and tables do not give. The series must be [bound](Self::bind) to them.
    pub fn follow_new_rules(&mut self, old: &RuleSet, unix_ms: i64, scope: &mut Scope<'_>) {
        let definition = definition(&self.tables, scope);
        let rules: Vec<&Rule> = self.rules.iter().map(|index| &scope.rules.rules[*index]).collect();
        // Nobody knows whether a new precondition held when a value was bad.
        let is_gated_as_before = |rule: &Rule| {
            rule.precondition.is_none()
                || old.rules.iter().any(|old| old.name == rule.name && old.precondition == rule.precondition)
        };
        self.gates.retain(|name, _| {
            rules.iter().any(|rule| rule.name == *name && rule.precondition.is_some() && is_gated_as_before(rule))
        });
        for (name, mut condition) in std::mem::take(&mut self.conditions) {
            match rules.iter().find(|rule| rule.name == name) {
                Some(rule) if condition.stands(rule, &definition) && is_gated_as_before(rule) => {
                    condition.follow_severity(rule.severity, unix_ms, scope);
                    self.conditions.insert(name, condition);
                }
                Some(_) => condition.close(unix_ms, CloseReason::RuleChanged, scope),
                None => condition.close(unix_ms, CloseReason::RuleRemoved, scope),
            }
        }
    }

    pub fn correct_times(&mut self, correction: &TimeCorrection) {
        // A will has the gateway's time, even if the readings had their own.
        if let Some(lost) = self.lost.as_mut().filter(|lost| !lost.shows_own_time()) {
            lost.shown_ms = correction.corrected_ms(lost.shown_ms);
        }
        if !self.lost.unwrap_or(self.heard).shows_own_time() {
            for warning in self.warnings.values_mut() {
                correction.apply_to(warning);
            }
        }
        if self.heard.shows_own_time() {
            return;
        }
        for moment in self.last.iter_mut().map(|last| &mut last.at).chain([&mut self.heard]) {
            moment.shown_ms = correction.corrected_ms(moment.shown_ms);
        }
        for condition in self.conditions.values_mut() {
            correction.apply_to(&mut condition.episode);
            if let Stage::Ending { until_ms, .. } = &mut condition.stage {
                *until_ms = correction.corrected_ms(*until_ms);
            }
        }
    }

    /// Closes the conditions of a device that was removed.
    pub fn close_all(self, unix_ms: i64, scope: &mut Scope<'_>) {
        for condition in self.conditions.into_values() {
            condition.close(unix_ms, CloseReason::DeviceRemoved, scope);
        }
        for warning in self.warnings.into_values() {
            scope.totals.warnings.push(closed(warning, CloseReason::DeviceRemoved, unix_ms));
        }
    }

    /// Returns the elapsed time from which the value is overdue by its learned pace.
    pub fn overdue_ms(&self) -> Option<i64> {
        let after_ms = self.pace.overdue_after_ms().filter(|_| self.silent_after_ms().is_none())?;
        Some(self.heard.elapsed_ms + after_ms)
    }

    /// Returns the `silent_after` that a table gives to the series.
    pub fn silent_after_ms(&self) -> Option<i64> {
        self.tables.0.iter().rev().find_map(|table| table.silent_after_ms)
    }

    /// Returns the reading since which the series has had no value, such as its first null.
    pub fn loss(&self, rules: &RuleSet, definition: &Definition<'_>) -> Option<Moment> {
        match &self.last {
            None => self.lost,
            Some(last) if self.is_value(last.value(definition), rules) => None,
            // A new table can turn the last value into a marker.
            Some(last) => Some(self.lost.unwrap_or(last.at)),
        }
    }

    /// Returns `false` for a null, a marker, and a word in place of a number.
    pub fn is_value(&self, value: Value, rules: &RuleSet) -> bool {
        value.number().is_some() || (value == Value::State && !self.expects_number(rules))
    }

    /// Returns for how long `rule` waits for a reading once its precondition holds. No timer is exact, hence the tenth.
    fn wait_ms(&self, rule: &Rule) -> i64 {
        let gap_ms = self.pace.expected_gap_ms().unwrap_or(0);
        let gap_ms = if self.pace.overdue_after_ms().is_some() { gap_ms } else { gap_ms.min(UNPACED_GAP_MS_MAX) };
        rule.duration_ms().max(gap_ms + gap_ms / 10)
    }

    fn wait_end_ms(&self, rule: &Rule) -> Option<i64> {
        let gate = gate_of(&self.gates, rule);
        if gate.is_waiting { gate.open_for_ms(self.wait_ms(rule)) } else { None }
    }

    /// Lets the held value count, because no reading has come since the precondition began to hold.
    fn end_wait(&mut self, rule: &Rule, scope: &mut Scope<'_>) {
        let Some(gate) = self.gates.get_mut(&rule.name) else { return };
        gate.is_waiting = false;
        let gate = *gate;
        let Some(last) = &self.last else { return };
        let definition = definition(&self.tables, scope);
        Step { rule, definition, gate, conditions: &mut self.conditions, scope }.judge_held_value(last);
    }

    fn expects_number(&self, rules: &RuleSet) -> bool {
        let has_limit = |rule: &Rule| rule.above.is_some() || rule.below.is_some();
        self.is_numeric || self.rules.iter().any(|index| has_limit(&rules.rules[*index]))
    }

    fn deadline_ms(&self, rule: &Rule, scope: &Scope<'_>) -> Option<i64> {
        let quiet_ms = self.heard.elapsed_ms + rule.duration_ms();
        match (rule.when, self.conditions.get(&rule.name).map(|condition| &condition.stage)) {
            (_, Some(Stage::Ending { .. })) => Some(scope.ledger.allowance.next_ms()),
            (When::Silent, None) => Some(quiet_ms),
            (When::Alarm, Some(Stage::Firing)) => {
                let score = self.conditions.get(&rule.name)?.witness.as_ref()?;
                Some(quiet_ms.max(score.at.elapsed_ms + ALARM_DELAY_MS_MAX))
            }
            (When::Value, Some(Stage::Pending { held_ms })) => {
                let last = self.last.as_ref()?;
                let gate = gate_of(&self.gates, rule);
                let is_bad = last.judge(rule, &definition(&self.tables, scope)) == Verdict::Violated;
                (is_bad && gate.is_judging()).then(|| gate.counted_from(last).elapsed_ms + rule.duration_ms() - held_ms)
            }
            _ => None,
        }
    }
}

impl Condition {
    pub fn is_open(&self) -> bool {
        !matches!(self.stage, Stage::Pending { .. })
    }

    /// Returns whether `rule` and `definition` would have given this condition too.
    fn stands(&self, rule: &Rule, definition: &Definition<'_>) -> bool {
        let is_confirmed = |witness: &Sample| match witness.judge(rule, definition) {
            Verdict::Violated => true,
            Verdict::Marginal => self.is_open(),
            Verdict::Normal | Verdict::Unknown => false,
        };
        let has_cause = self.when == When::Alarm || self.witness.iter().all(is_confirmed);
        let is_ending = matches!(self.stage, Stage::Ending { .. });
        self.when == rule.when && has_cause && (self.episode.severity == rule.severity || !is_ending)
    }

    /// Receivers tell alerts apart by their severity, so an episode that fires goes on as a new one.
    fn follow_severity(&mut self, severity: Severity, unix_ms: i64, scope: &mut Scope<'_>) {
        if self.episode.severity == severity {
            return;
        }
        let former = self.episode.clone();
        self.episode.severity = severity;
        self.episode.id = episode_id(&format!("{} {}", former.id, severity.name()));
        if self.stage == Stage::Firing {
            let until = Some(Timestamp::from_unix_ms(unix_ms));
            let close_reason = Some(CloseReason::RuleChanged);
            scope.totals.transitions.push(Episode { state: EpisodeState::Unwatched, until, close_reason, ..former });
            scope.totals.transitions.push(self.episode.clone());
        }
    }

    /// Ends a condition that was not seen to end.
    fn close(self, unix_ms: i64, reason: CloseReason, scope: &mut Scope<'_>) {
        match self.stage {
            Stage::Pending { .. } => scope.release(),
            Stage::Firing => {
                scope.finish(Episode { close_reason: Some(reason), ..self.episode }, EpisodeState::Unwatched, unix_ms);
            }
            Stage::Ending { until_ms, observation } => {
                scope.finish(Episode { observation, ..self.episode }, EpisodeState::Resolved, until_ms);
            }
        }
    }
}

impl Totals {
    /// Makes sure that the warnings are reviewed at `elapsed_ms` or earlier.
    pub fn review_by(&mut self, elapsed_ms: i64) {
        self.review_ms = self.review_ms.min(elapsed_ms);
    }
}

impl Scope<'_> {
    pub fn report(&mut self, limit: Limit) {
        self.totals.limit = Some((limit, self.device.to_owned()));
    }

    /// Makes room for a condition, and returns `false` if there is none.
    pub fn reserve(&mut self) -> bool {
        if !CONDITIONS.has_room(self.totals.conditions, self.ledger.conditions) {
            self.report(Limit::Conditions);
            return false;
        }
        self.totals.conditions += 1;
        self.ledger.conditions += 1;
        true
    }

    pub fn release(&mut self) {
        self.totals.conditions -= 1;
        self.ledger.conditions -= 1;
    }

    pub fn finish(&mut self, episode: Episode, state: EpisodeState, until_ms: i64) {
        let until = Some(Timestamp::from_unix_ms(until_ms));
        self.totals.transitions.push(Episode { state, until, ..episode });
        self.release();
    }
}

/// Returns `None` if one of `rules` can fire for a number between its limits.
fn normal_range<'r>(rules: impl Iterator<Item = &'r Rule>) -> Option<RangeInclusive<f64>> {
    let mut lowest = f64::NEG_INFINITY;
    let mut highest = f64::INFINITY;
    for rule in rules {
        if rule.when == When::Alarm || rule.equals.is_some() {
            return None;
        }
        lowest = rule.below.map_or(lowest, |limit| limit.max(lowest));
        highest = rule.above.map_or(highest, |limit| limit.min(highest));
    }
    Some(lowest..=highest)
}

pub(super) fn definition<'t>(tables: &'t SeriesTables, scope: &Scope<'_>) -> Definition<'t> {
    tables.definition(SeriesKey { gateway: "", device: scope.device, series: scope.series })
}

pub(super) fn gate_of(gates: &BTreeMap<String, Gate>, rule: &Rule) -> Gate {
    match rule.precondition {
        Some(_) => gates.get(&rule.name).copied().unwrap_or(Gate::CLOSED),
        None => Gate::OPEN,
    }
}

pub(super) fn episode_id(identity: &str) -> String {
    to_hex(&blake3::hash(identity.as_bytes()).as_bytes()[..ID_BYTES])
}
