//! Estimates a gateway's monthly traffic from its configuration. `[pure]`
//!
//! The constants are IP bytes in both directions, over TLS to the embedded broker, with events of 150 bytes.
//! benches/costs/link.sh measures them. Reconnects, renewals, pushes and models come on top.

use tidegate_config::EdgeConfig;
use tidegate_config::edge::Compression;

/// A ping and its answer.
const PING_BYTES: f64 = 230.0;

/// A TCP keepalive probe of the embedded broker with its answer, and the silence in seconds that causes one.
const PROBE_BYTES: f64 = 104.0;
const PROBE_AFTER: f64 = 60.0;

/// A heartbeat and its receipt.
const HEARTBEAT_BYTES: f64 = 745.0;

/// What the progress of a lane adds to a heartbeat.
const PROGRESS_BYTES: f64 = 105.0;

/// Mean time between heartbeats as a share of the configured maximum, because the gateway sends them a little early.
const HEARTBEAT_SHARE: f64 = 0.875;

/// Returns the bytes for a batch of one event with its receipt, and the bytes that each further event adds.
const fn batch_bytes(compression: Compression) -> (f64, f64) {
    match compression {
        Compression::Zstd => (720.0, 41.0),
        Compression::Lz4 => (770.0, 100.0),
        Compression::None => (800.0, 460.0),
    }
}

/// What the tag of a gateway that has joined adds to a batch.
const TAG_BYTES: f64 = 32.0;

const MONTH_SECONDS: f64 = 30.0 * 86_400.0;

/// Describes the expected traffic of an idle gateway, and of one whose last lane gets events at a few rates.
pub fn describe(config: &EdgeConfig) -> String {
    let [idle, slow, usual, fast] = [0.0, 0.1, 1.0, 10.0].map(|rate| month_bytes(config, rate) / 1e6);
    format!(
        "on the link per month, about: {idle:.0} MB idle; {slow:.0}, {usual:.0} or {fast:.0} MB with 0.1, 1 or 10 \
         events of 150 bytes per second"
    )
}

/// Returns the bytes per month at `rate` evenly spaced events per second.
fn month_bytes(config: &EdgeConfig, rate: f64) -> f64 {
    let uplink = &config.uplink;
    let linger = config.lanes.last().map_or(0.0, |lane| uplink.linger_of(lane).as_secs_f64());
    let batches = rate / (1.0 + (rate * linger).floor()).min(uplink.batch_events as f64);
    let (first, further) = batch_bytes(uplink.compression);
    let first = first + if config.joined.is_some() { TAG_BYTES } else { 0.0 };
    let (interval, heartbeat) = if rate > 0.0 {
        (uplink.heartbeat_interval.min(uplink.progress_interval()), HEARTBEAT_BYTES + PROGRESS_BYTES)
    } else {
        (uplink.heartbeat_interval, HEARTBEAT_BYTES)
    };
    let heartbeats = 1.0 / (interval.as_secs_f64() * HEARTBEAT_SHARE);
    // All lanes share one connection, which is pinged only in the gaps between other messages.
    let gaps = batches.max(heartbeats);
    let pings = gaps * (1.0 / gaps / uplink.keep_alive.as_secs_f64()).floor();
    let silence = (1.0 / gaps).min(uplink.keep_alive.as_secs_f64());
    let probes = ((silence / PROBE_AFTER).ceil() - 1.0) / silence;
    let idle = heartbeats * heartbeat + pings * PING_BYTES + probes * PROBE_BYTES;
    (batches * first + (rate - batches) * further + idle) * MONTH_SECONDS
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn traffic_estimate_follows_the_keys_that_decide_it() {
        let with = |rate, change: fn(&mut EdgeConfig)| {
            let mut config = EdgeConfig::default();
            change(&mut config);
            month_bytes(&config, rate) / month_bytes(&EdgeConfig::default(), rate)
        };
        assert!(with(0.0, |config| config.uplink.keep_alive *= 3) < 0.9);
        assert!(with(0.0, |config| config.uplink.heartbeat_interval *= 6) < 0.9);
        assert!(with(1.0, |config| config.uplink.linger = Duration::from_secs(60)) < 0.2);
        let urgent = |config: &mut EdgeConfig| {
            (config.uplink.linger, config.lanes[0].priority) = (Duration::from_secs(60), 1);
        };
        assert!(with(1.0, urgent) > 0.99);
        assert!(with(1.0, |config| config.uplink.keep_alive *= 3) > 0.99, "a busy link needs no pings");
    }
}
