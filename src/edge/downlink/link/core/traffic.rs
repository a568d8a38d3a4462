//! Handles traffic on open channels: inbox messages, commands and their acknowledgments, and reports and their
//! receipts. `[pure]`

use std::time::Instant;

use bytes::Bytes;
use pulsar::message::proto::CommandConsumerStatsResponse;
use pulsar::message::proto::{CommandSendError, CommandSendReceipt, MessageIdData, command_ack::AckType};

use super::last_message::SearchStep;
use super::unacked::{self, AckInstruction, EntryStatus, Key};
use super::{ChannelState, Effect, LinkChannel, LinkCore, SentReport, send};
use crate::link::unpack::Incoming;
use crate::link::{COMMANDS_MAX, REPORTS_MAX, ReportError};
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::error::refused;
use tidegate_pulsar::wire::requests::{self, Start};
use tidegate_pulsar::wire::{EntryError, LinkError};

/// A received topic entry, with the connection and consumer that it arrived on.
struct Entry {
    wire: u64,
    consumer: u64,
    id: MessageIdData,
    /// Number of flow permits that the entry used, or `None` if its metadata is unreadable.
    permits: Option<i32>,
}

impl LinkCore {
    pub(super) fn message(&mut self, wire: u64, incoming: Incoming, now: Instant, out: &mut Vec<Effect>) {
        let Incoming { to, permits, content } = incoming;
        let open = |channel| match self.slot(channel).state {
            ChannelState::Open { wire: at, id, .. } => at == wire && id == to.consumer_id,
            _ => false,
        };
        let entry = Entry { wire, consumer: to.consumer_id, id: entry_id(to.message_id), permits };
        // An entry for a consumer that has since been closed is redelivered to the next one.
        if open(LinkChannel::Inbox) {
            self.inbox(entry, content, now, out);
        } else if open(LinkChannel::Commands) {
            self.commands(entry, content, now, out);
        }
    }

