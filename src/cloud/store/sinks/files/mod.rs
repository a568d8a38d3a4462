//! Writes events to logs of compressed NDJSON, with one directory per lane. `compaction` converts the closed ones.
//!
//! A log is a sequence of zstd frames, which `zstdcat` reads as one stream. Its name ends in `.partial` until it is
//! closed. A commit writes the new state to a temporary file, ends the frame, syncs the file, and then renames the
//! state. So a crash leaves no complete frame without its state, and an incomplete frame was never acknowledged to
//! Pulsar. [`recovery`] handles everything else that a start can find.
//!
//! A commit that changes nothing, such as a probe's, only proves that the disk takes writes. It writes the same bytes
//! over the state file, which costs two blocks of ext4 instead of eight.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use zstd::stream::raw::{CParameter, Encoder, InBuffer, Operation, OutBuffer};

use super::audit_log::AuditLog;
use super::recovery;
use super::state::{self, CurrentFile, FileSinkState, LogExtent, StateError};
use crate::checkpoint::Checkpoint;
use crate::retention;
use crate::stored::{self, FileError, inventory, listing};
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;

/// Suffix of a file that is still being written.
pub const PARTIAL: &str = ".partial";
/// Extension of a closed log.
pub const EXTENSION: &str = ".ndjson.zst";

/// Compressed size at which a log is closed. Every query reads the whole open log, which takes milliseconds.
const LOG_BYTES: u64 = 1 << 20;
/// The same limit for its lines, because a sender can choose data that compresses to almost nothing.
const LOG_LINE_BYTES: u64 = 16 << 20;
/// Size of the compressor's output buffer in bytes, as recommended by zstd.
const OUT_BYTES: usize = 128 << 10;
/// With fewer free blocks or inodes, only creating a file shows whether that still works.
const SPARE_MIN: u64 = 1024;

/// Error from reading or writing a lane's files. The lane must be reopened afterwards.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("another process writes to {}; stop it, or give this sink another directory", dir.display())]
    InUse { dir: PathBuf },
    #[error("file sink error: {action} {}: {source}; nothing is lost because the broker keeps the events until a retry \
         succeeds; {}", path.display(), stored::remedy(source))]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "cannot load {}: {reason}; run the version that wrote it, or remove it to rebuild it from the files",
        path.display()
    )]
    State { path: PathBuf, reason: StateError },
    #[error(
        "{} has events in an unsupported format, without the field gateway or run; move such files out of \
         the sink's directory", path.display()
    )]
    Format { path: PathBuf },
    #[error("files in {} were restored, removed or damaged while in use; checking them again", dir.display())]
    Changed { dir: PathBuf },
}

impl From<FileError> for FilesError {
    fn from(FileError { path, source }: FileError) -> Self {
        Self::Io { action: "cannot use", path, source }
    }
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
    /// Inode and modification time of the state file, as this process left it.
    state_stamp: Option<(u64, i64, i64)>,
    /// The content of the state file, or nothing before the first commit.
    saved_state: Vec<u8>,
    log: AuditLog,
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
    /// CRC-32 of those bytes.
    crc: crc32fast::Hasher,
    /// The size of the lines that this process has written to it.
    line_bytes: u64,
    rotate_at: Instant,
}

impl OpenFile {
    fn add(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.crc.update(bytes);
    }
}

impl LaneFiles {
    /// Opens the lane's directory under `config.dir`. Also returns the checkpoint that matches the files in it.
    pub fn open(config: &FilesSink, lane: &str, clock: &Clock) -> Result<(Self, Checkpoint), FilesError> {
        let dir = config.dir.join(lane);
        files::create_dir_durable(&dir).map_err(failed("cannot create directory", &dir))?;
        let (state, checkpoint) = recovery::recover(&dir)?;
        let encoder = encoder(super::COMPRESSION_LEVEL).map_err(failed("cannot set up compression for", &dir))?;
        let config = retention::with_small_files(config);
        let clock = clock.clone();
        let state_stamp = state_stamp(&dir);
        let out = Vec::with_capacity(OUT_BYTES);
        let log = AuditLog::default();
        let mut lane = Self {
            dir,
            config,
            clock,
            state,
            state_stamp,
            saved_state: Vec::new(),
            log,
            open: None,
            encoder,
            in_frame: false,
            out,
        };
        lane.open = lane.state.current.as_ref().map(|current| lane.reopen(current)).transpose()?;
        Ok((lane, checkpoint))
    }

