//! Subscribes to an existing MQTT broker and ingests its messages like those of local clients.
//!
//! ```text
//! remote broker ─► connection (codec) ─► run ─► store ─► outbox (fdatasync)
//!        ▲                               │ window [pure]: duplicates, order of acknowledgments
//!        └──── PUBACK, PUBREC ───────────┴──── done ◄──┘
//! ```
//! The session on the remote broker is persistent, and a message is acknowledged only once it is on the local disk.
//! Delivery is therefore at least once. After a `kill -9` or a lost acknowledgment, the broker redelivers every message
//! whose acknowledgment it has not seen, even if it was stored. Within one process, redeliveries are recognized for
//! messages that were never acknowledged and for all QoS 2 messages. QoS 0 is best effort.
//!
//! mosquitto 2.0.11, as seen in its log, sends 20 more messages (`max_inflight_messages`) for each PUBACK and PUBREC.
//! It does so however many are unacknowledged, even beyond the Receive Maximum of MQTT 5.0. After a clean restart, it
//! resends all but the first 20 QoS 2 messages although it had received their PUBREC. Under load, thousands of messages
//! may therefore arrive twice after a kill.
//!
//! While nothing can be stored, the bridge acknowledges nothing and accepts at most `in_flight` messages. The remote
//! broker queues the rest up to its own limit (mosquitto: `max_queued_messages`, 1000 by default).
//!
//! Once that many packets, including QoS 0, are waiting for a client that does not read, mosquitto discards further
//! packets of any type. It treats discarded QoS 1 and 2 messages as sent: they arrive only on the next connection and
//! block other messages until then (`packet__queue` in Debian's 2.0.11 and from 2.0.16 on; mosquitto issue 3542). The
//! bridge therefore reads ahead. If that is not enough, it reconnects when traffic is idle, or after 30 seconds.
//!
//! A slow network has the same effect. Pings detect it, because the response arrives behind the whole backlog or is
//! discarded too. (Observed: after a few seconds of QoS 0 traffic above the network's capacity, no more QoS 1 messages
//! arrived.) Messages that never enter mosquitto's queue are lost permanently, which `packet_id_gaps` detects.

mod codec;
mod connection;
mod error;
mod filters;
mod loop_detection;
mod options;
mod packet_id_gaps;
mod run;
mod status;
mod store;
mod subscriptions;
mod window;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;

use crate::mqtt::event_forwarder::EventForwarder;
use crate::mqtt::local_publisher::LocalPublisher;
use tidegate_common::net::ProxyRule;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Bridge;

pub use error::BridgeError;
use status::AllBridgeMetrics;
pub use status::{BridgeStatus, BridgeStatuses};

/// Subdirectory of the data directory in which each MQTT bridge saves the list of topics that it has subscribed to.
const DIR: &str = "bridges";

/// Maximum time that a stopping bridge waits for its received messages to be stored.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts and stops MQTT bridges to match the configuration.
///
/// On shutdown, each bridge tries to store and acknowledge the messages that it has already received.
pub struct BridgeManager {
    upstream: EventForwarder,
    local: LocalPublisher,
    clock: Clock,
    metrics: AllBridgeMetrics,
    statuses: BridgeStatuses,
    running: Vec<(Bridge, Tasks)>,
    /// The rule that the running bridges were started with.
    proxy: ProxyRule,
}

impl BridgeManager {
    /// Creates a manager without bridges. `local` publishes to local subscribers for bridges with `local = true`.
    pub fn new(upstream: EventForwarder, local: LocalPublisher, clock: Clock, metrics: &Metrics) -> Self {
        let metrics = AllBridgeMetrics::new(metrics);
        Self {
            upstream,
            local,
            clock,
            metrics,
            statuses: BridgeStatuses::default(),
            running: Vec::new(),
            proxy: ProxyRule::default(),
        }
    }

    /// Returns a handle to the status of all bridges, for the status page.
    pub fn statuses(&self) -> BridgeStatuses {
        self.statuses.clone()
    }

    /// Stops removed and changed bridges, then starts new ones. Unchanged bridges keep running.
    ///
    /// A bridge without topics connects, but takes no message.
    ///
    /// If the future is dropped before it completes, call this method again.
    pub async fn configure(&mut self, tasks: &Tasks, config: &EdgeConfig) {
        let proxy = std::mem::replace(&mut self.proxy, config.uplink.proxy_rule());
        let is_kept = |(bridge, _): &(Bridge, Tasks)| proxy == self.proxy && config.bridges.contains(bridge);
        let (keep, stop): (Vec<_>, Vec<_>) = std::mem::take(&mut self.running).into_iter().partition(is_kept);
        self.running = keep;
        stop.iter().for_each(|(bridge, _)| self.metrics.remove(&bridge.name));
        let ended = join_all(stop.iter().map(|(_, tasks)| tasks.stop(STOP_TIMEOUT))).await;
        for ((bridge, _), ended) in stop.iter().zip(ended) {
            if !ended {
                tracing::warn!(
                    bridge = bridge.name,
                    "the MQTT bridge did not stop within {STOP_TIMEOUT:?}; it will not acknowledge any more messages"
                );
            }
            self.statuses.remove(&bridge.name);
        }
        for bridge in &config.bridges {
            if !self.running.iter().any(|(running, _)| running == bridge) {
                let part = tasks.child();
                self.start(&part, bridge, config);
                self.running.push((bridge.clone(), part));
            }
        }
    }

    fn start(&self, tasks: &Tasks, bridge: &Bridge, config: &EdgeConfig) {
        let report =
            status::BridgeReporter::new(&bridge.name, self.statuses.clone(), self.clock.clone(), &self.metrics);
        if !bridge.topics.is_empty() {
            let subscription = format!("{} at {}", bridge.topics.join(", "), bridge.url);
            self.statuses.update(&bridge.name, |status| status.subscription = Some(subscription));
        }
        // Neither channel can overflow, because `run` limits unstored messages to `in_flight`.
        let capacity = usize::from(bridge.in_flight);
        let (jobs, queue) = mpsc::channel(capacity);
        let (done, stored) = mpsc::channel(capacity);
        let store = store::BridgeWriter {
            upstream: self.upstream.clone(),
            origin: self.upstream.origin("", &bridge.name).trusted(),
            replays: self.upstream.last_values().of_bridge(&bridge.name),
            local: bridge.local.then(|| self.local.clone()),
            gateway: config.gateway.id.clone(),
            report: report.clone(),
            jobs: queue,
            in_flight: capacity,
            done,
            stopping: tasks.stopping().clone(),
        };
        tasks.spawn("bridge store", store.run());
        tasks.spawn("bridge", run::run(setup(bridge, config, report, tasks), jobs, stored));
    }
}

fn setup(bridge: &Bridge, config: &EdgeConfig, report: status::BridgeReporter, tasks: &Tasks) -> run::BridgeContext {
    let gateway = &config.gateway.id;
    let client_id = options::client_id(bridge, gateway);
    let dir = config.gateway.data_dir.join(DIR);
    run::BridgeContext {
        subscriptions: Arc::new(subscriptions::SubscriptionRecord::new(
            &dir,
            &bridge.name,
            &client_id,
            &bridge.url,
            bridge.qos,
        )),
        bridge: Arc::new(bridge.clone()),
        gateway: gateway.clone(),
        proxy: config.uplink.proxy_rule(),
        report,
        stopping: tasks.stopping().clone(),
    }
}
