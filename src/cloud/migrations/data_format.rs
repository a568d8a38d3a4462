//! Refuses a server's data that no migration reads, before anything has changed it. Every function blocks on disk I/O.
//!
//! From 0.4.0 on, the data directory has a file that names its data format. A release that raises the data format writes
//! that file first. Data without the file is judged by the versions of history and of the alerts.
//!
//! Architecture invariant: a file that is damaged or cannot be read is no reason to refuse, because damage must never
//! prevent a start.

use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rusqlite::{Connection, OpenFlags};
use serde::{Deserialize, Serialize};
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::{FormatError, ReadError, StateFormat};

use crate::history;

/// The data format that this release writes.
pub const CURRENT: u32 = 2;

pub const FILE: &str = "data-format";
/// Every later release keeps this format, so that an earlier one can name it.
const FORMAT: StateFormat = StateFormat::new(FILE, 1, 1024);
const ALERTS_FORMAT: StateFormat = StateFormat::new("alerts", 2, 1 << 30);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    data_format: u32,
    /// The release that has last run with the data.
    release: String,
}

#[derive(Debug, thiserror::Error)]
pub enum DataFormatError {
    #[error(
        "{} was written by {writer}, and Tidegate {} cannot read it; install that release again, or restore a backup \
         from before the upgrade. Nothing was changed",
        path.display(), env!("CARGO_PKG_VERSION")
    )]
    Later { path: PathBuf, writer: String },
    #[error(
        "{} was written by a build that is older than any release, and cannot be converted; run that build, or start \
         with an empty cloud.data_dir. Nothing was changed",
        path.display()
    )]
    Unreleased { path: PathBuf },
}

pub fn ensure_readable(data_dir: &Path, history_dir: Option<&Path>) -> Result<(), DataFormatError> {
    if let Ok(Some(Marker { data_format, release })) = FORMAT.read(&data_dir.join(FILE))
        && data_format > CURRENT
    {
        return Err(DataFormatError::Later { path: data_dir.to_owned(), writer: format!("Tidegate {release}") });
    }
    let Some(dir) = history_dir else { return Ok(()) };
    let path = dir.join("history.db");
    if let Some(schema) = history_schema(&path).filter(|schema| !history::SCHEMAS.contains(schema)) {
        return Err(DataFormatError::of_file(path, schema, *history::SCHEMAS.end()));
    }
    let path = dir.join("alerts.json");
    match ALERTS_FORMAT.read::<serde::de::IgnoredAny>(&path) {
        Err(ReadError::Format(FormatError::OtherVersion { found, supported })) => {
            Err(DataFormatError::of_file(path, found.into(), supported.into()))
        }
        _ => Ok(()),
    }
}

/// Records that this release runs with the data. A failure is only logged, because a full disk must not stop a server.
pub fn mark(data_dir: &Path) {
    let path = data_dir.join(FILE);
    let marker = Marker { data_format: CURRENT, release: env!("CARGO_PKG_VERSION").to_owned() };
    if matches!(FORMAT.read::<Marker>(&path), Ok(Some(found)) if found == marker) {
        return;
    }
    if let Err(error) = files::replace(&path, &FORMAT.encode_json(&marker)) {
        tracing::warn!(file = %path.display(), %error, "cannot record the data format; the next start tries again");
    }
}

impl DataFormatError {
    fn of_file(path: PathBuf, version: i64, current_version: i64) -> Self {
        if version > current_version {
            Self::Later { path, writer: "a later release".to_owned() }
        } else {
            Self::Unreleased { path }
        }
    }
}

/// Returns the schema's version only if its second copy agrees, where the schema has one.
fn history_schema(path: &Path) -> Option<i64> {
    // An immutable database gets neither a lock nor a log, and its log is not replayed.
    let uri = format!("file:{}?immutable=1", percent_encode(path.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC));
    let sql = Connection::open_with_flags(uri, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI).ok()?;
    let version: i64 = sql.query_row("pragma user_version", [], |row| row.get(0)).ok()?;
    if version == 0 {
        return None;
    }
    if !sql.table_exists(None::<&str>, "checksum").ok()? {
        return Some(version);
    }
    let second_copy: i64 = sql.query_row("select version from checksum", [], |row| row.get(0)).ok()?;
    (second_copy == version).then_some(version)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;

    use tidegate_common::formats::{Sample, Unknown};

    use super::*;

    fn check_history(user_version: i64, second_copy: Option<i64>) -> Result<(), DataFormatError> {
        let dir = tempfile::tempdir().unwrap();
        let sql = Connection::open(dir.path().join("history.db")).unwrap();
        sql.execute_batch(&format!("create table series (id); pragma user_version = {user_version}")).unwrap();
        if let Some(version) = second_copy {
            sql.execute_batch(&format!("create table checksum as select {version} as version")).unwrap();
        }
        ensure_readable(dir.path(), Some(dir.path()))
    }

    #[test]
    fn marker_keeps_its_format() {
        Sample::named("data-format.json").check_state_file::<Marker>(FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn history_is_refused_only_for_a_certain_version() {
        assert_matches!(check_history(6, Some(6)), Err(DataFormatError::Unreleased { .. }));
        assert_matches!(check_history(3, None), Err(DataFormatError::Unreleased { .. }));
        assert_matches!(check_history(9, Some(9)), Err(DataFormatError::Later { .. }));
        for (user_version, second_copy) in [(7, 7), (8, 8), (9, 8), (6, 7), (0, 8)] {
            assert_matches!(check_history(user_version, Some(second_copy)), Ok(()));
        }
    }

    #[test]
    fn damaged_marker_prevents_no_start_and_is_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let later = FORMAT.encode_json(&Marker { data_format: CURRENT + 1, release: "9.0.0".to_owned() });
        fs::write(&path, &later).unwrap();
        assert_matches!(ensure_readable(dir.path(), None), Err(DataFormatError::Later { .. }));

        fs::write(&path, &later[..later.len() - 2]).unwrap();
        ensure_readable(dir.path(), None).unwrap();
        mark(dir.path());
        assert_eq!(FORMAT.read::<Marker>(&path).unwrap().unwrap().data_format, CURRENT);
    }
}
