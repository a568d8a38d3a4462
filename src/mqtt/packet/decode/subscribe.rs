//! Decodes SUBSCRIBE and UNSUBSCRIBE packets (§3.8 and §3.10 in both MQTT 5.0 and 3.1.1). `[pure]`

use super::super::codes::PropertyId;
use super::super::error::{ProtocolViolation, forbidden, malformed, violation};
use super::super::properties::{DOES_NOT_BELONG, PropertyBlock};
use super::super::reader::PacketReader;
use super::super::{FilterOptions, QoS, ReasonCode, RetainHandling, Subscribe, Unsubscribe, Version};

/// Maximum number of topic filters per packet. It limits memory use: a 4-byte filter takes about 50 bytes once decoded.
///
/// Clients can send more filters in further packets.
pub const FILTERS_MAX: usize = 10_000;

const TOO_MANY: ProtocolViolation =
    violation(ReasonCode::QUOTA_EXCEEDED, "more than 10,000 filters; send them in several packets");
const EMPTY: ProtocolViolation = forbidden("no topic filter (MQTT 5.0 §3.8.3, §3.10.3, 3.1.1 the same)");

pub(super) fn subscribe(packet: &mut PacketReader<'_>, version: Version) -> Result<Subscribe, ProtocolViolation> {
    let packet_id = packet.packet_id()?;
    let mut subscription_id = None;
    if version == Version::V5 {
        let mut block = PropertyBlock::from(packet)?;
        while let Some(id) = block.next()? {
            match id {
                PropertyId::SubscriptionIdentifier => match block.reader().variable()? {
                    0 => return Err(forbidden("subscription identifier 0 (MQTT 5.0 §3.8.2.1.2)")),
                    number => subscription_id = Some(number),
                },
                PropertyId::UserProperty => block.skip_user_property()?,
                _ => return Err(DOES_NOT_BELONG),
            }
        }
    }
    let mut filters = Vec::new();
    while !packet.is_empty() {
        if filters.len() == FILTERS_MAX {
            return Err(TOO_MANY);
        }
        let filter = packet.filter()?;
        filters.push(options(filter, packet.u8()?, version)?);
    }
    if filters.is_empty() { Err(EMPTY) } else { Ok(Subscribe { packet_id, subscription_id, filters }) }
}

/// Decodes the subscription options byte (MQTT 5.0 §3.8.3.1). In 3.1.1 it holds only the QoS (§3.8.3).
fn options(filter: &str, bits: u8, version: Version) -> Result<FilterOptions, ProtocolViolation> {
    let reserved = if version == Version::V5 { 0xC0 } else { 0xFC };
    if bits & reserved != 0 {
        return Err(malformed("reserved bits in subscription options (MQTT 5.0 §3.8.3.1, 3.1.1 §3.8.3)"));
    }
    let qos = QoS::from_bits(bits & 0x03);
    let retain_handling =
        RetainHandling::from_bits(bits >> 4).ok_or(forbidden("retain handling 3 (MQTT 5.0 §3.8.3.1)"))?;
    let no_local = bits & 0x04 != 0;
    if no_local && filter.starts_with("$share/") {
        return Err(forbidden("no local on a shared subscription (MQTT 5.0 §3.8.3.1)"));
    }
    Ok(FilterOptions {
        filter: filter.to_owned(),
        qos: qos.ok_or(forbidden("subscription with QoS 3 (MQTT 5.0 §3.8.3.1, 3.1.1 §3.8.3)"))?,
        no_local,
        retain_as_published: bits & 0x08 != 0,
        retain_handling,
    })
}

pub(super) fn unsubscribe(packet: &mut PacketReader<'_>, version: Version) -> Result<Unsubscribe, ProtocolViolation> {
    let packet_id = packet.packet_id()?;
    if version == Version::V5 {
        let mut block = PropertyBlock::from(packet)?;
        while let Some(id) = block.next()? {
            match id {
                PropertyId::UserProperty => block.skip_user_property()?,
                _ => return Err(DOES_NOT_BELONG),
            }
        }
    }
    let mut filters = Vec::new();
    while !packet.is_empty() {
        if filters.len() == FILTERS_MAX {
            return Err(TOO_MANY);
        }
        filters.push(packet.filter()?.to_owned());
    }
    if filters.is_empty() { Err(EMPTY) } else { Ok(Unsubscribe { packet_id, filters }) }
}
