//! Models reach the gateways, score events, and raise alerts.

use std::fs;

use crate::plant::Plant;

const TO_THE_GROUP: &str = "--group plant-7 --waves 100% --soak 0s --wait";

#[test]
fn model_is_rolled_out_and_rolled_back() {
    let plant = Plant::start();
    let current = || fs::read_to_string(plant.gateway.data_dir().join("models/press-limits/current/model")).unwrap();
    for (version, limit) in [(1, "80"), (2, "75")] {
        plant.ok(&format!("model publish press-limits {}", plant.file("limits.json", limit)));
        plant.ok(&format!("model rollout press-limits {version} {TO_THE_GROUP}"));
        assert_eq!(current(), limit);
    }
    plant.ok(&format!("model rollout press-limits 1 --rollback {TO_THE_GROUP}"));
    assert_eq!(current(), "80");
}

#[test]
#[cfg(feature = "inference")]
fn alarm_of_a_model_reaches_the_phone_the_chart_and_the_export() {
    use serde_json::json;

    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set odd-press --when alarm");
    let inputs = plant.file("inputs.json", r#"{"columns": ["a", "b"]}"#);
    plant.ok(&format!("model publish anomaly tests/data/models/sum.onnx --inputs {inputs} --no-self-test"));
    plant.ok(&format!("model rollout anomaly 1 {TO_THE_GROUP}"));
    // A busy machine can take longer for a score than the default allows.
    plant.push("[[inference]]\nmodel = 'anomaly'\nalarm_above = 10\nlatency_max = '10s'");

    plant.post("press-1", json!({ "a": 1, "b": 2.5 }));
    plant.post("press-2", json!({ "a": 20, "b": 1.5 }));
    phone.wait_line(
        "odd-press: press-2 on press-7: model anomaly finds a (20) and b (1.5) unusual, with the score 21.5",
    );
    plant.wait_chart("press-2", "alarm.anomaly", "21.5");
    let csv = plant.wait_output("export", "press-2,alarm.anomaly,21.5");
    assert!(csv.contains("press-1,score.anomaly,3.5") && !csv.contains("press-1,alarm"), "{csv}");
    plant.wait_output("alerts set another --when alarm --dry-run", "press-2");
}

/// Returns a plant whose model scores each pump by the largest of four series, and the phone that gets its alerts.
#[cfg(feature = "inference")]
fn watch_pumps(columns: &str) -> (Plant, tidegate_support::receiver::Receiver) {
    let mut plant = Plant::start();
    let phone = plant.receiver("phone", "text");
    plant.ok("devices series set heat --no-value -127 --yes");
    plant.ok("devices series set flow --scale 0.1 --unit l/s --label Inflow --yes");
    plant.ok("alerts set odd-pump --when alarm");
    plant.ok("alerts set unhealthy --for 1s --yes");
    let inputs = plant.file("inputs.json", format!(r#"{{"columns": {columns}}}"#));
    plant.ok(&format!("model publish pump tests/data/models/largest.onnx --inputs {inputs} --no-self-test"));
    plant.ok(&format!("model rollout pump 1 {TO_THE_GROUP}"));
    plant.push("[[inference]]\nmodel = 'pump'\nalarm_above = 10\nlatency_max = '10s'");
    plant.gateway.wait_status("to have the rule", |status| status["alerts"]["rules"] == 1);
    (plant, phone)
}

#[test]
#[cfg(feature = "inference")]
fn alert_names_the_unusual_series_and_a_marker_is_none() {
    use serde_json::json;

    let (mut plant, phone) = watch_pumps(r#"["current", "flow", "mean(heat,2)", "shake"]"#);
    for (heat, flow, shake) in [(2, 1, 1), (4, 1, 1), (-127, 1, 1), (6, 30, 40)] {
        plant.post("pump-1", json!({ "current": 1, "flow": flow, "heat": heat, "shake": shake }));
    }
    let line = phone.wait_line("odd-pump: pump-1");
    assert!(line.contains("model pump finds shake (40) and Inflow (3 l/s) unusual, with the score 40"), "{line}");
    let (_, search) = line.split_once("&series=").unwrap();
    let path = format!("/v1/series?device=pump-1&name={}", search.split_whitespace().next().unwrap());
    let chart = plant.server.wait_until(&path, |chart| chart["total"] == 3);
    assert_eq!([&chart["series"][0]["name"], &chart["series"][1]["name"]], ["shake", "flow"]);

    let csv = plant.wait_output("export --series score.pump", "score.pump,40");
    assert_eq!(csv.matches("score.pump,3.0,").count(), 2, "{csv}");
    let out = plant.server.path("rows.parquet").display().to_string();
    let inputs = plant.file("inputs.json", r#"{"columns": ["heat"]}"#);
    let (code, printed) = plant.run(&format!("export --inputs {inputs} --out {out}"));
    assert!(code == 0 && printed.contains(r#"no row for 1 event: "heat" had no value"#), "{printed}");
}

#[test]
#[cfg(feature = "inference")]
fn owner_is_told_of_each_pump_that_the_model_has_stopped_watching() {
    use serde_json::json;
    use tidegate_common::event::Timestamp;
    use tidegate_common::sys::clock::Clock;
    use tidegate_support::running_time::RunningTime;

    let mut running_time = RunningTime::build();
    let (mut plant, phone) = watch_pumps(r#"["current", "flow", "heat", "shake"]"#);
    plant.gateway.stop();
    plant.gateway.env.extend(running_time.env());
    plant.gateway.start_again();
    let start_ms = Clock::system().unix_ms() - 4 * 3_600_000;
    for step in 0..19 {
        let time = Timestamp::from_unix_ms(start_ms + step * 10 * 60_000).to_string();
        let is_broken = step > 10;
        running_time.skip(std::time::Duration::from_mins(10));
        let healthy = json!({ "current": 2 + step % 3, "flow": 2 + step % 4, "heat": step % 5, "shake": step % 2 });
        let without_probe = json!({ "current": 1, "flow": 1, "heat": null, "shake": 1 });
        let renamed = json!({ "current": 1, "flow_rate": 1, "heat": 1, "shake": 1 });
        for (device, broken) in [("pump-1", &healthy), ("pump-2", &without_probe), ("pump-3", &renamed)] {
            let event = json!({
                "specversion": "1.0", "id": step.to_string(), "source": device, "subject": device, "type": "reading",
                "time": time, "data": if is_broken { broken } else { &healthy },
            });
            let request = tidegate_support::web::post(format!("{}/v1/events", plant.gateway.url()));
            request.header("content-type", "application/cloudevents+json").send(event.to_string()).unwrap();
        }
    }
    plant.wait_output("alerts rules", "phone 3 series");
    // A start sends a report at once.
    plant.gateway.kill_and_restart();
    let warning = "pump-2 on press-7: score.pump has no value, so the rule cannot judge it";
    plant.server.wait_until("/v1/alerts", |alerts| alerts["items"].to_string().contains(warning));
    phone.wait_line("Model pump no longer watches pump-3: flow has no value");
    assert_eq!(phone.lines("pump-1"), [""; 0]);
    plant.wait_output("alerts rules", "3 series, 1 without a value");
}

/// The steps are in `first_model.py`, which shares the example's simulated pump.
#[test]
#[cfg(feature = "inference")]
#[ignore = "needs Python"]
fn owner_of_one_pump_follows_the_tutorial_to_a_notification() {
    let plant = Plant::start();
    let login = plant.ok("operators add anna --role admin");
    let mut owner = std::process::Command::new("python3");
    owner.args(["-B", "tests/journeys/first_model.py"]);
    owner.arg(tidegate_support::binary()).arg(plant.server.dir()).arg(login).arg(plant.gateway.url());
    assert!(owner.status().unwrap().success());
}
