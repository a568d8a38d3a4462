//! Reads and validates the MQTT data types (5.0 §1.5) in a packet. `[pure]`
//!
//! Nothing is allocated until the bytes that fill it have arrived.

use super::PacketId;
use super::error::{ProtocolViolation, forbidden, malformed, violation};
use super::{QoS, ReasonCode, RetainHandling};

#[derive(Clone, Copy, Debug)]
pub(super) struct PacketReader<'a> {
    rest: &'a [u8],
}

impl<'a> PacketReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(super) fn end(&self) -> Result<(), ProtocolViolation> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(malformed("trailing bytes after the last field (MQTT 5.0 §2.1.4)"))
        }
    }

    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], ProtocolViolation> {
        const TRUNCATED: ProtocolViolation =
            malformed("a field extends beyond the end of its packet or property block (MQTT 5.0 §2.1.4, §2.2.2.1)");
        let (taken, rest) = self.rest.split_at_checked(count).ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], ProtocolViolation> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N)?);
        Ok(array)
    }

    #[inline]
    pub(super) fn u8(&mut self) -> Result<u8, ProtocolViolation> {
        Ok(self.array::<1>()?[0])
    }

    #[inline]
    pub(super) fn u16(&mut self) -> Result<u16, ProtocolViolation> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, ProtocolViolation> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    /// Reads a boolean byte, which must be 0 or 1.
    pub(super) fn flag(&mut self) -> Result<bool, ProtocolViolation> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(forbidden("a boolean property is neither 0 nor 1 (MQTT 5.0 §3.1.2.11, §3.3.2.3.2)")),
        }
    }

    #[inline]
    pub(super) fn packet_id(&mut self) -> Result<PacketId, ProtocolViolation> {
        PacketId::new(self.u16()?).ok_or(forbidden("packet identifier 0 (MQTT 5.0 §2.2.1, 3.1.1 §2.3.1)"))
    }

    /// Reads a variable byte integer (MQTT 5.0 §1.5.5), which must use the shortest encoding.
    #[inline]
    pub(super) fn variable(&mut self) -> Result<u32, ProtocolViolation> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.u8()?;
            value |= u32::from(byte & 0x7F) << shift;
            if byte & 0x80 == 0 {
                return if byte == 0 && shift > 0 { Err(OVERLONG) } else { Ok(value) };
            }
        }
        Err(LENGTH_TOO_LONG)
    }

    /// Reads length-prefixed binary data (MQTT 5.0 §1.5.6).
    #[inline]
    pub(super) fn binary(&mut self) -> Result<&'a [u8], ProtocolViolation> {
        let length = self.u16()?;
        self.take(length.into())
    }

    /// Reads a UTF-8 string, which must not contain surrogates or U+0000 (MQTT 5.0 §1.5.4).
    #[inline]
    pub(super) fn string(&mut self) -> Result<&'a str, ProtocolViolation> {
        let text = std::str::from_utf8(self.binary()?)
            .map_err(|_| malformed("a string is not UTF-8 (MQTT 5.0 §1.5.4, 3.1.1 §1.5.3)"))?;
        if text.as_bytes().contains(&0) {
            return Err(malformed("a string contains U+0000 (MQTT 5.0 §1.5.4, 3.1.1 §1.5.3)"));
        }
        Ok(text)
    }

    /// Reads a topic name, which must not contain wildcards. The caller decides whether it may be empty (MQTT 5.0
    /// §4.7.1, §4.7.3).
    #[inline]
    pub(super) fn topic_name(&mut self) -> Result<&'a str, ProtocolViolation> {
        let name = self.string()?;
        // Without an early exit, the compiler can vectorize this loop.
        if name.bytes().fold(false, |found, b| found | (b == b'+') | (b == b'#')) {
            return Err(violation(
                ReasonCode::TOPIC_NAME_INVALID,
                "a wildcard in a topic name (MQTT 5.0 §3.3.2.1, 3.1.1 §3.3.2.1)",
            ));
        }
        Ok(name)
    }

    /// Reads a non-empty topic filter without checking its syntax.
    pub(super) fn filter(&mut self) -> Result<&'a str, ProtocolViolation> {
        let filter = self.string()?;
        if filter.is_empty() {
            Err(malformed("an empty topic filter (MQTT 5.0 §4.7.3, 3.1.1 §4.7.3)"))
        } else {
            Ok(filter)
        }
    }
}

/// The error for a padded length field. Only MQTT 5.0 forbids padding, so it is accepted from 3.1.1 clients (3.1.1
/// §2.2.3).
pub(super) const OVERLONG: ProtocolViolation =
    malformed("a length is encoded in more bytes than necessary (MQTT 5.0 §1.5.5)");
pub(super) const LENGTH_TOO_LONG: ProtocolViolation =
    malformed("a length is encoded in more than four bytes (MQTT 5.0 §1.5.5, 3.1.1 §2.2.3)");

impl QoS {
    /// Decodes the two-bit wire value, returning `None` for the reserved value 3.
    pub fn from_bits(bits: u8) -> Option<Self> {
        match bits {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }

    pub(crate) fn bits(self) -> u8 {
        self as u8
    }
}

impl RetainHandling {
    /// Decodes the wire value, returning `None` for a value above 2.
    pub(crate) fn from_bits(bits: u8) -> Option<Self> {
        [Self::Send, Self::SendIfNew, Self::DoNotSend].into_iter().find(|handling| *handling as u8 == bits)
    }
}
