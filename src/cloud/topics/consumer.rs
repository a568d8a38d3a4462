//! Implements a Pulsar consumer that yields raw entries, regardless of their producer or encoding.

use std::sync::Arc;

use prost::Message as _;
use pulsar::message::proto::{BaseCommand, CommandSubscribe, MessageIdData};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::entry_id::EntryId;
use super::permits::Permits;
use super::reader::{CONSUMER, acknowledgment, start_subscription};
use super::topic::{self, Cluster, RawEntry, TopicError};
use tidegate_pulsar::wire::connection::PING_AFTER;
use tidegate_pulsar::wire::{Connection, Frame, LinkError, Payload, requests};

/// Memory limit for the entries that one consumer buffers, in KiB. The entry being processed is not counted.
///
/// Pulsar's flow permits do not bound memory, because the producer declares how many messages an entry counts as. Each
/// partition has its own limit, and the service has 2 GiB (`deploy/systemd`).
const WAITING_KIB_MAX: usize = 16 << 10;

/// Estimated memory overhead of each property or key in decoded message metadata, in bytes.
///
/// An empty property takes only two bytes on the wire, but far more in memory.
const REPEATED_BYTES: usize = 96;

/// Read buffer size in bytes, large enough for many small entries per system call.
const READ_BYTES: usize = 64 << 10;

/// Capacity of the queue of outgoing commands, such as acknowledgments.
const COMMAND_QUEUE_CAPACITY: usize = 64;

struct BufferedEntry {
    entry: RawEntry,
    /// Number of flow permits that the broker deducted for delivering this entry.
    counted: i32,
    /// Memory reservation, released when the consumer takes the entry.
    _reservation: Option<OwnedSemaphorePermit>,
}

/// Receives the raw entries of one topic. Its [`ConsumerDriver`] must be running.
pub struct Consumer {
    waiting: mpsc::UnboundedReceiver<BufferedEntry>,
    commands: mpsc::Sender<BaseCommand>,
    permits: Permits,
    /// Request ID reserved for closing the consumer.
    closing: u64,
    /// Whether the broker serves this consumer, of all those of a Failover subscription.
    pub is_active: watch::Receiver<bool>,
}

/// Performs the I/O of a [`Consumer`], and keeps the connection alive while the consumer is busy.
pub struct ConsumerDriver {
    connection: Connection,
    topic: String,
    entries: mpsc::UnboundedSender<BufferedEntry>,
    memory: Arc<Semaphore>,
    commands: mpsc::Receiver<BaseCommand>,
    is_active: watch::Sender<bool>,
}

impl Consumer {
    /// Subscribes to `topic`, with a prefetch of about `permits` messages.
    pub async fn open(
        cluster: &Cluster,
        topic: &str,
        subscribe: CommandSubscribe,
        permits: u32,
    ) -> Result<(Self, ConsumerDriver), TopicError> {
        let mut connection = Box::pin(cluster.connect_to(topic)).await?;
        start_subscription(&mut connection, topic, subscribe).await?;
        Ok(Self::from_connection(connection, topic, permits))
    }

    /// Builds a consumer on a connection that has already subscribed.
    fn from_connection(mut connection: Connection, topic: &str, permits: u32) -> (Self, ConsumerDriver) {
        connection.set_read_size(READ_BYTES);
        let closing = connection.next_id();
        let (entries, waiting) = mpsc::unbounded_channel();
        let (commands, queued_commands) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let memory = Arc::new(Semaphore::new(WAITING_KIB_MAX));
        let (sender, is_active) = watch::channel(false);
        let topic = topic.to_owned();
        let driver =
            ConsumerDriver { connection, topic, entries, memory, commands: queued_commands, is_active: sender };
        (Self { waiting, commands, permits: Permits::new(permits), closing, is_active }, driver)
    }

    /// Returns the next entry, or `None` if the connection has closed. Cancel safe.
    pub async fn next(&mut self) -> Option<RawEntry> {
        self.grant_permits();
        let waiting = self.waiting.recv().await?;
        self.permits.used(waiting.counted);
        Some(waiting.entry)
    }

