//! Tests the control topics against a real broker: order and positions, no duplicates after a broker kill, a single
//! leader, and fan-out time.
use std::assert_matches;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use prost::Message as _;
use pulsar::message::proto::MessageMetadata;

use crate::broker::provision::{config_for, provision};
use crate::support::broker::Broker;
use crate::support::eventually;
use crate::support::raw_producer::{Checksum, RawProducer};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, Entry, LeaderElection, OutgoingMessage, TopicEvent, Writer, fetch, tail};

pub fn ready(broker: &Broker, tenant: &str) -> (CloudConfig, Cluster) {
    let config = config_for(broker, tenant);
    provision(&config, false).unwrap();
    let cluster = Cluster::of(&config.pulsar).unwrap();
    (config, cluster)
}

pub fn message(payload: &str) -> OutgoingMessage {
    OutgoingMessage { key: "k".into(), properties: vec![("p", payload.to_owned())], payload: payload.to_owned().into() }
}

pub fn reader(tasks: &Tasks, cluster: &Cluster, topic: &str) -> mpsc::Receiver<TopicEvent> {
    let (heard, hears) = mpsc::channel();
    let work = tail(cluster.clone(), topic.to_owned(), tasks.stopping().clone(), move |h| drop(heard.send(h)));
    tasks.spawn_contained("reader", work);
    hears
}

fn writer(tasks: &Tasks, cluster: &Cluster, topic: &str) -> Writer {
    let (writer, work) = Writer::new(cluster.clone(), topic.to_owned(), Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("writer", work);
    writer
}

/// Collects messages until the reader has caught up and at least `n` have arrived.
pub fn take(hears: &mpsc::Receiver<TopicEvent>, n: usize) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut caught_up = false;
    while entries.len() < n || !caught_up {
        match hears.recv_timeout(Duration::from_secs(60)).expect("too few messages") {
            TopicEvent::Message(entry) => entries.push(entry),
            TopicEvent::CaughtUp => caught_up = true,
            TopicEvent::Skipped => {}
            TopicEvent::Problem(why) => println!("{why}"),
            TopicEvent::Rewound => panic!("the broker has lost nothing"),
        }
    }
    entries
}

