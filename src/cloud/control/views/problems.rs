//! Finds what is wrong with a gateway, for its view, the gauges and the alerts. `[pure]`

use std::collections::BTreeMap;

use crate::state::membership::Standing;
use crate::state::reports::{RejectedMessage, ReportedAlerts};
use crate::state::rollout::GatewayName;
use crate::state::{ControlState, timestamp};
use tidegate_common::sys::clock::{DRIFT_MS_MAX, describe_offset};
use tidegate_fleet::artifact::Rejection;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};

/// What alerts need to know about a gateway that has joined, and so is expected to report.
#[derive(Clone, Debug, Default)]
pub struct GatewayCondition {
    /// The name that people see, unless that is the ID.
    pub name: Option<String>,
    pub is_online: bool,
    /// When it joined, in Unix milliseconds.
    pub joined_ms: i64,
    /// Time of its last report, in Unix milliseconds. `None` if it has never reported.
    pub last_seen_ms: Option<i64>,
    /// The last time at which it is known to have been there, in Unix milliseconds. `None` while it is online.
    pub offline_since_ms: Option<i64>,
    /// Its current problems. Empty while it is offline.
    pub problems: Vec<Problem>,
    /// Whether no recent heartbeat is known, so that `problems` may lack those that the gateway has.
    pub lacks_health: bool,
    pub alerts: Option<ReportedAlerts>,
    /// Whether the gateway may run other alert rules than the fleet's, as after a restore or during a revision.
    pub has_unknown_rules: bool,
    /// Whether the gateway has not reported since the cloud was restored.
    pub is_unheard: bool,
    /// The ID of its outbox. Empty if it has never reported.
    pub incarnation: String,
    pub has_duplicate_identity: bool,
    pub groups: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

impl GatewayCondition {
    /// Returns `None` unless the gateway has joined, and is neither locked out nor retired.
    pub(super) fn of(state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> Option<Self> {
        let gateway = state.members.get(name).filter(|gateway| gateway.standing == Standing::Joined)?;
        let joined_ms = timestamp(gateway.registration.as_ref()?.joined_ms).unix_ms();
        let unreported = Self {
            name: gateway.name.clone(),
            joined_ms,
            offline_since_ms: Some(joined_ms),
            lacks_health: true,
            is_unheard: state.members.unheard().contains_key(name) && !state.has_returned(name),
            groups: gateway.profile.groups.clone(),
            labels: gateway.profile.labels.clone(),
            ..Self::default()
        };
        let Some(reported) = state.fleet.get(name) else { return Some(unreported) };

        let is_online = reported.is_online(now_ms, present_ms);
        let problems = problems(state, name, now_ms, present_ms);
        let last_seen_ms = timestamp(reported.last_seen_ms).unix_ms();
        // The broker may notice a dead connection only after the reports are overdue.
        let disconnected_ms = reported.disconnected_ms.filter(|at_ms| reported.is_present(*at_ms, present_ms));
        let offline_since_ms = disconnected_ms.map_or(last_seen_ms, |at_ms| timestamp(at_ms).unix_ms());
        Some(Self {
            is_online,
            last_seen_ms: Some(last_seen_ms),
            offline_since_ms: (!is_online).then_some(offline_since_ms),
            problems,
            lacks_health: !reported.has_current_health(now_ms, present_ms),
            alerts: reported.alerts.clone(),
            has_unknown_rules: state.alert_rules().has_other_rules(name),
            incarnation: reported.incarnation.clone(),
            has_duplicate_identity: reported.has_duplicate_identity(now_ms),
            ..unreported
        })
    }
}

/// Returns the last message that the gateway rejected, unless the gateway has been assigned or has accepted a new
/// configuration since then.
pub(super) fn current_rejection<'s>(state: &'s ControlState, gateway: &GatewayName) -> Option<&'s RejectedMessage> {
    let reported = state.fleet.get(gateway)?;
    let rejected = reported.rejected.as_ref()?;
    let assigned = state.rollouts.assignment(gateway);
    // A rollout that a restore has set back sends what the gateway has already. Rejecting that is no fault.
    let is_for_number = Rejection::NUMBER_CODES.contains(&rejected.code.as_str());
    if is_for_number && assigned.as_ref().is_some_and(|assigned| reported.has_content_of(assigned)) {
        return None;
    }
    let assigned_ms = assigned.map_or(0, |assigned| assigned.at_ms);
    let accepted_ms = reported.accepted.map_or(0, |(_, since_ms)| since_ms);
    (rejected.received_ms >= assigned_ms.max(accepted_ms)).then_some(rejected)
}

