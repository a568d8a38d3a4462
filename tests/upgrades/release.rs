//! Runs today's program with the directories of an earlier release, a minute after that has stopped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tidegate_common::security::tls::crypto_provider;
use ureq::tls::TlsConfig;

use crate::support::process::{Tidegate, pause_since, run_with_env};
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::{binary, repository, web};

pub const FORMAT_1: &str = "format-1";
pub const FORMAT_2: &str = "format-2";

pub const PATIENCE: Duration = Duration::from_secs(120);
const DOWNTIME_MS: i64 = 60_000;

/// The distance of each port from the first.
const API_PORT: u16 = 1;
const RECEIVER_PORT: u16 = 3;
const GATEWAY_PORTS: [(&str, u16); 2] = [("store", 4), ("north", 5)];

/// The fields are dropped in this order, so the processes end before their directory and their ports are given up.
pub struct Release {
    pub server: Tidegate,
    gateways: Vec<Tidegate>,
    pub receiver: Receiver,
    listener: TcpListener,
    pub recording: Recording,
    pub name: &'static str,
    clock: RunningTime,
    dir: TempDir,
    _ports: File,
}

/// The file `shown.json`.
#[derive(Deserialize)]
pub struct Recording {
    ended_ms: i64,
    first_port: u16,
    passphrase: String,
    pub pages: BTreeMap<String, Page>,
}

#[derive(Clone, Deserialize)]
pub struct Page {
    pub path: String,
    pub answer: String,
}

impl Release {
    /// Waits for the other tests of this release, because its files name its ports.
    pub fn unpack(name: &'static str) -> Self {
        let ports = File::create(std::env::temp_dir().join(format!("tidegate-test-{name}.lock"))).unwrap();
        ports.lock().unwrap();
        let dir = tempfile::tempdir().unwrap();
        extract(name, dir.path());
        let recording: Recording = serde_json::from_slice(&fs::read(dir.path().join("shown.json")).unwrap()).unwrap();
        let mut clock = RunningTime::build();
        clock.set_clock(recording.ended_ms + DOWNTIME_MS);

        let address = |offset| SocketAddr::from(([127, 0, 0, 1], recording.first_port + offset));
        let prepare = |folder: &str, mode, port| {
            let config = dir.path().join(folder).join(format!("{mode}.toml"));
            let mut process = Tidegate::prepare(binary(), mode, config, address(port));
            process.env.extend(clock.env());
            process
        };
        let server = prepare("server", "cloud", API_PORT);
        let gateways = GATEWAY_PORTS.iter().map(|(folder, port)| prepare(folder, "edge", *port)).collect();
        let listener = TcpListener::bind(address(RECEIVER_PORT)).unwrap();
        let receiver = Receiver::on(listener.try_clone().unwrap(), |_| "200 OK");
        Self { server, gateways, receiver, listener, recording, name, clock, dir, _ports: ports }
    }

    /// Kills the server, and gives it the files and the time of the earlier release again.
    pub fn reset(&mut self) {
        self.server.kill9();
        for folder in ["server", "backup"] {
            fs::remove_dir_all(self.path(folder)).unwrap();
        }
        extract(self.name, self.dir.path());
        self.clock.set_clock(self.recording.ended_ms + DOWNTIME_MS);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the content of each file, by its path.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut folders = vec![self.dir.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push(entry.path());
                } else {
                    files.insert(entry.path().display().to_string(), fs::read(entry.path()).unwrap_or_default());
                }
            }
        }
        files
    }

    pub fn start_server(&mut self) {
        self.server.restart();
        self.wait("/readyz", |page| page.contains(r#""status":"ready""#));
    }

    pub fn start_gateways(&mut self) {
        for gateway in &mut self.gateways {
            gateway.restart();
            gateway.wait_ready(PATIENCE);
        }
    }

    /// Posts a reading to the gateway `store`.
    pub fn post(&self, device: &str, json: &str) {
        let url = format!("{}/v1/devices/{device}/events", self.gateways[0].url());
        web::post(url).content_type("application/json").send(json).unwrap();
    }

    /// Runs a command with the operator's saved login. Returns its exit code, and all that it has printed.
    pub fn run(&self, args: &[&str]) -> (i32, String) {
        let home = self.path("operator");
        let mut env = vec![("XDG_CONFIG_HOME", home.to_str().unwrap())];
        env.push(("TIDEGATE_PASSPHRASE", &self.recording.passphrase));
        env.extend(self.clock.env());
        let (code, out, err) = run_with_env(binary(), &env, args);
        (code, out + &err)
    }

    pub fn succeed(&self, args: &[&str]) -> String {
        let (code, said) = self.run(args);
        assert_eq!(code, 0, "tidegate {args:?}:\n{said}\n{}", self.server.log_tail());
        said
    }

    pub fn wait_for_success(&self, args: &[&str]) {
        let begun = Instant::now();
        while let (code, said) = self.run(args)
            && code != 0
        {
            assert!(begun.elapsed() < PATIENCE, "tidegate {args:?}:\n{said}\n{}", self.server.log_tail());
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Returns the server's answer regardless of its status, or the client's error.
    pub fn get(&self, path: &str) -> String {
        // The certificate is valid only by the fleet's clock.
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(crypto_provider().into());
        let tls = tls.disable_verification(true).build();
        let config = web::config().tls_config(tls).http_status_as_error(false).timeout_global(Some(PATIENCE));
        let token = fs::read_to_string(self.path("server/admin.token")).unwrap();
        let url = format!("https://localhost:{}{path}", self.recording.first_port + API_PORT);
        let request =
            ureq::Agent::from(config.build()).get(url).header("authorization", format!("Bearer {}", token.trim()));
        let answer = request.call().and_then(|mut response| response.body_mut().read_to_string());
        answer.unwrap_or_else(|error| error.to_string())
    }

    pub fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.get(path)).unwrap()
    }

    pub fn wait(&mut self, path: &str, is_wanted: impl Fn(&str) -> bool) {
        self.wait_without(path, |answer| if is_wanted(answer) { Vec::new() } else { vec![answer.to_owned()] });
    }

    /// Waits until `find_faults` finds none in the answer at `path`.
    pub fn wait_without(&mut self, path: &str, find_faults: impl Fn(&str) -> Vec<String>) {
        let begun = Instant::now();
        loop {
            let faults = find_faults(&self.get(path));
            if faults.is_empty() {
                return;
            }
            let may_change = self.server.exited().is_none() && begun.elapsed() < PATIENCE;
            assert!(may_change, "{path}:\n{}\n\n{}", faults.join("\n"), self.server.log_tail());
            std::thread::sleep(pause_since(begun));
        }
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        // The receiver's thread would keep its port.
        socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both).unwrap();
    }
}

/// The files keep their times, by which events expire.
fn extract(name: &str, dir: &Path) {
    let archive = File::open(repository().join(format!("tests/data/releases/{name}.tar.zst"))).unwrap();
    tar::Archive::new(zstd::Decoder::new(archive).unwrap()).unpack(dir).unwrap();
}
