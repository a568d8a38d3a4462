//! Tests the follower that reads all lanes beside the uplink.

use super::*;

/// Returns the lane and the sequence number of each event that `follower` has not read yet.
async fn read_rest(follower: &mut OutboxFollower) -> Vec<String> {
    let mut read = Vec::new();
    loop {
        read.extend(follower.read().await.unwrap().iter().map(|event| format!("{}{}", event.lane, event.seq)));
        if follower.is_caught_up() {
            return read;
        }
    }
}

#[tokio::test]
async fn follower_reads_lanes_in_order_of_arrival_across_clock_steps() {
    let (_dir, config) = config(&["a", "b", "own"]);
    let (clock, wall_ms) = Clock::set_to(1_800_000_000_000);
    let outbox = Outbox::open(&config, &clock, &Metrics::default()).unwrap();
    for lane in ["b", "a", "own", "a", "b", "a"] {
        // Each event fills a read of its own.
        outbox.writer(lane).unwrap().append(vec![ours(vec![0; 100_000])]).await.unwrap();
        clock.skip_ms(5000);
        wall_ms.fetch_sub(3_600_000, std::sync::atomic::Ordering::Relaxed);
    }
    let mut follower = OutboxFollower::new(&outbox, "own", Positions::new());
    assert_eq!(read_rest(&mut follower).await, ["b1", "a1", "a2", "b2", "a3"]);
    assert!(!follower.take_has_missed_events());
}

#[tokio::test]
async fn delivered_events_stay_for_a_follower_until_it_releases_them() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.keep_delivered = Duration::ZERO;
    config.outbox.max_bytes = 16 << 20;
    let outbox = open(&config);
    let follower = OutboxFollower::new(&outbox, "own", Positions::new());
    for _ in 0..50 {
        outbox.writer("a").unwrap().append(vec![ours(vec![0; 100_000])]).await.unwrap();
    }
    outbox.reader("a").unwrap().confirm(50);
    outbox.close().await;
    drop(follower);
    drop(outbox);

    let (outbox, hold) = Outbox::open_for_followers(&config, &Clock::system(), &Metrics::default()).unwrap();
    let mut follower = OutboxFollower::new(&outbox, "own", Positions::from([("a".to_owned(), 2)]));
    drop(hold);
    assert_eq!(read_rest(&mut follower).await, (3..=50).map(|seq| format!("a{seq}")).collect::<Vec<_>>());
    assert!(stores(&config, "a").len() >= 3);

    follower.release(follower.positions().clone());
    let started = Instant::now();
    while stores(&config, "a").len() > 1 {
        assert!(started.elapsed() < Duration::from_secs(60), "the segments stay");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut late = OutboxFollower::new(&outbox, "own", Positions::from([("a".to_owned(), 2)]));
    assert!(read_rest(&mut late).await.len() < 48 && late.take_has_missed_events());
}
