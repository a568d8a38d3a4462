//! Describes the operators' changes among the messages of the fleet's topics. `[pure]`

use tidegate_api::operators::OperatorLogEntry;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_control::state::membership::record::{Change, ExclusionKind, Record, token_id};
use tidegate_control::state::rollout::{Author, Event, EventKind};
use tidegate_control::state::time;
use tidegate_pulsar::names;
use tidegate_topics::Entry;

const LINE_BYTES_MAX: usize = 200;

/// Returns one line about `entry` of `topic`, or `None` for what gateways and the cloud do again by themselves.
pub fn describe(tenant: &str, topic: &str, entry: &Entry) -> Option<String> {
    let payload = entry.payload.as_deref()?;
    let key = entry.key.as_deref().unwrap_or_default();
    let by = entry.property("tg_by").unwrap_or("somebody");
    let change = if topic == names::keys_topic(tenant) {
        describe_record(&Record::decode(payload).ok()?)?
    } else if topic == names::rollouts_topic(tenant) {
        describe_event(&serde_json::from_slice(payload).ok()?)?
    } else if topic == names::operator_log_topic(tenant) {
        let OperatorLogEntry { by, request, status, .. } = serde_json::from_slice(payload).ok()?;
        format!("{by} sent {request}, with the result {status}")
    } else if topic == names::documents_topic(tenant) {
        format!("{by} uploaded a document or a device list ({key})")
    } else if topic == names::descriptions_topic(tenant) {
        format!("{by} changed alert rules, series, labels, operators or devices, or erased data ({key})")
    } else if topic == names::catalog_topic(tenant) {
        format!("{by} published a model or a release ({key})")
    } else {
        return None;
    };
    Some(format!("{} {}", time(entry.published_ms), shorten(&escape(&change), LINE_BYTES_MAX)))
}

fn describe_record(Record { by, change, .. }: &Record) -> Option<String> {
    let action = match change {
        Change::Excluded(exclusion) => match exclusion.kind {
            ExclusionKind::Revoke => format!("revoked {}", exclusion.gateway),
            ExclusionKind::Replace(_) => format!("replaced {}", exclusion.gateway),
            ExclusionKind::Remove => format!("removed {}", exclusion.gateway),
        },
        Change::TokenCreated(token) => format!("created the join token {}", token.id()),
        Change::TokenRevoked(token) => format!("revoked the join token {}", token_id(token)),
        Change::GatewaysRevoked { token, .. } => format!("revoked the gateways of the join token {}", token_id(token)),
        Change::Approved { key, .. } | Change::ClaimApproved { key, .. } => format!("approved the key {}", key.id()),
        Change::KeyApproved { join, .. } => format!("approved the key {}", join.key.id()),
        Change::Moved(token) => format!("gave the ID {} to a machine", token.gateway.as_ref()?),
        Change::Described { gateway, .. } => format!("changed the name, groups or labels of {gateway}"),
        Change::Joined(_)
        | Change::MachineSeen { .. }
        | Change::CleanedUp(_)
        | Change::GenerationBegun { .. }
        | Change::TagSecretTaken { .. }
        | Change::RevokedAgain(_)
        | Change::Restored { .. }
        | Change::Accounted { .. } => return None,
    };
    Some(format!("{by} {action}"))
}

fn describe_event(Event { by, what, .. }: &Event) -> Option<String> {
    let Author::Operator { name } = by else { return None };
    match what {
        EventKind::Assigned { .. } => Some(format!("{name} assigned documents without a rollout")),
        EventKind::ModelAssigned { model, .. } => Some(format!("{name} assigned the model {}", model.name)),
        // These are parts of the change that the next event starts.
        EventKind::Created { .. } | EventKind::Enrolled { .. } => None,
        _ => Some(format!("{name} {} the rollout {}", what.name(), what.rollout()?)),
    }
}
