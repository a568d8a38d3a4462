//! Runs a new configuration on trial and reverts it unless it proves itself. The outcome is safe against crashes and
//! power cuts at any point.
//!
//! Two slots hold documents, and a small record states which one is *committed* and which is on *trial*. The local
//! configuration needs no slot. The record alone determines what runs at startup.
//!
//! ```text
//!                        offered, number newer than all before
//!            ┌──────┐     WriteSlot, the one not committed      ┌─────────┐
//!            │ Idle ├──────────────────────────────────────────►│ Writing │
//!            └▲───▲─┘          not written: refused             └────┬────┘
//!             │   └──────────────────────────────────────────────────┤ written: Persist(on trial)
//!   durable   │                                                 ┌────▼──────┐        ┌──────────┐  process started:
//!  ┌──────────┴─┐   proven: Persist(committed)   ┌───────┐◄─────┤ Beginning │        │ Counting │◄─Persist(starts + 1)
//!  │ Committing │◄───────────────────────────────┤ Trial │ Apply└────▲──────┘        └────┬─────┘
//!  └────────────┘                                └─┬──┬──┘◄──────────│────────────────────┘ durable: Apply
//!             not applied, unhealthy, 4th start:   │  │ not connected or not acknowledged in time:
//!             Persist(reverted), Apply(committed)  │  │ Persist(waiting), Apply(committed)
//!            ┌──────┐◄─────────────────────────────┘  │              │ Persist(on trial)
//!            │ Idle │        the committed one     ┌──▼───────┐      │      ┌─────────┐  the committed one is
//!            └──────┘◄─────────────────────────────┤ Watching ├──────│─────►│ Waiting │  proven, or time to try
//!                      is proven: it was not the   └──────────┘ not proven  └────┬────┘
//!                      link: Persist(reverted)                │      └───────────┴── superseded by a newer one: Idle
//! ```
//!
//! **Proof.** Within `downlink.trial_timeout`, the configuration must be applied, connect to Pulsar, get one probe
//! event acknowledged, and pass the health command if there is one. This applies even if no uplink address has changed,
//! because a byte budget of 1 also stops the uplink. A connection that stayed open is reported as [`Input::Connected`]
//! with the new generation, and is proven by its first acknowledged probe. A document equal to the committed one
//! changes nothing, so its number is committed immediately.
//!
//! **Telling a bad configuration from a dead link.** A candidate that does not reach Pulsar in time is replaced by the
//! committed configuration, which must then give the same proof. The candidate is blamed only if that proof arrives
//! within the control time and the trial was "grounded": it started with a connection, and the process has not
//! restarted since. (After a power cut, a modem may need longer than the trial timeout.) Otherwise the result is
//! inconclusive. The candidate waits until the committed configuration reaches Pulsar and is then tried again, for at
//! most [`ATTEMPTS_MAX`] grounded trials. While neither reaches Pulsar, the two alternate indefinitely at growing
//! intervals, because the committed one may point at a broker that was shut down. A link that fails just as a trial
//! starts and recovers within the control time can still make a good document look bad. The document is then reported
//! as reverted, and runs when it is assigned again.
//!
//! **Time** is passed in as milliseconds that increase monotonically within a process; the wall clock is not used. The
//! record stores the time that a trial has used, so restarts do not extend it. A single step counts as at most
//! [`STEP_MS_MAX`], because nothing could connect while the process was suspended.
//!
//! **Ordering.** Effects that depend on a durable decision wait for [`Input::Persisted`]: loading the candidate,
//! writing a slot, and sending a report. A revert does not wait: [`Action::Apply`] for the committed configuration is
//! emitted together with the record that says so. After a failed write it is unknown which record is on disk. The write
//! is retried until it succeeds, and no slot is modified before then.
//!
//! **After the commit**, a document may still lose Pulsar permanently; see [`link_loss`].
//!
//! **Reports** stay in the record until they are acknowledged, and are resent on every connection and periodically. The
//! last report is kept even after that, and is sent again when the same assignment arrives again. That happens after a
//! restart, or when the cloud resends the assignment to a gateway that it has no report from.

mod link_loss;
mod machine;
mod outcome;
mod proof;
pub mod record;
mod report_body;
pub mod slots;
mod start;

#[cfg(test)]
mod tests;

pub use machine::{Machine, Status};
pub use record::{
    Candidate, Config, ConfigFailureReason, ConfigSource, DocumentDigest, Failure, Outcome, Report, Slot, Stage,
    TrialRecord,
};
pub use start::{SlotContents, StoredDocument};
pub use tidegate_fleet::assignment_number::AssignmentNumber;

/// Milliseconds on a clock that is monotonic within one process.
pub type Millis = u64;

/// Maximum number of process starts that may load a document on trial. Two restarts may be a coincidence; more indicate
/// a crash loop.
pub const STARTS_MAX: u8 = 3;

/// Maximum number of trials that start with a connection before a document is reverted with
/// [`ConfigFailureReason::LinkUnsteady`].
pub const ATTEMPTS_MAX: u8 = 3;

/// Maximum time that one step adds to a trial, so that a suspended process does not use up the timeout.
pub const STEP_MS_MAX: Millis = 5_000;

/// Delay before an unacknowledged probe is followed by another one.
pub const PROBE_RETRY_MS: Millis = 10_000;

