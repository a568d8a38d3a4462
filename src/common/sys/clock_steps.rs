//! Notices when the system clock is set, by comparing it with running time.

use super::clock::{Clock, SKEW_MS_MAX};

#[derive(Debug)]
pub struct ClockSteps {
    clock: Clock,
    /// When the machine booted, according to the system clock at the last look.
    boot_ms: i64,
}

impl ClockSteps {
    pub fn new(clock: Clock) -> Self {
        Self { boot_ms: clock.unix_ms() - clock.running_ms(), clock }
    }

    /// Returns how far the clock was set forward since the last call, if that is more than [`SKEW_MS_MAX`] either way.
    pub fn take_ms(&mut self) -> Option<i64> {
        let boot_ms = self.clock.unix_ms() - self.clock.running_ms();
        let step_ms = boot_ms - std::mem::replace(&mut self.boot_ms, boot_ms);
        (step_ms.abs() > SKEW_MS_MAX).then_some(step_ms)
    }
}
