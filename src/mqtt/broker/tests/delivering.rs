//! Tests delivery to clients: windows, order, sizes, expiry and aliases (MQTT 5.0 §3.3, §4.4, §4.6, §4.9).

use std::assert_matches;

use super::*;

/// Connects a subscriber and a publisher.
fn pair(site: &mut Site, subscriber: Connect, qos: QoS) -> (ConnectionId, ConnectionId) {
    let s = site.connect(subscriber);
    site.subscribe(s, vec![filter("t/#", qos)]);
    (s, site.connect(connect("publisher")))
}

/// Paho `test_basic`.
#[test]
fn message_is_delivered_with_lower_of_publish_and_subscription_qos() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    for (granted, sent, expected) in [
        (AtMostOnce, ExactlyOnce, AtMostOnce),
        (AtLeastOnce, ExactlyOnce, AtLeastOnce),
        (ExactlyOnce, ExactlyOnce, ExactlyOnce),
        (ExactlyOnce, AtLeastOnce, AtLeastOnce),
        (ExactlyOnce, AtMostOnce, AtMostOnce),
    ] {
        site.subscribe(a, vec![filter("t", granted)]);
        site.send(a, message("t", sent, "x"));
        let received = site.receive(a);
        assert_eq!(received.iter().map(|p| (p.qos, p.dup, p.retain)).collect::<Vec<_>>(), [(expected, false, false)]);
    }
}

/// Paho `test_flow_control1`.
#[test]
fn in_flight_messages_respect_client_receive_maximum() {
    let mut site = Site::new();
    let narrow = Connect { receive_maximum: NonZeroU16::new(2).unwrap(), ..connect("s") };
    let (s, p) = pair(&mut site, narrow, AtLeastOnce);
    for payload in ["1", "2", "3"] {
        site.send(p, message("t", AtLeastOnce, payload));
    }
    site.send(p, message("t", AtMostOnce, "no need to wait"));
    let first = site.taken(s);
    let payloads: Vec<_> = first.iter().map(|p| &p.payload[..]).collect();
    assert_eq!(payloads, [&b"1"[..], b"2", b"no need to wait"]);
    assert!(site.take(s).is_empty());
    site.woken.clear();
    site.acknowledge(s, &first[0]);
    assert_eq!(site.woken, [s]);
    assert_eq!(site.payloads(s), ["3"]);
}

#[test]
fn mqtt_3_client_has_an_in_flight_window() {
    let mut site = Site::with(Limits { max_queued: 1_000, ..limits() });
    let (s, p) = pair(&mut site, v311("s", true), AtLeastOnce);
    for _ in 0..150 {
        site.send(p, message("t", AtLeastOnce, "x"));
    }
    assert_eq!(site.taken(s).len(), usize::from(WINDOW_MAX));
}

/// Paho `test_redelivery_on_reconnect`.
#[test]
fn unacknowledged_messages_are_resent_first_in_order_with_dup_flag() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, Connect { receive_maximum: NonZeroU16::new(3).unwrap(), ..lasting("s") }, ExactlyOnce);
    for (qos, payload) in [(AtLeastOnce, "1"), (ExactlyOnce, "2"), (ExactlyOnce, "3"), (AtLeastOnce, "4")] {
        site.send(p, message("t", qos, payload));
    }
    let before = site.taken(s);
    assert_eq!(before.len(), 3);
    site.packet(s, Packet::Pubrec(ack(before[1].packet_id.unwrap())));
    site.lose(s);
    site.send(p, message("t", AtLeastOnce, "5"));
    let (s, _) = site.resumes(Connect { receive_maximum: NonZeroU16::new(3).unwrap(), ..lasting("s") });
    assert_eq!(site.woken.last(), Some(&s));
    let again = site.take(s);
    let expected = [
        Packet::Publish(Box::new(Publish { dup: true, ..before[0].clone() })),
        Packet::Pubrel(ack(before[1].packet_id.unwrap())),
        Packet::Publish(Box::new(Publish { dup: true, ..before[2].clone() })),
    ];
    assert_eq!(again, expected);
    // Acknowledgments of the first transmission are also valid.
    site.packet(s, Packet::Pubcomp(ack(before[1].packet_id.unwrap())));
    site.acknowledge(s, &before[0]);
    site.acknowledge(s, &before[2]);
    let rest = site.receive(s);
    assert_eq!(rest.iter().map(|p| (p.dup, &p.payload[..])).collect::<Vec<_>>(), [(false, &b"4"[..]), (false, b"5")]);
    assert_eq!(site.broker.counts().queued, 0);
    assert_eq!(site.broker.counts().queued_bytes, 0);
}

