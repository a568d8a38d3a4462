//! Reads the topic of one model pack from Pulsar.
//!
//! The reader has its own connection, so that model data never delays events or control messages. It does not retry:
//! after any error, the caller must reconnect.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{BaseCommand, MessageIdData};
use tokio::time::timeout_at;

use super::entry_locator::EntryId;
use tidegate_common::sys::random;
use tidegate_downlink::link::{MESSAGE_BYTES_MAX, Settings};
use tidegate_pulsar::wire::entry::Limits;
use tidegate_pulsar::wire::requests::{self, NO_ENTRY, Start, unexpected};
use tidegate_pulsar::wire::{Cluster, Connection, Entry, Frame, LinkError};

/// Time to wait until the next message of a model download begins to arrive.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for a message whose bytes keep arriving. One megabyte needs 20 minutes on the poorest link.
const RECEIVING_TIMEOUT: Duration = Duration::from_secs(3600);

/// Limits for decoding a Pulsar entry of model data. An entry holds only one message, because the cloud publishes
/// models without batching.
const LIMITS: Limits = Limits { bytes: MESSAGE_BYTES_MAX, messages: 1, metadata_bytes: MESSAGE_BYTES_MAX };

pub struct TopicMessage {
    pub id: EntryId,
    /// The payload, or `None` if the entry is not a single message within the size limit.
    pub bytes: Option<Bytes>,
}

/// Pulsar reader for the topic that holds one model version's data. The caller grants flow permits one at a time.
pub struct PackReader {
    gateway: String,
    topic: String,
    connection: Connection,
    consumer: Option<u64>,
    /// Number of permits for which no message has arrived yet.
    ahead: u32,
    waiting_since: Instant,
    round_trip: Duration,
}

impl PackReader {
    /// Looks up the topic's broker, trying each configured address in order, and connects to it.
    pub async fn connect(settings: &Settings, topic: &str) -> Result<Self, LinkError> {
        let mut failed = None;
        for address in &settings.addresses {
            let cluster = Cluster { connector: settings.connector.clone(), service: (address.clone(), None) };
            match cluster.connect_to(topic).await {
                Ok(connection) => return Ok(Self::new(connection, &settings.gateway, topic)),
                Err(e) => failed = Some(e),
            }
        }
        Err(failed.unwrap_or_else(|| unexpected("uplink.pulsar")))
    }

    fn new(mut connection: Connection, gateway: &str, topic: &str) -> Self {
        connection.accept_entries(MESSAGE_BYTES_MAX);
        Self {
            gateway: gateway.to_owned(),
            topic: topic.to_owned(),
            connection,
            consumer: None,
            ahead: 0,
            waiting_since: Instant::now(),
            round_trip: Duration::MAX,
        }
    }

    /// Returns the shortest round-trip time measured so far. A single measurement can be far too long on a busy
    /// machine.
    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Starts reading at entry `at`, or at the beginning, and returns the ID of the topic's last message (`None` if it
    /// is empty).
    ///
    /// Messages arrive only after [`PackReader::permit`].
    pub async fn start(&mut self, at: Option<EntryId>) -> Result<Option<EntryId>, LinkError> {
        self.ahead = 0;
        if let Some(before) = self.consumer.take() {
            self.request("closing a reader", |id| requests::close_consumer(before, id)).await?;
        }
        let id = |at: EntryId| MessageIdData { ledger_id: at.ledger, entry_id: at.entry, ..MessageIdData::default() };
        let start = at.map_or(Start::First, |at| Start::At(id(at)));
        let consumer = self.connection.next_id();
        let topic = self.topic.clone();
        let name = format!("model.{}.{:016x}", self.gateway, random::bits());
        let reader = |id| requests::reader(&topic, name, consumer, id, start);
        let answer = self.request("subscribing", reader).await?;
        requests::subscribed(&self.connection.broker, &topic, answer)?;
        self.consumer = Some(consumer);
        let answer = self.request("requesting the last message ID", |id| requests::last_message(consumer, id)).await?;
        let broker = &self.connection.broker;
        let found = requests::parse_last_message(broker, &topic, answer)?.ok_or_else(|| unexpected(broker))?;
        let last = found.last_message_id;
        Ok((last.entry_id != NO_ENTRY).then_some(EntryId { ledger: last.ledger_id, entry: last.entry_id }))
    }

