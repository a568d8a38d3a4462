//! Forges events with the credentials of a stolen gateway.

use prost::Message as _;
use pulsar::message::proto::{KeyValue, MessageMetadata, SingleMessageMetadata};
use tidegate_config::{EdgeConfig, Env};
use tidegate_fleet::join::{BatchContent, SharedSecret, TAG_PROPERTY};
use tidegate_pulsar::names;
use tidegate_pulsar::wire::{Address, Cluster, Connector, Pool};

use super::gateway::Gateway;
use super::raw_producer::{Checksum, RawProducer};

/// Number of events in a forged batch.
pub const FORGED: u64 = 100;

/// What a thief finds on a gateway's card.
pub struct Loot {
    config: EdgeConfig,
    pub secret: SharedSecret,
}

impl Loot {
    pub fn of(gateway: &Gateway) -> Self {
        let config = EdgeConfig::load(Some(gateway.config_file()), &Env::empty()).unwrap().0;
        let secret = config.joined.as_ref().unwrap().tag_secrets[&gateway.name].clone().try_into().unwrap();
        Self { config, secret }
    }

    /// Sends the events 2 to 101 of `stream` in one batch, tagged with `secret`.
    pub async fn send(&self, stream: &str, secret: Option<&SharedSecret>) {
        let property = |key: &str, value: String| KeyValue { key: key.to_owned(), value };
        let mut payload = Vec::new();
        for seq in 2..2 + FORGED {
            let properties = vec![property(names::STREAM, stream.to_owned()), property(names::SEQ, seq.to_string())];
            let single = SingleMessageMetadata { properties, payload_size: 6, ..Default::default() }.encode_to_vec();
            payload.extend([&(single.len() as u32).to_be_bytes()[..], &single, b"forged"].concat());
        }
        let count = FORGED as i32;
        let batch =
            BatchContent { payload: &payload, compression: 0, uncompressed_size: 0, num_messages_in_batch: count };
        let uplink = &self.config.uplink;
        let service = (Address::parse(&uplink.pulsar[0]).unwrap(), None);
        let topic = names::partition(&names::lane_topic(&uplink.tenant, "telemetry"), 0);
        let cluster = Cluster { connector: Connector::from(uplink), service };
        let mut producer =
            RawProducer::over(Pool::new(&cluster).broker_of(&topic).await.unwrap(), &topic).await.unwrap();
        let metadata = MessageMetadata {
            properties: secret.iter().map(|secret| property(TAG_PROPERTY, secret.tag(&batch))).collect(),
            num_messages_in_batch: Some(count),
            ..producer.metadata()
        };
        producer.send(Checksum::Right, &metadata.encode_to_vec(), &payload).await;
        producer.finish().await;
    }
}
