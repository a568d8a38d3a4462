//! Handles the commands of producers.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pulsar::message::proto::{
    CommandCloseProducer, CommandProducer, CommandSend, ProducerAccessMode, base_command::Type,
};

use super::session::{Later, Session, Slot};
use crate::frame::{self, Request};
use crate::name::check_length;
use crate::peer::Link;
use crate::producers::Producer;
use crate::refusal::Refusal;
use crate::roles::Account;
use crate::topic::{Action, Start, Topic};
use tidegate_common::sys::random;
use tidegate_pulsar::names;

/// Memory that a queued entry takes besides its own bytes.
const ENTRY_OVERHEAD_BYTES: usize = 512;

impl Session<'_> {
    pub(super) fn open_producer(&self, command: CommandProducer) -> Later<'_> {
        let (id, key) = (command.producer_id, self.broker.next_key());
        // A client repeats the request after a timeout, and after the broker has closed the producer.
        self.producers.remove(id).into_iter().for_each(Slot::leave_as_producer);
        let reserved = self.producers.reserve(id, key, "");
        self.respond_later(command.request_id, async move {
            reserved?;
            let opened = self.join_as_producer(&command, key).await;
            opened.inspect_err(|_| self.producers.abandon(id, key).into_iter().for_each(Slot::leave_as_producer))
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
        let (id, mode) = (command.producer_id, command.producer_access_mode());
        let link = Link { peer: self.peer.clone(), id, partition: topic.name.index(), permit };
        let (producer, mut is_waiting) = (Producer { key, name, link }, false);
        loop {
            let vacancy = topic.vacancy.notified();
            // The permission may have been revoked during a wait.
            self.broker.authorize(&self.peer.role, &topic.name, &[Action::Produce])?;
            self.producers.update(id, key, |slot| slot.topic = Some(topic.clone()))?;
            let mut success = topic.open_producer(producer.clone(), mode, command.topic_epoch)?;
            (success.request_id, success.schema_version) = (command.request_id, Some(schema_version.clone()));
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
