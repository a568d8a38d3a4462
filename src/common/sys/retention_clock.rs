//! The time against which stored data expires. It does not follow a jump forward of the system clock at once.
//!
//! A clock that is a year ahead would make a year of data look expired. This clock therefore advances with running
//! time, and accepts a jump only after the system clock has kept it for a week. The time for which a machine was off
//! looks like a jump too, so data is kept that much longer for a week.
//!
//! Data that is stamped by a clock that is behind would look old once the clock is right. The periods in which that
//! happened are remembered, and [`DataAges`] corrects their stamps.
//!
//! Architecture invariant: whatever deletes by age takes the present from a [`RetentionClock`], and that clock sees
//! each time that becomes a stamp.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::clock::{Clock, EARLIEST_MS};
use super::state_file::StateFormat;

/// Name of the state file. It lies beside the data, so that a backup has both.
pub const FILE: &str = "retention-time";
const FORMAT: StateFormat = StateFormat::new("retention-time", 1, 16 << 10);

/// Running time for which the system clock must keep a jump before data expires by it.
const DOUBT_MS: i64 = 7 * 86_400_000;
/// A smaller jump is an ordinary adjustment or a restart, and is accepted at once.
const TOLERANCE_MS: i64 = 60_000;
/// A smaller jump is not worth a warning, because every longer restart makes one.
const REPORTED_JUMP_MS_MIN: i64 = 86_400_000;
/// How far the time must move before it is saved again.
const SAVE_AFTER_MS: i64 = 600_000;
/// Number of slow periods that are remembered. The oldest is forgotten first.
const SLOW_PERIODS_MAX: usize = 100;

/// It knows only the jumps that it has seen, so its owner should call it every few seconds.
#[derive(Debug)]
pub struct RetentionClock {
    clock: Clock,
    path: PathBuf,
    state: Mutex<State>,
    /// Held during a save, before `state`.
    saved: Mutex<Option<SavedTime>>,
}

/// A jump forward of the system clock that running time does not explain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockJump {
    pub ahead_ms: i64,
    /// The running time until data starts to expire by the system clock.
    pub remaining_ms: i64,
}

/// Tells the age of data at one moment. A *stamp* is the time that the system clock showed when the data was written.
#[derive(Clone, Debug)]
pub struct DataAges {
    /// See [`RetentionClock::now_ms`].
    pub now_ms: i64,
    /// The present according to the system clock or to running time, whichever is later.
    pub latest_ms: i64,
    slow_periods: Vec<SlowPeriod>,
}

/// The stamps that a clock gave while it was behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SlowPeriod {
    stamps_ms: RangeInclusive<i64>,
    behind_ms: i64,
}

#[derive(Debug)]
struct State {
    time: ExplainedTime,
    /// The running time at which `time` was last advanced, and what the system clock showed then.
    running_ms: i64,
    wall_ms: i64,
    /// The explained time at which this process started.
    started_ms: i64,
}

