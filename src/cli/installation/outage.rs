//! Estimates how long an outage may last until the outbox is full. `[pure]`
//!
//! The estimate is for sensor readings that arrive one at a time. benches/costs/outage.py measures it. It uses no
//! stored events, because those of a new gateway are not packed yet.

use tidegate_config::EdgeConfig;

/// Disk space of a packed reading of 150 bytes, with its attributes and its share of the segment's other files.
const EVENT_BYTES: u64 = 78;

/// Disk space of a lane's newest events, which are not packed yet.
const UNPACKED_BYTES: u64 = 512 << 10;

const HOUR_SECONDS: f64 = 3600.0;

/// Describes the room of the last lane, which takes the events that no other lane matches.
pub fn describe(config: &EdgeConfig) -> String {
    let events = capacity(config);
    let [slow, usual, fast] = [1.0, 10.0, 100.0].map(|rate| hours_or_days(events as f64 / rate));
    format!(
        "in an outage, room for about {events} sensor readings of 150 bytes that arrive one at a time: {slow}, {usual} \
         or {fast} with 1, 10 or 100 per second"
    )
}

/// Returns the number of readings that fit, in whole thousands.
fn capacity(config: &EdgeConfig) -> u64 {
    let lane_bytes = config.lanes.last().and_then(|lane| lane.max_bytes).unwrap_or(u64::MAX);
    let bytes = config.outbox.max_bytes.min(lane_bytes).saturating_sub(UNPACKED_BYTES);
    bytes / EVENT_BYTES / 1000 * 1000
}

/// Keeps a decimal, because whole days could be wrong by a third.
fn hours_or_days(seconds: f64) -> String {
    let hours = seconds / HOUR_SECONDS;
    if hours < 48.0 { format!("{hours:.1} h") } else { format!("{:.1} d", hours / 24.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_estimate_follows_the_smaller_limit() {
        let mut config = EdgeConfig::default();
        config.outbox.max_bytes = UNPACKED_BYTES + 864_000 * EVENT_BYTES;
        let text = describe(&config);
        assert!(text.contains(" 864000 ") && text.contains("10.0 d, 24.0 h or 2.4 h"), "{text}");
        config.lanes[0].max_bytes = Some(2 * config.outbox.max_bytes);
        assert_eq!(capacity(&config), 864_000);
        config.lanes[0].max_bytes = Some(UNPACKED_BYTES + 500_000 * EVENT_BYTES);
        assert_eq!(capacity(&config), 500_000);
    }
}
