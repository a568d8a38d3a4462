//! Decides when alerts fire and resolve, and queues the notifications. [pure]
//!
//! ```text
//! Pending ─► Firing ─► Resolved
//!    └────────────────────▲
//! ```
//! An alert is *open* while it is pending or firing. A silence holds back only the notification that it fires.
//!
//! After a crash, history passes the last readings again. A resolved alert is therefore kept for a while, so that the
//! engine can ignore the readings from before its end.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::queue::NotificationQueue;
use super::rule::{self, Verdict};
use crate::history::batch::{Batch, DeviceBatch, SeriesBatch};
use crate::history::follower::LastValueLookup;
use tidegate_api::alerts::{Alert, Key, Silence, State};
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_config::history::{AlertRule, When};
use tidegate_readings::series::SeriesKey;
use tidegate_readings::steps::Sample;

/// An older reading belongs to a backlog, and neither raises nor ends an alert.
const READING_AGE_MS_MAX: i64 = 15 * 60_000;
/// No new alert about a device is raised once there are this many alerts in all, or this many of its rule and gateway.
const ALERTS_MAX: usize = 20_000;
const ALERTS_PER_RULE_AND_GATEWAY_MAX: usize = 200;
const SILENCES_MAX: usize = 1000;

#[derive(Debug)]
pub struct Engine {
    alerts: BTreeMap<Key, Alert>,
    silences: Vec<Silence>,
    queue: NotificationQueue,
    /// The names of the rules whose patterns have matched a reading. Any other rule may have a typo.
    matched_rules: BTreeSet<String>,
    /// Set by changes that a crash would lose, because reading the events again does not restore them.
    pub needs_saving: bool,
}

/// The part of the engine that survives a restart. The last three fields are the [`NotificationQueue`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Snapshot {
    alerts: Vec<Alert>,
    silences: Vec<Silence>,
    log: VecDeque<Alert>,
    first: u64,
    cursors: BTreeMap<String, u64>,
}

/// The result of checking a rule that does not depend on readings, such as the one for offline gateways.
#[derive(Default)]
pub struct Findings {
    /// The alerts whose condition holds now, with their summaries.
    pub active: BTreeMap<Key, String>,
    /// The gateways whose condition cannot be known now. Their firing alerts stay as they are.
    pub unknown_gateways: BTreeSet<String>,
}

impl Findings {
    /// Lets the firing alerts about sinks stay as they are. Their keys have an empty gateway.
    pub fn mark_sinks_unknown(&mut self) {
        self.unknown_gateways.insert(String::new());
    }
}

#[derive(Debug, thiserror::Error)]
#[error("there are too many silences; end some, or use patterns with *")]
pub struct TooManySilencesError;

impl Engine {
    /// Continues from `snapshot`, which may have been taken with other rules and receivers.
    pub fn restore(snapshot: Snapshot, rules: &[AlertRule], receivers: &[&str], now_ms: i64) -> Self {
        let Snapshot { alerts, silences, log, first, cursors } = snapshot;
        let mut queue = NotificationQueue { log, first, cursors };
        queue.set_receivers(receivers);
        let mut engine =
            Self { alerts: BTreeMap::new(), silences, queue, matched_rules: BTreeSet::new(), needs_saving: false };
        for alert in alerts {
            engine.restore_alert(alert, rules, now_ms);
        }
        engine
    }

    pub fn snapshot(&self) -> Snapshot {
        let NotificationQueue { log, first, cursors } = self.queue.clone();
        let alerts = self.alerts.values().cloned().collect();
        Snapshot { alerts, silences: self.silences.clone(), log, first, cursors }
    }

    /// Applies the rules for values and alarms to new readings.
    pub fn observe(&mut self, rules: &[AlertRule], batch: &Batch<'_>, last_value_ms: LastValueLookup<'_>, now_ms: i64) {
        for (gateway, gateway_batch) in &batch.gateways {
            for (device, readings) in &gateway_batch.devices {
                for rule in rules.iter().filter(|rule| rule::watches_device(rule, gateway, device)) {
                    for (key, series) in watched_series(rule, gateway, device, readings) {
                        self.observe_series(rule, &key, series, last_value_ms, now_ms);
                    }
                }
            }
        }
    }

