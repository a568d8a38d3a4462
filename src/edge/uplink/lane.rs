//! The task of one lane: connects to Pulsar, delivers events, and after any error restarts from the state in the
//! outbox.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Allowed;
use super::batch::Limits;
use super::budget::Held;
use super::deliver::{Delivery, End};
use super::error::LaneError;
use super::metrics::LaneMetrics;
use super::open::{self, Session};
use super::resume::{Effect, Input, NEW_IDENTITY, Resume, Seq};
use super::turns::Place;
use tidegate_common::observe::news::News;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::backoff::Jitter;
use tidegate_common::sys::clock::Clock;
use tidegate_config::edge::{Cluster, Compression};
use tidegate_pulsar::names::Stream;
use tidegate_pulsar::wire::Connector;
use tidegate_storage::outbox::{Aside, ReadError, Reader, Stored};

/// Bytes to read from the outbox per request, enough for a few batches.
const READ_BYTES: usize = 256 << 10;

/// Minimum interval between updates of the outbox cursor.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

/// Interval at which a paused lane checks whether it may resume.
const HELD_LOOK_EVERY: Duration = Duration::from_secs(1);

/// Uptime after which a link counts as stable, so that the next failure is logged as a new one.
const WELL_AFTER: Duration = Duration::from_secs(60);

/// Maximum retry delay while a cluster refuses the topic, unless `uplink.retry_max` is longer.
const REFUSED_MAX: Duration = Duration::from_secs(10);

/// Number of consecutive refusals that are retried without extra backoff. A topic that moves between brokers is refused
/// for a second or two.
const REFUSALS_SHORT: u32 = 3;

/// Status message for a lane whose addresses are all blocked by the allowlist.
const HELD_BACK: &str = "events are kept on disk because the control link found this gateway's assignment at none of this cluster's \
     addresses in the pushed document";

/// Configuration and shared handles of the task that delivers one lane.
pub struct Lane {
    pub name: String,
    /// Pulsar clusters in order of preference.
    pub clusters: Vec<Cluster>,
    /// Index of the cluster to deliver to.
    pub at: watch::Receiver<usize>,
    /// Cluster addresses that may receive events.
    pub allowed: watch::Receiver<Allowed>,
    pub topic: String,
    pub stream: Stream,
    /// `stream`, preformatted as a string.
    pub stream_text: String,
    pub connector: Connector,
    pub limits: Limits,
    pub batch_bytes: u64,
    pub compression: Compression,
    pub receipt_timeout: Duration,
    /// After a failover, events that the previous cluster confirmed within this time are sent again.
    pub repeat: Duration,
    /// Whether events went to a different cluster before this task started.
    pub moved: bool,
    pub retry_max: Duration,
    /// This lane's handle on the scheduler of the shared link.
    pub place: Place,
    /// Writer for events that can never be delivered.
    pub aside: Aside,
    pub links: Links,
    /// Suppresses repeated log lines until the link is stable again.
    pub news: News,
    pub clock: Clock,
    pub metrics: LaneMetrics,
}

/// Returns the operator message for a duplicate identity, where another gateway requests this lane's producer name.
fn twin() -> String {
    format!(
        "duplicate identity: another gateway, possibly with a copied disk, tries to deliver as this one and is \
         rejected; on the newer one {NEW_IDENTITY}"
    )
}

/// Delivers the lane until `stop` is canceled, following failovers between clusters.
pub async fn run(lane: Lane, mut reader: Reader, stop: CancellationToken) -> Result<(), Infallible> {
    let mut at = lane.at.clone();
    prepare(&reader, lane.repeat, lane.moved);
    loop {
        let number = *at.borrow_and_update();
        let Some(cluster) = lane.clusters.get(number) else { break };
        let here = stop.child_token();
        let moves = {
            let mut delivering = std::pin::pin!(deliver_to(&lane, cluster, &mut reader, &here));
            tokio::select! {
                () = &mut delivering => false,
                Ok(()) = at.changed() => {
                    here.cancel();
                    delivering.await;
                    true
                }
            }
        };
        if !moves {
            break;
        }
        // The previous cluster may have failed before it replicated its latest events.
        reader.go_back();
    }
    lane.state(LinkState::Down);
    Ok(())
}

