//! Answers questions about devices, their series and their events.

use std::collections::{BTreeMap, VecDeque};

use memchr::memmem::Finder;
use rusqlite::params;
use serde::{Deserialize, Serialize};

use super::batch::{Batch, Bucket};
use super::database::{Database, LEVELS};
use super::{History, HistoryError, Part, Progress};
use crate::store::stored::StoredEvent;
use tidegate_api::history::{Chart, DevicePage, DeviceView, EventPage, SeriesView};
use tidegate_common::event::Timestamp;

/// Sizes of a page of devices, series and events.
const DEVICES: i64 = 50;
const SERIES: i64 = 12;
const EVENTS: usize = 20;
/// Number of series, and of points in their trend lines, with which a device is listed.
const LISTED_SERIES: i64 = 3;
const TREND_POINTS: i64 = 30;
/// Maximum number of points in a chart. A month has fewer hours.
const POINTS_MAX: i64 = 750;
/// A range with fewer buckets than this is drawn from the stored events.
const POINTS_MIN: i64 = 50;
/// Maximum compressed size of the stored events that one question reads, in bytes.
const READ_BYTES_MAX: u64 = 16 << 20;
const EVENT_BYTES_MAX: usize = 16 << 10;
/// Bounds of the range that is shown if none is given, in milliseconds.
const DEFAULT_SPAN_MS: (i64, i64) = (60_000, 86_400_000);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Selection {
    pub gateway: Option<String>,
    pub device: String,
    /// Text that the names of the listed devices or series contain.
    pub name: String,
    pub offset: u32,
    pub from_ms: Option<i64>,
    /// Exclusive.
    pub to_ms: Option<i64>,
}

type DeviceRow = (i64, String, String, i64, Option<i64>);

impl History {
    pub fn devices(&self, Selection { gateway, name, offset, .. }: &Selection) -> Result<DevicePage, HistoryError> {
        let of_gateway = if gateway.is_some() { "gateway = ?1" } else { "?1 is null" };
        let matching = format!(
            "from devices where {of_gateway} and (?2 = '' or instr(lower(name), lower(?2)) or instr(lower(gateway), \
             lower(?2)))"
        );
        self.with(|database| {
            let total =
                database
                    .sql
                    .query_row(&format!("select count(*) {matching}"), params![gateway, name], |row| row.get(0))?;
            let page = format!("select * {matching} order by name, gateway limit ?3 offset ?4");
            let mut items = Vec::new();
            for row in database.rows::<DeviceRow>(&page, params![gateway, name, DEVICES, offset])? {
                let mut device = database.device(row, "", (LISTED_SERIES, 0))?;
                for series in &mut device.series {
                    let step_ms = LEVELS[0].0;
                    let end = series.at_ms.div_euclid(step_ms) + 1;
                    draw(series, step_ms, database.buckets(series.id, 0, end - TREND_POINTS * 2..end, 2)?, 2);
                }
                items.push(device);
            }
            let crowded = "select name from gateways where refused_ms > ? limit 10";
            let crowded = database.rows::<(String,)>(crowded, [self.clock.unix_ms() - DEFAULT_SPAN_MS.1])?;
            let crowded = crowded.into_iter().map(|(name,)| name).collect();
            Ok(DevicePage { total, page: DEVICES, items, crowded, progress: self.progress() })
        })
    }

    /// Returns up to `limit` devices, without their series, whose last event was stored within `range`.
    pub fn last_seen_in(
        &self,
        range: (i64, i64),
        patterns: (&str, &str),
        limit: u32,
    ) -> Result<Vec<(String, String, i64)>, HistoryError> {
        let [gateway, device] = [patterns.0, patterns.1].map(|pattern| pattern.replace('[', "[[]").replace('?', "[?]"));
        let query = "select gateway, name, seen_ms from devices where seen_ms between ? and ? and gateway glob ? and name glob ? limit ?";
        self.with(|database| database.rows(query, params![range.0, range.1, gateway, device, limit]))
    }

    /// Returns when the last event of `gateway` was stored.
    pub fn last_seen_of(&self, gateway: &str) -> Result<Option<i64>, HistoryError> {
        self.with(|database| {
            database.sql.query_row("select max(seen_ms) from devices where gateway = ?", [gateway], |row| row.get(0))
        })
    }

