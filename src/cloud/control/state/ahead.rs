//! Finds gateways that are *ahead*: they report an assignment or a part that this cloud does not know. `[pure]`
//!
//! This follows a restore, a lost rollout log or a stolen key. A report can also be forged, so it never changes a
//! number of the cloud. The operator decides, and starts a new epoch.

use super::ControlState;
use super::artifact;
use super::reports::{ReportedModel, ReportedState};
use super::rollout::{GatewayName, Revision};
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::assignment_number::{AssignmentNumber, NEW_EPOCH, REPLACE_UNKNOWN};

/// Time before an unknown assignment counts. Its report can be read before its event, which is in another topic.
const GRACE_MS: u64 = 3_000;

/// The comparison that shows whether a gateway is ahead.
pub struct AheadCheck<'s> {
    pub(super) state: &'s ControlState,
}

impl AheadCheck<'_> {
    pub fn is_ahead(&self, gateway: &GatewayName, now_ms: u64) -> bool {
        self.has_unknown_assignment(gateway, now_ms)
            || self.has_unassigned_document(gateway)
            || self.runs_forgotten_change(gateway) && self.is_past_grace(gateway, now_ms)
            || !self.state.parts(gateway).ahead().is_empty()
    }

    /// Returns whether `gateway` runs documents, a model or a release that a restore has made this cloud forget.
    pub fn runs_forgotten_change(&self, gateway: &GatewayName) -> bool {
        self.runs_forgotten_document(gateway) || !self.forgotten_models(gateway).is_empty()
    }

    /// Returns whether `gateway` runs documents of this epoch that the log has not assigned to it. The next assignment
    /// would remove them, although nobody knows what they say.
    fn runs_forgotten_document(&self, gateway: &GatewayName) -> bool {
        let Some(reported) = self.state.fleet.get(gateway) else { return false };
        let running = reported.committed;
        if running.epoch != self.state.documents.trust().epoch() {
            return false;
        }
        let Some(assigned) = self.state.rollouts.assignment(gateway) else { return running.sha256.is_some() };
        // A later assignment may also have removed all documents, as the abort of the first rollout does.
        let is_unknown =
            running.number > assigned.number || (running.number == assigned.number && running.sha256.is_some());
        is_unknown && running.sha256 != assigned.target.map(artifact)
    }

    /// Returns the models and releases that `gateway` has put into effect in this epoch, but not by this log.
    fn forgotten_models(&self, gateway: &GatewayName) -> Vec<&ReportedModel> {
        let Some(reported) = self.state.fleet.get(gateway) else { return Vec::new() };
        let assigned = self.state.rollouts.assignment(gateway);
        let is_forgotten = |result: &&ReportedModel| {
            let AssignmentNumber { epoch, n } = result.number();
            let is_known = assigned.as_ref().is_some_and(|known| n < known.number || result.is_among(&known.models));
            epoch == self.state.documents.trust().epoch() && result.mode().is_some() && !is_known
        };
        reported.model_results.iter().filter(is_forgotten).collect()
    }

    /// Returns whether the next assignment, with this `revision`, would replace forgotten documents.
    fn would_replace_documents(&self, gateway: &GatewayName, revision: Option<&Revision>) -> bool {
        let running = self.state.fleet.get(gateway).and_then(|reported| reported.committed.sha256);
        self.runs_forgotten_document(gateway)
            && revision.is_none_or(|revision| {
                let logged = self.state.rollouts.next_stack(gateway, revision);
                running != revision.apply(logged, gateway, self.state.members.groups(gateway)).digest().map(artifact)
            })
    }

    /// Returns whether the next assignment, with this `model`, would replace a forgotten one. A gateway keeps the
    /// models that an assignment does not name.
    fn would_replace_model(&self, gateway: &GatewayName, model: Option<&ModelAssignment>) -> bool {
        let mut next = self.state.rollouts.assignment(gateway).map(|assigned| assigned.models).unwrap_or_default();
        next.extend(model.cloned());
        let mut forgotten = self.forgotten_models(gateway).into_iter();
        forgotten.any(|running| next.iter().any(|model| model.name == running.name) && !running.is_among(&next))
    }

    /// Returns the reason and the remedy if a `revision` or a `model` would undo a forgotten change on any of
    /// `gateways`.
    pub fn obstacle<'n>(
        &self,
        gateways: impl IntoIterator<Item = &'n GatewayName>,
        revision: Option<&Revision>,
        model: Option<&ModelAssignment>,
    ) -> Option<String> {
        let mut found = gateways.into_iter().filter(|gateway| {
            self.would_replace_documents(gateway, revision) || self.would_replace_model(gateway, model)
        });
        let id = found.next()?;
        let first = self.state.members.name_of(id);
        let subject = match found.count() {
            0 => format!("{first} runs"),
            others => format!("{first} and {others} more gateways run"),
        };
        Some(format!(
            "{subject} documents, models or releases that this server does not know, as after a restore, and this \
             change would remove them; save what \"tidegate config show --gateway {id}\" says, {NEW_EPOCH}, and \
             repeat the pushes and rollouts that were lost"
        ))
    }

    /// Returns whether `gateway` rejects this cloud's changes until a new epoch. Otherwise the next change reaches it.
    pub fn needs_epoch(&self, gateway: &GatewayName, now_ms: u64) -> bool {
        // A list of an earlier epoch does not block this cloud's lists, because any number of a later epoch is higher.
        self.has_unknown_assignment(gateway, now_ms)
            || self.runs_forgotten_change(gateway) && self.is_past_grace(gateway, now_ms)
            || self.state.parts(gateway).ahead().iter().any(|stamp| stamp.epoch >= self.state.documents.trust().epoch())
    }

    /// Returns the problem and its remedy if any of `gateways` is ahead.
    pub fn problem<'n>(&self, gateways: impl Iterator<Item = &'n GatewayName>, now_ms: u64) -> Option<String> {
        let ahead: Vec<&GatewayName> = gateways.filter(|gateway| self.is_ahead(gateway, now_ms)).collect();
        let (first, others) = ahead.split_first()?;
        let subject = match others.len() {
            0 => format!("gateway {first} reports"),
            others => format!("{first} and {others} more gateways report"),
        };
        let remedy = if ahead.iter().any(|gateway| self.needs_epoch(gateway, now_ms)) {
            format!(
                "after a restore or a stolen key, {NEW_EPOCH} and repeat the changes that were lost, because gateways \
                 then go back to what this server has"
            )
        } else {
            REPLACE_UNKNOWN.to_owned()
        };
        Some(format!("{subject} changes that this server does not know; {remedy}"))
    }

    /// Returns whether `gateway` runs a document of an earlier epoch, which no assignment of this cloud replaces.
    fn has_unassigned_document(&self, gateway: &GatewayName) -> bool {
        let epoch = self.state.documents.trust().epoch();
        let committed = self.state.fleet.get(gateway).map(|reported| &reported.committed);
        committed.is_some_and(|running| running.sha256.is_some() && running.epoch < epoch)
            && self.state.rollouts.assignment(gateway).is_none()
    }

    fn is_past_grace(&self, gateway: &GatewayName, now_ms: u64) -> bool {
        let since_ms =
            |reported: &ReportedState| reported.accepted.map_or(reported.last_seen_ms, |(_, since_ms)| since_ms);
        self.state.fleet.get(gateway).is_some_and(|reported| now_ms.abs_diff(since_ms(reported)) >= GRACE_MS)
    }

    /// Returns whether `gateway` has accepted an assignment that this cloud has not issued.
    ///
    /// An assignment's number is the epoch and the index of the event in the rollout log that made the assignment.
    fn has_unknown_assignment(&self, gateway: &GatewayName, now_ms: u64) -> bool {
        let Some(reported) = self.state.fleet.get(gateway).filter(|_| self.is_past_grace(gateway, now_ms)) else {
            return false;
        };
        // Without a reported number, what the gateway runs or decided on is a lower bound for what it accepted.
        let accepted_by_gateway = reported.accepted.map_or_else(|| reported.number(), |(number, _)| number);
        let epoch = self.state.documents.trust().epoch();
        let Some(assignment) = self.state.rollouts.assignment(gateway) else {
            let end_of_log = AssignmentNumber::new(epoch, self.state.rollouts.index());
            return accepted_by_gateway > end_of_log;
        };
        let issued_by_cloud = AssignmentNumber::new(epoch, assignment.number);
        // A rollout that a restore has set back gives the same content again. The next assignment has a higher number.
        if reported.has_content_of(&assignment)
            && reported.committed.assignment_number() == accepted_by_gateway
            && accepted_by_gateway <= AssignmentNumber::new(epoch, self.state.rollouts.index())
        {
            return false;
        }
        // After a restore, this cloud may have issued the same number again, for another document.
        let is_reused = reported.has_other_document(issued_by_cloud, assignment.target.map(artifact));
        // The leader ignores a success for another document, so an assignment that is stuck this way stays outstanding.
        // Once the log has the gateway's success or failure, the assignment is settled and a mismatch no longer counts.
        accepted_by_gateway > issued_by_cloud || (is_reused && self.state.rollouts.is_outstanding(gateway))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::reports::LogContext;
    use crate::state::rollout::{Author, Event, EventKind, TargetDigest};
    use tidegate_fleet::artifact::TrustBundle;

    #[derive(Default)]
    struct Site(ControlState);

    impl Site {
        fn assign(&mut self, gateway: &str, target: Option<TargetDigest>) {
            let what = EventKind::Assigned { gateways: vec![gateway.into()], target: target.into() };
            let event = Event { at_ms: 1, by: Author::Operator { name: "ada".into() }, what, based_on: None };
            self.0.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
        }

        fn says(&mut self, gateway: &str, accepted: &str, committed: u64) {
            let text = format!(
                r#"{{"gateway":"{gateway}","incarnation":"0","software":"1","committed":{{"number":{committed}}},{accepted}"what":"leaving"}}"#
            );
            self.0.fleet.apply(serde_json::from_str(&text).unwrap(), 0, LogContext::default()).unwrap();
        }

        fn start_epoch(&mut self, epoch: u64) {
            self.0.documents.set_bundle(&TrustBundle { version: epoch, epoch, ..TrustBundle::example() });
        }

        fn ahead(&self, now_ms: u64) -> Vec<&str> {
            let gateways = self.0.fleet.after(None).map(|(gateway, _)| gateway);
            gateways.filter(|gateway| self.0.ahead().is_ahead(gateway, now_ms)).map(GatewayName::as_str).collect()
        }
    }

    #[test]
    fn gateways_with_unknown_numbers_are_ahead_until_a_new_epoch() {
        let mut site = Site::default();
        site.assign("a", None);
        site.says("a", r#""accepted":{"number":1},"#, 1);
        site.says("b", r#""accepted":{"number":9007199254740991},"#, 0);
        site.says("c", "", 6);
        site.says("d", r#""accepted":{"epoch":2,"number":1},"#, 0);
        assert!(site.ahead(GRACE_MS - 1).is_empty());
        assert_eq!(site.ahead(GRACE_MS), ["b", "c", "d"]);
        let text = site.0.ahead().problem(site.0.fleet.after(None).map(|(gateway, _)| gateway), GRACE_MS).unwrap();
        assert!(text.starts_with("b and 2 more gateways") && text.contains(NEW_EPOCH), "{text}");
        site.start_epoch(3);
        assert!(site.ahead(GRACE_MS).is_empty());
    }

    #[test]
    fn gateway_stays_ahead_when_the_log_passes_its_number() {
        let mut site = Site::default();
        site.assign("b", None);
        site.says("b", r#""accepted":{"number":7},"#, 0);
        (0..9).for_each(|_| site.assign("other", None));
        assert_eq!(site.ahead(GRACE_MS), ["b"]);
        site.assign("b", None);
        assert!(site.ahead(GRACE_MS).is_empty());
    }

    #[test]
    fn gateway_with_the_same_number_for_another_document_is_ahead() {
        let mut site = Site::default();
        site.assign("b", Some(TargetDigest([7; 32])));
        site.says("b", r#""accepted":{"number":1},"#, 1);
        assert_eq!(site.ahead(GRACE_MS), ["b"]);
    }
}
