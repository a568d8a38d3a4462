//! The layout of a snapshot, and its description. `[pure]`
//!
//! ```text
//! description                     see [`Description`]
//! config/cloud.toml               and the files that it names
//! data/, history/                 files of cloud.data_dir and of history.dir
//! sinks/SINK/LANE/                as on the disk
//! topics/TENANT/NAMESPACE/NAME    the entries of a topic
//! ```
//! restic would write the last chunk of a growing file again and again. So a topic or an open log is a folder
//! `PATH.pieces`, to which a round adds the new bytes as a *piece*. A piece is named by its offset, and has whole entries
//! or frames.
//!
//! These types are the stored format. A reader ignores unknown fields and folders.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_pulsar::shard::Shard;
use tidegate_topics::EntryId;

pub const FORMAT: StateFormat = StateFormat::new("backup-snapshot", 2, 1 << 30);

pub const DESCRIPTION: &str = "description";
pub const CONFIG: &str = "config";
pub const DATA: &str = "data";
pub const HISTORY: &str = "history";
pub const SINKS: &str = "sinks";
pub const TOPICS: &str = "topics";
/// The folder with the first parts of a file that takes several rounds. A restore ignores it.
pub const UNFINISHED: &str = "unfinished";

/// The name of the configuration file in [`CONFIG`].
pub const CONFIG_FILE: &str = "cloud.toml";

const PIECES: &str = ".pieces/";
const TOPIC_SCHEME: &str = "persistent://";

/// Time by which a snapshot may be late, because of a long round or a restart.
const GRACE_MS: i64 = 600_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// Counts the snapshots of a repository. It gives their order, which a clock cannot.
    pub number: u64,
    /// When its round started, in Unix milliseconds.
    pub at_ms: i64,
    /// A server that works writes the next snapshot within this time.
    pub next_within_ms: i64,
    /// When the history's database was copied.
    pub history_ms: Option<i64>,
    /// By the topic's full name. An empty topic has no piece.
    pub topics: BTreeMap<String, TopicCopy>,
    /// The last shard of the broker.
    pub last_shard: Shard,
    /// The number of each lane's next log, by the lane's path.
    pub next_logs: BTreeMap<String, u64>,
    /// The BLAKE3 hash of each small or growing file, by its path in the snapshot.
    pub checksums: BTreeMap<String, String>,
    /// The paths of the lanes and files of which later rounds must copy more.
    pub unfinished: BTreeSet<String>,
    /// The paths that were damaged or missing on the server. The snapshot has their earlier copy, if there was one.
    pub stale: BTreeSet<String>,
    /// The files that `cloud.toml` names, and that the backup lacks.
    pub left_out: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicCopy {
    /// The position and the fingerprint of the last entry.
    pub last: Option<(EntryId, u32)>,
    /// The hash of that entry's ID and data, which stay the same on another broker.
    pub last_hash: String,
    pub bytes: u64,
}

impl Description {
    /// Returns whether a server that works would have written another snapshot by now.
    pub fn is_overdue(&self, now_ms: i64) -> bool {
        now_ms.saturating_sub(self.at_ms) > self.next_within_ms.saturating_add(GRACE_MS)
    }
}

/// Returns the start of the paths of all pieces of `path`.
pub fn pieces_prefix(path: &str) -> String {
    format!("{path}{PIECES}")
}

pub fn piece_path(path: &str, offset: u64) -> String {
    format!("{path}{PIECES}{offset:012}")
}

/// Returns the path of the whole file and the offset in it, if `path` is that of a piece.
pub fn split_piece(path: &str) -> Option<(&str, u64)> {
    let (whole, offset) = path.rsplit_once(PIECES)?;
    Some((whole, offset.parse().ok()?))
}

pub fn topic_path(topic: &str) -> String {
    format!("{TOPICS}/{}", topic.trim_start_matches(TOPIC_SCHEME))
}

/// Returns the full name of the topic at `path`.
pub fn topic_of(path: &str) -> Option<String> {
    Some(format!("{TOPIC_SCHEME}{}", path.strip_prefix(TOPICS)?.strip_prefix('/')?))
}

/// Returns where the server of `config` has the file at `path` of a snapshot. No result leaves the server's directories,
/// because a thief may have written the snapshot.
pub fn local_path(config: &CloudConfig, path: &str) -> Option<PathBuf> {
    if !Path::new(path).components().all(|part| matches!(part, Component::Normal(_))) {
        return None;
    }
    if Path::new(path) == Path::new(CONFIG).join(CONFIG_FILE) {
        return config.file.clone();
    }
    folders(config).into_iter().find_map(|(folder, dir)| Some(dir.join(Path::new(path).strip_prefix(folder).ok()?)))
}

/// Returns the path that a snapshot gives to a file of the server.
pub fn path_of(config: &CloudConfig, file: &Path) -> Option<String> {
    if config.file.as_deref() == Some(file) {
        return Some(format!("{CONFIG}/{CONFIG_FILE}"));
    }
    let around = folders(config).into_iter().filter(|(_, dir)| file.starts_with(dir));
    let (folder, dir) = around.max_by_key(|(_, dir)| dir.components().count())?;
    Some(format!("{folder}/{}", file.strip_prefix(dir).ok()?.to_str()?))
}

/// Returns each folder of a snapshot with its directory on the server.
fn folders(config: &CloudConfig) -> Vec<(String, PathBuf)> {
    let mut folders = Vec::new();
    folders.extend(config.file.as_deref().and_then(Path::parent).map(|dir| (CONFIG.to_owned(), dir.to_owned())));
    folders.push((DATA.to_owned(), config.cloud.data_dir.clone()));
    folders.extend(config.history_dir().map(|dir| (HISTORY.to_owned(), dir)));
    for sink in &config.sinks {
        folders.extend(sink.dir().map(|dir| (format!("{SINKS}/{}", sink.name()), dir.to_owned())));
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn description_and_paths_match_their_samples() {
        Sample::named("backup-description.json").check_state_file::<Description>(FORMAT, Unknown::FieldsIgnored);
        let path = piece_path(&topic_path("persistent://t/rollouts/keys"), 300);
        assert_eq!(path, "topics/t/rollouts/keys.pieces/000000000300");
        let (whole, offset) = split_piece(&path).unwrap();
        assert_eq!((topic_of(whole).as_deref(), offset), (Some("persistent://t/rollouts/keys"), 300));
    }

    #[test]
    fn path_of_a_snapshot_stays_in_the_servers_directories() {
        let config = CloudConfig { file: Some("/a/main.toml".into()), ..CloudConfig::default() };
        for (path, file) in [("config/cloud.toml", "/a/main.toml"), ("config/cloud/ca.key", "/a/cloud/ca.key")] {
            assert_eq!(local_path(&config, path), Some(file.into()));
            assert_eq!(path_of(&config, Path::new(file)).as_deref(), Some(path));
        }
        for path in ["", "/config/b", "config/../b", "other/b"] {
            assert_eq!(local_path(&config, path), None, "{path}");
        }
    }
}
