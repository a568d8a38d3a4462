//! Tests full disks, failing disks and overload.

use std::assert_matches;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::*;
use crate::journal::segment::faults;
use crate::testing::Mount;
use parking_lot::Mutex;

/// Retries compaction until it succeeds, and returns the elapsed time.
async fn recover(journal: &Journal, alive: &[Vec<u8>]) -> Duration {
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < Duration::from_secs(60), "it does not recover: {:?}", journal.progress().borrow());
        let due = tokio::time::timeout(Duration::from_secs(60), journal.compaction_due()).await;
        assert_eq!(due, Ok(true));
        let Some(tidy) = journal.compact(0) else { continue };
        if alive.iter().any(|r| tidy.append(&[r]).is_err()) {
            continue;
        }
        let Ok(position) = tidy.finish() else { continue };
        if journal.durable(position).await.is_ok() {
            return start.elapsed();
        }
    }
}

/// Appends until a record fails. Returns the durable records and the error.
async fn fill(journal: &Journal) -> (Vec<Vec<u8>>, String) {
    let mut taken = Vec::new();
    loop {
        let record = vec![taken.len() as u8; 10_000];
        let durable = match journal.append(&[&record]) {
            Ok(position) => journal.durable(position).await.map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };
        match durable {
            Ok(()) => taken.push(record),
            Err(e) => return (taken, e),
        }
    }
}

