//! Finds the backup's copies of a file of the server. Every function blocks.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use super::ScrubError;
use tidegate_backup::repository::{FileCopy, Repository, RepositoryError};
use tidegate_backup::{own_repository, snapshot};
use tidegate_cloud_config::CloudConfig;

/// Writes the content of one copy.
pub type WriteCopy<'w> = &'w mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

pub struct BackupCopies<'c> {
    config: &'c CloudConfig,
    /// `None` if the server makes no backup.
    repository: Option<Repository>,
    /// The files of each snapshot, newest first.
    snapshots: Vec<BTreeMap<String, FileCopy>>,
}

impl<'c> BackupCopies<'c> {
    pub fn open(config: &'c CloudConfig) -> Result<Self, ScrubError> {
        let mut snapshots = Vec::new();
        if config.backup.place().is_none() {
            return Ok(Self { config, repository: None, snapshots });
        }
        let repository = own_repository(config)?;
        for snapshot in repository.snapshots()?.intact.iter().rev() {
            match repository.files(snapshot) {
                Err(RepositoryError::Damaged { .. }) => {}
                files => snapshots.push(files?),
            }
        }
        Ok(Self { config, repository: Some(repository), snapshots })
    }

    /// Offers each copy of `file` to `take`, newest first, until that returns `true`. Returns whether it has.
    pub fn offer(
        &self,
        file: &Path,
        mut take: impl FnMut(WriteCopy<'_>) -> Result<bool, ScrubError>,
    ) -> Result<bool, ScrubError> {
        let Some(repository) = &self.repository else { return Ok(false) };
        let Some(path) = snapshot::path_of(self.config, file) else { return Ok(false) };
        for copy in self.snapshots.iter().filter_map(|files| files.get(&path)).filter(|copy| !copy.is_lost) {
            let mut is_damaged = false;
            let taken = take(&mut |out| {
                let result = repository.read(copy, out);
                is_damaged = matches!(result, Err(RepositoryError::Damaged { .. }));
                result.map_err(io::Error::other)
            });
            if !is_damaged && taken? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
