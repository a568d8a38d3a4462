//! Decodes CONNECT packets (MQTT 5.0 §3.1, 3.1.1 §3.1). `[pure]`

use std::num::NonZeroU16;

use bytes::Bytes;

use super::super::codes::PropertyId;
use super::super::error::{ProtocolViolation, forbidden, malformed, violation};
use super::super::properties::{DOES_NOT_BELONG, PropertyBlock};
use super::super::reader::PacketReader;
use super::super::{Connect, Properties, Publish, QoS, ReasonCode, Version, Will};

/// Bit masks of the connect flags byte (MQTT 5.0 §3.1.2.3).
mod flag {
    pub(super) const RESERVED: u8 = 0x01;
    pub(super) const CLEAN_START: u8 = 0x02;
    pub(super) const WILL: u8 = 0x04;
    pub(super) const WILL_QOS: u8 = 0x18;
    pub(super) const WILL_RETAIN: u8 = 0x20;
    pub(super) const PASSWORD: u8 = 0x40;
    pub(super) const USER_NAME: u8 = 0x80;
}

/// A protocol violation, with the protocol version to use for the CONNACK if it is already known.
type ConnectError = (ProtocolViolation, Option<Version>);

/// The protocol level of MQTT 3.1, whose packets have the layout of 3.1.1.
const LEVEL_3_1: u8 = 3;

/// The flag in CONNECT's protocol level byte that marks the client as a bridge (mosquitto's `try_private`).
///
/// Mosquitto 2.0.11 does not set it on MQTT 5.0 bridges.
const BRIDGE: u8 = 0x80;

/// Decodes a CONNECT packet. The returned flag is `true` if the client uses MQTT 3.1.
pub(super) fn connect(packet: &mut PacketReader<'_>) -> Result<(Connect, bool), ConnectError> {
    let (version, level) = protocol(packet)?;
    let is_v31 = level & !BRIDGE == LEVEL_3_1;
    let connect = rest(packet, version, is_v31).map_err(|fault| (fault, Some(version)))?;
    Ok((Connect { bridge: level & BRIDGE != 0, ..connect }, is_v31))
}

/// Reads the protocol name and level, returning the version and the level (§3.1.2.1, §3.1.2.2 in both standards).
fn protocol(packet: &mut PacketReader<'_>) -> Result<(Version, u8), ConnectError> {
    const UNSUPPORTED: ProtocolViolation = violation(
        ReasonCode::UNSUPPORTED_PROTOCOL_VERSION,
        "only MQTT 3.1, 3.1.1 and 5.0 are supported (MQTT 5.0 §3.1.2.2)",
    );
    let unknown = |fault| (fault, None);
    let name = packet.string().map_err(unknown)?;
    let level = packet.u8().map_err(unknown)?;
    match (name, level) {
        ("MQTT", 0x04 | 0x84) | ("MQIsdp", 0x03 | 0x83) => Ok((Version::V311, level)),
        ("MQTT", 5) => Ok((Version::V5, level)),
        // A bridge retries without bit 7 if it is rejected in the version that the other bits name.
        ("MQTT", level) if level & 0x7F >= 5 => Err((UNSUPPORTED, Some(Version::V5))),
        ("MQTT", _) => Err((UNSUPPORTED, Some(Version::V311))),
        _ => Err((malformed("the protocol name is not MQTT (MQTT 5.0 §3.1.2.1, 3.1.1 §3.1.2.1)"), None)),
    }
}

fn rest(packet: &mut PacketReader<'_>, version: Version, is_v31: bool) -> Result<Connect, ProtocolViolation> {
    let mut flags = packet.u8()?;
    if is_v31 {
        // MQTT 3.1 ignores unused flags (§3.1).
        flags &= !flag::RESERVED;
        if flags & flag::WILL == 0 {
            flags &= !(flag::WILL_QOS | flag::WILL_RETAIN);
        }
    }
    check_flags(flags, version)?;
    let mut connect = Connect {
        version,
        bridge: false,
        clean_start: flags & flag::CLEAN_START != 0,
        keep_alive_s: packet.u16()?,
        client_id: String::new(),
        will: None,
        user_name: None,
        password: None,
        session_expiry_s: None,
        receive_maximum: NonZeroU16::MAX,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        request_response_information: false,
        request_problem_information: true,
        authentication_method: None,
        user_properties: Vec::new(),
    };
    match version {
        Version::V5 => properties(packet, &mut connect)?,
        Version::V311 if !connect.clean_start => connect.session_expiry_s = Some(u32::MAX),
        Version::V311 => {}
    }
    packet.string()?.clone_into(&mut connect.client_id);
    if flags & flag::WILL != 0 {
        connect.will = Some(will(packet, flags, version)?);
    }
    // In MQTT 3.1, the packet may end before a user name or password that the flags announce (§3.1).
    let is_left_out = |packet: &PacketReader<'_>| is_v31 && packet.is_empty();
    if flags & flag::USER_NAME != 0 && !is_left_out(packet) {
        connect.user_name = Some(packet.string()?.to_owned());
    }
    if flags & flag::PASSWORD != 0 && !is_left_out(packet) {
        connect.password = Some(Bytes::copy_from_slice(packet.binary()?));
    }
    packet.end()?;
    if version == Version::V311 && connect.client_id.is_empty() && !connect.clean_start {
        let what = "an empty client identifier without clean session (3.1.1 §3.1.3.1)";
        return Err(violation(ReasonCode::CLIENT_ID_NOT_VALID, what));
    }
    Ok(connect)
}

