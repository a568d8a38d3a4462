//! Simulates the gateway around the broker: connections, a partly synced log, an outbox and crashes.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use super::device::{Device, Link, Observation, Storing};
use super::faults::InjectedFault;
use super::oracle::{Oracle, SessionRequest};
use super::{FILTERS, Op, Payload, SHARED_TOPIC, Site, TOPICS, Violation, number};
use crate::broker::record::{BrokerRecord, Millis};
use crate::broker::tests::{Today, anonymous, busy, filter, full, limits, message};
use crate::broker::{
    Broker, BrokerEffects, CompactionCursor, ConnectionId, EventId, Limits, PublishOutcome, Source, WINDOW_MAX,
};
use crate::packet::{Disconnect, Packet, PacketId, Publish, QoS, ReasonCode, Subscribe, Unsubscribe, Version};
use crate::record_codec;
use QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};

pub type Outcome = Result<(), Violation>;

/// Subscription identifier that marks shared deliveries in [`Site::Both`], where the topic alone is ambiguous.
const SHARE_ID: u32 = 1;

/// What a PUBLISH does to the retained message of its topic.
#[derive(Clone, Copy, PartialEq)]
enum Retention {
    None,
    Set,
    Clear,
}

/// Whether the outbox stores a message, and whether the broker is told the result.
#[derive(Clone, Copy)]
struct StoreStep {
    ok: bool,
    tell: bool,
}

fn is_shared(site: Site, publish: &Publish) -> bool {
    match site {
        Site::Both => publish.properties.as_ref().is_some_and(|p| p.subscription_ids == [SHARE_ID]),
        Site::Mixed | Site::Shared => *publish.topic == *SHARED_TOPIC,
    }
}

pub struct World {
    site: Site,
    fault: InjectedFault,
    limits: Limits,
    broker: Broker,
    now: Millis,
    /// All records as bytes; those before `start` have been dropped.
    log: Vec<Vec<u8>>,
    start: usize,
    on_disk: usize,
    /// Log length that replies already sent depend on. A crash must preserve it.
    promised: usize,
    pub devices: Vec<Device>,
    oracle: Oracle,
    connections: u64,
    /// Device, topic and QoS of each payload; payload 0 is none.
    published: Vec<(usize, &'static str, QoS)>,
    outbox: Vec<Payload>,
    /// Message IDs that a restart finds in the outbox.
    outbox_names: HashSet<(u64, u64)>,
    /// Message IDs in the outbox's deduplication window. They expire while the gateway is down.
    window: HashSet<(u64, u64)>,
    tidying: Option<(usize, CompactionCursor)>,
    /// Number of deliveries dropped in earlier runs.
    given_up: u64,
}

impl World {
    pub fn new(site: Site, tight: bool, fault: InjectedFault) -> Self {
        // A message takes about 130 bytes.
        let small = Limits { max_total_bytes: 700, guaranteed_bytes: 150, ..limits() };
        let tight_limits = Limits { max_queued: 3, max_retained: 2, receive_max: 3, ..small };
        let limits = if tight { tight_limits } else { Limits { receive_max: 5, ..limits() } };
        // MQTT 3.1.1 has no subscription identifiers.
        let old = if site == Site::Both { Version::V5 } else { Version::V311 };
        Self {
            site,
            fault,
            broker: Broker::new(limits.clone(), 1_000_000, Arc::new(Today::default())),
            limits,
            now: 1_000_000,
            log: Vec::new(),
            start: 0,
            on_disk: 0,
            promised: 0,
            devices: vec![
                Device::new("a", Version::V5, 20),
                Device::new("b", old, u16::MAX),
                Device::new("c", Version::V5, 1),
                Device::new("d", Version::V5, 3),
            ],
            oracle: Oracle::new(4),
            connections: 0,
            published: vec![(0, "", AtMostOnce)],
            outbox: Vec::new(),
            outbox_names: HashSet::new(),
            window: HashSet::new(),
            tidying: None,
            given_up: 0,
        }
    }

