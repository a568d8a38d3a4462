//! Decodes a client's bytes into packets, and rejects everything that the MQTT standards forbid. `[pure]`
//!
//! The parser is our own, although the mqtt-protocol-core crate has one. Its version 0.7.9 accepts 49 of the 125
//! forbidden packets in `tests/cross_check.rs`. It also rejects some packets that 5.0 allows (a password without a user
//! name), which no wrapper can undo, and it cannot tell reason 0x81 from 0x82 for properties.
//!
//! Using it would mean checking nearly everything on the raw bytes first and converting afterward. With only the checks
//! for a plain PUBLISH, that takes 1.6 times (3.1.1) and 1.8 times (5.0) as long as this decoder, although its `parse`
//! alone is faster (`cargo bench --bench mqtt_packet`). The tests use it as a cross-check: it must accept whatever this
//! decoder accepts.

mod connect;
mod oversized;
mod publish;
mod subscribe;

use std::borrow::Cow;

use bytes::{Buf, BytesMut};

use super::codes::{AUTH_REASONS, DISCONNECT_REASONS, PUBACK_REASONS, PUBREL_REASONS, PacketKind, PropertyId};
use super::error::{ErrorReply, PacketError, ProtocolViolation, forbidden, malformed, violation};
use super::properties::{self, DOES_NOT_BELONG, PropertyBlock};
use super::reader::{LENGTH_TOO_LONG, OVERLONG, PacketReader};
use super::{Ack, Disconnect, Packet, ReasonCode, Version};
use publish::LastTopic;

pub use oversized::Oversized;
pub use subscribe::FILTERS_MAX;

/// A stateful packet decoder for one client connection.
#[derive(Clone, Debug)]
pub struct Decoder {
    version: Option<Version>,
    is_v31: bool,
    max_packet: u32,
    /// The oversized PUBLISH whose payload [`Decoder::next_or_discard`] is currently discarding.
    oversized: Option<Oversized>,
    last_topic: LastTopic,
}

/// The fixed header of a packet, two to five bytes long (MQTT 5.0 §2.1).
#[derive(Clone, Copy)]
struct Header {
    kind: PacketKind,
    flags: u8,
    length: usize,
    body: usize,
    /// Whether the remaining length is encoded in more bytes than necessary.
    overlong: bool,
}

impl Decoder {
    /// Creates a decoder that accepts packets of up to `max_packet` bytes, including the fixed header (MQTT 5.0
    /// §3.2.2.3.6).
    pub fn new(max_packet: u32) -> Self {
        Self { version: None, is_v31: false, max_packet, oversized: None, last_topic: LastTopic::default() }
    }

    pub fn set_max_packet(&mut self, max_packet: u32) {
        self.max_packet = max_packet;
    }

    /// Returns the protocol version from CONNECT, or `None` before CONNECT is decoded.
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Returns `true` if the client speaks MQTT 3.1. [`Decoder::version`] reports it as 3.1.1, which has the same
    /// packets.
    pub fn is_v31(&self) -> bool {
        self.is_v31
    }

