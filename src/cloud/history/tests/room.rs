//! Tests how gateways share history's room.

use super::super::database::activity::SPAN_BYTES;
use super::super::database::recent::{CRC_BYTES, stored_bytes};
use super::*;

fn small_rig() -> Rig {
    let rig = Rig::new(Settings { max_bytes: Some(1 << 20), ..Settings::default() });
    rig.store((1..=480).map(|hours_ago| event("healthy", "pump", rig.start - hours_ago * HOUR, json!({"bar": 2.5}))));
    rig.store((0..20).map(|number| event("healthy", &format!("valve-{number}"), rig.start, json!(1))));
    rig
}

fn assert_only_hog_is_cut(rig: &Rig) {
    assert!(rig.history.with_database(|database| database.fill_ratio()).unwrap() <= 1.0);
    assert_eq!(rig.kept_quarter_hours("pump"), 480);
    assert_eq!(rig.history.cuts(Some("healthy")).unwrap(), [""; 0]);
    assert_bytes_are_counted(rig);
}

/// Asserts that the counts of all gateways add up to the rows in the database and the files.
pub fn assert_bytes_are_counted(rig: &Rig) {
    let shares = rig.history.with_database(|database| database.shares().all()).unwrap();
    rig.history.close_database();
    let sql = rusqlite::Connection::open(rig.dir.path().join("history.db")).unwrap();
    let mut lengths = sql.prepare("select length(buckets) from blocks").unwrap();
    let lengths = lengths.query_map([], |row| row.get::<_, u32>(0)).unwrap();
    let block_bytes: i64 = lengths.map(|length| stored_bytes(length.unwrap() as usize - CRC_BYTES)).sum();
    let spans: i64 = sql.query_row("select count(*) from activity", [], |row| row.get(0)).unwrap();
    let file_bytes: i64 = periods::files(rig, "").values().map(|content| content.len() as i64).sum();
    assert_eq!(
        shares.iter().map(|(_, share)| share.value_bytes()).sum::<i64>(),
        file_bytes + block_bytes + spans * SPAN_BYTES
    );
}

#[test]
fn gateway_whose_newest_values_fill_history_keeps_only_its_last_ones() {
    let rig = small_rig();
    let states = |step: i64| Value::from_iter((0..200).map(|series| (format!("s{series}"), format!("x{step:099}"))));
    rig.store((0..24).map(|step| event("hog", "panel", rig.start + step * 7500, states(step))));
    let cuts = rig.history.cuts(Some("hog")).unwrap();
    assert!(cuts[0].contains("for hog it keeps only the last values; raise history.max_bytes"), "{cuts:?}");
    assert_eq!(rig.series("panel", 0..HOUR)[0]["readings"], 24, "the chart reads the stored events");
    assert_only_hog_is_cut(&rig);
}

#[test]
fn few_series_with_values_in_the_future_cost_no_other_gateway() {
    let rig = small_rig();
    let data = json!({"a": 1.0 / 3.0, "b": 1.0 / 7.0, "c": 1.0 / 9.0});
    rig.store((1..=6000).map(|step| event("hog", "clock", rig.start + step * 2 * DAY, data.clone())));
    assert!(rig.history.cuts(None).unwrap()[0].contains("for hog it keeps"));
    assert_only_hog_is_cut(&rig);
}

#[test]
fn activity_of_a_device_without_series_costs_no_other_gateway() {
    let rig = small_rig();
    rig.store((0..300).map(|number| event("hog", &format!("d{number}"), rig.start, json!({}))));
    let readings = |first: i64| {
        let reading = |step: i64| json!({"ts": rig.start + step * 2 * HOUR, "values": {"refused": 1}});
        Value::from_iter((first..first + 2000).map(reading))
    };
    rig.store((0..30).map(|number| event("hog", "d0", rig.start, readings(number * 2000))));
    assert_only_hog_is_cut(&rig);
}

#[test]
fn bytes_stay_counted_through_repairs_and_expiry() {
    let rig = Rig::new(Settings { keep_for: Duration::from_secs(10 * 86_400), ..Settings::default() });
    let reading = |device, minutes_ago: i64| event("g", device, rig.start - minutes_ago * MINUTE, json!(minutes_ago));
    rig.store((0..12_000).step_by(20).map(|minutes_ago| reading("stays", minutes_ago)));
    rig.store([reading("stays", 30), reading("gone", 11_000), reading("gone", 12_000), reading("gone", 11_950)]);
    rig.run_for(8 * DAY);
    rig.store([]);
    assert_eq!(rig.devices("g")["total"], 1);
    assert_bytes_are_counted(&rig);
}

#[test]
fn growth_of_a_few_days_predicts_the_size_after_a_month() {
    let store_days = |days: i64| {
        // The size swings with the open period of hours, which is three days old at this time.
        let rig = Rig::starting_at(1_797_379_200_000, Settings::default());
        let data = |step: i64| Value::from_iter((1..=20).map(|n| (format!("s{n}"), (step * n % 977) as f64 / 10.0)));
        rig.store((-days * 96..0).map(|step| event("g", "d", rig.start + step * 15 * MINUTE, data(step))));
        rig.history.growth().unwrap()
    };
    let predicted = store_days(3).bytes_after((27 * DAY) as f64);
    let ratio = predicted / store_days(30).bytes;
    assert!((0.8..1.25).contains(&ratio), "{ratio}");
}
