//! Keeps the newest rollout log events and each gateway's newest assignments, so that operators can see who changed
//! what and when. `[pure]`

mod snapshot;

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use super::rollout::{
    Assignment, Author, Event, EventKind, EventRejection, GatewayName, GatewayVerdict, RolloutId, Rollouts, Stack,
    TargetDigest, UnixMs, Verdict,
};
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::ModelAssignment;

/// Maximum number of log entries that are kept.
pub const LINES_MAX: usize = 10_000;

/// Maximum number of past configuration changes remembered per gateway, for finding a version to roll back to.
pub const CHANGES_MAX: usize = 8;

/// Maximum number of gateway names stored per log entry. Filtering the log by gateway does not match names
/// beyond this limit.
const NAMED_MAX: usize = 20;

/// One entry of the rollout log: a change made by an operator, or an automatic decision of the rollout controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogEntry {
    /// Index of the event in the rollout log.
    pub index: u64,
    pub at_ms: UnixMs,
    pub by: String,
    pub is_automatic: bool,
    /// The event kind, as one word.
    pub what: Cow<'static, str>,
    pub rollout: Option<RolloutId>,
    /// SHA-256 of the configuration document that the event refers to, if any.
    pub target: Option<TargetDigest>,
    /// Zero-based index of the wave.
    pub wave: Option<usize>,
    pub reason: String,
    /// Total number of gateways listed in the event, which can exceed the length of `named`.
    pub gateways: usize,
    /// Names of the gateways that the event affects, truncated to [`NAMED_MAX`].
    pub named: Vec<GatewayName>,
    /// The reason why the event had no effect, if it was rejected.
    pub rejection: Option<String>,
}

/// One configuration change on a gateway and its outcome. Used to find a version to roll back to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub number: u64,
    pub at_ms: UnixMs,
    pub target: Stack,
    /// The rollout that sent this configuration to the gateway, possibly as part of a rollback.
    pub rollout: Option<RolloutId>,
    /// Whether the assignment succeeded or failed on the gateway, with the reason and the time at which it was logged.
    pub outcome: Option<(Verdict, String, UnixMs)>,
    /// Whether the rollout that delivered this configuration was aborted. Such a configuration is never used as a
    /// rollback target.
    pub reverted: bool,
}

/// Recent rollout log events and each gateway's recent assignments.
#[derive(Clone, Debug, Default)]
pub struct RecentChanges {
    lines: VecDeque<LogEntry>,
    gateways: BTreeMap<GatewayName, Changes>,
}

#[derive(Clone, Debug, Default)]
struct Changes {
    /// The gateway's recent assignments, oldest first.
    known: VecDeque<Change>,
    /// Whether older entries were dropped from the gateway's list to limit its length.
    is_truncated: bool,
}

impl RecentChanges {
    /// Records an event that `rollouts` has just applied, together with its result.
    pub fn apply(&mut self, event: &Event, result: &Result<Vec<GatewayName>, EventRejection>, rollouts: &Rollouts) {
        match (&event.what, result) {
            (EventKind::Reported { reports }, Ok(_)) => {
                // Verdicts on models do not decide the outcome of a document.
                for report in reports.iter().filter(|report| report.model.is_none()) {
                    self.record_outcome(report, event.at_ms);
                }
                // Reports and labels are not listed as entries.
                return;
            }
            (EventKind::Labeled { .. }, _) => return,
            (EventKind::Departed { gateways }, Ok(_)) => {
                for gateway in gateways {
                    self.gateways.remove(gateway);
                }
            }
            (EventKind::Aborted { rollout, .. }, Ok(changed)) => {
                // Aborting a model rollout leaves the document in place.
                let is_document = rollouts.created(rollout).is_some_and(|created| created.model.is_none());
                for gateway in changed {
                    if is_document {
                        self.mark_reverted(gateway, rollout);
                    }
                    self.record_assignment(gateway, rollouts.assignment(gateway));
                }
            }
            (_, Ok(changed)) => {
                for gateway in changed {
                    self.record_assignment(gateway, rollouts.assignment(gateway));
                }
            }
            (_, Err(_)) => {}
        }
        if self.lines.len() >= LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(LogEntry::of(event, result, rollouts.index()));
    }

    fn record_outcome(&mut self, report: &GatewayVerdict, at_ms: UnixMs) {
        let Some(changes) = self.gateways.get_mut(&report.gateway) else { return };
        let Some(change) = changes.known.iter_mut().find(|change| change.number == report.number) else { return };
        // A failure replaces a success, but not the reverse.
        if change.outcome.as_ref().is_none_or(|(verdict, ..)| *verdict < report.verdict) {
            change.outcome = Some((report.verdict, report.reason.clone(), at_ms));
        }
    }

