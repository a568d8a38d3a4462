//! An operator sets up, configures, diagnoses and upgrades gateways, and never logs in to one.

use tidegate_fleet::release::processor;
use tidegate_support::gateway::{Gateway, post_event};
use tidegate_support::process::release_script;
use tidegate_support::server::Server;

use crate::plant::{Plant, wait};

const IN_WAVES: &str = "--group plant-7 --waves 10%,100% --soak 0s --wait";

#[test]
fn one_token_lets_all_gateways_join() {
    let server = Server::init();
    let token = server.join_token(&["--group", "plant-7"]);
    let _gateways = ["press-7", "press-8"].map(|name| Gateway::builder().name(name).join(&token).start());
    let is_ok = |line: &&str| line.starts_with("press-") && line.ends_with(" ok");
    wait(|| server.succeed(&["gateways", "list"]), |list| list.lines().filter(is_ok).count() == 2);
}

#[test]
fn configuration_reaches_all_gateways_and_is_rolled_back() {
    let mut plant = Plant::start();
    let second = plant.add_gateway("");
    let takes_batch = |gateway: &Gateway| {
        let request = ureq::post(format!("{}/v1/devices/sensor-1/events", gateway.url()));
        request.content_type("application/x-ndjson").send("1\n2\n3\n").is_ok()
    };
    plant.push("[log]\nlevel = 'warn'");
    plant.ok(&format!("config set http.max_batch=2 {IN_WAVES}"));
    assert_eq!([&plant.gateway, &second].map(takes_batch), [false, false]);
    plant.ok("config rollback --group plant-7 --soak 0s --wait");
    assert_eq!([&plant.gateway, &second].map(takes_batch), [true, true]);
}

#[test]
fn configuration_that_cannot_deliver_is_reverted_in_the_first_wave() {
    let short_trial = "[downlink]\ntrial_timeout = '3s'";
    let mut plant = Plant::with(short_trial);
    let second = plant.add_gateway(short_trial);
    let file = plant.file("press.toml", "[[lane]]\nname = 'telemtry'");
    let output = plant.fails(&format!("config push {file} {IN_WAVES}"), "1 of 2 gateways received it, 1 failed");
    assert!(output.contains("within 3 s"), "the trial must find the fault: {output}");

    plant.post_numbers(0..1);
    plant.assert_stored(0..1);
    assert_eq!(post_event(&second.url(), "sensor-2", None, "21.5"), Some(202));
    plant.wait_events("sensor-2", 1);
}

#[test]
fn release_is_kept_if_it_works_and_reverted_if_not() {
    let plant = Plant::with("[downlink]\nupgrade_trial = '2s'");
    for (version, fault) in [("9.0.1", ""), ("9.0.2", "echo cannot start >&2; exit 3")] {
        let file = plant.file(version, release_script(version, fault));
        plant.ok(&format!("release publish {version} {}={file}", processor()));
    }
    plant.ok(&format!("release rollout 9.0.1 {IN_WAVES}"));
    plant.fails(&format!("release rollout 9.0.2 {IN_WAVES}"), "cannot start");
    plant.wait_output("gateways list", "9.0.1");
    plant.post_numbers(0..3);
    plant.assert_stored(0..3);
}

#[test]
fn problems_logs_checks_and_restarts_work_from_the_center() {
    let mut plant = Plant::with("[[lane]]\nname = 'telemtry'");
    plant.wait_output("gateways list", "Lane telemtry is not delivering");
    plant.fails("doctor --gateway press-7", "telemtry");
    plant.ok("gateways restart press-7");
    plant.server.wait_until("/v1/gateways/press-7", |view| view["health"]["restarts"] == 1);
    wait(|| plant.ok("gateways logs press-7 --from 15min"), |log| log.matches("edge started").count() == 2);
}
