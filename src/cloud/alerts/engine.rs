//! Decides when alerts fire and resolve, and queues the notifications. [pure]
//!
//! ```text
//! Pending ─► Firing ─► Resolved
//!    └────────────────────▲
//! ```
//! A resolved alert stays for a while. It makes the engine ignore the readings before its end, which history passes
//! again after a crash.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::history::batch::{Batch, Sample, SeriesBatch};
use crate::history::follower::NewestMs;
use crate::history::series::ALARM;
pub use tidegate_api::alerts::{Alert, Key, Silence, State};
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::text::escape;
use tidegate_config::history::{AlertRule, When};

/// Age beyond which a reading belongs to an old backlog, in milliseconds.
pub const LIVE_MS: i64 = 15 * 60_000;
/// Maximum number of alerts about devices, in total and for one rule and gateway.
const DEVICE_ALERTS_MAX: (usize, usize) = (20_000, 200);
/// Number of notifications that are kept for the console, and that may wait for a receiver.
const LOG_MIN: usize = 200;
const LOG_MAX: usize = 20_000;
const SILENCES_MAX: usize = 1000;
/// Time for which a device must count as silent. Its events may be on their way from a gateway that has returned.
const SILENT_MS_MAX: i64 = 30_000;

/// The state that survives a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Engine {
    #[serde(with = "as_list")]
    alerts: BTreeMap<Key, Alert>,
    pub silences: Vec<Silence>,
    /// The notifications, oldest first, and the number of the first.
    log: VecDeque<Alert>,
    first: u64,
    /// The number of each receiver's next notification.
    cursors: BTreeMap<String, u64>,
    /// Whether there are changes that no replay of readings would restore.
    #[serde(skip)]
    pub needs_saving: bool,
    /// The rules whose patterns have matched a reading, which shows that they have no typo.
    #[serde(skip)]
    pub matched: BTreeSet<String>,
}

mod as_list {
    use super::{Alert, BTreeMap, Deserialize as _, Key};

    pub fn serialize<S: serde::Serializer>(alerts: &BTreeMap<Key, Alert>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(alerts.values())
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<BTreeMap<Key, Alert>, D::Error> {
        Ok(Vec::<Alert>::deserialize(from)?.into_iter().map(|alert| (alert.key.clone(), alert)).collect())
    }
}

fn millis(rule: &AlertRule) -> i64 {
    rule.duration().as_millis().try_into().unwrap_or(i64::MAX)
}

/// Returns for how long an alert of `rule` is pending.
fn pending_ms(rule: &AlertRule) -> i64 {
    match rule.condition() {
        When::Alarm => 0,
        When::Silent => millis(rule).min(SILENT_MS_MAX),
        _ => millis(rule),
    }
}

impl Engine {
    /// Adapts a loaded state to the configuration. A new receiver gets only what happens from now on.
    pub fn restore<'r>(&mut self, rules: &[AlertRule], receivers: impl Iterator<Item = &'r str>, now_ms: i64) {
        let cursors = receivers.map(|name| (name.to_owned(), self.cursors.get(name).copied().unwrap_or(self.end())));
        self.cursors = cursors.collect();
        for Alert { key, state, .. } in self.alerts.values().cloned().collect::<Vec<_>>() {
            let rule = rules.iter().find(|rule| rule.name == key.rule && watches(rule, &key.gateway, &key.device));
            match rule.filter(|rule| rule.series.as_ref().is_none_or(|series| matches(series, &key.series))) {
                // Nobody has watched such a condition while the process was down.
                Some(rule) if rule.condition() != When::Value && state == State::Pending => {
                    drop(self.alerts.remove(&key))
                }
                Some(_) => {}
                None => self.resolve(&key, now_ms),
            }
        }
    }

    /// Applies the rules for values and alarms to new readings.
    pub fn observe(&mut self, rules: &[AlertRule], batch: &Batch, newest_ms: NewestMs<'_>, now_ms: i64) {
        for (gateway, device, readings) in batch.devices() {
            for rule in rules.iter().filter(|rule| watches(rule, gateway, device)) {
                let is_watched = |series: &str| match rule.condition() {
                    When::Value => rule.series.as_ref().is_some_and(|pattern| matches(pattern, series)),
                    when => when == When::Alarm && series.starts_with(ALARM),
                };
                for (series, own) in readings.series.iter().filter(|(series, _)| is_watched(series)) {
                    let [name, gateway, device, series] = [&*rule.name, gateway, device, series].map(String::from);
                    self.judge(rule, &Key { rule: name, gateway, device, series }, own, newest_ms, now_ms);
                }
            }
        }
    }

