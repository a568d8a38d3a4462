//! Consumes a PUBLISH that exceeds the size limit, discarding its payload. `[pure]`
//!
//! MQTT 3.1.1 clients are not told the limit, and some 5.0 libraries ignore it (MQTT.js 5.16 and Paho for Python 2.2,
//! according to their source). If the connection were closed as 5.0 specifies (§3.2.2.3.6), the client would resend the
//! message first on every reconnect, and no later message would ever arrive.

use bytes::{Buf, BytesMut};

use super::super::codes::PacketKind;
use super::super::error::{PacketError, ProtocolViolation, violation};
use super::super::reader::PacketReader;
use super::super::{Publish, QoS, ReasonCode, Version};
use super::{publish, reject, remaining_length};

/// Maximum size in bytes of the headers of an oversized PUBLISH: 64 KiB for the longest topic and 64 KiB for
/// properties.
///
/// They stay buffered until the packet ends, because the reply needs the packet ID and the log needs the topic.
const HEAD_BYTES_MAX: usize = 128 << 10;

/// An oversized PUBLISH that is still being received. The bytes before its payload stay at the front of the buffer.
#[derive(Clone, Debug)]
pub struct Oversized {
    version: Version,
    flags: u8,
    /// Length of the fixed header, in bytes.
    header: usize,
    /// Length of the whole packet, in bytes.
    total: usize,
    /// Offset of the payload, or `None` until everything before it has arrived.
    head: Option<usize>,
    /// Number of payload bytes received and discarded so far.
    discarded: usize,
}

impl Oversized {
    /// Starts tracking the packet at the front of `buffer`. Returns `None` if it is not a PUBLISH or its fixed header
    /// is incomplete.
    pub fn at_front(buffer: &[u8], version: Version) -> Option<Self> {
        let (&first, lengths) =
            buffer.split_first().filter(|(first, _)| PacketKind::of(**first >> 4) == PacketKind::Publish)?;
        let (body, bytes) = remaining_length(lengths)?;
        let header = 1 + bytes;
        Some(Self { version, flags: first & 0x0F, header, total: header + body, head: None, discarded: 0 })
    }

    pub fn discarded(&self) -> usize {
        self.discarded
    }

    /// Discards the payload bytes of an oversized PUBLISH as they arrive. Once the packet is complete, returns it
    /// without its payload, along with its original size.
    ///
    /// The packet is then consumed from `buffer`, and `pending` is cleared.
    pub fn take(pending: &mut Option<Self>, buffer: &mut BytesMut) -> Result<Option<(Publish, usize)>, PacketError> {
        let Some(packet) = pending else { return Ok(None) };
        let Some(message) = packet.discard(buffer).map_err(|fault| packet.reject(fault))? else { return Ok(None) };
        let total = packet.total;
        *pending = None;
        Ok(Some((message, total)))
    }

    fn discard(&mut self, buffer: &mut BytesMut) -> Result<Option<Publish>, ProtocolViolation> {
        if self.head.is_none() {
            self.head = self.find_payload(buffer)?;
        }
        let Some(head) = self.head else { return Ok(None) };
        let left = self.total - head - self.discarded;
        let here = buffer.len() - head;
        if here < left {
            buffer.truncate(head);
            self.discarded += here;
            return Ok(None);
        }
        let mut fields = PacketReader::new(&buffer[self.header..head]);
        let message = publish::publish(self.flags, &mut fields, self.version, &mut publish::LastTopic::default())?;
        buffer.advance(head + left);
        Ok(Some(message))
    }

    /// Returns the offset of the payload, or `None` if more bytes are needed.
    fn find_payload(&self, buffer: &[u8]) -> Result<Option<usize>, ProtocolViolation> {
        const NO_END: ProtocolViolation = violation(
            ReasonCode::PACKET_TOO_LARGE,
            "the message is too large, and its topic and properties are malformed or too long (MQTT 5.0 §3.2.2.3.6)",
        );
        let here = &buffer[..buffer.len().min(self.total)];
        let mut fields = PacketReader::new(&here[self.header..]);
        match self.skip_fields(&mut fields) {
            Ok(()) => Ok(Some(here.len() - fields.rest().len())),
            Err(_) if here.len() < self.total.min(HEAD_BYTES_MAX) => Ok(None),
            Err(_) => Err(NO_END),
        }
    }

    fn skip_fields(&self, fields: &mut PacketReader<'_>) -> Result<(), ProtocolViolation> {
        fields.binary()?; // the topic
        if QoS::from_bits((self.flags >> 1) & 0x03) != Some(QoS::AtMostOnce) {
            fields.u16()?;
        }
        if self.version == Version::V5 {
            let bytes = fields.variable()?;
            fields.take(bytes as usize)?;
        }
        Ok(())
    }

    fn reject(&self, fault: ProtocolViolation) -> PacketError {
        reject(Some(self.version), PacketKind::Publish, fault)
    }
}