    fn inbox(&mut self, entry: Entry, content: Result<Vec<Bytes>, EntryError>, now: Instant, out: &mut Vec<Effect>) {
        // A reader need not acknowledge, but doing so keeps the topic's statistics from showing a backlog.
        out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Cumulative, entry.id.clone())));
        let is_empty = matches!(&content, Ok(messages) if messages.is_empty());
        let is_newest = !is_empty && self.search.received(now);
        match content {
            Ok(mut messages) if is_newest => {
                let service = self.slot(LinkChannel::Inbox).service.clone();
                if let Some(bytes) = messages.pop()
                    && let Some(service) = service
                {
                    out.push(Effect::Inbox(service, bytes));
                }
            }
            Ok(mut messages) => {
                if let Some(bytes) = messages.pop() {
                    self.search.keep(bytes);
                }
            }
            Err(cause) if is_newest => {
                self.skipped = Some(unacked::key(&entry.id));
                out.push(Effect::Unreadable(LinkChannel::Inbox, cause));
            }
            // The search continues until it finds a readable message.
            Err(_) => {}
        }
        if !is_newest && entry.permits.is_none() {
            // The permit count is unknown now, so start a new reader after this entry.
            let next = MessageIdData { entry_id: entry.id.entry_id.wrapping_add(1), ..entry.id };
            return self.read_inbox_from(Start::At(next), now, out);
        }
        self.return_permits(LinkChannel::Inbox, &entry, now, out);
    }

    fn commands(&mut self, entry: Entry, content: Result<Vec<Bytes>, EntryError>, now: Instant, out: &mut Vec<Effect>) {
        let messages = match content {
            Ok(messages) if !messages.is_empty() => messages,
            empty_or_unreadable => {
                out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Individual, entry.id.clone())));
                if let Err(cause) = empty_or_unreadable {
                    out.push(Effect::Unreadable(LinkChannel::Commands, cause));
                }
                return self.return_permits(LinkChannel::Commands, &entry, now, out);
            }
        };
        match self.unacked.arrived(&entry.id, entry.consumer, &messages, entry.permits.unwrap_or(1)) {
            EntryStatus::New => {
                let key = unacked::key(&entry.id);
                out.extend(messages.into_iter().map(|bytes| Effect::Command(bytes, key)));
            }
            EntryStatus::InProgress { permits } => send_permits(entry.wire, entry.consumer, permits, out),
            EntryStatus::Acknowledged => {
                out.push(send(entry.wire, requests::ack(entry.consumer, AckType::Individual, entry.id.clone())));
                self.return_permits(LinkChannel::Commands, &entry, now, out);
            }
            EntryStatus::TooMany => {
                let reason = format!("it sent more than the {COMMANDS_MAX} commands requested");
                let error = LinkError::Protocol { broker: self.broker_of(LinkChannel::Commands), reason };
                self.fail(LinkChannel::Commands, error, now, out);
            }
        }
    }

    /// Returns an entry's flow permits to the broker. If their number is unknown, reopens the consumer to reset the
    /// count.
    fn return_permits(&mut self, channel: LinkChannel, entry: &Entry, now: Instant, out: &mut Vec<Effect>) {
        match entry.permits {
            Some(permits) => send_permits(entry.wire, entry.consumer, permits, out),
            None => {
                let reason = "a message has unreadable metadata".to_owned();
                self.fail(channel, LinkError::Protocol { broker: self.broker_of(channel), reason }, now, out);
            }
        }
    }

    pub(super) fn finish_command(&mut self, key: Key, acknowledge: bool, now: Instant, out: &mut Vec<Effect>) {
        let open = match self.slot(LinkChannel::Commands).state {
            ChannelState::Open { wire, id, .. } => Some((wire, id)),
            _ => None,
        };
        let finished = self.unacked.finish_message(key, acknowledge, open.map(|(_, id)| id), now);
        if let (Some(AckInstruction { id, consumer, permits }), Some((wire, current))) = (finished, open)
            && consumer == current
        {
            out.push(send(wire, requests::ack(consumer, AckType::Individual, id)));
            send_permits(wire, consumer, permits, out);
        }
    }

    pub(super) fn report(&mut self, number: u64, bytes: Vec<u8>, now: Instant, out: &mut Vec<Effect>) {
        let answer = match self.slot(LinkChannel::Reports).state {
            ChannelState::Open { .. } if self.sent.len() >= REPORTS_MAX => ReportError::Busy,
            ChannelState::Open { wire, id, .. } => {
                self.last_seq += 1;
                self.sent.push_back(SentReport { number, seq: self.last_seq, at: now });
                out.push(Effect::Publish(wire, id, self.last_seq, bytes));
                return;
            }
            _ => ReportError::Down(
                self.last_error
                    .clone()
                    .unwrap_or_else(|| "the first connection attempt has not finished yet".to_owned()),
            ),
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
        let broker = self.broker_of(LinkChannel::Reports);
        let reason = "deduplication dropped a new report as a duplicate".to_owned();
        let error = LinkError::Protocol { broker, reason };
        out.push(Effect::Answer(sent.number, Err(ReportError::Rejected(error.to_string()))));
        // The next producer continues from the broker's last sequence ID.
        self.fail(LinkChannel::Reports, error, now, out);
    }

    pub(super) fn send_error(&mut self, wire: u64, error: CommandSendError, now: Instant, out: &mut Vec<Effect>) {
        let Some(sent) = self.take_sent(wire, error.producer_id, error.sequence_id) else { return };
        let error = refused(&self.broker_of(LinkChannel::Reports), "a report", error.error, error.message);
        out.push(Effect::Answer(sent.number, Err(ReportError::Rejected(error.to_string()))));
        self.fail(LinkChannel::Reports, error, now, out);
    }

    fn take_sent(&mut self, wire: u64, producer: u64, seq: u64) -> Option<SentReport> {
        let ChannelState::Open { wire: at, id, .. } = self.slot(LinkChannel::Reports).state else { return None };
        if at != wire || id != producer {
            return None;
        }
        let index = self.sent.iter().position(|report| report.seq == seq)?;
        self.sent.remove(index)
    }

    pub(super) fn request_backlog(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let ChannelState::Open { wire, id, .. } = self.slot(LinkChannel::Inbox).state else { return };
        if !self.search.is_check_due(now) {
            return;
        }
        let request = self.next_id();
        self.search.expect_backlog(request, self.grace.extend(now + REQUEST_TIMEOUT));
        out.push(send(wire, requests::consumer_stats(id, request)));
    }

    pub(super) fn handle_backlog(
        &mut self,
        answer: &CommandConsumerStatsResponse,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        match self.search.handle_backlog(answer, now) {
            SearchStep::Wait => {}
            SearchStep::ReadFrom(start) => self.read_inbox_from(start, now, out),
            SearchStep::Finished(found) => {
                let Some(at) = self.slot(LinkChannel::Inbox).service.clone() else { return };
                out.push(match found {
                    Some(bytes) => Effect::Inbox(at, bytes),
                    None => Effect::Empty(at),
                });
            }
        }
    }

    /// Replaces the reader of the desired-state topic with one that starts at `start`, on the same connection.
    pub(super) fn read_inbox_from(&mut self, start: Start, now: Instant, out: &mut Vec<Effect>) {
        self.search.cancel_check();
        self.close_channel(LinkChannel::Inbox, out);
        self.reopen_inbox(start, now, out);
    }
}

fn send_permits(wire: u64, consumer: u64, permits: i32, out: &mut Vec<Effect>) {
    out.extend(requests::restore_permits(consumer, permits).map(|flow| send(wire, flow)));
}

/// Removes the batch fields from a message ID, so that an acknowledgment covers the whole entry.
fn entry_id(id: MessageIdData) -> MessageIdData {
    MessageIdData {
        ledger_id: id.ledger_id,
        entry_id: id.entry_id,
        partition: id.partition,
        ..MessageIdData::default()
    }
}
