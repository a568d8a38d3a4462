//! Version numbers after a false report, a restore and a theft.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Site, post};
use tidegate_config::overlay::VERSION_MAX;

const NEW_EPOCH: &str = "tidegate keys rotate controller";
const LIST: &str = "device-list:group:plant";
const REQUIRED: &str = "[identity]\nmode = \"required\"\n";

impl Site {
    fn start_epoch(&self) {
        self.ok("keys rotate controller --yes");
    }

    fn status_of_pump(&self, gateway: usize, token: &str) -> u16 {
        post(&self.gateways[gateway].url(), "pump", Some(token.trim()), "{}").unwrap()
    }
}

pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

#[test]
fn gateway_that_reports_the_last_list_version_affects_only_itself() {
    let mut site = Site::start(2, "");
    let token = site.ok("devices add pump --group plant --wait");
    site.gateways[1].stop();
    let file = site.gateways[1].data_dir().join("device-lists");
    let format = tidegate_common::sys::state_file::StateFormat::new("device-lists", 2, 1 << 20);
    let mut lists: Value = format.read(&file).unwrap().unwrap();
    lists["group:plant"]["list"]["version"] = json!(VERSION_MAX - 1);
    lists["group:plant"]["stamp"]["records"] = json!([1]);
    lists["group:plant"]["stamp"]["digest"] = json!("0".repeat(32));
    format.write(&file, &lists).unwrap();
    site.gateways[1].start_again();
    site.wait_gateway("gw-1", |gateway| gateway["parts"][LIST] == "ahead");

    site.fails("devices disable pump --group plant", 0, "does not reach gw-1,");
    site.fails("devices enable pump --group plant --wait", 75, NEW_EPOCH);
    assert_eq!(site.status_of_pump(0, &token), 202);
    site.fails("devices remove pump --group plant --wait", 75, NEW_EPOCH);
    assert_eq!(site.status_of_pump(0, &token), 403);
    site.wait_gateway("gw-0", |gateway| gateway["ahead"] == false && gateway["parts"][LIST] == "current");

    assert!(site.ok(&format!("config show --gateway gw-0 --part {LIST} --json")).contains("\"version\":4,"));
    assert!(site.ok(&format!("config show --gateway gw-1 --part {LIST}")).contains("pump"));

    // The same number could be from a thief.
    site.start_epoch();
    site.wait_has_bundle("gw-1");
    site.fails("devices add valve --group plant --wait", 0, "replaces a list on gw-1 ");
    assert_eq!(site.status_of_pump(1, &token), 403);
}

#[test]
fn restored_server_undoes_nothing_until_a_new_epoch() {
    let mut site = Site::start(1, "");
    let token = site.ok("devices add pump --group plant --wait");
    let (data, backup) = (site.server.path("data"), site.server.path("backup"));
    site.server.stop();
    copy(&data, &backup);
    site.server.restart();
    site.ok(&site.push_line(REQUIRED, "--gateway gw-0"));
    site.ok("devices remove pump --group plant --wait");

    site.server.stop();
    fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    site.server.restart();
    site.wait_gateway("gw-0", |gateway| gateway["ahead"] == true && gateway["parts"][LIST] == "ahead");
    assert!(site.ok("gateways list").contains(NEW_EPOCH));
    // The first change has the version of the gateway's list, and the second a higher one.
    for device in ["valve", "fan"] {
        site.fails(&format!("devices add {device} --group plant --wait"), 75, NEW_EPOCH);
    }
    assert_eq!(site.status_of_pump(0, &token), 403);

    site.start_epoch();
    // Another epoch would not help, and the gateway is not "ok".
    site.wait_gateway("gw-0", |gateway| gateway["needs_epoch"] == false);
    let listed = site.ok("gateways list");
    assert!(listed.contains("push a document or change a device") && !listed.contains(NEW_EPOCH), "{listed}");
    site.ok(&site.push_line(&format!("{REQUIRED}[http]\nmax_batch = 7\n"), "--gateway gw-0"));
    site.fails("devices remove pump --group plant --wait", 0, "repeat the changes that were lost");
    site.wait_gateway("gw-0", |gateway| gateway["ahead"] == false && gateway["parts"][LIST] == "current");
    assert_eq!(site.status_of_pump(0, &token), 403);
}

#[test]
fn recovery_replaces_a_thiefs_document_or_says_that_it_still_runs() {
    let mut site = Site::start(2, "");
    site.ok(&site.push_line("[http]\nmax_batch = 7\n", "--gateway gw-0"));
    let local_digest =
        site.wait_gateway("gw-0", |name| name["committed"]["sha256"].is_string())["committed"]["sha256"].clone();
    let (data, backup) = (site.server.path("data"), site.server.path("backup"));
    site.server.stop();
    copy(&data, &backup);
    site.server.restart();
    site.ok(&site.push_line("[http]\nmax_batch = 8\n", "--gateway gw-0 --gateway gw-1"));

    site.server.stop();
    fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    site.ok("keys recover --yes");
    site.server.restart();
    site.gateways.iter().for_each(|gateway| gateway.signal("HUP"));
    // The restored reports name this document too, but in the old epoch.
    site.wait_gateway("gw-0", |name| {
        name["accepted"]["epoch"].as_u64() > Some(0) && name["committed"]["sha256"] == local_digest
    });
    site.wait_gateway("gw-1", |name| name["ahead"] == true && name["needs_epoch"] == false);
    site.ok("config rollback --gateway gw-1 --to local --wait");
    site.wait_gateway("gw-1", |name| name["ahead"] == false && name["committed"]["sha256"].is_null());
}

#[test]
fn highest_possible_model_version_does_not_block_publishing() {
    let site = Site::start(0, "");
    let file = site.file("model.bin", "weights");
    site.ok(&format!("model publish press {file} --format opaque --version {VERSION_MAX}"));
    assert!(site.ok(&format!("model publish press {file} --format opaque")).contains("version 1 is published"));
}
