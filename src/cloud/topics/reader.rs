//! Reads a topic from its first message, in order and exactly once, for as long as the process runs.
//!
//! Behavior of Pulsar 4.0.7:
//! - A non-durable subscription starts *with* the message that it names. After a reconnect that message arrives again,
//!   and is skipped. If another one arrives, the broker was restored from a copy or has deleted the message.
//! - The broker reports a topic's last message even if it was trimmed. The new subscription's mark-delete position, in
//!   the same response, is then not before it (tests/fleet/control/topics.rs).
//! - Silence does not mean the end of the topic. A broker with a slow disk pauses in the middle.
//! - Any producer can send an entry that no broker can parse. It is stored, and skipped on delivery. While it is the
//!   topic's last entry, brokers refuse to report the last message ID, or report one that never arrives. So after a
//!   pause the reader asks for the remaining backlog.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use pulsar::message::proto::{
    BaseCommand, CommandGetLastMessageIdResponse, CommandSubscribe, MessageIdData,
    command_ack::AckType,
    command_subscribe::{InitialPosition, SubType},
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::entry_id::EntryId;
use super::permits::Permits;
use super::topic::{self, Cluster, RawEntry, TopicError};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::random;
use tidegate_pulsar::wire::{Connection, Frame, LinkError, Payload, requests};

/// Number of messages that the broker may send ahead (Pulsar flow permits).
///
/// Messages are handled one at a time, so the rest wait in the socket, not in memory.
const PERMITS: u32 = 1000;

/// Time to wait for an expected message before the topic is reported as slow.
///
/// When fetching a single message by position, a timeout is taken to mean that the message was deleted.
const SLOW_AFTER: Duration = Duration::from_secs(5);

/// Time without a message after which the reader reconnects, if the topic still has a backlog.
pub(super) const SILENT_MAX: Duration = Duration::from_secs(60);

/// Placeholder position for a topic's last message when the broker cannot report its ID. Sorts after every real
/// position.
pub const UNNAMED: EntryId = EntryId { ledger: u64::MAX, entry: u64::MAX };

/// Number of times to ask the broker for a topic's last message ID. A failed request can succeed once another message
/// has been published.
///
/// All attempts together take as long as `PING_AFTER`; if no message arrives in that time, the topic has ended.
const LAST_MESSAGE_ATTEMPTS: u32 = 6;
const LAST_MESSAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Consumer ID of the single consumer on each connection.
pub(super) const CONSUMER: u64 = 1;

/// A message read from a control topic.
#[derive(Clone, Debug)]
pub struct Entry {
    pub position: EntryId,
    pub key: Option<String>,
    pub properties: Vec<(String, String)>,
    /// Publish time according to the sender, in Unix milliseconds.
    pub published_ms: u64,
    pub sequence_id: u64,
    /// The payload, or `None` if it is batched, compressed, encrypted or chunked, which Tidegate's control messages
    /// never are.
    pub payload: Option<Vec<u8>>,
}

impl Entry {
    pub fn new(position: EntryId, payload: Payload) -> Self {
        // A batch of one is still a batch: its payload starts with per-message metadata.
        let is_batch = payload.metadata.num_messages_in_batch.is_some();
        let is_plain = !is_batch && payload.metadata.compression.unwrap_or(0) == 0 && !payload.is_opaque();
        let Payload { metadata, data } = payload;
        Self {
            position,
            key: metadata.partition_key,
            properties: metadata.properties.into_iter().map(|p| (p.key, p.value)).collect(),
            published_ms: metadata.publish_time,
            sequence_id: metadata.sequence_id,
            payload: is_plain.then(|| data.into()),
        }
    }

    /// Returns the random ID that a [`ReadBackWriter`](super::ReadBackWriter) has given the message.
    pub fn id(&self) -> Option<&str> {
        self.property(super::read_back::ID)
    }

    pub fn bookmark(&self) -> Bookmark {
        Bookmark { position: self.position, origin: Some((self.published_ms, self.sequence_id)) }
    }

    pub fn property(&self, name: &str) -> Option<&str> {
        self.properties.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The oldest message that the topic still holds.
    First,
    At(EntryId),
}

impl From<Option<EntryId>> for Start {
    fn from(position: Option<EntryId>) -> Self {
        position.map_or(Self::First, Self::At)
    }
}

/// Reads a topic entry by entry through a non-durable subscription.
pub(super) struct EntryReader {
    connection: Connection,
    topic: String,
    permits: Permits,
    /// Position of the last entry received.
    last: Option<EntryId>,
    /// Whether the broker reports that no entries remain.
    pub is_at_end: bool,
}

impl EntryReader {
    /// Subscribes at `start`, with a prefetch of about `permits` messages.
    pub async fn open(cluster: &Cluster, topic: &str, start: Start, permits: u32) -> Result<Self, TopicError> {
        let mut connection = Box::pin(cluster.connect_to(topic)).await?;
        subscribe(&mut connection, topic, start).await?;
        Ok(Self { connection, topic: topic.to_owned(), permits: Permits::new(permits), last: None, is_at_end: false })
    }

