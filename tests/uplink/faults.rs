//! Tests that every event arrives once and in order under load, despite random connection cuts and kill -9 of the
//! broker.

use std::time::{Duration, Instant};

use crate::support::broker::{Broker, Options};
use crate::support::count::count;
use crate::support::uplink::{InProcessUplink, config};
use crate::support::{eventually, size};

const TOPIC: &str = "telemetry/telemetry";
const EVENTS_PER_CUT: u64 = 4000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn connection_cuts_and_broker_kill_cause_no_loss_or_duplicates() {
    let cuts_max: u64 = size(12, 50);
    let events = cuts_max * EVENTS_PER_CUT;
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    let proxy = broker.proxy();
    broker.create_namespace("faults/telemetry");
    broker.create_partitioned_topic(&format!("faults/{TOPIC}"), 4);
    let mut config = config(&broker.service_url(), "faults");
    // With small batches, more of them are in flight when the connection drops.
    config.uplink.batch_events = 50;
    let mut edge = InProcessUplink::start(config);
    let (mut cuts, mut killed) = (0, false);
    let mut cut_after = 0;
    let begun = Instant::now();
    while edge.confirmed() < events {
        // A backlog that keeps the window full, and is not gone between two cuts.
        if edge.appended < events && edge.appended < edge.confirmed() + 3 * EVENTS_PER_CUT {
            edge.append(1_000, 50, 200).await;
        }
        // Cut by progress rather than time, so that each cut hits a working connection even on a slow machine.
        if cuts < cuts_max && edge.confirmed() >= cut_after && edge.counter("uplink_connects") > cuts {
            proxy.cut();
            cuts += 1;
            cut_after = edge.confirmed() + EVENTS_PER_CUT / 2;
        }
        if !killed && edge.confirmed() > events / 2 {
            broker.kill9();
            broker.restart();
            killed = true;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(begun.elapsed() < Duration::from_secs(240), "stuck at {}: {:?}", edge.confirmed(), edge.link());
    }
    let (connects, resumed, recognised) = (
        edge.counter("uplink_connects"),
        edge.counter("uplink_resumed_events"),
        edge.counter("uplink_duplicate_events"),
    );
    println!("{cuts} cuts, {connects} connects, {resumed} sent again, {recognised} of them recognised as stored");
    edge.disconnect().await;
    let counted = count(&broker.service_url(), &format!("persistent://faults/{TOPIC}"));
    assert_eq!((counted.messages, counted.distinct, counted.missing), (events, events, 0), "{counted:?}");
    assert_eq!((counted.out_of_order, counted.altered, counted.highest), (0, 0, events), "{counted:?}");
    assert!(
        killed && cuts > cuts_max / 2 && connects > cuts,
        "too few faults happened: {cuts} cuts, {connects} connects"
    );
    assert!(recognised > 0, "no event was ever repeated: the resume rule was not exercised");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn silent_uplink_connection_is_detected_and_replaced() {
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    let proxy = broker.proxy();
    broker.create_namespace("silent/telemetry");
    broker.create_partitioned_topic(&format!("silent/{TOPIC}"), 1);
    let mut edge = InProcessUplink::start(config(&broker.service_url(), "silent"));
    edge.append(100, 5, 100).await;
    eventually("first events", Duration::from_secs(30), || edge.confirmed(), |c| *c == 100).await;
    proxy.silence(true);
    // More than a batch: the timeout must not include the time to transmit it.
    edge.append(2000, 5, 100).await;
    let found = |s: &Option<String>| {
        let seconds = s.as_deref().and_then(|e| {
            e.split_once("received nothing from ")?.1.split_once(" for ")?.1.split_once(" s")?.0.parse().ok()
        });
        // 10 s plus slack for a busy machine; waiting for the batch would add 16 s.
        seconds.is_some_and(|seconds: u64| seconds < 22)
    };
    eventually("the silence is noticed", Duration::from_secs(30), || edge.link().last_error, found).await;
    proxy.silence(false);
    // The half-open connection holds the producer name at the broker for up to 5 s.
    eventually("delivery again", Duration::from_secs(30), || edge.confirmed(), |c| *c == 2100).await;
    edge.disconnect().await;
    let counted = count(&broker.service_url(), &format!("persistent://silent/{TOPIC}"));
    assert_eq!((counted.messages, counted.distinct, counted.missing), (2100, 2100, 0), "{counted:?}");
}
