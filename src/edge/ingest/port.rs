//! The tasks of one listener, which can be closed while the gateway runs.

use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use tidegate_common::sys::tasks::Tasks;

/// Time limit for the task that accepts connections to end, which frees the address. It pauses for at most a second.
const CLOSE_MAX: Duration = Duration::from_secs(10);

/// The running side of a listener. Cheap to clone.
#[derive(Clone)]
pub struct Port {
    /// Owns the socket. Connections run in the parent group, so they can outlive it.
    pub(super) tasks: Tasks,
    /// Unlike the token of `tasks`, this one is not canceled at shutdown, when requests in flight may finish.
    closed: CancellationToken,
}

impl Port {
    /// Returns a port that accepts connections until it is closed, or `tasks` stops.
    pub fn new(tasks: &Tasks) -> Self {
        Self { tasks: tasks.child(), closed: CancellationToken::new() }
    }

    pub(super) async fn close(&self) {
        self.closed.cancel();
        self.tasks.stop(CLOSE_MAX).await;
    }

    /// Returns a future that completes when `peer` may no longer authenticate, because the port is closed.
    ///
    /// The next `[identity]` may admit everyone, because it is meant for this machine alone. A client from another
    /// machine must not reach it over an old connection. For a client on this machine, the future never completes.
    pub(super) fn closed_for(&self, peer: SocketAddr) -> impl Future<Output = ()> + Send + use<> {
        // Use a child token, because with the shared token every connection would take the same lock.
        let closed = if peer.ip().to_canonical().is_loopback() { None } else { Some(self.closed.child_token()) };
        async move {
            match closed {
                Some(closed) => closed.cancelled().await,
                None => std::future::pending().await,
            }
        }
    }
}
