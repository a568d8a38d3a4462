//! The lane for *raw events*: those that stay on the gateway, because summaries are delivered in their place.
//!
//! Nobody appends to it directly. The committer of an ordinary lane takes the selected events out of each append, stores
//! the others, and then passes the selected ones on. So a sender keeps its order, and gets one answer.
//!
//! No uplink reads this lane. An event counts as confirmed once its summary is in another lane. It then yields its space
//! like a delivered event, but never expires by age.
//!
//! Architecture invariant: the raw events that wait for a summary take at most a quarter of the budget, and evict
//! nothing. While there is no room for them, events stay in their ordinary lanes.

use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::{Arc, Weak};

use super::commit_queue::{AppendRequest, PerEvent};
use super::dedup_window::Fingerprint;
use super::lane::OutboxLane;
use super::{AppendError, AppendReceipt, LaneStatus, Outbox, OutboxReader, Seq, StoredEvent, range_scan};
use parking_lot::RwLock;
use tidegate_common::event::record::{self, EventRef};
use tidegate_common::event::time::WINDOW;
use tidegate_config::RAW_LANE;

/// The raw events that wait for a summary may take the budget divided by this.
const WAITING_DIVISOR: u64 = 4;
/// Free space below which events stay in their ordinary lanes, whose `on_full` then decides.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Chooses the events that become raw events.
pub trait RawSelector: Send + Sync {
    /// Returns the length of the windows in which `event` is summed up, in seconds, or `None` to deliver it as it is.
    fn window_s(&self, event: &EventRef<'_>) -> Option<u16>;
}

/// The lane for raw events. Cheap to clone.
#[derive(Clone)]
pub struct RawLane {
    lane: Arc<OutboxLane>,
}

/// Tells the committers whether there are raw events to take out.
#[derive(Default)]
pub struct RawRoute(RwLock<Option<Selection>>);

#[derive(Clone)]
struct Selection {
    lane: Weak<OutboxLane>,
    selector: Arc<dyn RawSelector>,
}

/// How far an append with raw events has come.
#[derive(Debug, Default)]
pub enum Split {
    /// All of its events are for the lane in whose queue it is.
    #[default]
    Whole,
    /// These events follow once the others are stored.
    Ordinary(Box<RawPart>),
    /// This is the receipt of the others.
    Raw(AppendReceipt),
}

#[derive(Debug)]
pub struct RawPart {
    lane: Arc<OutboxLane>,
    records: Records,
}

#[derive(Debug, Default)]
struct Records {
    bytes: Vec<u8>,
    ends: PerEvent<usize>,
    fingerprints: PerEvent<Option<Fingerprint>>,
}

impl Outbox {
    /// Returns `None` unless the lane is open. It is once [`Outbox::add`] has created it.
    pub fn raw(&self) -> Option<RawLane> {
        self.0.lane(RAW_LANE).map(|lane| RawLane { lane })
    }
}

impl RawLane {
    /// Sets what chooses the raw events among those of devices. It is not asked about lanes of priority 1.
    pub fn select_with(&self, selector: Option<Arc<dyn RawSelector>>) {
        let selection = selector.map(|selector| Selection { lane: Arc::downgrade(&self.lane), selector });
        *self.lane.settings.raw_route.0.write() = selection;
    }

    /// Returns a handle for the lane's positions, and for confirming events.
    pub fn reader(&self) -> OutboxReader {
        OutboxReader::new(self.lane.clone())
    }

    pub fn status(&self) -> LaneStatus {
        self.lane.status()
    }

    /// Passes the events in `range` to `visit`, with the times that they have from now on. Returns whether none was
    /// missing. Performs blocking I/O.
    pub fn scan(
        &self,
        range: RangeInclusive<Seq>,
        visit: &mut dyn FnMut(StoredEvent) -> ControlFlow<()>,
    ) -> io::Result<bool> {
        let stamp = self.lane.lane_clock.stamper(*range.start(), *range.end());
        range_scan::scan(&self.lane, range, &mut |stored| visit(stamp(stored)))
    }