    pub fn step(&mut self, op: &Op) -> Outcome {
        match *op {
            Op::Connect { device, clean, expiry_s } => self.connect(device, clean, expiry_s)?,
            Op::Lose { device } => self.lose(device),
            Op::Disconnect { device, expiry } => self.disconnect(device, expiry),
            Op::Forget { device } => {
                self.lose(device);
                self.devices[device].unacked.clear();
            }
            Op::Subscribe { device, filter, qos } => self.ask(device, filter, Some(qos)),
            Op::Unsubscribe { device, filter } => self.ask(device, filter, None),
            Op::Publish { device, topic, qos, retain, empty } => {
                // An empty payload has no number: only retained QoS 0 messages are cleared with it.
                let retention = match (retain, empty && qos == AtMostOnce) {
                    (false, _) => Retention::None,
                    (true, false) => Retention::Set,
                    (true, true) => Retention::Clear,
                };
                self.publish(device, topic, qos, retention);
            }
            Op::Server { device, packets } => self.server(device, packets)?,
            Op::Store { device, pick, count, ok, tell } => self.store(device, pick, count, StoreStep { ok, tell })?,
            Op::Take { device, max_bytes } => self.take(device, max_bytes)?,
            Op::Client { device, packets, lazy } => self.client(device, packets, lazy)?,
            Op::Acknowledge { device, pick } => self.devices[device].acknowledge(pick),
            Op::Sync { part } => self.on_disk += (self.log.len() - self.on_disk) * part / 4,
            Op::Pass { ms } => self.pass(ms),
            Op::Crash { part, long } => self.crash(part, long)?,
            Op::Tidy { max_bytes } => self.tidy(max_bytes),
        }
        self.check()
    }

    // ---- the I/O layer

    /// Performs the effects of a reaction caused by `device`.
    fn shell(&mut self, device: Option<usize>, mut reaction: BrokerEffects) {
        self.fault.spoil(&mut reaction);
        let lost = self.fault;
        self.log.extend(reaction.records.iter().filter(|r| !lost.loses(r)).map(record_codec::encode));
        let needs = if reaction.records.is_empty() { 0 } else { self.log.len() };
        if let Some(link) = device.and_then(|d| self.devices[d].link.as_mut()) {
            for mut packet in reaction.replies {
                // In the order of the reactions.
                if let Packet::Puback(answer) = &packet {
                    link.handed.retain(|(id, _)| *id != Some(answer.packet_id));
                }
                let needs = link.to_client.back().map_or(needs, |(_, before)| needs.max(*before));
                if matches!(&packet, Packet::Publish(p) if p.qos != AtMostOnce) {
                    link.under_way += 1;
                }
                if let (Some(device), Packet::Publish(p)) = (device, &packet)
                    && p.qos == ExactlyOnce
                    && is_shared(self.site, p)
                {
                    self.oracle.begun(device, number(&p.payload));
                }
                self.fault.on_the_wire(link, &mut packet);
                link.to_client.push_back((packet, needs));
            }
        }
        for connection in reaction.wake {
            let link = self.devices.iter_mut().filter_map(|d| d.link.as_mut()).find(|l| l.id == connection);
            link.into_iter().for_each(|l| l.awake = true);
        }
        if reaction.close.is_some()
            && let Some(device) = device
        {
            let handed = self.devices[device].link.as_ref().map(|link| link.handed.clone());
            self.devices[device].handed.extend(handed.into_iter().flatten().map(|(_, payload)| payload));
            self.lose(device);
        }
    }

    fn lose(&mut self, device: usize) {
        if let Some(link) = self.devices[device].link.take() {
            let reaction = self.broker.closed(self.now, link.id);
            self.shell(None, reaction);
            self.oracle.disconnected(device, self.now, false, self.log.len());
        }
    }

