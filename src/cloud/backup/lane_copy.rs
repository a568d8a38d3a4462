//! Adds the lanes of the sinks to a snapshot, in a state in which their files fit together. Every function blocks.
//!
//! The state is read first, so the files have at least the events that it counts. A lane with more new files than one
//! round copies keeps its earlier state and files, and gets the new ones beside them.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use super::BackupError;
use super::capture::is_lost;
use super::draft::{DATA_MODE, Draft};
use super::repository::{Entry, Source};
use super::round::{Progress, ROUND_BYTES};
use super::snapshot::SINKS;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::sys::files;
use tidegate_store::sinks::files::PARTIAL;
use tidegate_store::sinks::state::{self, FileSinkState};
use tidegate_store::stored::inventory::{self, ExpectedFile, Verdict};
use tidegate_store::stored::{FileError, listing};

/// Number of new files of events in one round. They stay open until the snapshot is written.
pub const ROUND_FILES: usize = 100;

struct LaneCopier<'c, 'p> {
    draft: &'c mut Draft<'p>,
    dir: &'c Path,
    /// The lane's path in the snapshot.
    path: String,
    /// An MQTT sink has only a state.
    has_events: bool,
    /// The files that the round has taken so far, in all lanes.
    load: &'c mut Load,
}

#[derive(Clone, Copy, Default)]
struct Load {
    files: usize,
    bytes: u64,
}

/// The verified content of the files that a commit changes.
struct Commit {
    header: FileSinkState,
    state: Vec<u8>,
    base: Option<Vec<u8>>,
    /// The audit's log and the open log, with their names.
    logs: Vec<(String, Vec<u8>)>,
}

/// A reader that does not move the position of its file.
struct FilePart {
    file: Arc<File>,
    offset: u64,
}

pub fn add_all(draft: &mut Draft<'_>, config: &CloudConfig) -> Result<Progress, BackupError> {
    let mut progress = Progress::Complete;
    let mut load = Load::default();
    for sink in &config.sinks {
        let Some(sink_dir) = sink.dir() else { continue };
        // Episodes come first, because the state of alerts says how far they were read.
        let mut dirs: Vec<_> = config.lanes_of(sink).iter().rev().map(|lane| sink_dir.join(&lane.name)).collect();
        let former: Vec<_> = listing::lanes(sink_dir)?.into_iter().filter(|dir| !dirs.contains(dir)).collect();
        dirs.extend(former);
        for dir in &dirs {
            let path = format!("{SINKS}/{}/{}", sink.name(), dir.file_name().unwrap_or_default().display());
            let has_events = matches!(sink, Sink::Files(_));
            progress = progress.max(LaneCopier { draft, dir, path, has_events, load: &mut load }.add()?);
        }
    }
    Ok(progress)
}

/// Returns a source for some bytes of an open file, which may be deleted meanwhile.
pub fn part_of(file: Arc<File>, range: Range<u64>) -> Source {
    let bytes = range.end - range.start;
    let open = move || -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(FilePart { file: file.clone(), offset: range.start }.take(bytes)))
    };
    Source::Reader { bytes, open: Arc::new(open) }
}

impl LaneCopier<'_, '_> {
    fn add(mut self) -> Result<Progress, BackupError> {
        let prefix = self.path_of("");
        let known_next = self.draft.parent.description.next_logs.get(&self.path).copied();
        match known_next {
            Some(next) => _ = self.draft.description.next_logs.insert(self.path.clone(), next),
            None if !self.dir.join(state::FILE).exists() => return Ok(Progress::Complete),
            None => {}
        }
        let load = *self.load;
        // The sink may close a log meanwhile, and compaction may replace files.
        for _ in 0..listing::ATTEMPTS_MAX {
            let Some(commit) = Commit::read(self.dir)? else { continue };
            if known_next > Some(commit.header.next) {
                return Err(BackupError::WentBack { what: self.dir.display().to_string() });
            }
            match self.add_files() {
                Ok(Progress::Complete) => {
                    self.add_commit(commit);
                    return Ok(Progress::Complete);
                }
                Ok(progress) => {
                    self.draft.keep_all(&prefix);
                    self.draft.description.unfinished.insert(self.path);
                    return Ok(progress);
                }
                Err(error) if error.is_gone() => {
                    self.draft.remove_all(&prefix);
                    *self.load = load;
                }
                Err(error) => return Err(error.into()),
            }
        }
        if self.has_events && self.dir.is_dir() {
            // This asks the sink to recover.
            inventory::check_state(self.dir)?;
        }
        self.draft.keep_all(&prefix);
        self.draft.description.stale.insert(self.path);
        Ok(Progress::Waiting)
    }

