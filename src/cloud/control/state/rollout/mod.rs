//! Rolls out a document or a model version to many gateways in waves, and stops on failures.
//!
//! ```text
//! operator                                 controller (one at a time)                       gateways
//!    │ Created, Enrolled…, Started             │ Claimed (term), Soaking                      │
//!    │ Approved, Paused, Resumed, Aborted      │ Advanced, Completed, Aborted, Absent         │ reports
//!    ▼                                         ▼ Reported ◄───────────────────────────────────┘
//! ═══╧═════════════════════════════════════════╧═══ one log, `rollouts/config`: its order decides ═════►
//!                      │ read back
//!                      ▼
//!            Rollouts::apply ──► state ──► assignment(gateway): number, target ──► inbox
//!                                  └─────► decide(now): what the controller appends next
//!
//!                   Started               Advanced                 Advanced          Completed
//!          ┌───────┐       ┌────────────────┐      ┌────────────────┐      ┌───────┐        ┌───────────┐
//!  Created │ Draft ├──────►│ wave 0:  1 %   ├─────►│ wave 1:  10 %  ├─ … ─►│ 100 % ├───────►│ Completed │
//!          └───┬───┘       └───────┬────────┘      └───────┬────────┘      └───┬───┘        └───────────┘
//!              └───────────────────┴── Aborted: every exposed gateway is reverted ┴─► Aborted
//! ```
//!
//! **The log is authoritative.** The state is a fold over the log, so all readers at the same position agree. Each
//! decision is one event. The fold validates it again (stage, wave, thresholds, soak, approval, term) and ignores an
//! invalid one with an [`EventRejection`]. A controller may therefore crash between any two writes, append twice, or
//! run beside another one: the first valid event wins. A controller acts on an event only after reading it back.
//!
//! **Assignment numbers.** An assignment's number is the log index of the event that changed it. It depends only on the
//! log, increases for each gateway, and is never reused. A new controller resends the assignments in
//! [`Rollouts::outstanding`], which is harmless. A stale controller can only send an earlier assignment, with a lower
//! number.
//!
//! **A lost log.** A log that is lost, trimmed or recreated counts from 1 again, and gateways reject its assignments as
//! outdated. Each log starts with [`EventKind::Begun`], which distinguishes a new log from a trimmed one. A log without
//! that event (a trimmed one) is used as it is, with a warning at startup. A new epoch in the trust
//! bundle makes gateways accept the new numbers (see `AssignmentNumber`).
//!
//! **A moved log.** A standby's copy may lack the last events. When it takes over, [`EventKind::Moved`] raises the index
//! above all numbers of earlier terms. So no number is used twice, and a gateway rejects what the former cluster sends.
//!
//! **Fencing.** [`EventKind::Claimed`] takes leadership with a higher term. From then on, decisions of other
//! controllers are rejected. Reports and operator requests need no leader.
//!
//! **Waves.** Gateways are ordered by the BLAKE3 hash of the rollout ID and the gateway name. The order is the same in
//! every process and different for every rollout. A wave exposes the first `ceil(share × members)` gateways, at least
//! one. A late joiner takes its place in that order, and is exposed immediately if the wave allows one more. The
//! exposed fraction never exceeds the wave's share.
//!
//! **Advancing.** A rollout advances when `max(1, successes_share_min × (exposed − absent))` gateways have succeeded
//! continuously for `soak_ms`, the next wave has any required approval, and failures are within the threshold. Counts
//! cover the whole rollout. A gateway that succeeds and later fails counts as failed. Reports may repeat and arrive in
//! any order. A gateway that was offline when exposed and stays offline is [`EventKind::Absent`] until it reports, and
//! finds its assignment in its inbox even weeks later. A gateway that goes silent after its exposure is waited for,
//! because the assignment may be the cause. If it does not return, an operator can promote the wave
//! ([`EventKind::Passed`]).
//!
//! **Stopping.** A rollout stops when more than `failures_max` gateways or more than `failures_share_max` of the
//! exposed gateways have failed, or when too few remain to succeed. The plan says whether it aborts or pauses. Resuming
//! accepts the failures so far. If all exposed gateways have failed, the next wave then starts, or the rollout is aborted
//! for lack of others. An abort gives every exposed gateway a higher number with its previous target: the last one
//! that succeeded or has no verdict yet, never one that failed there. If a gateway kept its last good document
//! after a failure and then loses it with its disk, the leader assigns it again ([`EventKind::Assigned`]).
//!
//! **Layers.** A gateway's "document" is a [`Stack`] with one document per layer, which succeeds or fails as a whole. A
//! rollout delivers a [`Revision`]: it changes one layer of the last stack that did not fail, or replaces all layers. The
//! log knows neither groups nor what a document says, so groups and labels are appended before it
//! ([`EventKind::Labeled`]). Once a revision of the whole fleet is completed, gateways that it has not reached follow it
//! in one step ([`Rollouts::follow_revision`]).
//!
//! **Models.** An assignment names the gateway's document and all its models. Each has its own state
//! ([`target_state`]): the current target, the gateway's verdict, and the last good target. Aborts, reports and late
//! joins concern one of them and leave the others unchanged. A document is decided again under every number, a model
//! only when it changes. A model verdict ([`VerdictModel`]) counts only for the version and mode in that state, and
//! accepting the assignment is not yet a success. [`Gates`] evaluate the gateways' measurements. The leader appends the
//! results as [`EventKind::Reported`], so that thresholds and reverts work as for documents.
//!
//! **Overlap.** A gateway is in at most one active rollout. A second rollout skips and counts it ([`Progress::held`]),
//! and can enroll it once the first has ended. To supersede a rollout, abort it first. A completed rollout stays in
//! effect: a gateway enrolled later gets its target immediately, unless it has a newer one of the same kind.
//!
//! A revision skips no gateway, and runs alone. The fold rejects its creation while another rollout brings documents to a
//! group or the fleet, or if one that its author did not know has replaced all layers ([`Event::based_on`]).
//!
//! **Limits.** Up to [`DRAFTS_MAX`] drafts exist, each for at most a day, and they do not count as running. Up to
//! [`ACTIVE_MAX`] rollouts run concurrently, plus [`ROLLBACKS_MAX`] rollbacks, so that stuck rollouts never prevent a
//! rollback.
//!
//! **Time.** A soak is measured only on the leader's clock, between two of its own events. Operators' clocks are
//! ignored. When the leader changes, the soak time up to the old leader's last event is added to the new leader's
//! measurement, so no two clocks are ever compared.

