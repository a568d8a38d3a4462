//! Adds the configuration and the small state files to a snapshot. Every function blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::draft::{DATA_MODE, Draft};
use super::snapshot::{CONFIG, CONFIG_FILE, DATA, HISTORY};
use tidegate_api::damage;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::{files, quarantine, retention_clock};
use tidegate_config::{CONFIG_DIR, joined};
use tidegate_store::stored::{FileError, listing};

/// Files beside `cloud.toml` that no key names. The installed service cannot read the second.
const UNNAMED_FILES: [&str; 2] = ["cloud.env", "admin.token"];

/// A standalone has its gateway's configuration and its signing keys beside `cloud.toml`.
const EDGE_FILE: &str = "edge.toml";
const OFFLINE_DIR: &str = "offline-keys";

/// A larger file that `cloud.toml` names is left out.
const CONFIG_BYTES_MAX: u64 = 16 << 20;

/// The kinds of state files that `cloud.data_dir` has as `KIND-TENANT`.
const KINDS_OF_TENANT: [&str; 3] = ["erasures", "operators", "revocations"];

/// The configuration as this process has loaded it. The file may since have got a typo, which would block a restore.
pub struct RunningConfig {
    file: PathBuf,
    text: String,
    /// The text of [`EDGE_FILE`], in a standalone.
    edge_text: Option<String>,
    /// The files that the texts name, and that this process has seen.
    named: BTreeSet<PathBuf>,
    password_file: Option<PathBuf>,
    /// The modification time of each file, and the first content that it had with that time.
    seen: BTreeMap<PathBuf, (SystemTime, Vec<u8>)>,
}

impl RunningConfig {
    /// Returns `None` for a configuration without a file.
    pub fn of(config: &CloudConfig) -> Option<Self> {
        let file = std::path::absolute(config.file.as_ref()?).ok()?;
        let text = config.text.as_ref()?.reveal().to_owned();
        let edge_text = files::read_text_prefix(&file.with_file_name(EDGE_FILE), CONFIG_BYTES_MAX).ok();
        let edge_text = edge_text.filter(|text| is_of_standalone(text));
        let password_file = config.backup.password_file.as_ref().and_then(|file| std::path::absolute(file).ok());
        Some(Self { file, text, edge_text, named: BTreeSet::new(), password_file, seen: BTreeMap::new() })
    }

    pub fn add_to(&mut self, draft: &mut Draft<'_>) -> Result<(), FileError> {
        let dir = &self.file.parent().unwrap_or(Path::new("/")).to_owned();
        let mode = fs::metadata(&self.file).map_or(DATA_MODE, |file| file.mode() & 0o777);
        draft.add_small(&format!("{CONFIG}/{CONFIG_FILE}"), mode, self.text.clone().into_bytes());
        self.named.extend(named_files(dir, &self.text));
        let mut paths = config_paths(&self.file, &self.text);
        if let Some(text) = &self.edge_text {
            draft.add_small(&format!("{CONFIG}/{EDGE_FILE}"), mode, text.clone().into_bytes());
            self.named.extend(named_files(dir, text));
            paths.extend(files_in(&dir.join(OFFLINE_DIR)));
            for name in joined::FILES {
                add_state_file(draft, CONFIG, dir, name, "membership")?;
            }
        }
        for copy in draft.parent.files_with_prefix(&format!("{CONFIG}/")) {
            if damage::is_damaged(dir.join(&copy.path[CONFIG.len() + 1..])) {
                draft.keep_stale(&copy.path);
            }
        }
        paths.extend(self.named.clone());
        self.seen.retain(|file, _| paths.contains(file));
        for file in &paths {
            if Some(file) != self.password_file.as_ref() && !damage::is_damaged(file) {
                self.add_file(draft, dir, file)?;
            }
        }
        Ok(())
    }

    /// These files have no checksum. Other content with the same time and size is damage, so the first one counts.
    fn read_undamaged(&mut self, file: &Path) -> io::Result<(u32, Vec<u8>)> {
        let metadata = fs::metadata(file)?;
        let modified = metadata.modified()?;
        if let Some((seen_modified, content)) = self.seen.get(file)
            && (*seen_modified, content.len() as u64) == (modified, metadata.len())
        {
            return Ok((metadata.mode() & 0o777, content.clone()));
        }
        let (mode, content) = read(file)?;
        self.seen.insert(file.to_owned(), (modified, content.clone()));
        Ok((mode, content))
    }

