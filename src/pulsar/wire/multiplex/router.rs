//! Merges the frames of several channels into one connection, and returns the broker's frames to their channels.
//! `[pure]`
//!
//! Channels number their producers, consumers and requests independently. On the connection, the low bits of every such
//! ID hold the channel's number. A message's checksum does not cover the command, so payloads pass unchanged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf as _, BytesMut};
use prost::Message as _;
use pulsar::message::proto::BaseCommand;

use crate::wire::frame::{self, COMMAND_BYTES_MAX, FRAME_BYTES_SANE, WireError, u32_at};
use crate::wire::{migration, requests};

pub type ChannelNumber = u16;

/// The number under which the router makes its own requests. Their responses are discarded.
const OWN: ChannelNumber = 0;

/// Brokers use the ID -1 in a command that answers no request, so this number is not given out either.
const UNASKED: ChannelNumber = ChannelNumber::MAX;

#[derive(Default)]
pub struct Router {
    pub from_broker: BytesMut,
    pub to_broker: BytesMut,
    pub channels: BTreeMap<ChannelNumber, ChannelState>,
    last_number: ChannelNumber,
    /// The receiver of the frame that is arriving, and the number of its bytes that are still to come. They are passed
    /// on at once, so that the channel sees progress and a large entry needs no memory here.
    arriving: (ChannelNumber, usize),
    /// The senders of the pings that have no pong yet. A pong has no ID, but the broker answers in order.
    pings: VecDeque<ChannelNumber>,
}

#[derive(Default)]
pub struct ChannelState {
    pub from_user: BytesMut,
    pub to_user: BytesMut,
    /// The producers and consumers that may exist at the broker, by their IDs on the connection.
    producers: BTreeSet<u64>,
    consumers: BTreeSet<u64>,
    /// Number of a lane's batches without a receipt or an error. Reports do not count, because their producer's
    /// name is never used again.
    unconfirmed: usize,
}

/// A frame from the broker that concerns the connection as a whole.
#[derive(Debug, PartialEq, Eq)]
pub enum Notice {
    /// The response to [`Router::ping`].
    Pong,
    /// The broker requests the token again.
    Challenge,
}

/// A channel left with messages in flight, so the connection must be closed. Pulsar closes a producer only after it has
/// stored all its messages, which may be never, and keeps the producer's name busy until then.
#[derive(Debug)]
pub struct AbandonedMessages;

impl Router {
    /// Adds a channel. Numbers are used in turn, so that a late response cannot reach a later channel.
    pub fn join(&mut self) -> ChannelNumber {
        loop {
            self.last_number = self.last_number.wrapping_add(1);
            if ![OWN, UNASKED].contains(&self.last_number) && !self.channels.contains_key(&self.last_number) {
                self.channels.insert(self.last_number, ChannelState::default());
                return self.last_number;
            }
        }
    }

    /// Removes a channel, and closes the producers and consumers that it has left open.
    pub fn leave(&mut self, number: ChannelNumber) -> Result<(), AbandonedMessages> {
        let channel = self.channels.remove(&number).unwrap_or_default();
        let producers = channel.producers.iter().map(|id| requests::close_producer(*id, OWN.into()));
        let consumers = channel.consumers.iter().map(|id| requests::close_consumer(*id, OWN.into()));
        producers.chain(consumers).for_each(|close| frame::command(&mut self.to_broker, &close));
        if channel.unconfirmed == 0 { Ok(()) } else { Err(AbandonedMessages) }
    }

    pub fn ping(&mut self) {
        self.pings.push_back(OWN);
        frame::command(&mut self.to_broker, &requests::ping());
    }

    /// Moves a channel's complete frames to [`Router::to_broker`]. Returns the size of those that the broker will
    /// answer, in bytes.
    pub fn route_outgoing(&mut self, number: ChannelNumber) -> Result<usize, WireError> {
        let Some(channel) = self.channels.get_mut(&number) else { return Ok(0) };
        let mut answered_bytes = 0;
        while u32_at(&channel.from_user, 0).is_some_and(|size| channel.from_user.len() >= size + 4)
            && let Some(Head { mut command, bytes, payload_bytes }) = Head::parse(&channel.from_user)?
        {
            ids(&mut command).into_iter().for_each(|id| *id = *id << ChannelNumber::BITS | u64::from(number));
            channel.track(&command);
            self.pings.extend(command.ping.is_some().then_some(number));
            if command.ack.is_none() && command.flow.is_none() && command.redeliver_unacknowledged_messages.is_none() {
                answered_bytes += bytes + payload_bytes;
            }
            frame::head(&mut self.to_broker, &command, payload_bytes);
            self.to_broker.extend_from_slice(&channel.from_user[bytes..bytes + payload_bytes]);
            channel.from_user.advance(bytes + payload_bytes);
        }
        Ok(answered_bytes)
    }

