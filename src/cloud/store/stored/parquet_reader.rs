//! Reads the rows of a Parquet file that a query can need, with one row group in memory.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parquet::bloom_filter::Sbbf;
use parquet::column::reader::ColumnReader;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::statistics::Statistics;
use strum::VariantArray as _;

use super::loss::{Loss, Losses};
use super::parquet_writer::ContentSize;
use super::row::{Cell, Column, OwnedCell, Row};
use super::row_range::{RowKey, RowRange};
use super::scan::Selection;
use super::sealed::{GroupBytes, SealedFile, to_io};
use super::{FileError, StoredFile, manifest};
use tidegate_readings::steps::TimeSpan;

/// Number of rows that are decoded at once.
const BATCH_ROWS: usize = 1024;

/// An open file and its footer.
pub struct ParquetFile {
    sealed: SealedFile,
    stored: StoredFile,
}

/// A position in the selected rows of a file.
pub struct RowCursor<'s> {
    file: ParquetFile,
    selection: Selection<'s>,
    /// The row groups that have not been opened yet.
    groups: VecDeque<usize>,
    /// The selected rows of the open group that have not been decoded yet.
    ranges: VecDeque<Range<usize>>,
    columns: Vec<ColumnCursor>,
    /// The number of rows of the open group that its columns have passed.
    passed_rows: usize,
    /// The indexes in the decoded batch, from the current row on.
    batch: Range<usize>,
    /// The index of the open group.
    group: usize,
    losses: Losses,
}

struct ColumnCursor {
    reader: ColumnReader,
    levels: Vec<i16>,
    /// One for each row of the batch, or none if all are null.
    cells: Vec<OwnedCell>,
    /// The texts one after the other.
    text: String,
}

impl ParquetFile {
    pub fn open(stored: &StoredFile) -> Result<Self, FileError> {
        let path = stored.path();
        File::open(&path).and_then(|file| Self::new(file, stored)).map_err(FileError::at(&path))
    }