    fn add_file(&mut self, draft: &mut Draft<'_>, dir: &Path, file: &Path) -> Result<(), FileError> {
        let is_named = self.named.contains(file);
        let is_unfit = fs::metadata(file).is_ok_and(|found| !found.is_file() || found.len() > CONFIG_BYTES_MAX);
        let name = file.strip_prefix(dir).ok().and_then(Path::to_str).filter(|name| !is_unfit && !name.contains(".."));
        let path = format!("{CONFIG}/{}", name.unwrap_or_default());
        match name.map(|_| self.read_undamaged(file)) {
            Some(Ok((mode, content))) => draft.add_small(&path, mode, content),
            Some(Err(error)) if files::is_missing(&error) && !is_named => {}
            Some(Err(error)) if is_lost(&error) => draft.keep_stale(&path),
            Some(Err(error)) if error.kind() != io::ErrorKind::PermissionDenied => {
                return Err(FileError::at(file)(error));
            }
            _ if is_named => draft.description.left_out.push(file.display().to_string()),
            _ => {}
        }
        Ok(())
    }
}

/// Returns the files that the configuration `text` of `file` names, and the others in their subdirectories. Those are
/// the keys of the CA, for example.
pub fn config_paths(file: &Path, text: &str) -> BTreeSet<PathBuf> {
    let dir = file.parent().unwrap_or(Path::new("/"));
    let named = named_files(dir, text);
    let mut paths = BTreeSet::from(UNNAMED_FILES.map(|name| dir.join(name)));
    let subdirs: BTreeSet<&Path> = named.iter().filter_map(|path| path.parent()).collect();
    for subdir in subdirs.into_iter().filter(|subdir| *subdir != dir && subdir.starts_with(dir)) {
        paths.extend(files_in(subdir));
    }
    paths.extend(named);
    paths
}

/// Adds the state files of `cloud.data_dir`, and those of the directory of history.
pub fn add_state_files(draft: &mut Draft<'_>, config: &CloudConfig) -> Result<(), FileError> {
    let data_dir = &config.cloud.data_dir;
    for kind in KINDS_OF_TENANT {
        add_state_file(draft, DATA, data_dir, &format!("{kind}-{}", config.pulsar.tenant), kind)?;
    }
    add_state_file(draft, DATA, data_dir, retention_clock::FILE, retention_clock::FILE)?;
    if let Some(dir) = config.history_dir() {
        add_state_file(draft, HISTORY, &dir, "alerts.json", "alerts")?;
        add_state_file(draft, HISTORY, &dir, retention_clock::FILE, retention_clock::FILE)?;
    }
    Ok(())
}

/// Returns whether a read has failed because the file is missing, or lies on a bad sector.
pub fn is_lost(error: &io::Error) -> bool {
    files::is_missing(error) || files::is_bad_sector(error)
}

fn add_state_file(
    draft: &mut Draft<'_>,
    folder: &str,
    dir: &Path,
    name: &str,
    kind: &'static str,
) -> Result<(), FileError> {
    let path = format!("{folder}/{name}");
    let file = dir.join(name);
    // The checksum is verified before the version, which only the file's owner knows.
    let is_intact = |content: &[u8]| StateFormat::new(kind, 0, 0).decode(content) != Err(FormatError::Damaged);
    match read(&file) {
        Ok((mode, content)) if is_intact(&content) && !damage::is_damaged(&file) => {
            draft.add_small(&path, mode, content);
        }
        Err(error) if files::is_missing(&error) => draft.keep(&path),
        Err(error) if !is_lost(&error) => return Err(FileError::at(&file)(error)),
        _ => draft.keep_stale(&path),
    }
    Ok(())
}

fn is_of_standalone(edge_text: &str) -> bool {
    let keys: toml::Table = edge_text.parse().unwrap_or_default();
    keys.get("gateway").and_then(|gateway| gateway.get("data_dir")?.as_str()) == Some(CONFIG_DIR)
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let paths = listing::names(dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    // The scrubber's copy has this server's password, and would be out of date on a restored one.
    let is_copy = |path: &Path| path.file_stem().is_some_and(|stem| stem == "second-copy");
    paths.filter(|path| !quarantine::is_quarantined(path) && !is_copy(path)).collect()
}

fn named_files(dir: &Path, text: &str) -> BTreeSet<PathBuf> {
    let mut named = BTreeSet::new();
    collect_files(&text.parse::<toml::Table>().unwrap_or_default().into(), dir, &mut named);
    named
}

/// Adds the existing files that any string in `value` names by an absolute path.
fn collect_files(value: &toml::Value, dir: &Path, found: &mut BTreeSet<PathBuf>) {
    match value {
        toml::Value::String(text) => {
            let in_dir = text.strip_prefix(CONFIG_DIR).map(|rest| dir.join(rest.trim_start_matches('/')));
            let path = in_dir.unwrap_or_else(|| text.into());
            if path.is_absolute() && path.is_file() {
                found.insert(path);
            }
        }
        toml::Value::Array(items) => items.iter().for_each(|item| collect_files(item, dir, found)),
        toml::Value::Table(table) => table.values().for_each(|item| collect_files(item, dir, found)),
        _ => {}
    }
}

/// Returns the permission bits and the content of a file.
fn read(path: &Path) -> io::Result<(u32, Vec<u8>)> {
    let mut file = File::open(path)?;
    let mut content = Vec::new();
    file.read_to_end(&mut content)?;
    Ok((file.metadata()?.mode() & 0o777, content))
}
