//! Closes a connection in order: finishes in-flight work, sends the DISCONNECT, and lingers so that the client can read
//! it.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::final_read::FinalRead;
use super::{Connection, late_appends, replies};
use crate::ingest::mqtt::transport::Transport;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_mqtt::packet::{Disconnect, Packet, PacketError, ReasonCode, Version};

/// Maximum time for a closing connection to finish in-flight appends and send their acknowledgments. A commit takes
/// milliseconds.
const FINISH_MAX: Duration = Duration::from_secs(5);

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

/// Maximum number of bytes that the TLS layer may have read from the socket without passing them on.
const READ_AHEAD_BYTES: usize = 64 << 10;

pub struct ClosingState {
    /// Deadline at which the connection closes even if work is unfinished.
    pub until: Instant,
    /// Earliest time at which the connection may close.
    not_before: Option<Instant>,
    /// The last packet to send, or `None` if it has been sent or none is needed.
    final_packet: Option<Packet>,
}

impl ClosingState {
    pub fn next(&self) -> Instant {
        self.not_before.filter(|rest| *rest > Instant::now()).unwrap_or(self.until)
    }
}

impl Connection {
    /// Starts closing the connection. An MQTT 5.0 client is sent a DISCONNECT if `reason` is an error. If the
    /// connection is already closing, the earlier reason is kept.
    pub(super) fn end(&mut self, reason: ReasonCode, why: &str) {
        // MQTT 3.1.1 has no DISCONNECT from the server.
        let sends_disconnect = reason.is_error() && self.decoder.version() == Some(Version::V5);
        let disconnect = sends_disconnect.then(|| {
            let reason_string = (self.sends_reason_strings && !why.is_empty()).then(|| why.to_owned());
            Packet::Disconnect(Box::new(Disconnect { reason, session_expiry_s: None, reason_string }))
        });
        if reason.is_error() && self.closing.is_none() {
            tracing::debug!(reason = reason.0, why, "closing the MQTT connection");
        }
        self.start_closing(disconnect);
    }

    /// Starts closing the connection because of a protocol violation by the client.
    pub(super) fn end_for_violation(&mut self, fault: &PacketError) {
        tracing::debug!(%fault, "closing the MQTT connection after a protocol violation");
        report_violation(fault, Limit::MqttPacket, &self.identity);
        replies::audit_closed(&self.shared.authenticator, &self.identity, self.origin.client(), &fault.to_string());
        self.start_closing(fault.reply_packet().map(|(packet, _)| packet));
    }

    /// Starts closing a connection whose socket has failed or reached the end of its input.
    pub(super) fn end_for_lost_socket(&mut self) {
        self.write_closed = true;
        self.start_closing(None);
    }

    /// Starts draining the data that the socket has already received, for at most
    /// [`FINAL_READ_MAX`](super::final_read::FINAL_READ_MAX).
    ///
    /// If `end` is set, the connection then closes with that reason. Otherwise a new connection of the same client is
    /// waiting to take over.
    pub(super) fn start_final_read(&mut self, end: Option<ReasonCode>) {
        let now = Instant::now();
        let end = end.or_else(|| self.final_read.as_ref().and_then(|last| last.end));
        let received = self.stream.received() + READ_AHEAD_BYTES;
        self.final_read = Some(Box::new(FinalRead::new(received, now.into_std(), end)));
        if let Some(paused) = &mut self.paused {
            // Check the paused packets again now, because they have less time to wait for quota.
            paused.until = now;
        }
    }

    /// Returns `true` once the input received before a close or session takeover has been drained. `is_quiet` means
    /// that the last read returned no data.
    pub(super) fn has_caught_up(&self, is_quiet: bool) -> bool {
        let Some(last) = &self.final_read else { return false };
        let is_read = self.closing.is_some() || self.paused.is_none() && !self.undecoded;
        let is_empty = self.closing.is_some() || is_quiet && self.stream.received() == 0;
        last.is_finished(Instant::now().into_std(), is_read && self.appends.all_submitted(), is_empty)
    }

    /// Finishes draining the socket, so that a pending close or session takeover can proceed.
    pub(super) fn caught_up(&mut self) {
        if let Some(reason) = self.final_read.take().and_then(|last| last.end) {
            self.end(reason, "");
        } else if self.paused.as_ref().is_some_and(|paused| paused.has_disconnect()) {
            // The final read timed out, but the client's DISCONNECT still counts.
            self.end(ReasonCode::SUCCESS, "");
        }
        self.handle.signal().caught_up();
    }

    fn start_closing(&mut self, final_packet: Option<Packet>) {
        if self.closing.is_none() {
            self.guard = None;
            // The last replies must not wait for `outbox.commit_wait`, which may be longer than `FINISH_MAX`.
            if let Some(position) = self.required_position.filter(|_| self.output.waits_for().is_some()) {
                self.handle.journal().request_sync(position);
            }
            if let Some(paused) = self.paused.take() {
                self.discard_unprocessed(&paused);
            }
            self.closing =
                Some(Box::new(ClosingState { until: Instant::now() + FINISH_MAX, not_before: None, final_packet }));
        }
    }

    pub(super) fn delay_close(&mut self) {
        if let Some(end) = &mut self.closing {
            end.not_before.get_or_insert_with(|| Instant::now() + CLOSE_DELAY);
        }
    }

    /// Returns `true` if the connection has finished closing. Queues the final DISCONNECT once in-flight work is done.
    pub(super) fn is_closed(&mut self) -> bool {
        let Some(end) = &mut self.closing else { return false };
        let late = end.until <= Instant::now();
        let finished = self.appends.is_empty()
            && self.results.is_empty()
            && (self.write_closed || self.output.waits_for().is_none());
        let is_delayed = !self.write_closed && end.not_before.is_some_and(|rest| rest > Instant::now());
        if (!finished || is_delayed) && !late {
            return false;
        }
        if let Some(disconnect) = end.final_packet.take()
            && !self.write_closed
            && self.output.is_connack_released()
        {
            // Encoding fails only for an overlong reason string, and all reason strings are our own.
            let _ = self.output.push_immediate(disconnect);
        }
        late || self.write_closed || self.output.is_written()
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
    let Connection { shared, handle, mut stream, appends, write_closed, .. } = *connection;
    late_appends::leave(handle, appends, &shared.tasks);
    if !write_closed {
        let _ = tokio::time::timeout(LINGER_MAX, Box::pin(linger(&mut stream))).await;
    }
}

/// Shuts down the write half, then discards input until the client closes or [`LINGER_BYTES_MAX`] is reached.
pub async fn linger(stream: &mut Transport) -> io::Result<()> {
    stream.shutdown().await?;
    let (mut scratch, mut left) = ([0; 1 << 10], LINGER_BYTES_MAX);
    while left > 0 {
        match stream.read(&mut scratch).await? {
            0 => break,
            n => left = left.saturating_sub(n),
        }
    }
    Ok(())
}
