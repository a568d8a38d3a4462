//! PUBLISH from clients (MQTT 5.0 §3.3, §4.3, §4.6, §4.9).

use std::assert_matches;

use super::*;

fn storing(published: &PublishOutcome) -> bool {
    matches!(published, PublishOutcome::New { .. })
}

#[test]
fn mqtt_publish_is_acknowledged_only_after_storage() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    for qos in [AtLeastOnce, ExactlyOnce] {
        let (published, reaction) = site.publish(a, message("t", qos, "x"));
        assert!(storing(&published));
        assert!(reaction.replies.is_empty());
        assert_eq!(site.stored(a, &[(pid(1), Ok(()))]).replies.len(), 1);
        site.packet(a, Packet::Pubrel(ack(pid(1))));
    }
    let (published, reaction) = site.publish(a, message("t", AtMostOnce, "x"));
    assert!(storing(&published) && reaction.replies.is_empty());
}

#[test]
fn mqtt_publishes_are_acknowledged_in_arrival_order() {
    let mut site = Site::new();
    let (a, ..) = site.try_connect(connect("a"), client_identity("", &["no"]));
    let publish = |id, qos, topic| Publish { packet_id: Some(pid(id)), ..message(topic, qos, "x") };
    site.publish(a, publish(7, AtLeastOnce, "t"));
    site.publish(a, publish(3, ExactlyOnce, "t"));
    assert!(site.publish(a, publish(4, AtLeastOnce, "no")).1.replies.is_empty(), "a refusal waits for its turn");
    site.publish(a, publish(5, AtLeastOnce, "t"));
    assert!(site.stored(a, &[(pid(5), Ok(()))]).replies.is_empty());
    assert!(site.stored(a, &[(pid(3), Ok(()))]).replies.is_empty());
    let replies = site.stored(a, &[(pid(7), Ok(()))]).replies;
    assert_eq!(
        replies,
        [
            Packet::Puback(ack(pid(7))),
            Packet::Pubrec(ack(pid(3))),
            Packet::Puback(outbound::ack(pid(4), ReasonCode::NOT_AUTHORIZED)),
            Packet::Puback(ack(pid(5))),
        ]
    );
}