    /// Applies `rule` to the live readings of one series, except those that a later one has overtaken.
    fn judge(&mut self, rule: &AlertRule, key: &Key, series: &SeriesBatch, newest_ms: NewestMs<'_>, now_ms: i64) {
        if !self.matched.contains(&rule.name) {
            self.matched.insert(rule.name.clone());
        }
        let is_open = |engine: &Self| engine.alerts.get(key).is_some_and(|alert| alert.state != State::Resolved);
        let stored_ms = LazyCell::new(|| newest_ms([&key.gateway, &key.device, &key.series]));
        let (mut was_open, mut latest_ms) = (is_open(self), now_ms - LIVE_MS);
        for sample in &series.samples {
            latest_ms = latest_ms.max(sample.at_ms);
            let Some(is_violated) = violation(rule, sample).filter(|is| *is || was_open) else { continue };
            if sample.at_ms == latest_ms && Some(sample.at_ms) >= *stored_ms {
                let summary = describe(rule, key, sample, series.unit.as_deref());
                match is_violated {
                    true => self.raise(rule, key, summary, sample.at_ms),
                    false => self.clear(rule, key, summary, sample.at_ms),
                }
                was_open = is_open(self);
            }
        }
    }

    /// Makes `active` the alerts of `rule`, except that those of a gateway stay as they are if it `is_unknown`.
    pub fn reconcile(
        &mut self,
        rule: &AlertRule,
        active: BTreeMap<Key, String>,
        is_unknown: impl Fn(&str) -> bool,
        now_ms: i64,
    ) {
        let is_over = |alert: &&Alert| {
            !active.contains_key(&alert.key) && (alert.state == State::Pending || !is_unknown(&alert.key.gateway))
        };
        let over: Vec<Key> = self.of(&rule.name, "").filter(is_over).map(|alert| alert.key.clone()).collect();
        over.iter().for_each(|key| self.resolve(key, now_ms));
        for (key, summary) in active {
            // The clock may have been set back.
            let at_ms = self.alerts.get(&key).map_or(now_ms, |alert| alert.last_ms.max(now_ms));
            self.raise(rule, &key, summary, at_ms);
        }
    }

    /// Lets time pass. History has all readings that were stored before `complete_ms`.
    pub fn advance(&mut self, rules: &[AlertRule], now_ms: i64, complete_ms: i64) {
        for rule in rules {
            let (when, time_ms) = (rule.condition(), millis(rule));
            for Alert { key, state, since_ms, last_ms, .. } in self.of(&rule.name, "").cloned().collect::<Vec<_>>() {
                match (when, state) {
                    // A device may send a value only when it changes.
                    (When::Value, State::Pending) if complete_ms - since_ms >= time_ms => self.fire(&key),
                    (When::Alarm, State::Firing) if complete_ms - last_ms >= time_ms => self.resolve(&key, last_ms + 1),
                    (_, State::Firing) => self.fire(&key),
                    _ => {}
                }
            }
        }
        let before = self.silences.len();
        self.silences.retain(|silence| silence.until_ms > now_ms);
        self.needs_saving |= self.silences.len() != before;
        self.alerts.retain(|_, alert| alert.state != State::Resolved || now_ms - alert.last_ms <= LIVE_MS);
    }

