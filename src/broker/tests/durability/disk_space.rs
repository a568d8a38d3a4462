//! Tests `broker.disk_max`, full disks and retention.

use std::sync::atomic::Ordering::SeqCst;

use pulsar::message::proto::ServerError;

use super::client::content;
use super::*;
use crate::log::record::HEAD_BYTES;
use crate::refusal::Refusal;
use tidegate_common::sys::files;
use tidegate_storage::testing::Mount;

const TOPIC: &str = "t";

/// Starts a broker with the subscription `main`.
fn start(dir: &Path, disk_max: u64, clock: &Clock, (minutes, megabytes): (i64, i64)) -> Server {
    let server = Server::start_with(dir, disk_max, clock);
    server.configure(minutes, megabytes);
    server.connect(TOPIC).subscribe("main");
    server
}

/// Waits until the broker accepts a producer, which must resume at message `next`.
fn resume(server: &Server, next: u64) -> (Client, u64) {
    let (mut client, mut opened) = (server.connect(TOPIC), None);
    wait_until("a producer is accepted", || {
        opened = client.open_producer("p").ok();
        opened.is_some()
    });
    let (producer, last) = opened.unwrap();
    assert_eq!(last, next.checked_sub(1));
    (client, producer)
}

fn publish(server: &Server, numbers: std::ops::Range<u64>) {
    let (mut client, producer) = resume(server, numbers.start);
    numbers.clone().step_by(10).for_each(|first| _ = client.publish(producer, first..numbers.end.min(first + 10)));
}

/// Publishes from message `first` on until one is refused, and returns its number.
fn fill((mut client, producer): (Client, u64), first: u64, reason: &str) -> u64 {
    for first in (first..first + 100_000).step_by(10) {
        client.send(first..first + 10, |_| producer);
        for number in first..first + 10 {
            if let Err(refusal) = client.receipt(number) {
                assert_full(&refusal, reason);
                return number;
            }
        }
    }
    panic!("the producer was never refused");
}

#[track_caller]
fn assert_full(refusal: &Refusal, reason: &str) {
    let is_quota = refusal.code == ServerError::ProducerBlockedQuotaExceededError;
    assert!(is_quota && refusal.message.contains(reason), "{refusal:?}");
}

/// Consumes the backlog of `main`, which must be `expected`, and acknowledges its first `count` messages.
fn drain(server: &Server, expected: std::ops::Range<u64>, count: u64, confirm: bool) {
    let mut client = server.connect(TOPIC);
    let consumer = client.subscribe("main");
    let (numbers, ids): (Vec<_>, Vec<_>) = client.consume(consumer).into_iter().unzip();
    assert_eq!(numbers, Vec::from_iter(expected));
    ids[..count as usize].chunks(100).for_each(|ids| client.acknowledge(consumer, ids, confirm));
}

/// Fills and drains the broker three times, with a restart while it is full. Calls `check` whenever it is full.
fn fill_and_drain(dir: &Path, disk_max: u64, reason: &str, check: impl Fn()) {
    let (mut server, mut first) = (start(dir, disk_max, &Clock::system(), (60, -1)), 0);
    for round in 0..3 {
        let end = fill(resume(&server, first), first, reason);
        assert!(end > first + 200, "round {round}: messages {first}..{end} were accepted");
        check();
        if round == 1 {
            server.stop();
            server = Server::start(dir, disk_max);
        }
        drain(&server, first..end, end - first, true);
        // Deleting takes a moment, and a producer that is faster would be refused early.
        wait_until("space is freed", || !server.running.broker.store.space.is_short());
        server.trim(TOPIC, Trim::ForSpace);
        first = end;
    }
    server.stop();
}

#[test]
fn broker_stays_below_disk_max_by_rejecting_producers() {
    let dir = tempfile::tempdir().unwrap();
    // Each segment's snapshot and marker are not reserved in advance.
    fill_and_drain(dir.path(), MIB, "broker.disk_max", || assert!(segment_bytes(dir.path()) < MIB + 1024));
}

#[test]
fn zeros_ahead_are_at_most_an_eighth_and_count_as_used_space() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), 8 * MIB, &Clock::system(), (60, -1));
    let used = |server: &Server| server.running.broker.store.space.used();
    let (mut client, producer) = resume(&server, 0);
    let mut most_zeros = 0;
    for number in 0..150 {
        client.publish(producer, number..number + 1);
        let records = server.topic(TOPIC).unwrap().lock().log.bytes();
        assert!(used(&server) <= records + records / 8, "message {number}");
        // The marker is not counted.
        assert!(segment_bytes(dir.path()).abs_diff(used(&server)) <= HEAD_BYTES as u64, "message {number}");
        most_zeros = most_zeros.max(used(&server) - records);
    }
    assert!(most_zeros > 16 << 10, "{most_zeros}");
    drain(&server, 0..150, 150, true);
    server.trim(TOPIC, Trim::ForSpace);
    assert!(used(&server) < 100, "only a snapshot is left");
    server.stop();
}

#[test]
#[ignore = "needs root and mounts"]
fn broker_rejects_producers_before_its_disk_is_full() {
    let mount = Mount::tmpfs(4 * MIB);
    fill_and_drain(mount.path(), 16 * MIB, "must stay free", || {
        assert!(files::free_bytes(mount.path()).unwrap() > MIB / 2);
    });
}

