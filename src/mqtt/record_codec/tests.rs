//! Tests that every record round-trips and that arbitrary bytes are decoded safely.

use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::broker::record::{AppMessage, BrokerRecord, Intent, QueuedDelivery, SessionState};
use crate::packet::{FilterOptions, PacketId, Properties, QoS, RetainHandling};
use tidegate_common::formats::Sample;

fn text() -> impl Strategy<Value = String> {
    "\\PC{0,12}"
}

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn qos() -> impl Strategy<Value = QoS> {
    prop_oneof![Just(QoS::AtMostOnce), Just(QoS::AtLeastOnce), Just(QoS::ExactlyOnce)]
}

fn packet_id() -> impl Strategy<Value = PacketId> {
    (1..=u16::MAX).prop_map(|n| PacketId::new(n).unwrap())
}

fn properties() -> impl Strategy<Value = Box<Properties>> {
    let first = (option::of(any::<bool>()), option::of(any::<u32>()), option::of(packet_id()));
    let second = (option::of(text()), option::of(bytes()), option::of(text()));
    (first, second, vec((text(), text()), 0..3), vec(any::<u32>(), 0..3)).prop_map(|(a, b, user, subscription_ids)| {
        Box::new(Properties {
            payload_is_utf8: a.0,
            message_expiry_s: a.1,
            topic_alias: a.2,
            response_topic: b.0.map(Into::into),
            correlation_data: b.1,
            user,
            subscription_ids,
            content_type: b.2,
        })
    })
}

prop_compose! {
    fn message()(
        topic in text(), qos in qos(), retain in any::<bool>(), payload in bytes(),
        properties in option::of(properties()), expires_at in option::of(any::<u64>()),
        publisher in option::of(text()),
    ) -> Arc<AppMessage> {
        let publisher = publisher.map(Into::into);
        Arc::new(AppMessage { topic: topic.into(), qos, retain, payload, properties, expires_at, publisher })
    }
}

prop_compose! {
    fn waiting()(
        session in any::<u64>(), qos in qos(), retain in any::<bool>(), packet_id in option::of(packet_id()),
        subscription_ids in vec(any::<u32>(), 0..3), done in any::<[bool; 2]>(), share in option::of(text()),
        id in option::of(any::<u64>()),
    ) -> QueuedDelivery {
        let ([received, sent], share) = (done, share.map(Into::into));
        QueuedDelivery { session, qos, retain, packet_id, subscription_ids, received, sent, share, id }
    }
}

prop_compose! {
    fn subscription()(
        filter in text(), qos in qos(), no_local in any::<bool>(), retain_as_published in any::<bool>(),
        handling in 0..3usize, id in option::of(any::<u32>()),
    ) -> (FilterOptions, Option<u32>) {
        let all = [RetainHandling::Send, RetainHandling::SendIfNew, RetainHandling::DoNotSend];
        (FilterOptions { filter, qos, no_local, retain_as_published, retain_handling: all[handling] }, id)
    }
}

prop_compose! {
    fn intent()(packet_id in packet_id(), event_number in any::<u64>(), digest in any::<u64>(), stored in any::<bool>()) -> Intent {
        Intent { packet_id, event_number, digest, stored }
    }
}

prop_compose! {
    fn state()(
        names in (any::<u64>(), text(), text()), expires_at in option::of(any::<u64>()), expiry_s in any::<u32>(),
        subscriptions in vec(subscription(), 0..3), intents in vec(intent(), 0..3),
        received in vec((packet_id(), any::<u64>()), 0..3), queue in vec((any::<u64>(), message(), waiting()), 0..3),
        queue_continues in any::<bool>(), will in option::of((message(), any::<u32>(), option::of(any::<u64>()))),
    ) -> SessionState {
        let (session, client_id, owner) = names;
        SessionState {
            session, client_id, owner, expires_at, expiry_s, subscriptions, intents, received, queue, queue_continues, will,
        }
    }
}

