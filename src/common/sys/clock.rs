//! Injectable wall clock, so that tests can control the time.
//!
//! A gateway's clock may read 1970 after boot and jump later. Use it only for timestamps: decisions about event
//! delivery must never depend on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Datelike as _, Timelike as _};

use crate::sys::duration::signed_millis;
use crate::sys::kernel_clock;

/// Earliest plausible system time (2026-01-01), in Unix seconds.
///
/// This program was written after that date, so an earlier time means that the clock has not been set.
pub const EARLIEST_S: u64 = 1_767_225_600;
pub const EARLIEST_MS: i64 = 1000 * EARLIEST_S as i64;

/// Timestamps before this date (2024-01-01, in Unix milliseconds) indicate that the system clock has not been set.
///
/// Used by storage and certificate generation.
pub const MIN_PLAUSIBLE_MS: i64 = 1_704_067_200_000;

/// Clocks that differ by at most this many milliseconds count as agreeing.
pub const SKEW_MS_MAX: i64 = 60_000;

/// The value of [`PastTimes::boot_ms`] until a trusted clock has told the time.
const UNKNOWN: i64 = i64::MIN;

/// The date and time of day in the gateway's time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalTime {
    /// Number of days since the start of year 1, used to detect that the day has changed.
    pub day: i32,
    /// Number of months since year 0, used to detect that the month has changed.
    pub month: i32,
    /// Days since the first of the month.
    pub day_of_month: u8,
    /// Minutes since local midnight.
    pub minute: u16,
}

/// A source of wall-clock time. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clock(Source, Arc<PastTimes>);

/// Lower bounds for the current time, in Unix milliseconds. Expiry checks use them when the wall clock jumps back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownTime {
    /// The last plausible time of this machine's clock, plus the running time since.
    pub own_ms: i64,
    /// Like `own_ms`, but while the clock is not set, the timestamp of a signed command can also advance it.
    pub estimate_ms: i64,
    /// The newest timestamp of a signed command, capped at the wall clock time when it arrived.
    pub confirmed_ms: i64,
}

/// The [`KnownTime`] that all clones of a clock share.
#[derive(Debug)]
struct PastTimes {
    started: Instant,
    /// The value of [`KnownTime::own_ms`] at `started`.
    own_start_ms: AtomicI64,
    /// The value of [`KnownTime::estimate_ms`] at `started`.
    estimate_start_ms: AtomicI64,
    confirmed_ms: AtomicI64,
    /// When the machine booted, according to the last trusted clock.
    boot_ms: AtomicI64,
}

impl PastTimes {
    fn new() -> Arc<Self> {
        let [own_start_ms, estimate_start_ms, confirmed_ms] = [0; 3].map(AtomicI64::new);
        let boot_ms = AtomicI64::new(UNKNOWN);
        Arc::new(Self { started: Instant::now(), own_start_ms, estimate_start_ms, confirmed_ms, boot_ms })
    }

    fn running_ms(&self) -> i64 {
        signed_millis(self.started.elapsed())
    }
}

#[derive(Clone, Debug)]
enum Source {
    System,
    Manual(Arc<ManualSource>),
}

#[derive(Debug, Default)]
struct ManualSource {
    unix_ms: Arc<AtomicI64>,
    /// Running time that a test has let pass, on top of the real one.
    skipped_ms: AtomicI64,
    is_synchronized: AtomicBool,
}

impl Clock {
    pub fn system() -> Self {
        Self(Source::System, PastTimes::new())
    }

    /// Creates a manual clock fixed at `unix_ms`. Tests change the time through the returned atomic.
    pub fn set_to(unix_ms: i64) -> (Self, Arc<AtomicI64>) {
        let time_ms = Arc::new(AtomicI64::new(unix_ms));
        let source = ManualSource { unix_ms: time_ms.clone(), ..ManualSource::default() };
        (Self(Source::Manual(Arc::new(source)), PastTimes::new()), time_ms)
    }

    /// Lets time pass on a manual clock, so that [`Self::unix_ms`] and [`Self::running_ms`] advance together.
    #[cfg(any(test, feature = "testing"))]
    pub fn skip_ms(&self, time_ms: i64) {
        if let Source::Manual(source) = &self.0 {
            source.unix_ms.fetch_add(time_ms, Ordering::Relaxed);
            source.skipped_ms.fetch_add(time_ms, Ordering::Relaxed);
        }
    }

