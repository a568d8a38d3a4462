//! Destroys the server's disk, and restores it from the backup that it made while it ran.

mod backups;
mod campaign;
mod copies;
mod damaged_backups;
mod regions;
mod restic;
mod restores;
mod rollouts;
mod rounds;
mod theft;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Site, post};
use crate::cloud::history::now_ms;
use crate::support::binary;
use crate::support::files::read_values;
use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;
use crate::support::server::Server;

/// Follows the header `[downlink]` of a gateway's local configuration.
const QUICK_RETURN: &str = "[uplink]\nretry_max = \"500ms\"\n";

/// A site whose server makes a backup every second.
struct BackedUpSite {
    site: Site,
    /// The payload of each event that a gateway has acknowledged.
    acknowledged: BTreeSet<u64>,
    /// Stands for another machine. It has the backup.
    elsewhere: TempDir,
}

impl BackedUpSite {
    fn start(gateways: usize) -> Self {
        let elsewhere = tempfile::tempdir().unwrap();
        let backup = elsewhere.path().join("backup");
        fs::create_dir(&backup).unwrap();
        let server = Server::init_with(&[("backup.dir", &format!("{backup:?}")), ("backup.interval", "\"1s\"")]);
        let mut site = Site { gateways: Vec::new(), server };
        for index in 0..gateways {
            site.add(Gateway::builder().hardware(&format!("first-board-{index}")), "--group plant", QUICK_RETURN);
        }
        Self { site, acknowledged: BTreeSet::new(), elsewhere }
    }

    fn backup(&self) -> PathBuf {
        self.elsewhere.path().join("backup")
    }

    fn post(&mut self, gateway: usize, count: usize) {
        let url = self.site.gateways[gateway].url();
        self.acknowledged.extend((0..count).map(|_| post_next(&url).expect("the gateway accepts the event")));
    }

    /// Runs `changes`, and then sets the backup back to what it was before them.
    fn lose_server_with(&mut self, changes: impl FnOnce(&mut Self)) {
        self.site.wait_backup();
        self.site.server.kill9();
        let old = self.elsewhere.path().join("old");
        super::versions::copy(&self.backup(), &old);
        self.site.server.restart();
        changes(self);
        self.site.server.kill9();
        fs::remove_dir_all(self.backup()).unwrap();
        fs::rename(old, self.backup()).unwrap();
        self.restore();
    }

    /// Returns what `tidegate restore` printed.
    fn restore(&mut self) -> String {
        let backup = self.backup();
        self.site.restore_from(&[backup.to_str().unwrap()], &[])
    }

    /// Runs a command line on a machine that has only the backup and the passphrase, and returns all that it printed.
    #[track_caller]
    fn run_on_backup(&self, line: &str, code: i32) -> String {
        let line = format!("{line} {}", self.backup().display());
        let env = [("TIDEGATE_PASSPHRASE", self.site.server.passphrase())];
        let (found, out, err) = run_with_env(binary(), &env, &Vec::from_iter(line.split(' ')));
        assert_eq!(found, code, "tidegate {line}\n{out}{err}");
        out + &err
    }

    /// Waits until the audit passes with every acknowledged event, and checks that each is stored once.
    fn wait_complete(&mut self) {
        let lane = self.site.server.events("telemetry");
        let stored = || -> Vec<u64> {
            let lines = read_values(&lane).unwrap_or_default();
            lines.iter().filter_map(|line| line["data"]["event"].as_u64()).collect()
        };
        self.site.server.wait_until("/v1/audit", |audit| {
            let is_settled = audit["totals"]["missing"] == 0 && audit["totals"]["waiting"] == 0;
            is_settled && self.acknowledged.is_subset(&stored().into_iter().collect())
        });
        let stored = stored();
        assert_eq!(stored.iter().collect::<BTreeSet<_>>().len(), stored.len(), "an event is stored twice");
    }
}

impl Site {
    /// Waits until the backup has everything from before this call.
    fn wait_backup(&mut self) {
        let now_ms = now_ms();
        self.server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(now_ms));
    }

    /// Kills the server, deletes all its files, restores it, and starts it. The owner has kept the offline keys.
    fn restore_from(&mut self, source: &[&str], env: &[(&str, &str)]) -> String {
        self.server.kill9();
        for entry in fs::read_dir(self.server.dir()).unwrap().map(Result::unwrap) {
            if entry.file_name() != "offline-keys" {
                fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path())).unwrap();
            }
        }
        let line = [&["restore", "--dir", self.server.dir().to_str().unwrap()], source].concat();
        let env = [env, &[("TIDEGATE_PASSPHRASE", self.server.passphrase())]].concat();
        let (code, out, err) = run_with_env(binary(), &env, &line);
        assert_eq!(code, 0, "{out}{err}");
        self.server.restart();
        out
    }

    /// Waits for a report that the gateway has sent to the running server.
    fn wait_returned(&mut self, name: &str) -> Value {
        self.wait_gateway(name, |gateway| gateway["present"] == true && gateway["health"].is_object())
    }
}

/// Posts an event with a new payload, and returns that if the gateway acknowledges it.
fn post_next(url: &str) -> Option<u64> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let event = NEXT.fetch_add(1, Ordering::Relaxed);
    (post(url, "sensor", None, &json!({ "event": event }).to_string()) == Some(202)).then_some(event)
}

/// Sets the flag when dropped.
struct SetGuard<'f>(&'f AtomicBool);

impl Drop for SetGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
