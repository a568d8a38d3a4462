//! Reads a backup: checks it, or writes its files and topics. Every method blocks.
//!
//! Damage is no error here. It costs one file, or one piece of a topic or a log, and the [`Report`] names that.
//!
//! Architecture invariant: nothing here writes to a repository, so its server may go on meanwhile.

mod choice;
mod claims;
mod view;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Seek as _, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tokio::runtime::Handle;

use self::choice::ListedRepository;
pub use self::choice::{Choice, may_pass};
pub use self::claims::ClaimedPaths;
pub use self::view::{SnapshotView, short_id};
use self::view::{name_in, whole_path};
use crate::repository::{FileCopy, RepositoryError, Snapshot};
use crate::snapshot::{self, CONFIG_FILE};
use crate::{BackupError, history_copy, topics};
use tidegate_cloud_config::{CloudConfig, Pulsar};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::files;
use tidegate_store::stored::FileError;
use tidegate_topics::Cluster;

/// No restored file may be executed, or written by others.
const MODE_MAX: u32 = 0o644;

const HISTORY_PATH: &str = "history/history.db";
/// Under this name, history checks the copy, and reports a gap between it and the stored events.
const RESTORED_HISTORY: &str = "history.db.restored";

/// The snapshot that was chosen.
pub struct OpenBackup {
    view: SnapshotView,
    /// The repositories with the same or a later number, and last that of the snapshot.
    repositories: Vec<ListedRepository>,
    /// The names of all repositories in the place, except that of the snapshot.
    pub other_repositories: Vec<String>,
    report: RefCell<Report>,
}

/// The faults that were met so far.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Each says what is damaged, and what was used instead.
    pub damage: BTreeSet<String>,
    /// The files and pieces that cannot be read, by their paths in the snapshot.
    pub lost: BTreeSet<String>,
    /// The IDs of the repository's snapshots that cannot be restored whole. Only [`OpenBackup::verify`] looks for them.
    pub damaged_snapshots: BTreeSet<String>,
}

/// Gets the number of bytes that were just read. Its error ends the work.
pub type ProgressFn<'p> = &'p dyn Fn(u64) -> io::Result<()>;

struct ProgressWriter<'w> {
    out: &'w mut dyn Write,
    progress: ProgressFn<'w>,
}

impl OpenBackup {
    pub fn snapshot(&self) -> &SnapshotView {
        &self.view
    }

    /// Returns the intact snapshots of the chosen repository, oldest first.
    pub fn snapshots(&self) -> &[Snapshot] {
        self.repositories.last().map(|listed| listed.snapshots.intact.as_slice()).unwrap_or_default()
    }

    /// Opens each other snapshot of the chosen repository, and of those with the same or a later number.
    pub fn others(&self) -> impl Iterator<Item = Result<SnapshotView, BackupError>> {
        self.repositories.iter().rev().flat_map(move |listed| {
            let others = listed.snapshots.intact.iter().filter(move |other| other.id != self.view.snapshot.id);
            others.map(move |other| SnapshotView::open(&listed.repository, other))
        })
    }

    pub fn report(&self) -> Report {
        let mut report = self.report.borrow().clone();
        report.damage.extend(self.view.repository.damage().iter().map(ToString::to_string));
        report
    }

    /// Reads every object of the repository. `progress` gets the bytes that are done, and their total.
    pub fn verify(&self, progress: &dyn Fn(u64, u64)) -> Result<(), BackupError> {
        let repository = &self.view.repository;
        let objects = repository.objects()?;
        let total = objects.iter().map(|object| object.bytes).sum();
        let mut done = 0;
        for object in &objects {
            let damage = repository.check(object)?;
            self.report.borrow_mut().damage.extend(damage.map(|damage| damage.to_string()));
            done += object.bytes;
            progress(done, total);
        }
        let lost = repository.lost_files(&self.view.snapshot)?;
        self.report.borrow_mut().lost.extend(lost);
        let damaged = repository.damaged_snapshots()?;
        self.report.borrow_mut().damaged_snapshots.extend(damaged.into_iter().map(|snapshot| snapshot.id));
        self.ensure_not_overtaken()
    }

    /// Writes the configuration's files to `dir`, with `cloud.toml` under the name `main`. Returns their paths.
    /// Unless `is_resumed`, it fails if one is there with another content, and writes none.
    pub fn restore_config(&self, dir: &Path, main: &str, is_resumed: bool) -> Result<Vec<PathBuf>, BackupError> {
        let mut wanted = Vec::new();
        for (path, pieces) in &self.view.files {
            let Some(name) = name_in(snapshot::CONFIG, path) else { continue };
            let target = path_in(dir, if name == CONFIG_FILE { main } else { name })?;
            if !is_resumed && self.differs(&target, pieces) {
                return Err(BackupError::InUse { path: target });
            }
            wanted.push((path, target));
        }
        let mut written = Vec::new();
        for (path, target) in wanted {
            if self.restore_file(path, &target, &|_| Ok(()))? {
                written.push(target);
            }
        }
        Ok(written)
    }

