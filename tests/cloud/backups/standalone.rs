//! Restores `tidegate standalone` from its backup, or from a copy of its directory while its sinks are elsewhere.

use std::fs::{self, File};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use super::site::{copy_over, lines, payload, replace, signal};
use super::{binary, require, wait_until};
use crate::cloud::history::now_ms;
use crate::support::cloud::files_in;
use crate::support::ports::free_ports;
use crate::support::postgres::Postgres;
use crate::support::process::{program, run, run_with_env};
use crate::support::web;

struct Standalone {
    child: Child,
    gateway: String,
    cloud: String,
}

impl Standalone {
    fn start(dir: &Path, ports: [u16; 3]) -> Self {
        let [gateway, broker, cloud] = ports.map(|port| format!("127.0.0.1:{port}"));
        let log = File::create(dir.join("log")).unwrap();
        let mut command = Command::new(program(binary()));
        command.arg("standalone").current_dir(dir).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.env("TIDEGATE_HTTP_LISTEN", &gateway).env("TIDEGATE_MQTT_LISTEN", "off");
        command.env("TIDEGATE_BROKER_LISTEN", broker).env("TIDEGATE_CLOUD_HTTP_LISTEN", &cloud);
        let standalone = Self { child: command.spawn().unwrap(), gateway, cloud };
        wait_until(|| {
            let log = fs::read_to_string(dir.join("log")).unwrap();
            require(log.contains("Stop:"), || log)
        });
        standalone
    }

    fn post(&self, events: Range<usize>) {
        let url = format!("http://{}/v1/devices/sensor/events", self.gateway);
        events
            .for_each(|event| assert_eq!(web::post(&url).send_json(json!({ "event": event })).unwrap().status(), 202));
    }

    fn get(&self, path: &str) -> Result<Value, String> {
        let response = web::get(format!("http://{}{path}", self.cloud)).call();
        response.and_then(|mut response| response.body_mut().read_json()).map_err(|e| e.to_string())
    }

    fn stop(mut self) {
        signal(self.child.id(), "-TERM");
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// `stored` returns the payloads in `sink`.
fn restore_with(sink: &str, stored: impl Fn() -> Result<Vec<usize>, String>) {
    let (dir, ports) = (tempfile::tempdir_in(crate::support::scratch_dir()).unwrap(), free_ports());
    let (data, backup) = (dir.path().join("tidegate-data"), dir.path().join("backup"));
    let start = || Standalone::start(dir.path(), ports);
    start().stop();
    let mut config: toml::Table = fs::read_to_string(data.join("cloud.toml")).unwrap().parse().unwrap();
    config.extend(sink.parse::<toml::Table>().unwrap());
    fs::write(data.join("cloud.toml"), config.to_string()).unwrap();
    let deliver = |events: Range<usize>| {
        let (standalone, all) = (start(), events.end);
        standalone.post(events);
        wait_until(|| {
            let audit = standalone.get("/v1/audit")?;
            let totals = &audit["totals"];
            require(totals["delivered"] == all && totals["acknowledged"] == all, || format!("{all} posted: {audit}"))?;
            let stored = stored()?;
            require(stored.iter().copied().eq(0..all), || format!("{stored:?} are stored"))?;
            let gateways = standalone.get("/v1/gateways")?;
            let gateway = &gateways["items"][0];
            require(gateway["present"] == true && gateway["duplicate_identity"] == false, || gateways.to_string())
        });
        standalone.stop();
    };
    deliver(0..5);
    copy_over(&data, &backup);
    deliver(5..15);
    deliver(15..25);
    replace(&backup, &data);
    deliver(25..30);
}

#[test]
fn standalone_from_its_backup_accepts_its_own_gateway() {
    let dir = tempfile::tempdir_in(crate::support::scratch_dir()).unwrap();
    let ports = free_ports();
    let [data, backup, password] = ["tidegate-data", "backup", "password"].map(|name| dir.path().join(name));
    Standalone::start(dir.path(), ports).stop();
    fs::create_dir(&backup).unwrap();
    let (_, said, _) = run(binary(), &["backup", "key", password.to_str().unwrap()]);
    let passphrase = said.split_once("TIDEGATE_PASSPHRASE=").unwrap().1.trim();
    let key_line = said.lines().find(|line| line.contains(" = ")).unwrap();
    let keys = fs::read_to_string(data.join("cloud.toml")).unwrap();
    fs::write(data.join("cloud.toml"), format!("{keys}\n[backup]\ndir = {backup:?}\ninterval = '1s'\n{key_line}\n"))
        .unwrap();
    let deliver = |events: Range<usize>| {
        let standalone = Standalone::start(dir.path(), ports);
        standalone.post(events.clone());
        wait_until(|| {
            let audit = standalone.get("/v1/audit")?;
            require(audit["totals"]["delivered"] == events.end, || audit.to_string())?;
            let gateways = standalone.get("/v1/gateways")?;
            let gateway = &gateways["items"][0];
            require(gateway["present"] == true && gateway["duplicate_identity"] == false, || gateways.to_string())
        });
        let delivered_ms = now_ms();
        wait_until(|| {
            let status = standalone.get("/v1/status")?;
            require(status["backup"]["complete_ms"].as_i64() > Some(delivered_ms), || status.to_string())
        });
        standalone.stop();
    };
    deliver(0..5);

    fs::remove_dir_all(&data).unwrap();
    let line = ["restore", backup.to_str().unwrap(), "--dir", data.to_str().unwrap()];
    let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", passphrase)], &line);
    assert_eq!(code, 0, "{out}{err}");
    deliver(5..10);
    assert!(out.contains("tidegate standalone"), "{out}");
}

#[test]
fn restored_standalone_stores_new_events_in_another_directory() {
    let sink = tempfile::tempdir_in(crate::support::scratch_dir()).unwrap();
    restore_with(&files_in(sink.path()), || Ok(lines(sink.path())?.iter().map(payload).collect()));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn restored_standalone_stores_new_events_in_postgresql() {
    let postgres = Postgres::start();
    restore_with(&postgres.sink(), || {
        let rows = postgres.sql("SELECT (data->>'event')::int FROM events ORDER BY 1");
        Ok(rows.lines().map(|row| row.parse().unwrap()).collect())
    });
}
