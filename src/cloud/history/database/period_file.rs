//! Writes and reads the Parquet file of a closed period. Every function blocks on disk I/O.
//!
//! Its rows are blocks, sorted by series and time. Each series lies in one row group.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::column::reader::get_typed_column_reader;
use parquet::column::writer::get_typed_column_writer_mut;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::statistics::Statistics;
use parquet::schema::parser::parse_message_type;

use super::blocks::BlockMap;
use tidegate_store::stored::FileError;
use tidegate_store::stored::sealed::{GroupBytes, SealedFile, SealedWriter, to_io};

const SCHEMA: &str = "message blocks { required int64 series; required int64 number; required binary buckets; }";
const SERIES: usize = 0;
const NUMBER: usize = 1;
const BUCKETS: usize = 2;
const COLUMNS: usize = 3;

/// A chart decompresses a whole row group of each period, and damage costs one. This is about a dozen series.
const GROUP_BYTES: usize = 128 << 10;
/// The room for the spare footer, of which about half is used.
const SPARE_BYTES_MIN: usize = 1024;
const SPARE_BYTES_PER_GROUP: usize = 160;
const ZSTD_LEVEL: i32 = 3;
const READ_BYTES: usize = 256 << 10;

/// A file as the database lists it. Its content never changes, and its name is never used again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeriodFile {
    pub path: PathBuf,
    pub bytes: u64,
    pub(super) crc: u32,
}

pub(super) struct PeriodWriter {
    path: PathBuf,
    writer: SealedWriter,
    group: RowGroup,
    group_bytes: usize,
}

pub(super) struct PeriodReader {
    file: SealedFile,
    /// The IDs of the series in each row group.
    series_ranges: Vec<RangeInclusive<i64>>,
    /// The row group that was read last. The other series of a device are usually in it.
    group: RowGroup,
    group_index: Option<usize>,
}

#[derive(Default)]
struct RowGroup {
    series: Vec<i64>,
    numbers: Vec<i64>,
    buckets: Vec<ByteArray>,
}

impl PeriodFile {
    /// Reads the whole file, and returns `false` if it is damaged or missing. `pace` gets the bytes that were read,
    /// and ends the work early with `false`.
    pub fn is_intact(&self, pace: &mut dyn FnMut(u64) -> bool) -> Result<bool, FileError> {
        match Self::measure(&self.path, pace).map_err(FileError::at(&self.path)) {
            Err(error) if is_lost(&error) => Ok(false),
            found => Ok(found? == *self),
        }
    }

    pub fn has_right_size(&self) -> bool {
        self.path.metadata().is_ok_and(|file| file.len() == self.bytes)
    }

    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn measure(path: &Path, pace: &mut dyn FnMut(u64) -> bool) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let mut hasher = crc32fast::Hasher::new();
        let mut buffer = vec![0; READ_BYTES];
        let mut bytes = 0;
        while let count @ 1.. = file.read(&mut buffer)? {
            hasher.update(&buffer[..count]);
            bytes += count as u64;
            if !pace(count as u64) {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the check was interrupted"));
            }
        }
        Ok(Self { path: path.to_owned(), bytes, crc: hasher.finalize() })
    }
}

