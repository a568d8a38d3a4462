//! Divides the uplink between lanes and limits the bytes in flight. Live events go first, and backlogs keep a minimum
//! share. `[pure]`
//!
//! The gateway does not know the capacity of its link. Excess data queues up along the path, for example in a modem,
//! and delays everything behind it. The lanes together therefore keep only as much in flight as the link carries in
//! about [`QUEUE_MAX`], measured from receipts. This window counts compressed bytes, and is divided as follows:
//!
//! 1. Lanes with live events go first, in order of `priority`, and each takes what it needs. Lanes of equal priority
//!    share by `weight`.
//! 2. Lanes with late events share the remainder by `weight`, and get at least `backlog_share`.
//!
//! A starved live lane soon becomes late and then gets part of that share. Events never overtake each other within a
//! lane: the broker treats lower sequence numbers as duplicates, and each device's events must stay in order.
//!
//! `max_rate` is divided by the same rule. Sent bytes count against a lane for as long as a link of that rate would
//! need to carry them.

use std::time::{Duration, Instant};

use super::refusal::ORDINARY_BYTES;

/// Target for the maximum queuing delay along the network path.
const QUEUE_MAX: Duration = Duration::from_millis(400);

/// Initial limit on the bytes in flight, about the same as TCP's initial window. As in TCP slow start, it doubles with
/// every round trip.
const WINDOW_INITIAL: usize = 16 << 10;

/// Minimum window in bytes. It holds two batches, and so enough packets for TCP to notice a loss without a timeout.
const WINDOW_MIN: usize = 8 << 10;

/// Bytes that a batch may have on any link. Smaller batches compress badly, and each costs a header and a receipt.
///
/// It leaves a margin to [`ORDINARY_BYTES`], because a lane waits a round trip behind a larger message than any before.
const BATCH_MIN: usize = ORDINARY_BYTES - ORDINARY_BYTES / 8;

/// A larger batch may fill at most 1/`BATCHES` of the send window, so that several batches are in flight at a time.
const BATCHES: usize = 4;

/// Minimum burst of a rate limit in bytes.
const BURST_MIN: usize = 4 << 10;

/// Round trips by which a lost packet delays the receipts behind it, until TCP has noticed and repeated it.
const LOSS_ROUND_TRIPS: u32 = 3;

/// Maximum age of a ping measurement that is still used to estimate the link's latency.
const PONG_VALID_FOR: Duration = Duration::from_secs(1);

/// The settings that determine how much of the uplink's bandwidth a lane gets: priority, weight and rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneShare {
    /// Priority of the lane. Lower numbers go first, starting at 1.
    pub priority: u32,
    /// Relative share of the bandwidth among lanes that are served at the same priority.
    pub weight: u32,
    /// Rate limit of the lane, in bytes per second.
    pub rate: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaneLoad {
    /// Bytes of events that are batched or sent, and not yet confirmed, after compression.
    pub in_flight: usize,
    /// Whether the lane is sending delayed events from its backlog instead of live events.
    pub late: bool,
    /// Total bytes that the lane has put on the wire, including those about to be written.
    pub spent: u64,
}

/// Limits on how much a lane may send until it next calls the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendGrant {
    /// Maximum bytes in flight, after compression. A single event is always allowed.
    pub window: usize,
    /// Maximum bytes per batch, after compression. A batch that filled the whole window would leave the link idle until
    /// its receipt arrived.
    pub batch: usize,
    /// Number of bytes that the lane may send now, measured after compression.
    pub bytes: usize,
    /// Uncompressed event bytes that the lane may encode now. Data limits assume no compression, because overshooting a
    /// daily limit cannot be corrected later.
    pub events: usize,
}

#[derive(Debug)]
struct ScheduledLane {
    share: LaneShare,
    load: LaneLoad,
    /// Bytes that this lane has sent recently, tracked as a leaky bucket to enforce the gateway-wide `uplink.max_rate`.
    on_link: f64,
    /// Bytes that this lane has sent recently, tracked as a leaky bucket to enforce the lane's own `max_rate`.
    on_lane: f64,
    /// Arrival time and round-trip time of the last pong.
    pong: Option<(Instant, Duration)>,
}

impl ScheduledLane {
    /// Returns the sort key that decides which lane sends first. Lanes with live events go before lanes that are
    /// catching up on a backlog.
    ///
    /// The lowest key goes first. Lanes with live events are ordered by priority.
    fn rank(&self) -> (bool, u32) {
        (self.load.late, if self.load.late { 0 } else { self.share.priority })
    }
}

