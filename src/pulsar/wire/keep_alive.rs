//! Detects dead connections: sends a ping after a period of silence, and closes the connection if no response
//! arrives. [pure]

use std::time::{Duration, Instant};

/// Slowest supported link speed (64 kbit/s).
const SLOWEST_BYTES_PER_SECOND: u64 = 8 << 10;

/// Precedes a client's keep-alive interval, in seconds, at the end of its `client_version`. Pulsar's protocol has no
/// field for it. The embedded broker then leaves the pings to the client.
const ANNOUNCEMENT: &str = "-keepalive-";

/// Returns the time that `bytes` need on the slowest supported link. Timeouts allow for it.
pub fn on_slowest_link(bytes: u64) -> Duration {
    Duration::from_millis(bytes * 1000 / SLOWEST_BYTES_PER_SECOND)
}

/// Returns the `client_version` of a client that pings after an idle time of `interval`.
pub fn announce(client_version: &str, interval: Duration) -> String {
    format!("{client_version}{ANNOUNCEMENT}{}", interval.as_secs())
}

/// Returns the interval that a client has announced.
pub fn announced(client_version: &str) -> Option<Duration> {
    client_version.rsplit_once(ANNOUNCEMENT)?.1.parse().ok().map(Duration::from_secs)
}

/// Tracks the last incoming bytes and the outstanding ping of one connection.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    received: Instant,
    pinged: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    Alive,
    /// The connection is idle, so the caller must send a ping. The ping is already recorded as sent.
    Ping,
    /// The caller must close the connection. Contains the time since bytes were last received.
    Dead(Duration),
}

impl KeepAlive {
    pub fn new(now: Instant) -> Self {
        Self { received: now, pinged: None }
    }

    pub fn received(&mut self, now: Instant) {
        self.received = now;
    }

    pub fn last_received(&self) -> Instant {
        self.received
    }

    /// Forgives all silence but the last `kept`. Call it when the wait for an answer starts, or when progress in writing
    /// shows that the peer is alive.
    pub fn forgive(&mut self, now: Instant, kept: Duration) {
        if now.saturating_duration_since(self.received) > kept {
            self.received = now - kept;
        }
    }

    pub fn ping(&mut self, now: Instant) {
        self.pinged = Some(now);
    }

    pub fn is_pinged(&self) -> bool {
        self.pinged.is_some()
    }

    /// Records a pong and returns the round-trip time, if a ping was outstanding.
    pub fn pong(&mut self, now: Instant) -> Option<Duration> {
        self.pinged.take().map(|sent| now.saturating_duration_since(sent))
    }

    /// Returns [`Check::Ping`] after `ping_after` of silence, and [`Check::Dead`] after `silence_max`.
    pub fn check(&mut self, now: Instant, ping_after: Duration, silence_max: Duration) -> Check {
        if now < self.deadline(ping_after, silence_max) {
            return Check::Alive;
        }
        if self.pinged.is_some() {
            return Check::Dead(now.saturating_duration_since(self.received));
        }
        self.ping(now);
        Check::Ping
    }

    /// Returns the time at which [`KeepAlive::check`] should be called next.
    pub fn deadline(&self, ping_after: Duration, silence_max: Duration) -> Instant {
        let Some(pinged) = self.pinged else { return self.received + ping_after };
        // If the ping was sent late because this machine was suspended or busy, extend the deadline by that delay.
        let due = self.received + ping_after;
        self.received + silence_max + pinged.saturating_duration_since(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PING_AFTER: Duration = Duration::from_secs(5);
    const SILENCE_MAX: Duration = Duration::from_secs(20);

    #[test]
    fn pulsar_connection_is_declared_dead_only_after_an_unanswered_ping() {
        let start = Instant::now();
        let mut state = KeepAlive::new(start);
        let mut check = |seconds: u64, received: bool| {
            let now = start + Duration::from_secs(seconds);
            if received {
                state.received(now);
                state.pong(now);
            }
            state.check(now, PING_AFTER, SILENCE_MAX)
        };
        assert_eq!(
            [4, 5, 6, 19].map(|second| check(second, false)),
            [Check::Alive, Check::Ping, Check::Alive, Check::Alive]
        );
        assert_eq!(check(20, false), Check::Dead(Duration::from_secs(20)));
        assert_eq!(check(21, true), Check::Alive);
        // No check has run for an hour.
        assert_eq!(check(3621, false), Check::Ping);
        assert_eq!(check(3635, false), Check::Alive);
        assert_eq!(check(3636, false), Check::Dead(Duration::from_secs(3615)));
    }

    #[test]
    fn pulsar_connection_is_not_declared_dead_while_writes_make_progress() {
        let start = Instant::now();
        let mut state = KeepAlive::new(start);
        for second in 1..100 {
            let now = start + Duration::from_secs(second);
            state.forgive(now, PING_AFTER);
            assert!(!matches!(state.check(now, PING_AFTER, SILENCE_MAX), Check::Dead(_)), "after {second} s");
        }
        assert_eq!(state.pong(start + Duration::from_secs(100)), Some(Duration::from_secs(95)));
    }
}
