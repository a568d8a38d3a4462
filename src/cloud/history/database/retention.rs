//! Deletes expired values, and keeps the database within its size limit.
//!
//! When the database is full, the gateway that uses most of it keeps its values for half as long. Each gateway's row
//! counts these *halvings*. They are undone one by one when there is room again.
//!
//! *Trimming* deletes expired values, a few series at a time. A *round* of it visits every series once. The quota
//! limits the number of *entries*, which are devices and series.
//!
//! Ages count from the retention clock, so a system clock that jumps forward deletes nothing.

use std::ops::Range;

use rusqlite::{Result, Row, params};

use super::quota::entries_for;
use super::{Database, select_all};
use crate::level::{DAY_MS, Level};
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::files;
use tidegate_common::sys::retention_clock::ClockJump;
use tidegate_readings::series::SET_CLOCK_MS_MIN;
use tidegate_store::forecast::history::{self as limit, HALVINGS_MAX};

/// A gateway counts as *crowded* for this long after the quota has refused one of its devices or series.
pub const CROWDED_MS: i64 = DAY_MS;
/// Time without a value after which a crowded gateway's series, or a device without series, is deleted.
const UNUSED_MS: i64 = 7 * DAY_MS;
/// Number of series that one call trims. Queries can run between two calls.
const SERIES_PER_TRIM: i64 = 500;
/// Without `history.max_bytes`, the quota grows with the disk only up to this size, which allows four million entries.
/// One gateway's names would otherwise slow down the lists of all.
const QUOTA_BYTES_DEFAULT_MAX: u64 = 8 << 30;
/// The next period needs about as many pages as the last one has freed. More are left over from a backlog.
const FREE_PER_USED_PAGE_MAX: i64 = 2;

/// Whether a round of trimming has visited every series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimRound {
    Unfinished,
    Finished,
}

/// The reason for a round of trimming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrimCause {
    /// Values in the future stay, because the server's own clock may be behind.
    Age,
    /// Values as far in the future as the expired ones are in the past go too. They would otherwise escape the limit.
    Size,
}

/// A series, with the facts about its gateway that decide how long it is kept.
struct SeriesToTrim {
    id: i64,
    last_value_ms: i64,
    device_id: i64,
    /// When the device's last event was stored.
    seen_ms: i64,
    gateway: String,
    halvings: i64,
    refused_ms: Option<i64>,
}

/// The size of the database's pages.
struct Pages {
    used_bytes: i64,
    free_bytes: i64,
}

impl Database {
    /// Deletes the expired values of the next few series. The end of a round also deletes unused devices and gateways.
    pub fn trim_next(&mut self, cause: TrimCause) -> Result<TrimRound> {
        let now_ms = self.retention_clock.now_ms();
        let query = "select series.id, at_ms, gateways.name, halvings, refused_ms, devices.id, seen_ms
                     from series
                     join devices on devices.id = series.device
                     join gateways on gateways.name = devices.gateway
                     where series.id > ? order by series.id limit ?";
        let next = select_all(&self.sql, query, [self.last_trimmed_id, SERIES_PER_TRIM], SeriesToTrim::from_row)?;
        let Some(last) = next.last() else {
            self.last_trimmed_id = 0;
            self.delete_unused_devices_and_gateways(now_ms)?;
            return Ok(TrimRound::Finished);
        };
        self.last_trimmed_id = last.id;
        for series in &next {
            if self.has_expired(series, now_ms)? {
                self.delete_series(series.id, &series.gateway)?;
            } else {
                self.delete_old_values(series, cause, now_ms)?;
            }
        }
        Ok(TrimRound::Unfinished)
    }

    /// Returns the bytes in use, divided by those that history may use.
    pub fn fill_ratio(&self) -> Result<f64> {
        Ok(self.used_bytes()? as f64 / self.allowed_bytes() as f64)
    }

    pub fn used_bytes(&self) -> Result<i64> {
        Ok(self.pages()?.used_bytes + self.cache.borrow().growth_bytes + self.file_bytes)
    }

    /// Like [`Self::used_bytes`], but with the space that only a commit can give back.
    pub(super) fn disk_bytes(&self) -> Result<u64> {
        let replaced_bytes: u64 = self.replaced_files.iter().map(|file| file.bytes).sum();
        Ok((self.used_bytes()? + self.pages()?.free_bytes).cast_unsigned() + replaced_bytes)
    }

    /// Returns the size that history may have now.
    pub fn allowed_bytes(&self) -> u64 {
        // Unknown free space sets no limit. The half keeps the sum from overflowing.
        let free_bytes = files::free_bytes(&self.dir).unwrap_or(u64::MAX / 2);
        limit::allowed_bytes(self.settings.max_bytes, self.peak_bytes, free_bytes)
    }

