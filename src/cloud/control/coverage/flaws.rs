//! Finds the rules, receivers and silences that have no effect, and says why. `[pure]`
//!
//! An incomplete coverage never proves that something is absent.

use std::collections::{BTreeMap, BTreeSet};

use super::markers::mismatches;
use super::{Coverage, CoverageInputs, Misfit, RuleCoverage};
use tidegate_api::alerts::Silence;
use tidegate_api::rules::{Flaw, GatewayNames, NO_RECEIVER};
use tidegate_common::event::pattern::matches;
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_config::syntax::suggest::closest;
use tidegate_readings::rules::{Rule, When};

/// Maximum number of local rules whose flaws are listed.
const LOCAL_RULES_MAX: usize = 100;
/// A name is suggested only from among this many.
const CANDIDATES_MAX: usize = 1000;

/// The names that exist in the fleet.
struct Vocabulary<'i> {
    groups: BTreeSet<&'i str>,
    devices: BTreeSet<&'i str>,
    series: BTreeSet<&'i str>,
}

impl Coverage {
    pub fn flaws(&self, inputs: &CoverageInputs) -> Vec<Flaw> {
        let vocabulary = Vocabulary::of(inputs);
        let mut flaws = self.flaws_of_rules(inputs, &vocabulary);
        // A gateway can join with a mismatch, or get one from its edge.toml.
        let mut described = BTreeSet::new();
        for mismatch in mismatches(inputs).into_iter().filter(|mismatch| described.insert(mismatch.rule.clone())) {
            flaws.push(Flaw { text: mismatch.describe(inputs), rule: Some(mismatch.rule), receiver: None });
        }
        let is_for_people = |covered: &RuleCoverage| covered.local_to.is_some() && !covered.is_switch;
        let needs_receiver =
            inputs.descriptions.rules.iter().any(|rule| rule.enabled) || self.rules.iter().any(is_for_people);
        if needs_receiver && receivers(inputs).next().is_none() {
            flaws.push(Flaw { rule: None, receiver: None, text: NO_RECEIVER.to_owned() });
        }
        for receiver in receivers(inputs).filter(|receiver| self.is_unused(receiver, &vocabulary)) {
            let label = |name: &str| receiver.labels.get(name).map(String::as_str);
            let hint = vocabulary.hint(label("group"), label("device"), label("series"));
            let name = &receiver.name;
            let text = format!("the receiver {name} gets no alert so far; check its labels and severity{hint}");
            flaws.push(Flaw { rule: None, receiver: Some(name.clone()), text });
        }
        flaws
    }

    /// Returns a sentence for each way in which the coverage is incomplete.
    pub fn unknowns(&self, inputs: &CoverageInputs) -> Vec<String> {
        let mut unknowns = Vec::new();
        if let Some(reason) = &self.unknown {
            unknowns.push(format!("the series that the rules watch are not all known: {reason}"));
        }
        let mut unreported = GatewayNames::default();
        for (id, _) in inputs.gateways.iter().filter(|(_, gateway)| gateway.local.is_none()) {
            unreported.add(&inputs.names.name_of(id));
        }
        if unreported.count > 0 {
            unknowns.push(format!("the local rules of {unreported} are unknown: not reported yet, or too many"));
        }
        unknowns
    }

    /// Returns a warning if `silence` can hold back no alert.
    pub fn check_silence(&self, silence: &Silence, inputs: &CoverageInputs) -> Option<String> {
        let is_held_back = |covered: &RuleCoverage| {
            covered.watches.iter().any(|watch| silence.covers(&watch.subject.key(&covered.rule)))
        };
        if self.rules.iter().any(is_held_back) {
            return None;
        }
        if let Some(reason) = &self.unknown {
            return Some(format!("cannot check the names in the silence: {reason}"));
        }
        let hint = Vocabulary::of(inputs).hint(None, Some(silence.device.as_str()), None);
        Some(format!("the silence matches nothing that is watched so far; check its names{hint}"))
    }

