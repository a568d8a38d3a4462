//! Tests that an identity's deferred actions are checked against its permissions at the time they take effect.

use std::assert_matches;

use super::*;

fn shut_out(site: &Site, owner: &'static str) {
    site.today.out.lock().insert(owner);
}

fn let_in(site: &Site, owner: &'static str) {
    site.today.out.lock().remove(owner);
}

/// Connects a client whose credential is valid until `owner` is blocked.
fn client(site: &mut Site, connect: Connect, owner: &'static str) -> ConnectionId {
    #[derive(Debug)]
    struct Credential(&'static str, Arc<Today>);
    impl TopicPermissions for Credential {
        fn may_publish(&self, _: &str) -> bool {
            true
        }
        fn may_subscribe(&self, _: &str) -> bool {
            true
        }
        fn is_current(&self) -> bool {
            !self.1.is_blocked(self.0)
        }
    }
    let rules = Arc::new(Credential(owner, site.today.clone()));
    let (id, connack, _) = site.try_connect(connect, ClientIdentity { owner: owner.into(), rules });
    assert_eq!(connack.reason, ReasonCode::SUCCESS);
    id
}

fn topics(site: &Site) -> Vec<&str> {
    site.published.iter().map(|will| &*will.message.topic).collect()
}

#[test]
fn will_of_revoked_identity_is_withheld_and_reported() {
    for (delay_s, restarts) in [(0, false), (12, false), (0, true), (12, true)] {
        let mut site = Site::new();
        let l = site.connect(connect("l"));
        site.subscribe(l, vec![filter("#", AtLeastOnce)]);
        for (name, topic) in [("thief", "cmd/open"), ("press", "will/press")] {
            let device = client(&mut site, with_will(lasting(name), topic, delay_s), name);
            if delay_s > 0 {
                site.lose(device);
            }
        }
        shut_out(&site, "thief");
        if restarts {
            site.restart();
        } else if delay_s == 0 {
            site.lose(ConnectionId(2));
            site.lose(ConnectionId(3));
        }
        site.pass(delay_s.into());
        assert_eq!(topics(&site), ["will/press"], "{delay_s} {restarts}");
        let (owner, client_id, topic) = ("thief".into(), "thief".into(), "cmd/open".into());
        assert_eq!(site.withheld, [WithheldWill { owner, client_id, topic }]);
        // The will is not published later either.
        let_in(&site, "thief");
        site.restart();
        site.pass(10_000);
        assert_eq!(topics(&site), ["will/press"]);
    }
}

#[test]
fn will_on_newly_forbidden_topic_is_not_published() {
    let mut site = Site::new();
    let a = client(&mut site, with_will(lasting("a"), "cmd/stop", 12), "a");
    site.lose(a);
    site.today.lost.lock().insert(("a", "cmd/stop"));
    site.restart();
    site.pass(12);
    assert_eq!((topics(&site).len(), site.withheld.len()), (0, 1));
}

/// The retained "online" is stale, and the will that would replace it is withheld.
#[test]
fn retained_will_of_revoked_client_clears_its_topic_instead_of_being_published() {
    let mut site = Site::new();
    let mut connect = with_will(lasting("a"), "state/a", 0);
    connect.will.as_mut().unwrap().message.retain = true;
    let a = client(&mut site, connect, "a");
    site.send(a, Publish { retain: true, ..message("state/a", AtLeastOnce, "online") });
    shut_out(&site, "a");
    site.lose(a);
    assert_eq!(site.broker.counts().retained, 0);
}

#[test]
fn retained_messages_of_revoked_identity_are_not_delivered() {
    let mut site = Site::new();
    for (owner, topic) in [("boss", "cmd/open"), ("thief", "site/x"), ("thief", "devices/thief/x"), ("press", "site/y")]
    {
        let device = client(&mut site, connect(owner), owner);
        site.send(device, Publish { retain: true, ..message(topic, AtLeastOnce, topic) });
        site.bye(device);
    }
    let sees = |site: &mut Site| {
        let l = site.connect(connect("l"));
        site.subscribe(l, vec![filter("#", AtLeastOnce)]);
        let mut seen = site.payloads(l);
        seen.sort_unstable();
        seen
    };
    let all = ["cmd/open", "devices/thief/x", "site/x", "site/y"];
    assert_eq!(sees(&mut site), all);
    shut_out(&site, "thief");
    site.today.lost.lock().insert(("boss", "cmd/open"));
    assert_eq!(sees(&mut site), ["site/y"]);
    site.restart();
    assert_eq!(sees(&mut site), ["site/y"], "also after a restart");
    let_in(&site, "thief");
    assert_eq!(sees(&mut site), all[1..], "they are kept");
}

#[test]
fn queued_commands_of_revoked_operator_are_dropped() {
    let mut site = Site::new();
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("#", ExactlyOnce)]);
    site.bye(s);
    for qos in [AtLeastOnce, ExactlyOnce] {
        let boss = client(&mut site, connect("boss"), "boss");
        site.send(boss, message("cmd/open", qos, "open"));
        site.send(boss, message("site/x", qos, "said"));
        site.bye(boss);
    }
    shut_out(&site, "boss");
    site.restart();
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.payloads(s), ["said", "said"], "what is no command was published when it came");
    site.restart();
    assert_eq!(site.broker.counts().queued, 0);
}

/// The operator is blocked while a slow disk write is in progress.
#[test]
fn qos_2_command_stored_after_revocation_is_not_delivered() {
    let mut site = Site::new();
    let l = site.connect(connect("l"));
    site.subscribe(l, vec![filter("#", AtLeastOnce)]);
    let boss = client(&mut site, lasting("boss"), "boss");
    assert_matches!(site.publish(boss, message("cmd/open", ExactlyOnce, "open")).0, PublishOutcome::New { .. });
    shut_out(&site, "boss");
    site.stored(boss, &[(pid(1), Ok(()))]);
    assert_eq!(site.payloads(l), [""; 0]);
}

#[test]
fn queued_message_is_withheld_after_read_permission_is_revoked() {
    let mut site = Site::new();
    let s = site.connect(lasting("s"));
    site.subscribe(s, vec![filter("site/#", AtLeastOnce)]);
    site.bye(s);
    let p = site.connect(connect("p"));
    for topic in ["site/secret", "site/x"] {
        site.send(p, message(topic, AtLeastOnce, topic));
    }
    site.broker.set_limits(Limits { deny_subscribe: Arc::new(["site/secret".to_owned()]), ..limits() });
    let (s, _) = site.resumes(lasting("s"));
    assert_eq!(site.payloads(s), ["site/x"]);
}
