//! Starts the cloud mode, and shuts it down in an order that loses no events.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::StartError;
use super::lane_monitor::{LaneMonitor, LaneStatus};
use tidegate_common::listen::BoundListener;
use tidegate_common::observe::limit::Side;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::refusals;
use tidegate_common::observe::spans::{self, Collector};
use tidegate_common::security::tls;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::machine;
use tidegate_common::sys::run::{AppError, setup, unavailable};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_config::cloud::Trace;

/// Time limit at shutdown for committing and acknowledging the events in memory.
const STOP_CLOUD_MAX: Duration = Duration::from_secs(15);

/// Time limit at shutdown for exporting the remaining spans.
const STOP_SPANS_MAX: Duration = Duration::from_secs(2);

impl From<StartError> for AppError {
    fn from(e: StartError) -> Self {
        match e {
            // The directory's disk may be mounted after this process starts.
            StartError::Directory { .. } => unavailable(e),
            _ => setup(e),
        }
    }
}

/// The cloud side, from its start until [`RunningCloud::stop`].
pub struct RunningCloud {
    /// The address of the API and the console.
    pub http: SocketAddr,
    pub tasks: Tasks,
    spans: Tasks,
    monitors: Arc<[LaneMonitor]>,
}

impl RunningCloud {
    /// Starts the cloud side, which is ready once the API listens. It does not wait for Pulsar: an outage shows in the
    /// status line and is no reason for a restart.
    pub fn start(config: &CloudConfig, listener: BoundListener) -> Result<Self, AppError> {
        let (tasks, spans) = (Tasks::new(), Tasks::new());
        let (http, clock) = (listener.local_addr(), Clock::system());
        let metrics = Metrics::of_process(&clock);
        spans::start(&spans, collector(config, http.port()), &clock, &metrics);
        let monitors = super::start(&tasks, config, listener, clock, &metrics)?;
        refusals::start(&tasks, Side::Cloud, &config.models.dir, &metrics);
        tracing::info!(pulsar = config.pulsar.service, %http, version = env!("CARGO_PKG_VERSION"), "cloud started");
        Ok(Self { http, tasks, spans, monitors })
    }

    /// Returns a function that formats the current status for the service manager.
    pub fn status_line(&self) -> impl Fn() -> String + Send + use<> {
        let monitors = self.monitors.clone();
        move || status_line(&monitors)
    }

    /// Stores and acknowledges the events in memory, then stops. Returns `false` if that took too long.
    pub async fn stop(&self) -> bool {
        let in_time = self.tasks.stop(STOP_CLOUD_MAX).await;
        self.spans.stop(STOP_SPANS_MAX).await;
        in_time
    }
}

/// Returns the settings for exporting traces. The process is identified by host and API `port`, like a Prometheus
/// target.
fn collector(config: &CloudConfig, port: u16) -> Collector {
    let Trace { otlp, token_file, ca_file } = config.trace.clone();
    let instance = format!("{}:{port}", machine::name().unwrap_or_default());
    let trust = move || tls::web(ca_file.as_deref()).map_err(|e| format!("{e}; check trace.ca_file"));
    Collector { url: otlp, token_file, load_tls: Box::new(trust), sample: 0.0, mode: "cloud", instance }
}

/// Returns a one-line status for the service manager.
fn status_line(monitors: &[LaneMonitor]) -> String {
    let lanes: Vec<LaneStatus> = monitors.iter().map(LaneMonitor::status).collect();
    match lanes.iter().find(|lane| !lane.ready) {
        None => {
            let names: BTreeSet<&str> = lanes.iter().map(|lane| lane.lane.as_str()).collect();
            format!("consuming {} lanes", names.len())
        }
        Some(lane) => {
            let why = lane.problems.values().next().map_or("connecting", |problem| problem.text.as_str());
            format!("not storing lane {} in {}: {why}", lane.lane, lane.sink)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloud_processes_are_told_apart_by_host_and_port() {
        let host = machine::name().unwrap();
        assert!(!host.is_empty());
        let instance = |port| collector(&CloudConfig::default(), port).instance;
        assert_eq!([instance(8900), instance(8901)], [format!("{host}:8900"), format!("{host}:8901")]);
    }
}
