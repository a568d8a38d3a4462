//! Tests segment files with torn and damaged bytes.

use std::fs;

use proptest::prelude::*;
use pulsar::message::proto::MessageMetadata;

use super::*;
use crate::dedup::Dedup;
use crate::tests::entry_bytes;

/// Appends one commit. Each entry's sequence ID and publish time are its offset.
fn append(segment: &mut Segment, dedup: &Dedup, offsets: Range<u64>, bytes: usize) {
    append_with_zeros(segment, dedup, offsets, bytes, 0);
}

fn append_with_zeros(segment: &mut Segment, dedup: &Dedup, offsets: Range<u64>, bytes: usize, zeros: u64) {
    let entry = |n| entry_bytes(&MessageMetadata { publish_time: n, ..Default::default() }, &vec![7; bytes]);
    let entries: Vec<_> = offsets.clone().map(|n| (n, entry(n))).collect();
    let entries: Vec<_> = entries.iter().map(|(n, bytes)| (Some(("p", *n)), &bytes[..])).collect();
    let snapshot = (segment.bytes == 0).then(|| dedup.snapshot());
    segment.append(snapshot.as_deref(), offsets.start, &entries, zeros).unwrap();
}

fn readable(segment: &Segment, end: Offset) -> Vec<Offset> {
    let first = |offset| segment.read(offset, end, 1).unwrap().first().map(|entry| entry.offset);
    (segment.base..end).filter(|offset| first(*offset) == Some(*offset)).collect()
}

fn zero(segment: &Segment, range: Range<usize>) {
    let mut bytes = fs::read(segment.path()).unwrap();
    bytes[range].fill(0);
    fs::write(segment.path(), bytes).unwrap();
}

proptest! {
    #![proptest_config(tidegate_common::cases!(48))]

    /// The file has three commits of three entries. Only the last one can have been interrupted.
    #[test]
    fn broker_log_recovery_loses_only_damaged_records_or_torn_tail(start in 0_usize..700, length in 1_usize..100) {
        let dir = tempfile::tempdir().unwrap();
        let mut segment = Segment::new(dir.path().into(), 1, 1, 0);
        (0..3).for_each(|n| append(&mut segment, &Dedup::default(), 3 * n..3 * n + 3, 30));
        // An interrupted commit has no marker.
        fs::File::options().write(true).open(segment.path()).unwrap().set_len(segment.bytes).unwrap();
        let before = fs::read(segment.path()).unwrap();
        zero(&segment, start..(start + length).min(before.len()));
        let after = fs::read(segment.path()).unwrap();
        let size = (before.len() - record::HEAD_BYTES) / 9;
        let record = |bytes: &[u8], n: u64| bytes[record::HEAD_BYTES + n as usize * size..][..size].to_vec();
        let is_intact = |n: &u64| record(&before, *n) == record(&after, *n);
        let expected: Vec<u64> = (0..6).filter(is_intact).chain((6..9).take_while(is_intact)).collect();

        let recovered = recover(std::slice::from_ref(&segment)).unwrap();
        prop_assert_eq!(recovered.dedup.last("p"), expected.last().copied());
        prop_assert_eq!(readable(&segment, recovered.last.unwrap().offset + 1), expected);
    }

    /// The second commit overwrites the marker and zeros. A power cut keeps any of its sectors, and tears nothing else.
    #[test]
    fn torn_commit_over_zeros_keeps_only_entries_without_a_gap(
        is_kept in proptest::collection::vec(any::<bool>(), 16),
        has_marker: bool,
        bytes in 1_usize..700,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut segment = Segment::new(dir.path().into(), 1, 1, 0);
        append_with_zeros(&mut segment, &Dedup::default(), 0..2, bytes, 6000);
        let start = segment.bytes as usize;
        let mut disk = fs::read(segment.path()).unwrap();
        if !has_marker {
            disk[start..].fill(0);
        }
        append(&mut segment, &Dedup::default(), 2..7, bytes);
        let end = segment.bytes as usize;
        let mut written = fs::read(segment.path()).unwrap();
        written[end..].fill(0);
        for ((old, new), is_kept) in disk.chunks_mut(512).zip(written.chunks(512)).zip(is_kept) {
            if is_kept {
                old.copy_from_slice(new);
            }
        }
        fs::write(segment.path(), &disk).unwrap();
        let size = (end - start) / 5;
        let records = disk[start..end].chunks(size).zip(written[start..end].chunks(size));
        let expected = 2 + records.take_while(|(found, whole)| found == whole).count() as u64;

        let segments = Segment::list(&dir.path().into()).unwrap().remove(&1).unwrap();
        let recovered = recover(&segments).unwrap();
        prop_assert_eq!((recovered.end, recovered.dedup.last("p")), (expected, Some(expected - 1)));
        prop_assert_eq!(readable(&segments[0], recovered.end), Vec::from_iter(0..expected));
    }
}