#[test]
fn unauthorized_publish_is_denied_and_not_delivered() {
    let mut site = Site::new();
    let (a, ..) = site.try_connect(connect("a"), client_identity("", &["no"]));
    assert_eq!(site.send(a, message("no", AtLeastOnce, "x")), Some(ReasonCode::NOT_AUTHORIZED));
    assert_eq!(site.send(a, message("no", ExactlyOnce, "x")), Some(ReasonCode::NOT_AUTHORIZED));
    assert_eq!(site.send(a, message("no", AtMostOnce, "x")), None);
    let (b, ..) = site.try_connect(v311("b", true), client_identity("", &["no"]));
    assert_eq!(site.send(b, message("no", AtMostOnce, "x")), None);
    // MQTT 3.1.1 has no error code for this. If disconnected, the client would resend the same message first.
    assert_eq!(site.send(b, message("no", AtLeastOnce, "x")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.broker.counts().dropped.not_allowed, 5);
    assert_eq!(site.denied, vec![DeniedOperation::Publish("no".into()); 5], "each is told to the log of refusals");
}

#[test]
fn mqtt_connection_gets_no_acknowledgments_after_session_journal_write_fails() {
    let mut site = Site::new();
    for connect in [lasting("a"), v311("b", false)] {
        let (a, _) = site.resumes(connect);
        let (first, _) = site.publish(a, Publish { packet_id: Some(pid(1)), ..message("t", AtLeastOnce, "x") });
        let (second, _) = site.publish(a, Publish { packet_id: Some(pid(2)), ..message("t", ExactlyOnce, "x") });
        assert!(storing(&first) && storing(&second));
        site.broker.records_rejected(a, false);
        assert!(site.stored(a, &[(pid(1), Ok(())), (pid(2), Ok(()))]).replies.is_empty());
        assert!(site.packet(a, Packet::Pubrel(ack(pid(2)))).replies.is_empty());
        assert!(!storing(&site.publish(a, message("t", AtLeastOnce, "x")).0));
        site.lose(a);
    }
}

/// For example, a message that exceeds the sender's quota.
#[test]
fn publish_rejected_by_quota_is_answered_in_order_and_not_delivered() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("t", AtLeastOnce)]);
    let refuse = |site: &mut Site, publish: Publish| {
        let (published, reaction) = site.broker.reject_publish(site.now, a, publish, ReasonCode::QUOTA_EXCEEDED);
        assert!(!storing(&published));
        site.shell(reaction)
    };
    let (first, _) = site.publish(a, Publish { packet_id: Some(pid(1)), ..message("u", AtLeastOnce, "x") });
    assert!(storing(&first));
    let second = Publish { packet_id: Some(pid(2)), ..message("t", AtLeastOnce, "x") };
    assert!(refuse(&mut site, second).replies.is_empty(), "it waits for the first");
    assert!(refuse(&mut site, message("t", AtMostOnce, "x")).replies.is_empty());
    let over = outbound::ack(pid(3), ReasonCode::QUOTA_EXCEEDED);
    let third = Publish { packet_id: Some(pid(3)), ..message("t", ExactlyOnce, "x") };
    refuse(&mut site, third.clone());
    let reaction = site.broker.stored(site.now, a, &[(pid(1), Ok(()))]);
    let expected = [
        Packet::Puback(ack(pid(1))),
        Packet::Puback(outbound::ack(pid(2), ReasonCode::QUOTA_EXCEEDED)),
        Packet::Pubrec(over.clone()),
    ];
    assert_eq!(reaction.replies, expected);
    assert!(site.take(a).is_empty() && site.denied.is_empty());
    assert_eq!(site.broker.counts().dropped.not_allowed, 0);
    // The packet ID and the window slot are free again.
    assert_eq!(refuse(&mut site, third).replies, [Packet::Pubrec(over)]);
}

#[test]
fn no_client_may_publish_to_a_reserved_topic() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    site.subscribe(a, vec![filter("$SYS/t", AtLeastOnce), filter("#", AtLeastOnce)]);
    assert_eq!(site.send(a, message("$SYS/t", AtLeastOnce, "x")), Some(ReasonCode::TOPIC_NAME_INVALID));
    assert_eq!(site.send(a, message("$SYS/t", ExactlyOnce, "x")), Some(ReasonCode::TOPIC_NAME_INVALID));
    assert_eq!(site.send(a, message("$SYS/t", AtMostOnce, "x")), None);
    let b = site.connect(v311("b", true));
    assert_eq!(site.send(b, message("$SYS/t", AtLeastOnce, "x")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(b, message("$SYS/t", ExactlyOnce, "x")), Some(ReasonCode::SUCCESS));
    assert!(site.take(a).is_empty());
    assert_eq!(site.broker.counts().dropped.not_allowed, 5);
}

/// Paho `test_dollar_topics`.
#[test]
fn dollar_topic_matches_only_filters_naming_its_first_level() {
    let mut site = Site::new();
    let (named, all) = (site.connect(connect("named")), site.connect(connect("all")));
    site.subscribe(named, vec![filter("$aws/#", AtLeastOnce)]);
    site.subscribe(all, vec![filter("#", AtLeastOnce)]);
    let device = site.connect(with_will(v311("device", true), "$aws/will", 0));
    site.send(device, Publish { retain: true, ..message("$aws/t", AtLeastOnce, "x") });
    site.lose(device);
    site.subscribe(all, vec![filter("+/t", AtLeastOnce)]);
    assert_eq!(site.payloads(named), ["x", "gone"]);
    assert!(site.take(all).is_empty());
}

