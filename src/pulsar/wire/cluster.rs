//! Looks up which broker of a Pulsar cluster owns a topic, and connects to it.

use std::collections::HashMap;

use super::connection::{Connection, Connector};
use super::error::LinkError;
use super::lookup::{BrokerAddress, Lookup};
use super::requests;

#[derive(Clone, Debug)]
pub struct Cluster {
    pub connector: Connector,
    /// The broker or proxy that receives the first lookup request.
    pub service: BrokerAddress,
}

impl Cluster {
    /// Connects to a broker, given either the service address or the result of a topic lookup.
    pub async fn connect(&self, address: &BrokerAddress) -> Result<Connection, LinkError> {
        let connected = self.connector.connect(&address.0, address.1.as_deref()).await;
        connected.map_err(|error| if address.0 == self.service.0 { error } else { error.for_owner() })
    }

    /// Looks up the broker that owns `topic` and connects to it.
    pub async fn connect_to(&self, topic: &str) -> Result<Connection, LinkError> {
        Pool::new(self).broker_of(topic).await
    }
}

/// A pool with one connection per broker, used only for requests such as lookups.
pub struct Pool<'c> {
    cluster: &'c Cluster,
    connections: HashMap<BrokerAddress, Connection>,
}

impl<'c> Pool<'c> {
    pub fn new(cluster: &'c Cluster) -> Self {
        Self { cluster, connections: HashMap::new() }
    }

    /// Returns the pooled connection to a broker, and opens one if necessary.
    pub async fn connection(&mut self, address: &BrokerAddress) -> Result<&mut Connection, LinkError> {
        if !self.connections.contains_key(address) {
            self.connections.insert(address.clone(), self.cluster.connect(address).await?);
        }
        self.connections.get_mut(address).ok_or_else(|| requests::unexpected(&address.0.authority()))
    }

    pub fn remove(&mut self, address: &BrokerAddress) -> Option<Connection> {
        self.connections.remove(address)
    }

    /// Returns the number of partitions of `topic`, or 0 if it is not partitioned or does not exist.
    pub async fn partitions(&mut self, topic: &str) -> Result<u32, LinkError> {
        let connection = self.connection(&self.cluster.service).await?;
        let answer = connection.request("fetching the partition count", |id| requests::partitions(topic, id)).await?;
        requests::parse_partitions(&connection.broker, topic, answer)
    }

    /// Looks up the broker of each topic. The result has the same order as `topics`.
    pub async fn owners(&mut self, topics: &[String]) -> Result<Vec<BrokerAddress>, LinkError> {
        let mut found: Vec<Option<BrokerAddress>> = vec![None; topics.len()];
        let lookups = topics.iter().map(|topic| Lookup::new(&self.cluster.service, topic));
        let mut lookups: Vec<(usize, Lookup)> = lookups.enumerate().collect();
        while let Some((_, lookup)) = lookups.first() {
            let address = lookup.next().clone();
            let (here, mut others): (Vec<_>, Vec<_>) =
                lookups.into_iter().partition(|(_, lookup)| *lookup.next() == address);
            let connection = self.connection(&address).await?;
            let numbered = here.iter().map(|(_, lookup)| (connection.next_id(), lookup));
            let requests = numbered.map(|(id, lookup)| (id, lookup.request(id))).collect();
            let answers = connection.requests("looking up the topic", requests).await?;
            for ((index, mut lookup), answer) in here.into_iter().zip(answers) {
                match lookup.handle_response(&connection.broker, answer)? {
                    Some(owner) => found[index] = Some(owner),
                    None => others.push((index, lookup)),
                }
            }
            lookups = others;
        }
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns a connection to the broker of `topic`, and closes the others.
    pub async fn broker_of(mut self, topic: &str) -> Result<Connection, LinkError> {
        let owners = self.owners(&[topic.to_owned()]).await?;
        let owner = owners.first().unwrap_or(&self.cluster.service);
        match self.connections.remove(owner) {
            Some(connection) => Ok(connection),
            None => self.cluster.connect(owner).await,
        }
    }
}