    /// Returns the next entry if one is already buffered.
    pub fn try_next(&mut self) -> Option<RawEntry> {
        self.grant_permits();
        let waiting = self.waiting.try_recv().ok()?;
        self.permits.used(waiting.counted);
        Some(waiting.entry)
    }

    /// Sends flow permits to the broker. If the command queue is full, the remaining permits are sent on the next call.
    fn grant_permits(&mut self) {
        while let Ok(slot) = self.commands.try_reserve() {
            let Some(more) = self.permits.more() else { return };
            slot.send(more);
        }
    }

    /// Acknowledges the entry at `position` and all earlier entries.
    pub async fn acknowledge(&mut self, position: EntryId) {
        self.send_command(acknowledgment(position)).await;
    }

    /// Asks the broker to redeliver all unacknowledged entries. The request is ignored while an entry is being
    /// received.
    ///
    /// A Failover subscription cannot redeliver single messages, so the message ID in the request does not matter.
    pub async fn redeliver(&mut self) {
        self.send_command(requests::redeliver(CONSUMER, vec![MessageIdData::default()])).await;
    }

    /// Closes the consumer after all queued commands have reached the broker. This also ends the [`ConsumerDriver`].
    pub async fn close(&mut self) {
        self.send_command(requests::close_consumer(CONSUMER, self.closing)).await;
        while self.waiting.recv().await.is_some() {}
    }

    async fn send_command(&mut self, command: BaseCommand) {
        // If the connection has closed, the driver returns the error.
        let _ = self.commands.send(command).await;
    }
}

impl ConsumerDriver {
    /// Drives the connection until it ends. Returns `Ok` if the consumer was closed or dropped.
    pub async fn run(mut self) -> Result<(), TopicError> {
        loop {
            if *self.is_active.borrow() != self.connection.is_active_consumer {
                self.is_active.send_replace(self.connection.is_active_consumer);
            }
            let frame = tokio::select! {
                command = self.commands.recv() => {
                    let Some(command) = command else { return Ok(()) };
                    // Skip redelivery requests during a slow entry, or the broker would send that entry again for each
                    // request.
                    if command.redeliver_unacknowledged_messages.is_none() || !self.connection.is_receiving() {
                        self.connection.send(&command).await?;
                    }
                    continue;
                }
                frame = self.connection.next() => frame?,
            };
            match frame {
                Some(Frame::Command(command)) if command.close_consumer.is_some() => {
                    return Err(TopicError::Closed { topic: self.topic });
                }
                Some(Frame::Command(command)) if command.reached_end_of_topic.is_some() => tracing::warn!(
                    topic = self.topic,
                    "the topic was terminated or turned into a scalable topic, so gateways cannot deliver to it; run \
                     `tidegate doctor` for the steps to recover"
                ),
                // The only request on this connection is the one that closes the consumer.
                Some(Frame::Command(command)) if command.success.is_some() => return Ok(()),
                Some(Frame::Entry(entry)) => {
                    let (raw, counted) = topic::unpack_entry(&self.connection.broker, *entry)?;
                    let reservation = self.reserve_memory(raw.1.as_ref().map_or(0, estimate_bytes)).await?;
                    // The send fails only if the consumer was dropped, which also ends this loop.
                    let _ = self.entries.send(BufferedEntry { entry: raw, counted, _reservation: reservation });
                }
                _ => {}
            }
        }
    }