#[test]
fn unstorable_publish_is_rejected_with_reason_and_frees_packet_id() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    for qos in [AtLeastOnce, ExactlyOnce] {
        site.publish(a, message("t", qos, "x"));
        let replies = site.stored(a, &[(pid(1), full())]).replies;
        let answer = outbound::ack(pid(1), ReasonCode::QUOTA_EXCEEDED);
        assert_eq!(replies, [if qos == AtLeastOnce { Packet::Puback(answer) } else { Packet::Pubrec(answer) }]);
        assert!(storing(&site.publish(a, message("t", qos, "y")).0));
        site.stored(a, &[(pid(1), Ok(()))]);
        site.packet(a, Packet::Pubrel(ack(pid(1))));
    }
    assert!(site.records.iter().any(|r| matches!(r, BrokerRecord::Released { .. })));
}

#[test]
fn mqtt_3_client_is_disconnected_to_resend_unstored_message() {
    let mut site = Site::new();
    let a = site.connect(v311("a", false));
    for id in 1..=3 {
        site.publish(a, Publish { packet_id: Some(pid(id)), ..message("t", ExactlyOnce, "x") });
    }
    let reaction = site.stored(a, &[(pid(1), Ok(())), (pid(2), full()), (pid(3), Ok(()))]);
    assert_eq!(reaction.replies, [Packet::Pubrec(ack(pid(1)))], "what was before it is answered, nothing after");
    assert_eq!(reaction.close.map(|c| c.0), Some(ReasonCode::QUOTA_EXCEEDED));
    site.lose(a);
    let (a, present) = site.resumes(v311("a", false));
    assert!(present);
    let again = |id| Publish { packet_id: Some(pid(id)), dup: true, ..message("t", ExactlyOnce, "x") };
    assert_eq!(site.publish(a, again(1)).1.replies, [Packet::Pubrec(ack(pid(1)))]);
    assert!(storing(&site.publish(a, again(2)).0));
}

#[test]
fn permanently_unstorable_message_does_not_block_mqtt_3_client() {
    let mut site = Site::new();
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("t", ExactlyOnce)]);
    let a = site.connect(v311("a", false));
    let publish = |id, qos| Publish { packet_id: Some(pid(id)), ..message("t", qos, &id.to_string()) };
    for (id, qos) in [(1, AtLeastOnce), (2, ExactlyOnce), (3, AtLeastOnce)] {
        assert!(storing(&site.publish(a, publish(id, qos)).0));
    }
    let reaction = site.stored(a, &[(pid(1), unfit()), (pid(2), unfit()), (pid(3), Ok(()))]);
    assert!(reaction.close.is_none());
    assert_eq!(
        reaction.replies,
        [Packet::Puback(ack(pid(1))), Packet::Pubrec(ack(pid(2))), Packet::Puback(ack(pid(3)))]
    );
    assert_eq!(site.packet(a, Packet::Pubrel(ack(pid(2)))).replies, [Packet::Pubcomp(ack(pid(2)))]);
    let mut got = site.payloads(s);
    got.sort();
    assert_eq!(got, ["1", "2", "3"], "the site has it all the same");
    // An MQTT 5.0 client gets a reason code.
    let b = site.connect(lasting("b"));
    site.publish(b, publish(1, AtLeastOnce));
    let replies = site.stored(b, &[(pid(1), unfit())]).replies;
    assert_eq!(replies, [Packet::Puback(outbound::ack(pid(1), ReasonCode::PAYLOAD_FORMAT_INVALID))]);
}

