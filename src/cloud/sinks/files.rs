//! Writes events to compressed NDJSON files, with one directory per lane.
//!
//! A file is a sequence of zstd frames, which `zstdcat` reads as one stream. Its name ends in `.partial` until it is
//! complete. A commit ends the frame, syncs the file, and then replaces the state file, which records the committed
//! length. Bytes beyond that length were never acknowledged to Pulsar and will be redelivered, so they are truncated at
//! the next start.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use zstd::stream::raw::{CParameter, Encoder, InBuffer, Operation, OutBuffer};

use super::state::{self, CurrentFile, FileSinkState, StateError};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_config::cloud::FilesSink;

/// Suffix of a file that is still being written.
pub const PARTIAL: &str = ".partial";
/// Suffix added to a file whose content could not be validated during recovery.
const DAMAGED: &str = ".damaged";
/// Extension of a completed file.
pub const EXTENSION: &str = ".ndjson.zst";

/// Size of the compressor's output buffer in bytes, as recommended by zstd.
const OUT_BYTES: usize = 128 << 10;

/// Error from reading or writing a lane's files. The lane must be reopened afterwards.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("file sink error: {action} {}: {source}; nothing is lost because Pulsar keeps the events until a retry \
         succeeds", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The state file exists but is damaged or has an unsupported format.
    #[error(
        "cannot load {}: {reason}; restore it from a backup, or remove it (some events may then be stored twice)", path.display()
    )]
    State { path: PathBuf, reason: String },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileCommit {
    /// Compressed bytes made durable by this commit.
    pub bytes: u64,
    /// Whether this commit also closed the output file, so that the next write starts a new one.
    pub rotated: bool,
}

/// Writer for the compressed files and the state file of one lane.
pub struct LaneFiles {
    dir: PathBuf,
    config: FilesSink,
    clock: Clock,
    state: FileSinkState,
    open: Option<OpenFile>,
    encoder: Encoder<'static>,
    in_frame: bool,
    out: Vec<u8>,
}

struct OpenFile {
    file: File,
    path: PathBuf,
    /// File length in bytes, including uncommitted data.
    length: u64,
    rotate_at: Instant,
}

impl LaneFiles {
    /// Opens the lane's directory under `config.dir` and discards any data written after the last commit.
    ///
    /// Also returns the snapshot of that commit, or `None` if nothing has been committed.
    pub fn open(config: &FilesSink, lane: &str, clock: &Clock) -> Result<(Self, Option<Vec<u8>>), FilesError> {
        let dir = config.dir.join(lane);
        files::create_dir_durable(&dir).map_err(failed("cannot create directory", &dir))?;
        let (state, snapshot) = read_state(&dir)?;
        let (has_state, state) = (state.is_some(), state.unwrap_or_default());
        let encoder = encoder(config.level).map_err(failed("cannot set up compression for", &dir))?;
        let (config, clock) = (config.clone(), clock.clone());
        let out = Vec::with_capacity(OUT_BYTES);
        let mut lane = Self { dir, config, clock, state, open: None, encoder, in_frame: false, out };
        lane.recover(has_state)?;
        if !has_state {
            // Once a state file exists, any partial file that it does not name is known to be uncommitted.
            lane.write_state(&[])?;
        }
        Ok((lane, snapshot))
    }

