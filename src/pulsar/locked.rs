//! Finds the topics that a client has locked with an exclusive producer, which shuts out all gateways.
//!
//! Pulsar allows that to every role that may produce. Seen on Pulsar 4.0.7:
//! - A producer that only waits for exclusive access already shuts out new ones. The statistics count it, but do not
//!   list it.
//! - A producer that is fenced is not told, until its next message fails.
//! - The statistics show the role of a consumer (`appId`), but not that of a producer. The client chooses everything
//!   that they show about a producer, except its address. Only the broker's log has the role of each address.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::admin::{Admin, encode};
use crate::admin_error::AdminError;
use crate::names::{self, Shard};
use crate::shard;
use tidegate_common::observe::diagnosis::Diagnosis;

/// Omits the lists of clients, which have an entry for each gateway.
const SUMS_ONLY: &str = "excludePublishers=true&excludeConsumers=true";

/// A locked topic or partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedTopic {
    topic: String,
    /// The address of the broker that has the topic.
    broker: String,
    holder: Holder,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Holder {
    Role(String),
    Address(String),
    Waiting,
    /// The producers cannot be listed, perhaps because the holder has sent megabytes of metadata.
    Unlisted(String),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Stats {
    /// Set once the topic has had an exclusive producer.
    topic_epoch: Option<i64>,
    waiting_publishers: u64,
    owner_broker: Option<String>,
    publishers: Vec<Client>,
    subscriptions: BTreeMap<String, Subscription>,
    partitions: BTreeMap<String, Self>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Subscription {
    consumers: Vec<Client>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Client {
    address: Option<String>,
    access_mode: Option<String>,
    producer_name: Option<String>,
    app_id: Option<String>,
}

/// Checks the topics to which gateways produce, normally with one small request for each. Blocks.
pub fn find(admin: &Admin, tenant: &str, lanes: &[String]) -> Result<Vec<LockedTopic>, AdminError> {
    let mut topics = BTreeMap::new();
    for lane in lanes {
        let request = format!("partitioned-stats?perPartition=true&{SUMS_ONLY}");
        topics.extend(stats(admin, &names::lane_topic(tenant, lane), &request)?.partitions);
    }
    let last = Shard::last_in(&admin.get::<Vec<String>>(&format!("namespaces/{tenant}"))?.unwrap_or_default());
    for reports in (0..=last.reports_partition()).map(|partition| shard::reports_topic(tenant, partition)) {
        topics.insert(reports.clone(), stats(admin, &reports, &format!("stats?{SUMS_ONLY}"))?);
    }
    let check = |(topic, sums): (String, Stats)| {
        let listed = sums.topic_epoch.and_then(|_| holder(admin, tenant, &topic));
        let holder = listed.or((sums.waiting_publishers > 0).then_some(Holder::Waiting))?;
        Some(LockedTopic { topic, broker: sums.owner_broker.unwrap_or_default(), holder })
    };
    Ok(topics.into_iter().filter_map(check).collect())
}

fn holder(admin: &Admin, tenant: &str, topic: &str) -> Option<Holder> {
    let listed = match stats(admin, topic, "stats?excludeConsumers=true") {
        Ok(listed) => listed,
        Err(e) => return Some(Holder::Unlisted(e.diagnosis().cause)),
    };
    let is_exclusive = |producer: &Client| producer.access_mode.as_ref().is_some_and(|mode| mode != "Shared");
    let producer = listed.publishers.into_iter().find(is_exclusive)?;
    // The name only says where to look. The proof is a consumer on the same connection, such as a gateway has.
    let claimed = producer.producer_name.as_deref().and_then(|name| name.split('.').next()).unwrap_or_default();
    let inbox = stats(admin, &Shard::FIRST.inbox_topic(tenant, &encode(claimed)), "stats").unwrap_or_default();
    let mut consumers = inbox.subscriptions.into_values().flat_map(|subscription| subscription.consumers);
    let consumer = consumers.find(|c| c.address == producer.address && inbox.owner_broker == listed.owner_broker);
    let role = consumer.and_then(|consumer| consumer.app_id);
    Some(role.map_or_else(|| Holder::Address(producer.address.unwrap_or_default()), Holder::Role))
}

fn stats(admin: &Admin, topic: &str, request: &str) -> Result<Stats, AdminError> {
    Ok(admin.get(&format!("{}/{request}", topic.replacen("://", "/", 1)))?.unwrap_or_default())
}

impl std::fmt::Display for LockedTopic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.diagnosis())
    }
}

impl LockedTopic {
    pub fn diagnosis(&self) -> Diagnosis {
        let Self { topic, broker, holder } = self;
        let locks = format!("has locked {topic} with an exclusive producer, so gateways cannot deliver");
        let (problem, line) = match holder {
            Holder::Role(role) => {
                let remedy = match names::gateway_of_role(role) {
                    Some(gateway) => format!("run `tidegate gateways revoke {gateway}`"),
                    None => format!("run `tidegate broker access revoke NAME --role {role}`"),
                };
                return Diagnosis::new(format!("the role {role} {locks}"), remedy);
            }
            Holder::Address(address) => {
                (format!("the client at {address} {locks}"), format!("\"[{address}] connected\""))
            }
            Holder::Waiting => (
                format!("a client waits for exclusive access to {topic}, so gateways cannot reconnect"),
                "\"connected\" for the address of \"Producer is waiting in queue\"".to_owned(),
            ),
            Holder::Unlisted(reason) => (
                format!("a client may have locked {topic}, whose producers cannot be listed ({reason})"),
                "\"Created new producer\"".to_owned(),
            ),
        };
        let remedy = format!(
            "only the log of the broker {broker} names its role, in the line {line}. If that is \
             gw.NAME.KEY, run `tidegate gateways revoke NAME`"
        );
        Diagnosis::new(problem, remedy)
    }
}
