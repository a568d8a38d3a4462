//! Opens producers, and commits their entries in groups: one write and one sync for all that wait.
//!
//! Every response to a producer passes through the queue, so responses keep the order of the requests. A duplicate is
//! therefore confirmed only after its original is on disk.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use pulsar::message::proto::{
    CommandCloseProducer, CommandProducerSuccess, CommandSend, CommandSendError, CommandSendReceipt, MessageIdData,
    ProducerAccessMode, ServerError, base_command::Type,
};
use tokio::sync::OwnedSemaphorePermit;

use super::{State, Topic, grouping};
use crate::entry::{Entry, Metadata, Offset};
use crate::frame;
use crate::log::record::{self, Sequence};
use crate::log::{LastEntry, NONE, Segment};
use crate::peer::{Link, Peer, UNASKED};
use crate::producers::{Admission, Producer};
use crate::refusal::Refusal;
use crate::store::lock;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_storage::preallocation::PAGE_BYTES;

pub(super) struct Pending {
    pub peer: Arc<Peer>,
    work: Work,
    /// The share of the broker's memory for unconfirmed entries.
    _memory: Option<OwnedSemaphorePermit>,
}

enum Work {
    Store(CommandSend, NewEntry),
    ConfirmDuplicate(CommandSend),
    Respond(Bytes),
}

struct NewEntry {
    /// The producer's name and highest sequence ID, if the entry counts for deduplication.
    sequence: Option<(Arc<str>, u64)>,
    metadata: Metadata,
    bytes: Bytes,
}

impl NewEntry {
    fn sequence(&self) -> Option<Sequence<'_>> {
        self.sequence.as_ref().map(|(producer, highest)| (&**producer, *highest))
    }

    fn disk_bytes(&self) -> u64 {
        record::size(self.sequence(), &self.bytes)
    }
}

impl Topic {
    /// Opens a producer, and returns the response without its request ID. It says whether the producer has to wait.
    pub fn open_producer(
        self: &Arc<Self>,
        producer: Producer<Link>,
        mode: ProducerAccessMode,
        fencing_token: Option<u64>,
    ) -> Result<CommandProducerSuccess, Refusal> {
        let state = &mut *self.lock_existing()?;
        if state.is_terminated {
            return Err(Refusal::new(ServerError::TopicTerminatedError, "Topic was already terminated"));
        }
        let peer = &producer.link.peer;
        let space = &self.store.space;
        space.check_for_producer(self.spare_bytes()).inspect_err(|_| report_full(peer))?;
        self.check_share(peer, space.segment_bytes() / 2)?;
        let last = state.dedup.last(&producer.name).filter(|_| state.policies.deduplicates);
        let mut success = CommandProducerSuccess {
            producer_name: producer.name.to_string(),
            last_sequence_id: Some(last.map_or(-1, u64::cast_signed)),
            producer_ready: Some(false),
            ..CommandProducerSuccess::default()
        };
        if let Admission::Open { fenced } = state.producers.admit(producer, mode, fencing_token)? {
            for producer in fenced {
                self.send_close(state, producer.link);
            }
            success.producer_ready = Some(true);
            if mode != ProducerAccessMode::Shared {
                success.topic_epoch = state.producers.fencing_token;
                self.save_row(state);
            }
        }
        Ok(success)
    }

    /// Removes a producer, and sends `response` once its entries are confirmed.
    pub fn remove_producer(self: &Arc<Self>, key: u64, response: Option<(Arc<Peer>, Bytes)>) {
        let state = &mut *self.lock();
        state.producers.remove(key);
        self.vacancy.notify_waiters();
        if let Some((peer, frame)) = response {
            self.enqueue(state, Pending { peer, work: Work::Respond(frame), _memory: None });
        }
    }

    pub(super) fn close_producers(self: &Arc<Self>, state: &mut State, should_close: impl Fn(&Link) -> bool) {
        for producer in state.producers.remove_if(|producer| should_close(&producer.link)) {
            self.send_close(state, producer.link);
        }
        self.vacancy.notify_waiters();
    }

