//! Tracks the state that each gateway last reported. `[pure]`
//!
//! An *update* is an assignment, and its *serial number* is the assignment's number. A gateway is *fresh* while the
//! leader has yet to look at it, usually because it has just reported.

pub mod answers;
pub mod keys;
pub mod link_usage;
pub mod processes;
pub mod rejection;
mod snapshot;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::state::reports::link_usage::{LinkUsage, Period};
use crate::state::reports::processes::Processes;
use crate::state::reports::rejection::ReportRejection;
use crate::state::rollout::{self, GatewayName, Verdict};
use tidegate_common::sys::clock::{DRIFT_MS_MAX, SKEW_MS_MAX};
use tidegate_common::sys::text::shorten;
use tidegate_fleet::alerts::AlertStatus;
use tidegate_fleet::artifact::model::{MODELS_MAX, ModelName};
use tidegate_fleet::artifact::{Sha256Digest, TrustStore};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::health::Health;
use tidegate_fleet::parts::{Part, Stamps};
use tidegate_fleet::reason::ConfigFailureReason;
use tidegate_fleet::report::{
    GatewayReport, LaneBacklog, LaneProgress, ModelOutcome, ModelStatus, Outcome, ReportBody, RunningConfig, UNNUMBERED,
};

/// Memory limit for all reported state, as estimated by [`ReportedState::bytes`]. It fits 100,000 typical gateways
/// several times over. Beyond it, gateways are kept without their details. The keys topic limits their number.
pub const BYTES_MAX: usize = 256 << 20;

/// Time after the end of a gateway's connection in which a report may still be one from before, in milliseconds.
const IN_FLIGHT_MS_MAX: u64 = 30_000;

/// Maximum stored length of a lane, version or incarnation name, in bytes. Matches the configuration's limit.
const NAME_MAX: usize = 64;

/// Maximum length of a free-text field in a gateway's status report, in bytes. Longer values are truncated.
const TEXT_MAX: usize = rollout::REASON_BYTES_MAX;

/// Maximum number of lanes stored per gateway.
const LANES_MAX: usize = 32;

/// Number of waiting events from which a lane has a backlog. Fewer may just be in flight.
const BACKLOG_MIN: u64 = 64;

/// Number of runs per lane whose progress is kept.
const RUNS_KEPT: usize = 4;

/// Maximum reporting interval that a gateway may announce, in seconds. It limits how long an offline gateway can appear
/// online.
pub const NEXT_S_MAX: u64 = 3600;

