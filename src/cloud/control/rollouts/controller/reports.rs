//! Turns the gateways' new reports into log events, and queues the assignments that must be sent again.
//!
//! A *verdict* is a gateway's success or failure with a document or a model. A *stack* is a gateway's documents, one
//! per layer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::rollouts::gate_monitor::GateMonitor;
use crate::state::ControlState;
use crate::state::layers::{self, LayerChange};
use crate::state::reports::{ReportedState, sanitize};
use crate::state::rollout::{
    Assignment, BATCH_MAX, EventKind, GatewayName, GatewayVerdict, RolloutId, Stack, VERDICTS_MAX, Verdict,
    VerdictModel,
};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::report::{MODELS_NOT_STORED, Outcome};

/// Delay before the desired configuration and models are resent to a gateway that is online but has not received them.
const RESEND_DELAY: Duration = Duration::from_secs(60);

/// Initial delay before resending an update that a gateway received but later lost.
///
/// The delay doubles each time, because the gateway may keep rejecting the message. This applies when the update is
/// gone from both the gateway's disk and its inbox topic.
const LOST_RESEND_DELAY: Duration = Duration::from_secs(120);

const LOST_RESEND_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Time after a failure at which a gateway without any document tries its documents again, in milliseconds.
const RETRY_AFTER_MS: u64 = 15 * 60_000;

/// Grace period before a gateway that keeps rejecting an update is marked as failed. It starts at the first rejection.
const SECOND_REJECTION_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct ReportProcessor {
    resends: BTreeMap<GatewayName, ResendState>,
    rejections: BTreeMap<GatewayName, RejectionTracker>,
    gates: GateMonitor,
    /// The enrollments that were already tried, so that one without effect is not repeated at every report.
    ///
    /// The number is the time of the gateway's first report. It changes if the gateway is removed and returns.
    tried: BTreeSet<(GatewayName, RolloutId, u64)>,
}

/// The labels, rollouts and stacks that gateways lack.
#[derive(Default)]
struct MissingAssignments {
    labels: Vec<(GatewayName, Stack)>,
    joins: BTreeMap<RolloutId, Vec<GatewayName>>,
    stacks: BTreeMap<Stack, Vec<GatewayName>>,
}

/// Tracks a gateway's rejections of an update, to decide when the gateway counts as failed.
struct RejectionTracker {
    /// The number of the rejected assignment.
    number: u64,
    /// Time of a rejection that predates the gateway's current update and is therefore ignored, in Unix milliseconds.
    old_ms: Option<u64>,
    /// Time of the gateway's first rejection of this update, in Unix milliseconds and as a local `Instant`.
    first: Option<(u64, Instant)>,
}

/// The reason why a gateway lacks its assignment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResendCause {
    /// The gateway has not given its verdict yet.
    Outstanding,
    /// The gateway has given its verdict, but a trust bundle with a higher epoch has voided the assignment since.
    Voided,
    /// The gateway has given its verdict, and has lost the assignment since.
    Lost,
}

/// The timer for sending an assignment again to a gateway that lacks it.
struct ResendState {
    /// The number of the assignment.
    number: u64,
    /// The start of the current delay.
    at: Instant,
    /// The delay that applies if the gateway had the assignment and lost it.
    lost_delay: Duration,
}

impl ReportProcessor {
    /// Returns the events that follow from the reports since the last call.
    ///
    /// A gateway fails `rejection_timeout` after it has rejected its assignment. `is_current` says whether this process
    /// has all reports.
    pub fn process(
        &mut self,
        state: &mut ControlState,
        rejection_timeout: Duration,
        is_current: bool,
        is_online: impl Fn(&ReportedState) -> bool,
    ) -> Vec<EventKind> {
        let epoch = state.documents.trust().epoch();
        let mut verdicts = Vec::new();
        let mut missing = MissingAssignments::default();
        for gateway in state.fleet.take_fresh() {
            let Some(reported) = state.fleet.get(&gateway) else { continue };
            state.parts_to_check.insert(gateway.clone());
            let assignment = state.rollouts.assignment(&gateway);
            if !is_recovering(state, &gateway, reported) {
                verdicts.extend(reported.verdicts(&gateway, epoch, assignment.as_ref()));
            }
            for verdict in reported.model_verdicts(&gateway, epoch, assignment.as_ref()) {
                if is_counted(state, &verdict) {
                    verdicts.extend(self.gates.apply_gates(&state.rollouts, reported, verdict));
                }
            }
            let has_right_layers = self.follow_layers(state, &gateway, reported, is_online(reported), &mut missing);
            if has_right_layers
                && is_current
                && let Some(stack) =
                    lost_document(state, &gateway, reported).or_else(|| retry(state, &gateway, reported))
            {
                missing.stacks.entry(stack).or_default().push(gateway.clone());
            }
            let Some(assignment) = assignment else { continue };
            verdicts.extend(self.rejection_verdicts(state, &gateway, reported, &assignment, rejection_timeout));
            if self.needs_resend(state, &gateway, reported, &assignment, is_current) {
                state.to_send.insert(gateway);
            }
        }
        verdicts.retain(|verdict| state.rollouts.is_changed_by(verdict));
        let reported = verdicts.chunks(VERDICTS_MAX).map(|reports| EventKind::Reported { reports: reports.to_vec() });
        reported.chain(missing.into_events()).collect()
    }

