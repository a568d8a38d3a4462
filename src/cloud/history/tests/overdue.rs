//! Tests that an overdue value is no value, in lists, sites and charts.

use super::*;
use crate::context::GatewayContext;
use crate::device_counts::DeviceCounter;
use crate::key_values::{self, SiteRules};
use tidegate_api::history::DeviceView;
use tidegate_common::formats::Sample;

/// Returns an event of the device `d` for every ten minutes in `range`, which is relative to the start.
fn every_ten_minutes(rig: &Rig, range: Range<i64>, data: &Value) -> Vec<Value> {
    range.step_by(10 * MINUTE as usize).map(|offset_ms| event("g", "d", rig.start + offset_ms, data.clone())).collect()
}

/// Lets `events` reach their gateway at a time that is relative to the start.
fn uploaded(rig: &Rig, mut events: Vec<Value>, offset_ms: i64) -> Vec<Value> {
    for event in &mut events {
        event["extensions"] = json!({ "tgreceived": Timestamp::from_unix_ms(rig.start + offset_ms) });
    }
    events
}

fn imported(mut event: Value) -> Value {
    event["extensions"] = json!({ "tgimported": "true" });
    event
}

/// Returns the state of the device, and the names of its stale series.
fn state(rig: &Rig) -> Value {
    let device = rig.devices("g")["items"][0].take();
    let stale = device["series"].as_array().unwrap().iter().filter(|series| series["is_stale"] == true);
    json!([device["state"], stale.map(|series| series["name"].clone()).collect::<Value>()])
}

fn last_step_ms(rig: &Rig, series: &Value) -> i64 {
    series["points"].as_array().unwrap().last().unwrap()[0].as_i64().unwrap() - rig.start
}

#[test]
fn logger_that_dies_on_its_first_day_is_stale_after_half_an_hour() {
    let rig = Rig::new(Settings::default());
    rig.store(every_ten_minutes(&rig, -8 * HOUR..1, &json!({ "t": -19.9 })));
    let stale_devices = || DeviceCounter::default().count(&rig.history).unwrap()["g"].stale;
    rig.run_for(29 * MINUTE);
    assert_eq!((state(&rig), stale_devices()), (json!(["ok", []]), 0));
    rig.run_for(2 * MINUTE);
    assert_eq!((state(&rig), stale_devices()), (json!(["stale", ["t"]]), 1));

    let site = SiteRules { gateway: "g".into(), local_rules: Vec::new() };
    let tiles = key_values::choose(&rig.history, &site, 4, &FleetContext::default()).unwrap();
    assert!(tiles[0].series[0].is_stale);
    rig.run_for(12 * HOUR);
    assert_eq!(last_step_ms(&rig, &rig.series("d", 0..10 * HOUR)[0]), 29 * MINUTE);
}

#[test]
fn chart_ends_where_its_gateway_went_offline() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start, json!({ "open": false }))]);
    rig.run_for(12 * HOUR);
    let mut fleet = FleetContext::default();
    let offline = GatewayContext { offline_since_ms: Some(rig.start + HOUR), ..GatewayContext::default() };
    fleet.gateways.insert("g".into(), offline);
    let selection = Selection {
        device: "d".into(),
        from_ms: Some(rig.start),
        to_ms: Some(rig.start + 10 * HOUR),
        ..Selection::default()
    };
    let chart = json!(rig.history.chart(&selection, &fleet).unwrap());
    assert_eq!(last_step_ms(&rig, &chart["series"][0]), HOUR - MINUTE);
    assert_eq!(last_step_ms(&rig, &rig.series("d", 0..10 * HOUR)[0]), 10 * HOUR - MINUTE);
}

#[test]
fn lost_field_is_stale_while_its_device_sends_others() {
    let rig = Rig::new(Settings::default());
    rig.store(every_ten_minutes(&rig, -10 * DAY..-9 * DAY, &json!({ "t": -20, "rssi": -70 })));
    rig.store(every_ten_minutes(&rig, -9 * DAY..1, &json!({ "rssi": -70 })));
    assert_eq!(state(&rig), json!(["ok", ["t"]]));
    assert_eq!(last_step_ms(&rig, &rig.series("d", -30 * DAY..0)[1]), -9 * DAY);
    assert_eq!(rig.series("d", -8 * DAY..0)[1]["points"], json!([]));
}

