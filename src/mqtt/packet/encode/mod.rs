//! Encodes packets in the shortest form that the MQTT standards allow. `[pure]`

mod body;

use bytes::{BufMut, BytesMut};

use super::codes::PacketKind;
use super::{Packet, Publish, ReasonCode, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    #[error("a string or binary field is {0} bytes, but the limit is 65,535 (MQTT 5.0 §1.5.4)")]
    FieldTooLong(usize),
    #[error("the packet is {0} bytes, but the protocol limit is 268,435,455 (MQTT 5.0 §2.1.4)")]
    TooLong(usize),
    /// The packet exceeds the client's maximum packet size, so it must not be sent (MQTT 5.0 §3.1.2.11.4).
    #[error("the packet is {size} bytes, but the client accepts at most {max} (MQTT 5.0 §3.1.2.11.4)")]
    TooLarge { size: usize, max: u32 },
    #[error("MQTT 3.1.1 does not support {0} packets")]
    NotInVersion(&'static str),
}

/// The largest value of the Remaining Length field (MQTT 5.0 §1.5.5).
const REMAINING_MAX: usize = 268_435_455;

/// Appends the encoded packet to `to`. On error, nothing is appended.
///
/// For MQTT 3.1.1, fields of 5.0 are omitted and reason codes become return codes. CONNACK uses [`return_code`], SUBACK
/// uses 0x80 for every failure, and UNSUBACK has none. In 3.1.1 only clients send DISCONNECT, and a server just closes.
pub fn encode(packet: &Packet, version: Version, to: &mut BytesMut) -> Result<(), EncodeError> {
    // Fast path for plain acknowledgments, by far the most common reply.
    if let Packet::Puback(ack) | Packet::Pubrec(ack) | Packet::Pubrel(ack) | Packet::Pubcomp(ack) = packet
        && (version == Version::V311 || (ack.reason == ReasonCode::SUCCESS && ack.reason_string.is_none()))
    {
        let [high, low] = ack.packet_id.get().to_be_bytes();
        to.put_slice(&[first_byte(packet), 2, high, low]);
        return Ok(());
    }
    let length = body_len(packet, version)?;
    to.reserve(1 + variable_len(length) + length);
    to.put_u8(first_byte(packet));
    to.variable(length);
    body::body(packet, version, to);
    Ok(())
}

/// Appends a packet of at most `max` bytes, dropping its reason string if necessary (MQTT 5.0 §3.2.2.3.9, §3.4.2.2.2,
/// §3.14.2.2.3). On error, nothing is appended.
pub fn encode_up_to(packet: &mut Packet, version: Version, max: u32, to: &mut BytesMut) -> Result<(), EncodeError> {
    let fits = |size: usize| u32::try_from(size).is_ok_and(|size| size <= max);
    if !fits(encoded_len(packet, version)?) {
        match packet {
            Packet::Connack(connack) => connack.reason_string = None,
            Packet::Puback(ack) | Packet::Pubrec(ack) | Packet::Pubrel(ack) | Packet::Pubcomp(ack) => {
                ack.reason_string = None;
            }
            Packet::Disconnect(disconnect) => disconnect.reason_string = None,
            _ => {}
        }
        let size = encoded_len(packet, version)?;
        if !fits(size) {
            return Err(EncodeError::TooLarge { size, max });
        }
    }
    encode(packet, version, to)
}

/// Returns the number of bytes that [`encode`] appends, for comparison with the peer's maximum packet size (MQTT 5.0
/// §3.1.2.11.4).
pub fn encoded_len(packet: &Packet, version: Version) -> Result<usize, EncodeError> {
    let length = body_len(packet, version)?;
    Ok(1 + variable_len(length) + length)
}

fn body_len(packet: &Packet, version: Version) -> Result<usize, EncodeError> {
    if let (Packet::Auth(_), Version::V311) = (packet, version) {
        return Err(EncodeError::NotInVersion("AUTH"));
    }
    let mut count = Count::default();
    body::body(packet, version, &mut count);
    match count {
        Count { longest, .. } if longest > usize::from(u16::MAX) => Err(EncodeError::FieldTooLong(longest)),
        Count { bytes, .. } if bytes > REMAINING_MAX => Err(EncodeError::TooLong(bytes)),
        Count { bytes, .. } => Ok(bytes),
    }
}

/// Maps an MQTT 5.0 reason code to an MQTT 3.1.1 CONNACK return code (§3.2.2.3).
pub fn return_code(reason: ReasonCode) -> u8 {
    match reason {
        ReasonCode::SUCCESS => 0,
        ReasonCode::UNSUPPORTED_PROTOCOL_VERSION => 1,
        ReasonCode::CLIENT_ID_NOT_VALID => 2,
        ReasonCode::BAD_USER_NAME_OR_PASSWORD => 4,
        ReasonCode::NOT_AUTHORIZED | ReasonCode::BANNED | ReasonCode::BAD_AUTHENTICATION_METHOD => 5,
        // Everything without a code of its own becomes "server unavailable".
        _ => 3,
    }
}

fn first_byte(packet: &Packet) -> u8 {
    let kind = match packet {
        Packet::Publish(publish) | Packet::Oversized(publish, _) => {
            return PacketKind::Publish.first_byte() | publish_flags(publish);
        }
        Packet::Connect(_) => PacketKind::Connect,
        Packet::Connack(_) => PacketKind::Connack,
        Packet::Puback(_) => PacketKind::Puback,
        Packet::Pubrec(_) => PacketKind::Pubrec,
        Packet::Pubrel(_) => PacketKind::Pubrel,
        Packet::Pubcomp(_) => PacketKind::Pubcomp,
        Packet::Subscribe(_) => PacketKind::Subscribe,
        Packet::Suback(_) => PacketKind::Suback,
        Packet::Unsubscribe(_) => PacketKind::Unsubscribe,
        Packet::Unsuback(_) => PacketKind::Unsuback,
        Packet::Pingreq => PacketKind::Pingreq,
        Packet::Pingresp => PacketKind::Pingresp,
        Packet::Disconnect(_) => PacketKind::Disconnect,
        Packet::Auth(_) => PacketKind::Auth,
    };
    kind.first_byte()
}

fn publish_flags(publish: &Publish) -> u8 {
    u8::from(publish.dup) << 3 | publish.qos.bits() << 1 | u8::from(publish.retain)
}

fn variable_len(value: usize) -> usize {
    match value {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        _ => 4,
    }
}

/// A destination for encoded bytes: either a buffer or a length counter.
trait Sink {
    fn bytes(&mut self, bytes: &[u8]);

    /// Writes a string or binary field with its two-byte length prefix (MQTT 5.0 §1.5.4, §1.5.6).
    fn field(&mut self, bytes: &[u8]) {
        let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX); // the counting pass rejects longer fields
        self.u16(length);
        self.bytes(bytes);
    }

    fn u8(&mut self, value: u8) {
        self.bytes(&[value]);
    }

    fn u16(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    fn u32(&mut self, value: u32) {
        self.bytes(&value.to_be_bytes());
    }

    /// Writes a variable byte integer (MQTT 5.0 §1.5.5).
    fn variable(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.u8((value & 0x7F) as u8 | 0x80);
            value >>= 7;
        }
        self.u8(value as u8);
    }
}

impl Sink for BytesMut {
    fn bytes(&mut self, bytes: &[u8]) {
        self.put_slice(bytes);
    }
}

#[derive(Default)]
struct Count {
    bytes: usize,
    longest: usize,
}

impl Sink for Count {
    fn bytes(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
    }

    fn field(&mut self, bytes: &[u8]) {
        self.bytes += 2 + bytes.len();
        self.longest = self.longest.max(bytes.len());
    }
}
