//! Builds Pulsar requests and parses their responses. `[pure]`

use pulsar::message::proto::{
    BaseCommand, CommandAck, CommandCloseConsumer, CommandCloseProducer, CommandConnect, CommandConsumerStats,
    CommandFlow, CommandGetLastMessageId, CommandGetLastMessageIdResponse, CommandPartitionedTopicMetadata,
    CommandPing, CommandPong, CommandProducer, CommandRedeliverUnacknowledgedMessages, CommandSubscribe, MessageIdData,
    ProducerAccessMode, ServerError,
    base_command::Type,
    command_ack::AckType,
    command_partitioned_topic_metadata_response::LookupType as PartitionsFound,
    command_subscribe::{InitialPosition, SubType},
};

use super::LinkError;
use super::error::refused;
use super::permits;

/// Entry ID that Pulsar reports for an empty topic: -1 as a signed Java `long`.
pub const NO_ENTRY: u64 = u64::MAX;

/// The position in a topic at which a reader starts.
#[derive(Clone, Debug, PartialEq)]
pub enum Start {
    /// Starts after the last message in the topic.
    Latest,
    /// Starts at the message with this ID.
    At(MessageIdData),
    /// Starts at the first message that was published within this many seconds before now.
    Ago(u64),
    /// Starts at the oldest message in the topic.
    First,
}

/// Builds a handshake without credentials, which any broker answers. It contains an empty line, so that an HTTP server
/// answers it too.
pub fn probe() -> BaseCommand {
    let client_version = "Tidegate-probe".to_owned();
    let auth_data = Some(b"\r\n\r\n".to_vec());
    let connect = CommandConnect { client_version, auth_data, ..CommandConnect::default() };
    BaseCommand { r#type: Type::Connect as i32, connect: Some(connect), ..BaseCommand::default() }
}

/// Builds the request that opens a reader, which is a non-durable subscription that ends with its connection.
pub fn reader(topic: &str, name: String, consumer_id: u64, request_id: u64, start: Start) -> BaseCommand {
    let id = |ledger_id, entry_id| MessageIdData { ledger_id, entry_id, ..MessageIdData::default() };
    // MessageId.earliest: both fields are -1 in Java's signed integers.
    let first = (id(u64::MAX, u64::MAX), Some(InitialPosition::Earliest as i32));
    let ((at, initial_position), ago) = match start {
        // MessageId.latest: the largest possible ID.
        Start::Latest => ((id(i64::MAX as u64, i64::MAX as u64), None), None),
        Start::At(id) => ((id, None), None),
        Start::Ago(seconds) => (first, Some(seconds)),
        Start::First => (first, None),
    };
    subscribe(CommandSubscribe {
        topic: topic.to_owned(),
        subscription: name,
        sub_type: SubType::Exclusive as i32,
        consumer_id,
        request_id,
        durable: Some(false),
        start_message_id: Some(at),
        start_message_rollback_duration_sec: ago,
        initial_position,
        ..CommandSubscribe::default()
    })
}

pub fn subscribe(subscribe: CommandSubscribe) -> BaseCommand {
    BaseCommand { r#type: Type::Subscribe as i32, subscribe: Some(subscribe), ..BaseCommand::default() }
}

/// Parses the response to [`subscribe`], and returns an error if the broker rejected the consumer.
pub fn subscribed(broker: &str, topic: &str, answer: BaseCommand) -> Result<(), LinkError> {
    match (answer.error, answer.success) {
        (Some(error), _) => Err(refused(broker, format!("a consumer on {topic}"), error.error, error.message)),
        (None, Some(_)) => Ok(()),
        (None, None) => Err(unexpected(broker)),
    }
}

/// Builds the request that opens a producer with a fixed name.
pub fn producer(topic: &str, producer_id: u64, request_id: u64, name: &str, mode: ProducerAccessMode) -> BaseCommand {
    BaseCommand {
        r#type: Type::Producer as i32,
        producer: Some(CommandProducer {
            topic: topic.to_owned(),
            producer_id,
            request_id,
            producer_name: Some(name.to_owned()),
            user_provided_producer_name: Some(true),
            producer_access_mode: Some(mode as i32),
            ..CommandProducer::default()
        }),
        ..BaseCommand::default()
    }
}

/// Parses the response to [`producer`]. Returns the highest sequence ID that the broker has stored from this producer,
/// if any.
pub fn last_sequence(broker: &str, topic: &str, answer: BaseCommand) -> Result<Option<u64>, LinkError> {
    if let Some(error) = answer.error {
        return Err(refused(broker, format!("a producer on {topic}"), error.error, error.message));
    }
    let Some(success) = answer.producer_success else { return Err(unexpected(broker)) };
    // The broker sends -1 if it has none. Our sequence IDs start at 1.
    Ok(success.last_sequence_id.and_then(|l| u64::try_from(l).ok()).filter(|l| *l > 0))
}

pub fn partitions(topic: &str, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::PartitionedMetadata as i32,
        partition_metadata: Some(CommandPartitionedTopicMetadata {
            topic: topic.to_owned(),
            request_id,
            ..CommandPartitionedTopicMetadata::default()
        }),
        ..BaseCommand::default()
    }
}

/// Parses the response to [`partitions`]. Returns 0 if the topic is not partitioned or does not exist.
pub fn parse_partitions(broker: &str, topic: &str, answer: BaseCommand) -> Result<u32, LinkError> {
    let refused = |code, message| Err(refused(broker, format!("the partitions of {topic}"), code, message));
    if let Some(error) = answer.error {
        return refused(error.error, error.message);
    }
    let Some(found) = answer.partition_metadata_response else { return Err(unexpected(broker)) };
    if found.response() == PartitionsFound::Failed {
        return refused(found.error.unwrap_or(0), found.message.unwrap_or_default());
    }
    Ok(found.partitions.unwrap_or(0))
}

/// Builds the request for the ID of the last message in the consumer's topic.
pub fn last_message(consumer_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::GetLastMessageId as i32,
        get_last_message_id: Some(CommandGetLastMessageId { consumer_id, request_id }),
        ..BaseCommand::default()
    }
}

