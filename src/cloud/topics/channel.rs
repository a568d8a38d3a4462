//! Multiplexes concurrent requests and messages over one broker connection, and routes each response to its caller.
//!
//! The connection is read continuously. This answers the broker's pings while idle (Pulsar closes a connection after
//! two unanswered ones, `keepAliveIntervalSeconds`) and detects a lost connection before its next use.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use pulsar::message::proto::BaseCommand;
use tokio::sync::{mpsc, oneshot};

use tidegate_pulsar::wire::connection::response_id;
use tidegate_pulsar::wire::{Connection, Frame, frame};

/// Time limit for a broker's response. A broker that must load the topic first needs several seconds.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Capacity of the queue of frames to write. Callers wait when it is full.
const QUEUE_CAPACITY: usize = 64;

/// Size of the write buffer above which no new requests are accepted, in bytes.
const GATHER_BYTES: usize = 256 << 10;

/// Number of pending requests above which abandoned requests are cleaned up.
const WAITING_MAX: usize = 1024;

/// Identifies the request or message that a response belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Request(u64),
    /// A published message, identified by its producer ID. Each producer has at most one message in flight.
    Message(u64),
}

struct PendingRequest {
    key: Key,
    frames: BytesMut,
    reply: oneshot::Sender<BaseCommand>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeError {
    /// The response did not arrive in time, but the connection is still open.
    Timeout,
    ConnectionLost,
}

/// A broker connection for concurrent requests. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct MultiplexedConnection {
    requests: mpsc::Sender<PendingRequest>,
    numbers: Arc<AtomicU64>,
    /// The broker's host and port, for error messages.
    pub broker: Arc<str>,
    /// The broker's maximum message size, in bytes.
    pub message_max: usize,
}

impl MultiplexedConnection {
    /// Wraps a new broker connection. The returned future performs its I/O until the connection fails or all handles
    /// are dropped.
    pub fn new(connection: Connection) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (requests, waiting) = mpsc::channel(QUEUE_CAPACITY);
        let broker = connection.broker.as_str().into();
        let message_max = connection.message_max;
        (Self { requests, numbers: Arc::default(), broker, message_max }, run(connection, waiting))
    }

    /// Returns whether the connection is still open, as far as is known.
    pub fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    /// Returns a new producer or request ID, unique on this connection.
    pub fn next_id(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends the request that `make` builds from a new request ID, and waits for the response.
    pub async fn request(&self, make: impl FnOnce(u64) -> BaseCommand) -> Result<BaseCommand, ExchangeError> {
        let number = self.next_id();
        let mut frames = BytesMut::new();
        frame::command(&mut frames, &make(number));
        self.exchange(Key::Request(number), frames).await
    }

    /// Sends a message frame and waits for a receipt, a send error, or the closing of its producer.
    pub async fn message(&self, producer: u64, frames: BytesMut) -> Result<BaseCommand, ExchangeError> {
        self.exchange(Key::Message(producer), frames).await
    }

    async fn exchange(&self, key: Key, frames: BytesMut) -> Result<BaseCommand, ExchangeError> {
        let (reply, response) = oneshot::channel();
        let answer = async {
            self.requests
                .send(PendingRequest { key, frames, reply })
                .await
                .map_err(|_| ExchangeError::ConnectionLost)?;
            response.await.map_err(|_| ExchangeError::ConnectionLost)
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, answer).await.unwrap_or(Err(ExchangeError::Timeout))
    }
}

async fn run(mut connection: Connection, mut requests: mpsc::Receiver<PendingRequest>) {
    let mut waiting = HashMap::<Key, oneshot::Sender<BaseCommand>>::new();
    let ended = loop {
        let has_capacity = connection.output().len() < GATHER_BYTES;
        tokio::select! {
            biased;
            request = requests.recv(), if has_capacity => {
                let Some(PendingRequest { key, frames, reply }) = request else { return };
                connection.output().extend_from_slice(&frames);
                waiting.insert(key, reply);
                if waiting.len() > WAITING_MAX {
                    waiting.retain(|_, reply| !reply.is_closed());
                }
            }
            frame = connection.next() => match frame {
                Ok(Some(Frame::Command(command))) => dispatch(&mut waiting, *command),
                Ok(_) => {}
                Err(e) => break e,
            },
        }
    };
    // Close before failing the waiters, so that an immediate retry does not get this dead connection.
    requests.close();
    tracing::debug!(reason = %ended, "a broker connection for inbox writes was closed");
}

fn dispatch(waiting: &mut HashMap<Key, oneshot::Sender<BaseCommand>>, command: BaseCommand) {
    let key = if let Some(receipt) = &command.send_receipt {
        Key::Message(receipt.producer_id)
    } else if let Some(error) = &command.send_error {
        Key::Message(error.producer_id)
    } else if let Some(closed) = &command.close_producer {
        Key::Message(closed.producer_id)
    } else if let Some(request) = response_id(&command) {
        Key::Request(request)
    } else {
        return;
    };
    if let Some(reply) = waiting.remove(&key) {
        let _ = reply.send(command);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicBool;
    use std::task::{Context, Wake};

    use super::*;

    /// Records whether the connection still counted as open when its waiter was woken with a failure.
    struct OpenOnWakeProbe(MultiplexedConnection, AtomicBool);

    impl Wake for OpenOnWakeProbe {
        fn wake(self: Arc<Self>) {
            self.1.store(self.0.is_open(), Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn pulsar_connection_is_marked_closed_before_pending_requests_fail() {
        let (ours, theirs) = tokio::io::duplex(1 << 10);
        let (channel, work) = MultiplexedConnection::new(Connection::from_io(ours));
        let probe = Arc::new(OpenOnWakeProbe(channel.clone(), AtomicBool::new(true)));
        let mut asking = pin!(channel.request(|_| BaseCommand::default()));
        assert!(asking.as_mut().poll(&mut Context::from_waker(&probe.clone().into())).is_pending());
        drop(theirs);
        work.await;
        assert!(!probe.1.load(Ordering::Relaxed));
        assert_eq!(asking.await, Err(ExchangeError::ConnectionLost));
    }
}
