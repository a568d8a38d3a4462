//! Makes a lane's checkpoint match its files after a crash, damage, or the restore of some or all of the directory.
//!
//! Recovery starts from the latest state whose open file is intact, and adds the events in all frames and Parquet
//! files that this state does not cover. Events that are in no file are then not in the checkpoint either, and are read
//! again from the broker.
//!
//! Only two things are deleted: the incomplete frame that a crash leaves, and a partial file whose bytes are all in the
//! completed file of the same name, or converted. Other unreadable bytes are kept in a file that ends in `.damaged`.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rangemap::RangeInclusiveSet;
use serde::Deserialize;

use super::audit_log;
use super::converted::ConvertedEvents;
use super::files::{EXTENSION, FilesError, PARTIAL, failed};
use super::state::{self, CurrentFile, FileSinkState, StateError};
use crate::checkpoint::{Checkpoint, Position};
use crate::compaction::{CompactionError, convert};
use crate::stored::manifest::ManifestGuard;
use crate::stored::{FileKind, StoredFile, inventory, listing};
use tidegate_api::damage;
use tidegate_audit::EventArrival;
use tidegate_common::sys::{files, quarantine, random};

/// Suffix of a damaged log that was set aside.
pub(super) const SET_ASIDE: &str = ".damaged";

type State = (FileSinkState, Checkpoint);

/// A partial or completed file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EventFile {
    number: u64,
    /// The name that the file has once it is completed.
    name: String,
    is_partial: bool,
    path: PathBuf,
}

/// The fields of a line that identify its event.
#[derive(Deserialize)]
struct Identity {
    gateway: Option<String>,
    run: Option<String>,
    lane: String,
    seq: Option<u64>,
    position: Option<String>,
}

impl Identity {
    /// Returns whether the line has a sequence number, but lacks its stream. A duplicate would not be detected.
    fn has_unknown_format(&self) -> bool {
        self.seq.is_some() && (self.gateway.is_none() || self.run.is_none())
    }
}

struct Recovery {
    state: FileSinkState,
    checkpoint: Checkpoint,
    /// Whether a crash explains all that was found so far.
    is_crash: bool,
}

/// Repairs `dir`, and returns the state that covers all files in it. The state's open file ends with its last commit.
pub fn recover(dir: &Path) -> Result<State, FilesError> {
    convert_restored_logs(dir)?;
    let mut found = list(dir)?;
    let parquet_files = listing::all_parquet_files(dir)?;
    let converted = logs_in(&parquet_files);
    let (mut recovery, next) = load(dir, &converted)?;
    // The number of the first log that the checkpoint does not cover completely.
    let mut expected = recovery.state.next.max(1) - u64::from(recovery.state.current.is_some());
    let numbers = found.iter().map(|file| file.number).chain(converted.last().map(|last| *last.end()));
    let next = numbers.map(|number| number.saturating_add(1)).fold(next.max(1), u64::max);
    // Two files with one number are from before and after a restore. The numbers then say nothing about gaps.
    let is_mixed = found.windows(2).any(|pair| pair[0].number == pair[1].number);
    found.retain(|file| file.is_partial || file.number >= expected);
    let mut first_unread = expected;
    for file in found.iter().map(Some).chain([None]) {
        // The converted logs before this file come first.
        let end = file.map_or(u64::MAX, |file| file.number);
        if first_unread < end && converted.overlaps(&(first_unread..=end - 1)) {
            let contiguous = converted.get(&expected).filter(|_| expected == first_unread && !is_mixed);
            let last_contiguous = contiguous.map(|logs| (end - 1).min(*logs.end()));
            recovery.add(ConvertedEvents::read(&parquet_files, &(first_unread..=end - 1), last_contiguous)?, dir);
            expected = last_contiguous.map_or(expected, |last| last + 1);
        }
        let Some(file) = file else { break };
        let is_contiguous = file.number == expected && !is_mixed;
        let is_whole = recovery.scan(file, is_contiguous)?;
        expected += u64::from(is_whole && is_contiguous);
        first_unread = first_unread.max(file.number.saturating_add(1));
    }
    let Recovery { mut state, checkpoint, is_crash } = recovery;
    if !is_crash || state.current.is_none() {
        state = FileSinkState { next, ..FileSinkState::default() };
        write_state(dir, state::BASE_FILE, &state, &checkpoint)?;
        for file in found.iter().filter(|file| file.is_partial && file.path.exists()) {
            let length = fs::metadata(&file.path).map_err(failed("cannot read", &file.path))?.len();
            let crc = crc_of(&file.path, length)?.ok_or_else(|| FilesError::Changed { dir: dir.to_owned() })?;
            inventory::close_log(dir, &file.path, &file.name, crc)?;
        }
    }
    write_state(dir, state::FILE, &state, &checkpoint)?;
    let named = File::open(dir.join(state::FILE)).ok().and_then(state::peek);
    if let Some(named) = named {
        audit_log::remove_all_but(dir, named.log.as_ref()).map_err(failed("cannot remove old logs in", dir))?;
    }
    let request = dir.join(state::CHECK_FILE);
    files::remove_if_exists(&request).map_err(failed("cannot remove", &request))?;
    Ok((state, checkpoint))
}

