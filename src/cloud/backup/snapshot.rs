//! The list of everything in a backup, and the rule for deleting objects. `[pure]`
//!
//! Objects are numbered in the order of their writing, and a snapshot's own object is the last of its round.
//!
//! These types are the stored format. A reader ignores unknown fields and sections.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use tidegate_pulsar::shard::Shard;
use tidegate_topics::EntryId;

/// Number of days of which a snapshot is kept.
const EARLIER_MAX: usize = 7;
const DAY_MS: i64 = 86_400_000;

/// The section with `cloud.toml` and the files that it names.
pub const CONFIG: &str = "config";
/// The sections with small files of `cloud.data_dir`, and of the directory of history.
pub const DATA: &str = "data";
pub const ALERTS: &str = "alerts";
/// The start of the section of a lane, which goes on with `SINK/LANE`.
pub const SINKS: &str = "sinks/";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The name of its own object. Empty before the first round.
    pub name: String,
    /// When its round started, in Unix milliseconds.
    pub at_ms: i64,
    pub content: Content,
    /// The older snapshots that are kept, oldest first.
    pub earlier: Vec<EarlierSnapshot>,
    /// The objects that it no longer names, and that may still exist.
    pub garbage: Vec<Garbage>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The key for which all objects are encrypted.
    pub public_key: String,
    /// The files of each section. They fit together.
    pub sections: BTreeMap<String, Files>,
    /// The files that are already copied of each section that has more to copy than one round can.
    pub unfinished: BTreeMap<String, Files>,
    /// By the topic's full name.
    pub topics: BTreeMap<String, TopicCopy>,
    /// The last shard of the broker.
    pub last_shard: Shard,
    /// The files that `cloud.toml` names, and that the backup lacks.
    pub left_out: Vec<String>,
}

/// By the path within the section's directory.
pub type Files = BTreeMap<String, FileCopy>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCopy {
    pub version: FileVersion,
    /// The objects with its content, in order.
    pub pieces: Vec<String>,
}

/// A file is copied again when this changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    /// In Unix milliseconds. Only for a file of events, whose name stands for its content.
    pub modified_ms: Option<i64>,
    /// The BLAKE3 hash of any other file.
    pub hash: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicCopy {
    /// The position and the fingerprint of the last entry.
    pub last: Option<(EntryId, u32)>,
    pub bytes: u64,
    pub pieces: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierSnapshot {
    pub name: String,
    pub at_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Garbage {
    pub name: String,
    /// The number of the first snapshot that does not name it.
    since: u64,
}

/// Returns the name of an object. `writer` keeps a restored server from overwriting the objects of its original.
pub fn object_name(number: u64, writer: &str) -> String {
    format!("{number:010}-{writer}")
}

/// Returns the number in an object's name, or 0.
pub fn number_of(name: &str) -> u64 {
    name.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or(0)
}

impl Content {
    pub fn objects(&self) -> impl Iterator<Item = &String> {
        let files = self.sections.values().chain(self.unfinished.values()).flat_map(Files::values);
        files.flat_map(|file| &file.pieces).chain(self.topics.values().flat_map(|topic| &topic.pieces))
    }

    /// Leaves out each file and topic that has a piece in `lost`.
    pub fn forget(&mut self, lost: &BTreeSet<String>) {
        let is_whole = |pieces: &[String]| !pieces.iter().any(|piece| lost.contains(piece));
        for files in self.sections.values_mut().chain(self.unfinished.values_mut()) {
            files.retain(|_, file| is_whole(&file.pieces));
        }
        self.topics.retain(|_, topic| is_whole(&topic.pieces));
    }

    /// Returns the size of all that a restore writes.
    pub fn bytes(&self) -> u64 {
        let files = self.sections.values().flat_map(Files::values).map(|file| file.version.bytes);
        files.chain(self.topics.values().map(|topic| topic.bytes)).sum()
    }
}

impl Snapshot {
    /// Returns the next snapshot. `written` has all objects of its round, which `content` need not name.
    pub fn successor(&self, name: String, at_ms: i64, content: Content, written: &[String]) -> Self {
        let named: BTreeSet<&String> = content.objects().collect();
        let before = self.content.objects().chain(written).chain([&self.name]).filter(|name| !name.is_empty());
        let dropped: BTreeSet<&String> = before.filter(|name| !named.contains(name)).collect();
        let mut garbage = self.garbage.clone();
        garbage.extend(dropped.into_iter().map(|dropped| Garbage { name: dropped.clone(), since: number_of(&name) }));

        let mut earlier = self.earlier.clone();
        // A clock that is set back must not stop new ones from being kept.
        let is_new_day = earlier.last().is_none_or(|last| (self.at_ms - last.at_ms).abs() >= DAY_MS);
        if is_new_day && !self.name.is_empty() && self.content.unfinished.is_empty() {
            earlier.push(EarlierSnapshot { name: self.name.clone(), at_ms: self.at_ms });
        }
        earlier.drain(..earlier.len().saturating_sub(EARLIER_MAX));
        Self { name, at_ms, content, earlier, garbage }
    }

    /// Returns whether no kept snapshot names `garbage`.
    pub fn may_delete(&self, garbage: &Garbage) -> bool {
        let named_by = number_of(&garbage.name)..garbage.since;
        !self.earlier.iter().any(|kept| named_by.contains(&number_of(&kept.name)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Each step lets some hours pass, and replaces the only piece of one of four topics.
        #[test]
        fn store_has_exactly_the_objects_of_the_kept_snapshots(
            steps in prop::collection::vec((-30..30_i64, 0..4_u8), 1..80),
        ) {
            let mut snapshot = Snapshot::default();
            let mut all = BTreeMap::new();
            let mut stored = BTreeSet::new();
            for ((hours, topic), number) in steps.into_iter().zip((1..).step_by(3)) {
                let [abandoned, piece, name] = [0, 1, 2].map(|offset| object_name(number + offset, "w"));
                let mut content = snapshot.content.clone();
                content.topics.entry(topic.to_string()).or_default().pieces = vec![piece.clone()];
                let written = [abandoned, piece];
                snapshot = snapshot.successor(name.clone(), snapshot.at_ms + hours * 3_600_000, content, &written);
                all.insert(name.clone(), snapshot.clone());
                stored.extend(written.into_iter().chain([name]));
                let (deletable, kept) = snapshot.garbage.iter().cloned().partition(|garbage| snapshot.may_delete(garbage));
                snapshot.garbage = kept;
                for Garbage { name, .. } in Vec::into_iter(deletable) {
                    prop_assert!(stored.remove(&name));
                }

                let kept = snapshot.earlier.iter().map(|earlier| &earlier.name).chain([&snapshot.name]);
                let needed = kept.flat_map(|name| all[name].content.objects().chain([name]));
                prop_assert_eq!(&stored, &needed.cloned().collect::<BTreeSet<_>>());
                prop_assert!(snapshot.earlier.len() <= EARLIER_MAX);
            }
        }
    }
}
