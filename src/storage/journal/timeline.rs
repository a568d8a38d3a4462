//! Provides a monotonic timeline for stored deadlines, on machines whose clock may read 1970 after boot. `[pure]`
//!
//! The timeline advances with the monotonic clock. After a restart it resumes at the last recorded point. It adds the
//! downtime according to the wall clock, if that clock was plausible both then and now. A wrong clock that is corrected
//! later therefore never expires anything early. Without a working clock, downtime does not count.
//! The exception is [`Timeline::with_all_downtime`], which follows the wall clock, even a wrong one.
//!
//! If the wall clock has been correct since the first start, the timeline equals Unix time.

use tidegate_common::sys::clock::MIN_PLAUSIBLE_MS;

pub const SAMPLE_LEN: usize = 16;

/// Readings of the monotonic clock and the wall clock, taken at the same moment.
///
/// They are saved periodically, so that the next startup can compute the downtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSample {
    /// Reading of the monotonic clock that continues across restarts, in milliseconds.
    pub line_ms: u64,
    /// Wall clock time in Unix milliseconds.
    pub wall_ms: i64,
}

impl TimeSample {
    /// Returns the timeline's value at the later wall clock time `wall_ms`, if both clocks advance alike.
    fn line_at(self, wall_ms: i64) -> u64 {
        self.line_ms.saturating_add(u64::try_from(wall_ms.saturating_sub(self.wall_ms)).unwrap_or(0))
    }

    pub fn encode(&self) -> [u8; SAMPLE_LEN] {
        let mut out = [0; SAMPLE_LEN];
        out[..8].copy_from_slice(&self.line_ms.to_le_bytes());
        out[8..].copy_from_slice(&self.wall_ms.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (line, wall) = bytes.split_first_chunk()?;
        Some(Self { line_ms: u64::from_le_bytes(*line), wall_ms: i64::from_le_bytes(wall.try_into().ok()?) })
    }
}

/// The clock readings recovered from the journal at startup, which determine where the monotonic clock resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimelineState {
    last: Option<TimeSample>,
    at_least: Option<u64>,
}

impl TimelineState {
    /// Records a clock reading that was found in the journal. Readings must be passed in the order in which they were
    /// written.
    pub fn add_sample(&mut self, sample: TimeSample) {
        self.at_least(sample.line_ms);
        self.last = Some(sample);
    }

    /// Sets a lower bound for the restored clock, so that it does not resume before `line_ms`.
    pub fn at_least(&mut self, line_ms: u64) {
        self.at_least = self.at_least.max(Some(line_ms));
    }
}

/// A millisecond clock for one run of the process. It never goes backward, even relative to earlier runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    start_ms: u64,
    downtime_ms: u64,
    /// The last reading of the previous run, if its wall clock was plausible.
    anchor: Option<TimeSample>,
}

impl Timeline {
    /// Starts the clock at its last saved value plus the downtime, or at the current Unix time `wall_ms` if nothing was
    /// saved.
    pub fn start(restored: &TimelineState, wall_ms: i64) -> Self {
        let wall = u64::try_from(wall_ms).unwrap_or(0);
        let anchor = restored.last.filter(|then| then.wall_ms >= MIN_PLAUSIBLE_MS);
        let off = anchor.filter(|_| wall_ms >= MIN_PLAUSIBLE_MS).map(|then| then.line_at(wall_ms));
        let start_ms = match restored.at_least {
            None => wall,
            Some(reached) => off.unwrap_or(reached).max(reached),
        };
        Self { start_ms, downtime_ms: start_ms - restored.at_least.unwrap_or(start_ms), anchor }
    }

    /// Returns the downtime before this start, according to the wall clock. A very large value suggests a wrong clock.
    pub fn downtime_ms(&self) -> u64 {
        self.downtime_ms
    }

    /// Returns the value that the clock would have at `wall_ms` if the whole downtime had been known at the start.
    pub fn with_all_downtime(&self, wall_ms: i64) -> Option<u64> {
        self.anchor.map(|then| then.line_at(wall_ms))
    }

    /// Returns the clock's value `elapsed_ms` milliseconds after this process started it.
    pub fn at(&self, elapsed_ms: u64) -> u64 {
        self.start_ms.saturating_add(elapsed_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn restored(readings: &[(u64, i64)]) -> TimelineState {
        let mut restored = TimelineState::default();
        readings.iter().for_each(|(line_ms, wall_ms)| {
            restored.add_sample(TimeSample { line_ms: *line_ms, wall_ms: *wall_ms });
        });
        restored
    }

    #[test]
    fn expiry_clock_equals_unix_time_across_restarts_if_wall_clock_is_correct() {
        let line = Timeline::start(&TimelineState::default(), NOW);
        assert_eq!((line.at(5), line.downtime_ms()), (NOW as u64 + 5, 0));
        let off = 3 * HOUR;
        let again = Timeline::start(&restored(&[(line.at(7), NOW + 7)]), NOW + 7 + off as i64);
        assert_eq!((again.at(1), again.downtime_ms()), (NOW as u64 + 7 + off + 1, off));
    }

    #[test]
    fn expiry_clock_resumes_from_saved_time_when_wall_clock_is_unset() {
        let line = Timeline::start(&restored(&[(NOW as u64, NOW)]), 12_345);
        assert_eq!((line.at(10), line.downtime_ms()), (NOW as u64 + 10, 0));
    }

    #[test]
    fn expiry_clock_does_not_jump_when_unset_wall_clock_is_corrected() {
        let line = Timeline::start(&TimelineState::default(), 5_000);
        let last = line.at(HOUR);
        assert_eq!(Timeline::start(&restored(&[(last, 5_000 + HOUR as i64)]), NOW).at(0), last);
        // The clock was set while the process ran, so later downtime counts.
        assert_eq!(Timeline::start(&restored(&[(last, NOW)]), NOW + 9).at(0), last + 9);
    }

    #[test]
    fn expiry_clock_ignores_backward_wall_clock_jump_across_restart() {
        let line = Timeline::start(&restored(&[(NOW as u64, NOW)]), NOW - HOUR as i64);
        assert_eq!(line.at(0), NOW as u64);
        let mut known = restored(&[(10, NOW)]);
        known.at_least(500);
        assert_eq!(Timeline::start(&known, NOW + 3).at(0), 500);
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn expiry_clock_never_runs_backward_for_any_wall_clock_readings(
            runs in prop::collection::vec((any::<i64>(), prop::collection::vec((0..1u64 << 40, any::<i64>()), 0..5)), 1..20)
        ) {
            let mut known = TimelineState::default();
            let mut reached = 0;
            for (wall_ms, steps) in runs {
                let line = Timeline::start(&known, wall_ms);
                let mut elapsed = 0;
                prop_assert!(line.at(0) >= reached);
                for (more, wall_ms) in steps {
                    elapsed += more;
                    let reading = TimeSample { line_ms: line.at(elapsed), wall_ms };
                    prop_assert_eq!(TimeSample::decode(&reading.encode()), Some(reading));
                    known.add_sample(reading);
                    reached = reading.line_ms;
                }
            }
        }
    }
}
