//! Injectable wall clock, so that tests can control the time.
//!
//! A gateway's clock may read 1970 after boot and jump later. Use it only for timestamps: decisions about event
//! delivery must never depend on it.
//!
//! A clock is *trusted* while a time service keeps it right. A gateway can also get a trusted time from its server.
//! Other times are remembered as the time of the boot that they imply, so they advance with the running time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::{DateTime, date};
use jiff::tz::TimeZone;
use parking_lot::{Mutex, MutexGuard};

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

/// The clocks of a gateway and its server may differ by this many milliseconds, if neither is synchronized.
pub const DRIFT_MS_MAX: u64 = 300_000;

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

impl LocalTime {
    /// Returns `unix_ms` in the machine's time zone (`TZ`, /etc/localtime), or `None` if it is not plausible.
    pub fn of(unix_ms: i64) -> Option<Self> {
        let time = Timestamp::from_millisecond(unix_ms).ok()?;
        (unix_ms >= EARLIEST_MS).then(|| Self::of_civil(TimeZone::system().to_datetime(time)))
    }

    fn of_civil(time: DateTime) -> Self {
        let days_before = time.date().duration_since(date(1, 1, 1)).as_hours() / 24;
        Self {
            day: days_before as i32 + 1, // at most 3,652,059
            month: 12 * i32::from(time.year()) + i32::from(time.month()) - 1,
            day_of_month: time.day() as u8 - 1,
            minute: 60 * time.hour() as u16 + time.minute() as u16,
        }
    }
}

/// The way in which a clock is known to be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockFault {
    Unset,
    /// The clock is this far ahead of the trusted time, or behind it if the number is negative.
    Offset {
        ahead_ms: i64,
    },
    /// The clock has started this far before a time that had already passed.
    Stale {
        behind_ms: i64,
    },
}

/// A source of wall-clock time. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clock(Source, Arc<Mutex<BootTimes>>);

/// When the machine booted according to each source, in Unix milliseconds. All clones of a clock share them.
#[derive(Debug, Default)]
struct BootTimes {
    trusted_ms: Option<i64>,
    is_trusted_from_server: bool,
    /// By the wall clock, when it was last read. A change shows that somebody has set the clock.
    wall_ms: Option<i64>,
    /// By the last plausible wall clock, or by the time that an earlier process has saved.
    own_ms: Option<i64>,
    /// By the server's last answer, whether its clock is right or not.
    server_ms: Option<i64>,
    /// By the newest time in a signed command.
    signed_ms: Option<i64>,
}

#[derive(Clone, Debug)]
enum Source {
    System,
    Manual(Arc<ManualSource>),
}

#[derive(Debug)]
struct ManualSource {
    started: Instant,
    unix_ms: Arc<AtomicI64>,
    /// Running time that a test has let pass, on top of the real one.
    skipped_ms: AtomicI64,
    is_synchronized: AtomicBool,
}

impl Clock {
    pub fn system() -> Self {
        Self(Source::System, Arc::default())
    }

    /// Creates a manual clock fixed at `unix_ms`. Tests change the time through the returned atomic.
    pub fn set_to(unix_ms: i64) -> (Self, Arc<AtomicI64>) {
        let time_ms = Arc::new(AtomicI64::new(unix_ms));
        let source = ManualSource {
            started: Instant::now(),
            unix_ms: time_ms.clone(),
            skipped_ms: AtomicI64::new(0),
            is_synchronized: AtomicBool::new(false),
        };
        (Self(Source::Manual(Arc::new(source)), Arc::default()), time_ms)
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
            Source::Manual(source) => {
                signed_millis(source.started.elapsed()) + source.skipped_ms.load(Ordering::Relaxed)
            }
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
        self.boot_times().trusted_ms.map(|boot_ms| boot_ms.saturating_add(running_ms))
    }

    /// Returns when the machine booted according to the last trusted clock, without a system call.
    ///
    /// It knows of a synchronized clock only once [`Self::trusted_ms`] has seen it.
    pub fn trusted_boot_ms(&self) -> Option<i64> {
        self.boot_times().trusted_ms
    }

    /// Records that a trusted clock showed `unix_ms` when [`Self::running_ms`] was `running_ms`.
    pub fn observe_trusted(&self, unix_ms: i64, running_ms: i64) {
        let mut boot = self.boot_times();
        boot.trusted_ms = Some(unix_ms.saturating_sub(running_ms));
        boot.is_trusted_from_server = false;
    }

    /// Records that the server's clock showed `unix_ms` when [`Self::running_ms`] was `running_ms`.
    ///
    /// A server that is not trusted can only take its own earlier word back, and only if this clock agrees with it.
    pub fn observe_server(&self, unix_ms: i64, running_ms: i64, is_trusted: bool) {
        let server_ms = unix_ms.saturating_sub(running_ms);
        let wall_ms = self.wall_boot_ms();
        let is_synchronized = self.is_synchronized();
        let mut boot = self.boot_times();
        boot.server_ms = Some(server_ms);
        if is_synchronized {
            return;
        }
        if is_trusted {
            boot.trusted_ms = Some(server_ms);
            boot.is_trusted_from_server = true;
            return;
        }
        let is_contradicted = boot.trusted_ms.is_some_and(|trusted_ms| !agree(trusted_ms, server_ms));
        if boot.is_trusted_from_server && is_contradicted && agree(wall_ms, server_ms) {
            boot.trusted_ms = None;
            boot.own_ms = None;
        }
    }

