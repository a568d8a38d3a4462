//! Reads and decodes a client's packets in batches, applies quotas, and passes the packets to the broker and the
//! outbox.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

use super::Connection;
use super::appends::AppendBatch;
use super::holding::RefusalBatch;
use crate::memory_budget::MemoryReservation;
use crate::mqtt::event_forwarder::{ForwardError, ForwardErrorKind, ForwardingRules, MessageEvents};
use crate::mqtt::metrics::MessageOutcome;
use crate::mqtt::shared_broker::ConnectionEffects;
use crate::mqtt::transport::Transport;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_decode::permits::INLINE_COST_MAX;
use tidegate_identity::{DeniedAction, QuotaExceeded};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::broker::{EventId, PublishOutcome, StoreFailure};
use tidegate_mqtt::packet::{Decoder, Packet, PacketError, PacketId, QoS, ReasonCode, Version};
use tidegate_storage::journal::Position;

/// Maximum number of bytes in one socket read.
const READ_BYTES: usize = 64 << 10;

/// Size up to which a partial packet needs no memory reservation, in bytes. Most clients' packets are smaller.
pub(super) const INPUT_FREE_BYTES: usize = 4 << 10;

/// Base timeout for receiving a large packet, extended by one second per KiB received. It limits how long the packet
/// occupies shared memory.
///
/// Even a 9600 bit/s modem is fast enough.
const PACKET_TIME: Duration = Duration::from_secs(60);
const PACKET_BYTES_PER_S: usize = 1 << 10;

/// Memory overhead of a decoded packet while it waits, in bytes.
const PACKET_BYTES: usize = 256;

/// Bytes that are enough for the attributes of a typical event, so that its batch need not grow.
const ATTRIBUTES_BYTES: usize = 192;

/// Maximum time that an MQTT 5.0 message waits for quota before it is rejected with 0x97 (§4.9 leaves this to the
/// server).
///
/// A client over its quota is normally slowed by pausing reads, which loses nothing but also delays its PINGREQ and
/// other messages. MQTT 3.1.1 has no way to reject a message, so those clients always wait.
const RATE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Maximum pause before a throttled client's quota is checked again.
const PAUSE_MAX: Duration = Duration::from_secs(60);

