//! SUBSCRIBE, UNSUBSCRIBE, retained messages, shared subscriptions (MQTT 5.0 §3.8, §3.10, §4.8).

use super::*;

fn retain(topic: &str, qos: QoS, payload: &str) -> Publish {
    Publish { retain: true, ..message(topic, qos, payload) }
}

fn handling(filter: FilterOptions, retain_handling: RetainHandling) -> FilterOptions {
    FilterOptions { retain_handling, ..filter }
}

/// Paho `test_subscribe_failure`.
#[test]
fn suback_has_a_reason_code_for_each_filter() {
    let mut site = Site::new();
    let (a, ..) = site.try_connect(connect("a"), client_identity("", &["test/nosubscribe"]));
    let filters = vec![
        filter("x", ExactlyOnce),
        filter("test/nosubscribe", ExactlyOnce),
        filter("a/#/b", AtMostOnce),
        filter("$share/g", AtMostOnce),
        filter("$share/g/test/nosubscribe", AtMostOnce),
        filter("y", AtMostOnce),
    ];
    let (no, wrong) = (ReasonCode::NOT_AUTHORIZED, ReasonCode::TOPIC_FILTER_INVALID);
    assert_eq!(site.subscribe(a, filters), [ReasonCode(2), no, wrong, wrong, no, ReasonCode(0)]);
    assert_eq!(site.broker.counts().subscriptions, 2);
    let denied = ["test/nosubscribe", "$share/g/test/nosubscribe"].map(|f| DeniedOperation::Subscribe(f.to_owned()));
    assert_eq!(site.denied, denied);
}

/// Paho's `test_subscribe_failure` needs one topic denied, while its other tests need `#` and `+/+` allowed.
#[test]
fn denied_topic_is_not_delivered_through_wider_filter() {
    let deny_subscribe = ["test/secret".to_owned(), "devices/{device}/key".to_owned()].into();
    let mut site = Site::with(Limits { deny_subscribe, ..limits() });
    let (a, ..) = site.try_connect(lasting("a"), client_identity("press-7", &[]));
    let b = site.connect(connect("b"));
    let topics = ["test/open", "test/secret", "devices/press-7/key", "devices/press-8/key"];
    for topic in topics {
        site.send(b, retain(topic, AtLeastOnce, topic));
    }
    assert_eq!(site.subscribe(a, vec![filter("+/#", AtLeastOnce)]), [ReasonCode(1)]);
    let mut found = site.payloads(a);
    found.sort();
    assert_eq!(found, ["devices/press-8/key", "test/open"], "retained");
    let hidden = ["test/secret", "$share/g/test/secret", "devices/press-7/key"].map(|f| filter(f, AtLeastOnce));
    assert_eq!(site.subscribe(a, hidden.into()), [ReasonCode::UNSPECIFIED; 3]);
    for topic in topics {
        site.send(b, message(topic, AtMostOnce, topic));
        site.send(b, message(topic, AtLeastOnce, topic));
    }
    let open = ["test/open", "test/open", "devices/press-8/key", "devices/press-8/key"];
    assert_eq!(site.payloads(a), open);
    site.lose(a);
    for topic in topics {
        site.send(b, message(topic, AtLeastOnce, topic));
    }
    let (a, ..) = site.try_connect(lasting("a"), client_identity("press-7", &[]));
    assert_eq!(site.payloads(a), ["test/open", "devices/press-8/key"], "queued");
    // In a shared subscription, the message goes to a member that may receive it.
    let (c, ..) = site.try_connect(connect("c"), client_identity("press-8", &[]));
    for member in [a, c] {
        site.subscribe(member, vec![filter("$share/g/devices/#", AtLeastOnce)]);
    }
    for _ in 0..4 {
        site.send(b, message("devices/press-7/key", AtLeastOnce, "k"));
    }
    assert_eq!((site.payloads(a).len(), site.payloads(c).len()), (0, 4));
}