#[test]
fn backlog_fills_the_gap_and_changes_the_known_pace() {
    let rig = Rig::new(Settings::default());
    let data = json!({ "t": 4 });
    rig.store(every_ten_minutes(&rig, -12 * HOUR..-8 * HOUR, &data));
    rig.store(every_ten_minutes(&rig, -4 * HOUR..-HOUR, &data));
    let steps = || rig.series("d", -12 * HOUR..-2 * HOUR)[0]["points"].as_array().unwrap().len();
    assert_eq!((state(&rig), steps()), (json!(["ok", []]), 600 - 220));

    // The database stays open, as in a running server.
    let tables = SeriesTables::default();
    let mut batch = batch::Batch::new(&tables, rig.start, 0);
    for line in every_ten_minutes(&rig, -8 * HOUR..-4 * HOUR, &data).iter().map(Value::to_string) {
        let (stored, time) = tidegate_store::stored::StoredEvent::parse(line.as_bytes()).unwrap();
        batch.add(&stored, time, rig.start);
    }
    rig.history.with_database(|database| database.add(&batch)).unwrap();
    assert_eq!((state(&rig), steps()), (json!(["stale", ["t"]]), 600));
}

#[test]
fn door_lives_as_long_as_its_device() {
    let rig = Rig::new(Settings::default());
    let data = json!({ "t": 4 });
    rig.store([event("g", "d", rig.start - 5 * DAY, json!({ "door": "shut" }))]);
    rig.store(every_ten_minutes(&rig, -5 * DAY..-6 * HOUR + 1, &data));
    let states = || rig.series("d", -DAY..0)[1]["states"].take();
    let shut = json!([rig.start - DAY, "shut"]);
    let silent = json!([rig.start - 6 * HOUR + 30 * MINUTE, null]);
    assert_eq!((state(&rig), states()), (json!(["stale", ["t", "door"]]), json!([shut, silent])));

    rig.store(every_ten_minutes(&rig, -HOUR..1, &data));
    assert_eq!((state(&rig), states()), (json!(["ok", []]), json!([shut, silent, [rig.start - HOUR, "shut"]])));

    // After more than 25 hours, the door must tell its state again.
    rig.run_for(2 * DAY);
    rig.store(every_ten_minutes(&rig, 2 * DAY - HOUR..2 * DAY, &data));
    assert_eq!(state(&rig), json!(["ok", ["door"]]));
    assert_eq!(rig.series("d", 2 * DAY - HOUR..2 * DAY)[1]["states"], json!([]));
}

#[test]
fn logger_that_uploads_every_six_hours_is_not_late() {
    let rig = Rig::new(Settings::default());
    for round in 0..5 {
        let now_ms = round * 6 * HOUR;
        rig.store(uploaded(&rig, every_ten_minutes(&rig, now_ms - 6 * HOUR..now_ms, &json!({ "t": 4 })), now_ms));
        rig.run_for(6 * HOUR);
        assert_eq!(state(&rig), json!(["ok", []]), "round {round}");
    }
    rig.run_for(12 * HOUR + MINUTE);
    assert_eq!(state(&rig), json!(["stale", ["t"]]));
    assert_eq!(rig.history.progress().quarantined, [""; 0], "the checksum covers the uploads");
}

#[test]
fn upload_excuses_neither_an_earlier_death_nor_a_live_logger() {
    let data = json!({ "t": 4 });
    let dead = Rig::new(Settings::default());
    dead.store(uploaded(&dead, every_ten_minutes(&dead, -9 * HOUR..-HOUR, &data), 0));
    assert_eq!(state(&dead), json!(["stale", ["t"]]));

    let live = Rig::new(Settings::default());
    live.store(uploaded(&live, every_ten_minutes(&live, -9 * HOUR..-2 * HOUR, &data), -2 * HOUR));
    live.store(every_ten_minutes(&live, -2 * HOUR..-HOUR, &data));
    assert_eq!(state(&live), json!(["stale", ["t"]]));
}

