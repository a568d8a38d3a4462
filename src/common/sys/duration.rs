//! Converts durations to whole milliseconds. A duration that does not fit becomes the largest value. `[pure]`

use std::time::Duration;

pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a duration to milliseconds as an `i64`, for arithmetic with signed Unix timestamps. Saturates on overflow.
pub fn signed_millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