/// Paho `test_unsubscribe`.
#[test]
fn unsubscribe_stops_delivery_of_new_messages() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    site.subscribe(a, vec![filter("1", AtLeastOnce), filter("2", AtLeastOnce), filter("$share/g/3", AtLeastOnce)]);
    let none = ReasonCode::NO_SUBSCRIPTION_EXISTED;
    assert_eq!(
        site.unsubscribe(a, &["1", "3", "$share/g/3", "x", "#/x"]),
        [ReasonCode::SUCCESS, none, ReasonCode::SUCCESS, none, ReasonCode::TOPIC_FILTER_INVALID]
    );
    for topic in ["1", "2", "3"] {
        site.send(a, message(topic, AtLeastOnce, topic));
    }
    assert_eq!(site.payloads(a), ["2"]);
}

/// Paho `test_retained_message(s)`.
#[test]
fn retained_messages_are_sent_on_subscribe_and_cleared_by_empty_payload() {
    for version in [Version::V5, Version::V311] {
        let mut site = Site::new();
        let a = site.connect(Connect { version, ..connect("a") });
        for (topic, qos) in [("t/0", AtMostOnce), ("t/1", AtLeastOnce), ("t/2", ExactlyOnce)] {
            site.send(a, retain(topic, qos, topic));
        }
        site.subscribe(a, vec![filter("+/+", ExactlyOnce)]);
        let received = site.receive(a);
        let seen: Vec<_> = received.iter().map(|p| (&*p.topic, p.qos, p.retain)).collect();
        assert_eq!(seen, [("t/0", AtMostOnce, true), ("t/1", AtLeastOnce, true), ("t/2", ExactlyOnce, true)]);
        let b = site.connect(connect("b"));
        site.subscribe(b, vec![filter("t/1", AtMostOnce)]);
        assert_eq!(site.receive(b)[0].qos, AtMostOnce);
        for (topic, qos) in [("t/0", AtMostOnce), ("t/1", AtLeastOnce), ("t/2", ExactlyOnce)] {
            site.send(a, retain(topic, qos, ""));
        }
        let c = site.connect(connect("c"));
        site.subscribe(c, vec![filter("+/+", ExactlyOnce)]);
        assert!(site.take(c).is_empty());
        assert_eq!((site.broker.counts().retained, site.broker.counts().retained_bytes), (0, 0));
    }
}

#[test]
fn qos_2_message_is_retained_only_after_storage() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    site.publish(a, retain("t", ExactlyOnce, "x"));
    assert_eq!(site.broker.counts().retained, 0);
    site.stored(a, &[(pid(1), Ok(()))]);
    assert_eq!(site.broker.counts().retained, 1);
}

/// Paho `test_subscribe_options`.
#[test]
fn retain_handling_option_controls_retained_delivery() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.send(a, retain("t", AtLeastOnce, "x"));
    let t = || filter("t", AtLeastOnce);
    for (how, expected) in [
        (RetainHandling::DoNotSend, 0),
        (RetainHandling::SendIfNew, 0), // the subscription exists by now
        (RetainHandling::Send, 1),
        (RetainHandling::Send, 1),
    ] {
        site.subscribe(a, vec![handling(t(), how)]);
        assert_eq!(site.receive(a).len(), expected, "{how:?}");
    }
    site.unsubscribe(a, &["t"]);
    site.subscribe(a, vec![handling(t(), RetainHandling::SendIfNew)]);
    assert_eq!(site.receive(a).len(), 1);
    site.bye(a);
    let (a, _) = site.resumes(lasting("a"));
    site.subscribe(a, vec![handling(t(), RetainHandling::SendIfNew)]);
    assert_eq!(site.receive(a).len(), 0, "a resumed session has it");
}

/// Paho `test_subscribe_options`, `test_request_response`.
#[test]
fn no_local_and_retain_as_published_options_are_honored() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let b = site.connect(connect("b"));
    let no_local = FilterOptions { no_local: true, ..filter("t", ExactlyOnce) };
    site.subscribe(a, vec![no_local.clone()]);
    site.subscribe(b, vec![no_local]);
    site.send(a, message("t", AtLeastOnce, "from a"));
    assert!(site.take(a).is_empty());
    assert_eq!(site.payloads(b), ["from a"]);
    site.subscribe(
        b,
        vec![FilterOptions { retain_as_published: true, ..filter("u", ExactlyOnce) }, filter("v", ExactlyOnce)],
    );
    for (topic, retained) in [("u", false), ("u", true), ("v", false), ("v", true)] {
        site.send(a, Publish { retain: retained, ..message(topic, AtLeastOnce, "x") });
    }
    assert_eq!(site.receive(b).iter().map(|p| p.retain).collect::<Vec<_>>(), [false, true, false, false]);
    let shared = FilterOptions { no_local: true, ..filter("$share/g/t", AtMostOnce) };
    let subscribe = Subscribe { packet_id: pid(1), subscription_id: None, filters: vec![shared] };
    let close = site.packet(a, Packet::Subscribe(Box::new(subscribe))).close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR));
}

