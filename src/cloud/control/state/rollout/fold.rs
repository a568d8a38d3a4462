//! Computes the rollout state by applying the log's events in order. `[pure]`
//!
//! The parent module explains waves, soaks and leadership. The handler of each event returns the gateways that need to
//! be sent their assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::event::{Audience, Author, Event, EventKind, GatewayName, GatewayVerdict, RolloutId};
use super::event_rejection::EventRejection;
use super::gateway::{AssignmentCause, Gateway, GatewayTarget};
use super::query::TargetSlot;
use super::waves::{Rollout, RolloutTarget};
use super::{
    ACTIVE_MAX, DRAFTS_MAX, GATEWAYS_MAX, MEMBERS_MAX, ROLLBACKS_MAX, ROLLOUTS_MAX, STANDING_MAX, Stack, TERM_NUMBERS,
    UnixMs,
};
use crate::state::formats::{convert_values, log_snapshot as format};
use tidegate_api::rollouts::Stage;
use tidegate_config::layers::Labels;
use tidegate_fleet::artifact::ModelAssignment;

/// The state of all rollouts and assignments, derived only from the rollout log.
#[derive(Clone, Debug, Default)]
pub struct Rollouts {
    /// Number of rollout log events read so far.
    ///
    /// Updates sent to gateways use this value as their sequence number.
    pub(super) index: u64,
    /// The ID recorded in the first event of the rollout log, or `None` if that event is missing.
    pub(super) log: Option<String>,
    /// The term of the control plane in which the log was last continued.
    moved_in: u64,
    /// Time of the latest event, on its author's clock.
    at_ms: UnixMs,
    /// The term of the current leader, or 0 before the first.
    pub(super) term: u64,
    pub(super) leader: String,
    /// Time of the leader's latest event, on the leader's clock.
    leader_ms: UnixMs,
    pub(super) rollouts: BTreeMap<RolloutId, Rollout>,
    pub(super) gateways: BTreeMap<GatewayName, Gateway>,
    /// Gateways that have not yet reported success or failure for the configuration currently assigned to them.
    pub(super) outstanding: BTreeSet<GatewayName>,
}

impl Rollouts {
    /// Applies the next event of the rollout log. Returns the gateways that need to be sent an update.
    ///
    /// These are the gateways whose assignment changed, and those that reported on an older one.
    pub fn apply(&mut self, event: &Event) -> Result<Vec<GatewayName>, EventRejection> {
        self.index = self.index.saturating_add(1);
        self.at_ms = event.at_ms;
        event.what.check()?;
        self.check_author(event)?;
        self.check_conflicts(event)?;
        let is_from_leader = self.is_from_leader(event);
        // `claim` sets the time itself, because it still needs that of the previous leader.
        if is_from_leader && !matches!(event.what, EventKind::Claimed) {
            self.leader_ms = self.leader_ms.max(event.at_ms);
        }
        let done = self.dispatch(event);
        // Any event of the leader starts the soaks that are due, even if `dispatch` has rejected it.
        if is_from_leader {
            let now_ms = self.leader_ms;
            for rollout in self.rollouts.values_mut().filter(|rollout| rollout.stage == Stage::Running) {
                rollout.on_leader_event(now_ms);
            }
        }
        done
    }

