//! Builds a server that has something of everything and a current backup, and sets both back after each fault.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use super::results::{Operator, Results};
use crate::cloud::history::{HOUR_MS, eventually, now_ms, time_range};
use crate::support::bad_sector::BadSector;
use crate::support::files::{event_files, is_parquet};
use crate::support::gateway::Gateway;
use crate::support::receiver::Receiver;
use crate::support::server::Server;

const DAY_MS: i64 = 24 * HOUR_MS;
/// Only history has the readings of the first device. Parquet files have the second, and the open log has the third.
pub const EXPIRED: &str = "boiler";
pub const CONVERTED: &str = "freezer";
pub const RECENT: &str = "pump";
pub const ERASED: &str = "meter";

pub struct Original {
    pub server: Server,
    pub operator: Operator,
    pub before: Results,
    pub bad_sector: BadSector,
    /// Has the backup, and the saved copies of server and backup.
    elsewhere: TempDir,
    _receiver: Receiver,
}

impl Original {
    pub fn build() -> Self {
        let elsewhere = tempfile::tempdir().unwrap();
        let backup = elsewhere.path().join("backup");
        fs::create_dir(&backup).unwrap();
        let start_ms = (now_ms() / DAY_MS - 9) * DAY_MS;
        let mut server = Server::init_with(&[("sink", &sink("rotate_after = '1s'"))]);
        let receiver = Receiver::answering(|_| "200 OK");
        let gateway = set_up_fleet(&mut server, &receiver);
        let lane = server.events("telemetry");

        post_days(&gateway, EXPIRED, start_ms, 1);
        server.wait_delivered(24);
        wait_history(&mut server);
        restart_with_sink(&mut server, "rotate_after = '1s', keep_for = '1s'");
        eventually("the expiry of all events", || event_files(&lane).is_ok_and(|files| files.is_empty()));

        restart_with_sink(&mut server, "rotate_after = '1s'");
        post_days(&gateway, CONVERTED, start_ms + DAY_MS, 3);
        post_days(&gateway, ERASED, start_ms + DAY_MS, 1);
        server.wait_delivered(5 * 24);
        run(&server, &format!("devices erase {ERASED} --reason request --yes"));
        eventually("the conversion", || {
            event_files(&lane).is_ok_and(|files| files.iter().all(|file| is_parquet(file)))
        });

        server.set("backup.dir", &format!("{backup:?}"));
        server.set("backup.interval", "'2s'");
        restart_with_sink(&mut server, "rotate_after = '1d'");
        wait_history(&mut server);
        wait_backup(&mut server);
        // The backup's copy of history lacks these.
        post_days(&gateway, RECENT, start_ms + 4 * DAY_MS, 1);
        server.wait_delivered(6 * 24);
        // No gateway can send anything again.
        drop(gateway);
        wait_history(&mut server);
        let operator = Operator::of(&server, time_range(&(start_ms..start_ms + 5 * DAY_MS)));
        let before = operator.intact_results();
        wait_backup(&mut server);
        server.kill9();

        fs::remove_dir_all(server.path("offline-keys")).unwrap();
        fs::remove_file(server.path("cloud.log")).unwrap();
        copy(server.dir(), &elsewhere.path().join("saved-server"));
        copy(&backup, &elsewhere.path().join("saved-backup"));
        Self { server, operator, before, bad_sector: BadSector::build(), elsewhere, _receiver: receiver }
    }

    pub fn backup(&self) -> PathBuf {
        self.elsewhere.path().join("backup")
    }

    pub fn reset(&mut self) {
        self.server.kill9();
        self.bad_sector.clear();
        copy(&self.elsewhere.path().join("saved-server"), self.server.dir());
        copy(&self.elsewhere.path().join("saved-backup"), &self.backup());
    }
}

/// Returns the gateway that is not revoked.
fn set_up_fleet(server: &mut Server, receiver: &Receiver) -> Gateway {
    let [gateway, _stolen] = ["press-7", "stolen"].map(|name| {
        let token = server.join_token(&["--group", "plant"]);
        let gateway = Gateway::builder().name(name).sections("[uplink]\nretry_max = '500ms'\n").join(&token).start();
        server.wait_until(&format!("/v1/gateways/{name}"), |view| view["present"] == true);
        gateway
    });
    let model = tempfile::NamedTempFile::new().unwrap();
    fs::write(&model, "80").unwrap();
    run(server, &format!("model publish limits {}", model.path().display()));
    run(server, &format!("devices set {CONVERTED} --gateway press-7 --label kind=cold"));
    run(server, &format!("alerts receivers set phone --url {} --format text", receiver.url));
    run(server, "alerts set too-warm --series level --above 1000");
    run(server, &format!("alerts silence too-warm --device {RECENT} --for 1d"));
    run(server, "operators add anna");
    run(server, "gateways revoke stolen");
    gateway
}

fn run(server: &Server, line: &str) {
    server.succeed(&line.split(' ').collect::<Vec<_>>());
}

fn sink(keys: &str) -> String {
    format!("[{{ kind = 'files', {keys} }}]")
}

fn restart_with_sink(server: &mut Server, keys: &str) {
    server.stop();
    server.set("sink", &sink(keys));
    server.restart();
}

fn post_days(gateway: &Gateway, device: &str, start_ms: i64, days: i64) {
    let reading = |hour: i64| (device, start_ms + hour * HOUR_MS, json!({ "level": hour * 7 % 31 }).to_string());
    gateway.post_readings((0..days * 24).map(reading));
}

fn wait_history(server: &mut Server) {
    let now_ms = now_ms();
    server.wait_until("/v1/devices", |page| page["complete_ms"].as_i64() > Some(now_ms));
}

fn wait_backup(server: &mut Server) {
    let now_ms = now_ms();
    server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(now_ms));
}

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}
