//! State machine of the control link. It takes inputs with the current time and returns effects. [pure]
//!
//! The link has three channels: inbox, commands and reports. Each is looked up and opened independently, and channels
//! on the same broker share a connection.

mod hand;
mod opening;
mod search;
mod traffic;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::BaseCommand;

use super::content::Incoming;
use super::{NotSent, RECEIPT_MAX, Settings};
use hand::Hand;
use opening::Step;
use search::Search;
use tidegate_common::sys::backoff::{Backoff, Jitter};
use tidegate_pulsar::names;
use tidegate_pulsar::wire::connection::{REQUEST_TIMEOUT, answered};
use tidegate_pulsar::wire::keep_alive::{Check, KeepAlive};
use tidegate_pulsar::wire::lookup::Place;
use tidegate_pulsar::wire::{Address, LinkError, Unreadable, requests};

pub use hand::Key;

/// Idle time before a ping is sent. The uplink pings after 3 s because events depend on it; here, pings are the only
/// traffic on an idle link.
const PING_AFTER: Duration = Duration::from_secs(10);

/// Time without any received bytes after which a connection is considered dead.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Time that a channel must stay open before its backoff is reset.
const STEADY_AFTER: Duration = Duration::from_secs(10);

/// One of the control link's three Pulsar clients, each with its own topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A reader of the gateway's desired state, starting at the newest message.
    Inbox,
    /// A durable subscription to commands for devices.
    Commands,
    /// A producer for the gateway's reports.
    Reports,
}

impl Part {
    pub const ALL: [Self; 3] = [Self::Inbox, Self::Commands, Self::Reports];

    /// Returns the Pulsar term for this channel's client, for error messages.
    fn what(self) -> &'static str {
        if self == Self::Reports { "producer" } else { "consumer" }
    }
}

/// An event that the link's state machine handles. Connections are identified by number.
#[derive(Debug)]
pub enum Input {
    /// The deadline may have passed; see [`LinkCore::deadline`].
    Time,
    /// A connection was established.
    Up(u64),
    /// A connection failed to open or was lost.
    Lost(u64, LinkError),
    /// Bytes arrived on a connection, which shows that it is alive.
    Heard(u64),
    /// A Pulsar protocol command arrived from the broker.
    Command(u64, Box<BaseCommand>),
    /// A topic entry arrived for a consumer.
    Message(u64, Box<Incoming>),
    /// Send a report. The number identifies it in the later [`Effect::Answer`].
    Report(u64, Vec<u8>),
    /// The receiver has finished with a device command: `true` to acknowledge it, `false` to have it redelivered.
    Settled(Key, bool),
    /// The inbox at the current address has no assignment for this gateway, so try the next address.
    Elsewhere,
}

/// An action that the link's task performs for the state machine.
#[derive(Debug)]
pub enum Effect {
    /// Open a connection. If the address is a proxy, the third field names the target broker.
    Connect(u64, Address, Option<String>),
    /// Drop a connection immediately.
    Drop(u64),
    /// Flush a connection's output, then close it.
    Finish(u64),
    /// Send a Pulsar protocol command on a connection.
    Send(u64, Box<BaseCommand>),
    /// Respond to an authentication challenge with the current token.
    Token(u64),
    /// Publish a message. The fields are connection, producer ID, sequence ID and payload.
    Publish(u64, u64, u64, Vec<u8>),
    /// Return the result of a report to its sender.
    Answer(u64, Result<(), NotSent>),
    /// The inbox and reports channels are both open now.
    Connected,
    /// One channel has been opened.
    Opened(Part),
    /// A channel failed and will be retried. `None` means all channels of one connection.
    Failed(Option<Part>, LinkError),
    /// The newest inbox message, and the configured address at which it was found.
    Inbox(Address, Bytes),
    /// The inbox at this address is empty.
    Empty(Address),
    /// Pass a device command to the receiver.
    Command(Bytes, Key),
    /// A message was skipped because it cannot be unpacked.
    Unfit(Part, Unreadable),
}

#[derive(Debug)]
struct Wire {
    id: u64,
    place: Place,
    up: bool,
    keep_alive: KeepAlive,
}

#[derive(Debug)]
enum State {
    /// Closed until the given time, when the next attempt starts.
    Waiting(Instant),
    /// The topic lookup or the request to open the channel is in progress.
    Opening(Step),
    /// Open on connection `wire`, with `id` as its consumer or producer ID.
    Open { wire: u64, id: u64, since: Instant },
}

#[derive(Debug)]
struct Slot {
    topic: String,
    /// The service address used for the most recent lookup.
    service: Option<Address>,
    state: State,
    backoff: Backoff,
}

