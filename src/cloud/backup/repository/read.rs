//! Lists the snapshots of a repository, and reads their files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::sync::Arc;

use rustic_core::repofile::{BlobType, Node, SnapshotFile};
use rustic_core::{DataId, FileType, Id, IndexedFullStatus, ReadBackend as _, TreeId};

use super::{NUMBER_TAG, Object, Repository, RepositoryError, Result, ensure_plain};

/// Number of listings that a reader makes while a living server deletes what they name.
const LISTINGS_MAX: usize = 5;

/// Limits for a snapshot, which a thief may have written. Folders count as files.
const FILES_MAX: usize = 5_000_000;
const PATH_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    /// Oldest first, by number.
    pub intact: Vec<Snapshot>,
    /// The IDs of those without a good copy. One of them may be the newest.
    pub damaged: Vec<String>,
    /// The trees of the snapshots that another program has written. Their data is kept.
    pub(super) foreign: Vec<TreeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The ID by which restic knows it.
    pub id: String,
    /// Counts from 1 in each repository.
    pub number: u64,
    /// In Unix milliseconds, by the clock of its server.
    pub at_ms: i64,
    pub note: String,
    pub(super) file: Id,
    pub(super) tree: TreeId,
}

/// A file in a snapshot.
#[derive(Clone, Debug)]
pub struct FileCopy {
    /// A plain, relative path.
    pub path: String,
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    pub modified_ms: Option<i64>,
    /// Whether a repair has dropped some of its data.
    pub is_lost: bool,
    pub(super) node: Node,
    /// The index of the listing. A later one lacks the data of forgotten snapshots, even while that still exists.
    index: Arc<Index>,
}

/// The place of each blob.
pub(super) struct Index {
    /// The index files that it was read from.
    files: Vec<Id>,
    pub library: rustic_core::Repository<IndexedFullStatus>,
}

impl Repository {
    pub fn snapshots(&self) -> Result<Snapshots> {
        self.ensure_present()?;
        let mut found = Snapshots::default();
        for _ in 0..LISTINGS_MAX {
            found = Snapshots::default();
            let listed = self.backend.objects(FileType::Snapshot)?;
            for object in &listed {
                self.read_snapshot(object, &mut found)?;
            }
            if found.intact.len() + found.damaged.len() + found.foreign.len() == listed.len() {
                break;
            }
        }
        found.intact.sort_by_key(|snapshot| snapshot.number);
        Ok(found)
    }

    /// Returns the files by their paths. They stay readable until the second [`Self::prune`] from now.
    pub fn files(&self, snapshot: &Snapshot) -> Result<BTreeMap<String, FileCopy>> {
        let damaged = || RepositoryError::Damaged { what: format!("the list of files of snapshot {}", snapshot.file) };
        let index = self.index()?;
        let mut files = BTreeMap::new();
        let mut folders = vec![(String::new(), snapshot.tree)];
        let mut count = 0;
        while let Some((folder, id)) = folders.pop() {
            let Some(tree) = self.backend.try_read(|| index.library.get_tree(&id))? else {
                self.ensure_present()?;
                return Err(damaged());
            };
            count += tree.nodes.len();
            if count > FILES_MAX || folder.len() > PATH_BYTES_MAX {
                return Err(damaged());
            }
            for node in tree.nodes {
                let name = node.name().display().to_string();
                ensure_plain(&name)?;
                let path = format!("{folder}{name}");
                if let Some(subtree) = node.subtree {
                    folders.push((format!("{path}/"), subtree));
                } else if node.is_file() {
                    files.insert(path.clone(), FileCopy::new(path, node, &index));
                }
            }
        }
        Ok(files)
    }

    /// Writes the content of `file`. After an error, `out` may have its start.
    pub fn read(&self, file: &FileCopy, out: &mut dyn Write) -> Result<()> {
        let mut bytes = 0;
        for id in file.blobs() {
            let blob = self.backend.try_read(|| file.index.library.cat_blob(BlobType::Data, &id.to_hex()))?;
            let Some(blob) = blob else { break };
            bytes += blob.len() as u64;
            if bytes > file.bytes {
                break;
            }
            out.write_all(&blob).map_err(RepositoryError::Output)?;
        }
        if bytes != file.bytes {
            self.ensure_present()?;
            return Err(RepositoryError::Damaged { what: file.path.clone() });
        }
        Ok(())
    }

