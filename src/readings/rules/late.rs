//! Judges the late readings of one series apart from the live ones. Their episodes are already over. `[pure]`
//!
//! An *upload* lasts until no late reading has come for a while. As long as its times rise, each episode is reported
//! when a good value ends it. Otherwise one episode per rule spans all bad values, at the end of the upload.

use std::collections::BTreeMap;

use super::episode::{Episode, EpisodeState};
use super::lateness::{Pace, Timing, newer_time_ms};
use super::limits::Limit;
use super::precondition::{Standing, Standings};
use super::rule::{Rule, When};
use super::sample::{Moment, Sample, Verdict, excess};
use super::step::episode_of;
use super::watched_series::{DeviceLedger, Scope, Totals, WatchedSeries, definition};
use crate::series::Definition;
use tidegate_common::event::Timestamp;

/// An upload ends after this many times its longest pause, but no sooner than [`QUIET_MS_MIN`].
const QUIET_PER_PAUSE: i64 = 3;
const QUIET_MS_MIN: i64 = 30_000;
/// Longest time for which a bad value waits to be reported, and for which an upload can be continued.
const WAIT_MS_MAX: i64 = 3_600_000;
/// A reading that is at most this much older than the live one was overtaken on its way, and comes from no buffer.
const OVERTAKEN_MS_MAX: i64 = 10_000;
/// Maximum number of rules that the late readings of one series can break at once.
const FINDINGS_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Upload {
    pub last: Moment,
    pub order: Order,
    /// `None` once a live reading has come between.
    pub pace: Option<Pace>,
    pub longest_pause_ms: i64,
    /// The time of a live reading after all of these. No late value holds beyond it.
    pub live_ms: i64,
    /// By the rule's name.
    pub findings: BTreeMap<String, Finding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Rising,
    Mixed,
    /// All is reported. A newer reading continues the upload, and an older one begins another.
    Ended,
}

/// The bad values of an upload, by one rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Finding {
    pub all: Option<Span>,
    /// Those since the last good value, while the times rise.
    pub run: Option<Span>,
    /// The time for which the values of `run` have held, and whether the last reading is one of them.
    pub held_ms: i64,
    pub is_holding: bool,
    /// The elapsed time at which the first bad value arrived that is not reported yet.
    pub waiting_since_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Span {
    pub since_ms: i64,
    pub until_ms: i64,
    pub worst: Sample,
    /// Whether the rule's precondition had no value at the time of `worst`.
    pub lacks_precondition: bool,
}

impl WatchedSeries {
    /// Judges a reading as live or as late. Returns the next deadline, unless it cannot have come forward.
    ///
    /// `then` has the standings of the preconditions at the reading's own time, which count if it is late.
    pub fn receive(
        &mut self,
        mut sample: Sample,
        timing: Timing,
        then: &Standings,
        scope: &mut Scope<'_>,
    ) -> Option<i64> {
        let live = self.last.as_ref().map(|last| &last.at);
        let newer_ms = |arrival_ms| live.and_then(|live| newer_time_ms(live, &sample.at, arrival_ms));
        let former_pace = self.upload.as_mut().and_then(|upload| upload.pace.take());
        match timing {
            Timing::Arrival => {}
            Timing::Historical { arrival_ms } => {
                let live_ms = newer_ms(arrival_ms).unwrap_or(arrival_ms);
                return self.observe_late(sample, live_ms, former_pace, then, scope);
            }
            Timing::Stated { arrival_ms } => {
                let mut previous = live.copied();
                if let Some(live_ms) = newer_ms(arrival_ms) {
                    let pace = Pace::after(former_pace, sample.at);
                    if former_pace == Some(pace) || !pace.shows_set_back_clock(&sample.at) {
                        return self.observe_late(sample, live_ms, Some(pace), then, scope);
                    }
                    previous = Some(pace.first);
                }
                let is_stuck = |at: Moment| at.stated_ms == sample.at.stated_ms && at.event != sample.at.event;
                if previous.is_some_and(is_stuck) {
                    sample.at.shown_ms = arrival_ms;
                }
            }
        }
        self.observe(sample, scope)
    }

