//! One snapshot, with the pieces of each file put together. Every method blocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::repository::{FileCopy, Repository, RepositoryError, Snapshot};
use crate::snapshot::{self, Description};
use crate::{BackupError, topics};
use tidegate_topics::{Entry, UNNAMED};

pub struct SnapshotView {
    pub snapshot: Snapshot,
    pub description: Description,
    pub(super) repository: Arc<Repository>,
    /// The pieces of each file and topic in their order, by the path of the whole. Most files have one.
    pub(super) files: BTreeMap<String, Vec<FileCopy>>,
}

impl SnapshotView {
    pub(super) fn open(repository: &Arc<Repository>, snapshot: &Snapshot) -> Result<Self, BackupError> {
        let mut copies = repository.files(snapshot)?;
        let description = copies.remove(snapshot::DESCRIPTION).ok_or(BackupError::Version)?;
        let description = repository.read_to_vec(&description)?;
        let description = snapshot::FORMAT.decode_json(&description).map_err(|_| BackupError::Version)?;
        let mut files = BTreeMap::<String, Vec<FileCopy>>::new();
        for (path, copy) in copies {
            if name_in(snapshot::UNFINISHED, &path).is_none() {
                files.entry(whole_path(&path).to_owned()).or_default().push(copy);
            }
        }
        Ok(Self { snapshot: snapshot.clone(), description, repository: repository.clone(), files })
    }

    pub fn repository(&self) -> &str {
        self.repository.name()
    }

    /// Returns the number of files and topics.
    pub fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Returns the size of all that a restore writes.
    pub fn bytes(&self) -> u64 {
        self.files.values().flatten().fold(0, |sum, copy| sum.saturating_add(copy.bytes))
    }

    /// Returns whether it has the gateway of `tidegate standalone`.
    pub fn is_of_standalone(&self) -> bool {
        self.files.contains_key(&format!("{}/edge.toml", snapshot::CONFIG))
    }

    /// Returns the full names of the topics that have entries.
    pub fn topics(&self) -> Vec<String> {
        self.files.keys().filter_map(|path| snapshot::topic_of(path)).collect()
    }

    /// Passes each readable entry of `topic` to `take`, without a position. Returns `false` if some are damaged.
    pub fn for_each_entry(&self, topic: &str, mut take: impl FnMut(&Entry)) -> Result<bool, BackupError> {
        let mut is_whole = true;
        for piece in self.files.get(&snapshot::topic_path(topic)).into_iter().flatten() {
            match self.repository.read_to_vec(piece).map(Bytes::from) {
                Ok(mut entries) => {
                    while !entries.is_empty() {
                        take(&Entry::new(UNNAMED, topics::take_entry(&mut entries).ok_or(BackupError::Version)?));
                    }
                }
                Err(RepositoryError::Damaged { .. }) => is_whole = false,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(is_whole)
    }
}

/// Returns the rest of `path`, if it lies in `folder`.
pub(super) fn name_in<'p>(folder: &str, path: &'p str) -> Option<&'p str> {
    path.strip_prefix(folder)?.strip_prefix('/')
}

pub(super) fn whole_path(path: &str) -> &str {
    snapshot::split_piece(path).map_or(path, |(whole, _)| whole)
}

/// Returns the start of a snapshot's ID, as restic shows it.
pub fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}