    pub fn read_to_vec(&self, file: &FileCopy) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.read(file, &mut content)?;
        Ok(content)
    }

    /// Returns the paths of the files whose data is deleted, or was found damaged by this handle. Reads no data.
    pub fn lost_files(&self, snapshot: &Snapshot) -> Result<Vec<String>> {
        let files = self.files(snapshot)?;
        let packs = BTreeSet::from_iter(self.backend.run(|| self.backend.list(FileType::Pack))?);
        let is_whole = |file: &FileCopy| {
            file.blobs().all(|id| file.index.library.get_index_entry(id).is_ok_and(|entry| packs.contains(&entry.pack)))
        };
        Ok(files.into_values().filter(|file| !is_whole(file)).map(|file| file.path).collect())
    }

    /// Returns the snapshots that have [`Self::lost_files`], or whose list of files is lost.
    pub fn damaged_snapshots(&self) -> Result<Vec<Snapshot>> {
        let mut damaged = Vec::new();
        for snapshot in self.snapshots()?.intact {
            match self.lost_files(&snapshot) {
                Ok(lost) if lost.is_empty() => {}
                Ok(_) | Err(RepositoryError::Damaged { .. } | RepositoryError::UnsafeName { .. }) => {
                    damaged.push(snapshot);
                }
                Err(error) => return Err(error),
            }
        }
        // A living server may have deleted one meanwhile.
        let kept = self.snapshots()?.intact;
        damaged.retain(|snapshot| kept.contains(snapshot));
        Ok(damaged)
    }

    /// Returns the name of `snapshot` in the list of damage.
    pub fn path_of(&self, place: &str, snapshot: &Snapshot) -> String {
        format!("{place}/{}/snapshots/{}", self.name(), snapshot.id)
    }

    /// Returns the current index. Its files are parsed again only if their list has changed.
    pub(super) fn index(&self) -> Result<Arc<Index>> {
        let mut known = self.index.lock();
        for _ in 0..LISTINGS_MAX {
            let objects = self.backend.objects(FileType::Index)?;
            let files: Vec<Id> = objects.iter().map(|object| object.id).collect();
            if let Some(index) = known.take().filter(|index| index.files == files) {
                return Ok(known.insert(index).clone());
            }
            let library = if objects.iter().any(|object| self.backend.is_lost(object)) {
                // The packs' headers replace an index file that has no good copy.
                self.backend.try_read(|| self.reopen()?.to_indexed_checked())?
            } else {
                self.backend.try_read(|| self.reopen()?.to_indexed())?
            };
            if let Some(library) = library {
                return Ok(known.insert(Arc::new(Index { files, library })).clone());
            }
            for object in &objects {
                self.backend.examine(object)?;
            }
        }
        Err(RepositoryError::Damaged { what: "the index".to_owned() })
    }

    /// Adds the snapshot in `object` to `found`, unless it was deleted meanwhile.
    fn read_snapshot(&self, object: &Object, found: &mut Snapshots) -> Result<()> {
        match self.backend.try_read(|| self.library.get_file::<SnapshotFile>(&object.id.into()))? {
            Some(file) => match file.tags.iter().find_map(|tag| tag.strip_prefix(NUMBER_TAG)?.parse().ok()) {
                Some(number) => found.intact.push(Snapshot::new(object.id, number, &file)),
                None => found.foreign.push(file.tree),
            },
            None if self.backend.examine(object)?.is_some() || self.backend.is_lost(object) => {
                found.damaged.push(object.id.to_hex().to_string());
            }
            None => {}
        }
        Ok(())
    }
}

impl Snapshot {
    pub(super) fn new(id: Id, number: u64, file: &SnapshotFile) -> Self {
        Self {
            id: id.to_hex().to_string(),
            number,
            at_ms: file.time.timestamp().as_millisecond(),
            note: file.description.clone().unwrap_or_default(),
            file: id,
            tree: file.tree,
        }
    }
}

impl FileCopy {
    fn new(path: String, node: Node, index: &Arc<Index>) -> Self {
        Self {
            path,
            bytes: node.meta.size,
            mode: node.meta.mode.unwrap_or(0o600) & 0o777,
            modified_ms: node.meta.mtime.map(|time| time.as_millisecond()),
            is_lost: node.content.iter().flatten().any(|id| index.library.get_index_entry(id).is_err()),
            node,
            index: index.clone(),
        }
    }

    pub(super) fn blobs(&self) -> impl Iterator<Item = &DataId> {
        self.node.content.iter().flatten()
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Index").finish_non_exhaustive()
    }
}
