//! Reconfigures the running edge without dropping connections. Changes that need a restart are returned to the caller
//! instead of being applied.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::agents::config::device_access::{AccessCounts, DeviceAccess};
use crate::agents::config::gateway::{FeatureCheck, PROBE_TYPE, ProbeRequest, Reconfigurable};
use crate::inference::Inference;
use crate::ingest::bridge::BridgeManager;
use crate::ingest::http_settings::Settings;
use crate::ingest::modbus::ModbusDevices;
use crate::ingest::mqtt::SharedBroker;
use crate::ingest::mqtt::event_forwarder::EventForwarder;
use crate::ingest::router::Router;
use tidegate_common::event::Event;
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::logs::Logs;
use tidegate_common::observe::logs::archive::Archive;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::security::certificates::ClientCertificateMonitor;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Mqtt;
use tidegate_config::modbus::Span;
use tidegate_config::{Changes, EdgeConfig};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::report;
use tidegate_identity::Authenticator;
use tidegate_storage::outbox::{LaneStatus, Loss, OpenError, Outbox, OutboxReader, OutboxWriter, Run};
use tidegate_uplink::{AckCounters, AddressAllowlist, Lingers, LinkUser, Uplink};

/// Interval for polling Pulsar receipt counts while checking that a new configuration delivers events.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of polls between reports of why a lane has no receipt yet. A healthy broker responds within this time.
const POLLS_PER_REPORT: u32 = 20;

/// The reconfigurable components of the edge, and the configuration in effect.
pub struct RunningEdge {
    pub outbox: Outbox,
    pub router: Router,
    pub forwarder: EventForwarder,
    pub uplink: Uplink,
    pub bridges: BridgeManager,
    pub modbus: ModbusDevices,
    pub inference: Inference,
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
    /// The full configuration on trial while parts of it are deferred; see [`RunningEdge::apply_provisionally`].
    pub on_trial: Option<EdgeConfig>,
    /// Number of probe events appended to the outbox.
    pub probes: Arc<AtomicU64>,
    /// Whether the last change failed halfway, so that `config` does not fully describe what is in effect.
    pub partly_applied: bool,
}

