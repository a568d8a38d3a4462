//! Notices that an RTU unit's replies outnumber its requests, and holds a poll's values back until that would show.
//!
//! A repeated reply, or one to another master, passes for the reply to the request that is in flight. The true reply
//! still comes, about one reply time later. Other units may use the line meanwhile, because their replies differ.
//!
//! A *unit* is one device on the line, and a reply without a request is a *surplus* reply. The line *counts* a frame
//! when it reads it, and decides whether it is one.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::error::ReadError;
use tidegate_config::modbus::Modbus;

/// A hold lasts for this multiple of the unit's slowest reply, plus the margin.
const HOLD_FACTOR: f64 = 1.5;
const HOLD_MARGIN: Duration = Duration::from_millis(10);

/// The slowest reply time shrinks by this fraction with each poll, so that one outlier is forgotten.
const DECAY_DIVISOR: u32 = 16;

/// Time after a surplus reply for which the line is suspect, and the factor by which its holds are then longer.
const SUSPECT_TIME: Duration = Duration::from_secs(600);
const SUSPECT_FACTOR: u32 = 3;

/// The surplus replies of one line, and the reply times of its units.
#[derive(Default)]
pub struct SurplusWatch {
    timings: BTreeMap<u8, Timing>,
    last_surplus_at: Option<Instant>,
    tally: watch::Sender<Tally>,
}

/// The wait between a poll's last reply and the use of its values. It does not need the line.
pub struct Hold {
    unit: u8,
    surplus_before: u64,
    tally: watch::Receiver<Tally>,
}

#[derive(Default)]
struct Timing {
    slowest: Duration,
    /// When the hold after the last reply ends.
    held_until: Option<Instant>,
}

/// The counts that the line shares with every [`Hold`].
#[derive(Default)]
struct Tally {
    /// Every frame that arrived before this time is counted.
    counted_until: Option<Instant>,
    surplus_by_unit: BTreeMap<u8, u64>,
}

impl SurplusWatch {
    pub fn begin_poll(&mut self, unit: u8) -> Hold {
        let timing = self.timings.entry(unit).or_default();
        timing.slowest -= timing.slowest / DECAY_DIVISOR;
        Hold { unit, surplus_before: self.tally.borrow().surplus_of(unit), tally: self.tally.subscribe() }
    }

    /// Returns when the hold after the last reply of `unit` ends.
    pub fn held_until(&self, unit: u8) -> Option<Instant> {
        self.timings.get(&unit)?.held_until
    }

    /// Returns the time before which no request may be sent. A suspect line stays free during every hold.
    pub fn blocked_until(&self) -> Option<Instant> {
        if !self.is_suspect() {
            return None;
        }
        self.timings.values().filter_map(|timing| timing.held_until).max()
    }

    pub fn record_reply(&mut self, device: &Modbus, reply_time: Duration) {
        let factor = if self.is_suspect() { SUSPECT_FACTOR } else { 1 };
        let timing = self.timings.entry(device.unit).or_default();
        timing.slowest = timing.slowest.max(reply_time);
        let hold = (timing.slowest.mul_f64(HOLD_FACTOR) + HOLD_MARGIN) * factor;
        timing.held_until = Some(Instant::now() + hold.min(device.timeout));
    }

    pub fn record_surplus(&mut self, device: &Modbus, unit: u8) {
        if !self.is_suspect() {
            tracing::warn!(
                url = %device.url,
                unit,
                "a Modbus reply came without a request; the line is polled more slowly"
            );
        }
        self.last_surplus_at = Some(Instant::now());
        self.tally.send_modify(|tally| *tally.surplus_by_unit.entry(unit).or_default() += 1);
    }

    /// Records that every frame that arrived before `time` is counted.
    pub fn record_counted(&mut self, time: Instant) {
        self.tally.send_modify(|tally| tally.counted_until = Some(time));
    }

    fn is_suspect(&self) -> bool {
        self.last_surplus_at.is_some_and(|at| at.elapsed() < SUSPECT_TIME)
    }
}

impl Hold {
    /// Waits until whoever has the line has counted the frames before `time`.
    pub async fn counted(&mut self, time: Instant) {
        // The sender lives as long as the line.
        let _ = self.tally.wait_for(|tally| tally.counted_until >= Some(time)).await;
    }

    /// Fails if the unit has had a surplus reply since the poll began.
    pub fn verdict(&self) -> Result<(), ReadError> {
        if self.tally.borrow().surplus_of(self.unit) > self.surplus_before {
            return Err(ReadError::Surplus);
        }
        Ok(())
    }
}

impl Tally {
    fn surplus_of(&self, unit: u8) -> u64 {
        self.surplus_by_unit.get(&unit).copied().unwrap_or(0)
    }
}
