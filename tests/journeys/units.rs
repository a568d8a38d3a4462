//! Exports keep the units of a series apart, and sum it up by the month.

use jiff::tz::TimeZone;
use serde_json::json;

use crate::plant::Plant;

#[test]
fn change_of_unit_relabels_no_past_value_and_is_notified() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set frost --series t --below 5");
    let minute_ago = jiff::Timestamp::now().as_second() - 60;
    plant.post("fridge", json!([{ "n": "t", "v": 4, "u": "°C", "t": minute_ago }]));
    phone.wait_line("t is 4 °C, below 5");
    plant.post("cellar", json!({ "t": { "value": 9, "unit": "°C" } }));
    for device in ["fridge", "cellar"] {
        plant.post(device, json!({ "t": { "value": 39, "unit": "°F" } }));
    }
    plant.wait_chart("fridge", "t", "39");

    let mut steps = columns(&plant.ok("export --device fridge --step 1d --time-zone UTC"), &["min", "max", "unit"]);
    // Around midnight, a value also holds on a day without a reading, which has no extremes.
    steps.retain(|step| !step.starts_with(' '));
    assert_eq!(steps, ["39.0 39.0 °F", "4.0 4.0 °C"]);
    phone.wait_line("t has changed its unit from °C to °F");
}

#[test]
fn steps_of_a_month_follow_the_local_calendar() {
    let mut plant = Plant::start();
    let year = jiff::Timestamp::now().to_zoned_datetime(TimeZone::UTC).date().year() - 1;
    // The last reading of January in UTC is the first of February in Berlin.
    for (value, time) in ["01-15T12:00", "01-31T22:30", "01-31T23:30", "03-31T21:30", "03-31T22:30"].iter().enumerate()
    {
        let time: jiff::Timestamp = format!("{year}-{time}:00Z").parse().unwrap();
        plant.post("meter", json!([{ "n": "power", "v": value, "t": time.as_second() }]));
    }
    plant.wait_chart("meter", "power", "4");

    let csv = plant.ok("export --device meter --step 1mo --time-zone Europe/Berlin");
    let expected =
        ["01-01T00:00:00+01:00 2", "02-01T00:00:00+01:00 1", "03-01T00:00:00+01:00 1", "04-01T00:00:00+02:00 1"];
    assert_eq!(columns(&csv, &["start", "count"]), expected.map(|step| format!("{year}-{step}")));
    plant.fails("export --device meter --step month", "1mo for a month");
}

#[test]
fn steps_right_after_an_import_have_all_its_rows() {
    let plant = Plant::start();
    let start_s = (jiff::Timestamp::now().as_second() / 86_400 - 30) * 86_400;
    let rows: String = (0..1440).map(|minute| format!("{},{minute}\n", start_s + minute * 60)).collect();
    crate::imports::import(&plant, format!("time,level\n{rows}"), "--device tank");
    let csv = plant.ok("export --device tank --step 1d --time-zone UTC");
    assert_eq!(columns(&csv, &["max", "count"]), ["1439.0 1440"]);
}

/// Returns the columns with these `names` of each row, with spaces between them.
fn columns(csv: &str, names: &[&str]) -> Vec<String> {
    let mut lines = csv.lines();
    let header = lines.next().unwrap();
    let pick = |line: &str| {
        let cells = header.split(',').zip(line.split(',')).filter(|(name, _)| names.contains(name));
        cells.map(|(_, cell)| cell).collect::<Vec<_>>().join(" ")
    };
    lines.map(pick).collect()
}