/// Paho `test_offline_message_queueing`.
#[test]
fn offline_client_receives_qos_1_and_2_messages_on_reconnect() {
    for (connect_s, gone) in [(lasting("s"), lasting("s")), (v311("s", false), v311("s", false))] {
        let mut site = Site::new();
        let (s, p) = pair(&mut site, connect_s, ExactlyOnce);
        site.bye(s);
        for qos in [AtMostOnce, AtLeastOnce, ExactlyOnce] {
            site.send(p, message("t", qos, "x"));
        }
        let (s, present) = site.resumes(gone);
        assert!(present);
        assert_eq!(
            site.receive(s).iter().map(|p| (p.qos, p.dup)).collect::<Vec<_>>(),
            [(AtLeastOnce, false), (ExactlyOnce, false)]
        );
    }
}

#[test]
fn in_flight_packet_ids_stay_unique_after_wraparound() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, connect("s"), ExactlyOnce);
    site.send(p, message("t", ExactlyOnce, "stays"));
    let stays = site.taken(s)[0].packet_id;
    let mut last = stays;
    for n in 0..65_600 {
        let qos = if n % 2 == 0 { AtLeastOnce } else { ExactlyOnce };
        site.records.clear();
        site.send(p, message("t", qos, "x"));
        let received = site.receive(s);
        assert!(received.len() == 1 && received[0].packet_id != stays && received[0].packet_id != last);
        last = received[0].packet_id;
    }
}

#[test]
fn slow_client_loses_oldest_qos_0_messages_without_affecting_others() {
    let mut site = Site::new();
    let (slow, p) = pair(&mut site, connect("slow"), AtMostOnce);
    let other = site.connect(connect("other"));
    site.subscribe(other, vec![filter("t", AtMostOnce)]);
    // This many devices may publish their state at the same time.
    for n in 0..5_000 {
        site.send(p, message("t", AtMostOnce, &n.to_string()));
        assert_eq!(site.payloads(other), [n.to_string()]);
    }
    assert_eq!((site.broker.counts().dropped.slow, site.payloads(slow).len()), (0, 5_000));
    let large = "x".repeat(60_000);
    for _ in 0..40 {
        site.send(p, message("t", AtMostOnce, &large));
        site.receive(other);
    }
    assert!(site.broker.counts().queued_bytes <= limits().max_queued_bytes);
    assert_eq!(site.receive(slow).len(), (1 << 20) / 60_130);
}

#[test]
fn full_session_queue_drops_and_counts_new_messages() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, lasting("s"), AtLeastOnce);
    site.bye(s);
    for n in 0..105 {
        site.send(p, message("t", AtLeastOnce, &n.to_string()));
    }
    assert_eq!(site.broker.counts().dropped.full, 5);
    assert_eq!(site.broker.counts().queued, 100);
    let (s, _) = site.resumes(lasting("s"));
    let payloads = site.payloads(s);
    assert_eq!((payloads.len(), &payloads[99][..]), (100, "99"), "the oldest stay");
    site.bye(s);
    for _ in 0..40 {
        site.send(p, message("t", AtLeastOnce, &"x".repeat(60_000)));
    }
    assert!(site.broker.counts().queued_bytes <= 1 << 20);
    assert_eq!(site.broker.counts().queued, (1 << 20) / 60_130);
}

#[test]
fn total_size_of_session_queues_is_bounded() {
    let mut site = Site::with(Limits { max_total_bytes: 200_000, ..limits() });
    let p = site.connect(connect("p"));
    for name in ["a", "b", "c"] {
        let s = site.connect(lasting(name));
        site.subscribe(s, vec![filter("t", AtLeastOnce), filter("u", AtMostOnce)]);
    }
    for _ in 0..10 {
        site.send(p, message("t", AtLeastOnce, &"x".repeat(10_000)));
        site.send(p, message("u", AtMostOnce, &"x".repeat(10_000)));
        assert!(site.broker.counts().queue_budget_bytes <= 200_000);
        assert!(site.broker.counts().queued_bytes <= 203_000);
    }
    assert!(site.broker.counts().dropped.slow > 0 && site.broker.counts().dropped.total > 0);
}