fn vast() -> Settings {
    Settings { durable: true, segment_bytes_max: 1 << 20, total_bytes_max: 64 << 20, ..small() }
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn journal_on_small_disk_reserves_space_for_compaction() {
    let mount = Mount::tmpfs(1 << 20);
    let dir = mount.path().join("journal");
    let (journal, _) = open(&dir, vast());
    for _ in 0..10 {
        let (taken, reason) = fill(&journal).await;
        assert!(reason.contains("the available disk space"), "{reason}");
        assert!((10..35).contains(&taken.len()), "{}", taken.len());
        recover(&journal, &taken[..10]).await;
    }
    journal.close().await;
    assert_eq!(open(&dir, vast()).1.len(), 10);
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn journal_loses_nothing_on_externally_filled_disk_and_recovers() {
    let mount = Mount::tmpfs(2 << 20);
    let dir = mount.path().join("journal");
    let (journal, _) = open(&dir, vast());
    let first = journal.append(&[b"first"]).unwrap();
    journal.durable(first).await.unwrap();
    let hog = mount.path().join("hog");
    fs::write(&hog, vec![0; 1_900_000]).unwrap();
    let (taken, reason) = fill(&journal).await;
    assert!(reason.contains("No space left on device"), "{reason}");
    assert!(taken.len() > 3 && journal.durable(first).await.is_ok());
    assert_matches!(journal.append(&[b"x"]), Err(AppendError::Failing { .. }));
    journal.close().await;
    drop(journal);

    // Opening the journal needs no free space.
    let (journal, mut alive) = open(&dir, vast());
    assert_eq!(alive[1..=taken.len()], taken, "all that was answered");
    assert!(alive.len() <= taken.len() + 2);
    let late = vec![8; 10_000];
    let refused = match journal.append(&[&late]) {
        Ok(position) => journal.durable(position).await.is_err(),
        Err(_) => true,
    };
    assert!(refused);
    alive.push(late);
    let tending = recover(&journal, &alive);
    let freeing = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        fs::remove_file(&hog).unwrap();
        Instant::now()
    };
    let (_, freed) = tokio::join!(tending, freeing);
    assert!(freed.elapsed() < Duration::from_secs(20), "{:?}", freed.elapsed());
    journal.close().await;
    assert_eq!(open(&dir, vast()).1, alive);
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn journal_that_waits_for_its_rewrite_notices_freed_space() {
    let mount = Mount::tmpfs(2 << 20);
    let (journal, _) = open(&mount.path().join("journal"), vast());
    journal.durable(journal.append(&[b"first"]).unwrap()).await.unwrap();
    let hog = mount.path().join("hog");
    fs::write(&hog, vec![0; 1_900_000]).unwrap();
    fill(&journal).await;
    fs::File::options().write(true).open(&hog).unwrap().set_len(1_700_000).unwrap();
    assert!(journal.compaction_due().await);
    let small_limit = journal.disk_limit();

    fs::remove_file(&hog).unwrap();
    let freed = Instant::now();
    while journal.disk_limit() < 600_000 {
        assert!(freed.elapsed() < Duration::from_secs(60), "the limit is still {small_limit}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn failed_journal_sync_is_permanently_reported_to_all_waiters() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let good = journal.append(&[b"good"]).unwrap();
    journal.durable(good).await.unwrap();
    faults::refuse(dir.path(), 1, 1); // the write succeeds, the sync does not
    let bad = journal.append(&[b"bad"]).unwrap();
    let (a, b) = tokio::join!(journal.durable(bad), journal.durable(bad));
    let reason = a.unwrap_err().to_string();
    assert!(reason.contains("refuses this Sync"), "{reason}");
    assert_eq!(b.unwrap_err().to_string(), reason);
    assert_eq!(faults::refusals_left(dir.path()), 0);
    journal.durable(good).await.unwrap();
    assert_matches!(journal.append(&[b"more"]), Err(AppendError::Failing { .. }));

    recover(&journal, &[b"good".to_vec(), b"bad".to_vec(), b"more".to_vec()]).await;
    journal.durable(bad).await.unwrap();
    journal.written(bad).await.unwrap();
    journal.close().await;
    let (_, records) = open(dir.path(), small());
    assert_eq!(records, [&b"good"[..], b"bad", b"more"]);
}

#[tokio::test]
async fn journal_rejects_appends_over_its_disk_limit_until_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let record = vec![1; 10_000];
    let error = loop {
        match journal.append(&[&record]) {
            Ok(position) => journal.durable(position).await.unwrap(),
            Err(e) => break e,
        }
    };
    assert!(
        matches!(&error, AppendError::DiskLimit { .. }) && error.to_string().contains("a third of its maximum size")
    );
    let last = journal.durable_now();
    recover(&journal, std::slice::from_ref(&record)).await;
    assert!(journal.durable_now() > last);
    let position = journal.append(&[&record]).unwrap();
    journal.durable(position).await.unwrap();
}

#[tokio::test]
async fn journal_limits_queue_and_record_size() {
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings { durable: false, segment_bytes_max: 64 << 20, total_bytes_max: (6 * 64) << 20, ..small() };
    let (journal, _) = open(dir.path(), settings);
    assert_matches!(journal.append(&[vec![0; RECORD_BYTES_MAX + 1]]), Err(AppendError::Length { .. }));
    assert_matches!(journal.append(&[b""]), Err(AppendError::Length { bytes: 0, .. }));
    // a single record may be larger than the queue
    let position = journal.append(&[vec![0; RECORD_BYTES_MAX]]).unwrap();
    journal.durable(position).await.unwrap();

    let state = journal.0.shared.lock(); // blocks the writer thread
    let other = journal.clone();
    let filling = tasks::thread("filler", move || {
        let record = vec![0; 1 << 20];
        let mut taken = 0;
        loop {
            match other.append(&[&record]) {
                Ok(_) => taken += 1,
                Err(e) => return (taken, e),
            }
        }
    });
    drop(state);
    let (_, error) = filling.unwrap().join().unwrap();
    // The queue limit is hit first, unless the disk keeps up.
    assert_matches!(&error, AppendError::Full { .. } | AppendError::DiskLimit { .. }, "{error}");
    recover(&journal, &[b"alive".to_vec()]).await;
    journal.close().await;
}

#[tokio::test]
async fn journal_abandons_running_compaction_after_a_write_failure() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    journal.0.shared.lock().damaged = true; // makes compaction due
    let tidy = journal.compact(0).unwrap();
    // Starting a compaction writes too, and that write must not be the one that fails.
    journal.durable(tidy.append(&[b"first piece"]).unwrap()).await.unwrap();
    faults::refuse(dir.path(), 0, 1);
    let position = tidy.append(&[b"piece"]).unwrap();
    assert!(journal.durable(position).await.is_err());
    assert_matches!(tidy.append(&[b"piece"]), Err(AppendError::Failing { .. }));
    recover(&journal, &[b"alive".to_vec()]).await;
    assert_eq!(tidy.append(&[b"piece"]), Err(AppendError::Superseded));
    drop(tidy);
    journal.close().await;
    let (_, records) = open(dir.path(), small());
    assert_eq!(records, [b"alive"]);
}

#[tokio::test]
async fn journal_under_backpressure_still_accepts_appends_that_cannot_wait() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let record = vec![1; 1000];
    let mut taken = 0;
    while journal.has_capacity() {
        let position = journal.append(&[&record]).unwrap();
        journal.durable(position).await.unwrap();
        taken += 1;
    }
    assert!(tokio::time::timeout(Duration::from_millis(50), journal.wait_for_capacity()).await.is_err());
    assert!(journal.progress().borrow().compaction_due, "a tidying makes room again");
    for _ in 0..taken / 4 {
        journal.append(&[&record]).unwrap();
    }
    // A compaction reserves its bytes when it starts.
    let expected = journal.disk_limit() * 9 / 10;
    let tidy = journal.compact(expected).unwrap();
    assert!(!journal.has_capacity());
    tidy.wait_for_capacity().await;
    tidy.append(&[&record]).unwrap();
    let finished = tidy.finish().unwrap();
    let ((), done) = tokio::join!(journal.wait_for_capacity(), journal.durable(finished));
    done.unwrap();
    assert!(journal.has_capacity() && journal.failure().is_none());
}

/// Mirrors the broker's usage: live data fills half of the share, writers wait for capacity, and compaction runs
/// concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn journal_with_backpressure_never_rejects_an_append() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    let alive = (journal.disk_limit() / 2 / 1016) as usize;
    let state = Arc::new(Mutex::new(vec![vec![0; 1000]; alive]));
    let set = |journal: &Journal, state: &Mutex<Vec<Vec<u8>>>, key: usize, n: u8| {
        let mut state = state.lock();
        state[key] = vec![n; 1000];
        journal.append(&[&state[key]])
    };
    let mut compactions = 0;
    let tidier = async {
        loop {
            journal.compaction_due().await;
            // A failure lasts until a compaction ends it.
            assert_eq!(journal.failure(), None);
            let Some(tidy) = journal.compact((alive * 1016) as u64) else { continue };
            for key in 0..alive {
                {
                    let state = state.lock();
                    tidy.append(&[&state[key]]).unwrap();
                }
                tidy.wait_for_capacity().await;
                tokio::task::yield_now().await;
            }
            journal.durable(tidy.finish().unwrap()).await.unwrap();
            compactions += 1;
        }
    };
    let writers = (0..8_usize).map(|writer| {
        let (journal, state) = (journal.clone(), state.clone());
        async move {
            for n in 0..500_usize {
                journal.wait_for_capacity().await;
                let position = set(&journal, &state, (writer * 31 + n * 7) % alive, n as u8).unwrap();
                if n % 16 == 0 {
                    journal.durable(position).await.unwrap();
                }
            }
        }
    });
    tokio::select! {
        () = tidier => {}
        _ = futures_util::future::join_all(writers) => {}
    }
    assert_eq!(journal.failure(), None);
    assert!(compactions > 10, "{compactions}");
}

#[tokio::test]
async fn journal_reports_write_failure_until_a_compaction_completes() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path(), small());
    faults::refuse(dir.path(), 0, 1);
    let position = journal.append(&[b"bad"]).unwrap();
    assert!(journal.durable(position).await.is_err());
    assert!(journal.failure().is_some_and(|reason| reason.contains("refuses this")));
    assert!(journal.has_capacity(), "nobody waits for it: the append says why");
    recover(&journal, &[b"alive".to_vec()]).await;
    assert_eq!(journal.failure(), None);
}
