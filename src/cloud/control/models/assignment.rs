//! Assigns model versions to gateways at once, and resolves the version for a rollout.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::catalog_topic::CatalogTopic;
use crate::rollouts::operator_requests::NAMED_MAX;
use crate::state::ControlState;
use crate::state::rollout::{Audience, BATCH_MAX, EventKind, GatewayName};
use crate::topics::{ControlTopics, Replica, RequestError, RolloutLog, Topic, Trust};
use tidegate_api::models::AssignRequest;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;
use tidegate_fleet::report::ModelOutcome;

/// Maximum number of gateway names listed in a warning about skipped or unknown gateways.
const WARNING_NAMES_MAX: usize = 5;

#[derive(Debug)]
pub struct AssignResult {
    /// Gateways to which the version is now assigned.
    pub gateways: Vec<GatewayName>,
    pub warnings: Vec<String>,
}

/// The gateways of a request, by what the request does with them.
#[derive(Default)]
struct AssignPlan {
    /// Gateways that have the version, and where it has not failed.
    already_assigned: Vec<GatewayName>,
    /// Gateways that need the version, but are in an active rollout.
    busy: Vec<GatewayName>,
    to_assign: Vec<GatewayName>,
    /// The index of the log's last event when the plan was made. Every later assignment has a higher number.
    log_index: u64,
}

struct AssignOutcome {
    assigned: Vec<GatewayName>,
    skipped: Vec<GatewayName>,
}

/// The service that assigns published versions.
pub struct ModelAssignments {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    log: Arc<RolloutLog>,
    catalog: Arc<CatalogTopic>,
}

impl ModelAssignments {
    pub(super) fn new(topics: &ControlTopics, catalog: Arc<CatalogTopic>) -> Self {
        Self { replica: topics.replica.clone(), trust: topics.trust.clone(), log: topics.log.clone(), catalog }
    }

    /// Resolves a requested model version. It must be fully published, and its signing key must not be revoked.
    ///
    /// The caller must have checked [`CatalogTopic::require_read`].
    pub fn resolve_version(
        &self,
        name: &str,
        version: Option<u64>,
        mode: Mode,
    ) -> Result<ModelAssignment, RequestError> {
        let trust = self.trust.keys();
        if name == release::FILES || (name == release::NAME && mode != Mode::Active) {
            return Err(RequestError::Invalid(format!("{name} holds releases; use \"tidegate release rollout\"")));
        }
        let shared = self.catalog.lock();
        let no_model = || {
            RequestError::NotFound(format!(
                "there is no model {name:?}; \"tidegate model list\" shows the available ones"
            ))
        };
        let name = ModelName::parse(name).ok_or_else(no_model)?;
        let mut versions = shared.catalog.versions(&name).ok_or_else(no_model)?;
        let found = match version {
            Some(version) => shared.catalog.get(&name, version).ok_or_else(|| {
                RequestError::NotFound(format!(
                    "version {version} of model {name} was never published or is no longer in the catalog"
                ))
            })?,
            // Any version will do for turning a model off.
            None if mode == Mode::Off => versions.next().ok_or_else(no_model)?,
            None => return Err(RequestError::Invalid("a model version is required unless the mode is off".to_owned())),
        };
        if found.is_revoked(&trust) && mode != Mode::Off {
            let version = found.manifest.version;
            let signer = &found.signer;
            let text = format!(
                "version {version} is signed by the revoked key {signer}, so gateways reject it; sign its file with \
                 a higher version and publish that (no data is transferred twice)"
            );
            return Err(RequestError::Invalid(text));
        }
        let version = found.manifest.version;
        let digest = found.digest;
        Ok(ModelAssignment { name: name.clone(), version, digest, mode })
    }

