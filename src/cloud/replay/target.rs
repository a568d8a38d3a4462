//! Writes replayed events to their destination: a counter, a download or another topic.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{KeyValue, ProducerAccessMode};
use tidegate_pulsar::wire::Payload;
use tokio::sync::mpsc;

use super::run::ReplayError;
use crate::topics::{Cluster, PipelinedWriter, TopicError};
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::{murmur, names};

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
            Self::Topic(copier) => copier.copy(message).await?,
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
            Self::Topic(copier) => copier.flush().await,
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
    pub async fn abort(self, why: &str) {
        if let Self::Download { out, .. } = self {
            // Sending fails only if the client is already gone.
            let _ = out.send(Err(io::Error::other(why.to_owned()))).await;
        }
    }
}

/// Copies messages to another topic. Preserves key, properties, event time and payload, and adds a property with the
/// replay ID.
pub struct Copier {
    cluster: Cluster,
    clock: Clock,
    topic: String,
    replay: String,
    /// Partition count of the target topic, looked up on the first write.
    partitions: Option<u32>,
    producers: BTreeMap<u32, (PipelinedWriter, Instant)>,
    /// Whether a producer was ever opened, which proves that the topic exists and is writable.
    has_opened: bool,
    /// Round-robin counter that spreads messages without a key over the partitions.
    round_robin: u32,
}

impl Copier {
    pub fn new(cluster: Cluster, clock: Clock, topic: String, replay: String) -> Self {
        let producers = BTreeMap::new();
        Self { cluster, clock, topic, replay, partitions: None, producers, has_opened: false, round_robin: 0 }
    }

    async fn copy(&mut self, mut message: Payload) -> Result<(), ReplayError> {
        let partitions = match self.partitions {
            Some(partitions) => partitions,
            None => *self.partitions.insert(self.cluster.partitions(&self.topic).await.map_err(ReplayError::Target)?),
        };
        self.round_robin = self.round_robin.wrapping_add(1);
        // All chunks of a message have the same UUID, and must go to the same partition.
        let key = message.metadata.partition_key.as_ref().or(message.metadata.uuid.as_ref());
        let hash = key.map_or(self.round_robin, |key| murmur::java(key.as_bytes()));
        let index = hash.checked_rem(partitions).unwrap_or(0);
        if self.producers.get(&index).is_some_and(|(_, used)| used.elapsed() > IDLE_MAX)
            && let Some((mut old, _)) = self.producers.remove(&index)
        {
            old.wait_until_confirmed().await.map_err(ReplayError::Target)?;
        }
        if !self.producers.contains_key(&index) {
            let topic = if partitions == 0 { self.topic.clone() } else { names::partition(&self.topic, index) };
            let opened = PipelinedWriter::open(&self.cluster, &topic, ProducerAccessMode::Shared).await;
            let producer = opened.map_err(ReplayError::Target)?;
            self.producers.insert(index, (producer, Instant::now()));
            self.has_opened = true;
        }
        let Some((producer, used)) = self.producers.get_mut(&index) else { return Ok(()) };
        *used = Instant::now();
        message.metadata.properties.retain(|property| property.key != names::REPLAY);
        message.metadata.properties.push(KeyValue { key: names::REPLAY.to_owned(), value: self.replay.clone() });
        let now = self.clock.unix_ms_or_zero();
        producer.copy(now, &message.metadata, &message.data).await.map_err(ReplayError::Target)
    }

    async fn flush(&mut self) -> Result<(), ReplayError> {
        for (producer, _) in self.producers.values_mut() {
            producer.wait_until_confirmed().await.map_err(ReplayError::Target)?;
        }
        Ok(())
    }
}
