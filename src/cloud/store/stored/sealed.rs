//! Writes and reads Parquet files with checksums, for events and for history. Every function blocks on disk I/O.
//!
//! The `parquet` crate writes no checksums, so the footer gets those of each row group. Its own lies in a *seal* just
//! before it, where other readers do not look. The crate then reads only bytes whose checksum is right.
//!
//! A file of several row groups has a spare footer at its start, so that a damaged or lost end cannot hide them all:
//!
//! ```text
//! PAR1 | seal, length, compressed footer, unused room | row groups | seal, footer
//! ```

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use parquet::column::reader::{ColumnReader, get_column_reader};
use parquet::column::writer::ColumnWriter;
use parquet::errors::ParquetError;
use parquet::file::metadata::{KeyValue, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};
use parquet::file::properties::WriterProperties;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;
use serde::{Deserialize, Serialize};

/// The key in the footer with the version of the format. A later release raises it only if a reader must not ignore
/// what that release has added.
pub(super) const VERSION_KEY: &str = "tidegate.version";
pub(super) const VERSION: &str = "2";

/// The seal is this mark, and the CRC-32 of what it seals in little-endian order.
const SEAL_MARK: &[u8; 4] = b"TGCK";
const SEAL_BYTES: usize = 8;
/// A file ends with the length of its footer, and `PAR1`.
const TAIL_BYTES: usize = 8;

/// The offset of the spare footer's seal, which follows `PAR1`.
const SPARE_START: u64 = 4;

/// The key in the footer whose value is a JSON array with a [`GroupChecksum`] for each row group.
const CHECKSUMS_KEY: &str = "tidegate.checksums";

/// A damaged length must not exhaust the memory. A footer takes about 3 KB per row group.
const FOOTER_BYTES_MAX: u64 = 256 << 20;

pub struct SealedWriter {
    writer: SerializedFileWriter<File>,
    checksums: Vec<GroupChecksum>,
    /// The room for the spare footer.
    spare_bytes: usize,
}

/// Writes the values of the column with this index.
pub type WriteColumn<'w> = &'w mut dyn FnMut(usize, &mut ColumnWriter<'_>) -> Result<usize, ParquetError>;

/// An open file and its footer.
pub struct SealedFile {
    file: File,
    pub footer: ParquetMetaData,
    pub(super) footer_bytes: u64,
    checksums: Vec<GroupChecksum>,
}

/// The checked bytes of a row group, which lie at `start` in the file.
pub struct GroupBytes {
    start: u64,
    bytes: Bytes,
}

/// The checksums of one row group. It starts `gap` bytes after the previous one, or after the start of the file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct GroupChecksum {
    #[serde(default)]
    gap: u64,
    /// The CRC-32 of its columns, which end at the offset `filters`.
    crc: u32,
    filters: u64,
    /// The CRC-32 of its Bloom filters, which end at the offset `end`.
    filters_crc: u32,
    end: u64,
    /// Gives a merge the size of its output.
    #[serde(default)]
    text_bytes: usize,
}

impl SealedWriter {
    /// `file` must be open for reading too.
    pub fn new(file: File, schema: Type, properties: WriterProperties) -> io::Result<Self> {
        let writer = SerializedFileWriter::new(file, Arc::new(schema), Arc::new(properties)).map_err(to_io)?;
        Ok(Self { writer, checksums: Vec::new(), spare_bytes: 0 })
    }

    /// Must come before the first row group.
    pub fn reserve_spare_footer(&mut self, bytes: usize) -> io::Result<()> {
        self.spare_bytes = bytes;
        self.writer.write_all(&vec![0; bytes])
    }

    /// Adds a row group whose texts have `text_bytes` before they are encoded.
    pub fn write_group(&mut self, text_bytes: usize, write_column: WriteColumn<'_>) -> io::Result<()> {
        self.write_columns(write_column).map_err(to_io)?;
        self.writer.flush()?;
        let follows_spare = self.checksums.is_empty() && self.spare_bytes > 0;
        let gap = if follows_spare { SPARE_START + self.spare_bytes as u64 } else { 0 };
        let start = self.checksums.last().map_or(0, |previous| previous.end) + gap;
        let end = self.writer.bytes_written() as u64;
        let columns = self.writer.flushed_row_groups().last().into_iter().flat_map(|group| group.columns());
        let filters = columns.filter_map(|column| column.bloom_filter_offset()).min().map_or(end, i64::cast_unsigned);
        let crc = crc_of(self.writer.inner(), start..filters)?;
        let filters_crc = crc_of(self.writer.inner(), filters..end)?;
        self.checksums.push(GroupChecksum { gap, crc, filters, filters_crc, end, text_bytes });
        Ok(())
    }

    /// Writes the footer, and returns the file without syncing it.
    pub fn finish(mut self) -> io::Result<File> {
        let checksums = serde_json::to_string(&self.checksums)?;
        self.add_to_footer(CHECKSUMS_KEY, &checksums);
        self.add_to_footer(VERSION_KEY, VERSION);
        let seal_start = self.writer.bytes_written() as u64;
        self.writer.write_all(&[0; SEAL_BYTES])?;
        // Unlike `into_inner`, this keeps the error of the operating system.
        self.writer.finish().map_err(to_io)?;
        let file = self.writer.inner();
        let sealed = read_range(file, seal_start + SEAL_BYTES as u64..file.metadata()?.len())?;
        file.write_all_at(&seal_of(&sealed), seal_start)?;
        if self.spare_bytes > 0 {
            self.write_spare_footer(&sealed[..sealed.len() - TAIL_BYTES])?;
        }
        file.try_clone()
    }

