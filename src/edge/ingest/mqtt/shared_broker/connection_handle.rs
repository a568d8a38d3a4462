//! Gives a connection access to the shared broker.

use std::sync::Arc;

use tokio::time::Instant;

use super::{ConnectionEffects, SharedBroker};
use crate::mqtt::signal::Signal;
use tidegate_mqtt::broker::record::Millis;
use tidegate_mqtt::broker::{Broker, BrokerEffects, ClientIdentity, ConnectionId, PublishOutcome, StoreFailure};
use tidegate_mqtt::packet::{Connect, Packet, PacketId, Publish, ReasonCode};
use tidegate_storage::journal::Journal;

/// A connection's registration with the broker. Dropping it tells the broker that the connection has closed.
pub struct ConnectionHandle {
    pub(super) broker: SharedBroker,
    pub(super) connection: ConnectionId,
    pub(super) signal: Arc<Signal>,
}

impl ConnectionHandle {
    /// Runs `work` while holding the broker's lock. Returns its result, and the replies and other actions that the
    /// connection must then handle.
    pub fn with_guard<T>(&self, work: impl FnOnce(&mut BrokerGuard<'_>) -> T) -> (T, ConnectionEffects) {
        self.broker.with_guard(self.connection, work)
    }

    /// Passes a CONNECT to the broker, after waiting up to `until` for the client's previous connection to process its
    /// input.
    ///
    /// That input may contain messages, and a DISCONNECT that discards the will and can end the session
    /// [MQTT-3.14.4-3]. Also waits up to `until` for the client's will to be stored, so that no new message overtakes
    /// it.
    pub async fn connect(&self, connect: Connect, who: ClientIdentity, until: Instant) -> ConnectionEffects {
        let client_id = connect.client_id.clone();
        let owner = who.owner.clone();
        let mut connecting = Some((connect, who));
        let mut caught_up = None;
        loop {
            let (previous, effects) = self.with_guard(|guard| {
                let previous = guard.broker.connection_of(&client_id, &owner);
                let previous = previous.filter(|id| caught_up != Some(*id) && Instant::now() < until);
                if previous.is_none()
                    && let Some((connect, who)) = connecting.take()
                {
                    guard.connect(connect, who);
                }
                previous
            });
            let Some(previous) = previous else {
                let _ = tokio::time::timeout_at(until, self.broker.0.unstored_wills.wait(owner, &client_id)).await;
                return effects;
            };
            self.broker.catch_up(previous, until).await;
            caught_up = Some(previous);
        }
    }

    /// Tells the broker that the client has disconnected. The handle stays valid, so that the results of unfinished
    /// outbox writes can still be reported.
    pub fn leave(&self) {
        self.broker.with_broker(|broker, now| broker.disconnected(now, self.connection));
        self.signal.caught_up();
    }

    /// Returns whether one of the client's filters has `level`, and not just a wildcard in its place.
    pub fn subscribes_by_name(&self, level: &str) -> bool {
        let state = self.broker.lock();
        state.broker.filters(self.connection).any(|filter| filter.split('/').any(|part| part == level))
    }

    /// Returns the signal through which other tasks notify this connection.
    pub fn signal(&self) -> &Signal {
        &self.signal
    }

    pub fn journal(&self) -> &Journal {
        self.broker.journal()
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        let connection = self.connection;
        self.broker.with_broker(|broker, now| broker.closed(now, connection));
        self.broker.lock().open.remove(&connection);
        self.signal.caught_up();
    }
}

/// Access to the locked broker for one connection. Accumulates the effects of all calls.
pub struct BrokerGuard<'a> {
    pub(super) broker: &'a mut Broker,
    pub(super) now: Millis,
    pub(super) connection: ConnectionId,
    pub(super) effects: BrokerEffects,
    pub(super) connects: bool,
}

impl BrokerGuard<'_> {
    pub fn connect(&mut self, connect: Connect, who: ClientIdentity) {
        self.connects = true;
        let effects = self.broker.connect(self.now, self.connection, connect, who);
        self.add(effects);
    }

    pub fn publish(&mut self, publish: Publish) -> PublishOutcome {
        self.broker.publish(self.now, self.connection, publish, &mut self.effects)
    }

    pub fn publish_refused(&mut self, publish: Publish, reason: ReasonCode) -> PublishOutcome {
        let (published, effects) = self.broker.reject_publish(self.now, self.connection, publish, reason);
        self.add(effects);
        published
    }

    pub fn publish_oversized(&mut self, publish: Publish) -> (Option<Arc<str>>, PublishOutcome) {
        let (topic, published, effects) = self.broker.publish_oversized(self.now, self.connection, publish);
        self.add(effects);
        (topic, published)
    }

    pub fn packet(&mut self, packet: Packet) {
        let effects = self.broker.packet(self.now, self.connection, packet);
        self.add(effects);
    }

    pub fn stored(&mut self, results: &[(PacketId, Result<(), StoreFailure>)]) {
        let effects = self.broker.stored(self.now, self.connection, results);
        self.add(effects);
    }

    pub fn next_packets(&mut self, max_bytes: usize, largest: usize) {
        let effects = self.broker.next_packets(self.now, self.connection, max_bytes, largest);
        self.add(effects);
    }

    /// Returns `true` if the broker has decided to close the connection, so that no more packets should be passed to
    /// it.
    pub fn is_closing(&self) -> bool {
        self.effects.close.is_some()
    }

    pub(super) fn add(&mut self, effects: BrokerEffects) {
        let BrokerEffects {
            records,
            background_records,
            replies,
            wake,
            kick,
            published,
            denied,
            refused,
            withheld,
            notices,
            received_configs,
            reason_strings,
            needed_bytes,
            poll_later,
            close,
        } = effects;
        append(&mut self.effects.records, records);
        append(&mut self.effects.background_records, background_records);
        append(&mut self.effects.replies, replies);
        append(&mut self.effects.wake, wake);
        append(&mut self.effects.kick, kick);
        append(&mut self.effects.published, published);
        append(&mut self.effects.denied, denied);
        append(&mut self.effects.refused, refused);
        append(&mut self.effects.withheld, withheld);
        append(&mut self.effects.notices, notices);
        append(&mut self.effects.received_configs, received_configs);
        append(&mut self.effects.reason_strings, reason_strings);
        self.effects.poll_later |= poll_later;
        self.effects.needed_bytes = self.effects.needed_bytes.or(needed_bytes);
        self.effects.close = self.effects.close.or(close);
    }
}

fn append<T>(to: &mut Vec<T>, mut more: Vec<T>) {
    if to.is_empty() {
        *to = more;
    } else {
        to.append(&mut more);
    }
}
