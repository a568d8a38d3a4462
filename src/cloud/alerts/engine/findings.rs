//! Raises and ends the alerts of the rules that the cloud checks, and ends those that nobody watches any more. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use super::episodes::{CLOSE_AFTER_MS, is_watched};
use super::record::{Cause, Record};
use super::table::{PER_DEVICE_MAX, PER_GATEWAY_MAX};
use super::{Engine, Gateways, Now};
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_control::views::problems::GatewayCondition;
use tidegate_readings::rules::{Rule, Severity, When, has_labels};

/// Stands in for a rule's name in the alert about a limit.
const DROPPED_RULE: &str = "alerts-dropped";
/// That alert ends after this time without another drop.
const DROPS_QUIET_MS: i64 = 3_600_000;
/// A critical problem waits at most this long, whatever its rule's `for` is.
const CRITICAL_WAIT_MS_MAX: i64 = 30_000;

/// Applies the state of the fleet at one moment to the alerts.
pub struct Check<'c> {
    engine: &'c mut Engine,
    gateways: &'c Gateways,
    now: Now,
}

/// The result of checking one rule.
#[derive(Debug, Default)]
pub struct Findings {
    /// The alerts whose condition holds now, with their facts.
    pub active: BTreeMap<Key, Facts>,
    /// The gateways whose condition cannot be known now. Their firing alerts stay as they are.
    pub unknown: BTreeSet<String>,
    /// The same for the server's problems, by the series of their alerts.
    pub unknown_of_server: BTreeSet<String>,
    /// Whether no gateway was checked. Their pending alerts then stay too.
    pub lacks_gateways: bool,
    /// The active alerts that are critical, whatever the rule's severity is.
    pub critical: BTreeSet<Key>,
    /// The active alerts that do not wait for the rule's `for`, because their cause does not pass.
    pub immediate: BTreeSet<Key>,
}

/// A condition that has not lasted for its rule's `for` yet.
#[derive(Debug)]
pub struct PendingAlert {
    pub alert: Alert,
    since_ms: i64,
    critical_since_ms: Option<i64>,
}

impl Findings {
    /// Adds an active alert, unless `rule` does not watch its gateway.
    pub fn add(&mut self, rule: &Rule, gateway: Option<&GatewayCondition>, key: Key, facts: Facts) {
        if selects(rule, &key.gateway, gateway) {
            self.active.insert(key, facts);
        }
    }

    fn is_unknown(&self, key: &Key) -> bool {
        if key.gateway.is_empty() {
            self.unknown_of_server.contains(&key.series)
        } else {
            self.lacks_gateways || self.unknown.contains(&key.gateway)
        }
    }
}

impl<'c> Check<'c> {
    /// The caller must have read the rules and `gateways` after `now`.
    pub fn new(engine: &'c mut Engine, gateways: &'c Gateways, now: Now) -> Self {
        Self { engine, gateways, now }
    }

    /// Raises the alerts in `findings`, and resolves the other alerts of `rule`.
    pub fn reconcile(&mut self, rule: &Rule, mut findings: Findings) {
        let Self { gateways, now, .. } = *self;
        let mut ended = Vec::new();
        for record in self.engine.saved.tables.values_mut().flat_map(|table| table.of_device("")) {
            let Alert { key, since_ms, .. } = &record.alert;
            if !record.is_firing() || key.rule != rule.name || !matches!(record.cause, Cause::Condition(_)) {
                continue;
            }
            // Receivers tell alerts apart by their severity, so that never changes.
            let has_worsened = findings.critical.contains(key) && record.alert.severity < Severity::Critical;
            if has_worsened && findings.active.contains_key(key) {
                findings.immediate.insert(key.clone());
                record.end_unwatched("it is now a critical alert", now);
                ended.push(record.alert.clone());
                continue;
            }
            if let Some(facts) = findings.active.remove(key) {
                record.alert.facts = facts;
                continue;
            }
            let gateway = gateways.get(&key.gateway);
            let lacks_report = rule.when == When::Offline && !has_reported_since(gateway, *since_ms, now);
            // `close_unwatched` ends the alerts that the rule no longer selects.
            if !findings.is_unknown(key) && !lacks_report && is_checked(rule, record, gateway) {
                record.end(State::Resolved, now.unix_ms, now);
                ended.push(record.alert.clone());
            }
        }
        for alert in ended {
            self.engine.note_change(alert);
        }
        self.engine.pending.retain(|key, _| {
            let is_unchecked = findings.lacks_gateways && !key.gateway.is_empty();
            key.rule != rule.name || is_unchecked || findings.active.contains_key(key)
        });
        for (key, facts) in findings.active {
            let wait_ms = if findings.immediate.contains(&key) { 0 } else { rule.duration_ms() };
            let is_critical = findings.critical.contains(&key);
            self.raise(rule, key, facts, wait_ms, is_critical);
        }
    }

