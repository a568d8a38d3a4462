//! Tests the order, the filters and the states of the list of devices.

use super::*;
use crate::context::GatewayContext;
use crate::listing::Order;
use tidegate_api::history::DeviceState;
use tidegate_readings::rules::Severity;

fn names(rig: &Rig, query: &DeviceQuery, fleet: &FleetContext) -> Vec<String> {
    rig.history.devices(query, fleet).unwrap().items.into_iter().map(|view| view.device).collect()
}

#[test]
fn order_and_filters_cover_all_pages() {
    let rig = Rig::new(Settings::default());
    rig.store((0..120).map(|number| event("g", &format!("d{number:03}"), rig.start, json!({ "t": number }))));
    rig.store([event("g", "a-door", rig.start, json!({ "open": true })), event("h", "far", rig.start, json!(1))]);
    let severities = [("d117".to_owned(), Severity::Warning), ("d118".to_owned(), Severity::Critical)].into();
    let mut fleet = FleetContext::default();
    fleet.gateways.insert("g".into(), GatewayContext { severities, ..GatewayContext::default() });
    fleet.gateways.insert("h".into(), GatewayContext { offline_since_ms: Some(0), ..GatewayContext::default() });

    let by_state = DeviceQuery { order: Order::State, ..DeviceQuery::default() };
    assert_eq!(names(&rig, &by_state, &fleet)[..4], ["d118", "d117", "far", "a-door"]);
    let warmest = DeviceQuery { order: Order::Value("t".into()), is_descending: true, ..DeviceQuery::default() };
    assert_eq!(names(&rig, &warmest, &fleet)[..2], ["d119", "d118"]);
    assert_eq!(names(&rig, &DeviceQuery { offset: 119, ..warmest }, &fleet), ["d000", "a-door", "far"]);
    let warned = DeviceQuery { state: Some(DeviceState::Warning), ..DeviceQuery::default() };
    let page = json!(rig.history.devices(&warned, &fleet).unwrap());
    assert_eq!(page["total"], 1);
    assert_eq!(page["states"], json!({ "critical": 1, "warning": 1, "stale": 1, "info": 0, "ok": 119, "removed": 0 }));
}

#[test]
fn device_is_stale_by_its_pace_or_its_table() {
    let rig = Rig::new(Settings::default());
    let reading = |device, ago| event("g", device, rig.start - ago, json!({ "t": 1 }));
    rig.store((0..60).rev().map(|step| reading("steady", 2 * HOUR + step * 30 * MINUTE)));
    rig.store([reading("rare", 20 * HOUR), reading("silent", 26 * HOUR), reading("fresh", MINUTE)]);
    let stale = DeviceQuery { state: Some(DeviceState::Stale), ..DeviceQuery::default() };
    assert_eq!(names(&rig, &stale, &FleetContext::default()), ["silent", "steady"]);

    let table = |device: &str, series: &str, silent_after_ms| SeriesTable {
        device: device.into(),
        series: series.into(),
        silent_after_ms: Some(silent_after_ms),
        ..SeriesTable::default()
    };
    let tables = vec![table("s*", "*", 2 * DAY), table("rare", "t", 10 * HOUR), table("*", "other", HOUR)];
    rig.history.set_tables(Arc::new(SeriesTables(tables)));
    rig.store([]);
    assert_eq!(names(&rig, &stale, &FleetContext::default()), ["rare"]);
}

#[test]
fn hidden_series_take_no_place_and_a_search_finds_their_label() {
    let rig = Rig::new(Settings::default());
    let hidden = SeriesTable { series: "a*".into(), hidden: Some(true), ..SeriesTable::default() };
    let labeled = SeriesTable { series: "a7".into(), label: Some("Öl".into()), ..SeriesTable::default() };
    rig.history.set_tables(Arc::new(SeriesTables(vec![hidden, labeled])));
    let mut data: serde_json::Value = (0..20).map(|number| (format!("a{number}"), json!(1))).collect();
    data["t"] = json!(4);
    rig.store([event("g", "d", rig.start, data)]);

    let page = rig.history.devices(&DeviceQuery::default(), &FleetContext::default()).unwrap();
    assert_eq!(page.columns, ["t"]);
    assert_eq!((page.items[0].total, page.items[0].hidden), (1, 20));
    let search = Selection { device: "d".into(), name: "öl".into(), ..Selection::default() };
    let chart = rig.history.chart(&search, &FleetContext::default()).unwrap().unwrap();
    assert_eq!(chart.device.series[0].name, "a7");
}

#[test]
fn device_counts_as_removed_until_it_sends_again() {
    let rig = Rig::new(Settings::default());
    let reading = |device, ago| event("g", device, rig.start - ago, json!({ "t": 1 }));
    let devices = ["back", "silent", "straggler"];
    rig.store(devices.map(|device| reading(device, 2 * DAY)));
    rig.store([reading("back", MINUTE), reading("straggler", HOUR - 2000)]);
    for device in devices {
        rig.history.note_removal("g", device, rig.start - HOUR).unwrap();
    }
    // The server's clock was ahead at this removal.
    rig.history.note_removal("g", "back", rig.start + 400 * DAY).unwrap();

    let list = |query| rig.history.devices(&query, &FleetContext::default()).unwrap();
    assert_eq!(list(DeviceQuery::default()).total, 1);
    let page = list(DeviceQuery { includes_removed: true, ..DeviceQuery::default() });
    let states: Vec<DeviceState> = page.items.iter().map(|view| view.state).collect();
    assert_eq!(states, [DeviceState::Ok, DeviceState::Removed, DeviceState::Removed]);
    assert_eq!((page.states.stale, page.states.removed), (0, 2));
}