/// Paho `test_overlapping_subscriptions`, `test_subscribe_identifiers`.
#[test]
fn overlapping_subscriptions_deliver_once_with_highest_qos_and_all_identifiers() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let ids = |publish: &Publish| publish.properties.as_ref().map(|p| p.subscription_ids.clone()).unwrap_or_default();
    site.subscribe_as(a, vec![filter("t/#", ExactlyOnce)], Some(2));
    site.subscribe_as(a, vec![filter("t/+", AtLeastOnce)], Some(456_789));
    site.subscribe(a, vec![filter("t/c", AtMostOnce)]);
    site.send(a, message("t/c", ExactlyOnce, "x"));
    let received = site.receive(a);
    assert_eq!(received.len(), 1);
    assert_eq!(received[0].qos, ExactlyOnce);
    let mut seen = ids(&received[0]);
    seen.sort_unstable();
    assert_eq!(seen, [2, 456_789]);
    site.subscribe(a, vec![filter("t/#", ExactlyOnce)]);
    site.send(a, message("t", AtMostOnce, "x"));
    assert!(ids(&site.receive(a)[0]).is_empty(), "subscribed again without identifier");
    site.send(a, retain("t/r", AtLeastOnce, "x"));
    site.receive(a);
    site.subscribe_as(a, vec![filter("t/+", AtLeastOnce)], Some(7));
    assert_eq!(ids(&site.receive(a)[0]), [7], "of the subscription that asked for it");
}

/// Node-RED drops a message that has several subscription identifiers.
#[test]
fn node_red_gets_one_copy_per_subscription_identifier() {
    let mut site = Site::new();
    let id = "nodered0f1e2d3c4b5a6978";
    let a = site.connect(lasting(id));
    site.subscribe_as(a, vec![filter("#", AtMostOnce)], Some(1));
    site.subscribe_as(a, vec![filter("t/a", ExactlyOnce)], Some(2));
    site.subscribe_as(a, vec![filter("t/+", AtLeastOnce)], Some(3));
    site.subscribe(a, vec![filter("+/a", ExactlyOnce)]);
    let copies = |site: &mut Site, a| {
        let ids = |p: &Publish| p.properties.as_ref().map(|p| p.subscription_ids.clone()).unwrap_or_default();
        let mut copies: Vec<_> = site.receive(a).iter().map(|p| (ids(p), p.qos)).collect();
        copies.sort_by_key(|(ids, _)| ids.clone());
        copies
    };
    site.send(a, message("t/a", ExactlyOnce, "x"));
    let got = copies(&mut site, a);
    assert_eq!(got.iter().map(|(ids, _)| &ids[..]).collect::<Vec<_>>(), [[1], [2], [3]]);
    assert!(got.iter().any(|(_, qos)| *qos == ExactlyOnce), "the highest QoS [MQTT-3.3.4-2]: {got:?}");
    // The queued copies also survive a crash.
    site.bye(a);
    let p = site.connect(connect("p"));
    site.send(p, message("t/a", ExactlyOnce, "x"));
    site.restart();
    let (a, _) = site.resumes(lasting(id));
    let ids: Vec<_> = copies(&mut site, a).into_iter().flat_map(|(ids, _)| ids).collect();
    assert_eq!(ids, [1, 2, 3]);
}