    fn write_spare_footer(&self, footer: &[u8]) -> io::Result<()> {
        let compressed = zstd::bulk::compress(footer, zstd::DEFAULT_COMPRESSION_LEVEL)?;
        let mut spare = seal_of(&compressed);
        spare.extend_from_slice(&(compressed.len() as u32).to_le_bytes());
        spare.extend_from_slice(&compressed);
        // An error would stop compaction for good.
        if spare.len() > self.spare_bytes {
            tracing::warn!(bytes = spare.len(), "the spare footer does not fit; the Parquet file has only one footer");
            return Ok(());
        }
        self.writer.inner().write_all_at(&spare, SPARE_START)
    }

    pub(super) fn add_to_footer(&mut self, key: &str, value: &str) {
        self.writer.append_key_value_metadata(KeyValue::new(key.to_owned(), value.to_owned()));
    }

    fn write_columns(&mut self, write_column: WriteColumn<'_>) -> Result<(), ParquetError> {
        let mut group = self.writer.next_row_group()?;
        let mut index = 0;
        while let Some(mut column) = group.next_column()? {
            write_column(index, column.untyped())?;
            column.close()?;
            index += 1;
        }
        group.close().map(drop)
    }
}

impl SealedFile {
    /// Reads the footer of a file that has at least this many `columns`.
    pub fn new(file: File, columns: usize) -> io::Result<Self> {
        let bytes = read_footer(&file).or_else(|error| read_spare_footer(&file).ok_or(error))?;
        let footer = ParquetMetaDataReader::decode_metadata(&bytes).map_err(to_io)?;
        match footer_value(&footer, VERSION_KEY) {
            Some(VERSION) => {}
            found => return Err(other_version(found.unwrap_or("none"))),
        }
        let checksums =
            checksums(&footer, columns).ok_or_else(|| io::Error::other("Tidegate has not written this file"))?;
        Ok(Self { file, footer, footer_bytes: bytes.len() as u64, checksums })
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

    pub(super) fn text_bytes(&self) -> usize {
        self.checksums.iter().map(|group| group.text_bytes).sum()
    }

    pub(super) fn offsets_of(&self, group: usize) -> Range<u64> {
        let previous_end = group.checked_sub(1).map_or(0, |previous| self.checksums[previous].end);
        previous_end + self.checksums[group].gap..self.checksums[group].filters
    }

    pub fn read_group(&self, group: usize) -> io::Result<GroupBytes> {
        self.read_checked(group, self.offsets_of(group), self.checksums[group].crc)
    }

    pub(super) fn read_filters(&self, group: usize) -> io::Result<GroupBytes> {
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

impl GroupBytes {
    /// Returns a reader of one column of `group`, whose bytes these are.
    pub fn column(self: &Arc<Self>, group: &RowGroupMetaData, index: usize) -> Result<ColumnReader, ParquetError> {
        let chunk = group.column(index);
        let pages = SerializedPageReader::new(self.clone(), chunk, usize::try_from(group.num_rows())?, None)?;
        Ok(get_column_reader(chunk.column_descr_ptr(), Box::new(pages)))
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
    if seal != seal_of(sealed) {
        return Err(damaged());
    }
    Ok(sealed[..length as usize].to_vec())
}

fn other_version(found: &str) -> io::Error {
    let text = format!(
        "the file has format version {found}, but this Tidegate reads only version {VERSION}; run the one that wrote it"
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}

/// Returns `None` unless the footer is one of ours. A later release may have added columns at the end.
fn checksums(footer: &ParquetMetaData, columns_min: usize) -> Option<Vec<GroupChecksum>> {
    let checksums: Vec<GroupChecksum> = serde_json::from_str(footer_value(footer, CHECKSUMS_KEY)?).ok()?;
    let columns = footer.file_metadata().schema_descr().num_columns();
    let is_ours = checksums.len() == footer.num_row_groups() && columns >= columns_min;
    is_ours.then_some(checksums)
}

fn footer_value<'f>(footer: &'f ParquetMetaData, key: &str) -> Option<&'f str> {
    footer.file_metadata().key_value_metadata()?.iter().find(|entry| entry.key == key)?.value.as_deref()
}

fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    if range.start > range.end || range.end > file.metadata()?.len() {
        return Err(io::Error::other("the file ends early"));
    }
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

fn seal_of(sealed: &[u8]) -> Vec<u8> {
    [*SEAL_MARK, crc32fast::hash(sealed).to_le_bytes()].concat()
}

fn crc_of(file: &File, range: Range<u64>) -> io::Result<u32> {
    Ok(crc32fast::hash(&read_range(file, range)?))
}

/// Keeps an error of the operating system as it is, so that a full disk is not taken for damage.
pub fn to_io(error: ParquetError) -> io::Error {
    match error {
        ParquetError::External(cause) => cause.downcast().map_or_else(io::Error::other, |cause| *cause),
        other => io::Error::other(other),
    }
}
