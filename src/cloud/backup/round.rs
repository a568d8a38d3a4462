//! Brings the backup up to date. Every method blocks.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::capture::{self, CapturedFile};
use super::keys::PublicKey;
use super::pieces::PieceWriter;
use super::snapshot::{self, Content, FileCopy, Files, Snapshot, number_of};
use super::store::Store;
use super::{BackupError, topics};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{random, retention_clock};
use tidegate_store::stored::{FileError, listing};

const STATE_FILE: &str = "backup";
const STATE_FORMAT: StateFormat = StateFormat::new("backup", 1, 1 << 30);
pub const SNAPSHOT_FORMAT: StateFormat = StateFormat::new("backup-snapshot", 1, 1 << 30);

/// Time after which a round copies no further file of events, so that the fleet's changes never wait for long.
const FILES_TIME_MAX: Duration = Duration::from_secs(20);

/// Maximum number of objects that one round deletes.
const DELETIONS_MAX: usize = 200;

/// Number of objects for which one round checks that they still exist.
const CHECKS_MAX: usize = 20;

pub enum Progress {
    Complete,
    /// Files of events are left for the next round.
    Behind,
}

/// The server's own record of its backup.
#[derive(Serialize, Deserialize)]
pub struct BackupState {
    place: String,
    /// The part of the objects' names that tells this server from a restored one.
    writer: String,
    snapshot: Snapshot,
    /// The snapshot before it, which `latest` still names if the round was interrupted.
    previous: Option<String>,
}

pub struct Rounds {
    config: CloudConfig,
    clock: Clock,
    runtime: Handle,
    stopping: CancellationToken,
    state: Option<BackupState>,
    /// The last object that was checked, or empty.
    checked: String,
}

/// The files of one round.
struct FileRound<'r, 'w> {
    before: &'r Content,
    content: &'r mut Content,
    writer: &'r mut PieceWriter<'w>,
    deadline: Instant,
    stopping: &'r CancellationToken,
}

impl BackupState {
    /// Returns the state of a server that continues the backup in `place` after `snapshot`.
    pub fn new(place: String, snapshot: Snapshot) -> Self {
        Self { place, writer: random::hex16(), snapshot, previous: None }
    }

    pub fn save(&self, data_dir: &Path) -> Result<(), FileError> {
        let path = data_dir.join(STATE_FILE);
        STATE_FORMAT.write_private(&path, self).map_err(FileError::at(&path))
    }
}

impl Rounds {
    pub fn new(config: CloudConfig, clock: Clock, runtime: Handle, stopping: CancellationToken) -> Self {
        Self { config, clock, runtime, stopping, state: None, checked: String::new() }
    }

    /// Writes nothing if nothing has changed.
    pub fn run(&mut self) -> Result<Progress, BackupError> {
        let store = Store::open(&self.config.backup)?;
        // After an error, the next round continues from the file.
        let known = self.state.take();
        let mut state = known.unwrap_or_else(|| self.load_state(&store));
        self.take_over(&store, &mut state)?;
        let at_ms = self.clock.unix_ms();
        let public_key = self.config.backup.public_key.clone().unwrap_or_default();
        let key = PublicKey::parse(&public_key)?;
        let mut writer = PieceWriter::new(&store, key, &state.writer, number_of(&state.snapshot.name));
        let lost = self.find_lost(&store, &state.snapshot)?;
        let mut before = Some(state.snapshot.content.clone())
            .filter(|before| before.public_key == public_key)
            .unwrap_or(Content { public_key, ..Content::default() });
        before.forget(&lost);
        let content = self.copy(&before, &mut writer)?;

        if content != state.snapshot.content || !lost.is_empty() {
            let next = state.snapshot.successor(writer.next_name(), at_ms, content, &writer.written);
            // Compressing into memory cannot fail.
            writer.write(&zstd::bulk::compress(&SNAPSHOT_FORMAT.encode_json(&next), 0).unwrap_or_default())?;
            state.previous = Some(std::mem::replace(&mut state.snapshot, next).name).filter(|name| !name.is_empty());
            state.save(&self.config.cloud.data_dir)?;
            store.set_latest(&state.snapshot.name)?;
        }
        delete_garbage(&store, &mut state.snapshot)?;
        let is_complete = state.snapshot.content.unfinished.is_empty();
        self.state = Some(state);
        Ok(if is_complete { Progress::Complete } else { Progress::Behind })
    }

    /// Checks the next few objects, and returns those that are gone.
    fn find_lost(&mut self, store: &Store, snapshot: &Snapshot) -> Result<BTreeSet<String>, BackupError> {
        let names = snapshot.content.objects().chain([&snapshot.name]);
        let unchecked: BTreeSet<&String> = names.filter(|name| **name > self.checked).collect();
        let mut lost = BTreeSet::new();
        for name in unchecked.iter().take(CHECKS_MAX) {
            if !store.has(name)? {
                tracing::warn!(object = name.as_str(), "an object of the backup is gone; copying its content again");
                lost.insert((*name).clone());
            }
        }
        self.checked = unchecked.into_iter().nth(CHECKS_MAX - 1).cloned().unwrap_or_default();
        Ok(lost)
    }

    fn state_path(&self) -> PathBuf {
        self.config.cloud.data_dir.join(STATE_FILE)
    }

    fn load_state(&self, store: &Store) -> BackupState {
        let saved: Option<BackupState> = STATE_FORMAT.load(&self.state_path());
        // The operator may have moved the backup, or named an empty place.
        let is_moved = |saved: &BackupState| saved.place != store.place && matches!(store.latest(), Ok(None));
        let saved = saved.filter(|saved| !is_moved(saved));
        saved.unwrap_or_else(|| BackupState::new(store.place.clone(), Snapshot::default()))
    }

