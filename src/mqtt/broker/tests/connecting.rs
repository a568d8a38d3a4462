//! Tests CONNECT and session ownership (MQTT 5.0 §3.1, §3.2, §4.1).

use std::assert_matches;

use super::*;

#[test]
fn clean_start_and_zero_expiry_leave_no_session_state() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    site.subscribe(a, vec![filter("t", AtLeastOnce)]);
    site.bye(a);
    assert!(!site.resumes(lasting("a")).1);
    assert_eq!(site.broker.counts().sessions, 1);
    assert_eq!(site.broker.counts().subscriptions, 0);
}

/// Paho `test_session_expiry`.
#[test]
fn session_expires_as_requested_and_disconnect_can_change_expiry() {
    let mut site = Site::new();
    let expiring = |s| Connect { session_expiry_s: Some(s), ..lasting("a") };
    let a = site.connect(expiring(5));
    site.bye(a);
    site.pass(2);
    let (a, present) = site.resumes(expiring(5));
    assert!(present);
    site.bye(a);
    site.pass(6);
    let (a, present) = site.resumes(expiring(1));
    assert!(!present);
    assert_eq!(site.broker.counts().sessions_expired, 1);
    site.disconnect(a, ReasonCode::SUCCESS, Some(5));
    site.pass(3);
    let (a, present) = site.resumes(expiring(1));
    assert!(present);
    site.disconnect(a, ReasonCode::SUCCESS, Some(0));
    assert!(!site.resumes(expiring(1)).1);
}

#[test]
fn disconnect_cannot_extend_a_zero_session_expiry() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let reaction = site.disconnect(a, ReasonCode::SUCCESS, Some(5));
    assert_eq!(reaction.close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR));
}

#[test]
fn second_connection_takes_over_session_and_disconnects_the_first() {
    let mut site = Site::new();
    let first = site.connect(lasting("a"));
    site.subscribe(first, vec![filter("t", AtLeastOnce)]);
    let (second, present) = site.resumes(lasting("a"));
    assert!(present);
    assert_eq!(site.kicked, [(first, ReasonCode::SESSION_TAKEN_OVER)]);
    // Further packets from the first connection are ignored.
    assert_matches!(site.publish(first, message("t", AtLeastOnce, "old")), (PublishOutcome::Answered, r) if r.replies.is_empty());
    site.lose(first);
    assert_eq!(site.broker.counts().connections, 1);
    site.send(second, message("t", AtLeastOnce, "new"));
    assert_eq!(site.payloads(second), ["new"]);
}

#[test]
fn zero_expiry_session_ends_on_takeover() {
    let mut site = Site::new();
    site.connect(connect("a"));
    assert!(!site.resumes(lasting("a")).1);
    assert_eq!(site.kicked.len(), 1);
}

#[test]
fn other_identity_cannot_take_over_or_end_a_session() {
    let mut site = Site::new();
    let (mine, ..) = site.try_connect(lasting("a"), client_identity("press-7", &[]));
    let connection_of = |site: &Site, owner| site.broker.connection_of("a", owner);
    assert_eq!((connection_of(&site, "press-7"), connection_of(&site, "press-8")), (Some(mine), None));
    let resumed = |site: &mut Site, connect, who| {
        let (_, connack, close) = site.try_connect(connect, who);
        assert_eq!(close, None);
        connack.session_present
    };
    assert!(!resumed(&mut site, lasting("a"), client_identity("press-8", &[])));
    assert!(!resumed(&mut site, connect("a"), anonymous()));
    assert!(site.kicked.is_empty());
    site.bye(mine);
    assert_eq!(connection_of(&site, "press-7"), None, "there is no connection");
    assert!(!resumed(&mut site, connect("a"), client_identity("press-8", &[])));
    assert!(resumed(&mut site, lasting("a"), client_identity("press-7", &[])));
}

