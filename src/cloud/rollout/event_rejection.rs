//! Defines the reasons why an event in the rollout log has no effect. [pure]

use super::event::{InvalidEventError, RolloutId};

/// The reason why an event had no effect. The event stays in the log, and every reader rejects it the same way.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventRejection {
    #[error("controller {name} with term {epoch} is not the leader; the leader is {lead_name} with term {lead}")]
    Fenced {
        /// The term of the event's author.
        epoch: u64,
        name: String,
        /// The current leader's term.
        lead: u64,
        lead_name: String,
    },
    /// An operator wrote an event that only the leader is allowed to write, or the reverse.
    #[error("the author is not allowed to append this kind of event")]
    Author,
    #[error(transparent)]
    Malformed(#[from] InvalidEventError),
    /// The rollout never existed, or has been dropped from memory.
    #[error("there is no rollout {0}")]
    Unknown(RolloutId),
    #[error("rollout {0} already exists with different content; choose another ID")]
    Exists(RolloutId),
    /// The event has already been applied, or the rollout's stage does not allow it.
    #[error("the current state of rollout {0} does not allow this action")]
    Stage(RolloutId),
    /// The rollout cannot advance yet: too few nodes succeeded, too many failed, approval is missing, or the wave's
    /// observation period is not over.
    #[error("rollout {0} is not ready to advance")]
    NotYet(RolloutId),
    #[error("rollout {0} has no nodes; enroll some first")]
    Empty(RolloutId),
    /// A start event that is not the first event of the log.
    #[error("duplicate start marker: only the first event of the rollout log can be one")]
    AlreadyStarted,
    #[error("the limit of {0} running rollouts is reached; abort one or wait (\"tidegate rollout list\" shows them)")]
    TooMany(usize),
}
