//! Describes a gateway's reported state in words. `[pure]`

use crate::terminal::text::lasted;
use tidegate_api::gateways::{GatewayView, ModelsView, PartState, RunningView};
use tidegate_api::members::Standing;
use tidegate_config::layers::Labels;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::assignment_number::{NEW_EPOCH, REPLACE_UNKNOWN};
use tidegate_fleet::problem::Problem;
use tidegate_fleet::release;
use tidegate_fleet::report::{ModelOutcome, Outcome};

/// Returns the labels of a gateway or join token, for a table.
pub fn labels(labels: &Labels) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

/// Summarizes a gateway's state for the STATE column.
pub fn state(gateway: &GatewayView) -> String {
    if let Some(state) = membership_state(gateway) {
        return state;
    }
    let mut parts = identity_conflicts(gateway);
    parts.extend(absence(gateway).map(str::to_owned));
    parts.extend(assignment_state(gateway));
    parts.extend(gateway.problems.iter().map(|problem| format!("{}{}", problem.summary, lasted(problem.lasted_s))));
    parts.extend(last_known_problems(gateway).iter().map(|problem| format!("when last seen: {}", problem.summary)));
    parts.extend(model_failures(&gateway.models));
    parts.extend(gateway.models.assigned.iter().filter_map(|model| model_progress(gateway, model)));
    if gateway.lacks_trust_bundle {
        parts.push("lacks the newest trust bundle".to_owned());
    }
    for (part, state) in &gateway.parts {
        match state {
            PartState::Current => {}
            PartState::Behind => parts.push(format!("lacks the newest {part}")),
            PartState::Ahead => parts.push(format!("is ahead in {part}")),
        }
    }
    if gateway.needs_epoch {
        parts.push(format!("has changes that this server does not know (after a restore, {NEW_EPOCH})"));
    } else if gateway.ahead {
        parts.push(format!("has a document or a device list that this server does not know ({REPLACE_UNKNOWN})"));
    }
    if parts.is_empty() { "ok".to_owned() } else { parts.join(", ") }
}

/// Returns the configuration that the gateway runs. During a trial, that is not the committed one.
pub fn running(gateway: &GatewayView) -> Option<&RunningView> {
    gateway.trial.as_ref().filter(|_| !trial_waits(gateway)).or(gateway.committed.as_ref())
}

fn trial_waits(gateway: &GatewayView) -> bool {
    gateway.health.as_ref().is_some_and(|health| health.trial_waits)
}

/// Returns the problems that a gateway had before it went offline. They may have ended since.
pub fn last_known_problems(gateway: &GatewayView) -> &[Problem] {
    match &gateway.health {
        Some(health) if !gateway.present => &health.problems,
        _ => &[],
    }
}

/// Describes a gateway that is not a regular member of the fleet. Nothing else about it matters then.
fn membership_state(gateway: &GatewayView) -> Option<String> {
    let id = &gateway.gateway;
    if let [only] = gateway.machines.as_slice()
        && let Some(new_id) = &only.new_id
    {
        return Some(format!("becomes {new_id} at its next contact"));
    }
    if gateway.standing == Standing::Pending {
        let then = if gateway.assignment.is_some() { ", then gets what is assigned to its ID" } else { "" };
        return Some(format!("waits for approval{then}: tidegate gateways approve {id}"));
    }
    if let Some(key) = &gateway.claimed_by {
        return Some(format!(
            "key {key} claims this ID (if it is a replacement from after the server's backup: tidegate gateways \
             approve {id}; otherwise join.secret_file was stolen)"
        ));
    }
    match gateway.standing {
        Standing::Revoked => Some("revoked".to_owned()),
        Standing::Reserved if gateway.last_seen_at.is_none() => Some("reserved for a new machine".to_owned()),
        _ => None,
    }
}

/// Describes the signs that several machines use the gateway's name.
fn identity_conflicts(gateway: &GatewayView) -> Vec<String> {
    let mut conflicts = Vec::new();
    if let Some(conflict) = &gateway.key_conflict {
        conflicts.push(format!(
            "untrusted key {} also signs its reports, last at {} (after a disk swap: tidegate gateways replace {})",
            conflict.key, conflict.at, gateway.gateway
        ));
    }
    if gateway.machines.len() > 1 {
        conflicts.push(format!("{} machines use this ID", gateway.machines.len()));
    } else if gateway.duplicate_identity {
        let remedy = "they lack distinct hardware IDs; set gateway.hardware_id";
        conflicts.push(format!("duplicate identity: two machines use this ID ({remedy})"));
    }
    conflicts
}

fn absence(gateway: &GatewayView) -> Option<&'static str> {
    if gateway.standing == Standing::Joined && gateway.last_seen_at.is_none() {
        Some("joined, but silent")
    } else if gateway.present {
        None
    } else if gateway.stopped {
        Some("stopped")
    } else if gateway.disconnected_at.is_some() {
        Some("disconnected")
    } else {
        Some("offline")
    }
}

