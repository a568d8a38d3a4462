//! Keeps the `[[series]]` tables that the buckets reflect, and finds the buckets that other tables would change.
//!
//! Only the markers for "no value" affect buckets. Every other key applies when a chart is drawn.

use rusqlite::types::Type;
use rusqlite::{Connection, Error, Result};

use super::{Database, select_one};
use crate::level::Level;
use crate::windows;
use tidegate_readings::series::{Marker, SeriesTables};
use tidegate_readings::steps::Summary;

/// Every slot that a reading can have, at any level.
const ALL_SLOTS: std::ops::Range<i64> = i32::MIN as i64..i32::MAX as i64;

pub(super) fn load(sql: &Connection) -> Result<SeriesTables> {
    let json: Option<String> = select_one(sql, "select json from tables", [], |row| row.get(0))?;
    let Some(json) = json else { return Ok(SeriesTables::default()) };
    // Without its tables, history would not know which markers the buckets reflect.
    serde_json::from_str(&json).map_err(|error| Error::FromSqlConversionFailure(0, Type::Text, error.into()))
}

pub(super) fn save(sql: &Connection, tables: &SeriesTables) -> Result<()> {
    let json = serde_json::to_string(tables).map_err(|error| Error::ToSqlConversionFailure(error.into()))?;
    sql.execute("insert or replace into tables values (1, ?)", [json])?;
    Ok(())
}

/// Marks the buckets of a series that can differ between two lists of markers as approximate, and queues their repair.
pub(super) fn change_markers(
    database: &Database,
    series_id: i64,
    gateway: &str,
    old: &[Marker],
    new: &[Marker],
) -> Result<()> {
    let is_any_removed = old.iter().any(|marker| !new.contains(marker));
    let added: Vec<&Marker> = new.iter().filter(|marker| !old.contains(marker)).collect();
    let is_affected = |bucket: &Summary| {
        (is_any_removed && has_other_than_numbers(bucket)) || added.iter().any(|marker| may_have(bucket, marker))
    };
    for level in Level::ALL {
        let blocks = database.blocks(series_id, level);
        let mut affected = blocks.read(ALL_SLOTS)?;
        affected.retain(|(_, bucket)| is_affected(bucket));
        for (_, bucket) in &mut affected {
            bucket.is_approximate = true;
        }
        windows::outdate_markers(affected.iter_mut().map(|(_, bucket)| bucket));
        database.shares().count(gateway, level, blocks.replace(&affected)?)?;
        if level == Level::HOURS
            && let Some(((first_slot, _), (last_slot, _))) = affected.first().zip(affected.last())
        {
            database.repairs().add(series_id, *first_slot..last_slot + 1)?;
        }
    }
    Ok(())
}

fn has_other_than_numbers(bucket: &Summary) -> bool {
    bucket.numbers.is_none_or(|numbers| numbers.count < bucket.samples)
}

fn may_have(bucket: &Summary, marker: &Marker) -> bool {
    let may_have_number = |number| bucket.numbers.is_some_and(|numbers| (numbers.min..=numbers.max).contains(&number));
    match marker {
        Marker::Number(number) => may_have_number(*number),
        // A text can also spell a number or a boolean.
        Marker::Text(text) => match text.as_str() {
            "true" => may_have_number(1.0),
            "false" => may_have_number(0.0),
            _ => !bucket.changes.is_empty() || text.parse().is_ok_and(may_have_number),
        },
    }
}