fn record() -> impl Strategy<Value = BrokerRecord> {
    let id = any::<u64>;
    prop_oneof![
        state().prop_map(|s| BrokerRecord::Session(Box::new(s))),
        id().prop_map(|session| BrokerRecord::SessionEnded { session }),
        (id(), option::of(id()), any::<u32>())
            .prop_map(|(session, expires_at, expiry_s)| BrokerRecord::SessionExpiry { session, expires_at, expiry_s }),
        (id(), subscription()).prop_map(|(session, (options, subscription_id))| BrokerRecord::Subscribed {
            session,
            options,
            subscription_id
        }),
        (id(), text()).prop_map(|(session, filter)| BrokerRecord::Unsubscribed { session, filter }),
        (id(), packet_id(), id(), id()).prop_map(|(session, packet_id, event_number, digest)| BrokerRecord::Intent {
            session,
            packet_id,
            event_number,
            digest
        }),
        (id(), packet_id()).prop_map(|(session, packet_id)| BrokerRecord::Received { session, packet_id }),
        (id(), packet_id()).prop_map(|(session, packet_id)| BrokerRecord::Stored { session, packet_id }),
        (id(), packet_id()).prop_map(|(session, packet_id)| BrokerRecord::Released { session, packet_id }),
        (id(), message(), vec(waiting(), 0..4), option::of((id(), packet_id())), option::of((id(), id())))
            .prop_map(|(id, message, to, received, moved)| BrokerRecord::Queued { id, message, to, received, moved }),
        (id(), id()).prop_map(|(session, through)| BrokerRecord::OutgoingSent { session, through }),
        (id(), id()).prop_map(|(session, id)| BrokerRecord::OutgoingReceived { session, id }),
        (id(), id()).prop_map(|(session, id)| BrokerRecord::OutgoingDone { session, id }),
        (text(), option::of(message()))
            .prop_map(|(topic, m)| BrokerRecord::Retained { topic: topic.into(), message: m }),
        (id(), option::of((message(), any::<u32>())), option::of(id()))
            .prop_map(|(session, will, due_at)| { BrokerRecord::Will { session, will, due_at } }),
        id().prop_map(BrokerRecord::Time),
    ]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(1000))]

    #[test]
    fn session_records_round_trip(record in record()) {
        prop_assert_eq!(decode(&encode(&record)), Ok(record));
    }

    #[test]
    fn truncated_or_padded_session_record_is_rejected(
        record in record(),
        cut in any::<prop::sample::Index>(),
        more in any::<u8>()
    ) {
        let mut bytes = encode(&record);
        prop_assert!(decode(&bytes[..cut.index(bytes.len())]).is_err());
        bytes.push(more);
        prop_assert_eq!(decode(&bytes), Err(DecodeError::Long(1)));
    }

    #[test]
    fn session_record_decoder_never_panics_on_damaged_records(
        record in record(),
        place in any::<prop::sample::Index>(),
        flip in 1..=255u8
    ) {
        let mut bytes = encode(&record);
        let at = place.index(bytes.len());
        bytes[at] ^= flip;
        if let Ok(other) = decode(&bytes) {
            prop_assert_eq!(decode(&encode(&other)), Ok(other), "what is read can be written again");
        }
    }

    #[test]
    fn session_record_decoder_never_panics_on_random_bytes(kind in 0..20u8, bytes in vec(any::<u8>(), 0..300)) {
        let _ = decode(&bytes);
        let _ = decode(&[&[VERSION, kind], &bytes[..]].concat());
    }
}

#[test]
fn unknown_session_record_version_or_kind_is_named_in_error() {
    for version in (0..VERSION).chain([VERSION + 1]) {
        assert_eq!(decode(&[version, kind::TIME, 0]), Err(DecodeError::Version(version)));
    }
    assert_eq!(decode(&[VERSION, 99]), Err(DecodeError::Kind(99)));
    assert_eq!(decode(&[]), Err(DecodeError::Short("version")));
    let numbers_that_lie = [VERSION, kind::QUEUED, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02];
    assert_eq!(decode(&numbers_that_lie), Err(DecodeError::Value("number")));
}

/// These bytes never change. A later format adds its own test and must still pass this one.
#[test]
fn mqtt_session_records_keep_their_fixed_byte_format() {
    let mut records: Vec<Vec<u8>> = golden().iter().map(encode).collect();
    for (record, bytes) in golden().into_iter().zip(&records) {
        assert_eq!(decode(bytes), Ok(record));
    }
    let clock = TimeSample { line_ms: 9, wall_ms: -1 };
    records.push(encode_clock(&clock));
    assert_eq!(decode_clock(&encode_clock(&clock)), Some(clock));
    Sample::named("mqtt-records.hex").check_records(&records);

    for kind in (0..=u8::MAX).filter(|kind| decode(&[VERSION, *kind]) != Err(DecodeError::Kind(*kind))) {
        assert!(records.iter().any(|record| record[1] == kind), "the sample has no record of kind {kind}");
    }
}

