//! Restores that would undo erasures and revocations, and backups that a thief has written.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tidegate_common::event::Timestamp;
use tidegate_fleet::join::{JoinToken, TokenKind};

use super::{BackedUpSite, QUICK_RETURN, Site};
use crate::cloud::history::now_ms;
use crate::fleet::center::versions::copy;
use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;
use crate::support::server::Server;

impl BackedUpSite {
    /// Turns on the backup of `site`, so that its first daily snapshot has the present state. Also returns a time
    /// between that snapshot and all later changes.
    fn from_now(mut site: Site) -> (Self, String) {
        let elsewhere = tempfile::tempdir().unwrap();
        let backup = elsewhere.path().join("backup");
        fs::create_dir(&backup).unwrap();
        site.server.stop();
        site.server.set("backup.dir", &format!("{backup:?}"));
        site.server.set("backup.interval", "\"1s\"");
        site.server.restart();
        site.wait_backup();
        let time = Timestamp::from_unix_ms(now_ms()).to_string();
        // A round that has started by then must not see the changes.
        std::thread::sleep(Duration::from_millis(2));
        site.wait_backup();
        (Self { site, acknowledged: Default::default(), elsewhere }, time)
    }

    /// Tries a restore to a new directory, which must not give a server. Returns all that it printed.
    fn refused_restore(&self, options: &[&str]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let backup = self.backup();
        let line = [&["restore", "--dir", dir.path().to_str().unwrap(), backup.to_str().unwrap()], options].concat();
        let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", self.site.server.passphrase())], &line);
        assert!(code == 64 && !dir.path().join("cloud.toml").exists(), "exit code {code}\n{out}{err}");
        out + &err
    }

    fn restore_with(&mut self, options: &[&str]) -> String {
        let backup = self.backup();
        let said = self.site.restore_from(&[&[backup.to_str().unwrap()], options].concat(), &[]);
        self.site.server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
        said
    }

    fn last_repository(&self) -> PathBuf {
        fs::read_dir(self.backup()).unwrap().map(|entry| entry.unwrap().path()).max().unwrap()
    }
}

fn id_of<'l>(listed: &'l str, order: &str) -> &'l str {
    let row = listed.lines().find(|row| row.contains(order)).unwrap_or_else(|| panic!("no {order:?} in\n{listed}"));
    row.split(' ').next().unwrap()
}

#[test]
fn earlier_snapshot_gets_only_the_confirmed_later_orders() {
    let mut site = Site::start(2, QUICK_RETURN);
    let reading = |device| (device, now_ms() - 120_000, json!({ "level": 1 }).to_string());
    site.gateways[1].post_readings([reading("tenant"), reading("freezer")]);
    site.server.wait_delivered(2);
    let join_token = site.server.join_token(&[]);
    let token_id = JoinToken::parse(&join_token, TokenKind::Gateway).unwrap().secret.digest().to_string();
    site.ok("operators add anna");
    site.ok("devices add door --group plant");
    let (mut plant, time) = BackedUpSite::from_now(site);

    let site = &mut plant.site;
    site.ok("devices erase tenant --reason moved --yes");
    site.ok("gateways revoke gw-0");
    site.ok(&format!("gateways token revoke {}", &token_id[..12]));
    site.ok("operators remove anna");
    site.ok("devices remove door --group plant");
    let devices = site.ok("devices credentials --group plant");
    // These two are the thief's.
    site.ok("devices erase freezer --reason spite --yes");
    site.gateways[1].stop();
    site.ok("gateways revoke gw-1");
    site.wait_backup();
    site.server.stop();

    let listed = plant.refused_restore(&["--before", &time]);
    assert!(listed.contains("erase the device freezer") && listed.contains("revoke the gateway gw-1"), "{listed}");
    assert!(plant.refused_restore(&["--before", &time, "--apply", "al"]).contains("no later order has the ID"));
    let owners_orders = ["device tenant", "gateway gw-0", "the join token", "operator anna", "credentials of door"];
    let ids = owners_orders.map(|order| id_of(&listed, order)).join(",");
    let said = plant.restore_with(&["--before", &time, "--apply", &ids]);
    assert!(said.contains("applied 5 later orders, and left out 2"), "{said}");

    let site = &mut plant.site;
    site.server.wait_delivered(2);
    site.server.wait_until("/v1/erasures", |erasures| erasures["items"][0]["device"] == "tenant");
    let exported = site.ok("export --from 1h --format ndjson");
    assert!(exported.contains("freezer") && !exported.contains("tenant"), "{exported}");
    site.wait_gateway("gw-0", |gateway| gateway["standing"] == "revoked");
    assert!(!site.ok("operators list").contains("anna"));
    assert_eq!(site.ok("devices credentials --group plant"), devices);
    let (code, _, err) = Gateway::builder().name("late").start().cli(&["join", &join_token]);
    assert!(code != 0 && err.contains("was revoked"), "{err}");
    site.gateways[1].start_again();
    site.wait_returned("gw-1");

    // The next restore does not ask about the declined orders again.
    site.wait_backup();
    plant.restore();
}

