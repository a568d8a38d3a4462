//! Tests the charts from a gateway's summaries, mostly against those of a device whose events are delivered as they are.

use proptest::prelude::*;

use super::*;
use tidegate_readings::summaries::{Summarizer, Window};
use tidegate_store::stored::StoredEvent;

const QUARTER: i64 = 15 * MINUTE;

/// A gateway that sums up the device `summed`. The device `direct` delivers the same readings as they are.
struct Gateway<'r> {
    rig: &'r Rig,
    window_ms: i64,
    raw: Vec<Value>,
}

impl<'r> Gateway<'r> {
    fn new(rig: &'r Rig, window_ms: i64) -> Self {
        Self { rig, window_ms, raw: Vec::new() }
    }

    /// Returns the events that the gateway delivers for `readings`, whose times are relative to the start.
    fn receive(&mut self, readings: impl IntoIterator<Item = (i64, Value)>) -> Vec<Value> {
        let tables = SeriesTables::default();
        let mut summarizer = Summarizer::new(&tables);
        let first_new = self.raw.len() as u64;
        let mut delivered = Vec::new();
        for (offset_ms, value) in readings {
            let at_ms = self.rig.start + offset_ms;
            delivered.push(event("g", "direct", at_ms, json!({ "v": value })));
            self.raw.push(self.with_window(event("g", "summed", at_ms, json!({ "v": value }))));
            summarizer.include(Window::at(at_ms, self.window_ms), 0, first_new);
        }
        loop {
            for (number, line) in (0..).zip(self.raw.iter().map(Value::to_string)) {
                let (stored, time) = StoredEvent::parse(line.as_bytes()).unwrap();
                summarizer.add(&stored.view(time), self.window_ms, number);
            }
            if !summarizer.needs_another_pass() {
                break;
            }
        }
        for (origin, mut summary) in summarizer.finish() {
            summary.corrects = origin.last_corrected_event.map(|number| number.to_string());
            let data = serde_json::from_slice(&summary.to_event(String::new(), "g", "summed").data).unwrap();
            delivered.push(self.summary(origin.last_event, summary.window.start_ms, data));
        }
        delivered
    }

    fn summary(&self, id: u64, start_ms: i64, data: Value) -> Value {
        let mut summary = self.with_window(event("g", "summed", start_ms, data));
        summary["type"] = json!("tidegate.summary");
        summary["id"] = json!(id.to_string());
        summary
    }

    fn with_window(&self, mut event: Value) -> Value {
        event["extensions"] = json!({ "tgwindow": (self.window_ms / 1000).to_string() });
        event
    }
}

/// Returns a reading for each minute of the last `hours`.
fn each_minute(hours: i64) -> impl Iterator<Item = (i64, Value)> {
    (-hours * 60..0).map(|minute| (minute * MINUTE, json!(minute.rem_euclid(7))))
}

/// Returns the series in the last three hours.
fn steps(rig: &Rig, device: &str, step_ms: i64) -> Value {
    let selection = Selection {
        device: device.into(),
        from_ms: Some(rig.start - 3 * HOUR),
        to_ms: Some(rig.start),
        step: Some(StepLength::Millis(step_ms)),
        ..Selection::default()
    };
    json!(rig.history.chart(&selection, &FleetContext::default()).unwrap())["series"][0].take()
}

#[track_caller]
fn assert_same_steps(rig: &Rig, step_ms: i64) {
    let [mut summed, mut direct] = ["summed", "direct"].map(|device| steps(rig, device, step_ms));
    if direct["is_counter"] == true {
        let mut take =
            |field: &str| [&mut summed, &mut direct].map(|series| series[field].take().as_array().unwrap().clone());
        let marked = take("approximate").concat();
        let [found, right] = take("increases");
        assert_eq!(found.len(), right.len());
        for (found, right) in found.iter().zip(&right).filter(|(found, _)| !marked.contains(&found[0])) {
            assert!((found[1].as_f64().unwrap() - right[1].as_f64().unwrap()).abs() < 1e-9, "{found} {right}");
        }
    }
    for (found, right) in summed["points"].as_array_mut().unwrap().iter_mut().zip(direct["points"].as_array().unwrap())
    {
        assert!((found[2].as_f64().unwrap() - right[2].as_f64().unwrap()).abs() < 1e-9, "{found} {right}");
        found[2] = right[2].clone();
    }
    summed["summarized"] = json!([]);
    // A reading is not missed before its summary is due.
    summed["is_stale"] = direct["is_stale"].clone();
    assert_eq!(summed, direct);
}

fn rebuild(rig: &Rig) {
    rig.history.close_database();
    fs::remove_file(rig.dir.path().join("history.db")).unwrap();
    rig.store([]);
}

fn readings() -> impl Strategy<Value = Vec<(i64, Value)>> {
    let others = prop::sample::select(vec![json!(null), json!(true), json!("on"), json!("off")]);
    let value = prop_oneof![4 => (-50..500).prop_map(|number| json!(number)), 1 => others];
    prop::collection::vec(((-1080..0_i64).prop_map(|tens| tens * 10_000), value), 1..30)
}