/// This holds regardless of who used the client ID before and what state they left.
#[test]
fn device_can_always_claim_its_own_client_id() {
    let mut site = Site::new();
    let (squatter, ..) = site.try_connect(lasting("press-7"), client_identity("press-8", &[]));
    let (victim, connack, _) = site.try_connect(lasting("press-7"), client_identity("press-7", &[]));
    assert_eq!((connack.reason, connack.session_present), (ReasonCode::SUCCESS, false));
    site.bye(squatter);
    site.bye(victim);
    site.restart();
    for owner in ["press-7", "press-8"] {
        assert!(
            site.try_connect(lasting("press-7"), client_identity(owner, &[])).1.session_present,
            "{owner}, after a restart"
        );
    }
}

#[test]
fn first_credential_of_device_replaces_its_anonymous_session() {
    let mut site = Site::new();
    for connected in [true, false] {
        let nameless = site.connect(with_will(lasting("a"), "w", 60));
        site.subscribe(nameless, vec![filter("t", AtLeastOnce)]);
        if !connected {
            site.lose(nameless);
        }
        site.kicked.clear();
        let (named, connack, _) = site.try_connect(lasting("a"), client_identity("press-7", &[]));
        assert_eq!((connack.reason, connack.session_present), (ReasonCode::SUCCESS, !connected));
        let told = if connected { vec![(nameless, ReasonCode::SESSION_TAKEN_OVER)] } else { Vec::new() };
        assert_eq!(site.kicked, told);
        assert_eq!((site.broker.counts().sessions, site.broker.counts().subscriptions), (1, 0));
        site.bye(named);
    }
    assert_eq!(site.published.len(), 2, "its will is said before anything that it says under its name");
    site.restart();
    assert_eq!(site.broker.counts().sessions, 1);
}

#[test]
fn excessive_session_expiry_is_capped_and_announced() {
    let mut site = Site::with(Limits { session_expiry_max_s: 100, ..limits() });
    let (a, connack, _) = site.try_connect(lasting("a"), anonymous());
    assert_eq!(connack.session_expiry_s, Some(100));
    // MQTT 3.1.1 cannot report the session expiry.
    let (b, connack, _) = site.try_connect(v311("b", false), anonymous());
    assert_eq!(connack.session_expiry_s, None);
    site.disconnect(a, ReasonCode::SUCCESS, Some(u32::MAX));
    site.bye(b);
    site.pass(99);
    assert_eq!(site.broker.counts().sessions, 2);
    site.pass(1);
    assert_eq!(site.broker.counts().sessions, 0);
    assert_eq!(site.broker.next_deadline(), None);
}

#[test]
fn mqtt_3_persistent_session_never_expires_when_expiry_cap_is_maximal() {
    let mut site = Site::with(Limits { session_expiry_max_s: u32::MAX, ..limits() });
    let a = site.connect(v311("a", false));
    site.bye(a);
    assert_eq!(site.broker.next_deadline(), None);
    site.restart();
    site.pass(u64::from(u32::MAX) * 2);
    assert!(site.resumes(v311("a", false)).1);
}

/// Paho `test_assigned_clientid`, `test_zero_length_clientid`.
#[test]
fn client_without_id_is_assigned_a_unique_one() {
    let mut site = Site::new();
    let (_, first, _) = site.try_connect(connect(""), anonymous());
    let (_, second, _) = site.try_connect(Connect { clean_start: false, ..connect("") }, anonymous());
    let (first, second) = (first.assigned_client_id.unwrap(), second.assigned_client_id.unwrap());
    assert!(!first.is_empty() && first != second);
    // MQTT 3.1.1 requires a clean session for this and does not report the assigned ID [MQTT-3.1.3-8].
    assert_eq!(site.refused(v311("", false), anonymous()), ReasonCode::CLIENT_ID_NOT_VALID);
    assert_eq!(site.try_connect(v311("", true), anonymous()).1.assigned_client_id, None);
    assert_eq!(site.broker.counts().sessions, 3);
}

