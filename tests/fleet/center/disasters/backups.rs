//! The backup itself: its cost, its secrecy, its check, and the alerts about a server that cannot store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::{BackedUpSite, QUICK_RETURN, Site};
use crate::cloud::history::eventually;
use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;
use crate::support::receiver::Receiver;
use crate::support::s3::S3;
use crate::support::s3::front::refusal;
use crate::support::server::{SecuredPulsar, Server};
use tidegate_storage::testing::Mount;

impl Site {
    /// Sends the alerts of the rule `unhealthy` to a new receiver, without the usual delay.
    pub(super) fn watch_storing(&mut self) -> Receiver {
        let receiver = Receiver::start();
        self.ok(&format!("alerts receivers set phone --url {} --format text", receiver.url));
        self.ok("alerts set unhealthy --for 0s");
        self.server.wait_until("/v1/alerts", |alerts| alerts["receivers"][0].is_object());
        receiver
    }
}

/// Returns all files below `dir`, with their content.
pub(super) fn objects(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(objects(&path));
        } else if let Ok(content) = fs::read(&path) {
            found.insert(path, content);
        }
    }
    found
}

#[test]
fn backup_of_an_unchanged_server_writes_nothing_and_shows_no_secret() {
    let mut plant = BackedUpSite::start(1);
    plant.post(0, 100);
    plant.wait_complete();
    plant.site.gateways[0].stop();
    plant.site.wait_backup();
    let mut before = objects(&plant.backup());
    // The gateway's last report may still change the audit.
    for quiet_rounds_left in (0..5).rev() {
        plant.site.wait_backup();
        plant.site.wait_backup();
        let after = objects(&plant.backup());
        if std::mem::replace(&mut before, after) == before {
            break;
        }
        assert!(quiet_rounds_left > 0, "every round writes to the backup");
    }

    let secrets = ["cloud/ca.key", "cloud/broker.secret", "admin.token", "cloud.toml"];
    for secret in secrets.map(|name| fs::read(plant.site.server.path(name)).unwrap()) {
        let end = &secret[secret.len() - 24..];
        assert!(!before.values().any(|object| object.windows(end.len()).any(|part| part == end)));
    }
}

