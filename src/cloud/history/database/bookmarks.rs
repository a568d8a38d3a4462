//! Reads and writes the table `bookmarks`, which records the events of each lane that history has read.

use std::path::Path;

use rusqlite::types::Type;
use rusqlite::{Connection, Error, Result};

use super::select_one;
use tidegate_store::stored::follow::Bookmark;

/// A lane is named by its directory.
pub struct Bookmarks<'d> {
    sql: &'d Connection,
}

impl<'d> Bookmarks<'d> {
    pub fn new(sql: &'d Connection) -> Self {
        Self { sql }
    }

    pub fn load(&self, lane: &Path) -> Result<Bookmark> {
        let query = "select json from bookmarks where lane = ?";
        let json: Option<String> = select_one(self.sql, query, [name_of(lane)], |row| row.get(0))?;
        let Some(json) = json else { return Ok(Bookmark::default()) };
        serde_json::from_str(&json).map_err(|error| Error::FromSqlConversionFailure(0, Type::Text, error.into()))
    }

    pub fn save(&self, lane: &Path, bookmark: &Bookmark) -> Result<()> {
        let json = serde_json::to_string(bookmark).map_err(|error| Error::ToSqlConversionFailure(error.into()))?;
        self.sql.prepare_cached("insert or replace into bookmarks values (?, ?)")?.execute([name_of(lane), json])?;
        Ok(())
    }
}

fn name_of(lane: &Path) -> String {
    lane.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
