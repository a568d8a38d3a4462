//! Finds the files of each section of a backup, in a state in which they fit together. Every function blocks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::snapshot::FileVersion;
use tidegate_common::sys::files;
use tidegate_config::CONFIG_DIR;
use tidegate_store::sinks::state;
use tidegate_store::stored::{FileError, StoredFile, listing};

/// The name of the configuration file in a backup.
pub const CONFIG_FILE: &str = "cloud.toml";

/// Files beside `cloud.toml` that no key names. The installed service cannot read the second.
const UNNAMED_FILES: [&str; 2] = ["cloud.env", "admin.token"];

/// A larger file that `cloud.toml` names is left out.
const CONFIG_BYTES_MAX: u64 = 16 << 20;

const EVENTS_MODE: u32 = 0o640;

pub struct CapturedFile {
    /// The path within the section's directory.
    pub name: String,
    pub path: PathBuf,
    pub version: FileVersion,
    /// The content of a file that may change. Any other file can only vanish.
    pub content: Option<Vec<u8>>,
}

pub struct CapturedConfig {
    pub files: Vec<CapturedFile>,
    pub left_out: Vec<String>,
}

/// Returns `cloud.toml`, the files below its directory that it names, and the others in their subdirectories. Those
/// are the keys of the CA, for example.
pub fn config(file: &Path) -> Result<CapturedConfig, FileError> {
    let file = std::path::absolute(file).map_err(FileError::at(file))?;
    let dir = file.parent().unwrap_or(Path::new("/"));
    let main = read(CONFIG_FILE, &file, u64::MAX)?;
    let text = String::from_utf8_lossy(main.content.as_deref().unwrap_or_default());
    let table: toml::Table = text.parse().map_err(std::io::Error::other).map_err(FileError::at(&file))?;
    let mut named = BTreeSet::new();
    collect_files(&table.into(), dir, &mut named);

    let mut others = BTreeSet::from(UNNAMED_FILES.map(|name| dir.join(name)));
    let subdirs: BTreeSet<&Path> = named.iter().filter_map(|path| path.parent()).collect();
    for subdir in subdirs.into_iter().filter(|subdir| *subdir != dir && subdir.starts_with(dir)) {
        others.extend(listing::names(subdir).unwrap_or_default().into_iter().map(|name| subdir.join(name)));
    }
    let mut captured = CapturedConfig { files: vec![main], left_out: Vec::new() };
    for path in named.union(&others) {
        let is_small = fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() <= CONFIG_BYTES_MAX);
        let name = path.strip_prefix(dir).ok().and_then(Path::to_str).filter(|name| is_small && !name.contains(".."));
        match name.map(|name| read(name, path, u64::MAX)) {
            Some(Ok(file)) => captured.files.push(file),
            Some(Err(error)) if error.source.kind() != std::io::ErrorKind::PermissionDenied => return Err(error),
            _ if named.contains(path) => captured.left_out.push(path.display().to_string()),
            _ => {}
        }
    }
    Ok(captured)
}

/// Returns the files in `dir` whose names start with one of `prefixes`.
pub fn small_files(dir: &Path, prefixes: &[&str]) -> Result<Vec<CapturedFile>, FileError> {
    let mut names = listing::names(dir)?;
    names.retain(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".new"));
    names.iter().map(|name| read(name, &dir.join(name), u64::MAX)).collect()
}

/// Returns the files of a lane, or `None` if it has no state yet. They have at least the events that the state counts.
pub fn lane(dir: &Path) -> Result<Option<Vec<CapturedFile>>, FileError> {
    let Some(saved) = read_if_exists(state::FILE, dir, u64::MAX)? else { return Ok(None) };
    let header = state::peek(saved.content.as_deref().unwrap_or_default()).unwrap_or_default();
    let mut captured = vec![saved];
    if let Some(log) = &header.log {
        captured.push(read(&log.name, &dir.join(&log.name), log.length)?);
    }
    captured.extend(read_if_exists(state::BASE_FILE, dir, u64::MAX)?);
    // A log that is closed meanwhile is in one of the two listings, and conversion moves events only to the second.
    if let Some(log) = listing::open_log(dir, &header) {
        captured.extend(read_if_exists(&relative_name(&log), dir, log.bytes)?);
    }
    captured.extend(listing::closed_logs(dir)?.iter().map(of_events));
    captured.extend(listing::all_parquet_files(dir)?.iter().map(of_events));
    Ok(Some(captured))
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

fn relative_name(file: &StoredFile) -> String {
    let path = file.path();
    path.strip_prefix(&file.dir).unwrap_or(&path).display().to_string()
}

fn of_events(file: &StoredFile) -> CapturedFile {
    let version = FileVersion { bytes: file.bytes, mode: EVENTS_MODE, modified_ms: Some(file.written_ms), hash: None };
    CapturedFile { name: relative_name(file), path: file.path(), version, content: None }
}

fn read_if_exists(name: &str, dir: &Path, bytes_max: u64) -> Result<Option<CapturedFile>, FileError> {
    match read(name, &dir.join(name), bytes_max) {
        Err(error) if files::is_missing(&error.source) => Ok(None),
        file => file.map(Some),
    }
}

fn read(name: &str, path: &Path, bytes_max: u64) -> Result<CapturedFile, FileError> {
    let file = File::open(path).map_err(FileError::at(path))?;
    let mode = file.metadata().map_err(FileError::at(path))?.mode() & 0o777;
    let mut content = Vec::new();
    file.take(bytes_max).read_to_end(&mut content).map_err(FileError::at(path))?;
    let hash = Some(blake3::hash(&content).to_string());
    let version = FileVersion { bytes: content.len() as u64, mode, modified_ms: None, hash };
    Ok(CapturedFile { name: name.to_owned(), path: path.to_owned(), version, content: Some(content) })
}
