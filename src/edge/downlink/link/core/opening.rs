//! Opens a channel: looks up the topic's broker, connects to it, and creates the consumer or producer. [pure]
//!
//! The inbox needs two readers in sequence. The first starts at the end of the topic and requests the ID of the last
//! message; the second starts at that message. A message published in between is either the last one or follows it.
//! `last_message` handles a last message that cannot be read.
//!
//! Observed on Pulsar 4.0.7 (checked by tests/downlink_link.rs): a reader's start position is inclusive, even without a
//! batch index. After an unload or a restart the broker still returns the last message ID, although its ledger is
//! closed.

use std::time::Instant;

use pulsar::message::proto::{
    BaseCommand, CommandSubscribe, ProducerAccessMode, command_subscribe::InitialPosition, command_subscribe::SubType,
};

use super::{Core, Effect, Part, State, Wire, hand, send};
use crate::downlink::link::COMMANDS_MAX;
use tidegate_pulsar::wire::LinkError;
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::keep_alive::KeepAlive;
use tidegate_pulsar::wire::lookup::{Lookup, Place};
use tidegate_pulsar::wire::requests::{self, Start};

/// Name of the durable subscription to a gateway's commands.
const COMMANDS_SUBSCRIPTION: &str = "tidegate";

/// Entry ID that Pulsar reports for an empty topic: -1 as a signed Java `long`.
const NO_ENTRY: u64 = u64::MAX;

/// Flow permits for the inbox reader. One is enough, because only the newest message matters.
const INBOX_PERMITS: u32 = 1;

/// Progress of opening a channel.
#[derive(Clone, Debug)]
pub struct Step {
    wire: u64,
    /// The service address at which the lookup started.
    service: Place,
    doing: Doing,
    /// ID and send time of this step's request. `None` until the connection is up.
    asked: Option<(u64, Instant)>,
}

#[derive(Clone, Debug)]
enum Doing {
    Lookup(Box<Lookup>),
    Producer { id: u64 },
    Consumer { id: u64 },
    ReaderBehind { id: u64 },
    LastMessage { id: u64 },
    ReaderAt { id: u64, start: Start },
}

/// The step that follows a broker's response.
enum Next {
    At(Place, Doing),
    Here(Doing),
    Open(u64),
}

impl Step {
    pub fn wire(&self) -> u64 {
        self.wire
    }

    /// Returns whether `place` came from a lookup at a different service address.
    pub fn was_sent_to(&self, place: &Place) -> bool {
        self.service != *place
    }

    /// Returns whether this step is waiting for the response to `request` on connection `wire`.
    pub fn is_answered_by(&self, wire: u64, request: u64) -> bool {
        self.wire == wire && self.asked.is_some_and(|(asked, _)| asked == request)
    }

    /// Returns the time at which the pending request times out. Connecting has its own timeout.
    pub fn deadline(&self) -> Option<Instant> {
        self.asked.map(|(_, at)| at + REQUEST_TIMEOUT)
    }

    /// Describes the step for timeout errors.
    pub fn what(&self) -> &'static str {
        match self.doing {
            Doing::Lookup(_) => "looking up the topic",
            Doing::Producer { .. } => "opening the producer",
            Doing::Consumer { .. } | Doing::ReaderBehind { .. } | Doing::ReaderAt { .. } => "subscribing",
            Doing::LastMessage { .. } => "asking for the last message",
        }
    }

    /// Returns the connection and the ID of the consumer or producer that may already exist at the broker.
    pub fn at_broker(&self) -> Option<(u64, u64)> {
        let id = match self.doing {
            Doing::Lookup(_) => return None,
            Doing::LastMessage { id } => id,
            Doing::Producer { id }
            | Doing::Consumer { id }
            | Doing::ReaderBehind { id }
            | Doing::ReaderAt { id, .. } => {
                self.asked?;
                id
            }
        };
        Some((self.wire, id))
    }
}

impl Core {
    /// Starts opening `part` with a topic lookup.
    pub(super) fn begin(&mut self, part: Part, now: Instant, out: &mut Vec<Effect>) {
        let addresses = &self.settings.addresses;
        let Some(address) = addresses.get(self.turn % addresses.len().max(1)) else { return };
        let service: Place = (address.clone(), None);
        self.slot_mut(part).service = Some(service.0.clone());
        let wire = self.wire_to(&service, now, out);
        let doing = Doing::Lookup(Box::new(Lookup::new(&service, &self.slot(part).topic)));
        self.slot_mut(part).state = State::Opening(Step { wire, service, doing, asked: None });
        self.proceed(part, now, out);
    }

    fn wire_to(&mut self, place: &Place, now: Instant, out: &mut Vec<Effect>) -> u64 {
        if let Some(wire) = self.wires.iter().find(|w| w.place == *place) {
            return wire.id;
        }
        let id = self.number();
        self.wires.push(Wire { id, place: place.clone(), up: false, keep_alive: KeepAlive::new(now) });
        out.push(Effect::Connect(id, place.0.clone(), place.1.clone()));
        id
    }

