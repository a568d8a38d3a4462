//! Tracks sessions per identity, and chooses which session to evict when a limit is reached. `[pure]`

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::end::Lifecycle;
use super::outgoing::OutgoingDelivery;
use super::record::Millis;
use super::table::Slot;
use super::{BrokerEffects, NOTICE_INTERVAL_MS, Notice, reschedule};
use crate::topic::Filter;
use tidegate_common::observe::limit::Limit;

/// Session counts and resource usage of each identity.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SessionOwners {
    by_owner: HashMap<Arc<str>, OwnerSessions>,
    /// Identities that have an offline session, ordered by their total number of sessions.
    ranked: BTreeSet<(usize, Arc<str>)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct OwnerSessions {
    all: usize,
    /// Upper bound on how many of the identity's subscriptions one message can match.
    matches: usize,
    /// Bytes that this credential's sessions use from the shared memory pool. Each session's guaranteed allowance is
    /// not counted.
    state_bytes: usize,
    /// Offline sessions, ordered by the time they went offline.
    offline: BTreeSet<(Millis, Slot)>,
    /// The offline sessions that have subscriptions.
    offline_subscribers: BTreeSet<(Millis, Slot)>,
}

impl SessionOwners {
    pub fn add_session(&mut self, owner: &Arc<str>) {
        self.change(owner, |sessions| sessions.all += 1);
    }

    /// Removes a session. `offline_since` is `None` if its client is connected.
    pub fn remove_session(&mut self, owner: &Arc<str>, slot: Slot, offline_since: Option<Millis>) {
        self.change(owner, |sessions| {
            sessions.all = sessions.all.saturating_sub(1);
            offline_since.map(|since| sessions.offline.remove(&(since, slot)));
        });
    }

    /// Updates the time at which a session went offline. `None` means that it is connected.
    pub fn update_offline_since(&mut self, owner: &Arc<str>, slot: Slot, old: Option<Millis>, new: Option<Millis>) {
        self.change(owner, |sessions| reschedule(&mut sessions.offline, slot, old, new));
    }

    pub fn update_matches(&mut self, owner: &str, old: usize, new: usize) {
        if let Some(sessions) = self.by_owner.get_mut(owner) {
            sessions.matches = sessions.matches - old + new;
        }
    }

    /// Updates the index of offline sessions that have subscriptions. `old` and `new` are disconnect times, or `None`
    /// if the session is connected or has no subscriptions.
    pub fn update_offline_subscriber(&mut self, owner: &str, slot: Slot, old: Option<Millis>, new: Option<Millis>) {
        if let Some(sessions) = self.by_owner.get_mut(owner) {
            reschedule(&mut sessions.offline_subscribers, slot, old, new);
        }
    }

    pub fn update_state_bytes(&mut self, owner: &str, old: usize, new: usize) {
        if let Some(OwnerSessions { state_bytes, .. }) = self.by_owner.get_mut(owner) {
            *state_bytes = *state_bytes - old + new;
        }
    }

    /// Returns how many bytes the sessions of `owner` take from the shared memory pool, in excess of each session's
    /// guaranteed allowance.
    pub fn state_bytes(&self, owner: &str) -> usize {
        self.by_owner.get(owner).map_or(0, |sessions| sessions.state_bytes)
    }

    fn matches(&self, owner: &str) -> usize {
        self.by_owner.get(owner).map_or(0, |sessions| sessions.matches)
    }

    /// Chooses a session to delete when the session limit is reached: the longest-offline session of the credential
    /// that has the most sessions.
    ///
    /// If the new session makes `newcomer` tie for the most, one of its own is chosen.
    pub fn eviction_candidate(&self, newcomer: &str) -> Option<Slot> {
        let (max, owner) = self.ranked.last()?;
        let of_newcomer =
            self.by_owner.get(newcomer).filter(|sessions| !sessions.offline.is_empty() && sessions.all + 1 >= *max);
        of_newcomer.or_else(|| self.by_owner.get(owner))?.offline.first().map(|&(_, slot)| slot)
    }

    fn change(&mut self, owner: &Arc<str>, change: impl FnOnce(&mut OwnerSessions)) {
        let sessions = self.by_owner.entry(owner.clone()).or_default();
        let before = (!sessions.offline.is_empty()).then_some(sessions.all);
        change(sessions);
        let after = (!sessions.offline.is_empty()).then_some(sessions.all);
        if sessions.all == 0 {
            self.by_owner.remove(owner);
        }
        if before != after {
            before.map(|all| self.ranked.remove(&(all, owner.clone())));
            self.ranked.extend(after.map(|all| (all, owner.clone())));
        }
    }
}

