//! Looks up devices and series, with their last values.

use rusqlite::{Connection, Result, Row, params};

use super::arrivals::Arrivals;
use super::deaths::DeviceDeaths;
use super::retention::CROWDED_MS;
use super::{select_all, select_one};
use crate::batch::LastValue;
use tidegate_readings::series::{SeriesKey, SeriesTable};
use tidegate_readings::steps::TimeSpan;

/// Maximum number of gateways or devices that a notice names.
const NAMED_MAX: i64 = 10;

/// Read access to the tables `gateways`, `devices` and `series`.
pub struct Catalog<'d> {
    pub(super) sql: &'d Connection,
    pub(super) arrivals: Arrivals<'d>,
}

pub struct DeviceRow {
    pub id: i64,
    pub name: String,
    pub gateway: String,
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival. Set only if they were far apart.
    pub clock_offset_ms: Option<i64>,
    /// The last part of an event that gave no readings, in words, and when that event was stored.
    pub omission: Option<String>,
    pub omission_ms: Option<i64>,
}

/// As much of a device as it takes to filter and sort a list.
pub struct DeviceOutline<'r> {
    pub id: i64,
    pub name: &'r str,
    pub gateway: &'r str,
    /// The time of its newest reading, or when its last event was stored if that is earlier or there is no reading.
    /// Imported readings count only if it has no others.
    pub reading_ms: i64,
    /// The last value of the series that was asked for.
    pub last: Option<LastValue>,
    pub is_dead: bool,
    /// False if it was certainly never removed, which saves a query.
    pub may_be_removed: bool,
}

/// A series and its last value.
pub struct SeriesRow {
    pub id: i64,
    pub name: String,
    pub unit: Option<String>,
    /// The time of its earliest reading.
    pub first_ms: i64,
    pub last: LastValue,
}

/// As much of a series as it takes to read its pace.
#[derive(Clone, Copy)]
pub struct SeriesOutline {
    pub id: i64,
    /// The times of its earliest reading and of its last value.
    pub first_ms: i64,
    pub last_ms: i64,
}

/// The names that identify a series.
pub struct SeriesNames {
    gateway: String,
    device: String,
    series: String,
}

