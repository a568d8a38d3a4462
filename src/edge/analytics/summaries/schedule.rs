//! Decides when a window gets its summaries. All deadlines are running time, so no step of the clock can move one.
//! `[pure]`

use std::collections::BTreeMap;

use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_readings::summaries::Window;

/// A window waits for its last events for its length divided by this, within these bounds.
const GRACE_DIVISOR: i64 = 30;
const GRACE_MS_MIN: i64 = 500;
const GRACE_MS_MAX: i64 = 30_000;
/// The shortest wait for more late readings.
const LATE_WAIT_MS_MIN: i64 = 2000;

/// What the clocks show at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub running_ms: i64,
    /// The time that an event would get, in Unix milliseconds.
    pub unix_ms: i64,
}

#[derive(Debug, Default)]
pub struct Schedule {
    due_ms: BTreeMap<Window, i64>,
    late_round: Option<LateRound>,
}

/// Windows that had ended before their event arrived are summed up together. A single late reading is corrected soon.
/// While they keep coming, the wait doubles up to a window's length, so that a slow clock costs few corrections.
#[derive(Clone, Copy, Debug)]
struct LateRound {
    due_ms: i64,
    wait_ms: i64,
}

impl Schedule {
    /// Gives `window` a deadline, unless it has one.
    pub fn add(&mut self, window: Window, now: Now) {
        if self.due_ms.contains_key(&window) {
            return;
        }
        let grace_ms = (window.length_ms / GRACE_DIVISOR).clamp(GRACE_MS_MIN, GRACE_MS_MAX);
        let left_ms = window.end_ms() + grace_ms - now.unix_ms;
        let due_ms = if left_ms > 0 {
            // A window far in the future comes from a wrong clock, and must not keep its events waiting.
            now.running_ms + left_ms.min(window.length_ms + SKEW_MS_MAX.min(window.length_ms) + grace_ms)
        } else {
            self.late_round_ms(window.length_ms, now.running_ms)
        };
        self.due_ms.insert(window, due_ms);
    }

    pub fn remove(&mut self, window: Window) {
        self.due_ms.remove(&window);
    }

    pub fn is_due(&self, window: Window, running_ms: i64) -> bool {
        self.due_ms.get(&window).is_some_and(|due_ms| *due_ms <= running_ms)
    }

    pub fn next_due_ms(&self) -> Option<i64> {
        self.due_ms.values().copied().min()
    }

    fn late_round_ms(&mut self, length_ms: i64, running_ms: i64) -> i64 {
        let wait_ms = match self.late_round {
            Some(round) if round.due_ms > running_ms => return round.due_ms.min(running_ms + length_ms),
            Some(round) if running_ms - round.due_ms < length_ms => 2 * round.wait_ms,
            _ => LATE_WAIT_MS_MIN,
        };
        let wait_ms = wait_ms.min(length_ms);
        self.late_round = Some(LateRound { due_ms: running_ms + wait_ms, wait_ms });
        running_ms + wait_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUARTER_MS: i64 = 900_000;

    fn wait_ms(schedule: &mut Schedule, window: Window, now_ms: i64) -> i64 {
        schedule.add(window, Now { running_ms: now_ms, unix_ms: now_ms });
        let due_ms = schedule.next_due_ms().unwrap();
        schedule.remove(window);
        due_ms - now_ms
    }

    #[test]
    fn window_is_due_shortly_after_its_end_and_never_much_later() {
        let mut schedule = Schedule::default();
        assert_eq!(wait_ms(&mut schedule, Window::at(0, QUARTER_MS), 100_000), 830_000);
        assert!(wait_ms(&mut schedule, Window::at(i64::MAX / 2, QUARTER_MS), 0) < 2 * QUARTER_MS);
    }

    #[test]
    fn late_readings_wait_longer_while_they_keep_coming() {
        let mut schedule = Schedule::default();
        let mut now_ms = 10 * QUARTER_MS;
        let mut waits_s = Vec::new();
        for pause_ms in [[0; 11].as_slice(), &[QUARTER_MS]].concat() {
            now_ms += pause_ms;
            let wait_ms = wait_ms(&mut schedule, Window::at(0, QUARTER_MS), now_ms);
            now_ms += wait_ms;
            waits_s.push(wait_ms / 1000);
        }
        assert_eq!(waits_s, [2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900, 2]);
    }
}
