//! Reconfigures the running edge without dropping connections. Changes that need a restart are returned to the caller
//! instead of being applied.

mod probe;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::task::JoinError;

use self::probe::{LaneReceiptMark, ProbeRun};
use self::sources::{Source, Sources};
use crate::agents::config::device_access::{AccessCounts, DeviceAccess};
use crate::agents::config::gateway::{
    FeatureCheck, FeatureError, FeatureState, ModbusRead, PROBE_TYPE, ProbeRequest, Reconfigurable,
};
use tidegate_analytics::alerts::Alerts;
use tidegate_analytics::inference::Inference;
use tidegate_analytics::summaries::Summaries;
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::logs::archive::Archive;
use tidegate_common::observe::logs::{Logs, LogsError};
use tidegate_common::observe::status::Links;
use tidegate_common::security::certificates::ClientCertificateMonitor;
use tidegate_common::sys::blocking::{BlockingError, spawn_blocking};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::command::{self, CommandError};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::{Downlink, Lane};
use tidegate_config::inference::Inference as InferenceTable;
use tidegate_config::modbus::Span;
use tidegate_config::{Changes, EPISODES_LANE, EdgeConfig};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::request::RunRange;
use tidegate_fleet::report;
use tidegate_identity::{Authenticator, IdentityError};
use tidegate_ingest::bridge::BridgeManager;
use tidegate_ingest::http_settings::Settings;
use tidegate_ingest::listeners::{ListenError, Listeners};
use tidegate_ingest::modbus::ModbusDevices;
use tidegate_ingest::mqtt::SharedBroker;
use tidegate_ingest::mqtt::event_forwarder::EventForwarder;
use tidegate_ingest::router::{Router, RouterError};
use tidegate_ingest::traffic::TrafficSources;
use tidegate_storage::outbox::{LaneStatus, Loss, OpenError, Outbox, OutboxReader, Run};
use tidegate_uplink::{AddressAllowlist, LinkUser, StartError, Uplink};

