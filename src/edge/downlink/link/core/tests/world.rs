//! Simulation that drives the link's state machine: two brokers with three topics, a network that delays or drops
//! traffic, and a command receiver.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pulsar::message::proto::{
    CommandCloseConsumer, CommandCloseProducer, CommandConsumerStatsResponse, CommandError, CommandGetLastMessageId,
    CommandGetLastMessageIdResponse, CommandLookupTopicResponse, CommandMessage, CommandProducerSuccess,
    CommandSubscribe, CommandSuccess, MessageIdData, ServerError, base_command::Type,
    command_lookup_topic_response::LookupType, command_subscribe::InitialPosition,
};

use super::*;
use crate::link::{COMMANDS_MAX, REPORTS_MAX};
use tidegate_common::net::RetrySchedule;
use tidegate_pulsar::names;

/// A consumer that the broker has open on a connection.
#[derive(Debug)]
struct Consumer {
    channel: LinkChannel,
    permits: i64,
    next: u64,
}

#[derive(Debug)]
struct SimConnection {
    address: BrokerAddress,
    up: bool,
    /// The client has closed its end, but the broker has not noticed yet.
    zombie: bool,
    incoming: VecDeque<Input>,
    consumers: BTreeMap<u64, Consumer>,
    producers: BTreeSet<u64>,
}

/// How a broker responds to a request for the last message ID when it cannot parse that message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreadableLast {
    Refused,
    /// The broker returns the ID, but never delivers the message.
    Named,
}

pub struct World {
    pub core: LinkCore,
    pub now: Instant,
    sim_connections: BTreeMap<u64, SimConnection>,
    /// For each channel, the broker that owns its topic.
    owner: [usize; 3],
    /// Number of messages on the simulated desired-state topic. Each message's payload is its index.
    pub inbox: u64,
    /// Set if the desired-state topic ends with a message that brokers cannot parse.
    unreadable_last: Option<UnreadableLast>,
    /// Number of messages at the start of the topic that are too old to be found by a time-based rewind.
    old: u64,
    pub commands: u64,
    acked: BTreeSet<u64>,
    stored: Vec<u64>,
    last_seq: i64,
    /// Device commands that have been delivered and are still being processed.
    pub processing: Vec<Key>,
    taken: BTreeSet<u64>,
    done: BTreeSet<u64>,
    /// Index of the last desired-state message that the gateway received.
    pub last_received: Option<u64>,
    reports: u64,
    answered: BTreeMap<u64, Result<(), ReportError>>,
    pub connections: u64,
    out: Vec<Effect>,
}

fn address(broker: usize) -> Address {
    Address { host: "broker".to_owned(), port: broker as u16 + 1, tls: false }
}

fn settings(seed: u64, now: Instant) -> Settings {
    Settings {
        broker_cas: Vec::new(),
        addresses: vec![address(0), address(1)],
        connector: tidegate_pulsar::wire::Connector::default(),
        tenant: "t".to_owned(),
        gateway: "n".to_owned(),
        shard: names::Shard::FIRST,
        retry: RetrySchedule {
            min: Duration::ZERO,
            max: Duration::from_secs(300),
            origin: now,
            phase: Duration::from_millis(seed >> 32),
        },
    }
}

fn channel_of(topic: &str) -> LinkChannel {
    let parts = [
        (LinkChannel::Inbox, names::Shard::FIRST.inbox_topic("t", "n")),
        (LinkChannel::Commands, names::Shard::FIRST.commands_topic("t", "n")),
        (LinkChannel::Reports, names::Shard::FIRST.reports_topic("t")),
    ];
    parts.iter().find(|(_, name)| name == topic).map(|(part, _)| *part).unwrap()
}

