//! Keepalive pings, timeouts, the deduplication probe and graceful shutdown of a delivery session.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use pulsar::message::proto::{BaseCommand, ProducerAccessMode};

use super::{BrokerConnection, DeliverySession, TICK};
use crate::error::LaneError;
use crate::open::PRODUCER_ID;
use crate::pump::BrokerMessage;
use tidegate_common::net::Progress;
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::keep_alive::{Check, on_slowest_link};
use tidegate_pulsar::wire::{LinkError, frame, requests};

/// Time without input from the broker after which a ping is sent, while an answer is due.
const PING_AFTER: Duration = Duration::from_secs(3);

/// Time without input after which a connection counts as dead. The transfer time of the batch in flight is added to it.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Maximum silence from an idle period that counts toward the timeouts once the lane waits for an answer.
const HEAD_START: Duration = Duration::from_millis(1500);

/// Interval at which an idle lane updates its status and checks its limits.
const IDLE_TICK: Duration = Duration::from_secs(10);

/// Safety factor for the broker response timeout, which is derived from the latency of the last send receipt.
///
/// Up to this many times more data can be in flight than when that latency was measured.
const SLOWDOWN_MAX: u32 = 4;

/// Time to wait for outstanding receipts when stopping.
const STOP_RECEIPTS: Duration = Duration::from_secs(2);
/// Time to wait for the broker to confirm that the producer is closed, which frees its name.
const STOP_CLOSE: Duration = Duration::from_secs(1);

/// State of a deduplication probe, which closes and reopens a producer to see whether the broker remembers its last
/// sequence number.
pub(super) struct DedupProbe {
    request: u64,
    started: Instant,
}

/// Returns how long to wait for a response from the broker before considering the connection dead.
///
/// `bytes` is the amount in flight, and `more` is the extra for an event that is larger than a batch. `took` is the
/// latency and size of the last confirmed batch.
fn silence_max(bytes: u64, more: u64, took: Option<(Duration, u64)>) -> Duration {
    let batch = on_slowest_link(bytes);
    let rest = on_slowest_link(more);
    let Some((took, of)) = took else { return SILENCE_MAX + batch + rest };
    let as_before = took.saturating_mul(SLOWDOWN_MAX);
    // The last confirmed batch may have been small, so scale its latency by the ratio of the sizes.
    let times = u32::try_from(more.div_ceil(of.max(1))).unwrap_or(u32::MAX);
    SILENCE_MAX + batch.min(as_before) + rest.min(as_before.saturating_mul(times))
}

impl BrokerConnection {
    pub(super) fn ping(&mut self, now: Instant) {
        self.keep_alive.ping(now);
        frame::command(&mut self.out, &requests::ping());
        self.ping_end = self.queued + self.out.len() as u64;
    }
}