/// The two times at the last save.
#[derive(Clone, Copy, Debug)]
struct SavedTime {
    explained_ms: i64,
    wall_ms: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct ExplainedTime {
    now_ms: i64,
    /// How far the system clock has been ahead of `now_ms` all through `doubted_ms`. Negative while it is behind.
    jump_ms: i64,
    doubted_ms: i64,
    /// A large jump forward during that time. It does not delay the first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    further_jump: Option<FurtherJump>,
    /// The times of the runs in which the clock was set. If a jump forward proves right, they were behind.
    suspect_ms: Option<RangeInclusive<i64>>,
    /// Oldest first. While the clock is behind, the last one grows.
    slow_periods: Vec<SlowPeriod>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FurtherJump {
    jump_ms: i64,
    doubted_ms: i64,
}

impl RetentionClock {
    /// Continues from the file in `dir`. Without one, the system clock counts as right. Blocks on disk I/O.
    pub fn open(dir: &Path, clock: Clock) -> Self {
        let path = dir.join(FILE);
        let saved: Option<ExplainedTime> = FORMAT.load(&path);
        let wall_ms = clock.unix_ms();
        let time = saved.unwrap_or(ExplainedTime { now_ms: wall_ms, ..ExplainedTime::default() });
        let state = State { started_ms: time.now_ms, time, running_ms: clock.running_ms(), wall_ms };
        let opened = Self { clock, path, state: Mutex::new(state), saved: Mutex::new(None) };
        opened.save_if_due();
        opened
    }

    /// Returns the present in Unix milliseconds. It is never later than the system clock. Blocks on disk I/O.
    pub fn now_ms(&self) -> i64 {
        self.save_if_due();
        self.ages().now_ms
    }

    /// Returns the jump that holds deletion back, if it is large enough to tell the operator. A further jump is returned
    /// once the first one counts. Blocks on disk I/O.
    pub fn jump(&self) -> Option<ClockJump> {
        self.save_if_due();
        let state = self.advance();
        let ahead_ms = state.time.jump_ms;
        let jump = ClockJump { ahead_ms, remaining_ms: DOUBT_MS - state.time.doubted_ms };
        let was_set_before = state.time.now_ms >= EARLIEST_MS;
        (was_set_before && ahead_ms >= REPORTED_JUMP_MS_MIN).then_some(jump)
    }

    /// Looks at the system clock, and saves nothing.
    pub fn ages(&self) -> DataAges {
        let state = self.advance();
        DataAges {
            now_ms: state.time.now_ms.min(state.wall_ms),
            latest_ms: state.time.now_ms.max(state.wall_ms),
            slow_periods: state.time.slow_periods.clone(),
        }
    }

    /// Runs `write`, which gives data a stamp. If the system clock is behind, that is saved at once, because after a
    /// crash nothing else would tell that the data is new. Blocks on disk I/O only while the clock is behind.
    pub fn stamping<T>(&self, write: impl FnOnce() -> T) -> T {
        self.save_if_behind();
        let result = write();
        self.save_if_behind();
        result
    }

    fn save_if_behind(&self) {
        let is_behind = self.advance().time.jump_ms < 0;
        if is_behind {
            self.save_if_due();
        }
    }

    fn save_if_due(&self) {
        let mut saved = self.saved.lock();
        let state = self.advance();
        let current = SavedTime { explained_ms: state.time.now_ms, wall_ms: state.wall_ms };
        if saved.is_some_and(|saved| saved.is_close_to(current)) {
            return;
        }
        let time = state.time.clone();
        drop(state);
        // An older file only keeps data for longer, so a failure is not worth a warning.
        if let Err(error) = FORMAT.write_in_place(&self.path, &time) {
            tracing::debug!(file = %self.path.display(), %error, "cannot save the time; retrying in ten minutes");
        }
        *saved = Some(current);
    }

    /// Brings the state up to date.
    fn advance(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let running_ms = self.clock.running_ms();
        let wall_ms = self.clock.unix_ms();
        let elapsed_ms = running_ms - state.running_ms;
        let expected_ms = state.wall_ms + elapsed_ms;
        state.time.advance(wall_ms, elapsed_ms);
        state.running_ms = running_ms;
        state.wall_ms = wall_ms;

        let is_behind = state.time.jump_ms < 0;
        let has_jumped = state.time.jump_ms > 0 && (wall_ms - expected_ms).abs() > TOLERANCE_MS;
        if is_behind && wall_ms >= EARLIEST_MS && (state.time.doubted_ms >= DOUBT_MS || self.clock.is_synchronized()) {
            state.time.accept_set_back(wall_ms);
            state.started_ms = state.started_ms.min(wall_ms - DOUBT_MS);
        } else if is_behind || has_jumped {
            let run_ms = state.started_ms..=state.time.now_ms.max(expected_ms.min(wall_ms));
            state.time.suspect(run_ms);
        } else if wall_ms < EARLIEST_MS {
            let run_ms = state.started_ms..=wall_ms + SAVE_AFTER_MS;
            state.time.suspect(run_ms);
        }
        state
    }
}

impl DataAges {
    /// Returns the latest time at which data with this stamp can have been written.
    pub fn written_ms(&self, stamp_ms: i64) -> i64 {
        let periods = self.slow_periods.iter().filter(|period| period.stamps_ms.contains(&stamp_ms));
        stamp_ms.saturating_add(periods.map(|period| period.behind_ms).max().unwrap_or(0))
    }

    /// Returns how old data with this stamp is at least.
    pub fn age(&self, stamp_ms: i64) -> Duration {
        Duration::from_millis(u64::try_from(self.now_ms.saturating_sub(self.written_ms(stamp_ms))).unwrap_or(0))
    }

    /// Returns the ranges of the stamps that a slow clock may have given to data that was written since `cutoff_ms`.
    pub fn slow_stamps_since(&self, cutoff_ms: i64) -> impl Iterator<Item = RangeInclusive<i64>> {
        let stamps_ms = self.slow_periods.iter().map(move |period| {
            let (first_ms, last_ms) = period.stamps_ms.clone().into_inner();
            first_ms.max(cutoff_ms - period.behind_ms)..=last_ms
        });
        stamps_ms.filter(|stamps_ms| !stamps_ms.is_empty())
    }

    /// Returns whether the stamp is from a clock that was ahead, and has been corrected since.
    pub fn is_in_future(&self, stamp_ms: i64) -> bool {
        stamp_ms > self.latest_ms.saturating_add(TOLERANCE_MS)
    }

    /// Gives a file from the future the present as its stamp, so that it starts to age. Blocks on disk I/O.
    pub fn restamp(&self, path: &Path) -> io::Result<()> {
        let unix_time = Duration::from_millis(u64::try_from(self.latest_ms).unwrap_or(0));
        File::open(path)?.set_modified(UNIX_EPOCH + unix_time)
    }
}

impl SavedTime {
    fn is_close_to(self, current: Self) -> bool {
        let explained_ms = current.explained_ms - self.explained_ms;
        let step_ms = current.wall_ms - self.wall_ms - explained_ms;
        explained_ms.abs() < SAVE_AFTER_MS && step_ms.abs() <= TOLERANCE_MS
    }
}

impl std::fmt::Display for ClockJump {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let days = self.ahead_ms / 86_400_000;
        let hours = self.remaining_ms / 3_600_000;
        write!(
            f,
            "the clock has jumped {days} d forward or the server was off that long, so old data expires by the \
             earlier time for {hours} h more; if the clock is wrong, correct it before then"
        )
    }
}

impl ExplainedTime {
    /// Moves on by `elapsed_ms` of running time, after which the system clock shows `wall_ms`.
    fn advance(&mut self, wall_ms: i64, elapsed_ms: i64) {
        self.now_ms = self.now_ms.saturating_add(elapsed_ms);
        self.doubted_ms += elapsed_ms;
        if self.jump_ms < 0 {
            self.extend_slow_period();
        } else if self.jump_ms > 0 {
            self.jump_ms = self.jump_ms.min(wall_ms.saturating_sub(self.now_ms)).max(0);
            self.follow_further_jump(wall_ms.saturating_sub(self.now_ms) - self.jump_ms, elapsed_ms);
            while self.doubted_ms >= DOUBT_MS {
                self.accept_jump();
            }
        }
        let ahead_ms = wall_ms.saturating_sub(self.now_ms);
        // Every restart makes a small jump. A large one must not wait for the end of that one's week.
        let has_become_large = self.jump_ms < REPORTED_JUMP_MS_MIN && ahead_ms >= REPORTED_JUMP_MS_MIN;
        if ahead_ms.abs() <= TOLERANCE_MS {
            self.agree_with(wall_ms);
        } else if (ahead_ms > 0 && self.jump_ms <= 0) || has_become_large {
            self.start_doubt(ahead_ms);
        } else if ahead_ms < 0 && (ahead_ms - self.jump_ms).abs() > TOLERANCE_MS {
            self.start_doubt(ahead_ms);
            let first_ms = wall_ms - elapsed_ms - TOLERANCE_MS;
            self.add_slow_period(SlowPeriod { stamps_ms: first_ms..=wall_ms, behind_ms: -ahead_ms });
            self.extend_slow_period();
        }
    }

