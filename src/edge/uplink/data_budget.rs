//! Enforces daily and monthly data limits and quiet hours on the uplink. [pure]

use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use tidegate_common::sys::clock::LocalTime;
use tidegate_config::edge::{self, Hours};
use tidegate_config::units::format_size;

/// Interval at which the daily data limit resets while the gateway's clock is not set.
const DAY: Duration = Duration::from_secs(86_400);
const MONTH: Duration = Duration::from_secs(31 * 86_400);

/// Data limits and quiet hours of the whole uplink or of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLimits {
    per_day: Option<u64>,
    per_month: Option<u64>,
    quiet: Vec<Hours>,
}

impl From<&edge::Uplink> for DataLimits {
    fn from(uplink: &edge::Uplink) -> Self {
        Self { per_day: uplink.max_per_day, per_month: uplink.max_per_month, quiet: uplink.quiet_hours.clone() }
    }
}

impl From<&edge::Lane> for DataLimits {
    fn from(lane: &edge::Lane) -> Self {
        Self { per_day: lane.max_per_day, per_month: lane.max_per_month, quiet: lane.quiet_hours.clone() }
    }
}

impl DataLimits {
    /// Returns whether no limit and no quiet hours are configured.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the smaller of the daily and monthly limits, in bytes.
    pub fn smallest(&self) -> Option<u64> {
        self.per_day.into_iter().chain(self.per_month).min()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// Sending is not allowed at this time of day, because of the configured quiet hours.
    QuietHours(Hours),
    /// The daily limit of this many bytes is used up.
    DailyLimit(u64),
    /// The monthly limit of this many bytes is used up.
    MonthlyLimit(u64),
}

impl fmt::Display for PauseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::QuietHours(hours) => write!(f, "delivery is paused during {hours} (quiet_hours)"),
            Self::DailyLimit(bytes) => {
                write!(
                    f,
                    "the daily limit of {} is used up (max_per_day); delivery resumes at midnight",
                    format_size(*bytes)
                )
            }
            Self::MonthlyLimit(bytes) => {
                write!(
                    f,
                    "the monthly limit of {} is used up (max_per_month); delivery resumes next month",
                    format_size(*bytes)
                )
            }
        }
    }
}

/// Bytes transferred in the current day and month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataUsage {
    day: i32,
    pub day_bytes: u64,
    month: i32,
    pub month_bytes: u64,
    /// Time since the daily and monthly usage counters were reset, measured while the system clock is not set.
    ///
    /// Persisted, so that a gateway that restarts every night is not paused forever.
    #[serde(default)]
    undated: [Duration; 2],
    #[serde(skip)]
    counted: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
pub struct DataBudget {
    pub limits: DataLimits,
    pub used: DataUsage,
}

impl DataBudget {
    /// Resets the daily and monthly data usage based on elapsed time. Used while the system clock is not set, so that
    /// an exhausted limit does not block sending forever.
    ///
    /// Returns `true` once per hour, when the usage should be saved.
    pub fn advance_undated(&mut self, now: Instant) -> bool {
        let used = &mut self.used;
        let step = now.saturating_duration_since(used.counted.replace(now).unwrap_or(now));
        let [day, month] = &mut used.undated;
        let hours = month.as_secs() / 3600;
        (*day, *month) = (*day + step, *month + step);
        let is_new_hour = month.as_secs() / 3600 > hours;
        if *day >= DAY {
            (*day, used.day_bytes) = (Duration::ZERO, 0);
        }
        if *month >= MONTH {
            (*month, used.month_bytes) = (Duration::ZERO, 0);
        }
        is_new_hour
    }

    /// Adds `bytes` to the daily and monthly data usage.
    ///
    /// If the date is unknown, the bytes count toward the last known day and month until
    /// [`DataBudget::advance_undated`] resets the usage.
    pub fn count(&mut self, bytes: u64, now: Option<LocalTime>) {
        let used = &mut self.used;
        if let Some(now) = now {
            // Setting the clock back must not reset the usage.
            used.day_bytes = if now.day > used.day { 0 } else { used.day_bytes };
            used.month_bytes = if now.month > used.month { 0 } else { used.month_bytes };
            (used.day, used.month) = (now.day, now.month);
            (used.undated, used.counted) = ([Duration::ZERO; 2], None);
        }
        used.day_bytes += bytes;
        used.month_bytes += bytes;
    }

