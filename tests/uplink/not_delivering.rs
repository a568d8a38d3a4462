//! Tests what a gateway says about a link on which connections open, but large writes never arrive.

use std::cell::Cell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::broker::provision::{config_for, provision};
use crate::support::broker::Broker;
use crate::support::gateway::{Gateway, post_event};
use crate::support::models::noise;
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::site::PATIENCE;

fn delivery_problem(status: &Value) -> Option<&Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["code"] == "uplink-down")
}

#[test]
fn link_that_loses_large_writes_is_one_problem_until_a_receipt() {
    let broker = Broker::embedded();
    provision(&config_for(&broker, "narrow"), false).unwrap();
    let proxy = Proxy::start(free_port(), broker.service_url().rsplit_once(':').unwrap().1.parse().unwrap());
    proxy.lose_writes_above(Some(1000));
    let mut gateway = Gateway::builder().uplink(&format!("pulsar://127.0.0.1:{}", proxy.port()), "narrow").start();
    assert_eq!(post_event(&gateway.url(), "press-7", None, "{\"t\": 21}"), Some(202));
    gateway.wait_drained(PATIENCE);

    let large = json!({ "picture": STANDARD.encode(noise(1, 2000)) }).to_string();
    assert_eq!(post_event(&gateway.url(), "press-7", None, &large), Some(202));
    gateway.wait_status("to notice the silence", |status| delivery_problem(status).is_some());

    // The server's alert waits for as long as code and summary stay the same.
    let age_s = Cell::new(0);
    for state in ["down", "up", "down", "up"] {
        if state == "up" {
            proxy.open();
        } else {
            proxy.close();
        }
        gateway.wait_status(state, |status| {
            let problem = delivery_problem(status).unwrap_or_else(|| panic!("the problem has ended: {status}"));
            assert_eq!(problem["summary"], "Lane telemetry is not delivering");
            let lasted_s = problem["lasted_s"].as_u64().unwrap();
            assert!(lasted_s >= age_s.replace(lasted_s), "the age has started again: {problem}");
            status["lanes"][0]["link"]["state"] == state
        });
    }
    let (code, findings, _) = gateway.cli(&["doctor"]);
    let is_about_lane = |line: &str| line.starts_with("ERROR") && line.contains("Lane telemetry is not delivering");
    assert!(code == 1 && findings.lines().any(is_about_lane), "{findings}");

    proxy.lose_writes_above(None);
    proxy.cut();
    gateway.wait_drained(PATIENCE);
    gateway.wait_status("to end the problem", |status| delivery_problem(status).is_none());
}
