//! Encodes a sample as the uplink would, with and without `[[summary]]` tables, and scales it to a month. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;

use super::sample::{Sample, SampledEvent};
use tidegate_common::event::pattern::matches;
use tidegate_common::event::record;
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Summary;
use tidegate_pulsar::wire::frame::Sender;
use tidegate_readings::series::{self, EventView, SeriesTables, with_view};
use tidegate_readings::summaries::{DeviceSummary, Summarizer, Window, is_summarizable};
use tidegate_uplink::wire::{self, OutgoingEvent};

const MONTH_MS: f64 = 30.0 * 86_400_000.0;
/// The IP bytes of a batch besides its frame: the tag, TLS, the first packet, the receipt and two acknowledgments.
const BATCH_BYTES: usize = 300;
/// The payload of a packet, and the IP bytes that each further one adds with its share of an acknowledgment.
const PACKET_PAYLOAD_BYTES: usize = 1448;
const PACKET_BYTES: usize = 78;

/// All figures are per month.
#[derive(Default)]
pub struct Estimate {
    pub tables: Vec<TableEffect>,
    /// The events that are delivered as they are. They cost more once they share their batches with fewer events.
    pub others_before: Traffic,
    pub others_after: Traffic,
    /// The events of devices that send summaries now, and that no table matches.
    pub released_events: f64,
}

pub struct TableEffect {
    pub table: Summary,
    pub devices: usize,
    pub series: usize,
    pub before: Traffic,
    pub after: Traffic,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub events: f64,
    pub bytes: f64,
}

/// The part of a sample that one table matches.
#[derive(Default)]
struct Matched<'s> {
    /// The names of the series, by device.
    series: BTreeMap<String, BTreeSet<String>>,
    raw_events: BTreeMap<Window, Vec<&'s SampledEvent>>,
    before: Traffic,
    /// The share of devices that send summaries already.
    after: Traffic,
}

/// The uplink of one gateway.
struct Link<'l> {
    gateway: &'l str,
    config: &'l EdgeConfig,
}

impl Estimate {
    pub fn add_gateway(&mut self, gateway: &str, sample: &Sample, config: &EdgeConfig) {
        let link = Link { gateway, config };
        let per_month = MONTH_MS / sample.span_ms() as f64;
        let mut matched: Vec<Matched<'_>> = config.summaries.iter().map(|_| Matched::default()).collect();
        let mut others = Vec::new();
        // A fetch and the gateway's own events, such as probes, are no regular traffic.
        let is_counted =
            |view: &EventView<'_>| view.summary_window().is_some() || view.is_about_device() && !view.is_summarized();
        let events: Vec<_> = sample.events.iter().filter(|event| view(event, is_counted) == Some(true)).collect();
        for (event, bytes) in events.iter().copied().zip(link.bytes_of_each(&events)) {
            let traffic = Traffic { events: per_month, bytes: bytes * per_month };
            view(event, |view| {
                let index = config.summaries.iter().position(|table| matches(&table.device, view.device));
                let is_urgent = config.lanes.iter().any(|lane| lane.name == event.lane && lane.priority == 1);
                let length_ms = |index: usize| signed_millis(config.summaries[index].every);
                match (index, DeviceSummary::parse(view)) {
                    (Some(index), Some(old)) => matched[index].add_summary(view, old, length_ms(index), traffic),
                    (None, Some(old)) => {
                        self.others_before.add(traffic, 1.0);
                        self.released_events +=
                            if old.corrects.is_none() { old.events as f64 * per_month } else { 0.0 };
                    }
                    (Some(index), None) if !is_urgent && is_summarizable(view, &mut |_| {}) => {
                        matched[index].add_raw_event(event, view, length_ms(index), traffic);
                    }
                    (_, None) => {
                        self.others_before.add(traffic, 1.0);
                        others.push(event);
                    }
                }
            });
        }
        self.others_after.add(link.traffic(&others), per_month);
        for (table, matched) in config.summaries.iter().zip(matched) {
            // A sample can be shorter than a window, so the summaries are scaled by the number of windows.
            let length_ms = signed_millis(table.every);
            let [first, last] = [sample.range_ms.start, sample.range_ms.end - 1].map(|ms| Window::at(ms, length_ms));
            let effect = self.effect_of(table);
            for (window, events) in &matched.raw_events {
                let summaries = summarize(gateway, *window, events);
                let traffic = link.traffic(&summaries.iter().collect::<Vec<_>>());
                effect.after.add(traffic, MONTH_MS / (last.end_ms() - first.start_ms) as f64);
            }
            effect.devices += matched.series.len();
            effect.series += matched.series.values().map(BTreeSet::len).sum::<usize>();
            effect.before.add(matched.before, 1.0);
            effect.after.add(matched.after, 1.0);
        }
    }