/// The state that a gateway last reported.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportedState {
    /// Time of the latest report, in Unix milliseconds on this machine's clock.
    pub last_seen_ms: u64,
    /// Time of the first report since this record was created, in Unix milliseconds. Distinguishes a new gateway from a
    /// removed one of the same name.
    pub first_seen_ms: u64,
    /// Random ID of the gateway's outbox, which changes when the outbox is recreated, for example on a new disk.
    pub incarnation: String,
    /// Tidegate version that the gateway runs.
    pub software: String,
    /// Whether the program has data format 1. It calls itself 0.3.0 too, so only its episodes show that.
    pub is_too_old: bool,
    pub committed: RunningConfig,
    /// A newly pushed configuration that the gateway is testing and has not yet committed or reverted.
    pub trial: Option<RunningConfig>,
    /// Serial number of the last update that the gateway accepted, with the time it was first reported. `None` if
    /// no report has named one.
    pub accepted: Option<(AssignmentNumber, u64)>,
    /// Whether the gateway shut down cleanly.
    pub stopped: bool,
    /// When the gateway lost its connection to the embedded broker, in Unix milliseconds. `None` if it has connected
    /// since, if it has closed the connection on purpose, or if this process cannot know.
    pub disconnected_ms: Option<u64>,
    /// Time of the gateway's latest heartbeat, in Unix milliseconds on this machine's clock. Zero if there was none.
    pub present_ms: u64,
    /// Uptime of the gateway process at its latest heartbeat, in seconds.
    pub uptime_s: u64,
    /// Announced time until the next report, in seconds.
    pub next_s: u64,
    /// The processes that report under this gateway's name.
    pub processes: Processes,
    pub lanes: Vec<LaneBacklog>,
    /// The health in the latest heartbeat, without its `parts` and `alerts`.
    pub health: Option<Box<Health>>,
    pub link_usage: LinkUsage,
    pub parts: Stamps,
    /// From the latest heartbeat of this incarnation that had a status of the alerts.
    pub alerts: Option<ReportedAlerts>,
    /// The gateway's clock minus this machine's, in milliseconds, including the time that a heartbeat was under way.
    pub clock_offset_ms: Option<i64>,
    /// Time of the first heartbeat in a row whose offset was above [`DRIFT_MS_MAX`], in Unix milliseconds.
    pub clocks_differ_since_ms: Option<u64>,
    /// The most recent outcome that the gateway reported for a configuration update. It may refer to an older update
    /// while a new one is pending.
    pub decided: Option<AssignmentResult>,
    /// Serial number of the last configuration update that the gateway applied but later reported as missing from its
    /// disk.
    pub lost: Option<AssignmentNumber>,
    /// Whether the gateway has lost the configuration state on its disk. Cleared once it runs a cloud-pushed
    /// configuration again.
    pub lost_record: bool,
    /// The last control message from the cloud that the gateway rejected.
    pub rejected: Option<RejectedMessage>,
    /// Status of the gateway's models, as of its latest heartbeat.
    pub models: Vec<ModelStatus>,
    /// The latest outcome that the gateway reported for each model version assigned to it, at most [`MODELS_MAX`].
    pub model_results: Vec<ReportedModel>,
    /// The latest progress of the newest runs, oldest first, for a sink that has not stored it before a restart.
    pub progress: Vec<LaneProgress>,
    /// The size with which this record is counted in the fleet's total.
    counted_bytes: usize,
}

/// A gateway's report on its open episodes.
#[derive(Clone, Debug, PartialEq)]
pub struct ReportedAlerts {
    pub status: AlertStatus,
    /// Time of the report, in Unix milliseconds.
    pub received_ms: u64,
}

/// A gateway's report on whether it applied the configuration that the cloud assigned to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignmentResult {
    /// Signing epoch of the update. Operators increase the epoch to invalidate all earlier updates.
    pub epoch: u64,
    pub number: u64,
    /// The report's sequence number.
    pub seq: u64,
    pub outcome: Outcome,
    /// The reason's code, which may be that of a later release.
    pub code: String,
    /// The code and its details, for operators.
    pub reason: String,
    /// Time of the report, in Unix milliseconds.
    pub received_ms: u64,
}

/// A gateway's report on whether it could deploy a model version that the cloud assigned to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedModel {
    pub name: ModelName,
    pub version: u64,
    pub digest: Sha256Digest,
    /// The assignment that the report is about, and the report's sequence number.
    pub at: (AssignmentNumber, u64),
    pub outcome: ModelOutcome,
    /// The reason's code, which may be that of a later release.
    pub code: String,
    /// The code and its details, for operators.
    pub reason: String,
    /// Time of the report, in Unix milliseconds.
    pub received_ms: u64,
}

/// A control message from the cloud that a gateway rejected, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedMessage {
    /// The reason's code, which may be that of a later release.
    pub code: String,
    /// The code and its details, for operators.
    pub reason: String,
    /// Time of the report, in Unix milliseconds.
    pub received_ms: u64,
}

/// The facts from the rollout log against which a report is checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogContext {
    /// Serial number of the latest update that the cloud issued for the gateway, if any.
    pub assigned: Option<u64>,
    /// Number of rollout log events read so far. This is also the highest serial number that an update can have.
    pub index: u64,
}