    /// Adds the completed files, and their manifests if no file is left for the next round.
    fn add_files(&mut self) -> Result<Progress, FileError> {
        if !self.has_events {
            return Ok(Progress::Complete);
        }
        let inventory = inventory::list(self.dir)?;
        for expected in inventory.files.iter().filter(|expected| !expected.is_given_up) {
            let path = self.path_of(&expected.name());
            if expected.damage.is_some() {
                self.draft.keep_stale(&path);
            } else if self.draft.parent.intact_file(&path).is_some_and(|copy| copy.bytes == expected.file.bytes) {
                self.draft.keep(&path);
            } else if self.load.files >= ROUND_FILES || self.load.bytes >= ROUND_BYTES {
                return Ok(Progress::Behind);
            } else {
                self.add_file(expected, path)?;
            }
        }
        for (name, content) in inventory.manifests {
            self.draft.add_small(&self.path_of(&name), DATA_MODE, content);
        }
        Ok(Progress::Complete)
    }

    fn add_file(&mut self, expected: &ExpectedFile, path: String) -> Result<(), FileError> {
        let local = expected.file.path();
        match inventory::verify(expected, &mut |_| Ok(()))? {
            Verdict::Gone => return Err(FileError::at(&local)(io::ErrorKind::NotFound)),
            Verdict::Damaged(_) => self.draft.keep_stale(&path),
            Verdict::Intact => {
                let file = File::open(&local).map_err(FileError::at(&local))?;
                let source = part_of(Arc::new(file), 0..expected.file.bytes);
                let modified_ms = Some(expected.file.written_ms);
                self.draft.add(Entry { path, mode: DATA_MODE, modified_ms, is_vital: false, source });
                self.load.files += 1;
                self.load.bytes += expected.file.bytes;
            }
        }
        Ok(())
    }

    fn add_commit(&mut self, commit: Commit) {
        self.draft.description.next_logs.insert(self.path.clone(), commit.header.next);
        self.draft.add_small(&self.path_of(state::FILE), DATA_MODE, commit.state);
        let base_path = self.path_of(state::BASE_FILE);
        match commit.base {
            Some(base) => self.draft.add_small(&base_path, DATA_MODE, base),
            None => self.draft.keep(&base_path),
        }
        let written_ms = listing::open_log(self.dir, &commit.header).map(|log| log.written_ms);
        for (name, content) in commit.logs {
            self.draft.add_growing(&self.path_of(&name), written_ms, content);
        }
    }

    fn path_of(&self, name: &str) -> String {
        format!("{}/{name}", self.path)
    }
}

impl Commit {
    /// Returns `None` if a file is damaged, or has just been replaced.
    fn read(dir: &Path) -> Result<Option<Self>, FileError> {
        let Some((header, state)) = read_state(&dir.join(state::FILE))? else { return Ok(None) };
        let base = read_state(&dir.join(state::BASE_FILE))?;
        let is_closed = base.as_ref().is_some_and(|(base, _)| base.progress() > header.progress());
        let mut extents = Vec::from_iter(header.log.as_ref().map(|log| (log.name.clone(), log.length, log.crc)));
        if let Some(current) = &header.current {
            let name = format!("{}{PARTIAL}", current.name);
            if !is_closed {
                extents.push((name, current.committed, current.crc));
            } else if dir.join(name).exists() {
                // The sink writes the base state just before it renames the log.
                return Ok(None);
            }
        }
        let mut logs = Vec::new();
        for (name, bytes, crc) in extents {
            match read(&dir.join(&name), bytes)? {
                Some(content) if crc32fast::hash(&content) == crc => logs.push((name, content)),
                _ => return Ok(None),
            }
        }
        Ok(Some(Self { header, state, base: base.map(|(_, content)| content), logs }))
    }
}

impl Read for FilePart {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, self.offset)?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

fn read_state(path: &Path) -> Result<Option<(FileSinkState, Vec<u8>)>, FileError> {
    Ok(read(path, u64::MAX)?.and_then(|content| Some((state::peek(&content[..])?, content))))
}

fn read(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, FileError> {
    match files::read_prefix(path, bytes_max) {
        Err(error) if is_lost(&error) => Ok(None),
        content => content.map(Some).map_err(FileError::at(path)),
    }
}
