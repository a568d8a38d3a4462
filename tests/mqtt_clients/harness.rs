//! Test harness: a gateway with every kind of listener, and client processes with timeouts.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tidegate_edge::ingest::identity::secrets::password_hash;

use crate::support::certificates::certificates;
use crate::support::ports::free_port;
use crate::support::process::{Tidegate, output_file};

const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");

/// Timeout for a start or a whole client scenario on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Number of messages in the scenario of paho_story.py, mqttjs_story.mjs and rumqtt.rs: one per QoS, one retained,
/// three queued, a will, and one with a password.
pub const STORY: u64 = 3 + 1 + 3 + 1 + 1;

/// A gateway that admits anonymous clients, and the device press-7 with the password "right".
pub struct Gate {
    pub process: Tidegate,
    pub tcp: u16,
    pub tls: u16,
    pub ws: u16,
    pub wss: u16,
    /// CA certificate for the TLS listeners.
    pub ca: PathBuf,
    pub dir: TempDir,
}

impl Gate {
    pub fn start() -> Self {
        Self::with("")
    }

    /// With these lines in `[identity]`.
    pub fn with(identity: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [certificate, key, ca] = certificates(dir.path(), &["localhost", "127.0.0.1"]);
        let devices = dir.path().join("devices.toml");
        let password = password_hash(b"right").unwrap();
        std::fs::write(
            &devices,
            format!("[[device]]\nname = \"press-7\"\npassword = {password:?}\npublish = [\"#\"]\n"),
        )
        .unwrap();
        let [tcp, tls, ws, wss] = [(); 4].map(|()| free_port());
        let data = dir.path().join("data");
        let config = format!(
            "[node]\nid = \"gate\"\ndata_dir = {data:?}\n\
             [mqtt]\nlisten = \"127.0.0.1:{tcp}\"\ntls_listen = \"127.0.0.1:{tls}\"\nws_listen = \"127.0.0.1:{ws}\"\n\
             wss_listen = \"127.0.0.1:{wss}\"\nkeep_alive_max = \"60s\"\nsys_interval = \"0s\"\n\
             [tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n\
             [identity]\nmode = \"open\"\ndevices_file = {devices:?}\nlockout_after = 1000\n{identity}\n"
        );
        let mut process = Tidegate::start(Path::new(BINARY), "edge", dir.path(), &config);
        process.wait_ready(PATIENCE);
        Self { process, tcp, tls, ws, wss, ca, dir }
    }

    /// The last sequence in the outbox.
    pub fn stored(&self) -> u64 {
        self.process.get("/v1/status").unwrap()["lanes"][0]["last_seq"].as_u64().unwrap()
    }

    /// Waits until the outbox has exactly `messages` events. QoS 0 messages and wills have no acknowledgment to wait
    /// for.
    pub fn stores(&mut self, messages: u64) {
        self.process.wait_for("to store the messages", PATIENCE, |p| {
            p.get("/v1/status").is_some_and(|s| s["lanes"][0]["last_seq"].as_u64() >= Some(messages))
        });
        assert_eq!(self.stored(), messages);
    }
}

/// A client process whose output goes to a file.
pub struct ClientProcess {
    name: String,
    child: Child,
    output: PathBuf,
}

impl ClientProcess {
    pub fn start(command: &mut Command, dir: &Path, name: &str) -> Self {
        let output = dir.join(format!("{name}.out"));
        let file = output_file(&output);
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap_or_else(|e| panic!("cannot start {command:?}: {e}"));
        Self { name: name.to_owned(), child, output }
    }

    /// Returns the output so far.
    pub fn said(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.output).unwrap()).into_owned()
    }

    /// Waits until the output contains `words`.
    pub fn says(&mut self, words: &str) {
        let end = Instant::now() + PATIENCE;
        while !self.said().contains(words) {
            assert!(Instant::now() < end, "{} did not say {words:?}:\n{}", self.name, self.said());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for the process to exit and returns its exit code and output.
    pub fn ends(mut self, within: Duration) -> (i32, String) {
        let end = Instant::now() + within;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return (status.code().unwrap_or(-1), self.said());
            }
            assert!(Instant::now() < end, "{} does not end:\n{}", self.name, self.said());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn kill9(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a client scenario and asserts that it succeeds.
pub fn succeeds(command: &mut Command, gate: &Gate, name: &str) {
    let (code, said) = ClientProcess::start(command, gate.dir.path(), name).ends(PATIENCE);
    assert_eq!(code, 0, "{name}:\n{said}");
}
