//! Predicts when the disk of a files sink is full.

use std::io;
use std::time::Duration;

use super::stored::{self, StoredFile};
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::files;
use tidegate_config::cloud::FilesSink;

/// The growth of the files is measured over the last week, but at least over an hour.
const GROWTH_WINDOW_MS_MIN: i64 = 3_600_000;
const GROWTH_WINDOW_MS_MAX: i64 = 7 * 86_400_000;
/// A disk that is full sooner than this is worth a warning.
const WARNING_TIME: Duration = Duration::from_secs(14 * 86_400);
const FREE_BYTES_MIN: u64 = 16 << 20;

/// How a files sink fills its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forecast {
    pub free_bytes: u64,
    pub bytes_per_day: u64,
    /// `None` if nothing grows, or a limit is reached first.
    pub full_in: Option<Duration>,
}

impl Forecast {
    /// Blocks on disk I/O.
    pub fn of(config: &FilesSink, now_ms: i64) -> io::Result<Self> {
        Ok(Self::new(config, &stored::all_files(&config.dir)?, files::free_bytes(&config.dir)?, now_ms))
    }

    fn new(config: &FilesSink, all: &[StoredFile], free_bytes: u64, now_ms: i64) -> Self {
        let window_ms = now_ms - GROWTH_WINDOW_MS_MAX..=now_ms + SKEW_MS_MAX;
        let recent = || all.iter().filter(|file| window_ms.contains(&file.written_ms));
        // An earlier time in a name is from a clock that was behind.
        let earliest_ms = window_ms.start() - signed_millis(config.rotate_after);
        let begun_ms = |file: &StoredFile| file.begun_ms().filter(|ms| *ms >= earliest_ms).unwrap_or(file.written_ms);
        let since_ms = recent().map(begun_ms).min().unwrap_or(now_ms);
        let per_ms =
            recent().map(|file| file.bytes).sum::<u64>() as f64 / (now_ms - since_ms).max(GROWTH_WINDOW_MS_MIN) as f64;
        let limits =
            [config.max_bytes.map(|max| max as f64), config.keep_for.map(|time| time.as_millis() as f64 * per_ms)];
        let to_come = limits.into_iter().flatten().fold(f64::INFINITY, f64::min)
            - all.iter().map(|file| file.bytes).sum::<u64>() as f64;
        let full_in = Duration::try_from_secs_f64(free_bytes as f64 / per_ms / 1000.0).ok();
        Self {
            free_bytes,
            bytes_per_day: (per_ms * 86_400_000.0) as u64,
            full_in: full_in.filter(|_| to_come > free_bytes as f64),
        }
    }

    pub fn is_urgent(&self) -> bool {
        self.free_bytes < FREE_BYTES_MIN || self.full_in.is_some_and(|time| time < WARNING_TIME)
    }

    /// Describes the forecast, as in "is full in 12 days, at 80 MB a day with 960 MB free".
    pub fn describe(&self) -> String {
        let free = self.free_bytes / 1_000_000;
        let growth = self.bytes_per_day as f64 / 1e6;
        match self.full_in.map(|time| time.as_secs() / 3600) {
            _ if self.free_bytes < FREE_BYTES_MIN => format!("is full, with {free} MB free"),
            Some(hours @ ..48) => format!("is full in {hours} hours, at {growth:.1} MB a day with {free} MB free"),
            Some(hours @ ..87_600) => {
                format!("is full in {} days, at {growth:.1} MB a day with {free} MB free", hours / 24)
            }
            _ => format!("will not fill up, at {growth:.1} MB a day with {free} MB free"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::event::Timestamp;

    #[test]
    fn disk_is_full_when_the_growth_says_unless_a_limit_comes_first() {
        let now_ms = Timestamp::parse("2026-12-03T00:00:00Z").unwrap().unix_ms();
        let name = "2026-12-01T00-00-00Z-000001.ndjson.zst".to_owned();
        let all = [StoredFile {
            name,
            dir: "a".into(),
            kind: stored::FileKind::OpenLog,
            logs: 1..=1,
            bytes: 200_000_000,
            written_ms: now_ms,
        }];
        let forecast = |config| Forecast::new(&config, &all, 1_010_000_000, now_ms);
        let unlimited = forecast(FilesSink::default());
        assert_eq!(unlimited.describe(), "is full in 10 days, at 100.0 MB a day with 1010 MB free");
        assert!(unlimited.is_urgent());
        for (days, max_bytes, is_urgent) in [(12, None, false), (13, None, true), (13, Some(1 << 30), false)] {
            let keep_for = Some(Duration::from_secs(days * 86_400));
            assert_eq!(forecast(FilesSink { keep_for, max_bytes, ..FilesSink::default() }).is_urgent(), is_urgent);
        }
    }

    #[test]
    fn forecast_ignores_the_times_of_a_wrong_clock() {
        let now_ms = Timestamp::parse("2026-12-03T00:00:00Z").unwrap().unix_ms();
        let file = |name: &str, bytes, written_ms| StoredFile {
            name: name.to_owned(),
            dir: "a".into(),
            bytes,
            written_ms,
            kind: stored::FileKind::ClosedLog,
            logs: 1..=1,
        };
        let all = [
            file("2026-12-01T00-00-00Z-000001.ndjson.zst", 100_000_000, now_ms),
            file("1970-01-01T00-00-00Z-000002.ndjson.zst", 100_000_000, now_ms),
            file("2032-01-01T00-00-00Z-000003.ndjson.zst", 900_000_000, 2 * now_ms),
        ];
        assert_eq!(Forecast::new(&FilesSink::default(), &all, 1 << 30, now_ms).bytes_per_day / 1_000_000, 100);
    }
}
