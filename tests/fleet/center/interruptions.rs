//! Kills a gateway under load at random moments of upgrades.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::upgrades::script;
use super::{PATIENCE, Site, post};
use crate::support::gateway::Gateway;
use crate::support::models::noise;
use crate::support::random::Random;
use crate::support::size;

/// Upgrades `gw-0` again and again while `interrupt` stops it, and then checks that it has lost nothing.
fn upgrade_with_interruptions(mut site: Site, interrupt: impl Fn(&mut Gateway)) {
    let (url, is_done, mut random) = (site.gateways[0].url(), AtomicBool::new(false), Random::from_environment());
    let (mut releases, mut stages) = (0, Vec::new());
    let mut upgrade = |site: &Site, options: &str| {
        releases += 1;
        let version = format!("9.0.{releases}");
        site.publish(&version, [script(&version, "").into_bytes(), noise(releases, 2 << 20)].concat(), "");
        site.ok(&format!("release rollout {version} --gateway gw-0 {options}"));
    };
    let acknowledged = std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let is_acknowledged = |n: &u64| {
                std::thread::sleep(Duration::from_millis(size(50, 5)));
                post(&url, "pump", None, &format!("{{\"n\":{n}}}")) == Some(202)
            };
            (0..).take_while(|_| !is_done.load(Ordering::Relaxed)).filter(is_acknowledged).collect::<BTreeSet<u64>>()
        });
        let _stop = StopOnDrop(&is_done);
        for _ in 0..size(3, 50) {
            if site.server.get("/v1/gateways/gw-0").unwrap()["rollout"].is_null() {
                upgrade(&site, "");
            }
            // Short waits are more likely, because download and switch take a small part of the time.
            std::thread::sleep(Duration::from_millis(random.below(50).pow(2)));
            interrupt(&mut site.gateways[0]);
            stages.push(stage(&site.gateways[0]));
            site.gateways[0].start_again();
        }
        site.wait_gateway("gw-0", |gateway| gateway["rollout"].is_null());
        upgrade(&site, "--wait");
        drop(_stop);
        load.join().unwrap()
    });
    site.gateways[0].wait_drained(PATIENCE);
    site.server.wait_delivered(site.gateways[0].stored());
    let stored = site.ok("broker replay read");
    let numbers = stored
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["data"]["n"].as_u64());
    let numbers: Vec<u64> = numbers.collect();
    assert!(numbers.is_sorted_by(|a, b| a < b), "an event is stored twice or out of order");
    assert!(!acknowledged.is_empty() && acknowledged.is_subset(&numbers.into_iter().collect()));
    site.ok("audit");
    let count = |wanted| stages.iter().filter(|stage| **stage == wanted).count();
    let counts = ["none", "ready", "trial", "failed"].map(|stage| (stage, count(stage)));
    println!("{} events, {releases} releases, interruptions by stage: {counts:?}", acknowledged.len());
}

fn stage(gateway: &Gateway) -> &'static str {
    let state = std::fs::read_to_string(gateway.data_dir().join("programs/state")).unwrap_or_default();
    ["ready", "trial", "failed"].into_iter().find(|stage| state.contains(&format!("\"{stage}\""))).unwrap_or("none")
}

struct StopOnDrop<'f>(&'f AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Kills the process, and checks that no child survives, not even one that was just being started.
fn kill(gateway: &mut Gateway) {
    gateway.kill9();
    let killed = std::time::Instant::now();
    while Command::new("pgrep").args(["-f", gateway.config()]).output().unwrap().status.success() {
        assert!(killed.elapsed() < PATIENCE, "the candidate has outlived its supervisor");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn kills_during_upgrades_strand_no_gateway_and_lose_no_event() {
    upgrade_with_interruptions(Site::start(1, "upgrade_trial = \"1s\""), kill);
}

/// An ext4 file system in a file, unmounted when dropped.
struct Card(tempfile::TempDir);

impl Card {
    fn run(&self, commands: &str) {
        assert!(Command::new("sh").args(["-ec", commands]).current_dir(self.0.path()).status().unwrap().success());
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path().join("data")).status();
    }
}

#[test]
#[ignore = "needs root and mounts"]
fn power_cuts_during_upgrades_strand_no_gateway_and_lose_no_event() {
    // EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH drops all that was not synced.
    const CUT: &str =
        "python3 -c 'import fcntl, os; fcntl.ioctl(os.open(\"data\", 0), 0x8004587d, (2).to_bytes(4, \"little\"))'";
    let card = Card(tempfile::tempdir().unwrap());
    card.run("truncate -s 2G image; mkfs.ext4 -q image; mkdir data; mount -o loop image data");
    let mut site = Site::start(0, "");
    site.add(Gateway::builder_in(card.0.path()), "", "upgrade_trial = \"1s\"");
    upgrade_with_interruptions(site, |gateway| {
        card.run(CUT);
        kill(gateway);
        // A process has no name any more while its last threads still hold files.
        card.run("for _ in $(seq 600); do ! umount data || break; sleep 0.1; done");
        // Another test's mount namespace may still hold the dead file system of this image.
        card.run("cp --sparse=always image copy; mv copy image; mount -o loop image data");
    });
}