    /// Returns how far this clock is ahead of the server's, if that has answered this process. Either may be wrong.
    pub fn ahead_of_server_ms(&self) -> Option<i64> {
        let server_boot_ms = self.boot_times().server_ms?;
        Some(self.wall_boot_ms().saturating_sub(server_boot_ms))
    }

    /// Returns what the server's clock shows now, if it has answered this process. That may be wrong.
    pub fn server_ms(&self) -> Option<i64> {
        self.boot_times().server_ms.map(|boot_ms| boot_ms.saturating_add(self.running_ms()))
    }

    /// Returns how this clock is wrong, if that is known. A clock that only lacks a time service has no fault.
    pub fn fault(&self) -> Option<ClockFault> {
        let trusted_ms = self.trusted_ms();
        let own_ms = self.own_ms();
        let wall_ms = self.unix_ms();
        match trusted_ms {
            _ if wall_ms < EARLIEST_MS => Some(ClockFault::Unset),
            Some(trusted_ms) if agree(wall_ms, trusted_ms) => None,
            Some(trusted_ms) => Some(ClockFault::Offset { ahead_ms: wall_ms.saturating_sub(trusted_ms) }),
            None if own_ms - wall_ms > SKEW_MS_MAX => Some(ClockFault::Stale { behind_ms: own_ms - wall_ms }),
            None => None,
        }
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

    /// Returns when the machine booted according to the wall clock. The value changes when somebody sets the clock.
    pub fn wall_boot_ms(&self) -> i64 {
        self.unix_ms().saturating_sub(self.running_ms())
    }

    /// Returns the time of this machine's clock, which does not fall back to 1970 or to the date of an image.
    ///
    /// Only setting the clock to a plausible time moves it back.
    pub fn own_ms(&self) -> i64 {
        let mut boot = self.boot_times();
        let running_ms = self.running_ms();
        let wall_ms = self.unix_ms();
        let wall_boot_ms = wall_ms.saturating_sub(running_ms);
        let was_set = boot.wall_ms.replace(wall_boot_ms).is_some_and(|before_ms| !agree(before_ms, wall_boot_ms));
        let known_ms = boot.own_ms.map_or(wall_ms, |boot_ms| boot_ms.saturating_add(running_ms));
        let is_stale = !was_set && known_ms.saturating_sub(wall_ms) > SKEW_MS_MAX;
        if wall_ms < EARLIEST_MS || is_stale {
            return known_ms.max(wall_ms);
        }
        boot.own_ms = Some(wall_boot_ms);
        wall_ms
    }

    /// Returns the last known time: the trusted one, or else [`Self::own_ms`]. Costs a system call.
    ///
    /// The credentials of devices expire against it. It ignores signed times, so that a signer whose clock is ahead
    /// cannot lock out the devices.
    pub fn credential_ms(&self) -> i64 {
        let own_ms = self.own_ms();
        self.trusted_ms().unwrap_or(own_ms)
    }

    /// Returns the Unix time in milliseconds against which signed messages expire.
    ///
    /// It is the last known time. While the clock is unset or stale, the server's time can advance it.
    pub fn expiry_ms(&self) -> i64 {
        let known_ms = self.credential_ms();
        if self.trusted_ms().is_some() || self.fault().is_none() {
            return known_ms;
        }
        let boot = self.boot_times();
        let signer_ms = boot.server_ms.or(boot.signed_ms);
        signer_ms.map_or(known_ms, |boot_ms| boot_ms.saturating_add(self.running_ms()).max(known_ms))
    }

    /// Continues from the last known time of an earlier process.
    ///
    /// `wall_boot_ms` is that process's [`Self::wall_boot_ms`], if it ran in this boot.
    pub fn resume(&self, known_ms: i64, wall_boot_ms: Option<i64>) {
        let mut boot = self.boot_times();
        boot.own_ms = Some(known_ms.saturating_sub(self.running_ms()));
        boot.wall_ms = wall_boot_ms;
    }

    /// Records that a trusted key signed something at `signed_ms`, which shows that this time has passed.
    pub fn observe_signed(&self, signed_ms: i64) {
        let mut boot = self.boot_times();
        boot.signed_ms = boot.signed_ms.max(Some(signed_ms.saturating_sub(self.running_ms())));
    }

    fn boot_times(&self) -> MutexGuard<'_, BootTimes> {
        self.1.lock()
    }

    /// Returns the milliseconds since the Unix epoch, or 0 for earlier times.
    pub fn unix_ms_or_zero(&self) -> u64 {
        u64::try_from(self.unix_ms()).unwrap_or(0)
    }