    /// Removes the next packet from `buffer`, or returns `None` if more bytes are needed.
    ///
    /// An error consumes nothing and repeats on every call, so the connection must be closed. Oversized packets and
    /// packets that clients may not send are rejected from their first bytes, so the buffer never needs more than
    /// `max_packet` bytes.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Packet>, PacketError> {
        let Some(header) = self.header(buffer)? else { return Ok(None) };
        let Some(body) = buffer.get(header.length..header.length + header.body) else { return Ok(None) };
        let packet = self.packet(header, &mut PacketReader::new(body))?;
        buffer.advance(header.length + header.body);
        Ok(Some(packet))
    }

    /// Like [`Decoder::next`], but discards the payload of an oversized PUBLISH and returns it as
    /// [`Packet::Oversized`].
    ///
    /// Until the whole packet has arrived, the buffer holds only its topic and properties, at most 128 KiB.
    pub fn next_or_discard(&mut self, buffer: &mut BytesMut) -> Result<Option<Packet>, PacketError> {
        if self.oversized.is_none() {
            match (self.next(buffer), self.version) {
                (Err(error), Some(version)) if error.reason == ReasonCode::PACKET_TOO_LARGE => {
                    self.oversized = Some(Oversized::at_front(buffer, version).ok_or(error)?);
                }
                (next, _) => return next,
            }
        }
        let message = Oversized::take(&mut self.oversized, buffer)?;
        Ok(message.map(|(message, bytes)| Packet::Oversized(Box::new(message), bytes)))
    }

    /// Returns the total size of the packet at the start of `buffer`, or `None` if its fixed header is incomplete.
    pub fn packet_bytes(buffer: &[u8]) -> Option<usize> {
        remaining_length(buffer.get(1..)?).map(|(body, bytes)| 1 + bytes + body)
    }

    /// Returns how many bytes of the current oversized packet have been discarded.
    pub fn discarded(&self) -> usize {
        self.oversized.as_ref().map_or(0, Oversized::discarded)
    }

    fn header(&self, bytes: &[u8]) -> Result<Option<Header>, PacketError> {
        let Some((&first, lengths)) = bytes.split_first() else { return Ok(None) };
        let kind = PacketKind::of(first >> 4);
        let flags = first & 0x0F;
        self.admit(kind, flags).map_err(|fault| self.reject(kind, fault))?;
        match remaining_length(lengths) {
            Some((body, bytes)) => {
                let overlong = bytes > 1 && lengths[bytes - 1] == 0;
                self.check_size(Header { kind, flags, length: 1 + bytes, body, overlong }).map(Some)
            }
            None if lengths.len() < 4 => Ok(None),
            None => Err(self.reject(kind, LENGTH_TOO_LONG)),
        }
    }

    fn check_size(&self, header: Header) -> Result<Header, PacketError> {
        let size = header.length + header.body;
        if u32::try_from(size).is_ok_and(|size| size <= self.max_packet) {
            return Ok(header);
        }
        let what = format!("the packet has {size} bytes, the limit is {} (MQTT 5.0 §3.2.2.3.6)", self.max_packet);
        Err(PacketError { what: what.into(), ..self.reject(header.kind, violation(ReasonCode::PACKET_TOO_LARGE, "")) })
    }

    /// Checks that the packet type and flags are allowed in the connection's current state (MQTT 5.0 §2.1.2, §2.1.3).
    fn admit(&self, kind: PacketKind, flags: u8) -> Result<(), ProtocolViolation> {
        const FLAGS: ProtocolViolation = malformed("wrong flags in the fixed header (MQTT 5.0 §2.1.3, 3.1.1 §2.2.2)");
        let expected_flags = match kind {
            PacketKind::Publish => return self.connected().and_then(|()| publish::check_flags(flags)),
            PacketKind::Reserved => return Err(malformed("packet type 0 (MQTT 5.0 §2.1.2, 3.1.1 §2.2.1)")),
            PacketKind::Auth if self.version == Some(Version::V311) => {
                return Err(malformed("packet type 15 (3.1.1 §2.2.1)"));
            }
            PacketKind::Connack | PacketKind::Suback | PacketKind::Unsuback | PacketKind::Pingresp => {
                return Err(forbidden("only a server may send this packet (MQTT 5.0 §2.1.2, 3.1.1 §2.2.1)"));
            }
            PacketKind::Pubrel | PacketKind::Subscribe | PacketKind::Unsubscribe => 0x02,
            _ => 0,
        };
        match (kind, self.version) {
            (PacketKind::Connect, None) => {}
            (PacketKind::Connect, Some(_)) => return Err(forbidden("a second CONNECT (MQTT 5.0 §3.1, 3.1.1 §3.1)")),
            _ => self.connected()?,
        }
        // MQTT 3.1 sets DUP on a repeated PUBREL, SUBSCRIBE or UNSUBSCRIBE, and ignores unused flags (§2.1).
        if flags == expected_flags || self.is_v31 { Ok(()) } else { Err(FLAGS) }
    }

    fn connected(&self) -> Result<(), ProtocolViolation> {
        match self.version {
            Some(_) => Ok(()),
            None => Err(forbidden("the first packet must be CONNECT (MQTT 5.0 §3.1, 3.1.1 §3.1)")),
        }
    }

    fn packet(&mut self, header: Header, body: &mut PacketReader<'_>) -> Result<Packet, PacketError> {
        let Some(version) = self.version else {
            let connect = connect::connect(body).and_then(|(connect, is_v31)| {
                let overlong = header.overlong && connect.version == Version::V5;
                if overlong { Err((OVERLONG, Some(Version::V5))) } else { Ok((connect, is_v31)) }
            });
            let (connect, is_v31) = connect.map_err(|(fault, version)| reject_connect(fault, version))?;
            self.version = Some(connect.version);
            self.is_v31 = is_v31;
            return Ok(Packet::Connect(Box::new(connect)));
        };
        if header.overlong && version == Version::V5 {
            return Err(self.reject(header.kind, OVERLONG));
        }
        let packet = match header.kind {
            PacketKind::Publish => publish::publish(header.flags, body, version, &mut self.last_topic)
                .map(|p| Packet::Publish(Box::new(p))),
            PacketKind::Puback => ack(body, version, PUBACK_REASONS).map(Packet::Puback),
            PacketKind::Pubrec => ack(body, version, PUBACK_REASONS).map(Packet::Pubrec),
            PacketKind::Pubrel => ack(body, version, PUBREL_REASONS).map(Packet::Pubrel),
            PacketKind::Pubcomp => ack(body, version, PUBREL_REASONS).map(Packet::Pubcomp),
            PacketKind::Subscribe => subscribe::subscribe(body, version).map(|s| Packet::Subscribe(Box::new(s))),
            PacketKind::Unsubscribe => subscribe::unsubscribe(body, version).map(|u| Packet::Unsubscribe(Box::new(u))),
            PacketKind::Pingreq => body.end().map(|()| Packet::Pingreq),
            PacketKind::Disconnect => disconnect(body, version).map(|d| Packet::Disconnect(Box::new(d))),
            PacketKind::Auth => auth(body).map(Packet::Auth),
            // Unreachable: `admit` has already rejected these types.
            PacketKind::Reserved
            | PacketKind::Connect
            | PacketKind::Connack
            | PacketKind::Suback
            | PacketKind::Unsuback
            | PacketKind::Pingresp => Err(forbidden("not a client's packet (MQTT 5.0 §2.1.2)")),
        };
        packet.map_err(|fault| self.reject(header.kind, fault))
    }

    fn reject(&self, kind: PacketKind, fault: ProtocolViolation) -> PacketError {
        reject(self.version, kind, fault)
    }
}