/// Describes an assignment that the gateway has not committed.
fn assignment_state(gateway: &GatewayView) -> Option<String> {
    let assignment = gateway.assignment.as_ref()?;
    if let Some(result) = &gateway.decided
        && result.number == assignment.number
        && result.outcome != Outcome::Committed
    {
        return Some(format!("{}: {}", result.outcome.text(), result.reason));
    }
    if gateway.trial.is_some() {
        return Some(activity(gateway, if trial_waits(gateway) { "waits for another trial" } else { "on trial" }));
    }
    if !assignment.outstanding {
        // It has committed the assignment once, but may since have lost it, or been started with --ignore-pushed.
        let runs_another = gateway.committed.as_ref()?.document.sha256 != assignment.document.sha256;
        return (runs_another && !gateway.ahead).then(|| "does not run its assigned configuration".to_owned());
    }
    Some(match &gateway.refused {
        Some(rejection) => format!("pending (rejected a message: {})", rejection.reason),
        None => "pending".to_owned(),
    })
}

/// Words something that ends by itself. A gateway that is offline may have finished it long ago.
fn activity(gateway: &GatewayView, words: &str) -> String {
    if gateway.present { words.to_owned() } else { format!("{words} when last seen") }
}

/// Describes an assigned model or release that the gateway neither runs nor has rejected.
fn model_progress(gateway: &GatewayView, assigned: &ModelAssignment) -> Option<String> {
    let models = &gateway.models;
    let ModelAssignment { name, version, mode, .. } = assigned;
    let status = models.present.iter().find(|status| status.name == *name);
    let is_running = match mode {
        Mode::Off => true,
        Mode::Active => status.is_some_and(|status| status.version == Some(*version)),
        Mode::Shadow => status.is_some_and(|status| status.shadow == Some(*version)),
    };
    let is_upgrade = name.as_str() == release::NAME;
    let is_fetching = status.and_then(|status| status.fetching).is_some_and(|fetch| fetch.version == *version);
    let result = models.reported.iter().find(|result| result.name == *name && result.version == *version);
    let progress = match result.map(|result| result.outcome) {
        Some(ModelOutcome::Fetched) if is_upgrade && *mode != Mode::Off => activity(gateway, "on trial"),
        _ if is_running => return None,
        Some(ModelOutcome::Fetched) => "downloaded".to_owned(),
        Some(_) => return None,
        None if is_fetching => activity(gateway, "downloading"),
        None => "pending".to_owned(),
    };
    Some(format!("{} {progress}", model_label(name, *version)))
}

fn model_label(name: &ModelName, version: u64) -> String {
    if name.as_str() == release::NAME { "upgrade".to_owned() } else { format!("model {name} {version}") }
}

/// Describes each assigned model that the gateway rejected or reverted, with the reason.
fn model_failures(models: &ModelsView) -> Vec<String> {
    let mut failures = Vec::new();
    for result in &models.reported {
        let has_failed = matches!(result.outcome, ModelOutcome::Refused | ModelOutcome::Reverted);
        let is_same = |model: &ModelAssignment| model.name == result.name && model.version == result.version;
        if !has_failed || !models.assigned.iter().any(is_same) {
            continue;
        }
        let subject = model_label(&result.name, result.version);
        failures.push(format!("{subject} {}: {}", result.outcome.text(), result.reason));
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::documents::NamedDocument;
    use tidegate_api::gateways::{AssignmentView, ModelResultView};
    use tidegate_fleet::artifact::Sha256Digest;

    #[test]
    fn trial_of_an_offline_gateway_is_not_shown_as_running() {
        let document = NamedDocument::default();
        let assignment = AssignmentView {
            number: 1,
            document: document.clone(),
            at: String::new(),
            rollout: None,
            document_rollout: None,
            outstanding: true,
        };
        let trial = Some(RunningView { number: 1, document });
        let offline = GatewayView { assignment: Some(assignment), trial, ..GatewayView::default() };
        assert_eq!(state(&offline), "offline, on trial when last seen");
        assert_eq!(state(&GatewayView { present: true, ..offline }), "on trial");
    }

    #[test]
    fn gateway_status_shows_rejected_model_until_another_version_is_assigned() {
        let name = ModelName::parse("anomaly").unwrap();
        let refusal = ModelResultView {
            name: name.clone(),
            version: 4,
            number: 1,
            outcome: ModelOutcome::Refused,
            reason: "too-large: 9 MB".to_owned(),
            at: String::new(),
        };
        let gateway = |version| {
            let assigned =
                ModelAssignment { name: name.clone(), version, digest: Sha256Digest::of(b""), mode: Mode::Active };
            let models = ModelsView { assigned: vec![assigned], present: Vec::new(), reported: vec![refusal.clone()] };
            GatewayView { present: true, models, ..GatewayView::default() }
        };
        assert_eq!(state(&gateway(4)), "model anomaly 4 refused: too-large: 9 MB");
        assert_eq!(state(&gateway(5)), "model anomaly 5 pending");
    }
}
