//! Tests what the server knows about its own work: the probes of an idle server, and a time in which it did not run.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::center::Center;
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;

const COMMITS: &str = "tidegate_cloud_commit_seconds_count{lane=\"episodes\"";

/// The first probe comes at the start, and the fourth after a missing proof would have shown.
#[test]
fn idle_server_stays_ready_by_probes_that_are_no_events() {
    let center = Center::start();
    let server = &center.server;
    let commits = || {
        let metrics = server.metrics();
        let line = metrics.lines().find(|line| line.starts_with(COMMITS)).unwrap();
        line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let begun = Instant::now();
    while commits() < 4 {
        assert!(begun.elapsed() < Duration::from_secs(180), "too few probes\n{}", server.log_tail());
        assert_eq!(server.get("/readyz").unwrap()["status"], "ready", "{}", server.log_tail());
        std::thread::sleep(Duration::from_secs(3));
    }
    assert!(begun.elapsed() > Duration::from_secs(60), "too many probes");
    assert_eq!(center.request(&server.token(), "GET", "/v1/export?format=ndjson&lane=episodes", &Value::Null).1, "");
    assert_eq!(server.get("/v1/audit").unwrap()["totals"]["delivered"], 0);
    let names = std::fs::read_dir(server.events("episodes")).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("ndjson")).count(), 0);
}

#[test]
fn server_that_was_frozen_says_so_afterward() {
    let mut time = RunningTime::build();
    let phone = Receiver::answering(|_| "200 OK");
    let watchdog = Receiver::answering(|_| "200 OK");
    let mut center = Center::start();
    center.server.stop();
    center.server.env.extend(time.env());
    center.server.restart();
    center.run(&format!("alerts receivers set phone --url {} --format text --severity critical", phone.url), 0);
    center.run(&format!("alerts receivers set watchdog --url {} --format heartbeat", watchdog.url), 0);
    // A heartbeat shows that the alerts have started.
    crate::support::wait_for_count("heartbeats", 0, || watchdog.bodies().len() as u64);

    center.server.signal("STOP");
    time.skip(Duration::from_secs(300));
    center.server.signal("CONT");
    let line = phone.wait_line("EARLIER server-paused");
    assert!(line.contains("did not run for 5 minutes"), "{line}");
    center.server.wait_until("/v1/alerts", |alerts| {
        alerts["firing"] == 0 && alerts["recent"].to_string().contains("server-paused")
    });
}
