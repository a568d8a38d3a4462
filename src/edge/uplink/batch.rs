//! Decides when a batch of events is sent. `[pure]`

/// A partly filled batch is sent only while its lane has fewer than this many unconfirmed batches.
///
/// A lone event is therefore sent immediately. Under load, receipts pace the sending and batches fill up without a
/// timer. With two, one batch is in transit while the broker stores the other.
pub const PARTIAL_IN_FLIGHT: usize = 2;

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

/// Sequence range and size of the batch that is being filled.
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

    /// Returns whether the batch should be sent now, given `in_flight` unconfirmed batches.
    pub fn should_send(&self, in_flight: usize, limits: &Limits) -> bool {
        self.events > 0 && (in_flight < PARTIAL_IN_FLIGHT || self.events >= limits.batch_events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { batch_events: 3, batch_bytes: 100, window: 1000 };

    #[test]
    fn uplink_batch_closes_at_either_limit_but_accepts_one_event() {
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
    fn uplink_sends_partial_batch_immediately_only_when_few_are_in_flight() {
        let mut open = OpenBatch::default();
        assert!(!open.should_send(0, &LIMITS));
        open.add(1, 1);
        assert!(open.should_send(0, &LIMITS));
        assert!(!open.should_send(PARTIAL_IN_FLIGHT, &LIMITS));
        open.add(2, 1);
        open.add(3, 1);
        assert!(open.should_send(99, &LIMITS), "a full batch never waits");
    }
}