    /// Returns the position of the topic's last entry, or `None` if there is nothing to read. Must be called before the
    /// first [`Self::next`].
    ///
    /// Returns [`UNNAMED`] if the broker cannot report the position.
    pub async fn end(&mut self) -> Result<Option<EntryId>, TopicError> {
        let Some(found) = last_message(&mut self.connection, &self.topic).await? else { return Ok(Some(UNNAMED)) };
        let last = found.last_message_id;
        // -1 in either field means none. The protobuf fields are unsigned, but the broker's Java values are signed.
        let signed = |id: &MessageIdData| (id.ledger_id.cast_signed(), id.entry_id.cast_signed());
        let has_last = last.ledger_id.cast_signed() >= 0 && last.entry_id.cast_signed() >= 0;
        let acknowledged = found.consumer_mark_delete_position;
        let will_be_delivered = acknowledged.is_none_or(|acknowledged| signed(&acknowledged) < signed(&last));
        if has_last && will_be_delivered { Ok(Some(EntryId::from(&last))) } else { Ok(None) }
    }

    /// Returns the next entry, or `None` if none has arrived for some time. Reading can continue after `None`.
    pub async fn next(&mut self) -> Result<Option<RawEntry>, TopicError> {
        while let Some(more) = self.permits.more() {
            self.connection.queue(&more);
        }
        let mut frame = self.connection.next().await?;
        if frame.is_none() && !self.is_at_end {
            self.request_backlog();
            frame = self.connection.next().await?;
        }
        match frame {
            None | Some(Frame::Migrated(_)) => Ok(None),
            Some(Frame::Command(command)) if command.close_consumer.is_some() => {
                Err(TopicError::Closed { topic: self.topic.clone() })
            }
            Some(Frame::Command(command)) => {
                if let Some(left) = command.consumer_stats_response {
                    self.is_at_end = left.msg_backlog == Some(0);
                }
                Ok(None)
            }
            Some(Frame::Entry(entry)) => {
                let (raw, counted) = topic::unpack_entry(&self.connection.broker, *entry)?;
                self.permits.used(counted);
                self.last = Some(raw.0);
                self.is_at_end = false;
                Ok(Some(raw))
            }
        }
    }

    /// Asks the broker for the size of the subscription's backlog.
    ///
    /// Received entries are acknowledged first, because the broker counts all unacknowledged entries except those it
    /// skipped.
    fn request_backlog(&mut self) {
        if let Some(last) = self.last {
            self.connection.queue(&acknowledgment(last));
        }
        let request_id = self.connection.next_id();
        self.connection.queue(&requests::consumer_stats(CONSUMER, request_id));
    }

    /// Builds the timeout error for a topic that has a backlog but delivered no message for `time`.
    pub fn silent(&self, time: Duration) -> TopicError {
        TopicError::Silent { topic: self.topic.clone(), seconds: time.as_secs() }
    }
}

/// A message or status change from a topic that is being tailed.
#[derive(Debug)]
pub enum TopicEvent {
    Message(Entry),
    /// The broker has left out entries at this place, or one is unreadable.
    Skipped,
    /// All messages that existed when the reader connected have been delivered. A timeout alone never triggers this
    /// event.
    CaughtUp,
    /// The topic no longer has the last message that was delivered, as after a restore of the broker. The receiver must
    /// forget all messages, because the topic is read again from its start.
    Rewound,
    /// Reading has failed or stalled. The reader keeps retrying.
    Problem(String),
}

/// Identifies the last entry that was read. A restored broker gives the same positions to other entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    pub position: EntryId,
    /// The publish time and the sequence ID, or `None` if the entry is unreadable.
    origin: Option<(u64, u64)>,
}

/// Reads `topic` from its start until `stop` is canceled, passing every event to `take` in order.
pub async fn tail(cluster: Cluster, topic: String, stop: CancellationToken, take: impl FnMut(TopicEvent) + Send) {
    tail_after(cluster, topic, None, stop, take).await;
}