    /// Saves a new peak, and gives the free pages back if they are too many.
    pub(super) fn settle_size(&mut self) -> Result<()> {
        let allowed_bytes = self.allowed_bytes();
        if self.is_mostly_free()? || self.disk_bytes()? > allowed_bytes {
            // Each row of the result stands for one page.
            select_all(&self.sql, "pragma incremental_vacuum", [], |_| Ok(()))?;
        }
        let bytes = self.used_bytes()?.cast_unsigned().min(allowed_bytes);
        if bytes > self.peak_bytes {
            self.peak_bytes = bytes;
            self.sql.execute("insert or replace into room values (1, ?)", [bytes.cast_signed()])?;
        }
        Ok(())
    }

    pub(super) fn is_mostly_free(&self) -> Result<bool> {
        let pages = self.pages()?;
        Ok(pages.free_bytes > FREE_PER_USED_PAGE_MAX * pages.used_bytes)
    }

    fn pages(&self) -> Result<Pages> {
        let query = "select (page_count - freelist_count) * page_size, freelist_count * page_size
                     from pragma_page_count, pragma_freelist_count, pragma_page_size";
        self.sql
            .prepare_cached(query)?
            .query_row([], |row| Ok(Pages { used_bytes: row.get(0)?, free_bytes: row.get(1)? }))
    }

    /// Halves the time for which the gateways with the most bytes keep their values, and starts a new round of trimming.
    /// Returns `false` if no gateway has values left.
    pub fn halve_retention(&mut self) -> Result<bool> {
        let mut shares = self.shares().all()?;
        shares.retain(|(_, share)| share.halvings < HALVINGS_MAX && share.value_bytes() > 0);
        let Some(most_bytes) = shares.iter().map(|(_, share)| share.bytes()).max() else { return Ok(false) };
        let now_ms = self.retention_clock.now_ms();
        for (gateway, mut share) in shares {
            if limit::is_among_largest(share.bytes() as f64, most_bytes as f64) {
                share.halvings += 1;
                let kept_from_ms = self.kept_from_ms(Level::HOURS, share.halvings, now_ms);
                share.first_ms = share.first_ms.max(Some(kept_from_ms.min(now_ms)));
                self.shares().save(&gateway, &share)?;
            }
        }
        self.last_trimmed_id = 0;
        Ok(true)
    }

    /// Undoes one halving for every gateway.
    pub fn double_retention(&self) -> Result<()> {
        self.sql.execute("update gateways set halvings = halvings - 1 where halvings > 0", [])?;
        Ok(())
    }

    /// Sets the arrivals that lie in the future to now, because the clock was ahead then. Only a synchronized clock can
    /// tell that from being behind itself.
    pub fn forget_future_arrivals(&self) -> Result<()> {
        if self.clock.is_synchronized() {
            let now_ms = self.clock.unix_ms();
            self.sql.execute("update devices set seen_ms = ? where seen_ms > ?", [now_ms, now_ms + SKEW_MS_MAX])?;
        }
        Ok(())
    }

    pub fn clock_jump(&self) -> Option<ClockJump> {
        self.retention_clock.jump()
    }

    /// Returns the time from which the hours of `gateway` are kept.
    pub fn hours_kept_from_ms(&self, gateway: &str) -> Result<i64> {
        let halvings = self.shares().get(gateway)?.unwrap_or_default().halvings;
        Ok(self.kept_from_ms(Level::HOURS, halvings, self.retention_clock.now_ms()))
    }

    /// Returns the start of the oldest step that `level` keeps, for a gateway with this many `halvings`.
    pub(super) fn kept_from_ms(&self, level: Level, halvings: i64, now_ms: i64) -> i64 {
        match limit::kept_ms(self.longest_kept_ms(level), halvings) {
            Some(kept_ms) => level.slot_at(now_ms - kept_ms) * level.step_ms,
            None => i64::MAX,
        }
    }

    /// Returns the time for which `level` is kept while there is room.
    pub fn longest_kept_ms(&self, level: Level) -> i64 {
        level.kept_ms.min(self.keep_for_ms())
    }

    pub(super) fn bytes_for_quota(&self) -> u64 {
        self.allowed_bytes().min(self.settings.max_bytes.unwrap_or(QUOTA_BYTES_DEFAULT_MAX))
    }

    fn keep_for_ms(&self) -> i64 {
        self.settings.keep_for.as_millis().try_into().unwrap_or(i64::MAX)
    }

    fn has_expired(&self, series: &SeriesToTrim, now_ms: i64) -> Result<bool> {
        let is_crowded = series.refused_ms.is_some_and(|refused_ms| (now_ms - refused_ms).abs() < CROWDED_MS);
        // A time from a wrong clock says nothing about when the series was last used.
        let is_plausible = (SET_CLOCK_MS_MIN..=now_ms).contains(&series.last_value_ms);
        let used_ms = if is_plausible { series.last_value_ms } else { series.seen_ms };
        if is_crowded {
            return Ok(now_ms - used_ms > UNUSED_MS);
        }
        if now_ms - used_ms <= self.keep_for_ms() {
            return Ok(false);
        }
        // Both times can come from a clock that was behind, so the buckets have the last word.
        let newest = self.blocks(series.id, Level::HOURS).last_before(i64::MAX, |_| true)?;
        Ok(newest.is_none_or(|(_, bucket)| now_ms - bucket.last_ms > self.keep_for_ms()))
    }

