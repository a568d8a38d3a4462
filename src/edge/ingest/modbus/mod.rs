//! Polls the devices of `[[modbus]]`, and stores their values as events.
//!
//! ```text
//! poller, one task per device ─► line ─► tcp or rtu ─► frame `[pure]`
//!    └─► registers [pure] ─► events ─► outbox
//! ```
//! Devices with the same address take turns on one [`Line`], and a silent one is asked less often.
//!
//! Architecture invariant: only the four read functions are ever sent, and an event holds only what its own poll read.

mod error;
mod events;
mod frame;
mod line;
mod poller;
pub mod registers;
mod rtu;
mod surplus;
mod tcp;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::time::Instant;

use super::router::Router;
pub use error::{OperatorReadError, ReadError};
pub use line::Line;
use poller::Poller;
use tcp::{SharedIds, Sockets};
use tidegate_commands::Commands;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::modbus::{Modbus, Span};

/// Maximum time to wait for a canceled poller. It has nothing to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of addresses above which the transaction IDs of those without a device are forgotten.
const ADDRESSES_MAX: usize = 2000;

/// Status of one device, as shown on the status page.
#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ModbusStatus {
    /// Whether the last poll read at least one value.
    pub answering: bool,
    /// Number of such polls since the device was configured.
    pub reads: u64,
    /// The first problem of the last poll.
    pub problem: Option<String>,
    /// Whether the device has answered the last poll, and lacks registers that its table names.
    #[serde(skip)]
    pub refuses_table: bool,
    /// Whether the device has `may_sleep`, and has not answered the last poll.
    #[serde(skip)]
    pub is_asleep: bool,
    /// When the device first fell asleep after its last value.
    #[serde(skip)]
    pub sleep_start: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DeviceLabels {
    device: String,
}

impl From<&str> for DeviceLabels {
    fn from(device: &str) -> Self {
        Self { device: device.to_owned() }
    }
}

tidegate_common::metrics! {
    pub struct DeviceMetrics of DeviceLabels in AllDeviceMetrics {
        polls: Counter = "modbus_polls", "Polls of the Modbus device";
        incomplete: Counter = "modbus_incomplete_polls", "Polls that lack a value or were not stored";
        unstored: Counter = "modbus_unstored_polls", "Polls that the outbox did not accept";
    }
}

/// The pollers of the running configuration. Cheap to clone.
#[derive(Clone)]
pub struct ModbusDevices {
    context: PollContext,
    commands: Commands,
    metrics: AllDeviceMetrics,
    running: Arc<Mutex<Vec<Arc<Device>>>>,
    /// The transaction IDs by URL. They outlive a reload, because a reply can.
    ids: Arc<Mutex<BTreeMap<String, SharedIds>>>,
}

#[derive(Clone)]
struct PollContext {
    gateway: String,
    router: Router,
    clock: Clock,
    /// The moment from which all poll intervals count.
    started: Instant,
    /// The number of polls that were stored.
    events: Arc<AtomicU64>,
}

struct Device {
    config: Modbus,
    line: Arc<tokio::sync::Mutex<Line>>,
    status: Mutex<ModbusStatus>,
    tasks: Tasks,
}

impl Device {
    fn shares_line(&self) -> bool {
        Arc::strong_count(&self.line) > 1
    }

    fn status(&self) -> MutexGuard<'_, ModbusStatus> {
        self.status.lock()
    }
}

impl ModbusDevices {
    pub fn new(gateway: &str, router: Router, commands: Commands, clock: Clock, metrics: &Metrics) -> Self {
        let context =
            PollContext { gateway: gateway.to_owned(), router, clock, started: Instant::now(), events: Arc::default() };
        Self {
            context,
            commands,
            metrics: AllDeviceMetrics::new(metrics),
            running: Arc::default(),
            ids: Arc::default(),
        }
    }

