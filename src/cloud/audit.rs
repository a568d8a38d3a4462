//! Tracks, per stream, which sequence numbers arrived, were duplicated, are missing or came out of order. The result
//! also drives deduplication. [pure]
//!
//! One audit covers all partitions of a lane. A stream's events are spread over the partitions by key, so its sequence
//! numbers are only contiguous across all of them. Order is preserved and checked per partition.

use std::collections::HashMap;

use prost::encoding::encode_varint;

use super::dedup_cache::DedupCache;
use super::intervals::{Intervals, Outcome};
use super::losses::{self, LOSSES_MAX, Loss, REASON_BYTES_MAX};
use tidegate_common::sys::fields::FieldReader;

/// Maximum number of event streams audited per lane, which bounds memory if a producer invents stream names.
///
/// A gateway has one stream per lane and incarnation, so this is ten times the fleet size we design for. Further
/// streams are not audited, and only [`DedupCache`] detects their duplicates.
pub const STREAMS_MAX: usize = 100_000;

/// Maximum number of event streams audited per gateway, so that one gateway cannot crowd out the others.
///
/// A gateway starts a new stream each time it loses its disk, which could happen at every start.
const STREAMS_OF_NODE_MAX: usize = 1_000;

/// Maximum number of sequence number ranges (about 60 bytes each) tracked for all streams of a lane, to bound memory.
///
/// A producer can leave a gap after every event, and 100,000 such events take only a few kilobytes on the wire.
const INTERVALS_MAX: usize = 2 << 20;

/// Maximum number of sequence number ranges tracked per stream when memory is short. It applies once the lane has
/// [`INTERVALS_MAX`] ranges in total. A stream typically needs two or three.
const INTERVALS_FAIR: usize = 16;

/// Maximum length of a stream name (`node.incarnation.lane`), in bytes. A valid name has at most 162 characters.
pub const STREAM_BYTES_MAX: usize = 256;

/// Maximum number of Pulsar partitions per lane in which event order is checked. Pulsar does not limit partitions by
/// default (0), and topics typically have a few dozen at most.
const PARTITIONS_MAX: usize = 1024;

/// Version of the audit's serialization format. Version 1, which lacks the gateways' reports of lost events, can still
/// be read.
const SNAPSHOT_VERSION: u8 = 2;

/// Deduplication result for one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The event arrived for the first time and must be stored.
    New,
    /// The event is already stored.
    Duplicate,
    /// The event could not be checked for duplicates because the audit reached a size limit. It is stored anyway.
    Unchecked,
}

/// Where and when an event arrived in Pulsar.
#[derive(Clone, Copy, Debug)]
pub struct EventArrival {
    pub partition: u32,
    /// Time at which the broker accepted the event, in Unix milliseconds.
    pub at_ms: i64,
    /// Whether the broker is redelivering a message that was not acknowledged in time. A redelivery is not counted as a
    /// duplicate.
    pub is_redelivery: bool,
}

/// Counts of the delivered, lost, missing and duplicate events in one gateway's event stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Lowest sequence number received, ignoring old ranges that were discarded to save memory.
    pub first: u64,
    /// Highest sequence number received.
    pub last: u64,
    /// Number of distinct sequence numbers received.
    pub delivered: u64,
    /// Number of events that the gateway is known to have accepted: the sum of delivered, lost and missing events.
    pub acknowledged: u64,
    /// Number of events that did not arrive and that the gateway reported as lost.
    pub lost: u64,
    /// Lost events, broken down by the reason that the gateway reported.
    pub lost_reasons: Vec<(Box<str>, u64)>,
    /// Number of events that did not arrive and that no loss report explains.
    pub missing: u64,
    /// The first [`RANGES_MAX`] ranges of sequence numbers whose events never arrived and were not reported as lost.
    pub missing_ranges: Vec<(u64, u64)>,
    /// Number of messages in the topic that duplicated an earlier one.
    pub duplicates_removed: u64,
    /// Number of new events that arrived after a higher sequence number of the same stream and partition.
    pub order_violations: u64,
    /// Number of events stored without a duplicate check, because their sequence numbers were too old (see
    /// [`Intervals::floor`]).
    pub unchecked: u64,
    /// Time at which the broker accepted the stream's first event, in Unix milliseconds.
    pub first_ms: i64,
    pub last_ms: i64,
}

