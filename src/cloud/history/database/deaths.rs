//! Reads and writes the table `deaths`, which says when each device was declared dead or removed.
//!
//! A row whose prefix ends with a period stands for an object that was set to null.

use std::collections::BTreeSet;
use std::ops::Range;

use rusqlite::{Connection, Result, Row, params};

use super::select_all;
use crate::batch::LastValue;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_readings::series::{Death, UNIT_SERIES};
use tidegate_readings::steps::Deaths;

/// The bytes that a death takes in the database, besides its prefix.
const DEATH_BYTES: i64 = 32;
/// Maximum number of deaths that one series of a chart reads. That is one every 26 minutes for five years.
const DRAWN_MAX: i64 = 100_000;
/// Number of the newest deaths that decide a device's state.
const RECENT_MAX: i64 = 1000;
/// Readings within this time after a removal do not undo it. The gateway must first get its new list, and the device
/// may leave a will.
const REMOVAL_DELAY_MS: i64 = 60_000;

/// The same as [`Death::ends`], for the series `?2`.
const ENDS_SERIES: &str = "prefix = substr(?2, 1, length(prefix)) and notice is not ?2";
/// When the last event of the device `?1` was stored. A later death has its time from a wrong clock.
const SEEN_MS: &str = "(select seen_ms from devices where id = ?1)";

/// The series of the device `?1` that were last null at `?2` or later, and have had fields since their previous end.
///
/// A field with the null's own time shows that the object still exists. In ASCII, `/` follows the period.
const NULL_OBJECTS: &str = "
    select object.name, object.at_ms from series object
    cross join series field on field.device = ?1 and field.name > object.name || '.' and field.name < object.name || '/'
    where object.device = ?1 and object.text = 'null' and object.at_ms >= ?2
    group by object.name
    having min(field.first_ms) < object.at_ms and sum(field.at_ms = object.at_ms) = 0 and max(field.at_ms) > coalesce(
        (select max(at_ms) from deaths where device = ?1 and at_ms <= object.at_ms and prefix = object.name || '.'),
        0)";

/// The deaths of one device.
pub struct DeviceDeaths<'d> {
    pub(super) sql: &'d Connection,
    pub(super) device_id: i64,
}

