//! Defines the stored snapshot of one partition of the reports. `[pure]`
//!
//! `reports` explains the fields. A reader ignores unknown ones.

use serde::{Deserialize, Serialize};

use crate::state::rollout::GatewayName;
use tidegate_fleet::alerts::AlertStatus;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::request::AnswerPart;
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::health::Health;
use tidegate_fleet::parts::Stamps;
use tidegate_fleet::report::{LaneBacklog, LaneProgress, ModelOutcome, ModelStatus, Outcome, RunningConfig};
use tidegate_topics::Bookmark;

#[derive(Serialize, Deserialize)]
pub struct Snapshot {
    /// The last report that it covers.
    pub last_report: Bookmark,
    /// The ID of the rollout log when the snapshot was taken, if it had one.
    pub log: Option<String>,
    /// The number of events in the rollout log at that time.
    pub log_index: u64,
    /// The number of records in the keys topic at that time.
    pub records: u64,
    /// Time of the oldest report that had been read, in Unix milliseconds.
    pub since_ms: Option<u64>,
    pub gateways: Vec<Gateway>,
    pub answers: Vec<(GatewayName, String, AnswerPart)>,
}

#[derive(Serialize, Deserialize)]
pub struct Gateway {
    pub name: GatewayName,
    /// The key that has signed its reports.
    pub key: PublicKey,
    pub conflict: Option<KeyConflict>,
    pub reported: ReportedState,
}

#[derive(Serialize, Deserialize)]
pub struct KeyConflict {
    pub key: PublicKey,
    pub reports: u64,
    pub last_seen_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct ReportedState {
    pub last_seen_ms: u64,
    pub first_seen_ms: u64,
    pub incarnation: String,
    pub software: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_too_old: bool,
    pub committed: RunningConfig,
    pub trial: Option<RunningConfig>,
    pub accepted: Option<(AssignmentNumber, u64)>,
    pub stopped: bool,
    pub present_ms: u64,
    pub uptime_s: u64,
    pub next_s: u64,
    pub processes: Vec<Process>,
    pub lanes: Vec<LaneBacklog>,
    pub health: Option<Box<Health>>,
    #[serde(default)]
    pub link_usage: LinkUsage,
    #[serde(default, skip_serializing_if = "Stamps::is_empty")]
    pub parts: Stamps,
    pub alerts: Option<ReportedAlerts>,
    pub clock_offset_ms: Option<i64>,
    pub clocks_differ_since_ms: Option<u64>,
    pub decided: Option<AssignmentResult>,
    pub lost: Option<AssignmentNumber>,
    pub lost_record: bool,
    pub rejected: Option<RejectedMessage>,
    pub models: Vec<ModelStatus>,
    pub model_results: Vec<ReportedModel>,
    pub progress: Vec<LaneProgress>,
    pub counted_bytes: usize,
}

#[derive(Serialize, Deserialize)]
pub struct Process {
    pub id: u64,
    pub ends_ms: u64,
    pub is_concurrent: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub struct LinkUsage {
    pub process: u64,
    pub of_process: Period,
    pub current: Period,
    pub previous: Period,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Period {
    pub bytes: u64,
    pub seconds: u64,
}

#[derive(Serialize, Deserialize)]
pub struct ReportedAlerts {
    pub status: AlertStatus,
    pub received_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct AssignmentResult {
    pub epoch: u64,
    pub number: u64,
    #[serde(default)]
    pub seq: u64,
    pub outcome: Outcome,
    pub code: String,
    pub reason: String,
    pub received_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct ReportedModel {
    pub name: ModelName,
    pub version: u64,
    pub digest: Sha256Digest,
    pub at: (AssignmentNumber, u64),
    pub outcome: ModelOutcome,
    pub code: String,
    pub reason: String,
    pub received_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub struct RejectedMessage {
    pub code: String,
    pub reason: String,
    pub received_ms: u64,
}
