//! The admin API's topics and subscriptions. A request for a partitioned topic applies to all its partitions.

use std::collections::BTreeSet;
use std::sync::Arc;

use hyper::StatusCode;
use pulsar::message::proto::MessageIdData;
use serde_json::{Value, json};

use super::{AdminError, Call, Outcome, namespaces, stats};
use crate::catalog::Kind;
use crate::name::TopicName;
use crate::refusal::Refusal;
use crate::topic::{Start, Topic, Trim};

pub(super) async fn route(call: &Call<'_>, tenant: &str, namespace: &str, path: &[&str]) -> Outcome {
    let broker = call.broker;
    let catalog = &call.broker.store.catalog;
    let namespace = format!("{tenant}/{namespace}");
    if !catalog.contains(&Kind::Namespace.of(&namespace)) {
        return Err(AdminError::missing("Namespace"));
    }
    let list =
        |kind| catalog.owners(kind, &format!("{namespace}/")).iter().map(|t| format!("persistent://{t}")).collect();
    let (name, rest) = match (call.method, path) {
        ("GET", []) => return Ok(list(Kind::Topic)),
        ("GET", ["partitioned"]) => return Ok(list(Kind::Partitions)),
        (_, [topic, rest @ ..]) => (TopicName::parse(&format!("{namespace}/{topic}"))?, rest),
        _ => return call.unknown(),
    };
    match (call.method, rest) {
        ("PUT", [] | ["partitions"]) => {
            let partitions = if rest.is_empty() { None } else { Some(call.json()?) };
            if !broker.create(&name, partitions)? {
                return Err(AdminError::exists("This topic"));
            }
        }
        ("POST", ["partitions"]) => broker.grow(&name, call.json()?)?,
        ("POST", ["createMissedPartitions"]) => broker.grow(&name, broker.partitions(&name).unwrap_or(0))?,
        ("DELETE", [] | ["partitions"]) => broker.delete(&name, call.query.split('&').any(|p| p == "force=true"))?,
        // As in Pulsar, the namespace's permissions are listed even for a topic that does not exist.
        ("GET", ["permissions"]) => return namespaces::permissions(call, &[&namespace, name.base(), name.path()], &[]),
        _ => {
            let topics = broker.find(&name)?;
            for topic in &topics {
                topic.load().await?;
            }
            return existing(call, &name, &topics, rest).await;
        }
    }
    Ok(Value::Null)
}

async fn existing(call: &Call<'_>, name: &TopicName, topics: &[Arc<Topic>], path: &[&str]) -> Outcome {
    let broker = call.broker;
    let catalog = &call.broker.store.catalog;
    match (call.method, path, topics) {
        ("GET", ["partitions"], _) => return Ok(json!({ "partitions": broker.partitions(name).unwrap_or(0) })),
        ("GET", ["stats" | "partitioned-stats"], _) => return Ok(stats::stats(topics)),
        ("GET", ["internalStats"], [topic]) => return Ok(stats::internal(topic)),
        ("GET", ["lastMessageId"], [topic]) => return Ok(stats::last_message(topic)),
        ("GET", ["subscriptions"], _) => return Ok(json!(subscriptions(topics))),
        (_, ["subscription", subscription, rest @ ..], _) => {
            return change_subscription(call, topics, subscription, rest).await;
        }
        (_, ["permissions", role @ ..], _) => {
            return namespaces::permissions(call, &[name.namespace(), name.path()], role);
        }
        ("GET", ["maxMessageSize"], _) => {
            return Ok(catalog.get(&Kind::MessageMax.of(name.base())).unwrap_or_default());
        }
        ("POST" | "DELETE", ["maxMessageSize"], _) => {
            let key = Kind::MessageMax.of(name.base());
            catalog.change(vec![if call.method == "POST" { key.set(&call.json::<u32>()?) } else { key.remove() }]);
            broker.apply_policies(name.base());
        }
        ("PUT", ["unload"], _) => topics.iter().for_each(Topic::unload),
        ("POST", ["terminate"] | ["terminate", "partitions"], [first, ..]) => {
            for topic in topics {
                topic.terminate()?;
                topic.finish_commits().await;
            }
            return Ok(stats::last_message(first));
        }
        ("DELETE", ["truncate"], _) => {
            for topic in topics {
                for subscription in subscriptions(std::slice::from_ref(topic)) {
                    topic.skip_all(&subscription)?;
                }
                // Counted beforehand, because producers may keep adding segments.
                let segments = topic.lock().log.segments.len();
                for _ in 0..segments {
                    topic.trim(Trim::Truncated).await?;
                }
            }
        }
        _ => return call.unknown(),
    }
    Ok(Value::Null)
}

fn subscriptions(topics: &[Arc<Topic>]) -> BTreeSet<String> {
    topics.iter().flat_map(|topic| topic.lock().subscriptions.keys().cloned().collect::<Vec<_>>()).collect()
}

async fn change_subscription(call: &Call<'_>, topics: &[Arc<Topic>], name: &str, path: &[&str]) -> Outcome {
    let mut existed = false;
    for topic in topics {
        match (call.method, path) {
            ("PUT", []) => existed |= !topic.create_subscription(name, topic.resolve(position(call)?).await?)?,
            ("DELETE", []) => topic.unsubscribe(name, None)?,
            ("POST", ["skip_all"]) => topic.skip_all(name)?,
            ("POST", ["resetcursor"]) => topic.seek(name, topic.resolve(position(call)?).await?)?,
            ("POST", ["resetcursor", time_ms]) => {
                let time_ms =
                    time_ms.parse().map_err(|_| Refusal::not_allowed("the time must be Unix milliseconds"))?;
                topic.seek(name, topic.resolve(Start::Time(time_ms)).await?)?;
            }
            _ => return call.unknown(),
        }
    }
    if existed { Err(AdminError::exists("Subscription")) } else { Ok(Value::Null) }
}

fn position(call: &Call<'_>) -> Result<Start, AdminError> {
    let body: Value = call.json()?;
    match (body.as_str(), body["ledgerId"].as_i64(), body["entryId"].as_i64()) {
        (Some("earliest"), ..) => Ok(Start::Earliest),
        (_, Some(ledger), Some(entry)) => {
            let ledger_id = ledger.cast_unsigned();
            let entry_id = entry.cast_unsigned();
            Ok(Start::Id(MessageIdData { ledger_id, entry_id, ..MessageIdData::default() }))
        }
        _ if body.is_null() || body == "latest" => Ok(Start::Latest),
        _ => Err(AdminError::new(StatusCode::BAD_REQUEST, r#"write "earliest", "latest", or ledgerId and entryId"#)),
    }
}
