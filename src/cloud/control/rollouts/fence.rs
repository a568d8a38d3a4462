//! Keeps out a second control process that has another data directory, and so other events, history and silences.
//!
//! The control process *holds the fence* while it wins the election in the broker. A process that finds the fence taken
//! cannot tell a rival from the connection of a machine that has lost its power. So it waits until the broker must have
//! dropped such a connection, and only then gives up. It waits before it starts anything, and restarts for that if needed.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, LeaderElection, LeaderLease, TopicError};

/// Pulsar drops a silent connection after at most twice its `keepAliveIntervalSeconds`, which is 30 by default.
const TAKEN_S_MAX: i64 = 90;

/// Time after which a process starts without the broker's answer, because it must report a broker that hangs.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(15);

/// Number of failed attempts in a row after which a fence that was taken counts as unknown.
const FAILURES_MAX: u32 = 5;

/// Time for which a process that has lost the fence goes on, because the broker may still have its last connection.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);

const TAKEN: &str = "another control process is connected to the broker, or has just lost its machine";

/// Cheap to clone. The default takes no part in the election, like a worker.
#[derive(Clone, Default)]
pub struct Fence {
    state: watch::Sender<FenceState>,
    leases: watch::Sender<Option<LeaderLease>>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "another control process, with another data directory, has been running this fleet for the last {TAKEN_S_MAX} s; \
     stop that one first, or set cloud.role = \"worker\" here"
)]
pub struct FencedError;

#[derive(Default, PartialEq, Eq)]
enum FenceState {
    #[default]
    Passed,
    Asking,
    /// The broker cannot decide, for this reason. The process runs meanwhile, but drives no rollout.
    Unknown(String),
    /// `since_ms` is a running time.
    Taken {
        since_ms: i64,
        failures: u32,
    },
    Refused,
}

impl Fence {
    /// Holds the fence until `tasks` stops. Fails `tasks` if another process keeps it.
    pub fn start(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Result<Self, TopicError> {
        let fence = Self::default();
        if !config.cloud.is_worker() {
            fence.state.send_replace(FenceState::Asking);
            let election = LeaderElection::new(Cluster::of_fleet(config)?, names::leader_topic(&config.pulsar.tenant));
            tasks.spawn("fence", fence.clone().hold(election, clock.clone(), tasks.stopping().child_token()));
        }
        Ok(fence)
    }

    /// Waits while the broker says that another process holds the fence.
    pub async fn wait_for_turn(&self) -> Result<(), FencedError> {
        let mut changes = self.state.subscribe();
        // No wait for the channel can fail, because `self` has the sender.
        let _ = timeout(ANSWER_WAIT_MAX, changes.wait_for(|state| *state != FenceState::Asking)).await;
        let _ = changes.wait_for(|state| !state.is_taken()).await;
        self.check_not_refused()
    }

    /// Waits until a running process has to restart, because another one holds the fence.
    pub async fn lost(&self) {
        let mut changes = self.state.subscribe();
        loop {
            let _ = changes.wait_for(FenceState::is_taken).await;
            let has_held = self.leases.borrow().is_some();
            if !has_held || timeout(RECONNECT_GRACE, changes.wait_for(|state| !state.is_taken())).await.is_err() {
                tracing::warn!("restarting, so that nothing is stored or sent beside the other control process");
                return;
            }
        }
    }

    /// The receiver has the lease that this process won last.
    pub(crate) fn leases(&self) -> watch::Receiver<Option<LeaderLease>> {
        self.leases.subscribe()
    }

    /// Returns the reason why this process does not hold the fence.
    pub(crate) fn problem(&self) -> Option<String> {
        match &*self.state.borrow() {
            FenceState::Passed | FenceState::Asking => None,
            FenceState::Unknown(reason) => Some(reason.clone()),
            FenceState::Taken { .. } | FenceState::Refused => Some(TAKEN.to_owned()),
        }
    }

    async fn hold(self, election: LeaderElection, clock: Clock, stop: CancellationToken) -> Result<(), FencedError> {
        let on_elected = |lease: LeaderLease| {
            self.state.send_replace(FenceState::Passed);
            self.leases.send_replace(Some(lease));
        };
        let on_retry = |problem: Option<String>| {
            self.state.send_modify(|state| match problem {
                Some(reason) => state.record_failure(reason),
                None => state.record_taken(clock.running_ms()),
            });
            if self.check_not_refused().is_err() {
                stop.cancel();
            }
        };
        election.run(stop.clone(), on_elected, on_retry).await;
        self.check_not_refused()
    }

    fn check_not_refused(&self) -> Result<(), FencedError> {
        if *self.state.borrow() == FenceState::Refused { Err(FencedError) } else { Ok(()) }
    }
}

impl FenceState {
    fn is_taken(&self) -> bool {
        matches!(self, Self::Taken { .. })
    }

    fn record_failure(&mut self, reason: String) {
        match self {
            Self::Taken { failures, .. } if *failures < FAILURES_MAX => *failures += 1,
            _ => *self = Self::Unknown(reason),
        }
    }

    fn record_taken(&mut self, now_ms: i64) {
        match *self {
            Self::Taken { since_ms, .. } if now_ms - since_ms >= TAKEN_S_MAX * 1000 => *self = Self::Refused,
            Self::Taken { since_ms, .. } => *self = Self::Taken { since_ms, failures: 0 },
            Self::Refused => {}
            Self::Passed | Self::Asking | Self::Unknown(_) => {
                tracing::warn!(limit_s = TAKEN_S_MAX, "{TAKEN}; this one waits for it to go, and otherwise exits");
                *self = Self::Taken { since_ms: now_ms, failures: 0 };
            }
        }
    }
}
