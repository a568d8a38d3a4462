//! Computes the *coverage*: which rules watch each series, and which receivers would be told. `[pure]`
//!
//! Architecture invariant: coverage has no matching of its own. It asks the [`RuleSet`] that a gateway's evaluator
//! asks, and routes an [`Alert`] as the engine does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::fit::Fit;
use crate::state::descriptions::Descriptions;
use crate::state::membership::record::Profile;
use tidegate_api::alerts::{Alert, Key};
use tidegate_api::gateways::Names;
use tidegate_common::sys::text::escape;
use tidegate_config::labels;
use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::{Rule, RuleSet, When, has_labels};
use tidegate_readings::series::{ALARM_PREFIX, Definition, SCORE_PREFIX, SeriesKey, Value};

mod fit;
mod flaws;
pub mod layered;
pub mod losses;
pub mod markers;
pub mod preview;
#[cfg(test)]
mod tests;

/// Limits the time of one computation. A step compares one rule, table or receiver with one subject.
const STEPS_MAX: usize = 50_000_000;
/// Limits its memory.
const WATCHES_MAX: usize = 400_000;

/// All that decides the coverage. Gateways are named by their IDs.
#[derive(Clone, Debug, Default)]
pub struct CoverageInputs {
    pub descriptions: Descriptions,
    /// The gateways that have joined.
    pub gateways: BTreeMap<String, CoveredGateway>,
    /// The devices in history, also those of other gateways.
    pub devices: Arc<Vec<KnownDevice>>,
    /// The reason why `devices` is incomplete.
    pub unknown: Option<String>,
    /// When `devices` were read, in Unix milliseconds.
    pub read_ms: i64,
    pub names: Names,
}

#[derive(Clone, Debug, Default)]
pub struct CoveredGateway {
    pub profile: Profile,
    /// Its local rules, or `None` if they are unknown.
    pub local: Option<Arc<RuleSet>>,
    /// The names of the local rules that switch something.
    pub switching: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
pub struct KnownDevice {
    pub gateway: String,
    pub name: String,
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    pub series: Vec<KnownSeries>,
}

/// A series with its last value, before any table applies.
#[derive(Clone, Debug, Default)]
pub struct KnownSeries {
    pub name: String,
    pub at_ms: i64,
    /// `null` if it has no value.
    pub text: String,
    pub number: Option<f64>,
}

#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// The fleet's rules in the order of [`Descriptions::rules_with_defaults`], and then the local ones.
    pub rules: Vec<RuleCoverage>,
    /// The reason why watches may be missing.
    pub unknown: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct RuleCoverage {
    pub rule: Rule,
    /// The gateway of a local rule.
    pub local_to: Option<String>,
    pub is_switch: bool,
    pub watches: Vec<Watch>,
    /// The selected series whose kind of value cannot break the rule. They are not among the watches.
    pub misfits: Vec<Misfit>,
    /// The first watched series whose value looks unlike the rule's `equals`.
    pub doubt: Option<Misfit>,
    /// The series of its precondition that have no value. The rule applies regardless.
    pub unknown_preconditions: BTreeSet<Subject>,
    /// The first series of its precondition whose value looks unlike the one that it waits for.
    pub odd_precondition: Option<Misfit>,
    /// The number of matches at gateways that have not joined.
    pub unreachable: u64,
    /// The receivers of all watches. If an enabled rule has no watch, these are the ones that take its name and severity.
    pub receivers: BTreeSet<String>,
}

/// A subject for which a rule can fire.
#[derive(Clone, Debug)]
pub struct Watch {
    pub subject: Subject,
    /// The sorted names of the receivers that would be told, if no silence applies.
    pub receivers: Arc<[String]>,
}

#[derive(Clone, Debug)]
pub struct Misfit {
    pub subject: Subject,
    /// Its last value.
    pub text: String,
}

/// A series, a whole device, a gateway or the server. The parts that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub gateway: String,
    pub device: String,
    pub series: String,
}