/// Maximum number of gaps listed in a [`Summary`]. This is enough to act on, and keeps a response with thousands of
/// streams small.
pub const RANGES_MAX: usize = 16;

/// Delivery audit of all streams of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneAudit {
    names: HashMap<Box<str>, usize>,
    /// Number of streams per gateway.
    nodes: HashMap<Box<str>, usize>,
    streams: Vec<StreamAudit>,
    /// Number of sequence number ranges held for all streams, which is checked against [`INTERVALS_MAX`].
    intervals: usize,
    /// Indices of the streams that changed since the last [`LaneAudit::take_changed`].
    changed: Vec<usize>,
    /// Detects duplicates in event streams that exceed the audit's size limits. Kept only in memory.
    dedup_cache: DedupCache,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StreamAudit {
    name: Box<str>,
    seen: Intervals,
    duplicates: u64,
    violations: u64,
    unchecked: u64,
    first_ms: i64,
    last_ms: i64,
    /// Highest sequence number seen in each partition.
    highest: Vec<(u32, u64)>,
    /// Losses that the gateway reported, sorted by first sequence number.
    losses: Vec<Loss>,
    changed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the saved state of the delivery audit is corrupt or has an unsupported version (this Tidegate supports up to \
     version {SNAPSHOT_VERSION})"
)]
pub struct SnapshotError;

impl LaneAudit {
    /// Records the arrival of sequence number `seq` of `stream`, and returns whether the event is new.
    pub fn observe(&mut self, stream: &str, seq: u64, arrival: EventArrival) -> Verdict {
        let Some(index) = self.index(stream, arrival.at_ms) else {
            let is_known = stream.len() <= STREAM_BYTES_MAX && self.dedup_cache.observe(stream, seq);
            return if is_known { Verdict::Duplicate } else { Verdict::Unchecked };
        };
        let is_full = self.intervals >= INTERVALS_MAX;
        let stream = self.mark_changed(index);
        let before = stream.seen.interval_count();
        let verdict = stream.observe(seq, arrival);
        if is_full && stream.seen.interval_count() > before {
            stream.seen.shrink_to(INTERVALS_FAIR);
        }
        let now = stream.seen.interval_count();
        self.intervals = self.intervals + now - before;
        verdict
    }

    /// Records which events of `stream` its gateway has reported as lost so far. Returns `true` if the report adds new
    /// losses.
    ///
    /// The total never decreases, because an older report can arrive after a newer one when reports are read again.
    pub fn report(&mut self, stream: &str, losses: Vec<Loss>, at_ms: i64) -> bool {
        let sum = |losses: &[Loss]| losses.iter().fold(0_u64, |sum, loss| sum.saturating_add(loss.events));
        let Some(index) = self.index(stream, at_ms) else { return false };
        let has_new_losses = sum(&losses) > sum(&self.streams[index].losses);
        if has_new_losses {
            self.mark_changed(index).losses = losses;
        }
        has_new_losses
    }

    /// Returns the index of `stream`, adding the stream if the limits allow it.
    fn index(&mut self, stream: &str, at_ms: i64) -> Option<usize> {
        if let Some(&index) = self.names.get(stream) {
            return Some(index);
        }
        let is_full = self.nodes.get(node_of(stream)).is_some_and(|streams| *streams >= STREAMS_OF_NODE_MAX);
        if is_full || self.streams.len() >= STREAMS_MAX || stream.len() > STREAM_BYTES_MAX {
            return None;
        }
        *self.nodes.entry(node_of(stream).into()).or_default() += 1;
        self.names.insert(stream.into(), self.streams.len());
        self.streams.push(StreamAudit { name: stream.into(), first_ms: at_ms, ..StreamAudit::default() });
        Some(self.streams.len() - 1)
    }