fn answer(kind: Type, set: impl FnOnce(&mut BaseCommand)) -> BaseCommand {
    let mut command = BaseCommand { r#type: kind as i32, ..BaseCommand::default() };
    set(&mut command);
    command
}

fn error(request_id: u64, error: ServerError) -> BaseCommand {
    let error = CommandError { request_id, error: error as i32, message: "no".to_owned() };
    answer(Type::Error, |c| c.error = Some(error))
}

fn success(request_id: u64) -> BaseCommand {
    answer(Type::Success, |c| c.success = Some(CommandSuccess { request_id, schema: None }))
}

impl World {
    pub fn new(seed: u64) -> Self {
        let now = Instant::now();
        let mut world = Self {
            core: LinkCore::new(settings(seed, now), seed, now),
            now,
            sim_connections: BTreeMap::new(),
            owner: [0; 3],
            inbox: 0,
            unreadable_last: None,
            old: 0,
            commands: 0,
            acked: BTreeSet::new(),
            stored: Vec::new(),
            last_seq: -1,
            processing: Vec::new(),
            taken: BTreeSet::new(),
            done: BTreeSet::new(),
            last_received: None,
            reports: 0,
            answered: BTreeMap::new(),
            connections: 0,
            out: Vec::new(),
        };
        world.handle(Input::Time);
        world
    }

    pub fn handle(&mut self, input: Input) {
        let before = self.core.is_connected();
        self.core.handle(input, self.now, &mut self.out);
        for effect in std::mem::take(&mut self.out) {
            self.apply(effect, before);
        }
        assert!(self.core.connections.len() <= 3, "one connection a part is the most: {:?}", self.core.connections);
        assert!(self.processing.len() <= COMMANDS_MAX, "{} commands in hand", self.processing.len());
        assert!(self.core.sent.len() <= REPORTS_MAX);
        assert!(self.core.deadline().is_none_or(|at| at > self.now), "it would spin: {:?}", self.core);
    }

    fn apply(&mut self, effect: Effect, before: bool) {
        match effect {
            Effect::Connect(id, address, proxied) => {
                let line = SimConnection {
                    address: (address, proxied),
                    up: false,
                    zombie: false,
                    incoming: VecDeque::new(),
                    consumers: BTreeMap::new(),
                    producers: BTreeSet::new(),
                };
                assert!(self.sim_connections.insert(id, line).is_none(), "a connection's number was used twice");
            }
            // When the client closes its end, the broker notices either immediately or never.
            Effect::Drop(id) => self.leave(id, true),
            Effect::Finish(id) => self.leave(id, false),
            Effect::Send(id, command) => self.broker(id, *command),
            Effect::Publish(id, producer, seq, bytes) => self.store(id, producer, seq, &bytes),
            Effect::Answer(number, outcome) => {
                assert!(self.answered.insert(number, outcome).is_none(), "report {number} was answered twice");
            }
            Effect::Connected => {
                assert!(!before);
                self.connections += 1;
            }
            Effect::Inbox(_, bytes) => {
                let n = text(&bytes);
                // The newest message may repeat after each reconnect, but an older one must never follow it.
                assert!(self.last_received.is_none_or(|last| n >= last), "{n} after {:?}", self.last_received);
                self.last_received = Some(n);
            }
            Effect::Command(bytes, key) => {
                assert_eq!(text(&bytes), key.1);
                assert!(!self.processing.contains(&key), "{key:?} is in somebody's hands already");
                assert!(!self.done.contains(&key.1), "{key:?} was taken");
                self.processing.push(key);
            }
            Effect::Unreadable(..) => panic!("{effect:?}"),
            Effect::Opened(_) | Effect::Failed(..) | Effect::Empty(_) => {}
        }
    }

    fn leave(&mut self, id: u64, zombie: bool) {
        let Some(line) = self.sim_connections.get_mut(&id) else { return };
        line.zombie = zombie && line.up;
        if !line.zombie {
            self.sim_connections.remove(&id);
        }
    }

    fn open_connection(&mut self, id: u64) -> Option<&mut SimConnection> {
        self.sim_connections.get_mut(&id).filter(|l| l.up && !l.zombie)
    }

    /// Simulates the broker's response to a protocol command.
    fn broker(&mut self, id: u64, command: BaseCommand) {
        let (end, odd) = (self.inbox, self.unreadable_last);
        let Some(line) = self.open_connection(id) else { return };
        let here = usize::from(line.address.0.port) - 1;
        let reply = if let Some(asked) = command.lookup_topic {
            let owner = address(self.owner[channel_of(&asked.topic) as usize]);
            Some(answer(Type::LookupResponse, |c| {
                c.lookup_topic_response = Some(CommandLookupTopicResponse {
                    broker_service_url: Some(format!("pulsar://{}", owner.authority())),
                    response: Some(LookupType::Connect as i32),
                    request_id: asked.request_id,
                    ..CommandLookupTopicResponse::default()
                });
            }))
        } else if let Some(asked) = command.subscribe {
            Some(self.subscribe(id, here, &asked))
        } else if let Some(asked) = command.get_last_message_id {
            Some(last_message(&asked, line.consumers.contains_key(&asked.consumer_id), odd, end))
        } else if let Some(asked) = command.consumer_stats {
            let left = line.consumers.get(&asked.consumer_id).map(|consumer| end.saturating_sub(consumer.next));
            Some(answer(Type::ConsumerStatsResponse, |c| {
                c.consumer_stats_response = Some(CommandConsumerStatsResponse {
                    request_id: asked.request_id,
                    msg_backlog: left,
                    ..CommandConsumerStatsResponse::default()
                });
            }))
        } else if let Some(asked) = command.producer {
            let busy = self.sim_connections.values().any(|l| !l.producers.is_empty());
            Some(if self.owner[LinkChannel::Reports as usize] != here {
                error(asked.request_id, ServerError::ServiceNotReady)
            } else if busy {
                error(asked.request_id, ServerError::ProducerBusy)
            } else {
                self.open_connection(id).unwrap().producers.insert(asked.producer_id);
                let last = self.last_seq;
                answer(Type::ProducerSuccess, |c| {
                    c.producer_success = Some(CommandProducerSuccess {
                        request_id: asked.request_id,
                        producer_name: asked.producer_name.clone().unwrap(),
                        last_sequence_id: Some(last),
                        ..CommandProducerSuccess::default()
                    });
                })
            })
        } else if let Some(closed) = command.close_consumer {
            line.consumers.remove(&closed.consumer_id);
            Some(success(closed.request_id))
        } else if let Some(closed) = command.close_producer {
            line.producers.remove(&closed.producer_id);
            Some(success(closed.request_id))
        } else {
            self.consume(id, command);
            None
        };
        if let (Some(reply), Some(line)) = (reply, self.open_connection(id)) {
            line.incoming.push_back(Input::Command(id, Box::new(reply)));
        }
        self.dispatch();
    }

    fn subscribe(&mut self, id: u64, here: usize, asked: &CommandSubscribe) -> BaseCommand {
        let channel = channel_of(&asked.topic);
        if self.owner[channel as usize] != here {
            return error(asked.request_id, ServerError::ServiceNotReady);
        }
        let durable = asked.durable.unwrap();
        let busy = |l: &SimConnection| l.consumers.values().any(|c| c.channel == channel);
        if durable && self.sim_connections.values().any(busy) {
            return error(asked.request_id, ServerError::ConsumerBusy);
        }
        let next = match &asked.start_message_id {
            None => {
                assert_eq!(asked.initial_position, Some(InitialPosition::Earliest as i32));
                0
            }
            Some(at) if at.ledger_id == i64::MAX as u64 => self.inbox,
            Some(at) if at.ledger_id == u64::MAX => asked.start_message_rollback_duration_sec.map_or(0, |_| self.old),
            Some(at) => at.entry_id,
        };
        let consumer = Consumer { channel, permits: 0, next };
        assert!(self.open_connection(id).unwrap().consumers.insert(asked.consumer_id, consumer).is_none());
        success(asked.request_id)
    }

    /// Handles flow permits, acknowledgments and redelivery requests.
    fn consume(&mut self, id: u64, command: BaseCommand) {
        let Some(line) = self.sim_connections.get_mut(&id) else { return };
        if let Some(flow) = command.flow
            && let Some(consumer) = line.consumers.get_mut(&flow.consumer_id)
        {
            consumer.permits += i64::from(flow.message_permits);
        } else if let Some(again) = command.redeliver_unacknowledged_messages
            && let Some(consumer) = line.consumers.get_mut(&again.consumer_id)
        {
            consumer.next = 0;
        } else if let Some(ack) = command.ack
            && let Some(consumer) = line.consumers.get(&ack.consumer_id)
            && consumer.channel == LinkChannel::Commands
        {
            for id in ack.message_id {
                assert!(self.taken.contains(&id.entry_id), "{} is acknowledged and was not taken", id.entry_id);
                self.acked.insert(id.entry_id);
            }
        }
    }

    /// Delivers available messages to every consumer that has permits.
    fn dispatch(&mut self) {
        for (id, line) in &mut self.sim_connections {
            for (consumer_id, consumer) in &mut line.consumers {
                let end = if consumer.channel == LinkChannel::Inbox { self.inbox } else { self.commands };
                while consumer.permits > 0 && consumer.next < end {
                    let entry_id = consumer.next;
                    consumer.next += 1;
                    if consumer.channel == LinkChannel::Commands && self.acked.contains(&entry_id) {
                        continue;
                    }
                    consumer.permits -= 1;
                    let to = CommandMessage {
                        consumer_id: *consumer_id,
                        message_id: MessageIdData { ledger_id: 1, entry_id, ..MessageIdData::default() },
                        ..CommandMessage::default()
                    };
                    let content = Ok(vec![Bytes::from(entry_id.to_string())]);
                    line.incoming.push_back(Input::Message(*id, Box::new(Incoming { to, permits: Some(1), content })));
                }
                assert!(consumer.permits <= COMMANDS_MAX as i64, "too much room: {consumer:?}");
            }
        }
    }

    fn store(&mut self, id: u64, producer: u64, seq: u64, bytes: &[u8]) {
        let last = self.last_seq;
        let Some(line) = self.open_connection(id).filter(|l| l.producers.contains(&producer)) else { return };
        assert!(seq as i64 > last, "a producer began below the broker's last sequence");
        let receipt = pulsar::message::proto::CommandSendReceipt {
            producer_id: producer,
            sequence_id: seq,
            message_id: None,
            highest_sequence_id: None,
        };
        line.incoming
            .push_back(Input::Command(id, Box::new(answer(Type::SendReceipt, |c| c.send_receipt = Some(receipt)))));
        self.last_seq = seq as i64;
        self.stored.push(text(bytes));
    }

    // Events that tests can inject.

    /// Completes one pending connection attempt, successfully if `works`.
    pub fn connect(&mut self, works: bool) {
        let Some(id) = self.sim_connections.iter().find(|(_, l)| !l.up).map(|(id, _)| *id) else { return };
        if works {
            self.sim_connections.get_mut(&id).unwrap().up = true;
            self.handle(Input::Up(id));
        } else {
            self.cut(id);
        }
    }

    /// Completes all connection attempts, failing those to broker `away`. Returns the number of failures.
    pub fn connect_except(&mut self, away: usize) -> usize {
        let mut failed = 0;
        while let Some(line) = self.sim_connections.values().find(|line| !line.up) {
            let works = line.address.0 != address(away);
            failed += usize::from(!works);
            self.connect(works);
        }
        failed
    }

    fn cut(&mut self, id: u64) {
        let broker = self.sim_connections[&id].address.0.authority();
        self.leave(id, true);
        self.handle(Input::Lost(id, LinkError::Lost { broker, reason: "cut".to_owned() }));
    }

    /// Cuts the `n`th open connection.
    pub fn cut_one(&mut self, n: usize) {
        let ids: Vec<u64> = self.sim_connections.iter().filter(|(_, l)| l.up && !l.zombie).map(|(id, _)| *id).collect();
        if !ids.is_empty() {
            self.cut(ids[n % ids.len()]);
        }
    }

    /// Simulates a crash and restart, without closing any connection.
    pub fn restart(&mut self, seed: u64) {
        self.sim_connections.retain(|_, l| l.up);
        // The new process numbers its connections from the start again.
        let old = std::mem::take(&mut self.sim_connections);
        self.sim_connections
            .extend(old.into_iter().map(|(id, line)| (id + (1 << 32), SimConnection { zombie: true, ..line })));
        for number in 1..=self.reports {
            self.answered.entry(number).or_insert(Err(ReportError::Stopped));
        }
        (self.processing, self.done, self.last_received) = (Vec::new(), BTreeSet::new(), None);
        self.core = LinkCore::new(settings(seed, self.now), seed, self.now);
        self.handle(Input::Time);
    }

    /// Lets the brokers detect dead connections.
    pub fn drop_dead_connections(&mut self) {
        self.sim_connections.retain(|_, l| !l.zombie);
    }

    /// Delivers up to `n` inputs that are in flight.
    pub fn deliver(&mut self, n: usize) {
        for _ in 0..n {
            let coming = self.sim_connections.iter_mut().find(|(_, l)| l.up && !l.zombie && !l.incoming.is_empty());
            let Some(input) = coming.and_then(|(_, l)| l.incoming.pop_front()) else { return };
            self.handle(input);
        }
    }

    /// Simulates a topic unload: closes the topic's producer or consumer, and moves the topic to broker `owner`.
    pub fn unload(&mut self, part: LinkChannel, owner: usize) {
        self.owner[part as usize] = owner;
        for (id, line) in &mut self.sim_connections {
            let mut closed = Vec::new();
            line.consumers.retain(|consumer, c| {
                let stays = c.channel != part;
                if !stays {
                    let close = CommandCloseConsumer { consumer_id: *consumer, request_id: 0 };
                    closed.push(answer(Type::CloseConsumer, |c| c.close_consumer = Some(close)));
                }
                stays
            });
            if part == LinkChannel::Reports {
                for producer_id in std::mem::take(&mut line.producers) {
                    let close = CommandCloseProducer { producer_id, request_id: 0 };
                    closed.push(answer(Type::CloseProducer, |c| c.close_producer = Some(close)));
                }
            }
            line.incoming.extend(closed.into_iter().map(|c| Input::Command(*id, Box::new(c))));
        }
    }

    /// Appends a message that brokers cannot parse. If `long_ago` is set, all earlier messages become too old to be
    /// found by a time-based rewind.
    pub fn append_unreadable(&mut self, how: UnreadableLast, long_ago: bool) {
        self.unreadable_last = Some(how);
        self.old = if long_ago { self.inbox } else { self.old };
    }

    pub fn append_inbox(&mut self) {
        self.inbox += 1;
        self.unreadable_last = None;
        self.dispatch();
    }

    pub fn append_command(&mut self) {
        self.commands += 1;
        self.dispatch();
    }

    /// Completes the `n`th command in progress. `taken` is `true` to acknowledge it, or `false` to have it redelivered.
    pub fn finish_command(&mut self, n: usize, taken: bool) {
        if self.processing.is_empty() {
            return;
        }
        let key = self.processing.remove(n % self.processing.len());
        if taken {
            self.taken.insert(key.1);
            self.done.insert(key.1);
        }
        self.handle(Input::Settled(key, taken));
    }

    pub fn is_acknowledged(&self, command: u64) -> bool {
        self.acked.contains(&command)
    }

    pub fn report(&mut self) -> u64 {
        self.reports += 1;
        self.handle(Input::Report(self.reports, self.reports.to_string().into_bytes()));
        self.reports
    }

    pub fn advance(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.handle(Input::Time);
    }

    /// Returns the result of report `n`, or `None` if there is none yet.
    pub fn report_result(&self, n: u64) -> Option<Result<(), ReportError>> {
        self.answered.get(&n).cloned()
    }

    /// Stops injecting faults and runs until everything has been delivered. Panics if that takes more than 400 rounds.
    pub fn run_until_idle(&mut self) {
        let last = self.report();
        let mut retry = last;
        for _ in 0..400 {
            self.drop_dead_connections();
            while self.sim_connections.values().any(|l| !l.up) {
                self.connect(true);
            }
            self.deliver(1000);
            while !self.processing.is_empty() {
                self.finish_command(0, true);
            }
            self.deliver(1000);
            if self.answered.get(&retry).is_some_and(Result::is_err) {
                retry = self.report();
                self.deliver(1000);
            }
            let heard = self.inbox == 0 || self.last_received == Some(self.inbox - 1);
            let stored = self.answered.get(&retry) == Some(&Ok(()));
            if self.core.is_connected() && heard && stored && self.acked.len() as u64 == self.commands {
                return self.check();
            }
            let next = self.core.deadline().map_or(Duration::from_secs(1), |at| at.saturating_duration_since(self.now));
            self.advance(next.as_millis() as u64 + 1);
        }
        panic!("it does not come to rest: {:#?}\n{:#?}", self.core, self.sim_connections);
    }

    fn check(&self) {
        for (number, outcome) in &self.answered {
            if outcome.is_ok() {
                assert!(self.stored.contains(number), "report {number} is said to be stored");
            }
        }
        assert_eq!(self.answered.len() as u64, self.reports, "a report was never answered");
        let unique: BTreeSet<_> = self.stored.iter().collect();
        assert_eq!(unique.len(), self.stored.len(), "the broker's rule drops repetitions");
    }
}

fn text(bytes: &[u8]) -> u64 {
    std::str::from_utf8(bytes).unwrap().parse().unwrap()
}

/// Builds the broker's response to a request for the last message ID. An unload may have closed the topic in the
/// meantime.
fn last_message(asked: &CommandGetLastMessageId, is_open: bool, odd: Option<UnreadableLast>, end: u64) -> BaseCommand {
    let entry_id = if odd == Some(UnreadableLast::Named) { end } else { end.wrapping_sub(1) };
    if !is_open {
        error(asked.request_id, ServerError::MetadataError)
    } else if odd == Some(UnreadableLast::Refused) {
        error(asked.request_id, ServerError::UnknownError)
    } else {
        answer(Type::GetLastMessageIdResponse, |c| {
            c.get_last_message_id_response = Some(CommandGetLastMessageIdResponse {
                last_message_id: MessageIdData { ledger_id: 1, entry_id, ..MessageIdData::default() },
                request_id: asked.request_id,
                consumer_mark_delete_position: None,
            });
        })
    }
}
