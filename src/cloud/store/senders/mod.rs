//! Checks that the events in a lane come from the gateway that they name.
//!
//! Every gateway may write to every partition of a lane, and Pulsar does not record who did. A joined gateway
//! therefore tags its batches with a secret that only it and the cloud know. The control plane fills the table of
//! secrets from the keys topic.
//!
//! Architecture invariant: an entry fails only after this process has read all keys that were stored before it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;
use pulsar::message::proto::KeyValue;
use tokio::sync::{Mutex, watch};

use super::ndjson::parse_position;
pub use tidegate_api::audit::ForgeryReason;
use tidegate_audit::gateway_of;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_config::gateway_name;
use tidegate_fleet::join::{BatchContent, SharedSecret, TAG_PROPERTY};
use tidegate_pulsar::names;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::{Batch, Cluster, Cut, EntryId, TopicError};

/// How long a consumer waits for the keys topic to be read before it reports a problem and tries again.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);

/// The property that marks a stored episode whose sender has not proved who it is. It raises no alert.
pub const UNTAGGED: &str = "tg_untagged";

/// The secrets of all gateways that have ever joined, by name. Cheap to clone.
#[derive(Clone)]
pub struct Senders(Arc<Inner>);

struct Inner {
    cluster: Cluster,
    clock: Clock,
    retention_ms: u64,
    keys_topic: String,
    is_joinable: bool,
    is_required: bool,
    table: RwLock<HashMap<Box<str>, Sender>>,
    /// The last entry of the keys topic that `table` reflects.
    read_through: watch::Sender<Option<EntryId>>,
    /// Whether the keys topic still lacks the generation of tag secrets that follows from this process's files.
    lacks_generation: watch::Sender<bool>,
    /// `table` has all keys that were stored before this time.
    current_at: Mutex<Option<Instant>>,
}

/// Who may send events under one gateway's name.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    /// All secrets that the name has had, oldest first.
    pub keys: Vec<SenderKey>,
    /// The end of the untagged batches of a gateway that delivered on its own before it joined.
    pub untagged_until: Option<Cut>,
}

#[derive(Clone, Debug)]
pub struct SenderKey {
    pub secret: SharedSecret,
    /// When the key was revoked, or the secret replaced. A whole fleet may share one cut.
    pub until: Option<Arc<Cut>>,
}

/// What the check needs of an entry, taken before it is unpacked.
pub struct Proof {
    pub position: EntryId,
    published_ms: u64,
    /// `None` unless the entry is a batch that can be unpacked. A tag covers no attributes of any other entry.
    tag: Option<String>,
    payload: Bytes,
    encoding: (i32, u32, i32),
}

/// An entry that failed the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forgery {
    /// The gateway that the entry names, or an empty string if it names no valid one.
    pub gateway: String,
    pub reason: ForgeryReason,
}

impl Proof {
    pub fn of(position: EntryId, entry: &Payload) -> Self {
        let metadata = &entry.metadata;
        let count = metadata.num_messages_in_batch.filter(|_| !entry.is_opaque());
        let tag = metadata.properties.iter().find(|property| count.is_some() && property.key == TAG_PROPERTY);
        Self {
            position,
            published_ms: metadata.publish_time,
            tag: tag.map(|property| property.value.clone()),
            payload: entry.data.clone(),
            encoding: (metadata.compression.unwrap_or(0), metadata.uncompressed_size(), count.unwrap_or(0)),
        }
    }

    fn is_by(&self, key: &SenderKey) -> bool {
        let (compression, uncompressed_size, num_messages_in_batch) = self.encoding;
        let batch = BatchContent { payload: &self.payload, compression, uncompressed_size, num_messages_in_batch };
        self.tag.as_ref().is_some_and(|tag| key.secret.verifies(&batch, tag))
    }
}

impl Senders {
    pub fn new(config: &CloudConfig, clock: Clock) -> Result<Self, TopicError> {
        Ok(Self(Arc::new(Inner {
            cluster: Cluster::of_fleet(config)?,
            clock,
            retention_ms: config.pulsar.retention.as_millis().try_into().unwrap_or(u64::MAX),
            keys_topic: names::keys_topic(&config.pulsar.tenant),
            is_joinable: config.join.bundle_file.is_some(),
            is_required: config.join.required,
            table: RwLock::default(),
            read_through: watch::Sender::new(None),
            lacks_generation: watch::Sender::new(false),
            current_at: Mutex::new(None),
        })))
    }

    pub fn set(&self, gateway: &str, sender: Sender) {
        self.0.table.write().insert(gateway.into(), sender);
    }

    /// Treats `gateway` like a name that has never joined.
    pub fn remove(&self, gateway: &str) {
        self.0.table.write().remove(gateway);
    }

    /// Records that the entry `position` of the keys topic has been applied.
    pub fn set_read_through(&self, position: EntryId) {
        self.0.read_through.send_replace(Some(position));
    }

    pub fn set_lacks_generation(&self, is_lacking: bool) {
        self.0.lacks_generation.send_replace(is_lacking);
    }

    /// Whether gateways can join this cloud. If not, storing and replaying do not depend on the keys topic.
    pub fn is_joinable(&self) -> bool {
        self.0.is_joinable
    }

    /// Waits until the table has been filled once. Before that, forged entries would pass.
    pub async fn wait_until_loaded(&self) -> Result<(), TopicError> {
        let is_needed = self.0.is_joinable && self.0.current_at.lock().await.is_none();
        if is_needed { self.read_keys(Instant::now()).await } else { Ok(()) }
    }

