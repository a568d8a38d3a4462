//! Upgrades with good and bad programs. A release is a script that names its version and executes the real program.

use std::fs;
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use super::{PATIENCE, Site, WAVES, post};
use crate::support::binary;
use crate::support::gateway::Gateway;
pub(super) use crate::support::process::release_script as script;
use crate::support::process::run;

pub(super) const INSTALLED: &str = env!("CARGO_PKG_VERSION");
pub(super) const SHORT_TRIAL: &str = "upgrade_trial = \"2s\"";

impl Site {
    pub(super) fn publish(&self, version: &str, content: impl AsRef<[u8]>, options: &str) -> String {
        let file = self.file(version, content);
        self.ok(&format!("release publish {version} {}={file} {options}", tidegate_fleet::release::processor()))
    }

    pub(super) fn wait_version(&mut self, name: &str, version: &str) {
        self.wait_gateway(name, |gateway| gateway["software"] == version && gateway["present"] == true);
    }

    /// Rolls `version` out to the group, and checks that it fails with `reason` on one gateway, and reaches no other.
    fn expect_failure(&mut self, version: &str, reason: &str) -> String {
        let said = self.fails(&format!("release rollout {version} --group plant --wait {WAVES}"), 1, reason);
        assert!(said.contains(&format!("1 of {} gateways received it, 1 failed", self.gateways.len())), "{said}");
        for at in 0..self.gateways.len() {
            self.wait_version(&format!("gw-{at}"), INSTALLED);
            assert_eq!(post(&self.gateways[at].url(), "pump", None, "{}"), Some(202));
            self.gateways[at].wait_drained(PATIENCE);
            let kept = fs::read_dir(self.gateways[at].data_dir().join("programs")).into_iter().flatten().flatten();
            assert!(kept.map(|file| file.file_name()).all(|name| name == "state"));
        }
        said
    }
}

/// Waits until `name_file` names a supervisor's socket, and tells the supervisor that its child is ready.
fn claim_readiness(name_file: &Path) {
    let begun = std::time::Instant::now();
    let address = loop {
        if let Some(name) = fs::read_to_string(name_file).unwrap_or_default().strip_prefix('@') {
            break SocketAddr::from_abstract_name(name).unwrap();
        }
        assert!(begun.elapsed() < PATIENCE, "the release did not start");
        std::thread::sleep(Duration::from_millis(100));
    };
    UnixDatagram::unbound().unwrap().send_to_addr(b"READY=1", &address).unwrap();
}

#[test]
fn a_fleet_upgrades_and_goes_back_only_with_the_release_key() {
    let mut site = Site::start(2, SHORT_TRIAL);
    let padding = tidegate_common::sys::hex::to_hex(&crate::support::models::noise(1, 200_000));
    let first = script("9.0.1", "") + &padding;
    site.publish("9.0.1", &first, "");
    site.ok(&format!("release rollout 9.0.1 --all --wait {WAVES}"));
    site.wait_version("gw-0", "9.0.1");
    site.wait_version("gw-1", "9.0.1");

    let base = format!("--base {}={}", tidegate_fleet::release::processor(), site.file("base", first));
    site.publish("9.0.2", script("9.0.2", "") + &padding, &base);
    site.ok("release rollout 9.0.2 --gateway gw-0 --wait");
    site.gateways[0].kill9();
    let connection = TcpStream::connect(site.gateways[0].url().trim_start_matches("http://"));
    assert!(connection.is_err(), "the release still listens");
    site.gateways[0].start_again();
    site.wait_gateway("gw-0", |gateway| gateway["health"]["restarts"] == 3 && gateway["software"] == "9.0.2");
    assert!(site.ok("release list").contains("0.00 MB"), "the patch is tiny");

    site.fails("release rollout 9.0.1 --gateway gw-0", 64, "--rollback");
    // A cloud can assign any release that was ever signed.
    let url = format!("{}/v1/models/tidegate/assign", site.server.url());
    let request = site.server.agent().post(url).header("authorization", site.server.bearer());
    assert_eq!(request.send_json(serde_json::json!({"version": 1, "gateways": ["gw-0"]})).unwrap().status(), 200);
    site.wait_gateway("gw-0", |gateway| {
        gateway["models"]["reported"][0]["reason"].as_str().is_some_and(|why| why.starts_with("older"))
    });

    let artifact = site.server.path("offline-keys/artifact.key").display().to_string();
    site.fails(&format!("release rollout 9.0.1 --gateway gw-0 --rollback --sign {artifact}"), 64, "release_keys");
    site.ok("release rollout 9.0.1 --gateway gw-0 --rollback --wait");
    site.wait_version("gw-0", "9.0.1");
    site.ok(&format!("release rollout {INSTALLED} --all --rollback --wait"));
    site.wait_version("gw-0", INSTALLED);
    site.wait_version("gw-1", INSTALLED);
    site.gateways[0].stop();
}

