//! Tests the limits on client state other than queued messages. Each limit is checked before the state is stored.

use std::assert_matches;

use super::*;

/// Returns a site with a small per-client allowance and a small shared budget.
fn tight() -> Site {
    let session_memory = MemoryLimit { guaranteed: 1_000, shared: 2_000 };
    Site::with(Limits { session_memory, receive_max: 100, ..limits() })
}

fn large_will(connect: Connect, bytes: usize) -> Connect {
    let message = Publish { payload: vec![b'x'; bytes].into(), ..message("will", AtLeastOnce, "") };
    Connect { will: Some(Will { message, delay_s: 3600 }), ..connect }
}

/// Connects a client that uses up the shared budget.
fn hog(site: &mut Site) -> ConnectionId {
    let hog = site.connect(large_will(lasting("hog"), 2_600));
    assert!(site.broker.sessions.queue_budget.state_bytes > 1_500, "{}", site.broker.sessions.queue_budget.state_bytes);
    hog
}

fn check_books(site: &Site) {
    let [booked, there] = site.broker.sessions.tracked_and_actual_usage();
    assert_eq!(booked, there);
    assert!(booked.3 <= site.broker.sessions.limits.session_memory.shared);
}

#[test]
fn will_beyond_memory_budget_is_rejected_without_side_effects() {
    let mut site = tight();
    let a = site.connect(large_will(lasting("a"), 600));
    site.subscribe(a, vec![filter("t", AtLeastOnce)]);
    let hog = hog(&mut site);
    let (records, ended) = (site.records.len(), site.kicked.len());
    for connect in [lasting("a"), connect("a"), lasting("new"), connect("new")] {
        assert_eq!(site.refused(large_will(connect, 1_500), anonymous()), ReasonCode::QUOTA_EXCEEDED);
    }
    assert_eq!(site.refused(large_will(v311("new", false), 1_500), anonymous()), ReasonCode::SERVER_UNAVAILABLE);
    assert_eq!((site.records.len(), site.kicked.len(), site.broker.counts().sessions), (records, ended, 2));
    assert!(site.published.is_empty());
    // Every client may have a small will, also as a replacement for a large one.
    site.connect(large_will(lasting("new"), 300));
    let (a, resumed) = site.resumes(large_will(lasting("a"), 500));
    assert!(resumed);
    site.bye(a);
    assert!(site.resumes(lasting("a")).1);
    check_books(&site);
    assert_eq!(site.notices.len(), 1, "it is said once a minute: {:?}", site.notices);
    site.bye(hog);
    site.connect(large_will(lasting("new"), 2_000));
    check_books(&site);
}

#[test]
fn mqtt_will_is_limited_to_64_kib() {
    let mut site = Site::new();
    let mut large = large_will(connect("a"), 10);
    let properties = Properties { user: vec![("n".repeat(100), "v".repeat(65_500))], ..Properties::default() };
    large.will.as_mut().unwrap().message.properties = Some(Box::new(properties));
    assert_eq!(site.refused(large.clone(), anonymous()), ReasonCode::PACKET_TOO_LARGE);
    let v311 = Connect { version: Version::V311, ..large_will(v311("a", true), 65_535) };
    assert_eq!(site.refused(v311, anonymous()), ReasonCode::NOT_AUTHORIZED);
    site.connect(large_will(connect("a"), 65_000));
}

#[test]
fn subscription_beyond_memory_budget_is_rejected_until_space_is_freed() {
    let mut site = tight();
    let hog = hog(&mut site);
    let a = site.connect(lasting("a"));
    let names = ["1", "2", "3", "4", "5", "6", "7", "8"];
    let reasons = site.subscribe(a, names.map(|name| filter(name, AtLeastOnce)).to_vec());
    let granted = reasons.iter().filter(|reason| !reason.is_error()).count();
    assert!((2..8).contains(&granted), "{reasons:?}");
    assert!(reasons[granted..].iter().all(|reason| *reason == ReasonCode::QUOTA_EXCEEDED), "{reasons:?}");
    assert_eq!(site.broker.counts().subscriptions, granted);
    check_books(&site);
    // Repeating a subscription needs no space, and unsubscribing frees space.
    assert_eq!(site.subscribe(a, vec![filter("1", ExactlyOnce)]), [ReasonCode(2)]);
    assert_eq!(site.unsubscribe(a, &["2"]), [ReasonCode::SUCCESS]);
    assert_eq!(site.subscribe(a, vec![filter("8", AtLeastOnce)]), [ReasonCode(1)]);
    site.bye(hog);
    site.connect(connect("hog"));
    assert_eq!(site.subscribe(a, vec![filter("7", AtLeastOnce)]), [ReasonCode(1)]);
    check_books(&site);
}

