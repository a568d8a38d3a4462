//! Chooses how many pack messages to request in advance, just enough to keep the link busy. `[pure]`
//!
//! Messages in flight when the process is killed are transferred again. On a slow link, where a piece takes longer than
//! a round trip, one message at a time is requested, which keeps the link almost as busy.

use std::time::Duration;

use super::AHEAD_MAX;

/// Download speed, in bytes per second, above which prefetching uses its maximum depth.
///
/// At this rate a message arrives within 0.1 s, not much longer than a small machine needs to verify and write it.
/// Killing the process then wastes less than 0.5 s of transfer.
pub const FAST_BYTES_PER_S: u64 = 2_500_000;

/// Chooses how many Pulsar messages to request ahead during a model download, based on the measured round-trip time and
/// throughput.
#[derive(Clone, Copy, Debug)]
pub struct PrefetchDepth {
    /// Shortest observed round-trip time of a request without payload.
    round_trip: Option<Duration>,
    ahead: u32,
}

impl Default for PrefetchDepth {
    /// Assumes a slow link until there are measurements.
    fn default() -> Self {
        Self { round_trip: None, ahead: 1 }
    }
}

impl PrefetchDepth {
    /// Returns the number of messages that may be in flight.
    pub fn ahead(&self) -> u32 {
        self.ahead
    }

    /// Records the round-trip time of a request without payload on an otherwise idle connection.
    pub fn record_round_trip(&mut self, took: Duration) {
        self.round_trip = Some(self.round_trip.map_or(took, |before| before.min(took)));
    }

    /// Adjusts the number of messages to prefetch, based on how long a message of size `bytes` took to arrive.
    ///
    /// `waited` counts from the request or from the end of the previous message, whichever is later. `alone` means that
    /// nothing else was in flight, so `waited` includes a round trip. The depth changes by at most one, because links
    /// may deliver in bursts.
    pub fn record_message(&mut self, bytes: u64, waited: Duration, alone: bool) {
        let round_trip = self.round_trip.unwrap_or_default();
        let took = if alone { waited.saturating_sub(round_trip) } else { waited };
        // Ignore the round trip here: an inflated measurement on a busy machine must not make the link look fast.
        let is_fast = u128::from(bytes) * 1_000_000 >= u128::from(FAST_BYTES_PER_S) * waited.as_micros();
        // Number of whole messages that could arrive during one otherwise idle round trip.
        let within = u32::try_from(round_trip.as_micros() / took.as_micros().max(1)).unwrap_or(AHEAD_MAX);
        let target = if is_fast { AHEAD_MAX } else { within.saturating_add(1).min(AHEAD_MAX) };
        self.ahead = target.clamp(self.ahead.saturating_sub(1), self.ahead + 1);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_fleet::pack::PIECE_BYTES_MAX;

    const PIECE: u64 = PIECE_BYTES_MAX as u64;

    /// Simulates a paced download in which writes take no time. Returns bytes per second and the peak number of pieces
    /// in flight once the link was measured.
    fn fetched(bytes_per_s: u64, round_trip: Duration, pieces: usize) -> (f64, u32) {
        let piece = Duration::from_secs_f64(PIECE as f64 / bytes_per_s as f64);
        let mut pace = PrefetchDepth::default();
        pace.record_round_trip(round_trip);
        let (mut now, mut link_free, mut most) = (Duration::ZERO, Duration::ZERO, 0);
        // (request time, arrival time, whether it was the only request)
        let mut on_the_way = std::collections::VecDeque::new();
        let mut done_at = Duration::ZERO;
        let (mut asked, mut come) = (0, 0);
        while come < pieces {
            while asked < pieces && on_the_way.len() < pace.ahead() as usize {
                link_free = link_free.max(now + round_trip) + piece;
                on_the_way.push_back((now, link_free, on_the_way.is_empty()));
                asked += 1;
            }
            if come > 8 {
                most = most.max(on_the_way.len() as u32);
            }
            let (asked_at, at, alone) = on_the_way.pop_front().unwrap();
            now = now.max(at);
            pace.record_message(PIECE, now - done_at.max(asked_at), alone);
            (done_at, come) = (now, come + 1);
        }
        ((pieces as u64 * PIECE) as f64 / now.as_secs_f64(), most)
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        #[test]
        fn model_download_prefetches_enough_for_fast_links_and_one_message_on_slow_links(
            bytes_per_s in 5_000_u64..50_000_000,
            round_trip_ms in 0_u64..1000,
        ) {
            let round_trip = Duration::from_millis(round_trip_ms);
            let (reached, most) = fetched(bytes_per_s, round_trip, 60);
            let piece = PIECE as f64 / bytes_per_s as f64;
            // The throughput with the maximum read-ahead, ignoring the first round trips.
            let best = f64::min(bytes_per_s as f64, f64::from(AHEAD_MAX) * PIECE as f64 / (piece + round_trip.as_secs_f64()));
            prop_assert!((1..=AHEAD_MAX).contains(&most));
            prop_assert!(reached >= 0.45 * best, "{reached} of {best} bytes/s with {most} ahead");
            if round_trip.as_secs_f64() < 0.99 * piece && bytes_per_s < FAST_BYTES_PER_S {
                prop_assert_eq!(most, 1);
                prop_assert!(reached >= 0.5 * bytes_per_s as f64);
            }
        }
    }

    #[test]
    fn model_download_prefetches_fewer_messages_when_the_link_slows() {
        let mut pace = PrefetchDepth::default();
        assert_eq!(pace.ahead(), 1, "nothing is known");
        pace.record_round_trip(Duration::from_millis(5));
        pace.record_message(PIECE, Duration::from_millis(6), true);
        assert_eq!(pace.ahead(), 2);
        pace.record_message(PIECE, Duration::from_millis(170), false);
        assert_eq!(pace.ahead(), 1);
        for expected in [2, 3, 4, 4] {
            pace.record_message(PIECE, Duration::from_millis(10), false);
            assert_eq!(pace.ahead(), expected);
        }
        for expected in [3, 2, 1, 1] {
            pace.record_message(PIECE, Duration::from_millis(170), false);
            assert_eq!(pace.ahead(), expected);
        }
        // Small pieces that take only a round trip reveal nothing about bandwidth.
        let mut pace = PrefetchDepth::default();
        pace.record_round_trip(Duration::from_millis(300));
        (0..4).for_each(|_| pace.record_message(100, Duration::from_millis(310), true));
        assert_eq!(pace.ahead(), AHEAD_MAX);
    }
}