    fn dispatch(&mut self, event: &Event) -> Result<Vec<GatewayName>, EventRejection> {
        match &event.what {
            EventKind::Begun { id } => self.start_log(id),
            EventKind::Moved { term } => Ok(self.move_to(*term)),
            EventKind::Claimed => Ok(self.claim(event)),
            EventKind::Created { .. } => self.create(&event.what, event.at_ms),
            EventKind::Enrolled { rollout, gateways } => self.enroll(rollout, gateways),
            EventKind::Started { rollout } => self.start(rollout, event.based_on.is_some()),
            EventKind::Advanced { rollout, wave } => {
                self.check_ready(rollout, Some(*wave))?;
                Ok(self.start_wave(rollout, *wave))
            }
            EventKind::Approved { rollout, wave } => self.change(rollout, |rollout| rollout.approve(*wave)),
            EventKind::Passed { rollout, wave } => self.change(rollout, |rollout| rollout.pass(*wave)),
            EventKind::Paused { rollout, reason } => self.change(rollout, |rollout| rollout.pause(reason)),
            EventKind::Resumed { rollout } => {
                self.change(rollout, Rollout::resume)?;
                Ok(self.expose(rollout))
            }
            EventKind::Retired { rollout, audience } => self.retire(rollout, audience),
            // This only checks that the soak is due. `apply` starts it.
            EventKind::Soaking { rollout } => self.change(rollout, |rollout| rollout.needs_soak_start()),
            EventKind::Aborted { rollout, reason } => self.abort(rollout, reason),
            EventKind::Completed { rollout } => {
                self.check_ready(rollout, None)?;
                self.complete(rollout)
            }
            EventKind::Reported { reports } => Ok(self.report(reports)),
            EventKind::Absent { rollout, gateways } => self.change(rollout, |rollout| {
                for gateway in gateways {
                    rollout.mark_absent(gateway);
                }
                true
            }),
            EventKind::Departed { gateways } => Ok(self.remove_gateways(gateways)),
            EventKind::Assigned { gateways, target } => Ok(self.assign(gateways, target)),
            EventKind::Labeled { gateways, labels, groups } => Ok(self.label(gateways, labels, groups)),
            EventKind::ModelAssigned { gateways, model, .. } => Ok(self.assign_model(gateways, model)),
        }
    }

    fn check_author(&self, event: &Event) -> Result<(), EventRejection> {
        use EventKind::{
            Aborted, Absent, Advanced, Approved, Assigned, Begun, Claimed, Completed, Created, Departed, Enrolled,
            Labeled, ModelAssigned, Moved, Passed, Paused, Reported, Resumed, Retired, Soaking, Started,
        };
        match (&event.by, &event.what) {
            // These events are valid from any author, leader or not.
            (_, Begun { .. } | Moved { .. } | Reported { .. } | Enrolled { .. } | Labeled { .. } | Departed { .. }) => Ok(()),
            (Author::Controller { term, .. }, Claimed) if *term > self.term => Ok(()),
            (Author::Controller { term, name }, _) if *term != self.term || *name != self.leader => {
                Err(EventRejection::Fenced {
                    term: *term,
                    name: name.clone(),
                    leader_term: self.term,
                    leader_name: self.leader.clone(),
                })
            }
            (
                Author::Controller { .. },
                Advanced { .. }
                | Completed { .. }
                | Soaking { .. }
                | Absent { .. }
                | Aborted { .. }
                | Paused { .. }
                // The leader reassigns a document that a gateway has lost, and follows its groups and labels.
                | Assigned { .. },
            ) => Ok(()),
            (
                Author::Operator { .. },
                Created { .. }
                | Started { .. }
                | Approved { .. }
                | Passed { .. }
                | Paused { .. }
                | Resumed { .. }
                | Retired { .. }
                | Aborted { .. }
                | Assigned { .. }
                | ModelAssigned { .. },
            ) => Ok(()),
            _ => Err(EventRejection::Author),
        }
    }

    fn start_log(&mut self, id: &str) -> Result<Vec<GatewayName>, EventRejection> {
        if self.index != 1 {
            return Err(EventRejection::AlreadyStarted);
        }
        self.log = Some(id.to_owned());
        Ok(Vec::new())
    }

    /// Returns the term of the control plane in which the log was last continued.
    pub fn moved_in(&self) -> u64 {
        self.moved_in
    }

    fn move_to(&mut self, term: u64) -> Vec<GatewayName> {
        if term != self.moved_in {
            self.moved_in = term;
            // A log that was restored into new clusters has higher numbers than its term gives it.
            self.index = term.max(self.index / TERM_NUMBERS + 1).saturating_mul(TERM_NUMBERS);
        }
        Vec::new()
    }

    fn is_from_leader(&self, event: &Event) -> bool {
        let Author::Controller { term, name } = &event.by else { return false };
        matches!(event.what, EventKind::Claimed) || (*term > 0 && *term == self.term && *name == self.leader)
    }

