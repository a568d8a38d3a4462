//! Finds the repository that only this server writes, and decides which snapshots stay in it. Every function blocks.
//!
//! Before each snapshot, the server saves that snapshot's number and a random note. A snapshot with a higher number or
//! another note is then that of a clone, or of this machine before it was set back.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::BackupError;
use super::draft::{Draft, Parent};
use super::repository::{Password, Place, Repository, RepositoryError, Snapshot};
use super::snapshot;
use tidegate_api::damage;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::random;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_store::stored::FileError;

const STATE_FILE: &str = "backup";
const STATE_FORMAT: StateFormat = StateFormat::new("backup", 2, 64 << 10);

/// Number of days of which a snapshot is kept, because a backup also copies mistakes.
const DAILY_KEPT: usize = 7;
/// Number of newest snapshots that are kept. The second stands in if the first is damaged.
const NEWEST_KEPT: usize = 2;
const DAY_MS: u64 = 86_400_000;

/// Time between two prunes. The data of a deleted snapshot stays at least this long, for a restore that reads it.
const PRUNE_INTERVAL_MS: u64 = 6 * 3_600_000;

pub struct Writer {
    pub repository: Repository,
    pub place: Place,
    state: WriterState,
    state_path: PathBuf,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
}

#[derive(Default, Serialize, Deserialize)]
struct WriterState {
    place: String,
    repository: String,
    /// The number and the note of the last snapshot that this server has begun.
    number: u64,
    note: String,
    pruned_ms: i64,
}

/// Opens the repository that the server of `config` writes.
pub fn own_repository(config: &CloudConfig) -> Result<Repository, BackupError> {
    let place = Place::open(&config.backup)?;
    let password = read_password(config)?;
    let name = match read_state(config, &password) {
        Some(state) => state.repository,
        None => siblings(&place, &password)?.pop().unwrap_or_else(|| password.repository().to_owned()),
    };
    Ok(Repository::open(&place, &name, &password)?)
}

/// Fails if a clone, or this server before it was set back, has written the newest snapshot of `repository`.
pub fn ensure_own_snapshots(config: &CloudConfig, repository: &Repository) -> Result<(), BackupError> {
    let Some(state) = read_state(config, &read_password(config)?) else { return Ok(()) };
    state.ensure_own(&repository.snapshots()?.intact)
}

/// Leaves this server's repository as it is, and creates another one with the same password. No round may be running.
pub fn start_next_repository(config: &CloudConfig) -> Result<(), BackupError> {
    let place = Place::open(&config.backup)?;
    let password = read_password(config)?;
    let name = next_name(&siblings(&place, &password)?, &password);
    Repository::create(&place, &name, &password)?;
    let state = WriterState { place: place.to_string(), ..WriterState::new(name) };
    let path = config.cloud.data_dir.join(STATE_FILE);
    Ok(STATE_FORMAT.write(&path, &state).map_err(FileError::at(&path))?)
}

impl Writer {
    /// Opens this server's repository, or creates it.
    pub fn open(config: &CloudConfig) -> Result<Self, BackupError> {
        let place = Place::open(&config.backup)?;
        let password = read_password(config)?;
        let state_path = config.cloud.data_dir.join(STATE_FILE);
        let names = siblings(&place, &password)?;
        let saved = read_state(config, &password);
        if saved.as_ref().is_some_and(|saved| saved.place == place.to_string()) && place.repositories()?.is_empty() {
            return Err(BackupError::Emptied { place: place.to_string(), state: state_path });
        }
        let mut state = match saved {
            Some(saved) if names.contains(&saved.repository) => saved,
            Some(_) => WriterState::new(next_name(&names, &password)),
            // Without its state, the server takes the last repository as it is. A round notices if that has more.
            None => {
                let name = names.last().map_or(password.repository(), String::as_str);
                WriterState { number: u64::MAX, ..WriterState::new(name.to_owned()) }
            }
        };
        let repository = match Repository::create(&place, &state.repository, &password) {
            Err(error @ RepositoryError::Damaged { .. }) => {
                tracing::warn!(%error, "the backup's repository cannot be opened; starting a new one beside it");
                state = WriterState::new(next_name(&names, &password));
                Repository::create(&place, &state.repository, &password)?
            }
            repository => repository?,
        };
        Ok(Self { repository, place, state, state_path, snapshots: Vec::new() })
    }

