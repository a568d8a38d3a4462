//! Tests summaries against their documented format, and against steps from the readings themselves.

use proptest::prelude::*;

use super::*;
use crate::series::{Definition, Extensions, Marker, SeriesTable, SeriesTables, for_each_reading, with_view};
use crate::steps::{Activity, Bounds, Deadlines, Sample, TimeSpan, sum_up, summarize};
use tidegate_common::event::{Timestamp, record};

const START_MS: i64 = 1_800_000_000_000;
const MINUTE: Window = Window { start_ms: START_MS, length_ms: 60_000 };

fn with_event<T>(offset_ms: i64, data: &str, visit: impl FnOnce(&EventView<'_>) -> T) -> T {
    visit(&EventView {
        ty: "reading",
        source: "/devices/pump",
        device: "pump",
        time: Timestamp::from_unix_ms(START_MS + offset_ms),
        content_type: "application/json",
        extensions: &[("tgwindow", "60")].into_iter().collect::<Extensions<'_>>(),
        data: Some(data),
    })
}

/// The events have the numbers from 1 on.
fn summaries(events: &[(i64, String)], tables: &SeriesTables, first_new: u64) -> Vec<(Origin, DeviceSummary)> {
    let mut summarizer = Summarizer::new(tables);
    for (offset_ms, _) in events {
        summarizer.include(Window::at(START_MS + offset_ms, MINUTE.length_ms), 0, first_new);
    }
    loop {
        for (number, (offset_ms, data)) in (1..).zip(events) {
            with_event(*offset_ms, data, |event| summarizer.add(event, MINUTE.length_ms, number));
        }
        if !summarizer.needs_another_pass() {
            return summarizer.finish().collect();
        }
    }
}

fn data_of(summary: &DeviceSummary) -> String {
    String::from_utf8(summary.to_event("1".into(), "gateway", "pump").data.into()).unwrap()
}

fn as_received(summary: &DeviceSummary, change: impl FnOnce(String) -> String) -> Option<DeviceSummary> {
    let mut event = summary.to_event("1".into(), "gateway", "pump");
    event.data = change(data_of(summary)).into();
    let mut bytes = Vec::new();
    record::encode(&event, &mut bytes);
    with_view(&record::decode(&bytes).unwrap().0, DeviceSummary::parse)
}

fn events(list: &[(i64, &str)]) -> Vec<(i64, String)> {
    list.iter().map(|(offset_ms, data)| (*offset_ms, (*data).to_owned())).collect()
}

#[test]
fn death_reaches_the_cloud_as_an_event() {
    for (ty, data) in [
        ("sparkplug.DDEATH", r#"{"device":"oven","metrics":[]}"#),
        ("tasmota.LWT", r#""Offline""#),
        ("zigbee2mqtt.availability", r#"{"state":"offline"}"#),
        ("shelly.online", "false"),
        ("homeassistant.state", r#""unavailable""#),
    ] {
        assert!(!with_event(0, data, |event| is_summarizable(&EventView { ty, ..*event }, &mut |_| {})), "{ty}");
    }
}

#[test]
fn window_with_two_units_has_neither() {
    let events = events(&[(0, r#"{"t":{"value":4,"unit":"°C"}}"#), (9, r#"{"t":{"value":39,"unit":"°F"}}"#)]);
    let series = &summaries(&events, &SeriesTables::default(), 1)[0].1.series["t"];
    assert_eq!(series.unit.as_deref(), Some("mixed units"));
    assert!(series.samples.is_approximate);
}

#[test]
fn summary_has_the_documented_fields() {
    let counter = SeriesTable { series: "kwh".into(), counter: Some(true), ..SeriesTable::default() };
    let marker = SeriesTable { no_value: Some(vec![Marker::Number(-127.0)]), ..SeriesTable::default() };
    let events = events(&[
        (0, r#"{"w":2000,"kwh":90,"door":"open","t":4}"#),
        (30_000, r#"{"w":0,"kwh":3,"door":"shut","t":6}"#),
        (6000, r#"{"w":0,"kwh":95,"door":"shut","t":-127}"#),
    ]);
    let [(_, summary)] = &summaries(&events, &SeriesTables(vec![counter, marker]), 1)[..] else { panic!() };
    let expected = r#"{"events":3,"span_ms":[0,30000],"series":{
        "door":{"count":3,"last":"shut","state_ms":{"open":6000,"shut":54000},"changes":[[0,"open"],[6000,"shut"]]},
        "kwh":{"count":3,"min":3,"mean":48.5,"max":95,"first":90,"last":3,"increase":8,"fall_ms":24000},
        "t":{"count":3,"min":4,"mean":5.666666666666667,"max":6,"first":4,"last":6,
            "numbers":{"count":2,"last":6,"held_ms":6000}},
        "w":{"count":3,"min":0,"mean":200,"max":2000,"first":2000,"last":0,"fall_ms":6000}}}"#;
    assert_eq!(data_of(summary), expected.split_whitespace().collect::<String>());
}

#[test]
fn correction_names_the_events_and_counts_the_added_readings() {
    let events = events(&[(1000, r#"{"a":1,"b":1}"#), (61_000, r#"{"a":1}"#), (500, r#"{"a":3}"#)]);
    let [(origin, summary)] = &summaries(&events, &SeriesTables::default(), 3)[..] else { panic!() };
    assert_eq!((origin.last_corrected_event, origin.last_event, summary.window), (Some(1), 3, MINUTE));
    assert_eq!([summary.series["a"].added, summary.series["b"].added], [1, 0]);
}

#[test]
fn only_events_that_consist_of_readings_are_summarizable() {
    let long_text = format!(r#"{{"t":1,"log":"{}"}}"#, "x".repeat(101));
    let waveform = format!(r#"{{"t":1,"wave":[{}0]}}"#, "0,".repeat(100));
    for (data, expected) in [
        (r#"{"t":1,"mode":"auto"}"#, true),
        ("21.5", true),
        (r#""21.5""#, true),
        (r#""the door was opened""#, false),
        ("{}", false),
        (&long_text, false),
        (&waveform, false),
    ] {
        assert_eq!(with_event(0, data, |event| is_summarizable(event, &mut |_| {})), expected, "{data}");
    }
}

#[test]
fn event_with_several_times_lies_in_several_windows() {
    let data =
        format!(r#"[{{"ts":{},"values":{{"t":1}}}},{{"ts":{START_MS},"values":{{"t":2}}}}]"#, START_MS - 120_000);
    assert_eq!(with_event(0, &data, windows_of), [Window::at(START_MS - 120_000, 60_000), MINUTE]);
}

#[test]
fn contradictory_summary_is_rejected() {
    let (_, summary) = summaries(&events(&[(5, "1"), (9, "2")]), &SeriesTables::default(), 1).remove(0);
    assert!(as_received(&summary, |json| json).is_some());
    for (right, wrong) in [
        ("[5,9]", "[9,5]"),
        (r#""count":2"#, r#""count":2,"fall_ms":5"#),
        ("[5,9]", "[5,60000]"),
        (r#""count":2"#, r#""count":0"#),
        (r#""count":2"#, r#""count":9223372036854775807"#),
        (r#""min":1"#, r#""min":3"#),
        (r#""max":2"#, r#""max":1e999"#),
        (r#""last":2"#, r#""last":"on""#),
    ] {
        assert_eq!(as_received(&summary, |json| json.replace(right, wrong)), None, "{wrong}");
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// Readings come in any order, with equal times, states and gaps.
    #[test]
    fn steps_from_summaries_equal_those_from_the_readings(
        readings in prop::collection::vec((0..600_i64, prop_oneof![
            6 => (-500..500).prop_map(|tenths| (f64::from(tenths) / 10.0).to_string()),
            1 => prop::sample::select(&["null", "true", "false", r#""on""#, r#""off""#, "9.9e37"][..]).prop_map(String::from),
        ]), 1..80)
    ) {
        let events: Vec<_> = readings.iter().map(|(halves, value)| (halves * 500, format!(r#"{{"v":{value}}}"#))).collect();
        let definition = Definition { is_counter: true, ..Definition::default() };
        let mut samples = Vec::new();
        for (offset_ms, data) in &events {
            with_event(*offset_ms, data, |event| for_each_reading(event, &mut |it| samples.push(Sample::of(&it, &definition))));
        }
        samples.sort_by_key(|sample| sample.at_ms);
        let direct: Vec<_> = summarize(&samples, |at_ms| at_ms / 60_000).into_iter().map(|(_, it)| it).collect();
        let received = summaries(&events, &SeriesTables::default(), 1).into_iter();
        let received: Vec<_> = received.map(|(_, it)| as_received(&it, |json| json).unwrap().series["v"].samples.clone()).collect();

        let bounds = Bounds::every(START_MS..START_MS + 360_000, 120_000);
        let activity: Activity = samples.iter().map(|sample| TimeSpan::at(sample.at_ms)).collect();
        let deadlines = Deadlines::without_pace(&activity, &definition);
        let [expected, actual] = [direct, received].map(|all| sum_up(all.iter(), &bounds, &definition, &deadlines, i64::MAX));
        prop_assert_eq!(&expected.changes, &actual.changes);
        for (expected, mut actual) in expected.steps.into_iter().zip(actual.steps) {
            if let Some((right, found)) = expected.numbers.zip(actual.numbers.as_mut()) {
                prop_assert!((right.mean - found.mean).abs() <= 1e-9 * right.mean.abs().max(1.0), "{right:?} {found:?}");
                found.mean = right.mean;
            }
            prop_assert_eq!(expected, actual);
        }
    }
}