#[derive(Debug)]
pub struct Schedule {
    /// Fraction of the bandwidth reserved for sending backlogs, so that live events cannot starve them.
    backlog_share: f64,
    /// Rate limit of the whole link, in bytes per second.
    rate: Option<u64>,
    lanes: Vec<ScheduledLane>,
    /// Maximum bytes in flight for all lanes together.
    window: usize,
    /// Base round-trip time, without any queuing delay.
    base_rtt: Duration,
    /// Earliest time at which the send window may shrink again. The delay lets the last reduction take effect.
    next_reduction: Option<Instant>,
    /// Time since which every receipt was delayed by more than [`QUEUE_MAX`].
    delayed_since: Option<Instant>,
    /// Time at which the leaky buckets were last drained.
    last_leak: Option<Instant>,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            backlog_share: 0.0,
            rate: None,
            lanes: Vec::new(),
            window: WINDOW_INITIAL,
            base_rtt: Duration::MAX,
            next_reduction: None,
            delayed_since: None,
            last_leak: None,
        }
    }
}

impl Schedule {
    /// Sets the minimum share for backlogs in percent, and the link's rate limit in bytes per second.
    pub fn configure(&mut self, backlog_percent: u32, rate: Option<u64>) {
        self.backlog_share = f64::from(backlog_percent) / 100.0;
        self.rate = rate;
    }

    /// Registers a lane with the scheduler and returns the index that identifies it in later calls.
    pub fn add(&mut self, share: LaneShare) -> usize {
        self.lanes.push(ScheduledLane { share, load: LaneLoad::default(), on_link: 0.0, on_lane: 0.0, pong: None });
        self.lanes.len() - 1
    }

    pub fn set_share(&mut self, lane: usize, share: LaneShare) {
        self.lanes[lane].share = share;
    }

    /// Records that a lane lost its Pulsar connection.
    ///
    /// Resets the link measurements if no lane has data in flight, because the next connection may use another link.
    pub fn lost(&mut self, lane: usize) {
        self.lanes[lane].load.in_flight = 0;
        self.lanes[lane].pong = None;
        if self.in_flight() == 0 {
            self.window = WINDOW_INITIAL;
            self.base_rtt = Duration::MAX;
            self.next_reduction = None;
            self.delayed_since = None;
            // Pongs from the previous link do not apply to the next one.
            self.lanes.iter_mut().for_each(|lane| lane.pong = None);
        }
    }

    /// Updates the load of a lane and returns what it may send next.
    pub fn grant(&mut self, lane: usize, load: LaneLoad, now: Instant) -> SendGrant {
        self.leak(now);
        let of = &mut self.lanes[lane];
        // The difference is negative if pending bytes were discarded with their connection.
        let spent = load.spent as f64 - of.load.spent as f64;
        of.load = load;
        of.on_link = if self.rate.is_some() { (of.on_link + spent).max(0.0) } else { 0.0 };
        of.on_lane = if of.share.rate.is_some() { (of.on_lane + spent).max(0.0) } else { 0.0 };
        let of = &self.lanes[lane];
        let by_link = self.rate.map(|rate| available(self.share_of(lane, burst(rate), |l| l.on_link), of.on_link));
        let by_lane = of.share.rate.map(|rate| available(burst(rate), of.on_lane));
        SendGrant {
            window: self.share_of(lane, self.window as f64, |l| l.load.in_flight as f64) as usize,
            batch: self.batch_bytes(),
            bytes: by_link.unwrap_or(usize::MAX).min(by_lane.unwrap_or(usize::MAX)),
            events: usize::MAX,
        }
    }

    /// Returns the size of a batch. It leaves [`BATCH_MIN`] only for a size that is worth the wait for its receipt.
    fn batch_bytes(&self) -> usize {
        let part = self.window / BATCHES;
        if part < 2 * ORDINARY_BYTES { BATCH_MIN } else { part }
    }

    /// Divides the capacity `window` among the lanes by priority and weight, and returns the share of lane `me`.
    ///
    /// `taken` returns a lane's current usage.
    fn share_of(&self, me: usize, window: f64, taken: impl Fn(&ScheduledLane) -> f64) -> f64 {
        let mine = &self.lanes[me];
        let others = || self.lanes.iter().enumerate().filter(|(i, l)| *i != me && taken(l) >= 1.0).map(|(_, l)| l);
        let ahead: f64 = others().filter(|l| l.rank() < mine.rank()).map(&taken).sum();
        let backlogs = self.backlog_share * window;
        let left = if mine.load.late {
            (window - ahead).max(backlogs)
        } else if others().any(|l| l.load.late) {
            (window - backlogs - ahead).max(0.0)
        } else {
            (window - ahead).max(0.0)
        };
        let equals: u32 = others().filter(|l| l.rank() == mine.rank()).map(|l| l.share.weight).sum();
        left * f64::from(mine.share.weight) / f64::from(mine.share.weight + equals)
    }

    fn in_flight(&self) -> usize {
        self.lanes.iter().map(|l| l.load.in_flight).sum()
    }

