//! Keeps a second copy of `cloud.toml` and of the keys and other files beside it. Every function blocks on disk I/O.
//!
//! These files have no checksums, and operators edit them. An edit changes a file's time, and damage does not. The
//! backup cannot serve here, because it takes `cloud.toml` to find it, and the password file to open it.
//!
//! Architecture invariants:
//! - Only `tidegate backup repair` undoes what an operator may have done: a deletion, or an edit that is invalid.
//! - The copy never has the offline keys, which operators move away.
//! - Only a running server creates the copy, so it proves that this server has run.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use tidegate_api::damage::{self, Damage};
use tidegate_backup::snapshot::CONFIG_FILE;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::{FormatError, ReadError, StateFormat};
use tidegate_config::{CONFIG_DIR, Env};

const FORMAT: StateFormat = StateFormat::new("second-copy", 1, 64 << 20);
/// The places of the copy, in order. The installed service may write only to the first.
const COPY_FILES: [&str; 2] = ["cloud/second-copy", "second-copy"];
/// Marks a directory that `init` or `standalone` has set up. Any other may be no place for secrets.
const BUNDLE_FILE: &str = "bundle.json";
/// Files that no key names.
const UNNAMED_FILES: [&str; 4] = ["admin.token", "cloud.env", "cloud/ca.key", "cloud/ca.pem"];
/// Nobody edits files of these types and at least this size by hand.
const GENERATED_TYPES: [&str; 5] = ["key", "password", "pem", "secret", "token"];
const GENERATED_BYTES_MIN: usize = 32;
/// A larger file gets no copy.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A changed file must stay the same for this long. Two writes within one tick of the kernel give the same time.
const SETTLE_TIME: Duration = Duration::from_millis(50);
const NANOS_PER_SECOND: i64 = 1_000_000_000;

pub struct ConfigFiles {
    dir: PathBuf,
    copy_path: PathBuf,
    /// By the path within `dir`.
    copies: BTreeMap<String, FileVersion>,
}

/// A file that differs from its good copy, and not by a valid edit.
pub struct FaultyFile {
    pub path: PathBuf,
    pub fault: Fault,
    /// Whether the configuration does without it.
    pub is_optional: bool,
    good: FileVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("the disk has changed the file, or cannot read it")]
    Damaged,
    /// Somebody may still be writing it.
    #[error("the file's end is cut off")]
    Cut,
    #[error("the file is missing")]
    Missing,
    #[error("the file's last change has made it invalid")]
    Invalid,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileVersion {
    modified_ns: i64,
    mode: u32,
    base64: String,
}