#[allow(clippy::too_many_lines)] // a list
fn golden() -> Vec<BrokerRecord> {
    const DIGEST: u64 = 0x0102_0304_0506_0708;
    let pid = |n| PacketId::new(n).unwrap();
    let session = 0x1122_3344_5566_7788;
    let message = Arc::new(AppMessage {
        topic: "a/b".into(),
        qos: QoS::ExactlyOnce,
        retain: true,
        payload: Bytes::from_static(b"on"),
        properties: Some(Box::new(Properties {
            payload_is_utf8: Some(true),
            message_expiry_s: Some(300),
            topic_alias: Some(pid(3)),
            response_topic: Some("r".into()),
            correlation_data: Some(Bytes::from_static(&[9])),
            user: vec![("k".into(), "v".into())],
            subscription_ids: vec![1, 128],
            content_type: Some("t".into()),
        })),
        expires_at: Some(1_000),
        publisher: None,
    });
    let plain = Arc::new(AppMessage {
        topic: "t".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        payload: Bytes::from_static(b"x"),
        properties: None,
        expires_at: None,
        publisher: None,
    });
    let options = FilterOptions {
        filter: "a/#".into(),
        qos: QoS::AtLeastOnce,
        no_local: true,
        retain_as_published: true,
        retain_handling: RetainHandling::DoNotSend,
    };
    let waiting = QueuedDelivery {
        session,
        qos: QoS::ExactlyOnce,
        retain: true,
        packet_id: Some(pid(500)),
        subscription_ids: vec![7],
        received: true,
        sent: true,
        share: None,
        id: None,
    };
    let state = SessionState {
        session,
        client_id: "c".into(),
        owner: "o".into(),
        expires_at: Some(5),
        expiry_s: u32::MAX,
        subscriptions: vec![(options.clone(), None)],
        intents: vec![Intent { packet_id: pid(1), event_number: 2, digest: DIGEST, stored: true }],
        received: vec![(pid(3), DIGEST)],
        queue: vec![(4, plain.clone(), QueuedDelivery { share: Some("$share/g/t".into()), ..waiting.clone() })],
        queue_continues: true,
        will: Some((plain.clone(), 60, Some(6))),
    };
    let with_publisher = Arc::new(AppMessage { retain: true, publisher: Some("boss".into()), ..(*plain).clone() });
    vec![
        BrokerRecord::Session(Box::new(state)),
        BrokerRecord::SessionEnded { session },
        BrokerRecord::SessionExpiry { session, expires_at: Some(300), expiry_s: 30 },
        BrokerRecord::Subscribed { session, options, subscription_id: Some(268_435_455) },
        BrokerRecord::Unsubscribed { session, filter: "ä".into() },
        BrokerRecord::Intent { session, packet_id: pid(65_535), event_number: 1, digest: DIGEST },
        BrokerRecord::Received { session, packet_id: pid(1) },
        BrokerRecord::Released { session, packet_id: pid(2) },
        BrokerRecord::Queued {
            id: 300,
            message: message.clone(),
            to: vec![waiting.clone()],
            received: None,
            moved: None,
        },
        BrokerRecord::Queued {
            id: 300,
            message: message.clone(),
            to: Vec::new(),
            received: Some((session, pid(8))),
            moved: Some((session, 1)),
        },
        BrokerRecord::Queued {
            id: 300,
            message: message.clone(),
            to: vec![QueuedDelivery { id: Some(301), ..waiting }],
            received: None,
            moved: None,
        },
        BrokerRecord::Stored { session, packet_id: pid(1) },
        BrokerRecord::OutgoingSent { session, through: 7 },
        BrokerRecord::OutgoingReceived { session, id: 1 },
        BrokerRecord::OutgoingDone { session, id: 2 },
        BrokerRecord::Retained { topic: "a/b".into(), message: Some(message) },
        BrokerRecord::Retained { topic: "a/b".into(), message: None },
        BrokerRecord::Will { session, will: Some((plain, 10)), due_at: Some(11) },
        BrokerRecord::Will { session, will: None, due_at: None },
        BrokerRecord::Time(u64::MAX),
        BrokerRecord::Retained { topic: "t".into(), message: Some(with_publisher) },
    ]
}
