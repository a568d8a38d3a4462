//! Creates and moves subscriptions, feeds them from the log, and saves their cursors.

use std::sync::Arc;

use pulsar::message::proto::{
    CommandCloseConsumer, CommandReachedEndOfTopic, MessageIdData, ServerError, base_command::Type,
    command_subscribe::SubType,
};

use super::{State, Topic};
use crate::catalog::{Key, Kind};
use crate::cursor::Cursor;
use crate::entry::{Entry, Offset};
use crate::log::Log;
use crate::name::check_length;
use crate::peer::{Link, Peer, UNASKED};
use crate::refusal::Refusal;
use crate::roles::Permit;
use crate::subscription::{Consumer, Subscription, Volume};

/// Bytes that a subscription reads from disk at a time.
const READ_BYTES: usize = 512 << 10;

/// Ticks for which a reader's subscription outlives a seek, so that its client finds the position when it returns.
const SEEK_TICKS: u32 = 120;

/// A position that a client names.
#[derive(Clone, Debug)]
pub enum Start {
    Earliest,
    Latest,
    /// The entry with this ID, or else the next one.
    Id(MessageIdData),
    /// The first entry published at or after this time, in Unix milliseconds.
    Time(u64),
}

/// A subscription with the state of its disk work.
pub struct Subscriber {
    pub subscription: Subscription<Link>,
    /// Whether the subscription is saved. Otherwise it belongs to a reader, and ends with its last consumer.
    pub is_durable: bool,
    is_reading: bool,
    linger_ticks: u32,
    /// The permit of a reader that is away after a seek. Otherwise a role could leave any number of them behind.
    linger_permit: Option<Arc<Permit>>,
    /// Consumers up to this key have been told that the topic is terminated.
    told_end: u64,
}

impl Subscriber {
    pub(super) fn new(cursor: Cursor, partition: i32, is_durable: bool) -> Self {
        let subscription = Subscription::new(cursor, partition);
        Self { subscription, is_durable, is_reading: false, linger_ticks: 0, linger_permit: None, told_end: 0 }
    }

    /// Returns the first offset that the subscription still needs. Readers need not acknowledge.
    pub(super) fn needs_from(&self) -> Offset {
        if self.is_durable { self.subscription.cursor().floor() } else { self.subscription.read_offset() }
    }

    fn is_abandoned(&self) -> bool {
        !self.is_durable && self.linger_ticks == 0 && self.subscription.consumers().is_empty()
    }
}

impl Topic {
    pub async fn resolve(&self, start: Start) -> Result<Offset, Refusal> {
        match start {
            Start::Earliest => Ok(self.lock().log.range().start),
            Start::Latest => Ok(self.lock().log.end),
            Start::Id(id) => Ok(self.lock().log.seek(&id)),
            Start::Time(time_ms) => {
                let log = self.lock().log.clone();
                let found = self.store.readers.run(move || log.seek_time(time_ms)).await;
                found.map_err(|e| self.store.disk_error("read", &e))
            }
        }
    }

    /// Creates a durable subscription at `offset`. Returns `false` if it exists.
    pub fn create_subscription(&self, name: &str, offset: Offset) -> Result<bool, Refusal> {
        self.add_subscription(&mut *self.lock_existing()?, name, offset, true)
    }

    fn add_subscription(&self, state: &mut State, name: &str, at: Offset, is_durable: bool) -> Result<bool, Refusal> {
        check_length("subscription", name)?;
        match state.subscriptions.get(name) {
            _ if name.is_empty() => return Err(Refusal::not_allowed("the subscription name is empty")),
            Some(existing) if existing.is_durable == is_durable => return Ok(false),
            Some(_) => return Err(Refusal::not_allowed("a reader and a durable subscription cannot share a name")),
            None => {}
        }
        let cursor = Cursor::at(at);
        if is_durable {
            self.store.catalog.create(vec![self.cursor_key(name).set(&cursor)])?;
            self.mark_changed();
        }
        state.subscriptions.insert(name.to_owned(), Subscriber::new(cursor, self.name.index(), is_durable));
        Ok(true)
    }

    /// Adds a consumer. Returns whether that created the subscription, which then starts at `offset`.
    pub fn subscribe(
        &self,
        name: &str,
        kind: SubType,
        is_durable: bool,
        offset: Offset,
        consumer: Consumer<Link>,
    ) -> Result<bool, Refusal> {
        let state = &mut *self.lock_existing()?;
        let is_new = self.add_subscription(state, name, offset, is_durable)?;
        let subscriber = state.subscriptions.get_mut(name).ok_or_else(no_subscription)?;
        let is_gateway = consumer.link.peer.is_gateway();
        subscriber.subscription.join(kind, consumer)?;
        subscriber.linger_ticks = 0;
        subscriber.linger_permit = None;
        if is_gateway {
            self.notify_gateway_observer(true);
        }
        Ok(is_new)
    }

