//! Converts logs to Parquet files, one for each day that they have events of.
//!
//! Rows are sorted in memory. A log that does not fit gives several files per day, which are merged afterward.

use std::collections::BTreeMap;

use tokio_util::sync::CancellationToken;

use super::CompactionError;
use super::staging::{Output, Replacement, StagedFile};
use crate::stored::day::{Day, EventTimes};
use crate::stored::log::{LogPosition, LogReader};
use crate::stored::loss::{Loss, Losses};
use crate::stored::parquet_writer::ContentSize;
use crate::stored::row::{self, Column, Line, Rows};
use crate::stored::{FrameId, StoredEvent, StoredFile};
use tidegate_readings::steps::TimeSpan;

/// More closed logs than this are a backlog, which is converted without pauses.
pub const LOGS_PER_BACKLOG: usize = 4;

/// The zstd level. Most of these files are merged soon.
const LEVEL: i32 = 3;
/// A conversion takes no further log once its rows have this size.
const ENOUGH_BYTES: usize = 32 << 20;
/// At this size, the rows are written even in the middle of a log.
const MEMORY_BYTES_MAX: usize = 64 << 20;

struct Conversion {
    /// When the log that is being read was written.
    stored: TimeSpan,
    rows: Rows,
    /// For each row, its folder and its index.
    order: Vec<(Day, usize)>,
    outputs: Vec<StagedFile>,
    scratch: Vec<u8>,
}

/// Converts the first of `logs`, and as many of the following ones as fit in memory. They must be in order, and
/// are taken only if they were written within `span_ms_max` of the first.
pub(super) fn convert(
    logs: &[StoredFile],
    span_ms_max: i64,
    stopping: &CancellationToken,
) -> Result<Replacement, CompactionError> {
    let mut conversion = Conversion {
        stored: TimeSpan::EMPTY,
        rows: Rows::default(),
        order: Vec::new(),
        outputs: Vec::new(),
        scratch: Vec::new(),
    };
    let losses = Losses::default();
    let mut count = 0;
    for log in logs {
        // Files are deleted by age, so old logs do not share one with new logs.
        if log.written_ms.abs_diff(logs[0].written_ms) > span_ms_max.unsigned_abs() {
            break;
        }
        count += 1;
        conversion.stored = log.stored_during();
        LogReader::open(log, LogPosition::default(), &losses)?.read_all(|line, stored_in| {
            if stopping.is_cancelled() {
                return Err(CompactionError::Interrupted);
            }
            match std::str::from_utf8(line) {
                Ok(line) => conversion.add(line, stored_in),
                Err(error) => losses.add(Loss::within(log, error.to_string())),
            }
            if conversion.rows.bytes() >= MEMORY_BYTES_MAX {
                conversion.write(&logs[..count], stopping)?;
            }
            Ok(())
        })?;
        if conversion.rows.bytes() >= ENOUGH_BYTES || !conversion.outputs.is_empty() {
            break;
        }
    }
    conversion.write(&logs[..count], stopping)?;
    Ok(Replacement { outputs: conversion.outputs, inputs: logs[..count].to_vec(), losses: losses.take() })
}

/// Converts `log`, and replaces it at once. The caller must be recovering the lane.
pub fn convert_now(log: StoredFile) -> Result<(), CompactionError> {
    convert(&[log], 0, &CancellationToken::new())?.install().map(drop)
}

impl Conversion {
    fn add(&mut self, line: &str, stored_in: FrameId) {
        let fields = Line::parse(line);
        let mut row = fields.to_row(line, stored_in, &mut self.scratch);
        let times = StoredEvent::from_row(&row).map(|(event, time)| EventTimes {
            time_ms: time.unix_ms(),
            arrival_ms: event.arrival(time).unix_ms(),
            readings: event.reading_times(time),
        });
        if let Some(times) = times {
            row.set_reading_times(times.readings);
        }
        self.order.push((times.map_or(Day::Unknown, |times| Day::of(times, self.stored)), self.rows.len()));
        self.rows.push(&row);
    }

    /// Writes the rows so far, which are from `logs`.
    fn write(&mut self, logs: &[StoredFile], stopping: &CancellationToken) -> Result<(), CompactionError> {
        let Self { rows, order, outputs, .. } = self;
        let Some(StoredFile { dir, .. }) = logs.first() else { return Ok(()) };
        *order = sorted(rows, order);
        for of_one_day in order.chunk_by(|(day_a, _), (day_b, _)| day_a == day_b) {
            if stopping.is_cancelled() {
                return Err(CompactionError::Interrupted);
            }
            let mut size = ContentSize::default();
            for (_, index) in of_one_day {
                size.include(ContentSize::of(&rows.row(*index)));
            }
            let mut output = Output::create(dir, LEVEL, size)?;
            let mut first_log = u64::MAX;
            let mut last_log = 0;
            for (_, index) in of_one_day {
                let row = rows.row(*index);
                first_log = first_log.min(row.stored_in().log);
                last_log = last_log.max(row.stored_in().log);
                output.push(&row)?;
            }
            let first = logs.partition_point(|log| log.first_log() < first_log);
            let end = logs.partition_point(|log| log.first_log() <= last_log);
            outputs.extend(output.finish(of_one_day[0].0, &logs[first..end])?);
        }
        rows.clear();
        order.clear();
        Ok(())
    }
}

/// Returns `order` by folder, and then as in a file.
///
/// A device's rows mostly arrive in order. So grouping them first saves most comparisons.
fn sorted(rows: &Rows, order: &[(Day, usize)]) -> Vec<(Day, usize)> {
    let mut groups: BTreeMap<_, Vec<(Day, usize)>> = BTreeMap::new();
    for &(day, index) in order {
        let key = (day, rows.cell(index, Column::Gateway), rows.cell(index, Column::Device));
        groups.entry(key).or_default().push((day, index));
    }
    for group in groups.values_mut() {
        group.sort_by(|(_, a), (_, b)| row::compare(|column| rows.cell(*a, column), |column| rows.cell(*b, column)));
    }
    groups.into_values().flatten().collect()
}