    /// Deploys a model version to gateways immediately instead of in waves. Skips gateways that are in an active
    /// rollout. A gateway that already has this version assigned gets it again only if the version failed there.
    pub async fn assign(
        &self,
        model: ModelAssignment,
        request: &AssignRequest,
        by: &str,
    ) -> Result<AssignResult, RequestError> {
        self.replica.require_read(Topic::Log)?;
        if !request.groups.is_empty() || request.all {
            self.replica.require_read(Topic::Reports)?;
        }
        let selected = self.gateways_to_assign(request)?;
        let plan = self.replica.with(|state| AssignPlan::of(state, selected, &model));
        if let Some(obstacle) = self.replica.with(|state| state.ahead().obstacle(&plan.to_assign, None, Some(&model))) {
            return Err(RequestError::Conflict(obstacle));
        }
        for batch in plan.to_assign.chunks(BATCH_MAX) {
            let reason = request.reason.clone();
            let event = EventKind::ModelAssigned { gateways: batch.to_vec(), model: model.clone(), reason };
            event.check().map_err(RequestError::invalid)?;
            self.log.append_as_operator(by, event).await??;
        }
        let AssignOutcome { assigned, skipped } = self.replica.with(|state| plan.confirm(state, &model));

        let mut warnings = Vec::new();
        if !skipped.is_empty() {
            warnings.push(format!(
                "skipped {} gateways that are in active rollouts or have reached their model limit: {}; assign the \
                 model to them later",
                skipped.len(),
                first_names(&skipped)
            ));
        }
        if assigned.is_empty() {
            return Err(RequestError::Conflict(warnings.join("\n")));
        }
        warnings.extend(self.unknown_gateways_warning(&assigned));
        Ok(AssignResult { gateways: assigned, warnings })
    }

    /// Returns a warning that lists gateways that have never reported. This is not an error, because they may connect
    /// later.
    fn unknown_gateways_warning(&self, gateways: &[GatewayName]) -> Option<String> {
        let unknown: Vec<GatewayName> = self
            .replica
            .with(|state| gateways.iter().filter(|gateway| state.fleet.get(gateway).is_none()).cloned().collect());
        if unknown.is_empty() {
            return None;
        }
        Some(format!(
            "{} of the gateways have never reported: {}; they get the model when they connect",
            unknown.len(),
            first_names(&unknown)
        ))
    }

    /// Resolves the gateways that a request selects. Fails if there are none.
    fn gateways_to_assign(&self, request: &AssignRequest) -> Result<BTreeSet<GatewayName>, RequestError> {
        if request.gateways.len() > NAMED_MAX {
            let text = format!("the request names {} gateways, the limit is {NAMED_MAX}", request.gateways.len());
            return Err(RequestError::Invalid(text));
        }
        let audience = Audience { all: request.all, groups: request.groups.clone() };
        let selected: BTreeSet<GatewayName> = self.replica.with(|state| {
            let members = state.audience(&audience);
            let named = request.gateways.iter().map(|name| GatewayName::from(name.as_str()));
            members.cloned().chain(named).collect()
        });
        if selected.is_empty() {
            let text = "the request selects no gateway; specify gateways, groups with known gateways, or all \
                (\"tidegate gateways list\" lists them)";
            return Err(RequestError::Invalid(text.to_owned()));
        }
        Ok(selected)
    }
}

impl AssignPlan {
    fn of(state: &ControlState, selected: BTreeSet<GatewayName>, model: &ModelAssignment) -> Self {
        let mut plan = Self { log_index: state.rollouts.index(), ..Self::default() };
        for gateway in selected {
            if is_assigned(state, &gateway, model) && !has_failed(state, &gateway, model) {
                plan.already_assigned.push(gateway);
            } else if state.rollouts.rollout_of(&gateway).is_some() {
                plan.busy.push(gateway);
            } else {
                plan.to_assign.push(gateway);
            }
        }
        plan
    }

    /// Finds out which gateways have the version, once the plan's events are read back.
    ///
    /// The log skips a gateway without an error if a rollout has taken it meanwhile, or if it has too many models.
    fn confirm(self, state: &ControlState, model: &ModelAssignment) -> AssignOutcome {
        let mut outcome = AssignOutcome { assigned: self.already_assigned, skipped: self.busy };
        for gateway in self.to_assign {
            // A version that has failed was assigned before. Only a new number shows that it is assigned again.
            let has_new_number =
                state.rollouts.assignment(&gateway).is_some_and(|assignment| assignment.number > self.log_index);
            if has_new_number && is_assigned(state, &gateway, model) {
                outcome.assigned.push(gateway);
            } else {
                outcome.skipped.push(gateway);
            }
        }
        outcome
    }
}

fn first_names(gateways: &[GatewayName]) -> String {
    let mut shown: Vec<&str> = gateways.iter().take(WARNING_NAMES_MAX).map(GatewayName::as_str).collect();
    if gateways.len() > WARNING_NAMES_MAX {
        shown.push("…");
    }
    shown.join(", ")
}