#[test]
fn message_resent_after_full_outbox_is_not_delivered_twice() {
    for clean in [true, false] {
        let mut site = Site::new();
        let s = site.connect(lasting("s"));
        site.subscribe(s, vec![filter("t", AtLeastOnce)]);
        let publish =
            |id, dup, payload: &str| Publish { packet_id: Some(pid(id)), dup, ..message("t", AtLeastOnce, payload) };
        for round in 0..20 {
            let (a, _) = site.resumes(v311("a", clean));
            for id in [1, 2] {
                let (published, reaction) = site.publish(a, publish(id, round > 0, "x"));
                assert!(storing(&published));
                assert!(!reaction.records.is_empty(), "what the acknowledgement waits for");
            }
            let reaction = site.stored(a, &[(pid(2), Ok(())), (pid(1), full())]);
            assert!(reaction.replies.is_empty() && reaction.close.is_some());
            site.lose(a);
        }
        let (a, _) = site.resumes(v311("a", clean));
        for id in [1, 2] {
            site.publish(a, publish(id, true, "x"));
        }
        assert_eq!(site.stored(a, &[(pid(1), Ok(())), (pid(2), Ok(()))]).replies.len(), 2);
        assert_eq!(site.payloads(s), ["x", "x"]);
        // New messages are delivered, including one that only resembles a rejected message.
        for (id, dup, payload) in [(1, false, "x"), (2, true, "y")] {
            site.publish(a, publish(id, dup, payload));
            site.stored(a, &[(pid(id), Ok(()))]);
        }
        assert_eq!(site.payloads(s), ["x", "y"]);
        site.publish(a, publish(1, false, "z"));
        site.stored(a, &[(pid(1), full())]);
        site.lose(a);
        let (a, _) = site.resumes(v311("a", clean));
        site.publish(a, publish(1, false, "z"));
        assert_eq!(site.payloads(s), ["z", "z"], "without DUP it is another one");
    }
}

/// With Paho's defaults or `mosquitto_pub -c`, the broker keeps the session but the client loses its own state.
#[test]
fn new_message_reusing_an_unreleased_packet_id_is_not_lost() {
    for (connect, crash) in [(lasting("a"), false), (lasting("a"), true), (v311("a", false), false)] {
        let mut site = Site::new();
        let new = |site: &mut Site, a, payload: &str| match site.publish(a, message("t", ExactlyOnce, payload)).0 {
            PublishOutcome::New { name: Some(name), .. } => name,
            other => panic!("{payload}: {other:?}"),
        };
        let again = |site: &mut Site| {
            if crash {
                site.restart();
            }
            site.resumes(connect.clone()).0
        };
        let a = again(&mut site);
        let first = new(&mut site, a, "1");
        let a = again(&mut site);
        let second = new(&mut site, a, "2");
        assert_ne!(first, second, "the outbox would take it for the first");
        site.stored(a, &[(pid(1), Ok(()))]);
        let a = again(&mut site);
        let third = new(&mut site, a, "3");
        assert_ne!(second, third);
        assert_eq!(site.stored(a, &[(pid(1), Ok(()))]).replies, [Packet::Pubrec(ack(pid(1)))]);
        // A true retransmission is still recognized.
        let a = again(&mut site);
        assert_matches!(site.publish(a, message("t", ExactlyOnce, "3")).0, PublishOutcome::Answered);
        assert_eq!(site.packet(a, Packet::Pubrel(ack(pid(1)))).replies, [Packet::Pubcomp(ack(pid(1)))]);
    }
}