    /// Completes once the lane has an event after `seq`. Cancel-safe.
    pub async fn wait_for_event_after(&self, seq: Seq) {
        loop {
            let mut grown = std::pin::pin!(self.lane.changed.notified());
            grown.as_mut().enable();
            if self.lane.state().last > seq {
                return;
            }
            grown.await;
        }
    }

    /// Returns whether the true time could still change the times of the events that were not scanned yet.
    pub fn is_correctable(&self) -> bool {
        let last = self.lane.state().last;
        self.lane.lane_clock.is_correctable(last)
    }

    /// Waits for the true time as long as an uplink would before it sends the events after `seq`. Cancel-safe.
    pub async fn wait_for_true_time(&self, seq: Seq) {
        let (accepted_ms, last) = {
            let state = self.lane.state();
            (state.accepted_ms(seq + 1), state.last)
        };
        if let Some(accepted_ms) = accepted_ms {
            self.lane.lane_clock.wait_for_true_time(seq + 1, accepted_ms, last).await;
        }
    }

    /// Returns the time that an event would get now, in Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.lane.lane_clock.corrected_now_ms()
    }

    /// Returns when the oldest event on disk arrived, in Unix milliseconds.
    pub fn oldest_ms(&self) -> Option<i64> {
        let (first, accepted_ms) = self.lane.state().segments.front().map(|it| (it.first, it.summary.oldest_ms))?;
        Some(self.lane.lane_clock.acceptance(first, accepted_ms).unix_ms)
    }

    /// Returns the first of the events that leave the disk together with `seq`.
    pub fn segment_of(&self, seq: Seq) -> Seq {
        let state = self.lane.state();
        state.segments.get(state.segments.partition_point(|it| it.summary.last < seq)).map_or(seq, |it| it.first)
    }

    /// Returns the number of lost events before `seq`.
    pub fn lost_before(&self, seq: Seq) -> u64 {
        let state = self.lane.state();
        state.loss_log.losses().iter().map(|loss| loss.events.min(seq.saturating_sub(loss.first))).sum()
    }

    /// Returns whether new raw events are taken.
    pub fn has_room(&self) -> bool {
        has_room(&self.lane)
    }

    /// Returns whether the waiting events should get their summaries at once, so that full segments can yield.
    pub fn is_crowded(&self) -> bool {
        let budget = &self.lane.budget;
        let (waiting, full) = waiting_bytes(&self.lane);
        full > 0 && waiting > (budget.max() / (2 * WAITING_DIVISOR)).min(budget.available())
    }
}

impl RawRoute {
    /// Takes the raw events out of the appends that devices have sent to `lane`.
    pub(super) fn split(&self, lane: &OutboxLane, group: &mut [AppendRequest]) {
        let selection = self.0.read().clone();
        let Some(Selection { lane: raw, selector }) = selection else { return };
        if lane.name == RAW_LANE || lane.policy().priority == 1 {
            return;
        }
        let Some(raw) = raw.upgrade().filter(|raw| has_room(raw)) else { return };
        for append in group.iter_mut().filter(|append| append.sender.is_some()) {
            let select = |index| mark(append.record(index), &*selector);
            let marked: Vec<Option<Vec<u8>>> = (0..append.ends.len()).map(select).collect();
            if marked.iter().all(Option::is_none) {
                continue;
            }
            let mut ordinary = Records::default();
            let mut records = Records::default();
            for (index, (marked, fingerprint)) in marked.iter().zip(&append.fingerprints).enumerate() {
                match marked {
                    Some(record) => records.push(record, *fingerprint),
                    None => ordinary.push(append.record(index), *fingerprint),
                }
            }
            ordinary.move_into(append);
            append.split = Split::Ordinary(Box::new(RawPart { lane: raw.clone(), records }));
        }
    }
}

