//! Tests the outbox end to end.

mod bad_sectors;
mod clocks;
mod damage;
mod dead_lettering;
mod delivered_events;
mod disk;
mod encoded_events;
mod evicting;
mod faults;
mod following;
mod formats;
mod kill;
mod memory;
mod packed_segments;
mod packing_faults;
mod power_cuts;
mod stale_checkpoint;
mod virtual_machine;

use std::assert_matches;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::commit_queue::AppendRequest;
use super::testing::{config, open};
use super::*;
use crate::testing::Seeded;
use tidegate_common::event::content::SCORE;
use tidegate_common::event::testing::sample;
use tidegate_common::event::trace::TRACEPARENT;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_common::testing::{child_argument, child_process, seed, size};

fn ours(data: impl Into<Bytes>) -> Event {
    Event { id_is_ours: true, data: data.into(), ..sample("x") }
}

/// Returns the sequence number and data of every event in the lane, starting at `from`.
async fn read_all(reader: &mut OutboxReader, from: Seq) -> Vec<(Seq, Bytes)> {
    let mut out = Vec::new();
    let mut from = from;
    while from <= reader.last_durable() {
        let Ok(read) = tokio::time::timeout(Duration::from_secs(5), reader.read(from, 100_000)).await else { break };
        for stored in read.unwrap() {
            assert!(stored.seq >= from);
            from = stored.seq + 1;
            let (event, used) = record::decode(&stored.record).unwrap();
            assert_eq!(used, stored.record.len());
            out.push((stored.seq, Bytes::copy_from_slice(event.data)));
        }
    }
    out
}

fn stores(config: &EdgeConfig, lane: &str) -> Vec<PathBuf> {
    let dir = config.gateway.data_dir.join(DIR).join(lane);
    lane_scan::list_segments(&dir).unwrap().into_iter().map(|first| dir.join(segment::dir_name(first))).collect()
}

#[tokio::test]
async fn outbox_returns_events_of_all_sizes_in_order_across_restart() {
    let (_dir, config) = config(&["a", "b"]);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let mut expected = Vec::new();
    for i in 0..400_u64 {
        let len = if i % 97 == 3 { 1_000_000 } else { usize::try_from(i * 7919 % 3000).unwrap() };
        let data = Bytes::from(vec![u8::try_from(i % 251).unwrap(); len]);
        let durable = writer.append(vec![ours(data.clone()), ours("second")]).await.unwrap();
        assert_eq!(
            durable,
            AppendReceipt { accepted: 2, repeated: 0, first: 2 * i + 1, last: 2 * i + 2, other_lane: None }
        );
        expected.push((2 * i + 1, data));
        expected.push((2 * i + 2, Bytes::from("second")));
    }
    let mut reader = outbox.reader("a").unwrap();
    assert!(read_all(&mut reader, 1).await == expected, "live, from the stores and from memory");
    assert_eq!(outbox.status()[0].backlog_events, 800);
    outbox.close().await;
    assert_eq!(writer.append(vec![ours("late")]).await, Err(AppendError::Closed));
    drop(outbox);
    drop(writer);
    drop(reader);

    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    assert!(read_all(&mut reader, 1).await == expected, "after a restart");
    assert_eq!(outbox.writer("a").unwrap().append(vec![ours("next")]).await.unwrap().first, 801);
    assert!(outbox.writer("c").is_none());
    assert_eq!(outbox.status()[1].last, 0);
}

#[tokio::test]
async fn outbox_reader_waits_for_next_event_and_can_rewind() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    assert_eq!((reader.first_unconfirmed(), reader.last_durable()), (1, 0));
    assert!(tokio::time::timeout(Duration::from_millis(20), reader.read(1, 10)).await.is_err(), "nothing there yet");
    let writer = outbox.writer("a").unwrap();
    let (read, _) = tokio::join!(reader.read(1, 10), writer.append(vec![ours("x"), ours("y")]));
    assert_eq!(read.unwrap().len(), 1, "more than max_bytes, but at least one");
    assert_eq!(reader.read(2, 10).await.unwrap()[0].seq, 2);
    assert_eq!(reader.read(1, 1000).await.unwrap().len(), 2, "a reader may go back");
}

