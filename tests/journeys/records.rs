//! A month's record tells an inspector what was measured, what was not, and who has answered each alarm.

use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _, ZonedDateTime};
use serde_json::{Value, json};

use crate::plant::Plant;
use tidegate_support::python::read_sheets;

const ZONE: &str = "Asia/Tokyo";
const HOUR_S: i64 = 3600;

#[test]
#[ignore = "needs Python"]
fn record_has_names_gaps_doors_and_meters() {
    let mut plant = Plant::start();
    let today = local(Timestamp::now().as_millisecond()).date();
    let first = today.first_of_month().checked_sub(1.month()).unwrap();
    post_a_day(&mut plant, TimeZone::get(ZONE).unwrap().to_timestamp(first.into()).unwrap().as_second());
    plant.ok("gateways set press-7 --name Harbor --group shops");
    plant.ok("devices set fridge --label name=Fish");
    plant.ok("devices series set t --label Air --unit °C");
    plant.ok("devices series set kwh --counter --unit kWh");
    plant.server.wait_until("/v1/series?device=meter", |chart| chart["series"][0]["is_counter"] == true);
    plant.server.wait_until("/v1/devices?group=shops", |page| page["total"] == 3);

    let month = format!("--from {first} --to {}", first.last_of_month());
    let sheets = export(&plant, &month);
    let values = &sheets["Values"];
    let titles =
        ["Fish / Air (°C)", "Fish / lid", "door / leak, time true (h)", "door / state", "meter / kwh, increase (kWh)"];
    assert_eq!(values[0].as_array().map(|row| json!(row[3..])), Some(json!(titles)), "{sheets}");
    let row = |hour: usize| json!(values[hour + 1].as_array().unwrap()[2..]);
    assert_eq!(values[1][0], format!("{first} 00:00:00.000"));
    assert_eq!(row(0), json!([null, 4.13, "shut", 0.25, "closed, open, closed", 1.5]));
    for hour in 1..20 {
        assert_eq!(row(hour), json!(["no reading: Fish / Air", null, "was shut", 0.0, "closed", 1.5]));
        assert_eq!(sheets["Maximum"][hour + 1][3], Value::Null);
    }
    assert_eq!(row(20)[1], 5.0);
    let hours = 24 * first.days_in_month() as usize;
    assert_eq!(values.as_array().unwrap().len(), hours + 1, "an hour without any reading has its row");

    let summary = sheets["Summary"].as_array().unwrap();
    let total = |series: &str| json!(summary.iter().find(|row| row[2] == series).unwrap().as_array().unwrap()[..10]);
    assert_eq!(summary[0][0], "Record of Harbor");
    let warning = format!("Readings are missing for 5 of 5 series, in up to {} of {hours} hours.", hours - 2);
    assert!(summary.iter().any(|row| row[0] == warning), "{summary:?}");
    assert_eq!(total("Air"), json!(["Harbor", "Fish", "Air", "°C", 4.1, 4.57, 5.0, null, 3.0, hours as f64 - 2.0]));
    assert_eq!([&total("kwh")[5], &total("kwh")[7]], [&Value::Null, &json!(36.0)]);
    assert_eq!([&total("leak")[3], &total("leak")[7]], [&json!("h"), &json!(0.25)]);

    let query = format!("group=shops&month={}", first.strftime("%Y-%m"));
    let downloaded = download(&plant, &query);
    for sheet in ["Alarms", "Values", "Minimum", "Maximum"] {
        assert_eq!(downloaded[sheet], sheets[sheet]);
    }

    let file = plant.server.path("readings.xlsx");
    plant.ok(&format!("export --gateway Harbor --device meter {month} --out {}", file.display()));
    let readings = read_sheets(&file).to_string();
    assert!(readings.contains("Harbor / meter / kwh"), "{readings}");

    plant.ok("devices series set leak --hidden");
    plant.server.wait_until("/v1/series?device=door", |chart| chart["total"] == 1);
    let sheets = export(&plant, &format!("{month} --group shops"));
    assert_eq!(sheets["Values"][0][5], "door / state");
    assert!(sheets["Summary"].to_string().contains("Hidden series that are left out: leak."), "{}", sheets["Summary"]);
    plant.fails("export --step 1h --group ships", "in the group \"ships\"");
    for name in ["kept.csv", "kept.xlsx"] {
        let file = plant.file(name, "earlier");
        plant.run(&format!("export --step 1h --from 2001-01-01 --to 2001-01-02 --out {file}"));
        assert_eq!(std::fs::read(file).unwrap(), b"earlier");
    }
}

#[test]
#[ignore = "needs Python"]
fn record_keeps_the_acknowledgment_of_an_ended_alarm() {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set too-warm --series t --above 8");
    plant.post("fridge", json!({ "t": 9 }));
    phone.wait_line("t is 9, above 8");
    plant.ok("alerts ack too-warm");
    // The acknowledgment does not count for the next alarm.
    plant.post("fridge", json!({ "t": 12 }));
    plant.post("fridge", json!({ "t": 4 }));
    plant.post("cellar", json!({ "t": 10 }));
    phone.wait_line("t is 10, above 8");
    plant.wait_chart("cellar", "t", "10");
    plant.server.stop();
    plant.server.restart();
    let list = plant.server.wait_until("/v1/episodes", |list| {
        let states = [0, 1].map(|index| &list["items"][index]["state"]);
        list["has_all_acknowledgments"] == true
            && states == ["resolved", "firing"]
            && list["items"][1]["summary"] == "t is 10, above 8"
    });
    plant.wait_chart("cellar", "t", "10");

    let sheets = export(&plant, "--from 1h");
    let alarm = |row: usize| json!([1, 2, 4, 5, 9, 10].map(|column| &sheets["Alarms"][row][column]));
    let operator = plant.server.get("/v1/operator").unwrap()["name"].take();
    assert_eq!(alarm(1), json!(["fridge", "too-warm", "t is 9, above 8", 12.0, "back to normal", operator]));
    assert_eq!(alarm(2), json!(["cellar", "too-warm", "t is 10, above 8", null, "still active", "not acknowledged"]));
    let acknowledged = local(list["items"][0]["acknowledgment"]["at_ms"].as_i64().unwrap());
    assert_eq!(sheets["Alarms"][1][11], acknowledged.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string());
    assert!(sheets["Values"].to_string().contains("alarm: cellar / t"), "{}", sheets["Values"]);

    let downloaded = download(&plant, &format!("gateway=press-7&month={}", acknowledged.strftime("%Y-%m")));
    assert_eq!(downloaded["Alarms"][1], sheets["Alarms"][1]);
}

