//! Decides which configuration the edge starts with, before any other component starts.

use std::sync::Arc;

use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::config::gateway::Reconfigurable;
use super::config::witness::Witness;
use super::config::{self, ConfigAgent, ModelAgentChannels, verified_addresses};
use super::models::upgrade::Upgrades;
use super::models::{ModelUsers, Models, start_with_retry, verify_only};
use tidegate_analytics::inference::Inference;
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
use tidegate_fleet::artifact::{SecretKey, Sha256Digest, TrustStore};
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
    /// The control link. It outlives `tasks`, so that the cloud can still be told of a shutdown.
    pub link: Link,
    pub link_events: mpsc::Receiver<LinkEvent>,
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

const STORE_UNUSABLE: &str = "running with the local configuration and ignoring pushed configuration until its files \
                              are usable (retried every minute)";

impl StartupPlan {
    /// Chooses between the local configuration and one pushed from the cloud, based on the state saved before the
    /// restart.
    pub fn load(input: &ConfigInput) -> Result<Self, AppError> {
        let local = &input.local;
        let policy = config::policy(local.config());
        let origin = Instant::now();
        if input.ignore_pushed {
            tracing::warn!(
                "started with --ignore-pushed; running with the local configuration and ignoring all configuration \
                 from the server until the next start without this option"
            );
            return Ok(Self::without_store(input, policy, origin));
        }
        // A gateway with a full disk must still start, or it could never deliver the events that fill the disk.
        let store = match ConfigStore::open(&local.config().gateway.data_dir) {
            Ok(store) => store,
            Err(error @ StoreError::InUse(_)) => return Err(AppError::Unavailable(error.to_string())),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot open the directory that stores configuration pushed from the server; {STORE_UNUSABLE}"
                );
                return Ok(Self::without_store(input, policy, origin));
            }
        };
        // Invalid `[identity]` files do not prevent the start: they only lock out the devices they list
        // (`Authenticator::start`). Falling back to the local configuration could admit every client, or send events
        // to a different Pulsar cluster.
        let can_start = |config: &EdgeConfig| Uplink::check(&config.uplink);
        match choose_startup_config(local, &store, policy, can_start) {
            Ok(startup) => Ok(Self { startup, store: Some(Arc::new(store)), ignore_pushed: false, origin }),
            Err(error) => {
                tracing::error!(
                    %error,
                    dir = %store.dir().display(),
                    "cannot determine which configuration to run; {STORE_UNUSABLE}"
                );
                Ok(Self::without_store(input, policy, origin))
            }
        }
    }

    /// Starts from the local configuration alone, without access to any configuration pushed from the cloud.
    fn without_store(input: &ConfigInput, policy: TrialPolicy, origin: Instant) -> Self {
        let nothing = SlotContents { record: Ok(None), slots: [None, None] };
        let (machine, _) = Machine::start(policy, &nothing, 0);
        Self {
            startup: StartupConfig::local(machine, &input.local),
            store: None,
            ignore_pushed: input.ignore_pushed,
            origin,
        }
    }

    /// Returns the broker addresses that events can be sent to at startup: those in the local file and those verified
    /// before the restart.
    pub fn address_allowlist(&self, local: &LocalConfig) -> AddressAllowlist {
        let digest = self.startup.machine.record().committed.source.digest();
        let verified = match (&self.store, digest) {
            (Some(store), Some(digest)) => store.verified_addresses(Sha256Digest::from_bytes(digest)),
            _ => Vec::new(),
        };
        verified_addresses::allowlist(local.config(), &self.startup.config, &verified)
    }

    /// Starts the background tasks that install models and apply configuration pushed from the cloud. They run in the
    /// ingest task group.
    pub fn start_agents<G: Reconfigurable>(
        self,
        input: ConfigInput,
        context: AgentContext<G>,
        metrics: &Metrics,
        hang_up: Signal,
    ) -> Result<(), AppError> {
        let inbox = self.inbox(&input.local)?;
        let config_metrics = ConfigMetrics::new(metrics);
        if let Some(joined) = &input.local.config().joined
            && let Ok(key) = SecretKey::from_pem(joined.key.as_bytes())
        {
            context.link.sign_with(key);
        }
        let model_agent = start_model_agent(&input, &context, inbox.trust().clone(), metrics);
        let tasks = context.tasks.clone();
        let (agent, inputs) = ConfigAgent::new(self, input, context, inbox, model_agent, config_metrics);
        tasks.spawn("configuration", agent.run(hang_up, inputs));
        Ok(())
    }

    fn inbox(&self, local: &LocalConfig) -> Result<Inbox, AppError> {
        let settled = self.startup.machine.record().settled;
        open_inbox(local.config(), self.store.as_deref(), settled)
            .map_err(|e| AppError::Setup(format!("downlink: {e}")))
    }

    pub fn log(&self) {
        for warning in &self.startup.warnings {
            tracing::warn!("{warning}");
        }
        let record = self.startup.machine.record();
        let number = record.committed.number.to_string();
        match (self.startup.source, &record.candidate) {
            (ConfigSource::Slot { .. }, Some(candidate)) if candidate.config.source == self.startup.source => {
                tracing::warn!(
                    number = %candidate.config.number,
                    "started with a new configuration from the server that is still in its trial period and may be \
                     rolled back"
                );
            }
            (ConfigSource::Slot { .. }, _) => {
                tracing::info!(
                    number,
                    "started with a configuration from the server applied on top of the local configuration"
                )
            }
            (ConfigSource::Local, _) if record.committed.source != ConfigSource::Local => {
                tracing::error!(
                    number,
                    "the last working configuration from the server is unusable; running with the local configuration \
                     only"
                );
            }
            (ConfigSource::Local, _) => {}
        }
    }
}

