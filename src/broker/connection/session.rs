//! Routes the commands of an authenticated client, keeps track of its producers and consumers, and handles the commands
//! of producers.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pulsar::message::proto::{CommandCloseProducer, CommandProducer, CommandSend, ProducerAccessMode};
use pulsar::message::proto::{
    CommandNewTxn, CommandNewTxnResponse, CommandPong, CommandTcClientConnectRequest, CommandTcClientConnectResponse,
    ServerError, base_command::Type,
};

use crate::broker::Broker;
use crate::frame::RequestError;
use crate::frame::{self, Request};
use crate::listener::Client;
use crate::name::{TopicName, check_length};
use crate::peer::{Link, Peer};
use crate::producers::Producer;
use crate::refusal::Refusal;
use crate::roles::Account;
use crate::store::lock;
use crate::topic::{Action, Start, Topic};
use tidegate_common::sys::random;
use tidegate_pulsar::names;

/// Maximum number of producers, and of consumers, on one connection.
const SLOTS_MAX: usize = 10_000;

/// The future that completes a request, if the request has to wait.
pub type Later<'s> = Option<BoxFuture<'s, ()>>;

pub struct Session<'c> {
    pub broker: &'c Broker,
    pub client: &'c Client,
    pub peer: Arc<Peer>,
    pub producers: Slots,
    pub consumers: Slots,
}

/// A producer or consumer ID that a client uses. The topic may have closed it in the meantime.
#[derive(Clone)]
pub struct Slot {
    pub key: u64,
    /// `None` until the request has reached the topic.
    pub topic: Option<Arc<Topic>>,
    /// Empty for a producer.
    pub subscription: Arc<str>,
    /// Whether the client was told that it may use the ID.
    pub is_open: bool,
}

#[derive(Default)]
pub struct Slots(Mutex<BTreeMap<u64, Slot>>);

impl Slots {
    pub fn get(&self, id: u64) -> Option<Slot> {
        lock(&self.0).get(&id).cloned()
    }

    pub fn remove(&self, id: u64) -> Option<Slot> {
        lock(&self.0).remove(&id)
    }

    fn all(&self) -> Vec<Slot> {
        lock(&self.0).values().cloned().collect()
    }

    pub fn reserve(&self, id: u64, key: u64, subscription: &str) -> Result<(), Refusal> {
        let mut slots = lock(&self.0);
        if slots.len() >= SLOTS_MAX {
            let message = format!("the connection has reached the limit of {SLOTS_MAX} producers or consumers");
            return Err(Refusal::not_allowed(message));
        }
        slots.insert(id, Slot { key, topic: None, subscription: subscription.into(), is_open: false });
        Ok(())
    }

    /// Changes the slot of a request in progress. Fails if the client has closed or reused the ID since.
    pub fn update(&self, id: u64, key: u64, change: impl FnOnce(&mut Slot)) -> Result<(), Refusal> {
        let mut slots = lock(&self.0);
        let slot = slots.get_mut(&id).filter(|slot| slot.key == key);
        slot.map(change).ok_or_else(|| Refusal::new(ServerError::ServiceNotReady, "closed before it was open"))
    }

    /// Removes the slot of a request that has failed.
    pub fn abandon(&self, id: u64, key: u64) -> Option<Slot> {
        if self.get(id)?.key == key { self.remove(id) } else { None }
    }
}

impl<'c> Session<'c> {
    pub fn new(broker: &'c Broker, client: &'c Client, peer: Arc<Peer>) -> Self {
        Self { broker, client, peer, producers: Slots::default(), consumers: Slots::default() }
    }

