//! Records which sequence numbers of a lane a sink has stored, and how far each partition was read. The sink commits
//! this checkpoint atomically with the events, so neither is ever ahead of the other. [pure]

use std::collections::BTreeMap;

use super::audit::{LaneAudit, SnapshotError};
use super::control::documents::EntryId;
use super::lane_writer::Position;
use tidegate_common::sys::fields::FieldReader;

const SNAPSHOT_VERSION: u8 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub audit: LaneAudit,
    /// Number of events that arrived without a stream name or sequence number.
    pub without_stream: u64,
    /// Highest position handled in each partition. A message at or below it is a redelivery.
    pub through: BTreeMap<u32, Position>,
}

impl Checkpoint {
    /// Appends the serialized checkpoint, including all streams, to `out`.
    pub fn save(&self, out: &mut Vec<u8>) {
        self.save_head(out);
        self.audit.snapshot(out);
    }

    /// Serializes the checkpoint without the per-stream audit state, for sinks that store that state separately.
    pub fn save_head(&self, out: &mut Vec<u8>) {
        out.push(SNAPSHOT_VERSION);
        out.extend_from_slice(&self.without_stream.to_le_bytes());
        out.extend_from_slice(&(self.through.len() as u32).to_le_bytes());
        for (partition, at) in &self.through {
            out.extend_from_slice(&partition.to_le_bytes());
            out.extend_from_slice(&at.entry.ledger.to_le_bytes());
            out.extend_from_slice(&at.entry.entry.to_le_bytes());
            out.extend_from_slice(&at.index.to_le_bytes());
        }
    }

    /// Parses the output of [`Checkpoint::save`].
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let mut fields = FieldReader(bytes);
        let head = Self::read_head(&mut fields).ok_or(SnapshotError)?;
        Ok(Self { audit: LaneAudit::restore(fields.0)?, ..head })
    }

    fn read_head(fields: &mut FieldReader<'_>) -> Option<Self> {
        if fields.u8()? != SNAPSHOT_VERSION {
            return None;
        }
        let without_stream = fields.u64()?;
        let mut through = BTreeMap::new();
        for _ in 0..fields.u32()? {
            let partition = fields.u32()?;
            let entry = EntryId { ledger: fields.u64()?, entry: fields.u64()? };
            through.insert(partition, Position { entry, index: fields.u32()? });
        }
        Some(Self { audit: LaneAudit::default(), without_stream, through })
    }

    /// Rebuilds a checkpoint from the outputs of [`Checkpoint::save_head`] and [`LaneAudit::changed`].
    pub fn from_parts(mut head: Vec<u8>, streams: &[Vec<u8>]) -> Result<Self, SnapshotError> {
        LaneAudit::join(streams, &mut head);
        Self::restore(&head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::EventArrival;

    #[test]
    fn an_account_is_the_same_from_one_piece_and_from_its_parts() {
        let mut account = Checkpoint { without_stream: 3, ..Checkpoint::default() };
        let at = |entry| Position { entry: EntryId { ledger: 7, entry }, index: 2 };
        account.through.extend([(0, at(1)), (3, at(9))]);
        for (stream, seq) in [("a.b.c", 1), ("a.b.c", 5), ("d.e.f", 2)] {
            account.audit.observe(stream, seq, EventArrival { partition: 1, at_ms: 5, is_redelivery: false });
        }
        let (mut whole, mut head) = (Vec::new(), Vec::new());
        account.save(&mut whole);
        account.save_head(&mut head);
        let streams: Vec<Vec<u8>> = account.audit.changed().map(|(_, _, part)| part).collect();
        assert_eq!(streams.len(), 2);
        let parts = Checkpoint::from_parts(head, &streams).unwrap();
        assert_eq!(Checkpoint::restore(&whole).unwrap(), parts);
        let _ = account.audit.take_changed();
        assert_eq!(parts.through, account.through);
        assert_eq!(parts.audit.summaries().collect::<Vec<_>>(), account.audit.summaries().collect::<Vec<_>>());
    }
}
