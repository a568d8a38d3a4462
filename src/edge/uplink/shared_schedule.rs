//! Shares the link scheduler and the data budgets between all users of the link, and persists the data usage across
//! restarts.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::budget_calendar::{BudgetCalendar, Step, TimeSample};
use super::data_budget::{DataBudget, DataLimits, DataUsage, PauseReason};
use super::schedule::{LaneLoad, LaneShare, Schedule, SendGrant};
use tidegate_common::net::{ByteCounter, DataLimit};
use tidegate_common::observe::status::{Traffic, TrafficSource};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::{Clock, LocalTime};
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{BoxError, files};
use tidegate_config::{EdgeConfig, edge};

/// The share of the bandwidth that is guaranteed to older events, so that a backlog shrinks while new events go first.
const BACKLOG_PERCENT: u32 = 30;

/// Name of the file in `gateway.data_dir` that stores the data usage of the current day and month.
const FILE: &str = "link-usage.json";
/// The size is enough for thousands of lanes.
const FORMAT: StateFormat = StateFormat::new("link-usage", 1, 1 << 20);

/// Minimum time between two writes of [`FILE`].
const SAVE_PAUSE: Duration = Duration::from_secs(1);

/// Running time after which a calendar without a trusted time is saved again, in milliseconds. A crash loses it.
const CALENDAR_SAVE_MS: u64 = 3_600_000;

/// Maximum time for which the last save waits for the lanes, which go on sending for a moment.
const LANES_STOP_MAX: Duration = Duration::from_secs(6);

/// A grant leaves 1/16 of the remaining bytes for the headers and receipts that its events will cause.
const HEADERS_DIVISOR: u64 = 16;

/// A user of the link that is not a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkUser {
    /// The control link, which may use the reserve and ignores quiet hours.
    Control,
    /// Model downloads and failover probes, which pause like a lane.
    Background,
}

/// Link scheduler and data budgets, shared by all users of the link. Cheap to clone.
#[derive(Clone)]
pub struct SharedSchedule {
    state: Arc<Mutex<ScheduleState>>,
    clock: Clock,
    /// Changes when a pause may have started or ended.
    changes: watch::Sender<()>,
    /// Has a receiver for each [`ScheduleHandle`].
    handles: watch::Sender<()>,
}

#[derive(Default)]
struct ScheduleState {
    schedule: Schedule,
    link: DataBudget,
    calendar: BudgetCalendar,
    /// The time of the calendar in the file.
    saved_calendar_ms: Option<i64>,
    /// Per-lane state, indexed like the lanes in `schedule`.
    lanes: Vec<LaneBudget>,
    control: Counted,
    background: Counted,
    file: Option<PathBuf>,
    /// Data usage loaded from disk for lanes that have not started yet, by lane name.
    saved: BTreeMap<String, DataUsage>,
    save_due: Arc<Notify>,
    needs_saving: bool,
}

struct LaneBudget {
    name: String,
    budget: DataBudget,
    /// Whether the lane has priority 1, which exempts it from the uplink's data limits and quiet hours.
    is_exempt: bool,
    counted: Counted,
    /// Bytes that the lane is about to put on the wire.
    pending: u64,
}

/// A user's traffic, and the bytes of it that the budgets already contain.
#[derive(Default)]
struct Counted {
    traffic: ByteCounter,
    bytes: u64,
}

