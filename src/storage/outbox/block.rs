//! Encodes events into blocks, the values stored in an outbox segment. `[pure]`
//!
//! ```text
//! magic "TGB" + version u8 · crc32 u32 of all that follows · payload length u32 · kind u8 · form u8 · parts u16 ·
//! part u16 · opened length u16 · count u32 · tag u64 · first u64 · group u64 · group length u32 · accepted i64 (ms) ·
//! run u64 · payload
//! ```
//! All numbers are little-endian. `tag` identifies the stream. It is a random number that never leaves the disk, so a
//! device cannot forge a block. A commit (`group`) consists of one or more blocks, each of which records the sequence
//! range of the whole commit. This lets a reader tell a torn commit, which was never acknowledged, from damage to a
//! completed one. Commits are sequential, so a block of a later commit proves that all earlier ones completed.
//!
//! An event that exceeds the value size is split into parts, one per block, with the same sequence number.
//!
//! A block of kind 2 holds events of many commits, in a segment that was packed or thinned. Each is
//! prefixed with its sequence number (u64) and acceptance time (i64).

use bytes::Bytes;

use super::codec::{Codec, Sealer, UnsealError};
use super::{RunId, Seq, StoredEvent};
use tidegate_common::event::record;

/// Maximum size of a sled value, in bytes.
///
/// A page holds up to nine values and must stay below 128 KB. Larger pages go into blob files, which sled never syncs.
pub const VALUE_BYTES_MAX: usize = 14 * 1024;

pub const HEADER_LEN: usize = 68;

/// Maximum payload of one block, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = VALUE_BYTES_MAX - HEADER_LEN;

/// Maximum size of an encoded event in bytes. A large event is split across blocks, and the number of blocks must fit
/// into 16 bits.
pub const RECORD_BYTES_MAX: usize = PAYLOAD_BYTES_MAX * u16::MAX as usize;

/// The magic bytes that start every block. The last byte is the format version.
const MAGIC: [u8; 4] = *b"TGB\x03";

const KIND_EVENTS: u8 = 0;
const KIND_PART: u8 = 1;
const KIND_SCATTERED: u8 = 2;

/// Byte offset of the first header field that encryption authenticates as associated data.
///
/// The fields from here on identify the block and its position.
const IDENTITY_OFFSET: usize = 12;

/// Maximum size of a block before compression, as a multiple of the stored block size.
///
/// If the compressed result does not fit into one block, the events are split into smaller blocks. The total must fit
/// the header's 16-bit `opened length`.
const COMPRESSED_VALUES: usize = 4;

/// Size in bytes of the sequence number and timestamp stored before each event in a block with non-consecutive sequence
/// numbers.
const SCATTERED_PREFIX_LEN: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHeader {
    /// Sequence number of the block's first event. If a large event is split across blocks, each of them carries that
    /// event's number.
    pub first: Seq,
    /// Sequence number of the block's last event.
    pub last: Seq,
    /// Number of events in the block. It is less than `last - first + 1` if the sequence numbers have gaps.
    pub events: u64,
    /// Whether each event has its own sequence number and time, because the segment was packed or thinned.
    pub scattered: bool,
    /// For a large event that is split across blocks, this block's index and the total number of blocks; otherwise `(0,
    /// 1)`.
    pub part: (u16, u16),
    /// First and last sequence number of the group commit that wrote this block.
    pub group: (Seq, Seq),
    /// Time of the commit, in Unix milliseconds.
    pub accepted_ms: i64,
    /// The run that accepted the events.
    pub run: RunId,
    /// Length of the stored payload, in bytes.
    pub payload: usize,
    /// Length of the payload after decryption and decompression, in bytes.
    pub decoded_len: usize,
    /// Flags for compression and encryption; 0 for a plain payload.
    pub form: u8,
}

impl BlockHeader {
    pub fn is_part(&self) -> bool {
        self.part.1 > 1
    }