impl Catalog<'_> {
    /// Visits the devices of one gateway, or of all, in no order. Each comes with its last value of `series`.
    pub fn for_each_device(
        &self,
        gateway: Option<&str>,
        series: Option<&str>,
        mut visit: impl FnMut(&DeviceOutline<'_>) -> Result<()>,
    ) -> Result<()> {
        // With two separate conditions, SQLite can use the index if there is a gateway.
        let is_of_gateway = if gateway.is_some() { "gateway = ?1" } else { "?1 is null" };
        let newest_ms = "select max_ms from activity where device = devices.id order by min_ms desc limit 1";
        let query = format!(
            "select devices.id, devices.name, gateway, min(seen_ms, coalesce(({newest_ms}), seen_ms)),
                    at_ms, text, number, is_state, exists (select 1 from deaths where device = devices.id)
             from devices left join series on series.device = devices.id and series.name = ?2
             where {is_of_gateway}"
        );
        let mut statement = self.sql.prepare_cached(&query)?;
        let mut rows = statement.query(params![gateway, series])?;
        while let Some(row) = rows.next()? {
            let mut last = None;
            if series.is_some()
                && let Some(at_ms) = row.get::<_, Option<i64>>(4)?
            {
                last = Some(LastValue { at_ms, text: row.get(5)?, number: row.get(6)?, is_state: row.get(7)? });
            }
            let name = row.get_ref(1)?.as_str()?;
            let gateway = row.get_ref(2)?.as_str()?;
            let id = row.get(0)?;
            let has_deaths: bool = row.get(8)?;
            if has_deaths && let Some((series, last)) = series.zip(last.as_mut()) {
                self.deaths(id).apply_to(series, last)?;
            }
            let live_ms = self.arrivals.live_ms(id);
            let is_dead = has_deaths && self.deaths(id).is_dead(live_ms)?;
            visit(&DeviceOutline {
                id,
                name,
                gateway,
                reading_ms: row.get::<_, i64>(3)?.min(live_ms.unwrap_or(i64::MAX)),
                last,
                is_dead,
                may_be_removed: has_deaths,
            })?;
        }
        Ok(())
    }

    /// Finds a device. Without a gateway, it takes the device of this name that has sent last.
    pub fn device(&self, gateway: Option<&str>, name: &str) -> Result<Option<DeviceRow>> {
        let query = "select * from devices where name = ?1 and (?2 is null or gateway = ?2)
                     order by seen_ms desc limit 1";
        select_one(self.sql, query, params![name, gateway], DeviceRow::from_row)
    }

    /// Returns the IDs of a gateway's devices whose names match `pattern`.
    pub fn devices_matching(&self, gateway: &str, pattern: &str) -> Result<Vec<i64>> {
        let query = "select id from devices where gateway = ? and name glob ?";
        select_all(self.sql, query, [gateway, &to_glob(pattern)], |row| row.get(0))
    }

    /// Returns whether the patterns of `table` match a series.
    pub fn has_series_of(&self, table: &SeriesTable) -> Result<bool> {
        let query = "select exists (select 1 from devices cross join series on series.device = devices.id
                     where gateway glob ? and devices.name glob ? and series.name glob ?)";
        let globs = [&table.gateway, &table.device, &table.series].map(|pattern| to_glob(pattern));
        self.sql.query_row(query, globs, |row| row.get(0))
    }

    /// Returns some of the gateways for whose new devices or series there was recently no room.
    pub fn crowded_gateways(&self, now_ms: i64) -> Result<Vec<String>> {
        let query = "select name from gateways where abs(refused_ms - ?) < ? limit ?";
        select_all(self.sql, query, [now_ms, CROWDED_MS, NAMED_MAX], |row| row.get(0))
    }

    /// Returns some of the devices whose last event had a time far from its arrival, the most recent first.
    pub fn devices_with_wrong_clocks(&self, gateway: Option<&str>) -> Result<Vec<DeviceRow>> {
        let query = "select * from devices where clock_offset_ms is not null and (?1 is null or gateway = ?1)
                     order by seen_ms desc limit ?2";
        select_all(self.sql, query, params![gateway, NAMED_MAX], DeviceRow::from_row)
    }

    /// Returns the devices that follow the one with `id`.
    pub fn devices_after(&self, id: i64, limit: i64) -> Result<Vec<DeviceRow>> {
        select_all(self.sql, "select * from devices where id > ? order by id limit ?", [id, limit], DeviceRow::from_row)
    }

    pub(super) fn devices_without_series(&self) -> Result<Vec<DeviceRow>> {
        let query = "select * from devices where not exists (select 1 from series where device = devices.id)";
        select_all(self.sql, query, [], DeviceRow::from_row)
    }

    pub fn series_names(&self, device_id: i64) -> Result<Vec<String>> {
        select_all(self.sql, "select name from series where device = ?", [device_id], |row| row.get(0))
    }

    /// Returns the series of a device that have the newest values, with their names.
    pub fn newest_series(&self, device_id: i64, limit: i64) -> Result<Vec<(String, SeriesOutline)>> {
        let query = "select name, id, first_ms, at_ms from series where device = ? order by at_ms desc, name limit ?";
        select_all(self.sql, query, [device_id, limit], |row| {
            Ok((row.get(0)?, SeriesOutline { id: row.get(1)?, first_ms: row.get(2)?, last_ms: row.get(3)? }))
        })
    }

    /// Returns the IDs and names of the series that follow the one with `id`.
    pub(super) fn series_after(&self, id: i64, limit: i64) -> Result<Vec<(i64, SeriesNames)>> {
        let query = "select series.id, gateway, devices.name as device, series.name as series
                     from series join devices on devices.id = series.device
                     where series.id > ? order by series.id limit ?";
        select_all(self.sql, query, [id, limit], |row| Ok((row.get("id")?, SeriesNames::from_row(row)?)))
    }

    /// Returns the names of a device's series: first the numbers, then the states.
    pub fn sorted_series_names(&self, device_id: i64) -> Result<Vec<String>> {
        let query = "select name from series where device = ? order by is_state, name";
        select_all(self.sql, query, [device_id], |row| row.get(0))
    }

    /// Returns all series of a device, in the same order.
    pub fn series(&self, device_id: i64) -> Result<Vec<SeriesRow>> {
        let query = "select * from series where device = ? order by is_state, name";
        select_all(self.sql, query, [device_id], |row| self.read_series(row))
    }

    /// Returns all series of a device with the last values that it has sent, even if it has died since.
    pub fn series_as_sent(&self, device_id: i64) -> Result<Vec<SeriesRow>> {
        select_all(self.sql, "select * from series where device = ?", [device_id], SeriesRow::from_row)
    }

    pub fn series_named(&self, device_id: i64, name: &str) -> Result<Option<SeriesRow>> {
        let query = "select * from series where device = ? and name = ?";
        select_one(self.sql, query, params![device_id, name], |row| self.read_series(row))
    }

    /// Returns the times of a device's first and last value, or `None` if it has no series.
    pub fn value_times(&self, device_id: i64) -> Result<Option<TimeSpan>> {
        let query = "select min(first_ms), max(at_ms) from series where device = ? group by device";
        select_one(self.sql, query, [device_id], |row| Ok(TimeSpan { min_ms: row.get(0)?, max_ms: row.get(1)? }))
    }

    fn read_series(&self, row: &Row<'_>) -> Result<SeriesRow> {
        let mut series = SeriesRow::from_row(row)?;
        self.deaths(row.get("device")?).apply_to(&series.name, &mut series.last)?;
        Ok(series)
    }

    fn deaths(&self, device_id: i64) -> DeviceDeaths<'_> {
        DeviceDeaths { sql: self.sql, device_id }
    }
}

impl DeviceRow {
    pub fn key<'k>(&'k self, series: &'k str) -> SeriesKey<'k> {
        SeriesKey { gateway: &self.gateway, device: &self.name, series }
    }

    fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self {
            id: row.get("id")?,
            name: row.get("name")?,
            gateway: row.get("gateway")?,
            seen_ms: row.get("seen_ms")?,
            clock_offset_ms: row.get("clock_offset_ms")?,
            omission: row.get("omission")?,
            omission_ms: row.get("omission_ms")?,
        })
    }
}

impl SeriesRow {
    fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self {
            id: row.get("id")?,
            name: row.get("name")?,
            unit: row.get("unit")?,
            first_ms: row.get("first_ms")?,
            last: LastValue {
                at_ms: row.get("at_ms")?,
                text: row.get("text")?,
                number: row.get("number")?,
                is_state: row.get("is_state")?,
            },
        })
    }
}

impl SeriesNames {
    pub fn key(&self) -> SeriesKey<'_> {
        SeriesKey { gateway: &self.gateway, device: &self.device, series: &self.series }
    }

    pub(super) fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self { gateway: row.get("gateway")?, device: row.get("device")?, series: row.get("series")? })
    }
}

/// Escapes the characters other than `*` that are special to SQLite's `glob`.
fn to_glob(pattern: &str) -> String {
    pattern.replace('[', "[[]").replace('?', "[?]")
}
