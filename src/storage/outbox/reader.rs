//! Reads a lane's events in order: from memory while the reader keeps up, otherwise from the segment files.

use std::collections::VecDeque;
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::block_index::{self, BlockIndex};
use super::lane::{OutboxLane, ReadSource};
use super::loss_log::{Loss, LossReason};
use super::packing::SegmentGuard;
use super::{ReadError, RoutesFile, Runs, Seq, StoredEvent};
use super::{delivered, range_scan};
use tidegate_common::sys::blocking::spawn_blocking;

/// Minimum bytes read from a segment at a time. The excess is buffered for later calls.
const AHEAD_BYTES: usize = 256 * 1024;

/// Reads and confirms the events of one lane.
pub struct OutboxReader {
    pub(super) lane: Arc<OutboxLane>,
    /// Cached block index of the segment being read. Rebuilt on demand.
    pub(super) index: Option<IndexedSegment>,
    /// Events that were read ahead and not yet returned.
    ahead: VecDeque<StoredEvent>,
    /// Sequence number after the last event returned. The read-ahead buffer is valid only for reads from this number
    /// on.
    next: Seq,
}

#[derive(Debug)]
pub(super) struct IndexedSegment {
    segment: Seq,
    pub(super) through: Seq,
    pub(super) index: BlockIndex,
    /// The version of the segment's file that was indexed.
    version: u32,
}

impl OutboxReader {
    pub(super) fn new(lane: Arc<OutboxLane>) -> Self {
        Self { lane, index: None, ahead: VecDeque::new(), next: 0 }
    }

    /// Returns a second handle on the same lane, for confirming events while this one reads.
    pub fn second_handle(&self) -> Self {
        Self::new(self.lane.clone())
    }

    pub fn lane(&self) -> &str {
        &self.lane.name
    }

    pub fn routes_file(&self) -> RoutesFile {
        RoutesFile::in_lane(&self.lane.settings.dir)
    }

    pub fn runs(&self) -> Arc<Runs> {
        self.lane.runs.clone()
    }

    /// Returns whether an event on disk may have the gateway name `gateway`. Confirmed ones count, since a rewind
    /// resends them.
    pub fn has_events_of(&self, gateway: &str) -> bool {
        self.lane.runs.has_name_from(gateway, self.lane.state().oldest())
    }

    /// Returns the next unconfirmed events at or after `from`, in order: at least one, and up to about `max_bytes`.
    ///
    /// Waits until an event is available. Sequence numbers skip damaged and discarded events. Cancel-safe: a dropped
    /// call consumes nothing.
    pub async fn read(&mut self, from: Seq, max_bytes: usize) -> Result<Vec<StoredEvent>, ReadError> {
        let mut from = from;
        loop {
            // Discarded events directly after the confirmed position advance it, so check again.
            from = from.max(self.read_start());
            if self.ahead.front().is_some_and(|s| self.next <= from && from <= s.seq) {
                return Ok(self.take(max_bytes));
            }
            self.ahead.clear();
            let lane = self.lane.clone();
            let grew = lane.changed.notified();
            tokio::pin!(grew);
            grew.as_mut().enable();
            let source = self.lane.state().locate(from, max_bytes);
            match source {
                ReadSource::Memory(blocks) => {
                    let mut events = Vec::new();
                    for block in &blocks {
                        block_index::push_records(&block.head, &block.payload, from, &mut events)
                            .map_err(|e| self.error(&e))?;
                    }
                    match self.buffer(events) {
                        None => return Ok(self.take(max_bytes)),
                        Some(next) => from = next,
                    }
                }
                ReadSource::Segment(segment, last) => {
                    let (events, through) = self.read_segment(segment, last, from, max_bytes.max(AHEAD_BYTES)).await?;
                    if events.is_empty() {
                        // The rest of this segment is damaged, or the segment was removed. Continue after `through`
                        // rather than `last`, because the segment may have grown since it was indexed.
                        from = through + 1;
                        continue;
                    }
                    match self.buffer(events) {
                        None => return Ok(self.take(max_bytes)),
                        Some(next) => from = next,
                    }
                }
                ReadSource::Pending => grew.await,
            }
        }
    }