    /// Returns the size of the block in bytes, including its header.
    pub fn total(&self) -> usize {
        HEADER_LEN + self.payload
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error("the outbox block is truncated")]
    Short,
    #[error("the data does not start with the magic bytes of an outbox block")]
    Magic,
    #[error("the outbox block's checksum is wrong: the stored data is corrupt")]
    Checksum,
    #[error("the block of stored events belongs to another outbox or lane")]
    Foreign,
    /// The checksum matches, but the header's values are invalid.
    #[error("the outbox block's header fields are inconsistent")]
    Malformed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedBlock {
    pub head: BlockHeader,
    /// Header and payload in their stored form.
    pub bytes: Bytes,
    /// The payload before compression and encryption, for readers.
    pub payload: Bytes,
}

impl EncodedBlock {
    /// Returns the block's key in sled. Keys sort by sequence number, then by part.
    pub fn key(&self) -> [u8; 10] {
        let mut key = [0; 10];
        key[..8].copy_from_slice(&self.head.first.to_be_bytes());
        key[8..].copy_from_slice(&self.head.part.0.to_be_bytes());
        key
    }
}

/// The header fields that all blocks of one commit share.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// Random per-lane value written into each block, so that a file scan can tell real blocks from other data.
    pub tag: u64,
    pub run: RunId,
    /// Sequence number of the commit's first event.
    pub first: Seq,
    pub len: u32,
    /// Time of the commit, in Unix milliseconds.
    pub accepted_ms: i64,
}

impl Group {
    /// Returns the first and last sequence number of the commit.
    fn span(&self) -> (Seq, Seq) {
        (self.first, self.first + u64::from(self.len.max(1)) - 1)
    }
}

/// Packs `records`, one per event, into as few blocks as possible, preserving their order.
pub fn pack<'a>(group: &Group, sealer: Sealer<'_>, records: impl Iterator<Item = &'a [u8]>) -> Vec<EncodedBlock> {
    let mut packer = Packer::new(group, sealer, false);
    (group.first..).zip(records).for_each(|(seq, record)| packer.push(seq, group.accepted_ms, record));
    packer.close();
    packer.out
}

/// Encodes events of many commits as blocks. Their sequence numbers may have gaps.
pub fn scatter(tag: u64, run: RunId, sealer: Sealer<'_>, events: &[StoredEvent]) -> Vec<EncodedBlock> {
    let mut packer = Packer::new(&Group { tag, run, first: 0, len: 0, accepted_ms: 0 }, sealer, true);
    events.iter().for_each(|event| packer.push(event.seq, event.accepted_ms, &event.record));
    packer.close();
    packer.out
}

struct Packer<'a> {
    group: Group,
    sealer: Sealer<'a>,
    scattered: bool,
    /// Maximum payload size of the block being filled, in bytes.
    capacity: usize,
    out: Vec<EncodedBlock>,
    /// The block being filled: space for its header, followed by the payload so far.
    open: Vec<u8>,
    count: u32,
    /// First and last sequence number of the block being filled.
    span: (Seq, Seq),
    accepted_ms: i64,
}

/// A payload that would exceed [`VALUE_BYTES_MAX`] as one block.
struct OversizedBlock {
    head: BlockHeader,
    payload: Bytes,
}

impl<'a> Packer<'a> {
    fn new(group: &Group, sealer: Sealer<'a>, scattered: bool) -> Self {
        let sure = PAYLOAD_BYTES_MAX - sealer.added_bytes();
        let capacity = if sealer.has_large_blocks() { COMPRESSED_VALUES * sure } else { sure };
        let out = Vec::new();
        let open = Vec::new();
        Self { group: *group, sealer, scattered, capacity, out, open, count: 0, span: (0, 0), accepted_ms: 0 }
    }

    /// Returns the payload size that always fits into one block, even if the payload does not compress.
    fn safe_payload_len(&self) -> usize {
        PAYLOAD_BYTES_MAX - self.sealer.added_bytes()
    }

