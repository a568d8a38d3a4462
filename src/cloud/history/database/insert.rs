//! Adds a batch of readings to the database. A new device or series is left out if the quota has no room for it.
//!
//! The quota counts devices and series as *entries*. A gateway's *share* is its row in the table `gateways`. It has the
//! number of its entries, and the *halvings*: how often the size limit has halved the time for which values are kept.

use std::collections::BTreeMap;

use rusqlite::{Result, Row, ToSql, params};

use super::quota::GatewayShare;
use super::{Database, select_one};
use crate::history::batch::{Batch, DeviceBatch, GatewayBatch, SeriesBatch};
use crate::history::bucket::Level;

/// Two statements that take the same values, and return the row's ID.
struct Upsert {
    update: &'static str,
    insert: &'static str,
}

/// The values are: 1 name, 2 gateway, 3 seen_ms, 4 clock_offset_ms.
const DEVICE: Upsert = Upsert {
    update: "update devices set seen_ms = max(seen_ms, ?3), clock_offset_ms = ?4
             where name = ?1 and gateway = ?2 returning id",
    insert: "insert into devices values (null, ?1, ?2, ?3, ?4) returning id",
};

/// The values are: 1 device, 2 name, 3 unit, 4 first_ms, 5 at_ms, 6 text, 7 number, 8 unit_ms.
///
/// A backlog must not replace newer data, so the unit and the last value change only if they are at least as new.
const SERIES: Upsert = Upsert {
    update: "update series set
               unit = iif(?8 >= coalesce(unit_ms, ?8), nullif(?3, ''), unit),
               unit_ms = iif(?8 >= coalesce(unit_ms, ?8), ?8, unit_ms),
               first_ms = min(first_ms, ?4),
               at_ms = max(at_ms, ?5),
               text = iif(?5 >= at_ms, ?6, text),
               number = iif(?5 >= at_ms, ?7, number)
             where device = ?1 and name = ?2 returning id",
    insert: "insert into series values (null, ?1, ?2, nullif(?3, ''), ?4, ?5, ?6, ?7, ?8) returning id",
};

/// The gateway whose readings are being added.
struct Gateway<'n> {
    name: &'n str,
    share: GatewayShare,
}

impl Database {
    pub fn add(&mut self, batch: &Batch, now_ms: i64) -> Result<()> {
        for (name, readings) in &batch.gateways {
            self.add_gateway(name, readings, now_ms)?;
        }
        Ok(())
    }

    fn add_gateway(&mut self, name: &str, readings: &GatewayBatch, now_ms: i64) -> Result<()> {
        let saved_share = self.load_share(name)?;
        let is_new = saved_share.is_none();
        if is_new {
            // The quota divides its room between the gateways, so this one counts before its devices are added.
            self.quota.gateways += 1;
        }
        let mut gateway = Gateway { name, share: saved_share.unwrap_or_default() };
        for (device_name, device) in &readings.devices {
            self.add_device(&mut gateway, device_name, device, now_ms)?;
        }
        if is_new && gateway.share.entries == 0 {
            // The quota has refused all of its devices, so the gateway gets no row either.
            self.quota.gateways -= 1;
        } else if saved_share != Some(gateway.share) {
            self.save_share(&gateway)?;
        }
        Ok(())
    }

    fn add_device(&mut self, gateway: &mut Gateway<'_>, name: &str, device: &DeviceBatch, now_ms: i64) -> Result<()> {
        let values = params![name, gateway.name, device.seen_ms, device.clock_offset_ms];
        let Some(device_id) = self.upsert(&DEVICE, values, &mut gateway.share, now_ms)? else { return Ok(()) };
        for (series_name, series) in &device.series {
            self.add_series(&mut gateway.share, device_id, series_name, series, now_ms)?;
        }
        Ok(())
    }

    fn add_series(
        &mut self,
        share: &mut GatewayShare,
        device_id: i64,
        name: &str,
        series: &SeriesBatch,
        now_ms: i64,
    ) -> Result<()> {
        let Some(newest) = series.newest() else { return Ok(()) };
        let first_ms = series.samples.iter().map(|sample| sample.at_ms).min();
        let text = series.newest_text();
        let values = params![device_id, name, series.unit, first_ms, newest.at_ms, text, newest.number, series.unit_ms];
        let Some(series_id) = self.upsert(&SERIES, values, share, now_ms)? else { return Ok(()) };

        for level in Level::ALL {
            let kept_from_ms = self.oldest_kept_slot(level, share.halvings, now_ms) * level.step_ms;
            let mut buckets = BTreeMap::new();
            series.summarize(level.step_ms, kept_from_ms, &mut buckets);
            self.blocks(series_id, level).merge(buckets)?;
        }
        Ok(())
    }

    /// Updates a device or series, or inserts it if it is new. Returns its ID, or `None` if the quota refuses it.
    fn upsert(
        &mut self,
        statements: &Upsert,
        values: &[&dyn ToSql],
        share: &mut GatewayShare,
        now_ms: i64,
    ) -> Result<Option<i64>> {
        if let Some(id) = select_one(&self.sql, statements.update, values, |row| row.get(0))? {
            return Ok(Some(id));
        }
        if !self.quota.try_admit(share, now_ms) {
            return Ok(None);
        }
        select_one(&self.sql, statements.insert, values, |row| row.get(0))
    }

    fn load_share(&self, gateway: &str) -> Result<Option<GatewayShare>> {
        let query = "select entries, halvings, refused_ms from gateways where name = ?";
        select_one(&self.sql, query, [gateway], read_share)
    }

    fn save_share(&self, gateway: &Gateway<'_>) -> Result<()> {
        let GatewayShare { entries, halvings, refused_ms } = gateway.share;
        let mut insert = self.sql.prepare_cached("insert or replace into gateways values (?, ?, ?, ?)")?;
        insert.execute(params![gateway.name, entries, halvings, refused_ms])?;
        Ok(())
    }
}

fn read_share(row: &Row<'_>) -> Result<GatewayShare> {
    Ok(GatewayShare { entries: row.get(0)?, halvings: row.get(1)?, refused_ms: row.get(2)? })
}
