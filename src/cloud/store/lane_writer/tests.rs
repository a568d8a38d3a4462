//! Tests the store in isolation: acknowledgments and crash recovery.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::LocalBoxFuture;

use super::testing::{Bench, chunk, message};
use super::*;
use crate::sinks;
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::report::{LaneProgress, LostEvents, RunProgress};

impl Bench {
    fn open_table(&self, table: Table, account: Checkpoint) -> LaneWriter {
        let board = self.board.clone();
        let meters = self.meters.clone();
        let observers = self.observers.clone();
        LaneWriter::new(Box::new(table), account, Duration::ZERO, board, meters, observers, &Erasures::default())
    }

    fn stored(&self) -> String {
        let mut text = Vec::new();
        for entry in std::fs::read_dir(self.dir.path().join("lane")).unwrap() {
            let path = entry.unwrap().path();
            if path.to_string_lossy().contains(".ndjson.zst") {
                text.extend(zstd::decode_all(std::fs::File::open(path).unwrap()).unwrap());
            }
        }
        String::from_utf8(text).unwrap()
    }
}

fn run(writer: LaneWriter, chunks: &mut mpsc::Receiver<MessageChunk>, retention_clock: &RetentionClock) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    writer.run(chunks, retention_clock, runtime.handle()).unwrap();
}

#[test]
fn cloud_acknowledges_pulsar_batch_only_after_sink_commits_all_its_messages() {
    let bench = Bench::new();
    let mut store = bench.open();
    let (acks, stored) = watch::channel(None);
    let acks = Arc::new(acks);
    store.handle_chunk(chunk(&acks, (0..3).map(|i| message("a.b.c", u64::from(i) + 1, 5, i, 3)).collect())).unwrap();
    store.handle_chunk(chunk(&acks, (0..2).map(|i| message("a.b.c", u64::from(i) + 4, 6, i, 3)).collect())).unwrap();
    assert_eq!(*stored.borrow(), None);
    store.commit().unwrap();
    assert_eq!(*stored.borrow(), Some(EntryId { ledger: 1, entry: 5 }), "entry 6 has one more message");
    store.handle_chunk(chunk(&acks, vec![message("a.b.c", 6, 6, 2, 3)])).unwrap();
    store.commit().unwrap();
    assert_eq!(*stored.borrow(), Some(EntryId { ledger: 1, entry: 6 }));
    assert_eq!(bench.meters.acknowledged.get(), 2);
    assert_eq!(bench.stored().lines().count(), 6);
}

#[test]
fn cloud_acknowledges_empty_pulsar_entry_only_after_storing_earlier_entries() {
    let bench = Bench::new();
    let mut store = bench.open();
    let (acks, stored) = watch::channel(None);
    let empty = Some(EntryId { ledger: 1, entry: 6 });
    store.handle_chunk(MessageChunk { empty, ..chunk(&Arc::new(acks), vec![message("a.b.c", 1, 5, 0, 1)]) }).unwrap();
    assert_eq!(*stored.borrow(), None);
    store.commit().unwrap();
    assert_eq!(*stored.borrow(), empty);
}

#[test]
fn sink_commit_acknowledges_only_the_entries_it_contains() {
    let bench = Bench::new();
    let mut store = bench.open_table(Table { goes_on: true, ..Table::default() }, Checkpoint::default());
    let (acks, stored) = watch::channel(None);
    let acks = Arc::new(acks);
    for entry in 1..=3 {
        store.handle_chunk(chunk(&acks, vec![message("a.b.c", entry, entry, 0, 1)])).unwrap();
        store.commit().unwrap();
        let before = (entry > 1).then(|| EntryId { ledger: 1, entry: entry - 1 });
        assert_eq!(*stored.borrow(), before, "only the one before has ended");
    }
    store.end_commit().unwrap();
    assert_eq!(*stored.borrow(), Some(EntryId { ledger: 1, entry: 3 }));
    assert_eq!(bench.board.audit(|_| true).0[0].1.delivered, 3);
}

#[test]
fn redelivery_after_crash_is_stored_once_and_not_counted_as_duplicate() {
    let bench = Bench::new();
    let acks = Arc::new(watch::channel(None).0);
    let mut store = bench.open();
    store.handle_chunk(chunk(&acks, vec![message("a.b.c", 1, 1, 0, 1), message("a.b.c", 2, 2, 0, 1)])).unwrap();
    store.commit().unwrap();
    store.handle_chunk(chunk(&acks, vec![message("a.b.c", 3, 3, 0, 1)])).unwrap();
    drop(store);

    let mut store = bench.open();
    let again = (1..=3).map(|n| message("a.b.c", n, n, 0, 1));
    let duplicate = message("a.b.c", 2, 4, 0, 1);
    store.handle_chunk(chunk(&acks, again.chain([duplicate]).collect())).unwrap();
    store.commit().unwrap();
    assert_eq!(bench.stored().lines().count(), 3);
    let (streams, _) = bench.board.audit(|_| true);
    assert_eq!((streams[0].1.delivered, streams[0].1.duplicates_removed), (3, 1));
    assert_eq!(bench.meters.redelivered.get(), 2);
}

