//! Adds the events in Parquet files to a checkpoint that does not cover them, as after the restore of an older state.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use rangemap::RangeInclusiveSet;

use crate::checkpoint::{Checkpoint, Position};
use crate::stored::loss::Losses;
use crate::stored::merge::MergedRows;
use crate::stored::parquet_reader::ParquetFile;
use crate::stored::row::{Column, Row};
use crate::stored::scan::Selection;
use crate::stored::{FileError, FrameId, StoredFile, listing};
use tidegate_audit::EventArrival;

/// The events of some logs. Files are sorted by device, but the audit needs each stream in order.
#[derive(Default)]
pub struct ConvertedEvents {
    streams: BTreeMap<String, Stream>,
    /// The events without a stream before the first log that is missing: their number, and each partition's last one.
    without_stream: u64,
    last_positions: BTreeMap<u32, (FrameId, Position)>,
    /// The last log before one that is missing. A position may advance the checkpoint only up to here.
    last_contiguous: Option<u64>,
    pub count: u64,
}

struct Stream {
    first_frame: FrameId,
    written_ms: i64,
    seqs: RangeInclusiveSet<u64>,
}

impl ConvertedEvents {
    /// Reads the events of `logs` from `files`, which are a lane's files in the order of their folders.
    pub fn read(
        files: &[StoredFile],
        logs: &RangeInclusive<u64>,
        last_contiguous: Option<u64>,
    ) -> Result<Self, FileError> {
        let mut events = Self { last_contiguous, ..Self::default() };
        for folder in files.chunk_by(|a, b| a.kind == b.kind) {
            let mut rest = folder;
            while !rest.is_empty() {
                let together = listing::first_overlapping(rest);
                rest = &rest[together.len()..];
                let losses = Losses::default();
                let problem = match events.add_files(together, logs, &losses) {
                    Ok(()) => losses.take().first().map(ToString::to_string),
                    Err(error) if error.is_gone() => Some(error.to_string()),
                    Err(error) => return Err(error),
                };
                if let Some(problem) = problem {
                    tracing::warn!(problem, "cannot read a stored file; its events are read again from the broker");
                    events.last_contiguous = None;
                    events.without_stream = 0;
                    events.last_positions.clear();
                }
            }
        }
        Ok(events)
    }

    pub fn add_to(self, checkpoint: &mut Checkpoint) {
        let mut streams = Vec::from_iter(self.streams);
        streams.sort_by_key(|(_, stream)| stream.first_frame);
        for (name, stream) in streams {
            let arrival = EventArrival { partition: u32::MAX, at_ms: stream.written_ms, is_redelivery: true };
            for seq in stream.seqs.into_iter().flatten() {
                checkpoint.audit.observe(&name, seq, arrival);
            }
        }
        checkpoint.without_stream += self.without_stream;
        checkpoint.through.extend(self.last_positions.into_iter().map(|(partition, (_, at))| (partition, at)));
    }

    fn add_files(
        &mut self,
        files: &[StoredFile],
        logs: &RangeInclusive<u64>,
        losses: &Losses,
    ) -> Result<(), FileError> {
        let needed = files.iter().filter(|file| file.last_log() >= *logs.start() && file.first_log() <= *logs.end());
        let opened = needed.filter_map(|file| ParquetFile::open_or_skip(file, losses).transpose());
        let cursors = opened.map(|file| file.map(|file| file.select(Selection::default(), losses)));
        let mut rows = MergedRows::new(cursors.collect::<Result<_, _>>()?);
        let written_ms = files.iter().map(|file| file.written_ms).max().unwrap_or(0);
        while let Some(row) = rows.next()? {
            if logs.contains(&row.stored_in().log) {
                self.add_row(&row, written_ms);
            }
        }
        Ok(())
    }

    fn add_row(&mut self, row: &Row<'_>, written_ms: i64) {
        self.count += 1;
        let frame = row.stored_in();
        let names = [Column::Gateway, Column::Run, Column::Lane].map(|column| row.text(column));
        if let ([Some(gateway), Some(run), Some(lane)], Some(seq)) = (names, row.number(Column::Seq)) {
            let new = || Stream { first_frame: frame, written_ms, seqs: RangeInclusiveSet::new() };
            let stream = self.streams.entry(format!("{gateway}.{run}.{lane}")).or_insert_with(new);
            stream.first_frame = stream.first_frame.min(frame);
            stream.written_ms = stream.written_ms.max(written_ms);
            stream.seqs.insert(seq.cast_unsigned()..=seq.cast_unsigned());
        } else if let Some((partition, at)) = row.text(Column::Position).and_then(Position::parse)
            && Some(frame.log) <= self.last_contiguous
        {
            self.without_stream += 1;
            let last = self.last_positions.entry(partition).or_insert((frame, at));
            if frame > last.0 || (frame == last.0 && at.is_after(Some(&last.1))) {
                *last = (frame, at);
            }
        }
    }
}
