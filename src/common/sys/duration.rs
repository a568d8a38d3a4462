//! Converts durations to whole milliseconds. A duration that does not fit becomes the largest value. [pure]

use std::time::Duration;

pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Like [`millis`], for arithmetic with Unix times, which can be negative.
pub fn signed_millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
