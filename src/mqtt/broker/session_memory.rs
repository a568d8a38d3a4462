//! Limits the memory of session state other than queued messages: names, filters, wills, QoS 2 exchanges and topic
//! aliases. `[pure]`
//!
//! Each session has a guaranteed share. Usage beyond that comes from a common limit, which is checked before the state
//! grows. Memory and journal therefore have room for everything that was granted, and shrinking is always allowed.

use std::sync::Arc;

use super::inbound::INCOMING_BYTES;
use super::record::Millis;
use super::session::{ClientSession, Will};
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, NOTICE_INTERVAL_MS, Notice};
use tidegate_common::observe::limit::Limit;
use tidegate_common::sys::fair_share::FairShare;

/// Size of a session's journal record in bytes, excluding variable-length fields such as the client ID.
///
/// In memory a session takes about 500 bytes more, which is bounded by `max_sessions`.
const RECORD_BYTES: usize = 64;

/// Fixed memory overhead of a subscription in bytes: its entries in the session, the subscription tree and the retained
/// message search.
const SUBSCRIPTION_BYTES: usize = 300;

/// Memory overhead of one filter level in bytes: a tree node, measured at 79 bytes if no other filter shares it.
const LEVEL_BYTES: usize = 80;

/// Number of copies of a filter's text: one each in the session, the subscription tree and the retained message search.
const FILTER_COPIES: usize = 3;

/// Memory overhead of a topic alias in bytes, excluding its topic.
const ALIAS_BYTES: usize = 32;

/// Keeps the sessions of one credential from using more than three quarters of the available session memory. All
/// anonymous clients count as one credential.
const IDENTITY_SHARE: FairShare = FairShare(3);

/// Maximum number of characters of a topic or filter in a log line.
const NAME_CHARS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitKind {
    /// A new session or its will would exceed the memory limit.
    Session,
    /// A subscription would exceed the memory limit.
    Subscription,
    /// A subscription would let one message match too many subscriptions of the same identity.
    Overlap,
    /// The state of a QoS 2 exchange would exceed the memory limit.
    ExactlyOnce,
    Alias,
    Retained,
}

impl LimitKind {
    pub const COUNT: usize = Self::Retained as usize + 1;

    /// Returns a description of the kind of request that was rejected, for log messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Session => "session or will",
            Self::Subscription | Self::Overlap => "subscription",
            Self::ExactlyOnce => "message with QoS 2",
            Self::Alias => "topic alias",
            Self::Retained => "retained message",
        }
    }

    pub fn limit(self) -> Limit {
        match self {
            Self::Session | Self::Subscription | Self::ExactlyOnce | Self::Alias => Limit::MqttSessionState,
            Self::Overlap => Limit::MqttOverlap,
            Self::Retained => Limit::MqttRetained,
        }
    }
}

/// A memory limit made of a guaranteed share per session and a common pool.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimit {
    /// Bytes guaranteed to each session.
    pub guaranteed: usize,
    /// Bytes that all sessions together may use beyond their guaranteed shares.
    pub shared: usize,
}

impl MemoryLimit {
    /// Returns the bytes by which a session exceeds its guaranteed allowance. Only this excess is taken from the memory
    /// pool that all sessions share.
    pub(super) fn charge(self, state_bytes: usize) -> usize {
        state_bytes.saturating_sub(self.guaranteed)
    }

    /// Returns `true` if the memory limit allows a session to grow from `old` to `new` bytes.
    ///
    /// `charged` is the total usage of the common pool, and `by_owner` the part used by the session's identity.
    fn allows(self, charged: usize, by_owner: usize, old: usize, new: usize) -> bool {
        let left = self.shared.saturating_sub(charged);
        let old = self.charge(old);
        let new = self.charge(new);
        new <= old || (charged - old + new <= self.shared && IDENTITY_SHARE.allows(by_owner as u64, left as u64))
    }
}

/// Returns the memory used by a session's state in bytes, which is also an upper bound for its size on disk.
pub(super) fn session_bytes(session: &ClientSession) -> usize {
    let aliases = session.connection.as_ref().map_or(0, |connection| connection.alias_bytes);
    base_bytes(&session.client_id, &session.owner)
        + FILTER_COPIES * session.subscription_bytes
        + LEVEL_BYTES * session.subscription_levels
        + SUBSCRIPTION_BYTES * session.subscriptions.len()
        + INCOMING_BYTES * session.inbound.exactly_once()
        + session.will.as_ref().map_or(0, |will| will.bytes)
        + aliases
}

/// Returns the memory used by one subscription. `text` is the complete filter.
pub(super) fn subscription_bytes(text: &str, levels: usize) -> usize {
    FILTER_COPIES * text.len() + LEVEL_BYTES * levels + SUBSCRIPTION_BYTES
}

pub(super) fn alias_bytes(topic: &str) -> usize {
    ALIAS_BYTES + topic.len()
}

fn base_bytes(client_id: &str, owner: &str) -> usize {
    RECORD_BYTES + client_id.len() + owner.len()
}

impl Sessions {
    /// Returns `true` if the session's state may grow by `more` bytes.
    pub(super) fn may_grow(&self, slot: Slot, more: usize) -> bool {
        let Some(session) = self.table.get(slot) else { return false };
        let old = session.usage.state_bytes;
        self.limits.session_memory.allows(
            self.queue_budget.state_bytes,
            self.owners.state_bytes(&session.owner),
            old,
            old + more,
        )
    }

    /// Returns `true` if there is enough memory to start or resume a session, including its will message. Resuming
    /// never fails unless the will message has grown.
    pub(super) fn may_start_session(
        &self,
        known: Option<Slot>,
        clean: bool,
        names: (&str, &str),
        will: Option<&Will>,
    ) -> bool {
        let known = known.and_then(|slot| self.table.get(slot));
        let old = known.map_or(0, |session| session.usage.state_bytes);
        let resumed_bytes =
            known.filter(|_| !clean).map(|session| old - session.will.as_ref().map_or(0, |will| will.bytes));
        let new = resumed_bytes.unwrap_or_else(|| base_bytes(names.0, names.1)) + will.map_or(0, |will| will.bytes);
        self.limits.session_memory.allows(self.queue_budget.state_bytes, self.owners.state_bytes(names.1), old, new)
    }

    /// Counts a request that a limit rejected. Also emits a notice with its topic or filter, at most once a minute per
    /// kind of limit.
    pub(super) fn log_limit(
        &mut self,
        now: Millis,
        slot: Slot,
        what: LimitKind,
        name: &str,
        effects: &mut BrokerEffects,
    ) {
        if let Some(client_id) = self.table.get(slot).map(|session| session.client_id.clone()) {
            self.log_limit_for_client(now, client_id, what, name, effects);
        }
    }

    pub(super) fn log_limit_for_client(
        &mut self,
        now: Millis,
        client_id: Arc<str>,
        what: LimitKind,
        name: &str,
        effects: &mut BrokerEffects,
    ) {
        self.overruns.add(what.limit(), &client_id);
        let logged_at = &mut self.limits_logged_at[what as usize];
        if logged_at.is_none_or(|at| at + NOTICE_INTERVAL_MS <= now) {
            *logged_at = Some(now);
            let name = name.chars().take(NAME_CHARS_MAX).collect();
            effects.notices.push(Notice::Limited { what, name, client_id });
        }
    }
}
