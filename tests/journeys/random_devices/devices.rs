//! Draws one device of each kind.

use std::collections::BTreeMap;
use std::ops::Range;

use tidegate_readings::testing::{MINUTES_PER_DAY, Readings};
use tidegate_support::random::Random;

use super::{FIRST_ROUND, MINUTES, ROUND};

/// All devices work for this long, so that each has a pace.
const HEALTHY_MINUTES: i64 = 14 * 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Periodic,
    SendsChanges,
    SleepsAtNight,
    LosesField,
    SendsNull,
    Pauses,
    Dies,
}

#[derive(Debug)]
pub struct Device {
    pub name: &'static str,
    /// Otherwise its times begin in 1970.
    pub has_clock: bool,
    pub sent: BTreeMap<i64, Readings>,
    kind: Kind,
    period: i64,
    /// The time of its fault. A door is open in it.
    spell: Range<i64>,
}

/// Returns the devices in the order of their names.
pub fn draw(random: &mut Random) -> Vec<Device> {
    let kinds = [
        ("changes", Kind::SendsChanges),
        ("dies", Kind::Dies),
        ("loses", Kind::LosesField),
        ("nulls", Kind::SendsNull),
        ("pauses", Kind::Pauses),
        ("periodic", Kind::Periodic),
        ("sleeps", Kind::SleepsAtNight),
    ];
    let mut below = |bound: i64| random.below(bound as u64) as i64;
    let device = |(name, kind)| {
        let start = HEALTHY_MINUTES + below(MINUTES - HEALTHY_MINUTES - 6 * 60);
        let spell = start..start + 60 + below(30 * 60);
        Device { name, has_clock: below(3) > 0, sent: BTreeMap::new(), kind, period: ROUND * (1 + below(2)), spell }
    };
    let devices = Vec::from(kinds.map(device));
    println!("{devices:#?}");
    devices
}

impl Device {
    /// Returns what it sends in `minute`, and notes that.
    pub fn read(&mut self, minute: i64) -> Option<Readings> {
        let is_in_spell = self.spell.contains(&minute);
        let mut readings = Readings::from([("rssi", Some(-70.0)), ("t", Some((minute % 17 - 30) as f64))]);
        match self.kind {
            _ if (minute - FIRST_ROUND) % self.period != 0 => return None,
            Kind::SleepsAtNight if minute % MINUTES_PER_DAY >= HEALTHY_MINUTES => return None,
            Kind::Pauses if is_in_spell => return None,
            Kind::Dies if minute >= self.spell.start => return None,
            Kind::LosesField if is_in_spell => readings.retain(|series, _| *series != "t"),
            Kind::SendsNull if is_in_spell => readings.extend([("t", None)]),
            Kind::SendsChanges => {
                readings = Readings::from([("door", Some(f64::from(is_in_spell)))]);
                if self.sent.values().next_back() == Some(&readings) {
                    return None;
                }
            }
            _ => {}
        }
        self.sent.insert(minute, readings.clone());
        Some(readings)
    }

    pub fn series(&self) -> &'static [&'static str] {
        if self.kind == Kind::SendsChanges { &["door"] } else { &["rssi", "t"] }
    }
}
