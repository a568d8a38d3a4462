//! The control link: receives the gateway's inbox and device commands, and sends its reports. It uses the uplink's
//! settings, and shares its connections.
//!
//! The link has no durable state. The newest inbox message is read again on every connection, a command is redelivered
//! until it is acknowledged, and callers repeat a report until they get its receipt.

mod connections;
mod core;
mod metrics;
mod pending;
mod reserve;
mod run;
mod unpack;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use tidegate_common::net::RetrySchedule;
use tidegate_common::observe::status::{LinkStatus, Links};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::report::{GatewayReport, REPORT_BYTES_MAX};
use tidegate_pulsar::names::Shard;
use tidegate_pulsar::wire::{Address, Connector, LinkError, Multiplexer};

pub use metrics::ControlLinkMetrics;

/// Maximum size of a received message, both before and after decompression. Larger messages are rejected without being
/// buffered.
pub const MESSAGE_BYTES_MAX: usize = tidegate_fleet::artifact::MESSAGE_BYTES_MAX;

/// Maximum number of unacknowledged command messages. Flow control keeps the broker from sending more.
pub const COMMANDS_MAX: usize = 16;

/// Maximum number of reports waiting for a receipt. Further reports fail, and their callers retry them.
pub const REPORTS_MAX: usize = 16;

/// Time limit for Pulsar to confirm a report. A healthy broker needs milliseconds, or seconds with slow disks.
pub const RECEIPT_MAX: Duration = Duration::from_secs(15);

/// Maximum reconnect delay for the control connection, even if `uplink.retry_max` is higher.
///
/// This lets a corrected configuration reach the gateway.
const RETRY_MAX: Duration = Duration::from_secs(900);

/// Pulsar addresses, credentials and names that the control link connects with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Brokers or proxies of one cluster, tried in order. Never empty.
    pub addresses: Vec<Address>,
    /// Credentials, CA certificates and connect timeout.
    pub connector: Connector,
    /// The fingerprints of the trust bundle's CAs. Other ones make these other settings, which ends the connection.
    pub broker_cas: Vec<String>,
    pub tenant: String,
    pub gateway: String,
    pub shard: Shard,
    pub retry: RetrySchedule,
}

impl Settings {
    /// Returns whether `other` is equal apart from its ping and retry intervals.
    pub fn connects_like(&self, other: &Self) -> bool {
        let connector = Connector { keep_alive: self.connector.keep_alive, ..other.connector.clone() };
        *self == Self { connector, retry: self.retry, ..other.clone() }
    }

    /// Builds the connection settings for the Pulsar cluster at index `cluster` in the `[uplink]` section. Returns
    /// `None` if it has no address, and fails if a URL is invalid.
    pub fn of(config: &EdgeConfig, cluster: usize) -> Result<Option<Self>, LinkError> {
        let uplink = &config.uplink;
        let urls = uplink.clusters().into_iter().nth(cluster).map(|cluster| cluster.urls).unwrap_or_default();
        let addresses = urls.iter().map(|url| Address::parse(url)).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            addresses,
            connector: Connector::from(uplink),
            broker_cas: config.joined.as_ref().map(|joined| joined.broker_cas.clone()).unwrap_or_default(),
            tenant: uplink.tenant.clone(),
            gateway: config.gateway.id.clone(),
            shard: Shard(config.joined.as_ref().map_or(0, |joined| joined.shard)),
            retry: RetrySchedule::between(uplink.retry_min(), uplink.retry_max.min(RETRY_MAX)),
        }))
    }
}