impl PeriodWriter {
    /// The blocks must have at most `content_bytes_max` in all.
    pub fn create(path: &Path, content_bytes_max: usize) -> io::Result<Self> {
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::try_new(ZSTD_LEVEL).map_err(to_io)?))
            .set_dictionary_enabled(false)
            .set_encoding(Encoding::DELTA_BINARY_PACKED)
            .set_column_encoding("buckets".into(), Encoding::DELTA_LENGTH_BYTE_ARRAY)
            .set_statistics_enabled(EnabledStatistics::None)
            .set_column_statistics_enabled("series".into(), EnabledStatistics::Chunk)
            .set_offset_index_disabled(true);
        let schema = parse_message_type(SCHEMA).map_err(to_io)?;
        let mut writer = SealedWriter::new(File::create_new(path)?, schema, properties.build())?;
        if let groups @ 2.. = content_bytes_max / GROUP_BYTES + 1 {
            writer.reserve_spare_footer(SPARE_BYTES_MIN + groups * SPARE_BYTES_PER_GROUP)?;
        }
        Ok(Self { path: path.to_owned(), writer, group: RowGroup::default(), group_bytes: 0 })
    }

    /// Series must come in the order of their IDs.
    pub fn push(&mut self, series_id: i64, blocks: BlockMap) -> io::Result<()> {
        for (number, buckets) in blocks {
            self.group_bytes += buckets.len();
            self.group.series.push(series_id);
            self.group.numbers.push(number);
            self.group.buckets.push(buckets.into());
        }
        if self.group_bytes >= GROUP_BYTES { self.write_group() } else { Ok(()) }
    }

    /// Syncs the file, but not its directory.
    pub fn finish(mut self) -> io::Result<PeriodFile> {
        if !self.group.series.is_empty() {
            self.write_group()?;
        }
        self.writer.finish()?.sync_all()?;
        PeriodFile::measure(&self.path, &mut |_| true)
    }

    fn write_group(&mut self) -> io::Result<()> {
        let RowGroup { series, numbers, buckets } = std::mem::take(&mut self.group);
        self.writer.write_group(std::mem::take(&mut self.group_bytes), &mut |index, column| match index {
            SERIES => get_typed_column_writer_mut::<Int64Type>(column).write_batch(&series, None, None),
            NUMBER => get_typed_column_writer_mut::<Int64Type>(column).write_batch(&numbers, None, None),
            _ => get_typed_column_writer_mut::<ByteArrayType>(column).write_batch(&buckets, None, None),
        })
    }
}

impl PeriodReader {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = SealedFile::new(File::open(path)?, COLUMNS)?;
        let series_ranges: Option<_> = file.footer.row_groups().iter().map(series_range).collect();
        let series_ranges = series_ranges.ok_or_else(|| io::Error::other("the file is not one of history"))?;
        Ok(Self { file, series_ranges, group: RowGroup::default(), group_index: None })
    }

    /// Returns the blocks of a series with their numbers, in order.
    pub fn read(&mut self, series_id: i64, numbers: &Range<i64>) -> io::Result<Vec<(i64, Bytes)>> {
        let index = self.series_ranges.partition_point(|range| *range.end() < series_id);
        if !self.series_ranges.get(index).is_some_and(|range| range.contains(&series_id)) {
            return Ok(Vec::new());
        }
        if self.group_index != Some(index) {
            let bytes = Arc::new(self.file.read_group(index)?);
            self.group = RowGroup::decode(&bytes, self.file.footer.row_group(index)).map_err(to_io)?;
            self.group_index = Some(index);
        }
        let group = &self.group;
        let rows =
            group.series.partition_point(|id| *id < series_id)..group.series.partition_point(|id| *id <= series_id);
        let wanted = rows.filter(|row| numbers.contains(&group.numbers[*row]));
        Ok(wanted.map(|row| (group.numbers[row], Bytes::copy_from_slice(group.buckets[row].data()))).collect())
    }
}

impl RowGroup {
    fn decode(bytes: &Arc<GroupBytes>, group: &RowGroupMetaData) -> Result<Self, ParquetError> {
        Ok(Self {
            series: decode_column::<Int64Type>(bytes, group, SERIES)?,
            numbers: decode_column::<Int64Type>(bytes, group, NUMBER)?,
            buckets: decode_column::<ByteArrayType>(bytes, group, BUCKETS)?,
        })
    }
}

/// Returns whether `error` will not pass, as a lack of memory or permissions may.
pub(super) fn is_lost(error: &FileError) -> bool {
    error.is_gone() || error.is_damage()
}

fn decode_column<T: DataType>(
    bytes: &Arc<GroupBytes>,
    group: &RowGroupMetaData,
    index: usize,
) -> Result<Vec<T::T>, ParquetError> {
    let rows = usize::try_from(group.num_rows())?;
    let mut values = Vec::with_capacity(rows);
    get_typed_column_reader::<T>(bytes.column(group, index)?).read_records(rows, None, None, &mut values)?;
    if values.len() != rows {
        return Err(ParquetError::General("a column has too few rows".to_owned()));
    }
    Ok(values)
}

fn series_range(group: &RowGroupMetaData) -> Option<RangeInclusive<i64>> {
    let Statistics::Int64(series) = group.column(SERIES).statistics()? else { return None };
    Some(*series.min_opt()?..=*series.max_opt()?)
}