/// The last reported state of every known gateway.
#[derive(Debug, Default)]
pub struct Fleet {
    /// Whether reports are being read as they arrive, so that their time of receipt is known.
    pub is_live: bool,
    gateways: BTreeMap<GatewayName, ReportedState>,
    /// Gateways that have reported since the last [`Fleet::take_fresh`].
    fresh: BTreeSet<GatewayName>,
    /// The disconnects that an earlier process has seen, until their gateways return.
    earlier_disconnects: BTreeMap<GatewayName, u64>,
    /// Estimated memory use of all gateways, in bytes.
    bytes: usize,
    /// Time of the oldest report that was read, in Unix milliseconds.
    since_ms: Option<u64>,
}

impl Fleet {
    /// Updates a gateway's state from its report. Fails if the report refers to an update that this cloud has not
    /// issued yet.
    pub fn apply(&mut self, report: GatewayReport, received_ms: u64, log: LogContext) -> Result<(), ReportRejection> {
        self.since_ms.get_or_insert(received_ms);
        let gateway = GatewayName::from(report.gateway.as_str());
        if let ReportBody::Decided { number, .. } = report.what
            && number > log.index
        {
            return Err(ReportRejection::Ahead { number, index: log.index });
        }
        let reported = self.gateways.entry(gateway.clone()).or_insert_with(|| ReportedState::new(&report, received_ms));
        self.bytes = self.bytes.saturating_sub(reported.counted_bytes);
        reported.record(report, received_ms, log.assigned, self.is_live);
        self.bytes += reported.fit_into(BYTES_MAX.saturating_sub(self.bytes));
        self.apply_earlier_disconnect(&gateway);
        self.fresh.insert(gateway);
        Ok(())
    }

    /// Adds the gateways of a snapshot, whose oldest report was from `since_ms`.
    pub fn restore(&mut self, gateways: Vec<(GatewayName, ReportedState)>, since_ms: Option<u64>) {
        for (gateway, reported) in gateways {
            self.forget(&gateway);
            self.bytes += reported.counted_bytes;
            self.fresh.insert(gateway.clone());
            self.gateways.insert(gateway.clone(), reported);
            self.apply_earlier_disconnect(&gateway);
        }
        self.since_ms = self.since_ms.max(since_ms);
    }

    /// Returns when each disconnected gateway has lost its connection, in Unix milliseconds.
    pub fn disconnects(&self) -> BTreeMap<GatewayName, u64> {
        self.gateways.iter().filter_map(|(name, reported)| Some((name.clone(), reported.disconnected_ms?))).collect()
    }

    /// Takes the result of an earlier process's [`Self::disconnects`]. Call it before the reports are read.
    pub fn restore_disconnects(&mut self, disconnects: BTreeMap<GatewayName, u64>) {
        self.earlier_disconnects = disconnects;
    }

    /// Lets a gateway stay disconnected, unless its last report is from after that.
    fn apply_earlier_disconnect(&mut self, gateway: &GatewayName) {
        let Some(&at_ms) = self.earlier_disconnects.get(gateway) else { return };
        let Some(reported) = self.gateways.get_mut(gateway) else { return };
        if reported.last_seen_ms.saturating_sub(at_ms) <= IN_FLIGHT_MS_MAX {
            reported.disconnected_ms = Some(at_ms);
        } else {
            self.earlier_disconnects.remove(gateway);
        }
    }

    /// Sets [`ReportedState::disconnected_ms`] of a gateway that has reported.
    pub fn set_disconnected(&mut self, gateway: &GatewayName, disconnected_ms: Option<u64>) {
        self.earlier_disconnects.remove(gateway);
        if let Some(reported) = self.gateways.get_mut(gateway) {
            reported.disconnected_ms = disconnected_ms;
        }
    }

