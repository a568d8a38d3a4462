//! Simulates meters whose true use is known, and judges their days: from single readings, from hourly buckets, and from
//! the summaries that a gateway sends. The right values come from the true use alone.

use std::ops::RangeInclusive;

use super::{DeviceSummary, Summarizer, Window};
use crate::series::{Definition, EventView, Extensions, SeriesTables, with_view};
use crate::steps::{Activity, Bounds, Deadlines, Sample, Summary, sum_up, summarize, summarize_counter};
use tidegate_common::event::{Timestamp, record};
use tidegate_common::testing::{seeds, size};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;
const START_MS: i64 = 20_000 * DAY_MS;
const DAYS: i64 = 6;
const INCIDENTS: [Incident; 8] = {
    use Incident::*;
    [Stray, TwoZeros, Gap, Reset, Wrap, SignedWrap, Replacement, Rollback]
};

#[derive(Clone, Copy, Debug)]
enum Incident {
    Stray,
    TwoZeros,
    Gap,
    Reset,
    Wrap,
    SignedWrap,
    Replacement,
    /// A power cut takes the counter back to the count that it last saved.
    Rollback,
}

struct Meter {
    /// The time of each reading, even if it is lost, and the true use until then.
    truth: Vec<(i64, f64)>,
    samples: Vec<Sample>,
    incident: Incident,
    /// From the last sound reading before the incident to the first one after it.
    incident_ms: RangeInclusive<i64>,
    window_ms: i64,
}

#[derive(Clone, Copy, Default)]
struct Days {
    all: u32,
    marked: u32,
}

/// A meter's number decides all about it, so the shares are the same in each run.
struct Random(blake3::OutputReader);

#[test]
fn days_of_simulated_meters_are_right_or_marked() {
    let bounds = Bounds::every(START_MS..START_MS + DAYS * DAY_MS, DAY_MS);
    let mut sources = ["readings", "hours", "summaries"].map(|name| (name, Days::default(), Days::default()));
    for number in seeds(size(200, 200, 1000)) {
        let meter = Meter::numbered(number);
        let hour = |at_ms| at_ms / HOUR_MS;
        let found = [summarize_counter(&meter.samples, hour), summarize(&meter.samples, hour), meter.summaries()];
        let found = found.map(|summaries| increases(&summaries, &bounds));
        for (days, (source, plain_days, incident_days)) in found.iter().zip(&mut sources) {
            for (day, &(increase, is_marked)) in days.iter().enumerate() {
                let from_ms = START_MS + day as i64 * DAY_MS;
                let to_ms = from_ms + DAY_MS;
                let error = (increase - (meter.use_until(to_ms) - meter.use_until(from_ms))).abs();
                let context = format!("day {day} of meter {number} ({:?}) from {source}", meter.incident);
                if *meter.incident_ms.start() < to_ms && *meter.incident_ms.end() > from_ms {
                    assert!(is_marked || error <= 2.0 * meter.largest_use(), "{context} is off by {error}");
                    incident_days.add(is_marked);
                } else {
                    assert!(error < 1e-4 || (is_marked && *source != "readings"), "{context} is off by {error}");
                    plain_days.add(is_marked);
                }
                assert!(is_marked || (increase - found[0][day].0).abs() < 1e-4, "{context} differs");
            }
        }
    }
    for (source, plain, incident) in sources {
        println!("from {source}: marked {} without an incident, and {} with one", plain.share(), incident.share());
        assert!(plain.marked * 100 <= plain.all);
        assert!(incident.marked * 10 <= incident.all * 8, "a mark on every day would say nothing");
    }
}

impl Meter {
    fn numbered(number: u64) -> Self {
        let random = &mut Random(blake3::Hasher::new().update(number.to_string().as_bytes()).finalize_xof());
        let truth = true_use(random);
        let window_ms = random.pick(&[15 * MINUTE_MS, HOUR_MS]);
        let incident = INCIDENTS[number as usize % INCIDENTS.len()];

        // Two incidents in three hit the last or the first reading of a window or a day.
        let edge_ms = random.pick(&[1, window_ms, DAY_MS]);
        let time_ms = (START_MS + (random.between(1.0, 4.0) * DAY_MS as f64) as i64) / edge_ms * edge_ms;
        let first = truth.partition_point(|(at_ms, _)| *at_ms < time_ms) - random.pick(&[0, 1]);
        let wrong_readings = match incident {
            Incident::Stray => 1,
            Incident::TwoZeros => 2,
            Incident::Gap => (truth.len() as f64 / 4.0).powf(random.between(0.0, 1.0)) as usize,
            Incident::Reset | Incident::Replacement => random.pick(&[0, 0, 1, 5]),
            _ => 0,
        };
        let end = first + wrong_readings;

        // A count is the true use plus an offset, which the incident can change.
        let used = random.between(truth[first - 1].1, truth[end].1);
        let old = random.between(1000.0, 60_000.0);
        let [before, after] = match incident {
            Incident::Stray | Incident::TwoZeros | Incident::Gap => [old, old],
            Incident::Reset => [old, -used],
            Incident::Wrap => [65_536.0 - used, -used],
            Incident::SignedWrap => [2_147_483_648.0 - used, -2_147_483_648.0 - used],
            // No rule could tell a slightly higher count from use.
            Incident::Replacement => [old, old * random.pick(&[0.001, 0.24, 0.95, 2.0, 30.0]) - used],
            Incident::Rollback => [old, old - random.between(0.0, 20.0)],
        };
        let wrong_count = match incident {
            Incident::Stray => Some(random.pick(&[0.0, 0.6 * old, 65_535.0])),
            Incident::TwoZeros => Some(0.0),
            _ => random.pick(&[None, Some(f64::NAN)]),
        };
        let earlier = truth[..first].iter().map(|(at_ms, used)| sample(*at_ms, used + before));
        let wrong = truth[first..end].iter().filter_map(|(at_ms, _)| Some(sample(*at_ms, wrong_count?)));
        let later = truth[end..].iter().map(|(at_ms, used)| sample(*at_ms, used + after));
        let samples = earlier.chain(wrong).chain(later).collect();

        // A small rollback looks like a stray on either side of it.
        let margin = usize::from(matches!(incident, Incident::Rollback));
        let incident_ms = truth[first - 1 - margin].0..=truth[end + margin].0;
        Self { truth, samples, incident, incident_ms, window_ms }
    }