    /// Handles any command but those of the read loop. An error closes the connection.
    pub fn handle(&self, request: &Request) -> Result<Later<'_>, RequestError> {
        let unknown = || RequestError::Unsupported(request.kind);
        match Type::try_from(request.kind).map_err(|_| unknown())? {
            Type::Producer => return Ok(self.open_producer(request.decode()?)),
            Type::Subscribe => return Ok(self.subscribe(request.decode()?)),
            Type::Ack => return Ok(self.acknowledge(&request.decode()?)),
            Type::Seek => return Ok(self.seek(request.decode()?)),
            Type::Unsubscribe => return Ok(self.unsubscribe(request.decode()?)),
            Type::GetOrCreateSchema => return Ok(self.get_or_create_schema(request.decode()?)),
            Type::Ping => self.peer.send(Type::Pong, &CommandPong {}),
            Type::CloseProducer => self.close_producer(request.decode()?),
            Type::CloseConsumer => self.close_consumer(request.decode()?),
            Type::Flow => self.flow(request.decode()?),
            Type::RedeliverUnacknowledgedMessages => self.redeliver(&request.decode()?),
            Type::GetLastMessageId => self.last_message(request.decode()?),
            Type::ConsumerStats => self.consumer_stats(request.decode()?),
            Type::Lookup => self.lookup(&request.decode()?),
            Type::PartitionedMetadata => self.partitions(&request.decode()?),
            Type::GetTopicsOfNamespace => self.list_topics(&request.decode()?),
            Type::GetSchema => self.get_schema(&request.decode()?),
            Type::TcClientConnectRequest => {
                let CommandTcClientConnectRequest { request_id, .. } = request.decode()?;
                let (error, message) = Refusal::unsupported("transactions").into_fields();
                self.peer.send(
                    Type::TcClientConnectResponse,
                    &CommandTcClientConnectResponse { request_id, error, message },
                );
            }
            Type::NewTxn => {
                let CommandNewTxn { request_id, .. } = request.decode()?;
                let (error, message) = Refusal::unsupported("transactions").into_fields();
                let response = CommandNewTxnResponse { request_id, error, message, ..Default::default() };
                self.peer.send(Type::NewTxnResponse, &response);
            }
            _ => return Err(unknown()),
        }
        Ok(None)
    }

    /// Parses a topic name, and checks that the client has one of `actions` on the topic.
    pub fn authorize(&self, topic: &str, actions: &[Action]) -> Result<TopicName, Refusal> {
        let name = TopicName::parse(topic)?;
        self.broker.authorize(&self.peer.role, &name, actions)?;
        Ok(name)
    }

    pub fn respond(&self, request_id: u64, response: Result<Bytes, Refusal>) {
        self.peer.send_frame(&response.unwrap_or_else(|refusal| frame::error(request_id, refusal)));
    }

    pub fn respond_later<'s>(
        &'s self,
        request_id: u64,
        response: impl Future<Output = Result<Bytes, Refusal>> + Send + 's,
    ) -> Later<'s> {
        Some(async move { self.respond(request_id, response.await) }.boxed())
    }

    /// Lets the subscriptions fill the output again. `turn` rotates their order, so that each gets to be first.
    pub fn resume_consumers(&self, turn: usize) {
        let mut slots = self.consumers.all();
        let first = turn % slots.len().max(1);
        slots.rotate_left(first);
        for slot in slots {
            let _ = slot.topic.map(|topic| topic.with_consumer(&slot.subscription, slot.key, |_, _| ()));
        }
    }

    pub(super) fn open_producer(&self, command: CommandProducer) -> Later<'_> {
        let id = command.producer_id;
        let key = self.broker.next_key();
        // A client repeats the request after a timeout, and after the broker has closed the producer.
        if let Some(slot) = self.producers.remove(id) {
            slot.leave_as_producer();
        }
        let reserved = self.producers.reserve(id, key, "");
        self.respond_later(command.request_id, async move {
            reserved?;
            let opened = self.join_as_producer(&command, key).await;
            if opened.is_err()
                && let Some(slot) = self.producers.abandon(id, key)
            {
                slot.leave_as_producer();
            }
            opened
        })
    }

    async fn join_as_producer(&self, command: &CommandProducer, key: u64) -> Result<Bytes, Refusal> {
        let name: Arc<str> = match command.producer_name() {
            // Random, because deduplication remembers the names of earlier runs.
            "" => {
                let gateway =
                    names::gateway_of_role(&self.peer.role).map(|gateway| format!("{gateway}.")).unwrap_or_default();
                format!("{gateway}{}-{}", self.broker.cluster, random::hex16()).into()
            }
            name => name.into(),
        };
        check_length("producer", &name)?;
        let topic = self.authorize(&command.topic, &[Action::Produce])?;
        self.broker.authorize_producer(&self.peer.role, &topic, &name)?;
        let permit = self.peer.account.as_ref().map(Account::produce).transpose()?.map(Arc::new);
        // Pulsar has no such check. Without it, any gateway could lock all others out of a lane.
        if command.producer_access_mode() != ProducerAccessMode::Shared {
            self.broker.authorize(&self.peer.role, &topic, &[Action::Consume]).map_err(|refusal| {
                Refusal::new(refusal.code, format!("{}, which exclusive access requires", refusal.message))
            })?;
        }
        let topic = self.broker.open_topic(&self.peer.role, &topic, true).await?;
        let schema_version = self.register_schema(&topic.name, command.schema.as_ref()).await?;
        self.create_initial_subscription(&topic, command.initial_subscription_name()).await?;
        // If the disk is full, report that instead of the catalog's error.
        topic.settle().await.map_err(|e| self.broker.store.space.check_for_producer(0).err().unwrap_or(e))?;
        let holder = topic.lock().producers.named(&name).map(|producer| producer.link.peer.clone());
        if let Some(holder) = holder.filter(|holder| !Arc::ptr_eq(holder, &self.peer)) {
            holder.close_if_dead(&self.peer).await;
        }
        topic.finish_commits_of(&name).await;
        let id = command.producer_id;
        let mode = command.producer_access_mode();
        let link = Link { peer: self.peer.clone(), id, partition: topic.name.index(), permit };
        let producer = Producer { key, name, link };
        let mut is_waiting = false;
        loop {
            let vacancy = topic.vacancy.notified();
            // The permission may have been revoked during a wait.
            self.broker.authorize(&self.peer.role, &topic.name, &[Action::Produce])?;
            self.producers.update(id, key, |slot| slot.topic = Some(topic.clone()))?;
            let mut success = topic.open_producer(producer.clone(), mode, command.topic_epoch)?;
            success.request_id = command.request_id;
            success.schema_version = Some(schema_version.clone());
            if success.producer_ready() {
                if mode != ProducerAccessMode::Shared {
                    topic.settle().await?;
                }
                self.producers.update(id, key, |slot| slot.is_open = true)?;
                return Ok(frame::encode(Type::ProducerSuccess, &success));
            }
            if !std::mem::replace(&mut is_waiting, true) {
                self.peer.send(Type::ProducerSuccess, &success);
            }
            vacancy.await;
        }
    }

    /// Creates the subscription that a client's dead letter policy asks for.
    async fn create_initial_subscription(&self, topic: &Topic, name: &str) -> Result<(), Refusal> {
        if !name.is_empty() {
            self.broker.authorize(&self.peer.role, &topic.name, &[Action::Consume])?;
            check_length("subscription", name)?;
            self.charge_subscription(topic, name)?;
            topic.create_subscription(name, topic.resolve(Start::Earliest).await?)?;
        }
        Ok(())
    }

    /// Passes an entry to its topic. Waits while the broker's memory for unconfirmed entries is used up.
    pub(super) async fn send(&self, request: Request) -> io::Result<()> {
        let send: CommandSend = request.decode().map_err(io::Error::other)?;
        let Some(Slot { key, topic: Some(topic), is_open: true, .. }) = self.producers.get(send.producer_id) else {
            return Ok(());
        };
        let bytes = (request.payload.len() + ENTRY_OVERHEAD_BYTES) as u32; // bounded by the frame's size
        let memory = self.broker.publish_memory.clone().acquire_many_owned(bytes).await.map_err(io::Error::other)?;
        topic.publish(key, send, request.payload, memory);
        Ok(())
    }

    pub(super) fn close_producer(&self, CommandCloseProducer { producer_id, request_id }: CommandCloseProducer) {
        let success = frame::success(request_id);
        match self.producers.remove(producer_id) {
            Some(Slot { key, topic: Some(topic), .. }) => {
                topic.remove_producer(key, Some((self.peer.clone(), success)))
            }
            _ => self.peer.send_frame(&success),
        }
    }
}

impl Slot {
    pub fn leave_as_producer(self) {
        if let Some(topic) = self.topic {
            topic.remove_producer(self.key, None);
        }
    }

    pub fn leave_as_consumer(self) {
        if let Some(topic) = self.topic {
            topic.remove_consumer(&self.subscription, self.key);
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        let _closed = self.peer.closed.clone().drop_guard();
        self.producers.all().into_iter().for_each(Slot::leave_as_producer);
        for Slot { topic, subscription, key, .. } in self.consumers.all() {
            if let Some(topic) = topic {
                topic.remove_lost_consumer(&subscription, key);
            }
        }
    }
}

/// Memory that a queued entry takes besides its own bytes.
const ENTRY_OVERHEAD_BYTES: usize = 512;
