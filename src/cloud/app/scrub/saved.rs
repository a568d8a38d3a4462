//! The scrubber's memory across restarts, and its schedule. `[pure]`
//!
//! A wrong clock can only cause an extra pass: a time that lies too far ahead counts as due.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use tidegate_api::damage::Damage;

pub const DAY_MS: i64 = 86_400_000;
const PASS_INTERVAL_MS: i64 = 30 * DAY_MS;
/// The delay after a failed pass. It doubles with each further failure, because a retry reads all later steps again.
const FIRST_RETRY_MS: i64 = 60_000;
const RETRY_MS_MAX: i64 = DAY_MS;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedScrub {
    pub due_ms: i64,
    /// The last step that the current pass has completed.
    pub position: Option<Position>,
    /// When a pass has last read everything.
    pub complete_ms: Option<i64>,
    /// Why the last pass could not read everything.
    pub problem: Option<String>,
    /// The delay after the last pass, or 0 unless that pass has failed in this process.
    #[serde(skip)]
    pub retry_ms: i64,
    /// The entries of the list that the next process would not find again.
    pub damage: Vec<Damage>,
    /// When those have last changed.
    pub damage_ms: i64,
    /// The losses that an operator has accepted.
    pub accepted: Vec<Damage>,
    /// The state of the alerts, once it was seen to exist.
    pub alerts_file: Option<PathBuf>,
}

/// The steps of a pass have the order of their positions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Position {
    Broker,
    History,
    /// A lane's directory, or a file in it.
    Events(PathBuf),
    Backup(String),
}

impl SavedScrub {
    pub fn is_due(&self, now_ms: i64) -> bool {
        !(1..=PASS_INTERVAL_MS + DAY_MS).contains(&self.due_ms.saturating_sub(now_ms))
    }

    /// A pass with a problem goes on after a delay, at the step that has failed. It starts over once a month all the same.
    pub fn end_pass(&mut self, problem: Option<String>, now_ms: i64) {
        if problem.is_none() {
            self.position = None;
            self.complete_ms = Some(now_ms);
            self.retry_ms = 0;
            self.due_ms = now_ms.saturating_add(PASS_INTERVAL_MS);
        } else {
            self.retry_ms = (2 * self.retry_ms).clamp(FIRST_RETRY_MS, RETRY_MS_MAX);
            self.due_ms = now_ms.saturating_add(self.retry_ms);
            if self.due_ms / PASS_INTERVAL_MS != now_ms / PASS_INTERVAL_MS {
                self.position = None;
            }
        }
        self.problem = problem;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_is_due_after_a_month_or_a_clock_that_was_ahead() {
        let mut saved = SavedScrub::default();
        saved.end_pass(None, 1000 * DAY_MS);
        assert_eq!([600, 1000, 1029, 1030].map(|day| saved.is_due(day * DAY_MS)), [true, false, false, true]);
    }

    #[test]
    fn failed_pass_is_retried_after_a_minute_then_less_often() {
        fn minutes_until_retry(saved: &mut SavedScrub) -> i64 {
            let now_ms = saved.due_ms;
            saved.end_pass(Some("no answer".to_owned()), now_ms);
            assert!(!saved.is_due(now_ms));
            (saved.due_ms - now_ms) / 60_000
        }

        let mut saved = SavedScrub::default();
        for minutes in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 1440, 1440] {
            assert_eq!(minutes_until_retry(&mut saved), minutes);
        }
        saved.end_pass(None, saved.due_ms);
        assert_eq!(saved.problem, None);
        assert_eq!(minutes_until_retry(&mut saved), 1);
    }

    #[test]
    fn failing_step_does_not_stop_the_monthly_pass() {
        let mut saved = SavedScrub::default();
        let mut restarts = 0;
        while saved.due_ms < 60 * DAY_MS {
            saved.position = Some(Position::History);
            saved.end_pass(Some("no answer".to_owned()), saved.due_ms);
            restarts += usize::from(saved.position.is_none());
        }
        assert_eq!((restarts, saved.complete_ms), (2, None));
    }
}