#[test]
fn subscription_memory_cost_includes_filter_levels() {
    let mut site = tight();
    let deep = |n: usize, name: &str| filter(&[&vec!["a"; n - 1].join("/"), name].join("/"), AtMostOnce);
    let flat = filter(&"a".repeat(deep(20, "1").filter.len()), AtMostOnce);
    let a = site.connect(lasting("a"));
    assert_eq!(
        site.subscribe(a, vec![deep(20, "1"), deep(20, "2"), flat]),
        [ReasonCode(0), ReasonCode::QUOTA_EXCEEDED, ReasonCode(0)]
    );
    let b = site.connect(lasting("b"));
    assert_eq!(site.subscribe(b, vec![deep(5, "1"), deep(20, "1")]), [ReasonCode(0), ReasonCode::QUOTA_EXCEEDED]);
    check_books(&site);
    site.unsubscribe(a, &[&deep(20, "1").filter]);
    assert_eq!(site.subscribe(b, vec![deep(20, "1")]), [ReasonCode(0)]);
}

#[test]
fn client_withholding_pubrel_is_disconnected_even_across_reconnects() {
    for version in [Version::V311, Version::V5] {
        let mut site = Site::with(Limits { receive_max: 3, ..limits() });
        let connect = || Connect { version, ..lasting("a") };
        let publish = |id| Publish { packet_id: Some(pid(id)), ..message("t", ExactlyOnce, "x") };
        let mut a = site.connect(connect());
        for id in 1..=30 {
            assert_matches!(site.publish(a, publish(id)).0, PublishOutcome::New { .. }, "{id}");
            site.stored(a, &[(pid(id), Ok(()))]);
            if id % 3 == 0 {
                site.lose(a);
                a = site.connect(connect());
            }
        }
        // A known packet ID is acknowledged again and can be released.
        assert_eq!(site.publish(a, publish(7)).1.replies, [Packet::Pubrec(ack(pid(7)))]);
        let (_, reaction) = site.publish(a, publish(31));
        assert_eq!(reaction.close.map(|c| c.0), Some(ReasonCode::RECEIVE_MAXIMUM_EXCEEDED), "{version:?}");
        site.lose(a);
        let a = site.connect(connect());
        assert_eq!(site.packet(a, Packet::Pubrel(ack(pid(7)))).replies, [Packet::Pubcomp(ack(pid(7)))]);
        assert_matches!(site.publish(a, publish(31)).0, PublishOutcome::New { .. });
        check_books(&site);
    }
}

#[test]
fn exhausted_mqtt_session_memory_rejects_qos_2_publishes_but_accepts_qos_1() {
    let mut site = tight();
    let hog = hog(&mut site);
    let (a, b) = (site.connect(lasting("a")), site.connect(v311("b", false)));
    let publish = |id| Publish { packet_id: Some(pid(id)), ..message("t", ExactlyOnce, "x") };
    let mut refused = None;
    for id in 1..=100 {
        let (published, reaction) = site.publish(a, publish(id));
        if let [Packet::Pubrec(answer)] = &reaction.replies[..] {
            assert_eq!((answer.reason, reaction.reason_strings.len()), (ReasonCode::QUOTA_EXCEEDED, 1));
            refused = Some(id);
            break;
        }
        assert_matches!(published, PublishOutcome::New { .. });
        site.stored(a, &[(pid(id), Ok(()))]);
    }
    let refused = refused.expect("an end");
    assert!(refused > 5, "{refused}: a session has room for some");
    assert_eq!(site.send(a, message("t", AtLeastOnce, "x")), Some(ReasonCode::SUCCESS));
    check_books(&site);
    let mut closed = None;
    for id in 1..=100 {
        closed = site.publish(b, publish(id)).1.close;
        if closed.is_some() {
            break;
        }
        site.stored(b, &[(pid(id), Ok(()))]);
    }
    assert_eq!(closed.map(|c| c.0), Some(ReasonCode::QUOTA_EXCEEDED));
    site.bye(hog);
    site.connect(connect("hog"));
    assert_matches!(site.publish(a, publish(refused)).0, PublishOutcome::New { .. });
}

