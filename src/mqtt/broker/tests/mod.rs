//! Tests each guarantee of the broker, and provides the `Site` test harness.

mod connecting;
mod delivering;
mod disconnecting;
mod model;
mod publishing;
mod restoring;
mod revoking;
mod sharing;
mod state_limits;
mod subscribing;

use std::collections::HashSet;
use std::num::NonZeroU16;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::record::{AppMessage, BrokerRecord, Millis};
use super::*;
use crate::packet::{
    Ack, Connack, Connect, Disconnect, FilterOptions, PacketId, Properties, Publish, QoS, RetainHandling, Subscribe,
    Unsubscribe, Version, Will,
};
use crate::record_codec;
use crate::testing::{anonymous, client_identity, connect};
use QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};

fn limits() -> Limits {
    Limits {
        receive_max: 10,
        max_packet: 65_536,
        topic_alias_max: 4,
        keep_alive_max_s: 60,
        session_expiry_max_s: 1_000_000,
        max_sessions: 20,
        max_matches: 100,
        max_queued: 100,
        max_queued_bytes: 1 << 20,
        max_total_bytes: 4 << 20,
        guaranteed_bytes: 1_000,
        session_memory: MemoryLimit { guaranteed: 1_000, shared: 1 << 20 },
        max_retained: 20,
        max_retained_bytes: 1 << 20,
        deny_subscribe: Arc::new([]),
    }
}

fn pid(id: u16) -> PacketId {
    PacketId::new(id).unwrap()
}

/// Returns a CONNECT that resumes any existing session and sets a session expiry of one hour.
fn lasting(client_id: &str) -> Connect {
    Connect { clean_start: false, session_expiry_s: Some(3600), ..connect(client_id) }
}

/// A 3.1.1 CONNECT.
fn v311(client_id: &str, clean: bool) -> Connect {
    let session_expiry_s = (!clean).then_some(u32::MAX);
    Connect { version: Version::V311, clean_start: clean, session_expiry_s, ..connect(client_id) }
}

fn with_will(connect: Connect, topic: &str, delay_s: u32) -> Connect {
    let message = Publish { payload: Bytes::from_static(b"gone"), ..message(topic, AtLeastOnce, "gone") };
    Connect { will: Some(Will { message, delay_s }), ..connect }
}

/// A PUBLISH; its packet id is 1 if it needs one.
fn message(topic: &str, qos: QoS, payload: &str) -> Publish {
    let packet_id = (qos != AtMostOnce).then(|| pid(1));
    Publish { qos, topic: topic.into(), packet_id, payload: Bytes::from(payload.to_owned()), ..Publish::default() }
}

fn with(publish: Publish, change: impl FnOnce(&mut Properties)) -> Publish {
    let mut properties = publish.properties.clone().unwrap_or_default();
    change(&mut properties);
    Publish { properties: Some(properties), ..publish }
}

fn filter(filter: &str, qos: QoS) -> FilterOptions {
    let (no_local, retain_as_published, retain_handling) = (false, false, RetainHandling::Send);
    FilterOptions { filter: filter.into(), qos, no_local, retain_as_published, retain_handling }
}

/// Returns the store result for a full outbox.
fn full() -> Result<(), StoreFailure> {
    Err(StoreFailure::transient(ReasonCode::QUOTA_EXCEEDED))
}

/// Returns the store result for a busy outbox that has not examined the message.
fn busy() -> Result<(), StoreFailure> {
    Err(StoreFailure { may_be_stored: true, ..StoreFailure::transient(ReasonCode::QUOTA_EXCEEDED) })
}

/// Returns the store result for a message that is not a valid event.
fn unfit() -> Result<(), StoreFailure> {
    Err(StoreFailure::permanent(ReasonCode::PAYLOAD_FORMAT_INVALID))
}

fn ack(id: PacketId) -> Ack {
    outbound::ack(id, ReasonCode::SUCCESS)
}

/// Current permissions: everything is allowed except for blocked identities and revoked publish topics. Topics under
/// `cmd` are reserved for operators.
#[derive(Debug, Default)]
struct Today {
    out: Mutex<HashSet<&'static str>>,
    lost: Mutex<HashSet<(&'static str, &'static str)>>,
}

impl Authority for Today {
    fn may_publish(&self, owner: &str, topic: &str) -> bool {
        !self.is_blocked(owner) && !self.lost.lock().contains(&(owner, topic))
    }
    fn is_still_valid(&self, owner: &str, topic: &str) -> bool {
        self.may_publish(owner, topic)
    }
    fn is_blocked(&self, owner: &str) -> bool {
        self.out.lock().contains(owner)
    }
    fn is_operator_topic(&self, topic: &str) -> bool {
        topic.starts_with("cmd/")
    }
}

