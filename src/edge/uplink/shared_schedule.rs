//! Shares the link scheduler and the data budgets between lanes, and persists the data usage across restarts.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::data_budget::{DataBudget, DataLimits, DataUsage, PauseReason};
use super::schedule::{LaneLoad, LaneShare, Schedule, SendGrant};
use tidegate_common::net::ByteCounter;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_config::{EdgeConfig, edge};

/// Name of the file in `node.data_dir` that stores the data usage of the current day and month.
const FILE: &str = "link-usage.json";

/// Interval between checks for unsaved data usage.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for which changed data usage stays unsaved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Divisor that sets how much data usage may stay unsaved: 1/200 of the smallest data limit.
///
/// This bounds the amount of traffic that a crash leaves uncounted.
const SAVE_DIVISOR: u64 = 200;

/// Link scheduler and data budgets, shared by all lanes. Cheap to clone.
#[derive(Clone)]
pub struct SharedSchedule {
    state: Arc<Mutex<ScheduleState>>,
    clock: Clock,
}

#[derive(Default)]
struct ScheduleState {
    schedule: Schedule,
    link: DataBudget,
    /// Per-lane state, indexed like the lanes in `schedule`.
    lanes: Vec<LaneBudget>,
    file: Option<PathBuf>,
    /// Data usage loaded from disk for lanes that have not started yet, by lane name.
    saved: BTreeMap<String, DataUsage>,
    unsaved: u64,
}

struct LaneBudget {
    name: String,
    budget: DataBudget,
    /// Whether the lane has priority 1, which exempts it from the uplink's data limits and quiet hours.
    is_exempt: bool,
    traffic: ByteCounter,
    /// Bytes of this lane's traffic that have already been counted toward the daily and monthly data limits.
    counted: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Usage {
    link: DataUsage,
    lanes: BTreeMap<String, DataUsage>,
}

/// A lane's handle for requesting uplink bandwidth from the scheduler and reporting its traffic. Cheap to clone.
#[derive(Clone)]
pub struct ScheduleHandle {
    shared: SharedSchedule,
    lane: usize,
    /// Counts the bytes on this lane's connections.
    pub traffic: ByteCounter,
}

impl SharedSchedule {
    pub fn new(clock: Clock) -> Self {
        Self { state: Arc::default(), clock }
    }

    /// Applies the limits in `config`. Returns `true` if data limits are set, so that [`SharedSchedule::persist_usage`]
    /// must run.
    pub fn configure(&self, config: &EdgeConfig) -> bool {
        let (mut state, uplink) = (self.state(), &config.uplink);
        if state.file.is_none() {
            state.load_usage(&config.node.data_dir);
        }
        state.schedule.configure(uplink.backlog_share, uplink.max_rate);
        state.link.limits = DataLimits::from(uplink);
        for lane in &config.lanes {
            state.lane(&lane.name);
        }
        // Lanes removed from the configuration may still have a backlog. They get the default settings, without limits.
        let default = edge::Lane::default();
        for number in 0..state.lanes.len() {
            let lane = config.lanes.iter().find(|lane| lane.name == state.lanes[number].name).unwrap_or(&default);
            state.schedule.set_share(number, lane_share(lane));
            let of = &mut state.lanes[number];
            (of.budget.limits, of.is_exempt) = (DataLimits::from(lane), lane.priority == 1);
        }
        state.smallest().is_some()
    }

    /// Returns the handle for the lane `name`, registering the lane if it is new.
    pub fn handle(&self, name: &str) -> ScheduleHandle {
        let mut state = self.state();
        let lane = state.lane(name);
        ScheduleHandle { shared: self.clone(), lane, traffic: state.lanes[lane].traffic.clone() }
    }