    fn connect(&mut self, device: usize, clean: bool, expiry_s: u32) -> Outcome {
        self.connections += 1;
        let id = ConnectionId(self.connections);
        if clean && self.fault != InjectedFault::KeptAfterCleanStart {
            self.devices[device].renew();
        }
        let clean = clean || self.devices[device].renews;
        let connect = self.devices[device].connect(clean, expiry_s);
        let expiry_s = connect.session_expiry_s.unwrap_or(0).min(self.limits.session_expiry_max_s);
        if self.devices[device].link.is_some() {
            // A takeover loses the old connection's in-flight packets.
            self.oracle.disconnected(device, self.now, false, self.log.len());
        }
        let mut reaction = self.broker.connect(self.now, id, connect, anonymous());
        let Some(Packet::Connack(connack)) = reaction.replies.first() else { return Err("no CONNACK".into()) };
        let present = connack.session_present;
        let kicked = std::mem::take(&mut reaction.kick);
        self.devices[device].link = Some(Link::new(id));
        self.shell(Some(device), reaction);
        for (old, _) in kicked {
            let reaction = self.broker.closed(self.now, old);
            if !reaction.records.is_empty() {
                return Err("a kicked connection still counts".into());
            }
        }
        self.oracle.connected(device, self.now, SessionRequest { clean, expiry_s }, present, self.log.len())?;
        if !present && !clean {
            // Always deliver this CONNACK. A client that misses an unrequested new session later mistakes it for the
            // old one, and the MQTT specification does not prevent that.
            self.on_disk = self.log.len();
            self.client(device, 1, false)?;
        }
        Ok(())
    }

    fn disconnect(&mut self, device: usize, expiry: bool) {
        let Some(link) = self.devices[device].link.take() else { return };
        let session_expiry_s = (expiry && self.devices[device].version == Version::V5).then_some(0);
        let packet = Disconnect { reason: ReasonCode::SUCCESS, session_expiry_s, reason_string: None };
        let reaction = self.broker.packet(self.now, link.id, Packet::Disconnect(Box::new(packet)));
        self.shell(None, reaction);
        let reaction = self.broker.closed(self.now, link.id);
        self.shell(None, reaction);
        self.oracle.disconnected(device, self.now, session_expiry_s.is_some(), self.log.len());
    }

    /// Sends a SUBSCRIBE, or an UNSUBSCRIBE if `qos` is `None`.
    fn ask(&mut self, device: usize, index: usize, qos: Option<QoS>) {
        let Some(link) = self.devices[device].link.as_mut().filter(|l| l.welcome) else { return };
        let packet_id = super::super::pid(60_000);
        link.to_server.push_back(match qos {
            Some(qos) => {
                // Shared subscriptions use at least QoS 1, because delivery could not be verified otherwise.
                let qos = if FILTERS[index].starts_with('$') { qos.max(AtLeastOnce) } else { qos };
                let filters = vec![filter(FILTERS[index], qos)];
                let subscription_id = (self.site == Site::Both && FILTERS[index].starts_with('$')).then_some(SHARE_ID);
                Packet::Subscribe(Box::new(Subscribe { packet_id, subscription_id, filters }))
            }
            None => Packet::Unsubscribe(Box::new(Unsubscribe { packet_id, filters: vec![FILTERS[index].into()] })),
        });
    }

    fn publish(&mut self, device: usize, topic: usize, qos: QoS, retention: Retention) {
        let payload = Payload::try_from(self.published.len()).unwrap();
        let retain = retention != Retention::None;
        let clear = retention == Retention::Clear;
        let text = if clear { String::new() } else { format!("{payload}") };
        let publish = Publish { retain, packet_id: None, ..message(TOPICS[topic], qos, &text) };
        if self.devices[device].publish(publish, usize::from(self.limits.receive_max)) && !clear {
            self.published.push((device, TOPICS[topic], qos));
        }
    }

    /// Passes a client's packets to the broker.
    fn server(&mut self, device: usize, packets: usize) -> Outcome {
        for _ in 0..packets {
            let Some(link) = self.devices[device].link.as_mut() else { return Ok(()) };
            let Some(mut packet) = link.to_server.pop_front() else { return Ok(()) };
            let id = link.id;
            self.fault.off_the_wire(link, &mut packet);
            match &packet {
                Packet::Puback(_) | Packet::Pubcomp(_) => link.under_way = link.under_way.saturating_sub(1),
                _ => {}
            }
            match packet {
                Packet::Publish(publish) => self.arrived(device, id, *publish)?,
                other => {
                    let asked = match &other {
                        Packet::Subscribe(s) => Some((s.filters[0].filter.clone(), Some(s.filters[0].qos))),
                        Packet::Unsubscribe(u) => Some((u.filters[0].clone(), None)),
                        _ => None,
                    };
                    let reaction = self.broker.packet(self.now, id, other);
                    if let Some((why, _)) = &reaction.close {
                        return Err(format!("device {device} was cut off: {why:?}").into());
                    }
                    self.shell(Some(device), reaction);
                    if let Some((name, qos)) = asked {
                        let name = FILTERS.iter().find(|f| **f == name).unwrap();
                        self.oracle.subscribed(device, name, qos, self.log.len());
                    }
                }
            }
        }
        Ok(())
    }