    pub fn other_repositories(&self) -> Result<Vec<String>, BackupError> {
        let mut names = self.place.repositories()?;
        names.retain(|name| name != self.repository.name());
        Ok(names)
    }

    /// Lists the snapshots, and fails if this server has not written the newest.
    pub fn ensure_own(&mut self) -> Result<(), BackupError> {
        self.snapshots = self.repository.snapshots()?.intact;
        self.state.ensure_own(&self.snapshots)
    }

    /// Mends the damage that reading has met, or that a listing shows.
    pub fn repair(&self) -> Result<(), BackupError> {
        for found in self.repository.repair()? {
            damage::healed(format!("{}/{}/{}", self.place, self.repository.name(), found.object), found.to_string());
        }
        Ok(())
    }

    /// Reads the newest snapshot. If that is beyond repair, everything counts as new.
    pub fn read_parent(&self) -> Result<Parent, BackupError> {
        let Some(newest) = self.snapshots.last() else { return Ok(Parent::default()) };
        let read = || -> Result<Parent, BackupError> {
            let mut parent = Parent { files: self.repository.files(newest)?, ..Parent::default() };
            if let Some(file) = parent.intact_file(snapshot::DESCRIPTION) {
                let content = self.repository.read_to_vec(file)?;
                parent.description = snapshot::FORMAT.decode_json(&content).map_err(|_| BackupError::Version)?;
            }
            Ok(parent)
        };
        match read() {
            Err(BackupError::Repository(RepositoryError::Damaged { .. })) => Ok(Parent::default()),
            parent => parent,
        }
    }

    /// Writes a snapshot, and deletes those that are no longer kept.
    pub fn write(&mut self, mut draft: Draft<'_>) -> Result<(), BackupError> {
        self.ensure_own()?;
        let at_ms = draft.description.at_ms;
        self.state.number = self.snapshots.last().map_or(0, |newest| newest.number) + 1;
        self.state.note = random::hex16();
        if self.state.pruned_ms == 0 {
            self.state.pruned_ms = at_ms;
        }
        self.save()?;
        draft.description.number = self.state.number;
        self.snapshots.push(self.repository.write(at_ms, &self.state.note, &draft.into_entries())?);

        let kept = kept_indexes(&self.snapshots.iter().map(|snapshot| snapshot.at_ms).collect::<Vec<_>>());
        let dropped = self.snapshots.iter().enumerate().filter(|(index, _)| !kept.contains(index));
        self.forget(&dropped.map(|(_, snapshot)| snapshot.clone()).collect::<Vec<_>>())?;
        if at_ms.abs_diff(self.state.pruned_ms) >= PRUNE_INTERVAL_MS {
            self.repository.prune()?;
            self.state.pruned_ms = at_ms;
            self.save()?;
        }
        Ok(())
    }

    /// Deletes the oldest snapshot, unless it is the only one.
    pub fn forget_oldest(&self) -> Result<(), BackupError> {
        if let [oldest, _, ..] = &self.snapshots[..] {
            tracing::warn!(at_ms = oldest.at_ms, "the backup's place is full; deleting its oldest snapshot");
            self.forget(std::slice::from_ref(oldest))?;
        }
        Ok(())
    }

    fn forget(&self, snapshots: &[Snapshot]) -> Result<(), BackupError> {
        self.repository.forget(snapshots)?;
        for snapshot in snapshots {
            damage::clear(self.repository.path_of(&self.place.to_string(), snapshot));
        }
        Ok(())
    }