/// Fills a shared budget of 200 kB with equal queues for the offline clients `names`.
fn full_pot(names: &[&str]) -> (Site, ConnectionId) {
    let mut site = Site::with(Limits { max_total_bytes: 200_000, guaranteed_bytes: 3_000, ..limits() });
    let p = site.connect(connect("p"));
    for &name in names {
        let s = site.connect(lasting(name));
        site.subscribe(s, vec![filter("all", ExactlyOnce), filter(name, ExactlyOnce)]);
        site.lose(s);
    }
    for n in 0..100 {
        site.send(p, message("all", AtLeastOnce, &format!("{n} {}", "x".repeat(2_000))));
    }
    assert!((195_000..=200_000).contains(&site.broker.counts().queue_budget_bytes), "{:?}", site.broker.counts());
    (site, p)
}

#[test]
fn offline_session_queues_do_not_starve_connected_clients() {
    let (mut site, p) = full_pot(&["a", "b"]);
    let before = site.broker.counts();
    let s = site.connect(connect("s"));
    site.subscribe(s, vec![filter("t", AtLeastOnce), filter("u", AtMostOnce)]);
    for n in 0..50 {
        site.send(p, message("t", AtLeastOnce, &n.to_string()));
        site.send(p, message("u", AtMostOnce, &n.to_string()));
        assert_eq!(site.payloads(s), [n.to_string(), n.to_string()]);
    }
    site.send(p, Publish { retain: true, ..message("t", AtLeastOnce, "command") });
    assert_eq!(site.payloads(s), ["command"]);
    site.subscribe(s, vec![filter("t", AtLeastOnce)]);
    assert_eq!(site.payloads(s), ["command"], "retained");
    assert_eq!(site.broker.counts().queue_budget_bytes, before.queue_budget_bytes);
    // A message above the client's share also gets through: offline sessions lose their oldest messages.
    site.send(p, message("t", AtLeastOnce, &"x".repeat(20_000)));
    assert_eq!(site.receive(s).len(), 1);
    let after = site.broker.counts();
    assert_eq!((after.dropped.full, after.dropped.slow), (0, 0));
    assert!((8..=10).contains(&(after.dropped.total - before.dropped.total)), "{after:?}");
    site.restart();
    let (a, _) = site.resumes(lasting("a"));
    let left = site.payloads(a);
    assert!(left.len() >= 40 && left.last().unwrap().starts_with("99 "), "{}", left.len());
}

#[test]
fn full_mqtt_queue_memory_evicts_oldest_messages_of_the_largest_session_queue() {
    let (mut site, p) = full_pot(&["a", "b"]);
    let c = site.connect(lasting("c"));
    site.subscribe(c, vec![filter("c", ExactlyOnce)]);
    site.lose(c);
    site.notices.clear();
    for n in 0..30 {
        assert_eq!(
            site.send(p, message("c", ExactlyOnce, &format!("{n} {}", "x".repeat(1_000)))),
            Some(ReasonCode::SUCCESS)
        );
    }
    let names: Vec<_> = site.notices.iter().map(|n| format!("{n:?}")).collect();
    assert_eq!(names, [""; 0], "they were named when the pot was filled");
    site.now += 60_000;
    site.send(p, message("c", ExactlyOnce, &"x".repeat(3_000)));
    assert_matches!(&site.notices[..], [Notice::Evicted { messages: 2.., .. }, ..], "{:?}", site.notices);
    let (c, _) = site.resumes(lasting("c"));
    assert_eq!(site.receive(c).len(), 31, "nothing of the smallest queue");
    // The session with the largest queue loses its own messages.
    for n in 0..90 {
        site.send(p, message("a", AtLeastOnce, &format!("{n} {}", "x".repeat(4_000))));
    }
    let (b, _) = site.resumes(lasting("b"));
    assert!(site.receive(b).len() > 20, "no less than half of it");
    let (a, _) = site.resumes(lasting("a"));
    let left = site.payloads(a);
    assert!(left[0].starts_with("6") && left.last().unwrap().starts_with("89 "), "{}", &left[0][..9]);
}

