//! Routes the commands of an authenticated client, and keeps track of its producers and consumers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pulsar::message::proto::{
    CommandNewTxn, CommandNewTxnResponse, CommandPong, CommandTcClientConnectRequest, CommandTcClientConnectResponse,
    ServerError, base_command::Type,
};

use crate::broker::Broker;
use crate::frame::{self, Request};
use crate::listener::Client;
use crate::name::TopicName;
use crate::peer::Peer;
use crate::refusal::Refusal;
use crate::store::lock;
use crate::topic::{Action, Topic};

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
        self.get(id).filter(|slot| slot.key == key).and_then(|_| self.remove(id))
    }
}

impl<'c> Session<'c> {
    pub fn new(broker: &'c Broker, client: &'c Client, peer: Arc<Peer>) -> Self {
        Self { broker, client, peer, producers: Slots::default(), consumers: Slots::default() }
    }

    /// Handles any command but those of the read loop. An error closes the connection.
    pub fn handle(&self, request: &Request) -> Result<Later<'_>, String> {
        let unknown = || format!("the command {} is not supported", request.kind);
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
        self.consumers.all().into_iter().for_each(Slot::leave_as_consumer);
    }
}
