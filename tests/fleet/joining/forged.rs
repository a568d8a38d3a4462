//! A stolen gateway sends events in another gateway's name.

use serde_json::Value;

use super::post;
use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::loot::{FORGED, Loot};
use crate::support::server::Server;
use crate::support::wait_for_count;

/// Returns the forged events that the audit lists, as `gateway reason events`.
pub fn forged(audit: &Value) -> Vec<String> {
    let line =
        |f: &Value| format!("{} {} {}", f["gateway"].as_str().unwrap(), f["reason"].as_str().unwrap(), f["events"]);
    audit["forged"].as_array().into_iter().flatten().map(line).collect()
}

fn delivered(audit: &Value) -> &Value {
    &audit["totals"]["delivered"]
}

/// Needs a server whose topics are in `tenant`, and that has no other forged events.
pub async fn check_forged_events(server: &mut Server, tenant: &str) {
    let token = server.join_token(&[]);
    let [victim, mut thief, mut revoked] =
        ["victim", "thief", "revoked"].map(|name| Gateway::builder().name(name).join(&token).start());
    [&victim, &revoked].into_iter().for_each(|gateway| post(gateway, 1));
    let audit = server.wait_until("/v1/audit?gateway=victim", |audit| delivered(audit) == 1);
    server.wait_until("/v1/audit?gateway=revoked", |audit| delivered(audit) == 1);
    let stream = format!("victim.{}.telemetry", audit["streams"][0]["runs"][0]["run"].as_str().unwrap());
    [&mut thief, &mut revoked].into_iter().for_each(|gateway| gateway.stop());
    server.succeed(&["gateways", "revoke", "revoked"]);

    let loot = Loot::of(&thief);
    loot.send(&stream, None).await;
    loot.send(&stream, Some(&loot.secret)).await;
    loot.send("invented.00000000000000ff.telemetry", Some(&loot.secret)).await;
    // The broker no longer accepts the revoked gateway's token, so its secret comes with another one.
    loot.send("revoked.00000000000000ff.telemetry", Some(&Loot::of(&revoked).secret)).await;
    let expected = ["invented not-joined 100", "revoked revoked 100", "victim untagged 100", "victim wrong-tag 100"];
    server.wait_until("/v1/audit", |audit| forged(audit) == expected);

    post(&victim, FORGED);
    let audit = server.wait_until("/v1/audit?gateway=victim", |audit| delivered(audit) == 1 + FORGED);
    assert_eq!(audit["totals"]["duplicates_removed"], 0, "{audit}");
    let said = server.succeed(&["audit", "victim"]);
    assert!(said.contains("100 event(s) of lane telemetry in the name of victim were dead-lettered"), "{said}");

    // A replay checks the tags again, and still accepts what was sent before a revocation.
    let count = |what: &[&str]| server.succeed(&[&["broker", "replay", "read", "--count"], what].concat());
    assert!(count(&["--lane", "telemetry", "--gateway", "victim"]).starts_with("101 of"));
    assert!(count(&["--lane", "telemetry", "--gateway", "revoked"]).starts_with("1 of"));
    let dead = format!("{tenant}/telemetry/telemetry-dead");
    let copied = || count(&["--topic", &dead]).split(' ').next().unwrap().parse().unwrap();
    wait_for_count("dead letters", 4 * FORGED - 1, copied);
    assert_eq!(copied(), 4 * FORGED);
    server.stop();
    let stored = stored_in(&server.events("telemetry"));
    assert!(stored.len() > FORGED as usize && stored.iter().all(|(_, event)| event["data"].is_object()));
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_events_are_dead_lettered_and_cost_their_victim_nothing() {
    check_forged_events(&mut Server::init(), "tidegate").await;
}