#[derive(Debug)]
struct Sent {
    number: u64,
    seq: u64,
    at: Instant,
}

/// State of the control link for one set of [`Settings`].
#[derive(Debug)]
pub struct Core {
    settings: Settings,
    /// Attempt counter, which selects the next address to try.
    turn: usize,
    wires: Vec<Wire>,
    slots: [Slot; 3],
    /// The last ID given to a connection, consumer, producer or request.
    last_number: u64,
    jitter: Jitter,
    connected: bool,
    last_error: Option<String>,
    hand: Hand,
    /// An unreadable inbox message that is not fetched again.
    passed: Option<Key>,
    search: Search,
    sent: VecDeque<Sent>,
    /// The last sequence ID sent by the report producer.
    last_seq: u64,
    /// Random value that makes reader names unique across process restarts.
    seed: u64,
}

impl Core {
    /// Creates a link whose channels are all due to open immediately. `seed` must be random.
    pub fn new(settings: Settings, seed: u64, now: Instant) -> Self {
        let (tenant, node) = (&settings.tenant, &settings.node);
        let slot = |topic| Slot { topic, service: None, state: State::Waiting(now), backoff: Backoff::default() };
        let slots = [
            slot(names::inbox_topic(tenant, node)),
            slot(names::commands_topic(tenant, node)),
            slot(names::reports_topic(tenant)),
        ];
        Self {
            settings,
            turn: 0,
            wires: Vec::new(),
            slots,
            last_number: 0,
            jitter: Jitter::new(seed),
            connected: false,
            last_error: None,
            hand: Hand::default(),
            passed: None,
            search: Search::default(),
            sent: VecDeque::new(),
            last_seq: 0,
            seed,
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns whether both the inbox and the reports channel are open.
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns the number of reports that have no receipt yet.
    pub fn in_flight(&self) -> usize {
        self.sent.len()
    }

    /// Handles `input` and all timers that are due, appending the effects to `out`.
    pub fn handle(&mut self, input: Input, now: Instant, out: &mut Vec<Effect>) {
        match input {
            Input::Time => {}
            Input::Up(wire) => self.up(wire, now, out),
            Input::Lost(wire, error) => self.lost(wire, error, now, out),
            Input::Heard(wire) => {
                if let Some(wire) = self.wires.iter_mut().find(|w| w.id == wire) {
                    wire.keep_alive.received(now);
                }
            }
            Input::Command(wire, command) => self.command(wire, *command, now, out),
            Input::Message(wire, incoming) => self.message(wire, *incoming, now, out),
            Input::Report(number, bytes) => self.report(number, bytes, now, out),
            Input::Settled(key, taken) => self.settled(key, taken, now, out),
            Input::Elsewhere => self.elsewhere(now, out),
        }
        self.pass_time(now, out);
        self.tidy(out);
    }

    /// Returns the time at which [`Input::Time`] must be passed next.
    pub fn deadline(&self) -> Option<Instant> {
        let wires = self.wires.iter().filter(|w| w.up);
        let wires = wires.map(|w| w.keep_alive.deadline(PING_AFTER, SILENCE_MAX));
        let slots = self.slots.iter().filter_map(|slot| match &slot.state {
            State::Waiting(until) => Some(*until),
            State::Opening(step) => step.deadline(),
            State::Open { .. } => None,
        });
        let receipt = self.sent.front().map(|s| s.at + RECEIPT_MAX);
        wires.chain(slots).chain(receipt).chain(self.hand.deadline()).chain(self.search.deadline()).min()
    }

    /// Closes all channels and connections, so that the broker releases their consumer and producer names immediately.
    pub fn close(&mut self, out: &mut Vec<Effect>) {
        for part in Part::ALL {
            self.give_back(part, out);
        }
        out.extend(self.wires.drain(..).map(|w| if w.up { Effect::Finish(w.id) } else { Effect::Drop(w.id) }));
        self.unsent(&NotSent::Down("the link settings changed, or the process is stopping".to_owned()), out);
    }

    fn pass_time(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let mut dead = Vec::new();
        for wire in self.wires.iter_mut().filter(|w| w.up) {
            match wire.keep_alive.check(now, PING_AFTER, SILENCE_MAX) {
                Check::Alive => {}
                Check::Ping => out.push(send(wire.id, requests::ping())),
                Check::Dead(silence) => {
                    dead.push((wire.id, LinkError::Silent { broker: wire.place.0.authority(), silence }));
                }
            }
        }
        for (id, error) in dead {
            out.push(Effect::Drop(id));
            self.lost(id, error, now, out);
        }
        if self.sent.front().is_some_and(|s| now.saturating_duration_since(s.at) >= RECEIPT_MAX) {
            let broker = self.broker_of(Part::Reports);
            self.fail(
                Part::Reports,
                LinkError::Slow { broker, step: "confirming a report", limit: RECEIPT_MAX },
                now,
                out,
            );
        }
        if let Some(permits) = self.hand.due(now)
            && let State::Open { wire, id, .. } = self.slot(Part::Commands).state
        {
            out.push(send(wire, requests::redeliver(id, Vec::new())));
            out.extend(requests::give_back(id, permits).map(|flow| send(wire, flow)));
        }
        self.ask_what_is_left(now, out);
        for part in Part::ALL {
            match &self.slot(part).state {
                State::Waiting(until) if *until <= now => self.begin(part, now, out),
                State::Opening(step) if step.deadline().is_some_and(|at| at <= now) => {
                    let step = step.what();
                    let broker = self.broker_of(part);
                    self.fail(part, LinkError::Slow { broker, step, limit: REQUEST_TIMEOUT }, now, out);
                }
                _ => {}
            }
        }
    }

    /// Closes connections that no channel uses, and emits [`Effect::Connected`] when the link has come up.
    fn tidy(&mut self, out: &mut Vec<Effect>) {
        let used: Vec<u64> = self.slots.iter().filter_map(|s| s.state.wire()).collect();
        self.wires.retain(|wire| {
            let keep = used.contains(&wire.id);
            if !keep {
                out.push(if wire.up { Effect::Finish(wire.id) } else { Effect::Drop(wire.id) });
            }
            keep
        });
        let open = |part| matches!(self.slot(part).state, State::Open { .. });
        let connected = open(Part::Inbox) && open(Part::Reports);
        if connected && !self.connected {
            out.push(Effect::Connected);
        }
        self.connected = connected;
    }

    fn up(&mut self, wire: u64, now: Instant, out: &mut Vec<Effect>) {
        let Some(found) = self.wires.iter_mut().find(|w| w.id == wire) else { return };
        (found.up, found.keep_alive) = (true, KeepAlive::new(now));
        for part in Part::ALL {
            if self.slot(part).state.wire() == Some(wire) {
                self.proceed(part, now, out);
            }
        }
    }

    fn lost(&mut self, wire: u64, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        let Some(at) = self.wires.iter().position(|w| w.id == wire) else { return };
        let place = self.wires.swap_remove(at).place;
        let error = if self.settings.addresses.contains(&place.0) { error } else { error.of_owner() };
        self.turn = self.turn.wrapping_add(1);
        let (soon, random) = (now + self.jitter.up_to(self.settings.retry_max), self.jitter.bits());
        let text = error.to_string();
        for part in Part::ALL {
            let slot = self.slot_mut(part);
            if slot.state.wire() != Some(wire) {
                continue;
            }
            // Back off if a lookup led to the failed broker. Each attempt starts with a lookup, and thousands of
            // gateways would overload the remaining brokers.
            let was_sent_there = matches!(&slot.state, State::Opening(step) if step.was_sent_to(&place));
            slot.rest(now);
            slot.state = State::Waiting(if was_sent_there { now + slot.backoff.after_failure(random) } else { soon });
            self.gone(part, &text, out);
        }
        self.last_error = Some(text);
        out.push(Effect::Failed(None, error));
    }

    /// Switches to the next configured address after a random delay. With only one address the link stays connected,
    /// because the assignment may still arrive.
    fn elsewhere(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let Some(service) = self.slot(Part::Inbox).service.clone() else { return };
        let at = self.settings.addresses.iter().position(|address| *address == service);
        let Some(at) = at.filter(|_| self.settings.addresses.len() > 1) else { return };
        self.turn = at + 1;
        let until = now + self.jitter.up_to(self.settings.retry_max);
        let error = LinkError::NotOurs { broker: service.authority() };
        let text = error.to_string();
        for part in Part::ALL {
            self.give_back(part, out);
            self.slot_mut(part).state = State::Waiting(until);
            self.gone(part, &text, out);
        }
        self.last_error = Some(text);
        out.push(Effect::Failed(None, error));
    }

    /// Closes `part` at the broker and schedules a retry, leaving the other channels open.
    fn fail(&mut self, part: Part, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        self.give_back(part, out);
        self.fall(part, error, now, out);
    }

    /// Schedules a retry of `part`, which must already be closed at the broker.
    fn fall(&mut self, part: Part, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        let random = self.jitter.bits();
        let slot = self.slot_mut(part);
        slot.rest(now);
        slot.state = State::Waiting(now + slot.backoff.after_failure(random));
        let text = error.to_string();
        self.gone(part, &text, out);
        self.last_error = Some(text);
        out.push(Effect::Failed(Some(part), error));
    }

    /// Asks the broker to close the consumer or producer of `part`, if it may exist.
    fn give_back(&mut self, part: Part, out: &mut Vec<Effect>) {
        let at_broker = match &self.slot(part).state {
            State::Open { wire, id, .. } => Some((*wire, *id)),
            State::Opening(step) => step.at_broker(),
            State::Waiting(_) => None,
        };
        let Some((wire, id)) = at_broker else { return };
        let request = self.number();
        let close = match part {
            Part::Reports => requests::close_producer(id, request),
            Part::Inbox | Part::Commands => requests::close_consumer(id, request),
        };
        out.push(send(wire, close));
    }

    fn gone(&mut self, part: Part, why: &str, out: &mut Vec<Effect>) {
        match part {
            Part::Inbox => self.search = Search::default(),
            Part::Commands => self.hand.disconnected(),
            Part::Reports => self.unsent(&NotSent::Down(why.to_owned()), out),
        }
    }

    fn unsent(&mut self, why: &NotSent, out: &mut Vec<Effect>) {
        out.extend(self.sent.drain(..).map(|s| Effect::Answer(s.number, Err(why.clone()))));
    }

    fn command(&mut self, wire: u64, command: BaseCommand, now: Instant, out: &mut Vec<Effect>) {
        if command.ping.is_some() {
            out.push(send(wire, requests::pong()));
        } else if command.pong.is_some() {
            if let Some(wire) = self.wires.iter_mut().find(|w| w.id == wire) {
                wire.keep_alive.pong(now);
            }
        } else if command.auth_challenge.is_some() {
            out.push(Effect::Token(wire));
        } else if let Some(closed) = command.close_producer {
            self.closed(wire, closed.producer_id, now, out);
        } else if let Some(closed) = command.close_consumer {
            self.closed(wire, closed.consumer_id, now, out);
        } else if let Some(receipt) = command.send_receipt {
            self.receipt(wire, &receipt, now, out);
        } else if let Some(error) = command.send_error {
            self.send_error(wire, error, now, out);
        } else if let Some(left) = command.consumer_stats_response {
            self.left(&left, now, out);
        } else if let Some(request) = answered(&command) {
            let of = |slot: &Slot| matches!(&slot.state, State::Opening(step) if step.is_answered_by(wire, request));
            if let Some(part) = Part::ALL.into_iter().find(|part| of(self.slot(*part))) {
                self.answer(part, command, now, out);
            }
        }
    }

    /// Handles the broker closing a consumer or producer. IDs are unique across both kinds.
    fn closed(&mut self, wire: u64, id: u64, now: Instant, out: &mut Vec<Effect>) {
        for part in Part::ALL {
            let open = match &self.slot(part).state {
                State::Open { wire, id, .. } => Some((*wire, *id)),
                State::Opening(step) => step.at_broker(),
                State::Waiting(_) => None,
            };
            if open == Some((wire, id)) {
                let topic = self.slot(part).topic.clone();
                let error = LinkError::Closed { broker: self.broker_of(part), what: part.what(), topic };
                self.fall(part, error, now, out);
            }
        }
    }

    fn slot(&self, part: Part) -> &Slot {
        &self.slots[part as usize]
    }

    fn slot_mut(&mut self, part: Part) -> &mut Slot {
        &mut self.slots[part as usize]
    }

    fn broker_of(&self, part: Part) -> String {
        let wire = self.slot(part).state.wire();
        self.wires.iter().find(|w| Some(w.id) == wire).map_or_else(String::new, |w| w.place.0.authority())
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Slot {
    /// Resets the backoff if the channel has been open for at least [`STEADY_AFTER`].
    fn rest(&mut self, now: Instant) {
        if let State::Open { since, .. } = self.state
            && now.saturating_duration_since(since) >= STEADY_AFTER
        {
            self.backoff.reset();
        }
    }
}

impl State {
    fn wire(&self) -> Option<u64> {
        match self {
            Self::Waiting(_) => None,
            Self::Opening(step) => Some(step.wire()),
            Self::Open { wire, .. } => Some(*wire),
        }
    }
}

fn send(wire: u64, command: BaseCommand) -> Effect {
    Effect::Send(wire, Box::new(command))
}

#[cfg(test)]
#[path = "core_tests/mod.rs"]
mod tests;
