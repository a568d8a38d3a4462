//! Watches for clients that lock gateways out of a topic on Pulsar. The embedded broker does not allow that.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use tidegate_api::status::Failure;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::admin_error::ErrorClass;
use tidegate_pulsar::locked;

const CHECK_EVERY: Duration = Duration::from_secs(30);

/// The interval while a topic is locked. It is shorter, so that the operator soon sees whether the remedy has worked.
const RECHECK_EVERY: Duration = Duration::from_secs(5);

/// Starts the checks, and returns the current problems with their remedies.
pub fn start(tasks: &Tasks, config: &CloudConfig, clock: Clock, metrics: &Metrics) -> watch::Receiver<Vec<Failure>> {
    let (problems, current) = watch::channel(Vec::new());
    let count = Gauge::default();
    let help = "Topics and partitions that a client has locked with an exclusive producer";
    metrics.register(|r| r.register("cloud_locked_topics", help, count.clone()));
    if !config.cloud.is_worker() && !config.is_embedded && config.pulsar.has_admin() {
        let stopping = tasks.stopping().clone();
        let work = run(Arc::new(config.clone()), problems, count, clock);
        tasks.spawn_contained("locked topics", async move {
            stopping.run_until_cancelled(work).await;
        });
    }
    current
}

async fn run(config: Arc<CloudConfig>, problems: watch::Sender<Vec<Failure>>, count: Gauge, clock: Clock) {
    let log = LogThrottle::default();
    loop {
        let config = config.clone();
        let checking = spawn_blocking(move || {
            let pulsar = &config.pulsar;
            locked::find(&pulsar.admin_client()?, &pulsar.tenant, &config.lane_names())
        });
        match checking.await {
            Ok(Ok(locked)) => {
                let found: Vec<String> = locked.iter().map(ToString::to_string).collect();
                let found = Failure::with_times(found, &problems.borrow(), clock.unix_ms());
                let before = problems.send_replace(found.clone());
                for new_problem in found.iter().filter(|problem| !before.contains(problem)) {
                    tracing::error!("{}", new_problem.text);
                }
                if found.is_empty() && !before.is_empty() {
                    tracing::info!("no topic is locked any more");
                }
                count.set(found.len() as i64);
            }
            // The lanes report an outage.
            Ok(Err(e)) if e.class() != ErrorClass::Retry && log.should_log(&e.to_string()) => {
                tracing::warn!("cannot check whether a client has locked a lane: {e}");
            }
            _ => {}
        }
        tokio::time::sleep(if count.get() > 0 { RECHECK_EVERY } else { CHECK_EVERY }).await;
    }
}
