//! Handles closed connections, the end of sessions, and timers. `[pure]`

use super::publish::Unstored;
use super::recent_ends::RecentlyEndedSessions;
use super::record::{BrokerRecord, Millis};
use super::retained::RetainedStore;
use super::route::Router;
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, ClosingConnection, NOTICE_INTERVAL_MS, Notice, Timer};

/// What the broker remembers about sessions that have ended.
#[derive(Debug, Default)]
pub(super) struct Endings {
    pub ended: RecentlyEndedSessions,
    /// Number of sessions evicted since evictions were last logged, for the next rate-limited log message.
    pub unlogged_evictions: u64,
    pub evictions_logged_at: Option<Millis>,
    expiry_logged_at: Option<Millis>,
    /// Whether the gateway shuts down.
    pub stopping: bool,
}

/// Ends connections and sessions. `will` and `session_owners` have its methods for wills and evictions.
pub(super) struct Lifecycle<'a> {
    pub sessions: &'a mut Sessions,
    pub retained: &'a mut RetainedStore,
    pub unstored: &'a mut Unstored,
    pub endings: &'a mut Endings,
}

impl Lifecycle<'_> {
    pub(super) fn run_timers(&mut self, now: Millis, effects: &mut BrokerEffects) {
        while self.sessions.timers.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, due)) = self.sessions.timers.pop_first()
        {
            match due {
                Timer::Retained(topic) => self.retained.expire_retained(self.sessions, now, &topic, effects),
                Timer::Will(session) => {
                    if let Some(&slot) = self.sessions.by_id.get(&session) {
                        self.publish_will(now, slot, effects);
                    }
                }
                Timer::Session(session) => {
                    if let Some(&slot) = self.sessions.by_id.get(&session) {
                        self.expire_session(now, slot, effects);
                    }
                }
            }
        }
    }

    fn expire_session(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get(slot) else { return };
        // The messages of shared subscriptions go to other members.
        let messages = session.waiting().filter(|delivery| delivery.share.is_none()).count() as u64;
        self.sessions.counts.sessions_expired += 1;
        self.sessions.counts.dropped.expired += messages;
        if messages > 0 && self.endings.expiry_logged_at.is_none_or(|at| now >= at + NOTICE_INTERVAL_MS) {
            self.endings.expiry_logged_at = Some(now);
            effects.notices.push(Notice::SessionExpired { client_id: session.client_id.clone(), messages });
        }
        self.end_session(now, slot, effects);
    }

    /// Detaches the connection from its session, which then ends or waits to be resumed. `is_back` means that a new
    /// connection is taking over.
    pub(super) fn detach(&mut self, now: Millis, slot: Slot, is_back: bool, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let stored: Vec<_> = session.inbound.stored().filter(|_| session.persistent).collect();
        for (packet_id, name) in stored {
            if session.inbound.mark_in_outbox(packet_id, name) {
                effects.records.push(BrokerRecord::Stored { session: session.id, packet_id });
            }
        }
        if let Some(connection) = session.connection.take() {
            self.sessions.connections.remove(&connection.id);
            let storing: Vec<_> = session.inbound.storing().collect();
            if !storing.is_empty() {
                self.unstored.closing.insert(connection.id, ClosingConnection { session: session.id, storing });
            }
        }
        session.outgoing.requeue();
        session.inbound.disconnect();
        let ends_now = !session.persistent || session.expiry_s == 0;
        self.sessions.update_usage(slot);
        if ends_now {
            self.end_session(now, slot, effects);
            return;
        }
        if !is_back && !self.endings.stopping {
            self.router().reassign_unsent(now, slot, effects);
        }
        self.sessions.enforce_queue_budget(now, effects);
        self.sessions.start_expiry(now, slot, effects);
        self.delay_will(now, slot, effects);
    }

    /// Ends a session, publishing its pending will first [MQTT-3.1.3-9].
    pub(super) fn end_session(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        self.publish_will(now, slot, effects);
        let Some(mut session) = self.sessions.remove_session(slot) else { return };
        self.router().reassign_all(now, &mut session, effects);
        if session.persistent {
            effects.records.push(BrokerRecord::SessionEnded { session: session.id });
            self.endings.ended.add(now, &session.client_id);
        }
    }

    pub(super) fn router(&mut self) -> Router<'_> {
        Router { sessions: self.sessions, retained: self.retained }
    }
}