proptest! {
    #![proptest_config(tidegate_common::cases!(16))]

    #[test]
    fn steps_from_summaries_equal_those_from_events(
        window_ms in prop::sample::select(vec![30_000, 90_000, 10 * MINUTE, QUARTER, HOUR]),
        rounds in prop::collection::vec((readings(), 0..90_usize), 1..4),
        counter in any::<bool>().prop_map(Some),
    ) {
        let rig = Rig::new(Settings::default());
        rig.history.set_tables(Arc::new(SeriesTables(vec![SeriesTable { counter, ..SeriesTable::default() }])));
        let mut gateway = Gateway::new(&rig, window_ms);
        let mut fetched = 0;
        for (readings, fetch_end) in rounds {
            let delivered = gateway.receive(readings);
            // Fetched events can be incomplete, and can come before their summary.
            let fetch_end = fetch_end.clamp(fetched, gateway.raw.len());
            rig.store(gateway.raw[fetched..fetch_end].to_vec());
            fetched = fetch_end;
            rig.store(delivered);
            assert_same_steps(&rig, window_ms.max(MINUTE) * if window_ms == 90_000 { 2 } else { 1 });
            assert_same_steps(&rig, HOUR);
        }
        rebuild(&rig);
        assert_same_steps(&rig, HOUR);
        (0..rig.stored_files.get()).for_each(|number| rig.delete_file(number));
        assert_same_steps(&rig, HOUR);
    }
}

#[test]
fn chart_has_whole_windows_until_their_events_are_fetched() {
    let rig = Rig::new(Settings::default());
    let mut gateway = Gateway::new(&rig, 10 * MINUTE);
    rig.store(gateway.receive(each_minute(2)));
    let describe = |range| {
        let series = &rig.series("summed", range)[0];
        json!([series["step_ms"], series["readings"], series["approximate"], series["summarized"]])
    };
    let since = |hours: i64| json!([[rig.start - hours * HOUR, rig.start, 10 * MINUTE]]);
    assert_eq!(describe(-2 * HOUR..0), json!([10 * MINUTE, 120, [], since(2)]));
    assert_eq!(steps(&rig, "summed", MINUTE)["approximate"].as_array().unwrap().len(), 120);

    let live = Selection { device: "summed".into(), from_ms: Some(rig.start - 25 * MINUTE), ..Selection::default() };
    let live = rig.history.chart(&live, &FleetContext::default()).unwrap().unwrap();
    assert_eq!((live.from_ms, live.device.series[0].approximate.len()), (rig.start - 30 * MINUTE, 0));

    rig.store(gateway.raw[..65].to_vec());
    assert_eq!(describe(-2 * HOUR..0), json!([10 * MINUTE, 120, [], since(1)]));
    let first_hour = |device| rig.series(device, -2 * HOUR..-HOUR);
    assert_eq!(first_hour("summed"), first_hour("direct"));
    let direct = first_hour("direct");
    rig.delete_file(0);
    assert_eq!(first_hour("summed"), direct, "fetched events outlive their summaries");
}

#[test]
fn event_within_a_summary_is_approximate_until_a_fetch() {
    let rig = Rig::new(Settings::default());
    let mut gateway = Gateway::new(&rig, QUARTER);
    let as_it_is =
        |offset_ms| ["summed", "direct"].map(|device| event("g", device, rig.start + offset_ms, json!({ "v": 50 })));
    rig.store(gateway.receive(each_minute(1)).into_iter().chain(as_it_is(-QUARTER - 1)));
    assert_same_steps(&rig, QUARTER);

    rig.store(as_it_is(-90_000));
    let series = steps(&rig, "summed", QUARTER);
    assert_eq!(json!([series["readings"], series["approximate"]]), json!([62, [rig.start - QUARTER]]));
    rig.store(gateway.raw.clone());
    assert_same_steps(&rig, QUARTER);
}

#[test]
fn new_marker_makes_summaries_approximate_until_a_fetch() {
    let rig = Rig::new(Settings::default());
    let mut gateway = Gateway::new(&rig, HOUR);
    let values = [(-2 * HOUR, [1, -127, 3]), (-HOUR, [-200, -127, 3])];
    let readings = values.iter().flat_map(|(start_ms, values)| (*start_ms..).zip(values.map(Value::from)));
    rig.store(gateway.receive(readings));
    let approximate = || steps(&rig, "summed", HOUR)["approximate"].take();

    rig.set_no_value(&[-127.0]);
    assert_eq!(approximate(), json!([rig.start - 2 * HOUR, rig.start - HOUR]));
    rig.store(gateway.raw.clone());
    assert_same_steps(&rig, HOUR);
    rig.delete_file(2);
    rebuild(&rig);
    assert_eq!(approximate()[0], rig.start - 2 * HOUR);
}

#[test]
fn device_is_not_stale_while_its_next_summary_is_due() {
    let rig = Rig::new(Settings::default());
    rig.store(Gateway::new(&rig, HOUR).receive((-12..0).map(|turn| (turn * 10 * MINUTE, json!(5)))));
    let stale =
        || rig.devices("g")["items"].as_array().unwrap().iter().map(|it| it["is_stale"].clone()).collect::<Value>();
    rig.run_for(HOUR);
    assert_eq!(stale(), json!([true, false]));
    rig.run_for(HOUR);
    assert_eq!(stale(), json!([true, true]));
}

#[test]
fn invalid_or_incomplete_summary_is_reported_and_listed() {
    let rig = Rig::new(Settings::default());
    let gateway = Gateway::new(&rig, HOUR);
    let omission = || rig.devices("g")["items"][0]["omission"].to_string();
    rig.store([gateway.summary(1, rig.start - HOUR, json!({ "events": "many" }))]);
    assert!(omission().contains("not valid"));
    let data = json!({ "events": 1, "omitted": 7, "span_ms": [0, 0], "series": {} });
    rig.store([gateway.summary(2, rig.start - HOUR, data)]);
    assert!(omission().contains("lacks 7 readings"));
    let page = rig.history.events(&Selection { device: "summed".into(), ..Selection::default() }).unwrap();
    assert_eq!(page.items.len(), 2);
}