    /// Writes the topics to a provisioned broker. The server reports the hole that a lost piece leaves.
    pub fn restore_topics(
        &self,
        pulsar: &Pulsar,
        runtime: &Handle,
        progress: ProgressFn<'_>,
    ) -> Result<(), BackupError> {
        let cluster = Cluster::of(pulsar)?;
        let read = |piece: &FileCopy| -> Result<Vec<u8>, BackupError> {
            let mut entries = Vec::new();
            if !self.read(piece, &mut entries, progress)? {
                self.note_loss(piece);
                entries.clear();
            }
            Ok(entries)
        };
        for (path, pieces) in &self.view.files {
            if let Some(topic) = snapshot::topic_of(path) {
                topics::restore(&cluster, runtime, &topic, pieces.iter().map(read))?;
            }
        }
        Ok(())
    }

    /// Returns the paths that [`Self::restore_data`] and the embedded broker write.
    pub fn claims(&self, config: &CloudConfig) -> ClaimedPaths {
        let targets = self.data_files().filter_map(|(path, _)| target_of(config, path));
        ClaimedPaths::new(targets.chain(config.is_embedded.then(|| config.broker.dir.clone())))
    }

    /// Writes all other files to the places that `config` names. A file for which it has no place is only read.
    pub fn restore_data(&self, config: &CloudConfig, progress: ProgressFn<'_>) -> Result<(), BackupError> {
        for (path, pieces) in self.data_files() {
            let Some(target) = target_of(config, path) else {
                for piece in pieces {
                    if !self.read(piece, &mut io::sink(), progress)? {
                        self.note_loss(piece);
                    }
                }
                continue;
            };
            // The name of a Parquet file stands for its content, so an earlier attempt's file is the right one.
            let is_parquet = target.extension().is_some_and(|extension| extension == "parquet");
            match fs::metadata(&target) {
                Ok(present) if is_parquet => progress(present.len()).map_err(RepositoryError::Output)?,
                _ => {
                    files::remove_if_exists(&target).map_err(FileError::at(&target))?;
                    self.restore_file(path, &target, progress)?;
                }
            }
        }
        self.ensure_not_overtaken()
    }

    fn data_files(&self) -> impl Iterator<Item = (&String, &Vec<FileCopy>)> {
        let is_data = |path: &str| name_in(snapshot::CONFIG, path).is_none() && snapshot::topic_of(path).is_none();
        self.view.files.iter().filter(move |(path, _)| is_data(path))
    }

    /// Returns whether `target` is known to have another content than `pieces`.
    fn differs(&self, target: &Path, pieces: &[FileCopy]) -> bool {
        let [copy] = pieces else { return target.exists() };
        let Ok(present) = files::read_regular(target, copy.bytes.saturating_add(1)) else { return false };
        self.view.repository.read_to_vec(copy).is_ok_and(|content| content != present)
    }

    /// Writes the file at `path` of the snapshot to `target`. Returns `false` if nothing of it can be read.
    fn restore_file(&self, path: &str, target: &Path, progress: ProgressFn<'_>) -> Result<bool, BackupError> {
        let pieces = self.view.files.get(path).map(Vec::as_slice).unwrap_or_default();
        let lost = self.write_file(pieces, target, progress)?;
        // An older state of a lane would not fit its other files. History catches up from the events.
        let may_be_older = path == HISTORY_PATH || name_in(snapshot::CONFIG, path).is_some();
        if !lost.is_empty() && may_be_older && self.restore_older(path, target, progress)? {
            return Ok(true);
        }
        for piece in &lost {
            self.note_loss(piece);
        }
        Ok(lost.len() < pieces.len())
    }

