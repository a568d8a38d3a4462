//! Implements group commit: one thread per lane writes all queued appends with a single flush, then replies to their
//! senders.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::annotator::{Annotations, NewEvents};
use super::block::{self, Group};
use super::commit_queue::{AppendRequest, PipelinePosition, Queue};
use super::dedup_window::Fingerprint;
use super::lane::OutboxLane;
use super::lane_windows::{LaneWindow, Original};
use super::segment_writer::SegmentWriter;
use super::usage::Sampler;
use super::{AppendError, AppendReceipt, Seq, raw, unstored};
use crate::gather::Gather;
use tidegate_common::event::record;
use tidegate_common::sys::watchdog::WatchedWork;

/// Duration from which a commit hints at a worn card.
const SLOW_COMMIT: Duration = Duration::from_millis(1600);

/// Releases all waiting senders when the committer exits, even after a panic.
struct ExitGuard<'a>(&'a Queue);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// Writes a lane's queued events to disk until the queue is closed and empty.
///
/// A panic is caught and counts as a failed commit. The thread is joined only at shutdown, so if it died, the gateway
/// would accept requests and never reply.
pub fn run(lane: &Arc<OutboxLane>, window: LaneWindow) {
    let _last = ExitGuard(&lane.queue);
    let sampler = Sampler::new(lane.settings.segment_bytes_max);
    let segments = SegmentWriter::new(lane.clone());
    let mut committer = Committer { lane: lane.clone(), segments, window, sampler };
    let work = WatchedWork::new(format!("commit of lane {}", lane.name));
    let mut gather = None;
    while let Some(group) = lane.queue.take(gather) {
        let piece = work.start();
        let appends = group.len();
        let senders = group.iter().filter(|append| !append.is_deferred).count();
        let start = Instant::now();
        unstored::begin_commit(lane, &group);
        let replies = catch_unwind(AssertUnwindSafe(|| committer.commit(group))).unwrap_or_else(|panic| {
            committer.segments.abandon_commit(panic.as_ref());
            lane.settings.annotator.get().inspect(|annotator| annotator.commit_failed());
            Vec::new()
        });
        unstored::end_commit(lane);
        // Include the senders that arrived during the commit, or two halves would take turns forever. Count before
        // replying, or a fast sender would count twice.
        gather = Gather::after(senders + lane.queue.waiting(), start.elapsed());
        raw::reply(replies.into_iter().map(|PlannedReply { append, receipt }| (append, receipt)));
        drop(piece);
        if appends > 0 {
            lane.settings.maintenance.schedule();
        } else if lane.state().refusing.is_none() {
            lane.queue.wait_for_append();
        }
    }
    committer.segments.seal();
}

struct Committer {
    lane: Arc<OutboxLane>,
    segments: SegmentWriter,
    window: LaneWindow,
    sampler: Sampler,
}

struct PlannedReply {
    append: AppendRequest,
    receipt: AppendReceipt,
}

impl Committer {
    /// Stores `group` and returns the receipts for the caller to send. Rejected appends are answered here.
    ///
    /// If `group` is empty, only checks whether a lane that rejects events can accept them again.
    fn commit(&mut self, mut group: Vec<AppendRequest>) -> Vec<PlannedReply> {
        if group.is_empty() {
            self.segments.idle();
            return Vec::new();
        }
        let start = Instant::now();
        self.lane.settings.raw_route.split(&self.lane, &mut group);
        let originals = self.originals(&group);
        let first = self.lane.state().last + 1;
        let mut next = first;
        let mut fresh: HashMap<Fingerprint, Seq> = HashMap::new();
        let mut new: Vec<(usize, usize)> = Vec::with_capacity(group.len()); // (index of the append, index of its event)
        let mut planned: Vec<PlannedReply> = Vec::with_capacity(group.len());
        for append in group {
            if append.position.as_ref().is_some_and(PipelinePosition::is_refused) {
                // Report `Busy` rather than `Full`: we have not checked whether its events are already stored.
                let lane = self.lane.name.clone();
                self.send_rejection(append, AppendError::Busy { lane });
                continue;
            }
            let taken = new.len();
            let receipt = plan(&append, planned.len(), &originals, &mut next, &mut fresh, &mut new);
            let bytes = new[taken..].iter().map(|(_, i)| append.record(*i).len() as u64).sum();
            match self.segments.admit(bytes, append.sender.as_deref()) {
                Ok(()) => planned.push(PlannedReply { append, receipt }),
                Err(error) => {
                    // Roll back the sequence numbers and fingerprints of the rejected append.
                    next -= (new.len() - taken) as u64;
                    new.truncate(taken);
                    fresh.retain(|_, seq| *seq < next);
                    self.send_rejection(append, error);
                }
            }
        }
        let annotations = self.annotate(first, &planned, &new);
        let records = annotations.apply(first, new.iter().map(|(a, i)| planned[*a].append.record(*i)));
        // A commit has at most GROUP_BYTES_MAX plus one append, and each event takes at least about 30 bytes.
        let len = u32::try_from(new.len() + annotations.added.len()).unwrap_or(u32::MAX);
        let tag = self.lane.settings.tag;
        let run = self.lane.runs.current().id;
        let accepted_ms = self.lane.lane_clock.accept(first, len.into());
        let group = Group { tag, run, first, len, accepted_ms };
        let blocks = block::pack(&group, self.lane.settings.codec.sealer(), records);
        let named = !fresh.is_empty();
        match self.segments.commit(&blocks, group.accepted_ms, named) {
            Ok(()) => {
                self.window.insert(fresh);
                self.charge(first, &planned, &new);
                self.lane.metrics.committed_events.inc_by(len.into());
                self.lane.committed_bytes.inc_by(blocks.iter().map(|b| b.payload.len() as u64).sum());
                let took = start.elapsed();
                self.lane.metrics.commit_seconds.observe(took.as_secs_f64());
                if took > SLOW_COMMIT {
                    self.lane.slow_commits.inc();
                }
                planned
            }
            Err(error) => {
                self.lane.settings.annotator.get().inspect(|annotator| annotator.commit_failed());
                planned.into_iter().for_each(|p| self.send_rejection(p.append, error.clone()));
                Vec::new()
            }
        }
    }

