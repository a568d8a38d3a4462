//! Opens the database's file, and tells a new one from one that was lost, is damaged, or has another version.

use std::fs;
use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rusqlite::{Connection, OpenFlags};

use super::VERSION;
use super::checksum::{self, blame_the_file, damage};
use crate::HistoryError;
use tidegate_cloud_migrations::history as migration;
use tidegate_common::sys::{files, quarantine};

pub const FILE: &str = "history.db";
/// The suffix of SQLite's write-ahead log, which lies beside the database.
pub const LOG_SUFFIX: &str = "-wal";
/// An empty file, which says that there must be a database.
const MARKER_FILE: &str = "history.db.expected";
/// The place of the "write version" in SQLite's header, and its highest value. A higher one makes the file read-only.
const WRITE_VERSION_OFFSET: usize = 18;
const WRITE_VERSION_MAX: u8 = 2;

/// Opens and locks the database in `dir`, or creates one without tables. Verifies it if it has up to `verified_bytes_max`,
/// and converts that of an earlier release.
pub fn connect(dir: &Path, verified_bytes_max: u64) -> Result<Connection, HistoryError> {
    let path = dir.join(FILE);
    if is_expected(dir) && !path.try_exists()? {
        // The empty file is quarantined, and then stands for the loss.
        fs::write(&path, "")?;
    }
    let bytes = path.metadata().ok().map(|file| file.len());
    // SQLite would take a truncated file for a new database, and delete its log.
    if bytes == Some(0) && (is_expected(dir) || dir.join(format!("{FILE}{LOG_SUFFIX}")).exists()) {
        move_away(dir, "it is missing or empty")?;
    }
    check_header(&path)?;
    let sql = Connection::open(&path)?;
    // An exclusive lock needs no shared memory, which a network file system lacks.
    sql.execute_batch("pragma locking_mode = exclusive")?;

    let version = schema_version(&sql)?;
    if version == 0 && !has_tables(&sql)? {
        return if is_expected(dir) { Err(damage("it has no tables").into()) } else { Ok(sql) };
    }
    if version != VERSION {
        let second_copy = sql.query_row("select version from checksum", [], |row| row.get::<_, i64>(0));
        if second_copy.is_ok_and(|copy| copy != version && migration::SCHEMAS.contains(&copy)) {
            return Err(damage("its header has a wrong version").into());
        }
        if !migration::SCHEMAS.contains(&version) {
            return Err(HistoryError::Version { path, version });
        }
        migrate(&sql, version)?;
        return Ok(sql);
    }
    if bytes <= Some(verified_bytes_max) {
        checksum::verify(&sql, &mut |_| true).map_err(blame_the_file)?;
    }
    Ok(sql)
}

/// Opens a database that nobody changes. Its log and its lock are ignored.
pub fn open_unchanging(path: &Path) -> rusqlite::Result<Connection> {
    let escaped = percent_encode(path.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC);
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    Connection::open_with_flags(format!("file:{escaped}?immutable=1"), flags)
}

/// Runs [`checksum::verify`] on a database that nobody changes.
pub fn verify_unchanging(path: &Path, pace: &mut dyn FnMut(u64) -> bool) -> rusqlite::Result<()> {
    check_header(path)?;
    checksum::verify(&open_unchanging(path)?, pace).map_err(blame_the_file)
}

/// Like [`verify_unchanging`], for a copy that an earlier release may have made. Returns whether it has today's schema.
pub fn verify_copy(path: &Path) -> rusqlite::Result<bool> {
    let sql = open_unchanging(path)?;
    let version = schema_version(&sql)?;
    if version == VERSION || !migration::SCHEMAS.contains(&version) {
        return verify_unchanging(path, &mut |_| true).map(|()| true);
    }
    check_header(path)?;
    checksum::verify_rows(&sql, version, &mut |_| true).map_err(blame_the_file)?;
    Ok(false)
}

pub fn has_tables(sql: &Connection) -> rusqlite::Result<bool> {
    sql.query_row("select count(*) > 0 from sqlite_schema", [], |row| row.get(0))
}

pub fn is_expected(dir: &Path) -> bool {
    dir.join(MARKER_FILE).exists()
}

/// Makes a missing database count as lost from now on. Its tables must be on the disk.
pub fn mark_as_expected(dir: &Path) -> std::io::Result<()> {
    fs::write(dir.join(MARKER_FILE), "")
}

/// Quarantines a damaged database, which must be closed. It may be the only record of events that are no longer stored.
pub fn move_away(dir: &Path, reason: &str) -> Result<(), HistoryError> {
    quarantine::try_keep(&dir.join(FILE), &[LOG_SUFFIX], reason)?;
    // A database that was deleted while it was open has left nothing to quarantine. The next `connect` sees that.
    if !crate::safekeeping::quarantined(dir, FILE).is_empty() {
        files::remove_if_exists(&dir.join(MARKER_FILE))?;
    }
    Ok(())
}

fn schema_version(sql: &Connection) -> rusqlite::Result<i64> {
    sql.query_row("pragma user_version", [], |row| row.get(0))
}

/// Verifies the old rows first, because the new checksum would hide their damage.
fn migrate(sql: &Connection, version: i64) -> rusqlite::Result<()> {
    checksum::verify_rows(sql, version, &mut |_| true).map_err(blame_the_file)?;
    let transaction = sql.unchecked_transaction()?;
    migration::convert(sql)?;
    sql.execute("update checksum set sum = ?", [checksum::sum_of_rows(sql, &mut |_| true)?])?;
    transaction.commit()?;
    sql.execute_batch("pragma wal_checkpoint(truncate)")?;
    tracing::info!("history is converted");
    Ok(())
}

/// Leaves a file that cannot be read to SQLite.
fn check_header(path: &Path) -> rusqlite::Result<()> {
    let header = files::read_prefix(path, WRITE_VERSION_OFFSET as u64 + 1).unwrap_or_default();
    if header.get(WRITE_VERSION_OFFSET).is_some_and(|version| *version > WRITE_VERSION_MAX) {
        return Err(damage("its header is invalid"));
    }
    Ok(())
}
