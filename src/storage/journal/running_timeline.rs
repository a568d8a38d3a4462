//! Advances the timeline (see `timeline`) while the process runs. Expiry of stored state uses this time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::timeline::{TimeSample, Timeline, TimelineState};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::millis;

/// A time or duration in milliseconds, on a monotonic clock that continues across restarts.
pub type Millis = u64;

/// Minimum interval between clock readings saved to the journal along with other records. After a crash, the restored
/// clock can be behind by up to this much.
const SAMPLE_INTERVAL_MS: Millis = 10_000;

/// Maximum drift from the wall clock, in milliseconds, that is ignored when displaying times. This prevents jitter.
const OFFSET_TOLERANCE_MS: i64 = 60_000;

/// A monotonic clock that continues across restarts, used for expiry times.
#[derive(Debug)]
pub struct RunningTimeline {
    line: Timeline,
    started: Instant,
    clock: Clock,
    /// Time at which a clock reading was last written to the journal.
    written: AtomicU64,
}

impl RunningTimeline {
    /// Starts the clock from the readings saved in the journal, so that it continues from the previous run.
    pub fn resume(restored: &TimelineState, clock: &Clock) -> Self {
        let line = Timeline::start(restored, clock.unix_ms());
        Self { line, started: Instant::now(), clock: clock.clone(), written: AtomicU64::new(0) }
    }

    pub fn now(&self) -> Millis {
        self.line.at(millis(self.started.elapsed()))
    }

    /// Returns how long the process was down before this start, according to the wall clock.
    pub fn downtime_ms(&self) -> Millis {
        self.line.downtime_ms()
    }

    /// Returns the current time for deadlines from before this start. It is later than [`RunningTimeline::now`] if the
    /// wall clock was set after the start, and has revealed more downtime. A clock that is ahead of the trusted time
    /// reveals none.
    pub fn now_with_all_downtime(&self) -> Millis {
        let wall_ms = self.clock.unix_ms().min(self.clock.trusted_ms().unwrap_or(i64::MAX));
        self.line.with_all_downtime(wall_ms).unwrap_or(0).max(self.now())
    }

    /// Returns a clock reading for the caller to save in the journal, at most once every 10 seconds. Saved readings let
    /// the clock continue after a restart.
    pub fn sample_if_due(&self) -> Option<TimeSample> {
        self.sample_after(SAMPLE_INTERVAL_MS)
    }

    /// Returns the current time for the caller to save in the journal, at most once every `ms` milliseconds.
    pub fn sample_after(&self, ms: Millis) -> Option<TimeSample> {
        let line_ms = self.now();
        (line_ms.saturating_sub(self.written.load(Ordering::Relaxed)) >= ms).then(|| {
            self.written.store(line_ms, Ordering::Relaxed);
            TimeSample { line_ms, wall_ms: self.clock.unix_ms() }
        })
    }

    pub fn written(&self) -> Millis {
        self.written.load(Ordering::Relaxed)
    }

    /// Converts a time on this monotonic clock to a wall-clock timestamp for display.
    pub fn to_timestamp(&self, at: Millis) -> Timestamp {
        let number = |ms: Millis| i64::try_from(ms).unwrap_or(i64::MAX);
        let ahead = self.clock.unix_ms().saturating_sub(number(self.now()));
        let shift = if ahead.abs() < OFFSET_TOLERANCE_MS { 0 } else { ahead };
        Timestamp::from_unix_ms(number(at).saturating_add(shift))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_deadline_keeps_its_remaining_time_when_wall_clock_jumps() {
        let (clock, hand) = Clock::set_to(1000);
        let line = RunningTimeline::resume(&TimelineState::default(), &clock);
        let at = line.now() + 5000;
        assert_eq!(line.to_timestamp(at).unix_ms(), i64::try_from(at).unwrap());
        hand.store(1_800_000_000_000, Ordering::Relaxed);
        assert!(line.now() < 100_000, "the line does not jump");
        assert!((1_800_000_000_000..1_800_000_010_000).contains(&line.to_timestamp(at).unix_ms()));
    }

    #[test]
    fn expiry_clock_samples_wall_clock_only_when_a_sample_is_due() {
        let (clock, _) = Clock::set_to(1_800_000_000_000);
        let line = RunningTimeline::resume(&TimelineState::default(), &clock);
        assert!(line.sample_if_due().is_some_and(|r| r.wall_ms == 1_800_000_000_000));
        assert_eq!(line.sample_if_due(), None);
        assert!(line.sample_after(0).is_some());
    }
}
