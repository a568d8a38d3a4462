//! Keeps a lane's checkpoint in the rows of a table that several processes write. `[pure]`
//!
//! There is one row for each stream, and one named `#N` for the position of partition N. A commit writes the rows that
//! it changes with a new version, and only if they still have the versions that this process knows. So a former owner
//! of a partition is rejected, and so is the second of two processes that have read events of the same stream.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::checkpoint::{Checkpoint, Position};
use tidegate_audit::{SnapshotError, Summary};

/// A version is a counter times this number, plus the random ID of its writer. Each writer's versions rise.
pub const WRITERS: i64 = 1 << 22;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub name: String,
    pub version: i64,
    pub state: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct RowChange {
    pub name: String,
    /// The version that the row must have, or `None` if it must not exist.
    pub previous: Option<i64>,
    pub state: Vec<u8>,
    /// A partition's row counts the events that belong to no stream.
    pub delivered: u64,
    /// `None` for a partition.
    pub summary: Option<Summary>,
}

/// What one writer knows of the rows.
#[derive(Debug)]
pub struct SharedCheckpoint {
    writer: i64,
    versions: HashMap<String, i64>,
    /// The highest version that was read or written, for each writer.
    seen: BTreeMap<i64, i64>,
    /// The position of each partition, and its share of [`Checkpoint::without_stream`].
    partitions: BTreeMap<u32, (Option<Position>, u64)>,
}

impl SharedCheckpoint {
    pub fn new(random_bits: u64) -> Self {
        let writer = random_bits.cast_signed().rem_euclid(WRITERS);
        Self { writer, versions: HashMap::new(), seen: BTreeMap::new(), partitions: BTreeMap::new() }
    }

    pub fn writer(&self) -> i64 {
        self.writer
    }

    /// Returns the highest known version of each writer. Rows with a higher one are news.
    pub fn seen(&self) -> Vec<i64> {
        self.seen.values().copied().collect()
    }

    /// Returns the highest version among `rows` and all known ones, or 0.
    pub fn newest(&self, rows: &[Row]) -> i64 {
        rows.iter().map(|row| &row.version).chain(self.seen.values()).copied().max().unwrap_or(0)
    }

    pub fn version_after(&self, newest: i64) -> i64 {
        (newest / WRITERS + 1).saturating_mul(WRITERS).saturating_add(self.writer)
    }

    /// Returns whether the table has lost a commit. `rows` must include those of all partitions.
    pub fn is_restored(&self, rows: &[Row]) -> bool {
        let present: HashMap<_, _> = rows.iter().filter_map(|row| Some((partition(&row.name)?, row.version))).collect();
        self.partitions.keys().any(|index| present.get(index) < self.versions.get(&format!("#{index}")))
    }

    /// Returns whether one of `rows` is among `changes`, and has changed since this process read it.
    pub fn conflicts(rows: &[Row], changes: &[RowChange]) -> bool {
        let present: HashMap<_, _> = rows.iter().map(|row| (&row.name, row.version)).collect();
        changes.iter().any(|change| present.get(&change.name).is_some_and(|now| Some(*now) != change.previous))
    }

    /// Brings `checkpoint`, which must be committed, up to `rows`. Returns the streams that have changed.
    pub fn merge(&mut self, rows: Vec<Row>, checkpoint: &mut Checkpoint) -> Result<Vec<String>, SnapshotError> {
        let mut streams = Vec::new();
        for Row { name, version, state } in rows {
            if self.set_version(&name, version) == Some(version) {
                continue;
            }
            let Some(index) = partition(&name) else {
                checkpoint.audit.replace(&state)?;
                streams.push(name);
                continue;
            };
            let Checkpoint { through, without_stream, .. } = Checkpoint::restore(&state)?;
            self.partitions.insert(index, (through.get(&index).copied(), without_stream));
            checkpoint.through.remove(&index);
            checkpoint.through.extend(through);
            checkpoint.without_stream = self.without_stream();
        }
        Ok(streams)
    }

    /// Returns the rows that the next commit must write. If it fails, this value must be discarded.
    pub fn take_changes(&mut self, checkpoint: &Checkpoint) -> Vec<RowChange> {
        let mut uncounted = checkpoint.without_stream.saturating_sub(self.without_stream());
        let mut changes = Vec::new();
        for index in checkpoint.through.keys().chain(self.partitions.keys()).copied().collect::<BTreeSet<_>>() {
            let saved = self.partitions.entry(index).or_default();
            let now = checkpoint.through.get(&index).copied();
            if saved.0 != now {
                *saved = (now, saved.1 + std::mem::take(&mut uncounted));
                let through = now.map(|at| (index, at)).into_iter().collect();
                let mut state = Vec::new();
                Checkpoint { through, without_stream: saved.1, ..Checkpoint::default() }.save(&mut state);
                changes.push((format!("#{index}"), state, saved.1, None));
            }
        }
        let streams = checkpoint.audit.changed();
        changes.extend(streams.map(|(name, summary, state)| (name.into(), state, summary.delivered, Some(summary))));
        let change = |(name, state, delivered, summary): (String, _, _, _)| {
            let previous = self.versions.get(&name).copied();
            RowChange { name, previous, state, delivered, summary }
        };
        changes.into_iter().map(change).collect()
    }

