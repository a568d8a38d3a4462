//! Writes sorted rows to a Parquet file, with one row group in memory.
//!
//! The statistics of the times, and Bloom filters of gateways and devices, are the index.

use std::fs::File;
use std::io;

use bytes::Bytes;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::column::writer::ColumnWriter;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::SortingColumn;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::{ColumnPath, Type};
use strum::VariantArray as _;

use super::row::{Cell, Column, Row, SCHEMA};
use super::sealed::{SealedWriter, to_io};

/// The room for the spare footer: this much for each row group, and once more for the schema. A row group takes about
/// half of it, because its statistics have at most 64 bytes of each name.
const SPARE_BYTES_PER_GROUP: usize = 1536;

/// A query for one device reads whole row groups. Smaller ones would make the footer of a fleet's day slow to read.
const GROUP_ROWS_MAX: usize = if cfg!(test) { 4096 } else { 32_768 };
const GROUP_TEXT_BYTES_MAX: usize = 12 << 20;
/// A query decompresses whole pages.
const PAGE_BYTES: usize = 512 << 10;
/// The share of the row groups that a query for one device reads in vain.
const BLOOM_FALSE_POSITIVES: f64 = 0.0001;

/// The size of rows before they are encoded, which limits the number of their row groups.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContentSize {
    pub rows: usize,
    pub text_bytes: usize,
}

pub struct ParquetWriter {
    writer: SealedWriter,
    /// The rows that have not been written yet, in the order of [`Column`].
    columns: Vec<ColumnBuffer>,
    rows: usize,
    text_bytes: usize,
}

#[derive(Default)]
struct ColumnBuffer {
    /// Parquet's definition levels: 1 for a row with a value, and 0 for null.
    levels: Vec<i16>,
    numbers: Vec<i64>,
    /// The texts one after the other, and the offset at which each ends.
    text: Vec<u8>,
    ends: Vec<usize>,
}

impl ContentSize {
    pub fn of(row: &Row<'_>) -> Self {
        Self { rows: 1, text_bytes: row.0.into_iter().filter_map(Cell::text).map(str::len).sum() }
    }

    pub fn include(&mut self, other: Self) {
        self.rows += other.rows;
        self.text_bytes += other.text_bytes;
    }

    /// Each row group but the last has reached one of the two limits.
    fn groups_max(self) -> usize {
        self.rows / GROUP_ROWS_MAX + self.text_bytes / GROUP_TEXT_BYTES_MAX + 1
    }
}

impl ParquetWriter {
    /// `file` must be open for reading too. `level` is that of zstd. `size_max` sets the room for the spare footer.
    pub fn new(file: File, level: i32, size_max: ContentSize) -> io::Result<Self> {
        let mut new = Self::with_schema(file, level, SCHEMA)?;
        if let groups @ 2.. = size_max.groups_max() {
            new.writer.reserve_spare_footer((groups + 1) * SPARE_BYTES_PER_GROUP)?;
        }
        Ok(new)
    }

    fn with_schema(file: File, level: i32, schema: &str) -> io::Result<Self> {
        let schema = parse_message_type(schema).map_err(to_io)?;
        let columns = schema.get_fields().iter().map(|_| ColumnBuffer::default()).collect();
        let properties = properties(&schema, ZstdLevel::try_new(level).map_err(to_io)?);
        let writer = SealedWriter::new(file, schema, properties)?;
        Ok(Self { writer, columns, rows: 0, text_bytes: 0 })
    }

    /// Rows must come in the order of [`super::row::compare`].
    pub fn push(&mut self, row: &Row<'_>) -> io::Result<()> {
        for (column, cell) in self.columns.iter_mut().zip(row.0) {
            column.levels.push((cell != Cell::Null).into());
            match cell {
                Cell::Null => {}
                Cell::Number(number) => column.numbers.push(number),
                Cell::Text(text) => {
                    column.text.extend_from_slice(text.as_bytes());
                    column.ends.push(column.text.len());
                    self.text_bytes += text.len();
                }
            }
        }
        self.rows += 1;
        if self.rows >= GROUP_ROWS_MAX || self.text_bytes >= GROUP_TEXT_BYTES_MAX {
            self.write_group()?;
        }
        Ok(())
    }

    /// Writes the footer, and returns the file without syncing it.
    pub fn finish(mut self) -> io::Result<File> {
        if self.rows > 0 {
            self.write_group()?;
        }
        self.writer.finish()
    }

    fn write_group(&mut self) -> io::Result<()> {
        self.writer.write_group(self.text_bytes, &mut |index, column| {
            std::mem::take(&mut self.columns[index]).write(column)
        })?;
        self.rows = 0;
        self.text_bytes = 0;
        Ok(())
    }
}