#[test]
fn verify_and_restore_refuse_a_wrong_passphrase_a_ruined_backup_and_a_used_directory() {
    let mut plant = BackedUpSite::start(0);
    plant.site.wait_backup();
    assert!(plant.site.ok("backup verify").contains("The backup is intact"));
    plant.site.server.stop();
    let (backup, new) = (plant.backup(), plant.elsewhere.path().join("new"));
    let run = |passphrase: &str, line: &str, code: i32, text: &str| {
        let line = format!("{line} {}", backup.display());
        let args: Vec<&str> = line.split(' ').collect();
        let (found, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", passphrase)], &args);
        assert!(found == code && format!("{out}{err}").contains(text), "{line}: {found}\n{out}{err}");
    };
    let passphrase = plant.site.server.passphrase();
    let restore = format!("restore --dir {}", new.display());
    run("wrong", "backup verify", 64, "the passphrase does not open");
    run("wrong", &restore, 64, "the passphrase does not open");
    run(passphrase, &format!("restore --dir {}", plant.site.server.dir().display()), 64, "nothing is overwritten");

    let mut packs = objects(&backup);
    packs.retain(|path, _| path.strip_prefix(&backup).unwrap().iter().any(|part| part == "data"));
    for (path, pack) in &packs {
        fs::write(path, &pack[1..]).unwrap();
    }
    run(passphrase, "backup verify", 1, "is damaged");
    run(passphrase, &restore, 1, "is damaged");
    assert!(!new.join("cloud.toml").exists(), "a server could start on half of its data");
    for (path, pack) in packs {
        fs::write(path, pack).unwrap();
    }
    run(passphrase, &restore, 0, "The backup cannot know");
}

#[test]
fn token_of_another_server_stops_a_restore_and_is_a_warning_of_doctor() {
    let mut plant = BackedUpSite::start(0);
    plant.site.wait_backup();
    let other = Server::init();
    let token_file = plant.site.server.path("admin.token");
    fs::copy(other.path("admin.token"), &token_file).unwrap();
    let (_, out) = plant.site.run("doctor");
    assert!(out.contains("were not checked") && out.contains("matches no operator"), "{out}");

    // An installed server cannot read the token, so its backup lacks it.
    fs::remove_file(&token_file).unwrap();
    // A file that is only missing would count as damage, and keep its copy.
    fs::create_dir(token_file).unwrap();
    let restore = |dir: &Path| {
        let backup = plant.backup();
        let args = ["restore", "--dir", dir.to_str().unwrap(), backup.to_str().unwrap()];
        run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", plant.site.server.passphrase())], &args)
    };
    eventually("a backup without the token", || {
        let dir = tempfile::tempdir().unwrap();
        restore(dir.path()).0 == 0
            && fs::read_to_string(dir.path().join("operators.toml")).unwrap().contains("restored-admin")
    });
    let dir = tempfile::tempdir().unwrap();
    fs::copy(other.path("admin.token"), dir.path().join("admin.token")).unwrap();
    let (code, _, err) = restore(dir.path());
    assert!(code == 64 && err.contains("admin.token belongs to an existing server"), "{code} {err}");
}

#[test]
fn running_server_replaces_the_objects_that_vanish() {
    let mut plant = BackedUpSite::start(1);
    plant.post(0, 10);
    plant.wait_complete();
    plant.site.wait_backup();
    for path in objects(&plant.backup()).keys().filter(|path| path.iter().any(|part| part == "data")) {
        // The server may just have deleted it.
        let _ = fs::remove_file(path);
    }
    // The server no longer has the content of the older snapshots.
    eventually("a new snapshot without damage", || {
        let said = plant.site.run("backup verify").1;
        said.lines().find(|line| line.starts_with("  snapshot ")).is_some_and(|newest| !newest.contains("damaged"))
    });
    plant.site.ok("backup repair --accept-loss");
    plant.site.ok("backup verify");
    plant.site.gateways[0].stop();
    plant.restore();
    plant.wait_complete();
}

#[test]
fn backup_to_a_disk_that_is_gone_is_an_alert_until_it_returns() {
    let mut plant = BackedUpSite::start(0);
    let receiver = plant.site.watch_storing();
    plant.site.wait_backup();
    let unmounted = plant.elsewhere.path().join("unmounted");
    fs::rename(plant.backup(), &unmounted).unwrap();
    receiver.wait_line("the backup has stopped");

    // An empty mount point must not silently become the backup.
    fs::create_dir(plant.backup()).unwrap();
    let is_named = |status: &serde_json::Value| status["backup"]["problem"].to_string().contains("mount it");
    plant.site.server.wait_until("/v1/status", is_named);
    assert!(plant.site.run("doctor").1.contains("no longer holds this server's backup"));
    fs::rename(&unmounted, plant.backup()).unwrap();
    receiver.wait_line("RESOLVED unhealthy: this problem is over: \"the backup has stopped");
    plant.site.wait_backup();
}

#[test]
#[ignore = "needs Java"]
fn server_is_restored_from_a_bucket() {
    let s3 = S3::start();
    let keys: toml::Table = s3.keys().parse().unwrap();
    let settings: Vec<_> = keys.iter().map(|(key, value)| (format!("backup.{key}"), value.to_string())).collect();
    let mut settings: Vec<_> = settings.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    settings.push(("backup.interval", "\"1s\""));
    let mut site = Site { gateways: Vec::new(), server: Server::init_with(&settings) };
    site.add(Gateway::builder(), "", QUICK_RETURN);
    super::post_next(&site.gateways[0].url()).unwrap();
    site.server.wait_delivered(1);
    site.gateways[0].stop();
    site.wait_backup();

    let text = |key: &str| keys[key].as_str().unwrap();
    let secret = fs::read_to_string(text("secret_key_file")).unwrap();
    let credentials = tempfile::NamedTempFile::new().unwrap();
    let profile = |key: &str| format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n");
    fs::write(credentials.path(), profile("expiring")).unwrap();
    let path = credentials.path().to_owned();
    let renewed = profile(text("access_key"));
    let first_snapshot_at = OnceLock::new();
    let url = s3.behind_front(move |request| {
        if request.line.contains("expiring") {
            fs::write(&path, &renewed).unwrap();
            return refusal("400 Bad Request", "ExpiredToken");
        }
        let is_busy = request.line.contains("/snapshots/")
            && first_snapshot_at.get_or_init(Instant::now).elapsed() < Duration::from_secs(1);
        if is_busy { refusal("503 Service Unavailable", "SlowDown") } else { request.forward() }
    });
    let path = credentials.path().to_str().unwrap();
    site.restore_from(
        &[&url],
        &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SHARED_CREDENTIALS_FILE", path), ("AWS_PROFILE", "")],
    );
    site.server.wait_delivered(1);
    site.gateways[0].start_again();
    site.wait_returned("gw-0");
    site.wait_backup();
}

#[test]
#[ignore = "needs Pulsar"]
fn server_is_restored_beside_its_pulsar_with_or_without_the_tenant() {
    let pulsar = SecuredPulsar::start();
    let elsewhere = tempfile::tempdir().unwrap();
    let backup = elsewhere.path().join("backup");
    fs::create_dir(&backup).unwrap();
    let keys = [("backup.dir", &*format!("{backup:?}")), ("backup.interval", "\"1s\"")];
    let site = Site { gateways: Vec::new(), server: Server::on_pulsar(&pulsar, "plant", &keys) };
    let mut plant = BackedUpSite { site, acknowledged: Default::default(), elsewhere };
    plant.site.add(Gateway::builder(), "", QUICK_RETURN);
    plant.site.ok(&plant.site.push_line("[http]\nmax_batch = 7\n", "--gateway gw-0"));
    for (batch, is_tenant_lost) in [(8, false), (9, true)] {
        plant.post(0, 10);
        plant.site.wait_backup();
        plant.site.server.kill9();
        if is_tenant_lost {
            plant.site.gateways[0].stop();
            pulsar.delete_tenant("plant");
        }
        plant.restore();
        if is_tenant_lost {
            plant.site.gateways[0].start_again();
        }
        plant.post(0, 10);
        plant.wait_complete();
        assert_eq!(plant.site.wait_returned("gw-0")["assignment"]["version"], batch - 7);
        plant.site.ok(&plant.site.push_line(&format!("[http]\nmax_batch = {batch}\n"), "--gateway gw-0"));
    }
}

#[test]
#[ignore = "needs mounts"]
fn full_disk_of_the_server_is_an_alert_and_fails_the_audit() {
    let disk = Mount::tmpfs(256 << 20);
    let server = Server::init_with(&[("cloud.data_dir", &format!("{:?}", disk.path().join("data")))]);
    let mut site = Site { gateways: Vec::new(), server };
    site.add(Gateway::builder(), "", QUICK_RETURN);
    let receiver = site.watch_storing();
    let filler = disk.path().join("filler");
    assert!(fs::write(&filler, vec![1; 256 << 20]).is_err());
    receiver.wait_line("the broker has no room");
    site.fails("audit", 75, "the audit is not current");

    super::post_next(&site.gateways[0].url()).unwrap();
    fs::remove_file(filler).unwrap();
    receiver.wait_line("RESOLVED unhealthy: this problem is over: \"the sink");
    site.server.wait_delivered(1);
}

#[test]
#[ignore = "needs mounts"]
fn sink_that_cannot_open_on_a_full_disk_shows_its_last_audit_as_not_current() {
    let disk = Mount::tmpfs(256 << 20);
    let server = Server::init_with(&[("cloud.data_dir", &format!("{:?}", disk.path().join("data")))]);
    let mut site = Site { gateways: Vec::new(), server };
    site.add(Gateway::builder(), "", QUICK_RETURN);
    super::post_next(&site.gateways[0].url()).unwrap();
    site.server.wait_delivered(1);
    site.server.kill9();
    // The sink must write this file before it opens.
    fs::remove_file(disk.path().join("data/events/telemetry/state.base")).unwrap();
    assert!(fs::write(disk.path().join("filler"), vec![1; 256 << 20]).is_err());

    site.server.process.restart();
    let audit = site.server.wait_delivered(1);
    assert!(audit["problems"].to_string().contains("lane telemetry is not being stored"), "{audit}");
    site.fails("audit", 75, "the audit is not current");
}