/// Test harness that wraps a broker and performs its effects immediately.
struct Site {
    broker: Broker,
    today: Arc<Today>,
    now: Millis,
    records: Vec<BrokerRecord>,
    kicked: Vec<(ConnectionId, ReasonCode)>,
    published: Vec<LastWill>,
    woken: Vec<ConnectionId>,
    denied: Vec<DeniedOperation>,
    withheld: Vec<WithheldWill>,
    notices: Vec<Notice>,
    connections: u64,
    next_id: u16,
}

impl Site {
    fn new() -> Self {
        Self::with(limits())
    }

    fn with(limits: Limits) -> Self {
        let today = Arc::new(Today::default());
        Self {
            broker: Broker::new(limits, 1_000, today.clone()),
            today,
            now: 1_000_000,
            records: Vec::new(),
            kicked: Vec::new(),
            published: Vec::new(),
            woken: Vec::new(),
            denied: Vec::new(),
            withheld: Vec::new(),
            notices: Vec::new(),
            connections: 0,
            next_id: 0,
        }
    }

    /// Performs the effects of a reaction and returns the rest.
    fn shell(&mut self, reaction: BrokerEffects) -> BrokerEffects {
        for record in reaction.records.iter().chain(&reaction.background_records) {
            self.records.push(record_codec::decode(&record_codec::encode(record)).unwrap());
        }
        self.kicked.extend(&reaction.kick);
        self.published.extend(reaction.published.iter().cloned());
        self.woken.extend(&reaction.wake);
        self.denied.extend(reaction.denied.iter().cloned());
        self.withheld.extend(reaction.withheld.iter().cloned());
        self.notices.extend(reaction.notices.iter().cloned());
        reaction
    }

    fn try_connect(&mut self, connect: Connect, who: ClientIdentity) -> (ConnectionId, Connack, Option<ReasonCode>) {
        self.connections += 1;
        let id = ConnectionId(self.connections);
        let reaction = self.broker.connect(self.now, id, connect, who);
        let mut reaction = self.shell(reaction);
        let Some(Packet::Connack(connack)) = reaction.replies.pop() else { panic!("no CONNACK: {reaction:?}") };
        assert!(reaction.replies.is_empty());
        let close = reaction.close.map(|(reason, _)| reason);
        assert_eq!(connack.reason.is_error(), close.is_some());
        (id, *connack, close)
    }

    fn connect(&mut self, connect: Connect) -> ConnectionId {
        let (id, connack, _) = self.try_connect(connect, anonymous());
        assert_eq!(connack.reason, ReasonCode::SUCCESS);
        id
    }

    fn refused(&mut self, connect: Connect, who: ClientIdentity) -> ReasonCode {
        let (_, connack, close) = self.try_connect(connect, who);
        assert_eq!(Some(connack.reason), close);
        connack.reason
    }

    /// Connects and returns the connection and whether its session was resumed.
    fn resumes(&mut self, connect: Connect) -> (ConnectionId, bool) {
        let (id, connack, close) = self.try_connect(connect, anonymous());
        assert_eq!(close, None);
        (id, connack.session_present)
    }

    fn packet(&mut self, from: ConnectionId, packet: Packet) -> BrokerEffects {
        let reaction = self.broker.packet(self.now, from, packet);
        self.shell(reaction)
    }

    fn subscribe(&mut self, from: ConnectionId, filters: Vec<FilterOptions>) -> Vec<ReasonCode> {
        self.subscribe_as(from, filters, None)
    }

