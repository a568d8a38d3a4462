//! Finds damage in the database, for which SQLite itself keeps no checksums.
//!
//! The table `checksum` has the sum of the CRC-32 of all other rows. It follows each change, mostly by triggers, and is
//! saved in the same transaction. A damaged row that is rewritten or deleted leaves the sum wrong, so no write hides
//! damage.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use rusqlite::functions::FunctionFlags;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ErrorCode, Result, ffi};

use super::{SCHEMA, VERSION, select_all};

/// Number of bytes that a verification reads between two calls of its `pace`.
const BYTES_PER_PACE: u64 = 256 << 10;

/// The changes that have no trigger, because each reading causes them. With a trigger, SQLite copies every page that a
/// statement changes. The modules `series` and `recent` follow these changes themselves.
const WITHOUT_TRIGGER: [(&str, &str); 3] = [("series", "update"), ("blocks", "insert"), ("blocks", "update")];

/// The change of the sum since it was last saved.
pub struct UnsavedSum(Arc<AtomicU32>);

pub(super) struct RowChecksum {
    crc: u32,
    bytes: u64,
}

impl UnsavedSum {
    /// Follows the changes that `sql` makes from now on.
    pub fn follow(sql: &Connection) -> Result<Self> {
        let change = Arc::new(AtomicU32::new(0));
        for (function, sign) in [("add_row", 1), ("subtract_row", 1_u32.wrapping_neg())] {
            let change = change.clone();
            sql.create_scalar_function(function, -1, FunctionFlags::SQLITE_UTF8, move |call| {
                let row = RowChecksum::of((0..call.len()).map(|index| call.get_raw(index)));
                change.fetch_add(row.crc.wrapping_mul(sign), Relaxed);
                Ok(true)
            })?;
        }
        // Otherwise `insert or replace` runs no trigger for the row that it replaces.
        sql.execute_batch("pragma recursive_triggers = on")?;
        for table in summed_tables(sql)? {
            let columns: Vec<String> =
                select_all(sql, "select name from pragma_table_info(?)", [&table], |row| row.get(0))?;
            let add = format!("select add_row(new.{});", columns.join(", new."));
            let subtract = format!("select subtract_row(old.{});", columns.join(", old."));
            let both = format!("{subtract} {add}");
            for (kind, body) in [("insert", add), ("update", both), ("delete", subtract)] {
                if !WITHOUT_TRIGGER.contains(&(&table, kind)) {
                    let trigger = format!("{table}_{kind} after {kind} on main.{table} begin {body} end");
                    sql.execute_batch(&format!("create temp trigger {trigger}"))?;
                }
            }
        }
        Ok(Self(change))
    }

    pub(super) fn add(&self, row: &RowChecksum) {
        self.0.fetch_add(row.crc, Relaxed);
    }

    pub(super) fn subtract(&self, row: &RowChecksum) {
        self.0.fetch_sub(row.crc, Relaxed);
    }

    pub fn save(&self, sql: &Connection) -> Result<()> {
        let change = self.0.swap(0, Relaxed);
        if change != 0 {
            sql.execute("update checksum set sum = (sum + ?) & 0xffffffff", [change])?;
        }
        Ok(())
    }
}

impl RowChecksum {
    pub fn of<'v>(values: impl Iterator<Item = ValueRef<'v>>) -> Self {
        let mut hasher = crc32fast::Hasher::new();
        let mut bytes = 0;
        let mut add = |kind: u64, content: &[u8]| {
            hasher.update(&((kind << 32) | content.len() as u64).to_le_bytes());
            hasher.update(content);
            bytes += content.len() as u64;
        };
        for value in values {
            match value {
                ValueRef::Null => add(0, &[]),
                ValueRef::Integer(number) => add(1, &number.to_le_bytes()),
                // SQLite stores -0.0 as the integer 0, and the addition removes the sign here too.
                ValueRef::Real(number) => add(2, &(number + 0.0).to_le_bytes()),
                ValueRef::Text(text) => add(3, text),
                ValueRef::Blob(blob) => add(4, blob),
            }
        }
        Self { crc: hasher.finalize(), bytes }
    }
}

/// Reads the whole database. `pace` gets the bytes of rows that were read, and ends the work early with `false`.
pub fn verify(sql: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> Result<()> {
    let intact = Connection::open_in_memory()?;
    intact.execute_batch(SCHEMA)?;
    let stored = definitions(sql)?;
    if !definitions(&intact)?.iter().all(|definition| stored.contains(definition)) {
        return Err(damage("its schema has changed"));
    }
    verify_rows(sql, VERSION, pace)
}

/// Like [`verify`], for a database of any `version`, whose schema it cannot check.
pub fn verify_rows(sql: &Connection, version: i64, pace: &mut dyn FnMut(u64) -> bool) -> Result<()> {
    let sum = sum_of_rows(sql, pace)?;
    let query = "select 1 from checksum, pragma_user_version where sum = ?1 and version = ?2 and user_version = ?2";
    if !sql.prepare(query)?.exists([i64::from(sum), version])? {
        return Err(damage("its checksum is wrong"));
    }

    // The sum covers neither the indexes nor the list of free pages.
    let finding: String = sql.query_row("pragma main.integrity_check(1)", [], |row| row.get(0))?;
    if finding == "ok" { Ok(()) } else { Err(damage(finding)) }
}

pub fn sum_of_rows(sql: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> Result<u32> {
    let mut sum = 0_u32;
    let mut bytes = 0;
    for table in summed_tables(sql)? {
        let mut statement = sql.prepare(&format!("select * from {table}"))?;
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let row = RowChecksum::of((0..columns).map(|index| row.get_ref_unwrap(index)));
            sum = sum.wrapping_add(row.crc);
            bytes += row.bytes;
            if bytes >= BYTES_PER_PACE && !pace(std::mem::take(&mut bytes)) {
                return Err(Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_INTERRUPT), None));
            }
        }
    }
    Ok(sum)
}

pub fn damage(reason: impl Display) -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(reason.to_string()))
}

/// SQLite also reports a sector that cannot be read as corruption.
pub fn is_damage(error: &Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Turns the error of a verification into damage, unless the machine explains it, as a lack of memory does.
pub fn blame_the_file(error: Error) -> Error {
    match error.sqlite_error_code() {
        None | Some(ErrorCode::Unknown | ErrorCode::TooBig) => damage(error),
        Some(_) => error,
    }
}

fn definitions(sql: &Connection) -> Result<Vec<String>> {
    select_all(sql, "select concat_ws(' ', type, name, tbl_name, sql) from sqlite_schema", [], |row| row.get(0))
}

/// Includes the tables of a later release.
fn summed_tables(sql: &Connection) -> Result<Vec<String>> {
    let query =
        "select name from sqlite_schema where type = 'table' and name != 'checksum' and name not glob 'sqlite_*'";
    select_all(sql, query, [], |row| row.get(0))
}