#[test]
fn gateway_that_reports_a_huge_version_affects_only_itself() {
    const HUGE: &str = "4000000000.0.0";
    let mut site = Site::start(2, SHORT_TRIAL);
    site.gateways[1].stop();
    site.gateways[1].env.push((tidegate_common::sys::run::RELEASE_VARIABLE, HUGE));
    site.gateways[1].start_again();
    site.wait_version("gw-1", HUGE);
    site.publish("9.0.1", script("9.0.1", ""), "");
    // With this ID, the first wave has only gw-1.
    let said =
        site.fails(&format!("release rollout 9.0.1 --group plant --id up --wait {WAVES}"), 2, "completed: 1 of 1");
    assert!(said.contains(&format!("gw-1 runs {HUGE}")), "{said}");
    site.wait_version("gw-0", "9.0.1");

    site.fails(&format!("release rollout {INSTALLED} --group plant --rollback --wait"), 2, "completed: 1 of 1");
    site.wait_version("gw-0", INSTALLED);
    // The signed permission does not cover the reported number.
    site.wait_gateway("gw-1", |gateway| {
        let result = &gateway["models"]["reported"][0];
        result["version"] == 2 && result["reason"].as_str().is_some_and(|reason| reason.starts_with("older"))
    });
}

#[test]
fn configuration_key_of_a_later_release_prevents_no_upgrade() {
    let mut site = Site::start(1, SHORT_TRIAL);
    // The release stands for one that knows the key, so it gets the file without it.
    let known_keys = site.file("known.toml", fs::read(site.gateways[0].config()).unwrap());
    site.publish("9.0.1", script("9.0.1", &format!("set -- edge --config {known_keys}")), "");
    site.gateways[0].edit_config(SHORT_TRIAL, &format!("{SHORT_TRIAL}\nof_a_later_release = true"));
    site.ok("release rollout 9.0.1 --gateway gw-0 --wait");
    site.gateways[0].kill_and_restart();

    site.gateways[0].stop();
    site.gateways[0].edit_config(SHORT_TRIAL, "upgrades = false");
    let (code, _, said) = site.gateways[0].cli(&["edge"]);
    assert!(code == 64 && said.contains("downlink.upgrades is off"), "{code}: {said}");
}

#[test]
fn aborted_rollback_does_not_bring_the_newer_release_back() {
    let mut site = Site::start(2, SHORT_TRIAL);
    site.publish("9.0.1", script("9.0.1", ""), "");
    site.ok("release rollout 9.0.1 --all --wait --waves 100% --soak 0s");
    site.gateways[1].kill9();
    site.ok(&format!("release rollout {INSTALLED} --all --rollback --waves 100%"));
    let reported = |gateway: &serde_json::Value, outcome| {
        gateway["models"]["reported"][0]["version"] == 2 && gateway["models"]["reported"][0]["outcome"] == outcome
    };
    site.wait_gateway("gw-0", |gateway| reported(gateway, "active"));
    let rollout = site.server.get("/v1/gateways/gw-0").unwrap()["rollout"].take();
    site.ok(&format!("rollout abort {}", rollout.as_str().unwrap()));
    site.wait_gateway("gw-0", |gateway| reported(gateway, "off") && gateway["software"] == INSTALLED);
}

#[test]
fn a_program_that_cannot_run_or_crashes_stops_at_the_canary() {
    let mut site = Site::start(3, "upgrade_trial = \"10s\"");
    let mut small = fs::read("/bin/true").unwrap();
    site.publish("9.0.1", &small[..2000], "");
    site.expect_failure("9.0.1", "does not run on this");
    // The ELF header's code for RISC-V.
    small[18] = 243;
    site.ok(&format!("release publish 9.0.2 {}", site.file("riscv", &small)));
    site.expect_failure("9.0.2", "has no program for");
    site.publish("9.0.3", &small, "");
    site.expect_failure("9.0.3", "does not run on this");
    site.publish("9.0.4", script("9.0.4", "echo cannot frobnicate >&2; exit 3"), "");
    site.expect_failure("9.0.4", "exit status: 3; its last lines: cannot frobnicate");
    site.publish("9.0.5", script("9.0.5", "(sleep 4; kill -9 $$) &"), "");
    site.expect_failure("9.0.5", "SIGKILL");
}

