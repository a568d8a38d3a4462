//! Takes part in the election of the leader.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::topics::Replica;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{LeaderElection, LeaderLease};

#[derive(Default)]
pub struct Election {
    problem: Mutex<Option<String>>,
}

impl Election {
    /// Competes for the leadership until `tasks` stops. The receiver has the lease that this process won last.
    pub fn start(self: Arc<Self>, tasks: &Tasks, replica: &Replica) -> watch::Receiver<Option<LeaderLease>> {
        let (leases, receiver) = watch::channel(None);
        let on_retry = {
            let election = self.clone();
            move |problem| election.set_problem(problem)
        };
        let on_elected = move |lease| {
            self.set_problem(None);
            leases.send_replace(Some(lease));
        };
        let election = LeaderElection::new(replica.cluster.clone(), names::leader_topic(&replica.tenant));
        tasks.spawn_contained("control leader election", election.run(tasks.stopping().clone(), on_elected, on_retry));
        receiver
    }

    /// Returns the reason why the last attempt has failed, other than that another process is the leader.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    fn set_problem(&self, problem: Option<String>) {
        *self.problem.lock() = problem;
    }
}