    fn claim(&mut self, event: &Event) -> Vec<GatewayName> {
        if let Author::Controller { term, name } = &event.by {
            let before_ms = std::mem::replace(&mut self.leader_ms, event.at_ms);
            for rollout in self.rollouts.values_mut() {
                rollout.on_leader_change(before_ms);
                // There may have been no leader for a while, so restart the expiry period of all drafts.
                if rollout.stage == Stage::Draft {
                    rollout.created_ms = event.at_ms;
                }
            }
            self.term = *term;
            self.leader = name.clone();
        }
        Vec::new()
    }

    fn create(&mut self, event: &EventKind, at_ms: UnixMs) -> Result<Vec<GatewayName>, EventRejection> {
        let EventKind::Created { rollout: id, revision, model, plan, reason, audience, rollback } = event else {
            return Ok(Vec::new());
        };
        let delivers = match model {
            Some(model) => RolloutTarget::Model(Arc::new(model.clone())),
            None => RolloutTarget::Document(Arc::new(revision.clone())),
        };
        let mut new = Rollout::new(id.clone(), self.index, delivers, plan.clone());
        new.reason = reason.clone();
        new.audience = audience.clone();
        new.rollback = *rollback;
        // The leader may have been silent for days. Using only its last timestamp would expire the draft immediately.
        new.created_ms = self.leader_ms.max(at_ms);
        if let Some(known) = self.rollouts.get(id) {
            let content = |rollout: &Rollout| {
                (rollout.target.clone(), rollout.plan.clone(), rollout.audience.clone(), rollout.rollback)
            };
            let is_same = content(known) == content(&new);
            return Err(if is_same { EventRejection::Stage(id.clone()) } else { EventRejection::Exists(id.clone()) });
        }
        let drafts = || self.rollouts.iter().filter(|(_, rollout)| rollout.stage == Stage::Draft);
        if drafts().count() >= DRAFTS_MAX
            && let Some(oldest) = drafts().min_by_key(|(_, rollout)| rollout.created).map(|(id, _)| id.clone())
        {
            self.abort(&oldest, "the limit of drafts was reached, and this was the oldest")?;
        }
        if self.rollouts.len() >= ROLLOUTS_MAX {
            self.drop_oldest();
        }
        self.rollouts.insert(id.clone(), new);
        Ok(Vec::new())
    }

    /// Drops one finished rollout, the oldest of the first kind that exists:
    /// 1. a rollout that is not standing (see [`is_standing`]),
    /// 2. a standing rollout that is retired or replaced,
    /// 3. at [`STANDING_MAX`], any standing rollout.
    fn drop_oldest(&mut self) {
        let mut finished: Vec<_> = self.rollouts.iter().filter(|(_, rollout)| !rollout.stage.is_active()).collect();
        finished.sort_by_key(|(_, rollout)| rollout.created);
        let is_full = self.rollouts.len() >= STANDING_MAX;
        let oldest = finished
            .iter()
            .find(|(_, rollout)| !is_standing(rollout))
            .or_else(|| finished.iter().find(|(_, rollout)| rollout.retired.all || self.is_replaced(rollout)))
            .or(finished.first().filter(|_| is_full))
            .map(|(id, _)| (*id).clone());
        if let Some(id) = oldest {
            self.rollouts.remove(&id);
        }
    }

    /// Returns whether a newer standing rollout sets the same layer or model for the same gateways.
    fn is_replaced(&self, old: &Rollout) -> bool {
        self.rollouts.values().any(|new| {
            let is_same = new.audience == old.audience && TargetSlot::of(new) == TargetSlot::of(old);
            new.created > old.created && is_standing(new) && new.retired.is_empty() && is_same
        })
    }

    /// Checks that another rollout may start. Rollbacks have a separate limit.
    pub fn check_capacity(&self, rollback: bool) -> Result<(), EventRejection> {
        let max = if rollback { ROLLBACKS_MAX } else { ACTIVE_MAX };
        let running =
            self.rollouts.values().filter(|rollout| rollout.stage == Stage::Running && rollout.rollback == rollback);
        if running.count() < max { Ok(()) } else { Err(EventRejection::TooMany(max)) }
    }