    /// Moves the times within `received_ms` along with a clock that was set `step_ms` forward.
    pub fn shift_times(&mut self, received_ms: &RangeInclusive<u64>, step_ms: i64) {
        let shift = |time_ms: &mut u64| {
            if received_ms.contains(time_ms) {
                *time_ms = time_ms.saturating_add_signed(step_ms);
            }
        };
        self.since_ms.iter_mut().for_each(shift);
        self.gateways.values_mut().flat_map(|reported| &mut reported.disconnected_ms).for_each(shift);
        for reported in self.gateways.values_mut().filter(|reported| received_ms.contains(&reported.last_seen_ms)) {
            shift(&mut reported.last_seen_ms);
            shift(&mut reported.present_ms);
            reported.rejected.iter_mut().for_each(|rejected| shift(&mut rejected.received_ms));
            reported.accepted.iter_mut().for_each(|(_, since_ms)| shift(since_ms));
            reported.alerts.iter_mut().for_each(|alerts| shift(&mut alerts.received_ms));
            reported.processes.shift_times(step_ms);
            // One of the two clocks has changed, so only the next heartbeat can tell.
            reported.clock_offset_ms = None;
            reported.clocks_differ_since_ms = None;
        }
    }

    pub fn get(&self, gateway: &GatewayName) -> Option<&ReportedState> {
        self.gateways.get(gateway)
    }

    /// Returns the gateways in name order, starting after `after`.
    pub fn after(&self, after: Option<&GatewayName>) -> impl Iterator<Item = (&GatewayName, &ReportedState)> {
        let from = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.gateways.range::<GatewayName, _>((from, std::ops::Bound::Unbounded))
    }

    /// Returns the time of the oldest report that was read. Earlier reports are no longer retained.
    pub fn since_ms(&self) -> Option<u64> {
        self.since_ms
    }

    pub fn count_online(&self, now_ms: u64, present_for_ms: u64) -> usize {
        self.gateways.values().filter(|reported| reported.is_online(now_ms, present_for_ms)).count()
    }

    pub fn len(&self) -> usize {
        self.gateways.len()
    }

    pub fn is_empty(&self) -> bool {
        self.gateways.is_empty()
    }

    /// Returns the gateways that have reported since the last call.
    pub fn take_fresh(&mut self) -> BTreeSet<GatewayName> {
        std::mem::take(&mut self.fresh)
    }

    /// Marks every gateway as having just reported, so that a new controller processes all of them.
    pub fn mark_all_fresh(&mut self) {
        self.fresh = self.gateways.keys().cloned().collect();
    }

    /// Keeps a gateway online although one of its machines has stopped.
    pub fn ignore_stop(&mut self, gateway: &GatewayName) {
        if let Some(reported) = self.gateways.get_mut(gateway) {
            reported.stopped = false;
        }
    }

    /// Notes that the last report of `gateway` had data format 1.
    pub fn mark_too_old(&mut self, gateway: &GatewayName) {
        if let Some(reported) = self.gateways.get_mut(gateway) {
            reported.is_too_old = true;
        }
    }

    /// Marks a known gateway as having just reported.
    pub fn mark_fresh(&mut self, gateway: &GatewayName) {
        if self.gateways.contains_key(gateway) {
            self.fresh.insert(gateway.clone());
        }
    }

    /// Removes a gateway that is permanently gone.
    pub fn forget(&mut self, gateway: &GatewayName) {
        self.bytes =
            self.bytes.saturating_sub(self.gateways.remove(gateway).map_or(0, |reported| reported.counted_bytes));
        self.fresh.remove(gateway);
    }
}

impl ReportedState {
    /// Returns whether several running machines use this gateway's name.
    pub fn has_duplicate_identity(&self, now_ms: u64) -> bool {
        self.processes.concurrent(now_ms) > 1
    }

    pub fn has_backlog(&self) -> bool {
        self.lanes.iter().any(|lane| lane.overdue_events() >= BACKLOG_MIN)
    }

    fn new(report: &GatewayReport, first_seen_ms: u64) -> Self {
        Self { first_seen_ms, committed: report.committed, ..Self::default() }
    }

    /// Returns whether the last heartbeat names another trust bundle than `trust` has.
    pub fn lacks_bundle(&self, trust: &TrustStore) -> bool {
        let Some(version) = self.health.as_ref().and_then(|health| health.bundle.as_deref()) else { return false };
        trust.bundle_version().is_some_and(|current| current != version)
    }

