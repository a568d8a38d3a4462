//! Schedules and publishes wills, which are sent when a connection ends without DISCONNECT (MQTT 5.0 §3.1.2.5).
//! `[pure]`

use std::sync::Arc;

use super::end::Lifecycle;
use super::record::{AppMessage, Millis};
use super::session::Will;
use super::table::Slot;
use super::{BrokerEffects, LastWill, Timer, WithheldWill};

impl Lifecycle<'_> {
    /// Publishes the will of a closed connection, or schedules it if it has a delay [MQTT-3.1.2-8].
    pub(super) fn delay_will(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Some(will) = session.will.as_ref() else { return };
        let due_at = now + u64::from(will.delay_s) * 1000;
        if due_at <= now || session.expires_at.is_some_and(|at| at <= now) {
            self.publish_will(now, slot, effects);
            return;
        }
        let rules = will.rules.clone();
        let will = Box::new(Will { rules, ..*Will::new(will.message.clone(), will.delay_s, Some(due_at)) });
        self.sessions.timers.insert((due_at, Timer::Will(session.id)));
        self.sessions.set_will(slot, Some(will), effects);
    }

    /// Publishes the session's will, provided that its identity may still publish to the topic.
    pub(super) fn publish_will(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get(slot) else { return };
        let Some(will) = session.will.as_ref() else { return };
        let message = will.message.clone();
        let bytes = will.bytes;
        let client_id = session.client_id.clone();
        let owner = session.owner.clone();
        let is_allowed = match &will.rules {
            Some(rules) if rules.is_current() => rules.may_publish(&message.topic),
            _ => self.sessions.authority.may_publish(&owner, &message.topic),
        };
        if !is_allowed {
            self.sessions.counts.dropped.not_allowed += 1;
            if message.retain {
                // The will would have replaced a retained value such as "online", which is now stale.
                self.retained.forget_retained_of(self.sessions, &owner, &message.topic, effects);
            }
            effects.withheld.push(WithheldWill { owner, client_id, topic: message.topic.clone() });
            self.sessions.set_will(slot, None, effects);
            return;
        }
        let expiry_s = message.properties.as_ref().and_then(|p| p.message_expiry_s);
        let publisher = self.sessions.publisher(slot, &message.topic, message.retain);
        let message = if expiry_s.is_some() || publisher.is_some() {
            // The will's message expiry interval starts when it is published (§3.1.3.2.4).
            let expires_at = expiry_s.map(|s| now + u64::from(s) * 1000);
            Arc::new(AppMessage { expires_at, publisher, ..(*message).clone() })
        } else {
            message
        };
        self.sessions.counts.wills += 1;
        self.router().deliver(now, &message, slot, None, effects);
        effects.published.push(LastWill { message, client_id, owner, bytes });
        // Clear the will last, so that a power failure repeats it rather than losing it.
        self.sessions.set_will(slot, None, effects);
    }
}
