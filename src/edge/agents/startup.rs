//! Decides which configuration the edge starts with, before any other component starts.

use std::sync::Arc;

use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::config::gateway::Reconfigurable;
use super::config::witness::Witness;
use super::config::{self, ConfigAgent, verified_addresses};
use super::models::upgrade::Upgrades;
use super::models::{Models, start_with_retry, verify_only};
use crate::inference::Inference;
use tidegate_commands::{Commands, Publisher};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::AppError;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{EdgeConfig, LocalConfig};
use tidegate_downlink::agent::metrics::ConfigMetrics;
use tidegate_downlink::agent::store::StoreError;
use tidegate_downlink::agent::{ConfigStore, Inbox, StartupConfig, Status, choose_startup_config, open_inbox};
use tidegate_downlink::link::{Link, LinkEvent};
use tidegate_downlink::trial::{ConfigSource, Machine, SlotContents, TrialPolicy};
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_membership::Membership;
use tidegate_uplink::{AddressAllowlist, Uplink};

/// The local configuration, and how to read it again.
pub struct ConfigInput {
    pub local: LocalConfig,
    pub reload: config::ReloadFn,
    /// Whether to ignore configuration pushed from the cloud and use only the local file (`--ignore-pushed`).
    pub ignore_pushed: bool,
    /// Whether the process began with [`crate::upgrade::launcher`], so that it can be upgraded.
    pub has_launcher: bool,
    pub diagnostics: Option<Arc<dyn config::requests::Diagnostics>>,
}

/// The parts of the running gateway that are needed to apply configuration pushed from the cloud.
pub struct AgentContext<G> {
    pub edge: G,
    pub tasks: Tasks,
    /// The Pulsar connection for control messages. It can outlive `tasks`, so that the cloud can still be notified of a
    /// shutdown.
    pub link: (Link, mpsc::Receiver<LinkEvent>),
    pub status: Status,
    pub clock: Clock,
    pub commands: Commands,
    pub inference: Inference,
    pub publisher: Arc<dyn Publisher>,
    pub membership: Membership,
    pub health: config::HealthFn,
}

/// The configuration that the gateway starts with, and the on-disk store for configuration pushed from the cloud.
pub struct StartupPlan {
    pub startup: StartupConfig,
    /// On-disk store for configuration pushed from the cloud. `None` with `--ignore-pushed`, or if it could not be
    /// opened or read.
    pub store: Option<Arc<ConfigStore>>,
    /// Whether to ignore configuration pushed from the cloud and use only the local file (`--ignore-pushed`).
    pub ignore_pushed: bool,
    /// Reference instant for the millisecond timestamps passed to the configuration state machine.
    pub origin: Instant,
}

const STORE_UNUSABLE: &str = "running with the local configuration and ignoring pushed configuration until its files are usable (retried \
     every minute)";

impl StartupPlan {
    /// Chooses between the local configuration and one pushed from the cloud, based on the state saved before the
    /// restart.
    pub fn load(source: &ConfigInput) -> Result<Self, AppError> {
        let own = &source.local;
        let (policy, origin) = (config::policy(own.config()), Instant::now());
        if source.ignore_pushed {
            tracing::warn!(
                "started with --ignore-pushed; running with the local configuration and ignoring all configuration \
                 from the cloud until the next start without this option"
            );
            return Ok(Self::without_store(source, policy, origin));
        }
        // A gateway with a full disk must still start, or it could never deliver the events that fill the disk.
        let store = match ConfigStore::open(&own.config().gateway.data_dir) {
            Ok(store) => store,
            Err(e @ StoreError::InUse(_)) => return Err(AppError::Unavailable(e.to_string())),
            Err(error) => {
                tracing::error!(%error, "cannot open the directory that stores configuration pushed from the cloud; {STORE_UNUSABLE}");
                return Ok(Self::without_store(source, policy, origin));
            }
        };
        // Invalid `[identity]` files do not prevent the start: they only lock out the devices they list
        // (`Authenticator::start`). Falling back to the local configuration could admit every client, or send events to a
        // different Pulsar cluster.
        let can_start = |config: &EdgeConfig| Uplink::check(&config.uplink).map_err(|e| e.to_string());
        match choose_startup_config(own, &store, policy, can_start) {
            Ok(startup) => Ok(Self { startup, store: Some(Arc::new(store)), ignore_pushed: false, origin }),
            Err(error) => {
                tracing::error!(%error, dir = %store.dir().display(), "cannot determine which configuration to run; {STORE_UNUSABLE}");
                Ok(Self::without_store(source, policy, origin))
            }
        }
    }

    /// Starts from the local configuration alone, without access to any configuration pushed from the cloud.
    fn without_store(source: &ConfigInput, policy: TrialPolicy, origin: Instant) -> Self {
        let nothing = SlotContents { record: Ok(None), slots: [None, None] };
        let (machine, _) = Machine::start(policy, &nothing, 0);
        Self {
            startup: StartupConfig::local(machine, &source.local),
            store: None,
            ignore_pushed: source.ignore_pushed,
            origin,
        }
    }

