//! Measures memory per subscriber and fan-out time with thousands of subscribers on one process.
//!
//! Use `--nocapture` to see the results.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::client::Listener;
use super::subscribers::{site, stream_of};
use crate::support::broker::Broker;
use crate::support::size;

/// Concurrent connection attempts; more would only wait in the kernel's queue.
const CONNECTING_MAX: usize = 64;

/// Memory limit per connection.
const EACH_BYTES_MAX: u64 = 12 << 10;

/// Number of events that every subscriber receives.
const EVENTS: u64 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn one_cloud_process_serves_thousands_of_live_subscribers() {
    let count: usize = size(2000, 10_000);
    tidegate_common::sys::limits::raise_open_files(count as u64 + 500).unwrap();
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, mut gateway) = site(&broker, "crowd", dir.path(), "").await;
    let address = cloud.address();
    // Exclude the one-time cost of the first subscriber.
    let mut listeners = vec![Listener::connect(address, "/v1/stream", 0).await];
    let alone = cloud.own_bytes();
    let begun = Instant::now();
    while listeners.len() < count {
        let next = listeners.len()..count.min(listeners.len() + CONNECTING_MAX);
        listeners.extend(join_all(next.map(|n| Listener::connect(address, "/v1/stream?gateway=oven", n))).await);
    }
    let each = cloud.own_bytes().saturating_sub(alone) / count as u64;
    println!("{count} listeners in {:.1} s, {each} bytes of memory each", begun.elapsed().as_secs_f64());
    assert_eq!(cloud.get("/v1/status").unwrap()["listeners"], count);

    let within = Duration::from_secs(60);
    for seq in 1..=EVENTS {
        let heard = listeners.iter_mut().map(|listener| async move {
            let event = listener.event().await;
            (event["data"]["seq"].as_u64().unwrap(), Instant::now())
        });
        let (heard, ()) = tokio::join!(join_all(heard), async {
            gateway.send(&stream_of("oven"), seq).await;
            gateway.flush().await;
        });
        assert!(heard.iter().all(|(heard, _)| *heard == seq));
        let times = heard.iter().map(|(_, at)| *at);
        let took = times.clone().max().unwrap() - times.min().unwrap();
        println!("event {seq}: {took:?} from the first listener to the last");
        assert!(took < within, "{took:?}");
    }
    let each = cloud.own_bytes().saturating_sub(alone) / count as u64;
    println!("{each} bytes of memory each after that");
    assert!(each <= EACH_BYTES_MAX, "{each} bytes each");
    drop(listeners);
    cloud.wait_for("/v1/status", |status| status["listeners"] == 0);
}