    /// Records that `changes` are written with `version`.
    pub fn record(&mut self, changes: &[RowChange], version: i64) {
        changes.iter().for_each(|change| _ = self.set_version(&change.name, version));
    }

    fn set_version(&mut self, name: &str, version: i64) -> Option<i64> {
        let seen = self.seen.entry(version % WRITERS).or_default();
        *seen = version.max(*seen);
        self.versions.insert(name.to_owned(), version)
    }

    fn without_stream(&self) -> u64 {
        self.partitions.values().map(|(_, events)| events).sum()
    }
}

/// No stream has such a name, because it has no dot.
fn partition(row: &str) -> Option<u32> {
    row.strip_prefix('#')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_audit::EventArrival;
    use tidegate_topics::EntryId;

    type Table = BTreeMap<String, Row>;

    struct Process(SharedCheckpoint, Checkpoint);

    impl Process {
        fn open(id: u64, table: &Table) -> Self {
            let mut process = Self(SharedCheckpoint::new(id), Checkpoint::default());
            process.refresh(table);
            process
        }

        fn refresh(&mut self, table: &Table) -> Vec<String> {
            self.0.merge(rows(table), &mut self.1).unwrap()
        }

        /// Commits event `seq` of `gateway` and an event without a stream. Returns whether the table accepts that.
        fn commit(&mut self, table: &mut Table, partition: u32, gateway: &str, seq: u64) -> bool {
            let Self(shared, checkpoint) = self;
            let arrival = EventArrival { partition, at_ms: 1, is_redelivery: false };
            checkpoint.audit.observe(&format!("{gateway}.run.lane"), seq, arrival);
            checkpoint.through.insert(partition, Position::new(EntryId { ledger: 1, entry: seq }, 0, 0));
            checkpoint.without_stream += 1;
            let changes = shared.take_changes(checkpoint);
            let version = shared.version_after(shared.newest(&[]));
            assert_eq!((changes.len(), checkpoint.audit.take_changed().count()), (2, 1));
            if SharedCheckpoint::conflicts(&rows(table), &changes) {
                return false;
            }
            shared.record(&changes, version);
            table.extend(changes.into_iter().map(|c| (c.name.clone(), Row { name: c.name, version, state: c.state })));
            true
        }
    }

    fn rows(table: &Table) -> Vec<Row> {
        table.values().cloned().collect()
    }

    #[test]
    fn processes_with_partitions_of_their_own_both_commit_and_see_the_whole_lane() {
        let mut table = Table::new();
        let [mut a, mut b] = [1, 2].map(|id| Process::open(id, &table));
        for seq in 1..=3 {
            assert!(a.commit(&mut table, 0, "a", seq) && b.commit(&mut table, 1, "b", seq));
            assert_eq!([a.refresh(&table), b.refresh(&table)], [["b.lane"], ["a.lane"]]);
        }
        for Process(_, checkpoint) in [a, b, Process::open(3, &table)] {
            let delivered = ["a.lane", "b.lane"].map(|stream| checkpoint.audit.summary(stream).unwrap().delivered);
            assert_eq!((delivered, checkpoint.without_stream, checkpoint.through.len()), ([3, 3], 6, 2));
        }
    }

    #[test]
    fn former_owner_and_second_writer_of_a_stream_are_rejected() {
        let mut table = Table::new();
        let [mut owner, mut former, mut other] = [1, 2, 3].map(|id| Process::open(id, &table));
        assert!(owner.commit(&mut table, 0, "a", 1));
        assert!(!former.commit(&mut table, 0, "b", 2) && !other.commit(&mut table, 1, "a", 2));
    }

    #[test]
    fn table_with_an_older_or_missing_position_counts_as_restored() {
        let mut table = Table::new();
        let mut process = Process::open(1, &table);
        process.commit(&mut table, 0, "a", 1);
        let backup = rows(&table);
        process.commit(&mut table, 0, "a", 2);
        Process::open(2, &table).commit(&mut table, 0, "a", 3);
        assert_eq!([&[], &backup[..], &rows(&table)].map(|rows| process.0.is_restored(rows)), [true, true, false]);
    }
}