#[test]
fn clients_that_never_acknowledge_leave_room_for_offline_queues() {
    let mut site = Site::with(Limits { max_total_bytes: 200_000, guaranteed_bytes: 3_000, ..limits() });
    let (absent, p) = pair(&mut site, lasting("absent"), AtLeastOnce);
    site.lose(absent);
    let stuck = ["a", "b", "c", "d"].map(|name| site.connect(connect(name)));
    for client in stuck {
        site.subscribe(client, vec![filter("flood", AtLeastOnce)]);
    }
    // Half of the offline client's messages come when the budget is full.
    for n in 0..100 {
        if !(20..80).contains(&n) {
            site.send(p, message("t", AtLeastOnce, &"x".repeat(2_000)));
        }
        site.send(p, message("flood", AtLeastOnce, &"x".repeat(2_000)));
        for client in stuck {
            site.taken(client);
        }
        assert!(site.broker.counts().queue_budget_bytes <= 200_000);
    }
    assert!(site.broker.counts().dropped.total > 0);
    let (absent, _) = site.resumes(lasting("absent"));
    assert_eq!(site.receive(absent).len(), 40);
}

#[test]
fn in_flight_qos_2_message_is_never_evicted() {
    let mut site = Site::with(Limits { max_total_bytes: 30_000, ..limits() });
    let (s, p) = pair(&mut site, lasting("s"), ExactlyOnce);
    site.send(p, message("t", ExactlyOnce, "begun"));
    assert_eq!(site.taken(s).len(), 1);
    site.lose(s);
    for n in 0..90 {
        site.send(p, message("t", ExactlyOnce, &format!("{n} {}", "x".repeat(1_000))));
    }
    let (s, _) = site.resumes(lasting("s"));
    let left = site.payloads(s);
    assert!(left.len() > 20 && left[0] == "begun" && left.last().unwrap().starts_with("89 "));
    let numbers: Vec<u32> = left[1..].iter().map(|p| p.split(' ').next().unwrap().parse().unwrap()).collect();
    assert!(numbers.windows(2).all(|w| w[0] + 1 == w[1]), "{numbers:?}");
}

#[test]
fn mqtt_client_going_offline_evicts_from_larger_queue_when_queue_memory_is_full() {
    let (mut site, p) = full_pot(&["a"]);
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("t", AtLeastOnce)]);
    site.send(p, message("t", AtLeastOnce, &"x".repeat(2_500)));
    site.notices.clear();
    site.now += 60_000;
    site.lose(s);
    let counts = site.broker.counts();
    assert!(counts.queue_budget_bytes <= 200_000, "{counts:?}");
    assert_matches!(&site.notices[..], [Notice::Evicted { client_id, .. }] if **client_id == *"a",
        "{:?}",
        site.notices);
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.receive(s).len(), 1);
}

#[test]
fn empty_session_queue_accepts_one_message_of_any_size() {
    let mut site = Site::with(Limits { max_queued_bytes: 1_000, ..limits() });
    let (s, p) = pair(&mut site, lasting("s"), AtLeastOnce);
    for _ in 0..2 {
        site.send(p, message("t", AtLeastOnce, &"x".repeat(50_000)));
    }
    assert_eq!((site.receive(s).len(), site.broker.counts().dropped.full), (1, 1));
}

#[test]
fn mqtt_broker_warns_once_each_time_queue_memory_becomes_nearly_full() {
    let mut site = Site::with(Limits { max_total_bytes: 100_000, max_queued: 1_000, ..limits() });
    let (s, p) = pair(&mut site, lasting("s"), AtLeastOnce);
    site.lose(s);
    let fill = |site: &mut Site, bytes: usize| {
        while site.broker.counts().queue_budget_bytes + 1_200 < bytes {
            site.send(p, message("t", AtLeastOnce, &"x".repeat(1_000)));
        }
    };
    fill(&mut site, 80_000);
    assert_eq!(site.notices, []);
    fill(&mut site, 95_000);
    assert_matches!(site.notices[..], [Notice::NearlyFull { bytes: 80_000..82_000, bytes_max: 100_000 }]);
    let (s, _) = site.resumes(lasting("s"));
    site.receive(s);
    site.lose(s);
    fill(&mut site, 95_000);
    assert_eq!(site.notices.len(), 2);
}