    fn arrived(&mut self, device: usize, id: ConnectionId, publish: Publish) -> Outcome {
        let (qos, packet_id, payload, retain) =
            (publish.qos, publish.packet_id, number(&publish.payload), publish.retain);
        let topic = *TOPICS.iter().find(|t| ***t == *publish.topic).unwrap();
        let before = self.log.len();
        // The message was already routed and is resent only because it was rejected.
        let here = publish.dup && self.devices[device].handed.remove(&payload);
        if qos != ExactlyOnce && payload != 0 && !here {
            self.oracle.routed(self.now, payload, topic, qos);
        }
        let repeated = self.received(id);
        let mut reaction = BrokerEffects::default();
        let published = self.broker.publish(self.now, id, publish, &mut reaction);
        let tight =
            reaction.replies.iter().any(|p| matches!(p, Packet::Puback(a) if a.reason == ReasonCode::QUOTA_EXCEEDED));
        if let Some((why, _)) = &reaction.close {
            return Err(format!("device {device} was cut off: {why:?}").into());
        }
        self.answer(device, &repeated, reaction)?;
        let PublishOutcome::New { message, name } = published else { return Ok(()) };
        if self.fault == InjectedFault::Qos2DeliveredAtPublish && qos == ExactlyOnce {
            let reaction = self.broker.publish_local(self.now, Source::Gateway, (*message).clone(), false);
            self.shell(None, reaction);
        }
        if let (AtLeastOnce, Some(link)) = (qos, self.devices[device].link.as_mut()) {
            link.handed.push((packet_id, payload));
        }
        if retain && !here && qos != ExactlyOnce && !tight && self.is_retained(topic, payload) {
            self.oracle.retained(topic, payload, before, self.log.len());
        }
        if let (Some(packet_id), Some(link)) = (packet_id, self.devices[device].link.as_mut()) {
            let name = name.map(|EventId { session, number }| (session, number));
            link.storing.push(Storing { packet_id, needs: self.log.len(), name, payload, done: false });
        }
        Ok(())
    }

    /// Asks the broker whether the message is retained, since tight limits may have prevented that.
    fn is_retained(&self, topic: &str, payload: Payload) -> bool {
        match self.broker.retained.messages.get(topic) {
            Some((kept, _)) => number(&kept.message.payload) == payload,
            None => payload == 0,
        }
    }

    /// Completes or fails the storing of some of a client's messages.
    fn store(&mut self, device: usize, pick: usize, count: usize, storage: StoreStep) -> Outcome {
        let StoreStep { ok, tell } = storage;
        let Some(link) = self.devices[device].link.as_mut() else { return Ok(()) };
        let id = link.id;
        let (mut results, mut told) = (Vec::new(), Vec::new());
        for n in 0..count.min(link.storing.len()) {
            let at = (pick + n) % link.storing.len();
            let storing = &mut link.storing[at];
            if self.fault != InjectedFault::AnswerBeforeRecord {
                self.on_disk = self.on_disk.max(storing.needs);
                self.promised = self.promised.max(storing.needs);
            }
            let new = storing.name.is_none_or(|name| ok && !self.window.contains(&name));
            if ok && !storing.done && new {
                self.outbox_names.extend(storing.name);
                self.window.extend(storing.name);
                self.outbox.push(storing.payload);
            }
            storing.done |= ok;
            if tell {
                let storing = link.storing.remove(at);
                let there = storing.name.is_some_and(|name| self.window.contains(&name));
                // A full outbox still detects duplicates; a busy one has not checked.
                let refused = if there || pick % 2 == 1 { busy() } else { full() };
                results.push((storing.packet_id, if storing.done { Ok(()) } else { refused }));
                told.push(storing);
                if link.storing.is_empty() {
                    break;
                }
            }
        }
        for ((_, result), storing) in results.iter().zip(&told) {
            if result.is_err() {
                self.oracle.refused(storing.payload);
            }
        }
        let repeated = self.received(id);
        let reaction = self.broker.stored(self.now, id, &results);
        self.answer(device, &repeated, reaction)
    }

