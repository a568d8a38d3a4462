//! Decides when a batch of events is sent, which partition an event belongs to, and which key orders a batch. [pure]

use tidegate_pulsar::murmur;

/// A partly filled batch is sent only while its partition has fewer than this many unconfirmed batches.
///
/// A lone event is therefore sent immediately. Under load, receipts pace the sending and batches fill up without a
/// timer. With two, one batch is in transit while the broker stores the other.
pub const PARTIAL_IN_FLIGHT: usize = 2;

/// Size of the hash range that Pulsar divides among `Key_Shared` consumers.
const HASH_RANGE: u32 = 1 << 16;

/// Number of bits that select one of the 64 equal slices of the hash range. Each ordering key targets one slice.
const SLICE_BITS: u32 = 6;

/// Maximum number of keys tried in the search for one that hashes into the target slice. It takes 64 on average.
const KEY_CANDIDATES_MAX: u32 = 4096;

/// Batch size and in-flight limits of one lane.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of events per batch.
    pub batch_events: usize,
    /// Maximum size of a batch in bytes, before compression.
    pub batch_bytes: usize,
    /// Maximum bytes read from the outbox and not yet confirmed.
    pub window: usize,
}

/// Sequence range and size of the batch that is being filled for one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenBatch {
    pub lowest: u64,
    pub highest: u64,
    /// Number of events in the batch. If it is 0, the other fields are meaningless.
    pub events: usize,
    pub bytes: usize,
}

impl OpenBatch {
    /// Adds an event. Sequence numbers must be added in increasing order.
    pub fn add(&mut self, seq: u64, bytes: usize) {
        if self.events == 0 {
            self.lowest = seq;
        }
        self.highest = seq;
        self.events += 1;
        self.bytes += bytes;
    }

    /// Returns whether adding an event of `bytes` would exceed a batch limit.
    pub fn is_full_for(&self, bytes: usize, limits: &Limits) -> bool {
        self.events > 0 && (self.events >= limits.batch_events || self.bytes + bytes > limits.batch_bytes)
    }

    /// Returns whether the batch should be sent now, given `in_flight` unconfirmed batches on its partition.
    pub fn should_send(&self, in_flight: usize, limits: &Limits) -> bool {
        self.events > 0 && (in_flight < PARTIAL_IN_FLIGHT || self.events >= limits.batch_events)
    }
}

/// Returns the partition for `key`, using the same `Murmur3_32Hash` scheme as Pulsar's clients.
pub fn partition(key: &str, partitions: usize) -> usize {
    match partitions {
        0 | 1 => 0,
        n => murmur::java(key.as_bytes()) as usize % n,
    }
}

/// Returns the ordering key of all batches that the gateway `node` sends to `partition`: `node/partition/number`.
///
/// A broker gives a whole batch to one `Key_Shared` consumer. It chooses by the batch's ordering key, or else by its
/// partition key, and never looks inside. Without either, Pulsar 4.0.7 uses the producer name and the sequence ID
/// (`Commands.resolveStickyKey`), which scatters a device's events. Separate batches per device would break
/// deduplication, which needs rising sequence IDs from batch to batch.
///
/// The number places a gateway's keys at even distances in the hash range. That balances consumers that own ranges.
/// With consistent hashing, the consumer names decide, and no key is better than another.
///
/// The result must never change between versions. Otherwise an upgrade moves devices to other consumers while older
/// events still wait.
pub fn ordering_key(node: &str, partition: usize) -> String {
    let slices = 1 << SLICE_BITS;
    // Reversed bits count 0, 1/2, 1/4, 3/4, …, so a key does not depend on the number of partitions.
    let offset = (partition as u32).reverse_bits() >> (u32::BITS - SLICE_BITS);
    let slice = (murmur::java(node.as_bytes()) + offset) % slices;
    let key = |number: u32| format!("{node}/{partition}/{number}");
    let fits = |key: &String| murmur::java(key.as_bytes()) % HASH_RANGE / (HASH_RANGE / slices) == slice;
    (0..KEY_CANDIDATES_MAX).map(key).find(fits).unwrap_or_else(|| key(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { batch_events: 3, batch_bytes: 100, window: 1000 };

    #[test]
    fn a_batch_ends_at_either_limit_and_always_takes_one() {
        let mut open = OpenBatch::default();
        assert!(!open.is_full_for(5000, &LIMITS), "an empty batch takes an event of any size");
        open.add(7, 60);
        assert!(!open.is_full_for(40, &LIMITS));
        assert!(open.is_full_for(41, &LIMITS));
        open.add(9, 1);
        open.add(12, 1);
        assert!(open.is_full_for(1, &LIMITS));
        assert_eq!(open, OpenBatch { lowest: 7, highest: 12, events: 3, bytes: 62 });
    }

    #[test]
    fn a_lone_event_leaves_at_once_and_waits_under_load() {
        let mut open = OpenBatch::default();
        assert!(!open.should_send(0, &LIMITS));
        open.add(1, 1);
        assert!(open.should_send(0, &LIMITS));
        assert!(!open.should_send(PARTIAL_IN_FLIGHT, &LIMITS));
        open.add(2, 1);
        open.add(3, 1);
        assert!(open.should_send(99, &LIMITS), "a full batch never waits");
    }

    #[test]
    fn the_ordering_keys_of_a_gateway_fall_into_different_parts_of_the_hash_range() {
        for node in ["a", "press-7", "plant-12-gateway"] {
            for partitions in [2, 4, 16] {
                let hash = |partition| murmur::java(ordering_key(node, partition).as_bytes()) % HASH_RANGE;
                let mut parts: Vec<_> = (0..partitions).map(|p| hash(p) as usize * partitions / 65_536).collect();
                parts.sort_unstable();
                assert_eq!(parts, (0..partitions).collect::<Vec<_>>(), "{node}");
            }
        }
    }

    #[test]
    fn ordering_keys_stay_the_same_in_every_version() {
        assert_eq!(
            [0, 1, 3].map(|partition| ordering_key("press-7", partition)),
            ["press-7/0/143", "press-7/1/42", "press-7/3/6"]
        );
    }

    #[test]
    fn a_key_has_one_partition_within_range() {
        for n in 0..9 {
            let p = partition("dev-17", n);
            assert!(p < n.max(1));
            assert_eq!(p, partition("dev-17", n));
        }
    }
}