    /// Records a report. `assigned` is the number of the gateway's assignment, and `is_live` is [`Fleet::is_live`].
    fn record(&mut self, report: GatewayReport, received_ms: u64, assigned: Option<u64>, is_live: bool) {
        let incarnation = sanitize_name(report.incarnation);
        if self.incarnation != incarnation {
            // The outbox was replaced, so the results of the previous incarnation no longer apply.
            self.decided = None;
            self.lost = None;
            self.rejected = None;
            self.alerts = None;
            self.model_results = Vec::new();
        }
        // Reports are read in order, also at startup. Do not compare times: a clock that was set back must not hide a
        // gateway.
        self.last_seen_ms = received_ms;
        self.disconnected_ms.take_if(|at_ms| received_ms.saturating_sub(*at_ms) > IN_FLIGHT_MS_MAX);
        self.incarnation = incarnation;
        self.record_software(sanitize_name(report.software));
        self.committed = report.committed;
        self.trial = report.trial;
        if self.committed.sha256.is_some() {
            self.lost_record = false;
            self.lost.take_if(|lost| *lost == report.committed.assignment_number());
        }
        if self.accepted.map(|(number, _)| number) != report.accepted {
            self.accepted = report.accepted.map(|number| (number, received_ms));
        }
        for lane in report.progress {
            self.record_progress(lane);
        }
        self.record_process(&report.process, &report.what, received_ms);
        match report.what {
            ReportBody::Present { uptime_s, lanes, models, health, .. } => {
                self.health = health.map(|health| Box::new(health.bounded()));
                if let Some(status) = self.health.as_mut().and_then(|health| health.alerts.take()) {
                    self.record_alerts(status, received_ms);
                }
                if let Some(parts) = self.health.as_mut().and_then(|health| health.parts.take()) {
                    self.parts = parts;
                }
                let sent_ms = report.at_ms.filter(|_| is_live);
                self.clock_offset_ms = sent_ms.map(|sent_ms| sent_ms.wrapping_sub(received_ms).cast_signed());
                let clocks_differ = self.clock_offset_ms.is_some_and(|offset| offset.unsigned_abs() > DRIFT_MS_MAX);
                self.clocks_differ_since_ms =
                    self.clocks_differ_since_ms.or(Some(received_ms)).filter(|_| clocks_differ);
                self.present_ms = received_ms;
                self.models = models.into_iter().take(MODELS_MAX).collect();
                self.uptime_s = uptime_s;
                self.record_link_usage(&report.process);
                let sanitized = |lane: LaneBacklog| LaneBacklog { name: sanitize_name(lane.name), ..lane };
                self.lanes = lanes.into_iter().take(LANES_MAX).map(sanitized).collect();
            }
            ReportBody::Leaving | ReportBody::DuplicateIdentity | ReportBody::Answer { .. } => {}
            ReportBody::Model { seq, epoch, number, name, version, digest, outcome, reason, detail } => {
                let at = (AssignmentNumber::new(epoch, number), seq);
                let (code, reason) = code_and_text(reason, &detail);
                let result = ReportedModel { name, version, digest, at, outcome, code, reason, received_ms };
                self.record_model_result(result);
            }
            ReportBody::Decided { seq, epoch, number, outcome, reason, detail } => {
                self.detect_lost_record(seq, outcome);
                if outcome == Outcome::Fallback && reason == ConfigFailureReason::SlotDamaged.code() {
                    self.lost = self.lost.max(Some(AssignmentNumber::new(epoch, number)));
                }
                let (code, reason) = code_and_text(reason, &detail);
                let result = AssignmentResult { epoch, number, seq, outcome, code, reason, received_ms };
                // A result for another number must not replace the result that the rollout is waiting for.
                if assigned == Some(number) && self.decided.as_ref().is_none_or(|earlier| result.replaces(earlier)) {
                    self.decided = Some(result);
                }
            }
            ReportBody::Refused { reason, detail } => {
                let (code, reason) = code_and_text(reason, &detail);
                self.rejected = Some(RejectedMessage { code, reason, received_ms });
            }
        }
    }