#[tokio::test]
async fn former_name_counts_while_its_confirmed_events_can_be_sent_again() {
    let (_dir, mut config) = config(&["a"]);
    config.gateway.id = "old".to_owned();
    let outbox = open(&config);
    outbox.writer("a").unwrap().append(vec![ours("x")]).await.unwrap();
    outbox.close().await;
    drop(outbox);
    config.gateway.id = "new".to_owned();
    let outbox = open(&config);
    let reader = outbox.reader("a").unwrap();
    reader.retain_confirmed(Duration::from_secs(3600));
    reader.confirm(1);
    assert_eq!((reader.read_start(), reader.has_events_of("old"), reader.has_events_of("other")), (2, true, false));
}

#[tokio::test]
async fn repeated_event_gets_original_receipt_even_after_restart() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let batch = |ids: &[&str]| ids.iter().map(|id| sample(id)).collect::<Vec<_>>();
    let durable = |accepted, repeated, first, last| AppendReceipt { accepted, repeated, first, last, other_lane: None };
    assert_eq!(writer.append(batch(&["1", "2", "3"])).await.unwrap(), durable(3, 0, 1, 3));
    assert_eq!(writer.append(batch(&["1", "2", "3"])).await.unwrap(), durable(3, 3, 1, 3));
    assert_eq!(writer.append(batch(&["2"])).await.unwrap(), durable(1, 1, 2, 2));
    assert_eq!(writer.append(batch(&["3", "4", "4", "5"])).await.unwrap(), durable(4, 2, 4, 5));
    let (a, b) = tokio::join!(writer.append(batch(&["6"])), writer.append(batch(&["6"])));
    assert_eq!((a.unwrap().first, b.unwrap().first), (6, 6));
    assert_eq!(writer.append(vec![Event { id_is_ours: true, ..sample("1") }]).await.unwrap(), durable(1, 0, 7, 7));
    // Confirmed and drained, the ids must still be known.
    outbox.reader("a").unwrap().confirm(7);
    drop(outbox);
    drop(writer);
    for _ in 0..2 {
        let outbox = open(&config);
        tokio::time::sleep(Duration::from_millis(250)).await; // lets maintenance run
        let writer = outbox.writer("a").unwrap();
        assert_eq!(writer.append(batch(&["1", "2", "3"])).await.unwrap(), durable(3, 3, 1, 3));
        assert_eq!(writer.append(batch(&["5", "6"])).await.unwrap(), durable(2, 2, 5, 6));
    }
}

/// The configuration sends an event's type to another lane, between the event and its repeat.
#[tokio::test]
async fn repeat_in_another_lane_gets_original_receipt() {
    let (_dir, config) = config(&["a", "b"]);
    let batch = |ids: &[&str]| ids.iter().map(|id| sample(id)).collect::<Vec<_>>();
    let original = AppendReceipt { accepted: 2, repeated: 2, first: 2, last: 3, other_lane: Some("a".into()) };
    let outbox = open(&config);
    let device = |outbox: &Outbox, lane| outbox.writer(lane).unwrap().sent_by("press");
    device(&outbox, "a").append(batch(&["1", "2", "3"])).await.unwrap();
    assert_eq!(device(&outbox, "b").append(batch(&["2", "3"])).await.unwrap(), original);
    outbox.close().await;
    drop(outbox);

    let outbox = open(&config);
    assert_eq!(device(&outbox, "b").append(batch(&["2", "3"])).await.unwrap(), original);
    let partly_new = AppendReceipt { accepted: 2, repeated: 1, first: 1, last: 1, other_lane: None };
    assert_eq!(device(&outbox, "b").append(batch(&["3", "4"])).await.unwrap(), partly_new);
    assert_eq!(outbox.status().iter().map(|lane| lane.last).collect::<Vec<_>>(), [3, 1]);
}

