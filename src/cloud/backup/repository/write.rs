//! Writes a snapshot. Its *parent* is the snapshot before it, whose unchanged files it shares.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, FileType, Id, ParentOptions, ReadSource, ReadSourceEntry, RusticResult};

use super::backend::{Backend, id_of};
use super::{
    BLOB_BYTES, FileCopy, NUMBER_TAG, Object, Repository, RepositoryError, Result, Snapshot, VITAL_GROUP, ensure_plain,
};

/// A file for a new snapshot.
#[derive(Clone)]
pub struct Entry {
    /// A plain, relative path.
    pub path: String,
    /// The permission bits.
    pub mode: u32,
    pub modified_ms: Option<i64>,
    /// Whether its data is stored twice, because no server can be restored without it.
    pub is_vital: bool,
    pub source: Source,
}

#[derive(Clone)]
pub enum Source {
    Bytes(Bytes),
    /// Content of exactly `bytes`, which is read to its end. It is not opened if the parent has the file whole, with
    /// the same size and a known, equal time.
    Reader {
        bytes: u64,
        open: Opener,
    },
    /// The parent's copy, with its mode and time.
    Parent,
}

pub type Opener = Arc<dyn Fn() -> io::Result<Box<dyn Read + Send>> + Send + Sync>;

type Failures = Arc<Mutex<Vec<(String, io::Error)>>>;

/// The entries in the form and the order that rustic_core needs.
struct Input {
    files: BTreeMap<PathBuf, (Node, Source)>,
    backend: Arc<Backend>,
    failures: Failures,
}

/// Opens a source at its first read, checks its size, and records its error, which rustic_core would only log.
struct CheckedReader {
    path: String,
    source: Source,
    opened: Option<Box<dyn Read + Send>>,
    bytes_left: u64,
    backend: Arc<Backend>,
    failures: Failures,
}

impl Source {
    /// Returns the first `bytes` of the file at `path`.
    pub fn file(path: PathBuf, bytes: u64) -> Self {
        Self::Reader { bytes, open: Arc::new(move || Ok(Box::new(File::open(&path)?.take(bytes)))) }
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Self::Bytes(bytes) => Ok(Box::new(io::Cursor::new(bytes.clone()))),
            Self::Reader { open, .. } => open(),
            Self::Parent => Err(io::Error::new(io::ErrorKind::NotFound, "the backup has no earlier copy")),
        }
    }
}

/// Stores the data, the trees and the index of the next snapshot.
pub(super) fn archive(repository: &Repository, at_ms: i64, note: &str, entries: &[Entry]) -> Result<Snapshot> {
    let snapshots = repository.snapshots()?.intact;
    let number = snapshots.last().map_or(1, |last| last.number.saturating_add(1));
    let (parent, before) = choose_parent(repository, &snapshots)?;
    let mut input =
        Input { files: BTreeMap::new(), backend: repository.backend.clone(), failures: Failures::default() };
    for entry in entries {
        entry.path.split('/').try_for_each(ensure_plain)?;
        let node = node_of(entry, before.get(&entry.path), number);
        input.files.insert(PathBuf::from(&entry.path), (node, entry.source.clone()));
    }
    let mut file = SnapshotFile {
        time: Timestamp::from_millisecond(at_ms).unwrap_or_default().to_zoned(TimeZone::UTC),
        hostname: "tidegate".to_owned(),
        description: Some(note.to_owned()),
        ..SnapshotFile::default()
    };
    file.tags.add(format!("{NUMBER_TAG}{number}"));
    let options = BackupOptions::default().parent_opts(parent);
    let index = repository.index()?;
    let file = repository.backend.run(|| index.library.archive(&options, &input, file, &[PathBuf::from("/")]))?;
    let failures = std::mem::take(&mut *input.failures.lock());
    if !failures.is_empty() {
        return Err(RepositoryError::Sources(failures));
    }
    Ok(Snapshot::new(*file.id, number, &file))
}

/// Returns the newest snapshot whose files can be listed, and those. rustic_core would choose by date.
fn choose_parent(
    repository: &Repository,
    snapshots: &[Snapshot],
) -> Result<(ParentOptions, BTreeMap<String, FileCopy>)> {
    for snapshot in snapshots.iter().rev() {
        match repository.files(snapshot) {
            Err(RepositoryError::Damaged { .. }) => {}
            files => return Ok((ParentOptions::default().parents(vec![snapshot.id.clone()]), files?)),
        }
    }
    Ok((ParentOptions::default().force(true), BTreeMap::new()))
}