    fn record_software(&mut self, software: String) {
        if self.software != software {
            self.is_too_old = false;
        }
        self.software = software;
    }

    /// Sets `lost_record` if the result of an update shows that the gateway's trial record is new.
    ///
    /// That record on the gateway's disk numbers the results from 1, and `seq` is this number.
    fn detect_lost_record(&mut self, seq: u64, outcome: Outcome) {
        let has_empty_record = seq == 1 && outcome != Outcome::Committed && self.committed.sha256.is_none();
        if has_empty_record && !self.lost_record {
            self.lost_record = true;
            // The gateway tries its assignment again, so the earlier result no longer applies.
            self.decided = None;
        }
    }

    /// Counts the link bytes in the heartbeat that `process` has just sent.
    fn record_link_usage(&mut self, process: &str) {
        let Some(health) = &self.health else { return };
        let totals = Period { bytes: health.link_bytes, seconds: self.uptime_s };
        // Clones report in turn, and each turn would count as a restart.
        if self.has_duplicate_identity(self.present_ms) {
            self.link_usage = LinkUsage::default();
        }
        self.link_usage.record(process, totals);
    }

    /// Keeps the local rules that `status` leaves out, if they are still the same.
    fn record_alerts(&mut self, mut status: AlertStatus, received_ms: u64) {
        if !status.open.is_empty() {
            // The caller sets it again if these episodes had to be converted.
            self.is_too_old = false;
        }
        let former = self.alerts.take().filter(|former| former.status.local_checksum == status.local_checksum);
        status.local_rules = status.local_rules.or(former.and_then(|former| former.status.local_rules));
        self.alerts = Some(ReportedAlerts { status, received_ms });
    }

    /// Records that `process` has reported, and when its next report is due.
    fn record_process(&mut self, process: &str, what: &ReportBody, received_ms: u64) {
        if let ReportBody::Present { next_s, .. } = *what {
            self.next_s = next_s.min(NEXT_S_MAX);
        }
        self.processes.record(process, what, received_ms, self.next_s);
        self.stopped = matches!(what, ReportBody::Leaving) && self.processes.concurrent(received_ms) == 0;
    }

    /// Keeps only what rollouts and alert rules need if the record is larger than `room`. Returns its size in bytes.
    fn fit_into(&mut self, room: usize) -> usize {
        if self.bytes() > room {
            self.lanes = Vec::new();
            self.models = Vec::new();
            self.model_results = Vec::new();
            self.health = None;
            self.parts.retain(|part, _| *part == Part::Rules);
            if let Some(ReportedAlerts { status, .. }) = &mut self.alerts {
                status.omitted = status.omitted.saturating_add(std::mem::take(&mut status.open).len());
                status.local_rules = None;
            }
            self.progress = Vec::new();
        }
        self.counted_bytes = self.bytes();
        self.counted_bytes
    }

    /// Stores a lane's progress in place of that of the same run. A new run displaces the oldest at the limits.
    fn record_progress(&mut self, mut progress: LaneProgress) {
        let newest_run = |progress: &LaneProgress| progress.runs.last().map(|run| run.id.clone());
        let is_same_lane = |known: &LaneProgress| known.lane == progress.lane;
        let is_same_run = |known: &LaneProgress| is_same_lane(known) && newest_run(known) == newest_run(&progress);
        let same_run = self.progress.iter().position(is_same_run);
        let oldest_of_lane = self.progress.iter().position(is_same_lane);
        let runs_of_lane = self.progress.iter().filter(|known| is_same_lane(known)).count();
        if let Some(index) = same_run {
            progress.complete_from(self.progress.remove(index));
        } else if runs_of_lane >= RUNS_KEPT || self.progress.len() >= RUNS_KEPT * LANES_MAX {
            // A new lane displaces the oldest run of any lane.
            self.progress.remove(oldest_of_lane.unwrap_or(0));
        }
        // Spare capacity would add up over a large fleet.
        self.progress.reserve_exact(1);
        self.progress.push(progress);
    }

