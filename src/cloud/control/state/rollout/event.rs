//! Defines the events of the rollout log, as they are stored. `[pure]`
//!
//! All processes must compute the same state, so one that cannot read all of `by` and `what` stops leading. A later
//! release can add fields beside those two, which a reader ignores.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    BATCH_MAX, GROUPS_MAX, ID_BYTES_MAX, PLACES_MAX, PlanError, REASON_BYTES_MAX, Revision, RolloutPlan, Stack, UnixMs,
};
pub use tidegate_api::rollouts::{Audience, Verdict};
use tidegate_common::sys::hex::{parse_hex, to_hex};
use tidegate_config::layers::Labels;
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
    /// The name of a gateway, as set in `gateway.id`.
    GatewayName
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
pub struct Event {
    /// Time of the event on its author's clock, in Unix milliseconds.
    ///
    /// The leader's timestamps are used to time the wait between rollout waves. All others are informational.
    pub at_ms: UnixMs,
    pub by: Author,
    pub what: EventKind,
    /// Marks the creation and the start of a revision, which the fold then checks for conflicts. It is the log index of
    /// the newest completed revision that the author knew, or 0. Events of 0.3.0 lack it, and keep their effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Author {
    /// A cloud process that is or was the leader.
    Controller {
        /// The leadership term of that process. Each new leader has a higher one.
        term: u64,
        /// Process name, unique for every start. Breaks the tie if two processes claim the same leadership term.
        name: String,
    },
    /// An operator who used the API.
    Operator { name: String },
}

/// The model version for which a gateway reports success or failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerdictModel {
    pub name: ModelName,
    pub version: u64,
    /// How the gateway runs this model version (such as active or shadow), or `None` if it is not in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
}

impl VerdictModel {
    /// Returns whether the reported model has the same name, version and (if reported) mode as `assigned`.
    pub fn concerns(&self, assigned: &ModelAssignment) -> bool {
        let is_mode = self.mode.is_none_or(|mode| mode == assigned.mode);
        self.name == assigned.name && self.version == assigned.version && is_mode
    }
}

/// A gateway's report that it succeeded or failed in applying an assigned configuration or model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayVerdict {
    pub gateway: GatewayName,
    pub number: u64,
    /// The model that succeeded or failed, or `None` if the result is for the configuration document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<VerdictModel>,
    pub verdict: Verdict,
    /// The code that the gateway has given for this failure, if any. It may be that of a later release.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// Human-readable explanation for operators.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "events are applied one at a time, and not kept")]
