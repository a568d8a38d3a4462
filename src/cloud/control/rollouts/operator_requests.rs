//! Creates and steers rollouts for operators. Each request is validated, appended to the log and read back. All
//! requests are idempotent.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::document_checks::DocumentChecks;
use super::selection::{Presence, Selection, online_first, select_gateways, spare_ahead};
use super::staging::Staging;
use crate::coverage::layered::{LocalRulesChange, StackChanges};
use crate::state::membership::record::Profile;
use crate::state::reports::sanitize;
use crate::state::rollout::{
    Audience, BATCH_MAX, EventKind, EventRejection, GatewayName, MEMBERS_MAX, Progress, Revision, RolloutId, Stack,
    Stage,
};
use crate::state::staged::check_profiles;
use crate::state::target;
use crate::topics::{ControlTopics, DirectoriesTopic, Replica, RequestError, RolloutLog, Topic};
use tidegate_api::rollouts::{ACTIONS, RolloutActionRequest, RolloutRequest};
use tidegate_config::layers::{Layer, Place, Scope};
use tidegate_fleet::artifact::Sha256Digest;

/// Maximum number of gateways named in one request, equal to the maximum size of a rollout.
pub const NAMED_MAX: usize = MEMBERS_MAX;

/// The service that creates and steers rollouts.
pub struct RolloutRequests {
    replica: Arc<Replica>,
    log: Arc<RolloutLog>,
    checks: Arc<DocumentChecks>,
    staging: Staging,
    pub directories: Arc<DirectoriesTopic>,
}

impl RolloutRequests {
    pub fn new(topics: &ControlTopics, checks: Arc<DocumentChecks>) -> Self {
        Self {
            replica: topics.replica.clone(),
            log: topics.log.clone(),
            checks,
            staging: Staging::new(topics),
            directories: topics.directories.clone(),
        }
    }

    /// Creates a draft rollout, enrolls its gateways, and starts it if requested. Returns whether it is new, and any
    /// warnings.
    pub async fn create(&self, request: &RolloutRequest, by: &str) -> Result<(bool, Vec<String>), RequestError> {
        let last_revision = self.replica.with(|state| state.rollouts.last_revision());
        let based_on = request.is_revision().then(|| request.based_on.unwrap_or(last_revision));
        let (revision, mut selected) = self.resolve(request)?;
        let id = RolloutId::from(request.id.as_str());
        let mut labels = Vec::new();
        if request.model.is_none() {
            labels = self.checks.check_targets(&selected.gateways, &revision, &request.profiles).await?;
        }
        if !selected.replaced.is_empty() {
            let reason = format!("replaced by {id} before it had reached a gateway");
            for rollout in selected.replaced {
                // It may have ended meanwhile.
                let _ = self.log.append_as_operator(by, EventKind::Aborted { rollout, reason: reason.clone() }).await?;
            }
            (_, selected) = self.resolve(request)?;
        }
        let Selection { mut gateways, warnings, .. } = selected;
        if request.is_revision() {
            gateways = self.replica.with(|state| online_first(state, gateways, self.presence()));
        }
        // Only a request that the log has accepted may stage anything, or append labels.
        let is_new = self.draft(&id, request, revision, based_on, by).await?;
        match self.progress(&id).map(|progress| progress.stage) {
            Some(Stage::Draft) => {}
            Some(Stage::Running) => {
                self.append_all(labels, by).await?;
                self.enroll(&id, &gateways, by).await?;
                return Ok((is_new, warnings));
            }
            _ => return Ok((is_new, warnings)),
        }
        let filled = self.fill_draft(request, &gateways, based_on, by).await;
        if (request.start || is_new)
            && let Err(RequestError::Conflict(cause) | RequestError::Invalid(cause)) = &filled
        {
            // A concurrent change came first. Abort the draft, so that it does not keep its gateways busy.
            let reason = sanitize(format!("not started: {cause}"));
            let _ = self.log.append_as_operator(by, EventKind::Aborted { rollout: id, reason }).await;
        }
        filled.map(|()| (is_new, warnings))
    }