/// One computation of a [`Coverage`].
struct Survey<'i> {
    inputs: &'i CoverageInputs,
    rules: Vec<RuleCoverage>,
    /// Many watches share one list of receivers.
    audiences: BTreeMap<Vec<&'i str>, Arc<[String]>>,
    steps: usize,
    watches: usize,
}

#[derive(Debug, thiserror::Error)]
#[error("the fleet has too many rules and series to compare them all")]
struct TooLargeError;

impl Coverage {
    /// Can take seconds for a large fleet.
    pub fn of(inputs: &CoverageInputs) -> Self {
        let initial = |rule| RuleCoverage { rule, ..RuleCoverage::default() };
        let rules = inputs.descriptions.rules_with_defaults().into_iter().map(initial).collect();
        let mut survey = Survey { inputs, rules, audiences: BTreeMap::new(), steps: 0, watches: 0 };
        let outcome = survey.cover_gateways().and_then(|()| survey.cover_readings());

        let mut rules = survey.rules;
        let receivers: Vec<Receiver> = inputs.descriptions.receivers.iter().map(for_any_subject).collect();
        for covered in rules.iter_mut().filter(|covered| covered.rule.enabled && covered.watches.is_empty()) {
            let alert = Alert::for_routing(Subject::default().key(&covered.rule), covered.rule.severity);
            covered.receivers = told_of(alert, &covered.rule, &receivers).into_iter().map(str::to_owned).collect();
        }
        Self { rules, unknown: inputs.unknown.clone().or(outcome.err().map(|error| error.to_string())) }
    }
}

impl KnownDevice {
    /// Returns the series of the device's last score. Only one model scores a device at a time.
    fn last_score(&self) -> Option<&KnownSeries> {
        self.series.iter().filter(|series| series.name.starts_with(SCORE_PREFIX)).max_by_key(|series| series.at_ms)
    }
}

impl RuleCoverage {
    /// `last` is the value of the precondition's series, unless the device is silent.
    fn note_precondition(&mut self, subject: Subject, last: Option<&KnownSeries>, definition: &Definition<'_>) {
        let Some(precondition) = &self.rule.precondition else { return };
        match last.filter(|last| fit::value_of(last, definition) != Value::Missing) {
            None => {
                self.unknown_preconditions.insert(subject);
            }
            Some(last) if precondition.compare_switch(&last.text).is_some() => {}
            Some(last) if Fit::of(&precondition.as_rule(), last, definition) != Fit::Plausible => {
                self.odd_precondition.get_or_insert_with(|| Misfit { subject, text: last.text.clone() });
            }
            Some(_) => {}
        }
    }
}

impl Subject {
    /// Describes the subject, as in "temp of freezer-2 at store".
    pub fn describe(&self, names: &Names) -> String {
        let gateway = names.name_of(&self.gateway);
        let device = escape(&self.device);
        if !self.series.is_empty() {
            format!("{} of {device} at {gateway}", escape(&self.series))
        } else if !device.is_empty() {
            format!("{device} at {gateway}")
        } else if gateway.is_empty() {
            "the server".to_owned()
        } else {
            gateway
        }
    }

    /// Returns the key of the alert that `rule` would raise.
    pub(crate) fn key(&self, rule: &Rule) -> Key {
        Key {
            rule: rule.name.clone(),
            gateway: self.gateway.clone(),
            device: escape(&self.device).to_string(),
            series: escape(&self.series).to_string(),
        }
    }
}

