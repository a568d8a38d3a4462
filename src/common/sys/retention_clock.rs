//! The time against which stored data expires. It does not follow a jump forward of the system clock at once.
//!
//! A clock that is a year ahead would make a year of data look expired. This clock therefore advances with running
//! time, and accepts a jump only after the system clock has kept it for a week. The time for which a machine was off
//! looks like a jump too, so data is kept that much longer for a week.
//!
//! Architecture invariant: whatever deletes by age takes the present from [`RetentionClock::now_ms`].

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use super::clock::Clock;
use super::state_file::StateFormat;

/// Name of the state file. It lies beside the data, so that a backup has both.
pub const FILE: &str = "retention-time";
const FORMAT: StateFormat = StateFormat::new("retention-time", 1, 128);

/// Running time for which the system clock must keep a jump before data expires by it.
const DOUBT_MS: i64 = 7 * 86_400_000;
/// A smaller jump is an ordinary adjustment or a restart, and is accepted at once.
const TOLERANCE_MS: i64 = 60_000;
/// A smaller jump is not worth a warning, because every longer restart makes one.
const REPORTED_JUMP_MS_MIN: i64 = 86_400_000;
/// How far the time must move before it is saved again.
const SAVE_AFTER_MS: u64 = 600_000;

/// All methods block on disk I/O.
#[derive(Debug)]
pub struct RetentionClock {
    clock: Clock,
    path: PathBuf,
    state: Mutex<State>,
}

/// A jump forward of the system clock that running time does not explain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockJump {
    pub ahead_ms: i64,
    /// The running time until data starts to expire by the system clock.
    pub remaining_ms: i64,
}

#[derive(Debug)]
struct State {
    time: ExplainedTime,
    /// The running time at which `time` was last advanced.
    running_ms: i64,
    /// The value of [`ExplainedTime::now_ms`] in the file.
    saved_ms: Option<i64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ExplainedTime {
    now_ms: i64,
    /// How far the system clock has been ahead of `now_ms` all through `doubted_ms`.
    jump_ms: i64,
    doubted_ms: i64,
}

impl RetentionClock {
    /// Continues from the file in `dir`. Without one, the system clock counts as right.
    pub fn open(dir: &Path, clock: Clock) -> Self {
        let path = dir.join(FILE);
        let saved: Option<ExplainedTime> = FORMAT.load(&path);
        let time = saved.unwrap_or(ExplainedTime { now_ms: clock.unix_ms(), ..ExplainedTime::default() });
        let state = State { time, running_ms: clock.running_ms(), saved_ms: None };
        let opened = Self { clock, path, state: Mutex::new(state) };
        opened.now_ms();
        opened
    }

    /// Returns the present in Unix milliseconds. It is never later than the system clock.
    pub fn now_ms(&self) -> i64 {
        self.advance().0.time.now_ms
    }

    /// Returns the jump that holds deletion back, if it is large enough to tell the operator.
    pub fn jump(&self) -> Option<ClockJump> {
        let (state, wall_ms) = self.advance();
        let ahead_ms = wall_ms - state.time.now_ms;
        let jump = ClockJump { ahead_ms, remaining_ms: DOUBT_MS - state.time.doubted_ms };
        (ahead_ms >= REPORTED_JUMP_MS_MIN).then_some(jump)
    }

    /// Brings the state up to date. Also returns the system clock's time.
    fn advance(&self) -> (MutexGuard<'_, State>, i64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let running_ms = self.clock.running_ms();
        let wall_ms = self.clock.unix_ms();
        let elapsed_ms = running_ms - state.running_ms;
        state.time.advance(wall_ms, elapsed_ms);
        state.running_ms = running_ms;

        let now_ms = state.time.now_ms;
        if state.saved_ms.is_none_or(|saved_ms| now_ms.abs_diff(saved_ms) >= SAVE_AFTER_MS) {
            // An older file only keeps data for longer, so a failure is not worth a warning.
            if let Err(error) = FORMAT.write_in_place(&self.path, &state.time) {
                tracing::debug!(file = %self.path.display(), %error, "cannot save the time; retrying in ten minutes");
            }
            state.saved_ms = Some(now_ms);
        }
        (state, wall_ms)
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
        if self.jump_ms > 0 {
            self.jump_ms = self.jump_ms.min(wall_ms.saturating_sub(self.now_ms));
            self.doubted_ms += elapsed_ms;
            if self.doubted_ms >= DOUBT_MS {
                // A further jump during that week gets a week of its own.
                self.now_ms += std::mem::take(&mut self.jump_ms);
            }
        }
        let ahead_ms = wall_ms.saturating_sub(self.now_ms);
        if ahead_ms <= TOLERANCE_MS {
            *self = Self { now_ms: wall_ms, jump_ms: 0, doubted_ms: 0 };
        } else if self.jump_ms <= 0 {
            self.jump_ms = ahead_ms;
            self.doubted_ms = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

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
        assert_eq!(days_after(&[(1, 0), (400, 6), (0, 1), (0, 6), (0, 1)]), [0, 6, 8, 14, 415]);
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
}
