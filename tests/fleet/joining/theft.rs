//! What an owner can undo from the center after a join token has leaked, or a stolen server has moved gateways.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tidegate_fleet::artifact::BundleChain;
use tidegate_fleet::join::{Fingerprint, JoinToken, TokenKind};

use super::post;
use crate::support::gateway::Gateway;
use crate::support::server::Server;

fn id_of(token: &str) -> String {
    JoinToken::parse(token, TokenKind::Gateway).unwrap().secret.digest().to_string()[..12].to_owned()
}

fn wait_membership(gateway: &mut Gateway, name: &str, state: &str) {
    gateway.wait_status(state, |status| status["gateway"] == name && status["membership"]["state"] == state);
}

#[test]
fn gateways_name_their_token_and_one_command_revokes_them_all() {
    let mut server = Server::init();
    let (leaked, other) = (server.join_token(&[]), server.join_token(&[]));
    let [honest, mut first, mut second] = [("honest", &other), ("first", &leaked), ("second", &leaked)]
        .map(|(name, token)| Gateway::builder().name(name).join(token).start());
    let listed = server.succeed(&["gateways", "list"]);
    let names = listed.lines().filter(|row| row.contains(&id_of(&leaked))).filter_map(|row| row.split(' ').next());
    assert_eq!(names.collect::<Vec<_>>(), ["first", "second"], "{listed}");
    server.succeed(&["gateways", "replace", "moved", "--reserve", "--with", "second"]);
    wait_membership(&mut second, "moved", "joined");

    assert!(server.succeed(&["gateways", "token", "revoke", &id_of(&leaked)]).contains("--gateways"));
    assert_eq!(server.get("/v1/gateways/first").unwrap()["standing"], "joined");
    server.succeed(&["gateways", "token", "revoke", &id_of(&leaked), "--gateways"]);
    wait_membership(&mut first, "first", "revoked");
    wait_membership(&mut second, "moved", "revoked");
    post(&honest, 1);
    server.wait_delivered(1);
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Lets `theft` use the server. The owner then restores the earlier data, and replaces the stolen join secret.
/// Meanwhile the gateway accepts three events.
fn steal_and_recover(server: &mut Server, gateway: &mut Gateway, theft: impl FnOnce(&mut Server, &mut Gateway)) {
    server.stop();
    copy(&server.path("data"), &server.path("backup"));
    server.restart();
    theft(server, gateway);
    server.stop();
    post(gateway, 3);
    gateway.stop();
    fs::remove_dir_all(server.path("data")).unwrap();
    copy(&server.path("backup"), &server.path("data"));
    fs::write(server.path("cloud/join.secret"), [9; 32]).unwrap();
    server.restart();
    server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
    gateway.start_again();
}

fn assert_delivers_as(server: &mut Server, gateway: &mut Gateway, name: &str) {
    wait_membership(gateway, name, "joined");
    let audit = server.wait_until(&format!("/v1/audit?gateway={name}"), |audit| audit["totals"]["delivered"] == 3);
    assert_eq!(audit["forged"], Value::Array(Vec::new()));
}

#[test]
fn gateway_that_a_stolen_server_moved_returns_by_itself() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    steal_and_recover(&mut server, &mut gateway, |server, gateway| {
        for (from, to) in [("press-7", "loot-1"), ("loot-1", "loot-2")] {
            server.succeed(&["gateways", "replace", to, "--reserve", "--with", from]);
            gateway.signal("HUP");
            wait_membership(gateway, to, "joined");
        }
    });
    assert_delivers_as(&mut server, &mut gateway, "press-7");
}

#[test]
fn key_that_the_server_does_not_know_is_listed_and_can_be_approved() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    server.succeed(&["gateways", "set", "press-7", "--group", "plant", "--reserve"]);
    let mut gateway = Gateway::builder().hardware("board-7").name("loot").start();
    steal_and_recover(&mut server, &mut gateway, |_, gateway| {
        assert_eq!(gateway.cli(&["join", &token]).0, 0);
        wait_membership(gateway, "loot", "joined");
    });
    wait_membership(&mut gateway, "loot", "refused");
    let key = gateway.status()["membership"]["key"].as_str().unwrap().to_owned();
    let listed = server.succeed(&["gateways", "list"]);
    assert!(listed.lines().any(|row| row.starts_with(&key) && row.contains("loot")), "{listed}");
    assert_eq!(server.get("/v1/gateways").unwrap()["items"].as_array().unwrap().len(), 1, "it is no gateway yet");

    assert_eq!(server.cli(&["gateways", "approve", "press-7", "--key", "0123456789abcdef"]).0, 64);
    server.succeed(&["gateways", "approve", "press-7", "--key", &key]);
    gateway.signal("HUP");
    assert_delivers_as(&mut server, &mut gateway, "press-7");
    let listed = server.succeed(&["gateways", "list"]);
    assert!(listed.contains("plant") && !listed.contains("UNKNOWN KEY"), "{listed}");
}

#[test]
fn mistaken_revocation_or_removal_is_undone_at_the_center() {
    for mistake in ["revoke", "remove"] {
        let mut server = Server::init();
        let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
        server.succeed(&["gateways", mistake, "press-7"]);
        gateway.signal("HUP");
        wait_membership(&mut gateway, "press-7", "revoked");
        post(&gateway, 3);
        let key = gateway.status()["membership"]["key"].as_str().unwrap().to_owned();
        assert!(
            !server.succeed(&["gateways", "list"]).contains("UNKNOWN KEY"),
            "a stolen gateway asks in the same way"
        );
        let (code, _, text) = server.cli(&["gateways", "approve", "press-7"]);
        assert!(code != 0 && text.contains(&format!("approve press-7 --key {key}")), "{text}");

        server.succeed(&["gateways", "approve", "press-7", "--key", &key]);
        gateway.signal("HUP");
        assert_delivers_as(&mut server, &mut gateway, "press-7");
    }
}

#[test]
fn image_whose_token_was_revoked_is_listed_and_can_be_approved() {
    let mut server = Server::init();
    let token = server.join_token(&[]);
    server.succeed(&["gateways", "token", "revoke", &id_of(&token)]);
    let mut gateway = Gateway::builder().name("press-7").start();
    assert_eq!(gateway.cli(&["join", &token, "--store"]).0, 0);
    gateway.stop();
    gateway.start_again();
    wait_membership(&mut gateway, "press-7", "refused");
    post(&gateway, 3);
    let key = gateway.status()["membership"]["key"].as_str().unwrap().to_owned();
    assert!(server.succeed(&["gateways", "list"]).lines().any(|row| row.starts_with(&key)));
    server.succeed(&["gateways", "approve", "press-7", "--key", &key]);
    gateway.signal("HUP");
    assert_delivers_as(&mut server, &mut gateway, "press-7");
}

/// A thief of the root that a token names can give an image a first bundle with roots of their own.
#[test]
fn join_token_names_the_spare_root() {
    let server = Server::init();
    let token = JoinToken::parse(&server.join_token(&[]), TokenKind::Gateway).unwrap();
    let chain = BundleChain::decode(&fs::read_to_string(server.path("bundle.json")).unwrap()).unwrap();
    assert_eq!(token.root, Fingerprint::of_key(&token.verify(&chain).unwrap().spare_roots()[0]));
}