    /// Fails unless the store has this server's last snapshot.
    fn take_over(&self, store: &Store, state: &mut BackupState) -> Result<(), BackupError> {
        let place = store.place.clone();
        let latest = store.latest()?;
        if latest.as_deref().unwrap_or_default() == state.snapshot.name {
            state.place = place;
            return Ok(());
        }
        if latest == state.previous && store.get(&state.snapshot.name)?.is_some() {
            return store.set_latest(&state.snapshot.name);
        }
        Err(match latest {
            None => BackupError::Emptied { place, state: self.state_path() },
            Some(_) => BackupError::Foreign { place },
        })
    }

    fn copy(&self, before: &Content, writer: &mut PieceWriter<'_>) -> Result<Content, BackupError> {
        let config = &self.config;
        let topics = topics::copy_all(&config.pulsar, &self.runtime, &before.topics, writer)?;
        let last_shard = topics::last_shard(&config.pulsar)?;
        let mut content = Content { public_key: before.public_key.clone(), topics, last_shard, ..Content::default() };
        let deadline = Instant::now() + FILES_TIME_MAX;
        let mut round = FileRound { before, content: &mut content, writer, deadline, stopping: &self.stopping };
        if let Some(file) = &config.file {
            let captured = capture::config(file)?;
            round.content.left_out = captured.left_out;
            round.copy_section(snapshot::CONFIG, captured.files)?;
        }
        let data = capture::small_files(&config.cloud.data_dir, &["erasures-", retention_clock::FILE])?;
        round.copy_section(snapshot::DATA, data)?;
        // Alerts remember how far they have read the events, so they must not be newer than those.
        if let Some(dir) = config.history_dir() {
            round.copy_section(snapshot::ALERTS, capture::small_files(&dir, &["alerts.json"])?)?;
        }
        for sink in &config.sinks {
            let Some(sink_dir) = sink.dir() else { continue };
            for dir in listing::lanes(sink_dir)? {
                let lane = dir.file_name().unwrap_or_default().display();
                round.copy_lane(&format!("{}{}/{lane}", snapshot::SINKS, sink.name()), &dir)?;
            }
        }
        Ok(content)
    }
}

impl FileRound<'_, '_> {
    /// Starts again whenever compaction has replaced a file. The files that are copied by then count.
    fn copy_lane(&mut self, section: &str, dir: &Path) -> Result<(), BackupError> {
        for _ in 0..listing::ATTEMPTS_MAX {
            let copied = match capture::lane(dir) {
                Ok(Some(files)) => self.copy_section(section, files),
                Ok(None) => return Ok(()),
                Err(error) => Err(error.into()),
            };
            if !matches!(&copied, Err(BackupError::File(error)) if error.is_gone() && error.path.starts_with(dir)) {
                return copied;
            }
        }
        self.postpone(section);
        Ok(())
    }

    fn copy_section(&mut self, section: &str, files: Vec<CapturedFile>) -> Result<(), BackupError> {
        let mut copies = Files::new();
        for file in files {
            let copy = match self.known_copy(section, &file) {
                Some(known) => known.clone(),
                None if file.content.is_none() && (Instant::now() > self.deadline || self.stopping.is_cancelled()) => {
                    self.postpone(section);
                    return Ok(());
                }
                None => self.copy_file(section, &file)?,
            };
            copies.insert(file.name, copy);
        }
        self.content.unfinished.remove(section);
        self.content.sections.insert(section.to_owned(), copies);
        Ok(())
    }

    fn known_copy(&self, section: &str, file: &CapturedFile) -> Option<&FileCopy> {
        let known = [&self.before.sections, &self.before.unfinished, &self.content.unfinished];
        let copies = known.into_iter().filter_map(|sections| sections.get(section)?.get(&file.name));
        copies.into_iter().find(|copy| copy.version == file.version)
    }

    fn copy_file(&mut self, section: &str, file: &CapturedFile) -> Result<FileCopy, BackupError> {
        let CapturedFile { name, path, version, content } = file;
        let pieces = match content {
            Some(content) => self.writer.write_all(&content[..], version.bytes, path)?,
            None => self.writer.write_all(File::open(path).map_err(FileError::at(path))?, version.bytes, path)?,
        };
        let copy = FileCopy { version: version.clone(), pieces };
        self.content.unfinished.entry(section.to_owned()).or_default().insert(name.clone(), copy.clone());
        Ok(copy)
    }

    /// Keeps the section as it was, and what has been copied for its next state.
    fn postpone(&mut self, section: &str) {
        if let Some(files) = self.before.sections.get(section) {
            self.content.sections.insert(section.to_owned(), files.clone());
        }
        let unfinished = self.content.unfinished.entry(section.to_owned()).or_default();
        for (name, copy) in self.before.unfinished.get(section).into_iter().flatten() {
            unfinished.entry(name.clone()).or_insert_with(|| copy.clone());
        }
    }
}

/// Deleting an object twice does no harm, so the shorter list is saved only with the next snapshot.
fn delete_garbage(store: &Store, snapshot: &mut Snapshot) -> Result<(), BackupError> {
    let mut deletions = 0;
    for garbage in std::mem::take(&mut snapshot.garbage) {
        if deletions < DELETIONS_MAX && snapshot.may_delete(&garbage) {
            store.delete(&garbage.name)?;
            deletions += 1;
        } else {
            snapshot.garbage.push(garbage);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn state_matches_its_sample() {
        Sample::named("backup-state.json").check_state_file::<BackupState>(STATE_FORMAT, Unknown::FieldsIgnored);
    }
}
