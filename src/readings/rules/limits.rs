//! Limits the series and conditions that an evaluator keeps, and the rate of a device's episodes. `[pure]`

/// Maximum length of the name of a watched device or series.
pub(super) const NAME_BYTES_MAX: usize = 256;
pub(super) const DEVICES_MAX: usize = 5000;
pub(super) const SERIES: Quota = Quota { total: 20_000, per_device: 2000, guaranteed: 8 };
/// A series that no rule watches is kept only so that a new rule applies to its last value. It gets half the room.
pub(super) const UNWATCHED_SERIES: Quota = Quota { total: 10_000, per_device: 1000, guaranteed: 0 };
pub(super) const CONDITIONS: Quota = Quota { total: 2000, per_device: 200, guaranteed: 2 };
/// Together with the conditions, this is what the server keeps for a gateway and for a device.
pub(super) const WARNINGS: Quota = Quota { total: 500, per_device: 50, guaranteed: 0 };

/// A device can end this many episodes at once, and after that one per [`END_INTERVAL_MS`]. Episodes are exempt from
/// data limits, so a flapping device must not send them at the rate of its readings.
const ENDS_BURST: i64 = 1000;
const END_INTERVAL_MS: i64 = 30_000;
/// The part of the burst that late episodes leave to live ones.
const LIVE_ENDS: i64 = 100;

/// The limits of something that the devices of a gateway share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    total: usize,
    per_device: usize,
    /// Each device can have this many, even if the others have used up the total.
    guaranteed: usize,
}

/// A limit that has kept rules from applying to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// A part of an event gives no readings.
    Event,
    LongName,
    Devices,
    Series,
    Conditions,
    Warnings,
    Flapping,
}

/// The allowance of one device to end episodes: the generic cell rate algorithm of ITU-T I.371.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EndAllowance {
    /// The elapsed time at which the allowance is whole again.
    pub full_ms: i64,
}

impl Quota {
    pub fn has_room(self, total: usize, of_device: usize) -> bool {
        of_device < self.guaranteed || (of_device < self.per_device && total < self.total)
    }
}

impl Limit {
    /// Says what happened to `device`, and the remedy.
    pub fn describe(self, device: &str) -> String {
        match self {
            Self::Event => format!(
                "rules cannot judge some series of {device}, because a part of its events gives no readings; its page \
                 in the console names that part"
            ),
            Self::LongName => format!(
                "{device} or one of its series has a name of over {NAME_BYTES_MAX} bytes, and is not watched; shorten it"
            ),
            Self::Devices => format!(
                "{device} is not watched, because the rules watch {DEVICES_MAX} devices already; narrow their patterns"
            ),
            Self::Series => format!(
                "some series of {device} are not watched, because the limit is {} per device and {} in all; narrow the \
                 rules' patterns",
                SERIES.per_device, SERIES.total
            ),
            Self::Conditions => format!(
                "some alerts of {device} are not raised, because the limit is {} per device and {} in all; narrow the \
                 rules' patterns",
                CONDITIONS.per_device, CONDITIONS.total
            ),
            Self::Warnings => format!(
                "rules cannot judge {device}, which gets no warning because {} series have one; remove the devices that \
                 are gone",
                WARNINGS.total
            ),
            Self::Flapping => format!(
                "{device} has had over {ENDS_BURST} episodes in a short time, so they end late and merge; give the rule \
                 a hysteresis or a longer for"
            ),
        }
    }
}

impl EndAllowance {
    /// Returns the elapsed time from which another episode can end.
    pub fn next_ms(self) -> i64 {
        self.full_ms - (ENDS_BURST - 1) * END_INTERVAL_MS
    }

    /// Like [`Self::take`], for a late episode.
    pub fn take_spare(&mut self, now_ms: i64) -> bool {
        now_ms >= self.next_ms() + LIVE_ENDS * END_INTERVAL_MS && self.take(now_ms)
    }

    /// Uses up one end, and returns `false` if none is left.
    pub fn take(&mut self, now_ms: i64) -> bool {
        if now_ms < self.next_ms() {
            return false;
        }
        self.full_ms = self.full_ms.max(now_ms) + END_INTERVAL_MS;
        true
    }
}