    /// Sets whether a manual clock counts as synchronized.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_synchronized(&self, is_synchronized: bool) {
        if let Source::Manual(source) = &self.0 {
            source.is_synchronized.store(is_synchronized, Ordering::Relaxed);
        }
    }

    /// Returns the milliseconds since the machine booted. They never jump, and all processes of one boot share them.
    pub fn running_ms(&self) -> i64 {
        match &self.0 {
            Source::System => kernel_clock::since_boot_ms(),
            Source::Manual(source) => self.1.running_ms() + source.skipped_ms.load(Ordering::Relaxed),
        }
    }

    /// Returns whether a time service, such as chrony, keeps this clock right. Costs a system call.
    pub fn is_synchronized(&self) -> bool {
        let is_reported = match &self.0 {
            Source::System => kernel_clock::is_synchronized(),
            Source::Manual(source) => source.is_synchronized.load(Ordering::Relaxed),
        };
        is_reported && self.unix_ms() >= EARLIEST_MS
    }

    /// Returns the true time in Unix milliseconds, if this process has reason to know it. Costs a system call.
    ///
    /// It is this clock's time while that is synchronized. Otherwise it is the last time of a trusted clock, plus the
    /// running time since.
    pub fn trusted_ms(&self) -> Option<i64> {
        let running_ms = self.running_ms();
        if self.is_synchronized() {
            let unix_ms = self.unix_ms();
            self.observe_trusted(unix_ms, running_ms);
            return Some(unix_ms);
        }
        let boot_ms = self.1.boot_ms.load(Ordering::Relaxed);
        (boot_ms != UNKNOWN).then(|| boot_ms.saturating_add(running_ms))
    }

    /// Records that a trusted clock showed `unix_ms` when [`Self::running_ms`] was `running_ms`.
    pub fn observe_trusted(&self, unix_ms: i64, running_ms: i64) {
        self.1.boot_ms.store(unix_ms.saturating_sub(running_ms), Ordering::Relaxed);
    }

    /// Returns the milliseconds since the Unix epoch, negative for earlier times.
    #[allow(clippy::disallowed_methods)] // only this type may read the system clock
    pub fn unix_ms(&self) -> i64 {
        match &self.0 {
            Source::System => match SystemTime::now().duration_since(UNIX_EPOCH) {
                Ok(after) => signed_millis(after),
                Err(before) => -signed_millis(before.duration()),
            },
            Source::Manual(source) => source.unix_ms.load(Ordering::Relaxed),
        }
    }

    /// Returns the Unix time in milliseconds against which the credentials of devices expire.
    ///
    /// It does not fall back to 1970. It ignores signed times, so that a signer whose clock is ahead cannot lock out
    /// the devices.
    pub fn credential_ms(&self) -> i64 {
        self.known_time().own_ms
    }

    /// Returns the Unix time in milliseconds against which signed messages expire.
    ///
    /// Unlike [`Clock::unix_ms`], it does not fall back to 1970, which would make everything valid again.
    pub fn expiry_ms(&self) -> i64 {
        let KnownTime { estimate_ms, confirmed_ms, .. } = self.known_time();
        estimate_ms.max(confirmed_ms)
    }

    /// Returns the times to save for the next start. A plausible wall clock replaces all but the confirmed time.
    pub fn known_time(&self) -> KnownTime {
        let wall_ms = self.unix_ms();
        let past = &self.1;
        let [own_ms, estimate_ms] = [&past.own_start_ms, &past.estimate_start_ms].map(|start_ms| {
            if wall_ms >= EARLIEST_MS {
                start_ms.store(wall_ms - past.running_ms(), Ordering::Relaxed);
                wall_ms
            } else {
                start_ms.load(Ordering::Relaxed).saturating_add(past.running_ms()).max(wall_ms)
            }
        });
        KnownTime { own_ms, estimate_ms, confirmed_ms: past.confirmed_ms.load(Ordering::Relaxed) }
    }

    /// Raises the known times to at least `known`.
    pub fn raise_to(&self, known: KnownTime) {
        let running_ms = self.1.running_ms();
        self.1.own_start_ms.fetch_max(known.own_ms.saturating_sub(running_ms), Ordering::Relaxed);
        self.1.estimate_start_ms.fetch_max(known.estimate_ms.saturating_sub(running_ms), Ordering::Relaxed);
        self.1.confirmed_ms.fetch_max(known.confirmed_ms, Ordering::Relaxed);
    }

    /// Records that a trusted key signed something at `signed_ms`, which shows that this time has passed.
    pub fn observe_signed(&self, signed_ms: i64) {
        self.raise_to(KnownTime { own_ms: 0, estimate_ms: signed_ms, confirmed_ms: signed_ms.min(self.unix_ms()) });
    }

    /// Returns the milliseconds since the Unix epoch, or 0 for earlier times.
    pub fn unix_ms_or_zero(&self) -> u64 {
        u64::try_from(self.unix_ms()).unwrap_or(0)
    }

    /// Returns the time in the machine's time zone (`TZ`, /etc/localtime), or `None` if the clock has not been set.
    pub fn local(&self) -> Option<LocalTime> {
        let now = self.unix_ms();
        let time = DateTime::from_timestamp_millis(now)?.with_timezone(&chrono::Local);
        (now >= EARLIEST_MS).then(|| LocalTime {
            day: time.num_days_from_ce(),
            month: 12 * time.year() + time.month0() as i32, // at most 11
            day_of_month: time.day0() as u8,                // at most 30
            minute: (60 * time.hour() + time.minute()) as u16, // at most 1439
        })
    }

    /// Returns the nanoseconds since the Unix epoch at the system's resolution, or 0 for earlier times.
    #[allow(clippy::disallowed_methods)] // only this type may read the system clock
    pub fn unix_ns(&self) -> u64 {
        match &self.0 {
            Source::System => {
                let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
            }
            Source::Manual(_) => self.unix_ms_or_zero().saturating_mul(1_000_000),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_clock_returns_the_time_that_was_set() {
        let (clock, hand) = Clock::set_to(5);
        assert_eq!((clock.unix_ms(), clock.unix_ns()), (5, 5_000_000));
        hand.store(-7, Ordering::Relaxed);
        assert_eq!((clock.clone().unix_ms(), clock.local()), (-7, None));
        hand.store(1_800_000_000_000, Ordering::Relaxed);
        assert!(clock.local().is_some_and(|local| local.minute < 24 * 60));
    }

    #[test]
    fn clock_for_expiry_checks_never_falls_behind_last_signed_timestamp() {
        const DAY_MS: i64 = 86_400_000;
        let (clock, hand) = Clock::set_to(0);
        let day_at = |wall_ms: i64| {
            hand.store(wall_ms, Ordering::Relaxed);
            (clock.expiry_ms() - EARLIEST_MS) / DAY_MS
        };
        let noon = |day: i64| EARLIEST_MS + day * DAY_MS + DAY_MS / 2;
        assert_eq!([noon(900), noon(30), 0, noon(30)].map(day_at), [900, 30, 30, 30]);
        clock.observe_signed(noon(20));
        assert_eq!([noon(1), 0, noon(30)].map(day_at), [20, 20, 30]);
        // A signer whose clock is ahead cannot move a clock that is set.
        clock.observe_signed(noon(900));
        assert_eq!(day_at(noon(31)), 31);
    }

    #[test]
    fn signed_timestamp_from_the_future_does_not_advance_credential_expiry_clock() {
        let (right_ms, wrong_ms) = (EARLIEST_MS + 1000, 2 * EARLIEST_MS);
        let (clock, hand) = Clock::set_to(0);
        clock.observe_signed(wrong_ms);
        assert!(clock.credential_ms() < EARLIEST_MS, "while the clock is not set");
        // The gateway and the signer share a wrong time server, which is then corrected.
        hand.store(wrong_ms, Ordering::Relaxed);
        clock.observe_signed(wrong_ms);
        hand.store(right_ms, Ordering::Relaxed);
        assert_eq!(clock.credential_ms(), right_ms);
    }
}