/// Reads the list of files back, copies the vital data, and then makes the snapshot visible.
pub(super) fn commit(repository: &Repository, snapshot: Snapshot, entries: &[Entry]) -> Result<Snapshot> {
    let files = repository.files(&snapshot)?;
    let mut vital = BTreeSet::<Id>::new();
    for entry in entries {
        let file = files.get(&entry.path).filter(|file| !file.is_lost);
        let file = file.ok_or_else(|| RepositoryError::Damaged { what: entry.path.clone() })?;
        if file.node.meta.group.as_deref() == Some(VITAL_GROUP) {
            vital.extend(file.blobs().map(|id| **id));
        }
    }
    // Two files with equal content can put a blob into two packs, and a reader may take either.
    repository.for_each_pack(|pack| {
        if pack.blobs.iter().any(|blob| vital.contains(&blob.id)) {
            let object = Object::new(FileType::Pack, *pack.id);
            if !repository.backend.ensure_copy(&object)? {
                return Err(RepositoryError::Damaged { what: object.name });
            }
        }
        Ok(())
    })?;
    repository.backend.commit_snapshot()?;
    Ok(snapshot)
}

impl ReadSource for Input {
    type Open = CheckedReader;
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<CheckedReader>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let mut entries = Vec::new();
        for (path, (node, source)) in &self.files {
            let reader = CheckedReader {
                path: path.display().to_string(),
                source: source.clone(),
                opened: None,
                bytes_left: node.meta.size,
                backend: self.backend.clone(),
                failures: self.failures.clone(),
            };
            entries.push(Ok(ReadSourceEntry { path: path.clone(), node: node.clone(), open: Some(reader) }));
        }
        entries.into_iter()
    }
}

impl CheckedReader {
    fn read_source(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.backend.has_failed() {
            return Err(io::Error::other("the backup's place has failed"));
        }
        let reader = match &mut self.opened {
            Some(reader) => reader,
            None => self.opened.insert(self.source.open()?),
        };
        let count = reader.read(buffer)?;
        let has_ended_early = count == 0 && !buffer.is_empty() && self.bytes_left > 0;
        if has_ended_early || count as u64 > self.bytes_left {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the file does not have the expected size"));
        }
        self.bytes_left -= count as u64;
        Ok(count)
    }
}

impl Read for CheckedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_source(buffer).map_err(|error| {
            let kind = error.kind();
            if kind != io::ErrorKind::Interrupted {
                self.failures.lock().push((self.path.clone(), error));
            }
            kind.into()
        })
    }
}

/// Describes `entry` for the snapshot with this `number`. `before` is the parent's copy.
///
/// rustic_core skips a file whose size, mtime and ctime equal the parent's. No restore can set a ctime, so it holds the
/// number of a snapshot here, and changes whenever the other two cannot be trusted.
fn node_of(entry: &Entry, before: Option<&FileCopy>, number: u64) -> Node {
    let (size, comparable) = match (&entry.source, before) {
        (Source::Parent, Some(before)) => return before.node.clone(),
        (Source::Parent, None) => (0, None),
        (Source::Reader { bytes, .. }, _) => (*bytes, before.filter(|_| entry.modified_ms.is_some())),
        (Source::Bytes(bytes), _) => {
            let is_equal = |copy: &&FileCopy| bytes.chunks(BLOB_BYTES).map(id_of).eq(copy.blobs().map(|id| **id));
            (bytes.len() as u64, before.filter(is_equal))
        }
    };
    let metadata = Metadata {
        size,
        mode: Some(entry.mode & 0o777),
        mtime: entry.modified_ms.and_then(|ms| Timestamp::from_millisecond(ms).ok()),
        ctime: comparable.map_or(Timestamp::from_second(number.cast_signed()).ok(), |copy| copy.node.meta.ctime),
        group: entry.is_vital.then(|| VITAL_GROUP.to_owned()),
        ..Metadata::default()
    };
    Node::new_node(Path::new(&entry.path).file_name().unwrap_or_default(), NodeType::File, metadata)
}
