//! Writes and reads one segment file. A file is open only during the call, so topics cost no file descriptors.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::record::{self, HEAD_BYTES, Head, SNAPSHOT, Sequence};
use crate::entry::{Entry, Metadata, Offset};
use crate::store::lock;
use crate::subscription::Window;
use tidegate_common::sys::fields::FieldWriter;
use tidegate_common::sys::files;
use tidegate_storage::{bad_sectors, preallocation};

/// Distance in bytes between the records whose position is kept in memory.
const INDEX_EVERY: u64 = 64 << 10;

/// Minimum size of a read from the file, in bytes.
const BLOCK_BYTES: u64 = 128 << 10;

/// A segment has at most its size divided by this value in zeros, so that many small topics stay small.
const ZEROS_DIVISOR: u64 = 8;

/// A file named `TOPIC-LEDGER-BASE.log`. It ends where the next segment's base begins, whatever else is in the file.
#[derive(Clone, Debug)]
pub struct Segment {
    dir: Arc<Path>,
    /// The topic's random ID, which clients never see.
    topic: u64,
    pub ledger: u64,
    /// The offset of the entry with ID 0.
    pub base: Offset,
    /// The end of the records. After a restart it is the file's length, because the segment is not written again.
    pub bytes: u64,
    /// The disk space that the file takes, with the zeros that are written ahead.
    pub file_bytes: u64,
    /// The time of the last write, in Unix milliseconds.
    pub modified_ms: u64,
    /// Entry IDs and positions of some records, in order. It grows as the file is written or read.
    index: Arc<Mutex<Vec<(u32, u64)>>>,
}

impl Segment {
    pub fn new(dir: Arc<Path>, topic: u64, ledger: u64, base: Offset) -> Self {
        Self { dir, topic, ledger, base, bytes: 0, file_bytes: 0, modified_ms: 0, index: Arc::default() }
    }