    /// Adds to `missing` what the gateway's groups and labels call for. Returns `true` if they call for nothing.
    fn follow_layers(
        &mut self,
        state: &ControlState,
        gateway: &GatewayName,
        reported: &ReportedState,
        is_online: bool,
        missing: &mut MissingAssignments,
    ) -> bool {
        match state.layers().next_change(gateway) {
            // Only an operator may undo what a restore has made this cloud forget.
            Ok(Some(LayerChange::Join(rollout, _))) if state.rollout_obstacle(&rollout, [gateway]).is_some() => false,
            Ok(Some(LayerChange::Assign(_))) if state.ahead().obstacle([gateway], None, None).is_some() => false,
            // It would hold up a wave. It joins when it returns.
            Ok(Some(LayerChange::Join(rollout, _))) if !is_online && is_running_revision(state, &rollout) => false,
            Ok(Some(LayerChange::Join(rollout, stack))) => {
                if self.tried.insert((gateway.clone(), rollout.clone(), reported.first_seen_ms)) {
                    missing.labels.extend(stack.map(|stack| (gateway.clone(), stack)));
                    missing.joins.entry(rollout).or_default().push(gateway.clone());
                }
                false
            }
            Ok(Some(LayerChange::Assign(stack))) => {
                self.tried.retain(|(tried, ..)| tried != gateway);
                missing.stacks.entry(stack).or_default().push(gateway.clone());
                false
            }
            // The gateway's view shows the error.
            Ok(None) | Err(_) => true,
        }
    }

    /// Returns failures for a gateway that has rejected its assignment twice, or once if `timeout` has passed since.
    fn rejection_verdicts(
        &mut self,
        state: &ControlState,
        gateway: &GatewayName,
        reported: &ReportedState,
        assignment: &Assignment,
        timeout: Duration,
    ) -> Vec<GatewayVerdict> {
        let number = AssignmentNumber::new(state.documents.trust().epoch(), assignment.number);
        // Only an equal number shows that the gateway has this assignment. With a higher one, it rejects this one as
        // outdated.
        if !state.rollouts.is_outstanding(gateway) || reported.number() == number {
            self.rejections.remove(gateway);
            return Vec::new();
        }
        let Some(rejected) = &reported.rejected else { return Vec::new() };
        let new_tracker = || RejectionTracker::new(assignment, rejected.received_ms);
        let tracker = self.rejections.entry(gateway.clone()).or_insert_with(new_tracker);
        if tracker.number != assignment.number {
            *tracker = new_tracker();
        }
        if !tracker.is_final(rejected.received_ms, timeout) {
            return Vec::new();
        }
        let failure = |model| GatewayVerdict {
            gateway: gateway.clone(),
            number: assignment.number,
            model,
            verdict: Verdict::Failure,
            // The code of the rejection is about the message, and says nothing about a model in it.
            code: String::new(),
            reason: sanitize(format!("refused: {}", rejected.reason)),
        };
        let mut failures = vec![failure(None)];
        // Rejecting the message also rejects the model that the rollout assigns with it.
        if let Some(model) = state.rollouts.model_of(gateway) {
            failures.push(failure(Some(VerdictModel { name: model.name.clone(), version: model.version, mode: None })));
        }
        failures
    }

    /// Returns whether the gateway lacks its assignment, and it is time to send that again.
    fn needs_resend(
        &mut self,
        state: &ControlState,
        gateway: &GatewayName,
        reported: &ReportedState,
        assignment: &Assignment,
        is_current: bool,
    ) -> bool {
        let epoch = state.documents.trust().epoch();
        if reported.number() >= AssignmentNumber::new(epoch, assignment.number) {
            self.resends.remove(gateway);
            return false;
        }
        let cause = if state.rollouts.is_outstanding(gateway) {
            ResendCause::Outstanding
        } else if reported.accepted.is_some_and(|(accepted, _)| accepted.epoch < epoch) {
            ResendCause::Voided
        } else {
            ResendCause::Lost
        };
        // The epoch may have begun while no leader ran, as in a recovery. Then nobody has sent the assignment for the
        // new epoch, so the first resend does not wait. Nor does it for a new disk, whose inbox is empty after a restore.
        let has_new_disk = is_current && cause == ResendCause::Lost && reported.number() == AssignmentNumber::default();
        let is_due_at_once = (cause == ResendCause::Voided || has_new_disk) && !self.resends.contains_key(gateway);
        let resend = self.resends.entry(gateway.clone()).or_insert_with(|| ResendState::new(assignment.number));
        if resend.number != assignment.number {
            *resend = ResendState::new(assignment.number);
        }
        resend.take_if_due(cause) || is_due_at_once
    }
}