impl ConfigFiles {
    /// Loads the copy that belongs to `config_file`, which need not exist. Returns `None` if it gets no copy.
    pub fn load(config_file: &Path) -> Option<Self> {
        let dir = std::path::absolute(config_file).ok()?.parent()?.to_owned();
        let places = COPY_FILES.map(|name| dir.join(name));
        let existing = places.iter().find(|path| path.exists());
        if !config_file.ends_with(CONFIG_FILE) || (existing.is_none() && !dir.join(BUNDLE_FILE).exists()) {
            return None;
        }
        let copy_path =
            existing.or_else(|| places.iter().find(|path| path.parent().is_some_and(Path::is_dir)))?.clone();
        let copies = match FORMAT.read(&copy_path) {
            Ok(copies) => copies.unwrap_or_default(),
            Err(ReadError::Format(FormatError::OtherVersion { .. })) => return None,
            Err(error) if error.may_pass() => return None,
            Err(_) => {
                damage::healed(&copy_path, "the file was damaged; the server copies its configuration again");
                BTreeMap::new()
            }
        };
        Some(Self { dir, copy_path, copies })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn copy_path(&self) -> &Path {
        &self.copy_path
    }

    /// Returns the names of the files that should have a copy. `cloud.toml` is last, as it is invalid without the others.
    pub fn names(&self) -> Vec<String> {
        let current = || read(&self.dir.join(CONFIG_FILE)).ok();
        let main = match self.fault_of(CONFIG_FILE) {
            Some(faulty) => Some(faulty.good),
            None => current(),
        };
        let mut names = BTreeSet::from(UNNAMED_FILES.map(str::to_owned));
        match main.and_then(|main| parse_toml(&main.content())) {
            Some(table) => collect_names(&table.into(), &self.dir, &mut names),
            None => names.extend(self.copies.keys().cloned()),
        }
        let is_plain = |name: &str| Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        names.retain(|name| is_plain(name) && name != CONFIG_FILE);
        names.into_iter().chain([CONFIG_FILE.to_owned()]).collect()
    }

    pub fn fault_of(&self, name: &str) -> Option<FaultyFile> {
        self.judge(name, &read(&self.dir.join(name)))
    }

    /// Copies the files that are new or were edited, and returns the faulty ones.
    pub(super) fn update(mut self) -> Vec<FaultyFile> {
        let mut next = BTreeMap::new();
        let mut changed = Vec::new();
        for name in self.names() {
            let current = read(&self.dir.join(&name));
            let copy = self.copies.get(&name);
            next.extend(copy.map(|copy| (name.clone(), copy.clone())));
            if current.as_ref().ok() != copy {
                changed.push((name, current));
            }
        }
        if !changed.is_empty() {
            std::thread::sleep(SETTLE_TIME);
        }
        let mut faulty = Vec::new();
        for (name, current) in changed {
            if read(&self.dir.join(&name)).as_ref().ok() != current.as_ref().ok() {
                continue;
            }
            match self.judge(&name, &current) {
                Some(file) => faulty.push(file),
                None => next.extend(current.ok().map(|version| (name, version))),
            }
        }
        if next != self.copies {
            self.copies = next;
            self.save();
        }
        faulty
    }

    /// Drops the copies of the optional files that are missing.
    pub(super) fn forget_missing(&mut self) {
        let count = self.copies.len();
        self.copies.retain(|name, _| !UNNAMED_FILES.contains(&name.as_str()) || self.dir.join(name).exists());
        if self.copies.len() < count {
            self.save();
        }
    }

    fn save(&self) {
        // A container's configuration is often read-only.
        if let Err(error) = FORMAT.write_private(&self.copy_path, &self.copies) {
            tracing::debug!(%error, "cannot save the second copy of the configuration");
        }
    }

    fn judge(&self, name: &str, current: &io::Result<FileVersion>) -> Option<FaultyFile> {
        let good = self.copies.get(name)?;
        let path = self.dir.join(name);
        let fault = match current {
            Ok(current) => compare(&path, current, good)?,
            Err(error) if files::is_missing(error) => Fault::Missing,
            Err(error) if files::is_bad_sector(error) => Fault::Damaged,
            Err(_) => return None,
        };
        Some(FaultyFile { path, fault, is_optional: UNNAMED_FILES.contains(&name), good: good.clone() })
    }
}

impl FaultyFile {
    pub fn good_content(&self) -> Vec<u8> {
        self.good.content()
    }