    /// Raises the alerts in `findings`, and resolves the other alerts of `rule`.
    pub fn reconcile(&mut self, rule: &AlertRule, findings: Findings, now_ms: i64) {
        let mut ended = Vec::new();
        for alert in self.open_alerts_of(&rule.name, None) {
            let may_still_fire = alert.state == State::Firing && findings.unknown_gateways.contains(&alert.key.gateway);
            if !findings.active.contains_key(&alert.key) && !may_still_fire {
                ended.push(alert.key.clone());
            }
        }
        for key in &ended {
            self.resolve(key, now_ms);
        }
        for (key, summary) in findings.active {
            // `raise` ignores a time before the alert's last one, and the clock may have been set back.
            let at_ms = self.alerts.get(&key).map_or(now_ms, |alert| alert.last_ms.max(now_ms));
            self.raise(rule, &key, summary, at_ms);
        }
    }

    /// Makes the changes that the passing of time causes. History has all readings stored before `complete_ms`.
    pub fn advance(&mut self, rules: &[AlertRule], now_ms: i64, complete_ms: i64) {
        // A time from a clock that was ahead would keep an alert from firing and from ending.
        for alert in self.alerts.values_mut().filter(|alert| alert.last_ms > now_ms + SKEW_MS_MAX) {
            alert.last_ms = now_ms;
            alert.since_ms = alert.since_ms.min(now_ms);
        }
        for rule in rules {
            let alerts: Vec<Alert> = self.open_alerts_of(&rule.name, None).cloned().collect();
            for alert in &alerts {
                self.advance_alert(rule, alert, complete_ms);
            }
        }
        let silences_before = self.silences.len();
        self.silences.retain(|silence| silence.until_ms > now_ms);
        if self.silences.len() != silences_before {
            self.needs_saving = true;
        }
        // A resolved alert is forgotten once the readings from before its end are too old to raise it again.
        self.alerts.retain(|_, alert| is_open(alert) || now_ms - alert.last_ms <= READING_AGE_MS_MAX);
    }

    /// Returns the alerts that fire or are pending.
    pub fn open_alerts(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.values().filter(|alert| is_open(alert))
    }

    pub fn has_matched_a_reading(&self, rule: &AlertRule) -> bool {
        self.matched_rules.contains(&rule.name)
    }

    pub fn queue(&self) -> &NotificationQueue {
        &self.queue
    }

    /// Records that `receiver` needs no notification before `cursor` any more.
    pub fn set_cursor(&mut self, receiver: &str, cursor: u64) {
        let previous = self.queue.cursors.insert(receiver.to_owned(), cursor);
        if previous != Some(cursor) {
            self.needs_saving = true;
        }
    }

    pub fn silences(&self) -> &[Silence] {
        &self.silences
    }

    pub fn is_silenced(&self, key: &Key) -> bool {
        self.silences.iter().any(|silence| silence.covers(key))
    }

    pub fn add_silence(&mut self, silence: Silence) -> Result<(), TooManySilencesError> {
        if self.silences.len() >= SILENCES_MAX {
            return Err(TooManySilencesError);
        }
        self.silences.push(silence);
        Ok(())
    }

    /// Moves the ends of the silences with these `ids` along with a clock that was set `step_ms` forward.
    pub fn shift_silences(&mut self, ids: &BTreeSet<String>, step_ms: i64) {
        for silence in self.silences.iter_mut().filter(|silence| ids.contains(&silence.id)) {
            silence.until_ms += step_ms;
            self.needs_saving = true;
        }
    }

    pub fn remove_silence(&mut self, id: &str) -> Option<Silence> {
        let index = self.silences.iter().position(|silence| silence.id == id)?;
        Some(self.silences.remove(index))
    }

