//! Retries opening the store for pushed configuration if it was unusable at startup, so that the gateway recovers
//! without a site visit.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::gateway::Gateway;
use super::{Keeper, policy, trial_of, work};
use crate::downlink::keeper::{Begun, Store, begin, open_inbox};

/// Delay before the first retry. It doubles up to [`WAIT_MAX`].
const WAIT_FIRST: Duration = Duration::from_secs(5);

/// Maximum retry delay, which bounds the time to notice that a disk has free space again or was repaired.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Returns the time of the first retry and the delay that precedes it.
pub(super) fn first() -> (Instant, Duration) {
    (Instant::now() + WAIT_FIRST, WAIT_FIRST)
}

impl<G: Gateway> Keeper<G> {
    /// Tries to open the store. Resumes from the stored state on success, and schedules another attempt otherwise.
    pub(super) async fn reopen(&mut self) {
        let Some((_, waited)) = self.reopen else { return };
        let (own, policy) = (self.own.clone(), policy(self.own.alone()));
        let open = move || -> Result<(Begun, Store), String> {
            let store = Store::open(&own.alone().node.data_dir).map_err(|e| e.to_string())?;
            let begun = begin(&own, &store, policy, G::check).map_err(|e| e.to_string())?;
            Ok((begun, store))
        };
        let opened = tokio::task::spawn_blocking(open).await.unwrap_or_else(|e| Err(e.to_string()));
        let taken_up = match opened {
            Ok((begun, store)) => self.take_up(begun, store).await,
            Err(reason) => Err(reason),
        };
        if let Err(reason) = taken_up {
            tracing::debug!(reason, "the store for pushed configuration is still unusable");
            let wait = (waited * 2).min(WAIT_MAX);
            self.reopen = Some((Instant::now() + wait, wait));
        }
    }

    /// Resumes from the stored trial state as at startup, but on a gateway that is already running.
    async fn take_up(&mut self, begun: Begun, store: Store) -> Result<(), String> {
        let settled = begun.machine.record().settled;
        let inbox = open_inbox(self.own.alone(), Some(&store), settled).map_err(|e| e.to_string())?;
        tracing::info!(dir = %store.dir().display(), "opened the store for pushed configuration; pushed documents are accepted again");
        let store = Arc::new(store);
        self.jobs = work::start(&self.tasks, Some(store.clone()), self.answers.clone());
        (self.store, self.inbox, self.reopen) = (Some(store), inbox, None);
        self.publish_trust(self.inbox.trust().clone());
        let Begun { machine, place, generation, inputs, actions, decided_from, .. } = begun;
        (self.machine, self.next_decision) = (machine, decided_from);
        debug_assert_eq!(trial_of(&self.machine, place).is_some(), begun.on_trial);
        let applied = self.apply(generation, place).await;
        self.act(actions).await;
        for input in inputs.into_iter().chain([applied]) {
            self.feed(input).await;
        }
        if let Some((_, letter)) = self.unread.take() {
            self.read(letter).await;
        }
        Ok(())
    }
}
