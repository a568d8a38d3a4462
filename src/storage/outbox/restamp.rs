//! Gives a stored event the time and the marks that follow from its clock period. `[pure]`
//!
//! The event on disk never changes. The same period always gives the same result, so every resend has the same time.

use super::StoredEvent;
use super::clock_periods::{Certainty, Period, period_of};
use tidegate_common::event::Timestamp;
use tidegate_common::event::record::{self, TimeOrigin};
use tidegate_common::event::time::{CLOCK, CLOCK_CORRECTED, CLOCK_UNCERTAIN, ORIGINAL_TIME, RECEIVED_TIME};
use tidegate_common::sys::clock::SKEW_MS_MAX;

/// A smaller step of the clock cannot be told from the time that an event waits for its commit.
const COMMIT_DELAY_MS_MAX: u64 = 10_000;

/// Returns the event as it is delivered, or `None` if that is how it is stored.
pub fn restamp(stored: &StoredEvent, periods: &[Period]) -> Option<StoredEvent> {
    let period = period_of(periods, stored.seq)?;
    let (time, origin) = record::peek_time(&stored.record)?;
    match origin {
        TimeOrigin::Gateway => correct(stored, time, period),
        TimeOrigin::Sender => add_arrival(stored, time, period),
        TimeOrigin::Settled => None,
    }
}

fn correct(stored: &StoredEvent, time: Timestamp, period: &Period) -> Option<StoredEvent> {
    // The clock may have been set after it gave the time, and before the commit.
    let delay_ms = stored.accepted_ms.saturating_sub(time.unix_ms());
    let is_before_step = period.step_ms.unsigned_abs() > COMMIT_DELAY_MS_MAX
        && delay_ms.abs_diff(period.step_ms) < delay_ms.unsigned_abs();
    let shift_ms = if is_before_step { period.shift_ms.saturating_add(period.step_ms) } else { period.shift_ms };
    if shift_ms == 0 && !period.certainty.is_uncertain() {
        return None;
    }
    let mark = if period.certainty == Certainty::Known { CLOCK_CORRECTED } else { CLOCK_UNCERTAIN };
    let mut attributes = vec![(CLOCK, mark.to_owned())];
    if shift_ms != 0 {
        attributes.push((ORIGINAL_TIME, time.to_string()));
    }
    let shifted = Timestamp::from_unix_ns(time.unix_ns().saturating_add(shift_ms.saturating_mul(1_000_000)));
    rewrite(stored, shifted, attributes)
}

fn add_arrival(stored: &StoredEvent, time: Timestamp, period: &Period) -> Option<StoredEvent> {
    let arrival_ms = stored.accepted_ms.saturating_add(period.shift_ms);
    let ahead_ms = time.unix_ms().saturating_sub(arrival_ms);
    // The cloud moves a reading that is ahead of its arrival. A gateway on its own may have a stale date for ever.
    let is_believed = period.certainty == Certainty::Known || period.is_joined;
    let is_far = ahead_ms < -SKEW_MS_MAX || ahead_ms > SKEW_MS_MAX && is_believed;
    if !is_far || period.certainty.is_uncertain() {
        return None;
    }
    rewrite(stored, time, vec![(RECEIVED_TIME, Timestamp::from_unix_ms(arrival_ms).to_string())])
}

/// Returns `None` for a damaged record, which its reader reports.
fn rewrite(stored: &StoredEvent, time: Timestamp, attributes: Vec<(&str, String)>) -> Option<StoredEvent> {
    let mut event = record::decode(&stored.record).ok()?.0.to_event();
    event.time = time;
    event.extensions.extend(attributes.into_iter().map(|(name, value)| (name.to_owned(), value)));
    let mut bytes = Vec::new();
    record::encode(&event, &mut bytes);
    Some(StoredEvent { record: bytes.into(), ..*stored })
}

#[cfg(test)]
mod tests {
    use super::Certainty::{Doubtful, Estimated, Known, Unconfirmed};
    use super::*;
    use tidegate_common::event::testing::sample;
    use tidegate_common::event::{EXTENSIONS_MAX, Event};

    const HOUR_MS: i64 = 3_600_000;

    fn period(certainty: Certainty, shift_hours: i64) -> Period {
        Period { first: 1, boot_ms: None, step_ms: 0, shift_ms: shift_hours * HOUR_MS, certainty, is_joined: false }
    }

    fn event(hour: i64, time_is_ours: bool) -> Event {
        Event { time: Timestamp::from_unix_ms(hour * HOUR_MS), time_is_ours, extensions: Vec::new(), ..sample("1") }
    }

    /// Returns `event` as it is delivered, if it was accepted at 05:00.
    fn deliver(event: &Event, period: Period) -> Event {
        let mut bytes = Vec::new();
        record::encode(event, &mut bytes);
        let stored = StoredEvent { seq: 1, accepted_ms: 5 * HOUR_MS, record: bytes.into() };
        record::decode(&restamp(&stored, &[period]).unwrap_or(stored).record).unwrap().0.to_event()
    }

    fn outline(event: &Event, period: Period) -> String {
        let delivered = deliver(event, period);
        let attributes: String = delivered.extensions.iter().map(|(name, value)| format!(" {name}={value}")).collect();
        format!("{}{attributes}", delivered.time).replace("1970-01-01T", "").replace(":00:00Z", "")
    }

    #[test]
    fn time_of_the_gateway_is_shifted_and_marked() {
        for (period, expected) in [
            (period(Known, 0), "05"),
            (period(Unconfirmed, 0), "05"),
            (period(Known, -2), "03 tgclock=corrected tgoriginaltime=05"),
            (period(Estimated, 2), "07 tgclock=uncertain tgoriginaltime=05"),
            (period(Doubtful, 0), "05 tgclock=uncertain"),
        ] {
            assert_eq!(outline(&event(5, true), period), expected);
        }
    }

    #[test]
    fn time_from_just_before_a_step_is_corrected() {
        let stepped = Period { step_ms: 4 * HOUR_MS, ..period(Known, 0) };
        assert_eq!(outline(&event(1, true), stepped), "05 tgclock=corrected tgoriginaltime=01");
        assert_eq!(outline(&event(5, true), stepped), "05");
    }

    #[test]
    fn time_of_the_sender_gets_its_arrival_only_from_a_credible_clock() {
        for (hour, period, expected) in [
            (5, period(Unconfirmed, 0), "05"),
            (7, period(Known, 2), "07"),
            (4, period(Unconfirmed, 0), "04 tgreceived=05"),
            (5, period(Known, 2), "05 tgreceived=07"),
            (6, period(Known, 0), "06 tgreceived=05"),
            (6, period(Unconfirmed, 0), "06"),
            (6, Period { is_joined: true, ..period(Unconfirmed, 0) }, "06 tgreceived=05"),
            (4, period(Estimated, 2), "04"),
        ] {
            assert_eq!(outline(&event(hour, false), period), expected);
        }
    }

    #[test]
    fn marks_do_not_count_against_the_limit_of_extensions() {
        let extensions = (0..EXTENSIONS_MAX).map(|n| (format!("e{n}"), String::new())).collect();
        let delivered = deliver(&Event { extensions, ..event(5, true) }, period(Known, 2));
        assert_eq!((delivered.extensions.len(), delivered.check()), (EXTENSIONS_MAX + 2, Ok(())));
    }
}
