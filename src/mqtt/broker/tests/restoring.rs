//! Tests that journal records cover everything acknowledged and restore the broker's state.

use std::assert_matches;

use super::*;

/// Queues two messages for an offline subscriber and returns the publisher.
fn waiting(site: &mut Site) -> ConnectionId {
    let s = site.connect(lasting("s"));
    site.subscribe_as(s, vec![filter("t", ExactlyOnce)], Some(5));
    site.bye(s);
    let p = site.connect(lasting("p"));
    site.send(p, message("t", AtLeastOnce, "1"));
    site.send(p, message("t", ExactlyOnce, "2"));
    p
}

#[test]
fn non_persistent_session_writes_no_journal_records() {
    let mut site = Site::new();
    let a = site.connect(with_will(connect("a"), "w", 5));
    site.subscribe(a, vec![filter("t", ExactlyOnce)]);
    site.send(a, message("t", ExactlyOnce, "x"));
    site.receive(a);
    site.unsubscribe(a, &["t"]);
    site.lose(a);
    assert_eq!(site.records, []);
}

#[test]
fn persistent_session_changes_are_journaled_with_their_acknowledgments() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    assert_matches!(site.records[..], [BrokerRecord::Session(_)]);
    let records = |reaction: &BrokerEffects| reaction.records.clone();
    let subscribe = Subscribe { packet_id: pid(1), subscription_id: None, filters: vec![filter("t", ExactlyOnce)] };
    let suback = site.packet(a, Packet::Subscribe(Box::new(subscribe)));
    assert_matches!(records(&suback)[..], [BrokerRecord::Subscribed { .. }]);
    let (_, taken) = site.publish(a, message("t", AtLeastOnce, "x"));
    assert_matches!(records(&taken)[..], [BrokerRecord::Queued { .. }]);
    assert!(site.stored(a, &[(pid(1), Ok(()))]).records.is_empty());
    let (_, intent) = site.publish(a, message("t", ExactlyOnce, "x"));
    assert_matches!(records(&intent)[..], [BrokerRecord::Intent { .. }]);
    let pubrec = site.stored(a, &[(pid(1), Ok(()))]);
    assert_matches!(records(&pubrec)[..], [BrokerRecord::Queued { received: Some(_), .. }]);
    let pubcomp = site.packet(a, Packet::Pubrel(ack(pid(1))));
    assert_matches!(records(&pubcomp)[..], [BrokerRecord::Released { .. }]);
    let out = site.broker.next_packets(site.now, a, 10_000, usize::MAX);
    assert_eq!(out.replies.len(), 2);
    assert_matches!(
        records(&out)[..],
        [BrokerRecord::OutgoingSent { .. }],
        "QoS 2 does not leave before it is on disk that it waits"
    );
    let Packet::Publish(second) = &out.replies[1] else { panic!() };
    let pubrel = site.packet(a, Packet::Pubrec(ack(second.packet_id.unwrap())));
    assert_matches!(records(&pubrel)[..], [BrokerRecord::OutgoingReceived { .. }]);
    let done = site.packet(a, Packet::Pubcomp(ack(second.packet_id.unwrap())));
    assert_matches!(records(&done)[..], [BrokerRecord::OutgoingDone { .. }]);
    let (_, retained) = site.publish(a, Publish { retain: true, ..message("r", AtMostOnce, "x") });
    assert_matches!(records(&retained)[..], [BrokerRecord::Retained { message: Some(_), .. }]);
    let unsuback = Packet::Unsubscribe(Box::new(Unsubscribe { packet_id: pid(1), filters: vec!["t".into()] }));
    assert_matches!(records(&site.packet(a, unsuback))[..], [BrokerRecord::Unsubscribed { .. }]);
    assert_matches!(
        records(&site.broker.closed(site.now, a))[..],
        [BrokerRecord::OutgoingSent { .. }, BrokerRecord::SessionExpiry { expires_at: Some(_), .. }]
    );
}

#[test]
fn sessions_queues_and_retained_messages_survive_a_crash() {
    let mut site = Site::new();
    waiting(&mut site);
    let p = site.resumes(lasting("p")).0;
    site.send(p, Publish { retain: true, ..message("r", AtLeastOnce, "kept") });
    site.restart();
    let counts = site.broker.counts();
    assert_eq!((counts.sessions, counts.connections, counts.subscriptions), (2, 0, 1));
    assert_eq!((counts.queued, counts.retained), (2, 1));
    let (s, present) = site.resumes(lasting("s"));
    assert!(present);
    let received = site.receive(s);
    assert_eq!(received.iter().map(|p| &p.payload[..]).collect::<Vec<_>>(), [b"1", b"2"]);
    assert!(received.iter().all(|p| p.properties.as_ref().unwrap().subscription_ids == [5]));
    let dup: Vec<_> = received.iter().map(|p| (p.qos, p.dup)).collect();
    assert_eq!(dup, [(AtLeastOnce, false), (ExactlyOnce, false)], "the client was offline, so nothing was sent");
    site.subscribe(s, vec![filter("r", AtMostOnce)]);
    assert_eq!(site.payloads(s), ["kept"]);
}