/// Paho `test_server_keep_alive`.
#[test]
fn server_keep_alive_overrides_zero_or_excessive_values() {
    let mut site = Site::new();
    for (asked, told) in [(120, Some(60)), (0, Some(60)), (61, Some(60)), (60, None), (1, None)] {
        let (_, connack, _) = site.try_connect(Connect { keep_alive_s: asked, ..connect("a") }, anonymous());
        assert_eq!(connack.server_keep_alive_s, told, "{asked}");
    }
    assert_eq!(
        site.try_connect(Connect { keep_alive_s: 0, ..v311("b", true) }, anonymous()).1.server_keep_alive_s,
        None
    );
}

#[test]
fn mqtt_5_connack_announces_the_broker_limits() {
    let mut site = Site::new();
    let (_, connack, _) = site.try_connect(connect("a"), anonymous());
    assert_eq!(connack.receive_maximum, Some(10));
    assert_eq!(connack.maximum_packet_size, Some(65_536));
    assert_eq!(connack.topic_alias_maximum, Some(4));
    let (_, connack, _) = site.try_connect(v311("b", true), anonymous());
    assert_eq!((connack.receive_maximum, connack.maximum_packet_size, connack.topic_alias_maximum), (None, None, None));
}

#[test]
fn session_limit_rejects_new_client_without_evicting_connected_ones() {
    let mut site = Site::with(Limits { max_sessions: 2, ..limits() });
    site.connect(lasting("a"));
    site.connect(connect("b"));
    assert_eq!(site.refused(connect("c"), anonymous()), ReasonCode::QUOTA_EXCEEDED);
    assert_eq!(site.refused(v311("c", true), anonymous()), ReasonCode::SERVER_UNAVAILABLE);
    assert!(site.kicked.is_empty());
    // A client that has a session may reconnect, even with a clean start.
    assert!(site.resumes(lasting("a")).1);
    site.connect(connect("b"));
}

/// Returns a site at its session limit: `greedy` has five sessions and `modest` two, all offline.
fn full_site() -> Site {
    let mut site = Site::with(Limits { max_sessions: 7, ..limits() });
    for (owner, client) in
        [("modest", "m1"), ("greedy", "g1"), ("greedy", "g2"), ("modest", "m2"), ("greedy", "g3"), ("greedy", "g4")]
    {
        let (id, ..) = site.try_connect(lasting(client), client_identity(owner, &[]));
        site.pass(1);
        site.lose(id);
    }
    let (id, ..) = site.try_connect(lasting("g5"), client_identity("greedy", &[]));
    site.lose(id);
    assert_eq!(site.broker.counts().sessions, 7);
    site
}

fn left(site: &Site) -> Vec<String> {
    let mut left: Vec<_> = site.broker.sessions.clients.keys().map(|(_, client_id)| client_id.to_string()).collect();
    left.sort();
    left
}

/// An identity that abandons many sessions does not lock others out until they expire.
#[test]
fn new_session_evicts_longest_offline_session_of_largest_owner() {
    let mut site = full_site();
    let (_, connack, _) = site.try_connect(connect("n1"), client_identity("new", &[]));
    assert_eq!(connack.reason, ReasonCode::SUCCESS);
    assert_eq!(left(&site), ["g2", "g3", "g4", "g5", "m1", "m2", "n1"]);
    assert!(site.records.iter().any(|r| matches!(r, BrokerRecord::SessionEnded { .. })));
    let told = Notice::SessionEnded { client_id: "g1".into(), owner: "greedy".into(), sessions: 1 };
    assert_eq!(site.notices, [told]);
    site.try_connect(lasting("n2"), client_identity("new", &[]));
    assert_eq!(site.broker.counts().sessions_evicted, 2);
    assert_eq!(site.notices.len(), 1, "not for each");
    // If the new session makes the counts equal, the identity loses one of its own.
    site.try_connect(lasting("m3"), client_identity("modest", &[]));
    assert_eq!(left(&site), ["g3", "g4", "g5", "m2", "m3", "n1", "n2"]);
    // The greedy identity cannot increase its session count.
    for name in ["g6", "g7", "g8"] {
        site.try_connect(lasting(name), client_identity("greedy", &[]));
    }
    assert_eq!(left(&site), ["g6", "g7", "g8", "m2", "m3", "n1", "n2"]);
    // Now only one session is offline.
    site.try_connect(connect("g9"), client_identity("greedy", &[]));
    assert_eq!(left(&site), ["g6", "g7", "g8", "g9", "m3", "n1", "n2"]);
    assert_eq!(site.refused(connect("g10"), client_identity("greedy", &[])), ReasonCode::QUOTA_EXCEEDED);
    assert!(site.kicked.is_empty());
}