    /// Returns the trusted time, or else this clock's, in the machine's time zone. Returns `None` if it has neither.
    pub fn local(&self) -> Option<LocalTime> {
        LocalTime::of(self.trusted_ms().unwrap_or_else(|| self.unix_ms()))
    }
}

/// Returns whether two times differ by at most [`SKEW_MS_MAX`].
pub fn agree(one_ms: i64, other_ms: i64) -> bool {
    one_ms.abs_diff(other_ms) <= SKEW_MS_MAX.unsigned_abs()
}

/// Describes how far a clock is ahead of another, such as "3 days ahead of" or "5 minutes behind".
pub fn describe_offset(ahead_ms: i64) -> String {
    let seconds = ahead_ms.unsigned_abs() / 1000;
    let rounded = |unit_s: u64| (seconds + unit_s / 2) / unit_s;
    let amount = match seconds {
        0..120 => format!("{seconds} seconds"),
        120..7_200 => format!("{} minutes", rounded(60)),
        7_200..172_800 => format!("{} hours", rounded(3_600)),
        _ => format!("{} days", rounded(86_400)),
    };
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    format!("{amount} {direction}")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A gateway saves these numbers with its data usage.
    #[test]
    fn local_days_and_months_keep_their_numbers() {
        let time = LocalTime::of_civil(date(1970, 1, 1).at(23, 59, 0, 0));
        assert_eq!(time, LocalTime { day: 719_163, month: 23_640, day_of_month: 0, minute: 1439 });
    }

    #[test]
    fn test_clock_returns_the_time_that_was_set() {
        let (clock, hand) = Clock::set_to(5);
        assert_eq!(clock.unix_ms(), 5);
        hand.store(-7, Ordering::Relaxed);
        assert_eq!((clock.clone().unix_ms(), clock.local()), (-7, None));
        hand.store(1_800_000_000_000, Ordering::Relaxed);
        assert!(clock.local().is_some_and(|local| local.minute < 24 * 60));
    }

    const DAY_MS: i64 = 86_400_000;

    fn noon(day: i64) -> i64 {
        EARLIEST_MS + day * DAY_MS + DAY_MS / 2
    }

    fn day(unix_ms: i64) -> i64 {
        (unix_ms - EARLIEST_MS) / DAY_MS
    }

    #[test]
    fn clock_for_expiry_checks_follows_signed_times_only_while_it_is_unset() {
        let (clock, hand) = Clock::set_to(0);
        let day_at = |wall_ms: i64| {
            hand.store(wall_ms, Ordering::Relaxed);
            day(clock.expiry_ms())
        };
        assert_eq!([noon(900), noon(30), 0, noon(30)].map(day_at), [900, 30, 30, 30]);
        clock.observe_signed(noon(900));
        assert_eq!([noon(31), 0].map(day_at), [31, 900]);
        // The signer's clock was ahead, and is corrected.
        clock.observe_server(noon(40), clock.running_ms(), false);
        assert_eq!(day_at(0), 40);
    }

    #[test]
    fn stale_clock_makes_nothing_valid_again_until_it_is_set() {
        let (clock, hand) = Clock::set_to(noon(1));
        clock.resume(noon(30), None);
        assert_eq!([clock.credential_ms(), clock.expiry_ms()].map(day), [30, 30]);
        assert_matches!(clock.fault(), Some(ClockFault::Stale { .. }));
        hand.store(noon(20), Ordering::Relaxed);
        assert_eq!((day(clock.credential_ms()), clock.fault()), (20, None));
    }

    #[test]
    fn clock_that_was_set_between_two_starts_in_one_boot_is_not_stale() {
        let (clock, _) = Clock::set_to(noon(1));
        clock.resume(noon(400), Some(noon(400)));
        assert_eq!(day(clock.credential_ms()), 1);
    }

    #[test]
    fn trusted_time_replaces_a_remembered_future() {
        let (clock, _) = Clock::set_to(noon(400));
        clock.resume(noon(500), None);
        clock.observe_signed(noon(600));
        clock.observe_server(noon(3), clock.running_ms(), false);
        assert_eq!((clock.trusted_ms(), day(clock.credential_ms())), (None, 500));
        clock.observe_server(noon(3), clock.running_ms(), true);
        assert_eq!([clock.credential_ms(), clock.expiry_ms()].map(day), [3, 3]);
        let Some(ClockFault::Offset { ahead_ms }) = clock.fault() else { panic!("{:?}", clock.fault()) };
        assert_eq!(describe_offset(ahead_ms), "397 days ahead of");
    }

    #[test]
    fn corrected_server_takes_its_wrong_time_back() {
        let (clock, _) = Clock::set_to(noon(3));
        clock.observe_server(noon(400), clock.running_ms(), true);
        clock.observe_server(noon(7), clock.running_ms(), false);
        assert_eq!(clock.trusted_ms().map(day), Some(400));
        clock.observe_server(noon(3), clock.running_ms(), false);
        assert_eq!((clock.trusted_ms(), day(clock.credential_ms())), (None, 3));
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
