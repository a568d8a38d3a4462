//! Reads the rows of a Parquet file that a query can need, with one row group in memory.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use parquet::bloom_filter::Sbbf;
use parquet::column::reader::{ColumnReader, get_column_reader};
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::file::statistics::Statistics;

use super::parquet_writer::{CHECKSUMS_KEY, GroupChecksum, VERSION, VERSION_KEY, to_io};
use super::row::{Cell, Column, OwnedCell, Row};
use super::scan::Selection;
use super::{FileError, StoredFile};
use tidegate_readings::steps::TimeSpan;

/// Number of rows that are decoded at once.
const BATCH_ROWS: usize = 1024;

/// An open file and its footer.
pub struct ParquetFile {
    file: File,
    path: PathBuf,
    footer: ParquetMetaData,
    footer_bytes: u64,
    checksums: Vec<GroupChecksum>,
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
}

struct ColumnCursor {
    reader: ColumnReader,
    levels: Vec<i16>,
    /// One for each row of the batch, or none if all are null.
    cells: Vec<OwnedCell>,
    /// The texts one after the other.
    text: String,
}

/// The checked bytes of a row group, which lie at `start` in the file.
struct GroupBytes {
    start: u64,
    bytes: Bytes,
}

impl ParquetFile {
    pub fn open(stored: &StoredFile) -> Result<Self, FileError> {
        let path = stored.path();
        let file = File::open(&path).map_err(FileError::at(&path))?;
        let footer = ParquetMetaDataReader::new().parse_and_finish(&file).map_err(to_io);
        let footer = footer.map_err(FileError::at(&path))?;
        check_version(&footer).map_err(FileError::at(&path))?;
        let checksums = checksums(&footer).ok_or_else(|| io::Error::other("Tidegate has not written this file"));
        let checksums = checksums.map_err(FileError::at(&path))?;
        let footer_bytes = stored.bytes.saturating_sub(checksums.last().map_or(0, |last| last.end));
        Ok(Self { file, path, footer, footer_bytes, checksums })
    }

    /// Returns all times by which a query may look for its events.
    pub fn reading_times(&self) -> TimeSpan {
        let mut span = TimeSpan::EMPTY;
        self.footer.row_groups().iter().for_each(|group| span.include(reading_times(group)));
        span
    }

    #[cfg(test)]
    pub fn rows(&self) -> u64 {
        self.footer.file_metadata().num_rows().cast_unsigned()
    }

    /// Returns about the most memory that a cursor takes.
    pub fn group_bytes_max(&self) -> u64 {
        let bytes = |group: &RowGroupMetaData| group.total_byte_size().saturating_add(group.compressed_size());
        self.footer.row_groups().iter().map(bytes).max().unwrap_or(0).cast_unsigned()
    }

    /// Returns a cursor before the first row. Its rows have the selected gateways and devices, but any time.
    pub fn select(self, selection: Selection<'_>) -> Result<RowCursor<'_>, FileError> {
        let mut groups = VecDeque::new();
        for (index, group) in self.footer.row_groups().iter().enumerate() {
            if self.may_have(group, &selection).map_err(to_io).map_err(FileError::at(&self.path))? {
                groups.push_back(index);
            }
        }
        let ranges = VecDeque::new();
        Ok(RowCursor { file: self, selection, groups, ranges, columns: Vec::new(), passed_rows: 0, batch: 0..0 })
    }

    fn may_have(&self, group: &RowGroupMetaData, selection: &Selection<'_>) -> Result<bool, ParquetError> {
        if !selection.overlaps(reading_times(group)) {
            return Ok(false);
        }
        for (column, names) in selection.names() {
            // A name that is missing counts as empty, and is not in the filter.
            if !names.contains(&"")
                && let Some(filter) = Sbbf::read_from_column_chunk(group.column(column as usize), &self.file)?
                && !names.iter().any(|name| filter.check(*name))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn offsets_of(&self, group: usize) -> Range<u64> {
        group.checked_sub(1).map_or(0, |previous| self.checksums[previous].end)..self.checksums[group].end
    }

    fn read_group(&self, group: usize) -> io::Result<Arc<GroupBytes>> {
        let Range { start, end } = self.offsets_of(group);
        let damaged = || io::Error::other(format!("row group {group} has a wrong checksum"));
        if start > end || end > self.file.metadata()?.len() {
            return Err(damaged());
        }
        let mut bytes = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut bytes, start)?;
        if crc32fast::hash(&bytes) != self.checksums[group].crc {
            return Err(damaged());
        }
        Ok(Arc::new(GroupBytes { start, bytes: bytes.into() }))
    }
}

impl RowCursor<'_> {
    /// Returns the bytes that reading all its rows takes from the disk.
    pub fn bytes(&self) -> u64 {
        let groups = self.groups.iter().map(|group| self.file.offsets_of(*group));
        self.file.footer_bytes + groups.map(|offsets| offsets.end.saturating_sub(offsets.start)).sum::<u64>()
    }

    /// Moves to the next row. Returns `false` at the end.
    pub fn advance(&mut self) -> Result<bool, FileError> {
        self.batch.next();
        if !self.batch.is_empty() {
            return Ok(true);
        }
        self.decode_batch().map_err(FileError::at(&self.file.path))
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
            let bytes = self.file.read_group(group)?;
            self.open_group(group, &bytes).map_err(to_io)?;
        }
    }

