//! Reads the samples of some series again from the stored events, where their buckets are not exact or fine enough.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use rangemap::RangeSet;
use serde::Deserialize;

use super::batch::NAME_BYTES_MAX;
use super::windows::{self, Readings, SAMPLES_PER_SUMMARY, StoredWindows, Unsummarized};
use tidegate_common::sys::text::truncate;
use tidegate_readings::series::{self, Definition, SeriesKey};
use tidegate_readings::steps::{Sample, Summary};
use tidegate_readings::summaries::DeviceSummary;
use tidegate_store::stored::StoredEvent;
use tidegate_store::stored::scan::{FoundEvent, Scan, Selection, StoredEvents};

/// Maximum number of samples that are read at once. They take about 40 MB.
pub const SAMPLES_MAX: i64 = 1_000_000;

/// The samples of one series that somebody needs.
pub struct Request<'r> {
    pub key: SeriesKey<'r>,
    pub definition: Definition<'r>,
    /// In order, and without overlaps.
    pub ranges_ms: Vec<Range<i64>>,
}

/// The stored readings for one request, sorted by time.
#[derive(Clone, Default)]
pub struct Found {
    samples: Vec<Sample>,
    summaries: Vec<Summary>,
}

impl Found {
    pub fn within(&self, range_ms: &Range<i64>) -> Readings<'_> {
        let first_sample = self.samples.partition_point(|sample| sample.at_ms < range_ms.start);
        let end_sample = self.samples.partition_point(|sample| sample.at_ms < range_ms.end);
        let later = &self.summaries[self.summaries.partition_point(|summary| summary.first_ms < range_ms.start)..];
        let summaries = later.iter().take_while(|summary| summary.last_ms < range_ms.end).count();
        Readings { samples: &self.samples[first_sample..end_sample], summaries: &later[..summaries] }
    }
}

impl Request<'_> {
    fn has_time(&self, time_ms: i64) -> bool {
        let index = self.ranges_ms.partition_point(|range| range.end <= time_ms);
        self.ranges_ms.get(index).is_some_and(|range| range.contains(&time_ms))
    }
}

/// Returns the readings for each request, from the events that `counts` accepts. Returns `None` beyond
/// [`SAMPLES_MAX`], or if that means reading more than `bytes_max` compressed bytes. Fails if damage may hide some.
pub fn read_samples(
    stored: &StoredEvents,
    requests: &[Request<'_>],
    bytes_max: u64,
    unsummarized: Unsummarized,
    counts: &dyn Fn(&FoundEvent<'_>) -> bool,
) -> io::Result<Option<Vec<Found>>> {
    // The index of each request, by its gateway and device, and then by its series.
    let mut indexes: BTreeMap<(&str, &str), BTreeMap<&str, usize>> = BTreeMap::new();
    for (index, Request { key, .. }) in requests.iter().enumerate().filter(|(_, request)| !request.ranges_ms.is_empty())
    {
        indexes.entry((key.gateway, key.device)).or_default().insert(key.series, index);
    }
    let mut found = vec![Found::default(); requests.len()];
    if indexes.is_empty() {
        return Ok(Some(found));
    }
    let gateways = whole_names(indexes.keys().map(|(gateway, _)| *gateway));
    let devices = whole_names(indexes.keys().map(|(_, device)| *device));
    let ranges_ms: RangeSet<i64> =
        requests.iter().flat_map(|request| &request.ranges_ms).filter(|range| !range.is_empty()).cloned().collect();
    let ranges_ms = Vec::from_iter(ranges_ms);
    let selection =
        Selection { gateways: gateways.as_deref(), devices: devices.as_deref(), ranges_ms: Some(&ranges_ms) };

    let mut windows: Vec<StoredWindows> = requests.iter().map(|_| StoredWindows::default()).collect();
    let mut count = 0;
    let scanned = stored.scan(Scan { bytes_max, ..Scan::new(selection) }, |stored| {
        let FoundEvent { event, time, .. } = stored;
        let device = (truncate(event.gateway(), NAME_BYTES_MAX), truncate(event.device(), NAME_BYTES_MAX));
        let Some(indexes) = indexes.get(&device).filter(|_| counts(&stored)) else { return Ok(()) };
        let view = event.view(time);
        if let Some(summary) = DeviceSummary::parse(&view) {
            count += add_summary(&summary, &id_of(event), indexes, requests, &mut windows);
        }
        series::for_each_reading(&view, &mut |reading| {
            if let Some(&index) = indexes.get(reading.series)
                && requests[index].has_time(reading.time.unix_ms())
            {
                let sample = Sample::of(&reading, &requests[index].definition);
                match view.window_ms().filter(|_| view.is_summarized()) {
                    Some(window_ms) => windows[index].add_fetched(sample, window_ms),
                    None => found[index].samples.push(sample),
                }
                count += 1;
            }
        });
        if count > SAMPLES_MAX { Err(io::ErrorKind::QuotaExceeded.into()) } else { Ok(()) }
    });
    let losses = match scanned {
        Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => return Ok(None),
        scanned => scanned?,
    };
    if let Some(loss) = losses.first() {
        return Err(io::Error::other(format!("cannot read {loss}")));
    }
    for (Found { samples, summaries }, windows) in found.iter_mut().zip(windows) {
        *summaries = windows.choose(unsummarized, samples);
        summaries.sort_by_key(|summary| summary.first_ms);
        samples.sort_by_key(|sample| sample.at_ms);
    }
    Ok(Some(found))
}

/// Returns each of `names` once, or `None` if history may have truncated one.
fn whole_names<'n>(names: impl Iterator<Item = &'n str>) -> Option<Vec<&'n str>> {
    let names = BTreeSet::from_iter(names);
    let is_whole = |name: &&str| name.len() + char::MAX.len_utf8() <= NAME_BYTES_MAX;
    names.iter().all(is_whole).then(|| names.into_iter().collect())
}

/// Adds `summary` to the `windows` of the requests for its series. Returns the memory that this takes, in samples.
fn add_summary(
    summary: &DeviceSummary,
    id: &str,
    indexes: &BTreeMap<&str, usize>,
    requests: &[Request<'_>],
    windows: &mut [StoredWindows],
) -> i64 {
    let mut size = 0;
    for (name, &index) in indexes {
        if let Some(series) = summary.series.get(*name)
            && requests[index].has_time(series.samples.first_ms)
        {
            let samples = windows::all_samples(series, summary.window, &requests[index].definition);
            windows[index].add_summary(summary.window, id.to_owned(), summary.corrects.clone(), samples);
            size += SAMPLES_PER_SUMMARY as i64;
        }
    }
    size
}

fn id_of(event: &StoredEvent<'_>) -> String {
    #[derive(Deserialize)]
    struct Identified {
        id: String,
    }
    serde_json::from_slice(&event.line()).map(|Identified { id }| id).unwrap_or_default()
}