    /// Records the outcome that the gateway reported for a model version. Reports can repeat and arrive in any order.
    ///
    /// Outdated reports are ignored. For each model only the newest assignment counts, because it covers all versions.
    /// For each version only the newest report counts.
    fn record_model_result(&mut self, result: ReportedModel) {
        if self.model_results.iter().any(|known| known.name == result.name && known.number() > result.number()) {
            return;
        }
        self.model_results.retain(|known| known.name != result.name || known.number() == result.number());
        let is_same_version = |known: &&mut ReportedModel| known.name == result.name && known.version == result.version;
        if let Some(known) = self.model_results.iter_mut().find(is_same_version) {
            let (_, seq) = result.at;
            if known.at <= result.at || (seq == UNNUMBERED && known.outcome == ModelOutcome::Fetched) {
                *known = result;
            }
            return;
        }
        if self.model_results.len() >= MODELS_MAX
            && let Some((oldest, _)) = self.model_results.iter().enumerate().min_by_key(|(_, known)| known.at)
        {
            self.model_results.remove(oldest);
        }
        self.model_results.push(result);
    }

    /// Estimates this record's memory use in bytes. The estimate is also an upper bound for its size in an API
    /// response.
    pub fn bytes(&self) -> usize {
        /// Fixed overhead per gateway: the struct, its map entry and its JSON field names.
        const RECORD: usize = 1024;
        /// Overhead per list item: the string header and numeric fields.
        const ITEM: usize = 64;
        /// Overhead per model status, which includes the model's scores.
        const MODEL: usize = 6 * ITEM;
        let lanes: usize = self.lanes.iter().map(|lane| lane.name.len() + ITEM).sum();
        let models: usize = self.models.iter().map(|model| model.name.as_str().len() + MODEL).sum();
        let results: usize = self
            .model_results
            .iter()
            .map(|result| result.name.as_str().len() + result.code.len() + result.reason.len() + 2 * ITEM)
            .sum();
        let reasons = self.decided.as_ref().map_or(0, |decided| decided.code.len() + decided.reason.len())
            + self.rejected.as_ref().map_or(0, |refused| refused.code.len() + refused.reason.len());
        let health = self.health.as_ref().map_or(0, |health| health.bytes()) + 4 * ITEM * self.parts.len();
        let alerts = self.alerts.as_ref().map_or(0, |alerts| alerts.status.bytes());
        let of_lane = |lane: &LaneProgress| {
            let runs = lane.runs.iter().map(|run| run.id.len() + run.after.as_ref().map_or(0, String::len));
            let texts = runs.chain(lane.losses.iter().map(|loss| loss.reason.len())).chain([lane.lane.len()]);
            texts.map(|bytes| bytes + ITEM).sum::<usize>()
        };
        let progress: usize = self.progress.iter().map(of_lane).sum();
        let names = self.incarnation.len() + self.software.len();
        RECORD + health + alerts + lanes + progress + models + results + reasons + names
    }

    /// Returns whether operators and alerts see the gateway as online: it is present, and not disconnected.
    pub fn is_online(&self, now_ms: u64, present_for_ms: u64) -> bool {
        self.disconnected_ms.is_none() && self.is_present(now_ms, present_for_ms)
    }

    /// Returns whether the gateway has not stopped, and was seen within `present_for_ms` or twice its announced report
    /// interval. Rollouts go by this, so that a brief reconnect changes nothing.
    pub fn is_present(&self, now_ms: u64, present_for_ms: u64) -> bool {
        !self.stopped && self.is_recent(self.last_seen_ms, now_ms, present_for_ms) && !self.is_from_future(now_ms)
    }