#[test]
fn expired_messages_make_room_in_a_full_mqtt_session_queue() {
    let mut site = Site::with(Limits { max_queued: 2, ..limits() });
    let (s, p) = pair(&mut site, lasting("s"), AtLeastOnce);
    site.bye(s);
    for _ in 0..2 {
        site.send(p, with(message("t", AtLeastOnce, "old"), |p| p.message_expiry_s = Some(1)));
    }
    site.pass(2);
    site.send(p, message("t", AtLeastOnce, "new"));
    assert_eq!((site.broker.counts().dropped.expired, site.broker.counts().dropped.full), (2, 0));
    site.restart();
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.payloads(s), ["new"]);
}

/// Paho `test_publication_expiry`.
#[test]
fn queued_message_expires_and_carries_its_remaining_expiry() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, lasting("s"), ExactlyOnce);
    site.bye(s);
    let expiring = |qos, s| with(message("t", qos, "x"), |p| p.message_expiry_s = Some(s));
    for s in [1, 6] {
        site.send(p, expiring(AtLeastOnce, s));
        site.send(p, expiring(ExactlyOnce, s));
    }
    site.now += 3_200;
    let (s, _) = site.resumes(lasting("s"));
    let left: Vec<_> = site.receive(s).iter().map(|p| p.properties.as_ref().unwrap().message_expiry_s).collect();
    assert_eq!(left, [Some(3), Some(3)]);
    assert_eq!(site.broker.counts().dropped.expired, 2);
    site.send(p, expiring(AtMostOnce, 6));
    assert_eq!(site.receive(s)[0].properties.as_ref().unwrap().message_expiry_s, Some(6));
}

#[test]
fn started_qos_2_delivery_completes_despite_expiry() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, lasting("s"), ExactlyOnce);
    site.send(p, with(message("t", ExactlyOnce, "x"), |p| p.message_expiry_s = Some(1)));
    assert_eq!(site.taken(s).len(), 1);
    site.lose(s);
    site.now += 5_000;
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.receive(s).len(), 1);
}

/// Paho `test_maximum_packet_size`.
#[test]
fn message_above_client_maximum_packet_size_is_discarded() {
    let mut site = Site::new();
    let small = Connect { maximum_packet_size: Some(64), ..lasting("s") };
    let (s, p) = pair(&mut site, small, AtLeastOnce);
    // 2 fixed header, 2 + 1 topic, 2 packet id, 1 properties.
    assert_eq!(site.send(p, message("t", AtLeastOnce, &"x".repeat(56))), Some(ReasonCode::SUCCESS));
    assert_eq!(site.send(p, message("t", AtLeastOnce, &"x".repeat(57))), Some(ReasonCode::SUCCESS));
    site.send(p, message("t", AtMostOnce, &"x".repeat(58)));
    site.send(p, message("t", AtMostOnce, &"x".repeat(59)));
    assert_eq!(site.receive(s).iter().map(|p| p.payload.len()).collect::<Vec<_>>(), [56, 58]);
    assert_eq!(site.broker.counts().dropped.too_large, 2);
    assert_eq!(site.broker.counts().queued, 0);
}

/// Paho `test_server_topic_alias`.
#[test]
fn outbound_topic_aliases_are_used_when_client_supports_them() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, Connect { topic_alias_maximum: 1, ..connect("s") }, ExactlyOnce);
    for (qos, topic) in [(AtMostOnce, "t/1"), (AtLeastOnce, "t/1"), (ExactlyOnce, "t/1"), (AtMostOnce, "t/2")] {
        site.send(p, message(topic, qos, "x"));
    }
    let received = site.receive(s);
    let seen: Vec<_> = received
        .iter()
        .map(|p| (&*p.topic, p.properties.as_ref().and_then(|p| p.topic_alias).map_or(0, NonZeroU16::get)))
        .collect();
    assert_eq!(seen, [("t/1", 1), ("", 1), ("", 1), ("t/2", 0)]);
    let (s, p) = pair(&mut site, connect("s"), ExactlyOnce);
    site.send(p, message("t/1", AtMostOnce, "x"));
    assert_eq!(site.receive(s)[0].properties, None);
}