    /// Returns how the rollout of a document would change local rules.
    pub async fn local_rules_after(&self, request: &RolloutRequest) -> Result<Vec<LocalRulesChange>, RequestError> {
        let (revision, selected) = self.resolve(request)?;
        let mut changes = StackChanges::new();
        for gateway in selected.gateways {
            let stacks = self.replica.with(|state| {
                let next = state.layers().stack_after(&gateway, &revision, &request.profiles);
                Some((state.rollouts.standing_stack(&gateway), next.ok()?.stack))
            });
            if let Some(stacks) = stacks {
                changes.entry(stacks).or_default().push(gateway);
            }
        }
        self.checks.compare_rules(changes).await
    }

    /// Returns how the layers that go with `profile` would change the local rules of `gateway`.
    pub async fn local_rules_with(
        &self,
        gateway: &GatewayName,
        profile: &Profile,
    ) -> Result<Vec<LocalRulesChange>, RequestError> {
        self.replica.require_read(Topic::Log)?;
        let stacks = self
            .replica
            .with(|state| (state.rollouts.standing_stack(gateway), state.layers().stack_with(gateway, profile)));
        self.checks.compare_rules(StackChanges::from([(stacks, vec![gateway.clone()])])).await
    }

    /// Returns the local rules in the layers that gateways are assigned, as changes from no layers. A gateway reports
    /// them only once it runs them.
    pub async fn assigned_local_rules(&self) -> Result<Vec<LocalRulesChange>, RequestError> {
        self.replica.require_read(Topic::Log)?;
        let mut changes = StackChanges::new();
        self.replica.with(|state| {
            for gateway in state.rollouts.assigned() {
                let stacks = (Stack::default(), state.rollouts.standing_stack(gateway));
                changes.entry(stacks).or_default().push(gateway.clone());
            }
        });
        self.checks.compare_rules(changes).await
    }

    /// Checks `request`, and returns its documents and its gateways. Stores nothing.
    fn resolve(&self, request: &RolloutRequest) -> Result<(Revision, Selection), RequestError> {
        self.replica.require_read(Topic::Log)?;
        let revision = self.revision_of(request)?;
        check_rollout(request, &revision)?;
        let now_ms = self.replica.now_ms();
        let checked = self.replica.with(|state| check_profiles(&request.profiles, &state.members, now_ms));
        checked.map_err(RequestError::invalid)?;
        let id = RolloutId::from(request.id.as_str());
        let is_finished = self.progress(&id).is_some_and(|progress| !progress.stage.is_active());
        let selected = if is_finished { Selection::default() } else { self.resolve_gateways(request, &revision)? };
        let selected = self.replica.with(|state| spare_ahead(state, request, &revision, selected))?;
        self.check_audience(request, revision.layer())?;
        Ok((revision, selected))
    }

    /// Fails if a document of `request` is not stored, or not signed for its place.
    fn revision_of(&self, request: &RolloutRequest) -> Result<Revision, RequestError> {
        if request.revision.is_empty() && (!request.profiles.is_empty() || request.descriptions.is_some()) {
            return Err(RequestError::invalid("profiles and descriptions need a revision"));
        }
        if !request.is_revision() {
            let layer = request.document.map(|sha256| self.scope_of(sha256)).transpose()?.map(|scope| scope.layer);
            let layer = layer.or_else(|| request.layer.clone());
            return Ok(layer.map(|layer| Revision::Layer(layer, request.document.map(target))).unwrap_or_default());
        }
        let has_other_target = !request.gateways.is_empty() || !request.groups.is_empty() || !request.all;
        if has_other_target || request.document.is_some() || request.layer.is_some() {
            return Err(RequestError::invalid("revision needs all, and excludes document, layer, gateways and groups"));
        }
        let mut documents = BTreeMap::new();
        for (place, sha256) in &request.revision {
            if !Place::all_of(&self.scope_of(*sha256)?).contains(place) {
                return Err(RequestError::Invalid(format!("the document {sha256} is not signed for {place}")));
            }
            documents.insert(place.clone(), target(*sha256));
        }
        Ok(Revision::All(documents))
    }

