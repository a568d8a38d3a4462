//! Defines the events of the rollout log. [pure]

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{BATCH_MAX, GROUPS_MAX, ID_BYTES_MAX, PlanError, RAISED_MAX, REASON_BYTES_MAX, RolloutPlan, UnixMs};
use tidegate_common::sys::hex::{parse_hex, to_hex};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment, model};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }

            fn is_valid(&self) -> bool {
                !self.0.is_empty() && self.0.len() <= ID_BYTES_MAX
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.into())
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text.into())
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.0.as_ref().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

id! {
    /// The name of a gateway, as set in `node.id`.
    NodeId
}
id! {
    /// The name that an operator gave to a rollout.
    RolloutId
}

/// SHA-256 of a document that is rolled out. Serialized as hex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TargetDigest(pub [u8; 32]);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a SHA-256 digest must have 64 hex digits")]
pub struct ParseDigestError;

impl TryFrom<String> for TargetDigest {
    type Error = ParseDigestError;

    fn try_from(text: String) -> Result<Self, ParseDigestError> {
        parse_hex(&text.to_ascii_lowercase()).map(Self).ok_or(ParseDigestError)
    }
}

impl From<TargetDigest> for String {
    fn from(digest: TargetDigest) -> Self {
        to_hex(&digest.0)
    }
}

/// One entry of the rollout log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Time of the event on its author's clock. Only informational, except that the leader's timestamps measure soaks.
    pub at_ms: UnixMs,
    pub by: Author,
    pub what: EventKind,
}

/// The author of a log event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Author {
    /// A cloud process that is or was the leader.
    Controller {
        /// The term that the process claimed.
        epoch: u64,
        /// Unique for every process start. Decides between two processes that claim the same term.
        name: String,
    },
    /// An operator who used the API.
    Operator { name: String },
}

/// A node's result for an assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The node runs the assignment.
    Success,
    /// The node rejected or reverted the assignment. Overrides a success for the same number, in either order.
    Failure,
}

/// The model version that a verdict refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerdictModel {
    pub name: ModelName,
    pub version: u64,
    /// The mode in which the version runs, or `None` if it is not in use in any mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
}

impl VerdictModel {
    /// Returns whether this refers to the given model assignment.
    pub fn concerns(&self, assigned: &ModelAssignment) -> bool {
        let is_mode = self.mode.is_none_or(|mode| mode == assigned.mode);
        self.name == assigned.name && self.version == assigned.version && is_mode
    }
}

/// A node's verdict on one assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeVerdict {
    pub node: NodeId,
    pub number: u64,
    /// The model that the verdict is about, or `None` if it is about the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<VerdictModel>,
    pub verdict: Verdict,
    /// Human-readable explanation for operators.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The nodes that a rollout targets besides those named explicitly. Matching nodes that appear later are enrolled too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Audience {
    /// Whether all nodes are included.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
    /// Groups whose nodes are included.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
}

impl Audience {
    /// Returns whether the audience selects no nodes beyond the named ones.
    pub fn is_empty(&self) -> bool {
        !self.all && self.groups.is_empty()
    }

    /// Returns whether a node in `groups` belongs to the audience.
    pub fn includes(&self, groups: &[String]) -> bool {
        self.all || self.groups.iter().any(|group| groups.contains(group))
    }
}

/// The kind and content of a rollout log event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum EventKind {
    /// Starts the log and gives it an ID. Valid only as the first event.
    Begun { id: String },
    /// A controller claims leadership for its author's term.
    Claimed,
    /// Creates a draft rollout of `model`, or else of the document `target` (`None` is the local configuration).
    /// `audience` selects late joiners.
    Created {
        rollout: RolloutId,
        target: Option<TargetDigest>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        model: Option<ModelAssignment>,
        plan: RolloutPlan,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
        #[serde(default, skip_serializing_if = "Audience::is_empty")]
        audience: Audience,
        /// Whether this restores what the nodes ran before. Rollbacks have their own limit of active rollouts.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        rollback: bool,
    },
    /// Adds nodes to a draft, running or completed rollout.
    Enrolled { rollout: RolloutId, nodes: Vec<NodeId> },
    /// Starts the rollout's first wave.
    Started { rollout: RolloutId },
    /// Starts the given wave.
    Advanced { rollout: RolloutId, wave: usize },
    /// An operator approves the start of the given wave.
    Approved { rollout: RolloutId, wave: usize },
    /// An operator promotes the given running wave without waiting for successes or the soak.
    Passed { rollout: RolloutId, wave: usize },
    /// Stops assigning the rollout to further nodes.
    Paused { rollout: RolloutId, reason: String },
    /// Resumes the rollout, and accepts the failures so far.
    Resumed { rollout: RolloutId },
    /// Starts the soak, once the leader has seen enough successes. Written only if no other event of the leader marks
    /// that time.
    Soaking { rollout: RolloutId },
    /// Ends the rollout, and reverts the exposed nodes to what they ran before.
    Aborted { rollout: RolloutId, reason: String },
    /// Closes the rollout to late joiners from `audience`, or to all of them if it is empty.
    Retired {
        rollout: RolloutId,
        #[serde(default, skip_serializing_if = "Audience::is_empty")]
        audience: Audience,
    },
    /// Ends the rollout, and leaves its assignments in place.
    Completed { rollout: RolloutId },
    /// Records the verdicts of nodes.
    Reported { reports: Vec<NodeVerdict> },
    /// Marks nodes that were offline when they got the rollout's assignment and have not reported for a long time.
    Absent { rollout: RolloutId, nodes: Vec<NodeId> },
    /// Removes decommissioned nodes.
    Departed { nodes: Vec<NodeId> },
    /// Assigns a document outside of any rollout. Nodes in an active rollout are skipped.
    Assigned { nodes: Vec<NodeId>, target: Option<TargetDigest> },
    /// Assigns a model version outside of any rollout, keeping the nodes' other models. Skips nodes that are in an
    /// active rollout or at their model limit.
    ModelAssigned {
        nodes: Vec<NodeId>,
        model: ModelAssignment,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// Raises all future assignment numbers above `index`, and renumbers outstanding assignments.
    ///
    /// Needed if the log was lost, trimmed or recreated while nodes remember their numbers. Only an operator may do
    /// this, because reports can be forged.
    Raised { index: u64 },
}

