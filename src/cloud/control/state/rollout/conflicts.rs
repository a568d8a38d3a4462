//! Decides which of several revisions counts, if operators apply them at the same time. `[pure]`

use super::event::{Event, EventKind, RolloutId};
use super::event_rejection::EventRejection;
use super::fold::Rollouts;
use super::waves::Rollout;
use tidegate_api::rollouts::Stage;

impl Rollouts {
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