    /// A local rule that has flaws on many gateways is described for the first of them.
    fn flaws_of_rules(&self, inputs: &CoverageInputs, vocabulary: &Vocabulary<'_>) -> Vec<Flaw> {
        let mut flaws = Vec::new();
        let mut add = |rule: &str, text| flaws.push(Flaw { rule: Some(rule.to_owned()), receiver: None, text });
        let mut further_gateways = BTreeMap::<&str, GatewayNames>::new();
        for covered in self.rules.iter().filter(|covered| covered.rule.enabled) {
            let name = covered.rule.name.as_str();
            let is_idle = self.is_idle(covered);
            let mut findings = covered.findings(inputs);
            if !is_idle && findings.is_empty() {
                continue;
            }
            let mut title = format!("the rule {name}");
            if let Some(id) = &covered.local_to {
                let gateway = inputs.names.name_of(id);
                if let Some(further) = further_gateways.get_mut(name) {
                    further.add(&gateway);
                    continue;
                }
                if further_gateways.len() >= LOCAL_RULES_MAX {
                    continue;
                }
                further_gateways.insert(name, GatewayNames::default());
                title = format!("the local rule {name} of {gateway}");
            }
            if is_idle {
                findings.insert(0, describe_idle(&covered.rule, vocabulary));
            }
            for finding in findings {
                add(name, format!("{title} {finding}"));
            }
        }
        for (name, gateways) in further_gateways.into_iter().filter(|(_, gateways)| gateways.count > 0) {
            add(name, format!("the local rule {name} also has a flaw on {gateways}"));
        }
        flaws
    }

    /// Returns whether the rule is known to select nothing.
    fn is_idle(&self, covered: &RuleCoverage) -> bool {
        let rule = &covered.rule;
        if !covered.watches.is_empty() || !covered.misfits.is_empty() || covered.unreachable > 0 {
            return false;
        }
        match rule.when {
            // The devices of a model are unknown until its first score.
            When::Alarm => false,
            When::Value | When::Silent => self.unknown.is_none(),
            _ => rule.gateway != "*" || rule.group.is_some() || !rule.labels.is_empty(),
        }
    }

    fn is_unused(&self, receiver: &Receiver, vocabulary: &Vocabulary<'_>) -> bool {
        if receiver.labels.get("group").is_some_and(|group| !has_match(group, &vocabulary.groups)) {
            return true;
        }
        let may_tell = |covered: &RuleCoverage| {
            let Rule { name, when, enabled, .. } = &covered.rule;
            // The series of a model's alarm, and of the cloud's own alerts, is not known before they fire.
            let is_unforeseen =
                *when == When::Alarm || (!when.is_about_readings() && receiver.labels.contains_key("series"));
            let is_named = receiver.labels.get("alertname").is_some_and(|pattern| matches(pattern, name));
            let is_told = !covered.watches.is_empty() && covered.receivers.contains(&receiver.name);
            is_told || (*enabled && is_unforeseen && is_named && covered.rule.severity_max() >= receiver.severity)
        };
        self.unknown.is_none() && !self.rules.iter().any(may_tell)
    }
}

impl RuleCoverage {
    /// Returns a warning for the operator who sets the rule. It is no flaw, because the rule may well be right.
    pub fn describe_doubt(&self, inputs: &CoverageInputs) -> Option<String> {
        let Misfit { subject, text } = self.doubt.as_ref()?;
        Some(format!(
            "the rule {} waits for exactly {:?}, and {} says {text:?}; check how the device spells it",
            self.rule.name,
            self.rule.equals.as_ref()?,
            subject.describe(&inputs.names)
        ))
    }

    /// The text follows the rule's name.
    pub(crate) fn describe_misfits(&self, inputs: &CoverageInputs) -> Option<String> {
        let (Misfit { subject, text }, others) = self.misfits.split_first()?;
        let remedy = match &self.rule.equals {
            Some(wanted) => format!("{wanted:?} must be spelled as the device sends it, and not be in no_value"),
            None => "above and below need numbers, so use equals for a word".to_owned(),
        };
        let subject = subject.describe(&inputs.names);
        Some(format!("cannot fire for {subject} (which says {text:?}){}; {remedy}", and_more(others.len())))
    }

