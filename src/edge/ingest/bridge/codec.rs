//! Encodes and decodes the client side of MQTT 3.1.1 and 5.0. `[pure]`
//!
//! Only the packet types of `rumqttc` are used. Its event loops have these problems, found by reading 0.25.1
//! (`state.rs`, `eventloop.rs`, `v5/…`) and observed with mosquitto 2.0.11:
//! - They handle one request at a time, each with its own flush, but read up to nine packets in the same time. Under
//!   load, acknowledgments fall behind without bound (1,700 after one second), and all those messages are redelivered
//!   after a kill.
//! - They cannot pause reading while still acknowledging and pinging.
//! - A PUBREL for a packet ID that the event loop has not seen is a fatal error. The broker sends exactly that after a
//!   reconnect (MQTT 3.1.1 §4.4), so a QoS 2 message caught between PUBREC and PUBREL breaks every connection.
//! - A collision of outgoing packet IDs causes `CollisionTimeout` repeatedly.
//! - In 5.0, `flush` has no timeout and topic aliases are not resolved.
//!
//! The bridge sends PUBREC once the message is on disk, and answers every PUBREL with PUBCOMP, whatever its packet ID.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rumqttc::v5::mqttbytes::{self as v5_bytes, v5};
use rumqttc::{Packet as V4Packet, mqttbytes as v4_bytes, mqttbytes::v4};

use super::window::AckHandle;
use tidegate_config::edge::BridgeVersion;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::{Oversized, Properties, Publish, QoS, Version};

/// Maximum size of an incoming packet in bytes.
///
/// An MQTT 5.0 broker is given this limit and drops larger packets itself (§3.1.2.11.4). In 3.1.1, the bridge
/// acknowledges and drops a larger message, which would otherwise be redelivered first on every connection.
pub const PACKET_BYTES_MAX: u32 = 16 << 20;

#[derive(Clone)]
pub struct ConnectOptions {
    pub client_id: String,
    pub keep_alive_s: u16,
    pub credentials: Option<(String, String)>,
    /// Receive Maximum (MQTT 5.0): the limit on unacknowledged QoS 1 and 2 messages.
    pub receive_max: u16,
}

/// A decoded packet from the remote broker.
#[derive(Debug)]
pub enum Incoming {
    /// A CONNACK that accepts the connection.
    Connected {
        /// Whether the broker resumed an existing session.
        session_present: bool,
        /// Server Keep Alive in seconds (MQTT 5.0), which overrides the requested value.
        keep_alive_s: Option<u16>,
    },
    /// A CONNACK that rejects the connection, with the reason and a suggested remedy.
    Rejected(String, &'static str),
    Message(Box<IncomingPublish>),
    /// A PUBLISH larger than [`PACKET_BYTES_MAX`], without its payload, and the packet size in bytes.
    Oversized(Box<IncomingPublish>, usize),
    /// A SUBACK with the granted QoS or the failure reason for each filter, in request order.
    Subscribed(Vec<Result<u8, SubscribeError>>),
    /// A PUBREL with its packet ID, to be answered with PUBCOMP.
    Released(u16),
    /// A DISCONNECT from the broker (MQTT 5.0), with its reason.
    Closed(String),
    PingResponse,
    Unsubscribed,
}

/// The reason why the broker has rejected a subscription.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubscribeError {
    #[error("no reason given (MQTT 3.1.1 has no reason codes)")]
    Unexplained,
    #[error("{0:?}")]
    Code(v5::SubscribeReasonCode),
}