    fn record_assignment(&mut self, gateway: &GatewayName, assignment: Option<Assignment>) {
        let Some(Assignment { number, stack: target, at_ms, rollout, .. }) = assignment else { return };
        let change = Change { number, at_ms, target, rollout, outcome: None, reverted: false };
        self.gateways.entry(gateway.clone()).or_default().push(change);
    }

    fn mark_reverted(&mut self, gateway: &GatewayName, rollout: &RolloutId) {
        let Some(changes) = self.gateways.get_mut(gateway) else { return };
        for change in &mut changes.known {
            if change.rollout.as_ref() == Some(rollout) {
                change.reverted = true;
            }
        }
    }

    /// Returns the log entries, newest first. If `gateway` is given, returns only the entries about that gateway or
    /// about its rollouts.
    pub fn lines(&self, gateway: Option<&GatewayName>) -> impl Iterator<Item = &LogEntry> {
        let rollouts: Vec<&RolloutId> = match gateway.and_then(|gateway| self.gateways.get(gateway)) {
            Some(changes) => changes.known.iter().filter_map(|change| change.rollout.as_ref()).collect(),
            None => Vec::new(),
        };
        let gateway = gateway.cloned();
        self.lines.iter().rev().filter(move |line| match &gateway {
            None => true,
            Some(gateway) => {
                line.named.contains(gateway) || line.rollout.as_ref().is_some_and(|id| rollouts.contains(&id))
            }
        })
    }

    /// Returns whether older log entries were dropped.
    pub fn is_truncated(&self) -> bool {
        self.lines.len() >= LINES_MAX
    }

    /// Returns the gateway's recent assignments, newest first.
    pub fn changes(&self, gateway: &GatewayName) -> impl Iterator<Item = &Change> {
        self.gateways.get(gateway).into_iter().flat_map(|changes| changes.known.iter().rev())
    }

    /// Returns the documents that are assigned to gateways or are their rollback targets.
    pub fn gateway_documents(&self, rollouts: &Rollouts) -> impl Iterator<Item = TargetDigest> {
        let assignments = rollouts.assigned().filter_map(|gateway| rollouts.assignment(gateway));
        let previous = rollouts.assigned().flat_map(|gateway| self.previous(gateway));
        assignments.flat_map(|assigned| assigned.stack.documents()).chain(previous.filter_map(|(_, document)| document))
    }

    /// Returns, for each layer, the last document that the gateway ran successfully before its current one. `None`
    /// means that it had no such layer. The layer that has changed last comes first.
    pub fn previous(&self, gateway: &GatewayName) -> Vec<(Layer, Option<TargetDigest>)> {
        let changes: Vec<&Change> = self.changes(gateway).collect();
        let Some((newest, earlier)) = changes.split_first() else { return Vec::new() };
        let current = &newest.target;
        let mut good_stacks: Vec<&Stack> =
            earlier.iter().filter(|change| change.is_good()).map(|change| &change.target).collect();
        // Before its first assignment, the gateway ran its local configuration. That counts only if no change between
        // them was dropped.
        let local = Stack::default();
        if self.gateways.get(gateway).is_some_and(|changes| !changes.is_truncated) {
            good_stacks.push(&local);
        }
        // The stacks are newest first, so the first one that differs in a layer has that layer's previous document.
        let mut found: Vec<(Layer, Option<TargetDigest>)> = Vec::new();
        for before in good_stacks {
            let layers_of_both = current.layers().iter().rev().chain(before.layers());
            for (layer, _) in layers_of_both {
                let is_found = found.iter().any(|(listed, _)| listed == layer);
                if !is_found && before.get(layer) != current.get(layer) {
                    found.push((layer.clone(), before.get(layer)));
                }
            }
        }
        found
    }
}

impl Changes {
    /// Appends a change to the gateway's list. When the list is full, duplicate configurations are evicted first.
    ///
    /// This keeps older configurations available for rollback. Model assignments cause such duplicates.
    fn push(&mut self, change: Change) {
        if self.known.len() >= CHANGES_MAX {
            let duplicate = (0..self.known.len()).find(|index| self.is_repeated_later(*index));
            self.is_truncated |= duplicate.is_none();
            self.known.remove(duplicate.unwrap_or(0));
        }
        self.known.push_back(change);
    }

    /// Returns whether a newer change has the same stack, and serves a rollback at least as well.
    fn is_repeated_later(&self, index: usize) -> bool {
        let old = &self.known[index];
        self.known.iter().skip(index + 1).any(|new| new.target == old.target && (new.is_good() || !old.is_good()))
    }
}

impl Change {
    /// Returns whether a rollback can return to this assignment: it succeeded on the gateway, and its rollout was not
    /// aborted.
    fn is_good(&self) -> bool {
        !self.reverted && matches!(self.outcome, Some((Verdict::Success, ..)))
    }
}