    /// Ends the alerts whose rule or gateway is gone, and marks those of offline gateways as old knowledge.
    pub fn close_unwatched(&mut self) {
        let Self { gateways, now, .. } = *self;
        let mut closed = Vec::new();
        for (name, table) in &mut self.engine.saved.tables {
            let gateway = gateways.get(name);
            let mut abandoned = Vec::new();
            // A newer alert may be of a newer rule or gateway.
            for record in table.records_mut().filter(|record| record.is_firing() && record.changed_ms < now.elapsed_ms)
            {
                if matches!(record.cause, Cause::Episode(_) | Cause::Condition(When::Unhealthy)) {
                    record.alert.stale_since_ms = gateway.and_then(|gateway| gateway.offline_since_ms);
                }
                let Some(reason) = reason_to_unwatch(record, &self.engine.saved.rules, gateway, now) else { continue };
                record.end_unwatched(reason, now);
                closed.push(record.alert.clone());
                if let Cause::Episode(source) = &record.cause {
                    abandoned.push(source.id);
                }
            }
            for id in abandoned {
                table.abandoned.insert(id, now.elapsed_ms);
            }
        }
        for alert in closed {
            self.engine.note_change(alert);
        }
        self.engine.saved.tables.retain(|name, table| {
            let has_memory = !table.ended.is_empty() || !table.abandoned.is_empty() || table.unknown_since_ms.is_some();
            !table.devices.is_empty() || (has_memory && gateways.contains_key(name))
        });
    }

    /// Notes that the condition of `key` holds. The alert fires once it has been pending for `wait_ms`.
    fn raise(&mut self, rule: &Rule, key: Key, facts: Facts, wait_ms: i64, is_critical: bool) {
        let Self { gateways, now, .. } = *self;
        let pending = self.engine.pending.remove(&key);
        let since_ms = pending.as_ref().map_or(now.elapsed_ms, |pending| pending.since_ms);
        let critical_since_ms =
            is_critical.then(|| pending.and_then(|pending| pending.critical_since_ms).unwrap_or(now.elapsed_ms));
        let is_overdue = critical_since_ms.is_some_and(|since_ms| now.elapsed_ms - since_ms >= CRITICAL_WAIT_MS_MAX);
        let pending_ms = now.elapsed_ms - since_ms;
        let severity = if is_critical { Severity::Critical } else { rule.severity };
        let alert =
            self.engine.new_alert(key.clone(), severity, facts, gateways.get(&key.gateway), now.unix_ms - pending_ms);
        if pending_ms >= wait_ms || is_overdue {
            self.engine.fire(alert, Cause::Condition(rule.when), 0, now);
        } else {
            let alert = Alert { state: State::Pending, ..alert };
            self.engine.pending.insert(key, PendingAlert { alert, since_ms, critical_since_ms });
        }
    }

