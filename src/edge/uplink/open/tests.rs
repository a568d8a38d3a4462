//! Tests topic lookup against fake brokers: redirects, several owners, and a proxy.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pulsar::message::proto::command_lookup_topic_response::LookupType;
use pulsar::message::proto::{
    BaseCommand, CommandConnected, CommandError, CommandLookupTopicResponse, CommandPartitionedTopicMetadataResponse,
    CommandProducerSuccess, ServerError, base_command::Type,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{LaneError, Uplink, lane};
use tidegate_common::net::Failure;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::wire::frame;
use tidegate_storage::outbox::testing;

/// Requests that the brokers received, as "broker: request".
type Log = Arc<Mutex<Vec<String>>>;
/// Handler for a topic lookup; the flag is `authoritative`.
type Lookup = Arc<dyn Fn(&str, bool) -> CommandLookupTopicResponse + Send + Sync>;

struct Fake {
    name: &'static str,
    listener: TcpListener,
}

impl Fake {
    async fn bind(name: &'static str) -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("pulsar://{}", listener.local_addr().unwrap());
        (Self { name, listener }, url)
    }

    /// Accepts connections forever.
    fn run(self, log: Log, lookup: Lookup) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut clients = futures_util::stream::FuturesUnordered::new();
            loop {
                tokio::select! {
                    client = self.listener.accept() => {
                        clients.push(serve(client.unwrap().0, self.name, log.clone(), lookup.clone()));
                    }
                    Some(()) = futures_util::StreamExt::next(&mut clients) => {}
                }
            }
        })
    }
}

async fn serve(mut client: TcpStream, name: &'static str, log: Log, lookup: Lookup) {
    let mut input = BytesMut::new();
    loop {
        while let Some(command) = frame::next_command(&mut input).unwrap() {
            let mut out = BytesMut::new();
            frame::command(&mut out, &answer(&command, name, &log, &lookup));
            client.write_all(&out).await.unwrap();
        }
        if client.read_buf(&mut input).await.unwrap_or(0) == 0 {
            return;
        }
    }
}

fn answer(command: &BaseCommand, name: &str, log: &Log, lookup: &Lookup) -> BaseCommand {
    let note = |what: String| log.lock().push(format!("{name}: {what}"));
    let mut answer = BaseCommand::default();
    if let Some(connect) = &command.connect {
        if let Some(proxied) = &connect.proxy_to_broker_url {
            note(format!("proxy to {proxied}"));
        }
        answer.r#type = Type::Connected as i32;
        answer.connected = Some(CommandConnected { server_version: "fake".into(), ..CommandConnected::default() });
    } else if let Some(asked) = &command.partition_metadata {
        answer.r#type = Type::PartitionedMetadataResponse as i32;
        answer.partition_metadata_response = Some(CommandPartitionedTopicMetadataResponse {
            request_id: asked.request_id,
            partitions: Some(2),
            ..CommandPartitionedTopicMetadataResponse::default()
        });
    } else if let Some(asked) = &command.lookup_topic {
        answer.r#type = Type::LookupResponse as i32;
        let mut found = lookup(&asked.topic, asked.authoritative());
        found.request_id = asked.request_id;
        answer.lookup_topic_response = Some(found);
    } else if let Some(asked) = &command.producer {
        note(format!("producer on {}", asked.topic));
        answer.r#type = Type::ProducerSuccess as i32;
        answer.producer_success = Some(CommandProducerSuccess {
            request_id: asked.request_id,
            producer_name: asked.producer_name.clone().unwrap(),
            last_sequence_id: Some(if asked.topic.ends_with('0') { -1 } else { 9 }),
            ..CommandProducerSuccess::default()
        });
    }
    answer
}

fn found(kind: LookupType, url: &str) -> CommandLookupTopicResponse {
    CommandLookupTopicResponse {
        broker_service_url: Some(url.to_owned()),
        response: Some(kind as i32),
        authoritative: Some(true),
        ..CommandLookupTopicResponse::default()
    }
}

/// Opens the producer of a gateway whose name selects `partition`.
async fn opened(url: &str, partition: u32, brokers: Vec<BoxFuture<'static, ()>>) -> Result<Producer, LinkError> {
    let gateway =
        (0..).map(|n| format!("n{n}")).find(|gateway| Route::default().partition(gateway, 2) == partition).unwrap();
    let (connector, mut route, has_brokers) = (Connector::default(), Route::default(), !brokers.is_empty());
    let to = Destination { connector: &connector, url, topic: "persistent://t/n/l", gateway: &gateway, is_bulk: false };
    tokio::select! {
        outcome = to.open("me", &mut route) => outcome,
        _ = futures_util::future::join_all(brokers), if has_brokers => unreachable!("they run for ever"),
    }
}

fn sorted(log: &Log) -> Vec<String> {
    let mut log = log.lock().clone();
    log.sort();
    log
}

