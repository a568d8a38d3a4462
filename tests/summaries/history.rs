//! Compares the history of a gateway that sends summaries with that of one that delivers the same events as they are.

use std::fs;

use serde_json::{Value, json};

use super::{event, send, table};
use crate::alerts::center::Center;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

const HOUR_MS: i64 = 3_600_000;

/// Returns a reading of a gauge with gaps, of a counter that is reset, and of a state.
fn reading(start_ms: i64, second: i64) -> Value {
    let t = if second % 11 == 0 { json!(null) } else { json!((second * 37 % 400) as f64 / 10.0 - 5.0) };
    let mode = ["idle", "run", "wash"][(second / 500 % 3) as usize];
    event("pump-1", start_ms + second * 1000, &json!({ "t": t, "kwh": second % 5000, "mode": mode }))
}

/// Waits until both gateways have exact steps of `readings` readings, and asserts that they are equal. Returns the spans
/// that are drawn from summaries.
fn assert_same_steps(center: &mut Center, query: &str, readings: usize) -> Value {
    let is_complete = |chart: &Value| {
        let Some(all) = chart["series"].as_array() else { return false };
        let is_exact = |series: &Value| series["readings"] == readings && series["approximate"] == json!([]);
        all.len() == 3 && all.iter().all(is_exact) && all[0]["is_counter"] == true
    };
    let [mut summed, direct] = ["summed", "direct"].map(|gateway| {
        let path = format!("/v1/series?gateway={gateway}&device=pump-1&{query}");
        center.server.wait_until(&path, is_complete)["series"].take()
    });
    let spans = summed[0]["summarized"].clone();
    for (summed, direct) in summed.as_array_mut().unwrap().iter_mut().zip(direct.as_array().unwrap()) {
        let points = summed["points"].as_array_mut().unwrap();
        for (found, right) in points.iter_mut().zip(direct["points"].as_array().unwrap()) {
            assert!((found[2].as_f64().unwrap() - right[2].as_f64().unwrap()).abs() < 1e-9, "{found} {right}");
            found[2] = right[2].clone();
        }
        let increases = summed["increases"].as_array_mut().unwrap();
        for (found, right) in increases.iter_mut().zip(direct["increases"].as_array().unwrap()) {
            assert!((found[1].as_f64().unwrap() - right[1].as_f64().unwrap()).abs() < 1e-9, "{found} {right}");
            found[1] = right[1].clone();
        }
        // A summary has the last number, but not its spelling.
        summed["text"] = direct["text"].clone();
        summed["summarized"] = json!([]);
        assert_eq!(summed, direct);
    }
    spans
}

#[test]
fn steps_from_summaries_equal_those_of_a_gateway_that_delivers_raw() {
    let mut center = Center::start();
    center.run("devices series set kwh --counter", 0);
    let gateways = [center.add_gateway("summed", "", &table("15min")), center.add_gateway("direct", "", "")];
    // A summary has an increase only if its gateway knows the counter.
    center.server.wait_until("/v1/gateways/summed", |view| view["parts"]["rules"] == "current");
    let start_ms = (Clock::system().unix_ms() / HOUR_MS - 4) * HOUR_MS;
    let [from, middle, to] = [0, 1, 2].map(|hours| Timestamp::from_unix_ms(start_ms + hours * HOUR_MS));
    let send_to_both = |seconds: &[i64]| {
        let events: Vec<Value> = seconds.iter().map(|second| reading(start_ms, *second)).collect();
        gateways.iter().for_each(|gateway| send(gateway, &events));
    };
    let quarters = format!("from={from}&to={to}&step=15min");
    let both_hours = json!([[start_ms, start_ms + 2 * HOUR_MS, HOUR_MS / 4]]);

    send_to_both(&Vec::from_iter((0..7200).step_by(24)));
    assert_eq!(assert_same_steps(&mut center, &quarters, 300), both_hours);
    send_to_both(&[4001, 899, 13]);
    assert_same_steps(&mut center, &quarters, 303);

    let export = |gateway: &str, options: &str| {
        center.run(&format!("export --gateway {gateway} --from {from} --to {to} --step 1h --series kwh {options}"), 0)
    };
    let [summed, direct] = ["summed", "direct"].map(|gateway| export(gateway, "--format csv"));
    assert_eq!(summed.matches(",false,false,true,false\n").count(), 2, "{summed}");
    assert_eq!(summed.replace(",summed,", ",direct,").replace(",true,false\n", ",false,false\n"), direct);

    center.run(&format!("gateways fetch summed --from {from} --to {middle} --yes"), 0);
    let minutes = format!("from={from}&to={middle}&step=1min");
    assert_eq!(assert_same_steps(&mut center, &minutes, 152), json!([]));
    assert_same_steps(&mut center, &quarters, 303);

    center.server.stop();
    fs::remove_file(center.server.path("data/history/history.db")).unwrap();
    center.server.restart();
    assert_same_steps(&mut center, &quarters, 303);

    // Five minutes take their whole window with them, which has 37 readings.
    let [first, end] = [20, 25].map(|minutes| Timestamp::from_unix_ms(start_ms + minutes * 60_000));
    center.run(&format!("devices erase pump-1 --gateway summed --from {first} --to {end} --reason test --yes"), 0);
    let hours = format!("/v1/series?gateway=summed&device=pump-1&from={from}&to={to}&step=1h");
    let is_erased = |series: &Value| series["readings"] == 303 - 37 && series["approximate"] == json!([]);
    center.server.wait_until(&hours, |chart| is_erased(&chart["series"][0]));
}
