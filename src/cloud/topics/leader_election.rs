//! Elects a leader: the process that is the only producer of a topic, for as long as its connection lasts.
//!
//! All candidates use the same producer name, so the broker rejects a second one until the first one's
//! connection ends. That is immediate after `kill -9`. If the machine disappears, the broker's keep-alive detects it
//! within a minute.
//!
//! The election is the fence against a second control process. A paused leader may not know yet that it has lost, so
//! the rollout log also rejects its events once another has claimed a higher term.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::topic::{Cluster, TopicError};
use super::writer::{Access, open_producer};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::random;
use tidegate_pulsar::wire::connection::SILENCE_MAX;
use tidegate_pulsar::wire::{Connection, Frame};

/// Maximum delay between election attempts while another process is the leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Handle with which the elected process checks that it is still the leader.
#[derive(Clone, Debug)]
pub struct LeaderLease {
    lost: CancellationToken,
    last_received: Arc<Mutex<Instant>>,
}

impl LeaderLease {
    /// Returns whether this process can be sure that it is still the leader. Returns `false` if the broker has not
    /// responded recently, such as after a long process pause.
    pub fn is_certain(&self) -> bool {
        let last_received = *self.last_received.lock();
        !self.lost.is_cancelled() && last_received.elapsed() <= SILENCE_MAX
    }

    /// Returns a token that is canceled when leadership is lost.
    pub fn lost(&self) -> &CancellationToken {
        &self.lost
    }
}

/// Elects one leader among the cloud processes that share a Pulsar topic.
pub struct LeaderElection {
    cluster: Cluster,
    topic: String,
}

impl LeaderElection {
    pub fn new(cluster: Cluster, topic: String) -> Self {
        Self { cluster, topic }
    }

    /// Runs the election until `stop` is canceled. Calls `on_elected` on each win, and `on_retry` after each failed
    /// attempt or lost lease, with the error unless another process is the leader.
    pub async fn run(
        self,
        stop: CancellationToken,
        on_elected: impl Fn(LeaderLease) + Send,
        on_retry: impl Fn(Option<String>) + Send,
    ) {
        let mut backoff = Backoff::default();
        while !stop.is_cancelled() {
            let lost = stop.child_token();
            let ended = stop.run_until_cancelled(self.hold(&lost, &on_elected, &mut backoff)).await;
            lost.cancel();
            let wait = match ended {
                None => return,
                Some(Err(e)) if !e.is_taken() => {
                    on_retry(Some(e.to_string()));
                    backoff.after_failure(random::bits())
                }
                Some(_) => {
                    on_retry(None);
                    backoff.reset();
                    // Add jitter, so that processes do not all retry at the same time.
                    RETRY_INTERVAL / 2 + Duration::from_millis(random::bits() % 500)
                }
            };
            stop.run_until_cancelled(tokio::time::sleep(wait)).await;
        }
    }

    async fn hold(
        &self,
        lost: &CancellationToken,
        on_elected: &(impl Fn(LeaderLease) + Send),
        backoff: &mut Backoff,
    ) -> Result<(), TopicError> {
        let mut connection = open_producer(&self.cluster, &self.topic, Access::Sole).await?.connection;
        let received = |connection: &Connection| Instant::from_std(connection.last_received());
        let last_received = Arc::new(Mutex::new(received(&connection)));
        backoff.reset();
        on_elected(LeaderLease { lost: lost.clone(), last_received: last_received.clone() });
        loop {
            let frame = connection.next().await?;
            *last_received.lock() = received(&connection);
            if let Some(Frame::Command(command)) = frame
                && command.close_producer.is_some()
            {
                return Err(TopicError::Closed { topic: self.topic.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use tidegate_cloud_config::CloudConfig;

    #[tokio::test(start_paused = true)]
    async fn leader_election_backs_off_from_unreachable_broker() {
        let mut pulsar = CloudConfig::default().pulsar;
        pulsar.service = "pulsar://127.0.0.1:1".to_owned();
        let election = LeaderElection::new(Cluster::of(&pulsar).unwrap(), "lead".to_owned());
        let attempts = AtomicUsize::new(0);
        let on_retry = |error: Option<String>| {
            assert!(error.is_some());
            attempts.fetch_add(1, Ordering::Relaxed);
        };
        let running = election.run(CancellationToken::new(), |_| unreachable!(), on_retry);
        assert!(tokio::time::timeout(Duration::from_secs(600), running).await.is_err());
        let attempts = attempts.load(Ordering::Relaxed);
        assert!((10..150).contains(&attempts), "{attempts} times in ten minutes");
    }
}
