//! The state of one cloud process: `/v1/status`, `/v1/forecast`, `/healthz` and `/readyz`. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::damage::{Damage, ScrubStatus};
use tidegate_common::observe::refusals::RefusalSummary;
use tidegate_fleet::problem::Problem;

/// Response body of `/v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Status {
    /// Whether every lane is being stored. The lane `episodes` counts only once it has a topic.
    pub ready: bool,
    pub version: String,
    /// Number of subscribers of the live stream.
    pub listeners: usize,
    pub lanes: Vec<LaneStatus>,
    pub control: ControlStatus,
    /// All that is wrong with this process, the worst first.
    pub problems: Vec<Problem>,
    /// The precautions that are missing, such as a backup. They raise no alert.
    pub advice: Vec<Problem>,
    pub refused: Vec<RefusalSummary>,
    /// Null unless this process makes a backup.
    pub backup: Option<BackupStatus>,
    /// The files that are damaged or missing, and then those that were healed within the last day.
    pub damage: Vec<Damage>,
    /// Null in a worker.
    pub scrub: Option<ScrubStatus>,
    /// Null unless there are several Pulsar clusters.
    pub clusters: Option<ClustersStatus>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ClustersStatus {
    /// The cluster from which this process stores events.
    pub current: String,
    /// The cluster in which the fleet is changed.
    pub control: String,
    /// Starts at 0, and increases whenever the control plane moves to another cluster.
    pub term: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct BackupStatus {
    /// The directory or the bucket.
    pub place: String,
    /// The backup has everything from before this time, in Unix milliseconds. Null until this process has seen that.
    pub complete_ms: Option<i64>,
    /// The same for the fleet's state alone, which is copied more often than the events.
    pub state_ms: Option<i64>,
    /// Why the last attempt failed, and the remedy.
    pub problem: Option<String>,
    /// Why the bucket may keep erased data in old versions, and the remedy.
    pub warning: Option<String>,
    /// The name of the repository that this server writes. Null until it has been opened.
    pub repository: Option<String>,
    /// The names of the other repositories in that place, such as the one from before a restore.
    pub other_repositories: Vec<String>,
}

/// Status of a lane in one sink, as returned by the API.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct LaneStatus {
    pub lane: String,
    pub sink: String,
    /// Whether the lane has no blocking problem, and is either fully connected or on standby.
    pub ready: bool,
    /// Whether the processes of another Pulsar cluster have the lane's lease in PostgreSQL.
    pub standby: bool,
    /// Number of partitions of the lane's topic, or `None` until it is known.
    pub partitions: Option<u32>,
    /// Number of partitions that are being consumed.
    pub connected: usize,
    /// Number of those that the broker has assigned to other processes, which share the sink with this one.
    pub elsewhere: usize,
    /// The current problems, by the component that has them.
    pub problems: BTreeMap<String, Failure>,
    /// The most recent problem, until a minute after it was resolved.
    pub last_problem: Option<Failure>,
}

/// A failure of one of the process's components.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "LaneProblem"))]
pub struct Failure {
    /// Description of the failure and its remedy.
    pub text: String,
    /// Start of the failure, in Unix milliseconds.
    pub since_ms: i64,
}

impl Failure {
    /// Returns a problem for each of `texts`. It keeps its time if it is among the `known` ones, and else starts now.
    pub fn with_times(texts: Vec<String>, known: &[Self], now_ms: i64) -> Vec<Self> {
        let with_time = |text: String| {
            let since_ms = known.iter().find(|known| known.text == text).map_or(now_ms, |known| known.since_ms);
            Self { text, since_ms }
        };
        texts.into_iter().map(with_time).collect()
    }
}

/// The control plane section of `/v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ControlStatus {
    pub has_controller_key: bool,
    /// Whether this process holds the fence and drives the rollouts. A worker never does.
    pub is_leader: bool,
    /// The leader's term.
    pub leader_term: u64,
    /// Number of gateways that have reported.
    pub gateways: usize,
    /// Number of further gateways that have joined.
    pub unreported: usize,
    /// Number of gateways that are online.
    pub present: usize,
    pub documents: usize,
    /// Version of the trust bundle, or null if gateways cannot join.
    pub bundle: Option<String>,
    /// Number of events read from the rollout log.
    ///
    /// No update sent to a gateway has a higher sequence number.
    pub log: u64,
    /// Random ID of the rollout log, or null if its first event is missing.
    pub log_id: Option<String>,
    pub bundle_epoch: u64,
    /// Number of gateways that have not yet been sent their current configuration assignment.
    pub to_send: usize,
    pub problems: Vec<Failure>,
    /// Whether the process is still reading its control topics for the first time.
    pub reading: bool,
}

/// An item of `/v1/forecast`: how long a disk, a sink's limit, the broker's retention or history lasts at the current rate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Prediction {
    pub subject: PredictionSubject,
    pub text: String,
    /// Null unless somebody should act.
    pub remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PredictionSubject {
    Disk,
    Sink,
    Broker,
    History,
}

/// Response of `/healthz` and `/readyz`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Health {
    pub status: HealthStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum HealthStatus {
    Alive,
    Ready,
}
