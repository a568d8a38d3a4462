//! Decides which events the controller appends to the rollout log next, and which of concurrent revisions counts.
//! `[pure]`

use super::event::{Event, EventKind, RolloutId};
use super::event_rejection::EventRejection;
use super::fold::Rollouts;
use super::waves::Rollout;
use super::{ALL_PPM, DRAFT_MS_MAX, OnFailure, UnixMs};
use tidegate_api::rollouts::Stage;

impl Rollouts {
    /// Decides the next step of each rollout, such as advancing or aborting, and returns the steps as log events.
    ///
    /// There is at most one event per rollout. The leader appends them to the log, and they take effect when they are
    /// read back.
    pub fn decide(&self, now_ms: UnixMs) -> Vec<EventKind> {
        let next_step = |(id, rollout): (&RolloutId, &Rollout)| match rollout.stage {
            Stage::Running => decide_one(id, rollout, now_ms),
            // An active rollout that is not running is a draft.
            _ if draft_ends_ms(rollout) <= now_ms => Some(EventKind::Aborted {
                rollout: id.clone(),
                reason: "the draft was not started within a day".to_owned(),
            }),
            _ => None,
        };
        self.active().filter_map(next_step).collect()
    }

    /// Returns the log index of the newest completed revision, or 0.
    pub fn last_revision(&self) -> u64 {
        let completed = self.rollouts.values().filter(|rollout| is_completed_revision(rollout));
        completed.map(|rollout| rollout.created).max().unwrap_or(0)
    }

    /// Fails if a new revision, planned after the one at the index `based_on`, would mix with another rollout. The
    /// caller aborts those that are `replaced`.
    pub fn check_new_revision(&self, based_on: u64, replaced: &[RolloutId]) -> Result<(), EventRejection> {
        for (id, other) in &self.rollouts {
            if is_completed_revision(other) && other.created > based_on {
                return Err(EventRejection::Outdated(id.clone()));
            }
            let brings_documents = other.target.revision().is_some() && !other.audience.is_empty();
            if brings_documents && other.stage.is_active() && !replaced.contains(id) {
                return Err(EventRejection::InTheWay(id.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn check_conflicts(&self, event: &Event) -> Result<(), EventRejection> {
        let Some(based_on) = event.based_on else { return Ok(()) };
        // A skipped gateway would get the revision afterward, without a wave.
        let has_skipped = |rollout: &Rollout| rollout.stage == Stage::Draft && rollout.skipped > 0;
        match &event.what {
            EventKind::Created { rollout, .. } if !self.rollouts.contains_key(rollout) => {
                self.check_new_revision(based_on, &[])
            }
            EventKind::Started { rollout } if self.rollouts.get(rollout).is_some_and(has_skipped) => {
                Err(EventRejection::GatewaysTaken(rollout.clone()))
            }
            _ => Ok(()),
        }
    }
}

fn is_completed_revision(rollout: &Rollout) -> bool {
    let replaces_all_layers = rollout.target.revision().is_some_and(|revision| revision.layer().is_none());
    replaces_all_layers && rollout.audience.all && rollout.stage == Stage::Completed
}

fn draft_ends_ms(draft: &Rollout) -> UnixMs {
    draft.created_ms.saturating_add(DRAFT_MS_MAX)
}

fn decide_one(id: &RolloutId, rollout: &Rollout, now_ms: UnixMs) -> Option<EventKind> {
    if rollout.is_past_threshold() {
        let reason = stop_reason(rollout);
        return match rollout.plan.on_failure {
            OnFailure::Abort => Some(EventKind::Aborted { rollout: id.clone(), reason }),
            OnFailure::Pause if rollout.paused.is_none() => Some(EventKind::Paused { rollout: id.clone(), reason }),
            OnFailure::Pause => None,
        };
    }
    if rollout.is_hopeless() {
        let reason = "every gateway has failed, so there is none to go on with".to_owned();
        return Some(EventKind::Aborted { rollout: id.clone(), reason });
    }
    if rollout.soaked_at_ms().is_none() && rollout.needs_soak_start() {
        return Some(EventKind::Soaking { rollout: id.clone() });
    }
    if !rollout.can_advance() || rollout.soaked_at_ms()? > now_ms {
        return None;
    }
    Some(match rollout.next_wave() {
        Some((wave, _)) => EventKind::Advanced { rollout: id.clone(), wave },
        None => EventKind::Completed { rollout: id.clone() },
    })
}

/// Tells the operator why a rollout is past its threshold.
fn stop_reason(rollout: &Rollout) -> String {
    let progress = rollout.progress();
    let failures = format!("{} of {} exposed gateways failed", progress.failed, progress.exposed);
    if !rollout.exceeds_failure_limits() {
        return format!("{failures}; too few are left, because {} must succeed", progress.needed);
    }
    let share = f64::from(rollout.plan.failures_share_max_ppm) / f64::from(ALL_PPM) * 100.0;
    format!("{failures}; the limits are {} gateways and {share} %", rollout.plan.failures_max)
}
