//! Tests recovery from a power failure that leaves every acknowledged block but a stale checkpoint.

use std::os::unix::fs::MetadataExt as _;

use super::*;
use crate::native::faults;

/// Removes the unsynced state: segment summaries, and checkpoint updates after `last`.
fn cut_power(config: &EdgeConfig, last: Seq, confirmed: Seq) {
    for store in stores(config, "a") {
        let _ = fs::remove_file(store.join("seal"));
    }
    checkpoint::simulate_power_cut(&config.gateway.data_dir.join("outbox/a"), last, confirmed);
}

#[tokio::test]
async fn commit_spanning_two_segments_survives_power_loss() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.durability = Durability::Disk;
    config.outbox.max_bytes = 16 << 20; // segments of 2 MiB
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    writer.append(vec![ours("first")]).await.unwrap();
    let durable = writer.append((0..3000).map(|_| ours(vec![7; 1000])).collect()).await.unwrap();
    assert_eq!(durable.last, 3001);
    drop(outbox);
    drop(writer);
    assert_eq!(stores(&config, "a").len(), 2, "the second commit fills one store and begins another");
    cut_power(&config, 0, 0);

    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    assert_eq!(reader.last_durable(), 3001);
    assert_eq!(read_all(&mut reader, 1).await.len(), 3001);
    assert_eq!(outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap().first, 3002);
}

#[tokio::test]
async fn outbox_reuses_no_sequence_numbers_after_losing_checkpoint_and_segments() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let last = outbox.writer("a").unwrap().append(vec![ours("x"); 10]).await.unwrap().last;
    outbox.reader("a").unwrap().confirm(last);
    drop(outbox);
    // The drained segment is deleted soon after the next start, and then the checkpoint is damaged.
    for store in stores(&config, "a") {
        fs::remove_dir_all(store).unwrap();
    }
    fs::write(config.gateway.data_dir.join("outbox/a/mark"), [0xff; 8192]).unwrap();
    let outbox = open(&config);
    let next = outbox.writer("a").unwrap().append(vec![ours("y")]).await.unwrap().first;
    assert!(next > last, "{next} was used before");
}

#[tokio::test]
async fn lane_reuses_no_sequence_numbers_after_power_cut_erases_unsynced_events() {
    let (_dir, config) = config(&["a"]); // durability = "os"
    open(&config).writer("a").unwrap().append(vec![ours("kept")]).await.unwrap();
    let delivered = open(&config).writer("a").unwrap().append(vec![ours("x"); 10]).await.unwrap().last;
    fs::remove_dir_all(&stores(&config, "a")[1]).unwrap();
    cut_power(&config, 1, 0);

    let outbox = open(&config);
    let next = outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap().first;
    assert!(next > delivered, "Pulsar would take {next} for an event that it has");
    let left = [(1, Bytes::from("kept")), (next, Bytes::from("next"))];
    assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 1).await, left);
    drop(outbox);
    assert_eq!(read_all(&mut open(&config).reader("a").unwrap(), 1).await, left, "after another start");
}

/// Appends `events` events and simulates a power failure after all writes have reached the disk.
async fn run_until_power_cut(config: &EdgeConfig, events: usize) {
    let (outbox, lane) = (open(config), config.gateway.data_dir.join("outbox/a"));
    if events > 0 {
        outbox.writer("a").unwrap().append(vec![ours("x"); events]).await.unwrap();
    }
    // Waits for maintenance to prepare the next segment.
    while metadata::read_reserve(&lane).is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let written = fs::read(lane.join("mark")).unwrap();
    drop(outbox);
    fs::write(lane.join("mark"), written).unwrap();
    checkpoint::simulate_reboot(&lane);
}

#[tokio::test]
async fn power_loss_reports_possible_losses_only_for_lanes_with_events() {
    for (events, may_have) in [(0, false), (1, true)] {
        let (_dir, config) = config(&["a"]); // durability = "os"
        run_until_power_cut(&config, events).await;
        let lost = open(&config).status().remove(0).lost;
        assert_eq!(!lost.is_empty(), may_have, "{lost:?} after {events} events");
    }
}

#[tokio::test]
async fn unsynced_events_count_as_possibly_lost_after_switch_to_durable_mode() {
    let (_dir, mut config) = config(&["a"]); // durability = "os"
    run_until_power_cut(&config, 1).await;
    config.outbox.durability = Durability::Disk;
    assert!(!open(&config).status().remove(0).lost.is_empty(), "their numbers would be used again");
}

#[tokio::test]
async fn commit_of_a_killed_process_is_synced_before_it_counts() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.durability = Durability::Disk;
    let mark = config.gateway.data_dir.join("outbox/a/mark");
    let outbox = open(&config);
    outbox.writer("a").unwrap().append(vec![sample("1")]).await.unwrap();
    let before_commit = fs::read(&mark).unwrap();
    outbox.writer("a").unwrap().append(vec![sample("2")]).await.unwrap();
    outbox.close().await;
    drop(outbox);
    // A kill between the second commit's write and its sync leaves these files.
    let store = stores(&config, "a").remove(0);
    fs::write(&mark, before_commit).unwrap();
    fs::remove_file(store.join("seal")).unwrap();
    let inode = fs::metadata(store.join(block_index::FILE)).unwrap().ino();
    faults::watch(inode);

    let outbox = open(&config);
    assert!(faults::syncs(inode) > 0, "a power cut would lose the event that is acknowledged next");
    let receipt = outbox.writer("a").unwrap().append(vec![sample("2")]).await.unwrap();
    assert_eq!((receipt.repeated, receipt.first), (1, 2));
}