#[test]
fn topic_aliases_are_limited_in_length_and_charged_to_budget() {
    let alias = |topic: &str, n| with(message(topic, AtMostOnce, "x"), |p| p.topic_alias = NonZeroU16::new(n));
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    assert!(site.publish(a, alias(&"t".repeat(1_024), 1)).1.close.is_none());
    let close = site.publish(a, alias(&"t".repeat(1_025), 1)).1.close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::QUOTA_EXCEEDED));

    let mut site = tight();
    let hog = hog(&mut site);
    let a = site.connect(connect("a"));
    assert!(site.publish(a, alias(&"t".repeat(500), 1)).1.close.is_none());
    for _ in 0..10 {
        assert!(site.publish(a, alias(&"u".repeat(500), 1)).1.close.is_none(), "in place of another");
    }
    check_books(&site);
    let close = site.publish(a, alias(&"t".repeat(900), 2)).1.close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::QUOTA_EXCEEDED));
    site.lose(a);
    site.bye(hog);
    check_books(&site);
}

#[test]
fn long_topic_gets_no_outbound_alias() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let s = site.connect(Connect { topic_alias_maximum: 4, ..connect("s") });
    site.subscribe(s, vec![filter("#", AtMostOnce)]);
    let long = "t".repeat(1_025);
    for topic in [long.as_str(), "short"] {
        site.send(a, message(topic, AtMostOnce, "x"));
        let sent = site.taken(s);
        assert_eq!(sent[0].properties.as_ref().and_then(|p| p.topic_alias).is_some(), topic == "short");
    }
    check_books(&site);
}

#[test]
fn retained_topic_over_1024_bytes_is_rejected_and_reported() {
    let mut site = Site::new();
    let long = Publish { retain: true, ..message(&"t".repeat(1_025), AtLeastOnce, "x") };
    let a = site.connect(connect("a"));
    let (_, reaction) = site.publish(a, long.clone());
    assert_matches!(&reaction.replies[..], [Packet::Puback(answer)] if answer.reason == ReasonCode::QUOTA_EXCEEDED);
    assert_eq!(reaction.reason_strings.len(), 1);
    let b = site.connect(v311("b", true));
    site.pass(60);
    assert_eq!(site.send(b, long), Some(ReasonCode::SUCCESS), "3.1.1 cannot be told");
    assert_eq!(site.broker.counts().retained, 0);
    let name = "t".repeat(256);
    let client = |id: &str| Notice::Limited { what: LimitKind::Retained, name: name.clone(), client_id: id.into() };
    assert_eq!(site.notices, [client("a"), client("b")]);
}

#[test]
fn one_authenticated_mqtt_client_cannot_use_all_retained_message_capacity() {
    let retain = |topic: String| Publish { retain: true, ..message(&topic, AtLeastOnce, "x") };
    let mut site = Site::new();
    let anybody = site.connect(connect("a"));
    site.send(anybody, retain("devices/greedy/10".to_owned()));
    let max_retained_bytes = 20 * site.broker.counts().retained_bytes;
    for limits in [Limits { max_retained: 20, ..limits() }, Limits { max_retained: 99, max_retained_bytes, ..limits() }]
    {
        let mut site = Site::with(limits);
        // Usage from before a restart still counts after it.
        for _ in 0..2 {
            let (greedy, ..) = site.try_connect(connect("g"), client_identity("greedy", &[]));
            let answers = (10..30).map(|n| site.send(greedy, retain(format!("devices/greedy/{n}"))));
            assert_eq!(answers.filter(|answer| *answer == Some(ReasonCode::SUCCESS)).count(), 15);
            let (modest, ..) = site.try_connect(connect("m"), client_identity("modest", &[]));
            assert_eq!(site.send(modest, retain("devices/modest/10".to_owned())), Some(ReasonCode::SUCCESS));
            site.restart();
        }
        assert_eq!(site.broker.counts().retained, 16);
    }
}

#[test]
fn mqtt_client_over_its_retained_quota_can_still_replace_its_retained_message() {
    let retain = |payload: &str| Publish { retain: true, ..message("t", AtLeastOnce, payload) };
    let mut site = Site::new();
    let anybody = site.connect(connect("a"));
    site.send(anybody, retain("1"));
    // With one retained value, the client holds four times the remaining space.
    let max_retained_bytes = site.broker.counts().retained_bytes * 5 / 4;
    let mut site = Site::with(Limits { max_retained_bytes, ..limits() });
    let (greedy, ..) = site.try_connect(connect("g"), client_identity("greedy", &[]));
    let long = "1".repeat(max_retained_bytes);
    for (value, answer) in
        [("9", ReasonCode::SUCCESS), ("10", ReasonCode::SUCCESS), (&*long, ReasonCode::QUOTA_EXCEEDED)]
    {
        assert_eq!(site.send(greedy, retain(value)), Some(answer), "{value}");
    }
    site.subscribe(greedy, vec![filter("t", AtLeastOnce)]);
    assert_eq!(site.payloads(greedy), ["10"]);
}