    fn reopen(&self, current: &CurrentFile) -> Result<OpenFile, FilesError> {
        let path = self.partial(&current.name);
        let file = OpenOptions::new().append(true).open(&path).map_err(failed("cannot open", &path))?;
        // A file from the future is completed like an old one. Each start would otherwise give it its full time again.
        let age = self.clock.unix_ms().abs_diff(current.opened_ms);
        let rotate_at = Instant::now() + self.config.rotate_after.saturating_sub(Duration::from_millis(age));
        let crc = crc32fast::Hasher::new_with_initial(current.crc);
        Ok(OpenFile { file, path, length: current.committed, crc, line_bytes: 0, rotate_at })
    }

    /// Fails if somebody has replaced the state or the open file, as restoring a backup does, or has found damage.
    pub fn ensure_unchanged(&self) -> Result<(), FilesError> {
        let is_ours = |open: &OpenFile| {
            let both = fs::metadata(&open.path).ok().zip(open.file.metadata().ok());
            both.is_some_and(|(named, ours)| named.ino() == ours.ino() && named.len() == open.length)
        };
        let is_unchanged = state_stamp(&self.dir) == self.state_stamp
            && self.open.as_ref().is_none_or(is_ours)
            && !self.dir.join(state::CHECK_FILE).exists();
        if is_unchanged { Ok(()) } else { Err(FilesError::Changed { dir: self.dir.clone() }) }
    }