    /// The system clock is `beyond_ms` further ahead than by the first jump.
    fn follow_further_jump(&mut self, beyond_ms: i64, elapsed_ms: i64) {
        let FurtherJump { jump_ms, doubted_ms } = self.further_jump.unwrap_or_default();
        let further = if beyond_ms.saturating_sub(jump_ms) >= REPORTED_JUMP_MS_MIN {
            FurtherJump { jump_ms: beyond_ms, doubted_ms: 0 }
        } else {
            FurtherJump { jump_ms: jump_ms.min(beyond_ms), doubted_ms: doubted_ms + elapsed_ms }
        };
        self.further_jump = (further.jump_ms > 0).then_some(further);
    }

    fn agree_with(&mut self, wall_ms: i64) {
        self.now_ms = wall_ms;
        self.suspect_ms = None;
        self.start_doubt(0);
    }

    fn start_doubt(&mut self, jump_ms: i64) {
        self.jump_ms = jump_ms;
        self.doubted_ms = 0;
        self.further_jump = None;
    }

    fn suspect(&mut self, run_ms: RangeInclusive<i64>) {
        let earlier_ms = self.suspect_ms.take().unwrap_or(run_ms.clone());
        self.suspect_ms = Some(*earlier_ms.start().min(run_ms.start())..=*earlier_ms.end().max(run_ms.end()));
    }