/// A PUBLISH received from the remote broker.
#[derive(Debug)]
pub struct IncomingPublish {
    /// Identifies the message in its acknowledgment. `None` for QoS 0.
    pub handle: Option<AckHandle>,
    /// The DUP flag: the broker may have sent this message before.
    pub dup: bool,
    /// The message, copied out of the read buffer so that holding it does not keep the whole buffer alive.
    pub message: AppMessage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CodecError {
    TooLarge(usize),
    /// The packet violates the protocol, as described by the string.
    Malformed(String),
}

/// Remedy shown when the remote broker rejects the login.
pub const REMEDY_CREDENTIALS: &str =
    "check bridge.user_name, bridge.password_file and the user's permissions on the remote broker";
const REMEDY_CLIENT_ID: &str = "set a different bridge.client_id";
const REMEDY_VERSION: &str = "set bridge.version to an MQTT version that the remote broker supports";
const REMEDY_WAIT: &str = "no action is needed if this is temporary";

/// Fixed packet IDs are enough: at most one SUBSCRIBE is outstanding, and UNSUBACK is ignored.
const SUBSCRIBE_ID: u16 = 1;
const UNSUBSCRIBE_ID: u16 = 2;

/// Encoder and decoder for one MQTT protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Codec(pub BridgeVersion);

impl Codec {
    /// Encodes a CONNECT that requests a persistent session.
    pub fn connect(self, options: ConnectOptions, out: &mut BytesMut) -> Result<(), CodecError> {
        let ConnectOptions { client_id, keep_alive_s: keep_alive, credentials, receive_max } = options;
        match self.0 {
            BridgeVersion::V311 => {
                let mut connect = v4::Connect::new(client_id);
                connect.keep_alive = keep_alive;
                connect.clean_session = false;
                connect.login = credentials.map(|(user, password)| v4::Login::new(user, password));
                write_v4(&V4Packet::Connect(connect), out)
            }
            BridgeVersion::V5 => {
                let properties = v5::ConnectProperties {
                    // The session never expires (§3.1.2.11.2), because queued messages may have to wait for weeks.
                    session_expiry_interval: Some(u32::MAX),
                    receive_maximum: Some(receive_max),
                    max_packet_size: Some(PACKET_BYTES_MAX),
                    ..v5::ConnectProperties::new()
                };
                let properties = Some(properties);
                let connect = v5::Connect { keep_alive, client_id, clean_start: false, properties };
                let login = credentials.map(|(user, password)| v5::Login::new(user, password));
                write_v5(&v5::Packet::Connect(connect, None, login), out)
            }
        }
    }

    /// Encodes a PUBACK for QoS 1 or a PUBREC for QoS 2.
    pub fn ack(self, handle: AckHandle, out: &mut BytesMut) -> Result<(), CodecError> {
        let id = handle.packet_id;
        match (self.0, handle.exactly_once) {
            (BridgeVersion::V311, false) => write_v4(&V4Packet::PubAck(v4::PubAck::new(id)), out),
            (BridgeVersion::V311, true) => write_v4(&V4Packet::PubRec(v4::PubRec::new(id)), out),
            (BridgeVersion::V5, false) => write_v5(&v5::Packet::PubAck(v5::PubAck::new(id, None)), out),
            (BridgeVersion::V5, true) => write_v5(&v5::Packet::PubRec(v5::PubRec::new(id, None)), out),
        }
    }

    pub fn complete(self, packet_id: u16, out: &mut BytesMut) -> Result<(), CodecError> {
        match self.0 {
            BridgeVersion::V311 => write_v4(&V4Packet::PubComp(v4::PubComp::new(packet_id)), out),
            BridgeVersion::V5 => write_v5(&v5::Packet::PubComp(v5::PubComp::new(packet_id, None)), out),
        }
    }

    /// Encodes one SUBSCRIBE for all `filters`. In MQTT 5.0, it requests retained messages only for new subscriptions.
    pub fn subscribe(self, filters: &[String], exactly_once: bool, out: &mut BytesMut) -> Result<(), CodecError> {
        match self.0 {
            BridgeVersion::V311 => {
                let qos = if exactly_once { v4_bytes::QoS::ExactlyOnce } else { v4_bytes::QoS::AtLeastOnce };
                let filters = filters.iter().map(|path| v4::SubscribeFilter::new(path.clone(), qos)).collect();
                write_v4(&V4Packet::Subscribe(v4::Subscribe { pkid: SUBSCRIBE_ID, filters }), out)
            }
            BridgeVersion::V5 => {
                let qos = if exactly_once { v5_bytes::QoS::ExactlyOnce } else { v5_bytes::QoS::AtLeastOnce };
                let filter = |path: &String| v5::Filter {
                    retain_forward_rule: v5::RetainForwardRule::OnNewSubscribe,
                    ..v5::Filter::new(path.clone(), qos)
                };
                let filters = filters.iter().map(filter).collect();
                write_v5(&v5::Packet::Subscribe(v5::Subscribe { pkid: SUBSCRIBE_ID, filters, properties: None }), out)
            }
        }
    }

    pub fn unsubscribe(self, filters: Vec<String>, out: &mut BytesMut) -> Result<(), CodecError> {
        let pkid = UNSUBSCRIBE_ID;
        match self.0 {
            BridgeVersion::V311 => write_v4(&V4Packet::Unsubscribe(v4::Unsubscribe { pkid, topics: filters }), out),
            BridgeVersion::V5 => {
                write_v5(&v5::Packet::Unsubscribe(v5::Unsubscribe { pkid, filters, properties: None }), out)
            }
        }
    }

