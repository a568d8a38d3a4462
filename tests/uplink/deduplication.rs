//! Demonstrates the Pulsar deduplication trap behind the resume rule: first with a naive producer on a real broker,
//! then with the uplink.

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::eventually;
use crate::support::uplink::{InProcessUplink, config, event};
use bytes::BytesMut;
use pulsar::message::proto::{BaseCommand, CommandConnect, CommandLookupTopic, CommandProducer, base_command::Type};
use tidegate_common::event::record;
use tidegate_config::edge::Compression;
use tidegate_pulsar::wire::frame::{self, Sender};
use tidegate_uplink::SequenceIds;
use tidegate_uplink::wire::{self, OutgoingEvent};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A naive producer that ignores the resume rule.
struct Raw {
    stream: TcpStream,
    input: BytesMut,
    name: String,
    tg_stream: String,
    /// `last_sequence_id` when it was opened.
    last: i64,
    /// Sequence IDs as a gateway makes them. Without them, the IDs are the sequence numbers.
    ids: Option<SequenceIds>,
}

impl Raw {
    async fn open(broker: &Broker, topic: &str, tg_stream: &str, name: &str) -> Self {
        let stream = TcpStream::connect(broker.service_url().trim_start_matches("pulsar://")).await.unwrap();
        let (name, tg_stream) = (name.to_owned(), tg_stream.to_owned());
        let mut raw = Self { stream, input: BytesMut::new(), name, tg_stream, last: -1, ids: None };
        let connect =
            CommandConnect { client_version: "t".into(), protocol_version: Some(19), ..CommandConnect::default() };
        raw.ask(BaseCommand { r#type: Type::Connect as i32, connect: Some(connect), ..BaseCommand::default() }).await;
        let lookup = CommandLookupTopic { topic: topic.into(), request_id: 1, ..CommandLookupTopic::default() };
        raw.ask(BaseCommand { r#type: Type::Lookup as i32, lookup_topic: Some(lookup), ..BaseCommand::default() })
            .await;
        let producer = CommandProducer {
            topic: topic.into(),
            producer_id: 0,
            request_id: 2,
            producer_name: Some(raw.name.clone()),
            user_provided_producer_name: Some(true),
            ..CommandProducer::default()
        };
        let answer = raw
            .ask(BaseCommand { r#type: Type::Producer as i32, producer: Some(producer), ..BaseCommand::default() })
            .await;
        raw.last = answer.producer_success.unwrap_or_else(|| panic!("{:?}", answer.error)).last_sequence_id();
        raw
    }

    async fn ask(&mut self, command: BaseCommand) -> BaseCommand {
        let mut out = BytesMut::new();
        frame::command(&mut out, &command);
        self.stream.write_all(&out).await.unwrap();
        self.next().await
    }

    async fn next(&mut self) -> BaseCommand {
        loop {
            match frame::next_command(&mut self.input).unwrap() {
                Some(command) if command.ping.is_none() => return command,
                Some(_) => {}
                None => assert!(self.stream.read_buf(&mut self.input).await.unwrap() > 0, "the broker hung up"),
            }
        }
    }

    /// Sends events `lowest..=highest` as one batch and returns the receipt's ledger and entry IDs.
    async fn batch(&mut self, lowest: u64, highest: u64) -> (u64, u64) {
        let sender = Sender { producer_id: 0, name: &self.name, publish_time_ms: 1 };
        let mut entries = Vec::new();
        let mut out = BytesMut::new();
        for seq in lowest..=highest {
            let mut stored = Vec::new();
            record::encode(&event(seq, 3, 50), &mut stored);
            let (event, _) = record::decode(&stored).unwrap();
            wire::batch_entry(
                &mut entries,
                &OutgoingEvent { seq, late: false, stream: &self.tg_stream, run_start: None, event },
            );
        }
        let id = |seq| self.ids.as_ref().map_or(seq, |ids| ids.id(seq));
        let range = (id(lowest), id(highest), (highest - lowest + 1) as usize);
        wire::batch(&mut out, &sender, "n/0/0", range, &entries, Compression::None, None);
        self.receipt(out, range.0).await
    }

    async fn receipt(&mut self, out: BytesMut, seq: u64) -> (u64, u64) {
        self.stream.write_all(&out).await.unwrap();
        let answer = self.next().await;
        let receipt = answer.send_receipt.unwrap_or_else(|| panic!("{:?}", answer.send_error));
        assert_eq!(receipt.sequence_id, seq);
        let id = receipt.message_id.unwrap();
        (id.ledger_id, id.entry_id)
    }
}

/// Sets a per-topic message size limit. Unlike the broker-wide limit, it is not announced to clients.
async fn limit_messages(broker: &Broker, topic: &str, bytes: u64) {
    broker.admin("POST", &format!("persistent/{topic}/maxMessageSize"), &bytes.to_string());
    let applied = || broker.admin("GET", &format!("persistent/{topic}/maxMessageSize?applied=true"), "");
    let is_set = |answer: &String| answer.trim() == bytes.to_string();
    eventually("the topic's limit", std::time::Duration::from_secs(30), applied, is_set).await;
}

const DROPPED: (u64, u64) = (u64::MAX, u64::MAX);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn pulsar_acknowledges_but_drops_whole_batch_that_starts_with_duplicates() {
    let broker = Broker::shared();
    broker.create_namespace("trap/telemetry");
    broker.create_partitioned_topic("trap/telemetry/telemetry", 1);
    let partition = "persistent://trap/telemetry/telemetry-partition-0";
    let mut raw = Raw::open(&broker, partition, "n.i.raw", "n.i.raw@c").await;
    assert_eq!(raw.last, -1, "a new producer: the broker knows none");
    assert_ne!(raw.batch(1, 10).await, DROPPED);
    drop(raw);
    // A disruption before the receipt: the naive way is to send again from the first unconfirmed event.
    let mut raw = Raw::open(&broker, partition, "n.i.raw", "n.i.raw@c").await;
    assert_eq!(raw.last, 10);
    assert_eq!(raw.batch(5, 20).await, DROPPED, "the whole batch is dropped, and acknowledged");
    drop(raw);
    let counted = count(&broker.service_url(), "persistent://trap/telemetry/telemetry");
    assert_eq!(counted.highest, 10, "events 11 to 20 are lost with a success: {counted:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn uplink_loses_nothing_when_resent_batch_overlaps_stored_events() {
    let broker = Broker::shared();
    broker.create_namespace("rule/telemetry");
    broker.create_partitioned_topic("rule/telemetry/telemetry", 1);
    let mut config = config(&broker.service_url(), "rule");
    config.uplink.pulsar.clear();
    let mut edge = InProcessUplink::start(config.clone());
    edge.append(20, 3, 50).await;
    // The broker has 1 to 10 from an earlier run that crashed before it moved its cursor.
    let ids = SequenceIds::new(edge.outbox.reader("telemetry").unwrap().runs(), 20);
    let stream = format!("test-gateway.{}.telemetry", ids.runs().current().id);
    let partition = "persistent://rule/telemetry/telemetry-partition-0";
    let mut raw =
        Raw::open(&broker, partition, &stream, &ids.name(edge.outbox.incarnation(), "telemetry", "standalone")).await;
    raw.ids = Some(ids);
    assert_ne!(raw.batch(1, 10).await, DROPPED);
    drop(raw);
    config.uplink.pulsar = vec![broker.service_url()];
    edge.connect(&config);
    eventually("all confirmed", std::time::Duration::from_secs(30), || edge.confirmed(), |c| *c == 20).await;
    assert_eq!((edge.counter("uplink_resumed_events"), edge.counter("uplink_duplicate_events")), (10, 10));
    edge.disconnect().await;
    let counted = count(&broker.service_url(), "persistent://rule/telemetry/telemetry");
    assert_eq!((counted.messages, counted.distinct, counted.missing, counted.highest), (20, 20, 0, 20), "{counted:?}");
}

/// Runs `tidegate outbox dead-letters` for the running edge and returns its output.
fn dead(edge: &InProcessUplink, words: &[&str]) -> String {
    let mut command = std::process::Command::new(binary());
    let out =
        command.args(["outbox", "dead-letters"]).args(words).arg("--data-dir").arg(edge.dir.path()).output().unwrap();
    assert!(out.status.success(), "{words:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Once the broker stores a later message, deduplication prevents resending a rejected one. The size limit is per
/// topic, so clients do not learn it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn event_over_topic_size_limit_is_dead_lettered_preserving_order() {
    const TOPIC: &str = "limit/telemetry/telemetry";
    let (broker, within) = (Broker::shared(), std::time::Duration::from_secs(60));
    broker.create_namespace("limit/telemetry");
    broker.create_partitioned_topic(TOPIC, 2);
    // A misconfigured limit rejects even ordinary events. All of them must wait instead of being dead-lettered.
    limit_messages(&broker, TOPIC, 300).await;
    let mut config = config(&broker.service_url(), "limit");
    config.uplink.compression = Compression::None; // the limit applies to the compressed size, and these payloads compress very well
    let mut edge = InProcessUplink::start(config);
    edge.append(300, 20, 200).await;
    let told = |e: &Option<String>| e.as_deref().is_some_and(|e| e.contains("Exceed maximum message size"));
    eventually("the refusal", within, || edge.link().last_error, told).await;
    let tries = edge.counter("uplink_connects");
    eventually("more tries", within, || edge.counter("uplink_connects"), |n| *n > tries + 3).await;
    let letters = |edge: &InProcessUplink| edge.outbox.status()[0].dead_letters;
    assert_eq!((edge.confirmed(), letters(&edge)), (0, 0));
    // Now full batches are too large, and two events exceed the limit on their own.
    limit_messages(&broker, TOPIC, 20_000).await;
    for size in [30_000, 25_000] {
        edge.append(1, 20, size).await;
        edge.append(300, 20, 200).await;
    }
    eventually("all but two", within, || (edge.confirmed(), edge.link()), |s| s.0 == 902).await;
    assert_eq!(letters(&edge), 2);
    let counted = count(&broker.service_url(), &format!("persistent://{TOPIC}"));
    assert_eq!(
        (counted.messages, counted.distinct, counted.missing, counted.highest),
        (900, 900, 2, 902),
        "{counted:?}"
    );
    assert_eq!((counted.out_of_order, counted.altered), (0, 0), "{counted:?}");

    let (gateway, stopping) = (edge.outbox.clone(), edge.tasks.stopping().clone());
    edge.tasks.spawn_contained("dead letters", async move { gateway.run_dead_letter_retries(stopping).await });
    let list = dead(&edge, &["list"]);
    assert!(list.contains("telemetry/301") && list.contains("telemetry/602"), "{list}");
    let shown: serde_json::Value = serde_json::from_str(&dead(&edge, &["list", "telemetry/301"])).unwrap();
    assert!(shown["reason"].as_str().unwrap().contains("Exceed maximum message size"), "{shown:#}");
    assert_eq!((&shown["event"]["id"], &shown["event"]["data"]["n"]), (&"e-301".into(), &301.into()));
    dead(&edge, &["drop", "telemetry/602"]);
    limit_messages(&broker, TOPIC, 100_000).await;
    dead(&edge, &["retry", "telemetry/301"]);
    eventually("the letter", within, || (edge.confirmed(), letters(&edge)), |s| *s == (903, 0)).await;
    edge.disconnect().await;
    let counted = count(&broker.service_url(), &format!("persistent://{TOPIC}"));
    // The payload of sequence 903 is that of 301.
    assert_eq!((counted.messages, counted.highest, counted.altered), (901, 903, 1), "{counted:?}");
}
