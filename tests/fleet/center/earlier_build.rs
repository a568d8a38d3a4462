//! Takes a fleet from an earlier build to this one and back, while its devices send. `scripts/checks/upgrade.sh` builds
//! the earlier program, and runs this test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use tidegate_common::sys::quarantine;

use super::upgrades::script;
use super::{PATIENCE, Site, post};
use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::http_devices::{HttpDevices, Ledger, Plan};
use crate::support::mqtt::Options;
use crate::support::oracle::{Arrival, judge};
use crate::support::process::run;
use crate::support::server::Server;
use crate::support::{binary, wait_for_count};

/// The version under which this build is published. Both builds may call themselves the same.
const RELEASE: &str = "999.0.0";
const DOWNLINK: &str = "[downlink]\nupgrade_trial = \"2s\"\nupgrades = true\n";

struct Fleet {
    site: Site,
    earlier: PathBuf,
    devices: Vec<HttpDevices>,
}

impl Fleet {
    fn start(earlier: PathBuf) -> Self {
        let site = Site { gateways: Vec::new(), server: Server::init_by(&earlier) };
        Self { site, earlier, devices: Vec::new() }
    }

    /// Joins a gateway of the earlier build, and starts its devices.
    fn add_gateway(&mut self) {
        let name = format!("gw-{}", self.site.gateways.len());
        let token = self.site.server.join_token(&["--group", "plant"]);
        let builder = Gateway::builder().binary(&self.earlier).name(&name).mqtt("").with_join_token(&token);
        let mut gateway = builder.sections(DOWNLINK).start();
        gateway.wait_joined();
        self.site.wait_gateway(&name, |view| view["present"] == true && view["health"].is_object());
        self.devices.push(HttpDevices::start(Plan {
            url: gateway.url(),
            devices: 2,
            events_per_device: u64::MAX,
            rate: 10,
            data: Arc::new(|_, n| json!({ "n": n }).to_string().into_bytes()),
            prefix: format!("{name}-meter"),
        }));
        self.site.gateways.push(gateway);
    }

    /// Waits until the first gateway has acknowledged more events.
    fn wait_for_events(&self) {
        let before = self.devices[0].acknowledged();
        wait_for_count("events", before + 10, || self.devices[0].acknowledged());
    }

    /// Pushes a document, which stays in effect only if its trial delivers an event.
    fn push(&self, level: &str) {
        self.site.ok(&self.site.push_line(&format!("[log]\nlevel = {level:?}\n"), "--group plant"));
    }

    fn send_temperature(&self, degrees: i32) {
        let body = json!({ "temp": degrees }).to_string();
        assert_eq!(post(&self.site.gateways[0].url(), "freezer", None, &body), Some(202));
    }

    /// Returns what the server knows about members, rollouts and the alert. No change of a program may alter it.
    fn server_state(&mut self) -> Value {
        let pick = |item: &Value, fields: &[&str]| -> Vec<Value> {
            let field = |name: &&str| {
                item.pointer(&format!("/{name}")).unwrap_or_else(|| panic!("no {name} in {item}")).clone()
            };
            fields.iter().map(field).collect()
        };
        let mut members = Vec::new();
        for name in ["gw-0", "gw-1"] {
            let is_settled = |view: &Value| view["present"] == true && view["trial"].is_null();
            let view = self.site.wait_gateway(name, |view| is_settled(view) && view["committed"]["sha256"].is_string());
            members.push(pick(&view, &["standing", "groups", "incarnation", "committed/sha256"]));
        }
        let is_complete = |rollout: &Value| rollout["stage"] == "completed";
        let rollouts = self.site.server.wait_until("/v1/rollouts", |page| {
            page["items"].as_array().is_some_and(|items| !items.is_empty() && items.iter().all(is_complete))
        });
        let rollouts = rollouts["items"].as_array().unwrap().iter();
        let rollouts: Vec<_> = rollouts.map(|item| pick(item, &["id", "target", "members", "succeeded"])).collect();
        let alerts = self.site.server.wait_until("/v1/alerts", |alerts| !warm_alert(alerts, "items").is_null());
        let alert = pick(&warm_alert(&alerts, "items"), &["gateway", "device", "state", "since_ms", "episodes"]);
        json!({ "members": members, "rollouts": rollouts, "alert": alert })
    }

    /// Returns what the first gateway keeps besides events. No change of a program may alter it.
    fn gateway_state(&mut self) -> Value {
        let gateway = &mut self.site.gateways[0];
        gateway.wait_status("to have its episode", |status| status["alerts"]["open"][0]["rule"] == "warm");
        let episode = gateway.status()["alerts"]["open"][0]["id"].take();
        let (code, commands, said) = gateway.cli(&["devices", "command", "list", "pump"]);
        assert!(code == 0 && commands.starts_with("kept "), "{commands}{said}");
        let retained = block_on(async {
            let mut client = gateway.client(Options::new("panel")).await;
            client.subscribe("door", 0).await;
            String::from_utf8_lossy(client.next().await.payload()).into_owned()
        });
        json!({ "episode": episode, "retained": retained })
    }