    /// Returns whether the gateway was offline at `at_ms`, and has not reported since.
    pub fn is_offline_since(&self, at_ms: u64, present_for_ms: u64) -> bool {
        let was_disconnected = self.disconnected_ms.is_some_and(|lost_ms| lost_ms <= at_ms);
        self.last_seen_ms < at_ms && (was_disconnected || !self.is_present(at_ms, present_for_ms))
    }

    /// Returns whether [`Self::health`] is known and recent. Any report makes a gateway present, but only a heartbeat
    /// has its health. After a restore or an outage, another report can come first.
    pub fn has_current_health(&self, now_ms: u64, present_for_ms: u64) -> bool {
        self.health.is_some() && self.is_recent(self.present_ms, now_ms, present_for_ms)
    }

    fn is_recent(&self, received_ms: u64, now_ms: u64, present_for_ms: u64) -> bool {
        let two_intervals_ms = self.next_s.saturating_mul(2_000);
        now_ms.saturating_sub(received_ms) <= present_for_ms.max(two_intervals_ms)
    }

    /// Returns whether the last report was received by a clock that was ahead. Its age is then unknown.
    pub fn is_from_future(&self, now_ms: u64) -> bool {
        self.last_seen_ms.saturating_sub(now_ms) > SKEW_MS_MAX.unsigned_abs()
    }

    /// Returns whether the gateway and the cloud associate different configurations with update `number`.
    ///
    /// This happens if the cloud lost its rollout log and reuses numbers.
    pub fn has_other_document(&self, number: AssignmentNumber, target: Option<Sha256Digest>) -> bool {
        [Some(self.committed), self.trial]
            .into_iter()
            .flatten()
            .any(|running| running.assignment_number() == number && running.sha256 != target)
    }

    /// Returns whether the gateway lost its stored configuration and then failed to apply the latest one.
    ///
    /// Updates that were signed under a different `epoch` are ignored.
    pub fn has_lost_everything(&self, epoch: u64) -> bool {
        let has_failed = |decided: &AssignmentResult| {
            decided.epoch == epoch && matches!(decided.outcome, Outcome::Reverted | Outcome::Refused)
        };
        self.lost_record && self.trial.is_none() && self.decided.as_ref().is_some_and(has_failed)
    }

    /// Returns the serial number of the newest configuration update that the gateway is known to have received.
    pub fn number(&self) -> AssignmentNumber {
        let decided = self.decided.as_ref().map_or(AssignmentNumber::default(), AssignmentResult::at);
        self.committed
            .assignment_number()
            .max(self.trial.map_or(AssignmentNumber::default(), |trial| trial.assignment_number()))
            .max(decided)
    }
}

impl ReportedModel {
    /// Returns the assignment that the report is about.
    pub fn number(&self) -> AssignmentNumber {
        self.at.0
    }
}

fn verdict(outcome: Outcome) -> Option<Verdict> {
    match outcome {
        Outcome::Committed => Some(Verdict::Success),
        Outcome::Reverted | Outcome::Refused | Outcome::Fallback => Some(Verdict::Failure),
        Outcome::Superseded => None,
    }
}

fn code_and_text(code: String, detail: &str) -> (String, String) {
    let separator = if code.is_empty() || detail.is_empty() { "" } else { ": " };
    let text = sanitize(format!("{code}{separator}{detail}"));
    (sanitize_name(code), text)
}

/// Truncates untrusted text to [`TEXT_MAX`] bytes and replaces control characters with spaces.
pub fn sanitize(text: String) -> String {
    sanitize_to(text, TEXT_MAX)
}

fn sanitize_name(text: String) -> String {
    sanitize_to(text, NAME_MAX)
}

fn sanitize_to(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text = shorten(&text, bytes_max).into_owned();
    }
    if text.chars().any(char::is_control) {
        // JSON would escape each control character as six bytes.
        text = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    }
    // Free the capacity of the truncated part.
    text.shrink_to_fit();
    text
}

#[cfg(test)]
mod tests;
