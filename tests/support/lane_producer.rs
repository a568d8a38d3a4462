//! Writes events to a lane's topic as a gateway does. The test chooses the sequence numbers, including duplicates.

use std::collections::BTreeMap;

use pulsar::producer::Message;
use pulsar::{Producer, ProducerOptions, Pulsar, TokioExecutor};

use super::broker::Broker;

/// Partition count of every test topic.
pub const PARTITIONS: u32 = 4;

/// Maximum number of messages per batch, and thus per entry.
pub const BATCH: u64 = 37;

/// Batching producers for a lane's partitions, which set the same properties as a gateway.
pub struct LaneProducer {
    producers: BTreeMap<u32, Producer<TokioExecutor>>,
    client: Pulsar<TokioExecutor>,
    topic: String,
}

impl LaneProducer {
    pub async fn connect(broker: &Broker, tenant: &str, lane: &str) -> Self {
        let client = Pulsar::builder(broker.service_url(), TokioExecutor).build().await.unwrap();
        let topic = format!("persistent://{tenant}/telemetry/{lane}");
        Self { producers: BTreeMap::new(), client, topic }
    }

    /// Sends event `seq` of `stream` to partition `seq % 4`, in a batch.
    pub async fn send(&mut self, stream: &str, seq: u64) {
        let text = "x".repeat(seq as usize % 200);
        self.send_data(stream, seq, &format!("{{\n \"n\": {seq}.0,\n \"text\": \"{text}\"\n}}")).await;
    }

    /// Sends an event with the given JSON data.
    pub async fn send_data(&mut self, stream: &str, seq: u64, data: &str) {
        let properties = [
            ("tg_stream", stream),
            ("tg_seq", &seq.to_string()),
            ("ce_id", &format!("{stream}-{seq}")),
            ("ce_source", "urn:test"),
            ("ce_type", "reading"),
            ("ce_subject", "dev-1"),
            ("ce_specversion", "1.0"),
            ("ce_time", "2026-01-31T12:00:00Z"),
            ("content-type", "application/json"),
        ];
        let properties = properties.map(|(k, v)| (k.to_owned(), v.to_owned())).into_iter().collect();
        self.message(
            u32::try_from(seq % u64::from(PARTITIONS)).unwrap(),
            Message { payload: data.into(), properties, ..Message::default() },
        )
        .await;
    }

    pub async fn message(&mut self, partition: u32, message: Message) {
        if !self.producers.contains_key(&partition) {
            let options = ProducerOptions { batch_size: Some(BATCH as u32), ..ProducerOptions::default() };
            let topic = format!("{}-partition-{partition}", self.topic);
            let producer = self.client.producer().with_topic(topic).with_options(options).build().await.unwrap();
            self.producers.insert(partition, producer);
        }
        let producer = self.producers.get_mut(&partition).unwrap();
        // Receipts are not awaited individually; flush() sends what remains.
        drop(producer.send_non_blocking(message).await.unwrap());
    }

    pub async fn flush(&mut self) {
        for producer in self.producers.values_mut() {
            producer.send_batch().await.unwrap();
        }
    }
}
