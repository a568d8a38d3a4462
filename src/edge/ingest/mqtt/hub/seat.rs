//! Gives a connection access to the shared broker.

use std::sync::Arc;

use tokio::time::Instant;

use super::{Effects, Hub};
use crate::ingest::mqtt::signal::Signal;
use tidegate_mqtt::broker::record::Millis;
use tidegate_mqtt::broker::{Broker, ConnectionId, Published, Reaction, Unstored, Who};
use tidegate_mqtt::packet::{Connect, Packet, PacketId, Publish, Reason};
use tidegate_storage::journal::Journal;

/// A connection's registration with the broker. Dropping it tells the broker that the connection has closed.
pub struct Seat {
    pub(super) hub: Hub,
    pub(super) connection: ConnectionId,
    pub(super) signal: Arc<Signal>,
}

impl Seat {
    /// Runs `work` while holding the broker's lock, and returns its result with the accumulated effects.
    pub fn turn<T>(&self, work: impl FnOnce(&mut Turn<'_>) -> T) -> (T, Effects) {
        self.hub.turn(self.connection, work)
    }

    /// Passes a CONNECT to the broker, after waiting up to `until` for the client's previous connection to process its
    /// input.
    ///
    /// That input may contain messages, and a DISCONNECT that discards the will and can end the session
    /// [MQTT-3.14.4-3].
    pub async fn connect(&self, connect: Connect, who: Who, until: Instant) -> Effects {
        let (client_id, owner) = (connect.client_id.clone(), who.owner.clone());
        let (mut connecting, mut caught_up) = (Some((connect, who)), None);
        loop {
            let (previous, effects) = self.turn(|turn| {
                let previous = turn.broker.connection_of(&client_id, &owner);
                let previous = previous.filter(|id| caught_up != Some(*id) && Instant::now() < until);
                if previous.is_none()
                    && let Some((connect, who)) = connecting.take()
                {
                    turn.connect(connect, who);
                }
                previous
            });
            let Some(previous) = previous else { return effects };
            self.hub.catch_up(previous, until).await;
            caught_up = Some(previous);
        }
    }

    /// Tells the broker that the client has disconnected, while keeping the handle to report appends that are still in
    /// flight.
    pub fn leave(&self) {
        self.hub.own(|broker, now| broker.left(now, self.connection));
        self.signal.caught_up();
    }

    /// Returns the signal through which other tasks notify this connection.
    pub fn signal(&self) -> &Signal {
        &self.signal
    }

    pub fn journal(&self) -> &Journal {
        self.hub.journal()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let connection = self.connection;
        self.hub.own(|broker, now| broker.closed(now, connection));
        self.hub.lock().open.remove(&connection);
        self.signal.caught_up();
    }
}

/// Access to the locked broker for one connection. Accumulates the effects of all calls.
pub struct Turn<'a> {
    pub(super) broker: &'a mut Broker,
    pub(super) now: Millis,
    pub(super) connection: ConnectionId,
    pub(super) all: Reaction,
    /// Whether a CONNECT was passed to the broker under this lock.
    pub(super) connects: bool,
}

impl Turn<'_> {
    pub fn connect(&mut self, connect: Connect, who: Who) {
        self.connects = true;
        let reaction = self.broker.connect(self.now, self.connection, connect, who);
        self.add(reaction);
    }

    pub fn publish(&mut self, publish: Publish) -> Published {
        let (published, reaction) = self.broker.publish(self.now, self.connection, publish);
        self.add(reaction);
        published
    }

    pub fn publish_refused(&mut self, publish: Publish, reason: Reason) -> Published {
        let (published, reaction) = self.broker.publish_refused(self.now, self.connection, publish, reason);
        self.add(reaction);
        published
    }

    pub fn publish_oversized(&mut self, publish: Publish) -> Option<Arc<str>> {
        let (topic, reaction) = self.broker.publish_oversized(self.now, self.connection, publish);
        self.add(reaction);
        topic
    }

    pub fn packet(&mut self, packet: Packet) {
        let reaction = self.broker.packet(self.now, self.connection, packet);
        self.add(reaction);
    }

    pub fn stored(&mut self, results: &[(PacketId, Result<(), Unstored>)]) {
        let reaction = self.broker.stored(self.now, self.connection, results);
        self.add(reaction);
    }

    pub fn take(&mut self, max_bytes: usize, largest: usize) {
        let reaction = self.broker.take(self.now, self.connection, max_bytes, largest);
        self.add(reaction);
    }

    /// Returns `true` if the broker wants the connection closed, so that no more packets should be passed.
    pub fn is_over(&self) -> bool {
        self.all.close.is_some()
    }

    pub(super) fn add(&mut self, reaction: Reaction) {
        let Reaction {
            records,
            unpromised,
            replies,
            wake,
            kick,
            published,
            denied,
            withheld,
            notices,
            words,
            needs,
            later,
            close,
        } = reaction;
        append(&mut self.all.records, records);
        append(&mut self.all.unpromised, unpromised);
        append(&mut self.all.replies, replies);
        append(&mut self.all.wake, wake);
        append(&mut self.all.kick, kick);
        append(&mut self.all.published, published);
        append(&mut self.all.denied, denied);
        append(&mut self.all.withheld, withheld);
        append(&mut self.all.notices, notices);
        append(&mut self.all.words, words);
        self.all.later |= later;
        self.all.needs = self.all.needs.or(needs);
        self.all.close = self.all.close.or(close);
    }
}

fn append<T>(to: &mut Vec<T>, mut more: Vec<T>) {
    if to.is_empty() {
        *to = more;
    } else {
        to.append(&mut more);
    }
}