#[test]
fn topic_alias_is_omitted_if_packet_would_be_too_large() {
    let mut site = Site::new();
    let small = Connect { topic_alias_maximum: 1, maximum_packet_size: Some(64), ..connect("s") };
    let (s, p) = pair(&mut site, small, AtMostOnce);
    site.send(p, message("t", AtMostOnce, &"x".repeat(58)));
    let received = site.receive(s);
    assert_eq!((received.len(), &received[0].properties), (1, &None));
}

/// Paho `test_user_properties`, `test_payload_format`, `test_request_response`.
#[test]
fn publish_properties_are_forwarded_unchanged() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, connect("s"), ExactlyOnce);
    for qos in [AtMostOnce, AtLeastOnce, ExactlyOnce] {
        let publish = with(message("t", qos, "x"), |p| {
            p.user = vec![("a".into(), "2".into()), ("c".into(), "3".into()), ("a".into(), "1".into())];
            p.payload_is_utf8 = Some(true);
            p.content_type = Some("My name".into());
            p.response_topic = Some("reply/here".into());
            p.correlation_data = Some(Bytes::from_static(b"334"));
        });
        site.send(p, publish.clone());
        assert_eq!(site.receive(s)[0].properties, publish.properties);
    }
    // A 3.1.1 client gets none.
    let (s, p) = pair(&mut site, v311("s", true), ExactlyOnce);
    site.send(p, with(message("t", AtMostOnce, "x"), |p| p.payload_is_utf8 = Some(true)));
    assert_eq!(site.receive(s)[0].properties, None);
}

#[test]
fn message_rejected_by_client_is_not_resent() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, lasting("s"), ExactlyOnce);
    site.send(p, message("t", AtLeastOnce, "x"));
    site.send(p, message("t", ExactlyOnce, "x"));
    let taken = site.taken(s);
    let no = |publish: &Publish| outbound::ack(publish.packet_id.unwrap(), ReasonCode::UNSPECIFIED);
    assert!(site.packet(s, Packet::Puback(no(&taken[0]))).replies.is_empty());
    assert!(site.packet(s, Packet::Pubrec(no(&taken[1]))).replies.is_empty());
    assert_eq!(site.broker.counts().queued, 0);
    site.restart();
    assert_eq!(site.broker.counts().queued, 0);
}

#[test]
fn unknown_or_mismatched_mqtt_acknowledgments_are_handled_per_standard() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, connect("s"), ExactlyOnce);
    assert!(site.packet(s, Packet::Puback(ack(pid(7)))).close.is_none());
    assert!(site.packet(s, Packet::Pubcomp(ack(pid(7)))).close.is_none());
    let replies = site.packet(s, Packet::Pubrec(ack(pid(7)))).replies;
    assert_eq!(replies, [Packet::Pubrel(outbound::ack(pid(7), ReasonCode::PACKET_ID_NOT_FOUND))]);
    for (qos, wrong) in [(AtLeastOnce, 0), (AtLeastOnce, 1), (ExactlyOnce, 2), (ExactlyOnce, 1)] {
        let s = site.connect(connect("s"));
        site.subscribe(s, vec![filter("t", ExactlyOnce)]);
        site.send(p, message("t", qos, "x"));
        let ack = ack(site.taken(s)[0].packet_id.unwrap());
        let packet = [Packet::Pubrec(ack.clone()), Packet::Pubcomp(ack.clone()), Packet::Puback(ack)][wrong].clone();
        assert_eq!(site.packet(s, packet).close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR), "{qos:?} {wrong}");
    }
}

#[test]
fn mqtt_delivery_stops_at_batch_byte_limit_and_keeps_the_rest_queued() {
    let mut site = Site::new();
    let (s, p) = pair(&mut site, connect("s"), AtLeastOnce);
    for _ in 0..50 {
        site.send(p, message("t", AtLeastOnce, &"x".repeat(90)));
    }
    assert_eq!(site.woken, [s], "once, until there is nothing left");
    let reaction = site.broker.next_packets(site.now, s, 500, usize::MAX);
    assert_eq!(reaction.replies.len(), 6, "some 98 bytes each");
    assert_eq!(site.receive(s).len(), 44);
}
