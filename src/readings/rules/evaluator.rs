//! Turns the events of one gateway, and the passing of time, into the transitions of episodes. `[pure]`
//!
//! Durations are measured in *elapsed time*: the caller's count of milliseconds, which never jumps or goes back.

use std::collections::BTreeMap;

use super::episode::{Episode, TimeCorrection};
use super::gates::{Rank, Stated, follow_preconditions, prepare_gates, rank};
use super::lateness::{Timing, newer_time_ms};
use super::life::{is_repeat, is_sign_of_life};
use super::limits::{DEVICES_MAX, Limit, NAME_BYTES_MAX, SERIES, UNWATCHED_SERIES};
use super::models::name_unusual_series;
use super::omissions::hides_watched_series;
use super::precondition::Standings;
use super::rule_set::RuleSet;
use super::sample::{Moment, Sample};
use super::unjudged::{WAIT_MS_MIN, follow_new_needs, review};
use super::watched_series::{DeviceLedger, Scope, Totals, WatchedSeries};
use crate::series::{ALARM_PREFIX, Death, End, EventView, SCORE_PREFIX, for_each_reading};
use tidegate_common::sys::text::{escape, shorten};

const DAY_MS: i64 = 86_400_000;
/// Time without a reading after which a series is forgotten, unless it has a finding or is watched for silence.
const FORGET_AFTER_MS: i64 = 90 * DAY_MS;
/// Time after which a silence that found no room for its condition tries again.
const RETRY_MS: i64 = 10_000;
/// The series that stands for the whole device. Each sign of life is one of its readings.
pub(super) const WHOLE_DEVICE: &str = "";
/// Stands in for the event that has begun a watch, if a rule has begun it.
const NO_EVENT: u64 = 0;

/// The facts about an event that only its gateway knows.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// A number that no other event has, and that the event keeps if it is read again.
    pub event: u64,
    pub elapsed_ms: i64,
    /// The time by the gateway's clock, in Unix milliseconds. It is only shown.
    pub unix_ms: i64,
    /// Whether the sender gave the event its time. Otherwise the gateway did.
    pub has_sender_time: bool,
}

/// The state of all rules of one [`RuleSet`]. It can be saved with serde, in the format of `saved`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evaluator {
    rules: RuleSet,
    pub(super) salt: u64,
    now_ms: i64,
    pub(super) devices: BTreeMap<String, Device>,
    series_count: usize,
    has_preconditions: bool,
    /// No device has a deadline before this time.
    wake_ms: i64,
    totals: Totals,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Device {
    pub series: BTreeMap<String, WatchedSeries>,
    pub ledger: DeviceLedger,
    /// No series has a deadline before this time.
    pub wake_ms: i64,
}

impl Device {
    /// Returns the elapsed time of its last sign of life.
    pub fn heard_ms(&self) -> Option<i64> {
        Some(self.series.get(WHOLE_DEVICE)?.heard.elapsed_ms)
    }
}

impl Evaluator {
    pub(super) fn restore(rules: RuleSet, salt: u64, now_ms: i64, devices: BTreeMap<String, Device>) -> Self {
        let mut evaluator = Self { rules, salt, now_ms, devices, ..Self::default() };
        evaluator.bind();
        evaluator
    }

    pub fn rules(&self) -> &RuleSet {
        &self.rules
    }

    /// Returns the number of series that it remembers.
    pub fn series_count(&self) -> usize {
        self.series_count
    }

    /// Returns the latest elapsed time that the evaluator has seen.
    pub fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// Replaces the rules, and applies the new ones to the last values. `unix_ms` is the present.
    ///
    /// `salt` goes into the IDs of new episodes. It must be new each time, so that a rule which returns reuses no ID.
    pub fn set_rules(&mut self, rules: RuleSet, salt: u64, unix_ms: i64) {
        let old_rules = std::mem::replace(&mut self.rules, rules);
        self.salt = salt;
        self.bind();
        self.for_each_series(|series, scope| {
            series.accept_unit_if_changed(&old_rules, scope);
            series.follow_new_rules(&old_rules, unix_ms, scope);
            follow_new_needs(series, &old_rules, unix_ms, scope);
        });
        let now = self.moment(unix_ms);
        follow_preconditions(self, None, &now);
        self.for_each_series(|series, scope| {
            series.judge_last_value(scope);
        });

        let rules = self.rules.clone();
        let expected = rules.expected();
        self.retain_series(|device, name, series| {
            let was_seen = series.last.is_some() || series.heard.event != NO_EVENT;
            was_seen || series.has_findings() || expected.contains(&(device, name))
        });
        for (device, series) in expected {
            self.admit(device, series, now);
        }
        self.advance(self.now_ms);
    }