    /// Like [`Self::open`], but a damaged footer is a loss, and no error.
    pub fn open_or_skip(stored: &StoredFile, losses: &Losses) -> Result<Option<Self>, FileError> {
        match Self::open(stored) {
            Err(error) if error.is_damage() => {
                let entry = manifest::entry(stored)?.unwrap_or_default();
                let loss = Loss::within(stored, error.source.to_string());
                losses.add(Loss { events: entry.events, times: entry.times(), ..loss });
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Reads the footer of `file`, which has the content of `stored`.
    pub fn new(file: File, stored: &StoredFile) -> io::Result<Self> {
        Ok(Self { sealed: SealedFile::new(file, Column::VARIANTS.len())?, stored: stored.clone() })
    }

    /// Reads the whole file, and fails at the first wrong checksum.
    pub fn verify(&self) -> io::Result<()> {
        self.sealed.verify()
    }

    /// Returns all times by which a query may look for its events.
    pub fn reading_times(&self) -> TimeSpan {
        let mut span = TimeSpan::EMPTY;
        self.sealed.footer.row_groups().iter().for_each(|group| span.include(reading_times(group)));
        span
    }

    pub fn rows(&self) -> u64 {
        self.sealed.footer.file_metadata().num_rows().cast_unsigned()
    }

    pub fn content_size(&self) -> ContentSize {
        let text_bytes = self.sealed.text_bytes();
        ContentSize { rows: self.rows() as usize, text_bytes }
    }

    /// Returns about the most memory that a cursor takes.
    pub fn group_bytes_max(&self) -> u64 {
        let bytes = |group: &RowGroupMetaData| group.total_byte_size().saturating_add(group.compressed_size());
        self.sealed.footer.row_groups().iter().map(bytes).max().unwrap_or(0).cast_unsigned()
    }

    /// Returns a cursor before the first row. Its rows have the selected gateways and devices, but any time.
    ///
    /// The cursor skips damaged row groups. It adds each to `losses` before it shows a later row.
    pub fn select<'s>(self, selection: Selection<'s>, losses: &Losses) -> RowCursor<'s> {
        // A damaged filter only costs time.
        let may_have = |group: &usize| self.may_have(*group, &selection).unwrap_or(true);
        RowCursor {
            groups: (0..self.sealed.footer.num_row_groups()).filter(may_have).collect(),
            file: self,
            selection,
            ranges: VecDeque::new(),
            columns: Vec::new(),
            passed_rows: 0,
            batch: 0..0,
            group: 0,
            losses: losses.clone(),
        }
    }

    fn may_have(&self, index: usize, selection: &Selection<'_>) -> Result<bool, ParquetError> {
        let group = self.sealed.footer.row_group(index);
        if !selection.overlaps(reading_times(group)) {
            return Ok(false);
        }
        for (column, names) in selection.names() {
            // A name that is missing counts as empty, and is not in the filter.
            if !names.contains(&"")
                && let Some(filter) =
                    Sbbf::read_from_column_chunk(group.column(column as usize), &self.sealed.read_filters(index)?)?
                && !names.iter().any(|name| filter.check(*name))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl RowCursor<'_> {
    /// Returns the bytes that reading all its rows takes from the disk.
    pub fn bytes(&self) -> u64 {
        let groups = self.groups.iter().map(|group| self.file.sealed.offsets_of(*group));
        self.file.sealed.footer_bytes + groups.map(|offsets| offsets.end.saturating_sub(offsets.start)).sum::<u64>()
    }

    /// Moves to the next row. Returns `false` at the end.
    pub fn advance(&mut self) -> Result<bool, FileError> {
        if self.batch.len() > 1 {
            self.batch.next();
            return Ok(true);
        }
        let after = (!self.batch.is_empty()).then(|| RowKey::of(&self.row()));
        self.batch = 0..0;
        let mut loss = None;
        let has_row = loop {
            match self.decode_batch().map_err(|source| FileError { path: self.file.stored.path(), source }) {
                Err(error) if error.is_damage() => self.skip_group(&error, &mut loss),
                has_row => break has_row?,
            }
        };
        if let Some(loss) = loss {
            let before = has_row.then(|| RowKey::of(&self.row()));
            self.losses.add(Loss { rows: RowRange { after, before }, ..loss });
        }
        Ok(has_row)
    }

    /// Adds the open group to `loss`, which its damaged neighbors share.
    fn skip_group(&mut self, error: &FileError, loss: &mut Option<Loss>) {
        let group = self.file.sealed.footer.row_group(self.group);
        let new = || Loss { times: TimeSpan::EMPTY, ..Loss::within(&self.file.stored, error.source.to_string()) };
        let loss = loss.get_or_insert_with(new);
        *loss.events.get_or_insert(0) += group.num_rows().cast_unsigned();
        loss.times.include(reading_times(group));
        self.ranges.clear();
    }

    /// Returns a cell of the current row.
    pub fn cell(&self, column: Column) -> Cell<'_> {
        self.columns[column as usize].cell(self.batch.start)
    }

    pub fn row(&self) -> Row<'_> {
        let mut row = Row::default();
        for (cell, column) in row.0.iter_mut().zip(&self.columns) {
            *cell = column.cell(self.batch.start);
        }
        row
    }

    fn decode_batch(&mut self) -> io::Result<bool> {
        loop {
            if let Some(range) = self.ranges.pop_front() {
                let rows = range.len().min(BATCH_ROWS);
                for column in &mut self.columns {
                    column.decode(range.start - self.passed_rows, rows).map_err(to_io)?;
                }
                self.passed_rows = range.start + rows;
                if self.passed_rows < range.end {
                    self.ranges.push_front(self.passed_rows..range.end);
                }
                self.batch = 0..rows;
                return Ok(true);
            }
            let Some(group) = self.groups.pop_front() else { return Ok(false) };
            self.group = group;
            let bytes = Arc::new(self.file.sealed.read_group(group)?);
            self.open_group(group, &bytes).map_err(to_io)?;
        }
    }

    fn open_group(&mut self, index: usize, bytes: &Arc<GroupBytes>) -> Result<(), ParquetError> {
        let group = self.file.sealed.footer.row_group(index);
        let rows = usize::try_from(group.num_rows())?;
        self.ranges = std::iter::once(0..rows).collect();
        for (column, names) in self.selection.names() {
            self.ranges = ColumnCursor::open(group, column, bytes)?.rows_with(names, &self.ranges)?;
        }
        self.ranges.retain(|range| !range.is_empty());
        let columns = Column::VARIANTS.iter().map(|&column| ColumnCursor::open(group, column, bytes));
        self.columns = columns.collect::<Result<_, _>>()?;
        self.passed_rows = 0;
        Ok(())
    }
}

impl ColumnCursor {
    fn open(group: &RowGroupMetaData, column: Column, bytes: &Arc<GroupBytes>) -> Result<Self, ParquetError> {
        Ok(Self {
            reader: bytes.column(group, column as usize)?,
            levels: Vec::new(),
            cells: Vec::new(),
            text: String::new(),
        })
    }