#[test]
fn mqtt_client_enlarging_its_retained_message_cannot_use_all_retained_capacity() {
    let retain =
        |topic: &str, bytes: usize| Publish { retain: true, ..message(topic, AtLeastOnce, &"x".repeat(bytes)) };
    let mut site = Site::with(Limits { max_retained_bytes: 4_000, ..limits() });
    let (greedy, ..) = site.try_connect(connect("g"), client_identity("greedy", &[]));
    let longest = (1..4_000).take_while(|n| site.send(greedy, retain("g", *n)) == Some(ReasonCode::SUCCESS)).count();
    let (modest, ..) = site.try_connect(connect("m"), client_identity("modest", &[]));
    for bytes in [1, 2] {
        assert_eq!(site.send(modest, retain("m", bytes)), Some(ReasonCode::SUCCESS), "{bytes}");
    }
    assert_eq!(site.send(greedy, retain("g", longest)), Some(ReasonCode::SUCCESS), "it takes no more than before");
}

#[test]
fn resent_qos_2_message_is_accepted_when_retained_message_limit_is_reached() {
    let retain = |topic: &str| Publish { retain: true, ..message(topic, ExactlyOnce, "x") };
    let mut site = Site::with(Limits { max_retained: 1, ..limits() });
    let a = site.connect(lasting("a"));
    let (PublishOutcome::New { name, .. }, _) = site.publish(a, retain("1")) else { panic!() };
    site.lose(a);
    // Another client has taken the slot in the meantime.
    let b = site.connect(connect("b"));
    assert_eq!(site.send(b, retain("2")), Some(ReasonCode::SUCCESS));
    let (a, _) = site.resumes(lasting("a"));
    let (published, reaction) = site.publish(a, Publish { dup: true, ..retain("1") });
    assert_matches!(published, PublishOutcome::New { name: again, .. } if again == name, "{reaction:?}");
    assert_eq!(site.stored(a, &[(pid(1), Ok(()))]).replies, [Packet::Pubrec(ack(pid(1)))]);
    assert_eq!((site.broker.counts().retained, site.broker.counts().dropped.not_retained), (1, 1));
}

/// If the stored state exceeds a lowered limit, all of it is restored and only growth is rejected.
#[test]
fn mqtt_sessions_are_restored_even_if_they_exceed_a_lowered_memory_limit() {
    let mut site = Site::new();
    let mut absent = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let client = site.connect(large_will(lasting(name), 5_000));
        site.subscribe(client, vec![filter("x/#", AtLeastOnce)]);
        absent.push(client);
    }
    site.broker.sessions.limits.session_memory = MemoryLimit { guaranteed: 1_000, shared: 2_000 };
    site.restart();
    assert_eq!(site.broker.counts().sessions, 4);
    assert_eq!(site.refused(large_will(lasting("e"), 1_500), anonymous()), ReasonCode::QUOTA_EXCEEDED);
    let (a, resumed) = site.resumes(lasting("a"));
    assert!(resumed);
    assert_eq!(site.unsubscribe(a, &["x/#"]), [ReasonCode::SUCCESS]);
    site.connect(connect("a"));
    for name in ["b", "c", "d"] {
        site.connect(connect(name));
    }
    check_books(&site);
    site.connect(large_will(lasting("e"), 1_500));
}