    /// Returns the packet IDs received but not released on this connection, whose PUBREC may be repeated.
    fn received(&self, id: ConnectionId) -> Vec<PacketId> {
        let session = self.broker.sessions.slot_of(id).and_then(|slot| self.broker.sessions.table.get(slot));
        session.map(|s| s.inbound.received().map(|(id, _)| id).collect()).unwrap_or_default()
    }

    /// Records QoS 2 messages as routed at their PUBREC: those just stored and those that waited for them.
    fn answer(&mut self, device: usize, repeated: &[PacketId], reaction: BrokerEffects) -> Outcome {
        let before = self.log.len();
        let mut handed_out = Vec::new();
        for packet in &reaction.replies {
            if let Packet::Pubrec(answer) = packet
                && !answer.reason.is_error()
                && !repeated.contains(&answer.packet_id)
            {
                let sent = self.devices[device].unacked.iter().find(|(p, _)| p.packet_id == Some(answer.packet_id));
                let sent = sent.ok_or("PUBREC for nothing")?;
                handed_out.push((number(&sent.0.payload), sent.0.topic.clone(), sent.0.retain));
            }
        }
        for (payload, topic, _) in &handed_out {
            self.oracle.routed(self.now, *payload, topic, ExactlyOnce);
        }
        self.shell(Some(device), reaction);
        for (index, (payload, topic, retain)) in handed_out.iter().enumerate() {
            // The last message of a batch is retained, but a crash in the middle of its records restores an earlier
            // one.
            let was_retained =
                handed_out[index..].iter().any(|(later, on, _)| on == topic && self.is_retained(on, *later));
            if *retain && (was_retained || self.limits.max_retained > 2) {
                let topic = *TOPICS.iter().find(|t| ***t == **topic).unwrap();
                self.oracle.retained(topic, *payload, before, self.log.len());
            }
        }
        Ok(())
    }

    fn take(&mut self, device: usize, max_bytes: usize) -> Outcome {
        let window = usize::from(self.devices[device].window.min(WINDOW_MAX));
        let Some(link) = self.devices[device].link.as_mut().filter(|l| l.awake) else { return Ok(()) };
        let reaction = self.broker.next_packets(self.now, link.id, max_bytes, usize::MAX);
        link.awake = !reaction.replies.is_empty();
        self.shell(Some(device), reaction);
        let under_way = self.devices[device].link.as_ref().map_or(0, |l| l.under_way);
        if under_way > window {
            return Err(format!("{under_way} messages under way to device {device}, which takes {window}").into());
        }
        Ok(())
    }

