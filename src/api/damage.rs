//! The one list of the damage that this process has found in its files and in its backup.
//!
//! Whoever reads a file reports here. The status, `doctor` and the alerts show the list, and the scrubber heals from it
//! and saves it. Like the log, the list belongs to the process, so that no reader needs a handle.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use tidegate_common::sys::text::shorten;

/// The remedy for most damage.
pub const REPAIR: &str = "run \"tidegate backup repair\" on the server";

/// The entry that stands for all files beyond [`FILES_MAX`].
pub const FURTHER_FILES: &str = "further files";

const FILES_MAX: usize = 1000;
const TEXT_BYTES_MAX: usize = 1000;

static LIST: Mutex<DamageList> = Mutex::new(DamageList(BTreeMap::new()));
/// The losses that an operator has accepted, newest first. Their finders report them again at each start.
static ACCEPTED: Mutex<Vec<Damage>> = Mutex::new(Vec::new());
static IS_COMPLETE: AtomicBool = AtomicBool::new(false);

/// A file that is or was damaged or missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Damage {
    /// A path, a topic, or an object of the backup.
    pub file: String,
    /// The fault, and what is missing because of it.
    pub text: String,
    pub remedy: String,
    /// Whether nothing is missing anymore. The disk may still be failing.
    pub is_healed: bool,
}

/// The scrubber's section of `/v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ScrubStatus {
    /// When a pass has last read all files and the backup, in Unix milliseconds.
    pub complete_ms: Option<i64>,
    /// Why the last pass could not read everything.
    pub problem: Option<String>,
    /// How much the current or last pass has read.
    pub read_bytes: u64,
    /// Number of repairs that this process was asked for.
    pub repairs_requested: u64,
    /// Number of those that have ended.
    pub repairs_done: u64,
}

/// Request body of `POST /v1/repair`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    /// Whether to give up what cannot be healed.
    #[serde(default)]
    pub accept_loss: bool,
}

struct DamageList(BTreeMap<String, Damage>);

/// Lists `file` as damaged, until [`healed`] or [`clear`] is called for it.
pub fn report(file: impl AsRef<Path>, text: impl AsRef<str>, remedy: impl AsRef<str>) {
    add(Damage::new(file.as_ref(), text.as_ref(), remedy.as_ref()));
}

/// Lists `file` as healed. `text` says what was wrong, and where the good copy came from.
pub fn healed(file: impl AsRef<Path>, text: impl AsRef<str>) {
    add(Damage {
        is_healed: true,
        ..Damage::new(file.as_ref(), text.as_ref(), "check the disk, which may be failing")
    });
}

/// Replaces the entry of the same file, and logs it if it is new.
pub fn add(damage: Damage) {
    let is_accepted = ACCEPTED.lock().contains(&damage);
    if !is_accepted && LIST.lock().insert(damage.clone()) {
        let Damage { file, text, remedy, is_healed } = damage;
        tracing::warn!(file, text, remedy, is_healed, "found damage");
    }
}

/// Takes back a [`report`], because the file has proved intact or is no longer needed. A healed file stays listed.
pub fn clear(file: impl AsRef<Path>) {
    let file = file.as_ref().to_string_lossy();
    let mut list = LIST.lock();
    if list.is_damaged(&file) {
        list.0.remove(&*file);
    }
}

/// Removes the entry, unless it has changed.
pub fn forget(damage: &Damage) {
    LIST.lock().0.retain(|_, listed| listed != damage);
}

/// Returns whether `file` is listed, and not healed.
pub fn is_damaged(file: impl AsRef<Path>) -> bool {
    LIST.lock().is_damaged(&file.as_ref().to_string_lossy())
}

/// Returns all entries, the healed ones last.
pub fn list() -> Vec<Damage> {
    let mut all: Vec<Damage> = LIST.lock().0.values().cloned().collect();
    all.sort_by_key(|damage| damage.is_healed);
    all
}

/// Removes the entry, and ignores it from now on.
pub fn accept(damage: &Damage) {
    let mut accepted = ACCEPTED.lock();
    accepted.insert(0, damage.clone());
    accepted.truncate(FILES_MAX);
    forget(damage);
}

pub fn accepted() -> Vec<Damage> {
    ACCEPTED.lock().clone()
}

/// Takes over from the previous process. The entries of this one take precedence.
pub fn resume(listed: &[Damage], accepted: &[Damage]) {
    accepted.iter().rev().for_each(accept);
    let mut list = LIST.lock();
    for damage in listed {
        if !list.0.contains_key(&damage.file) {
            list.insert(damage.clone());
        }
    }
}

/// Notes that this process has looked for damage everywhere. Until then, an empty list proves nothing.
pub fn mark_complete() {
    IS_COMPLETE.store(true, Ordering::SeqCst);
}

pub fn is_complete() -> bool {
    IS_COMPLETE.load(Ordering::SeqCst)
}

impl Damage {
    pub fn new(file: &Path, text: &str, remedy: &str) -> Self {
        let text = shorten(text, TEXT_BYTES_MAX).into_owned();
        Self { file: file.display().to_string(), text, remedy: remedy.to_owned(), is_healed: false }
    }
}

impl DamageList {
    fn is_damaged(&self, file: &str) -> bool {
        self.0.get(file).is_some_and(|damage| !damage.is_healed)
    }

    /// Returns whether the file is new to the list, or has changed between damaged and healed.
    fn insert(&mut self, mut damage: Damage) -> bool {
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&damage.file) {
            if damage.is_healed {
                return false;
            }
            if let Some(healed) = self.0.values().find(|listed| listed.is_healed).cloned() {
                self.0.remove(&healed.file);
            } else {
                let text = format!("more than {FILES_MAX} files are damaged or missing");
                damage = Damage::new(Path::new(FURTHER_FILES), &text, REPAIR);
            }
        }
        let is_healed = damage.is_healed;
        self.0.insert(damage.file.clone(), damage).is_none_or(|old| old.is_healed != is_healed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_drops_healed_files_first_and_then_says_so() {
        let mut list = DamageList(BTreeMap::new());
        let entry =
            |number: usize| Damage { is_healed: number == 0, ..Damage::new(Path::new(&number.to_string()), "", "") };
        for number in 0..=FILES_MAX {
            assert!(list.insert(entry(number)));
        }
        assert!(!list.0.contains_key("0") && !list.is_damaged(FURTHER_FILES));
        assert!(list.insert(entry(FILES_MAX + 1)));
        assert!(!list.insert(entry(FILES_MAX + 2)));
        assert!(list.is_damaged(FURTHER_FILES));
    }
}
