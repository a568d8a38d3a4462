//! State machine of the control link. It takes inputs with the current time and returns effects. `[pure]`
//!
//! The link has three channels: inbox, commands and reports. Each is looked up and opened independently, and channels
//! on the same broker share a connection. The multiplexer keeps the connections alive.

mod last_message;
mod opening;
mod traffic;
mod unacked;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::BaseCommand;
use strum::VariantArray as _;

use super::unpack::Incoming;
use super::{InboxState, RECEIPT_MAX, ReportError, Settings};
use last_message::LastMessageSearch;
use opening::Step;
use tidegate_common::net::{Failure, Grace, Outage};
use tidegate_pulsar::wire::connection::{REQUEST_TIMEOUT, response_id};
use tidegate_pulsar::wire::lookup::BrokerAddress;
use tidegate_pulsar::wire::{Address, EntryError, LinkError, requests};
use unacked::UnackedCommands;

pub use unacked::Key;

/// Time that a Pulsar producer or consumer must stay open to end an outage.
const STEADY_AFTER: Duration = Duration::from_secs(10);

/// Identifies one of the three Pulsar topics over which the cloud manages a gateway: desired state, device commands or
/// status reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum LinkChannel {
    /// A reader of the gateway's desired state, starting at the newest message.
    Inbox,
    /// A durable subscription to commands for devices.
    Commands,
    /// A producer for the gateway's reports.
    Reports,
}

impl LinkChannel {
    /// Returns "producer" or "consumer", for use in error messages.
    fn client_kind(self) -> &'static str {
        if self == Self::Reports { "producer" } else { "consumer" }
    }
}

/// An input to the state machine that manages the Pulsar control connections.
///
/// A leading `u64` is the connection ID, unless noted otherwise.
#[derive(Debug)]
pub enum Input {
    /// A timer tick, passed in when the time from [`LinkCore::deadline`] is reached.
    Time,
    Up(u64),
    /// A connection failed to open or was lost.
    Lost(u64, LinkError),
    /// The network or the configuration has changed, so a failed channel may work again.
    Changed,
    /// A Pulsar protocol command arrived from the broker.
    Command(u64, Box<BaseCommand>),
    /// A topic entry arrived for a consumer.
    Message(u64, Box<Incoming>),
    /// Publish a status report to the cloud. The `u64` is a request ID, which [`Effect::Answer`] returns with the
    /// result.
    Report(u64, Vec<u8>),
    /// A device command has been processed. The flag is `true` to acknowledge it to Pulsar, or `false` to have it
    /// redelivered.
    Settled(Key, bool),
    /// Switch to the next configured Pulsar address, because no configuration for this gateway was found at the current
    /// one.
    TryNextAddress,
}

#[derive(Debug)]
pub enum Effect {
    /// Open a connection. If the address is a proxy, the third field names the target broker.
    Connect(u64, Address, Option<String>),
    /// Drop a connection immediately.
    Drop(u64),
    /// Flush a connection's output, then close it.
    Finish(u64),
    Send(u64, Box<BaseCommand>),
    /// Publish a message. The fields are connection, producer ID, sequence ID and payload.
    Publish(u64, u64, u64, Vec<u8>),
    /// Tell the caller whether the status report with this request ID was published successfully.
    Answer(u64, Result<(), ReportError>),
    /// The gateway can now receive its desired state from Pulsar and publish status reports.
    Connected,
    Opened(LinkChannel),
    /// A producer or consumer failed and will be reopened. `None` means that the whole broker connection failed.
    Failed(Option<LinkChannel>, LinkError),
    /// The newest message on the gateway's desired-state topic, and the Pulsar address from which it was read.
    Inbox(Address, Bytes),
    /// The gateway's desired-state topic has no messages at this Pulsar address.
    Empty(Address),
    /// Hand a device command received from Pulsar to the application.
    Command(Bytes, Key),
    /// Report that a message from the cloud was skipped because it could not be decoded.
    Unreadable(LinkChannel, EntryError),
}

#[derive(Debug)]
struct BrokerConnection {
    id: u64,
    address: BrokerAddress,
    up: bool,
}

#[derive(Debug)]
enum ChannelState {
    /// The producer or consumer is closed, and will be reopened at the given time.
    Waiting(Instant),
    /// The topic lookup or the request to open the channel is in progress.
    Opening(Step),
    /// The producer or consumer is open. `wire` is the connection ID, and `id` is the producer or consumer ID.
    Open { wire: u64, id: u64, since: Instant },
}

#[derive(Debug)]
struct ChannelSlot {
    topic: String,
    service: Option<Address>,
    state: ChannelState,
    outage: Outage,
}

#[derive(Debug)]
struct SentReport {
    number: u64,
    seq: u64,
    at: Instant,
}