    fn subscribe_as(&mut self, from: ConnectionId, filters: Vec<FilterOptions>, id: Option<u32>) -> Vec<ReasonCode> {
        let subscribe = Subscribe { packet_id: pid(9), subscription_id: id, filters };
        let reaction = self.packet(from, Packet::Subscribe(Box::new(subscribe)));
        match &reaction.replies[..] {
            [Packet::Suback(answers)] if answers.packet_id == pid(9) => answers.reasons.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn unsubscribe(&mut self, from: ConnectionId, filters: &[&str]) -> Vec<ReasonCode> {
        let filters = filters.iter().map(|f| (*f).to_owned()).collect();
        let reaction = self.packet(from, Packet::Unsubscribe(Box::new(Unsubscribe { packet_id: pid(8), filters })));
        match &reaction.replies[..] {
            [Packet::Unsuback(answers)] if answers.packet_id == pid(8) => answers.reasons.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn publish(&mut self, from: ConnectionId, publish: Publish) -> (PublishOutcome, BrokerEffects) {
        let mut reaction = BrokerEffects::default();
        let published = self.broker.publish(self.now, from, publish, &mut reaction);
        (published, self.shell(reaction))
    }

    fn stored(&mut self, from: ConnectionId, results: &[(PacketId, Result<(), StoreFailure>)]) -> BrokerEffects {
        let reaction = self.broker.stored(self.now, from, results);
        self.shell(reaction)
    }

    /// Runs a complete publish exchange with a fresh packet ID and returns the reason code.
    fn send(&mut self, from: ConnectionId, publish: Publish) -> Option<ReasonCode> {
        self.next_id = self.next_id % 60_000 + 1;
        let id = pid(self.next_id);
        let publish = Publish { packet_id: publish.packet_id.map(|_| id), ..publish };
        let qos = publish.qos;
        let (published, reaction) = self.publish(from, publish);
        let mut replies = reaction.replies;
        if matches!(published, PublishOutcome::New { .. }) && qos != AtMostOnce {
            replies.extend(self.stored(from, &[(id, Ok(()))]).replies);
        } else if matches!(published, PublishOutcome::Refused { .. }) && qos != AtMostOnce {
            assert!(replies.is_empty(), "a refused message is acknowledged before it is held");
            replies.extend(self.stored(from, &[(id, unfit())]).replies);
        }
        match (qos, &replies[..]) {
            (AtLeastOnce, [Packet::Puback(ack)]) if ack.packet_id == id => Some(ack.reason),
            (ExactlyOnce, [Packet::Pubrec(received)]) if received.packet_id == id => {
                if !received.reason.is_error() {
                    let replies = self.packet(from, Packet::Pubrel(ack(id))).replies;
                    assert_eq!(replies, [Packet::Pubcomp(ack(id))]);
                }
                Some(received.reason)
            }
            (_, []) => None,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the outgoing packets without acknowledging them.
    fn take(&mut self, to: ConnectionId) -> Vec<Packet> {
        let mut all = Vec::new();
        loop {
            let reaction = self.broker.next_packets(self.now, to, 1_000, usize::MAX);
            let reaction = self.shell(reaction);
            if reaction.replies.is_empty() && !reaction.wake.contains(&to) {
                return all;
            }
            all.extend(reaction.replies);
        }
    }

    /// Like `take`, but expects only PUBLISH packets.
    fn taken(&mut self, to: ConnectionId) -> Vec<Publish> {
        let publish = |packet| match packet {
            Packet::Publish(publish) => *publish,
            other => panic!("{other:?}"),
        };
        self.take(to).into_iter().map(publish).collect()
    }

    /// Receives and acknowledges all messages for a client.
    fn receive(&mut self, to: ConnectionId) -> Vec<Publish> {
        let mut all = Vec::new();
        loop {
            let packets = self.take(to);
            if packets.is_empty() {
                return all;
            }
            for packet in packets {
                match packet {
                    Packet::Publish(publish) => {
                        self.acknowledge(to, &publish);
                        all.push(*publish);
                    }
                    Packet::Pubrel(release) => {
                        self.packet(to, Packet::Pubcomp(ack(release.packet_id)));
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    fn acknowledge(&mut self, from: ConnectionId, publish: &Publish) {
        match (publish.qos, publish.packet_id) {
            (AtLeastOnce, Some(id)) => assert!(self.packet(from, Packet::Puback(ack(id))).replies.is_empty()),
            (ExactlyOnce, Some(id)) => {
                assert_eq!(self.packet(from, Packet::Pubrec(ack(id))).replies, [Packet::Pubrel(ack(id))]);
                self.packet(from, Packet::Pubcomp(ack(id)));
            }
            _ => {}
        }
    }

    fn payloads(&mut self, to: ConnectionId) -> Vec<String> {
        self.receive(to).iter().map(|p| String::from_utf8_lossy(&p.payload).into_owned()).collect()
    }

    /// Simulates a lost connection.
    fn lose(&mut self, connection: ConnectionId) {
        let reaction = self.broker.closed(self.now, connection);
        self.shell(reaction);
    }

    fn disconnect(
        &mut self,
        connection: ConnectionId,
        reason: ReasonCode,
        session_expiry_s: Option<u32>,
    ) -> BrokerEffects {
        let disconnect = Disconnect { reason, session_expiry_s, reason_string: None };
        self.packet(connection, Packet::Disconnect(Box::new(disconnect)))
    }

    fn bye(&mut self, connection: ConnectionId) {
        assert!(self.disconnect(connection, ReasonCode::SUCCESS, None).close.is_none());
        self.lose(connection); // the I/O layer sees the socket close
    }

    /// Advances the time and fires the timers that are due.
    fn pass(&mut self, seconds: u64) {
        self.now += seconds * 1000;
        while self.broker.next_deadline().is_some_and(|at| at <= self.now) {
            let reaction = self.broker.tick(self.now);
            self.shell(reaction);
        }
    }

    /// Simulates a crash and restores the broker from its records.
    fn restart(&mut self) {
        self.restart_after(0);
    }

    /// Like `restart`, but with `away_ms` of downtime by the gateway's clock.
    fn restart_after(&mut self, away_ms: Millis) {
        self.now += away_ms;
        let limits = self.broker.sessions.limits.clone();
        self.broker = Broker::new(limits, 7_000_000 + self.connections, self.today.clone());
        for record in self.records.clone() {
            self.broker.restore(record);
        }
        let reaction = self.broker.finish_restore(self.now, away_ms);
        self.shell(reaction);
    }
}
