//! Shares the broker between tasks: guards it with a lock, writes its records to the journal, and wakes the affected
//! connections.
//!
//! The lock is never held across an await.

mod collector;
mod commands;
mod seat;
mod start;
mod tasks;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use super::shelf::Shelf;
use super::signal::Signal;
use crate::ingest::http::budget::{Budget, Lease};
use crate::ingest::identity::Gate;
use tidegate_mqtt::broker::record::{Message, Millis, Record};
use tidegate_mqtt::broker::{
    AWAY_DOUBTED_MS, Broker, Client, ConnectionId, Counts, Denied, LastWill, Limits, Notice, Reaction, Source,
};
use tidegate_mqtt::packet::{Packet, PacketId, Reason};
use tidegate_storage::journal::{AppendError, Journal, JournalError, Position};

pub use collector::Collector;
pub use seat::{Seat, Turn};
pub use tasks::Work;

/// Maximum number of wills queued for forwarding upstream. A site-wide power cut publishes all wills together, and
/// those beyond this limit are dropped and logged.
const PUBLISHED_MAX: usize = 10_240;

/// Maximum total size of queued wills, in bytes. Enough for all connections with typical wills of up to 1.5 KB.
pub(super) const PUBLISHED_BYTES_MAX: u64 = 16 << 20;

/// Maximum time to wait for the journal to flush during shutdown.
const CLOSE_MAX: Duration = Duration::from_secs(10);

/// A thread-safe handle to the MQTT broker and its session store. Cheap to clone.
#[derive(Clone)]
pub struct Hub(Arc<Inner>);

struct Inner {
    /// Records wills that were withheld for lack of permission.
    gate: Gate,
    state: Mutex<State>,
    shelf: Shelf,
    next_connection: AtomicU64,
    /// Wakes the timer task when the broker's next deadline moves earlier.
    sooner: Notify,
    published: mpsc::Sender<(LastWill, Lease)>,
    /// Memory budget for queued wills, limited to [`QUEUED_WILL_BYTES_MAX`].
    published_bytes: Budget,
    /// Receiving end of the will queue, held here until the background tasks start.
    unstored: Mutex<Option<mpsc::Receiver<(LastWill, Lease)>>>,
}

struct State {
    broker: Broker,
    open: HashMap<ConnectionId, Arc<Signal>>,
    /// The deadline for which the timer task is currently sleeping.
    armed: Option<Millis>,
}