    /// Returns the client that has the Exclusive subscription `name`.
    pub fn exclusive_consumer(&self, name: &str) -> Option<Arc<Peer>> {
        let state = self.lock();
        let subscription = &state.subscriptions.get(name)?.subscription;
        if subscription.kind() != SubType::Exclusive {
            return None;
        }
        Some(subscription.consumers().first()?.link.peer.clone())
    }

    /// Runs `work` on the subscription of the consumer `key`, and then sends any entries that are now deliverable.
    pub fn with_consumer<T>(
        self: &Arc<Self>,
        name: &str,
        key: u64,
        work: impl FnOnce(&mut Subscription<Link>, &Log) -> T,
    ) -> Result<T, Refusal> {
        let state = &mut *self.lock();
        let subscription = &mut state.subscriptions.get_mut(name).ok_or_else(no_consumer)?.subscription;
        subscription.consumer(key).ok_or_else(no_consumer)?;
        let result = work(subscription, &state.log);
        self.dispatch(state, name);
        Ok(result)
    }

    pub fn remove_consumer(self: &Arc<Self>, name: &str, key: u64) {
        self.leave(&mut self.lock(), name, key);
    }

    /// Removes a consumer whose connection has ended before its client closed it.
    pub fn remove_lost_consumer(self: &Arc<Self>, name: &str, key: u64) {
        let state = &mut *self.lock();
        let was_gateway = self.leave(state, name, key).is_some_and(|consumer| consumer.link.peer.is_gateway());
        // A gateway may have reconnected before the broker notices the end of its old connection.
        let mut consumers = state.subscriptions.values().flat_map(|subscriber| subscriber.subscription.consumers());
        if was_gateway && !consumers.any(|consumer| consumer.link.peer.is_gateway()) {
            self.notify_gateway_observer(false);
        }
    }

    fn notify_gateway_observer(&self, is_connected: bool) {
        if let Some(observer) = self.store.gateway_observer.get() {
            observer(&self.name.to_string(), is_connected);
        }
    }

    fn leave(self: &Arc<Self>, state: &mut State, name: &str, key: u64) -> Option<Consumer<Link>> {
        let subscriber = state.subscriptions.get_mut(name)?;
        let consumer = subscriber.subscription.leave(key)?;
        if subscriber.is_abandoned() {
            state.subscriptions.remove(name);
        }
        self.save_cursor(state, name);
        self.dispatch(state, name);
        Some(consumer)
    }

    pub(super) fn close_consumers(self: &Arc<Self>, state: &mut State, should_close: impl Fn(&Link) -> bool) {
        let mut leaving = Vec::new();
        for (name, subscriber) in &state.subscriptions {
            let consumers = subscriber.subscription.consumers().iter().filter(|consumer| should_close(&consumer.link));
            leaving.extend(consumers.map(|consumer| (name.clone(), consumer.key)));
        }
        for (name, key) in leaving {
            if let Some(consumer) = self.leave(state, &name, key) {
                send_close(consumer);
            }
        }
    }

    /// Deletes a subscription that has no consumer, or only the consumer `by`.
    pub fn unsubscribe(&self, name: &str, by: Option<u64>) -> Result<(), Refusal> {
        let state = &mut *self.lock_existing()?;
        let subscriber = state.subscriptions.get(name).ok_or_else(no_subscription)?;
        if subscriber.subscription.consumers().iter().any(|consumer| Some(consumer.key) != by) {
            return Err(Refusal::new(ServerError::ConsumerBusy, "Subscription has active connected consumers"));
        }
        if subscriber.is_durable {
            self.store.catalog.change(vec![self.cursor_key(name).remove()]);
            self.mark_changed();
        }
        state.subscriptions.remove(name);
        Ok(())
    }

    /// Moves a subscription's cursor. Closes its consumers, so that they discard their prefetched entries.
    pub fn seek(&self, name: &str, offset: Offset) -> Result<(), Refusal> {
        let state = &mut *self.lock_existing()?;
        let subscriber = state.subscriptions.get_mut(name).ok_or_else(no_subscription)?;
        for consumer in subscriber.subscription.seek(offset) {
            subscriber.linger_permit = if subscriber.is_durable { None } else { consumer.link.permit.clone() };
            send_close(consumer);
        }
        subscriber.linger_ticks = SEEK_TICKS;
        self.save_cursor(state, name);
        Ok(())
    }

