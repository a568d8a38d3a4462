//! Restores a copy while the real server goes on.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use super::BackedUpSite;
use super::backups::objects;
use crate::cloud::history::eventually;
use crate::support::binary;
use crate::support::files::read_values;
use crate::support::gateway::Gateway;
use crate::support::ports::free_ports;
use crate::support::process::{Tidegate, program};
use crate::support::receiver::Receiver;

impl BackedUpSite {
    fn back_up_another_event(&mut self) {
        self.post(0, 1);
        self.wait_complete();
        self.site.wait_backup();
    }

    fn repository(&mut self) -> String {
        let status = self.site.server.wait_until("/v1/status", |status| status["backup"]["repository"].is_string());
        status["backup"]["repository"].as_str().unwrap().to_owned()
    }
}

/// Starts the server in `dir` as if on another machine.
fn start_on_other_ports(dir: &Path) -> Tidegate {
    let file = dir.join("cloud.toml");
    let mut keys: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    let [api, broker, tls] = free_ports().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    keys["http"]["listen"] = api.to_string().into();
    keys["broker"]["listen"] = broker.to_string().into();
    keys["broker"]["tls_listen"] = tls.to_string().into();
    fs::write(&file, keys.to_string()).unwrap();
    Tidegate::start_with_file(binary(), "cloud", file, api)
}

#[test]
fn rehearsal_notifies_nobody_and_changes_nothing() {
    let mut plant = BackedUpSite::start(0);
    // The notification stays due, so any server with this state sends it at once.
    let receiver = Receiver::answering(|_| "503 Service Unavailable");
    let site = &mut plant.site;
    site.server.stop();
    site.server.set("cloud.data_dir", &format!("{:?}", site.server.path("data")));
    site.server.restart();
    site.add(Gateway::builder(), "", "");
    site.ok(&format!("alerts receivers set phone --url {} --format text", receiver.url));
    site.ok("alerts set counting --series event --above=-1");
    eventually("a notification", || {
        plant.post(0, 1);
        !receiver.headers().is_empty()
    });
    plant.site.wait_backup();
    plant.site.gateways[0].stop();
    plant.site.server.stop();

    let scratch = tempfile::tempdir().unwrap();
    let state = || (objects(&plant.backup()), objects(plant.site.server.dir()), receiver.headers());
    plant.run_on_backup("backup verify", 0);
    let before = state();
    let said = plant.run_on_backup(&format!("backup rehearse --dir {}", scratch.path().display()), 0);
    assert!(said.contains("receivers: 1 (phone)"), "{said}");
    assert!(state() == before, "the rehearsal has reached the backup, the server's files or the receiver");
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
}

#[test]
fn restored_copy_neither_starts_beside_its_original_nor_stops_its_backup() {
    let mut plant = BackedUpSite::start(0);
    plant.site.wait_backup();
    let dir = plant.elsewhere.path().join("copy");
    let said = plant.run_on_backup(&format!("restore --dir {}", dir.display()), 0);
    let mut copy = start_on_other_ports(&dir);
    let mut exit_code = None;
    eventually("the copy's start", || {
        exit_code = copy.exited();
        exit_code.is_some() || copy.log().contains("cloud started")
    });
    assert_eq!(exit_code, Some(64), "{}", copy.log());
    assert!(said.contains("original still answers") && copy.log().contains("original still answers"), "{said}");

    // A copy that cannot see its original does run, and makes a backup.
    let real = plant.repository();
    fs::remove_file(dir.join("data/restored")).unwrap();
    copy.restart();
    let is_of_copy = |path: &str| !path.contains(&real) && path.contains("/snapshots/") && !path.contains(".new");
    eventually("a snapshot of the copy", || {
        objects(&plant.backup()).keys().any(|path| is_of_copy(path.to_str().unwrap()))
    });
    copy.kill9();
    plant.site.wait_backup();
    plant.site.ok("gateways token create --group later");
    plant.site.wait_backup();
    plant.site.ok("backup verify");

    let said = plant.run_on_backup(&format!("restore --dir {}", plant.elsewhere.path().join("new").display()), 64);
    assert!(said.contains(&real) && said.contains("--repository"), "{said}");
    let backup = plant.backup();
    plant.site.restore_from(&[backup.to_str().unwrap(), "--repository", &real], &[]);
    eventually("the later token", || plant.site.run("gateways token list").1.contains("later"));
    plant.site.wait_backup();
    eventually("the old repository in doctor's findings", || plant.site.run("doctor").1.contains(&real));
}

#[test]
fn slow_restore_beside_the_server_works_and_can_be_repeated() {
    let mut plant = BackedUpSite::start(1);
    plant.back_up_another_event();
    let dir = plant.elsewhere.path().join("copy");
    let obstacle = dir.join("data/events/telemetry/state");
    fs::create_dir_all(&obstacle).unwrap();
    plant.run_on_backup(&format!("restore --dir {}", dir.display()), 75);
    assert!(!dir.join("cloud.toml").exists(), "a server could start on half of its data");
    fs::remove_dir(obstacle).unwrap();
    plant.back_up_another_event();

    // The next attempt writes this file once it has chosen its snapshot. It then rests until that one is deleted.
    let early_file = dir.join("bundle.json");
    fs::remove_file(&early_file).unwrap();
    let mut command = Command::new(program(binary()));
    command.arg("restore").arg(plant.backup()).arg("--dir").arg(&dir).stdin(Stdio::null());
    let mut restore = command.env("TIDEGATE_PASSPHRASE", plant.site.server.passphrase()).spawn().unwrap();
    let pid = restore.id().to_string();
    let signal = |name: &str| assert!(Command::new("kill").args([name, &pid]).status().unwrap().success());
    eventually("the first files", || early_file.exists() || restore.try_wait().unwrap().is_some());
    if restore.try_wait().unwrap().is_none() {
        signal("-STOP");
        (0..3).for_each(|_| plant.back_up_another_event());
        signal("-CONT");
    }
    assert!(restore.wait().unwrap().success());
    assert_eq!(read_values(&dir.join("data/events/telemetry")).unwrap().len(), 2);
}