impl RunningEdge {
    /// Starts the uplink, inference, the bridges and the Modbus polls.
    pub async fn start(&mut self) -> Result<(), String> {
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

    async fn configure_uplink(&mut self) -> Result<(), String> {
        let allowed = self.allowlist.clone();
        self.uplink.configure(&self.uplink_tasks, &self.config, allowed, &self.outbox).await.map_err(|e| e.to_string())
    }

    /// Exports the expiry of the client certificates presented to Pulsar and to bridged brokers.
    fn export_certificates(&self) {
        let bridges = self.config.bridges.iter().map(|bridge| &bridge.certificate_file);
        let files = bridges.chain([&self.config.uplink.certificate_file]);
        self.certificates.set(files.flatten().cloned().collect());
    }

    /// Applies the `[identity]` section atomically.
    async fn set_identity(&mut self, new: &EdgeConfig) -> Result<(), String> {
        let (authenticator, identity) = (self.authenticator.clone(), new.identity.clone());
        let set = tokio::task::spawn_blocking(move || authenticator.set(&identity)).await;
        set.map_err(|e| format!("cannot read the files of [identity]: {e}"))?.map_err(|e| e.to_string())?;
        // Record the change now, because it stays in effect even if a later step fails.
        self.config.identity = new.identity.clone();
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

    async fn open_lanes(&self, new: &EdgeConfig) -> Result<(), String> {
        let (outbox, names) = (self.outbox.clone(), new.lanes.iter().map(|l| l.name.clone()).collect::<Vec<_>>());
        let opened = tokio::task::spawn_blocking(move || names.iter().try_for_each(|name| outbox.add(name)));
        opened.await.unwrap_or_else(|e| Err(OpenError(format!("cannot open a lane: {e}")))).map_err(|e| e.to_string())
    }

    async fn reconfigure(&mut self, new: EdgeConfig, allowed: AddressAllowlist) -> Result<Changes, String> {
        let mut changes = Changes::between(&self.config, &new);
        // The lanes that only a reverted document had have never been given an event.
        for lane in self.on_trial.take().iter().flat_map(|tried| &tried.lanes) {
            if self.config.lanes.iter().chain(&new.lanes).all(|kept| kept.name != lane.name) {
                self.outbox.retire(&lane.name);
                changes.lanes = true;
            }
        }
        if self.partly_applied {
            changes.mark_all_live();
        }
        // Do the fallible steps first. If one fails, at most an unused lane is left behind.
        Uplink::check(&new.uplink).map_err(|e| e.to_string())?;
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
            self.router.set(&new.lanes, &self.outbox).map_err(|e| e.to_string())?;
        }
        if changes.log_level {
            self.logs.set(&new.log.level).map_err(|e| e.to_string())?;
        }
        if changes.mappings {
            self.forwarder.set(&new, &self.router);
        }
        if changes.lanes || changes.uplink || self.allowlist != allowed {
            self.allowlist = allowed.clone();
            self.uplink.configure(&self.uplink_tasks, &new, allowed, &self.outbox).await.map_err(|e| e.to_string())?;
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

    fn check(config: &EdgeConfig) -> Result<(), String> {
        Uplink::check(&config.uplink).map_err(|e| e.to_string())?;
        Authenticator::check(&config.identity).map_err(|e| e.to_string())
    }

    fn desired_config(&self) -> &EdgeConfig {
        self.on_trial.as_ref().unwrap_or(&self.config)
    }

    fn incarnation(&self) -> &str {
        self.outbox.incarnation()
    }

    fn backlog(&self) -> Vec<report::LaneBacklog> {
        let links = self.uplink.links().snapshot();
        let of_lane = |lane: LaneStatus| {
            // Events that linger are no sign of trouble, and must not fail a rollout's gate.
            let events = lane.backlog_events.saturating_sub(links.get(&lane.lane).map_or(0, |link| link.lingering));
            report::LaneBacklog { name: lane.lane, events, bytes: if events == 0 { 0 } else { lane.backlog_bytes } }
        };
        self.outbox.status().into_iter().map(of_lane).collect()
    }

    fn progress(&self) -> Vec<report::LaneProgress> {
        let lanes = self.outbox.status().into_iter().zip(self.outbox.readers());
        let each = report::RUNS_MAX / lanes.len().max(1);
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
                runs: recent[recent.len().saturating_sub(each)..].iter().copied().map(of_run).collect(),
                losses: self.outbox.losses(&lane.lane, each).into_iter().map(of_loss).collect(),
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
    /// - Routing and eviction settings (lanes, mappings) wait for [`RunningEdge::commit`]. A new lane may have no
    ///   topic, and a mapping may withhold events from the cloud.
    /// - The uplink waits for [`RunningEdge::switch_uplink`], because the wrong Pulsar cluster may accept events too.
    ///
    /// The larger of the old and the new disk budget applies. So do the larger data limits, without which the
    /// control link may be unable to connect, or a lane to deliver.
    async fn apply_provisionally(&mut self, new: EdgeConfig) -> Result<Changes, String> {
        let changes = Changes::between(&self.config, &new);
        Uplink::check(&new.uplink).map_err(|e| e.to_string())?;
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
        let larger = |old: Option<u64>, new: Option<u64>| Some(old?.max(new?));
        first.uplink.max_per_day = larger(uplink.max_per_day, new.uplink.max_per_day);
        first.uplink.max_per_month = larger(uplink.max_per_month, new.uplink.max_per_month);
        for lane in &mut first.lanes {
            if let Some(next) = new.lanes.iter().find(|next| next.name == lane.name) {
                lane.max_per_day = larger(lane.max_per_day, next.max_per_day);
                lane.max_per_month = larger(lane.max_per_month, next.max_per_month);
            }
        }
        self.reconfigure(first, self.allowlist.clone()).await?;
        // That has retired the lanes of an earlier trial.
        self.open_lanes(&new).await?;
        self.on_trial = Some(new);
        Ok(changes)
    }

    /// Applies the uplink settings on trial, after the control link has found the assignment at the `allowed`
    /// addresses.
    async fn switch_uplink(&mut self, allowed: AddressAllowlist) -> Result<(), String> {
        let Some(new) = &self.on_trial else { return Ok(()) };
        self.partly_applied = true;
        (self.config.uplink, self.allowlist) = (new.uplink.clone(), allowed);
        self.configure_uplink().await?;
        self.export_certificates();
        self.partly_applied = false;
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), String> {
        match self.on_trial.take() {
            Some(new) => self.apply(new, self.allowlist.clone()).await.map(drop),
            None => Ok(()),
        }
    }

    async fn set_allowlist(&mut self, allowed: AddressAllowlist) -> Result<(), String> {
        self.allowlist = allowed;
        self.configure_uplink().await
    }

    async fn apply(&mut self, new: EdgeConfig, allowed: AddressAllowlist) -> Result<Changes, String> {
        let changes = self.reconfigure(new, allowed).await?;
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
        let mark = |lane: String| {
            let acknowledged = self.uplink.acknowledged(&lane);
            LaneReceiptMark { from: acknowledged.events(), lane, acknowledged }
        };
        names.into_iter().map(mark).collect()
    }

    fn check_features(&self, committed: &EdgeConfig, coming: &[ModelName]) -> FeatureCheck {
        let config = self.desired_config();
        let bridges = config.bridges.iter().filter(|bridge| !committed.bridges.contains(bridge));
        let bridges: Vec<String> = bridges.map(|bridge| bridge.name.clone()).collect();
        let models = config.inferences.iter().filter(|section| !committed.inferences.contains(section));
        let models = models
            .map(|section| section.model.clone())
            .filter(|model| coming.iter().all(|name| name.as_str() != model));
        let (models, inference, statuses) =
            (models.collect::<Vec<_>>(), self.inference.clone(), self.bridges.statuses());
        let devices = config.modbus.iter().filter(|device| !committed.modbus.contains(device));
        let (devices, modbus) = (devices.map(|device| device.name.clone()).collect::<Vec<_>>(), self.modbus.clone());
        Box::new(move || {
            if let Some((name, status)) =
                modbus.statuses().iter().find(|(name, own)| devices.contains(name) && own.reads == 0)
            {
                return Err(format!("modbus {name}: {}", status.problem.as_deref().unwrap_or("no reply yet")));
            }
            for (name, status) in statuses.snapshot().into_iter().filter(|(name, _)| bridges.contains(name)) {
                if !status.connected {
                    return Err(format!(
                        "bridge {name}: {}",
                        status.last_error.as_deref().unwrap_or("not connected yet")
                    ));
                }
            }
            models.iter().try_fold(true, |all, model| Ok(inference.has_scored(model)? && all))
        })
    }

    fn authenticator(&self) -> Option<Authenticator> {
        Some(self.authenticator.clone())
    }

    fn read_modbus(&self, device: &str, unit: Option<u8>, span: Span) -> BoxFuture<'static, Result<Vec<u16>, String>> {
        let (devices, device) = (self.modbus.clone(), device.to_owned());
        Box::pin(async move { devices.read(&device, unit, span).await.map_err(|e| e.to_string()) })
    }

    fn log(&self) -> Archive {
        self.logs.archive().clone()
    }

    fn device_access(&self) -> DeviceAccess {
        let (outbox, authenticator, probes) = (self.outbox.clone(), self.authenticator.clone(), self.probes.clone());
        // Polled devices need no credential, so their events do not show that clients are admitted.
        let modbus = self.modbus.clone();
        DeviceAccess::new(move || {
            let stored: u64 = outbox.status().iter().map(|lane| lane.last).sum();
            let accepted = stored.saturating_sub(probes.load(Ordering::Relaxed) + modbus.events());
            AccessCounts { accepted, rejected: authenticator.denials() }
        })
    }

    fn probe(&self, from: &Self::ReceiptMarks, probe: ProbeRequest) -> impl Future<Output = ()> + Send + 'static {
        let lane = |mark: &LaneReceiptMark| {
            let writer = self.outbox.writer(&mark.lane)?;
            // Each lane's probe event gets its own ID.
            let event = Some(Event { id: random::uuid_v7(), ..probe.event.clone() });
            Some(ProbedLane { writer, acknowledged: mark.acknowledged.clone(), from: mark.from, event })
        };
        let lanes: Vec<ProbedLane> = from.iter().filter_map(lane).collect();
        let run = ProbeRun {
            lanes,
            probes: self.probes.clone(),
            outbox: self.outbox.clone(),
            links: self.uplink.links().clone(),
            lingers: self.uplink.lingers().clone(),
        };
        run.until_acknowledged(probe)
    }
}

/// A lane's count of events confirmed by Pulsar when the test of a new configuration began.
pub struct LaneReceiptMark {
    lane: String,
    acknowledged: AckCounters,
    from: u64,
}

/// A running check that events reach Pulsar, with the lanes that still need a receipt.
struct ProbeRun {
    lanes: Vec<ProbedLane>,
    probes: Arc<AtomicU64>,
    outbox: Outbox,
    links: Links,
    lingers: Lingers,
}

/// A lane being checked for delivery to Pulsar. It passes once its count of confirmed events exceeds `from`.
struct ProbedLane {
    writer: OutboxWriter,
    acknowledged: AckCounters,
    from: u64,
    event: Option<Event>,
}

impl ProbeRun {
    /// Waits until Pulsar has confirmed an event on every lane, then reports success. Meanwhile, reports why a receipt
    /// is missing.
    async fn until_acknowledged(mut self, probe: ProbeRequest) {
        let mut reported = None;
        for poll in 1_u32.. {
            self.lanes.retain(|lane| lane.acknowledged.events() <= lane.from);
            if self.lanes.is_empty() {
                return probe.acknowledged().await;
            }
            self.lingers.flush();
            let refused = self.append().await.err();
            let reason = refused.or_else(|| (poll % POLLS_PER_REPORT == 0).then(|| self.failure()).flatten());
            if let Some(detail) = reason.filter(|reason| reported.as_ref() != Some(reason)) {
                reported = Some(detail.clone());
                probe.report_delay(detail).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Appends a test event to each connected lane that has no backlog, so that Pulsar has something to confirm.
    ///
    /// A backlog serves as proof too. If the broker turns out to have the whole backlog already, no receipt arrives,
    /// and the test event is appended after all. The lane must be connected first: in a lane without a Pulsar topic,
    /// the event would stay forever, even after the configuration is reverted.
    async fn append(&mut self) -> Result<(), String> {
        let (status, links) = (self.outbox.status(), self.links.snapshot());
        let is_up = |name: &str| links.get(name).is_some_and(|link| link.state == LinkState::Up);
        for lane in &mut self.lanes {
            let backlog = status.iter().find(|s| s.lane == lane.writer.lane()).map_or(0, |s| s.backlog_events);
            if backlog == 0
                && is_up(lane.writer.lane())
                && let Some(event) = lane.event.take()
            {
                // Count the probe before it is stored, so that it is never mistaken for a device's event.
                self.probes.fetch_add(1, Ordering::Relaxed);
                lane.writer.append(vec![event]).await.map_err(|e| e.to_string())?;
            }
        }
        Ok(())
    }

    /// Describes why the first remaining lane has no receipt yet.
    fn failure(&self) -> Option<String> {
        let name = self.lanes.first()?.writer.lane();
        let links = self.links.snapshot();
        let link = links.get(name).filter(|link| link.state != LinkState::Up);
        let error = link.and_then(|link| link.paused_by.as_deref().or(link.last_error.as_deref()));
        Some(format!("lane {name}: {}", error.unwrap_or("no receipt yet")))
    }
}