/// Parses the response to [`last_message`]. Returns `None` if the broker cannot read that message and therefore returns
/// no ID.
pub fn parse_last_message(
    broker: &str,
    topic: &str,
    answer: BaseCommand,
) -> Result<Option<CommandGetLastMessageIdResponse>, LinkError> {
    if let Some(error) = answer.error {
        return match refused(broker, format!("the last message of {topic}"), error.error, error.message) {
            LinkError::Refused { code: ServerError::UnknownError | ServerError::MetadataError, .. } => Ok(None),
            refusal => Err(refusal),
        };
    }
    answer.get_last_message_id_response.map(Some).ok_or_else(|| unexpected(broker))
}

/// Builds the request for a consumer's statistics, which include its backlog.
pub fn consumer_stats(consumer_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::ConsumerStats as i32,
        consumer_stats: Some(CommandConsumerStats { request_id, consumer_id }),
        ..BaseCommand::default()
    }
}

/// Builds a FLOW command, which allows the broker to send `permits` more messages.
pub fn flow(consumer_id: u64, permits: u32) -> BaseCommand {
    BaseCommand {
        r#type: Type::Flow as i32,
        flow: Some(CommandFlow { consumer_id, message_permits: permits }),
        ..BaseCommand::default()
    }
}

/// Builds the FLOW commands that give the broker back the `count` permits that a received entry consumed.
pub fn restore_permits(consumer_id: u64, count: i32) -> impl Iterator<Item = BaseCommand> {
    permits::requests(count).map(move |permits| flow(consumer_id, permits))
}

/// Builds an individual or cumulative acknowledgment of `id`.
pub fn ack(consumer_id: u64, how: AckType, id: MessageIdData) -> BaseCommand {
    BaseCommand {
        r#type: Type::Ack as i32,
        ack: Some(CommandAck { consumer_id, ack_type: how as i32, message_id: vec![id], ..CommandAck::default() }),
        ..BaseCommand::default()
    }
}

/// Builds the request to redeliver unacknowledged messages. An empty `message_ids` means all messages, and is required
/// on exclusive and failover subscriptions.
pub fn redeliver(consumer_id: u64, message_ids: Vec<MessageIdData>) -> BaseCommand {
    BaseCommand {
        r#type: Type::RedeliverUnacknowledgedMessages as i32,
        redeliver_unacknowledged_messages: Some(CommandRedeliverUnacknowledgedMessages {
            consumer_id,
            message_ids,
            ..CommandRedeliverUnacknowledgedMessages::default()
        }),
        ..BaseCommand::default()
    }
}

pub fn close_consumer(consumer_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::CloseConsumer as i32,
        close_consumer: Some(CommandCloseConsumer { consumer_id, request_id }),
        ..BaseCommand::default()
    }
}

/// Builds the request that closes a producer and releases its name.
pub fn close_producer(producer_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::CloseProducer as i32,
        close_producer: Some(CommandCloseProducer { producer_id, request_id }),
        ..BaseCommand::default()
    }
}

pub fn ping() -> BaseCommand {
    BaseCommand { r#type: Type::Ping as i32, ping: Some(CommandPing {}), ..BaseCommand::default() }
}

pub fn pong() -> BaseCommand {
    BaseCommand { r#type: Type::Pong as i32, pong: Some(CommandPong {}), ..BaseCommand::default() }
}

/// Returns the error for a response whose type does not match the request.
pub fn unexpected(broker: &str) -> LinkError {
    LinkError::Protocol { broker: broker.to_owned(), reason: "the response has an unexpected type".to_owned() }
}