    /// Returns the first confirmed events in `range` that are still on disk, up to about `max_bytes`, or none.
    pub async fn read_delivered(
        &mut self,
        range: RangeInclusive<Seq>,
        max_bytes: usize,
    ) -> Result<Vec<StoredEvent>, ReadError> {
        let mut from = *range.start();
        let last = (self.first_unconfirmed() - 1).min(*range.end());
        while from <= last {
            let source = self.lane.state().find(from, max_bytes);
            let mut events = Vec::new();
            let mut searched = Seq::MAX - 1;
            match source {
                ReadSource::Memory(blocks) => {
                    for block in &blocks {
                        block_index::push_records(&block.head, &block.payload, from, &mut events)
                            .map_err(|e| self.error(&e))?;
                    }
                }
                ReadSource::Segment(segment, end) => {
                    (events, searched) = self.read_segment(segment, end, from, max_bytes).await?
                }
                ReadSource::Pending => {}
            }
            from = events.last().map_or(searched, |event| event.seq) + 1;
            events.retain(|event| event.seq <= last);
            self.buffer(events);
            if !self.ahead.is_empty() {
                return Ok(std::mem::take(&mut self.ahead).into());
            }
        }
        Ok(Vec::new())
    }

    /// Passes the events in `range` to `visit` as they are stored. Returns whether none was missing. Performs blocking I/O.
    pub fn scan(
        &self,
        range: RangeInclusive<Seq>,
        visit: &mut dyn FnMut(StoredEvent) -> ControlFlow<()>,
    ) -> io::Result<bool> {
        range_scan::scan(&self.lane, range, visit)
    }

    /// Returns the first sequence number that may still be on disk.
    pub fn oldest(&self) -> Seq {
        self.lane.state().oldest()
    }

    /// Returns whether the lane keeps its delivered events for the cloud.
    pub fn keeps_delivered(&self) -> bool {
        !self.lane.settings.keep_delivered.is_zero()
    }

    /// Returns the first of the delivered events that are recent. Sending those again takes little time.
    pub fn recent_start(&self) -> Seq {
        delivered::recent_start(&self.lane.state(), self.lane.settings.window)
    }

    /// Corrects and marks the times of `events`, which must be ascending and about to be sent. They get the same times
    /// in every resend. While the clock is in doubt, this waits a limited time for the true time. Cancel-safe.
    pub async fn stamp(&self, events: &mut [StoredEvent]) {
        self.lane.lane_clock.stamp(events).await;
    }

    /// Adds `events` to the read-ahead buffer, skipping those recorded as lost. If all are skipped, returns the
    /// sequence number to continue from.
    fn buffer(&mut self, events: Vec<StoredEvent>) -> Option<Seq> {
        let next = events.last().map(|last| last.seq + 1);
        self.ahead = events.into();
        let state = self.lane.state();
        // During a redelivery, only the loss log knows which events were discarded. Ignore merged entries, whose ranges
        // also contain delivered events.
        let first = self.ahead.front().map_or(Seq::MAX, |first| first.seq);
        let again = first <= state.cursor.confirmed();
        let whole = state.loss_log.losses().iter().filter(|loss| loss.events == loss.last - loss.first + 1);
        let discarded: Vec<_> = whole.map(Loss::gap).filter(|gap| again && gap.1 >= first).collect();
        let is_gone = |seq| state.cursor.is_gone(seq) || discarded.iter().any(|gap| (gap.0..=gap.1).contains(&seq));
        self.ahead.retain(|stored| !is_gone(stored.seq));
        next.filter(|_| self.ahead.is_empty())
    }

    /// Removes at least one event from the buffer, and up to about `max_bytes`.
    fn take(&mut self, max_bytes: usize) -> Vec<StoredEvent> {
        let mut bytes = 0;
        let mut count = 0;
        for stored in &self.ahead {
            bytes += stored.record.len();
            if count > 0 && bytes > max_bytes {
                break;
            }
            count += 1;
        }
        let all = count == self.ahead.len();
        let events: Vec<StoredEvent> =
            if all { std::mem::take(&mut self.ahead).into() } else { self.ahead.drain(..count).collect() };
        self.next = events.last().map_or(self.next, |last| last.seq + 1);
        events
    }

    /// Marks the events that were read but not confirmed as no longer in flight. They will be read again, unless they
    /// are evicted first.
    pub fn release(&mut self) {
        self.ahead.clear();
        self.lane.state().reading = 0;
    }

    /// Discards event `seq` without delivering it. On success the loss is durable, the event is never read again, and
    /// the loss is reported to the cloud. Performs blocking I/O.
    pub fn discard(&self, seq: Seq, reason: LossReason) -> io::Result<()> {
        self.lane.discard(Loss::all((seq, seq), reason, self.lane.clock.unix_ms()))
    }

    /// Confirms that Pulsar has stored all events up to and including `through`, so their space can be freed. The
    /// position never moves backward.
    pub fn confirm(&self, through: Seq) {
        let mut state = self.lane.state();
        let last = state.last;
        let before = state.cursor.confirmed();
        state.cursor.raise(through, last);
        let confirmed = state.cursor.confirmed();
        if confirmed > before {
            state.redelivery.confirmed(confirmed, Instant::now());
        }
        state.redelivery.arrived(through);
        drop(state);
        self.lane.settings.maintenance.schedule();
    }

