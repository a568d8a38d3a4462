//! MQTT control packets, with one set of types for versions 3.1.1 and 5.0. `[pure]`
//!
//! [`decode`] parses and validates a client's bytes, and [`encode()`] writes the server's packets. Field names follow
//! MQTT 5.0. Fields that 3.1.1 lacks keep their default values.

mod codes;
pub mod decode;
pub mod encode;
mod error;
mod properties;
mod reader;

use std::num::NonZeroU16;
use std::sync::Arc;

use bytes::Bytes;

pub use decode::{Decoder, Oversized};
pub use encode::{EncodeError, encode, encode_up_to, encoded_len};
pub use error::{ErrorReply, PacketError};

/// A packet identifier, which is never zero (MQTT 5.0 §2.2.1, 3.1.1 §2.3.1).
pub type PacketId = NonZeroU16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Version {
    /// MQTT 3.1.1, or 3.1. See [`Decoder::is_v31`].
    V311,
    V5,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QoS {
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

/// An MQTT 5.0 reason code (§2.4). For 3.1.1, the encoder translates it into the return codes of CONNACK and SUBACK.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReasonCode(pub u8);
impl ReasonCode {
    pub const SUCCESS: Self = Self(0x00);
    pub const DISCONNECT_WITH_WILL: Self = Self(0x04);
    pub const NO_SUBSCRIPTION_EXISTED: Self = Self(0x11);
    pub const UNSPECIFIED: Self = Self(0x80);
    pub const MALFORMED_PACKET: Self = Self(0x81);
    pub const PROTOCOL_ERROR: Self = Self(0x82);
    pub const IMPLEMENTATION_SPECIFIC: Self = Self(0x83);
    pub const UNSUPPORTED_PROTOCOL_VERSION: Self = Self(0x84);
    pub const CLIENT_ID_NOT_VALID: Self = Self(0x85);
    pub const BAD_USER_NAME_OR_PASSWORD: Self = Self(0x86);
    pub const NOT_AUTHORIZED: Self = Self(0x87);
    pub const SERVER_UNAVAILABLE: Self = Self(0x88);
    pub const SERVER_BUSY: Self = Self(0x89);
    pub const BANNED: Self = Self(0x8A);
    pub const SERVER_SHUTTING_DOWN: Self = Self(0x8B);
    pub const BAD_AUTHENTICATION_METHOD: Self = Self(0x8C);
    pub const KEEP_ALIVE_TIMEOUT: Self = Self(0x8D);
    pub const SESSION_TAKEN_OVER: Self = Self(0x8E);
    pub const TOPIC_FILTER_INVALID: Self = Self(0x8F);
    pub const TOPIC_NAME_INVALID: Self = Self(0x90);
    pub const PACKET_ID_NOT_FOUND: Self = Self(0x92);
    pub const RECEIVE_MAXIMUM_EXCEEDED: Self = Self(0x93);
    pub const TOPIC_ALIAS_INVALID: Self = Self(0x94);
    pub const PACKET_TOO_LARGE: Self = Self(0x95);
    pub const QUOTA_EXCEEDED: Self = Self(0x97);
    pub const ADMINISTRATIVE_ACTION: Self = Self(0x98);
    pub const PAYLOAD_FORMAT_INVALID: Self = Self(0x99);
    pub const CONNECTION_RATE_EXCEEDED: Self = Self(0x9F);

    /// Returns `true` for failure codes, which are 0x80 or greater.
    pub fn is_error(self) -> bool {
        self.0 >= 0x80
    }
}

/// An MQTT control packet, sent by either the client or the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    Connect(Box<Connect>),
    Connack(Box<Connack>),
    Publish(Box<Publish>),
    /// A PUBLISH that exceeded the size limit, with its payload discarded. The number is the original packet size in
    /// bytes.
    Oversized(Box<Publish>, usize),
    Puback(Ack),
    Pubrec(Ack),
    Pubrel(Ack),
    Pubcomp(Ack),
    Subscribe(Box<Subscribe>),
    /// The reply to SUBSCRIBE, with the granted QoS (0, 1 or 2) or an error code for each filter.
    Suback(SubscriptionAck),
    Unsubscribe(Box<Unsubscribe>),
    /// The reply to UNSUBSCRIBE. In MQTT 3.1.1 it carries no reason codes.
    Unsuback(SubscriptionAck),
    Pingreq,
    Pingresp,
    /// Sent by either side in MQTT 5.0, and only by the client in 3.1.1.
    Disconnect(Box<Disconnect>),
    /// MQTT 5.0 enhanced authentication. It is decoded and then rejected, since no method is supported.
    Auth(ReasonCode),
}

/// The fields of a CONNECT packet (MQTT 5.0 §3.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    pub version: Version,
    /// Whether the client is another broker's bridge, as mosquitto signals in MQTT 3.1.1.
    pub bridge: bool,
    /// The Clean Start flag, called Clean Session in MQTT 3.1.1.
    pub clean_start: bool,
    /// Keep alive interval in seconds, or 0 to disable it.
    pub keep_alive_s: u16,
    /// The client identifier. If it is empty, the server assigns one.
    pub client_id: String,
    /// The message to publish if the connection ends without DISCONNECT.
    pub will: Option<Will>,
    pub user_name: Option<String>,
    pub password: Option<Bytes>,
    /// Session expiry interval in seconds. `u32::MAX` means never, and `None` ends the session with the connection.
    /// MQTT 3.1.1 without Clean Session maps to `u32::MAX`.
    pub session_expiry_s: Option<u32>,
    /// Maximum number of QoS 1 and 2 messages in flight to the client. Defaults to 65,535.
    pub receive_maximum: NonZeroU16,
    /// Size in bytes of the largest packet that the client accepts.
    pub maximum_packet_size: Option<u32>,
    /// Number of topic aliases that the client accepts from the server.
    pub topic_alias_maximum: u16,
    /// Whether the client requests response information, which this broker never sends.
    pub request_response_information: bool,
    /// Whether the client accepts reason strings on acknowledgments. Defaults to `true`.
    pub request_problem_information: bool,
    /// The requested enhanced authentication method. This broker supports none.
    pub authentication_method: Option<String>,
    pub user_properties: Vec<(String, String)>,
}

