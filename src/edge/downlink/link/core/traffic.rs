//! Handles traffic on open channels: inbox messages, commands and their acknowledgments, and reports and their
//! receipts. [pure]

use std::time::Instant;

use bytes::Bytes;
use pulsar::message::proto::{CommandSendError, CommandSendReceipt, MessageIdData, command_ack::AckType};

use super::hand::{self, Arrival, Key, Over};
use super::{Core, Effect, Part, Sent, State, send};
use crate::downlink::link::content::Incoming;
use crate::downlink::link::{COMMANDS_MAX, NotSent, REPORTS_MAX};
use tidegate_pulsar::wire::connection::refused;
use tidegate_pulsar::wire::requests::{self, Start};
use tidegate_pulsar::wire::{LinkError, Unreadable};

/// A received topic entry, with the connection and consumer that it arrived on.
struct Entry {
    wire: u64,
    consumer: u64,
    id: MessageIdData,
    /// Number of flow permits that the entry used, or `None` if its metadata is unreadable.
    permits: Option<i32>,
}

impl Core {
    pub(super) fn message(&mut self, wire: u64, incoming: Incoming, now: Instant, out: &mut Vec<Effect>) {
        let Incoming { to, permits, content } = incoming;
        let open = |part| match self.slot(part).state {
            State::Open { wire: at, id, .. } => at == wire && id == to.consumer_id,
            _ => false,
        };
        let entry = Entry { wire, consumer: to.consumer_id, id: plain(to.message_id), permits };
        // An entry for a consumer that has since been closed is redelivered to the next one.
        if open(Part::Inbox) {
            self.inbox(entry, content, now, out);
        } else if open(Part::Commands) {
            self.commands(entry, content, now, out);
        }
    }