    fn accept_jump(&mut self) {
        let further = self.further_jump.take().unwrap_or_default();
        let jump_ms = std::mem::replace(&mut self.jump_ms, further.jump_ms);
        self.doubted_ms = further.doubted_ms;
        self.now_ms += jump_ms;
        let Some(stamps_ms) = self.suspect_ms.clone().filter(|_| jump_ms > TOLERANCE_MS) else { return };
        // These were measured against a time that was itself behind.
        for period in self.slow_periods.iter_mut().filter(|period| period.ended_ms() >= *stamps_ms.start()) {
            period.behind_ms += jump_ms;
        }
        self.add_slow_period(SlowPeriod { stamps_ms, behind_ms: jump_ms });
    }

    /// Accepts that the explained time was ahead. The periods that only it made look slow are forgotten.
    fn accept_set_back(&mut self, wall_ms: i64) {
        let back_ms = self.now_ms - wall_ms;
        for period in &mut self.slow_periods {
            if period.ended_ms() > wall_ms && period.behind_ms >= back_ms - TOLERANCE_MS {
                period.behind_ms -= back_ms;
            }
        }
        self.slow_periods.retain(|period| period.behind_ms > TOLERANCE_MS);
        self.agree_with(wall_ms);
    }

    fn add_slow_period(&mut self, period: SlowPeriod) {
        if self.slow_periods.len() >= SLOW_PERIODS_MAX {
            self.slow_periods.remove(0);
        }
        self.slow_periods.push(period);
    }

    /// The period reaches to the next save, because the process may be killed before that.
    fn extend_slow_period(&mut self) {
        if let Some(period) = self.slow_periods.last_mut() {
            let last_ms = self.now_ms - period.behind_ms + SAVE_AFTER_MS + TOLERANCE_MS;
            period.stamps_ms = *period.stamps_ms.start()..=last_ms;
        }
    }
}

impl SlowPeriod {
    fn ended_ms(&self) -> i64 {
        self.stamps_ms.end() + self.behind_ms
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::formats::{Sample, Unknown};

    const DAY_MS: i64 = 86_400_000;
    const START_MS: i64 = 1_800_000_000_000;

    /// Returns the explained day after each step. A step is a jump and the running time before it, in days.
    fn days_after(steps: &[(i64, i64)]) -> Vec<i64> {
        let mut time = ExplainedTime::default();
        let mut wall_ms = 0;
        let mut days = Vec::new();
        for (jump, elapsed) in steps {
            wall_ms += (jump + elapsed) * DAY_MS;
            time.advance(wall_ms, elapsed * DAY_MS);
            days.push(time.now_ms / DAY_MS);
        }
        days
    }

    #[test]
    fn jump_forward_counts_after_a_week_of_running_time() {
        assert_eq!(days_after(&[(0, 1), (400, 0), (0, 6), (0, 1)]), [1, 1, 7, 408]);
    }

    #[test]
    fn corrected_jump_never_counts() {
        assert_eq!(days_after(&[(400, 0), (0, 6), (-400, 0), (400, 0), (0, 6)]), [0, 6, 6, 6, 12]);
    }

    #[test]
    fn second_jump_gets_its_own_week() {
        assert_eq!(days_after(&[(1, 0), (400, 6), (0, 1), (0, 5), (0, 1)]), [0, 6, 8, 13, 414]);
        assert_eq!(days_after(&[(1, 0), (400, 6), (0, 7)]), [0, 6, 414]);
    }

    #[test]
    fn corrected_second_jump_never_counts() {
        assert_eq!(days_after(&[(1, 0), (400, 1), (-400, 5), (400, 1), (0, 6), (0, 1)]), [0, 1, 6, 8, 14, 415]);
    }

    #[test]
    fn each_reported_jump_counts_when_its_warning_says() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(START_MS);
        let retention = RetentionClock::open(dir.path(), clock.clone());
        let warning = || retention.jump().map(|jump| (jump.ahead_ms / DAY_MS, jump.remaining_ms / DAY_MS));
        hand.fetch_add(600_000, Relaxed);
        run_for(3, &clock, &retention);
        assert_eq!(warning(), None);

        hand.fetch_add(400 * DAY_MS + DAY_MS / 2, Relaxed);
        run_for(2, &clock, &retention);
        hand.fetch_add(30 * DAY_MS + DAY_MS / 2, Relaxed);
        assert_eq!(warning(), Some((400, 4)));
        run_for(5, &clock, &retention);
        run_for(0, &clock, &retention);
        assert_eq!((warning(), (retention.now_ms() - START_MS) / DAY_MS), (Some((30, 1)), 410));
        run_for(2, &clock, &retention);
        assert_eq!((warning(), (retention.now_ms() - START_MS) / DAY_MS), (None, 443));
    }

    #[test]
    fn start_in_the_future_is_a_jump() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(START_MS);
        assert_eq!(RetentionClock::open(dir.path(), clock.clone()).jump(), None);

