//! Bounds a connection's final read: the data that its socket had received when the same client reconnected or shutdown
//! began. `[pure]`

use std::time::{Duration, Instant};

use tidegate_mqtt::packet::ReasonCode;

/// Maximum time that a closing connection spends processing data it has already received.
///
/// This covers a rate limit delay of up to one second, plus the shorter disk write.
pub const FINAL_READ_MAX: Duration = Duration::from_secs(2);

/// Progress of reading a connection's remaining input before a close or session takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinalRead {
    /// Number of bytes still to read. Data that arrives later is not awaited, so that a client cannot delay the close
    /// by sending more.
    unread: usize,
    /// Deadline at which the final read ends even if data is left.
    pub until: Instant,
    /// Reason for closing the connection afterward, or `None` if a new connection takes over the session.
    pub end: Option<ReasonCode>,
}

impl FinalRead {
    /// Starts draining the `received` bytes that the socket currently holds.
    pub fn new(received: usize, now: Instant, end: Option<ReasonCode>) -> Self {
        Self { unread: received, until: now + FINAL_READ_MAX, end }
    }

    pub fn read(&mut self, bytes: usize) {
        self.unread = self.unread.saturating_sub(bytes);
    }

    /// Returns `true` if the connection's remaining input has been drained or the deadline has passed.
    ///
    /// `is_processed` means that the broker and the outbox have everything read so far.
    pub fn is_finished(&self, now: Instant, is_processed: bool, socket: Socket) -> bool {
        self.until <= now || is_processed && (socket == Socket::Empty || self.unread == 0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    Empty,
    MayHaveData,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Each step is: bytes that arrive, bytes read (0 under backpressure), whether the outbox accepts them
        /// immediately, and elapsed milliseconds.
        #[test]
        fn closing_mqtt_connection_reads_already_received_bytes_until_a_deadline(
            received in 0..5_000_usize,
            steps in prop::collection::vec((0..3_000_usize, 0..2_000_usize, any::<bool>(), 0..300_u64), 1..60),
        ) {
            let begun = Instant::now();
            let mut now = begun;
            let mut socket = received;
            let mut read = 0;
            let mut is_taken_in = true;
            let mut last = FinalRead::new(received, begun, None);
            for (arrives, most, takes, millis) in steps {
                let is_late = now >= begun + FINAL_READ_MAX;
                let state = if socket == 0 { Socket::Empty } else { Socket::MayHaveData };
                let is_over = last.is_finished(now, is_taken_in, state);
                prop_assert_eq!(is_over, is_late || is_taken_in && read >= received);
                if is_over {
                    break;
                }
                let bytes = socket.min(most);
                socket = socket - bytes + arrives;
                read += bytes;
                last.read(bytes);
                is_taken_in = takes;
                now += Duration::from_millis(millis);
            }
        }
    }
}
