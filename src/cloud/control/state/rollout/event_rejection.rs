//! Defines the reasons why an event in the rollout log has no effect. `[pure]`

use super::event::{InvalidEventError, RolloutId};

/// The reason why an event had no effect. The event stays in the log, and every reader rejects it the same way.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventRejection {
    #[error(
        "controller {name} (election term {term}) is not the leader; the leader is {leader_name} (term {leader_term})"
    )]
    Fenced {
        /// The leadership term of the process that wrote the rejected event.
        term: u64,
        name: String,
        /// The current leader's term.
        leader_term: u64,
        leader_name: String,
    },
    /// An operator wrote an event that only the leader is allowed to write, or the reverse.
    #[error(
        "the sender is not allowed to perform this rollout action; some actions are reserved for operators, others \
         for the rollout controller"
    )]
    Author,
    #[error(transparent)]
    Malformed(#[from] InvalidEventError),
    /// The rollout never existed, or has been dropped from memory.
    #[error("there is no rollout {0}")]
    Unknown(RolloutId),
    #[error("rollout {0} already exists with different content; choose another ID")]
    Exists(RolloutId),
    /// The event has already been applied, or is not valid in the rollout's current stage (draft, running, completed or
    /// aborted).
    #[error("the current state of rollout {0} does not allow this action")]
    Stage(RolloutId),
    /// The rollout cannot advance yet: too few gateways succeeded, too many failed, approval is missing, or the wave's
    /// observation period is not over.
    #[error(
        "rollout {0} is not ready to advance: its current wave of gateways is still being observed, needs approval, \
         or has not succeeded"
    )]
    NotYet(RolloutId),
    #[error(
        "rollout {0} has no gateways, because it selects none, or another rollout has them; check the selection, or \
         wait for that rollout to end"
    )]
    Empty(RolloutId),
    #[error("rollout {0} is in the way; wait for it, or abort it (\"tidegate rollout abort\")")]
    InTheWay(RolloutId),
    #[error("rollout {0} has changed the fleet since this revision was planned; apply it again")]
    Outdated(RolloutId),
    #[error("another rollout has taken gateways that the revision {0} would change; wait for it, and apply again")]
    GatewaysTaken(RolloutId),
    #[error("cannot initialize the rollout log because it already contains events")]
    AlreadyStarted,
    #[error("the limit of {0} running rollouts is reached; abort one or wait (\"tidegate rollout list\" shows them)")]
    TooMany(usize),
}
