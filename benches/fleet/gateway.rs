//! One simulated gateway. Its control link, its retries, its reports and its tags are those of a real one. It has no
//! disk, and commits every document at once. It sends one batch per minute, or else the events that it is given.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::BufMut as _;
use prost::Message as _;
use pulsar::message::proto::{CommandSend, KeyValue, MessageMetadata, ProducerAccessMode, SingleMessageMetadata};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::{sleep, sleep_until, timeout};

use crate::Fleet;
use crate::join::Member;
use tidegate_common::net::{Failure, Outage, RetrySchedule};
use tidegate_common::observe::status::LinkState;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::edge::{Secret, Uplink};
use tidegate_downlink::link::{self, Link, LinkEvent};
use tidegate_fleet::artifact::assignment::configuration_digest;
use tidegate_fleet::artifact::{Assignment, InboxMessage, SecretKey};
use tidegate_fleet::join::{BatchContent, SharedSecret, TAG_PROPERTY};
use tidegate_fleet::report::{GatewayReport, LaneBacklog, LaneProgress, ReportBody, RunProgress, RunningConfig};
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::murmur;
use tidegate_pulsar::names::{self, Shard};
use tidegate_pulsar::wire::frame::{self, Sender};
use tidegate_pulsar::wire::{Address, Cluster, Connection, Connector, Frame, Multiplexer, requests};

pub type Error = Box<dyn std::error::Error + Send + Sync>;

const PERIOD: Duration = Duration::from_secs(60);
const RECEIPT_MAX: Duration = Duration::from_secs(30);
const RUN: &str = "00ff00ff00ff00ff";
const PRODUCER: u64 = 1;
const READING: &[u8] = br#"{"temperature":21.53,"humidity":45.2,"pressure":1013.4,"battery":3.12,"state":"running"}"#;
/// Number of given events that can wait for a gateway, and thus the size of its largest batch.
const WAITING_MAX: usize = 500;

pub struct Event {
    pub device: String,
    /// In the form of RFC 3339.
    pub time: String,
    pub data: String,
}

/// The events that a gateway was given.
struct Outbox {
    waiting: Receiver<Event>,
    in_flight: Vec<Event>,
}

pub struct Gateway {
    fleet: Arc<Fleet>,
    settings: link::Settings,
    link: Link,
    multiplexer: Multiplexer,
    tag_secret: SharedSecret,
    ingest: mpsc::Sender<Event>,
    /// The sequence numbers of the last event that was accepted, and of the last that Pulsar has confirmed.
    accepted: AtomicU64,
    confirmed: AtomicU64,
    is_producing: AtomicBool,
}

/// Starts a gateway at a random moment within `retry_min_ms`, as when a fleet returns from an outage.
pub fn start(
    fleet: &Arc<Fleet>,
    (seed, credentials): &Member,
    retry_min_ms: u64,
    multiplexer: &Multiplexer,
) -> Arc<Gateway> {
    let all = &fleet.settings;
    let uplink = Uplink::default();
    let token = if all.per_connection > 1 { all.shared_token.clone() } else { credentials.token.clone().unwrap() };
    let mut addresses: Vec<_> = all.brokers.iter().map(|url| Address::parse(url).unwrap()).collect();
    addresses.rotate_left(usize::from(seed[0]) % all.brokers.len());
    let (min, phase) = (Duration::from_millis(retry_min_ms), Duration::from_millis(random::bits() >> 32));
    let settings = link::Settings {
        broker_cas: Vec::new(),
        addresses,
        connector: Connector {
            credentials: Credentials::Token(Secret::new(token)),
            ca_file: Some(all.ca_file.clone()),
            ..Connector::from(&uplink)
        },
        tenant: all.tenant.clone(),
        gateway: credentials.gateway.clone(),
        shard: Shard(credentials.shard),
        retry: RetrySchedule { min, max: uplink.retry_max, origin: Instant::now(), phase },
    };
    let (link, events) = Link::start(&fleet.tasks, multiplexer.clone(), Clock::system(), fleet.metrics.clone());
    link.sign_with(SecretKey::from_seed(seed).unwrap());
    let (multiplexer, tag_secret) = (multiplexer.clone(), credentials.tag_secret.clone());
    let (accepted, confirmed, is_producing) = Default::default();
    let (ingest, waiting) = mpsc::channel(WAITING_MAX);
    let gateway = Arc::new(Gateway {
        fleet: fleet.clone(),
        settings,
        link,
        multiplexer,
        tag_secret,
        ingest,
        accepted,
        confirmed,
        is_producing,
    });
    let this = gateway.clone();
    fleet.tasks.spawn_contained("gateway", async move {
        sleep_until(Outage::new(this.settings.retry).failed(Failure::Unreachable, Instant::now()).into()).await;
        this.link.set(Some(this.settings.clone()), 1);
        tokio::join!(this.control(events), this.deliver(Outbox { waiting, in_flight: Vec::new() }));
    });
    gateway
}