    /// Raises, updates and ends the alerts about limits. Returns the gateways for which one has begun.
    pub(super) fn report_drops(&mut self) -> Vec<String> {
        let Self { gateways, now, .. } = *self;
        let mut begun = Vec::new();
        let mut ended = Vec::new();
        for (gateway, table) in &mut self.engine.saved.tables {
            let Some(drops) = table.drops else { continue };
            let text = format!(
                "{} alerts were dropped, because a gateway can have {PER_GATEWAY_MAX} and a device \
                 {PER_DEVICE_MAX} that fire or wait for a receiver; narrow the rules, or fix the receiver",
                drops.count
            );
            let facts = Facts::Problem { text };
            let is_about_limit = |record: &&mut Record| record.is_firing() && matches!(record.cause, Cause::Limit);
            let Some(record) = table.of_device("").iter_mut().find(is_about_limit) else {
                begun.push((gateway.clone(), facts));
                continue;
            };
            record.alert.facts = facts;
            if now.elapsed_ms - drops.last_ms > DROPS_QUIET_MS {
                record.end(State::Resolved, now.unix_ms, now);
                ended.push(record.alert.clone());
                table.drops = None;
            }
        }
        for alert in ended {
            self.engine.note_change(alert);
        }
        for (gateway, facts) in &begun {
            let key = Key { rule: DROPPED_RULE.to_owned(), gateway: gateway.clone(), ..Key::default() };
            let alert =
                self.engine.new_alert(key, Severity::Critical, facts.clone(), gateways.get(gateway), now.unix_ms);
            self.engine.fire(alert, Cause::Limit, 0, now);
        }
        begun.into_iter().map(|(gateway, _)| gateway).collect()
    }
}

fn selects(rule: &Rule, name: &str, gateway: Option<&GatewayCondition>) -> bool {
    match gateway {
        Some(gateway) => rule.selects_gateway(name, &gateway.groups) && has_labels(&rule.labels, &[&gateway.labels]),
        None => rule.selects_gateway(name, &[]) && rule.labels.is_empty(),
    }
}

/// Returns whether `rule`, as it is now, checks the condition that has raised `record`.
fn is_checked(rule: &Rule, record: &Record, gateway: Option<&GatewayCondition>) -> bool {
    let is_selected = match (rule.when, gateway) {
        (When::Unhealthy, None) => record.alert.key.gateway.is_empty() && rule.selects_server(),
        (When::Offline, None) => false,
        _ => selects(rule, &record.alert.key.gateway, gateway),
    };
    rule.name == record.alert.key.rule
        && matches!(record.cause, Cause::Condition(when) if when == rule.when)
        && is_selected
}

/// After a restart of the cloud, a gateway can seem online by a report from before it went away.
fn has_reported_since(gateway: Option<&GatewayCondition>, since_ms: i64, now: Now) -> bool {
    let was_clock_ahead = since_ms > now.unix_ms;
    gateway.and_then(|gateway| gateway.last_seen_ms).is_some_and(|seen_ms| seen_ms >= since_ms || was_clock_ahead)
}

fn reason_to_unwatch(
    record: &Record,
    rules: &[Rule],
    gateway: Option<&GatewayCondition>,
    now: Now,
) -> Option<&'static str> {
    const NO_GATEWAY: &str = "the gateway was removed, revoked or replaced";
    const NO_RULE: &str = "its rule was removed or changed";
    let Alert { key, severity, .. } = &record.alert;
    match (&record.cause, gateway) {
        (Cause::Episode(_) | Cause::Condition(When::Offline | When::Unhealthy), None) if !key.gateway.is_empty() => {
            Some(NO_GATEWAY)
        }
        (Cause::Episode(source), Some(gateway)) if !source.is_local && !is_watched(rules, key, gateway) => {
            // After a restore, an episode can arrive before the report that tells which rules the gateway has.
            let awaits_report = gateway.is_unheard && now.elapsed_ms - record.changed_ms < CLOSE_AFTER_MS;
            if awaits_report { None } else { Some(NO_RULE) }
        }
        (Cause::Condition(_), _) => {
            let has_severity = |rule: &Rule| [rule.severity, rule.severity_max()].contains(severity);
            let is_kept = rules.iter().any(|rule| is_checked(rule, record, gateway) && has_severity(rule));
            if is_kept { None } else { Some(NO_RULE) }
        }
        _ => None,
    }
}
