//! Makes approximate buckets exact again, while the events that they summarize are still stored.
//!
//! A bucket is *approximate* after a late reading fell between its samples, after a summary was corrected, or after its
//! series got other markers for "no value". The series then waits in a queue. One *round* reads some hours of the first
//! few series again, and sends the series that have more to the end of the queue.

use std::collections::BTreeSet;
use std::path::Path;

use super::database::repairs::QueuedSeries;
use super::level::{DAY_MS, Level};
use super::reread::{self, Found, Request, SAMPLES_MAX};
use super::windows::{self, Readings, Unsummarized};
use super::{History, HistoryError};
use tidegate_readings::series::SeriesTables;
use tidegate_store::stored::FrameId;
use tidegate_store::stored::scan::FoundEvent;

const SERIES_PER_ROUND: i64 = 100;
/// Number of hours of one series that a round looks at.
const HOURS_PER_ROUND: i64 = 31 * 24;
/// A round takes no further hour once its devices times its days reach this. History follows no sink meanwhile.
const DEVICE_DAYS_PER_ROUND: usize = 64;

/// The stored events that one round reads.
#[derive(Default)]
struct Round<'q> {
    /// The gateway and the name of each.
    devices: BTreeSet<(&'q str, &'q str)>,
    /// Counted from the Unix epoch.
    days: BTreeSet<i64>,
    samples: i64,
}

/// The work for one series in a round.
struct Repair<'q> {
    series: &'q QueuedSeries,
    hours: Vec<ApproximateHour>,
    /// The hours from this slot on need no later round.
    done_from_slot: i64,
}

struct ApproximateHour {
    slot: i64,
    samples: i64,
    has_outdated_markers: bool,
}

/// Runs one round. Only the follower may call this, because nothing may be added meanwhile.
///
/// `has_read` tells whether history has the events of a frame in a lane's directory. The follower will add the others.
pub fn run_round(
    history: &History,
    tables: &SeriesTables,
    has_read: &dyn Fn(&Path, FrameId) -> bool,
) -> Result<(), HistoryError> {
    let queued = history.with_database(|database| database.repairs().first(SERIES_PER_ROUND))?;
    if queued.is_empty() {
        return Ok(());
    }
    let mut round = Round::default();
    let mut repairs = Vec::new();
    for series in &queued {
        if round.is_full() {
            break;
        }
        repairs.push(plan_repair(history, series, &mut round)?);
    }

    let requests: Vec<Request<'_>> = repairs.iter().map(|repair| repair.request(tables)).collect();
    let counts = |found: &FoundEvent<'_>| has_read(found.dir, found.stored_in);
    let found = reread::read_samples(&history.stored, &requests, u64::MAX, Unsummarized::Exclude, &counts);
    let found = found.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read stored events again; some steps of charts stay approximate");
        None
    });
    let found = found.unwrap_or_else(|| vec![Found::default(); repairs.len()]);

    for (repair, found) in repairs.iter().zip(found) {
        history.with_database(|database| {
            for hour in &repair.hours {
                let readings = found.within(&Level::HOURS.range_ms(hour.slot));
                let mut summaries = readings.summaries.to_vec();
                if hour.has_outdated_markers {
                    windows::outdate_markers(&mut summaries);
                }
                // If some of the events have been deleted, the rest would give a wrong picture.
                if readings.count() >= hour.samples {
                    database.replace_hour(repair.series, Readings { summaries: &summaries, ..readings })?;
                }
            }
            database.repairs().finish(repair.series, repair.done_from_slot)
        })?;
    }
    Ok(())
}

/// Adds the newest approximate hours of `series` to `round`, as far as it has room.
fn plan_repair<'q>(
    history: &History,
    series: &'q QueuedSeries,
    round: &mut Round<'q>,
) -> Result<Repair<'q>, HistoryError> {
    let first_slot = series.slots.start.max(series.slots.end - HOURS_PER_ROUND);
    let (buckets, earlier) = history.with_database(|database| {
        let blocks = database.blocks(series.id, Level::HOURS);
        Ok((blocks.read(first_slot..series.slots.end)?, blocks.last_before(first_slot, |_| true)?))
    })?;
    // The next round skips the time without readings, which a wrong clock can make centuries long.
    let done_from_slot = earlier.map_or(series.slots.start, |(slot, _)| slot + 1);
    let mut repair = Repair { series, hours: Vec::new(), done_from_slot };
    for (slot, bucket) in buckets.iter().rev().filter(|(_, bucket)| bucket.is_approximate) {
        if bucket.samples > SAMPLES_MAX / 2 {
            continue;
        }
        if round.is_full() {
            repair.done_from_slot = slot + 1;
            break;
        }
        let hour =
            ApproximateHour { slot: *slot, samples: bucket.samples, has_outdated_markers: bucket.has_outdated_markers };
        round.add(series, &hour);
        repair.hours.push(hour);
    }
    repair.hours.reverse();
    Ok(repair)
}

impl<'q> Round<'q> {
    fn is_full(&self) -> bool {
        self.devices.len() * self.days.len() >= DEVICE_DAYS_PER_ROUND || self.samples >= SAMPLES_MAX / 2
    }

    fn add(&mut self, series: &'q QueuedSeries, hour: &ApproximateHour) {
        let key = series.names.key();
        self.devices.insert((key.gateway, key.device));
        self.days.insert(Level::HOURS.range_ms(hour.slot).start.div_euclid(DAY_MS));
        self.samples += hour.samples;
    }
}

impl<'q> Repair<'q> {
    fn request(&self, tables: &'q SeriesTables) -> Request<'q> {
        let key = self.series.names.key();
        let ranges_ms = self.hours.iter().map(|hour| Level::HOURS.range_ms(hour.slot)).collect();
        Request { key, definition: tables.definition(key), ranges_ms }
    }
}