#[tokio::test]
async fn uplink_opens_only_its_partition_at_the_owning_broker() {
    for (partition, owner, last_id) in [(0, "a", None), (1, "b", Some(9))] {
        let log = Log::default();
        let ((a, a_url), (b, b_url)) = (Fake::bind("a").await, Fake::bind("b").await);
        let (to_a, to_b) = (a_url.clone(), b_url.clone());
        let at_a: Lookup = Arc::new(move |topic, authoritative| {
            assert!(!authoritative);
            // Broker a owns partition 0 and redirects to b for the other.
            if topic.ends_with('0') { found(LookupType::Connect, &to_a) } else { found(LookupType::Redirect, &to_b) }
        });
        let at_b: Lookup = Arc::new(move |_, authoritative| {
            assert!(authoritative, "b is asked by the word of a");
            found(LookupType::Connect, &b_url)
        });
        let producer = opened(&a_url, partition, vec![a.run(log.clone(), at_a), b.run(log.clone(), at_b)]).await;
        assert_eq!(producer.unwrap().last_id, last_id, "-1 means none");
        assert_eq!(sorted(&log), [format!("{owner}: producer on persistent://t/n/l-partition-{partition}")]);
    }
}

#[tokio::test]
async fn uplink_names_the_target_broker_to_a_proxy() {
    let log = Log::default();
    let (proxy, url) = Fake::bind("proxy").await;
    let behind: Lookup = Arc::new(|_, _| CommandLookupTopicResponse {
        proxy_through_service_url: Some(true),
        ..found(LookupType::Connect, "pulsar://broker-7.internal:6650")
    });
    opened(&url, 0, vec![proxy.run(log.clone(), behind)]).await.unwrap();
    assert!(sorted(&log).contains(&"proxy: proxy to broker-7.internal:6650".to_owned()), "{log:?}");
}

#[tokio::test]
async fn uplink_reports_unreachable_advertised_address_with_remedy() {
    let ((a, url), (gone, internal)) = (Fake::bind("a").await, Fake::bind("gone").await);
    drop(gone);
    let there = internal.clone();
    let at_a: Lookup = Arc::new(move |_, _| found(LookupType::Connect, &there));
    let error = opened(&url, 0, vec![a.run(Log::default(), at_a)]).await.err().unwrap().to_string();
    assert!(error.contains(internal.trim_start_matches("pulsar://")) && error.contains("advertisedAddress"), "{error}");
    let error = opened(&internal, 0, Vec::new()).await.err().unwrap().to_string();
    assert!(!error.contains("advertisedAddress"), "nobody has advertised this one: {error}");
}

#[tokio::test]
async fn uplink_abandons_circular_lookup_redirects() {
    let (a, url) = Fake::bind("a").await;
    let here = url.clone();
    let around: Lookup = Arc::new(move |_, _| found(LookupType::Redirect, &here));
    let error = opened(&url, 0, vec![a.run(Log::default(), around)]).await.err().unwrap();
    assert_matches!(error, LinkError::Redirects { .. }, "{error}");
}

/// During a broker restart, thousands of gateways send lookups to the remaining brokers.
#[tokio::test]
async fn uplink_waits_between_attempts_at_cluster_that_is_not_ready() {
    let (a, url) = Fake::bind("a").await;
    let (attempted, mut attempts) = tokio::sync::mpsc::unbounded_channel();
    let refused: Lookup = Arc::new(move |_, _| {
        attempted.send(Instant::now()).unwrap();
        let (error, message) = (Some(ServerError::ServiceNotReady as i32), Some("unloading".to_owned()));
        CommandLookupTopicResponse { error, message, ..found(LookupType::Failed, "") }
    });
    let (_dir, mut config) = testing::config(&["telemetry"]);
    config.uplink.pulsar = vec![url];
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    let reader = outbox.reader("telemetry").unwrap();
    let lane = uplink.lane(&config, &reader, outbox.incarnation());
    // The tests beside this one announce changes to the whole process, and each change ends one wait early.
    let mut changes = tidegate_common::net::Changes::default();
    let five_attempts = async {
        let mut times = Vec::new();
        while times.len() < 5 {
            tokio::select! {
                biased;
                () = changes.next() => {
                    times.clear();
                    while attempts.try_recv().is_ok() {}
                    attempts.recv().await.unwrap();
                }
                time = attempts.recv() => times.push(time.unwrap()),
            }
        }
        times[4] - times[0]
    };
    let took = tokio::select! {
        _ = lane::run(lane, reader, CancellationToken::new()) => unreachable!("nobody stops it"),
        () = a.run(Log::default(), refused) => unreachable!("it runs for ever"),
        took = five_attempts => took,
    };
    assert!(took >= 3 * Duration::from_millis(800), "{took:?}");
}

#[test]
fn rejected_producer_error_is_human_readable() {
    let error =
        CommandError { request_id: 1, error: ServerError::ProducerBusy as i32, message: "taken\nat a.b.C".into() };
    let error =
        requests::last_sequence("b:1", "t", BaseCommand { error: Some(error), ..BaseCommand::default() }).unwrap_err();
    assert!(error.to_string().contains("taken (ProducerBusy); another process uses"), "{error}");
    assert_eq!(
        LaneError::from(error).failure(),
        Failure::Unreachable,
        "a dead connection of this gateway is closed soon"
    );
}