/// A connection change or a message from the cloud, as reported by the control link.
///
/// A newer connection state or desired-state message replaces an older one that has not been received yet. `generation`
/// is the value most recently passed to [`Link::set`].
#[derive(Debug)]
pub enum LinkEvent {
    /// The gateway is connected to Pulsar, so it can receive its desired state and send status reports.
    Connected { generation: u64 },
    /// The connection was lost, or an attempt failed. Consecutive failures with the same reason are reported once.
    Disconnected {
        generation: u64,
        /// Human-readable cause and remedy.
        why: String,
        inbox: InboxState,
    },
    /// The newest message on the gateway's desired-state topic. It is delivered again whenever the inbox is reopened.
    Inbox {
        generation: u64,
        /// The Pulsar address from which the message was read.
        at: Address,
        /// The raw message, not yet verified.
        bytes: Bytes,
    },
    /// The gateway's desired-state topic has no messages at this Pulsar address.
    Empty { generation: u64, at: Address },
    /// A device command. It is redelivered on every connection until it is acknowledged.
    Command {
        /// The raw message, not yet verified.
        bytes: Bytes,
        ack: CommandAck,
    },
    /// A message was skipped because it is too large, corrupt or in an unsupported format.
    Unreadable {
        generation: u64,
        /// Machine-readable reason code.
        reason: &'static str,
        detail: String,
    },
}

/// The state of the inbox's reader while the link is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboxState {
    /// Only the reports have failed, for example because the server's disk is full.
    Open,
    /// The next reader may reach another cluster.
    Closed,
}

/// Handle for acknowledging a command. If it is dropped without calling [`CommandAck::done`], the command is
/// redelivered later.
pub struct CommandAck(Option<Box<dyn FnOnce(bool) + Send>>);

impl CommandAck {
    /// Creates a handle that calls `on_finish` exactly once: with `true` if acknowledged, with `false` if dropped.
    pub fn new(on_finish: impl FnOnce(bool) + Send + 'static) -> Self {
        Self(Some(Box::new(on_finish)))
    }

    /// Acknowledges the command to Pulsar. Call this once the command is in the journal.
    pub fn done(mut self) {
        self.finish(true);
    }

    fn finish(&mut self, done: bool) {
        if let Some(on_finish) = self.0.take() {
            on_finish(done);
        }
    }
}

impl Drop for CommandAck {
    fn drop(&mut self) {
        self.finish(false);
    }
}

impl std::fmt::Debug for CommandAck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CommandAck")
    }
}

/// Error from sending a report, which may or may not have been stored. Callers retry, and the cloud ignores duplicates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    #[error("no uplink is configured (uplink.pulsar)")]
    Off,
    #[error("the control link is down: {0}")]
    Down(String),
    #[error("{0}")]
    Rejected(String),
    #[error(
        "cannot send another status report: {REPORTS_MAX} reports are already waiting for a receipt from the broker"
    )]
    Busy,
    #[error("the report is {0} bytes, but the limit is {REPORT_BYTES_MAX}")]
    TooLarge(usize),
    #[error("the gateway has no key to sign the report with; run \"tidegate join\"")]
    Unsigned,
    #[error("the control link has stopped")]
    Stopped,
}

struct ReportRequest {
    bytes: Vec<u8>,
    answer: oneshot::Sender<Result<(), ReportError>>,
}

#[derive(Clone, Debug, Default)]
struct LinkTarget {
    settings: Option<Settings>,
    generation: u64,
    address_changes: u64,
}

/// Handle to the control link. Cheap to clone.
///
/// The link's task ends when all handles or the event receiver are dropped, or when its task group stops.
#[derive(Clone)]
pub struct Link {
    target: Arc<watch::Sender<LinkTarget>>,
    reports: mpsc::Sender<ReportRequest>,
    status: Status,
    key: Arc<OnceLock<SecretKey>>,
}

impl Link {
    /// Spawns the link's task. It does not connect until [`Link::set`] is called.
    pub fn start(
        tasks: &Tasks,
        multiplexer: Multiplexer,
        clock: Clock,
        metrics: ControlLinkMetrics,
    ) -> (Self, mpsc::Receiver<LinkEvent>) {
        let (desired, target) = watch::channel(LinkTarget::default());
        let (reports, report_rx) = mpsc::channel(REPORTS_MAX);
        // Capacity 1 keeps the next event ready. Later events wait in `Pending`, where newer ones replace older ones.
        let (events, event_rx) = mpsc::channel(1);
        let status = Status::default();
        let stop = tasks.stopping().clone();
        tasks.spawn(
            "control link",
            run::run(
                run::TaskChannels { target, reports: report_rx, events },
                multiplexer,
                status.clone(),
                clock,
                metrics,
                stop,
            ),
        );
        (Self { target: Arc::new(desired), reports, status, key: Arc::default() }, event_rx)
    }

