//! Writes and reads one segment file. A file is open only during the call, so topics cost no file descriptors.
//!
//! A segment of the fleet's state has a *copy*: a second file with the same name and bytes, in another directory. A
//! commit counts once both are synced.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use super::reader::{Record, Records};
use super::record::{self, HEAD_BYTES, Head, SNAPSHOT, Sequence};
use crate::entry::{Entry, Metadata, Offset};
use crate::store::lock;
use crate::subscription::Window;
use tidegate_common::sys::fields::FieldWriter;
use tidegate_common::sys::files;
use tidegate_storage::{bad_sectors, preallocation};

/// Distance in bytes between the records whose position is kept in memory.
const INDEX_EVERY: u64 = 64 << 10;

/// A segment has at most its size divided by this value in zeros, so that many small topics stay small.
const ZEROS_DIVISOR: u64 = 8;

/// A file named `TOPIC-LEDGER-BASE.log`. It ends where the next segment's base begins, whatever else is in the file.
#[derive(Clone, Debug)]
pub struct Segment {
    dir: Arc<Path>,
    /// The directory of the copy, if the segment is kept twice.
    pub copy_dir: Option<Arc<Path>>,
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
    /// Whether a read has missed something since the segment was last inspected.
    is_suspect: Arc<AtomicBool>,
}

impl Segment {
    pub fn new(dir: Arc<Path>, topic: u64, ledger: u64, base: Offset) -> Self {
        Self {
            dir,
            copy_dir: None,
            topic,
            ledger,
            base,
            bytes: 0,
            file_bytes: 0,
            modified_ms: 0,
            index: Arc::default(),
            is_suspect: Arc::default(),
        }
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
            let (bytes, modified_s) = match file.metadata() {
                Ok(metadata) => (metadata.len(), metadata.mtime()),
                // This tells a bad sector from a passing fault, and from a disk that is gone.
                Err(_) => match bad_sectors::open_retrying(&file.path(), dir).and_then(|file| file.metadata()) {
                    Ok(metadata) => (metadata.len(), metadata.mtime()),
                    Err(error) if files::is_missing(&error) => (0, 0),
                    Err(error) => return Err(error),
                },
            };
            let modified_ms = u64::try_from(modified_s).unwrap_or(0).saturating_mul(1000);
            topics.entry(segment.topic).or_default().push(Self { bytes, file_bytes: bytes, modified_ms, ..segment });
        }
        for segments in topics.values_mut() {
            segments.sort_by_key(|segment| segment.ledger);
        }
        Ok(topics)
    }

    /// Like [`Self::list`], and includes the segments of which only the copy is left.
    pub fn list_with_copies(dir: &Arc<Path>, copy_dir: &Arc<Path>) -> io::Result<HashMap<u64, Vec<Self>>> {
        let mut topics = Self::list(dir)?;
        for copy in Self::list(copy_dir)?.into_values().flatten() {
            let segments = topics.entry(copy.topic).or_default();
            let index = segments.partition_point(|segment| segment.ledger < copy.ledger);
            if segments.get(index).is_none_or(|segment| segment.ledger != copy.ledger) {
                segments.insert(index, Self::new(dir.clone(), copy.topic, copy.ledger, copy.base));
            }
            let segment = &mut segments[index];
            segment.set_suspect(segment.bytes != copy.bytes);
            segment.copy_dir = Some(copy_dir.clone());
            segment.bytes = segment.bytes.max(copy.bytes);
            segment.file_bytes = segment.bytes;
            segment.modified_ms = segment.modified_ms.max(copy.modified_ms);
        }
        Ok(topics)
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(self.file_name())
    }

    /// Returns the path of the file, and then that of its copy.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.dirs().map(|dir| dir.join(self.file_name()))
    }

    fn dirs(&self) -> impl Iterator<Item = &Arc<Path>> {
        std::iter::once(&self.dir).chain(&self.copy_dir)
    }

    fn file_name(&self) -> String {
        format!("{:016x}-{}-{}.log", self.topic, self.ledger, self.base)
    }

    /// Returns the disk space that the file and its copy take.
    pub fn disk_bytes(&self) -> u64 {
        self.file_bytes * self.dirs().count() as u64
    }

    pub fn is_suspect(&self) -> bool {
        self.is_suspect.load(Relaxed)
    }

    pub fn set_suspect(&self, is_suspect: bool) {
        self.is_suspect.store(is_suspect, Relaxed);
    }

    /// Returns the time of the last write as a retention clock takes it.
    pub fn stamp_ms(&self) -> i64 {
        self.modified_ms.cast_signed()
    }

    pub(super) fn salt(&self) -> u64 {
        self.topic ^ self.ledger
    }

    /// Returns how many zeros should follow a commit of `appended` bytes, if the segment is full at `bytes_max`.
    pub fn zeros_after(&self, appended: u64, bytes_max: u64) -> u64 {
        let end = self.bytes + appended;
        if self.bytes == 0 || self.copy_dir.is_some() || end + HEAD_BYTES as u64 <= self.file_bytes {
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
        let marker = Head::marker((first - self.base) as u32 + entries.len() as u32, position);
        self.commit(&slices.collect::<Vec<_>>(), marker, zeros, snapshot.is_some())
    }

    /// Writes `records` to the file and to its copy, or to neither.
    fn commit(&mut self, records: &[IoSlice<'_>], marker: Head, zeros: u64, is_new: bool) -> io::Result<()> {
        let end = u64::from(marker.settled);
        let mut file_bytes = self.file_bytes;
        let mut opened = Vec::new();
        let written = self.dirs().try_for_each(|dir| {
            let path = dir.join(self.file_name());
            // If one of two files was deleted, the other still has the earlier records.
            let may_create = self.copy_dir.is_some();
            let mut file =
                OpenOptions::new().write(true).create(may_create).truncate(false).create_new(is_new).open(&path)?;
            let synced = write_all_at(&mut file, self.bytes, &mut records.to_vec()).and_then(|()| {
                file_bytes = file_bytes.max(preallocation::extend(&file, end, zeros));
                file.sync_data()
            });
            opened.push((path, file));
            synced.and_then(|()| if is_new { files::sync_dir(dir) } else { Ok(()) })
        });
        for (path, file) in opened {
            if written.is_err() {
                // Otherwise a restart could find the records in the page cache, and take them for stored.
                let _ = if is_new { fs::remove_file(path) } else { file.set_len(self.bytes) };
            } else {
                // The entries are safe without the marker, so it needs no sync and may fail.
                let _ = file.write_all_at(&marker.encode(self.salt(), end), end);
            }
        }
        written?;
        self.bytes = end;
        self.file_bytes = file_bytes;
        Ok(())
    }

    pub(super) fn remember(&self, entry: u32, position: u64) {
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
        let mut records = self.records(start)?;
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
        if (entries.len() as u64) < to - from {
            self.set_suspect(true);
        }
        Window::new(from..to, entries)
    }

    pub fn entry(&self, record: &Record) -> Option<Entry> {
        let (_, bytes) = record::split_body(&record.body)?;
        let id = (self.ledger, u64::from(record.head.entry));
        Some(Entry { offset: self.base + id.1, id, metadata: Metadata::parse(&bytes)?, bytes })
    }

    /// Returns the valid records from byte `position` on. A missing file has none.
    pub fn records(&self, position: u64) -> io::Result<Records<'_>> {
        Records::open(self, position..self.bytes)
    }
}

fn write_all_at(file: &mut File, position: u64, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    file.seek(SeekFrom::Start(position))?;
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