#[test]
fn messages_of_evicted_session_are_counted_as_dropped() {
    let mut site = Site::with(Limits { max_sessions: 2, ..limits() });
    let absent = site.connect(lasting("absent"));
    site.subscribe(absent, vec![filter("t", AtLeastOnce)]);
    site.lose(absent);
    let sender = site.connect(connect("sender"));
    for _ in 0..3 {
        site.send(sender, message("t", AtLeastOnce, "x"));
    }
    site.send(sender, with(message("t", AtLeastOnce, "old"), |p| p.message_expiry_s = Some(1)));
    site.pass(2);
    site.connect(connect("new"));
    let counts = site.broker.counts();
    assert_eq!((counts.sessions_evicted, counts.dropped.total), (1, 3));
}

#[test]
fn rejected_connect_evicts_no_session() {
    let mut site = full_site();
    assert_eq!(
        site.refused(with_will(connect("x"), "alarm", 0), client_identity("", &["alarm"])),
        ReasonCode::NOT_AUTHORIZED
    );
    assert_eq!(
        site.refused(with_will(connect("g1"), "$SYS/x", 0), client_identity("modest", &[])),
        ReasonCode::TOPIC_NAME_INVALID
    );
    assert_eq!(site.broker.counts().sessions, 7);
    // A client that already has a session evicts none either.
    assert!(site.try_connect(lasting("g1"), client_identity("greedy", &[])).1.session_present);
    site.try_connect(connect("m1"), client_identity("modest", &[]));
    assert_eq!((site.broker.counts().sessions, site.broker.counts().sessions_evicted), (7, 0));
}

/// The order of disconnection is recovered from the expiry times.
#[test]
fn session_eviction_order_survives_a_crash() {
    let mut site = full_site();
    site.restart();
    site.try_connect(connect("n1"), client_identity("new", &[]));
    site.try_connect(connect("n2"), client_identity("new", &[]));
    assert_eq!(left(&site), ["g3", "g4", "g5", "m1", "m2", "n1", "n2"]);
}

#[test]
fn connect_with_auth_method_or_forbidden_will_is_rejected() {
    let mut site = Site::new();
    let auth = Connect { authentication_method: Some("SCRAM-SHA-1".into()), ..connect("a") };
    assert_eq!(site.refused(auth, anonymous()), ReasonCode::BAD_AUTHENTICATION_METHOD);
    assert_eq!(site.refused(connect(&"a".repeat(257)), anonymous()), ReasonCode::CLIENT_ID_NOT_VALID);
    site.connect(connect(&"a".repeat(256)));
    let denied = || client_identity("", &["alarm"]);
    assert_eq!(site.refused(with_will(connect("a"), "alarm", 0), denied()), ReasonCode::NOT_AUTHORIZED);
    assert_eq!(site.refused(with_will(connect("a"), "$SYS/x", 0), anonymous()), ReasonCode::TOPIC_NAME_INVALID);
    assert_eq!(site.refused(with_will(v311("a", true), "$SYS/x", 0), anonymous()), ReasonCode::NOT_AUTHORIZED);
    assert_eq!(site.broker.counts().sessions, 1);
}

