//! Runs the rollout controller in the leader, which turns gateway reports into log events and appends its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::gate_monitor::GateMonitor;
use crate::fleet::state::layers::{self, LayerChange};
use crate::fleet::state::reports::{NEXT_S_MAX, ReportedState};
use crate::fleet::state::rollout::{
    Assignment, Author, BATCH_MAX, EventKind, EventRejection, GatewayName, GatewayVerdict, RolloutId, Stack, UnixMs,
    Verdict, VerdictModel,
};
use crate::fleet::state::{ControlState, artifact};
use crate::fleet::{AppendError, Control, DOCUMENTS, LOG, LeaderTerm, REPORTS, SharedState};
use crate::topics::LeaderLease;
use tidegate_common::sys::duration::millis;
use tidegate_config::layers::Labels;
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::report::MODELS_NOT_STORED;

/// Interval at which the rollout controller processes gateway reports. Reports from the same interval are batched into
/// one log event.
///
/// The gateways of one wave typically respond within one interval.
const TICK: Duration = Duration::from_millis(250);

/// Interval between checks for gateways that have stopped reporting or that report an unknown update.
const ABSENT_TICK: Duration = Duration::from_secs(5);

/// Delay before the rollout controller tries to act as leader again after an error.
const PAUSE: Duration = Duration::from_secs(2);

/// Delay before the desired configuration and models are resent to a gateway that is online but has not received them.
const RESEND_DELAY: Duration = Duration::from_secs(60);

/// Initial delay before resending an update that a gateway received but later lost.
///
/// The delay doubles each time, because the gateway may keep rejecting the message. This applies when the update is
/// gone from both the gateway's disk and its inbox topic.
const LOST_RESEND_DELAY: Duration = Duration::from_secs(120);

const LOST_RESEND_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Time after which a gateway that rejected an update counts as failed. `control.absent_after` applies instead if it is
/// shorter.
///
/// A timeout is needed because a gateway reports each rejected message only once.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Grace period before a gateway that keeps rejecting an update is marked as failed. It starts at the first rejection.
const SECOND_REJECTION_AFTER: Duration = Duration::from_secs(30);

/// Time during which no gateway is marked absent after the cloud resumes reading status reports.
///
/// Every online gateway reports again within this time. Reports sent during the interruption carry their senders'
/// timestamps.
const REPORT_GAP_GRACE: Duration = Duration::from_secs(2 * NEXT_S_MAX);

/// An error that ends this process's term as leader.
#[derive(Debug, thiserror::Error)]
enum TermError {
    #[error(transparent)]
    Append(#[from] AppendError),
    #[error("{0}")]
    Fenced(EventRejection),
    #[error("event {0} of the rollout log was written by a newer version of Tidegate")]
    UnknownEvent(u64),
}

/// Runs the controller whenever this process is the leader, until `stop` is canceled.
pub async fn run(control: Control, mut leases: watch::Receiver<Option<LeaderLease>>, stop: CancellationToken) {
    loop {
        let held = leases.borrow_and_update().clone();
        if let Some(held) = held.filter(|held| !held.lost().is_cancelled()) {
            // Losing leadership cancels the term at any point, which is safe because all state is in the log.
            let result = held.lost().run_until_cancelled(run_term(&control, &held)).await;
            control.lock().step_down();
            match result {
                Some(Ok(())) | None => tracing::info!("this process is no longer the rollout leader"),
                Some(Err(e)) => tracing::warn!(reason = %e, "the rollout controller stopped; retrying"),
            }
            held.lost().run_until_cancelled(tokio::time::sleep(PAUSE)).await;
            continue;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leases.changed() => if changed.is_err() { return },
        }
    }
}

impl SharedState {
    fn is_leading(&self) -> bool {
        self.is_leader && self.topics[LOG].is_read
    }