/// Paho `test_shared_subscriptions`.
#[test]
fn shared_subscription_distributes_messages_evenly_among_members() {
    let mut site = Site::new();
    let members: Vec<_> = ["a", "b", "c"].iter().map(|name| site.connect(connect(name))).collect();
    site.send(members[0], retain("t", AtLeastOnce, "retained"));
    for &member in &members {
        site.subscribe(member, vec![filter("$share/g/t", ExactlyOnce), filter("$share/h/+", AtMostOnce)]);
        assert!(site.take(member).is_empty(), "no retained messages (§4.8.2)");
    }
    let p = site.connect(connect("p"));
    for _ in 0..30 {
        site.send(p, message("t", AtLeastOnce, "x"));
    }
    let each: Vec<_> = members.iter().map(|&m| site.receive(m)).collect();
    assert_eq!(each.iter().map(Vec::len).sum::<usize>(), 60, "one of each group");
    for qos in [AtLeastOnce, AtMostOnce] {
        let counts: Vec<_> = each.iter().map(|got| got.iter().filter(|p| p.qos == qos).count()).collect();
        assert!(counts.iter().all(|n| (7..=13).contains(n)), "{counts:?}");
    }
}

#[test]
fn shared_message_prefers_subscriber_that_can_receive_now() {
    let mut site = Site::new();
    let shared = || vec![filter("$share/g/t", AtLeastOnce)];
    let p = site.connect(connect("p"));
    let absent = site.connect(lasting("absent"));
    site.subscribe(absent, shared());
    site.bye(absent);
    site.send(p, message("t", AtLeastOnce, "kept"));
    let busy = site.connect(Connect { receive_maximum: NonZeroU16::MIN, ..connect("busy") });
    let free = site.connect(connect("free"));
    site.subscribe(busy, shared());
    site.subscribe(free, shared());
    for n in 0..10 {
        site.send(p, message("t", AtLeastOnce, &n.to_string()));
        site.payloads(free);
    }
    assert_eq!(site.taken(busy).len(), 1);
    assert_eq!(site.broker.counts().queued, 2, "one of them is that of the absent");
    let (absent, _) = site.resumes(lasting("absent"));
    assert_eq!(site.payloads(absent), ["kept"]);
    // QoS 0 messages are not queued for offline members.
    for c in [absent, busy, free] {
        site.bye(c);
    }
    site.send(p, message("t", AtMostOnce, "x"));
    let (absent, _) = site.resumes(lasting("absent"));
    let left = site.payloads(absent);
    assert!(left.len() == 1 && left[0] != "x", "{left:?}: what the busy one has left");
}

#[test]
fn all_retained_messages_are_delivered_despite_short_queue() {
    let mut site = Site::with(Limits { max_queued: 3, max_retained: 50, ..limits() });
    let p = site.connect(connect("p"));
    for n in 0..50 {
        site.send(p, retain(&format!("t/{n}"), AtLeastOnce, "x"));
    }
    let a = site.connect(lasting("a"));
    for _ in 0..3 {
        site.subscribe(a, vec![filter("t/#", AtLeastOnce); 3]);
    }
    assert_eq!(site.broker.counts().queued, 0, "they are fetched when it takes them");
    site.take(a);
    assert!(site.broker.counts().queued <= 3);
    site.lose(a);
    let (a, _) = site.resumes(lasting("a"));
    assert_eq!(site.receive(a).len(), 50, "all of them, and once however often it asks");
    site.unsubscribe(a, &["t/#"]);
    site.subscribe(a, vec![filter("t/#", AtLeastOnce)]);
    site.unsubscribe(a, &["t/#"]);
    assert_eq!(site.receive(a).len(), 0, "what it no longer wants does not come");
}

/// Otherwise a dashboard would show the stale value until the next update.
#[test]
fn retained_value_never_follows_newer_message_on_its_topic() {
    for qos in [AtMostOnce, AtLeastOnce, ExactlyOnce] {
        let mut site = Site::new();
        let p = site.connect(connect("p"));
        for topic in ["t/1", "t/2"] {
            site.send(p, retain(topic, ExactlyOnce, "retained"));
        }
        let s = site.connect(lasting("s"));
        site.subscribe(s, vec![filter("t/+", qos)]);
        for payload in ["new", "newer"] {
            site.send(p, message("t/2", ExactlyOnce, payload));
        }
        let seen = |p: &Publish| (p.topic.to_string(), String::from_utf8_lossy(&p.payload).into_owned(), p.retain);
        let got: Vec<_> = site.receive(s).iter().map(seen).collect();
        let of_2: Vec<_> = got.iter().filter(|(topic, ..)| topic == "t/2").map(|(_, p, r)| (&p[..], *r)).collect();
        assert_eq!(of_2, [("retained", true), ("new", false), ("newer", false)], "{qos:?}");
        assert_eq!(got.len(), 4, "each once");
    }
}