    fn mark_changed(&mut self, index: usize) -> &mut StreamAudit {
        let entry = &mut self.streams[index];
        if !entry.changed {
            entry.changed = true;
            self.changed.push(index);
        }
        entry
    }

    /// Returns the name and summary of every stream that changed since the last call.
    pub fn take_changed(&mut self) -> impl Iterator<Item = (&str, Summary)> {
        let changed = std::mem::take(&mut self.changed);
        for &index in &changed {
            self.streams[index].changed = false;
        }
        changed.into_iter().map(|index| (&*self.streams[index].name, self.streams[index].summary()))
    }

    /// Returns the name, summary and serialized state of each changed stream. Unlike [`LaneAudit::take_changed`], does
    /// not clear the list of changes.
    pub fn changed(&self) -> impl Iterator<Item = (&str, Summary, Vec<u8>)> {
        self.changed.iter().map(|&index| {
            let (stream, mut part) = (&self.streams[index], Vec::new());
            stream.snapshot(&mut part);
            (&*stream.name, stream.summary(), part)
        })
    }

    /// Builds an audit snapshot from the separately serialized states of its event streams, and appends it to `out`.
    pub fn join(parts: &[Vec<u8>], out: &mut Vec<u8>) {
        out.push(SNAPSHOT_VERSION);
        encode_varint(parts.len() as u64, out);
        parts.iter().for_each(|part| out.extend_from_slice(part));
    }

    pub fn summaries(&self) -> impl Iterator<Item = (&str, Summary)> {
        self.streams.iter().map(|s| (&*s.name, s.summary()))
    }

    /// Appends a snapshot of all streams to `out`.
    pub fn snapshot(&self, out: &mut Vec<u8>) {
        out.push(SNAPSHOT_VERSION);
        encode_varint(self.streams.len() as u64, out);
        for stream in &self.streams {
            stream.snapshot(out);
        }
    }

    /// Parses the output of [`LaneAudit::snapshot`]. Trailing bytes are an error.
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let mut fields = FieldReader(bytes);
        let version = fields.u8().ok_or(SnapshotError)?;
        if !(1..=SNAPSHOT_VERSION).contains(&version) {
            return Err(SnapshotError);
        }
        let mut audit = Self::default();
        for _ in 0..read_varint(&mut fields).ok_or(SnapshotError)? {
            let stream = StreamAudit::restore(&mut fields, version).ok_or(SnapshotError)?;
            if audit.names.insert(stream.name.clone(), audit.streams.len()).is_some() {
                return Err(SnapshotError);
            }
            *audit.nodes.entry(node_of(&stream.name).into()).or_default() += 1;
            audit.intervals += stream.seen.interval_count();
            audit.streams.push(stream);
        }
        if fields.0.is_empty() { Ok(audit) } else { Err(SnapshotError) }
    }
}

/// Returns the node ID from a stream name of the form `node.incarnation.lane`.
fn node_of(stream: &str) -> &str {
    stream.split_once('.').map_or(stream, |(node, _)| node)
}

