//! The format of the records in a segment file. Only zeros that were written ahead may follow them. `[pure]`
//!
//! ```text
//! head      length 4 | entry ID 4 | settled 4 | CRC of the body 4 | CRC of salt, position and the 16 bytes before 4
//! entry     length of the producer's name 2 | name | highest sequence ID 8 | the entry as it was received
//! snapshot  the deduplication state (entry ID 0xffffffff; the first record)
//! marker    no body; its entry ID is the next one (the last record, which the next commit overwrites)
//! ```
//! Numbers are little-endian, and checksums are CRC-32. The name is empty if the entry is not deduplicated. The salt is
//! secret, so no message can contain bytes that pass as a record.
//!
//! `settled` is the number of bytes of the file that were synced before the record was written. Invalid bytes below a
//! later record's `settled` are damage. Other invalid bytes are a write that a power cut interrupted. The marker
//! is written after each sync, so that the last commit has a later record too.

use bytes::Bytes;

use tidegate_common::sys::fields::{FieldReader, FieldWriter};

pub const HEAD_BYTES: usize = 20;

/// The entry ID of a snapshot.
pub const SNAPSHOT: u32 = u32::MAX;

/// A producer's name and its highest sequence ID in an entry.
pub type Sequence<'a> = (&'a str, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub length: u32,
    pub entry: u32,
    pub settled: u32,
    pub body_crc: u32,
}

impl Head {
    pub fn marker(next_entry: u32, position: u64) -> Self {
        Self { length: 0, entry: next_entry, settled: position as u32, body_crc: crc(&[]) }
    }

    pub fn is_marker(&self) -> bool {
        self.length == 0 && self.entry != SNAPSHOT
    }

    pub fn encode(&self, salt: u64, position: u64) -> [u8; HEAD_BYTES] {
        let mut out = [0; HEAD_BYTES];
        let numbers = [self.length, self.entry, self.settled, self.body_crc];
        out[..16].copy_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
        let checksum = crc(&[&salt.to_le_bytes(), &position.to_le_bytes(), &out[..16]]);
        out[16..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8], salt: u64, position: u64) -> Option<Self> {
        let mut fields = FieldReader(bytes);
        let head =
            Self { length: fields.u32()?, entry: fields.u32()?, settled: fields.u32()?, body_crc: fields.u32()? };
        // The cheap tests come first, because a search through damaged bytes tries every position.
        let is_possible =
            u64::from(head.settled) == position || (u64::from(head.settled) < position && !head.is_marker());
        (is_possible && head.encode(salt, position) == bytes).then_some(head)
    }
}

pub fn crc(parts: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts.iter() {
        hasher.update(part);
    }
    hasher.finalize()
}

/// Appends the part of an entry's body that precedes the entry itself.
pub fn put_sequence(out: &mut FieldWriter, sequence: Option<Sequence<'_>>) {
    let (producer, highest) = sequence.unwrap_or_default();
    out.text(producer);
    out.u64(highest);
}

pub fn split_body(body: &Bytes) -> Option<(Option<Sequence<'_>>, Bytes)> {
    let mut fields = FieldReader(body);
    let producer = fields.text()?;
    let highest = fields.u64()?;
    Some(((!producer.is_empty()).then_some((producer, highest)), body.slice_ref(fields.0)))
}

/// Returns the size of an entry's record.
pub fn size(sequence: Option<Sequence<'_>>, entry: &[u8]) -> u64 {
    (HEAD_BYTES + 10 + sequence.map_or(0, |(producer, _)| producer.len()) + entry.len()) as u64
}