/// Retained messages need no queue, but in-flight ones use the shared budget and disk space.
#[test]
fn unacknowledged_retained_deliveries_stay_within_queue_budget() {
    let mut site =
        Site::with(Limits { max_total_bytes: 20_000, max_sessions: 100, max_retained_bytes: 1 << 20, ..limits() });
    let a = site.connect(connect("a"));
    for topic in ["1", "2", "3"] {
        site.send(a, Publish { retain: true, ..message(topic, AtLeastOnce, &"x".repeat(5_000)) });
    }
    let mut got = 0;
    for n in 0..20 {
        let s = site.connect(lasting(&n.to_string()));
        site.subscribe(s, vec![filter("#", AtLeastOnce)]);
        got += site.taken(s).len();
        assert!(site.broker.counts().queue_budget_bytes <= 20_000, "{}", site.broker.counts().queue_budget_bytes);
    }
    assert!((3..60).contains(&got), "{got}");
    check_books(&site);
    // Other subscribers wait and receive their messages when space is available.
    let last = site.connect(lasting("last"));
    site.subscribe(last, vec![filter("#", AtLeastOnce)]);
    let reaction = site.broker.next_packets(site.now, last, 1_000, usize::MAX);
    assert!(reaction.poll_later && reaction.replies.is_empty(), "{reaction:?}");
    for n in 0..20 {
        site.connect(connect(&n.to_string()));
    }
    assert_eq!(site.payloads(last).len(), 3);
    assert_eq!(site.broker.counts().dropped, counts::DropCounts::default());
    // Messages queued for offline sessions are evicted, so retained ones get through one at a time.
    let mut site = Site::with(Limits { max_total_bytes: 20_000, ..limits() });
    let a = site.connect(connect("a"));
    let absent = site.connect(lasting("absent"));
    site.subscribe(absent, vec![filter("queue", AtLeastOnce)]);
    site.bye(absent);
    for _ in 0..30 {
        site.send(a, message("queue", AtLeastOnce, &"x".repeat(1_000)));
    }
    for topic in ["1", "2", "3"] {
        site.send(a, Publish { retain: true, ..message(topic, AtLeastOnce, &"x".repeat(5_000)) });
    }
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("+", AtLeastOnce)]);
    assert_eq!(site.payloads(s).len(), 3);
}

/// A message is queued for each session that subscribes to its topic.
#[test]
fn abandoned_sessions_of_one_identity_cannot_multiply_queued_messages() {
    let mut site = Site::with(Limits { max_sessions: 1_000, max_matches: 20, ..limits() });
    let all = || vec![filter("site/#", AtLeastOnce)];
    let (modest, ..) = site.try_connect(lasting("m"), client_identity("modest", &[]));
    site.subscribe(modest, all());
    site.lose(modest);
    for n in 0..300 {
        let (greedy, ..) = site.try_connect(lasting(&n.to_string()), client_identity("greedy", &[]));
        assert_eq!(site.subscribe(greedy, all()), [ReasonCode(1)], "a client that comes with another id each time");
        site.lose(greedy);
    }
    let sender = site.connect(connect("sender"));
    site.send(sender, message("site/x", AtLeastOnce, "x"));
    assert_eq!(site.broker.counts().queued, 21);
    // The limit also holds after a restart. A connected session is never evicted for another.
    site.restart();
    let [a, b, c] = ["a", "b", "c"].map(|name| site.try_connect(lasting(name), client_identity("greedy", &[])).0);
    let all_below = |levels| format!("site{}/#", "/+".repeat(levels));
    let ten = || (0..10).map(|levels| filter(&all_below(levels), AtLeastOnce)).collect();
    assert_eq!(site.subscribe(a, ten()), [ReasonCode(1); 10]);
    assert_eq!(site.subscribe(b, ten()), [ReasonCode(1); 10]);
    assert_eq!(site.subscribe(c, ten()), [ReasonCode::QUOTA_EXCEEDED; 10]);
    site.unsubscribe(a, &[&all_below(0)]);
    assert_eq!(site.subscribe(c, vec![filter(&all_below(0), AtLeastOnce)]), [ReasonCode(1)]);
    assert!(site.broker.sessions.owners_are_consistent());
}

#[test]
fn greedy_subscriber_leaves_subscription_capacity_for_others() {
    for greedy in ["", "greedy"] {
        let mut site =
            Site::with(Limits { session_memory: MemoryLimit { guaranteed: 1_300, shared: 46_000 }, ..limits() });
        let filters = |n| (0..n).map(|n| filter(&format!("a/b/c/d/e/f/g/h/i/{n}"), AtMostOnce)).collect::<Vec<_>>();
        let mut answers = Vec::new();
        for n in 0..8 {
            let (client, ..) = site.try_connect(connect(&n.to_string()), client_identity(greedy, &[]));
            answers.extend(site.subscribe(client, filters(10)));
        }
        let refused = answers.iter().filter(|answer| **answer == ReasonCode::QUOTA_EXCEEDED).count();
        assert!((30..60).contains(&refused), "{refused} of {}", answers.len());
        let (modest, ..) = site.try_connect(connect("m"), client_identity("modest", &[]));
        assert_eq!(site.subscribe(modest, filters(5)), [ReasonCode(0); 5], "beside {greedy:?}");
        check_books(&site);
        assert!(site.broker.sessions.owners_are_consistent());
    }
}

