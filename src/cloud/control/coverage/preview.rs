//! Describes all that a change does to the coverage, for an operator who has yet to save it. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use super::flaws::and_more;
use super::losses::losses_between;
use super::{Coverage, CoverageInputs, Subject};
use tidegate_api::rules::{CoveragePreview, NAMED_MAX};
use tidegate_config::labels;

/// The receivers of each watch.
type Watches<'c> = BTreeMap<WatchKey<'c>, &'c [String]>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WatchKey<'c> {
    subject: &'c Subject,
    rule: &'c str,
    is_local: bool,
}

/// The watches that one line is about.
#[derive(Default)]
struct WatchGroup<'c> {
    rules: BTreeSet<&'c str>,
    subjects: BTreeSet<&'c Subject>,
}

/// The warnings are the new flaws, and all flaws of the rules and receivers that change.
pub fn preview(before: &CoverageInputs, after: &CoverageInputs) -> CoveragePreview {
    let old = Coverage::of(before);
    let new = Coverage::of(after);
    let rules = after.descriptions.rules.iter().filter(|rule| !before.descriptions.rules.contains(rule));
    let rules: BTreeSet<&String> = rules.map(|rule| &rule.name).collect();
    let receivers = after.descriptions.receivers.iter().filter(|one| !before.descriptions.receivers.contains(one));
    let receivers: BTreeSet<&String> = receivers.map(|receiver| &receiver.name).collect();

    let old_flaws = old.flaws(before);
    let mut warnings = Vec::new();
    for flaw in new.flaws(after) {
        let is_about_change = flaw.rule.as_ref().is_none_or(|name| rules.contains(name))
            && flaw.receiver.as_ref().is_none_or(|name| receivers.contains(name));
        if is_about_change || !old_flaws.contains(&flaw) {
            warnings.push(flaw.text);
        }
    }
    CoveragePreview {
        losses: losses_between(before, after, &old, &new, &|subject: &Subject| shown_name(subject, before)),
        changes: describe_changes(&watches_of(&old), &watches_of(&new), after),
        warnings,
        unknown: new.unknowns(after),
    }
}

/// Describes `subject` with the names of site and device that the console shows.
fn shown_name(subject: &Subject, inputs: &CoverageInputs) -> String {
    let Subject { gateway, device, series } = subject;
    let device = labels::of_device(&inputs.descriptions.labels, gateway, device).get("name").unwrap_or(device);
    let shown = Subject { gateway: gateway.clone(), device: device.clone(), series: series.clone() };
    shown.describe(&inputs.names)
}

fn watches_of(coverage: &Coverage) -> Watches<'_> {
    let mut watches = Watches::new();
    for covered in &coverage.rules {
        let is_local = covered.local_to.is_some();
        for watch in &covered.watches {
            let key = WatchKey { subject: &watch.subject, rule: &covered.rule.name, is_local };
            watches.insert(key, &watch.receivers[..]);
        }
    }
    watches
}

/// Returns at most one line for each rule, and two for each receiver.
fn describe_changes<'c>(old: &Watches<'c>, new: &Watches<'c>, inputs: &CoverageInputs) -> Vec<String> {
    let mut started = BTreeMap::<&str, WatchGroup<'c>>::new();
    for key in new.keys().filter(|key| !old.contains_key(*key)) {
        started.entry(key.rule).or_default().add(key);
    }
    let mut lines = Vec::new();
    for (rule, group) in started {
        lines.push(format!("the rule {rule} starts to watch {}", group.describe_subjects(inputs)));
    }
    for (verb, by_receiver) in [("is told", told_only_in(new, old)), ("is no longer told", told_only_in(old, new))] {
        for (receiver, group) in by_receiver {
            let subjects = group.describe_subjects(inputs);
            lines.push(format!("{receiver} {verb} about {subjects} ({})", group.describe_rules()));
        }
    }
    lines
}

/// Returns for each receiver the watches that tell it in `watches`, but not in `others`.
fn told_only_in<'c>(watches: &Watches<'c>, others: &Watches<'c>) -> BTreeMap<&'c str, WatchGroup<'c>> {
    let mut by_receiver = BTreeMap::<&str, WatchGroup<'c>>::new();
    for (key, &receivers) in watches {
        let told_anyway = others.get(key).copied().unwrap_or_default();
        for receiver in receivers.iter().filter(|receiver| told_anyway.binary_search(receiver).is_err()) {
            by_receiver.entry(receiver.as_str()).or_default().add(key);
        }
    }
    by_receiver
}

impl<'c> WatchGroup<'c> {
    fn add(&mut self, key: &WatchKey<'c>) {
        self.rules.insert(key.rule);
        self.subjects.insert(key.subject);
    }

    /// A device is a better example than a gateway or the server.
    fn describe_subjects(&self, inputs: &CoverageInputs) -> String {
        let example = self.subjects.iter().min_by_key(|subject| subject.device.is_empty());
        let example = example.map(|subject| shown_name(subject, inputs)).unwrap_or_default();
        format!("{example}{}", and_more(self.subjects.len().saturating_sub(1)))
    }

    fn describe_rules(&self) -> String {
        let named: Vec<&str> = self.rules.iter().copied().take(NAMED_MAX).collect();
        format!("{}{}", named.join(", "), and_more(self.rules.len() - named.len()))
    }
}
