//! Asks the kernel how a connection is getting on, so that a wait ends when progress ends and not at a fixed time.

use std::sync::Weak;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::TcpStream;

use super::{Grace, tcp_info};

/// How long sent data may stay unacknowledged on an ordinary link before the kernel closes the connection
/// (`TCP_USER_TIMEOUT`). This detects a half-open connection while data is in flight, but keeps a slow one.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);

/// Time for which a backlog counts as present after it was seen. A wait that it extends looks again after this time.
const BACKLOG_VALID_FOR: Duration = Duration::from_secs(1);

/// The most slack for a client that has not authenticated, because it can fake a long round trip.
const STRANGER_SLACK_MAX: Duration = Duration::from_secs(50);

/// Tells the users of a connection how slow its link is. It does not keep the connection open.
///
/// The default stands for a link without any delay.
#[derive(Clone, Debug, Default)]
pub struct Progress(pub(super) Weak<Mutex<Socket>>);

/// A wait has exceeded its limit, although the link has had its [`Grace`].
#[derive(Debug, thiserror::Error)]
#[error("no answer within {} ms", .0.as_millis())]
pub struct TimeoutError(pub Duration);

/// An outgoing connection, and what is known about its link.
#[derive(Debug)]
pub(super) struct Socket {
    pub stream: TcpStream,
    grace: Grace,
    unacknowledged_max: Duration,
}

impl Progress {
    /// Returns the time that the link needs now. A closed connection gets none.
    pub fn grace(&self) -> Grace {
        let Some(socket) = self.0.upgrade() else { return Grace::default() };
        let mut socket = socket.lock();
        socket.observe();
        socket.grace
    }

    /// Waits for `future` for `limit`, and for as much longer as the link needs.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Result<F::Output, TimeoutError> {
        let mut future = std::pin::pin!(future);
        let due = tokio::time::Instant::now() + limit;
        let mut deadline = due;
        loop {
            if let Ok(output) = tokio::time::timeout_at(deadline, &mut future).await {
                return Ok(output);
            }
            let extended = self.grace().extend(due.into_std()).into();
            if extended <= deadline {
                return Err(TimeoutError(limit));
            }
            deadline = extended;
        }
    }
}

impl Socket {
    pub fn new(stream: TcpStream) -> Self {
        // Socket options are optimizations here, so errors are ignored.
        let _ = stream.set_nodelay(true);
        let socket = Self { stream, grace: Grace::default(), unacknowledged_max: UNACKNOWLEDGED_MAX };
        socket.set_user_timeout();
        socket
    }

    /// Reads the kernel's counters, and adapts the grace and the kernel's own time limit to them.
    pub fn observe(&mut self) -> libc::tcp_info {
        let info = tcp_info::read(&self.stream);
        // Without a packet in flight, it is the peer that takes no more bytes, and not the link.
        if info.tcpi_notsent_bytes > 0 && info.tcpi_unacked > 0 {
            self.grace.busy_until = Some(Instant::now() + BACKLOG_VALID_FOR);
        }
        let previous = std::mem::replace(&mut self.grace.slack, slack_of(&info));
        if previous.as_secs() != self.grace.slack.as_secs() {
            self.set_user_timeout();
        }
        info
    }

    pub fn set_unacknowledged_max(&mut self, limit: Duration) {
        self.unacknowledged_max = limit;
        self.set_user_timeout();
    }

    fn set_user_timeout(&self) {
        let _ = SockRef::from(&self.stream).set_tcp_user_timeout(Some(self.unacknowledged_max + self.grace.slack));
    }
}

/// Returns the time that a server adds to its limits for a client that it has just accepted. See [`Grace::slack`].
pub fn client_slack(stream: &TcpStream) -> Duration {
    slack_of(&tcp_info::read(stream)).min(STRANGER_SLACK_MAX)
}

fn slack_of(info: &libc::tcp_info) -> Duration {
    Grace::slack_for(Duration::from_micros(info.tcpi_rtt.into()), Duration::from_micros(info.tcpi_rttvar.into()))
}
