//! A raw Pulsar producer for malformed messages that brokers still accept: arbitrary metadata, and missing or wrong
//! checksums.

use prost::Message as _;
use pulsar::message::proto::{BaseCommand, CommandProducer, CommandSend, MessageMetadata, base_command::Type};
use tidegate_common::sys::crc32c::CRC32C;
use tidegate_pulsar::wire::lookup::Lookup;
use tidegate_pulsar::wire::{Address, Connection, Connector, frame, requests};

use super::broker::Broker;

pub struct RawProducer {
    connection: Connection,
    name: String,
    next: u64,
}

/// The kind of checksum to send with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    Right,
    Missing,
    Wrong,
}

/// Opens a fresh connection to `broker`.
pub async fn connect(broker: &Broker) -> Connection {
    let connector = Connector::default();
    let address = Address::parse(&broker.service_url()).unwrap();
    connector.connect(&address, None).await.unwrap()
}

impl RawProducer {
    pub async fn open(broker: &Broker, topic: &str) -> Self {
        let mut connection = connect(broker).await;
        // A broker only serves a topic after a lookup.
        let service = (Address::parse(&broker.service_url()).unwrap(), None);
        connection.request("looking up", |id| Lookup::new(&service, topic).request(id)).await.unwrap();
        Self::over(connection, topic).await.unwrap()
    }

    /// Opens a producer on a connection that has looked up `topic`. The error is the broker's.
    pub async fn over(mut connection: Connection, topic: &str) -> Result<Self, String> {
        let producer = |request_id| {
            let (topic, producer_id) = (topic.to_owned(), 1);
            let producer = Some(CommandProducer { topic, producer_id, request_id, ..CommandProducer::default() });
            BaseCommand { r#type: Type::Producer as i32, producer, ..BaseCommand::default() }
        };
        let answer = connection.request("producing", producer).await.unwrap();
        let name = answer.producer_success.ok_or_else(|| format!("{topic}: {:?}", answer.error))?.producer_name;
        Ok(Self { connection, name, next: 0 })
    }

    /// Returns valid metadata for the next message.
    pub fn metadata(&self) -> MessageMetadata {
        frame::Sender { producer_id: 1, name: &self.name, publish_time_ms: 7 }.metadata(self.next)
    }

    /// Sends batches with false message counts. Brokers charge flow permits by this count, so one batch can use up all
    /// of a consumer's permits.
    pub async fn send_miscounted(&mut self) {
        for count in [1000, i32::MAX, i32::MIN, -5] {
            let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..self.metadata() }.encode_to_vec();
            self.send(Checksum::Right, &metadata, b"odd").await;
            let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..self.metadata() }.encode_to_vec();
            // Field 14, the encryption algorithm, is not UTF-8.
            self.send(Checksum::Right, &[&metadata[..], b"\x72\x01\xe9"].concat(), b"odd").await;
        }
    }

    /// Sends `payload` behind these bytes of metadata.
    pub async fn send(&mut self, checksum: Checksum, metadata: &[u8], payload: &[u8]) {
        let send =
            CommandSend { producer_id: 1, sequence_id: self.next, num_messages: Some(1), ..CommandSend::default() };
        let send = BaseCommand { r#type: Type::Send as i32, send: Some(send), ..BaseCommand::default() };
        let command = send.encode_to_vec();
        let covered = [&(metadata.len() as u32).to_be_bytes()[..], metadata, payload].concat();
        let crc = CRC32C.checksum(&covered);
        let before = match checksum {
            Checksum::Right => [&[0x0e_u8, 0x01][..], &crc.to_be_bytes()].concat(),
            Checksum::Missing => Vec::new(),
            // A broker does not verify a checksum that follows broker entry metadata (two bytes here).
            Checksum::Wrong => [&[0x0e_u8, 0x02, 0, 0, 0, 2, 8, 1, 0x0e, 0x01][..], &(!crc).to_be_bytes()].concat(),
        };
        let size = 4 + command.len() + before.len() + covered.len();
        let sizes = [(size as u32).to_be_bytes(), (command.len() as u32).to_be_bytes()].concat();
        self.connection.output().extend_from_slice(&[sizes, command, before, covered].concat());
        self.connection.flush().await.unwrap();
        self.next += 1;
    }

    /// Closes the producer, which the broker confirms only once all messages are stored.
    pub async fn finish(mut self) {
        let answer = self.connection.request("closing", |id| requests::close_producer(1, id)).await.unwrap();
        assert!(answer.success.is_some(), "{answer:?}");
    }
}
