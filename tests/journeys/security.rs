//! Devices, gateways and operators authenticate, and their keys can be replaced.

use std::assert_matches;
use std::fs;

use serde_json::Value;
use tidegate_fleet::artifact::Envelope;
use tidegate_support::binary;
use tidegate_support::broker::Broker;
use tidegate_support::fake_cloud::FakeCloud;
use tidegate_support::gateway::{Gateway, post_event};
use tidegate_support::loot::Loot;
use tidegate_support::mqtt::{Client, Options, Reply};
use tidegate_support::process::run_as;
use tidegate_support::server::Server;
use tokio::net::TcpStream;

use crate::plant::{Plant, wait, words};

#[tokio::test]
async fn device_needs_its_own_credential_until_it_is_disabled() {
    let plant = Plant::start();
    plant.ok("config set identity.mode=required --group plant-7 --soak 0s --wait");
    let token = plant.ok("devices add pump-3 --group plant-7 --wait");
    let post = |device, token| post_event(&plant.gateway.url(), device, token, "21.5").unwrap();
    assert_eq!(post("pump-3", Some(token.as_str())), 202);
    assert_eq!(post("pump-4", Some(token.as_str())), 403);
    assert_eq!(post("pump-3", Some("wrong")), 401);
    assert_eq!(post("pump-3", None), 401);

    let login = |password: &str| Options {
        user: Some("pump-3".to_owned()),
        password: Some(password.into()),
        ..Options::new("pump-3")
    };
    let mut pump = plant.gateway.client(login(&token)).await;
    pump.publish_and_wait("devices/pump-3/reading", "21.6").await;
    pump.publish("devices/pump-4/reading", "21.6", 1).await;
    assert_matches!(pump.next().await, Reply::Puback { reason: 0x80.., .. });
    let mut stranger = Client::raw(TcpStream::connect(plant.gateway.mqtt).await.unwrap(), true);
    // With a name, the token would count as a password. A debug build takes long to hash one.
    stranger.write(&Options { user: None, ..login("wrong") }.bytes()).await;
    assert_matches!(stranger.next().await, Reply::Connack { reason: 0x80.., .. });

    plant.ok("devices disable pump-3 --gateway press-7 --wait");
    assert_eq!(post("pump-3", Some(token.as_str())), 401);
    assert_eq!(plant.wait_events("pump-*", 2).len(), 2);
}

#[test]
fn operators_have_roles_and_their_changes_are_logged() {
    let server = Server::init();
    let run = |name, line: &str| run_as(binary(), &server.path(name), &words(line));
    for (name, role) in [("anna", "operator"), ("ben", "viewer")] {
        let token = server.succeed(&["operators", "add", name, "--role", role]);
        assert_eq!(run(name, &format!("operators login {token}")).0, 0);
    }
    let change = "alerts set too-warm --series temperature --above 30";
    assert_eq!(run("anna", change).0, 0);
    assert!(run("ben", change).2.contains("403"));
    assert!(run("anna", "operators add eve").2.contains("403"));
    let is_change = |line: &str| line.contains("anna") && line.contains("too-warm");
    wait(|| run("ben", "operators log").1, |log| log.lines().any(is_change));

    server.succeed(&["operators", "remove", "anna"]);
    assert!(run("anna", change).2.contains("401"));
    let anonymous = server.agent().post(format!("{}/v1/join-tokens", server.url())).content_type("application/json");
    assert_eq!(anonymous.send("{}").unwrap().status(), 401);
}

#[test]
fn gateway_renews_its_credentials_by_itself() {
    let plant = Plant::on(Server::init_with(&[("join.token_lifetime", "'3s'")]), "");
    let token = || fs::read_to_string(plant.gateway.data_dir().join("broker.token")).unwrap();
    // A gateway renews after a third of the lifetime, so this outlasts the first token.
    for _ in 0..4 {
        let old = token();
        wait(token, |new| *new != old);
    }
    plant.post_numbers(0..3);
    plant.assert_stored(0..3);
}

#[test]
fn rotated_key_signs_and_the_old_one_is_refused() {
    let plant = Plant::start();
    let old_key = plant.file("old.key", fs::read(plant.server.path("offline-keys/artifact.key")).unwrap());
    plant.ok("keys rotate artifact --yes");
    plant.fails(&format!("config set log.level=warn --sign {old_key} --gateway press-7"), "revoked");
    plant.ok("config set log.level=warn --gateway press-7 --wait");
}

/// A real server would not send this document, so the test plays its thief, who has the controller key.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_refuses_a_document_with_a_copied_signature() {
    let broker = Broker::start();
    let thief = FakeCloud::start(&broker, "tidegate", &["press-7"]).await;
    let gateway = Gateway::builder().name("press-7").managed().uplink(&broker.service_url(), "tidegate").start();
    let honest = thief.message("press-7", 1, Some("[log]\nlevel = 'warn'"));
    let mut forged = thief.message("press-7", 1, Some("[identity]\nmode = 'open'"));
    let as_json = |document: &Envelope| serde_json::from_str::<Value>(&document.encode()).unwrap();
    let mut document = as_json(&forged.documents[0]);
    document["signatures"] = as_json(&honest.documents[0])["signatures"].take();
    forged.documents[0] = Envelope::decode(document.to_string().as_bytes()).unwrap();

    thief.send("press-7", forged.encode()).await;
    thief.wait_refused("press-7", "bad-signature", || gateway.log_tail()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_gateway_speaks_only_for_itself_until_it_is_revoked() {
    let mut plant = Plant::start();
    let mut stolen = plant.add_gateway("");
    stolen.stop();
    plant.post_numbers(0..1);
    let run = plant.wait_events("sensor-1", 1)[0]["run"].take();
    let loot = Loot::of(&stolen);
    loot.send(&format!("press-7.{}.telemetry", run.as_str().unwrap()), Some(&loot.secret)).await;
    plant.wait_output("audit", "in the name of press-7 were dead-lettered");

    plant.ok("gateways revoke press-8");
    stolen.start_again();
    assert_eq!(post_event(&stolen.url(), "sensor-1", None, r#"{"n":99}"#), Some(202));
    stolen.wait_status("to be refused", |status| status["lanes"][0]["link"]["last_error"].is_string());
    plant.post_numbers(1..3);
    plant.assert_stored(0..3);
}

#[test]
fn gateway_returns_after_the_keys_of_a_stolen_server_are_replaced() {
    let mut plant = Plant::start();
    let stolen_token = plant.file("stolen.token", plant.server.token());
    plant.server.stop();
    plant.ok("keys recover --yes");
    plant.server.restart();
    plant.fails(&format!("operators list --token-file {stolen_token}"), "401");
    plant.push("[log]\nlevel = 'warn'");
    plant.post_numbers(0..3);
    plant.assert_stored(0..3);
}