    pub fn ping(self, out: &mut BytesMut) -> Result<(), CodecError> {
        match self.0 {
            BridgeVersion::V311 => write_v4(&V4Packet::PingReq, out),
            BridgeVersion::V5 => write_v5(&v5::Packet::PingReq(v5::PingReq), out),
        }
    }

    /// Encodes a normal DISCONNECT, which leaves the session on the broker.
    pub fn disconnect(self, out: &mut BytesMut) -> Result<(), CodecError> {
        match self.0 {
            BridgeVersion::V311 => write_v4(&V4Packet::Disconnect, out),
            BridgeVersion::V5 => {
                let normal = v5::DisconnectReasonCode::NormalDisconnection;
                write_v5(&v5::Packet::Disconnect(v5::Disconnect::new(normal)), out)
            }
        }
    }

    /// Like [`Codec::read`], but returns a PUBLISH that is too large as [`Incoming::Oversized`].
    ///
    /// `oversized` tracks such a packet across calls while its payload is discarded.
    pub fn read_or_discard(
        self,
        input: &mut BytesMut,
        oversized: &mut Option<Oversized>,
    ) -> Result<Option<Incoming>, CodecError> {
        if oversized.is_none() {
            let version = if self.0 == BridgeVersion::V5 { Version::V5 } else { Version::V311 };
            match self.read(input) {
                Err(bad @ CodecError::TooLarge(_)) => {
                    *oversized = Some(Oversized::at_front(input, version).ok_or(bad)?)
                }
                read => return read,
            }
        }
        let message = Oversized::take(oversized, input).map_err(|e| CodecError::Malformed(e.to_string()))?;
        Ok(message.map(|(message, bytes)| Incoming::Oversized(Box::new(without_payload(message)), bytes)))
    }