/// Resumes session "s" and returns the DUP flags of its messages, without acknowledging them.
fn dup_flags(site: &mut Site) -> Vec<bool> {
    let (s, _) = site.resumes(lasting("s"));
    site.taken(s).iter().map(|p| p.dup).collect()
}

#[test]
fn only_sent_messages_have_dup_flag_after_restart() {
    for is_compacted in [false, true] {
        let mut site = Site::new();
        let (s, p) = (site.connect(lasting("s")), site.connect(connect("p")));
        site.subscribe(s, vec![filter("t", AtLeastOnce)]);
        site.send(p, message("t", AtLeastOnce, "sent"));
        assert_eq!(site.taken(s).len(), 1);
        site.send(p, message("t", AtLeastOnce, "queued while connected"));
        site.lose(s);
        site.send(p, message("t", AtLeastOnce, "queued while offline"));
        if is_compacted {
            site.records = site.broker.compact(CompactionCursor::default(), 1 << 20).0;
        }
        site.restart();
        site.restart();
        assert_eq!(dup_flags(&mut site), [true, false, false]);
    }
}

#[test]
fn possibly_delivered_messages_have_dup_flag_after_crash() {
    let mut site = Site::new();
    let (s, p) = (site.connect(lasting("s")), site.connect(connect("p")));
    site.subscribe(s, vec![filter("t", ExactlyOnce)]);
    for qos in [AtLeastOnce, ExactlyOnce, AtLeastOnce] {
        site.send(p, message("t", qos, "x"));
    }
    site.restart();
    site.restart();
    assert_eq!(dup_flags(&mut site), [true, false, false], "nothing passes a QoS 2 message that was never sent");
}

#[test]
fn session_expiring_with_queued_messages_is_reported() {
    let mut site = Site::new();
    waiting(&mut site);
    site.pass(3600);
    assert_eq!(site.notices, [Notice::SessionExpired { client_id: "s".into(), messages: 2 }]);
    assert_eq!(site.broker.counts().dropped.expired, 2);
}

#[test]
fn outbound_qos_2_exchange_resumes_with_pubrel_after_crash() {
    let mut site = Site::new();
    waiting(&mut site);
    let (s, _) = site.resumes(lasting("s"));
    let id = site.taken(s)[1].packet_id.unwrap();
    site.restart();
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.taken(s)[1].packet_id, Some(id));
    site.packet(s, Packet::Pubrec(ack(id)));
    site.restart();
    let (s, _) = site.resumes(lasting("s"));
    assert!(site.take(s).contains(&Packet::Pubrel(ack(id))));
    site.packet(s, Packet::Pubcomp(ack(id)));
    site.restart();
    assert_eq!(site.broker.counts().queued, 1);
}

#[test]
fn session_and_message_ids_are_not_reused_after_restart() {
    let mut site = Site::new();
    let p = waiting(&mut site);
    let (PublishOutcome::New { name: Some(first), .. }, _) = site.publish(p, message("t", ExactlyOnce, "3")) else {
        panic!()
    };
    site.restart();
    let (p, _) = site.resumes(lasting("p"));
    let other = Publish { packet_id: Some(pid(2)), ..message("t", ExactlyOnce, "4") };
    let (PublishOutcome::New { name: Some(second), .. }, _) = site.publish(p, other) else { panic!() };
    assert_eq!(first.session, second.session);
    assert_ne!(first.number, second.number);
    site.stored(p, &[(pid(2), Ok(()))]);
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.payloads(s), ["1", "2", "4"], "in order");
}

#[test]
fn mqtt_broker_restore_ignores_journal_records_of_unknown_sessions() {
    let mut site = Site::new();
    waiting(&mut site);
    let records = site.records.clone();
    site.broker = Broker::new(limits(), 5, site.today.clone());
    for record in records.into_iter().filter(|r| !matches!(r, BrokerRecord::Session(_))) {
        site.broker.restore(record);
    }
    assert_eq!(site.broker.counts(), Counts::default());
}

#[test]
fn gateway_retained_messages_survive_restart_only_when_marked_persistent() {
    let mut site = Site::new();
    let of_gateway = |topic: &str, payload: &'static str| AppMessage {
        topic: topic.into(),
        qos: AtLeastOnce,
        retain: true,
        payload: Bytes::from_static(payload.as_bytes()),
        properties: None,
        expires_at: None,
        publisher: None,
    };
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("$SYS/#", AtLeastOnce), filter("cmd", AtLeastOnce), filter("#", AtLeastOnce)]);
    for (message, keep) in [(of_gateway("$SYS/x", "1"), false), (of_gateway("cmd", "2"), true)] {
        let reaction = site.broker.publish_local(site.now, Source::Gateway, message, keep);
        site.shell(reaction);
    }
    assert_eq!(site.payloads(s), ["1", "2"]);
    assert_eq!(site.broker.counts().retained, 2);
    site.restart();
    assert_eq!(site.broker.counts().retained, 1);
    let reaction = site.broker.publish_local(site.now, Source::Gateway, of_gateway("cmd", ""), true);
    site.shell(reaction);
    site.restart();
    assert_eq!(site.broker.counts().retained, 0);
}

