//! Lets a part of the gateway read the events of all lanes in the order of their arrival, beside the uplink.
//!
//! Architecture invariant: a follower never costs an event. It records no loss, delays no eviction, and the delivered
//! events that it holds on disk yield as soon as that makes room for a new one.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::block_index::{self, BlockIndex};
use super::clock_periods::Acceptance;
use super::lane::{OutboxLane, ReadSource};
use super::packing::SegmentGuard;
use super::unstored::{UnstoredQueue, UnstoredQueues};
use super::{Outbox, ReadError, Seq, StoredEvent, inspect};
use tidegate_common::sys::blocking::spawn_blocking;

/// The bytes of one lane that are read at a time.
const READ_BYTES: usize = 64 << 10;

/// The last sequence number that was read, by the lane's name. A lane that is missing is read from its start.
pub type Positions = BTreeMap<String, Seq>;

/// What the lanes know about the followers.
#[derive(Debug, Default)]
pub struct Followers {
    commits: watch::Sender<()>,
    holds: Mutex<Vec<Weak<Mutex<Positions>>>>,
    pub(super) unstored: UnstoredQueues,
}

/// Keeps the delivered events after some positions on disk, until it is dropped. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HoldGuard(Arc<Mutex<Positions>>);

#[derive(Clone, Debug)]
pub struct FollowedEvent {
    pub lane: Arc<str>,
    /// For an unstored event, that of the last stored one before it.
    pub seq: Seq,
    /// `false` only after [`OutboxFollower::with_unstored`].
    pub is_stored: bool,
    pub acceptance: Acceptance,
    /// The encoded event as it was accepted, without any correction of its time.
    pub record: Bytes,
}

pub struct OutboxFollower {
    outbox: Outbox,
    /// The lane that is not followed.
    except: &'static str,
    positions: Positions,
    lanes: Vec<FollowedLane>,
    commits: watch::Receiver<()>,
    hold: HoldGuard,
    unstored: Option<Arc<Mutex<UnstoredQueue>>>,
    has_missed_events: bool,
}

struct FollowedLane {
    lane: Arc<OutboxLane>,
    name: Arc<str>,
    /// The first sequence number that is not in `ahead` yet.
    next: Seq,
    ahead: VecDeque<FollowedEvent>,
    index: Option<SegmentIndex>,
}

struct SegmentIndex {
    blocks: BlockIndex,
    first: Seq,
    last: Seq,
    version: u32,
}

impl Followers {
    pub fn notify(&self) {
        self.commits.send_replace(());
    }

    /// Returns whether a follower would need the event `seq` after a crash.
    pub fn needs(&self, lane: &str, seq: Seq) -> bool {
        let holds = lock(&self.holds);
        holds.iter().filter_map(Weak::upgrade).any(|held| lock(&held).get(lane).is_none_or(|position| *position < seq))
    }

    pub fn hold(&self, positions: Positions) -> HoldGuard {
        let guard = HoldGuard(Arc::new(Mutex::new(positions)));
        let mut holds = lock(&self.holds);
        holds.retain(|held| held.strong_count() > 0);
        holds.push(Arc::downgrade(&guard.0));
        guard
    }
}

impl OutboxFollower {
    /// Follows all lanes but `except`, after `positions`. Their events stay on disk until [`Self::release`].
    pub fn new(outbox: &Outbox, except: &'static str, positions: Positions) -> Self {
        let followers = &outbox.0.context.followers;
        let mut hold = positions.clone();
        hold.insert(except.to_owned(), Seq::MAX);
        Self {
            outbox: outbox.clone(),
            except,
            positions,
            lanes: Vec::new(),
            commits: followers.commits.subscribe(),
            hold: followers.hold(hold),
            unstored: None,
            has_missed_events: false,
        }
    }

    /// Also follows the events that the disk does not take from now on. Each of them can come again.
    #[must_use]
    pub fn with_unstored(self) -> Self {
        Self { unstored: Some(self.outbox.0.context.followers.unstored.add(self.except)), ..self }
    }