impl Counted {
    fn take_new(&mut self) -> u64 {
        let carried = self.traffic.bytes();
        carried - std::mem::replace(&mut self.bytes, carried)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Usage {
    link: DataUsage,
    lanes: BTreeMap<String, DataUsage>,
    calendar_ms: Option<i64>,
}

/// A lane's handle for requesting uplink bandwidth from the scheduler and reporting its traffic. Cheap to clone.
#[derive(Clone)]
pub struct ScheduleHandle {
    shared: SharedSchedule,
    lane: usize,
    /// Counts the bytes on this lane's connections.
    pub traffic: ByteCounter,
    _running: watch::Receiver<()>,
}

impl SharedSchedule {
    pub fn new(clock: Clock) -> Self {
        Self { state: Arc::default(), clock, changes: watch::Sender::default(), handles: watch::Sender::default() }
    }

    /// Applies the limits in `config`.
    pub fn configure(&self, config: &EdgeConfig) {
        let mut state = self.state();
        let uplink = &config.uplink;
        if state.file.is_none() {
            state.load_usage(&config.gateway.data_dir);
            // Without limits, the next count would refill the reserve at every start.
            state.link.limits = DataLimits::from(uplink);
        }
        // Earlier traffic falls under the earlier limits.
        state.count(&self.clock);
        state.schedule.configure(BACKLOG_PERCENT, uplink.max_rate);
        state.link.limits = DataLimits::from(uplink);
        for lane in &config.lanes {
            state.lane(&lane.name);
        }
        for number in 0..state.lanes.len() {
            let unconfigured = edge::Lane::unconfigured(&state.lanes[number].name);
            let lane = config.lanes.iter().find(|lane| lane.name == unconfigured.name).unwrap_or(&unconfigured);
            state.schedule.set_share(number, lane_share(lane));
            let of = &mut state.lanes[number];
            of.budget.limits = DataLimits::from(lane);
            of.is_exempt = lane.priority == 1;
        }
        self.changes.send_replace(());
    }

    /// Returns the handle for the lane `name`, registering the lane if it is new.
    pub fn handle(&self, name: &str) -> ScheduleHandle {
        let mut state = self.state();
        let lane = state.lane(name);
        ScheduleHandle {
            shared: self.clone(),
            lane,
            traffic: state.lanes[lane].counted.traffic.clone(),
            _running: self.handles.subscribe(),
        }
    }

    /// Returns the counter for the connections of `user`, with the limit that applies to it.
    pub fn counter(&self, user: LinkUser) -> ByteCounter {
        let state = self.state();
        let counted = if user == LinkUser::Control { &state.control } else { &state.background };
        counted.traffic.limited_by(UserLimit { shared: self.clone(), user })
    }

    /// Saves the data usage when that is due, and wakes paused users at every full minute, until `stop`.
    ///
    /// Days and quiet hours end at a full minute. A longer sleep would miss that the clock was set.
    pub async fn maintain(self, stop: CancellationToken) -> Result<(), Infallible> {
        let save_due = self.state().save_due.clone();
        loop {
            let to_minute = Duration::from_millis(60_000 - self.clock.unix_ms_or_zero() % 60_000);
            tokio::select! {
                () = stop.cancelled() => {}
                () = save_due.notified() => {}
                () = sleep(to_minute) => {}
            }
            let is_last = stop.is_cancelled();
            if is_last {
                let _ = timeout(LANES_STOP_MAX, self.handles.closed()).await;
            }
            let (unsaved, is_limited) = {
                let mut state = self.state();
                state.count(&self.clock);
                (state.unsaved(is_last), state.is_limited())
            };
            if is_limited {
                self.changes.send_replace(());
            }
            if let Some((file, text)) = unsaved {
                let write = move || files::replace(&file, &text).map_err(|e| format!("{}: {e}", file.display()));
                // Write on a blocking thread, so that connections are not stalled.
                if let Ok(Err(reason)) = spawn_blocking(write).await {
                    tracing::warn!(
                        reason,
                        "cannot save the uplink's data usage counters; usage since the last save will be lost on \
                         restart"
                    );
                }
                stop.run_until_cancelled(sleep(SAVE_PAUSE)).await;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, ScheduleState> {
        self.state.lock()
    }
}

impl TrafficSource for SharedSchedule {
    fn traffic(&self, lane: Option<&str>) -> Traffic {
        let mut state = self.state();
        let shows_usage = state.limits_volume();
        if shows_usage {
            state.count(&self.clock);
        }
        let (wire_bytes, used) = match lane.map(|name| state.lanes.iter().find(|lane| lane.name == name)) {
            Some(Some(lane)) => (lane.counted.traffic.bytes(), lane.budget.used),
            Some(None) => return Traffic::default(),
            None => {
                let users = state.lanes.iter().map(|lane| &lane.counted).chain([&state.control, &state.background]);
                (users.map(|user| user.traffic.bytes()).sum(), state.link.used)
            }
        };
        let [wire_bytes_today, wire_bytes_month] = [used.day_bytes, used.month_bytes].map(|b| shows_usage.then_some(b));
        Traffic { wire_bytes, wire_bytes_today, wire_bytes_month }
    }
}

impl std::fmt::Debug for SharedSchedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedSchedule")
    }
}

struct UserLimit {
    shared: SharedSchedule,
    user: LinkUser,
}

impl DataLimit for UserLimit {
    fn available(&self, needed: u64) -> Result<u64, BoxError> {
        let mut state = self.shared.state();
        if state.link.limits.is_empty() {
            return Ok(u64::MAX);
        }
        let date = state.count(&self.shared.clock);
        let remaining = match self.user {
            LinkUser::Control => state.link.remaining_for_control(needed, date),
            LinkUser::Background => state.link.remaining(needed, self.shared.clock.local()),
        };
        Ok(remaining?)
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
    }
}

fn lane_share(lane: &edge::Lane) -> LaneShare {
    LaneShare { priority: lane.priority, weight: lane.weight, rate: lane.max_rate }
}

impl ScheduleState {
    /// Loads the saved data usage. Blocking is acceptable, because this reads a few hundred bytes once.
    fn load_usage(&mut self, data_dir: &Path) {
        let file = data_dir.join(FILE);
        let Usage { link, lanes, calendar_ms } = FORMAT.load(&file).unwrap_or_default();
        self.link.used = link;
        self.saved = lanes;
        self.calendar = BudgetCalendar::resume(calendar_ms);
        self.saved_calendar_ms = calendar_ms;
        self.file = Some(file);
    }

    fn lane(&mut self, name: &str) -> usize {
        if let Some(known) = self.lanes.iter().position(|lane| lane.name == name) {
            return known;
        }
        let used = self.saved.remove(name).unwrap_or_default();
        let lane = edge::Lane::unconfigured(name);
        let name = name.to_owned();
        let budget = DataBudget::new(used);
        let counted = Counted::default();
        self.lanes.push(LaneBudget { name, budget, is_exempt: lane.priority == 1, counted, pending: 0 });
        self.schedule.add(lane_share(&lane))
    }

    fn budgets(&self) -> impl Iterator<Item = &DataBudget> {
        self.lanes.iter().map(|lane| &lane.budget).chain([&self.link])
    }

    fn is_limited(&self) -> bool {
        self.budgets().any(|budget| !budget.limits.is_empty())
    }

    fn limits_volume(&self) -> bool {
        self.budgets().any(|budget| budget.limits.limits_volume())
    }

    fn usages(&mut self) -> impl Iterator<Item = &mut DataUsage> {
        let of_lanes = self.lanes.iter_mut().map(|lane| &mut lane.budget.used);
        of_lanes.chain(self.saved.values_mut()).chain([&mut self.link.used])
    }

    /// Advances the calendar, and returns its date. The usage follows the date if that has jumped.
    fn advance_calendar(&mut self, sample: TimeSample) -> Option<LocalTime> {
        let step = self.calendar.advance(sample);
        let date = LocalTime::of(self.calendar.now_ms()?)?;
        match step {
            Step::Running => {}
            Step::Jump => self.usages().for_each(|usage| usage.move_to(date)),
            Step::Confirmation => self.usages().for_each(|usage| usage.catch_up(date)),
        }
        Some(date)
    }

    /// Adds the recent traffic of all users to the budgets, and returns the date to which it was counted.
    fn count(&mut self, clock: &Clock) -> Option<LocalTime> {
        let sample =
            TimeSample { running_ms: clock.running_ms(), wall_ms: clock.unix_ms(), trusted_ms: clock.trusted_ms() };
        let now = self.advance_calendar(sample);
        let mut is_due = self.limits_volume() && self.has_unsaved_time(sample);
        if now.is_none() {
            for budget in self.lanes.iter_mut().map(|lane| &mut lane.budget).chain([&mut self.link]) {
                is_due |= budget.advance_undated(Instant::now()) && budget.limits.limits_volume();
            }
        }
        let mut regular = self.background.take_new();
        for lane in &mut self.lanes {
            let new = lane.counted.take_new();
            lane.budget.count(new, now);
            regular += new;
        }
        self.link.count(regular, now);
        self.link.count_control(self.control.take_new(), now);
        if sample.trusted_ms.is_some() {
            self.usages().for_each(DataUsage::confirm);
        }
        if !self.needs_saving && (is_due || self.budgets().any(DataBudget::needs_saving)) {
            self.needs_saving = true;
            self.save_due.notify_one();
        }
        now
    }

    /// Returns whether a crash would lose a confirmation, a step back, or running time without a trusted clock.
    fn has_unsaved_time(&self, sample: TimeSample) -> bool {
        if sample.trusted_ms.is_some() && !self.link.used.is_confirmed() {
            return true;
        }
        let (Some(now_ms), Some(saved_ms)) = (self.calendar.now_ms(), self.saved_calendar_ms) else { return false };
        let is_recovered = sample.trusted_ms.is_some() && now_ms >= saved_ms;
        !is_recovered && now_ms.abs_diff(saved_ms) >= CALENDAR_SAVE_MS
    }

    /// Returns how many more bytes the lane may send.
    fn remaining(&mut self, number: usize, clock: &Clock) -> Result<u64, PauseReason> {
        if self.link.limits.is_empty() && self.lanes[number].budget.limits.is_empty() {
            return Ok(u64::MAX);
        }
        self.count(clock);
        // Quiet hours follow the clock, not the calendar of the limits.
        let now = clock.local();
        let lane = &self.lanes[number];
        let of_lane = lane.budget.remaining(1, now)?;
        if lane.is_exempt {
            return Ok(of_lane);
        }
        let of_others = self.lanes.iter().map(|lane| lane.pending).sum::<u64>() - lane.pending;
        Ok(of_lane.min(self.link.remaining(1, now)?.saturating_sub(of_others)))
    }

    /// Returns the path and contents of the usage file if it needs to be written now.
    fn unsaved(&mut self, is_last: bool) -> Option<(PathBuf, Vec<u8>)> {
        if !(std::mem::take(&mut self.needs_saving) || is_last && self.limits_volume()) {
            return None;
        }
        let lanes = self.lanes.iter_mut().map(|lane| (lane.name.clone(), lane.budget.save(is_last))).collect();
        let calendar_ms = self.calendar.now_ms();
        self.saved_calendar_ms = calendar_ms;
        let text = FORMAT.encode_json(&Usage { link: self.link.save(is_last), lanes, calendar_ms });
        Some((self.file.clone()?, text))
    }
}

impl ScheduleHandle {
    /// Reports the lane's load and returns what it may send next, or the reason why it is paused.
    ///
    /// `pending` estimates the bytes that are not on the wire yet, and `pending_max` bounds them without compression.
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
        state.lanes[self.lane].pending = pending;
        let left = state.remaining(self.lane, &self.shared.clock)?;
        let left = left - left / HEADERS_DIVISOR;
        let beside = |pending| usize::try_from(left.saturating_sub(pending)).unwrap_or(usize::MAX);
        // Only a receipt proves that a batch has left the buffers of TLS, and was counted.
        let events = beside(pending_max.max(in_flight as u64));
        Ok(SendGrant { bytes: grant.bytes.min(beside(pending)), events, ..grant })
    }

    /// Checks that no data limit or quiet hours pause this lane.
    pub fn check_not_paused(&self) -> Result<(), PauseReason> {
        self.shared.state().remaining(self.lane, &self.shared.clock).map(drop)
    }

    /// Checks that the limits of the whole link are not used up, even if this lane is exempt from them.
    pub fn check_link_not_used_up(&self) -> Result<(), PauseReason> {
        let mut state = self.shared.state();
        state.count(&self.shared.clock);
        state.link.remaining(1, None).map(drop)
    }

    /// Returns a receiver that changes when a pause may have started or ended.
    pub fn limit_changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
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
        let mut state = self.shared.state();
        state.schedule.lost(self.lane);
        state.lanes[self.lane].pending = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn monthly_data_limit_reached_across_restart_pauses_all_but_top_priority_lane() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.gateway.data_dir = dir.path().to_owned();
        config.uplink.max_per_month = Some(1_000_000);
        config.lanes.insert(0, edge::Lane { name: "alarms".into(), priority: 1, ..edge::Lane::default() });
        let (clock, _) = Clock::set_to(1_800_000_000_000);
        let turns = SharedSchedule::new(clock.clone());
        turns.configure(&config);
        let [alarms, telemetry] = ["alarms", "telemetry"].map(|lane| turns.handle(lane));
        telemetry.traffic.add(400_000);
        alarms.traffic.add(200_000);
        turns.counter(LinkUser::Control).add(20_000);
        turns.counter(LinkUser::Background).add(10_000);
        assert_eq!((alarms.check_not_paused(), telemetry.check_not_paused()), (Ok(()), Ok(())));
        // 304,375 bytes are left before the reserve, and a sixteenth of them is kept for headers.
        assert_eq!(telemetry.grant(0, false, 100_000, 100_000).unwrap().bytes, 185_352);
        let (file, text) = turns.state().unsaved(false).unwrap();
        files::replace(&file, &text).unwrap();

        let turns = SharedSchedule::new(clock);
        turns.configure(&config);
        let [alarms, telemetry] = ["alarms", "telemetry"].map(|lane| turns.handle(lane));
        assert_eq!(turns.traffic(Some("telemetry")).wire_bytes_month, Some(400_000));
        alarms.traffic.add(400_000);
        assert_eq!(
            (alarms.check_not_paused(), telemetry.check_not_paused()),
            (Ok(()), Err(PauseReason::MonthlyLimit(1_000_000)))
        );
        assert!(turns.counter(LinkUser::Background).available(1).is_err());
        assert!(turns.counter(LinkUser::Control).available(10_000).is_ok());
        config.uplink.max_per_month = None;
        turns.configure(&config);
        assert_eq!(telemetry.check_not_paused(), Ok(()));
    }

    const DAY_MS: i64 = 86_400_000;
    /// The middle of January 2027.
    const NOW_MS: i64 = 1_800_000_000_000;

    /// A gateway whose lane may send 100,000 bytes per month.
    struct Board {
        schedule: SharedSchedule,
        lane: ScheduleHandle,
        clock: Clock,
        wall_ms: Arc<AtomicI64>,
    }

    impl Board {
        fn boot(dir: &Path, wall_ms: i64) -> Self {
            let mut config = EdgeConfig::default();
            config.gateway.data_dir = dir.to_owned();
            config.lanes[0].max_per_month = Some(100_000);
            let (clock, wall_ms) = Clock::set_to(wall_ms);
            let schedule = SharedSchedule::new(clock.clone());
            schedule.configure(&config);
            Self { lane: schedule.handle(&config.lanes[0].name), schedule, clock, wall_ms }
        }

        fn set_clock(&self, wall_ms: i64, is_synchronized: bool) {
            self.wall_ms.store(wall_ms, Ordering::Relaxed);
            self.clock.set_synchronized(is_synchronized);
        }

        /// Counts `bytes`, and returns whether the lane may send more.
        fn send(&self, bytes: usize) -> bool {
            self.lane.traffic.add(bytes);
            self.lane.check_not_paused().is_ok()
        }

        /// Writes what is due, as the running gateway does, and cuts the power.
        fn crash(self) {
            if let Some((file, text)) = self.schedule.state().unsaved(false) {
                files::replace(&file, &text).unwrap();
            }
        }
    }

    #[test]
    fn unconfirmed_batches_hold_their_part_of_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let board = Board::boot(dir.path(), NOW_MS);
        let granted = |in_flight| board.lane.grant(in_flight, true, 0, 0).unwrap().events;
        assert_eq!([0, 60_000, 100_000].map(granted), [93_750, 33_750, 0]);
    }

