//! Joining with a real Pulsar that has TLS, authentication and authorization.

use std::fs;
use std::time::Duration;

use super::forged::check_forged_events;
use super::post;
use crate::support::gateway::Gateway;
use crate::support::server::{SecuredPulsar, Server};

const PATIENCE: Duration = Duration::from_secs(90);

/// One test, because a Pulsar takes long to start.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Pulsar and Python"]
async fn joined_gateways_deliver_renew_and_cannot_forge_on_pulsar() {
    let pulsar = SecuredPulsar::start();
    let mut server = Server::on_pulsar(&pulsar, "plant", &[]);
    let token = server.join_token(&["--group", "plant-7"]);
    let mut gateways = ["a", "b", "c"].map(|name| Gateway::builder().name(name).join(&token).start());
    let document = server.path("document.toml");
    fs::write(&document, "[log]\nlevel = \"info\"\n").unwrap();
    let push = ["config", "push", document.to_str().unwrap(), "--group", "plant-7", "--waves", "100%", "--soak", "0s"];
    server.succeed(&[&push[..], &["--wait"]].concat());

    // Delivery needs no cloud process, also across a restart of the gateway.
    server.stop();
    gateways[0].kill_and_restart();
    for gateway in &mut gateways {
        post(gateway, 10);
        gateway.wait_drained(PATIENCE);
    }

    // Tokens expire under load. The gateway that is off meanwhile comes back with an expired one.
    server.set("join.token_lifetime", "\"6s\"");
    server.restart();
    let [busy, away, stolen] = &mut gateways;
    for gateway in [&mut *busy, &mut *away] {
        let renewals = gateway.log().matches("renewed the credentials").count();
        gateway.signal("HUP");
        gateway.wait_for("to renew", PATIENCE, |g| g.log().matches("renewed the credentials").count() > renewals);
    }
    away.stop();
    let (renewals, mut sent) = (busy.log().matches("renewed the credentials").count(), 10);
    while busy.log().matches("renewed the credentials").count() < renewals + 5 {
        post(busy, 5);
        sent += 5;
        assert!(sent < 20_000, "no renewals:\n{}", busy.log_tail());
        std::thread::sleep(Duration::from_millis(20));
    }
    away.start_again();
    post(away, 10);

    // A revocation ends the open connection, although Pulsar still accepts the token.
    server.succeed(&["gateways", "revoke", "c"]);
    stolen.wait_status("to learn of the revocation", |status| status["membership"]["state"] == "revoked");
    post(stolen, 1);
    assert_eq!(stolen.backlog(), Some(1));

    // Each gateway has also sent one event for the document's trial.
    for (gateway_name, events) in [("a", sent + 1), ("b", 21), ("c", 11)] {
        let audit = server
            .wait_until(&format!("/v1/audit?gateway={gateway_name}"), |audit| audit["totals"]["delivered"] == events);
        assert_eq!(audit["totals"]["missing"], 0, "{audit}");
    }
    server.succeed(&["gateways", "remove", "c"]);
    let topics = pulsar.broker.admin("GET", "persistent/plant/control", "");
    assert!(topics.contains("inbox-a") && !topics.contains("inbox-c"), "{topics}");

    drop(gateways);
    drop(server);
    check_forged_events(&mut Server::on_pulsar(&pulsar, "forged", &[]), "forged").await;
    check_large_fleet(&pulsar);
}

/// A fleet outgrows its first shard, and later gateways join others.
fn check_large_fleet(pulsar: &SecuredPulsar) {
    let mut server = Server::on_pulsar(pulsar, "large", &[]);
    let (token, admin) = (server.join_token(&[]), |path: &str| pulsar.broker.admin("GET", path, ""));
    let join = |name| Gateway::builder().name(name).join(&token).start();
    let mut early = join("early");
    server.wait_until("/v1/gateways/early", |gateway_name| gateway_name["present"] == true);
    assert!(
        server.succeed(&["broker", "provision", "--gateways", "1100"]).contains("create namespace large/control-22")
    );
    assert!(server.succeed(&["broker", "provision"]).contains("nothing to do"));
    server.stop();
    server.restart();
    let [mut late, mut stolen] = ["late", "stolen"].map(join);
    let document = server.path("document.toml");
    fs::write(&document, "[log]\nlevel = \"info\"\n").unwrap();
    server.wait_until("/v1/status", |status| status["control"]["present"] == 3);
    let push = ["config", "push", document.to_str().unwrap(), "--all", "--waves", "100%", "--soak", "0s", "--wait"];
    server.succeed(&push);
    server.succeed(&["gateways", "logs", "late"]);
    let sharded = || (1..=22).map(|shard| admin(&format!("persistent/large/control-{shard}"))).collect::<String>();
    assert!(sharded().contains("inbox-late") && !sharded().contains("early"), "{}", sharded());
    let roles = admin("persistent/large/telemetry/telemetry/permissions");
    assert!(roles.contains("gw.*") && roles.contains("gw.early.") && !roles.contains("gw.late."), "{roles}");

    let missing = server.succeed(&["broker", "access", "grant", "late", "--role", "other", "--dry-run"]);
    assert!(missing.contains("reports/gateways-1") && !missing.contains("control/"), "{missing}");

    // The lanes still accept a revoked gateway, so it learns from the loss of its inbox.
    server.wait_until("/v1/audit?gateway=stolen", |audit| audit["totals"]["delivered"] == 1);
    server.succeed(&["gateways", "revoke", "stolen"]);
    stolen.wait_status("to learn of the revocation", |status| status["membership"]["state"] == "revoked");
    server.succeed(&["gateways", "remove", "stolen"]);
    assert!(!sharded().contains("stolen"), "{}", sharded());

    server.kill9();
    for gateway in [&mut early, &mut late] {
        post(gateway, 10);
        gateway.wait_drained(PATIENCE);
    }
    server.restart();
    for gateway_name in ["early", "late"] {
        server.wait_until(&format!("/v1/gateways/{gateway_name}"), |gateway_name| {
            gateway_name["committed"]["version"].is_number()
        });
        server.wait_until(&format!("/v1/audit?gateway={gateway_name}"), |audit| audit["totals"]["delivered"] == 11);
    }
    let streams = server.get("/v1/audit").unwrap()["streams"].to_string();
    assert!(streams.contains("late") && !streams.contains("stolen"), "{streams}");
}