    fn delete_old_values(&self, series: &SeriesToTrim, cause: TrimCause, now_ms: i64) -> Result<()> {
        let kept_ms = |level: Level| -> Range<i64> {
            let from_ms = self.kept_from_ms(level, series.halvings, now_ms);
            if series.halvings == 0 {
                from_ms - from_ms.rem_euclid(level.expiry_step_ms(self.longest_kept_ms(level)))..i64::MAX
            } else if cause == TrimCause::Size {
                from_ms..(self.clock.unix_ms() + 1).saturating_add(now_ms.saturating_sub(from_ms).max(0))
            } else {
                from_ms..i64::MAX
            }
        };
        for level in Level::ALL {
            let freed_bytes = self.blocks(series.id, level).keep_only(&kept_ms(level))?;
            self.shares().count(&series.gateway, level, -freed_bytes)?;
        }
        let freed_bytes = self.activity(series.device_id).keep_only(&kept_ms(Level::HOURS))?
            + self.deaths(series.device_id).keep_only(&kept_ms(Level::HOURS))?;
        self.shares().count(&series.gateway, Level::HOURS, -freed_bytes)
    }

    pub fn delete_series(&mut self, id: i64, gateway: &str) -> Result<()> {
        for level in Level::ALL {
            let freed_bytes = self.blocks(id, level).delete_all()?;
            self.shares().count(gateway, level, -freed_bytes)?;
        }
        self.repairs().remove(id)?;
        self.known_paces.remove(id);
        self.arrival_writer().delete_upload(id)?;
        let name: String =
            self.sql.query_row("delete from series where id = ? returning name", [id], |row| row.get(0))?;
        self.release_entries(gateway, name.len())
    }

    /// The device must have no series.
    pub(super) fn delete_device(&mut self, id: i64, gateway: &str) -> Result<()> {
        self.delete_activity(id, gateway)?;
        self.arrival_writer().delete_import(id)?;
        self.shares().count(gateway, Level::HOURS, -self.deaths(id).delete(&(i64::MIN..i64::MAX))?)?;
        let name: String =
            self.sql.query_row("delete from devices where id = ? returning name", [id], |row| row.get(0))?;
        self.release_entries(gateway, name.len() + gateway.len())
    }

    fn delete_activity(&self, device_id: i64, gateway: &str) -> Result<()> {
        let freed_bytes = self.activity(device_id).keep_only(&(i64::MAX..i64::MAX))?;
        self.shares().count(gateway, Level::HOURS, -freed_bytes)
    }

    fn delete_unused_devices_and_gateways(&mut self, now_ms: i64) -> Result<()> {
        for device in self.catalog().devices_without_series()? {
            if device.seen_ms < now_ms - UNUSED_MS {
                self.delete_device(device.id, &device.gateway)?;
            } else {
                // The quota may refuse all series of a device that goes on sending, and nothing else trims its activity.
                self.delete_activity(device.id, &device.gateway)?;
                // The values that its deaths end can still come, in a summary or a catch-up.
                let kept_ms = self.hours_kept_from_ms(&device.gateway)?..i64::MAX;
                self.shares().count(&device.gateway, Level::HOURS, -self.deaths(device.id).keep_only(&kept_ms)?)?;
            }
        }
        self.delete_unused_gateways()
    }

    pub(super) fn delete_unused_gateways(&mut self) -> Result<()> {
        let deleted_gateways = self.sql.execute("delete from gateways where entries <= 0", [])?;
        if deleted_gateways > 0 {
            self.sql.execute("delete from file_shares where gateway not in (select name from gateways)", [])?;
        }
        self.quota.gateways -= deleted_gateways as i64;
        Ok(())
    }

    /// Returns the room of a deleted device or series to the quota. Its names had `name_bytes`.
    fn release_entries(&mut self, gateway: &str, name_bytes: usize) -> Result<()> {
        let entries = entries_for(name_bytes);
        self.quota.entries -= entries;
        self.sql.execute("update gateways set entries = entries - ? where name = ?", params![entries, gateway])?;
        Ok(())
    }
}

impl SeriesToTrim {
    fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self {
            id: row.get(0)?,
            last_value_ms: row.get(1)?,
            gateway: row.get(2)?,
            halvings: row.get(3)?,
            refused_ms: row.get(4)?,
            device_id: row.get(5)?,
            seen_ms: row.get(6)?,
        })
    }
}
