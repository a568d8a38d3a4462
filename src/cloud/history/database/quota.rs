//! Limits the number of *entries*, so that no gateway can crowd out the others. `[pure]`
//!
//! A device or series is one entry, or several if its name is long. Any gateway may use the first half of the room. The
//! second half is shared equally between the gateways.

/// The limit is the size that history may have, divided by this. Entries then fill less than a third of it.
const ROOM_BYTES_PER_ENTRY: u64 = 2048;
/// Each time that a name has this length, it counts as a further entry. A long name takes pages of its own in each index.
const NAME_BYTES_PER_ENTRY: usize = 64;

/// The counts of the whole database.
#[derive(Debug, Default)]
pub struct Quota {
    pub entries: i64,
    pub gateways: i64,
    entries_max: i64,
}

/// Returns the entries for a device or series whose names have `name_bytes`.
pub fn entries_for(name_bytes: usize) -> i64 {
    1 + (name_bytes / NAME_BYTES_PER_ENTRY) as i64
}

impl Quota {
    /// Sets the limit for a database that may grow to `bytes`. The entries beyond it stay.
    pub fn set_room(&mut self, bytes: u64) {
        self.entries_max = (bytes / ROOM_BYTES_PER_ENTRY).cast_signed();
    }

    /// Returns whether a gateway that has `held` entries may get `added` more.
    pub fn has_room_for(&self, held: i64, added: i64) -> bool {
        let half = self.entries_max / 2;
        if self.entries + added <= half {
            return true;
        }
        let equal_share = half / self.gateways.max(1);
        self.entries + added <= self.entries_max && held + added <= equal_share
    }
}
