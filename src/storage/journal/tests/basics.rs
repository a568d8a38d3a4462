//! Tests the journal without faults.

use std::assert_matches;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use super::*;
use crate::journal::frame::{FRAME_LEN, HEADER_LEN};
use crate::journal::segment::faults;
use crate::native;

#[tokio::test]
async fn journal_returns_appended_records_in_order() {
    let dir = tempfile::tempdir().unwrap();
    for start in 0..4u8 {
        let (journal, records) = open(dir.path(), small());
        assert_eq!(records, (0..start * 3).map(|i| vec![i]).collect::<Vec<_>>());
        let records: Vec<Vec<u8>> = (start * 3..start * 3 + 3).map(|i| vec![i]).collect();
        let position = journal.append(&records).unwrap();
        journal.written(position).await.unwrap();
        journal.durable(position).await.unwrap();
        assert!(journal.durable_now() >= position);
        journal.close().await;
        assert_eq!(journal.append(&[b"late"]), Err(AppendError::Closed));
    }
}

/// The simulated power cuts believe the segment that it has synced. This test counts the system calls.
#[tokio::test]
async fn journal_syncs_its_file_before_a_record_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    journal.durable(journal.append(&[b"first"]).unwrap()).await.unwrap();
    let inode = std::fs::metadata(dir.path().join(segment::name(1))).unwrap().ino();
    for record in 0..5_u8 {
        native::faults::watch(inode);
        journal.durable(journal.append(&[[record]]).unwrap()).await.unwrap();
        assert!(native::faults::syncs(inode) > 0, "record {record}");
    }
}

#[tokio::test]
async fn journal_syncs_recovered_records_without_an_append() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), Settings { durable: false, ..small() });
    journal.written(journal.append(&[b"unsynced"]).unwrap()).await.unwrap();
    journal.close().await;
    let file_inode = std::fs::metadata(dir.path().join(segment::name(1))).unwrap().ino();
    let dir_inode = std::fs::metadata(dir.path()).unwrap().ino();
    native::faults::watch(file_inode);
    native::faults::watch(dir_inode);

    let (_journal, records) = open(dir.path(), Settings { durable: true, ..small() });
    assert_eq!(records.len(), 1);
    assert!(native::faults::syncs(file_inode) > 0);
    assert!(native::faults::syncs(dir_inode) > 0);
}

#[tokio::test]
async fn journal_compaction_keeps_live_and_concurrent_records() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let record = vec![b'x'; 1000];
    let mut position = Position::default();
    while !journal.progress().borrow().compaction_due {
        position = journal.append(&[&record]).unwrap();
        journal.written(position).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert!(journal.compaction_due().await);
    let tidy = journal.compact(0).unwrap();
    assert!(journal.compact(0).is_none(), "one at a time");
    tidy.append(&[b"alive 1"]).unwrap();
    journal.append(&[b"meanwhile"]).unwrap();
    tidy.append(&[b"alive 2"]).unwrap();
    let finished = tidy.finish().unwrap();
    journal.durable(position).await.unwrap();
    journal.durable(finished).await.unwrap();
    let on_disk: u64 = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().metadata().unwrap().len()).sum();
    assert!(on_disk < 400, "{on_disk}");
    assert!(journal.compact(0).is_none());
    journal.close().await;
    let (_, records) = open(dir.path(), small());
    assert_eq!(records, [&b"alive 1"[..], b"meanwhile", b"alive 2"]);
}

#[tokio::test]
async fn journal_directory_stays_locked_until_writer_thread_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let again = Journal::open(dir.path(), small(), meter(), |_| {});
    assert_matches!(again, Err(OpenError::InUse { .. }));
    journal.close().await;
    open(dir.path(), small());
}

#[tokio::test]
async fn journal_syncs_unawaited_records_within_seconds() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let start = std::time::Instant::now();
    let position = journal.append(&[b"record"]).unwrap();
    let mut progress = journal.progress();
    progress.wait_for(|p| p.durable >= position).await.unwrap();
    let took = start.elapsed().as_millis();
    assert!((500..8000).contains(&took), "{took} ms");
}