    fn scope_of(&self, sha256: Sha256Digest) -> Result<Scope, RequestError> {
        self.replica.require_read(Topic::Documents)?;
        let scope = self.replica.with(|state| Some(state.documents.get(sha256)?.scope.clone()));
        scope.ok_or_else(|| {
            RequestError::NotFound(format!("there is no document {sha256}; upload it first (POST /v1/documents)"))
        })
    }

    /// Stages what belongs to a draft, enrolls its gateways, and starts it if requested.
    async fn fill_draft(
        &self,
        request: &RolloutRequest,
        gateways: &[GatewayName],
        based_on: Option<u64>,
        by: &str,
    ) -> Result<(), RequestError> {
        let id = RolloutId::from(request.id.as_str());
        if !request.revision.is_empty() {
            self.staging.stage(request, by).await?;
        }
        self.enroll(&id, gateways, by).await?;
        if request.start { self.start(&id, based_on, by).await } else { Ok(()) }
    }

    async fn enroll(&self, id: &RolloutId, gateways: &[GatewayName], by: &str) -> Result<(), RequestError> {
        let is_in = |gateway: &GatewayName| self.replica.with(|state| state.rollouts.rollout_of(gateway) == Some(id));
        let gateways: Vec<GatewayName> = gateways.iter().filter(|gateway| !is_in(gateway)).cloned().collect();
        let enrolled = |batch: &[GatewayName]| EventKind::Enrolled { rollout: id.clone(), gateways: batch.to_vec() };
        self.append_all(gateways.chunks(BATCH_MAX).map(enrolled).collect(), by).await
    }

    /// Starts a draft. A revision has `based_on`.
    async fn start(&self, id: &RolloutId, based_on: Option<u64>, by: &str) -> Result<(), RequestError> {
        let labels = self.check_draft(id).await?;
        self.append_all(labels, by).await?;
        // A revision that changes no gateway's layers is completed by its start.
        let is_completion = self.progress(id).is_some_and(|progress| progress.members == 0 && progress.held == 0);
        let _guard = if is_completion { Some(self.log.ending.lock().await) } else { None };
        if is_completion {
            self.staging.promote(id).await?;
        }
        let started = EventKind::Started { rollout: id.clone() };
        let result = self.log.append_based_on(by, started.clone(), based_on).await?;
        // A concurrent request may have done the same.
        if self.progress(id).is_some_and(|progress| is_repetition(&started, &progress)) {
            return Ok(());
        }
        Ok(result?)
    }

    async fn append_all(&self, events: Vec<EventKind>, by: &str) -> Result<(), RequestError> {
        for event in events {
            self.log.append_as_operator(by, event).await??;
        }
        Ok(())
    }

    /// Creates a draft rollout, unless an identical earlier request already did. Returns whether it is new.
    async fn draft(
        &self,
        id: &RolloutId,
        request: &RolloutRequest,
        revision: Revision,
        based_on: Option<u64>,
        by: &str,
    ) -> Result<bool, RequestError> {
        let is_same = self.replica.with(|state| {
            let known = state.rollouts.created(id)?;
            Some(
                known.revision.is_none_or(|known| *known == revision)
                    && known.model == request.model.as_ref()
                    && known.rollback == request.rollback
                    && *known.plan == request.plan
                    && *known.audience == request.audience(),
            )
        });
        match is_same {
            Some(true) => return Ok(false),
            Some(false) => return Err(EventRejection::Exists(id.clone()).into()),
            None => {}
        }
        match self.log.append_based_on(by, created_event(request, revision), based_on).await? {
            Ok(()) => Ok(true),
            // A concurrent request has created the same rollout.
            Err(EventRejection::Stage(_)) => Ok(false),
            Err(rejection) => Err(rejection.into()),
        }
    }

