//! Writes replayed events to their destination: a counter, a download or another topic.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{KeyValue, MessageMetadata};
use tidegate_pulsar::wire::Payload;
use tokio::sync::mpsc;

use super::run::ReplayError;
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::{murmur, names};
use tidegate_topics::{Cluster, PipelinedWriter, TopicError};

/// Size in bytes at which buffered lines are sent to the client as one chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// Maximum number of download chunks queued for the client. A full queue blocks the replay.
pub const CHUNKS_MAX: usize = 4;

/// Idle time after which a producer connection is replaced, because brokers close connections that do not answer their
/// pings.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// Sender for the chunks of a download. Sending an error aborts the response.
pub type DownloadSender = mpsc::Sender<Result<Bytes, io::Error>>;

pub enum Sink {
    /// Discards the events, for replays that only count.
    Discard,
    /// Streams NDJSON lines to the client that requested the replay.
    Download {
        lines: Vec<u8>,
        out: DownloadSender,
    },
    Topic(Box<Copier>),
}

impl Sink {
    /// Writes one event, given both as a newline-terminated `line` and as the original `message`.
    pub async fn write(&mut self, line: &[u8], message: Payload) -> Result<(), ReplayError> {
        match self {
            Self::Discard => {}
            Self::Download { lines, .. } => {
                lines.extend_from_slice(line);
                if lines.len() >= CHUNK_BYTES {
                    self.flush().await?;
                }
            }
            Self::Topic(copier) => copier.copy(message).await.map_err(ReplayError::Target)?,
        }
        Ok(())
    }

    /// Waits until all events written so far have reached the target.
    pub async fn flush(&mut self) -> Result<(), ReplayError> {
        match self {
            Self::Discard => Ok(()),
            Self::Download { lines, .. } if lines.is_empty() => Ok(()),
            Self::Download { lines, out } => {
                out.send(Ok(std::mem::take(lines).into())).await.map_err(|_| ReplayError::ClientClosed)
            }
            Self::Topic(copier) => copier.flush().await.map_err(ReplayError::Target),
        }
    }

    /// Returns whether a failed write should be retried. It is not retried if the destination topic was never opened,
    /// because the topic name is then probably wrong.
    pub fn is_retryable(&self, failure: &TopicError) -> bool {
        matches!(self, Self::Topic(copier) if copier.has_opened) && !failure.is_forbidden()
    }

    /// Drops the producers so that the next write reconnects. Unflushed events may or may not have been stored.
    pub fn reopen(&mut self) {
        if let Self::Topic(copier) = self {
            copier.producers.clear();
        }
    }

    /// Aborts a download with an error, so that the client cannot mistake it for a complete one.
    pub async fn abort(self, reason: &str) {
        if let Self::Download { out, .. } = self {
            // Sending fails only if the client is already gone.
            let _ = out.send(Err(io::Error::other(reason.to_owned()))).await;
        }
    }
}

/// Copies messages to another topic. Preserves key, properties, event time and payload, and adds a property with the
/// replay ID.
pub struct Copier {
    cluster: Cluster,
    clock: Clock,
    topic: String,
    replay_id: String,
    /// Partition count of the target topic, looked up on the first write.
    partitions: Option<u32>,
    /// By the index of the partition.
    producers: BTreeMap<u32, Producer>,
    /// Whether a producer was ever opened, which proves that the topic exists and is writable.
    has_opened: bool,
    /// Round-robin counter that spreads messages without a key over the partitions.
    round_robin: u32,
}

struct Producer {
    writer: PipelinedWriter,
    used_at: Instant,
}

impl Copier {
    pub fn new(cluster: Cluster, clock: Clock, topic: String, replay_id: String) -> Self {
        let producers = BTreeMap::new();
        Self { cluster, clock, topic, replay_id, partitions: None, producers, has_opened: false, round_robin: 0 }
    }

    async fn copy(&mut self, mut message: Payload) -> Result<(), TopicError> {
        let partitions = self.partition_count().await?;
        let index = self.choose_partition(&message.metadata, partitions);
        let mut writer = self.take_writer(index, partitions).await?;

        let properties = &mut message.metadata.properties;
        properties.retain(|property| property.key != names::REPLAY);
        properties.push(KeyValue { key: names::REPLAY.to_owned(), value: self.replay_id.clone() });
        let used_at = Instant::now();
        writer.copy(self.clock.unix_ms_or_zero(), &message.metadata, &message.data).await?;
        self.producers.insert(index, Producer { writer, used_at });
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), TopicError> {
        for producer in self.producers.values_mut() {
            producer.writer.wait_until_confirmed().await?;
        }
        Ok(())
    }

    /// Returns 0 if the topic is not partitioned.
    async fn partition_count(&mut self) -> Result<u32, TopicError> {
        if let Some(partitions) = self.partitions {
            return Ok(partitions);
        }
        let partitions = self.cluster.partitions(&self.topic).await?;
        self.partitions = Some(partitions);
        Ok(partitions)
    }

    fn choose_partition(&mut self, metadata: &MessageMetadata, partitions: u32) -> u32 {
        self.round_robin = self.round_robin.wrapping_add(1);
        // All chunks of a message have the same UUID, and must go to the same partition.
        let key = metadata.partition_key.as_ref().or(metadata.uuid.as_ref());
        let hash = key.map_or(self.round_robin, |key| murmur::java(key.as_bytes()));
        hash.checked_rem(partitions).unwrap_or(0)
    }

    /// Takes the writer of a partition out of `producers`. Opens a new one if there is none, or it was idle too long.
    async fn take_writer(&mut self, index: u32, partitions: u32) -> Result<PipelinedWriter, TopicError> {
        if let Some(Producer { mut writer, used_at }) = self.producers.remove(&index) {
            if used_at.elapsed() <= IDLE_MAX {
                return Ok(writer);
            }
            writer.wait_until_confirmed().await?;
        }
        let topic = if partitions == 0 { self.topic.clone() } else { names::partition(&self.topic, index) };
        let writer = PipelinedWriter::open(&self.cluster, &topic).await?;
        self.has_opened = true;
        Ok(writer)
    }
}
