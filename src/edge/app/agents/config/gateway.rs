//! The config agent's interface to the running gateway. `RunningEdge` is the production implementation.

use std::error::Error;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use super::device_access::DeviceAccess;
use tidegate_analytics::alerts::Alerts;
use tidegate_analytics::inference::NotScoringError;
use tidegate_analytics::summaries::Summaries;
use tidegate_common::event::Event;
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::logs::archive::Archive;
use tidegate_common::observe::status::Links;
use tidegate_config::edge::Downlink;
use tidegate_config::modbus::Span;
use tidegate_config::{Changes, EdgeConfig};
use tidegate_downlink::trial::Input;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::request::RunRange;
use tidegate_fleet::report::{LaneBacklog, LaneProgress};
use tidegate_identity::Authenticator;
use tidegate_ingest::traffic::TrafficSources;
use tidegate_uplink::{AddressAllowlist, LinkUser};

pub const PROBE_TYPE: &str = "tidegate.probe";

/// A check of the Modbus devices, bridges and models that a document switches on.
pub type FeatureCheck = Box<dyn Fn() -> Result<FeatureState, FeatureError> + Send>;

/// The state of features that have not failed. The one that waits for the most comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FeatureState {
    /// The first poll of a new device, or the first attempt of a new bridge, has not ended.
    AwaitingAnswer,
    /// No event has shown yet whether a model scores.
    AwaitingEvent,
    Working,
}

/// A read of Modbus registers in flight.
pub type ModbusRead = BoxFuture<'static, Result<Vec<u16>, Box<dyn Error + Send + Sync>>>;

/// A feature that a document switches on, and that does not work.
#[derive(Debug, thiserror::Error)]
pub enum FeatureError {
    #[error("modbus {name}: {}", problem.as_deref().unwrap_or("no reply yet"))]
    Modbus { name: String, problem: Option<String> },
    #[error("bridge {name}: {}", problem.as_deref().unwrap_or("not connected yet"))]
    Bridge { name: String, problem: Option<String> },
    #[error("model {name}: {error}")]
    Model { name: String, error: NotScoringError },
}

