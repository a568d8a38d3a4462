//! Reads the samples of some series again from the stored events, where their buckets are not exact or fine enough.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::batch::{NAME_BYTES_MAX, to_sample};
use super::part::{DevicePrefilter, Part};
use crate::store::stored::StoredEvent;
use tidegate_common::sys::text::truncate;
use tidegate_readings::series::{self, Definition, SeriesKey};
use tidegate_readings::steps::Sample;

/// Maximum number of samples that are read at once. They take about 40 MB.
pub const SAMPLES_MAX: i64 = 1_000_000;

/// The samples of one series that somebody needs.
pub struct Request<'r> {
    pub key: SeriesKey<'r>,
    pub definition: Definition<'r>,
    /// In order, and without overlaps.
    pub ranges_ms: Vec<Range<i64>>,
}

impl Request<'_> {
    /// Returns whether `part` can have some of the samples.
    pub fn needs(&self, part: &Part) -> bool {
        self.ranges_ms.iter().any(|range| part.times.overlaps(range.start, range.end))
    }

    fn has_time(&self, time_ms: i64) -> bool {
        let index = self.ranges_ms.partition_point(|range| range.end <= time_ms);
        self.ranges_ms.get(index).is_some_and(|range| range.contains(&time_ms))
    }
}

/// Returns the samples in `parts` for each request, sorted by time. Returns `None` beyond [`SAMPLES_MAX`].
pub fn read_samples(parts: &[&Part], requests: &[Request<'_>]) -> io::Result<Option<Vec<Vec<Sample>>>> {
    // The index of each request, by its gateway and device, and then by its series.
    let mut indexes: BTreeMap<(&str, &str), BTreeMap<&str, usize>> = BTreeMap::new();
    for (index, Request { key, .. }) in requests.iter().enumerate() {
        indexes.entry((key.gateway, key.device)).or_default().insert(key.series, index);
    }
    let prefilters: Vec<DevicePrefilter> = indexes.keys().map(|(_, device)| DevicePrefilter::new(device)).collect();

    let mut found = vec![Vec::new(); requests.len()];
    let mut count = 0;
    for part in parts {
        part.for_each_line(|line| {
            if count > SAMPLES_MAX || !prefilters.iter().any(|prefilter| prefilter.may_match(line)) {
                return Ok(());
            }
            let Some((event, time)) = StoredEvent::parse(line) else { return Ok(()) };
            let device = (truncate(event.gateway(), NAME_BYTES_MAX), truncate(event.device(), NAME_BYTES_MAX));
            let Some(indexes) = indexes.get(&device) else { return Ok(()) };
            series::for_each_reading(&event.view(time), &mut |reading| {
                if let Some(&index) = indexes.get(reading.series)
                    && requests[index].has_time(reading.time.unix_ms())
                {
                    found[index].push(to_sample(&reading, &requests[index].definition));
                    count += 1;
                }
            });
            Ok(())
        })?;
        if count > SAMPLES_MAX {
            return Ok(None);
        }
    }
    for samples in &mut found {
        samples.sort_by_key(|sample| sample.at_ms);
    }
    Ok(Some(found))
}

/// Returns those of the sorted `samples` that lie in `range_ms`.
pub fn samples_in<'s>(samples: &'s [Sample], range_ms: &Range<i64>) -> &'s [Sample] {
    let first = samples.partition_point(|sample| sample.at_ms < range_ms.start);
    let end = samples.partition_point(|sample| sample.at_ms < range_ms.end);
    &samples[first..end]
}
