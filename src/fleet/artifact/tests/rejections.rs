//! Tests which messages are accepted: one example per rejection, and random histories against a reference model.

use proptest::prelude::*;

use super::*;

fn refused(message: &InboxMessage, situation: &VerifyContext<'_>) -> Rejection {
    judged(message, situation).unwrap_err()
}

#[test]
fn valid_assignment_message_is_accepted() {
    let offer = judged(&message(4), &situation(&trust())).unwrap();
    assert_eq!(offer.accepted.number, 4);
    let document = offer.documents[0].clone();
    assert_eq!((document.text.as_str(), document.version), (super::document(4).as_str(), 4));
    assert_eq!(document.signer, key(ARTIFACT).public().id());
    // A return to the local configuration has no document, and an attached one is ignored.
    let mut back = message(5);
    back.assignment = assignment(5, None, 0).to_envelope().signed_by(&key(CONTROLLER));
    assert_eq!(judged(&back, &situation(&trust())).unwrap().documents, []);
}

#[test]
#[allow(clippy::too_many_lines)] // a table
fn assignment_rejection_message_says_what_is_wrong_and_how_to_fix_it() {
    let trust = trust();
    let plain = situation(&trust);
    let digest = |m: &InboxMessage| Sha256Digest::of(m.assignment.unverified_payload());
    let after = |number: u64, digest: Option<Sha256Digest>| VerifyContext {
        accepted: LastAccepted::new(number.into(), digest),
        ..situation(&trust)
    };
    let mut unsigned = message(4);
    unsigned.assignment = assignment(4, Some(&document(4)), 4).to_envelope();
    let with_document = |text: &str, by: u8, version: u64| InboxMessage {
        assignment: assignment(4, Some(text), version).to_envelope().signed_by(&key(CONTROLLER)),
        documents: vec![signed_document(text, by)],
    };
    let (trusting, revoking) = (
        key(ARTIFACT).public().id(),
        Downlink { revoked: vec![key(ARTIFACT).public().id().to_string()], ..downlink() },
    );
    let revoking = TrustStore::new(&revoking).unwrap();
    let swapped = InboxMessage { documents: message(3).documents, ..message(4) };
    let missing = InboxMessage { documents: Vec::new(), ..message(4) };
    let expired = "[document]\nversion = 4\nexpires = 2026-01-01T00:00:00Z\n";
    for (message, situation, code, words) in [
        (
            unsigned,
            plain,
            "unsigned",
            "the assignment is not signed; sign it with a key that this gateway trusts (the trust bundle's \
             controller_keys)"
                .to_owned(),
        ),
        (
            with_document(&document(4), STRANGER, 4),
            plain,
            "unknown-key",
            format!(
                "the configuration document is signed only by {}, which this gateway does not trust",
                key(STRANGER).public().id()
            ),
        ),
        (
            with_document(&document(4), CONTROLLER, 4),
            plain,
            "wrong-role",
            format!(
                "the configuration document is signed by {}, which is a controller key; sign it with a key from the \
                 trust bundle's artifact_keys",
                key(CONTROLLER).public().id()
            ),
        ),
        (
            message(4),
            VerifyContext { trust: &revoking, ..plain },
            "revoked-key",
            format!("the configuration document is signed by {trusting}, which is revoked"),
        ),
        (
            message(4),
            VerifyContext { gateway: "press-8", ..plain },
            "foreign-gateway",
            "is for gateway \"press-7\", but this gateway is \"press-8\"".to_owned(),
        ),
        (message(4), after(5, None), "older", "assignment 4 is older than the accepted assignment 5".to_owned()),
        (message(4), after(4, Some(digest(&message(4)))), "replayed", "no action is needed".to_owned()),
        (message(4), after(4, Some(digest(&message(5)))), "number-reused", "assignment 4 differs".to_owned()),
        (swapped.clone(), plain, "digest-mismatch", "was expected".to_owned()),
        (swapped, plain, "digest-mismatch", "; push it again".to_owned()),
        (
            missing,
            plain,
            "document-missing",
            "assigns configuration version 4 but does not include that document".to_owned(),
        ),
        (
            with_document(&document(3), ARTIFACT, 4),
            plain,
            "version-mismatch",
            "has version 3, but the server assigned version 4".to_owned(),
        ),
        (with_document("[log]\n", ARTIFACT, 4), plain, "document-unreadable", "no [document] version".to_owned()),
        (
            with_document("[log\n", ARTIFACT, 4),
            plain,
            "document-unreadable",
            "document:1:5: is not valid TOML".to_owned(),
        ),
        (
            with_document("[document]\nversion = 0\n", ARTIFACT, 4),
            plain,
            "document-unreadable",
            "document:2:11: document.version: 0 is out of range".to_owned(),
        ),
        (
            with_document(expired, ARTIFACT, 4),
            plain,
            "expired",
            "the configuration document expired at 2026-01-01T00:00:00Z (the time is now 2027-01-15T08:00:00Z)"
                .to_owned(),
        ),
    ] {
        let refusal = refused(&message, &situation);
        assert_eq!(refusal.code(), code, "{refusal}");
        assert!(refusal.to_string().contains(&words), "{refusal}\n{words}");
    }
    // Expiry is not checked when the clock is untrusted.
    assert!(judged(&with_document(expired, ARTIFACT, 4), &VerifyContext { now: None, ..plain }).is_ok());
}