/// Compacts the live state into batches of about `max_bytes`.
fn tidied(site: &Site, max_bytes: usize) -> Vec<Vec<BrokerRecord>> {
    let (mut pieces, mut cursor) = (Vec::new(), Some(CompactionCursor::default()));
    while let Some(at) = cursor {
        let (records, next) = site.broker.compact(at, max_bytes);
        pieces.push(records);
        cursor = next;
    }
    pieces
}

#[test]
fn incremental_session_compaction_restores_the_same_state() {
    let mut site = Site::new();
    let p = waiting(&mut site);
    for n in 0..30 {
        site.send(p, message("t", ExactlyOnce, &"x".repeat(n)));
        site.send(p, Publish { retain: true, ..message(&format!("r/{}", n % 10), AtLeastOnce, "y") });
    }
    site.publish(p, Publish { packet_id: Some(pid(99)), ..message("t", ExactlyOnce, "intent") });
    let whole: Vec<_> = tidied(&site, usize::MAX).concat();
    for max_bytes in [1, 300, 1_000, 100_000] {
        let pieces = tidied(&site, max_bytes);
        assert!(pieces.len() > 1 || max_bytes == 100_000);
        let largest = pieces.iter().map(|p| p.iter().map(|r| record_codec::encode(r).len()).sum::<usize>()).max();
        assert!(largest < Some(max_bytes + 400), "{largest:?} {max_bytes}");
        // Restores both with and without the old records.
        for mut records in [site.records.clone(), Vec::new()] {
            records.extend(pieces.concat());
            let mut again = Site::new();
            again.records = records;
            again.broker = Broker::new(limits(), 5, site.today.clone());
            again.records.clone().into_iter().for_each(|r| again.broker.restore(r));
            assert_eq!(tidied(&again, usize::MAX).concat(), whole, "{max_bytes}");
            assert_eq!(again.broker.counts().queued_bytes, site.broker.counts().queued_bytes);
        }
    }
}

/// Otherwise devices that do not return after a power failure would stay "online" forever.
#[test]
fn retained_will_of_non_persistent_session_is_published_after_crash() {
    for tidy in [false, true] {
        let mut site = Site::new();
        for name in ["stays", "leaves"] {
            let mut connect = with_will(connect(name), name, 0);
            connect.will.as_mut().unwrap().message.retain = true;
            let client = site.connect(connect);
            if name == "leaves" {
                site.bye(client);
            }
        }
        if tidy {
            site.records = tidied(&site, usize::MAX).concat();
        }
        site.restart();
        site.restart();
        let topics: Vec<_> = site.published.iter().map(|will| &*will.message.topic).collect();
        assert_eq!(topics, ["stays"], "once, and not of who said goodbye");
        assert_eq!((site.broker.counts().retained, site.broker.counts().sessions), (1, 0));
    }
}

/// Messages that arrive together with a failed journal write are not stored, and a departing client does not resend
/// them.
#[test]
fn ending_non_persistent_session_writes_no_journal_records() {
    let mut site = Site::new();
    let mut connect = with_will(connect("a"), "state", 0);
    connect.will.as_mut().unwrap().message.retain = true;
    let client = site.connect(connect);
    let (published, said) = site.publish(client, message("t", AtLeastOnce, "the last word"));
    assert!(matches!(published, PublishOutcome::New { .. }) && said.records.is_empty());
    assert!(site.disconnect(client, ReasonCode::SUCCESS, None).records.is_empty());
}

/// A clock without a battery reads 2099 for one start and is then correct. That must not expire all sessions and their
/// queues.
#[test]
fn one_start_with_future_clock_expires_no_session() {
    let mut site = Site::new();
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("t", AtLeastOnce)]);
    site.bye(s);
    let p = site.connect(connect("p"));
    site.send(p, message("t", AtLeastOnce, "kept"));
    site.send(p, with(message("t", AtLeastOnce, "late"), |p| p.message_expiry_s = Some(60)));
    site.pass(1_800);
    for away_ms in [73 * 365 * 86_400_000, 0, PLAUSIBLE_DOWNTIME_MAX_MS + 1] {
        site.restart_after(away_ms);
        assert_eq!(site.broker.counts().sessions, 1, "{away_ms}");
    }
    // The session keeps its remaining lifetime.
    site.pass(1_799);
    let (s, present) = site.resumes(lasting("s"));
    assert!(present);
    assert_eq!(site.payloads(s), ["kept"], "a message that says until when it is wanted is not delivered after that");
    site.bye(s);
    site.restart_after(3_600_000);
    assert_eq!(site.broker.counts().sessions, 0, "a time that can be believed counts");
}
