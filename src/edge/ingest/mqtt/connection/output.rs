//! Buffers a connection's outgoing packets in order, and defers replies until their journal records are durable.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use crate::memory_budget::{MemoryBudget, MemoryReservation};
use crate::mqtt::metrics::{MqttMetrics, PacketCounts};
use crate::mqtt::transport::Transport;
use tidegate_mqtt::packet::{EncodeError, Packet, Version, encode_up_to};
use tidegate_storage::journal::Position;

/// Bytes of output that a connection may buffer without reserving shared memory. Beyond this, reading pauses, and
/// deliveries need memory from the shared outbound budget.
pub const FREE_BYTES: usize = 8 << 10;

/// Maximum bytes of output that a connection may buffer after reserving shared memory. Enough to saturate a 100 Mbit/s
/// link with 5 ms latency.
pub const BYTES_MAX: usize = 64 << 10;

/// Retry delay for a delivery that must wait until other clients' queues shrink.
const QUEUE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Upper bound of `mqtt.max_packet`, in bytes.
const PACKET_BYTES_MAX: usize = 16 << 20;

/// Retry delay for a delivery that found no memory for its output.
const MEMORY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Base timeout for a client to read a large backlog of output, extended by one second per KiB. The backlog occupies
/// memory that other clients need.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_BYTES_PER_S: usize = 1 << 10;

/// Maximum time that a write may make no progress. The HTTP server uses the same limit.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// Maximum size in bytes of a group of outgoing packets that is added to the metrics in one update.
///
/// The size is smaller than a kernel socket buffer. Each group costs 72 bytes of memory.
const COUNTED_BYTES: usize = 4 << 10;

pub struct Output {
    version: Version,
    /// The client's Maximum Packet Size, in bytes.
    packet_max: u32,
    ready: BytesMut,
    /// Packet counts for the bytes in `ready`, for the metrics.
    counts: PacketRuns,
    deferred: VecDeque<DeferredPackets>,
    deferred_bytes: usize,
    /// Whether the CONNACK is ready to send or already sent, and no longer waiting for a disk sync.
    connack_released: bool,
    unflushed: bool,
    /// Time since which writes have made no progress.
    stalled: Option<Instant>,
    /// Memory reserved for output beyond [`FREE_BYTES`]. The client must read that output by `drain_deadline`.
    reservation: MemoryReservation,
    drain_deadline: Option<Instant>,
    /// Size in bytes of an outgoing message that is waiting for a larger memory reservation.
    needed_bytes: Option<usize>,
    /// When to retry a delivery that failed for lack of capacity.
    retry_at: Option<Instant>,
}

/// Size limits for the next messages that a connection fetches from the broker to send to its client.
#[derive(Clone, Copy, Debug)]
pub struct OutputAllowance {
    /// Approximate total size in bytes.
    pub bytes: usize,
    /// Maximum size of a single message in bytes.
    pub largest: usize,
}

/// Encoded packets that are held back until the session journal has been synced to disk up to the position `after`.
struct DeferredPackets {
    after: Position,
    bytes: BytesMut,
    counts: PacketRuns,
}

/// Counts of the buffered outgoing packets, which are added to the metrics once the packets are written.
#[derive(Debug, Default)]
struct PacketRuns(VecDeque<(usize, PacketCounts)>);

impl PacketRuns {
    fn push(&mut self, packet: &Packet, bytes: usize) {
        match self.0.back_mut() {
            Some((before, tally)) if *before + bytes <= COUNTED_BYTES => {
                *before += bytes;
                tally.add(packet);
            }
            _ => {
                let mut tally = PacketCounts::default();
                tally.add(packet);
                self.0.push_back((bytes, tally));
            }
        }
    }

    /// Records that `bytes` bytes were written to the socket, and adds each fully written group of packets to the
    /// metrics.
    fn advance(&mut self, mut bytes: usize, counters: &MqttMetrics) {
        while let Some((left, tally)) = self.0.front_mut() {
            if bytes < *left {
                *left -= bytes;
                return;
            }
            bytes -= *left;
            counters.packets_out(tally);
            self.0.pop_front();
        }
    }
}

