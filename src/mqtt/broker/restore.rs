//! Rebuilds the broker's state from the journal records of an earlier run. `[pure]`

use std::sync::Arc;

use super::inbound::{Inbound, IncomingPublish, Stage};
use super::outgoing::{OutgoingDelivery, OutgoingQueue};
use super::record::{AppMessage, BrokerRecord, Intent, MessageId, Millis, QueuedDelivery, SessionId, SessionState};
use super::retained::RetainedStore;
use super::session::{ClientSession, SubscriptionOptions, Will};
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, EventId, Timer, reschedule};
use crate::packet::{FilterOptions, PacketId, QoS};
use crate::topic::Filter;

pub(super) struct Restorer<'a> {
    pub sessions: &'a mut Sessions,
    pub retained: &'a mut RetainedStore,
}

impl Restorer<'_> {
    pub(super) fn restore(&mut self, record: BrokerRecord) {
        match record {
            BrokerRecord::Session(state) => self.restore_session(*state),
            BrokerRecord::SessionEnded { session } => {
                if let Some(slot) = self.restored_slot(session) {
                    self.sessions.remove_session(slot);
                }
            }
            BrokerRecord::SessionExpiry { session, expires_at, expiry_s } => {
                self.with_session(session, |restorer, slot| restorer.set_expiry(slot, expires_at, expiry_s));
            }
            BrokerRecord::Subscribed { session, options, subscription_id } => {
                self.with_session(session, |restorer, slot| {
                    restorer.restore_subscription(slot, &options, subscription_id);
                })
            }
            BrokerRecord::Unsubscribed { session, filter } => self.with_session(session, |restorer, slot| {
                restorer.sessions.remove_subscription(slot, &filter, &mut BrokerEffects::default());
            }),
            BrokerRecord::Intent { session, packet_id, event_number, digest } => {
                self.with_session(session, |restorer, slot| {
                    if let Some(session) = restorer.sessions.table.get_mut(slot) {
                        session.inbound.put(qos_2(packet_id, Stage::Intended, Some(event_number), digest));
                    }
                })
            }
            BrokerRecord::Stored { session, packet_id } => self.with_session(session, |restorer, slot| {
                let incoming = restorer.sessions.table.get_mut(slot).and_then(|s| s.inbound.get_mut(packet_id));
                if let Some(incoming) = incoming {
                    incoming.in_outbox = true;
                }
            }),
            BrokerRecord::Received { session, packet_id } => self.received(session, packet_id),
            BrokerRecord::Released { session, packet_id } => self.with_session(session, |restorer, slot| {
                if let Some(session) = restorer.sessions.table.get_mut(slot) {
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
            BrokerRecord::OutgoingSent { session, through } => self.with_session(session, |restorer, slot| {
                restorer.update_queue(slot, |outgoing| outgoing.sent_through(through));
            }),
            BrokerRecord::OutgoingReceived { session, id } => self.with_session(session, |restorer, slot| {
                let queued = restorer.sessions.table.get_mut(slot).and_then(|s| s.outgoing.find_queued(id));
                if let Some(delivery) = queued {
                    delivery.received = true;
                }
            }),
            BrokerRecord::OutgoingDone { session, id } => self.remove_restored(session, id),
            BrokerRecord::Retained { topic, message: Some(message) } => {
                debug_assert_eq!(topic, message.topic);
                self.retained.restore_retained(self.sessions, message);
            }
            BrokerRecord::Retained { topic, message: None } => {
                self.retained.forget_retained(self.sessions, &topic, &mut BrokerEffects::default())
            }
            BrokerRecord::Will { session, will, due_at } => self.with_session(session, |restorer, slot| {
                let will = will.map(|(message, delay_s)| Will::new(message, delay_s, due_at));
                restorer.restore_will(slot, will);
            }),
            BrokerRecord::Time(_) => {}
        }
    }

    fn restore_queued(&mut self, id: MessageId, message: &Arc<AppMessage>, deliveries: Vec<QueuedDelivery>) {
        for delivery in deliveries {
            self.with_session(delivery.session, |restorer, slot| {
                restorer.restore_delivery(slot, id, message, delivery)
            });
        }
        self.sessions.next_message = self.sessions.next_message.max(id.saturating_add(1));
    }

    fn remove_restored(&mut self, session: SessionId, id: MessageId) {
        self.with_session(session, |restorer, slot| restorer.update_queue(slot, |outgoing| drop(outgoing.remove(id))));
    }

    pub(super) fn postpone_expiry(&mut self, by_ms: Millis, effects: &mut BrokerEffects) {
        let expiring =
            self.sessions.table.from(0).filter_map(|(slot, s)| Some((slot, s.id, s.expires_at?, s.expiry_s)));
        for (slot, session, at, expiry_s) in expiring.collect::<Vec<_>>() {
            let expires_at = Some(at.saturating_add(by_ms));
            self.set_expiry(slot, expires_at, expiry_s);
            effects.records.push(BrokerRecord::SessionExpiry { session, expires_at, expiry_s });
        }
    }

    pub(super) fn resolve_intents(&mut self, is_stored: impl Fn(&str, EventId) -> bool) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let slots: Vec<_> = self.sessions.table.from(0).map(|(slot, _)| slot).collect();
        for slot in slots {
            let Some(session) = self.sessions.table.get_mut(slot).filter(|session| session.persistent) else {
                continue;
            };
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
        self.sessions.by_id.get(&session).copied()
    }

    fn with_session(&mut self, session: SessionId, change: impl FnOnce(&mut Self, Slot)) {
        if let Some(slot) = self.restored_slot(session) {
            change(self, slot);
        }
    }

    /// Marks a restored QoS 2 message as awaiting PUBREL, keeping the message hash that an earlier record supplied.
    fn received(&mut self, session: SessionId, packet_id: PacketId) {
        self.with_session(session, |restorer, slot| {
            if let Some(session) = restorer.sessions.table.get_mut(slot) {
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
                let outgoing =
                    self.sessions.table.get_mut(slot).map(|s| std::mem::take(&mut s.outgoing)).unwrap_or_default();
                self.sessions.update_usage(slot);
                outgoing
            }
            _ => OutgoingQueue::default(),
        };
        if let Some(slot) = self.restored_slot(state.session) {
            self.sessions.remove_session(slot);
        }
        // Remove an older session of the same client whose end record was lost in a power failure.
        if let Some(slot) = self.sessions.slot_of_client(&state.owner, &state.client_id) {
            self.sessions.remove_session(slot);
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
        let Some(slot) = self.sessions.insert_session(session) else { return };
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
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        reschedule(&mut self.sessions.timers, Timer::Session(session.id), session.expires_at, expires_at);
        session.expires_at = expires_at;
        session.expiry_s = expiry_s;
        self.sessions.set_offline_since(slot, expires_at.map(|at| at.saturating_sub(u64::from(expiry_s) * 1000)));
    }

    fn restore_subscription(&mut self, slot: Slot, filter: &FilterOptions, id: Option<u32>) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Ok(parsed) = Filter::parse(&filter.filter) else { return };
        let options = SubscriptionOptions::new(filter, id);
        match session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(&filter.filter)) {
            Ok(at) => session.subscriptions[at].1 = options,
            Err(at) => {
                self.sessions.owners.update_offline_subscriber(&session.owner, slot, None, session.offline_since);
                self.sessions.put_subscription(slot, at, parsed, &filter.filter, options);
            }
        }
        self.sessions.subscriptions.insert(parsed, slot, options);
    }

    fn restore_delivery(&mut self, slot: Slot, id: MessageId, message: &Arc<AppMessage>, queued: QueuedDelivery) {
        let id = queued.id.unwrap_or(id);
        self.sessions.next_message = self.sessions.next_message.max(id + 1);
        // Share the filter string between deliveries. The subscription is restored before its messages.
        let known =
            |share: &Arc<str>| Some(self.sessions.subscriptions.group(Filter::parse(share).ok()?)?.filter().clone());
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
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let [old, new] = [&session.will, &will].map(|will| will.as_ref().and_then(|will| will.due_at));
        reschedule(&mut self.sessions.timers, Timer::Will(session.id), old, new);
        session.will = will;
    }

    pub(super) fn update_queue(&mut self, slot: Slot, change: impl FnOnce(&mut OutgoingQueue)) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        change(&mut session.outgoing);
        self.sessions.update_usage(slot);
    }
}

fn qos_2(packet_id: PacketId, stage: Stage, event_number: Option<u64>, digest: u64) -> IncomingPublish {
    IncomingPublish { event_number, ..IncomingPublish::new(packet_id, QoS::ExactlyOnce, stage, digest) }
}