/// State machine for the Pulsar connections over which the cloud manages this gateway. It performs no I/O, and is
/// replaced when the [`Settings`] change.
#[derive(Debug)]
pub struct LinkCore {
    settings: Settings,
    attempt: usize,
    connections: Vec<BrokerConnection>,
    slots: [ChannelSlot; 3],
    /// The last ID given to a connection, consumer, producer or request.
    last_number: u64,
    connected: bool,
    last_error: Option<String>,
    unacked: UnackedCommands,
    /// Position of an unreadable control message, remembered so that it is not fetched again.
    skipped: Option<Key>,
    search: LastMessageSearch,
    sent: VecDeque<SentReport>,
    last_seq: u64,
    /// Extends each wait for the broker.
    grace: Grace,
    /// The name of this link's producer and consumers. Its random part is never saved, so neither a copy of this
    /// gateway nor an earlier process can occupy the name or have used its sequence IDs.
    name: String,
}

impl LinkCore {
    /// Creates the state machine, with all producers and consumers scheduled to open immediately. `seed` must be
    /// random.
    pub fn new(settings: Settings, seed: u64, now: Instant) -> Self {
        let tenant = &settings.tenant;
        let gateway = &settings.gateway;
        let slot = |topic| ChannelSlot {
            topic,
            service: None,
            state: ChannelState::Waiting(now),
            outage: Outage::new(settings.retry),
        };
        let slots = [
            slot(settings.shard.inbox_topic(tenant, gateway)),
            slot(settings.shard.commands_topic(tenant, gateway)),
            slot(settings.shard.reports_topic(tenant)),
        ];
        let name = format!("{gateway}.{seed:016x}");
        Self {
            settings,
            attempt: 0,
            connections: Vec::new(),
            slots,
            last_number: 0,
            connected: false,
            last_error: None,
            unacked: UnackedCommands::default(),
            skipped: None,
            search: LastMessageSearch::default(),
            sent: VecDeque::new(),
            last_seq: 0,
            grace: Grace::default(),
            name,
        }
    }

    /// Continues the outage of an earlier state machine. The first attempt is not delayed.
    pub fn continue_outage(&mut self, outage: Outage) {
        for slot in &mut self.slots {
            slot.outage = outage.with_schedule(self.settings.retry);
        }
    }

    /// Returns the current outage, or `None` if the link is connected.
    pub fn outage(&self) -> Option<Outage> {
        let needed = [LinkChannel::Inbox, LinkChannel::Reports].map(|channel| self.slot(channel));
        needed.iter().find(|slot| !matches!(slot.state, ChannelState::Open { .. })).map(|slot| slot.outage)
    }

