//! Tests the outbox on a disk whose reads fail with the kernel's own `EIO`.

use std::assert_matches;
use std::ops::ControlFlow;
use std::path::Path;

use super::*;
use crate::testing::FaultyDisk;

const EVENTS: u64 = 200;

/// Each event is a block of more than 1,000 bytes, so one page touches at most five.
const EVENTS_PER_PAGE: u64 = 5;

/// An offset among the events of a segment.
const MIDDLE: u64 = 100_000;

fn data(seq: Seq) -> Bytes {
    format!("{seq:01000}").into()
}

fn on(disk: &FaultyDisk) -> EdgeConfig {
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir = disk.root().join("data");
    config.outbox.durability = Durability::Disk;
    config
}

fn lane_dir(config: &EdgeConfig) -> PathBuf {
    config.gateway.data_dir.join("outbox/a")
}

/// Stores [`EVENTS`] events in one segment, stops the outbox, and returns the segment's file.
async fn stopped(config: &EdgeConfig) -> PathBuf {
    let outbox = open(config);
    let writer = outbox.writer("a").unwrap();
    for seq in 1..=EVENTS {
        writer.append(vec![ours(data(seq))]).await.unwrap();
    }
    outbox.close().await;
    stores(config, "a")[0].join(block_index::FILE)
}

/// Leaves the segment as a power cut does: without a summary, and with a checkpoint that is only a lower bound.
fn cut_power(config: &EdgeConfig, segment_file: &Path) {
    fs::remove_file(segment_file.with_file_name("seal")).unwrap();
    checkpoint::simulate_power_cut(&lane_dir(config), 0, 0);
}

/// Appends an event, and reads the lane up to it. Returns its sequence number, and those of the events before it.
async fn drain(outbox: &Outbox) -> (Seq, Vec<Seq>) {
    let next = outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap().first;
    let mut reader = outbox.reader("a").unwrap();
    let mut read = Vec::new();
    while read.last() != Some(&next) {
        for stored in reader.read(read.last().map_or(1, |last| last + 1), 100_000).await.unwrap() {
            assert!(stored.seq == next || record::decode(&stored.record).unwrap().0.data == data(stored.seq));
            read.push(stored.seq);
        }
    }
    read.pop();
    (next, read)
}