    fn push(&mut self, seq: Seq, accepted_ms: i64, record: &[u8]) {
        let bytes = if self.scattered { SCATTERED_PREFIX_LEN + record.len() } else { record.len() };
        if bytes > self.safe_payload_len() {
            self.close();
            self.push_parts(seq, accepted_ms, record);
            return;
        }
        if self.open.len() + bytes > HEADER_LEN + self.capacity {
            self.close();
        }
        if self.count == 0 {
            // Assume that the commit's remaining events have the same size, to avoid growing the buffer step by step.
            let remaining = self.group.span().1.saturating_sub(seq) as usize + 1;
            self.open.reserve(HEADER_LEN + self.capacity.min(bytes.saturating_mul(remaining)));
            self.open.resize(HEADER_LEN, 0);
            self.span.0 = seq;
            self.accepted_ms = accepted_ms;
        }
        if self.scattered {
            self.open.extend_from_slice(&seq.to_le_bytes());
            self.open.extend_from_slice(&accepted_ms.to_le_bytes());
        }
        self.open.extend_from_slice(record);
        self.span.1 = seq;
        self.count += 1;
    }

    fn push_parts(&mut self, seq: Seq, accepted_ms: i64, record: &[u8]) {
        self.span = (seq, seq);
        self.accepted_ms = accepted_ms;
        // Use at least two parts. A single part would be parsed as a scattered block, whose events have a prefix.
        let sure = self.safe_payload_len().min(record.len() - 1);
        // The writer rejects records larger than RECORD_BYTES_MAX.
        let parts = u16::try_from(record.len().div_ceil(sure)).unwrap_or(u16::MAX);
        for (part, payload) in (0..parts).zip(record.chunks(sure)) {
            let mut bytes = Vec::with_capacity(HEADER_LEN + payload.len());
            bytes.resize(HEADER_LEN, 0);
            bytes.extend_from_slice(payload);
            let fits = self.finish(bytes, 1, (part, parts));
            debug_assert!(fits.is_ok());
        }
    }

    fn close(&mut self) {
        if self.count == 0 {
            return;
        }
        let open = std::mem::take(&mut self.open);
        let count = std::mem::take(&mut self.count);
        if let Err(OversizedBlock { head, payload }) = self.finish(open, count, (0, 1)) {
            // The payload did not compress enough, so repack it into smaller blocks.
            let sure = self.safe_payload_len();
            let capacity = std::mem::replace(&mut self.capacity, sure);
            let events = events(&head, &payload).unwrap_or_default(); // cannot fail: we just encoded it
            events.iter().for_each(|event| self.push(event.seq, event.accepted_ms, &event.record));
            self.close();
            self.capacity = capacity;
        }
    }

    /// Encodes the buffered payload as a block. Returns the header and payload instead if the block would exceed
    /// [`VALUE_BYTES_MAX`].
    fn finish(&mut self, open: Vec<u8>, count: u32, part: (u16, u16)) -> Result<(), OversizedBlock> {
        let len = open.len() - HEADER_LEN;
        let mut head = BlockHeader {
            first: self.span.0,
            last: self.span.1,
            events: u64::from(count),
            scattered: self.scattered && part.1 == 1,
            part,
            group: if self.scattered { self.span } else { self.group.span() },
            accepted_ms: self.accepted_ms,
            run: self.group.run,
            payload: len,
            decoded_len: len,
            form: 0,
        };
        if self.sealer.is_plain() {
            let bytes = Bytes::from(self.write_with_checksum(&head, open));
            let payload = bytes.slice(HEADER_LEN..);
            self.out.push(EncodedBlock { head, bytes, payload });
            return Ok(());
        }
        let payload = Bytes::from(open).slice(HEADER_LEN..);
        let small = self.sealer.compress(&payload);
        let body = small.as_deref().unwrap_or(&payload);
        head.payload = body.len() + self.sealer.added_bytes();
        head.form = self.sealer.form(small.is_some());
        if head.payload > PAYLOAD_BYTES_MAX {
            return Err(OversizedBlock { head, payload });
        }
        let mut bytes = Vec::with_capacity(head.total());
        bytes.resize(HEADER_LEN, 0);
        self.write(&head, &mut bytes);
        self.sealer.put(body, &mut bytes, IDENTITY_OFFSET);
        let bytes = Bytes::from(self.write_with_checksum(&head, bytes));
        self.out.push(EncodedBlock { head, bytes, payload });
        Ok(())
    }