impl Output {
    /// Creates an empty output buffer that reserves memory from `budget`, which all connections share.
    pub fn new(version: Version, packet_max: u32, budget: &MemoryBudget) -> Self {
        Self {
            version,
            packet_max,
            ready: BytesMut::new(),
            counts: PacketRuns::default(),
            deferred: VecDeque::new(),
            deferred_bytes: 0,
            connack_released: false,
            unflushed: false,
            stalled: None,
            reservation: budget.reserve(),
            drain_deadline: None,
            needed_bytes: None,
            retry_at: None,
        }
    }

    fn bytes(&self) -> usize {
        self.ready.len() + self.deferred_bytes
    }

    /// Reserves buffer memory for the next messages to send to the client. Returns `None` if no memory is available.
    ///
    /// If the next message did not fit the previous reservation, reserves memory for that message alone.
    pub fn reserve(&mut self) -> Option<OutputAllowance> {
        let allowance = self.try_reserve();
        self.retry_at = if allowance.is_none() { Some(Instant::now() + MEMORY_RETRY_DELAY) } else { None };
        allowance
    }

    fn try_reserve(&mut self) -> Option<OutputAllowance> {
        let bytes = self.bytes();
        if let Some(needs) = self.needed_bytes {
            // Cap the reservation at the largest packet size, because a message with many properties costs far more
            // than its encoded size.
            self.reservation.resize((bytes + needs.min(PACKET_BYTES_MAX)).saturating_sub(FREE_BYTES)).ok()?;
            return Some(OutputAllowance { bytes: needs, largest: needs });
        }
        // Reserve double, because a round of deliveries may overshoot its allowance by one packet.
        if self.reservation.resize(2 * BYTES_MAX).is_ok() {
            return Some(OutputAllowance { bytes: BYTES_MAX.saturating_sub(bytes), largest: BYTES_MAX });
        }
        let free = FREE_BYTES.saturating_sub(bytes);
        (free > 0).then_some(OutputAllowance { bytes: free, largest: free })
    }

    /// Returns the time of the next delivery attempt, if deliveries are currently paused.
    pub fn retry_at(&self) -> Option<Instant> {
        self.retry_at.filter(|again| *again > Instant::now())
    }

    /// Pauses delivery to this client for [`QUEUE_RETRY_DELAY`], because the broker's message queues are full.
    pub fn wait(&mut self) {
        self.retry_at = Some(Instant::now() + QUEUE_RETRY_DELAY);
    }

    /// Returns `true` while delivery to this client is paused until memory or queue space becomes available.
    pub fn is_starved(&self) -> bool {
        self.retry_at().is_some()
    }

    /// Releases reserved memory that the buffered output does not use. `needs` is the size of the next message if it
    /// was too large for the reservation.
    pub fn shrink_reservation(&mut self, needs: Option<usize>) {
        self.needed_bytes = needs;
        let beyond = self.bytes().saturating_sub(FREE_BYTES);
        // Ignoring failure is safe: this either shrinks the reservation or covers only a few small replies.
        let _ = self.reservation.resize(beyond);
        let seconds = (beyond / DRAIN_BYTES_PER_S) as u64;
        self.drain_deadline = (beyond > 0).then(|| Instant::now() + DRAIN_TIMEOUT + Duration::from_secs(seconds));
    }

    /// Queues a packet that need not wait for a disk sync, such as PINGRESP. It overtakes deferred replies, but not
    /// CONNACK [MQTT-3.2.0-1].
    pub fn push_immediate(&mut self, mut packet: Packet) -> Result<(), EncodeError> {
        if !self.connack_released {
            return self.push_ordered(std::slice::from_mut(&mut packet), None);
        }
        let before = self.ready.len();
        encode_up_to(&mut packet, self.version, self.packet_max, &mut self.ready)?;
        self.counts.push(&packet, self.ready.len() - before);
        Ok(())
    }