    /// Returns `known`, moved forward so that about `bytes` of each lane are left at most. Performs blocking I/O.
    pub fn recent_positions(outbox: &Outbox, known: &Positions, bytes: u64) -> Positions {
        // A lane that is closed now has only old events, which must not count as new if it is configured again.
        let mut positions: Positions =
            inspect::lane_names(&outbox.0.context.dir).into_iter().map(|name| (name, Seq::MAX)).collect();
        for (lane, earliest) in Self::positions_before(outbox, bytes) {
            let position = known.get(&lane).map_or(earliest, |known| earliest.max(*known));
            positions.insert(lane, position);
        }
        positions
    }

    /// Returns the positions before the newest segments that hold `bytes` of events, for each open lane.
    pub fn positions_before(outbox: &Outbox, bytes: u64) -> Positions {
        let of_lane = |lane: Arc<OutboxLane>| {
            let state = lane.state();
            let mut position = state.last;
            let mut found = 0;
            for segment in state.segments.iter().rev() {
                if found >= bytes {
                    break;
                }
                found += segment.summary.payload;
                position = segment.first - 1;
            }
            (lane.name.clone(), position)
        };
        outbox.0.lanes().into_iter().map(of_lane).collect()
    }

    /// Returns the next events, or none if all committed ones have been read. Cancel-safe.
    pub async fn read(&mut self) -> Result<Vec<FollowedEvent>, ReadError> {
        self.commits.mark_unchanged();
        self.add_new_lanes();
        for lane in &mut self.lanes {
            self.has_missed_events |= lane.fill().await?;
        }
        let mut events = Vec::new();
        while let Some(lane) = self.lanes.iter_mut().filter(|lane| !lane.ahead.is_empty()).min_by_key(|l| l.order()) {
            events.extend(lane.ahead.pop_front());
            // The lane's next event may have arrived before those of the other lanes.
            if lane.ahead.is_empty() && lane.has_unread_events() {
                break;
            }
        }
        for lane in &self.lanes {
            let position = lane.ahead.front().map_or(lane.next, |event| event.seq) - 1;
            if let Some(known) = self.positions.get_mut(&*lane.name) {
                *known = position;
            }
        }
        if let Some(unstored) = &self.unstored {
            let mut unstored = lock(unstored);
            self.has_missed_events |= std::mem::take(&mut unstored.has_overflowed);
            events = unstored.merge_into(events, &self.positions);
        }
        Ok(events)
    }

    /// Returns whether [`Self::read`] has returned all events that were committed by now.
    pub fn is_caught_up(&self) -> bool {
        !self.commits.has_changed().unwrap_or(false)
            && self.lanes.iter().all(|lane| lane.ahead.is_empty() && !lane.has_unread_events())
    }

    /// Completes once events were committed after the start of the last [`Self::read`]. Cancel-safe.
    pub async fn changed(&mut self) {
        // The sender lives as long as `self.outbox`.
        let _ = self.commits.changed().await;
    }

    /// Returns the positions after the events that [`Self::read`] has returned.
    pub fn positions(&self) -> &Positions {
        &self.positions
    }

    /// Lets the outbox delete the events up to `positions`, because the caller has saved what follows from them.
    pub fn release(&self, mut positions: Positions) {
        positions.insert(self.except.to_owned(), Seq::MAX);
        *lock(&self.hold.0) = positions;
        self.outbox.0.context.maintenance.schedule();
    }

    /// Returns whether events have left the disk or the memory before they were read, since the last call.
    pub fn take_has_missed_events(&mut self) -> bool {
        std::mem::take(&mut self.has_missed_events)
    }