    /// Applies the rules to an event. An arrival before [`Self::now_ms`] counts as now.
    pub fn observe(&mut self, event: &EventView<'_>, arrival: Arrival) {
        self.advance(arrival.elapsed_ms);
        if !event.is_about_device() {
            return;
        }
        if event.end() == Some(End::Replaced) {
            self.replace_device(event.device, Arrival { elapsed_ms: self.now_ms, ..arrival });
            return;
        }
        let arrival = Arrival { elapsed_ms: self.now_ms, ..arrival };
        // All names share one buffer, because an allocation for each would cost more than the rules do.
        let mut names = String::new();
        let mut samples = Vec::new();
        let mut nulls = Vec::new();
        let omission = for_each_reading(event, &mut |reading| {
            let index = u16::try_from(samples.len()).unwrap_or(u16::MAX);
            let at = Moment::of_reading(&reading, index, event, arrival);
            let name = names.len()..names.len() + reading.series.len();
            names.push_str(reading.series);
            // A model raises its alarm now, whatever the time of its input is.
            let timing = if event.is_alarm() { Timing::Arrival } else { Timing::of(&reading, &at, arrival) };
            if reading.is_live_null() {
                nulls.push((name.clone(), at));
            }
            samples.push((name, Sample::new(&reading, at), timing));
        });
        // Some devices send their stored readings newest first.
        if !samples.is_sorted_by_key(|(_, sample, _)| sample.at.stated_ms) {
            samples.sort_by_key(|(_, sample, _)| sample.at.stated_ms);
        }

        let at = Moment::of_arrival(arrival);
        let death = Death::of(event).filter(|_| !event.is_held());
        let named_samples = || samples.iter().map(|(name, sample, _)| (&names[name.clone()], sample));
        let read = named_samples().map(|(name, _)| name);
        if omission.is_some_and(|omission| hides_watched_series(self, event.device, &omission, read)) {
            self.totals.limit = Some((Limit::Event, event.device.to_owned()));
        }
        let device = self.devices.get(event.device);
        if death.is_none() && device.is_some_and(|device| is_repeat(device, named_samples())) {
            return;
        }
        let is_alive = death.is_none() && !event.is_held() && is_sign_of_life(event, device, named_samples());
        if let Some(death) = &death {
            self.end_values(event, death, arrival);
        }
        if is_alive {
            self.record(event.device, WHOLE_DEVICE, Sample::sign_of_life(at), Timing::Arrival, &Stated::new());
        } else {
            // A device that was dead from the start must become silent too.
            self.admit(event.device, WHOLE_DEVICE, at);
        }
        samples.retain(|(name, ..)| !name.is_empty());
        let earlier_transitions = self.totals.transitions.len();
        if self.has_preconditions {
            let named = samples.into_iter().map(|(name, sample, timing)| (&names[name], sample, timing));
            self.record_by_moment(event.device, named.collect());
        } else {
            for (name, sample, timing) in samples {
                self.record_reading(event.device, &names[name], sample, timing, &Stated::new());
            }
        }
        if event.is_alarm()
            && let Some(device) = self.devices.get_mut(event.device)
        {
            name_unusual_series(event, &self.rules, device, &mut self.totals.transitions[earlier_transitions..]);
        }
        let has_ended_values = death.is_some() || !nulls.is_empty();
        for (name, null) in nulls {
            self.end_fields(event.device, &names[name], &null, arrival);
        }
        if self.has_preconditions && has_ended_values {
            follow_preconditions(self, Some(event.device), &at);
        }
    }