    /// Queues `packets` behind all earlier ones. With `after`, they are deferred until that journal position is
    /// durable.
    pub fn push_ordered(&mut self, packets: &mut [Packet], after: Option<Position>) -> Result<(), EncodeError> {
        if let Some(after) = after
            && self.deferred.back().is_none_or(|last| last.after < after)
        {
            self.deferred.push_back(DeferredPackets { after, bytes: BytesMut::new(), counts: PacketRuns::default() });
        }
        let waits = !self.deferred.is_empty();
        // Even packets that need no sync go behind deferred ones, to preserve the order.
        let (to, counts) = match self.deferred.back_mut() {
            Some(last) => (&mut last.bytes, &mut last.counts),
            None => (&mut self.ready, &mut self.counts),
        };
        let before = to.len();
        for packet in packets {
            let at = to.len();
            encode_up_to(packet, self.version, self.packet_max, to)?;
            counts.push(packet, to.len() - at);
        }
        if waits {
            self.deferred_bytes += to.len() - before;
        } else {
            self.connack_released = true;
        }
        Ok(())
    }

    /// Moves packets that were waiting for a disk sync into the send buffer, now that the session journal is synced up
    /// to `durable`.
    pub fn release(&mut self, durable: Position) {
        while self.deferred.front().is_some_and(|h| h.after <= durable)
            && let Some(packets) = self.deferred.pop_front()
        {
            self.connack_released = true;
            self.deferred_bytes -= packets.bytes.len();
            self.counts.0.extend(packets.counts.0);
            if self.ready.is_empty() {
                self.ready = packets.bytes;
            } else {
                self.ready.extend_from_slice(&packets.bytes);
            }
        }
    }

    /// Returns the journal position that the oldest deferred reply is waiting for.
    pub fn waits_for(&self) -> Option<Position> {
        self.deferred.front().map(|h| h.after)
    }

    pub fn discard_deferred(&mut self) {
        self.deferred.clear();
        self.deferred_bytes = 0;
    }

    /// Discards all output, because the client is no longer reachable.
    pub fn discard(&mut self) {
        self.discard_deferred();
        self.ready = BytesMut::new();
        self.counts = PacketRuns::default();
        self.unflushed = false;
        self.stalled = None;
        self.drain_deadline = None;
        self.needed_bytes = None;
        self.retry_at = None;
        let _ = self.reservation.resize(0);
    }

    /// Returns `true` once the CONNACK is ready to send or already sent. No other packet may precede it.
    pub fn is_connack_released(&self) -> bool {
        self.connack_released
    }

    /// Returns `true` if the buffered output is below this connection's limit.
    pub fn has_capacity(&self) -> bool {
        let max = if self.reservation.size() > 0 { BYTES_MAX } else { FREE_BYTES };
        self.bytes() < max
    }

    /// Returns `true` if all packets that are ready to send have been written to the socket and flushed.
    pub fn is_written(&self) -> bool {
        self.ready.is_empty() && !self.unflushed
    }

    /// Returns the time at which the client is disconnected for not reading.
    pub fn deadline(&self) -> Option<Instant> {
        // The drain deadline does not apply while replies wait for the disk, which is not the client's fault.
        let drain_by = self.drain_deadline.filter(|_| self.deferred.is_empty());
        self.stalled.map(|since| since + STALL_MAX).into_iter().chain(drain_by).min()
    }