    /// Distributes [`Router::from_broker`] and answers pings. Returns `None` once more bytes are needed.
    pub fn route_incoming(&mut self) -> Result<Option<Notice>, WireError> {
        loop {
            let (number, missing) = &mut self.arriving;
            let arrived = self.from_broker.len().min(*missing);
            if let Some(channel) = self.channels.get_mut(number) {
                channel.to_user.extend_from_slice(&self.from_broker[..arrived]);
            }
            self.from_broker.advance(arrived);
            *missing -= arrived;
            let Some(Head { mut command, bytes, payload_bytes }) = Head::parse(&self.from_broker)? else {
                return Ok(None);
            };
            // The message types lack this command, so it is passed on as it came.
            if let Some(id) = migration::resource_id(&self.from_broker[8..bytes]) {
                self.arriving = (id as ChannelNumber, bytes + payload_bytes);
                continue;
            }
            self.from_broker.advance(bytes);
            let pinger = command.pong.as_ref().and_then(|_| self.pings.pop_front());
            let number = pinger.or(ids(&mut command).first().map(|id| **id as ChannelNumber)).unwrap_or(UNASKED);
            self.arriving = (number, payload_bytes);
            if let Some(channel) = self.channels.get_mut(&number) {
                channel.track(&command);
                if command.close_producer.is_some() {
                    channel.unconfirmed = 0;
                }
                ids(&mut command).into_iter().for_each(|id| *id >>= ChannelNumber::BITS);
                frame::head(&mut channel.to_user, &command, payload_bytes);
            } else if command.ping.is_some() {
                frame::command(&mut self.to_broker, &requests::pong());
            } else if command.auth_challenge.is_some() {
                return Ok(Some(Notice::Challenge));
            } else if pinger == Some(OWN) {
                return Ok(Some(Notice::Pong));
            }
        }
    }
}

impl ChannelState {
    /// Notes what a command in either direction opens, closes or confirms.
    fn track(&mut self, command: &BaseCommand) {
        self.producers.extend(command.producer.as_ref().map(|open| open.producer_id));
        self.consumers.extend(command.subscribe.as_ref().map(|open| open.consumer_id));
        if let Some(closed) = &command.close_producer {
            self.producers.remove(&closed.producer_id);
        }
        if let Some(closed) = &command.close_consumer {
            self.consumers.remove(&closed.consumer_id);
        }
        let is_batch = command.send.as_ref().is_some_and(|send| send.highest_sequence_id.is_some());
        let is_answer = command.send_receipt.is_some() || command.send_error.is_some();
        self.unconfirmed = (self.unconfirmed + usize::from(is_batch)).saturating_sub(is_answer.into());
    }
}

/// The start of a frame: its sizes and its command.
struct Head {
    command: BaseCommand,
    bytes: usize,
    /// Size of the rest of the frame.
    payload_bytes: usize,
}

impl Head {
    /// Decodes the head at the start of `input`. Returns `None` if more bytes are needed.
    fn parse(input: &BytesMut) -> Result<Option<Self>, WireError> {
        let (Some(size), Some(command_size)) = (u32_at(input, 0), u32_at(input, 4)) else { return Ok(None) };
        if size > FRAME_BYTES_SANE || command_size > COMMAND_BYTES_MAX || command_size + 4 > size {
            return Err(WireError(format!("a frame of {size} bytes with a command of {command_size} bytes")));
        }
        let Some(encoded) = input.get(8..8 + command_size) else { return Ok(None) };
        let command = BaseCommand::decode(encoded).map_err(|e| WireError(e.to_string()))?;
        Ok(Some(Self { command, bytes: 8 + command_size, payload_bytes: size - 4 - command_size }))
    }
}

/// Returns the producer, consumer and request IDs of the commands that gateways send and receive (PulsarApi.proto). The
/// first one names the channel.
fn ids(command: &mut BaseCommand) -> Vec<&mut u64> {
    macro_rules! first_of {
        ($($kind:ident: $($id:ident)+;)+) => {
            $(if let Some(found) = &mut command.$kind { vec![$(&mut found.$id),+] } else)+ { Vec::new() }
        };
    }
    first_of! {
        send: producer_id;
        send_receipt: producer_id;
        send_error: producer_id;
        producer: producer_id request_id;
        producer_success: request_id;
        close_producer: producer_id request_id;
        subscribe: consumer_id request_id;
        message: consumer_id;
        ack: consumer_id;
        flow: consumer_id;
        redeliver_unacknowledged_messages: consumer_id;
        active_consumer_change: consumer_id;
        close_consumer: consumer_id request_id;
        consumer_stats: consumer_id request_id;
        consumer_stats_response: request_id;
        get_last_message_id: consumer_id request_id;
        get_last_message_id_response: request_id;
        partition_metadata: request_id;
        partition_metadata_response: request_id;
        lookup_topic: request_id;
        lookup_topic_response: request_id;
        success: request_id;
        error: request_id;
    }
}