pub fn texts(entries: &[Entry]) -> Vec<String> {
    entries.iter().map(|e| String::from_utf8(e.payload.clone().unwrap()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pulsar_topic_readers_see_same_message_order_before_and_after_broker_kill() {
    let broker = Broker::start();
    let (_, cluster) = ready(&broker, "order");
    let topic = names::rollouts_topic("order");
    let tasks = Tasks::new();
    let early = reader(&tasks, &cluster, &topic);
    let (a, b) = (writer(&tasks, &cluster, &topic), writer(&tasks, &cluster, &topic));
    for i in 0..50 {
        let (x, y) = (message(&format!("a{i}")), message(&format!("b{i}")));
        let (x, y) = tokio::join!(a.write(x), b.write(y));
        x.unwrap();
        y.unwrap();
    }
    let first = take(&early, 100);
    assert_eq!(first.len(), 100);
    assert!(first.iter().all(|e| e.key.as_deref() == Some("k") && e.property("p").is_some()));

    broker.kill9();
    broker.restart();
    let begun = Instant::now();
    while a.write(message("after")).await.is_err() {
        assert!(begun.elapsed() < Duration::from_secs(120));
    }
    let found = fetch(&cluster, &topic, first[7].position).await.unwrap().unwrap();
    assert_eq!(found.payload, first[7].payload);
    // A write whose receipt was lost may be stored twice, so read up to the last one.
    let more = take(&early, 1);
    let late = reader(&tasks, &cluster, &topic);
    let all = take(&late, 100 + more.len());
    let seen: Vec<Entry> = first.into_iter().chain(more).collect();
    assert_eq!(texts(&all)[..seen.len()], texts(&seen)[..]);
    assert!(all.windows(2).all(|pair| pair[0].position < pair[1].position));
    assert!(tasks.stop(Duration::from_secs(10)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn pulsar_topic_reader_reports_caught_up_when_all_messages_were_deleted() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "all-deleted");
    let topic = names::rollouts_topic("all-deleted");
    let tasks = Tasks::new();
    let writer = writer(&tasks, &cluster, &topic);
    for i in 0..10 {
        writer.write(message(&format!("a{i}"))).await.unwrap();
    }
    assert_eq!(take(&reader(&tasks, &cluster, &topic), 10).len(), 10);
    // After truncation the broker still reports the last message ID.
    broker.delete_messages("all-deleted/rollouts/config");
    let heard = reader(&tasks, &cluster, &topic);
    let first = heard.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_matches!(first, TopicEvent::CaughtUp);
    writer.write(message("after")).await.unwrap();
    assert_eq!(texts(&take(&reader(&tasks, &cluster, &topic), 1)), ["after"]);
    tasks.stop(Duration::from_secs(5)).await;
}

/// Every gateway may write to the topic of reports.
#[tokio::test(flavor = "multi_thread")]
async fn malformed_message_does_not_block_topic_reader() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "odd");
    let topic = names::Shard::FIRST.reports_topic("odd");
    let tasks = Tasks::new();
    let early = reader(&tasks, &cluster, &topic);
    let mut odd = RawProducer::open(&broker, &topic).await;
    odd.send_miscounted().await;
    for checksum in [Checksum::Missing, Checksum::Wrong, Checksum::Wrong] {
        let metadata = odd.metadata().encode_to_vec();
        odd.send(checksum, &metadata, b"odd").await;
    }
    odd.finish().await;
    writer(&tasks, &cluster, &topic).write(message("after")).await.unwrap();
    for hears in [early, reader(&tasks, &cluster, &topic)] {
        let begun = Instant::now();
        loop {
            assert!(begun.elapsed() < Duration::from_secs(60), "nothing comes behind them");
            match hears.recv_timeout(Duration::from_secs(60)).unwrap() {
                TopicEvent::Message(entry) if entry.payload.as_deref() == Some(&b"after"[..]) => break,
                heard => println!("{heard:?}"),
            }
        }
    }
    tasks.stop(Duration::from_secs(5)).await;
}

/// The broker reports no last message ID if it cannot parse that message, and an ID that it never delivers if the
/// message looks like one of its markers.
#[tokio::test(flavor = "multi_thread")]
async fn pulsar_topic_reader_catches_up_despite_unparsable_last_message() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "ends");
    let topic = names::Shard::FIRST.reports_topic("ends");
    let tasks = Tasks::new();
    let writer = writer(&tasks, &cluster, &topic);
    for (messages, is_marker) in [(1, false), (2, true)] {
        writer.write(message("good")).await.unwrap();
        let mut odd = RawProducer::open(&broker, &topic).await;
        let marker = MessageMetadata { marker_type: Some(10), ..odd.metadata() }.encode_to_vec();
        odd.send(Checksum::Right, if is_marker { &marker[..] } else { &b"\xff\xff"[..] }, b"odd").await;
        odd.finish().await;
        let (hears, begun, mut read) = (reader(&tasks, &cluster, &topic), Instant::now(), 0);
        loop {
            assert!(begun.elapsed() < Duration::from_secs(50), "it is never said to be at its end");
            match hears.recv_timeout(Duration::from_secs(50)).unwrap() {
                TopicEvent::Message(_) => read += 1,
                TopicEvent::CaughtUp => break,
                TopicEvent::Skipped => {}
                TopicEvent::Problem(why) => println!("{why}"),
                TopicEvent::Rewound => panic!("the broker has lost nothing"),
            }
        }
        assert_eq!(read, messages);
    }
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_leader_election_picks_second_candidate_only_after_leader_stops() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "lead");
    let compete = || {
        let (tasks, (held, holds)) = (Tasks::new(), mpsc::channel());
        let lead = LeaderElection::new(cluster.clone(), names::leader_topic("lead"));
        let work = lead.run(tasks.stopping().clone(), move |h| drop(held.send(h)), |why| println!("waits: {why:?}"));
        tasks.spawn_contained("lead", work);
        (tasks, holds)
    };
    let (first, holds) = compete();
    let held = holds.recv_timeout(Duration::from_secs(30)).unwrap();
    let (second, waits) = compete();
    assert!(waits.recv_timeout(Duration::from_secs(5)).is_err(), "two have the lead");
    assert!(held.is_certain() && !held.lost().is_cancelled());
    let begun = Instant::now();
    first.stop(Duration::from_secs(5)).await;
    assert!(held.lost().is_cancelled() && !held.is_certain());
    let next = waits.recv_timeout(Duration::from_secs(30)).unwrap();
    println!("the next one had the lead after {:?}", begun.elapsed());
    // The topic moves: the broker closes the producer.
    broker.unload("lead/rollouts/lead");
    eventually("the lead is lost", Duration::from_secs(30), || next.lost().is_cancelled(), |over| *over).await;
    assert!(waits.recv_timeout(Duration::from_secs(30)).is_ok(), "and asked for again");
    second.stop(Duration::from_secs(5)).await;
}