#[test]
fn zeroed_record_before_the_zeros_ahead_is_damage_and_no_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut segment = Segment::new(dir.path().into(), 1, 1, 0);
    append_with_zeros(&mut segment, &Dedup::default(), 0..1, 100, 6000);
    let start = segment.bytes as usize;
    append(&mut segment, &Dedup::default(), 1..3, 100);
    zero(&segment, start..start.midpoint(segment.bytes as usize));
    let segments = Segment::list(&dir.path().into()).unwrap().remove(&1).unwrap();
    let recovered = recover(&segments).unwrap();
    assert_eq!((recovered.end, readable(&segments[0], recovered.end)), (3, vec![0, 2]));
}

#[test]
fn broker_recovers_producer_sequence_ids_from_older_segment_if_snapshot_is_damaged() {
    let (dir, mut dedup) = (tempfile::tempdir().unwrap(), Dedup::default());
    dedup.store("old", 5, 0, None);
    let mut segments = [(1, 0), (2, 2)].map(|(ledger, base)| Segment::new(dir.path().into(), 1, ledger, base));
    append(&mut segments[0], &dedup, 0..2, 10);
    (2..4).for_each(|n| append(&mut segments[1], &dedup, n..n + 1, 10));
    zero(&segments[1], 0..10);
    let found = recover(&Segment::list(&dir.path().into()).unwrap()[&1]).unwrap();
    assert_eq!((found.dedup.last("old"), found.dedup.last("p"), found.snapshot_ledger), (Some(5), Some(3), Some(1)));
}

#[test]
fn broker_log_seeks_by_id_and_time_across_segments() {
    let dir = tempfile::tempdir().unwrap();
    for (ledger, base) in [(4, 10), (8, 20)] {
        append(&mut Segment::new(dir.path().into(), 1, ledger, base), &Dedup::default(), base..base + 10, 30_000);
    }
    let segments = Segment::list(&dir.path().into()).unwrap().remove(&1).unwrap();
    let log = Log { segments, end: 30, ..Log::default() };
    let id = |(ledger_id, entry_id)| MessageIdData { ledger_id, entry_id, ..Default::default() };
    let ids = [(NONE, NONE), (4, 3), (4, 99), (6, 0), (8, NONE), (8, 9), (9, 0)].map(id);
    assert_eq!(ids.each_ref().map(|id| log.seek(id)), [10, 13, 20, 20, 20, 29, 30]);
    assert_eq!(ids.each_ref().map(|id| log.offset(id)), [None, Some(13), None, None, None, Some(29), None]);
    assert_eq!([10, 20, 21].map(|offset| log.id_before(offset)), [(4, NONE), (4, 9), (8, 0)]);
    assert_eq!([0, 17, 20, 29, 30].map(|time| log.seek_time(time).unwrap()), [10, 17, 20, 29, 30]);
}

/// `/dev/null` accepts every write and fails every sync, so this test also notices a missing sync.
#[test]
fn broker_commit_fails_unless_its_segment_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let mut segment = Segment::new(dir.path().into(), 1, 1, 0);
    append(&mut segment, &Dedup::default(), 0..1, 30);
    fs::remove_file(segment.path()).unwrap();
    std::os::unix::fs::symlink("/dev/null", segment.path()).unwrap();
    let error = segment.append(None, 1, &[(None, &b"entry"[..])], 0).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput, "{error}");
}