#[test]
fn reported_losses_survive_a_failed_sink_commit() {
    let bench = Bench::new();
    let acks = Arc::new(watch::channel(None).0);
    let chunks = || chunk(&acks, vec![message("a.b.c", 1, 1, 0, 1), message("a.b.c", 3, 2, 0, 1)]);
    let mut store = bench.open();
    let runs = vec![RunProgress { id: "b".into(), first: 1, last: 3, after: None, closed: false }];
    let losses = vec![LostEvents { first: 2, last: 2, events: 1, reason: "full".into() }];
    bench.board.report("a", LaneProgress { lane: "c".into(), confirmed: 3, runs, losses });
    store.handle_chunk(chunks()).unwrap();
    let in_the_way = bench.dir.path().join("lane/state.new");
    std::fs::create_dir(&in_the_way).unwrap();
    assert!(store.commit().is_err());
    drop(store);
    std::fs::remove_dir(in_the_way).unwrap();

    let mut store = bench.open();
    store.handle_chunk(chunks()).unwrap();
    store.commit().unwrap();
    let (streams, _) = bench.board.audit(|_| true);
    assert_eq!((streams[0].1.lost, streams[0].1.missing), (1, 0));
}

#[test]
fn successful_file_rotation_clears_the_lane_disk_problem() {
    let bench = Bench::new();
    let mut store = bench.open();
    store.handle_chunk(chunk(&Arc::new(watch::channel(None).0), vec![message("a.b.c", 1, 1, 0, 1)])).unwrap();
    store.commit().unwrap();
    drop(store);
    bench.board.set_problem("files", "no space left".into());
    let mut store = bench.open_with(FilesSink { rotate_after: Duration::ZERO, ..FilesSink::default() });
    store.commit().unwrap();
    assert!(bench.board.status().problems.is_empty());
}

#[test]
fn third_party_events_are_deduplicated_by_position_within_same_topic() {
    let bench = Bench::new();
    let acks = Arc::new(watch::channel(None).0);
    let mut store = bench.open();
    for _ in 0..2 {
        store.handle_chunk(chunk(&acks, vec![message("", 1, 5, 0, 1)])).unwrap();
        store.commit().unwrap();
        assert_eq!(bench.stored().lines().count(), 1);
    }
    assert_eq!(bench.meters.redelivered.get(), 1);
    let of_another = MessageChunk { topic_replaced: true, ..chunk(&acks, vec![message("", 2, 3, 0, 1)]) };
    store.handle_chunk(of_another).unwrap();
    store.handle_chunk(chunk(&acks, vec![message("", 3, 4, 0, 1)])).unwrap();
    store.commit().unwrap();
    assert_eq!(bench.stored().lines().count(), 3);
}

#[test]
fn cloud_does_not_acknowledge_old_message_ids_in_recreated_pulsar_topic() {
    let bench = Bench::new();
    let mut store = bench.open();
    store.handle_chunk(chunk(&Arc::new(watch::channel(None).0), vec![message("", 1, 9, 0, 1)])).unwrap();
    let (acks, stored) = watch::channel(None);
    let first = chunk(&Arc::new(acks), vec![message("", 2, 3, 0, 1)]);
    store.handle_chunk(MessageChunk { topic_replaced: true, ..first }).unwrap();
    store.commit().unwrap();
    assert_eq!(*stored.borrow(), Some(EntryId { ledger: 1, entry: 3 }));
}

#[test]
fn redelivery_is_stored_once_even_beyond_audit_stream_limit() {
    let bench = Bench::new();
    let acks = Arc::new(watch::channel(None).0);
    let mut store = bench.open();
    // Each run lacks its first event, and there is one run more than a stream may have with missing events.
    store.handle_chunk(chunk(&acks, (1..=1025).map(|n| message(&format!("a.{n}.c"), 2, n, 0, 1)).collect())).unwrap();
    store.commit().unwrap();
    assert_eq!(bench.board.audit(|_| true).0[0].1.unchecked, 1);
    drop(store);

    let mut store = bench.open();
    store.handle_chunk(chunk(&acks, vec![message("a.1025.c", 2, 1025, 0, 1)])).unwrap();
    store.commit().unwrap();
    assert_eq!(bench.stored().lines().count(), 1025);
}

