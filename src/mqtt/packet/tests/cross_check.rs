//! Cross-checks the codec with the mqtt-protocol-core crate, and shows where that crate's parser falls short.

use bytes::BytesMut;
use mqtt_protocol_core::mqtt::Arc as CrateArc;
use mqtt_protocol_core::mqtt::packet::{v3_1_1, v5_0};
use mqtt_protocol_core::mqtt::result_code::MqttError;
use proptest::collection::vec;
use proptest::prelude::*;

use super::any::{client_packet, server_packet, version};
use super::forbidden::{CONNECTS, OTHERS, PUBLISH, STRINGS};
use super::*;

/// Parses a packet with mqtt-protocol-core and encodes it again.
macro_rules! crate_says {
    ($packet:expr, $version:expr, $($first:literal => $type:ident $(($shared:ident))?),+) => {{
        let packet: &[u8] = $packet;
        let header = 2 + packet[1..].iter().take_while(|b| **b & 0x80 != 0).count();
        let body = &packet[header..];
        match ($version, packet[0] >> 4) {
            $(
                (Version::V311, $first) => crate_says!(@parse v3_1_1 $type packet body $($shared)?),
                (Version::V5, $first) => crate_says!(@parse v5_0 $type packet body $($shared)?),
            )+
            (Version::V5, 15) => crate_says!(@parse v5_0 Auth packet body),
            _ => Err(MqttError::ProtocolError),
        }
    }};
    (@parse $module:ident $type:ident $packet:ident $body:ident) => {
        $module::$type::parse($body).and_then(|(parsed, taken)| whole($body, taken, parsed.to_continuous_buffer()))
    };
    (@parse $module:ident $type:ident $packet:ident $body:ident shared) => {
        $module::$type::parse($packet[0] & 0x0F, CrateArc::from($body))
            .and_then(|(parsed, taken)| whole($body, taken, parsed.to_continuous_buffer()))
    };
}

/// Rejects trailing bytes. The crate only reports how many bytes it consumed.
fn whole(body: &[u8], taken: usize, written: Vec<u8>) -> Result<Vec<u8>, MqttError> {
    if taken == body.len() { Ok(written) } else { Err(MqttError::MalformedPacket) }
}

fn crate_says(packet: &[u8], version: Version) -> Result<Vec<u8>, MqttError> {
    crate_says!(packet, version, 1 => Connect, 2 => Connack, 3 => Publish(shared), 4 => Puback, 5 => Pubrec, 6 => Pubrel,
        7 => Pubcomp, 8 => Subscribe, 9 => Suback, 10 => Unsubscribe, 11 => Unsuback, 12 => Pingreq, 13 => Pingresp,
        14 => Disconnect)
}

