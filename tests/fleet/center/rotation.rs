//! `tidegate keys rotate`: what a key has signed outlasts it, unless the operator leaves it out.

use std::fs;

use serde_json::{Value, json};
use tidegate_fleet::artifact::{BundleChain, SecretKey};

use super::upgrades::{INSTALLED, script};
use super::{Site, WAVES, post};
use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;

impl Site {
    fn artifact_key_id(&self) -> String {
        let pem = fs::read(self.server.path("offline-keys/artifact.key")).unwrap();
        SecretKey::from_pem(&pem).unwrap().public().id().to_string()
    }

    fn problems(&self) -> Value {
        self.server.get("/v1/status").unwrap()["control"]["problems"].take()
    }

    fn wait_no_problems(&mut self) {
        self.server.wait_until("/v1/status", |status| status["control"]["problems"] == json!([]));
    }

    pub(super) fn wait_has_bundle(&mut self, name: &str) {
        let newest = BundleChain::decode(&self.bundle_text()).unwrap().newest().unwrap().0;
        self.wait_gateway(name, |gateway| gateway["health"]["bundle"] == newest.full_version());
    }

    fn bundle_text(&self) -> String {
        fs::read_to_string(self.server.path("bundle.json")).unwrap()
    }

    fn is_encrypted(&self, name: &str) -> bool {
        fs::read_to_string(self.server.path("offline-keys").join(name)).unwrap().contains("ENCRYPTED")
    }
}

/// Returns the ID of the item in the `list` whose line has `text`.
fn id_in(list: &str, text: &str) -> String {
    let line = list.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no {text} in\n{list}"));
    line.split_whitespace().next().unwrap().to_owned()
}

#[test]
fn replacement_gateway_gets_devices_documents_and_models_after_the_artifact_key_is_rotated() {
    let mut site = Site::start(1, "");
    site.ok(&site.push_line("[identity]\nmode = \"required\"\n", "--all"));
    site.ok(&site.push_line("[identity]\nmode = \"required\"\n[log]\nlevel = \"info\"\n", "--all"));
    let token = site.ok("devices add pump --group plant --wait").trim().to_owned();
    let weights = site.file("weights", "0.1 0.2");
    site.ok(&format!("model publish press {weights} --format opaque"));
    site.ok(&format!("model rollout press 1 --all --wait {WAVES}"));
    site.ok(&format!("model publish planted {weights} --format opaque"));
    let old_id = site.artifact_key_id();
    let old_key = site.file("old.key", fs::read(site.server.path("offline-keys/artifact.key")).unwrap());

    let before = site.bundle_text();
    let list = site.fails("keys rotate artifact", 64, "nothing was signed");
    for item in ["document 1 for fleet", "sets identity.mode, log.level", "of group:plant: pump", "model press 1"] {
        assert!(list.contains(item), "{item}\n{list}");
    }
    assert_eq!(site.bundle_text(), before);
    site.ok(&format!("keys rotate artifact --yes --skip {}", id_in(&list, "model planted")));
    assert_ne!(site.artifact_key_id(), old_id);
    site.fails(&format!("devices add other --gateway gw-0 --sign {old_key}"), 64, "revoked-key");
    site.fails("model rollout planted 1 --force --gateway gw-0", 64, "revoked key");
    site.wait_has_bundle("gw-0");
    assert_eq!(post(&site.gateways[0].url(), "pump", Some(&token), "{}"), Some(202));

    site.gateways[0].stop();
    site.server.stop();
    site.server.restart();
    site.gateways[0] = Gateway::builder().hardware("spare").join(&site.ok("gateways replace gw-0")).start();
    site.wait_gateway("gw-0", |gateway| {
        gateway["committed"]["sha256"].is_string()
            && gateway["models"]["present"][0]["version"] == 1
            && gateway["parts"]["device-list:group:plant"] == "current"
    });
    let url = site.gateways[0].url();
    assert_eq!([Some(&*token), None].map(|token| post(&url, "pump", token, "{}")), [Some(202), Some(401)]);
    site.ok(&format!("config rollback --all --wait {WAVES}"));
    site.ok("devices add valve --group plant --wait");
    site.wait_no_problems();
}

#[test]
fn status_names_the_command_that_signs_what_a_revoked_key_left() {
    let mut site = Site::start(1, "");
    let colleague = site.key_file(31);
    let public = crate::support::keys::key(31).public().clone();
    site.ok(&format!("keys bundle --artifact-key {public}"));
    site.ok(&format!("devices add pump --gateway gw-0 --sign {colleague}"));
    site.ok(&format!("{} --sign {colleague}", site.push_line("[log]\nlevel = \"info\"\n", "--all")));
    site.fails("keys rotate artifact --yes", 64, "there are several artifact keys");

    let remedy = format!("keys rotate {}", public.id());
    site.ok(&format!("{remedy} --revoke-only --yes"));
    site.server.wait_until("/v1/status", |status| {
        let problems = status["control"]["problems"].to_string();
        problems.contains("device list of gateway:gw-0") && problems.matches(&remedy).count() == 2
    });
    site.ok(&format!("{remedy} --yes"));
    site.wait_no_problems();
}

