//! Opens a lane's topic: looks up the partitions and their brokers, and creates a producer on each partition.

use std::collections::HashMap;

use futures_util::future::try_join_all;
use pulsar::message::proto::ProducerAccessMode;

use super::error::LaneError;
use super::resume::Seq;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::lookup::BrokerAddress;
use tidegate_pulsar::wire::{Address, Cluster, Connection, Connector, LinkError, Pool, requests};

/// Maximum number of partitions per lane. Each one costs a producer on the broker and a batch buffer in the gateway.
pub const PARTITIONS_MAX: usize = 1024;

/// A lane's topic with an open producer on every partition.
pub struct OpenTopic {
    /// Producer name, shared by all partitions.
    pub name: String,
    /// Broker connections, each with at least one producer.
    pub connections: Vec<Connection>,
    /// One producer per partition. The index is also the Pulsar producer ID.
    pub producers: Vec<Producer>,
}

/// An open Pulsar producer on one partition.
#[derive(Clone, Debug)]
pub struct Producer {
    /// Index into [`OpenTopic::connections`].
    pub connection: usize,
    /// Full topic name of the partition.
    pub topic: String,
    /// Last sequence number that the broker reports for this producer name (`last_sequence_id`), or `None` if it has
    /// none.
    pub last: Option<Seq>,
}

/// Opens a producer called `name` on every partition of `topic`, in the cluster at `url`.
///
/// Fails with [`LinkError::Migrated`] only if every partition has migrated.
pub async fn open(connector: &Connector, url: &str, topic: &str, name: &str) -> Result<OpenTopic, LaneError> {
    let cluster = cluster(connector, url)?;
    let opened = open_producers(&cluster, topic, name).await;
    if matches!(opened, Err(LaneError::Link(LinkError::Migrated { .. }))) {
        Box::pin(check_all_migrated(&cluster, topic, name)).await?;
    }
    opened
}

/// Fails unless every partition of `topic` answers a producer with a migration notice.
///
/// A partition sends the notice only after it has replicated all its events (Pulsar 4.0.7, `shouldProducerMigrate`).
/// If the lane moved earlier, its new events would overtake those, and deduplication could drop the older ones.
async fn check_all_migrated(cluster: &Cluster, topic: &str, name: &str) -> Result<(), LaneError> {
    let mut pool = Pool::new(cluster);
    let topics = partitions(&mut pool, topic).await?;
    for (partition, owner) in topics.iter().zip(pool.owners(&topics).await?) {
        let open = |id| requests::producer(partition, id, id, name, ProducerAccessMode::Shared);
        match pool.connection(&owner).await?.request("opening the producer", open).await {
            Err(LinkError::Migrated { .. }) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Err(LaneError::Migrating { topic: partition.clone() }),
        }
    }
    Ok(())
}

async fn open_producers(cluster: &Cluster, topic: &str, name: &str) -> Result<OpenTopic, LaneError> {
    let mut pool = Pool::new(cluster);
    let topics = partitions(&mut pool, topic).await?;
    let owners = pool.owners(&topics).await?;
    let mut by_broker: HashMap<&BrokerAddress, Vec<usize>> = HashMap::new();
    for (i, broker) in owners.iter().enumerate() {
        by_broker.entry(broker).or_default().push(i);
    }
    // Connections that were only used for lookups close when the pool is dropped.
    let groups = by_broker.into_iter().map(|(broker, indices)| {
        let pooled = pool.remove(broker);
        let topics = &topics;
        async move {
            let connection = match pooled {
                Some(connection) => connection,
                None => cluster.connect(broker).await?,
            };
            produce(connection, topics, name, indices).await
        }
    });
    let mut session = OpenTopic { name: name.to_owned(), connections: Vec::new(), producers: Vec::new() };
    let mut producers = vec![None; topics.len()];
    for (connection, opened) in try_join_all(groups).await? {
        for (i, last) in opened {
            let topic = topics[i].clone();
            producers[i] = Some(Producer { connection: session.connections.len(), topic, last });
        }
        session.connections.push(connection);
    }
    session.producers = producers.into_iter().flatten().collect();
    Ok(session)
}

pub(super) fn cluster(connector: &Connector, url: &str) -> Result<Cluster, LinkError> {
    Ok(Cluster { connector: connector.clone(), service: (Address::parse(url)?, None) })
}

/// Returns the partition topics of `topic`, or `topic` alone if it is not partitioned or does not exist.
pub(super) async fn partitions(pool: &mut Pool<'_>, topic: &str) -> Result<Vec<String>, LaneError> {
    match pool.partitions(topic).await? {
        0 => Ok(vec![topic.to_owned()]),
        n if n as usize > PARTITIONS_MAX => {
            let partitions = n as usize;
            Err(LaneError::Partitions { topic: topic.to_owned(), partitions, limit: PARTITIONS_MAX })
        }
        n => Ok((0..n).map(|i| names::partition(topic, i)).collect()),
    }
}

type OpenProducers = (Connection, Vec<(usize, Option<Seq>)>);

async fn produce(
    mut connection: Connection,
    topics: &[String],
    name: &str,
    indices: Vec<usize>,
) -> Result<OpenProducers, LinkError> {
    let open = |i: &usize, id| requests::producer(&topics[*i], *i as u64, id, name, ProducerAccessMode::Shared);
    let numbered = indices.iter().map(|i| (connection.next_id(), i));
    let producers = numbered.map(|(id, i)| (id, open(i, id))).collect();
    let answers = connection.requests("opening the producer", producers).await?;
    let mut opened = Vec::with_capacity(indices.len());
    for (i, answer) in indices.into_iter().zip(answers) {
        opened.push((i, requests::last_sequence(&connection.broker, &topics[i], answer)?));
    }
    Ok((connection, opened))
}

#[cfg(test)]
#[path = "open_tests.rs"]
mod tests;