    /// Returns a page of a device's series, or `None` for an unknown device. Without a gateway, the last to send counts.
    pub fn chart(&self, selection: &Selection) -> Result<Option<Chart>, HistoryError> {
        let Some(mut chart) = self.with(|database| database.chart(selection, self.clock.unix_ms()))? else {
            return Ok(None);
        };
        chart.progress = self.progress();
        let coarsest_ms = chart.device.series.iter().map(|series| series.step_ms).max().unwrap_or(0);
        if chart.to_ms - chart.from_ms < POINTS_MIN * coarsest_ms {
            self.zoom(&mut chart, coarsest_ms)?;
        }
        Ok(Some(chart))
    }

    /// Draws the series from the stored events, unless these are too many or some have been deleted.
    fn zoom(&self, chart: &mut Chart, coarsest_ms: i64) -> Result<(), HistoryError> {
        let [from_ms, to_ms] = [chart.from_ms, chart.to_ms + coarsest_ms - 1].map(|ms| ms - ms.rem_euclid(coarsest_ms));
        let parts = self.parts(from_ms, to_ms)?;
        if parts.iter().map(|part| part.end - part.start).sum::<u64>() > READ_BYTES_MAX {
            return Ok(());
        }
        let step_ms = ((chart.to_ms - chart.from_ms) / POINTS_MAX).max(1);
        let DeviceView { device, gateway, series: all, .. } = &mut chart.device;
        let (mut found, mut batch) = (vec![BTreeMap::new(); all.len()], Batch::default());
        let mut summarize = |batch: Batch| {
            for ((series, buckets), (.., own)) in
                all.iter().zip(&mut found).flat_map(|pair| Some(pair).zip(batch.devices().next()))
            {
                own.series.get(&series.name).inspect(|samples| samples.summarize(step_ms, from_ms, buckets));
                buckets.retain(|slot, _| slot * step_ms < to_ms);
            }
        };
        for part in &parts {
            events_of(part, (Some(gateway), device), |event, time, _| {
                batch.add(event, time, part.file.written_ms);
                if batch.is_full() {
                    summarize(std::mem::take(&mut batch));
                }
            })?;
        }
        summarize(batch);
        for (series, mut buckets) in all.iter_mut().zip(found) {
            let counts = (
                buckets.values().map(|bucket| bucket.count).sum::<i64>(),
                series.points.iter().map(|point| point.4).sum(),
            );
            if counts.0 >= counts.1 && !buckets.is_empty() {
                buckets.retain(|slot, _| (chart.from_ms - step_ms + 1..chart.to_ms).contains(&(slot * step_ms)));
                draw(series, step_ms, buckets, 1);
            }
        }
        Ok(())
    }

    /// Returns the last events of a device in a range of time, as far as a bounded search finds them.
    pub fn events(
        &self,
        Selection { gateway, device, from_ms, to_ms, .. }: &Selection,
    ) -> Result<EventPage, HistoryError> {
        let range = from_ms.unwrap_or(i64::MIN)..to_ms.unwrap_or(i64::MAX);
        let (mut items, mut read) = (Vec::new(), 0);
        let mut parts = self.parts(range.start, range.end)?;
        parts.sort_by_key(|part| part.file.written_ms);
        while let Some(part) = parts.pop().filter(|_| items.len() < EVENTS) {
            read += part.end - part.start;
            if read > READ_BYTES_MAX {
                break;
            }
            let mut last = VecDeque::new();
            events_of(&part, (gateway.as_deref(), device), |_, time, line| {
                if range.contains(&time.unix_ms()) && line.len() <= EVENT_BYTES_MAX {
                    last.truncate(EVENTS - 1);
                    last.push_front((time, line.to_vec()));
                }
            })?;
            items.extend(last);
        }
        items.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
        Ok(EventPage {
            items: items.iter().take(EVENTS).filter_map(|(_, line)| serde_json::from_slice(line).ok()).collect(),
        })
    }
}

/// Returns a search for bytes that every line about `device` contains, which saves parsing the others.
pub fn finder(device: &str) -> Finder<'static> {
    let plain =
        device.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.:/".contains(c)).max_by_key(|part| part.len());
    Finder::new(plain.unwrap_or_default()).into_owned()
}

