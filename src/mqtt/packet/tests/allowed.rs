//! Tests unusual but valid packets. The decoder must not be stricter than the MQTT specifications.

use std::assert_matches;

use super::Version::{V5, V311};
use super::*;

fn publish(version: Version, bytes: &[u8]) -> Publish {
    match decode(version, bytes) {
        Ok(Packet::Publish(publish)) => *publish,
        other => panic!("{bytes:02x?} gave {other:?}"),
    }
}

fn connect(body: &[u8]) -> Connect {
    match decode(V311, &packet(0x10, body)) {
        Ok(Packet::Connect(connect)) => *connect,
        other => panic!("{body:02x?} gave {other:?}"),
    }
}

#[test]
fn each_message_has_its_own_checked_topic_whatever_came_before() {
    let mut decoder = connected(V311);
    let mut next = |topic: &str| {
        let body = [&[0, topic.len() as u8][..], topic.as_bytes(), b"data"].concat();
        decoder.next(&mut BytesMut::from(&packet(0x30, &body)[..]))
    };
    let long = "x".repeat(200);
    for topic in ["a/b", "a/b", "a/c", "a", &long, &long, "a"] {
        let Ok(Some(Packet::Publish(publish))) = next(topic) else { panic!("{topic}") };
        assert_eq!((&*publish.topic, &publish.payload[..]), (topic, &b"data"[..]));
    }
    for forbidden in ["+", "+", "", ""] {
        assert!(next(forbidden).is_err(), "{forbidden}");
    }
}

#[test]
fn bridge_flag_is_decoded_from_connect_protocol_level() {
    let connect = |level: u8| {
        let connect = connect(&[b"\0\x04MQTT", &[level][..], b"\x02\0\0\0\x01c"].concat());
        (connect.version, connect.bridge)
    };
    assert_eq!((connect(0x84), connect(0x04)), ((V311, true), (V311, false)));
}

#[test]
fn mqtt_3_1_connect_may_set_unused_flags_and_omit_credentials() {
    let of = |level: u8, flags: u8| connect(&[b"\0\x06MQIsdp", &[level, flags][..], b"\0\0\0\x01c"].concat());
    let plain = connect(b"\0\x04MQTT\x04\x02\0\0\0\x01c");
    for flags in [0x02, 0x03, 0x2A, 0x82, 0xC2] {
        assert_eq!(of(3, flags), plain, "{flags:#x}");
    }
    assert!(of(0x83, 0x02).bridge);
}

#[test]
fn mqtt_3_1_allows_dup_flag_on_pubrel_and_subscribe() {
    let connect = packet(0x10, b"\0\x06MQIsdp\x03\x02\0\0\0\x01c");
    let bytes = [connect, packet(0x6A, b"\0\x01"), packet(0x8A, b"\0\x02\0\x01t\x01")].concat();
    let (mut decoder, mut buffer) = (Decoder::new(100), BytesMut::from(&bytes[..]));
    let packets: Vec<_> = std::iter::from_fn(|| decoder.next(&mut buffer).unwrap()).collect();
    assert_matches!(packets[..], [Packet::Connect(_), Packet::Pubrel(_), Packet::Subscribe(_)], "{packets:?}");
}

#[test]
fn mqtt_5_allows_password_without_user_name() {
    let connect = connect(b"\0\x04MQTT\x05\x42\0\0\0\0\0\0\x01p");
    assert_eq!((connect.user_name, connect.password.as_deref()), (None, Some(&b"p"[..])));
}

#[test]
fn mqtt_5_allows_persistent_session_with_empty_client_id() {
    let connect = connect(b"\0\x04MQTT\x05\0\0\0\x05\x11\0\0\0\x3C\0\0");
    assert_eq!((connect.client_id.as_str(), connect.clean_start, connect.session_expiry_s), ("", false, Some(60)));
}

#[test]
fn mqtt_3_session_persists_unless_clean_session_is_set() {
    assert_eq!(connect(b"\0\x04MQTT\x04\0\0\0\0\x01c").session_expiry_s, Some(u32::MAX));
    assert_eq!(connect(b"\0\x04MQTT\x04\x02\0\0\0\x01c").session_expiry_s, None);
}

#[test]
fn connect_preserves_empty_user_name_password_and_will() {
    let connect = connect(b"\0\x04MQTT\x04\xC6\0\0\0\0\0\x01w\0\0\0\0\0\0");
    assert_eq!(connect.user_name.as_deref(), Some(""));
    assert_eq!(connect.password, Some(Bytes::new()));
    assert!(connect.will.is_some_and(|will| will.message.payload.is_empty() && will.message.properties.is_none()));
}

#[test]
fn mqtt_3_allows_non_minimal_remaining_length_encoding() {
    assert_eq!(decode(V311, &[0xC0, 0x80, 0]), Ok(Packet::Pingreq));
    assert_eq!(&publish(V311, b"\x30\x84\x80\x80\0\0\x01ax").payload[..], b"x");
}

#[test]
fn topic_names_accept_unusual_unicode_characters() {
    let odd = "/a b//\u{FEFF}\u{FFFF}\u{1}\u{1F600}$/";
    let mut body = (odd.len() as u16).to_be_bytes().to_vec();
    body.extend_from_slice(odd.as_bytes());
    assert_eq!(&*publish(V311, &packet(0x30, &body)).topic, odd, "U+FEFF is not skipped (MQTT 5.0 §1.5.4)");
    let longest = "t".repeat(65_535);
    body = b"\xFF\xFF".to_vec();
    body.extend_from_slice(longest.as_bytes());
    assert_eq!(&*publish(V311, &packet(0x30, &body)).topic, longest);
}