    fn recover(&mut self, has_state: bool) -> Result<(), FilesError> {
        let mut highest = 0;
        let listing = fs::read_dir(&self.dir).map_err(failed("cannot list", &self.dir))?;
        let current = self.state.current.as_ref().map(|c| format!("{}{PARTIAL}", c.name));
        for entry in listing {
            let entry = entry.map_err(failed("cannot list", &self.dir))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            highest = highest.max(number_of(&name).unwrap_or(0));
            let Some(complete) = name.strip_suffix(PARTIAL).filter(|_| Some(&name) != current.as_ref()) else {
                continue;
            };
            if !has_state {
                // Without the state file, the acknowledged length is unknown. Keep the file, because Pulsar will not
                // redeliver that part.
                let aside = self.dir.join(format!("{complete}{DAMAGED}"));
                tracing::warn!(file = %aside.display(), "the sink's state file is missing, so an unfinished output file is being set aside as damaged; \
                     its events might be stored twice");
                fs::rename(entry.path(), &aside).map_err(failed("cannot rename", &entry.path()))?;
            } else {
                tracing::info!(file = %entry.path().display(), "removing an unfinished output file whose events were never committed");
                fs::remove_file(entry.path()).map_err(failed("cannot remove", &entry.path()))?;
            }
        }
        self.state.next = self.state.next.max(highest + 1);
        match self.state.current.clone() {
            Some(current) => self.reopen(current),
            None => Ok(()),
        }
    }

    /// Reopens the partial file and truncates it to its committed length.
    fn reopen(&mut self, current: CurrentFile) -> Result<(), FilesError> {
        let path = self.partial(&current.name);
        let file = match OpenOptions::new().append(true).open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // The process stopped after renaming the completed file but before updating the state file. If a bucket
                // is configured, the file may already have been uploaded and deleted.
                if self.config.bucket.is_none() && !self.dir.join(&current.name).exists() {
                    tracing::error!(file = %path.display(), bytes = current.committed,
                        "a sink output file is missing; its events were already acknowledged, so Pulsar will not \
                         redeliver them");
                }
                self.state.current = None;
                return Ok(());
            }
            Err(e) => return Err(failed("cannot open", &path)(e)),
        };
        let length = file.metadata().map_err(failed("cannot read the size of", &path))?.len();
        if length < current.committed {
            tracing::error!(file = %path.display(), length, committed = current.committed,
                "a sink output file was truncated and has lost events; setting it aside as damaged");
            let aside = self.dir.join(format!("{}{DAMAGED}", current.name));
            fs::rename(&path, &aside).map_err(failed("cannot rename", &path))?;
            self.state.current = None;
            return Ok(());
        }
        file.set_len(current.committed).map_err(failed("cannot truncate", &path))?;
        let age = u64::try_from(self.clock.unix_ms().saturating_sub(current.opened_ms)).unwrap_or(0);
        let left = self.config.rotate_after.saturating_sub(Duration::from_millis(age));
        self.open = Some(OpenFile { file, path, length: current.committed, rotate_at: Instant::now() + left });
        Ok(())
    }

    /// Appends complete lines. They become durable with the next [`LaneFiles::commit`].
    pub fn write(&mut self, lines: &[u8]) -> Result<(), FilesError> {
        if lines.is_empty() {
            return Ok(());
        }
        if self.open.is_none() {
            self.start_file()?;
        }
        if !self.in_frame {
            self.encoder.reinit().map_err(failed("cannot compress events for", &self.dir))?;
            self.in_frame = true;
        }
        let mut input = InBuffer::around(lines);
        while input.pos() < lines.len() {
            let mut output = OutBuffer::around_pos(&mut self.out, 0);
            self.encoder.run(&mut input, &mut output).map_err(failed("cannot compress events for", &self.dir))?;
            self.write_output()?;
        }
        Ok(())
    }

    /// Syncs the written data to disk and saves the serialized checkpoint `snapshot` with it. Rotates the output file
    /// if it has reached its size or age limit.
    pub fn commit(&mut self, snapshot: &[u8]) -> Result<FileCommit, FilesError> {
        self.end_frame()?;
        let mut done = FileCommit::default();
        if let (Some(open), Some(current)) = (&self.open, &mut self.state.current) {
            open.file.sync_data().map_err(failed("cannot sync", &open.path))?;
            done.bytes = open.length - current.committed;
            current.committed = open.length;
        }
        self.write_state(snapshot)?;
        if self.open.as_ref().is_some_and(|o| o.length >= self.config.rotate_bytes || Instant::now() >= o.rotate_at) {
            self.complete_file()?;
            self.write_state(snapshot)?;
            done.rotated = true;
        }
        Ok(done)
    }

    /// Returns when the open output file reaches its age limit. The first commit after that time rotates it.
    pub fn rotate_at(&self) -> Option<Instant> {
        self.open.as_ref().map(|o| o.rotate_at)
    }

    fn start_file(&mut self) -> Result<(), FilesError> {
        let now = self.clock.unix_ms();
        let started = Timestamp::from_unix_ms(now - now.rem_euclid(1000)).to_string().replace(':', "-");
        let name = format!("{started}-{:06}{EXTENSION}", self.state.next);
        let path = self.partial(&name);
        let file = OpenOptions::new().create_new(true).append(true).open(&path);
        let file = file.map_err(failed("cannot create", &path))?;
        files::sync_dir(&self.dir).map_err(failed("cannot sync directory", &self.dir))?;
        self.state.next += 1;
        self.state.current = Some(CurrentFile { name, committed: 0, opened_ms: now });
        let rotate_at = Instant::now() + self.config.rotate_after;
        self.open = Some(OpenFile { file, path, length: 0, rotate_at });
        Ok(())
    }

    fn complete_file(&mut self) -> Result<(), FilesError> {
        let (Some(open), Some(current)) = (self.open.take(), self.state.current.take()) else { return Ok(()) };
        fs::rename(&open.path, self.dir.join(&current.name)).map_err(failed("cannot rename", &open.path))?;
        files::sync_dir(&self.dir).map_err(failed("cannot sync directory", &self.dir))
    }

    fn end_frame(&mut self) -> Result<(), FilesError> {
        while self.in_frame {
            let mut output = OutBuffer::around_pos(&mut self.out, 0);
            let left =
                self.encoder.finish(&mut output, false).map_err(failed("cannot compress events for", &self.dir))?;
            self.write_output()?;
            self.in_frame = left > 0;
        }
        Ok(())
    }

    fn write_output(&mut self) -> Result<(), FilesError> {
        if let Some(open) = &mut self.open {
            open.file.write_all(&self.out).map_err(failed("cannot write", &open.path))?;
            open.length += self.out.len() as u64;
        }
        self.out.clear();
        Ok(())
    }

    fn write_state(&self, snapshot: &[u8]) -> Result<(), FilesError> {
        state::write(&self.dir, &self.state, snapshot).map_err(failed("cannot replace", &self.dir.join(state::FILE)))
    }

    fn partial(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{PARTIAL}"))
    }
}