    /// Decodes and removes the next packet from `input`. Returns `None` if the packet is incomplete.
    pub fn read(self, input: &mut BytesMut) -> Result<Option<Incoming>, CodecError> {
        match self.0 {
            BridgeVersion::V311 => match V4Packet::read(input, PACKET_BYTES_MAX as usize) {
                Ok(packet) => from_v4(packet).map(Some),
                Err(v4_bytes::Error::InsufficientBytes(_)) => Ok(None),
                Err(v4_bytes::Error::PayloadSizeLimitExceeded(bytes)) => Err(CodecError::TooLarge(bytes)),
                Err(e) => Err(CodecError::Malformed(e.to_string())),
            },
            BridgeVersion::V5 => match v5::Packet::read(input, Some(PACKET_BYTES_MAX)) {
                Ok(packet) => from_v5(packet).map(Some),
                Err(v5_bytes::Error::InsufficientBytes(_)) => Ok(None),
                Err(v5_bytes::Error::PayloadSizeLimitExceeded { pkt_size, .. }) => Err(CodecError::TooLarge(pkt_size)),
                Err(e) => Err(CodecError::Malformed(e.to_string())),
            },
        }
    }
}

fn write_v4(packet: &V4Packet, out: &mut BytesMut) -> Result<(), CodecError> {
    packet.write(out, usize::MAX).map(|_| ()).map_err(|e| CodecError::Malformed(e.to_string()))
}

fn write_v5(packet: &v5::Packet, out: &mut BytesMut) -> Result<(), CodecError> {
    packet.write(out, None).map(|_| ()).map_err(|e| CodecError::Malformed(e.to_string()))
}

/// Builds a first delivery of a message without properties. `packet_id` is ignored for QoS 0.
fn incoming(topic: Arc<str>, payload: &[u8], qos: u8, packet_id: u16, retain: bool) -> IncomingPublish {
    let handle = (qos > 0).then_some(AckHandle { packet_id, exactly_once: qos == 2 });
    let qos = QoS::from_bits(qos).unwrap_or(QoS::ExactlyOnce);
    let payload = Bytes::copy_from_slice(payload);
    let message = AppMessage::new(topic, qos, retain, payload);
    IncomingPublish { handle, dup: false, message }
}

fn without_payload(publish: Publish) -> IncomingPublish {
    let Publish { dup, qos, retain, topic, packet_id, .. } = publish;
    IncomingPublish { dup, ..incoming(topic, &[], qos as u8, packet_id.map_or(0, |id| id.get()), retain) }
}

fn from_v4(packet: V4Packet) -> Result<Incoming, CodecError> {
    use v4::ConnectReturnCode as Code;
    Ok(match packet {
        V4Packet::ConnAck(connack) => match connack.code {
            Code::Success => Incoming::Connected { session_present: connack.session_present, keep_alive_s: None },
            code => {
                let remedy = match code {
                    Code::BadUserNamePassword | Code::NotAuthorized => REMEDY_CREDENTIALS,
                    Code::BadClientId => REMEDY_CLIENT_ID,
                    Code::RefusedProtocolVersion => REMEDY_VERSION,
                    Code::ServiceUnavailable | Code::Success => REMEDY_WAIT,
                };
                Incoming::Rejected(format!("{code:?}"), remedy)
            }
        },
        V4Packet::Publish(v4::Publish { topic, payload, qos, pkid, dup, retain, .. }) => {
            Incoming::Message(Box::new(IncomingPublish {
                dup,
                ..incoming(topic.into(), &payload, qos as u8, pkid, retain)
            }))
        }
        V4Packet::SubAck(suback) => Incoming::Subscribed(
            suback
                .return_codes
                .iter()
                .map(|code| match code {
                    v4::SubscribeReasonCode::Success(qos) => Ok(*qos as u8),
                    v4::SubscribeReasonCode::Failure => Err(SubscribeError::Unexplained),
                })
                .collect(),
        ),
        V4Packet::PubRel(pubrel) => Incoming::Released(pubrel.pkid),
        V4Packet::PingResp => Incoming::PingResponse,
        V4Packet::UnsubAck(_) => Incoming::Unsubscribed,
        other => return Err(CodecError::Malformed(format!("unexpected packet for a client: {other:?}"))),
    })
}

fn from_v5(packet: v5::Packet) -> Result<Incoming, CodecError> {
    Ok(match packet {
        v5::Packet::ConnAck(connack) => connack_v5(connack),
        v5::Packet::Publish(publish) => Incoming::Message(Box::new(delivery_v5(publish)?)),
        v5::Packet::SubAck(suback) => Incoming::Subscribed(
            suback
                .return_codes
                .iter()
                .map(|code| match code {
                    v5::SubscribeReasonCode::Success(qos) => Ok(*qos as u8),
                    refused => Err(SubscribeError::Code(*refused)),
                })
                .collect(),
        ),
        v5::Packet::PubRel(pubrel) => Incoming::Released(pubrel.pkid),
        v5::Packet::Disconnect(disconnect) => {
            let words = disconnect.properties.and_then(|p| p.reason_string);
            let words = words.map_or(String::new(), |words| format!(" ({words})"));
            Incoming::Closed(format!("the broker sent DISCONNECT with reason {:?}{words}", disconnect.reason_code))
        }
        v5::Packet::PingResp(_) => Incoming::PingResponse,
        v5::Packet::UnsubAck(_) => Incoming::Unsubscribed,
        other => return Err(CodecError::Malformed(format!("unexpected packet for a client: {other:?}"))),
    })
}

fn connack_v5(connack: v5::ConnAck) -> Incoming {
    use v5::ConnectReturnCode as Code;
    if connack.code == Code::Success {
        let keep_alive_s = connack.properties.and_then(|p| p.server_keep_alive);
        return Incoming::Connected { session_present: connack.session_present, keep_alive_s };
    }
    let remedy = match connack.code {
        Code::BadUserNamePassword | Code::NotAuthorized | Code::Banned | Code::BadAuthenticationMethod => {
            REMEDY_CREDENTIALS
        }
        Code::BadClientId | Code::ClientIdentifierNotValid => REMEDY_CLIENT_ID,
        Code::RefusedProtocolVersion | Code::UnsupportedProtocolVersion => REMEDY_VERSION,
        _ => REMEDY_WAIT,
    };
    let words = connack.properties.and_then(|p| p.reason_string).map_or(String::new(), |words| format!(" ({words})"));
    Incoming::Rejected(format!("{:?}{words}", connack.code), remedy)
}

fn delivery_v5(publish: v5::Publish) -> Result<IncomingPublish, CodecError> {
    let topic = std::str::from_utf8(&publish.topic)
        .map_err(|_| CodecError::Malformed("the topic is not valid UTF-8".to_owned()))?;
    if topic.is_empty() {
        // An empty topic requires a topic alias, and the bridge allows none (§3.1.2.11.5).
        return Err(CodecError::Malformed("the PUBLISH has an empty topic".to_owned()));
    }
    let v5::Publish { qos, pkid, dup, retain, .. } = publish;
    let mut delivery = incoming(topic.into(), &publish.payload, qos as u8, pkid, retain);
    delivery.dup = dup;
    delivery.message.properties = publish.properties.map(|p| Box::new(properties(p)));
    Ok(delivery)
}

fn properties(given: v5::PublishProperties) -> Properties {
    Properties {
        payload_is_utf8: given.payload_format_indicator.map(|indicator| indicator == 1),
        message_expiry_s: given.message_expiry_interval,
        topic_alias: None,
        response_topic: given.response_topic.map(Into::into),
        correlation_data: given.correlation_data.map(|data| Bytes::copy_from_slice(&data)),
        user: given.user_properties,
        subscription_ids: Vec::new(),
        content_type: given.content_type,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BOTH: [Codec; 2] = [Codec(BridgeVersion::V311), Codec(BridgeVersion::V5)];

    #[test]
    fn bridge_codec_decodes_only_complete_packets() {
        // MQTT 3.1.1 §3.3: QoS 1, DUP, topic "a/b", packet id 10, payload "x".
        let bytes: &[u8] = b"\x3a\x08\x00\x03a/b\x00\x0ax";
        for end in 0..bytes.len() {
            assert!(BOTH[0].read(&mut BytesMut::from(&bytes[..end])).unwrap().is_none(), "{end}");
        }
        let Some(Incoming::Message(got)) = BOTH[0].read(&mut BytesMut::from(bytes)).unwrap() else { panic!() };
        assert_eq!((got.handle, got.dup), (Some(AckHandle { packet_id: 10, exactly_once: false }), true));
        assert_eq!((&*got.message.topic, &got.message.payload[..]), ("a/b", &b"x"[..]));
    }

    #[test]
    fn decoded_bridge_message_does_not_retain_the_read_buffer() {
        // QoS 0, topic "a", payload "x"; in 5.0 with correlation data "c".
        for (codec, bytes) in BOTH.iter().zip([&b"\x30\x04\x00\x01ax"[..], b"\x30\x09\x00\x01a\x04\x09\x00\x01cx"]) {
            let mut input = BytesMut::from(bytes);
            let Some(Incoming::Message(got)) = codec.read(&mut input).unwrap() else { panic!() };
            assert_eq!(got.message.payload, "x");
            assert!(got.message.payload.is_unique());
            let data = got.message.properties.and_then(|p| p.correlation_data);
            assert!(data.is_none_or(|data| data == "c" && data.is_unique()));
        }
    }

    #[test]
    fn bridge_connect_rejection_includes_a_remedy() {
        let Some(Incoming::Rejected(why, way_out)) =
            BOTH[0].read(&mut BytesMut::from(&b"\x20\x02\x00\x05"[..])).unwrap()
        else {
            panic!()
        };
        assert_eq!((why.as_str(), way_out), ("NotAuthorized", REMEDY_CREDENTIALS));
        let Some(Incoming::Rejected(why, way_out)) =
            BOTH[1].read(&mut BytesMut::from(&b"\x20\x03\x00\x86\x00"[..])).unwrap()
        else {
            panic!()
        };
        assert_eq!((why.as_str(), way_out), ("BadUserNamePassword", REMEDY_CREDENTIALS));
    }

    #[test]
    fn bridge_codec_detects_oversized_packet_from_its_header() {
        // Remaining length 268,435,455.
        for codec in BOTH {
            let e = codec.read(&mut BytesMut::from(&b"\x30\xff\xff\xff\x7f"[..])).unwrap_err();
            assert_eq!(e, CodecError::TooLarge(268_435_455));
        }
    }

    #[test]
    fn bridge_connect_packet_matches_the_mqtt_standard() {
        let login =
            |credentials| ConnectOptions { client_id: "c".into(), keep_alive_s: 30, credentials, receive_max: 7 };
        let mut out = BytesMut::new();
        BOTH[0].connect(login(Some(("u".into(), "p".into()))), &mut out).unwrap();
        assert_eq!(&out[..], b"\x10\x13\x00\x04MQTT\x04\xc0\x00\x1e\x00\x01c\x00\x01u\x00\x01p");
        out.clear();
        BOTH[1].connect(login(None), &mut out).unwrap();
        let properties = b"\x11\xff\xff\xff\xff\x21\x00\x07\x27\x01\x00\x00\x00";
        assert_eq!(&out[..], [b"\x10\x1b\x00\x04MQTT\x05\x00\x00\x1e\x0d", &properties[..], b"\x00\x01c"].concat());
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(4096))]

        /// A dependency parses the packets, and must not panic or loop on any input.
        #[test]
        fn bridge_codec_never_panics_on_random_bytes(
            first in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            for codec in BOTH {
                let mut whole = vec![first, u8::try_from(noise.len()).unwrap()];
                whole.extend(&noise);
                for bytes in [&whole[..], &noise[..]] {
                    let mut input = BytesMut::from(bytes);
                    for _ in 0..=bytes.len() {
                        if !matches!(codec.read(&mut input), Ok(Some(_))) { break }
                    }
                }
            }
        }
    }
}