    /// Writes the block's header, including the checksum.
    fn write_with_checksum(&self, head: &BlockHeader, mut bytes: Vec<u8>) -> Vec<u8> {
        self.write(head, &mut bytes);
        let crc = crc32fast::hash(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Writes all header fields except the checksum.
    fn write(&self, head: &BlockHeader, bytes: &mut [u8]) {
        let kind = if head.part.1 > 1 {
            KIND_PART
        } else if head.scattered {
            KIND_SCATTERED
        } else {
            KIND_EVENTS
        };
        // Both lengths are below 64 KiB, and a group has less than 2^32 events.
        let short = |n: usize| u16::try_from(n).unwrap_or(u16::MAX).to_le_bytes();
        let long = |n: u64| u32::try_from(n).unwrap_or(u32::MAX).to_le_bytes();
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&long(head.payload as u64));
        bytes[12..14].copy_from_slice(&[kind, head.form]);
        bytes[14..16].copy_from_slice(&head.part.1.to_le_bytes());
        bytes[16..18].copy_from_slice(&head.part.0.to_le_bytes());
        bytes[18..20].copy_from_slice(&short(head.decoded_len));
        bytes[20..24].copy_from_slice(&long(head.events));
        bytes[24..32].copy_from_slice(&self.group.tag.to_le_bytes());
        bytes[32..40].copy_from_slice(&head.first.to_le_bytes());
        bytes[40..48].copy_from_slice(&head.group.0.to_le_bytes());
        bytes[48..52].copy_from_slice(&long(head.group.1 + 1 - head.group.0));
        bytes[52..60].copy_from_slice(&head.accepted_ms.to_le_bytes());
        bytes[60..68].copy_from_slice(&self.group.run.0.to_le_bytes());
    }
}

/// Parses and validates the block at the start of `bytes`.
pub fn parse(bytes: &[u8], tag: u64) -> Result<BlockHeader, BlockError> {
    let start = &bytes[..bytes.len().min(4)];
    if !MAGIC.starts_with(start) {
        return Err(BlockError::Magic);
    }
    let mut rest = FieldReader(bytes.get(4..HEADER_LEN).ok_or(BlockError::Short)?);
    let crc = u32::from_le_bytes(rest.take());
    let payload = u32::from_le_bytes(rest.take()) as usize;
    if payload > PAYLOAD_BYTES_MAX {
        return Err(BlockError::Malformed);
    }
    let body = bytes.get(8..HEADER_LEN + payload).ok_or(BlockError::Short)?;
    if crc32fast::hash(body) != crc {
        return Err(BlockError::Checksum);
    }
    let [kind, form] = rest.take();
    let parts = u16::from_le_bytes(rest.take());
    let part = u16::from_le_bytes(rest.take());
    let decoded_len = usize::from(u16::from_le_bytes(rest.take()));
    let count = u32::from_le_bytes(rest.take());
    if u64::from_le_bytes(rest.take()) != tag {
        return Err(BlockError::Foreign);
    }
    let first = u64::from_le_bytes(rest.take());
    let group = u64::from_le_bytes(rest.take());
    let group_len = u64::from(u32::from_le_bytes(rest.take()));
    let accepted_ms = i64::from_le_bytes(rest.take());
    let run = RunId(u64::from_le_bytes(rest.take()));
    let last = first.checked_add(u64::from(count)).and_then(|end| end.checked_sub(1));
    let group_last = group.checked_add(group_len).and_then(|end| end.checked_sub(1));
    let (Some(last), Some(group_last)) = (last, group_last) else { return Err(BlockError::Malformed) };
    let scattered = kind == KIND_SCATTERED && first == group;
    let whole = (kind == KIND_EVENTS || scattered) && parts == 1 && part == 0;
    let piece = kind == KIND_PART && parts > 1 && part < parts && count == 1;
    let ordered = 0 < group && group <= first && first <= last && last <= group_last;
    if !(whole || piece) || !ordered || (form == 0 && decoded_len != payload) {
        return Err(BlockError::Malformed);
    }
    let events = u64::from(count);
    let last = if scattered { group_last } else { last };
    let part = (part, parts);
    let group = (group, group_last);
    Ok(BlockHeader { first, last, events, scattered, part, group, accepted_ms, run, payload, decoded_len, form })
}

/// Decrypts and decompresses the payload of a block that [`parse`] has accepted.
pub fn open(block: &Bytes, head: &BlockHeader, codec: &Codec) -> Result<Bytes, UnsealError> {
    let stored = block.slice(HEADER_LEN..head.total());
    if head.form == 0 {
        return Ok(stored);
    }
    codec.open(head.form, head.decoded_len, &block[IDENTITY_OFFSET..HEADER_LEN], &stored).map(Bytes::from)
}

/// Splits a decoded payload into events without copying. Returns `None` if the payload does not match the header.
pub fn events(head: &BlockHeader, payload: &Bytes) -> Option<Vec<StoredEvent>> {
    // The count is not verified yet, so the payload limits it.
    let mut out = Vec::with_capacity(payload.len().min(head.events as usize));
    let mut at = 0;
    let mut next = (head.first, head.accepted_ms);
    while at < payload.len() {
        if head.scattered {
            let mut before = FieldReader(payload.get(at..at + SCATTERED_PREFIX_LEN)?);
            next = (u64::from_le_bytes(before.take()), i64::from_le_bytes(before.take()));
            at += SCATTERED_PREFIX_LEN;
        }
        let end = at.checked_add(record::peek_len(&payload[at..])?)?;
        if end > payload.len() {
            return None;
        }
        out.push(StoredEvent { seq: next.0, accepted_ms: next.1, record: payload.slice(at..end) });
        at = end;
        next.0 = next.0.saturating_add(1);
    }
    let ends = out.first().zip(out.last()).map(|(first, last)| (first.seq, last.seq));
    (out.len() as u64 == head.events && ends == Some((head.first, head.last))).then_some(out)
}

struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (head, tail) = self.0.split_at(N.min(self.0.len()));
        self.0 = tail;
        head.try_into().unwrap_or([0; N])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockSearch {
    /// A valid block was found; holds its offset and parsed header.
    Block(usize, BlockHeader),
    /// A block may start at the given offset, but more bytes are needed to tell.
    More(usize),
}

/// Finds the next valid block in `bytes` at or after `from`, skipping any other data.
pub fn find(bytes: &[u8], from: usize, tag: u64) -> BlockSearch {
    let mut at = from.min(bytes.len());
    while let Some(skip) = bytes[at..].iter().position(|&b| b == MAGIC[0]) {
        at += skip;
        match parse(&bytes[at..], tag) {
            Ok(head) => return BlockSearch::Block(at, head),
            Err(BlockError::Short) => return BlockSearch::More(at),
            Err(_) => at += 1,
        }
    }
    BlockSearch::More(bytes.len())
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::super::codec::tests::codec;
    use super::super::keys::add_key;
    use super::*;
    use proptest::prelude::*;

    const TAG: u64 = 0x0123_4567_89ab_cdef;

    fn record(len: usize, fill: u8) -> Vec<u8> {
        let mut out = u32::try_from(len).unwrap().to_le_bytes().to_vec();
        out.resize(4 + len, fill);
        out
    }

    fn group(first: Seq, len: usize) -> Group {
        Group { tag: TAG, run: RunId(9), first, len: u32::try_from(len).unwrap(), accepted_ms: -5 }
    }

    /// Reassembles packed blocks as a reader does.
    fn unpack(blocks: &[EncodedBlock], codec: &Codec) -> Vec<(Seq, Vec<u8>)> {
        let mut out: Vec<(Seq, Vec<u8>)> = Vec::new();
        for block in blocks {
            let head = parse(&block.bytes, TAG).unwrap();
            assert_eq!((head.first, head.last, head.part), (block.head.first, block.head.last, block.head.part));
            assert_eq!(head.total(), block.bytes.len());
            let payload = open(&block.bytes, &head, codec).unwrap();
            assert_eq!((&payload, payload.len()), (&block.payload, head.decoded_len));
            if head.is_part() {
                if head.part.0 == 0 {
                    out.push((head.first, Vec::new()));
                }
                let (seq, whole) = out.last_mut().unwrap();
                assert_eq!(*seq, head.first);
                whole.extend_from_slice(&payload);
            } else {
                out.extend(events(&head, &payload).unwrap().iter().map(|event| (event.seq, event.record.to_vec())));
            }
        }
        out
    }

    fn plain<'a>(group: &Group, records: impl Iterator<Item = &'a [u8]>) -> Vec<EncodedBlock> {
        pack(group, Codec::default().sealer(), records)
    }

