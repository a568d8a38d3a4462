//! Encodes and scans a journal segment: a header followed by records in checksummed frames. `[pure]`
//!
//! ```text
//! header  magic 8 | version 4 | previous_len 4 | number 8 | salt 8 | previous 8 | void_below 8 | rewrite 8 |
//!         carried 4 | CRC 4
//! frame   len 4 | settled 4 | CRC of the record 4 | CRC of salt, offset and the 12 bytes before 4 | record
//! ```
//! All numbers are little-endian, and checksums are CRC-32C. A frame's own checksum covers its offset and the segment's
//! random salt. Neither data from a device nor a frame from another location can therefore pass as a valid frame.
//!
//! `settled` is the number of bytes of the segment that were durable when the frame was written. It distinguishes
//! corruption from a torn write after a power cut: bytes below a later frame's `settled` were once on disk.
//!
//! Preallocated zeros may follow the last frame. They are never a valid frame, because `settled` includes the header.

use std::ops::Range;

use tidegate_common::sys::crc32c::CRC32C;

pub const HEADER_LEN: usize = 64;
/// Size of the frame header in front of each record, in bytes.
pub const FRAME_LEN: usize = 16;
/// Maximum record size in bytes. Large enough for a 16 MiB message (the default limit of ingest) and its metadata.
pub const RECORD_BYTES_MAX: usize = 32 << 20;

const MAGIC: [u8; 8] = *b"TGJOURNL";
const VERSION: u32 = 1;

/// The header of a journal segment, which identifies the segment and links it to its predecessor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The segment's number, which is also its file name.
    pub number: u64,
    /// Random value that is mixed into every frame checksum.
    pub salt: u64,
    /// Number of the preceding segment in the log, or 0 if there is none.
    pub previous: u64,
    /// Number of valid bytes in the preceding segment.
    pub previous_len: u32,
    /// Segments numbered below this value have been replaced by a compaction and are ignored during recovery.
    pub void_below: u64,
    /// The segment number at which a journal rebuild started, or 0 if this segment is not part of a rebuild.
    ///
    /// The journal is rebuilt after a disk failure. The new segments are valid only after a later segment's
    /// `void_below` has reached this number.
    pub rewrite: u64,
    /// Number of bytes copied from the end of the previous segment, because they may not have been synced.
    ///
    /// They come from beyond `previous_len` and follow the header. This segment is valid only if the copy is complete;
    /// until then the originals are used.
    pub carried: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The header is too short or all zeros, because the machine stopped while the segment was being created.
    Blank,
    /// The header's checksum or magic number is wrong.
    Damaged,
    /// The header is valid, but has an unsupported format version.
    Version(u32),
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&self.previous_len.to_le_bytes());
        let words = [self.number, self.salt, self.previous, self.void_below, self.rewrite];
        out[16..56].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        out[56..60].copy_from_slice(&self.carried.to_le_bytes());
        let crc = CRC32C.checksum(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let Some(bytes) = bytes.get(..HEADER_LEN) else { return Err(HeaderError::Blank) };
        if bytes.iter().all(|b| *b == 0) {
            return Err(HeaderError::Blank);
        }
        if bytes[..8] != MAGIC || u32_at(bytes, 60) != CRC32C.checksum(&bytes[..60]) {
            return Err(HeaderError::Damaged);
        }
        match u32_at(bytes, 8) {
            VERSION => Ok(Self {
                previous_len: u32_at(bytes, 12),
                number: u64_at(bytes, 16),
                salt: u64_at(bytes, 24),
                previous: u64_at(bytes, 32),
                void_below: u64_at(bytes, 40),
                rewrite: u64_at(bytes, 48),
                carried: u32_at(bytes, 56),
            }),
            other => Err(HeaderError::Version(other)),
        }
    }
}

/// Appends `record` to `frames` with a frame header, which [`seal`] completes later. The record must not exceed
/// [`RECORD_BYTES_MAX`].
pub fn push(frames: &mut Vec<u8>, record: &[u8]) {
    let len = u32::try_from(record.len()).unwrap_or(u32::MAX);
    frames.extend_from_slice(&len.to_le_bytes());
    frames.extend_from_slice(&[0; 4]);
    frames.extend_from_slice(&CRC32C.checksum(record).to_le_bytes());
    frames.extend_from_slice(&[0; 4]);
    frames.extend_from_slice(record);
}

/// Returns an empty frame whose only purpose is to record how much of the segment is durable. Call [`seal`] on it
/// before writing.
pub fn sync_marker() -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRAME_LEN);
    push(&mut frame, &[]);
    frame
}