    /// Lets the time pass until `elapsed_ms`. All events that arrived before then must have been observed.
    pub fn advance(&mut self, elapsed_ms: i64) {
        let previous_day = self.now_ms / DAY_MS;
        self.now_ms = self.now_ms.max(elapsed_ms);
        if self.now_ms / DAY_MS != previous_day {
            self.forget_stale_series();
        }
        if self.now_ms >= self.totals.review_ms {
            review(&self.rules, self.salt, self.now_ms, &mut self.devices, &mut self.totals);
        }
        if self.now_ms < self.wake_ms {
            return;
        }
        let Self { rules, salt, now_ms, devices, totals, .. } = self;
        for (name, device) in devices.iter_mut().filter(|(_, device)| device.wake_ms <= *now_ms) {
            device.wake_ms = i64::MAX;
            for (series_name, series) in device.series.iter_mut().filter(|(_, series)| series.is_watched()) {
                let ledger = &mut device.ledger;
                let mut scope =
                    Scope { rules, salt: *salt, device: name, series: series_name, now_ms: *now_ms, ledger, totals };
                series.advance(&mut scope);
                let deadline_ms = series.next_deadline_ms(&scope).unwrap_or(i64::MAX);
                device.wake_ms =
                    device.wake_ms.min(if deadline_ms > *now_ms { deadline_ms } else { *now_ms + RETRY_MS });
            }
        }
        self.wake_ms = self.devices.values().map(|device| device.wake_ms).min().unwrap_or(i64::MAX);
    }

    /// Like [`Self::advance`], for time in which the gateway did not listen. It adds to no silence.
    pub fn skip_downtime(&mut self, elapsed_ms: i64) {
        let downtime_ms = (elapsed_ms - self.now_ms).max(0);
        self.for_each_series(|series, _| {
            series.heard.elapsed_ms += downtime_ms;
            if let Some(lost) = &mut series.lost {
                lost.elapsed_ms += downtime_ms;
            }
            if let Some(last_ms) = series.pace.last_ms() {
                series.pace.skip_to(last_ms + downtime_ms);
            }
        });
        self.advance(elapsed_ms);
    }

    /// Lets each silence count from now, after a time in which events may have been missed.
    pub fn restart_silences(&mut self) {
        self.for_each_series(|series, scope| {
            series.heard.elapsed_ms = scope.now_ms;
            if series.pace.last_ms().is_some() {
                series.pace.skip_to(scope.now_ms);
            }
        });
    }

    /// Corrects the remembered times that the gateway's clock gave.
    pub fn correct_times(&mut self, correction: &TimeCorrection) {
        self.for_each_series(|series, _| series.correct_times(correction));
    }

    /// Returns the elapsed time at which to call [`Self::advance`], if time alone can change a condition.
    pub fn wake_ms(&self) -> Option<i64> {
        (self.wake_ms < i64::MAX).then_some(self.wake_ms)
    }

    /// Like [`Self::wake_ms`], for warnings. It is set whenever a rule watches a series that has a pace.
    pub fn review_ms(&self) -> Option<i64> {
        (self.totals.review_ms < i64::MAX).then_some(self.totals.review_ms)
    }

    /// Closes the episodes of a device that was removed. Its next event makes it watched again.
    pub fn forget_device(&mut self, name: &str, unix_ms: i64) {
        let Some(Device { series, mut ledger, .. }) = self.devices.remove(name) else { return };
        self.series_count -= series.len();
        let Self { rules, salt, now_ms, totals, .. } = self;
        for (series_name, series) in series {
            let ledger = &mut ledger;
            let mut scope =
                Scope { rules, salt: *salt, device: name, series: &series_name, now_ms: *now_ms, ledger, totals };
            series.close_all(unix_ms, &mut scope);
        }
        let now = self.moment(unix_ms);
        follow_preconditions(self, Some(name), &now);
    }

    /// Returns the names of the devices that it remembers.
    pub fn device_names(&self) -> impl Iterator<Item = &String> {
        self.devices.keys()
    }

    /// Returns the episodes that have started or ended since the last call, in order.
    pub fn take_transitions(&mut self) -> Vec<Episode> {
        std::mem::take(&mut self.totals.transitions)
    }

