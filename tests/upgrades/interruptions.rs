//! Interrupts the conversion of history, which is the only migration that writes before the old file is loaded.

use std::fs;
use std::process::Command;
use std::time::Instant;

use tidegate_common::sys::files;
use tidegate_storage::testing::Mount;

use super::release::{FORMAT_1, PATIENCE, Release};
use super::shown;
use crate::support::process::pause_since;
use crate::support::{repository, scratch_dir, size};

const HISTORY: &str = "server/data/history";
const CONVERTED: &str = "history is converted";
const PAGE_BYTES: u64 = 4096;

#[test]
fn kill_at_any_step_of_a_migration_loses_nothing() {
    let built = tempfile::tempdir_in(scratch_dir()).unwrap();
    let library = built.path().join("kill_at_step.so");
    let source = repository().join("tests/upgrades/kill_at_step.c");
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status().unwrap().success());

    let mut release = Release::unpack(FORMAT_1);
    let usual_env = release.server.env.clone();
    let (_, clock_library) = usual_env.iter().find(|(name, _)| *name == "LD_PRELOAD").unwrap();
    let preload = format!("{} {clock_library}", library.display()).leak();
    let mut kills = 0;
    for step in (1..).step_by(size(37, 1)) {
        release.server.env.extend([("LD_PRELOAD", &*preload), ("KILL_AT_STEP", &*step.to_string().leak())]);
        release.server.restart();
        let begun = Instant::now();
        while release.server.exited().is_none() && !release.server.log().contains(CONVERTED) {
            assert!(begun.elapsed() < PATIENCE, "{}", release.server.log_tail());
            std::thread::sleep(pause_since(begun));
        }
        if release.server.log().contains(CONVERTED) {
            break;
        }
        kills += 1;
        release.server.env.clone_from(&usual_env);
        release.start_server();
        shown::wait_for_history_and_alerts(&mut release);
        release.reset();
    }
    println!("{kills} kills");
    assert!(kills >= 4, "{}", release.server.log_tail());
}

#[test]
#[ignore = "needs mounts"]
fn migration_on_a_full_disk_loses_nothing_and_finishes_later() {
    let mut release = Release::unpack(FORMAT_1);
    let usual_env = release.server.env.clone();
    let mut failures = 0;
    for free_pages in (0..).step_by(size(16, 1)) {
        let disk = Mount::tmpfs(8 << 20);
        for file in fs::read_dir(release.path(HISTORY)).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), disk.path().join(file.file_name())).unwrap();
        }
        let ballast = disk.path().join("ballast");
        let ballast_bytes = files::free_bytes(disk.path()).unwrap() - free_pages * PAGE_BYTES;
        fs::write(&ballast, vec![1; ballast_bytes as usize]).unwrap();
        release.server.env.clone_from(&usual_env);
        release.server.env.push(("TIDEGATE_HISTORY_DIR", disk.path().display().to_string().leak()));

        release.start_server();
        let has_ended = |log: String| log.contains(CONVERTED) || log.contains("history has stopped");
        release.server.wait_for("to convert history", PATIENCE, |server| has_ended(server.log()));
        let had_room = release.server.log().contains(CONVERTED);
        release.server.kill9();
        fs::remove_file(ballast).unwrap();
        release.start_server();
        shown::wait_for_history_and_alerts(&mut release);
        release.reset();
        if had_room {
            break;
        }
        failures += 1;
    }
    println!("{failures} full disks");
    assert!(failures >= 2);
}
