//! Adds a batch of readings to the database. A new device or series is left out if the quota has no room for it.
//!
//! The quota counts devices and series as *entries*. A gateway's *share* is its row in the table `gateways`. It has its
//! entries and bytes, and the *halvings*: how often the size limit has halved the time for which values are kept.

use std::borrow::Cow;

use rusqlite::{Result, params};

use super::quota::entries_for;
use super::repairs::QueuedSeries;
use super::series::SeriesValues;
use super::shares::GatewayShare;
use super::{Database, select_one};
use crate::batch::{Batch, DeviceBatch, GatewayBatch, SeriesBatch};
use crate::level::{self, Level};
use crate::windows::Readings;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::text::shorten;
use tidegate_readings::steps::Summary;

/// The text of an omission is cut here. Only a name with many escapes makes it longer.
const OMISSION_BYTES_MAX: usize = 320;

/// The values are: 1 name, 2 gateway, 3 seen_ms, 4 clock_offset_ms, 5 the start of the future, 6 omission.
const UPDATE_DEVICE: &str = "
    update devices set
      seen_ms = iif(seen_ms > ?5, ?3, max(seen_ms, ?3)),
      clock_offset_ms = iif(?3 >= seen_ms or seen_ms > ?5, ?4, clock_offset_ms),
      omission = coalesce(?6, omission),
      omission_ms = iif(?6 is null, omission_ms, ?3)
    where name = ?1 and gateway = ?2";
const INSERT_DEVICE: &str = "insert into devices values (null, ?1, ?2, ?3, ?4, ?6, ?3)";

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
        let Some(device_id) = self.upsert_device(gateway, name, device, now.wall_ms)? else { return Ok(()) };
        let kept_from_ms = self.kept_from_ms(Level::HOURS, gateway.share.halvings, now.retention_ms);
        for span in device.activity.spans().iter().filter(|span| span.max_ms >= kept_from_ms) {
            gateway.share.count(Level::HOURS, self.activity(device_id).add(*span)?);
            let first_ms = span.min_ms.max(kept_from_ms);
            gateway.share.first_ms = Some(gateway.share.first_ms.map_or(first_ms, |known_ms| known_ms.min(first_ms)));
        }
        for death in device.deaths.iter().filter(|death| death.at_ms >= kept_from_ms) {
            gateway.share.count(Level::HOURS, self.deaths(device_id).add(death)?);
        }
        self.arrival_writer().note_imports(device_id, device)?;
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
        let Some(first_ms) = summaries.iter().map(|summary| summary.first_ms).chain(first_sample_ms).min() else {
            return Ok(());
        };
        let series_id = if let Some(mut saved) = self.series_rows().find(device_id, name)? {
            saved.values.add(series, first_ms, now.wall_ms)?;
            let id = saved.id;
            self.series_rows().update(saved)?;
            id
        } else if self.take_entries(entries_for(name.len()), share, now.wall_ms) {
            let mut values = SeriesValues::empty();
            values.add(series, first_ms, now.wall_ms)?;
            self.series_rows().insert(device_id, name, &values)?
        } else {
            return Ok(());
        };

        if let Some(upload) = series.upload {
            self.arrival_writer().add_upload(series_id, upload)?;
        }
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

    /// Updates a device, or inserts it if it is new. Returns its ID, or `None` if the quota refuses it.
    fn upsert_device(
        &mut self,
        gateway: &mut Gateway<'_>,
        name: &str,
        device: &DeviceBatch<'_>,
        now_ms: i64,
    ) -> Result<Option<i64>> {
        let omission = device.omission.as_ref().map(ToString::to_string);
        let omission = omission.as_deref().map(|text| shorten(text, OMISSION_BYTES_MAX));
        let future_ms = now_ms + SKEW_MS_MAX;
        let values = params![name, gateway.name, device.seen_ms, device.clock_offset_ms, future_ms, omission];
        // For `returning`, SQLite would build a temporary table each time.
        let query = "select id from devices where name = ? and gateway = ?";
        if let Some(id) = select_one(&self.sql, query, [name, gateway.name], |row| row.get(0))? {
            self.sql.prepare_cached(UPDATE_DEVICE)?.execute(values)?;
            return Ok(Some(id));
        }
        if !self.take_entries(entries_for(name.len() + gateway.name.len()), &mut gateway.share, now_ms) {
            return Ok(None);
        }
        self.sql.prepare_cached(INSERT_DEVICE)?.insert(values).map(Some)
    }

    /// Counts the `entries` of a new device or series. Returns `false` if the quota has no room for them.
    fn take_entries(&mut self, entries: i64, share: &mut GatewayShare, now_ms: i64) -> bool {
        if !self.quota.has_room_for(share.entries, entries) {
            share.refused_ms = Some(now_ms);
            return false;
        }
        self.quota.entries += entries;
        share.entries += entries;
        true
    }
}