    /// Takes over a saved alert, and resolves it if no rule can raise it any more.
    fn restore_alert(&mut self, alert: Alert, rules: &[AlertRule], now_ms: i64) {
        let key = alert.key.clone();
        let rule = rules.iter().find(|rule| rule::could_raise(rule, &key));
        if alert.state == State::Pending && rule.is_some_and(|rule| rule.condition() != When::Value) {
            // Nobody has checked this condition while the process was down, so its waiting time starts again.
            return;
        }
        self.alerts.insert(key.clone(), alert);
        if rule.is_none() {
            self.resolve(&key, now_ms);
        }
    }

    /// Applies `rule` to the samples of one series. A sample is ignored if it is old, or if a later one came first.
    fn observe_series(
        &mut self,
        rule: &AlertRule,
        key: &Key,
        series: &SeriesBatch<'_>,
        last_value_ms: LastValueLookup<'_>,
        now_ms: i64,
    ) {
        if !self.has_matched_a_reading(rule) {
            self.matched_rules.insert(rule.name.clone());
        }
        let series_key = SeriesKey { gateway: &key.gateway, device: &key.device, series: &key.series };
        // The time of the last value in history. The lookup is a database query, and most series never need it.
        let future_ms = now_ms + SKEW_MS_MAX;
        let stored_ms =
            LazyCell::new(|| last_value_ms(series_key).filter(|at_ms| *at_ms <= future_ms).unwrap_or(i64::MIN));
        // This starts at the age limit, so one comparison skips both old samples and those out of order.
        let mut latest_ms = now_ms - READING_AGE_MS_MAX;
        let mut has_open_alert = self.has_open_alert(key);
        for sample in &series.samples {
            // A time in the future comes from a wrong clock, and would block every later reading.
            let at_ms = if sample.at_ms > future_ms { now_ms.max(latest_ms) } else { sample.at_ms };
            let number = sample.number.map(|number| series.definition.scaled(number));
            let sample = &Sample { at_ms, number, ..sample.clone() };
            if sample.at_ms < latest_ms {
                continue;
            }
            latest_ms = sample.at_ms;
            let verdict = rule::judge(rule, sample);
            let has_effect = verdict == Verdict::Violated || (verdict == Verdict::Normal && has_open_alert);
            if !has_effect || sample.at_ms < *stored_ms {
                continue;
            }
            let summary = rule::summarize(rule, key, sample, series.definition.unit.or(series.unit.as_deref()));
            if verdict == Verdict::Violated {
                self.raise(rule, key, summary, sample.at_ms);
            } else {
                self.clear(rule, key, summary, sample.at_ms);
            }
            has_open_alert = self.has_open_alert(key);
        }
    }

    fn advance_alert(&mut self, rule: &AlertRule, alert: &Alert, complete_ms: i64) {
        let duration_ms = rule::duration_ms(rule);
        match (rule.condition(), alert.state) {
            // A value holds until the next one, because a device may send only changes.
            (When::Value, State::Pending) if complete_ms - alert.since_ms >= duration_ms => self.fire(&alert.key),
            // An alarm ends when the model has raised no other for the rule's time.
            (When::Alarm, State::Firing) if complete_ms - alert.last_ms >= duration_ms => {
                // The end lies after the last alarm, so that `raise` ignores that alarm if history passes it again.
                self.resolve(&alert.key, alert.last_ms + 1);
            }
            // This sends the notification if a silence has held it back until now.
            (_, State::Firing) => self.fire(&alert.key),
            _ => {}
        }
    }

    /// Records that the condition of `key` held at `at_ms`. The alert fires once it has been pending for long enough.
    fn raise(&mut self, rule: &AlertRule, key: &Key, summary: String, at_ms: i64) {
        if !self.alerts.contains_key(key) && !self.has_room_for(key) {
            return;
        }
        let alert = self.alerts.entry(key.clone()).or_insert_with(|| pending_alert(rule, key, at_ms));
        if at_ms < alert.last_ms {
            return;
        }
        if alert.state == State::Resolved {
            *alert = pending_alert(rule, key, at_ms);
        }
        alert.summary = summary;
        alert.last_ms = at_ms;
        if at_ms - alert.since_ms >= rule::pending_ms(rule) {
            self.fire(key);
        }
    }

