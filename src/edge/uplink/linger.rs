//! Holds back a lane's new events for up to `linger`, so that they share one batch, one receipt and their attributes.
//!
//! The events are on disk and acknowledged meanwhile. The wait uses only the monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::batch::Limits;
use super::resume::Seq;
use tidegate_common::event::record;
use tidegate_common::event::time::WINDOW;
use tidegate_common::observe::status::Links;
use tidegate_config::EdgeConfig;
use tidegate_storage::outbox::{OutboxReader, ReadError, StoredEvent};

/// Size on the wire that a batch of a lane with `linger` may always have. The scheduler's smallest batch would split
/// the readings of a minute, and undo a part of the saving.
pub const BATCH_WIRE_BYTES: usize = 8 << 10;

/// Time for which a lane with `linger` goes on sending after it was told to stop.
const STOP_FLUSH_MAX: Duration = Duration::from_secs(2);

/// Start of the types of the gateway's own events, such as the result of a command. Somebody waits for them.
const OWN_TYPES: &str = "tidegate.";

/// The `linger` of all lanes. Cheap to clone.
#[derive(Clone, Default)]
pub struct Lingers(watch::Sender<BTreeMap<String, Duration>>);

impl Lingers {
    /// Ends the wait of the events that linger now.
    pub fn flush(&self) {
        self.0.send_modify(|_| {});
    }

    /// Applies `config`, and ends the current waits. A lane that it no longer names does not linger.
    pub(super) fn configure(&self, config: &EdgeConfig) {
        self.0
            .send_replace(config.lanes.iter().map(|lane| (lane.name.clone(), config.uplink.linger_of(lane))).collect());
    }

    pub(super) fn of(&self, lane: &str) -> Duration {
        self.0.borrow().get(lane).copied().unwrap_or_default()
    }
}

/// Reads a lane's events during one delivery session, and lets them linger.
pub struct Linger<'a> {
    pub lane: &'a str,
    pub lingers: &'a Lingers,
    pub limits: Limits,
    pub links: &'a Links,
    pub stop: &'a CancellationToken,
}

impl Linger<'_> {
    /// Like [`OutboxReader::read`], but if it has to wait for the first event, it also waits for those that follow
    /// within `linger`. A backlog and a full batch are returned at once. Not cancel-safe.
    pub async fn read(
        &self,
        reader: &mut OutboxReader,
        from: Seq,
        max_bytes: usize,
    ) -> Result<Vec<StoredEvent>, ReadError> {
        let is_backlog = from <= reader.last_durable();
        let mut events = reader.read(from, max_bytes).await?;
        let mut flushed = self.lingers.0.subscribe();
        let linger = self.lingers.of(self.lane);
        if is_backlog || linger.is_zero() {
            return Ok(events);
        }
        let mut due = std::pin::pin!(sleep(linger));
        let shown = ShownCount(self);
        let mut counted = 0;
        let mut bytes = 0;
        loop {
            let new = &events[counted..];
            counted = events.len();
            bytes += new.iter().map(|event| event.record.len()).sum::<usize>();
            if counted >= self.limits.batch_events || bytes >= self.limits.batch_bytes || new.iter().any(is_own) {
                return Ok(events);
            }
            shown.set(counted);
            let next = events.last().map_or(from, |event| event.seq + 1);
            tokio::select! {
                biased;
                more = reader.read(next, max_bytes) => events.extend(more?),
                () = &mut due => return Ok(events),
                _ = flushed.changed() => return Ok(events),
                () = self.stop.cancelled() => return Ok(events),
            }
        }
    }

    /// Completes when the session should end: after `stop`, once the events that lingered are confirmed or
    /// [`STOP_FLUSH_MAX`] has passed.
    pub async fn stopped(&self, reader: OutboxReader, mut confirmed: watch::Receiver<Seq>) {
        self.stop.cancelled().await;
        if !self.lingers.of(self.lane).is_zero() {
            let last = reader.last_durable();
            let _ = tokio::time::timeout(STOP_FLUSH_MAX, confirmed.wait_for(|through| *through >= last)).await;
        }
    }
}

fn is_own(stored: &StoredEvent) -> bool {
    let Ok((event, _)) = record::decode(&stored.record) else { return false };
    // An operator waits for a fetched raw event too.
    event.ty.starts_with(OWN_TYPES) || event.extensions().any(|(name, _)| name == WINDOW)
}

/// The number of lingering events in the link's status. It returns to 0 when this is dropped.
struct ShownCount<'a>(&'a Linger<'a>);

impl ShownCount<'_> {
    fn set(&self, events: usize) {
        self.0.links.update(self.0.lane, |link| link.lingering = events as u64);
    }
}

impl Drop for ShownCount<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use tokio::time::advance;

    use super::*;
    use tidegate_common::event::Event;
    use tidegate_common::event::testing::sample;
    use tidegate_storage::outbox::testing;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Cause {
        Time,
        Flush,
        Stop,
        Events,
        Bytes,
        OwnEvent,
    }

    /// The clock is paused. Appending blocks the thread, because the clock would jump ahead during an `await`.
    #[tokio::test(start_paused = true)]
    async fn linger_delays_new_events_but_not_a_backlog() {
        for cause in [Cause::Time, Cause::Flush, Cause::Stop, Cause::Events, Cause::Bytes, Cause::OwnEvent] {
            let (_dir, mut config) = testing::config(&["a"]);
            config.uplink.linger = Duration::from_secs(60);
            let outbox = testing::open(&config);
            let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
            let append = |events: Vec<Event>| {
                let mut appending = std::pin::pin!(writer.append(events));
                while futures_util::FutureExt::now_or_never(tokio::task::unconstrained(&mut appending)).is_none() {
                    std::thread::sleep(Duration::from_millis(1));
                }
            };
            let (lingers, links, stop) = (Lingers::default(), Links::default(), CancellationToken::new());
            lingers.configure(&config);
            let limits = Limits { batch_events: 5, batch_bytes: 10_000, window: 10_000 };
            let linger = Linger { lane: "a", lingers: &lingers, limits, links: &links, stop: &stop };
            append(vec![sample("backlog")]);
            assert!(poll!(std::pin::pin!(linger.read(&mut reader, 1, 1 << 20))).is_ready());

            let mut reading = std::pin::pin!(linger.read(&mut reader, 2, 1 << 20));
            assert!(poll!(&mut reading).is_pending());
            for (id, seconds) in [("first", 30), ("second", 29)] {
                append(vec![sample(id)]);
                assert!(poll!(&mut reading).is_pending());
                advance(Duration::from_secs(seconds)).await;
                assert!(poll!(&mut reading).is_pending());
            }
            assert_eq!(links.snapshot()["a"].lingering, 2);
            match cause {
                Cause::Time => advance(Duration::from_millis(1001)).await,
                Cause::Flush => lingers.flush(),
                Cause::Stop => stop.cancel(),
                Cause::Events => append(["3", "4", "5"].map(sample).into()),
                Cause::Bytes => append(vec![Event { data: vec![0; 10_000].into(), ..sample("3") }]),
                Cause::OwnEvent => append(vec![Event { ty: "tidegate.command.result".into(), ..sample("3") }]),
            }
            let std::task::Poll::Ready(Ok(events)) = poll!(&mut reading) else { panic!("{cause:?} ends no wait") };
            let seqs: Vec<Seq> = events.iter().map(|event| event.seq).collect();
            assert_eq!(seqs, (2..=outbox.status()[0].last).collect::<Vec<_>>(), "{cause:?}");
            assert_eq!(links.snapshot()["a"].lingering, 0);
        }
    }
}
