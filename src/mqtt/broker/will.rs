//! Schedules and publishes wills, which are sent when a connection ends without DISCONNECT (MQTT 5.0 §3.1.2.5). [pure]

use std::sync::Arc;

use super::record::{AppMessage, BrokerRecord, Millis};
use super::session::Will;
use super::table::Slot;
use super::{Broker, BrokerEffects, LastWill, Timer, WithheldWill, reschedule};

impl Broker {
    /// Replaces or clears a session's will, and records the change.
    pub(super) fn set_will(&mut self, slot: Slot, will: Option<Box<Will>>, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let old = std::mem::replace(&mut session.will, will);
        reschedule(&mut self.timers, Timer::Will(session.id), old.as_ref().and_then(|old| old.due_at), None);
        if session.persistent && (old.is_some() || session.will.is_some()) {
            let will = session.will.as_ref();
            effects.records.push(BrokerRecord::Will {
                session: session.id,
                will: will.map(|will| (will.message.clone(), will.delay_s)),
                due_at: will.and_then(|will| will.due_at),
            });
        } else if !session.persistent {
            // No reply waits for these records, so a departing client's last messages are stored even while the journal
            // is failing.
            if old.is_some_and(|old| old.message.retain) {
                effects.background_records.push(BrokerRecord::SessionEnded { session: session.id });
            }
            if session.is_on_disk() {
                effects.background_records.push(BrokerRecord::Session(Box::new(session.state())));
            }
        }
        self.update_usage(slot);
    }

    /// Publishes the will of a closed connection, or schedules it if it has a delay [MQTT-3.1.2-8].
    pub(super) fn delay_will(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(will) = session.will.as_ref() else { return };
        let due_at = now + u64::from(will.delay_s) * 1000;
        if due_at <= now || session.expires_at.is_some_and(|at| at <= now) {
            self.publish_will(now, slot, effects);
            return;
        }
        let rules = will.rules.clone();
        let will = Box::new(Will { rules, ..*Will::new(will.message.clone(), will.delay_s, Some(due_at)) });
        self.timers.insert((due_at, Timer::Will(session.id)));
        self.set_will(slot, Some(will), effects);
    }

    /// Publishes the session's will, provided that its identity may still publish to the topic.
    pub(super) fn publish_will(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get(slot) else { return };
        let Some(will) = session.will.as_ref() else { return };
        let (message, bytes) = (will.message.clone(), will.bytes);
        let (client_id, owner) = (session.client_id.clone(), session.owner.clone());
        let is_allowed = match &will.rules {
            Some(rules) if rules.is_current() => rules.may_publish(&message.topic),
            _ => self.authority.may_publish(&owner, &message.topic),
        };
        if !is_allowed {
            self.counts.dropped.not_allowed += 1;
            if message.retain {
                // The will would have replaced a retained value such as "online", which is now stale.
                self.forget_retained_of(&owner, &message.topic, effects);
            }
            effects.withheld.push(WithheldWill { owner, client_id, topic: message.topic.clone() });
            self.set_will(slot, None, effects);
            return;
        }
        let expiry_s = message.properties.as_ref().and_then(|p| p.message_expiry_s);
        let publisher = self.publisher(slot, &message.topic, message.retain);
        let message = if expiry_s.is_some() || publisher.is_some() {
            // The will's message expiry interval starts when it is published (§3.1.3.2.4).
            let expires_at = expiry_s.map(|s| now + u64::from(s) * 1000);
            Arc::new(AppMessage { expires_at, publisher, ..(*message).clone() })
        } else {
            message
        };
        self.counts.wills += 1;
        self.deliver(now, &message, slot, None, effects);
        effects.published.push(LastWill { message, client_id, owner, bytes });
        // Clear the will last, so that a power failure repeats it rather than losing it.
        self.set_will(slot, None, effects);
    }
}