    fn inbox(&mut self, entry: Entry, content: Result<Vec<Bytes>, Unreadable>, now: Instant, out: &mut Vec<Effect>) {
        // A reader need not acknowledge, but doing so keeps the topic's statistics from showing a backlog.
        out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Cumulative, entry.id.clone())));
        let is_empty = matches!(&content, Ok(messages) if messages.is_empty());
        let is_newest = !is_empty && self.search.came(now);
        match content {
            Ok(mut messages) if is_newest => {
                let service = self.slot(Part::Inbox).service.clone();
                out.extend(messages.pop().zip(service).map(|(bytes, at)| Effect::Inbox(at, bytes)));
            }
            Ok(mut messages) => messages.pop().into_iter().for_each(|bytes| self.search.keep(bytes)),
            Err(unfit) if is_newest => {
                self.passed = Some(hand::key(&entry.id));
                out.push(Effect::Unfit(Part::Inbox, unfit));
            }
            // The search continues until it finds a readable message.
            Err(_) => {}
        }
        if !is_newest && entry.permits.is_none() {
            // The permit count is unknown now, so start a new reader after this entry.
            let next = MessageIdData { entry_id: entry.id.entry_id.wrapping_add(1), ..entry.id };
            return self.read_inbox_from(Start::At(next), now, out);
        }
        self.give_room(Part::Inbox, &entry, now, out);
    }

    fn commands(&mut self, entry: Entry, content: Result<Vec<Bytes>, Unreadable>, now: Instant, out: &mut Vec<Effect>) {
        let messages = match content {
            Ok(messages) if !messages.is_empty() => messages,
            nothing => {
                out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Individual, entry.id.clone())));
                out.extend(nothing.err().map(|unfit| Effect::Unfit(Part::Commands, unfit)));
                return self.give_room(Part::Commands, &entry, now, out);
            }
        };
        match self.hand.arrived(&entry.id, entry.consumer, messages.len(), entry.permits.unwrap_or(1)) {
            Arrival::New => {
                let key = hand::key(&entry.id);
                out.extend(messages.into_iter().map(|bytes| Effect::Command(bytes, key)));
            }
            Arrival::Known { permits } => give_back(entry.wire, entry.consumer, permits, out),
            Arrival::Taken => {
                out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Individual, entry.id.clone())));
                self.give_room(Part::Commands, &entry, now, out);
            }
            Arrival::TooMany => {
                let reason = format!("it sent more than the {COMMANDS_MAX} commands requested");
                let error = LinkError::Protocol { broker: self.broker_of(Part::Commands), reason };
                self.fail(Part::Commands, error, now, out);
            }
        }
    }

    /// Returns an entry's flow permits to the broker. If their number is unknown, reopens the consumer to reset the
    /// count.
    fn give_room(&mut self, part: Part, entry: &Entry, now: Instant, out: &mut Vec<Effect>) {
        match entry.permits {
            Some(permits) => give_back(entry.wire, entry.consumer, permits, out),
            None => {
                let reason = "a message has unreadable metadata".to_owned();
                self.fail(part, LinkError::Protocol { broker: self.broker_of(part), reason }, now, out);
            }
        }
    }

    pub(super) fn settled(&mut self, key: Key, taken: bool, now: Instant, out: &mut Vec<Effect>) {
        let open = match self.slot(Part::Commands).state {
            State::Open { wire, id, .. } => Some((wire, id)),
            _ => None,
        };
        let over = self.hand.settled(key, taken, open.map(|(_, id)| id), now);
        if let (Some(Over { id, consumer, permits }), Some((wire, current))) = (over, open)
            && consumer == current
        {
            out.push(send(wire, requests::ack(consumer, AckType::Individual, id)));
            give_back(wire, consumer, permits, out);
        }
    }

    pub(super) fn report(&mut self, number: u64, bytes: Vec<u8>, now: Instant, out: &mut Vec<Effect>) {
        let answer = match self.slot(Part::Reports).state {
            State::Open { .. } if self.sent.len() >= REPORTS_MAX => NotSent::Busy,
            State::Open { wire, id, .. } => {
                self.last_seq += 1;
                self.sent.push_back(Sent { number, seq: self.last_seq, at: now });
                out.push(Effect::Publish(wire, id, self.last_seq, bytes));
                return;
            }
            _ => NotSent::Down(self.last_error.clone().unwrap_or_else(|| "the first connection attempt has not finished yet".to_owned())),
        };
        out.push(Effect::Answer(number, Err(answer)));
    }

    pub(super) fn receipt(&mut self, wire: u64, receipt: &CommandSendReceipt, now: Instant, out: &mut Vec<Effect>) {
        let Some(sent) = self.take_sent(wire, receipt.producer_id, receipt.sequence_id) else { return };
        // A message that was not stored has the ID (-1, -1), as signed Java `long` values.
        let dropped = receipt.message_id.as_ref().is_some_and(|m| m.ledger_id == u64::MAX && m.entry_id == u64::MAX);
        if !dropped {
            out.push(Effect::Answer(sent.number, Ok(())));
            return;
        }
        let broker = self.broker_of(Part::Reports);
        let reason = "deduplication dropped a new report as a duplicate".to_owned();
        let error = LinkError::Protocol { broker, reason };
        out.push(Effect::Answer(sent.number, Err(NotSent::Refused(error.to_string()))));
        // The next producer continues from the broker's last sequence ID.
        self.fail(Part::Reports, error, now, out);
    }

    pub(super) fn send_error(&mut self, wire: u64, error: CommandSendError, now: Instant, out: &mut Vec<Effect>) {
        let Some(sent) = self.take_sent(wire, error.producer_id, error.sequence_id) else { return };
        let error = refused(&self.broker_of(Part::Reports), "a report", error.error, error.message);
        out.push(Effect::Answer(sent.number, Err(NotSent::Refused(error.to_string()))));
        self.fail(Part::Reports, error, now, out);
    }

    fn take_sent(&mut self, wire: u64, producer: u64, seq: u64) -> Option<Sent> {
        let State::Open { wire: at, id, .. } = self.slot(Part::Reports).state else { return None };
        let index = self.sent.iter().position(|s| s.seq == seq).filter(|_| (at, id) == (wire, producer))?;
        self.sent.remove(index)
    }
}

fn give_back(wire: u64, consumer: u64, permits: i32, out: &mut Vec<Effect>) {
    out.extend(requests::give_back(consumer, permits).map(|flow| send(wire, flow)));
}

/// Removes the batch fields from a message ID, so that an acknowledgment covers the whole entry.
fn plain(id: MessageIdData) -> MessageIdData {
    MessageIdData {
        ledger_id: id.ledger_id,
        entry_id: id.entry_id,
        partition: id.partition,
        ..MessageIdData::default()
    }
}
