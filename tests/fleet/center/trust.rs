//! New trust bundles: how they reach gateways, and how they end the theft of a key or of the server.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tidegate_fleet::artifact::SecretKey;

use super::upgrades::{INSTALLED, script};
use super::{PATIENCE, Site, post};
use crate::support::gateway::Gateway;
use crate::support::keys::{key, write_key};
use crate::support::proxy::Proxy;
use crate::support::server::Server;

/// Seeds of the keys that replace those from `tidegate init`.
const NEW_ROOT: u8 = 21;
const NEW_RELEASE: u8 = 23;

fn id(seed: u8) -> String {
    key(seed).public().id().to_string()
}

impl Site {
    /// Returns the path of a file with the key of this `seed`.
    pub(super) fn key_file(&self, seed: u8) -> String {
        let file = self.file(&format!("{seed}.key"), "");
        fs::remove_file(&file).unwrap();
        write_key(Path::new(&file), seed);
        file
    }

    pub(super) fn spare(&self) -> String {
        self.file("spare.key", self.server.spare_root_key())
    }

    fn wait_trusts(&mut self, gateway: usize, role: &str, seed: u8) {
        self.gateways[gateway].wait_status("the new key", |status| status["downlink"]["keys"][role][0] == id(seed));
    }

    fn state_of(&self, name: &str) -> String {
        self.ok("gateways list").lines().find(|line| line.starts_with(name)).unwrap().to_owned()
    }
}

#[test]
fn new_controller_key_reaches_an_idle_gateway_and_the_list_shows_who_lacks_it() {
    let mut site = Site::start(2, "");
    site.gateways[1].signal("STOP");
    let controller = site.server.path("cloud/controller.key");
    let old = fs::read(&controller).unwrap();
    site.ok("keys rotate controller --yes");
    let new = SecretKey::from_pem(&fs::read(&controller).unwrap()).unwrap();
    let new = new.public().id().to_string();
    site.gateways[0].wait_status("the new key", |status| status["downlink"]["keys"]["controller_keys"][0] == new);
    site.wait_gateway("gw-0", |gateway| gateway["lacks_trust_bundle"] == false);
    assert!(site.state_of("gw-0").ends_with("  ok"));
    let state = site.state_of("gw-1");
    assert!(state.contains("lacks the newest trust bundle"), "{state}");
    site.ok(&site.push_line("[log]\nlevel = \"info\"\n", "--gateway gw-0"));

    site.gateways[1].signal("CONT");
    site.wait_gateway("gw-1", |gateway| gateway["lacks_trust_bundle"] == false);
    assert!(site.ok("gateways logs gw-1").contains("applied the trusted signing keys"));

    site.server.stop();
    fs::write(&controller, old).unwrap();
    site.server.restart();
    site.fails("gateways logs gw-0", 75, "restart it with the new key");
}

#[test]
fn gateway_that_was_away_follows_the_chain_to_a_new_root() {
    let mut site = Site::start(1, "");
    let old_token = site.server.join_token(&[]);
    site.gateways[0].stop();
    let root = site.key_file(NEW_ROOT);
    site.fails(&format!("keys rotate root --yes --new-key {root}"), 64, "only the spare root key may");
    site.ok(&format!("keys rotate root --yes --new-key {root} --key {}", site.spare()));
    site.fails("keys bundle --yes", 64, "not a root key");
    site.ok(&format!("keys rotate release --yes --key {root} --new-key {}", site.key_file(NEW_RELEASE)));
    site.ok(&format!("keys rotate ca --yes --key {root}"));

    site.gateways[0].start_again();
    site.wait_trusts(0, "root_keys", NEW_ROOT);
    site.wait_trusts(0, "release_keys", NEW_RELEASE);
    // The server loads its new certificate a moment after the bundle.
    let has_renewed = |log: String| log.rsplit("edge started").next().unwrap().contains("renewed the credentials");
    site.gateways[0].wait_for("to renew", PATIENCE, |process| has_renewed(process.log()));
    site.gateways.push(Gateway::builder().name("gw-1").join(&old_token).start());
    site.wait_trusts(1, "root_keys", NEW_ROOT);
    site.ok(&site.push_line("[log]\nlevel = \"info\"\n", "--gateway gw-0"));
}