/// A device counts its ids from 1 again after a restart, or sends every reading with one fixed id.
#[tokio::test]
async fn outbox_stores_reused_event_id_with_different_content_as_new_event() {
    let (_dir, config) = config(&["a"]);
    let reading = |value: u8| Event { data: vec![value].into(), ..sample("1") };
    let later = |event: Event| Event { time: Timestamp::from_unix_ms(event.time.unix_ms() + 1), ..event };
    let untimed = |value| later(Event { time_is_ours: true, ..reading(value) });
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let one_request = vec![reading(1), reading(2), reading(1), later(reading(1)), untimed(3)];
    let stored = AppendReceipt { accepted: 5, repeated: 1, first: 1, last: 4, other_lane: None };
    assert_eq!(writer.append(one_request).await.unwrap(), stored);
    drop(outbox);
    drop(writer);
    for (next, value) in [(5, 5), (6, 6)] {
        let outbox = open(&config);
        let writer = outbox.writer("a").unwrap();
        for (seq, event) in [(1, reading(1)), (2, reading(2)), (3, later(reading(1))), (4, later(untimed(3)))] {
            let again = AppendReceipt { accepted: 1, repeated: 1, first: seq, last: seq, other_lane: None };
            assert_eq!(writer.append(vec![event]).await.unwrap(), again);
        }
        let new = AppendReceipt { accepted: 1, repeated: 0, first: next, last: next, other_lane: None };
        assert_eq!(writer.append(vec![reading(value)]).await.unwrap(), new);
    }
}

/// The gateway adds scores and traces to the stored event. The sender repeats it without them, or with another trace.
#[tokio::test]
async fn repeated_event_is_recognized_despite_attributes_added_by_gateway() {
    let (_dir, config) = config(&["a"]);
    let with = |name: &str, value: &str| {
        let mut event = sample("1");
        event.extensions.push((name.to_owned(), value.to_owned()));
        event
    };
    let scorer: Arc<dyn Annotator> = Arc::new(Replacement(with(SCORE, "0.5")));
    for repeated in [0, 1] {
        let outbox = open(&config);
        outbox.set_annotator(Some(Arc::downgrade(&scorer)));
        let writer = outbox.writer("a").unwrap();
        assert_eq!(writer.append(vec![with(TRACEPARENT, "00-1")]).await.unwrap().repeated, repeated);
        assert_eq!(writer.append(vec![sample("1")]).await.unwrap().repeated, 1);
    }
}

/// Stores its event in the place of each new one.
struct Replacement(Event);

impl Annotator for Replacement {
    fn annotate(&self, events: NewEvents<'_>, _: &mut dyn FnMut(u64) -> bool) -> Annotations {
        let mut record = Vec::new();
        tidegate_common::event::record::encode(&self.0, &mut record);
        let replaced = events.records.iter().map(|&(seq, _)| (seq, record.clone())).collect();
        Annotations { replaced, added: Vec::new() }
    }

    fn commit_failed(&self) {}
}

#[tokio::test]
async fn device_cannot_suppress_events_of_another_by_reusing_ids() {
    let (_dir, config) = config(&["a"]);
    let events = || [vec![Event { subject: Some("press-7".to_owned()), ..sample("1") }], vec![sample("1")]];
    for repeated in [0, 1] {
        let outbox = open(&config);
        for event in events() {
            assert_eq!(outbox.writer("a").unwrap().append(event).await.unwrap().repeated, repeated);
        }
    }
}