/// Delay before a failed health command is run again. Services need time to start.
pub const HEALTH_RETRY_MS: Millis = 5_000;

/// Delay before an unacknowledged report is sent again.
pub const REPORT_RETRY_MS: Millis = 30_000;

/// Initial delay before retrying a record write or applying a configuration again. It doubles up to [`RETRY_MS_MAX`].
pub const RETRY_MS_FIRST: Millis = 1_000;

/// Maximum retry delay, which bounds the time to notice that disk space or a port has become free.
pub const RETRY_MS_MAX: Millis = 60_000;

/// Initial interval between trials while neither configuration reaches Pulsar. It doubles up to
/// [`TRIAL_INTERVAL_MS_MAX`].
pub const TRIAL_INTERVAL_MS_FIRST: Millis = 10 * 60_000;

/// Maximum interval between trials while neither configuration reaches Pulsar. Two small writes per hour do not wear
/// out an SD card.
pub const TRIAL_INTERVAL_MS_MAX: Millis = 60 * 60_000;

/// Timeouts and required checks of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrialPolicy {
    /// Time limit for a candidate to prove itself (`downlink.trial_timeout`).
    pub timeout_ms: Millis,
    /// Time limit for the committed configuration to reach Pulsar after a failed trial, which shows that the link was
    /// not at fault.
    pub control_ms: Millis,
    /// Whether a health command must succeed.
    pub health: bool,
    /// How long a committed document may be without a link before the first attempt with fallback settings.
    pub lost_after_ms: Millis,
}

impl Default for TrialPolicy {
    /// The defaults make a gateway reachable again within 120 s of any push: 85 s for the trial and 35 s for the
    /// revert. A working link reconnects in 6 s, and new settings start without a backoff.
    fn default() -> Self {
        Self { timeout_ms: 85_000, control_ms: 35_000, health: false, lost_after_ms: 3_600_000 }
    }
}

/// A configuration assigned by the cloud. The caller has verified that it is authentic, addressed to this gateway and
/// not expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfferedConfig {
    /// Assignment number, which increases with every assignment to this gateway.
    pub number: AssignmentNumber,
    /// Digest of the document, or `None` for the local configuration.
    pub digest: Option<DocumentDigest>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// An assignment whose document is valid on top of the local configuration. The caller keeps the newest document in
    /// memory until its slot is written.
    Offered(OfferedConfig),
    /// An authentic assignment whose document is invalid on this gateway. Forged assignments must not be passed here,
    /// or they would use up their number.
    Rejected { number: AssignmentNumber, detail: String },
    /// [`Action::WriteSlot`] succeeded, and the document is durable.
    SlotWritten { number: AssignmentNumber },
    /// [`Action::WriteSlot`] failed.
    SlotNotWritten { number: AssignmentNumber, detail: String },
    /// [`Action::Persist`] succeeded, and the record is durable.
    Persisted { write: u64 },
    /// [`Action::Persist`] failed, so either the new or the previous record may be on disk.
    NotPersisted { write: u64 },
    /// [`Action::Apply`] succeeded. Connections may still be opening.
    Applied { generation: u64 },
    /// [`Action::Apply`] failed, and the configuration may be partly in effect.
    NotApplied { generation: u64, detail: String },
    /// The control link is connected with this generation's settings. Also sent if an existing connection was kept.
    Connected { generation: u64 },
    /// The connection to Pulsar was lost, or an attempt to connect failed.
    Disconnected { generation: u64, detail: String },
    /// Pulsar acknowledged a probe event.
    ProbeAcknowledged { probe: u64 },
    /// A probe has no receipt yet, for the reason in `detail`.
    ProbeRefused { probe: u64, detail: String },
    /// The health command succeeded.
    Healthy { check: u64 },
    /// The health check failed or timed out.
    Unhealthy { check: u64, detail: String },
    /// Pulsar acknowledged a report.
    ReportAcknowledged { seq: u64 },
    /// Time has passed; see [`Machine::deadline`].
    Tick,
}

/// An effect that the caller performs. Actions are performed in order, and their results are passed back as [`Input`]s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Durably write the document to the slot. At most one slot write is in flight.
    WriteSlot { slot: Slot, number: AssignmentNumber, digest: DocumentDigest },
    /// Durably replace the record on disk. At most one record write is in flight.
    Persist { write: u64, record: Box<TrialRecord> },
    /// Replace the running configuration. The previous one counts as stopped even if this fails.
    Apply {
        /// Increases with every applied configuration. Results for earlier generations are ignored.
        generation: u64,
        source: ConfigSource,
    },
    /// Switch only the control link to the Pulsar settings of `source`.
    ///
    /// Respond with [`Input::Connected`] once the link reaches the cluster that holds the assignment, or with
    /// [`Input::NotApplied`] if the settings are unavailable or already in use. If `source` is the running
    /// configuration, the link returns to its normal settings under this generation.
    TryFallbackLink { generation: u64, source: ConfigSource },
    /// Send a probe event to test that Pulsar stores events with this configuration.
    Probe { probe: u64 },
    /// Run the device access check and the operator's health command.
    CheckHealth { check: u64 },
    /// Send the outcome of an assignment to the cloud.
    Report(Report),
}
