//! Reconfigures the running edge without dropping connections. Changes that need a restart are returned to the caller
//! instead of being applied.

mod gateway;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::inference::Inference;
use crate::ingest::bridge::BridgeManager;
use crate::ingest::http::Settings;
use crate::ingest::identity::{Authenticator, IdentityError};
use crate::ingest::mqtt::SharedBroker;
use crate::ingest::mqtt::event_forwarder::EventForwarder;
use crate::ingest::router::{Router, RouterError};
use tidegate_common::observe::logs::Logs;
use tidegate_common::security::certificates::ClientCertificateMonitor;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::{Identity, Mqtt};
use tidegate_config::{Changes, EdgeConfig};
use tidegate_storage::outbox::{OpenError, Outbox};
use tidegate_uplink::{AddressAllowlist, Uplink};

/// Error from applying a configuration. The previous configuration may be partly replaced, so the next one is applied
/// in full.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("{0}")]
    Lane(#[from] OpenError),
    #[error("{0}")]
    Router(#[from] RouterError),
    #[error("{0}")]
    Uplink(#[from] tidegate_uplink::StartError),
    #[error("{0}")]
    Identity(#[from] IdentityError),
    #[error("{0}")]
    Log(String),
    /// A blocking task panicked.
    #[error("{0}")]
    Failed(String),
}

/// The reconfigurable components of the edge, and the configuration in effect.
pub struct RunningEdge {
    pub outbox: Outbox,
    pub router: Router,
    pub forwarder: EventForwarder,
    pub uplink: Uplink,
    pub bridges: BridgeManager,
    pub inference: Inference,
    pub authenticator: Authenticator,
    pub broker: SharedBroker,
    pub certificates: ClientCertificateMonitor,
    pub http: Settings,
    pub logs: Logs,
    /// Task group of ingest, which stops first at shutdown.
    pub tasks: Tasks,
    /// Task group of the uplink, which stops after ingest.
    pub uplink_tasks: Tasks,
    pub config: EdgeConfig,
    /// Addresses that events may be sent to.
    pub allowlist: AddressAllowlist,
    /// The full configuration on trial while parts of it are deferred; see [`RunningEdge::apply_provisionally`].
    pub on_trial: Option<EdgeConfig>,
    /// Number of probe events appended to the outbox.
    pub probes: Arc<AtomicU64>,
    /// Whether the last change failed halfway, so that `config` does not fully describe what is in effect.
    pub partly_applied: bool,
}

/// Checks that a valid `config` can also be applied on this machine. Reads the files that it refers to.
pub fn check(config: &EdgeConfig) -> Result<(), String> {
    Uplink::check(&config.uplink).map_err(|e| e.to_string())?;
    Authenticator::check(&config.identity).map_err(|e| e.to_string())
}

impl RunningEdge {
    /// Starts the uplink, inference and the bridges.
    pub async fn start(&mut self) -> Result<(), ApplyError> {
        self.uplink.configure(&self.uplink_tasks, &self.config, self.allowlist.clone(), &self.outbox).await?;
        self.inference.configure(&self.config).await;
        self.inference.start(&self.tasks);
        self.bridges.configure(&self.tasks, &self.config).await;
        self.export_certificates();
        Ok(())
    }

    /// Applies `new` for a trial, deferring the changes that could lose accepted events if the trial is reverted.
    ///
    /// - Routing and eviction settings (lanes, mappings) wait for [`RunningEdge::commit`]. A new lane may have no
    ///   topic, and a mapping may withhold events from the cloud.
    /// - The uplink waits for [`RunningEdge::switch_uplink`], because the wrong Pulsar cluster may accept events too.
    ///
    /// The larger of the old and the new disk budget applies.
    pub async fn apply_provisionally(&mut self, new: EdgeConfig) -> Result<Changes, ApplyError> {
        let changes = Changes::between(&self.config, &new);
        Uplink::check(&new.uplink)?;
        self.open_lanes(&new).await?;
        let EdgeConfig { lanes, mappings, uplink, mqtt, .. } = &self.config;
        let mut first = EdgeConfig {
            lanes: lanes.clone(),
            mappings: mappings.clone(),
            uplink: uplink.clone(),
            mqtt: Mqtt { unmapped: mqtt.unmapped, ..new.mqtt.clone() },
            ..new.clone()
        };
        first.outbox.max_bytes = new.outbox.max_bytes.max(self.config.outbox.max_bytes);
        self.apply(first, self.allowlist.clone()).await?;
        self.on_trial = Some(new);
        Ok(changes)
    }

    /// Applies the uplink settings on trial, after the control link has found the assignment at the `allowed`
    /// addresses.
    pub async fn switch_uplink(&mut self, allowed: AddressAllowlist) -> Result<(), ApplyError> {
        let Some(new) = &self.on_trial else { return Ok(()) };
        self.partly_applied = true;
        (self.config.uplink, self.allowlist) = (new.uplink.clone(), allowed.clone());
        self.uplink.configure(&self.uplink_tasks, &self.config, allowed, &self.outbox).await?;
        self.export_certificates();
        self.partly_applied = false;
        Ok(())
    }

    /// Applies the deferred parts of the configuration on trial.
    pub async fn commit(&mut self) -> Result<(), ApplyError> {
        match self.on_trial.take() {
            Some(new) => self.apply(new, self.allowlist.clone()).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the configuration on trial, including its deferred parts, or else the one in effect.
    pub fn desired_config(&self) -> &EdgeConfig {
        self.on_trial.as_ref().unwrap_or(&self.config)
    }

    /// Restricts the uplink to the `allowed` addresses of the configuration in effect.
    pub async fn set_allowlist(&mut self, allowed: AddressAllowlist) -> Result<(), ApplyError> {
        self.allowlist = allowed.clone();
        Ok(self.uplink.configure(&self.uplink_tasks, &self.config, allowed, &self.outbox).await?)
    }

    /// Applies every change in `new` that needs no restart. Events are sent only to the `allowed` addresses.
    pub async fn apply(&mut self, new: EdgeConfig, allowed: AddressAllowlist) -> Result<Changes, ApplyError> {
        self.on_trial = None;
        let mut changes = Changes::between(&self.config, &new);
        if self.partly_applied {
            changes.mark_all_live();
        }
        // Do the fallible steps first. If one fails, at most an unused lane is left behind.
        Uplink::check(&new.uplink)?;
        if changes.lanes {
            self.open_lanes(&new).await?;
        }
        if changes.identity {
            self.set_identity(&new).await?;
        }
        self.partly_applied = true;
        self.set_limits(&changes, &new);
        self.outbox.set_policies(&new.lanes);
        if changes.lanes {
            self.router.set(&new.lanes, &self.outbox)?;
        }
        if changes.log_level {
            self.logs.set(&new.log.level).map_err(ApplyError::Log)?;
        }
        if changes.mappings {
            self.forwarder.set(&new, &self.router);
        }
        if changes.lanes || changes.uplink || self.allowlist != allowed {
            self.allowlist = allowed.clone();
            self.uplink.configure(&self.uplink_tasks, &new, allowed, &self.outbox).await?;
        }
        if changes.inferences {
            self.inference.configure(&new).await;
        }
        if changes.bridges {
            self.bridges.configure(&self.tasks, &new).await;
        }
        self.config = self.config.clone().with_changes_of(new);
        self.export_certificates();
        self.partly_applied = false;
        Ok(changes)
    }

    /// Exports the expiry of the client certificates presented to Pulsar and to bridged brokers.
    fn export_certificates(&self) {
        let bridges = self.config.bridges.iter().map(|bridge| &bridge.certificate_file);
        let files = bridges.chain([&self.config.uplink.certificate_file]);
        self.certificates.set(files.flatten().cloned().collect());
    }

    /// Applies the `[identity]` section atomically.
    async fn set_identity(&mut self, new: &EdgeConfig) -> Result<(), ApplyError> {
        let (authenticator, identity) = (self.authenticator.clone(), new.identity.clone());
        let set = tokio::task::spawn_blocking(move || authenticator.set(&identity)).await;
        set.map_err(|e| ApplyError::Failed(format!("cannot read the files of [identity]: {e}")))??;
        // Record the change now, because it stays in effect even if a later step fails.
        let audit_bytes = self.config.identity.audit_bytes;
        self.config.identity = Identity { audit_bytes, ..new.identity.clone() };
        Ok(())
    }

    fn set_limits(&self, changes: &Changes, new: &EdgeConfig) {
        let new = self.config.clone().with_changes_of(new.clone());
        if changes.limits {
            self.http.set(&new.http);
        }
        if changes.limits || changes.identity {
            self.broker.set(&new);
        }
        if changes.budget {
            self.outbox.set_budget(new.outbox.max_bytes);
        }
    }

    async fn open_lanes(&self, new: &EdgeConfig) -> Result<(), OpenError> {
        let (outbox, names) = (self.outbox.clone(), new.lanes.iter().map(|l| l.name.clone()).collect::<Vec<_>>());
        let opened = tokio::task::spawn_blocking(move || names.iter().try_for_each(|name| outbox.add(name)));
        opened.await.unwrap_or_else(|e| Err(OpenError(format!("cannot open a lane: {e}"))))
    }
}