    /// Ends the alert of a value that is within its limits again.
    fn clear(&mut self, rule: &AlertRule, key: &Key, summary: String, at_ms: i64) {
        let Some(alert) = self.alerts.get(key) else { return };
        if at_ms < alert.last_ms {
            return;
        }
        // The bad value held until now. If that was long enough, a pending alert fires before it resolves.
        if at_ms - alert.since_ms > rule::pending_ms(rule) {
            self.fire(key);
        }
        if let Some(alert) = self.alerts.get_mut(key) {
            alert.summary = summary;
        }
        self.resolve(key, at_ms);
    }

    /// Lets the alert fire, and notifies the receivers unless they already know or it is silenced.
    fn fire(&mut self, key: &Key) {
        let Some(alert) = self.alerts.get_mut(key) else { return };
        if alert.is_notified {
            return;
        }
        if alert.state != State::Firing {
            alert.state = State::Firing;
            self.needs_saving = true;
        }
        let is_silenced = self.silences.iter().any(|silence| silence.covers(key));
        if !is_silenced {
            alert.is_notified = true;
            self.queue.push(alert.clone());
            self.needs_saving = true;
        }
    }

    /// Ends the alert, and notifies the receivers if they know that it fired.
    fn resolve(&mut self, key: &Key, at_ms: i64) {
        let Some(alert) = self.alerts.get_mut(key) else { return };
        if !is_open(alert) {
            return;
        }
        if alert.state == State::Firing {
            self.needs_saving = true;
        }
        alert.state = State::Resolved;
        alert.last_ms = at_ms;
        if alert.is_notified {
            alert.is_notified = false;
            self.queue.push(alert.clone());
        }
    }

    fn has_open_alert(&self, key: &Key) -> bool {
        self.alerts.get(key).is_some_and(is_open)
    }

    /// Only alerts about devices are limited, because anybody who can send events can invent devices.
    fn has_room_for(&self, key: &Key) -> bool {
        if key.device.is_empty() {
            return true;
        }
        self.alerts.len() < ALERTS_MAX
            && self.open_alerts_of(&key.rule, Some(&key.gateway)).count() < ALERTS_PER_RULE_AND_GATEWAY_MAX
    }

    /// Returns the open alerts of `rule`, for one gateway or for all.
    fn open_alerts_of<'e>(&'e self, rule: &'e str, gateway: Option<&'e str>) -> impl Iterator<Item = &'e Alert> {
        // Keys sort by rule and then by gateway, so the wanted alerts lie next to each other.
        let first_key = Key { rule: rule.into(), gateway: gateway.unwrap_or_default().into(), ..Key::default() };
        let is_wanted = move |key: &Key| key.rule == rule && gateway.is_none_or(|gateway| key.gateway == gateway);
        let wanted = self.alerts.range(first_key..).take_while(move |(key, _)| is_wanted(key));
        wanted.map(|(_, alert)| alert).filter(|alert| is_open(alert))
    }
}

fn is_open(alert: &Alert) -> bool {
    alert.state != State::Resolved
}

fn pending_alert(rule: &AlertRule, key: &Key, since_ms: i64) -> Alert {
    Alert {
        key: key.clone(),
        severity: rule.severity.into(),
        summary: String::new(),
        state: State::Pending,
        since_ms,
        last_ms: since_ms,
        is_notified: false,
    }
}

/// Returns the series of one device that `rule` watches, each with the key that its alert has.
fn watched_series<'b>(
    rule: &AlertRule,
    gateway: &str,
    device: &str,
    readings: &'b DeviceBatch<'b>,
) -> Vec<(Key, &'b SeriesBatch<'b>)> {
    let mut watched = Vec::new();
    for (name, series) in &readings.series {
        if rule::watches_series(rule, name) {
            let key =
                Key { rule: rule.name.clone(), gateway: gateway.into(), device: device.into(), series: name.clone() };
            watched.push((key, series));
        }
    }
    watched
}

#[cfg(test)]
mod tests;
