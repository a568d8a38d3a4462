//! Old readings are imported from files.

use std::ops::Range;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::plant::{Plant, words};

const HOURS_PER_MONTH: usize = 30 * 24;

/// Returns the gateway's answer, whatever its status.
fn post(plant: &Plant, path: &str, content_type: &str, body: &str) -> Value {
    let request = ureq::post(format!("{}{path}", plant.gateway.url())).config().http_status_as_error(false).build();
    let answer = request.content_type(content_type).send(body).unwrap().into_body().read_to_string().unwrap();
    serde_json::from_str(&answer).unwrap()
}

pub fn import(plant: &Plant, content: impl AsRef<[u8]>, options: &str) {
    plant.ok(&format!("devices import {} --gateway press-7 --yes {options}", plant.file("old.csv", content)));
}

/// Returns the sorted rows that the export of `device` has once all imports so far are stored.
fn exported_rows(plant: &Plant, device: &str) -> Vec<String> {
    // A gateway's imports are stored in their order.
    let marker = format!("marker-{}", Timestamp::now().as_nanosecond());
    import(plant, "time,n\n1612080000,1\n", &format!("--device {marker}"));
    plant.wait_output(&format!("export --device {marker}"), ",n,1");
    let mut rows: Vec<String> =
        plant.ok(&format!("export --device {device}")).lines().skip(1).map(str::to_owned).collect();
    rows.sort();
    rows
}

#[test]
fn file_of_a_logger_is_shown_confirmed_and_stored_once() {
    let mut plant = Plant::start();
    let start = Timestamp::from_second((Timestamp::now().as_second() / 86_400 - 365) * 86_400).unwrap();
    let time = |hour: usize| start + SignedDuration::from_hours(hour as i64);
    let chicago = TimeZone::get("America/Chicago").unwrap();
    let mut file = b"Logger 7\r\n\r\nNo,Date Time,Temp,\r\n".to_vec();
    for hour in 0..HOURS_PER_MONTH {
        let local = chicago.to_datetime(time(hour)).strftime("%m/%d/%Y %-I:%M %p").to_string();
        file.extend(format!("{hour},{local},{hour}.5 ").bytes().chain(*b"\xb0C,\r\n"));
    }
    let options = "--device freezer-2 --series Temp=temperature --time-zone America/Chicago";

    let shown =
        plant.fails(&format!("devices import {} {options}", plant.file("old.csv", &file)), "nothing was stored");
    let summary = format!("freezer-2 temperature °C 720 {start} {} 0.5 719.5", time(HOURS_PER_MONTH - 1));
    assert!(words(&shown).join(" ").contains(&summary), "{shown}");
    assert_eq!(exported_rows(&plant, "freezer-2"), [""; 0]);

    // The gateway takes no part. A stopped import has sent the start of the file, as the first one does here.
    plant.gateway.stop();
    import(&plant, &file, &format!("{options} --to {}", time(100)));
    import(&plant, &file, options);
    plant.wait_chart("freezer-2", "temperature", "719.5");
    import(&plant, &file, options);
    let expected =
        (0..HOURS_PER_MONTH).map(|hour| format!("{:.6},press-7,freezer-2,temperature,{hour}.5,,°C,,", time(hour)));
    assert_eq!(exported_rows(&plant, "freezer-2"), Vec::from_iter(expected));
    plant.server.wait_until("/v1/series?device=freezer-2", |chart| {
        chart["seen_ms"] == time(HOURS_PER_MONTH - 1).as_millisecond() && chart["clock_offset_ms"].is_null()
    });
    let audit = plant.server.get("/v1/audit?lane=telemetry").unwrap();
    assert!(audit["totals"]["delivered"] == 0 && !audit.to_string().contains("import"), "{audit}");
}

#[test]
fn tags_and_entities_become_devices_and_series_of_their_own() {
    let plant = Plant::start();
    import(
        &plant,
        "name,tags,time,value\nt,in=freezer,1612080000000000000,-18\nt,in=shop,1612080060000000000,22\n",
        "",
    );
    let entities =
        "entity_id,state,last_changed\nfreezer,-18,2021-01-31T08:00:00.000Z\nshop,22,2021-01-31T08:01:00.000Z\n";
    import(&plant, entities, "--device in=home");
    let rows = exported_rows(&plant, "in=*");
    let readings: Vec<String> =
        rows.iter().map(|row| row.split(',').skip(2).take(3).collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(readings, ["in=freezer t -18.0", "in=home freezer -18.0", "in=home shop 22.0", "in=shop t 22.0"]);
}

#[test]
fn erased_import_loads_whole_again() {
    let mut plant = Plant::start();
    let start = (Timestamp::now().as_second() / 86_400 - 30) * 86_400;
    let time = |hour: i64| Timestamp::from_second(start + hour * 3600).unwrap();
    let file = |last: i64| {
        let rows = (0..24).map(|hour| format!("{},{}\n", time(hour), if hour == 23 { last } else { hour }));
        format!("time,level\n{}", rows.collect::<String>())
    };
    let erase = |plant: &Plant, hours: Range<i64>| {
        plant.ok(&format!(
            "devices erase tank --from {} --to {} --reason wrong --yes",
            time(hours.start),
            time(hours.end)
        ));
    };
    import(&plant, file(99), "--device tank");
    plant.wait_chart("tank", "level", "99");
    // The corrected file, the same one again, and the same one after the erasure of a part.
    for hours in [0..24, 0..24, 20..24] {
        erase(&plant, hours);
        import(&plant, file(23), "--device tank");
        let rows = exported_rows(&plant, "tank");
        assert!(rows.len() == 24 && rows[23].contains(",23.0,"), "{rows:?}");
        plant.wait_chart("tank", "level", "23");
    }
}

#[test]
fn rules_judge_posted_csv_and_only_their_trial_judges_imports() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set too-warm --series temperature --above 5");
    let now = Timestamp::now().as_second();
    assert_eq!(
        post(&plant, "/v1/devices/live-1/events", "text/csv", &format!("time,temperature\n{now},7\n"))["accepted"],
        1
    );
    phone.wait_line("too-warm: live-1");

    let [earlier, later] = [now - 7200, now - 3600];
    import(&plant, format!("time,device,temperature\n{earlier},old-1,9\n{later},old-1,2\n{later},live-1,2\n"), "");
    plant.wait_chart("old-1", "temperature", "2");
    // This alert comes after any that the import could have caused.
    plant.post("live-2", json!({ "temperature": 7 }));
    phone.wait_line("too-warm: live-2");
    assert_eq!([phone.lines("old-"), phone.lines("RESOLVED")].concat(), [""; 0]);

    let (_, trial) = plant.run("alerts set another --series temperature --above 8 --dry-run");
    assert!(trial.contains("old-1") && !trial.contains("live-"), "{trial}");
}

#[test]
fn ndjson_lies_at_its_times_and_its_export_can_be_imported() {
    let plant = Plant::start();
    let line = json!({ "time": "2021-01-31 08:00", "device": "old", "on": true, "mode": "-a, b", "gone": null,
        "motor": { "heat": { "value": 20.5, "unit": "°C" } } });
    import(&plant, line.to_string(), "--time-zone UTC");
    let rows = exported_rows(&plant, "old");
    assert!(rows.len() == 4 && rows.iter().all(|row| row.starts_with("2021-01-31T08:00:00")), "{rows:?}");

    import(&plant, plant.ok("export --device old"), "--device copy");
    assert_eq!(exported_rows(&plant, "copy").join("\n"), rows.join("\n").replace(",old,", ",copy,"));
    assert_eq!(plant.events("copy").len(), 1);
}