#[test]
fn interrupted_rotation_goes_on_with_the_same_key() {
    let mut site = Site::start(1, "");
    site.ok("devices add pump --gateway gw-0");
    site.ok(&site.push_line("[log]\nlevel = \"info\"\n", "--all"));
    // The cloud refuses the document while it cannot read its policy.
    let policy = site.file("policy.rego", include_str!("../../../config/policy.rego"));
    site.server.stop();
    site.server.set("control.policy", &format!("{policy:?}"));
    site.server.restart();
    fs::write(&policy, "not a policy").unwrap();
    let (code, said) = site.run("keys rotate artifact --yes");
    assert!(code != 0 && said.contains("the old key is still valid"), "{said}");
    let pending = fs::read(site.server.path("offline-keys/artifact.key.new")).unwrap();
    assert!(!site.problems().to_string().contains("keys rotate"));

    site.server.stop();
    let config = fs::read_to_string(site.server.config()).unwrap();
    let lines: Vec<_> = config.lines().filter(|line| !line.starts_with("policy")).collect();
    fs::write(site.server.config(), lines.join("\n")).unwrap();
    site.server.restart();
    site.ok("keys rotate artifact --yes");
    assert_eq!(fs::read(site.server.path("offline-keys/artifact.key")).unwrap(), pending);
    site.ok("devices add valve --gateway gw-0 --wait");
    site.wait_no_problems();
}

#[test]
fn gateway_that_was_away_keeps_its_release_when_the_release_key_is_rotated() {
    let mut site = Site::start(1, "upgrade_trial = \"1s\"");
    site.publish("9.0.1", script("9.0.1", ""), "");
    site.ok("release rollout 9.0.1 --gateway gw-0 --wait");
    site.gateways[0].stop();
    let list = site.fails("keys rotate release", 64, "program of 9.0.1");
    let old_id = list.split("This revokes the key ").nth(1).unwrap()[..16].to_owned();
    site.ok("keys rotate release --yes");
    assert!(site.is_encrypted("release.key"));

    site.gateways[0].start_again();
    site.wait_has_bundle("gw-0");
    site.gateways[0].kill_and_restart();
    assert!(site.ok("gateways logs gw-0").contains("started"));
    assert!(!site.gateways[0].log().contains("is revoked") && !site.gateways[0].log().contains("no longer trusted"));
    site.add(Gateway::builder(), "", "upgrade_trial = \"1s\"");
    site.ok("release rollout 9.0.1 --gateway gw-1 --wait");
    site.wait_version("gw-0", "9.0.1");
    // The same passphrase opens the new key.
    site.publish("9.0.2", script("9.0.2", ""), "");

    site.ok(&format!("keys rotate {old_id} --yes --skip {}", id_in(&list, "  release 9.0.1")));
    site.wait_version("gw-0", INSTALLED);
}

#[test]
fn new_root_keys_are_encrypted_or_only_printed() {
    let mut site = Site::start(1, "");
    let said = site.ok(&format!("keys rotate spare-root --yes --key {}", site.spare()));
    let start = said.find("-----BEGIN").unwrap();
    let spare = site.file("new-spare.key", said[start..].split_inclusive('\n').take(3).collect::<String>());
    site.fails(&format!("keys bundle --yes --key {}", site.spare()), 64, "not a root key");

    let said = site.ok(&format!("keys rotate root --yes --key {spare}"));
    let passphrase = said.lines().find_map(|line| line.strip_prefix("  TIDEGATE_PASSPHRASE=")).unwrap();
    assert!(site.is_encrypted("root-1.key"));
    assert_eq!(fs::read_dir(site.server.path("offline-keys")).unwrap().count(), 3);
    let words = ["keys", "rotate", "controller", "--yes", "--config", site.server.config()];
    let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", passphrase)], &words);
    assert_eq!(code, 0, "{out}{err}");
    site.wait_has_bundle("gw-0");
    site.add(Gateway::builder(), "", "");
}

#[test]
fn first_bundle_of_a_server_without_init_creates_its_root_keys() {
    let mut site = Site::start(0, "");
    site.server.stop();
    fs::remove_dir_all(site.server.path("offline-keys")).unwrap();
    fs::write(site.server.path("bundle.json"), "").unwrap();
    let (public, port) = (crate::support::keys::key(31).public().clone(), site.server.port);
    let said = site.ok(&format!("keys bundle --yes --address localhost:{port} --artifact-key {public}"));
    assert!(said.contains("TIDEGATE_PASSPHRASE=") && said.contains("BEGIN PRIVATE KEY"), "{said}");
    assert!(site.is_encrypted("root-1.key"));
    site.server.restart();
    site.add(Gateway::builder(), "", "");
}