/// Several machines share a credential, and some of them only publish.
#[test]
fn offline_sessions_without_subscriptions_do_not_block_subscribing() {
    let mut site = Site::with(Limits { max_matches: 1, ..limits() });
    for name in ["publishes", "subscribes"] {
        let (machine, ..) = site.try_connect(lasting(name), client_identity("factory", &[]));
        if name == "subscribes" {
            site.subscribe(machine, vec![filter("a", AtLeastOnce)]);
        }
        site.lose(machine);
    }
    site.restart();
    let (next, ..) = site.try_connect(lasting("next"), client_identity("factory", &[]));
    assert_eq!(site.subscribe(next, vec![filter("a", AtLeastOnce)]), [ReasonCode(1)]);
    let (_, connack, _) = site.try_connect(lasting("publishes"), client_identity("factory", &[]));
    assert!(connack.session_present, "it was in nobody's way");
    assert!(site.broker.sessions.owners_are_consistent());
}

/// Models Home Assistant with 20,000 entities. A limit of 100 subscriptions silently left most of them without updates.
#[test]
fn one_mqtt_client_can_hold_twenty_thousand_subscriptions() {
    let mut config = tidegate_config::EdgeConfig::default();
    config.identity.max_connections = 1;
    let mut site = Site::with(crate::limits::limits(&config));
    let topic = |n: usize| format!("homeassistant/binary_sensor/0x00158d00{n:08x}/occupancy/state");
    let (client, ..) = site.try_connect(lasting("home-assistant"), client_identity("home-assistant", &[]));
    for n in 0..20_000 {
        assert_eq!(site.subscribe(client, vec![filter(&topic(n), AtMostOnce)]), [ReasonCode(0)], "{n}");
    }
    site.restart();
    let (client, connack, _) = site.try_connect(lasting("home-assistant"), client_identity("home-assistant", &[]));
    assert!(connack.session_present);
    let sensor = site.connect(connect("sensor"));
    for n in [0, 99, 100, 19_999] {
        site.send(sensor, message(&topic(n), AtMostOnce, &n.to_string()));
        assert_eq!(site.payloads(client), [n.to_string()]);
    }
    // A limit still applies, other clients can still subscribe, and the operator is notified.
    let refused = (20_000..60_000).find(|n| site.subscribe(client, vec![filter(&topic(*n), AtMostOnce)])[0].is_error());
    let refused = topic(refused.expect("an end"));
    assert_eq!(site.denied, [DeniedOperation::Limited(refused.clone())]);
    let (what, client_id) = (LimitKind::Subscription, "home-assistant".into());
    assert_eq!(site.notices, [Notice::Limited { what, name: refused, client_id }]);
    let (other, ..) = site.try_connect(connect("other"), client_identity("other", &[]));
    assert_eq!(
        site.subscribe(other, (0..1_000).map(|n| filter(&topic(n), AtMostOnce)).collect()),
        [ReasonCode(0); 1_000]
    );
}

/// The cost of a message depends on the number of matching filters, not on the total.
#[test]
fn mqtt_subscription_overlap_limit_rejects_only_filters_matching_the_same_topics() {
    for name in ["", "greedy"] {
        let mut site = Site::with(Limits { max_matches: 10, ..limits() });
        let (client, ..) = site.try_connect(connect("a"), client_identity(name, &[]));
        let devices =
            |n: usize| vec![filter(&format!("tele/{n}/+"), AtMostOnce), filter(&format!("tele/{n}"), AtMostOnce)];
        assert_eq!(site.subscribe(client, (0..100).flat_map(devices).collect()), [ReasonCode(0); 200]);
        let groups = (0..20).map(|n| filter(&format!("$share/{n}/#"), AtMostOnce)).collect();
        let reasons = site.subscribe(client, groups);
        assert_eq!((&reasons[..8], &reasons[8..]), (&[ReasonCode(0); 8][..], &[ReasonCode::QUOTA_EXCEEDED; 12][..]));
        assert_eq!(site.denied.len(), 12);
        assert_matches!(&site.notices[..], [Notice::Limited { what: LimitKind::Overlap, .. }], "{:?}", site.notices);
        site.unsubscribe(client, &["$share/0/#"]);
        assert_eq!(site.subscribe(client, vec![filter("$share/9/#", AtMostOnce)]), [ReasonCode(0)]);
        assert!(site.broker.sessions.owners_are_consistent());
    }
}