impl Gateway {
    pub fn is_connected(&self) -> bool {
        self.link.status().state == LinkState::Up && self.is_producing.load(Relaxed)
    }

    pub fn error(&self) -> Option<String> {
        Some(self.link.status()).filter(|status| status.state != LinkState::Up)?.last_error
    }

    /// Waits while the outbox is full.
    pub async fn ingest(&self, event: Event) {
        assert_eq!(self.fleet.settings.events_per_minute, 0, "a batch cannot mix given events with others");
        self.ingest.send(event).await.unwrap();
    }

    /// Reports on connecting, on an assignment, and once per period.
    async fn control(&self, mut events: Receiver<LinkEvent>) {
        let (started, mut committed) = (Instant::now(), RunningConfig::default());
        let mut due = started + PERIOD.mul_f64(random::bits() as f64 / u64::MAX as f64);
        loop {
            tokio::select! {
                event = events.recv() => match event.unwrap() {
                    LinkEvent::Connected { .. } => {}
                    LinkEvent::Inbox { bytes, .. } => committed = assigned(&bytes),
                    _ => continue,
                },
                () = sleep_until(due.into()) => due += PERIOD,
            }
            let (lane, last, confirmed) =
                (self.fleet.settings.lane.clone(), self.accepted.load(Relaxed), self.confirmed.load(Relaxed));
            let lanes = vec![LaneBacklog { name: lane.clone(), events: last - confirmed, bytes: 0, lingering: 0 }];
            let runs = vec![RunProgress { id: RUN.to_owned(), first: 1, last, after: None, closed: false }];
            let (uptime_s, next_s) = (started.elapsed().as_secs(), PERIOD.as_secs());
            let report = GatewayReport {
                gateway: self.settings.gateway.clone(),
                incarnation: RUN.to_owned(),
                process: RUN.to_owned(),
                at_ms: Some(Clock::system().unix_ms_or_zero()),
                software: env!("CARGO_PKG_VERSION").to_owned(),
                committed,
                trial: None,
                accepted: (committed.number > 0).then(|| committed.assignment_number()),
                progress: (last > 0)
                    .then_some(LaneProgress { lane, confirmed, runs, losses: Vec::new() })
                    .into_iter()
                    .collect(),
                what: ReportBody::Present { uptime_s, next_s, lanes, models: Vec::new(), health: Some(Box::default()) },
            };
            // The next report replaces one that fails.
            let _ = self.link.report(&report).await;
        }
    }

    async fn deliver(&self, mut outbox: Outbox) {
        let mut outage = Outage::new(self.settings.retry);
        let mut due = Instant::now() + PERIOD.mul_f64(random::bits() as f64 / u64::MAX as f64);
        for address in self.settings.addresses.iter().cycle() {
            let _ = Box::pin(self.produce(address, &mut due, &mut outbox)).await;
            if self.is_producing.swap(false, Relaxed) {
                outage.end();
            }
            sleep_until(outage.failed(Failure::Unreachable, Instant::now()).into()).await;
        }
    }