fn check_flags(flags: u8, version: Version) -> Result<(), ProtocolViolation> {
    if flags & flag::RESERVED != 0 {
        return Err(malformed("the reserved connect flag is set (MQTT 5.0 §3.1.2.3, 3.1.1 §3.1.2.3)"));
    }
    if flags & flag::WILL_QOS == flag::WILL_QOS {
        return Err(malformed("will QoS 3 (MQTT 5.0 §3.1.2.6, 3.1.1 §3.1.2.6)"));
    }
    if flags & flag::WILL == 0 && flags & (flag::WILL_QOS | flag::WILL_RETAIN) != 0 {
        return Err(malformed("will QoS or retain without a will (MQTT 5.0 §3.1.2.6, §3.1.2.7, 3.1.1 the same)"));
    }
    if version == Version::V311 && flags & flag::PASSWORD != 0 && flags & flag::USER_NAME == 0 {
        return Err(malformed("a password without a user name (3.1.1 §3.1.2.9; 5.0 allows it)"));
    }
    Ok(())
}

/// Reads the CONNECT properties into `connect` (MQTT 5.0 §3.1.2.11).
fn properties(packet: &mut PacketReader<'_>, connect: &mut Connect) -> Result<(), ProtocolViolation> {
    let mut block = PropertyBlock::from(packet)?;
    let mut authentication_data = false;
    while let Some(id) = block.next()? {
        match id {
            PropertyId::SessionExpiryInterval => connect.session_expiry_s = Some(block.reader().u32()?),
            PropertyId::ReceiveMaximum => {
                connect.receive_maximum = NonZeroU16::new(block.reader().u16()?)
                    .ok_or(forbidden("receive maximum 0 (MQTT 5.0 §3.1.2.11.3)"))?;
            }
            PropertyId::MaximumPacketSize => match block.reader().u32()? {
                0 => return Err(forbidden("maximum packet size 0 (MQTT 5.0 §3.1.2.11.4)")),
                size => connect.maximum_packet_size = Some(size),
            },
            PropertyId::TopicAliasMaximum => connect.topic_alias_maximum = block.reader().u16()?,
            PropertyId::RequestResponseInformation => connect.request_response_information = block.reader().flag()?,
            PropertyId::RequestProblemInformation => connect.request_problem_information = block.reader().flag()?,
            PropertyId::AuthenticationMethod => {
                connect.authentication_method = Some(block.reader().string()?.to_owned());
            }
            // Discarded, since no authentication method is supported.
            PropertyId::AuthenticationData => {
                block.reader().binary()?;
                authentication_data = true;
            }
            PropertyId::UserProperty => connect.user_properties.push(block.user_property()?),
            _ => return Err(DOES_NOT_BELONG),
        }
    }
    if authentication_data && connect.authentication_method.is_none() {
        return Err(forbidden("authentication data without a method (MQTT 5.0 §3.1.2.11.10)"));
    }
    Ok(())
}

/// Reads the will properties, topic and payload (MQTT 5.0 §3.1.3.2 to §3.1.3.4).
fn will(packet: &mut PacketReader<'_>, flags: u8, version: Version) -> Result<Will, ProtocolViolation> {
    let mut delay_s = 0;
    let mut properties = None;
    if version == Version::V5 {
        let mut block = PropertyBlock::from(packet)?;
        let mut found = Properties::default();
        let mut any = false;
        while let Some(id) = block.next()? {
            if id == PropertyId::WillDelayInterval {
                delay_s = block.reader().u32()?;
            } else {
                block.message_property(id, &mut found)?;
                any = true;
            }
        }
        properties = any.then(|| Box::new(found));
    }
    let topic = packet.topic_name()?;
    if topic.is_empty() {
        return Err(violation(ReasonCode::TOPIC_NAME_INVALID, "an empty will topic (MQTT 5.0 §4.7.3, 3.1.1 §4.7.3)"));
    }
    let message = Publish {
        dup: false,
        qos: QoS::from_bits((flags & flag::WILL_QOS) >> 3).unwrap_or_default(),
        retain: flags & flag::WILL_RETAIN != 0,
        topic: topic.into(),
        packet_id: None,
        properties,
        payload: Bytes::copy_from_slice(packet.binary()?),
    };
    Ok(Will { message, delay_s })
}
