//! Tests corrupted and missing files. The journal must open, lose only the damaged records, and report the damage.

use std::assert_matches;
use std::fs;

use proptest::prelude::*;

use super::*;
use crate::journal::frame::{self, HEADER_LEN, Header, SegmentEnd};
use crate::journal::segment;
use crate::testing::FaultyDisk;

#[derive(Clone, Debug)]
enum Harm {
    Flip(u8),
    Zero(usize),
    Cut,
    Empty,
    Remove,
    Noise(Vec<u8>),
}

fn harm() -> impl Strategy<Value = Harm> {
    prop_oneof![
        4 => (1..=255u8).prop_map(Harm::Flip),
        1 => (1..5000usize).prop_map(Harm::Zero),
        1 => Just(Harm::Cut),
        1 => Just(Harm::Empty),
        1 => Just(Harm::Remove),
        1 => prop::collection::vec(any::<u8>(), 0..500).prop_map(Harm::Noise),
    ]
}

fn roomy() -> Settings {
    Settings { total_bytes_max: (12 * 64) << 10, ..small() }
}

fn record(n: u32) -> Vec<u8> {
    let len = if n.is_multiple_of(4) { 9_000 } else { n % 50 };
    n.to_le_bytes().into_iter().chain((0..len).map(|i| (n ^ i) as u8)).collect()
}

/// Fills a journal, closes it cleanly and returns the records of each segment.
async fn fill(dir: &Path) -> Vec<(u64, Vec<u32>)> {
    for start in 0..2 {
        let (journal, _) = open(dir, roomy());
        for n in start * 40..start * 40 + 40 {
            let position = journal.append(&[record(n)]).unwrap();
            if n % 5 == 0 {
                journal.durable(position).await.unwrap();
            }
        }
        journal.close().await;
    }
    let (numbers, _) = segment::list(dir).unwrap();
    let held = numbers.into_iter().map(|number| {
        let bytes = fs::read(dir.join(segment::name(number))).unwrap();
        let found = frame::scan(&bytes, &Header::decode(&bytes).unwrap(), SegmentEnd::File);
        (number, found.records.iter().map(|r| number_of(&bytes[r.clone()]).unwrap()).collect())
    });
    let held: Vec<(u64, Vec<u32>)> = held.collect();
    assert!(held.len() > 3 && held.iter().flat_map(|h| &h.1).copied().eq(0..80), "{held:?}");
    held
}

/// Returns the record's number, or `None` if the test never wrote these bytes.
fn number_of(bytes: &[u8]) -> Option<u32> {
    let n = u32::from_le_bytes(bytes.get(..4)?.try_into().ok()?);
    (record(n) == bytes).then_some(n)
}

/// Damages one file. Returns `true` if only one byte of one frame changed.
fn hurt(path: &Path, harm: &Harm, place: prop::sample::Index) -> bool {
    let mut bytes = fs::read(path).unwrap();
    let at = place.index(bytes.len());
    match harm {
        Harm::Flip(bits) => bytes[at] ^= bits,
        Harm::Zero(len) => bytes.iter_mut().skip(at).take(*len).for_each(|b| *b = 0),
        Harm::Cut => bytes.truncate(at),
        Harm::Empty => bytes.clear(),
        Harm::Remove => {
            fs::remove_file(path).unwrap();
            return false;
        }
        Harm::Noise(noise) => bytes.splice(at.., noise.iter().copied()).for_each(drop),
    }
    fs::write(path, bytes).unwrap();
    matches!(harm, Harm::Flip(_)) && at >= HEADER_LEN
}

