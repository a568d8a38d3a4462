//! Streams events live to up to 100,000 subscribers over Server-Sent Events (SSE) and WebSocket.
//!
//! ```text
//! lane writer ─► ring buffer ─► pump: wakes subscribers in groups ─┬─► subscription ─► socket (WebSocket)
//!                                                                  └─► subscription ─► hyper (SSE)
//! ```
//! The lane writer never waits for a subscriber. Each subscriber reads the ring buffer from its own position. One that
//! falls behind is told how many events it missed, and is disconnected if that keeps happening. All subscribers share
//! the same bytes. Without subscribers, an event costs one check of a flag.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::filter::{Filter, FilterError, FilterInput};
use self::ring::{EventRing, NextEvents};
pub use self::ring::{StreamPosition, Transport};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::refusals;
use tidegate_common::sys::{limits, random};

pub mod encrypted;
mod feed;
mod filter;
mod ring;
pub mod socket;

/// Number of consecutive ring buffer overruns allowed before a slow subscriber is disconnected.
const LAGS_MAX: u32 = 16;

/// Maximum number of events sent to a subscriber in one write.
const BATCH_MAX: usize = 64;

/// Idle time after which a keep-alive is sent, so that both ends notice a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Minimum interval between wake-ups of subscribers. Events that arrive faster are sent together.
const WAKE_INTERVAL: Duration = Duration::from_millis(10);

/// Number of groups that subscribers are divided into, so that they can be woken a few at a time. With 100,000
/// subscribers, each group has 49.
const GROUPS: usize = 2048;

/// Number of subscribers to wake before yielding. Waking 100,000 tasks in one go would starve the Pulsar consumers.
const WOKEN_MAX: usize = 32;

/// Maximum number of SSE subscribers. Each needs over ten times the memory of a WebSocket subscriber.
const SSE_SUBSCRIBERS_MAX: usize = 10_000;

/// Minimum time that events stay buffered after the last subscriber disconnects, so that it can reconnect and resume.
/// The buffer is cleared within twice this time.
const IDLE_RETENTION: Duration = Duration::from_secs(60);

/// File descriptors reserved for uses other than subscribers: files, Pulsar connections and API requests.
const OTHER_FILES: u64 = 1000;

/// An event for the live stream, with the fields that subscribers can filter on.
#[derive(Clone, Debug)]
pub struct LiveEvent {
    pub lane: Arc<str>,
    pub gateway: Option<Box<str>>,
    pub device: Option<Box<str>>,
    pub ty: Option<Box<str>>,
    /// The event as JSON, without a trailing newline.
    pub line: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the live stream has reached its limit of {0} subscribers; raise http.max_listeners or the open file limit")]
pub struct SubscriberLimitError(pub usize);

/// Fans events out to all live subscribers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LiveStream(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    ring: RwLock<EventRing>,
    /// Whether there is a subscriber, or was one recently.
    is_active: AtomicBool,
    is_closed: AtomicBool,
    /// Signals a new event to the background task that wakes the subscribers.
    new_event: Notify,
    /// One notifier per group of subscribers, so that subscribers can be woken a few at a time instead of all together.
    groups: Box<[Notify]>,
    /// Number of subscriptions since the start.
    joined: AtomicUsize,
    permits: Arc<Semaphore>,
    /// Limits the number of Server-Sent Events subscribers, which need much more memory than WebSocket subscribers.
    sse_permits: Arc<Semaphore>,
    listeners_max: usize,
    metrics: StreamMetrics,
}

tidegate_common::metrics! {
    struct StreamMetrics {
        dropped: Counter = "cloud_listeners_dropped", "Live stream subscribers disconnected for being too slow";
    }
}

impl Default for LiveStream {
    fn default() -> Self {
        Self::with_capacity(256, StreamMetrics::new(&Metrics::default()))
    }
}

impl LiveStream {
    /// Creates a stream for up to `listeners_max` subscribers, or fewer if the open file limit requires it.
    pub fn new(listeners_max: usize, metrics: &Metrics) -> Self {
        let files = limits::raise_open_files(listeners_max as u64 + OTHER_FILES).unwrap_or(OTHER_FILES);
        let possible = files.saturating_sub(OTHER_FILES).max(files / 4);
        let listeners_max = listeners_max.min(usize::try_from(possible).unwrap_or(usize::MAX));
        Self::with_capacity(listeners_max, StreamMetrics::new(metrics))
    }

    fn with_capacity(listeners_max: usize, metrics: StreamMetrics) -> Self {
        Self(Arc::new(Inner {
            ring: RwLock::new(EventRing::new(new_run())),
            is_active: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            new_event: Notify::new(),
            groups: std::iter::repeat_with(Notify::new).take(GROUPS).collect(),
            joined: AtomicUsize::new(0),
            permits: Arc::new(Semaphore::new(listeners_max)),
            sse_permits: Arc::new(Semaphore::new(listeners_max.min(SSE_SUBSCRIBERS_MAX))),
            listeners_max,
            metrics,
        }))
    }