/// Converts each partial file that a backup has brought back after its conversion. It may lack its last frames, so no
/// reader may take it for the whole log.
fn convert_restored_logs(dir: &Path) -> Result<(), FilesError> {
    let mut partial_files = list(dir)?;
    partial_files.retain(|file| file.is_partial);
    if partial_files.is_empty() {
        return Ok(());
    }
    let converted = logs_in(&listing::all_parquet_files(dir)?);
    for file in partial_files.iter().filter(|file| converted.contains(&file.number)) {
        let Some(log) = StoredFile::find(dir, file.name.clone(), FileKind::OpenLog) else { continue };
        let mut reader = BufReader::new(File::open(&file.path).map_err(failed("cannot read", &file.path))?);
        let mut intact = 0;
        let is_torn = loop {
            match read_frame(&mut reader) {
                Ok(_) if intact == log.bytes => break true,
                Ok(_) => intact = reader.stream_position().map_err(failed("cannot read", &file.path))?,
                Err(error) => break error.kind() == io::ErrorKind::UnexpectedEof,
            }
        };
        if !is_torn {
            set_aside(file, intact)?;
        }
        if file.path.exists()
            && let Err(CompactionError::File(error)) = convert::convert_now(StoredFile { bytes: intact, ..log })
        {
            return Err(error.into());
        }
    }
    Ok(())
}

fn logs_in(parquet_files: &[StoredFile]) -> RangeInclusiveSet<u64> {
    parquet_files.iter().map(|file| file.logs.clone()).collect()
}

