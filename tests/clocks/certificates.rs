//! Tests that a wrong date on a gateway or on the server does not keep the two apart.

use serde_json::json;

use crate::support::gateway::Gateway;
use crate::support::process::run_with_env;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::site::PATIENCE;
use crate::support::{binary, web};

const DAY_MS: i64 = 86_400_000;

fn post(gateway: &Gateway) {
    web::post(format!("{}/v1/devices/oven/events", gateway.url())).send_json(json!({ "heat": 180 })).unwrap();
}

#[test]
fn gateway_past_the_end_of_the_certificate_renews_reports_and_delivers() {
    let mut server = Server::init();
    let mut gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    server.wait_until("/v1/gateways/press-7", |gateway| gateway["present"] == true);
    gateway.stop();
    server.wait_until("/v1/gateways/press-7", |gateway| gateway["present"] == false);

    // The CA has ended too by then.
    let mut time = RunningTime::build();
    time.set_clock(time.true_ms() + 21 * 365 * DAY_MS);
    gateway.env.extend(time.env());
    let renewals = |log: String| log.matches("renewed the credentials").count();
    let renewals_before = renewals(gateway.log());
    gateway.start_again();
    post(&gateway);
    server.wait_delivered(1);
    server.wait_until("/v1/gateways/press-7", |gateway| gateway["present"] == true);
    gateway.wait_for("to renew", PATIENCE, |process| renewals(process.log()) > renewals_before);
}

/// Restarts the server with a clock that is `days` ahead of this machine's, and waits until it has a new certificate.
fn restart_and_renew(server: &mut Server, time: &mut RunningTime, days: i64) {
    server.stop();
    time.set_clock(time.true_ms() + days * DAY_MS);
    let log_before = server.log().len();
    server.process.restart();
    server.wait_for("to renew and listen", PATIENCE, |process| {
        let log = &process.log()[log_before..];
        log.contains("renewed the server's certificate") && log.contains("cloud started")
    });
    // The server checks a certificate once more because it has changed. That must happen before the clock is right.
    let loads = |log: String| log.matches("loaded the TLS").count();
    for _ in 0..2 {
        let loads_before = loads(server.log());
        server.signal("HUP");
        server.wait_for("to load its files again", PATIENCE, |process| loads(process.log()) >= loads_before + 2);
    }
}

#[test]
fn certificate_from_a_future_date_is_replaced_once_the_clock_is_right() {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    let mut time = RunningTime::build();
    server.env.extend(time.env());
    restart_and_renew(&mut server, &mut time, 6 * 365);

    time.synchronize();
    post(&gateway);
    server.wait_delivered(1);
    server.succeed(&["gateways", "list"]);
}

#[test]
fn certificate_from_an_old_date_is_replaced_once_the_clock_is_right() {
    let mut server = Server::init();
    let mut time = RunningTime::build();
    server.env.extend(time.env());
    // The server is six years old, and then starts with the date of its installation.
    restart_and_renew(&mut server, &mut time, 6 * 365);
    restart_and_renew(&mut server, &mut time, 0);

    time.set_clock(time.true_ms() + 6 * 365 * DAY_MS);
    let list = ["gateways", "list", "--config", server.config()].map(str::to_owned);
    let list = list.each_ref().map(String::as_str);
    server.wait_for("to serve a command", PATIENCE, |_| run_with_env(binary(), &time.env(), &list).0 == 0);
}