/// A running gateway that can be reconfigured without a restart.
pub trait Reconfigurable: Send + Sync + 'static {
    /// The receipt counts of the lanes at one moment. Later receipts show that a configuration delivers events.
    type ReceiptMarks: Send + Sync;

    /// The reason why a configuration cannot be applied.
    type Error: Error + Send + Sync + 'static;

    /// The failure of the operator's health command.
    type HealthError: Error + Send + 'static;

    /// Checks that a valid `config` can also be applied on this machine. May block while reading the files that it
    /// refers to.
    fn check(config: &EdgeConfig) -> Result<(), Self::Error>;

    /// Returns the configuration on trial with the settings that are held back, or else the running one.
    fn desired_config(&self) -> &EdgeConfig;

    /// Returns the random ID of the outbox. It changes if the data directory is wiped.
    fn incarnation(&self) -> &str;

    fn backlog(&self) -> Vec<LaneBacklog>;

    /// Returns the runs, the confirmed position and the losses of each lane.
    fn progress(&self) -> Vec<LaneProgress>;

    /// Returns the index of the active Pulsar cluster in the cluster list of `config`.
    ///
    /// Returns 0, the primary cluster, if that list differs from the one in use.
    fn cluster_of(&self, _config: &EdgeConfig) -> usize {
        0
    }

    /// Returns a receiver that changes when events fail over to another cluster.
    fn cluster(&self) -> Option<watch::Receiver<usize>> {
        None
    }

    /// Returns the status of the lanes' links to Pulsar.
    fn links(&self) -> Links {
        Links::default()
    }

    /// Returns the counter for the connections of `user`, with the data limit that applies to it.
    fn counter(&self, _user: LinkUser) -> ByteCounter {
        ByteCounter::default()
    }

    /// Switches the running gateway to the configuration `new`, except for keys that need a restart.
    ///
    /// The uplink connects only to the `allowed` addresses. If this call fails, the next call applies every key again.
    fn apply(
        &mut self,
        new: EdgeConfig,
        allowed: AddressAllowlist,
    ) -> impl Future<Output = Result<Changes, Self::Error>> + Send;

    /// Applies `new` provisionally, so that it can be tested. Changes that could lose events on a revert wait for
    /// [`Self::switch_uplink`] or [`Self::commit`].
    fn apply_provisionally(&mut self, new: EdgeConfig) -> impl Future<Output = Result<Changes, Self::Error>> + Send;

    /// Switches event delivery to the Pulsar settings on trial, using only the verified broker addresses in
    /// `allowed`.
    fn switch_uplink(&mut self, allowed: AddressAllowlist) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Restricts event delivery to the broker addresses in `allowed`, without changing the configuration.
    fn set_allowlist(&mut self, allowed: AddressAllowlist) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Starts to deliver the lanes that the outbox has opened by itself.
    fn deliver_new_lanes(&mut self) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Makes the tested configuration final by applying the settings that [`Self::apply_provisionally`] held back.
    fn commit(&mut self) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns the current Pulsar receipt counts, as a baseline for detecting new deliveries.
    ///
    /// During a trial, `committed` is the last good one.
    fn receipt_marks(&self, committed: Option<&EdgeConfig>) -> Self::ReceiptMarks;

    /// Checks that events reach Pulsar by waiting for new receipts.
    ///
    /// Each lane under test needs a receipt beyond the baseline `from`. The result is reported through `probe`.
    /// Dropping the future cancels the check.
    fn probe(&self, from: &Self::ReceiptMarks, probe: ProbeRequest) -> impl Future<Output = ()> + Send + 'static;

    fn device_access(&self) -> DeviceAccess;

    /// Returns the check of what the configuration on trial adds to `committed`. The models in `coming` are still being
    /// downloaded, and get a trial of their own.
    fn check_features(&self, _committed: &EdgeConfig, _coming: &[ModelName]) -> FeatureCheck {
        Box::new(|| Ok(FeatureState::Working))
    }

    /// Returns the authenticator, which holds the device lists from the cloud.
    fn authenticator(&self) -> Option<Authenticator> {
        None
    }

    /// Forgets that a removed device is behind a hub.
    fn forget_hub_device(&self, _device: &str) {}

    /// Returns `None` if this gateway applies no alert rules.
    fn alerts(&self) -> Option<&Alerts> {
        None
    }

    /// Returns `None` if this gateway makes no summaries.
    fn summaries(&self) -> Option<&Summaries> {
        None
    }

    /// Reads addresses of a configured Modbus device, between its polls. Returns `None` if this gateway cannot poll.
    fn read_modbus(&self, _device: &str, _unit: Option<u8>, _span: Span) -> Option<ModbusRead> {
        None
    }

    /// Returns `None` if this gateway has no devices to listen to.
    fn traffic(&self) -> Option<TrafficSources> {
        None
    }

    /// Sends those delivered events of `lane` again that are in `ranges` and still on disk.
    fn resend(&self, _lane: String, _ranges: Vec<RunRange>) {}

    fn log(&self) -> Archive {
        Archive::default()
    }

    /// Runs the operator's health command (`downlink.health_command`).
    fn health(&self, local: &Downlink) -> impl Future<Output = Result<(), Self::HealthError>> + Send + 'static;
}

/// A request to prove that events reach Pulsar, with the channel for the result.
pub struct ProbeRequest {
    pub(super) number: u64,
    /// Test event to send if no real events are waiting, so that Pulsar has something to confirm.
    pub event: Event,
    pub(super) results: mpsc::Sender<Input>,
}

impl ProbeRequest {
    pub async fn acknowledged(self) {
        let _ = self.results.send(Input::ProbeAcknowledged { probe: self.number }).await;
    }

    /// Records why Pulsar has not confirmed an event yet. The reason is reported if the trial times out.
    pub async fn report_delay(&self, detail: String) {
        let _ = self.results.send(Input::ProbeRefused { probe: self.number, detail }).await;
    }
}