    fn save(&mut self) -> Result<(), BackupError> {
        self.state.place = self.place.to_string();
        Ok(STATE_FORMAT.write(&self.state_path, &self.state).map_err(FileError::at(&self.state_path))?)
    }
}

impl WriterState {
    fn new(repository: String) -> Self {
        Self { repository, ..Self::default() }
    }

    fn ensure_own(&self, snapshots: &[Snapshot]) -> Result<(), BackupError> {
        match snapshots.last() {
            Some(newest) if newest.number >= self.number && newest.note != self.note => {
                Err(BackupError::WentBack { what: "its snapshots".to_owned() })
            }
            _ => Ok(()),
        }
    }
}

fn read_password(config: &CloudConfig) -> Result<Password, RepositoryError> {
    Password::read(&config.backup.password_file.clone().unwrap_or_default())
}

/// Returns `None` if the state is lost, or is from before the password has changed.
fn read_state(config: &CloudConfig, password: &Password) -> Option<WriterState> {
    let saved: WriterState = STATE_FORMAT.read(&config.cloud.data_dir.join(STATE_FILE)).ok()??;
    saved.repository.starts_with(password.repository()).then_some(saved)
}

/// Returns the repositories that `password` opens, oldest first.
fn siblings(place: &Place, password: &Password) -> Result<Vec<String>, RepositoryError> {
    let mut names = place.repositories()?;
    names.retain(|name| name.starts_with(password.repository()));
    Ok(names)
}

/// Returns a name that sorts after all `siblings`.
fn next_name(siblings: &[String], password: &Password) -> String {
    let Some(last) = siblings.last() else { return password.repository().to_owned() };
    let count = last.split_once('.').and_then(|(_, rest)| rest.split('-').next()?.parse::<u16>().ok());
    format!("{}.{:05}-{}", password.repository(), count.unwrap_or(0).saturating_add(1), random::hex16())
}

/// Returns which snapshots stay, given their times in the order of writing.
///
/// The daily ones are counted instead of expired, so a jump of the clock in either direction costs only one of them.
fn kept_indexes(times_ms: &[i64]) -> Vec<usize> {
    let first_newest = times_ms.len().saturating_sub(NEWEST_KEPT);
    let mut kept: Vec<usize> = Vec::new();
    for (index, at_ms) in times_ms[..first_newest].iter().enumerate() {
        if kept.last().is_none_or(|last| at_ms.abs_diff(times_ms[*last]) >= DAY_MS) {
            kept.push(index);
        }
    }
    kept.drain(..kept.len().saturating_sub(DAILY_KEPT));
    kept.extend(first_newest..times_ms.len());
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    /// Writes a snapshot at each of `hours`, and returns the hours of those that stay.
    fn kept_after(hours: impl Iterator<Item = i64>) -> Vec<i64> {
        let mut times_ms = Vec::new();
        for hour in hours {
            times_ms.push(hour * 3_600_000);
            times_ms = kept_indexes(&times_ms).into_iter().map(|index| times_ms[index]).collect();
        }
        times_ms.into_iter().map(|at_ms| at_ms / 3_600_000).collect()
    }

    #[test]
    fn seven_daily_snapshots_stay_whatever_the_clock_does() {
        assert_eq!(kept_after(0..200), [48, 72, 96, 120, 144, 168, 192, 198, 199]);
        assert_eq!(kept_after((0..200).chain(9000..9010)), [72, 96, 120, 144, 168, 192, 9000, 9008, 9009]);
        assert_eq!(kept_after((9000..9010).chain(0..200)), kept_after(0..200));
    }

    #[test]
    fn state_matches_its_sample() {
        Sample::named("backup-state.json").check_state_file::<WriterState>(STATE_FORMAT, Unknown::FieldsIgnored);
    }
}