    /// Periodically saves the data usage to disk until `stop`.
    pub async fn persist_usage(self, stop: CancellationToken) -> Result<(), Infallible> {
        let mut saved = Instant::now();
        loop {
            let is_running = stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some();
            let unsaved = self.state().unsaved(!is_running || saved.elapsed() >= SAVE_INTERVAL);
            if let Some((file, text)) = unsaved {
                saved = Instant::now();
                let write = move || files::replace(&file, &text).map_err(|e| format!("{}: {e}", file.display()));
                // Write on a blocking thread, so that connections are not stalled.
                if let Ok(Err(reason)) = tokio::task::spawn_blocking(write).await {
                    tracing::warn!(
                        reason,
                        "cannot save the uplink's data usage counters; usage since the last save will be lost on \
                         restart"
                    );
                }
            }
            if !is_running {
                return Ok(());
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, ScheduleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn lane_share(lane: &edge::Lane) -> LaneShare {
    LaneShare { priority: lane.priority, weight: lane.weight, rate: lane.max_rate }
}

impl ScheduleState {
    /// Loads the saved data usage. Blocking is acceptable, because this reads a few hundred bytes once.
    fn load_usage(&mut self, data_dir: &Path) {
        let file = data_dir.join(FILE);
        let read = std::fs::read(&file).ok().map(|text| serde_json::from_slice::<Usage>(&text));
        let usage = read.transpose().unwrap_or_else(|e| {
            tracing::warn!(file = %file.display(), reason = %e, "cannot read the uplink's saved data usage counters; counting from 0");
            None
        });
        let Usage { link, lanes } = usage.unwrap_or_default();
        (self.link.used, self.saved, self.file) = (link, lanes, Some(file));
    }

    fn lane(&mut self, name: &str) -> usize {
        if let Some(known) = self.lanes.iter().position(|lane| lane.name == name) {
            return known;
        }
        let used = self.saved.remove(name).unwrap_or_default();
        let (budget, traffic) = (DataBudget { limits: DataLimits::default(), used }, ByteCounter::default());
        self.lanes.push(LaneBudget { name: name.to_owned(), budget, is_exempt: false, traffic, counted: 0 });
        self.schedule.add(lane_share(&edge::Lane::default()))
    }

    /// Counts the lane's recent traffic toward the daily and monthly data limits, and returns how many more bytes the
    /// lane may send.
    fn remaining(&mut self, lane: usize, clock: &Clock) -> Result<u64, PauseReason> {
        let lane = &mut self.lanes[lane];
        let carried = lane.traffic.bytes();
        let new = carried - std::mem::replace(&mut lane.counted, carried);
        if self.link.limits.is_empty() && lane.budget.limits.is_empty() {
            return Ok(u64::MAX);
        }
        let now = clock.local();
        self.unsaved += new;
        for budget in [&mut self.link, &mut lane.budget] {
            if now.is_none() && budget.advance_undated(Instant::now()) {
                self.unsaved += 1;
            }
            budget.count(new, now);
        }
        let of_lane = lane.budget.remaining(now)?;
        Ok(if lane.is_exempt { of_lane } else { of_lane.min(self.link.remaining(now)?) })
    }

    fn smallest(&self) -> Option<u64> {
        let all = self.lanes.iter().map(|lane| &lane.budget.limits).chain([&self.link.limits]);
        all.filter_map(DataLimits::smallest).min()
    }

    /// Returns the path and contents of the usage file if it needs to be written now.
    fn unsaved(&mut self, is_due: bool) -> Option<(PathBuf, Vec<u8>)> {
        let threshold = self.smallest()? / SAVE_DIVISOR;
        if self.unsaved == 0 || !(is_due || self.unsaved >= threshold) {
            return None;
        }
        self.unsaved = 0;
        let lanes = self.lanes.iter().map(|lane| (lane.name.clone(), lane.budget.used)).collect();
        let text = serde_json::to_vec(&Usage { link: self.link.used, lanes }).ok()?;
        Some((self.file.clone()?, text))
    }
}

impl ScheduleHandle {
    /// Reports the lane's load and returns what it may send next, or the reason why it is paused.
    ///
    /// `pending` estimates the bytes that are not on the wire yet, and `pending_max` is their size without compression.
    /// `late` is whether the next events are part of a backlog.
    pub fn grant(
        &self,
        in_flight: usize,
        late: bool,
        pending: u64,
        pending_max: u64,
    ) -> Result<SendGrant, PauseReason> {
        let mut state = self.shared.state();
        let load = LaneLoad { in_flight, late, spent: self.traffic.bytes() + pending };
        let grant = state.schedule.grant(self.lane, load, Instant::now());
        let left = state.remaining(self.lane, &self.shared.clock)?;
        let beside = |pending| usize::try_from(left.saturating_sub(pending)).unwrap_or(usize::MAX);
        Ok(SendGrant { bytes: grant.bytes.min(beside(pending)), events: beside(pending_max), ..grant })
    }

    /// Checks that no data limit or quiet hours pause this lane.
    pub fn check_not_paused(&self) -> Result<(), PauseReason> {
        self.shared.state().remaining(self.lane, &self.shared.clock).map(drop)
    }

    /// Reports the latency of a Pulsar send receipt to the bandwidth scheduler. Returns `true` if the latency was high.
    /// See [`Schedule::receipt`].
    pub fn receipt(&self, bytes: usize, took: Duration, now: Instant) -> bool {
        self.shared.state().schedule.receipt(self.lane, bytes, took, now)
    }

    /// Reports the round-trip time of a ping to the scheduler.
    pub fn pong(&self, took: Duration, now: Instant) {
        self.shared.state().schedule.pong(self.lane, took, now);
    }

    pub fn lost(&self) {
        self.shared.state().schedule.lost(self.lane);
    }

    /// Returns the lane's usage in the current day and month, or `None` if no data limit is configured.
    pub fn usage(&self) -> Option<DataUsage> {
        let state = self.shared.state();
        let budget = &state.lanes[self.lane].budget;
        state.smallest().map(|_| budget.used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monthly_data_limit_reached_across_restart_pauses_all_but_top_priority_lane() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.node.data_dir = dir.path().to_owned();
        config.uplink.max_per_month = Some(1000);
        config.lanes.insert(0, edge::Lane { name: "alarms".into(), priority: 1, ..edge::Lane::default() });
        let (clock, _) = Clock::set_to(1_800_000_000_000);
        let turns = SharedSchedule::new(clock.clone());
        assert!(turns.configure(&config));
        let [alarms, telemetry] = ["alarms", "telemetry"].map(|lane| turns.handle(lane));
        telemetry.traffic.add(400);
        alarms.traffic.add(200);
        assert_eq!((alarms.check_not_paused(), telemetry.check_not_paused()), (Ok(()), Ok(())));
        assert_eq!(telemetry.grant(0, false, 100, 100).unwrap().bytes, 300);
        let (file, text) = turns.state().unsaved(false).unwrap();
        files::replace(&file, &text).unwrap();

        let turns = SharedSchedule::new(clock);
        turns.configure(&config);
        let [alarms, telemetry] = ["alarms", "telemetry"].map(|lane| turns.handle(lane));
        assert_eq!(telemetry.usage().unwrap().month_bytes, 400);
        alarms.traffic.add(400);
        assert_eq!(
            (alarms.check_not_paused(), telemetry.check_not_paused()),
            (Ok(()), Err(PauseReason::MonthlyLimit(1000)))
        );
        config.uplink.max_per_month = None;
        assert!(!turns.configure(&config));
        assert_eq!(telemetry.check_not_paused(), Ok(()));
    }

    #[test]
    fn removed_lane_drains_without_its_former_data_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.node.data_dir = dir.path().to_owned();
        let old = edge::Lane { name: "old".into(), priority: 1, max_per_day: Some(100), ..edge::Lane::default() };
        config.lanes.insert(0, old);
        let turns = SharedSchedule::new(Clock::set_to(1_800_000_000_000).0);
        turns.configure(&config);
        let old = turns.handle("old");
        old.traffic.add(100);
        assert_eq!(old.check_not_paused(), Err(PauseReason::DailyLimit(100)));
        config.lanes.remove(0);
        assert!(!turns.configure(&config));
        assert_eq!(old.check_not_paused(), Ok(()));
        config.uplink.max_per_day = Some(1);
        turns.configure(&config);
        old.traffic.add(1);
        assert_eq!(old.check_not_paused(), Err(PauseReason::DailyLimit(1)), "nor does it go first any more");
    }
}