    fn step_down(&mut self) {
        (self.is_leader, self.term) = (false, None);
        self.state.to_send.clear();
    }
}

/// Records this process as leader in the rollout log, then drives the rollouts until an error ends its leadership.
async fn run_term(control: &Control, lease: &LeaderLease) -> Result<(), TermError> {
    while !control.lock().topics[LOG].is_read {
        tokio::time::sleep(TICK).await;
    }
    if let Some(index) = control.with(|state| state.unknown_event) {
        return Err(TermError::UnknownEvent(index));
    }
    let name = format!("{}.{}", control.0.name, &tidegate_common::sys::random::hex16()[..4]);
    let epoch = control.with(|state| state.rollouts.leader().0) + 1;
    let me = CurrentLeader { epoch, name, started: Instant::now(), started_ms: control.now_ms() };
    control.append_at(me.now_ms(), me.author(), EventKind::Claimed).await?.result.map_err(TermError::Fenced)?;
    {
        let mut shared = control.lock();
        let SharedState { state, is_leader, term, .. } = &mut *shared;
        (*is_leader, *term) = (true, Some(LeaderTerm { lease: lease.clone(), epoch: me.epoch, name: me.name.clone() }));
        state.to_send = state.rollouts.outstanding().cloned().collect();
        state.fleet.mark_all_fresh();
    }
    tracing::info!(epoch = me.epoch, "this process is now the rollout leader");
    let mut watch = ControllerMemory::default();
    // A process that reads the control topics again from their start must not decide on the part that it has read.
    while control.lock().is_leading() {
        for what in control.due_events(&mut watch, me.now_ms()) {
            match control.append_at(me.now_ms(), me.author(), what).await {
                Ok(applied) => match applied.result {
                    Err(e @ EventRejection::Fenced { .. }) => return Err(TermError::Fenced(e)),
                    // An operator's change came first. The next pass decides again.
                    Err(e) => tracing::debug!(reason = %e, "the rollout log rejected a controller decision"),
                    Ok(()) => {}
                },
                Err(e) => return Err(e.into()),
            }
        }
        if let Some(index) = control.with(|state| state.unknown_event) {
            return Err(TermError::UnknownEvent(index));
        }
        tokio::time::sleep(TICK).await;
    }
    Ok(())
}

struct CurrentLeader {
    epoch: u64,
    name: String,
    started: Instant,
    started_ms: UnixMs,
}

impl CurrentLeader {
    /// Returns a monotonic Unix time for timing rollout waves.
    ///
    /// It is the wall clock time when this process became leader, plus the time elapsed since then.
    fn now_ms(&self) -> UnixMs {
        self.started_ms.saturating_add(millis(self.started.elapsed()))
    }

    fn author(&self) -> Author {
        Author::Controller { epoch: self.epoch, name: self.name.clone() }
    }
}

#[derive(Default)]
struct ControllerMemory {
    /// When the reader of gateway reports last caught up with its Pulsar topic, or `None` while it is behind.
    reports_since: Option<Instant>,
    absent_checked_at: Option<Instant>,
    ahead_checked_at: Option<Instant>,
    resends: BTreeMap<GatewayName, ResendState>,
    has_logged_ahead: bool,
    rejections: BTreeMap<GatewayName, RejectionTracker>,
    gates: GateMonitor,
    /// Gateways that the controller has already tried to add to a running rollout. The `u64` is the gateway's
    /// first-seen time.
    tried: BTreeSet<(GatewayName, RolloutId, u64)>,
}

/// Tracks a gateway's rejections of an update, to decide when the gateway counts as failed.
struct RejectionTracker {
    number: u64,
    /// Time of a rejection that predates the gateway's current update and is therefore ignored, in Unix milliseconds.
    old_ms: Option<u64>,
    /// Time of the gateway's first rejection of this update, in Unix milliseconds and as a local `Instant`.
    last: Option<(u64, Instant)>,
}

impl RejectionTracker {
    fn new(assignment: &Assignment, received_ms: u64) -> Self {
        let old_ms = (received_ms < assignment.at_ms).then_some(received_ms);
        Self { number: assignment.number, old_ms, last: None }
    }

    fn is_final(&mut self, received_ms: u64, timeout: Duration) -> bool {
        if self.old_ms == Some(received_ms) {
            return false;
        }
        let (last_ms, since) = *self.last.get_or_insert((received_ms, Instant::now()));
        let again = last_ms != received_ms && since.elapsed() >= SECOND_REJECTION_AFTER;
        again || since.elapsed() >= timeout
    }
}

struct ResendState {
    number: u64,
    at: Instant,
    lost_delay: Duration,
}

impl ControllerMemory {
    fn log_ahead(&mut self, state: &ControlState, now_ms: UnixMs) {
        let problem = state.ahead_problem(state.fleet.after(None).map(|(gateway, _)| gateway), now_ms);
        if let Some(problem) = problem.as_ref().filter(|_| !self.has_logged_ahead) {
            tracing::warn!("{problem}");
        }
        self.has_logged_ahead = problem.is_some();
    }