impl LogEntry {
    fn of(event: &Event, result: &Result<Vec<GatewayName>, EventRejection>, index: u64) -> Self {
        let by = match &event.by {
            Author::Controller { term, name } => format!("controller {name} ({term})"),
            Author::Operator { name } => name.clone(),
        };
        let rejection = result.as_ref().err().map(ToString::to_string);
        let is_automatic = matches!(event.by, Author::Controller { .. });
        let mut line = Self { index, at_ms: event.at_ms, by, is_automatic, rejection, ..Self::default() };
        line.describe(&event.what);
        line
    }

    fn describe(&mut self, event: &EventKind) {
        self.what = Cow::Borrowed(event.name());
        self.rollout = event.rollout().cloned();
        match event {
            EventKind::Created { revision, model: None, reason, .. } => {
                self.target = revision.only_document();
                self.reason.clone_from(reason);
            }
            EventKind::Created { model: Some(model), reason, .. } => self.reason = describe_model(model, reason),
            EventKind::Assigned { target, .. } => self.target = target.documents().last(),
            EventKind::Advanced { wave, .. } | EventKind::Approved { wave, .. } | EventKind::Passed { wave, .. } => {
                self.wave = Some(*wave);
            }
            EventKind::ModelAssigned { model, reason, .. } => self.reason = describe_model(model, reason),
            EventKind::Paused { reason, .. } | EventKind::Aborted { reason, .. } => self.reason.clone_from(reason),
            _ => {}
        }
        if let EventKind::Enrolled { gateways, .. }
        | EventKind::Absent { gateways, .. }
        | EventKind::Departed { gateways }
        | EventKind::Assigned { gateways, .. }
        | EventKind::ModelAssigned { gateways, .. } = event
        {
            self.gateways = gateways.len();
            self.named = gateways.iter().take(NAMED_MAX).cloned().collect();
        }
    }
}

fn describe_model(model: &ModelAssignment, reason: &str) -> String {
    let colon = if reason.is_empty() { "" } else { ": " };
    format!("{} version {} {}{colon}{reason}", model.name, model.version, model.mode.text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::rollout::{Audience, RolloutPlan};
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::artifact::{self, Mode};

    #[derive(Default)]
    struct Log {
        rollouts: Rollouts,
        recent: RecentChanges,
    }

    fn press() -> GatewayName {
        GatewayName::from("press-7")
    }

    fn document(n: u8) -> Option<TargetDigest> {
        Some(TargetDigest([n; 32]))
    }

    impl Log {
        fn request(&mut self, what: EventKind) {
            let event = Event { at_ms: 1, by: Author::Operator { name: "ada".into() }, what, based_on: None };
            let result = self.rollouts.apply(&event);
            self.recent.apply(&event, &result, &self.rollouts);
            result.unwrap();
        }

        /// Reports success for the gateway's current assignment.
        fn runs(&mut self) {
            let number = self.rollouts.assignment(&press()).unwrap().number;
            let verdict = Verdict::Success;
            let reason = String::new();
            let report = GatewayVerdict { gateway: press(), number, model: None, verdict, code: String::new(), reason };
            self.request(EventKind::Reported { reports: vec![report] });
        }

        fn give(&mut self, n: u8) {
            self.request(EventKind::Assigned { gateways: vec![press()], target: document(n).into() });
            self.runs();
        }
    }

    #[test]
    fn rollback_skips_documents_of_aborted_rollouts() {
        let mut log = Log::default();
        let id = RolloutId::from("third");
        log.give(1);
        log.give(2);
        let reason = String::new();
        let audience = Audience::default();
        let plan = RolloutPlan::default();
        let rollout = id.clone();
        let target = document(3);
        log.request(EventKind::Created {
            rollout,
            revision: target.into(),
            model: None,
            plan,
            reason,
            audience,
            rollback: false,
        });
        log.request(EventKind::Enrolled { rollout: id.clone(), gateways: vec![press()] });
        log.request(EventKind::Started { rollout: id.clone() });
        log.runs();
        assert_eq!(log.recent.previous(&press()), [(Layer::Fleet, document(2))]);
        // The document succeeded on this gateway but failed on others.
        log.request(EventKind::Aborted { rollout: id, reason: String::new() });
        log.runs();
        assert_eq!(log.recent.previous(&press()), [(Layer::Fleet, document(1))]);
    }

    #[test]
    fn recent_changes_keep_previous_document_despite_many_model_assignments() {
        let mut log = Log::default();
        for (now, before) in [(1, None), (2, document(1))] {
            log.give(now);
            for version in 1..=2 * CHANGES_MAX as u64 {
                let name = ModelName::parse("press").unwrap();
                let digest = artifact::Sha256Digest::of(b"");
                let model = ModelAssignment { name, version, digest, mode: Mode::Active };
                log.request(EventKind::ModelAssigned { gateways: vec![press()], model, reason: String::new() });
                log.runs();
            }
            assert_eq!(log.recent.previous(&press()), [(Layer::Fleet, before)], "document {now}");
        }
    }
}
