//! Tests full and failing disks.

use std::assert_matches;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::atomic::Ordering;

use super::*;
use crate::native::faults::REFUSED_INODE;
use crate::testing::{Mount, mounted};

/// Returns a small tmpfs and an outbox configuration on it.
fn small_disk(bytes: u64) -> (Mount, EdgeConfig) {
    let mount = Mount::tmpfs(bytes);
    let (_, mut config) = config(&["a"]);
    config.gateway.data_dir = mount.path().join("data");
    (mount, config)
}

fn batch() -> Vec<Event> {
    (0..100).map(|_| ours(vec![7; 1000])).collect()
}

async fn append_until_refused(writer: &OutboxWriter) -> (Seq, AppendError) {
    let mut last = 0;
    for _ in 0..10_000 {
        match writer.append(batch()).await {
            Ok(durable) => last = durable.last,
            Err(e) => return (last, e),
        }
    }
    panic!("the disk never became full");
}

async fn append_until_taken(writer: &OutboxWriter, within: Duration, events: impl Fn() -> Vec<Event>) -> AppendReceipt {
    let start = Instant::now();
    loop {
        match writer.append(events()).await {
            Ok(durable) => return durable,
            Err(e) => assert!(start.elapsed() < within, "still refusing: {e}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn outbox_rejects_appends_before_disk_is_full_and_drains() {
    let (mount, mut config) = small_disk(24 << 20);
    config.outbox.max_bytes = 64 << 20; // a sixteenth, 4 MiB, is kept free
    let outbox = open(&config);
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let (last, error) = append_until_refused(&writer).await;
    assert_matches!(&error, AppendError::Full { reason, .. } if reason.contains("must stay free"), "{error}");
    assert!(last > 10_000 && files::free_bytes(mount.path()).unwrap() > 2 << 20);
    assert_eq!(read_all(&mut reader, 1).await.len() as u64, last);
    reader.confirm(last);
    assert!(writer.append(batch()).await.is_ok(), "what was drained makes room at once");
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn outbox_loses_nothing_on_externally_filled_disk_and_recovers() {
    let (mount, mut config) = small_disk(32 << 20);
    config.outbox.max_bytes = 1 << 30;
    let outbox = Outbox::open(&config, &Clock::system(), &Metrics::default()).unwrap();
    outbox.0.context.budget.clear_watermark();
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let hog = mount.path().join("hog");
    fs::write(&hog, vec![1; 20 << 20]).unwrap();
    let (last, error) = append_until_refused(&writer).await;
    assert_matches!(&error, AppendError::Full { .. }, "{error}");
    assert!(last > 1000);
    for _ in 0..3 {
        assert!(writer.append(batch()).await.is_err());
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert_eq!(outbox.status()[0].last, last, "a failed commit is never acknowledged");
    assert_eq!(read_all(&mut reader, 1).await.len() as u64, last, "reading and confirming need no space");
    fs::remove_file(&hog).unwrap();
    let durable = append_until_taken(&writer, Duration::from_secs(60), batch).await;
    assert_eq!(durable.first, last + 1);
    assert!(outbox.status()[0].refusing.is_none());
    assert_eq!(read_all(&mut reader, 1).await.len() as u64, durable.last);
    drop(outbox);
    drop(reader);
    drop(writer);
    let outbox = open(&config);
    let read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    assert!(read.iter().map(|r| r.0).eq(1..=durable.last), "after a restart");
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn repeatedly_filling_and_draining_small_disk_loses_no_events() {
    let mount = Mount::tmpfs(64 << 20);
    let (image, place) = (mount.path().join("image"), mount.path().join("fs"));
    fs::File::create(&image).unwrap().set_len(40 << 20).unwrap();
    assert!(Command::new("mke2fs").args(["-q", "-t", "ext4"]).arg(&image).status().unwrap().success());
    fs::create_dir(&place).unwrap();
    let _file_system = mounted("loop", &image, &place);
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir = place.join("data");
    config.outbox.durability = Durability::Disk;
    config.outbox.max_bytes = 1 << 30;
    let (mut outbox, mut delivered) = (open(&config), 0);
    for round in 0..size(3, 3, 30) {
        // Odd rounds disable the free-space watermark, so the disk itself rejects writes.
        if round % 2 == 1 {
            outbox.0.context.budget.clear_watermark();
        }
        let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
        let (last, error) = append_until_refused(&writer).await;
        assert!(
            matches!(error, AppendError::Full { .. }) && last > delivered + 10_000,
            "round {round}: {error}, {last}"
        );
        if round % 3 == 2 {
            drop(writer);
            drop(reader);
            outbox.close().await;
            drop(outbox);
            outbox = open(&config);
            reader = outbox.reader("a").unwrap();
        }
        let read = read_all(&mut reader, delivered + 1).await;
        assert!(read.iter().map(|(seq, _)| *seq).eq(delivered + 1..=last), "round {round}: {} of {last}", read.len());
        reader.confirm(last);
        delivered = last;
        let (writer, start) = (outbox.writer("a").unwrap(), Instant::now());
        while let Err(e) = writer.append(vec![ours("again")]).await {
            assert!(start.elapsed() < Duration::from_secs(60), "round {round}: still refusing: {e}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    outbox.close().await;
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn outbox_started_on_full_disk_delivers_its_backlog() {
    let (mount, mut config) = small_disk(24 << 20);
    config.outbox.durability = Durability::Disk;
    let outbox = open(&config);
    let last = outbox.writer("a").unwrap().append(batch()).await.unwrap().last;
    drop(outbox);
    let filler = mount.path().join("filler");
    let _ = fs::write(&filler, vec![0; 24 << 20]); // as much as fits
    let outbox = open(&config);
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    assert_matches!(writer.append(batch()).await, Err(AppendError::Full { .. }));
    assert_eq!(read_all(&mut reader, 1).await.len() as u64, last);
    reader.confirm(last);
    fs::remove_file(filler).unwrap();
    append_until_taken(&writer, Duration::from_secs(60), batch).await;
    assert_eq!(outbox.status()[0].last, 2 * last);
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn followed_events_stay_on_a_disk_that_is_too_full_for_their_deletion_to_help() {
    let (mount, mut config) = small_disk(64 << 20);
    config.outbox.max_bytes = 1 << 30;
    let outbox = open(&config);
    let last = outbox.writer("a").unwrap().append(batch()).await.unwrap().last;
    outbox.reader("a").unwrap().confirm(last);
    outbox.close().await;
    drop(outbox);
    assert!(fs::write(mount.path().join("filler"), vec![0; 64 << 20]).is_err());

    let (outbox, _hold) = Outbox::open_for_followers(&config, &Clock::system(), &Metrics::default()).unwrap();
    delivered::yield_space(&outbox.0.context.budget, &outbox.0.lanes());
    assert_matches!(outbox.writer("a").unwrap().append(batch()).await, Err(AppendError::Full { .. }));
    let mut follower = OutboxFollower::new(&outbox, "own", Positions::from([("a".to_owned(), last - 2)]));
    assert_eq!((follower.read().await.unwrap().len(), follower.take_has_missed_events()), (2, false));
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn raw_lane_has_room_as_soon_as_an_ordinary_one_takes_events_again() {
    let (mount, mut config) = small_disk(64 << 20);
    config.outbox.max_bytes = 1 << 30;
    let outbox = open(&config);
    outbox.add(tidegate_config::RAW_LANE).unwrap();
    let filler = mount.path().join("filler");
    assert!(fs::write(&filler, vec![0; 64 << 20]).is_err());
    assert!(outbox.writer(tidegate_config::RAW_LANE).unwrap().append(batch()).await.is_err());
    assert!(!outbox.raw().unwrap().has_room());

    fs::remove_file(filler).unwrap();
    outbox.writer("a").unwrap().append(batch()).await.unwrap();
    assert!(outbox.raw().unwrap().has_room());
}

/// A snapshot keeps the space of what is removed, and so does a hard link.
#[tokio::test]
#[ignore = "needs root and mounts"]
async fn eviction_pauses_when_it_frees_no_disk_space() {
    let (mount, mut config) = small_disk(14 << 20);
    config.outbox.max_bytes = 16 << 20; // segments of 2 MiB
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let (last, error) = append_until_refused(&writer).await;
    assert_matches!(&error, AppendError::Full { reason, .. } if reason.contains("must stay free"), "{error}");
    let snapshot = mount.path().join("snapshot");
    fs::create_dir(&snapshot).unwrap();
    for store in stores(&config, "a") {
        fs::hard_link(store.join(block_index::FILE), snapshot.join(store.file_name().unwrap())).unwrap();
    }
    config.lanes[0].on_full = OnFull::DropOldest;
    outbox.set_policies(&config.lanes);
    let large = || (0..500).map(|_| ours(vec![7; 1000])).collect::<Vec<_>>();
    for _ in 0..10 {
        assert!(writer.append(large()).await.is_err());
    }
    let lost: u64 = outbox.status()[0].lost.iter().map(|(_, events)| events).sum();
    assert!(lost < last / 3, "{lost} of {last} events were given up for nothing");
    fs::remove_dir_all(snapshot).unwrap();
    assert!(writer.append(large()).await.is_ok(), "what was given up is free at last");
}

/// Another program once writes as much as was evicted. A hard link that keeps one segment's space has the same effect.
#[tokio::test]
#[ignore = "needs root and mounts"]
async fn full_lane_evicts_again_when_first_eviction_frees_no_disk_space() {
    let (mount, mut config) = small_disk(14 << 20);
    config.outbox.max_bytes = 16 << 20; // segments of 2 MiB
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    append_until_refused(&writer).await;
    let oldest = stores(&config, "a").remove(0);
    fs::hard_link(oldest.join(block_index::FILE), mount.path().join("written")).unwrap();
    config.lanes[0].on_full = OnFull::DropOldest;
    outbox.set_policies(&config.lanes);
    append_until_taken(&writer, Duration::from_secs(20), || (0..500).map(|_| ours(vec![7; 1000])).collect()).await;
}

/// Returns the path at which a file blocks the segment's removal, as a read-only file system would: a directory cannot
/// be renamed over a file.
fn in_the_way(store: PathBuf) -> PathBuf {
    let name = store.file_name().unwrap().to_string_lossy().into_owned();
    store.with_file_name(format!("{}{name}", segment::REMOVING_PREFIX))
}

#[tokio::test]
async fn undeletable_drained_segment_does_not_block_deleting_others() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 16 << 20;
    let outbox = open(&config);
    let (writer, reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let (last, _) = append_until_refused(&writer).await;
    fs::write(in_the_way(stores(&config, "a").remove(0)), "").unwrap();
    reader.confirm(last);
    let (again, _) = append_until_refused(&writer).await;
    assert!(again > last + last / 2, "there was room for {last} events, and then for {}", again.saturating_sub(last));
}

#[tokio::test]
async fn drained_segments_are_deleted_after_temporary_removal_failure() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 16 << 20;
    let outbox = open(&config);
    let (writer, reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let (last, _) = append_until_refused(&writer).await;
    let in_the_way: Vec<PathBuf> = stores(&config, "a").into_iter().map(in_the_way).collect();
    in_the_way.iter().for_each(|path| fs::write(path, "").unwrap());
    reader.confirm(last);
    assert!(writer.append(batch()).await.is_err(), "nothing can be removed");
    in_the_way.iter().for_each(|path| fs::remove_file(path).unwrap());
    let (again, _) = append_until_refused(&writer).await;
    assert!(again > last + last / 2, "there was room for {last} events, and then for {}", again.saturating_sub(last));
}

#[tokio::test]
async fn failed_sync_is_never_acknowledged_and_retires_its_segment() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.durability = Durability::Disk;
    let outbox = open(&config);
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    for i in 1..=20 {
        assert_eq!(writer.append(vec![ours(format!("good {i}"))]).await.unwrap().first, i);
    }
    let store = stores(&config, "a").remove(0);
    let db = store.join(block_index::FILE);
    REFUSED_INODE.store(fs::metadata(&db).unwrap().ino(), Ordering::Release);
    let error = writer.append(vec![ours("bad")]).await.unwrap_err();
    assert_matches!(&error, AppendError::Disk { .. }, "{error}");
    assert!(outbox.status()[0].refusing.is_some());
    let len = fs::metadata(&db).unwrap().len();
    let durable = append_until_taken(&writer, Duration::from_secs(60), || vec![ours("after")]).await;
    REFUSED_INODE.store(0, Ordering::Release);
    assert_eq!(durable.first, 21, "the refused event never was");
    assert_eq!(fs::metadata(&db).unwrap().len(), len);
    let live = read_all(&mut reader, 1).await;
    drop(outbox);
    drop(reader);
    drop(writer);
    fs::remove_file(store.join("seal")).unwrap(); // as after a kill: the rejected block is now in the segment file
    let outbox = open(&config);
    let again = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    assert_eq!(live, again);
    assert_eq!((again.len(), &again[19].1[..], &again[20].1[..]), (21, &b"good 20"[..], &b"after"[..]));
}

#[tokio::test]
async fn durable_commit_syncs_once_and_rarely_grows_its_file() {
    for (durability, syncs) in [(Durability::Disk, 200), (Durability::Os, 0)] {
        let (_dir, mut config) = config(&["a"]);
        config.outbox.durability = durability;
        let outbox = open(&config);
        let (writer, mut lengths) = (outbox.writer("a").unwrap(), std::collections::BTreeSet::new());
        for _ in 0..200 {
            writer.append(vec![ours(vec![7; 300])]).await.unwrap();
            let file = fs::metadata(stores(&config, "a").remove(0).join(block_index::FILE)).unwrap();
            assert_eq!(outbox.status()[0].disk_bytes, file.len() + segment::OVERHEAD_BYTES, "zeros count as used");
            lengths.insert(file.len());
        }
        assert_eq!(writer.lane.metrics.fsyncs.get(), syncs);
        assert_eq!(lengths.len() <= 4, durability == Durability::Disk, "{lengths:?}");
        drop(outbox);
        drop(writer);
        fs::remove_file(stores(&config, "a")[0].join("seal")).unwrap();
        if durability == Durability::Disk {
            checkpoint::simulate_power_cut(&config.gateway.data_dir.join("outbox/a"), 0, 0);
        }
        let outbox = open(&config);
        assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 1).await.len(), 200);
        assert_eq!((outbox.status()[0].last, outbox.status()[0].lost.len()), (200, 0), "zeros are not damage");
    }
}

#[tokio::test]
async fn preallocation_stays_within_disk_budget_and_leaves_it_usable() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.durability = Durability::Disk;
    config.outbox.max_bytes = 400 << 10;
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    while writer.append(vec![ours(vec![7; 3000])]).await.is_ok() {
        assert!(outbox.0.context.budget.used() <= config.outbox.max_bytes);
    }
    assert!(outbox.status()[0].backlog_bytes > 200 << 10, "{:?}", outbox.status());
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn wear_counts_other_files_and_the_journal_of_the_file_system() {
    let mount = Mount::tmpfs(64 << 20);
    let (image, place) = (mount.path().join("image"), mount.path().join("fs"));
    fs::File::create(&image).unwrap().set_len(40 << 20).unwrap();
    assert!(Command::new("mke2fs").args(["-q", "-t", "ext4", "-b", "4096"]).arg(&image).status().unwrap().success());
    fs::create_dir(&place).unwrap();
    let _file_system = mounted("loop", &image, &place);
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir = place.join("data");
    let at_device = || tidegate_common::sys::machine::disk_written_bytes(&place).unwrap();
    let before_opening = at_device();
    let outbox = open(&config);
    let after_opening = at_device();
    for _ in 0..100 {
        files::replace(&place.join("state"), b"x").unwrap();
    }
    let least = at_device() - after_opening;
    let wear = outbox.wear();
    let most = at_device() - before_opening;
    assert!((least..=most).contains(&wear.written_bytes.unwrap()), "{wear:?}, but measured {least} to {most}");
    assert!(wear.own_written_bytes >= Some(100 * 4096), "{wear:?}");
    outbox.close().await;
}

#[tokio::test]
async fn confirmed_position_reaches_its_file_without_a_sync() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.durability = Durability::Disk;
    let (outbox, start) = (open(&config), Instant::now());
    let writer = outbox.writer("a").unwrap();
    writer.append(vec![ours("x")]).await.unwrap();
    outbox.reader("a").unwrap().confirm(1);
    while checkpoint::CheckpointFile::peek(&writer.lane.settings.dir)
        .unwrap()
        .is_none_or(|c| c.checkpoint.confirmed < 1)
    {
        assert!(start.elapsed() < Duration::from_secs(25), "`kill -9` would lose the position");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(writer.lane.state().cursor.unsynced(), Some(1));
}