/// Fills in the frame headers just before the frames are written.
///
/// Each header gets a checksum and `settled`, the number of bytes already synced in the file. The checksum also covers
/// `salt` and the frame's file offset.
pub fn seal(frames: &mut [u8], salt: u64, offset: u32, settled: u32) {
    let mut rest = frames;
    let mut offset = offset;
    while rest.len() >= FRAME_LEN {
        let len = FRAME_LEN + u32_at(rest, 0) as usize;
        rest[4..8].copy_from_slice(&settled.to_le_bytes());
        let crc = frame_crc(&rest[..12], salt, offset);
        rest[12..16].copy_from_slice(&crc.to_le_bytes());
        offset += len as u32;
        rest = rest.get_mut(len..).unwrap_or_default();
    }
}

/// Returns how many whole frames from the start of `frames` fit into `capacity` bytes, as `(bytes, count)`.
pub fn fitting(frames: &[u8], capacity: usize) -> (usize, u64) {
    let mut at = 0;
    let mut count = 0;
    while let Some(len) = frames.get(at..at + FRAME_LEN).map(|f| FRAME_LEN + u32_at(f, 0) as usize)
        && at + len <= capacity.min(frames.len())
    {
        at += len;
        count += 1;
    }
    (at, count)
}

/// Returns the size of the first frame, including its header.
pub fn first_len(frames: &[u8]) -> usize {
    frames.get(..FRAME_LEN).map_or(0, |f| FRAME_LEN + u32_at(f, 0) as usize).min(frames.len())
}

/// The expected end of the records in a journal segment that is about to be scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentEnd {
    /// The records end at this offset, and all bytes before it were durable.
    At(usize),
    /// The records extend to the end of the file or to its preallocated zeros, and the whole file had been synced.
    File,
    /// The segment is the last one, so it may end in a torn write.
    Torn,
}

