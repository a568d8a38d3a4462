//! Decides which events a table that is partitioned by time does not get. `[pure]`
//!
//! A device with a broken clock would otherwise make a partition for each of its events. Thousands of partitions slow
//! every query, and a policy that drops old partitions would delete those events at once. They go to the table of
//! rejected rows instead, with their time, key and data unchanged.

use super::Event;

const YEAR_MS: i64 = 366 * 86_400_000;

/// A gateway can be offline for years, and a forecast can be for next year.
const PAST_MS_MAX: i64 = 10 * YEAR_MS;
const FUTURE_MS_MAX: i64 = YEAR_MS;

pub const REASON: &str = "unlikely time: more than 10 years behind or 1 year ahead of the clocks of gateway and server";

/// Returns whether the event's time is far from its publish time and from `now_ms`. Either clock can be wrong, so one
/// that agrees is enough.
pub fn is_unlikely(event: &Event<'_>, now_ms: i64) -> bool {
    let time_ms = event.attributes.time(event.payload).unix_ms();
    let published_ms = i64::try_from(event.payload.metadata.publish_time).unwrap_or(i64::MAX);
    !is_near(time_ms, published_ms) && !is_near(time_ms, now_ms)
}

fn is_near(time_ms: i64, clock_ms: i64) -> bool {
    (-PAST_MS_MAX..=FUTURE_MS_MAX).contains(&time_ms.saturating_sub(clock_ms))
}

#[cfg(test)]
mod tests {
    use pulsar::message::proto::MessageMetadata;
    use tidegate_pulsar::wire::Payload;

    use super::*;
    use crate::checkpoint::Position;
    use crate::ndjson::{Attributes, EventOrigin};
    use tidegate_topics::EntryId;

    fn is_unlikely_in(event_year: i64, gateway_year: i64, server_year: i64) -> bool {
        let ms = |year: i64| (year - 1970) * YEAR_MS + 1;
        let metadata = MessageMetadata {
            event_time: Some(ms(event_year).cast_unsigned()),
            publish_time: ms(gateway_year).cast_unsigned(),
            ..MessageMetadata::default()
        };
        let event = Event {
            at: (0, Position::new(EntryId { ledger: 1, entry: 1 }, 0, 0)),
            place: EventOrigin { lane: "lane", stream: None, seq: 0 },
            attributes: &Attributes::default(),
            payload: &Payload { metadata, data: Default::default() },
            line: b"",
        };
        is_unlikely(&event, ms(server_year))
    }

    #[test]
    fn time_is_unlikely_only_if_neither_clock_agrees() {
        assert!(is_unlikely_in(1970, 2027, 2027));
        assert!(is_unlikely_in(2029, 2027, 2027));
        assert!(!is_unlikely_in(2020, 2027, 2027), "the gateway was offline");
        assert!(!is_unlikely_in(2027, 1970, 2027), "the gateway's clock is not set");
        assert!(!is_unlikely_in(2027, 2027, 1970), "the server's clock is not set");
        assert!(!is_unlikely_in(2027, 2027, 2090), "the server's clock is ahead");
    }
}
