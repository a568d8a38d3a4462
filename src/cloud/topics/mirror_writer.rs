//! Writes whole entries to one topic, each under the producer name and sequence IDs in its metadata.

use std::collections::HashMap;
use std::time::Duration;

use prost::Message as _;
use pulsar::message::proto::{CommandSend, ProducerAccessMode};

use super::topic::{Cluster, TopicError};
use super::writer::receipt;
use tidegate_pulsar::wire::{Connection, Payload, frame, requests};

/// Maximum number of entries in flight. Pulsar stops reading from a connection at 1,000.
const WINDOW: usize = 128;

/// Time limit for the broker's next send receipt.
const RECEIPT_MAX: Duration = Duration::from_secs(30);

/// A set of producers on one topic. They share a connection, so the broker stores their entries in the order written.
pub struct MirrorWriter {
    connection: Connection,
    topic: String,
    /// The ID of each open producer. The caller limits the number of names.
    producers: HashMap<String, u64>,
    in_flight: usize,
}

impl MirrorWriter {
    pub async fn open(cluster: &Cluster, topic: &str) -> Result<Self, TopicError> {
        let connection = Box::pin(cluster.connect_to(topic)).await?;
        Ok(Self { connection, topic: topic.to_owned(), producers: HashMap::new(), in_flight: 0 })
    }

    /// Returns the broker's maximum message size, in bytes.
    pub fn message_max(&self) -> usize {
        self.connection.message_max
    }

    /// Sends an entry, waiting first if the window is full. Discard the writer after an error or a cancellation.
    pub async fn write(&mut self, Payload { metadata, data }: &Payload) -> Result<(), TopicError> {
        let send = CommandSend {
            producer_id: self.producer(&metadata.producer_name).await?,
            sequence_id: metadata.sequence_id,
            highest_sequence_id: metadata.highest_sequence_id,
            num_messages: metadata.num_messages_in_batch.or(Some(1)),
            ..CommandSend::default()
        };
        self.wait_until_in_flight(WINDOW - 1).await?;
        frame::message(self.connection.output(), send, |out| {
            // Encoding cannot fail, because `BytesMut` grows as needed.
            let _ = metadata.encode(out);
            data
        });
        self.in_flight += 1;
        Ok(self.connection.flush().await?)
    }

    /// Waits until all entries are confirmed, and releases the producer names.
    pub async fn close(mut self) -> Result<(), TopicError> {
        self.wait_until_in_flight(0).await?;
        for producer in self.producers.into_values() {
            self.connection.request("closing the producer", |id| requests::close_producer(producer, id)).await?;
        }
        Ok(())
    }

    async fn producer(&mut self, name: &str) -> Result<u64, TopicError> {
        if let Some(producer) = self.producers.get(name) {
            return Ok(*producer);
        }
        // Wait for all receipts first, because a request discards any that arrive before its response.
        self.wait_until_in_flight(0).await?;
        let producer = self.connection.next_id();
        let open = |id| requests::producer(&self.topic, producer, id, name, ProducerAccessMode::Shared);
        let opened = self.connection.request("opening the producer", open).await?;
        requests::last_sequence(&self.connection.broker, &self.topic, opened)?;
        self.producers.insert(name.to_owned(), producer);
        Ok(producer)
    }

    async fn wait_until_in_flight(&mut self, at_most: usize) -> Result<(), TopicError> {
        while self.in_flight > at_most {
            receipt(&mut self.connection, &self.topic, None, RECEIPT_MAX).await?;
            self.in_flight -= 1;
        }
        Ok(())
    }
}