proptest! {
    #![proptest_config(tidegate_common::cases!(1_000))]

    #[test]
    fn mqtt_packets_round_trip_through_the_codec(
        (version, packet) in version().prop_flat_map(|v| (Just(v), client_packet(v)))
    ) {
        let bytes = encoded(&packet, version);
        prop_assert_eq!(decode(version, &bytes), Ok(packet));
    }

    /// The crate reads our bytes and writes the same ones: properties in our order, nothing left over.
    #[test]
    fn third_party_mqtt_codec_round_trips_our_client_packets_unchanged(
        (version, packet) in version().prop_flat_map(|v| (Just(v), client_packet(v)))
    ) {
        let password_alone = matches!(&packet, Packet::Connect(c) if c.password.is_some() && c.user_name.is_none());
        prop_assume!(!password_alone);
        let bytes = encoded(&packet, version);
        prop_assert_eq!(crate_says(&bytes, version), Ok(bytes));
    }

    #[test]
    fn third_party_mqtt_codec_round_trips_our_server_packets_unchanged(
        (version, packet) in version().prop_flat_map(|v| (Just(v), server_packet(v)))
    ) {
        let bytes = encoded(&packet, version);
        prop_assert_eq!(crate_says(&bytes, version), Ok(bytes));
    }

    /// Compares values as well as bytes, because a decoder and an encoder that swap the same two fields still
    /// round-trip.
    #[test]
    fn third_party_mqtt_codec_decodes_our_packets_to_the_same_field_values(
        (version, packet) in version().prop_flat_map(|v| (Just(v), client_packet(v)))
    ) {
        let bytes = encoded(&packet, version);
        let body = &bytes[2 + bytes[1..].iter().take_while(|b| **b & 0x80 != 0).count()..];
        match (&packet, version) {
            (Packet::Publish(ours), Version::V5) => {
                let theirs = v5_0::Publish::parse(bytes[0] & 0x0F, CrateArc::from(body)).unwrap().0;
                prop_assert_eq!(theirs.topic_name(), &*ours.topic);
                prop_assert_eq!(theirs.packet_id(), ours.packet_id.map(NonZeroU16::get));
                prop_assert_eq!((theirs.dup(), theirs.retain(), theirs.qos() as u8), (ours.dup, ours.retain, ours.qos.bits()));
                prop_assert_eq!(theirs.payload().as_slice(), &ours.payload[..]);
            }
            (Packet::Connect(ours), Version::V311) => {
                let theirs = v3_1_1::Connect::parse(body).unwrap().0;
                prop_assert_eq!(theirs.client_id(), &ours.client_id);
                prop_assert_eq!((theirs.clean_session(), theirs.keep_alive()), (ours.clean_start, ours.keep_alive_s));
                prop_assert_eq!(theirs.user_name(), ours.user_name.as_deref());
                prop_assert_eq!(theirs.password(), ours.password.as_deref());
                let will = ours.will.as_ref().map(|w| &w.message);
                prop_assert_eq!(theirs.will_topic(), will.map(|w| &*w.topic));
                prop_assert_eq!(theirs.will_payload(), will.map(|w| &w.payload[..]));
                prop_assert_eq!(theirs.will_qos() as u8, will.map_or(0, |w| w.qos.bits()));
                prop_assert_eq!(theirs.will_retain(), will.is_some_and(|w| w.retain));
            }
            (Packet::Subscribe(ours), Version::V5) => {
                let theirs = v5_0::Subscribe::parse(body).unwrap().0;
                prop_assert_eq!(theirs.packet_id(), ours.packet_id.get());
                for (theirs, ours) in theirs.entries().iter().zip(&ours.filters) {
                    let options = theirs.sub_opts();
                    prop_assert_eq!(theirs.topic_filter(), &ours.filter);
                    prop_assert_eq!((options.nl(), options.rap()), (ours.no_local, ours.retain_as_published));
                    prop_assert_eq!((options.qos() as u8, options.rh() as u8), (ours.qos.bits(), ours.retain_handling as u8));
                }
            }
            _ => {}
        }
    }

    #[test]
    fn fragmented_mqtt_stream_decodes_like_unfragmented_stream(
        (version, packets) in version().prop_flat_map(|v| (Just(v), vec(client_packet(v), 1..6))),
        cuts in vec(1usize..40, 1..60),
    ) {
        let packets: Vec<_> = packets.into_iter().filter(|p| !matches!(p, Packet::Connect(_))).collect();
        let stream: Vec<u8> = packets.iter().flat_map(|p| encoded(p, version)).collect();
        let mut decoder = connected(version);
        let (mut buffer, mut found) = (BytesMut::new(), Vec::new());
        let (mut rest, mut cuts) = (&stream[..], cuts.iter().cycle());
        while !rest.is_empty() {
            let (piece, later) = rest.split_at((*cuts.next().unwrap()).min(rest.len()));
            buffer.extend_from_slice(piece);
            rest = later;
            while let Some(packet) = decoder.next(&mut buffer).unwrap() {
                found.push(packet);
            }
        }
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(found, packets);
    }

    #[test]
    fn mqtt_decoder_never_panics_on_random_bytes(
        bytes in vec(any::<u8>(), 0..200),
        connected in proptest::option::of(version())
    ) {
        let mut decoder = connected.map_or_else(|| Decoder::new(100), super::connected);
        let mut buffer = BytesMut::from(&bytes[..]);
        while let Ok(Some(_)) = decoder.next(&mut buffer) {}
        prop_assert!(bytes.ends_with(&buffer));
    }
}

/// Shows why Tidegate has its own parser. Recheck this with each new version of mqtt-protocol-core.
#[test]
fn third_party_mqtt_codec_accepts_many_packets_the_specification_forbids() {
    let rows = [STRINGS, PUBLISH, OTHERS].concat();
    // The crate leaves the fixed header and the direction for its caller to check.
    let rows =
        rows.iter().filter(|row| !matches!(row.2 >> 4, 0 | 2 | 9 | 11 | 13) && !["flags", "type 15"].contains(&row.5));
    let packets = rows.map(|(what, version, first, body, ..)| (*what, *version, packet(*first, body)));
    let connects =
        CONNECTS.iter().filter(|row| row.1.len() > 6 && matches!(row.1[6], 4 | 5)).map(|(what, body, ..)| {
            let version = if body[6] == 5 { Version::V5 } else { Version::V311 };
            (*what, version, packet(0x10, body))
        });
    let all: Vec<_> = packets.chain(connects).collect();
    let taken: Vec<_> = all.iter().filter(|(_, version, bytes)| crate_says(bytes, *version).is_ok()).collect();
    println!("{} of {}", taken.len(), all.len());
    for (what, version, _) in &taken {
        println!("the crate takes: {what} ({version:?})");
    }
    assert!(taken.len() * 3 > all.len(), "{} of {}: does it do better now?", taken.len(), all.len());

    // The crate rejects a password without a user name, which MQTT 5.0 allows (§3.1.2.9), so extra checks around it are
    // not enough.
    let password = packet(0x10, b"\0\x04MQTT\x05\x42\0\0\0\0\0\0\x01p");
    assert_eq!(crate_says(&password, Version::V5), Err(MqttError::ProtocolError));
    // The crate fails the whole packet where SUBACK could reject only the invalid filter.
    let share = packet(0x82, b"\0\x01\0\0\x06$share\x01\0\x07$share/\x01");
    assert_eq!(crate_says(&share, Version::V5), Err(MqttError::MalformedPacket));
    // The crate cannot distinguish a misplaced property (0x81, §2.2.2.2) from a duplicate one (0x82).
    let foreign = packet(0x40, b"\0\x01\0\x03\x23\0\x01");
    let twice = packet(0x40, b"\0\x01\0\x06\x1F\0\0\x1F\0\0");
    assert_eq!(crate_says(&foreign, Version::V5), crate_says(&twice, Version::V5));
    // The crate accepts overlong length encodings, which cannot be detected after parsing.
    let overlong = packet(0x30, b"\0\x01a\x80\0x");
    assert_eq!(crate_says(&overlong, Version::V5), Ok(packet(0x30, b"\0\x01a\0x")));
}
