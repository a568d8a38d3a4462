//! Rebuilds the broker's state from the journal records of an earlier run. [pure]

use std::sync::Arc;

use super::inbound::{Inbound, IncomingPublish, Stage};
use super::outgoing::{OutgoingDelivery, OutgoingQueue};
use super::record::{AppMessage, BrokerRecord, Intent, MessageId, Millis, QueuedDelivery, SessionId, SessionState};
use super::session::{ClientSession, SubscriptionOptions, Will};
use super::table::Slot;
use super::{Broker, BrokerEffects, EventId, PLAUSIBLE_DOWNTIME_MAX_MS, Timer, reschedule};
use crate::packet::{FilterOptions, PacketId, QoS};
use crate::topic::Filter;

impl Broker {
    /// Replays one record. All records must be replayed in order before the first connection.
    ///
    /// Records of unknown sessions are ignored: such a session has ended, and its first record was compacted away.
    pub fn restore(&mut self, record: BrokerRecord) {
        match record {
            BrokerRecord::Session(state) => self.restore_session(*state),
            BrokerRecord::SessionEnded { session } => {
                if let Some(slot) = self.restored_slot(session) {
                    self.remove_session(slot);
                }
            }
            BrokerRecord::SessionExpiry { session, expires_at, expiry_s } => {
                self.with_session(session, |broker, slot| broker.set_expiry(slot, expires_at, expiry_s));
            }
            BrokerRecord::Subscribed { session, options, subscription_id } => {
                self.with_session(session, |broker, slot| {
                    broker.restore_subscription(slot, &options, subscription_id);
                })
            }
            BrokerRecord::Unsubscribed { session, filter } => self.with_session(session, |broker, slot| {
                broker.remove_subscription(slot, &filter, &mut BrokerEffects::default());
            }),
            BrokerRecord::Intent { session, packet_id, event_number, digest } => {
                self.with_session(session, |broker, slot| {
                    if let Some(session) = broker.sessions.get_mut(slot) {
                        session.inbound.put(qos_2(packet_id, Stage::Intended, Some(event_number), digest));
                    }
                })
            }
            BrokerRecord::Stored { session, packet_id } => self.with_session(session, |broker, slot| {
                let incoming = broker.sessions.get_mut(slot).and_then(|s| s.inbound.get_mut(packet_id));
                if let Some(incoming) = incoming {
                    incoming.in_outbox = true;
                }
            }),
            BrokerRecord::Received { session, packet_id } => self.received(session, packet_id),
            BrokerRecord::Released { session, packet_id } => self.with_session(session, |broker, slot| {
                if let Some(session) = broker.sessions.get_mut(slot) {
                    session.inbound.remove(packet_id);
                }
            }),
            BrokerRecord::Queued { id, message, to, received, moved } => {
                if let Some((session, id)) = moved {
                    self.remove_restored(session, id);
                }
                self.restore_queued(id, &message, to);
                if let Some((session, packet_id)) = received {
                    self.received(session, packet_id);
                }
            }
            BrokerRecord::OutgoingSent { session, through } => self.with_session(session, |broker, slot| {
                broker.update_queue(slot, |outgoing| outgoing.sent_through(through));
            }),
            BrokerRecord::OutgoingReceived { session, id } => self.with_session(session, |broker, slot| {
                let queued = broker.sessions.get_mut(slot).and_then(|s| s.outgoing.find_queued(id));
                if let Some(delivery) = queued {
                    delivery.received = true;
                }
            }),
            BrokerRecord::OutgoingDone { session, id } => self.remove_restored(session, id),
            BrokerRecord::Retained { topic, message: Some(message) } => {
                debug_assert_eq!(topic, message.topic);
                self.restore_retained(message);
            }
            BrokerRecord::Retained { topic, message: None } => {
                self.forget_retained(&topic, &mut BrokerEffects::default())
            }
            BrokerRecord::Will { session, will, due_at } => self.with_session(session, |broker, slot| {
                let will = will.map(|(message, delay_s)| Will::new(message, delay_s, due_at));
                broker.restore_will(slot, will);
            }),
            BrokerRecord::Time(_) => {}
        }
    }

    fn restore_queued(&mut self, id: MessageId, message: &Arc<AppMessage>, deliveries: Vec<QueuedDelivery>) {
        for delivery in deliveries {
            self.with_session(delivery.session, |broker, slot| broker.restore_delivery(slot, id, message, delivery));
        }
        self.next_message = self.next_message.max(id.saturating_add(1));
    }

