//! Learns the time from the server's greeting.
//!
//! A time counts only once the trust bundle has vouched for the connection on which it arrived. TLS rules out a
//! replay. An attacker can only delay the answer, and the round trip shows that.

use std::ops::RangeInclusive;

use super::exchange::{Connection, ContactError};
use super::state::State;
use tidegate_common::sys::clock::{Clock, EARLIEST_MS};
use tidegate_fleet::join::{Greeting, ServerTime};

/// The longest round trip of a trusted time, in milliseconds. The time is then wrong by at most half of it.
const ROUND_TRIP_MS_MAX: i64 = 4_000;

/// Number of greetings on one connection in which one must be that fast.
const GREETINGS_MAX: usize = 3;

/// Times from 1970 to 2191. Later ones would come close to the end of a timestamp.
const USABLE_MS: RangeInclusive<i64> = 0..=7_000_000_000_000;

/// A connection, and the time in its greeting.
pub struct TimedConnection<C> {
    pub connection: C,
    pub sample: TimeSample,
}

#[derive(Clone, Copy, Debug)]
pub struct TimeSample {
    time: Option<ServerTime>,
    /// The running times before the request and after the response.
    sent_ms: i64,
    received_ms: i64,
}

impl TimeSample {
    /// Gives the time to `clock`. Returns `false` if a faster answer would be worth more.
    pub fn record(self, clock: &Clock) -> bool {
        let Some(time) = self.time.filter(|time| USABLE_MS.contains(&time.unix_ms)) else { return true };
        let round_trip_ms = self.received_ms - self.sent_ms;
        let is_fast = round_trip_ms <= ROUND_TRIP_MS_MAX;
        let is_trusted = is_fast && time.is_synchronized && time.unix_ms >= EARLIEST_MS;
        clock.observe_server(time.unix_ms, self.sent_ms + round_trip_ms / 2, is_trusted);
        is_fast
    }
}

/// Requests a greeting, and measures its round trip.
pub async fn greet(
    connection: &mut Connection,
    state: &State,
    clock: &Clock,
) -> Result<(Greeting, TimeSample), ContactError> {
    let sent_ms = clock.running_ms();
    let greeting = connection.greet(&state.bundle_version()).await?;
    let sample = TimeSample { time: greeting.time, sent_ms, received_ms: clock.running_ms() };
    Ok((greeting, sample))
}

/// Verifies the server at `address`, and gives its time to `clock`.
pub async fn ask(connection: Connection, address: &str, state: &State, clock: &Clock) -> Result<(), ContactError> {
    let cas = state.trusted_cas(address).map_err(ContactError::untrusted)?;
    let mut connection = connection.verify(cas)?.into_inner();
    for _ in 0..GREETINGS_MAX {
        let (_, sample) = greet(&mut connection, state, clock).await?;
        if sample.record(clock) {
            return Ok(());
        }
    }
    Err(ContactError::new(format!("each answer of {address} took over {ROUND_TRIP_MS_MAX} ms")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    /// Returns the trusted time after an answer that has just arrived.
    fn trusted_after(unix_ms: i64, is_synchronized: bool, round_trip_ms: i64) -> Option<i64> {
        let (clock, _) = Clock::set_to(0);
        let time = Some(ServerTime { unix_ms, is_synchronized });
        TimeSample { time, sent_ms: -round_trip_ms, received_ms: 0 }.record(&clock);
        clock.trusted_ms()
    }

    #[test]
    fn only_a_fast_and_usable_answer_of_a_synchronized_server_is_trusted() {
        assert!(trusted_after(NOW_MS, true, 4_000) >= Some(NOW_MS + 2_000));
        assert_eq!(trusted_after(NOW_MS, true, 4_001), None);
        assert_eq!(trusted_after(NOW_MS, false, 10), None);
        assert_eq!(trusted_after(0, true, 10), None);
        assert_eq!(trusted_after(i64::MAX, true, 10), None);
    }
}
