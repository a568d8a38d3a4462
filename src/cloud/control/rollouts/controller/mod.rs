//! Runs the rollout controller in the leader, which turns gateway reports into log events and appends its decisions.

mod absence;
mod reports;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::absence::{AbsenceThresholds, absent};
use self::reports::ReportProcessor;
use super::staging::Staging;
use crate::state::ControlState;
use crate::state::reports::{NEXT_S_MAX, ReportedState, sanitize};
use crate::state::rollout::{Author, Event, EventKind, EventRejection, UnixMs};
use crate::topics::{AppendError, ControlTopics, LeaderTerm, Replica, RequestError, RolloutLog, Topic, TopicProgress};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock_steps::ClockSteps;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::random;
use tidegate_topics::LeaderLease;

/// Interval at which the rollout controller processes gateway reports. Reports from the same interval are batched into
/// one log event.
///
/// The gateways of one wave typically respond within one interval.
const TICK: Duration = Duration::from_millis(250);

/// Interval between checks for gateways that have stopped reporting or that report an unknown update.
const ABSENT_TICK: Duration = Duration::from_secs(5);

/// Delay before the rollout controller tries to act as leader again after an error.
const PAUSE: Duration = Duration::from_secs(2);

/// Time after which a gateway that rejected an update counts as failed. `control.absent_after` applies instead if it is
/// shorter.
///
/// A timeout is needed because a gateway reports each rejected message only once.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(300);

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
    #[error("event {0} of the rollout log was written by another version of Tidegate")]
    UnknownEvent(u64),
}

pub struct Controller {
    replica: Arc<Replica>,
    log: Arc<RolloutLog>,
    staging: Staging,
    /// A random name that identifies this process in the rollout log. It changes with every start.
    name: String,
    absent_after: Duration,
}

/// What the controller remembers during one term.
#[derive(Default)]
struct ControllerMemory {
    reports: ReportProcessor,
    /// When the reader of the reports last caught up, or `None` while it is behind.
    last_caught_up_at: Option<Instant>,
    absent_checked_at: Option<Instant>,
    /// When the controller last looked for gateways that are ahead. See [`Self::log_ahead`].
    ahead_checked_at: Option<Instant>,
    has_logged_ahead: bool,
}

impl Controller {
    pub fn new(topics: &ControlTopics, config: &CloudConfig) -> Self {
        Self {
            replica: topics.replica.clone(),
            log: topics.log.clone(),
            staging: Staging::new(topics),
            name: random::hex16(),
            absent_after: config.control.absent_after,
        }
    }

