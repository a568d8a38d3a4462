//! Derives the broker's limits from `edge.toml`. `[pure]`

use crate::broker::{Limits, MemoryLimit};
use tidegate_config::EdgeConfig;
use tidegate_config::edge::{CONNECTION_BYTES, SESSION_BYTES};

/// Topic aliases per client in each direction. A device uses a few topics, and each alias costs memory.
const TOPIC_ALIASES_MAX: u16 = 16;

/// A retained message counts as more than this, so `mqtt.max_retained_bytes` also bounds their number.
const RETAINED_BYTES_MIN: u64 = 128;

/// Number of subscriptions per connection that may match the same message. A typical client needs one to ten.
///
/// Multiplied by `identity.max_connections` to get a credential's limit.
const MATCHES_PER_CONNECTION: usize = 100;

/// Lower bound for the per-credential limit on subscriptions that match the same message.
///
/// Many machines may share one credential with only a few connected at a time, and delivering to this many queues is
/// still fast.
const MATCHES_MIN: usize = 1600;

/// Hard cap on the bytes queued in all sessions, which prevents integer overflow on 32-bit targets.
///
/// A message is stored once but counted in every queue, so the total can exceed the address space.
const TOTAL_BYTES_MAX: u64 = (usize::MAX / 2) as u64;

pub fn limits(config: &EdgeConfig) -> Limits {
    let mqtt = &config.mqtt;
    fn clamp<T: TryFrom<u64>>(n: u64, max: T) -> T {
        T::try_from(n).unwrap_or(max)
    }
    Limits {
        receive_max: mqtt.receive_max,
        max_packet: clamp(mqtt.max_packet, u32::MAX),
        topic_alias_max: TOPIC_ALIASES_MAX,
        keep_alive_max_s: clamp(mqtt.keep_alive_max.as_secs(), u16::MAX),
        session_expiry_max_s: clamp(mqtt.session_expiry_max.as_secs(), u32::MAX),
        max_sessions: mqtt.max_sessions,
        max_matches: MATCHES_PER_CONNECTION.saturating_mul(config.identity.max_connections).max(MATCHES_MIN),
        max_queued: mqtt.max_queued,
        max_queued_bytes: clamp(mqtt.max_queued_bytes, usize::MAX),
        max_total_bytes: clamp(mqtt.max_total_bytes.min(TOTAL_BYTES_MAX), usize::MAX),
        guaranteed_bytes: clamp(CONNECTION_BYTES, usize::MAX),
        session_memory: MemoryLimit {
            guaranteed: clamp(SESSION_BYTES, usize::MAX),
            shared: clamp(mqtt.max_state_bytes, usize::MAX),
        },
        max_retained: clamp(mqtt.max_retained_bytes / RETAINED_BYTES_MIN, usize::MAX),
        max_retained_bytes: clamp(mqtt.max_retained_bytes, usize::MAX),
        deny_subscribe: config.hidden_topics().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_mqtt_connection_limit_does_not_reduce_allowed_overlapping_subscriptions() {
        let mut config = EdgeConfig::default();
        let by_default = limits(&config).max_matches;
        config.identity.max_connections = 1;
        assert_eq!(limits(&config).max_matches, by_default);
    }

    #[test]
    fn largest_mqtt_max_total_bytes_setting_causes_no_integer_overflow() {
        let mut config = EdgeConfig::default();
        config.mqtt.max_total_bytes = u64::MAX;
        let Limits { max_total_bytes, max_packet, .. } = limits(&config);
        assert!(max_total_bytes.checked_add(max_packet as usize).is_some());
    }
}