    fn enroll(&mut self, id: &RolloutId, gateways: &[GatewayName]) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get_mut(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        match rollout.stage {
            Stage::Draft | Stage::Running => {}
            Stage::Completed => return Ok(self.join_completed(id, gateways)),
            Stage::Aborted { .. } => return Err(EventRejection::Stage(id.clone())),
        }
        for name in gateways {
            let is_fleet_full = !self.gateways.contains_key(name) && self.gateways.len() >= GATEWAYS_MAX;
            if is_fleet_full || rollout.member_count() >= MEMBERS_MAX {
                rollout.skipped += 1;
                continue;
            }
            let gateway = self.gateways.entry(name.clone()).or_default();
            match &gateway.rollout {
                // The gateway has no room for another model.
                None if rollout.target.for_gateway(name, gateway).is_none() => rollout.skipped += 1,
                None => {
                    gateway.rollout = Some(id.clone());
                    rollout.enroll(name);
                }
                Some(other) if other != id => rollout.skipped += 1,
                Some(_) => {}
            }
        }
        Ok(self.expose(id))
    }

    /// Assigns a completed rollout's document or model to gateways that appeared after it finished.
    fn join_completed(&mut self, id: &RolloutId, gateways: &[GatewayName]) -> Vec<GatewayName> {
        let standing = self.rollouts.get(id).map(|rollout| (rollout.created, rollout.target.clone()));
        let Some((created, delivers)) = standing else { return Vec::new() };
        let mut changed = Vec::new();
        for name in gateways {
            if !self.has_room_for(name) {
                continue;
            }
            let gateway = self.gateways.entry(name.clone()).or_default();
            if gateway.rollout.is_none()
                && gateway.last_assigned(&delivers) < created
                && let Some(target) = delivers.for_gateway(name, gateway)
            {
                self.set(name, target, Some(id), AssignmentCause::Update { since: created });
                changed.push(name.clone());
            }
        }
        changed
    }