mod decide;
mod event;
mod event_rejection;
mod fold;
mod gateway;
mod query;
mod revision;
mod snapshot;
mod stack;
mod target_state;
mod waves;

#[cfg(test)]
mod tests;

pub use event::{
    Audience, Author, Event, EventKind, GatewayName, GatewayVerdict, RolloutId, TargetDigest, Verdict, VerdictModel,
};
pub use event_rejection::EventRejection;
pub use fold::Rollouts;
pub use query::{Assignment, RolloutSpec};
pub use revision::Revision;
pub use stack::Stack;
pub use tidegate_api::rollouts::{Progress, Stage};
pub use tidegate_fleet::gates::{GateResult, Gates, Measurements};
pub use tidegate_fleet::plan::{ALL_PPM, OnFailure, PlanError, RolloutPlan, Wave};

/// Milliseconds since 1970-01-01T00:00:00Z.
pub type UnixMs = u64;

/// Maximum number of gateways in one rollout, the fleet size planned in DESIGN §8. Takes about 30 MB of memory
/// (`tests/scale.rs`).
pub const MEMBERS_MAX: usize = 100_000;

/// Maximum number of gateways across all rollouts.
pub const GATEWAYS_MAX: usize = 400_000;

/// Maximum number of concurrently running rollouts, excluding rollbacks. Operators cannot supervise more than this.
pub const ACTIVE_MAX: usize = 8;

/// Maximum number of concurrently running rollbacks. The separate limit keeps other rollouts from blocking a rollback.
/// One command creates a rollback for each distinct previous document.
pub const ROLLBACKS_MAX: usize = 32;

/// Maximum number of draft rollouts. Creating another one aborts the oldest.
pub const DRAFTS_MAX: usize = 8;

/// Time after which the leader aborts a draft that was never started, in milliseconds. Its creator has crashed or
/// forgotten it.
pub const DRAFT_MS_MAX: UnixMs = 24 * 3_600_000;

/// Maximum number of rollouts kept in memory, more than can be active. Beyond it the oldest finished one is dropped,
/// except for those that still serve late joiners.
pub const ROLLOUTS_MAX: usize = 64;

/// Maximum number of rollouts in memory, including those that serve late joiners. Each group's layer needs one.
pub const STANDING_MAX: usize = 1024;

/// Maximum number of gateways or reports in one event.
pub const BATCH_MAX: usize = 1_000;

/// The controller writes at most this many reports in one event. With the longest names, codes and reasons, the event
/// still fits a 1 MiB message.
pub const VERDICTS_MAX: usize = 900;

/// Maximum length of a gateway or rollout ID, in bytes.
pub const ID_BYTES_MAX: usize = 128;

/// Maximum number of documents in a revision. With the longest names, its event still fits a 1 MiB message.
pub const PLACES_MAX: usize = 5_000;

/// Maximum number of groups in a rollout's audience.
pub const GROUPS_MAX: usize = 64;

/// Maximum length of the reason text in an event, in bytes.
pub const REASON_BYTES_MAX: usize = 720;

/// Number of log indexes that each term of the control plane has. At four events per second, they last eight years.
pub const TERM_NUMBERS: u64 = 1_000_000_000;

/// Number of failure reasons that each rollout keeps for operators.
pub const FAILURES_KEPT: usize = 100;
