//! Reads and writes the store for pushed configuration.
//!
//! A store that was unusable at startup is opened again later, so that the gateway recovers without a site visit.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::disk_jobs::{self, DiskJob};
use super::gateway::Reconfigurable;
use super::inbox_reader::RETRY_DELAY;
use super::trial_driver::policy;
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{EdgeConfig, LocalConfig, Warning};
use tidegate_downlink::agent::store::{self, StoreError};
use tidegate_downlink::agent::{ConfigStore, Inbox, StartupConfig, choose_startup_config, open_inbox};
use tidegate_downlink::trial::{ConfigSource, Input};
use tidegate_fleet::artifact::{KeyError, Sha256Digest};
use tidegate_pulsar::wire::Address;

/// Delay before the first attempt to open the store again. It doubles up to [`REOPEN_DELAY_MAX`].
const REOPEN_DELAY_MIN: Duration = Duration::from_secs(5);

/// The longest time that it takes to notice that a disk has free space again, or was repaired.
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(60);

/// The store for pushed configuration, and the task that writes the trial's files to it.
pub(super) struct Storage {
    /// Without a store, pushed configuration is ignored.
    store: Option<Arc<ConfigStore>>,
    /// Whether the gateway was started with `--ignore-pushed`. The store is then never opened.
    is_ignored: bool,
    next_reopen: Option<Reopen>,
    jobs: mpsc::Sender<DiskJob>,
    tasks: Tasks,
    results: mpsc::Sender<Input>,
}

/// The next attempt to open the store.
struct Reopen {
    at: Instant,
    delay: Duration,
}

/// The state in a store that has become usable.
pub(super) struct StoredState {
    pub startup: StartupConfig,
    pub inbox: Inbox,
}

/// A document laid over the local configuration.
pub(super) struct LoadedConfig {
    pub config: EdgeConfig,
    pub warnings: Vec<Warning>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error(transparent)]
    Document(store::LoadError),
    #[error("cannot read the document: {0}")]
    Aborted(JoinError),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("the store for pushed configuration is not open")]
    NotOpen,
    #[error(transparent)]
    Disk(BlockingError<io::Error>),
}

#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Scan(#[from] io::Error),
    #[error(transparent)]
    Keys(#[from] KeyError),
}

impl Storage {
    /// `results` receives the result of each [`DiskJob`].
    pub fn start(
        tasks: &Tasks,
        store: Option<Arc<ConfigStore>>,
        is_ignored: bool,
        results: mpsc::Sender<Input>,
    ) -> Self {
        let jobs = disk_jobs::start(tasks, store.clone(), results.clone());
        let has_failed = store.is_none() && !is_ignored;
        let next_reopen = has_failed.then(|| Reopen::after(REOPEN_DELAY_MIN));
        Self { store, is_ignored, next_reopen, jobs, tasks: tasks.clone(), results }
    }

    /// Returns the store if it is open.
    pub fn store(&self) -> Option<Arc<ConfigStore>> {
        self.store.clone()
    }

    pub fn is_open(&self) -> bool {
        self.store.is_some()
    }

    pub fn is_ignored(&self) -> bool {
        self.is_ignored
    }

    /// Returns when to call [`Self::reopen`], or `None` if the store is open or ignored.
    pub fn reopen_at(&self) -> Option<Instant> {
        self.next_reopen.as_ref().map(|reopen| reopen.at)
    }

    /// Tries to open the store, and returns its state. Schedules another attempt if that fails.
    pub async fn reopen<G: Reconfigurable>(&mut self, local: &LocalConfig) -> Option<StoredState> {
        let last_delay = self.next_reopen.as_ref()?.delay;
        let local = local.clone();
        let (store, state) = match run_blocking(move || open::<G>(&local)).await {
            Ok(opened) => opened,
            Err(error) => {
                tracing::debug!(reason = error.to_string(), "the store for pushed configuration is still unusable");
                self.next_reopen = Some(Reopen::after((last_delay * 2).min(REOPEN_DELAY_MAX)));
                return None;
            }
        };
        tracing::info!(
            dir = %store.dir().display(),
            "the configuration directory is usable again; the gateway can now accept configuration from the server"
        );
        self.store = Some(Arc::new(store));
        self.jobs = disk_jobs::start(&self.tasks, self.store.clone(), self.results.clone());
        self.next_reopen = None;
        Some(state)
    }

    /// Queues a write for the trial. Returns its failure if it cannot be queued.
    pub fn submit(&self, job: DiskJob) -> Option<Input> {
        // The state machine requests only one job of each kind at a time, so the queue has capacity.
        match self.jobs.try_send(job) {
            Ok(()) => None,
            Err(error) => Some(error.into_inner().failed("the gateway is stopping")),
        }
    }

    /// Reads the document of `source`, and lays it over `local`.
    pub async fn load(&self, local: &LocalConfig, source: ConfigSource) -> Result<LoadedConfig, LoadError> {
        let Some(store) = self.store() else {
            return Ok(LoadedConfig { config: local.config().clone(), warnings: Vec::new() });
        };
        let local = local.clone();
        match run_blocking(move || store::load(&local, store.slots(), &source)).await {
            Ok((config, warnings)) => Ok(LoadedConfig { config, warnings }),
            Err(BlockingError::Failed(error)) => Err(LoadError::Document(error)),
            Err(BlockingError::Aborted(error)) => Err(LoadError::Aborted(error)),
        }
    }

    /// Runs `write` on a blocking thread. A failure is logged with the `subject` that was not stored.
    pub async fn write(
        &self,
        subject: &str,
        write: impl FnOnce(&ConfigStore) -> io::Result<()> + Send + 'static,
    ) -> Result<(), WriteError> {
        let store = self.store().ok_or(WriteError::NotOpen)?;
        if let Err(error) = run_blocking(move || write(&store)).await {
            tracing::error!(
                reason = error.to_string(),
                "cannot store {subject}, so it is not in effect yet; retrying in {RETRY_DELAY:?}"
            );
            return Err(WriteError::Disk(error));
        }
        Ok(())
    }

    /// Reads the broker addresses that were verified earlier for the document of `source`.
    pub fn verified_addresses(&self, source: ConfigSource) -> Vec<Address> {
        match (&self.store, source.digest()) {
            (Some(store), Some(digest)) => store.verified_addresses(Sha256Digest::from_bytes(digest)),
            _ => Vec::new(),
        }
    }

    /// Saves the broker addresses of the document of `source`, so that a restart need not verify them again.
    pub async fn save_verified_addresses(&self, source: ConfigSource, addresses: Vec<Address>) {
        let Some(store) = self.store() else { return };
        let Some(digest) = source.digest().map(Sha256Digest::from_bytes) else { return };
        if let Err(error) = run_blocking(move || store.save_verified_addresses(digest, &addresses)).await {
            tracing::warn!(
                reason = error.to_string(),
                "cannot save the list of verified broker addresses; after a restart, event delivery will be delayed \
                 until they are verified again"
            );
        }
    }
}

impl Reopen {
    fn after(delay: Duration) -> Self {
        Self { at: Instant::now() + delay, delay }
    }
}

fn open<G: Reconfigurable>(local: &LocalConfig) -> Result<(ConfigStore, StoredState), OpenError> {
    let store = ConfigStore::open(&local.config().gateway.data_dir)?;
    let startup = choose_startup_config(local, &store, policy(local.config()), G::check)?;
    let inbox = open_inbox(local.config(), Some(&store), startup.machine.record().settled)?;
    Ok((store, StoredState { startup, inbox }))
}