    fn send_close(self: &Arc<Self>, state: &mut State, Link { peer, id, .. }: Link) {
        let frame = frame::encode(Type::CloseProducer, &CommandCloseProducer { producer_id: id, request_id: UNASKED });
        self.enqueue(state, Pending { peer, work: Work::Respond(frame), _memory: None });
    }

    /// Queues an entry from the producer `key`. Like Pulsar, it ignores a producer that the broker has closed.
    pub fn publish(self: &Arc<Self>, key: u64, send: CommandSend, bytes: Bytes, memory: OwnedSemaphorePermit) {
        let metadata = match send.txnid_most_bits.or(send.txnid_least_bits) {
            Some(_) => Err(Refusal::unsupported("transactions")),
            None => Metadata::verify(&bytes),
        };
        let state = &mut *self.lock();
        let Some(Producer { name, link, .. }) = state.producers.get(key).cloned() else { return };
        let metadata = metadata.and_then(|(metadata, written_by)| {
            // Deduplication ignores this name, but consumers see it, and `tidegate broker migrate` produces under it.
            if link.peer.account.is_some() && written_by != name.as_bytes() {
                return Err(Refusal::not_allowed(format!("the message's producer name is not {name}")));
            }
            Ok(metadata)
        });
        let work = metadata.and_then(|metadata| self.accept(state, &name, &link.peer, send, metadata, bytes));
        let is_full = work.as_ref().is_err_and(|e| e.code == ServerError::ProducerBlockedQuotaExceededError);
        let work = work.unwrap_or_else(|refusal| Work::Respond(send_error(&send, refusal)));
        self.enqueue(state, Pending { peer: link.peer.clone(), work, _memory: Some(memory) });
        if is_full {
            // A later entry that fits would overtake this one, which would then count as a duplicate.
            self.close_producers(state, |other| other.id == link.id && Arc::ptr_eq(&other.peer, &link.peer));
        }
    }

    fn accept(
        &self,
        state: &mut State,
        producer: &Arc<str>,
        peer: &Peer,
        send: CommandSend,
        metadata: Metadata,
        bytes: Bytes,
    ) -> Result<Work, Refusal> {
        let max = if metadata.chunk.1 > 1 { state.policies.chunk_max } else { state.policies.message_max };
        let size = bytes.len();
        if size > max {
            return Err(Refusal::not_allowed(format!("Exceed maximum message size: {size} bytes, the limit is {max}")));
        }
        // All chunks of a message have one sequence ID, so only the last one counts.
        let is_deduplicated = state.policies.deduplicates && !metadata.is_unfinished();
        if is_deduplicated && state.dedup.is_duplicate(producer, send.sequence_id) {
            return Ok(Work::ConfirmDuplicate(send));
        }
        let entry = NewEntry { sequence: is_deduplicated.then(|| (producer.clone(), highest(&send))), metadata, bytes };
        let disk_bytes = entry.disk_bytes();
        self.check_share(peer, disk_bytes)?;
        self.store.space.reserve(disk_bytes * self.copies, self.spare_bytes()).inspect_err(|_| report_full(peer))?;
        if let Some(account) = &peer.account {
            account.reserve(disk_bytes);
        }
        if is_deduplicated {
            state.dedup.accept(producer, highest(&send));
        }
        Ok(Work::Store(send, entry))
    }

    fn check_share(&self, peer: &Peer, bytes: u64) -> Result<(), Refusal> {
        let Some(account) = &peer.account else { return Ok(()) };
        self.store.roles.check_disk(account, &self.store.space, bytes + self.spare_bytes())
    }

    /// Returns the disk space that this topic must leave free. Lanes are partitioned, and their backlog must not stop
    /// commands and rollouts, whose topics are not.
    fn spare_bytes(&self) -> u64 {
        if self.name.index() < 0 { 0 } else { self.store.space.segment_bytes() / 2 }
    }

    fn enqueue(self: &Arc<Self>, state: &mut State, pending: Pending) {
        grouping::update_wait(self, state, &pending);
        state.queue.push(pending);
        if state.grouping.due.is_none() {
            self.schedule_commit(state);
        }
    }

