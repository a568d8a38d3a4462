//! Opens a channel: looks up the topic's broker, connects to it, and creates the consumer or producer. `[pure]`
//!
//! The inbox needs two readers in sequence. The first starts at the end of the topic and requests the ID of the last
//! message; the second starts at that message. A message published in between is either the last one or follows it.
//! `last_message` handles a last message that cannot be read.
//!
//! Observed on Pulsar 4.0.7 (checked by tests/fleet/control_link.rs): a reader's start position is inclusive, even
//! without a batch index. After an unload or a restart the broker still returns the last message ID, although its
//! ledger is closed.

use std::time::Instant;

use pulsar::message::proto::{
    BaseCommand, CommandSubscribe, ProducerAccessMode, command_subscribe::InitialPosition, command_subscribe::SubType,
};

use super::{BrokerConnection, ChannelState, Effect, LinkChannel, LinkCore, send, unacked};
use crate::link::COMMANDS_MAX;
use tidegate_common::net::Grace;
use tidegate_pulsar::wire::LinkError;
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::lookup::{BrokerAddress, Lookup};
use tidegate_pulsar::wire::requests::{self, NO_ENTRY, Start};

/// Name of the durable subscription to a gateway's commands.
const COMMANDS_SUBSCRIPTION: &str = "tidegate";

/// Flow control permits for the reader of the desired-state topic. One is enough, because only the newest message
/// matters.
const INBOX_PERMITS: u32 = 1;

/// An in-progress attempt to open a Pulsar producer or consumer, from the topic lookup to the broker's confirmation.
#[derive(Clone, Debug)]
pub struct Step {
    wire: u64,
    /// The service address at which the lookup started.
    service: BrokerAddress,
    phase: OpenPhase,
    /// ID and send time of the pending request to the broker. `None` until the connection is established.
    request: Option<(u64, Instant)>,
}

#[derive(Clone, Debug)]
enum OpenPhase {
    Lookup(Box<Lookup>),
    Producer { id: u64 },
    Consumer { id: u64 },
    ReaderAtEnd { id: u64 },
    LastMessage { id: u64 },
    ReaderAt { id: u64, start: Start },
}

enum NextStep {
    At(BrokerAddress, OpenPhase),
    Here(OpenPhase),
    Open(u64),
}

impl Step {
    pub fn wire(&self) -> u64 {
        self.wire
    }

    pub fn is_answered_by(&self, wire: u64, request: u64) -> bool {
        self.wire == wire && self.request.is_some_and(|(pending, _)| pending == request)
    }

    /// Returns the time at which the pending request times out. Connecting has its own timeout.
    pub fn deadline(&self, grace: Grace) -> Option<Instant> {
        self.request.map(|(_, at)| grace.extend(at + REQUEST_TIMEOUT))
    }

    /// Returns a phrase such as "looking up the topic" that describes the current step in a timeout error.
    pub fn description(&self) -> &'static str {
        match self.phase {
            OpenPhase::Lookup(_) => "looking up the topic",
            OpenPhase::Producer { .. } => "opening the producer",
            OpenPhase::Consumer { .. } | OpenPhase::ReaderAtEnd { .. } | OpenPhase::ReaderAt { .. } => "subscribing",
            OpenPhase::LastMessage { .. } => "asking for the last message",
        }
    }

    /// Returns the connection ID and the producer or consumer ID, or `None` while the topic lookup is still in
    /// progress.
    pub fn at_broker(&self) -> Option<(u64, u64)> {
        let id = match self.phase {
            OpenPhase::Lookup(_) => return None,
            OpenPhase::LastMessage { id } => id,
            OpenPhase::Producer { id }
            | OpenPhase::Consumer { id }
            | OpenPhase::ReaderAtEnd { id }
            | OpenPhase::ReaderAt { id, .. } => {
                self.request?;
                id
            }
        };
        Some((self.wire, id))
    }
}

