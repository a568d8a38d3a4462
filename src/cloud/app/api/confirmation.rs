//! Refuses a change that ends a watch with status 428, unless its request has `confirm=true`. A change that lets
//! a broken probe switch a siren is refused in any case.
//!
//! Each kind of change only says how the inputs of the coverage would differ. Revoking a gateway and aborting a rollout
//! are for emergencies, and are never held up here.

use warp::http::StatusCode;

use super::ApiContext;
use super::response::{ApiError, Query};
use crate::monitoring::QueryError;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_api::members::{GatewayChange, SetRequest};
use tidegate_api::rollouts::RolloutRequest;
use tidegate_api::routes::CONFIRM;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_control::coverage::losses::{describe_losses, may_concern_series};
use tidegate_control::coverage::markers::new_mismatches;
use tidegate_control::coverage::{Coverage, CoverageInputs};
use tidegate_control::state::descriptions::ChangeOrigin;
use tidegate_control::state::rollout::GatewayName;
use tidegate_control::{Control, RequestError};

/// A change that can end a watch.
#[derive(Clone, Copy)]
pub enum Proposal<'p> {
    Descriptions(&'p DescriptionsChange),
    Profile(&'p GatewayName, &'p SetRequest),
    Removal(&'p GatewayName),
    Rollout(&'p RolloutRequest),
}

#[derive(Clone)]
struct Comparison {
    before: CoverageInputs,
    after: CoverageInputs,
}

pub async fn require(shared: &ApiContext, query: &Query, proposal: Proposal<'_>) -> Result<(), ApiError> {
    let is_confirmed = query.flag(CONFIRM)?;
    let may_affect_sirens = match proposal {
        Proposal::Descriptions(change) => change.series.is_some(),
        Proposal::Profile(..) | Proposal::Rollout(_) => true,
        Proposal::Removal(_) => false,
    };
    if is_confirmed && !may_affect_sirens {
        return Ok(());
    }
    let Some(comparison) = Box::pin(predict(&shared.control, proposal)).await? else { return Ok(()) };
    Box::pin(refuse_mismatches(&shared.control, comparison.clone())).await?;
    if is_confirmed {
        return Ok(());
    }
    let losses = losses_in(shared, comparison).await?;
    if losses.is_empty() {
        return Ok(());
    }
    let text = format!("this change needs confirmation, because after it:\n  {}", losses.join("\n  "));
    Err(ApiError::new(StatusCode::PRECONDITION_REQUIRED, text))
}

/// Runs `exclusion`, which locks `gateway` out, and then adds the watches that have ended to its warnings.
pub async fn with_losses(
    shared: &ApiContext,
    gateway: &GatewayName,
    exclusion: impl Future<Output = Result<GatewayChange, RequestError>>,
) -> Result<GatewayChange, ApiError> {
    let predicted = Box::pin(predict(&shared.control, Proposal::Removal(gateway))).await;
    let mut change = exclusion.await?;
    let losses = match predicted {
        Ok(Some(comparison)) => losses_in(shared, comparison).await.ok(),
        _ => None,
    };
    change.warnings.extend(losses.unwrap_or_else(|| vec!["cannot list the watches that this ends".to_owned()]));
    Ok(change)
}

async fn losses_in(shared: &ApiContext, comparison: Comparison) -> Result<Vec<String>, QueryError> {
    let Comparison { mut before, mut after } = comparison;
    if !may_concern_series(&before, &after) {
        return Ok(spawn_blocking(move || describe_losses(&before, &after)).await?);
    }
    let compare = move |known: CoverageInputs| {
        for inputs in [&mut before, &mut after] {
            inputs.devices.clone_from(&known.devices);
            inputs.unknown.clone_from(&known.unknown);
        }
        describe_losses(&before, &after)
    };
    shared.monitoring.with_coverage(compare).await
}

/// Fails if a siren would newly lack a marker of the fleet's tables.
async fn refuse_mismatches(control: &Control, comparison: Comparison) -> Result<(), ApiError> {
    let Comparison { mut before, mut after } = comparison;
    if after.descriptions.tables.0.iter().all(|table| table.no_value.is_none()) {
        return Ok(());
    }
    if before.descriptions.tables != after.descriptions.tables {
        let mut assigned = before.clone();
        let mut unused = before.clone();
        for rules in control.rollouts.assigned_local_rules().await? {
            rules.apply(&mut unused, &mut assigned);
        }
        for (id, gateway) in assigned.gateways {
            // If the change brings other local rules, both sides have those of their layers already.
            let (Some(old), Some(new)) = (before.gateways.get_mut(&id), after.gateways.get_mut(&id)) else { continue };
            if old.local == new.local && old.switching == new.switching {
                for side in [old, new] {
                    side.local.clone_from(&gateway.local);
                    side.switching.clone_from(&gateway.switching);
                }
            }
        }
    }
    let describe = move || {
        let found = new_mismatches(&before, &after);
        let others = found.len().checked_sub(1)?;
        let more = if others > 0 { format!("\n  and {others} more like it") } else { String::new() };
        Some(format!("this change is refused, because after it:\n  {}{more}", found[0].describe(&after)))
    };
    match spawn_blocking(describe).await.map_err(QueryError::from)? {
        Some(text) => Err(RequestError::Invalid(text).into()),
        None => Ok(()),
    }
}

/// Returns the flaws that the rules of `rollout` would add. They need no confirmation, because a rule may come
/// before its devices.
pub async fn new_flaws(shared: &ApiContext, rollout: &RolloutRequest) -> Vec<String> {
    // The creation of an invalid rollout says what is wrong with it.
    let Ok(Some(comparison)) = Box::pin(predict(&shared.control, Proposal::Rollout(rollout))).await else {
        return Vec::new();
    };
    let compare = move |known: CoverageInputs| -> Vec<String> {
        let [before, after] = [comparison.before, comparison.after].map(|inputs| {
            let inputs = CoverageInputs { devices: known.devices.clone(), unknown: known.unknown.clone(), ..inputs };
            Coverage::of(&inputs).flaws(&inputs)
        });
        after.into_iter().filter(|flaw| !before.contains(flaw)).map(|flaw| flaw.text).collect()
    };
    let flaws = shared.monitoring.with_coverage(compare).await;
    flaws.unwrap_or_else(|error| vec![format!("cannot check the coverage: {error}")])
}

/// Returns the inputs without their devices, or `None` if the change leaves them alone.
async fn predict(control: &Control, proposal: Proposal<'_>) -> Result<Option<Comparison>, ApiError> {
    let mut local_changes = Vec::new();
    if let Proposal::Rollout(request) = proposal {
        local_changes = control.rollouts.local_rules_after(request).await?;
        if local_changes.is_empty() && request.profiles.is_empty() && request.descriptions.is_none() {
            return Ok(None);
        }
    }
    let topic = control.descriptions.clone();
    let mut before = spawn_blocking(move || topic.coverage_inputs()).await.map_err(QueryError::from)??;
    let mut after = before.clone();
    match proposal {
        Proposal::Descriptions(change) => {
            after.descriptions.apply(change, ChangeOrigin::default()).map_err(RequestError::from)?
        }
        Proposal::Profile(id, request) => {
            let Some(gateway) = after.gateways.get_mut(id.as_str()) else { return Ok(None) };
            gateway.profile = gateway.profile.changed(request.groups.as_deref(), &request.labels);
            if gateway.profile.check().is_err() {
                // The change itself fails, and says why.
                return Ok(None);
            }
            local_changes = control.rollouts.local_rules_with(id, &gateway.profile).await?;
        }
        Proposal::Removal(id) => {
            after.gateways.remove(id.as_str());
        }
        Proposal::Rollout(request) => {
            if let Some(change) = &request.descriptions {
                after.descriptions.apply(change, ChangeOrigin::default()).map_err(RequestError::from)?;
            }
            for (id, change) in &request.profiles {
                if let Some(gateway) = after.gateways.get_mut(id) {
                    gateway.profile = gateway.profile.changed(change.groups.as_deref(), &change.labels);
                }
            }
        }
    }
    for change in &local_changes {
        change.apply(&mut before, &mut after);
    }
    Ok(Some(Comparison { before, after }))
}
