//! Follows a topic's segments as they are acknowledged, age and go, so that they count toward the right shares.

use std::collections::BTreeMap;

use super::Topic;
use crate::catalog::Kind;
use crate::roles::{PROTECTED_MS, Stage, Usage};
use crate::store::Store;

/// A role's bytes in a segment are saved in steps of this fraction of a segment. Gateways with little data thus cost no
/// rows and no writes.
const SAVED_STEPS: u64 = 16;

/// Returns the saved usage of the topic `id`, by ledger.
pub(super) fn restore(store: &Store, id: u64) -> BTreeMap<u64, Usage> {
    let restore = |(ledger, saved): (String, BTreeMap<String, u64>)| {
        let mut usage = Usage::default();
        saved.iter().for_each(|(role, bytes)| usage.add(&store.roles.account(role), *bytes));
        usage.saved = saved;
        Some((ledger.parse().ok()?, usage))
    };
    store.catalog.items(Kind::Usage, &id.to_string()).into_iter().filter_map(restore).collect()
}

impl Topic {
    /// Updates and saves the roles' usage. Returns the bytes that may be deleted for space.
    pub fn recount(&self) -> u64 {
        let (state, store) = (&mut *self.lock(), &self.store);
        let subscribers = state.subscriptions.values().filter(|s| s.is_durable);
        let needed = subscribers.map(|s| s.needs_from()).min().unwrap_or(u64::MAX);
        let (log, now_ms) = (&state.log, store.clock.unix_ms_or_zero());
        // The end of the last segment is unknown until the topic is loaded.
        let known = log.segments.len().saturating_sub(usize::from(!self.loaded.initialized()));
        let has_time_limit = state.policies.retention.minutes >= 0;
        let deletable = (0..known).take_while(|index| has_time_limit && log.end_of(*index) <= needed).count();
        let (unit, mut changes) = (store.space.segment_bytes() / SAVED_STEPS, Vec::new());
        state.usage.retain(|ledger, usage| {
            let stage = match log.segments.binary_search_by_key(ledger, |segment| segment.ledger) {
                Ok(index) if index >= deletable => Some(Stage::Backlog),
                Ok(index) if now_ms.abs_diff(log.segments[index].modified_ms) < PROTECTED_MS => Some(Stage::Recent),
                _ => None,
            };
            if let Some(stage) = stage {
                usage.set_stage(stage);
                if !std::mem::take(&mut usage.is_dirty) {
                    return true;
                }
            }
            let rounded = stage.map(|_| usage.rounded(unit)).unwrap_or_default();
            if rounded != usage.saved && (rounded.is_empty() || store.catalog.has_room_for_details()) {
                let key = Kind::Usage.item(&self.id.to_string(), &ledger.to_string());
                changes.push(if rounded.is_empty() { key.remove() } else { key.set(&rounded) });
                usage.saved = rounded;
            }
            stage.is_some()
        });
        if !changes.is_empty() && !state.is_deleted {
            store.catalog.change(changes);
        }
        log.segments[..deletable].iter().map(|segment| segment.bytes).sum()
    }
}