impl LinkCore {
    /// Starts opening a producer or consumer by looking up the broker that owns its topic.
    pub(super) fn start_opening(&mut self, channel: LinkChannel, now: Instant, out: &mut Vec<Effect>) {
        let addresses = &self.settings.addresses;
        let Some(address) = addresses.get(self.attempt % addresses.len().max(1)) else { return };
        let service: BrokerAddress = (address.clone(), None);
        self.slot_mut(channel).service = Some(service.0.clone());
        let wire = self.connection_to(&service, out);
        let phase = OpenPhase::Lookup(Box::new(Lookup::new(&service, &self.slot(channel).topic)));
        self.slot_mut(channel).state = ChannelState::Opening(Step { wire, service, phase, request: None });
        self.proceed(channel, now, out);
    }

    fn connection_to(&mut self, address: &BrokerAddress, out: &mut Vec<Effect>) -> u64 {
        if let Some(wire) = self.connections.iter().find(|connection| connection.address == *address) {
            return wire.id;
        }
        let id = self.next_id();
        self.connections.push(BrokerConnection { id, address: address.clone(), up: false });
        out.push(Effect::Connect(id, address.0.clone(), address.1.clone()));
        id
    }

    /// Sends the next request needed to open a producer or consumer, if the broker connection is up.
    pub(super) fn proceed(&mut self, channel: LinkChannel, now: Instant, out: &mut Vec<Effect>) {
        let request = self.next_id();
        let reader = |id: u64| format!("inbox.{}.{id}", self.name);
        let slot = &self.slots[channel as usize];
        let ChannelState::Opening(step) = &slot.state else { return };
        let up = self.connections.iter().any(|connection| connection.id == step.wire && connection.up);
        if step.request.is_some() || !up {
            return;
        }
        let wire = step.wire;
        let topic = slot.topic.as_str();
        let command = match &step.phase {
            OpenPhase::Lookup(lookup) => lookup.request(request),
            OpenPhase::Producer { id } => {
                requests::producer(topic, *id, request, &self.name, ProducerAccessMode::Shared)
            }
            OpenPhase::Consumer { id } => subscribe_commands(topic, *id, request, &self.name),
            OpenPhase::ReaderAtEnd { id } => requests::reader(topic, reader(*id), *id, request, Start::Latest),
            OpenPhase::LastMessage { id } => requests::last_message(*id, request),
            OpenPhase::ReaderAt { id, start } => requests::reader(topic, reader(*id), *id, request, start.clone()),
        };
        out.push(send(wire, command));
        if let ChannelState::Opening(step) = &mut self.slot_mut(channel).state {
            step.request = Some((request, now));
        }
    }

    /// Handles the broker's response to a request that was sent while opening a producer or consumer.
    pub(super) fn handle_response(
        &mut self,
        channel: LinkChannel,
        answer: BaseCommand,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let ChannelState::Opening(step) = &self.slot(channel).state else { return };
        let step = step.clone();
        let (wire, phase) = match self.next(channel, &step, answer, out) {
            Ok(NextStep::At(address, next_phase)) => (self.connection_to(&address, out), next_phase),
            Ok(NextStep::Here(next_phase)) => (step.wire, next_phase),
            Ok(NextStep::Open(id)) => return self.open(channel, step.wire, id, now, out),
            Err(error) => return self.fail(channel, error, now, out),
        };
        self.slot_mut(channel).state = ChannelState::Opening(Step { wire, phase, request: None, ..step });
        self.proceed(channel, now, out);
    }

