//! Writes the records that replace tag secrets. `state::membership::generations` has the rules.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::topics::KeysTopic;
use tidegate_common::observe::log_throttle::LogThrottle;

/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// Replaces the tag secrets whenever the keys topic calls for it, as after a recovery or a restore, until `stop` is
/// canceled.
pub async fn run(keys: Arc<KeysTopic>, stop: CancellationToken) {
    let log = LogThrottle::default();
    let work = async {
        loop {
            // The reader calls `notify_one` for each record and once it has caught up. That call is remembered while
            // this task is not waiting, so the task misses no change, even before its first wait.
            keys.changed.notified().await;
            replace_if_due(&keys, &log).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn replace_if_due(keys: &KeysTopic, log: &LogThrottle) {
    while keys.require_read().is_ok() && keys.has_to_replace_tag_secrets() {
        match keys.begin_generation().await {
            Ok(()) => tracing::info!("replaced all tag secrets, because the join secret or token key is new"),
            Err(error) => {
                if log.should_log(&error.to_string()) {
                    tracing::warn!(%error, "cannot replace the tag secrets; retrying");
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