/// Like [`tail`], but starts after the entry `last`. No message is passed on before that entry has been found.
pub async fn tail_after(
    cluster: Cluster,
    topic: String,
    mut last: Option<Bookmark>,
    stop: CancellationToken,
    mut take: impl FnMut(TopicEvent) + Send,
) {
    let mut backoff = Backoff::default();
    while !stop.is_cancelled() {
        let session = read(&cluster, &topic, &mut last, &mut backoff, &mut take);
        let Some(ended) = stop.run_until_cancelled(session).await else { return };
        match ended {
            Ok(()) => {
                tracing::warn!(
                    topic,
                    "the broker no longer has the last message that was read, as after a restore; reading the topic \
                     again"
                );
                last = None;
                take(TopicEvent::Rewound);
            }
            Err(e) => take(TopicEvent::Problem(e.to_string())),
        }
        stop.run_until_cancelled(backoff.wait()).await;
    }
}

/// Passes the entries after `last` to `take`. Returns `Ok` only if the topic no longer has `last`.
async fn read(
    cluster: &Cluster,
    topic: &str,
    last: &mut Option<Bookmark>,
    backoff: &mut Backoff,
    take: &mut (dyn FnMut(TopicEvent) + Send),
) -> Result<(), TopicError> {
    let position_of = |last: Option<Bookmark>| last.map(|last| last.position);
    let mut entries = EntryReader::open(cluster, topic, position_of(*last).into(), PERMITS).await?;
    let end = entries.end().await?;
    if end < position_of(*last) {
        return Ok(());
    }
    // The subscription starts with the last entry that was read. It must arrive again, and be the same.
    let mut expected = *last;
    let mut is_caught_up = end.is_none();
    if is_caught_up {
        take(TopicEvent::CaughtUp);
    }
    let mut last_received = Instant::now();
    let mut is_reported = false;
    loop {
        if let Some((position, payload)) = entries.next().await? {
            let origin = payload.as_ref().ok().map(|read| (read.metadata.publish_time, read.metadata.sequence_id));
            let bookmark = Bookmark { position, origin };
            if let Some(expected) = expected.take_if(|expected| position >= expected.position)
                && expected != bookmark
            {
                return Ok(());
            }
            if Some(position) > position_of(*last) {
                let left_out = position_of(*last).map_or(0, |previous| position.skipped_since(previous));
                if left_out > 0 || payload.is_err() {
                    take(TopicEvent::Skipped);
                }
                *last = Some(bookmark);
                if let Ok(payload) = payload {
                    take(TopicEvent::Message(Entry::new(position, payload)));
                }
            }
            backoff.reset();
            last_received = Instant::now();
            is_reported = false;
        }
        if is_caught_up {
            continue;
        }
        if expected.is_some() && entries.is_at_end {
            return Ok(());
        } else if (expected.is_none() && position_of(*last) >= end) || entries.is_at_end {
            if position_of(*last) < end {
                take(TopicEvent::Skipped);
            }
            is_caught_up = true;
            take(TopicEvent::CaughtUp);
        } else if last_received.elapsed() > SILENT_MAX {
            return Err(entries.silent(SILENT_MAX));
        } else if last_received.elapsed() > SLOW_AFTER && !is_reported {
            is_reported = true;
            take(TopicEvent::Problem(entries.silent(SLOW_AFTER).to_string()));
        }
    }
}

/// Passes the messages that are written to `topic` from now on to `take`, and skips those during an outage.
pub async fn listen(cluster: &Cluster, topic: &str, mut take: impl FnMut(Entry) + Send) -> Infallible {
    let mut backoff = Backoff::default();
    loop {
        let session = async {
            let newest = super::newest(cluster, topic).await?;
            let mut entries = EntryReader::open(cluster, topic, newest.into(), PERMITS).await?;
            loop {
                if let Some((position, Ok(payload))) = entries.next().await?
                    && Some(position) > newest
                {
                    take(Entry::new(position, payload));
                }
                backoff.reset();
            }
        };
        let Err(error): Result<Infallible, TopicError> = session.await;
        tracing::debug!(topic, %error, "cannot listen to a topic");
        backoff.wait().await;
    }
}

/// Fetches the single message at `position`. Returns `None` if it is gone or unreadable.
pub async fn fetch(cluster: &Cluster, topic: &str, position: EntryId) -> Result<Option<Entry>, TopicError> {
    let mut entries = EntryReader::open(cluster, topic, Start::At(position), 1).await?;
    let started = Instant::now();
    while started.elapsed() < SLOW_AFTER {
        if let Some((found, payload)) = entries.next().await? {
            return Ok(payload.ok().filter(|_| found == position).map(|payload| Entry::new(position, payload)));
        }
    }
    Ok(None)
}

