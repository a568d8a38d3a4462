//! Dates a device's events by the time in their data, as far as that comes from a clock. `[pure]`
//!
//! A time without an offset says nothing by itself. But a reading is old if its time lags behind the device's earlier
//! ones, and the lag is its age.

use tidegate_common::event::time::SENT_TIME;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_decode::payload::time_field::{self, FieldTime};
use tidegate_readings::series::SET_CLOCK_MS_MIN;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// A number beyond these limits counts something else. Milliseconds since a start look like Unix time after 12 days.
const AGE_MS_MAX: i64 = 90 * 24 * HOUR_MS;
const AHEAD_MS_MAX: i64 = 24 * HOUR_MS;
/// A local time that lags by less than this is the present.
const LAG_MS_MIN: i64 = 2 * MINUTE_MS;
/// Local times keep pace with their arrivals if they differ by at most this, and a twentieth of the time that has passed.
const JITTER_MS: i64 = 5000;
/// A clock counts as set back once it has kept pace for this long.
const PACE_MS_MIN: i64 = 10_000;
/// A clock that stands still needs longer, because a sender's retries look the same.
const STUCK_MS_MIN: i64 = MINUTE_MS;

/// What a device's earlier events have shown about its clock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceTimes {
    /// Whether its number was no time, and has not shown the present since.
    is_counter: bool,
    local: Option<LocalTimes>,
}

/// A *lead* is a local time minus the running time at which it has arrived.
#[derive(Clone, Copy, Debug)]
struct LocalTimes {
    /// The lead of the device's live readings.
    lead_ms: i64,
    /// The first of the readings that have kept pace with each other.
    steady: LocalReading,
    /// The first reading with the time of the last one.
    last: LocalReading,
}

#[derive(Clone, Copy, Debug)]
struct LocalReading {
    local_ms: i64,
    running_ms: i64,
}

/// Returns the time in the data of an event that has none of its own.
///
/// With `has_time_field`, a mapping has said where the time is, so no other field counts.
pub(crate) fn sent_time(event: &Event, has_time_field: bool) -> Option<FieldTime> {
    if !event.time_is_ours {
        return None;
    }
    let sent = match event.extensions.iter().find(|(name, _)| name == SENT_TIME) {
        Some((_, unused)) => FieldTime::parse(unused),
        None if has_time_field => None,
        None => time_field::read_default(&event.data),
    };
    // The time of a retry would differ, so that the outbox could not recognize it by its ID.
    sent.filter(|sent| event.id_is_ours || !matches!(sent, FieldTime::Local(_)))
}

impl DeviceTimes {
    /// Returns the time of an event that has arrived at `arrival` and `running_ms`, or `None` to keep the arrival.
    pub(crate) fn date(&mut self, sent: FieldTime, arrival: Timestamp, running_ms: i64) -> Option<Timestamp> {
        match sent {
            FieldTime::WithOffset(time) => Some(time),
            FieldTime::Number(time) if arrival.unix_ms() < SET_CLOCK_MS_MIN => (!self.is_counter).then_some(time),
            FieldTime::Number(time) => {
                let age_ms = arrival.unix_ms() - time.unix_ms();
                self.is_counter &= age_ms.abs() > SKEW_MS_MAX;
                self.is_counter |= !(-AHEAD_MS_MAX..=AGE_MS_MAX).contains(&age_ms);
                (!self.is_counter).then_some(time)
            }
            FieldTime::Local(as_utc) => {
                let reading = LocalReading { local_ms: as_utc.unix_ms(), running_ms };
                let first = LocalTimes { lead_ms: reading.lead_ms(), steady: reading, last: reading };
                let age_ms = self.local.get_or_insert(first).age_ms(reading);
                (age_ms >= LAG_MS_MIN).then(|| Timestamp::from_unix_ms(arrival.unix_ms() - age_ms))
            }
        }
    }
}

