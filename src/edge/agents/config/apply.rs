//! Applies a configuration to the running gateway, either for the trial state machine or after a reload of the local
//! file.

use super::gateway::Reconfigurable;
use super::joined::{JoinedChange, has_same_identity};
use super::{ConfigAgent, RunningConfig, policy, probe, trial_of, verified_addresses};
use tidegate_config::{Changes, EdgeConfig, LocalConfig, Warning};
use tidegate_downlink::agent::store;
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::{AssignmentNumber, ConfigSource, Input};
use tidegate_fleet::artifact::TrustStore;
use tidegate_uplink::LinkUser;

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Loads a configuration and applies it to the running gateway. Returns the outcome for the state machine that
    /// decides whether to keep or revert it.
    pub(super) async fn apply(&mut self, generation: u64, source: ConfigSource) -> Input {
        let trial = trial_of(&self.machine, source);
        self.running = RunningConfig::new(source, generation, trial);
        let what = probe::describe(&source);
        match trial {
            Some(number) => {
                tracing::info!(%number, "starting the trial period for the configuration in {what}; it will be rolled back if it does not \
                 work")
            }
            None => tracing::info!("applying the settings of {what}"),
        }
        let mut may_lock_out = false;
        let applied = match self.load(self.local.clone(), source).await {
            Ok((config, warnings)) => {
                may_lock_out = trial.is_some() && !self.changes_only_logging(&config).await;
                warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                let same = self.settings == self.settings_of(&config);
                // Keep the addresses that the fallback search verified with these same settings.
                if let Some(search) = self.fallback_search.take().filter(|_| same) {
                    self.verified_addresses = search.verified_addresses;
                }
                self.apply_config(config, source, trial.is_some(), same).await
            }
            Err(reason) => Err(reason),
        };
        match applied {
            Ok(_) => {
                match trial {
                    Some(_) if may_lock_out => self.set_access_baseline(false),
                    Some(_) => {}
                    None => {
                        self.start_proof().await;
                        self.save_verified_addresses().await;
                    }
                }
                self.connect(generation);
                Input::Applied { generation }
            }
            Err(detail) => {
                tracing::error!(reason = detail, "cannot apply the settings of {what}");
                Input::NotApplied { generation, detail }
            }
        }
    }

    /// Applies `config` to the running gateway, provisionally if it is being tested (`on_trial`).
    ///
    /// `same` means that the Pulsar settings are unchanged. Otherwise the list of verified broker addresses is reset.
    async fn apply_config(
        &mut self,
        config: EdgeConfig,
        source: ConfigSource,
        on_trial: bool,
        same: bool,
    ) -> Result<Changes, String> {
        if !same {
            self.verified_addresses = if on_trial { Vec::new() } else { self.stored_addresses(source) };
        }
        if on_trial {
            return self.edge.apply_provisionally(config).await;
        }
        let allowed = verified_addresses::allowlist(self.local.config(), &config, &self.verified_addresses);
        self.edge.apply(config, allowed).await
    }

    /// Returns the settings of the control link. A gateway on its own has none.
    pub(super) fn settings_of(&self, config: &EdgeConfig) -> Option<Settings> {
        if !config.joined.as_ref().is_some_and(|joined| joined.is_managed()) {
            return None;
        }
        // The addresses were already parsed successfully when the configuration was checked.
        let mut settings = Settings::of(config, self.edge.cluster_of(config)).unwrap_or_default()?;
        settings.connector.traffic = self.edge.counter(LinkUser::Control);
        Some(settings)
    }

    /// After a failover, moves the connection for control messages to the Pulsar cluster that now receives the events.
    pub(super) async fn follow_cluster(&mut self) {
        let settings = self.settings_of(self.edge.desired_config());
        if self.fallback_search.is_some() || settings == self.settings {
            return;
        }
        let generation = self.connection.generation;
        self.set_link(settings, generation);
        self.reporter.link_down();
        let detail = "the control link is following the uplink to another cluster".to_owned();
        self.handle(Input::Disconnected { generation, detail }).await;
    }

    /// Applies the remaining settings of a new configuration once it has passed its test.
    ///
    /// They were held back because reverting them could lose events.
    pub(super) async fn apply_if_committed(&mut self) -> Option<Input> {
        let generation = self.running.generation;
        if self.running.trial.is_none() || !self.machine.is_committed(generation) {
            return None;
        }
        self.running.trial = None;
        let committed = self.edge.commit().await;
        self.update_model_link();
        self.save_verified_addresses().await;
        let detail = committed.err()?;
        tracing::error!(reason = detail, "cannot finish applying the new configuration after its trial period");
        Some(Input::NotApplied { generation, detail })
    }

    /// Reads a pushed configuration from disk and overlays it on `local`.
    pub(super) async fn load(
        &self,
        local: LocalConfig,
        source: ConfigSource,
    ) -> Result<(EdgeConfig, Vec<Warning>), String> {
        let Some(store) = self.store.clone() else { return Ok((local.config().clone(), Vec::new())) };
        let load = move || store::load(&local, store.slots(), &source).map_err(|e| e.to_string());
        tokio::task::spawn_blocking(load).await.unwrap_or_else(|e| Err(format!("cannot read the document: {e}")))
    }

    /// Connects to the cloud for control messages, using the Pulsar settings of the current configuration.
    pub(super) fn connect(&mut self, generation: u64) {
        self.set_link(self.settings_of(self.edge.desired_config()), generation);
    }

    pub(super) fn set_link(&mut self, settings: Option<Settings>, generation: u64) {
        let connection = &mut self.connection;
        (connection.generation, connection.up, connection.notified) = (generation, false, false);
        if self.settings != settings {
            (connection.since, connection.seen) = (generation, AssignmentNumber::default());
            self.settings.clone_from(&settings);
        }
        self.link.set(settings, generation);
        self.update_model_link();
    }

    /// Reloads the local configuration file, then overlays the configuration pushed from the cloud, if one is active.
    pub(super) async fn reload_local_config(&mut self) {
        // The operator may have replaced a token or a certificate, which changes no key.
        tidegate_common::net::announce_change();
        let own = match (self.reload)() {
            Ok(own) => own,
            Err(errors) => {
                tracing::error!(errors = %errors, "reload failed: the configuration file is invalid; keeping the previous configuration");
                return;
            }
        };
        // The new file is valid for its own listen addresses, but the current ones stay in use until a restart.
        if own.config().identity.mode.is_none() && self.edge.desired_config().is_exposed() {
            tracing::error!(
                "reload failed: without identity.mode, the current listen addresses would admit every client; set \
                 identity.mode or restart. The previous configuration stays in effect"
            );
            return;
        }
        own.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        self.apply_local(own).await;
    }

    /// Replaces the local configuration with `own`. If it has another joined name or key, requests a restart instead.
    pub(super) async fn apply_local(&mut self, own: LocalConfig) {
        if !has_same_identity(self.local.config(), own.config()) {
            self.joined_change = Some(JoinedChange::Identity);
            return;
        }
        let (config, warnings) = match self.load(own.clone(), self.running.source).await {
            Ok(loaded) => loaded,
            Err(reason) => {
                tracing::error!(
                    reason,
                    "reload failed: the configuration pushed from the cloud is not valid with the new local \
                     configuration; keeping the previous configuration"
                );
                return;
            }
        };
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let before = std::mem::replace(&mut self.local, own);
        let (source, on_trial) = (self.running.source, self.running.trial.is_some());
        let same = self.settings_of(self.edge.desired_config()) == self.settings_of(&config);
        match self.apply_config(config, source, on_trial, same).await {
            Ok(changes) => {
                self.apply_local_changes(&changes);
                let now = changes.applied_live().join(", ");
                tracing::info!(changed = now, "configuration reloaded");
                if !changes.needs_restart.is_empty() {
                    let keys = changes.needs_restart.join("; ");
                    tracing::warn!(
                        keys,
                        "some changed keys take effect only after a restart (for example, systemctl restart \
                         tidegate-edge)"
                    );
                }
            }
            Err(error) => {
                self.local = before;
                tracing::error!(%error, "reload failed: cannot apply the new configuration; keeping the previous configuration");
            }
        }
    }

    fn apply_local_changes(&mut self, changes: &Changes) {
        self.set_trust(TrustStore::new(&self.local.config().downlink));
        if changes.downlink {
            self.machine.set_policy(policy(self.local.config()));
        }
        if changes.uplink && self.fallback_search.is_none() {
            self.connect(self.running.generation);
        }
    }
}