#[test]
fn a_program_that_hangs_stops_at_the_canary_whatever_other_processes_say() {
    let mut site = Site::start(2, "upgrade_trial = \"14s\"");
    let name_file = site.server.path("socket-name");
    let hang = format!("printf %s \"$NOTIFY_SOCKET\" >{}; exec sleep 600", name_file.display());
    site.publish("9.0.1", script("9.0.1", &hang), "");
    std::thread::scope(|scope| {
        scope.spawn(|| claim_readiness(&name_file));
        site.expect_failure("9.0.1", "did not start within 20s");
    });
}

#[test]
fn a_program_that_freezes_in_its_trial_stops_at_the_canary() {
    let mut site = Site::start(2, "upgrade_trial = \"14s\"");
    site.publish("9.0.2", script("9.0.2", "(sleep 4; kill -STOP $$) &"), "");
    site.expect_failure("9.0.2", "its last lines: ");
}

#[test]
fn a_program_that_cannot_deliver_stops_at_the_canary() {
    let mut site = Site::start(2, SHORT_TRIAL);
    site.publish("9.0.1", script("9.0.1", "export TIDEGATE_UPLINK_TENANT=elsewhere"), "");
    site.expect_failure("9.0.1", "got no event confirmed");
}

#[test]
fn an_upgrade_during_an_outage_is_tried_again() {
    let mut site = Site::start(1, SHORT_TRIAL);
    let (once, pid) = (site.server.path("once").display().to_string(), site.server.pid().unwrap());
    site.publish("9.0.1", script("9.0.1", &format!("mkdir {once} && kill -STOP {pid}")), "");
    // The server may stop before it answers.
    let line = ["release", "rollout", "9.0.1", "--gateway", "gw-0", "--config", site.server.config()];
    let _command = crate::support::process::Running(std::process::Command::new(binary()).args(line).spawn().unwrap());
    site.gateways[0]
        .wait_for("to give up for now", PATIENCE, |gateway| gateway.log().contains("tried again once it can"));
    site.server.signal("CONT");
    site.wait_gateway("gw-0", |gateway| {
        gateway["software"] == "9.0.1" && gateway["models"]["reported"][0]["outcome"] == "active"
    });
}

#[test]
fn an_aborted_trial_ends_and_a_damaged_release_gives_way_to_the_installed_program() {
    let mut site = Site::start(1, "upgrade_trial = \"1h\"");
    site.publish("9.0.1", script("9.0.1", ""), "");
    site.ok("release rollout 9.0.1 --gateway gw-0 --id first");
    site.wait_version("gw-0", "9.0.1");
    assert!(site.ok("gateways list").contains("upgrade on trial"));
    site.ok("rollout abort first");
    site.wait_version("gw-0", INSTALLED);

    site.gateways[0].edit_config("1h", "1s");
    site.ok("release rollout 9.0.1 --gateway gw-0 --wait");
    site.gateways[0].stop();
    let files = fs::read_dir(site.gateways[0].data_dir().join("programs")).unwrap().flatten();
    files.filter(|file| file.file_name() != "state").for_each(|file| fs::write(file.path(), "#!/bin/sh\n").unwrap());
    site.gateways[0].start_again();
    site.wait_gateway("gw-0", |gateway| {
        gateway["software"] == INSTALLED && gateway["problems"][0]["code"] == "upgrade-fallback"
    });
    site.ok("release rollout 9.0.1 --gateway gw-0 --wait");
    site.wait_version("gw-0", "9.0.1");
}

#[test]
fn a_gateway_that_joined_without_upgrades_or_runs_in_a_container_refuses() {
    let mut site = Site::start(0, "");
    site.publish("9.0.1", script("9.0.1", ""), "");
    let (token, gateway) = (site.server.join_token(&[]), Gateway::builder().name("gw-0").start());
    site.gateways.push(gateway);
    let (code, _, said) = run(binary(), &["join", &token, "--no-upgrades", "--config", site.gateways[0].config()]);
    assert_eq!(code, 0, "{said}");
    site.wait_version("gw-0", INSTALLED);
    site.fails("release rollout 9.0.1 --gateway gw-0 --wait", 1, "downlink.upgrades = true");

    site.gateways[0].stop();
    let mut command = std::process::Command::new(binary());
    command.args(["edge", "--config", site.gateways[0].config()]).env("KUBERNETES_SERVICE_HOST", "10.0.0.1");
    let _pod = crate::support::process::Running(command.spawn().unwrap());
    site.fails("release rollout 9.0.1 --gateway gw-0 --wait", 1, "runs in a container");
}
