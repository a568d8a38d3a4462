//! Checks that a name which a release has documented is gone only if the changelog says so.
//!
//! `tests/data/releases/VERSION.txt` has the names of each release, one per line after its kind.
//! `TIDEGATE_RECORD_NAMES=1 cargo test --test docs released` writes that file for the version in `Cargo.toml`.

mod columns;
mod names;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use self::names::KINDS;
use crate::{files, quoted};

const LISTS: &str = "tests/data/releases";

#[test]
fn released_name_is_gone_only_with_a_row_in_the_changelog() {
    let current = names::current();
    if std::env::var_os("TIDEGATE_RECORD_NAMES").is_some() {
        let text: String = current.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
        fs::write(Path::new(LISTS).join(concat!(env!("CARGO_PKG_VERSION"), ".txt")), text).unwrap();
    }
    let changelog = fs::read_to_string("CHANGELOG.md").unwrap();
    let lists = files(LISTS, "txt");
    assert!(!lists.is_empty(), "{LISTS} has no release");
    for path in lists {
        let version = path.file_stem().unwrap().to_str().unwrap();
        let released = fs::read_to_string(&path).unwrap();
        for (kind, _) in KINDS {
            assert!(released.lines().any(|line| line.starts_with(kind)), "{} has no {kind}", path.display());
        }
        let gone = unannounced(&released, &current, &removed_since(&changelog, version));
        assert!(
            gone.is_empty(),
            "{version} documents these names, and they are gone. Bring each back, or put it into the first column of the \
             table \"Removed\" in CHANGELOG.md, with its step:\n{}",
            gone.join("\n")
        );
    }
}

#[test]
fn only_a_later_row_with_a_step_announces_a_removal() {
    let changelog = "# Changelog
## 2.0.0
### Breaking changes
| `tidegate changed` | Check its exit code. |
### Removed
| `tidegate old`, `tidegate_events` | Use `tidegate_other`. |
| `tidegate stays --old` | Leave it out. |
| `tidegate stepless` | |
## 1.0.0 (the first)
### Removed
| `tidegate earlier` | Use another. |
";
    let announced = [
        "command tidegate old",
        "command tidegate old list",
        "option tidegate old --json",
        "option tidegate stays --old",
        "metric tidegate_events",
    ];
    let silent = [
        "command tidegate changed",
        "command tidegate earlier",
        "command tidegate older",
        "command tidegate stepless",
        "option tidegate stays --older",
        "metric tidegate_other",
    ];
    let released = [&["command tidegate stays"], &announced[..], &silent[..]].concat().join("\n");
    let current = BTreeSet::from(["command tidegate stays".to_owned()]);
    assert_eq!(unannounced(&released, &current, &removed_since(changelog, "1.0.0")), silent);
}

/// Returns the names in the first column of each table "Removed" above the section of `version`.
fn removed_since<'c>(changelog: &'c str, version: &str) -> Vec<&'c str> {
    let (later, _) = changelog.split_once(&format!("\n## {version}")).expect("CHANGELOG.md has each release");
    let mut names = Vec::new();
    let mut heading = "";
    for line in later.lines() {
        if line.starts_with('#') {
            heading = line;
        } else if heading == "### Removed"
            && let ["", gone, step, ..] = line.split('|').collect::<Vec<_>>()[..]
            && !step.trim().is_empty()
        {
            names.extend(quoted(gone));
        }
    }
    names
}

/// Returns the lines of `released` that are neither current nor announced.
fn unannounced<'r>(released: &'r str, current: &BTreeSet<String>, announced: &[&str]) -> Vec<&'r str> {
    // A command that is gone takes its options and the commands below it along.
    let is_gone_command = |name: &str| {
        let line = format!("command {name}");
        !current.contains(&line) && released.lines().any(|released| released == line)
    };
    let is_announced = |line: &str| {
        let (_, name) = line.split_once(' ').unwrap();
        announced.iter().any(|row| name == *row || (name.starts_with(&format!("{row} ")) && is_gone_command(row)))
    };
    released.lines().filter(|line| !current.contains(*line) && !is_announced(line)).collect()
}