impl StreamAudit {
    fn observe(&mut self, seq: u64, arrival: EventArrival) -> Verdict {
        match self.seen.insert(seq) {
            Outcome::Known => {
                self.duplicates += u64::from(!arrival.is_redelivery);
                return Verdict::Duplicate;
            }
            // A redelivered event was stored on its first delivery, because entries are accepted without gaps (see
            // `contiguity`).
            Outcome::Forgotten if arrival.is_redelivery => return Verdict::Duplicate,
            Outcome::Forgotten => {
                self.seen.count_forgotten();
                self.unchecked += 1;
                return Verdict::Unchecked;
            }
            Outcome::New => {}
        }
        // A loss report can create the stream before its first event arrives.
        self.first_ms = if self.seen.count() == 1 { arrival.at_ms } else { self.first_ms.min(arrival.at_ms) };
        self.last_ms = self.last_ms.max(arrival.at_ms);
        match self.highest.iter().position(|(p, _)| *p == arrival.partition) {
            Some(at) if seq < self.highest[at].1 => self.violations += 1,
            Some(at) => self.highest[at].1 = seq,
            None if self.highest.len() < PARTITIONS_MAX => self.highest.push((arrival.partition, seq)),
            None => {}
        }
        Verdict::New
    }

    fn summary(&self) -> Summary {
        let settled = losses::reconcile(&self.seen, &self.losses, RANGES_MAX);
        Summary {
            first: self.seen.lowest(),
            last: self.seen.highest(),
            delivered: self.seen.count(),
            acknowledged: settled.acknowledged,
            lost: settled.lost,
            lost_reasons: settled.reasons,
            missing: settled.missing,
            missing_ranges: settled.missing_ranges,
            duplicates_removed: self.duplicates,
            order_violations: self.violations,
            unchecked: self.unchecked,
            first_ms: self.first_ms,
            last_ms: self.last_ms,
        }
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        encode_varint(self.name.len() as u64, out);
        out.extend_from_slice(self.name.as_bytes());
        for number in [self.duplicates, self.violations, self.unchecked] {
            encode_varint(number, out);
        }
        for ms in [self.first_ms, self.last_ms] {
            out.extend_from_slice(&ms.to_le_bytes());
        }
        encode_varint(self.highest.len() as u64, out);
        for (partition, highest) in &self.highest {
            encode_varint(u64::from(*partition), out);
            encode_varint(*highest, out);
        }
        encode_varint(self.seen.floor(), out);
        encode_varint(self.seen.count(), out);
        encode_varint(self.seen.interval_count() as u64, out);
        let mut before = self.seen.floor();
        for (start, end) in self.seen.iter() {
            encode_varint(start - before, out);
            encode_varint(end - start, out);
            before = end;
        }
        encode_varint(self.losses.len() as u64, out);
        for loss in &self.losses {
            for number in [loss.first, loss.last - loss.first, loss.events, loss.reason.len() as u64] {
                encode_varint(number, out);
            }
            out.extend_from_slice(loss.reason.as_bytes());
        }
    }

    fn restore(fields: &mut FieldReader<'_>, version: u8) -> Option<Self> {
        let mut stream = Self {
            name: read_text(fields)?.into(),
            duplicates: read_varint(fields)?,
            violations: read_varint(fields)?,
            unchecked: read_varint(fields)?,
            first_ms: i64::from_le_bytes(fields.array()?),
            last_ms: i64::from_le_bytes(fields.array()?),
            ..Self::default()
        };
        for _ in 0..read_varint(fields)? {
            let partition = u32::try_from(read_varint(fields)?).ok()?;
            stream.highest.push((partition, read_varint(fields)?));
        }
        let (floor, count) = (read_varint(fields)?, read_varint(fields)?);
        let (mut end, mut intervals) = (floor, Vec::new());
        for _ in 0..read_varint(fields)? {
            let start = end.checked_add(read_varint(fields)?)?;
            end = start.checked_add(read_varint(fields)?)?;
            intervals.push((start, end));
        }
        stream.seen = Intervals::from_parts(floor, count, intervals)?;
        let kept = if version == 1 { 0 } else { read_varint(fields)? };
        if kept > LOSSES_MAX as u64 {
            return None;
        }
        let losses = (0..kept).map(|_| read_loss(fields)).collect::<Option<Vec<_>>>()?;
        stream.losses = losses::sorted(losses);
        Some(stream)
    }
}

/// Reads a number in LEB128.
fn read_varint(fields: &mut FieldReader<'_>) -> Option<u64> {
    let mut n = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = fields.u8()?;
        n |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(n);
        }
    }
    None
}