impl MissingAssignments {
    fn into_events(self) -> Vec<EventKind> {
        let mut events = layers::labeled(self.labels);
        for (rollout, gateways) in self.joins {
            for batch in gateways.chunks(BATCH_MAX) {
                events.push(EventKind::Enrolled { rollout: rollout.clone(), gateways: batch.to_vec() });
            }
        }
        for (stack, gateways) in self.stacks {
            for batch in gateways.chunks(BATCH_MAX) {
                events.push(EventKind::Assigned { gateways: batch.to_vec(), target: stack.clone() });
            }
        }
        events
    }
}

impl RejectionTracker {
    fn new(assignment: &Assignment, received_ms: u64) -> Self {
        let old_ms = (received_ms < assignment.at_ms).then_some(received_ms);
        Self { number: assignment.number, old_ms, first: None }
    }

    /// Records the gateway's latest rejection, and returns whether the gateway now counts as failed.
    fn is_final(&mut self, received_ms: u64, timeout: Duration) -> bool {
        if self.old_ms == Some(received_ms) {
            return false;
        }
        let (first_ms, since) = *self.first.get_or_insert((received_ms, Instant::now()));
        let has_rejected_again = first_ms != received_ms && since.elapsed() >= SECOND_REJECTION_AFTER;
        has_rejected_again || since.elapsed() >= timeout
    }
}

impl ResendState {
    fn new(number: u64) -> Self {
        Self { number, at: Instant::now(), lost_delay: LOST_RESEND_DELAY }
    }

    /// Returns whether the delay has passed, and then starts the next one.
    fn take_if_due(&mut self, cause: ResendCause) -> bool {
        let delay = match cause {
            ResendCause::Outstanding | ResendCause::Voided => RESEND_DELAY,
            ResendCause::Lost => self.lost_delay,
        };
        if self.at.elapsed() <= delay {
            return false;
        }
        self.at = Instant::now();
        if cause == ResendCause::Lost {
            self.lost_delay = (self.lost_delay * 2).min(LOST_RESEND_DELAY_MAX);
        }
        true
    }
}

fn is_running_revision(state: &ControlState, rollout: &RolloutId) -> bool {
    let spec = state.rollouts.created(rollout);
    spec.is_some_and(|spec| spec.stage.is_active() && spec.is_whole_fleet())
}

/// Returns whether the gateway is retrying the documents of a finished change, for example after disk damage.
///
/// That is no verdict on them. A failure in the log would give the next assignment their predecessors.
fn is_recovering(state: &ControlState, gateway: &GatewayName, reported: &ReportedState) -> bool {
    let rollouts = &state.rollouts;
    let is_in_document_rollout = rollouts.rollout_of(gateway).is_some() && rollouts.model_of(gateway).is_none();
    let is_decided = !rollouts.is_outstanding(gateway) && !is_in_document_rollout;
    let is_temporary = reported.decided.as_ref().is_some_and(|decided| decided.is_temporary());
    is_decided && (is_temporary || reported.has_lost_everything(state.documents.trust().epoch()))
}

/// Returns the documents to assign again to a gateway that has none, because their trial has failed.
///
/// Its local configuration is no state to stay in, and the cause may have passed. After a fallback, the gateway decides.
fn retry(state: &ControlState, gateway: &GatewayName, reported: &ReportedState) -> Option<Stack> {
    let failure = reported.failure_without_document().filter(|failure| failure.outcome != Outcome::Fallback)?;
    let assignment = state.rollouts.assignment(gateway).filter(|assigned| assigned.target.is_some())?;
    let is_current = failure.at() == AssignmentNumber::new(state.documents.trust().epoch(), assignment.number);
    // The server's clock may have been set back meanwhile.
    let is_due = reported.last_seen_ms.abs_diff(failure.received_ms) >= RETRY_AFTER_MS;
    (is_current && is_due && state.rollouts.rollout_of(gateway).is_none()).then_some(assignment.stack)
}

/// Returns whether a verdict on a model counts. A gateway that cannot store models reports all of them as failed, and
/// then only the model of its rollout counts.
fn is_counted(state: &ControlState, verdict: &GatewayVerdict) -> bool {
    if verdict.code != MODELS_NOT_STORED {
        return true;
    }
    let Some(rolled_out) = state.rollouts.model_of(&verdict.gateway) else { return false };
    verdict.model.as_ref().is_some_and(|model| model.concerns(rolled_out))
}

/// Returns the configuration to resend to a gateway that has lost its last working configuration from disk.
///
/// This is needed when the gateway's newest update failed. Its inbox topic then cannot restore the working document.
///
/// The gateway must report the loss. Running the local configuration is not enough, because it may have abandoned a
/// document that cut off its link. A gateway that lost all its state retries its latest assignment first.
fn lost_document(state: &ControlState, gateway: &GatewayName, reported: &ReportedState) -> Option<Stack> {
    let epoch = state.documents.trust().epoch();
    let lost = reported.lost.filter(|lost| lost.epoch == epoch);
    let document = lost.and_then(|lost| state.rollouts.kept_document(gateway, Some(lost.n)));
    document.or_else(|| state.rollouts.kept_document(gateway, None).filter(|_| reported.has_lost_everything(epoch)))
}