impl Lifecycle<'_> {
    /// Evicts an offline session if the session limit is reached. Connected sessions are never evicted, whereas an
    /// offline client learns of the loss when it reconnects.
    pub(super) fn evict_session_if_full(&mut self, now: Millis, owner: &str, effects: &mut BrokerEffects) {
        if self.sessions.table.len() < self.sessions.limits.max_sessions {
            return;
        }
        if let Some(slot) = self.sessions.owners.eviction_candidate(owner) {
            self.sessions.over_limit(slot, Limit::MqttSessions);
            self.evict_session(now, slot, effects);
        }
    }

    /// Returns `true` if the credential's limit on overlapping subscriptions allows subscribing to `filter`. May evict
    /// the credential's offline sessions to make room.
    ///
    /// The longest-offline subscribers go first. Without eviction, a client that uses a new ID for every connection
    /// would eventually be unable to subscribe.
    pub(super) fn may_match(
        &mut self,
        now: Millis,
        slot: Slot,
        filter: Filter<'_>,
        effects: &mut BrokerEffects,
    ) -> bool {
        let Some(session) = self.sessions.table.get(slot) else { return false };
        let owner = session.owner.clone();
        let more = session.forms.added_matches(filter);
        let matches = session.forms.matches();
        if owner.is_empty() {
            // Anonymous clients can be a whole fleet, so the limit applies per session.
            return more == 0 || matches + more <= self.sessions.limits.max_matches;
        }
        while more > 0 && self.sessions.owners.matches(&owner) + more > self.sessions.limits.max_matches {
            let absent = self
                .sessions
                .owners
                .by_owner
                .get(&owner)
                .and_then(|sessions| sessions.offline_subscribers.first().copied());
            let Some((_, absent)) = absent else { return false };
            self.sessions.over_limit(absent, Limit::MqttOverlap);
            self.evict_session(now, absent, effects);
        }
        true
    }

    /// Evicts an offline session and counts its undelivered messages as dropped.
    fn evict_session(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get(slot) else { return };
        let client_id = session.client_id.clone();
        let owner = session.owner.clone();
        // Messages of shared subscriptions are reassigned, and expired ones do not count as lost.
        let is_lost =
            |delivery: &&OutgoingDelivery| delivery.share.is_none() && !delivery.received && !delivery.expired(now);
        let lost = session.waiting().filter(is_lost).count();
        self.sessions.counts.dropped.total += lost as u64;
        self.end_session(now, slot, effects);
        self.sessions.counts.sessions_evicted += 1;
        self.endings.unlogged_evictions += 1;
        if self.endings.evictions_logged_at.is_none_or(|at| at + NOTICE_INTERVAL_MS <= now) {
            self.endings.evictions_logged_at = Some(now);
            let sessions = std::mem::take(&mut self.endings.unlogged_evictions);
            effects.notices.push(Notice::SessionEnded { client_id, owner, sessions });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Compares with a plain list. Each step is an owner, the time it went offline, and an operation.
        #[test]
        fn session_eviction_picks_longest_offline_session_of_largest_owner(
            steps in prop::collection::vec((0..4_usize, prop::option::of(0..50_u64), 0..5_u8), 1..80)
        ) {
            let names: [Arc<str>; 4] = ["", "a", "b", "c"].map(Into::into);
            let mut owners = SessionOwners::default();
            let mut list: Vec<(Slot, usize, Option<Millis>)> = Vec::new();
            for (slot, (who, since, what)) in (0..).zip(steps) {
                match what {
                    0..=2 => {
                        owners.add_session(&names[who]);
                        owners.update_offline_since(&names[who], slot, None, since);
                        list.push((slot, who, since));
                    }
                    _ if list.is_empty() => {}
                    3 => {
                        let (slot, who, since) = list.swap_remove(slot as usize % list.len());
                        owners.remove_session(&names[who], slot, since);
                    }
                    _ => {
                        let at = slot as usize % list.len();
                        let (slot, who, old) = &mut list[at];
                        owners.update_offline_since(&names[*who], *slot, *old, since);
                        *old = since;
                    }
                }
                let count = |who: usize| list.iter().filter(|(_, w, _)| *w == who).count();
                let oldest = |who| list.iter().filter(|(_, w, _)| *w == who).filter_map(|(slot, _, at)| Some(((*at)?, *slot))).min();
                let most = (0..4).filter(|&w| oldest(w).is_some()).map(count).max();
                for (newcomer, name) in names.iter().enumerate() {
                    let goes = owners.eviction_candidate(name);
                    let may: Vec<_> = (0..4).filter(|&w| Some(count(w)) == most).filter_map(|w| Some(oldest(w)?.1)).collect();
                    let of_newcomer = oldest(newcomer).filter(|_| Some(count(newcomer) + 1) >= most).map(|(_, slot)| slot);
                    match of_newcomer {
                        Some(of_newcomer) => prop_assert_eq!(goes, Some(of_newcomer)),
                        None => prop_assert!(goes.map_or(may.is_empty(), |slot| may.contains(&slot)), "{:?} {:?}", goes, may),
                    }
                }
            }
        }
    }
}
