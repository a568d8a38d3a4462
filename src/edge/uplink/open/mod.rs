//! Opens a lane's producer on the partition of its route.

use pulsar::message::proto::ProducerAccessMode;

use super::route::Route;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::{Address, Cluster, Connection, Connector, LinkError, Pool, requests};

/// Pulsar's ID of the only producer on a lane's connection or channel.
pub const PRODUCER_ID: u64 = 0;

/// An open Pulsar producer with its own connection or channel.
pub struct Producer {
    pub name: String,
    pub connection: Connection,
    /// Full topic name of the partition.
    pub topic: String,
    /// The broker's `last_sequence_id` for this producer name, or `None` if it has none.
    pub last_id: Option<u64>,
}

/// A lane's topic in the cluster at `url`, as the gateway `gateway` reaches it.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub connector: &'a Connector,
    pub url: &'a str,
    pub topic: &'a str,
    pub gateway: &'a str,
    /// Whether the producer needs a connection of its own. The lookups are shared in any case.
    pub is_bulk: bool,
}

impl Destination<'_> {
    /// Opens the producer `name` of `route`, and chooses the route's partition if it has none.
    ///
    /// A partition answers with [`LinkError::Migrated`] only after it has replicated all its events (Pulsar 4.0.7,
    /// `shouldProducerMigrate`), so the lane can move to the successor cluster without reordering events.
    pub async fn open(&self, name: &str, route: &mut Route) -> Result<Producer, LinkError> {
        let (mut connection, topic) = self.connect(route).await?;
        let name = route.producer(name);
        let open = |id| requests::producer(&topic, PRODUCER_ID, id, &name, ProducerAccessMode::Shared);
        let answer = connection.request("opening the producer", open).await?;
        let last_id = requests::last_sequence(&connection.broker, &topic, answer)?;
        Ok(Producer { name, connection, topic, last_id })
    }

    /// Connects to the broker of the route's partition, and returns the partition's topic name.
    ///
    /// If the lane's topic has no partitions or does not exist, the name is that of the lane's topic.
    pub async fn connect(&self, route: &mut Route) -> Result<(Connection, String), LinkError> {
        let cluster = Cluster { connector: self.connector.clone(), service: (Address::parse(self.url)?, None) };
        let mut pool = Pool::new(&cluster);
        let topic = match pool.partitions(self.topic).await? {
            0 => self.topic.to_owned(),
            count => names::partition(self.topic, route.partition(self.gateway, count)),
        };
        if self.is_bulk {
            let dedicated = Cluster { connector: self.connector.dedicated(), ..cluster.clone() };
            return Ok((dedicated.connect(&pool.owner_of(&topic).await?).await?, topic));
        }
        Ok((pool.broker_of(&topic).await?, topic))
    }

    /// Briefly opens the producer and returns its `last_sequence_id`, for `tidegate doctor` and the failover probe.
    ///
    /// Do not call this while a lane delivers under that name, because its producer would be locked out.
    pub async fn last_id(&self, name: &str, route: &mut Route) -> Result<Option<u64>, LinkError> {
        let mut producer = self.open(name, route).await?;
        // Closing frees the name immediately, without waiting for the broker to notice a dead connection.
        producer.connection.request("closing the producer", |id| requests::close_producer(PRODUCER_ID, id)).await?;
        Ok(producer.last_id)
    }
}

#[cfg(test)]
mod tests;