    /// Returns every combination of compression and encryption.
    fn codecs() -> &'static [Codec; 4] {
        static ALL: LazyLock<[Codec; 4]> = LazyLock::new(|| {
            let dir = tempfile::tempdir().unwrap();
            let key = dir.path().join("key");
            add_key(&key).unwrap();
            [Codec::default(), codec(true, None), codec(false, Some(&key)), codec(true, Some(&key))]
        });
        &ALL
    }

    #[test]
    fn large_event_is_split_across_blocks_and_reassembled() {
        let big = record(1 << 20, 7);
        let small = record(10, 1);
        let blocks = plain(&group(9, 3), [&small[..], &big, &small].into_iter());
        assert_eq!(blocks.len(), 2 + big.len().div_ceil(PAYLOAD_BYTES_MAX));
        assert_eq!(unpack(&blocks, &Codec::default()), [(9, small.clone()), (10, big), (11, small)]);
    }

    #[test]
    fn outbox_block_detects_every_bit_flip_and_truncation() {
        for codec in codecs() {
            let blocks = pack(&group(1, 2), codec.sealer(), [&record(20, 1)[..], &record(30, 2)].into_iter());
            let good = &blocks[0].bytes;
            for i in 0..good.len() {
                assert!(parse(&good[..i], TAG).is_err(), "cut at {i}");
                for bit in 0..8 {
                    let mut bad = good.to_vec();
                    bad[i] ^= 1 << bit;
                    assert!(parse(&bad, TAG).is_err(), "bit {bit} of byte {i}");
                }
            }
            assert_eq!(parse(good, TAG + 1), Err(BlockError::Foreign));
        }
    }

    /// An encrypted block moved to another position is rejected even with a valid checksum.
    #[test]
    fn encrypted_block_decrypts_only_at_its_own_position() {
        let codec = &codecs()[2];
        let block = pack(&group(7, 1), codec.sealer(), std::iter::once(&record(20, 1)[..])).remove(0).bytes;
        for at in IDENTITY_OFFSET + 2..HEADER_LEN {
            let mut moved = block.to_vec();
            moved[at] ^= 1;
            let crc = crc32fast::hash(&moved[8..]);
            moved[4..8].copy_from_slice(&crc.to_le_bytes());
            if let Ok(head) = parse(&moved, TAG) {
                assert_eq!(open(&moved.into(), &head, codec), Err(UnsealError::Changed), "byte {at}");
            }
        }
    }

    #[test]
    fn similar_readings_are_compressed_into_one_block() {
        let codec = &codecs()[1];
        let records: Vec<_> = (0..100_u8).map(|i| record(500, i)).collect();
        let blocks = pack(&group(1, 100), codec.sealer(), records.iter().map(Vec::as_slice));
        assert_eq!((blocks.len(), blocks[0].head.last), (1, 100), "50 KB in one value");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(64))]

        #[test]
        fn outbox_block_preserves_sequence_number_gaps(
            steps in proptest::collection::vec((1..1000_u64, any::<i64>(), prop_oneof![9 => 0..600usize, 1 => 13_000..30_000usize]), 1..60),
            way in 0..4_usize,
        ) {
            let codec = &codecs()[way];
            let mut seq = 0;
            let events: Vec<StoredEvent> = steps.iter().map(|(gap, accepted_ms, len)| {
                seq += gap;
                StoredEvent { seq, accepted_ms: *accepted_ms, record: record(*len, *gap as u8).into() }
            }).collect();
            let blocks = scatter(TAG, RunId(9), codec.sealer(), &events);
            let expected: Vec<_> = events.iter().map(|event| (event.seq, event.record.to_vec())).collect();
            prop_assert_eq!(unpack(&blocks, codec), expected);
            let heads = blocks.iter().map(|block| parse(&block.bytes, TAG).unwrap());
            prop_assert_eq!(heads.filter(|head| head.part.0 == 0).map(|head| head.events).sum::<u64>(), steps.len() as u64);
        }

        #[test]
        fn any_commit_packs_into_bounded_blocks_and_round_trips(
            first in 1..u64::MAX / 2,
            lens in proptest::collection::vec(prop_oneof![0..600usize, 13_000..16_000usize, 28_000..60_000usize], 1..60),
            way in 0..4_usize,
            noisy in any::<bool>(),
        ) {
            let codec = &codecs()[way];
            let mut records: Vec<_> = lens.iter().enumerate().map(|(i, &len)| record(len, i as u8)).collect();
            if noisy {
                // Incompressible data.
                let mut noise = 1_u32;
                records.iter_mut().flat_map(|record| &mut record[4..]).for_each(|byte| {
                    noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                    *byte = (noise >> 24) as u8;
                });
            }
            let blocks = pack(&group(first, records.len()), codec.sealer(), records.iter().map(Vec::as_slice));
            prop_assert!(blocks.iter().all(|b| b.bytes.len() <= VALUE_BYTES_MAX));
            prop_assert!(blocks.windows(2).all(|w| w[0].key() < w[1].key()));
            let expected: Vec<_> = (first..).zip(records).collect();
            prop_assert_eq!(unpack(&blocks, codec), expected);
        }

        #[test]
        fn outbox_blocks_are_found_among_arbitrary_bytes(
            noise in proptest::collection::vec(proptest::collection::vec(prop_oneof![Just(b'T'), Just(b'G'), Just(b'B'), Just(1), any::<u8>()], 0..200), 1..20),
        ) {
            let mut bytes = Vec::new();
            let mut places = Vec::new();
            for (i, noise) in noise.iter().enumerate() {
                bytes.extend_from_slice(noise);
                places.push((bytes.len(), i as Seq + 1));
                let block = plain(&group(i as Seq + 1, 1), std::iter::once(&record(i * 31, 0)[..])).remove(0);
                bytes.extend_from_slice(&block.bytes);
            }
            let mut found = Vec::new();
            let mut at = 0;
            while at < bytes.len() {
                match find(&bytes, at, TAG) {
                    BlockSearch::Block(place, head) => {
                        found.push((place, head.first));
                        at = place + head.total();
                    }
                    BlockSearch::More(place) => at = place + 1,
                }
            }
            prop_assert_eq!(found, places);
        }

        #[test]
        fn random_bytes_never_parse_as_an_outbox_block(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
            prop_assert!(parse(&noise, TAG).is_err());
            prop_assert!(parse(&[&MAGIC[..], &noise].concat(), TAG).is_err());
        }
    }
}
