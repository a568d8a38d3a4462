//! Runs the broker in this process, with Tidegate's own client. The end-to-end tests cover what Tidegate needs of it.

mod durability;
mod fairness;
mod formats;
mod protocol;
mod roles;
mod storage;

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use pulsar::message::proto::{
    BaseCommand, CommandSend, CommandSubscribe, MessageIdData, MessageMetadata, ProducerAccessMode, ServerError,
    command_subscribe::InitialPosition,
};

use crate::RunningBroker;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::crc32c::CRC32C;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::wire::{Address, Connection, Connector, Frame, LinkError, frame, requests};

const TOPIC: &str = "persistent://public/default/t";
const WITHIN: Duration = Duration::from_secs(60);

/// Encodes an entry as a producer does.
pub fn entry_bytes(metadata: &MessageMetadata, data: &[u8]) -> Bytes {
    let metadata = metadata.encode_to_vec();
    let covered = [&(metadata.len() as u32).to_be_bytes()[..], &metadata, data].concat();
    [&[0x0e, 0x01][..], &CRC32C.checksum(&covered).to_be_bytes(), &covered].concat().into()
}

struct Site {
    broker: RunningBroker,
    config: CloudConfig,
    clock: Clock,
    time_ms: Arc<AtomicI64>,
    _dir: tempfile::TempDir,
}

impl Site {
    /// Starts a broker with 1 MiB of disk space, and deduplication in `public/default`.
    async fn start() -> Self {
        let (dir, mut config) = (tempfile::tempdir().unwrap(), CloudConfig::default());
        config.broker.listen.set_port(0);
        // A `Client` answers no ping, and may be idle for long on a busy machine.
        config.broker.keep_alive = Duration::from_secs(3600);
        (config.broker.dir, config.broker.disk_max) = (dir.path().to_owned(), 1 << 20);
        let (clock, time_ms) = Clock::set_to(Clock::system().unix_ms());
        let site = Self { broker: crate::start(&config, &clock).await.unwrap(), config, clock, time_ms, _dir: dir };
        site.admin("POST", "namespaces/public/default/deduplication", "true");
        site
    }

    async fn restart(&mut self) {
        assert!(self.broker.stop().await);
        self.broker = crate::start(&self.config, &self.clock).await.unwrap();
    }

    fn request(&self, method: &str, path: &str) -> ureq::http::request::Builder {
        let url = format!("http://{}/admin/v2/{path}", self.broker.address);
        let request = ureq::http::Request::builder().method(method).uri(url);
        match crate::token(&self.config.broker, "admin", None, &self.clock) {
            Ok(token) => request.header("authorization", format!("Bearer {token}")),
            Err(_) => request,
        }
    }

    fn admin(&self, method: &str, path: &str, body: &str) {
        let request = self.request(method, path).body(body).unwrap();
        tokio::task::block_in_place(|| run(request)).unwrap();
    }

    fn files(&self) -> usize {
        std::fs::read_dir(self.config.broker.dir.join("segments")).unwrap().count()
    }

    async fn connect(&self) -> Client {
        self.connect_with(Credentials::None).await
    }

    async fn connect_with(&self, credentials: Credentials) -> Client {
        self.try_connect(Connector { credentials, connect_timeout: WITHIN, ..Default::default() }).await.unwrap()
    }

    async fn try_connect(&self, connector: Connector) -> Result<Client, LinkError> {
        let address = Address::parse(&format!("pulsar://{}", self.broker.address)).unwrap();
        let mut connection = connector.connect(&address, None).await?;
        connection.accept_entries(1 << 20);
        Ok(Client(connection))
    }

    /// Opens the producer "p", and returns it with its last sequence ID.
    async fn producer(&self) -> Result<(Client, i64), ServerError> {
        let mut client = self.connect().await;
        let answer = client.ask(|id| requests::producer(TOPIC, 1, id, "p", ProducerAccessMode::Shared)).await?;
        Ok((client, answer.producer_success.unwrap().last_sequence_id()))
    }

    /// Opens a consumer of the subscription "s" with plenty of permits.
    async fn consumer(&self) -> Client {
        let mut client = self.connect().await;
        client.subscribe(true).await;
        client
    }
}

fn run(request: ureq::http::Request<&str>) -> Result<(), ureq::Error> {
    ureq::Agent::config_builder().proxy(None).build().new_agent().run(request).map(drop)
}

struct Client(Connection);

impl Client {
    async fn ask(&mut self, request: impl FnOnce(u64) -> BaseCommand) -> Result<BaseCommand, ServerError> {
        let answer = self.0.request("asking", request).await.unwrap();
        answer.error.as_ref().map(|error| error.error()).map_or(Ok(answer), Err)
    }

    async fn subscribe(&mut self, durable: bool) {
        let subscribe = CommandSubscribe {
            topic: TOPIC.to_owned(),
            subscription: "s".to_owned(),
            durable: Some(durable),
            initial_position: Some(InitialPosition::Earliest as i32),
            ..Default::default()
        };
        self.ask(|request_id| requests::subscribe(CommandSubscribe { request_id, ..subscribe })).await.unwrap();
        self.0.queue(&requests::flow(0, 10_000));
    }

    async fn frame(&mut self) -> Frame {
        let next = async {
            loop {
                if let Some(frame) = self.0.next().await.unwrap() {
                    return frame;
                }
            }
        };
        tokio::time::timeout(WITHIN, next).await.unwrap()
    }

    async fn command(&mut self) -> BaseCommand {
        let Frame::Command(command) = self.frame().await else { panic!("an entry has arrived") };
        *command
    }

    /// Sends a message whose publish time is its sequence ID, and returns its ledger and entry ID.
    async fn send(&mut self, sequence_id: u64, bytes: usize) -> Result<(u64, u64), ServerError> {
        self.send_as("p", sequence_id, bytes).await
    }

    async fn send_as(&mut self, name: &str, sequence_id: u64, bytes: usize) -> Result<(u64, u64), ServerError> {
        let metadata = frame::Sender { producer_id: 1, name, publish_time_ms: sequence_id }.metadata(sequence_id);
        let data = vec![0; bytes];
        frame::message(self.0.output(), CommandSend { producer_id: 1, sequence_id, ..Default::default() }, |out| {
            metadata.encode(out).unwrap();
            &data
        });
        let answer = self.command().await;
        let id = answer.send_receipt.ok_or_else(|| answer.send_error.unwrap().error())?.message_id.unwrap();
        Ok((id.ledger_id, id.entry_id))
    }

    /// Returns the sequence ID and the message ID of the next entry.
    async fn receive(&mut self) -> (u64, MessageIdData) {
        let Frame::Entry(entry) = self.frame().await else { panic!("a command has arrived") };
        (entry.payload.unwrap().metadata.sequence_id, entry.command.message_id)
    }
}

async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            match attempt().await {
                Some(result) => return result,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(WITHIN, attempts).await.unwrap()
}