fn events_of(
    part: &Part,
    (gateway, device): (Option<&str>, &str),
    mut take: impl FnMut(&StoredEvent<'_>, Timestamp, &[u8]),
) -> std::io::Result<()> {
    let finder = finder(device);
    part.read(|line| {
        if let Some((event, time)) = finder.find(line).and_then(|_| StoredEvent::parse(line))
            && event.device() == device
            && gateway.is_none_or(|gateway| gateway == event.gateway())
        {
            take(&event, time, line);
        }
        Ok(())
    })
}

impl Database {
    /// Returns a device with a page of its series, numbers first, but without their points.
    fn device(
        &self,
        (id, device, gateway, seen_ms, clock_offset_ms): DeviceRow,
        name: &str,
        page: (i64, u32),
    ) -> rusqlite::Result<DeviceView> {
        const MATCHING: &str = "from series where device = ?1 and (?2 = '' or instr(lower(name), lower(?2)))";
        let total =
            self.rows::<(i64,)>(&format!("select count(*) {MATCHING}"), params![id, name])?.pop().unwrap_or_default().0;
        let query = format!(
            "select id, name, unit, at_ms, text, number {MATCHING} order by number is null and text != 'null', name limit ?3 offset ?4"
        );
        let view = |(id, name, unit, at_ms, text, number)| SeriesView {
            id,
            name,
            unit,
            at_ms,
            text,
            number,
            step_ms: 0,
            points: Vec::new(),
            states: Vec::new(),
        };
        let series = self.rows(&query, params![id, name, page.0, page.1])?.into_iter().map(view).collect();
        Ok(DeviceView { device, gateway, seen_ms, clock_offset_ms, total, series })
    }

    fn chart(&self, selection: &Selection, now_ms: i64) -> rusqlite::Result<Option<Chart>> {
        let named =
            "select * from devices where name = ?1 and (?2 is null or gateway = ?2) order by seen_ms desc limit 1";
        let Some(row) = self.rows::<DeviceRow>(named, params![selection.device, selection.gateway])?.pop() else {
            return Ok(None);
        };
        let times = "select coalesce(min(first_ms), ?2), coalesce(max(at_ms), ?2) from series where device = ?1";
        let (first_ms, last_ms): (i64, i64) = self.sql.query_row(times, [row.0, now_ms], |row| row.try_into())?;
        let is_recent = selection.from_ms.is_some() || now_ms - last_ms < DEFAULT_SPAN_MS.1;
        let to_ms = selection.to_ms.unwrap_or(if is_recent { now_ms.max(last_ms) } else { last_ms } + 1);
        let from_ms =
            selection.from_ms.unwrap_or(to_ms - (to_ms - first_ms).clamp(DEFAULT_SPAN_MS.0, DEFAULT_SPAN_MS.1));
        let mut device = self.device(row, &selection.name, (SERIES, selection.offset))?;
        let wanted_ms = (to_ms - from_ms + POINTS_MAX - 1) / POINTS_MAX;
        for series in &mut device.series {
            let level = self.level(series.id, from_ms, wanted_ms)?;
            let step_ms = LEVELS[usize::from(level)].0;
            let (slots, group) = (
                from_ms.div_euclid(step_ms)..(to_ms - 1).div_euclid(step_ms) + 1,
                ((wanted_ms + step_ms - 1) / step_ms).max(1),
            );
            draw(series, step_ms, self.buckets(series.id, level, slots, group)?, group);
        }
        Ok(Some(Chart { device, page: SERIES, from_ms, to_ms, progress: Progress::default() }))
    }

    /// Returns the coarsest level with steps of about `wanted_ms` or less, or the finest that reaches back to `from_ms`.
    fn level(&self, series: i64, from_ms: i64, wanted_ms: i64) -> rusqlite::Result<u8> {
        let oldest_ms = |level| self.oldest_ms(series, level);
        let needed_ms = oldest_ms(2)?.map_or(from_ms, |oldest_ms| from_ms.max(oldest_ms + LEVELS[2].0 - 1));
        for level in 0..2 {
            if 2 * wanted_ms < LEVELS[usize::from(level) + 1].0
                && oldest_ms(level)?.is_some_and(|oldest_ms| oldest_ms <= needed_ms)
            {
                return Ok(level);
            }
        }
        Ok(2)
    }
}

fn draw(series: &mut SeriesView, step_ms: i64, buckets: BTreeMap<i64, Bucket>, group: i64) {
    series.step_ms = step_ms * group;
    let numbers = buckets.iter().filter(|(_, bucket)| bucket.count > 0);
    series.points =
        numbers.map(|(slot, own)| (slot * series.step_ms, own.min, own.mean(), own.max, own.count)).collect();
    series.states =
        buckets.into_iter().filter_map(|(slot, bucket)| Some((slot * series.step_ms, bucket.state?.1))).collect();
    series.states.dedup_by(|later, earlier| later.1 == earlier.1);
}
