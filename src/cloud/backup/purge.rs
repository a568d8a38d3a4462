//! Deletes for good what a bucket with versions only hides, because erased events would otherwise stay there.
//!
//! The versions of a file that still exists are left alone, since one of them may be the copy that somebody has
//! overwritten. All ages go by the bucket's clock, whose present is the newest version in the listing.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::repository::Place;
use tidegate_store::sinks::s3::ObjectVersion;

const DAY_MS: i64 = 86_400_000;

/// How long a deleted file can be brought back, because somebody else may have deleted it by mistake.
const GRACE_MS: i64 = 7 * DAY_MS;

/// A deleted file that stays longer is reported. This leaves time for a lifecycle rule of 30 days.
const OVERDUE_DAYS: i64 = 35;

/// Time between two listings.
const INTERVAL: Duration = Duration::from_hours(6);

/// Time after which a round deletes no more, so that the fleet's changes never wait for long.
const ROUND_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Purger {
    listed_at: Option<Instant>,
    /// The files of this server's repository whose grace has ended, oldest first.
    pending: VecDeque<DeletedFile>,
    /// Why the bucket may keep erased data, and the remedy.
    pub warning: Option<String>,
}

#[derive(Debug)]
struct DeletedFile {
    age_ms: i64,
    /// The markers come last. Deleting one of them earlier would bring the file back.
    versions: Vec<ObjectVersion>,
}

impl Purger {
    /// Does the work that is due. Call it only while `repository` is known to be whole. It blocks.
    pub fn run(&mut self, place: &Place, repository: &str) {
        if self.listed_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.listed_at = Some(Instant::now());
            self.list(place, repository);
        }
        let started = Instant::now();
        while started.elapsed() < ROUND_TIME_MAX
            && let Some(file) = self.pending.pop_front()
        {
            if let Err(error) = file.versions.iter().try_for_each(|version| place.delete_version(version)) {
                tracing::info!(%error, "cannot delete the versions of a deleted file of the backup; retrying later");
                if file.is_overdue() || self.pending.iter().any(DeletedFile::is_overdue) {
                    self.warning = Some(overdue(place, "allow the key s3:DeleteObjectVersion, or add"));
                }
                self.pending.clear();
            }
        }
    }

    fn list(&mut self, place: &Place, repository: &str) {
        self.pending.clear();
        self.warning = None;
        match place.versions() {
            Ok(versions) => {
                let folder = format!("{repository}/");
                let is_own = |file: &DeletedFile| file.versions.iter().all(|version| version.key.starts_with(&folder));
                let (own_files, other_files): (Vec<_>, Vec<_>) = past_grace(versions).into_iter().partition(is_own);
                self.pending = own_files.into();
                if other_files.iter().any(DeletedFile::is_overdue) {
                    self.warning = Some(overdue(place, "delete the versions of the former repositories, or add"));
                }
            }
            Err(_) if place.has_versions(repository).is_ok_and(|has_versions| !has_versions) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot list the versions in the backup's bucket; retrying later");
                self.warning = Some(format!(
                    "{place} may keep versions of deleted files, and they cannot be listed; allow the key \
                     s3:ListBucketVersions, and restart the server"
                ));
            }
        }
    }
}

impl DeletedFile {
    fn is_overdue(&self) -> bool {
        self.age_ms > OVERDUE_DAYS * DAY_MS && self.versions.iter().any(|version| !version.is_marker)
    }
}

fn overdue(place: &Place, first_remedy: &str) -> String {
    format!(
        "{place} keeps versions of files that were deleted over {OVERDUE_DAYS} days ago; {first_remedy} a lifecycle \
         rule that expires noncurrent versions within 30 days"
    )
}

/// Returns the files that were deleted more than [`GRACE_MS`] ago, oldest first.
fn past_grace(versions: Vec<ObjectVersion>) -> Vec<DeletedFile> {
    let now_ms = versions.iter().map(|version| version.written_ms).max().unwrap_or_default();
    let mut by_key = BTreeMap::<String, Vec<ObjectVersion>>::new();
    for version in versions {
        by_key.entry(version.key.clone()).or_default().push(version);
    }
    let mut files = Vec::new();
    for mut versions in by_key.into_values() {
        let exists = versions.iter().any(|version| version.is_latest && !version.is_marker);
        versions.sort_by_key(|version| (version.is_marker, version.written_ms));
        let age_ms = versions.last().map_or(0, |last| now_ms - last.written_ms);
        if !exists && age_ms > GRACE_MS {
            files.push(DeletedFile { age_ms, versions });
        }
    }
    files.sort_by_key(|file| std::cmp::Reverse(file.age_ms));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the versions of a file, newest first. An ID that starts with "marker" is one.
    fn history(key: &str, entries: &[(&str, i64)]) -> Vec<ObjectVersion> {
        let version = |(index, (id, day)): (usize, &(&str, i64))| ObjectVersion {
            key: key.to_owned(),
            id: (*id).to_owned(),
            written_ms: day * DAY_MS,
            is_latest: index == 0,
            is_marker: id.starts_with("marker"),
        };
        entries.iter().enumerate().map(version).collect()
    }

    #[test]
    fn only_files_that_were_deleted_a_week_ago_are_purged() {
        let listing = [
            history("new", &[("1", 100)]),
            history("overwritten", &[("2", 10), ("3", 1)]),
            history("written-again", &[("4", 3), ("marker-5", 2), ("6", 1)]),
            history("just-deleted", &[("marker-7", 94), ("8", 1)]),
            history("deleted", &[("marker-9", 92), ("10", 1)]),
            history("long-deleted", &[("marker-11", 60), ("12", 3), ("marker-13", 2), ("14", 1)]),
            history("expired", &[("marker-15", 5)]),
        ];
        let files = past_grace(listing.concat());
        let ids: Vec<_> = files.iter().flat_map(|file| &file.versions).map(|version| version.id.as_str()).collect();
        assert_eq!(ids, ["marker-15", "14", "12", "marker-13", "marker-11", "10", "marker-9"]);
        assert_eq!(files.iter().map(DeletedFile::is_overdue).collect::<Vec<_>>(), [false, true, false]);
    }
}
