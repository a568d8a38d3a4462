//! Polls the devices of `[[modbus]]`, and stores their values as events.
//!
//! ```text
//! poller, one task per device ─► line ─► tokio-modbus ─► TCP or serial port
//!    └─► registers [pure] ─► event ─► scoring ─► outbox
//! ```
//! Each TCP device has its own [`Line`], so a silent one delays no other. RTU devices with the same address share one.
//!
//! Architecture invariant: only the four read functions are ever sent, and an event holds only what its own poll read.

mod line;
mod poller;
pub mod registers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::time::Instant;

use super::router::Router;
use super::scoring::Scoring;
pub use line::{Line, ReadError};
use poller::Poller;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::modbus::{Modbus, Span};

/// Maximum time to wait for a canceled poller. It has nothing to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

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
    metrics: AllDeviceMetrics,
    running: Arc<Mutex<Vec<Arc<Device>>>>,
}

#[derive(Clone)]
struct PollContext {
    node: String,
    router: Router,
    scoring: Scoring,
    clock: Clock,
    epoch: Instant,
    events: Arc<AtomicU64>,
}

struct Device {
    config: Modbus,
    line: Arc<tokio::sync::Mutex<Line>>,
    status: Mutex<ModbusStatus>,
    tasks: Tasks,
}

impl Device {
    fn status(&self) -> MutexGuard<'_, ModbusStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ModbusDevices {
    pub fn new(node: &str, router: Router, scoring: Scoring, clock: Clock, metrics: &Metrics) -> Self {
        let context = PollContext {
            node: node.to_owned(),
            router,
            scoring,
            clock,
            epoch: Instant::now(),
            events: Arc::default(),
        };
        Self { context, metrics: AllDeviceMetrics::new(metrics), running: Arc::default() }
    }

    /// Stops the pollers of removed and changed devices, then starts new ones. The others keep running.
    pub async fn configure(&self, tasks: &Tasks, configs: &[Modbus]) {
        let before = self.running().clone();
        for device in before.iter().filter(|device| !configs.contains(&device.config)) {
            device.tasks.stop(STOP_TIMEOUT).await;
        }
        let is_polling = |device: &&Arc<Device>| !device.tasks.stopping().is_cancelled();
        let mut now: Vec<Arc<Device>> = before.iter().filter(is_polling).cloned().collect();
        for config in configs {
            if now.iter().any(|device| device.config == *config) {
                continue;
            }
            let neighbor = now.iter().chain(&before).find(|other| other.config.shares_line_with(config));
            let (line, tasks) = (neighbor.map(|other| other.line.clone()).unwrap_or_default(), tasks.child());
            let device = Arc::new(Device { config: config.clone(), line, status: Mutex::default(), tasks });
            if !config.values.is_empty() {
                let poller = Poller::new(device.clone(), self.context.clone(), self.metrics.of(config.name.as_str()));
                let stopping = device.tasks.stopping().clone();
                device.tasks.spawn_contained("modbus", async move {
                    stopping.run_until_cancelled(poller.run()).await;
                });
            }
            now.push(device);
        }
        *self.running() = now;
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

    /// Reads `span` between two polls of the configured device with this name or URL. `unit` replaces its own.
    ///
    /// No other address can be reached, so that the cloud's own key cannot explore the site's network.
    pub async fn read(&self, name_or_url: &str, unit: Option<u8>, span: Span) -> Result<Vec<u16>, String> {
        let (running, url) = (self.running().clone(), name_or_url.parse().ok());
        let device = running.iter().find(|own| own.config.name == name_or_url || url.as_ref() == Some(&own.config.url));
        let device = device.ok_or_else(|| {
            format!(
                "no [[modbus]] has the name or url {name_or_url:?}; push one first, with values = [] if none is known"
            )
        })?;
        let config = Modbus { unit: unit.unwrap_or(device.config.unit), ..device.config.clone() };
        read(&mut *device.line.lock().await, &config, span).await
    }

    fn running(&self) -> MutexGuard<'_, Vec<Arc<Device>>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads `span` with as many requests as it takes. The error names the addresses that failed.
pub async fn read(line: &mut Line, device: &Modbus, span: Span) -> Result<Vec<u16>, String> {
    let mut registers = Vec::new();
    for part in span.requests(device.max_registers) {
        registers.extend(line.read(device, part).await.map_err(|e| format!("{part} of unit {}: {e}", device.unit))?);
    }
    Ok(registers)
}