    /// Acknowledges all entries for the subscription `name`.
    pub fn skip_all(&self, name: &str) -> Result<(), Refusal> {
        let state = &mut *self.lock_existing()?;
        state.subscriptions.get_mut(name).ok_or_else(no_subscription)?.subscription.acknowledge(0..state.log.end);
        self.save_cursor(state, name);
        Ok(())
    }

    /// Writes a changed cursor to the catalog. Returns whether the subscription is durable.
    pub fn save_cursor(&self, state: &mut State, name: &str) -> bool {
        let Some(subscriber) = state.subscriptions.get_mut(name).filter(|s| s.is_durable) else { return false };
        if std::mem::take(&mut subscriber.subscription.is_dirty) && !state.is_deleted {
            let catalog = &self.store.catalog;
            let cursor = subscriber.subscription.cursor();
            let saved = if catalog.has_room_for_details() { cursor.to_save() } else { Cursor::at(cursor.floor()) };
            catalog.change(vec![self.cursor_key(name).set(&saved)]);
            subscriber.subscription.saved_floor = saved.floor();
        }
        true
    }

    fn cursor_key(&self, subscription: &str) -> Key {
        Kind::Cursor.item(&self.id.to_string(), subscription)
    }

    /// Saves cursors, and sends the entries that waited for their time or for a failed read.
    pub fn tick(self: &Arc<Self>) {
        let state = &mut *self.lock();
        let mut busy = Vec::new();
        state.subscriptions.retain(|name, subscriber| {
            subscriber.subscription.tick();
            subscriber.linger_ticks = subscriber.linger_ticks.saturating_sub(1);
            if subscriber.subscription.is_dirty || !subscriber.subscription.consumers().is_empty() {
                busy.push(name.clone());
            }
            !subscriber.is_abandoned()
        });
        for name in busy {
            self.dispatch(state, &name);
            if !state.subscriptions.get(&name).is_some_and(|subscriber| subscriber.subscription.may_delay_save()) {
                self.save_cursor(state, &name);
            }
        }
    }

    /// Passes newly committed entries to the subscriptions.
    pub(super) fn offer(self: &Arc<Self>, state: &mut State, entries: &[Entry]) {
        for (name, subscriber) in &mut state.subscriptions {
            subscriber.subscription.offer(entries);
            self.feed(name, subscriber, &state.log, &mut state.sent);
        }
    }

    fn dispatch(self: &Arc<Self>, state: &mut State, name: &str) {
        let has_ended = state.is_terminated && state.is_written();
        let Some(subscriber) = state.subscriptions.get_mut(name) else { return };
        self.feed(name, subscriber, &state.log, &mut state.sent);
        if has_ended && subscriber.subscription.cursor().floor() >= state.log.end {
            let told = subscriber.told_end;
            for Consumer { key, link, .. } in subscriber.subscription.consumers().iter().filter(|c| c.key > told) {
                link.peer.send(Type::ReachedEndOfTopic, &CommandReachedEndOfTopic { consumer_id: link.id });
                subscriber.told_end = subscriber.told_end.max(*key);
            }
        }
    }

    /// Sends the entries that are in memory, and starts a read if the consumers want more.
    fn feed(self: &Arc<Self>, name: &str, subscriber: &mut Subscriber, log: &Log, sent: &mut Volume) {
        let wanted = subscriber.subscription.dispatch(log.range(), self.store.clock.unix_ms_or_zero());
        let Volume { messages, bytes } = std::mem::take(&mut subscriber.subscription.sent);
        sent.messages += messages;
        sent.bytes += bytes;
        if subscriber.is_reading {
            return;
        }
        let Some(from) = wanted else { return };
        let Some((segment, end)) = log.locate(from) else { return };
        subscriber.is_reading = true;
        let topic = self.clone();
        let name = name.to_owned();
        let segment = segment.clone();
        self.store.readers.spawn(move || {
            let window = segment.read(from, end, READ_BYTES).map_err(|e| topic.store.disk_error("read", &e));
            let state = &mut *topic.lock();
            let Some(subscriber) = state.subscriptions.get_mut(&name) else { return };
            subscriber.is_reading = false;
            if let Ok(window) = window {
                subscriber.subscription.fill(window);
                topic.dispatch(state, &name);
            }
        });
    }
}

fn send_close(Consumer { link, .. }: Consumer<Link>) {
    link.peer.send(Type::CloseConsumer, &CommandCloseConsumer { consumer_id: link.id, request_id: UNASKED });
}

fn no_subscription() -> Refusal {
    Refusal::new(ServerError::SubscriptionNotFound, "Subscription not found")
}

pub fn no_consumer() -> Refusal {
    Refusal::new(ServerError::ConsumerNotFound, "Consumer not found")
}
