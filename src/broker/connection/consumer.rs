//! Handles the commands of consumers and readers.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use pulsar::message::proto::{
    CommandAck, CommandAckResponse, CommandCloseConsumer, CommandConsumerStats, CommandConsumerStatsResponse,
    CommandFlow, CommandGetLastMessageId, CommandGetLastMessageIdResponse, CommandRedeliverUnacknowledgedMessages,
    CommandSeek, CommandSubscribe, CommandUnsubscribe, KeySharedMode, MessageIdData, ServerError,
    base_command::Type,
    command_ack::AckType,
    command_subscribe::{InitialPosition, SubType},
};

use super::session::{Later, Session};
use crate::frame;
use crate::log::Log;
use crate::name::check_length;
use crate::peer::Link;
use crate::refusal::Refusal;
use crate::roles::Account;
use crate::subscription::{Consumer, Subscription};
use crate::topic::{Action, Start, Topic, no_consumer};

/// Maximum number of hash ranges of a sticky `Key_Shared` consumer.
const HASH_RANGES_MAX: usize = 256;

/// Maximum length of the bit set in the acknowledgment of part of a batch, in words of 64 messages.
const ACK_WORDS_MAX: usize = 1024;

impl Session<'_> {
    pub(super) fn subscribe(&self, command: CommandSubscribe) -> Later<'_> {
        let id = command.consumer_id;
        let key = self.broker.next_key();
        if let Some(slot) = self.consumers.remove(id) {
            slot.leave_as_consumer();
        }
        let reserved = check_length("subscription", &command.subscription)
            .and_then(|()| self.consumers.reserve(id, key, &command.subscription));
        self.respond_later(command.request_id, async move {
            reserved?;
            let joined = self.join_as_consumer(&command, key).await;
            if joined.is_err()
                && let Some(slot) = self.consumers.abandon(id, key)
            {
                slot.leave_as_consumer();
            }
            joined
        })
    }

    async fn join_as_consumer(&self, command: &CommandSubscribe, key: u64) -> Result<Bytes, Refusal> {
        check_length("consumer", command.consumer_name())?;
        let id = command.consumer_id;
        let name = &command.subscription;
        let hashes = sticky_hashes(command)?;
        let topic = self.authorize(&command.topic, &[Action::Consume])?;
        let permit = self.peer.account.as_ref().map(Account::consume).transpose()?.map(Arc::new);
        let topic = self.broker.open_topic(&self.peer.role, &topic, command.force_topic_creation()).await?;
        if let Some(holder) = topic.exclusive_consumer(name).filter(|holder| !Arc::ptr_eq(holder, &self.peer)) {
            holder.close_if_dead(&self.peer).await;
        }
        if command.durable() {
            self.charge_subscription(&topic, name)?;
        }
        let offset = topic.resolve(self.start(command)).await?;
        let consumer = Consumer {
            key,
            name: command.consumer_name().to_owned(),
            priority: command.priority_level(),
            redelivery_round: command.consumer_epoch,
            hashes,
            permits: 0,
            unacknowledged: 0,
            link: Link { peer: self.peer.clone(), id, partition: topic.name.index(), permit },
        };
        // The permission may have been revoked during a wait.
        self.broker.authorize(&self.peer.role, &topic.name, &[Action::Consume])?;
        self.consumers.update(id, key, |slot| slot.topic = Some(topic.clone()))?;
        let is_new = topic.subscribe(name, command.sub_type(), command.durable(), offset, consumer)?;
        // Existing subscriptions must work while the catalog cannot be written, because they free the disk.
        if command.durable()
            && let Err(refusal) = topic.settle().await
            && is_new
        {
            let _ = topic.unsubscribe(name, Some(key));
            return Err(refusal);
        }
        Ok(frame::success(command.request_id))
    }

    /// Counts a durable subscription against the role's share of the catalog, unless it exists.
    pub(super) fn charge_subscription(&self, topic: &Topic, name: &str) -> Result<(), Refusal> {
        let exists = topic.lock().subscriptions.contains_key(name);
        if exists { Ok(()) } else { self.broker.charge(&self.peer.role, name.len()) }
    }

    /// Returns where a new subscription starts. A reader starts *with* the message that it names, as in Pulsar.
    fn start(&self, command: &CommandSubscribe) -> Start {
        let ago_ms = command.start_message_rollback_duration_sec().saturating_mul(1000);
        match (&command.start_message_id, command.initial_position()) {
            _ if ago_ms > 0 => Start::Time(self.broker.store.clock.unix_ms_or_zero().saturating_sub(ago_ms)),
            (Some(id), _) if !command.durable() => Start::Id(id.clone()),
            (_, InitialPosition::Earliest) => Start::Earliest,
            (_, InitialPosition::Latest) => Start::Latest,
        }
    }

    /// Returns the topic, the subscription and the key of the consumer `id`.
    fn consumer(&self, id: u64) -> Result<(Arc<Topic>, Arc<str>, u64), Refusal> {
        let slot = self.consumers.get(id).ok_or_else(no_consumer)?;
        Ok((slot.topic.ok_or_else(no_consumer)?, slot.subscription, slot.key))
    }

    /// Like [`Self::consumer`], but fails if the topic has closed the consumer.
    fn subscribed_consumer(&self, id: u64) -> Result<(Arc<Topic>, Arc<str>, u64), Refusal> {
        self.with_subscription(id, |_, _, _| ())?;
        self.consumer(id)
    }

    /// Runs `work` with the subscription, the log and the key of the consumer `id`.
    fn with_subscription<T>(
        &self,
        id: u64,
        work: impl FnOnce(&mut Subscription<Link>, &Log, u64) -> T,
    ) -> Result<T, Refusal> {
        let (topic, name, key) = self.consumer(id)?;
        topic.with_consumer(&name, key, |subscription, log| work(subscription, log, key))
    }

    pub(super) fn flow(&self, CommandFlow { consumer_id, message_permits }: CommandFlow) {
        let _ =
            self.with_subscription(consumer_id, |subscription, _, key| subscription.add_permits(key, message_permits));
    }

    pub(super) fn redeliver(&self, command: &CommandRedeliverUnacknowledgedMessages) {
        let _ = self.with_subscription(command.consumer_id, |subscription, log, key| {
            let offsets: Vec<_> = command.message_ids.iter().filter_map(|id| log.offset(id)).collect();
            let selection = (!command.message_ids.is_empty()).then_some(&offsets[..]);
            subscription.redeliver(key, selection, command.consumer_epoch);
        });
    }

    /// Applies an acknowledgment. If the client asks for a receipt, that is sent once the cursor is on disk.
    pub(super) fn acknowledge(&self, ack: &CommandAck) -> Later<'_> {
        let consumer_id = ack.consumer_id;
        let applied =
            self.with_subscription(consumer_id, |subscription, log, _| apply_ack(subscription, log, ack)).flatten();
        let request_id = ack.request_id?;
        self.respond_later(request_id, async move {
            let saved = async {
                applied?;
                let (topic, name, _) = self.consumer(consumer_id)?;
                self.settle_cursor(&topic, &name).await
            };
            let (error, message) = saved.await.err().map(Refusal::into_fields).unwrap_or_default();
            let request_id = Some(request_id);
            let response = CommandAckResponse { consumer_id, request_id, error, message, ..Default::default() };
            Ok(frame::encode(Type::AckResponse, &response))
        })
    }

    async fn settle_cursor(&self, topic: &Topic, name: &str) -> Result<(), Refusal> {
        let is_durable = topic.save_cursor(&mut topic.lock(), name);
        if is_durable { self.broker.store.catalog.settle().await } else { Ok(()) }
    }

    pub(super) fn seek(&self, seek: CommandSeek) -> Later<'_> {
        let consumer = self.subscribed_consumer(seek.consumer_id);
        self.respond_later(seek.request_id, async move {
            let (topic, name, _) = consumer?;
            let start = seek.message_id.map(Start::Id).or(seek.message_publish_time.map(Start::Time));
            let start = start.ok_or_else(|| Refusal::not_allowed("the seek has neither a message ID nor a time"))?;
            topic.seek(&name, topic.resolve(start).await?)?;
            // Clients expect the response before they have subscribed again, so it does not wait for the disk.
            Ok(frame::success(seek.request_id))
        })
    }

    pub(super) fn unsubscribe(&self, CommandUnsubscribe { consumer_id, request_id }: CommandUnsubscribe) -> Later<'_> {
        let removed = self.subscribed_consumer(consumer_id).and_then(|(topic, name, key)| {
            topic.unsubscribe(&name, Some(key))?;
            self.consumers.remove(consumer_id);
            Ok(topic)
        });
        self.respond_later(request_id, async move { removed?.settle().await.map(|()| frame::success(request_id)) })
    }

    pub(super) fn close_consumer(&self, CommandCloseConsumer { consumer_id, request_id }: CommandCloseConsumer) {
        if let Some(slot) = self.consumers.remove(consumer_id) {
            slot.leave_as_consumer();
        }
        self.peer.send_frame(&frame::success(request_id));
    }

    pub(super) fn last_message(&self, CommandGetLastMessageId { consumer_id, request_id }: CommandGetLastMessageId) {
        let response = self.with_subscription(consumer_id, |subscription, log, key| {
            let link = &subscription.consumer(key).ok_or_else(no_consumer)?.link;
            let last = log.last.filter(|last| log.range().contains(&last.offset));
            let batch_index = Some(last.and_then(|last| last.batch).map_or(-1, |messages| messages - 1));
            let id = log.id_before(last.map_or(0, |last| last.offset + 1));
            let response = CommandGetLastMessageIdResponse {
                request_id,
                last_message_id: MessageIdData { batch_index, ..link.message_id(id) },
                consumer_mark_delete_position: Some(link.message_id(log.id_before(subscription.cursor().floor()))),
            };
            Ok(frame::encode(Type::GetLastMessageIdResponse, &response))
        });
        self.respond(request_id, response.flatten());
    }

    pub(super) fn consumer_stats(&self, CommandConsumerStats { request_id, consumer_id }: CommandConsumerStats) {
        let stats = self.with_subscription(consumer_id, |subscription, log, key| {
            let consumer = subscription.consumer(key);
            CommandConsumerStatsResponse {
                consumer_name: consumer.map(|consumer| consumer.name.clone()),
                available_permits: consumer.map(|consumer| consumer.permits.max(0).cast_unsigned()),
                unacked_messages: consumer.map(|consumer| consumer.unacknowledged as u64),
                address: Some(self.peer.address.to_string()),
                r#type: Some(subscription.kind().as_str_name().to_owned()),
                msg_backlog: Some(subscription.cursor().backlog(log.end)),
                ..Default::default()
            }
        });
        let stats = stats.unwrap_or_else(|refusal| {
            let (error_code, error_message) = refusal.into_fields();
            CommandConsumerStatsResponse { error_code, error_message, ..Default::default() }
        });
        self.peer.send(Type::ConsumerStatsResponse, &CommandConsumerStatsResponse { request_id, ..stats });
    }
}

