//! Closes a connection in order: finishes in-flight work, sends the DISCONNECT, and lingers so that the client can read
//! it.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::{Connection, late_appends};
use crate::mqtt::transport::Transport;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_mqtt::packet::{Packet, PacketError, ReasonCode};

/// Maximum time for a closing connection to finish in-flight appends and send their acknowledgments. A commit takes
/// milliseconds.
pub const FINISH_MAX: Duration = Duration::from_secs(5);

/// Maximum time to read and discard input before closing the socket.
///
/// Closing with unread data makes the kernel send a TCP reset, and the client may never see the reason for the
/// disconnect.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// Maximum number of bytes to discard while lingering.
const LINGER_BYTES_MAX: usize = 1 << 20;

/// Delay before disconnecting a client whose message could not be stored because of a temporary failure.
///
/// MQTT 3.1.1 has no negative acknowledgment. Its clients reconnect and resend immediately, and many of them together
/// would keep the gateway busy.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

pub struct ClosingState {
    /// Deadline at which the connection closes even if work is unfinished.
    until: Instant,
    /// Earliest time at which the connection may close.
    not_before: Option<Instant>,
    /// The last packet to send, or `None` if it has been sent or none is needed.
    final_packet: Option<Packet>,
    /// Whether the client has sent a DISCONNECT.
    pub is_by_disconnect: bool,
}

impl ClosingState {
    pub fn new(final_packet: Option<Packet>) -> Self {
        Self { until: Instant::now() + FINISH_MAX, not_before: None, final_packet, is_by_disconnect: false }
    }

    /// Returns when the connection must look at this state again.
    pub fn next(&self) -> Instant {
        self.not_before.filter(|rest| *rest > Instant::now()).unwrap_or(self.until)
    }

    /// Keeps the connection open for [`CLOSE_DELAY`].
    pub fn delay(&mut self) {
        self.not_before.get_or_insert_with(|| Instant::now() + CLOSE_DELAY);
    }

    pub fn is_delayed(&self) -> bool {
        self.not_before.is_some_and(|rest| rest > Instant::now())
    }

    pub fn is_overdue(&self) -> bool {
        self.until <= Instant::now()
    }

    pub fn take_final_packet(&mut self) -> Option<Packet> {
        self.final_packet.take()
    }
}

/// Reports `client` to the operator if its packet broke a limit, not a rule of the protocol. `size` is the limit on the
/// size of that packet.
pub fn report_violation(fault: &PacketError, size: Limit, client: impl std::fmt::Display) {
    match fault.reason {
        ReasonCode::PACKET_TOO_LARGE => refusals::report(size, client),
        ReasonCode::QUOTA_EXCEEDED => refusals::report(Limit::MqttFields, client),
        _ => {}
    }
}

/// Unregisters the connection from the broker, which publishes its will if it has one, and closes the socket.
#[allow(clippy::boxed_local)] // the caller already has it in a box
pub async fn close(connection: Box<Connection>) {
    let Connection { shared, handle, mut stream, mut appends, identity, write_closed, .. } = *connection;
    if !appends.is_empty() && appends.has_only_deferred() {
        late_appends::count_deferred(&shared, identity, std::mem::take(&mut appends), handle.journal().clone());
    }
    late_appends::leave(handle, appends, &shared.tasks);
    if !write_closed {
        let _ = tokio::time::timeout(LINGER_MAX, Box::pin(linger(&mut stream))).await;
    }
}

/// Shuts down the write half, then discards input until the client closes or [`LINGER_BYTES_MAX`] is reached.
pub async fn linger(stream: &mut Transport) -> io::Result<()> {
    stream.shutdown().await?;
    let mut scratch = [0; 1 << 10];
    let mut left = LINGER_BYTES_MAX;
    while left > 0 {
        match stream.read(&mut scratch).await? {
            0 => break,
            n => left = left.saturating_sub(n),
        }
    }
    Ok(())
}
