//! Queries about a lane's topic for `tidegate doctor` and the failover probe. No events are sent.

use super::error::LaneError;
use super::open;
use super::resume::Seq;
use tidegate_pulsar::wire::{Connector, Pool, requests};

/// Returns the partition count of `topic`, after connecting to the broker of each partition.
///
/// Returns 0 if the topic is not partitioned, or will be created by its first producer.
pub async fn topic(connector: &Connector, url: &str, topic: &str) -> Result<usize, LaneError> {
    let cluster = open::cluster(connector, url)?;
    let mut pool = Pool::new(&cluster);
    let topics = open::partitions(&mut pool, topic).await?;
    for owner in &pool.owners(&topics).await? {
        pool.connection(owner).await?;
    }
    Ok(if topics == [topic] { 0 } else { topics.len() })
}

/// Returns the highest sequence number that the brokers have stored for the producer `name`.
///
/// This briefly opens the producer. Do not call it while the gateway delivers under that name, because its producer
/// would be locked out.
pub async fn producer(connector: &Connector, url: &str, topic: &str, name: &str) -> Result<Option<Seq>, LaneError> {
    let session = open::open(connector, url, topic, name).await?;
    for (index, mut connection) in session.connections.into_iter().enumerate() {
        let producers = (0_u64..).zip(&session.producers).filter(|(_, producer)| producer.connection == index);
        let numbered = producers.map(|(id, _)| (connection.next_id(), id));
        let closes = numbered.map(|(request, id)| (request, requests::close_producer(id, request))).collect();
        // Closing the producer frees its name immediately, without waiting for the broker to notice a dead connection.
        connection.requests("closing the producer", closes).await?;
    }
    Ok(session.producers.iter().filter_map(|producer| producer.last).max())
}