    fn add_new_lanes(&mut self) {
        for lane in self.outbox.0.lanes() {
            if lane.name == self.except || self.lanes.iter().any(|known| *known.name == lane.name) {
                continue;
            }
            let position = self.positions.entry(lane.name.clone()).or_insert_with(|| lane.state().oldest() - 1);
            if *position > lane.state().last {
                *position = lane.runs.current().first - 1;
            }
            let name = lane.name.as_str().into();
            self.lanes.push(FollowedLane { name, next: *position + 1, lane, ahead: VecDeque::new(), index: None });
        }
    }
}

impl FollowedLane {
    fn has_unread_events(&self) -> bool {
        self.next <= self.lane.state().last
    }

    fn order(&self) -> Option<(bool, Option<i64>)> {
        self.ahead.front().map(|event| (event.acceptance.is_this_boot, event.acceptance.running_ms))
    }

    /// Reads more events if there are none ahead. Returns whether any were missing.
    async fn fill(&mut self) -> Result<bool, ReadError> {
        let mut is_any_missing = false;
        while self.ahead.is_empty() {
            let (source, last, is_evicting) = {
                let state = self.lane.state();
                (state.find(self.next, READ_BYTES), state.last, state.evicting.is_some())
            };
            let (events, through) = match source {
                ReadSource::Memory(blocks) => {
                    let mut events = Vec::new();
                    for block in &blocks {
                        block_index::push_records(&block.head, &block.payload, self.next, &mut events)
                            .map_err(|error| self.error(&error))?;
                    }
                    (events, blocks.last().map_or(last, |block| block.head.last))
                }
                ReadSource::Segment(first, last) => self.read_segment(first, last).await?,
                ReadSource::Pending if self.next > last => break,
                ReadSource::Pending if is_evicting => return Err(self.error(&io::ErrorKind::ResourceBusy.into())),
                ReadSource::Pending => (Vec::new(), last),
            };
            let next = events.last().map_or(through, |event| event.seq) + 1;
            is_any_missing |= next - self.next > events.len() as u64;
            self.next = next;
            for StoredEvent { seq, accepted_ms, record } in events {
                let acceptance = self.lane.lane_clock.acceptance(seq, accepted_ms);
                let lane = self.name.clone();
                self.ahead.push_back(FollowedEvent { lane, seq, is_stored: true, acceptance, record });
            }
        }
        Ok(is_any_missing)
    }

    /// Returns events of the segment from `first` to `last`, and the last sequence number that was searched.
    async fn read_segment(&mut self, first: Seq, last: Seq) -> Result<(Vec<StoredEvent>, Seq), ReadError> {
        let from = self.next;
        let index = self.index.take().filter(|i| i.first == first && i.last >= from);
        let lane = self.lane.clone();
        let work = move || -> io::Result<(SegmentIndex, Vec<StoredEvent>)> {
            let guard = SegmentGuard::new(&lane, first, last);
            let mut index = match index.filter(|index| index.version == guard.version) {
                Some(index) => index,
                None => {
                    let mut blocks = BlockIndex::salvage(&lane.segment_dir(first), lane.settings.tag)?;
                    blocks.restrict(first..=guard.last);
                    SegmentIndex { blocks, first, last: guard.last, version: guard.version }
                }
            };
            let codec = &lane.settings.codec;
            let events = index.blocks.read(from, READ_BYTES, codec).or_else(|_| {
                index.blocks.remove_forged(codec);
                index.blocks.read(from, READ_BYTES, codec)
            })?;
            Ok((index, events))
        };
        match spawn_blocking(work).await.map_err(io::Error::other).and_then(|result| result) {
            Ok((index, events)) => {
                let through = index.last;
                self.index = Some(index);
                Ok((events, through))
            }
            // New events matter more than old ones, so a segment that cannot be read is not tried again.
            Err(error) => {
                tracing::warn!(lane = self.lane.name, %error, "cannot read stored events again; skipping them");
                Ok((Vec::new(), last))
            }
        }
    }

    fn error(&self, error: &io::Error) -> ReadError {
        ReadError { lane: self.lane.name.clone(), reason: error.to_string() }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