    pub fn set_grace(&mut self, grace: Grace) {
        self.grace = grace;
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether both the desired-state reader and the status report producer are open.
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    pub fn inbox_state(&self) -> InboxState {
        match self.slot(LinkChannel::Inbox).state {
            ChannelState::Open { .. } => InboxState::Open,
            ChannelState::Waiting(_) | ChannelState::Opening(_) => InboxState::Closed,
        }
    }

    /// Returns the number of reports that have no receipt yet.
    pub fn in_flight(&self) -> usize {
        self.sent.len()
    }

    /// Handles `input` and all timers that are due, appending the effects to `out`.
    pub fn handle(&mut self, input: Input, now: Instant, out: &mut Vec<Effect>) {
        match input {
            Input::Time => {}
            Input::Up(wire) => self.handle_connected(wire, now, out),
            Input::Lost(wire, error) => self.handle_lost(wire, error, now, out),
            Input::Changed => {
                for slot in &mut self.slots {
                    slot.hurry(now);
                }
            }
            Input::Command(wire, command) => self.command(wire, *command, now, out),
            Input::Message(wire, incoming) => self.message(wire, *incoming, now, out),
            Input::Report(number, bytes) => self.report(number, bytes, now, out),
            Input::Settled(key, acknowledge) => self.finish_command(key, acknowledge, now, out),
            Input::TryNextAddress => self.try_next_address(now, out),
        }
        self.handle_timers(now, out);
        self.close_unused(out);
    }

    /// Returns the time at which [`Input::Time`] must be passed next.
    pub fn deadline(&self) -> Option<Instant> {
        let slots = self.slots.iter().filter_map(|slot| match &slot.state {
            ChannelState::Waiting(until) => Some(*until),
            ChannelState::Opening(step) => step.deadline(self.grace),
            ChannelState::Open { .. } => None,
        });
        slots.chain(self.receipt_deadline()).chain(self.unacked.deadline()).chain(self.search.deadline()).min()
    }

    fn receipt_deadline(&self) -> Option<Instant> {
        self.sent.front().map(|report| self.grace.extend(report.at + RECEIPT_MAX))
    }

    /// Closes all channels and connections, so that the broker releases their consumer and producer names immediately.
    pub fn close(&mut self, out: &mut Vec<Effect>) {
        for &channel in LinkChannel::VARIANTS {
            self.close_channel(channel, out);
        }
        out.extend(self.connections.drain(..).map(|connection| connection.close()));
        self.fail_reports(&ReportError::Down("the link settings changed, or the process is stopping".to_owned()), out);
    }

    fn handle_timers(&mut self, now: Instant, out: &mut Vec<Effect>) {
        if self.receipt_deadline().is_some_and(|at| at <= now) {
            let broker = self.broker_of(LinkChannel::Reports);
            self.fail(
                LinkChannel::Reports,
                LinkError::Timeout { broker, step: "confirming a report", limit: RECEIPT_MAX },
                now,
                out,
            );
        }
        if let Some(permits) = self.unacked.due(now)
            && let ChannelState::Open { wire, id, .. } = self.slot(LinkChannel::Commands).state
        {
            out.push(send(wire, requests::redeliver(id, Vec::new())));
            out.extend(requests::restore_permits(id, permits).map(|flow| send(wire, flow)));
        }
        self.request_backlog(now, out);
        for &channel in LinkChannel::VARIANTS {
            match &self.slot(channel).state {
                ChannelState::Waiting(until) if *until <= now => self.start_opening(channel, now, out),
                ChannelState::Opening(step) if step.deadline(self.grace).is_some_and(|at| at <= now) => {
                    let step = step.description();
                    let broker = self.broker_of(channel);
                    self.fail(channel, LinkError::Timeout { broker, step, limit: REQUEST_TIMEOUT }, now, out);
                }
                _ => {}
            }
        }
    }

    /// Closes broker connections that no producer or consumer uses. Emits [`Effect::Connected`] once the gateway is
    /// connected.
    fn close_unused(&mut self, out: &mut Vec<Effect>) {
        let used: Vec<u64> = self.slots.iter().filter_map(|s| s.state.wire()).collect();
        let unused = self.connections.extract_if(.., |connection| !used.contains(&connection.id));
        out.extend(unused.map(|connection| connection.close()));
        let open = |channel| matches!(self.slot(channel).state, ChannelState::Open { .. });
        let connected = open(LinkChannel::Inbox) && open(LinkChannel::Reports);
        if connected && !self.connected {
            out.push(Effect::Connected);
        }
        self.connected = connected;
    }

    fn handle_connected(&mut self, wire: u64, now: Instant, out: &mut Vec<Effect>) {
        let Some(found) = self.connections.iter_mut().find(|connection| connection.id == wire) else { return };
        found.up = true;
        for &channel in LinkChannel::VARIANTS {
            if self.slot(channel).state.wire() == Some(wire) {
                self.proceed(channel, now, out);
            }
        }
    }

    fn handle_lost(&mut self, wire: u64, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        let Some(at) = self.connections.iter().position(|connection| connection.id == wire) else { return };
        let address = self.connections.swap_remove(at).address;
        let error = if self.settings.addresses.contains(&address.0) { error } else { error.for_owner() };
        self.attempt = self.attempt.wrapping_add(1);
        let text = error.to_string();
        for &channel in LinkChannel::VARIANTS {
            let slot = self.slot_mut(channel);
            if slot.state.wire() != Some(wire) {
                continue;
            }
            slot.wait(error.failure(), now);
            self.reset_channel(channel, &text, out);
        }
        self.last_error = Some(text);
        out.push(Effect::Failed(None, error));
    }

    /// Switches to the next configured Pulsar address at the next retry. With only one address, stays connected and
    /// keeps waiting for this gateway's configuration.
    fn try_next_address(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let Some(service) = self.slot(LinkChannel::Inbox).service.clone() else { return };
        let addresses = &self.settings.addresses;
        let Some(index) = addresses.iter().position(|address| *address == service) else { return };
        if addresses.len() == 1 {
            return;
        }
        self.attempt = index + 1;
        let error = LinkError::NoAssignment { broker: service.authority() };
        let text = error.to_string();
        for &channel in LinkChannel::VARIANTS {
            self.close_channel(channel, out);
            self.slot_mut(channel).wait(error.failure(), now);
            self.reset_channel(channel, &text, out);
        }
        self.last_error = Some(text);
        out.push(Effect::Failed(None, error));
    }

    /// Closes a failed producer or consumer and schedules its reopening. The others stay open.
    fn fail(&mut self, channel: LinkChannel, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        self.close_channel(channel, out);
        self.schedule_retry(channel, error, now, out);
    }

    /// Schedules the reopening of a producer or consumer. It must already be closed at the broker.
    fn schedule_retry(&mut self, channel: LinkChannel, error: LinkError, now: Instant, out: &mut Vec<Effect>) {
        self.slot_mut(channel).wait(error.failure(), now);
        let text = error.to_string();
        self.reset_channel(channel, &text, out);
        self.last_error = Some(text);
        out.push(Effect::Failed(Some(channel), error));
    }

    /// Asks the broker to close the channel's consumer or producer, if it may exist.
    fn close_channel(&mut self, channel: LinkChannel, out: &mut Vec<Effect>) {
        let Some((wire, id)) = self.slot(channel).state.at_broker() else { return };
        let request = self.next_id();
        let close = match channel {
            LinkChannel::Reports => requests::close_producer(id, request),
            LinkChannel::Inbox | LinkChannel::Commands => requests::close_consumer(id, request),
        };
        out.push(send(wire, close));
    }

    fn reset_channel(&mut self, channel: LinkChannel, reason: &str, out: &mut Vec<Effect>) {
        match channel {
            LinkChannel::Inbox => self.search = LastMessageSearch::default(),
            LinkChannel::Commands => self.unacked.disconnected(),
            LinkChannel::Reports => self.fail_reports(&ReportError::Down(reason.to_owned()), out),
        }
    }

    fn fail_reports(&mut self, error: &ReportError, out: &mut Vec<Effect>) {
        out.extend(self.sent.drain(..).map(|report| Effect::Answer(report.number, Err(error.clone()))));
    }

    fn command(&mut self, wire: u64, command: BaseCommand, now: Instant, out: &mut Vec<Effect>) {
        if let Some(closed) = command.close_producer {
            self.handle_closed(wire, closed.producer_id, now, out);
        } else if let Some(closed) = command.close_consumer {
            self.handle_closed(wire, closed.consumer_id, now, out);
        } else if let Some(receipt) = command.send_receipt {
            self.receipt(wire, &receipt, now, out);
        } else if let Some(error) = command.send_error {
            self.send_error(wire, error, now, out);
        } else if let Some(stats) = command.consumer_stats_response {
            self.handle_backlog(&stats, now, out);
        } else if let Some(request) = response_id(&command) {
            let awaits_it = |channel: &LinkChannel| match &self.slot(*channel).state {
                ChannelState::Opening(step) => step.is_answered_by(wire, request),
                _ => false,
            };
            if let Some(channel) = LinkChannel::VARIANTS.iter().copied().find(awaits_it) {
                self.handle_response(channel, command, now, out);
            }
        }
    }

    /// Handles the broker closing a consumer or producer. IDs are unique across both kinds.
    fn handle_closed(&mut self, wire: u64, id: u64, now: Instant, out: &mut Vec<Effect>) {
        for &channel in LinkChannel::VARIANTS {
            if self.slot(channel).state.at_broker() == Some((wire, id)) {
                let topic = self.slot(channel).topic.clone();
                let error = LinkError::Closed { broker: self.broker_of(channel), what: channel.client_kind(), topic };
                self.schedule_retry(channel, error, now, out);
            }
        }
    }

    fn slot(&self, channel: LinkChannel) -> &ChannelSlot {
        &self.slots[channel as usize]
    }

    fn slot_mut(&mut self, channel: LinkChannel) -> &mut ChannelSlot {
        &mut self.slots[channel as usize]
    }

    fn broker_of(&self, channel: LinkChannel) -> String {
        let wire = self.slot(channel).state.wire();
        self.connections
            .iter()
            .find(|connection| Some(connection.id) == wire)
            .map_or_else(String::new, |connection| connection.address.0.authority())
    }

    fn next_id(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl BrokerConnection {
    fn close(&self) -> Effect {
        if self.up { Effect::Finish(self.id) } else { Effect::Drop(self.id) }
    }
}

impl ChannelSlot {
    /// Schedules the next attempt to open the channel.
    fn wait(&mut self, failure: Failure, now: Instant) {
        if let ChannelState::Open { since, .. } = self.state
            && now.saturating_duration_since(since) >= STEADY_AFTER
        {
            self.outage.end();
        }
        self.state = ChannelState::Waiting(self.outage.failed(failure, now));
    }

    fn hurry(&mut self, now: Instant) {
        if !matches!(self.state, ChannelState::Open { .. })
            && self.outage.hurry(now)
            && let ChannelState::Waiting(until) = &mut self.state
        {
            *until = now;
        }
    }
}

impl ChannelState {
    /// Returns the connection ID and the producer or consumer ID, or `None` if the broker has not been asked to create
    /// one yet.
    fn at_broker(&self) -> Option<(u64, u64)> {
        match self {
            Self::Waiting(_) => None,
            Self::Opening(step) => step.at_broker(),
            Self::Open { wire, id, .. } => Some((*wire, *id)),
        }
    }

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
mod tests;