    /// Reports the bad values that wait, if that is due.
    pub fn advance_upload(&mut self, scope: &mut Scope<'_>) {
        let Some(upload) = self.upload.as_mut().filter(|upload| upload.deadline_ms() <= scope.now_ms) else { return };
        let definition = definition(&self.tables, scope);
        let rules = scope.rules;
        for (name, finding) in &mut upload.findings {
            let rule = self.rules.iter().map(|index| &rules.rules[*index]).find(|rule| rule.name == *name);
            let span = if upload.order == Order::Mixed { &finding.all } else { &finding.run };
            // Nobody knows how long the last value held, so it counts for as long as it can have.
            if let (Some(rule), Some(span), Some(_)) = (rule, span, finding.waiting_since_ms)
                && upload.live_ms.max(span.until_ms) - span.since_ms >= rule.duration_ms()
                && !span.report(rule, definition, scope)
            {
                return;
            }
            finding.all = None;
            finding.waiting_since_ms = None;
        }
        upload.findings.retain(|_, finding| finding.run.is_some());
        upload.order = Order::Ended;
        if upload.deadline_ms() <= scope.now_ms {
            // The pace stays, because a device whose clock was set back may send only once a day.
            upload.findings.clear();
        }
    }

    fn observe_late(
        &mut self,
        mut sample: Sample,
        live_ms: i64,
        pace: Option<Pace>,
        then: &Standings,
        scope: &mut Scope<'_>,
    ) -> Option<i64> {
        let definition = definition(&self.tables, scope);
        if let Some(live) = &self.last {
            sample.follow_unit(live, &definition);
        }
        let upload = self.upload.get_or_insert_with(|| Box::new(Upload::new(sample.at, live_ms)));
        let step_ms = sample.at.shown_ms - upload.last.shown_ms;
        upload.pace = pace;
        upload.move_to(sample.at, live_ms);

        let rules = scope.rules;
        for rule in self.rules.iter().map(|index| &rules.rules[*index]).filter(|rule| rule.when == When::Value) {
            let standing = then.get(&rule.name).copied().unwrap_or(Standing::Holds);
            if standing == Standing::Fails {
                upload.pause(rule, step_ms);
                continue;
            }
            if !upload.findings.contains_key(&rule.name) {
                let live = self.conditions.get(&rule.name);
                let is_part_of_live = live_ms - sample.at.shown_ms <= OVERTAKEN_MS_MAX
                    && live.is_some_and(|live| live.episode.since.unix_ms() <= sample.at.shown_ms);
                if is_part_of_live || sample.judge(rule, &definition) != Verdict::Violated {
                    continue;
                }
                if upload.findings.len() >= FINDINGS_MAX {
                    scope.report(Limit::Conditions);
                    continue;
                }
                upload.findings.insert(rule.name.clone(), Finding::default());
            }
            upload.judge(&Span::of(&sample, standing), step_ms, rule, definition, scope);
        }
        Some(upload.deadline_ms())
    }
}

impl Upload {
    fn new(first: Moment, live_ms: i64) -> Self {
        Self { last: first, order: Order::Rising, pace: None, longest_pause_ms: 0, live_ms, findings: BTreeMap::new() }
    }

    /// Returns the elapsed time at which it has something to report or to forget, or else `i64::MAX`.
    pub fn deadline_ms(&self) -> i64 {
        if self.order == Order::Ended {
            return if self.findings.is_empty() { i64::MAX } else { self.last.elapsed_ms + WAIT_MS_MAX };
        }
        let quiet_ms = (QUIET_PER_PAUSE * self.longest_pause_ms).clamp(QUIET_MS_MIN, WAIT_MS_MAX);
        let waiting = self.findings.values().filter_map(|finding| finding.waiting_since_ms);
        waiting.map(|since_ms| since_ms + WAIT_MS_MAX).fold(self.last.elapsed_ms + quiet_ms, i64::min)
    }

    fn move_to(&mut self, at: Moment, live_ms: i64) {
        let pause_ms = at.elapsed_ms - self.last.elapsed_ms;
        self.longest_pause_ms = if pause_ms < WAIT_MS_MAX { self.longest_pause_ms.max(pause_ms) } else { 0 };
        let is_older = at.shown_ms < self.last.shown_ms;
        if self.order == Order::Ended {
            self.order = Order::Rising;
            if is_older {
                self.findings.clear();
            }
        } else if is_older && self.order == Order::Rising {
            self.give_up_order(at.elapsed_ms);
        }
        if self.live_ms <= at.shown_ms {
            self.live_ms = live_ms;
        }
        self.last = at;
    }