    /// Lists the segments in `dir` by topic ID, each topic's in order. Reads none of them.
    pub fn list(dir: &Arc<Path>) -> io::Result<HashMap<u64, Vec<Self>>> {
        let parse = |name: &str| {
            let mut parts = name.strip_suffix(".log")?.splitn(3, '-');
            let topic = u64::from_str_radix(parts.next()?, 16).ok()?;
            Some(Self::new(dir.clone(), topic, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
        };
        let mut topics: HashMap<u64, Vec<Self>> = HashMap::new();
        for file in fs::read_dir(dir)? {
            let file = file?;
            let Some(segment) = file.file_name().to_str().and_then(parse) else { continue };
            let metadata = file.metadata()?;
            let modified_ms = u64::try_from(metadata.mtime()).unwrap_or(0).saturating_mul(1000);
            let bytes = metadata.len();
            topics.entry(segment.topic).or_default().push(Self { bytes, file_bytes: bytes, modified_ms, ..segment });
        }
        for segments in topics.values_mut() {
            segments.sort_by_key(|segment| segment.ledger);
        }
        Ok(topics)
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(format!("{:016x}-{}-{}.log", self.topic, self.ledger, self.base))
    }

    /// Returns the time of the last write as a retention clock takes it.
    pub fn stamp_ms(&self) -> i64 {
        self.modified_ms.cast_signed()
    }

    fn salt(&self) -> u64 {
        self.topic ^ self.ledger
    }

    /// Returns how many zeros should follow a commit of `appended` bytes, if the segment is full at `bytes_max`.
    pub fn zeros_after(&self, appended: u64, bytes_max: u64) -> u64 {
        let end = self.bytes + appended;
        if self.bytes == 0 || end + HEAD_BYTES as u64 <= self.file_bytes {
            return 0;
        }
        preallocation::bytes_ahead(end, appended, bytes_max.saturating_sub(end).min(end / ZEROS_DIVISOR))
    }

    /// Appends `entries`, which start at offset `first`, and up to `zeros` zeros, and syncs them. With a `snapshot`, it
    /// creates the file.
    ///
    /// After an error the segment must not be written again, because the kernel may have dropped the dirty pages.
    pub fn append(
        &mut self,
        snapshot: Option<&[u8]>,
        first: Offset,
        entries: &[(Option<Sequence<'_>>, &[u8])],
        zeros: u64,
    ) -> io::Result<()> {
        let mut heads = FieldWriter::default();
        let mut parts = Vec::new();
        let mut position = self.bytes;
        let numbered = ((first - self.base) as u32..).zip(entries.iter().copied());
        for (entry, (sequence, bytes)) in snapshot.map(|bytes| (SNAPSHOT, (None, bytes))).into_iter().chain(numbered) {
            let start = heads.0.len();
            heads.0.extend([0; HEAD_BYTES]);
            if entry != SNAPSHOT {
                record::put_sequence(&mut heads, sequence);
            }
            let (head, prefix) = heads.0[start..].split_at_mut(HEAD_BYTES);
            // A segment is far smaller than 4 GiB.
            let length = (prefix.len() + bytes.len()) as u32;
            let settled = self.bytes as u32;
            let body_crc = record::crc(&[prefix, bytes]);
            head.copy_from_slice(&Head { length, entry, settled, body_crc }.encode(self.salt(), position));
            parts.push((start..heads.0.len(), bytes));
            self.remember(entry, position);
            position += HEAD_BYTES as u64 + u64::from(length);
        }
        let slices = parts.into_iter().flat_map(|(head, bytes)| [IoSlice::new(&heads.0[head]), IoSlice::new(bytes)]);
        let is_new = snapshot.is_some();
        let mut file = OpenOptions::new().write(true).create_new(is_new).open(self.path())?;
        file.seek(SeekFrom::Start(self.bytes))?;
        let written = write_all(&mut file, &mut slices.collect::<Vec<_>>())
            .and_then(|()| {
                self.file_bytes = self.file_bytes.max(preallocation::extend(&file, position, zeros));
                file.sync_data()
            })
            .and_then(|()| if is_new { files::sync_dir(&self.dir) } else { Ok(()) });
        if written.is_err() {
            // Otherwise a restart could find the records in the page cache, and take them for stored.
            let _ = if is_new { fs::remove_file(self.path()) } else { file.set_len(self.bytes) };
        } else {
            // The entries are safe without the marker, so it needs no sync and may fail.
            let marker = Head::marker((first - self.base) as u32 + entries.len() as u32, position);
            let _ = file.write_all_at(&marker.encode(self.salt(), position), position);
            self.bytes = position;
        }
        written
    }

    fn remember(&self, entry: u32, position: u64) {
        let mut index = lock(&self.index);
        if entry != SNAPSHOT && position >= index.last().map_or(0, |(_, last)| *last) + INDEX_EVERY {
            index.push((entry, position));
        }
    }

    /// Reads about `bytes_max` bytes of entries from offset `from` on. `end` is the offset at which the segment ends.
    pub fn read(&self, from: Offset, end: Offset, bytes_max: usize) -> io::Result<Window> {
        let start = {
            let index = lock(&self.index);
            let known = index.partition_point(|(entry, _)| self.base + u64::from(*entry) <= from);
            index[..known].last().map_or(0, |(_, position)| *position)
        };
        let mut records = match self.records(start) {
            // Retention has just deleted the file.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Window::new(from..end, Vec::new())),
            records => records?,
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(record) = records.next()? {
            let offset = self.base + u64::from(record.head.entry);
            if record.head.entry == SNAPSHOT || offset < from {
                continue;
            }
            if offset >= end {
                break;
            }
            entries.extend(self.entry(&record));
            bytes += record.body.len() + size_of::<Entry>();
            if bytes >= bytes_max || offset + 1 == end {
                return Ok(self.window(from, offset + 1, entries));
            }
        }
        Ok(self.window(from, end, entries))
    }

    fn window(&self, from: Offset, to: Offset, entries: Vec<Entry>) -> Window {
        let lost = (to - from).saturating_sub(entries.len() as u64);
        if lost > 0 {
            tracing::error!(path = %self.path().display(), lost, "a segment is damaged; skipping the lost entries");
        }
        Window::new(from..to, entries)
    }

    pub fn entry(&self, record: &Record) -> Option<Entry> {
        let (_, bytes) = record::split_body(&record.body)?;
        let id = (self.ledger, u64::from(record.head.entry));
        Some(Entry { offset: self.base + id.1, id, metadata: Metadata::parse(&bytes)?, bytes })
    }

    /// Returns the valid records from byte `position` on.
    pub fn records(&self, position: u64) -> io::Result<Records<'_>> {
        let path = self.path();
        let file = File::open(&path)?;
        let size = file.metadata()?.len().min(self.bytes);
        Ok(Records { segment: self, path, file, size, position, block: Bytes::new(), block_start: 0 })
    }
}

fn write_all(file: &mut File, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

pub struct Record {
    pub head: Head,
    pub body: Bytes,
    pub position: u64,
    /// Whether invalid bytes precede this record.
    pub follows_gap: bool,
}

pub struct Records<'s> {
    segment: &'s Segment,
    path: PathBuf,
    file: File,
    size: u64,
    position: u64,
    /// The bytes read last, and their position.
    block: Bytes,
    /// The position of `block` in the file.
    block_start: u64,
}

impl Records<'_> {
    pub fn next(&mut self) -> io::Result<Option<Record>> {
        let start = self.position;
        while let Some(head) = self.fetch(self.position, HEAD_BYTES as u64)? {
            let position = self.position;
            let Some(head) = Head::decode(&head, self.segment.salt(), position) else {
                self.position += 1;
                continue;
            };
            let body = self.fetch(position + HEAD_BYTES as u64, head.length.into())?;
            self.position += HEAD_BYTES as u64 + u64::from(head.length);
            if let Some(body) = body.filter(|body| record::crc(&[body]) == head.body_crc) {
                self.segment.remember(head.entry, position);
                return Ok(Some(Record { head, body, position, follows_gap: position > start }));
            }
        }
        Ok(None)
    }

    fn fetch(&mut self, position: u64, length: u64) -> io::Result<Option<Bytes>> {
        if position + length > self.size {
            return Ok(None);
        }
        if position < self.block_start || position + length > self.block_start + self.block.len() as u64 {
            let mut block = vec![0; (length + HEAD_BYTES as u64).max(BLOCK_BYTES).min(self.size - position) as usize];
            if bad_sectors::read_retrying(&self.file, &self.path, &mut block, position)?.len < block.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.block = block.into();
            self.block_start = position;
        }
        let start = (position - self.block_start) as usize;
        Ok(Some(self.block.slice(start..start + length as usize)))
    }
}
