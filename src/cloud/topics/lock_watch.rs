//! Watches for clients that lock gateways out of a topic on Pulsar. The embedded broker does not allow that.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::admin_error::ErrorClass;
use tidegate_pulsar::locked;

const CHECK_EVERY: Duration = Duration::from_secs(30);

/// The interval while a topic is locked. It is shorter, so that the operator soon sees whether the remedy has worked.
const RECHECK_EVERY: Duration = Duration::from_secs(5);

/// A sentence with the remedy for each locked topic. `None` until the first check has succeeded.
pub type LockedTopics = Option<Vec<String>>;

pub fn start(tasks: &Tasks, config: &CloudConfig) -> watch::Receiver<LockedTopics> {
    if config.cloud.is_worker() || config.is_embedded || !config.pulsar.has_admin() {
        return watch::channel(Some(Vec::new())).1;
    }
    let (topics, current) = watch::channel(None);
    let stopping = tasks.stopping().clone();
    let work = run(Arc::new(config.clone()), topics);
    tasks.spawn_contained("locked topics", async move {
        stopping.run_until_cancelled(work).await;
    });
    current
}

async fn run(config: Arc<CloudConfig>, topics: watch::Sender<LockedTopics>) {
    let mut interval = CHECK_EVERY;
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
                let before = topics.send_replace(Some(found.clone())).unwrap_or_default();
                for new_problem in found.iter().filter(|problem| !before.contains(problem)) {
                    tracing::error!("{new_problem}");
                }
                if found.is_empty() && !before.is_empty() {
                    tracing::info!("no topic is locked any more");
                }
                interval = if found.is_empty() { CHECK_EVERY } else { RECHECK_EVERY };
            }
            // The lanes report an outage.
            Ok(Err(e)) if e.class() != ErrorClass::Retry && log.should_log(&e.to_string()) => {
                tracing::warn!("cannot check whether a client has locked a lane: {e}");
            }
            _ => {}
        }
        tokio::time::sleep(interval).await;
    }
}