    /// Returns whether it is time to resend an update to an online gateway that lacks it.
    ///
    /// `is_due` is `true` if the gateway has not reported a result for the update yet.
    fn should_resend(&mut self, gateway: &GatewayName, number: u64, is_due: bool) -> bool {
        let new = || ResendState { number, at: Instant::now(), lost_delay: LOST_RESEND_DELAY };
        let again = self.resends.entry(gateway.clone()).or_insert_with(new);
        if again.number != number {
            *again = new();
        }
        let is_time = again.at.elapsed() > if is_due { RESEND_DELAY } else { again.lost_delay };
        if is_time {
            again.at = Instant::now();
            if !is_due {
                again.lost_delay = (again.lost_delay * 2).min(LOST_RESEND_DELAY_MAX);
            }
        }
        is_time
    }

    /// Reports an online gateway as failed if it has rejected its update twice. A single rejection is enough once
    /// `timeout` has passed.
    fn rejection_verdict(
        &mut self,
        gateway: &GatewayName,
        seen: &ReportedState,
        assignment: &Assignment,
        timeout: Duration,
    ) -> Option<GatewayVerdict> {
        let refused = seen.rejected.as_ref()?;
        let new = || RejectionTracker::new(assignment, refused.received_ms);
        let refusing = self.rejections.entry(gateway.clone()).or_insert_with(new);
        if refusing.number != assignment.number {
            *refusing = new();
        }
        let is_final = refusing.is_final(refused.received_ms, timeout);
        let reason = crate::fleet::state::reports::sanitize(format!("refused: {}", refused.reason));
        is_final.then(|| GatewayVerdict {
            gateway: gateway.clone(),
            number: assignment.number,
            model: None,
            verdict: Verdict::Failure,
            reason,
        })
    }
}

impl Control {
    fn due_events(&self, watch: &mut ControllerMemory, lead_ms: UnixMs) -> Vec<EventKind> {
        let now_ms = self.now_ms();
        let mut shared = self.lock();
        let reports = shared.progress(REPORTS);
        let SharedState { state, topics, .. } = &mut *shared;
        let timeout = REJECTION_TIMEOUT.min(self.0.config.absent_after);
        // Until the reports are read, the fleet may include gateways that were removed later.
        let is_read = reports.is_read && topics[DOCUMENTS].is_read;
        let mut due = if is_read { process_reports(state, watch, timeout) } else { Vec::new() };
        let reports_current = reports.is_current;
        due.extend(state.decide(lead_ms, reports_current));
        if reports_current {
            let current_since = *watch.reports_since.get_or_insert_with(Instant::now);
            // Mark gateways absent only after watching the reports long enough to notice an absence.
            let since = reports.since.unwrap_or(current_since);
            let patience = self.0.config.absent_after;
            let is_seen = since.elapsed() >= patience && current_since.elapsed() >= patience.min(REPORT_GAP_GRACE);
            let recently_checked = watch.absent_checked_at.is_some_and(|at| at.elapsed() < ABSENT_TICK);
            if is_seen && !recently_checked {
                watch.absent_checked_at = Some(Instant::now());
                let watched_ms = now_ms.saturating_sub(millis(since.elapsed()));
                let known_ms = state.fleet.since_ms().map_or(watched_ms, |since_ms| since_ms.min(watched_ms));
                let times = AbsenceThresholds {
                    now_ms,
                    absent_after_ms: millis(patience),
                    present_ms: self.present_ms(),
                    known_ms,
                };
                due.extend(absent(state, &times));
            }
            if watch.ahead_checked_at.is_none_or(|at| at.elapsed() >= ABSENT_TICK) {
                watch.ahead_checked_at = Some(Instant::now());
                watch.log_ahead(state, now_ms);
            }
        } else {
            watch.reports_since = None;
        }
        due
    }
}

#[derive(Default)]
struct MissingAssignments {
    labels: Vec<(GatewayName, Labels)>,
    joins: BTreeMap<RolloutId, Vec<GatewayName>>,
    stacks: BTreeMap<Stack, Vec<GatewayName>>,
}

impl MissingAssignments {
    fn check(
        &mut self,
        state: &ControlState,
        watch: &mut ControllerMemory,
        (gateway, seen): (&GatewayName, &ReportedState),
    ) {
        match state.layer_change(gateway) {
            Ok(Some(LayerChange::Join(rollout, labels))) => {
                if watch.tried.insert((gateway.clone(), rollout.clone(), seen.first_seen_ms)) {
                    self.labels.extend(labels.map(|labels| (gateway.clone(), labels)));
                    self.joins.entry(rollout).or_default().push(gateway.clone());
                }
            }
            Ok(Some(LayerChange::Assign(stack))) => {
                watch.tried.retain(|(tried, ..)| tried != gateway);
                self.stacks.entry(stack).or_default().push(gateway.clone());
            }
            // The gateway's view shows the error.
            Ok(None) | Err(_) => {
                // Once all reports have been read, the gateway's reported state is current.
                if let Some(stack) = watch.reports_since.and_then(|_| lost_document(state, gateway, seen)) {
                    self.stacks.entry(stack).or_default().push(gateway.clone());
                }
            }
        }
    }