    /// Passes received packets to a client.
    fn client(&mut self, device: usize, packets: usize, lazy: bool) -> Outcome {
        for _ in 0..packets {
            let Some(link) = self.devices[device].link.as_mut() else { return Ok(()) };
            let hasty = self.fault == InjectedFault::AnswerBeforeRecord;
            let Some((_, needs)) = link.to_client.front().filter(|(_, needs)| hasty || *needs <= self.on_disk) else {
                return Ok(());
            };
            if !hasty {
                self.promised = self.promised.max(*needs);
            }
            let Some((packet, _)) = link.to_client.pop_front() else { return Ok(()) };
            let is_shared = matches!(&packet, Packet::Publish(p) if is_shared(self.site, p));
            let seen = self.devices[device].read(packet, lazy)?;
            match seen {
                Some(Observation::Acknowledged(payload)) => self.oracle.acknowledged(payload),
                Some(Observation::Delivered { payload, topic, qos, retain: false }) if payload != 0 => {
                    let (from, known, sent) = *self.published.get(payload as usize).ok_or("nobody sent this")?;
                    if known != topic {
                        return Err(format!("{payload} was sent to {known} and came from {topic}").into());
                    }
                    let to = (device, self.devices[device].session);
                    self.oracle.delivered(to, (from, sent), payload, topic, qos, is_shared)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn pass(&mut self, ms: Millis) {
        self.now += ms;
        if self.broker.next_deadline().is_some_and(|at| at <= self.now) {
            let reaction = self.broker.tick(self.now);
            self.shell(None, reaction);
        }
    }

    /// Runs one compaction step, and drops the old records after the last step.
    fn tidy(&mut self, max_bytes: usize) {
        let Some((began, cursor)) = self.tidying.take() else {
            self.tidying = Some((self.log.len(), CompactionCursor::default()));
            return;
        };
        let (mut records, next) = self.broker.compact(cursor, max_bytes);
        self.fault.spoil_piece(&mut records);
        self.log.extend(records.iter().map(record_codec::encode));
        match next {
            Some(next) => self.tidying = Some((began, next)),
            None => {
                self.start = began;
                self.on_disk = self.log.len();
                self.promised = self.log.len();
            }
        }
    }

    // ---- crashes and checks

    /// Returns a broker restored from the first `kept` records of the log.
    fn replayed(&self, kept: usize) -> Broker {
        let mut broker = Broker::new(self.limits.clone(), (self.connections + 2) << 32, Arc::new(Today::default()));
        for bytes in &self.log[self.start..kept] {
            broker.restore(record_codec::decode(bytes).unwrap());
        }
        broker
    }

    /// Simulates a crash that preserves `part` quarters of the records no reply depends on (4 is a kill -9). If `long`,
    /// the deduplication window expires before the next start.
    fn crash(&mut self, part: usize, long: bool) -> Outcome {
        self.same_state()?;
        let floor = self.promised.max(self.start);
        let kept = floor + (self.log.len() - floor) * part / 4;
        self.log.truncate(kept);
        self.devices.iter_mut().for_each(|d| (d.link, d.handed) = (None, BTreeSet::new()));
        self.tidying = None;
        self.given_up += given_up(&self.broker);
        self.broker = self.replayed(kept);
        self.oracle.crashed(self.now, kept);
        let reaction = self.broker.finish_restore(self.now, 0);
        self.shell(None, reaction);
        if long {
            self.window.clear();
        }
        if self.fault != InjectedFault::NotResolved {
            let names = &self.outbox_names;
            let reaction =
                self.broker.resolve_intents(|_, EventId { session, number }| names.contains(&(session, number)));
            self.shell(None, reaction);
        }
        self.on_disk = self.on_disk.min(kept);
        self.oracle.restored(self.log.len());
        Ok(())
    }

    fn same_state(&self) -> Outcome {
        let (live, replayed) = (state(&self.broker), state(&self.replayed(self.log.len())));
        if live != replayed {
            return Err(format!("the records do not give the state again:\n{live:#?}\n{replayed:#?}").into());
        }
        Ok(())
    }

    /// Checks that the limits hold and the counters match the actual state.
    fn check(&self) -> Outcome {
        let (counts, limits) = (self.broker.counts(), &self.limits);
        let (mut queued, mut bytes) = (0, 0);
        for (_, session) in self.broker.sessions.table.from(0) {
            queued += session.outgoing.len();
            bytes += session.outgoing.bytes + session.connection.as_ref().map_or(0, |c| c.unreliable.bytes);
            if session.outgoing.len() > limits.max_queued {
                return Err("a queue is too long".into());
            }
            let ids: Vec<_> = session.waiting().map(|d| d.id).collect();
            if !ids.is_sorted() {
                return Err(format!("a queue is not in order: {ids:?}").into());
            }
        }
        if (queued, bytes) != (counts.queued, counts.queued_bytes) {
            return Err(format!("{queued} messages of {bytes} bytes wait, but {counts:?}").into());
        }
        if !self.broker.sessions.owners_are_consistent() {
            return Err("it is not known whose sessions there are".into());
        }
        let [booked, there] = self.broker.sessions.tracked_and_actual_usage();
        if booked != there {
            return Err(format!("booked as waiting: {booked:?}, but there is {there:?}").into());
        }
        // A started QoS 2 delivery outlives its connection, and after a crash it is unknown which ones had started.
        let shares = limits.guaranteed_bytes * self.devices.len();
        if counts.queue_budget_bytes > limits.max_total_bytes + shares || counts.retained > limits.max_retained {
            return Err(format!("{counts:?}").into());
        }
        Ok(())
    }

    /// Runs until idle and checks that all guarantees were met.
    pub fn settle(&mut self) -> Outcome {
        self.all_are_awake()?;
        for device in 0..self.devices.len() {
            self.connect(device, false, 1_000)?;
        }
        self.rest()?;
        // Checked before reconnecting, which would hide a lost wake-up.
        self.nothing_waits()?;
        for device in 0..self.devices.len() {
            self.lose(device);
            self.connect(device, false, 1_000)?;
        }
        self.rest()?;
        self.same_state()?;
        self.check()?;
        self.oracle.settle(self.now, self.given_up + given_up(&self.broker))?;
        for payload in self.oracle.acknowledged_all() {
            let times = self.outbox.iter().filter(|p| **p == payload).count();
            let (.., qos) = self.published[payload as usize];
            if times == 0 || (qos == ExactlyOnce && times > 1) {
                return Err(format!("{payload} is {times} times in the outbox").into());
            }
        }
        self.nothing_waits()?;
        self.look_at_retained()
    }

    /// Checks that every connection with pending output was woken. Otherwise it would stall until its device
    /// reconnects.
    fn all_are_awake(&self) -> Outcome {
        for (device, link) in self.devices.iter().enumerate().filter_map(|(n, d)| Some((n, d.link.as_ref()?))) {
            let session = self.broker.sessions.slot_of(link.id).and_then(|slot| self.broker.sessions.table.get(slot));
            let Some((session, connection)) = session.and_then(|s| Some((s, s.connection.as_ref()?))) else { continue };
            let open = session.outgoing.in_flight.len() < connection.window;
            let waits = !connection.unreliable.messages.is_empty() || open && !session.outgoing.queue.is_empty();
            if waits && !link.awake {
                return Err(format!("something waits for device {device}, and nobody has told it").into());
            }
        }
        Ok(())
    }

    fn nothing_waits(&self) -> Outcome {
        match self.broker.counts() {
            counts if counts.queued == 0 => Ok(()),
            counts => Err(format!("something is stuck: {counts:?}").into()),
        }
    }

    fn rest(&mut self) -> Outcome {
        for _ in 0..200 {
            let idle = |d: &Device| {
                d.link.as_ref().is_none_or(|l| {
                    l.welcome
                        && !l.awake
                        && l.to_client.is_empty()
                        && l.to_server.is_empty()
                        && l.to_ack.is_empty()
                        && l.storing.is_empty()
                })
            };
            if self.devices.iter().all(idle) {
                return Ok(());
            }
            self.on_disk = self.log.len();
            for device in 0..self.devices.len() {
                self.client(device, 100, false)?;
                self.devices[device].acknowledge(0);
                self.server(device, 100)?;
                self.store(device, 0, 100, StoreStep { ok: true, tell: true })?;
                self.take(device, 10_000)?;
            }
        }
        Err("it does not come to rest".into())
    }

    fn look_at_retained(&mut self) -> Outcome {
        for topic in TOPICS {
            let found = self.broker.retained.messages.get(topic).map_or(0, |(kept, _)| number(&kept.message.payload));
            let may = self.oracle.may_be_retained(topic);
            if !may.contains(&found) {
                return Err(format!("retained on {topic}: {found}, not one of {may:?}").into());
            }
        }
        Ok(())
    }
}

fn given_up(broker: &Broker) -> u64 {
    broker.counts().dropped.full + broker.counts().dropped.total
}

/// Returns a broker's persistent state in a fixed order.
fn state(broker: &Broker) -> Vec<String> {
    let (records, next) = broker.compact(CompactionCursor::default(), usize::MAX);
    assert!(next.is_none());
    let mut records: Vec<_> = records.iter().map(|r: &BrokerRecord| format!("{r:?}")).collect();
    records.sort();
    records
}
