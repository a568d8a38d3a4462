//! Old readings are imported from files.

use std::process::Command;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::pages::code_blocks;
use crate::plant::{Plant, wait};

const HOURS_PER_YEAR: usize = 365 * 24;
const NDJSON: &str = "application/x-ndjson";

/// Returns the gateway's answer, whatever its status.
fn post(plant: &Plant, path: &str, content_type: &str, body: &str) -> Value {
    let request = ureq::post(format!("{}{path}", plant.gateway.url())).config().http_status_as_error(false).build();
    let answer = request.content_type(content_type).send(body).unwrap().into_body().read_to_string().unwrap();
    serde_json::from_str(&answer).unwrap()
}

pub fn post_csv(plant: &Plant, device: &str, body: &str) -> Value {
    post(plant, &format!("/v1/devices/{device}/events"), "text/csv", body)
}

/// Runs the command of the guide on a file with `content`.
fn import_as_documented(plant: &Plant, content: &str) -> Value {
    let page = std::fs::read_to_string("docs/how-to/import.md").unwrap();
    let (_, command) = code_blocks(&page).find(|block| block.1.starts_with("curl ")).unwrap();
    let file = plant.file("old.csv", content);
    let command = command.replace("http://127.0.0.1:8800", &plant.gateway.url()).replace("old.csv", &file);
    let output = Command::new("sh").args(["-c", &command]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Waits until the export of `selection` has at least `count` rows, and returns them sorted.
fn exported_rows(plant: &Plant, selection: &str, count: usize) -> Vec<String> {
    let export = || plant.ok(&format!("export --from 2020-01-01 {selection}"));
    let csv = wait(export, |csv| csv.lines().count() > count);
    let mut rows: Vec<String> = csv.lines().skip(1).map(str::to_owned).collect();
    rows.sort();
    rows
}

#[test]
fn year_from_a_spreadsheet_reaches_chart_and_export_once() {
    let mut plant = Plant::with("[[summary]]\ndevice = 'freezer-*'\nevery = '1h'");
    let start = Timestamp::from_second((Timestamp::now().as_second() / 86_400 - 3 * 365) * 86_400).unwrap();
    let time = |hour: usize| start + SignedDuration::from_hours(hour as i64);
    let berlin = TimeZone::get("Europe/Berlin").unwrap();
    let mut file = "\u{feff}Time;temperature;door\r\n".to_owned();
    for hour in 0..HOURS_PER_YEAR {
        file += &format!("{};{hour},5;\r\n", berlin.to_datetime(time(hour)).strftime("%d.%m.%Y %H:%M"));
    }

    let refusal = import_as_documented(&plant, &format!("{file}Total;1;\r\n"));
    assert_eq!(refusal["line"], HOURS_PER_YEAR + 2, "{refusal}");
    let answer = import_as_documented(&plant, &file);
    assert!(answer["accepted"] == HOURS_PER_YEAR && answer["repeated"].is_null(), "{answer}");
    assert_eq!(import_as_documented(&plant, &file)["repeated"], HOURS_PER_YEAR);

    plant.wait_chart("freezer-2", "temperature", "8759.5");
    for (hour, row) in exported_rows(&plant, "--device freezer-2", HOURS_PER_YEAR).iter().enumerate() {
        assert_eq!(*row, format!("{:.6},press-7,freezer-2,temperature,{hour}.5,,,,", time(hour)));
    }
    let first_day = format!("export --from {start} --to {} --step 1d --time-zone UTC", time(24));
    plant.wait_output(&first_day, "temperature,0.5,12");
    plant.server.wait_until("/v1/series?device=freezer-2", |chart| {
        chart["seen_ms"] == time(HOURS_PER_YEAR - 1).as_millisecond() && chart["clock_offset_ms"].is_null()
    });
}

#[test]
fn import_raises_and_ends_no_alert() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set quiet --when silent --series level --for 1s");
    plant.ok("alerts set too-warm --series temperature --above 30");
    let hour_ago = Timestamp::now().as_second() - 3600;
    let warm = json!({ "time": hour_ago, "temperature": 35, "level": 1 });
    plant.post("live-1", warm.clone());
    phone.wait_line("too-warm: live-1");
    phone.wait_line("quiet: live-1");

    for (device, temperature) in [("live-1", 20), ("old-1", 40)] {
        let answer = post_csv(&plant, device, &format!("time,temperature,level\n{hour_ago},{temperature},1\n"));
        assert_eq!(answer["accepted"], 1, "{answer}");
    }
    assert_eq!(post(&plant, "/v1/devices/old-2/events?import=true", NDJSON, &warm.to_string())["accepted"], 1);
    // These alerts come after any that the imports could have caused.
    post(&plant, "/v1/devices/live-2/events", NDJSON, &warm.to_string());
    phone.wait_line("too-warm: live-2");
    phone.wait_line("quiet: live-2");
    assert_eq!([phone.lines("old-"), phone.lines("RESOLVED")].concat(), [""; 0]);

    plant.wait_chart("live-2", "temperature", "35");
    plant.wait_chart("live-1", "temperature", "35");
    let dry_run = plant.wait_output("alerts set another --series temperature --above 30 --dry-run", "live-2");
    assert!(!dry_run.contains("old-"), "{dry_run}");
}

#[test]
fn ndjson_lies_at_its_times_and_its_export_can_be_imported() {
    let plant = Plant::start();
    let line = json!({ "time": "2021-01-31 08:00", "device": "old", "on": true, "mode": "-a, b", "gone": null,
        "motor": { "heat": { "value": 20.5, "unit": "°C" } } });
    post(&plant, "/v1/events?import=true&time_zone=UTC", NDJSON, &line.to_string());
    let rows = exported_rows(&plant, "", 4);
    assert!(rows.len() == 4 && rows.iter().all(|row| row.starts_with("2021-01-31T08:00:00")), "{rows:?}");

    let export = plant.ok("export --from 2020-01-01").replace(",old,", ",copy,");
    assert_eq!(post(&plant, "/v1/events", "text/csv", &export)["accepted"], 1);
    assert_eq!(exported_rows(&plant, "--device copy", 4).join("\n"), rows.join("\n").replace(",old,", ",copy,"));
}