    fn effect_of(&mut self, table: &Summary) -> &mut TableEffect {
        let index = self.tables.iter().position(|effect| effect.table == *table).unwrap_or(self.tables.len());
        if index == self.tables.len() {
            let none = Traffic::default();
            self.tables.push(TableEffect { table: table.clone(), devices: 0, series: 0, before: none, after: none });
        }
        &mut self.tables[index]
    }
}

impl Traffic {
    pub fn add(&mut self, other: Self, factor: f64) {
        self.events += other.events * factor;
        self.bytes += other.bytes * factor;
    }
}

impl<'s> Matched<'s> {
    fn add_raw_event(&mut self, event: &'s SampledEvent, view: &EventView<'_>, length_ms: i64, traffic: Traffic) {
        let names = self.series.entry(view.device.to_owned()).or_default();
        let mut windows = BTreeSet::new();
        series::for_each_reading(view, &mut |reading| {
            windows.insert(Window::at(reading.time.unix_ms(), length_ms));
            names.insert(reading.series.to_owned());
        });
        for window in windows {
            self.raw_events.entry(window).or_default().push(event);
        }
        self.before.add(traffic, 1.0);
    }

    /// Assumes that a summary keeps its size. No device has more summaries than events.
    fn add_summary(&mut self, view: &EventView<'_>, old: DeviceSummary, length_ms: i64, traffic: Traffic) {
        self.before.add(traffic, 1.0);
        self.after.add(traffic, (old.window.length_ms as f64 / length_ms as f64).min(old.events as f64));
        self.series.entry(view.device.to_owned()).or_default().extend(old.series.into_keys());
    }
}

impl Link<'_> {
    fn traffic(&self, events: &[&SampledEvent]) -> Traffic {
        Traffic { events: events.len() as f64, bytes: self.bytes_of_each(events).iter().sum() }
    }

    /// Returns the IP bytes of each event, as its share of its batch. The `events` are sorted by time.
    fn bytes_of_each(&self, events: &[&SampledEvent]) -> Vec<f64> {
        let uplink = &self.config.uplink;
        let mut bytes = vec![0.0; events.len()];
        for name in events.iter().map(|event| &event.lane).collect::<BTreeSet<_>>() {
            let lane = self.config.lanes.iter().find(|lane| lane.name == *name);
            let linger_ms = signed_millis(lane.map_or(uplink.linger, |lane| uplink.linger_of(lane)));
            let mut waiting = events.iter().enumerate().filter(|(_, event)| event.lane == *name).peekable();
            while let Some(&(_, first)) = waiting.peek() {
                let stream = format!("{}.{}.{name}", self.gateway, first.run);
                let mut entries = Vec::new();
                let mut sizes = Vec::new();
                while sizes.len() < uplink.batch_events
                    && (entries.len() as u64) < uplink.batch_bytes
                    && let Some((index, event)) =
                        waiting.next_if(|(_, event)| event.time_ms <= first.time_ms + linger_ms)
                {
                    let start = entries.len();
                    append_entry(&mut entries, &stream, event);
                    sizes.push((index, entries.len() - start));
                }
                let share =
                    self.batch_bytes(&stream, first, sizes.len(), &entries) as f64 / entries.len().max(1) as f64;
                for (index, size) in sizes {
                    bytes[index] = size as f64 * share;
                }
            }
        }
        bytes
    }

    fn batch_bytes(&self, stream: &str, first: &SampledEvent, count: usize, entries: &[u8]) -> usize {
        let sender = Sender { producer_id: 1, name: stream, publish_time_ms: first.time_ms.unsigned_abs() };
        let sequence = (first.seq, first.seq.saturating_add(count as u64), count);
        let mut frame = BytesMut::new();
        wire::batch(&mut frame, &sender, self.gateway, sequence, entries, self.config.uplink.compression, None);
        BATCH_BYTES + frame.len() + frame.len() / PACKET_PAYLOAD_BYTES * PACKET_BYTES
    }
}

