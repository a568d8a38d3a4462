//! The config agent's changes to the running gateway: for a trial, after a reload, and after joining.

use super::control_link::settings_of;
use super::device_access::{DeviceAccess, WorkingDevicesError, check_working_devices};
use super::fallback_link::{self, FallbackError, FallbackSearch};
use super::gateway::Reconfigurable;
use super::probe::HealthCheck;
use super::storage::{LoadError, LoadedConfig};
use super::trial_driver::describe;
use super::verified_addresses::VerifiedAddresses;
use super::{ConfigAgent, RunningConfig};
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_config::{Changes, EdgeConfig, LocalConfig};
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::{ConfigSource, Input};
use tidegate_fleet::artifact::TrustStore;
use tidegate_uplink::{AddressAllowlist, LinkUser};

/// The reason why a configuration is not in effect. `E` is the error of the running gateway.
#[derive(Debug, thiserror::Error)]
enum ApplyError<E> {
    #[error(transparent)]
    Load(LoadError),
    #[error(transparent)]
    Devices(BlockingError<WorkingDevicesError>),
    #[error("{0}")]
    Gateway(E),
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Makes `source` the running configuration, and returns the result for the trial.
    pub(super) async fn apply(&mut self, generation: u64, source: ConfigSource) -> Input {
        let trial = self.trial.number_on_trial(source);
        self.running = RunningConfig { source, generation, trial, proof: self.running.proof.restarted() };
        let name = describe(source);
        match trial {
            Some(number) => tracing::info!(
                %number,
                "starting the trial period for the configuration in {name}; it will be rolled back if it does not work"
            ),
            None => tracing::info!("applying the settings of {name}"),
        }
        if let Err(error) = self.load_and_apply().await {
            let detail = error.to_string();
            tracing::error!(reason = detail, "cannot apply the settings of {name}");
            return Input::NotApplied { generation, detail };
        }
        self.connect(generation);
        Input::Applied { generation }
    }

    /// Applies the running configuration's document, and takes the baselines for its proof.
    async fn load_and_apply(&mut self) -> Result<(), ApplyError<G::Error>> {
        let loaded = self.storage.load(self.local.current(), self.running.source).await;
        let LoadedConfig { config, warnings } = loaded.map_err(ApplyError::Load)?;
        let is_on_trial = self.running.is_on_trial();
        let access = if is_on_trial { self.check_access(&config).await.map_err(ApplyError::Devices)? } else { None };
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let fallback = self.fallback.take();
        let addresses = if self.control.settings() != settings_of(&self.edge, &config).as_ref() {
            self.addresses_for_new_link()
        } else if let Some(search) = fallback {
            // The search has verified its addresses with these same settings.
            VerifiedAddresses::new(search.verified_addresses)
        } else {
            self.addresses.clone()
        };
        self.apply_config(config, addresses).await.map_err(ApplyError::Gateway)?;
        if !is_on_trial {
            self.mark_receipts().await;
            self.save_verified_addresses().await;
        } else if self.activity.is_empty() || self.activity.was_busy(&self.edge.device_access()) {
            self.running.proof.expect_events(access);
        }
        Ok(())
    }

    /// Applies `config` to the gateway, and does so provisionally during a trial.
    ///
    /// A failure keeps the earlier addresses. The control link then stays connected, and would not verify them again.
    async fn apply_config(&mut self, config: EdgeConfig, addresses: VerifiedAddresses) -> Result<Changes, G::Error> {
        let changes = if self.running.is_on_trial() {
            self.edge.apply_provisionally(config).await?
        } else {
            let allowed = addresses.allowlist(self.local.config(), &config);
            self.edge.apply(config, allowed).await?
        };
        self.addresses = addresses;
        Ok(changes)
    }

    /// Applies the settings that were held back during a trial, once it is committed. Returns a failure to do so.
    pub(super) async fn apply_if_committed(&mut self) -> Option<Input> {
        let generation = self.running.generation;
        if !self.running.is_on_trial() || !self.trial.is_committed(generation) {
            return None;
        }
        self.running.trial = None;
        let committed = self.edge.commit().await;
        self.update_model_link();
        self.save_verified_addresses().await;
        let Err(error) = committed else { return None };
        let detail = error.to_string();
        tracing::error!(reason = detail, "cannot finish applying the new configuration after its trial period");
        Some(Input::NotApplied { generation, detail })
    }