/// Returns the names of a lane's completed files, oldest first.
pub fn completed(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(names), // the lane has no events yet
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(EXTENSION) {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Reads the state file in `dir` and the serialized checkpoint stored in it. Either is `None` if it has not been
/// written yet.
pub(super) fn read_state(dir: &Path) -> Result<(Option<FileSinkState>, Option<Vec<u8>>), FilesError> {
    let path = dir.join(state::FILE);
    match state::read(dir) {
        // An empty snapshot is the initial state that `LaneFiles::open` writes, with no commit since.
        Ok(Some((state, snapshot))) => Ok((Some(state), Some(snapshot).filter(|s| !s.is_empty()))),
        Ok(None) => Ok((None, None)),
        Err(StateError::Io(source)) => Err(FilesError::Io { action: "cannot read", path, source }),
        Err(e @ StateError::Damaged(_)) => Err(FilesError::State { path, reason: e.to_string() }),
    }
}

fn encoder(level: i32) -> io::Result<Encoder<'static>> {
    let mut encoder = Encoder::new(level)?;
    // Frame checksums let readers detect a corrupted file.
    encoder.set_parameter(CParameter::ChecksumFlag(true))?;
    Ok(encoder)
}

/// Extracts the file number from a name such as `2026-11-23T06-00-00Z-000001.ndjson.zst`, with or without a suffix.
fn number_of(name: &str) -> Option<u64> {
    name.split_once(EXTENSION)?.0.rsplit('-').next()?.parse().ok()
}

pub(super) fn failed<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> FilesError + 'a {
    move |source| FilesError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