/// This holds at any QoS, even if the total or a single message exceeds the queue's byte limit.
#[test]
fn all_retained_messages_are_delivered_despite_queue_byte_limit() {
    for qos in [AtMostOnce, AtLeastOnce, ExactlyOnce] {
        let small = Limits { max_queued_bytes: 10_000, max_total_bytes: 20_000, ..limits() };
        let mut site = Site::with(Limits { max_retained: 200, ..small });
        let p = site.connect(connect("p"));
        for n in 0..100 {
            site.send(p, retain(&format!("t/{n}"), AtLeastOnce, &"x".repeat(if n == 50 { 30_000 } else { 2_000 })));
        }
        let a = site.connect(lasting("a"));
        site.subscribe(a, vec![filter("#", qos)]);
        assert_eq!(site.receive(a).len(), 100, "{qos:?}");
        assert_eq!(site.broker.counts().dropped, counts::DropCounts::default());
    }
}

#[test]
fn many_retained_messages_are_sent_to_new_subscriber_in_bounded_batches() {
    let many = Limits { max_retained: 10_000, ..limits() };
    let mut site = Site::with(Limits { max_retained_bytes: 8 << 20, ..many });
    let p = site.connect(connect("p"));
    for n in 0..10_000 {
        site.send(p, retain(&format!("{}/{n}", n % 100), AtMostOnce, "x"));
    }
    site.records.clear();
    let a = site.connect(lasting("a"));
    let filters: Vec<_> = (0..1_000).map(|n| filter(["#", "+/#"][n % 2], AtLeastOnce)).collect();
    let others: Vec<_> = (0..998).map(|n| filter(&format!("+/{n}/none"), AtLeastOnce)).collect();
    site.subscribe(a, filters.into_iter().chain(others).collect());
    assert_eq!(site.records.len(), 1_001, "a session, and each filter once");
    assert_eq!(site.broker.counts().queued, 0);
    let (mut seen, mut turns) = (0, 0);
    loop {
        let reaction = site.broker.next_packets(site.now, a, 64 << 10, usize::MAX);
        assert!(reaction.replies.len() <= retained_delivery::STEPS_MAX && site.broker.counts().queued <= 100);
        if reaction.replies.is_empty() && !reaction.wake.contains(&a) {
            break;
        }
        seen += reaction.replies.len();
        turns += 1;
    }
    assert_eq!(seen, 20_000);
    // Each of the 1,000 filters scans all retained messages, except for ranges that cannot match.
    assert!((20..20_000).contains(&turns), "{turns}");
}

mod pulls {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::topic::filter::matches;

    const FILTERS: [&str; 4] = ["#", "a/#", "+/1", "b/2"];

    #[derive(Clone, Debug)]
    enum Op {
        Retain { topic: usize, empty: bool },
        Subscribe { filters: Vec<usize>, qos: QoS },
        Unsubscribe { filter: usize },
        Take { max_bytes: usize },
        Acknowledge,
        Reconnect,
    }

    fn op() -> impl Strategy<Value = Op> {
        let qos = || prop_oneof![Just(AtMostOnce), Just(AtLeastOnce), Just(ExactlyOnce)];
        prop_oneof![
            4 => (0..12_usize, prop::bool::weighted(0.2)).prop_map(|(topic, empty)| Op::Retain { topic, empty }),
            3 => (prop::collection::vec(0..4_usize, 1..4), qos())
                .prop_map(|(filters, qos)| Op::Subscribe { filters, qos }),
            1 => (0..4_usize).prop_map(|filter| Op::Unsubscribe { filter }),
            4 => prop_oneof![Just(1), Just(100), Just(10_000)].prop_map(|max_bytes| Op::Take { max_bytes }),
            4 => Just(Op::Acknowledge),
            1 => Just(Op::Reconnect),
        ]
    }

    /// A subscriber with a window and a queue of two, and the payloads it must receive per filter and topic.
    struct Trial {
        site: Site,
        p: ConnectionId,
        a: ConnectionId,
        retained: BTreeMap<String, String>,
        owed: BTreeMap<(usize, String), (String, QoS)>,
        under_way: Vec<Publish>,
        next: u32,
        slow: u64,
    }