    /// Waits until memory is available for an entry, sending queued commands in the meantime.
    ///
    /// The broker's pings are stuck behind unread entries, so this sends its own. Otherwise the broker would close the
    /// connection within a minute (Pulsar 4.0.7, `PulsarHandler.handleKeepAliveTimeout`).
    async fn reserve_memory(&mut self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, LinkError> {
        let kib = (1 + bytes / 1024).min(WAITING_KIB_MAX) as u32;
        let mut reserving = std::pin::pin!(self.memory.clone().acquire_many_owned(kib));
        loop {
            tokio::select! {
                reserved = &mut reserving => return Ok(reserved.ok()),
                Some(command) = self.commands.recv() => self.connection.send(&command).await?,
                () = tokio::time::sleep(PING_AFTER) => self.connection.send(&requests::ping()).await?,
            }
        }
    }
}

/// Estimates the memory use of an entry, in bytes.
fn estimate_bytes(payload: &Payload) -> usize {
    let Payload { metadata, data } = payload;
    let repeated = metadata.properties.len() + metadata.replicate_to.len() + metadata.encryption_keys.len();
    data.len() + metadata.encoded_len() + repeated * REPEATED_BYTES
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::cell::Cell;
    use std::time::Duration;

    use bytes::BytesMut;
    use pulsar::message::proto::{
        CommandCloseConsumer, CommandConnected, CommandError, CommandGetLastMessageIdResponse,
        CommandLookupTopicResponse, CommandMessage, CommandPartitionedTopicMetadataResponse, CommandSuccess,
        MessageMetadata, ServerError, command_lookup_topic_response::LookupType,
    };
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::{sleep, timeout};

    use super::super::reader::{Start, fetch};
    use super::super::topic_range::TopicRange;
    use super::*;
    use tidegate_cloud_config::CloudConfig;
    use tidegate_pulsar::wire::frame;

    /// A consumer, and the broker's end of its connection.
    fn subscribed() -> (Consumer, ConsumerDriver, DuplexStream) {
        let (ours, theirs) = duplex(64 << 10);
        let mut connection = Connection::from_io(ours);
        connection.accept_entries(5 << 20);
        let (consumer, driver) = Consumer::from_connection(connection, "topic", 2000);
        (consumer, driver, theirs)
    }

    /// An entry as a broker sends it.
    fn delivered(entry_id: u64, size: usize) -> BytesMut {
        let id = MessageIdData { ledger_id: 1, entry_id, ..MessageIdData::default() };
        let to = CommandMessage { consumer_id: CONSUMER, message_id: id, ..CommandMessage::default() };
        let mut out = BytesMut::new();
        frame::entry(&mut out, to, &MessageMetadata::default().encode_to_vec(), &vec![0; size]);
        out
    }

    /// Returns the responses of a broker at `service` to a subscription, followed by its error for an unreadable last
    /// message.
    fn answers(service: String) -> [BaseCommand; 5] {
        let partitions =
            CommandPartitionedTopicMetadataResponse { partitions: Some(0), request_id: 1, ..Default::default() };
        let found = CommandLookupTopicResponse {
            broker_service_url: Some(service),
            response: Some(LookupType::Connect as i32),
            request_id: 2,
            ..Default::default()
        };
        let subscribed = CommandSuccess { request_id: 3, ..Default::default() };
        let error = CommandError { request_id: 4, error: ServerError::UnknownError as i32, ..Default::default() };
        [
            BaseCommand { connected: Some(CommandConnected::default()), ..Default::default() },
            BaseCommand { partition_metadata_response: Some(partitions), ..Default::default() },
            BaseCommand { lookup_topic_response: Some(found), ..Default::default() },
            BaseCommand { success: Some(subscribed), ..Default::default() },
            BaseCommand { error: Some(error), ..Default::default() },
        ]
    }

    /// Starts a broker that sends [`answers`] and then `more`, and returns its cluster settings.
    async fn broker(more: Vec<BaseCommand>) -> (Cluster, impl Future<Output = TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut pulsar = CloudConfig::default().pulsar;
        pulsar.service = format!("pulsar://{}", listener.local_addr().unwrap());
        let mut responses = BytesMut::new();
        answers(pulsar.service.clone()).iter().chain(&more).for_each(|answer| frame::command(&mut responses, answer));
        let serving = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(&responses).await.unwrap();
            stream
        };
        (Cluster::of(&pulsar).unwrap(), serving)
    }

    #[tokio::test]
    async fn pulsar_consumer_subscribes_even_if_last_message_in_topic_is_unreadable() {
        let (cluster, serving) = broker(Vec::new()).await;
        let (opened, _stream) =
            tokio::join!(Consumer::open(&cluster, "topic", CommandSubscribe::default(), 1000), serving);
        assert!(opened.is_ok(), "{:?}", opened.err());
    }