/// Returns whether exactly this version and mode is already assigned to the gateway.
fn is_assigned(state: &ControlState, gateway: &GatewayName, model: &ModelAssignment) -> bool {
    let models = state.rollouts.assignment(gateway).map(|assigned| assigned.models).unwrap_or_default();
    let of_name: Vec<_> = models.iter().filter(|assigned| assigned.name == model.name).collect();
    match model.mode {
        // No other version of this model may be assigned.
        Mode::Active | Mode::Off => of_name == [model],
        Mode::Shadow => of_name.contains(&model),
    }
}

/// Returns whether the gateway rejected or reverted this model version.
///
/// A manual rollback on the gateway also counts. It is detected from the version that the gateway reports.
fn has_failed(state: &ControlState, gateway: &GatewayName, model: &ModelAssignment) -> bool {
    let Some(reported) = state.fleet.get(gateway) else { return false };
    let uses_other =
        || reported.models.iter().any(|status| status.name == model.name && status.version != Some(model.version));
    let mut results =
        reported.model_results.iter().filter(|result| result.name == model.name && result.version == model.version);
    results.any(|result| match result.outcome {
        ModelOutcome::Refused | ModelOutcome::Reverted => true,
        ModelOutcome::Active => uses_other(),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::reports::LogContext;
    use crate::state::rollout::{Author, Event, RolloutId, RolloutPlan};
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::artifact::{Sha256Digest, TrustStore};
    use tidegate_fleet::report::{GatewayReport, ModelStatus, ReportBody, RunningConfig};

    fn append(state: &mut ControlState, what: EventKind) {
        let event = Event { at_ms: 1, by: Author::Operator { name: "anna".into() }, what, based_on: None };
        state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
    }

    #[test]
    fn repeated_assignment_skips_gateway_that_rollout_took_meanwhile() {
        let mut state = ControlState::new(TrustStore::default());
        let free = GatewayName::from("press-7");
        let taken = GatewayName::from("press-8");
        let both = vec![free.clone(), taken.clone()];
        let name = ModelName::parse("anomaly").unwrap();
        let model = ModelAssignment { name, version: 7, digest: Sha256Digest::of(b"7"), mode: Mode::Active };
        let assigned =
            || EventKind::ModelAssigned { gateways: both.clone(), model: model.clone(), reason: String::new() };
        append(&mut state, assigned());

        // This is the plan after the version has failed on both gateways.
        let plan = AssignPlan { to_assign: both.clone(), log_index: state.rollouts.index(), ..AssignPlan::default() };
        let rollout = RolloutId::from("other");
        let created = EventKind::Created {
            rollout: rollout.clone(),
            revision: None.into(),
            model: None,
            plan: RolloutPlan::default(),
            reason: String::new(),
            audience: Audience::default(),
            rollback: false,
        };
        append(&mut state, created);
        append(&mut state, EventKind::Enrolled { rollout, gateways: vec![taken.clone()] });
        append(&mut state, assigned());

        let outcome = plan.confirm(&state, &model);
        assert_eq!(outcome.assigned, [free]);
        assert_eq!(outcome.skipped, [taken]);
    }

    #[test]
    fn locally_reverted_model_version_can_be_assigned_again() {
        let mut state = ControlState::new(TrustStore::default());
        let press = GatewayName::from("press-7");
        let name = ModelName::parse("anomaly").unwrap();
        let model =
            ModelAssignment { name: name.clone(), version: 7, digest: Sha256Digest::of(b"7"), mode: Mode::Active };
        let mut says = |what: ReportBody| {
            let gateway = "press-7".to_owned();
            let incarnation = "0".to_owned();
            let software = "1".to_owned();
            let committed = RunningConfig { epoch: 0, number: 0, sha256: None };
            let trial = None;
            let accepted = None;
            let report = GatewayReport {
                gateway,
                incarnation,
                process: String::new(),
                at_ms: None,
                software,
                committed,
                trial,
                accepted,
                progress: Vec::new(),
                what,
            };
            state.fleet.apply(report, 1, LogContext { assigned: Some(5), index: 5 }).unwrap();
            has_failed(&state, &press, &model)
        };
        let uses = |version| {
            let version = Some(version);
            let name = name.clone();
            let model = ModelStatus { name, version, previous: None, shadow: None, fetching: None, scores: None };
            ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: vec![model], health: None }
        };
        let reason = String::new();
        let detail = String::new();
        let outcome = ModelOutcome::Active;
        says(ReportBody::Model {
            seq: 1,
            epoch: 0,
            number: 5,
            name: name.clone(),
            version: 7,
            digest: model.digest,
            outcome,
            reason,
            detail,
        });
        assert_eq!([7, 6, 7].map(|version| says(uses(version))), [false, true, false]);
    }
}
