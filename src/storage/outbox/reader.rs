//! Reads a lane's events in order: from memory while the reader keeps up, otherwise from the segment files.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::lane::{Lane, Place};
use super::ledger::{Loss, Reason};
use super::scan::{self, Index};
use super::{ReadError, Seq, Stored};

/// Minimum bytes read from a segment at a time. The excess is buffered for later calls.
const AHEAD_BYTES: usize = 256 * 1024;

/// Reads and confirms the events of one lane.
pub struct Reader {
    pub(super) lane: Arc<Lane>,
    /// Cached block index of the segment being read. Rebuilt on demand.
    pub(super) index: Option<Known>,
    /// Events that were read ahead and not yet returned.
    ahead: VecDeque<Stored>,
    /// The sequence number from which on `ahead` is complete.
    next: Seq,
}

#[derive(Debug)]
pub(super) struct Known {
    store: Seq,
    pub(super) through: Seq,
    pub(super) index: Index,
    /// The segment's thin count when it was indexed. Each thinning replaces the file and invalidates the index.
    halvings: u8,
}

impl Reader {
    pub(super) fn new(lane: Arc<Lane>) -> Self {
        Self { lane, index: None, ahead: VecDeque::new(), next: 0 }
    }

    /// Returns a second handle on the same lane, for confirming events while this one reads.
    pub fn beside(&self) -> Self {
        Self::new(self.lane.clone())
    }

    pub fn lane(&self) -> &str {
        &self.lane.name
    }

    /// Returns the next unconfirmed events at or after `from`, in order: at least one, and up to about `max_bytes`.
    ///
    /// Waits until an event is available. Sequence numbers skip damaged and discarded events. Cancel-safe: a dropped
    /// call consumes nothing.
    pub async fn read(&mut self, from: Seq, max_bytes: usize) -> Result<Vec<Stored>, ReadError> {
        let mut from = from;
        loop {
            // Discarded events directly after the confirmed position advance it, so check again.
            from = from.max(self.begin());
            if self.ahead.front().is_some_and(|s| self.next <= from && from <= s.seq) {
                return Ok(self.take(max_bytes));
            }
            self.ahead.clear();
            let lane = self.lane.clone();
            let grew = lane.grew.notified();
            tokio::pin!(grew);
            grew.as_mut().enable();
            let place = self.lane.book().locate(from, max_bytes);
            match place {
                Place::Memory(blocks) => {
                    let mut events = Vec::new();
                    for block in &blocks {
                        scan::push_records(&block.head, &block.payload, from, &mut events)
                            .map_err(|e| self.error(&e))?;
                    }
                    match self.keep(events) {
                        None => return Ok(self.take(max_bytes)),
                        Some(next) => from = next,
                    }
                }
                Place::Store(store, last) => {
                    let (events, through) = self.read_store(store, last, from, max_bytes.max(AHEAD_BYTES)).await?;
                    if events.is_empty() {
                        // The rest of this segment is damaged, or the segment was removed. Continue after `through`
                        // rather than `last`, because the segment may have grown since it was indexed.
                        from = through + 1;
                        continue;
                    }
                    match self.keep(events) {
                        None => return Ok(self.take(max_bytes)),
                        Some(next) => from = next,
                    }
                }
                Place::Future => grew.await,
            }
        }
    }

    /// Buffers `events`, except the discarded ones. If none remain, returns the sequence number to continue from.
    fn keep(&mut self, events: Vec<Stored>) -> Option<Seq> {
        let next = events.last().map(|last| last.seq + 1);
        self.ahead = events.into();
        let book = self.lane.book();
        // During a redelivery, only the loss log knows which events were discarded. Ignore merged entries, whose ranges
        // also contain delivered events.
        let first = self.ahead.front().map_or(Seq::MAX, |first| first.seq);
        let again = first <= book.cursor.confirmed();
        let whole = book.ledger.losses().iter().filter(|loss| loss.events == loss.last - loss.first + 1);
        let given_up: Vec<_> = whole.map(Loss::gap).filter(|gap| again && gap.1 >= first).collect();
        let is_gone = |seq| book.cursor.is_gone(seq) || given_up.iter().any(|gap| (gap.0..=gap.1).contains(&seq));
        self.ahead.retain(|stored| !is_gone(stored.seq));
        next.filter(|_| self.ahead.is_empty())
    }

