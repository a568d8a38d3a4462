//! Reads and writes the table `gateways`, which says how much of history each gateway uses.
//!
//! Architecture invariant: whatever adds or deletes blocks or spans of activity counts their bytes here.

use rusqlite::{Connection, Result, Row, params};

use super::{select_all, select_one};
use crate::level::Level;

/// The bytes that an entry usually takes, with its indexes.
pub const ENTRY_BYTES: i64 = 200;

pub struct Shares<'d> {
    pub(super) sql: &'d Connection,
}

/// A gateway's row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayShare {
    /// Its devices and series, as the quota counts them.
    pub entries: i64,
    /// How often the size limit has halved the time for which this gateway's values are kept.
    pub halvings: i64,
    /// When a new entry of this gateway was last refused, in Unix milliseconds.
    pub refused_ms: Option<i64>,
    /// The time from which it has values, unless they have expired.
    pub first_ms: Option<i64>,
    /// The bytes of its recent blocks, by the ID of their level. The hours include the activity of its devices.
    pub level_bytes: [i64; 3],
    /// The same for its part of the files.
    pub closed_bytes: [i64; 3],
}

impl Shares<'_> {
    pub fn get(&self, gateway: &str) -> Result<Option<GatewayShare>> {
        select_one(self.sql, "select * from gateways where name = ?", [gateway], GatewayShare::from_row)
    }

    /// Returns each gateway's name and share, sorted by name.
    pub fn all(&self) -> Result<Vec<(String, GatewayShare)>> {
        let read = |row: &Row<'_>| Ok((row.get(0)?, GatewayShare::from_row(row)?));
        select_all(self.sql, "select * from gateways order by name", [], read)
    }

    pub(super) fn save(&self, gateway: &str, share: &GatewayShare) -> Result<()> {
        let GatewayShare { entries, halvings, refused_ms, first_ms, level_bytes, closed_bytes } = share;
        let [minutes, quarter_hours, hours] = level_bytes;
        let [closed_minutes, closed_quarter_hours, closed_hours] = closed_bytes;
        let mut insert =
            self.sql.prepare_cached("insert or replace into gateways values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)")?;
        insert.execute(params![
            gateway,
            entries,
            halvings,
            refused_ms,
            first_ms,
            minutes,
            quarter_hours,
            hours,
            closed_minutes,
            closed_quarter_hours,
            closed_hours
        ])?;
        Ok(())
    }

    /// Counts `bytes` for a gateway. They are negative if they were freed.
    pub(super) fn count(&self, gateway: &str, level: Level, bytes: i64) -> Result<()> {
        if bytes != 0
            && let Some(mut share) = self.get(gateway)?
        {
            share.count(level, bytes);
            self.save(gateway, &share)?;
        }
        Ok(())
    }

    /// Like [`Self::count`], for bytes in a file.
    pub(super) fn count_closed(&self, gateway: &str, level: Level, bytes: i64) -> Result<()> {
        let Some(mut share) = self.get(gateway)? else { return Ok(()) };
        share.closed_bytes[usize::from(level.id)] += bytes;
        self.save(gateway, &share)
    }

    /// Returns the size of the files of `level`, divided by what their blocks would take in the database.
    pub fn closing_ratio(&self, level: Level) -> Result<Option<f64>> {
        let query = "select total(bytes) / sum(row_bytes) from files where level = ?";
        self.sql.query_row(query, [level.id], |row| row.get(0))
    }
}

impl GatewayShare {
    pub fn count(&mut self, level: Level, bytes: i64) {
        self.level_bytes[usize::from(level.id)] += bytes;
    }

    pub fn value_bytes(&self) -> i64 {
        self.level_bytes.iter().chain(&self.closed_bytes).sum()
    }

    pub fn bytes(&self) -> i64 {
        self.value_bytes() + self.entries * ENTRY_BYTES
    }

    fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self {
            entries: row.get(1)?,
            halvings: row.get(2)?,
            refused_ms: row.get(3)?,
            first_ms: row.get(4)?,
            level_bytes: [row.get(5)?, row.get(6)?, row.get(7)?],
            closed_bytes: [row.get(8)?, row.get(9)?, row.get(10)?],
        })
    }
}