/// The reason why a configuration cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ReconfigureError {
    #[error(transparent)]
    Uplink(#[from] StartError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot read the files of [identity]: {0}")]
    IdentityAborted(JoinError),
    #[error(transparent)]
    Lane(#[from] OpenError),
    #[error("cannot open a lane: {0}")]
    LaneAborted(JoinError),
    #[error(transparent)]
    RawLane(#[from] BlockingError<OpenError>),
    #[error(transparent)]
    Router(#[from] RouterError),
    #[error(transparent)]
    LogLevel(#[from] LogsError),
    #[error("{0}")]
    Listener(Arc<ListenError>),
}

/// The reconfigurable components of the edge, and the configuration in effect.
pub struct RunningEdge {
    pub listeners: Listeners,
    pub outbox: Outbox,
    pub router: Router,
    pub forwarder: EventForwarder,
    pub uplink: Uplink,
    pub bridges: BridgeManager,
    pub modbus: ModbusDevices,
    pub inference: Inference,
    pub alerts: Alerts,
    pub summaries: Summaries,
    pub authenticator: Authenticator,
    pub broker: SharedBroker,
    pub certificates: ClientCertificateMonitor,
    pub http: Settings,
    pub logs: Logs,
    pub clock: Clock,
    /// Task group of ingest, which stops first at shutdown.
    pub tasks: Tasks,
    /// Task group of the uplink, which stops after ingest.
    pub uplink_tasks: Tasks,
    pub config: EdgeConfig,
    /// Addresses that events may be sent to.
    pub allowlist: AddressAllowlist,
    pub on_trial: Option<ConfigOnTrial>,
    /// Number of probe events appended to the outbox.
    pub probes: Arc<AtomicU64>,
    /// Whether the last change failed halfway, so that `config` does not fully describe what is in effect.
    pub partly_applied: bool,
}

pub struct ConfigOnTrial {
    /// The full configuration, of which parts are deferred; see [`RunningEdge::apply_provisionally`].
    config: EdgeConfig,
    /// The Modbus devices and bridges that it changes, and that worked before.
    worked: BTreeSet<Source>,
}

impl RunningEdge {
    /// Starts the uplink, inference, the bridges and the Modbus polls.
    pub async fn start(&mut self) -> Result<(), ReconfigureError> {
        self.alerts.wait_until_started().await;
        self.summaries.configure(&self.tasks, &self.config).await?;
        self.configure_uplink().await?;
        self.inference.configure(&self.config).await;
        self.inference.start(&self.tasks);
        self.bridges.configure(&self.tasks, &self.config).await;
        self.modbus.configure(&self.tasks, &self.config.modbus).await;
        self.modbus.refuse_commands();
        self.broker.set_sparkplug_host(self.config.mqtt.sparkplug_host.as_deref(), true, &self.clock);
        self.export_certificates();
        Ok(())
    }

    async fn configure_uplink(&mut self) -> Result<(), ReconfigureError> {
        let allowed = self.allowlist.clone();
        Ok(self.uplink.configure(&self.uplink_tasks, &self.config, allowed, &self.outbox).await?)
    }

    fn sources(&self) -> Sources {
        Sources { modbus: self.modbus.clone(), bridges: self.bridges.statuses() }
    }

    /// Exports the expiry of the client certificates presented to Pulsar and to bridged brokers.
    fn export_certificates(&self) {
        let bridges = self.config.bridges.iter().map(|bridge| &bridge.certificate_file);
        let files = bridges.chain([&self.config.uplink.certificate_file]);
        self.certificates.set(files.flatten().cloned().collect());
    }

    /// Applies the `[identity]` section atomically.
    async fn set_identity(&mut self, new: &EdgeConfig) -> Result<(), ReconfigureError> {
        let authenticator = self.authenticator.clone();
        let identity = new.identity.clone();
        let set = spawn_blocking(move || authenticator.set(&identity));
        set.await.map_err(ReconfigureError::IdentityAborted)??;
        // Record the change now, because it stays in effect even if a later step fails.
        self.config.identity = new.identity.clone();
        Ok(())
    }

    /// Applies the listeners and `[identity]`. No listener is ever open under the `[identity]` of a configuration that
    /// does not have it.
    async fn set_access(&mut self, changes: &Changes, new: &EdgeConfig) -> Result<(), ReconfigureError> {
        let listeners = new.listeners();
        self.listeners.close_others(&listeners).await;
        if changes.identity
            && let Err(error) = self.set_identity(new).await
        {
            self.listeners.reopen();
            return Err(error);
        }
        self.listeners.set(listeners);
        Ok(())
    }

    fn set_limits(&self, changes: &Changes, new: &EdgeConfig) {
        let new = self.config.clone().with_changes_of(new.clone());
        if changes.limits {
            self.http.set(&new.http);
        }
        if changes.limits || changes.identity || changes.mappings {
            self.broker.set(&new);
        }
        if self.config.mqtt.sparkplug_host != new.mqtt.sparkplug_host {
            self.broker.set_sparkplug_host(self.config.mqtt.sparkplug_host.as_deref(), false, &self.clock);
            self.broker.set_sparkplug_host(new.mqtt.sparkplug_host.as_deref(), true, &self.clock);
        }
        if changes.budget {
            self.outbox.set_budget(new.outbox.max_bytes);
        }
    }

    async fn open_lanes(&self, new: &EdgeConfig) -> Result<(), ReconfigureError> {
        let outbox = self.outbox.clone();
        let names: Vec<String> = new.lanes.iter().map(|lane| lane.name.clone()).collect();
        let opened = spawn_blocking(move || names.iter().try_for_each(|name| outbox.add(name)));
        Ok(opened.await.map_err(ReconfigureError::LaneAborted)??)
    }

    /// Puts `new` into effect. `tried_lanes` are the lanes of the document that is on trial afterward.
    async fn reconfigure(
        &mut self,
        new: EdgeConfig,
        allowed: AddressAllowlist,
        tried_lanes: &[Lane],
    ) -> Result<Changes, ReconfigureError> {
        let mut changes = Changes::between(&self.config, &new);
        // The lanes that only a reverted document had have never been given an event.
        for lane in self.on_trial.iter().flat_map(|tried| &tried.config.lanes) {
            if self.config.lanes.iter().chain(&new.lanes).chain(tried_lanes).all(|kept| kept.name != lane.name) {
                self.outbox.retire(&lane.name);
                changes.lanes = true;
            }
        }
        if self.partly_applied {
            changes.mark_all_live();
        }
        // Do the fallible steps first. If one fails, at most an unused lane is left behind.
        Uplink::check(&new.uplink)?;
        if changes.lanes {
            self.open_lanes(&new).await?;
        }
        self.set_access(&changes, &new).await?;
        self.partly_applied = true;
        self.set_limits(&changes, &new);
        self.outbox.set_policies(&new.lanes);
        if changes.lanes {
            self.router.set(&new.lanes, &self.outbox)?;
        }
        if changes.summaries {
            self.summaries.configure(&self.tasks, &new).await?;
        }
        if changes.log_level {
            self.logs.set(&new.log.level)?;
        }
        if changes.mappings {
            let before = self.forwarder.rules();
            self.forwarder.set(&new, &self.router);
            self.forwarder.remove_replaced(&before, &self.router, &self.authenticator).await;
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
        if changes.modbus {
            self.modbus.configure(&self.tasks, &new.modbus).await;
        }
        self.config = self.config.clone().with_changes_of(new);
        self.export_certificates();
        self.partly_applied = false;
        Ok(changes)
    }
}

impl Reconfigurable for RunningEdge {
    type ReceiptMarks = Vec<LaneReceiptMark>;
    type Error = ReconfigureError;
    type HealthError = CommandError;

    fn check(config: &EdgeConfig) -> Result<(), ReconfigureError> {
        Uplink::check(&config.uplink)?;
        Ok(Authenticator::check(&config.identity)?)
    }

    fn desired_config(&self) -> &EdgeConfig {
        self.on_trial.as_ref().map_or(&self.config, |tried| &tried.config)
    }

    fn incarnation(&self) -> &str {
        self.outbox.incarnation()
    }

    fn backlog(&self) -> Vec<report::LaneBacklog> {
        let links = self.uplink.links().snapshot();
        let of_lane = |lane: LaneStatus| {
            let lingering = links.get(&lane.lane).map_or(0, |link| link.lingering).min(lane.backlog_events);
            report::LaneBacklog { name: lane.lane, events: lane.backlog_events, bytes: lane.backlog_bytes, lingering }
        };
        self.outbox.status().into_iter().map(of_lane).collect()
    }

    fn progress(&self) -> Vec<report::LaneProgress> {
        let lanes = self.outbox.status().into_iter().zip(self.outbox.readers());
        let runs_max = report::RUNS_MAX / lanes.len().max(1);
        let of_run = |(run, last): (&Run, u64)| report::RunProgress {
            id: run.id.to_string(),
            first: run.first,
            last,
            after: run.after.map(|id| id.to_string()),
            closed: run.closed,
        };
        let of_loss = |Loss { first, last, events, reason, .. }| report::LostEvents {
            first,
            last,
            events,
            reason: reason.into(),
        };
        let of_lane = |(lane, reader): (LaneStatus, OutboxReader)| {
            let runs = reader.runs();
            let recent = runs.recent(lane.last);
            report::LaneProgress {
                confirmed: lane.confirmed,
                runs: recent[recent.len().saturating_sub(runs_max)..].iter().copied().map(of_run).collect(),
                losses: self.outbox.losses(&lane.lane, runs_max).into_iter().map(of_loss).collect(),
                lane: lane.lane,
            }
        };
        lanes.map(of_lane).collect()
    }

    fn cluster_of(&self, config: &EdgeConfig) -> usize {
        self.uplink.cluster_of(&config.uplink)
    }

    fn cluster(&self) -> Option<watch::Receiver<usize>> {
        Some(self.uplink.cluster())
    }

    fn links(&self) -> Links {
        self.uplink.links().clone()
    }

    fn counter(&self, user: LinkUser) -> ByteCounter {
        self.uplink.counter(user)
    }

    /// Applies `new` for a trial, deferring the changes that could lose accepted events if the trial is reverted.
    ///
    /// - Routing and eviction settings (lanes, mappings, summaries) wait for [`RunningEdge::commit`]. A new lane may have no
    ///   topic, and a mapping may withhold events from the cloud.
    /// - While those wait, so do the new topics of bridges. A new bridge only connects. The clients of a new MQTT
    ///   listener wait too, unless it takes over from one that has clients.
    /// - The uplink waits for [`RunningEdge::switch_uplink`], because the wrong Pulsar cluster may accept events too.
    ///
    /// The larger of the old and the new disk budget applies. So do the larger data limits, without which the
    /// control link may be unable to connect, or a lane to deliver.
    ///
    /// Fails if a listener that `new` adds cannot be opened. After any other failure, the earlier document remains on
    /// trial, so a failed reload does not take it from the commit.
    async fn apply_provisionally(&mut self, new: EdgeConfig) -> Result<Changes, ReconfigureError> {
        let changes = Changes::between(&self.config, &new);
        let earlier_listeners = self.config.listeners();
        Uplink::check(&new.uplink)?;
        self.open_lanes(&new).await?;
        let worked = match &self.on_trial {
            Some(tried) => tried.worked.clone(),
            None => self.sources().working(&self.config, &new).await,
        };
        let new_listeners = new.listeners();
        let closes_mqtt = earlier_listeners.iter().any(|it| !it.protocol.is_http() && !new_listeners.contains(it));
        let moves_clients = closes_mqtt && self.broker.counts().connections > 0;
        self.listeners.hold_new_mqtt(changes.mappings && !moves_clients);
        self.reconfigure(provisional_config(&self.config, &new), self.allowlist.clone(), &new.lanes).await?;
        self.on_trial = Some(ConfigOnTrial { config: new, worked });
        let mut faults = self.listeners.faults().snapshot().into_iter();
        match faults.find(|(listener, _)| !earlier_listeners.contains(listener)) {
            Some((_, error)) => Err(ReconfigureError::Listener(error)),
            None => Ok(changes),
        }
    }

    /// Applies the uplink settings on trial, after the control link has found the assignment at the `allowed`
    /// addresses.
    async fn switch_uplink(&mut self, allowed: AddressAllowlist) -> Result<(), ReconfigureError> {
        let Some(tried) = &self.on_trial else { return Ok(()) };
        self.partly_applied = true;
        self.config.uplink = tried.config.uplink.clone();
        self.allowlist = allowed;
        self.configure_uplink().await?;
        self.export_certificates();
        self.partly_applied = false;
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), ReconfigureError> {
        match self.on_trial.take() {
            Some(tried) => self.apply(tried.config, self.allowlist.clone()).await.map(drop),
            None => Ok(()),
        }
    }

    async fn set_allowlist(&mut self, allowed: AddressAllowlist) -> Result<(), ReconfigureError> {
        self.allowlist = allowed;
        self.configure_uplink().await
    }

    async fn deliver_new_lanes(&mut self) -> Result<(), ReconfigureError> {
        self.configure_uplink().await
    }

    async fn apply(&mut self, new: EdgeConfig, allowed: AddressAllowlist) -> Result<Changes, ReconfigureError> {
        let changes = self.reconfigure(new, allowed, &[]).await;
        self.on_trial = None;
        self.listeners.hold_new_mqtt(false);
        let changes = changes?;
        // Not during a trial, because a revert could not take back a closed episode or a siren.
        self.alerts.configure(&self.config);
        self.modbus.refuse_commands();
        Ok(changes)
    }

    fn receipt_marks(&self, committed: Option<&EdgeConfig>) -> Self::ReceiptMarks {
        let lanes = &self.desired_config().lanes;
        // The lanes are open, because the configuration has been applied.
        let routed = Router::new(lanes, &self.outbox).map(|router| router.table());
        let mut names: Vec<String> = routed.iter().map(|table| table.lane_for(PROBE_TYPE).lane().to_owned()).collect();
        if let Some(committed) = committed {
            let is_new = |name: &String| committed.lanes.iter().all(|lane| lane.name != *name);
            names.extend(lanes.iter().map(|lane| lane.name.clone()).filter(is_new));
            names.dedup();
        }
        names.into_iter().map(|lane| LaneReceiptMark::new(lane, &self.uplink)).collect()
    }

    fn check_features(&self, committed: &EdgeConfig, coming: &[ModelName]) -> FeatureCheck {
        let config = self.desired_config();
        let worked = self.on_trial.as_ref().map(|tried| tried.worked.clone()).unwrap_or_default();
        let expectations = sources::expectations(config, committed, &worked);
        let models = changed_sections(&config.inferences, &committed.inferences);
        // A table may come before its model's first version, unless that ends the scoring by another model.
        let is_active = |section: &InferenceTable| self.inference.has_active_version(&section.model);
        let models = models.filter(|section| {
            let mut scoring = committed.inferences.iter().filter(|former| is_active(former));
            is_active(section) || scoring.any(|former| section.takes_devices_of(former, &config.inferences))
        });
        let mut models: Vec<String> = models.map(|section| section.model.clone()).collect();
        models.retain(|model| coming.iter().all(|name| name.as_str() != model));
        let sources = self.sources();
        let inference = self.inference.clone();
        Box::new(move || Ok(sources.check(&expectations)?.min(check_models(&inference, &models)?)))
    }

    fn authenticator(&self) -> Option<Authenticator> {
        Some(self.authenticator.clone())
    }

    fn forget_hub_device(&self, device: &str) {
        self.forwarder.hubs().forget_device(device);
    }

    fn alerts(&self) -> Option<&Alerts> {
        Some(&self.alerts)
    }

    fn summaries(&self) -> Option<&Summaries> {
        Some(&self.summaries)
    }

    fn read_modbus(&self, device: &str, unit: Option<u8>, span: Span) -> Option<ModbusRead> {
        let devices = self.modbus.clone();
        let device = device.to_owned();
        Some(Box::pin(async move { Ok(devices.read(&device, unit, span).await?) }))
    }

    fn traffic(&self) -> Option<TrafficSources> {
        Some(TrafficSources {
            config: self.config.clone(),
            router: self.router.clone(),
            broker: self.broker.clone(),
            authenticator: self.authenticator.clone(),
            bridges: self.bridges.statuses(),
            modbus: self.modbus.clone(),
            listener_faults: self.listeners.faults().clone(),
        })
    }

    fn resend(&self, lane: String, ranges: Vec<RunRange>) {
        if let Some(reader) = self.outbox.reader(&lane) {
            self.uplink.resend(&reader, &ranges);
        }
    }

    fn log(&self) -> Archive {
        self.logs.archive().clone()
    }

    fn device_access(&self) -> DeviceAccess {
        let outbox = self.outbox.clone();
        let authenticator = self.authenticator.clone();
        let probes = self.probes.clone();
        // Polled devices need no credential, so their events do not show that clients are admitted.
        let modbus = self.modbus.clone();
        let summaries = self.summaries.clone();
        DeviceAccess::new(move || {
            let lanes = outbox.status().into_iter().chain(outbox.raw().map(|raw| raw.status()));
            let stored: u64 = lanes.filter(|lane| lane.lane != EPISODES_LANE).map(|lane| lane.last).sum();
            let derived = probes.load(Ordering::Relaxed) + modbus.events() + summaries.appended_events();
            let accepted = stored.saturating_sub(derived);
            AccessCounts { accepted, rejected: authenticator.denials() }
        })
    }

    fn probe(&self, from: &Self::ReceiptMarks, probe: ProbeRequest) -> impl Future<Output = ()> + Send + 'static {
        ProbeRun::new(self, from, &probe.event).until_acknowledged(probe)
    }

    fn health(&self, local: &Downlink) -> impl Future<Output = Result<(), Self::HealthError>> + Send + 'static {
        let line = local.health_command.clone();
        let time = local.health_timeout();
        async move { command::run(&line, &[], time, "half of downlink.trial_timeout").await }
    }
}

/// Returns the configuration that runs during a trial of `new`. See [`RunningEdge::apply_provisionally`].
fn provisional_config(running: &EdgeConfig, new: &EdgeConfig) -> EdgeConfig {
    let mut config = new.clone();
    config.lanes.clone_from(&running.lanes);
    config.mappings.clone_from(&running.mappings);
    config.summaries.clone_from(&running.summaries);
    config.uplink.clone_from(&running.uplink);
    config.mqtt.unmapped = running.mqtt.unmapped;
    if Changes::between(running, new).mappings {
        for bridge in &mut config.bridges {
            let earlier =
                running.bridges.iter().find(|earlier| earlier.name == bridge.name && earlier.url == bridge.url);
            bridge.topics = earlier.map(|earlier| earlier.topics.clone()).unwrap_or_default();
        }
    }
    config.outbox.max_bytes = new.outbox.max_bytes.max(running.outbox.max_bytes);
    config.uplink.max_per_day = larger_limit(running.uplink.max_per_day, new.uplink.max_per_day);
    config.uplink.max_per_month = larger_limit(running.uplink.max_per_month, new.uplink.max_per_month);
    for lane in &mut config.lanes {
        if let Some(new_lane) = new.lanes.iter().find(|new_lane| new_lane.name == lane.name) {
            lane.max_per_day = larger_limit(lane.max_per_day, new_lane.max_per_day);
            lane.max_per_month = larger_limit(lane.max_per_month, new_lane.max_per_month);
        }
    }
    config
}

/// Returns the larger of two data limits. `None` is no limit.
fn larger_limit(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    Some(first?.max(second?))
}

/// Returns the sections of `new` that are added or changed.
fn changed_sections<'c, T: PartialEq>(new: &'c [T], committed: &'c [T]) -> impl Iterator<Item = &'c T> {
    new.iter().filter(|section| !committed.contains(section))
}

/// Checks that each of the `models` has scored an event.
fn check_models(inference: &Inference, models: &[String]) -> Result<FeatureState, FeatureError> {
    let mut have_scored = true;
    for name in models {
        have_scored &= inference.has_scored(name).map_err(|error| FeatureError::Model { name: name.clone(), error })?;
    }
    Ok(if have_scored { FeatureState::Working } else { FeatureState::AwaitingEvent })
}