    /// Returns the gateways that a rollout request selects.
    ///
    /// A request to start immediately fails if it selects no gateways or too many rollouts are active. This check runs
    /// before anything is stored.
    fn resolve_gateways(&self, request: &RolloutRequest, revision: &Revision) -> Result<Selection, RequestError> {
        if !request.audience().is_empty() {
            self.replica.require_read(Topic::Reports)?;
        }
        self.replica.with(|state| select_gateways(state, request, revision, self.presence()))
    }

    /// Checks that a rollout changes the layer of a group or a gateway only there.
    fn check_audience(&self, request: &RolloutRequest, layer: Option<&Layer>) -> Result<(), RequestError> {
        let selects_only = |group: &str| {
            let is_member = |gateway: &String| {
                let gateway = GatewayName::from(gateway.as_str());
                self.replica.with(|state| state.members.groups(&gateway).iter().any(|name| name == group))
            };
            request.groups.iter().all(|name| name == group) && request.gateways.iter().all(is_member)
        };
        let text = match layer {
            Some(Layer::Group(group)) if request.all || !selects_only(group) => {
                format!("the document is only for the gateways of the group {group}; use --group {group}")
            }
            Some(Layer::Gateway) if request.all || !request.groups.is_empty() => {
                "the document is only for the gateways that it names; use --gateway".to_owned()
            }
            _ => return Ok(()),
        };
        Err(RequestError::Invalid(text))
    }

    /// Applies one of the [`ACTIONS`] to a rollout. Succeeds without a change if the action has already taken effect.
    pub async fn act(
        &self,
        id: &str,
        action: &str,
        request: &RolloutActionRequest,
        by: &str,
    ) -> Result<(), RequestError> {
        self.replica.require_read(Topic::Log)?;
        let _guard = if action == "abort" { Some(self.log.ending.lock().await) } else { None };
        let rollout = RolloutId::from(id);
        let Some(before) = self.progress(&rollout) else { return Err(EventRejection::Unknown(rollout).into()) };
        let event = event_of_action(rollout.clone(), action, request, &before)?;
        if is_repetition(&event, &before) {
            return Ok(());
        }
        // A completed rollout still serves gateways that join later, so it can still be retired.
        if !before.stage.is_active() && !matches!(event, EventKind::Retired { .. }) {
            let stage = if before.stage == Stage::Completed { "completed" } else { "aborted" };
            let text = format!("rollout {id} is {stage} and cannot be changed; create a new one");
            return Err(RequestError::Conflict(text));
        }
        let is_revision =
            self.replica.with(|state| state.rollouts.created(&rollout).is_some_and(|it| it.is_whole_fleet()));
        if is_revision && matches!(event, EventKind::Retired { .. }) {
            let text =
                format!("rollout {id} is a revision of the whole fleet, and cannot be closed; apply another one");
            return Err(RequestError::Conflict(text));
        }
        event.check().map_err(RequestError::invalid)?;
        if matches!(event, EventKind::Started { .. }) {
            let based_on = is_revision.then(|| self.replica.with(|state| state.rollouts.last_revision()));
            return self.start(&rollout, based_on, by).await;
        }
        match self.log.append_as_operator(by, event).await? {
            // A stage error means that a concurrent request did the same.
            Ok(()) | Err(EventRejection::Stage(_)) => Ok(()),
            Err(rejection) => Err(rejection.into()),
        }
    }

    /// Checks the targets of a document's rollout again. Keys, labels and the policy may have changed since the draft.
    /// Returns the events with the labels of its members.
    async fn check_draft(&self, rollout: &RolloutId) -> Result<Vec<EventKind>, RequestError> {
        let draft = self
            .replica
            .with(|state| Some((state.rollouts.members(rollout), state.rollouts.created(rollout)?.revision?.clone())));
        let Some((members, revision)) = draft else { return Ok(Vec::new()) };
        let profiles = self.replica.with(|state| state.layers().staged_profiles(rollout).clone());
        self.checks.check_targets(&members, &revision, &profiles).await
    }

    fn presence(&self) -> Presence {
        Presence { now_ms: self.replica.now_ms(), present_ms: self.replica.present_ms }
    }

