//! The embedded broker: a single server for Pulsar's binary protocol and the part of its admin API that Tidegate
//! uses. See docs/reference/broker.md.
//!
//! ```text
//! listener ─┬─► connection ─► topic ─┬─► log       messages, in segment files
//!           └─► admin ──────► broker ┴─► catalog   everything else, in a journal
//! ```
//! A topic is a mutex around pure state (`producers`, `dedup`, `subscription`). Connections change it directly, and
//! the threads of a `pool` do its disk work. Responses go to a connection's queue (`peer`), so a topic never waits.
//!
//! Architecture invariants:
//! - Receipts, consumers and cursors see only synced entries.
//! - After an entry fails for lack of disk, no later entry of its producer is stored until the producer reopens.
//!   Otherwise the failed one would count as a duplicate.
//! - A segment is never written after a failed sync or a restart. The next segment's name says where it ends.
//! - The newest segment with a deduplication snapshot is never deleted.
//! - The catalog and the fleet's topics are kept twice, and nothing in them is confirmed before both copies are synced.

mod admin;
mod auth;
mod broker;
mod catalog;
mod connection;
mod cursor;
mod dedup;
mod entry;
mod frame;
mod listener;
mod log;
mod maintenance;
mod metrics;
mod name;
mod peer;
mod producers;
mod refusal;
mod roles;
mod store;
mod subscription;
#[cfg(test)]
mod tests;
mod topic;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

pub use auth::{TokenError, token};
pub use listener::SharedPort;
pub use store::GatewayObserver;

use broker::Broker;
use listener::Listeners;
use metrics::BrokerCollector;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{self, AppError, StopSignals, exit_result, setup, unavailable};
use tidegate_common::sys::service::Service;
use tidegate_common::sys::tasks::Tasks;
use topic::healing;

/// Time limit at shutdown for closing the connections, and again for finishing the disk work.
const STOP_MAX: Duration = Duration::from_secs(5);

/// The file in `broker.dir` with which `tidegate broker migrate` closes the broker. Events that it accepted afterward
/// would never reach the new cluster.
pub const MIGRATED_FILE: &str = "migrated";

/// The remedy for damage that no copy can heal.
const ACCEPT_LOSS: &str = "restore the server from its backup, or run \"tidegate backup repair --accept-loss\"";

/// The files of a running broker.
#[derive(Clone)]
pub struct BrokerFiles {
    broker: Arc<Broker>,
    runtime: Handle,
}

/// A broker that accepts connections until [`RunningBroker::stop`] is called.
pub struct RunningBroker {
    /// The bound address of `broker.listen`. It serves `pulsar://` and `http://`.
    pub address: SocketAddr,
    /// The bound address of `broker.tls_listen`. It serves `pulsar+ssl://` and `https://`.
    pub tls_address: Option<SocketAddr>,
    tasks: Tasks,
    broker: Arc<Broker>,
}

/// Opens `broker.dir` and starts the broker on the current runtime. Reads only `[broker]` and `pulsar.clusters`.
pub async fn start(config: &CloudConfig, clock: &Clock) -> Result<RunningBroker, AppError> {
    start_sharing(config, clock, None).await
}

/// Like [`start`], and passes the HTTP connections on `broker.tls_listen` that are not for the admin API to `shared`.
pub async fn start_sharing(
    config: &CloudConfig,
    clock: &Clock,
    shared: Option<SharedPort>,
) -> Result<RunningBroker, AppError> {
    if config.broker.dir.join(MIGRATED_FILE).exists() {
        return Err(setup(format!(
            "the broker in {} is closed, because its data moves to a Pulsar cluster; run \"tidegate broker migrate\" \
             again, which finishes the move and prints the new settings",
            config.broker.dir.display()
        )));
    }
    open(config, clock, shared).await
}

/// Like [`start`], for `tidegate broker migrate`, which only reads.
pub async fn start_even_if_migrated(config: &CloudConfig, clock: &Clock) -> Result<RunningBroker, AppError> {
    open(config, clock, None).await
}

async fn open(config: &CloudConfig, clock: &Clock, shared: Option<SharedPort>) -> Result<RunningBroker, AppError> {
    let listeners = Listeners::bind(&config.broker, clock)?;
    let (address, tls_address) = listeners.addresses();
    let settings = config.broker.clone();
    let clock = clock.clone();
    let cluster = config.pulsar.clusters.first().cloned().unwrap_or_default();
    let opening = spawn_blocking(move || Broker::open(settings, cluster, clock));
    let broker = Arc::new(opening.await.map_err(unavailable)??);
    let tasks = Tasks::new();
    listeners.serve(&broker, shared, &tasks)?;
    maintenance::start(&broker, &tasks);
    tracing::info!(%address, dir = %config.broker.dir.display(), "the embedded broker is listening");
    Ok(RunningBroker { address, tls_address, tasks, broker })
}

impl BrokerFiles {
    /// Reads and heals all files, and reports to the process's list of damage. Blocks.
    ///
    /// `pace` gets the bytes of each segment that was read. It may sleep, or end the check with `false`.
    pub fn check(&self, pace: &mut dyn FnMut(u64) -> bool) -> io::Result<()> {
        let mut result = self.runtime.block_on(self.broker.store.catalog.check());
        for topic in self.broker.topics("") {
            if let Err(refusal) = self.runtime.block_on(topic.load()) {
                result = Err(io::Error::other(refusal.message));
                continue;
            }
            for ledger in healing::ledgers(&topic, |_| true) {
                match healing::check_segment(&topic, ledger) {
                    Ok(bytes) if pace(bytes) => {}
                    Ok(_) => return result,
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }
}

impl RunningBroker {
    /// Must be called within the runtime.
    pub fn files(&self) -> BrokerFiles {
        BrokerFiles { broker: self.broker.clone(), runtime: Handle::current() }
    }

    /// Returns the broker's tasks, which stop if one of them fails. Pass them to `StopSignals::requested` and
    /// `exit_result`.
    pub fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        let collector = BrokerCollector { broker: self.broker.clone() };
        metrics.register(|registry| registry.register_collector(Box::new(collector)));
    }

    /// Tells `observer` from now on which gateways connect, and which lose their connection. Only the first call counts.
    pub fn observe_gateways(&self, observer: GatewayObserver) {
        self.broker.store.gateway_observer.get_or_init(|| observer);
    }

    /// Returns a function that says why the broker takes no events, if it is full.
    pub fn refusal(&self) -> impl Fn() -> Option<String> + Send + use<> {
        let store = self.broker.store.clone();
        move || store.space.refusal_of_lanes()
    }

    /// Closes all connections and saves the subscriptions' positions. Returns `false` if that took too long.
    pub async fn stop(&self) -> bool {
        let in_time = self.tasks.stop(STOP_MAX).await;
        tokio::time::timeout(STOP_MAX, self.broker.close()).await.is_ok() && in_time
    }
}

/// Runs only the broker, until shutdown is requested.
pub fn run(config: &CloudConfig) -> Result<(), AppError> {
    run::run(async {
        let signals = StopSignals::listen()?;
        let broker = start(config, &Clock::system()).await?;
        let status = format!("listening on {}", broker.address);
        signals.requested(&[broker.tasks()], Service::ready(broker.tasks(), move || status.clone())).await;
        let in_time = broker.stop().await;
        exit_result(&[broker.tasks()], in_time)
    })
}