/// The outbox remembers a message ID only for its deduplication window, and a client may be offline for longer.
#[test]
fn qos_2_message_stored_after_disconnect_is_deduplicated_on_resend_even_after_crash() {
    for crash in [false, true] {
        for how in ["taken over", "disconnected", "cut off", "waiting for its turn"] {
            let mut site = Site::new();
            let s = site.connect(lasting("s"));
            site.subscribe(s, vec![filter("t", ExactlyOnce)]);
            let a = site.connect(lasting("a"));
            let publish = |id| Publish { packet_id: Some(pid(id)), ..message("t", ExactlyOnce, &id.to_string()) };
            assert!(storing(&site.publish(a, publish(1)).0) && storing(&site.publish(a, publish(2)).0));
            let done = [(pid(2), Ok(()))];
            match how {
                "taken over" => drop(site.resumes(lasting("a"))),
                "disconnected" => drop(site.disconnect(a, ReasonCode::SUCCESS, None)),
                "cut off" => site.broker.records_rejected(a, false),
                _ => assert!(site.stored(a, &done).replies.is_empty()),
            }
            if how != "waiting for its turn" {
                let late = site.stored(a, &done);
                assert!(late.replies.is_empty() && late.records.len() == 1, "{how}: {late:?}");
            }
            site.lose(a);
            assert!(site.broker.unstored.closing.is_empty());
            if crash {
                site.restart();
            }
            let (a, present) = site.resumes(lasting("a"));
            assert!(present && storing(&site.publish(a, publish(1)).0), "{how}: nobody knows of this one");
            let (again, reaction) = site.publish(a, publish(2));
            assert!(matches!(again, PublishOutcome::Answered) && reaction.replies.is_empty(), "{how}: it has its turn");
            let replies = site.stored(a, &[(pid(1), Ok(()))]).replies;
            assert_eq!(replies, [Packet::Pubrec(ack(pid(1))), Packet::Pubrec(ack(pid(2)))]);
            let (s, _) = site.resumes(lasting("s"));
            assert_eq!(site.payloads(s), ["1", "2"], "{how}: subscribers get it, once");
        }
    }
}

/// A late store result belongs to the earlier message.
#[test]
fn mqtt_message_is_not_confirmed_by_receipt_of_earlier_one_with_same_packet_id() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.publish(a, message("t", ExactlyOnce, "1"));
    let (b, _) = site.resumes(lasting("a"));
    assert!(storing(&site.publish(b, message("t", ExactlyOnce, "2")).0));
    let (c, _) = site.resumes(lasting("a"));
    assert!(site.stored(a, &[(pid(1), Ok(()))]).records.is_empty());
    assert!(storing(&site.publish(c, message("t", ExactlyOnce, "2")).0));
}

#[test]
fn mqtt_client_reusing_unreleased_packet_id_does_not_exhaust_receive_maximum() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    for n in 0..30 {
        let payload = n.to_string();
        assert!(storing(&site.publish(a, message("t", ExactlyOnce, &payload)).0), "{n}");
        site.stored(a, &[(pid(1), Ok(()))]);
        assert!(storing(&site.publish(a, message("t", AtLeastOnce, &payload)).0), "{n}");
        site.stored(a, &[(pid(1), Ok(()))]);
    }
}

#[test]
fn repeated_qos_2_message_is_stored_once() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("t", ExactlyOnce)]);
    let (PublishOutcome::New { name: Some(name), .. }, _) = site.publish(a, message("t", ExactlyOnce, "x")) else {
        panic!()
    };
    assert!(site.take(s).is_empty(), "local subscribers get it when it is stored");
    assert_matches!(site.publish(a, message("t", ExactlyOnce, "x")).0, PublishOutcome::Pending);
    site.lose(a);
    // An unacknowledged message is resent and gets the same ID, even after a crash.
    site.restart();
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("t", ExactlyOnce)]);
    let (a, present) = site.resumes(lasting("a"));
    assert!(present);
    match site.publish(a, message("t", ExactlyOnce, "x")).0 {
        PublishOutcome::New { name: again, .. } => assert_eq!(again, Some(name)),
        other => panic!("{other:?}"),
    }
    assert_eq!(site.stored(a, &[(pid(1), Ok(()))]).replies, [Packet::Pubrec(ack(pid(1)))]);
    assert_eq!(site.payloads(s), ["x"]);
    // An acknowledged message is not stored again, even after a crash.
    let (published, reaction) = site.publish(a, message("t", ExactlyOnce, "x"));
    assert_matches!(published, PublishOutcome::Answered);
    assert_eq!(reaction.replies, [Packet::Pubrec(ack(pid(1)))]);
    site.restart();
    let (a, _) = site.resumes(lasting("a"));
    assert_matches!(site.publish(a, message("t", ExactlyOnce, "x")).0, PublishOutcome::Answered);
    assert_eq!(site.packet(a, Packet::Pubrel(ack(pid(1)))).replies, [Packet::Pubcomp(ack(pid(1)))]);
    // After the release, the packet ID identifies a new message.
    match site.publish(a, message("t", ExactlyOnce, "y")).0 {
        PublishOutcome::New { name: Some(other), .. } => assert_ne!(other, name),
        other => panic!("{other:?}"),
    }
}