impl DeviceDeaths<'_> {
    /// Returns whether the device was removed after its newest reading, whose time is `reading_ms`.
    pub fn is_removed(&self, reading_ms: i64, now_ms: i64) -> Result<bool> {
        let query = "select 1 from deaths where device = ? and at_ms between ? and ? and notice = ?";
        let from_ms = reading_ms.saturating_sub(REMOVAL_DELAY_MS);
        self.sql.prepare_cached(query)?.exists(params![self.device_id, from_ms, now_ms + SKEW_MS_MAX, Death::REMOVAL])
    }

    /// Returns the deaths in `range_ms` that end `series`. If there are too many, it also returns the time before which
    /// some are left out.
    pub fn read(&self, series: &str, range_ms: &Range<i64>) -> Result<(Deaths, Option<i64>)> {
        let query = format!(
            "select at_ms from deaths where device = ?1 and at_ms >= ?3 and at_ms < ?4 and {ENDS_SERIES}
             order by at_ms desc limit {DRAWN_MAX}"
        );
        let values = params![self.device_id, series, range_ms.start, range_ms.end];
        let times_ms: Vec<i64> = select_all(self.sql, &query, values, |row| row.get(0))?;
        let known_from_ms = times_ms.get(DRAWN_MAX as usize - 1).copied();
        Ok((Deaths::new(times_ms), known_from_ms))
    }

    /// Returns whether the device has had no reading since its last death. A Sparkplug node also counts as dead while
    /// one of the devices of its present session is. Readings after `live_ms` were imported, and do not count.
    pub fn is_dead(&self, live_ms: Option<i64>) -> Result<bool> {
        let recent = format!(
            "select at_ms, prefix, notice from deaths where device = ?1 and at_ms <= {SEEN_MS} + {SKEW_MS_MAX}
             and prefix not like '%.' order by at_ms desc limit {RECENT_MAX}"
        );
        let revival = "select 1 from series
                       where device = ?1 and name between ?2 and ?2 || char(0x10ffff) and at_ms > ?3 and name != ?4";
        let mut statement = self.sql.prepare_cached(&recent)?;
        let mut checked = BTreeSet::new();
        for death in statement.query_map([self.device_id], read_death)? {
            let Death { at_ms, prefix, .. } = death?;
            if checked.contains(&prefix) {
                continue;
            }
            let is_revived = live_ms.is_none_or(|live_ms| live_ms > at_ms)
                && self.sql.prepare_cached(revival)?.exists(params![self.device_id, prefix, at_ms, UNIT_SERIES])?;
            if !is_revived || prefix.is_empty() {
                return Ok(!is_revived);
            }
            checked.insert(prefix);
        }
        Ok(false)
    }

    /// Turns the `last` value of `series` into "no value" if a death has ended it.
    pub(super) fn apply_to(&self, series: &str, last: &mut LastValue) -> Result<()> {
        let query = format!(
            "select 1 from deaths where device = ?1 and at_ms between ?3 and {SEEN_MS} + {SKEW_MS_MAX} and {ENDS_SERIES}"
        );
        if self.sql.prepare_cached(&query)?.exists(params![self.device_id, series, last.at_ms])? {
            *last = LastValue { at_ms: last.at_ms, text: "null".to_owned(), number: None, is_state: false };
        }
        Ok(())
    }

    /// Returns the bytes by which the database has grown.
    pub(super) fn add(&self, death: &Death) -> Result<i64> {
        let mut insert = self.sql.prepare_cached("insert or ignore into deaths values (?, ?, ?, ?)")?;
        let added = insert.execute(params![self.device_id, death.at_ms, death.prefix, death.notice])?;
        Ok(added as i64 * (DEATH_BYTES + death.prefix.len() as i64))
    }

    /// Like [`Self::add`], for a removal.
    pub(super) fn add_removal(&self, at_ms: i64) -> Result<i64> {
        self.add(&Death { at_ms, prefix: String::new(), notice: Some(Death::REMOVAL.to_owned()) })
    }

    /// Like [`Self::add`], for the objects that were set to null at `from_ms` or later.
    ///
    /// An event cannot tell whether its null replaces an object. The stored series can, in any order of events.
    pub(super) fn add_null_objects(&self, from_ms: i64) -> Result<i64> {
        let values = params![self.device_id, from_ms];
        let objects: Vec<(String, i64)> =
            select_all(self.sql, NULL_OBJECTS, values, |row| Ok((row.get(0)?, row.get(1)?)))?;
        objects.iter().map(|(name, at_ms)| self.add(&Death::of_object(name, *at_ms))).sum()
    }

    /// Deletes the deaths in `range_ms`. Returns the bytes that this has freed.
    pub(super) fn delete(&self, range_ms: &Range<i64>) -> Result<i64> {
        let rows = "from deaths where device = ? and at_ms >= ? and at_ms < ?";
        let values = [self.device_id, range_ms.start, range_ms.end];
        let size = format!("select coalesce(sum({DEATH_BYTES} + length(cast(prefix as blob))), 0) {rows}");
        let bytes: i64 = self.sql.prepare_cached(&size)?.query_row(values, |row| row.get(0))?;
        if bytes > 0 {
            self.sql.execute(&format!("delete {rows}"), values)?;
        }
        Ok(bytes)
    }

    /// Deletes the deaths outside `kept_ms`. Returns the bytes that this has freed.
    pub(super) fn keep_only(&self, kept_ms: &Range<i64>) -> Result<i64> {
        Ok(self.delete(&(i64::MIN..kept_ms.start))? + self.delete(&(kept_ms.end..i64::MAX))?)
    }
}

fn read_death(row: &Row<'_>) -> Result<Death> {
    Ok(Death { at_ms: row.get(0)?, prefix: row.get(1)?, notice: row.get(2)? })
}
