//! Tests what the cloud says about a gateway that is gone, the times of problems, and the lane for episodes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::provision::{config_for, provision};
use crate::support::broker::Broker;
use crate::support::gateway::Gateway;
use crate::support::process::run;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use crate::support::{binary, wait_for_count};

const HOUR: Duration = Duration::from_secs(3600);
const PRESS: &str = "/v1/gateways/press-7";

/// Starts a server with the embedded broker, and a gateway with these `sections` that has reported to it.
fn start_press(sections: &str) -> (Server, Gateway) {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).sections(sections).start();
    server.wait_until(PRESS, |press| press["present"] == true && press["health"].is_object());
    (server, gateway)
}

#[test]
fn killed_gateway_is_disconnected_at_once_and_its_problems_are_old() {
    let (mut server, mut gateway) = start_press("[[lane]]\nname = \"unknown\"\n");
    server.wait_until(PRESS, |press| press["problems"][0]["code"] == "uplink-down");

    // Without the broker's help, it would stay online for ten minutes, which is longer than the test waits.
    gateway.kill9();
    let press = server.wait_until(PRESS, |press| press["present"] == false);
    assert!(press["disconnected_at"].is_string() && press["problems"] == json!([]), "{press}");
    assert!(server.metrics().contains("tidegate_cloud_gateway_online{gateway=\"press-7\"} 0"));
    let shown = server.succeed(&["gateways", "show", "press-7"]);
    assert!(shown.contains("disconnected, when last seen: Lane unknown is not delivering"), "{shown}");
    assert!(
        shown.contains(" s ago: error: Lane unknown") || shown.contains(" min ago: error: Lane unknown"),
        "{shown}"
    );

    wait_for_count("saved disconnects", 0, || u64::from(server.path("data/disconnected").exists()));
    server.stop();
    server.restart();
    let press = server.wait_until(PRESS, |press| press["health"].is_object());
    assert!(press["present"] == false && press["disconnected_at"].is_string(), "{press}");

    gateway.start_again();
    let press = server.wait_until(PRESS, |press| press["present"] == true);
    assert!(press["disconnected_at"].is_null(), "{press}");
}

#[test]
fn restart_of_the_server_disconnects_nobody_and_leaves_no_error() {
    let (mut server, mut gateway) = start_press("");
    gateway.signal("STOP");
    server.kill9();
    server.restart();
    let before = server.wait_until(PRESS, |press| press["health"].is_object());
    assert!(before["present"] == true && before["disconnected_at"].is_null(), "{before}");

    gateway.signal("CONT");
    gateway.wait_status("to reconnect", |status| {
        status["downlink"]["link"]["last_error"].is_string() && status["downlink"]["link"]["state"] == "up"
    });
    let press = server.wait_until(PRESS, |press| {
        press["health"]["link_bytes"].as_u64() > before["health"]["link_bytes"].as_u64()
            && press["problems"] == json!([])
    });
    assert!(!press["health"].to_string().contains("error"), "{press}");
}

#[test]
fn errors_of_links_go_once_they_have_worked_for_a_minute() {
    let (mut server, mut gateway) = start_press("");
    let mut time = RunningTime::build();
    gateway.stop();
    server.stop();
    gateway.env.extend(time.env());
    gateway.start_again();
    let count_errors = |status: &serde_json::Value| {
        let links = [&status["downlink"]["link"], &status["lanes"][0]["link"]];
        links.into_iter().filter(|link| link["last_error"].is_string() && link["last_error_ms"].is_i64()).count()
    };
    gateway.wait_status("to fail on both links", |status| count_errors(status) == 2);
    server.restart();
    let is_cured = (0..600).any(|_| {
        // Small steps let the pings be answered.
        time.skip(Duration::from_secs(2));
        std::thread::sleep(Duration::from_millis(100));
        count_errors(&gateway.status()) == 0
    });
    assert!(is_cured, "{:#}", gateway.status());
    assert_eq!(gateway.status()["lanes"][0]["link"]["state"], "up");
}

/// A pause for a data limit, a move to a standby and new settings all close the control link in this way.
#[test]
fn gateway_that_closes_its_control_link_is_not_disconnected() {
    let (server, mut gateway) = start_press("#uplink");
    gateway.edit_config("#uplink", "[uplink]\npulsar = [\"pulsar+ssl://localhost:1\"]");
    gateway.signal("HUP");
    gateway.wait_status("to try the other address", |status| {
        status["downlink"]["link"]["last_error"].as_str().is_some_and(|error| error.contains("localhost:1"))
    });
    gateway.kill9();
    assert!(!server.succeed(&["gateways", "list"]).contains("disconnected"));
    assert_eq!(server.get(PRESS).unwrap()["present"], true);
}

