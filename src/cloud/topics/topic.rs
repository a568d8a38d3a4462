//! Connects to the cluster of `[pulsar]`, and defines its topic errors and received entries.

use std::time::Duration;

use parking_lot::Mutex;
use pulsar::message::proto::MessageIdData;

use super::entry_id::EntryId;
use tidegate_cloud_config::{CloudConfig, ControlPlane, Pulsar};
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::{
    self, Address, Connection, Connector, Entry, EntryError, LinkError, Payload, Pool, SettingNames,
};

/// Time limit for connecting to one broker address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The address of the Pulsar cluster and the credentials for it.
#[derive(Clone, Debug)]
pub struct Cluster {
    brokers: wire::Cluster,
    control_plane: ControlPlane,
}

#[derive(Debug, thiserror::Error)]
pub enum TopicError {
    /// The connection failed, or the broker rejected a request.
    ///
    /// The error type is shared with the gateway, so config keys in its message are rewritten from `[uplink]` to
    /// `[pulsar]`.
    #[error("{}", .0.diagnosis_with(SettingNames::CLOUD))]
    Link(#[from] LinkError),
    /// Control topics must not be partitioned, because their messages need a total order.
    #[error(
        "topic {topic} has {partitions} partitions but must not be partitioned; delete it and run `tidegate \
         broker provision`"
    )]
    Partitioned { topic: String, partitions: u32 },
    #[error(
        "topic {topic} has delivered nothing for {seconds} s although messages remain; check whether the broker or \
         its disk is slow"
    )]
    Silent { topic: String, seconds: u64 },
    /// The keys topic lacks the generation of tag secrets that this process's files give.
    #[error(
        "topic {topic} has no record of this process's join secret and token key yet; check that the control process \
         runs with the same files, and what its log says"
    )]
    UnknownJoinSecret { topic: String },
    #[error("the broker closed topic {topic}, which was moved to another broker, unloaded or deleted")]
    Closed { topic: String },
    /// The cluster has only a copy of the fleet's topics.
    #[error("{0}")]
    ReadOnly(String),
}

impl TopicError {
    /// Returns whether a producer that must be alone was rejected, because the topic has one.
    pub fn is_taken(&self) -> bool {
        use pulsar::message::proto::ServerError as E;
        matches!(self, Self::Link(LinkError::Refused { code: E::ProducerFenced | E::ProducerBusy, .. }))
    }

    pub fn is_missing_topic(&self) -> bool {
        use pulsar::message::proto::ServerError as E;
        matches!(self, Self::Link(LinkError::Refused { code: E::TopicNotFound, .. }))
    }

    /// Returns whether the topic's policies or permissions deny the request, so that retrying is pointless.
    pub fn is_forbidden(&self) -> bool {
        use pulsar::message::proto::ServerError as E;
        matches!(self, Self::Link(LinkError::Refused { code: E::NotAllowedError | E::AuthorizationError, .. }))
    }
}

impl Cluster {
    /// Builds the connection settings from the `[pulsar]` section.
    pub fn of(pulsar: &Pulsar) -> Result<Self, TopicError> {
        let connector = Connector {
            credentials: Credentials::from(pulsar),
            ca_file: pulsar.ca_file.clone(),
            connect_timeout: CONNECT_TIMEOUT,
            ..Default::default()
        };
        let brokers = wire::Cluster { connector, service: (Address::parse(&pulsar.service)?, None) };
        Ok(Self { brokers, control_plane: ControlPlane::default() })
    }

    /// Like [`Self::of`], for a process that uses the fleet's topics. It writes to them only in the control cluster.
    pub fn of_fleet(config: &CloudConfig) -> Result<Self, TopicError> {
        Ok(Self { control_plane: config.control_plane.clone(), ..Self::of(&config.pulsar)? })
    }

    /// Returns the term of the control plane, which is 0 if that has never moved.
    pub fn term(&self) -> u64 {
        self.control_plane.term
    }