    /// Returns the rows within `ranges` that have one of `names` in this column.
    fn rows_with(
        mut self,
        names: &[&str],
        ranges: &VecDeque<Range<usize>>,
    ) -> Result<VecDeque<Range<usize>>, ParquetError> {
        let mut found: VecDeque<Range<usize>> = VecDeque::new();
        let mut passed_rows = 0;
        for range in ranges {
            for start in range.clone().step_by(BATCH_ROWS) {
                let rows = BATCH_ROWS.min(range.end - start);
                self.decode(start - passed_rows, rows)?;
                passed_rows = start + rows;
                for index in (0..rows).filter(|index| names.contains(&self.cell(*index).text().unwrap_or_default())) {
                    let row = start + index;
                    match found.back_mut() {
                        Some(last) if last.end == row => last.end += 1,
                        _ => found.push_back(row..row + 1),
                    }
                }
            }
        }
        Ok(found)
    }

    /// Passes over `skipped` rows, and decodes the next `rows`.
    fn decode(&mut self, skipped: usize, rows: usize) -> Result<(), ParquetError> {
        self.levels.clear();
        self.cells.clear();
        let levels = Some(&mut self.levels);
        let (read_rows, ..) = match &mut self.reader {
            ColumnReader::Int64ColumnReader(reader) => {
                let mut numbers = Vec::new();
                reader.skip_records(skipped)?;
                let counts = reader.read_records(rows, levels, None, &mut numbers)?;
                self.cells.extend(numbers.into_iter().map(OwnedCell::Number));
                counts
            }
            ColumnReader::BoolColumnReader(reader) => {
                let mut flags = Vec::new();
                reader.skip_records(skipped)?;
                let counts = reader.read_records(rows, levels, None, &mut flags)?;
                self.cells.extend(flags.into_iter().map(|flag| OwnedCell::Number(flag.into())));
                counts
            }
            ColumnReader::ByteArrayColumnReader(reader) => {
                let mut texts = Vec::new();
                reader.skip_records(skipped)?;
                let counts = reader.read_records(rows, levels, None, &mut texts)?;
                self.set_texts(&texts)?;
                counts
            }
            _ => return Err(ParquetError::General("a column has an unknown type".to_owned())),
        };
        if read_rows != rows || self.levels.len() != rows {
            return Err(ParquetError::General("a column has too few rows".to_owned()));
        }
        if (1..rows).contains(&self.cells.len()) {
            let mut values = std::mem::take(&mut self.cells).into_iter();
            let cells = self.levels.iter().map(|level| if *level > 0 { values.next() } else { None });
            self.cells.extend(cells.map(|cell| cell.unwrap_or(OwnedCell::Null)));
        }
        Ok(())
    }

    /// Checks all texts for UTF-8 at once, which is several times faster than one by one.
    fn set_texts(&mut self, texts: &[ByteArray]) -> Result<(), ParquetError> {
        let mut bytes = std::mem::take(&mut self.text).into_bytes();
        bytes.clear();
        // Neighbors often share an entry of the dictionary.
        for same in texts.chunk_by(|one, other| std::ptr::eq(one.data(), other.data())) {
            let start = u32::try_from(bytes.len())?;
            bytes.extend_from_slice(same[0].data());
            self.cells.extend(std::iter::repeat_n(OwnedCell::Text(start, u32::try_from(bytes.len())?), same.len()));
        }
        self.text = String::from_utf8(bytes).map_err(|error| error.utf8_error())?;
        Ok(())
    }

    fn cell(&self, row: usize) -> Cell<'_> {
        self.cells.get(row).map_or(Cell::Null, |cell| cell.within(&self.text))
    }
}

fn reading_times(group: &RowGroupMetaData) -> TimeSpan {
    let bounds = |column: Column| match group.column(column as usize).statistics() {
        Some(Statistics::Int64(values)) => match values.min_opt().zip(values.max_opt()) {
            Some((min_ms, max_ms)) => TimeSpan { min_ms: *min_ms, max_ms: *max_ms },
            None => TimeSpan::EMPTY,
        },
        _ => TimeSpan::ALL_TIME,
    };
    let mut span = bounds(Column::FirstReading);
    span.include(bounds(Column::LastReading));
    // If every row has times of its own, the times of the events do not matter. Those may be from 1970.
    let statistics = group.column(Column::FirstReading as usize).statistics();
    if statistics.and_then(Statistics::null_count_opt) != Some(0) {
        span.include(bounds(Column::Time));
    }
    span
}