    /// Returns the committed configuration, or `None` if it cannot be loaded.
    async fn load_committed(&self) -> Option<EdgeConfig> {
        let loaded = self.storage.load(self.local.current(), self.trial.record().committed.source).await;
        Some(loaded.ok()?.config)
    }

    /// Fails if `config` would lock out working devices. Returns the counts to watch during its trial, if any.
    async fn check_access(
        &self,
        config: &EdgeConfig,
    ) -> Result<Option<DeviceAccess>, BlockingError<WorkingDevicesError>> {
        if let Some(authenticator) = self.edge.authenticator() {
            let running = self.edge.desired_config().clone();
            let new = config.clone();
            run_blocking(move || check_working_devices(&authenticator, &running, &new)).await?;
        }
        let committed = self.load_committed().await;
        Ok(self.edge.device_access().for_change(committed.as_ref().unwrap_or(self.local.config()), config))
    }

    /// Notes the lanes' receipts so far. Only later ones prove that the running configuration delivers events.
    pub(super) async fn mark_receipts(&mut self) {
        let committed = if self.running.is_on_trial() { self.load_committed().await } else { None };
        self.running.proof.mark_receipts(&self.edge, committed.as_ref());
    }

    /// Starts the health check with the number `check`.
    pub(super) async fn check_health(&mut self, check: u64) {
        let committed = self.load_committed().await;
        let local = self.local.config();
        let features = self.edge.check_features(committed.as_ref().unwrap_or(local), &self.models.downloading());
        let check = HealthCheck { number: check, features, time_left: self.trial.time_left() };
        self.running.proof.start_health_check(&self.edge, check, &local.downlink);
    }

    /// Returns the broker addresses that events may be sent to with the running configuration.
    pub(super) fn allowlist(&self) -> AddressAllowlist {
        self.addresses.allowlist(self.local.config(), self.edge.desired_config())
    }

    /// Returns the addresses that still count once the link settings change: those saved for a committed document.
    fn addresses_for_new_link(&self) -> VerifiedAddresses {
        if self.running.is_on_trial() {
            VerifiedAddresses::new(Vec::new())
        } else {
            VerifiedAddresses::new(self.storage.verified_addresses(self.running.source))
        }
    }

    /// Saves the verified addresses if a committed document depends on them.
    pub(super) async fn save_verified_addresses(&self) {
        let addresses = self.addresses.to_vec();
        if self.running.is_on_trial() || addresses.is_empty() || self.allowlist() == AddressAllowlist::All {
            return;
        }
        self.storage.save_verified_addresses(self.running.source, addresses).await;
    }

    /// Returns the control link's settings in the running configuration.
    fn desired_link_settings(&self) -> Option<Settings> {
        settings_of(&self.edge, self.edge.desired_config())
    }

    /// Connects the control link with the settings of the running configuration.
    pub(super) fn connect(&mut self, generation: u64) {
        self.set_link(self.desired_link_settings(), generation);
    }

    fn set_link(&mut self, settings: Option<Settings>, generation: u64) {
        self.control.set(settings, generation);
        self.update_model_link();
    }

    /// Lets models be downloaded with the control link's settings, unless those are on trial or a fallback.
    pub(super) fn update_model_link(&self) {
        if !self.running.is_on_trial() && self.fallback.is_none() {
            self.models.set_link(self.control.settings(), self.edge.counter(LinkUser::Background));
        }
    }

    /// Moves the control link to the cluster that receives the events after a failover.
    pub(super) async fn follow_cluster(&mut self) {
        let settings = self.desired_link_settings();
        if self.fallback.is_some() || settings.as_ref() == self.control.settings() {
            return;
        }
        let generation = self.control.generation();
        self.set_link(settings, generation);
        self.reporter.link_down();
        let detail = "the control link is following the uplink to another cluster".to_owned();
        self.handle(Input::Disconnected { generation, detail }).await;
    }