    /// Writes and flushes the released output. Completes when the kernel has all of it.
    pub fn poll_write(
        &mut self,
        stream: &mut Transport,
        cx: &mut Context<'_>,
        counters: &MqttMetrics,
    ) -> Poll<io::Result<()>> {
        while !self.ready.is_empty() {
            let Poll::Ready(written) = Pin::new(&mut *stream).poll_write(cx, &self.ready) else {
                self.stalled.get_or_insert_with(Instant::now);
                return Poll::Pending;
            };
            let n = written?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            counters.bytes_out(n);
            self.counts.advance(n, counters);
            self.ready.advance(n);
            self.stalled = None;
            self.unflushed = true;
        }
        // Free the buffers, so that an idle connection holds no memory.
        self.ready = BytesMut::new();
        self.counts = PacketRuns::default();
        if self.deferred_bytes == 0 && self.drain_deadline.take().is_some() {
            let _ = self.reservation.resize(0);
        }
        if self.unflushed {
            let Poll::Ready(flushed) = Pin::new(stream).poll_flush(cx) else {
                self.stalled.get_or_insert_with(Instant::now);
                return Poll::Pending;
            };
            flushed?;
            self.unflushed = false;
            self.stalled = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::task::noop_waker;
    use prometheus_client::metrics::gauge::Gauge;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::advance;

    use super::*;
    use crate::mqtt::sys_topics::SysCounters;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_mqtt::broker::Counts;
    use tidegate_mqtt::packet::{Ack, Connack, Disconnect, PacketId, ReasonCode};
    use tidegate_storage::journal::{Journal, JournalMetricsFamily, Settings};

    fn puback(id: u16) -> Packet {
        let packet_id = PacketId::new(id).unwrap();
        Packet::Puback(Ack { packet_id, reason: ReasonCode::SUCCESS, reason_string: None })
    }

    fn counters() -> MqttMetrics {
        MqttMetrics::new(&Metrics::default())
    }

    fn totals(counters: &MqttMetrics) -> SysCounters {
        counters.sys_counters(Counts::default())
    }

    async fn pair() -> (Transport, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (Transport::Tcp(listener.accept().await.unwrap().0), client)
    }

    fn positions() -> [Position; 2] {
        let dir = tempfile::tempdir().unwrap();
        let meter = JournalMetricsFamily::new(&Metrics::default()).of("test");
        let journal = Journal::open(dir.path(), Settings::default(), meter, |_| {}).unwrap();
        [journal.append(&[b"1"]).unwrap(), journal.append(&[b"2"]).unwrap()]
    }

    #[tokio::test]
    async fn mqtt_acks_wait_for_disk_in_order_but_pings_do_not() {
        let ([first, second], counters) = (positions(), counters());
        let mut output = Output::new(Version::V311, u32::MAX, &going());
        let mut answer = |id, after| output.push_ordered(&mut [puback(id)], after).unwrap();
        answer(1, None);
        answer(2, Some(first));
        answer(3, None);
        answer(4, Some(second));
        output.push_immediate(Packet::Pingresp).unwrap();
        assert_eq!(&output.ready[..], [0x40, 2, 0, 1, 0xD0, 0]);
        assert_eq!(output.waits_for(), Some(first));
        output.release(first);
        assert_eq!(&output.ready[6..], [0x40, 2, 0, 2, 0x40, 2, 0, 3]);
        assert_eq!(output.waits_for(), Some(second));
        output.release(second);
        assert_eq!((output.ready.len(), output.waits_for(), output.deferred_bytes), (18, None, 0));
        let (mut server, mut client) = pair().await;
        std::future::poll_fn(|cx| output.poll_write(&mut server, cx, &counters)).await.unwrap();
        assert!(output.is_written());
        assert_eq!(output.ready.capacity(), 0, "an idle connection holds no buffer");
        let mut got = [0; 18];
        client.read_exact(&mut got).await.unwrap();
        assert_eq!(got[14..], [0x40, 2, 0, 4]);
        assert_eq!(totals(&counters).messages_sent, 5);
    }

    #[test]
    fn no_mqtt_packet_is_sent_before_connack() {
        let [first, _] = positions();
        let greet = || {
            let mut output = Output::new(Version::V5, u32::MAX, &going());
            let connack = Packet::Connack(Box::new(Connack::with_reason(ReasonCode::SUCCESS)));
            output.push_ordered(&mut [connack], Some(first)).unwrap();
            output.push_immediate(Packet::Pingresp).unwrap();
            assert!(output.ready.is_empty() && !output.is_connack_released());
            output
        };
        let mut output = greet();
        output.release(first);
        assert!(output.is_connack_released());
        assert_eq!(&output.ready[..], [0x20, 3, 0, 0, 0, 0xD0, 0]);
        let mut output = greet();
        output.discard_deferred();
        assert!(!output.is_connack_released(), "then DISCONNECT may not come either [MQTT-3.14.0-1]");
    }

    /// An acknowledgment for data that is not on disk is neither sent nor counted as sent.
    #[tokio::test]
    async fn discarded_mqtt_output_is_not_counted_as_sent() {
        let ([first, second], counters) = (positions(), counters());
        let mut output = Output::new(Version::V311, u32::MAX, &going());
        output.push_ordered(&mut [puback(1), puback(2)], Some(first)).unwrap();
        output.push_ordered(&mut vec![puback(3); 3_000], Some(second)).unwrap();
        output.release(first);
        output.discard_deferred();
        let (mut server, _client) = pair().await;
        std::future::poll_fn(|cx| output.poll_write(&mut server, cx, &counters)).await.unwrap();
        assert_eq!((totals(&counters).messages_sent, totals(&counters).bytes_sent), (2, 8));
        // Packets are counted as they are written.
        output.push_ordered(&mut vec![puback(3); 3_000], None).unwrap();
        assert_eq!(output.counts.0.len(), 3);
        output.counts.advance(1_025 * 4, &counters);
        assert_eq!(totals(&counters).messages_sent, 2 + 1_024);
        output.counts.advance(1_975 * 4, &counters);
        assert_eq!((totals(&counters).messages_sent, output.counts.0.len()), (3_002, 0));
    }

    #[test]
    fn mqtt_output_waiting_for_the_disk_is_bounded() {
        let [first, _] = positions();
        let mut output = Output::new(Version::V311, u32::MAX, &going());
        while output.has_capacity() {
            output.push_ordered(&mut [puback(1)], Some(first)).unwrap();
        }
        assert_eq!(output.deferred_bytes, FREE_BYTES);
    }

    #[tokio::test]
    async fn mqtt_output_buffer_shrinks_when_memory_budget_is_exhausted() {
        let budget = MemoryBudget::new(200_000, Gauge::default());
        let counters = counters();
        let output = || Output::new(Version::V311, u32::MAX, &budget);
        let mut a = output();
        let mut b = output();
        let room = a.reserve().unwrap();
        assert_eq!((room.bytes, room.largest), (BYTES_MAX, BYTES_MAX));
        a.ready.resize(100_000, 0);
        a.shrink_reservation(None);
        assert_eq!(budget.used(), 100_000 - FREE_BYTES as u64);
        assert!(!a.has_capacity() && a.deadline().is_some());
        let room = b.reserve().unwrap();
        assert_eq!((room.bytes, room.largest), (FREE_BYTES, FREE_BYTES));
        b.shrink_reservation(Some(150_000));
        assert!(b.reserve().is_none() && b.is_starved());
        b.shrink_reservation(Some(100_000));
        assert_eq!(b.reserve().map(|room| room.largest), Some(100_000));
        assert!(!b.is_starved());
        b.shrink_reservation(None);
        assert_eq!(budget.used(), 100_000 - FREE_BYTES as u64, "it took nothing");
        let (mut server, mut client) = pair().await;
        let mut got = vec![0; 100_000];
        let written = std::future::poll_fn(|cx| a.poll_write(&mut server, cx, &counters));
        let (written, read) = tokio::join!(written, client.read_exact(&mut got));
        written.unwrap();
        read.unwrap();
        assert_eq!((budget.used(), a.deadline()), (0, None));
    }

    fn going() -> MemoryBudget {
        MemoryBudget::new(1 << 20, Gauge::default())
    }

    #[test]
    fn reason_string_is_dropped_to_fit_client_maximum_packet_size() {
        let mut output = Output::new(Version::V5, 10, &going());
        let reason_string = Some("a long explanation".to_owned());
        let farewell = Disconnect { reason: ReasonCode::UNSPECIFIED, session_expiry_s: None, reason_string };
        output.push_immediate(Packet::Disconnect(Box::new(farewell))).unwrap();
        assert_eq!(&output.ready[..], [0xE0, 1, 0x80]);
    }

    #[tokio::test]
    async fn mqtt_write_timeout_resets_only_when_the_client_reads() {
        let counters = counters();
        let (mut server, mut client) = pair().await;
        let mut output = Output::new(Version::V311, u32::MAX, &going());
        // More than the kernel buffers.
        output.ready.resize(64 << 20, 0);
        tokio::time::pause();
        let waker = noop_waker();
        let mut cx = Context::from_waker(&waker);
        assert!(output.poll_write(&mut server, &mut cx, &counters).is_pending());
        let deadline = output.deadline().expect("a deadline");
        advance(STALL_MAX / 2).await;
        assert!(output.poll_write(&mut server, &mut cx, &counters).is_pending());
        assert_eq!(output.deadline(), Some(deadline), "it took nothing meanwhile");
        tokio::time::resume();
        let mut some = vec![0; 8 << 20];
        tokio::select! {
            _ = std::future::poll_fn(|cx| output.poll_write(&mut server, cx, &counters)) => {}
            read = client.read_exact(&mut some) => drop(read.unwrap()),
        }
        assert_ne!(output.deadline(), Some(deadline));
    }
}
