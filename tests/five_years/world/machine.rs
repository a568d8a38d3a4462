//! A gateway's machine, with its own clocks, disk and link.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate_edge::upgrade::programs::Programs;
use tidegate_edge::upgrade::state::Stage;

use super::disk::Disk;
use super::{PATIENCE, mqtt_device, processes};
use crate::five_years::truth::{max_batch_of, name_of};
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, pause_since};
use crate::support::proxy::Proxy;
use crate::support::running_time::RunningTime;
use crate::support::{binary, web};

/// The script of a release sets this variable to its version.
pub const RELEASE_VARIABLE: &str = "FIVE_YEARS_RELEASE";
pub const MODEL: &str = "limits";
const DISK_BYTES: u64 = 512 << 20;

pub struct Machine {
    /// Comes first, so that the process ends before its disk is unmounted.
    pub process: Tidegate,
    pub time: RunningTime,
    pub disk: Disk,
    pub link: Proxy,
    pub hardware: String,
    mqtt_port: u16,
}

impl Machine {
    /// Prepares a machine that is off. `gateway` is the machine whose name its local configuration has.
    ///
    /// The waits are shorter than by default, because each skip over them costs processor time.
    pub fn prepare(dir: &Path, hardware: String, gateway: usize, skipped: Duration) -> Self {
        let disk = Disk::create(dir, DISK_BYTES);
        fs::create_dir(disk.data_dir()).unwrap();
        let link = Proxy::start_tunnels(free_port());
        let mqtt_port = free_port();
        let config = format!(
            r#"max_batch = {max_batch}

            [gateway]
            id = {name:?}
            hardware_id = {hardware:?}
            data_dir = {data_dir:?}

            [mqtt]
            listen = "127.0.0.1:{mqtt_port}"

            [uplink]
            proxy = "http://127.0.0.1:{proxy}"
            retry_max = "30s"
            busy_timeout = "20s"

            [downlink]
            trial_timeout = "2min"
            upgrade_trial = "1min"

            [[mapping]]
            topic = "misfit/#"
            payload = "cloudevents"

            [[summary]]
            device = "pump"
            every = "15min"
            "#,
            max_batch = max_batch_of(0),
            name = name_of(gateway),
            data_dir = disk.data_dir(),
            proxy = link.port(),
        );
        let (file, http) = Tidegate::write_config("edge", dir, &config);
        let mut process = Tidegate::prepare(binary(), "edge", file, http);
        let mut time = RunningTime::build();
        time.skip(skipped);
        process.env.extend(time.env());
        Self { process, time, disk, link, hardware, mqtt_port }
    }

    pub fn boot(&mut self) {
        self.time.reboot();
        self.time.synchronize();
        self.start();
    }

    /// Boots without a time service.
    pub fn boot_at(&mut self, unix_ms: i64) {
        self.time.reboot();
        self.time.set_clock(unix_ms);
        self.start();
    }

    /// Starts the gateway, and waits until it answers. With a full disk, it does not become ready.
    pub fn start(&mut self) {
        self.process.restart();
        self.process.wait_for("to answer", PATIENCE, |process| process.get("/healthz").is_some());
    }

    pub fn kill(&mut self) {
        let pids = processes::with_children(self.process.pid().as_slice());
        self.process.kill9();
        let begun = Instant::now();
        while !pids.iter().copied().all(processes::has_ended) {
            assert!(begun.elapsed() < PATIENCE, "a release has outlived the installed program");
            std::thread::sleep(pause_since(begun));
        }
    }

    pub fn status(&self) -> Option<Value> {
        self.process.get("/v1/status")
    }

    /// Returns the version of the release whose script has started the running gateway.
    pub fn running_release(&self) -> Option<String> {
        let gateway = *processes::with_children(self.process.pid().as_slice()).last()?;
        processes::environment_variable(gateway, RELEASE_VARIABLE)
    }

    /// Returns the version of the model that programs on this machine find, or 0.
    pub fn model_version(&self) -> u64 {
        let file = self.disk.data_dir().join(format!("models/{MODEL}/current/model"));
        fs::read_to_string(file).map_or(0, |content| content.parse().unwrap())
    }

    pub fn is_trying_release(&self) -> bool {
        let candidate = Programs::of(&self.disk.data_dir()).state().candidate;
        self.process.pid().is_some()
            && candidate.is_some_and(|candidate| matches!(candidate.stage, Stage::Trial { .. }))
    }

    /// Sends `event` as a device would, and returns whether it was acknowledged. Repeats it while an upgrade restarts
    /// the gateway. An event without a time goes over MQTT.
    pub fn send(&self, event: &Value) -> bool {
        let begun = Instant::now();
        loop {
            let answer =
                if event["time"].is_null() { mqtt_device::publish(self.mqtt_port, event) } else { self.post(event) };
            match answer {
                Ok(is_acknowledged) => return is_acknowledged,
                Err(error) => assert!(begun.elapsed() < PATIENCE, "{} takes no events: {error}", self.hardware),
            }
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Publishes a plain number with MQTT 3.1.1, which the gateway must acknowledge.
    pub fn send_untold(&self, topic: &str) {
        assert!(mqtt_device::publish_v311(self.mqtt_port, topic).unwrap(), "{} refuses {topic}", self.hardware);
    }

    fn post(&self, event: &Value) -> std::io::Result<bool> {
        let request = web::post(format!("{}/v1/events", self.process.url()));
        match request.content_type("application/cloudevents+json").send(event.to_string()) {
            Ok(_) => Ok(true),
            Err(ureq::Error::StatusCode(503)) => Ok(false),
            Err(error) => Err(error.into_io()),
        }
    }
}
