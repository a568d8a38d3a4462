//! Tests `tidegate export` to `.xlsx`, and its patterns for devices.

use serde_json::{Value, json};

use super::{HOUR_MS, MINUTE_MS, start_site};
use crate::support::python::read_sheets;
use crate::support::site::Site;

/// 2025-10-26T02:00:00+02:00. An hour later, it is 02:00 again in Berlin.
const REPEATED_HOUR_MS: i64 = 1_761_436_800_000;

fn export(site: &Site, options: &str) -> Value {
    let file = site.path("export.xlsx");
    let line = format!("export --device freezer-* --time-zone Europe/Berlin {options} --out {}", file.display());
    assert_eq!(site.cli(0, &line.split_whitespace().collect::<Vec<_>>()).0, 0);
    read_sheets(&file)
}

#[test]
#[ignore = "needs Python"]
fn spreadsheet_has_local_times_and_a_column_for_each_series() {
    // Without a limit by age, the test also passes in ten years.
    let site = start_site("spreadsheets", "[history]\nkeep_for = \"7300d\"");
    let events = [
        ("freezer-2", HOUR_MS, json!({ "t": -20, "note": "=1+1" })),
        ("freezer-1", 0, json!({ "t": { "value": 1.234, "unit": "°C" } })),
        ("freezer-1", HOUR_MS, json!({ "t": -18 })),
        ("freezer-1", HOUR_MS + 30 * MINUTE_MS, json!({ "t": -17 })),
        ("freezer-2", 2 * HOUR_MS + 1, json!({ "t": null, "note": "12e4" })),
        ("freezer-2", 2 * HOUR_MS + 1, json!({ "note": "12e4" })),
        ("freezer-2", -3 * HOUR_MS, json!({ "note": "the day before" })),
        ("old-freezer-3", 0, json!({ "t": 5 })),
    ];
    let count = events.len();
    site.gateways[0].post_readings(events.map(|(device, ms, data)| (device, REPEATED_HOUR_MS + ms, data.to_string())));
    site.wait_history(count);

    let time = "Time (Europe/Berlin)";
    let [first, note, second] = ["1 / t (°C)", "2 / note", "2 / t"].map(|end| format!("press-7 / freezer-{end}"));
    let readings = json!([
        [time, "UTC offset", "Remarks", first, note, second],
        ["2025-10-26 02:00:00.000", "+02:00", null, 1.234, null, null],
        ["2025-10-26 02:00:00.000", "+01:00", null, -18.0, "=1+1", -20.0],
        ["2025-10-26 02:30:00.000", "+01:00", null, -17.0, null, null],
        ["2025-10-26 03:00:00.001", "+01:00", null, null, "12e4", null],
        ["2025-10-26 03:00:00.001", "+01:00", null, null, "12e4", null],
    ]);
    let mut sheets = export(&site, "--from 2025-10-26");
    assert_eq!(sheets["Readings"].take(), readings);

    let hours = |second_hour: f64| {
        json!([
            [time, "UTC offset", "Remarks", "freezer-1 / t (°C)", "freezer-2 / t"],
            ["2025-10-26 02:00:00.000", "+02:00", null, 1.234, null],
            ["2025-10-26 02:00:00.000", "+01:00", null, second_hour, -20.0],
        ])
    };
    let sheets = export(&site, "--step 1h --series t --from 2025-10-26 --to 2025-10-26T03:00");
    for (sheet, second_hour) in [("Values", -17.5), ("Minimum", -18.0), ("Maximum", -17.0)] {
        assert_eq!(sheets[sheet], hours(second_hour));
    }
    let silent_hour = export(&site, "--step 1h --series t --from 2025-10-26 --to 2025-10-26T04:00")["Values"][3].take();
    let remark = "no reading: freezer-1 / t, freezer-2 / t";
    assert_eq!(silent_hour, json!(["2025-10-26 03:00:00.000", "+01:00", remark, null, null]));
}