/// The work that a connection must do after a call into the broker.
#[derive(Debug, Default)]
pub struct Effects {
    /// Journal position that must be durable before the replies are sent.
    pub after: Option<Position>,
    /// Packets to send on this connection, in order.
    pub replies: Vec<Packet>,
    /// Actions that this connection was denied, for the audit log.
    pub denied: Vec<Denied>,
    /// Reason strings for negative acknowledgments, by packet ID.
    pub words: Vec<(PacketId, &'static str)>,
    /// Size in bytes of the next outgoing message, if it did not fit into the allowance.
    pub needs: Option<usize>,
    /// Set if output is held back until the queues shrink, so that the connection must poll again after a delay.
    pub later: bool,
    /// Reason for closing the connection after the replies, if the broker requests that.
    pub close: Option<(Reason, &'static str)>,
    /// Whether the broker has packets for this connection to fetch.
    pub wake: bool,
    /// Number of messages from this connection that are not acknowledged yet.
    pub unanswered: usize,
    /// Set if the journal rejected the records behind the replies. The replies must then not be sent.
    pub unkept: Option<AppendError>,
}

impl Hub {
    /// Wraps a broker that has been restored from `shelf`, which also records all further changes.
    fn new(broker: Broker, shelf: Shelf, gate: Gate) -> Self {
        let (published, unstored) = mpsc::channel(PUBLISHED_MAX);
        let state = State { broker, open: HashMap::new(), armed: None };
        let hub = Self(Arc::new(Inner {
            gate,
            state: Mutex::new(state),
            shelf,
            next_connection: AtomicU64::new(1),
            sooner: Notify::new(),
            published,
            published_bytes: Budget::new(PUBLISHED_BYTES_MAX, Gauge::default()),
            unstored: Mutex::new(Some(unstored)),
        }));
        let away_ms = hub.0.shelf.away_ms();
        hub.own(|broker, now| broker.restored(now, away_ms));
        if away_ms > AWAY_DOUBTED_MS {
            let days = away_ms / 86_400_000;
            tracing::warn!(
                days,
                "the system clock indicates an implausibly long downtime; ignoring it for MQTT session expiry \
                 because the clock may be wrong"
            );
        }
        hub
    }

    /// Registers a new connection and returns its handle.
    pub fn enter(&self) -> Seat {
        let connection = ConnectionId(self.0.next_connection.fetch_add(1, Ordering::Relaxed));
        let signal = Arc::new(Signal::default());
        self.lock().open.insert(connection, signal.clone());
        Seat { hub: self.clone(), connection, signal }
    }

    /// Publishes a message from the gateway to local subscribers only, and returns once its records are durable.
    ///
    /// With `keep`, a retained message also survives a restart. Dropping the future does not undo the publish.
    pub async fn publish(&self, message: Message, keep: bool) -> Result<(), Unkept> {
        let effects = self.own(|broker, now| broker.publish_own(now, Source::Gateway, message, keep));
        if let Some(e) = effects.unkept {
            return Err(e.into());
        }
        match effects.after {
            Some(position) => Ok(self.journal().durable(position).await?),
            None => Ok(()),
        }
    }

    /// Publishes a message to local subscribers without waiting for the journal.
    pub fn publish_soon(&self, source: Source, message: Message) {
        self.own(|broker, now| broker.publish_own(now, source, message, true));
    }

    pub fn counts(&self) -> Counts {
        self.lock().broker.counts()
    }

    /// Returns up to `most` clients that have a session.
    pub fn clients(&self, most: usize) -> Vec<Client> {
        self.lock().broker.clients(most)
    }

    /// Returns `true` if connecting as `client_id` would take over an existing connection of `owner`.
    pub fn takes_over(&self, client_id: &str, owner: &str) -> bool {
        self.lock().broker.connection_of(client_id, owner).is_some()
    }

    /// Waits until `connection` has processed the data that it had received or has closed, but no longer than `until`.
    async fn catch_up(&self, connection: ConnectionId, until: Instant) {
        let Some(signal) = self.lock().open.get(&connection).cloned() else { return };
        let caught_up = signal.catching_up();
        // A connection that loses its session after this check notifies `caught_up`, so the wake-up is not missed.
        if self.lock().broker.is_connected(connection) {
            signal.succeed();
            let _ = timeout_at(until, caught_up).await;
        }
    }

    /// Returns `true` if `owner` has a persistent session with this client ID.
    pub fn keeps(&self, client_id: &str, owner: &str) -> bool {
        self.lock().broker.keeps(client_id, owner)
    }

    fn set_limits(&self, limits: Limits) {
        self.lock().broker.set_limits(limits);
    }

    pub fn is_empty(&self) -> bool {
        self.lock().open.is_empty()
    }

    /// Closes all connections for shutdown.
    pub fn disconnect_all(&self, reason: Reason) {
        let open: Vec<_> = {
            let mut state = self.lock();
            state.broker.stop();
            state.open.values().cloned().collect()
        };
        open.iter().for_each(|signal| signal.end(reason));
    }

    pub fn journal(&self) -> &Journal {
        self.0.shelf.journal()
    }

    /// Flushes and closes the journal, waiting at most [`CLOSE_MAX`].
    pub async fn close(&self) {
        if tokio::time::timeout(CLOSE_MAX, self.journal().close()).await.is_err() {
            tracing::error!("could not write the state of MQTT sessions to disk within {CLOSE_MAX:?}; shutting down without it");
        }
    }

    /// Runs a broker operation that does not belong to any connection.
    fn own(&self, work: impl FnOnce(&mut Broker, Millis) -> Reaction) -> Effects {
        let nobody = ConnectionId(0);
        self.turn(nobody, |turn| {
            let reaction = work(turn.broker, turn.now);
            turn.add(reaction);
        })
        .1
    }

    fn turn<T>(&self, connection: ConnectionId, work: impl FnOnce(&mut Turn<'_>) -> T) -> (T, Effects) {
        let mut state = self.lock();
        let now = self.0.shelf.now();
        let mut turn = Turn { broker: &mut state.broker, now, connection, all: Reaction::default(), connects: false };
        let result = work(&mut turn);
        let Turn { all, connects, .. } = turn;
        let Reaction {
            records,
            mut unpromised,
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
        } = all;
        let mut effects = Effects { replies, close, denied, words, needs, later, ..Effects::default() };
        effects.unanswered = state.broker.unanswered(connection);
        if !records.is_empty() {
            // Append under the lock, so that the journal has the changes in the order in which they were made.
            match self.0.shelf.append(&records) {
                Ok(position) => effects.after = Some(position),
                Err(e) => {
                    state.broker.unkept(connection, connects);
                    effects.unkept = Some(e);
                }
            }
        }
        if !unpromised.is_empty() && effects.unkept.is_none() {
            let room = self.journal().has_room();
            // Session ends are appended even if the journal is full, or the will would be published again after a
            // restart.
            unpromised.retain(|record| room || matches!(record, Record::SessionEnded { .. }));
            let _ = self.0.shelf.append(&unpromised);
        }
        let mut woken = Vec::with_capacity(wake.len());
        for other in wake {
            if other == connection {
                effects.wake = true;
            } else {
                woken.extend(state.open.get(&other).cloned());
            }
        }
        let kicked: Vec<_> =
            kick.into_iter().filter_map(|(id, why)| Some((state.open.get(&id)?.clone(), why))).collect();
        let sooner = state.rearm();
        drop(state);
        woken.iter().for_each(|signal| signal.wake());
        kicked.iter().for_each(|(signal, reason)| signal.end(*reason));
        if sooner {
            self.0.sooner.notify_one();
        }
        notices.iter().for_each(tell);
        withheld.iter().for_each(|withheld| self.0.gate.withheld(withheld));
        for will in published {
            let (topic, mut lease) = (will.message.topic.clone(), self.0.published_bytes.lease());
            if lease.grow(will.bytes).is_err() || self.0.published.try_send((will, lease)).is_err() {
                tracing::error!(%topic, "the queue of wills is full; a will is not forwarded upstream");
            }
        }
        (result, effects)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning: a panic in the broker closes only the connection that caused it. The state may be
        // incomplete, but that is better than a gateway that serves no one.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn tell(notice: &Notice) {
    match notice {
        Notice::Evicted { client_id, messages } => tracing::warn!(
            %client_id,
            messages,
            "MQTT queues are full (mqtt.max_total_bytes); dropped the oldest messages of the client with the largest \
             queue"
        ),
        Notice::Limited { what, name, client_id } => tracing::warn!(
            %client_id,
            refused = what.name(),
            name,
            raise = what.key(),
            "rejected an MQTT client's request because a limit is reached"
        ),
        Notice::SessionEnded { client_id, owner, sessions } => tracing::warn!(
            %client_id,
            %owner,
            sessions,
            "ended the longest-offline MQTT session to make room for a new one; reached mqtt.max_sessions, or the \
             owner's limit of subscriptions that one message can match (100 times identity.max_connections)"
        ),
        Notice::NearlyFull { bytes, bytes_max } => tracing::warn!(
            bytes,
            bytes_max,
            "MQTT queues are nearly full (mqtt.max_total_bytes); at the limit, the oldest messages of the largest \
             queues are dropped"
        ),
    }
}

impl State {
    /// Updates `armed`, and returns `true` if the timer task must wake up earlier than planned.
    fn rearm(&mut self) -> bool {
        let next = self.broker.next_deadline();
        let sooner = next.is_some_and(|next| self.armed.is_none_or(|armed| next < armed));
        if sooner {
            self.armed = next;
        }
        sooner
    }
}

/// An error from writing broker records to the journal.
#[derive(Debug, thiserror::Error)]
pub enum Unkept {
    /// The journal rejected the records.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// The records were appended but not synced, so a power cut may lose them.
    #[error(transparent)]
    Journal(#[from] JournalError),
}

#[cfg(test)]
mod tests;