    fn into_events(self) -> impl Iterator<Item = EventKind> {
        let chunks =
            |gateways: Vec<GatewayName>| gateways.chunks(BATCH_MAX).map(<[GatewayName]>::to_vec).collect::<Vec<_>>();
        let joins = self.joins.into_iter().flat_map(move |(rollout, gateways)| {
            chunks(gateways).into_iter().map(move |gateways| EventKind::Enrolled { rollout: rollout.clone(), gateways })
        });
        let stacks = self.stacks.into_iter().flat_map(move |(stack, gateways)| {
            chunks(gateways).into_iter().map(move |gateways| EventKind::Assigned { gateways, target: stack.clone() })
        });
        layers::labeled(self.labels).into_iter().chain(joins).chain(stacks)
    }
}

/// Returns the configuration to resend to a gateway that has lost its last working configuration from disk.
///
/// This is needed when the gateway's newest update failed. Its inbox topic then cannot restore the working document.
///
/// The gateway must report the loss. Running the local configuration is not enough, because it may have abandoned a
/// document that cut off its link. A gateway that lost all its state retries its latest assignment first.
fn lost_document(state: &ControlState, gateway: &GatewayName, seen: &ReportedState) -> Option<Stack> {
    let epoch = state.documents.trust().epoch();
    let lost = seen.lost.filter(|lost| lost.epoch == epoch);
    let document = lost.and_then(|lost| state.rollouts.kept_document(gateway, Some(lost.n)));
    document.or_else(|| state.rollouts.kept_document(gateway, None).filter(|_| seen.has_lost_everything(epoch)))
}

/// Filters out irrelevant failures from a gateway that cannot store models.
///
/// Such a gateway reports every model as failed. Only the failure of the model being rolled out is counted.
fn is_counted(state: &ControlState, said: &GatewayVerdict) -> bool {
    let brought = || state.rollouts.model_of(&said.gateway).zip(said.model.as_ref());
    !said.reason.starts_with(MODELS_NOT_STORED) || brought().is_some_and(|(model, said)| said.concerns(model))
}

fn process_reports(state: &mut ControlState, watch: &mut ControllerMemory, timeout: Duration) -> Vec<EventKind> {
    let mut lacking = MissingAssignments::default();
    let (mut reports, epoch) = (Vec::<GatewayVerdict>::new(), state.documents.trust().epoch());
    for gateway in state.fleet.take_fresh() {
        let Some(seen) = state.fleet.get(&gateway) else { continue };
        state.lists_to_check.insert(gateway.clone());
        // The same number from another log, with a different document, is not a success of this assignment.
        let is_other = state.rollouts.assignment(&gateway).is_some_and(|assigned| {
            seen.has_other_document(AssignmentNumber::new(epoch, assigned.number), assigned.target.map(artifact))
        });
        let counts = |report: &GatewayVerdict| !is_other || report.verdict != Verdict::Success;
        let verdicts = seen.verdicts(&gateway, epoch).filter(counts);
        let of_models = seen.model_verdicts(&gateway, epoch).filter(|said| is_counted(state, said));
        let verdicts =
            verdicts.chain(of_models.filter_map(|said| watch.gates.apply_gates(&state.rollouts, seen, said)));
        reports.extend(verdicts.filter(|report| state.rollouts.is_changed_by(report)));
        lacking.check(state, watch, (&gateway, seen));
        let Some(assignment) = state.rollouts.assignment(&gateway) else { continue };
        let at = AssignmentNumber::new(epoch, assignment.number);
        // This includes a gateway with a higher number, which rejects this assignment as outdated.
        match state.rollouts.is_outstanding(&gateway) && seen.number() != at {
            true => {
                let failed = watch.rejection_verdict(&gateway, seen, &assignment, timeout);
                // Rejecting the message also rejects the model that the rollout assigns with it.
                let model = failed.as_ref().and_then(|failed| Some((failed, state.rollouts.model_of(&gateway)?)));
                let model = model.map(|(failed, model)| GatewayVerdict {
                    model: Some(VerdictModel { name: model.name.clone(), version: model.version, mode: None }),
                    ..failed.clone()
                });
                reports.extend(failed.into_iter().chain(model).filter(|report| state.rollouts.is_changed_by(report)));
            }
            false => drop(watch.rejections.remove(&gateway)),
        }
        // A trust bundle with a higher epoch invalidates the gateway's assignment, even one that it has already decided
        // on.
        let is_past = seen.accepted.is_some_and(|(accepted, _)| accepted.epoch < epoch);
        let is_outstanding = state.rollouts.is_outstanding(&gateway);
        if seen.number() < at {
            // The epoch may have begun while no leader ran, as in a recovery. The inbox then has a void assignment.
            let may_be_unsent = is_past && !is_outstanding && !watch.resends.contains_key(&gateway);
            if watch.should_resend(&gateway, assignment.number, is_outstanding || is_past) || may_be_unsent {
                state.to_send.insert(gateway);
            }
        } else {
            watch.resends.remove(&gateway);
        }
    }
    let reported = reports.chunks(BATCH_MAX).map(|reports| EventKind::Reported { reports: reports.to_vec() });
    reported.chain(lacking.into_events()).collect()
}

struct AbsenceThresholds {
    now_ms: UnixMs,
    /// Time without a report after which a gateway may be marked absent, in milliseconds.
    absent_after_ms: u64,
    /// Maximum age of a gateway's last report for the gateway to count as online, in milliseconds.
    present_ms: u64,
    /// Start of the period for which all gateway reports have been read. Older reports may have expired in Pulsar.
    known_ms: UnixMs,
}

/// Returns `Absent` events for offline gateways, so that a rollout can continue without them.
///
/// A gateway qualifies if it was already offline when its update was sent. It must also not have reported within
/// `control.absent_after`.
///
/// A gateway that went silent after its assignment may have been broken by it. The rollout waits for such a gateway
/// until an operator promotes the wave.
fn absent(state: &ControlState, times: &AbsenceThresholds) -> Vec<EventKind> {
    let was_away = |gateway: &GatewayName, at_ms: UnixMs| match state.fleet.get(gateway) {
        Some(seen) => seen.last_seen_ms < at_ms && !seen.is_present(at_ms, times.present_ms),
        // Older reports may have expired, but the leader at that time has already judged the gateway.
        None => times.known_ms <= at_ms,
    };
    let is_gone = |gateway: &&GatewayName| {
        let last_seen_ms = state.fleet.get(gateway).map_or(0, |seen| seen.last_seen_ms);
        times.now_ms.saturating_sub(last_seen_ms) > times.absent_after_ms
            && state.rollouts.assignment(gateway).is_some_and(|assigned| was_away(gateway, assigned.at_ms))
    };
    let mut due = Vec::new();
    for id in state.rollouts.ids() {
        let gone: Vec<GatewayName> = state.rollouts.pending_gateways(id).filter(is_gone).cloned().collect();
        due.extend(
            gone.chunks(BATCH_MAX)
                .map(|gateways| EventKind::Absent { rollout: id.clone(), gateways: gateways.to_vec() }),
        );
    }
    due
}

#[cfg(test)]
mod cut_off;

#[cfg(test)]
mod tests;
