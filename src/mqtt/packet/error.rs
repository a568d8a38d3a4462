//! Errors for invalid packets, and the reply that the client gets before it is disconnected. `[pure]`

use std::borrow::Cow;

use super::{Connack, Disconnect, Packet, ReasonCode, Version};

/// A violated protocol rule, with a description that cites the section of the standard.
///
/// MQTT 5.0 §1.2 distinguishes malformed packets, which cannot be parsed, from protocol errors, which parse but are not
/// allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProtocolViolation {
    pub(super) reason: ReasonCode,
    pub(super) what: &'static str,
}

pub(super) const fn malformed(what: &'static str) -> ProtocolViolation {
    ProtocolViolation { reason: ReasonCode::MALFORMED_PACKET, what }
}

pub(super) const fn forbidden(what: &'static str) -> ProtocolViolation {
    ProtocolViolation { reason: ReasonCode::PROTOCOL_ERROR, what }
}

pub(super) const fn violation(reason: ReasonCode, what: &'static str) -> ProtocolViolation {
    ProtocolViolation { reason, what }
}

/// The packet to send to a client before closing its connection because of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorReply {
    /// Send nothing, because MQTT 3.1.1 has no suitable reply or the peer may not be an MQTT client (3.1.1 §4.8,
    /// MQTT-3.1.4-1).
    NoReply,
    /// Send a CONNACK in this protocol version.
    Connack(Version),
    /// Send a DISCONNECT, which only MQTT 5.0 servers may do (MQTT 5.0 §4.13).
    Disconnect,
}

/// An error for a packet that violates the standard. The caller must send [`PacketError::reply_packet`] and close the
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{packet} rejected with reason code {:#04x}: {what}", .reason.0)]
pub struct PacketError {
    /// The packet type's name in the standard, such as "PUBLISH".
    pub packet: &'static str,
    pub reason: ReasonCode,
    /// The violated rule, with its section in the standard.
    pub what: Cow<'static, str>,
    pub reply: ErrorReply,
}

impl PacketError {
    /// Returns the packet to send before closing, and its protocol version. CONNACK and DISCONNECT may always carry a
    /// reason string (MQTT 5.0 §3.1.2.11.7).
    pub fn reply_packet(&self) -> Option<(Packet, Version)> {
        let reason_string = Some(self.what.clone().into_owned());
        match self.reply {
            ErrorReply::NoReply => None,
            ErrorReply::Connack(version) => Some((
                Packet::Connack(Box::new(Connack { reason_string, ..Connack::with_reason(self.reason) })),
                version,
            )),
            ErrorReply::Disconnect => {
                let disconnect = Disconnect { reason: self.reason, session_expiry_s: None, reason_string };
                Some((Packet::Disconnect(Box::new(disconnect)), Version::V5))
            }
        }
    }
}

impl Connack {
    pub fn with_reason(reason: ReasonCode) -> Self {
        Self { reason, ..Self::default() }
    }
}