pub enum EventKind {
    /// Starts the log and gives it an ID. Valid only as the first event.
    Begun { id: String },
    /// The log continues in another cluster, in this term of the control plane. Its numbers jump ahead.
    Moved { term: u64 },
    /// The cloud process that wrote this event claims leadership.
    Claimed,
    /// Creates a rollout without starting it.
    ///
    /// The rollout delivers `model` if it is set, and otherwise `revision`.
    ///
    /// `audience` selects the gateways to add automatically when they appear later.
    Created {
        rollout: RolloutId,
        #[serde(default, skip_serializing_if = "Revision::is_local")]
        revision: Revision,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        model: Option<ModelAssignment>,
        plan: RolloutPlan,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
        #[serde(default, skip_serializing_if = "Audience::is_empty")]
        audience: Audience,
        /// Whether the rollout restores what the gateways ran before. Rollbacks count toward a separate concurrency
        /// limit.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        rollback: bool,
    },
    /// Adds gateways to a draft, running or completed rollout.
    Enrolled { rollout: RolloutId, gateways: Vec<GatewayName> },
    /// Starts the rollout's first wave.
    Started { rollout: RolloutId },
    /// Moves the rollout on to the given wave, which sends the update to the next batch of gateways.
    Advanced { rollout: RolloutId, wave: usize },
    /// An operator approves the start of the given wave.
    Approved { rollout: RolloutId, wave: usize },
    /// An operator marks the running wave as passed, without waiting for enough successes or for its observation period
    /// to end.
    Passed { rollout: RolloutId, wave: usize },
    /// Pauses the rollout, so that no further gateways receive the update.
    Paused { rollout: RolloutId, reason: String },
    /// Resumes a paused rollout. Earlier failures no longer count toward its failure limits.
    Resumed { rollout: RolloutId },
    /// Starts the waiting period between two rollout waves, once enough gateways have reported success.
    ///
    /// Once the period is due, the leader's next event of any kind starts it. The leader writes `Soaking` only if no
    /// other event has done so.
    Soaking { rollout: RolloutId },
    /// Ends the rollout, and reverts the gateways that it has updated to what they ran before.
    Aborted { rollout: RolloutId, reason: String },
    /// Stops adding new gateways to the rollout automatically. Applies to the groups in `audience`, or to all gateways
    /// if `audience` is empty.
    Retired {
        rollout: RolloutId,
        #[serde(default, skip_serializing_if = "Audience::is_empty")]
        audience: Audience,
    },
    /// Ends the rollout successfully. The gateways keep the configuration or model that it delivered.
    Completed { rollout: RolloutId },
    /// Records the successes and failures that gateways reported for their assignments.
    Reported { reports: Vec<GatewayVerdict> },
    /// Marks gateways as unreachable, so that the rollout stops waiting for them.
    ///
    /// They were offline when the update was sent and have not reported for a long time.
    Absent { rollout: RolloutId, gateways: Vec<GatewayName> },
    /// Removes decommissioned gateways.
    Departed { gateways: Vec<GatewayName> },
    /// Assigns all their documents to gateways directly, without a rollout. Gateways that are part of an active
    /// rollout are skipped.
    Assigned { gateways: Vec<GatewayName>, target: Stack },
    /// Records the labels and groups of gateways, which decide the stack that their next rollout delivers. Their current
    /// assignments stay as they are.
    Labeled {
        gateways: Vec<GatewayName>,
        labels: Labels,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        groups: Vec<String>,
    },
    /// Assigns a model version outside of any rollout, keeping the gateways' other models. Skips gateways that are in
    /// an active rollout or at their model limit.
    #[strum(serialize = "assigned-model")]
    ModelAssigned {
        gateways: Vec<GatewayName>,
        model: ModelAssignment,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEventError {
    #[error("one rollout action lists {0} gateways, but the limit is {BATCH_MAX}; split it into smaller batches")]
    Batch(usize),
    #[error("a gateway, group or rollout ID must be 1 to {ID_BYTES_MAX} bytes long")]
    Id,
    #[error("the reason given for the rollout action exceeds the limit of {REASON_BYTES_MAX} bytes")]
    Reason,
    #[error("the rollout targets {0} gateway groups, but the limit is {GROUPS_MAX}")]
    Groups(usize),
    #[error("the revision has {0} documents, but the limit is {PLACES_MAX}; let gateways share groups and variables")]
    Places(usize),
    #[error("{0}")]
    Model(model::ModelListError),
    #[error("{0}")]
    Gates(tidegate_fleet::gates::GatesError),
    #[error("a rollout delivers either a configuration document or a model, not both")]
    Both,
    #[error(transparent)]
    Plan(#[from] PlanError),
}

impl EventKind {
    /// Returns the word for this kind in the API and in messages.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Returns the rollout that the event concerns, if any.
    pub fn rollout(&self) -> Option<&RolloutId> {
        match self {
            Self::Created { rollout, .. }
            | Self::Enrolled { rollout, .. }
            | Self::Started { rollout, .. }
            | Self::Advanced { rollout, .. }
            | Self::Approved { rollout, .. }
            | Self::Passed { rollout, .. }
            | Self::Paused { rollout, .. }
            | Self::Resumed { rollout, .. }
            | Self::Retired { rollout, .. }
            | Self::Soaking { rollout, .. }
            | Self::Aborted { rollout, .. }
            | Self::Completed { rollout, .. }
            | Self::Absent { rollout, .. } => Some(rollout),
            _ => None,
        }
    }

    /// Checks the event against its limits. Every reader rejects an event that fails this check.
    pub fn check(&self) -> Result<(), InvalidEventError> {
        match self {
            Self::Created { rollout, revision, model, plan, reason, audience, .. } => {
                plan.check()?;
                model::check(model.as_slice()).map_err(InvalidEventError::Model)?;
                if model.is_some() && !revision.is_local() {
                    return Err(InvalidEventError::Both);
                }
                if let Some(documents) = revision.whole_fleet().filter(|documents| documents.len() > PLACES_MAX) {
                    return Err(InvalidEventError::Places(documents.len()));
                }
                plan.gates.check(model.as_ref().map(|model| model.mode)).map_err(InvalidEventError::Gates)?;
                check_reason(reason)?;
                check_audience(audience)?;
                if rollout.is_valid() { Ok(()) } else { Err(InvalidEventError::Id) }
            }
            Self::Retired { audience, .. } => check_audience(audience),
            Self::Enrolled { gateways, .. }
            | Self::Absent { gateways, .. }
            | Self::Departed { gateways }
            | Self::Labeled { gateways, .. }
            | Self::Assigned { gateways, .. } => check_gateways(gateways),
            Self::ModelAssigned { gateways, model, reason } => {
                check_reason(reason)?;
                model::check(std::slice::from_ref(model)).map_err(InvalidEventError::Model)?;
                check_gateways(gateways)
            }
            Self::Reported { reports } if reports.len() > BATCH_MAX => Err(InvalidEventError::Batch(reports.len())),
            Self::Reported { reports } => {
                reports.iter().try_for_each(|report| check_reason(&report.code).and(check_reason(&report.reason)))
            }
            Self::Paused { reason, .. } | Self::Aborted { reason, .. } => check_reason(reason),
            Self::Begun { id } if id.is_empty() || id.len() > ID_BYTES_MAX => Err(InvalidEventError::Id),
            _ => Ok(()),
        }
    }
}

fn check_gateways(gateways: &[GatewayName]) -> Result<(), InvalidEventError> {
    if gateways.len() > BATCH_MAX {
        return Err(InvalidEventError::Batch(gateways.len()));
    }
    if gateways.iter().all(GatewayName::is_valid) { Ok(()) } else { Err(InvalidEventError::Id) }
}

fn check_reason(reason: &str) -> Result<(), InvalidEventError> {
    if reason.len() <= REASON_BYTES_MAX { Ok(()) } else { Err(InvalidEventError::Reason) }
}

fn check_audience(audience: &Audience) -> Result<(), InvalidEventError> {
    if audience.groups.len() > GROUPS_MAX {
        return Err(InvalidEventError::Groups(audience.groups.len()));
    }
    let is_id = |group: &String| !group.is_empty() && group.len() <= ID_BYTES_MAX;
    if audience.groups.iter().all(is_id) { Ok(()) } else { Err(InvalidEventError::Id) }
}
