//! Reads and verifies the outbox of a stopped gateway without changing it.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::block_index::BlockIndex;
use super::codec::Codec;
use super::cursor::{Cursor, SeqRange};
use super::inspect::{exists, lane_names};
use super::lane_clock::read_periods;
use super::lane_scan::{LaneScan, ScannedSegment, scan_lane};
use super::metadata::{Identity, SegmentSummary, is_damage};
use super::restamp::restamp;
use super::{DIR, OpenError, ReadError, Seq, StoredEvent, segment};
use tidegate_common::event::record;
use tidegate_common::sys::files::{DirLock, LockHolder};

/// Read-only access to the outbox of a gateway that is not running.
#[derive(Debug)]
pub struct OfflineOutbox {
    dir: PathBuf,
    identity: Identity,
    codec: Codec,
    /// Keeps other processes out. `None` on a read-only file system, where no gateway can run anyway.
    _lock: Option<DirLock>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventSelection {
    /// Only the events that still have to be delivered.
    Waiting,
    /// All events on disk, including delivered ones that have not been removed yet.
    All,
}

/// A range of events that should be on disk but cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The sequence range that contains the damaged events.
    pub gap: SeqRange,
    /// Number of damaged events. It can be less than the size of `gap` if eviction had already removed some events.
    pub events: u64,
    pub why: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    pub segments: u64,
    /// Number of intact events, including delivered ones.
    pub events: u64,
    /// Total size of the intact events, in bytes.
    pub bytes: u64,
    /// Newly found ranges of corrupt events, which the gateway will record as lost at its next startup.
    pub damaged: Vec<Damage>,
    /// Number of events that were already recorded as lost before this check.
    pub lost: u64,
}

/// Collects the damaged ranges of a lane. Counts each event once, and ignores delivered and discarded events.
struct DamageMap {
    known: Cursor,
    ranges: Vec<Damage>,
}

impl DamageMap {
    fn of(found: &LaneScan) -> Self {
        let mut damaged = Self { known: found.cursor(), ranges: Vec::new() };
        found.lost.iter().for_each(|(gap, why)| damaged.add(*gap, why));
        damaged
    }

    fn add(&mut self, gap: SeqRange, why: &str) {
        for gap in self.known.unknown(gap) {
            self.known.lose(gap);
            self.ranges.push(Damage { gap, events: gap.1 - gap.0 + 1, why: why.to_owned() });
        }
    }

    fn compare(&mut self, first: Seq, summary: &SegmentSummary, index: &BlockIndex) {
        if summary.absent == 0 {
            let missing = index.missing(first..=summary.last);
            return missing.into_iter().for_each(|gap| self.add(gap, "the blocks that held the events are damaged"));
        }
        // For a thinned segment, only the number of missing events is known, not their sequence numbers.
        let events = index.count_damaged((first, summary.last), summary.absent);
        let why = "blocks of a thinned segment are damaged".to_owned();
        self.ranges.extend((events > 0).then_some(Damage { gap: (first, summary.last), events, why }));
    }
}

impl OfflineOutbox {
    /// Opens the outbox under `data_dir` and locks it until the result is dropped. Returns `None` if there is no
    /// outbox.
    pub fn open(data_dir: &Path, codec: Codec) -> Result<Option<Self>, OpenError> {
        let dir = data_dir.join(DIR);
        let data = data_dir.display();
        if !exists(data_dir)? {
            return Ok(None);
        }
        let lock = match DirLock::claim(data_dir) {
            Ok(Some(lock)) => Some(lock),
            Ok(None) => {
                let who = match LockHolder::of(data_dir) {
                    Ok(LockHolder::Process(Some(pid))) => format!("process {pid}"),
                    _ => "another process".to_owned(),
                };
                return Err(OpenError(format!(
                    "{data} is in use by {who}; stop the gateway first (`tidegate outbox status` works while it runs)"
                )));
            }
            Err(e) if matches!(e.kind(), io::ErrorKind::ReadOnlyFilesystem) => None,
            Err(e) => {
                return Err(OpenError(format!("cannot lock {data}: {e}; run this as root or as the gateway's user")));
            }
        };
        let identity = Identity::read(&dir)?;
        Ok(identity.map(|identity| Self { dir, identity, codec, _lock: lock }))
    }

    /// Returns the sorted names of all lanes that were ever used.
    pub fn lanes(&self) -> Vec<String> {
        lane_names(&self.dir)
    }

    pub fn incarnation(&self) -> &str {
        &self.identity.incarnation
    }