    /// Connects the control link with the settings of `source`, which is an earlier configuration or the running one.
    pub(super) async fn try_fallback_link(
        &mut self,
        generation: u64,
        source: ConfigSource,
    ) -> Result<(), FallbackError> {
        let name = describe(source);
        let current = self.desired_link_settings();
        if source == self.running.source {
            tracing::info!(
                "cannot reach the server with the fallback settings either; switching back to the broker settings of \
                 {name}"
            );
            self.fallback = None;
            self.running.generation = generation;
            self.set_link(current, generation);
            return Ok(());
        }
        let earlier = self.storage.load(self.local.current(), source).await?.config;
        let settings = fallback_link::check(self.control.link(), current.as_ref(), settings_of(&self.edge, &earlier))?;
        if self.fallback.is_none() && fallback_link::reconnects(self.control.link()).await {
            return Err(FallbackError::Reconnected);
        }
        tracing::warn!(
            "the server has been unreachable for a long time; trying the broker settings of {name} as a fallback"
        );
        self.fallback = Some(FallbackSearch::default());
        self.set_link(Some(settings), generation);
        Ok(())
    }

    /// Reads the local configuration from its file, and applies it below the running document.
    pub(super) async fn reload_local_config(&mut self) {
        // The operator may have replaced a token or a certificate, which changes no key.
        tidegate_common::net::announce_change();
        if let Some(new) = self.local.read_for_reload() {
            self.apply_local(new).await;
        }
    }

    /// Takes the signing keys on disk at once, also during a trial, which a thief could prolong. The other settings
    /// from joining wait for [`Self::apply_joined_change`].
    pub(super) async fn handle_joined_change(&mut self) {
        self.local.note_joined_change();
        // `apply_joined_change` logs a failure.
        if let Ok(fresh) = self.local.refreshed().await {
            self.trust_keys_of(fresh.config());
        }
    }

    /// Applies changed settings from joining, except during a trial, which a restart or a new broker could fail.
    pub(super) async fn apply_joined_change(&mut self) {
        if self.running.is_on_trial() {
            return;
        }
        if let Some(new) = self.local.take_joined_settings().await {
            self.apply_local(new).await;
        }
        self.local.restart_for_new_identity();
    }

    /// Replaces the local configuration with `new`. Another joined name or key waits for a restart instead.
    async fn apply_local(&mut self, new: LocalConfig) {
        if !self.local.has_identity_of(&new) {
            self.local.note_new_identity();
            return;
        }
        let LoadedConfig { config, warnings } = match self.storage.load(&new, self.running.source).await {
            Ok(loaded) => loaded,
            Err(error) => {
                tracing::error!(
                    reason = error.to_string(),
                    "reload failed: the configuration pushed from the server is not valid with the new local \
                     configuration; keeping the previous configuration"
                );
                return;
            }
        };
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let previous = self.local.replace(new);
        let addresses = if self.desired_link_settings() == settings_of(&self.edge, &config) {
            self.addresses.clone()
        } else {
            self.addresses_for_new_link()
        };
        match self.apply_config(config, addresses).await {
            Ok(changes) => self.finish_reload(&changes),
            Err(error) => {
                self.local.replace(previous);
                tracing::error!(
                    %error,
                    "reload failed: cannot apply the new configuration; keeping the previous configuration"
                );
            }
        }
    }

    /// Applies the changes of the local configuration that concern the agent itself.
    fn finish_reload(&mut self, changes: &Changes) {
        let local = self.local.config().clone();
        self.trust_keys_of(&local);
        if changes.downlink {
            self.trial.set_policy(&local);
        }
        if changes.uplink && self.fallback.is_none() {
            self.connect(self.running.generation);
        }
        tracing::info!(changed = changes.applied_live().join(", "), "configuration reloaded");
        if !changes.needs_restart.is_empty() {
            tracing::warn!(
                keys = changes.needs_restart.join("; "),
                "some changed keys take effect only after a restart (for example, systemctl restart tidegate-edge)"
            );
        }
    }

    /// Replaces the trusted signing keys with those of `local`.
    fn trust_keys_of(&mut self, local: &EdgeConfig) {
        match TrustStore::new(&local.downlink) {
            Ok(trust) if trust == *self.reader.trust() => {}
            Ok(trust) => {
                self.reader.set_trust(trust.clone());
                self.reporter.request_presence();
                self.local.restart_if_release_is_revoked(trust, &self.tasks);
            }
            Err(error) => tracing::error!(%error, "cannot load the signing keys; keeping the previous ones"),
        }
    }
}
