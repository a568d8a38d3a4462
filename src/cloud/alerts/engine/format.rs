//! Defines the stored state of the alerts. `[pure]`
//!
//! The engine's types of the same names explain the fields. A reader ignores unknown ones, except in rules and
//! receivers, which it shares with the descriptions topic.
//!
//! Architecture invariant: all names that are stored here are frozen.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use tidegate_api::alerts::Facts;
use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::{Rule, Severity, When};
use tidegate_store::stored::follow::Bookmark;

#[derive(Serialize, Deserialize)]
pub struct SavedState {
    pub elapsed_ms: i64,
    pub position: Option<Bookmark>,
    pub rules: Vec<Rule>,
    pub receivers: Vec<Receiver>,
    pub tables: BTreeMap<String, GatewayTable>,
    pub last_number: u64,
    pub silences: Vec<Silence>,
    pub recent: Vec<Alert>,
    pub dropped: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
pub struct GatewayTable {
    pub devices: BTreeMap<String, Vec<Record>>,
    pub ended: EpisodeIds,
    pub abandoned: EpisodeIds,
    pub firing: usize,
    pub size: usize,
    pub drops: Option<Drops>,
}

#[derive(Serialize, Deserialize)]
pub struct EpisodeIds {
    pub order: Vec<u64>,
    pub last_day: i64,
    pub added_that_day: usize,
}

#[derive(Serialize, Deserialize)]
pub struct Drops {
    pub count: u64,
    pub last_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub struct Record {
    pub number: u64,
    pub alert: Alert,
    pub cause: Cause,
    pub ripe_ms: i64,
    pub changed_ms: i64,
    pub longest_pause_ms: i64,
    pub deliveries: BTreeMap<String, Delivery>,
}

#[derive(Serialize, Deserialize)]
pub struct Alert {
    pub rule: String,
    pub gateway: String,
    pub device: String,
    pub series: String,
    pub severity: Severity,
    pub facts: Facts,
    pub state: State,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unwatched_because: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rule_changed: bool,
    pub since_ms: i64,
    pub until_ms: Option<i64>,
    pub episodes: u32,
    pub stale_since_ms: Option<i64>,
    pub acknowledged_by: Option<String>,
    pub groups: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Pending,
    Firing,
    Resolved,
    Unwatched,
}

#[derive(Serialize, Deserialize)]
pub enum Cause {
    Condition(When),
    Episode(EpisodeSource),
    Limit,
}

#[derive(Serialize, Deserialize)]
pub struct EpisodeSource {
    pub id: u64,
    pub is_local: bool,
    pub seq: u64,
    pub incarnation: String,
    pub worst: Option<[f64; 2]>,
}

#[derive(Serialize, Deserialize)]
pub struct Delivery {
    pub last: Option<SentState>,
    pub rejections: u32,
    pub retry_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub struct SentState {
    pub state: State,
    pub episodes: u32,
    pub elapsed_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub struct Silence {
    pub id: String,
    pub rule: String,
    pub gateway: String,
    pub device: String,
    pub until_ms: i64,
    pub by: String,
    pub reason: String,
}
