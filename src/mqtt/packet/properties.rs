//! Reads the property block of an MQTT 5.0 packet (§2.2.2), rejecting duplicate and misplaced properties. `[pure]`

use super::codes::PropertyId;
use super::error::{ProtocolViolation, forbidden, malformed, violation};
use super::reader::PacketReader;
use super::{Properties, ReasonCode};
use bytes::Bytes;

/// Maximum number of user properties per packet, far above what any known client sends.
///
/// The packet size limit is not enough, because a 5-byte property takes 48 bytes in memory.
pub const USER_PROPERTIES_MAX: usize = 1_000;

/// The error for a property in the wrong packet type, which counts as malformed rather than as a protocol error (MQTT
/// 5.0 §2.2.2.2).
pub(super) const DOES_NOT_BELONG: ProtocolViolation =
    malformed("a property that does not belong to this packet (MQTT 5.0 §2.2.2.2)");

/// A cursor over a packet's properties. Call [`PropertyBlock::next`] for an identifier, then read its value.
#[derive(Debug)]
pub(super) struct PropertyBlock<'a> {
    reader: PacketReader<'a>,
    seen: u64,
    user: usize,
}

impl<'a> PropertyBlock<'a> {
    /// Consumes the length-prefixed property block from `packet`.
    #[inline]
    pub(super) fn from(packet: &mut PacketReader<'a>) -> Result<Self, ProtocolViolation> {
        let length = packet.variable()?;
        let bytes = packet.take(usize::try_from(length).unwrap_or(usize::MAX))?;
        Ok(Self { reader: PacketReader::new(bytes), seen: 0, user: 0 })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reader.is_empty()
    }

    /// Reads the next property identifier. It is formally a variable byte integer, but all defined identifiers fit in
    /// one byte.
    pub(super) fn next(&mut self) -> Result<Option<PropertyId>, ProtocolViolation> {
        if self.reader.is_empty() {
            return Ok(None);
        }
        let id =
            PropertyId::of(self.reader.u8()?).ok_or(malformed("unknown property identifier (MQTT 5.0 §2.2.2.2)"))?;
        let bit = 1 << id as u8;
        if id == PropertyId::UserProperty {
            self.user += 1;
            if self.user > USER_PROPERTIES_MAX {
                return Err(violation(ReasonCode::QUOTA_EXCEEDED, "more than 1,000 user properties; send fewer"));
            }
        } else if self.seen & bit != 0 {
            return Err(forbidden("duplicate property (MQTT 5.0 §2.2.2.2, §3.1.2.11 and others)"));
        }
        self.seen |= bit;
        Ok(Some(id))
    }

    pub(super) fn reader(&mut self) -> &mut PacketReader<'a> {
        &mut self.reader
    }

    pub(super) fn user_property(&mut self) -> Result<(String, String), ProtocolViolation> {
        Ok((self.reader.string()?.to_owned(), self.reader.string()?.to_owned()))
    }

    /// Validates a user property and discards it.
    pub(super) fn skip_user_property(&mut self) -> Result<(), ProtocolViolation> {
        self.reader.string()?;
        self.reader.string()?;
        Ok(())
    }

    /// Reads the value of a property that both PUBLISH and wills may have (MQTT 5.0 §3.1.3.2, §3.3.2.3).
    pub(super) fn message_property(&mut self, id: PropertyId, to: &mut Properties) -> Result<(), ProtocolViolation> {
        match id {
            PropertyId::PayloadFormatIndicator => to.payload_is_utf8 = Some(self.reader.flag()?),
            PropertyId::MessageExpiryInterval => to.message_expiry_s = Some(self.reader.u32()?),
            PropertyId::ContentType => to.content_type = Some(self.reader.string()?.to_owned()),
            PropertyId::ResponseTopic => to.response_topic = Some(response_topic(&mut self.reader)?.into()),
            PropertyId::CorrelationData => to.correlation_data = Some(Bytes::copy_from_slice(self.reader.binary()?)),
            PropertyId::UserProperty => to.user.push(self.user_property()?),
            _ => return Err(DOES_NOT_BELONG),
        }
        Ok(())
    }
}

fn response_topic<'a>(reader: &mut PacketReader<'a>) -> Result<&'a str, ProtocolViolation> {
    let topic = reader.topic_name()?;
    if topic.is_empty() { Err(malformed("an empty response topic (MQTT 5.0 §3.3.2.3.5, §4.7.3)")) } else { Ok(topic) }
}

/// Reads the properties of PUBACK, PUBREC, PUBREL or PUBCOMP (MQTT 5.0 §3.4.2.2). Returns the reason string and
/// discards user properties.
pub(super) fn reason_string<'a>(packet: &mut PacketReader<'a>) -> Result<Option<&'a str>, ProtocolViolation> {
    let mut block = PropertyBlock::from(packet)?;
    let mut found = None;
    while let Some(id) = block.next()? {
        match id {
            PropertyId::ReasonString => found = Some(block.reader.string()?),
            PropertyId::UserProperty => block.skip_user_property()?,
            _ => return Err(DOES_NOT_BELONG),
        }
    }
    Ok(found)
}