#[test]
fn pubrel_with_unknown_packet_id_is_answered_with_pubcomp() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let replies = site.packet(a, Packet::Pubrel(ack(pid(5)))).replies;
    assert_eq!(replies, [Packet::Pubcomp(outbound::ack(pid(5), ReasonCode::PACKET_ID_NOT_FOUND))]);
    let b = site.connect(v311("b", true));
    assert_eq!(site.packet(b, Packet::Pubrel(ack(pid(5)))).replies, [Packet::Pubcomp(ack(pid(5)))]);
}

/// Paho `test_flow_control2`.
#[test]
fn exceeding_receive_maximum_closes_the_connection() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let publish = |id| Publish { packet_id: Some(pid(id)), ..message("t", ExactlyOnce, "x") };
    for id in 1..=10 {
        assert!(storing(&site.publish(a, publish(id)).0));
        site.stored(a, &[(pid(id), Ok(()))]);
    }
    let reaction = site.publish(a, publish(11)).1;
    assert_eq!(reaction.close.map(|c| c.0), Some(ReasonCode::RECEIVE_MAXIMUM_EXCEEDED));
    assert!(!storing(&site.publish(a, publish(12)).0), "nothing more is taken from it");
}

/// MQTT.js sends a burst of any length at once, and again after each reconnect.
#[test]
fn qos_1_burst_beyond_receive_maximum_is_accepted() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let publish = |id, qos| Publish { packet_id: Some(pid(id)), ..message("t", qos, "x") };
    for id in 1..=30 {
        assert!(storing(&site.publish(a, publish(id, AtLeastOnce)).0), "{id}");
    }
    for id in 31..=40 {
        assert!(storing(&site.publish(a, publish(id, ExactlyOnce)).0), "{id}");
    }
    let results: Vec<_> = (1..=30).map(|id| (pid(id), Ok(()))).collect();
    assert_eq!(site.stored(a, &results).replies.len(), 30);
    let close = site.publish(a, publish(41, ExactlyOnce)).1.close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::RECEIVE_MAXIMUM_EXCEEDED));
}

#[test]
fn completed_or_denied_mqtt_publishes_do_not_count_toward_receive_maximum() {
    let mut site = Site::new();
    let (a, ..) = site.try_connect(connect("a"), client_identity("", &["no"]));
    for _ in 0..30 {
        site.send(a, message("t", AtLeastOnce, "x"));
        site.send(a, message("t", ExactlyOnce, "x"));
        site.send(a, message("no", ExactlyOnce, "x"));
    }
    let b = site.connect(v311("b", true));
    for id in 1..=30 {
        assert!(storing(&site.publish(b, Publish { packet_id: Some(pid(id)), ..message("t", AtLeastOnce, "x") }).0));
    }
}

