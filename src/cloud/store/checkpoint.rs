//! Records which sequence numbers of a lane a sink has stored, and how far each partition was read. The sink commits
//! this checkpoint atomically with the events, so neither is ever ahead of the other. `[pure]`

use std::collections::BTreeMap;

use tidegate_audit::{LaneAudit, SnapshotError};
use tidegate_common::sys::fields::FieldReader;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::EntryId;

const SNAPSHOT_VERSION: u8 = 2;

/// Position of a message in its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub entry: EntryId,
    /// Index of the message within its entry.
    pub index: u32,
    /// The entry's [`fingerprint`].
    pub fingerprint: u32,
    /// The first entry that a reader needs to continue after this one. It is the next entry, this entry if it has
    /// further messages, or the first chunk of a message that is still incomplete.
    pub resume: EntryId,
}

impl Position {
    pub fn new(entry: EntryId, index: u32, fingerprint: u32) -> Self {
        Self { entry, index, fingerprint, resume: EntryId { entry: entry.entry.saturating_add(1), ..entry } }
    }

    pub fn is_after(&self, other: Option<&Self>) -> bool {
        other.is_none_or(|other| (self.entry, self.index) > (other.entry, other.index))
    }

    /// Returns a name for the message at this position of `partition`. No other message gets the same name.
    pub fn name(&self, partition: u32) -> String {
        let Self { entry: EntryId { ledger, entry }, index, fingerprint, .. } = self;
        format!("{partition}:{ledger}:{entry}:{index}:{fingerprint}")
    }

    /// Parses the output of [`Position::name`].
    pub fn parse(name: &str) -> Option<(u32, Self)> {
        let numbers: Vec<u64> = name.split(':').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [partition, ledger, entry, index, fingerprint] = numbers[..] else { return None };
        let position = Self::new(EntryId { ledger, entry }, index.try_into().ok()?, fingerprint.try_into().ok()?);
        Some((partition.try_into().ok()?, position))
    }
}

/// Returns a checksum that tells an entry from others with the same ID. A broker that was restored from a backup uses
/// IDs again, and so does another cluster.
pub fn fingerprint(Payload { metadata, data }: &Payload) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&metadata.publish_time.to_le_bytes());
    crc.update(&metadata.sequence_id.to_le_bytes());
    crc.update(metadata.producer_name.as_bytes());
    metadata.properties.iter().for_each(|property| crc.update(property.value.as_bytes()));
    crc.update(data);
    crc.finalize()
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub audit: LaneAudit,
    /// Number of events that arrived without a stream name or sequence number.
    pub without_stream: u64,
    /// The last message handled in each partition. It and all before it are redeliveries, provided that the topic still
    /// has an entry with its ID and fingerprint.
    pub through: BTreeMap<u32, Position>,
}

impl Checkpoint {
    /// Appends the serialized checkpoint, including all streams, to `out`.
    pub fn save(&self, out: &mut Vec<u8>) {
        out.push(SNAPSHOT_VERSION);
        out.extend_from_slice(&self.without_stream.to_le_bytes());
        out.extend_from_slice(&(self.through.len() as u32).to_le_bytes());
        for (partition, at) in &self.through {
            out.extend_from_slice(&partition.to_le_bytes());
            for number in [at.entry.ledger, at.entry.entry, at.resume.ledger, at.resume.entry] {
                out.extend_from_slice(&number.to_le_bytes());
            }
            out.extend_from_slice(&at.index.to_le_bytes());
            out.extend_from_slice(&at.fingerprint.to_le_bytes());
        }
        self.audit.snapshot(out);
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
            let resume = EntryId { ledger: fields.u64()?, entry: fields.u64()? };
            through.insert(partition, Position { entry, resume, index: fields.u32()?, fingerprint: fields.u32()? });
        }
        Some(Self { audit: LaneAudit::default(), without_stream, through })
    }

    /// Returns a copy without streams, for a sink that stores them separately.
    pub fn without_audit(&self) -> Self {
        Self { audit: LaneAudit::default(), without_stream: self.without_stream, through: self.through.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_audit::EventArrival;

    #[test]
    fn sink_checkpoint_restores_identically_whether_saved_whole_or_per_stream() {
        let mut account = Checkpoint { without_stream: 3, ..Checkpoint::default() };
        let at = |entry| Position::new(EntryId { ledger: 7, entry }, 2, 0xfeed);
        account.through.extend([(0, at(1)), (3, at(9))]);
        for (stream, seq) in [("a.b.c", 1), ("a.b.c", 5), ("d.e.f", 2)] {
            account.audit.observe(stream, seq, EventArrival { partition: 1, at_ms: 5, is_redelivery: false });
        }
        let mut whole = Vec::new();
        account.save(&mut whole);
        let streams: Vec<Vec<u8>> = account.audit.changed().map(|(_, _, part)| part).collect();
        assert_eq!(streams.len(), 2);
        let mut parts = account.without_audit();
        parts.audit.replace(&streams.concat().repeat(2)).unwrap();
        assert_eq!(Checkpoint::restore(&whole).unwrap(), parts);
        let _ = account.audit.take_changed();
        assert_eq!(parts.through, account.through);
        assert_eq!(parts.audit.summaries().collect::<Vec<_>>(), account.audit.summaries().collect::<Vec<_>>());
    }
}
