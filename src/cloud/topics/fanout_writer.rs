//! Writes one message each to many topics. Opens, uses and closes producers for hundreds of topics concurrently, over
//! one connection per broker.
//!
//! Each message costs four round trips: lookup, open, send and close. Those of different topics overlap, and an
//! unresponsive topic blocks only itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::Mutex;
use pulsar::message::proto::{BaseCommand, ProducerAccessMode};

use super::channel::{ExchangeError, MultiplexedConnection, RESPONSE_TIMEOUT};
use super::topic::{Cluster, TopicError};
use super::writer::append;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::wire::LinkError;
use tidegate_pulsar::wire::error::refused;
use tidegate_pulsar::wire::frame::Sender;
use tidegate_pulsar::wire::lookup::{BrokerAddress, Lookup};
use tidegate_pulsar::wire::requests::{close_producer, last_sequence, producer};

pub use super::writer::OutgoingMessage;

/// Maximum number of cached broker connections.
const BROKERS_MAX: usize = 1024;

/// Time for which a failed connection attempt is cached, so that all writes to that broker fail fast.
const DOWN_FOR: Duration = Duration::from_secs(1);

/// Error from sending a message. The broker either did not store the message or did not confirm it.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    CannotConnect(TopicError),
    #[error("the connection to {broker} was lost while {step}")]
    ConnectionLost { broker: String, step: &'static str },
    /// The broker has rejected a request for this topic.
    #[error(transparent)]
    Refused(TopicError),
    #[error("{broker}: {step} took longer than {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout { broker: String, step: &'static str },
    #[error("the message has {bytes} bytes, the broker's limit is {max}")]
    TooLarge { bytes: usize, max: usize },
    #[error("the broker closed the inbox topic, which is moving to another broker")]
    TopicMoved,
    #[error("discarded an unsent message to a gateway because the message is out of date")]
    Stale,
}

impl SendError {
    /// Returns whether the connection to the topic's broker has failed. Any other error concerns only one topic.
    pub fn is_connection_failure(&self) -> bool {
        matches!(self, Self::CannotConnect(_) | Self::ConnectionLost { .. })
    }
}

/// Sends messages to many topics. Clones share the broker connections, which run in `tasks`.
#[derive(Clone)]
pub struct FanoutWriter(Arc<Inner>);

struct Inner {
    tasks: Tasks,
    cluster: Cluster,
    clock: Clock,
    /// Producer name that distinguishes this process from others at the broker.
    name: String,
    brokers: Mutex<HashMap<BrokerAddress, Arc<tokio::sync::Mutex<BrokerLink>>>>,
}

#[derive(Default)]
enum BrokerLink {
    #[default]
    New,
    Up(MultiplexedConnection),
    Down(Instant, LinkError),
}

/// A send error, and whether the message may already have reached the broker.
struct SendFailure {
    error: SendError,
    is_written: bool,
}

impl From<SendError> for SendFailure {
    fn from(error: SendError) -> Self {
        Self { error, is_written: false }
    }
}

/// Guard that closes a Pulsar producer if the send is canceled.
///
/// Otherwise the broker would reject the next producer, which has the same name.
struct OpenProducer<'i> {
    inboxes: &'i FanoutWriter,
    channel: &'i MultiplexedConnection,
    /// The producer ID, or `None` once the producer is closed.
    id: Option<u64>,
}

impl Drop for OpenProducer<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inboxes.close(self.channel, id);
        }
    }
}

/// Callback that returns whether a message should still be sent.
type IsDue<'a> = &'a (dyn Fn() -> bool + Sync);

impl FanoutWriter {
    /// Creates a writer that connects on first use.
    pub fn new(tasks: &Tasks, cluster: Cluster, clock: Clock) -> Self {
        let name = format!("cloud.{}", random::hex16());
        Self(Arc::new(Inner { tasks: tasks.clone(), cluster, clock, name, brokers: Mutex::default() }))
    }

    /// Sends a message to `topic`, unless `is_due` returns `false` just before the write.
    ///
    /// Send only one message per topic at a time. If the future is canceled, the message may still have been sent.
    pub async fn send(
        &self,
        topic: &str,
        message: &OutgoingMessage,
        is_due: impl Fn() -> bool + Sync,
    ) -> Result<(), SendError> {
        match self.attempt(topic, message, &is_due).await {
            // The cached connection was dead and nothing was written, so retry once silently.
            Err(SendFailure { error, is_written: false }) if error.is_connection_failure() => {
                self.attempt(topic, message, &is_due).await.map_err(|failed| failed.error)
            }
            done => done.map_err(|failed| failed.error),
        }
    }