impl Survey<'_> {
    /// Covers the rules that the cloud checks.
    fn cover_gateways(&mut self) -> Result<(), TooLargeError> {
        let inputs = self.inputs;
        for (index, rule) in inputs.descriptions.rules_with_defaults().iter().enumerate() {
            if !rule.enabled || rule.when.is_about_readings() {
                continue;
            }
            if rule.selects_server() {
                self.add_watch(index, Subject::default());
            }
            for (id, CoveredGateway { profile, .. }) in &inputs.gateways {
                self.spend(1)?;
                if rule.selects_gateway(id, &profile.groups) && has_labels(&rule.labels, &[&profile.labels]) {
                    self.add_watch(index, Subject { gateway: id.clone(), ..Subject::default() });
                }
            }
        }
        Ok(())
    }

    /// Covers the rules that gateways apply.
    fn cover_readings(&mut self) -> Result<(), TooLargeError> {
        let CoverageInputs { descriptions, gateways, devices, .. } = self.inputs;
        let mut by_gateway: BTreeMap<&String, Vec<&KnownDevice>> = gateways.keys().map(|id| (id, Vec::new())).collect();
        for device in devices.iter() {
            by_gateway.entry(&device.gateway).or_default().push(device);
        }
        let index_by_name: BTreeMap<&String, usize> =
            descriptions.rules.iter().map(|rule| &rule.name).zip(0..).collect();
        let stranger = CoveredGateway::default();
        for (id, devices) in by_gateway {
            self.spend(descriptions.rules.len() + descriptions.tables.0.len())?;
            let gateway = gateways.get(id).unwrap_or(&stranger);
            let selection = descriptions.select(&descriptions.rules, id, &gateway.profile);
            let indexes: Vec<usize> = selection.rules.iter().map(|rule| index_by_name[&rule.name]).collect();
            self.cover_devices(&selection, &indexes, id, &devices)?;
            self.cover_models(&selection, &indexes, &devices);

            let Some(local) = &gateway.local else { continue };
            let first = self.rules.len();
            self.rules.extend(local.rules.iter().map(|rule| RuleCoverage {
                rule: rule.clone(),
                local_to: Some(id.clone()),
                is_switch: gateway.switching.contains(&rule.name),
                ..RuleCoverage::default()
            }));
            let indexes: Vec<usize> = (first..self.rules.len()).collect();
            self.cover_devices(local, &indexes, id, &devices)?;
            self.cover_models(local, &indexes, &devices);
        }
        Ok(())
    }

    /// `indexes` has the place in the result of each rule in `set`.
    fn cover_devices(
        &mut self,
        set: &RuleSet,
        indexes: &[usize],
        gateway: &str,
        devices: &[&KnownDevice],
    ) -> Result<(), TooLargeError> {
        if set.is_empty() {
            return Ok(());
        }
        let mut subjects: BTreeMap<(&str, &str), Option<&KnownSeries>> =
            set.expected().into_iter().map(|names| (names, None)).collect();
        for device in devices {
            let name = device.name.as_str();
            subjects.extend(device.series.iter().map(|series| ((name, series.name.as_str()), Some(series))));
            subjects.insert((name, ""), None);
        }
        let seen_ms: BTreeMap<&str, i64> =
            devices.iter().map(|device| (device.name.as_str(), device.seen_ms)).collect();
        let has_joined = self.inputs.gateways.contains_key(gateway);
        for (&(device, series), &last) in &subjects {
            self.spend(set.rules.len())?;
            for index in set.rules_of(device, series).into_iter().map(|place| indexes[place]) {
                self.spend(set.tables.0.len())?;
                let covered = &mut self.rules[index];
                // A rule about silence expects this series, but no device has sent it.
                if last.is_none() && covered.rule.when != When::Silent {
                    continue;
                }
                if !has_joined {
                    covered.unreachable += 1;
                    continue;
                }
                let subject =
                    Subject { gateway: gateway.to_owned(), device: device.to_owned(), series: series.to_owned() };
                if let Some(last) = last {
                    let misfit = || Misfit { subject: subject.clone(), text: last.text.clone() };
                    match Fit::of(&covered.rule, last, &set.tables.definition(SeriesKey { gateway, device, series })) {
                        Fit::Impossible => {
                            covered.misfits.push(misfit());
                            self.watches += 1;
                            continue;
                        }
                        Fit::Doubtful if covered.doubt.is_none() => covered.doubt = Some(misfit()),
                        Fit::Doubtful | Fit::Plausible => {}
                    }
                }
                if let Some(precondition) = &covered.rule.precondition {
                    let (device, series) = (precondition.device_for(device), precondition.series.as_str());
                    let last = subjects.get(&(device, series)).copied().flatten();
                    let definition = set.tables.definition(SeriesKey { gateway, device, series });
                    let is_silent = |seen_ms: &i64| self.inputs.read_ms - seen_ms > definition.silent_after_ms;
                    let last = last.filter(|_| !seen_ms.get(device).is_some_and(is_silent));
                    let subject = Subject { device: device.to_owned(), series: series.to_owned(), ..subject.clone() };
                    covered.note_precondition(subject, last, &definition);
                }
                self.add_watch(index, subject);
            }
        }
        Ok(())
    }

    /// Covers the devices that a model has scored without an alarm. `indexes` has the place in the result of each rule in
    /// `set`.
    fn cover_models(&mut self, set: &RuleSet, indexes: &[usize], devices: &[&KnownDevice]) {
        let joined = &self.inputs.gateways;
        for device in devices.iter().filter(|device| joined.contains_key(&device.gateway)) {
            let Some(score) = device.last_score() else { continue };
            let series = score.name.replacen(SCORE_PREFIX, ALARM_PREFIX, 1);
            if device.series.iter().any(|known| known.name == series) {
                continue;
            }
            let subject = Subject { gateway: device.gateway.clone(), device: device.name.clone(), series };
            let places = set.rules_of(&subject.device, &subject.series);
            for place in places.into_iter().filter(|place| set.rules[*place].when == When::Alarm) {
                self.add_watch(indexes[place], subject.clone());
            }
        }
    }

    fn add_watch(&mut self, index: usize, subject: Subject) {
        let CoverageInputs { descriptions, gateways, .. } = self.inputs;
        let covered = &mut self.rules[index];
        let mut alert = Alert::for_routing(subject.key(&covered.rule), covered.rule.severity);
        if let Some(CoveredGateway { profile, .. }) = gateways.get(&subject.gateway) {
            alert.groups.clone_from(&profile.groups);
            alert.labels.clone_from(&profile.labels);
        }
        alert.labels.extend(labels::of_device(&descriptions.labels, &alert.key.gateway, &alert.key.device).clone());

        let audience = self.audiences.entry(told_of(alert, &covered.rule, &descriptions.receivers));
        let receivers = audience.or_insert_with_key(|names| names.iter().map(ToString::to_string).collect()).clone();
        if covered.watches.last().is_none_or(|last| last.receivers != receivers) {
            covered.receivers.extend(receivers.iter().cloned());
        }
        covered.watches.push(Watch { subject, receivers });
        self.watches += 1;
        self.steps += descriptions.receivers.len();
    }

    fn spend(&mut self, steps: usize) -> Result<(), TooLargeError> {
        self.steps += steps;
        if self.steps > STEPS_MAX || self.watches >= WATCHES_MAX { Err(TooLargeError) } else { Ok(()) }
    }
}

/// Returns the sorted names of the receivers that get `alert`, with any severity that `rule` can give it.
fn told_of<'r>(mut alert: Alert, rule: &Rule, receivers: &'r [Receiver]) -> Vec<&'r str> {
    let mut severities = vec![rule.severity, rule.severity_max()];
    severities.dedup();
    let mut names = Vec::new();
    for severity in severities {
        alert.severity = severity;
        let told = receivers.iter().filter(|receiver| alert.is_routed_to(receiver));
        names.extend(told.map(|receiver| receiver.name.as_str()));
    }
    names.sort_unstable();
    names.dedup();
    names
}

/// Returns `receiver` without the labels that depend on an alert's subject.
fn for_any_subject(receiver: &Receiver) -> Receiver {
    let mut receiver = receiver.without_secrets();
    receiver.labels.retain(|name, _| name == "alertname" || name == "severity");
    receiver
}
