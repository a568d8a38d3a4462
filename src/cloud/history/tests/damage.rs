//! Tests that damage to the database is found, and that the backup's copy heals it.

use std::assert_matches;
use std::sync::atomic::AtomicBool;

use super::*;
use crate::safekeeping::{self, FILE};
use tidegate_api::erasures::Erasure;
use tidegate_store::stored::follow::Bookmark;

impl StopSignal for AtomicBool {
    fn is_set(&self) -> bool {
        self.load(Relaxed)
    }

    fn is_set_within(&self, _: Duration) -> bool {
        std::thread::sleep(Duration::from_millis(5));
        self.is_set()
    }
}

struct StopGuard<'s>(&'s AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Returns a rig whose history is the only record of 100 hours.
fn rig_with_expired_events() -> Rig {
    let rig = Rig::starting_at(1_798_002_000_000, Settings::default());
    rig.store((2..102).map(|hours| event("g", "d", rig.start - hours * HOUR, json!({"a": hours, "b": -0.0}))));
    rig.delete_file(0);
    rig
}

fn chart(rig: &Rig) -> Value {
    rig.series("d", -700 * HOUR..0)
}

pub fn while_following<T>(rig: &Rig, work: impl FnOnce() -> T) -> T {
    let stop = AtomicBool::new(false);
    let history = &rig.history;
    history.close_database();
    std::thread::scope(|scope| {
        scope.spawn(|| follower::run(history, &stop));
        let _guard = StopGuard(&stop);
        work()
    })
}

pub fn copy(rig: &Rig) -> Vec<u8> {
    while_following(rig, || fs::read(rig.history.safekeeper().frozen_copy().unwrap().path()).unwrap())
}

pub fn put_back(rig: &Rig, copy: &[u8]) {
    fs::write(safekeeping::incoming_path(rig.dir.path()), copy).unwrap();
    safekeeping::check_incoming(rig.dir.path()).unwrap();
    safekeeping::put_back(rig.dir.path()).unwrap();
    rig.store([]);
}

#[test]
fn flipped_bit_is_found_or_changes_no_chart() {
    let rig = rig_with_expired_events();
    let before = chart(&rig);
    rig.history.close_database();
    let path = rig.dir.path().join(FILE);
    let intact = fs::read(&path).unwrap();
    let used = (0..intact.len()).filter(|offset| *offset < 100 || intact[*offset] != 0);
    for offset in used.step_by(tidegate_common::testing::size(61, 13, 1)) {
        let mut damaged = intact.clone();
        damaged[offset] ^= 1 << (offset % 8);
        fs::write(&path, damaged).unwrap();
        match rig.history.open_database() {
            Ok(()) => assert_eq!(chart(&rig), before, "byte {offset}"),
            Err(HistoryError::Database(error)) if checksum::is_damage(&error) => {}
            Err(error) => panic!("byte {offset}: {error}"),
        }
        rig.history.close_database();
    }
}

#[test]
fn chart_finds_a_block_that_was_damaged_after_the_start() {
    let rig = rig_with_expired_events();
    let damage = |dir: &Path| {
        let sql = rusqlite::Connection::open(dir.join(FILE)).unwrap();
        sql.execute_batch("update blocks set number = number - 10 where level = 2").unwrap();
        Ok(())
    };
    rig.history.reopen_database(damage).unwrap();
    let selection = Selection { device: "d".into(), from_ms: Some(rig.start - 700 * HOUR), ..Selection::default() };
    assert!(rig.history.chart(&selection, &FleetContext::default()).is_err());
    assert!(rig.history.safekeeper().loss().unwrap().needs_copy);
}

#[test]
fn deleted_database_is_reported_and_comes_back_from_the_copy() {
    let rig = rig_with_expired_events();
    let copy = copy(&rig);
    rig.store([event("g", "d", rig.start - HOUR, json!({"a": 1}))]);
    let before = chart(&rig);

    rig.history.close_database();
    fs::remove_file(rig.dir.path().join(FILE)).unwrap();
    rig.store([]);
    assert!(rig.history.safekeeper().loss().unwrap().needs_copy);
    assert_matches!(rig.history.safekeeper().frozen_copy(), Err(HistoryError::AwaitingCopy));

    put_back(&rig, &copy);
    assert_eq!((chart(&rig), rig.history.safekeeper().loss()), (before, None));
}

#[test]
fn copy_that_ends_before_the_stored_events_is_reported() {
    let rig = rig_with_expired_events();
    let copy = copy(&rig);
    rig.store([event("g", "d", rig.start - HOUR, json!({"a": 1}))]);
    rig.delete_file(1);
    put_back(&rig, &copy);
    assert!(!rig.history.safekeeper().loss().unwrap().needs_copy);
}

#[test]
fn frozen_file_stays_the_same_while_history_commits_and_stops() {
    let rig = rig_with_expired_events();
    let (frozen, before) = while_following(&rig, || {
        let frozen = rig.history.safekeeper().frozen_copy().unwrap();
        let before = fs::read(frozen.path()).unwrap();
        rig.history
            .with_database(|database| database.bookmarks().save(Path::new("new"), &Bookmark::default()))
            .unwrap();
        (frozen, before)
    });
    assert!(fs::read(frozen.path()).unwrap() == before);
}

#[test]
fn copy_shows_no_value_that_was_erased_since() {
    let rig = rig_with_expired_events();
    let copy = copy(&rig);
    let erasure = Erasure { device: Some("d".into()), to_ms: rig.start, at_ms: rig.start, ..Erasure::default() };
    rig.history.stored.erasures.add(erasure);
    fs::write(safekeeping::incoming_path(rig.dir.path()), copy).unwrap();
    safekeeping::put_back(rig.dir.path()).unwrap();
    rig.history.safekeeper().install_restored_copy().unwrap();
    rig.history.open_database().unwrap();
    assert_eq!(rig.devices("g")["total"], 0);
}