/// Paho `test_basic`.
#[test]
fn second_connect_packet_is_a_protocol_error() {
    let mut site = Site::new();
    let a = site.connect(connect("a"));
    let close = site.packet(a, Packet::Connect(Box::new(connect("a")))).close;
    assert_eq!(close.map(|c| c.0), Some(ReasonCode::PROTOCOL_ERROR));
}

#[test]
fn forbidden_subscriptions_are_removed_on_session_resume() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("open", AtLeastOnce), filter("$share/g/secret", AtLeastOnce)]);
    site.bye(a);
    let (a, connack, _) = site.try_connect(lasting("a"), client_identity("", &["secret"]));
    assert!(connack.session_present);
    let b = site.connect(connect("b"));
    site.send(b, message("secret", AtLeastOnce, "1"));
    site.send(b, message("open", AtLeastOnce, "2"));
    assert_eq!(site.payloads(a), ["2"]);
    site.restart();
    assert_eq!(site.broker.counts().subscriptions, 1);
}

/// The devices file or a new token removed a permission while the session was stored.
#[test]
fn queued_messages_on_newly_forbidden_topics_are_not_delivered() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("open", AtLeastOnce), filter("secret", ExactlyOnce)]);
    site.bye(a);
    let b = site.connect(connect("b"));
    for (topic, qos) in [("secret", AtLeastOnce), ("open", AtLeastOnce), ("secret", ExactlyOnce)] {
        site.send(b, message(topic, qos, topic));
    }
    site.restart();
    let (a, ..) = site.try_connect(lasting("a"), client_identity("", &["secret"]));
    assert_eq!(site.payloads(a), ["open"]);
    site.restart();
    let (a, _) = site.resumes(lasting("a"));
    assert!(site.payloads(a).is_empty(), "nor later");
}

#[test]
fn session_resumed_with_zero_expiry_is_removed_from_disk() {
    let mut site = Site::new();
    let a = site.connect(lasting("a"));
    site.subscribe(a, vec![filter("t", ExactlyOnce)]);
    site.bye(a);
    let b = site.connect(connect("b"));
    site.send(b, message("t", ExactlyOnce, "kept"));
    let (a, present) = site.resumes(Connect { session_expiry_s: None, ..lasting("a") });
    assert!(present);
    assert_eq!(site.payloads(a), ["kept"]);
    site.restart();
    assert_eq!(site.broker.counts().sessions, 0);
}

#[test]
fn will_topic_with_too_many_levels_is_rejected_at_connect() {
    let levels = |n: usize| vec!["a"; n].join("/");
    let mut site = Site::new();
    site.connect(with_will(connect("a"), &levels(128), 0));
    let wrong = levels(129);
    assert_eq!(site.refused(with_will(connect("b"), &wrong, 0), anonymous()), ReasonCode::TOPIC_NAME_INVALID);
    // "Not authorized" is the closest return code in MQTT 3.1.1.
    assert_eq!(site.refused(with_will(v311("b", true), &wrong, 0), anonymous()), ReasonCode::NOT_AUTHORIZED);
}

#[test]
fn new_session_is_rolled_back_when_journal_write_fails() {
    let mut site = Site::new();
    for connect in [lasting("a"), v311("b", false), with_will(lasting("c"), "w", 0)] {
        let a = site.connect(connect);
        site.broker.records_rejected(a, true);
        site.lose(a);
    }
    assert_eq!(site.broker.counts().sessions, 0);
    assert!(site.published.is_empty(), "a will of nobody");
    // An existing session is kept.
    let a = site.connect(lasting("a"));
    site.lose(a);
    let (a, present) = site.resumes(lasting("a"));
    site.broker.records_rejected(a, true);
    site.lose(a);
    assert!(present && site.resumes(lasting("a")).1);
    // So is a session that was journaled before a later record failed.
    let b = site.connect(lasting("b"));
    site.broker.records_rejected(b, false);
    site.lose(b);
    assert!(site.resumes(lasting("b")).1);
}