/// The reason why an event fails validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEventError {
    #[error("the event names {0} nodes, the limit is {BATCH_MAX}; split it into several events")]
    Batch(usize),
    #[error("an ID must have 1 to {ID_BYTES_MAX} bytes")]
    Id,
    #[error("the reason is longer than the limit of {REASON_BYTES_MAX} bytes")]
    Reason,
    #[error("the rollout names {0} groups, the limit is {GROUPS_MAX}")]
    Groups(usize),
    #[error(
        "cannot raise assignment numbers to {0}, the limit is {RAISED_MAX}; invalidate such numbers with a keyring \
         of a higher epoch"
    )]
    Raised(u64),
    #[error("{0}")]
    Model(String),
    /// The plan has gates that cannot be measured for this rollout.
    #[error("{0}")]
    Gates(&'static str),
    #[error("a rollout delivers either a document or a model, not both")]
    Both,
    #[error(transparent)]
    Plan(#[from] PlanError),
}

impl EventKind {
    /// Checks the event against its limits. Every reader rejects an event that fails this check.
    pub fn check(&self) -> Result<(), InvalidEventError> {
        let nodes = |nodes: &[NodeId]| match nodes {
            _ if nodes.len() > BATCH_MAX => Err(InvalidEventError::Batch(nodes.len())),
            _ if nodes.iter().all(NodeId::is_valid) => Ok(()),
            _ => Err(InvalidEventError::Id),
        };
        let reason = |text: &str| if text.len() <= REASON_BYTES_MAX { Ok(()) } else { Err(InvalidEventError::Reason) };
        let audience = |audience: &Audience| {
            let is_id = |group: &String| !group.is_empty() && group.len() <= ID_BYTES_MAX;
            match audience.groups.len() {
                n if n > GROUPS_MAX => Err(InvalidEventError::Groups(n)),
                _ if audience.groups.iter().all(is_id) => Ok(()),
                _ => Err(InvalidEventError::Id),
            }
        };
        match self {
            Self::Created { rollout, target, model, plan, reason: text, audience: of, .. } => {
                plan.check()?;
                model::check(model.as_slice()).map_err(InvalidEventError::Model)?;
                if model.is_some() && target.is_some() {
                    return Err(InvalidEventError::Both);
                }
                plan.gates.check(model.as_ref().map(|model| model.mode)).map_err(InvalidEventError::Gates)?;
                reason(text)?;
                audience(of)?;
                if rollout.is_valid() { Ok(()) } else { Err(InvalidEventError::Id) }
            }
            Self::Retired { audience: of, .. } => audience(of),
            Self::Enrolled { nodes: n, .. }
            | Self::Absent { nodes: n, .. }
            | Self::Departed { nodes: n }
            | Self::Assigned { nodes: n, .. } => nodes(n),
            Self::ModelAssigned { nodes: n, model, reason: text } => {
                reason(text)?;
                model::check(std::slice::from_ref(model)).map_err(InvalidEventError::Model)?;
                nodes(n)
            }
            Self::Reported { reports } if reports.len() > BATCH_MAX => Err(InvalidEventError::Batch(reports.len())),
            Self::Reported { reports } => reports.iter().try_for_each(|r| reason(&r.reason)),
            Self::Paused { reason: text, .. } | Self::Aborted { reason: text, .. } => reason(text),
            Self::Begun { id } if id.is_empty() || id.len() > ID_BYTES_MAX => Err(InvalidEventError::Id),
            Self::Raised { index } if *index > RAISED_MAX => Err(InvalidEventError::Raised(*index)),
            _ => Ok(()),
        }
    }
}