#[test]
fn daily_reading_holds_for_three_days() {
    let rig = Rig::new(Settings::default());
    rig.store((0..12).map(|days_ago| event("g", "d", rig.start - days_ago * DAY, json!({ "level": 40 }))));
    rig.run_for(3 * DAY - MINUTE);
    assert_eq!(state(&rig), json!(["ok", []]));
    rig.run_for(DAY);
    assert_eq!(state(&rig), json!(["stale", ["level"]]));
    assert_eq!(last_step_ms(&rig, &rig.series("d", -20 * DAY..4 * DAY)[0]), 3 * DAY - HOUR);
}

#[test]
fn silent_after_turns_the_pace_off() {
    let rig = Rig::new(Settings::default());
    let table = SeriesTable { silent_after_ms: Some(25 * HOUR), ..SeriesTable::default() };
    rig.history.set_tables(Arc::new(SeriesTables(vec![table])));
    rig.store(every_ten_minutes(&rig, -20 * HOUR..-12 * HOUR, &json!({ "t": 4 })));
    assert_eq!(state(&rig), json!(["ok", []]));
    assert_eq!(last_step_ms(&rig, &rig.series("d", -HOUR..0)[0]), -MINUTE);
}

#[test]
fn import_revives_no_device_in_any_order() {
    for order in [[0, 1], [1, 0]] {
        let rig = Rig::new(Settings::default());
        let data = json!({ "t": 4 });
        let mut live = every_ten_minutes(&rig, -9 * HOUR..-HOUR, &data);
        live.extend(["dead", "removed"].map(|device| event("g", device, rig.start - 5 * MINUTE, data.clone())));
        live.push(event("g", "dead", rig.start - 4 * MINUTE, json!({ "status": "offline" })));
        let rows = ["d", "dead", "file", "removed"].map(|device| imported(event("g", device, rig.start, data.clone())));
        let rounds = [live, rows.to_vec()];
        for index in order {
            rig.store(rounds[index].clone());
        }
        let states = || {
            let query = DeviceQuery { includes_removed: true, ..DeviceQuery::default() };
            let page = rig.history.devices(&query, &FleetContext::default()).unwrap();
            let state = |view: &DeviceView| format!("{:?} {}", view.state, view.series[0].is_stale);
            (Vec::from_iter(page.items.iter().map(state)), page.states.stale)
        };
        rig.history.note_removal("g", "removed", rig.start - 3 * MINUTE).unwrap();
        assert_eq!(states(), (["Stale true", "Stale true", "Ok false", "Removed true"].map(String::from).into(), 2));

        rig.store([event("g", "dead", rig.start - MINUTE, data)]);
        assert_eq!(states().0[1], "Ok false");
        assert_eq!(rig.history.progress().quarantined, [""; 0], "the checksum covers the imports");
    }
}

#[test]
fn sample_gains_the_tables_of_uploads_and_imports_and_stays_intact() {
    // 2026-12-23T05:00:00Z, an hour after the sample's last reading.
    let rig = Rig::starting_at(1_798_002_000_000, Settings::default());
    let connect = || rusqlite::Connection::open(rig.dir.path().join("history.db")).unwrap();
    connect().execute_batch(&Sample::named("history.sql").text()).unwrap();
    let reading = |ago_ms: i64| event("press-7", "pump-3", rig.start - ago_ms, json!({ "bar": 3 }));
    // The sample's bookmark has read two files.
    rig.write_file([]);
    rig.write_file([]);
    rig.store(uploaded(&rig, vec![reading(30 * MINUTE)], 0).into_iter().chain([imported(reading(MINUTE))]));
    assert_eq!(rig.history.progress().quarantined, [""; 0]);
    assert_eq!(arrived(&rig.series("pump-3", -3 * HOUR..0)[0]).len(), 4);

    rig.history.close_database();
    let row = |query: &str| connect().query_row(query, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(row("select concat(user_version) from pragma_user_version"), "8");
    assert_eq!(
        row("select concat_ws(' ', series, first_ms, last_ms, delay_ms) from uploads"),
        "1 1798002000000 1798002000000 1800000"
    );
    assert_eq!(
        row("select concat_ws(' ', device, imported_ms, live_ms) from imports"),
        "1 1798001940000 1798000200000"
    );
}