impl SegmentEnd {
    fn limit(self, bytes: &[u8]) -> usize {
        match self {
            Self::At(len) => len.min(bytes.len()),
            Self::File | Self::Torn => bytes.len(),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct SegmentContents {
    /// Byte ranges of the records, in order.
    pub records: Vec<Range<usize>>,
    /// Byte ranges that were once durable but are now corrupt.
    pub damage: Vec<Range<usize>>,
    /// Number of bytes at the start of the segment that are known to have been synced. Only the newest segment can have
    /// unsynced bytes.
    pub durable_len: usize,
}

/// Finds the records and the damaged ranges in `bytes`, which hold a whole segment including its header.
pub fn scan(bytes: &[u8], header: &Header, end: SegmentEnd) -> SegmentContents {
    contents_of(bytes, walk(&bytes[..end.limit(bytes)], SaltMask::of(header.salt)), end)
}

/// Like [`scan`], for a segment whose header is damaged. Returns `None` unless its frames prove their salt, and that
/// some of them were durable.
///
/// Two adjacent frames with the same [`SaltMask`] are no accident, but a device can put such a pair into its data. So
/// all pairs must agree, and the segment must end with one of their frames.
pub fn salvage(bytes: &[u8], end: SegmentEnd) -> Option<SegmentContents> {
    if Header::decode(bytes).is_ok() {
        return None;
    }
    let frames = &bytes[..end.limit(bytes)];
    let mut masks = (HEADER_LEN..frames.len()).filter_map(|at| {
        let first = Frame::at(frames, at)?;
        (Frame::at(frames, first.record.end)?.mask == first.mask).then_some(first.mask)
    });
    let mask = masks.next()?;
    if masks.any(|other| other != mask) {
        return None;
    }
    let walk = walk(frames, mask);
    let rest = walk.bad.last().filter(|bad| bad.end == frames.len()).map_or(frames.len(), |bad| bad.start);
    if walk.durable_len <= HEADER_LEN || frames[rest..].iter().any(|byte| *byte != 0) {
        return None;
    }
    Some(contents_of(bytes, walk, end))
}

fn contents_of(bytes: &[u8], walk: Walk, end: SegmentEnd) -> SegmentContents {
    let limit = end.limit(bytes);
    let mut found = SegmentContents { durable_len: limit, ..SegmentContents::default() };
    let mut cut = limit;
    if end == SegmentEnd::Torn {
        found.durable_len = walk.durable_len.max(HEADER_LEN);
        // The log ends at the first invalid bytes that are not known to have been durable. Nothing after them was
        // durable either.
        if let Some(torn) = walk.bad.iter().find(|b| b.end > found.durable_len) {
            cut = torn.start.max(found.durable_len);
        }
    }
    if end == SegmentEnd::File
        && let Some(last) = walk.bad.last().filter(|b| bytes[b.start..].iter().all(|byte| *byte == 0))
    {
        cut = last.start;
    }
    found.records = walk.records.into_iter().filter(|r| r.end <= cut).collect();
    found.damage = walk.bad.into_iter().map(|b| b.start..b.end.min(cut)).filter(|b| b.start < b.end).collect();
    if let SegmentEnd::At(len) = end
        && len > bytes.len()
    {
        found.damage.push(bytes.len()..len);
    }
    found
}

/// Returns whether a segment file's initial contents were written in full. If a crash interrupted its creation, it
/// holds no synced data.
pub fn is_complete(bytes: &[u8], header: &Header) -> bool {
    let end = HEADER_LEN + header.carried as usize;
    let mask = SaltMask::of(header.salt);
    let carried = bytes.get(..end).map(|b| walk(b, mask));
    carried.is_some_and(|w| w.bad.is_empty()) || walk(bytes, mask).durable_len >= end
}

#[derive(Default)]
struct Walk {
    records: Vec<Range<usize>>,
    bad: Vec<Range<usize>>,
    durable_len: usize,
}

fn walk(bytes: &[u8], mask: SaltMask) -> Walk {
    let valid_frame = |at| Frame::at(bytes, at).filter(|frame| frame.mask == mask && frame.has_intact_record(bytes));
    let mut walk = Walk::default();
    let mut at = HEADER_LEN;
    while at < bytes.len() {
        match valid_frame(at) {
            Some(f) => {
                walk.durable_len = walk.durable_len.max(f.settled);
                if f.record.start < f.record.end {
                    walk.records.push(f.record.clone());
                }
                at = f.record.end;
            }
            None => {
                let next = (at + 1..bytes.len()).find(|i| valid_frame(*i).is_some());
                let next = next.unwrap_or(bytes.len());
                walk.bad.push(at..next);
                at = next;
            }
        }
    }
    walk
}

/// The bits that a salt flips in a frame's checksum. A CRC is linear, so they are the same in all frames of a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SaltMask(u32);

impl SaltMask {
    fn of(salt: u64) -> Self {
        Self(frame_crc(&[0; 12], salt, 0) ^ frame_crc(&[0; 12], 0, 0))
    }
}

/// Bytes that can be a frame. They are one if `mask` is that of their segment.
struct Frame {
    record: Range<usize>,
    record_crc: u32,
    settled: usize,
    mask: SaltMask,
}

impl Frame {
    fn at(bytes: &[u8], at: usize) -> Option<Self> {
        let head = bytes.get(at..at.checked_add(FRAME_LEN)?)?;
        let len = u32_at(head, 0) as usize;
        let settled = u32_at(head, 4) as usize;
        let record = at + FRAME_LEN..(at + FRAME_LEN).checked_add(len)?;
        if len > RECORD_BYTES_MAX || record.end > bytes.len() || !(HEADER_LEN..=at).contains(&settled) {
            return None;
        }
        let mask = SaltMask(u32_at(head, 12) ^ frame_crc(&head[..12], 0, u32::try_from(at).ok()?));
        Some(Self { record, record_crc: u32_at(head, 8), settled, mask })
    }

    fn has_intact_record(&self, bytes: &[u8]) -> bool {
        CRC32C.checksum(&bytes[self.record.clone()]) == self.record_crc
    }
}

fn frame_crc(head: &[u8], salt: u64, offset: u32) -> u32 {
    let mut digest = CRC32C.digest();
    digest.update(&salt.to_le_bytes());
    digest.update(&offset.to_le_bytes());
    digest.update(head);
    digest.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_common::formats::Sample;

    const HEADER: Header = Header {
        number: 3,
        salt: 0x1234_5678_9abc_def0,
        previous: 2,
        previous_len: 99,
        void_below: 1,
        rewrite: 0,
        carried: 0,
    };

    /// A segment of these records; `settled[i]` records count as durable when record i is written.
    fn segment(records: &[Vec<u8>], settled: &[usize]) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = HEADER.encode().to_vec();
        let mut ends = vec![bytes.len()];
        for (i, record) in records.iter().enumerate() {
            let mut frame = Vec::new();
            push(&mut frame, record);
            let vouched = ends[settled.get(i).copied().unwrap_or(0).min(i)];
            seal(&mut frame, HEADER.salt, bytes.len() as u32, vouched as u32);
            bytes.extend(frame);
            ends.push(bytes.len());
        }
        (bytes, ends)
    }

    fn contents(bytes: &[u8], found: &SegmentContents) -> Vec<Vec<u8>> {
        found.records.iter().map(|r| bytes[r.clone()].to_vec()).collect()
    }

    #[test]
    fn journal_header_round_trips_and_detects_bit_flips() {
        let bytes = HEADER.encode();
        assert_eq!(Header::decode(&bytes), Ok(HEADER));
        for bit in 0..HEADER_LEN * 8 {
            let mut wrong = bytes;
            wrong[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(&wrong), Err(HeaderError::Damaged), "bit {bit}");
        }
        assert_eq!(Header::decode(&bytes[..63]), Err(HeaderError::Blank));
        assert_eq!(Header::decode(&[0; 80]), Err(HeaderError::Blank));
    }

    #[test]
    fn version_1_journal_segment_stays_readable() {
        let (golden, _) = segment(&[b"hello".to_vec()], &[]);
        Sample::named("journal.hex").check_records([&golden]);
        let found = scan(&golden, &Header::decode(&golden).unwrap(), SegmentEnd::File);
        assert_eq!(contents(&golden, &found), [b"hello"]);
    }

    #[test]
    fn preallocated_zeros_in_journal_segment_are_not_damage() {
        let records = [vec![1, 0, 0], vec![0; 30]];
        let (mut bytes, ends) = segment(&records, &[0, 1]);
        bytes.resize(8192, 0);
        for end in [SegmentEnd::File, SegmentEnd::Torn, SegmentEnd::At(ends[2])] {
            let found = scan(&bytes, &HEADER, end);
            assert_eq!((contents(&bytes, &found), found.damage), (records.to_vec(), Vec::new()), "{end:?}");
        }
    }

    #[test]
    fn frames_within_a_record_are_never_salvaged() {
        let start = (HEADER_LEN + FRAME_LEN) as u32;
        let mut inner = Vec::new();
        push(&mut inner, b"one");
        push(&mut inner, b"two");
        seal(&mut inner, 7, start, start);
        for later_records in 1..=2 {
            let records = [vec![inner.clone()], vec![b"real".to_vec(); later_records]].concat();
            let (mut bytes, _) = segment(&records, &[0, 1, 2]);
            bytes[..start as usize].fill(0);
            assert_eq!(salvage(&bytes, SegmentEnd::Torn), None);
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(3000))]

        #[test]
        fn journal_damage_loses_only_the_affected_records(
            records in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 1..20),
            place in any::<prop::sample::Index>(), flip in 1..=255u8,
        ) {
            let (mut bytes, ends) = segment(&records, &[]);
            let at = HEADER_LEN + place.index(bytes.len() - HEADER_LEN);
            bytes[at] ^= flip;
            let hit = ends.iter().rposition(|e| *e <= at).unwrap();
            let found = scan(&bytes, &HEADER, SegmentEnd::At(bytes.len()));
            let mut expected = records;
            expected.remove(hit);
            prop_assert_eq!(contents(&bytes, &found), expected);
            prop_assert_eq!(found.damage, vec![ends[hit]..ends[hit + 1]]);
        }

        #[test]
        fn torn_journal_tail_is_cut_at_last_durable_position(
            records in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 1..20),
            lag in 0..4usize, place in any::<prop::sample::Index>(), flip in 1..=255u8, cut in any::<bool>(),
        ) {
            let settled: Vec<usize> = (0..records.len()).map(|i| i.saturating_sub(lag)).collect();
            let (mut bytes, ends) = segment(&records, &settled);
            let at = HEADER_LEN + place.index(bytes.len() - HEADER_LEN);
            let hit = ends.iter().rposition(|e| *e <= at).unwrap();
            if cut { bytes.truncate(at) } else { bytes[at] ^= flip }
            let found = scan(&bytes, &HEADER, SegmentEnd::Torn);
            // Every intact frame still attests to what was durable when it was written.
            let vouched = (0..records.len()).filter(|i| if cut { *i < hit } else { *i != hit })
                .map(|i| settled[i]).max().unwrap_or(0);
            prop_assert_eq!(found.durable_len, ends[vouched]);
            let mut expected = records;
            if hit < vouched { expected.remove(hit); } else { expected.truncate(hit); }
            prop_assert_eq!(contents(&bytes, &found), expected);
            prop_assert_eq!(found.damage.len(), usize::from(hit < vouched));
        }

        #[test]
        fn random_bytes_yield_no_journal_records(noise in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut bytes = HEADER.encode().to_vec();
            bytes.extend(noise);
            for end in [SegmentEnd::File, SegmentEnd::Torn, SegmentEnd::At(200)] {
                prop_assert!(scan(&bytes, &HEADER, end).records.is_empty());
            }
        }
    }
}