    /// Connects the link with `settings`, or turns it off for `None`. Later events are tagged with `generation`, so
    /// that the caller can ignore stale ones.
    ///
    /// If the settings changed, the old connection is closed first. Otherwise it is kept, and reported as connected
    /// under the new generation.
    pub fn set(&self, settings: Option<Settings>, generation: u64) {
        self.target.send_modify(|desired| (desired.settings, desired.generation) = (settings, generation));
    }

    /// Switches to the next configured Pulsar address, if there is one. Call this when no configuration for this
    /// gateway was found at the current address.
    pub fn try_next_address(&self) {
        self.target.send_modify(|desired| desired.address_changes = desired.address_changes.wrapping_add(1));
    }

    pub fn has_signing_key(&self) -> bool {
        self.key.get().is_some()
    }

    /// Sets the key that signs reports. Only the first call has an effect.
    pub fn sign_with(&self, key: SecretKey) {
        let _ = self.key.set(key);
    }

    /// Reports the broker's denials to `links`, which renews the credentials. In a large fleet, a gateway that was
    /// revoked or moved loses only its inbox.
    pub fn report_denials_to(&self, links: Links) {
        let _ = self.status.links.set(links);
    }

    /// Sends `report` and waits up to [`RECEIPT_MAX`] for Pulsar's receipt. Fails immediately while the link is down.
    /// If the future is dropped, the report may still be sent.
    pub async fn report(&self, report: &GatewayReport) -> Result<(), ReportError> {
        let bytes = report.message(self.key.get());
        if bytes.len() > REPORT_BYTES_MAX {
            return Err(ReportError::TooLarge(bytes.len()));
        }
        let (answer, answered) = oneshot::channel();
        self.reports.try_send(ReportRequest { bytes, answer }).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => ReportError::Busy,
            mpsc::error::TrySendError::Closed(_) => ReportError::Stopped,
        })?;
        answered.await.unwrap_or(Err(ReportError::Stopped))
    }

    pub fn status(&self) -> LinkStatus {
        self.status.shown.lock().clone()
    }

    /// Returns the additional time that a wait needed on the link's last connection. It is zero on an ordinary link.
    pub fn slack(&self) -> Duration {
        *self.status.slack.lock()
    }
}

#[derive(Clone, Default)]
struct Status {
    shown: Arc<Mutex<LinkStatus>>,
    slack: Arc<Mutex<Duration>>,
    /// Where denials are reported.
    links: Arc<OnceLock<Links>>,
}

impl Status {
    fn update(&self, change: impl FnOnce(&mut LinkStatus)) {
        change(&mut self.shown.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_link_settings_connect_alike_if_only_pings_and_retries_differ() {
        let settings = |change: fn(&mut tidegate_config::edge::Uplink)| {
            let mut config = EdgeConfig::default();
            config.uplink.pulsar = vec!["pulsar://127.0.0.1:6650".to_owned()];
            change(&mut config.uplink);
            Settings::of(&config, 0).unwrap().unwrap()
        };
        let rarer = settings(|uplink| (uplink.keep_alive, uplink.retry_max) = (RETRY_MAX, RETRY_MAX));
        assert!(rarer.connects_like(&settings(|_| {})));
        assert!(!rarer.connects_like(&settings(|uplink| uplink.ca_file = Some("ca.pem".into()))));
    }

    #[test]
    fn control_link_timeouts_are_independent_of_uplink_settings() {
        let mut config = EdgeConfig::default();
        assert!(Settings::of(&config, 0).unwrap().is_none());
        config.uplink.pulsar = vec!["pulsar://127.0.0.1:6650".to_owned()];
        let hours = Duration::from_secs(3600);
        config.uplink.retry_max = hours;
        let settings = Settings::of(&config, 0).unwrap().unwrap();
        assert_eq!(settings.retry.max, RETRY_MAX);
        config.uplink.retry_max = Duration::from_millis(5);
        let settings = Settings::of(&config, 0).unwrap().unwrap();
        assert_eq!(settings.retry.max.as_millis(), 5);
    }
}