/// Returns the remaining length (MQTT 5.0 §2.1.4) and the number of bytes that encode it, or `None` if it is
/// incomplete.
#[inline]
fn remaining_length(lengths: &[u8]) -> Option<(usize, usize)> {
    let mut value = 0;
    for (i, &byte) in lengths.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7F) << (7 * i);
        if byte & 0x80 == 0 {
            return Some((value, i + 1));
        }
    }
    None
}

fn reject(version: Option<Version>, kind: PacketKind, fault: ProtocolViolation) -> PacketError {
    let reply = if version == Some(Version::V5) { ErrorReply::Disconnect } else { ErrorReply::NoReply };
    PacketError { packet: kind.name(), reason: fault.reason, what: Cow::Borrowed(fault.what), reply }
}

/// Builds the error for an invalid CONNECT. MQTT 3.1.1 sends a CONNACK only if a return code fits, and otherwise just
/// closes (MQTT-3.1.4-1).
fn reject_connect(fault: ProtocolViolation, version: Option<Version>) -> PacketError {
    let reply = match (version, fault.reason) {
        (Some(Version::V5), _) => ErrorReply::Connack(Version::V5),
        (Some(Version::V311), ReasonCode::UNSUPPORTED_PROTOCOL_VERSION | ReasonCode::CLIENT_ID_NOT_VALID) => {
            ErrorReply::Connack(Version::V311)
        }
        _ => ErrorReply::NoReply,
    };
    PacketError { packet: PacketKind::Connect.name(), reason: fault.reason, what: Cow::Borrowed(fault.what), reply }
}

