//! Handles closed connections, the end of sessions, timers, and messages that the gateway itself publishes. [pure]

use super::queue_budget::SessionUsage;
use super::record::{AppMessage, BrokerRecord, Millis};
use super::session::{ClientSession, NEVER};
use super::table::Slot;
use super::{
    Broker, BrokerEffects, ClosingConnection, ConnectionId, NOTICE_INTERVAL_MS, Notice, Source, Timer, reschedule,
};
use crate::topic::Filter;
use tidegate_common::event::topic;

impl Broker {
    /// Handles a closed connection. Publishes its will unless the client sent DISCONNECT, even if the gateway is
    /// shutting down (MQTT 5.0 §3.1.2.5).
    pub fn closed(&mut self, now: Millis, connection: ConnectionId) -> BrokerEffects {
        let effects = self.disconnected(now, connection);
        self.closing.remove(&connection);
        effects
    }

    /// Handles a closed connection whose messages are still being stored. Calls to [`Self::stored`] may follow, and
    /// then [`Self::closed`].
    pub fn disconnected(&mut self, now: Millis, connection: ConnectionId) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if let Some(&slot) = self.connections.get(&connection) {
            self.detach(now, slot, false, &mut effects);
        }
        effects
    }

    /// Stops serving a connection after its state changes could not be written to the journal.
    ///
    /// No further replies are sent, neither for those records nor for messages still being stored. The caller must
    /// close the connection, and the client retries. `connects` is `true` if the records came from CONNECT.
    pub fn records_rejected(&mut self, connection: ConnectionId, connects: bool) {
        let Some(&slot) = self.connections.get(&connection) else { return };
        if connects && self.last_started == Some(slot) {
            // The CONNECT fails, so the session was never confirmed and its will must not be published.
            self.connections.remove(&connection);
            self.remove_session(slot);
            return;
        }
        self.remember_delivered(slot);
        if let Some(connection) = self.sessions.get_mut(slot).and_then(|session| session.connection.as_mut()) {
            connection.closing = true;
        }
    }

    /// Marks the broker as shutting down. All connections are about to close, so messages of shared subscriptions are
    /// no longer reassigned.
    pub fn stop(&mut self) {
        self.stopping = true;
    }

    /// Expires sessions and retained messages, and publishes delayed wills that are due. Call it at
    /// [`Self::next_deadline`].
    pub fn tick(&mut self, now: Millis) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        self.run_timers(now, &mut effects);
        effects
    }

    /// Returns the time at which [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> Option<Millis> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(super) fn run_timers(&mut self, now: Millis, effects: &mut BrokerEffects) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, due)) = self.timers.pop_first()
        {
            match due {
                Timer::Retained(topic) => self.expire_retained(now, &topic, effects),
                Timer::Will(session) => {
                    if let Some(&slot) = self.by_id.get(&session) {
                        self.publish_will(now, slot, effects);
                    }
                }
                Timer::Session(session) => {
                    if let Some(&slot) = self.by_id.get(&session) {
                        self.expire_session(now, slot, effects);
                    }
                }
            }
        }
    }

    fn expire_session(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get(slot) else { return };
        // The messages of shared subscriptions go to other members.
        let messages = session.waiting().filter(|delivery| delivery.share.is_none()).count() as u64;
        self.counts.sessions_expired += 1;
        self.counts.dropped.expired += messages;
        if messages > 0 && self.expiry_logged_at.is_none_or(|at| now >= at + NOTICE_INTERVAL_MS) {
            self.expiry_logged_at = Some(now);
            effects.notices.push(Notice::SessionExpired { client_id: session.client_id.clone(), messages });
        }
        self.end_session(now, slot, effects);
    }

    /// Detaches the connection from its session, which then ends or waits to be resumed. `is_back` means that a new
    /// connection is taking over.
    pub(super) fn detach(&mut self, now: Millis, slot: Slot, is_back: bool, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let stored: Vec<_> = session.inbound.stored().filter(|_| session.persistent).collect();
        for (packet_id, name) in stored {
            if session.inbound.mark_in_outbox(packet_id, name) {
                effects.records.push(BrokerRecord::Stored { session: session.id, packet_id });
            }
        }
        if let Some(connection) = session.connection.take() {
            self.connections.remove(&connection.id);
            let storing: Vec<_> = session.inbound.storing().collect();
            if !storing.is_empty() {
                self.closing.insert(connection.id, ClosingConnection { session: session.id, storing });
            }
        }
        session.outgoing.requeue();
        session.inbound.disconnect();
        let ends_now = !session.persistent || session.expiry_s == 0;
        self.update_usage(slot);
        if ends_now {
            self.end_session(now, slot, effects);
            return;
        }
        if !is_back && !self.stopping {
            self.reassign_unsent(now, slot, effects);
        }
        self.enforce_queue_budget(now, effects);
        self.start_expiry(now, slot, effects);
        self.delay_will(now, slot, effects);
    }

    /// Marks the session as offline and starts its expiry timer (MQTT 5.0 §3.1.2.11.2).
    pub(super) fn start_expiry(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        if let Some(through) = session.outgoing.last_sent_qos_1() {
            // This record comes first, because the next one declares that no other message was sent.
            effects.records.push(BrokerRecord::OutgoingSent { session: session.id, through });
        }
        let expiry_s = session.expiry_s;
        session.expires_at = (expiry_s != NEVER).then(|| now + u64::from(expiry_s) * 1000);
        reschedule(&mut self.timers, Timer::Session(session.id), None, session.expires_at);
        let (session, expires_at) = (session.id, session.expires_at);
        effects.records.push(BrokerRecord::SessionExpiry { session, expires_at, expiry_s });
        self.set_offline_since(slot, Some(now));
    }

    /// Ends a session, publishing its pending will first [MQTT-3.1.3-9].
    pub(super) fn end_session(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        self.publish_will(now, slot, effects);
        let Some(mut session) = self.remove_session(slot) else { return };
        self.reassign_all(now, &mut session, effects);
        if session.persistent {
            effects.records.push(BrokerRecord::SessionEnded { session: session.id });
            self.ended.add(now, &session.client_id);
        }
    }

    /// Removes a session from all indexes, timers and usage totals.
    pub(super) fn remove_session(&mut self, slot: Slot) -> Option<Box<ClientSession>> {
        let session = self.sessions.remove(slot)?;
        let filters = session.subscriptions.iter().filter_map(|(filter, _)| Filter::parse(filter).ok());
        self.subscriptions.remove_all(filters, slot);
        self.clients.remove(&session.name());
        self.by_id.remove(&session.id);
        reschedule(&mut self.timers, Timer::Session(session.id), session.expires_at, None);
        reschedule(&mut self.timers, Timer::Will(session.id), session.will.as_ref().and_then(|will| will.due_at), None);
        self.apply_usage_change(slot, &session.owner, session.usage, SessionUsage::default());
        self.owners.update_matches(&session.owner, session.forms.matches(), 0);
        self.owners.update_offline_subscriber(&session.owner, slot, session.offline_since, None);
        self.owners.remove_session(&session.owner, slot, session.offline_since);
        Some(session)
    }

    /// Publishes a message from the gateway or a bridge to local subscribers only.
    ///
    /// A retained message is written to disk if `keep` is set, and otherwise stays in memory. A message with an invalid
    /// topic name, which a bridge can deliver, is dropped and counted.
    pub fn publish_local(&mut self, now: Millis, source: Source, mut message: AppMessage, keep: bool) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if topic::check_name(&message.topic).is_err() {
            self.counts.dropped.not_allowed += 1;
            return effects;
        }
        // The remaining expiry interval reported by another broker counts from now (MQTT 5.0 §3.3.2.3.3).
        let expiry_s = message.properties.as_ref().and_then(|p| p.message_expiry_s);
        message.expires_at = message.expires_at.or(expiry_s.map(|s| now + u64::from(s) * 1000));
        let message = std::sync::Arc::new(message);
        if message.retain {
            self.retain(None, &message, keep, &mut effects);
        }
        if let Some((id, to)) = self.route(now, &message, source, &mut effects) {
            effects.records.push(BrokerRecord::Queued { id, message, to, received: None, moved: None });
        }
        effects
    }

    /// Retains a message from the gateway in memory, without delivering it to current subscribers.
    pub fn retain_local(&mut self, message: AppMessage) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        self.retain(None, &std::sync::Arc::new(message), false, &mut effects);
        effects
    }
}
