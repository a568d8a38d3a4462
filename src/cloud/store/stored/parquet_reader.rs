//! Reads the rows of a Parquet file that a query can need, with one row group in memory.
//!
//! The `parquet` crate gets only bytes whose checksum is right.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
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
use strum::VariantArray as _;

use super::loss::{Loss, Losses};
use super::parquet_writer::{
    CHECKSUMS_KEY, ContentSize, GroupChecksum, SEAL_BYTES, SEAL_MARK, SPARE_START, TAIL_BYTES, VERSION, VERSION_KEY,
    read_range, seal_of, to_io,
};
use super::row::{Cell, Column, OwnedCell, Row};
use super::row_range::{RowKey, RowRange};
use super::scan::Selection;
use super::{FileError, StoredFile, manifest};
use tidegate_readings::steps::TimeSpan;

/// Number of rows that are decoded at once.
const BATCH_ROWS: usize = 1024;
/// A damaged length must not exhaust the memory. A footer takes about 3 KB per row group.
const FOOTER_BYTES_MAX: u64 = 256 << 20;
/// The version in the footer of a file from before the seal, as Thrift encodes it.
const UNSEALED_VERSION: &[u8] = b"tidegate.version\x18\x011";

/// An open file and its footer.
pub struct ParquetFile {
    file: File,
    stored: StoredFile,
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

/// The checked bytes of a row group, which lie at `start` in the file.
struct GroupBytes {
    start: u64,
    bytes: Bytes,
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
        let bytes = read_footer(&file).or_else(|error| read_spare_footer(&file).ok_or(error))?;
        let footer = ParquetMetaDataReader::decode_metadata(&bytes).map_err(to_io)?;
        match footer_value(&footer, VERSION_KEY) {
            Some(VERSION) => {}
            found => return Err(other_version(found.unwrap_or("none"))),
        }
        let checksums = checksums(&footer).ok_or_else(|| io::Error::other("Tidegate has not written this file"))?;
        Ok(Self { file, stored: stored.clone(), footer, footer_bytes: bytes.len() as u64, checksums })
    }

    /// Reads the whole file, and fails at the first wrong checksum.
    pub fn verify(&self) -> io::Result<()> {
        // Other programs know only the last footer.
        read_footer(&self.file)?;
        for group in 0..self.checksums.len() {
            self.read_group(group)?;
            self.read_filters(group)?;
        }
        Ok(())
    }

    /// Returns all times by which a query may look for its events.
    pub fn reading_times(&self) -> TimeSpan {
        let mut span = TimeSpan::EMPTY;
        self.footer.row_groups().iter().for_each(|group| span.include(reading_times(group)));
        span
    }

    pub fn rows(&self) -> u64 {
        self.footer.file_metadata().num_rows().cast_unsigned()
    }

    pub fn content_size(&self) -> ContentSize {
        let text_bytes = self.checksums.iter().map(|group| group.text_bytes).sum();
        ContentSize { rows: self.rows() as usize, text_bytes }
    }

    /// Returns about the most memory that a cursor takes.
    pub fn group_bytes_max(&self) -> u64 {
        let bytes = |group: &RowGroupMetaData| group.total_byte_size().saturating_add(group.compressed_size());
        self.footer.row_groups().iter().map(bytes).max().unwrap_or(0).cast_unsigned()
    }