    /// Returns the event of `lane` up to which all are confirmed.
    pub fn confirmed(&self, lane: &str) -> Result<Seq, ReadError> {
        let found = self.scan(lane).map_err(|e| ReadError { lane: lane.to_owned(), reason: e.to_string() })?;
        Ok(found.cursor().confirmed())
    }

    /// Calls `seen` for each event of `lane`, starting at `from`, until it returns `Break`. Skips corrupt events, and
    /// returns the ranges of those that were not delivered yet. The events have the corrections that are known so far.
    pub fn read(
        &self,
        lane: &str,
        from: Seq,
        which: EventSelection,
        mut seen: impl FnMut(&StoredEvent) -> ControlFlow<()>,
    ) -> Result<Vec<Damage>, ReadError> {
        let failed = |e: io::Error| ReadError { lane: lane.to_owned(), reason: e.to_string() };
        let found = self.scan(lane).map_err(failed)?;
        let cursor = found.cursor();
        let periods = read_periods(&self.dir.join(lane));
        let mut damaged = DamageMap::of(&found);
        let from = if which == EventSelection::All { from } else { from.max(cursor.confirmed() + 1) };
        for segment in &found.segments {
            let Some(summary) = segment.summary.as_ref().filter(|seal| seal.last >= from) else { continue };
            let mut next = from.max(segment.first);
            let read = self.index(lane, segment).and_then(|index| {
                damaged.compare(segment.first, summary, &index);
                self.each(&index, next, |stored| {
                    next = stored.seq + 1;
                    if which == EventSelection::Waiting && cursor.is_gone(stored.seq) {
                        ControlFlow::Continue(())
                    } else {
                        seen(restamp(stored, &periods).as_ref().unwrap_or(stored))
                    }
                })
            });
            match read {
                Ok(flow) if flow.is_break() => break,
                Ok(_) => {}
                Err(e) if is_damage(&e) || e.kind() == io::ErrorKind::InvalidData => {
                    damaged.add((next, summary.last), &e.to_string());
                }
                // The operator can fix other errors, such as a missing key or permission.
                Err(e) => return Err(failed(e)),
            }
        }
        damaged.ranges.retain(|damage| damage.gap.1 >= from);
        Ok(damaged.ranges)
    }

    /// Reads and decodes every event of a lane, and reports any damage.
    pub fn verify(&self, lane: &str) -> Result<VerifyReport, ReadError> {
        let failed = |e: io::Error| ReadError { lane: lane.to_owned(), reason: e.to_string() };
        let found = self.scan(lane).map_err(failed)?;
        let lost = found.loss_log.0.losses().iter().map(|loss| loss.events).sum();
        let mut out = VerifyReport { segments: found.segments.len() as u64, lost, ..VerifyReport::default() };
        let mut damaged = DamageMap::of(&found);
        for segment in &found.segments {
            let Some(summary) = &segment.summary else { continue };
            let mut events = 0;
            let mut bad = Vec::new();
            let read = self.index(lane, segment).and_then(|index| {
                let count = |stored: &StoredEvent| {
                    match record::decode(&stored.record) {
                        Ok(_) => (events, out.bytes) = (events + 1, out.bytes + stored.record.len() as u64),
                        Err(e) => bad.push((stored.seq, e.to_string())),
                    }
                    ControlFlow::Continue(())
                };
                self.each(&index, segment.first, count).map(|_| index)
            });
            out.events += events;
            bad.iter().for_each(|(seq, why)| damaged.add((*seq, *seq), why));
            match read {
                Err(e) => damaged.add((segment.first, summary.last), &e.to_string()),
                Ok(index) => damaged.compare(segment.first, summary, &index),
            }
        }
        out.damaged = damaged.ranges;
        Ok(out)
    }

    fn scan(&self, lane: &str) -> io::Result<LaneScan> {
        scan_lane(&self.dir.join(lane), self.identity.tag(lane))
    }

    fn index(&self, lane: &str, segment: &ScannedSegment) -> io::Result<BlockIndex> {
        let path = self.dir.join(lane).join(segment::dir_name(segment.first));
        let mut index = BlockIndex::salvage(&path, self.identity.tag(lane))?;
        index.restrict(segment.first..=segment.summary.as_ref().map_or(Seq::MAX, |summary| summary.last));
        index.remove_forged(&self.codec);
        Ok(index)
    }

    fn each(
        &self,
        index: &BlockIndex,
        from: Seq,
        mut seen: impl FnMut(&StoredEvent) -> ControlFlow<()>,
    ) -> io::Result<ControlFlow<()>> {
        for events in index.batches(from, &self.codec) {
            if events?.iter().try_for_each(&mut seen).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