    #[test]
    fn no_boot_and_no_jump_restarts_the_monthly_limit() {
        let dir = tempfile::tempdir().unwrap();
        let board = Board::boot(dir.path(), NOW_MS - 200 * DAY_MS);
        assert!(!board.send(100_000));
        board.crash();
        for boot_ms in [NOW_MS - 200 * DAY_MS, 0, NOW_MS + 400 * DAY_MS] {
            let board = Board::boot(dir.path(), boot_ms);
            assert!(!board.send(0));
            for (days, is_synchronized) in [(40, false), (0, true), (400, true), (-90, true), (0, true)] {
                board.set_clock(NOW_MS + days * DAY_MS, is_synchronized);
                assert!(!board.send(1), "booted at {boot_ms}, and moved by {days} days");
            }
            board.crash();
        }
    }

    #[test]
    fn month_ends_on_time_after_a_clock_that_was_ahead_is_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let board = Board::boot(dir.path(), NOW_MS + 400 * DAY_MS);
        assert!(!board.send(100_000));
        board.set_clock(NOW_MS, true);
        assert!(!board.send(0));
        board.clock.skip_ms(20 * DAY_MS);
        assert!(board.send(0));
    }

    #[test]
    fn month_that_began_during_the_downtime_keeps_the_bytes_since_the_boot() {
        let dir = tempfile::tempdir().unwrap();
        let board = Board::boot(dir.path(), NOW_MS);
        board.set_clock(NOW_MS, true);
        assert!(board.send(60_000));
        board.crash();
        let board = Board::boot(dir.path(), 0);
        assert!(board.send(30_000));
        board.set_clock(NOW_MS + 20 * DAY_MS, true);
        assert!(board.send(69_000));
        assert!(!board.send(1_000));
    }

    #[test]
    fn month_ends_by_running_time_on_a_board_that_always_boots_with_one_date() {
        let dir = tempfile::tempdir().unwrap();
        let is_open_after_a_day = |day| {
            let board = Board::boot(dir.path(), NOW_MS);
            board.send(if day == 0 { 100_000 } else { 0 });
            board.clock.skip_ms(DAY_MS);
            let is_open = board.send(0);
            board.crash();
            is_open
        };
        let day = (0..40).position(is_open_after_a_day);
        assert_matches!(day, Some(15..=17));
    }

    #[test]
    fn removed_lane_drains_without_its_former_data_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.gateway.data_dir = dir.path().to_owned();
        let old = edge::Lane { name: "old".into(), priority: 1, max_per_day: Some(100), ..edge::Lane::default() };
        config.lanes.insert(0, old);
        let turns = SharedSchedule::new(Clock::set_to(1_800_000_000_000).0);
        turns.configure(&config);
        let old = turns.handle("old");
        old.traffic.add(100);
        assert_eq!(old.check_not_paused(), Err(PauseReason::DailyLimit(100)));
        config.lanes.remove(0);
        turns.configure(&config);
        assert_eq!(old.check_not_paused(), Ok(()));
        config.uplink.max_per_day = Some(1);
        turns.configure(&config);
        old.traffic.add(1);
        assert_eq!(old.check_not_paused(), Err(PauseReason::DailyLimit(1)), "nor does it go first any more");
    }

    #[test]
    fn link_usage_file_keeps_its_format() {
        Sample::named("link-usage.json")
            .except(&["Duration refuses unknown fields"])
            .check_state_file::<Usage>(FORMAT, Unknown::Ignored);
    }
}
