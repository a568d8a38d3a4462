//! Asks the kernel about its clocks, for which neither `std` nor `rustix` has a call.
#![allow(unsafe_code)] // calls adjtimex and clock_gettime

/// The kernel's bound for the error of a clock that nobody synchronizes, in microseconds (`NTP_PHASE_LIMIT`).
const UNSYNCHRONIZED_ERROR_US: i64 = 16_000_000;

/// Returns whether a time service keeps the system clock right (adjtimex(2)), or `false` if the call is forbidden.
///
/// Like `timedatectl`, this looks at the maximum error. chrony clears the flag `STA_UNSYNC` only with `rtcsync`.
#[allow(clippy::useless_conversion)] // the field has 32 bits on some targets
pub(super) fn is_synchronized() -> bool {
    // SAFETY: the struct has only integers, so any bytes are valid. With `modes` 0, the call changes nothing.
    let (result, state) = unsafe {
        let mut state: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut state), state)
    };
    result >= 0 && i64::from(state.maxerror) < UNSYNCHRONIZED_ERROR_US
}

/// Returns the milliseconds since the machine booted, including the time for which it was suspended.
#[allow(clippy::useless_conversion)] // the fields have 32 bits on some targets
pub(super) fn since_boot_ms() -> i64 {
    // SAFETY: the struct has only integers, and the kernel writes nothing else.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time);
        time
    };
    i64::from(time.tv_sec) * 1000 + i64::from(time.tv_nsec) / 1_000_000
}
