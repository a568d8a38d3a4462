//! Adds up a gateway's link bytes from its heartbeats, and scales them to a month. `[pure]`
//!
//! A heartbeat has the bytes and the running time since its process started. So no wall clock takes part, and the next
//! heartbeat makes up for a lost one. After the last heartbeat of a process, neither bytes nor time are counted.

use tidegate_api::gateways::LinkUsageView;

const MONTH_S: u64 = 30 * 86_400;

/// In a shorter time, the bytes of connecting would decide the result.
const OBSERVED_S_MIN: u64 = 3600;

/// The running time after which a period is complete. Two periods are kept, so a month later a change is fully seen.
const PERIOD_S: u64 = MONTH_S / 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkUsage {
    /// The ID of the process that sent the last heartbeat.
    pub(super) process: u64,
    /// The totals in that heartbeat.
    pub(super) of_process: Period,
    pub(super) current: Period,
    pub(super) previous: Period,
}

/// A running time, and the link bytes in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period {
    pub bytes: u64,
    pub seconds: u64,
}

impl LinkUsage {
    /// Records the `totals` in a heartbeat of the process with the hexadecimal ID `process`.
    pub fn record(&mut self, process: &str, totals: Period) {
        let process = u64::from_str_radix(process, 16).unwrap_or_default();
        let counted = if process == self.process { self.of_process } else { Period::default() };
        // An older heartbeat has nothing new.
        let Some(seconds) = totals.seconds.checked_sub(counted.seconds) else { return };
        self.process = process;
        self.of_process = totals;
        // If the count has fallen, the bytes since the last heartbeat are unknown.
        let Some(bytes) = totals.bytes.checked_sub(counted.bytes) else { return };
        self.current = self.current.plus(Period { bytes, seconds });
        if self.current.seconds >= PERIOD_S {
            self.previous = std::mem::take(&mut self.current);
        }
    }

    /// Returns `None` if nothing was counted.
    pub fn view(&self) -> Option<LinkUsageView> {
        let Period { bytes, seconds } = self.previous.plus(self.current);
        if bytes == 0 {
            return None;
        }
        let bytes_per_month = (seconds >= OBSERVED_S_MIN).then(|| {
            let scaled = u128::from(bytes) * u128::from(MONTH_S) / u128::from(seconds);
            u64::try_from(scaled).unwrap_or(u64::MAX)
        });
        Some(LinkUsageView { bytes, observed_s: seconds, bytes_per_month })
    }
}

impl Period {
    fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_add(other.bytes), seconds: self.seconds.saturating_add(other.seconds) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays heartbeats, each with its process, bytes and seconds.
    fn play(heartbeats: impl IntoIterator<Item = (&'static str, u64, u64)>) -> LinkUsageView {
        let mut usage = LinkUsage::default();
        for (process, bytes, seconds) in heartbeats {
            usage.record(process, Period { bytes, seconds });
        }
        usage.view().unwrap()
    }

    #[test]
    fn month_is_unknown_for_the_first_hour() {
        assert!(LinkUsage::default().view().is_none());
        assert_eq!(play([("a", 1000, 0)]).bytes_per_month, None);
        assert_eq!(play([("a", 1000, 3599)]).bytes_per_month, None);
        assert_eq!(play([("a", 1000, 3600)]).bytes_per_month, Some(720_000));
    }

    #[test]
    fn processes_add_up_and_repeated_heartbeats_count_once() {
        let view = play([("a", 100, 10), ("a", 300, 30), ("a", 100, 10), ("a", 300, 30), ("b", 400, 40)]);
        assert_eq!((view.bytes, view.observed_s), (700, 70));
    }

    #[test]
    fn time_in_which_the_count_fell_is_left_out() {
        let view = play([("a", 500, 10), ("a", 200, 30), ("a", 250, 35)]);
        assert_eq!((view.bytes, view.observed_s), (550, 15));
    }

    #[test]
    fn earlier_rate_is_forgotten_within_a_month() {
        for busy_days in 1..40_u64 {
            let heartbeat = |day: u64| ("a", 1000 * day.min(busy_days) + day, day * 86_400);
            assert_eq!(play((1..=busy_days + 30).map(heartbeat)).bytes_per_month, Some(30), "{busy_days}");
        }
    }

    #[test]
    fn huge_counts_saturate() {
        assert_eq!(play([("a", u64::MAX, 3600), ("b", u64::MAX, 1)]).bytes_per_month, Some(u64::MAX));
    }
}