    /// Like [`Self::take_transitions`], for the warnings that a rule cannot judge a series.
    pub fn take_warnings(&mut self) -> Vec<Episode> {
        std::mem::take(&mut self.totals.warnings)
    }

    /// Returns the last limit that was reached since the last call, and a line that describes it.
    pub fn take_limit(&mut self) -> Option<(Limit, String)> {
        let (limit, device) = self.totals.limit.take()?;
        Some((limit, limit.describe(&escape(&shorten(&device, NAME_BYTES_MAX)))))
    }

    /// Returns the episodes that fire, each with its latest value.
    pub fn open_episodes(&self) -> impl Iterator<Item = &Episode> {
        let devices = self.devices.values().filter(|device| device.ledger.conditions > 0);
        devices.flat_map(|device| device.series.values()).flat_map(WatchedSeries::open_episodes)
    }

    /// Returns the warnings that fire.
    pub fn open_warnings(&self) -> impl Iterator<Item = &Episode> {
        self.devices.values().flat_map(|device| device.series.values()).flat_map(|series| series.warnings.values())
    }

    /// Forgets a device that a mapping has renamed. A rule that names it cannot follow, and will warn of its series.
    fn replace_device(&mut self, name: &str, arrival: Arrival) {
        let mut orphans = Vec::new();
        for (series_name, series) in self.devices.get(name).into_iter().flat_map(|device| &device.series) {
            if series.needs.iter().any(|need| need.rule(&self.rules).device == name) {
                orphans.push(series_name.clone());
            }
        }
        self.forget_device(name, arrival.unix_ms);
        let at = Moment::of_arrival(arrival);
        for series_name in orphans {
            self.admit(name, &series_name, at);
            self.with_series(name, &series_name, |series, scope| {
                series.lost = Some(at);
                scope.totals.review_by(at.elapsed_ms + WAIT_MS_MIN);
                None
            });
        }
    }

    /// Gives "no value" to the series that `death` ends. Their episodes go on.
    fn end_values(&mut self, event: &EventView<'_>, death: &Death, arrival: Arrival) {
        let device_name = event.device;
        let Some(device) = self.devices.get(device_name) else { return };
        let mut ended = Vec::new();
        for (name, series) in device.series.iter().filter(|(name, _)| *name != WHOLE_DEVICE && death.ends(name)) {
            if let Some(last) = series.last.as_ref().filter(|last| last.number.is_some() || last.is_state) {
                ended.push((name.clone(), last.ended_by(death, arrival)));
            }
        }
        for (name, sample) in ended {
            self.record_if_known(device_name, &name, sample, Timing::Arrival, &Stated::new());
            self.with_series(device_name, &name, |series, _| {
                series.is_asleep = event.is_sleep();
                None
            });
        }
    }

    /// Gives "no value" to the older fields of `object`, which was set to null. Their episodes go on.
    fn end_fields(&mut self, device_name: &str, object: &str, null: &Moment, arrival: Arrival) {
        let Some(device) = self.devices.get(device_name) else { return };
        let death = Death::of_object(object, null.stated_ms);
        let mut ended = Vec::new();
        for (name, series) in device.series.range(death.prefix.clone()..).take_while(|(name, _)| death.ends(name)) {
            let Some(last) = series.last.as_ref().filter(|last| last.number.is_some() || last.is_state) else {
                continue;
            };
            if last.at.event == null.event && last.at.stated_ms == null.stated_ms {
                // The object still exists, as in {"value": null, "quality": "bad"}.
                return;
            }
            let is_late = null.shows_own_time() && newer_time_ms(&last.at, null, arrival.unix_ms).is_some();
            if !is_late {
                ended.push((name.clone(), last.ended_by(&death, arrival)));
            }
        }
        for (name, sample) in ended {
            self.record_if_known(device_name, &name, sample, Timing::Arrival, &Stated::new());
        }
    }

