//! Tests the packing of segments that hold lone events.

use std::ops::{ControlFlow, RangeInclusive};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::encoded_events::{Sealing, sealed};
use super::*;
use crate::outbox::block_index::BlockIndex;
use crate::outbox::metadata::SegmentSummary;
use crate::outbox::packing::SegmentGuard;
use crate::outbox::testing::{is_packed, pack};

/// Enough lone events for their segment to be packed after a restart.
const EVENTS: u64 = 600;

/// The lone events that fill a segment.
const SEGMENT_EVENTS: u64 = 1152;

fn reading(seq: Seq) -> Event {
    let mut dice = Seeded(seq);
    let fields = ["vibration", "current", "pressure", "temperature", "water_temperature", "voltage", "flow"];
    let fields = fields.map(|name| format!(r#""{name}":2.{}"#, dice.below(1000)));
    Event { data: format!("{{{}}}", fields.join(",")).into(), ..sample(&seq.to_string()) }
}

async fn append_alone(outbox: &Outbox, range: RangeInclusive<Seq>) {
    let writer = outbox.writer("a").unwrap().sent_by("dev-1");
    for seq in range {
        assert_eq!(writer.append(vec![reading(seq)]).await.unwrap().first, seq);
    }
}

/// Leaves a stopped outbox with one segment that is not packed yet, and returns the segment's directory.
async fn stopped(config: &EdgeConfig) -> PathBuf {
    append_alone(&open(config), 1..=EVENTS).await;
    stores(config, "a").remove(0)
}

/// Opens an outbox in which only the test packs.
fn open_without_maintenance(config: &EdgeConfig) -> Outbox {
    let outbox = open(config);
    outbox.0.context.maintenance.stop();
    outbox.0.threads().pop().unwrap().join().unwrap();
    outbox
}

fn offline_events(config: &EdgeConfig) -> Vec<(Seq, i64, Bytes)> {
    let outbox = OfflineOutbox::open(&config.gateway.data_dir, Codec::new(&config.outbox).unwrap()).unwrap().unwrap();
    let mut events = Vec::new();
    let damage = outbox.read("a", 1, EventSelection::All, |event| {
        events.push((event.seq, event.accepted_ms, event.record.clone()));
        ControlFlow::Continue(())
    });
    assert_eq!(damage.unwrap(), []);
    events
}

/// Checks that each event is either intact or reported as lost, and returns the number of lost ones.
async fn count_lost(outbox: &Outbox) -> u64 {
    let mut reader = outbox.reader("a").unwrap();
    let mut next = 1;
    let mut intact = 0;
    while next <= reader.last_durable() {
        for stored in reader.read(next, 100_000).await.unwrap() {
            assert_eq!(record::decode(&stored.record).unwrap().0.data, reading(stored.seq).data);
            next = stored.seq + 1;
            intact += 1;
        }
    }
    reader.release();
    let lost = outbox.status()[0].lost.iter().map(|(_, events)| events).sum();
    assert_eq!(intact + lost, reader.last_durable());
    lost
}

/// Overwrites more than the bytes that sled puts between two blocks.
fn damage(segment: &Path) {
    let file = fs::OpenOptions::new().write(true).open(segment.join(block_index::FILE)).unwrap();
    file.write_all_at(&[0x55; 1000], 10_000).unwrap();
}

#[tokio::test]
async fn closed_segment_of_lone_events_shrinks_to_a_quarter_by_itself() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    append_alone(&outbox, 1..=SEGMENT_EVENTS).await;
    let segment = stores(&config, "a").remove(0);
    let before = segment::disk_bytes(&segment);
    append_alone(&outbox, SEGMENT_EVENTS + 1..=SEGMENT_EVENTS + 1).await;
    let lane = outbox.0.lane("a").unwrap();
    let started = Instant::now();
    while lane.metrics.packed_segments.get() == 0 {
        assert!(started.elapsed() < Duration::from_secs(60), "the segment is not packed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    outbox.close().await;
    let after = segment::disk_bytes(&segment);
    assert!(after < before / 4, "{after} of {before} bytes");
    let files: Vec<_> = listing(&segment).into_iter().map(|(path, _)| path).collect();
    assert_eq!(files, [segment.join("db"), segment.join("seal")]);
    let on_disk: u64 = stores(&config, "a").iter().map(|dir| segment::disk_bytes(dir)).sum();
    assert!(lane.budget.used().abs_diff(on_disk + metadata::OUTBOX_BYTES + metadata::LANE_BYTES) < 1000);
    assert!(lane.usage.used_by("dev-1").abs_diff(after) < after / 4, "the sender's share shrinks too");
}

#[tokio::test]
async fn packing_keeps_events_times_run_and_deduplication() {
    for (compress, encrypt) in [(false, false), (false, true), (true, true)] {
        let (_dir, config) = sealed(Sealing { compress, encrypt });
        let segment = stopped(&config).await;
        let events = offline_events(&config);
        let summary = SegmentSummary::read(&segment).unwrap();
        let outbox = open(&config);
        pack(&outbox);
        let index = BlockIndex::build(&segment, outbox.0.context.identity.tag("a")).unwrap();
        let run = outbox.reader("a").unwrap().runs().at(1).unwrap().id;
        drop(outbox);
        assert!(is_packed(&segment) && offline_events(&config) == events);
        assert!(index.headers().all(|head| head.run == run));
        assert!(compress || index.headers().all(|head| head.decoded_len <= block::PAYLOAD_BYTES_MAX));
        assert_eq!(index.key().unwrap().is_some(), encrypt);

        fs::remove_file(segment.join("seal")).unwrap();
        let outbox = open(&config);
        let rebuilt = outbox.0.lane("a").unwrap().state().segments[0].summary.clone();
        assert_eq!((rebuilt.last, rebuilt.newest_ms, rebuilt.unpacked_commits), (EVENTS, summary.newest_ms, 0));
        // These are repeats, which get their original numbers.
        append_alone(&outbox, 300..=301).await;
        assert_eq!(count_lost(&outbox).await, 0);
    }
}

#[tokio::test]
async fn readers_go_on_in_a_segment_that_was_packed_meanwhile() {
    let (_dir, config) = config(&["a"]);
    let outbox = open_without_maintenance(&config);
    append_alone(&outbox, 1..=SEGMENT_EVENTS).await;
    // These push the lone events out of the cache.
    outbox.writer("a").unwrap().append(vec![ours(vec![7; 600_000]); 2]).await.unwrap();
    let mut reader = outbox.reader("a").unwrap();
    let mut follower = OutboxFollower::new(&outbox, "own", Positions::new());
    reader.read(1, 1).await.unwrap();
    let mut followed = follower.read().await.unwrap().len();
    pack(&outbox);
    assert!(is_packed(&stores(&config, "a")[0]));
    assert_eq!(SegmentGuard::new(&reader.lane, 1, 7).last, SEGMENT_EVENTS, "for a reader that saw the segment grow");

    assert_eq!(reader.read(1100, 1).await.unwrap()[0].seq, 1100);
    while !follower.is_caught_up() {
        followed += follower.read().await.unwrap().len();
    }
    assert_eq!((followed as u64, follower.take_has_missed_events()), (SEGMENT_EVENTS + 2, false));
    assert!(reader.scan(500..=SEGMENT_EVENTS + 1, &mut |_| ControlFlow::Continue(())).unwrap());
    assert_eq!(outbox.status()[0].lost, []);
}

#[tokio::test]
async fn packing_waits_for_room_and_for_readers() {
    let (_dir, config) = config(&["a"]);
    let outbox = open_without_maintenance(&config);
    append_alone(&outbox, 1..=SEGMENT_EVENTS + 1).await;
    outbox.reader("a").unwrap().confirm(SEGMENT_EVENTS);
    let lane = outbox.0.lane("a").unwrap();
    let segment = lane.segment_dir(1);
    let used = lane.budget.used();
    outbox.set_budget(used + segment::OVERHEAD_BYTES);
    pack(&outbox);
    outbox.set_budget(config.outbox.max_bytes);
    {
        let _reading = SegmentGuard::new(&lane, 1, SEGMENT_EVENTS);
        pack(&outbox);
    }
    assert!(!is_packed(&segment) && !segment.join("db.new").exists());
    assert_eq!(lane.budget.used(), used);
    pack(&outbox);
    assert!(is_packed(&segment));
}

#[tokio::test]
async fn crash_before_or_after_the_swap_loses_nothing() {
    let (_dir, config) = config(&["a"]);
    let segment = stopped(&config).await;
    let old_summary = fs::read(segment.join("seal")).unwrap();
    for _ in 0..2 {
        fs::write(segment.join("db.new"), "TGB").unwrap();
        fs::write(segment.join("seal"), &old_summary).unwrap();
        let outbox = open(&config);
        pack(&outbox);
        assert!(is_packed(&segment) && !segment.join("db.new").exists());
        assert_eq!(count_lost(&outbox).await, 0);
    }
}

#[tokio::test]
async fn damage_is_reported_before_and_after_packing() {
    for is_packed_first in [false, true] {
        let (_dir, config) = config(&["a"]);
        let segment = stopped(&config).await;
        if is_packed_first {
            pack(&open(&config));
        }
        damage(&segment);
        let outbox = open(&config);
        pack(&outbox);
        assert_eq!(is_packed(&segment), is_packed_first);
        let two_blocks = 2 * block::PAYLOAD_BYTES_MAX / record::encoded_len(&reading(1));
        assert!((1..=two_blocks as u64).contains(&count_lost(&outbox).await));
    }
}

#[tokio::test]
async fn large_commits_and_random_data_are_not_packed() {
    let mut dice = Seeded(1);
    let random = (0..EVENTS).map(|_| ours(Vec::from_iter((0..1000).map(|_| dice.below(256) as u8))));
    for events in [random.collect(), vec![ours(vec![7; 5000]); 200]] {
        let (_dir, config) = config(&["a"]);
        let outbox = open(&config);
        for event in events {
            outbox.writer("a").unwrap().append(vec![event]).await.unwrap();
        }
        drop(outbox);
        pack(&open(&config));
        assert!(!is_packed(&stores(&config, "a")[0]));
    }
}

#[tokio::test]
async fn packed_segments_are_thinned_or_dropped_and_counted() {
    for (on_full, reason, lost) in
        [(OnFull::Thin, LossReason::Thinned, EVENTS / 2), (OnFull::DropOldest, LossReason::Full, EVENTS)]
    {
        let (_dir, mut config) = config(&["a"]);
        config.outbox.max_bytes = 8 << 20;
        config.lanes[0].on_full = on_full;
        stopped(&config).await;
        let outbox = open_without_maintenance(&config);
        pack(&outbox);
        let budget = &outbox.0.context.budget;
        budget.add(budget.available());
        append_alone(&outbox, EVENTS + 1..=EVENTS + 1).await;
        assert_eq!(count_lost(&outbox).await, lost);
        assert_eq!(outbox.status()[0].lost, [(reason, lost)]);
    }
}