fn read_text<'a>(fields: &mut FieldReader<'a>) -> Option<&'a str> {
    let length = usize::try_from(read_varint(fields)?).ok()?;
    std::str::from_utf8(fields.take(length)?).ok()
}

fn read_loss(fields: &mut FieldReader<'_>) -> Option<Loss> {
    let first = read_varint(fields)?;
    let last = first.checked_add(read_varint(fields)?)?;
    let events = read_varint(fields)?;
    let reason = read_text(fields).filter(|reason| reason.len() <= REASON_BYTES_MAX)?;
    Some(Loss { first, last, events, reason: reason.into() })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn arrival(partition: u32) -> EventArrival {
        EventArrival { partition, at_ms: 5, is_redelivery: false }
    }

    /// Reference model of the audit that keeps every sequence number.
    #[derive(Default)]
    struct Model {
        seen: BTreeMap<String, BTreeSet<u64>>,
        duplicates: BTreeMap<String, u64>,
        violations: BTreeMap<String, u64>,
        highest: BTreeMap<(String, u32), u64>,
    }

    impl Model {
        fn observe(&mut self, stream: &str, partition: u32, seq: u64, again: bool) -> Verdict {
            if !self.seen.entry(stream.into()).or_default().insert(seq) {
                *self.duplicates.entry(stream.into()).or_default() += u64::from(!again);
                return Verdict::Duplicate;
            }
            let highest = self.highest.entry((stream.into(), partition)).or_default();
            if seq < *highest {
                *self.violations.entry(stream.into()).or_default() += 1;
            }
            *highest = seq.max(*highest);
            Verdict::New
        }
    }

    proptest! {
        #[test]
        fn the_audit_agrees_with_one_that_keeps_everything(
            events in proptest::collection::vec((0u8..3, 0u32..3, 1u64..40, any::<bool>()), 0..200),
            cut in 0usize..200,
        ) {
            let (mut audit, mut model) = (LaneAudit::default(), Model::default());
            for (i, (stream, partition, seq, is_redelivery)) in events.into_iter().enumerate() {
                let stream = format!("node{stream}.life.lane");
                let arrival = EventArrival { partition, at_ms: i as i64, is_redelivery };
                let expected = model.observe(&stream, partition, seq, is_redelivery);
                prop_assert_eq!(audit.observe(&stream, seq, arrival), expected);
                if i == cut {
                    let mut bytes = Vec::new();
                    audit.snapshot(&mut bytes);
                    audit = LaneAudit::restore(&bytes).unwrap();
                }
            }
            for (name, summary) in audit.summaries() {
                let seen = &model.seen[name];
                prop_assert_eq!(summary.delivered, seen.len() as u64);
                prop_assert_eq!(summary.first, *seen.first().unwrap());
                prop_assert_eq!(summary.last, *seen.last().unwrap());
                prop_assert_eq!(summary.missing, summary.last - seen.len() as u64);
                prop_assert_eq!(summary.duplicates_removed, *model.duplicates.get(name).unwrap_or(&0));
                prop_assert_eq!(summary.order_violations, *model.violations.get(name).unwrap_or(&0));
            }
            prop_assert_eq!(audit.summaries().count(), model.seen.len());
        }

        #[test]
        fn how_partitions_interleave_changes_nothing_but_the_way_there(
            seqs in Just((1u64..80).collect::<Vec<_>>()).prop_shuffle(), partitions in 1u64..5,
        ) {
            // Any interleaving of partitions that keeps each one's order.
            let mut queues: Vec<Vec<u64>> = (0..partitions).map(|p| (1..80).filter(|s| s % partitions == p).rev().collect()).collect();
            let mut audit = LaneAudit::default();
            for pick in seqs {
                let p = (pick % partitions) as usize;
                if let Some(seq) = queues[p].pop() {
                    prop_assert_eq!(audit.observe("a.b.c", seq, arrival(p as u32)), Verdict::New);
                }
            }
            let (_, summary) = audit.summaries().next().unwrap();
            prop_assert_eq!((summary.delivered, summary.missing, summary.order_violations), (79, 0, 0));
        }

        #[test]
        fn a_damaged_snapshot_is_an_error_or_another_audit_but_never_a_panic(at in 0usize..80, bit in 0u8..8) {
            let mut audit = LaneAudit::default();
            for seq in [1, 2, 3, 7, 9, 10] {
                audit.observe("press.00ff.alarms", seq, arrival((seq % 2) as u32));
            }
            let mut bytes = Vec::new();
            audit.snapshot(&mut bytes);
            for cut in 0..bytes.len() {
                prop_assert!(LaneAudit::restore(&bytes[..cut]).is_err());
            }
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
                let _ = LaneAudit::restore(&bytes);
            }
        }
    }

    #[test]
    fn what_a_gateway_reports_lost_is_not_missing_and_is_remembered() {
        let mut audit = LaneAudit::default();
        let loss = |last| vec![Loss { first: 3, last, events: last - 2, reason: "full".into() }];
        for seq in [1, 2, 7] {
            audit.observe("a.b.c", seq, arrival(0));
        }
        let of =
            |audit: &LaneAudit| audit.summaries().map(|(_, s)| (s.acknowledged, s.delivered, s.lost, s.missing)).next();
        assert_eq!(of(&audit), Some((7, 3, 0, 4)));
        assert!(audit.report("a.b.c", loss(5), 1));
        assert_eq!(of(&audit), Some((7, 3, 3, 1)));
        assert!(!audit.report("a.b.c", loss(4), 1), "an older report that is read again");
        let mut bytes = Vec::new();
        audit.snapshot(&mut bytes);
        let again = LaneAudit::restore(&bytes).unwrap();
        assert_eq!(of(&again), Some((7, 3, 3, 1)));
        // Version 1 of the snapshot format had no losses.
        let mut audit = LaneAudit::default();
        audit.observe("a.b.c", 1, arrival(0));
        let mut bytes = Vec::new();
        audit.snapshot(&mut bytes);
        (bytes[0], _) = (1, bytes.pop());
        assert_eq!(of(&LaneAudit::restore(&bytes).unwrap()), Some((1, 1, 0, 0)));
    }

    #[test]
    fn a_redelivery_is_removed_but_is_no_duplicate() {
        let mut audit = LaneAudit::default();
        assert_eq!(audit.observe("a.b.c", 1, arrival(0)), Verdict::New);
        let again = EventArrival { is_redelivery: true, ..arrival(0) };
        assert_eq!(audit.observe("a.b.c", 1, again), Verdict::Duplicate);
        assert_eq!(audit.summaries().next().unwrap().1.duplicates_removed, 0);
    }

    /// One partition was read far ahead of another, and then the process stopped.
    #[test]
    fn a_redelivery_is_removed_where_single_numbers_are_forgotten() {
        let mut audit = LaneAudit::default();
        for gap in 0..crate::intervals::INTERVALS_MAX as u64 + 2 {
            audit.observe("a.1.x", 2 * gap + 1, arrival(0));
        }
        let delivered = |audit: &LaneAudit| audit.summaries().next().unwrap().1.delivered;
        let before = delivered(&audit);
        assert_eq!(audit.observe("a.1.x", 2, arrival(1)), Verdict::Unchecked);
        assert_eq!(audit.observe("a.1.x", 2, EventArrival { is_redelivery: true, ..arrival(1) }), Verdict::Duplicate);
        assert_eq!(delivered(&audit), before + 1);
    }

    #[test]
    fn only_changed_streams_are_reported_again() {
        let mut audit = LaneAudit::default();
        audit.observe("a.b.c", 1, arrival(0));
        audit.observe("d.e.f", 2, arrival(0));
        assert_eq!(audit.take_changed().count(), 2);
        audit.observe("d.e.f", 4, arrival(0));
        let changed: Vec<_> = audit.take_changed().map(|(name, s)| (name.to_owned(), s.missing_ranges)).collect();
        assert_eq!(changed, [("d.e.f".to_owned(), vec![(1, 1), (3, 3)])]);
    }

    #[test]
    fn streams_with_a_gap_behind_every_event_take_a_bounded_memory_and_nothing_from_others() {
        let mut audit = LaneAudit::default();
        let leave_gaps = |audit: &mut LaneAudit, stream: &str| {
            (0..100).for_each(|n| assert_eq!(audit.observe(stream, 2 * n + 1, arrival(0)), Verdict::New));
            audit.streams[audit.names[stream]].seen.interval_count()
        };
        assert_eq!(leave_gaps(&mut audit, "good.b.c"), 100);
        // Other streams have used up the remaining intervals.
        audit.intervals = INTERVALS_MAX;
        for n in 0..10 {
            assert_eq!(leave_gaps(&mut audit, &format!("odd.{n}.c")), INTERVALS_FAIR);
        }
        assert_eq!(audit.intervals, INTERVALS_MAX + 10 * INTERVALS_FAIR);
        assert_eq!(audit.observe("good.b.c", 1, arrival(0)), Verdict::Duplicate);
    }

    #[test]
    fn a_gateway_that_begins_anew_without_end_uses_up_its_own_streams_only() {
        let mut audit = LaneAudit::default();
        let unchecked = |audit: &mut LaneAudit| {
            let bad = |n: usize| format!("bad.{n}.c");
            (0..2 * STREAMS_MAX).filter(|n| audit.observe(&bad(*n), 1, arrival(0)) == Verdict::Unchecked).count()
        };
        assert_eq!(unchecked(&mut audit), 2 * STREAMS_MAX - STREAMS_OF_NODE_MAX);
        let mut bytes = Vec::new();
        audit.snapshot(&mut bytes);
        audit = LaneAudit::restore(&bytes).unwrap();
        assert_eq!(audit.observe("bad.new.c", 1, arrival(0)), Verdict::Unchecked);
        for verdict in [Verdict::New, Verdict::Duplicate] {
            assert_eq!(audit.observe("good.b.c", 1, arrival(0)), verdict);
        }
    }

    #[test]
    fn beyond_the_limit_of_streams_events_are_kept_unchecked() {
        let mut audit = LaneAudit::default();
        for i in 0..STREAMS_MAX {
            audit.observe(&format!("n{i}.b.c"), 1, arrival(0));
        }
        assert_eq!(audit.observe("one.too.many", 1, arrival(0)), Verdict::Unchecked);
        assert_eq!(audit.observe("n7.b.c", 1, arrival(0)), Verdict::Duplicate);
        assert_eq!(audit.observe(&"x".repeat(STREAM_BYTES_MAX + 1), 1, arrival(0)), Verdict::Unchecked);
    }

    #[test]
    fn what_a_new_gateway_repeats_is_found_although_invented_ones_have_used_up_the_streams() {
        let mut audit = LaneAudit::default();
        let invent = |audit: &mut LaneAudit, streams: std::ops::Range<usize>| {
            streams.for_each(|i| assert_ne!(audit.observe(&format!("odd{i}.b.c"), 1, arrival(0)), Verdict::Duplicate));
        };
        invent(&mut audit, 0..STREAMS_MAX);
        (1..=100).for_each(|seq| assert_eq!(audit.observe("new.b.c", seq, arrival(0)), Verdict::Unchecked));
        invent(&mut audit, STREAMS_MAX..2 * STREAMS_MAX);
        assert_eq!(audit.observe("new.b.c", 100, arrival(0)), Verdict::Duplicate);
        assert_eq!(audit.observe("new.b.c", 101, arrival(0)), Verdict::Unchecked);
    }
}