    /// Lets each build take over the other's undelivered events after a kill.
    fn exchange_backlog(&mut self) {
        self.site.server.stop();
        for (from, to) in [("upgrades = true", "upgrades = false"), ("upgrades = false", "upgrades = true")] {
            self.wait_for_events();
            self.site.gateways[0].edit_config(from, to);
            self.site.gateways[0].kill_and_restart();
            assert!(self.site.gateways[0].backlog() > Some(0));
        }
        self.site.server.restart();
    }

    fn assert_first_gateway_runs(&self, program: &Path) {
        let pid = self.site.gateways[0].pid().unwrap();
        assert_eq!(std::fs::read_link(format!("/proc/{pid}/exe")).unwrap(), program.canonicalize().unwrap());
    }

    /// Stops the devices, and compares their events with the stored ones.
    fn finish(mut self) {
        let ledger: Ledger = self.devices.drain(..).flat_map(HttpDevices::stop).collect();
        let mut accepted = 0;
        for gateway in &mut self.site.gateways {
            gateway.wait_drained(PATIENCE);
            accepted += gateway.stored();
        }
        let totals = self.site.server.wait_delivered(accepted)["totals"].take();
        assert!(totals["missing"] == 0 && totals["reported_lost"] == 0, "{totals}");
        self.site.server.stop();

        let rows = stored_in(&self.site.server.events("telemetry")).into_iter().map(|(_, row)| row);
        let arrivals = rows.filter(|row| row["subject"].as_str().is_some_and(|device| device.contains("-meter")));
        let arrival = |row: Value| Arrival {
            id: row["id"].as_str().unwrap().to_owned(),
            crc: crc32fast::hash(row["data"].to_string().as_bytes()),
        };
        let verdict = judge(&ledger, arrivals.map(arrival));
        println!("{verdict:?}");
        assert!(verdict.is_clean() && verdict.delivered > 0, "{verdict:?}");

        let mut folders: Vec<PathBuf> = self.site.gateways.iter().map(Gateway::data_dir).collect();
        folders.push(self.site.server.path("data"));
        let files = String::from_utf8(Command::new("find").args(folders).output().unwrap().stdout).unwrap();
        let unreadable: Vec<&str> = files.lines().filter(|file| quarantine::is_quarantined(Path::new(file))).collect();
        assert!(files.contains("membership") && unreadable.is_empty(), "{unreadable:?}");
    }
}

/// Returns the alert of the rule `warm` in one `list` of the page, or null.
fn warm_alert(alerts: &Value, list: &str) -> Value {
    alerts[list].as_array().into_iter().flatten().find(|alert| alert["rule"] == "warm").cloned().unwrap_or_default()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

#[test]
#[ignore = "takes an earlier build from scripts/checks/upgrade.sh"]
fn fleet_of_an_earlier_build_upgrades_and_goes_back_without_loss() {
    let earlier =
        PathBuf::from(std::env::var_os("TIDEGATE_TEST_EARLIER_BINARY").expect("run scripts/checks/upgrade.sh"));
    let (_, version, _) = run(&earlier, &["--version"]);
    let installed = version.split_whitespace().nth(1).unwrap();
    let mut fleet = Fleet::start(earlier.clone());
    fleet.add_gateway();
    fleet.add_gateway();
    fleet.push("info");
    fleet.site.ok("alerts set warm --series temp --above -15");
    fleet.send_temperature(-5);
    assert_eq!(fleet.site.gateways[0].cli(&["devices", "command", "send", "pump", "stop", "--id", "kept"]).0, 0);
    block_on(async {
        let mut client = fleet.site.gateways[0].client(Options::new("door")).await;
        let id = client.retain("door", "open").await;
        client.puback(id).await;
    });
    let on_gateway = fleet.gateway_state();
    let on_server = fleet.server_state();

    // The new server on the old one's data, with old gateways.
    fleet.site.server.kill9();
    fleet.wait_for_events();
    fleet.site.server.install(binary());
    fleet.site.server.restart();
    assert_eq!(fleet.server_state(), on_server);
    fleet.add_gateway();
    fleet.push("warn");
    assert!(fleet.site.ok("devices command list pump --gateway gw-0").starts_with("kept "));
    let on_server = fleet.server_state();

    // The old program is the launcher of the new one.
    fleet.site.publish(RELEASE, script(RELEASE, ""), "");
    fleet.site.ok(&format!("release rollout {RELEASE} --gateway gw-0 --wait"));
    fleet.site.wait_version("gw-0", RELEASE);
    assert_eq!(fleet.gateway_state(), on_gateway);
    fleet.exchange_backlog();
    fleet.assert_first_gateway_runs(binary());

    fleet.site.ok(&format!("release rollout {installed} --gateway gw-0 --rollback --wait"));
    fleet.site.wait_version("gw-0", installed);
    fleet.assert_first_gateway_runs(&earlier);
    assert_eq!(fleet.gateway_state(), on_gateway);
    let after = fleet.server_state();
    assert_eq!((&after["members"], &after["alert"]), (&on_server["members"], &on_server["alert"]));

    fleet.send_temperature(-20);
    fleet.site.server.wait_until("/v1/alerts", |alerts| warm_alert(alerts, "recent")["state"] == "resolved");
    fleet.finish();
}
