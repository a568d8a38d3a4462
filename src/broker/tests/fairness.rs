//! Tests that one client cannot take memory, disk space or a topic from the others.

use pulsar::message::proto::{KeyValue, Schema, command_ack::AckType, schema};

use super::*;
use crate::catalog::Kind;
use crate::frame::{COMMAND_BYTES_MAX, Request};
use crate::roles::RECEIVE_BYTES;
use ProducerAccessMode::{Exclusive, ExclusiveWithFencing, Shared, WaitForExclusive};
use tidegate_config::secret::Secret;

impl Site {
    /// Starts a broker with tokens. The roles "a" and "b" may produce and consume, and "writer" may only produce.
    pub(super) async fn with_roles() -> Self {
        let (mut site, both) = (Self::start().await, r#"["produce","consume"]"#);
        for (role, actions) in [("a", both), ("b", both), ("writer", r#"["produce"]"#)] {
            site.admin("POST", &format!("namespaces/public/default/permissions/{role}"), actions);
        }
        let file = site.config.broker.dir.join("secret");
        std::fs::write(&file, [7; 32]).unwrap();
        site.config.broker.secret_file = Some(file);
        site.restart().await;
        site
    }

    pub(super) async fn login(&self, role: &str) -> Client {
        let token = crate::token(&self.config.broker, role, None, &self.clock).unwrap();
        self.connect_with(Credentials::Token(Secret::new(token))).await
    }

    /// Adds a MiB to the catalog.
    async fn fill_catalog(&self, owner: usize) {
        let row = Kind::Schema.of(&format!("{owner}{}", "x".repeat(1 << 20)));
        self.broker.broker.store.catalog.change(vec![row.set(&"")]);
        self.broker.broker.store.catalog.settle().await.unwrap();
    }
}

impl Client {
    async fn produce(&mut self, topic: &str, mode: ProducerAccessMode) -> Result<(), ServerError> {
        self.ask(|id| requests::producer(topic, 1, id, "p", mode)).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_large_frames_from_one_broker_user_do_not_block_other_users() {
    const FRAME_BYTES: usize = 6 << 20; // 22 of these fill the whole memory
    let (site, mut idle) = (Site::with_roles().await, Vec::new());
    for _ in 0..30 {
        let mut client = site.login("a").await;
        client.0.output().extend_from_slice(&(FRAME_BYTES as u32 - 4).to_be_bytes());
        client.0.flush().await.unwrap();
        idle.push(client);
    }
    let free = || site.broker.broker.receive_memory.available_permits();
    eventually(async || (free() < RECEIVE_BYTES + FRAME_BYTES).then_some(())).await;
    let mut other = site.login("b").await;
    other.produce(TOPIC, Shared).await.unwrap();
    other.send(1, 300_000).await.unwrap();
    assert_eq!(free(), RECEIVE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_denies_exclusive_producer_access_to_client_with_only_produce_permission() {
    let site = Site::with_roles().await;
    let mut writer = site.login("writer").await;
    for mode in [Exclusive, WaitForExclusive, ExclusiveWithFencing] {
        assert_eq!(writer.produce(TOPIC, mode).await, Err(ServerError::AuthorizationError));
    }
    writer.produce(TOPIC, Shared).await.unwrap();
    drop(writer);
    site.login("a").await.produce(TOPIC, ExclusiveWithFencing).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_denies_new_topics_only_to_client_that_used_up_its_metadata_quota() {
    let site = Site::with_roles().await;
    let (mut greedy, mut other) = (site.login("a").await, site.login("b").await);
    greedy.subscribe(true).await;
    for owner in 0..16 {
        site.broker.broker.charge("a", 1 << 20).unwrap();
        site.fill_catalog(owner).await;
    }
    let creations = || {
        let subscription = CommandSubscribe {
            topic: TOPIC.to_owned(),
            subscription: "new".to_owned(),
            consumer_id: 1,
            request_id: 99,
            ..Default::default()
        };
        let [topic, mut schema] = ["new", TOPIC].map(|topic| requests::producer(topic, 1, 99, "p", Shared));
        let text = Schema { r#type: schema::Type::String as i32, ..Default::default() };
        schema.producer.as_mut().unwrap().schema = Some(text);
        vec![requests::subscribe(subscription), topic, schema]
    };
    for (client, refusal) in [(&mut greedy, Some(ServerError::NotAllowedError)), (&mut other, None)] {
        for creation in creations() {
            client.0.queue(&creation);
            assert_eq!(client.command().await.error.map(|error| error.error()), refusal);
        }
    }
    greedy.subscribe(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_omits_out_of_order_acknowledgments_from_nearly_full_metadata_store() {
    let site = Site::start().await;
    let (mut consumer, (mut producer, _)) = (site.consumer().await, site.producer().await.unwrap());
    for owner in 0..24 {
        site.fill_catalog(owner).await;
    }
    for sequence in 1..=3 {
        producer.send(sequence, 10).await.unwrap();
    }
    for (_, id) in [consumer.receive().await, consumer.receive().await, consumer.receive().await].into_iter().step_by(2)
    {
        consumer.0.queue(&requests::ack(0, AckType::Individual, id));
    }
    consumer.ask(|id| requests::close_consumer(0, id)).await.unwrap();
    let broker = &site.broker.broker;
    let saved = broker.store.catalog.get(&Kind::Cursor.item(&broker.topics("")[0].id.to_string(), "s"));
    assert_eq!(saved, Some(crate::cursor::Cursor::at(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_topic_backlog_leaves_disk_space_for_other_topics() {
    let site = Site::start().await;
    site.admin("PUT", "persistent/public/default/lane/partitions", "1");
    site.admin("PUT", "persistent/public/default/lane/subscription/s", "");
    let (mut gateway, mut sequence) = (site.connect().await, 1);
    gateway.produce("lane-partition-0", Shared).await.unwrap();
    while gateway.send(sequence, 20_000).await.is_ok() {
        sequence += 1;
    }
    site.producer().await.unwrap().0.send(1, 20_000).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_rejects_chunk_too_large_for_consumers() {
    let site = Site::start().await;
    let (mut producer, _) = site.producer().await.unwrap();
    let metadata = MessageMetadata { num_chunks_from_msg: Some(2), ..Default::default() };
    let data = vec![0; crate::broker::MESSAGE_BYTES_MAX + 19_000];
    frame::message(producer.0.output(), CommandSend { producer_id: 1, ..Default::default() }, |out| {
        metadata.encode(out).unwrap();
        &data
    });
    assert!(producer.command().await.send_error.unwrap().message.starts_with("Exceed maximum message size"));
}

/// Returns a request for exclusive access that has a little more than `bytes`.
fn large_request(producer_id: u64, bytes: usize) -> BaseCommand {
    let mut request = requests::producer(TOPIC, producer_id, producer_id, "q", WaitForExclusive);
    request.producer.as_mut().unwrap().metadata.push(KeyValue { key: "k".into(), value: "v".repeat(bytes) });
    request
}

#[test]
fn broker_commands_have_a_smaller_size_limit_than_messages() {
    for (bytes, is_accepted) in [(COMMAND_BYTES_MAX - 1000, true), (COMMAND_BYTES_MAX, false)] {
        let command = large_request(1, bytes).encode_to_vec();
        let frame = [&[0; 4][..], &(command.len() as u32).to_be_bytes(), &command].concat();
        assert_eq!(Request::parse(frame.into()).is_ok(), is_accepted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_stops_reading_connection_with_large_pending_requests() {
    let site = Site::start().await;
    let ((first, _), mut second) = (site.producer().await.unwrap(), site.connect().await);
    (1..=2).for_each(|id| second.0.queue(&large_request(id, 600_000)));
    second.0.queue(&requests::close_consumer(0, 3));
    for _ in 0..2 {
        assert!(!second.command().await.producer_success.unwrap().producer_ready());
    }
    drop(first);
    assert!(second.command().await.producer_success.unwrap().producer_ready());
    assert!(second.command().await.success.is_some());
}