    /// Grants the broker a flow permit for one more message.
    pub fn permit(&mut self) {
        let Some(consumer) = self.consumer else { return };
        self.connection.queue(&requests::flow(consumer, 1));
        if self.ahead == 0 {
            self.waiting_since = Instant::now();
        }
        self.ahead += 1;
    }

    /// Waits for the next message. Cancel safe.
    pub async fn next(&mut self) -> Result<TopicMessage, LinkError> {
        loop {
            let limit = if self.connection.is_receiving() { RECEIVING_TIMEOUT } else { MESSAGE_TIMEOUT };
            let frame = match self.ahead {
                0 => self.connection.next().await?,
                _ => match timeout_at((self.waiting_since + limit).into(), self.connection.next()).await {
                    Ok(frame) => frame?,
                    Err(_) => {
                        let broker = self.connection.broker.clone();
                        let step = "sending a message";
                        return Err(LinkError::Timeout { broker, step, limit });
                    }
                },
            };
            match frame {
                Some(Frame::Entry(entry)) if Some(entry.command.consumer_id) == self.consumer => {
                    self.ahead = self.ahead.saturating_sub(1);
                    self.waiting_since = Instant::now();
                    // The broker may have charged any number of permits for this entry, so return the excess.
                    let others = entry.permits.unwrap_or(1).wrapping_sub(1);
                    for flow in requests::restore_permits(entry.command.consumer_id, others) {
                        self.connection.queue(&flow);
                    }
                    return Ok(unpack_entry(*entry));
                }
                Some(Frame::Command(command)) if command.close_consumer.is_some() => {
                    let broker = self.connection.broker.clone();
                    let topic = self.topic.clone();
                    return Err(LinkError::Closed { broker, what: "consumer", topic });
                }
                // Ignore frames for an earlier reader.
                _ => {}
            }
        }
    }

    async fn request(
        &mut self,
        step: &'static str,
        make: impl FnOnce(u64) -> BaseCommand,
    ) -> Result<BaseCommand, LinkError> {
        let started = Instant::now();
        let answer = self.connection.request(step, make).await?;
        self.round_trip = self.round_trip.min(started.elapsed());
        Ok(answer)
    }
}

fn unpack_entry(Entry { command: to, payload, .. }: Entry) -> TopicMessage {
    let id = EntryId { ledger: to.message_id.ledger_id, entry: to.message_id.entry_id };
    let mut messages = payload.and_then(|payload| payload.messages(&LIMITS)).unwrap_or_default();
    TopicMessage { id, bytes: messages.pop().map(|message| message.data) }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use prost::Message as _;
    use pulsar::message::proto::{CommandMessage, MessageMetadata};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use tidegate_pulsar::wire::frame;

    const CONSUMER: u64 = 7;

    /// Encodes an entry whose metadata claims a batch of `count` messages.
    fn delivered(count: i32) -> BytesMut {
        let id = MessageIdData { ledger_id: 1, entry_id: 0, ..MessageIdData::default() };
        let to = CommandMessage { consumer_id: CONSUMER, message_id: id, ..CommandMessage::default() };
        let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..MessageMetadata::default() };
        let mut out = BytesMut::new();
        frame::entry(&mut out, to, &metadata.encode_to_vec(), b"odd");
        out
    }

    #[tokio::test]
    async fn model_download_does_not_stall_on_bogus_pulsar_batch_size() {
        for count in [1000, i32::MAX, i32::MIN] {
            let (ours, mut broker) = duplex(64 << 10);
            let mut reader = PackReader::new(Connection::from_io(ours), "n", "topic");
            reader.consumer = Some(CONSUMER);
            reader.permit();
            broker.write_all(&delivered(count)).await.unwrap();
            assert!(reader.next().await.unwrap().bytes.is_none());
            reader.permit();
            let (mut permits, mut input) = (0_i32.wrapping_sub(count), BytesMut::new());
            while permits != 1 {
                tokio::select! {
                    read = broker.read_buf(&mut input) => assert!(read.unwrap() > 0),
                    _ = reader.next() => panic!("the broker has sent nothing"),
                }
                while let Some(command) = frame::next_command(&mut input).unwrap() {
                    let flow = command.flow.expect("it is asked for more before anything else");
                    permits = permits.wrapping_add_unsigned(flow.message_permits);
                }
            }
        }
    }
}