#[tokio::test]
async fn confirmed_position_survives_restart_and_never_passes_last_event() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    outbox.writer("a").unwrap().append((0..10).map(|_| ours("x")).collect()).await.unwrap();
    let reader = outbox.reader("a").unwrap();
    reader.confirm(6);
    reader.confirm(3);
    assert_eq!(reader.first_unconfirmed(), 7);
    drop(outbox);
    drop(reader);
    let outbox = open(&config);
    let reader = outbox.reader("a").unwrap();
    assert_eq!(reader.first_unconfirmed(), 7);
    reader.confirm(Seq::MAX);
    assert_eq!((reader.first_unconfirmed(), reader.last_durable()), (11, 10));
    assert_eq!(outbox.status()[0].backlog_events, 0);
    assert_eq!(outbox.status()[0].backlog_bytes, 0);
}

#[tokio::test]
async fn outbox_rejects_batch_with_oversized_event_and_reports_its_index() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_event = 1000;
    let outbox = open(&config);
    let error = outbox.writer("a").unwrap().append(vec![ours("x"), ours(vec![0; 1000])]).await.unwrap_err();
    assert_matches!(error, AppendError::TooLarge { index: 1, max: 1000, .. }, "{error}");
    assert_eq!(outbox.status()[0].last, 0);
}

#[test]
fn inaccessible_outbox_is_an_error_rather_than_empty() {
    let (_dir, config) = config(&["a"]);
    let data = &config.gateway.data_dir;
    // A symlink loop makes the access fail even for root.
    std::os::unix::fs::symlink(DIR, data.join(DIR)).unwrap();
    for error in [inspect(data).err(), OfflineOutbox::open(data, Codec::default()).err()] {
        let error = error.expect("it says that there is no outbox").0;
        assert!(error.contains("run this as root or as the gateway's user"), "{error}");
    }
}

#[tokio::test]
async fn outbox_is_locked_while_open_and_inspectable_when_stopped() {
    let (_dir, config) = config(&["a"]);
    let data = &config.gateway.data_dir;
    assert_eq!(inspect(data).unwrap().incarnation, None);
    let outbox = open(&config);
    let incarnation = outbox.incarnation().to_owned();
    assert_eq!(incarnation.len(), 16);
    outbox.writer("a").unwrap().append(vec![ours("x"); 5]).await.unwrap();
    outbox.reader("a").unwrap().confirm(2);
    let second = Outbox::open(&config, &Clock::system(), &Metrics::default()).err().unwrap();
    assert!(second.0.contains("another running process"), "{second}");
    assert!(inspect(data).unwrap_err().0.contains("another running process"));
    drop(outbox);
    let before = listing(data);
    let found = inspect(data).unwrap();
    assert_eq!(listing(data), before);
    assert_eq!(found.incarnation, Some(incarnation));
    let status = &found.lanes[0].status;
    assert_eq!((status.last, status.confirmed, status.backlog_events), (5, 2, 3));
    assert!(status.backlog_bytes > 0 && status.disk_bytes > 0 && status.oldest_ms.is_some());
    assert_eq!((found.lanes[0].segments, found.lanes[0].lost), (1, 0));
}

#[tokio::test]
async fn outbox_creates_a_private_data_directory() {
    use std::os::unix::fs::PermissionsExt as _;
    let (_dir, mut config) = config(&["a"]);
    config.gateway.data_dir.push("new");
    drop(open(&config));
    assert_eq!(fs::metadata(&config.gateway.data_dir).unwrap().permissions().mode() & 0o007, 0);
}

#[tokio::test]
async fn outbox_inspection_detects_running_process_without_write_access() {
    let (_dir, config) = config(&["a"]);
    let data = &config.gateway.data_dir;
    drop(open(&config));
    // Not even root can write to a directory as to a file.
    fs::remove_file(data.join("lock")).unwrap();
    fs::create_dir(data.join("lock")).unwrap();
    assert!(inspect(data).unwrap().incarnation.is_some());
    let owner = fs::File::open(data.join("lock")).unwrap();
    owner.lock().unwrap();
    assert!(inspect(data).unwrap_err().0.contains("another running process"));
}