fn apply_ack(subscription: &mut Subscription<Link>, log: &Log, ack: &CommandAck) -> Result<(), Refusal> {
    let is_cumulative = ack.ack_type() == AckType::Cumulative;
    if ack.txnid_most_bits.or(ack.txnid_least_bits).is_some() {
        return Err(Refusal::unsupported("transactions"));
    }
    if is_cumulative && subscription.is_shared() {
        return Err(Refusal::not_allowed("a shared subscription takes no cumulative acknowledgments"));
    }
    for id in ack.message_id.iter().filter(|id| id.ack_set.len() <= ACK_WORDS_MAX) {
        let offset = log.offset(id);
        // For a partly read batch, clients acknowledge the previous entry. At the start of a ledger, its ID is -1.
        let before =
            offset.or_else(|| log.offset(&MessageIdData { entry_id: id.entry_id.wrapping_add(1), ..id.clone() }));
        if is_cumulative && let Some(end) = before {
            subscription.acknowledge(0..end);
        }
        if let Some(offset) = offset {
            subscription.acknowledge_messages(offset, &id.ack_set);
        }
    }
    Ok(())
}

/// Returns the hash ranges of a sticky `Key_Shared` consumer, and none for any other.
fn sticky_hashes(command: &CommandSubscribe) -> Result<Vec<RangeInclusive<i32>>, Refusal> {
    let Some(meta) = &command.key_shared_meta else { return Ok(Vec::new()) };
    if command.sub_type() != SubType::KeyShared || meta.key_shared_mode() != KeySharedMode::Sticky {
        return Ok(Vec::new());
    }
    let ranges: Vec<_> = meta.hash_ranges.iter().map(|range| range.start..=range.end).collect();
    if !(1..=HASH_RANGES_MAX).contains(&ranges.len()) || ranges.iter().any(RangeInclusive::is_empty) {
        let message = format!("a sticky consumer needs 1 to {HASH_RANGES_MAX} hash ranges, none of them empty");
        return Err(Refusal::new(ServerError::ConsumerAssignError, message));
    }
    Ok(ranges)
}
