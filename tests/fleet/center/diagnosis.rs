//! Health, logs, `doctor`, support bundles and restarts through the cloud.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::Site;
use crate::support::binary;
use crate::support::gateway::Gateway;
use crate::support::process::Running;

#[test]
fn the_center_shows_why_a_gateway_does_not_deliver() {
    let mut site = Site::start(1, "");
    site.add(Gateway::builder().sections("[[lane]]\nname = \"telemtry\"\n"), "--group plant", "");
    let gateway = site.wait_gateway("gw-1", |gateway| gateway["problems"][0]["code"] == "uplink-down");
    assert!(
        gateway["health"]["free_bytes"].as_u64() > Some(0) && gateway["health"]["link_bytes"].as_u64() > Some(0),
        "{gateway}"
    );
    assert!(gateway["clock_offset_ms"].as_i64().is_some_and(|offset| offset.abs() < 60_000), "{gateway}");
    assert_eq!(site.gateways[1].status()["problems"][0]["summary"], gateway["problems"][0]["summary"]);

    site.wait_gateway("gw-0", |healthy| healthy["problems"][0].is_null());
    let listed = site.ok("gateways list");
    assert!(listed.contains("  ok\n") && listed.contains("Lane telemtry is not delivering"), "{listed}");
    assert!(
        site.ok("gateways show gw-1").contains("gw-1: error: Lane telemtry is not delivering: events are kept on disk")
    );
    let problem = "tidegate_cloud_gateway_problem{gateway=\"gw-1\",problem=\"uplink-down\",severity=\"error\"} 1";
    assert!(site.server.metrics().contains(problem));
    let said = site.fails("doctor --group plant", 1, "telemtry");
    assert!(said.contains("gw-0\n") && said.contains("gw-1\n"), "{said}");
    assert!(
        site.ok("gateways logs --group plant")
            .lines()
            .any(|line| line.starts_with("gw-1: ") && line.contains("telemtry"))
    );
}

#[test]
fn the_log_survives_a_crash_and_answers_have_no_secrets() {
    let mut site = Site::start(1, "");
    site.gateways[0].kill_and_restart();
    site.wait_gateway("gw-0", |gateway| gateway["health"]["restarts"] == 1);
    let log = site.ok("gateways logs gw-0");
    assert_eq!(log.matches("edge started").count(), 2, "{log}");

    let out = site.server.path("bundle.tar.gz").display().to_string();
    site.ok(&format!("doctor support-bundle --gateway gw-0 --out {out}"));
    let bundle = String::from_utf8(Command::new("tar").args(["xzOf", &out]).output().unwrap().stdout).unwrap();
    assert!(bundle.contains("edge started") && bundle.contains("tidegate_outbox"), "{bundle}");
    for file in ["broker.token", "local.token"] {
        let secret = std::fs::read_to_string(site.gateways[0].data_dir().join(file)).unwrap();
        assert!(!bundle.contains(secret.trim()) && !log.contains(secret.trim()), "{file}");
    }
    let operator_log = site.ok("operators log");
    assert!(operator_log.contains("support-bundle") && operator_log.contains("logs"), "{operator_log}");
}

#[test]
fn a_restart_waits_for_an_offline_gateway_and_happens_once() {
    let mut site = Site::start(1, "");
    site.gateways[0].stop();
    let said = site.fails("gateways restart gw-0 --timeout 1s", 75, "--request ");
    site.gateways[0].restart();
    let id = said.split("--request ").nth(1).unwrap().trim();
    assert_eq!(site.ok(&format!("gateways restart gw-0 --request {id}")), "gw-0 is restarting\n");
    site.wait_gateway("gw-0", |gateway| gateway["health"]["restarts"] == 2 && gateway["present"] == true);

    // This request is behind any repetition of the first.
    site.gateways[0].edit_config("[downlink]", "[downlnk]");
    site.fails("gateways restart gw-0", 1, "would not start again");
    assert_eq!(site.gateways[0].log().matches("edge started").count(), 3);
}

#[test]
fn reload_signal_during_a_restart_does_not_end_the_gateway() {
    let mut site = Site::start(1, "");
    let line = ["gateways", "restart", "gw-0", "--config", site.server.config()];
    let _request = Running(Command::new(binary()).args(line).spawn().unwrap());
    site.gateways[0].process.wait_for("the second start", Duration::from_secs(100), |process| {
        // Without a pause, because the program is without a handler for milliseconds only.
        (0..20).for_each(|_| process.signal("HUP"));
        process.log().matches("edge started").count() == 2
    });
    site.wait_gateway("gw-0", |gateway| gateway["health"]["restarts"] == 1 && gateway["present"] == true);
}

#[test]
fn following_prints_new_lines_and_a_viewer_may_not_ask() {
    let site = Site::start(1, "");
    let line = ["gateways", "logs", "gw-0", "--follow", "--config", site.server.config()];
    let mut follower = Running(Command::new(binary()).args(line).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("edge started")));
    site.gateways[0].signal("HUP");
    let until_reload: Vec<_> = lines.take_while(|line| !line.contains("configuration reloaded")).collect();
    assert!(!until_reload.concat().contains("edge started"), "{until_reload:?}");

    let login = site.ok("operators add vera --role viewer");
    let home = site.server.path("vera");
    let login = login.split_whitespace().find(|word| word.len() > 60).unwrap();
    let as_vera = |args: &[&str]| crate::support::process::run_as(binary(), &home, args);
    assert_eq!(as_vera(&["operators", "login", login]).0, 0);
    let (code, _, said) = as_vera(&["gateways", "logs", "gw-0"]);
    assert!(code == 64 && said.contains("requires \"operator\""), "{said}");
}
