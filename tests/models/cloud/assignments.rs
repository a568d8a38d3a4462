//! Tests that model assignments reach the gateways' inboxes signed, and survive unrelated changes.

use serde_json::{Value, json};

use super::site::{signed, start_site, weights};
use crate::support::keys::{CONTROLLER, key};
use crate::support::site::{PATIENCE, Site};
use tidegate_fleet::artifact::{Assignment, InboxMessage, Sha256Digest};

fn newest(site: &Site, gateway: &str) -> Option<Assignment> {
    let entry = site.inbox(gateway).pop()?;
    let message = InboxMessage::decode(&entry.payload.unwrap()).unwrap();
    let signed = message.assignment.signed_bytes();
    let signatures = message.assignment.signatures();
    assert!(signatures.iter().any(|signature| key(CONTROLLER).public().verifies(&signed, &signature.bytes)));
    Some(serde_json::from_slice(message.assignment.unverified_payload()).unwrap())
}

/// Waits until the inbox's newest message lists exactly these models.
fn wait(site: &Site, gateway: &str, models: &[(&str, u64, &str)]) -> Assignment {
    let begun = std::time::Instant::now();
    let wanted: Vec<(String, u64, String)> =
        models.iter().map(|(name, version, mode)| ((*name).to_owned(), *version, (*mode).to_owned())).collect();
    loop {
        let newest = newest(site, gateway);
        if let Some(assignment) = &newest {
            let found = assignment.models.iter().map(|m| (m.name.to_string(), m.version, m.mode.text().to_owned()));
            if found.collect::<Vec<_>>() == wanted {
                return assignment.clone();
            }
        }
        assert!(begun.elapsed() < PATIENCE, "{wanted:?} is not in {newest:#?}\n{}", site.clouds[0].log_tail());
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

#[test]
fn forced_model_rollout_sends_gateway_an_assignment_for_the_published_version() {
    let site = start_site("models-assigning", "");
    for (name, version) in [("press", 1), ("press", 2), ("saw", 1)] {
        let file = weights(50_000, version);
        assert_eq!(site.upload(name, &signed(name, version, &file), &file).0, 201);
    }
    site.reserve("press-7");
    let assign = |args: &[&str]| site.model_cli(&[&["rollout", "--force"], args].concat());
    let (code, _, err) = assign(&["press", "1", "--gateway", "press-7"]);
    assert!(code == 0 && err.contains("1 of the gateways have never reported: press-7;"), "{code} {err}");
    let first = wait(&site, "press-7", &[("press", 1, "active")]);
    let digest = |version: u64| {
        let payload: Value = serde_json::from_str(&signed("press", version, &weights(50_000, version))).unwrap();
        use base64::Engine as _;
        let payload = base64::engine::general_purpose::STANDARD.decode(payload["payload"].as_str().unwrap()).unwrap();
        Sha256Digest::of(&payload)
    };
    assert_eq!((first.models[0].digest, first.documents.is_empty()), (digest(1), true));

    assert_eq!(assign(&["press", "2", "--gateway", "press-7", "--shadow"]).0, 0);
    assert_eq!(assign(&["saw", "1", "--gateway", "press-7", "--reason", "a test"]).0, 0);
    let with_shadow = [("press", 1, "active"), ("press", 2, "shadow"), ("saw", 1, "active")];
    let second = wait(&site, "press-7", &with_shadow);
    assert!(second.number > first.number);
    // Repeating an assignment sends nothing new.
    assert_eq!(assign(&["press", "2", "--gateway", "press-7", "--shadow"]).0, 0);
    assert_eq!(newest(&site, "press-7").unwrap().number, second.number);

    assert_eq!(assign(&["press", "2", "--gateway", "press-7"]).0, 0);
    wait(&site, "press-7", &[("saw", 1, "active"), ("press", 2, "active")]);
    assert_eq!(assign(&["saw", "off", "--gateway", "press-7"]).0, 0);
    wait(&site, "press-7", &[("press", 2, "active"), ("saw", 1, "off")]);

    let gateway = site.clouds[0].get("/v1/gateways/press-7").unwrap();
    assert_eq!(
        gateway["models"]["assigned"][0],
        json!({"name":"press","version":2,"digest":digest(2),"mode":"active"})
    );
    let lines = site.clouds[0].get("/v1/rollout-log?gateway=press-7").unwrap()["lines"].clone();
    let reasons: Vec<&str> = lines.as_array().unwrap().iter().filter_map(|line| line["reason"].as_str()).collect();
    assert!(reasons.contains(&"saw version 1 active: a test"), "{reasons:?}");

    for (args, code, words) in [
        (&["press", "3", "--gateway", "press-7"][..], 64, "was never published"),
        (&["press", "off", "--shadow", "--gateway", "press-7"], 64, "cannot be used with"),
        (&["none", "1", "--gateway", "press-7"], 64, "there is no model"),
        (&["press", "1", "--group", "nobody"], 64, "selects no gateway"),
        (&["press", "1", "--gateway", "a/b"], 64, "invalid gateway name"),
        (&["press", "--gateway", "press-7"], 64, "<VERSION>"),
    ] {
        let (found, _, err) = assign(args);
        assert!(found == code && err.contains(words), "{args:?}: {found} {err}");
    }
}