#[test]
fn publish_topic_with_too_many_levels_is_rejected() {
    let levels = |n: usize| vec!["a"; n].join("/");
    let (deep, wrong) = (levels(128), levels(129));
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("#", AtLeastOnce)]);
    for qos in [AtLeastOnce, ExactlyOnce] {
        assert_eq!(site.send(a, message(&deep, qos, "x")), Some(ReasonCode::SUCCESS));
        assert_eq!(site.send(a, message(&wrong, qos, "x")), Some(ReasonCode::TOPIC_NAME_INVALID));
        let retained = Publish { retain: true, ..message(&wrong, qos, "x") };
        assert_eq!(site.send(a, retained), Some(ReasonCode::TOPIC_NAME_INVALID));
    }
    // The same applies with a topic alias.
    let aliased = |topic: &str| with(message(topic, AtLeastOnce, "x"), |p| p.topic_alias = NonZeroU16::new(1));
    assert_eq!(site.send(a, aliased(&wrong)), Some(ReasonCode::TOPIC_NAME_INVALID));
    assert_eq!(site.send(a, aliased("")), Some(ReasonCode::TOPIC_NAME_INVALID));
    // QoS 0 has no answer; the connection stays.
    assert_eq!(site.send(a, message(&wrong, AtMostOnce, "x")), None);
    assert_eq!(site.broker.counts().dropped.not_allowed, 7);
    assert_eq!(site.payloads(s), ["x"; 2]);
    assert_eq!(site.broker.counts().retained, 0);
    // MQTT 3.1.1 has no reason code, and a disconnect would only make the client resend the message.
    let b = site.connect(v311("b", true));
    assert!(!storing(&site.publish(b, message(&wrong, AtMostOnce, "x")).0));
    for qos in [AtLeastOnce, ExactlyOnce] {
        assert_eq!(site.send(b, message(&wrong, qos, "x")), Some(ReasonCode::SUCCESS));
    }
    // The same applies to messages from a bridge.
    let of_gateway = AppMessage {
        topic: wrong.as_str().into(),
        qos: AtLeastOnce,
        retain: true,
        payload: Bytes::new(),
        properties: None,
        expires_at: None,
        publisher: None,
    };
    assert!(site.broker.publish_local(site.now, Source::Gateway, of_gateway, true).records.is_empty());
    assert!(site.payloads(s).is_empty());
}

/// The payload is never buffered. If disconnected, the client would resend this message before all others.
#[test]
fn oversized_publish_is_answered_in_order_and_not_delivered() {
    for (version, reason) in [(Version::V5, ReasonCode::QUOTA_EXCEEDED), (Version::V311, ReasonCode::SUCCESS)] {
        let mut site = Site::new();
        let a = site.connect(Connect { version, ..lasting("a") });
        site.subscribe(a, vec![filter("#", AtMostOnce)]);
        let large = |site: &mut Site, publish: Publish| {
            let (topic, _, reaction) = site.broker.publish_oversized(site.now, a, publish);
            (topic.unwrap(), site.shell(reaction).replies)
        };
        let (first, _) = site.publish(a, Publish { packet_id: Some(pid(1)), ..message("first", AtLeastOnce, "x") });
        assert!(storing(&first));
        for (id, qos) in [(2, AtLeastOnce), (3, ExactlyOnce)] {
            let publish = Publish { packet_id: Some(pid(id)), retain: true, ..message("t", qos, "") };
            assert_eq!(large(&mut site, publish), ("t".into(), vec![]), "it waits for the first");
        }
        assert_eq!(large(&mut site, message("t", AtMostOnce, "")), ("t".into(), vec![]));
        let mut reaction = site.stored(a, &[(pid(1), Ok(()))]);
        if version == Version::V311 {
            assert_eq!(reaction.replies.len(), 1, "the others wait until they are counted");
            reaction.replies.extend(site.stored(a, &[(pid(2), unfit()), (pid(3), unfit())]).replies);
        }
        let expected = [
            Packet::Puback(ack(pid(1))),
            Packet::Puback(outbound::ack(pid(2), reason)),
            Packet::Pubrec(outbound::ack(pid(3), reason)),
        ];
        assert_eq!((reaction.replies, reaction.close), (expected.to_vec(), None));
        assert_eq!(site.taken(a).iter().map(|p| &*p.topic).collect::<Vec<_>>(), ["first"]);
        assert_eq!(site.broker.counts().retained, 0);
    }
}

/// Later messages carry only the alias.
#[test]
fn oversized_publish_still_registers_its_topic_alias() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("t", AtMostOnce)]);
    let alias = |publish| with(publish, |p| p.topic_alias = NonZeroU16::new(1));
    let (topic, ..) = site.broker.publish_oversized(site.now, a, alias(message("t", AtLeastOnce, "")));
    assert_eq!(topic.as_deref(), Some("t"));
    let (topic, ..) = site.broker.publish_oversized(site.now, a, alias(message("", AtMostOnce, "")));
    assert_eq!(topic.as_deref(), Some("t"));
    site.publish(a, alias(message("", AtMostOnce, "2")));
    assert_eq!(site.payloads(a), ["2"]);
}

