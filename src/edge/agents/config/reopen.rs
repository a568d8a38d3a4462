//! Retries opening the store for pushed configuration if it was unusable at startup, so that the gateway recovers
//! without a site visit.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::gateway::Reconfigurable;
use super::{ConfigAgent, disk_jobs, policy, trial_of};
use crate::blocking::run_blocking;
use tidegate_downlink::agent::{ConfigStore, StartupConfig, choose_startup_config, open_inbox};

/// Initial delay before retrying to open the configuration store. It doubles up to [`WAIT_MAX`].
const WAIT_FIRST: Duration = Duration::from_secs(5);

/// Maximum retry delay, which bounds the time to notice that a disk has free space again or was repaired.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) fn first() -> (Instant, Duration) {
    (Instant::now() + WAIT_FIRST, WAIT_FIRST)
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Retries opening the on-disk store for pushed configuration. Restores the saved state on success, and schedules
    /// another attempt otherwise.
    pub(super) async fn reopen(&mut self) {
        let Some((_, waited)) = self.reopen else { return };
        let (local, policy) = (self.local.clone(), policy(self.local.config()));
        let open = move || -> Result<(StartupConfig, ConfigStore), String> {
            let store = ConfigStore::open(&local.config().gateway.data_dir).map_err(|e| e.to_string())?;
            let startup = choose_startup_config(&local, &store, policy, G::check).map_err(|e| e.to_string())?;
            Ok((startup, store))
        };
        let resumed = match run_blocking(open).await {
            Ok((startup, store)) => self.resume(startup, store).await,
            Err(reason) => Err(reason),
        };
        if let Err(reason) = resumed {
            tracing::debug!(reason, "the store for pushed configuration is still unusable");
            let wait = (waited * 2).min(WAIT_MAX);
            self.reopen = Some((Instant::now() + wait, wait));
        }
    }

    /// Restores the pushed configuration state from disk when the store becomes usable only after the gateway has
    /// started.
    async fn resume(&mut self, startup: StartupConfig, store: ConfigStore) -> Result<(), String> {
        let settled = startup.machine.record().settled;
        let mut inbox = open_inbox(self.local.config(), Some(&store), settled).map_err(|e| e.to_string())?;
        tracing::info!(dir = %store.dir().display(), "the configuration directory is usable again; the gateway can now accept configuration from the cloud");
        let store = Arc::new(store);
        self.jobs = disk_jobs::start(&self.tasks, Some(store.clone()), self.inputs.clone());
        // A trust bundle may have arrived that the local configuration does not have yet.
        inbox.set_trust(self.inbox.trust().clone());
        (self.store, self.inbox, self.reopen) = (Some(store), inbox, None);
        let StartupConfig { machine, source, generation, inputs, actions, decided_from, .. } = startup;
        (self.machine, self.next_decision) = (machine, decided_from);
        debug_assert_eq!(trial_of(&self.machine, source).is_some(), startup.on_trial);
        let applied = self.apply(generation, source).await;
        self.perform(actions).await;
        for input in inputs.into_iter().chain([applied]) {
            self.handle(input).await;
        }
        if let Some((_, message)) = self.pending_message.take() {
            self.handle_inbox_message(message).await;
        }
        Ok(())
    }
}