    /// Drains the rate limiters' leaky buckets according to the elapsed time.
    ///
    /// The configured share of the rate is reserved for lanes with a backlog. They request grants less often than live
    /// lanes do, and would get less than their share if all drained equally.
    fn leak(&mut self, now: Instant) {
        let seconds = self.last_leak.map_or(0.0, |then| now.saturating_duration_since(then).as_secs_f64());
        self.last_leak = Some(now);
        let on_link = |late| self.lanes.iter().filter(|l| l.load.late == late).map(|l| l.on_link).sum::<f64>();
        let live = on_link(false);
        let backlogs = on_link(true);
        let carried = self.rate.map_or(0.0, |rate| rate as f64 * seconds);
        let of_backlogs = (self.backlog_share * carried).max(carried - live).min(backlogs);
        let rest = |carried, all| if all > carried { 1.0 - carried / all } else { 0.0 };
        let rests = [rest(carried - of_backlogs, live), rest(of_backlogs, backlogs)];
        for lane in &mut self.lanes {
            lane.on_link *= rests[usize::from(lane.load.late)];
            lane.on_lane = (lane.on_lane - lane.share.rate.map_or(0.0, |rate| rate as f64 * seconds)).max(0.0);
        }
    }

    /// Records the round-trip time of a ping on this lane's connection.
    pub fn pong(&mut self, lane: usize, took: Duration, now: Instant) {
        self.base_rtt = self.base_rtt.min(took);
        self.lanes[lane].pong = Some((now, took));
    }

    /// Adjusts the limit on bytes in flight after Pulsar has confirmed a batch of size `bytes` with latency `took`.
    ///
    /// Returns `true` if the receipt was slow, in which case a ping would show whether the link or the broker is the
    /// cause.
    pub fn receipt(&mut self, lane: usize, bytes: usize, took: Duration, now: Instant) -> bool {
        self.base_rtt = self.base_rtt.min(took);
        // A broker with slow storage still answers pings quickly, which shows that the link is not the bottleneck.
        let pong = self.lanes[lane].pong.filter(|(at, _)| now.saturating_duration_since(*at) < PONG_VALID_FOR);
        let on_link = pong.map_or(took, |(_, pong)| pong.min(took));
        // Saturate, because a pong may have been faster than the current base round-trip time.
        let queue = on_link.saturating_sub(self.base_rtt);
        self.delayed_since = (queue > QUEUE_MAX).then(|| self.delayed_since.unwrap_or(now));
        if queue < QUEUE_MAX / 2 {
            // Grow the window only if at least half of it is in use.
            if 2 * self.in_flight() >= self.window {
                // Double per round trip until the first reduction, then grow slowly to avoid overshooting. Grow less on
                // high-latency links, where an overshoot shows one round trip later and causes a queue of that length.
                self.window += match self.next_reduction {
                    Some(_) => bytes / 4,
                    // On such a link, the last pong may be from before the queue.
                    None if self.base_rtt > QUEUE_MAX && self.is_slow(took) => bytes / 4,
                    None if self.base_rtt > QUEUE_MAX => bytes - bytes / 4,
                    None => bytes,
                };
            }
        } else if self.is_queue_full(queue, took, now) && self.next_reduction.is_none_or(|at| now >= at) {
            if self.window > WINDOW_MIN {
                // The part of the window that fills the path itself must stay.
                let kept = (self.base_rtt + QUEUE_MAX / 2).div_duration_f64(on_link);
                self.window = WINDOW_MIN.max((self.window as f64 * kept) as usize);
            } else {
                // The window is already minimal, so the link's own latency must have increased.
                self.base_rtt = on_link;
            }
            self.next_reduction = Some(now + took);
        }
        self.is_slow(took)
    }

    /// Tells a queue from a lost packet, which delays only the batches that are in flight until TCP has repeated it.
    fn is_queue_full(&self, queue: Duration, took: Duration, now: Instant) -> bool {
        let Some(since) = self.delayed_since else { return false };
        let was_sent_after_first_delay = now.saturating_duration_since(since) >= took;
        // A window that still doubles cannot wait for that evidence.
        self.next_reduction.is_none() || was_sent_after_first_delay || queue > self.base_rtt * LOSS_ROUND_TRIPS
    }

    fn is_slow(&self, round_trip: Duration) -> bool {
        round_trip.saturating_sub(self.base_rtt) >= QUEUE_MAX / 2
    }
}

/// Returns the burst size in bytes for a limit of `rate` bytes per second.
fn burst(rate: u64) -> f64 {
    (rate as f64 * QUEUE_MAX.as_secs_f64()).max(BURST_MIN as f64)
}

/// Returns how many bytes of its bandwidth share a lane has left, or 0 if that is too little for a batch.
///
/// An idle lane may always send one event, so that a small share cannot starve it.
fn available(part: f64, taken: f64) -> usize {
    match part - taken {
        _ if taken < 1.0 => 1.max(part as usize),
        left if left < part / BATCHES as f64 => 0,
        left => left as usize,
    }
}

#[cfg(test)]
mod tests;