    fn narrow() -> Connect {
        Connect { receive_maximum: NonZeroU16::new(2).unwrap(), ..lasting("a") }
    }

    impl Trial {
        fn step(&mut self, op: &Op) -> Result<(), TestCaseError> {
            match op {
                Op::Retain { topic, empty } => {
                    let topic = format!("{}/{}", ["a", "b", "c"][topic / 4], topic % 4);
                    self.next += 1;
                    let payload = if *empty { String::new() } else { self.next.to_string() };
                    self.site.send(self.p, retain(&topic, ExactlyOnce, &payload));
                    self.owed.retain(|(_, owed), _| *owed != topic); // delivered live if the queue has space
                    if *empty {
                        self.retained.remove(&topic);
                    } else {
                        self.retained.insert(topic, payload);
                    }
                }
                Op::Subscribe { filters, qos } => {
                    for &f in filters {
                        let id = u32::try_from(f + 1).unwrap();
                        self.site.subscribe_as(self.a, vec![filter(FILTERS[f], *qos); 2], Some(id));
                        let found = self.retained.iter().filter(|(topic, _)| matches(FILTERS[f], topic));
                        self.owed.extend(found.map(|(topic, payload)| ((f, topic.clone()), (payload.clone(), *qos))));
                    }
                }
                Op::Unsubscribe { filter } => {
                    self.site.unsubscribe(self.a, &[FILTERS[*filter]]);
                    self.owed.retain(|(f, _), _| f != filter);
                }
                Op::Take { max_bytes } => {
                    let reaction = self.site.broker.next_packets(self.site.now, self.a, *max_bytes, usize::MAX);
                    for packet in self.site.shell(reaction).replies {
                        self.got(packet);
                    }
                }
                Op::Acknowledge => {
                    for publish in std::mem::take(&mut self.under_way) {
                        self.site.acknowledge(self.a, &publish);
                    }
                }
                Op::Reconnect => {
                    self.site.lose(self.a);
                    self.under_way.clear();
                    self.owed.retain(|_, (_, qos)| *qos != AtMostOnce); // may have been in flight
                    self.a = self.site.resumes(narrow()).0;
                }
            }
            let counts = self.site.broker.counts();
            if counts.dropped.slow > std::mem::replace(&mut self.slow, counts.dropped.slow) {
                self.owed.retain(|_, (_, qos)| *qos != AtMostOnce);
            }
            prop_assert!(counts.queued <= 3 && counts.queued_bytes <= 10 * 150, "{counts:?}");
            Ok(())
        }

        fn got(&mut self, packet: Packet) {
            let Packet::Publish(publish) = packet else { return };
            if publish.retain {
                let text = String::from_utf8_lossy(&publish.payload).into_owned();
                let ids = publish.properties.as_ref().map(|p| p.subscription_ids.clone());
                let key = (ids.unwrap_or_default()[0] as usize - 1, publish.topic.to_string());
                if self.owed.get(&key).is_some_and(|(payload, _)| *payload == text) {
                    self.owed.remove(&key);
                }
            }
            if publish.qos != AtMostOnce {
                self.under_way.push(*publish);
            }
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(400))]

        #[test]
        fn every_retained_message_reaches_every_new_subscription(ops in prop::collection::vec(op(), 1..60)) {
            let tight = Limits { max_queued: 2, max_queued_bytes: 300, max_total_bytes: 600, ..limits() };
            let mut site = Site::with(Limits { guaranteed_bytes: 150, ..tight });
            let (p, a) = (site.connect(connect("p")), site.connect(narrow()));
            let (retained, owed, under_way) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
            let mut trial = Trial { site, p, a, retained, owed, under_way, next: 0, slow: 0 };
            for op in &ops {
                trial.step(op)?;
            }
            for _ in 0..200 {
                trial.step(&Op::Take { max_bytes: 100 })?;
                trial.step(&Op::Acknowledge)?;
            }
            prop_assert!(trial.owed.is_empty(), "never came: {:?}", trial.owed);
        }
    }
}

