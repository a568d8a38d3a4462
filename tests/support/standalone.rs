//! Runs `tidegate standalone` and other commands in one directory, without options.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::ports::free_ports;
use super::process::pause_since;
use super::{binary, scratch_dir, web};

pub const PATIENCE: Duration = Duration::from_secs(60);

/// The variables that move the four ports, in the order of [`Workspace::ports`].
pub const LISTEN: [&str; 4] =
    ["TIDEGATE_HTTP_LISTEN", "TIDEGATE_MQTT_LISTEN", "TIDEGATE_BROKER_LISTEN", "TIDEGATE_CLOUD_HTTP_LISTEN"];

pub fn temporary_dir() -> TempDir {
    tempfile::Builder::new().prefix("standalone-").tempdir_in(scratch_dir()).unwrap()
}

/// A working directory in which a user runs `tidegate standalone` and other commands.
pub struct Workspace {
    pub dir: TempDir,
    /// The ports for HTTP, MQTT, the broker and the console.
    pub ports: [u16; 4],
    pub env: Vec<(&'static str, String)>,
    child: Option<Child>,
}

impl Workspace {
    #[allow(clippy::new_without_default)] // it takes ports and creates a directory
    pub fn new() -> Self {
        let ports = free_ports();
        let env = LISTEN.into_iter().zip(ports.map(|port| format!("127.0.0.1:{port}"))).collect();
        Self { dir: temporary_dir(), ports, env, child: None }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.env("XDG_CONFIG_HOME", self.dir.path());
        command.args(line.split(' ')).envs(self.env.clone()).current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }

    /// Runs a command to its end, and returns its exit code and all that it printed.
    pub fn run(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    pub fn succeed(&self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, 0, "tidegate {line}:\n{output}");
        output
    }

    pub fn start(&mut self, line: &str) {
        let [out, err] = ["out", "err"].map(|name| File::create(self.path(name)).unwrap());
        self.child = Some(self.command(line).stdout(out).stderr(err).spawn().unwrap());
        self.wait("the last line", |workspace| workspace.read("out").contains("Stop:"));
    }

    pub fn wait(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !done(self) {
            let ended = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(ended.is_none() && begun.elapsed() < PATIENCE, "{what}: {ended:?}\n{}", self.read("err"));
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Sends a signal and returns the exit code.
    pub fn stop(&mut self, signal: &str) -> Option<i32> {
        let mut child = self.child.take()?;
        Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap();
        child.wait().unwrap().code()
    }

    pub fn post(&self, temperature: u32) -> Value {
        let url = format!("http://127.0.0.1:{}/v1/devices/sensor-1/events", self.ports[0]);
        web::post(url).send_json(json!({ "temperature": temperature })).unwrap().body_mut().read_json().unwrap()
    }

    /// Waits until the audit counts `events` as delivered.
    pub fn wait_audited(&mut self, events: u64) {
        let url = format!("http://127.0.0.1:{}/v1/audit", self.ports[3]);
        let audit = || web::get(&url).call().ok()?.body_mut().read_json::<Value>().ok();
        self.wait("the audit", |_| audit().is_some_and(|audit| audit["streams"][0]["delivered"] == events));
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        self.stop("-KILL");
    }
}
