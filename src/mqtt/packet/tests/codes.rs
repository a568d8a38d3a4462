//! Compares our packet types, property identifiers and reason codes with those of the mqtt-protocol-core crate.

use mqtt_protocol_core::mqtt::packet::{self as theirs, FixedHeader};
use mqtt_protocol_core::mqtt::result_code::{
    AuthReasonCode, DisconnectReasonCode, PubackReasonCode, PubcompReasonCode, PubrecReasonCode, PubrelReasonCode,
};

use crate::packet::codes::{AUTH_REASONS, DISCONNECT_REASONS, PUBACK_REASONS, PUBREL_REASONS, PacketKind, PropertyId};

#[test]
fn mqtt_packet_type_bytes_match_a_third_party_codec() {
    for (kind, header) in [
        (PacketKind::Connect, FixedHeader::Connect),
        (PacketKind::Connack, FixedHeader::Connack),
        (PacketKind::Publish, FixedHeader::Publish),
        (PacketKind::Puback, FixedHeader::Puback),
        (PacketKind::Pubrec, FixedHeader::Pubrec),
        (PacketKind::Pubrel, FixedHeader::Pubrel),
        (PacketKind::Pubcomp, FixedHeader::Pubcomp),
        (PacketKind::Subscribe, FixedHeader::Subscribe),
        (PacketKind::Suback, FixedHeader::Suback),
        (PacketKind::Unsubscribe, FixedHeader::Unsubscribe),
        (PacketKind::Unsuback, FixedHeader::Unsuback),
        (PacketKind::Pingreq, FixedHeader::Pingreq),
        (PacketKind::Pingresp, FixedHeader::Pingresp),
        (PacketKind::Disconnect, FixedHeader::Disconnect),
        (PacketKind::Auth, FixedHeader::Auth),
    ] {
        let byte = header as u8;
        assert_eq!(kind.first_byte(), byte, "{kind:?}");
        assert_eq!(PacketKind::of(byte >> 4), kind);
    }
}

#[test]
fn mqtt_property_identifiers_match_a_third_party_codec() {
    for number in 0..=u8::MAX {
        // The crate prints its identifiers in snake case.
        let expected = theirs::PropertyId::try_from(number).ok().map(|id| (id.as_u8(), id.as_str().replace('_', "")));
        let ours = PropertyId::of(number).map(|id| (id as u8, format!("{id:?}").to_lowercase()));
        assert_eq!(ours, expected);
    }
}

#[test]
fn mqtt_reason_codes_match_a_third_party_codec() {
    fn codes<Code: TryFrom<u8>>() -> Vec<u8> {
        (0..=u8::MAX).filter(|code| Code::try_from(*code).is_ok()).collect()
    }
    assert_eq!(PUBACK_REASONS, codes::<PubackReasonCode>());
    assert_eq!(PUBACK_REASONS, codes::<PubrecReasonCode>());
    assert_eq!(PUBREL_REASONS, codes::<PubrelReasonCode>());
    assert_eq!(PUBREL_REASONS, codes::<PubcompReasonCode>());
    assert_eq!(DISCONNECT_REASONS, codes::<DisconnectReasonCode>());
    assert_eq!(AUTH_REASONS, codes::<AuthReasonCode>());
}
