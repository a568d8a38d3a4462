//! Records when a device sent readings, to tell when it counts as silent. `[pure]`

use std::ops::Range;

use crate::series::SILENT_AFTER_MS_MIN;

/// The earliest and the latest of some times, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSpan {
    pub min_ms: i64,
    pub max_ms: i64,
}

/// The times of all readings of one device, as sorted spans. A pause of up to an hour is within a span.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity(Vec<TimeSpan>);

impl TimeSpan {
    pub const EMPTY: Self = Self { min_ms: i64::MAX, max_ms: i64::MIN };
    pub const ALL_TIME: Self = Self { min_ms: i64::MIN, max_ms: i64::MAX };

    pub fn at(time_ms: i64) -> Self {
        Self { min_ms: time_ms, max_ms: time_ms }
    }

    pub fn include(&mut self, other: Self) {
        self.min_ms = self.min_ms.min(other.min_ms);
        self.max_ms = self.max_ms.max(other.max_ms);
    }

    /// Returns whether the span has a time from `from_ms` until before `to_ms`.
    pub fn overlaps(self, from_ms: i64, to_ms: i64) -> bool {
        self.min_ms < to_ms && self.max_ms >= from_ms
    }
}

impl Activity {
    /// Adds a span in which the device did not pause for longer than [`SILENT_AFTER_MS_MIN`].
    pub fn add(&mut self, mut added: TimeSpan) {
        let first = self.0.partition_point(|span| span.max_ms + SILENT_AFTER_MS_MIN < added.min_ms);
        let end = self.0.partition_point(|span| span.min_ms - SILENT_AFTER_MS_MIN <= added.max_ms);
        if end == first + 1 {
            self.0[first].include(added);
            return;
        }
        for span in self.0.drain(first..end) {
            added.include(span);
        }
        self.0.insert(first, added);
    }

    pub fn spans(&self) -> &[TimeSpan] {
        &self.0
    }

    /// Returns the times between the spans, in order. The last one never ends.
    pub fn pauses_ms(&self) -> impl Iterator<Item = Range<i64>> {
        let ends_ms = self.0.iter().skip(1).map(|next| next.min_ms).chain([i64::MAX]);
        self.0.iter().zip(ends_ms).map(|(span, end_ms)| span.max_ms..end_ms)
    }
}

impl FromIterator<TimeSpan> for Activity {
    fn from_iter<I: IntoIterator<Item = TimeSpan>>(spans: I) -> Self {
        let mut activity = Self::default();
        for span in spans {
            activity.add(span);
        }
        activity
    }
}
