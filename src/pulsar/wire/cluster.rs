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

    /// Returns the number of partitions of `topic`, or 0 if it is not partitioned or does not exist.
    pub async fn partitions(&mut self, topic: &str) -> Result<u32, LinkError> {
        let connection = self.connection(&self.cluster.service).await?;
        let answer = connection.request("fetching the partition count", |id| requests::partitions(topic, id)).await?;
        requests::parse_partitions(&connection.broker, topic, answer)
    }

    /// Returns a connection to the broker of `topic`, and closes the others.
    pub async fn broker_of(mut self, topic: &str) -> Result<Connection, LinkError> {
        let owner = self.owner_of(topic).await?;
        match self.connections.remove(&owner) {
            Some(connection) => Ok(connection),
            None => self.cluster.connect(&owner).await,
        }
    }

    /// Returns the address of the broker of `topic`.
    pub async fn owner_of(&mut self, topic: &str) -> Result<BrokerAddress, LinkError> {
        let mut lookup = Lookup::new(&self.cluster.service, topic);
        loop {
            let connection = self.connection(lookup.next()).await?;
            let answer = connection.request("looking up the topic", |id| lookup.request(id)).await?;
            if let Some(owner) = lookup.handle_response(&connection.broker, answer)? {
                return Ok(owner);
            }
        }
    }
}