    /// Returns the broker addresses that events can be sent to at startup: those in the local file and those verified
    /// before the restart.
    pub fn address_allowlist(&self, local: &LocalConfig) -> AddressAllowlist {
        let document = self.startup.machine.record().committed.source.digest().map(Sha256Digest::from_bytes);
        let found = self.store.as_ref().zip(document).map(|(store, document)| store.verified_addresses(document));
        verified_addresses::allowlist(local.config(), &self.startup.config, &found.unwrap_or_default())
    }

    /// Starts the background tasks that install models and apply configuration pushed from the cloud. They run in the
    /// ingest task group.
    pub fn start_agents<G: Reconfigurable>(
        self,
        source: ConfigInput,
        context: AgentContext<G>,
        metrics: &Metrics,
        hang_up: Signal,
    ) -> Result<(), AppError> {
        let inbox = self.inbox(&source.local)?;
        let (local, tasks, ignore_pushed) = (&source.local, context.tasks.clone(), self.ignore_pushed);
        let config_metrics = ConfigMetrics::new(metrics);
        if let Some(joined) = &local.config().joined
            && let Ok(key) = SecretKey::from_pem(joined.key.as_bytes())
        {
            context.link.0.sign_with(key);
        }
        let (trust, trusted) = watch::channel(Arc::new(inbox.trust().clone()));
        let (model_tasks, config, metrics) = (tasks.clone(), local.config().clone(), metrics.clone());
        let (inference, publisher) = (context.inference.clone(), context.publisher.clone());
        let ((witness, checks), membership) = (Witness::new(), context.membership.clone());
        let upgrades = Upgrades::new(&config, source.has_launcher, witness, move || membership.request_restart());
        // Active models are verified and reported even if nothing was pushed. With `--ignore-pushed` they are verified
        // but never changed.
        let models = start_with_retry(&tasks, move || match ignore_pushed {
            true => verify_only(&model_tasks, &config, trusted.borrow().clone(), &inference).map(|()| None),
            false => {
                let users = (inference.clone(), publisher.clone(), upgrades.clone());
                Models::start(&model_tasks, &config, trusted.clone(), users, &metrics).map(Some)
            }
        });
        let (agent, inputs) = ConfigAgent::new(self, source, context, inbox, trust, (models, checks), config_metrics);
        tasks.spawn("configuration", agent.run(hang_up, inputs));
        Ok(())
    }

    fn inbox(&self, local: &LocalConfig) -> Result<Inbox, AppError> {
        let settled = self.startup.machine.record().settled;
        open_inbox(local.config(), self.store.as_deref(), settled)
            .map_err(|e| AppError::Setup(format!("downlink: {e}")))
    }

    pub fn log(&self) {
        self.startup.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let record = self.startup.machine.record();
        let number = record.committed.number.to_string();
        match (self.startup.source, &record.candidate) {
            (ConfigSource::Slot { .. }, Some(candidate)) if candidate.config.source == self.startup.source => {
                tracing::warn!(number = %candidate.config.number, "started with a new configuration from the cloud that is still in its trial period and may be \
                     rolled back");
            }
            (ConfigSource::Slot { .. }, _) => {
                tracing::info!(
                    number,
                    "started with a configuration from the cloud applied on top of the local configuration"
                )
            }
            (ConfigSource::Local, _) if record.committed.source != ConfigSource::Local => {
                tracing::error!(
                    number,
                    "the last working configuration from the cloud is unusable; running with the local configuration \
                     only"
                );
            }
            (ConfigSource::Local, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::Env;
    use tidegate_downlink::trial::{AssignmentNumber, Config, Slot, TrialRecord};

    #[test]
    fn committed_configuration_starts_despite_corrupt_devices_file() {
        let dir = tempfile::tempdir().unwrap();
        let [own, devices] = ["edge.toml", "devices.toml"].map(|name| dir.path().join(name));
        let gateway = format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n", dir.path());
        std::fs::write(&own, format!("{gateway}[downlink]\nallowed_files = [{devices:?}]\n")).unwrap();
        std::fs::write(&devices, "[[devi").unwrap();
        let document = format!("[identity]\nmode = \"required\"\ndevices_file = {devices:?}\n");
        let (number, digest) = (AssignmentNumber::from(3), Sha256Digest::of(document.as_bytes()).bytes());
        let committed = Config { number, source: ConfigSource::Slot { slot: Slot::A, digest } };
        let store = ConfigStore::open(dir.path()).unwrap();
        store.write_slot(Slot::A, number, digest, document.as_bytes()).unwrap();
        store.persist(&TrialRecord { committed, settled: number, ..TrialRecord::default() }).unwrap();
        drop(store);

        let local = LocalConfig::load(Some(&own), Env::empty()).unwrap();
        let again = local.clone();
        let source = ConfigInput {
            local,
            reload: Box::new(move || Ok(again.clone())),
            ignore_pushed: false,
            has_launcher: false,
            diagnostics: None,
        };
        let begun = StartupPlan::load(&source).unwrap().startup;
        assert_eq!((begun.source, begun.config.identity.devices_file), (committed.source, Some(devices)));
    }
}