    async fn attempt(&self, topic: &str, message: &OutgoingMessage, is_due: IsDue<'_>) -> Result<(), SendFailure> {
        let address = self.find(topic).await?;
        let channel = self.channel(&address).await?;
        let producer_id = channel.next_id();
        let broker = channel.broker.clone();
        let request = |id| producer(topic, producer_id, id, &self.0.name, ProducerAccessMode::Shared);
        let mut opened = OpenProducer { inboxes: self, channel: &channel, id: Some(producer_id) };
        // After a timeout, the broker may still open the producer later.
        let answer = channel.request(request).await.map_err(|error| no_answer(&broker, "opening the inbox", &error))?;
        let last = last_sequence(&broker, topic, answer).map_err(|e| {
            opened.id = None;
            SendError::Refused(e.into())
        })?;
        let sequence = last.map_or(1, |last| last + 1);
        let sent = self.put(&channel, topic, producer_id, sequence, message, is_due).await;
        // Wait for the close, because the next producer on this topic has the same name.
        let _ = channel.request(|id| close_producer(producer_id, id)).await;
        opened.id = None;
        sent
    }

    async fn put(
        &self,
        channel: &MultiplexedConnection,
        topic: &str,
        producer_id: u64,
        sequence: u64,
        message: &OutgoingMessage,
        is_due: IsDue<'_>,
    ) -> Result<(), SendFailure> {
        let bytes = message.payload.len();
        if bytes > channel.message_max {
            return Err(SendError::TooLarge { bytes, max: channel.message_max }.into());
        }
        let sender = Sender { producer_id, name: &self.0.name, publish_time_ms: self.0.clock.unix_ms_or_zero() };
        let mut frames = BytesMut::new();
        append(&mut frames, sender, sequence, topic, message);
        if !is_due() {
            return Err(SendError::Stale.into());
        }
        let answer = channel.message(producer_id, frames).await;
        let answer = answer.map_err(|error| no_answer(&channel.broker, "storing the message", &error));
        let error = match answer {
            Ok(BaseCommand { send_receipt: Some(_), .. }) => return Ok(()),
            Ok(BaseCommand { send_error: Some(error), .. }) => {
                SendError::Refused(refused(&channel.broker, "the message", error.error, error.message).into())
            }
            Ok(_) => SendError::TopicMoved,
            Err(error) => error,
        };
        Err(SendFailure { error, is_written: true })
    }

    /// Looks up the broker that owns `topic`.
    async fn find(&self, topic: &str) -> Result<BrokerAddress, SendError> {
        let mut lookup = Lookup::new(&self.0.cluster.brokers().service, topic);
        loop {
            let channel = self.channel(lookup.next()).await?;
            let answer = channel.request(|id| lookup.request(id)).await;
            let answer = answer.map_err(|error| no_answer(&channel.broker, "looking up the inbox", &error))?;
            if let Some(owner) =
                lookup.handle_response(&channel.broker, answer).map_err(|e| SendError::Refused(e.into()))?
            {
                return Ok(owner);
            }
        }
    }

    /// Returns the connection to a broker, reconnecting if it was lost.
    async fn channel(&self, address: &BrokerAddress) -> Result<MultiplexedConnection, SendError> {
        let link = {
            let mut brokers = self.0.brokers.lock();
            if brokers.len() >= BROKERS_MAX && !brokers.contains_key(address) {
                brokers.clear();
            }
            brokers.entry(address.clone()).or_default().clone()
        };
        // Concurrent callers wait here while the connection is being made.
        let mut link = link.lock().await;
        match &*link {
            BrokerLink::Up(channel) if channel.is_open() => return Ok(channel.clone()),
            BrokerLink::Down(since, error) if since.elapsed() < DOWN_FOR => {
                return Err(SendError::CannotConnect(error.clone().into()));
            }
            _ => {}
        }
        match self.0.cluster.brokers().connect(address).await {
            Ok(connection) => {
                let (channel, work) = MultiplexedConnection::new(connection);
                let stop = self.0.tasks.stopping().clone();
                self.0.tasks.spawn_contained("inboxes", async move {
                    stop.run_until_cancelled(work).await;
                });
                *link = BrokerLink::Up(channel.clone());
                Ok(channel)
            }
            Err(error) => {
                *link = BrokerLink::Down(Instant::now(), error.clone());
                Err(SendError::CannotConnect(error.into()))
            }
        }
    }

    /// Closes a producer in the background.
    fn close(&self, channel: &MultiplexedConnection, producer_id: u64) {
        let channel = channel.clone();
        self.0.tasks.spawn_contained("inbox", async move {
            let _ = channel.request(|id| close_producer(producer_id, id)).await;
        });
    }
}

fn no_answer(broker: &str, step: &'static str, error: &ExchangeError) -> SendError {
    let broker = broker.to_owned();
    match error {
        ExchangeError::Timeout => SendError::Timeout { broker, step },
        ExchangeError::ConnectionLost => SendError::ConnectionLost { broker, step },
    }
}
