//! Measures how fast the files of a sink grow.

use std::io;

use super::{GROWTH_WINDOW_MS_MAX, GROWTH_WINDOW_MS_MIN, Growth, HOUR_MS, in_words, megabytes_per_day};
use crate::stored::listing::FileKind;
use crate::stored::{self, StoredFile};
use tidegate_api::status::{Prediction, PredictionSubject};
use tidegate_cloud_config::FilesSink;
use tidegate_cloud_config::history::COPY;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::duration::signed_millis;
use tidegate_readings::series::SET_CLOCK_MS_MIN;

/// A file, and the time in which its events arrived.
#[derive(Clone, Copy, Debug)]
pub struct FileSpan {
    pub bytes: u64,
    pub begun_ms: i64,
    pub written_ms: i64,
    /// Whether it is yet to be converted, which makes it several times smaller.
    pub is_log: bool,
}

/// Blocks on disk I/O.
pub fn measure(sink: &FilesSink, now_ms: i64) -> io::Result<Growth> {
    let all: Vec<FileSpan> = stored::all_files(&sink.dir)?.iter().map(FileSpan::of).collect();
    Ok(growth(sink, &all, now_ms))
}

pub fn growth(sink: &FilesSink, all: &[FileSpan], now_ms: i64) -> Growth {
    let bytes = all.iter().map(|file| file.bytes).sum::<u64>() as f64;
    let bytes_per_ms = bytes_per_ms(all, now_ms);
    let for_time = sink.keep_for.map_or(f64::MAX, |time| time.as_millis() as f64 * bytes_per_ms);
    let mut bytes_max = sink.max_bytes.map_or(for_time, |max| for_time.min(max as f64));
    // Files that wait much longer than their turn show that the bucket takes none.
    let overdue_ms = now_ms - 2 * signed_millis(sink.rotate_after) - HOUR_MS;
    if sink.bucket.is_some() && all.iter().all(|file| file.written_ms > overdue_ms) {
        bytes_max = bytes;
    }
    Growth { bytes, bytes_per_ms, bytes_max }
}

/// Says for how long `max_bytes` lets a sink keep its events. Returns `None` unless that limit decides.
pub fn predict_limit(sink: &FilesSink, growth: Growth) -> Option<Prediction> {
    let bytes_max = sink.max_bytes.filter(|_| growth.bytes_per_ms > 0.0 && sink.bucket.is_none())?;
    let kept_ms = (bytes_max as f64 / growth.bytes_per_ms) as i64;
    let wanted_ms = sink.keep_for.map(signed_millis);
    if wanted_ms.is_some_and(|wanted_ms| kept_ms >= wanted_ms) {
        return None;
    }
    let instead = wanted_ms.map(|wanted_ms| format!(" instead of {}", in_words(wanted_ms))).unwrap_or_default();
    let rate = megabytes_per_day(growth.bytes_per_ms);
    let key = if sink.name == COPY { "history.max_bytes" } else { "its max_bytes" };
    Some(Prediction {
        subject: PredictionSubject::Sink,
        text: format!("the sink {} keeps events for {}{instead}, at {rate}", sink.name, in_words(kept_ms)),
        remedy: wanted_ms.map(|_| format!("raise {key}")),
    })
}

fn bytes_per_ms(all: &[FileSpan], now_ms: i64) -> f64 {
    let from_ms = now_ms - GROWTH_WINDOW_MS_MAX;
    let mut recent = all.to_vec();
    recent.retain(|file| (from_ms..=now_ms + SKEW_MS_MAX).contains(&file.written_ms));
    let mut to_ms = now_ms;
    // An older log shows that conversion fails, so it keeps its size.
    let will_shrink = |file: &FileSpan| file.is_log && file.written_ms > now_ms - HOUR_MS;
    // Such logs count only while no other file shows what conversion leaves of them.
    if let Some(converted_ms) = recent.iter().filter(|file| !will_shrink(file)).map(|file| file.written_ms).max() {
        let first_log_ms = recent.iter().filter(|file| will_shrink(file)).map(|file| file.begun_ms).min();
        to_ms = first_log_ms.map_or(now_ms, |begun_ms| begun_ms.max(converted_ms));
        recent.retain(|file| !will_shrink(file));
    }
    let since_ms = recent.iter().map(|file| file.begun_ms.max(from_ms)).min().unwrap_or(to_ms);
    let bytes: f64 = recent.iter().map(|file| file.bytes_since(from_ms)).sum();
    bytes / (to_ms - since_ms).max(GROWTH_WINDOW_MS_MIN) as f64
}

impl FileSpan {
    pub fn of(file: &StoredFile) -> Self {
        // Any other time in a name is from a wrong clock.
        let begun_ms = file.begun_ms().filter(|begun_ms| (SET_CLOCK_MS_MIN..=file.written_ms).contains(begun_ms));
        Self {
            bytes: file.bytes,
            begun_ms: begun_ms.unwrap_or(file.written_ms),
            written_ms: file.written_ms,
            is_log: !matches!(file.kind, FileKind::Parquet(_)),
        }
    }

    /// Returns the bytes that arrived from `from_ms` on. A merged file can be much older than that.
    fn bytes_since(&self, from_ms: i64) -> f64 {
        if self.begun_ms >= from_ms {
            return self.bytes as f64;
        }
        self.bytes as f64 * (self.written_ms - from_ms) as f64 / (self.written_ms - self.begun_ms) as f64
    }
}