#[test]
fn retained_message_expires() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let expiring = |payload, s| with(retain("t", AtLeastOnce, payload), |p| p.message_expiry_s = Some(s));
    site.send(a, expiring("first", 5));
    site.send(a, expiring("second", 10));
    site.pass(5);
    site.restart();
    assert_eq!(site.broker.counts().retained, 1);
    let b = site.connect(connect("b"));
    site.subscribe(b, vec![filter("t", AtLeastOnce)]);
    let received = site.receive(b);
    assert_eq!(&received[0].payload[..], b"second");
    assert_eq!(received[0].properties.as_ref().unwrap().message_expiry_s, Some(5));
    site.pass(5);
    assert_eq!(site.broker.counts().retained, 0);
    assert_eq!(site.broker.next_deadline(), None);
    site.restart();
    assert_eq!(site.broker.counts().retained, 0);
}

#[test]
fn bridged_message_keeps_its_publisher_expiry() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("t", AtLeastOnce)]);
    site.bye(a);
    let (topic, payload) = ("t".into(), Bytes::from_static(b"open the valve"));
    let properties = Some(Box::new(Properties { message_expiry_s: Some(5), ..Properties::default() }));
    let message =
        AppMessage { topic, qos: AtLeastOnce, retain: true, payload, properties, expires_at: None, publisher: None };
    let reaction = site.broker.publish_local(site.now, Source::Bridge, message, true);
    site.shell(reaction);
    assert_eq!(site.broker.counts().retained, 1);
    site.pass(5);
    assert_eq!(site.broker.counts().retained, 0);
    let (a, _) = site.resumes(lasting("a"));
    assert!(site.receive(a).is_empty());
}

/// Found in a flood test: 5,000 `#` filters in one packet, with 5,000 retained messages, stalled the gateway for over
/// 20 seconds.
#[test]
fn filter_repeated_in_one_subscribe_delivers_each_retained_message_once() {
    let mut site = Site::with(Limits { max_queued_bytes: 100_000, ..limits() });
    let b = site.connect(connect("b"));
    for n in 0..20 {
        site.send(b, retain(&format!("t/{n}"), AtLeastOnce, "x"));
    }
    let a = site.connect(connect("a"));
    site.subscribe(a, vec![filter("#", AtLeastOnce); 50]);
    assert_eq!(site.payloads(a).len(), 20);
    assert_eq!(site.broker.counts().subscriptions, 1);
    let c = site.connect(connect("c"));
    for _ in 0..50 {
        site.subscribe(c, vec![filter("#", AtMostOnce)]);
    }
    assert!(site.broker.counts().queued_bytes <= 100_000 + 20 * 200, "{:?}", site.broker.counts());
    assert!(site.broker.counts().dropped.slow <= 50 * 20);
}

/// With mosquitto bridging to us (`topic # both`) and our bridge reading from it (`local = true`), every message would
/// loop forever.
#[test]
fn bridged_message_is_not_forwarded_to_a_bridge_client() {
    let mut site = Site::new();
    let bridge = Connect { bridge: true, ..v311("their-bridge", false) };
    let theirs = site.connect(bridge.clone());
    let a = site.connect(connect("a"));
    for client in [theirs, a] {
        site.subscribe(client, vec![filter("#", AtLeastOnce), filter("$share/g/+", AtLeastOnce)]);
    }
    let from_bridge = |site: &mut Site, retain: bool| {
        let (topic, payload) = ("t".into(), Bytes::from_static(b"x"));
        let message = AppMessage {
            topic,
            qos: AtLeastOnce,
            retain,
            payload,
            properties: None,
            expires_at: None,
            publisher: None,
        };
        let reaction = site.broker.publish_local(site.now, Source::Bridge, message, true);
        site.shell(reaction);
    };
    (0..4).for_each(|_| from_bridge(&mut site, false));
    assert_eq!((site.receive(theirs).len(), site.receive(a).len()), (0, 8));
    // The bridge's own messages are not echoed, and retained messages from others keep their flag.
    site.send(theirs, message("t", AtLeastOnce, "own"));
    assert!(site.receive(theirs).len() <= 1, "as a member of a group at most");
    site.send(a, retain("t", AtLeastOnce, "r"));
    assert!(site.receive(theirs)[0].retain);
    // The same holds while the bridge is offline.
    site.bye(theirs);
    from_bridge(&mut site, false);
    let (theirs, _) = site.resumes(bridge);
    assert!(site.receive(theirs).is_empty());
}