fn append_entry(entries: &mut Vec<u8>, stream: &str, sampled: &SampledEvent) {
    if let Ok((event, _)) = record::decode(&sampled.record) {
        let seq = sampled.seq;
        wire::batch_entry(entries, &OutgoingEvent { seq, late: false, stream, run_start: None, event });
    }
}

fn view<T>(event: &SampledEvent, visit: impl FnOnce(&EventView<'_>) -> T) -> Option<T> {
    Some(with_view(&record::decode(&event.record).ok()?.0, visit))
}

/// Returns the summaries that `gateway` would make of the `events` of `window`.
fn summarize(gateway: &str, window: Window, events: &[&SampledEvent]) -> Vec<SampledEvent> {
    let Some(SampledEvent { run, lane, seq, .. }) = events.first() else { return Vec::new() };
    let tables = SeriesTables::default();
    let mut summarizer = Summarizer::new(&tables);
    summarizer.include(window, 0, 0);
    loop {
        for (number, event) in (1..).zip(events) {
            view(event, |view| summarizer.add(view, window.length_ms, number));
        }
        if !summarizer.needs_another_pass() {
            break;
        }
    }
    let mut summaries = Vec::new();
    for (origin, summary) in summarizer.finish() {
        let seq = seq.saturating_add(origin.last_event);
        let event = summary.to_event(format!("{run}-{}-{seq}", window.start_ms / 1000), gateway, &origin.device);
        summaries.push(SampledEvent::new(&event, window.end_ms(), run.clone(), lane.clone(), seq));
    }
    summaries
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use tidegate_common::event::{Event, Timestamp};

    const START_MS: i64 = 1_767_225_600_000;

    fn table(every_s: u64) -> Summary {
        Summary { device: "pump-*".to_owned(), every: Duration::from_secs(every_s) }
    }

    /// Returns one event per second.
    fn readings(seconds: i64) -> Vec<SampledEvent> {
        let reading = |second: i64| {
            let time_ms = START_MS + second * 1000;
            let event = Event {
                id: second.to_string(),
                id_is_ours: false,
                source: "/test".to_owned(),
                ty: "reading".to_owned(),
                subject: Some("pump-1".to_owned()),
                time: Timestamp::from_unix_ms(time_ms),
                time_is_ours: false,
                datacontenttype: Some("application/json".to_owned()),
                dataschema: None,
                extensions: Vec::new(),
                data: format!(r#"{{"t":{}}}"#, second % 7).into(),
            };
            SampledEvent::new(&event, time_ms, "run".to_owned(), "telemetry".to_owned(), second.unsigned_abs())
        };
        (0..seconds).map(reading).collect()
    }

    fn estimate(events: Vec<SampledEvent>, seconds: i64, change: impl FnOnce(&mut EdgeConfig)) -> Estimate {
        let mut config = EdgeConfig { summaries: vec![table(900)], ..EdgeConfig::default() };
        change(&mut config);
        let mut estimate = Estimate::default();
        estimate.add_gateway("site", &Sample { events, range_ms: START_MS..START_MS + seconds * 1000 }, &config);
        estimate
    }

    #[test]
    fn sample_shorter_than_a_window_gives_one_summary_per_window() {
        let alone = &estimate(readings(120), 120, |_| {}).tables[0];
        assert_eq!([alone.before.events.round(), alone.after.events.round()], [2_592_000.0, 2880.0]);
        let lingering = estimate(readings(120), 120, |config| config.uplink.linger = Duration::from_secs(60));
        assert!(lingering.tables[0].before.bytes < alone.before.bytes / 10.0);
    }

    #[test]
    fn lane_of_priority_one_saves_nothing() {
        let urgent = estimate(readings(60), 60, |config| config.lanes[0].priority = 1);
        assert_eq!((urgent.tables[0].devices, urgent.others_after.events.round()), (0, 2_592_000.0));
    }

    #[test]
    fn stored_summaries_tell_the_effect_of_a_changed_or_removed_table() {
        let window = Window::at(START_MS, 60_000);
        let summaries = || summarize("site", window, &readings(60).iter().collect::<Vec<_>>());
        let longer = &estimate(summaries(), 60, |_| {}).tables[0];
        assert_eq!([longer.before.events.round(), longer.after.events.round()], [43_200.0, 2880.0]);
        let removed = estimate(summaries(), 60, |config| config.summaries.clear());
        assert_eq!([removed.released_events.round()], [2_592_000.0]);
    }
}