#[test]
#[ignore = "needs Python"]
fn record_takes_no_extreme_from_the_month_before() {
    let mut plant = Plant::start();
    let first = local(Timestamp::now().as_millisecond()).date().first_of_month().checked_sub(1.month()).unwrap();
    let start_s = TimeZone::get(ZONE).unwrap().to_timestamp(first.into()).unwrap().as_second();
    let cold = (1..25).map(|hour| (hour * HOUR_S + 1800, -19));
    let air = [(-22 * HOUR_S, 21)].into_iter().chain(cold);
    plant.post("freezer", air.map(|(at_s, value)| json!({ "n": "t", "v": value, "t": start_s + at_s })).collect());
    plant.wait_chart("freezer", "t", "-19");

    let month = format!("--from {first} --to {}", first.last_of_month());
    let sheets = export(&plant, &month);
    let total = sheets["Summary"].as_array().unwrap().iter().find(|row| row[2] == "t").unwrap();
    assert_eq!([&total[4], &total[6]], [-19.0, -19.0]);
    let row = |sheet: &str, hour: usize| json!(sheets[sheet][hour + 1].as_array().unwrap()[2..]);
    assert_eq!(row("Values", 1), json!(["mean includes an older value: freezer / t", 1.0]));
    assert_eq!(row("Maximum", 1)[1], -19.0);
    assert_eq!(row("Values", 2), json!([null, -19.0]));

    let csv = plant.ok(&format!("export --step 1h --time-zone {ZONE} {month}"));
    let rows = csv.lines().skip(1).map(|line| line.split_once(",t,").unwrap().1);
    let expected = [",21.0,,0,,,false,false,false,true", "-19.0,1.0,-19.0,1,,,false,false,false,true"];
    assert_eq!(Vec::from_iter(rows.take(2)), expected);
}

#[test]
#[ignore = "needs Python"]
fn chart_and_record_show_a_limit_with_its_condition() {
    let mut plant = Plant::start();
    plant.ok("alerts set dry --series bar --below 2 --while running=true");
    plant.post("pump", json!({ "running": false, "bar": 0 }));
    let chart = plant.server.wait_until("/v1/series?device=pump", |chart| chart["series"][0]["limits"][0].is_object());
    assert_eq!(chart["series"][0]["limits"][0]["condition"], "running is true");
    let summary = export(&plant, "--from 1h")["Summary"].to_string();
    assert!(summary.contains("below 2 while running is true"), "{summary}");
}

/// The fridge's probe is dead from its first hour to its twenty-first.
fn post_a_day(plant: &mut Plant, start_s: i64) {
    plant.post("fridge", json!([{ "n": "lid", "vs": "shut", "t": start_s }]));
    let air = [(0, 4.2), (1200, 4.1), (20 * HOUR_S, 5.0)];
    plant.post("fridge", json!(air.map(|(at_s, value)| json!({ "n": "t", "v": value, "t": start_s + at_s }))));
    let door = json!([
        { "n": "state", "vs": "closed", "t": start_s },
        { "n": "leak", "vb": true, "t": start_s },
        { "n": "state", "vs": "open", "t": start_s + 600 },
        { "n": "state", "vs": "closed", "t": start_s + 900 },
        { "n": "leak", "vb": false, "t": start_s + 900 },
    ]);
    plant.post("door", door);
    let count = |hour: i64| json!({ "n": "kwh", "v": 5000.0 + 1.5 * hour as f64, "t": start_s + hour * HOUR_S });
    plant.post("meter", (0..=24).map(count).collect::<Value>());
    plant.wait_events("meter", 1);
    let stored_ms = Timestamp::now().as_millisecond();
    plant.server.wait_until("/v1/devices", |page| page["total"] == 3 && page["complete_ms"].as_i64() > Some(stored_ms));
}

fn local(at_ms: i64) -> ZonedDateTime {
    Timestamp::from_millisecond(at_ms).unwrap().to_zoned_datetime(TimeZone::get(ZONE).unwrap())
}

fn export(plant: &Plant, options: &str) -> Value {
    let file = plant.server.path("record.xlsx");
    plant.ok(&format!("export --step 1h --time-zone {ZONE} {options} --out {}", file.display()));
    read_sheets(&file)
}

/// Sends the request of the console's form.
fn download(plant: &Plant, query: &str) -> Value {
    let request = plant.server.agent().get(format!("{}/v1/record?time_zone={ZONE}&{query}", plant.server.url()));
    let mut response = request.header("authorization", plant.server.bearer()).call().unwrap();
    let bytes = response.body_mut().read_to_vec().unwrap();
    assert_eq!(response.status(), 200, "{}", String::from_utf8_lossy(&bytes));
    read_sheets(plant.file("downloaded.xlsx", bytes).as_ref())
}
