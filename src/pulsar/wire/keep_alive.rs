//! Detects dead connections: sends a ping after a period of silence, and closes the connection if no response
//! arrives. `[pure]`

use std::time::{Duration, Instant};

use tidegate_common::net::Grace;

/// The slowest link for which the fixed time limits allow (64 kbit/s). A slower one gets its [`Grace`].
const SLOWEST_BYTES_PER_SECOND: u64 = 8 << 10;

/// Returns the time that `bytes` need on the slowest supported link. Timeouts allow for it.
pub fn on_slowest_link(bytes: u64) -> Duration {
    Duration::from_millis(bytes * 1000 / SLOWEST_BYTES_PER_SECOND)
}

/// What a gateway tells the embedded broker in its `client_version`, because Pulsar's protocol has no fields for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// Idle time after which the client pings, in whole seconds. The broker need not ping before.
    pub keep_alive: Option<Duration>,
    /// A random ID that the connections of one running gateway have in common. It opens a name only once at a time, so
    /// the broker need not check whether an earlier connection with that name is dead.
    pub instance: Option<u64>,
}

impl Announcement {
    pub fn append_to(self, version: &str) -> String {
        let fields = [("keepalive", self.keep_alive.map(|idle| idle.as_secs())), ("instance", self.instance)];
        let present = fields.into_iter().filter_map(|(name, value)| Some(format!("-{name}-{}", value?)));
        present.fold(version.to_owned(), |text, field| text + &field)
    }

    pub fn parse(client_version: &str) -> Self {
        let field = |name| client_version.split('-').skip_while(|word| *word != name).nth(1)?.parse().ok();
        Self { keep_alive: field("keepalive").map(Duration::from_secs), instance: field("instance") }
    }
}

/// Tracks the last incoming bytes and the outstanding ping of one connection.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    received: Instant,
    pinged: Option<Instant>,
    /// Extends the wait for a pong.
    pub grace: Grace,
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
        Self { received: now, pinged: None, grace: Grace::default() }
    }

    pub fn received(&mut self, now: Instant) {
        self.received = now;
    }

    pub fn last_received(&self) -> Instant {
        self.received
    }

    /// Forgives all silence but the last `kept`. Call it when a wait for an answer starts, or when progress in writing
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
        self.grace.extend(self.received + silence_max + pinged.saturating_duration_since(due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PING_AFTER: Duration = Duration::from_secs(5);
    const SILENCE_MAX: Duration = Duration::from_secs(20);

    #[test]
    fn keep_alive_and_instance_are_parsed_only_from_a_gateways_client_version() {
        let announced = Announcement { keep_alive: Some(Duration::from_secs(200)), instance: Some(7) };
        assert_eq!(announced.append_to("Tidegate-1.0"), "Tidegate-1.0-keepalive-200-instance-7");
        assert_eq!(Announcement::parse(&announced.append_to("Tidegate-1.0")), announced);
        assert_eq!(Announcement::parse("Pulsar-Java-v4.0.7"), Announcement::default());
    }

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