#[test]
fn absurd_publish_time_is_clamped_in_the_checkpoint() {
    /// The last day of PostgreSQL's timestamps, in the year 294276.
    const LAST_MS: i64 = 9_224_318_016_000_000 - 1;
    let bench = Bench::new();
    let mut store = bench.open();
    for (seq, publish_time) in [(1, 1_800_000_000_000_000_000), (2, u64::MAX)] {
        let mut message = message("a.b.c", seq, seq, 0, 1);
        message.payload.metadata.publish_time = publish_time;
        store.handle_chunk(chunk(&Arc::new(watch::channel(None).0), vec![message])).unwrap();
        store.commit().unwrap();
        let last_ms = bench.board.audit(|_| true).0[0].1.last_ms;
        assert!((1..=LAST_MS).contains(&last_ms), "{publish_time}: {last_ms}");
    }
}

/// A fake remote database that only counts rows.
#[derive(Default)]
struct Table {
    rows: Arc<AtomicU64>,
    /// Whether a commit runs in the background while the next batch is filled.
    goes_on: bool,
    /// Callback that runs during the first commit, which finishes only after more rows are added.
    meanwhile: Option<Box<dyn FnOnce()>>,
}

impl LaneSink for Table {
    fn needs_lines(&self) -> bool {
        false
    }

    fn is_local(&self) -> bool {
        false
    }

    fn add(&mut self, _: &Event<'_>) -> Result<u64, SinkError> {
        self.rows.fetch_add(1, Ordering::Relaxed);
        Ok(1)
    }

    fn is_full(&self) -> bool {
        false
    }

    fn due(&self) -> Option<Instant> {
        None
    }

    fn refresh(&mut self, _: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        Ok(Vec::new())
    }

    fn commit(&mut self, _: &Checkpoint) -> Result<Option<sinks::CommitStats>, SinkError> {
        Ok((!self.goes_on).then(sinks::CommitStats::default))
    }

    fn wait_for_commit(&mut self) -> LocalBoxFuture<'_, ()> {
        match self.meanwhile.take() {
            Some(happens) => {
                happens();
                Box::pin(std::future::pending())
            }
            None => Box::pin(std::future::ready(())),
        }
    }

    fn finish_commit(&mut self) -> Result<sinks::CommitStats, SinkError> {
        assert!(self.meanwhile.is_none(), "the store takes nothing while it waits for a commit");
        Ok(sinks::CommitStats::default())
    }
}

#[test]
fn sink_commits_event_that_arrives_during_the_previous_commit() {
    let bench = Bench::new();
    let (acks, stored) = watch::channel(None);
    let acks = Arc::new(acks);
    let (send, mut receive) = mpsc::channel(1);
    send.try_send(chunk(&acks, vec![message("a.b.c", 1, 1, 0, 1)])).unwrap();
    let more = chunk(&acks, vec![message("a.b.c", 2, 2, 0, 1)]);
    let meanwhile: Box<dyn FnOnce()> = Box::new(move || send.try_send(more).unwrap());
    let table = Table { goes_on: true, meanwhile: Some(meanwhile), ..Table::default() };
    let retention_clock = RetentionClock::open(bench.dir.path(), Clock::system());
    run(bench.open_table(table, Checkpoint::default()), &mut receive, &retention_clock);
    assert_eq!(*stored.borrow(), Some(EntryId { ledger: 1, entry: 2 }));
}

#[test]
fn event_that_a_slow_clock_stamps_just_before_a_crash_is_not_old() {
    const NOW_MS: i64 = 1_800_000_000_000;
    const STAMP_MS: i64 = NOW_MS - 400 * 86_400_000;
    let bench = Bench::new();
    let (clock, hand) = Clock::set_to(NOW_MS);
    let retention_clock = RetentionClock::open(bench.dir.path(), clock.clone());
    let (send, mut receive) = mpsc::channel(1);
    send.try_send(chunk(&Arc::new(watch::channel(None).0), vec![message("a.b.c", 1, 1, 0, 1)])).unwrap();
    drop(send);

    hand.store(STAMP_MS, Ordering::Relaxed);
    run(bench.open(), &mut receive, &retention_clock);
    hand.store(NOW_MS, Ordering::Relaxed);
    let age = RetentionClock::open(bench.dir.path(), clock).ages().age(STAMP_MS);
    assert!(age < Duration::from_secs(3600), "{age:?}");
}

#[test]
fn third_party_events_are_stored_again_after_table_loses_commits() {
    let bench = Bench::new();
    let acks = Arc::new(watch::channel(None).0);
    let rows = Arc::new(AtomicU64::new(0));
    // The store had continued past the gap before the subscription was rewound.
    let through = Position::new(EntryId { ledger: 1, entry: 9 }, 0, 0);
    let account = Checkpoint { through: [(0, through)].into(), ..Checkpoint::default() };
    let mut store = bench.open_table(Table { rows: rows.clone(), ..Table::default() }, account);
    store.handle_chunk(chunk(&acks, vec![message("", 1, 5, 0, 1)])).unwrap();
    assert_eq!(rows.load(Ordering::Relaxed), 1);
}