    /// Fails if `topic` is only a copy in this cluster.
    pub fn check_writable(&self, topic: &str) -> Result<(), TopicError> {
        match &self.control_plane.refusal {
            Some(refusal) if names::is_fleet_topic(topic) => Err(TopicError::ReadOnly(refusal.clone())),
            _ => Ok(()),
        }
    }

    /// Returns a name for the positions in this cluster's topics. In another term, the address may lead to a cluster
    /// that was built again.
    pub(super) fn identity(&self) -> String {
        let address = self.brokers.service.0.authority();
        match self.term() {
            0 => address,
            term => format!("{address} in term {term}"),
        }
    }

    /// Returns the underlying cluster, for callers that look up topics and connect themselves.
    pub(super) fn brokers(&self) -> &wire::Cluster {
        &self.brokers
    }

    /// Connects to the broker that owns `topic`. Fails if the topic is partitioned.
    pub async fn connect_to(&self, topic: &str) -> Result<Connection, TopicError> {
        let mut pool = Pool::new(&self.brokers);
        match pool.partitions(topic).await? {
            0 => Ok(pool.broker_of(topic).await?),
            partitions => Err(TopicError::Partitioned { topic: topic.to_owned(), partitions }),
        }
    }

    /// Returns the partition count of `topic`, or 0 if it is not partitioned or does not exist.
    pub async fn partitions(&self, topic: &str) -> Result<u32, TopicError> {
        Ok(Pool::new(&self.brokers).partitions(topic).await?)
    }
}

/// A received entry: its position in the topic, and its content or the reason why it cannot be read.
pub type RawEntry = (EntryId, Result<Payload, EntryError>);

/// Returns an entry and the number of permits that the broker counts for it.
///
/// Fails if the entry was damaged in transit. The broker sends it again on a new connection.
pub(super) fn unpack_entry(broker: &str, entry: Entry) -> Result<(RawEntry, i32), LinkError> {
    let Entry { command, permits, payload } = entry;
    if payload == Err(EntryError::Checksum) && !CHECKSUM_HISTORY.lock().is_persistent(&command.message_id) {
        let reason = "a message was corrupted in transit".to_owned();
        return Err(LinkError::Lost { broker: broker.to_owned(), reason });
    }
    Ok(((EntryId::from(&command.message_id), payload), permits.unwrap_or(1)))
}

/// Distinguishes messages corrupted in transit from messages stored with a wrong checksum.
///
/// The former are intact when redelivered. Any producer can create the latter, because the broker does not check what
/// follows broker-style metadata (Pulsar 4.0.7, `Commands.hasChecksum`). Once a stored one has been seen, no further
/// message is requested again.
#[derive(Debug)]
struct ChecksumHistory {
    last: Option<EntryId>,
    found_in_topic: bool,
}

/// Process-wide record of checksum failures. All topics share it to limit redeliveries of corrupt messages, each of
/// which requires a reconnect.
static CHECKSUM_HISTORY: Mutex<ChecksumHistory> = Mutex::new(ChecksumHistory { last: None, found_in_topic: false });

impl ChecksumHistory {
    /// Records a checksum failure, and returns whether a redelivery would presumably fail too.
    fn is_persistent(&mut self, id: &MessageIdData) -> bool {
        let position = Some(EntryId::from(id));
        self.found_in_topic |= self.last == position;
        self.last = position;
        self.found_in_topic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn topic_connection_error_names_the_missing_ca_file() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = CloudConfig::default().pulsar;
        config.service = format!("pulsar+ssl://{}", listener.local_addr().unwrap());
        config.ca_file = Some("/no/such/ca.pem".into());
        let error = Cluster::of(&config).unwrap().partitions("topic").await.err().unwrap().to_string();
        assert!(error.contains("/no/such/ca.pem") && error.contains("pulsar.ca_file"), "{error}");
    }
}