/// Creates a non-durable subscription at `start`, which ends with the connection.
async fn subscribe(connection: &mut Connection, topic: &str, start: Start) -> Result<(), LinkError> {
    connection.accept_entries(connection.message_max);
    let start = match start {
        Start::First => requests::Start::First,
        Start::At(position) => requests::Start::At(id(position)),
    };
    let name = format!("tidegate-reader-{}", random::hex16());
    let reader = |id| requests::reader(topic, name, CONSUMER, id, start);
    let answer = connection.request("subscribing", reader).await?;
    requests::subscribed(&connection.broker, topic, answer)
}

/// Returns the request for the durable Failover subscription `name`, which starts at the oldest message if it is new.
/// The consumer's name is `prefix` with a random suffix.
pub fn failover(name: &str, prefix: &str) -> CommandSubscribe {
    CommandSubscribe {
        subscription: name.to_owned(),
        sub_type: SubType::Failover as i32,
        consumer_name: Some(format!("{prefix}-{}", random::hex16())),
        durable: Some(true),
        initial_position: Some(InitialPosition::Earliest as i32),
        ..CommandSubscribe::default()
    }
}

/// Returns the position at which the unacknowledged messages of the Failover subscription `name` begin.
///
/// Returns `None` if the broker cannot report it right now. There may be no entry at that position yet. Joins as a
/// consumer with the lowest priority and no permits, so the active consumer keeps the subscription (Pulsar 4.0.7,
/// `AbstractDispatcherSingleActiveConsumer.pickAndScheduleActiveConsumer`).
pub async fn unacknowledged(cluster: &Cluster, topic: &str, name: &str) -> Result<Option<EntryId>, TopicError> {
    let mut connection = Box::pin(cluster.connect_to(topic)).await?;
    let observer = CommandSubscribe { priority_level: Some(i32::MAX), ..failover(name, "tidegate-looks") };
    start_subscription(&mut connection, topic, observer).await?;
    let acknowledged =
        last_message(&mut connection, topic).await?.and_then(|found| found.consumer_mark_delete_position);
    // Entry -1 (in an unsigned field) means that nothing in the ledger is acknowledged. Ledger -1 means nothing at all.
    Ok(acknowledged.map(|at| match at.ledger_id.cast_signed() {
        ..0 => EntryId { ledger: 0, entry: 0 },
        _ => EntryId { ledger: at.ledger_id, entry: at.entry_id.wrapping_add(1) },
    }))
}

/// Sends `subscribe` for `topic` and waits for the broker to confirm it.
pub(super) async fn start_subscription(
    connection: &mut Connection,
    topic: &str,
    subscribe: CommandSubscribe,
) -> Result<(), LinkError> {
    connection.accept_entries(connection.message_max);
    let subscribe = |request_id| {
        requests::subscribe(CommandSubscribe {
            topic: topic.to_owned(),
            consumer_id: CONSUMER,
            request_id,
            ..subscribe
        })
    };
    let answer = connection.request("subscribing", subscribe).await?;
    requests::subscribed(&connection.broker, topic, answer)
}

/// Queries the topic's last message ID and the subscription's mark-delete position.
///
/// Returns `None` if the broker cannot parse the last message and no newer one arrives during the retries (Pulsar
/// 4.0.7, `PersistentTopic.getLastDispatchablePosition`, `ServerCnx.getLargestBatchIndexWhenPossible`).
async fn last_message(
    connection: &mut Connection,
    topic: &str,
) -> Result<Option<CommandGetLastMessageIdResponse>, LinkError> {
    let mut attempts = 0;
    loop {
        let question = |id| requests::last_message(CONSUMER, id);
        let answer = connection.request("asking for the last message", question).await?;
        let found = requests::parse_last_message(&connection.broker, topic, answer)?;
        attempts += 1;
        if found.is_some() || attempts == LAST_MESSAGE_ATTEMPTS {
            return Ok(found);
        }
        tokio::time::sleep(LAST_MESSAGE_RETRY_DELAY).await;
    }
}

/// Builds a cumulative acknowledgment up to and including `position`.
pub(super) fn acknowledgment(position: EntryId) -> BaseCommand {
    requests::ack(CONSUMER, AckType::Cumulative, id(position))
}

fn id(position: EntryId) -> MessageIdData {
    MessageIdData { ledger_id: position.ledger, entry_id: position.entry, ..MessageIdData::default() }
}
