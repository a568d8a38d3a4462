//! Chooses the files of a folder that are merged next. `[pure]`
//!
//! A query opens every file of a day, and a merge writes every event again. So a busy folder is merged in tiers, which
//! writes an event about four times. A quiet one is merged further, but a late event never causes a large rewrite.

use crate::stored::{StoredFile, listing};
use tidegate_readings::steps::TimeSpan;

/// Each input holds a row group in memory.
const INPUTS_MAX: usize = 16;
/// Files that are this small together are always merged.
const SMALL_BYTES: u64 = 1 << 20;
/// A merge in a busy folder gives a file this many times as large as its largest input.
const GROWTH_PER_TIER: u64 = 6;
/// A merge in a quiet folder adds at least this fraction to its largest input.
const QUIET_GROWTH_DIVISOR: u64 = 16;

#[derive(Clone, Copy, Debug)]
pub struct MergeLimits {
    pub bytes_max: u64,
    /// A file is deleted by the age of its newest event, so its oldest may be stored only this much earlier.
    pub span_ms_max: i64,
}

/// Whether a folder has had a new file lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Busy,
    Quiet,
}

/// Returns two or more neighbors among `files`, which must be in the order of their first logs.
pub fn next_merge(files: &[StoredFile], limits: MergeLimits, activity: Activity) -> Option<&[StoredFile]> {
    let tails = || (0..files.len()).map(|first| &files[first..]);
    // Files whose logs overlap can have duplicates, so no limit keeps them apart.
    if let Some(overlapping) = tails().map(listing::first_overlapping).find(|files| files.len() > 1) {
        return Some(&overlapping[..overlapping.len().min(INPUTS_MAX)]);
    }
    let find = |activity| tails().find_map(|tail| longest_merge(tail, limits, activity));
    find(Activity::Busy).or_else(|| find(activity))
}

/// Returns the most files from the start of `files` whose merge pays.
fn longest_merge(files: &[StoredFile], limits: MergeLimits, activity: Activity) -> Option<&[StoredFile]> {
    let mut best = None;
    let mut bytes = 0;
    let mut largest = 0;
    let mut stored = TimeSpan::EMPTY;
    for (count, file) in (1..=INPUTS_MAX).zip(files) {
        bytes += file.bytes;
        largest = largest.max(file.bytes);
        stored.include(file.stored_during());
        if bytes > limits.bytes_max || stored.max_ms.saturating_sub(stored.min_ms) > limits.span_ms_max {
            break;
        }
        let needed_bytes = match activity {
            Activity::Quiet => largest + largest / QUIET_GROWTH_DIVISOR,
            Activity::Busy if count == INPUTS_MAX => 2 * largest,
            Activity::Busy => GROWTH_PER_TIER * largest,
        };
        if count > 1 && (bytes <= SMALL_BYTES || bytes >= needed_bytes) {
            best = Some(&files[..count]);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::FileKind;
    use crate::stored::day::Day;

    const LIMITS: MergeLimits = MergeLimits { bytes_max: 128 << 20, span_ms_max: i64::MAX };

    fn file(log: u64, bytes: u64) -> StoredFile {
        let kind = FileKind::Parquet(Day::Unknown);
        StoredFile { dir: "lane".into(), name: String::new(), kind, logs: log..=log, bytes, written_ms: log as i64 }
    }

    /// Merges until nothing pays, and returns the bytes written.
    fn settle(files: &mut Vec<StoredFile>, limits: MergeLimits, activity: Activity) -> u64 {
        let mut written = 0;
        while let Some(inputs) = next_merge(files, limits, activity).map(<[_]>::to_vec) {
            let bytes = inputs.iter().map(|input| input.bytes).sum();
            let logs = inputs[0].first_log()..=inputs[inputs.len() - 1].last_log();
            let first = files.iter().position(|file| *file == inputs[0]).unwrap();
            files.splice(first..first + inputs.len(), [StoredFile { logs, bytes, ..inputs[0].clone() }]);
            written += bytes;
        }
        written
    }

    #[test]
    fn day_of_a_fleet_has_few_files_and_is_written_few_times() {
        let mut files = Vec::new();
        let mut written = 0;
        for log in 0..3000 {
            files.push(file(log, 150_000 + log * 7919 % 100_000));
            written += settle(&mut files, LIMITS, Activity::Busy);
            assert!(files.len() < 40, "{}", files.len());
        }
        written += settle(&mut files, LIMITS, Activity::Quiet);
        let bytes: u64 = files.iter().map(|file| file.bytes).sum();
        assert!(files.len() < 12 && written < 8 * bytes, "{} files, {written} of {bytes}", files.len());
        assert!(files.iter().all(|file| file.bytes <= LIMITS.bytes_max));
    }

    #[test]
    fn late_event_does_not_rewrite_a_large_file() {
        let mut files = vec![file(1, 50 << 20), file(2, 3000), file(3, 3000)];
        assert_eq!(settle(&mut files, LIMITS, Activity::Quiet), 6000);
    }

    #[test]
    fn merge_does_not_keep_old_events_beyond_their_time() {
        let files = [file(1, 9), file(2, 9), file(50, 9)];
        let limits = MergeLimits { span_ms_max: 10, ..LIMITS };
        assert_eq!(next_merge(&files, limits, Activity::Quiet), Some(&files[..2]));
    }
}