thread_local! {
    /// Per-thread read buffer, so that thousands of idle connections do not each need their own.
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// Maximum time that one client holds the broker's lock, checked between packets.
///
/// One read can contain thousands of packets, and each can affect thousands of messages or subscribers.
const LOCK_HOLD_MAX: Duration = Duration::from_millis(2);

/// Maximum number of packets decoded in one batch. A 64 KiB read can hold 32,768 packets, which need twenty times as
/// much memory once decoded.
const PACKETS_MAX: usize = 256;

/// Decoded packets whose processing is postponed because the client exceeded its rate limit or held the broker's lock
/// for too long.
pub struct ThrottledInput {
    /// Packets that have passed the quota check. They precede those in `packets`.
    metered: VecDeque<MeteredPacket>,
    packets: VecDeque<Packet>,
    fault: Option<PacketError>,
    pub until: Instant,
    /// Time at which the packets were read.
    since: Instant,
    /// Estimated memory usage of the postponed packets, in bytes.
    bytes: usize,
    reservation: Option<MemoryReservation>,
}

impl ThrottledInput {
    /// Returns `true` if the next packet to process is a DISCONNECT.
    pub fn is_at_disconnect(&self) -> bool {
        self.metered.front().is_some_and(|next| matches!(next.packet, Packet::Disconnect(_)))
    }

    /// Returns `true` if any waiting packet is a DISCONNECT.
    pub fn has_disconnect(&self) -> bool {
        self.all().any(|packet| matches!(packet, Packet::Disconnect(_)))
    }

    fn all(&self) -> impl Iterator<Item = &Packet> {
        self.metered.iter().map(|entry| &entry.packet).chain(&self.packets)
    }
}

/// A packet with the result of its quota check.
struct MeteredPacket {
    packet: Packet,
    exceeded: Option<QuotaExceeded>,
}

struct AcceptedMessage {
    message: Arc<AppMessage>,
    name: Option<EventId>,
    qos: QoS,
    id: Option<PacketId>,
    /// Set if the broker has refused the message, and cannot tell its sender.
    refusal: Option<ReasonCode>,
}

/// Messages that the broker has accepted, and that must wait for a decode permit to become events.
pub struct CostlyMessages {
    new: Vec<AcceptedMessage>,
    after: Option<Position>,
    rules: Arc<ForwardingRules>,
    cost: usize,
}

/// Reads available data and appends it to `input`. Returns 0 if the client has closed the connection.
pub fn poll_read(stream: &mut Transport, cx: &mut Context<'_>, input: &mut BytesMut) -> Poll<io::Result<usize>> {
    SCRATCH.with_borrow_mut(|scratch| {
        let mut buf = ReadBuf::new(scratch);
        ready!(Pin::new(stream).poll_read(cx, &mut buf))?;
        input.extend_from_slice(buf.filled());
        Poll::Ready(Ok(buf.filled().len()))
    })
}

impl Connection {
    pub(super) fn read(&mut self, read: io::Result<usize>) {
        match read {
            Ok(0) | Err(_) => return self.end_for_lost_socket(),
            Ok(n) => {
                self.shared.counters.bytes_in(n);
                if let Some(last) = &mut self.final_read {
                    last.read(n);
                }
            }
        }
        self.last_seen = Instant::now();
        self.decode();
    }

    /// Decodes and processes the buffered input, which initially is the data that followed CONNECT.
    pub(super) fn decode(&mut self) {
        let mut packets = VecDeque::new();
        let before = self.input.len();
        self.undecoded = false;
        let fault = loop {
            if packets.len() == PACKETS_MAX {
                self.undecoded = true;
                break None;
            }
            match self.decoder.next_or_discard(&mut self.input) {
                Ok(Some(packet)) => packets.push_back(packet),
                Ok(None) => break None,
                Err(fault) => break Some(fault),
            }
        };
        // Copy a small remainder, so that it does not keep the whole read buffer alive.
        if self.input.len() <= INPUT_FREE_BYTES {
            self.input = BytesMut::from(&self.input[..]);
        }
        if !packets.is_empty() {
            self.packet_since = None;
        }
        let bytes = before - self.input.len() + PACKET_BYTES * packets.len();
        if fault.is_none() && !self.reserve_input_memory() {
            refusals::report(Limit::MqttMemory, &self.identity);
            return self
                .end(ReasonCode::SERVER_BUSY, "too many large packets are being received concurrently; retry later");
        }
        let now = self.last_seen;
        let metered = VecDeque::with_capacity(packets.len());
        self.admit(ThrottledInput { metered, packets, fault, until: now, since: now, bytes, reservation: None }, now);
    }

    /// Reserves memory for a large partial packet. Returns `false` if the inbound budget is exhausted.
    fn reserve_input_memory(&mut self) -> bool {
        self.input_reservation = None;
        if self.partial_packet_bytes() <= INPUT_FREE_BYTES {
            self.packet_since = None;
            return true;
        }
        self.packet_since.get_or_insert(self.last_seen);
        // The buffer doubles as it grows. Shrink it to the packet's size, or a maximum-size packet would never fit the
        // budget.
        let needed = Decoder::packet_bytes(&self.input).map_or(usize::MAX, |packet| packet.saturating_add(READ_BYTES));
        if self.input.capacity() > needed && self.input.len() <= needed {
            let mut smaller = BytesMut::with_capacity(needed);
            smaller.extend_from_slice(&self.input);
            self.input = smaller;
        }
        let mut lease = self.shared.inbound.reserve_for(self.identity.sender());
        let granted = lease.grow(self.input.capacity()).is_ok();
        self.input_reservation = Some(lease);
        granted
    }

    /// Returns how many bytes of the current partial packet have arrived, including discarded ones.
    fn partial_packet_bytes(&self) -> usize {
        self.input.len() + self.decoder.discarded()
    }

    /// Returns the deadline for completing the current large partial packet.
    pub(super) fn packet_due(&self) -> Option<Instant> {
        let grace = Duration::from_secs((self.partial_packet_bytes() / PACKET_BYTES_PER_S) as u64);
        self.packet_since.map(|since| since + PACKET_TIME + grace)
    }

    pub(super) fn resume(&mut self) {
        self.last_seen = Instant::now();
        match self.paused.take() {
            Some(paused) => self.admit(*paused, self.last_seen),
            None => self.decode(),
        }
    }

    /// Processes packets in order until the client's rate limit is reached, then pauses reading until the remaining
    /// packets can be processed.
    fn admit(&mut self, mut work: ThrottledInput, now: Instant) {
        let until = self.final_read.as_ref().map_or(work.since + RATE_WAIT_MAX, |last| last.until.into());
        let max_wait = until.saturating_duration_since(now);
        let version = self.decoder.version();
        // In a final read, drop over-quota QoS 0 messages. They need no reply and must not delay a DISCONNECT behind
        // them.
        let can_reject = |qos| version == Some(Version::V5) || self.final_read.is_some() && qos == QoS::AtMostOnce;
        let mut pause = None;
        while let Some(packet) = work.packets.pop_front() {
            let usage = match &packet {
                Packet::Publish(publish) => Some((publish.qos, publish.payload.len())),
                Packet::Oversized(publish, bytes) => Some((publish.qos, *bytes)),
                _ => None,
            };
            let over_quota = usage
                .filter(|_| self.identity.is_rate_limited())
                .and_then(|(qos, bytes)| self.identity.admit(1, bytes).err().map(|wait| (wait, can_reject(qos))));
            if let Some((wait, _)) = over_quota.filter(|(wait, can_reject)| !can_reject || wait.time <= max_wait) {
                refusals::report(wait.limit.into(), &self.identity);
                work.packets.push_front(packet);
                pause = Some(wait.time.min(PAUSE_MAX));
                break;
            }
            if let Packet::Subscribe(subscribe) = &packet
                && let Some(working_devices) = self.shared.authenticator.working_devices()
            {
                for options in &subscribe.filters {
                    working_devices.record_subscription(&self.identity, &options.filter);
                }
            }
            let exceeded = over_quota.map(|(wait, _)| wait);
            work.metered.push_back(MeteredPacket { packet, exceeded });
        }
        if !work.metered.is_empty() {
            self.process_packets(&mut work.metered, now);
        }
        if self.closing.is_none() && (pause.is_some() || !work.metered.is_empty()) {
            // If only the lock time ran out, resume as soon as other tasks have run.
            work.until = if work.metered.is_empty() { now + pause.unwrap_or_default() } else { now };
            self.answer_pings(&mut work.packets);
            if work.metered.front().is_some_and(|first| grows(&first.packet)) && !self.handle.journal().has_capacity() {
                let journal = self.handle.journal().clone();
                self.journal_capacity = Some(Box::pin(async move { journal.wait_for_capacity().await }));
                self.answer_metered_pings(&mut work.metered);
            }
            // A client that merely yielded the lock resumes immediately, so it needs no reservation.
            let waits = work.until > now || self.journal_capacity.is_some() || self.costly.is_some();
            if waits && work.reservation.is_none() && work.bytes > INPUT_FREE_BYTES {
                let mut lease = self.shared.inbound.reserve_for(self.identity.sender());
                if lease.grow(work.bytes).is_err() {
                    refusals::report(Limit::MqttMemory, &self.identity);
                    return self
                        .end(ReasonCode::SERVER_BUSY, "too many packets are waiting to be processed; retry later");
                }
                work.reservation = Some(lease);
            }
            self.paused = Some(Box::new(work));
            return;
        }
        if self.closing.is_some() {
            self.discard_unprocessed(&work);
        }
        if let Some(fault) = work.fault {
            self.end_for_violation(&fault);
        }
    }

    /// Drops packets that were still unprocessed when the connection closed.
    ///
    /// Only a DISCONNECT is still applied, because it discards the will [MQTT-3.14.4-3]. QoS 0 messages are lost.
    pub(super) fn discard_unprocessed(&mut self, work: &ThrottledInput) {
        if let Some(disconnect) = work.all().find(|packet| matches!(packet, Packet::Disconnect(_))) {
            self.handle.with_guard(|broker| broker.packet(disconnect.clone()));
        }
        let is_lost = |packet: &&Packet| matches!(packet, Packet::Publish(publish) if publish.qos == QoS::AtMostOnce);
        let lost = work.all().filter(is_lost).count() as u64;
        if lost > 0 {
            self.shared.counters.count_outcome(QoS::AtMostOnce, MessageOutcome::Rejected(ForwardErrorKind::Busy), lost);
            tracing::debug!(
                client = self.origin.client(),
                lost,
                "connection ended before its QoS 0 messages were stored"
            );
        }
    }

    /// Answers PINGREQs out of order, so that a throttled client does not consider the gateway dead.
    fn answer_pings(&mut self, packets: &mut VecDeque<Packet>) {
        packets.retain(|packet| {
            let ping = matches!(packet, Packet::Pingreq);
            if ping {
                self.shared.counters.packet_in(packet);
                // Encoding a PINGRESP cannot fail.
                let _ = self.output.push_immediate(Packet::Pingresp);
            }
            !ping
        });
    }

    fn answer_metered_pings(&mut self, metered: &mut VecDeque<MeteredPacket>) {
        let mut pings: VecDeque<_> =
            metered.iter().filter(|w| matches!(w.packet, Packet::Pingreq)).map(|_| Packet::Pingreq).collect();
        metered.retain(|w| !matches!(w.packet, Packet::Pingreq));
        self.answer_pings(&mut pings);
    }

    /// Passes packets to the broker under one lock for up to [`LOCK_HOLD_MAX`], then forwards the new messages to the
    /// outbox.
    fn process_packets(&mut self, packets: &mut VecDeque<MeteredPacket>, now: Instant) {
        let counters = &self.shared.counters;
        let output = &mut self.output;
        let refused = &mut self.reason_strings;
        let guard = &mut self.guard;
        let mut disconnected = false;
        let mut over_quota = Vec::new();
        let mut oversized = Vec::new();
        let packet_max = self.shared.max_packet();
        let has_capacity = self.handle.journal().has_capacity();
        let all_submitted = self.appends.all_submitted();
        let (new, effects) = self.handle.with_guard(|broker| {
            let mut new = Vec::with_capacity(packets.len());
            let started = Instant::now();
            let may_take = |packet: &Packet, new: &[AcceptedMessage]| match packet {
                // DISCONNECT waits until all messages are submitted. See `Connection::may_resume`.
                Packet::Disconnect(_) => all_submitted && new.is_empty(),
                packet => has_capacity || !grows(packet),
            };
            while started.elapsed() < LOCK_HOLD_MAX
                && packets.front().is_some_and(|next| may_take(&next.packet, &new))
                && let Some(MeteredPacket { packet, exceeded }) = packets.pop_front()
            {
                counters.packet_in(&packet);
                disconnected = matches!(packet, Packet::Disconnect(_));
                match (packet, exceeded) {
                    // PINGRESP bypasses the broker, so that a stalled disk cannot delay it. Encoding it cannot fail.
                    (Packet::Pingreq, _) => _ = output.push_immediate(Packet::Pingresp),
                    (Packet::Publish(publish), Some(wait)) => {
                        let qos = publish.qos;
                        let id = publish.packet_id;
                        let published = broker.publish_refused(*publish, ReasonCode::QUOTA_EXCEEDED);
                        if matches!(published, PublishOutcome::Answered) {
                            counters.count_outcome(qos, MessageOutcome::Rejected(ForwardErrorKind::Quota), 1);
                            refused.extend(id.map(|id| (id, wait.to_string())));
                            over_quota.push(wait);
                        }
                        new.extend(accepted_message(published, qos, id));
                    }
                    (Packet::Publish(publish), None) => {
                        let qos = publish.qos;
                        let id = publish.packet_id;
                        new.extend(accepted_message(broker.publish(*publish), qos, id));
                    }
                    (Packet::Oversized(publish, bytes), _) => {
                        let qos = publish.qos;
                        let id = publish.packet_id;
                        let why = ForwardError::oversized(bytes, packet_max);
                        let (topic, published) = broker.publish_oversized(*publish);
                        new.extend(accepted_message(published, qos, id));
                        if let Some(topic) = topic {
                            refused.extend(id.map(|id| (id, why.text.clone())));
                            oversized.push((topic, qos, id, why));
                        }
                    }
                    (packet, _) => broker.packet(packet),
                }
                if disconnected || broker.is_closing() {
                    // Release the connection slot while the broker is still locked. Otherwise the client's next
                    // connection would find no connection to replace, but the slot still taken.
                    *guard = None;
                    packets.clear();
                }
            }
            new
        });
        self.audit_over_quota(over_quota);
        for (topic, qos, id, why) in &oversized {
            self.count_rejected(topic, *qos, *id, why);
        }
        self.forward_accepted(new, effects, now);
        if disconnected {
            self.end(ReasonCode::SUCCESS, "");
        }
    }

    fn audit_over_quota(&self, exceeded: Vec<QuotaExceeded>) {
        for wait in exceeded {
            self.shared.authenticator.record_denied_action(&self.identity, &DeniedAction::Quota(wait));
        }
    }

    /// Queues the broker's replies to a batch of packets, then forwards the newly published messages to the outbox.
    fn forward_accepted(&mut self, mut new: Vec<AcceptedMessage>, effects: ConnectionEffects, now: Instant) {
        let after = effects.after;
        // The client will reconnect and resend the same packet, so delay the close.
        let full = matches!(effects.close, Some((ReasonCode::QUOTA_EXCEEDED, _)));
        if effects.journal_error.is_some() {
            // QoS 1 and 2 messages are not acknowledged in this case, so the client resends them.
            new.retain(|message| message.id.is_none());
        }
        self.apply_effects(effects);
        if !new.is_empty() {
            let rules = self.shared.forwarder.rules();
            let cost = new.iter().map(|new| rules.cost(&new.message)).fold(0, usize::saturating_add);
            if cost <= INLINE_COST_MAX {
                self.forward(&rules, new, after, now);
            } else {
                self.costly = Some(Box::new(CostlyMessages { new, after, rules, cost }));
            }
        }
        if full {
            self.delay_close();
        }
    }

    /// Forwards the messages when it is their sender's turn. The connection does nothing else meanwhile.
    pub(super) async fn forward_costly(&mut self, CostlyMessages { new, after, rules, cost }: CostlyMessages) {
        let identity = self.identity.clone();
        let mut lease = self.shared.inbound.reserve_for(identity.sender());
        if lease.grow(new.iter().map(|new| new.message.payload.len() + PACKET_BYTES).sum()).is_err() {
            refusals::report(Limit::MqttMemory, &identity);
            let busy = MessageOutcome::Rejected(ForwardErrorKind::Busy);
            new.iter().for_each(|new| self.shared.counters.count_outcome(new.qos, busy, 1));
            return self.end(ReasonCode::SERVER_BUSY, "too many messages are waiting to be decoded; retry later");
        }
        let forward = || self.forward(&rules, new, after, Instant::now());
        rules.decode_permits().run(identity.sender(), cost, forward).await;
        // The wait must not count toward the client's keep-alive timeout.
        self.last_seen = Instant::now();
    }

    /// Converts messages into events and starts one append per lane. Local and rejected messages are completed
    /// immediately.
    fn forward(&mut self, rules: &ForwardingRules, new: Vec<AcceptedMessage>, after: Option<Position>, now: Instant) {
        let mut done: Vec<(PacketId, Result<(), StoreFailure>)> = Vec::new();
        let mut batches: Vec<AppendBatch> = Vec::new();
        let expected_bytes = new.iter().map(|new| new.message.payload.len() + ATTRIBUTES_BYTES).sum();
        let mut refusals = RefusalBatch::default();
        for AcceptedMessage { message, name, qos, id, refusal } in new {
            if let Some(reason) = refusal {
                self.add_refused(&mut refusals, &message, id, name, reason);
                continue;
            }
            if self.results.try_start(&self.shared.commands, &message, qos, id) {
                continue;
            }
            let put = match rules.events(&self.origin, &message, name) {
                Ok(None) => Ok(None),
                Ok(Some(MessageEvents { writer, events, .. })) => {
                    // The message was admitted as one event, before it was decoded.
                    self.identity.charge(events.len().saturating_sub(1));
                    let at = batches.iter().position(|load| load.batch.lane() == writer.lane()).unwrap_or_else(|| {
                        let mut batch = writer.sent_by(self.identity.sender()).batch();
                        batch.reserve(expected_bytes);
                        batches.push(AppendBatch::new(batch));
                        batches.len() - 1
                    });
                    let pushed = events.iter().try_for_each(|event| batches[at].batch.push(event));
                    pushed.map(|()| Some(at)).map_err(ForwardError::from)
                }
                Err(refused) => Err(refused),
            };
            match put {
                Ok(Some(at)) => {
                    batches[at].add_message(qos, id);
                    if name.is_some() {
                        // The event ID may have been journaled by an earlier connection, so fall back to the journal's
                        // current end.
                        batches[at].after = batches[at].after.or(after).or_else(|| self.appended());
                    }
                }
                Ok(None) => {
                    self.shared.counters.count_outcome(qos, MessageOutcome::Local, 1);
                    done.extend(id.map(|id| (id, Ok(()))));
                }
                Err(refused) if self.is_untold(&refused) => {
                    self.add_unstorable(&mut refusals, &message, id, name, &refused);
                }
                Err(refused) => {
                    self.count_rejected(&message.topic, qos, id, &refused);
                    done.extend(id.map(|id| (id, Err(refused.to_store_failure()))));
                    self.reason_strings.extend(id.map(|id| (id, refused.text)));
                }
            }
        }
        if !done.is_empty() {
            self.stored(&done);
        }
        self.save_refusals(refusals);
        batches.retain(|load| !load.batch.is_empty());
        for mut load in batches {
            load.batch.shrink();
            self.start_append(load, now);
        }
    }

    /// Returns the position of the last record appended to the journal.
    fn appended(&self) -> Option<Position> {
        self.handle.journal().append::<&[u8]>(&[]).ok()
    }

    fn start_append(&mut self, append: AppendBatch, now: Instant) {
        let mut lease = self.shared.storing.reserve();
        if lease.grow(append.batch.bytes()).is_ok() {
            return self.appends.push(append, now, lease);
        }
        let text = "too many messages are waiting in memory for the disk; nothing was stored, retry shortly";
        let refused = ForwardError::new(ForwardErrorKind::Busy, text.to_owned());
        self.appends.reject(append, now, lease, refused);
    }
}

/// Returns `true` if `packet` can grow the broker's persistent state, and must therefore wait for journal capacity.
fn grows(packet: &Packet) -> bool {
    match packet {
        Packet::Publish(publish) => publish.qos != QoS::AtMostOnce || publish.retain,
        Packet::Oversized(publish, _) => publish.qos == QoS::ExactlyOnce,
        Packet::Subscribe(_) => true,
        _ => false,
    }
}

fn accepted_message(published: PublishOutcome, qos: QoS, id: Option<PacketId>) -> Option<AcceptedMessage> {
    match published {
        PublishOutcome::New { message, name } => Some(AcceptedMessage { message, name, qos, id, refusal: None }),
        PublishOutcome::Refused { message, name, reason } => {
            Some(AcceptedMessage { message, name, qos, id, refusal: Some(reason) })
        }
        PublishOutcome::Answered | PublishOutcome::Pending => None,
    }
}
