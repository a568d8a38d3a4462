//! Determines which chunks of a model version are missing, and which pack messages contain them. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use tidegate_fleet::index::{ChunkIndex, Entry};

/// The Pulsar messages that a gateway must download to complete a model version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchPlan {
    /// Messages to download, grouped by Pulsar topic. Each model version has its own topic, so the key is a version
    /// number.
    pub packs: BTreeMap<u64, MissingParts>,
    /// Uncompressed size of the missing chunks in bytes, counting each distinct chunk once.
    pub bytes: u64,
}

/// The messages that still have to be downloaded from the Pulsar topic of one model version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingParts {
    /// Total number of messages in the topic, including the header messages.
    pub message_count: u32,
    /// Zero-based positions of the messages to read. Header messages are never included.
    pub positions: BTreeSet<u32>,
}

impl FetchPlan {
    /// Determines which messages must be downloaded to complete a model file. `has(n)` returns whether chunk `n` of
    /// `index` is already on disk.
    pub fn of(index: &ChunkIndex, has: impl Fn(u32) -> bool) -> Self {
        let mut plan = Self::default();
        let mut seen = BTreeSet::new();
        for (number, entry) in (0..).zip(index.entries()) {
            if has(number) || !seen.insert(entry.hash) {
                continue;
            }
            plan.bytes += u64::from(entry.length);
            if let Some((version, message_count, position)) = locate(index, entry) {
                let positions = BTreeSet::new();
                plan.packs
                    .entry(version)
                    .or_insert(MissingParts { message_count, positions })
                    .positions
                    .insert(position);
            }
        }
        plan
    }

    pub fn messages(&self) -> usize {
        self.packs.values().map(|missing| missing.positions.len()).sum()
    }

    /// Returns whether the message at `position` in the topic of model version `pack` contains a chunk that is not on
    /// disk yet.
    pub fn needs(&self, pack: u64, position: u32) -> bool {
        self.packs.get(&pack).is_some_and(|missing| missing.positions.contains(&position))
    }

    pub fn is_empty(&self) -> bool {
        self.packs.is_empty()
    }
}

/// Finds the Pulsar message that holds a chunk of a model file. Never `None` for a valid index.
///
/// Returns the model version whose topic holds the message, that topic's message count, and the message's index.
fn locate(index: &ChunkIndex, entry: &Entry) -> Option<(u64, u32, u32)> {
    let pack = index.pack_of(entry)?;
    let message_count = pack.heads.checked_add(pack.pieces)?;
    Some((pack.version, message_count, pack.heads.checked_add(entry.piece)?))
}