    /// Replaces the file by its good copy. An invalid edit is kept as `NAME.invalid`.
    pub fn put_back(&self) -> io::Result<()> {
        let mode = self.good.mode & 0o777;
        let mut text = format!("{}; it is back from its second copy", self.fault);
        if self.fault == Fault::Invalid {
            let kept = self.path.with_extension("toml.invalid");
            files::replace_private(&kept, &files::read_regular(&self.path, FILE_BYTES_MAX)?, 0o600)?;
            text += &format!(", and {} has that change", kept.display());
        }
        files::replace_private(&self.path, &self.good_content(), mode)?;
        if matches!(self.fault, Fault::Invalid | Fault::Missing) {
            let remedy = "if nobody has done that by hand, check the disk";
            damage::add(Damage { is_healed: true, ..Damage::new(&self.path, &text, remedy) });
        } else {
            damage::healed(&self.path, text);
        }
        Ok(())
    }
}

impl FileVersion {
    fn content(&self) -> Vec<u8> {
        STANDARD.decode(&self.base64).unwrap_or_default()
    }
}

/// Returns the path of the copy that belongs to `config_file`, if a server has made one.
pub fn existing_copy(config_file: &Path) -> Option<PathBuf> {
    if !config_file.ends_with(CONFIG_FILE) {
        return None;
    }
    COPY_FILES.iter().map(|name| config_file.with_file_name(name)).find(|path| path.exists())
}

/// Returns the good content of a file beside `cloud.toml` that is listed as damaged, and that the server may not write.
pub(crate) fn content_if_damaged(path: &Path) -> Option<Vec<u8>> {
    if !damage::is_damaged(path) {
        return None;
    }
    let faulty = ConfigFiles::load(&path.with_file_name(CONFIG_FILE))?.fault_of(path.file_name()?.to_str()?)?;
    (faulty.fault == Fault::Damaged).then(|| faulty.good_content())
}

fn compare(path: &Path, current: &FileVersion, good: &FileVersion) -> Option<Fault> {
    if current.base64 == good.base64 {
        return None;
    }
    // Whole seconds prove nothing: some tools give every version of a file the same time.
    if current.modified_ns == good.modified_ns && good.modified_ns % NANOS_PER_SECOND != 0 {
        return Some(Fault::Damaged);
    }
    let current = current.content();
    let good = good.content();
    let file_type = path.extension()?.to_str()?;
    if file_type == "toml" {
        let is_valid = parse_toml(&current).is_some() && (!path.ends_with(CONFIG_FILE) || loads(path));
        return if is_valid { None } else { Some(Fault::Invalid) };
    }
    let is_generated = GENERATED_TYPES.contains(&file_type) || path.ends_with(BUNDLE_FILE);
    if !is_generated || good.len() < GENERATED_BYTES_MIN {
        return None;
    }
    let flipped_bits: u32 = current.iter().zip(&good).map(|(one, other)| (one ^ other).count_ones()).sum();
    if current.len() == good.len() && flipped_bits == 1 {
        return Some(Fault::Damaged);
    }
    // An operator may remove the last line break, or the last certificates of a chain.
    let rest = good.strip_prefix(current.as_slice())?.trim_ascii();
    let is_edit = rest.is_empty() || (!current.is_empty() && rest.starts_with(b"-----BEGIN"));
    if is_edit { None } else { Some(Fault::Cut) }
}

fn loads(config_file: &Path) -> bool {
    let mut env = Env::of_process();
    // The service already has the variables of a file that it cannot read.
    let _ = env.add_service_of(config_file);
    [env.clone(), env.for_standalone_cloud()].iter().any(|env| CloudConfig::load(Some(config_file), env).is_ok())
}

fn parse_toml(bytes: &[u8]) -> Option<toml::Table> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// Adds the paths within `dir` that any string in `value` names, whether they exist or not.
fn collect_names(value: &toml::Value, dir: &Path, names: &mut BTreeSet<String>) {
    match value {
        toml::Value::String(text) => {
            let path = Path::new(text);
            let name = path.strip_prefix(CONFIG_DIR).or_else(|_| path.strip_prefix(dir));
            names.extend(name.ok().map(|name| name.display().to_string()));
        }
        toml::Value::Array(items) => items.iter().for_each(|item| collect_names(item, dir, names)),
        toml::Value::Table(table) => table.values().for_each(|item| collect_names(item, dir, names)),
        _ => {}
    }
}

fn read(path: &Path) -> io::Result<FileVersion> {
    let before = fs::symlink_metadata(path)?;
    if !before.is_file() || before.len() > FILE_BYTES_MAX {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let base64 = STANDARD.encode(files::read_regular(path, FILE_BYTES_MAX)?);
    if fs::symlink_metadata(path)?.modified()? != before.modified()? {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    let modified_ns = before.mtime().saturating_mul(NANOS_PER_SECOND).saturating_add(before.mtime_nsec());
    Ok(FileVersion { modified_ns, mode: before.mode() & 0o777, base64 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    fn version(content: &str, modified_ns: i64) -> FileVersion {
        FileVersion { modified_ns, mode: 0o600, base64: STANDARD.encode(content) }
    }

    #[test]
    fn edit_is_told_from_damage() {
        let secret = "0".repeat(32);
        let chain = format!("{secret}\n-----BEGIN");
        for (name, good, current, modified_ns, fault) in [
            ("operators.toml", "a = 2", "a = 3", 1, Some(Fault::Damaged)),
            ("operators.toml", "a = 2", "a = 3", 2, None),
            ("operators.toml", "a = 2\nb = 2", "a = 2\n", 2, None),
            ("operators.toml", "a = 2", "a =", 2, Some(Fault::Invalid)),
            ("join.secret", secret.as_str(), secret.replacen('0', "1", 1).as_str(), 2, Some(Fault::Damaged)),
            ("join.secret", secret.as_str(), secret.replace('0', "1").as_str(), 2, None),
            ("join.secret", secret.as_str(), "000", 2, Some(Fault::Cut)),
            ("server.pem", chain.as_str(), secret.as_str(), 2, None),
            ("database.password", "winter2", "winter3", 2, None),
        ] {
            assert_eq!(compare(Path::new(name), &version(current, modified_ns), &version(good, 1)), fault, "{current}");
        }
        assert_eq!(compare(Path::new("a.toml"), &version("a = 3", 0), &version("a = 2", 0)), None);
    }

    #[test]
    fn second_copy_matches_its_sample() {
        Sample::named("second-copy.json")
            .check_state_file::<BTreeMap<String, FileVersion>>(FORMAT, Unknown::FieldsIgnored);
    }
}
