//! A blocking client for one topic. Its messages are numbered, and the number is also the sequence ID.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;

use bytes::BytesMut;
use prost::Message;
use pulsar::message::proto::{
    BaseCommand, CommandAck, CommandConnect, CommandFlow, CommandGetLastMessageId, CommandProducer, CommandSend,
    CommandSubscribe, CommandUnsubscribe, MessageIdData, MessageMetadata, ServerError, base_command::Type,
    command_subscribe::InitialPosition,
};

use super::WITHIN;
use crate::frame;
use crate::name::TopicName;
use crate::refusal::Refusal;
use crate::tests::entry_bytes;
use tidegate_common::sys::random;

/// A ledger and entry ID.
pub type Id = (u64, u64);

pub struct Client {
    stream: BufReader<TcpStream>,
    topic: String,
    /// The last producer or consumer ID.
    last_id: u64,
}

/// Returns the content of a message: its number, repeated to a size of up to 4 KB.
pub fn content(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(1 + (number * 7919 % 500) as usize)
}

impl Client {
    pub fn connect(address: SocketAddr, topic: &str) -> Self {
        let topic = TopicName::parse(topic).unwrap().to_string();
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(WITHIN))).unwrap();
        let mut client = Self { stream: BufReader::new(stream), topic, last_id: 0 };
        client.ask(Type::Connect, &CommandConnect { protocol_version: Some(19), ..Default::default() }).unwrap();
        client
    }

    /// Returns the producer's ID and its last sequence ID.
    pub fn open_producer(&mut self, name: &str) -> Result<(u64, Option<u64>), Refusal> {
        self.last_id += 1;
        let (topic, producer_id, producer_name) = (self.topic.clone(), self.last_id, Some(name.to_owned()));
        let request = CommandProducer { topic, producer_id, producer_name, ..Default::default() };
        let success = self.ask(Type::Producer, &request)?.producer_success.unwrap();
        Ok((producer_id, success.last_sequence_id().try_into().ok()))
    }

    /// Sends messages in one write, without waiting. `producer` chooses the producer for each number.
    pub fn send(&mut self, numbers: Range<u64>, producer: impl Fn(u64) -> u64) {
        let mut out = BytesMut::new();
        for sequence_id in numbers {
            let entry = entry_bytes(&MessageMetadata { sequence_id, ..Default::default() }, &content(sequence_id));
            let send = CommandSend { producer_id: producer(sequence_id), sequence_id, ..Default::default() };
            frame::put(&mut out, Type::Send, &send, entry.len());
            out.extend_from_slice(&entry);
        }
        self.stream.get_mut().write_all(&out).unwrap();
    }

    pub fn receipt(&mut self, number: u64) -> Result<Id, Refusal> {
        let receipt = self.receive()?.0.send_receipt.unwrap();
        assert_eq!(receipt.sequence_id, number);
        Ok(receipt.message_id.map(|id| (id.ledger_id, id.entry_id)).unwrap())
    }

    pub fn publish(&mut self, producer: u64, numbers: Range<u64>) -> Vec<Id> {
        self.send(numbers.clone(), |_| producer);
        numbers.map(|number| self.receipt(number).unwrap()).collect()
    }

    /// Returns the ID of a new consumer. A new subscription starts at the end of the topic.
    pub fn subscribe(&mut self, subscription: &str) -> u64 {
        self.join(CommandSubscribe { subscription: subscription.to_owned(), ..Default::default() })
    }

    fn join(&mut self, request: CommandSubscribe) -> u64 {
        self.last_id += 1;
        let request = CommandSubscribe { topic: self.topic.clone(), consumer_id: self.last_id, ..request };
        self.ask(Type::Subscribe, &request).unwrap();
        self.last_id
    }

    pub fn unsubscribe(&mut self, consumer_id: u64) {
        self.ask(Type::Unsubscribe, &CommandUnsubscribe { consumer_id, request_id: 0 }).unwrap();
    }

    /// Acknowledges messages, and waits for the broker's confirmation if `confirm` is set.
    pub fn acknowledge(&mut self, consumer_id: u64, ids: &[Id], confirm: bool) {
        let id = |&(ledger_id, entry_id): &Id| MessageIdData { ledger_id, entry_id, ..Default::default() };
        let (message_id, request_id) = (ids.iter().map(id).collect(), confirm.then_some(0));
        self.tell(Type::Ack, &CommandAck { consumer_id, message_id, request_id, ..Default::default() });
        if confirm {
            assert_eq!(self.receive().unwrap().0.ack_response.unwrap().message, None);
        }
    }

    /// Receives the consumer's messages up to the topic's last one, which must be unacknowledged.
    pub fn consume(&mut self, consumer_id: u64) -> Vec<(u64, Id)> {
        let response = self.ask(Type::GetLastMessageId, &CommandGetLastMessageId { consumer_id, request_id: 0 });
        let last = response.unwrap().get_last_message_id_response.unwrap().last_message_id;
        self.tell(Type::Flow, &CommandFlow { consumer_id, message_permits: 1 << 20 });
        let mut messages: Vec<(u64, Id)> = Vec::new();
        while last.entry_id != u64::MAX && messages.last().is_none_or(|m| m.1 < (last.ledger_id, last.entry_id)) {
            let (command, entry) = self.receive().unwrap();
            // The checksum takes six bytes.
            let (id, body) = (command.message.unwrap().message_id, split(&entry[6..]).1);
            let number = u64::from_be_bytes(*body.first_chunk().unwrap());
            assert!(body == content(number), "message {number} has changed");
            messages.push((number, (id.ledger_id, id.entry_id)));
        }
        messages
    }

    pub fn read_all(mut self) -> Vec<(u64, Id)> {
        let (subscription, initial_position) = (random::hex16(), Some(InitialPosition::Earliest as i32));
        let reader = CommandSubscribe { subscription, durable: Some(false), initial_position, ..Default::default() };
        let reader = self.join(reader);
        self.consume(reader)
    }

    fn tell(&mut self, kind: Type, command: &impl Message) {
        self.stream.get_mut().write_all(&frame::encode(kind, command)).unwrap();
    }

    fn ask(&mut self, kind: Type, command: &impl Message) -> Result<BaseCommand, Refusal> {
        self.tell(kind, command);
        Ok(self.receive()?.0)
    }

    /// Returns the next command and the entry that follows it.
    fn receive(&mut self) -> Result<(BaseCommand, Vec<u8>), Refusal> {
        let mut size = [0; 4];
        self.stream.read_exact(&mut size).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(size) as usize];
        self.stream.read_exact(&mut frame).unwrap();
        let (command, entry) = split(&frame);
        let refusal = |code: i32, message| Err(Refusal::new(ServerError::try_from(code).unwrap(), message));
        match BaseCommand::decode(command).unwrap() {
            BaseCommand { error: Some(e), .. } => refusal(e.error, e.message),
            BaseCommand { send_error: Some(e), .. } => refusal(e.error, e.message),
            BaseCommand { ping: Some(_), .. } => self.receive(),
            command => Ok((command, entry.to_vec())),
        }
    }
}

/// Splits `bytes` after the first part, which starts with its size.
fn split(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (size, rest) = bytes.split_first_chunk().unwrap();
    rest.split_at(u32::from_be_bytes(*size) as usize)
}