/// All files below `dir` with their lengths.
fn listing(dir: &std::path::Path) -> Vec<(PathBuf, u64)> {
    let mut out = Vec::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let meta = entry.metadata().unwrap();
        if meta.is_dir() {
            out.extend(listing(&entry.path()));
        }
        out.push((entry.path(), meta.len()));
    }
    out.sort();
    out
}

#[tokio::test]
async fn drained_segments_are_deleted_so_busy_lane_stays_small() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.keep_delivered = Duration::ZERO;
    config.outbox.max_bytes = 16 << 20;
    let outbox = open(&config);
    let (writer, reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    for _ in 0..600 {
        let batch = (0..100).map(|_| ours(vec![7; 1000])).collect();
        let durable = writer.append(batch).await.unwrap();
        reader.confirm(durable.last);
        assert!(outbox.status()[0].disk_bytes < 16 << 20);
    }
    let start = Instant::now();
    while stores(&config, "a").len() > 1 {
        assert!(start.elapsed() < Duration::from_secs(20), "60 MB went through; {:?} are left", stores(&config, "a"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(outbox.status()[0].last, 60_000);
}

#[tokio::test]
async fn full_outbox_rejects_appends_until_drained() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.max_bytes = 16 << 20;
    let outbox = open(&config);
    let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
    let batch = || (0..100).map(|_| ours(vec![7; 1000])).collect::<Vec<_>>();
    let mut last = 0;
    let full = loop {
        match writer.append(batch()).await {
            Ok(durable) => last = durable.last,
            Err(e) => break e,
        }
        assert!(last < 20_000, "16 MiB cannot hold 20 MB");
    };
    assert_matches!(&full, AppendError::Full { reason, .. } if reason.contains("outbox.max_bytes"), "{full}");
    assert!(last >= 12_000, "most of the budget is usable, only {last} fit");
    let used: u64 = listing(&config.gateway.data_dir).iter().map(|(_, len)| len).sum();
    assert!(used < 16 << 20, "{used}");
    assert!(outbox.status()[0].refusing.is_some());
    assert_eq!(read_all(&mut reader, 1).await.len() as u64, last, "reading needs no space");
    reader.confirm(last);
    assert_eq!(writer.append(batch()).await.unwrap().first, last + 1, "at once");
    assert!(outbox.status()[0].refusing.is_none());
}

#[tokio::test]
async fn outbox_metrics_count_its_activity() {
    let (_dir, config) = config(&["a"]);
    let metrics = Metrics::default();
    let outbox = Outbox::open(&config, &Clock::system(), &metrics).unwrap();
    let writer = outbox.writer("a").unwrap();
    writer.append(vec![sample("1"), sample("2"), sample("3")]).await.unwrap();
    assert_eq!(writer.append(vec![sample("3")]).await.unwrap().repeated, 1);
    outbox.reader("a").unwrap().confirm(1);
    outbox.close().await;
    drop(outbox);
    drop(writer);
    let text = metrics.text().unwrap();
    for line in [
        "tidegate_outbox_committed_events_total{lane=\"a\"} 3",
        "tidegate_outbox_refused_events_total{lane=\"a\"} 0",
        "tidegate_outbox_discarded_events_total{lane=\"a\",reason=\"full\"} 0",
        "tidegate_outbox_backlog_events{lane=\"a\"} 2",
        "tidegate_outbox_commit_seconds_count{lane=\"a\"} 2",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
    let room = text.lines().find_map(|line| line.strip_prefix("tidegate_outbox_room_ratio "));
    assert!(room.is_some_and(|room| room.parse::<f64>().unwrap() > 0.0), "{text}");
}

#[tokio::test]
async fn outbox_accepts_appends_again_after_a_panic_during_commit() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    assert_eq!(writer.append(vec![ours("1")]).await.unwrap().last, 1);
    let (reply, answered) = oneshot::channel();
    let unfit = AppendRequest {
        split: Default::default(),
        records: Vec::new(),
        ends: [5].into(),
        fingerprints: [None].into(),
        sender: None,
        position: None,
        is_deferred: false,
        reply,
    };
    writer.lane.queue.push(unfit).unwrap();
    assert!(answered.await.is_err(), "an append whose records are not there must panic for this test to mean anything");
    let soon = Duration::from_secs(60);
    let next = tokio::time::timeout(soon, async {
        loop {
            match writer.append(vec![ours("2")]).await {
                Err(AppendError::Disk { .. }) => tokio::time::sleep(Duration::from_millis(50)).await,
                other => return other,
            }
        }
    });
    assert_eq!(next.await.unwrap().unwrap().first, 2);
    assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 1).await.len(), 2);
}