    /// Returns a cursor before the first row. Its rows have the selected gateways and devices, but any time.
    ///
    /// The cursor skips damaged row groups. It adds each to `losses` before it shows a later row.
    pub fn select<'s>(self, selection: Selection<'s>, losses: &Losses) -> RowCursor<'s> {
        // A damaged filter only costs time.
        let may_have = |group: &usize| self.may_have(*group, &selection).unwrap_or(true);
        RowCursor {
            groups: (0..self.checksums.len()).filter(may_have).collect(),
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
        let group = self.footer.row_group(index);
        if !selection.overlaps(reading_times(group)) {
            return Ok(false);
        }
        for (column, names) in selection.names() {
            // A name that is missing counts as empty, and is not in the filter.
            if !names.contains(&"")
                && let Some(filter) =
                    Sbbf::read_from_column_chunk(group.column(column as usize), &self.read_filters(index)?)?
                && !names.iter().any(|name| filter.check(*name))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn offsets_of(&self, group: usize) -> Range<u64> {
        let previous_end = group.checked_sub(1).map_or(0, |previous| self.checksums[previous].end);
        previous_end + self.checksums[group].gap..self.checksums[group].filters
    }

    fn read_group(&self, group: usize) -> io::Result<GroupBytes> {
        self.read_checked(group, self.offsets_of(group), self.checksums[group].crc)
    }

    fn read_filters(&self, group: usize) -> io::Result<GroupBytes> {
        let GroupChecksum { filters, filters_crc, end, .. } = self.checksums[group];
        self.read_checked(group, filters..end, filters_crc)
    }

    fn read_checked(&self, group: usize, offsets: Range<u64>, crc: u32) -> io::Result<GroupBytes> {
        let bytes = read_range(&self.file, offsets.clone())?;
        if crc32fast::hash(&bytes) != crc {
            return Err(io::Error::other(format!("row group {group} has a wrong checksum")));
        }
        Ok(GroupBytes { start: offsets.start, bytes: bytes.into() })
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
        let group = self.file.footer.row_group(self.group);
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
            let bytes = Arc::new(self.file.read_group(group)?);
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
        let columns = Column::VARIANTS.iter().map(|&column| ColumnCursor::open(group, column, bytes));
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

/// Returns the encoded footer at the file's start, if the file has one and it is intact.
fn read_spare_footer(file: &File) -> Option<Vec<u8>> {
    let start = SPARE_START + (SEAL_BYTES + size_of::<u32>()) as u64;
    let head = read_range(file, SPARE_START..start).ok()?;
    let length = u64::from(u32::from_le_bytes(*head.last_chunk()?));
    if !head.starts_with(SEAL_MARK) || length > FOOTER_BYTES_MAX {
        return None;
    }
    let compressed = read_range(file, start..start + length).ok()?;
    if !head.starts_with(&seal_of(&compressed)) {
        return None;
    }
    zstd::decode_all(compressed.as_slice()).ok()
}

/// Returns the encoded footer at the file's end, if its seal is right.
fn read_footer(file: &File) -> io::Result<Vec<u8>> {
    let end = file.metadata()?.len();
    let damaged = || io::Error::other("the footer is damaged or cut off");
    let tail = read_range(file, end.saturating_sub(TAIL_BYTES as u64)..end)?;
    let length = u64::from(u32::from_le_bytes(*tail.first_chunk().ok_or_else(damaged)?));
    let start = end.checked_sub(length + (SEAL_BYTES + TAIL_BYTES) as u64).filter(|_| length <= FOOTER_BYTES_MAX);
    let bytes = read_range(file, start.ok_or_else(damaged)?..end)?;
    let (seal, sealed) = bytes.split_at(SEAL_BYTES);
    if seal == seal_of(sealed) {
        return Ok(sealed[..length as usize].to_vec());
    }
    let is_old = !seal.starts_with(SEAL_MARK) && memchr::memmem::find(sealed, UNSEALED_VERSION).is_some();
    Err(if is_old { other_version("1") } else { damaged() })
}

fn other_version(found: &str) -> io::Error {
    let text = format!(
        "the file has format version {found}, but this Tidegate reads only version {VERSION}; run the one that wrote it"
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}

/// Returns `None` unless the footer is one of ours. A later release may have added columns at the end.
fn checksums(footer: &ParquetMetaData) -> Option<Vec<GroupChecksum>> {
    let checksums: Vec<GroupChecksum> = serde_json::from_str(footer_value(footer, CHECKSUMS_KEY)?).ok()?;
    let columns = footer.file_metadata().schema_descr().num_columns();
    let is_ours = checksums.len() == footer.num_row_groups() && columns >= Column::VARIANTS.len();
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