impl ColumnBuffer {
    fn write(self, writer: &mut ColumnWriter<'_>) -> Result<usize, ParquetError> {
        let levels = Some(&self.levels[..]);
        match writer {
            ColumnWriter::Int64ColumnWriter(writer) => writer.write_batch(&self.numbers, levels, None),
            ColumnWriter::BoolColumnWriter(writer) => {
                let flags: Vec<bool> = self.numbers.iter().map(|number| *number != 0).collect();
                writer.write_batch(&flags, levels, None)
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => {
                let text = Bytes::from(self.text);
                let starts = std::iter::once(&0).chain(&self.ends);
                let values: Vec<ByteArray> =
                    starts.zip(&self.ends).map(|(start, end)| text.slice(*start..*end).into()).collect();
                writer.write_batch(&values, levels, None)
            }
            _ => Err(ParquetError::General("no column has this type".to_owned())),
        }
    }
}

fn properties(schema: &Type, level: ZstdLevel) -> WriterProperties {
    let ascending = |column: Column| SortingColumn { column_idx: column as i32, descending: false, nulls_first: true };
    let mut properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(level))
        .set_data_page_size_limit(PAGE_BYTES)
        .set_statistics_enabled(EnabledStatistics::None)
        .set_offset_index_disabled(true)
        .set_sorting_columns(Some([Column::Gateway, Column::Device, Column::Time].map(ascending).to_vec()));
    for (column, field) in Column::VARIANTS.iter().copied().zip(schema.get_fields()) {
        let path = || ColumnPath::from(field.name());
        if let Some(encoding) = encoding(column) {
            properties = properties.set_column_dictionary_enabled(path(), false).set_column_encoding(path(), encoding);
        }
        let is_name = matches!(column, Column::Gateway | Column::Device);
        if is_name {
            properties = properties
                .set_column_bloom_filter_fpp(path(), BLOOM_FALSE_POSITIVES)
                .set_column_bloom_filter_max_ndv(path(), GROUP_ROWS_MAX as u64);
        }
        if is_name || matches!(column, Column::Time | Column::FirstReading | Column::LastReading) {
            properties = properties.set_column_statistics_enabled(path(), EnabledStatistics::Chunk);
        }
    }
    properties.build()
}

/// Returns `None` for a column with few different values, which gets a dictionary.
fn encoding(column: Column) -> Option<Encoding> {
    use Column::{Data, DataBase64, Extensions, FirstReading, Frame, Id, LastReading, Log, Original, Position};
    use Column::{Properties, Seq, Time, TimeNanos};
    match column {
        Time | TimeNanos | Seq | FirstReading | LastReading | Log | Frame => Some(Encoding::DELTA_BINARY_PACKED),
        Id | Position | Extensions | Properties => Some(Encoding::DELTA_BYTE_ARRAY),
        Data | DataBase64 | Original => Some(Encoding::DELTA_LENGTH_BYTE_ARRAY),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::day::Day;
    use crate::stored::loss::Losses;
    use crate::stored::parquet_reader::ParquetFile;
    use crate::stored::scan::Selection;
    use crate::stored::sealed::{VERSION, VERSION_KEY};
    use crate::stored::{FileError, FileKind, StoredFile, listing};

    /// Writes a file with one row and one more column, as a later release may. Returns the device that is read from it.
    fn read_later_file(version: &str) -> Result<String, FileError> {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join(Day::Unknown.folder());
        std::fs::create_dir(&folder).unwrap();
        let name = listing::parquet_name(0, &(1..=1));
        let schema = SCHEMA.replace('}', "optional int64 later; }");
        let mut writer = ParquetWriter::with_schema(File::create_new(folder.join(&name)).unwrap(), 1, &schema).unwrap();
        // A reader takes the first value of a key.
        writer.writer.add_to_footer(VERSION_KEY, version);
        let mut row = Row::default();
        row.0[Column::Device as usize] = Cell::Text("pump-3");
        writer.push(&row).unwrap();
        writer.columns[Column::VARIANTS.len()] =
            ColumnBuffer { levels: vec![1], numbers: vec![7], ..ColumnBuffer::default() };
        writer.finish().unwrap();

        let file = StoredFile::find(dir.path(), name, FileKind::Parquet(Day::Unknown)).unwrap();
        let mut cursor = ParquetFile::open(&file)?.select(Selection::default(), &Losses::default());
        assert!(cursor.advance()?);
        Ok(cursor.cell(Column::Device).text().unwrap().to_owned())
    }

    #[test]
    fn added_column_is_ignored_and_later_version_is_no_damage() {
        assert_eq!(read_later_file(VERSION).unwrap(), "pump-3");
        let error = read_later_file("3").unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("format version 3"), "{error}");
    }
}
