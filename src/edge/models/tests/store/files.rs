//! Tests the model store on real files, including `kill -9` at any moment.

use std::assert_matches;
use std::fs;
use std::io::{BufRead, BufReader, Write as _};
use std::process::Stdio;
use std::time::Duration;

use super::*;
use tidegate_common::testing::{child_argument, child_process, size};

#[test]
fn model_store_fetches_activates_and_rolls_back_on_real_files() {
    let dir = tempfile::tempdir().unwrap();
    let family = family_of(2);
    let (mut store, found) = ModelStore::open(dir.path(), ROOMY).unwrap();
    assert_eq!(found, []);
    assert_matches!(ModelStore::open(dir.path(), ROOMY), Err(StoreError::InUse(_)));
    let current = dir.path().join("models/anomaly/current/model");
    assert_eq!(store.current_path(&name()), current);
    for version in [1, 2, 4] {
        let (proven, pieces) = fetch(&mut store, family, version).unwrap();
        assert!(pieces < family.iter().take(version as usize).map(|p| p.messages.len()).sum());
        store.activate(&proven).unwrap();
        assert_eq!(fs::read(&current).unwrap(), family[version as usize - 1].file);
    }
    drop(store);
    let (mut store, found) = ModelStore::open(dir.path(), ROOMY).unwrap();
    assert_eq!(found, []);
    assert_eq!(store.rollback(&name(), &trust()).unwrap(), 2);
    assert_eq!(fs::read(&current).unwrap(), family[1].file);
    let names: Vec<_> =
        fs::read_dir(dir.path().join("models/anomaly")).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names.len(), 5, "three versions, the record and the link: {names:?}");
}

fn say(line: &str) {
    std::io::stdout().lock().write_all(format!("\n{line}\n").as_bytes()).unwrap();
}

/// Child process of the kill test. Downloads and activates one version after another until it is killed.
#[test]
#[ignore = "the child process of active_model_is_intact_after_kill_at_any_moment"]
fn installing_child_process() {
    let Some(dir) = child_argument() else { return };
    let family = family_of(7);
    let (mut store, _) = ModelStore::open(Path::new(&dir), ROOMY).unwrap();
    for round in 0..100_000 {
        for version in 1..=4 {
            let begun = begin(&mut store, &family[version as usize - 1], &all(family)).unwrap();
            let Some(mut assembling) = begun else {
                let proven = store.verify(&name(), version, &trust()).unwrap();
                store.activate(&proven).unwrap();
                say(&format!("A {version}"));
                continue;
            };
            for (pack, place) in lacking(&assembling) {
                say(&format!("F {version} {pack} {place}"));
                assembling.write(&piece(family, pack, place)).unwrap();
                assembling.commit().unwrap();
                say(&format!("C {version} {pack} {place}"));
            }
            let proven = store.finish(assembling).unwrap();
            store.activate(&proven).unwrap();
            say(&format!("A {version}"));
        }
        if round == 0 {
            say("all");
        }
    }
}

/// Runs the child, kills it after `life`, and returns its output lines.
fn run_child(dir: &Path, life: Duration) -> Vec<String> {
    let mut child = child_process("tests::store::files::installing_child_process", dir.to_str().unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let told = |line: &String| ["F ", "C ", "A "].iter().any(|start| line.starts_with(start));
    let mut said: Vec<String> = out.by_ref().find(told).into_iter().collect();
    std::thread::sleep(life);
    child.kill().unwrap(); // SIGKILL
    let mut lines: Vec<String> = out.collect();
    lines.pop(); // the last line may be truncated
    said.extend(lines.into_iter().filter(told));
    child.wait().unwrap();
    said
}

#[test]
fn active_model_is_intact_after_kill_at_any_moment() {
    let dir = tempfile::tempdir().unwrap();
    let family = family_of(7);
    let current = dir.path().join("models/anomaly/current/model");
    let (mut activated, mut fetched, mut committed, mut again) = (0, 0, BTreeSet::new(), 0);
    for round in 0..size(18, 60, 600) {
        if round % 6 == 0 {
            // Start over with an empty store.
            let _ = fs::remove_dir_all(dir.path().join("models"));
            committed.clear();
            activated = 0;
        }
        for line in run_child(dir.path(), Duration::from_micros(round * 997 % 20_000)) {
            match line.split_once(' ').unwrap() {
                ("A", version) => activated = version.parse().unwrap(),
                ("C", place) => drop(committed.insert(place.to_owned())),
                (_, place) => {
                    fetched += 1;
                    again += usize::from(committed.contains(place));
                }
            }
        }
        let seen = fs::read(&current).ok();
        let whole = |seen: &Vec<u8>| family.iter().any(|published| published.file == *seen);
        assert!(seen.as_ref().map_or(activated == 0, whole), "round {round}, after {activated}");
    }
    assert_eq!(again, 0, "of {fetched} pieces fetched, committed ones were fetched again");
    // On a busy machine, the children make little progress.
    assert!(fetched > 0, "the children did nothing");
}