    /// Returns whether there is a subscriber, or was one recently. If not, callers can skip building a [`LiveEvent`].
    pub fn is_active(&self) -> bool {
        self.0.is_active.load(Ordering::Relaxed)
    }

    pub fn listeners(&self) -> usize {
        self.0.listeners_max - self.0.permits.available_permits()
    }

    /// Publishes `event` to all subscribers without waiting for any of them.
    pub fn send(&self, event: LiveEvent) {
        self.ring_mut().push(event);
        self.0.new_event.notify_one();
    }

    /// Adds a subscriber. It resumes after `after` if that position is still known, and otherwise starts with the next
    /// event.
    pub fn subscribe(
        &self,
        transport: Transport,
        filter: Filter,
        after: Option<StreamPosition>,
    ) -> Result<Subscription, SubscriberLimitError> {
        let (semaphores, max) = match transport {
            Transport::WebSocket => (vec![&self.0.permits], self.0.listeners_max),
            Transport::Sse => {
                (vec![&self.0.permits, &self.0.sse_permits], self.0.listeners_max.min(SSE_SUBSCRIBERS_MAX))
            }
        };
        let mut permits = Vec::with_capacity(semaphores.len());
        for semaphore in semaphores {
            permits.push(semaphore.clone().try_acquire_owned().map_err(|_| SubscriberLimitError(max))?);
        }
        let ring = self.ring_mut();
        self.0.is_active.store(true, Ordering::Relaxed);
        let resumed = after.filter(|position| ring.is_valid_position(*position));
        Ok(Subscription {
            peer: None,
            live: self.clone(),
            transport,
            filter,
            at: resumed.unwrap_or_else(|| ring.end()),
            is_new: true,
            resume_failed: after.is_some() && resumed.is_none(),
            is_behind: false,
            lags: 0,
            group: self.0.joined.fetch_add(1, Ordering::Relaxed) % GROUPS,
            recheck: None,
            _permits: permits.into(),
        })
    }

    /// Wakes the subscribers whenever new events arrive, until shutdown.
    pub async fn pump(self, stopping: CancellationToken) {
        let mut idle_check = tokio::time::interval(IDLE_RETENTION);
        // By default, the checks that a stall has missed would follow each other without a pause.
        idle_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut joined = 0;
        loop {
            tokio::select! {
                () = stopping.cancelled() => break,
                () = self.0.new_event.notified() => {
                    self.wake().await;
                    tokio::time::sleep(WAKE_INTERVAL).await;
                }
                _ = idle_check.tick() => joined = self.clear_if_idle(joined),
            }
        }
        self.0.is_closed.store(true, Ordering::Relaxed);
        self.wake().await;
    }

    async fn wake(&self) {
        let listeners = self.listeners();
        // A group has `listeners / GROUPS` subscribers. Counting in units of `1 / GROUPS` avoids the rounding.
        let mut woken_times_groups = 0;
        for group in &self.0.groups {
            group.notify_waiters();
            woken_times_groups += listeners;
            if woken_times_groups >= WOKEN_MAX * GROUPS {
                woken_times_groups = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Clears the ring buffer if there has been no subscriber since the previous call.
    ///
    /// Returns a subscription count, which the caller passes back as `joined_before` on the next call.
    fn clear_if_idle(&self, joined_before: usize) -> usize {
        let mut ring = self.ring_mut();
        let joined = self.0.joined.load(Ordering::Relaxed);
        if joined == joined_before && self.is_active() && self.listeners() == 0 {
            self.0.is_active.store(false, Ordering::Relaxed);
            let forgotten = std::mem::replace(&mut *ring, EventRing::new(new_run()));
            // Unlock before the events are freed, because the lane writer may be waiting.
            drop(ring);
            drop(forgotten);
        }
        joined
    }

    fn ring(&self) -> RwLockReadGuard<'_, EventRing> {
        self.0.ring.read()
    }

    fn ring_mut(&self) -> RwLockWriteGuard<'_, EventRing> {
        self.0.ring.write()
    }
}

fn new_run() -> u32 {
    random::bits() as u32 // Truncation is fine, because any 32 random bits identify the run.
}

/// A periodic check that a subscriber's credentials are still valid.
struct AccessRecheck {
    is_allowed: Box<dyn FnMut() -> bool + Send + Sync>,
    checked_at: Instant,
    is_revoked: bool,
}

impl fmt::Debug for AccessRecheck {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("AccessRecheck").field("is_revoked", &self.is_revoked).finish_non_exhaustive()
    }
}