    /// Lets a score that was just recorded count toward the end of its model's alarms, unless it is late.
    fn pass_score_to_alarms(&mut self, device_name: &str, model: &str, score: &Sample) {
        let Some(device) = self.devices.get_mut(device_name).filter(|device| device.ledger.conditions > 0) else {
            return;
        };
        let scores = device.series.get(&format!("{SCORE_PREFIX}{model}"));
        if scores.is_some_and(|scores| scores.heard.event != score.at.event) {
            return;
        }
        if let Some(alarms) = device.series.get_mut(&format!("{ALARM_PREFIX}{model}"))
            && alarms.note_score(score)
        {
            device.wake_ms = self.now_ms;
            self.wake_ms = self.now_ms;
        }
    }

    /// Records the readings of one event, which are in the order of their times, and follows the preconditions.
    fn record_by_moment(&mut self, device_name: &str, mut readings: Vec<(&str, Sample, Timing)>) {
        readings.sort_by_cached_key(|(name, sample, _)| (sample.at.stated_ms, rank(self, device_name, name)));
        let mut stated = Stated::new();
        let mut readings = readings.into_iter().peekable();
        let mut changed_at = None;
        while let Some((name, sample, timing)) = readings.next() {
            let at = sample.at;
            if rank(self, device_name, name) != Rank::Other {
                stated.insert(name, sample.clone());
                changed_at = Some(at);
            }
            self.record_reading(device_name, name, sample, timing, &stated);
            if readings.peek().is_none_or(|(_, next, _)| next.at.stated_ms != at.stated_ms)
                && let Some(at) = changed_at.take()
            {
                follow_preconditions(self, Some(device_name), &at);
            }
        }
    }

    fn record_reading(&mut self, device_name: &str, name: &str, sample: Sample, timing: Timing, stated: &Stated<'_>) {
        if let Some(model) = name.strip_prefix(SCORE_PREFIX) {
            self.record(device_name, name, sample.clone(), timing, stated);
            self.pass_score_to_alarms(device_name, model, &sample);
        } else {
            self.record(device_name, name, sample, timing, stated);
        }
    }

    fn record(&mut self, device_name: &str, series_name: &str, sample: Sample, timing: Timing, stated: &Stated<'_>) {
        if let Some(sample) = self.record_if_known(device_name, series_name, sample, timing, stated)
            && self.admit(device_name, series_name, sample.at)
        {
            self.record_if_known(device_name, series_name, sample, timing, stated);
        }
    }

    /// Gives `sample` back if its series is new.
    fn record_if_known(
        &mut self,
        device_name: &str,
        series_name: &str,
        sample: Sample,
        timing: Timing,
        stated: &Stated<'_>,
    ) -> Option<Sample> {
        let standings = if self.has_preconditions {
            prepare_gates(self, device_name, series_name, &sample.at, stated)
        } else {
            Standings::new()
        };
        let Self { rules, salt, now_ms, devices, totals, .. } = self;
        let Some(Device { series, ledger, wake_ms }) = devices.get_mut(device_name) else {
            return Some(sample);
        };
        let Some(series) = series.get_mut(series_name) else { return Some(sample) };
        let mut scope =
            Scope { rules, salt: *salt, device: device_name, series: series_name, now_ms: *now_ms, ledger, totals };
        if let Some(deadline_ms) = series.receive(sample, timing, &standings, &mut scope) {
            *wake_ms = deadline_ms.min(*wake_ms);
            self.wake_ms = deadline_ms.min(self.wake_ms);
        }
        None
    }