    /// Sends the request for `part`'s current step, if its connection is up.
    pub(super) fn proceed(&mut self, part: Part, now: Instant, out: &mut Vec<Effect>) {
        let request = self.number();
        let (node, incarnation) = (self.settings.node.clone(), self.settings.incarnation.clone());
        let reader = |id: u64| format!("inbox.{node}.{:016x}.{id}", self.seed);
        let slot = &self.slots[part as usize];
        let State::Opening(step) = &slot.state else { return };
        let up = self.wires.iter().any(|w| w.id == step.wire && w.up);
        if step.asked.is_some() || !up {
            return;
        }
        let (wire, topic) = (step.wire, slot.topic.as_str());
        let command = match &step.doing {
            Doing::Lookup(lookup) => lookup.request(request),
            Doing::Producer { id } => {
                requests::producer(topic, *id, request, &self.settings.producer(), ProducerAccessMode::Shared)
            }
            Doing::Consumer { id } => commands(topic, *id, request, &format!("{node}.{incarnation}")),
            Doing::ReaderBehind { id } => requests::reader(topic, reader(*id), *id, request, Start::Latest),
            Doing::LastMessage { id } => requests::last_message(*id, request),
            Doing::ReaderAt { id, start } => requests::reader(topic, reader(*id), *id, request, start.clone()),
        };
        out.push(send(wire, command));
        if let State::Opening(step) = &mut self.slot_mut(part).state {
            step.asked = Some((request, now));
        }
    }

    /// Handles the broker's response to the request of `part`'s current step.
    pub(super) fn answer(&mut self, part: Part, answer: BaseCommand, now: Instant, out: &mut Vec<Effect>) {
        let State::Opening(step) = &self.slot(part).state else { return };
        let step = step.clone();
        let (wire, doing) = match self.next(part, &step, answer, out) {
            Ok(Next::At(place, doing)) => (self.wire_to(&place, now, out), doing),
            Ok(Next::Here(doing)) => (step.wire, doing),
            Ok(Next::Open(id)) => return self.open(part, step.wire, id, now, out),
            Err(error) => return self.fail(part, error, now, out),
        };
        self.slot_mut(part).state = State::Opening(Step { wire, doing, asked: None, ..step });
        self.proceed(part, now, out);
    }

    fn next(&mut self, part: Part, step: &Step, answer: BaseCommand, out: &mut Vec<Effect>) -> Result<Next, LinkError> {
        let broker = self.broker_of(part);
        let topic = self.slot(part).topic.clone();
        match step.doing.clone() {
            Doing::Lookup(mut lookup) => match lookup.answered(&broker, answer)? {
                Some(place) => {
                    let id = self.number();
                    Ok(Next::At(
                        place,
                        match part {
                            Part::Inbox => Doing::ReaderBehind { id },
                            Part::Commands => Doing::Consumer { id },
                            Part::Reports => Doing::Producer { id },
                        },
                    ))
                }
                None => Ok(Next::At(lookup.next().clone(), Doing::Lookup(lookup))),
            },
            Doing::Producer { id } => {
                // Continue from the broker's last sequence ID, or deduplication would drop new reports.
                self.last_seq = requests::last_sequence(&broker, &topic, answer)?.unwrap_or(0);
                Ok(Next::Open(id))
            }
            Doing::Consumer { id } | Doing::ReaderAt { id, .. } => {
                requests::subscribed(&broker, &topic, answer).map(|()| Next::Open(id))
            }
            Doing::ReaderBehind { id } => {
                requests::subscribed(&broker, &topic, answer).map(|()| Next::Here(Doing::LastMessage { id }))
            }
            Doing::LastMessage { id } => {
                let last = requests::last_message_found(&broker, &topic, answer)?.map(|found| found.last_message_id);
                if last.as_ref().is_some_and(|last| last.entry_id == NO_ENTRY) {
                    out.push(Effect::Empty(step.service.0.clone()));
                    return Ok(Next::Open(id));
                }
                if last.as_ref().is_some_and(|last| self.passed == Some(hand::key(last))) {
                    return Ok(Next::Open(id));
                }
                let request = self.number();
                out.push(send(step.wire, requests::close_consumer(id, request)));
                let start = self.search.begin(last);
                Ok(Next::Here(Doing::ReaderAt { id: self.number(), start }))
            }
        }
    }

    /// Opens a new inbox reader at `start`, on the same connection as the previous one.
    pub(super) fn reopen_inbox(&mut self, start: Start, now: Instant, out: &mut Vec<Effect>) {
        let wire = self.slot(Part::Inbox).state.wire();
        let Some(Wire { id: wire, place, .. }) = self.wires.iter().find(|w| Some(w.id) == wire) else { return };
        let (wire, service) = (*wire, place.clone());
        let doing = Doing::ReaderAt { id: self.number(), start };
        self.slot_mut(Part::Inbox).state = State::Opening(Step { wire, service, doing, asked: None });
        self.proceed(Part::Inbox, now, out);
    }

    fn open(&mut self, part: Part, wire: u64, id: u64, now: Instant, out: &mut Vec<Effect>) {
        self.slot_mut(part).state = State::Open { wire, id, since: now };
        match part {
            Part::Inbox => {
                self.search.opened(now);
                out.push(send(wire, requests::flow(id, INBOX_PERMITS)));
            }
            Part::Commands => out.push(send(wire, requests::flow(id, COMMANDS_MAX as u32))), // 16 fits in a u32
            Part::Reports => {}
        }
        out.push(Effect::Opened(part));
    }
}

/// Builds the request for an exclusive, durable subscription to the gateway's commands, starting at the earliest
/// message.
fn commands(topic: &str, consumer_id: u64, request_id: u64, name: &str) -> BaseCommand {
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
