//! Finds what is wrong with a gateway, for its view, the gauges and the alerts. [pure]

use crate::fleet::state::ControlState;
use crate::fleet::state::membership::Standing;
use crate::fleet::state::reports::{RejectedMessage, ReportedState};
use crate::fleet::state::rollout::GatewayName;
use tidegate_common::sys::clock::{DRIFT_MS_MAX, describe_offset};
use tidegate_fleet::health::{Problem, Severity};

/// Number of waiting events from which a lane has a backlog. Fewer may just be in flight.
const BACKLOG_MIN: u64 = 64;

/// What alerts need to know about a gateway.
#[derive(Clone, Debug)]
pub struct GatewayCondition {
    pub is_online: bool,
    /// Whether it is online, and has neither an error nor a backlog.
    pub is_delivering: bool,
    /// `None` for a gateway that is locked out, and so is not expected to report.
    pub last_seen_ms: Option<i64>,
    pub problems: Vec<Problem>,
}

impl GatewayCondition {
    pub(super) fn of(
        state: &ControlState,
        name: &GatewayName,
        reported: &ReportedState,
        now_ms: u64,
        present_ms: u64,
    ) -> Self {
        let is_online = reported.is_present(now_ms, present_ms);
        let problems = problems(state, name, now_ms, present_ms);
        let has_error = problems.iter().any(|problem| problem.severity == Severity::Error);
        let has_backlog = reported.lanes.iter().any(|lane| lane.events >= BACKLOG_MIN);
        let last_seen_ms = match state.members.get(name).map(|gateway| gateway.standing) {
            Some(Standing::Revoked | Standing::Reserved) => None,
            _ => i64::try_from(reported.last_seen_ms).ok(),
        };
        Self { is_online, is_delivering: is_online && !has_error && !has_backlog, last_seen_ms, problems }
    }
}

/// Returns the last message that the gateway rejected, unless the gateway has been assigned a new configuration since
/// then.
pub(super) fn current_rejection<'s>(state: &'s ControlState, gateway: &GatewayName) -> Option<&'s RejectedMessage> {
    let since = state.rollouts.assignment(gateway).map_or(0, |assigned| assigned.at_ms);
    state.fleet.get(gateway)?.rejected.as_ref().filter(|refused| refused.received_ms >= since)
}

/// Returns the problems that `gateway` reports while it is online, and those that only the cloud can see.
pub(super) fn problems(state: &ControlState, gateway: &GatewayName, now_ms: u64, present_ms: u64) -> Vec<Problem> {
    let Some(reported) = state.fleet.get(gateway).filter(|reported| reported.is_present(now_ms, present_ms)) else {
        return Vec::new();
    };
    let mut problems = reported.health.as_ref().map(|health| health.problems.clone()).unwrap_or_default();
    // A gateway that knows that its clock is wrong says so itself. Otherwise either clock may be the wrong one.
    let knows_fault = problems.iter().any(|problem| problem.code == "clock-wrong");
    let offset_ms = reported.clock_offset_ms.filter(|offset| offset.unsigned_abs() > DRIFT_MS_MAX);
    if let Some(offset_ms) = offset_ms.filter(|_| !knows_fault) {
        let detail = format!(
            "the gateway's clock is {} the server's, and either may be the wrong one; run \"tidegate doctor\" on \
             both, and give each a time service",
            describe_offset(offset_ms)
        );
        problems.push(Problem::warning("clock-wrong", "The clocks of gateway and server differ", detail));
    }
    if let Err(error) = state.layers().next_change(gateway) {
        problems.push(Problem::warning(
            "layer-blocked",
            "Its configuration cannot follow its groups and labels",
            error.to_string(),
        ));
    }
    if let Some(former) = abandoned_name(state, gateway, now_ms, present_ms) {
        let detail = format!(
            "It has lost the key of {former}. If nobody has rewritten its card, its data directory does not \
             survive a reboot. Otherwise run \"tidegate gateways replace {former} --with {gateway}\", or remove \
             {former}."
        );
        problems.push(Problem::warning("joined-again", format!("This machine has joined before, as {former}"), detail));
    }
    problems
}

/// Returns the name under which the machine of `gateway` had joined before, if that has been offline ever since.
/// One machine may also run two gateways side by side.
///
/// Only the later gateway gets a problem, because anybody with a join token can claim any hardware ID.
fn abandoned_name<'s>(
    state: &'s ControlState,
    gateway: &GatewayName,
    now_ms: u64,
    present_ms: u64,
) -> Option<&'s GatewayName> {
    let registration = state.members.get(gateway)?.registration.as_ref()?;
    let (name, former) = state.members.former_gateway(registration)?;
    let is_abandoned = match state.fleet.get(name) {
        Some(reported) => !reported.is_present(now_ms, present_ms) && reported.last_seen_ms <= registration.joined_ms,
        None => now_ms.saturating_sub(former.joined_ms) > present_ms,
    };
    is_abandoned.then_some(name)
}