    pub(super) fn schedule_commit(self: &Arc<Self>, state: &mut State) {
        if !std::mem::replace(&mut state.is_committing, true) {
            let topic = self.clone();
            self.store.writers.spawn(move || topic.commit());
        }
    }

    /// Waits until the queue is written.
    pub async fn finish_commits(self: &Arc<Self>) {
        if !self.lock().is_written() {
            let topic = self.clone();
            let commit = move || {
                topic.commit();
                Ok(())
            };
            let _ = self.store.writers.run(commit).await;
        }
    }

    /// Waits until the entries of `producer` are written. A client takes its last sequence ID for a receipt.
    pub async fn finish_commits_of(self: &Arc<Self>, producer: &str) {
        if self.lock().dedup.awaits_disk(producer) {
            self.finish_commits().await;
        }
    }

    /// Writes the queued entries and sends the responses. Blocks.
    pub(super) fn commit(self: &Arc<Self>) {
        let _files = lock(&self.files);
        let mut state = self.lock();
        let mut batch = std::mem::take(&mut state.queue);
        state.grouping.due = None;
        let entries: Vec<_> = batch.iter().filter_map(Pending::entry).map(|e| (e.sequence(), &e.bytes[..])).collect();
        let mut result = Ok(());
        if !entries.is_empty() || state.needs_snapshot {
            let target = self.choose_segment(&mut state);
            let first = state.log.end;
            drop(state);
            let written =
                target.and_then(|(segment, snapshot)| self.write(segment, snapshot.as_deref(), first, &entries));
            state = self.lock();
            result = written.map(|segment| Self::record_write(&mut state, segment));
        }
        if result.is_err() {
            // The entries that arrived meanwhile must not be stored without their predecessors.
            batch.append(&mut state.queue);
            state.dedup.roll_back();
            state.log.open_since_ms = None;
            self.close_producers(&mut state, |_| true);
        }
        let stored = self.respond(&mut state, batch, &result);
        self.offer(&mut state, &stored);
        state.is_committing = false;
        if (!state.queue.is_empty() && state.grouping.due.is_none()) || state.needs_snapshot {
            self.schedule_commit(&mut state);
        }
    }

    /// Returns the segment to write, with the deduplication snapshot if it is a new one.
    fn choose_segment(&self, state: &mut State) -> Result<(Segment, Option<Vec<u8>>), Refusal> {
        let is_open = !std::mem::take(&mut state.needs_snapshot) && state.log.open_since_ms.is_some();
        match state.log.segments.last() {
            _ if state.is_deleted => Err(Refusal::not_found(format!("Topic {} was deleted", self.name))),
            Some(last) if is_open && last.bytes < self.store.space.segment_bytes() => Ok((last.clone(), None)),
            _ => {
                let ledger = self.store.next_ledger.fetch_add(1, SeqCst);
                let mut segment = Segment::new(self.store.dir.clone(), self.id, ledger, state.log.end);
                segment.copy_dir = self.name.is_kept_twice().then(|| self.store.copy_dir.clone());
                Ok((segment, Some(state.dedup.snapshot())))
            }
        }
    }