impl std::fmt::Debug for RawRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawRoute").finish_non_exhaustive()
    }
}

impl Split {
    /// Returns the encoded events that were taken out of the append.
    pub(super) fn raw_records(&self) -> &[u8] {
        match self {
            Self::Ordinary(part) => &part.records.bytes,
            Self::Whole | Self::Raw(_) => &[],
        }
    }
}

impl Records {
    fn push(&mut self, record: &[u8], fingerprint: Option<Fingerprint>) {
        self.bytes.extend_from_slice(record);
        self.ends.push(self.bytes.len());
        self.fingerprints.push(fingerprint);
    }

    fn move_into(self, append: &mut AppendRequest) {
        append.records = self.bytes;
        append.ends = self.ends;
        append.fingerprints = self.fingerprints;
    }
}

/// Answers the appends of a commit, or passes on their raw events. A caller may have dropped its future.
pub(super) fn reply(committed: impl Iterator<Item = (AppendRequest, AppendReceipt)>) {
    let mut passed_on = Vec::new();
    let mut raw_lane = None;
    for (mut append, receipt) in committed {
        match std::mem::take(&mut append.split) {
            Split::Whole => drop(append.reply.send(Ok(receipt))),
            Split::Raw(ordinary) => drop(append.reply.send(Ok(combine(ordinary, receipt)))),
            Split::Ordinary(part) => {
                part.records.move_into(&mut append);
                append.split = Split::Raw(receipt);
                raw_lane = Some(part.lane);
                passed_on.push(append);
            }
        }
    }
    for append in raw_lane.map(|lane| lane.queue.push_all(passed_on)).unwrap_or_default() {
        drop(append.reply.send(Err(AppendError::Closed)));
    }
}

fn combine(ordinary: AppendReceipt, raw: AppendReceipt) -> AppendReceipt {
    if ordinary.accepted == 0 {
        let other_lane = Some(raw.other_lane.clone().unwrap_or_else(|| RAW_LANE.into()));
        return AppendReceipt { other_lane, ..raw };
    }
    AppendReceipt { accepted: ordinary.accepted + raw.accepted, repeated: ordinary.repeated + raw.repeated, ..ordinary }
}

/// Returns `record` with the length of its windows, if it is selected. A later change of the tables then cannot affect it.
fn mark(record: &[u8], selector: &dyn RawSelector) -> Option<Vec<u8>> {
    let (event, _) = record::decode(record).ok()?;
    let window_s = selector.window_s(&event)?;
    let mut event = event.to_event();
    event.time_is_ours = record::peek_time(record)?.1 == record::TimeOrigin::Gateway;
    event.extensions.push((WINDOW.to_owned(), window_s.to_string()));
    let mut marked = Vec::new();
    record::encode(&event, &mut marked);
    Some(marked)
}

fn has_room(raw: &OutboxLane) -> bool {
    !is_refusing(raw)
        && raw.queue.has_capacity()
        && raw.budget.available() > FREE_BYTES_MIN
        && waiting_bytes(raw).0 < raw.budget.max() / WAITING_DIVISOR
}

/// The lane takes a second to notice new space. An event that passed it by meanwhile would make its chart approximate.
fn is_refusing(raw: &OutboxLane) -> bool {
    let state = raw.state();
    let (has_refused, lacked_space) = (state.refusing.is_some(), state.lacked_space);
    drop(state);
    has_refused && (!lacked_space || raw.budget.is_under_pressure())
}

/// Returns the disk space of the segments with events that wait for a summary, and that of the full ones among them.
fn waiting_bytes(raw: &OutboxLane) -> (u64, u64) {
    let state = raw.state();
    let waiting = || state.segments.iter().rev().take_while(|segment| segment.summary.last > state.cursor.confirmed());
    let full = waiting().skip(usize::from(state.active));
    (waiting().map(|segment| segment.disk).sum(), full.map(|segment| segment.disk).sum())
}
