//! The rounds in which the running server writes its backup.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::backups::objects;
use super::{BackedUpSite, Site};
use crate::cloud::history::{eventually, now_ms};
use crate::fleet::center::post;
use crate::fleet::center::versions::copy;
use crate::support::files::{event_files, is_parquet};
use crate::support::random::Random;
use crate::support::running_time::RunningTime;
use tidegate_storage::testing::Mount;

/// The size to which the events of [`BackedUpSite::post_noise`] compress at best.
const NOISE_BYTES: usize = 600_000;

const BEHIND: &str = "this server is behind its backup";

impl Site {
    fn wait_behind_backup(&mut self) {
        self.server.wait_until("/v1/status", |status| status["backup"]["problem"].to_string().contains(BEHIND));
    }

    fn restart_with(&mut self, key: &str, value: &str) {
        self.server.stop();
        self.server.set(key, value);
        self.server.restart();
    }

    fn backup_status(&mut self) -> Value {
        self.server.wait_until("/v1/status", |status| status["backup"].is_object())["backup"].take()
    }
}

impl BackedUpSite {
    /// Stores the first events of a site, which are random.
    fn post_noise(&mut self) {
        let mut random = Random::from_environment();
        for _ in 0..30 {
            let words: Vec<_> = (0..NOISE_BYTES / 30 / 4).map(|_| format!("{:08x}", random.below(1 << 32))).collect();
            let body = json!({ "noise": words.concat() }).to_string();
            assert_eq!(post(&self.site.gateways[0].url(), "noisy", None, &body), Some(202));
        }
        self.site.server.wait_delivered(30);
    }

    fn backup_bytes(&self) -> usize {
        objects(&self.backup()).values().map(Vec::len).sum()
    }

    /// Waits until the lane has one file of events, and that is a Parquet file.
    fn only_parquet_file(&self) -> PathBuf {
        let mut files = Vec::new();
        eventually("one Parquet file", || {
            files = event_files(&self.site.server.events("telemetry")).unwrap_or_default();
            matches!(&files[..], [file] if is_parquet(file))
        });
        files.remove(0)
    }
}

pub(super) fn flip_a_bit(file: &Path) {
    let mut content = fs::read(file).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(file, content).unwrap();
}

#[test]
fn backup_copies_only_the_new_bytes_of_the_open_log() {
    let mut plant = BackedUpSite::start(1);
    plant.post_noise();
    plant.site.wait_backup();
    let before = objects(&plant.backup());
    plant.post(0, 1);
    plant.wait_complete();
    plant.site.wait_backup();
    let after = objects(&plant.backup());
    let written: usize = after.iter().filter(|(path, _)| !before.contains_key(*path)).map(|(_, new)| new.len()).sum();
    assert!(written < NOISE_BYTES / 3, "one event took {written} bytes");

    plant.site.gateways[0].stop();
    plant.restore();
    plant.wait_complete();
}

#[test]
fn change_of_the_fleet_is_copied_before_the_events_are_due() {
    let mut plant = BackedUpSite::start(1);
    plant.site.gateways[0].stop();
    plant.site.restart_with("backup.interval", "'24h'");
    plant.site.server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].is_i64());
    plant.site.ok("gateways revoke gw-0");
    let revoked_ms = now_ms();
    plant.site.server.wait_until("/v1/status", |status| status["backup"]["state_ms"].as_i64() > Some(revoked_ms));
    plant.restore();
    plant.site.wait_gateway("gw-0", |gateway| gateway["standing"] == "revoked");
}

#[test]
fn backup_keeps_the_running_configuration_after_a_typo_or_a_lost_key() {
    let mut plant = BackedUpSite::start(0);
    plant.site.wait_backup();
    let files = ["cloud.toml", "cloud/join.secret", "cloud/ca.key"].map(|name| plant.site.server.path(name));
    let read = || files.each_ref().map(|file| fs::read(file).unwrap());
    let good = read();
    plant.site.server.set("backup.intervall", "'1s'");
    fs::remove_file(&files[1]).unwrap();
    // A fault of the disk leaves the file's time as it is.
    let damaged = plant.site.server.path("damaged");
    copy(&files[2], &damaged);
    flip_a_bit(&damaged);
    fs::File::open(&damaged).unwrap().set_modified(files[2].metadata().unwrap().modified().unwrap()).unwrap();
    fs::rename(damaged, &files[2]).unwrap();
    plant.site.wait_backup();
    plant.restore();
    assert_eq!(read(), good);
}

#[test]
fn damaged_or_missing_file_of_events_keeps_its_copy() {
    let mut plant = BackedUpSite::start(1);
    plant.post(0, 1);
    plant.wait_complete();
    plant.site.gateways[0].stop();
    plant.site.restart_with("sink", "[{ kind = 'files', rotate_after = '1s' }]");
    let faults: [fn(&Path); 2] = [flip_a_bit, |file| fs::remove_file(file).unwrap()];
    for fault in faults {
        let file = plant.only_parquet_file();
        let good = fs::read(&file).unwrap();
        plant.site.wait_backup();
        fault(&file);
        plant.site.wait_backup();
        plant.restore();
        assert!(fs::read(&file).is_ok_and(|restored| restored == good), "the backup has lost its good copy");
    }
}