    /// Stops the pollers of removed and changed devices, then starts new ones. The others keep running.
    pub async fn configure(&self, tasks: &Tasks, configs: &[Modbus]) {
        let before = self.running().clone();
        for device in before.iter().filter(|device| !configs.contains(&device.config)) {
            device.tasks.stop(STOP_TIMEOUT).await;
        }
        let is_polling = |device: &&Arc<Device>| !device.tasks.stopping().is_cancelled();
        let mut devices: Vec<Arc<Device>> = before.iter().filter(is_polling).cloned().collect();
        for config in configs {
            if devices.iter().any(|device| device.config == *config) {
                continue;
            }
            // A stopped device passes its line on too, because the line knows which replies may still come.
            let neighbor = devices.iter().chain(&before).find(|other| other.config.shares_line_with(config));
            let line = match neighbor {
                Some(neighbor) => neighbor.line.clone(),
                None => Arc::new(tokio::sync::Mutex::new(self.new_line(config))),
            };
            let device =
                Arc::new(Device { config: config.clone(), line, status: Mutex::default(), tasks: tasks.child() });
            if !config.values.is_empty() {
                self.start_poller(&device);
            }
            devices.push(device);
        }
        *self.running() = devices;
    }

    /// Refuses commands for the configured devices. Their waiting commands end for good, so this must not be called
    /// while a configuration is on trial, and may still be reverted.
    pub fn refuse_commands(&self) {
        let names = self.running().iter().map(|device| device.config.name.clone()).collect();
        self.commands.set_read_only(names);
    }

    /// Returns the number of polls that were stored since the start.
    pub fn events(&self) -> u64 {
        self.context.events.load(Ordering::Relaxed)
    }

    /// Returns the status of each device that is polled.
    pub fn statuses(&self) -> BTreeMap<String, ModbusStatus> {
        let running = self.running();
        let polled = running.iter().filter(|device| !device.config.values.is_empty());
        polled.map(|device| (device.config.name.clone(), device.status().clone())).collect()
    }

    /// Reads `span` between two polls of the configured device with this name or URL. `unit` overrides its unit.
    ///
    /// No other address can be reached, so that the cloud's own key cannot explore the site's network.
    pub async fn read(&self, name_or_url: &str, unit: Option<u8>, span: Span) -> Result<Vec<u16>, OperatorReadError> {
        let url = name_or_url.parse().ok();
        let is_meant = |config: &Modbus| config.name == name_or_url || url.as_ref() == Some(&config.url);
        let device = self.running().iter().find(|device| is_meant(&device.config)).cloned();
        let device = device.ok_or_else(|| OperatorReadError::UnknownDevice(name_or_url.to_owned()))?;
        let config = Modbus { unit: unit.unwrap_or(device.config.unit), ..device.config.clone() };
        let mut line = device.line.lock().await;
        read(&mut line, &config, span).await
    }

    fn start_poller(&self, device: &Arc<Device>) {
        let poller = Poller::new(device.clone(), self.context.clone(), self.metrics.of(device.config.name.as_str()));
        let stopping = device.tasks.stopping().clone();
        device.tasks.spawn_contained("modbus", async move {
            stopping.run_until_cancelled(poller.run()).await;
        });
    }

    fn new_line(&self, config: &Modbus) -> Line {
        let mut ids_by_url = self.ids.lock();
        if ids_by_url.len() > ADDRESSES_MAX {
            ids_by_url.retain(|_, ids| Arc::strong_count(ids) > 1);
        }
        let ids = ids_by_url.entry(config.url.to_string()).or_insert_with(line::new_ids);
        Line::new(Sockets, ids.clone())
    }

    fn running(&self) -> MutexGuard<'_, Vec<Arc<Device>>> {
        self.running.lock()
    }
}

/// Reads `span` with as many requests as it takes. The error names the addresses that failed.
pub async fn read(line: &mut Line, device: &Modbus, span: Span) -> Result<Vec<u16>, OperatorReadError> {
    let mut registers = Vec::new();
    // The registers count only if no reply without a request shows, during the reads or shortly after them.
    let hold = line.begin_poll(device).await;
    for part in span.requests(device.max_registers) {
        let mut result = line.read(device, part).await;
        // The device may ignore the start of a connection, or the short request with which the line begins.
        if matches!(result, Err(ReadError::FirstTimeout(_))) {
            result = line.read(device, part).await;
        }
        registers.extend(result.map_err(|error| OperatorReadError::Failed { span: part, unit: device.unit, error })?);
    }
    line.finish_hold(device).await;
    hold.verdict().map_err(|error| OperatorReadError::Failed { span, unit: device.unit, error })?;
    Ok(registers)
}
