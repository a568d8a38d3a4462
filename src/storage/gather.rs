//! Delays a group commit briefly, so that the callers of the previous commit can append again. `[pure]`
//!
//! Without this wait every second commit would contain only the fastest caller's data. A single caller never waits.

use std::time::Duration;

/// Maximum time that a commit waits for more appends.
const WAIT_MAX: Duration = Duration::from_millis(4);

/// Each expected append may delay the commit by this fraction of a commit's duration.
///
/// Callers that arrive more slowly than that make the next group smaller, so a gateway under light load hardly waits.
const WAIT_DIVISOR: u32 = 16;

/// Limits on how long a group commit waits for more appends before it writes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gather {
    /// Number of queued appends that ends the wait early.
    pub appends: usize,
    pub timeout: Duration,
}

impl Gather {
    /// Returns how long the next group commit should wait, given the number of active `callers` and the duration of
    /// the previous commit. Returns `None` for a single caller.
    pub fn after(callers: usize, commit: Duration) -> Option<Self> {
        let timeout = (commit / WAIT_DIVISOR).saturating_mul(u32::try_from(callers).unwrap_or(u32::MAX));
        (callers > 1).then(|| Self { appends: callers, timeout: timeout.min(WAIT_MAX) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_commit_waits_briefly_and_only_for_concurrent_senders() {
        assert_eq!(Gather::after(1, Duration::from_millis(1)), None);
        let wait = |callers, commit_us| Gather::after(callers, Duration::from_micros(commit_us)).unwrap().timeout;
        let waits = [wait(2, 400), wait(4, 400), wait(64, 400), wait(9, 90_000), wait(usize::MAX, 400)];
        assert_eq!(waits.map(|wait| wait.as_micros()), [50, 100, 1600, 4000, 4000]);
    }
}
