//! Tells the files of an interrupted restore from those of a server. Every function blocks.
//!
//! A restore lists the paths that it will write, before it writes any. The next attempt may have another snapshot,
//! because the original server goes on. It deletes only listed paths, and keeps the files that it needs too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::BackupError;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::sys::files;
use tidegate_store::stored::{FileError, listing};

/// Absolute paths of files, and of the embedded broker's directory.
#[derive(Default)]
pub struct ClaimedPaths(BTreeSet<PathBuf>);

impl ClaimedPaths {
    pub(super) fn new(paths: impl Iterator<Item = PathBuf>) -> Self {
        Self(paths.filter_map(|path| std::path::absolute(path).ok()).collect())
    }

    /// Returns no path if `file` cannot be read.
    pub fn load(file: &Path) -> Self {
        let bytes = fs::read(file).unwrap_or_default();
        Self::new(bytes.split(|byte| *byte == 0).map(|path| OsStr::from_bytes(path).into()))
    }

    pub fn save(&self, file: &Path) -> Result<(), BackupError> {
        // A path with the separator in it cannot be created, and would be read as two.
        let paths = self.0.iter().map(|path| path.as_os_str().as_bytes()).filter(|path| !path.contains(&0));
        let bytes = paths.collect::<Vec<_>>().join(&0_u8);
        Ok(files::replace(file, &bytes).map_err(FileError::at(file))?)
    }

    /// Fails if a directory of `config` has other events or messages than these.
    pub fn ensure_no_others(&self, config: &CloudConfig) -> Result<(), BackupError> {
        let broker = &config.broker.dir;
        let has_messages = fs::read_dir(broker).is_ok_and(|mut entries| entries.next().is_some());
        if config.is_embedded && has_messages && !self.contains(broker) {
            return Err(BackupError::InUse { path: broker.clone() });
        }
        for sink in &config.sinks {
            if let Sink::Files(sink) = sink
                && listing::all_files(&sink.dir).is_ok_and(|all| all.iter().any(|file| !self.contains(&file.path())))
            {
                return Err(BackupError::InUse { path: sink.dir.clone() });
            }
        }
        Ok(())
    }

    /// Deletes the files that `next` lacks, and the broker's messages.
    pub fn make_way_for(&self, next: &Self, config: &CloudConfig) -> Result<(), BackupError> {
        for path in self.0.difference(&next.0).filter(|path| !path.is_dir()) {
            files::remove_if_exists(&files::staged(path)).map_err(FileError::at(path))?;
            files::remove_if_exists(path).map_err(FileError::at(path))?;
        }
        let broker = &config.broker.dir;
        if config.is_embedded && self.contains(broker) {
            for path in listing::names(broker)?.iter().map(|name| broker.join(name)) {
                let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
                removed.map_err(FileError::at(&path))?;
            }
        }
        Ok(())
    }

    fn contains(&self, path: &Path) -> bool {
        std::path::absolute(path).is_ok_and(|path| self.0.contains(&path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_attempt_deletes_only_claimed_paths_that_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let mut config = CloudConfig { is_embedded: true, sinks: Vec::new(), ..CloudConfig::default() };
        config.broker.dir = at("broker");
        fs::create_dir(at("broker")).unwrap();
        let names = ["outdated", "needed", "foreign", "broker/message"];
        for name in names {
            fs::write(at(name), "").unwrap();
        }
        assert!(ClaimedPaths::load(&at("list")).ensure_no_others(&config).is_err());

        ClaimedPaths::new(["outdated", "needed", "broker"].into_iter().map(at)).save(&at("list")).unwrap();
        let earlier = ClaimedPaths::load(&at("list"));
        earlier.ensure_no_others(&config).unwrap();
        earlier.make_way_for(&ClaimedPaths::new(["needed", "broker"].into_iter().map(at)), &config).unwrap();
        assert_eq!(names.map(|name| at(name).exists()), [false, true, true, false]);
    }
}
