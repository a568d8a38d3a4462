//! Tests that a fleet has one control process, and what a worker leaves to it.

use std::time::Duration;

use serde_json::json;

use super::history::{eventually, now_ms, start_site};
use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::cloud::{ABSENT_DATABASE, NO_HISTORY};
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::{Tidegate, run};
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::site::{CloudOptions, PATIENCE, Site};

const AT_THE_FENCE: &str = "another control process is connected to the broker";

impl Site {
    /// Restarts the control process with `sections` in place of those with the same names.
    pub fn replace_sections(&mut self, sections: &str) {
        let cloud = &mut self.clouds[0];
        cloud.kill9();
        let mut config: toml::Table = std::fs::read_to_string(cloud.config()).unwrap().parse().unwrap();
        config.extend(sections.parse::<toml::Table>().unwrap());
        std::fs::write(cloud.config(), config.to_string()).unwrap();
        cloud.restart();
    }
}

fn post_temp(site: &Site) {
    for gateway in &site.gateways {
        gateway.post_readings([("freezer", now_ms(), json!({ "temp": -5 }).to_string())]);
    }
}

#[test]
fn second_control_process_waits_for_the_directory_without_a_broker() {
    let dir = tempfile::tempdir().unwrap();
    let nowhere = format!("[pulsar]\nservice = \"pulsar://127.0.0.1:{}\"\n", free_port());
    let (file, http) = Tidegate::write_config("cloud", dir.path(), &nowhere);
    let mut first = Tidegate::start_with_file(binary(), "cloud", file.clone(), http);
    first.wait_for("to answer", PATIENCE, |cloud| cloud.get("/v1/alerts").is_some());
    let silence = ["alerts", "silence", "*", "--for", "1h", "--config", first.config()];
    let (code, _, error) = run(binary(), &silence);
    assert_eq!(code, 0, "{error}");

    let mut second = Tidegate::start_with_file(binary(), "cloud", file, http);
    second.wait_for("to wait", PATIENCE, |cloud| cloud.log().contains("has locked cloud.data_dir; waiting"));
    first.kill9();
    second.wait_for("to take over", PATIENCE, |cloud| {
        cloud.get("/v1/alerts").is_some_and(|alerts| alerts["silences"][0]["rule"] == "*")
    });
}

#[test]
fn control_process_with_another_directory_stores_nothing_and_exits() {
    let mut site = start_site("fence-rival", "");
    let mut time = RunningTime::build();
    site.wait_leader();
    site.add_cloud(CloudOptions::default());
    site.clouds[1].wait_for("to wait", PATIENCE, |cloud| cloud.log().contains(AT_THE_FENCE));
    post_temp(&site);
    site.wait_history(1);
    assert!(!site.path("cloud-1/events").exists());

    let rival = &mut site.clouds[1];
    assert_eq!(rival.terminate(PATIENCE), Some(0));
    rival.env.extend(time.env());
    rival.restart();
    rival.wait_for("to wait again", PATIENCE, |cloud| cloud.log().matches(AT_THE_FENCE).count() == 2);
    time.skip(Duration::from_secs(90));
    let mut code = None;
    eventually("the rival's end", || {
        code = rival.exited();
        code.is_some()
    });
    assert!(code == Some(64) && rival.log().contains("set cloud.role = \"worker\""), "{code:?}");
    site.wait_leader();
}

#[test]
fn one_of_two_control_processes_stops_when_their_broker_returns() {
    let mut site = Site::with_cloud(Broker::embedded(), "fence-late", CloudOptions::default());
    site.broker.kill9();
    site.add_cloud(CloudOptions::default());
    for cloud in &mut site.clouds {
        cloud.wait_for("to start", PATIENCE, |cloud| cloud.get("/healthz").is_some());
    }
    site.broker.restart();
    let waits_after_restart = |cloud: &Tidegate| {
        let log = cloud.log();
        log.split_once("restarting, so that nothing is stored").is_some_and(|(_, later)| later.contains(AT_THE_FENCE))
    };
    eventually("one process to step back", || site.clouds.iter().any(waits_after_restart));
}

/// To the broker, a paused process looks like a machine without power.
#[test]
fn control_process_outwaits_the_connection_of_a_lost_machine() {
    let mut site = Site::with_cloud(Broker::shared(), "fence-lost", CloudOptions::default());
    site.wait_leader();
    site.clouds[0].signal("STOP");
    site.add_cloud(CloudOptions::default());
    site.wait(1, "/v1/status", |status| status["control"]["is_leader"] == true);
}

#[test]
fn worker_sends_operators_and_gateways_to_the_control_process() {
    let mut site = Site::with_cloud(Broker::shared(), "worker-api", CloudOptions::default());
    site.add_worker(ABSENT_DATABASE);
    assert_eq!(site.wait_ready(1)["is_leader"], false);
    assert!(site.clouds[1].metrics().contains("tidegate_cloud_storing"));
    for path in ["/", "/v1/join", "/v1/alerts", "/v1/audit"] {
        assert_eq!(site.request(1, "GET", path, "").0, 421, "{path}");
    }
    let (code, _, error) = site.cli(1, &["gateways", "list"]);
    assert!(code != 0 && error.contains("send this request to the control process"), "{error}");
    assert!(!site.path("cloud-1/cloud-data/history").exists());
}

#[test]
fn alerts_are_sent_without_history_and_without_a_files_sink() {
    let receiver = Receiver::start();
    let mut site = Site::with_cloud(Broker::shared(), "no-history", CloudOptions::default());
    site.add_gateway("press-7", "20s", "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = -15\n");
    site.configure_alerts(&[], &[receiver.entry("text")]);
    site.replace_sections(&[ABSENT_DATABASE, NO_HISTORY].concat());
    post_temp(&site);
    receiver.wait_line("WARNING warm: freezer on press-7");
    assert!(site.get(0, "/v1/devices")["detail"].as_str().unwrap().starts_with("history is off"));
    assert!(!site.path("cloud-0/cloud-data/history/events/telemetry").exists());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn control_process_asks_for_the_events_that_a_worker_misses() {
    let database = Postgres::start();
    let mut site = Site::with_cloud(Broker::embedded(), "worker-gap", CloudOptions::default());
    // These have the partitions 0 and 1, which two processes divide.
    for gateway in ["gw-0", "gw-15"] {
        site.add_gateway(gateway, "20s", "");
    }
    post_temp(&site);
    site.wait_history(2);
    site.clouds[0].kill9();
    for partition in 0..2 {
        site.broker.delete_messages(&format!("worker-gap/telemetry/telemetry-partition-{partition}"));
    }

    site.add_worker(&database.sink());
    post_temp(&site);
    site.wait(1, "/v1/status", |status| status["ready"] == true);
    let numbers =
        || database.sql("select string_agg(seq::text, ',' order by seq) from events where lane = 'telemetry'");
    eventually("only the new events", || numbers() == "2,2");
    // History's own sink would ask for the same events.
    site.replace_sections(&(database.sink() + NO_HISTORY));
    eventually("the missing events", || numbers() == "1,1,2,2");
}
