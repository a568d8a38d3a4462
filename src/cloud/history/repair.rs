//! Makes approximate buckets exact again, while the events that they summarize are still stored.
//!
//! A bucket is *approximate* after a late reading fell between its samples, or after its series got other markers for
//! "no value". The series then waits in a queue. One *round* reads some hours of the first few series again, and sends
//! the series that have more to the end of the queue.

use std::collections::BTreeSet;

use super::database::repairs::QueuedSeries;
use super::level::Level;
use super::part::Part;
use super::reread::{self, Request, SAMPLES_MAX};
use super::{History, HistoryError};
use tidegate_readings::series::SeriesTables;

const SERIES_PER_ROUND: i64 = 100;
/// Number of hours of one series that a round looks at.
const HOURS_PER_ROUND: i64 = 31 * 24;
/// A round takes no further hour once it has to read this many compressed bytes. History follows no sink meanwhile.
const BYTES_PER_ROUND: u64 = 32 << 20;

/// The hours that one round repairs, and the stored events that it reads for them.
struct Round<'p> {
    all_parts: &'p [Part],
    /// Indexes into `all_parts`.
    needed_parts: BTreeSet<usize>,
    bytes: u64,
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
}

/// Runs one round. Only the follower may call this, because nothing may be added meanwhile.
pub fn run_round(history: &History, tables: &SeriesTables) -> Result<(), HistoryError> {
    let queued = history.with_database(|database| database.repairs().first(SERIES_PER_ROUND))?;
    if queued.is_empty() {
        return Ok(());
    }
    let mut all_parts = history.parts(i64::MIN, i64::MAX)?;
    // The follower will add the events that it has not read yet.
    all_parts.retain(|part| part.is_read);
    let mut round = Round { all_parts: &all_parts, needed_parts: BTreeSet::new(), bytes: 0, samples: 0 };
    let mut repairs = Vec::new();
    for series in &queued {
        if round.is_full() {
            break;
        }
        repairs.push(plan_repair(history, series, &mut round)?);
    }

    let requests: Vec<Request<'_>> = repairs.iter().map(|repair| repair.request(tables)).collect();
    let parts: Vec<&Part> = round.needed_parts.iter().map(|index| &all_parts[*index]).collect();
    let found = reread::read_samples(&parts, &requests).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read stored events again; some steps of charts stay approximate");
        None
    });
    let found = found.unwrap_or_else(|| vec![Vec::new(); repairs.len()]);

    for (repair, samples) in repairs.iter().zip(found) {
        history.with_database(|database| {
            for hour in &repair.hours {
                let samples = reread::samples_in(&samples, &Level::HOURS.range_ms(hour.slot));
                // If some of the events have been deleted, the rest would give a wrong picture.
                if samples.len() as i64 >= hour.samples {
                    database.replace_hour(repair.series, samples)?;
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
    round: &mut Round<'_>,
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
        let hour = ApproximateHour { slot: *slot, samples: bucket.samples };
        round.add(&hour);
        repair.hours.push(hour);
    }
    repair.hours.reverse();
    Ok(repair)
}

impl Round<'_> {
    fn is_full(&self) -> bool {
        self.bytes >= BYTES_PER_ROUND || self.samples >= SAMPLES_MAX / 2
    }

    fn add(&mut self, hour: &ApproximateHour) {
        let range_ms = Level::HOURS.range_ms(hour.slot);
        for (index, part) in self.all_parts.iter().enumerate() {
            if part.times.overlaps(range_ms.start, range_ms.end) && self.needed_parts.insert(index) {
                self.bytes += part.bytes();
            }
        }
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