#[test]
fn validly_signed_but_malformed_assignment_is_rejected() {
    let trust = trust();
    let with = |edit: &dyn Fn(&mut serde_json::Value)| {
        let mut json = serde_json::to_value(assignment(4, None, 0)).unwrap();
        edit(&mut json);
        let envelope =
            Envelope::new(PayloadKind::Assignment, serde_json::to_vec(&json).unwrap()).signed_by(&key(CONTROLLER));
        judged(&InboxMessage { assignment: envelope, documents: Vec::new() }, &situation(&trust))
    };
    assert!(with(&|_| {}).is_ok());
    for edit in [
        (|a| a["number"] = 0.into()) as fn(&mut serde_json::Value),
        |a| a["number"] = (1_u64 << 53).into(),
        |a| a["number"] = (-1).into(),
        |a| a["gateway"] = "".into(),
        |a| a["gateway"] = "a/b".into(),
        |a| a["gateway"] = "n".repeat(65).into(),
        |a| a["reason"] = "r".repeat(513).into(),
        |a| a["by"] = "a\nb".into(),
        |a| a["issued_at"] = "yesterday".into(),
        |a| a["only_on_sundays"] = true.into(),
        |a| a["documents"] = serde_json::json!([{"sha256": "00", "version": 1}]),
        |a| a["documents"] = serde_json::json!([{"sha256": "00".repeat(32), "version": 0}]),
        |a| drop(a.as_object_mut().unwrap().remove("documents")),
    ] {
        let mut shown = serde_json::to_value(assignment(4, None, 0)).unwrap();
        edit(&mut shown);
        let got = with(&edit);
        assert_eq!(got.unwrap_err().code(), "malformed", "{shown}");
    }
}

/// The parts of a message, as the reference model sees them.
#[derive(Clone, Debug)]
struct PushScenario {
    number: u64,
    /// Selects one of two document contents.
    content: bool,
    gateway: bool,
    assigned_by: u8,
    signed_by: u8,
    expires: Option<i64>,
    now: Option<i64>,
    changed: bool,
    stored: bool,
}

fn pushed() -> impl Strategy<Value = PushScenario> {
    let mostly = |right: u8| prop_oneof![6 => Just(right), 1 => Just(STRANGER), 1 => 1_u8..4];
    let base = (1_u64..6, any::<bool>(), prop::bool::weighted(0.9), mostly(CONTROLLER), mostly(ARTIFACT));
    let rest = (
        prop::option::weighted(0.3, 0_i64..10),
        prop::option::weighted(0.7, 0_i64..10),
        prop::bool::weighted(0.05),
        prop::bool::weighted(0.8),
    );
    (base, rest).prop_map(|((number, content, gateway, assigned_by, signed_by), (expires, now, changed, stored))| {
        PushScenario { number, content, gateway, assigned_by, signed_by, expires, now, changed, stored }
    })
}

impl PushScenario {
    fn message(&self) -> InboxMessage {
        let text = document(1 + u64::from(self.content));
        let mut assigned = assignment(self.number, Some(&text), 1 + u64::from(self.content));
        assigned.gateway = if self.gateway { "press-7" } else { "press-8" }.to_owned();
        assigned.expires_at = self.expires.map(at);
        let sent = if self.changed { document(99) } else { text };
        InboxMessage {
            assignment: assigned.to_envelope().signed_by(&key(self.assigned_by)),
            documents: vec![signed_document(&sent, self.signed_by)],
        }
    }

    /// Returns whether the message is for this gateway, newer, unexpired, complete and signed by the right keys.
    fn is_in_order(&self, last: u64) -> bool {
        let over = self.expires.zip(self.now).is_some_and(|(expires, now)| now >= expires);
        self.assigned_by == CONTROLLER
            && self.gateway
            && self.number > last
            && !over
            && !self.changed
            && self.signed_by == ARTIFACT
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(300))]

    /// In any order of messages, exactly the valid ones are accepted and the number only grows. A process that crashes
    /// before storing the accepted state is offered the same message again.
    #[test]
    fn assignment_acceptance_matches_reference_model(history in prop::collection::vec(pushed(), 1..8)) {
        let trust = trust();
        let mut accepted = LastAccepted::default();
        for pushed in history {
            let situation = VerifyContext { accepted, now: pushed.now.map(at), ..situation(&trust) };
            let got = judged(&pushed.message(), &situation);
            prop_assert_eq!(got.is_ok(), pushed.is_in_order(accepted.number), "{:?} {:?}", pushed, got);
            if let Ok(offer) = got && pushed.stored {
                prop_assert_eq!(offer.accepted.number, pushed.number);
                accepted = offer.accepted;
                // Simulates writing the state to disk and reading it back.
                accepted = serde_json::from_str(&serde_json::to_string(&accepted).unwrap()).unwrap();
                let again = judged(&pushed.message(), &VerifyContext { accepted, ..situation });
                prop_assert_eq!(again.unwrap_err(), Rejection::Replayed { number: pushed.number.into() });
            }
        }
    }
}