    /// Each finding follows the rule's name.
    fn findings(&self, inputs: &CoverageInputs) -> Vec<String> {
        let mut findings = Vec::new();
        if self.unreachable > 0 {
            findings.push(format!(
                "does not watch each {} that it matches, because {} came from other producers or from gateways that \
                 have not joined; let those gateways join, or put the rule into edge.toml",
                noun(&self.rule),
                self.unreachable
            ));
        }
        findings.extend(self.describe_misfits(inputs));
        if let Some(first) = self.unknown_preconditions.first().filter(|_| inputs.unknown.is_none()) {
            findings.push(format!(
                "applies regardless of its while, because {}{} has no value; check that device, and the names in the rule",
                first.describe(&inputs.names),
                and_more(self.unknown_preconditions.len() - 1)
            ));
        }
        if let Some((precondition, Misfit { subject, text })) =
            self.rule.precondition.as_ref().zip(self.odd_precondition.as_ref())
        {
            let subject = subject.describe(&inputs.names);
            findings.push(format!(
                "asks whether {precondition}, but {subject} says {text:?}; check the device, and the spelling"
            ));
        }
        if self.is_switch || receivers(inputs).next().is_none() {
            return findings;
        }
        let remedy = "check the labels and severities of the receivers";
        let mut unheard = self.watches.iter().filter(|watch| watch.receivers.is_empty());
        if self.receivers.is_empty() {
            findings.push(format!("notifies nobody; {remedy}"));
        } else if let Some(first) = unheard.next() {
            let subject = first.subject.describe(&inputs.names);
            findings.push(format!("notifies nobody about {subject}{}; {remedy}", and_more(unheard.count())));
        }
        findings
    }
}

impl<'i> Vocabulary<'i> {
    fn of(inputs: &'i CoverageInputs) -> Self {
        Self {
            groups: inputs.gateways.values().flat_map(|gateway| &gateway.profile.groups).map(String::as_str).collect(),
            devices: inputs.devices.iter().map(|device| device.name.as_str()).collect(),
            series: inputs.devices.iter().flat_map(|device| &device.series).map(|series| &*series.name).collect(),
        }
    }

    /// Returns the end of a sentence about the first of these names that does not exist, or an empty text.
    fn hint(&self, group: Option<&str>, device: Option<&str>, series: Option<&str>) -> String {
        let parts =
            [("group", group, &self.groups), ("device", device, &self.devices), ("series", series, &self.series)];
        for (noun, name, known) in parts {
            let Some(name) = name.filter(|name| !name.contains('*') && !known.contains(*name)) else { continue };
            return match closest(name, known.iter().copied().take(CANDIDATES_MAX)) {
                Some(near) => format!("; there is no {noun} {name:?}, did you mean {near:?}?"),
                None => format!("; there is no {noun} {name:?}"),
            };
        }
        String::new()
    }
}

fn describe_idle(rule: &Rule, vocabulary: &Vocabulary<'_>) -> String {
    let has_pattern = rule.gateway != "*" && rule.gateway.contains('*');
    let reminder = if has_pattern { "; a pattern matches the IDs of gateways, not their names" } else { "" };
    let hint = vocabulary.hint(rule.group.as_deref(), Some(rule.device.as_str()), rule.series.as_deref());
    format!("matches no {} so far; check its names, group and labels{reminder}{hint}", noun(rule))
}

/// Returns the receivers that take alerts.
fn receivers(inputs: &CoverageInputs) -> impl Iterator<Item = &Receiver> {
    inputs.descriptions.receivers.iter().filter(|receiver| receiver.format != NotifyFormat::Heartbeat)
}

fn noun(rule: &Rule) -> &'static str {
    if !rule.when.is_about_readings() {
        "gateway"
    } else if rule.selects_series("") {
        "device"
    } else {
        "series"
    }
}

fn has_match(pattern: &str, names: &BTreeSet<&str>) -> bool {
    names.iter().any(|name| matches(pattern, name))
}

pub(super) fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" and {count} more") }
}
