//! Delivered events stay for a week, and yield to everything else.

use std::process::Command;

use super::*;
use crate::testing::Mount;

const DAY_MS: i64 = 86_400_000;
const START_MS: i64 = 1_800_000_000_000;
/// Three such events fill a segment of a small outbox.
const EVENT_BYTES: usize = 300_000;

fn small_config(lanes: &[&str]) -> (tempfile::TempDir, EdgeConfig) {
    let (dir, mut config) = config(lanes);
    config.outbox.max_bytes = 16 << 20;
    config.outbox.dedup_window = Duration::ZERO;
    (dir, config)
}

fn open_at(config: &EdgeConfig, unix_ms: i64, is_synchronized: bool) -> (Outbox, Clock) {
    let (clock, _) = Clock::set_to(unix_ms);
    clock.set_synchronized(is_synchronized);
    (Outbox::open(config, &clock, &Metrics::default()).unwrap(), clock)
}

async fn append(outbox: &Outbox, lane: &str, count: usize) {
    for _ in 0..count {
        outbox.writer(lane).unwrap().append(vec![ours(vec![7; EVENT_BYTES])]).await.unwrap();
    }
}

async fn deliver(outbox: &Outbox, lane: &str, count: usize) {
    append(outbox, lane, count).await;
    outbox.reader(lane).unwrap().confirm(Seq::MAX);
    maintain(outbox);
}

/// Does at once what the maintenance thread does soon.
fn maintain(outbox: &Outbox) {
    let lanes = outbox.0.lanes();
    for lane in &lanes {
        maintenance::sync_position(lane);
        delivered::remove_expired(lane);
    }
    delivered::yield_space(&outbox.0.context.budget, &lanes);
}

async fn kept(outbox: &Outbox, lane: &str, first: Seq, last: Seq) -> Vec<Seq> {
    let mut reader = outbox.reader(lane).unwrap();
    let mut found: Vec<Seq> = Vec::new();
    loop {
        let from = found.last().map_or(first, |seq| seq + 1);
        let events = reader.read_delivered(from..=last, 1).await.unwrap();
        if events.is_empty() {
            return found;
        }
        found.extend(events.iter().map(|event| event.seq));
    }
}

#[tokio::test]
async fn delivered_events_stay_for_a_week_after_their_delivery() {
    let (_dir, config) = small_config(&["a"]);
    let (outbox, clock) = open_at(&config, START_MS, true);
    append(&outbox, "a", 14).await;
    clock.skip_ms(30 * DAY_MS);
    deliver(&outbox, "a", 0).await;
    append(&outbox, "a", 4).await;
    maintain(&outbox);
    clock.skip_ms(7 * DAY_MS - 600_000);
    maintain(&outbox);
    assert_eq!(kept(&outbox, "a", 1, Seq::MAX).await, Vec::from_iter(1..=14));
    assert_eq!(kept(&outbox, "a", 3, 8).await, Vec::from_iter(3..=8));
    clock.skip_ms(600_000);
    maintain(&outbox);
    assert_eq!(kept(&outbox, "a", 1, 12).await, [0; 0]);
}

#[tokio::test]
async fn only_a_trusted_clock_expires_events_from_before_the_start() {
    let (_dir, config) = small_config(&["a"]);
    let (outbox, _) = open_at(&config, START_MS, true);
    deliver(&outbox, "a", 14).await;
    drop(outbox);
    for (days, is_synchronized, is_kept) in [(6, true, true), (400, false, true), (8, true, false)] {
        let (outbox, _) = open_at(&config, START_MS + days * DAY_MS, is_synchronized);
        maintain(&outbox);
        assert_eq!(kept(&outbox, "a", 1, 1).await == [1], is_kept, "after {days} days");
    }
}

#[tokio::test]
async fn busy_lane_yields_its_oldest_events_and_leaves_those_of_a_quiet_one() {
    let (_dir, config) = small_config(&["quiet", "busy"]);
    let outbox = open(&config);
    deliver(&outbox, "quiet", 7).await;
    for _ in 0..20 {
        deliver(&outbox, "busy", 3).await;
    }
    assert_eq!(kept(&outbox, "quiet", 1, 7).await, Vec::from_iter(1..=7));
    let busy = kept(&outbox, "busy", 1, 60).await;
    assert!(busy.len() > 10 && busy == Vec::from_iter(busy[0]..=60) && busy[0] > 1, "{busy:?}");
    assert!(outbox.0.context.budget.used() <= config.outbox.max_bytes / 2);
}

#[tokio::test]
async fn delivered_events_take_no_room_from_waiting_ones() {
    let mut accepted = Vec::new();
    for keep_delivered in [Duration::ZERO, Duration::from_secs(86_400)] {
        let (_dir, mut config) = small_config(&["delivered", "waiting"]);
        config.outbox.keep_delivered = keep_delivered;
        let outbox = open(&config);
        deliver(&outbox, "delivered", 20).await;
        assert!(outbox.room().ratio > 0.9);
        let writer = outbox.writer("waiting").unwrap();
        let mut count = 0;
        while writer.append(vec![ours(vec![7; EVENT_BYTES])]).await.is_ok() {
            count += 1;
        }
        accepted.push(count);
    }
    assert!(accepted[0] > 40 && accepted[1] == accepted[0], "{accepted:?}");
}

#[tokio::test]
async fn only_a_failover_resends_old_events_after_a_restart() {
    let (_dir, mut config) = small_config(&["a"]);
    config.outbox.dedup_window = Duration::from_secs(600);
    for day in 0..3 {
        deliver(&open_at(&config, START_MS + day * DAY_MS, true).0, "a", 2).await;
    }
    let (outbox, _) = open_at(&config, START_MS + 3 * DAY_MS, true);
    let reader = outbox.reader("a").unwrap();
    assert_eq!(reader.recent_start(), 5);
    reader.retain_confirmed(Duration::from_secs(60));
    reader.rewind();
    assert_eq!(reader.read_start(), 1);
    assert_eq!(kept(&outbox, "a", 1, 6).await.len(), 6);
}

#[tokio::test]
#[ignore = "needs root and mounts"]
async fn delivered_events_yield_their_inodes_before_any_event_is_refused() {
    let mount = Mount::tmpfs(1 << 30);
    assert!(Command::new("mount").args(["-o", "remount,nr_inodes=300"]).arg(mount.path()).status().unwrap().success());
    let (_, mut config) = small_config(&["a"]);
    config.gateway.data_dir = mount.path().join("data");
    let outbox = open(&config);
    deliver(&outbox, "a", 14).await;
    assert_eq!(kept(&outbox, "a", 1, 1).await, [1]);
    let mut fillers = (0..).map(|number| mount.path().join(number.to_string()));
    while fs::write(fillers.next().unwrap(), "").is_ok() {}

    append(&outbox, "a", 3).await;
    let writer = outbox.writer("a").unwrap();
    let refusal = loop {
        if let Err(error) = writer.append(vec![ours(vec![7; EVENT_BYTES])]).await {
            break error.to_string();
        }
    };
    assert!(refusal.contains("no free inodes"), "{refusal}");
    assert!(kept(&outbox, "a", 1, 12).await.is_empty());
    assert!(outbox.room().last_inodes.is_some());
    let last = outbox.status()[0].last;
    assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 15).await.len() as u64, last - 14);
}
