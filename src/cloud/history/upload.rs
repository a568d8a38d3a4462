//! Recognizes a logger that keeps its readings, and uploads them from time to time. `[pure]`
//!
//! The readings' own times give such a series a short deadline. Its next reading is missed only once the next upload is.

use super::level::MINUTE_MS;
use tidegate_readings::pace::{OVERDUE_AFTER_MS_MAX, Pace, ValueKind};

/// A reading belongs to an upload if it has waited for longer, and an upload can pause for this long.
const LIVE_MS_MAX: i64 = 10 * MINUTE_MS;
/// This many equal gaps are more than a pace needs.
const IMAGINED_UPLOADS: i64 = 20;

/// Late readings of one series that have reached the gateway together. All times are whole minutes, so that a device
/// with a slow clock causes few writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upload {
    /// The first and the last arrival.
    pub first_ms: i64,
    pub last_ms: i64,
    /// The time for which the oldest reading has waited.
    pub delay_ms: i64,
}

impl Upload {
    /// Returns `None` for a reading that has arrived at once.
    pub fn of(reading_ms: i64, arrival_ms: i64) -> Option<Self> {
        let delay_ms = arrival_ms.saturating_sub(reading_ms);
        if delay_ms <= LIVE_MS_MAX {
            return None;
        }
        let minute_ms = arrival_ms - arrival_ms.rem_euclid(MINUTE_MS);
        Some(Self { first_ms: minute_ms, last_ms: minute_ms, delay_ms: delay_ms - delay_ms % MINUTE_MS })
    }

    /// Joins two parts of one upload. Of two uploads, it returns the later one.
    pub fn merge(self, other: Self) -> Self {
        if other.first_ms > self.last_ms + LIVE_MS_MAX {
            return other;
        }
        if self.first_ms > other.last_ms + LIVE_MS_MAX {
            return self;
        }
        Self {
            first_ms: self.first_ms.min(other.first_ms),
            last_ms: self.last_ms.max(other.last_ms),
            delay_ms: self.delay_ms.max(other.delay_ms),
        }
    }

    /// Returns when the successor of the reading at `reading_ms` is missed. By its own time, that is at `overdue_ms`.
    pub fn postpone(self, reading_ms: i64, overdue_ms: i64) -> i64 {
        let has_sent_live = reading_ms > self.last_ms + LIVE_MS_MAX;
        // The upload would then have had the successor.
        let was_overdue = overdue_ms < self.last_ms;
        if has_sent_live || was_overdue { overdue_ms } else { overdue_ms.max(self.last_ms + self.overdue_after_ms()) }
    }

    /// The oldest reading has waited since the upload before, so its delay is the gap between uploads.
    fn overdue_after_ms(self) -> i64 {
        let mut pace = Pace::default();
        for upload in 0..IMAGINED_UPLOADS {
            pace.record(upload * self.delay_ms.min(OVERDUE_AFTER_MS_MAX), ValueKind::RepeatedNumber);
        }
        // A single upload of a month does not show that the next one takes as long.
        pace.overdue_after_ms().unwrap_or(0).min(OVERDUE_AFTER_MS_MAX)
    }
}
