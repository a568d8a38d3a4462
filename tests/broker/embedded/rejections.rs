//! The embedded broker refuses unsupported features and malformed input, and keeps serving its other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;
use prost::Message as _;
use pulsar::message::proto::{
    BaseCommand, CommandConnect, CommandNewTxn, CommandSend, ProducerAccessMode, ServerError, base_command::Type,
};

use super::strangers::silent_connections;
use crate::support::broker::Broker;
use crate::support::web;
use tidegate_pulsar::wire::{frame, requests};

const TOPIC: &str = "persistent://public/default/readings";

/// A socket to the broker, which takes any bytes.
struct Socket(TcpStream, BytesMut);

impl Socket {
    fn open(broker: &Broker) -> Self {
        let stream = TcpStream::connect(broker.service_url().trim_start_matches("pulsar://")).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Self(stream, BytesMut::new())
    }

    fn connected(broker: &Broker) -> Self {
        let mut socket = Self::open(broker);
        let connect = Some(CommandConnect { protocol_version: Some(19), ..Default::default() });
        let response = socket.ask(&BaseCommand { r#type: Type::Connect as i32, connect, ..Default::default() });
        assert!(response.connected.is_some(), "{response:?}");
        socket
    }

    fn producer(broker: &Broker, name: &str) -> Self {
        let mut socket = Self::connected(broker);
        let response = socket.ask(&requests::producer(TOPIC, 1, 1, name, ProducerAccessMode::Shared));
        assert!(response.producer_success.is_some(), "{response:?}");
        socket
    }

    fn connect_as_gateway(&mut self) -> BaseCommand {
        let client_version = "Tidegate-0-keepalive-600-instance-7".to_owned();
        let connect = Some(CommandConnect { client_version, protocol_version: Some(19), ..Default::default() });
        self.ask(&BaseCommand { r#type: Type::Connect as i32, connect, ..Default::default() })
    }

    fn ask(&mut self, command: &BaseCommand) -> BaseCommand {
        self.exchange(&framed(&command.encode_to_vec(), b"")).expect("the connection was closed")
    }

    /// Returns the next command from the broker, or `None` if it closes the connection.
    fn exchange(&mut self, bytes: &[u8]) -> Option<BaseCommand> {
        self.0.write_all(bytes).unwrap();
        let mut buffer = [0; 4096];
        loop {
            if let Some(command) = frame::next_command(&mut self.1).unwrap() {
                return Some(command);
            }
            match self.0.read(&mut buffer) {
                Ok(0) => return None,
                Ok(count) => self.1.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("no response: {error}"),
            }
        }
    }

    /// Sends a valid message, and returns the number of its entry.
    fn publish(&mut self) -> u64 {
        let response = self.exchange(&message(CommandSend::default())).unwrap();
        response.send_receipt.expect("no receipt").message_id.unwrap().entry_id
    }
}

/// Starts a broker on which the first client creates [`TOPIC`].
fn start() -> Broker {
    let broker = Broker::embedded();
    let policy = r#"{"allowAutoTopicCreation": true, "topicType": "non-partitioned"}"#;
    broker.admin("POST", "namespaces/public/default/autoTopicCreation", policy);
    broker
}

fn framed(command: &[u8], payload: &[u8]) -> Vec<u8> {
    let sizes = [4 + command.len() + payload.len(), command.len()].map(|size| (size as u32).to_be_bytes());
    [&sizes.concat()[..], command, payload].concat()
}

fn send_command(send: CommandSend) -> Vec<u8> {
    let send = Some(CommandSend { producer_id: 1, ..send });
    BaseCommand { r#type: Type::Send as i32, send, ..Default::default() }.encode_to_vec()
}

/// Returns a frame with one message and its checksum.
fn message(send: CommandSend) -> Vec<u8> {
    let metadata = frame::Sender { producer_id: 1, name: "press", publish_time_ms: 7 }.metadata(0).encode_to_vec();
    let entry = [&(metadata.len() as u32).to_be_bytes()[..], &metadata, b"21.5"].concat();
    let checksum = tidegate_common::sys::crc32c::CRC32C.checksum(&entry).to_be_bytes();
    framed(&send_command(send), &[&[0x0e, 0x01][..], &checksum, &entry].concat())
}

/// Returns the status and the body of an admin request.
fn admin(broker: &Broker, method: &str, path: &str, body: &str) -> (u16, String) {
    let url = format!("{}/admin/v2/{path}", broker.admin_url());
    let request = ureq::http::Request::builder().method(method).uri(url).header("content-type", "application/json");
    let agent = web::config().http_status_as_error(false).build().new_agent();
    let mut response = agent.run(request.body(body).unwrap()).unwrap();
    (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
}

#[test]
fn embedded_broker_rejects_unsupported_features_by_name() {
    let broker = start();
    let mut socket = Socket::producer(&broker, "press");
    let new_txn = Some(CommandNewTxn { request_id: 2, ..Default::default() });
    let begun = socket.ask(&BaseCommand { r#type: Type::NewTxn as i32, new_txn, ..Default::default() });
    let begun = begun.new_txn_response.unwrap();
    let send = CommandSend { txnid_least_bits: Some(1), txnid_most_bits: Some(1), ..Default::default() };
    let sent = socket.exchange(&message(send)).unwrap().send_error.unwrap();
    for (code, text) in [(begun.error(), begun.message()), (sent.error(), sent.message.as_str())] {
        assert_eq!(code, ServerError::NotAllowedError);
        assert!(text.contains("does not support transactions"), "{text}");
    }

    let partitioned = r#"{"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 2}"#;
    for (method, path, body, limit) in [
        ("PUT", "clusters/west", "{}", "geo-replication"),
        ("POST", "namespaces/public/default/replication", r#"["west"]"#, "clusters other than its own"),
        ("POST", "namespaces/public/default/autoTopicCreation", partitioned, "creation of partitioned topics"),
        ("PUT", "persistent/public/default/readings/offload", "{}", "this PUT request"),
        ("PUT", "non-persistent/public/default/readings", "", "this PUT request"),
    ] {
        let (status, reason) = admin(&broker, method, path, body);
        assert!(status == 405 && reason.contains(limit), "{method} {path}: {status} {reason}");
    }
}

#[test]
fn embedded_broker_reports_missing_topic_when_auto_creation_is_off() {
    let broker = start();
    let mut socket = Socket::connected(&broker);
    let request = requests::partitions(TOPIC, 1);
    assert_eq!(socket.ask(&request).partition_metadata_response.unwrap().partitions, Some(0));
    // The generated types lack field 6, `metadata_auto_creation_enabled`.
    let fields = [request.partition_metadata.unwrap().encode_to_vec(), vec![6 << 3, 0]].concat();
    let command = [&[0x08, 21, 0xaa, 0x01, fields.len() as u8][..], &fields].concat();
    let response = socket.exchange(&framed(&command, b"")).unwrap().partition_metadata_response.unwrap();
    assert_eq!(response.error(), ServerError::TopicNotFound);
}

#[test]
fn malformed_broker_frame_affects_only_its_sender() {
    let broker = start();
    let mut bystander = Socket::producer(&broker, "bystander");
    let first = bystander.publish();

    let ping = framed(&requests::ping().encode_to_vec(), b"");
    assert_eq!(Socket::open(&broker).exchange(&ping), None, "a command before CONNECT");
    for (what, bytes) in [
        ("an empty frame", vec![0; 4]),
        ("a frame of 16 MB", vec![0, 0xff, 0xff, 0xff]),
        ("a command that is longer than its frame", vec![0, 0, 0, 4, 0, 0, 0, 9]),
        ("a command that is not protobuf", framed(&[0xff; 12], b"")),
        ("an unknown command", framed(&[0x08, 0xe7, 0x07], b"")),
    ] {
        assert_eq!(Socket::open(&broker).exchange(&bytes), None, "{what} as the first frame");
        assert_eq!(Socket::connected(&broker).exchange(&bytes), None, "{what}");
    }

    let mut damaged = message(CommandSend::default());
    *damaged.last_mut().unwrap() ^= 1;
    let error = Socket::producer(&broker, "damaged").exchange(&damaged).unwrap().send_error.unwrap();
    assert_eq!(error.error(), ServerError::ChecksumError);
    for (name, entry) in [("empty", &b""[..]), ("short", &[0, 0, 0, 9, 1]), ("garbled", &[0, 0, 0, 2, 0xff, 0xff])] {
        let response = Socket::producer(&broker, name).exchange(&framed(&send_command(CommandSend::default()), entry));
        assert!(response.as_ref().is_none_or(|response| response.send_error.is_some()), "{name}: {response:?}");
    }
    for (topic, reason) in [("a/b", "is not a topic name"), (&"x".repeat(600), "the limit is 512")] {
        let error = bystander.ask(&requests::producer(topic, 2, 2, "press", ProducerAccessMode::Shared)).error.unwrap();
        assert!(error.message.contains(reason), "{error:?}");
    }

    let mut stalled = Socket::connected(&broker);
    stalled.0.write_all(&ping[..5]).unwrap();
    assert_eq!(bystander.publish(), first + 1, "nothing else was stored");
}

#[test]
fn malformed_admin_request_is_rejected_with_reason() {
    let broker = start();
    let mut bystander = Socket::producer(&broker, "bystander");
    let first = bystander.publish();
    for (method, path, body, expected, text) in [
        ("POST", "namespaces/public/default/retention", "{", 400, "invalid body"),
        ("POST", "namespaces/public/default/deduplication", r#""maybe""#, 400, "expected a boolean"),
        ("PUT", "persistent/public/default/lane/partitions", "-1", 400, "invalid body"),
        ("PUT", "persistent/public/default/lane/partitions", "4000000000", 412, "partitions"),
        ("PUT", "persistent/public/default/..%2F..%2Fup", "", 412, "is not a topic name"),
        ("PUT", "persistent/public/missing/lane", "", 404, "Namespace"),
        ("PUT", "tenants/large", &" ".repeat(65537), 400, "at most 65536 bytes"),
    ] {
        let (status, reason) = admin(&broker, method, path, body);
        assert!(status == expected && reason.contains(text), "{method} {path}: {status} {reason}");
    }
    let (mut socket, mut response) = (Socket::open(&broker), String::new());
    socket.0.write_all(b"hello there\r\n\r\n").unwrap();
    socket.0.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert_eq!(bystander.publish(), first + 1);
}

#[test]
#[ignore = "needs many open files"]
fn broker_that_is_full_of_gateways_states_its_limit_and_still_serves_the_cloud() {
    assert!(tidegate_common::sys::limits::raise_open_files(4500).unwrap() >= 4500, "see `ulimit -Hn`");
    let (broker, mut gateways) = (start(), Vec::new());
    let refusal = loop {
        let mut socket = Socket::open(&broker);
        match socket.connect_as_gateway().error {
            Some(error) => break error.message,
            None => gateways.push(socket),
        }
    };
    assert!(refusal.contains("at most 3840 gateways") && (3830..=3840).contains(&gateways.len()), "{refusal}");
    let mut cloud: Vec<_> = (0..200).map(|n| Socket::producer(&broker, &format!("cloud-{n}"))).collect();
    assert_eq!(cloud[199].publish(), 0);
}

#[test]
#[ignore = "needs many open files"]
fn strangers_give_their_connection_slots_to_gateways() {
    assert!(tidegate_common::sys::limits::raise_open_files(4500).unwrap() >= 4500, "see `ulimit -Hn`");
    let broker = start();
    let mut bystander = Socket::producer(&broker, "bystander");
    let port = bystander.0.peer_addr().unwrap().port();
    let _strangers = silent_connections(port, 3900);
    // Together, they are more than the port holds.
    let mut gateways: Vec<_> = (0..400).map(|_| Socket::open(&broker)).collect();
    for gateway in &mut gateways {
        assert_eq!(gateway.connect_as_gateway().error, None);
    }
    assert_eq!(bystander.publish(), 0, "the oldest connection has authenticated, and stays");
}
