//! Finds every file of a server and of its backup, and damages one of them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::original::Original;
use crate::support::bad_sector::BadSector;
use crate::support::random::Random;

const DAMAGES: [Damage; 4] = [Damage::FlippedBit, Damage::CutEnd, Damage::BadSector, Damage::Deleted];

#[derive(Clone)]
pub struct Target {
    pub path: PathBuf,
    /// The path from `server/` or `backup/` on, with `*` for numbers and hashes.
    pub kind: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    FlippedBit,
    CutEnd,
    BadSector,
    Deleted,
}

pub struct Fault {
    pub file: Target,
    pub damage: Damage,
    offset: u64,
    bit: u64,
}

impl Fault {
    /// Each pass has as many faults as there are kinds. Two of three passes go through the kinds. The third picks among
    /// all files, so that a kind with many files gets more faults.
    pub fn choose(kinds: &[Vec<Target>], seed: u64, number: usize) -> Self {
        let mut random = Random::seeded(seed.wrapping_add(number as u64));
        let pass = number / kinds.len();
        let kind = number % kinds.len();
        let files = if pass % 3 == 2 { kinds.concat() } else { kinds[kind].clone() };
        let file = files[random.below(files.len() as u64) as usize].clone();

        // Some files are mostly zeros that nothing uses.
        let bytes = fs::read(&file.path).unwrap();
        let is_used = |offset: &usize| bytes[*offset..].iter().take(16).any(|byte| *byte != 0);
        let used: Vec<usize> = (0..bytes.len()).filter(is_used).collect();
        let offset = used.get(random.below(used.len() as u64) as usize).map_or(0, |offset| *offset as u64);
        let damage = if bytes.is_empty() { Damage::Deleted } else { DAMAGES[(pass + kind) % DAMAGES.len()] };
        Self { file, damage, offset, bit: random.below(8) }
    }

    /// Keeps the file's time, as a failing disk does.
    pub fn apply(&self, bad_sector: &BadSector) {
        let file = File::options().read(true).write(true).open(&self.file.path).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        match self.damage {
            Damage::FlippedBit => {
                let mut byte = [0];
                file.read_exact_at(&mut byte, self.offset).unwrap();
                file.write_all_at(&[byte[0] ^ (1 << self.bit)], self.offset).unwrap();
            }
            Damage::CutEnd => file.set_len(self.offset).unwrap(),
            Damage::BadSector => bad_sector.set(&self.file.path, self.offset),
            Damage::Deleted => fs::remove_file(&self.file.path).unwrap(),
        }
        file.set_modified(modified).unwrap();
    }

    pub fn file_name(&self) -> &str {
        self.file.path.file_name().unwrap().to_str().unwrap()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} at {}.{} of {}", self.damage, self.offset, self.bit, self.file.path.display())
    }
}

pub fn files_by_kind(original: &Original) -> Vec<Vec<Target>> {
    let mut kinds = BTreeMap::new();
    add_files(original.server.dir(), "server", &mut kinds);
    add_files(&original.backup(), "backup", &mut kinds);
    for wanted in [".parquet", ".ndjson", "history.db", "history/periods", "broker/segments", "backup/"] {
        assert!(kinds.keys().any(|kind| kind.contains(wanted)), "no {wanted} in {:#?}", kinds.keys());
    }
    kinds.into_values().collect()
}

fn add_files(dir: &Path, kind_of_dir: &str, kinds: &mut BTreeMap<String, Vec<Target>>) {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        let kind = format!("{kind_of_dir}/{}", generalize(path.file_name().unwrap().to_str().unwrap()));
        if path.is_dir() {
            add_files(&path, &kind, kinds);
        } else if !is_uncommitted_period(&path) {
            kinds.entry(kind.clone()).or_default().push(Target { path, kind });
        }
    }
}

/// Returns whether history wrote this file after its last commit. The next start deletes such a file unread.
fn is_uncommitted_period(path: &Path) -> bool {
    let Some(dir) = path.parent().filter(|dir| dir.ends_with("history/periods")) else { return false };
    let database = ["history.db", "history.db-wal"].map(|name| fs::read(dir.with_file_name(name)).unwrap_or_default());
    !String::from_utf8_lossy(&database.concat()).contains(path.file_name().unwrap().to_str().unwrap())
}

fn generalize(name: &str) -> String {
    if name.chars().all(|letter| letter.is_ascii_hexdigit()) {
        return "*".to_owned();
    }
    let generalize_part = |part: &str| {
        let mut words: Vec<_> =
            part.split('-').map(|word| if word.contains(char::is_numeric) { "*" } else { word }).collect();
        words.dedup();
        words.join("-")
    };
    name.split('.').map(generalize_part).collect::<Vec<_>>().join(".")
}
