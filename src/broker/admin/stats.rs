//! A topic's statistics, with the field names of Pulsar's admin API.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::topic::Topic;
use tidegate_common::event::Timestamp;
use tidegate_pulsar::admin::encode;

/// Returns the statistics of a topic, or the sums over its partitions. Backlogs count entries.
pub(super) fn stats(topics: &[Arc<Topic>]) -> Value {
    let mut all = json!({ "publishers": [], "subscriptions": {}, "replication": {} });
    for topic in topics {
        let state = topic.lock();
        add(&mut all["msgInCounter"], state.received.messages);
        add(&mut all["bytesInCounter"], state.received.bytes);
        add(&mut all["msgOutCounter"], state.sent.messages);
        add(&mut all["bytesOutCounter"], state.sent.bytes);
        add(&mut all["storageSize"], state.log.bytes());
        let publishers =
            state.producers.iter().map(|p| json!({ "producerName": *p.name, "address": p.link.peer.address }));
        append(&mut all["publishers"], publishers);
        for (name, subscriber) in &state.subscriptions {
            let stats = &mut all["subscriptions"][name];
            let subscription = &subscriber.subscription;
            add(&mut stats["msgBacklog"], subscription.cursor().backlog(state.log.end));
            stats["type"] = json!(subscription.kind().as_str_name());
            stats["isDurable"] = json!(subscriber.is_durable);
            let consumers = subscription.consumers().iter().map(|consumer| {
                json!({
                    "consumerName": consumer.name,
                    "address": consumer.link.peer.address,
                    "availablePermits": consumer.permits,
                    "unackedMessages": consumer.unacknowledged,
                })
            });
            append(&mut stats["consumers"], consumers);
        }
    }
    all
}

fn add(sum: &mut Value, number: u64) {
    *sum = json!(sum.as_u64().unwrap_or(0) + number);
}

fn append(list: &mut Value, items: impl Iterator<Item = Value>) {
    let before = if let Value::Array(before) = list.take() { before } else { Vec::new() };
    *list = before.into_iter().chain(items).collect();
}

pub(super) fn internal(topic: &Topic) -> Value {
    let state = topic.lock();
    let log = &state.log;
    let position = |offset| {
        let (ledger, entry) = log.id_before(offset);
        format!("{}:{}", ledger.cast_signed(), entry.cast_signed())
    };
    let ledgers = log.segments.iter().enumerate().map(|(index, segment)| {
        let is_open = index + 1 == log.segments.len() && log.open_since_ms.is_some();
        json!({
            "ledgerId": segment.ledger,
            "entries": log.end_of(index) - segment.base,
            "size": segment.bytes,
            "timestamp": if is_open { 0 } else { segment.modified_ms },
        })
    });
    let cursors = state.subscriptions.iter().map(|(name, subscriber)| {
        (encode(name), json!({ "markDeletePosition": position(subscriber.subscription.cursor().floor()) }))
    });
    json!({
        "state": if state.is_terminated { "Terminated" } else { "LedgerOpened" },
        "numberOfEntries": log.end - log.range().start,
        "totalSize": log.bytes(),
        "lastLedgerCreatedTimestamp": log.open_since_ms.map(|ms| Timestamp::from_unix_ms(ms.cast_signed())),
        "lastConfirmedEntry": position(log.end),
        "ledgers": ledgers.collect::<Value>(),
        "cursors": cursors.collect::<Map<_, _>>(),
    })
}

pub(super) fn last_message(topic: &Topic) -> Value {
    let state = topic.lock();
    let (ledger, entry) = state.log.id_before(state.log.end);
    json!({ "ledgerId": ledger.cast_signed(), "entryId": entry.cast_signed(), "partitionIndex": topic.name.index() })
}