#[tokio::test]
async fn small_journal_appends_rarely_grow_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let len = || std::fs::metadata(dir.path().join(segment::name(1))).unwrap().len();
    let mut lengths = std::collections::BTreeSet::new();
    for _ in 0..200 {
        journal.durable(journal.append(&[[7; 200]]).unwrap()).await.unwrap();
        lengths.insert(len());
    }
    assert!(lengths.len() <= 4 && len() <= small().segment_bytes_max, "{lengths:?}");
    journal.close().await;
    assert_eq!(len() as usize, HEADER_LEN + 200 * (FRAME_LEN + 200) + FRAME_LEN, "unused zeros are freed");
}

#[tokio::test]
async fn journal_with_commit_wait_syncs_when_it_is_over_or_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), Settings { commit_wait: Duration::from_secs(3600), ..small() });
    let first = journal.append(&[b"first"]).unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(1500), journal.committed(first)).await.is_err());
    journal.durable(journal.append(&[b"urgent"]).unwrap()).await.unwrap();
    journal.committed(first).await.unwrap();
    journal.close().await;

    let (journal, _) = open(dir.path(), Settings { commit_wait: Duration::from_millis(50), ..small() });
    let position = journal.append(&[b"record"]).unwrap();
    tokio::time::timeout(Duration::from_secs(60), journal.committed(position)).await.unwrap().unwrap();
}

/// Waits until the journal has more than `bytes` on disk, and its writer has done all requests and sleeps.
async fn wait_asleep(journal: &Journal, bytes: usize) {
    let (shared, start) = (&journal.0.shared, std::time::Instant::now());
    let is_asleep = || {
        let state = shared.lock();
        state.requests.is_empty() && state.wake_at > 0
    };
    while shared.metrics.disk_bytes.get() <= i64::try_from(bytes).unwrap() || !is_asleep() {
        assert!(start.elapsed() < Duration::from_secs(30), "the writer does not come to rest");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn journal_writer_sleeps_after_a_compaction_has_made_its_deadline_needless() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let polls = || journal.0.shared.lock().polls;
    // This sets a deadline for a sync marker.
    journal.durable(journal.append(&[b"record"]).unwrap()).await.unwrap();
    journal.0.shared.lock().damaged = true;
    let compaction = journal.compact(0).unwrap();
    compaction.append(&[b"record"]).unwrap();
    journal.durable(compaction.finish().unwrap()).await.unwrap();
    let before = polls();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(polls() - before < 10, "the writer has looked for work {} times", polls() - before);
}

#[tokio::test]
async fn idle_journal_writer_sleeps_even_during_slow_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let looks = |journal: &Journal| journal.0.shared.lock().polls;
    let position = journal.append(&[b"record"]).unwrap();
    journal.durable(position).await.unwrap();
    // A sync marker follows the record after a second.
    wait_asleep(&journal, HEADER_LEN + FRAME_LEN + b"record".len()).await;
    let before = looks(&journal);
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(looks(&journal), before);

    faults::refuse(dir.path(), 0, 1);
    let position = journal.append(&[b"record"]).unwrap();
    assert!(journal.durable(position).await.is_err());
    assert!(journal.compaction_due().await);
    let tidy = journal.compact(0).unwrap();
    let position = tidy.append(&[b"record"]).unwrap();
    wait_asleep(&journal, 0).await;
    let before = looks(&journal);
    assert!(tokio::time::timeout(Duration::from_millis(1500), journal.written(position)).await.is_err());
    assert_eq!(looks(&journal), before);
    journal.durable(tidy.finish().unwrap()).await.unwrap();
}

#[tokio::test]
async fn waiting_for_journal_durability_is_cancel_safe() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    for _ in 0..100 {
        let position = journal.append(&[b"record"]).unwrap();
        drop(tokio::time::timeout(Duration::ZERO, journal.durable(position)).await);
        drop(tokio::time::timeout(Duration::from_micros(50), journal.durable(position)).await);
        journal.durable(position).await.unwrap();
    }
}

#[tokio::test]
async fn journal_exports_its_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let metrics = Metrics::default();
    let journal = Journal::open(dir.path(), small(), JournalMetricsFamily::new(&metrics).of("mqtt"), |_| {}).unwrap();
    let position = journal.append(&[[7; 100]]).unwrap();
    journal.durable(position).await.unwrap();
    journal.close().await;
    let text = metrics.text().unwrap();
    for line in [
        "tidegate_journal_sync_seconds_count{journal=\"mqtt\"} 1",
        "tidegate_journal_disk_bytes{journal=\"mqtt\"} 196", // includes the end marker
        "tidegate_journal_damaged_total{journal=\"mqtt\"} 0",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}