    /// A run that seemed too short may be part of a longer one, so all bad values wait again.
    fn give_up_order(&mut self, now_ms: i64) {
        self.order = Order::Mixed;
        for finding in self.findings.values_mut() {
            let waiting_since_ms = finding.waiting_since_ms.or(Some(now_ms));
            *finding = Finding { all: finding.all.take(), waiting_since_ms, ..Finding::default() };
        }
    }

    /// Stops counting the bad time of `rule`, whose precondition fails `step_ms` after the previous late reading.
    fn pause(&mut self, rule: &Rule, step_ms: i64) {
        if let Some(finding) = self.findings.get_mut(&rule.name).filter(|finding| finding.is_holding) {
            finding.held_ms += step_ms;
            finding.is_holding = false;
        }
    }

    /// `reading` is the span of one late reading, and `step_ms` is the time since the previous one.
    fn judge(&mut self, reading: &Span, step_ms: i64, rule: &Rule, definition: Definition<'_>, scope: &mut Scope<'_>) {
        let sample = &reading.worst;
        let Some(finding) = self.findings.get_mut(&rule.name) else { return };
        let verdict = sample.judge(rule, &definition);
        if verdict == Verdict::Violated {
            finding.all.get_or_insert_with(|| reading.clone()).include(reading, rule, &definition);
            finding.waiting_since_ms.get_or_insert(scope.now_ms);
        }
        if self.order == Order::Mixed {
            return;
        }
        if finding.is_holding {
            finding.held_ms += step_ms;
        }
        finding.is_holding = verdict == Verdict::Violated;
        let has_lasted = finding.held_ms >= rule.duration_ms();
        match verdict {
            Verdict::Violated => finding.run.get_or_insert_with(|| reading.clone()).include(reading, rule, &definition),
            Verdict::Unknown => {}
            Verdict::Marginal if has_lasted => {}
            Verdict::Marginal | Verdict::Normal => {
                finding.held_ms = 0;
                let is_news = finding.waiting_since_ms.take().is_some();
                let Some(mut run) = finding.run.take().filter(|_| has_lasted && is_news) else { return };
                run.until_ms = sample.at.shown_ms;
                if !run.report(rule, definition, scope) {
                    self.give_up_order(scope.now_ms);
                }
            }
        }
    }
}

impl Span {
    fn of(sample: &Sample, standing: Standing) -> Self {
        let lacks_precondition = standing == Standing::Unknown;
        Self { since_ms: sample.at.shown_ms, until_ms: sample.at.shown_ms, worst: sample.clone(), lacks_precondition }
    }

    fn include(&mut self, other: &Self, rule: &Rule, definition: &Definition<'_>) {
        self.since_ms = self.since_ms.min(other.since_ms);
        self.until_ms = self.until_ms.max(other.until_ms);
        let excess_of = |sample: &Sample| sample.value(definition).number().map(|number| excess(rule, number));
        if excess_of(&other.worst) > excess_of(&self.worst) {
            self.worst = other.worst.clone();
            self.lacks_precondition = other.lacks_precondition;
        }
    }

    /// Adds its episode to the transitions. Returns `false` if the device has no allowance for that now.
    fn report(&self, rule: &Rule, definition: Definition<'_>, scope: &mut Scope<'_>) -> bool {
        // The rule may have changed during the upload.
        if self.worst.judge(rule, &definition) != Verdict::Violated {
            return true;
        }
        if !scope.ledger.allowance.take_spare(scope.now_ms) {
            scope.report(Limit::Flapping);
            return false;
        }
        // A longer span around the same worst reading needs another ID.
        let salt = scope.salt.wrapping_add_signed(self.until_ms - self.since_ms);
        let mut apart = Scope { salt, ledger: &mut DeviceLedger::default(), totals: &mut Totals::default(), ..*scope };
        let standing = if self.lacks_precondition { Standing::Unknown } else { Standing::Holds };
        if let Some(episode) = episode_of(&self.worst, rule, definition, standing, &mut apart) {
            scope.totals.transitions.push(Episode {
                is_late: true,
                state: EpisodeState::Resolved,
                since: Timestamp::from_unix_ms(self.since_ms),
                until: Some(Timestamp::from_unix_ms(self.until_ms)),
                ..episode
            });
        }
        true
    }
}
