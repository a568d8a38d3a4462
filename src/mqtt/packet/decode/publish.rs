//! Decodes PUBLISH packets (MQTT 5.0 §3.3, 3.1.1 §3.3). `[pure]`
//!
//! The payload is copied out of the read buffer, because a slice would keep the whole buffer alive. A retained message
//! of 20 bytes would then hold 64 KiB that no limit counts, and the buffer could not be reused. The copy costs an extra
//! 6 ns at 256 bytes and 0.7 µs at 64 KiB (`cargo bench --bench mqtt_packet`), far less than the disk write that
//! follows.

use std::num::NonZeroU16;
use std::sync::Arc;

use bytes::Bytes;

use super::super::codes::PropertyId;
use super::super::error::{ProtocolViolation, forbidden, malformed, violation};
use super::super::properties::PropertyBlock;
use super::super::reader::PacketReader;
use super::super::{Properties, Publish, QoS, ReasonCode, Version};

const DUP: u8 = 0x08;
const RETAIN: u8 = 0x01;

/// Maximum length of a [`LastTopic`]. An idle connection keeps it, outside of any memory budget.
const LAST_TOPIC_BYTES_MAX: usize = 128;

/// A client's latest topic. Most devices repeat theirs, which then needs no new check and no new copy.
#[derive(Clone, Debug, Default)]
pub(super) struct LastTopic(Arc<str>);

impl LastTopic {
    fn read_next(&mut self, packet: &mut PacketReader<'_>) -> Result<Arc<str>, ProtocolViolation> {
        let mut at_topic = *packet;
        if packet.binary()? == self.0.as_bytes() {
            return Ok(self.0.clone());
        }
        let topic: Arc<str> = at_topic.topic_name()?.into();
        if topic.len() <= LAST_TOPIC_BYTES_MAX {
            self.0 = topic.clone();
        }
        Ok(topic)
    }
}

/// Validates the QoS and DUP flags in the fixed header (MQTT 5.0 §3.3.1).
pub(super) fn check_flags(flags: u8) -> Result<(), ProtocolViolation> {
    match QoS::from_bits((flags >> 1) & 0x03) {
        None => Err(malformed("QoS 3 (MQTT 5.0 §3.3.1.2, 3.1.1 §3.3.1.2)")),
        Some(QoS::AtMostOnce) if flags & DUP != 0 => {
            Err(malformed("DUP with QoS 0 (MQTT 5.0 §3.3.1.1, 3.1.1 §3.3.1.1)"))
        }
        Some(_) => Ok(()),
    }
}

pub(super) fn publish(
    flags: u8,
    packet: &mut PacketReader<'_>,
    version: Version,
    last_topic: &mut LastTopic,
) -> Result<Publish, ProtocolViolation> {
    let qos = QoS::from_bits((flags >> 1) & 0x03).unwrap_or_default(); // `check_flags` has rejected QoS 3
    let topic = last_topic.read_next(packet)?;
    let packet_id = if qos == QoS::AtMostOnce { None } else { Some(packet.packet_id()?) };
    let properties = if version == Version::V5 { properties(packet)? } else { None };
    if topic.is_empty() && properties.as_ref().is_none_or(|p| p.topic_alias.is_none()) {
        return Err(forbidden("no topic name, and no alias for one (MQTT 5.0 §3.3.2.1, 3.1.1 §4.7.3)"));
    }
    Ok(Publish {
        dup: flags & DUP != 0,
        qos,
        retain: flags & RETAIN != 0,
        topic,
        packet_id,
        properties,
        payload: Bytes::copy_from_slice(packet.rest()),
    })
}

const ALIAS_0: ProtocolViolation = violation(ReasonCode::TOPIC_ALIAS_INVALID, "topic alias 0 (MQTT 5.0 §3.3.2.3.4)");

/// Reads the PUBLISH properties, returning `None` if there are none (MQTT 5.0 §3.3.2.3).
fn properties(packet: &mut PacketReader<'_>) -> Result<Option<Box<Properties>>, ProtocolViolation> {
    let mut block = PropertyBlock::from(packet)?;
    if block.is_empty() {
        return Ok(None);
    }
    let mut properties = Box::<Properties>::default();
    while let Some(id) = block.next()? {
        match id {
            PropertyId::TopicAlias => {
                let alias = NonZeroU16::new(block.reader().u16()?);
                properties.topic_alias = Some(alias.ok_or(ALIAS_0)?);
            }
            PropertyId::SubscriptionIdentifier => {
                return Err(forbidden("a subscription identifier from a client (MQTT 5.0 §3.3.4)"));
            }
            _ => block.message_property(id, &mut properties)?,
        }
    }
    Ok(Some(properties))
}