    fn next(
        &mut self,
        channel: LinkChannel,
        step: &Step,
        answer: BaseCommand,
        out: &mut Vec<Effect>,
    ) -> Result<NextStep, LinkError> {
        let broker = self.broker_of(channel);
        let topic = self.slot(channel).topic.clone();
        match step.phase.clone() {
            OpenPhase::Lookup(mut lookup) => match lookup.handle_response(&broker, answer)? {
                Some(address) => {
                    let id = self.next_id();
                    let phase = match channel {
                        LinkChannel::Inbox => OpenPhase::ReaderAtEnd { id },
                        LinkChannel::Commands => OpenPhase::Consumer { id },
                        LinkChannel::Reports => OpenPhase::Producer { id },
                    };
                    Ok(NextStep::At(address, phase))
                }
                None => Ok(NextStep::At(lookup.next().clone(), OpenPhase::Lookup(lookup))),
            },
            OpenPhase::Producer { id } => {
                // Continue from the broker's last sequence ID, or deduplication would drop new reports.
                self.last_seq = requests::last_sequence(&broker, &topic, answer)?.unwrap_or(0);
                Ok(NextStep::Open(id))
            }
            OpenPhase::Consumer { id } | OpenPhase::ReaderAt { id, .. } => {
                requests::subscribed(&broker, &topic, answer).map(|()| NextStep::Open(id))
            }
            OpenPhase::ReaderAtEnd { id } => {
                requests::subscribed(&broker, &topic, answer).map(|()| NextStep::Here(OpenPhase::LastMessage { id }))
            }
            OpenPhase::LastMessage { id } => {
                let last = requests::parse_last_message(&broker, &topic, answer)?.map(|found| found.last_message_id);
                if last.as_ref().is_some_and(|last| last.entry_id == NO_ENTRY) {
                    out.push(Effect::Empty(step.service.0.clone()));
                    return Ok(NextStep::Open(id));
                }
                if last.as_ref().is_some_and(|last| self.skipped == Some(unacked::key(last))) {
                    return Ok(NextStep::Open(id));
                }
                let request = self.next_id();
                out.push(send(step.wire, requests::close_consumer(id, request)));
                let start = self.search.start(last);
                Ok(NextStep::Here(OpenPhase::ReaderAt { id: self.next_id(), start }))
            }
        }
    }

    /// Opens a new reader of the desired-state topic at `start`, on the same connection as the previous reader.
    pub(super) fn reopen_inbox(&mut self, start: Start, now: Instant, out: &mut Vec<Effect>) {
        let wire = self.slot(LinkChannel::Inbox).state.wire();
        let Some(BrokerConnection { id: wire, address, .. }) =
            self.connections.iter().find(|connection| Some(connection.id) == wire)
        else {
            return;
        };
        let wire = *wire;
        let service = address.clone();
        let phase = OpenPhase::ReaderAt { id: self.next_id(), start };
        self.slot_mut(LinkChannel::Inbox).state = ChannelState::Opening(Step { wire, service, phase, request: None });
        self.proceed(LinkChannel::Inbox, now, out);
    }

    fn open(&mut self, channel: LinkChannel, wire: u64, id: u64, now: Instant, out: &mut Vec<Effect>) {
        self.slot_mut(channel).state = ChannelState::Open { wire, id, since: now };
        match channel {
            LinkChannel::Inbox => {
                self.search.opened(now);
                out.push(send(wire, requests::flow(id, INBOX_PERMITS)));
            }
            LinkChannel::Commands => out.push(send(wire, requests::flow(id, COMMANDS_MAX as u32))), // 16 fits in a u32
            LinkChannel::Reports => {}
        }
        out.push(Effect::Opened(channel));
    }
}

/// Builds the request for an exclusive, durable subscription to the gateway's commands, starting at the earliest
/// message.
fn subscribe_commands(topic: &str, consumer_id: u64, request_id: u64, name: &str) -> BaseCommand {
    requests::subscribe(CommandSubscribe {
        topic: topic.to_owned(),
        subscription: COMMANDS_SUBSCRIPTION.to_owned(),
        sub_type: SubType::Exclusive as i32,
        consumer_id,
        request_id,
        consumer_name: Some(name.to_owned()),
        durable: Some(true),
        initial_position: Some(InitialPosition::Earliest as i32),
        ..CommandSubscribe::default()
    })
}