    /// Waits until the table has all keys that were stored before `time`, and the secrets of this process's generation.
    /// After a restore, gateways use those before the keys topic has them again.
    pub async fn catch_up(&self, time: Instant) -> Result<(), TopicError> {
        self.read_keys(time).await?;
        let mut lacks_generation = self.0.lacks_generation.subscribe();
        let recorded = tokio::time::timeout(CATCH_UP_MAX, lacks_generation.wait_for(|is_lacking| !is_lacking));
        if recorded.await.is_err() {
            return Err(TopicError::UnknownJoinSecret { topic: self.0.keys_topic.clone() });
        }
        Ok(())
    }

    /// Waits until the table has all keys that were stored before `time`. Concurrent callers share one request.
    async fn read_keys(&self, time: Instant) -> Result<(), TopicError> {
        let Inner { cluster, keys_topic, read_through, .. } = &*self.0;
        let mut current_at = self.0.current_at.lock().await;
        if current_at.is_none_or(|current_at| current_at < time) {
            let started = Instant::now();
            let end = tidegate_topics::newest(cluster, keys_topic).await?;
            let mut position = read_through.subscribe();
            let is_read = tokio::time::timeout(CATCH_UP_MAX, position.wait_for(|read| *read >= end)).await.is_ok();
            if !is_read {
                return Err(TopicError::Silent { topic: keys_topic.clone(), seconds: CATCH_UP_MAX.as_secs() });
            }
            *current_at = Some(started);
        }
        Ok(())
    }

    /// Lets a batch of the server's own pass as one of `gateway`. Returns `false` if that gateway may not deliver.
    pub fn vouch(&self, gateway: &str, batch: &mut Batch) -> bool {
        let table = self.0.table.read();
        let Some(sender) = table.get(gateway) else { return !self.0.is_required };
        let Some(key) = sender.keys.iter().rfind(|key| key.until.is_none()) else { return false };
        let value = key.secret.tag(&BatchContent {
            payload: &batch.data,
            compression: batch.metadata.compression.unwrap_or(0),
            uncompressed_size: batch.metadata.uncompressed_size(),
            num_messages_in_batch: batch.metadata.num_messages_in_batch.unwrap_or(0),
        });
        batch.metadata.properties.push(KeyValue { key: TAG_PROPERTY.to_owned(), value });
        true
    }

    /// Returns whether the entry has the tag of the gateway that all its `messages` name. [`Self::check`] also lets the
    /// entries of unknown names pass, and those from before a gateway has joined.
    pub fn is_tagged<'m>(&self, proof: &Proof, messages: impl Iterator<Item = &'m Payload>) -> bool {
        let table = self.0.table.read();
        let mut gateways = messages.flat_map(gateways_of);
        let first = gateways.next().unwrap_or_default();
        table.get(first).is_some_and(|sender| sender.keys.iter().rev().any(|key| proof.is_by(key)))
            && gateways.all(|gateway| gateway == first)
    }

    /// Checks the `messages` of one entry of `partition`. After a failure, call [`Self::catch_up`] and check again,
    /// because the gateway may just have joined.
    pub fn check<'m>(
        &self,
        partition: &str,
        proof: &Proof,
        messages: impl Iterator<Item = &'m Payload>,
    ) -> Result<(), Forgery> {
        let table = self.0.table.read();
        if table.is_empty() && !self.0.is_required {
            return Ok(());
        }
        let is_before = |cut: &Cut| {
            let retained_since_ms = self.0.clock.unix_ms_or_zero().saturating_sub(self.0.retention_ms);
            cut.includes(&self.0.cluster, partition, proof.position, proof.published_ms, retained_since_ms)
        };
        let forgery = |gateway: &str, reason| Forgery { gateway: gateway_name(gateway).unwrap_or_default(), reason };
        let mut gateways = messages.flat_map(gateways_of).peekable();
        let first = gateways.peek().copied().unwrap_or_default();
        let key = table.get(first).and_then(|sender| sender.keys.iter().rev().find(|key| proof.is_by(key)));
        if key.is_some_and(|key| key.until.as_ref().is_some_and(|cut| !is_before(cut))) {
            return Err(forgery(first, ForgeryReason::Revoked));
        }
        for gateway in gateways.filter(|gateway| key.is_none() || *gateway != first) {
            match table.get(gateway) {
                None if self.0.is_required => return Err(forgery(gateway, ForgeryReason::NotJoined)),
                None => {}
                Some(sender) if sender.untagged_until.as_ref().is_some_and(is_before) => {}
                Some(_) if proof.tag.is_some() => return Err(forgery(gateway, ForgeryReason::WrongTag)),
                Some(_) => return Err(forgery(gateway, ForgeryReason::Untagged)),
            }
        }
        Ok(())
    }
}

/// Returns the gateway under which a message would be stored, or an empty name. Then follow all gateways that another
/// reader might find in it, if it has several streams or a malformed one.
fn gateways_of(message: &Payload) -> impl Iterator<Item = &str> {
    let values = |key| message.metadata.properties.iter().filter(move |p| p.key == key).map(|p| p.value.as_str());
    let position = parse_position(values(names::STREAM).next_back(), values(names::SEQ).next_back());
    let named = values(names::STREAM).filter_map(|stream| stream.split('.').find(|part| !part.is_empty()));
    std::iter::once(position.map_or("", |(stream, _)| gateway_of(stream))).chain(named)
}

#[cfg(test)]
mod tests;