    fn use_until(&self, time_ms: i64) -> f64 {
        let next = self.truth.partition_point(|(at_ms, _)| *at_ms <= time_ms);
        let (from_ms, from) = self.truth[next - 1];
        let (to_ms, to) = self.truth[next];
        from + (to - from) * (time_ms - from_ms) as f64 / (to_ms - from_ms) as f64
    }

    /// Returns the largest use of one interval between readings.
    fn largest_use(&self) -> f64 {
        self.truth.windows(2).map(|pair| pair[1].1 - pair[0].1).fold(0.0, f64::max)
    }

    /// Returns the summaries as the cloud reads them, from a gateway that does not know that this is a counter.
    fn summaries(&self) -> Vec<(i64, Summary)> {
        let tables = SeriesTables::default();
        let mut summarizer = Summarizer::new(&tables);
        for (number, sample) in (0..).zip(&self.samples) {
            if number == 0 || self.samples[number as usize - 1].at_ms / self.window_ms < sample.at_ms / self.window_ms {
                summarizer.include(Window::at(sample.at_ms, self.window_ms), 0, 0);
            }
            let data = serde_json::json!({ "kwh": sample.number }).to_string();
            let event = EventView {
                ty: "reading",
                source: "/devices/meter",
                device: "meter",
                time: Timestamp::from_unix_ms(sample.at_ms),
                content_type: "application/json",
                extensions: &Extensions::default(),
                data: Some(&data),
            };
            summarizer.add(&event, self.window_ms, number);
        }
        let receive = |(_, summary): (_, DeviceSummary)| {
            let mut bytes = Vec::new();
            record::encode(&summary.to_event("1".into(), "gateway", "meter"), &mut bytes);
            let received = with_view(&record::decode(&bytes).unwrap().0, DeviceSummary::parse).unwrap();
            (0, received.series["kwh"].samples.clone())
        };
        summarizer.finish().map(receive).collect()
    }
}

/// A count of NaN stands for "no value".
fn sample(at_ms: i64, count: f64) -> Sample {
    Sample { at_ms, number: Some(count).filter(|count| !count.is_nan()), state: None, has_uncertain_time: false }
}

/// Returns the increase of each day, and whether it is marked.
fn increases(summaries: &[(i64, Summary)], days: &Bounds) -> Vec<(f64, bool)> {
    let counter = Definition { is_counter: true, ..Definition::default() };
    let summaries = summaries.iter().map(|(_, summary)| summary);
    let steps =
        sum_up(summaries, days, &counter, &Deadlines::without_pace(&Activity::default(), &counter), i64::MAX).steps;
    steps.iter().map(|step| (step.increase.unwrap_or(0.0), step.is_approximate)).collect()
}

/// Returns the times of the readings, with the use until each. A meter may rest at night, or run in bursts.
fn true_use(random: &mut Random) -> Vec<(i64, f64)> {
    let interval_ms = random.pick(&[5, 15, 15, 30, 60, 60, 240]) * MINUTE_MS;
    let jitter = random.pick(&[0.0, 0.02, 0.3]);
    let night_rate = random.pick(&[0.0, 0.2, 1.0]);
    let running_share = random.pick(&[0.3, 1.0, 1.0]);
    let mut at_ms = START_MS - interval_ms;
    let mut used = 0.0;
    let mut truth = vec![(at_ms, used)];
    while at_ms <= START_MS + DAYS * DAY_MS {
        let length_ms = interval_ms as f64 * random.between(1.0 - jitter, 1.0 + jitter);
        at_ms += length_ms as i64;
        let rate = if (7..20).contains(&(at_ms % DAY_MS / HOUR_MS)) { 1.0 } else { night_rate };
        if random.between(0.0, 1.0) < running_share {
            used += rate * random.between(0.2, 2.0) * length_ms / HOUR_MS as f64;
        }
        truth.push((at_ms, used));
    }
    truth
}

impl Days {
    fn add(&mut self, is_marked: bool) {
        self.all += 1;
        self.marked += u32::from(is_marked);
    }

    fn share(self) -> String {
        format!("{:.2}% of {} days", 100.0 * f64::from(self.marked) / f64::from(self.all), self.all)
    }
}

impl Random {
    fn between(&mut self, low: f64, high: f64) -> f64 {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        low + (high - low) * f64::from(u32::from_le_bytes(bytes)) / (f64::from(u32::MAX) + 1.0)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.between(0.0, choices.len() as f64) as usize]
    }
}