#[test]
fn server_behind_its_backup_leaves_it_alone_until_the_operator_accepts() {
    let mut plant = BackedUpSite::start(0);
    let backup = plant.backup();
    let image = plant.elsewhere.path().join("image");
    let site = &mut plant.site;
    let data = site.server.path("data");
    site.wait_backup();
    site.server.stop();
    copy(&data, &image);
    site.server.restart();
    site.server.join_token(&[]);
    site.wait_backup();
    site.server.stop();
    let later = objects(&backup);

    fs::remove_dir_all(&data).unwrap();
    copy(&image, &data);
    site.server.restart();
    site.wait_behind_backup();
    site.fails("backup verify", 1, BEHIND);
    site.fails("backup repair", 75, BEHIND);
    site.server.stop();
    site.fails("backup repair", 75, BEHIND);
    site.server.restart();
    site.wait_behind_backup();
    assert!(objects(&backup) == later, "the backup has changed");

    site.ok("backup repair --accept-loss");
    site.wait_backup();
    assert!(site.run("doctor").1.contains("keep each that has what this server lacks"));
    let status = site.backup_status();
    let [first] = &status["other_repositories"].as_array().unwrap()[..] else { panic!("{status}") };
    assert!(objects(&backup.join(first.as_str().unwrap())) == later, "the first repository has changed");

    // A damaged state file costs no third copy of everything.
    site.server.stop();
    flip_a_bit(&data.join("backup"));
    site.server.restart();
    site.wait_backup();
    assert_eq!(site.backup_status()["repository"], status["repository"]);
    assert!(plant.restore().contains(status["repository"].as_str().unwrap()));
}

#[test]
fn server_that_is_started_empty_does_not_become_the_newest_backup() {
    let mut plant = BackedUpSite::start(1);
    plant.post(0, 1);
    plant.wait_complete();
    plant.site.gateways[0].stop();
    plant.site.wait_backup();
    plant.site.server.stop();
    let good = objects(&plant.backup());

    fs::remove_dir_all(plant.site.server.path("data")).unwrap();
    fs::remove_file(plant.site.server.path("cloud/second-copy")).unwrap();
    plant.site.server.restart();
    plant.site.wait_behind_backup();
    assert!(plant.site.fails("backup rehearse", 1, BEHIND).contains("gateways: 1\n"));
    assert!(objects(&plant.backup()) == good, "the backup has changed");
    plant.restore();
    plant.wait_complete();
}

#[test]
fn erased_events_leave_the_backup_within_ten_days() {
    let mut time = RunningTime::build();
    let mut plant = BackedUpSite::start(1);
    plant.post_noise();
    plant.site.gateways[0].stop();
    plant.site.server.env.extend(time.env());
    let mut next_day = |site: &mut Site| {
        site.server.stop();
        time.skip(Duration::from_secs(86_400));
        site.server.restart();
        site.server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].is_i64());
    };
    next_day(&mut plant.site);
    assert!(plant.backup_bytes() > NOISE_BYTES);
    plant.site.ok("devices erase noisy --gateway gw-0 --reason test --yes");
    (0..10).for_each(|_| next_day(&mut plant.site));
    assert!(plant.backup_bytes() < NOISE_BYTES, "the backup still has {} bytes", plant.backup_bytes());
}

#[test]
#[ignore = "needs mounts"]
fn full_backup_is_an_alert_and_makes_room_by_itself() {
    let disk = Mount::tmpfs(32 << 20);
    let mut plant = BackedUpSite::start(1);
    let receiver = plant.site.watch_storing();
    plant.post_noise();
    plant.site.gateways[0].stop();
    // The first snapshot there has the noise, and stays as a daily one.
    plant.site.restart_with("backup.dir", &format!("{:?}", disk.path()));
    plant.site.wait_backup();
    plant.site.ok("devices erase noisy --gateway gw-0 --reason test --yes");
    plant.site.ok("devices erase --list");
    plant.site.wait_backup();
    plant.site.server.stop();
    let filler = disk.path().join("filler");
    assert!(fs::write(&filler, vec![1; 32 << 20]).is_err());
    plant.site.server.restart();
    plant.site.ok("gateways revoke gw-0");
    plant.site.wait_backup();
    plant.site.ok("backup verify");

    // No deletion makes room for this file.
    let mut random = Random::from_environment();
    let large: Vec<u8> = (0..1 << 20).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
    fs::write(plant.site.server.path("cloud/large.pem"), large).unwrap();
    receiver.wait_line("is full");
    fs::remove_file(filler).unwrap();
    plant.site.wait_backup();
    plant.site.restore_from(&[disk.path().to_str().unwrap()], &[]);
    plant.site.wait_gateway("gw-0", |gateway| gateway["standing"] == "revoked");
}