const REASON: ProtocolViolation = forbidden("the reason code is not valid for this packet type (MQTT 5.0 §2.4)");

/// Decodes PUBACK, PUBREC, PUBREL or PUBCOMP (MQTT 5.0 §3.4 to §3.7). The reason code and properties are optional.
fn ack(body: &mut PacketReader<'_>, version: Version, allowed: &[u8]) -> Result<Ack, ProtocolViolation> {
    let mut ack = Ack { packet_id: body.packet_id()?, reason: ReasonCode::SUCCESS, reason_string: None };
    if version == Version::V5 && !body.is_empty() {
        ack.reason = reason(body, allowed)?;
        if !body.is_empty() {
            ack.reason_string = properties::reason_string(body)?.map(str::to_owned);
        }
    }
    body.end()?;
    Ok(ack)
}

fn reason(body: &mut PacketReader<'_>, allowed: &[u8]) -> Result<ReasonCode, ProtocolViolation> {
    let code = body.u8()?;
    if allowed.contains(&code) { Ok(ReasonCode(code)) } else { Err(REASON) }
}

/// Decodes a DISCONNECT packet (MQTT 5.0 §3.14, 3.1.1 §3.14).
fn disconnect(body: &mut PacketReader<'_>, version: Version) -> Result<Disconnect, ProtocolViolation> {
    let mut disconnect = Disconnect { reason: ReasonCode::SUCCESS, session_expiry_s: None, reason_string: None };
    if version == Version::V5 && !body.is_empty() {
        disconnect.reason = reason(body, DISCONNECT_REASONS)?;
        if !is_client_reason(disconnect.reason) {
            return Err(forbidden("a reason code that only a server sends (MQTT 5.0 §3.14.2.1)"));
        }
        if !body.is_empty() {
            let mut block = PropertyBlock::from(body)?;
            while let Some(id) = block.next()? {
                match id {
                    PropertyId::SessionExpiryInterval => disconnect.session_expiry_s = Some(block.reader().u32()?),
                    PropertyId::ReasonString => disconnect.reason_string = Some(block.reader().string()?.to_owned()),
                    PropertyId::UserProperty => block.skip_user_property()?,
                    _ => return Err(DOES_NOT_BELONG),
                }
            }
        }
    }
    body.end()?;
    Ok(disconnect)
}

/// Returns `true` if a client may use this DISCONNECT reason code (MQTT 5.0 §3.14.2.1, table 3-10).
fn is_client_reason(reason: ReasonCode) -> bool {
    matches!(reason.0, 0x00 | 0x04 | 0x80..=0x83 | 0x90 | 0x93..=0x99)
}

/// Decodes an AUTH packet (MQTT 5.0 §3.15). A client must name a method, and must not send the success code.
fn auth(body: &mut PacketReader<'_>) -> Result<ReasonCode, ProtocolViolation> {
    const NO_METHOD: ProtocolViolation = forbidden("AUTH without an authentication method (MQTT 5.0 §3.15.2.2.2)");
    let reason = if body.is_empty() { ReasonCode::SUCCESS } else { reason(body, AUTH_REASONS)? };
    if reason == ReasonCode::SUCCESS {
        return Err(forbidden("AUTH with success, which only a server sends (MQTT 5.0 §3.15.2.1)"));
    }
    if body.is_empty() {
        return Err(NO_METHOD);
    }
    let mut block = PropertyBlock::from(body)?;
    let mut method = false;
    while let Some(id) = block.next()? {
        match id {
            PropertyId::AuthenticationMethod => {
                block.reader().string()?;
                method = true;
            }
            PropertyId::AuthenticationData => {
                block.reader().binary()?;
            }
            PropertyId::ReasonString => {
                block.reader().string()?;
            }
            PropertyId::UserProperty => block.skip_user_property()?,
            _ => return Err(DOES_NOT_BELONG),
        }
    }
    body.end()?;
    if method { Ok(reason) } else { Err(NO_METHOD) }
}
