//! Tracks the clients whose wills are on their way to the outbox.
//!
//! A client that reconnects announces itself at once, as with Sparkplug's NBIRTH. Stored behind that message, its old
//! will would mark it as dead.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::watch;

use tidegate_mqtt::broker::LastWill;

/// A client's identity and client ID.
type ClientKey = (Arc<str>, Arc<str>);

/// The number of queued wills of each client. The table cannot outgrow the will queue, which is limited.
#[derive(Default)]
pub(super) struct UnstoredWills(watch::Sender<HashMap<ClientKey, usize>>);

impl UnstoredWills {
    pub(super) fn insert(&self, will: &LastWill) {
        self.0.send_if_modified(|counts| {
            *counts.entry(key(will)).or_default() += 1;
            false // nobody waits for an insertion
        });
    }

    /// Stops tracking will messages that have been stored or dropped.
    pub(super) fn remove<'a>(&self, wills: impl IntoIterator<Item = &'a LastWill>) {
        self.0.send_modify(|counts| {
            for key in wills.into_iter().map(key) {
                if let Some(count) = counts.remove(&key).filter(|count| *count > 1) {
                    counts.insert(key, count - 1);
                }
            }
        });
    }

    /// Waits until the client has no queued will.
    pub(super) async fn wait(&self, owner: Arc<str>, client_id: &str) {
        let key = (owner, client_id.into());
        let mut changes = self.0.subscribe();
        let _ = changes.wait_for(|counts| !counts.contains_key(&key)).await;
    }
}

fn key(will: &LastWill) -> ClientKey {
    (will.owner.clone(), will.client_id.clone())
}