    /// Removes at least one event from the buffer, and up to about `max_bytes`.
    fn take(&mut self, max_bytes: usize) -> Vec<Stored> {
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
        let events: Vec<Stored> =
            if all { std::mem::take(&mut self.ahead).into() } else { self.ahead.drain(..count).collect() };
        self.next = events.last().map_or(self.next, |last| last.seq + 1);
        events
    }

    /// Releases the events that were read but not confirmed. They are read again, and may be evicted meanwhile.
    pub fn rest(&mut self) {
        self.ahead.clear();
        self.lane.book().reading = 0;
    }

    /// Discards event `seq` without delivering it. On success the loss is durable, the event is never read again, and
    /// the loss is reported to the cloud. Performs blocking I/O.
    pub fn give_up(&self, seq: Seq, reason: Reason) -> io::Result<()> {
        self.lane.give_up(Loss::all((seq, seq), reason, self.lane.clock.unix_ms()))
    }

    /// Confirms that Pulsar has stored all events up to and including `through`, so their space can be freed. The
    /// position never moves backward.
    pub fn confirm(&self, through: Seq) {
        let mut book = self.lane.book();
        let (last, before) = (book.last, book.cursor.confirmed());
        book.cursor.raise(through, last);
        let confirmed = book.cursor.confirmed();
        if confirmed > before {
            book.again.confirmed(confirmed, Instant::now());
        }
        book.again.arrived(through);
    }

    /// Retains the events confirmed within `keep` before the latest confirmation, as far as disk space allows.
    pub fn keep_confirmed(&self, keep: Duration) {
        self.lane.book().again.keep(keep);
    }

    /// Rewinds the lane, so that the retained confirmed events are read again before the unconfirmed ones.
    pub fn go_back(&self) {
        let mut book = self.lane.book();
        let confirmed = book.cursor.confirmed();
        book.again.go_back(confirmed);
    }

    /// Returns the first sequence number to read: the start of a running redelivery, or else the first unconfirmed
    /// event.
    pub fn begin(&self) -> Seq {
        let book = self.lane.book();
        book.again.begin(book.cursor.confirmed() + 1)
    }

    /// Returns the first unconfirmed sequence number (F in the resume rule), or one past the last if all are confirmed.
    pub fn first_unconfirmed(&self) -> Seq {
        self.lane.book().cursor.confirmed() + 1
    }

    /// Returns the sequence number of the last event on disk, or 0 if there is none yet.
    pub fn last_durable(&self) -> Seq {
        self.lane.book().last
    }

    /// Reads events from a segment. Also returns the sequence number up to which any event that is not in the index is
    /// lost.
    async fn read_store(
        &mut self,
        store: Seq,
        last: Seq,
        from: Seq,
        bytes: usize,
    ) -> Result<(Vec<Stored>, Seq), ReadError> {
        let halvings = self.lane.halvings(store);
        let known = self.index.take().filter(|k| k.store == store && k.through >= from && k.halvings == halvings);
        let lane = self.lane.clone();
        let work = move || -> io::Result<(Option<Known>, Vec<Stored>)> {
            let attempt = |known: Option<Known>, doubt| -> io::Result<_> {
                let known = known.map_or_else(|| learn(&lane, store, last, from, doubt), Ok)?;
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
                    let listed = lane.book().stores.iter().any(|s| s.first == store);
                    if listed {
                        lane.lose((from.max(store), last), "the segment that held the events is missing");
                    }
                    Ok((None, Vec::new()))
                }
                read => read,
            }
        };
        // Keep blocking I/O off the threads that serve connections, because an SD card can be slow.
        let done = tokio::task::spawn_blocking(work).await.map_err(io::Error::other).and_then(|r| r);
        let (known, events) = done.map_err(|e| self.error(&e))?;
        let through = known.as_ref().map_or(last, |k| k.through);
        self.index = known;
        Ok((events, through))
    }

    fn error(&self, error: &io::Error) -> ReadError {
        ReadError { lane: self.lane.name.clone(), reason: error.to_string() }
    }
}

/// Indexes a segment and reports the events that are missing from `from` on. With `doubt`, also decodes every block to
/// verify it.
fn learn(lane: &Lane, store: Seq, last: Seq, from: Seq, doubt: bool) -> io::Result<Known> {
    let halvings = lane.halvings(store);
    let mut index = Index::build(&lane.store_dir(store), lane.settings.tag)?;
    index.restrict(store..=last);
    if doubt {
        index.leave_out_forged(&lane.settings.codec);
    }
    lane.report_damage(store, &index, from.max(store)..=last)?;
    Ok(Known { store, through: last, index, halvings })
}