    /// Returns the number of bytes that may still be sent, or the reason why delivery is paused.
    pub fn remaining(&self, now: Option<LocalTime>) -> Result<u64, PauseReason> {
        let DataLimits { per_day, per_month, quiet } = &self.limits;
        if let Some(hours) = now.and_then(|now| quiet.iter().find(|hours| hours.contains(now.minute))) {
            return Err(PauseReason::QuietHours(*hours));
        }
        let left = |limit: &Option<u64>, used: u64| limit.map_or(u64::MAX, |limit| limit.saturating_sub(used));
        match (left(per_day, self.used.day_bytes), left(per_month, self.used.month_bytes)) {
            (_, 0) => Err(PauseReason::MonthlyLimit(per_month.unwrap_or_default())),
            (0, _) => Err(PauseReason::DailyLimit(per_day.unwrap_or_default())),
            (day, month) => Ok(day.min(month)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(day: i32, month: i32, minute: u16) -> Option<LocalTime> {
        Some(LocalTime { day, month, minute })
    }

    #[test]
    fn daily_and_monthly_data_limits_hold_despite_wrong_clock() {
        let limits = DataLimits { per_day: Some(100), per_month: Some(250), quiet: Vec::new() };
        let mut budget = DataBudget { limits, used: DataUsage::default() };
        budget.count(60, at(10, 1, 0));
        assert_eq!(budget.remaining(at(10, 1, 0)), Ok(40));
        budget.count(50, None);
        assert_eq!(budget.remaining(None), Err(PauseReason::DailyLimit(100)));
        budget.count(0, at(9, 1, 0));
        assert_eq!(budget.remaining(at(9, 1, 0)), Err(PauseReason::DailyLimit(100)), "the clock was set back");
        budget.count(99, at(11, 1, 0));
        assert_eq!(budget.remaining(at(11, 1, 0)), Ok(1));
        budget.count(50, at(12, 1, 0));
        assert_eq!(budget.remaining(at(12, 1, 0)), Err(PauseReason::MonthlyLimit(250)));
        budget.count(1, at(32, 2, 0));
        assert_eq!(budget.remaining(at(32, 2, 0)), Ok(99));
    }

    #[test]
    fn data_limits_reset_while_the_date_is_unknown() {
        let limits = DataLimits { per_day: Some(100), per_month: Some(150), quiet: Vec::new() };
        let mut budget = DataBudget { limits, used: DataUsage::default() };
        let (start, hour) = (Instant::now(), Duration::from_secs(3600));
        let mut left = |hours: u32, bytes| {
            budget.advance_undated(start + hour * hours);
            budget.count(bytes, None);
            budget.remaining(None)
        };
        assert_eq!(left(0, 100), Err(PauseReason::DailyLimit(100)));
        assert_eq!(left(23, 0), Err(PauseReason::DailyLimit(100)));
        assert_eq!(left(24, 0), Ok(50));
        assert_eq!(left(25, 50), Err(PauseReason::MonthlyLimit(150)));
        assert_eq!(left(30 * 24, 0), Err(PauseReason::MonthlyLimit(150)));
        assert_eq!(left(31 * 24, 0), Ok(100));
    }

    #[test]
    fn uplink_daily_data_usage_resets_despite_unset_clock_and_nightly_restarts() {
        let (start, mut used) = (Instant::now(), DataUsage { day_bytes: 100, ..DataUsage::default() });
        for _ in 0..2 {
            let mut budget = DataBudget { limits: DataLimits::default(), used };
            let hours = (0..24).filter(|hour: &u64| budget.advance_undated(start + Duration::from_secs(*hour * 3600)));
            assert_eq!(hours.count(), 23);
            used = serde_json::from_slice(&serde_json::to_vec(&budget.used).unwrap()).unwrap();
        }
        assert_eq!(used.day_bytes, 0);
    }

    #[test]
    fn quiet_hours_pause_the_uplink_only_when_the_clock_is_set() {
        let quiet = vec![Hours::parse("22:00-06:00").unwrap()];
        let budget = DataBudget { limits: DataLimits { quiet, ..DataLimits::default() }, used: DataUsage::default() };
        let held = budget.remaining(at(1, 1, 23 * 60)).unwrap_err().to_string();
        assert_eq!(held, "delivery is paused during 22:00-06:00 (quiet_hours)");
        assert_eq!((budget.remaining(at(1, 1, 6 * 60)), budget.remaining(None)), (Ok(u64::MAX), Ok(u64::MAX)));
    }
}