    /// Shows the new events of devices to the annotator, if there is one. `first` is the sequence number of the first
    /// event in `new`.
    fn annotate(&mut self, first: Seq, planned: &[PlannedReply], new: &[(usize, usize)]) -> Annotations {
        let Some(annotator) = self.lane.settings.annotator.get() else { return Annotations::default() };
        let of_devices = (first..).zip(new).filter(|(_, (append, _))| planned[*append].append.sender.is_some());
        let records: Vec<_> = of_devices.map(|(seq, (append, i))| (seq, planned[*append].append.record(*i))).collect();
        let events = NewEvents { lane: &self.lane.name, records: &records };
        annotator.annotate(events, &mut |bytes| self.segments.admit(bytes, None).is_ok())
    }

    /// Adds the size of newly stored events to the disk usage statistics of their senders and devices. `first` is the
    /// sequence number of the first event in `new`.
    fn charge(&mut self, first: Seq, planned: &[PlannedReply], new: &[(usize, usize)]) {
        for (seq, (append, i)) in (first..).zip(new) {
            let append = &planned[*append].append;
            let record = append.record(*i);
            let bytes = self.sampler.advance(record.len() as u64);
            if bytes > 0
                && let Ok((event, _)) = record::decode(record)
            {
                self.lane.charge(seq, append.sender.as_deref(), event.key(), bytes);
            }
        }
    }

    /// Returns the events of `group` that are already stored.
    fn originals(&self, group: &[AppendRequest]) -> HashMap<Fingerprint, Original> {
        let mut originals =
            self.window.find(group.iter().flat_map(|append| append.fingerprints.iter()).flatten().copied());
        // The gateway itself may put one event into two lanes.
        let of_devices = group.iter().filter(|append| append.sender.is_some());
        let events = of_devices.flat_map(|append| append.fingerprints.iter()).flatten().copied();
        self.window.find_in_other_lanes(events, &mut originals);
        originals
    }

    fn send_rejection(&self, append: AppendRequest, error: AppendError) {
        self.lane.metrics.refused.inc_by(append.fingerprints.len() as u64);
        // An append that only follows a rejected one is `Busy`, whatever the cause.
        if !matches!(error, AppendError::Busy { .. }) || self.lane.state().refusing.is_some() {
            unstored::pass_on(&self.lane, &append.records);
            unstored::pass_on(&self.lane, append.split.raw_records());
        }
        if let Some(position) = &append.position {
            position.refuse();
        }
        let _ = append.reply.send(Err(error));
    }
}

/// Assigns sequence numbers to the events of `append` that are not duplicates, and returns the receipt to reply with.
fn plan(
    append: &AppendRequest,
    index: usize,
    originals: &HashMap<Fingerprint, Original>,
    next: &mut Seq,
    fresh: &mut HashMap<Fingerprint, Seq>,
    new: &mut Vec<(usize, usize)>,
) -> AppendReceipt {
    let start = *next;
    let mut repeats = Vec::new();
    for (i, name) in append.fingerprints.iter().enumerate() {
        if let Some(name) = name {
            let in_this_commit = || fresh.get(name).map(|&seq| Original { other_lane: None, seq });
            if let Some(original) = originals.get(name).cloned().or_else(in_this_commit) {
                repeats.push(original);
                continue;
            }
            fresh.insert(*name, *next);
        }
        new.push((index, i));
        *next += 1;
    }
    let accepted = append.fingerprints.len() as u64;
    let repeated = repeats.len() as u64;
    let Some(original) = repeats.first().filter(|_| repeated == accepted) else {
        return AppendReceipt { accepted, repeated, first: start, last: *next - 1, other_lane: None };
    };
    let numbers = repeats.iter().filter(|repeat| repeat.other_lane == original.other_lane).map(|repeat| repeat.seq);
    let first = numbers.clone().fold(original.seq, Seq::min);
    let last = numbers.fold(original.seq, Seq::max);
    AppendReceipt { accepted, repeated, first, last, other_lane: original.other_lane.clone() }
}
