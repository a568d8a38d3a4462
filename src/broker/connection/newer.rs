//! Fields of Pulsar's protocol that the `pulsar` crate's generated types do not have yet. `[pure]`

use prost::Message;

/// The response to CONNECT (`CommandConnected`), including the features that the broker supports.
#[derive(Message)]
pub struct Connected {
    #[prost(string, required, tag = "1")]
    pub server_version: String,
    #[prost(int32, optional, tag = "2")]
    pub protocol_version: Option<i32>,
    #[prost(int32, optional, tag = "3")]
    pub max_message_size: Option<i32>,
    #[prost(message, required, tag = "4")]
    pub features: Features,
}

#[derive(Message)]
pub struct Features {
    /// Whether the broker obeys [`PartitionsRequest::may_create`] (PIP-344).
    #[prost(bool, tag = "5")]
    pub partitions_without_creation: bool,
}

/// Asks for a topic's number of partitions. Pulsar calls it `CommandPartitionedTopicMetadata`.
#[derive(Message)]
pub struct PartitionsRequest {
    #[prost(string, required, tag = "1")]
    pub topic: String,
    #[prost(uint64, required, tag = "2")]
    pub request_id: u64,
    /// If `false`, a missing topic is an error, even if the broker could create it.
    #[prost(bool, optional, tag = "6", default = "true")]
    pub may_create: Option<bool>,
}