impl DeliverySession<'_> {
    /// Starts a test of the broker's deduplication, if one is due. The test closes the producer and then reopens it.
    pub(super) fn start_probe(&mut self) {
        if self.probe.is_none() && !self.stopping && self.core.needs_probe() {
            self.probe = Some(DedupProbe { request: self.close(), started: Instant::now() });
        }
    }

    fn close(&mut self) -> u64 {
        self.next_request += 1;
        frame::command(&mut self.connection.out, &requests::close_producer(PRODUCER_ID, self.next_request));
        self.connection.flush();
        self.next_request
    }

    /// Advances the deduplication test when the broker replies. Reopens the closed producer, then checks its
    /// `last_sequence_id`.
    pub(super) fn reply(&mut self, request: u64, answer: BaseCommand) -> Result<(), LaneError> {
        let Some(probe) = self.probe.as_mut().filter(|p| p.request == request) else { return Ok(()) };
        if answer.success.is_some() {
            self.next_request += 1;
            probe.request = self.next_request;
            let mode = ProducerAccessMode::Shared;
            let again = requests::producer(&self.topic, PRODUCER_ID, probe.request, &self.producer, mode);
            frame::command(&mut self.connection.out, &again);
            return Ok(());
        }
        // A copy may have used the name in between.
        let last_id = requests::last_sequence(&self.connection.broker, &self.topic, answer)?;
        self.core.probed(last_id.map(|id| self.ids.verify(id)).transpose()?);
        self.probe = None;
        self.lane.export_deduplication(self.core);
        Ok(())
    }

    pub(super) fn awaits_answer(&self) -> bool {
        !self.sent.is_empty() || self.probe.is_some() || self.connection.keep_alive.is_pinged()
    }

    /// Starts the clock for [`PING_AFTER`] and [`SILENCE_MAX`]. The silence of an idle connection does not count.
    pub(super) fn start_waiting(&mut self) {
        self.connection.keep_alive.forgive(Instant::now(), HEAD_START);
    }

    /// Sends due pings, checks the timeouts and updates the link status. Returns the time of the next call.
    pub(super) fn tick(&mut self) -> Result<Instant, LaneError> {
        let idle_ping_after = self.connection.path.and(self.lane.connector.keep_alive);
        let ping_after = if self.awaits_answer() { Some(PING_AFTER) } else { idle_ping_after };
        let now = Instant::now();
        let wire = &mut self.connection;
        let grace = wire.progress.grace();
        wire.keep_alive.grace = grace;
        let written = wire.pipe.written.load(Ordering::Relaxed);
        let ping_unsent =
            if wire.keep_alive.is_pinged() { wire.written < wire.ping_end } else { !self.sent.is_empty() };
        if std::mem::replace(&mut wire.written, written) != written && ping_unsent {
            // Write progress shows that the peer is reading. Once the ping has been written, only its pong counts.
            wire.keep_alive.forgive(now, PING_AFTER);
        }
        let reads = wire.shared_reads.0.load(Ordering::Relaxed);
        if std::mem::replace(&mut wire.shared_reads.1, reads) != reads {
            wire.keep_alive.forgive(now, HEAD_START);
        }
        let largest = self.sent.iter().map(|(_, bytes)| *bytes).max();
        let waits = largest.is_some();
        let more = largest.unwrap_or(0).saturating_sub(self.lane.batch_bytes);
        let limit = self.lane.receipt_timeout + on_slowest_link(more);
        if waits && now > grace.extend(self.progress + limit) {
            return Err(LaneError::NoReceipt { broker: wire.broker.clone(), limit });
        }
        let in_flight = if waits { self.lane.batch_bytes.min(self.core.outstanding_bytes() as u64) } else { 0 };
        let silence_max = silence_max(in_flight, more, wire.last_receipt);
        match ping_after.map_or(Check::Alive, |after| wire.keep_alive.check(now, after, silence_max)) {
            Check::Dead(silence) => return Err(LinkError::Silent { broker: wire.broker.clone(), silence }.into()),
            Check::Ping => wire.ping(now),
            Check::Alive => {}
        }
        if self.probe.as_ref().is_some_and(|probe| now > grace.extend(probe.started + REQUEST_TIMEOUT)) {
            let broker = wire.broker.clone();
            return Err(LinkError::Timeout { broker, step: "reopening the producer", limit: REQUEST_TIMEOUT }.into());
        }
        self.lane.export_in_flight(self.core);
        self.choose_connection(now);
        let idle_tick = idle_ping_after.map_or(IDLE_TICK, |after| after.min(IDLE_TICK));
        Ok(now + if self.awaits_answer() { TICK } else { idle_tick })
    }

    /// Leaves the shared connection after bulk traffic, and returns to it in an idle moment.
    fn choose_connection(&mut self, now: Instant) {
        let may_share = self.lane.connector.multiplexer.is_some() && !self.lane.bulk.is_recent(now);
        self.is_moving = if self.connection.path.is_none() { !may_share } else { may_share && !self.awaits_answer() };
    }

    /// Waits for outstanding receipts and then closes the producer, each with a timeout that `progress` extends.
    pub(super) async fn stop(&mut self, progress: Progress) {
        self.stopping = true;
        let receipts = async {
            while self.core.awaits_receipts() {
                self.step().await?;
            }
            Ok::<(), LaneError>(())
        };
        if let Ok(Err(error)) = progress.timeout(STOP_RECEIPTS, receipts).await {
            tracing::debug!(lane = self.lane.name, %error, "the connection failed while waiting for the last receipts");
            return;
        }
        let close = self.close();
        let closed = async {
            while let Some(message) = self.broker_messages.recv().await
                && !matches!(message, BrokerMessage::Reply(request, _) if request == close)
            {}
        };
        tokio::select! {
            _ = progress.timeout(STOP_CLOSE, closed) => {}
            _ = &mut self.driver => {}
        }
    }

    /// Processes one broker message or dead letter completion, without sending new events.
    async fn step(&mut self) -> Result<(), LaneError> {
        self.fill()?;
        tokio::select! {
            biased;
            error = &mut self.driver => Err(error.into()),
            Some(answer) = self.broker_messages.recv() => self.handle_broker_message(answer).await,
            Some(done) = self.dead_letter_writes.next() => self.dead_lettered(done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalive_timeout_allows_large_event_on_slow_link() {
        let (batch, picture) = (128 << 10, 1 << 20);
        // 128 kbit/s.
        let needs = |bytes: u64| Duration::from_millis(bytes * 1000 / (16 << 10));
        let more = picture - batch;
        assert!(on_slowest_link(more) > needs(picture));
        let silence = |took| silence_max(batch, more, took);
        assert!(silence(None) > needs(picture));
        for last in [200, batch, picture] {
            assert!(silence(Some((needs(last), last))) > needs(picture), "after {last} bytes");
        }
        let fast = Duration::from_millis(50);
        assert!(
            silence(Some((fast, picture))) < Duration::from_secs(11),
            "a dead connection is found soon on a fast link"
        );
    }
}