    fn open_group(&mut self, index: usize, bytes: &Arc<GroupBytes>) -> Result<(), ParquetError> {
        let group = self.file.footer.row_group(index);
        let rows = usize::try_from(group.num_rows())?;
        self.ranges = std::iter::once(0..rows).collect();
        for (column, names) in self.selection.names() {
            self.ranges = ColumnCursor::open(group, column, bytes)?.rows_with(names, &self.ranges)?;
        }
        self.ranges.retain(|range| !range.is_empty());
        let columns = Column::ALL.into_iter().map(|column| ColumnCursor::open(group, column, bytes));
        self.columns = columns.collect::<Result<_, _>>()?;
        self.passed_rows = 0;
        Ok(())
    }
}

impl ColumnCursor {
    fn open(group: &RowGroupMetaData, column: Column, bytes: &Arc<GroupBytes>) -> Result<Self, ParquetError> {
        let chunk = group.column(column as usize);
        let pages = SerializedPageReader::new(bytes.clone(), chunk, usize::try_from(group.num_rows())?, None)?;
        Ok(Self {
            reader: get_column_reader(chunk.column_descr_ptr(), Box::new(pages)),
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

impl Length for GroupBytes {
    fn len(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl ChunkReader for GroupBytes {
    type T = bytes::buf::Reader<Bytes>;

    fn get_read(&self, start: u64) -> Result<Self::T, ParquetError> {
        Ok(self.get_bytes(start, self.len().saturating_sub(start) as usize)?.reader())
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let outside = || ParquetError::General("a column lies outside its row group".to_owned());
        self.bytes.get_bytes(start.checked_sub(self.start).ok_or_else(outside)?, length)
    }
}

fn check_version(footer: &ParquetMetaData) -> io::Result<()> {
    let found = match footer_value(footer, VERSION_KEY) {
        Some(VERSION) => return Ok(()),
        Some(found) => format!("format version {found}"),
        // The caller reports a file of another program.
        None if footer_value(footer, CHECKSUMS_KEY).is_none() => return Ok(()),
        None => "no format version".to_owned(),
    };
    let text =
        format!("the file has {found}, but this Tidegate reads only version {VERSION}; run the one that wrote it");
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// Returns `None` unless the footer is one of ours. A later release may have added columns at the end.
fn checksums(footer: &ParquetMetaData) -> Option<Vec<GroupChecksum>> {
    let checksums: Vec<GroupChecksum> = serde_json::from_str(footer_value(footer, CHECKSUMS_KEY)?).ok()?;
    let columns = footer.file_metadata().schema_descr().num_columns();
    let is_ours = checksums.len() == footer.num_row_groups() && columns >= Column::ALL.len();
    is_ours.then_some(checksums)
}

fn footer_value<'f>(footer: &'f ParquetMetaData, key: &str) -> Option<&'f str> {
    footer.file_metadata().key_value_metadata()?.iter().find(|entry| entry.key == key)?.value.as_deref()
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