/// Sets the failover resend window and, if the cluster has changed, rewinds to the start of that window.
fn prepare(reader: &Reader, repeat: Duration, moved: bool) {
    if moved {
        // Rewind with the old window first, because the new one may be shorter or zero.
        reader.go_back();
    }
    reader.keep_confirmed(repeat);
    if moved {
        // Rewind with the new window too: the old one may have been zero, but some confirmed events may still be on
        // disk.
        reader.go_back();
    }
}

/// Delivers to one cluster until `stop`, reconnecting as needed. Starts with a fresh resume state, because clusters
/// deduplicate independently.
async fn deliver_to(lane: &Lane, cluster: &Cluster, reader: &mut Reader, stop: &CancellationToken) {
    let mut core = Resume::new(reader.begin().saturating_sub(1), lane.limits);
    let mut jitter = Jitter::new(tidegate_common::sys::random::bits());
    let mut allowed = lane.allowed.clone();
    let producer = lane.stream.producer(&cluster.name);
    let mut refusals = 0;
    lane.links.update(&lane.name, |l| l.cluster = (lane.clusters.len() > 1).then(|| cluster.name.clone()));
    for turn in 0.. {
        let opening = async {
            lane.permitted().await;
            lane.state(LinkState::Connecting);
            let url = lane.url(cluster, turn, &mut allowed).await?;
            Some(open::open(&lane.connector, url, &lane.topic, &producer).await)
        };
        let opened = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            opened = opening => opened,
        };
        let Some(opened) = opened else { break };
        let end = match opened {
            Ok(session) => {
                refusals = 0;
                life(lane, &mut core, reader, session, stop).await
            }
            Err(error) => {
                refusals = if error.is_refusal() { refusals + 1 } else { 0 };
                End::Failed(error)
            }
        };
        match end {
            End::Stopped => break,
            End::Failed(error) => lane.failed(&error),
            // The next iteration waits until the pause ends.
            End::Held => {}
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            () = sleep(jitter.up_to(wait_after(refusals, lane.retry_max))) => {}
        }
    }
}

/// Returns the upper bound of the retry delay after `refusals` consecutive refusals.
fn wait_after(refusals: u32, retry_max: Duration) -> Duration {
    let doublings = refusals.saturating_sub(REFUSALS_SHORT).min(16);
    retry_max.saturating_mul(1 << doublings).min(REFUSED_MAX).max(retry_max)
}

/// Runs one delivery session, from the brokers' last sequence numbers to the last receipt.
async fn life(lane: &Lane, core: &mut Resume, reader: &mut Reader, session: Session, stop: &CancellationToken) -> End {
    lane.state(LinkState::Resuming);
    lane.metrics.connects.inc();
    let last: Vec<_> = session.producers.iter().map(|p| p.last).collect();
    let backlog_end = reader.last_durable();
    let mut effects = Vec::new();
    core.handle(Input::Opened { last: &last, last_durable: backlog_end }, &mut effects);
    for effect in effects {
        match effect {
            Effect::Restart(doubt) => return End::Failed(doubt.into()),
            Effect::Remembered => lane.deduplicated(true),
            _ => {}
        }
    }
    lane.state(LinkState::Up);
    let from = core.next();
    let up = || {
        let (producers, last) = (last.len(), last.iter().flatten().max());
        tracing::info!(lane = lane.name, producers, from, ?last, "link is up");
    };
    // A flapping link is logged once per hour, and again once it is stable.
    let is_new = lane.news.is_new("link is up");
    if is_new {
        up();
    }
    let well = async {
        sleep(WELL_AFTER).await;
        if !is_new {
            up();
        }
        lane.news.forget();
        std::future::pending::<End>().await
    };
    let (chunks, queue) = mpsc::channel(1);
    let (confirmed, through) = watch::channel(from - 1);
    let mut delivery = Delivery::new(lane, core, session, backlog_end, &confirmed);
    let end = tokio::select! {
        end = delivery.run(queue, stop) => end,
        error = feed(reader, from, chunks, through) => End::Failed(error.into()),
        end = well => end,
    };
    delivery.settle().await;
    drop(delivery);
    lane.place.lost();
    lane.has_twin(false);
    core.handle(Input::Lost, &mut Vec::new());
    reader.confirm(core.next() - 1);
    reader.rest();
    lane.in_flight(core);
    end
}

