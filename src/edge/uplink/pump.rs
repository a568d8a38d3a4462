//! Performs the socket I/O of a lane's connection: writes the lane's frames and forwards the broker's messages.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf as _, Bytes, BytesMut};
use pulsar::message::proto::BaseCommand;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::mpsc;

use tidegate_pulsar::wire::connection::{Io, response_id};
use tidegate_pulsar::wire::frame::Frames;
use tidegate_pulsar::wire::{Connection, Frame, LinkError};

/// Maximum number of broker messages queued for the lane. Reading pauses when the queue is full.
pub const BROKER_MESSAGES_MAX: usize = 1024;

/// A message that the broker sends to a producer connection.
pub enum BrokerMessage {
    /// A send receipt: the batch is stored, or was already stored.
    Receipt {
        /// Lowest sequence ID of the batch.
        id: u64,
        /// Whether the broker dropped the batch as a duplicate.
        duplicate: bool,
    },
    /// A send error: the broker rejected a batch.
    Rejected {
        /// A sequence ID of the rejected batch.
        id: u64,
        /// Pulsar's `ServerError` code.
        code: i32,
        message: String,
    },
    /// The broker closed the producer.
    Closed,
    Ping,
    Pong,
    /// An authentication challenge: the broker requests the token again.
    Challenge,
    /// The response to a request, with its request ID.
    Reply(u64, Box<BaseCommand>),
}

/// A lane's handle for writing to one broker connection.
pub struct Pipe {
    /// Frames to write. The channel can be unbounded because every frame already counts against the lane's window.
    pub frames: mpsc::UnboundedSender<Bytes>,
    /// Total bytes written to the socket.
    pub written: Arc<AtomicU64>,
}

/// Splits a connection into a [`Pipe`] and a driver future. The driver must be polled, and completes when the
/// connection ends.
pub fn start(
    connection: Connection,
    messages: mpsc::Sender<BrokerMessage>,
) -> (Pipe, impl Future<Output = LinkError> + Send) {
    let (frames, queue) = mpsc::unbounded_channel();
    let written = Arc::new(AtomicU64::new(0));
    let pipe = Pipe { frames, written: written.clone() };
    let (io, input, broker) = connection.into_parts();
    let (reader, writer) = tokio::io::split(io);
    let work = async move {
        tokio::select! {
            error = read(reader, input, &broker, messages) => error,
            error = write(writer, queue, &written) => LinkError::from_io(&broker, &error),
        }
    };
    (pipe, work)
}

async fn write(
    mut io: WriteHalf<Box<dyn Io>>,
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    written: &AtomicU64,
) -> io::Error {
    while let Some(mut frames) = queue.recv().await {
        while frames.has_remaining() {
            match io.write_buf(&mut frames).await {
                Ok(0) => return io::Error::other("the socket accepts no more data"),
                Ok(n) => written.fetch_add(n as u64, Ordering::Relaxed),
                Err(e) => return e,
            };
        }
        // TLS buffers records and needs a flush. For plain TCP, this is a no-op.
        if queue.is_empty()
            && let Err(e) = io.flush().await
        {
            return e;
        }
    }
    io::Error::other("closed by the gateway")
}

async fn read(
    mut io: ReadHalf<Box<dyn Io>>,
    mut input: BytesMut,
    broker: &str,
    messages: mpsc::Sender<BrokerMessage>,
) -> LinkError {
    let mut frames = Frames::default();
    loop {
        loop {
            let answer = match frames.next(&mut input) {
                Ok(Some(Frame::Command(command))) => parse_command(*command),
                // After a migration notice, the broker closes the producer. It repeats the notice for the next one.
                Ok(Some(Frame::Entry(_) | Frame::Migrated(_))) => None,
                Ok(None) => break,
                Err(e) => return LinkError::protocol(broker, e),
            };
            if let Some(answer) = answer
                && messages.send(answer).await.is_err()
            {
                return LinkError::from_io(broker, &io::Error::other("closed by the gateway"));
            }
        }
        match io.read_buf(&mut input).await {
            Ok(0) => return LinkError::closed_by_peer(broker),
            Ok(_) => {}
            Err(e) => return LinkError::from_io(broker, &e),
        }
    }
}

fn parse_command(command: BaseCommand) -> Option<BrokerMessage> {
    if let Some(receipt) = command.send_receipt {
        // Pulsar marks a duplicate with the message ID (-1, -1), which reads as `u64::MAX` here.
        let duplicate = receipt.message_id.is_some_and(|id| id.ledger_id == u64::MAX && id.entry_id == u64::MAX);
        return Some(BrokerMessage::Receipt { id: receipt.sequence_id, duplicate });
    }
    if let Some(e) = command.send_error {
        return Some(BrokerMessage::Rejected { id: e.sequence_id, code: e.error, message: e.message });
    }
    if command.close_producer.is_some() {
        return Some(BrokerMessage::Closed);
    }
    if command.ping.is_some() {
        return Some(BrokerMessage::Ping);
    }
    if command.pong.is_some() {
        return Some(BrokerMessage::Pong);
    }
    if command.auth_challenge.is_some() {
        return Some(BrokerMessage::Challenge);
    }
    let request = response_id(&command)?;
    Some(BrokerMessage::Reply(request, Box::new(command)))
}