#[test]
fn newest_date_of_a_thief_hides_no_revocation() {
    let mut plant = BackedUpSite::start(1);
    plant.site.wait_backup();
    plant.site.server.stop();
    let unused = tempfile::tempdir().unwrap();
    let server = plant.site.server.stolen_copy(&[("backup.dir", &format!("{:?}", unused.path()))]);
    let mut thief = Site { gateways: Vec::new(), server };
    thief.server.stop();
    plant.site.server.restart();
    plant.site.ok("gateways revoke gw-0");
    plant.site.wait_backup();
    plant.site.server.stop();

    thief.server.set("backup.dir", &format!("{:?}", plant.backup()));
    thief.server.restart();
    thief.ok("backup repair --accept-loss");
    thief.wait_backup();
    thief.server.stop();
    assert!(plant.refused_restore(&[]).contains("revoke the gateway gw-0"));
}

#[test]
fn recovery_shows_the_changes_of_a_thief_and_leaves_their_repository() {
    let mut plant = BackedUpSite::start(0);
    let site = &mut plant.site;
    site.ok("alerts receivers set spy --url http://127.0.0.1:9/hidden-path --yes");
    site.ok("alerts set too-warm --series temperature --above 500 --yes");
    site.ok("operators add mallory --role admin");
    site.wait_backup();
    site.server.stop();
    let mut thief = Site { gateways: Vec::new(), server: site.server.stolen_copy(&[]) };
    thief.server.stop();
    let stolen = plant.last_repository();

    plant.restore();
    let site = &mut plant.site;
    site.server.stop();
    let password = |site: &Site| fs::read_to_string(site.server.path("cloud/backup.password")).unwrap_or_default();
    let earlier = [password(&thief), password(site)];
    let said = site.ok("keys recover --yes");
    for shown in ["too-warm", "above = 500", "spy", "127.0.0.1:9", "mallory (admin)", "sink files"] {
        assert!(said.contains(shown), "no {shown:?} in\n{said}");
    }
    assert!(!said.contains("hidden-path") && !said.contains("TIDEGATE_PASSPHRASE"), "{said}");
    assert!(!earlier.contains(&password(site)) && !password(site).contains(site.server.passphrase()));
    site.server.restart();
    site.ok("operators add owner");
    site.wait_backup();
    site.server.stop();
    let recovered = plant.last_repository().file_name().unwrap().to_str().unwrap().to_owned();

    // The thief writes the newest snapshot, and a repository with the highest number.
    thief.server.restart();
    thief.ok("operators add lure");
    thief.wait_backup();
    thief.server.stop();
    copy(&stolen, &plant.backup().join("9999999999-0123456789abcdef"));
    assert!(plant.refused_restore(&[]).contains(&recovered));
    plant.restore_with(&["--repository", &recovered]);
    let operators = plant.site.ok("operators list");
    assert!(operators.contains("owner") && !operators.contains("lure"), "{operators}");
}

#[test]
fn restore_beside_a_surviving_broker_says_that_the_fleet_stays() {
    let cluster = Server::init();
    let site = Site { gateways: Vec::new(), server: Server::on_broker_of(&cluster, &[]) };
    site.ok("operators add anna");
    let (mut plant, time) = BackedUpSite::from_now(site);
    plant.site.ok("operators add ben");
    plant.site.wait_backup();
    let said = plant.restore_with(&["--before", &time]);
    assert!(said.contains("The fleet did NOT go back") && !said.contains("the server as it was"), "{said}");
    assert!(plant.site.ok("operators list").contains("ben"));

    plant.site.ok("operators remove anna");
    plant.site.wait_backup();
    plant.site.server.stop();
    let refusal = plant.refused_restore(&["--before", &time, "--apply", "none"]);
    assert!(refusal.contains("the fleet cannot go back behind it"), "{refusal}");
}