/// The will message of a CONNECT packet (MQTT 5.0 §3.1.2.5, §3.1.3.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    /// The message to publish. It has no packet ID.
    pub message: Publish,
    /// Seconds between the end of the connection and publishing the will.
    pub delay_s: u32,
}

/// The fields of a CONNACK packet (MQTT 5.0 §3.2). Properties that are `None` are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connack {
    pub session_present: bool,
    pub reason: ReasonCode,
    pub reason_string: Option<String>,
    pub session_expiry_s: Option<u32>,
    pub receive_maximum: Option<u16>,
    pub maximum_packet_size: Option<u32>,
    pub assigned_client_id: Option<String>,
    pub topic_alias_maximum: Option<u16>,
    pub server_keep_alive_s: Option<u16>,
}

/// The fields of a PUBLISH packet (MQTT 5.0 §3.3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// The DUP flag, set if this may be a retransmission.
    pub dup: bool,
    pub qos: QoS,
    pub retain: bool,
    /// The topic name, which may be empty only if a topic alias is used.
    pub topic: Arc<str>,
    /// Present for QoS 1 and 2 only.
    pub packet_id: Option<PacketId>,
    /// The MQTT 5.0 properties, or `None` if the packet has none.
    pub properties: Option<Box<Properties>>,
    pub payload: Bytes,
}

/// The properties of a PUBLISH packet or a will (MQTT 5.0 §3.3.2.3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// The Payload Format Indicator, `Some(true)` if the payload is declared to be UTF-8.
    pub payload_is_utf8: Option<bool>,
    pub message_expiry_s: Option<u32>,
    pub topic_alias: Option<NonZeroU16>,
    pub response_topic: Option<Arc<str>>,
    pub correlation_data: Option<Bytes>,
    /// User properties in their original order. Names may repeat.
    pub user: Vec<(String, String)>,
    /// Identifiers of the matching subscriptions. Only the server sends them.
    pub subscription_ids: Vec<u32>,
    pub content_type: Option<String>,
}

/// The fields of a PUBACK, PUBREC, PUBREL or PUBCOMP packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub packet_id: PacketId,
    /// The reason code, which is always success in MQTT 3.1.1.
    pub reason: ReasonCode,
    /// Human-readable explanation, sent only if the client requested problem information.
    pub reason_string: Option<String>,
}

/// The fields of a SUBSCRIBE packet (MQTT 5.0 §3.8).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    pub packet_id: PacketId,
    /// The subscription identifier, from 1 to 268,435,455.
    pub subscription_id: Option<u32>,
    /// The requested filters. Never empty.
    pub filters: Vec<FilterOptions>,
}

/// One topic filter of a SUBSCRIBE with its options (MQTT 5.0 §3.8.3.1). MQTT 3.1.1 sets only the QoS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterOptions {
    /// The filter as sent, including any `$share/…` prefix. It is non-empty UTF-8 without NUL.
    ///
    /// Its syntax is checked later by `topic::filter`, because an invalid filter gets an error in SUBACK rather than a
    /// disconnect.
    pub filter: String,
    /// The maximum QoS at which messages are delivered.
    pub qos: QoS,
    /// Whether to skip messages that this client published itself.
    pub no_local: bool,
    /// Whether forwarded messages keep their original RETAIN flag.
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
}

/// The subscription option that controls when retained messages are sent (MQTT 5.0 §3.8.3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetainHandling {
    /// Send retained messages on every SUBSCRIBE.
    #[default]
    Send = 0,
    /// Send retained messages only if the subscription is new.
    SendIfNew = 1,
    DoNotSend = 2,
}

/// The fields of a SUBACK or UNSUBACK packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionAck {
    pub packet_id: PacketId,
    /// One reason code for each filter of the request, in the same order.
    pub reasons: Vec<ReasonCode>,
}

/// The fields of an UNSUBSCRIBE packet (MQTT 5.0 §3.10).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsubscribe {
    pub packet_id: PacketId,
    /// The filters to remove. Never empty.
    pub filters: Vec<String>,
}

/// The fields of a DISCONNECT packet (MQTT 5.0 §3.14).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disconnect {
    /// The reason code, which is always success in MQTT 3.1.1.
    pub reason: ReasonCode,
    /// A new session expiry interval in seconds. Only clients may send it.
    pub session_expiry_s: Option<u32>,
    pub reason_string: Option<String>,
}

#[cfg(test)]
mod tests;