impl LocalTimes {
    fn age_ms(&mut self, reading: LocalReading) -> i64 {
        let was_live = self.lead_ms - self.last.lead_ms() < LAG_MS_MIN;
        // An hourly logger that uploads its newest reading first also goes back by an hour, but at once.
        let has_paused = reading.running_ms - self.last.running_ms >= PACE_MS_MIN;
        if reading.local_ms != self.last.local_ms {
            self.last = reading;
        } else if was_live || reading.running_ms - self.last.running_ms >= STUCK_MS_MIN {
            return 0;
        }

        let steady_ms = reading.running_ms - self.steady.running_ms;
        let keeps_pace = (reading.lead_ms() - self.steady.lead_ms()).abs() <= JITTER_MS + steady_ms / 20;
        let is_set = keeps_pace && steady_ms >= PACE_MS_MIN;
        if is_set || !keeps_pace {
            self.steady = reading;
        }
        let lag_ms = self.lead_ms - reading.lead_ms();
        let has_summer_time_ended = was_live && has_paused && (lag_ms - HOUR_MS).abs() <= JITTER_MS;
        if is_set || has_summer_time_ended || !(0..=AGE_MS_MAX).contains(&lag_ms) {
            self.lead_ms = reading.lead_ms();
        }
        self.lead_ms - reading.lead_ms()
    }
}

impl LocalReading {
    fn lead_ms(self) -> i64 {
        self.local_ms - self.running_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_800_000_000_000;

    /// Sends pairs of an arrival and a local time, both in seconds, and returns the age that each reading gets.
    fn ages_s(readings: impl IntoIterator<Item = (i64, i64)>) -> Vec<i64> {
        let mut times = DeviceTimes::default();
        let age_s = |(arrival_s, local_s): (i64, i64)| {
            let arrival = Timestamp::from_unix_ms(START_MS + arrival_s * 1000);
            let local = Timestamp::from_unix_ms(START_MS - 7 * HOUR_MS + local_s * 1000);
            let time = times.date(FieldTime::Local(local), arrival, arrival_s * 1000).unwrap_or(arrival);
            (arrival.unix_ms() - time.unix_ms()) / 1000
        };
        readings.into_iter().map(age_s).collect()
    }

    #[test]
    fn upload_with_local_times_gets_its_ages_in_any_order() {
        assert_eq!(ages_s([(0, 0), (9000, 600), (9001, 1200), (9002, 9002)]), [0, 8400, 7801, 0]);
        assert_eq!(ages_s([(0, 0), (1, -600), (2, -1200), (3, -1200), (600, 600)]), [0, 601, 1202, 1203, 0]);
        assert_eq!(ages_s([(0, 0), (1, -3600), (2, -7200)]), [0, 3601, 7202]);
        let newest_first = ages_s((0..100).map(|minute| (minute, -60 * minute)));
        assert_eq!(newest_first[99], 61 * 99);
    }

    #[test]
    fn local_clock_that_drifts_stands_still_or_changes_its_zone_stays_live() {
        assert_eq!(ages_s((0..1000).map(|hour| (hour * 3600, hour * 3580))), [0; 1000]);
        assert_eq!(ages_s((0..100).map(|minute| (minute * 60, 0))), [0; 100]);
        assert_eq!(ages_s([(0, 0), (300, 3900), (600, 601), (900, 900)]), [0; 4]);
        assert_eq!(ages_s([(0, 0), (300, -6900), (600, -6600), (900, -6300)]), [0, 7200, 0, 0]);
    }

    #[test]
    fn milliseconds_since_a_start_never_date_a_reading_in_the_past() {
        let mut times = DeviceTimes::default();
        for uptime_ms in (1_000_000_000..4_000_000_000).step_by(60_000) {
            let arrival = Timestamp::from_unix_ms(START_MS + uptime_ms);
            let time = times.date(FieldTime::Number(Timestamp::from_unix_ms(uptime_ms * 1000)), arrival, uptime_ms);
            assert!(time.is_none_or(|time| time.unix_ms() >= arrival.unix_ms() - SKEW_MS_MAX), "{uptime_ms}");
        }
    }

    #[test]
    fn unix_time_counts_again_once_it_has_shown_the_present() {
        let mut times = DeviceTimes::default();
        let arrival = Timestamp::from_unix_ms(START_MS);
        let is_dated = [8, 24 * 365, 8, 0, 8].map(|age_h| {
            let time = Timestamp::from_unix_ms(START_MS - age_h * HOUR_MS);
            times.date(FieldTime::Number(time), arrival, 0) == Some(time)
        });
        assert_eq!(is_dated, [true, false, false, true, true]);
    }
}