/// One subscriber's filter and position in the live stream.
#[derive(Debug)]
pub struct Subscription {
    /// The subscriber's address, to report it if it is too slow.
    pub peer: Option<std::net::IpAddr>,
    live: LiveStream,
    transport: Transport,
    filter: Filter,
    /// Position of the last event that was sent or filtered out.
    at: StreamPosition,
    is_new: bool,
    /// Whether the subscriber asked to resume from a position that is no longer known.
    resume_failed: bool,
    /// Whether the ring buffer may hold more events for this subscriber.
    is_behind: bool,
    lags: u32,
    group: usize,
    recheck: Option<AccessRecheck>,
    _permits: Box<[OwnedSemaphorePermit]>,
}

impl Subscription {
    /// Ends the subscription once `may_stay` returns `false`. The check runs every [`KEEP_ALIVE`], even while events
    /// flow.
    pub fn only_while(&mut self, may_stay: impl FnMut() -> bool + Send + Sync + 'static) {
        self.recheck =
            Some(AccessRecheck { is_allowed: Box::new(may_stay), checked_at: Instant::now(), is_revoked: false });
    }

    fn is_revoked(&mut self) -> bool {
        let Some(recheck) = &mut self.recheck else { return false };
        if recheck.checked_at.elapsed() >= KEEP_ALIVE {
            recheck.checked_at = Instant::now();
            recheck.is_revoked = !(recheck.is_allowed)();
        }
        recheck.is_revoked
    }

    /// Waits for output and appends it to `out`. Returns `false` if the subscription ends after this output. Cancel
    /// safe.
    pub async fn fill(&mut self, out: &mut VecDeque<Bytes>) -> bool {
        // A subscriber that never catches up must not starve other tasks on this thread.
        tokio::task::coop::consume_budget().await;
        if self.is_revoked() {
            return false;
        }
        let live = self.live.clone();
        let silent_until = Instant::now() + KEEP_ALIVE;
        loop {
            let mut notified = std::pin::pin!(live.0.groups[self.group].notified());
            // Register before reading the ring buffer, so that no wake-up is missed.
            notified.as_mut().enable();
            let is_open = self.read_batch(out) && !self.is_closed();
            if !is_open || !out.is_empty() {
                return is_open;
            }
            let is_silent = if self.is_behind {
                // No wake-up comes for events that are already in the ring buffer.
                tokio::task::yield_now().await;
                Instant::now() >= silent_until
            } else {
                tokio::time::timeout_at(silent_until, notified).await.is_err()
            };
            if is_silent {
                out.push_back(self.transport.keep_alive("still here", self.at));
                return true;
            }
        }
    }

    fn count_dropped(&self) {
        self.live.0.metrics.dropped.inc();
        refusals::report(Limit::SubscriberLag, self.peer.map(|peer| peer.to_string()).unwrap_or_default());
    }

    /// Returns whether the process is shutting down.
    fn is_closed(&self) -> bool {
        self.live.0.is_closed.load(Ordering::Relaxed)
    }

    /// Appends the next batch of buffered events to `out`. Returns `false` if the subscriber is too slow.
    fn read_batch(&mut self, out: &mut VecDeque<Bytes>) -> bool {
        if std::mem::take(&mut self.is_new) {
            // Response headers go out with the first bytes, so send the start position right away to confirm the
            // subscription.
            out.push_back(self.transport.keep_alive("listening", self.at));
        }
        if std::mem::take(&mut self.resume_failed) {
            out.push_back(self.transport.notice("lagged", self.at, "{\"skipped\":null}"));
        }
        let NextEvents { skipped, events } = self.live.ring().after(self.at.number, BATCH_MAX);
        if skipped > 0 {
            self.at.number += skipped;
            self.lags += 1;
            let is_too_slow = self.lags > LAGS_MAX;
            let name = if is_too_slow { "dropped" } else { "lagged" };
            out.push_back(self.transport.notice(name, self.at, &format!("{{\"skipped\":{skipped}}}")));
            if is_too_slow {
                self.count_dropped();
                return false;
            }
        }
        self.is_behind = events.len() == BATCH_MAX;
        if !self.is_behind {
            self.lags = 0;
        }
        self.at.number += events.len() as u64;
        for encoded in &events {
            if self.filter.matches(encoded.event.filter_input()) {
                out.push_back(encoded.text(self.transport));
            }
        }
        true
    }

    /// Converts the subscription into the body of an SSE response.
    pub fn into_body(self) -> impl Stream<Item = Result<Bytes, Infallible>> + Send + Sync + 'static {
        futures_util::stream::unfold((self, VecDeque::new(), true), |(mut feed, mut out, mut is_open)| async move {
            while out.is_empty() && is_open {
                is_open = feed.fill(&mut out).await;
            }
            out.pop_front().map(|bytes| (Ok(bytes), (feed, out, is_open)))
        })
    }
}

#[cfg(test)]
mod tests;