    fn progress(&self, rollout: &RolloutId) -> Option<Progress> {
        self.replica.with(|state| state.rollouts.progress(rollout))
    }
}

fn created_event(request: &RolloutRequest, revision: Revision) -> EventKind {
    EventKind::Created {
        rollout: RolloutId::from(request.id.as_str()),
        revision,
        model: request.model.clone(),
        plan: request.plan.clone(),
        reason: request.reason.clone(),
        audience: request.audience(),
        rollback: request.rollback,
    }
}

fn check_rollout(request: &RolloutRequest, revision: &Revision) -> Result<(), RequestError> {
    let refused = |text: String| Err(RequestError::Invalid(text));
    created_event(request, revision.clone()).check().map_err(RequestError::invalid)?;
    if request.id.chars().any(|c| !(c.is_ascii_alphanumeric() || "-_.".contains(c))) {
        return refused(format!("invalid rollout ID {:?}; use only letters, digits and -_.", request.id));
    }
    if request.gateways.len() > NAMED_MAX {
        return refused(format!(
            "the request names {} gateways, the limit for a rollout is {NAMED_MAX}",
            request.gateways.len()
        ));
    }
    if request.gateways.is_empty() && request.groups.is_empty() && !request.all {
        return refused("the request selects no gateway; specify gateways, groups, or all".to_owned());
    }
    Ok(())
}

fn event_of_action(
    rollout: RolloutId,
    action: &str,
    request: &RolloutActionRequest,
    progress: &Progress,
) -> Result<EventKind, RequestError> {
    Ok(match action {
        "start" => EventKind::Started { rollout },
        "pause" => EventKind::Paused { rollout, reason: request.reason.clone() },
        "resume" if progress.paused.is_some() && request.failed.is_some_and(|seen| seen < progress.failed) => {
            let text = format!("more gateways have failed meanwhile; look at rollout {rollout}, and resume it again");
            return Err(RequestError::Conflict(text));
        }
        "resume" => EventKind::Resumed { rollout },
        "abort" => EventKind::Aborted { rollout, reason: request.reason.clone() },
        "approve" => EventKind::Approved { rollout, wave: request.wave.unwrap_or(progress.wave + 1) },
        "pass" => EventKind::Passed { rollout, wave: request.wave.unwrap_or(progress.wave) },
        "retire" => EventKind::Retired { rollout, audience: Audience { all: false, groups: request.groups.clone() } },
        _ => {
            let text = format!("unknown action {action:?}; the actions are {}", ACTIONS.join(", "));
            return Err(RequestError::NotFound(text));
        }
    })
}

/// Returns whether the rollout is already where `event` would bring it, so that the request succeeds without a change.
fn is_repetition(event: &EventKind, progress: &Progress) -> bool {
    let is_aborted = matches!(progress.stage, Stage::Aborted { .. });
    match event {
        // A draft that was aborted has never started, and so has exposed no gateway.
        EventKind::Started { .. } if is_aborted => progress.exposed > 0,
        EventKind::Started { .. } => progress.stage != Stage::Draft,
        // To retire a rollout is to stop giving it to gateways that join later. An abort does that too.
        EventKind::Aborted { .. } | EventKind::Retired { .. } => is_aborted,
        // The other actions fail once the rollout has ended.
        _ if !progress.stage.is_active() => false,
        EventKind::Paused { .. } => progress.paused.is_some(),
        EventKind::Resumed { .. } => progress.paused.is_none(),
        // A draft is also at wave 0, but has not begun it.
        EventKind::Approved { wave, .. } => *wave <= progress.wave && progress.exposed > 0,
        EventKind::Passed { wave, .. } => *wave < progress.wave,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_of_aborted_draft_is_no_repetition() {
        let start = EventKind::Started { rollout: RolloutId::from("r") };
        let aborted =
            |exposed| Progress { stage: Stage::Aborted { reason: String::new() }, exposed, ..Progress::default() };
        assert!(!is_repetition(&start, &aborted(0)));
        assert!(is_repetition(&start, &aborted(1)));
    }
}