proptest! {
    #![proptest_config(tidegate_common::cases!(60))]

    #[test]
    fn damaged_journal_segment_loses_only_its_own_records(
        harm in harm(), which in any::<prop::sample::Index>(), place in any::<prop::sample::Index>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir_in(if Path::new("/dev/shm").is_dir() { "/dev/shm" } else { "." }).unwrap();
        runtime.block_on(async {
            let held = fill(dir.path()).await;
            let (hit, of_it) = &held[which.index(held.len())];
            let one_byte = hurt(&dir.path().join(segment::name(*hit)), &harm, place);

            let (journal, found) = open(dir.path(), roomy());
            let found: Option<Vec<u32>> = found.iter().map(|r| number_of(r)).collect();
            prop_assert!(found.is_some(), "a record that nobody wrote");
            let found = found.unwrap_or_default();
            prop_assert!(found.is_sorted_by(|a, b| a < b), "{found:?}");
            let lost: Vec<u32> = (0..80).filter(|n| !found.contains(n)).collect();
            prop_assert!(lost.iter().all(|n| of_it.contains(n)), "{lost:?} of {held:?}");
            // The changed byte is in either a marker or a single record.
            prop_assert!(!one_byte || lost.len() <= 1, "{lost:?}");
            prop_assert!(lost.is_empty() || journal.progress().borrow().compaction_due || journal.compaction_due().await);

            // Compaction rewrites the remaining records. The damaged file is kept for inspection and not reported
            // again.
            if let Some(tidy) = journal.compact(0) {
                for n in &found {
                    tidy.append(&[record(*n)]).unwrap();
                }
                journal.durable(tidy.finish().unwrap()).await.unwrap();
            }
            journal.append(&[record(100)]).unwrap();
            journal.close().await;
            let (journal, again) = open(dir.path(), roomy());
            let again: Vec<u32> = again.iter().map(|r| number_of(r).unwrap()).collect();
            let expected: Vec<u32> = found.iter().copied().chain([100]).collect();
            prop_assert_eq!(again, expected);
            prop_assert!(!journal.0.shared.lock().damaged);
            journal.close().await;
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn damaged_journal_header_costs_only_the_records_beside_it() {
    // The first record is larger than a page.
    for (zeroed_bytes, first_kept) in [(1, 0), (HEADER_LEN, 0), (4096, 1)] {
        let dir = tempfile::tempdir().unwrap();
        let (journal, _) = open(dir.path(), roomy());
        for number in 0..4 {
            journal.durable(journal.append(&[record(number)]).unwrap()).await.unwrap();
        }
        journal.close().await;
        let path = dir.path().join(segment::name(1));
        let mut bytes = fs::read(&path).unwrap();
        bytes[..zeroed_bytes].fill(0);
        fs::write(&path, bytes).unwrap();

        // At the second start, the damaged segment is no longer the last.
        for next in [4, 5] {
            let (journal, found) = open(dir.path(), roomy());
            let found: Vec<u32> = found.iter().map(|bytes| number_of(bytes).unwrap()).collect();
            assert_eq!(found, Vec::from_iter(first_kept..next), "{zeroed_bytes} bytes");
            assert!(journal.0.shared.lock().damaged);
            journal.durable(journal.append(&[record(next)]).unwrap()).await.unwrap();
            journal.close().await;
        }
    }
}

#[tokio::test]
async fn damaged_journal_segments_are_quarantined_up_to_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let (journal, _) = open(dir.path(), roomy());
        let position = journal.append(&[record(round), record(round + 10)]).unwrap();
        journal.durable(position).await.unwrap();
        journal.close().await;
        let newest = *segment::list(dir.path()).unwrap().0.last().unwrap();
        let path = dir.path().join(segment::name(newest));
        let mut bytes = fs::read(&path).unwrap();
        bytes[HEADER_LEN + frame::FRAME_LEN] ^= 1;
        fs::write(&path, bytes).unwrap();

        let (journal, _) = open(dir.path(), roomy());
        assert!(journal.compaction_due().await);
        let tidy = journal.compact(0).unwrap();
        journal.durable(tidy.finish().unwrap()).await.unwrap();
        journal.close().await;
    }
    assert_eq!(segment::list(dir.path()).unwrap().1.len(), 2);
}

#[tokio::test]
async fn journal_of_newer_format_is_rejected_and_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path()).await;
    let path = dir.path().join(segment::name(2));
    let mut bytes = fs::read(&path).unwrap();
    bytes[8] = 2;
    let crc = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI).checksum(&bytes[..60]);
    bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    fs::write(&path, &bytes).unwrap();
    let before = segment::list(dir.path()).unwrap();
    let opened = Journal::open(dir.path(), roomy(), meter(), |_| {});
    assert_matches!(&opened, Err(OpenError::Version { version: 2, .. }));
    assert_eq!(segment::list(dir.path()).unwrap(), before);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn journal_loses_only_the_records_on_a_bad_sector() {
    let mut disk = FaultyDisk::new();
    let dir = disk.root().join("journal");
    let held = fill(&dir).await;
    disk.unplug();
    let opened = Journal::open(&dir, roomy(), meter(), |_| {});
    assert!(opened.as_ref().is_err_and(|e| e.to_string().contains("the whole disk is failing")), "{opened:?}");
    disk.repair();
    // This page lies within the first record.
    disk.spoil(&dir.join(segment::name(held[0].0)), 4096);
    let (journal, found) = open(&dir, roomy());
    assert_eq!(found.iter().map(|r| number_of(r).unwrap()).collect::<Vec<_>>(), Vec::from_iter(1..80));
    journal.close().await;
}