fn lost(outbox: &Outbox) -> u64 {
    outbox.status()[0].lost.iter().map(|(_, events)| events).sum()
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn bad_sector_in_active_segment_costs_its_blocks_after_a_power_cut() {
    let mut disk = FaultyDisk::new();
    let config = on(&disk);
    let file = stopped(&config).await;
    cut_power(&config, &file);
    disk.spoil(&file, MIDDLE);
    let offline = OfflineOutbox::open(&config.gateway.data_dir, Codec::default()).unwrap().unwrap();
    let damaged = offline.read("a", 1, EventSelection::Waiting, |_| ControlFlow::Continue(())).unwrap();
    drop(offline);
    let outbox = open(&config);
    let (next, read) = drain(&outbox).await;
    assert_eq!((next, read.len() as u64 + lost(&outbox)), (EVENTS + 1, EVENTS));
    assert!((1..=EVENTS_PER_PAGE).contains(&lost(&outbox)), "{:?}", outbox.status());
    assert_eq!(damaged.iter().map(|damage| damage.events).sum::<u64>(), lost(&outbox), "an export lists the same");
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn bad_sector_under_the_newest_commit_causes_no_sequence_reuse() {
    let mut disk = FaultyDisk::new();
    let config = on(&disk);
    let file = stopped(&config).await;
    cut_power(&config, &file);
    let newest = fs::read(&file).unwrap().windows(1000).position(|bytes| bytes == data(EVENTS)).unwrap();
    disk.spoil(&file, newest as u64);
    let outbox = open(&config);
    let (next, read) = drain(&outbox).await;
    assert!(next > EVENTS && (EVENTS - EVENTS_PER_PAGE..EVENTS).contains(&(read.len() as u64)), "{next}: {read:?}");
    assert_eq!(read.len() as u64 + lost(&outbox), next - 1);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn read_errors_that_pass_lose_no_event() {
    let mut disk = FaultyDisk::new();
    let config = on(&disk);
    let file = stopped(&config).await;
    cut_power(&config, &file);
    disk.spoil(&file, MIDDLE);
    let outbox = open(&config);
    disk.unplug();
    let mut reader = outbox.reader("a").unwrap();
    for _ in 0..20 {
        let error = reader.read(1, 100_000).await.unwrap_err();
        assert!(error.reason.contains("the whole disk is failing"), "{error}");
    }
    disk.repair();
    assert_eq!(drain(&outbox).await, (EVENTS + 1, (1..=EVENTS).collect()));
    assert_eq!(lost(&outbox), 0);
}

#[tokio::test]
async fn unmounted_disk_loses_no_event() {
    let (_dir, config) = config(&["a"]);
    stopped(&config).await;
    let outbox = open(&config);
    let away = config.gateway.data_dir.join("away");
    fs::rename(lane_dir(&config), &away).unwrap();
    let read = tokio::time::timeout(Duration::from_secs(60), outbox.reader("a").unwrap().read(1, 100)).await;
    assert_matches!(read, Ok(Err(_)));
    assert_eq!(outbox.status()[0].backlog_events, EVENTS);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn bad_sector_in_the_loss_log_does_not_block_new_entries() {
    let mut disk = FaultyDisk::new();
    let config = on(&disk);
    stopped(&config).await;
    let outbox = open(&config);
    let reader = outbox.reader("a").unwrap();
    reader.discard(3, LossReason::Full).unwrap();
    disk.spoil(&lane_dir(&config).join("ledger"), 0);
    reader.discard(7, LossReason::Full).unwrap();
    disk.repair();
    let (loss_log, _) = metadata::read_loss_log(&lane_dir(&config));
    assert_eq!(loss_log.gaps().collect::<Vec<_>>(), [(3, 3), (7, 7)]);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn bad_sector_does_not_stop_thinning() {
    let mut disk = FaultyDisk::new();
    let mut config = on(&disk);
    config.outbox.max_bytes = 6 << 20;
    config.lanes[0].on_full = OnFull::Thin;
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    for first in (1..6000).step_by(10) {
        if first == 2001 {
            disk.spoil(&stores(&config, "a")[0].join(block_index::FILE), MIDDLE);
        }
        writer.append((first..first + 10).map(|seq| ours(data(seq))).collect()).await.unwrap();
    }
    // Unlike a real card, this disk does not remap the sector when another file is written there.
    disk.repair();
    let (next, read) = drain(&outbox).await;
    assert_eq!(read.len() as u64 + lost(&outbox), next - 1);
    let reasons: Vec<_> = outbox.status()[0].lost.iter().map(|(reason, _)| *reason).collect();
    assert_eq!(reasons, [LossReason::Damaged, LossReason::Thinned]);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn unreadable_directory_is_quarantined_and_prevents_no_start() {
    for name in ["outbox/a", "outbox"] {
        let mut disk = FaultyDisk::new();
        let config = on(&disk);
        stopped(&config).await;
        disk.spoil(&config.gateway.data_dir.join(name), 0);
        disk.remount();
        for earlier_events in 0..2 {
            let outbox = open(&config);
            let receipt = outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap();
            assert_eq!(receipt.first, earlier_events + 1, "{name}");
            outbox.close().await;
        }
        assert!(config.gateway.data_dir.join(format!("{name}.quarantined-1")).is_dir());
    }
}

/// Starts the outbox, appends an event, stops it, and returns the event's sequence number.
async fn append_in_new_run(config: &EdgeConfig) -> Seq {
    let outbox = open(config);
    let receipt = outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap();
    outbox.close().await;
    receipt.first
}

#[tokio::test]
async fn destroyed_segment_that_cannot_be_renamed_prevents_no_start() {
    let (_dir, config) = config(&["a"]);
    append_in_new_run(&config).await;
    let segment = stores(&config, "a").remove(0);
    fs::remove_dir_all(&segment).unwrap();
    fs::create_dir(&segment).unwrap();
    // No directory can take the name of a file.
    fs::write(lane_dir(&config).join("damaged-00000000000000000001"), "").unwrap();
    assert_eq!(append_in_new_run(&config).await, 2);
    assert_eq!(append_in_new_run(&config).await, 3);
}

#[tokio::test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
async fn unlistable_data_directory_works_while_its_names_resolve() {
    let mut disk = FaultyDisk::new();
    let config = on(&disk);
    let data_dir = &config.gateway.data_dir;
    append_in_new_run(&config).await;
    for number in 0..100 {
        fs::write(data_dir.join(format!("{number:0200}")), "").unwrap();
    }
    // The first page is now an index, and a random hash spreads the names over the others.
    for page in 1..=3 {
        disk.spoil(data_dir, page * crate::preallocation::PAGE_BYTES);
        disk.remount();
        if data_dir.join("lock").exists() && data_dir.join("outbox").exists() {
            break;
        }
    }
    assert!(fs::read_dir(data_dir).unwrap().any(|entry| entry.is_err()));
    assert_eq!(append_in_new_run(&config).await, 2);

    disk.spoil(data_dir, 0);
    disk.remount();
    let Err(error) = Outbox::open(&config, &Clock::system(), &Metrics::default()) else { panic!("it has opened") };
    assert!(error.to_string().contains("run fsck"), "{error}");
}
