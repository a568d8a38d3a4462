//! Assigns model versions to gateways, either immediately or through a rollout.

use std::collections::BTreeSet;

use crate::fleet::rollouts::operator_requests::{NAMED_MAX, RequestError, rejection_error};
use crate::fleet::state::rollout::{Audience, BATCH_MAX, EventKind, GatewayName};
use crate::fleet::state::{ControlState, is_gateway};
use crate::fleet::{Control, LOG, REPORTS};
use tidegate_api::models::AssignRequest;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::report::ModelOutcome;

/// Maximum number of gateway names listed in a warning about skipped or unknown gateways.
const WARNING_NAMES_MAX: usize = 5;

#[derive(Debug)]
pub struct AssignResult {
    /// Gateways to which the version is now assigned.
    pub gateways: Vec<GatewayName>,
    pub warnings: Vec<String>,
}

impl Control {
    /// Deploys a model version to gateways immediately instead of in waves. Skips gateways that are in an active
    /// rollout. A gateway that already has this version assigned gets it again only if the version failed there.
    pub(crate) async fn assign_model(
        &self,
        model: ModelAssignment,
        request: &AssignRequest,
        by: &str,
    ) -> Result<AssignResult, RequestError> {
        self.require_read(LOG, "the rollout log")?;
        if !request.groups.is_empty() || request.all {
            self.require_read(REPORTS, "the reports topic")?;
        }
        let selected = self.gateways_to_assign(request)?;
        let is_free = |gateway: &GatewayName| self.with(|state| state.rollouts.rollout_of(gateway).is_none());
        let has = |gateway: &GatewayName| self.with(|state| is_assigned(state, gateway, &model));
        let has_failed = |gateway: &GatewayName| self.with(|state| has_failed(state, gateway, &model));
        let (had, lacking): (Vec<GatewayName>, Vec<GatewayName>) =
            selected.into_iter().partition(|n| has(n) && !has_failed(n));
        let (free, busy): (Vec<GatewayName>, Vec<GatewayName>) = lacking.into_iter().partition(is_free);
        for gateways in free.chunks(BATCH_MAX) {
            let (model, reason) = (model.clone(), request.reason.clone());
            let what = EventKind::ModelAssigned { gateways: gateways.to_vec(), model, reason };
            what.check().map_err(|e| RequestError::Invalid(e.to_string()))?;
            self.append_as_operator(by, what).await?.map_err(rejection_error)?;
        }
        // Check the result in the log, because a rollout may have claimed a gateway in the meantime.
        let (given, passed): (Vec<GatewayName>, Vec<GatewayName>) = free.into_iter().partition(has);
        let passed: Vec<GatewayName> = busy.into_iter().chain(passed).collect();
        let mut warnings = Vec::new();
        if !passed.is_empty() {
            let shown: Vec<&str> = passed.iter().take(WARNING_NAMES_MAX).map(GatewayName::as_str).collect();
            warnings.push(format!(
                "skipped {} gateways that are in active rollouts or have reached their model limit: {}{}; assign the \
                 model to them later",
                passed.len(),
                shown.join(", "),
                if passed.len() > WARNING_NAMES_MAX { ", …" } else { "" }
            ));
        }
        if given.is_empty() && had.is_empty() {
            return Err(RequestError::Conflict(warnings.join("\n")));
        }
        let gateways: Vec<GatewayName> = had.into_iter().chain(given).collect();
        warnings.extend(self.unknown_gateways_warning(&gateways));
        Ok(AssignResult { gateways, warnings })
    }

    /// Returns a warning that lists gateways that have never reported. This is not an error, because they may connect
    /// later.
    fn unknown_gateways_warning(&self, gateways: &[GatewayName]) -> Option<String> {
        let unknown: Vec<&str> = self.with(|state| {
            let unknown = gateways.iter().filter(|gateway| state.fleet.get(gateway).is_none());
            unknown.map(GatewayName::as_str).collect()
        });
        let shown = unknown.get(..unknown.len().min(WARNING_NAMES_MAX)).unwrap_or_default().join(", ");
        let more = if unknown.len() > WARNING_NAMES_MAX { ", …" } else { "" };
        (!unknown.is_empty()).then(|| {
            format!(
                "{} of the gateways have never reported: {shown}{more}; they get the model when they connect, so \
                 check their names (\"tidegate gateways list\" lists the known ones)",
                unknown.len()
            )
        })
    }

