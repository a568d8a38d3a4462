//! The server shows its knowledge with its age, and calls nothing complete that it cannot know.

use std::time::Duration;

use serde_json::{Value, json};
use tidegate_support::gateway::post_event;
use tidegate_support::ports::free_port;
use tidegate_support::proxy::Proxy;
use tidegate_support::running_time::RunningTime;

use crate::plant::{Plant, wait, words};

const PRESS: &str = "/v1/gateways/press-7";

#[test]
fn audit_does_not_pass_while_a_gateway_is_cut_off() {
    let proxy = Proxy::start_tunnels(free_port());
    let mut plant = Plant::with(&format!("[uplink]\nproxy = 'http://127.0.0.1:{}'", proxy.port()));
    // The variables of this machine may exempt its own addresses.
    plant.gateway.env.extend([("NO_PROXY", ""), ("no_proxy", "")]);
    plant.gateway.kill_and_restart();
    plant.server.wait_until(PRESS, |view| view["health"]["restarts"] == 1 && view["present"] == true);
    plant.post_numbers(0..3);
    plant.wait_output("audit", "press-7 telemetry 3 3 0 0 0 0");
    plant.ok("audit");

    proxy.close();
    proxy.cut();
    plant.post_numbers(3..63);
    plant.server.wait_until(PRESS, |view| view["present"] == false);
    let (code, said) = plant.run("audit");
    assert_eq!(code, 2, "{said}");
    assert!(said.contains("ago, now offline") && said.contains("press-7, last report"), "{said}");
    // A report may have been in flight at the cut.
    let look = || ["/v1/audit", PRESS].map(|path| plant.server.get(path).unwrap());
    let [audit, view] =
        wait(look, |[audit, view]| audit["offline"]["items"][0]["last_seen_at"] == view["last_seen_at"]);
    assert_eq!(audit["streams"][0]["backlog"], json!({ "value": 0, "at": view["heartbeat_at"], "is_current": false }));
    assert_eq!(audit["offline"]["items"][0]["gateway"], "press-7");
    assert_eq!(view["backlog"]["is_current"], false);

    proxy.open();
    plant.wait_output("audit", "press-7 telemetry 63 63 0 0 0 0");
    plant.wait_success("audit");
}

#[test]
fn audit_passes_without_an_offline_gateway_that_is_closed_or_not_selected() {
    let mut plant = Plant::start();
    let mut second = plant.add_gateway("");
    plant.post_numbers(0..1);
    assert_eq!(post_event(&second.url(), "sensor-2", None, "1"), Some(202));
    plant.server.wait_delivered(2);
    second.stop();
    plant.wait_output("audit", "more events may wait on 1 offline gateway");
    plant.ok("audit press-7");
    plant.ok("audit press-8 --close --reason sold");
    plant.ok("audit");
}

#[test]
fn revoked_gateway_is_not_called_never_seen() {
    let plant = Plant::start();
    plant.ok("gateways set press-8 --reserve");
    plant.ok("gateways revoke press-7");
    let list = plant.wait_output("gateways list", "revoked");
    let row = |name: &str| words(list.lines().find(|line| line.starts_with(name)).unwrap());
    assert!(row("press-7").contains(&"unknown") && !row("press-7").contains(&"never"), "{list}");
    assert!(row("press-8").contains(&"never"), "{list}");
}

#[test]
fn paused_rollout_does_not_soak() {
    let plant = Plant::start();
    let file = plant.file("press.toml", "[log]\nlevel = 'warn'");
    plant.ok(&format!("config push {file} --group plant-7 --waves 100% --soak 1h --id quiet"));
    plant.wait_output("rollout show quiet", "soaking");
    let said = plant.ok("rollout pause quiet");
    assert!(said.contains("paused") && !said.contains("soaking"), "{said}");
}

#[test]
fn silence_is_told_with_its_whole_length() {
    let mut time = RunningTime::build();
    let mut plant = Plant::start();
    plant.gateway.stop();
    plant.server.stop();
    plant.server.env.extend(time.env());
    plant.gateway.env.extend(time.env());
    plant.server.restart();
    plant.gateway.start_again();
    plant.ok("alerts set quiet --when silent --for 1s");
    plant.gateway.wait_status("to have the rule", |status| status["alerts"]["rules"] == 1);
    plant.post("freezer", json!({ "temp": -20 }));
    plant.wait_output("alerts", "has sent nothing for");

    time.skip(Duration::from_hours(3));
    // A start sends a report at once.
    plant.gateway.kill_and_restart();
    plant.wait_output("alerts", "has sent nothing for 3h");
    let path = "/v1/episodes";
    let has_length = |episode: &Value| episode["summary"] == "the device has sent nothing for 3h";
    plant.server.wait_until(path, |list| has_length(&list["items"][0]));
    plant.gateway.wait_status("to tell the length", |status| has_length(&status["alerts"]["open"][0]));

    // The record takes the ended episode from this list.
    plant.post("freezer", json!({ "temp": -20 }));
    plant.server.wait_until(path, |list| list["items"][0]["state"] == "resolved" && has_length(&list["items"][0]));
}

#[test]
fn trial_without_events_does_not_say_that_a_rule_stays_quiet() {
    const TRIAL: &str = "alerts set warm --series temp --above -15 --dry-run";
    let mut plant = Plant::start();
    plant.wait_output(TRIAL, "warm unknown - -");

    plant.post("freezer", json!({ "temp": -20 }));
    plant.wait_output(TRIAL, "warm 0 0 0 s");

    plant.gateway.stop();
    let said = wait(|| plant.run(TRIAL).1, |said| said.contains("unknown"));
    assert!(said.contains("offline or behind: press-7"), "{said}");
}
