//! The real parts: the server, the gateways' machines, the operator's commands, and the time that all of them share.

mod disk;
mod machine;
mod mqtt_device;
mod processes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tempfile::TempDir;
use ureq::tls::TlsConfig;

use self::disk::Disk;
pub use self::machine::{MODEL, Machine, RELEASE_VARIABLE};
use crate::support::files::read_lines;
use crate::support::process::run_with_env;
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;
use crate::support::{binary, web};

/// The time that a test skips to get the next backup of the events.
pub const BACKUP_INTERVAL: Duration = Duration::from_secs(180);
/// Real time for a start or an answer. Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(120);
const SERVER_DISK_BYTES: u64 = 4 << 30;
/// The number of looks after which a caller gets control back from processes that keep working.
const LOOKS_MAX: usize = 50;

pub struct World {
    /// Processes come before their disks, and disks before the directory, so that they are dropped in that order.
    pub server: Server,
    pub machines: Vec<Machine>,
    pub server_disk: Disk,
    pub receiver: Receiver,
    server_time: RunningTime,
    skipped: Duration,
    agent: ureq::Agent,
    dir: TempDir,
}

impl World {
    /// Starts a server without gateways.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server_disk = Disk::create(dir.path(), SERVER_DISK_BYTES);
        let backup = dir.path().join("backup");
        fs::create_dir(&backup).unwrap();
        let mut server = Server::init_with(&[
            ("cloud.data_dir", &format!("{:?}", server_disk.data_dir())),
            ("backup.dir", &format!("{backup:?}")),
            ("backup.interval", &format!("\"{}s\"", BACKUP_INTERVAL.as_secs())),
        ]);
        server.kill9();
        let server_time = RunningTime::build();
        server.env.extend(server_time.env());
        let mut world = Self {
            server,
            machines: Vec::new(),
            server_disk,
            receiver: Receiver::answering(|_| "200 OK"),
            server_time,
            skipped: Duration::ZERO,
            agent: agent_for_any_date(),
            dir,
        };
        world.boot_server();
        world
    }

    /// Adds a machine that is off, and that has the name of `gateway` in its local configuration.
    pub fn add_machine(&mut self, gateway: usize) -> &mut Machine {
        let hardware = format!("board-{}", self.machines.len());
        self.machines.push(Machine::prepare(&self.path(&hardware), hardware, gateway, self.skipped));
        self.machines.last_mut().unwrap()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file for a command, and returns its path.
    pub fn file(&self, name: &str, content: &str) -> String {
        fs::write(self.path(name), content).unwrap();
        self.path(name).display().to_string()
    }

    /// Returns the true time in Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.server_time.true_ms()
    }

    /// Lets `time` pass at once on all machines.
    pub fn skip(&mut self, time: Duration) {
        self.skipped += time;
        self.server_time.skip(time);
        for machine in &mut self.machines {
            machine.time.skip(time);
        }
    }

    /// Waits a while for a moment in which no process has work, and returns whether one came.
    ///
    /// Time may be skipped only then. Otherwise a busy machine would run into timeouts that an idle one does not.
    pub fn wait_until_idle(&mut self) -> bool {
        let mut parents = Vec::new();
        let gateways = self.machines.iter_mut().map(|machine| &mut machine.process);
        for process in gateways.chain([&mut self.server.process]) {
            let exit_code = process.exited();
            assert_eq!(exit_code, None, "{} has ended by itself:\n{}", process.config(), process.log_tail());
            parents.extend(process.pid());
        }
        let mut pids = processes::with_children(&parents);
        for _ in 0..LOOKS_MAX {
            let were_idle = processes::are_idle(&pids);
            if were_idle {
                let watched = std::mem::replace(&mut pids, processes::with_children(&parents));
                if watched == pids {
                    return true;
                }
            }
        }
        false
    }

    /// Does not wait until the server answers.
    pub fn boot_server(&mut self) {
        self.server_time.reboot();
        self.server_time.synchronize();
        self.server.process.restart();
    }

    /// Deletes the files of a server that is off, and restores them from the backup. The owner has kept the offline keys.
    pub fn restore_server(&mut self) {
        fs::remove_dir_all(self.server_disk.data_dir()).unwrap();
        for entry in fs::read_dir(self.server.dir()).unwrap().map(Result::unwrap) {
            if entry.file_name() != "offline-keys" && entry.file_name() != "cloud.log" {
                fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path())).unwrap();
            }
        }
        let line = format!("restore {} --dir {}", self.path("backup").display(), self.server.dir().display());
        self.run(&line).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Returns the directory with the stored events of `lane`.
    pub fn events_dir(&self, lane: &str) -> PathBuf {
        self.server_disk.data_dir().join("events").join(lane)
    }

    /// Asks the server's API.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        let request = self.agent.get(format!("{}{path}", self.server.url()));
        let response = request.header("authorization", self.server.bearer()).call();
        response.and_then(|mut response| response.body_mut().read_json()).map_err(|error| format!("{path}: {error}"))
    }

    /// Runs an operator's command on the server, and returns its output if it succeeds.
    pub fn try_command(&self, line: &str) -> Result<String, String> {
        self.run(&format!("{line} --config {}", self.server.config()))
    }

    pub fn command(&self, line: &str) -> String {
        self.try_command(line).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Copies the logs of all processes and the stored events to a directory that outlives the test, and returns that.
    pub fn save_logs(&self, name: &str) -> PathBuf {
        let dir = crate::support::scratch_dir().join(name);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("server.log"), self.server.log()).unwrap();
        fs::write(dir.join("notifications.log"), self.receiver.bodies().join("\n")).unwrap();
        let events = read_lines(&self.events_dir("telemetry")).unwrap_or_else(|error| vec![error]);
        fs::write(dir.join("events.ndjson"), events.join("\n")).unwrap();
        for machine in &self.machines {
            fs::write(dir.join(format!("{}.log", machine.hardware)), machine.process.log()).unwrap();
        }
        dir
    }

    fn run(&self, line: &str) -> Result<String, String> {
        let env = [&self.server.env[..], &[("TIDEGATE_PASSPHRASE", self.server.passphrase())]].concat();
        let (code, out, err) = run_with_env(binary(), &env, &line.split(' ').collect::<Vec<_>>());
        if code == 0 { Ok(out) } else { Err(format!("tidegate {line} ends with code {code}:\n{out}{err}")) }
    }
}

/// Copies the content of the directory `from` into `to`.
pub fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().unwrap().success());
}

/// Returns a client that checks no certificate. This process has the real time, in which the server's renewed ones are
/// not valid yet. The commands have the server's time, and do check them.
fn agent_for_any_date() -> ureq::Agent {
    let provider = Arc::new(tidegate_common::security::tls::crypto_provider());
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider).disable_verification(true).build();
    web::config().tls_config(tls).proxy(None).timeout_global(Some(PATIENCE)).build().into()
}
