//! Delays a group commit briefly, so that the callers of the previous commit can append again. [pure]
//!
//! Without this wait every second commit would contain only the fastest caller's data. A single caller never waits.

use std::time::Duration;

/// Maximum time that a commit waits for more appends.
const WAIT_MAX: Duration = Duration::from_micros(500);

/// Limits on how long a group commit waits for more appends before it writes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gather {
    /// Number of queued appends that ends the wait early.
    pub appends: usize,
    pub timeout: Duration,
}

impl Gather {
    /// Returns how long the next group commit should wait for more appends, based on the previous commit's size and
    /// duration. Returns `None` if that commit had only one append.
    pub fn after(appends: usize, commit: Duration) -> Option<Self> {
        (appends > 1).then(|| Self { appends, timeout: (commit / 4).min(WAIT_MAX) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_came_together_wait_and_not_for_long() {
        assert_eq!(Gather::after(1, Duration::from_millis(1)), None);
        let wait = |commit_us| Gather::after(9, Duration::from_micros(commit_us)).unwrap().timeout.as_micros();
        assert_eq!([wait(400), wait(90_000)], [100, 500]);
    }
}