/// Starts the model agent, also if nothing was ever pushed. With `--ignore-pushed`, the models are only verified.
fn start_model_agent<G>(
    input: &ConfigInput,
    context: &AgentContext<G>,
    trust: TrustStore,
    metrics: &Metrics,
) -> ModelAgentChannels {
    let config = input.local.config().clone();
    let (trust, trust_updates) = watch::channel(Arc::new(trust));
    let (witness, checks) = Witness::new();
    let membership = context.membership.clone();
    let users = ModelUsers {
        inference: context.inference.clone(),
        publisher: context.publisher.clone(),
        upgrades: Upgrades::new(&config, input.has_launcher, witness, move || membership.request_restart()),
    };
    let tasks = context.tasks.clone();
    let metrics = metrics.clone();
    let ignore_pushed = input.ignore_pushed;
    let started = start_with_retry(&context.tasks, move || {
        if ignore_pushed {
            verify_only(&tasks, &config, trust_updates.borrow().clone(), &users.inference)?;
            return Ok(None);
        }
        Models::start(&tasks, &config, trust_updates.clone(), users.clone(), &metrics).map(Some)
    });
    ModelAgentChannels { trust, started, checks }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::Env;
    use tidegate_downlink::trial::{AssignmentNumber, Config, Slot, TrialRecord};

    #[test]
    fn committed_configuration_starts_despite_corrupt_devices_file() {
        let dir = tempfile::tempdir().unwrap();
        let [file, devices] = ["edge.toml", "devices.toml"].map(|name| dir.path().join(name));
        let gateway = format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n", dir.path());
        std::fs::write(&file, format!("{gateway}[downlink]\nallowed_files = [{devices:?}]\n")).unwrap();
        std::fs::write(&devices, "[[devi").unwrap();
        let document = format!("[identity]\nmode = \"required\"\ndevices_file = {devices:?}\n");
        let number = AssignmentNumber::from(3);
        let digest = Sha256Digest::of(document.as_bytes()).bytes();
        let committed = Config { number, source: ConfigSource::Slot { slot: Slot::A, digest } };
        let store = ConfigStore::open(dir.path()).unwrap();
        store.write_slot(Slot::A, number, digest, document.as_bytes()).unwrap();
        store.persist(&TrialRecord { committed, settled: number, ..TrialRecord::default() }).unwrap();
        drop(store);

        let local = LocalConfig::load(Some(&file), Env::empty()).unwrap();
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