    fn start(&mut self, id: &RolloutId, is_revision: bool) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        if rollout.stage != Stage::Draft {
            return Err(EventRejection::Stage(id.clone()));
        }
        // Only the first wave needs members. Later waves start even if all gateways were removed, so that the
        // controller's decision takes effect.
        if rollout.member_count() == 0 {
            // A revision may change only what gateways get that have yet to join.
            let is_for_later = (is_revision || rollout.target.is_whole_fleet()) && rollout.audience.all;
            return if is_for_later { self.complete(id) } else { Err(EventRejection::Empty(id.clone())) };
        }
        self.check_capacity(rollout.rollback)?;
        Ok(self.start_wave(id, 0))
    }

    fn start_wave(&mut self, id: &RolloutId, wave: usize) -> Vec<GatewayName> {
        if let Some(rollout) = self.rollouts.get_mut(id) {
            rollout.start_wave(wave);
        }
        self.expose(id)
    }

    /// Checks that the rollout may advance to `wave`, or complete if `wave` is `None`.
    fn check_ready(&self, id: &RolloutId, wave: Option<usize>) -> Result<(), EventRejection> {
        let rollout = self.rollouts.get(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        if rollout.stage != Stage::Running || rollout.next_wave().map(|(next, _)| next) != wave {
            return Err(EventRejection::Stage(id.clone()));
        }
        let soaked = rollout.soaked_at_ms().is_some_and(|due| due <= self.leader_ms);
        if rollout.can_advance() && soaked { Ok(()) } else { Err(EventRejection::NotYet(id.clone())) }
    }

    /// Applies `change` to an active rollout. The event is rejected if `change` returns `false`, meaning that nothing
    /// changed.
    fn change(
        &mut self,
        id: &RolloutId,
        change: impl FnOnce(&mut Rollout) -> bool,
    ) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get_mut(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        if !rollout.stage.is_active() || !change(rollout) {
            return Err(EventRejection::Stage(id.clone()));
        }
        rollout.update_soak();
        Ok(Vec::new())
    }

    /// Assigns the rollout's target to the members that its wave now allows, and returns them.
    fn expose(&mut self, id: &RolloutId) -> Vec<GatewayName> {
        let Some(rollout) = self.rollouts.get_mut(id) else { return Vec::new() };
        let exposed = rollout.expose(self.index);
        rollout.update_soak();
        let delivers = rollout.target.clone();
        let created = rollout.created;
        for name in &exposed {
            // The gateway had capacity for the model at enrollment, and members get no other assignments.
            let target = self.gateways.get(name).and_then(|gateway| delivers.for_gateway(name, gateway));
            if let Some(target) = target {
                self.set(name, target, Some(id), AssignmentCause::Update { since: created });
            }
        }
        exposed
    }

    fn abort(&mut self, id: &RolloutId, reason: &str) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get_mut(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        if !rollout.stage.is_active() {
            return Err(EventRejection::Stage(id.clone()));
        }
        let (members, exposed) = rollout.end(Stage::Aborted { reason: reason.to_owned() });
        let delivers = rollout.target.clone();
        self.release(&members);
        for name in &exposed {
            let Some(gateway) = self.gateways.get_mut(name) else { continue };
            let previous = match &delivers {
                RolloutTarget::Document(..) => Some(gateway.revert_document()),
                RolloutTarget::Model(model) => gateway.revert_model(&model.name),
            };
            if let Some(previous) = previous {
                self.set(name, previous, Some(id), AssignmentCause::Revert);
            }
        }
        Ok(exposed)
    }

    fn complete(&mut self, id: &RolloutId) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get_mut(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        let (members, _) = rollout.end(Stage::Completed);
        self.release(&members);
        Ok(Vec::new())
    }

    fn retire(&mut self, id: &RolloutId, audience: &Audience) -> Result<Vec<GatewayName>, EventRejection> {
        let rollout = self.rollouts.get_mut(id).ok_or_else(|| EventRejection::Unknown(id.clone()))?;
        if rollout.retire(audience) { Ok(Vec::new()) } else { Err(EventRejection::Stage(id.clone())) }
    }

    /// Lets the members of an ended rollout join other rollouts.
    fn release(&mut self, members: &[GatewayName]) {
        for name in members {
            if let Some(gateway) = self.gateways.get_mut(name) {
                gateway.rollout = None;
            }
        }
    }

    /// Records verdicts. Returns the gateways that have reported on an outdated assignment, and those that take the
    /// place of a skipped member.
    fn report(&mut self, reports: &[GatewayVerdict]) -> Vec<GatewayName> {
        let mut to_send = Vec::new();
        let mut vacant = BTreeSet::new();
        let mut affected = BTreeSet::new();
        for report in reports {
            let Some(gateway) = self.gateways.get_mut(&report.gateway) else { continue };
            gateway.record(report);
            if report.model.is_some() {
                // A model verdict does not affect `outstanding`: only the verdict on the document shows that the
                // gateway has processed the assignment.
            } else if report.number == gateway.number {
                self.outstanding.remove(&report.gateway);
            } else if report.number < gateway.number {
                to_send.push(report.gateway.clone());
            }
            if let Some(rollout) = gateway.rollout.as_ref().and_then(|id| self.rollouts.get_mut(id)) {
                if rollout.skip_if_newer(report) {
                    vacant.extend(gateway.rollout.take());
                } else {
                    rollout.report(report);
                    affected.extend(gateway.rollout.clone());
                }
            }
        }
        for id in &vacant {
            to_send.extend(self.expose(id));
        }
        self.update_soaks(&affected);
        to_send
    }

    fn update_soaks(&mut self, ids: &BTreeSet<RolloutId>) {
        for id in ids {
            if let Some(rollout) = self.rollouts.get_mut(id) {
                rollout.update_soak();
            }
        }
    }

    fn remove_gateways(&mut self, gateways: &[GatewayName]) -> Vec<GatewayName> {
        let mut affected = BTreeSet::new();
        for name in gateways {
            self.outstanding.remove(name);
            let Some(id) = self.gateways.remove(name).and_then(|gateway| gateway.rollout) else { continue };
            if let Some(rollout) = self.rollouts.get_mut(&id) {
                rollout.remove_gateway(name);
                affected.insert(id);
            }
        }
        self.update_soaks(&affected);
        Vec::new()
    }

    fn assign(&mut self, gateways: &[GatewayName], target: &Stack) -> Vec<GatewayName> {
        // The stack counts as older than the rollouts that these gateways may still have to join.
        let open =
            self.active().filter(|(_, rollout)| rollout.target.model().is_none() && !rollout.audience.is_empty());
        let since = open.map(|(_, rollout)| rollout.created.saturating_sub(1)).min().unwrap_or(self.index);
        let mut changed = Vec::new();
        for name in gateways {
            if self.has_room_for(name) && self.gateways.entry(name.clone()).or_default().rollout.is_none() {
                self.set(name, GatewayTarget::Stack(target.clone()), None, AssignmentCause::Update { since });
                changed.push(name.clone());
            }
        }
        changed
    }

    fn label(&mut self, gateways: &[GatewayName], labels: &Labels, groups: &[String]) -> Vec<GatewayName> {
        for name in gateways {
            if self.has_room_for(name) {
                let gateway = self.gateways.entry(name.clone()).or_default();
                gateway.labels.clone_from(labels);
                gateway.groups = groups.to_vec();
            }
        }
        Vec::new()
    }

    fn assign_model(&mut self, gateways: &[GatewayName], model: &ModelAssignment) -> Vec<GatewayName> {
        let model = Arc::new(model.clone());
        let mut changed = Vec::new();
        for name in gateways {
            if !self.has_room_for(name) {
                continue;
            }
            let gateway = self.gateways.entry(name.clone()).or_default();
            if gateway.rollout.is_none()
                && let Some(target) = gateway.with(&model)
            {
                let origin = gateway.origin.clone();
                self.set(name, target, origin.as_ref(), AssignmentCause::Update { since: self.index });
                changed.push(name.clone());
            }
        }
        changed
    }

    fn has_room_for(&self, name: &GatewayName) -> bool {
        self.gateways.len() < GATEWAYS_MAX || self.gateways.contains_key(name)
    }

    /// Assigns `target` under the number of the current event. `origin` is the rollout that it is credited to.
    fn set(&mut self, name: &GatewayName, target: GatewayTarget, origin: Option<&RolloutId>, cause: AssignmentCause) {
        if let Some(gateway) = self.gateways.get_mut(name) {
            if !matches!(target, GatewayTarget::Model(..)) {
                gateway.document_origin = origin.cloned();
            }
            gateway.assign(self.index, self.at_ms, target, cause);
            gateway.origin = origin.cloned();
            self.outstanding.insert(name.clone());
        }
    }
}

/// Returns whether `rollout` is completed and has an audience, so that gateways that appear later get its target.
fn is_standing(rollout: &Rollout) -> bool {
    rollout.stage == Stage::Completed && !rollout.audience.is_empty()
}

impl From<Rollouts> for format::Rollouts {
    fn from(state: Rollouts) -> Self {
        Self {
            index: state.index,
            log: state.log,
            moved_in: state.moved_in,
            at_ms: state.at_ms,
            term: state.term,
            leader: state.leader,
            leader_ms: state.leader_ms,
            rollouts: convert_values(state.rollouts),
            gateways: convert_values(state.gateways),
            outstanding: state.outstanding.into_iter().collect(),
        }
    }
}

impl From<format::Rollouts> for Rollouts {
    fn from(saved: format::Rollouts) -> Self {
        Self {
            index: saved.index,
            log: saved.log,
            moved_in: saved.moved_in,
            at_ms: saved.at_ms,
            term: saved.term,
            leader: saved.leader,
            leader_ms: saved.leader_ms,
            rollouts: convert_values(saved.rollouts),
            gateways: convert_values(saved.gateways),
            outstanding: saved.outstanding.into_iter().collect(),
        }
    }
}