    /// Appends to `segment`, counts the disk space that this takes, and returns the longer segment.
    fn write(
        &self,
        mut segment: Segment,
        snapshot: Option<&[u8]>,
        first: Offset,
        entries: &[(Option<Sequence<'_>>, &[u8])],
    ) -> Result<Segment, Refusal> {
        let space = &self.store.space;
        let appended = entries.iter().map(|(sequence, bytes)| record::size(*sequence, bytes)).sum();
        let zeros = space.reserve_zeros(segment.zeros_after(appended, space.segment_bytes()));
        let before = segment.disk_bytes();
        let written = self.store.retention_clock.stamping(|| {
            let written = segment.append(snapshot, first, entries, zeros);
            segment.modified_ms = self.store.clock.unix_ms_or_zero();
            written
        });
        if written.is_ok() {
            space.count((segment.disk_bytes() - before).cast_signed());
        }
        space.release(zeros);
        written.map(|()| segment).map_err(|e| self.store.disk_error("write", &e))
    }

    fn record_write(state: &mut State, segment: Segment) {
        let log = &mut state.log;
        if log.segments.pop_if(|last| last.ledger == segment.ledger).is_none() {
            log.open_since_ms = Some(segment.modified_ms);
            log.snapshot_ledger = segment.ledger;
        }
        log.segments.push(segment);
    }

    /// Sends the responses of a commit, and returns the entries that it has added to the log.
    fn respond(&self, state: &mut State, batch: Vec<Pending>, result: &Result<(), Refusal>) -> Vec<Entry> {
        let (ledger, base) = state.log.segments.last().map_or((0, 0), |last| (last.ledger, last.base));
        let mut stored = Vec::new();
        for Pending { peer, work, .. } in batch {
            if let Work::Store(_, entry) = &work {
                let bytes = entry.disk_bytes();
                self.store.space.release(bytes * self.copies);
                if let Some(account) = &peer.account {
                    account.release(bytes);
                    if result.is_ok() {
                        state.usage.entry(ledger).or_default().add(account, bytes);
                    }
                }
            }
            match (work, result) {
                (Work::Respond(frame), _) => peer.send_frame(&frame),
                (Work::Store(send, _) | Work::ConfirmDuplicate(send), Err(refusal)) => {
                    peer.send_frame(&send_error(&send, refusal.clone()));
                }
                (Work::ConfirmDuplicate(send), Ok(())) => send_receipt(&peer, &send, (NONE, NONE)),
                (Work::Store(send, NewEntry { sequence, metadata, bytes }), Ok(())) => {
                    let offset = state.log.end;
                    let entry = Entry { offset, id: (ledger, offset - base), metadata, bytes };
                    if let Some((producer, highest)) = sequence {
                        state.dedup.store(
                            &producer,
                            highest,
                            offset,
                            peer.account.as_ref().map(|account| account.owner),
                        );
                    }
                    state.log.end = offset + 1;
                    state.log.last = Some(LastEntry::of(&entry));
                    state.received.messages += u64::from(metadata.messages().cast_unsigned());
                    state.received.bytes += entry.bytes.len() as u64;
                    send_receipt(&peer, &send, entry.id);
                    stored.push(entry);
                }
            }
        }
        stored
    }
}

impl State {
    /// Returns whether nothing waits for a commit, or is in one.
    pub(super) fn is_written(&self) -> bool {
        !self.is_committing && self.queue.is_empty()
    }
}

impl Pending {
    /// Returns whether this is a single small event from a gateway.
    pub(super) fn is_lone_event(&self) -> bool {
        let is_small = |entry: &NewEntry| entry.metadata.messages() == 1 && entry.disk_bytes() < PAGE_BYTES;
        self.peer.is_gateway() && self.entry().is_some_and(is_small)
    }

    fn entry(&self) -> Option<&NewEntry> {
        if let Work::Store(_, entry) = &self.work { Some(entry) } else { None }
    }
}

fn report_full(peer: &Peer) {
    refusals::report(Limit::BrokerDisk, peer.address.ip());
}

fn highest(send: &CommandSend) -> u64 {
    // The Java client sends -1 for none.
    send.sequence_id.max(send.highest_sequence_id().cast_signed().max(0).cast_unsigned())
}

fn send_receipt(peer: &Peer, send: &CommandSend, (ledger_id, entry_id): (u64, u64)) {
    let receipt = CommandSendReceipt {
        producer_id: send.producer_id,
        sequence_id: send.sequence_id,
        message_id: Some(MessageIdData { ledger_id, entry_id, ..MessageIdData::default() }),
        highest_sequence_id: Some(send.highest_sequence_id()),
    };
    peer.send(Type::SendReceipt, &receipt);
}

fn send_error(send: &CommandSend, Refusal { code, message }: Refusal) -> Bytes {
    let producer_id = send.producer_id;
    let sequence_id = highest(send);
    frame::encode(Type::SendError, &CommandSendError { producer_id, sequence_id, error: code as i32, message })
}