    fn remove_restored(&mut self, session: SessionId, id: MessageId) {
        self.with_session(session, |broker, slot| broker.update_queue(slot, |outgoing| drop(outgoing.remove(id))));
    }

    /// Completes recovery from the journal. Clients that were connected when the process stopped are treated as having
    /// disconnected just now.
    ///
    /// For `downtime_ms`, see [`PLAUSIBLE_DOWNTIME_MAX_MS`].
    pub fn finish_restore(&mut self, now: Millis, downtime_ms: Millis) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if downtime_ms > PLAUSIBLE_DOWNTIME_MAX_MS {
            self.postpone_expiry(downtime_ms, &mut effects);
        }
        let cut_off = |session: &ClientSession| {
            let waits = session.expires_at.is_some() || session.expiry_s == super::session::NEVER;
            (!waits, session.will.as_ref().is_some_and(|will| will.due_at.is_none()))
        };
        let slots: Vec<_> = self.sessions.from(0).map(|(slot, session)| (slot, cut_off(session))).collect();
        for (slot, (in_use, has_will)) in slots {
            // A session that never expires has no record of its disconnect, so it counts as connected.
            let was_connected = self.sessions.get(slot).is_some_and(|session| session.expires_at.is_none());
            self.update_queue(slot, |outgoing| outgoing.infer_sent(was_connected));
            if in_use {
                self.start_expiry(now, slot, &mut effects);
            }
            if self.sessions.get(slot).is_some_and(|session| session.offline_since.is_none()) {
                // For sessions that never expire, the time of the disconnect is not recorded.
                self.set_offline_since(slot, Some(now));
            }
            if has_will {
                self.delay_will(now, slot, &mut effects);
            }
        }
        self.run_timers(now, &mut effects);
        self.enforce_queue_budget(now, &mut effects);
        self.warn_if_nearly_full(&mut effects);
        effects
    }

    fn postpone_expiry(&mut self, by_ms: Millis, effects: &mut BrokerEffects) {
        let expiring = self.sessions.from(0).filter_map(|(slot, s)| Some((slot, s.id, s.expires_at?, s.expiry_s)));
        for (slot, session, at, expiry_s) in expiring.collect::<Vec<_>>() {
            let expires_at = Some(at.saturating_add(by_ms));
            self.set_expiry(slot, expires_at, expiry_s);
            effects.records.push(BrokerRecord::SessionExpiry { session, expires_at, expiry_s });
        }
    }

    /// Finds the QoS 2 messages that reached the outbox just before a crash, and marks them as stored. `is_stored`
    /// looks them up by client ID and event ID.
    ///
    /// A retransmission is then acknowledged even if the outbox has forgotten the ID by that time. The other messages
    /// keep their IDs, since their outcome is unknown.
    pub fn resolve_intents(&mut self, is_stored: impl Fn(&str, EventId) -> bool) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let slots: Vec<_> = self.sessions.from(0).map(|(slot, _)| slot).collect();
        for slot in slots {
            let Some(session) = self.sessions.get_mut(slot).filter(|session| session.persistent) else { continue };
            let unresolved: Vec<_> = session.inbound.intents().filter(|intent| !intent.stored).collect();
            for Intent { packet_id, event_number: number, .. } in unresolved {
                let name = EventId { session: session.id, number };
                if is_stored(&session.client_id, name) && session.inbound.mark_in_outbox(packet_id, number) {
                    effects.records.push(BrokerRecord::Stored { session: session.id, packet_id });
                }
            }
        }
        effects
    }

    fn restored_slot(&self, session: SessionId) -> Option<Slot> {
        self.by_id.get(&session).copied()
    }

    fn with_session(&mut self, session: SessionId, change: impl FnOnce(&mut Self, Slot)) {
        if let Some(slot) = self.restored_slot(session) {
            change(self, slot);
        }
    }

    /// Marks a restored QoS 2 message as awaiting PUBREL, keeping the message hash that an earlier record supplied.
    fn received(&mut self, session: SessionId, packet_id: PacketId) {
        self.with_session(session, |broker, slot| {
            if let Some(session) = broker.sessions.get_mut(slot) {
                let digest = session.inbound.get_mut(packet_id).map_or(0, |intended| intended.digest);
                session.inbound.put(qos_2(packet_id, Stage::Received, None, digest));
            }
        });
    }

    /// Replaces a session with the snapshot in `state`.
    fn restore_session(&mut self, state: SessionState) {
        let outgoing = match self.restored_slot(state.session) {
            Some(slot) if state.queue_continues => {
                let last = state.queue.last().map_or(0, |(id, ..)| *id);
                self.update_queue(slot, |outgoing| outgoing.clear_through(last));
                let outgoing = self.sessions.get_mut(slot).map(|s| std::mem::take(&mut s.outgoing)).unwrap_or_default();
                self.update_usage(slot);
                outgoing
            }
            _ => OutgoingQueue::default(),
        };
        if let Some(slot) = self.restored_slot(state.session) {
            self.remove_session(slot);
        }
        // Remove an older session of the same client whose end record was lost in a power failure.
        if let Some(slot) = self.slot_of_client(&state.owner, &state.client_id) {
            self.remove_session(slot);
        }
        let mut inbound = Inbound::default();
        for Intent { packet_id, event_number, digest, stored } in state.intents {
            inbound.put(qos_2(packet_id, Stage::Intended, Some(event_number), digest));
            if stored {
                inbound.mark_in_outbox(packet_id, event_number);
            }
        }
        for (packet_id, digest) in state.received {
            inbound.put(qos_2(packet_id, Stage::Received, None, digest));
        }
        let session = Box::new(ClientSession {
            id: state.session,
            client_id: state.client_id.as_str().into(),
            owner: state.owner.as_str().into(),
            persistent: true,
            expiry_s: state.expiry_s,
            inbound,
            outgoing,
            ..ClientSession::default()
        });
        let Some(slot) = self.insert_session(session) else { return };
        self.set_expiry(slot, state.expires_at, state.expiry_s);
        for (options, id) in state.subscriptions {
            self.restore_subscription(slot, &options, id);
        }
        for (id, message, queued) in state.queue {
            self.restore_delivery(slot, id, &message, queued);
        }
        self.restore_will(slot, state.will.map(|(message, delay_s, due_at)| Will::new(message, delay_s, due_at)));
    }

    fn set_expiry(&mut self, slot: Slot, expires_at: Option<Millis>, expiry_s: u32) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        reschedule(&mut self.timers, Timer::Session(session.id), session.expires_at, expires_at);
        session.expires_at = expires_at;
        session.expiry_s = expiry_s;
        self.set_offline_since(slot, expires_at.map(|at| at.saturating_sub(u64::from(expiry_s) * 1000)));
    }

    fn restore_subscription(&mut self, slot: Slot, filter: &FilterOptions, id: Option<u32>) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Ok(parsed) = Filter::parse(&filter.filter) else { return };
        let options = SubscriptionOptions::new(filter, id);
        match session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(&filter.filter)) {
            Ok(at) => session.subscriptions[at].1 = options,
            Err(at) => {
                self.owners.update_offline_subscriber(&session.owner, slot, None, session.offline_since);
                self.put_subscription(slot, at, parsed, &filter.filter, options);
            }
        }
        self.subscriptions.insert(parsed, slot, options);
    }

    fn restore_delivery(&mut self, slot: Slot, id: MessageId, message: &Arc<AppMessage>, queued: QueuedDelivery) {
        let id = queued.id.unwrap_or(id);
        self.next_message = self.next_message.max(id + 1);
        // Share the filter string between deliveries. The subscription is restored before its messages.
        let known = |share: &Arc<str>| Some(self.subscriptions.group(Filter::parse(share).ok()?)?.filter().clone());
        let delivery = OutgoingDelivery {
            id,
            message: message.clone(),
            qos: queued.qos,
            retain: queued.retain,
            packet_id: queued.packet_id,
            sent: queued.sent,
            received: queued.received,
            subscription_ids: queued.subscription_ids.into(),
            share: queued.share.map(|share| known(&share).unwrap_or(share)),
        };
        self.update_queue(slot, |outgoing| outgoing.restore(delivery));
    }

    fn restore_will(&mut self, slot: Slot, will: Option<Box<Will>>) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let [old, new] = [&session.will, &will].map(|will| will.as_ref().and_then(|will| will.due_at));
        reschedule(&mut self.timers, Timer::Will(session.id), old, new);
        session.will = will;
    }

    fn update_queue(&mut self, slot: Slot, change: impl FnOnce(&mut OutgoingQueue)) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        change(&mut session.outgoing);
        self.update_usage(slot);
    }
}

fn qos_2(packet_id: PacketId, stage: Stage, event_number: Option<u64>, digest: u64) -> IncomingPublish {
    IncomingPublish { event_number, ..IncomingPublish::new(packet_id, QoS::ExactlyOnce, stage, digest) }
}