    /// Keeps delivered events on disk for `keep`, so that they can be resent after a Pulsar failover.
    ///
    /// The period is measured back from the latest confirmation. Events are deleted earlier if disk space runs low.
    pub fn retain_confirmed(&self, keep: Duration) {
        self.lane.state().redelivery.set_retention(keep);
        self.lane.settings.maintenance.schedule();
    }

    /// Moves the read position back, so that recently delivered events that are still on disk are sent again before the
    /// undelivered ones.
    pub fn rewind(&self) {
        let mut state = self.lane.state();
        let confirmed = state.cursor.confirmed();
        // A backlog of any age may have been confirmed just before this start.
        let recent_start = delivered::recent_start(&state, Duration::MAX);
        state.redelivery.rewind(confirmed, recent_start);
    }

    /// Moves the read position back to the event `from`, so that the confirmed events that are still on disk are sent
    /// again. Returns `false` if no event from there on was delivered.
    pub fn rewind_to(&self, from: Seq) -> bool {
        let mut state = self.lane.state();
        let from = state.loss_log.gaps().fold(from, |from, gap| if gap.0 <= from { from.max(gap.1 + 1) } else { from });
        let confirmed = state.cursor.confirmed();
        if from <= confirmed {
            state.redelivery.rewind_to(from, confirmed);
        }
        from <= confirmed
    }

    /// Returns the first sequence number to read: the start of a running redelivery, or else the first unconfirmed
    /// event.
    pub fn read_start(&self) -> Seq {
        let state = self.lane.state();
        state.redelivery.read_start(state.cursor.confirmed() + 1)
    }

    /// Returns the first unconfirmed sequence number, or one past the last event if all are confirmed.
    pub fn first_unconfirmed(&self) -> Seq {
        self.lane.state().cursor.confirmed() + 1
    }

    /// Returns the sequence number of the last event on disk, or 0 if there is none yet.
    pub fn last_durable(&self) -> Seq {
        self.lane.state().last
    }

    /// Reads events from a segment on disk. Also returns the last sequence number that was searched, so that the caller
    /// can skip missing events up to it.
    async fn read_segment(
        &mut self,
        segment: Seq,
        last: Seq,
        from: Seq,
        bytes: usize,
    ) -> Result<(Vec<StoredEvent>, Seq), ReadError> {
        let known = self.index.take().filter(|k| k.segment == segment && k.through >= from);
        let lane = self.lane.clone();
        let work = move || -> io::Result<(Option<IndexedSegment>, Vec<StoredEvent>)> {
            let guard = SegmentGuard::new(&lane, segment, last);
            let known = known.filter(|known| known.version == guard.version);
            let attempt = |known: Option<IndexedSegment>, doubt| -> io::Result<_> {
                let known = known.map_or_else(|| index_segment(&lane, segment, &guard, from, doubt), Ok)?;
                let events = known.index.read(from, bytes, &lane.settings.codec)?;
                Ok((Some(known), events))
            };
            let read = match attempt(known, false) {
                Err(e) if e.kind() == io::ErrorKind::InvalidData => attempt(None, true),
                read => read,
            };
            match read {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    // The segment was drained or evicted. If the lane still lists it, something else deleted it.
                    let listed = lane.state().segments.iter().any(|s| s.first == segment);
                    if listed {
                        lane.lose_missing_segment(from.max(segment), last)?;
                    }
                    Ok((None, Vec::new()))
                }
                read => read,
            }
        };
        // Keep blocking I/O off the threads that serve connections, because an SD card can be slow.
        let done = spawn_blocking(work).await.map_err(io::Error::other).and_then(|r| r);
        let (known, events) = done.map_err(|e| self.error(&e))?;
        let through = known.as_ref().map_or(last, |k| k.through);
        self.index = known;
        Ok((events, through))
    }

    fn error(&self, error: &io::Error) -> ReadError {
        ReadError { lane: self.lane.name.clone(), reason: error.to_string() }
    }
}

/// Builds a segment's block index, and records any events missing at or after `from` as lost. If `verify_blocks` is
/// set, also decodes every block to check it.
fn index_segment(
    lane: &OutboxLane,
    segment: Seq,
    guard: &SegmentGuard<'_>,
    from: Seq,
    verify_blocks: bool,
) -> io::Result<IndexedSegment> {
    let last = guard.last;
    let mut index = BlockIndex::build(&lane.segment_dir(segment), lane.settings.tag)?;
    index.restrict(segment..=last);
    if verify_blocks {
        index.remove_forged(&lane.settings.codec);
    }
    lane.report_damage(segment, &index, from.max(segment)..=last)?;
    Ok(IndexedSegment { segment, through: last, index, version: guard.version })
}
