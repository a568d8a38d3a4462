//! Limits the number of *entries*, which are devices and series, so that no gateway can crowd out the others. [pure]
//!
//! Any gateway may use the first half of the room. The second half is shared equally between the gateways.

/// The limit is `history.max_bytes` divided by this.
const BYTES_PER_ENTRY: u64 = 2048;

/// The counts of the whole database.
#[derive(Debug)]
pub struct Quota {
    pub entries: i64,
    pub gateways: i64,
    entries_max: i64,
}

/// A gateway's row in the table `gateways`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayShare {
    pub entries: i64,
    /// How often the size limit has halved the time for which this gateway's values are kept.
    pub halvings: i64,
    /// When a new entry of this gateway was last refused, in Unix milliseconds.
    pub refused_ms: Option<i64>,
}

impl Quota {
    /// Returns the quota of an empty database that may grow to `max_bytes`.
    pub fn new(max_bytes: u64) -> Self {
        Self { entries: 0, gateways: 0, entries_max: (max_bytes / BYTES_PER_ENTRY).cast_signed() }
    }

    /// Counts a new entry of a gateway, and returns `true`. If there is no room, records the refusal instead.
    pub fn try_admit(&mut self, share: &mut GatewayShare, now_ms: i64) -> bool {
        if !self.has_room_for(share) {
            share.refused_ms = Some(now_ms);
            return false;
        }
        self.entries += 1;
        share.entries += 1;
        true
    }

    fn has_room_for(&self, share: &GatewayShare) -> bool {
        let half = self.entries_max / 2;
        if self.entries < half {
            return true;
        }
        let equal_share = half / self.gateways.max(1);
        self.entries < self.entries_max && share.entries < equal_share
    }
}
