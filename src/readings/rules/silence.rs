//! Computes how long a device or series has been silent. `[pure]`

use std::ops::Range;

use super::observation::Observation;
use crate::series::SET_CLOCK_MS_MIN;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;

/// Sets the length of a silence to that of `known_ms`. A stored episode has only its rule's `for` as the length.
///
/// The length is rounded down to whole days, hours or minutes. Other observations stay as they are, and so does a
/// silence whose start is from a clock that was not set.
pub fn extend_silence(observation: &mut Observation, known_ms: Range<i64>) {
    let Observation::Silence { for_ms, .. } = observation else { return };
    if known_ms.start < SET_CLOCK_MS_MIN {
        return;
    }
    let lasted_ms = known_ms.end.saturating_sub(known_ms.start);
    let unit_ms = [DAY_MS, HOUR_MS].into_iter().find(|unit_ms| lasted_ms >= 2 * unit_ms).unwrap_or(MINUTE_MS);
    *for_ms = (lasted_ms - lasted_ms % unit_ms).max(*for_ms);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_as_long_as_it_has_lasted_and_never_shorter_than_its_rule() {
        for (rule_ms, lasted_ms, text) in [
            (1000, 59_000, "1s"),
            (1000, 104_000, "1min"),
            (MINUTE_MS, 26 * MINUTE_MS + 999, "26min"),
            (MINUTE_MS, 26 * HOUR_MS + MINUTE_MS, "26h"),
            (HOUR_MS, 9 * DAY_MS + HOUR_MS, "9d"),
            (150 * MINUTE_MS, 151 * MINUTE_MS, "150min"),
            (HOUR_MS, -DAY_MS, "1h"),
        ] {
            let mut silence = Observation::Silence { for_ms: rule_ms };
            extend_silence(&mut silence, SET_CLOCK_MS_MIN..SET_CLOCK_MS_MIN + lasted_ms);
            assert_eq!(silence.describe("t", None), format!("t has had no value for {text}"));
        }
    }

    #[test]
    fn silence_since_1970_keeps_the_length_of_its_rule() {
        let mut silence = Observation::Silence { for_ms: HOUR_MS };
        extend_silence(&mut silence, 1000..SET_CLOCK_MS_MIN);
        assert_eq!(silence, Observation::Silence { for_ms: HOUR_MS });
    }
}