#[tokio::test]
async fn damage_in_middle_of_open_segment_loses_only_one_block() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let mut reader = outbox.reader("a").unwrap();
    // Exceeds the cache and one read-ahead, so that both reads come from the file.
    for _ in 0..30 {
        writer.append((0..100).map(|_| ours(vec![7; 1000])).collect()).await.unwrap();
    }
    let first = reader.read(1, 1000).await.unwrap();
    let known = reader.index.as_ref().map(|k| k.through);
    assert_eq!((first[0].seq, known), (1, Some(3000)));
    // Simulates unreadable blocks up to the end of the indexed range.
    if let Some(known) = &mut reader.index {
        known.through = 1500;
        known.index.restrict(1..=1000);
    }
    assert!(read_all(&mut reader, 1400).await.iter().any(|(seq, _)| *seq < 2000), "1501 and on are not damaged");
}

#[tokio::test]
async fn lane_can_be_added_live_and_removed_lane_still_drains() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    assert!(outbox.writer("b").is_none());
    outbox.add("a").unwrap();
    outbox.add("b").unwrap();
    outbox.add("b").unwrap();
    assert_eq!(outbox.status().iter().map(|l| &l.lane).collect::<Vec<_>>(), ["a", "b"]);
    outbox.writer("b").unwrap().append(vec![ours("1"), ours("2")]).await.unwrap();
    (2..OPEN_MAX).for_each(|n| outbox.add(&format!("l{n}")).unwrap());
    let refused = outbox.add("more").unwrap_err().to_string();
    assert!(refused.contains("64 lanes are open"), "{refused}");
    outbox.close().await;
    assert!(outbox.add("more").unwrap_err().to_string().contains("shutting down"));
    drop(outbox);

    let outbox = open(&config);
    let mut readers = outbox.readers();
    assert_eq!(readers.iter().map(OutboxReader::lane).collect::<Vec<_>>(), ["a", "b"], "empty lanes are left alone");
    assert_eq!(read_all(&mut readers[1], 1).await.len(), 2);
    readers[1].confirm(2);
    outbox.close().await;
    drop(readers);
    drop(outbox);
    assert_eq!(open(&config).status().len(), 1, "it is delivered and gone");
}

#[tokio::test]
async fn removed_drained_lane_frees_its_space_and_can_be_added_again() {
    let (_dir, config) = config(&["a", "b"]);
    let outbox = open(&config);
    outbox.writer("b").unwrap().append(vec![sample("1"), sample("2")]).await.unwrap();
    outbox.reader("b").unwrap().confirm(2);
    outbox.close().await;
    drop(outbox);
    assert_eq!(stores(&config, "b").len(), 1, "it is kept, to tell repetitions");
    let mut without = config.clone();
    without.lanes.truncate(1);
    drop(open(&without));
    assert_eq!(stores(&config, "b").len(), 0);
    let outbox = open(&config);
    assert_eq!(outbox.writer("b").unwrap().append(vec![sample("3")]).await.unwrap().first, 3);
    assert!(outbox.status()[1].lost.is_empty());
}