    /// Sends the events after the broker's last sequence ID, until the connection fails.
    async fn produce(&self, address: &Address, due: &mut Instant, outbox: &mut Outbox) -> Result<(), Error> {
        let (all, gateway) = (&self.fleet.settings, &self.settings.gateway);
        let connector = Connector { multiplexer: Some(self.multiplexer.clone()), ..self.settings.connector.clone() };
        let topic = names::lane_topic(&all.tenant, &all.lane);
        let topic = names::partition(&topic, murmur::java(gateway.as_bytes()) % all.partitions);
        let mut connection = Cluster { connector, service: (address.clone(), None) }.connect_to(&topic).await?;
        let stream = format!("{gateway}.{RUN}.{}", all.lane);
        let open = |id| requests::producer(&topic, PRODUCER, id, &stream, ProducerAccessMode::Shared);
        let opened = connection.request("opening the producer", open).await?;
        self.confirm(requests::last_sequence(&connection.broker, &topic, opened)?.unwrap_or(0));
        self.is_producing.store(true, Relaxed);
        loop {
            while *due <= Instant::now() {
                let events = if self.fleet.is_quiet.load(Relaxed) { 0 } else { all.events_per_minute };
                self.accept(events);
                *due += PERIOD;
            }
            let (first, last) = (self.confirmed.load(Relaxed) + 1, self.accepted.load(Relaxed));
            if first <= last {
                self.write_batch(&mut connection, &stream, first, last, &outbox.in_flight);
                timeout(RECEIPT_MAX, receipt(&mut connection)).await??;
                self.confirm(last);
            }
            outbox.in_flight.clear();
            tokio::select! {
                ended = receipt(&mut connection) => ended?,
                count = outbox.waiting.recv_many(&mut outbox.in_flight, WAITING_MAX) => self.accept(count as u64),
                () = sleep(due.saturating_duration_since(Instant::now())) => {}
            }
        }
    }

    fn accept(&self, events: u64) {
        self.accepted.fetch_add(events, Relaxed);
        self.fleet.accepted.fetch_add(events, Relaxed);
    }

    fn confirm(&self, last: u64) {
        self.fleet.confirmed.fetch_add(last.saturating_sub(self.confirmed.fetch_max(last, Relaxed)), Relaxed);
    }

    fn write_batch(&self, connection: &mut Connection, stream: &str, first: u64, last: u64, given: &[Event]) {
        let property = |(key, value): (&str, &str)| KeyValue { key: key.to_owned(), value: value.to_owned() };
        let (mut payload, count) = (Vec::new(), (last - first + 1) as i32);
        for seq in first..=last {
            let number = seq.to_string();
            let properties = [
                (names::STREAM, stream),
                (names::SEQ, &number),
                (names::ID, &number),
                (names::SOURCE, &self.settings.gateway),
                (names::TYPE, "reading"),
                (names::CONTENT_TYPE, "application/json"),
            ];
            let mut properties = Vec::from(properties.map(property));
            let mut data = READING;
            if let Some(event) = given.get((seq - first) as usize) {
                properties.push(property((names::SUBJECT, event.device.as_str())));
                properties.push(property((names::TIME, event.time.as_str())));
                data = event.data.as_bytes();
            }
            let payload_size = data.len() as i32;
            let single =
                SingleMessageMetadata { properties, payload_size, sequence_id: Some(seq), ..Default::default() };
            payload.put_u32(single.encoded_len() as u32);
            single.encode(&mut payload).unwrap();
            payload.extend(data);
        }
        let content =
            BatchContent { payload: &payload, compression: 0, uncompressed_size: 0, num_messages_in_batch: count };
        let publish_time_ms = Clock::system().unix_ms_or_zero();
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(count),
            highest_sequence_id: Some(last),
            properties: vec![property((TAG_PROPERTY, &self.tag_secret.tag(&content)))],
            ..Sender { producer_id: PRODUCER, name: stream, publish_time_ms }.metadata(first)
        };
        let (num_messages, highest_sequence_id) = (Some(count), Some(last));
        let send = CommandSend {
            producer_id: PRODUCER,
            sequence_id: first,
            num_messages,
            highest_sequence_id,
            ..Default::default()
        };
        frame::message(connection.output(), send, |out| {
            metadata.encode(out).unwrap();
            &payload
        });
    }
}

async fn receipt(connection: &mut Connection) -> Result<(), Error> {
    loop {
        match connection.next().await? {
            Some(Frame::Command(command)) if command.send_receipt.is_some() => return Ok(()),
            Some(Frame::Command(command)) if command.send_error.is_some() || command.close_producer.is_some() => {
                return Err("the broker ended the producer".into());
            }
            _ => {}
        }
    }
}

fn assigned(inbox: &[u8]) -> RunningConfig {
    let message = InboxMessage::decode(inbox).unwrap();
    let Assignment { epoch, number, documents, labels, .. } =
        serde_json::from_slice(message.assignment.unverified_payload()).unwrap();
    let documents: Vec<_> = documents.iter().map(|document| document.sha256).collect();
    RunningConfig { epoch, number, sha256: configuration_digest(&documents, &labels) }
}
