//! Detects a duplicate identity: several machines that report under one gateway's name at the same time. `[pure]`
//!
//! Copies of a disk differ only in the random ID of their process. A restart or a restore replaces one ID with the next
//! for good. An ID that reports both before and after another one therefore ran beside it.

use tidegate_fleet::report::ReportBody;

/// A process counts as ended once its second heartbeat in a row is this late, in milliseconds.
const LATE_MAX_MS: u64 = 30_000;

/// An end that is further away was computed by a clock that was ahead.
const LEFT_MS_MAX: u64 = 3_000 * super::NEXT_S_MAX;

/// Maximum number of processes kept per gateway. Two are enough to detect a clone, and the others allow for restarts.
const PROCESSES_MAX: usize = 8;

/// The processes that have recently reported under one name, in the order of their latest reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Processes(pub(super) Vec<Process>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub id: u64,
    /// Time at which it counts as ended unless it reports again, in Unix milliseconds.
    pub ends_ms: u64,
    /// Whether it is known to have run at the same time as another one.
    pub is_concurrent: bool,
}

impl Processes {
    /// Records a report of the process whose hexadecimal ID is `id`. Its heartbeats come every `next_s` seconds.
    pub fn record(&mut self, id: &str, body: &ReportBody, received_ms: u64, next_s: u64) {
        let Ok(id) = u64::from_str_radix(id, 16) else { return };
        self.0.retain(|process| process.is_running(received_ms));
        // A rival is a process that has reported since this one's previous report. The rivals are at the list's end.
        let mut rival_count = 0;
        let mut was_concurrent = false;
        if let Some(position) = self.0.iter().position(|process| process.id == id) {
            let previous = self.0.remove(position);
            was_concurrent = previous.is_concurrent;
            rival_count = self.0.len() - position;
        }
        // The gateway has met a copy at the broker. Unless one is known, the last process to report counts as it.
        let has_met_unknown_copy = matches!(body, ReportBody::DuplicateIdentity) && !was_concurrent;
        if has_met_unknown_copy && !self.0.is_empty() {
            rival_count = rival_count.max(1);
        }
        for rival in self.0.iter_mut().rev().take(rival_count) {
            rival.is_concurrent = true;
        }
        let is_concurrent = was_concurrent || rival_count > 0;
        if !matches!(body, ReportBody::Leaving) {
            // Make room, but keep the oldest. Among many clones, they are the next to report again.
            self.0.truncate(PROCESSES_MAX - 1);
            let two_heartbeats_ms = 2_000 * next_s;
            let ends_ms = received_ms.saturating_add(two_heartbeats_ms + LATE_MAX_MS);
            self.0.push(Process { id, ends_ms, is_concurrent });
        }
    }

    pub fn shift_times(&mut self, step_ms: i64) {
        for process in &mut self.0 {
            process.ends_ms = process.ends_ms.saturating_add_signed(step_ms);
        }
    }

    /// Returns the number of running processes that have run beside another one.
    pub fn concurrent(&self, now_ms: u64) -> usize {
        self.0.iter().filter(|process| process.is_concurrent && process.is_running(now_ms)).count()
    }
}

impl Process {
    fn is_running(&self, now_ms: u64) -> bool {
        now_ms < self.ends_ms && self.ends_ms - now_ms <= LEFT_MS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays one report per second. Each word is a process ID, followed by `!` for a duplicate identity or `.` for
    /// leaving.
    fn play(reports: &str) -> Processes {
        let mut processes = Processes::default();
        for (second, word) in (0..).zip(reports.split(' ')) {
            let body = match word.chars().last() {
                Some('!') => ReportBody::DuplicateIdentity,
                Some('.') => ReportBody::Leaving,
                _ => ReportBody::Refused { reason: String::new(), detail: String::new() },
            };
            processes.record(word.trim_end_matches(['!', '.']), &body, second * 1000, 1800);
        }
        processes
    }

    #[test]
    fn only_concurrent_processes_count_as_duplicate_identity() {
        for reports in ["a b a", "a b b!", "a b c b", "a b a c", "a b a a. b. c d c"] {
            assert!(play(reports).concurrent(0) > 1, "{reports}");
        }
        for reports in ["a a a", "a b b c d", "a a. b", "a a!", "a b a b.", "a b a.", "e a b b! a. b!", "a b a b. c"] {
            assert!(play(reports).concurrent(0) <= 1, "{reports}");
        }
    }

    #[test]
    fn duplicate_identity_ends_when_one_process_falls_silent() {
        let processes = play("a b a");
        let silent_ms = 3_600_000 + LATE_MAX_MS;
        assert_eq!([silent_ms, silent_ms + 1000].map(|now_ms| processes.concurrent(now_ms)), [2, 1]);
    }

    #[test]
    fn many_gateway_clones_are_detected_within_the_memory_limit() {
        let round: Vec<String> = (1..=50).map(|id| id.to_string()).collect();
        let processes = play(&[round.join(" "), round.join(" ")].join(" "));
        assert!(processes.concurrent(0) > 1 && processes.0.len() <= PROCESSES_MAX);
    }
}
