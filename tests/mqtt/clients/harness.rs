//! Test harness: a gateway with every kind of listener, and client processes with timeouts.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tidegate_common::event::Event;
use tidegate_common::sys::hex::to_hex;
use tidegate_identity::secrets::{password_hash, token_hash};

use crate::support::certificates::certificates;
use crate::support::gateway::Gateway;
use crate::support::process::output_file;

/// Timeout for a start or a whole client scenario on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Number of messages in the scenario of paho_story.py, mqttjs_story.mjs and rumqtt.rs: one per QoS, one retained,
/// three queued, a will, and one with a password.
pub const STORY: u64 = 3 + 1 + 3 + 1 + 1;

/// The token of the device "sensor", in the form that ThingsBoard issues.
pub const TOKEN: &str = "Qk7vR2mXw9LpZ4tYc8Hn";

/// Starts a gateway that admits anonymous clients. `identity` follows the keys of its `[identity]`.
pub fn open_gateway(identity: &str) -> Gateway {
    start("open", identity)
}

/// Starts a gateway that admits only the two known devices.
pub fn closed_gateway() -> Gateway {
    start("required", "")
}

/// The gateway knows the device press-7 with the password "right", and the device "sensor" with [`TOKEN`]. The CA
/// certificate of its TLS listeners is `ca.pem`.
fn start(mode: &str, identity: &str) -> Gateway {
    let builder = Gateway::builder().name("gate");
    let [certificate, key, _] = certificates(builder.dir(), &["localhost", "127.0.0.1"]);
    let devices = builder.dir().join("devices.toml");
    let password = password_hash(b"right").unwrap();
    let sensor =
        format!("[[device]]\nname = \"sensor\"\ntoken_sha256 = [{:?}]\n", to_hex(&token_hash(TOKEN.as_bytes())));
    std::fs::write(
        &devices,
        format!("[[device]]\nname = \"press-7\"\npassword = {password:?}\npublish = [\"#\"]\n{sensor}"),
    )
    .unwrap();
    let sections = format!(
        "[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n\
         [identity]\nmode = {mode:?}\ndevices_file = {devices:?}\nlockout_after = 1000\n{identity}\n"
    );
    builder.mqtt("keep_alive_max = \"60s\"\nsys_interval = \"0s\"").mqtts().ws().wss().sections(&sections).start()
}

impl Gateway {
    /// Waits until the outbox has exactly `messages` events. QoS 0 messages and wills have no acknowledgment to wait
    /// for.
    pub fn wait_stored_exactly(&mut self, messages: u64) {
        self.process.wait_for("to store the messages", PATIENCE, |p| {
            p.get("/v1/status").is_some_and(|s| s["lanes"][0]["last_seq"].as_u64() >= Some(messages))
        });
        assert_eq!(self.stored(), messages);
    }

    /// Waits until the outbox has exactly `messages` events, stops the gateway, and returns the events.
    pub fn stop_with_events(&mut self, messages: u64) -> Vec<Event> {
        self.wait_stored_exactly(messages);
        tokio::runtime::Runtime::new().unwrap().block_on(self.stop_and_read_events())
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
pub fn succeeds(command: &mut Command, gateway: &Gateway, name: &str) {
    let (code, said) = ClientProcess::start(command, gateway.dir(), name).ends(PATIENCE);
    assert_eq!(code, 0, "{name}:\n{said}");
}