    /// Resolves the gateways that a request selects. Fails if there are none.
    fn gateways_to_assign(&self, request: &AssignRequest) -> Result<BTreeSet<GatewayName>, RequestError> {
        if request.gateways.len() > NAMED_MAX {
            let text = format!("the request names {} gateways, the limit is {NAMED_MAX}", request.gateways.len());
            return Err(RequestError::Invalid(text));
        }
        if let Some(name) = request.gateways.iter().find(|name| !is_gateway(name)) {
            let shown: String = name.chars().take(64).collect();
            let text = format!("invalid gateway name {shown:?}; use 1 to 64 letters, digits, - and _");
            return Err(RequestError::Invalid(text));
        }
        let audience = Audience { all: request.all, groups: request.groups.clone() };
        let selected: BTreeSet<GatewayName> = self.with(|state| {
            let members = state.audience(&audience);
            let named = request.gateways.iter().map(|name| GatewayName::from(name.as_str()));
            members.cloned().chain(named).collect()
        });
        if selected.is_empty() {
            let text = "the request selects no gateway; specify gateways, groups with known gateways, or all (\"tidegate \
                 gateways list\" lists them)";
            return Err(RequestError::Invalid(text.to_owned()));
        }
        Ok(selected)
    }
}

/// Returns whether exactly this version and mode is already assigned to the gateway.
fn is_assigned(state: &ControlState, gateway: &GatewayName, model: &ModelAssignment) -> bool {
    let models = state.rollouts.assignment(gateway).map(|assigned| assigned.models).unwrap_or_default();
    let mut of_name = models.iter().filter(|had| had.name == model.name);
    match model.mode {
        // No other version of this model may be assigned.
        Mode::Active | Mode::Off => of_name.clone().count() == 1 && of_name.all(|had| had == model),
        Mode::Shadow => of_name.any(|had| had == model),
    }
}

/// Returns whether the gateway rejected or reverted this model version.
///
/// A manual rollback on the gateway also counts. It is detected from the version that the gateway reports.
fn has_failed(state: &ControlState, gateway: &GatewayName, model: &ModelAssignment) -> bool {
    let Some(seen) = state.fleet.get(gateway) else { return false };
    let uses_other = || seen.models.iter().any(|uses| uses.name == model.name && uses.version != Some(model.version));
    let mut results = seen.model_results.iter().filter(|told| told.name == model.name && told.version == model.version);
    results.any(|told| match told.outcome {
        ModelOutcome::Refused | ModelOutcome::Reverted => true,
        ModelOutcome::Active => uses_other(),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::state::reports::LogContext;
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::artifact::{Sha256Digest, TrustStore};
    use tidegate_fleet::report::{GatewayReport, ModelStatus, ReportBody as Said, RunningConfig};

    #[test]
    fn locally_reverted_model_version_can_be_assigned_again() {
        let (mut state, press) = (ControlState::new(TrustStore::default()), GatewayName::from("press-7"));
        let name = ModelName::parse("anomaly").unwrap();
        let model =
            ModelAssignment { name: name.clone(), version: 7, digest: Sha256Digest::of(b"7"), mode: Mode::Active };
        let mut says = |what: Said| {
            let (gateway, incarnation, software) = ("press-7".to_owned(), "0".to_owned(), "1".to_owned());
            let committed = RunningConfig { epoch: 0, number: 0, sha256: None };
            let (trial, accepted) = (None, None);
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
            let (version, name) = (Some(version), name.clone());
            let model = ModelStatus { name, version, previous: None, shadow: None, fetching: None, scores: None };
            Said::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: vec![model], health: None }
        };
        let (reason, detail, outcome) = (String::new(), String::new(), ModelOutcome::Active);
        says(Said::Model { seq: 1, epoch: 0, number: 5, name: name.clone(), version: 7, outcome, reason, detail });
        assert_eq!([7, 6, 7].map(|version| says(uses(version))), [false, true, false]);
    }
}