    /// Writes the newest intact copy that an older snapshot has of `path`. Returns `false` if there is none.
    fn restore_older(&self, path: &str, target: &Path, progress: ProgressFn<'_>) -> Result<bool, BackupError> {
        for older in self.snapshots().iter().rev().filter(|older| older.number < self.view.snapshot.number) {
            let view = match SnapshotView::open(&self.view.repository, older) {
                Ok(view) => view,
                Err(error) if may_pass(&error) => return Err(error),
                Err(_) => continue,
            };
            if let Some(pieces) = view.files.get(path)
                && self.write_file(pieces, target, progress)?.is_empty()
            {
                if path == HISTORY_PATH {
                    self.restore_older_periods(&view, target, progress)?;
                }
                let time = Timestamp::from_unix_ms(older.at_ms);
                let text = format!("{path} is damaged, so its older copy from the snapshot of {time} was used");
                self.report.borrow_mut().damage.insert(text);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the files that only the history of `older` lists, beside its `database`. History reports those that it lacks.
    fn restore_older_periods(
        &self,
        older: &SnapshotView,
        database: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<(), BackupError> {
        for (path, pieces) in older.files.iter().filter(|(path, _)| !self.view.files.contains_key(*path)) {
            if let Some(name) = path.strip_prefix(history_copy::PERIODS) {
                self.write_file(pieces, &database.with_file_name("periods").join(name), progress)?;
            }
        }
        Ok(())
    }

    /// Writes those of `pieces` that are intact, and returns the others. If none is intact, it creates no file.
    fn write_file<'p>(
        &self,
        pieces: &'p [FileCopy],
        target: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<Vec<&'p FileCopy>, BackupError> {
        let failed = |source: io::Error| BackupError::from(FileError { path: target.to_owned(), source });
        let mut file = create_staged(target).map_err(failed)?;
        let mut lost = Vec::new();
        for piece in pieces {
            let start = file.stream_position().map_err(failed)?;
            match self.read(piece, &mut file, progress) {
                Ok(true) => {}
                Ok(false) => {
                    lost.push(piece);
                    file.set_len(start).map_err(failed)?;
                    file.seek(io::SeekFrom::Start(start)).map_err(failed)?;
                }
                Err(BackupError::Repository(RepositoryError::Output(error))) => return Err(failed(error)),
                Err(error) => return Err(error),
            }
        }
        match pieces.last() {
            Some(last) if lost.len() < pieces.len() => install(&file, last, target).map_err(failed)?,
            _ => fs::remove_file(files::staged(target)).map_err(failed)?,
        }
        Ok(lost)
    }

    /// Returns `false` if `copy` is damaged. `out` may then have a part of it.
    fn read(&self, copy: &FileCopy, out: &mut dyn Write, progress: ProgressFn<'_>) -> Result<bool, BackupError> {
        match self.view.repository.read(copy, &mut ProgressWriter { out, progress }) {
            Ok(()) => Ok(true),
            Err(RepositoryError::Damaged { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn note_loss(&self, copy: &FileCopy) {
        self.report.borrow_mut().lost.insert(copy.path.clone());
    }

    /// Fails if files may only seem lost, because the backup was unmounted, or its server has deleted them as outdated.
    fn ensure_not_overtaken(&self) -> Result<(), BackupError> {
        let lost = &self.report.borrow().lost;
        if lost.is_empty() {
            return Ok(());
        }
        let repository = &self.view.repository;
        repository.ensure_present()?;
        let kept = repository.snapshots()?.intact;
        if kept.iter().any(|kept| kept.id == self.view.snapshot.id) {
            return Ok(());
        }
        let newest = repository.files(kept.last().ok_or(BackupError::Overtaken)?)?;
        let is_current = |path: &String| {
            let mut pieces = self.view.files.get(whole_path(path)).into_iter().flatten();
            let copies = pieces.find(|piece| piece.path == *path).zip(newest.get(path));
            copies.is_some_and(|(old, new)| old.bytes == new.bytes && old.modified_ms == new.modified_ms)
        };
        if lost.iter().all(is_current) { Ok(()) } else { Err(BackupError::Overtaken) }
    }
}

impl Write for ProgressWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        (self.progress)(written as u64)?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn target_of(config: &CloudConfig, path: &str) -> Option<PathBuf> {
    let target = snapshot::local_path(config, path)?;
    Some(if path == HISTORY_PATH { target.with_file_name(RESTORED_HISTORY) } else { target })
}

fn create_staged(target: &Path) -> io::Result<File> {
    let staged = files::staged(target);
    files::create_dir_durable(target.parent().unwrap_or(target))?;
    files::remove_if_exists(&staged)?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(&staged)
}

fn install(staged: &File, copy: &FileCopy, target: &Path) -> io::Result<()> {
    staged.set_permissions(Permissions::from_mode(copy.mode & MODE_MAX))?;
    // A sink's retention goes by this time.
    if let Some(modified_ms) = copy.modified_ms.and_then(|ms| u64::try_from(ms).ok()) {
        staged.set_modified(UNIX_EPOCH + Duration::from_millis(modified_ms))?;
    }
    staged.sync_all()?;
    files::install(target)
}

/// A stolen server may have written the backup, and root restores it.
fn path_in(dir: &Path, name: &str) -> Result<PathBuf, BackupError> {
    if name.is_empty() || !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(BackupError::UnsafeName { name: name.to_owned() });
    }
    Ok(dir.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_file_stays_in_its_directory() {
        assert_eq!(path_in(Path::new("/a"), "b/c").unwrap(), Path::new("/a/b/c"));
        for name in ["", "/b", "../b", "b/../../c"] {
            assert!(path_in(Path::new("/a"), name).is_err(), "{name}");
        }
    }
}