#[test]
fn topic_alias_is_accepted_with_or_without_topic_name() {
    let alias = |p: Publish| p.properties.and_then(|p| p.topic_alias).map(NonZeroU16::get);
    assert_eq!(alias(publish(V5, &packet(0x30, b"\0\0\x03\x23\0\x07x"))), Some(7));
    assert_eq!(alias(publish(V5, &packet(0x30, b"\0\x01a\x03\x23\xFF\xFFx"))), Some(65_535));
}

#[test]
fn publish_payload_may_be_empty_or_arbitrary_bytes() {
    assert_eq!(publish(V311, &packet(0x31, b"\0\x01a")).payload, Bytes::new());
    assert_eq!(publish(V5, &packet(0x30, b"\0\x01a\0")).payload, Bytes::new());
    assert_eq!(&publish(V5, &packet(0x30, b"\0\x01a\0\0\xFF+#")).payload[..], b"\0\xFF+#");
}

#[test]
fn user_properties_may_repeat_and_keep_their_order() {
    let publish = publish(V5, &packet(0x30, b"\0\x01a\x15\x26\0\x01k\0\x011\x26\0\x01k\0\x012\x26\0\x01a\0\x013"));
    let found = publish.properties.unwrap().user;
    let wanted = [("k", "1"), ("k", "2"), ("a", "3")].map(|(k, v)| (k.to_owned(), v.to_owned()));
    assert_eq!(found, wanted);
}

#[test]
fn mqtt_acknowledgments_decode_in_short_and_long_form() {
    let ack = |bytes: &[u8]| match decode(V5, bytes) {
        Ok(Packet::Puback(ack)) => (ack.packet_id.get(), ack.reason.0, ack.reason_string),
        other => panic!("{bytes:02x?} gave {other:?}"),
    };
    assert_eq!(ack(b"\x40\x02\x12\x34"), (0x1234, 0, None));
    assert_eq!(ack(b"\x40\x03\x12\x34\x10"), (0x1234, 0x10, None));
    assert_eq!(ack(b"\x40\x04\x12\x34\x10\0"), (0x1234, 0x10, None));
    assert_eq!(ack(b"\x40\x08\x12\x34\x97\x04\x1F\0\x01w"), (0x1234, 0x97, Some("w".to_owned())));
}

#[test]
fn disconnect_packet_decodes_in_short_and_long_form() {
    let disconnect = |bytes: &[u8]| match decode(V5, bytes) {
        Ok(Packet::Disconnect(d)) => (d.reason.0, d.session_expiry_s, d.reason_string),
        other => panic!("{bytes:02x?} gave {other:?}"),
    };
    assert_eq!(disconnect(b"\xE0\0"), (0, None, None));
    assert_eq!(disconnect(b"\xE0\x01\x04"), (4, None, None));
    assert_eq!(disconnect(b"\xE0\x02\x04\0"), (4, None, None));
    assert_eq!(disconnect(b"\xE0\x07\0\x05\x11\0\0\0\x09"), (0, Some(9), None));
}

#[test]
fn malformed_topic_filters_pass_the_packet_decoder() {
    for filter in ["a/#/b", "a+", "#a", "$share", "$share/", "$share//a", "$share/g", "$share/g+/a", "$share/g/"] {
        let mut body = b"\0\x01\0\0".to_vec();
        body.push(filter.len() as u8);
        body.extend_from_slice(filter.as_bytes());
        body.push(1);
        assert_matches!(decode(V5, &packet(0x82, &body)), Ok(Packet::Subscribe(s)) if s.filters[0].filter == filter);
        body.pop();
        assert_matches!(decode(V5, &packet(0xA2, &body)), Ok(Packet::Unsubscribe(u)) if u.filters[0] == filter);
    }
}

#[test]
fn auth_packet_and_authentication_method_are_decoded() {
    assert_eq!(decode(V5, b"\xF0\x06\x19\x04\x15\0\x01m"), Ok(Packet::Auth(ReasonCode(0x19))));
    let connect = connect(b"\0\x04MQTT\x05\x02\0\0\x07\x16\0\0\x15\0\x01m\0\0");
    assert_eq!(connect.authentication_method.as_deref(), Some("m"));
}

#[test]
fn mqtt_decoder_leaves_partial_next_packet_in_buffer() {
    let mut decoder = connected(V5);
    let mut buffer = BytesMut::from(&b"\xC0\0\xE0\0\x30"[..]);
    assert_eq!(decoder.next(&mut buffer), Ok(Some(Packet::Pingreq)));
    assert_matches!(decoder.next(&mut buffer), Ok(Some(Packet::Disconnect(_))));
    assert_eq!(decoder.next(&mut buffer), Ok(None));
    assert_eq!(&buffer[..], b"\x30");
}

/// A payload split off the read buffer would keep all 64 KiB of it allocated.
#[test]
fn decoded_mqtt_payload_holds_no_reference_to_the_read_buffer() {
    let mut decoder = connected(V311);
    let mut buffer = BytesMut::with_capacity(65_536);
    buffer.extend_from_slice(&packet(0x30, b"\0\x01apayload"));
    let start = buffer.as_ptr();
    let kept = decoder.next(&mut buffer).unwrap();
    buffer.reserve(65_536); // reuses the allocation only if nothing else references it
    assert_eq!(buffer.as_ptr(), start);
    assert_matches!(kept, Some(Packet::Publish(_)));
}
