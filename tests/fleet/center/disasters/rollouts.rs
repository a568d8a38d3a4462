//! Restores from a backup that was made during the rollout of a model or a release.

use std::fs;

use serde_json::Value;

use super::{BackedUpSite, Site};
use crate::support::process::release_script;

const WITH_APPROVAL: &str = "--all --id caught --waves 1%,100% --soak 0s --require-approval";
const DOCUMENT: &str = "[http]\nmax_batch = 7\n";

impl Site {
    fn publish_wear(&self, weights: &str) {
        self.ok(&format!("model publish wear {} --format opaque", self.file("wear.bin", weights)));
    }

    fn weights_on(&self, gateway: usize) -> Option<String> {
        fs::read_to_string(self.gateways[gateway].data_dir().join("models/wear/current/model")).ok()
    }

    fn wait_caught(&mut self, wanted: impl Fn(&Value) -> bool) {
        self.server.wait_until("/v1/rollouts/caught", wanted);
    }

    fn finish_caught(&mut self) {
        self.wait_caught(|rollout| rollout["succeeded"] == 1);
        self.ok("rollout resume caught --wave 2");
        self.wait_caught(|rollout| rollout["stage"] == "completed" && rollout["succeeded"] == 2);
    }
}

/// Backs up before the first wave's download, lets both waves finish, and expects the restored rollout to finish too.
fn finishes_after_a_restore(plant: &mut BackedUpSite, command: &str) {
    for gateway in &mut plant.site.gateways {
        gateway.stop();
        gateway.edit_config("[downlink]\n", "[downlink]\nupgrade_trial = \"2s\"\n");
    }
    plant.site.ok(&format!("{command} {WITH_APPROVAL}"));
    plant.lose_server_with(|plant| {
        plant.site.gateways.iter_mut().for_each(|gateway| gateway.start_again());
        plant.site.finish_caught();
    });
    plant.site.finish_caught();
    plant.site.ok(&plant.site.push_line(DOCUMENT, "--all"));
}

#[test]
fn model_rollout_finishes_after_a_restore() {
    let mut plant = BackedUpSite::start(2);
    plant.site.publish_wear("first");
    finishes_after_a_restore(&mut plant, "model rollout wear 1");
    assert_eq!([0, 1].map(|gateway| plant.site.weights_on(gateway).unwrap()), ["first"; 2]);
}

#[test]
fn shadow_rollout_finishes_after_a_restore() {
    let mut plant = BackedUpSite::start(2);
    plant.site.publish_wear("first");
    finishes_after_a_restore(&mut plant, "model rollout wear 1 --shadow");
}

#[test]
fn release_rollout_finishes_after_a_restore() {
    let mut plant = BackedUpSite::start(2);
    plant.site.publish("9.0.1", release_script("9.0.1", ""), "");
    finishes_after_a_restore(&mut plant, "release rollout 9.0.1");
    plant.site.wait_version("gw-0", "9.0.1");
    plant.site.wait_version("gw-1", "9.0.1");
}

#[test]
fn abort_after_a_restore_asks_before_it_turns_a_model_off() {
    let mut plant = BackedUpSite::start(1);
    plant.site.publish_wear("first");
    plant.site.ok("model rollout wear 1 --gateway gw-0 --id caught --soak 1h");
    plant.lose_server_with(|plant| plant.site.wait_caught(|rollout| rollout["succeeded"] == 1));
    let site = &mut plant.site;
    site.fails("rollout abort caught", 64, "turns the model wear off on gw-0");
    site.wait_caught(|rollout| rollout["stage"] == "running" && rollout["succeeded"] == 1);
    assert_eq!(site.weights_on(0).unwrap(), "first");
    site.fails("rollout abort caught --yes", 0, "turns the model wear off on gw-0");
    site.wait_gateway("gw-0", |gateway| gateway["models"]["reported"][0]["outcome"] == "off");
}

#[test]
fn restored_rollout_does_not_spread_a_model_that_was_reverted_since() {
    let mut plant = BackedUpSite::start(2);
    plant.site.publish_wear("first");
    plant.site.ok(&format!("model rollout wear 1 {WITH_APPROVAL}"));
    plant.site.wait_caught(|rollout| rollout["succeeded"] == 1);
    let canary = format!("gw-{}", usize::from(plant.site.weights_on(1).is_some()));
    plant.lose_server_with(|plant| {
        plant.site.ok("rollout abort caught --yes");
        plant.site.wait_gateway(&canary, |gateway| gateway["models"]["reported"][0]["outcome"] == "off");
    });
    plant.site.ok("rollout resume caught --wave 2");
    plant.site.wait_caught(|rollout| rollout["paused"].is_string() && rollout["exposed"] == 1);
}

#[test]
fn push_after_a_restore_brings_no_earlier_model_back() {
    let mut plant = BackedUpSite::start(2);
    plant.site.publish_wear("first");
    plant.site.ok("model rollout wear 1 --gateway gw-0 --wait");
    plant.lose_server_with(|plant| {
        plant.site.wait_returned("gw-0");
        plant.site.publish_wear("second");
        plant.site.ok("model rollout wear 2 --gateway gw-0 --wait");
    });
    let site = &mut plant.site;
    site.wait_returned("gw-0");
    site.wait_returned("gw-1");
    site.fails(&site.push_line(DOCUMENT, "--all"), 64, "this change would remove them");
    site.fails(&site.push_line(DOCUMENT, "--all --skip-busy"), 0, "skipped gateways that are ahead: gw-0");
    assert_eq!(site.weights_on(0).unwrap(), "second");
}