#[test]
#[ignore = "needs root and mounts"]
fn broker_delivers_restarts_and_recovers_on_externally_filled_disk() {
    let mount = Mount::tmpfs(8 * MIB);
    let (dir, hog) = (mount.path(), mount.path().join("hog"));
    let fill_disk = || assert!(fs::write(&hog, vec![1; 8 << 20]).is_err());
    let server = start(dir, 16 * MIB, &Clock::system(), (-1, -1));
    publish(&server, 0..100);

    let producer = resume(&server, 100);
    fill_disk();
    let end = fill(producer, 100, "disk is full");
    drain(&server, 0..end, 10, false);
    let floor = || server.topic(TOPIC).unwrap().lock().subscriptions["main"].subscription.cursor().floor();
    wait_until("the acknowledgments count", || floor() == 10);
    fs::remove_file(&hog).unwrap();
    publish(&server, end..200);
    wait_until("the catalog works", || server.runtime.block_on(server.running.broker.store.catalog.settle()).is_ok());
    drain(&server, 10..200, 10, true);
    server.stop();

    fill_disk();
    let server = Server::start(dir, 16 * MIB);
    assert_full(&server.connect(TOPIC).open_producer("p").unwrap_err(), "disk is full");
    drain(&server, 20..200, 0, false);
    fs::remove_file(&hog).unwrap();
    publish(&server, 200..210);
    server.stop();

    let server = Server::start(dir, 16 * MIB);
    assert_eq!(server.stored(TOPIC), Vec::from_iter(0..210));
    server.stop();
}

#[test]
#[ignore = "needs root and mounts"]
fn acknowledgments_free_space_on_completely_full_broker_disk() {
    let mount = Mount::tmpfs(4 * MIB);
    let server = start(mount.path(), 4 * MIB, &Clock::system(), (60, -1));
    publish(&server, 0..600);
    server.stop();
    assert!(fs::write(mount.path().join("hog"), vec![1; 4 << 20]).is_err());
    let server = Server::start(mount.path(), 4 * MIB);
    drain(&server, 0..600, 600, false);
    publish(&server, 600..610);
    drain(&server, 600..610, 10, true);
    server.stop();
}

#[test]
fn broker_size_retention_deletes_oldest_acknowledged_messages_beyond_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), 4 * MIB, &Clock::system(), (-1, 1));
    publish(&server, 0..1000);
    server.trim(TOPIC, Trim::Expired);
    drain(&server, 0..1000, 1000, true);
    // The periodic task deletes the segments.
    wait_until("old segments are deleted", || segment_bytes(dir.path()) < MIB + MIB / 3);
    server.trim(TOPIC, Trim::Expired);
    let stored = server.stored(TOPIC);
    assert_eq!(stored, Vec::from_iter(stored[0]..1000));
    assert!(stored.iter().map(|number| content(*number).len() as u64 + 50).sum::<u64>() >= MIB);
    server.stop();
}

#[test]
fn time_retention_deletes_old_acknowledged_messages_and_keeps_sequence_id() {
    let dir = tempfile::tempdir().unwrap();
    let (clock, _) = Clock::set_to(Clock::system().unix_ms());
    let server = start(dir.path(), MIB, &clock, (60, -1));
    let stored_after = |minutes: i64| {
        clock.skip_ms(minutes * 60_000);
        server.trim(TOPIC, Trim::Expired);
        server.stored(TOPIC)
    };
    publish(&server, 0..200);
    drain(&server, 0..200, 100, true);
    assert_eq!(stored_after(59), Vec::from_iter(0..200));
    let stored = stored_after(2);
    assert!((1..=100).contains(&stored[0]) && stored == Vec::from_iter(stored[0]..200), "{stored:?}");
    drain(&server, 100..200, 100, true);
    // The segment that is being written is closed after four hours.
    assert!(stored_after(240).is_empty());
    server.stop();
    let server = Server::start_with(dir.path(), MIB, &clock);
    publish(&server, 200..201);
    server.stop();
}

#[test]
fn messages_expire_by_their_true_age_after_a_wrong_clock() {
    const MINUTE_MS: i64 = 60_000;
    let true_ms = Clock::system().unix_ms();
    for error_ms in [400 * 24 * 60 * MINUTE_MS, -true_ms] {
        let dir = tempfile::tempdir().unwrap();
        let (clock, hand) = Clock::set_to(true_ms);
        let server = start(dir.path(), MIB, &clock, (600, -1));
        let stored_after = |minutes: i64| {
            clock.skip_ms(minutes * MINUTE_MS);
            server.trim(TOPIC, Trim::Expired);
            server.stored(TOPIC)
        };
        publish(&server, 0..100);
        hand.fetch_add(error_ms, SeqCst);
        publish(&server, 100..300);
        drain(&server, 0..300, 300, true);
        assert_eq!(stored_after(11), Vec::from_iter(0..300), "{error_ms}");
        hand.fetch_sub(error_ms, SeqCst);
        assert_eq!(stored_after(0), Vec::from_iter(0..300), "{error_ms}");
        assert_eq!(stored_after(580), Vec::from_iter(0..300), "{error_ms}");
        assert!(stored_after(30).is_empty(), "{error_ms}");
        server.stop();
    }
}
