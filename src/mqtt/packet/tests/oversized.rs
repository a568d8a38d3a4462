//! Tests that an oversized message is skipped and the connection stays open.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::super::*;
use super::{any, connected, connected_with, encoded, packet};
use bytes::BytesMut;

const VERSIONS: [Version; 2] = [Version::V311, Version::V5];

proptest! {
    #![proptest_config(tidegate_common::cases!(512))]

    /// This holds for any fragmentation and any following packet.
    #[test]
    fn oversized_publish_discards_only_its_payload(
        (version, message) in prop::sample::select(VERSIONS.to_vec()).prop_flat_map(|v| (Just(v), any::publish(v))),
        cuts in vec(any_index(), 0..6),
    ) {
        let Packet::Publish(message) = message else { unreachable!() };
        let without_payload = Publish { payload: Bytes::new(), ..(*message).clone() };
        let head = encoded(&Packet::Publish(Box::new(without_payload.clone())), version).len() + 3;
        let publish = encoded(&Packet::Publish(message), version);
        let bytes = [&publish[..], b"\xC0\0"].concat();
        let mut ends: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).chain([bytes.len()]).collect();
        ends.sort_unstable();
        let mut decoder = connected(version);
        // Nothing but a PINGREQ fits.
        decoder.set_max_packet(2);
        let (mut buffer, mut got, mut from) = (BytesMut::new(), Vec::new(), 0);
        for end in ends {
            buffer.extend_from_slice(&bytes[from..end]);
            from = end;
            while let Some(packet) = decoder.next_or_discard(&mut buffer).unwrap() {
                got.push(packet);
            }
            prop_assert!(buffer.len() <= head, "{} bytes are kept of {}", buffer.len(), publish.len());
        }
        prop_assert_eq!(got, [Packet::Oversized(Box::new(without_payload), publish.len()), Packet::Pingreq]);
        prop_assert_eq!((buffer.len(), decoder.discarded()), (0, 0));
    }
}

fn any_index() -> impl Strategy<Value = Index> {
    proptest::arbitrary::any::<Index>()
}

#[test]
fn oversized_non_publish_packet_closes_the_connection() {
    for version in VERSIONS {
        let mut decoder = connected_with(version, 100);
        let error = decoder.next_or_discard(&mut BytesMut::from(&[0x82, 99][..])).unwrap_err();
        assert_eq!((error.packet, error.reason), ("SUBSCRIBE", ReasonCode::PACKET_TOO_LARGE));
    }
}

/// Otherwise any client could make the gateway buffer megabytes of properties.
#[test]
fn oversized_publish_properties_close_the_connection() {
    let mut decoder = connected_with(Version::V5, 100);
    // QoS 1, topic "t", packet id 1, 1 MiB of properties.
    let bytes = packet(0x32, &[&b"\0\x01t\0\x01\x80\x80\x40"[..], &[0; 1 << 20]].concat());
    let mut buffer = BytesMut::new();
    let read = bytes.chunks(4096).find_map(|piece| {
        buffer.extend_from_slice(piece);
        decoder.next_or_discard(&mut buffer).transpose()
    });
    assert_eq!(read.unwrap().unwrap_err().reason, ReasonCode::PACKET_TOO_LARGE);
    assert!(buffer.len() <= (128 << 10) + 4096, "{} bytes were kept", buffer.len());
}
