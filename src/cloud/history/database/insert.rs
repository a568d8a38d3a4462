//! Adds a batch of readings to the database. A new device or series is left out if the quota has no room for it.
//!
//! The quota counts devices and series as *entries*. A gateway's *share* is its row in the table `gateways`. It has its
//! entries and bytes, and the *halvings*: how often the size limit has halved the time for which values are kept.

use std::borrow::Cow;

use rusqlite::{Result, ToSql, params};

use super::quota::entries_for;
use super::repairs::QueuedSeries;
use super::shares::GatewayShare;
use super::{Database, select_one};
use crate::batch::{Batch, DeviceBatch, GatewayBatch, LastValue, SeriesBatch};
use crate::level::{self, Level};
use crate::windows::Readings;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::text::shorten;
use tidegate_readings::steps::Summary;

/// The text of an omission is cut here. Only a name with many escapes makes it longer.
const OMISSION_BYTES_MAX: usize = 320;

/// The statements that change one row. `find` takes the first two values, and the others take all.
///
/// They have no `returning`, for which SQLite builds a temporary table each time.
struct Upsert {
    find: &'static str,
    update: &'static str,
    insert: &'static str,
}

/// The values are: 1 name, 2 gateway, 3 seen_ms, 4 clock_offset_ms, 5 the start of the future, 6 omission.
const DEVICE: Upsert = Upsert {
    find: "select id from devices where name = ?1 and gateway = ?2",
    update: "update devices set
               seen_ms = iif(seen_ms > ?5, ?3, max(seen_ms, ?3)),
               clock_offset_ms = iif(?3 >= seen_ms or seen_ms > ?5, ?4, clock_offset_ms),
               omission = coalesce(?6, omission),
               omission_ms = iif(?6 is null, omission_ms, ?3)
             where name = ?1 and gateway = ?2",
    insert: "insert into devices values (null, ?1, ?2, ?3, ?4, ?6, ?3)",
};

/// The values are: 1 device, 2 name, 3 unit, 4 first_ms, 5 at_ms, 6 text, 7 number, 8 unit_ms, 9 the start of the
/// future, 10 is_state.
///
/// A backlog must not replace newer data, so the unit and the last value change only if they are at least as new. But
/// a time in the future came from a wrong clock, and blocks nothing.
const SERIES: Upsert = Upsert {
    find: "select id from series where device = ?1 and name = ?2",
    update: "update series set
               unit = iif(?8 >= iif(unit_ms <= ?9, unit_ms, ?8), nullif(?3, ''), unit),
               unit_ms = iif(?8 >= iif(unit_ms <= ?9, unit_ms, ?8), ?8, unit_ms),
               first_ms = min(first_ms, ?4),
               at_ms = iif(?5 >= at_ms or at_ms > ?9, ?5, at_ms),
               text = iif(?5 >= at_ms or at_ms > ?9, ?6, text),
               number = iif(?5 >= at_ms or at_ms > ?9, ?7, number),
               is_state = iif(?5 >= at_ms or at_ms > ?9, ?10, is_state)
             where device = ?1 and name = ?2",
    insert: "insert into series values (null, ?1, ?2, nullif(?3, ''), ?4, ?5, ?6, ?7, ?8, ?10, null)",
};

/// The gateway whose readings are being added.
struct Gateway<'n> {
    name: &'n str,
    share: GatewayShare,
}

/// The present, in Unix milliseconds.
#[derive(Clone, Copy)]
struct Now {
    wall_ms: i64,
    /// The time against which values expire.
    retention_ms: i64,
}

impl Database {
    pub fn add(&mut self, batch: &Batch<'_>) -> Result<()> {
        let now = Now { wall_ms: self.clock.unix_ms(), retention_ms: self.retention_clock.now_ms() };
        self.quota.set_room(self.bytes_for_quota());
        for (name, readings) in batch.gateways.iter() {
            self.add_gateway(name, readings, now)?;
        }
        Ok(())
    }

    /// Replaces the buckets of one hour of `series` with those of `readings`, which are all that it has.
    pub fn replace_hour(&self, series: &QueuedSeries, readings: Readings<'_>) -> Result<()> {
        let gateway = series.names.key().gateway;
        let halvings = self.shares().get(gateway)?.unwrap_or_default().halvings;
        let now_ms = self.retention_clock.now_ms();
        for (level, buckets) in level::summarize(readings, self.kept_from_ms(Level::MINUTES, halvings, now_ms)) {
            // An expired bucket that stays is still marked as approximate, or lacks samples, so no chart relies on it.
            let kept = if level == Level::HOURS { &buckets } else { self.unexpired(&buckets, level, halvings, now_ms) };
            let added_bytes = self.blocks(series.id, level).replace(kept)?;
            self.shares().count(gateway, level, added_bytes)?;
        }
        Ok(())
    }