    /// Runs the controller whenever this process is the leader, until `stop` is canceled.
    pub async fn run(self, mut leases: watch::Receiver<Option<LeaderLease>>, stop: CancellationToken) {
        loop {
            let lease = leases.borrow_and_update().clone();
            if let Some(lease) = lease.filter(|lease| !lease.lost().is_cancelled()) {
                // Losing leadership cancels the term at any point, which is safe because all state is in the log.
                let result = lease.lost().run_until_cancelled(self.run_term(&lease)).await;
                self.replica.lock().step_down();
                match result {
                    Some(Ok(())) | None => tracing::info!("this process is no longer the rollout leader"),
                    Some(Err(e)) => tracing::warn!(reason = %e, "the rollout controller stopped; retrying"),
                }
                lease.lost().run_until_cancelled(tokio::time::sleep(PAUSE)).await;
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leases.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Drives the rollouts until an error ends the leadership.
    async fn run_term(&self, lease: &LeaderLease) -> Result<(), TermError> {
        let mut clock_steps = ClockSteps::new(self.replica.clock.clone());
        let leader = self.claim_leadership(lease).await?;
        let mut memory = ControllerMemory::default();
        while self.is_leading() {
            // The term's times go on from its start. The next term starts from the new time, and continues the soaks.
            if let Some(step_ms) = clock_steps.take_ms() {
                tracing::info!(step_ms, "the clock was set, so the rollout leader starts a new term");
                break;
            }
            for decision in self.due_events(&mut memory, leader.now_ms()) {
                let is_completion = matches!(decision, EventKind::Completed { .. });
                let _guard = if is_completion { Some(self.log.ending.lock().await) } else { None };
                let Some(decision) = self.promote_before(decision, leader.now_ms()).await else { continue };
                match self.log.append(leader.event(decision)).await? {
                    Err(e @ EventRejection::Fenced { .. }) => return Err(TermError::Fenced(e)),
                    // An operator's change came first. The next pass decides again.
                    Err(e) => tracing::debug!(reason = %e, "the rollout log rejected a controller decision"),
                    Ok(()) => {}
                }
            }
            self.require_known_events()?;
            tokio::time::sleep(TICK).await;
        }
        Ok(())
    }

    /// Puts the staged change of a revision into effect, if `decision` completes it. Returns the event to append now.
    async fn promote_before(&self, decision: EventKind, leader_ms: UnixMs) -> Option<EventKind> {
        let EventKind::Completed { rollout } = &decision else { return Some(decision) };
        // An abort or a failure may have come since the decision.
        if !self.replica.with(|state| state.rollouts.decide(leader_ms).contains(&decision)) {
            return None;
        }
        match self.staging.promote(rollout).await {
            Ok(()) => Some(decision),
            Err(RequestError::Invalid(reason)) => {
                Some(EventKind::Paused { rollout: rollout.clone(), reason: sanitize(reason) })
            }
            Err(error) => {
                tracing::warn!(%rollout, %error, "cannot store the groups, labels or rules of a revision; retrying");
                tokio::time::sleep(PAUSE).await;
                None
            }
        }
    }

    /// Records this process as the leader in the rollout log.
    async fn claim_leadership(&self, lease: &LeaderLease) -> Result<CurrentLeader, TermError> {
        while !self.replica.lock().progress.log.is_read {
            tokio::time::sleep(TICK).await;
        }
        self.require_known_events()?;
        // Each term has its own name.
        let name = format!("{}.{}", self.name, &random::hex16()[..4]);
        let term = self.replica.with(|state| state.rollouts.leader().0) + 1;
        let leader = CurrentLeader { term, name, started: Instant::now(), started_ms: self.replica.now_ms() };
        self.log.append(leader.event(EventKind::Claimed)).await?.map_err(TermError::Fenced)?;
        self.replica.lock().step_up(LeaderTerm { lease: lease.clone(), number: term, name: leader.name.clone() });
        tracing::info!(term, "this process is now the rollout leader");
        Ok(leader)
    }

    /// Returns whether this process may decide. It may not while it reads the log again from its start.
    fn is_leading(&self) -> bool {
        let shared = self.replica.lock();
        shared.is_leader && shared.progress.log.is_read
    }

    fn require_known_events(&self) -> Result<(), TermError> {
        match self.replica.with(|state| state.unknown_event) {
            Some(index) => Err(TermError::UnknownEvent(index)),
            None => Ok(()),
        }
    }

    /// Returns the events to append now. `leader_ms` is the time on the leader's monotonic clock.
    fn due_events(&self, memory: &mut ControllerMemory, leader_ms: UnixMs) -> Vec<EventKind> {
        let now_ms = self.replica.now_ms();
        let shared = &mut *self.replica.lock();
        let reports = shared.progress.of(Topic::Reports);
        let state = &mut shared.state;
        let mut due = Vec::new();
        // Until the reports are read, the fleet may include gateways that were removed later.
        if reports.is_read && shared.progress.documents.is_read {
            let timeout = REJECTION_TIMEOUT.min(self.absent_after);
            let was_current_at_last_pass = memory.last_caught_up_at.is_some();
            let is_online = |reported: &ReportedState| reported.is_online(now_ms, self.replica.present_ms);
            due = memory.reports.process(state, timeout, was_current_at_last_pass, is_online);
        }
        let mut decisions = state.decide(leader_ms, reports.is_current);
        if memory.last_caught_up_at.is_none_or(|at| at.elapsed() < self.absent_after) {
            decisions.retain(|decision| !rests_on_backup(state, decision));
        }
        due.extend(decisions.into_iter().map(|decision| pause_before_stripping(state, decision)));
        if reports.is_current {
            due.extend(self.absences(state, &reports, memory, now_ms));
            memory.log_ahead(state, now_ms);
        } else {
            memory.last_caught_up_at = None;
        }
        due
    }

    /// Marks gateways absent, but only after watching the reports long enough to notice an absence.
    fn absences(
        &self,
        state: &ControlState,
        reports: &TopicProgress,
        memory: &mut ControllerMemory,
        now_ms: UnixMs,
    ) -> Vec<EventKind> {
        let last_caught_up_at = *memory.last_caught_up_at.get_or_insert_with(Instant::now);
        let first_caught_up_at = reports.since.unwrap_or(last_caught_up_at);
        // The reader may have fallen behind in between. After such a gap, the gateways get time to report again.
        let watched_in_total = first_caught_up_at.elapsed();
        let watched_without_gap = last_caught_up_at.elapsed();
        let has_watched_enough =
            watched_in_total >= self.absent_after && watched_without_gap >= self.absent_after.min(REPORT_GAP_GRACE);
        let was_checked_recently = memory.absent_checked_at.is_some_and(|at| at.elapsed() < ABSENT_TICK);
        if !has_watched_enough || was_checked_recently {
            return Vec::new();
        }
        memory.absent_checked_at = Some(Instant::now());
        let watched_since_ms = now_ms.saturating_sub(millis(watched_in_total));
        // All reports since this time have been read: those that Pulsar had retained, and those that came later.
        let known_ms = state.fleet.since_ms().map_or(watched_since_ms, |oldest_ms| oldest_ms.min(watched_since_ms));
        let thresholds = AbsenceThresholds {
            now_ms,
            absent_after_ms: millis(self.absent_after),
            // How long a gateway counts as online after a report.
            present_ms: self.replica.present_ms,
            known_ms,
        };
        absent(state, &thresholds)
    }
}

/// Returns whether `decision` starts a wave after a success that only a backup knows. It may have been reverted since.
fn rests_on_backup(state: &ControlState, decision: &EventKind) -> bool {
    let EventKind::Advanced { rollout, .. } = decision else { return false };
    let lacks_heartbeat = |gateway| state.fleet.get(gateway).is_none_or(|reported| reported.health.is_none());
    let mut succeeded = state.rollouts.succeeded_gateways(rollout);
    succeeded.any(|gateway| state.members.unheard().contains_key(gateway) && lacks_heartbeat(gateway))
}

/// Returns `decision`, or a pause instead of a wave that may undo what a restore has made this cloud forget.
fn pause_before_stripping(state: &ControlState, decision: EventKind) -> EventKind {
    let EventKind::Advanced { rollout, .. } = &decision else { return decision };
    match state.rollout_obstacle(rollout, &state.rollouts.members(rollout)) {
        Some(obstacle) => EventKind::Paused { rollout: rollout.clone(), reason: sanitize(obstacle) },
        None => decision,
    }
}

impl ControllerMemory {
    /// Logs a warning when the first gateway is found to be *ahead*: it has accepted an assignment that this cloud's
    /// log does not have, as after a restore.
    fn log_ahead(&mut self, state: &ControlState, now_ms: UnixMs) {
        if self.ahead_checked_at.is_some_and(|at| at.elapsed() < ABSENT_TICK) {
            return;
        }
        self.ahead_checked_at = Some(Instant::now());
        let problem = state.ahead().problem(state.fleet.after(None).map(|(gateway, _)| gateway), now_ms);
        if !self.has_logged_ahead
            && let Some(problem) = &problem
        {
            tracing::warn!("{problem}");
        }
        self.has_logged_ahead = problem.is_some();
    }
}

struct CurrentLeader {
    term: u64,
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

    fn event(&self, what: EventKind) -> Event {
        Event {
            at_ms: self.now_ms(),
            by: Author::Controller { term: self.term, name: self.name.clone() },
            what,
            based_on: None,
        }
    }
}

#[cfg(test)]
mod cut_off;

#[cfg(test)]
mod revision_histories;

#[cfg(test)]
mod tests;