/// Posts events until the audit of `server` has one.
fn wait_for_event(gateway: &Gateway, server: &Server) {
    let begun = Instant::now();
    while server.get("/v1/audit").unwrap()["totals"]["delivered"].as_u64() <= Some(0) {
        assert!(begun.elapsed() < PATIENCE, "no event arrives\n{}", gateway.log_tail());
        assert_eq!(post(&gateway.url(), "pump", None, "{}"), Some(202));
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The short lifetime of the thief's tokens stands in for the day after which a gateway asks in any case.
#[test]
fn gateway_leaves_a_stolen_server_when_it_next_asks_the_old_address() {
    let mut site = Site::start(1, "");
    site.gateways[0].stop();
    site.server.stop();
    let thief = site.server.stolen_copy(&[("join.token_lifetime", "\"15s\"")]);
    let old_address = Proxy::start(site.server.port, thief.port);
    site.gateways[0].start_again();
    wait_for_event(&site.gateways[0], &thief);

    site.ok("keys rotate ca --yes");
    drop(old_address);
    site.server.restart();
    wait_for_event(&site.gateways[0], &site.server);
    assert!(site.ok("gateways logs gw-0").contains("renewed the credentials"));
}

#[test]
fn spare_root_wins_a_gateway_back_from_the_thief_of_server_and_everyday_root() {
    let mut site = Site::start(1, "");
    site.gateways[0].stop();
    site.server.stop();
    let mut thief = site.server.stolen_copy(&[("join.token_lifetime", "\"15s\"")]);
    let old_address = Proxy::start(site.server.port, thief.port);
    site.gateways[0].start_again();
    // The owner signs first, so that the thief's version is the higher one.
    let root = site.key_file(NEW_ROOT);
    site.ok(&format!("keys rotate root --yes --new-key {root} --key {}", site.spare()));
    site.ok(&format!("keys recover --yes --key {root}"));
    let signed = thief.succeed(&["keys", "bundle", "--yes", "--address", &format!("localhost:{}", thief.port)]);
    thief.wait_until("/v1/gateways/gw-0", |gateway| {
        gateway["health"]["bundle"].as_str().is_some_and(|version| signed.contains(&format!("bundle {version}. ")))
    });

    drop(old_address);
    site.server.restart();
    site.wait_trusts(0, "root_keys", NEW_ROOT);
    site.ok(&site.push_line("[log]\nlevel = \"info\"\n", "--gateway gw-0"));
}

#[test]
fn program_of_a_revoked_release_key_never_starts() {
    let mut site = Site::start(1, "upgrade_trial = \"1s\"\nupgrades = true");
    let starts = site.server.path("starts");
    let count = || fs::read_to_string(&starts).unwrap().lines().count();
    site.publish("9.0.1", script("9.0.1", &format!("echo >> {}", starts.display())), "");
    site.ok("release rollout 9.0.1 --gateway gw-0 --wait");

    site.gateways[0].stop();
    let before = count();
    site.gateways[0].edit_config("upgrades = true", "upgrades = false");
    site.gateways[0].start_again();
    assert_eq!(count(), before, "upgrades are off");
    site.gateways[0].stop();
    site.gateways[0].edit_config("upgrades = false", "upgrades = true");
    site.gateways[0].start_again();
    assert_eq!(count(), before + 1);

    site.ok("keys rotate release --revoke-only --yes");
    site.wait_gateway("gw-0", |gateway| {
        gateway["software"] == INSTALLED
            && gateway["lacks_trust_bundle"] == false
            && gateway["problems"][0]["code"] == "upgrade-fallback"
    });
    site.gateways[0].kill_and_restart();
    assert_eq!(count(), before + 1, "the key is revoked");

    // To the launcher, this looks like the installation of another package.
    site.gateways[0].stop();
    let state_file = site.gateways[0].data_dir().join("programs/state");
    let format = tidegate_common::sys::state_file::StateFormat::new("upgrade", 1, 1 << 20);
    let mut state: serde_json::Value = format.read(&state_file).unwrap().unwrap();
    assert_eq!(state["installed"].as_str().unwrap().split(' ').next(), Some(INSTALLED));
    state["installed"] = "0.0.1".into();
    format.write(&state_file, &state).unwrap();
    site.gateways[0].start_again();
    assert_eq!(count(), before + 1, "the installation is new");

    site.ok(&format!("keys rotate release --yes --new-key {}", site.key_file(NEW_RELEASE)));
    site.wait_trusts(0, "release_keys", NEW_RELEASE);
    // The version of the revoked program keeps no lower one out.
    site.publish("8.0.0", script("8.0.0", ""), &format!("--sign {}", site.key_file(NEW_RELEASE)));
    site.ok("release rollout 8.0.0 --gateway gw-0 --wait");
    site.wait_version("gw-0", "8.0.0");
    assert_eq!(count(), before + 1, "the gateway has not fetched it again");
}
