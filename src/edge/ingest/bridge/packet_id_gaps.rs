//! Detects messages that the remote broker dropped, from gaps in its packet IDs. `[pure]`
//!
//! mosquitto assigns an ID to every message for a client, including those that it silently drops because the client's
//! queue is full.

/// Number of consecutive packet IDs after which the broker is assumed to assign IDs sequentially. A broker that reuses
/// the lowest free ID never reaches this count.
const CONSECUTIVE_MIN: u32 = 500;

/// Number of valid packet IDs. Zero is not a valid ID.
const ID_COUNT: u32 = 65_535;

/// Tracks the sequence of packet IDs in one session.
#[derive(Debug, Default)]
pub struct PacketIdTracker {
    last: u16,
    consecutive: u32,
}

impl PacketIdTracker {
    /// Records a packet ID and returns how many IDs the broker skipped before it.
    ///
    /// Gaps before a redelivery (`dup`) are ignored, because its ID may come from an earlier connection.
    pub fn record(&mut self, id: u16, dup: bool) -> u32 {
        // Packet IDs wrap from 65,535 to 1.
        let skipped = (u32::from(id) + ID_COUNT - 1 - u32::from(self.last) % ID_COUNT) % ID_COUNT;
        if skipped > 0 && dup {
            return 0;
        }
        self.last = id;
        if skipped == 0 {
            self.consecutive = self.consecutive.saturating_add(1);
            return 0;
        }
        // A gap of more than half the ID space cannot be distinguished from a step backward.
        if self.consecutive < CONSECUTIVE_MIN || skipped > ID_COUNT / 2 {
            self.consecutive = 0;
            return 0;
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds packet IDs in `order` and returns the number of skipped IDs.
    fn left_out(ids: &mut PacketIdTracker, order: impl IntoIterator<Item = u16>) -> u32 {
        order.into_iter().map(|id| ids.record(id, false)).sum()
    }

    #[test]
    fn packet_id_gaps_count_messages_dropped_by_remote_broker() {
        let mut ids = PacketIdTracker::default();
        assert_eq!(left_out(&mut ids, (65_000..=65_535).chain(1..=10)), 0);
        assert_eq!(left_out(&mut ids, [21, 22, 24]), 11);
        // After a reconnect, the broker resends received messages, then those lost with the connection, then new ones.
        for id in 20..=30 {
            assert_eq!(ids.record(id, true), 0);
        }
        assert_eq!(left_out(&mut ids, [31, 1031]), 999);
    }

    #[test]
    fn non_sequential_packet_ids_are_not_counted_as_drops() {
        let mut ids = PacketIdTracker::default();
        // A broker that picks the lowest free ID out of 100.
        assert_eq!(left_out(&mut ids, (0..10_000).map(|n| 1 + n % 100 / 7 * 7)), 0);
        assert_eq!(left_out(&mut ids, (0..10_000).map(|n: u16| 1 + n.wrapping_mul(40_503) % 65_535)), 0);
        // A broker that was killed and resumes counting from an older state.
        assert_eq!(left_out(&mut ids, (2_000..4_000).chain(3_000..5_000)), 0);
    }
}