/// Reads ahead from the outbox and advances the cursor as events are confirmed. Returns only on a read error.
async fn feed(
    reader: &mut Reader,
    mut next: Seq,
    chunks: mpsc::Sender<Vec<Stored>>,
    mut confirmed: watch::Receiver<Seq>,
) -> ReadError {
    // Confirm through a second handle so that reads are never canceled. After a canceled read, the next one must scan
    // its whole segment again.
    let cursor = reader.beside();
    let confirming = async {
        while confirmed.changed().await.is_ok() {
            cursor.confirm(*confirmed.borrow_and_update());
            sleep(CONFIRM_EVERY).await;
        }
        // Delivery has ended, and its result ends the session.
        std::future::pending::<ReadError>().await
    };
    let reading = async {
        loop {
            let events = match reader.read(next, READ_BYTES).await {
                Ok(events) => events,
                Err(error) => break error,
            };
            next = events.last().map_or(next, |e| e.seq + 1);
            if chunks.send(events).await.is_err() {
                break std::future::pending().await;
            }
        }
    };
    tokio::select! {
        error = reading => error,
        error = confirming => error,
    }
}

impl Lane {
    /// Returns the allowed address for attempt `turn`, waiting until there is one. Returns `None` if the allowlist's
    /// sender is dropped.
    async fn url<'c>(
        &self,
        cluster: &'c Cluster,
        turn: usize,
        allowed: &mut watch::Receiver<Allowed>,
    ) -> Option<&'c str> {
        loop {
            let usable: Vec<&str> = {
                let allowed = allowed.borrow_and_update();
                cluster.urls.iter().map(String::as_str).filter(|url| allowed.has(url)).collect()
            };
            if let Some(url) = usable.get(turn % usable.len().max(1)) {
                return Some(url);
            }
            self.held_back();
            allowed.changed().await.ok()?;
        }
    }

    /// Waits until no data limit or quiet hours apply. The lane stays disconnected meanwhile, because even an idle
    /// connection uses data.
    async fn permitted(&self) {
        while let Err(held) = self.place.is_open() {
            self.hold(held);
            sleep(HELD_LOOK_EVERY).await;
        }
    }

    fn hold(&self, held: Held) {
        self.state(LinkState::Paused);
        let why = held.to_string();
        let mut is_known = false;
        self.links.update(&self.name, |l| is_known = l.paused_by.replace(why.clone()).as_deref() == Some(&why));
        if !is_known {
            tracing::info!(lane = self.name, "delivery is paused and events stay on disk: {why}");
        }
    }

    fn held_back(&self) {
        let now = self.clock.unix_ms();
        self.state(LinkState::Down);
        tracing::info!(lane = self.name, "{HELD_BACK}");
        self.links.update(&self.name, |l| (l.last_error, l.last_error_ms) = (Some(HELD_BACK.to_owned()), Some(now)));
    }

    pub fn state(&self, state: LinkState) {
        let now = self.clock.unix_ms();
        self.metrics.paused.set(i64::from(state == LinkState::Paused));
        self.links.update(&self.name, |l| {
            // Consecutive failed attempts count as one outage.
            let waits = |s| matches!(s, LinkState::Down | LinkState::Connecting);
            if l.state != state && !(waits(l.state) && waits(state) && l.since_ms != 0) {
                l.since_ms = now;
            }
            l.state = state;
            l.paused_by = l.paused_by.take().filter(|_| state == LinkState::Paused);
        });
    }

    /// Reports an error in the metrics, the link status and the log.
    pub fn failed(&self, error: &LaneError) {
        self.metrics.error(error.class());
        let (text, now) = (error.to_string(), self.clock.unix_ms());
        self.state(LinkState::Down);
        self.links.update(&self.name, |l| (l.last_error, l.last_error_ms) = (Some(text.clone()), Some(now)));
        if self.news.is_new(&text) {
            tracing::warn!(lane = self.name, class = error.class(), "{text}; nothing is lost, trying again");
        } else {
            tracing::debug!(lane = self.name, class = error.class(), "{text}");
        }
    }

    /// Records whether another gateway is trying to deliver with this gateway's identity.
    pub fn has_twin(&self, is_there: bool) {
        self.metrics.duplicate_identity.set(i64::from(is_there));
        let mut was_there = false;
        self.links.update(&self.name, |l| {
            was_there = l.duplicate_identity.is_some();
            l.duplicate_identity = is_there.then(twin);
        });
        if is_there && !was_there {
            tracing::error!(lane = self.name, "{}", twin());
        }
    }

    /// Records whether the broker deduplicates, and logs an error if it does not.
    pub fn deduplicated(&self, on: bool) {
        let warning = (!on).then(|| {
            let namespace = self.topic.rsplit_once('/').map_or("", |(n, _)| n).trim_start_matches("persistent://");
            format!(
                "deduplication is OFF for namespace {namespace}, so Pulsar stores events twice after a disruption; \
                 run `tidegate provision`, or pulsar-admin namespaces set-deduplication {namespace} --enable"
            )
        });
        if let Some(warning) = &warning {
            tracing::error!(lane = self.name, "{warning}");
        }
        self.links.update(&self.name, |l| l.warning = warning);
    }

    /// Exports the in-flight counts and the data usage to the metrics and the link status.
    pub fn in_flight(&self, core: &Resume) {
        self.metrics.in_flight.set(core.outstanding_bytes() as i64);
        let (carried, used) = (self.place.traffic.bytes(), self.place.used());
        self.links.update(&self.name, |l| {
            l.in_flight = core.outstanding_events() as u64;
            l.wire_bytes = carried;
            (l.wire_bytes_today, l.wire_bytes_month) = (used.map(|u| u.day_bytes), used.map(|u| u.month_bytes));
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::spawn_blocking;
    use tokio::time::timeout;

    use super::super::resume::Doubt;
    use super::*;
    use tidegate_common::event::testing::sample;
    use tidegate_storage::outbox::testing;

    /// The only blocking thread is kept busy after the first read, so a second read would never finish.
    #[test]
    fn a_receipt_does_not_break_off_what_is_being_read_from_the_disk() {
        let (_dir, config) = testing::config(&["a"]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let outbox = testing::open(&config);
            outbox.writer("a").unwrap().append(vec![sample("x"), sample("y")]).await.unwrap();
            outbox.close().await;
            drop(outbox);
            // A reopened outbox has nothing cached in memory.
            let outbox = testing::open(&config);
            let (mut reader, seen) = (outbox.reader("a").unwrap(), outbox.reader("a").unwrap());
            let (chunks, mut read) = mpsc::channel(1);
            let (confirmed, through) = watch::channel(0);
            let mut feeding = std::pin::pin!(feed(&mut reader, 2, chunks, through));
            let [(first, is_over), (second, is_over_too)] = [(); 2].map(|()| std::sync::mpsc::channel::<()>());
            let _kept = spawn_blocking(move || is_over.recv());
            assert!(futures_util::poll!(&mut feeding).is_pending());
            let _kept_again = spawn_blocking(move || is_over_too.recv());
            confirmed.send_replace(1);
            let is_confirmed = async {
                while seen.first_unconfirmed() < 2 {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                _ = &mut feeding => unreachable!(),
                () = is_confirmed => {}
            }
            drop(first);
            let events = tokio::select! {
                _ = &mut feeding => unreachable!(),
                events = timeout(Duration::from_secs(20), read.recv()) => events.expect("the read was begun once more"),
            };
            assert_eq!(events.unwrap().first().map(|event| event.seq), Some(2));
            drop(second);
        });
    }

    #[tokio::test]
    async fn the_last_minute_is_repeated_also_when_the_lost_cluster_was_taken_out_and_one_is_left() {
        let (_dir, config) = testing::config(&["a"]);
        let outbox = testing::open(&config);
        outbox.writer("a").unwrap().append(vec![sample("x")]).await.unwrap();
        let reader = outbox.reader("a").unwrap();
        prepare(&reader, Duration::from_secs(60), false);
        reader.confirm(1);
        assert_eq!(reader.begin(), 2);
        prepare(&reader, Duration::ZERO, true);
        assert_eq!(reader.begin(), 1);
    }

    #[test]
    fn who_is_told_to_move_a_copied_outbox_away_is_told_to_carry_its_events_over() {
        let ahead = Doubt::AheadOfOutbox { last: 2, last_durable: 1 }.to_string();
        for text in [twin(), ahead] {
            let steps = ["outbox export", "outbox away", "outbox import"].map(|step| text.find(step));
            assert!(steps[0].is_some() && steps.is_sorted(), "{text}");
        }
    }
}