/// Paho `test_client_topic_alias`.
#[test]
fn inbound_topic_aliases_last_as_long_as_the_connection() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("t", AtLeastOnce)]);
    let alias = |publish, n| with(publish, |p| p.topic_alias = NonZeroU16::new(n));
    site.send(a, alias(message("t", AtLeastOnce, "1"), 1));
    site.send(a, alias(message("", AtLeastOnce, "2"), 1));
    let received = site.receive(a);
    assert_eq!(received.len(), 2);
    assert!(received.iter().all(|p| &*p.topic == "t" && p.properties.is_none()));
    site.bye(a);
    let (a, _) = site.resumes(lasting("a"));
    let close = site.publish(a, alias(message("", AtLeastOnce, "3"), 1)).1.close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR), "§3.3.4, 3a");
    let b = site.connect(connect("b"));
    let close = site.publish(b, alias(message("t", AtLeastOnce, "3"), 5)).1.close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::TOPIC_ALIAS_INVALID));
    let c = site.connect(connect("c"));
    assert_eq!(site.publish(c, message("", AtMostOnce, "3")).1.close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR));
}

#[test]
fn packet_id_of_interrupted_qos_2_publish_is_reusable_for_qos_1_after_reconnect() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.publish(a, message("t", ExactlyOnce, "x"));
    site.lose(a);
    let (a, _) = site.resumes(lasting("a"));
    assert!(storing(&site.publish(a, message("t", AtLeastOnce, "y")).0));
    assert_eq!(site.stored(a, &[(pid(1), Ok(()))]).replies, [Packet::Puback(ack(pid(1)))]);
    let close = {
        site.publish(a, message("t", AtLeastOnce, "y"));
        site.publish(a, message("t", ExactlyOnce, "y")).1.close
    };
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR), "but not while the first is being stored");
}

#[test]
fn message_beyond_retained_limits_still_reaches_live_subscribers() {
    let retain = |topic: &str, payload: &str| Publish { retain: true, ..message(topic, AtLeastOnce, payload) };
    let mut site = Site::with(Limits { max_retained: 2, ..limits() });
    let a = site.connect(connect("a"));
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("#", AtLeastOnce)]);
    assert_eq!(site.send(a, retain("1", "x")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(a, retain("2", "x")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(a, retain("3", "x")), Some(ReasonCode::QUOTA_EXCEEDED));
    assert_eq!(site.send(a, Publish { qos: ExactlyOnce, ..retain("3", "x") }), Some(ReasonCode::QUOTA_EXCEEDED));
    assert_eq!(site.send(a, retain("1", "y")), Some(ReasonCode::SUCCESS), "in place of another");
    assert_eq!(site.send(a, retain("4", "")), Some(ReasonCode::SUCCESS), "to clear needs no room");
    // MQTT 3.1.1 has no reason code for this, so the message is accepted but not retained.
    let b = site.connect(v311("b", true));
    assert_eq!(site.send(b, retain("3", "z")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.payloads(s), ["x", "x", "x", "y", "", "z"]);
    assert_eq!(site.broker.counts().retained, 2);
    assert_eq!(site.broker.counts().dropped.not_retained, 3);
    assert_eq!(site.send(a, retain("2", "")), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(a, retain("3", "x")), Some(ReasonCode::SUCCESS));

    let mut site = Site::with(Limits { max_retained_bytes: 1_000, ..limits() });
    let a = site.connect(connect("a"));
    assert_eq!(site.send(a, retain("1", &"x".repeat(500))), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(a, retain("2", &"x".repeat(500))), Some(ReasonCode::QUOTA_EXCEEDED));
    assert_eq!(site.send(a, retain("1", &"y".repeat(600))), Some(ReasonCode::SUCCESS));
}
