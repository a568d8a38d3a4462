//! Tests inbox writes against a real and a fake broker: concurrent writes, an unwritable inbox, an unresponsive one,
//! and a long-idle connection.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::StreamExt as _;
use futures_util::stream;
use pulsar::message::Codec;
use pulsar::message::proto::{self, BaseCommand, base_command::Type};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::frame;
use tidegate_topics::{Cluster, FanoutWriter, OutgoingMessage, SendError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::codec::Decoder as _;

use super::topics::{message, reader, ready, take, texts};
use crate::support::broker::{Broker, Options};

/// Concurrent writes, the same number as in the controller.
const WINDOW: usize = 256;

const ALWAYS: fn() -> bool = || true;

async fn send_all(inboxes: &FanoutWriter, messages: Vec<(String, OutgoingMessage)>) -> Vec<Result<(), SendError>> {
    let sent =
        stream::iter(messages).map(|(topic, message)| async move { inboxes.send(&topic, &message, ALWAYS).await });
    sent.buffered(WINDOW).collect().await
}

#[tokio::test(flavor = "multi_thread")]
async fn terminated_inbox_topic_does_not_block_cloud_messages_to_other_gateways() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "many");
    let gateways: usize = 300;
    let tasks = Tasks::new();
    let inboxes = FanoutWriter::new(&tasks, cluster.clone(), Clock::system());
    let messages = |round: usize| {
        let message = move |n| {
            (names::Shard::FIRST.inbox_topic("many", &format!("gateway-{n}")), message(&format!("{round}-{n}")))
        };
        (0..gateways).map(message).collect::<Vec<_>>()
    };
    for round in 0..3 {
        let begun = Instant::now();
        let sent = send_all(&inboxes, messages(round)).await;
        assert!(sent.iter().all(Result::is_ok), "{:?}", sent.iter().find(|s| s.is_err()));
        println!("{gateways} inboxes, round {round}: {:?}", begun.elapsed());
    }
    broker.admin("POST", "persistent/many/control/inbox-gateway-0/terminate", "");
    let begun = Instant::now();
    let sent = send_all(&inboxes, messages(3)).await;
    println!("one of them is terminated: {:?}", begun.elapsed());
    assert_matches!(&sent[0], Err(SendError::Refused(error)) if error.to_string().contains("erminated"),
        "{:?}",
        sent[0]);
    assert!(sent[1..].iter().all(Result::is_ok), "{:?}", sent[1..].iter().find(|s| s.is_err()));

    let not_due = inboxes.send(&names::Shard::FIRST.inbox_topic("many", "gateway-1"), &message("late"), || false).await;
    assert_matches!(not_due, Err(SendError::Stale));
    for n in [1, gateways / 2, gateways - 1] {
        let heard = reader(&tasks, &cluster, &names::Shard::FIRST.inbox_topic("many", &format!("gateway-{n}")));
        let expected: Vec<String> = (0..4).map(|round| format!("{round}-{n}")).collect();
        assert_eq!(texts(&take(&heard, 4)), expected);
    }
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_sends_message_to_gateway_topic_after_idle_period_or_connection_cut() {
    let conf = vec!["keepAliveIntervalSeconds=1".to_owned()];
    let broker = Broker::start_with(Options { conf, proxied: true, ..Options::default() });
    let (_, cluster) = ready(&broker, "quiet");
    let tasks = Tasks::new();
    let inboxes = FanoutWriter::new(&tasks, cluster, Clock::system());
    let topic = names::Shard::FIRST.commands_topic("quiet", "press-7");
    let send = async |text: &str| inboxes.send(&topic, &message(text), ALWAYS).await;
    send("first").await.unwrap();
    // Span several keepalives: the broker closes a connection that does not answer its pings.
    tokio::time::sleep(Duration::from_secs(5)).await;
    send("second").await.unwrap();
    // Cut the connection without notice.
    broker.proxy().cut();
    send("third").await.unwrap();
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_send_to_gateway_topic_does_not_block_the_next_send() {
    let broker = Broker::shared();
    let (_, cluster) = ready(&broker, "left");
    let (tasks, written) = (Tasks::new(), Notify::new());
    let inboxes = FanoutWriter::new(&tasks, cluster, Clock::system());
    let (topic, first, next) =
        (names::Shard::FIRST.commands_topic("left", "press-7"), message("first"), message("next"));
    // Called when the producer is open, right before the message is written.
    let is_due = || {
        written.notify_one();
        true
    };
    tokio::select! {
        biased;
        () = written.notified() => {}
        sent = inboxes.send(&topic, &first, is_due) => panic!("{sent:?}"),
    }
    // The broker closes the producer once it has stored the first message.
    let send = async || inboxes.send(&topic, &next, ALWAYS).await;
    let begun = Instant::now();
    while let Err(why) = send().await {
        assert!(begun.elapsed() < Duration::from_secs(20), "{why}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tasks.stop(Duration::from_secs(5)).await;
}

/// A topic for which the fake broker never answers the producer request.
const MUTE: &str = "persistent://false/control/inbox-mute";

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_inbox_does_not_block_other_inboxes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("pulsar://{}", listener.local_addr().unwrap());
    let (tasks, stored) = (Tasks::new(), Arc::new(AtomicUsize::new(0)));
    let (of, at, counts) = (tasks.clone(), url.clone(), stored.clone());
    tasks.spawn_contained("false broker", async move {
        while let Ok((stream, _)) = listener.accept().await {
            of.spawn_contained("false connection", serve(stream, at.clone(), counts.clone()));
        }
    });
    let pulsar = tidegate_cloud_config::Pulsar { service: url, ..CloudConfig::default().pulsar };
    let inboxes = FanoutWriter::new(&tasks, Cluster::of(&pulsar).unwrap(), Clock::system());
    let (told, tells) = mpsc::channel();
    let mute = inboxes.clone();
    tasks.spawn_contained("mute", async move {
        let _ = told.send(mute.send(MUTE, &message("x"), ALWAYS).await);
    });
    let others = (0..2_000).map(|n| (names::Shard::FIRST.inbox_topic("false", &format!("gateway-{n}")), message("x")));
    let begun = Instant::now();
    let sent = send_all(&inboxes, others.collect()).await;
    println!("2000 others: {:?}", begun.elapsed());
    assert!(sent.iter().all(Result::is_ok), "{:?}", sent.iter().find(|s| s.is_err()));
    assert_eq!(stored.load(Ordering::Relaxed), 2_000);
    let outcome = tokio::task::spawn_blocking(move || tells.recv_timeout(Duration::from_secs(90))).await.unwrap();
    assert_matches!(&outcome, Ok(Err(error @ SendError::Timeout { .. })) if error.to_string().contains("30 s"));
    tasks.stopping().cancel();
}

/// Runs a fake broker that accepts every request except those for [`MUTE`].
async fn serve(mut stream: TcpStream, url: String, stored: Arc<AtomicUsize>) {
    let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
    while stream.read_buf(&mut input).await.is_ok_and(|n| n > 0) {
        while let Some(asked) = Codec.decode(&mut input).unwrap() {
            let Some(answer) = answer(asked.command, &url, &stored) else { continue };
            frame::command(&mut output, &answer);
        }
        stream.write_all(&output.split()).await.unwrap();
    }
}

fn answer(asked: BaseCommand, url: &str, stored: &AtomicUsize) -> Option<BaseCommand> {
    let mut answer = BaseCommand::default();
    if asked.connect.is_some() {
        answer.r#type = Type::Connected as i32;
        answer.connected = Some(proto::CommandConnected::default());
    } else if let Some(lookup) = asked.lookup_topic {
        answer.r#type = Type::LookupResponse as i32;
        answer.lookup_topic_response = Some(proto::CommandLookupTopicResponse {
            broker_service_url: Some(url.to_owned()),
            response: Some(proto::command_lookup_topic_response::LookupType::Connect as i32),
            request_id: lookup.request_id,
            ..Default::default()
        });
    } else if let Some(producer) = asked.producer.filter(|producer| producer.topic != MUTE) {
        answer.r#type = Type::ProducerSuccess as i32;
        let (request_id, producer_name) = (producer.request_id, producer.producer_name.unwrap());
        answer.producer_success =
            Some(proto::CommandProducerSuccess { request_id, producer_name, ..Default::default() });
    } else if let Some(send) = asked.send {
        stored.fetch_add(1, Ordering::Relaxed);
        answer.r#type = Type::SendReceipt as i32;
        let (producer_id, sequence_id) = (send.producer_id, send.sequence_id);
        answer.send_receipt = Some(proto::CommandSendReceipt { producer_id, sequence_id, ..Default::default() });
    } else if let Some(close) = asked.close_producer {
        answer.r#type = Type::Success as i32;
        answer.success = Some(proto::CommandSuccess { request_id: close.request_id, schema: None });
    } else if asked.ping.is_some() {
        answer.r#type = Type::Pong as i32;
        answer.pong = Some(proto::CommandPong {});
    } else {
        return None;
    }
    Some(answer)
}