    fn add_gateway(&mut self, name: &str, readings: &GatewayBatch<'_>, now: Now) -> Result<()> {
        let saved_share = self.shares().get(name)?;
        let is_new = saved_share.is_none();
        if is_new {
            // The quota divides its room between the gateways, so this one counts before its devices are added.
            self.quota.gateways += 1;
        }
        let mut gateway = Gateway { name, share: saved_share.unwrap_or_default() };
        for (device_name, device) in readings.devices.iter() {
            self.add_device(&mut gateway, device_name, device, now)?;
        }
        if is_new && gateway.share.entries == 0 {
            // The quota has refused all of its devices, so the gateway gets no row either.
            self.quota.gateways -= 1;
        } else if saved_share != Some(gateway.share) {
            self.shares().save(name, &gateway.share)?;
        }
        Ok(())
    }

    fn add_device(&mut self, gateway: &mut Gateway<'_>, name: &str, device: &DeviceBatch<'_>, now: Now) -> Result<()> {
        let omission = device.omission.as_ref().map(ToString::to_string);
        let omission = omission.as_deref().map(|text| shorten(text, OMISSION_BYTES_MAX));
        let future_ms = now.wall_ms + SKEW_MS_MAX;
        let values = params![name, gateway.name, device.seen_ms, device.clock_offset_ms, future_ms, omission];
        let entries = entries_for(name.len() + gateway.name.len());
        let Some(device_id) = self.upsert(&DEVICE, values, entries, &mut gateway.share, now.wall_ms)? else {
            return Ok(());
        };
        let kept_from_ms = self.kept_from_ms(Level::HOURS, gateway.share.halvings, now.retention_ms);
        for span in device.activity.spans().iter().filter(|span| span.max_ms >= kept_from_ms) {
            gateway.share.count(Level::HOURS, self.activity(device_id).add(*span)?);
            let first_ms = span.min_ms.max(kept_from_ms);
            gateway.share.first_ms = Some(gateway.share.first_ms.map_or(first_ms, |known_ms| known_ms.min(first_ms)));
        }
        for death in device.deaths.iter().filter(|death| death.at_ms >= kept_from_ms) {
            gateway.share.count(Level::HOURS, self.deaths(device_id).add(death)?);
        }
        for (series_name, series) in device.series.iter() {
            self.add_series(&mut gateway.share, device_id, series_name, series, now)?;
        }
        if device.series.iter().any(|(name, series)| series.last.text == "null" || name.contains('.')) {
            gateway.share.count(Level::HOURS, self.deaths(device_id).add_null_objects(kept_from_ms)?);
        }
        Ok(())
    }

    fn add_series(
        &mut self,
        share: &mut GatewayShare,
        device_id: i64,
        name: &str,
        series: &SeriesBatch<'_>,
        now: Now,
    ) -> Result<()> {
        let mut samples = Cow::from(&series.samples);
        if !samples.is_sorted_by_key(|sample| sample.at_ms) {
            samples.to_mut().sort_by_key(|sample| sample.at_ms);
        }
        let mut summaries = series.summaries.clone();
        summaries.sort_by_key(|summary| summary.first_ms);
        let first_sample_ms = samples.first().map(|sample| sample.at_ms);
        let first_ms = summaries.iter().map(|summary| summary.first_ms).chain(first_sample_ms).min();
        let LastValue { at_ms, text, number, is_state } = &series.last;
        let future_ms = now.wall_ms + SKEW_MS_MAX;
        let values =
            params![device_id, name, series.unit, first_ms, at_ms, text, number, series.unit_ms, future_ms, is_state];
        let Some(series_id) = self.upsert(&SERIES, values, entries_for(name.len()), share, now.wall_ms)? else {
            return Ok(());
        };
        self.units(series_id).add(series, future_ms)?;

        let minutes_from_ms = self.kept_from_ms(Level::MINUTES, share.halvings, now.retention_ms);
        for (level, buckets) in level::summarize(Readings { samples: &samples, summaries: &summaries }, minutes_from_ms)
        {
            let kept = self.unexpired(&buckets, level, share.halvings, now.retention_ms);
            let merged = self.blocks(series_id, level).merge(kept)?;
            share.count(level, merged.added_bytes);
            if level == Level::HOURS
                && let Some(slots) = merged.approximate_slots
            {
                self.repairs().add(series_id, slots)?;
            }
        }
        Ok(())
    }

    fn unexpired<'b>(
        &self,
        buckets: &'b [(i64, Summary)],
        level: Level,
        halvings: i64,
        now_ms: i64,
    ) -> &'b [(i64, Summary)] {
        let first_slot = level.slot_at(self.kept_from_ms(level, halvings, now_ms));
        &buckets[buckets.partition_point(|(slot, _)| *slot < first_slot)..]
    }

    /// Updates a device or series, or inserts it if it is new. Returns its ID, or `None` if the quota refuses it.
    fn upsert(
        &mut self,
        statements: &Upsert,
        values: &[&dyn ToSql],
        entries: i64,
        share: &mut GatewayShare,
        now_ms: i64,
    ) -> Result<Option<i64>> {
        if let Some(id) = select_one(&self.sql, statements.find, &values[..2], |row| row.get(0))? {
            self.sql.prepare_cached(statements.update)?.execute(values)?;
            return Ok(Some(id));
        }
        if !self.quota.has_room_for(share.entries, entries) {
            share.refused_ms = Some(now_ms);
            return Ok(None);
        }
        self.quota.entries += entries;
        share.entries += entries;
        self.sql.prepare_cached(statements.insert)?.insert(values).map(Some)
    }
}