        hand.store(START_MS + 2200 * DAY_MS, Relaxed);
        let restarted = RetentionClock::open(dir.path(), clock);
        assert_eq!((restarted.now_ms() - START_MS) / DAY_MS, 0);
        assert!(restarted.jump().is_some_and(|jump| jump.ahead_ms > 2199 * DAY_MS));
        hand.store(START_MS + 1000, Relaxed);
        assert_eq!((restarted.now_ms(), restarted.jump()), (START_MS + 1000, None));
    }

    fn days_old(retention: &RetentionClock, stamp_ms: i64) -> u64 {
        retention.ages().age(stamp_ms).as_secs_f64().div_euclid(86_400.0) as u64
    }

    /// Lets the days pass, and an hour more.
    fn run_for(days: i64, clock: &Clock, retention: &RetentionClock) {
        retention.now_ms();
        clock.skip_ms(days * DAY_MS + 3_600_000);
        retention.now_ms();
    }

    #[test]
    fn data_from_a_start_with_an_old_date_has_its_true_age() {
        // The server was off for 30 days. It starts in 1970, long before it stopped, or at the time when it stopped.
        for stale_ms in [5000, START_MS - 100 * DAY_MS, START_MS] {
            let dir = tempfile::tempdir().unwrap();
            let (clock, hand) = Clock::set_to(START_MS);
            RetentionClock::open(dir.path(), clock.clone());
            hand.store(stale_ms, Relaxed);
            let retention = RetentionClock::open(dir.path(), clock.clone());
            run_for(2, &clock, &retention);
            hand.fetch_add(START_MS + 30 * DAY_MS - stale_ms, Relaxed);
            run_for(1, &clock, &retention);

            let restarted = RetentionClock::open(dir.path(), clock.clone());
            run_for(7, &clock, &restarted);
            let stamps_ms = [stale_ms + DAY_MS, START_MS - DAY_MS];
            assert_eq!(stamps_ms.map(|stamp_ms| days_old(&restarted, stamp_ms)), [9, 41], "{stale_ms}");
            let cutoff_ms = restarted.now_ms() - 10 * DAY_MS;
            let is_kept = |stamp_ms| restarted.ages().slow_stamps_since(cutoff_ms).any(|ms| ms.contains(&stamp_ms));
            assert_eq!([stale_ms, stale_ms + DAY_MS].map(is_kept), [false, true], "{stale_ms}");
        }
    }

    #[test]
    fn stamp_from_just_before_a_crash_has_its_true_age() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(START_MS);
        let age_after_crash = |stamp_ms| {
            let (right_clock, _) = Clock::set_to(START_MS);
            days_old(&RetentionClock::open(dir.path(), right_clock), stamp_ms)
        };
        let retention = RetentionClock::open(dir.path(), clock);
        let [before_ms, during_ms] = [START_MS - 400 * DAY_MS, START_MS - 800 * DAY_MS];

        hand.store(before_ms, Relaxed);
        assert_eq!(retention.stamping(|| age_after_crash(before_ms)), 0);
        retention.stamping(|| hand.store(during_ms, Relaxed));
        assert_eq!(age_after_crash(during_ms), 0);
    }

    #[test]
    fn correction_of_a_clock_that_was_set_back_is_no_jump() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(START_MS);
        let retention = RetentionClock::open(dir.path(), clock.clone());
        hand.store(0, Relaxed);
        run_for(20, &clock, &retention);
        hand.fetch_add(START_MS, Relaxed);
        assert_eq!((retention.jump(), days_old(&retention, DAY_MS)), (None, 19));
    }

    #[test]
    fn ages_are_right_again_after_an_accepted_jump_is_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(START_MS);
        let retention = RetentionClock::open(dir.path(), clock.clone());
        hand.fetch_add(400 * DAY_MS, Relaxed);
        run_for(8, &clock, &retention);
        assert_eq!(days_old(&retention, START_MS), 8);

        hand.fetch_sub(400 * DAY_MS, Relaxed);
        clock.set_synchronized(true);
        run_for(1, &clock, &retention);
        assert_eq!([START_MS, START_MS + 8 * DAY_MS].map(|stamp_ms| days_old(&retention, stamp_ms)), [9, 1]);
        assert!(retention.ages().is_in_future(START_MS + 401 * DAY_MS));
    }

    #[test]
    fn retention_time_keeps_its_format() {
        Sample::named("retention-time.json")
            .except(&["RangeInclusive refuses unknown fields"])
            .check_state_file::<ExplainedTime>(FORMAT, Unknown::Ignored);
    }
}
