//! Copies the events that failed the check of their sender to their lane's dead letter topic.
//!
//! The copy is made in the background and within a budget, so that a forger can neither slow down the lane nor fill the
//! broker. Events that are not copied stay in the lane's topic for as long as it retains them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use pulsar::message::proto::KeyValue;
use tokio::sync::mpsc;

use super::senders::ForgeryReason;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::{Cluster, PipelinedWriter, TopicError};

/// Bytes that a lane may copy per day: about two days of a gateway with one event per second.
const BYTES_PER_DAY: u64 = 64 << 20;

/// Maximum number of entries that wait to be copied.
const QUEUE_MAX: usize = 10_000;

/// Time without an entry after which the connection is closed. Brokers close those that do not answer pings.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Handle to the task that writes one lane's dead letters. Cheap to clone.
#[derive(Clone)]
pub struct DeadLetters {
    queue: mpsc::Sender<Vec<Payload>>,
    budget: Arc<Mutex<TokenBucket>>,
    started: Instant,
}

impl DeadLetters {
    pub fn start(tasks: &Tasks, cluster: Cluster, topic: String, clock: Clock) -> Self {
        let ((queue, mut queued), stopping) = (mpsc::channel(QUEUE_MAX), tasks.stopping().clone());
        let work = async move {
            while let Some(first) = queued.recv().await {
                if let Err(error) = copy(&cluster, &topic, &clock, first, &mut queued).await {
                    tracing::warn!(topic, %error, "cannot write dead letters; they stay only in the lane's topic");
                    tokio::time::sleep(IDLE_MAX).await;
                }
            }
        };
        tasks.spawn_contained("dead letters", async move { _ = stopping.run_until_cancelled(work).await });
        let budget = TokenBucket::with_burst(BYTES_PER_DAY / 86_400, BYTES_PER_DAY, Duration::ZERO);
        Self { queue, budget: Arc::new(Mutex::new(budget)), started: Instant::now() }
    }

    /// Queues the messages of one entry, unless the budget or the queue is used up.
    pub fn add(&self, mut messages: Vec<Payload>, reason: ForgeryReason) {
        let bytes = messages.iter().map(|message| (message.metadata.encoded_len() + message.data.len()) as u64).sum();
        let mut budget = self.budget.lock();
        budget.refill(self.started.elapsed());
        if budget.wait(bytes).is_zero() {
            budget.take(bytes);
            let property = KeyValue { key: names::DEAD_REASON.to_owned(), value: reason.code().to_owned() };
            messages.iter_mut().for_each(|message| message.metadata.properties.push(property.clone()));
            let _ = self.queue.try_send(messages);
        }
    }
}

/// Writes `first`, and then whatever follows without a pause.
async fn copy(
    cluster: &Cluster,
    topic: &str,
    clock: &Clock,
    first: Vec<Payload>,
    queued: &mut mpsc::Receiver<Vec<Payload>>,
) -> Result<(), TopicError> {
    let mut writer = PipelinedWriter::open(cluster, topic).await?;
    let mut next = Some(first);
    while let Some(messages) = next {
        for message in messages {
            writer.copy(clock.unix_ms_or_zero(), &message.metadata, &message.data).await?;
        }
        next = tokio::time::timeout(IDLE_MAX, queued.recv()).await.ok().flatten();
    }
    writer.wait_until_confirmed().await
}
