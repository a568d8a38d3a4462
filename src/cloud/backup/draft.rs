//! Collects the files of the next snapshot, and compares them with the last one. `[pure]`

use std::collections::BTreeMap;

use bytes::Bytes;

use super::repository::{Entry, FileCopy, Source};
use super::snapshot::{self, Description};

/// Each round with a change adds a piece, and lists all others again. Beyond this many small ones, they are joined.
pub const SMALL_PIECES_MAX: usize = 100;

pub const DATA_MODE: u32 = 0o640;

/// The newest snapshot of the repository. It is empty before the first.
#[derive(Default)]
pub struct Parent {
    pub files: BTreeMap<String, FileCopy>,
    pub description: Description,
}

pub struct Draft<'p> {
    pub parent: &'p Parent,
    pub description: Description,
    entries: BTreeMap<String, Entry>,
}

impl Parent {
    pub fn files_with_prefix(&self, prefix: &str) -> Vec<&FileCopy> {
        let files = self.files.range(prefix.to_owned()..).map(|(_, file)| file);
        files.take_while(|file| file.path.starts_with(prefix)).collect()
    }

    /// Returns the file at `path`, unless the repository has lost its content.
    pub fn intact_file(&self, path: &str) -> Option<&FileCopy> {
        self.files.get(path).filter(|file| !file.is_lost)
    }

    /// Returns the pieces of `path` in order, up to the first that is lost.
    pub fn pieces(&self, path: &str) -> Vec<&FileCopy> {
        self.files_with_prefix(&snapshot::pieces_prefix(path)).into_iter().take_while(|file| !file.is_lost).collect()
    }
}

impl<'p> Draft<'p> {
    pub fn new(parent: &'p Parent, description: Description) -> Self {
        Self { parent, description, entries: BTreeMap::new() }
    }

    pub fn add(&mut self, entry: Entry) {
        self.entries.insert(entry.path.clone(), entry);
    }

    /// Adds a file of which the repository keeps two copies.
    pub fn add_small(&mut self, path: &str, mode: u32, content: Vec<u8>) {
        let checksum = blake3::hash(&content).to_string();
        let is_known = self.parent.description.checksums.get(path) == Some(&checksum)
            && self.parent.intact_file(path).is_some_and(|file| file.mode == mode);
        let source = if is_known { Source::Parent } else { Source::Bytes(content.into()) };
        self.description.checksums.insert(path.to_owned(), checksum);
        self.add(Entry { path: path.to_owned(), mode, modified_ms: None, is_vital: true, source });
    }

    /// Adds the new bytes of a growing file as a piece, or all of it if its beginning has changed.
    pub fn add_growing(&mut self, path: &str, modified_ms: Option<i64>, content: Vec<u8>) {
        let pieces = self.parent.pieces(path);
        let known_bytes: usize = pieces.iter().map(|piece| piece.bytes as usize).sum();
        let beginning = content.get(..known_bytes).map(|known| blake3::hash(known).to_string());
        let has_grown = beginning.is_some() && beginning.as_ref() == self.parent.description.checksums.get(path);
        let mut offset = 0;
        if has_grown && pieces.len() <= SMALL_PIECES_MAX {
            self.keep_all(&snapshot::pieces_prefix(path));
            offset = known_bytes;
        }
        self.description.checksums.insert(path.to_owned(), blake3::hash(&content).to_string());
        if offset < content.len() {
            let source = Source::Bytes(Bytes::from(content).slice(offset..));
            let path = snapshot::piece_path(path, offset as u64);
            self.add(Entry { path, mode: DATA_MODE, modified_ms, is_vital: false, source });
        }
    }

    /// Takes over the parent's copy of `path`, if it has one, and the draft has no newer one.
    pub fn keep(&mut self, path: &str) {
        if self.parent.intact_file(path).is_none() || self.entries.contains_key(path) {
            return;
        }
        let whole = snapshot::split_piece(path).map_or(path, |(whole, _)| whole);
        if let Some(checksum) = self.parent.description.checksums.get(whole) {
            self.description.checksums.insert(whole.to_owned(), checksum.clone());
        }
        // The repository takes the other fields from the parent too.
        self.add(Entry { path: path.to_owned(), mode: 0, modified_ms: None, is_vital: false, source: Source::Parent });
    }

    pub fn keep_all(&mut self, prefix: &str) {
        for file in self.parent.files_with_prefix(prefix) {
            self.keep(&file.path);
        }
    }

    /// Keeps the parent's copy of a file that is damaged or missing on the server.
    pub fn keep_stale(&mut self, path: &str) {
        self.keep(path);
        self.description.stale.insert(path.to_owned());
    }

    pub fn remove_all(&mut self, prefix: &str) {
        self.retain(|path| !path.starts_with(prefix));
    }

    pub fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.entries.retain(|path, _| is_kept(path));
    }

    /// Returns the paths that are new, changed or gone.
    pub fn changes(&self) -> impl Iterator<Item = &String> {
        let written = self.entries.values().filter(|entry| !matches!(entry.source, Source::Parent));
        let gone = self.parent.files.keys().filter(|path| !self.entries.contains_key(*path));
        written.map(|entry| &entry.path).chain(gone.filter(|path| *path != snapshot::DESCRIPTION))
    }

    pub fn into_entries(mut self) -> Vec<Entry> {
        let description = snapshot::FORMAT.encode_json(&self.description);
        self.add_small(snapshot::DESCRIPTION, DATA_MODE, description);
        self.entries.into_values().collect()
    }
}