    /// Adds a series that is watched from `at` on, unless it exists. Returns `false` if a limit prevents that.
    fn admit(&mut self, device_name: &str, series_name: &str, at: Moment) -> bool {
        let device = self.devices.get(device_name);
        if device.is_some_and(|device| device.series.contains_key(series_name)) {
            return true;
        }
        let mut series = WatchedSeries::new(at);
        series.bind(&self.rules, device_name, series_name);
        let (quota, devices_max) = if series.is_watched() || series.is_deciding || !series.needs.is_empty() {
            (SERIES, DEVICES_MAX)
        } else {
            (UNWATCHED_SERIES, DEVICES_MAX / 2)
        };
        let limit = if device_name.len().max(series_name.len()) > NAME_BYTES_MAX {
            Some(Limit::LongName)
        } else if device.is_none() && self.devices.len() >= devices_max {
            Some(Limit::Devices)
        } else if !quota.has_room(self.series_count, device.map_or(0, |device| device.series.len())) {
            Some(Limit::Series)
        } else {
            None
        };
        if let Some(limit) = limit {
            if series.is_watched() {
                self.totals.limit = Some((limit, device_name.to_owned()));
            }
            return false;
        }
        let new_device = || Device { wake_ms: i64::MAX, ..Device::default() };
        let device = self.devices.entry(device_name.to_owned()).or_insert_with(new_device);
        if series.is_watched_for_silence(&self.rules) {
            device.wake_ms = self.now_ms;
            self.wake_ms = self.now_ms;
        }
        device.series.insert(series_name.to_owned(), series);
        self.series_count += 1;
        true
    }

    /// Recomputes all that is not saved.
    fn bind(&mut self) {
        for (name, device) in &mut self.devices {
            for (series_name, series) in &mut device.series {
                series.bind(&self.rules, name, series_name);
            }
            device.ledger.conditions = device.series.values().map(WatchedSeries::condition_count).sum();
            device.wake_ms = self.now_ms;
        }
        self.series_count = self.devices.values().map(|device| device.series.len()).sum();
        self.has_preconditions = self.rules.rules.iter().any(|rule| rule.precondition.is_some());
        self.totals.conditions = self.devices.values().map(|device| device.ledger.conditions).sum();
        self.totals.review_ms = self.now_ms;
        self.wake_ms = self.now_ms;
    }

    pub(super) fn series(&self, device: &str, series: &str) -> Option<&WatchedSeries> {
        self.devices.get(device)?.series.get(series)
    }

    /// Lets `change` work on a series, if it exists. `change` returns the series' next deadline.
    pub(super) fn with_series(
        &mut self,
        device: &str,
        series: &str,
        change: impl FnOnce(&mut WatchedSeries, &mut Scope<'_>) -> Option<i64>,
    ) {
        let Self { rules, salt, now_ms, devices, totals, .. } = self;
        let Some(Device { series: all, ledger, wake_ms, .. }) = devices.get_mut(device) else { return };
        let Some(known) = all.get_mut(series) else { return };
        let mut scope = Scope { rules, salt: *salt, device, series, now_ms: *now_ms, ledger, totals };
        if let Some(deadline_ms) = change(known, &mut scope) {
            *wake_ms = deadline_ms.min(*wake_ms);
            self.wake_ms = deadline_ms.min(self.wake_ms);
        }
    }

    /// Returns the present as a moment that no event has caused.
    fn moment(&self, unix_ms: i64) -> Moment {
        Moment::of_arrival(Arrival { event: NO_EVENT, elapsed_ms: self.now_ms, unix_ms, has_sender_time: false })
    }

    fn for_each_series(&mut self, mut visit: impl FnMut(&mut WatchedSeries, &mut Scope<'_>)) {
        let Self { rules, salt, now_ms, devices, totals, .. } = self;
        for (name, device) in devices {
            for (series_name, series) in &mut device.series {
                let ledger = &mut device.ledger;
                let mut scope =
                    Scope { rules, salt: *salt, device: name, series: series_name, now_ms: *now_ms, ledger, totals };
                visit(series, &mut scope);
            }
        }
    }

    fn forget_stale_series(&mut self) {
        let oldest_ms = self.now_ms - FORGET_AFTER_MS;
        let rules = self.rules.clone();
        self.retain_series(|_, _, series| {
            series.heard.elapsed_ms >= oldest_ms
                || series.has_findings()
                || series.is_deciding
                || series.is_watched_for_silence(&rules)
        });
    }

    /// `keep` gets the names of device and series. It must keep each series that has a finding.
    fn retain_series(&mut self, keep: impl Fn(&str, &str, &WatchedSeries) -> bool) {
        for (name, device) in &mut self.devices {
            device.series.retain(|series_name, series| keep(name, series_name, series));
        }
        self.devices.retain(|_, device| !device.series.is_empty());
        self.series_count = self.devices.values().map(|device| device.series.len()).sum();
    }
}