/// Returns the logs in the order in which they were written.
///
/// A backup that is laid over the directory brings back a partial file that has been completed since. That one is
/// removed, or set aside if it differs.
fn list(dir: &Path) -> Result<Vec<EventFile>, FilesError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("cannot list", dir))? {
        let path = entry.map_err(failed("cannot list", dir))?.path();
        let full_name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = full_name.strip_suffix(PARTIAL).unwrap_or(&full_name).to_owned();
        let number = name.strip_suffix(EXTENSION).and_then(|stem| stem.rsplit('-').next()?.parse().ok());
        let Some(number) = number else { continue };
        let file = EventFile { number, is_partial: name != full_name, name, path };
        let completed = dir.join(&file.name);
        if !file.is_partial || !completed.exists() {
            found.push(file);
            continue;
        }
        let length = fs::metadata(&file.path).map_err(failed("cannot read", &file.path))?.len();
        let crc = crc_of(&file.path, length)?;
        let is_copy = crc.is_some() && crc_of(&completed, length).is_ok_and(|completed_crc| completed_crc == crc);
        if is_copy {
            fs::remove_file(&file.path).map_err(failed("cannot remove", &file.path))?;
        } else {
            set_aside(&file, 0)?;
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Loads the latest state that matches the files. Also returns the lowest file number that no state has used.
fn load(dir: &Path, converted: &RangeInclusiveSet<u64>) -> Result<(Recovery, u64), FilesError> {
    let path = dir.join(state::FILE);
    let mut states = Vec::new();
    let mut is_crash = true;
    for (path, is_staged) in [(files::staged(&path), true), (path, false), (dir.join(state::BASE_FILE), false)] {
        match read_state(&path) {
            Ok(Some(state)) => states.push((state, is_staged)),
            _ if is_staged => {}
            Ok(None) => is_crash = false,
            Err(FilesError::State { reason: StateError::Damaged, .. }) => {
                damage::healed(
                    &path,
                    "the sink's state was damaged, and is rebuilt from its second copy and the files",
                );
                // The files may no longer have all that the audit has counted.
                quarantine::keep(&path, StateError::Damaged);
                if path.ends_with(state::FILE) {
                    audit_log::quarantine_all(dir).map_err(failed("cannot list", dir))?;
                }
                is_crash = false;
            }
            Err(e) => return Err(e),
        }
    }
    states.sort_by_key(|((state, _), _)| Reverse(state.progress()));
    let next = states.first().map_or(0, |((state, _), _)| state.next);
    for ((state, checkpoint), is_staged) in states {
        let Some(current) = &state.current else { return Ok((Recovery { state, checkpoint, is_crash }, next)) };
        let partial = dir.join(format!("{}{PARTIAL}", current.name));
        if is_intact(&partial, current)? || is_intact(&dir.join(&current.name), current)? {
            return Ok((Recovery { is_crash: is_crash && partial.exists(), state, checkpoint }, next));
        }
        if converted.contains(&state.next.saturating_sub(1)) {
            is_crash = false;
        } else if !is_staged {
            let text = "the open log was damaged or missing; the sink reads its lost events again from the broker or \
                        the gateways, and \"tidegate audit\" shows any that stay missing";
            damage::healed(&partial, text);
            if let Err(error) = write_state(dir, state::LOST_FILE, &state, &checkpoint) {
                tracing::warn!(%error, "cannot save which events are stored again; they may count twice in history");
            }
            is_crash = false;
        }
    }
    Ok((Recovery { state: FileSinkState::default(), checkpoint: Checkpoint::default(), is_crash: false }, next))
}

impl Recovery {
    fn add(&mut self, converted: ConvertedEvents, dir: &Path) {
        tracing::warn!(dir = %dir.display(), events = converted.count,
            "the sink's state did not cover these stored events; added them to the checkpoint");
        converted.add_to(&mut self.checkpoint);
        self.is_crash = false;
    }

    /// Adds the events of `file` that the state does not cover, and cuts off its unreadable end. Returns whether the
    /// file was completed and has lost nothing.
    ///
    /// `is_contiguous` means that all earlier events are stored. Only then may an event's position advance the
    /// checkpoint.
    fn scan(&mut self, file: &EventFile, is_contiguous: bool) -> Result<bool, FilesError> {
        let current = self.state.current.as_ref().filter(|current| current.name == file.name);
        let covered = current.map_or(0, |current| current.committed);
        let unreadable = failed("cannot read", &file.path);
        let mut reader = match File::open(&file.path) {
            Err(error) if files::is_bad_sector(&error) => return set_aside(file, 0).map(|()| false),
            opened => BufReader::new(opened.map_err(&unreadable)?),
        };
        let metadata = reader.get_ref().metadata().map_err(&unreadable)?;
        let is_redelivery = current.is_none() && file.number < self.state.next;
        let arrival = EventArrival { partition: u32::MAX, at_ms: metadata.mtime().saturating_mul(1000), is_redelivery };
        let mut intact = covered;
        let mut events = 0;
        let mut is_torn = true;
        reader.seek(SeekFrom::Start(covered)).map_err(&unreadable)?;
        while intact < metadata.len() {
            let Ok(frame) = read_frame(&mut reader).inspect_err(|e| is_torn = e.kind() == io::ErrorKind::UnexpectedEof)
            else {
                break;
            };
            if frame.iter().any(Identity::has_unknown_format) {
                return Err(FilesError::Format { path: file.path.clone() });
            }
            events += frame.len();
            frame.into_iter().for_each(|event| self.observe(event, arrival, is_contiguous));
            intact = reader.stream_position().map_err(&unreadable)?;
        }
        if events > 0 {
            tracing::warn!(file = %file.path.display(), events,
                "the sink's state did not cover these stored events; added them to the checkpoint");
        }
        self.is_crash &= file.is_partial && intact == covered && is_torn;
        if intact < metadata.len() && !self.is_crash {
            set_aside(file, intact)?;
        } else if intact == 0 {
            unlist(file)?;
            fs::remove_file(&file.path).map_err(failed("cannot remove", &file.path))?;
        } else if file.is_partial {
            truncate(&file.path, intact).map_err(failed("cannot truncate", &file.path))?;
        }
        Ok(!file.is_partial && intact > 0 && intact == metadata.len())
    }

    fn observe(&mut self, event: Identity, arrival: EventArrival, is_contiguous: bool) {
        if let Identity { gateway: Some(gateway), run: Some(run), lane, seq: Some(seq), .. } = &event {
            self.checkpoint.audit.observe(&format!("{gateway}.{run}.{lane}"), *seq, arrival);
        } else if let Some((partition, at)) = event.position.as_deref().and_then(Position::parse)
            && is_contiguous
        {
            self.checkpoint.without_stream += 1;
            self.checkpoint.through.insert(partition, at);
        }
    }
}

/// Reads the events of one zstd frame. Fails with `UnexpectedEof` if the frame is incomplete.
fn read_frame(file: &mut impl BufRead) -> io::Result<Vec<Identity>> {
    let lines = BufReader::new(zstd::Decoder::with_buffer(file)?.single_frame()).split(b'\n');
    lines.map(|line| serde_json::from_slice(&line?).map_err(io::Error::other)).collect()
}

/// Cuts a log to `length` bytes, and syncs it, because a process that was killed may not have synced its last frame.
///
/// The log keeps its modification time, which tells readers when its last event was stored.
fn truncate(path: &Path, length: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let written = file.metadata()?.modified()?;
    file.set_len(length)?;
    // Only the file's owner may do this, and the events matter more than their time.
    let _ = file.set_modified(written);
    file.sync_all()
}

/// Renames a damaged file so that readers do not match its name, and puts a copy of its `intact` bytes in its place.
fn set_aside(file: &EventFile, intact: u64) -> Result<(), FilesError> {
    let stem = file.name.strip_suffix(EXTENSION).unwrap_or_default();
    let aside = file.path.with_file_name(format!("{stem}-{}{SET_ASIDE}", random::hex16()));
    let copy = file.path.with_file_name("repair.new");
    let repair = || {
        files::remove_if_exists(&copy)?;
        let mut out = File::create_new(&copy)?;
        if intact > 0 {
            io::copy(&mut File::open(&file.path)?.take(intact), &mut out)?;
        }
        out.set_modified(fs::metadata(&file.path)?.modified()?)?;
        out.sync_all()?;
        fs::rename(&file.path, &aside)?;
        if intact > 0 { fs::rename(&copy, &file.path) } else { fs::remove_file(&copy) }
    };
    unlist(file)?;
    repair().map_err(failed("cannot repair", &file.path))?;
    tracing::warn!(file = %aside.display(), intact_bytes = intact,
        "set aside a damaged output file of the sink; any intact beginning stays under the old name");
    Ok(())
}

/// Takes a closed log off the manifest. Its lost events are stored again, so no copy of it may be put back.
fn unlist(file: &EventFile) -> Result<(), FilesError> {
    let log = file.path.parent().filter(|_| !file.is_partial).and_then(|dir| StoredFile::in_lane(dir, &file.name));
    let Some(log) = log else { return Ok(()) };
    Ok(ManifestGuard::lock(&log.dir)?.set(&log, None)?)
}

/// Returns whether the file at `path` begins with the committed bytes of `current`.
pub fn is_intact(path: &Path, current: &CurrentFile) -> Result<bool, FilesError> {
    Ok(crc_of(path, current.committed)? == Some(current.crc))
}

/// Returns the CRC-32 of the first `length` bytes of a file, or `None` if they are missing or unreadable.
fn crc_of(path: &Path, length: u64) -> Result<Option<u32>, FilesError> {
    let file = match File::open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound || files::is_bad_sector(&e) => return Ok(None),
        file => file.map_err(failed("cannot open", path))?,
    };
    let mut file = file.take(length);
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = file.read(&mut buffer) {
        crc.update(&buffer[..read]);
    }
    Ok((file.limit() == 0).then(|| crc.finalize()))
}

/// Reads a state file, or returns `None` if it does not exist.
pub fn read_state(path: &Path) -> Result<Option<State>, FilesError> {
    let invalid = |reason| FilesError::State { path: path.to_owned(), reason };
    let bytes = match fs::read(path) {
        Err(e) if files::is_bad_sector(&e) => return Err(invalid(StateError::Damaged)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(failed("cannot read", path))?,
    };
    let (mut state, mut checkpoint) = state::decode(&bytes).map_err(invalid)?;
    if let Some((extent, dir)) = state.log.take().zip(path.parent()) {
        let parts = audit_log::read(dir, &extent).map_err(failed("cannot read the log of", path))?;
        let parts = parts.ok_or(StateError::Damaged).map_err(invalid)?;
        checkpoint.audit.replace(&parts).map_err(|_| invalid(StateError::OtherVersion))?;
    }
    Ok(Some((state, checkpoint)))
}

/// Replaces a state file unless it is up to date, so that a lane also opens on a full disk.
pub fn write_state(dir: &Path, name: &str, state: &FileSinkState, checkpoint: &Checkpoint) -> Result<(), FilesError> {
    let path = dir.join(name);
    let bytes = state::encode(state, checkpoint);
    let is_equal = |(state, checkpoint): State| state::encode(&state, &checkpoint) == bytes;
    if read_state(&path).is_ok_and(|present| present.is_some_and(is_equal)) {
        return files::sync_dir(dir).map_err(failed("cannot sync directory", dir));
    }
    files::replace(&path, &bytes).map_err(failed("cannot replace", &path))
}