/// Returns the problems that `gateway` reports while it is online, and those that only the cloud can see.
pub(super) fn problems(state: &ControlState, gateway: &GatewayName, now_ms: u64, present_ms: u64) -> Vec<Problem> {
    let Some(reported) = state.fleet.get(gateway).filter(|reported| reported.is_online(now_ms, present_ms)) else {
        return Vec::new();
    };
    let mut problems = reported.health.as_ref().map(|health| health.problems.clone()).unwrap_or_default();
    let seconds_since = |time_ms: u64| now_ms.saturating_sub(time_ms) / 1000;
    for lasted_s in problems.iter_mut().flat_map(|problem| &mut problem.lasted_s) {
        *lasted_s = lasted_s.saturating_add(seconds_since(reported.present_ms));
    }
    if reported.is_too_old {
        let detail = format!(
            "It runs a build from before release 0.3.0, which can miss alarms and refuses newer rules. Upgrade it with \
             \"tidegate release rollout {} --gateway {gateway}\", or run install.sh on it.",
            env!("CARGO_PKG_VERSION")
        );
        let problem = Problem::new(Severity::Critical, ProblemCode::AlertsBlind, "Its program is too old", detail);
        problems.insert(0, problem.about("too-old"));
    }
    // A gateway that knows that its clock is wrong says so itself. Otherwise either clock may be the wrong one.
    let knows_fault = problems.iter().any(|problem| problem.code == ProblemCode::ClockWrong);
    let offset_ms = reported.clock_offset_ms.filter(|offset| offset.unsigned_abs() > DRIFT_MS_MAX);
    if let Some(offset_ms) = offset_ms.filter(|_| !knows_fault) {
        let detail = format!(
            "the gateway's clock is {} the server's, and either may be the wrong one; run \"tidegate doctor\" on \
             both, and give each a time service",
            describe_offset(offset_ms)
        );
        let problem = Problem::warning(ProblemCode::ClockWrong, "The clocks of gateway and server differ", detail);
        problems.push(Problem { lasted_s: reported.clocks_differ_since_ms.map(seconds_since), ..problem });
    }
    let has_documents = state.rollouts.assignment(gateway).is_some_and(|assigned| assigned.target.is_some());
    if let Some(failure) = reported.failure_without_document().filter(|_| has_documents) {
        let summary = "It runs without its pushed configuration";
        problems.push(Problem::error(ProblemCode::ConfigMissing, summary, &failure.reason));
    }
    if let Err(error) = state.layers().next_change(gateway) {
        problems.push(Problem::warning(
            ProblemCode::LayerBlocked,
            "Its configuration cannot follow its groups and labels",
            error.to_string(),
        ));
    }
    if let Some(obstacle) = state.alert_rules().obstacle(gateway) {
        problems.push(Problem::warning(
            ProblemCode::RulesBlocked,
            "It does not get the fleet's alert rules",
            obstacle.to_string(),
        ));
    }
    if let Some(former) = abandoned_name(state, gateway, now_ms, present_ms) {
        let detail = format!(
            "It has lost the key of {former}. If nobody has rewritten its card, its data directory does not \
             survive a reboot. Otherwise run \"tidegate gateways replace {former} --with {gateway}\", or remove \
             {former}."
        );
        let problem =
            Problem::warning(ProblemCode::JoinedAgain, format!("This machine has joined before, as {former}"), detail);
        problems.push(Problem { lasted_s: Some(seconds_since(reported.first_seen_ms)), ..problem });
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