#[test]
fn dead_gateway_keeps_its_last_report_after_a_month_and_a_restart() {
    let mut site = Site::with_cloud(Broker::shared(), "dead-for-long", CloudOptions::default());
    let mut time = RunningTime::build();
    site.clouds[0].kill9();
    site.clouds[0].env.extend(time.env());
    site.clouds[0].restart();
    site.wait_ready(0);
    site.register(&["never-on"]);
    site.add_gateway("press-7", "20s", "");
    site.wait(0, PRESS, |press| press["health"].is_object());
    site.gateways[0].stop();
    let last_seen = site.wait(0, PRESS, |press| press["stopped"] == true)["last_seen_at"].take();
    let assert_both_are_offline = |site: &Site| {
        site.clouds[0].wait_metric("tidegate_cloud_gateways{state=\"away\"}", 2.0);
        let press = site.wait(0, PRESS, |press| press["last_seen_at"].is_string());
        assert_eq!(press["last_seen_at"], last_seen);
        let metrics = site.clouds[0].metrics();
        for name in ["press-7", "never-on"] {
            assert!(metrics.contains(&format!("tidegate_cloud_gateway_online{{gateway=\"{name}\"}} 0")), "{name}");
        }
        let listed = site.cli(0, &["gateways", "list"]).1;
        assert!(listed.lines().any(|line| line.starts_with("never-on") && line.contains(" never ")), "{listed}");
    };

    time.skip(31 * 24 * HOUR);
    // The snapshot shows that the periodic work has run since.
    let snapshot = site.path("cloud-0/cloud-data/reports-0");
    site.clouds[0].wait_for("to save the reports", PATIENCE, |_| snapshot.exists());
    assert_both_are_offline(&site);

    site.clouds[0].kill9();
    site.broker.delete_messages("dead-for-long/reports/gateways");
    site.clouds[0].restart();
    site.wait_ready(0);
    assert_both_are_offline(&site);
}

#[test]
fn duration_of_a_problem_comes_from_running_time() {
    let mut time = RunningTime::build();
    let mut gateway = Gateway::builder().uplink("pulsar://127.0.0.1:1", "tidegate").start();
    gateway.stop();
    gateway.env.extend(time.env());
    gateway.start_again();
    let lasted_s = |status: &Value| {
        let mut problems = status["problems"].as_array()?.iter();
        problems.find(|problem| problem["code"] == "uplink-down")?["lasted_s"].as_u64()
    };
    gateway.wait_status("a problem with a duration", |status| lasted_s(status).is_some());

    time.skip(3 * HOUR);
    time.set_clock(time.true_ms() + 400 * 86_400_000);
    gateway.wait_status("three hours", |status| lasted_s(status).is_some_and(|seconds| seconds / 3600 == 3));
    let (_, status, _) = gateway.cli(&["outbox", "status"]);
    assert!(status.contains("(for 3 h)"), "{status}");
}

#[test]
fn tenant_without_the_lane_for_episodes_works_and_asks_for_provisioning() {
    let mut site = Site::new(Broker::shared(), "before-episodes");
    let config = config_for(&site.broker, "before-episodes");
    provision(&config, false).unwrap();
    site.broker.admin("DELETE", "persistent/before-episodes/telemetry/episodes/partitions?force=true", "");
    site.add_cloud(CloudOptions::default());
    let status = site.wait(0, "/v1/status", |status| status["ready"] == true);
    assert_eq!(status["lanes"][1]["lane"], "episodes");
    site.wait(0, "/v1/status", |status| status["lanes"][1]["problems"].to_string().contains("broker provision"));

    // Granting must not create the topic, and revoking must find the end of the other lanes.
    let grant = ["broker", "access", "grant", "press-7", "--config", site.clouds[0].config()].map(str::to_owned);
    let grant = || run(binary(), &grant.each_ref().map(String::as_str));
    let (code, granted, error) = grant();
    assert!(code == 0 && !granted.contains("episodes"), "{granted}{error}");
    site.register(&["press-7"]);
    site.replace_key(0, "press-7");

    assert!(provision(&config, false).unwrap().contains("create topic episodes with 1 partition"));
    site.wait(0, "/v1/status", |status| status["lanes"][1]["ready"] == true);
    assert!(grant().1.contains("produce telemetry/episodes"));
}
