//! Compares acknowledged events with delivered ones, using only their IDs and checksums.

use std::collections::{BTreeMap, HashMap};

use super::http_devices::Ledger;

/// A delivered event. Arrivals must be listed in order, at least per device.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// CloudEvents id: `<device>-<n>`.
    pub id: String,
    /// CRC32 of the data.
    pub crc: u32,
}

/// Result of the comparison. All counts except `acknowledged`, `delivered` and `uncertain_delivered` must be 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Events a device got a 202 for.
    pub acknowledged: u64,
    /// Acknowledged events that arrived at least once.
    pub delivered: u64,
    /// Events offered, never answered, that arrived nevertheless (allowed).
    pub uncertain_delivered: u64,
    /// Acknowledged and not arrived.
    pub missing: u64,
    /// Arrivals of an event that had arrived before.
    pub duplicates: u64,
    /// Arrivals of a device's event after a later one of the same device.
    pub order_violations: u64,
    /// Arrivals nobody sent, or with other data than was sent.
    pub altered: u64,
    /// Descriptions of the first few violations.
    pub examples: Vec<String>,
}

impl Verdict {
    /// Nothing missing, double, out of order or altered.
    pub fn is_clean(&self) -> bool {
        self.missing + self.duplicates + self.order_violations + self.altered == 0
    }

    fn blame(&mut self, what: String) {
        if self.examples.len() < 10 {
            self.examples.push(what);
        }
    }
}

pub fn judge(ledger: &Ledger, arrivals: impl IntoIterator<Item = Arrival>) -> Verdict {
    let mut v = Verdict::default();
    let mut seen: HashMap<(String, u64), u64> = HashMap::new();
    let mut latest: BTreeMap<String, u64> = BTreeMap::new();
    for arrival in arrivals {
        let parts = arrival.id.rsplit_once('-').and_then(|(d, n)| Some((d.to_owned(), n.parse::<u64>().ok()?)));
        let expected = parts.as_ref().and_then(|(d, n)| {
            let device = ledger.get(d)?;
            let index = usize::try_from(*n).ok()?.checked_sub(1)?;
            device
                .acknowledged
                .get(index)
                .copied()
                .or_else(|| device.uncertain.filter(|_| index == device.acknowledged.len()))
        });
        let (Some((device, n)), Some(expected)) = (parts, expected) else {
            v.altered += 1;
            v.blame(format!("{} was never sent", arrival.id));
            continue;
        };
        if expected != arrival.crc {
            v.altered += 1;
            v.blame(format!("{} has other data than was sent", arrival.id));
        }
        let times = seen.entry((device.clone(), n)).or_default();
        *times += 1;
        if *times > 1 {
            v.duplicates += 1;
            v.blame(format!("{} arrived {times} times", arrival.id));
            continue;
        }
        let before = latest.entry(device).or_default();
        if n < *before {
            v.order_violations += 1;
            v.blame(format!("{} arrived after number {before}", arrival.id));
        }
        *before = n.max(*before);
    }
    for (device, known) in ledger {
        for n in 1..=known.acknowledged.len() as u64 {
            v.acknowledged += 1;
            if seen.contains_key(&(device.clone(), n)) {
                v.delivered += 1;
            } else {
                v.missing += 1;
                v.blame(format!("{device}-{n} was acknowledged and did not arrive"));
            }
        }
        let next = known.acknowledged.len() as u64 + 1;
        if known.uncertain.is_some() && seen.contains_key(&(device.clone(), next)) {
            v.uncertain_delivered += 1;
        }
    }
    v
}

#[cfg(test)]
mod tests {
    use super::super::http_devices::DeviceLedger;
    use super::*;

    fn ledger() -> Ledger {
        let a = DeviceLedger { acknowledged: vec![11, 12, 13], uncertain: Some(14) };
        BTreeMap::from([("a".to_owned(), a)])
    }

    fn arrivals(list: &[(u64, u32)]) -> Vec<Arrival> {
        list.iter().map(|(n, crc)| Arrival { id: format!("a-{n}"), crc: *crc }).collect()
    }

    #[test]
    fn test_checker_detects_missing_duplicate_reordered_and_altered_events() {
        let clean = judge(&ledger(), arrivals(&[(1, 11), (2, 12), (3, 13)]));
        assert!(clean.is_clean() && clean.delivered == 3);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (2, 12), (3, 13), (4, 14)])).uncertain_delivered, 1);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (3, 13)])).missing, 1);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (1, 11), (2, 12), (3, 13)])).duplicates, 1);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (3, 13), (2, 12)])).order_violations, 1);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (2, 99), (3, 13)])).altered, 1);
        assert_eq!(judge(&ledger(), arrivals(&[(1, 11), (2, 12), (3, 13), (9, 1)])).altered, 1);
    }
}
