//! Finds the snapshot to restore. Every function blocks.
//!
//! Each server has a repository of its own, whose number only the passphrase can give. So the last one is that of the
//! last server. But if an earlier one has a newer date, then the last server was only a copy, or a thief still writes.
//! Only the operator knows which.

use std::sync::Arc;

use super::view::{SnapshotView, short_id};
use super::{OpenBackup, Report};
use crate::BackupError;
use crate::repository::{Password, Place, Repository, RepositoryError, Snapshots};
use tidegate_common::event::Timestamp;

/// The default is the newest snapshot of the last server.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    pub repository: Option<String>,
    pub before_ms: Option<i64>,
}

pub(super) struct ListedRepository {
    pub repository: Arc<Repository>,
    pub snapshots: Snapshots,
}

struct Candidate {
    name: String,
    listed: Result<ListedRepository, RepositoryError>,
}

impl OpenBackup {
    /// Opens the newest readable snapshot that fits `choice`. The report names whatever was passed over.
    pub fn open(place: &Place, passphrase: &str, choice: &Choice) -> Result<Self, BackupError> {
        let names = place.repositories()?;
        let mut candidates: Vec<_> = names.iter().map(|name| Candidate::open(place, passphrase, name)).collect();
        if choice.repository.is_none() && choice.before_ms.is_none() {
            ensure_unambiguous(&candidates)?;
        }

        let mut report = Report::default();
        let mut repositories = Vec::new();
        let mut first_error = None;
        while let Some(Candidate { name, listed }) = candidates.pop() {
            if choice.repository.as_ref().is_some_and(|wanted| *wanted != name) {
                repositories.extend(listed.ok());
                continue;
            }
            let found = listed.map_err(BackupError::from).and_then(|listed| {
                let found = newest_readable(&listed, choice.before_ms, &mut report);
                repositories.push(listed);
                found
            });
            match found {
                Ok(Some(view)) => {
                    // A thief chooses the order of the repositories with one password, so each may have later orders.
                    let password = Password::derive(passphrase, &name);
                    for sibling in candidates.into_iter().filter(|other| other.name.starts_with(password.repository()))
                    {
                        if let Ok(listed) = sibling.listed {
                            repositories.insert(0, listed);
                        }
                    }
                    let other_repositories = names.into_iter().filter(|other| *other != name).collect();
                    return Ok(Self { view, repositories, other_repositories, report: report.into() });
                }
                Ok(None) => {}
                Err(error) if may_pass(&error) => return Err(error),
                Err(error) => {
                    report.damage.insert(format!("the later repository {name} was not used: {error}"));
                    first_error.get_or_insert(error);
                }
            }
        }
        Err(match (first_error, &choice.repository) {
            (Some(error), _) => error,
            _ if choice.before_ms.is_some() && !names.is_empty() => BackupError::NoSnapshot,
            (None, Some(name)) => BackupError::Empty { place: format!("{place}/{name}") },
            (None, None) if place.has_old_format()? => BackupError::Version,
            (None, None) if place.is_repository()? => BackupError::SingleRepository { place: place.to_string() },
            (None, None) => BackupError::Empty { place: place.to_string() },
        })
    }
}

impl Candidate {
    fn open(place: &Place, passphrase: &str, name: &str) -> Self {
        let password = Password::derive(passphrase, name);
        let listed = Repository::open_read_only(place, name, &password).and_then(|repository| {
            let snapshots = repository.snapshots()?;
            Ok(ListedRepository { repository: Arc::new(repository), snapshots })
        });
        Self { name: name.to_owned(), listed }
    }

    fn newest_ms(&self) -> Option<i64> {
        Some(self.listed.as_ref().ok()?.snapshots.intact.last()?.at_ms)
    }
}

/// Fails unless the last of `candidates` that has a snapshot also has the newest date.
fn ensure_unambiguous(candidates: &[Candidate]) -> Result<(), BackupError> {
    let dated: Vec<_> = candidates.iter().filter_map(|found| Some((found.newest_ms()?, &found.name))).collect();
    let describe = |(at_ms, name): &(i64, &String)| format!("{name} (until {})", Timestamp::from_unix_ms(*at_ms));
    match dated.last().zip(dated.iter().max()) {
        Some((last, newest)) if newest.0 > last.0 => {
            Err(BackupError::TwoServers { earlier: describe(newest), later: describe(last) })
        }
        _ => Ok(()),
    }
}

/// Fails if there are snapshots that fit, but none can be read.
fn newest_readable(
    listed: &ListedRepository,
    before_ms: Option<i64>,
    report: &mut Report,
) -> Result<Option<SnapshotView>, BackupError> {
    let mut last_error = None;
    for id in &listed.snapshots.damaged {
        let what = format!("the snapshot {}", short_id(id));
        report.damage.insert(format!("{what} is damaged, and may be newer than the one that was used"));
        last_error = Some(BackupError::from(RepositoryError::Damaged { what }));
    }
    let newest_first = listed.snapshots.intact.iter().rev();
    for snapshot in newest_first.filter(|snapshot| before_ms.is_none_or(|before_ms| snapshot.at_ms < before_ms)) {
        match SnapshotView::open(&listed.repository, snapshot) {
            Ok(view) => return Ok(Some(view)),
            Err(error) if may_pass(&error) => return Err(error),
            Err(error) => {
                let id = short_id(&snapshot.id);
                let time = Timestamp::from_unix_ms(snapshot.at_ms);
                report.damage.insert(format!("the newer snapshot {id} from {time} was not used: {error}"));
                last_error = Some(error);
            }
        }
    }
    last_error.map_or(Ok(None), Err)
}

/// Returns whether another attempt may succeed. Nothing counts as damaged then.
pub fn may_pass(error: &BackupError) -> bool {
    matches!(error, BackupError::Repository(RepositoryError::File(_) | RepositoryError::Bucket(_)))
}