    #[tokio::test]
    async fn fetching_pulsar_entry_fails_when_broker_closes_the_consumer() {
        let close = CommandCloseConsumer { consumer_id: CONSUMER, request_id: u64::MAX };
        let (cluster, serving) = broker(vec![BaseCommand { close_consumer: Some(close), ..Default::default() }]).await;
        let (fetched, _stream) = tokio::join!(fetch(&cluster, "topic", EntryId { ledger: 1, entry: 1 }), serving);
        assert_matches!(fetched, Err(TopicError::Closed { .. }));
    }

    /// Otherwise a reader would never find the end of a topic that is never idle.
    #[tokio::test]
    async fn consumer_finds_topic_end_past_an_unreadable_entry() {
        let last = MessageIdData { ledger_id: 1, entry_id: 7, ..Default::default() };
        let found = CommandGetLastMessageIdResponse { last_message_id: last, request_id: 5, ..Default::default() };
        let found = BaseCommand { get_last_message_id_response: Some(found), ..Default::default() };
        let (cluster, serving) = broker(vec![found]).await;
        let (part, _stream) = tokio::join!(TopicRange::open(&cluster, "topic", Start::First), serving);
        assert_eq!(part.unwrap().end, Some(EntryId { ledger: 1, entry: 7 }));
    }

    /// Small entries fill the buffer, and then a large one replaces each entry that is consumed.
    #[tokio::test(start_paused = true)]
    async fn consumer_buffer_stays_bounded_behind_slow_sink() {
        let (mut consumer, driver, mut broker) = subscribed();
        let sent = Cell::new(0);
        let sends = async {
            for entry in 0..u64::MAX {
                let size = if entry < 1000 { 16 << 10 } else { 1 << 20 };
                broker.write_all(&delivered(entry, size)).await.unwrap();
                sent.set(sent.get() + size);
            }
        };
        let takes = async {
            let mut taken = 0;
            for _ in 0..200 {
                // Lets everything that fits in the buffer arrive.
                sleep(Duration::from_secs(1)).await;
                let waiting = sent.get() - taken;
                assert!(waiting <= 2 * (WAITING_KIB_MAX << 10), "{waiting} bytes");
                taken += consumer.next().await.unwrap().1.unwrap().data.len();
            }
        };
        tokio::select! {
            ended = driver.run() => unreachable!("{ended:?}"),
            () = sends => unreachable!(),
            () = takes => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pulsar_consumer_requests_no_redelivery_while_an_entry_is_partly_received() {
        let (mut consumer, driver, mut broker) = subscribed();
        let entry = delivered(0, 1 << 10);
        let (beginning, rest) = entry.split_at(100);
        let comes = async {
            for (part, is_whole) in [(beginning, false), (rest, true)] {
                broker.write_all(part).await.unwrap();
                sleep(Duration::from_secs(1)).await;
                consumer.redeliver().await;
                let asked = timeout(Duration::from_secs(1), broker.read(&mut [0; 100])).await;
                assert_eq!(asked.is_ok(), is_whole);
            }
        };
        tokio::select! {
            ended = driver.run() => unreachable!("{ended:?}"),
            () = comes => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn consumer_keeps_broker_connection_alive_while_sink_is_stalled() {
        let (_consumer, driver, broker) = subscribed();
        let (mut input, mut output) = split(broker);
        let sends = async {
            for entry in 0..u64::MAX {
                output.write_all(&delivered(entry, 1 << 20)).await.unwrap();
            }
        };
        let hears = async {
            for _ in 0..100 {
                // The broker waits twice this long.
                let heard = timeout(Duration::from_secs(30), input.read(&mut [0; 100])).await;
                assert!(heard.expect("it hears nothing").unwrap() > 0);
            }
        };
        tokio::select! {
            ended = driver.run() => unreachable!("{ended:?}"),
            () = sends => unreachable!(),
            () = hears => {}
        }
    }
}