    /// Appends complete lines. They become durable with the next [`LaneFiles::commit`].
    pub fn write(&mut self, lines: &[u8]) -> Result<(), FilesError> {
        if lines.is_empty() {
            return Ok(());
        }
        if self.open.is_none() {
            self.start_file()?;
        }
        if let Some(open) = &mut self.open {
            open.line_bytes += lines.len() as u64;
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

    /// Syncs the written data to disk and saves `checkpoint` with it. Rotates the output file if it has reached its
    /// size or age limit.
    pub fn commit(&mut self, checkpoint: &Checkpoint) -> Result<FileCommit, FilesError> {
        let frame_end = self.end_frame()?;
        let bytes_max = self.config.rotate_bytes.min(LOG_BYTES).saturating_sub(frame_end.len() as u64);
        let is_full = |open: &OpenFile| open.length >= bytes_max || open.line_bytes >= LOG_LINE_BYTES;
        let is_last = self.open.as_ref().is_some_and(|open| is_full(open) || Instant::now() >= open.rotate_at);
        if is_last {
            // Followers have had time to read the earlier commits, and so recognize their events if they come again.
            self.ensure_intact()?;
        }
        let mut done = FileCommit::default();
        let committed = self.state.current.as_ref().map_or(0, |current| current.committed);
        if let (Some(open), Some(current)) = (&mut self.open, &mut self.state.current) {
            open.add(&frame_end);
            current.committed = open.length;
            current.crc = open.crc.clone().finalize();
            done.bytes = open.length - committed;
        }
        let path = self.dir.join(state::FILE);
        let log = self.log.append(&self.dir, &checkpoint.audit).map_err(failed("cannot write the log of", &path))?;
        let state = state::encode(&FileSinkState { log: log.clone(), ..self.state.clone() }, checkpoint);
        if state == self.saved_state && !is_last && has_spare_room(&self.dir) {
            overwrite(&path, &state).map_err(failed("cannot write", &path))?;
            self.state_stamp = state_stamp(&self.dir);
            return Ok(done);
        }
        files::stage(&path, &state).map_err(failed("cannot replace", &path))?;
        if let Some(OpenFile { file, path, .. }) = &mut self.open {
            file.write_all(&frame_end).map_err(failed("cannot write", path))?;
            // After a failed sync, the frame may be readable although it never reaches the disk.
            file.sync_data().inspect_err(|_| _ = file.set_len(committed)).map_err(failed("cannot sync", path))?;
        }
        files::install(&path).map_err(failed("cannot replace", &path))?;
        self.state_stamp = state_stamp(&self.dir);
        self.saved_state = state;
        self.log.remove_others(&self.dir).map_err(failed("cannot remove old logs in", &self.dir))?;
        if is_last {
            self.complete_file(checkpoint, log)?;
            done.rotated = true;
        }
        Ok(done)
    }

    /// Returns when the open output file reaches its age limit. The first commit after that time rotates it.
    pub fn rotate_at(&self) -> Option<Instant> {
        self.open.as_ref().map(|o| o.rotate_at)
    }

    /// Makes the next commit close the open log, if there is one.
    pub fn rotate_soon(&mut self) {
        if let Some(open) = &mut self.open {
            open.rotate_at = Instant::now();
        }
    }

    fn start_file(&mut self) -> Result<(), FilesError> {
        let now = self.clock.unix_ms();
        let name = file_name(now, self.state.next);
        let path = self.partial(&name);
        let file = OpenOptions::new().create_new(true).append(true).open(&path);
        let file = file.map_err(failed("cannot create", &path))?;
        files::sync_dir(&self.dir).map_err(failed("cannot sync directory", &self.dir))?;
        self.state.next += 1;
        self.state.current = Some(CurrentFile { name, committed: 0, crc: 0, opened_ms: now });
        let rotate_at = Instant::now() + self.config.rotate_after;
        self.open = Some(OpenFile { file, path, length: 0, crc: crc32fast::Hasher::new(), line_bytes: 0, rotate_at });
        Ok(())
    }

    fn ensure_intact(&self) -> Result<(), FilesError> {
        let (Some(open), Some(current)) = (&self.open, &self.state.current) else { return Ok(()) };
        if recovery::is_intact(&open.path, current)? {
            Ok(())
        } else {
            Err(FilesError::Changed { dir: self.dir.clone() })
        }
    }

    fn complete_file(&mut self, checkpoint: &Checkpoint, log: Option<LogExtent>) -> Result<(), FilesError> {
        // A closed log is not read again from the broker.
        self.ensure_intact()?;
        let (Some(open), Some(current)) = (self.open.take(), self.state.current.take()) else { return Ok(()) };
        // The base state comes first, because a closed log may be converted at once.
        recovery::write_state(&self.dir, state::BASE_FILE, &self.state, checkpoint)?;
        inventory::close_log(&self.dir, &open.path, &current.name, current.crc)?;
        // Each of the two states must be enough if the other one is damaged.
        let path = self.dir.join(state::FILE);
        let state = state::encode(&FileSinkState { log, ..self.state.clone() }, checkpoint);
        files::replace(&path, &state).map_err(failed("cannot replace", &path))?;
        self.state_stamp = state_stamp(&self.dir);
        self.saved_state = state;
        Ok(())
    }

    /// Returns the bytes that complete the frame, without writing them.
    fn end_frame(&mut self) -> Result<Vec<u8>, FilesError> {
        let mut end = Vec::new();
        while self.in_frame {
            let mut output = OutBuffer::around_pos(&mut self.out, 0);
            let left =
                self.encoder.finish(&mut output, false).map_err(failed("cannot compress events for", &self.dir))?;
            end.append(&mut self.out);
            self.in_frame = left > 0;
        }
        Ok(end)
    }

    fn write_output(&mut self) -> Result<(), FilesError> {
        if let Some(open) = &mut self.open {
            open.file.write_all(&self.out).map_err(failed("cannot write", &open.path))?;
            open.add(&self.out);
        }
        self.out.clear();
        Ok(())
    }

    fn partial(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{PARTIAL}"))
    }
}

/// Returns the name of the file with this `number`, begun at `now_ms`.
pub fn file_name(now_ms: i64, number: u64) -> String {
    format!("{}-{number:06}{EXTENSION}", listing::time_in_name(now_ms))
}

fn state_stamp(dir: &Path) -> Option<(u64, i64, i64)> {
    fs::metadata(dir.join(state::FILE)).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
}

/// A file system without a limit on inodes, such as Btrfs, reports a total of 0.
fn has_spare_room(dir: &Path) -> bool {
    rustix::fs::statvfs(dir)
        .is_ok_and(|disk| disk.f_bavail >= SPARE_MIN && (disk.f_files == 0 || disk.f_favail >= SPARE_MIN))
}

/// Writes and syncs `bytes`, which the file must already have. A write that ends halfway then changes nothing.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(path)?;
    file.write_all(bytes)?;
    file.sync_data()
}

fn encoder(level: i32) -> io::Result<Encoder<'static>> {
    let mut encoder = Encoder::new(level)?;
    // Frame checksums let readers detect a corrupted file.
    encoder.set_parameter(CParameter::ChecksumFlag(true))?;
    Ok(encoder)
}

pub(super) fn failed<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> FilesError + 'a {
    move |source| FilesError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