    /// Returns the alerts of `rule` that have not ended, for one gateway if it is named.
    fn of<'e>(&'e self, rule: &'e str, gateway: &'e str) -> impl Iterator<Item = &'e Alert> {
        let all = self
            .alerts
            .range(Key { rule: rule.into(), gateway: gateway.into(), ..Key::default() }..)
            .map(|(_, alert)| alert);
        let own =
            all.take_while(move |alert| alert.key.rule == rule && (gateway.is_empty() || alert.key.gateway == gateway));
        own.filter(|alert| alert.state != State::Resolved)
    }

    fn raise(&mut self, rule: &AlertRule, key: &Key, summary: String, at_ms: i64) {
        let since_ms = match self.alerts.get(key) {
            Some(alert) if at_ms < alert.last_ms => return,
            Some(alert) if alert.state != State::Resolved => alert.since_ms,
            None if !key.device.is_empty() && self.is_full(key) => return,
            _ => {
                let (severity, state) = (rule.severity.into(), State::Pending);
                let new = Alert {
                    key: key.clone(),
                    severity,
                    summary: String::new(),
                    state,
                    since_ms: at_ms,
                    last_ms: at_ms,
                    is_notified: false,
                };
                self.alerts.insert(key.clone(), new);
                at_ms
            }
        };
        self.alerts
            .get_mut(key)
            .into_iter()
            .for_each(|alert| (alert.summary, alert.last_ms) = (summary.clone(), at_ms));
        if at_ms - since_ms >= pending_ms(rule) {
            self.fire(key);
        }
    }

    fn is_full(&self, key: &Key) -> bool {
        self.alerts.len() >= DEVICE_ALERTS_MAX.0
            || self.of(&key.rule, &key.gateway).nth(DEVICE_ALERTS_MAX.1 - 1).is_some()
    }

    /// Ends the alert of a value that is within its limits again.
    fn clear(&mut self, rule: &AlertRule, key: &Key, summary: String, at_ms: i64) {
        let Some(alert) = self.alerts.get(key).filter(|alert| at_ms >= alert.last_ms) else { return };
        if at_ms - alert.since_ms > pending_ms(rule) {
            self.fire(key);
        }
        if let Some(alert) = self.alerts.get_mut(key) {
            alert.summary = summary;
        }
        self.resolve(key, at_ms);
    }

    fn fire(&mut self, key: &Key) {
        let Some(alert) = self.alerts.get_mut(key).filter(|alert| !alert.is_notified) else { return };
        self.needs_saving |= std::mem::replace(&mut alert.state, State::Firing) != State::Firing;
        if !self.silences.iter().any(|silence| silence.covers(key)) {
            alert.is_notified = true;
            let alert = alert.clone();
            self.notify(alert);
        }
    }

    fn resolve(&mut self, key: &Key, at_ms: i64) {
        let Some(alert) = self.alerts.get_mut(key).filter(|alert| alert.state != State::Resolved) else { return };
        self.needs_saving |= alert.state == State::Firing;
        (alert.state, alert.last_ms) = (State::Resolved, at_ms);
        if std::mem::take(&mut alert.is_notified) {
            let alert = alert.clone();
            self.notify(alert);
        }
    }

    fn notify(&mut self, alert: Alert) {
        self.log.push_back(alert);
        self.needs_saving = true;
        let needed = self.cursors.values().copied().min().unwrap_or(u64::MAX);
        while self.log.len() > if self.first < needed { LOG_MIN } else { LOG_MAX } {
            self.log.pop_front();
            self.first += 1;
        }
    }

    fn end(&self) -> u64 {
        self.first + self.log.len() as u64
    }

    /// Returns the notifications that wait for `receiver`, and the number of the first.
    pub fn waiting(&self, receiver: &str) -> (u64, impl ExactSizeIterator<Item = &Alert>) {
        let next = self.cursors.get(receiver).map_or(self.end(), |next| (*next).clamp(self.first, self.end()));
        (next, self.log.range((next - self.first) as usize..))
    }

    pub fn set_delivered(&mut self, receiver: &str, next: u64) {
        self.needs_saving |= self.cursors.insert(receiver.to_owned(), next) != Some(next);
    }

    pub fn open(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.values().filter(|alert| alert.state != State::Resolved)
    }

    /// Returns the last notifications, newest first.
    pub fn recent(&self) -> impl Iterator<Item = &Alert> {
        self.log.iter().rev().take(LOG_MIN)
    }

    pub fn is_silenced(&self, key: &Key) -> bool {
        self.silences.iter().any(|silence| silence.covers(key))
    }

    /// Returns `false` if there are too many silences.
    pub fn silence(&mut self, silence: Silence) -> bool {
        let has_room = self.silences.len() < SILENCES_MAX;
        self.silences.extend(has_room.then_some(silence));
        has_room
    }
}

fn watches(rule: &AlertRule, gateway: &str, device: &str) -> bool {
    let fits = |pattern: &str, name| pattern == "*" || matches(pattern, name);
    fits(&rule.gateway, gateway) && fits(&rule.device, device)
}

/// Returns whether `sample` meets the rule's condition, or `None` if it does not say.
fn violation(rule: &AlertRule, Sample { number, state, .. }: &Sample) -> Option<bool> {
    let is_beyond =
        |number: f64| rule.above.is_some_and(|above| number > above) || rule.below.is_some_and(|below| number < below);
    let equals =
        |wanted: &String| state.as_deref() == Some(wanted) || number.is_some() && wanted.parse().ok() == *number;
    let can_say = number.is_some() || state.is_some() && rule.equals.is_some();
    can_say.then(|| {
        rule.condition() == When::Alarm || number.is_some_and(is_beyond) || rule.equals.as_ref().is_some_and(equals)
    })
}

fn describe(rule: &AlertRule, key: &Key, sample: &Sample, unit: Option<&str>) -> String {
    let (number, series) = (sample.number.unwrap_or_default(), &key.series);
    let unit = unit.filter(|unit| !unit.is_empty()).map(|unit| format!(" {unit}")).unwrap_or_default();
    let what =
        match (&sample.state, rule.above.filter(|above| number > *above), rule.below.filter(|below| number < *below)) {
            _ if rule.condition() == When::Alarm => {
                format!("model {} raised an alarm with the score {number}", series.trim_start_matches(ALARM))
            }
            (Some(state), ..) => format!("{series} is {state}"),
            (_, Some(above), _) => format!("{series} is {number}{unit}, above {above}"),
            (.., Some(below)) => format!("{series} is {number}{unit}, below {below}"),
            _ => format!("{series} is {number}{unit}"),
        };
    escape(&format!("{}: {what}", key.subject())).into_owned()
}

#[cfg(test)]
mod tests;
