//! A restore forgets a new name, a replacement, or the new ID of a clone. No event may go missing unnoticed.

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use tidegate_common::sys::clock::Clock;

use super::post;
use crate::support::binary;
use crate::support::gateway::{Gateway, GatewayBuilder};
use crate::support::process::run_with_env;
use crate::support::server::Server;

/// A server whose backup has stopped.
struct Site {
    server: Server,
    gateways: Vec<Gateway>,
    backup: TempDir,
}

impl Site {
    /// Each gateway has one event in the backup.
    fn start(ids: &[&str]) -> Self {
        let backup = tempfile::tempdir().unwrap();
        let dir = format!("{:?}", backup.path());
        let mut server = Server::init_with(&[("backup.dir", &dir), ("backup.interval", "'1s'")]);
        let token = server.join_token(&[]);
        let gateways: Vec<_> = ids.iter().map(|id| machine(id).name(id).join(&token).start()).collect();
        for gateway in &gateways {
            post(gateway, 1);
        }
        server.wait_delivered(ids.len() as u64);
        let now_ms = Clock::system().unix_ms();
        server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(now_ms));
        server.stop();
        server.set("backup.dir", "'/mnt/not-mounted'");
        server.restart();
        server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
        Self { server, gateways, backup }
    }

    /// Lets the last gateway deliver `count` events, after which the server has `total`.
    fn deliver(&mut self, count: u64, total: u64) {
        let gateway = self.gateways.last_mut().unwrap();
        post(gateway, count);
        self.server.wait_delivered(total);
        gateway.wait_status("to have no backlog", |status| status["lanes"][0]["backlog_events"] == 0);
    }

    /// Runs a command, and waits until the last gateway is online as `name`.
    fn change(&mut self, line: &str, name: &str) {
        self.server.succeed(&Vec::from_iter(line.split(' ')));
        let view = self.server.wait_until(&format!("/v1/gateways/{name}"), |view| view["present"] == true);
        self.gateways.last_mut().unwrap().wait_status("its ID", |status| status["gateway"] == view["gateway"]);
    }

    /// Starts a site where a clone has delivered 3 events as `press-7`, and 20 as `press-8`.
    fn with_former_clone() -> Self {
        let mut site = Self::start(&["press-7"]);
        let original = &mut site.gateways[0];
        original.stop();
        let clone = machine("clone").name("press-7");
        let dirs = [original.data_dir(), clone.dir().join("data")];
        assert!(Command::new("cp").arg("-aT").args(dirs).status().unwrap().success());
        original.start_again();
        site.gateways.push(clone.start());
        site.deliver(3, 4);
        site.server.wait_until("/v1/gateways/press-7", |view| view["machines"][1]["hardware"] == "clone");
        site.change("gateways approve press-7 --machine clone --as press-8", "press-8");
        site.deliver(20, 24);
        site
    }

    fn restore(&mut self) {
        self.gateways.iter_mut().for_each(Gateway::stop);
        self.server.kill9();
        fs::remove_dir_all(self.server.dir()).unwrap();
        let line = ["restore", self.backup.path().to_str().unwrap(), "--dir", self.server.dir().to_str().unwrap()];
        let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", self.server.passphrase())], &line);
        assert_eq!(code, 0, "{out}{err}");
    }

    /// A gateway renews its credentials when it starts, so the test need not wait for that.
    fn start_again(&mut self) {
        self.server.restart();
        self.server.wait_until("/v1/status", |status| status["control"]["reading"] == false);
        self.gateways.iter_mut().for_each(Gateway::start_again);
    }

    fn assert_recovers(&mut self, events: u64) {
        let safe = tempfile::tempdir().unwrap();
        let root_key = safe.path().join("root-1.key");
        fs::copy(self.server.path("offline-keys/root-1.key"), &root_key).unwrap();
        self.restore();
        self.server.succeed(&["keys", "recover", "--key", root_key.to_str().unwrap(), "--yes"]);
        self.start_again();
        self.server.wait_until("/v1/audit", |audit| {
            let totals = &audit["totals"];
            totals["delivered"] == events && totals["acknowledged"] == events && audit["unheard"][0].is_null()
        });
        let stored = self.server.succeed(&["export", "--format", "ndjson", "--device", "sensor-1"]);
        assert_eq!(stored.lines().count() as u64, events);
    }
}

fn machine(hardware: &str) -> GatewayBuilder {
    Gateway::builder().hardware(hardware).sections("[uplink]\nretry_max = \"200ms\"\nbusy_timeout = \"1s\"\n")
}

#[test]
fn recovery_loses_no_event_of_a_renamed_gateway() {
    let mut site = Site::start(&["press-7"]);
    site.change("gateways set press-7 --name store-7", "store-7");
    site.deliver(20, 21);
    site.assert_recovers(21);
}

#[test]
fn recovery_loses_no_event_of_a_replacement() {
    let mut site = Site::start(&["press-7", "spare"]);
    site.deliver(3, 5);
    site.change("gateways replace press-7 --with spare", "press-7");
    site.deliver(20, 25);
    site.assert_recovers(25);
}

#[test]
fn recovery_loses_no_event_of_a_former_clone() {
    Site::with_former_clone().assert_recovers(24);
}

/// Without `keys recover`, the clone keeps its new ID, and nobody reports the 3 events under its former one.
#[test]
fn restored_audit_names_a_gateway_that_had_another_id() {
    let mut site = Site::with_former_clone();
    site.restore();
    site.start_again();
    site.server.wait_until("/v1/gateways/press-8", |view| view["health"].is_object());
    site.server.wait_until("/v1/audit?gateway=press-8", |audit| {
        audit["totals"]["delivered"] == 20 && audit["unheard"][0]["gateway"] == "press-8"
    });
}
